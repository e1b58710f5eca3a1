//! One set's passes of the recovery scan, in bounded turns: which object is next, what is left for later, and the saved
//! position. `scan` has the checks and repairs, and `scan_job` decides how many passes there are.

use super::lost_copies;
use super::scan::{self, Check, DirVisit, Thing};
use crate::checkpoints::Checkpoints;
use crate::rebalance::walk::{Position, Walk};
use crate::rebalance::{Site, live_sets};
use crate::{PeerCall, replication};
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_records::keys::keys_of;
use brickfs_replication::key::Key;
use brickfs_set::Stop;
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Walker};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// Most things that are checked again by themselves. With more, the whole pass is repeated.
const LEFT_MAX: Limit<usize> = Limit { real: 4_096, small: 16 };
/// The room for them in a saved position, which shares one block of ext4 with the root's other attributes.
const SAVED_LEFT_BYTES: Limit<usize> = Limit { real: 600, small: 60 };
/// The last effects before a restart whose objects are checked again.
const LAST_EFFECTS: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
enum Stage {
    #[default]
    Objects,
    Claims,
    /// The pass is complete.
    Walked,
    /// After the last pass: the counts that this set and the later ones hold, from this directory on.
    Counts(SetId, Gfid),
    Done,
}

/// What is saved, together with the walk's position.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Progress {
    pass: u32,
    stage: Stage,
    has_repaired: bool,
    /// What was held or could not be checked, and whether some of that has been forgotten.
    left: BTreeSet<Thing>,
    is_incomplete: bool,
    /// The brick that has run this pass from its start, and the last one that has run a whole pass.
    begun_on: Option<BrickId>,
    completed_on: Option<BrickId>,
}

/// The scan of one set.
pub struct SetScan<'a> {
    site: Site<'a>,
    life: u64,
    brick: Option<BrickId>,
    checkpoints: Option<Checkpoints>,
    progress: Progress,
    walk: Walk,
    /// The directory at which the walk stands.
    visit: Option<DirVisit>,
    /// What is checked again before the walk goes on, and the visit of the first.
    retries: VecDeque<Thing>,
    retry_visit: Option<DirVisit>,
    /// The walk's checks that another set has not answered.
    unanswered: usize,
    repairs: usize,
    last_error: Option<(Gfid, Stop)>,
}

impl<'a> SetScan<'a> {
    /// Continues at the saved position, if there is one.
    pub fn resume(site: Site<'a>, life: u64, checkpoints: Option<Checkpoints>) -> SetScan<'a> {
        let brick = site.map().sets.get(usize::from(site.set.0)).map(|set| set.primary);
        let saved = checkpoints.as_ref().and_then(|it| it.load(site));
        let (mut progress, from) =
            saved.unwrap_or((Progress { begun_on: brick, ..Progress::default() }, Position::default()));
        progress.begun_on.take_if(|begun| Some(*begun) != brick);
        let walk = Walk::new(if progress.stage == Stage::Claims { &[Area::Claims] } else { Area::HANDLES }, from);
        let retries = if progress.pass > 0 { last_changed(site).unwrap_or_default() } else { VecDeque::new() };
        let (visit, retry_visit, unanswered, repairs, last_error) = Default::default();
        SetScan {
            site,
            life,
            brick,
            checkpoints,
            progress,
            walk,
            visit,
            retries,
            retry_visit,
            unanswered,
            repairs,
            last_error,
        }
    }

    pub fn site(&self) -> Site<'a> {
        self.site
    }

    /// The number of the pass, from 0.
    pub fn pass(&self) -> u32 {
        self.progress.pass
    }

    /// The number of repairs since `resume`.
    pub fn repairs(&self) -> usize {
        self.repairs
    }

    pub fn has_repaired(&self) -> bool {
        self.progress.has_repaired
    }

    /// The first pass only prepares some checks, and a repair may reveal further damage.
    pub fn needs_another_pass(&self) -> bool {
        self.progress.pass == 0 || self.progress.has_repaired || self.progress.is_incomplete
    }

    /// The share of the passes that are known to be needed.
    pub fn share_done(&self) -> f64 {
        let walked = if self.progress.stage == Stage::Objects { self.walk.progress() } else { 1.0 };
        (f64::from(self.pass()) + walked) / f64::from(self.pass() + 1 + u32::from(self.needs_another_pass()))
    }

    /// Why the scan cannot end, if something is left.
    pub fn obstacle(&self) -> Option<String> {
        let (first, set) = (self.progress.left.first()?.gfid(), self.site.set);
        Some(match self.last_error {
            Some((gfid, error)) => format!("object {gfid} of set {set} cannot be checked: {error}"),
            None => format!("object {first} of set {set} is busy or cannot be repaired: see the log of brickd"),
        })
    }

    pub fn begin_next_pass(&mut self) {
        let Progress { pass, begun_on, completed_on, .. } = self.progress;
        let completed_on = begun_on.or(completed_on);
        self.progress = Progress { pass: pass + 1, begun_on: self.brick, completed_on, ..Progress::default() };
        self.walk = Walk::new(Area::HANDLES, Position::default());
    }

    /// Queues what was left for another check.
    pub fn retry_left(&mut self) {
        self.retries.extend(std::mem::take(&mut self.progress.left));
        self.last_error = None;
    }

    /// Goes on to the counts on other sets, after the last pass.
    pub fn begin_counts(&mut self) {
        if self.progress.stage == Stage::Walked {
            self.progress.stage = Stage::Counts(SetId(0), Walker::START);
        }
    }

    pub fn has_work(&self) -> bool {
        !self.retries.is_empty() || !matches!(self.progress.stage, Stage::Walked | Stage::Done)
    }

    /// Checks one object or a few names, and returns how many. After an error it can be called again.
    pub async fn turn(&mut self) -> Result<usize, Stop> {
        if self.unanswered >= LEFT_MAX.get() / 2 {
            // Walking on while a set is down would waste the whole pass.
            for set in live_sets(self.site.volume) {
                self.site.volume.peer(set, PeerCall::GetAttr { gfid: Walker::START }).await?;
            }
            self.unanswered = 0;
            self.retry_left();
        }
        let mut check = Check::new(self.pass() > 0, self.progress.completed_on == self.brick);
        if let Some(thing) = self.retries.front() {
            if scan::mend(self.site, (thing, &[]), &mut self.retry_visit, &mut check).await {
                self.retries.pop_front();
            }
            self.take(check);
            self.save_if_due(0).await;
            return Ok(0);
        }
        match self.progress.stage {
            Stage::Objects | Stage::Claims => self.walk_on(&mut check).await?,
            Stage::Counts(home, from) => {
                let (corrected, next) = lost_copies::correct_page(self.site, home, from).await?;
                self.progress.stage = next.map_or(Stage::Done, |(home, from)| Stage::Counts(home, from));
                (self.repairs, check.checked) = (self.repairs + corrected, 1);
            }
            Stage::Walked | Stage::Done => {}
        }
        check.log_errors(self.site.set);
        self.unanswered += check.errors.iter().filter(|(_, error)| error.is_retry()).count();
        let checked = check.checked;
        self.take(check);
        self.save_if_due(checked).await;
        Ok(checked)
    }

    async fn walk_on(&mut self, check: &mut Check) -> Result<(), Stop> {
        let thing = match self.walk.object(self.site)? {
            Some((gfid, Area::Dirs)) => Thing::Dir(gfid),
            Some((gfid, Area::Claims)) => Thing::Claims(gfid),
            Some((gfid, _)) => Thing::File(gfid),
            None if self.walk.is_over() => {
                self.progress.stage = if self.progress.stage == Stage::Objects { Stage::Claims } else { Stage::Walked };
                self.walk = Walk::new(&[Area::Claims], Position::default());
                return Ok(());
            }
            None => return Ok(()),
        };
        if scan::mend(self.site, (&thing, &self.walk.position().after), &mut self.visit, check).await {
            self.walk.advance();
        }
        Ok(())
    }

    fn take(&mut self, check: Check) {
        let progress = &mut self.progress;
        self.repairs += check.repairs;
        self.last_error = check.errors.last().copied().or(self.last_error);
        if check.repairs > 0 && !progress.has_repaired {
            // A successor would find nothing wrong there, and has to know that another pass is needed.
            self.checkpoints.iter_mut().for_each(Checkpoints::hasten);
        }
        progress.has_repaired |= check.repairs > 0;
        progress.is_incomplete |= check.needs_pass;
        for thing in check.left {
            progress.is_incomplete |= progress.left.len() >= LEFT_MAX.get();
            progress.left.extend((progress.left.len() < LEFT_MAX.get()).then_some(thing));
        }
    }

    /// No flush is needed. A power loss of this set starts another run, and the next pass checks every repair.
    async fn save_if_due(&mut self, work: usize) {
        let Some(checkpoints) = &mut self.checkpoints else { return };
        checkpoints.count(work);
        if !checkpoints.is_due() || !replication::driver::settle_reply(self.site.volume, self.site.set).await {
            return;
        }
        let (mut progress, mut position) = (self.progress.clone(), self.walk.position());
        if let Some(visit) = &self.visit {
            position.after = visit.last_name().to_vec();
        }
        progress.left.extend(self.retries.iter().cloned());
        if !postcard::to_vec(&progress.left).is_ok_and(|left| left.len() <= SAVED_LEFT_BYTES.get()) {
            (progress.left, progress.is_incomplete) = (BTreeSet::new(), true);
        }
        checkpoints.save(self.site, self.life, &(progress, position));
        // What was held is free by now, and must not pile up. A directory can take too long to be tried each time.
        let is_small = |thing: &&Thing| !matches!(thing, Thing::Dir(_) | Thing::Count(_));
        let again: Vec<Thing> = self.progress.left.iter().filter(is_small).take(LEFT_MAX.get() / 16).cloned().collect();
        self.progress.left.retain(|thing| !again.contains(thing));
        self.retries.extend(again);
    }
}

/// What an unreplicated brick changed just before its restart. Until its scan has ended, it treats each start as one after
/// a power loss, and leaves the remains of an interrupted effect to the scan.
fn last_changed(site: Site<'_>) -> Result<VecDeque<Thing>, Stop> {
    site.with(|engine, _| {
        let mut effects = if engine.disk().lost_power() { engine.disk().log_records() } else { Vec::new() };
        effects.retain(|effect| effect.position.seq <= engine.seq_before_life());
        let keys = effects.iter().rev().map(keys_of).filter(|keys| !keys.is_empty()).take(LAST_EFFECTS).flatten();
        let thing = |key| match key {
            Key::Entry { parent, name } => Some(Thing::Name(parent, name)),
            Key::Touch { gfid } => Some(Thing::Count(gfid)),
            Key::Object { gfid: Gfid::ROOT } | Key::Data { .. } => None,
            Key::Object { gfid } if engine.disk().dir_place(&gfid) == Ok(None) => Some(Thing::File(gfid)),
            Key::Object { gfid } => Some(Thing::Count(gfid)),
        };
        Ok(BTreeSet::from_iter(keys.filter_map(thing)).into_iter().collect())
    })
}
