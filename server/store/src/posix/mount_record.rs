//! Detects that a brick may have lost power, and records what still has to be done about it.
//!
//! `.brickfs/mounted` holds the boot ID and the mount under which the brick is in use, or says that it was closed cleanly.
//! A crash of `brickd` changes neither. If they differ at the next start, power may have been lost, and more than the last
//! effect may be missing.
//!
//! A replica that lost power is repaired from the others. If all replicas lost power, the set's names may disagree with
//! those of other sets. `.brickfs/unseen` then records that the primary still has to run a recovery scan.
//!
//! An extended attribute of the root directory identifies the last power loss, which is reported to clients. A replica that
//! is repaired copies it with the directory (see `docs/internals/replication.md`).

use super::{DOT_DIR, errno};
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_records::meta::Position;
use rustix::fs::OFlags;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

const CLEAN: &str = "clean\n";
/// Followed by a random number, which tells apart two losses under one mount.
const DISK_ERROR: &str = "disk-error";
/// On the root directory: the number of the loss that the state of this brick comes from. It stands there for the other
/// members too, so it is none of the attributes that `copies` leaves out.
const LOSS_XATTR: &str = "trusted.brickfs.loss";

fn file(brick: &Path) -> PathBuf {
    brick.join(DOT_DIR).join("mounted")
}

fn unseen_file(brick: &Path) -> PathBuf {
    brick.join(DOT_DIR).join("unseen")
}

/// The first line of the record. A crash in `write_durably` can leave the end of a longer record after it.
fn read_record(brick: &Path) -> io::Result<String> {
    Ok(fs::read_to_string(file(brick))?.split_inclusive('\n').take(1).collect())
}

/// A crash must not leave the record empty, which would count as a power loss. Overwriting it also works on a full disk.
fn write_durably(path: &Path, text: &str) -> io::Result<()> {
    let file = match File::open_with(path, OFlags::WRONLY) {
        Err(error) if error.kind() == ErrorKind::NotFound => return fs::replace(path, text),
        opened => opened?,
    };
    file.write_all_at(text.as_bytes(), 0)?;
    fs::ftruncate(&file, text.len() as u64)?;
    file.sync_all()
}

/// Makes the next start of the brick count as one after a new power loss.
pub(super) fn note_disk_error(brick: &Path) -> io::Result<()> {
    write_durably(&file(brick), &format!("{DISK_ERROR} {}\n", fs::random(&File::open(brick)?) as u64))
}

/// The power loss state of one brick.
pub(super) struct MountRecord {
    path: PathBuf,
    root: Arc<File>,
    lost_power: bool,
    is_unseen: bool,
    /// The record as the last process left it.
    previous: String,
}

impl MountRecord {
    /// Reads the record of the brick at `path`. Unless power may have been lost, records that the brick is in use.
    /// A sealed image has nothing to lose, and needs no record.
    pub fn open(path: &Path, root: Arc<File>, is_sealed: bool) -> Result<MountRecord, Errno> {
        let previous = match read_record(path) {
            _ if is_sealed => String::new(),
            // `look_at_mount` judges these.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => String::new(),
            read => read?,
        };
        let mut record = MountRecord {
            path: path.to_owned(),
            root,
            lost_power: false,
            // A needless scan does no harm.
            is_unseen: fs::exists(unseen_file(path)).unwrap_or(true),
            previous,
        };
        record.lost_power = !is_sealed && record.look_at_mount()?;
        Ok(record)
    }

    /// Whether the last process did not close the brick.
    pub fn follows_crash(&self) -> bool {
        !self.previous.is_empty() && self.previous != CLEAN
    }

    /// Makes the brick recover as it would after a power loss.
    pub fn assume_power_loss(&mut self) {
        self.lost_power = true;
    }

    /// Whether power may have been lost since the brick was last used; if not, notes that it is used now.
    fn look_at_mount(&self) -> Result<bool, Errno> {
        let io_errno = |error: io::Error| error.raw_os_error().map_or(Errno::EIO, Errno);
        let now = fs::this_mount(&self.root).map_err(io_errno)?;
        match read_record(&self.path) {
            Ok(then) if then != now && then != CLEAN => return Ok(true),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if error.kind() == ErrorKind::InvalidData => return Ok(true),
            Err(error) => return Err(io_errno(error)),
        }
        // On the disk before anything is changed: what it replaces says that nothing can have been lost.
        write_durably(&file(&self.path), &now).map_err(io_errno)?;
        Ok(false)
    }

    /// Whether power may have been lost before the brick was opened.
    pub fn lost_power(&self) -> bool {
        self.lost_power
    }

    /// What the brick has since `flushed` is in doubt: this loss gets a number. The same loss gets the same one each time
    /// that the brick is opened until it is made good, and another one another, since the brick is mounted anew.
    pub fn note_loss(&self, flushed: Position) {
        if let Err(error) = self.write_loss(flushed) {
            tracing::error!(brick = %self.path.display(), "cannot record the power loss, so clients will not be told of it: {error}");
        }
    }

    fn write_loss(&self, flushed: Position) -> Result<(), Errno> {
        let mount = fs::this_mount(&self.root)?;
        let error = self.previous.strip_prefix(DISK_ERROR).unwrap_or_default();
        let number = xxh3_64(format!("{mount}{flushed}{error}").as_bytes()).max(1);
        if self.loss()? == number {
            return Ok(());
        }
        fs::fsetxattr(&self.root, LOSS_XATTR, &number.to_le_bytes()).map_err(errno)
    }

    /// The number of the loss that the state of the brick comes from; 0: none yet.
    pub fn loss(&self) -> Result<u64, Errno> {
        let mut bytes = [0u8; 8];
        match fs::fgetxattr(&self.root, LOSS_XATTR, &mut bytes[..]) {
            Ok(_) => Ok(u64::from_le_bytes(bytes)),
            Err(rustix::io::Errno::NODATA) => Ok(0),
            Err(error) => Err(errno(error)),
        }
    }

    /// The brick has been looked through.
    pub fn note_mended(&mut self) {
        self.lost_power = false;
        self.note(fs::this_mount(&self.root));
    }

    /// Whether it is to be looked through by who leads its set.
    pub fn is_unseen(&self) -> bool {
        self.is_unseen
    }

    /// See `is_unseen`.
    pub fn note_unseen(&mut self, is_unseen: bool) {
        self.is_unseen = is_unseen;
        let path = unseen_file(&self.path);
        let noted =
            if is_unseen { File::create(&path).and_then(|file| file.sync_all()) } else { fs::remove_file(&path) };
        if let Some(error) = noted.err().filter(|error| is_unseen || error.kind() != ErrorKind::NotFound) {
            tracing::warn!(brick = %self.path.display(), is_unseen, "cannot record this, so a restart will not know of it: {error}");
        }
    }

    /// The brick is closed, and all of it is on the disk.
    pub fn note_clean(&mut self) {
        if !self.lost_power {
            self.note(Ok(CLEAN.to_owned()));
        }
    }

    fn note(&self, text: io::Result<String>) {
        if let Err(error) = text.and_then(|text| write_durably(&file(&self.path), &text)) {
            tracing::warn!(brick = %self.path.display(), "the recovery scan will run again: {error}");
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::WritableStore as _;
    use crate::condition::BrickCondition as _;
    use crate::log::EffectLog;
    use crate::posix::PosixStore;
    use brickfs_common::ids::{Gfid, SetId};

    /// A new brick for one test.
    pub fn scratch(test: &str) -> PathBuf {
        let scratch = std::env::temp_dir().join(format!("brickfs-{test}-{}", std::process::id()));
        let dot = scratch.join(DOT_DIR);
        for name in ["handles", "orphans", "limbo", "claims", "tmp", "pending", "commits", "parked", "clients"] {
            std::fs::create_dir_all(dot.join(name)).unwrap();
        }
        EffectLog::create(&dot.join("log")).unwrap();
        scratch
    }

    pub fn open(brick: &Path) -> PosixStore {
        let (log, _) = EffectLog::open(&brick.join(DOT_DIR).join("log")).unwrap();
        PosixStore::open(brick, SetId(0), log, Default::default()).unwrap()
    }

    #[test]
    fn ending_a_recovery_scan_twice_logs_no_warning() {
        let brick = scratch("scan-ended");
        let (mut store, log) = (open(&brick), brick.join("warnings"));
        let subscriber = tracing_subscriber::fmt().with_writer(std::fs::File::create(&log).unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || [true, false, false].map(|it| store.note_unseen(it)));
        assert_eq!(std::fs::read_to_string(log).unwrap(), "");
        std::fs::remove_dir_all(&brick).unwrap();
    }

    #[test]
    fn a_file_that_was_being_made_is_told_from_a_damaged_one() {
        let brick = scratch("unfinished");
        let handles = brick.join(DOT_DIR).join("handles");
        let mut store = open(&brick);
        let gfid = Gfid([7; 16]);
        let handle = handles.join("07/07").join(gfid.hex());
        std::fs::create_dir_all(handle.parent().unwrap()).unwrap();
        assert!(!store.drop_unfinished(&gfid).unwrap(), "nothing is there");
        std::fs::write(&handle, "data").unwrap();
        assert!(!store.drop_unfinished(&gfid).unwrap(), "it has data");
        std::fs::write(&handle, "").unwrap();
        std::fs::hard_link(&handle, brick.join("name")).unwrap();
        assert!(!store.drop_unfinished(&gfid).unwrap(), "it has a name");
        std::fs::remove_file(brick.join("name")).unwrap();
        assert!(store.drop_unfinished(&gfid).unwrap() && !handle.exists());
        std::os::unix::fs::symlink("target", &handle).unwrap();
        assert!(store.drop_unfinished(&gfid).unwrap() && handle.symlink_metadata().is_err());
        std::fs::remove_dir_all(&brick).unwrap();
    }

    #[test]
    fn a_brick_knows_that_it_was_mounted_anew_and_not_closed() {
        let scratch = scratch("mounted");
        let dot = scratch.join(DOT_DIR);
        let open = || open(&scratch);
        let noted = || std::fs::read_to_string(dot.join("mounted")).unwrap();
        assert!(!open().lost_power(), "a new brick");
        assert_eq!(noted().split(' ').count(), 2);
        assert!(!open().lost_power(), "the same mount");
        std::fs::write(dot.join("mounted"), "another 7\n").unwrap();
        let mut store = open();
        assert!(store.lost_power());
        store.note_clean();
        assert_eq!(noted(), "another 7\n", "it has not been looked through");
        store.note_mended();
        assert!(!store.lost_power() && !open().lost_power());
        store.note_clean();
        assert_eq!(noted(), CLEAN);
        assert!(!open().lost_power() && noted() != CLEAN);
        std::fs::remove_dir_all(&scratch).unwrap();
    }
}
