//! Directories on several sets. A set gets a copy of a directory before it stores a child of it, and reports changes of
//! entries to the directory's home (PROTOCOL 9, 26-28).

use super::lookup;
use super::transaction::ATTEMPTS_MAX;
use crate::{PeerCall, PeerReply, State, Volume};
use brickfs_common::attr::{Attr, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{Effect, Place, TouchedAt};
use brickfs_set::Stop;
use brickfs_set::directories::touches;
use brickfs_set::directories::touches::{Report, touched};
use futures::future::BoxFuture;
use std::collections::HashSet;

/// Deepest path that a copy is made for; a bound for damaged handles, not for users.
const DEPTH_MAX: usize = 100_000;
/// Most bytes of log records that one `MakeCopies` causes. The log is rotated only between calls.
const COPIES_BYTES_MAX: usize = 256 << 10;
/// The size of such a record without the default ACL, at most.
const COPY_BYTES: usize = 512;

/// How an attempt to bring a directory to a set ended.
enum Ensured {
    There,
    /// Something came in between.
    Disturbed,
    /// The directory, or this one above it, is not at its home.
    Gone(Gfid),
}

/// Makes sure that a set has a directory and takes entries in it, after asking the home whether it
/// lives: ESTALE if it does not.
pub async fn ensure_dir(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<(), Stop> {
    // The usual case, without a question.
    if lookup::is_open_on(volume, set, dir)? {
        return Ok(());
    }
    bring_dir_boxed(volume, set, dir).await
}

/// Compiles `bring_dir` once, and not with each caller of `ensure_dir`.
fn bring_dir_boxed(volume: &Volume, set: SetId, dir: ObjectRef) -> BoxFuture<'_, Result<(), Stop>> {
    Box::pin(bring_dir(volume, set, dir))
}

async fn bring_dir(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<(), Stop> {
    if volume.is_here(set) && volume.lock().set(set)?.is_in_doubt() {
        lookup::directory(volume, dir).await?;
    }
    let mut last_gone = None;
    for _ in 0..ATTEMPTS_MAX {
        match try_ensure_dir(volume, set, dir).await? {
            Ensured::There => return Ok(()),
            Ensured::Disturbed => {}
            Ensured::Gone(gone) if gone == dir.gfid || last_gone == Some(gone) => return Err(Errno::ESTALE.into()),
            // It may have been moved out of that one while the homes were asked.
            Ensured::Gone(above) => last_gone = Some(above),
        }
    }
    Err(Stop::UNAVAILABLE)
}

async fn try_ensure_dir(volume: &Volume, set: SetId, dir: ObjectRef) -> Result<Ensured, Stop> {
    let mut copies = Vec::new();
    let mut asked_at = None;
    let mut at = dir;
    loop {
        match volume.peer(set, PeerCall::HasDir { dir: at.gfid }).await? {
            PeerReply::HasDir { has_it: true, .. } => break,
            PeerReply::HasDir { has_it: false, closings } => asked_at = asked_at.or(Some(closings)),
            _ => return Err(Errno::EPROTO.into()),
        }
        if at.gfid == Gfid::ROOT || at.home == set || copies.len() > DEPTH_MAX {
            return Ok(Ensured::Gone(at.gfid));
        }
        match volume.peer(at.home, PeerCall::Describe { dir: at.gfid, is_patient: false }).await {
            Ok(PeerReply::Described(described)) => {
                at = described.parent;
                copies.push((Place { parent: at.gfid.0, name: described.name }, described.copy));
            }
            Ok(_) | Err(Stop::Failed(Errno::ENOENT)) => return Ok(Ensured::Gone(at.gfid)),
            Err(error) => return Err(error),
        }
    }
    let Some(closings) = asked_at else { return Ok(Ensured::There) };
    copies.reverse();
    let largest_acl = copies.iter().filter_map(|(_, copy)| copy.default_acl.as_ref()).map(Vec::len).max();
    for some in copies.chunks((COPIES_BYTES_MAX / (COPY_BYTES + largest_acl.unwrap_or(0))).max(1)) {
        let PeerReply::Done = volume.peer(set, PeerCall::MakeCopies { closings, copies: some.to_vec() }).await? else {
            return Ok(Ensured::Disturbed);
        };
    }
    Ok(Ensured::There)
}

/// Tells the homes of directories that are homed elsewhere of an effect that changed entries of them
/// on `set`. What cannot be told now is told with the next barrier, or when the set is opened again.
/// Answers the attributes of the directories whose homes were told, as they are after it.
pub async fn send_touches(volume: &Volume, set: SetId, effect: &Effect) -> Vec<Attr> {
    if let Ok(engine) = volume.lock().set(set) {
        touches::note(engine, effect, false);
    }
    let (mut away, mut attrs) = (HashSet::new(), Vec::new());
    for (dir, _) in touched(effect) {
        let begun = begin_touch(&mut volume.lock(), set, dir, &away);
        attrs.extend(match begun {
            Some(told) => send_touch(volume, (set, dir), told, false, &mut away).await,
            None => send_time(volume, (set, dir), effect.time, &away).await,
        });
    }
    volume.tell_touches_later(set);
    attrs
}

/// Sends the time of a change while another operation's touch is in flight, so that the directory has this time before
/// the client gets its reply. The subdirectory count follows later, because counts must arrive in order.
async fn send_time(volume: &Volume, (set, dir): (SetId, Gfid), time: Timestamp, away: &HashSet<SetId>) -> Option<Attr> {
    let home = foreign_home(&mut volume.lock(), set, dir).filter(|home| !away.contains(home))?;
    let touch = TouchedAt { time: Some(time), is_late: false };
    // If this fails, the pending touch still has the time.
    let PeerReply::Attr(attr) =
        volume.tell(set, home, PeerCall::Touch { dir, set, touch, subdirs: None }).await.ok()?
    else {
        return None;
    };
    touches::acknowledge_time(volume.lock().set(set).ok()?, &dir, time);
    attr.map(|attr| *attr)
}

/// Sends a touch that `begin_touch` has begun. One that no client waits for `is_late`: a program may have set the
/// directory's times since, and these must stay.
async fn send_touch(
    volume: &Volume,
    (set, dir): (SetId, Gfid),
    report: Report,
    is_late: bool,
    away: &mut HashSet<SetId>,
) -> Option<Attr> {
    let Report { home, subdirs, .. } = report;
    let at = TouchedAt { is_late: is_late || report.at.is_late, ..report.at };
    let told = volume.tell(set, home, PeerCall::Touch { dir, set, touch: at, subdirs }).await;
    if let Err(error) = &told {
        tracing::warn!(%dir, %home, "cannot yet notify a directory's home set of a change: {error}");
        away.extend((error.is_retry()).then_some(home));
    }
    if let Ok(engine) = volume.lock().set(set) {
        touches::end_report(engine, &dir, &report, told.is_ok());
    }
    match told {
        Ok(PeerReply::Attr(attr)) => attr.map(|attr| *attr),
        _ => None,
    }
}

/// Tells what homes have to be told of recent changes on a set, if it is of this node. Answers what they say of the
/// directories after it.
pub async fn tell_touches(volume: &Volume, set: SetId) -> Vec<Attr> {
    tell_homes(volume, set, false).await
}

/// The same, `with_late` also what could not be told in its time, which no program is to wait for. Each directory is told
/// once: what others change meanwhile is told beside the caller, whose reply would else wait for as long as they go on.
pub async fn tell_homes(volume: &Volume, set: SetId, with_late: bool) -> Vec<Attr> {
    let (mut away, mut attrs) = (HashSet::new(), Vec::new());
    let dirs = volume.lock().set(set).map(|engine| touches::due(engine, with_late)).unwrap_or_default();
    for dir in dirs {
        let Some(told) = begin_touch(&mut volume.lock(), set, dir, &away) else { continue };
        attrs.extend(send_touch(volume, (set, dir), told, true, &mut away).await);
    }
    volume.tell_touches_later(set);
    attrs
}

/// Reports a set's count of subdirectories to the directory's home. If a report is in flight, this one follows it later.
pub async fn report_count(volume: &Volume, set: SetId, dir: Gfid) -> Result<(), Stop> {
    let mut away = HashSet::new();
    touches::note_recount(volume.lock().set(set)?, dir);
    let report = begin_touch(&mut volume.lock(), set, dir, &away);
    if let Some(report) = report {
        send_touch(volume, (set, dir), report, true, &mut away).await;
    }
    if away.is_empty() { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// The home of a directory of which `set` has a copy.
fn foreign_home(state: &mut State, set: SetId, dir: Gfid) -> Option<SetId> {
    let home = if dir == Gfid::ROOT { state.map.root_home } else { state.set(set).ok()?.store().meta(&dir).ok()?.home };
    (home != set).then_some(home)
}

/// The home of a directory is going to be told of changes on a set, unless it is `away` or somebody else does so.
fn begin_touch(state: &mut State, set: SetId, dir: Gfid, away: &HashSet<SetId>) -> Option<Report> {
    let root_home = state.map.root_home;
    touches::start_report(state.set(set).ok()?, root_home, dir, away)
}
