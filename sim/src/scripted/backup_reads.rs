//! Reads from a backup that is behind, ahead, damaged or silent. Every version of the file has the same size and
//! modification time, so only its position tells them apart.

use super::leases::{lease, mount_with, stat};
use super::support::*;
use crate::disk::content::Corruption::{BadSector, FlippedByte};
use crate::mistakes::Mistake;
use crate::mount::{Mount, Options};
use brickfs_common::attr::{SetAttr, SetTime, Timestamp};
use brickfs_common::fop::{Answer, FopReply};
use brickfs_common::leases::FileVersion;
use std::sync::atomic::Ordering;

/// The node of the backup that the mount prefers.
const BACKUP: usize = 2;
const SIZE: usize = 4096;
const MTIME: Timestamp = Timestamp { sec: 1_000, nsec: 0 };

fn changes_to(object: ObjectRef, version: u8) -> [Fop; 2] {
    let set = SetAttr { mtime: Some(SetTime::At(MTIME)), ..SetAttr::default() };
    [write(object, 0, &[version; SIZE]), Fop::SetAttr { object, set }]
}

fn first_byte(reply: FopReply) -> Option<u8> {
    if let Ok(Answer::Data(data)) = reply.result { Some(data[0]) } else { None }
}

struct Reader<'a> {
    stage: &'a Stage<'a>,
    mount: Mount,
    file: ObjectRef,
}

impl Reader<'_> {
    /// Another client changes the file. Waits until leases are granted again.
    fn change(&self, version: u8) {
        _ = changes_to(self.file, version).map(|fop| self.stage.run(fop));
        self.stage.sleep(3_000);
    }

    /// What the mount gets from its backup under a lease.
    fn read_backup(&self) -> Option<u8> {
        lease(self.stage, &self.mount, stat(self.file));
        self.stage
            .block_on(self.mount.fs.read_backup((Default::default(), true), self.file, (0, 1)))
            .map(|data| data[0])
    }

    /// The version that the mount would ask for now.
    fn version(&self) -> FileVersion {
        lease(self.stage, &self.mount, stat(self.file));
        let mark = self.mount.volume.lease_mark(SetId(0));
        FileVersion { mark: mark.unwrap(), size: SIZE as u64, mtime: MTIME }
    }

    /// What the backup answers, whatever the mount knows of it.
    async fn request(&self, version: FileVersion) -> Option<u8> {
        let reply = self.stage.clients[1].read_backup(BACKUP, SetId(0), (read(self.file, 0, 1), version)).await;
        first_byte(reply.expect("the backup answers"))
    }

    fn ask(&self, version: FileVersion) -> Option<u8> {
        self.stage.block_on(self.request(version))
    }

    /// Requires that the backup refuses, and that it would otherwise serve a `wrong` byte.
    #[track_caller]
    fn assert_refused(&self, version: FileVersion, wrong: u8) {
        assert_eq!(self.ask(version), None);
        assert_eq!(Mistake::BackupServesAnyVersion.during(|| self.ask(version)), Some(wrong));
    }
}

fn with_reader(script: impl FnOnce(&Stage, &Reader)) {
    play(Scenario { checkpoint_ticks: Some(1), ..volume(1, 3) }, |stage| {
        let mount = mount_with(stage, Options { node: BACKUP, is_local: true, ..Options::REMOTE });
        let reader = Reader { stage, mount, file: stage.create((ROOT, "file")) };
        reader.change(1);
        stage.rest();
        assert_eq!(reader.read_backup(), Some(1));
        script(stage, &reader);
    });
}

#[test] // R10
fn a_backup_does_not_show_a_change_that_is_newer_than_the_lease() {
    with_reader(|stage, reader| {
        let old = reader.version();
        stage.run(write(stage.create((ROOT, "other")), 0, b"data"));
        assert_eq!(reader.ask(old), Some(1));
        reader.change(2);
        reader.assert_refused(old, 2);
        stage.restart(BACKUP);
        stage.sleep(3_000);
        reader.assert_refused(old, 2);
        assert_eq!(reader.read_backup(), Some(2));
    });
}

#[test] // R10
fn a_change_during_a_read_from_the_disk_is_noticed() {
    with_reader(|stage, reader| {
        // Afterwards an overwrite waits for no disk.
        reader.change(1);
        let (node, old) = (&stage.cluster.nodes[BACKUP], reader.version());
        node.disks.lock().has_cold_cache = true;
        assert_eq!(reader.ask(old), Some(1));
        node.has_slow_disk.store(true, Ordering::Relaxed);
        let change = async {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            node.has_slow_disk.store(false, Ordering::Relaxed);
            for fop in changes_to(reader.file, 2) {
                stage.clients[0].call(fop).await.unwrap();
            }
        };
        let reads = futures::future::join_all((0..4).map(|_| reader.request(old)));
        let (bytes, ()) = stage.block_on(futures::future::join(reads, change));
        assert!(bytes.contains(&None) && !bytes.contains(&Some(2)), "{bytes:?}");
    });
}

#[test] // R3
fn a_backup_that_has_not_heard_of_its_removal_serves_only_after_its_heal() {
    with_reader(|stage, reader| {
        let cut = stage.hold(|it| it.to == Host::Node(BACKUP) && matches!(it.body, Body::Replica(..) | Body::Map(_)));
        reader.change(2);
        reader.assert_refused(reader.version(), 1);
        stage.release(cut);
        stage.rest();
        stage.sleep(1_000);
        assert_eq!(reader.read_backup(), Some(2));
    });
}

#[test] // PROTOCOL 19
fn a_backup_that_has_lost_power_serves_only_after_its_heal() {
    with_reader(|stage, reader| {
        _ = changes_to(reader.file, 2).map(|fop| stage.block_on(reader.mount.change(fop)).unwrap());
        let version = reader.version();
        let cut = stage.hold(|it| it.to == Host::Node(BACKUP) && matches!(it.body, Body::Replica(..) | Body::Map(_)));
        let removal = stage.hold(body!(Membership(..)));
        stage.lose_power(BACKUP, Kept::Nothing);
        stage.restart(BACKUP);
        reader.assert_refused(version, 1);
        stage.release(removal);
        stage.release(cut);
        stage.rest();
        stage.sleep(1_000);
        assert_eq!(reader.read_backup(), Some(2));
    });
}

#[test]
fn a_backup_serves_after_a_failover_and_after_a_layout_change() {
    with_reader(|stage, reader| {
        stage.kill(0);
        stage.promote(0, 1);
        reader.change(2);
        assert_eq!(reader.read_backup(), Some(2));
        stage.boot(0);
        stage.rest();
        stage.add_set();
        reader.change(3);
        assert_eq!(reader.read_backup(), Some(3));
    });
}

#[test]
fn a_mount_asks_no_backup_with_a_mark_from_before_its_own_write() {
    with_reader(|stage, reader| {
        // The reply to this write has the attributes, but no grant.
        stage.block_on(reader.mount.change(write(reader.file, 0, &[2; SIZE]))).unwrap();
        let reads = stage.hold(body!(Call(_, Fop::Read { .. })));
        assert_eq!((reader.read_backup(), stage.hits(reads)), (None, 0));
    });
}

#[test]
fn damage_on_a_backup_is_not_served_and_gets_repaired() {
    for how in [FlippedByte, BadSector] {
        with_reader(|stage, reader| {
            stage.sleep(6_000);
            stage.cluster.nodes[BACKUP].disks.lock().corrupt(SetId(0), reader.file.gfid, 0, how);
            assert_eq!(reader.read_backup(), None);
            stage.sleep(5_000);
            assert_eq!(reader.read_backup(), Some(1));
        });
    }
}

#[test]
fn a_silent_backup_delays_one_read() {
    with_reader(|stage, reader| {
        let reads = stage.hold(|it| it.to == Host::Node(BACKUP) && matches!(it.body, Body::Call(_, Fop::Read { .. })));
        for _ in 0..3 {
            let data = stage.block_on(reader.mount.read_file(reader.file, libc::O_RDONLY | libc::O_DIRECT, 1 << 20));
            assert_eq!(data.unwrap()[0], 1);
            stage.sleep(2_000);
        }
        assert_eq!(stage.hits(reads), 1);
        stage.release(reads);
        stage.sleep(30_000);
        assert_eq!(reader.read_backup(), Some(1));
    });
}
