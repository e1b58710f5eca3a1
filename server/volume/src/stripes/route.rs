//! Sorts the calls of clients on a striped volume. Most run as on any other volume, since a part is an ordinary file and
//! the head holds the first block at its own offsets. The others are refused, or run on all pieces.
//!
//! Calls are decided, and intents stored, on the thread that serves clients. So a file does not become striped between a
//! decision here and the operation that it lets through.

use super::{Home, append, discard, fencing, space};
use crate::data::file_io;
use crate::request::{Outcome, Progress, running};
use crate::{Ask, Volume, done};
use brickfs_common::attr::{Attr, Kind, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef, WriteFlags};
use brickfs_common::snapshot::queries::SharedQuery;
use brickfs_common::stripes::{DISCARD_TAIL, DISCARD_ZERO_TAIL, FILE_BYTES_MAX, is_partial, piece_of};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::effect::Outcome as Kept;
use brickfs_set::Stop;
use brickfs_set::admission::rules::stripes::is_resizing;
use brickfs_store::files::Allocation;
use std::future::Future;
use std::time::Duration;

/// The pauses between attempts to complete an intent for which a request waits. They double from the first to the second.
const COMPLETION_PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));

/// What becomes of a call that has been admitted.
#[allow(clippy::large_enum_variant)] // made and taken apart once a call
pub enum Verdict {
    /// It runs as usual. With attributes, its reply carries them, which tells the client that the file is striped.
    Run(Option<Attr>),
    /// It has been answered, or will be.
    Taken(Progress),
}

fn home_of(volume: &Volume, fop: &Fop) -> Option<Home> {
    let file = fop.objects()[0].filter(|_| fop.goes_to_home())?;
    Some(Home { volume: volume.clone(), stripes: volume.stripes()?, file })
}

/// Runs beside a parked request, and never ends. If the request's file has an intent, its completion may have failed
/// because another set refused a call, so this restarts it sooner than the reaper would. For a part, it fetches the permit.
pub async fn keep_completing<T>(volume: &Volume, fop: &Fop) -> T {
    let Some(home) = home_of(volume, fop) else { return std::future::pending().await };
    let mut pause = COMPLETION_PAUSES.0;
    loop {
        if home.with(|state| Ok(is_resizing(state.set(home.file.home)?, &home.file.gfid))) == Ok(true) {
            home.clone().complete_later();
        }
        fencing::fetch_permit(volume, home.stripes, home.file);
        tokio::time::sleep(pause).await;
        pause = (2 * pause).min(COMPLETION_PAUSES.1);
    }
}

/// Notes a call that makes a piece durable.
pub fn note_sync(volume: &Volume, fop: &Fop) {
    if let Fop::Fsync { object, .. } | Fop::Write { object, flags: WriteFlags { sync: true, .. }, .. } = fop
        && volume.stripes().is_some()
    {
        volume.shared.unsynced_tails.end(*object);
    }
}

/// Takes over an append that ran before.
pub fn repeat(volume: &Volume, ask: Ask, fop: &Fop, kept: &Kept) -> Option<Progress> {
    let (Fop::Write { data, .. }, Some(range)) = (fop, append::kept(kept)) else { return None };
    let (home, data) = (home_of(volume, fop)?, data.clone());
    Some(start(volume, ask, async move { home.append_again(&ask, range, &data).await }))
}

/// Whether the file of a call is striped by now.
pub fn is_striped(volume: &Volume, fop: &Fop) -> bool {
    home_of(volume, fop).and_then(|home| attr_of(volume, home.file)).is_some_and(|head| is_partial(&head))
}

/// Decides a call that has not run before. `fence` is from its header.
pub fn sort(volume: &Volume, ask: Ask, fop: &Fop, fence: u64) -> Verdict {
    let Some(stripes) = volume.stripes() else { return Verdict::Run(None) };
    let refuse = |stop: Stop| Verdict::Taken(Outcome::Reply(Err(stop)));
    match *fop {
        Fop::StatFs if !volume.is_without_lease && volume.world().cluster_version() >= CLUSTER_VERSION_0_3 => {
            let handle = volume.clone();
            let answer = async move { space::stat_fs(&handle, stripes, ask.asker.request).await };
            return Verdict::Taken(start(volume, ask, answer));
        }
        Fop::Fallocate { object, mode: mode @ (DISCARD_TAIL | DISCARD_ZERO_TAIL), offset, length } => {
            let range = offset..offset.saturating_add(length);
            return Verdict::Taken(discard::run(&mut volume.lock(), &ask, object, range, (mode, fence)).into());
        }
        _ => {}
    }
    if let Err(stop) = fencing::check_token(volume, fop, fence) {
        return refuse(stop);
    }
    if fop.objects().iter().flatten().any(|object| piece_of(object.gfid) != 0) {
        return if is_for_parts(fop) { Verdict::Run(None) } else { refuse(Errno::EPERM.into()) };
    }
    let Some(home) = home_of(volume, fop) else { return Verdict::Run(None) };
    // An error is the usual path's to report.
    let Some(head) = attr_of(volume, home.file) else { return Verdict::Run(None) };
    sort_for_file(home, ask, fop, fence, head).unwrap_or_else(refuse)
}

/// A part has data and times, and nothing else that a client may see or change.
fn is_for_parts(fop: &Fop) -> bool {
    match fop {
        Fop::Write { flags, .. } => !flags.append,
        Fop::SetAttr { set, .. } => *set == SetAttr { atime: set.atime, mtime: set.mtime, ..SetAttr::default() },
        Fop::Read { .. } | Fop::Fallocate { .. } | Fop::Seek { .. } | Fop::Fsync { .. } | Fop::GetAttr { .. } => true,
        _ => SharedQuery::of(fop).is_some(),
    }
}

fn attr_of(volume: &Volume, file: ObjectRef) -> Option<Attr> {
    volume.lock().attr_at_home(file).ok().filter(|attr| attr.kind == Kind::File)
}

fn sort_for_file(home: Home, ask: Ask, fop: &Fop, fence: u64, head: Attr) -> Result<Verdict, Stop> {
    let (volume, stripes, is_striped) = (home.volume.clone(), home.stripes, is_partial(&head));
    let is_deleted = is_striped && head.nlink == 0 && !volume.lock().clients.opens().is_open(&head.gfid);
    if is_deleted && !matches!(fop, Fop::Release { .. }) {
        // Its parts may be gone already.
        return Err(Errno::ESTALE.into());
    }
    // Release 0.2 let appends take a plain file beyond its first block. Such a file stays plain.
    let may_stripe = is_striped || head.size <= stripes.block_bytes;
    let is_beyond = |offset, length| may_stripe && !stripes.is_in_head(offset, length);
    let outcome = match *fop {
        Fop::Write { ref data, flags, .. }
            if flags.append && (is_striped || is_beyond(head.size, data.len() as u64)) =>
        {
            let data = data.clone();
            start(&volume, ask, async move { home.append(&ask, &data, flags.kill_priv).await })
        }
        // It stands for a write to the parts, which needs the client's lease here and may have to drop setuid.
        Fop::Write { ref data, offset, flags, .. } if is_striped && data.is_empty() => {
            if flags.kill_priv {
                home.with(|state| file_io::kill_priv(state, home.file, ask.asker))?;
            }
            let offset = home.with(|state| fencing::token_for_client(state, home.file, fence))?.unwrap_or(offset);
            Outcome::Reply(Ok(FopReply { result: Ok(Answer::Written { count: 0, offset }), ..done(ask.asker.request) }))
        }
        Fop::Write { ref data, offset, flags, .. } if !flags.append && is_beyond(offset, data.len() as u64) => {
            send_to_parts(home, ask, offset.saturating_add(data.len() as u64))?
        }
        Fop::Fallocate { mode, offset, length, .. } if length > 0 && is_beyond(offset, length) => {
            Allocation::of(mode)?;
            send_to_parts(home, ask, offset.saturating_add(length))?
        }
        Fop::CopyRange { offset, source, source_offset, length, .. } => {
            let Some(source) = attr_of(&volume, source) else { return Ok(Verdict::Run(None)) };
            let length = length.min(source.size.saturating_sub(source_offset));
            // The kernel then reads and writes the bytes.
            let spans_sets = is_partial(&source) || is_beyond(offset, length);
            return if spans_sets { Err(Errno::EOPNOTSUPP.into()) } else { Ok(Verdict::Run(None)) };
        }
        Fop::SetAttr { set: set @ SetAttr { size: Some(size), .. }, .. } if is_striped || is_beyond(0, size) => {
            check_size(size)?;
            start(&volume, ask, async move { home.truncate(&ask, set, size, false).await })
        }
        Fop::Open { truncate: true, .. } if is_striped => {
            let set = SetAttr { size: Some(0), kill_suidgid: ask.uid != 0, ..SetAttr::default() };
            start(&volume, ask, async move { home.truncate(&ask, set, 0, true).await })
        }
        Fop::Read { .. } | Fop::Seek { .. } | Fop::Fsync { .. } => return Ok(Verdict::Run(is_striped.then_some(head))),
        _ => return Ok(Verdict::Run(None)),
    };
    Ok(Verdict::Taken(outcome))
}

fn check_size(size: u64) -> Result<(), Stop> {
    if size > FILE_BYTES_MAX { Err(Errno::EFBIG.into()) } else { Ok(()) }
}

/// Answers EREMOTE once the file is striped: the client has to split the call.
fn send_to_parts(home: Home, ask: Ask, end: u64) -> Result<Progress, Stop> {
    check_size(end)?;
    Ok(start(&home.volume.clone(), ask, async move {
        let _turn = home.turn().await;
        home.widen().await.and(Err(Errno::EREMOTE.into()))
    }))
}

fn start(volume: &Volume, ask: Ask, work: impl Future<Output = Result<FopReply, Stop>> + Send + 'static) -> Progress {
    running::start(volume, ask.asker, work)
}
