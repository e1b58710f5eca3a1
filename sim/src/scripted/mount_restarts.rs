//! Mounts whose processes die while programs have files open, mapped, locked or unsynced.

use crate::manager;
use crate::mount::{File, Keeper, Mount, Options};
use crate::script::*;
use brickfs_client::mistakes::Mistake;
use brickfs_common::locks::LockKind::{self, Exclusive, Shared};
use brickfs_common::locks::LockRange;
use futures::FutureExt as _;

const FILE: Entry<'static> = (ROOT, "file");
/// Longer than a client's lease.
const LONG_MS: u64 = 20_000;

/// A host with a mount that can restart.
struct Computer {
    mount: Mount,
    keeper: Keeper,
}

/// Creates `FILE`, and starts two mounts.
fn start(stage: &Stage) -> [Computer; 2] {
    stage.command(manager::cache_leases("on"));
    stage.run(write_sync(stage.create(FILE), 0, b"data"));
    let computers = [0, 1].map(|index| {
        let mount = stage.block_on(Mount::new(&stage.cluster, Scenario::CLIENTS + index, Options::REMOTE));
        Computer { keeper: Keeper::new(&mount, Options::REMOTE), mount }
    });
    stage.rest();
    computers
}

impl Computer {
    fn restart_after(&mut self, stage: &Stage, meanwhile: impl FnOnce()) {
        self.keeper.kill(&self.mount);
        meanwhile();
        self.keeper.start(&mut self.mount);
        stage.settle();
    }

    fn restart(&mut self, stage: &Stage) {
        self.restart_after(stage, || ());
    }

    fn open(&self, stage: &Stage, flags: i32) -> File {
        let object = object_of(stage.block_on(self.mount.look_up(FILE)).unwrap());
        stage.block_on(self.mount.open(object, flags)).unwrap()
    }

    fn read(&self, stage: &Stage, file: File) -> Result<Vec<u8>, Errno> {
        stage.block_on(self.mount.read(file, 4)).map(|data| data.to_vec())
    }

    fn close(&self, stage: &Stage, file: File) {
        stage.block_on(self.mount.close(file)).ok();
        stage.settle();
    }

    /// A new descriptor with a lock, unless that is refused.
    fn lock(&self, stage: &Stage, flags: i32, (range, kind): (LockRange, LockKind)) -> Option<File> {
        let file = self.open(stage, flags);
        let Err(errno) = stage.block_on(self.mount.set_lock(file, range, Some(kind))) else { return Some(file) };
        assert_eq!(errno, Errno::EAGAIN);
        self.close(stage, file);
        None
    }

    fn flock(&self, stage: &Stage, kind: LockKind) -> Option<File> {
        self.lock(stage, libc::O_RDONLY, (LockRange::ALL, kind))
    }
}

/// Two mounts lock, close and restart at random. Each lock has to be granted exactly if no program holds a conflicting one.
fn random_locks(seed: u64) -> Result<(), String> {
    play(Scenario { seed, ..volume(1, if seed.is_multiple_of(2) { 3 } else { 1 }) }, |stage| {
        let (mut computers, cluster) = (start(stage), &stage.cluster);
        let mut held: Vec<(usize, File, LockKind)> = Vec::new();
        for step in 0..40 {
            let index = cluster.below(2);
            match cluster.below(10) {
                0 | 1 => computers[index].restart(stage),
                2 => {
                    computers[index].restart_after(stage, || stage.restart(stage.primary(0)));
                    stage.rest();
                    stage.sleep(LONG_MS);
                }
                3 | 4 if !held.is_empty() => {
                    let (holder, file, _) = held.swap_remove(cluster.below(held.len()));
                    computers[holder].close(stage, file);
                }
                _ => {
                    let (kind, flags) =
                        ([Shared, Exclusive][cluster.below(2)], [libc::O_RDONLY, libc::O_RDWR][cluster.below(2)]);
                    let is_free = held.iter().all(|(_, _, other)| (kind, *other) == (Shared, Shared));
                    let granted = computers[index].lock(stage, flags, (LockRange::ALL, kind));
                    if granted.is_some() != is_free {
                        let verb = if is_free { "refused" } else { "granted" };
                        return Err(format!("seed {seed}, step {step}: {kind:?} is {verb} beside {held:?}"));
                    }
                    held.extend(granted.map(|file| (index, file, kind)));
                }
            }
        }
        Ok(())
    })
}

#[test] // PROTOCOL 16
fn a_lock_lasts_exactly_as_long_as_its_descriptor() {
    (0..6).try_for_each(random_locks).unwrap();
    let finding = Mistake::RestartForgetsLocks.during(|| (0..6).try_for_each(random_locks)).unwrap_err();
    assert!(finding.contains("is granted"), "{finding}");
}

#[test] // PROTOCOL 16
fn a_lock_survives_a_restart_whose_first_node_is_dead() {
    play(volume(1, 3), |stage| {
        let [mut one, other] = start(stage);
        let file = one.flock(stage, Exclusive).unwrap();
        stage.settle();
        one.restart_after(stage, || stage.kill(0));
        stage.sleep(2 * LONG_MS);
        assert!(one.flock(stage, Shared).is_none() && other.flock(stage, Shared).is_none());
        assert_eq!(one.read(stage, file).unwrap(), b"data");
        one.close(stage, file);
        assert!(other.flock(stage, Exclusive).is_some());
    });
}

#[test] // PROTOCOL 16
fn a_reader_fails_for_good_if_the_restart_outlasts_the_lease_of_its_lock() {
    play(volume(1, 1), |stage| {
        let [mut one, _other] = start(stage);
        let file = one.flock(stage, Shared).unwrap();
        one.restart_after(stage, || stage.sleep(LONG_MS));
        assert_eq!(one.read(stage, file), Err(Errno::EIO));
        one.restart(stage);
        assert_eq!(one.read(stage, file), Err(Errno::EIO));
    });
}

#[test]
fn a_downgrade_without_an_answer_counts_as_done() {
    play(volume(1, 1), |stage| {
        let [mut one, other] = start(stage);
        let file = one.flock(stage, Exclusive).unwrap();
        let reply = stage.hold(body!(Reply(Fop::Lock { .. }, _)));
        assert!(one.mount.set_lock(file, LockRange::ALL, Some(Shared)).now_or_never().is_none());
        stage.until_caught(reply);
        one.restart_after(stage, || {
            stage.discard(reply);
            other.flock(stage, Shared).unwrap();
        });
        assert_eq!(one.read(stage, file).unwrap(), b"data");
    });
}

#[test]
fn nobody_joins_the_range_locks_of_an_old_writer() {
    play(volume(1, 1), |stage| {
        let ([mut one, _other], byte) = (start(stage), (LockRange::new(128, 128).unwrap(), Shared));
        let old = one.lock(stage, libc::O_RDWR, byte).unwrap();
        one.restart(stage);
        assert!(one.lock(stage, libc::O_RDWR, byte).is_none());
        stage.block_on(one.mount.set_lock(old, LockRange::ALL, None)).unwrap();
        assert!(one.lock(stage, libc::O_RDWR, (byte.0, Exclusive)).is_some());
    });
}

#[test]
fn a_removed_file_stays_readable() {
    play(volume(1, 1), |stage| {
        let [mut one, _other] = start(stage);
        let file = one.open(stage, libc::O_RDONLY);
        stage.run(unlink(FILE));
        one.restart(stage);
        stage.sleep(LONG_MS);
        assert_eq!(one.read(stage, file).unwrap(), b"data");
        one.close(stage, file);
        stage.sleep(2_000);
    });
}

#[test]
fn a_removed_file_stays_readable_at_the_set_that_it_has_moved_to() {
    play(volume(2, 1), |stage| {
        let ([mut one, _other], entry) = (start(stage), stage.name(ROOT, 1));
        stage.run(write_sync(stage.create(entry), 0, b"data"));
        let object = object_of(stage.block_on(one.mount.look_up(entry)).unwrap());
        let file = stage.block_on(one.mount.open(object, libc::O_RDONLY | libc::O_DIRECT)).unwrap();
        stage.start_rebalance(&[1]);
        stage.until_resized();
        stage.sleep(2_000);
        stage.run(unlink(entry));
        one.restart(stage);
        one.restart(stage);
        stage.sleep(LONG_MS);
        assert_eq!(one.read(stage, file).unwrap(), b"data");
        one.close(stage, file);
        stage.sleep(2_000);
    });
}

#[test]
fn an_old_mapping_cannot_change_what_a_new_descriptor_reads() {
    let read = || {
        play(volume(1, 1), |stage| {
            let [mut one, _other] = start(stage);
            let old = one.open(stage, libc::O_RDWR);
            one.restart(stage);
            let new = one.open(stage, libc::O_RDWR);
            one.read(stage, new).unwrap();
            one.mount.store_mapped(old, b"junk");
            one.read(stage, new).unwrap()
        })
    };
    assert_eq!(read(), b"data");
    assert_eq!(Mistake::RestartSharesPages.during(read), b"junk");
}

/// The results of syncing a file and a directory that an earlier process has changed.
fn syncs_after_a_restart(loses_power: bool) -> [Result<(), Errno>; 2] {
    play(volume(1, 1), |stage| {
        let [mut one, _other] = start(stage);
        stage.block_on(one.mount.change(write(stage.find(FILE).unwrap(), 0, b"more"))).unwrap();
        stage.block_on(one.mount.change(create((ROOT, "new")))).unwrap();
        one.restart_after(stage, || {
            if loses_power {
                stage.lose_power(0, Kept::Nothing);
                stage.boot(0);
            }
        });
        let file = one.open(stage, libc::O_RDWR);
        [stage.block_on(one.mount.fsync(file)), stage.block_on(one.mount.fsync_dir(ROOT))]
    })
}

#[test]
fn fsync_reports_a_power_loss_that_has_undone_the_changes_of_an_earlier_process() {
    assert_eq!(syncs_after_a_restart(false), [Ok(()); 2]);
    assert_eq!(syncs_after_a_restart(true), [Err(Errno::EIO); 2]);
    assert_eq!(Mistake::RestartForgetsUnsynced.during(|| syncs_after_a_restart(true)), [Ok(()); 2]);
}
