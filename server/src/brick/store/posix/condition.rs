//! The condition of a POSIX brick. `mounted` and `wiped` do the work.

use super::PosixStore;
use crate::brick::effect::Effect;
use crate::brick::meta::Position;
use crate::brick::store::condition::BrickCondition;
use brickfs_common::errno::Errno;
use brickfs_common::ids::ClientId;
use brickfs_common::replicate::space::FsLimits;
use std::path::Path;

impl BrickCondition for PosixStore {
    fn path(&self) -> &Path {
        &self.path
    }

    fn limits(&self) -> FsLimits {
        self.limits
    }

    fn damage(&self) -> &[String] {
        &self.damage
    }

    fn refill_ballast(&mut self) {
        PosixStore::refill_ballast(self)
    }

    fn lost_power(&self) -> bool {
        PosixStore::lost_power(self)
    }

    fn outlived(&mut self, effect: &Effect) -> bool {
        PosixStore::outlived(self, effect)
    }

    fn note_loss(&self, flushed: Position) {
        PosixStore::note_loss(self, flushed)
    }

    fn loss(&self) -> Result<u64, Errno> {
        PosixStore::loss(self)
    }

    fn note_mended(&mut self) {
        PosixStore::note_mended(self)
    }

    fn is_unseen(&self) -> bool {
        PosixStore::is_unseen(self)
    }

    fn note_unseen(&mut self, is_unseen: bool) {
        PosixStore::note_unseen(self, is_unseen)
    }

    fn note_clean(&mut self) {
        PosixStore::note_clean(self)
    }

    fn is_wiped(&self) -> bool {
        PosixStore::is_wiped(self)
    }

    fn was_emptied(&mut self) -> bool {
        PosixStore::was_emptied(self)
    }

    fn has_shown_names(&self) -> Result<bool, Errno> {
        PosixStore::has_shown_names(self)
    }

    fn has_nameless_file(&self) -> Result<bool, Errno> {
        PosixStore::has_nameless_file(self)
    }

    fn note_client(&self, id: &ClientId) -> Result<(), Errno> {
        PosixStore::note_client(self, id)
    }

    fn forget_client(&self, id: &ClientId) -> Result<(), Errno> {
        PosixStore::forget_client(self, id)
    }

    fn noted_clients(&self) -> Result<Vec<ClientId>, Errno> {
        PosixStore::noted_clients(self)
    }
}
