//! The heal interface of a POSIX brick. `copies` does the work.

use super::PosixStore;
use super::copies::look::{self, Looker};
use super::copies::{self, digest, walk};
use crate::aside::Aside;
use crate::checksums::Checksums;
use crate::files::{FileStore as _, OpenFile};
use crate::fs::File;
use crate::heal::{HealReader, HealStore, OpenDir, Scan, Scanner};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::absence::LocalFile;
use brickfs_replication::heal::estimate::FileSize;
use brickfs_replication::heal::portion::{Digests, Inside};
use brickfs_replication::heal::read_check::FileSeen;
use brickfs_replication::heal::verdict::KeyState;
use brickfs_replication::key::Key;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

impl HealStore for PosixStore {
    fn read_key(&mut self, key: &Key, max_bytes: usize) -> Result<(Key, Bytes), Errno> {
        copies::read_key(self, key, max_bytes)
    }

    fn file_to_clone(&mut self, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno> {
        Ok(digest::see_file(self, gfid)?.map(|(_, file)| file))
    }

    fn says_gone(&self, content: &[u8]) -> bool {
        copies::is_gone(content)
    }

    fn says_parked(&self, content: &[u8]) -> bool {
        copies::is_parked(content)
    }

    fn object_in(&self, content: &[u8]) -> Option<(Gfid, Kind)> {
        copies::object_in(content)
    }

    fn peek_name(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Gfid>, Errno> {
        copies::peek_name(self, parent, name)
    }

    fn lacks_object(&mut self, gfid: &Gfid) -> bool {
        copies::lacks_object(self, gfid)
    }

    fn has_object(&mut self, gfid: &Gfid) -> bool {
        copies::has_object(self, gfid)
    }

    fn file_worth_keeping(&mut self, gfid: &Gfid) -> Option<LocalFile> {
        copies::keeping::worth_keeping(self, gfid)
    }

    fn aside(&self) -> &Arc<Aside> {
        &self.aside
    }

    fn heal_reader(&self) -> Box<dyn HealReader> {
        Box::new(copies::offer::Reader::of(self))
    }

    fn lacks_data(&mut self, gfid: &Gfid, content: &[u8]) -> bool {
        copies::lacks_data(self, gfid, content)
    }

    fn scan_changed_since(&mut self, time: Timestamp) -> Result<Scan, Errno> {
        walk::scan_changed_since(self, time)
    }

    fn nameless_keys(&mut self) -> Result<Vec<Key>, Errno> {
        walk::nameless_keys(self)
    }

    fn digest(&mut self, key: &Key) -> Result<u128, Errno> {
        digest::digest(self, key)
    }

    fn describe(&mut self, key: &Key) -> KeyState {
        digest::describe(self, key)
    }

    fn inspect_file(&mut self, gfid: &Gfid) -> Result<Option<(FileSeen, OpenFile)>, Errno> {
        digest::see_file(self, gfid)?.map(|(seen, _)| Ok((seen, self.open_file(gfid)?))).transpose()
    }

    fn open_unverified(&mut self, gfid: &Gfid) -> Option<OpenFile> {
        digest::see_file(self, gfid).ok()?.map(|(_, file)| file as OpenFile)
    }

    fn outline(&mut self, gfid: &Gfid) -> (u128, Option<Kind>, OpenDir) {
        look::outline(self, gfid)
    }

    fn dir_to_list(&mut self, gfid: &Gfid) -> Result<OpenDir, Errno> {
        look::dir_to_list(self, gfid)
    }

    fn scanner(&self) -> Result<Box<dyn Scanner>, Errno> {
        Ok(Box::new(look::looker(self)?))
    }

    fn size_of(&self, gfid: &Gfid) -> FileSize {
        look::size_of(self, gfid)
    }

    fn path_in_volume(&mut self, parent: &Gfid, name: &[u8]) -> String {
        look::path_in_volume(self, parent, name)
    }

    fn path_of_dir(&mut self, gfid: &Gfid) -> Option<String> {
        look::path_of_dir(self, gfid)
    }
}

impl Scanner for Looker {
    fn keys(&self, gfid: &Gfid, dir: &OpenDir) -> Result<Vec<Key>, Errno> {
        Looker::keys(self, gfid, dir.as_deref())
    }

    fn data_of(&self, gfid: &Gfid) -> Result<(Inside, u64), Errno> {
        Looker::data_of(self, gfid)
    }

    fn pieces(&self, gfid: &Gfid, pieces: Range<u64>) -> Result<(Digests<u64>, u64), Errno> {
        Looker::pieces(self, gfid, pieces)
    }

    fn spans(&self, gfid: &Gfid, from: u64, checksums: &Checksums) -> Result<(Digests<u64>, u64), Errno> {
        Looker::spans(self, gfid, from, checksums)
    }

    fn names(
        &self,
        gfid: &Gfid,
        dir: &OpenDir,
        max: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(BTreeSet<Vec<u8>>, u64), Errno> {
        Looker::names(self, gfid, dir.as_deref(), max, wanted)
    }

    fn probe_name(&self, parent: &Gfid, dir: &OpenDir, name: &[u8]) -> bool {
        Looker::probe_name(self, parent, dir.as_deref(), name)
    }

    fn named_inode(&self, gfid: &Gfid) -> Option<u64> {
        Looker::named_inode(self, gfid)
    }
}
