//! The condition of a POSIX brick. `mount_record` and `wiped` do the work.

use super::upgrade::Upgrade;
use super::{PosixStore, apply, own_names, redo, wiped};
use crate::checksums::Checksums;
use crate::condition::BrickCondition;
use crate::format::{note_cluster_7, note_cluster_8, note_cluster_9};
use crate::fs;
use brickfs_common::errno::Errno;
use brickfs_common::ids::ClientId;
use brickfs_records::effect::Effect;
use brickfs_records::meta::Position;
use brickfs_replication::space::FsLimits;
use rustix::fs::AtFlags;
use std::path::Path;

impl BrickCondition for PosixStore {
    fn path(&self) -> &Path {
        &self.path
    }

    fn limits(&self) -> FsLimits {
        self.limits
    }

    fn has_coded(&self) -> bool {
        self.has_coded
    }

    fn damage(&self) -> &[String] {
        &self.damage
    }

    fn forget_damage(&mut self) {
        self.damage.clear();
    }

    fn forget_disproved_damage(&mut self) {
        self.damage.retain(|line| line.ends_with(crate::condition::LASTING));
        self.unreadable.forget_needs_fsck();
    }

    fn restore_damage(&mut self, earlier: &[String]) {
        self.damage.retain(|line| !earlier.contains(line));
        self.damage.splice(..0, earlier.iter().cloned());
        self.damage.truncate(super::answers::DAMAGE_LINES_MAX);
    }

    fn damage_count(&self) -> u64 {
        self.damage_count
    }

    fn repair_count(&self) -> u64 {
        self.repairs
    }

    fn refill_ballast(&mut self) {
        self.ballast.refill();
        self.rollback.start();
    }

    fn reclaim_space(&self, spare_bytes: u64) -> bool {
        self.speculation.as_ref().is_some_and(|it| it.reclaim(spare_bytes))
    }

    fn finish_upgrade(&mut self) {
        self.upgrade.finish(&self.path, note_cluster_7);
        self.claims.allow_packs();
    }

    fn note_cluster_8(&mut self) {
        self.upgrade_8.finish(&self.path, note_cluster_8);
    }

    fn has_cluster_8(&self) -> bool {
        matches!(self.upgrade_8, Upgrade::Recorded)
    }

    fn note_cluster_9(&mut self) {
        if !self.has_cluster_9() {
            self.upgrade_9.finish(&self.path, note_cluster_9);
            self.checksums.allow_doubts();
        }
        if self.has_cluster_9() {
            self.log.start_chain();
        }
        if self.has_cluster_9() && self.syncing.may_use_tails() {
            self.log.start_tail();
        }
    }

    fn has_cluster_9(&self) -> bool {
        matches!(self.upgrade_9, Upgrade::Recorded)
    }

    fn refuses_older_releases(&self) -> bool {
        matches!(self.upgrade, Upgrade::Recorded)
    }

    fn checksums(&self) -> &Checksums {
        &self.checksums
    }

    fn lost_power(&self) -> bool {
        self.mount.lost_power()
    }

    fn outlived(&mut self, effect: &Effect) -> bool {
        redo::outlived(self, effect)
    }

    fn note_loss(&self, flushed: Position) {
        self.mount.note_loss(flushed)
    }

    fn loss(&self) -> Result<u64, Errno> {
        self.mount.loss()
    }

    fn note_mended(&mut self) {
        self.mount.note_mended()
    }

    fn is_unseen(&self) -> bool {
        self.mount.is_unseen()
    }

    fn note_unseen(&mut self, is_unseen: bool) {
        self.mount.note_unseen(is_unseen)
    }

    fn note_clean(&mut self) {
        if super::syncing::flusher(self)().is_ok() {
            self.checksums.shut_down(super::syncing::flusher(self));
            self.close_usage();
            self.mount.note_clean();
        }
    }

    fn is_wiped(&self) -> bool {
        wiped::is_wiped(self)
    }

    fn was_emptied(&mut self) -> bool {
        wiped::was_emptied(self)
    }

    fn has_shown_names(&self) -> Result<bool, Errno> {
        wiped::has_shown_names(self)
    }

    fn has_nameless_file(&self) -> Result<bool, Errno> {
        wiped::has_nameless_file(self)
    }

    fn note_client(&self, id: &ClientId) -> Result<(), Errno> {
        apply::unless(fs::symlinkat(&self.clients, id.hex(), b"1".as_slice()), rustix::io::Errno::EXIST)
    }

    fn forget_client(&self, id: &ClientId) -> Result<(), Errno> {
        apply::unless(fs::unlinkat(&self.clients, id.hex(), AtFlags::empty()), rustix::io::Errno::NOENT)
    }

    fn noted_clients(&self) -> Result<Vec<ClientId>, Errno> {
        let names = own_names(&self.clients)?;
        Ok(names.iter().filter_map(|name| std::str::from_utf8(name).ok()?.parse().ok()).collect())
    }
}
