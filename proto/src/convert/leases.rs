//! Cache leases on the wire. They travel beside calls and replies, whose own conversions ignore them.

use super::attr::{gfid, set_id, time};
use crate::v1;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::leases::{Cause, FileVersion, Grant, LeaseKey, LeaseRequest, Recall, Report, Xattrs};
use brickfs_common::replicate::position::Position;
use bytes::Bytes;
use std::collections::HashMap;
use std::time::Duration;

/// A byte for the kind, and the gfid.
const KEY_BYTES: usize = 17;

/// The different lists of extended attributes in one grant. Further objects get none, so that a page stays within a message.
const XATTR_BYTES_MAX: usize = 256 << 10;

/// The different lists, and the number of each object's list.
fn pack_xattrs(xattrs: &[Option<Xattrs>]) -> (Vec<Bytes>, Vec<u32>) {
    let (mut lists, mut known, mut room) = (Vec::new(), HashMap::new(), XATTR_BYTES_MAX);
    let mut number_of = |list: &Xattrs| {
        if let Some(number) = known.get(list) {
            return Some(*number);
        }
        room = room.checked_sub(list.as_bytes().len())?;
        lists.push(Bytes::copy_from_slice(list.as_bytes()));
        Some(*known.entry(list.clone()).or_insert(lists.len() as u32))
    };
    let numbers = xattrs.iter().map(|list| list.as_ref().and_then(&mut number_of).unwrap_or(0)).collect();
    (lists, numbers)
}

fn unpack_xattrs(lists: &[Bytes], numbers: &[u32]) -> Result<Vec<Option<Xattrs>>, Errno> {
    let lists = lists.iter().map(|list| Xattrs::decode(list)).collect::<Result<Vec<_>, _>>()?;
    let list = |index: u32| lists.get(index as usize).cloned().ok_or(Errno::EINVAL);
    numbers.iter().map(|number| number.checked_sub(1).map(list).transpose()).collect()
}

fn pack(keys: &[LeaseKey]) -> Bytes {
    let mut bytes = Vec::with_capacity(keys.len() * KEY_BYTES);
    for key in keys {
        bytes.push(matches!(key, LeaseKey::Names(_)).into());
        bytes.extend_from_slice(&key.gfid().0);
    }
    bytes.into()
}

fn unpack(bytes: &[u8]) -> Result<Vec<LeaseKey>, Errno> {
    let read = |key: &[u8]| match key {
        [0, id @ ..] => gfid(id).map(LeaseKey::Object),
        [1, id @ ..] => gfid(id).map(LeaseKey::Names),
        _ => Err(Errno::EINVAL),
    };
    bytes.chunks(KEY_BYTES).map(read).collect()
}

impl From<Position> for v1::Mark {
    fn from(Position { epoch, seq }: Position) -> Self {
        Self { epoch, seq }
    }
}

impl From<v1::Mark> for Position {
    fn from(v1::Mark { epoch, seq }: v1::Mark) -> Self {
        Self { epoch, seq }
    }
}

impl From<FileVersion> for v1::FileVersion {
    fn from(FileVersion { mark, size, mtime }: FileVersion) -> Self {
        Self { mark: Some(mark.into()), size, mtime: mtime.sec, mtime_nsec: mtime.nsec }
    }
}

impl TryFrom<v1::FileVersion> for FileVersion {
    type Error = Errno;
    fn try_from(wire: v1::FileVersion) -> Result<FileVersion, Errno> {
        let mark = wire.mark.ok_or(Errno::EINVAL)?.into();
        Ok(FileVersion { mark, size: wire.size, mtime: time(wire.mtime, wire.mtime_nsec)? })
    }
}

impl From<Grant> for v1::LeaseGrant {
    fn from(Grant { set, last_recall, term, keys, mark, xattrs }: Grant) -> Self {
        let (xattr_lists, xattr_numbers) = pack_xattrs(&xattrs);
        Self {
            set: set.0.into(),
            last_recall,
            term_ms: term.as_millis() as u32,
            keys: pack(&keys),
            mark: mark.map(Into::into),
            xattr_lists,
            xattr_numbers,
        }
    }
}

impl TryFrom<v1::LeaseGrant> for Grant {
    type Error = Errno;
    fn try_from(wire: v1::LeaseGrant) -> Result<Grant, Errno> {
        let term = Duration::from_millis(wire.term_ms.into());
        Ok(Grant {
            set: set_id(wire.set)?,
            last_recall: wire.last_recall,
            term,
            keys: unpack(&wire.keys)?,
            mark: wire.mark.map(Into::into),
            xattrs: unpack_xattrs(&wire.xattr_lists, &wire.xattr_numbers)?,
        })
    }
}

impl From<Recall> for v1::Reply {
    fn from(Recall { set, number, keys, cause }: Recall) -> Self {
        let cause = match cause {
            Cause::Change => 0,
            Cause::OwnChange => 1,
            Cause::Limit => 2,
        };
        let recall = v1::LeaseRecall { set: set.0.into(), number, keys: keys.as_deref().map(pack), cause };
        Self { recall: Some(recall), ..Self::default() }
    }
}

impl TryFrom<v1::LeaseRecall> for Recall {
    type Error = Errno;
    fn try_from(wire: v1::LeaseRecall) -> Result<Recall, Errno> {
        let cause = match wire.cause {
            1 => Cause::OwnChange,
            2 => Cause::Limit,
            _ => Cause::Change,
        };
        let keys = wire.keys.as_deref().map(unpack).transpose()?;
        Ok(Recall { set: set_id(wire.set)?, number: wire.number, keys, cause })
    }
}

impl From<LeaseRequest> for v1::LeaseRequest {
    fn from(LeaseRequest { last_abandoned, report, wants_xattrs }: LeaseRequest) -> Self {
        let open = |(id, count): (Gfid, u32)| v1::OpenObject { gfid: Bytes::copy_from_slice(&id.0), home: 0, count };
        let report = report.map(|Report { session, acknowledged, opened, wants_term }| v1::LeaseReport {
            session,
            acknowledged,
            opened: opened.into_iter().map(open).collect(),
            wants_term,
        });
        Self { last_abandoned, report, wants_xattrs }
    }
}

impl TryFrom<v1::LeaseRequest> for LeaseRequest {
    type Error = Errno;
    fn try_from(wire: v1::LeaseRequest) -> Result<LeaseRequest, Errno> {
        let read = |v1::LeaseReport { session, acknowledged, opened, wants_term }| {
            let opened: Result<_, Errno> = opened.iter().map(|open| Ok((gfid(&open.gfid)?, open.count))).collect();
            opened.map(|opened| Report { session, acknowledged, opened, wants_term })
        };
        let report = wire.report.map(read).transpose()?;
        Ok(LeaseRequest { last_abandoned: wire.last_abandoned, report, wants_xattrs: wire.wants_xattrs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_lists_of_extended_attributes_travel_once_and_different_ones_up_to_a_limit() {
        let list = |number: u32| Xattrs::collect(b"user.a\0", |_| Ok(number.to_le_bytes().repeat(60)));
        let equal = [list(1), None, list(1), Some(Xattrs::default())];
        let (lists, numbers) = pack_xattrs(&equal);
        assert_eq!((lists.len(), unpack_xattrs(&lists, &numbers).unwrap()), (2, equal.to_vec()));
        assert_eq!(unpack_xattrs(&lists, &[3]), Err(Errno::EINVAL));

        let (lists, numbers) = pack_xattrs(&Vec::from_iter((0..2_000).map(list)));
        assert!(lists.iter().map(Bytes::len).sum::<usize>() <= XATTR_BYTES_MAX);
        assert_eq!((numbers[999], numbers[1_999]), (1_000, 0));
    }
}
