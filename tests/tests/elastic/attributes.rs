//! A move changes nothing that a program can see: inode numbers, times, owners, xattrs, ACLs, links and holes.

use crate::pool::{Pool, moved};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::needs::{MOUNT, Need, is_soak};
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree, xattrs_of};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::Path;

/// Names in each group that are not directories.
const NAMES: usize = 9;
const PAST: i64 = 1_100_000_000;
/// Under relatime no read updates an access time that lies in the future, so the snapshots do not disturb it.
const FUTURE: i64 = 4_000_000_000;
const SPARSE_BYTES: u64 = 2 << 20;

/// An ACL in the kernel's xattr format that also gives `user` read access.
fn acl(user: u32) -> Vec<u8> {
    let entries =
        [(0x01u16, 7u16, u32::MAX), (0x02, 4, user), (0x04, 5, u32::MAX), (0x10, 5, u32::MAX), (0x20, 0, u32::MAX)];
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes().into_iter().chain(permissions.to_le_bytes()).chain(id.to_le_bytes()));
    }
    bytes
}

fn set_xattr(path: &Path, name: &str, value: &[u8]) -> anyhow::Result<()> {
    rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).at(path)
}

fn set_times(path: &Path, accessed: i64, number: u32) -> anyhow::Result<()> {
    let time = |tv_sec| Timespec { tv_sec, tv_nsec: i64::from(123_456_000 + number) };
    let times = Timestamps { last_access: time(accessed), last_modification: time(PAST) };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).at(path)
}

fn make_group(root: &Path, number: u32) -> anyhow::Result<()> {
    let dir = root.join(format!("group-{number}"));
    let at = |name: &str| dir.join(name);
    fs::create_dir_all(at("sub/empty")).at(&dir)?;
    fs::write(at("plain"), format!("{number}").repeat(30_000)).at(&dir)?;
    fs::write(at("setuid"), "").at(&dir)?;
    let sparse = File::create(at("sparse")).at(&dir)?;
    sparse.write_all_at(b"island", SPARSE_BYTES / 2).at(&dir)?;
    sparse.set_len(SPARSE_BYTES).at(&dir)?;
    drop(sparse);
    fs::write(at("linked"), "three names").at(&dir)?;
    fs::hard_link(at("linked"), at("sub/second")).at(&dir)?;
    fs::hard_link(at("linked"), root.join(format!("third-{number}"))).at(&dir)?;
    symlink("plain", at("symlink")).at(&dir)?;
    rustix::fs::mknodat(CWD, at("fifo"), FileType::Fifo, Mode::from(0o640), 0).at(&dir)?;
    rustix::fs::mknodat(CWD, at("device"), FileType::CharacterDevice, Mode::from(0o600), 0x103).at(&dir)?;
    for name in ["plain", "linked", "sub"] {
        set_xattr(&at(name), "user.colour", format!("colour {number}").as_bytes())?;
        set_xattr(&at(name), "trusted.binary", &[0, 255, 0])?;
        set_xattr(&at(name), "system.posix_acl_access", &acl(2000 + number))?;
    }
    set_xattr(&at("sub"), "system.posix_acl_default", &acl(3000 + number))?;
    for (index, name) in (0..).zip(["plain", "setuid", "sparse", "linked", "symlink", "fifo", "device", "sub", ""]) {
        lchown(at(name), Some(1000 + number), Some(500 + index)).at(&dir)?;
        set_times(&at(name), FUTURE, number)?;
    }
    set_times(&at("sub/empty"), FUTURE, number)?;
    fs::set_permissions(at("setuid"), Permissions::from_mode(0o6755)).at(&dir)
}

/// Everything that `Tree` compares, and also inode numbers, access and change times, allocation and the root itself.
fn snapshot(pool: &Pool, name: &str) -> anyhow::Result<Tree> {
    let mount = pool.mount(name)?;
    let mut tree = Tree::of(mount.path(), Detail::Everything)?;
    tree.0.insert("".into(), format!("{:?}", xattrs_of(mount.path())?));
    for (path, line) in &mut tree.0 {
        let meta = fs::symlink_metadata(mount.path().join(path)).at(path)?;
        let times =
            [(meta.atime(), meta.atime_nsec()), (meta.mtime(), meta.mtime_nsec()), (meta.ctime(), meta.ctime_nsec())];
        let blocks = if meta.is_file() { meta.blocks() } else { 0 };
        let (inode, links, mode, owner) = (meta.ino(), meta.nlink(), meta.mode(), (meta.uid(), meta.gid()));
        line.push_str(&format!(" inode {inode} links {links} mode {mode:o} {owner:?} {times:?} {blocks} blocks"));
        ensure!(!path.ends_with("sparse") || blocks * 512 < SPARSE_BYTES / 4, "{} has lost its holes", path.display());
    }
    mount.unmount()?;
    Ok(tree)
}

fn moves_keep_everything(case: &Case, nodes: usize, replica: usize) -> anyhow::Result<()> {
    let mut pool = Pool::start(case, nodes, 1, replica)?;
    let mount = pool.mount("m")?;
    // Enough of each kind that the rebalance moves some of them. The removal moves the rest.
    let groups: u32 = if is_soak() { 24 } else { 10 };
    (0..groups).try_for_each(|number| make_group(mount.path(), number))?;
    set_xattr(mount.path(), "user.root", b"kept")?;
    set_xattr(mount.path(), "system.posix_acl_default", &acl(4000))?;
    lchown(mount.path(), Some(7), Some(8)).at(mount.path())?;
    fs::set_permissions(mount.path(), Permissions::from_mode(0o2775)).at(mount.path())?;
    set_times(mount.path(), FUTURE, 0)?;
    let before = snapshot(&pool, "before")?;

    pool.add_set()?;
    before.must_equal(&snapshot(&pool, "added")?)?;
    ensure!(moved(&pool.rebalance()?) >= u64::from(groups));
    before.must_equal(&snapshot(&pool, "rebalanced")?)?;
    // A removal also moves directories and the root.
    pool.drain_and_commit(0)?;
    before.must_equal(&snapshot(&pool, "drained")?)?;
    pool.check_bricks(groups as usize * NAMES)?;

    // The first mount still knows the old homes.
    let linked = mount.path().join("group-0/linked");
    fs::write(&linked, "rewritten").at(&linked)?;
    ensure!(fs::read(mount.path().join("third-0")).at(&linked)? == b"rewritten", "the links have come apart");
    for (path, group, user) in [("new", 8, 4000u32), ("group-1/sub/new", 0, 3001)] {
        let path = mount.path().join(path);
        fs::write(&path, "").at(&path)?;
        let inherited = xattrs_of(&path)?.remove("system.posix_acl_access").unwrap_or_default();
        ensure!(inherited.windows(4).any(|id| id == user.to_le_bytes()), "{} inherits no ACL", path.display());
        ensure!(fs::metadata(&path).at(&path)?.gid() == group, "{} has the wrong group", path.display());
    }
    Ok(())
}

#[test]
fn moves_keep_all_attributes_on_a_distribute_volume() {
    case(MOUNT, |case| moves_keep_everything(case, 1, 1));
}

#[test]
fn moves_keep_all_attributes_on_a_replicated_volume() {
    case(MOUNT, |case| moves_keep_everything(case, 3, 2));
}

#[test]
fn scanning_and_copying_update_no_access_time() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 1, 1, 1)?;
        let mount = pool.mount("m")?;
        let paths = ["dir", "dir/file"].map(|name| mount.path().join(name));
        fs::create_dir(&paths[0]).at(&paths[0])?;
        fs::write(&paths[1], "data").at(&paths[1])?;
        paths.iter().try_for_each(|path| set_times(path, PAST, 0))?;
        pool.add_set()?;
        // Not `drain_and_commit`, which lists the brick's directories.
        pool.remove(0, "start")?;
        pool.wait_for_end("completed")?;
        pool.remove(0, "commit")?;
        for path in &paths {
            ensure!(fs::metadata(path).at(path)?.atime() == PAST, "{} has been accessed", path.display());
        }
        Ok(())
    });
}

#[test]
fn new_files_on_a_reset_brick_do_not_inherit_the_default_acl_of_the_root() {
    case(&[Need::Root, Need::Fuse, Need::Program("setfacl")], |case| {
        let copies = Copies::start(case, 1, 3)?;
        let mount = copies.mount(1, "mnt")?;
        shell(r#"mkdir "$1/plain" && setfacl -m d:u:9:rwx "$1""#, &[&mount.path()])?.ok()?;
        let (node, brick) = &copies.members(0)[2];
        let reset = ["volume", "reset-brick", VOLUME, &brick_on(*node, brick)];
        copies.nodes.brickctl(1, &reset)?.ok()?;
        copies.wait_whole(1)?;
        shell(r#"touch "$1/plain/file" && mkdir "$1/plain/dir" && sync "$1/plain""#, &[&mount.path()])?.ok()?;
        let acls = shell(r#"getfacl -s "$1/plain/file" "$1/plain/dir""#, &[brick])?.ok()?;
        ensure!(acls.is_empty(), "{acls}");
        Ok(())
    });
}
