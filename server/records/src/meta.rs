//! The record that every object on a brick carries in `trusted.brickfs.meta`: its gfid and what a local
//! file system cannot keep for us. Little endian; the layout is fixed in `docs/internals/formats.md`.
//!
//! The record has 64 bytes, and directories may have more behind it, see `Meta::spread`. That is 4 bytes too many for the
//! 256-byte inodes of a default ext4, where it takes a block of its own. New bricks therefore store a compact form
//! without the project number. Messages between nodes always carry the full form.

use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::cluster::elastic::SET_IDS_MAX;
use brickfs_common::ids::{Gfid, SetId};
pub use brickfs_common::replicate::position::Position;

/// Name of the extended attribute.
pub const META_XATTR: &str = "trusted.brickfs.meta";
/// Length of the record's fixed part in bytes.
pub const META_LEN: usize = 64;
/// Longest record of version 1. Nearly all records of version 2 are shorter too, so readers try a buffer of this size first.
pub const META_LEN_USUAL: usize = META_LEN + PLAIN_SPREAD_MAX * SPREAD_LEN;
/// Longest record: a directory with subdirectories on all sets of the largest volume.
pub const META_LEN_MAX: usize = META_LEN + SPREAD_MAX * SPREAD_LEN;
/// Most entries of `Meta::spread`: one for each set that a volume can have had.
const SPREAD_MAX: usize = SET_IDS_MAX;
/// Most entries in a record of version 1.
const PLAIN_SPREAD_MAX: usize = 64;
/// Bytes of an entry in version 1, and at most in version 2.
const SPREAD_LEN: usize = 8;
const VERSION: u8 = 1;
/// A record with more entries packs them as varints, usually two bytes each. On ext4 all extended attributes of a directory
/// share one block, and 255 plain entries would take half of it from ACLs and users' attributes.
const PACKED_VERSION: u8 = 2;
/// Version 1 without the bytes of `PROJECT_AT`, for a record that has project 0 and no spread entries.
const COMPACT_VERSION: u8 = 3;
/// Version 1 without the bytes of `NUMBER_AT`, for a record that has a project and no spread entries. The number takes the
/// place of their count, so it has to be below 65,536.
const COMPACT_PROJECT_VERSION: u8 = 4;
const SPREAD_LEN_AT: std::ops::Range<usize> = 54..56;
const NUMBER_AT: std::ops::Range<usize> = 56..60;
const PROJECT_AT: std::ops::Range<usize> = 4..8;
const COMPACT_LEN: usize = META_LEN - 4;
const CRC_AT: usize = 60;

/// `security.capability` is set.
pub const HAS_CAPABILITY: u16 = 1;
/// A POSIX access ACL is set.
pub const HAS_ACCESS_ACL: u16 = 2;
/// A POSIX default ACL is set (directories).
pub const HAS_DEFAULT_ACL: u16 = 4;
/// The file was created without a name and has never had one. No other orphan can be linked.
pub const IS_UNNAMED: u16 = 256;
/// The object stands in for one that a heal could not read. Its data or its listing gives EIO.
pub const IS_STAND_IN: u16 = 512;
/// The file may have a row map, and with it coded rows. The flag is set before the first page, and is never cleared.
pub const HAS_ROW_MAP: u16 = 1024;

/// The record of one object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Meta {
    /// The object.
    pub gfid: Gfid,
    /// What it is; records (fifo, socket, device) are empty ordinary files on the brick.
    pub kind: Kind,
    /// `HAS_*` bits.
    pub flags: u16,
    /// Project number (quotas), inherited from the parent.
    pub project: u32,
    /// Birth.
    pub btime: Timestamp,
    /// Time of the last explicit change of attributes or names. The answered ctime is the later of
    /// this and mtime, see `posix::compute_attr`.
    pub ctime: Timestamp,
    /// Position of the last effect that changed the object; in a copy of a directory, the position at
    /// its home that the copy's place is known from (PROTOCOL 26).
    pub position: Position,
    /// The set that holds the inode; a directory with another home is a copy made for children.
    pub home: SetId,
    /// Device number of a device record.
    pub rdev: u32,
    /// Directories: number of subdirectories that are homed on this set.
    pub subdirs: u32,
    /// Directories, at their home: number of subdirectories homed on other sets, as those last said.
    pub spread: Vec<(SetId, u32)>,
}

/// Why a record was not understood.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MetaError {
    /// Too short, wrong checksum or impossible fields.
    #[error("the record is damaged")]
    Damaged,
    /// Written by a later version.
    #[error("the record has version {0}, this brickd reads versions 1 to 4")]
    Newer(u8),
}

fn kind_code(kind: Kind) -> u8 {
    (kind.mode_bits() >> 12) as u8
}

/// Nanoseconds since the epoch: the server's clock decides these times, so 64 bits last until 2262.
fn nanos(t: Timestamp) -> i64 {
    t.sec.saturating_mul(1_000_000_000).saturating_add(i64::from(t.nsec))
}

fn timestamp(nanos: i64) -> Timestamp {
    Timestamp { sec: nanos.div_euclid(1_000_000_000), nsec: nanos.rem_euclid(1_000_000_000) as u32 }
}

impl Meta {
    /// See `IS_STAND_IN`.
    pub fn is_stand_in(&self) -> bool {
        self.flags & IS_STAND_IN != 0
    }

    /// Whether this is the blank record of a directory that a heal has created before its state arrived.
    pub fn is_placeholder(&self) -> bool {
        self.btime == Timestamp::default() && self.kind == Kind::Directory && self.gfid != Gfid::ROOT
    }

    /// The bytes of the record.
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.spread.len() <= SPREAD_MAX, "a volume has at most {SPREAD_MAX} sets");
        let mut b = vec![0u8; META_LEN];
        b[0] = version_for(self.spread.len());
        b[1] = kind_code(self.kind);
        b[2..4].copy_from_slice(&self.flags.to_le_bytes());
        b[4..8].copy_from_slice(&self.project.to_le_bytes());
        b[8..24].copy_from_slice(&self.gfid.0);
        b[24..32].copy_from_slice(&nanos(self.btime).to_le_bytes());
        b[32..40].copy_from_slice(&nanos(self.ctime).to_le_bytes());
        b[40..48].copy_from_slice(&self.position.seq.to_le_bytes());
        b[48..52].copy_from_slice(&self.position.epoch.to_le_bytes());
        b[52..54].copy_from_slice(&self.home.0.to_le_bytes());
        b[54..56].copy_from_slice(&(self.spread.len() as u16).to_le_bytes());
        let number = if self.kind == Kind::Directory { self.subdirs } else { self.rdev };
        b[56..60].copy_from_slice(&number.to_le_bytes());
        let mut b = append_spread(b, &self.spread);
        let crc = checksum(&b);
        b[CRC_AT..META_LEN].copy_from_slice(&crc.to_le_bytes());
        b
    }

    /// The bytes of the record in the compact form, if it has one, else as `encode` gives them.
    pub fn encode_compact(&self) -> Vec<u8> {
        let mut b = self.encode();
        if self.project == 0 && self.spread.is_empty() {
            b.drain(PROJECT_AT);
            b[0] = COMPACT_VERSION;
        } else if self.spread.is_empty() && b[NUMBER_AT][2..] == [0, 0] {
            b.drain(NUMBER_AT.start + 2..NUMBER_AT.end);
            b.drain(SPREAD_LEN_AT);
            b[0] = COMPACT_PROJECT_VERSION;
        }
        b
    }

    /// Reads a record of any version.
    pub fn decode(b: &[u8]) -> Result<Meta, MetaError> {
        match b.first() {
            Some(&COMPACT_VERSION) if b.len() == COMPACT_LEN => return Meta::decode(&expand(b)),
            Some(&COMPACT_PROJECT_VERSION) if b.len() == COMPACT_LEN => {
                let (head, number, crc) = (&b[1..SPREAD_LEN_AT.start], &b[SPREAD_LEN_AT], &b[SPREAD_LEN_AT.end..]);
                return Meta::decode(&[&[VERSION], head, &[0, 0], number, &[0, 0], crc].concat());
            }
            Some(version) if *version > COMPACT_PROJECT_VERSION => return Err(MetaError::Newer(*version)),
            Some(_) if b.len() >= META_LEN => {}
            _ => return Err(MetaError::Damaged),
        }
        let u32_at = |i: usize| u32::from_le_bytes([b[i], b[i + 1], b[i + 2], b[i + 3]]);
        let u64_at = |i: usize| u64::from(u32_at(i)) | u64::from(u32_at(i + 4)) << 32;
        let u16_at = |i: usize| u16::from_le_bytes([b[i], b[i + 1]]);
        let spread_len = usize::from(u16_at(54));
        if spread_len > SPREAD_MAX || b[0] != version_for(spread_len) || checksum(b) != u32_at(CRC_AT) {
            return Err(MetaError::Damaged);
        }
        let gfid = Gfid::from_slice(&b[8..24]).ok_or(MetaError::Damaged)?;
        let kind = Kind::from_mode(u32::from(b[1]) << 12).ok_or(MetaError::Damaged)?;
        let is_dir = kind == Kind::Directory;
        Ok(Meta {
            gfid,
            kind,
            flags: u16_at(2),
            project: u32_at(4),
            btime: timestamp(u64_at(24) as i64),
            ctime: timestamp(u64_at(32) as i64),
            position: Position { epoch: u32_at(48), seq: u64_at(40) },
            home: SetId(u16_at(52)),
            rdev: if is_dir { 0 } else { u32_at(56) },
            subdirs: if is_dir { u32_at(56) } else { 0 },
            spread: read_spread(&b[META_LEN..], spread_len).ok_or(MetaError::Damaged)?,
        })
    }

    /// Takes over what another set says of its subdirectories of this directory.
    pub fn set_spread(&mut self, set: SetId, count: u32) {
        self.spread.retain(|(other, _)| *other != set);
        if count > 0 {
            self.spread.push((set, count));
            self.spread.sort_unstable();
        }
    }

    /// What another set said last of its subdirectories of this directory.
    pub fn spread_of(&self, set: SetId) -> u32 {
        self.spread.iter().find(|(other, _)| *other == set).map_or(0, |(_, count)| *count)
    }

    /// Number of subdirectories on all sets.
    pub fn subdirs_everywhere(&self) -> u32 {
        self.spread.iter().fold(self.subdirs, |sum, (_, count)| sum.saturating_add(*count))
    }
}

/// The record of version 1 that a compact one stands for. Both have the same checksum.
fn expand(compact: &[u8]) -> [u8; META_LEN] {
    let mut b = [0; META_LEN];
    b[..PROJECT_AT.start].copy_from_slice(&compact[..PROJECT_AT.start]);
    b[PROJECT_AT.end..].copy_from_slice(&compact[PROJECT_AT.start..]);
    b[0] = VERSION;
    b
}

fn version_for(spread_len: usize) -> u8 {
    if spread_len > PLAIN_SPREAD_MAX { PACKED_VERSION } else { VERSION }
}

fn append_spread(mut b: Vec<u8>, spread: &[(SetId, u32)]) -> Vec<u8> {
    let mut previous = 0;
    for (SetId(set), count) in spread {
        if spread.len() > PLAIN_SPREAD_MAX {
            postcard::to_extend(&(set.wrapping_sub(previous), count), &mut b).expect("a vector takes any two numbers");
            previous = *set;
        } else {
            b.extend_from_slice(&set.to_le_bytes());
            b.extend_from_slice(&[0, 0]);
            b.extend_from_slice(&count.to_le_bytes());
        }
    }
    b
}

/// Reads exactly `len` entries; `None` if the bytes hold more or fewer.
fn read_spread(mut rest: &[u8], len: usize) -> Option<Vec<(SetId, u32)>> {
    let (mut spread, mut set) = (Vec::with_capacity(len), 0u16);
    for _ in 0..len {
        if len > PLAIN_SPREAD_MAX {
            let ((step, count), after): ((u16, u32), _) = postcard::take_from_bytes(rest).ok()?;
            (set, rest) = (set.wrapping_add(step), after);
            spread.push((SetId(set), count));
        } else {
            let (e, after) = rest.split_first_chunk::<SPREAD_LEN>()?;
            rest = after;
            spread.push((SetId(u16::from_le_bytes([e[0], e[1]])), u32::from_le_bytes([e[4], e[5], e[6], e[7]])));
        }
    }
    rest.is_empty().then_some(spread)
}

/// Over everything but the checksum itself.
fn checksum(b: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&b[..CRC_AT]), &b[META_LEN..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Meta {
        Meta {
            gfid: Gfid(*b"0123456789abcdef"),
            kind: Kind::CharDevice,
            flags: HAS_ACCESS_ACL,
            project: 7,
            btime: Timestamp { sec: -1, nsec: 5 },
            ctime: Timestamp { sec: 1_700_000_000, nsec: 999_999_999 },
            position: Position { epoch: 3, seq: 0x1122 },
            rdev: 0x0501,
            home: SetId(3),
            subdirs: 0,
            spread: Vec::new(),
        }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|b| format!("{b:02x}")).collect()
    }

    #[test]
    fn the_record_keeps_its_golden_bytes() {
        let bytes = example().encode();
        let golden = "010202000700000030313233343536373839616263646566\
                      053665c4ffffffffffc9c471fe9c9717221100000000000003000000030000000105000014d3c91d";
        assert_eq!(hex(&bytes), golden);
        assert_eq!(Meta::decode(&bytes), Ok(example()));
        let spread = vec![(SetId(1), 2), (SetId(63), 9)];
        let dir = Meta { kind: Kind::Directory, rdev: 0, subdirs: 5, spread, ..example() };
        let bytes = dir.encode();
        assert_eq!(hex(&bytes[64..]), "01000000020000003f00000009000000");
        assert_eq!(Meta::decode(&bytes), Ok(dir));
    }

    #[test]
    fn the_compact_form_is_version_1_without_the_project() {
        let meta = Meta { project: 0, ..example() };
        let (full, compact) = (meta.encode(), meta.encode_compact());
        assert_eq!((compact.len(), hex(&compact)), (60, format!("03020200{}", hex(&full[8..]))));
        assert_eq!(Meta::decode(&compact), Ok(meta.clone()));
        for at in 0..compact.len() {
            let mut damaged = compact.clone();
            damaged[at] ^= 1;
            assert_eq!(Meta::decode(&damaged), Err(MetaError::Damaged), "byte {at}");
        }
        let spread = Meta { kind: Kind::Directory, spread: vec![(SetId(1), 2)], ..meta };
        assert_eq!(spread.encode_compact(), spread.encode());
    }

    #[test]
    fn the_compact_form_with_a_project_has_a_short_number_in_place_of_the_spread_count() {
        let meta = Meta { kind: Kind::Directory, rdev: 0, subdirs: 0x1234, ..example() };
        let (full, compact) = (meta.encode(), meta.encode_compact());
        assert_eq!(hex(&compact), format!("04{}3412{}", hex(&full[1..54]), hex(&full[60..])));
        assert_eq!(Meta::decode(&compact), Ok(meta.clone()));
        let large = Meta { subdirs: 1 << 16, ..meta };
        assert_eq!(large.encode_compact(), large.encode());
    }

    #[test]
    fn more_than_64_spread_entries_are_packed() {
        let dir = |sets: u16, count: u32| {
            let spread = (1..=sets).map(|set| (SetId(set), count)).collect();
            Meta { kind: Kind::Directory, rdev: 0, spread, ..example() }
        };
        for (sets, count, version, len) in [(64, 5, 1, 576), (65, 300, 2, 259), (255, 5, 2, 574), (1024, !0, 2, 6208)] {
            let bytes = dir(sets, count).encode();
            assert_eq!((bytes[0], bytes.len()), (version, len));
            assert_eq!(Meta::decode(&bytes), Ok(dir(sets, count)));
            assert_eq!(Meta::decode(&bytes[..len - 1]), Err(MetaError::Damaged));
        }
        assert_eq!(hex(&dir(65, 300).encode()[64..70]), "01ac0201ac02");
    }

    #[test]
    fn damage_and_newer_versions_are_told_apart() {
        let mut bytes = example().encode();
        bytes[30] ^= 1;
        assert_eq!(Meta::decode(&bytes), Err(MetaError::Damaged));
        assert_eq!(Meta::decode(&bytes[..10]), Err(MetaError::Damaged));
        assert_eq!(Meta::decode(b""), Err(MetaError::Damaged));
        bytes[0] = 5;
        assert_eq!(Meta::decode(&bytes), Err(MetaError::Newer(5)));
        let mut dir = Meta { kind: Kind::Directory, spread: vec![(SetId(1), 2)], ..example() }.encode();
        dir[70] ^= 1;
        assert_eq!(Meta::decode(&dir), Err(MetaError::Damaged));
    }

    #[test]
    fn subdirectories_are_counted_by_what_each_set_last_said() {
        let mut dir = Meta { kind: Kind::Directory, subdirs: 1, ..example() };
        dir.set_spread(SetId(2), 4);
        dir.set_spread(SetId(1), 1);
        dir.set_spread(SetId(2), 3);
        assert_eq!(dir.subdirs_everywhere(), 5);
        dir.set_spread(SetId(2), 0);
        assert_eq!((dir.subdirs_everywhere(), dir.spread.len()), (2, 1));
    }
}
