//! Operations on ranges of a file that carry no data: fallocate, copies within one set, and seeks for data and holes.
//!
//! They run under the volume's lock, so a long one is done in pieces. The reply says how far it got, and the client asks
//! for the rest.

use super::file_io;
use super::file_io::FILE_SIZE_MAX;
use crate::namespace::attrs::of;
use crate::{Ask, State, done};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply, ObjectRef, WriteFlags};
use brickfs_records::effect::{Outcome, Step};
use brickfs_set::Stop;
use brickfs_set::coding::first_punch;
use brickfs_set::commit::{Change, Content};
use brickfs_set::replication::repair::read_or_mark;
use brickfs_store::BrickStore;
use brickfs_store::files::{Allocation, OpenFile};

/// Most bytes that one call copies: some milliseconds where both files are in memory.
const COPY_BYTES_MAX: u64 = 4 << 20;

/// The same where the bytes go to other members of the set: as much as a write.
const REPLICATED_BYTES_MAX: u64 = 1 << 20;

/// Bytes of a file.
#[derive(Clone, Copy)]
pub struct Span {
    /// The file.
    pub object: ObjectRef,
    /// First byte.
    pub offset: u64,
}

/// What a change of data does to times.
fn touch(object: ObjectRef, time: Timestamp) -> Step {
    Step::SetAttr { gfid: object.gfid.0, perm: None, uid: None, gid: None, size: None, atime: None, mtime: Some(time) }
}

pub fn fallocate(
    state: &mut State,
    ask: &Ask,
    object: ObjectRef,
    mode: i32,
    (offset, length): (u64, u64),
) -> Result<FopReply, Stop> {
    if state.attr_at_home(object)?.kind != Kind::File {
        return Err(Errno::ENODEV.into());
    }
    let allocation = Allocation::of(mode)?;
    if length == 0 {
        return Err(Errno::EINVAL.into());
    }
    if offset.saturating_add(length) > FILE_SIZE_MAX {
        return Err(Errno::EFBIG.into());
    }
    state.set(object.home)?.store().open_file(&object.gfid)?;
    // The whole range is checked first, so that a refused request has changed nothing. A punch of coded rows is refused only
    // for the rows at its ends.
    let map = state.set(object.home)?.store().row_map(&object.gfid)?.filter(|_| allocation == Allocation::Punch);
    let (time, mut whole) = (state.now(), vec![Step::Fallocate { gfid: object.gfid.0, mode, offset, length }]);
    whole.extend(map.is_some().then_some(Step::Rows {
        gfid: object.gfid.0,
        mtime: time,
        capability: None,
        page: None,
    }));
    state.set(object.home)?.check_change(&Change::preparing(ask.asker, time, whole))?;
    if ask.uid != 0 {
        file_io::kill_priv(state, object, ask.asker)?;
    }
    let piece = length.min(state.set(object.home)?.store().allocation_step(&object.gfid, allocation, offset)?);
    let time = state.now();
    let coded = map.and_then(|map| first_punch(&map, object.gfid, offset..offset + piece, time));
    let (piece, last_step) =
        coded.map_or_else(|| (piece, touch(object, time)), |(part, rows)| (part.end - offset, rows));
    // What is all done says no more than that.
    let written = u32::try_from(piece).ok().filter(|_| piece < length).map(|count| (count, offset));
    let allocate = Step::Fallocate { gfid: object.gfid.0, mode, offset, length: piece };
    let outcome = Outcome { written, ..of(object) };
    state.commit(object.home, Some(ask.asker), time, vec![allocate, last_step], outcome)?;
    let answer = written.map_or(Answer::Done, |(count, offset)| Answer::Written { count, offset });
    Ok(FopReply { result: Ok(answer), attr: Some(state.attr_at_home(object)?), ..done(ask.asker.request) })
}

/// Copies bytes between two files of a set. In the log it is a write: its bytes are not there, and a client that
/// has no answer asks again. What was copied to its end has the effect's position in its record.
pub fn copy_range(state: &mut State, ask: &Ask, target: Span, source: Span, length: u64) -> Result<FopReply, Stop> {
    if source.object.home != target.object.home {
        return Err(Errno::EOPNOTSUPP.into());
    }
    let from = file_to_copy(state, source.object)?;
    file_to_copy(state, target.object)?;
    let size = from.size()?;
    let length = length.min(size.saturating_sub(source.offset));
    if source.object == target.object && source.offset.abs_diff(target.offset) < length {
        return Err(Errno::EINVAL.into());
    }
    let length = length.min(COPY_BYTES_MAX);
    if target.offset.saturating_add(length) > FILE_SIZE_MAX {
        return Err(Errno::EFBIG.into());
    }
    if length == 0 {
        return copied(state, ask, target, 0);
    }
    if ask.uid != 0 {
        file_io::kill_priv(state, target.object, ask.asker)?;
    }
    let count = match state.set(target.object.home)?.copies_in_place() {
        false => {
            let piece = length.min(REPLICATED_BYTES_MAX) as usize;
            let checksums = state.set(source.object.home)?.disk().checksums();
            let data = read_or_mark(checksums, &*from, source.object.gfid, (source.offset, piece))?;
            file_io::write(state, (ask.asker, None), target.object, target.offset, &data, WriteFlags::default())?;
            data.len() as u32
        }
        true => copy_logged(state, ask, target, source, length as u32)?,
    };
    let ctime = state.set(source.object.home)?.store().meta(&source.object.gfid)?.ctime;
    from.note_read(state.options.atime, ctime);
    copied(state, ask, target, count)
}

fn file_to_copy(state: &mut State, object: ObjectRef) -> Result<OpenFile, Stop> {
    match state.attr_at_home(object)?.kind {
        // The kernel then copies with reads and writes, which can wait for fragments.
        Kind::File if state.set(object.home)?.store().row_map(&object.gfid)?.is_some() => Err(Errno::EOPNOTSUPP.into()),
        Kind::File => state.set(object.home)?.store().open_file(&object.gfid).map_err(Stop::from),
        Kind::Directory => Err(Errno::EISDIR.into()),
        _ => Err(Errno::EINVAL.into()),
    }
}

fn copied(state: &mut State, ask: &Ask, target: Span, count: u32) -> Result<FopReply, Stop> {
    let answer = Answer::Written { count, offset: target.offset };
    let attr = Some(state.attr_at_home(target.object)?);
    Ok(FopReply { result: Ok(answer), attr, ..done(ask.asker.request) })
}

fn copy_logged(state: &mut State, ask: &Ask, target: Span, source: Span, length: u32) -> Result<u32, Stop> {
    let (object, asker, time) = (target.object, Some(ask.asker), state.now());
    let write = Step::Write { gfid: object.gfid.0, offset: target.offset, length, append: false };
    let outcome = Outcome { written: Some((length, target.offset)), ..of(object) };
    let change = Change::new(asker, time, vec![write, touch(object, time)], outcome);
    let effect = state.commit_change(object.home, change.with(Content::CopyOf(source.object.gfid, source.offset)))?;
    Ok(effect.outcome.written.map_or(length, |(count, _)| count))
}

pub fn seek(
    store: &mut dyn BrickStore,
    request: u64,
    object: ObjectRef,
    offset: u64,
    whence: i32,
) -> Result<FopReply, Stop> {
    // Beyond what lseek(2) takes there is nothing.
    if i64::try_from(offset).is_err() {
        return Err(Errno::ENXIO.into());
    }
    let found = store.seek_in(&object.gfid, offset, whence)?;
    Ok(FopReply { result: Ok(Answer::Offset(found)), ..done(request) })
}
