//! The record that every piece of a striped file carries in `trusted.brickfs.stripe`. It is stored as postcard, so the
//! order of the fields is the format.

use crate::effect::Step;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::Marker;
use serde::{Deserialize, Serialize};

/// Name of the extended attribute.
pub const STRIPE_XATTR: &[u8] = b"trusted.brickfs.stripe";
/// `Meta::flags`: the object has a record.
pub const IS_STRIPED: u16 = 8;
/// `Meta::flags`: the record has an intent.
pub const IS_RESIZING: u16 = 16;

/// See the file's head.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// Rises with each intent, from 1 for the widening, and when an append is given up. In a part it is the number of
    /// the last intent that was applied there.
    pub number: u64,
    /// In the head: the end of the last append since that intent. Its data may not have reached the parts yet.
    pub append_end: u64,
    /// In the head: the last number under which an append was given up without its data; 0 if none was.
    pub abandoned: u64,
    /// In the head: the intent that may not have been applied to all pieces.
    pub intent: Option<Intent>,
}

/// A decided size of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Intent {
    /// The size.
    pub size: u64,
    /// The modification time that goes with it.
    pub mtime: Timestamp,
}

impl Record {
    /// Reads a record.
    pub fn decode(bytes: &[u8]) -> Result<Record, Errno> {
        postcard::from_bytes(bytes).map_err(|_| Errno::EIO)
    }

    /// The step that stores it.
    pub fn step(&self, gfid: Gfid) -> Result<Step, Errno> {
        self.step_with(gfid, None)
    }

    /// The same. An intent that is not synced is followed by the number of its set's last power loss.
    pub fn step_with(&self, gfid: Gfid, unsynced_in: Option<u64>) -> Result<Step, Errno> {
        let mut value = postcard::to_vec(self).map_err(|_| Errno::EIO)?;
        value.extend(unsynced_in.into_iter().flat_map(u64::to_le_bytes));
        Ok(Step::Xattr { gfid: gfid.0, name: STRIPE_XATTR.to_vec(), value: Some(value) })
    }
}

/// The number that `Record::step_with` has put behind a record.
pub fn unsynced_in(bytes: &[u8]) -> Option<u64> {
    let (_, rest) = postcard::take_from_bytes::<Record>(bytes).ok()?;
    rest.try_into().ok().map(u64::from_le_bytes)
}

/// An object's flags after an extended attribute has been set. The flags spare other calls a look at the record.
pub fn flags_after(flags: u16, name: &[u8], value: Option<&[u8]>) -> u16 {
    match value.filter(|_| name == STRIPE_XATTR).map(Record::decode) {
        Some(Ok(Record { intent: Some(_), .. })) => flags | IS_STRIPED | IS_RESIZING,
        Some(_) => flags & !IS_RESIZING | IS_STRIPED,
        None => flags,
    }
}

/// What the attributes of a file with these flags tell clients.
pub fn marker_of(flags: u16) -> Marker {
    match (flags & IS_STRIPED != 0, flags & IS_RESIZING != 0) {
        (false, _) => Marker::Whole,
        (true, false) => Marker::Partial,
        (true, true) => Marker::Resizing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_keeps_its_golden_bytes_and_sets_the_flags() {
        let intent = Some(Intent { size: 300, mtime: Timestamp { sec: 1, nsec: 2 } });
        let resizing = [3, 4, 2, 1, 0xac, 2, 2, 2];
        assert_eq!(Record::decode(&resizing), Ok(Record { number: 3, append_end: 4, abandoned: 2, intent }));
        let unsynced = [&resizing[..], &[9, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(Record::decode(&unsynced), Record::decode(&resizing));
        assert_eq!((unsynced_in(&resizing), unsynced_in(&unsynced)), (None, Some(9)));
        let flags = flags_after(1, STRIPE_XATTR, Some(&resizing));
        assert_eq!(marker_of(flags), Marker::Resizing);
        assert_eq!(flags_after(flags, b"user.x", Some(&[3, 4, 2, 0])), flags);
        assert_eq!(flags_after(flags, STRIPE_XATTR, Some(&[3, 4, 2, 0])), 1 | IS_STRIPED);
    }
}
