//! Whether what lies at a brick's path is that brick (R7), and how one starts again empty where its former contents lie.
//!
//! | at the path | what happens |
//! |---|---|
//! | the brick | it is served |
//! | nothing, or no `.brickfs` | its disk may not be mounted: nothing is made, it is looked at again |
//! | another brick, or this one with a lower incarnation | a stranger: it is left as it is |
//! | this one with a lower incarnation, which an operator has given up (`SetMap::fresh`) | it starts again empty |
//!
//! What it had is set aside, not deleted, so that a wrong word can be taken back by hand. Each step may be cut short and is
//! then gone on with:
//!
//! ```text
//! .brickfs-next-<brick>, whole, `format` last ─▶ everything into its `former` ─▶ `.brickfs` too ─▶ it becomes `.brickfs`
//! ```

use crate::format::{BrickIdentity, DOT_DIR, make_dot_dir, mark_root, read_identity, seal, write_format};
use crate::fs::{self, File, anchors};
use crate::images::swap;
use anyhow::{Context as _, bail};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::BrickId;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// Where the former contents of a brick are, below its `.brickfs`.
pub const FORMER_DIR: &str = "former";

/// Why a brick is not served after its path has changed under it.
pub const DISPLACED: &str = "its path no longer leads to the directory that was opened, which has been covered by another \
                             mount, unmounted or renamed: is its disk mounted?";

/// What `.brickfs` will be. No user's file is in the way: those are moved, or it is of this brick.
fn next_dir(brick_dir: &Path, brick: BrickId) -> PathBuf {
    brick_dir.join(format!("{DOT_DIR}-next-{brick}"))
}

fn exists(path: &Path) -> anyhow::Result<bool> {
    fs::exists(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Makes sure that the brick which the map names lies at its path. `missed_restore` is the number of the last restore that
/// has left out a brick of the volume.
pub fn find_brick(
    map: &VolumeMap,
    set: &SetMap,
    member: &MemberMap,
    missed_restore: Option<u64>,
    now: Timestamp,
) -> anyhow::Result<()> {
    anchors::bypass(Path::new(&member.path), || find_at_path(map, set, member, missed_restore, now))
}

fn find_at_path(
    map: &VolumeMap,
    set: &SetMap,
    member: &MemberMap,
    missed_restore: Option<u64>,
    now: Timestamp,
) -> anyhow::Result<()> {
    let path = Path::new(&member.path);
    let expected = BrickIdentity::of(map, set, member);
    let is_given_up = set.fresh.contains(&member.brick);
    if let Some(restore) = missed_restore.filter(|_| is_given_up) {
        swap::empty_if_missed(path, &expected, restore, now)
            .context("cannot set aside the contents from before a restore")?;
    }
    if let Err(error) = swap::run_if_due(path, &expected, is_given_up) {
        // On a disk that cannot be read, the search for restored contents fails although there are none.
        read_identity(path)?;
        return Err(error.context("cannot put the restored contents in place"));
    }
    if is_given_up && exists(&next_dir(path, member.brick).join("format"))? {
        return renew(path, &expected, now);
    }
    // A brick of a set with copies need not stay away.
    let hint = match set.members.len() {
        1 => String::new(),
        _ => format!(
            "; only if a new disk is mounted there, refill it from the other replicas with 'brickctl volume \
             reset-brick {} {}:{}'",
            map.name, member.node_name, member.path
        ),
    };
    let (shown, found) = (path.display(), read_identity(path)?);
    if found.as_ref().is_none_or(|found| found.brick != member.brick) && anchors::is_displaced(path) {
        bail!("{DISPLACED} Nothing was written to what is there now{hint}");
    }
    let Some(found) = found else {
        bail!("{shown} has no {DOT_DIR}: is its disk mounted? Nothing was written to it{hint}");
    };
    if found.brick == member.brick && found.volume != map.id {
        bail!(
            "{shown} and the cluster state are from different sides of a 'snapshot restore': restore a cluster backup from after it, or mount the right disk"
        );
    }
    if !found.is_of_brick(&expected) {
        bail!(
            "{shown} is brick {} of volume {}, expected brick {}{hint}",
            found.brick,
            found.volume_name,
            member.brick
        );
    }
    match found.incarnation {
        same if same == member.incarnation => Ok(()),
        former if former < member.incarnation && is_given_up => renew(path, &expected, now),
        former => bail!(
            "{shown} is an earlier disk of this brick, or was prepared for a reset that did not finish \
             (incarnation {former}, expected {}): mount the right disk{hint}",
            member.incarnation
        ),
    }
}

/// Sets aside what a brick has, and makes it empty, under this identity.
fn renew(brick_dir: &Path, identity: &BrickIdentity, made: Timestamp) -> anyhow::Result<()> {
    let (dot, next) = (brick_dir.join(DOT_DIR), next_dir(brick_dir, identity.brick));
    if !exists(&next.join("format"))? {
        // Nothing is moved before it is whole.
        if exists(&next)? {
            fs::remove_tree(&next)?;
        }
        make_dot_dir(&next)?;
    }
    write_format(&next, identity)?;
    File::open(brick_dir)?.sync_all()?;
    let former = next.join(FORMER_DIR);
    match fs::create_dir(&former) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error.into()),
        _ => {}
    }
    let entries: Result<Vec<_>, _> = fs::entries(File::open(brick_dir)?)?.collect();
    let names = entries?.into_iter().map(|entry| OsString::from_vec(entry.name));
    for name in names.filter(|name| name != DOT_DIR && Some(name.as_os_str()) != next.file_name()) {
        fs::rename(brick_dir.join(&name), former.join(name))?;
    }
    if exists(&dot)? {
        fs::rename(&dot, former.join(DOT_DIR))?;
    }
    // Fragments never change and are verified, so they stay. Other bricks may need them to rebuild theirs.
    let fragments = former.join(crate::fragments::FRAGMENTS_DIR);
    if exists(&fragments)? {
        fs::rename(&fragments, next.join("fragments"))?;
    }
    mark_root(brick_dir, identity, made)?;
    fs::rename(&next, &dot).with_context(|| format!("cannot make {}", dot.display()))?;
    if exists(&brick_dir.join(crate::fragments::FRAGMENTS_DIR))? {
        crate::format::note_fragments(brick_dir)?;
    }
    let former = dot.join(FORMER_DIR);
    tracing::warn!(former = %former.display(), "the brick was reset; its previous contents were set aside: delete them when they are no longer needed");
    seal(brick_dir, made)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::initialise;
    use brickfs_common::ids::{ClusterId, NodeId, SetId, VolumeId};
    use brickfs_common::layout::generation::Layout;
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs;

    const BRICK: BrickId = BrickId([3; 16]);

    /// A set of two with this brick at a path, whose disk is the so-manieth.
    fn map(path: &Path, incarnation: u64, is_given_up: bool) -> VolumeMap {
        let member = |id: u8| MemberMap {
            brick: BrickId([id; 16]),
            incarnation,
            node: NodeId([id; 16]),
            node_name: format!("n{id}"),
            path: path.display().to_string(),
        };
        let mut set = SetMap::first(SetId(0), vec![member(2), member(3)]);
        if is_given_up {
            (set.in_sync, set.fresh) = (vec![BrickId([2; 16])], BTreeSet::from([BRICK]));
        }
        VolumeMap {
            cluster: ClusterId([1; 16]),
            id: VolumeId([2; 16]),
            name: "demo".into(),
            root_home: SetId(0),
            sets: vec![set],
            layout: Layout::first(&[1]),
            options: BTreeMap::new(),
            elastic: None,
            stripes: None,
        }
    }

    fn find(map: &VolumeMap) -> Result<(), String> {
        let set = &map.sets[0];
        find_brick(map, set, set.member(BRICK).unwrap(), None, Timestamp::default())
            .map_err(|error| format!("{error:#}"))
    }

    fn make(map: &VolumeMap) {
        let (set, path) = (&map.sets[0], &map.sets[0].members[1].path);
        initialise(Path::new(path), &BrickIdentity::of(map, set, set.member(BRICK).unwrap()), Timestamp::default())
            .unwrap();
    }

    #[test] // R7
    fn what_is_no_brick_of_the_map_is_left_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("b");
        assert!(find(&map(&path, 1, false)).unwrap_err().contains("is its disk mounted"));
        fs::create_dir(&path).unwrap();
        for is_given_up in [false, true] {
            let error = find(&map(&path, 2, is_given_up)).unwrap_err();
            assert!(error.contains("Nothing was written to it") && error.contains("reset-brick demo n3:"), "{error}");
        }
        assert_eq!(fs::read_dir(&path).unwrap().count(), 0);
        make(&map(&path, 1, false));
        fs::write(path.join("file"), "data").unwrap();
        find(&map(&path, 1, false)).unwrap();
        assert!(find(&map(&path, 2, false)).unwrap_err().contains("incarnation 1, expected 2"));
        let other = VolumeMap { id: VolumeId([9; 16]), ..map(&path, 2, true) };
        assert!(find(&other).unwrap_err().contains("different sides of a 'snapshot restore'"));
        assert_eq!(fs::read(path.join("file")).unwrap(), b"data");
    }

    #[test] // R7, PROTOCOL 23
    fn what_an_operator_has_given_up_is_set_aside_wherever_that_was_cut_short() {
        let names = |dir: &Path| -> BTreeSet<String> {
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
        };
        for cut in 0..5 {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("b");
            fs::create_dir(&path).unwrap();
            make(&map(&path, 1, false));
            fs::write(path.join("file"), "data").unwrap();
            fs::create_dir(path.join("dir")).unwrap();
            let renewed = map(&path, 2, true);
            let next = next_dir(&path, BRICK);
            match cut {
                0 => {}
                1 => fs::create_dir(&next).unwrap(),
                _ => {
                    let identity = BrickIdentity::of(&renewed, &renewed.sets[0], &renewed.sets[0].members[1]);
                    make_dot_dir(&next).unwrap();
                    write_format(&next, &identity).unwrap();
                }
            }
            if cut >= 3 {
                fs::create_dir(next.join(FORMER_DIR)).unwrap();
                fs::rename(path.join("file"), next.join(FORMER_DIR).join("file")).unwrap();
            }
            if cut == 4 {
                fs::rename(path.join(DOT_DIR), next.join(FORMER_DIR).join(DOT_DIR)).unwrap();
            }
            find(&renewed).unwrap();
            assert_eq!(names(&path), [DOT_DIR.to_owned()].into(), "cut {cut}");
            let former = path.join(DOT_DIR).join(FORMER_DIR);
            assert_eq!(names(&former), [DOT_DIR, "dir", "file"].map(str::to_owned).into());
            assert_eq!(read_identity(&path).unwrap().unwrap().incarnation, 2);
            find(&renewed).unwrap();
            assert_eq!(fs::read(former.join("file")).unwrap(), b"data");
        }
    }

    /// A link that leads to itself cannot be read, whoever runs the test.
    fn make_unreadable(path: &Path) {
        std::os::unix::fs::symlink(path.file_name().unwrap(), path).unwrap();
    }

    #[test]
    fn an_interrupted_reset_that_cannot_be_read_keeps_what_it_has_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        make(&map(dir.path(), 1, false));
        let next = next_dir(dir.path(), BRICK);
        fs::create_dir_all(next.join(FORMER_DIR)).unwrap();
        fs::write(next.join(FORMER_DIR).join("file"), "data").unwrap();
        make_unreadable(&next.join("format"));
        assert!(find(&map(dir.path(), 2, true)).unwrap_err().contains("cannot read"));
        assert_eq!(fs::read(next.join(FORMER_DIR).join("file")).unwrap(), b"data");
    }

    #[test]
    fn a_restored_copy_that_cannot_be_read_is_reported_and_does_not_prevent_a_reset() {
        let dir = tempfile::tempdir().unwrap();
        make(&map(dir.path(), 1, false));
        let copy = crate::images::path_of(dir.path(), 7).join(DOT_DIR);
        fs::create_dir_all(&copy).unwrap();
        make_unreadable(&copy.join("restored"));
        let error = find(&VolumeMap { id: VolumeId([9; 16]), ..map(dir.path(), 2, false) }).unwrap_err();
        assert!(error.contains("cannot read") && error.contains("snapshots/7"), "{error}");
        find(&map(dir.path(), 2, true)).unwrap();
    }
}
