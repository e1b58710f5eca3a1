//! What a replica stores before a change, so that it knows after a power loss what is in doubt (PROTOCOL 19): the keys in
//! its `trail`, and for the ctime scan the overwritten files in its log (`overwrites`).

use super::actions::note_at_mark;
use super::overwrites::overwritten;
use super::trail::Trail;
use crate::brick::records::effect::{Effect, Note, Step};
use crate::brick::set::SetEngine;
use crate::brick::store::Overwriting;
use crate::brick::store::files::Flush;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::key::{Key, TO_END};
use std::collections::BTreeSet;
use std::ops::Range;

/// Most files that one log record names.
const NAMED_AT_ONCE: usize = 8_192;

/// The keys that a log record is about to change. A new file counts with all its data, see `Trail::cover_young`.
fn changed_by(record: &Effect) -> Vec<Key> {
    let mut keys = super::keys::keys_of(record);
    for step in &record.steps {
        match step {
            Step::Note(Note::Healed(healed)) => {
                for key in healed {
                    keys.push(key.clone());
                    // An interrupted heal of data can leave the file with other attributes.
                    if let Key::Data { gfid, .. } = *key {
                        keys.push(Key::Object { gfid });
                    }
                }
            }
            Step::Make { object, .. } if object.kind == Kind::File => {
                keys.push(Key::Data { gfid: Gfid(object.gfid), start: 0, end: TO_END });
            }
            _ => {}
        }
    }
    keys
}

impl SetEngine {
    pub(super) fn trail(&mut self) -> Option<&mut Trail> {
        self.replica_mut()?.trail.as_mut()
    }

    /// Adds a record's keys to the trail, and then the record to the log, from which a restart may redo it.
    pub(in crate::brick::set) fn write_ahead(&mut self, record: &Effect) -> Result<(), Errno> {
        if let Some(trail) = self.trail() {
            trail.record(record.position, changed_by(record))?;
        }
        self.store.append(record)
    }

    /// Whether a power loss would leave a range in doubt, or it has no old data. If not, the next naming sees to that.
    pub(super) fn may_overwrite_range(&mut self, gfid: Gfid, range: &Range<u64>) -> bool {
        let Some(replica) = &mut self.replication.replica else { return true };
        let (is_named, barrier) = (replica.overwrites.write_over(&gfid), replica.last_barrier().1);
        let is_covered = replica.trail.as_mut().is_none_or(|trail| trail.covers(gfid, range));
        if is_named && is_covered {
            return true;
        }
        let mut lacking = replica.trail.as_mut().filter(|_| !is_covered);
        match self.store.overwriting(&gfid, range.start, barrier) {
            Overwriting::Nothing => true,
            Overwriting::Young if lacking.as_mut().is_none_or(|trail| trail.cover_young(gfid, range)) => {
                is_named || replica.overwrites.write_over_young(gfid)
            }
            Overwriting::Young | Overwriting::Old => {
                lacking.into_iter().for_each(|trail| trail.ask(gfid, range));
                replica.overwrites.ask(gfid);
                false
            }
        }
    }

    /// Work that makes the log durable, and the regions that the trail was asked for. `end_naming_flush` follows it.
    pub(super) fn naming_flusher(&mut self) -> Flush {
        let now_ms = self.replica().map_or(0, |replica| replica.now_ms());
        match self.trail().is_some_and(|trail| trail.begin_commit(now_ms)) {
            true => self.store.syncer(&[]),
            false => self.store.log_flusher(),
        }
    }

    pub(super) fn end_naming_flush(&mut self) {
        let now_ms = self.replica().map_or(0, |replica| replica.now_ms());
        self.trail().into_iter().for_each(|trail| trail.end_commit(now_ms));
    }

    /// Names what an effect of a former primary overwrites. It cannot wait, so one flush covers the following ones too.
    pub(super) fn name_adopted(&mut self, keys: &[Key]) -> Result<(), Errno> {
        let following = self.replica().map(|replica| replica.adopted_next()).unwrap_or_default();
        let mut files = BTreeSet::new();
        for (gfid, range) in overwritten(keys).chain(following) {
            self.trail().into_iter().for_each(|trail| trail.ask(gfid, &range));
            files.insert(gfid);
        }
        for some in files.iter().map(|gfid| gfid.0).collect::<Vec<_>>().chunks(NAMED_AT_ONCE) {
            note_at_mark(self, Note::Overwritten { files: some.to_vec(), is_all: false })?;
        }
        self.naming_flusher()()?;
        self.end_naming_flush();
        self.replica_mut().into_iter().for_each(|replica| replica.overwrites.named_at_once(&files));
        Ok(())
    }

    /// Work that flushes the brick for a barrier, and then shortens the trail.
    pub(super) fn barrier_flusher(&mut self) -> Flush {
        let (flush, has_failed) = (self.store.flusher(), self.has_failed());
        let Some(replica) = self.replication.replica.as_mut().filter(|_| !has_failed) else { return flush };
        let (sure, is_healed) = (replica.flushed_for_sure(), !replica.is_to_be_made_good());
        let Some(trail) = &mut replica.trail else { return flush };
        let shorten = trail.begin_barrier(sure, is_healed, self.store.syncer(&[]));
        Box::new(move || flush().and_then(|()| shorten()))
    }
}
