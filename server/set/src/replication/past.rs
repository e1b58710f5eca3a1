//! What a brick knows of its own past: `.brickfs/past`, the last epoch in which it was in sync, and with whom. After a restore
//! of the cluster's state it says who goes on (`common::membership::recall`).
//!
//! ```text
//!   0 version, 1   4 last epoch that is noted           12 last one in which it was in sync, 0 for none
//!   20 number of bricks in sync or catching up then    24 their ids   crc32c of all that
//! ```

use crate::replication::journal::last_run;
use anyhow::{Context as _, bail};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::BrickId;
use brickfs_common::membership::transition::SetChange;
use brickfs_store::checksums::Epochs;
use brickfs_store::format::{BrickIdentity, DOT_DIR, read_identity};
use brickfs_store::fs::{self, File};
use brickfs_store::renew::find_brick;
use rustix::fs::OFlags;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;

const FILE: &str = "past";
const VERSION: u32 = 1;
const ID_BYTES: usize = 16;

/// What is noted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Past {
    pub epoch: u64,
    pub in_sync: u64,
    pub with: BTreeSet<BrickId>,
}

impl Past {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_le_bytes().to_vec();
        bytes.extend_from_slice(&self.epoch.to_le_bytes());
        bytes.extend_from_slice(&self.in_sync.to_le_bytes());
        bytes.extend_from_slice(&(self.with.len() as u32).to_le_bytes());
        self.with.iter().for_each(|brick| bytes.extend_from_slice(&brick.0));
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Reads it; a longer one may have stood there before. `None` if it is damaged.
    fn decode(bytes: &[u8]) -> Option<Past> {
        let (version, rest) = bytes.split_first_chunk::<4>()?;
        let (epoch, rest) = rest.split_first_chunk::<8>()?;
        let (in_sync, rest) = rest.split_first_chunk::<8>()?;
        let (count, rest) = rest.split_first_chunk::<4>()?;
        let (ids, rest) = rest.split_at_checked(u32::from_le_bytes(*count) as usize * ID_BYTES)?;
        let (crc, _) = rest.split_first_chunk::<4>()?;
        let crc_of_all = crc32c::crc32c(&bytes[..bytes.len() - rest.len()]);
        let is_whole = u32::from_le_bytes(*version) == VERSION && u32::from_le_bytes(*crc) == crc_of_all;
        is_whole.then(|| Past {
            epoch: u64::from_le_bytes(*epoch),
            in_sync: u64::from_le_bytes(*in_sync),
            with: ids.as_chunks::<ID_BYTES>().0.iter().copied().map(BrickId).collect(),
        })
    }

    pub fn read(dot_dir: &Path) -> io::Result<Option<Past>> {
        match fs::read(dot_dir.join(FILE)) {
            Ok(bytes) => Ok(Past::decode(&bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// After a map of the set in the same or a later epoch.
    fn after(&self, set: &SetMap, me: BrickId) -> Past {
        let epoch = set.epoch;
        if !set.in_sync.contains(&me) {
            return Past { epoch, ..self.clone() };
        }
        // Who catches up in an epoch does so to its end, whichever map is heard of last.
        let known = self.with.iter().filter(|_| self.in_sync == epoch);
        Past { epoch, in_sync: epoch, with: known.chain(&set.in_sync).chain(&set.catching_up).copied().collect() }
    }
}

/// Notes the map that a member is about to act by; on the disk when this returns. False: it is older than what is noted.
pub fn note(dot_dir: &Path, set: &SetMap, me: BrickId) -> io::Result<bool> {
    let past = Past::read(dot_dir)?.unwrap_or_default();
    if past.epoch > set.epoch || past == past.after(set, me) {
        return Ok(past.epoch <= set.epoch);
    }
    let file = File::open_with(dot_dir.join(FILE), OFlags::WRONLY | OFlags::CREATE)?;
    // Two maps may come at once, the older one last.
    file.lock()?;
    let past = Past::read(dot_dir)?.unwrap_or_default();
    if past.epoch <= set.epoch {
        file.write_all_at(&past.after(set, me).encode(), 0)?;
        file.sync_data()?;
    }
    Ok(past.epoch <= set.epoch)
}

/// The same for a member that starts. It does not start by an older map than the brick has heard of.
pub fn begin(dot_dir: &Path, set: &SetMap, me: BrickId) -> anyhow::Result<()> {
    match note(dot_dir, set, me).with_context(|| format!("cannot write into {}", dot_dir.display()))? {
        true => Ok(()),
        false => bail!(
            "the brick has seen a later epoch of its set than this node, and waits for the node to catch up; if it \
             never does, run 'brickctl volume reset-brick'"
        ),
    }
}

/// The epochs by which a replica that starts judges the pieces in doubt. An older copy may lack data of any epoch.
pub fn epochs(dot_dir: &Path, is_older: bool) -> Epochs {
    let last = Past::read(dot_dir).ok().flatten().map(|past| past.in_sync).filter(|epoch| *epoch > 0 && !is_older);
    Epochs { in_sync: last, doubts: last, ..Epochs::default() }
}

/// What the brick of a set on this node says after a restore.
pub fn recall(
    map: &VolumeMap,
    set: &SetMap,
    member: &MemberMap,
    missed_restore: Option<u64>,
    now: Timestamp,
) -> anyhow::Result<SetChange> {
    let (path, brick) = (Path::new(&member.path), member.brick);
    let expected = BrickIdentity::of(map, set, member);
    let found = read_identity(path)?.filter(|found| found.is_of_brick(&expected)).map(|found| found.incarnation);
    // A higher one: it got another disk since the backup was made.
    let incarnation = match found.filter(|incarnation| *incarnation >= member.incarnation) {
        Some(incarnation) => incarnation,
        None => {
            find_brick(map, set, member, missed_restore, now)?;
            member.incarnation
        }
    };
    let dot_dir = path.join(DOT_DIR);
    let past = Past::read(&dot_dir).with_context(|| format!("cannot read the epoch history of {}", path.display()))?;
    let (epoch, in_sync) = match past {
        Some(past) => {
            // One that the backup does not know may have gone on from there.
            let are_known = past.with.iter().all(|other| set.member(*other).is_some());
            (past.epoch, are_known.then_some(past.in_sync))
        }
        // A first disk that was never used lacks nothing. Another one may be there because the first is lost.
        None if incarnation == 1 && last_run(&dot_dir)? == 0 => (0, Some(0)),
        None => (0, None),
    };
    Ok(SetChange::Recall { brick, incarnation, epoch, in_sync })
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::{NodeId, SetId};

    const A: BrickId = BrickId([1; 16]);
    const B: BrickId = BrickId([2; 16]);

    fn set(epoch: u64, in_sync: &[BrickId]) -> SetMap {
        let member = |brick: BrickId| MemberMap {
            brick,
            incarnation: 1,
            node: NodeId(brick.0),
            node_name: String::new(),
            path: String::new(),
        };
        SetMap { epoch, in_sync: in_sync.to_vec(), ..SetMap::first(SetId(0), vec![member(A), member(B)]) }
    }

    fn past(epoch: u64, in_sync: u64, with: &[BrickId]) -> Past {
        Past { epoch, in_sync, with: with.iter().copied().collect() }
    }

    #[test]
    fn a_note_keeps_its_golden_bytes_and_a_damaged_one_says_nothing() {
        let noted = past(7, 5, &[B]);
        let hex: String = noted.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = ["01000000", "0700000000000000", "0500000000000000", "01000000", &"02".repeat(16)].concat();
        assert_eq!(hex[..80], golden);
        let longer = [noted.encode(), vec![9; 20]].concat();
        assert_eq!(Past::decode(&longer), Some(noted.clone()));
        let mut damaged = noted.encode();
        damaged[5] ^= 1;
        assert_eq!((Past::decode(&damaged), Past::decode(&damaged[..30])), (None, None));
    }

    #[test] // R2, R3
    fn a_brick_knows_when_it_was_in_sync_last_and_with_whom() {
        let dir = tempfile::tempdir().unwrap();
        let after = |set: &SetMap| (note(dir.path(), set, B).unwrap(), Past::read(dir.path()).unwrap().unwrap());
        assert_eq!(after(&set(4, &[A, B])), (true, past(4, 4, &[A, B])));
        assert_eq!(after(&set(5, &[A])), (true, past(5, 4, &[A, B])));
        let catching_up = SetMap { catching_up: vec![A], ..set(6, &[B]) };
        assert_eq!(after(&catching_up), (true, past(6, 6, &[A, B])));
        assert_eq!(after(&set(6, &[B])), (true, past(6, 6, &[A, B])), "an older map of the epoch");
        assert_eq!(after(&set(7, &[B])), (true, past(7, 7, &[B])));
        assert_eq!(after(&set(5, &[A, B])), (false, past(7, 7, &[B])));
    }
}
