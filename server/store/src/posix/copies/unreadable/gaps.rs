//! Heals past damaged directories in `.brickfs`. Nobody knows what they hide, so there is nothing to make a stand-in for.
//!
//! Both bricks record a *gap* instead, as `.brickfs/incomplete/<name>`, until the operator deletes it. It travels as the state
//! of a reserved gfid, so a replica cannot join without it.

use super::super::object::{self, ObjectContent, ObjectState};
use super::super::{Content, PosixStore, walk};
use super::{made_up_record, made_up_state, rebuild, register, source, target};
use crate::BrickStore as _;
use crate::condition::BrickCondition as _;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::apply::unless;
use crate::posix::tx_records::{TxRecords, TxState};
use crate::posix::{handle_path, own_names, parts};
use crate::unreadable::{Gap, UnreadableStore as _, is_damage};
use crate::walker::readable_names;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::AtFlags;
use rustix::io::Errno as Sys;

const DIR: &str = "incomplete";

fn probe(dir: &File, path: String) -> Result<(), Sys> {
    fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW).map(drop)
}

/// Whether an error is due to damage on a working disk.
pub(super) fn is_local(store: &PosixStore, error: Errno) -> bool {
    is_damage(error) && store.has_cluster_9() && store.check_disk().is_ok()
}

/// See `UnreadableStore::note_gap`.
pub(super) fn note(store: &mut PosixStore, gap: Gap) -> Result<(), Errno> {
    // Without stripes, the search by names finds everything that a bucket hides.
    if gap == Gap::Parts && !store.is_striped {
        return Ok(());
    }
    register::open(store)?;
    let added = fs::symlinkat(&rebuild::own_dir(store, DIR)?, gap.name(), b"1");
    store.unreadable.news.may_differ |= added.is_ok();
    unless(added, Sys::EXIST)
}

/// See `UnreadableStore::gaps`.
pub(super) fn noted(store: &PosixStore) -> Vec<Gap> {
    let is_noted = |gap: &Gap| probe(&store.root, format!("{DOT_DIR}/{DIR}/{}", gap.name())) != Err(Sys::NOENT);
    Gap::ALL.into_iter().filter(|gap| store.unreadable.register.is_used() && is_noted(gap)).collect()
}

/// The IDs in a directory of `.brickfs`, and whether damage hides further ones.
pub(in crate::posix) fn list(store: &PosixStore, dir: &File) -> Result<(Vec<Gfid>, bool), Errno> {
    let (names, is_partial) = match own_names(dir) {
        Err(error) if is_local(store, error) => (readable_names(dir, ".")?, true),
        names => (names?, false),
    };
    Ok((names.iter().filter_map(|name| walk::id_of(name)).collect(), is_partial))
}

/// Call it when the brick opens.
pub(in crate::posix) fn load_orphans(store: &mut PosixStore) -> Result<(), Errno> {
    let (orphans, is_partial) = list(store, &store.orphans)?;
    (store.orphaned, store.unreadable.hides_orphans) = (orphans.into_iter().collect(), is_partial);
    if is_partial {
        store.note_needs_fsck();
    }
    Ok(())
}

/// Reads transaction records. After damage, `read` is called again with `true`, and must skip it.
pub(in crate::posix) fn load_records<T>(
    store: &mut PosixStore,
    read: impl Fn(&TxRecords, bool, &mut Vec<String>) -> Result<T, Errno>,
) -> Result<T, Errno> {
    let mut damage = Vec::new();
    let mut records = read(&store.tx_records, false, &mut damage);
    if records.as_ref().is_err_and(|error| is_local(store, *error)) {
        store.note_needs_fsck();
        store.unreadable.hides_transactions = true;
        records = read(&store.tx_records, true, &mut damage).and_then(|read| store.check_disk().map(|()| read));
    }
    damage.into_iter().for_each(|line| store.report_damage(line));
    records
}

/// Whether an object that seems absent may be an orphan which the brick could not list when it opened.
pub(super) fn may_be_orphan(store: &PosixStore, gfid: &Gfid) -> bool {
    store.unreadable.hides_orphans && probe(&store.orphans, gfid.hex()) != Err(Sys::NOENT)
}

/// The state of an unreadable ID, unless it is an object that needs a stand-in.
pub(super) fn state_of(store: &PosixStore, gfid: &Gfid) -> Option<Content> {
    let handle = probe(&store.handles, handle_path(gfid));
    if handle.is_ok() || store.orphaned.contains(gfid) || source::is_dir(store, gfid) {
        return None;
    }
    let (tx, claims) = (store.tx_records.read_tx(gfid), store.has_claims(gfid));
    if let Ok(tx @ Some(_)) = tx {
        return Some(Content::Object(Box::new(ObjectContent { object: None, tx })));
    }
    if handle == Err(Sys::NOENT) && store.dir_place(gfid).is_err() && !parts::is_filed(store, gfid) {
        // The damaged block may hide the handle of a directory, which the replica must not delete.
        return Some(Content::UnknownObject(vec![Gap::Parts]));
    }
    if handle != Err(Sys::NOENT) || parts::is_filed(store, gfid) {
        // Only a directory has claims, so a file must not stand in for it.
        return (claims == Ok(true)).then(|| Content::UnknownObject(vec![Gap::Parts]));
    }
    let gaps =
        [(Gap::Orphans, may_be_orphan(store, gfid)), (Gap::Claims, claims.is_err()), (Gap::Transactions, tx.is_err())];
    Some(Content::UnknownObject(gaps.into_iter().filter_map(|(gap, hides)| hides.then_some(gap)).collect()))
}

/// Whether the source may have the object in one of these gaps.
pub(in super::super) fn hide_object(gaps: &[Gap]) -> bool {
    gaps.iter().any(|gap| matches!(gap, Gap::Orphans | Gap::Parts))
}

/// On the replica: keeps what the source may have in its gaps. A file gets the flag, because it may have missed changes.
pub(in super::super) fn take(store: &mut PosixStore, gfid: &Gfid, gaps: &[Gap]) -> Result<(), Errno> {
    gaps.iter().try_for_each(|gap| note(store, *gap))?;
    let own = object::record_here(store, gfid)?.map(|(meta, _)| meta.kind);
    match own.filter(|_| hide_object(gaps)) {
        Some(Kind::File) => {
            let state = made_up_state(store, &made_up_record(store, *gfid, Kind::File));
            let is_orphan = state.is_orphan || gaps.contains(&Gap::Orphans);
            target::take_stand_in(store, gfid, ObjectState { is_orphan, ..state })
        }
        Some(_) => {
            // It may have missed changes.
            store.unreadable.request_comparison();
            Ok(())
        }
        None => {
            let own = if gaps.contains(&Gap::Transactions) { store.tx_records.read_tx(gfid)? } else { None };
            // Even an empty state keeps the claims.
            object::take_object(store, gfid, &ObjectContent { object: None, tx: own.or(Some(TxState::default())) })
        }
    }
}
