//! `.brickfs/format`: what makes a directory a brick, and of whom. JSON in one file, written last when a
//! brick is made; a later version or an unknown feature is refused and nothing is written.

use crate::fs::anchors::Anchor;
use crate::fs::{self, File};
use crate::log::EffectLog;
use anyhow::{Context as _, bail};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, ClusterId, Gfid, SetId, VolumeId};
use brickfs_records::meta::{META_XATTR, Meta, Position};
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Version of the brick's format that this build writes and reads.
pub const FORMAT_VERSION: u32 = 1;
/// The directory of ours at a brick's root.
pub const DOT_DIR: &str = ".brickfs";

/// Whose brick a directory is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BrickIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The volume.
    pub volume: VolumeId,
    /// The volume's name when the brick was made.
    pub volume_name: String,
    /// The brick.
    pub brick: BrickId,
    /// Counts the disks that this brick has had (R7).
    pub incarnation: u64,
    /// Its set within the volume.
    pub set: SetId,
    /// Whether the root directory's inode lives here.
    pub is_root_home: bool,
}

impl BrickIdentity {
    /// What the map says of one of its bricks.
    pub fn of(map: &VolumeMap, set: &SetMap, member: &MemberMap) -> BrickIdentity {
        BrickIdentity {
            cluster: map.cluster,
            volume: map.id,
            volume_name: map.name.clone(),
            brick: member.brick,
            incarnation: member.incarnation,
            set: set.id,
            is_root_home: map.root_home == set.id,
        }
    }

    /// Whether both are of one brick, whatever disk it has or had. Volumes may have had another name.
    pub fn is_of_brick(&self, other: &BrickIdentity) -> bool {
        let (incarnation, volume_name) = (self.incarnation, self.volume_name.clone());
        // The root directory gets another home when its set is removed.
        *self == BrickIdentity { incarnation, volume_name, is_root_home: self.is_root_home, ..other.clone() }
    }
}

#[derive(Serialize, Deserialize)]
struct FormatFile {
    version: u32,
    features: Vec<String>,
    /// The newest layout that the brick was served under, once the volume has been resized.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    layout: Option<NotedLayout>,
    #[serde(flatten)]
    identity: BrickIdentity,
}

/// The feature of a brick whose log and records may have handovers in them.
const ELASTIC: &str = "elastic";
/// The feature of a brick whose objects may have compact metadata (`Meta::encode_compact`). Every new brick has it.
const COMPACT_META: &str = "compact-meta";
/// The feature of a brick whose orphans may be parts of striped files, which must not be deleted.
const STRIPES: &str = "stripes";
/// The feature of a brick that has been served at cluster version 7, and so may have its steps and records.
const CLUSTER_7: &str = "cluster-7";
/// The cluster has reached version 8, so the brick may hold what release 0.3.0 cannot read or keep up to date.
const CLUSTER_8: &str = "cluster-8";
/// The same for version 9 and release 0.4.0.
const CLUSTER_9: &str = "cluster-9";
/// The feature of a brick that has stored a fragment. Its files may have holes in place of coded rows.
const FRAGMENTS: &str = "fragments";
/// The features that this release supports.
const KNOWN: [&str; 7] = [ELASTIC, COMPACT_META, STRIPES, CLUSTER_7, CLUSTER_8, CLUSTER_9, FRAGMENTS];

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct NotedLayout {
    generation: u64,
    /// Of the slots' owners and the removed sets. Maps with one digest find the same files.
    digest: u32,
}

/// Marks the brick of a resized or striped volume, so that releases which cannot read its log refuse it. Refuses a map from before
/// a layout change, such as that of an old backup, under which files would be missing.
pub fn note_layout(brick_dir: &Path, map: &VolumeMap) -> anyhow::Result<()> {
    let dot = brick_dir.join(DOT_DIR);
    let (mut file, _lock) = read_for_update(&dot)?;
    let retired: Vec<SetId> = map.sets.iter().filter(|set| set.is_retired()).map(|set| set.id).collect();
    let digest = crc32c::crc32c(&postcard::to_vec(&(&map.layout.runs, retired, map.has_moves()))?);
    let layout = NotedLayout { generation: map.layout.generation, digest };
    match file.layout {
        Some(noted) if noted.digest == digest => return Ok(()),
        Some(noted) if noted.generation > layout.generation => bail!(
            "{} was in use after an add-brick, rebalance or remove-brick that this cluster state does not have: restore a newer backup",
            brick_dir.display()
        ),
        None if map.elastic.is_none() && map.stripes.is_none() => return Ok(()),
        Some(_) | None => {}
    }
    file.layout = Some(layout);
    for feature in std::iter::once(ELASTIC).chain(map.stripes.map(|_| STRIPES)) {
        if !file.features.iter().any(|known| known == feature) {
            file.features.push(feature.to_owned());
        }
    }
    write_file(&dot, &file)?;
    Ok(File::open(&dot)?.sync_all()?)
}

/// Marks a brick so that releases before 0.3.0 refuse it, even with a cluster state that was restored from their time.
pub fn note_cluster_7(brick_dir: &Path) -> anyhow::Result<()> {
    note_feature(brick_dir, CLUSTER_7)
}

/// Marks the brick so that releases before 0.4.0 refuse it.
pub fn note_cluster_8(brick_dir: &Path) -> anyhow::Result<()> {
    note_feature(brick_dir, CLUSTER_8)
}

/// Marks the brick so that releases before 0.5.0 refuse it.
pub fn note_cluster_9(brick_dir: &Path) -> anyhow::Result<()> {
    note_feature(brick_dir, CLUSTER_9)
}

/// Marks the brick so that releases without erasure coding refuse it, instead of serving coded rows as holes.
pub fn note_fragments(brick_dir: &Path) -> anyhow::Result<()> {
    note_feature(brick_dir, FRAGMENTS)
}

fn note_feature(brick_dir: &Path, feature: &str) -> anyhow::Result<()> {
    let dot = brick_dir.join(DOT_DIR);
    let (mut file, _lock) = read_for_update(&dot)?;
    if file.features.iter().any(|known| known == feature) {
        return Ok(());
    }
    file.features.push(feature.to_owned());
    write_file(&dot, &file)?;
    Ok(File::open(&dot)?.sync_all()?)
}

/// Reads `format` under a lock that keeps other updates out. The lock is on `log`, because an update replaces the file.
fn read_for_update(dot: &Path) -> anyhow::Result<(FormatFile, File)> {
    let lock = File::open(dot.join("log")).with_context(|| format!("cannot open {}/log", dot.display()))?;
    lock.lock()?;
    Ok((serde_json::from_slice(&fs::read(dot.join("format"))?)?, lock))
}

/// What a brick's format file says about the forms that the brick may use.
#[derive(Clone, Copy, Default)]
pub struct Features {
    /// It allows compact metadata.
    pub has_compact_meta: bool,
    /// `note_cluster_7` has marked the brick.
    pub has_cluster_7: bool,
    /// `note_cluster_8` has marked it.
    pub has_cluster_8: bool,
    /// `note_cluster_9` has marked it.
    pub has_cluster_9: bool,
    /// It belongs to a striped volume.
    pub has_stripes: bool,
    /// `note_fragments` has marked it.
    pub has_fragments: bool,
}

impl Features {
    /// Reads the features. A directory that has no format file yet has none.
    pub fn read(brick_dir: &Path) -> std::io::Result<Features> {
        let file: FormatFile = match fs::read(brick_dir.join(DOT_DIR).join("format")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Features::default()),
            text => serde_json::from_slice(&text?)?,
        };
        let has = |feature: &str| file.features.iter().any(|name| name == feature);
        Ok(Features {
            has_compact_meta: has(COMPACT_META),
            has_cluster_7: has(CLUSTER_7),
            has_cluster_8: has(CLUSTER_8),
            has_cluster_9: has(CLUSTER_9),
            has_stripes: has(STRIPES),
            has_fragments: has(FRAGMENTS),
        })
    }
}

/// Whether the format file can be read, and `note_cluster_9` has marked it.
pub fn has_cluster_9(brick_dir: &Path) -> bool {
    Features::read(brick_dir).is_ok_and(|features| features.has_cluster_9)
}

/// Makes `brick_dir`, an empty directory, a brick.
pub fn initialise(brick_dir: &Path, identity: &BrickIdentity, made: Timestamp) -> anyhow::Result<()> {
    let dot = brick_dir.join(DOT_DIR);
    make_dot_dir(&dot)?;
    mark_root(brick_dir, identity, made)?;
    write_format(&dot, identity)?;
    seal(brick_dir, made)
}

/// Makes the directory of ours, without its `format`.
pub fn make_dot_dir(dot: &Path) -> anyhow::Result<()> {
    fs::create_dir(dot).with_context(|| format!("cannot make {}", dot.display()))?;
    // New files are created below it, and must not inherit a default ACL from the brick's directory.
    for acl in ["system.posix_acl_default", "system.posix_acl_access"] {
        match fs::lremovexattr(dot, acl) {
            Ok(()) | Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => {}
            Err(error) => return Err(error).with_context(|| format!("cannot remove the ACL of {}", dot.display())),
        }
    }
    fs::chmod(dot, Mode::from_raw_mode(0o700))?;
    for name in ["handles", "orphans", "limbo", "claims", "tmp", "pending", "commits", "parked", "clients"] {
        fs::create_dir(dot.join(name))?;
    }
    crate::requirements::check(&dot.join("tmp"))?;
    EffectLog::create(&dot.join("log"))
}

/// Makes the brick's directory the volume's root.
pub fn mark_root(brick_dir: &Path, identity: &BrickIdentity, made: Timestamp) -> anyhow::Result<()> {
    let meta = Meta {
        gfid: Gfid::ROOT,
        kind: Kind::Directory,
        flags: 0,
        project: 0,
        btime: made,
        ctime: made,
        position: Position::default(),
        rdev: 0,
        home: if identity.is_root_home { identity.set } else { SetId(u16::MAX) },
        subdirs: 0,
        spread: Vec::new(),
    };
    fs::lsetxattr(brick_dir.join("."), META_XATTR, &meta.encode()).with_context(|| {
        format!(
            "{}: the file system does not support trusted.* extended attributes; use ext4, xfs, btrfs or tmpfs",
            brick_dir.display()
        )
    })?;
    fs::chmod(brick_dir, Mode::from_raw_mode(0o755))?;
    Ok(())
}

/// Writes whose brick it is, whole or not at all.
pub fn write_format(dot: &Path, identity: &BrickIdentity) -> anyhow::Result<()> {
    let features = vec![COMPACT_META.to_owned()];
    write_file(dot, &FormatFile { version: FORMAT_VERSION, features, layout: None, identity: identity.clone() })
}

fn write_file(dot: &Path, file: &FormatFile) -> anyhow::Result<()> {
    let tmp = dot.join("format.tmp");
    let out = File::create(&tmp)?;
    out.write_all_at(&serde_json::to_vec_pretty(file)?, 0)?;
    out.sync_all()?;
    fs::rename(&tmp, dot.join("format"))?;
    Ok(())
}

/// The last thing that is done to a new brick: it is on the disk when this returns.
pub fn seal(brick_dir: &Path, made: Timestamp) -> anyhow::Result<()> {
    let dir = File::open(brick_dir)?;
    let mtime = rustix::fs::Timespec { tv_sec: made.sec, tv_nsec: i64::from(made.nsec) };
    let omit = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT as _ };
    let times = rustix::fs::Timestamps { last_access: omit, last_modification: mtime };
    fs::futimens(&dir, &times)?;
    fs::flush_file_system(&dir).context("cannot flush the new brick")?;
    Ok(())
}

/// Whose brick `brick_dir` is; `None` if it has no `.brickfs`.
pub fn read_identity(brick_dir: &Path) -> anyhow::Result<Option<BrickIdentity>> {
    let dot = brick_dir.join(DOT_DIR);
    if !fs::exists(&dot).with_context(|| format!("cannot read the directory {}", brick_dir.display()))? {
        return Ok(None);
    }
    let path = dot.join("format");
    let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    parse_identity(brick_dir, &text).map(Some)
}

/// Anchors a brick's path, unless another directory is there.
pub fn anchor(brick_dir: &Path, brick: BrickId) -> anyhow::Result<Anchor> {
    let path = brick_dir.to_owned();
    let read = move |dir: &File| {
        let file = fs::openat(dir, format!("{DOT_DIR}/format"), OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
        parse_identity(&path, &file.read_all()?)
    };
    // A directory whose identity cannot be read is refused like any other.
    Anchor::new(brick_dir, move |dir| read(dir).is_ok_and(|found| found.brick == brick))
        .with_context(|| format!("cannot open {}", brick_dir.display()))
}

/// Whose brick a directory is by the text of its `format`.
pub fn parse_identity(brick_dir: &Path, text: &[u8]) -> anyhow::Result<BrickIdentity> {
    let damaged = || format!("{} is damaged", brick_dir.join(DOT_DIR).join("format").display());
    let value: serde_json::Value = serde_json::from_slice(text).with_context(damaged)?;
    let version = value.get("version").and_then(serde_json::Value::as_u64).unwrap_or(0);
    if version != u64::from(FORMAT_VERSION) {
        bail!("{} has format version {version}, this brickd reads version {FORMAT_VERSION}", brick_dir.display());
    }
    let file: FormatFile = serde_json::from_value(value).with_context(damaged)?;
    if let Some(feature) = file.features.iter().find(|feature| !KNOWN.contains(&feature.as_str())) {
        bail!("{} needs the feature '{feature}', which this brickd does not support", brick_dir.display());
    }
    Ok(file.identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> BrickIdentity {
        BrickIdentity {
            cluster: ClusterId([1; 16]),
            volume: VolumeId([2; 16]),
            volume_name: "demo".into(),
            brick: BrickId([3; 16]),
            incarnation: 1,
            set: SetId(0),
            is_root_home: true,
        }
    }

    const GOLDEN: &str = r#"{
  "version": 1,
  "features": [
    "compact-meta"
  ],
  "cluster": "01010101-0101-0101-0101-010101010101",
  "volume": "02020202-0202-0202-0202-020202020202",
  "volume_name": "demo",
  "brick": "03030303-0303-0303-0303-030303030303",
  "incarnation": 1,
  "set": 0,
  "is_root_home": true
}"#;

    #[test]
    fn a_brick_knows_whose_it_is_and_a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_identity(dir.path()).unwrap(), None);
        initialise(dir.path(), &identity(), Timestamp::default()).unwrap();
        assert_eq!(read_identity(dir.path()).unwrap(), Some(identity()));
        let path = dir.path().join(".brickfs/format");
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text, GOLDEN);
        std::fs::write(&path, text.replace("\"version\": 1", "\"version\": 2")).unwrap();
        let error = read_identity(dir.path()).unwrap_err().to_string();
        assert!(error.contains("version 2") && error.contains("version 1"), "{error}");
        std::fs::write(&path, text.replace("compact-meta", "x")).unwrap();
        assert!(read_identity(dir.path()).unwrap_err().to_string().contains("feature 'x'"));
    }
}
