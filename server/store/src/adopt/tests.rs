//! The directories that GlusterFS hides. These tests need root for `trusted.*` attributes.

use super::*;
use std::fs::create_dir_all;

fn make_shard_dir(brick: &Path) {
    create_dir_all(brick.join(".shard/.remove_me")).unwrap();
    let gfid = 0xbe31_8638_e8a0_4c6d_977d_7a93_7aa8_4806_u128.to_be_bytes();
    fs::lsetxattr(brick.join(".shard"), "trusted.gfid", &gfid).unwrap();
}

#[test]
fn only_empty_directories_of_glusterfs_are_removed() {
    for (file, is_kept) in [(".shard/1", true), (".shard/.remove_me/1", true), ("file", false)] {
        let temporary = tempfile::tempdir().unwrap();
        let (brick, root) = (temporary.path(), File::open(temporary.path()).unwrap());
        make_shard_dir(brick);
        std::fs::write(brick.join(file), "").unwrap();
        let [empty, used] = ["1", "2"].map(|it| brick.join(format!(".glusterfs-anonymous-inode-{it}")));
        [&empty, &used.join("parked")].into_iter().for_each(|dir| create_dir_all(dir).unwrap());
        glusterfs::lock_out(&Object::root(&root).unwrap()).unwrap();
        assert_eq!([brick.join(".shard"), empty, used].map(|it| it.exists()), [is_kept, false, true], "{file}");
    }
}

#[test]
fn an_unreadable_directory_of_glusterfs_is_not_taken_for_a_missing_one() {
    let temporary = tempfile::tempdir().unwrap();
    let (own, root) = (temporary.path().join(glusterfs::OWN_DIR), File::open(temporary.path()).unwrap());
    let root = Object::root(&root).unwrap();
    let is_brick =
        || glusterfs::check_volume(temporary.path(), &root, None, &mut Findings::default()).map(|it| it.is_some());
    assert_eq!(is_brick(), Ok(false));
    std::os::unix::fs::symlink(glusterfs::OWN_DIR, &own).unwrap();
    assert_eq!(is_brick(), Err(Errno::LOOP));
    std::fs::remove_file(&own).unwrap();
    create_dir_all(&own).unwrap();
    assert_eq!(is_brick(), Ok(true));
}
