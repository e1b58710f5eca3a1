//! Tests of a real store with checksums on a simulated disk.

mod bad_blocks;
mod clones;
mod coded_rows;
mod costs;
mod crashes;
mod damage;
mod doubts;
mod errors;
mod forms;
mod read_errors;

use super::sums::{HEAD_PIECES, PAGE_PIECES};
use super::{Checkpoint, Checksums, PIECE_BYTES};
use crate::condition::BrickCondition as _;
use crate::files::FileStore as _;
use crate::format::{BrickIdentity, DOT_DIR, initialise};
use crate::fs::File;
use crate::heal::HealStore as _;
use crate::log::EffectLog;
use crate::posix::PosixStore;
use crate::sim::disk::{Counts, SharedDisks, brick_path};
use crate::{BrickStore as _, WritableStore as _};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, ClusterId, Gfid, SetId, VolumeId};
use brickfs_records::effect::{Stamp, Step};
use brickfs_records::handover::HandoverStep;
use brickfs_replication::key::{Key, TO_END};
use rustix::fs::OFlags;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const SET: SetId = SetId(0);
const FILE: Gfid = Gfid([7; 16]);
/// The start of a file, and offsets shortly before its checksums change their place in the ledger.
const REGIONS: [u64; 3] = [0, (HEAD_PIECES - 2) * PIECE_BYTES, (PAGE_PIECES - 2) * PIECE_BYTES];
const REGION_BYTES: usize = 20_000;
const UNLIMITED: Duration = Duration::from_secs(3600);

struct Brick {
    disks: SharedDisks,
    store: PosixStore,
}

/// Files that are spread evenly over one bucket of handles, as those that are created together.
fn nth(index: u32) -> Gfid {
    Gfid((u128::from_be_bytes(FILE.0) ^ (u128::from(index.reverse_bits()) << 80)).to_be_bytes())
}

fn open(path: &Path) -> PosixStore {
    let (log, _) = EffectLog::open(&path.join(DOT_DIR).join("log")).unwrap();
    PosixStore::open(path, SET, log, Default::default()).unwrap()
}

impl Brick {
    /// An empty brick without a ledger.
    fn new(node: usize) -> Brick {
        let mut brick = Brick::before_upgrade(node);
        brick.checksums().allow_extended_forms();
        brick.store.note_cluster_9();
        brick
    }

    /// The same in a cluster that still has nodes of release 0.3.0.
    fn before_upgrade(node: usize) -> Brick {
        let (disks, path) = (SharedDisks::new(node, 0, Default::default), brick_path(node, 0));
        disks.lock().mount(SET, 0);
        let identity = BrickIdentity {
            cluster: ClusterId([1; 16]),
            volume: VolumeId([2; 16]),
            volume_name: "test".into(),
            brick: BrickId([3; 16]),
            incarnation: 1,
            set: SET,
            is_root_home: true,
        };
        initialise(&path, &identity, Default::default()).unwrap();
        Brick { disks, store: open(&path) }
    }

    /// A brick with `FILE`, which has ones in all `REGIONS`, and with stored checksums.
    fn with_file(node: usize) -> Brick {
        let mut brick = Brick::new(node);
        brick.sync();
        brick.create(FILE).unwrap();
        REGIONS.iter().for_each(|offset| brick.write(FILE, *offset, &[1; REGION_BYTES]).unwrap());
        brick.sync();
        brick
    }

    /// Adds small files that share a top table, and stores their checksums.
    fn with_small_files(mut self, count: u32) -> Brick {
        self.sync();
        (0..count).for_each(|it| self.create(nth(it)).and_then(|()| self.write(nth(it), 0, b"data")).unwrap());
        self.sync();
        self
    }

    /// What the disk has done since the last call.
    fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.disks.lock().counts)
    }

    fn checksums(&self) -> &Checksums {
        self.store.checksums()
    }

    fn sync(&self) {
        self.checksums().keep_up(UNLIMITED, Checkpoint::Complete, self.store.flusher());
    }

    /// Kills the process and starts another.
    fn restart(&mut self) {
        self.disks.lock().process = Arc::default();
        self.store = open(&self.store.path);
        self.store.note_mended();
    }

    fn lose_power(&mut self, choose: impl FnMut(usize) -> usize) {
        self.disks.lock().lose_power(0, choose);
        self.restart();
    }

    fn apply(&mut self, step: Step) -> Result<(), Errno> {
        self.store.apply(&step, &Stamp { position: Default::default(), time: Default::default() })
    }

    /// Creates or replaces a file, as a move does.
    fn create(&mut self, gfid: Gfid) -> Result<(), Errno> {
        self.apply(Step::Handover(HandoverStep::Stage { gfid, kind: Kind::File, from: SET, target: Vec::new() }))
    }

    fn write(&mut self, gfid: Gfid, offset: u64, data: &[u8]) -> Result<(), Errno> {
        self.store.open_writable(&gfid)?.write(offset, data).map_err(|short| short.error)
    }

    fn truncate(&mut self, gfid: Gfid, size: u64) -> Result<(), Errno> {
        let (gfid, size) = (gfid.0, Some(size));
        self.apply(Step::SetAttr { gfid, size, perm: None, uid: None, gid: None, atime: None, mtime: None })
    }

    fn read(&mut self, gfid: Gfid, offset: u64, size: usize) -> Result<Vec<u8>, Errno> {
        Ok(self.store.open_file(&gfid)?.read(offset, size)?.to_vec())
    }

    fn heal_from(&mut self, source: &mut Brick) -> Result<(), Errno> {
        let mut keys = vec![Key::Data { gfid: FILE, start: 0, end: TO_END }, Key::Object { gfid: FILE }];
        while let Some(key) = keys.pop() {
            let (key, content) = source.store.read_key(&key, usize::MAX)?;
            self.store.take_over(&key, &content)?;
            if let Key::Data { end: start, .. } = key
                && start < TO_END
            {
                keys.push(Key::Data { gfid: FILE, start, end: TO_END });
            }
        }
        Ok(())
    }

    fn own(&self, path: &str) -> PathBuf {
        self.store.path.join(DOT_DIR).join(path)
    }

    /// Opens `FILE` behind the store's back.
    fn raw(&self) -> File {
        File::open_with(self.own(&format!("orphans/{}", FILE.hex())), OFlags::RDWR).unwrap()
    }

    fn rot(&self, offset: u64) {
        self.raw().write_all_at(b"rot", offset).and_then(|()| self.raw().sync_all()).unwrap();
    }
}
