//! What clients see of a disk that reports the block layer's errors. Node 0 has the damage.

use super::unreadable::{FILES, assert_intact, bad_block, bad_inode, faults, fill, refill, until_whole};
use super::*;
use crate::disk::content::Corruption;
use crate::disk::{BLOCK_ERRORS, brick_path};
use crate::mount::{Mount, Options};
use brickfs_common::attr::{Kind, SetAttr};
use brickfs_common::fop::Answer;
use brickfs_records::meta::META_XATTR;
use brickfs_store::fs;
use brickfs_store::posix::handle_path;

fn failing_with(code: Errno, scenario: Scenario) -> Scenario {
    Scenario { error_code: Some(code), ..scenario }
}

fn bad_xattrs(stage: &Stage, path: &str) {
    stage.cluster.nodes[0].disks.lock().damage_xattrs(SetId(0), path);
}

fn bad_record(stage: &Stage, path: &str) {
    stage.cluster.nodes[0].disks.as_operator(|| fs::lsetxattr(brick_path(0, 0).join(path), META_XATTR, b"")).unwrap();
}

/// Empties the caches of node 0, which stays the primary.
fn forget(stage: &Stage) {
    stage.restart(0);
    until_whole(stage);
    assert_eq!(stage.primary(0), 0);
}

/// The sorted entries of a directory on all sets, which are asked for one entry at a time.
fn list(stage: &Stage, directory: ObjectRef) -> Result<Vec<(String, Kind)>, Errno> {
    let mut all = Vec::new();
    for set in stage.map().live_sets() {
        let mut next = Some(0);
        while let Some(after) = next {
            let page = stage.clients[0].call_at(set.id, Fop::ReadDir { directory, after, limit: 1, plus: true });
            let Answer::Entries { entries, end } = stage.block_on(page)?.reply.result? else { panic!("no entries") };
            next = (!end).then(|| entries.last().expect("only the last page is empty").cookie);
            all.extend(entries.into_iter().map(|entry| (entry.name.to_string(), entry.kind)));
        }
    }
    all.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(all)
}

fn all_files() -> Vec<(String, Kind)> {
    FILES.map(|name| (name.to_owned(), Kind::File)).into()
}

#[test]
fn a_single_brick_lists_and_reports_the_names_that_it_cannot_read() {
    for code in BLOCK_ERRORS {
        play_unchecked(failing_with(code, volume(1, 1)), |stage| {
            let dir = fill(stage);
            stage.mkdir((dir, "sub"));
            _ = ["d/a", "d/sub"].map(|path| bad_inode(stage, path));
            bad_xattrs(stage, "d/b");
            assert_eq!(list(stage, dir), Ok([all_files(), vec![("sub".to_owned(), Kind::Directory)]].concat()));
            assert_eq!(["a", "b", "sub"].map(|name| stage.find((dir, name))), [Err(Errno::EIO); 3], "{code}");
            assert_intact(stage, dir, &FILES[2..]);
            stage.until(|| faults(stage, 0) == "it has no readable copy of /d/a, /d/b, /d/sub");
            stage.cluster.nodes[0].disks.lock().repair_metadata();
            list(stage, dir).unwrap();
            stage.until(|| faults(stage, 0).is_empty());
        });
    }
}

#[test]
fn a_restart_keeps_the_report_of_an_unreadable_name_until_it_can_be_read() {
    play_unchecked(volume(1, 1), |stage| {
        let dir = fill(stage);
        bad_inode(stage, "d/a");
        list(stage, dir).unwrap();
        stage.sleep(3_000);
        stage.restart(0);
        stage.until(|| faults(stage, 0) == "it has no readable copy of /d/a");
        stage.cluster.nodes[0].disks.lock().repair_metadata();
        stage.restart(0);
        stage.sleep(3_000);
        assert_eq!(faults(stage, 0), "");
    });
}

#[test]
fn a_mount_does_not_answer_for_an_unreadable_name_from_its_cached_listing() {
    play_unchecked(failing_with(Errno::EIO, volume(1, 1)), |stage| {
        let dir = fill(stage);
        bad_inode(stage, "d/a");
        stage.command(crate::manager::cache_leases("on"));
        let mount = stage.block_on(Mount::new(&stage.cluster, Scenario::CLIENTS, Options::REMOTE));
        for plus in [false, true] {
            assert_eq!(stage.block_on(mount.list(dir, plus)).map(|names| names.len()), Ok(FILES.len()));
            assert_eq!(stage.block_on(mount.look_up((dir, "a"))), Err(Errno::EIO));
        }
        stage.cluster.nodes[0].disks.lock().repair_metadata();
        assert_eq!(stage.block_on(mount.look_up((dir, "a"))).map(|attr| attr.size), Ok(1));
    });
}

#[test]
fn a_single_brick_fails_and_reports_the_listing_of_a_damaged_directory() {
    for code in BLOCK_ERRORS {
        play_unchecked(failing_with(code, volume(1, 1)), |stage| {
            let dir = fill(stage);
            bad_block(stage, "d/c");
            assert_eq!(list(stage, dir), Err(Errno::EIO), "{code}");
            stage.until(|| faults(stage, 0).contains("damaged directories"));
        });
    }
}

#[test]
fn another_replica_answers_the_first_listing_of_an_unreadable_name() {
    let damages = [bad_inode, bad_xattrs, bad_record].into_iter().cycle();
    for (code, damage) in BLOCK_ERRORS.into_iter().chain([Errno::ENODATA; 2]).zip(damages) {
        play_unchecked(failing_with(code, volume(1, 3)), |stage| {
            let dir = fill(stage);
            damage(stage, "d/a");
            assert_eq!(list(stage, dir), Ok(all_files()), "{code}");
            assert_ne!(stage.primary(0), 0, "{code}");
            assert_intact(stage, dir, &FILES);
            assert!(faults(stage, 0).starts_with("it has no readable copy of /d/a"), "{code}");
        });
    }
}

#[test]
fn another_replica_lists_a_directory_whose_block_inode_or_handle_is_unreadable() {
    for kind in 0..3 {
        play_unchecked(failing_with(Errno::ENODATA, volume(1, 2)), |stage| {
            let dir = fill(stage);
            match kind {
                0 => bad_block(stage, "d/c"),
                1 => bad_inode(stage, "d"),
                _ => bad_inode(stage, &format!(".brickfs/handles/{}.d", handle_path(&dir.gfid))),
            }
            // The brick has had the directory open.
            stage.restart(0);
            assert_eq!((list(stage, dir), stage.primary(0)), (Ok(all_files()), 1), "{kind}");
        });
    }
}

#[test]
fn another_replica_answers_the_first_lookup_stat_or_read_of_an_unreadable_file() {
    for kind in 0..3 {
        play_unchecked(failing_with(Errno::ENODATA, volume(1, 2)), |stage| {
            let dir = fill(stage);
            let object = stage.find((dir, "a")).unwrap();
            forget(stage);
            bad_inode(stage, "d/a");
            stage.run([lookup((dir, "a")), Fop::GetAttr { object }, read(object, 0, 1)][kind].clone());
            assert_eq!(stage.primary(0), 1, "{kind}");
        });
    }
}

/// Node 0 is a backup that cannot read the inode of `d`, and is healed of a change in `changed`. Then it is alone.
fn heal_backup_with_unreadable_directory(changed: usize, check: impl FnOnce(&Stage, [ObjectRef; 3])) {
    play_unchecked(volume(1, 2), |stage| {
        let dir = fill(stage);
        let dirs = [dir, stage.mkdir((dir, "sub")), stage.mkdir((dir, "other"))];
        _ = [dirs[1], dirs[2]].map(|below| stage.create((below, "old")));
        stage.create((ROOT, "last"));
        age(stage);
        stage.promote(0, 1);
        stage.kill(0);
        bad_inode(stage, "d");
        let set = SetAttr { perm: Some(0o700), ..SetAttr::default() };
        stage.run(Fop::SetAttr { object: dirs[changed], set });
        stage.boot(0);
        until_whole(stage);
        stage.kill(1);
        check(stage, dirs);
    });
}

#[test]
fn the_heal_of_an_unreadable_directory_brings_back_all_names_below_it() {
    heal_backup_with_unreadable_directory(0, |stage, dirs| {
        assert_eq!(dirs.map(|dir| list(stage, dir).map(|names| names.len())), [Ok(FILES.len() + 2), Ok(1), Ok(1)]);
        assert_intact(stage, dirs[0], &FILES);
    });
}

#[test]
fn a_heal_below_an_unreadable_directory_leaves_nothing_that_looks_empty() {
    heal_backup_with_unreadable_directory(1, |stage, [dir, sub, other]| {
        for (dir, count, name) in [(dir, FILES.len() + 2, "a"), (sub, 1, "old"), (other, 1, "old")] {
            let listed = list(stage, dir).map(|names| names.len());
            // After ESTALE, the kernel looks the path up again and gets EIO.
            assert!(listed == Ok(count) || matches!(listed, Err(Errno::EIO | Errno::ESTALE)), "{listed:?}");
            assert!(matches!(stage.find((dir, name)), Ok(_) | Err(Errno::EIO | Errno::ESTALE)), "{name}");
        }
    });
}

#[test]
fn a_source_that_cannot_list_the_handle_of_a_directory_does_not_have_it_deleted() {
    play_unchecked(volume(1, 2), |stage| {
        let dir = fill(stage);
        stage.kill(1);
        stage.run(Fop::SetAttr { object: dir, set: SetAttr { perm: Some(0o700), ..SetAttr::default() } });
        stage.create((ROOT, "last"));
        bad_block(stage, &format!(".brickfs/handles/{}.d", handle_path(&dir.gfid)));
        stage.restart(0);
        stage.boot(1);
        until_whole(stage);
        stage.kill(0);
        assert_eq!((stage.find((ROOT, "d")), list(stage, dir)), (Ok(dir), Ok(all_files())));
    });
}

#[test]
fn a_name_that_no_replica_can_read_is_listed_and_gives_an_error() {
    play_unchecked(failing_with(Errno::ENODATA, volume(1, 2)), |stage| {
        let dir = fill(stage);
        stage.cluster.nodes.iter().for_each(|node| node.disks.lock().damage_inode(SetId(0), "d/a"));
        assert_eq!(list(stage, dir), Ok(all_files()));
        assert_eq!(stage.find((dir, "a")), Err(Errno::EIO));
    });
}

#[test]
fn an_unreadable_copy_of_a_directory_is_not_listed_again() {
    for is_renamed in [false, true] {
        play_unchecked(volume(2, 1), |stage| {
            let [first, second] = stage.names(ROOT, [1, 0]);
            stage.create(stage.name(stage.mkdir(first), 0));
            if is_renamed {
                stage.run(rename(first, second));
            }
            stage.rest();
            let name = if is_renamed { second.1 } else { first.1 };
            bad_inode(stage, name);
            assert_eq!(list(stage, ROOT), Ok(vec![(name.to_owned(), Kind::Directory)]));
        });
    }
}

#[test]
fn a_claimed_name_that_a_refill_could_not_read_does_not_look_deleted() {
    play_unchecked(volume(2, 2), |stage| {
        let [first, claimed] = stage.names(ROOT, [0, 1]);
        stage.create(first);
        stage.run(rename(first, claimed));
        stage.create(stage.name(ROOT, 0));
        stage.rest();
        // Only the name is unreadable, so nothing connects it with its file.
        bad_block(stage, claimed.1);
        refill(stage);
        stage.until(|| stage.primary(0) == 1);
        assert_eq!(stage.find(claimed), Err(Errno::EIO));
    });
}

#[test]
fn neither_a_file_that_was_put_on_the_brick_nor_the_lost_and_found_of_fsck_is_listed() {
    play_unchecked(volume(1, 1), |stage| {
        let dir = fill(stage);
        stage.cluster.nodes[0].disks.as_operator(|| fs::File::create(brick_path(0, 0).join("d/stray"))).unwrap();
        assert_eq!(list(stage, dir), Ok(all_files()));
        let before = list(stage, ROOT).unwrap();
        stage.cluster.nodes[0].disks.as_operator(|| fs::create_dir(brick_path(0, 0).join("lost+found"))).unwrap();
        assert_eq!(list(stage, ROOT), Ok(before));
    });
}

#[test]
fn further_pages_with_unreadable_names_do_not_read_the_directory_again() {
    play_unchecked(volume(1, 1), |stage| {
        let dir = fill(stage);
        _ = FILES.map(|name| bad_inode(stage, &format!("d/{name}")));
        stage.take_counts(0);
        assert_eq!(list(stage, dir), Ok(all_files()));
        assert_eq!(stage.take_counts(0).entries, 2 * FILES.len() as u64);
    });
}

#[test]
fn an_unreadable_extended_attribute_is_not_reported_as_absent() {
    for damage in [bad_inode, bad_xattrs] {
        play_unchecked(failing_with(Errno::ENODATA, volume(1, 1)), |stage| {
            let (object, name) = (stage.find((fill(stage), "a")).unwrap(), bytes::Bytes::from("user.x"));
            stage.run(Fop::SetXattr { object, name: name.clone(), value: "value".into(), flags: 0 });
            damage(stage, "d/a");
            assert_eq!(stage.call(Fop::GetXattr { object, name }).err(), Some(Errno::EIO));
        });
    }
}

#[test]
fn a_bad_sector_in_a_file_is_repaired_from_a_replica_for_every_code() {
    for code in BLOCK_ERRORS {
        play(failing_with(code, Scenario { checkpoint_ticks: Some(1), ..volume(1, 2) }), |stage| {
            let file = stage.find((fill(stage), "a")).unwrap();
            stage.cluster.nodes[0].disks.lock().corrupt(SetId(0), file.gfid, 0, Corruption::BadSector);
            assert_eq!(stage.call(read(file, 0, 1)).err(), None, "{code}");
            assert_eq!(stage.read(file), b"a");
        });
    }
}
