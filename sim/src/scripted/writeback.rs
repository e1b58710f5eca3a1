//! A mount with `-o writeback` whose queued changes are held up at a chosen moment.

use super::leases::mount_with;
use crate::manager;
use crate::mount::{Mount, Options};
use crate::script::*;
use brickfs_client::mistakes::Mistake;
use brickfs_client::volume::Caller;
use brickfs_common::fop::Making;
use brickfs_common::quota::Limits;
use std::time::Duration;

pub(super) fn mount(stage: &Stage) -> Mount {
    mount_with(stage, Options { has_writeback: true, ..Options::REMOTE })
}

pub(super) fn private_directory(stage: &Stage, mount: &Mount, entry: Entry) -> ObjectRef {
    object_of(stage.block_on(mount.make(mkdir(entry))).unwrap())
}

/// Holds the changes that the mount sends from now on.
pub(super) fn hold_changes(stage: &Stage, mount: &Mount) -> Rule {
    let host = mount.host();
    stage.hold(move |it: Envelope| it.from == host && matches!(it.body, Body::Call(_, fop) if fop.is_mutation()))
}

pub(super) fn write_file(stage: &Stage, mount: &Mount, entry: Entry, data: &[u8]) -> Result<ObjectRef, Errno> {
    stage.block_on(async {
        let (attr, file) = mount.create(entry).await?;
        mount.write(file, 0, data).await.and(mount.close(file).await).map(|()| object_of(attr))
    })
}

/// Queues the removal of a file that another client has written, and holds it.
fn held_removal(stage: &Stage, mount: &Mount, entry: Entry) -> (ObjectRef, Rule) {
    let file = stage.create(entry);
    stage.run(write(file, 0, b"old"));
    stage.block_on(mount.stat(entry.0)).unwrap();
    let held = hold_changes(stage, mount);
    stage.block_on(mount.change(unlink(entry))).unwrap();
    stage.until_caught(held);
    (file, held)
}

#[test]
fn other_clients_wait_for_the_changes_in_a_private_directory() {
    for scenario in [volume(1, 1), volume(3, 2)] {
        for fop in [create, lookup] as [fn(Entry) -> Fop; 2] {
            play(scenario.clone(), |stage| {
                let mount = mount(stage);
                let (directory, held) = (private_directory(stage, &mount, (ROOT, "new")), hold_changes(stage, &mount));
                write_file(stage, &mount, (directory, "file"), b"data").unwrap();
                assert_eq!(stage.find((ROOT, "new")), Ok(directory), "looking at the directory uses nothing in it");
                let calls = [stage.start(fop((directory, "file"))), stage.begin(1, rmdir((ROOT, "new")))];
                stage.sleep(3_000);
                assert_eq!(calls.each_ref().map(Op::waits), [true, true]);
                stage.release(held);
                let size = stage.wait(&calls[0]).map(|reply| reply.attr.unwrap().size);
                assert!(matches!(size, Ok(4) | Err(Errno::EEXIST)), "{size:?}");
                assert_eq!(stage.errno(&calls[1]), Some(Errno::ENOTEMPTY));
                assert_eq!(mount.fs.late_failures().count, 0);
            });
        }
    }
}

#[test]
fn queued_changes_follow_a_create_that_a_new_set_has_taken() {
    play(volume(1, 1), |stage| {
        let mount = mount(stage);
        let (directory, held) = (private_directory(stage, &mount, (ROOT, "new")), hold_changes(stage, &mount));
        let names: Vec<String> = (0..12).map(|number| number.to_string()).collect();
        names.iter().for_each(|name| _ = write_file(stage, &mount, (directory, name), b"data").unwrap());
        stage.add_set();
        stage.release(held);
        stage.block_on(mount.syncfs()).unwrap();
        let files: Vec<_> = names.iter().map(|name| stage.find((directory, name)).unwrap()).collect();
        assert!(files.iter().any(|file| file.home == SetId(1)), "the new set has taken no create");
        files.into_iter().for_each(|file| assert_eq!(stage.read(file), b"data"));
    });
}

#[test]
fn the_first_directory_after_mounting_is_private() {
    play(volume(1, 3), |stage| {
        stage.command(manager::cache_leases("on"));
        stage.settle();
        let options = Options { has_writeback: true, ..Options::REMOTE };
        let mount = stage.block_on(Mount::new(&stage.cluster, Scenario::CLIENTS, options));
        let directory = private_directory(stage, &mount, (ROOT, "new"));
        stage.block_on(mount.make(mkdir((directory, "sub")))).unwrap();
        assert!(mount.has_backlog(), "the second mkdir has waited for the servers");
        stage.find((directory, "sub")).unwrap();
    });
}

#[test]
fn a_directory_stays_private_through_a_failover_and_a_restart() {
    for replicas in [1, 3] {
        play(volume(1, replicas), |stage| {
            let mount = mount(stage);
            let directory = private_directory(stage, &mount, (ROOT, "new"));
            stage.partition(&[mount.host()]);
            let file = write_file(stage, &mount, (directory, "file"), b"data").unwrap();
            stage.restart(0);
            let rival = stage.start(create((directory, "file")));
            stage.sleep(8_000);
            assert!(rival.waits());
            stage.reconnect();
            assert_eq!(stage.errno(&rival), Some(Errno::EEXIST));
            assert_eq!(stage.read(file), b"data");
        });
    }
}

#[test]
fn a_mount_that_outstays_its_lease_overwrites_nothing() {
    play(volume(1, 1), |stage| {
        let mount = mount(stage);
        let directory = private_directory(stage, &mount, (ROOT, "new"));
        let (attr, open) = stage.block_on(mount.create((directory, "written"))).unwrap();
        stage.settle();
        stage.partition(&[mount.host()]);
        stage.block_on(mount.write(open, 0, b"late")).unwrap();
        write_file(stage, &mount, (directory, "created"), b"late").unwrap();
        let files = [stage.create((directory, "created")), object_of(attr)];
        files.iter().for_each(|file| drop(stage.run(write(*file, 0, b"own"))));
        stage.reconnect();
        assert!(stage.block_on(mount.close(open)).is_err() && stage.block_on(mount.fsync_dir(directory)).is_err());
        assert_eq!(files.map(|file| stage.read(file)), [b"own"; 2]);
    });
}

#[test]
fn a_late_removal_spares_a_file_that_was_replaced() {
    play(volume(1, 2), |stage| {
        let (mount, new) = (mount(stage), stage.create((ROOT, "new")));
        let (_, held) = held_removal(stage, &mount, (ROOT, "file"));
        // This waits until the mount's permit is overdue.
        stage.run(rename((ROOT, "new"), (ROOT, "file")));
        stage.release(held);
        assert_eq!((stage.block_on(mount.fsync_dir(ROOT)), stage.find((ROOT, "file"))), (Ok(()), Ok(new)));
    });
}

/// Whether another client finds a file whose removal has returned. rsync would not copy it again then.
fn is_found_after_removal(scenario: Scenario, fails_over: bool) -> bool {
    play(scenario, |stage| {
        let (mount, entry) = (mount(stage), (stage.mkdir((ROOT, "site")), "file"));
        let (_, held) = held_removal(stage, &mount, entry);
        stage.sleep(2_000);
        if fails_over {
            stage.kill(0);
        }
        let looks = stage.start(lookup(entry));
        stage.sleep(8_000);
        stage.release(held);
        assert_eq!(stage.block_on(mount.fsync_dir(entry.0)), Ok(()));
        stage.errno(&looks) != Some(Errno::ENOENT)
    })
}

#[test]
fn other_clients_wait_for_a_queued_removal() {
    assert!(!is_found_after_removal(volume(3, 2), false) && !is_found_after_removal(volume(1, 3), true));
    assert!(Mistake::RemovesInSharedDirectory.during(|| is_found_after_removal(volume(1, 1), false)));
}

#[test]
fn no_removal_is_queued_in_a_directory_that_another_mount_has_cached() {
    let is_stale = || {
        play(volume(2, 1), |stage| {
            let (mount, entry) = (mount(stage), (stage.mkdir((ROOT, "site")), "file"));
            let other = stage.block_on(Mount::new(&stage.cluster, Scenario::CLIENTS + 1, Options::REMOTE));
            stage.create(entry);
            stage.block_on(async {
                other.look_up(entry).await.unwrap();
                mount.stat(entry.0).await.unwrap();
                mount.change(unlink(entry)).await.unwrap();
                other.look_up(entry).await.is_ok()
            })
        })
    };
    assert!(!is_stale() && Mistake::RemovesInSharedDirectory.during(is_stale));
}

fn is_spared_after(used: impl Fn(ObjectRef) -> Fop) -> bool {
    play(volume(1, 3), |stage| {
        let mount = mount(stage);
        let (file, held) = held_removal(stage, &mount, (ROOT, "file"));
        stage.sleep(100);
        stage.run(used(file));
        stage.release(held);
        let (synced, is_spared) = (stage.block_on(mount.fsync_dir(ROOT)), stage.find((ROOT, "file")).is_ok());
        assert_eq!(synced.err(), is_spared.then_some(Errno::EBUSY));
        if is_spared {
            assert_eq!(mount.fs.late_failures().first, "unlink \"/file\": another mount has used the file");
            write_file(stage, &mount, (private_directory(stage, &mount, (ROOT, "new")), "file"), b"data").unwrap();
            assert!(!mount.has_backlog(), "the mount is not synchronous");
        }
        stage.run(Fop::Release { object: file });
        is_spared
    })
}

#[test]
fn a_late_removal_spares_a_file_that_was_written_or_opened_for_writing() {
    let open = |writes| {
        move |object| Fop::Open { object, truncate: false, writes, wants_descriptor: false, wants_content: false }
    };
    assert_eq!([is_spared_after(open(true)), is_spared_after(open(false))], [true, false]);
    assert!(is_spared_after(|file| write(file, 0, b"new")));
    assert!(!Mistake::RemovesChangedFile.during(|| is_spared_after(|file| write(file, 0, b"new"))));
}

#[test]
fn near_a_quota_the_create_itself_fails() {
    play(volume(2, 1), |stage| {
        let (mount, limited) = (mount(stage), stage.mkdir((ROOT, "limited")));
        let attr = stage.run(Fop::GetAttr { object: limited }).attr.unwrap();
        let limits = Limits { bytes: None, inodes: Some(2_100) };
        stage.command(manager::quota(manager::set_quota(1, &attr, limits)));
        stage.rest();
        let (directory, mut queued) = (private_directory(stage, &mount, (limited, "new")), 0);
        // The oracle lists one page of each directory.
        let parts = ["a", "b", "c"].map(|name| private_directory(stage, &mount, (directory, name)));
        let refused = (0..2_200).find_map(|number| {
            let made = stage.block_on(mount.make(create((parts[number % 3], &format!("file{number}")))));
            queued += usize::from(mount.has_backlog());
            made.err()
        });
        assert_eq!((refused, mount.fs.late_failures().count), (Some(Errno::EDQUOT), 0));
        assert!((1..=52).contains(&queued), "{queued} creates were queued");
        stage.find((directory, "a")).unwrap();
    });
}

#[test]
fn an_unused_permit_is_returned_and_a_dead_mounts_ends_with_its_lease() {
    for (idle_ms, waits) in [(0, true), (11_000, false)] {
        play(volume(1, 2), |stage| {
            let mount = mount(stage);
            let directory = private_directory(stage, &mount, (ROOT, "new"));
            stage.sleep(idle_ms);
            mount.pause(Duration::from_secs(600));
            let looks = stage.start(lookup((directory, "file")));
            stage.sleep(3_000);
            assert_eq!((looks.waits(), stage.errno(&looks)), (waits, Some(Errno::ENOENT)));
        });
    }
}

#[test]
fn a_symbolic_link_is_removed_by_the_next_primary() {
    play(volume(1, 3), |stage| {
        let mount = mount(stage);
        stage.run(make(ROOT, "link", Making::Symlink("target".into())));
        stage.block_on(mount.stat(ROOT)).unwrap();
        let held = hold_changes(stage, &mount);
        stage.block_on(mount.change(unlink((ROOT, "link")))).unwrap();
        stage.until_caught(held);
        stage.kill(0);
        stage.discard(held);
        assert_eq!((stage.block_on(mount.fsync_dir(ROOT)), stage.find((ROOT, "link"))), (Ok(()), Err(Errno::ENOENT)));
    });
}

#[test]
fn a_mounts_own_write_does_not_fail_its_removal() {
    play(volume(1, 3), |stage| {
        let mount = mount(stage);
        private_directory(stage, &mount, (ROOT, "permit"));
        let synced = stage.block_on(async {
            let (_, open) = mount.create((ROOT, "file")).await?;
            mount.stat(ROOT).await?;
            // The first write to a new file is held back, so the cache has not heard of it.
            mount.write(open, 0, b"new").await?;
            // The kernel has the entry, so no lookup waits for the write.
            mount.request("unlink", async |fs| fs.unlink(Caller::default(), (1, b"file")).await).await?;
            mount.close(open).await.and(mount.fsync_dir(ROOT).await)
        });
        assert_eq!((synced, stage.find((ROOT, "file"))), (Ok(()), Err(Errno::ENOENT)));
        // The mount releases the file and returns its permit.
        stage.sleep(11_000);
    });
}

#[test]
fn a_predicted_ctime_is_kept_unless_the_change_is_minutes_late() {
    for (delay_ms, is_kept) in [(3_000, true), (100_000, false)] {
        play(volume(1, 1), |stage| {
            let mount = mount(stage);
            let (directory, held) = (private_directory(stage, &mount, (ROOT, "new")), hold_changes(stage, &mount));
            write_file(stage, &mount, (directory, "file"), b"data").unwrap();
            stage.sleep(delay_ms);
            let released = stage.run(create((ROOT, "clock"))).attr.unwrap().ctime;
            stage.release(held);
            assert_eq!(stage.stat((directory, "file")).unwrap().ctime < released, is_kept);
        });
    }
}
