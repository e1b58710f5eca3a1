//! A key as the change index keeps it, in memory and on the disk.

use super::change_index::BLOCK_BYTES;
use super::key::{Key, TO_END};
use brickfs_common::ids::Gfid;

/// The memory of a row without its name: 56 bytes in B-tree nodes that are a little over half full.
pub(super) const ROW_BYTES: usize = 96;
/// The block after the last one of any file.
pub(super) const END_BLOCK: u64 = TO_END.div_ceil(BLOCK_BYTES);

/// A key as the index orders it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Noted {
    Entry(Gfid, Box<[u8]>),
    Object(Gfid),
    /// The `count` blocks before `end`. In this order, a range sorts after all that it contains.
    Range {
        gfid: Gfid,
        end: u64,
        count: u64,
    },
}

impl Noted {
    /// `None` for an empty range.
    pub fn of(key: &Key) -> Option<Noted> {
        match key {
            Key::Entry { parent, name } => Some(Noted::Entry(*parent, name.as_slice().into())),
            Key::Object { gfid } | Key::Touch { gfid } => Some(Noted::Object(*gfid)),
            Key::Data { gfid, start, end } => Noted::range(*gfid, start / BLOCK_BYTES, end.div_ceil(BLOCK_BYTES)),
        }
    }

    fn range(gfid: Gfid, first: u64, end: u64) -> Option<Noted> {
        (first < end && end <= END_BLOCK).then(|| Noted::Range { gfid, end, count: end - first })
    }

    /// The range that covers this one and a later one of the same file, and the number of blocks between them.
    pub fn merged(&self, later: &Noted) -> Option<(Noted, u64)> {
        let &Noted::Range { gfid, end, count } = self else { return None };
        let &Noted::Range { gfid: file, end: later_end, count: later_count } = later else { return None };
        let later_first = later_end - later_count;
        let merged = Noted::range(gfid, later_first.min(end - count), later_end).filter(|_| gfid == file)?;
        Some((merged, later_first.saturating_sub(end)))
    }

    /// The memory of its row.
    pub fn bytes(&self) -> usize {
        ROW_BYTES + if let Noted::Entry(_, name) = self { name.len().max(16) + 16 } else { 0 }
    }

    /// As it is stored: fixed, see `docs/internals/formats.md`.
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Noted::Entry(parent, name) => [&[1], &parent.0[..], &name[..]].concat(),
            Noted::Object(gfid) => [&[2], &gfid.0[..]].concat(),
            Noted::Range { gfid, end, count } => {
                let first = (end - count).to_be_bytes();
                match (*end, *count) {
                    (END_BLOCK, _) => [&[4], &gfid.0[..], &first].concat(),
                    (_, 1) => [&[3], &gfid.0[..], &first].concat(),
                    _ => [&[5], &gfid.0[..], &first, &end.to_be_bytes()].concat(),
                }
            }
        }
    }

    /// Reads it; `None` if nobody writes that.
    pub fn decode(bytes: &[u8]) -> Option<Noted> {
        let (tag, rest) = bytes.split_first()?;
        let (gfid, rest) = rest.split_at_checked(16)?;
        let gfid = Gfid::from_slice(gfid)?;
        let block = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.try_into().ok()?));
        match tag {
            1 if !rest.is_empty() => Some(Noted::Entry(gfid, rest.into())),
            2 if rest.is_empty() => Some(Noted::Object(gfid)),
            3 => Noted::range(gfid, block(rest)?, block(rest)?.checked_add(1)?),
            4 => Noted::range(gfid, block(rest)?, END_BLOCK),
            5 => Noted::range(gfid, block(rest.get(..8)?)?, block(rest.get(8..)?)?),
            _ => None,
        }
    }

    /// What is to be healed.
    pub fn key(&self) -> Key {
        match self {
            Noted::Entry(parent, name) => Key::Entry { parent: *parent, name: name.to_vec() },
            Noted::Object(gfid) => Key::Object { gfid: *gfid },
            Noted::Range { gfid, end, count } => {
                Key::Data { gfid: *gfid, start: (end - count) * BLOCK_BYTES, end: end.saturating_mul(BLOCK_BYTES) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: Gfid = Gfid([1; 16]);

    #[test]
    fn stored_keys_keep_their_golden_bytes() {
        let hex = |noted: Noted| noted.encode().iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let range = |first, end| Noted::range(F, first, end).unwrap();
        let gfid = "01".repeat(16);
        assert_eq!(hex(Noted::Entry(F, (*b"n").into())), format!("01{gfid}6e"));
        assert_eq!(hex(Noted::Object(F)), format!("02{gfid}"));
        assert_eq!(hex(range(258, 259)), format!("03{gfid}0000000000000102"));
        assert_eq!(hex(range(1, END_BLOCK)), format!("04{gfid}0000000000000001"));
        assert_eq!(hex(range(1, 3)), format!("05{gfid}00000000000000010000000000000003"));
        for noted in [Noted::Entry(F, [0, 255].into()), Noted::Object(F), range(7, 8), range(7, 9), range(0, END_BLOCK)]
        {
            assert_eq!(Noted::decode(&noted.encode()), Some(noted));
        }
        for bad in [&b""[..], b"\x01", &[2; 18], &[9; 17], &[3; 20], &[[3].as_slice(), &[255; 24]].concat()] {
            assert_eq!(Noted::decode(bad), None);
        }
    }
}
