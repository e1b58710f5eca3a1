//! The last step of a layout change: a set gives the new owners of slots a claim for each of its names in them. After
//! `remove-brick force`, directories whose home was lost first get a new one.
//!
//! A checkpoint flushes all sets. If none has begun a new life since the previous one, the claims between the two are
//! durable. Otherwise a set may have lost some, or this one may have got names back, and the sweep repeats that stretch.
//! A name that appears behind the position needs no visit, because names are gained only through their new owners.

use super::calls::{Call, Presence, Reply};
use super::driver::WAIT;
use super::walk::{Position, Walk};
use super::{Site, agreement, ask, cause_of, flush, live_sets, owner, steps};
use crate::checkpoints::Checkpoints;
use crate::{PeerCall, PeerReply};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_jobs::{Job, Step, Task};
use brickfs_records::effect::{Claim, Old, Place};
use brickfs_records::handover::HandoverStep;
use brickfs_set::Stop;
use brickfs_set::replication::conflicts;
use brickfs_store::limit::Limit;
use brickfs_store::unreadable::gfid_for_name;
use brickfs_store::walker::Area;
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};

/// Claims that are on their way at once.
const CLAIMS_AT_ONCE: Limit<usize> = Limit { real: 64, small: 4 };

/// A name whose dentry set has changed.
#[derive(Clone)]
struct Moved {
    owner: SetId,
    parent: Gfid,
    name: Name,
    claim: Claim,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Stage {
    /// Finds new homes. The walk is repeated if a directory waits for another set to take it.
    Homes {
        has_waiting: bool,
    },
    Names,
}

/// The sweep of one set.
pub struct Sweep<'a> {
    site: Site<'a>,
    map: &'a VolumeMap,
    life: u64,
    checkpoints: Checkpoints,
    stage: Stage,
    walk: Walk,
    /// Names behind the walk whose owners have not been told yet.
    untold: Vec<Moved>,
    /// The last checkpoint, and the lives of all sets at it.
    durable: (Stage, Position),
    lives: Vec<u64>,
    /// The last checkpoint before a damaged name. No later one is saved, because the next primary may be able to read it.
    before_damage: Option<(Stage, Position)>,
    /// The last name that only another replica could read.
    awaited: Option<Place>,
}

impl<'a> Sweep<'a> {
    /// Continues at the saved position, if there is one.
    pub fn resume(site: Site<'a>, map: &'a VolumeMap, life: u64, checkpoints: Checkpoints) -> Sweep<'a> {
        let first = if map.is_after_loss() { Stage::Homes { has_waiting: false } } else { Stage::Names };
        let durable = checkpoints.load(site).unwrap_or((first, Position::default()));
        let (stage, walk) = (durable.0, Walk::new(&[Area::Dirs], durable.1.clone()));
        Sweep {
            site,
            map,
            life,
            checkpoints,
            stage,
            walk,
            untold: Vec::new(),
            durable,
            lives: Vec::new(),
            before_damage: None,
            awaited: None,
        }
    }

    fn go_to(&mut self, (stage, position): (Stage, Position)) {
        (self.stage, self.walk) = (stage, Walk::new(&[Area::Dirs], position));
    }

    async fn turn(&mut self, job: &Job) -> Result<Step, Stop> {
        let is_at_end = self.walk.is_over() && matches!(self.stage, Stage::Names);
        let needs_checkpoint = self.lives.is_empty() || self.checkpoints.is_due() || is_at_end;
        if needs_checkpoint || self.untold.len() >= CLAIMS_AT_ONCE.get() {
            self.tell_owners().await?;
        }
        if needs_checkpoint {
            self.checkpoint().await?;
        }
        match self.stage {
            Stage::Names if self.walk.is_over() => return Ok(Step::Done),
            Stage::Names => {
                let count = self.find_moved().await?;
                self.checkpoints.count(count);
                job.count(count as u64, 0);
                job.set_progress(self.walk.progress());
            }
            Stage::Homes { has_waiting } if self.walk.is_over() => {
                self.go_to((
                    if has_waiting { Stage::Homes { has_waiting: false } } else { Stage::Names },
                    Position::default(),
                ));
                return Ok(Step::Wait(WAIT));
            }
            Stage::Homes { .. } => self.check_home().await?,
        }
        Ok(Step::More)
    }

    async fn checkpoint(&mut self) -> Result<(), Stop> {
        let volume = self.site.volume;
        let lives = try_join_all(live_sets(volume).into_iter().map(|set| flush(volume, set))).await?;
        if lives == self.lives {
            self.durable = (self.stage, self.walk.position());
        } else {
            self.lives = lives;
            self.go_to(self.durable.clone());
        }
        if self.checkpoints.is_due() {
            self.checkpoints.save(self.site, self.life, self.before_damage.as_ref().unwrap_or(&self.durable));
        }
        Ok(())
    }

    /// Looks at the next names, and returns how many. Only those in moved slots are read.
    async fn find_moved(&mut self) -> Result<usize, Stop> {
        let (site, map, before) = (self.site, self.map, self.walk.position());
        let Some((parent, mut names)) = self.walk.names(site)? else { return Ok(0) };
        let new_owner = |name: &[u8]| {
            let name = Name::new(name.to_vec()).ok()?;
            let owner = map.layout.dentry_set(&parent, &name);
            let has_moved = owner != map.previous_layout()?.dentry_set(&parent, &name) || map.is_after_loss();
            (has_moved && owner != site.set && !map.is_retired(owner)).then_some((owner, name))
        };
        let count = names.len();
        names.retain(|name| new_owner(name).is_some());
        let natives = self.read_names(parent, names).await.inspect_err(|_| self.go_to((self.stage, before)))?;
        for (name, gfid) in natives {
            let Some((owner, name)) = new_owner(&name) else { continue };
            self.untold.push(Moved { owner, parent, name, claim: Claim { gfid: gfid.0, home: site.set } });
        }
        Ok(count)
    }

    /// Those of the names that are homed on the set, with their objects.
    async fn read_names(&mut self, parent: Gfid, names: Vec<Vec<u8>>) -> Result<Vec<(Vec<u8>, Gfid)>, Stop> {
        let mut readable = Vec::new();
        for (place, meta) in self.walk.natives(self.site, parent, names)? {
            match meta {
                Ok(meta) => readable.push((place.name, meta.gfid)),
                Err(error) if is_damage(error) => self.skip_damaged(place, error).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(readable)
    }

    /// Succeeds if the sweep has to go on without a name's object. While another replica can read the name, the sweep waits
    /// until that replica is the primary or a comparison has healed this one.
    async fn skip_damaged(&mut self, place: Place, error: Stop) -> Result<(), Stop> {
        let is_readable = agreement::can_any_replica_read(self.site, &place).await?;
        if !is_readable {
            self.claim_unreadable(&place).await?;
        }
        self.site.with(|engine, _| {
            let path = engine.store().shown_path(&place.parent(), &place.name);
            if is_readable {
                if self.awaited.replace(place.clone()) != Some(place) {
                    tracing::warn!(set = %engine.id(), "the sweep waits for a readable copy of {path}: {error}");
                    conflicts::note(engine);
                }
                return Err(error);
            }
            engine.store().report_damage(format!(
                "{path} could not be read during a layout change ({error}), so it cannot be opened: repair it, then \
                 run a rebalance"
            ));
            self.before_damage.get_or_insert_with(|| self.durable.clone());
            Ok(())
        })
    }

    /// Gives the new owner of an unreadable name a claim with a made-up gfid. A lookup then asks this set and fails with its
    /// error. Without a claim, the name would look deleted.
    async fn claim_unreadable(&self, place: &Place) -> Result<(), Stop> {
        let (site, parent) = (self.site, place.parent());
        let Ok(name) = Name::new(place.name.clone()) else { return Ok(()) };
        let was_owner = self.map.previous_layout().is_some_and(|layout| layout.dentry_set(&parent, &name) == site.set);
        // A directory may be a copy, whose home needs the name for its own claim.
        let is_homed_here = site.with(|engine, _| {
            let store = engine.store();
            let is_unclaimed = was_owner && store.claim(&parent, &place.name) == Ok(None);
            Ok(is_unclaimed || store.subdirectory_names(&parent).is_ok_and(|names| !names.contains(&place.name)))
        })?;
        if is_homed_here {
            let claim = Claim { gfid: gfid_for_name(&parent, &place.name).0, home: site.set };
            let reclaim = PeerCall::Reclaim { place: place.clone(), old: Old::Absent, claim };
            site.volume.peer(self.map.layout.dentry_set(&parent, &name), reclaim).await?;
        }
        Ok(())
    }

    /// Keeps the names whose owners cannot be told now.
    async fn tell_owners(&mut self) -> Result<(), Stop> {
        let told = join_all(self.untold.iter().map(|moved| tell_owner(self.site, moved.clone()))).await;
        let mut results = told.iter();
        self.untold.retain(|_| results.next().is_some_and(Result::is_err));
        told.into_iter().collect()
    }

    async fn check_home(&mut self) -> Result<(), Stop> {
        let Some((dir, _)) = self.walk.object(self.site)? else { return Ok(()) };
        let meta = self.site.with(|engine, _| Ok(engine.store().meta(&dir)))?;
        if dir != Gfid::ROOT && meta.is_ok_and(|meta| self.map.is_retired(meta.home)) {
            match find_new_home(self.site, dir).await {
                // The walk goes on, because other sets wait for the directories that this one takes.
                Err(Stop::Failed(Errno::EAGAIN)) => self.stage = Stage::Homes { has_waiting: true },
                found => found?,
            }
        }
        self.checkpoints.count(1);
        self.walk.advance();
        Ok(())
    }
}

/// Whether a name cannot be read because of the brick, and not for lack of memory or descriptors.
fn is_damage(error: Stop) -> bool {
    matches!(error, Stop::Failed(errno) if errno.is_of_disk() && errno != Errno::ENOMEM)
}

impl Task for Sweep<'_> {
    async fn step(&mut self, job: &Job) -> Result<Step, String> {
        self.turn(job).await.map_err(cause_of)
    }
}

/// One message is enough in the usual case, where the owner knows nothing of the name. If the object has lost the
/// name meanwhile, the claim is harmless, because the home denies it. It is withdrawn all the same: the directory may be
/// gone too, and then nothing else would remove it.
async fn tell_owner(site: Site<'_>, moved: Moved) -> Result<(), Stop> {
    let Moved { owner, parent, name, claim } = moved;
    if site.with(|engine, _| Ok(engine.held().object_holder(&Gfid(claim.gfid)).is_none()))? {
        let reclaim = PeerCall::Reclaim { place: Place::new(parent, &name), old: Old::Absent, claim };
        if let PeerReply::Done = site.volume.peer(owner, reclaim).await? {
            let has_name = site.with(|engine, _| {
                engine.store().bears(&Gfid(claim.gfid), &parent, name.as_bytes()).map_err(Stop::from)
            })?;
            return if has_name { Ok(()) } else { owner::withdraw(site.volume, owner, (parent, &name), claim).await };
        }
    }
    owner::install(site.volume, owner, (parent, &name), claim).await
}

/// The first set that has a copy of a lost directory becomes its home, so the files below it keep their paths.
async fn find_new_home(site: Site<'_>, gfid: Gfid) -> Result<(), Stop> {
    let mut first_copy = None;
    for set in live_sets(site.volume) {
        match ask(site.volume, set, Call::Remains { dir: gfid }).await? {
            Reply::Presence(Presence::Home) if set == site.set => return Ok(()),
            Reply::Presence(Presence::Home) => {
                return site
                    .with(|engine, now| steps::apply(engine, now, [HandoverStep::Redirect { gfid, home: set }]));
            }
            Reply::Presence(Presence::Copy) => first_copy = first_copy.or(Some(set)),
            _ => {}
        }
    }
    match first_copy {
        Some(set) if set == site.set => {
            site.with(|engine, now| steps::apply(engine, now, [HandoverStep::Arrive { gfid, places: Vec::new() }]))
        }
        Some(_) => Err(Errno::EAGAIN.into()),
        // No copy has a name. The recovery scan moves what is in it to lost+found.
        None => Ok(()),
    }
}

pub(super) fn answer_remains(site: Site<'_>, dir: &Gfid) -> Result<Presence, Stop> {
    site.with(|engine, _| {
        let Some((parent, name)) = engine.disk().dir_place(dir)? else { return Ok(Presence::Absent) };
        Ok(match engine.store().entry(&parent, &name)?.filter(|meta| meta.gfid == *dir) {
            Some(meta) if meta.home == engine.id() => Presence::Home,
            Some(_) if parent == Gfid::ROOT || engine.disk().dir_place(&parent)?.is_some() => Presence::Copy,
            _ => Presence::Absent,
        })
    })
}
