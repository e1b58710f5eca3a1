//! Opens, reads, writes and releases files.

use crate::namespace::attrs::of;
use crate::namespace::make;
use crate::options::Options;
use crate::request::Progress;
use crate::sessions::orphans;
use crate::{Ask, State, Volume, coding, done};
use brickfs_common::attr::{Attr, Kind, without_suidgid};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, CONTENT_MAX_BYTES, FopReply, ObjectRef, WriteFlags};
use brickfs_common::ids::Gfid;
use brickfs_common::volume_spec::{Atime, ReadCheck};
use brickfs_common::writeback::Queued;
use brickfs_records::effect::{Outcome, Step};
use brickfs_set::commit::Change;
use brickfs_set::effects::Write;
use brickfs_set::replication::repair::read_or_mark;
use brickfs_set::{Asker, Stop};
use brickfs_store::checksums::DAMAGED;
use brickfs_store::coded::CODED;
use brickfs_store::files::DataFile;
use bytes::Bytes;

/// Least size of a file that a write may reach: what ext4 with 4 KiB blocks takes.
pub const FILE_SIZE_MAX: u64 = brickfs_common::stripes::FILE_BYTES_MAX;

pub fn open_file(state: &mut State, ask: &Ask, object: ObjectRef, truncate: bool) -> Result<FopReply, Stop> {
    let engine = state.set(object.home)?;
    match engine.store().meta(&object.gfid)?.kind {
        Kind::File => {}
        // A mirror opens its target's root in order to lock it.
        Kind::Directory if object.gfid == Gfid::ROOT && !truncate => {
            return make::open_existing(state, ask, object, false);
        }
        Kind::Directory => return Err(Errno::EISDIR.into()),
        Kind::Symlink => return Err(Errno::ELOOP.into()),
        _ => return Err(Errno::ENXIO.into()),
    }
    engine.store().open_file(&object.gfid)?;
    make::open_existing(state, ask, object, truncate)
}

/// Opens the file that was found: its client will probably ask for that next.
pub fn open_found(state: &mut State, ask: &Ask, found: FopReply) -> FopReply {
    let file = found.attr.as_ref().filter(|attr| attr.kind == Kind::File);
    let Some(object) = file.map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home }) else { return found };
    if state.set(object.home).is_ok_and(|engine| engine.transit().is_sealed(&object.gfid)) {
        return found;
    }
    let can_open = state.set(object.home).is_ok_and(|engine| engine.store().open_file(&object.gfid).is_ok());
    if !can_open {
        return found;
    }
    state.clients.note_open(ask.asker, object.gfid, object.home);
    FopReply { opened: true, ..found }
}

/// Whether all of a file may be the answer to its open.
fn may_send_whole(options: &Options, ask: &Ask, attr: &Attr) -> bool {
    // Else each read is to be compared, or to be counted.
    let is_plain = options.read_check == ReadCheck::Off && options.atime != Atime::Strict;
    // The reply waits for the set that was asked, and for no other one (R5, R10).
    is_plain && attr.home == ask.set && (1..=u64::from(CONTENT_MAX_BYTES)).contains(&attr.size)
}

/// The reply to an open, with all of the file if that is small and in the page cache.
pub fn with_content(state: &mut State, ask: &Ask, reply: FopReply) -> FopReply {
    let is_fit = |attr: &&Attr| may_send_whole(&state.options, ask, attr);
    let content = reply.attr.as_ref().filter(is_fit).and_then(|attr| {
        let store = state.set(attr.home).ok()?.store();
        let file = store.guard_plain(&attr.gfid, 0..attr.size).and_then(|_| store.open_file(&attr.gfid)).ok()?;
        // A lookup may have waited since it saw the size; one byte more shows a file that has grown.
        let data = file.read_cached(0, attr.size as usize + 1).ok()??;
        (data.len() as u64 == attr.size).then_some(data)
    });
    FopReply { result: Ok(content.map_or(Answer::Done, Answer::Data)), ..reply }
}

pub fn release(state: &mut State, asker: Asker, object: ObjectRef) -> FopReply {
    let is_open = state.clients.by_id.get(&asker.client).is_some_and(|c| c.opens.contains_key(&object.gfid));
    if is_open {
        let is_last = state.clients.count_open(asker.client, object.gfid, object.home, -1);
        if !state.clients.by_id[&asker.client].opens.contains_key(&object.gfid) {
            state.locks.with(|locks| locks.end_file(asker.client, object.gfid));
        }
        if is_last {
            orphans::delete_if_orphan(state, object);
        }
    }
    done(asker.request)
}

pub fn read(volume: &Volume, state: &mut State, ask: &Ask, object: ObjectRef, (offset, size): (u64, u32)) -> Progress {
    let range = offset..offset.saturating_add(size.into());
    let opened = state.set(object.home).and_then(|engine| {
        let ctime = engine.store().meta(&object.gfid)?.ctime;
        // This is no error of the disk.
        engine.store().refuse_stand_in(&object.gfid)?;
        let file = engine.store().open_file(&object.gfid).inspect_err(|error| engine.read_error().note(*error))?;
        Ok((file, ctime, engine.store().guard_plain(&object.gfid, range.clone())))
    });
    let (file, ctime, guard) = match opened {
        Ok(opened) => opened,
        Err(error) => return Err(error).into(),
    };
    let atime = if ask.is_prefetch { Atime::Noatime } else { state.options.atime };
    let (request, size) = (ask.asker.request, size as usize);
    let (leases, reader) = (state.clients.leases.clone(), ask.asker.client);
    let read = move |file: &dyn DataFile, data| {
        if file.note_read(atime, ctime) {
            leases.with(|table| table.access_by_read(object, (reader, request), tokio::time::Instant::now()));
        }
        FopReply { result: Ok(Answer::Data(data)), ..done(request) }
    };
    let guard = match guard {
        Ok(guard) => guard,
        Err(CODED) => {
            let data = coding::read(volume.clone(), object, range);
            return Progress::Waiting(Box::pin(async move { Ok(read(&*file, data.await?)) }));
        }
        Err(error) => return Err(Stop::from(error)).into(),
    };
    match file.read_cached(offset, size) {
        Ok(Some(data)) => Ok(read(&*file, data)).into(),
        Err(error) if !error.is_of_disk() => Err(Stop::from(error)).into(),
        Ok(None) | Err(_) => {
            let Ok(engine) = state.set(object.home) else { return Err(Stop::UNAVAILABLE).into() };
            let (first_error, checksums) = (engine.read_error().clone(), engine.disk().checksums().clone());
            let is_single = !engine.can_fail_over();
            let (is_snapshot, volume) = (state.options.is_snapshot, volume.clone());
            Progress::Later(Box::new(move || {
                let data = match read_or_mark(&checksums, &*file, object.gfid, (offset, size)) {
                    Err(error) if is_snapshot && (error == DAMAGED || error.is_of_disk()) => Err(DAMAGED),
                    // No repair follows that would test the disk.
                    Err(DAMAGED) if is_single && checksums.unreadable_pieces() > 0 => Err(Errno::EIO),
                    data => data,
                };
                if data.is_ok() && guard.check().is_err() {
                    return Box::pin(async move { Ok(read(&*file, coding::read(volume, object, range).await?)) });
                }
                let reply = data.inspect_err(|error| first_error.note(*error)).map(|data| read(&*file, data));
                Box::pin(async { Ok(reply?) })
            }))
        }
    }
}

/// Writes, unless the file would grow past a write of the same client that has just found no space (`gaps`).
pub fn write(
    state: &mut State,
    (asker, queued): (Asker, Option<Queued>),
    object: ObjectRef,
    offset: u64,
    data: &Bytes,
    flags: WriteFlags,
) -> Result<FopReply, Stop> {
    if flags.append || state.map.stripes.is_some() {
        return store_write(state, (asker, queued), object, offset, data, flags);
    }
    let (writer, range) = ((asker.client, object.gfid), offset..offset.saturating_add(data.len() as u64));
    if let Some((gap_end, error)) = state.gaps.skipped_by(writer, &range)
        && stored_size(state, object)? < gap_end.min(offset)
    {
        return Err(error.into());
    }
    let written = store_write(state, (asker, queued), object, offset, data, flags);
    if let Err(Stop::Failed(error @ (Errno::ENOSPC | Errno::EDQUOT))) = written
        && stored_size(state, object).is_ok_and(|size| size < range.end)
    {
        state.gaps.note(writer, range, error);
    }
    written
}

fn stored_size(state: &mut State, object: ObjectRef) -> Result<u64, Stop> {
    Ok(state.set(object.home)?.store().open_file(&object.gfid)?.size()?)
}

fn store_write(
    state: &mut State,
    (asker, queued): (Asker, Option<Queued>),
    object: ObjectRef,
    offset: u64,
    data: &Bytes,
    flags: WriteFlags,
) -> Result<FopReply, Stop> {
    let file = state.set(object.home)?.store().open_file(&object.gfid)?;
    let offset = match flags.append {
        true => file.size()?,
        false => offset,
    };
    if flags.kill_priv {
        kill_priv(state, object, asker)?;
    }
    if offset.saturating_add(data.len() as u64) > FILE_SIZE_MAX {
        return Err(Errno::EFBIG.into());
    }
    let length = data.len() as u32;
    let write = Write { gfid: object.gfid, offset, data, is_append: flags.append };
    let outcome = Outcome { written: Some((length, offset)), ..of(object) };
    let (time, writer) = (state.now(), state.clients.by_id.get(&asker.client).and_then(|client| client.holder));
    brickfs_set::replication::forwarding::note_writer(state.set(object.home)?, writer);
    state.commit_change(object.home, Change::write(Some(asker), time, write, outcome).with_queued(queued))?;
    let answer = Answer::Written { count: length, offset };
    // This is probably all of a new file, and its mount can keep the attributes under the lease from the create.
    let is_small_file = offset == 0 && length <= CONTENT_MAX_BYTES && state.map.stripes.is_none();
    let has_attr = flags.append || is_small_file && state.options.has_cache_leases;
    let attr = if has_attr { state.set(object.home)?.store().attr(&object.gfid).ok() } else { None };
    Ok(FopReply { result: Ok(answer), attr, ..done(asker.request) })
}

/// Drops setuid, setgid and capabilities before a write of somebody who may not keep them.
pub fn kill_priv(state: &mut State, object: ObjectRef, asker: Asker) -> Result<(), Stop> {
    let attr = state.attr_at_home(object)?;
    let time = state.now();
    let mut steps = Vec::new();
    if let Some(perm) = without_suidgid(attr.perm) {
        steps.push(Step::SetAttr {
            gfid: object.gfid.0,
            perm: Some(perm),
            uid: None,
            gid: None,
            size: None,
            atime: None,
            mtime: None,
        });
    }
    if attr.has_capability {
        steps.push(Step::Xattr { gfid: object.gfid.0, name: b"security.capability".to_vec(), value: None });
    }
    if !steps.is_empty() {
        state.commit_change(object.home, Change::preparing(asker, time, steps))?;
    }
    Ok(())
}
