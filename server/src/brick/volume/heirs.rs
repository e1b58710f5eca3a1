//! What children of a directory inherit (group, setgid bit, project, default ACL) is decided by the set that makes them,
//! from its copy of the directory. A change of it is acknowledged when all copies have it (PROTOCOL 27).
//!
//! ```text
//! change at the home ─▶ untold ─▶ each other set takes it ─▶ told, acknowledged
//!                         ▲             │ it cannot be asked
//!                         └─────────────┘ again by the client's retry, by each barrier, after a restart from the log
//! ```
//! A copy takes nothing that is older than what it knows: a late message of an earlier change is asked for anew.

use super::peer::describe_copy;
use super::{PeerCall, PeerReply, Ran, State, Volume};
use crate::brick::effect::{CopyOf, Effect, Outcome, Step};
use crate::brick::handover::HandoverStep;
use crate::brick::meta::Position;
use crate::brick::set::SetEngine;
use crate::brick::store::BrickStore;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use std::collections::BTreeSet;

/// Name of the default ACL.
pub(super) const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// So often a copy may say that it knows something newer, before the directory is left to the next barrier.
const TRIES_MAX: usize = 8;
/// Directories of a set of which others may not know, beyond which no further one is changed.
const UNTOLD_MAX: usize = 16_384;

impl Volume {
    /// Tells all other sets what children of a directory inherit. One that cannot be told keeps none of the others from
    /// hearing it.
    pub(super) async fn pass_on(&self, object: ObjectRef) -> Result<(), Errno> {
        self.pass_on_except(object, &mut BTreeSet::new()).await
    }

    /// As `pass_on`, but sets that are `away` are not asked; who turns out to be is added.
    async fn pass_on_except(&self, object: ObjectRef, away: &mut BTreeSet<SetId>) -> Result<(), Errno> {
        let map = self.lock().map.clone();
        // A set that is being added has the root directory and no other.
        let sets = map.live_sets().map(|set| set.id).filter(|set| object.gfid == Gfid::ROOT || map.is_in_use(*set));
        let others: Vec<SetId> = sets.filter(|set| *set != object.home).collect();
        for _ in 0..TRIES_MAX {
            let mut newest = self.lock().describe(object)?;
            let position = newest.as_ref().map(|copy| copy.position);
            let mut told = Ok(());
            for set in &others {
                let heard = match away.contains(set) {
                    true => Err(Errno::EHOSTDOWN),
                    false => self.pass_on_to(*set, object, &mut newest).await,
                };
                if heard == Err(Errno::EHOSTDOWN) {
                    away.insert(*set);
                }
                told = told.and(heard);
            }
            told?;
            match newest {
                // Some have heard this, others what was before: all hear of it once more.
                Some(copy) if Some(copy.position) != position => {}
                Some(copy) => return self.lock().note_told(object, copy.position),
                None => return Ok(()),
            }
        }
        Err(Errno::EHOSTDOWN)
    }

    /// Tells one set, what is newest if it knows something newer than what was to be told.
    async fn pass_on_to(&self, set: SetId, object: ObjectRef, newest: &mut Option<CopyOf>) -> Result<(), Errno> {
        for _ in 0..TRIES_MAX {
            let Some(copy) = newest.clone() else { return Ok(()) };
            let position = copy.position;
            match self.tell(object.home, set, PeerCall::Inherit { copy }).await? {
                PeerReply::Busy => *newest = self.lock().describe_after(object, position)?,
                _ => return Ok(()),
            }
        }
        Err(Errno::EHOSTDOWN)
    }

    /// Answers a request that ran before. Not all sets may have heard of what it changed.
    pub(super) async fn answer_again(&self, fop: &Fop, request: u64, outcome: &Outcome) -> Ran {
        if let Fop::SetAttr { object, .. } | Fop::SetXattr { object, .. } | Fop::RemoveXattr { object, .. } = fop
            && self.lock().set(object.home)?.untold.contains(&object.gfid)
        {
            self.pass_on(*object).await?;
        }
        Ok(self.reply_again(request, outcome).await)
    }

    /// Tells again what could not be told.
    pub(super) async fn pass_on_untold(&self) {
        let (mut away, mut left) = (BTreeSet::new(), None);
        let untold = self.lock().all_untold();
        let count = untold.len();
        for object in untold {
            if let Err(error) = self.pass_on_except(object, &mut away).await {
                left.get_or_insert((object.gfid, error));
            }
        }
        if let Some((gfid, error)) = left {
            tracing::warn!(count, %gfid, "inherited attributes have not reached all copies of a directory yet: {error}");
        }
    }

    /// After a loss of power this set's copy of a directory may have lost what it had been told.
    pub(super) async fn ask_what_is_inherited(&self, set: SetId, dir: ObjectRef) -> Result<(), Errno> {
        if let PeerReply::Described(described) =
            self.peer(dir.home, PeerCall::Describe { dir: dir.gfid, is_patient: false }).await?
        {
            let mut state = self.lock();
            let now = state.now();
            // Where the home has lost more than this set, it tells when it is looked through itself.
            state.set(set)?.inherit(now, &described.copy)?;
        }
        Ok(())
    }
}

impl SetEngine {
    /// This set's copy of a directory, if it has one, takes over what children inherit.
    pub(super) fn inherit(&mut self, time: Timestamp, copy: &CopyOf) -> Result<PeerReply, Errno> {
        let gfid = Gfid(copy.gfid);
        if !self.store.has_dir(&gfid)? {
            // One that is on its way here may have been described before the change.
            self.closings += 1;
            return Ok(PeerReply::Done);
        }
        if gfid == Gfid::ROOT && self.transit.has_moves() && self.store.meta(&gfid)?.home != copy.home {
            // The position of this copy is that of an earlier home of the root.
            let redirect = Step::Handover(HandoverStep::Redirect { gfid, home: copy.home });
            self.commit(None, time, vec![redirect], Default::default())?;
        }
        let meta = self.store.meta(&gfid)?;
        // A message that was late: what it says may have changed since.
        if meta.position > copy.position {
            return Ok(PeerReply::Busy);
        }
        if describe_copy(self, &gfid, &meta)? != (CopyOf { home: self.id, ..copy.clone() }) {
            self.commit(None, time, vec![Step::Inherit { copy: copy.clone() }], Default::default())?;
        }
        Ok(PeerReply::Done)
    }

    /// Other sets may not know what an effect of this set's log has changed for children of directories.
    pub fn note_untold_of(&mut self, effect: &Effect) {
        for step in &effect.steps {
            let gfid = match step {
                Step::SetAttr { gfid, perm, gid, .. } if perm.is_some() || gid.is_some() => Gfid(*gfid),
                Step::Xattr { gfid, name, .. } if name == DEFAULT_ACL => Gfid(*gfid),
                _ => continue,
            };
            if self.store.meta(&gfid).is_ok_and(|meta| meta.kind == Kind::Directory) {
                self.untold.insert(gfid);
            }
        }
    }
}

impl State {
    /// The other sets have to hear what children of this directory inherit.
    pub(super) fn note_untold(&mut self, object: ObjectRef) -> Result<(), Errno> {
        self.set(object.home)?.untold.insert(object.gfid);
        Ok(())
    }

    /// Before a change that children may inherit: too many that wait for a set that is away wait with their clients.
    pub(super) fn check_untold(&mut self, object: ObjectRef) -> Result<(), Errno> {
        let untold = &self.set(object.home)?.untold;
        if untold.len() < UNTOLD_MAX || untold.contains(&object.gfid) { Ok(()) } else { Err(Errno::EHOSTDOWN) }
    }

    /// A log was turned: what it said of changes that copies do not know is said again.
    pub(super) fn log_untold(&mut self, set: SetId) {
        let time = self.now();
        let Ok(engine) = self.set(set) else { return };
        for gfid in engine.untold.clone() {
            let Ok(attr) = engine.store.attr(&gfid) else { continue };
            let step = perm_of(gfid, Some(attr.perm));
            if let Err(error) = engine.commit(None, time, vec![step], Default::default()) {
                tracing::error!(%set, %gfid, "cannot log a pending change of inherited attributes, so a restart would lose it: {error}");
            }
        }
    }

    /// All sets know what was so at a position of the directory. Unless it has changed since: then they hear of that.
    fn note_told(&mut self, object: ObjectRef, position: Position) -> Result<(), Errno> {
        let engine = self.set(object.home)?;
        if engine.store.meta(&object.gfid).is_ok_and(|meta| meta.position == position) {
            engine.untold.remove(&object.gfid);
        }
        Ok(())
    }

    fn all_untold(&mut self) -> Vec<ObjectRef> {
        let of = |engine: &mut SetEngine| {
            let home = engine.id;
            engine.untold.iter().map(|gfid| ObjectRef { gfid: *gfid, home }).collect::<Vec<_>>()
        };
        self.open_sets().flat_map(of).collect()
    }

    /// What the other sets are to know of a directory; `None` if it is no directory or gone, and nobody inherits of it.
    fn describe(&mut self, object: ObjectRef) -> Result<Option<CopyOf>, Errno> {
        let is_directory = match self.attr_at_home(object) {
            Ok(attr) => attr.kind == Kind::Directory,
            Err(Errno::ESTALE | Errno::ENOENT) => false,
            Err(error) => return Err(error),
        };
        let engine = self.set(object.home)?;
        if !is_directory {
            engine.untold.remove(&object.gfid);
            return Ok(None);
        }
        let meta = engine.store.meta(&object.gfid)?;
        describe_copy(engine, &object.gfid, &meta).map(Some)
    }

    /// The same, when a copy knows of more than there was at `position`. If nothing has come since, a loss of power has
    /// taken what it knows: an effect that changes nothing is newer than that.
    fn describe_after(&mut self, object: ObjectRef, position: Position) -> Result<Option<CopyOf>, Errno> {
        let is_same = self.set(object.home)?.store.meta(&object.gfid).is_ok_and(|meta| meta.position == position);
        if is_same {
            let time = self.now();
            self.set(object.home)?.commit(None, time, vec![perm_of(object.gfid, None)], Default::default())?;
        }
        self.describe(object)
    }
}

/// A change of the permission bits, or of nothing.
fn perm_of(gfid: Gfid, perm: Option<u32>) -> Step {
    Step::SetAttr { gfid: gfid.0, perm, uid: None, gid: None, size: None, atime: None, mtime: None }
}
