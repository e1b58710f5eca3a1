//! The paths of fragments below `.brickfs`: `fragments/SET/XX/YY/GFID-SEGMENT-ID`, with the suffix `.new` until they are sealed.

use brickfs_coding::{FragmentId, FragmentKey};
use brickfs_common::ids::{Gfid, SetId};

const UNSEALED: &str = ".new";

/// The directory with the fragments of a set's files.
pub fn top(set: SetId) -> String {
    format!("fragments/{}", set.0)
}

/// The name of the directory for one of the first two bytes of a gfid.
pub fn level(byte: u8) -> String {
    format!("{byte:02x}")
}

/// The directory with the fragments of a file, and of all others whose gfids begin with the same two bytes.
pub fn bucket(set: SetId, gfid: &Gfid) -> String {
    format!("{}/{}/{}", top(set), level(gfid.0[0]), level(gfid.0[1]))
}

pub fn sealed(key: &FragmentKey) -> String {
    format!("{}-{}-{:032x}", key.gfid.hex(), key.segment, u128::from_be_bytes(key.id.0))
}

pub fn unsealed(key: &FragmentKey) -> String {
    sealed(key) + UNSEALED
}

/// The inverse of `level`.
pub fn parse_level(name: &str) -> Option<u8> {
    u8::from_str_radix(name, 16).ok().filter(|byte| level(*byte) == name)
}

/// The inverse of `sealed` and `unsealed`.
pub fn parse(set: SetId, name: &str) -> Option<FragmentKey> {
    let name = name.strip_suffix(UNSEALED).unwrap_or(name);
    let (gfid, rest) = name.split_once('-')?;
    let (segment, id) = rest.split_once('-')?;
    let bytes = |hex| u128::from_str_radix(hex, 16).ok().map(u128::to_be_bytes);
    let key = FragmentKey { set, gfid: Gfid(bytes(gfid)?), segment: segment.parse().ok()?, id: FragmentId(bytes(id)?) };
    (sealed(&key) == name).then_some(key)
}
