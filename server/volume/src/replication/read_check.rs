//! The `read-check` option: which requests wait for a comparison of the replicas (`set::replication::read_check`), and how
//! they are answered with the compared data.

use crate::request::{Ran, Request, from_reply, to_reply};
use crate::{BoxFuture, State};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop};
use brickfs_common::volume_spec::ReadCheck;
use brickfs_set::replication::read_check::{PART_BYTES_MAX, Part, compare_part};

/// What has to be compared before a call is decided.
pub fn to_compare(state: &State, request: &Request) -> Option<Part> {
    if state.options.read_check == ReadCheck::Off || request.is_compared || request.volume.is_without_lease {
        return None;
    }
    if state.clients.set_of_result(request.client, request.header.request).is_some() {
        // It has run, and is answered from its result.
        return None;
    }
    let is_full = state.options.read_check == ReadCheck::Full;
    let (part, is_due) = match &request.fop {
        Fop::Open { object, truncate: false, .. } => (Part::of(object, 0, 0), false),
        Fop::Read { object, offset, size, .. } => (Part::of(object, *offset, *size), is_full),
        Fop::Seek { object, .. } => (Part::of(object, 0, 0), is_full),
        Fop::CopyRange { source, source_offset, length, .. } => {
            (Part::of(source, *source_offset, (*length).min(PART_BYTES_MAX) as u32), is_full)
        }
        // It goes to where the file ends here.
        Fop::Write { object, flags, .. } if flags.append => (Part::of(object, 0, 0), false),
        _ => return None,
    };
    part.if_comparable(&state.map, request.set()).filter(|_| is_due || !state.clients.is_compared(&part.gfid))
}

/// Answers a call once what it reads is the same on all members, or known to be right here.
pub async fn run_compared(request: Request, part: Part, run: fn(Request) -> BoxFuture<Ran>) -> Ran {
    let (volume, set) = (request.volume.clone(), request.set());
    let found = compare_part(&volume, set, part).await?;
    let seeks = match &request.fop {
        Fop::Seek { offset, whence, .. } if *whence != libc::SEEK_SET => Some((*offset, *whence)),
        _ => None,
    };
    let request = Request { is_compared: true, ..request };
    let mut reply = to_reply(request.number(), run(request.clone()).await);
    if let Some((file, data)) = found.file {
        reply.result = match (reply.result, seeks) {
            // Not what is here now, which a hand may have changed since.
            (Ok(Answer::Data(_)), _) => Ok(Answer::Data(data)),
            (Ok(Answer::Offset(_)) | Err(Errno::ENXIO), Some((offset, whence))) => {
                seek_plainly(file.size, offset, whence)
            }
            (other, _) => other,
        };
    }
    if found.known_in.is_some() && reply.result.is_ok() {
        let mut state = volume.lock();
        if state.brick(set).map(|engine| engine.epoch()) == found.known_in {
            state.clients.note_compared(part.gfid);
        }
    }
    from_reply(reply)
}

/// Where data or a hole is, of a file that is taken to be without holes: one that a single member has would be skipped.
fn seek_plainly(size: u64, offset: u64, whence: i32) -> Result<Answer, Errno> {
    match whence {
        _ if offset >= size => Err(Errno::ENXIO),
        libc::SEEK_HOLE => Ok(Answer::Offset(size)),
        _ => Ok(Answer::Offset(offset)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_compared_has_no_holes_but_its_end() {
        let found = |offset, whence| match seek_plainly(10, offset, whence) {
            Ok(Answer::Offset(at)) => Some(at),
            _ => None,
        };
        assert_eq!((found(3, libc::SEEK_DATA), found(3, libc::SEEK_HOLE)), (Some(3), Some(10)));
        assert_eq!((found(10, libc::SEEK_DATA), found(10, libc::SEEK_HOLE)), (None, None));
    }
}
