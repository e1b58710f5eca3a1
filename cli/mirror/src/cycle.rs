//! One cycle: it takes a snapshot of the source, makes the target equal to it, and takes a snapshot of the target.
//!
//! ```text
//! Starting ─▶ Pruning ─▶ Filling ─▶ Closing ─▶ no record ─▶ the target's snapshot
//! ```
//! The record is stored on the target before the source's snapshot is taken. So if there is no record, the target equals the
//! one snapshot that the source has of this pair. All state is in the two volumes, and any host can continue a cycle.

use super::attributes;
use super::files::{Files, unless};
use super::fill::Fill;
use super::meter::Meter;
use super::options::Options;
use super::place::Placed;
use super::prune::{Changed, Prune};
use super::site::Site;
use super::target::{Diverged, HOLDING, Phase, RECORD_XATTR, Record, Target};
use super::tasks::Position;
use anyhow::{bail, ensure};
use brickfs_admin::clock::now_ms;
use brickfs_admin::notice;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use brickfs_common::name::Name;
use brickfs_common::quota::report::HAS_QUOTAS;
use brickfs_common::snapshot::mirror::{MirrorName, Pair};
use brickfs_common::snapshot::report::SnapshotRow;
use bytes::Bytes;

/// Where the recovery from a power loss puts objects whose names were lost.
const LOST_AND_FOUND: &str = "lost+found";

/// An error that no further attempt can cure.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Refusal(String);

fn needs_verify(reason: &str) -> anyhow::Error {
    Refusal(format!("{reason}: run the mirror with --verify, which makes the target equal to the source")).into()
}

fn names(rows: Vec<SnapshotRow>) -> Vec<String> {
    rows.into_iter().map(|row| row.name).collect()
}

fn lost_and_found(files: &Files) -> anyhow::Result<Option<Attr>> {
    Ok(files.lookup(files.root(), &Name::new(LOST_AND_FOUND)?)?)
}

/// See the module.
pub struct Cycle<'a> {
    options: &'a Options,
    source_site: &'a Site,
    target_site: &'a Site,
    target: Target,
    pair: Pair,
}

impl<'a> Cycle<'a> {
    /// Checks and locks the target.
    pub fn open(options: &'a Options, (source_site, target_site): &'a (Site, Site)) -> anyhow::Result<Cycle<'a>> {
        let (source, files) = (source_site.open(None)?.map(), target_site.open(None)?);
        let map = files.map();
        ensure!(source.id != map.id, Refusal("the target is the source itself: name another volume".to_owned()));
        ensure!(
            !map.options.contains_key(HAS_QUOTAS),
            Refusal("the target has quotas, which renames and hard links cannot cross: remove them".to_owned())
        );
        Ok(Cycle {
            options,
            source_site,
            target_site,
            target: Target::lock(files)?,
            pair: Pair::new(source.id, map.id),
        })
    }

    fn snapshots_of(&self, site: &Site) -> anyhow::Result<Vec<SnapshotRow>> {
        site.snapshots(|pair| pair == self.pair)
    }

    fn is_own(&self, record: &Record) -> bool {
        MirrorName::parse(&record.new).is_some_and(|name| name.pair == self.pair)
    }

    /// Records a new cycle. Its snapshot gets a name that neither volume has.
    fn begin(&self, old: Option<String>) -> anyhow::Result<Record> {
        let mut used = names(self.snapshots_of(self.source_site)?);
        used.extend(names(self.snapshots_of(self.target_site)?));
        // A cycle that is run by hand must not end the alert of a repeating mirror.
        let inherited = used.last().and_then(|name| MirrorName::parse(name)).map(|name| name.interval_s);
        let mut name = MirrorName {
            taken_s: now_ms() / 1_000,
            interval_s: self.options.every.or(inherited).unwrap_or(0),
            pair: self.pair,
        };
        while used.contains(&name.to_string()) {
            name.taken_s += 1;
        }
        let record = Record { old, new: name.to_string(), phase: Phase::Starting, position: Position::default() };
        self.target.set_record(Some(&record))?;
        Ok(record)
    }

    /// Gives up an unfinished cycle for one that compares everything. It asks first, because that deletes what others have written.
    pub fn begin_verify(&self, confirm: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
        if !self.target.is_empty()? {
            confirm()?;
        }
        self.source_site.settle()?;
        self.target_site.settle()?;
        self.expire()?;
        self.begin(None).map(drop)
    }

    /// Copies the source as it is now, and returns the name of its snapshots. An unfinished cycle has an older state, so it is
    /// completed first and followed by another.
    pub fn run(&self, meter: &Meter) -> anyhow::Result<String> {
        let earlier = names(self.source_site.settle()?.snapshots);
        let name = self.run_once(meter)?;
        if earlier.contains(&name) { self.run_once(meter) } else { Ok(name) }
    }

    fn run_once(&self, meter: &Meter) -> anyhow::Result<String> {
        // A snapshot that an earlier attempt has requested must not meet this one's changes.
        self.target_site.settle()?;
        self.expire()?;
        let mut record = match self.target.record()? {
            Some(record) if self.is_own(&record) => record,
            Some(_) => {
                return Err(needs_verify("the target has an unfinished copy of another volume, or one was restored"));
            }
            None => match self.snapshots_of(self.source_site)?.pop() {
                None if self.target.is_empty()? => self.begin(None)?,
                None => {
                    return Err(needs_verify("the target is not empty, and has no snapshot in common with the source"));
                }
                Some(SnapshotRow { name, .. }) => match self.reopen_if_disturbed(&name)? {
                    Some(record) => record,
                    None if names(self.snapshots_of(self.target_site)?).contains(&name) => {
                        self.check_other_mirrors(&name)?;
                        self.begin(Some(name))?
                    }
                    None => return self.seal(name, meter),
                },
            },
        };
        self.complete(&mut record, meter)?;
        self.seal(record.new, meter)
    }

    fn complete(&self, record: &mut Record, meter: &Meter) -> anyhow::Result<()> {
        match self.transfer(record, meter) {
            Err(error) if error.is::<Diverged>() => {
                self.recover(record, &error).and_then(|()| self.transfer(record, meter))
            }
            result => result,
        }
    }

    /// Checks that no name was added to the target's root or removed from it since the record was removed. The recovery from
    /// a power loss runs in the background and can add `lost+found` that late. Then the cycle has to be closed again.
    fn reopen_if_disturbed(&self, snapshot: &str) -> anyhow::Result<Option<Record>> {
        let source = self.source_site.open(Some(snapshot))?;
        let is_equal = |copy: &Files| anyhow::Ok(source.stat(source.root())?.mtime == copy.stat(copy.root())?.mtime);
        if is_equal(&self.target.files)? {
            return Ok(None);
        }
        if !self.has_stray_lost_and_found(&source)? {
            return Err(needs_verify("the root of the target has been changed since the last cycle"));
        }
        let is_taken = self.snapshots_of(self.target_site)?.iter().any(|row| row.name == snapshot);
        if is_taken && !is_equal(&self.target_site.open(Some(snapshot))?)? {
            self.target_site.delete([snapshot.to_owned()])?;
        }
        let record =
            Record { old: None, new: snapshot.to_owned(), phase: Phase::Closing, position: Position::default() };
        self.target.set_record(Some(&record))?;
        Ok(Some(record))
    }

    /// Notices that another mirror has written to the target since this snapshot, or that the direction was reversed.
    fn check_other_mirrors(&self, snapshot: &str) -> anyhow::Result<()> {
        let target = self.target.files.map().id;
        let mut rows = self.target_site.snapshots(|pair| pair.has_target(target) || pair == self.pair.reversed())?;
        match rows.pop().filter(|row| row.name != snapshot) {
            Some(row) => {
                Err(needs_verify(&format!("the target has been used since the last cycle, as '{}' shows", row.name)))
            }
            None => Ok(()),
        }
    }

    fn advance(&self, record: &mut Record, phase: Phase) -> anyhow::Result<()> {
        (record.phase, record.position) = (phase, Position::default());
        self.target.set_record(Some(record))
    }

    /// Takes the source's snapshot, and deletes those of cycles that were given up.
    fn start(&self, record: &mut Record) -> anyhow::Result<()> {
        let (existing, copied) = (self.source_site.settle()?.snapshots, names(self.snapshots_of(self.target_site)?));
        let mut abandoned = names(self.snapshots_of(self.source_site)?);
        abandoned.retain(|name| *name != record.new && Some(name) != record.old.as_ref() && !copied.contains(name));
        self.source_site.delete(abandoned)?;
        if !existing.iter().any(|row| row.name == record.new) {
            // The name has to give the time of this attempt.
            if MirrorName::parse(&record.new).is_none_or(|name| name.taken_s + 10 < now_ms() / 1_000) {
                *record = self.begin(record.old.clone())?;
            }
            self.source_site.take(&record.new, self.options.copy)?;
        }
        let new = self.source_site.open(Some(&record.new))?;
        let get = Fop::GetXattr { object: new.root(), name: Bytes::from_static(RECORD_XATTR) };
        if unless(&[Errno::ENODATA], new.data(get))?.is_some()
            || new.lookup(new.root(), &Name::new(HOLDING)?)?.is_some()
        {
            self.source_site.delete([record.new.clone()])?;
            bail!(
                "another mirror is writing to the source: try again after its cycle; if none is, rename '/{HOLDING}'"
            );
        }
        self.target.remove_from_root(HOLDING)?;
        self.advance(record, if record.old.is_some() { Phase::Pruning } else { Phase::Filling })
    }

    fn open_snapshot(&self, name: &str) -> anyhow::Result<Files> {
        match self.snapshots_of(self.source_site)?.iter().any(|row| row.name == name) {
            true => self.source_site.open(Some(name)),
            false => Err(needs_verify(&format!("the source has lost its snapshot '{name}'"))),
        }
    }

    /// Goes through the remaining phases.
    fn transfer(&self, record: &mut Record, meter: &Meter) -> anyhow::Result<()> {
        match record.phase {
            Phase::Diverged => bail!(Diverged),
            Phase::Starting => self.start(record)?,
            Phase::Pruning | Phase::Filling | Phase::Closing => {}
        }
        let (target, new) = (&self.target, self.open_snapshot(&record.new)?);
        let old = record.old.as_deref().filter(|_| record.phase != Phase::Closing);
        let old = old.map(|name| self.open_snapshot(name)).transpose()?;
        let checkpoints =
            |record: Record| move |position| target.set_record(Some(&Record { position, ..record.clone() }));
        let mut changed = Changed::UNKNOWN;
        if let (Phase::Pruning, Some(old)) = (record.phase, &old) {
            let prune = Prune { old, new: &new, target, holding: target.holding()?, meter };
            changed = prune.run(&record.position, &mut checkpoints(record.clone()))?;
            self.advance(record, Phase::Filling)?;
        }
        if record.phase == Phase::Filling {
            Fill::new(old.as_ref(), &new, target, meter)?
                .run((&record.position, &changed), &mut checkpoints(record.clone()))?;
            self.advance(record, Phase::Closing)?;
        }
        drop(old);
        self.close(record, &new)
    }

    fn close(&self, record: &Record, new: &Files) -> anyhow::Result<()> {
        let target = &self.target;
        // All objects are in place, so these are leftovers of an attempt that a power loss has ended.
        if self.has_stray_lost_and_found(new)? {
            target.remove_from_root(LOST_AND_FOUND)?;
        }
        let changed_at = |files: &Files| lost_and_found(files).map(|found| found.map(|attr| attr.mtime));
        ensure!(changed_at(new)? == changed_at(&target.files)?, Diverged);
        // Without a record, any snapshot that the source has left would pass for the target's state.
        let superseded = names(self.snapshots_of(self.source_site)?).into_iter().filter(|name| *name != record.new);
        self.source_site.delete(superseded)?;
        target.remove_from_root(HOLDING)?;
        let root = Placed::existing(target.files.stat(target.files.root())?);
        attributes::copy((new, &new.stat(new.root())?), &target.files, &root)?;
        target.set_record(None)
    }

    /// Whether the target has a `lost+found` that this snapshot lacks.
    fn has_stray_lost_and_found(&self, snapshot: &Files) -> anyhow::Result<bool> {
        Ok(lost_and_found(&self.target.files)?.is_some() && lost_and_found(snapshot)?.is_none())
    }

    /// The target differs from what the mirror has left. If a power loss explains that, the cycle starts again and compares
    /// everything. Otherwise people may be using the target, and only they can give up what they have written.
    fn recover(&self, record: &mut Record, error: &anyhow::Error) -> anyhow::Result<()> {
        self.target.flush()?;
        let is_stray = |name: &str| self.has_stray_lost_and_found(&self.open_snapshot(name)?);
        if let Some(old) = &record.old
            && !(is_stray(&record.new)? && is_stray(old)?)
        {
            self.advance(record, Phase::Diverged)?;
            return Err(needs_verify(&format!("{error:#}")));
        }
        notice::report(&format!("warning: {error:#}; all of the target is compared now"));
        record.old = None;
        self.advance(record, Phase::Starting)
    }

    /// Takes the target's snapshot. That waits for a recovery, so one more round is enough to remove its traces.
    fn seal(&self, name: String, meter: &Meter) -> anyhow::Result<String> {
        self.target_site.take(&name, self.options.copy)?;
        if let Some(mut record) = self.reopen_if_disturbed(&name)? {
            self.complete(&mut record, meter)?;
            self.target_site.take(&name, self.options.copy)?;
        }
        self.expire()?;
        Ok(name)
    }

    /// Deletes the target's snapshots beyond `--keep`. A mounted one stays for now.
    fn expire(&self) -> anyhow::Result<()> {
        let usable = self.snapshots_of(self.target_site)?.into_iter().rev().skip_while(|row| row.copies == 0);
        self.target_site.delete(usable.skip(self.options.keep.into()).filter(|row| !row.mounted).map(|row| row.name))
    }
}
