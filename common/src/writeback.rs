//! The messages of mounts with `-o writeback`, which answer some changes before the servers have them.
//! `docs/internals/writeback.md` describes the protocol.

use crate::attr::Timestamp;
use crate::ids::{ClientId, Gfid};
use crate::leases::LeaseKey;
use crate::name::Name;
use crate::quota::Usage;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use xxhash_rust::xxh3::xxh3_64;

/// The byte of a gfid that says whether it is a directory's. Its lower bits are the stripe piece.
const KIND_AT: usize = 7;
const DIRECTORY: u8 = 0x80;
const TAG_BITS: u64 = (1 << 40) - 1;
/// The half of a tag that comes from its mount's ID.
const OWNER_BITS: u64 = TAG_BITS & !((1 << 20) - 1);
/// Most characters in the description of a failure.
const TEXT_MAX: usize = 512;
/// Most directories in `Status::exclusive`.
pub const EXCLUSIVE_MAX: usize = 128;

/// Identifies one permit to queue changes. The gfids that a mount chooses under a permit contain its tag, so a server
/// recognises a private directory without storing anything.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Tag(pub u64);

impl Tag {
    /// A tag from a random number.
    pub fn new(random: u64) -> Tag {
        Tag((random & TAG_BITS).max(1))
    }

    /// The tag that a server grants for this one. After a restart it then knows whose handshake a directory has to wait for.
    pub fn granted_to(self, mount: ClientId) -> Tag {
        Tag(self.0 & !OWNER_BITS | xxh3_64(&mount.0) & OWNER_BITS | 1)
    }

    /// The tag that a directory would have been made under. Any other gfid has none, or a random one.
    pub fn of_directory(gfid: Gfid) -> Option<Tag> {
        let bytes = gfid.0[2..KIND_AT].iter();
        (gfid.0[KIND_AT] == DIRECTORY).then(|| Tag(bytes.fold(0, |tag, byte| tag << 8 | u64::from(*byte))))
    }

    /// Whether this is a directory that was made under the tag.
    pub fn has_directory(self, gfid: Gfid) -> bool {
        Tag::of_directory(gfid) == Some(self)
    }

    /// A tag that no directory has, for a client that may not claim any.
    pub fn without_directories(self) -> Tag {
        Tag(self.0 | !TAG_BITS)
    }

    /// Whether its mount may have private directories, and so queue creates and writes.
    pub fn allows_directories(self) -> bool {
        self.0 <= TAG_BITS
    }

    /// The lease key whose recall ends the permit.
    pub fn recall_key(self) -> LeaseKey {
        LeaseKey::Names(self.prefix(0, true))
    }

    /// The part of a new gfid that the mount is free to choose. `complete_gfid` adds the rest.
    pub fn prefix(self, bucket: u16, is_directory: bool) -> Gfid {
        let mut gfid = [0; 16];
        gfid[..2].copy_from_slice(&bucket.to_be_bytes());
        gfid[2..KIND_AT].copy_from_slice(&self.0.to_be_bytes()[3..]);
        gfid[KIND_AT] = if is_directory { DIRECTORY } else { 0 };
        Gfid(gfid)
    }
}

/// The gfid of an object that is created at `time`. The server repeats this, so a client cannot choose an existing gfid.
/// As in every gfid, the inode number starts with the bucket.
pub fn complete_gfid(prefix: Gfid, (parent, name): (Gfid, &Name), time: Timestamp) -> Gfid {
    let mut gfid = prefix.0;
    gfid[KIND_AT] &= DIRECTORY;
    gfid.copy_within(..2, 8);
    let mut hash = Sha256::new();
    for part in [&gfid[..8], &parent.0, &time.sec.to_be_bytes(), &time.nsec.to_be_bytes(), name.as_bytes()] {
        hash.update(part);
    }
    gfid[10..].copy_from_slice(&hash.finalize()[..6]);
    Gfid(gfid)
}

/// Accompanies a change that may arrive long after its program was answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Queued {
    /// When it was queued, by the servers' clock. It becomes the ctime of a file whose attributes change.
    pub time: Timestamp,
    /// The object to create, change or remove. A removal leaves any other object of that name alone.
    pub gfid: Gfid,
    /// A file with a later ctime was changed by another mount, and is left alone too.
    pub ctime_max: Option<Timestamp>,
    /// Its program has been told of success, so it may exceed a quota or use the reserve of a disk.
    pub is_answered: bool,
}

/// The queued changes of a mount that have failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Failures {
    /// Their number since the mount started.
    pub count: u64,
    /// The operation, path and error of the first.
    pub first: String,
}

impl Failures {
    /// Limits the text to what is safe to print.
    pub fn new(count: u64, first: &str) -> Failures {
        Failures { count, first: first.chars().take(TEXT_MAX).map(|c| if c.is_control() { '?' } else { c }).collect() }
    }
}

/// What a mount tells every node, in its handshakes and whenever it changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The permit that it has or asks for. `None` says that its queue is empty, and acknowledges a recall.
    pub tag: Option<Tag>,
    /// What has failed.
    pub failures: Failures,
    /// The directories in which it queues removals, or wants to. Other clients have to recall the permit to use them.
    pub exclusive: Vec<Gfid>,
}

/// A node's answer to a `Status`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Offer {
    /// The mount may go on queueing changes under its tag.
    pub is_granted: bool,
    /// The tag for its gfids and further statuses.
    pub tag: Tag,
    /// The node's time.
    pub now: Timestamp,
    /// The least free space of the sets that the node leads. It is zero below `min-free-disk`.
    pub room: Usage,
    /// The mount has all directories of `Status::exclusive` to itself.
    pub is_exclusive: bool,
}

impl Offer {
    /// What two nodes, or two shards, offer together.
    pub fn and(self, other: Offer) -> Offer {
        let room =
            Usage { bytes: self.room.bytes.min(other.room.bytes), inodes: self.room.inodes.min(other.room.inodes) };
        Offer {
            is_granted: self.is_granted && other.is_granted,
            now: self.now.max(other.now),
            room,
            is_exclusive: self.is_exclusive && other.is_exclusive,
            ..self
        }
    }

    /// Seven little-endian numbers.
    pub fn encode(self) -> Bytes {
        let Offer { is_granted, tag, now, room, is_exclusive } = self;
        [is_granted.into(), tag.0, now.sec as u64, now.nsec.into(), room.bytes, room.inodes, is_exclusive.into()]
            .map(u64::to_le_bytes)
            .concat()
            .into()
    }

    /// Ignores what a later release appends.
    pub fn decode(data: &[u8]) -> Option<Offer> {
        let numbers: &[[u8; 8]; 6] = data.as_chunks().0.first_chunk()?;
        let [is_granted, tag, sec, nsec, bytes, inodes] = numbers.map(u64::from_le_bytes);
        let now = Timestamp { sec: sec as i64, nsec: u32::try_from(nsec).ok().filter(|nsec| *nsec < 1_000_000_000)? };
        // Release 0.4.0 sends six numbers.
        let is_exclusive = data.get(6 * 8).is_some_and(|byte| *byte != 0);
        Some(Offer { is_granted: is_granted != 0, tag: Tag(tag), now, room: Usage { bytes, inodes }, is_exclusive })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stripes::piece_of;

    #[test]
    fn a_chosen_gfid_shows_its_tag_and_can_be_verified() {
        let (tag, name, time) = (Tag::new(u64::MAX), Name::new(&b"name"[..]).unwrap(), Timestamp { sec: 5, nsec: 6 });
        let complete = |prefix, time| complete_gfid(prefix, (Gfid::ROOT, &name), time);
        let [directory, file] = [true, false].map(|is_directory| complete(tag.prefix(0x1234, is_directory), time));
        assert_eq!([directory, file, Gfid::ROOT].map(Tag::of_directory), [Some(tag), None, None]);
        assert_ne!(Tag::of_directory(directory), Some(tag.without_directories()));
        assert_eq!((piece_of(directory), directory.ino() >> 48), (0, 0x1234));
        assert_eq!(complete(file, time), file);
        assert_ne!(complete(file, Timestamp { nsec: 7, ..time }), file);
    }

    #[test]
    fn an_old_server_makes_no_directory_exclusive() {
        let offer =
            Offer { is_granted: true, tag: Tag(7), now: Timestamp::default(), room: Usage::NONE, is_exclusive: true };
        assert_eq!(Offer::decode(&offer.encode()), Some(offer));
        assert_eq!(Offer::decode(&offer.encode()[..48]), Some(Offer { is_exclusive: false, ..offer }));
    }

    #[test]
    fn the_text_of_a_failure_cannot_control_a_terminal() {
        assert_eq!(Failures::new(1, "a\n\x1b[2Jb").first, "a??[2Jb");
        assert_eq!(Failures::new(1, &"x".repeat(10_000)).first.len(), TEXT_MAX);
    }
}
