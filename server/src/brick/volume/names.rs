//! Names: what one leads to, and lookup (N5; PROTOCOL 6).

use super::elastic::owner::owner_of;
use super::peer_call::TxState;
use super::transaction::ATTEMPTS_MAX;
use super::{Ask, PeerCall, PeerReply, Ran, Stop, Volume, done};
use crate::brick::effect::{Claim, Old, Place};
use crate::brick::set::Look;
use crate::brick::store::BrickStore;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::name::Name;

/// A name that its dentry set has itself.
fn native(gfid: Gfid, set: SetId, kind: Kind) -> Seen {
    let object = ObjectRef { gfid, home: set };
    Seen::Found(Found { object, kind, claim: None, name_changes: 0, attr: None })
}

/// What a name leads to.
#[derive(Clone)]
pub struct Found {
    /// The object and its home.
    pub object: ObjectRef,
    /// What it is.
    pub kind: Kind,
    /// The dentry set's claim, where the object is homed elsewhere.
    pub claim: Option<Claim>,
    /// `SetEngine::name_changes` of the dentry set when it was asked.
    pub name_changes: u64,
    /// Attributes, where they came with the answer.
    pub attr: Option<Attr>,
}

/// A name as its dentry set answers it.
pub enum Seen {
    /// It leads to an object.
    Found(Found),
    /// It does not exist. A claim that its home has denied may be left, as of `SetEngine::name_changes`.
    Absent(Option<(Claim, u64)>),
}

impl Volume {
    /// Looks a name up at its dentry set. A name in the middle of a transaction is still what it was
    /// until that is committed; `waits` is for those who want to change it: they wait for the end.
    ///
    /// While a claim's home is asked the name may have got another object: what that home denies then is no absence (N2).
    pub(super) async fn see(&self, parent: Gfid, name: &Name, waits: bool) -> Result<Seen, Errno> {
        if parent == Gfid::ROOT && name.is_reserved_in_root() {
            return Ok(Seen::Absent(None));
        }
        let (mut last, mut denied) = (None, Err(Errno::EHOSTDOWN));
        for _ in 0..ATTEMPTS_MAX {
            let set = owner_of(self, parent, name).await?;
            let (old, name_changes) = match self.is_here(set) {
                true => self.see_here(set, parent, name, waits).await?,
                false => self.see_elsewhere(set, parent, name).await?,
            };
            let claim = match old {
                Old::Native(gfid, kind) => return Ok(native(Gfid(gfid), set, kind)),
                Old::Absent => return Ok(Seen::Absent(None)),
                Old::Claim(claim) => claim,
            };
            if last.replace((claim, name_changes)) == Some((claim, name_changes)) {
                break;
            }
            // So it is if the name is still the same afterwards.
            denied = match self.ask_home(parent, name, claim, name_changes).await? {
                Some(Seen::Found(found)) => return Ok(Seen::Found(found)),
                absent => absent.ok_or(Errno::EHOSTDOWN),
            };
        }
        // Also where names change here all the time, and this one does not: nobody would notice that it is removed.
        denied
    }

    /// What a dentry set of this node has under a name, with `SetEngine::name_changes`.
    async fn see_here(&self, set: SetId, parent: Gfid, name: &Name, waits: bool) -> Result<(Old, u64), Errno> {
        let mut below = false;
        loop {
            let (look, name_changes) = {
                let mut state = self.lock();
                let engine = state.settled(set)?;
                if engine.transit.map.is_some() {
                    engine.transit.check_owner(set, &Place::new(parent, name))?;
                }
                let look = match below {
                    true => engine.look_below(&parent, name.as_bytes())?,
                    false => engine.look(&parent, name.as_bytes())?,
                };
                (look, engine.name_changes)
            };
            match look {
                Look::Held(tx) if self.is_without_lease => {
                    match self.lock().committed_claim(set, tx, &Place::new(parent, name))? {
                        Some(claim) => return Ok((Old::Claim(claim), name_changes)),
                        None => below = true,
                    }
                }
                Look::Held(tx) => below = self.outcome_of(set, tx, waits).await?,
                other => return Ok((super::peer::old_of(other), name_changes)),
            }
        }
    }

    async fn see_elsewhere(&self, set: SetId, parent: Gfid, name: &Name) -> Result<(Old, u64), Errno> {
        match self.peer(set, PeerCall::Look { place: Place::new(parent, name) }).await? {
            PeerReply::Name { old, name_changes } => Ok((old, name_changes)),
            _ => Err(Errno::EPROTO),
        }
    }

    /// Asks a claim's home whether its object bears the name; EHOSTDOWN while that is not certain.
    pub(super) async fn confirm(
        &self,
        parent: Gfid,
        name: &Name,
        claim: Claim,
        name_changes: u64,
    ) -> Result<Seen, Errno> {
        self.ask_home(parent, name, claim, name_changes).await?.ok_or(Errno::EHOSTDOWN)
    }

    /// `None`: a transaction has taken the name from the object and may be undone. If the dentry set has this claim all the
    /// same, it is undone there already, and the name is about to come back (N2).
    async fn ask_home(
        &self,
        parent: Gfid,
        name: &Name,
        claim: Claim,
        name_changes: u64,
    ) -> Result<Option<Seen>, Errno> {
        let (gfid, place) = (Gfid(claim.gfid), Place::new(parent, name));
        Ok(match self.peer(claim.home, PeerCall::Confirm { gfid, place }).await? {
            PeerReply::Attr(Some(attr)) => {
                let (object, kind) = (ObjectRef { gfid, home: claim.home }, attr.kind);
                Some(Seen::Found(Found { object, kind, claim: Some(claim), name_changes, attr: Some(*attr) }))
            }
            PeerReply::Busy => None,
            _ => Some(Seen::Absent(Some((claim, name_changes)))),
        })
    }

    /// What a name that a transaction holds is now: true, what it was before; false, look again.
    pub(super) async fn outcome_of(&self, set: SetId, tx: TxId, waits: bool) -> Result<bool, Errno> {
        let Some(coordinator) = self.lock().set(set)?.held.get(&tx).map(|h| h.coordinator) else { return Ok(false) };
        match self.peer(coordinator, PeerCall::Ask { tx }).await? {
            PeerReply::Tx(TxState::Undecided) if !waits => return Ok(true),
            PeerReply::Tx(TxState::Unknown) => {
                self.peer(set, PeerCall::Finish { tx, is_committed: false, items: Vec::new() }).await?;
                return Ok(false);
            }
            _ => {}
        }
        self.wait_for(set, tx).await?;
        Ok(false)
    }

    /// Waits until a transaction is done on a set.
    pub(super) async fn wait_for(&self, set: SetId, tx: TxId) -> Result<(), Errno> {
        let receiver = self.lock().set(set)?.held.wait(&tx);
        if let Some(receiver) = receiver {
            // The sender is dropped with the volume, or when another member leads the set.
            receiver.await.map_err(|_| Errno::EHOSTDOWN)?;
        }
        Ok(())
    }

    pub(super) async fn lookup(&self, ask: Ask, parent: ObjectRef, name: &Name) -> Ran {
        match self.see(parent.gfid, name, false).await? {
            Seen::Found(found) => {
                let attr = match found.attr.clone() {
                    Some(attr) => Some(attr),
                    None => self.sure_attr_of(found.object).await?,
                };
                let Some(attr) = attr else { return Err(self.why_gone(parent.gfid, name, &found).await.into()) };
                Ok(FopReply { attr: Some(attr), ..done(ask.asker.request) })
            }
            Seen::Absent(_) => {
                let is_known = !self.is_here(parent.home) && self.is_alive_here(parent, name)?;
                let parent = if is_known { None } else { Some(self.directory(parent).await?) };
                Ok(FopReply { parent, ..FopReply::failed(ask.asker.request, Errno::ENOENT) })
            }
        }
    }

    /// A name has led to an object that is not there. That is damage, which its home reports, unless it was removed just now:
    /// then the client asks again.
    async fn why_gone(&self, parent: Gfid, name: &Name, found: &Found) -> Errno {
        let claim = Claim { gfid: found.object.gfid.0, home: found.object.home };
        self.confirm(parent, name, claim, 0).await.err().unwrap_or(Errno::EHOSTDOWN)
    }

    /// A directory's attributes: ESTALE if it is gone, ENOTDIR if it is something else.
    pub(super) async fn directory(&self, dir: ObjectRef) -> Result<Attr, Errno> {
        match self.peer(dir.home, PeerCall::GetAttr { gfid: dir.gfid }).await? {
            PeerReply::Attr(Some(attr)) if attr.kind != Kind::Directory => Err(Errno::ENOTDIR),
            // A copy, or what a client takes for the home: the home itself must say that it lives.
            PeerReply::Attr(Some(attr)) if attr.home != dir.home && dir.gfid != Gfid::ROOT => Err(Errno::ESTALE),
            PeerReply::Attr(Some(attr)) => Ok(*attr),
            _ => Err(Errno::ESTALE),
        }
    }

    /// The directory that names lead to, from the volume's root.
    pub async fn find_dir(&self, names: &[Name]) -> Result<ObjectRef, Errno> {
        let mut at = ObjectRef { gfid: Gfid::ROOT, home: self.lock().map.root_home };
        for name in names {
            match self.see(at.gfid, name, false).await? {
                Seen::Found(found) if found.kind == Kind::Directory => at = found.object,
                Seen::Found(_) => return Err(Errno::ENOTDIR),
                Seen::Absent(_) => return Err(Errno::ENOENT),
            }
        }
        Ok(at)
    }

    /// Where a name is made whose sender could not place it. Set and epoch are those of the sender's choice: the
    /// generation of its map is checked as for others.
    pub fn place(&self, header: &mut CallHeader, parent: &Gfid, name: &Name) -> Option<SetId> {
        let mut state = self.lock();
        let (set, asked) = (state.dentry_set(parent, name), SetId(header.set));
        if asked != set && state.overflow.is_full(set) {
            // The dentry set has sent it here, or would.
            return None;
        }
        if asked != set
            && matches!(state.set(asked).and_then(|engine| engine.native(parent, name.as_bytes())), Ok(Some(_)))
        {
            // The dentry set would send it here again, to the object that bears the name.
            return None;
        }
        if !state.is_here(set) {
            return Some(set);
        }
        if header.set != set.0 {
            let epoch_of = |set: u16| state.map.sets.get(usize::from(set)).map_or(0, |set| set.epoch);
            // Who knows the newest map of the set that it chose knows that of the other one.
            if header.epoch >= epoch_of(header.set).min(epoch_of(set.0)) {
                header.epoch = epoch_of(set.0);
            }
            header.set = set.0;
        }
        None
    }

    /// Whether the dentry set of a name says itself that the directory lives.
    fn is_alive_here(&self, dir: ObjectRef, name: &Name) -> Result<bool, Errno> {
        let set = self.lock().dentry_set(&dir.gfid, name);
        self.is_open_on(set, dir)
    }

    /// Whether a set of this node has a directory and nothing closes it, which a removal does on all sets before its home
    /// removes it (PROTOCOL 9).
    pub(super) fn is_open_on(&self, set: SetId, dir: ObjectRef) -> Result<bool, Errno> {
        if !self.is_here(set) {
            return Ok(false);
        }
        let mut state = self.lock();
        let engine = state.set(set)?;
        Ok(!engine.in_doubt && matches!(engine.takes_entries(&dir.gfid)?, Ok(true)))
    }

    /// Finds the object that a name leads to, for its home to coordinate a change.
    pub(super) async fn find_for_change(&self, ask: &Ask, parent: ObjectRef, name: &Name) -> Result<Found, Stop> {
        let found = self.find(parent, name).await?;
        self.check_asked(ask, found.object.home)?;
        Ok(found)
    }

    /// The set that changes is to be the one that was asked, if it has other members: a retry finds its result with who leads
    /// that set next, who need not know of any other one (R6).
    pub(super) fn check_asked(&self, ask: &Ask, set: SetId) -> Result<(), Stop> {
        let state = self.lock();
        match state.is_here(set) && (ask.set == set || !state.is_replicated(set)) {
            true => Ok(()),
            false => Err(Stop::Redirect(set)),
        }
    }

    /// Finds the object that a name leads to, once no transaction holds the name.
    pub(super) async fn find(&self, parent: ObjectRef, name: &Name) -> Result<Found, Errno> {
        if parent.gfid == Gfid::ROOT && name.is_reserved_in_root() {
            return Err(Errno::EPERM);
        }
        match self.see(parent.gfid, name, true).await? {
            Seen::Found(found) => Ok(found),
            Seen::Absent(_) => Err(self.absent(parent, name).await),
        }
    }

    /// Why a name is not there: ENOENT in a directory that lives.
    async fn absent(&self, parent: ObjectRef, name: &Name) -> Errno {
        // The reply waits for the set that was asked, which may be the home of what the name once led to (R5, R10).
        let set = self.lock().dentry_set(&parent.gfid, name);
        if self.is_here(set) && !self.settle_reply(set).await {
            return Errno::EHOSTDOWN;
        }
        match self.is_alive_here(parent, name) {
            Ok(true) => Errno::ENOENT,
            Ok(false) => self.directory(parent).await.err().unwrap_or(Errno::ENOENT),
            Err(errno) => errno,
        }
    }
}
