//! Finds what keeps a fragment although the live files no longer need it: an image, the contents from before a restore, or a file
//! that a heal or a reset has set aside. Every replica searches its own disk, because images can differ.
//!
//! The question comes after the replica's own file has dropped its reference. A cut that begins later therefore cannot capture the
//! reference, and a replica does not answer while a cut runs. Heals of images and restores only copy references from an image.

use super::calls::{Ask, Holder, KEYS_MAX, Reply};
use super::term::Term;
use crate::Volume;
use brickfs_cluster::snapshot::healing::holds;
use brickfs_cluster::state::VolumeState;
use brickfs_coding::FragmentKey;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::snapshot::serving::IMAGES_DIR;
use brickfs_common::snapshot::{Snapshot, Snapshots};
use brickfs_set::Stop;
use brickfs_store::format::DOT_DIR;
use brickfs_store::images::{self, swap::PREVIOUS_DIR};
use brickfs_store::limit::Limit;
use brickfs_store::renew::FORMER_DIR;
use brickfs_store::{fs, references};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An answer ends with the tree that brings it to so many lookups of files, each of which may cost a seek.
const LOOKUPS_MAX: Limit<usize> = Limit { real: 256, small: 1 };
/// Most fragments whose keepers a primary remembers, at some 60 bytes each. A sweep finds the others.
const REMEMBERED_MAX: Limit<usize> = Limit { real: 262_144, small: 4 };

/// A frozen tree of files on a brick, by its number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Keeper {
    /// The image of a snapshot.
    Image(u64),
    /// The contents that a restore has replaced.
    Previous(u64),
}

impl Keeper {
    fn is_given_up(self, snapshots: &Snapshots) -> bool {
        match self {
            Keeper::Image(number) => snapshots.is_garbage(number),
            Keeper::Previous(number) => number <= snapshots.dropped_up_to,
        }
    }

    fn path(self, brick: &Path) -> PathBuf {
        match self {
            Keeper::Image(number) => images::path_of(brick, number),
            Keeper::Previous(number) => brick.join(PREVIOUS_DIR).join(number.to_string()),
        }
    }
}

/// Which of some fragments a brick keeps. It searches the newest trees first, because those usually have a deleted file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Question {
    keys: Vec<FragmentKey>,
    /// The images that the brick must have.
    expected: Vec<u64>,
    /// The last tree of the previous answer.
    after: Option<Keeper>,
}

/// The answer to a `Question`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    /// `None` stands for the files that are set aside.
    kept: Vec<(Option<Keeper>, BTreeSet<FragmentKey>)>,
    /// The last tree that was searched, unless the search has ended.
    last: Option<Keeper>,
}

/// The volume's state, unless a cut or a restore is running.
pub fn without_cut(state: Option<Arc<VolumeState>>) -> Result<Arc<VolumeState>, Stop> {
    state.filter(|state| state.snapshots.working_on().is_none()).ok_or(Stop::UNAVAILABLE)
}

/// Answers for a brick of this node, and waits for its disk. Images that the cluster state does not know count too.
pub fn answer(brick: &Path, snapshots: &Snapshots, question: Question) -> Result<Answer, Errno> {
    let Question { mut keys, expected, after } = question;
    if keys.len() > KEYS_MAX {
        return Err(Errno::EINVAL);
    }
    let mut trees = BTreeSet::from_iter(expected.iter().copied().map(Keeper::Image));
    trees.extend(images::numbered(brick.join(IMAGES_DIR))?.into_iter().map(|(number, _)| Keeper::Image(number)));
    trees.extend(images::numbered(brick.join(PREVIOUS_DIR))?.into_iter().map(|(number, _)| Keeper::Previous(number)));
    trees.retain(|tree| !tree.is_given_up(snapshots) && after.is_none_or(|after| *tree < after));
    let (mut answer, mut lookups) = (Answer::default(), 0);
    if after.is_none() {
        answer.kept.push((None, references::set_aside(brick, &keys)?));
        // A reset has set these files aside, and they may be newer than the set's.
        let former = brick.join(DOT_DIR).join(FORMER_DIR);
        if fs::exists(&former)? {
            answer.kept.push((None, references::in_tree(&former, &keys)?));
        }
    }
    while !keys.is_empty()
        && let Some(tree) = trees.pop_last()
    {
        let kept = references::in_tree(&tree.path(brick), &keys)?;
        // An image that has vanished would seem to need nothing.
        if matches!(tree, Keeper::Image(number) if expected.contains(&number)) {
            fs::File::open(tree.path(brick).join(DOT_DIR).join("handles"))?;
        }
        lookups += keys.chunk_by(|one, next| one.gfid == next.gfid).count();
        keys.retain(|key| !kept.contains(key));
        answer.kept.push((Some(tree), kept));
        if lookups >= LOOKUPS_MAX.get() && !trees.is_empty() {
            answer.last = Some(tree);
            break;
        }
    }
    // So would a brick whose disk has gone.
    fs::File::open(brick.join(DOT_DIR).join("handles"))?;
    Ok(answer)
}

/// Takes those out of some sorted keys that any tree on one replica keeps. Adds those of its files that are set aside to `aside`.
pub async fn take_kept(
    volume: &Volume,
    replica: Holder,
    keys: &mut Vec<FragmentKey>,
    aside: &mut BTreeSet<FragmentKey>,
) -> Result<Vec<FragmentKey>, Stop> {
    let (mut taken, mut after) = (Vec::new(), None);
    while !keys.is_empty() {
        let question = Question { keys: keys.clone(), expected: Vec::new(), after };
        let Reply::Keepers(answer) = replica.ask(volume, Ask::Keepers(question)).await? else {
            return Err(Errno::EPROTO.into());
        };
        for (keeper, kept) in answer.kept {
            match keeper {
                Some(_) => taken.extend(keys.extract_if(.., |key| kept.contains(key))),
                None => aside.extend(kept),
            }
        }
        let Some(last) = answer.last else { break };
        after = Some(last);
    }
    Ok(taken)
}

/// The volume's state, if the in-sync replicas of the set can speak for all of its trees now.
pub fn check_answerable(term: &Term) -> Result<Arc<VolumeState>, Stop> {
    let (epoch, state) = (term.with(|engine| Ok(engine.epoch()))?, without_cut(term.volume.world().volume_state())?);
    // A state from before this epoch may lack snapshots whose holders have left since.
    let set = state.map.sets.get(usize::from(term.set.0)).filter(|set| set.epoch == epoch).ok_or(Stop::UNAVAILABLE)?;
    let Snapshots { all, restored, dropped_up_to, .. } = &state.snapshots;
    let has_trees = !all.is_empty() || restored.is_some_and(|number| number > *dropped_up_to);
    let lacks_member = set.members.iter().any(|member| !set.in_sync.contains(&member.brick));
    // A brick that has been replaced counts only if it may return with the last image of a snapshot.
    let formers = state.former_bricks.iter().filter(|former| former.set == term.set).map(|former| &former.member);
    let outsiders = Vec::from_iter(formers.chain(set.incoming.iter().map(|incoming| &incoming.member)));
    let is_outside = |snapshot: &Snapshot| {
        snapshot.copies(&state.map, term.set).next().is_none() && outsiders.iter().any(|it| holds(snapshot, it))
    };
    if has_trees && lacks_member || all.iter().any(is_outside) { Err(Stop::UNAVAILABLE) } else { Ok(state) }
}

/// The fragments that one tree is known to keep.
#[derive(Default)]
struct Remembered {
    keys: BTreeSet<FragmentKey>,
    has_more: bool,
}

/// What a primary has found to be kept. It asks about a fragment again only when its keeper has been given up.
#[derive(Default)]
pub struct Kept(BTreeMap<Keeper, Remembered>);

impl Kept {
    /// Returns those of some sorted keys that nothing keeps. No in-sync replica may refer to any of them.
    pub async fn sift(
        &mut self,
        term: &Term,
        replicas: &[Holder],
        mut keys: Vec<FragmentKey>,
    ) -> Result<Vec<FragmentKey>, Stop> {
        let state = check_answerable(term)?;
        for (_, known) in self.0.iter().filter(|(keeper, _)| !keeper.is_given_up(&state.snapshots)) {
            keys.retain(|key| !known.keys.contains(key));
        }
        for (replica, member) in replicas.iter().zip(&state.map.sets[usize::from(term.set.0)].members) {
            let expected =
                Vec::from_iter(state.snapshots.all.iter().filter(|it| holds(it, member)).map(|it| it.number));
            let mut after = None;
            while replica.is_in_sync && !keys.is_empty() {
                let question = Question { keys: keys.clone(), expected: expected.clone(), after };
                let Reply::Keepers(answer) = replica.ask(&term.volume, Ask::Keepers(question)).await? else {
                    return Err(Errno::EPROTO.into());
                };
                for (keeper, kept) in answer.kept.into_iter().filter(|(_, kept)| !kept.is_empty()) {
                    // The replica has not heard of the deletion yet.
                    if keeper.is_some_and(|keeper| keeper.is_given_up(&state.snapshots)) {
                        return Err(Stop::UNAVAILABLE);
                    }
                    keys.retain(|key| !kept.contains(key));
                    // Nothing announces the end of a file that is set aside.
                    keeper.map_or_else(|| term.expect_garbage(), |keeper| self.remember(keeper, kept));
                }
                let Some(last) = answer.last else { break };
                after = Some(last);
            }
        }
        Ok(keys)
    }

    fn remember(&mut self, keeper: Keeper, keys: BTreeSet<FragmentKey>) {
        let fits = self.0.values().map(|it| it.keys.len()).sum::<usize>() + keys.len() <= REMEMBERED_MAX.get();
        let known = self.0.entry(keeper).or_default();
        if fits { known.keys.extend(keys) } else { known.has_more = true }
    }

    /// Takes some fragments of a keeper that has been given up. They go back through `put_back` if they cannot be collected now.
    pub fn take_released(&mut self, snapshots: &Snapshots) -> Option<Released> {
        let (&keeper, known) = self.0.iter_mut().find(|(keeper, _)| keeper.is_given_up(snapshots))?;
        let keys = std::iter::from_fn(|| known.keys.pop_first()).take(KEYS_MAX).collect();
        let needs_sweep = std::mem::take(&mut known.has_more);
        self.0.retain(|_, known| !known.keys.is_empty() || known.has_more);
        Some(Released { keeper, keys, needs_sweep })
    }

    /// Undoes `take_released`.
    pub fn put_back(&mut self, released: Released) {
        self.remember(released.keeper, released.keys);
        self.0.entry(released.keeper).or_default().has_more |= released.needs_sweep;
    }
}

/// Fragments that have lost their keeper. Another tree may still keep them.
pub struct Released {
    keeper: Keeper,
    keys: BTreeSet<FragmentKey>,
    /// The keeper had more of them than could be remembered.
    pub needs_sweep: bool,
}

impl Released {
    /// Their files.
    pub fn files(&self) -> Vec<Gfid> {
        Vec::from_iter(BTreeSet::from_iter(self.keys.iter().map(|key| key.gfid)))
    }
}
