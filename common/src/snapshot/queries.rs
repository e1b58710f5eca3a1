//! What a mirror asks the bricks, so that it need not read file data. Each query travels as a `GetXattr` of a reserved name,
//! which keeps the public `Fop` unchanged. The answers are JSON, and servers before release 0.5.0 fail the queries.

use crate::fop::{Fop, ObjectRef};
use crate::ids::{Gfid, SetId, VolumeId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

const SHARED_PREFIX: &str = "trusted.brickfs.shared.";
const DAMAGE_NAME: &[u8] = b"trusted.brickfs.damage";
/// Stands for a set as a whole. In a striped volume, it is not the gfid of a part.
const PLACEHOLDER: Gfid = Gfid([0x40; 16]);

/// The unit in which a mirror compares and sends data.
pub const BLOCK_BYTES: u64 = 64 << 10;
/// `FopReply::others` of a page of a snapshot's directory that leaves out a name with damaged metadata.
pub const HAS_OMISSIONS: u64 = 1;

/// Asks a snapshot where a file has the same blocks on the disk as in another snapshot. The answer is [`Shared`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SharedQuery {
    /// The file, or a piece of a striped one.
    pub object: ObjectRef,
    /// The other snapshot.
    pub base: VolumeId,
    /// The first byte to examine.
    pub offset: u64,
}

impl SharedQuery {
    /// The operation that carries it.
    pub fn to_fop(self) -> Fop {
        Fop::GetXattr { object: self.object, name: format!("{SHARED_PREFIX}{}.{}", self.base, self.offset).into() }
    }

    /// The query that an operation carries, if any.
    pub fn of(fop: &Fop) -> Option<SharedQuery> {
        let Fop::GetXattr { object, name } = fop else { return None };
        let (base, offset) = str::from_utf8(name.strip_prefix(SHARED_PREFIX.as_bytes())?).ok()?.split_once('.')?;
        Some(SharedQuery { object: *object, base: base.parse().ok()?, offset: offset.parse().ok()? })
    }
}

/// Ranges that are certainly equal in two snapshots. The others may be equal too.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shared {
    /// In ascending order.
    pub ranges: Vec<Range<u64>>,
    /// The offset for the next query.
    pub end: u64,
}

impl Shared {
    /// Nothing is known of the rest of the file.
    pub const NOTHING: Shared = Shared { ranges: Vec::new(), end: u64::MAX };
}

/// Asks a set for the damage that its primary knows of. The answer is a list of `scrub::damage::Mark`.
pub fn damage_query(home: SetId) -> Fop {
    Fop::GetXattr { object: ObjectRef { gfid: PLACEHOLDER, home }, name: Bytes::from_static(DAMAGE_NAME) }
}

/// Whether an operation is a [`damage_query`].
pub fn is_damage_query(fop: &Fop) -> bool {
    matches!(fop, Fop::GetXattr { object, name } if name == DAMAGE_NAME && object.gfid == PLACEHOLDER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_told_from_each_other_and_from_malformed_names() {
        let object = ObjectRef { gfid: Gfid::ROOT, home: SetId(1) };
        let query = SharedQuery { object, base: VolumeId([7; 16]), offset: u64::MAX };
        assert_eq!(SharedQuery::of(&query.to_fop()), Some(query));
        assert!(is_damage_query(&damage_query(SetId(1))));
        for name in ["trusted.brickfs.shared.", "trusted.brickfs.shared.7.0", "trusted.brickfs.damage"] {
            let fop = Fop::GetXattr { object, name: name.into() };
            assert!(SharedQuery::of(&fop).is_none() && !is_damage_query(&fop), "{name}");
        }
    }
}
