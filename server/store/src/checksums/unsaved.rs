//! Completes the ledger in the snapshot of a subvolume, which lacks what has changed since the last checkpoint.
//!
//! The changes are copied from memory while the snapshot's cut holds all writes. A checkpoint may run until the snapshot is
//! taken: no data changes meanwhile, so its tables are as right as these.

use super::directory::{Directory, LEDGER, names};
use super::header::{self, Header, Progress, State};
use super::ledger::Ledger;
use super::recent;
use super::rows::Encoded;
use super::sums::Sums;
use super::table::{PARTS_DIR, TableId};
use super::walk::Position;
use crate::fs::{self, File};
use crate::posix::errno;
use brickfs_common::errno::Errno;
use std::path::Path;
use std::sync::Arc;

/// What a ledger has only in memory. The default stands for a brick without a ledger.
#[derive(Default)]
pub struct Unsaved(Option<Changes>);

struct Changes {
    id: u64,
    state: State,
    tables: Vec<Encoded>,
    pages: Sums,
    /// The log with only the candidates that are still needed.
    log: Vec<u8>,
}

impl Unsaved {
    pub(super) fn of(ledger: &mut Ledger) -> Result<Unsaved, Errno> {
        ledger.note_losses();
        let mut state = ledger.header.state.clone();
        let walk = ledger.backlog.unsettled().next().map(|_| Position::START).or(ledger.backlog.position());
        if walk.is_some() && !state.is_extended {
            // The header of release 0.3.0 cannot say that some files have no rows yet.
            return Ok(Unsaved(None));
        }
        (state.intents, state.progress) = (Default::default(), Progress { walk, least_tables: 0, is_closed: true });
        let (tables, pages) = (ledger.rows.encode_dirty()?, ledger.sums.copy_dirty());
        let log = recent::encode(&ledger.dir, ledger.candidates.records())?;
        state.doubts.has_gap = false;
        Ok(Unsaved(Some(Changes { id: ledger.dir.id, state, tables, pages, log })))
    }

    /// Writes the changes into the snapshot's `.brickfs`, or deletes its ledger if they belong to another.
    pub fn store(self, dot_dir: &Path) -> Result<(), Errno> {
        let (dot, path) = (Arc::new(File::open(dot_dir)?), dot_dir.join(LEDGER));
        let stamped = header::read_stamp(&dot)?.map(|(id, _)| id);
        let Some(Changes { id, state, tables, pages, log }) = self.0.filter(|it| Some(it.id) == stamped) else {
            header::revoke(&dot)?;
            return if fs::exists(&path)? { fs::remove_tree(&path).map_err(errno) } else { Ok(()) };
        };
        let dir = Directory { dot, id };
        fs::create_dir_all(&path.join(PARTS_DIR))?;
        for (table, bytes) in &tables {
            dir.remove(&table.name())?;
            bytes.iter().try_for_each(|bytes| dir.write(&table.name(), 0, bytes).map(drop))?;
        }
        pages.write_to(dir.clone())?;
        dir.remove(super::journal::NAME)?;
        let names = names(&dir.dot, LEDGER)?;
        recent::numbers_in(&names).into_iter().try_for_each(|number| dir.remove(&recent::name_of(number)))?;
        dir.write(&recent::name_of(state.doubts.first_segment), 0, &log)?;
        let count = names.iter().filter_map(|name| TableId::parse_top(name)).count();
        let mut header = Header::new(dir);
        header.state = state;
        header.state.closed_with = header.state.progress.walk.is_none().then_some(count);
        header.save()
    }
}
