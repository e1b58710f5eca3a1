//! What GlusterFS keeps on a brick and in glusterd's directory, as far as an adoption has to know it.

use super::findings::{Findings, Problem};
use super::gluster_options::{self, is_off};
use super::shards;
use super::tree::{Object, has_entry, is_empty_dir};
use crate::fs;
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::Gfid;
use rustix::fs::AtFlags;
use rustix::io::Result;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The directory in a brick's root with a hard link to every file.
pub const OWN_DIR: &str = ".glusterfs";
/// Begins the name of a directory in the root, where heals park renamed directories.
const PARKING_PREFIX: &[u8] = b".glusterfs-anonymous-inode-";
const GLUSTERD_DIR: &str = "/var/lib/glusterd";
const VOLUME_ID_XATTR: &[u8] = b"trusted.glusterfs.volume-id";
const GFID_XATTR: &[u8] = b"trusted.gfid";
const TIMES_XATTR: &[u8] = b"trusted.glusterfs.mdata";
const XATTR_PREFIXES: [&[u8]; 5] =
    [b"trusted.glusterfs.", b"trusted.afr.", b"trusted.gfid2path.", b"trusted.pgfid.", b"trusted.bit-rot."];
/// The volume ID of an adopted brick. GlusterFS refuses a brick with a wrong ID, whereas `start force` restores a missing one.
const ADOPTED_ID: &[u8; 16] = b"adopted: BrickFS";

/// What is known of a brick's volume.
#[derive(Clone, Copy)]
pub struct Volume {
    pub id: Option<[u8; 16]>,
    pub has_one_set: bool,
    /// Its mounts have shown the times from an attribute, instead of those of the brick's files.
    pub has_mdata: bool,
    pub may_have_arbiters: bool,
    pub is_sharding_off: bool,
}

/// The times that GlusterFS shows for an object.
pub struct Times {
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
}

/// The ID of the volume that a directory is a brick of.
pub fn volume_id(dir: &Object<'_>) -> Result<Option<Vec<u8>>> {
    Ok(dir.xattr(VOLUME_ID_XATTR)?.filter(|id| id != ADOPTED_ID))
}

/// Checks the volume of a brick. `earlier` is the ID that `lock_out` has replaced. `None` if the directory is no brick.
pub fn check_volume(
    path: &Path,
    root: &Object<'_>,
    earlier: Option<[u8; 16]>,
    findings: &mut Findings,
) -> Result<Option<Volume>> {
    let id = volume_id(root)?.and_then(|id| id.try_into().ok()).or(earlier);
    // Operators remove the ID to reuse a brick.
    if id.is_none() && !has_entry(root.dir, &format!("{OWN_DIR}/."))? {
        return Ok(None);
    }
    findings.note("only other replicas know whether this brick is stale, and they are the only way back to GlusterFS");
    let Some((dir, info)) = id.and_then(find_volume) else {
        findings.add(Problem::GlusterUnknown);
        return Ok(Some(Volume {
            id,
            has_mdata: true,
            may_have_arbiters: true,
            has_one_set: false,
            is_sharding_off: false,
        }));
    };
    let number = |key: &str| info.get(key).and_then(|value| value.parse::<u32>().ok()).unwrap_or(0);
    if number("status") == 1 {
        findings.add(Problem::GlusterStarted);
    }
    let has_one_set = number("count") <= number("replica_count").max(number("disperse_count")).max(1);
    if !has_one_set {
        findings.add(Problem::Distributed);
    }
    if number("disperse_count") > 0 {
        findings.add(Problem::Dispersed);
    }
    let may_have_arbiters = number("arbiter_count") > 0;
    // The arbiter is the third brick of its set.
    if may_have_arbiters && info.get("brick-2").is_some_and(|brick| is_local_at(&dir.join("bricks").join(brick), path))
    {
        findings.add(Problem::Arbiter);
    }
    gluster_options::report(&info, findings);
    let has_mdata = !info.get("features.ctime").is_some_and(|value| is_off(value));
    let is_sharding_off = info.get("features.shard").is_none_or(|value| is_off(value));
    Ok(Some(Volume { id, has_mdata, may_have_arbiters, has_one_set, is_sharding_off }))
}

/// The keys and values in one of glusterd's files; none if it cannot be read.
fn read_settings(file: &Path) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// glusterd's directory for the volume with this ID, and its `info` file.
fn find_volume(id: [u8; 16]) -> Option<(PathBuf, BTreeMap<String, String>)> {
    std::fs::read_dir(Path::new(GLUSTERD_DIR).join("vols")).ok()?.flatten().find_map(|volume| {
        let info = read_settings(&volume.path().join("info"));
        (info.get("volume-id")?.replace('-', "") == Gfid(id).hex()).then(|| (volume.path(), info))
    })
}

/// Whether glusterd's file about a brick names this machine and this directory.
fn is_local_at(file: &Path, path: &Path) -> bool {
    let (brick, node) = (read_settings(file), read_settings(&Path::new(GLUSTERD_DIR).join("glusterd.info")));
    let is_local = brick.get("uuid").is_some_and(|uuid| node.get("UUID") == Some(uuid));
    is_local && brick.get("path").is_some_and(|stored| std::fs::canonicalize(stored).is_ok_and(|stored| stored == path))
}

/// The obstacle that an extended attribute reveals, if any.
pub fn problem_of(name: &[u8], value: &[u8]) -> Option<Problem> {
    const WHOLE_RANGE: [u8; 8] = [0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff];
    match name {
        b"trusted.glusterfs.dht" if !value.ends_with(&WHOLE_RANGE) => Some(Problem::Distributed),
        b"trusted.glusterfs.dht.linkto" => Some(Problem::LinkFile),
        b"trusted.bit-rot.bad-file" => Some(Problem::KnownBad),
        b"trusted.reten_state" => Some(Problem::WriteProtected),
        _ if name.starts_with(b"trusted.ec.") => Some(Problem::Dispersed),
        _ if name.starts_with(b"trusted.glusterfs.shard.") => Some(Problem::Sharded),
        _ if name.starts_with(b"trusted.afr.") && value.iter().any(|byte| *byte != 0) => Some(Problem::PendingHeal),
        _ => None,
    }
}

/// Whether a directory with this attribute has a quota.
pub fn is_quota_limit(name: &[u8]) -> bool {
    name.starts_with(b"trusted.glusterfs.quota.limit-")
}

/// Whether an adoption removes this attribute.
pub fn is_own_xattr(name: &[u8]) -> bool {
    name == GFID_XATTR || name != VOLUME_ID_XATTR && XATTR_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// The path from the brick's root at which GlusterFS has its link to a file.
pub fn link_of(file: &Object<'_>) -> Result<Option<String>> {
    let gfid = file.xattr(GFID_XATTR)?.and_then(|gfid| Gfid::from_slice(&gfid));
    Ok(gfid.map(|gfid| gfid.hex()).map(|hex| {
        let uuid = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");
        format!("{OWN_DIR}/{}/{}/{uuid}", &hex[..2], &hex[2..4])
    }))
}

/// The attribute has a version (1 byte), flags (8), and the seconds and nanoseconds of each time (8 each, big-endian).
pub fn times_of(object: &Object<'_>) -> Result<Option<Times>> {
    let value = object.xattr(TIMES_XATTR)?.unwrap_or_default();
    let number = |at: usize| Some(i64::from_be_bytes(*value.get(at..)?.first_chunk()?));
    let time = |at: usize| {
        let nsec = u32::try_from(number(at + 8)?).ok().filter(|nsec| *nsec < 1_000_000_000)?;
        Some(Timestamp { sec: number(at)?, nsec })
    };
    let times = || Some(Times { ctime: time(9)?, mtime: time(25)?, atime: time(41)? });
    Ok(times())
}

/// Makes GlusterFS refuse the brick, and removes its empty directories for shards and parked directories.
pub fn lock_out(root: &Object<'_>) -> Result<()> {
    root.set_xattr(VOLUME_ID_XATTR, ADOPTED_ID)?;
    shards::remove_empty_dir(root)?;
    for entry in fs::entries(root.open()?)? {
        let name = entry?.name;
        if name.starts_with(PARKING_PREFIX) && is_empty_dir(root.dir, &name)? {
            fs::unlinkat(root.dir, name, AtFlags::REMOVEDIR)?;
        }
    }
    Ok(())
}
