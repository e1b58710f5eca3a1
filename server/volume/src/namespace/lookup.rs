//! Resolves a name to its object. A claim counts only once the object's home has confirmed it (N5; PROTOCOL 6).

use super::transaction::ATTEMPTS_MAX;
use crate::rebalance::owner::owner_of;
use crate::replication::leaseless_reads;
use crate::{Ask, PeerCall, PeerReply, Ran, Volume, done, replication};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Old, Place};
use brickfs_set::transactions::coordinator::TxState;
use brickfs_set::transactions::participant;
use brickfs_set::{Look, Stop};
use brickfs_store::unreadable::gfid_for_name;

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

/// Looks a name up at its dentry set. A name in the middle of a transaction is still what it was
/// until that is committed; `waits` is for those who want to change it: they wait for the end.
///
/// While a claim's home is asked the name may have got another object: what that home denies then is no absence (N2).
pub async fn see(volume: &Volume, parent: Gfid, name: &Name, waits: bool) -> Result<Seen, Stop> {
    if parent == Gfid::ROOT && name.is_reserved_in_root() {
        return Ok(Seen::Absent(None));
    }
    let (mut last, mut denied) = (None, Err(Stop::UNAVAILABLE));
    for _ in 0..ATTEMPTS_MAX {
        let set = owner_of(volume, parent, name).await?;
        let (old, name_changes) = match volume.is_here(set) {
            true => see_here(volume, set, parent, name, waits).await?,
            false => see_elsewhere(volume, set, parent, name).await?,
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
        denied = match ask_home(volume, parent, name, claim, name_changes).await? {
            Some(Seen::Found(found)) => return Ok(Seen::Found(found)),
            absent => absent.ok_or(Stop::UNAVAILABLE),
        };
    }
    // Also where names change here all the time, and this one does not: nobody would notice that it is removed.
    denied
}

/// What a dentry set of this node has under a name, with `SetEngine::name_changes`.
async fn see_here(volume: &Volume, set: SetId, parent: Gfid, name: &Name, waits: bool) -> Result<(Old, u64), Stop> {
    let mut below = false;
    loop {
        let (look, name_changes) = {
            let mut state = volume.lock();
            let engine = state.settled(set)?;
            if engine.transit().map.is_some() {
                engine.transit().check_owner(set, &Place::new(parent, name))?;
            }
            let look = match below {
                true => engine.look_below(&parent, name.as_bytes())?,
                false => engine.look(&parent, name.as_bytes())?,
            };
            (look, engine.name_changes())
        };
        match look {
            Look::Held(tx) if volume.is_without_lease => {
                match leaseless_reads::committed_claim(&mut volume.lock(), set, tx, &Place::new(parent, name))? {
                    Some(claim) => return Ok((Old::Claim(claim), name_changes)),
                    None => below = true,
                }
            }
            Look::Held(tx) => below = outcome_of(volume, set, tx, waits).await?,
            other => return Ok((participant::old_of(other), name_changes)),
        }
    }
}

/// Asks a set what it stores under a name, and for its count of name changes.
pub async fn see_elsewhere(volume: &Volume, set: SetId, parent: Gfid, name: &Name) -> Result<(Old, u64), Stop> {
    match volume.peer(set, PeerCall::Look { place: Place::new(parent, name) }).await? {
        PeerReply::Name { old, name_changes } => Ok((old, name_changes)),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Asks a claim's home whether its object bears the name; `Retry` while that is not certain.
pub async fn confirm(
    volume: &Volume,
    parent: Gfid,
    name: &Name,
    claim: Claim,
    name_changes: u64,
) -> Result<Seen, Stop> {
    ask_home(volume, parent, name, claim, name_changes).await?.ok_or(Stop::UNAVAILABLE)
}

/// Whether a claim is true. One that a sweep has made up for an unreadable name is not, although it gives lookups EIO.
pub async fn is_true(volume: &Volume, parent: Gfid, name: &Name, claim: Claim) -> Result<bool, Stop> {
    match confirm(volume, parent, name, claim, 0).await {
        Err(Stop::Failed(Errno::EIO)) if claim.gfid == gfid_for_name(&parent, name.as_bytes()).0 => Ok(false),
        seen => Ok(matches!(seen?, Seen::Found(_))),
    }
}

/// `None`: a transaction has taken the name from the object and may be undone. If the dentry set has this claim all the
/// same, it is undone there already, and the name is about to come back (N2).
async fn ask_home(
    volume: &Volume,
    parent: Gfid,
    name: &Name,
    claim: Claim,
    name_changes: u64,
) -> Result<Option<Seen>, Stop> {
    let (gfid, place) = (Gfid(claim.gfid), Place::new(parent, name));
    Ok(match volume.peer(claim.home, PeerCall::Confirm { gfid, place }).await? {
        PeerReply::Attr(Some(attr)) => {
            let (object, kind) = (ObjectRef { gfid, home: claim.home }, attr.kind);
            Some(Seen::Found(Found { object, kind, claim: Some(claim), name_changes, attr: Some(*attr) }))
        }
        PeerReply::Busy => None,
        _ => Some(Seen::Absent(Some((claim, name_changes)))),
    })
}

/// What a name that a transaction holds is now: true, what it was before; false, look again.
pub async fn outcome_of(volume: &Volume, set: SetId, tx: TxId, waits: bool) -> Result<bool, Stop> {
    let Some(coordinator) = volume.lock().set(set)?.held().get(&tx).map(|h| h.coordinator) else { return Ok(false) };
    match volume.peer(coordinator, PeerCall::Ask { tx }).await? {
        PeerReply::Tx(TxState::Undecided) if !waits => return Ok(true),
        PeerReply::Tx(TxState::Unknown) => {
            volume.peer(set, PeerCall::Finish { tx, is_committed: false, items: Vec::new() }).await?;
            return Ok(false);
        }
        _ => {}
    }
    wait_for(volume, set, tx).await?;
    Ok(false)
}

/// Waits until a transaction is done on a set.
pub async fn wait_for(volume: &Volume, set: SetId, tx: TxId) -> Result<(), Stop> {
    let receiver = participant::wait(volume.lock().set(set)?, &tx);
    if let Some(receiver) = receiver {
        // The sender is dropped with the volume, or when another member leads the set.
        receiver.await.map_err(|_| Stop::UNAVAILABLE)?;
    }
    Ok(())
}

pub async fn lookup(volume: &Volume, ask: Ask, parent: ObjectRef, name: &Name) -> Ran {
    match see(volume, parent.gfid, name, false).await? {
        Seen::Found(found) => {
            let attr = match found.attr.clone() {
                Some(attr) => Some(attr),
                None => volume.sure_attr_of(found.object).await?,
            };
            let Some(attr) = attr else { return Err(why_gone(volume, parent.gfid, name, &found).await) };
            Ok(FopReply { attr: Some(attr), ..done(ask.asker.request) })
        }
        Seen::Absent(_) => {
            refuse_incomplete(volume, parent.gfid, name)?;
            let is_known = !volume.is_here(parent.home) && is_alive_here(volume, parent, name)?;
            let parent = if is_known { None } else { Some(directory(volume, parent).await?) };
            Ok(FopReply { parent, ..FopReply::failed(ask.asker.request, Errno::ENOENT) })
        }
    }
}

/// EIO if the name's dentry set has only a stand-in for the directory, which may have lost the name.
fn refuse_incomplete(volume: &Volume, parent: Gfid, name: &Name) -> Result<(), Stop> {
    let mut state = volume.lock();
    let set = state.dentry_set(&parent, name);
    if state.is_here(set) { Ok(state.set(set)?.store().refuse_stand_in(&parent)?) } else { Ok(()) }
}

/// A name has led to an object that is not there. That is damage, which its home reports, unless it was removed just now:
/// then the client asks again.
async fn why_gone(volume: &Volume, parent: Gfid, name: &Name, found: &Found) -> Stop {
    let claim = Claim { gfid: found.object.gfid.0, home: found.object.home };
    confirm(volume, parent, name, claim, 0).await.err().unwrap_or(Stop::UNAVAILABLE)
}

/// A directory's attributes: ESTALE if it is gone, ENOTDIR if it is something else.
pub async fn directory(volume: &Volume, dir: ObjectRef) -> Result<Attr, Stop> {
    match volume.peer(dir.home, PeerCall::GetAttr { gfid: dir.gfid }).await? {
        PeerReply::Attr(Some(attr)) if attr.kind != Kind::Directory => Err(Errno::ENOTDIR.into()),
        // A copy, or what a client takes for the home: the home itself must say that it lives.
        PeerReply::Attr(Some(attr)) if attr.home != dir.home && dir.gfid != Gfid::ROOT => Err(Errno::ESTALE.into()),
        PeerReply::Attr(Some(attr)) => Ok(*attr),
        _ => Err(Errno::ESTALE.into()),
    }
}

/// The directory that names lead to, from the volume's root.
pub async fn find_dir(volume: &Volume, names: &[Name]) -> Result<ObjectRef, Stop> {
    let mut at = ObjectRef { gfid: Gfid::ROOT, home: volume.lock().map.root_home };
    for name in names {
        match see(volume, at.gfid, name, false).await? {
            Seen::Found(found) if found.kind == Kind::Directory => at = found.object,
            Seen::Found(_) => return Err(Errno::ENOTDIR.into()),
            Seen::Absent(_) => return Err(Errno::ENOENT.into()),
        }
    }
    Ok(at)
}

/// Where a name is made whose sender could not place it. Set and epoch are those of the sender's choice: the
/// generation of its map is checked as for others.
pub fn place(volume: &Volume, header: &mut CallHeader, parent: &Gfid, name: &Name) -> Option<SetId> {
    let mut state = volume.lock();
    let (set, asked) = (state.dentry_set(parent, name), SetId(header.set));
    if asked != set && state.overflow.is_full(set) {
        // The dentry set has sent it here, or would.
        return None;
    }
    if asked != set && matches!(state.set(asked).and_then(|engine| engine.native(parent, name.as_bytes())), Ok(Some(_)))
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
fn is_alive_here(volume: &Volume, dir: ObjectRef, name: &Name) -> Result<bool, Stop> {
    let set = volume.lock().dentry_set(&dir.gfid, name);
    is_open_on(volume, set, dir)
}

/// Whether a set of this node has a directory and nothing closes it, which a removal does on all sets before its home
/// removes it (PROTOCOL 9).
pub fn is_open_on(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<bool, Stop> {
    if !volume.is_here(set) {
        return Ok(false);
    }
    let mut state = volume.lock();
    let engine = state.set(set)?;
    Ok(!engine.is_in_doubt() && matches!(engine.takes_entries(&dir.gfid)?, Ok(true)))
}

/// Finds the object that a name leads to, for its home to coordinate a change.
pub async fn find_for_change(volume: &Volume, ask: &Ask, parent: ObjectRef, name: &Name) -> Result<Found, Stop> {
    let found = find(volume, parent, name).await?;
    check_asked(volume, ask, found.object.home)?;
    Ok(found)
}

/// The set that changes is to be the one that was asked, if it has other members: a retry finds its result with who leads
/// that set next, who need not know of any other one (R6).
pub fn check_asked(volume: &Volume, ask: &Ask, set: SetId) -> Result<(), Stop> {
    let state = volume.lock();
    match state.is_here(set) && (ask.set == set || !state.can_fail_over(set)) {
        true => Ok(()),
        false => Err(Stop::Redirect(set)),
    }
}

/// Finds the object that a name leads to, once no transaction holds the name.
pub async fn find(volume: &Volume, parent: ObjectRef, name: &Name) -> Result<Found, Stop> {
    if parent.gfid == Gfid::ROOT && name.is_reserved_in_root() {
        return Err(Errno::EPERM.into());
    }
    match see(volume, parent.gfid, name, true).await? {
        Seen::Found(found) => Ok(found),
        Seen::Absent(_) => Err(absent(volume, parent, name).await),
    }
}

/// Why a name is not there: ENOENT in a directory that lives.
async fn absent(volume: &Volume, parent: ObjectRef, name: &Name) -> Stop {
    // The reply waits for the set that was asked, which may be the home of what the name once led to (R5, R10).
    let set = volume.lock().dentry_set(&parent.gfid, name);
    if volume.is_here(set) && !replication::driver::settle_reply(volume, set).await {
        return Stop::UNAVAILABLE;
    }
    match is_alive_here(volume, parent, name) {
        Ok(true) => Errno::ENOENT.into(),
        Ok(false) => directory(volume, parent).await.err().unwrap_or(Errno::ENOENT.into()),
        Err(errno) => errno,
    }
}
