//! A key as the change index keeps it, in memory and on the disk.

use super::change_index::BLOCK_BYTES;
use super::key::{Key, TO_END};
use crate::ids::Gfid;

/// A key as the index orders it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Noted {
    Entry(Gfid, Vec<u8>),
    Object(Gfid),
    Block(Gfid, u64),
    /// From this block to the end of the file.
    Tail(Gfid, u64),
}

impl Noted {
    /// As it is stored: fixed, see `docs/internals/formats.md`.
    pub fn encode(&self) -> Vec<u8> {
        let (tag, gfid, rest) = match self {
            Noted::Entry(parent, name) => (1, parent, name.clone()),
            Noted::Object(gfid) => (2, gfid, Vec::new()),
            Noted::Block(gfid, block) => (3, gfid, block.to_be_bytes().to_vec()),
            Noted::Tail(gfid, block) => (4, gfid, block.to_be_bytes().to_vec()),
        };
        [&[tag], &gfid.0[..], &rest].concat()
    }

    /// Reads it; `None` if nobody writes that.
    pub fn decode(bytes: &[u8]) -> Option<Noted> {
        let (tag, rest) = bytes.split_first()?;
        let (gfid, rest) = rest.split_at_checked(16)?;
        let gfid = Gfid::from_slice(gfid)?;
        let block = || Some(u64::from_be_bytes(rest.try_into().ok()?)).filter(|block| *block <= u64::MAX / BLOCK_BYTES);
        match tag {
            1 if !rest.is_empty() => Some(Noted::Entry(gfid, rest.to_vec())),
            2 if rest.is_empty() => Some(Noted::Object(gfid)),
            3 => Some(Noted::Block(gfid, block()?)),
            4 => Some(Noted::Tail(gfid, block()?)),
            _ => None,
        }
    }

    /// What is to be healed.
    pub fn key(&self) -> Key {
        match self {
            Noted::Entry(parent, name) => Key::Entry { parent: *parent, name: name.clone() },
            Noted::Object(gfid) => Key::Object { gfid: *gfid },
            Noted::Block(gfid, block) => {
                Key::Data { gfid: *gfid, start: block * BLOCK_BYTES, end: (block + 1).saturating_mul(BLOCK_BYTES) }
            }
            Noted::Tail(gfid, block) => Key::Data { gfid: *gfid, start: block * BLOCK_BYTES, end: TO_END },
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
        let gfid = "01".repeat(16);
        assert_eq!(hex(Noted::Entry(F, b"n".to_vec())), format!("01{gfid}6e"));
        assert_eq!(hex(Noted::Object(F)), format!("02{gfid}"));
        assert_eq!(hex(Noted::Block(F, 258)), format!("03{gfid}0000000000000102"));
        assert_eq!(hex(Noted::Tail(F, 1)), format!("04{gfid}0000000000000001"));
        for noted in [Noted::Entry(F, vec![0, 255]), Noted::Object(F), Noted::Block(F, 7), Noted::Tail(F, 0)] {
            assert_eq!(Noted::decode(&noted.encode()), Some(noted));
        }
        for bad in [&b""[..], b"\x01", &[2; 18], &[9; 17], &[3; 20], &[[3].as_slice(), &[255; 24]].concat()] {
            assert_eq!(Noted::decode(bad), None);
        }
    }
}
