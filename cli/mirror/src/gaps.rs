//! Records what a cycle could not copy, so that it can go on with the rest.
//!
//! A *gap* is a part of an object of the source whose copy may differ from the cycle's snapshot. Each has a file on the target,
//! `/.brickfs-mirror-incomplete/SNAPSHOT/ASPECT.GFID.START.END`, with the path and the error. It is written before its task
//! ends, so the next checkpoint makes it durable.
//!
//! For the next cycle these parts are *stale*: it compares them with the target instead of the old snapshot, and records again
//! what fails again. The earlier files are deleted only when it closes, so an interruption forgets nothing.

use super::files::{Files, catch_damage, object_of, unless};
use super::listing::Listing;
use super::target::{HOLDING, Target};
use super::tasks::lock;
use anyhow::{Context as _, anyhow, ensure};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef, WriteFlags};
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Mutex;

/// The directory in the root of an incomplete copy.
pub const GAPS: &str = ".brickfs-mirror-incomplete";
/// Its subdirectory for the parts that the running cycle has found to be stale.
const STALE: &str = "stale";

/// All bytes or names.
pub const ALL: Range<u64> = 0..u64::MAX;
/// No particular bytes or names. The object is still visited, and gets its attributes.
pub const NONE: Range<u64> = Range { start: 0, end: 0 };

const GAPS_MAX: usize = 100_000;
/// With more gaps, all of an object counts as one.
const OBJECT_GAPS_MAX: usize = 512;
const SHOWN_MAX: usize = 10;
const TEXT_BYTES_MAX: usize = 8_192;

/// Whether an entry of a directory of the source has a name that the mirror uses for itself.
pub fn is_reserved(is_in_root: bool, name: &Name) -> bool {
    is_in_root && [HOLDING.as_bytes(), GAPS.as_bytes()].contains(&name.as_bytes())
}

/// What the range of a gap counts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Aspect {
    /// The bytes of a file.
    Data,
    /// The cookies of a directory's names. The gap includes everything below those.
    Names,
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Gap(pub Aspect, pub Gfid, pub Range<u64>);

impl Gap {
    /// One name of a directory.
    pub fn entry(directory: Gfid, cookie: u64) -> Gap {
        Gap(Aspect::Names, directory, cookie..cookie.saturating_add(1))
    }

    fn file_name(&self) -> Result<Name, Errno> {
        let aspect = if self.0 == Aspect::Data { "data" } else { "names" };
        Name::new(format!("{aspect}.{}.{}.{}", self.1, self.2.start, self.2.end))
    }

    fn parse(name: &Name) -> Option<Gap> {
        let mut words = str::from_utf8(name.as_bytes()).ok()?.split('.');
        let aspect = if words.next()? == "data" { Aspect::Data } else { Aspect::Names };
        Some(Gap(aspect, words.next()?.parse().ok()?, words.next()?.parse().ok()?..words.next()?.parse().ok()?))
    }
}

#[derive(Default)]
struct Table {
    ranges: HashMap<(Aspect, Gfid), Vec<Range<u64>>>,
    count: usize,
    has_names: bool,
}

impl Table {
    fn of(&self, aspect: Aspect, gfid: Gfid) -> &[Range<u64>] {
        self.ranges.get(&(aspect, gfid)).map(Vec::as_slice).unwrap_or_default()
    }

    fn covers(&self, Gap(aspect, gfid, range): &Gap) -> bool {
        self.of(*aspect, *gfid).iter().any(|it| range.is_empty() || (it.start <= range.start && range.end <= it.end))
    }

    /// What has to be added so that a gap is covered.
    fn missing(&self, gap: Gap) -> Option<Gap> {
        let is_full = self.of(gap.0, gap.1).len() >= OBJECT_GAPS_MAX;
        (!self.covers(&gap)).then_some(if is_full { Gap(gap.0, gap.1, ALL) } else { gap })
    }

    fn add(&mut self, gap: Gap) {
        if !self.covers(&gap) {
            self.count += 1;
            self.has_names |= gap.0 == Aspect::Names;
            self.ranges.entry((gap.0, gap.1)).or_default().push(gap.2);
        }
    }
}

fn directory_of(files: &Files) -> anyhow::Result<Option<ObjectRef>> {
    let found = files.lookup(files.root(), &Name::new(GAPS)?)?;
    Ok(found.as_ref().filter(|attr| attr.kind == Kind::Directory).map(object_of))
}

/// Calls `each` with the subdirectory's name and the file of every gap.
fn list(files: &Files, mut each: impl FnMut(&Name, Gap, Attr)) -> anyhow::Result<()> {
    let Some(directory) = directory_of(files)? else { return Ok(()) };
    let before = files.map();
    let mut cycles = Listing::new(files, directory, 0);
    while let Some((cycle, attr)) = cycles.next()? {
        let mut gaps = Listing::new(files, object_of(&attr), 0);
        while let Some((name, file)) = gaps.next()? {
            if let Some(gap) = Gap::parse(&name) {
                each(&cycle, gap, file);
            }
        }
    }
    files.check_layout(before.layout.generation)?;
    ensure!(!before.is_moving(), "the target was being rebalanced: try again");
    Ok(())
}

/// The gaps that concern a cycle. Neither lock is held during a call to a volume.
pub struct Gaps<'a> {
    target: &'a Target,
    cycle: Name,
    stale: Mutex<Table>,
    recorded: Mutex<Table>,
}

impl<'a> Gaps<'a> {
    /// Reads the target's gaps, for the cycle that copies the snapshot `new` with this name.
    pub fn load(target: &'a Target, new: &Files, name: &str) -> anyhow::Result<Gaps<'a>> {
        let (cycle, mut stale, mut recorded) = (Name::new(name.to_owned())?, Table::default(), Table::default());
        list(&target.files, |owner, gap, _| if *owner == cycle { recorded.add(gap) } else { stale.add(gap) })?;
        let gaps = Gaps { target, cycle, stale: Mutex::new(stale), recorded: Mutex::new(recorded) };
        if let Some(attr) = new.lookup(new.root(), &Name::new(GAPS)?)? {
            let error = anyhow!(
                "the source is an incomplete copy itself: check the files that this directory lists, then delete it"
            );
            gaps.record(Gap(Aspect::Data, attr.gfid, NONE), &format!("'/{GAPS}'"), &error)?;
        }
        Ok(gaps)
    }

    /// Whether anything is stale.
    pub fn has_stale(&self) -> bool {
        lock(&self.stale).count > 0
    }

    /// Whether any directory has stale names. Then an object of the old snapshot may lack its copy.
    pub fn has_stale_names(&self) -> bool {
        lock(&self.stale).has_names
    }

    /// Whether all of a part is stale. With [`NONE`], whether any part of the object is.
    pub fn is_stale(&self, part: &Gap) -> bool {
        lock(&self.stale).covers(part)
    }

    /// The stale ranges of a file.
    pub fn stale_data(&self, file: Gfid) -> Vec<Range<u64>> {
        lock(&self.stale).of(Aspect::Data, file).to_vec()
    }

    /// Makes a part stale for this cycle, durably. That alone does not make the copy incomplete.
    pub fn mark_stale(&self, part: Gap) -> anyhow::Result<()> {
        let Some(part) = lock(&self.stale).missing(part) else { return Ok(()) };
        check_count(&self.stale, 3 * GAPS_MAX)?;
        self.create(&Name::new(STALE)?, &part)?;
        self.target.flush()?;
        lock(&self.stale).add(part);
        Ok(())
    }

    /// Records that this cycle leaves a gap.
    pub fn record(&self, gap: Gap, path: &str, error: &anyhow::Error) -> anyhow::Result<()> {
        let Some(gap) = lock(&self.recorded).missing(gap) else { return Ok(()) };
        check_count(&self.recorded, GAPS_MAX)?;
        // If a power loss has caused the error, the attempt ends here instead.
        self.target.flush()?;
        let mut text = format!("{path}: {error:#}\n").into_bytes();
        text.truncate(TEXT_BYTES_MAX);
        let object = self.create(&self.cycle, &gap)?;
        self.target.files.call(Fop::Write { object, offset: 0, data: text.into(), flags: WriteFlags::default() })?;
        lock(&self.recorded).add(gap);
        Ok(())
    }

    fn create(&self, subdirectory: &Name, gap: &Gap) -> anyhow::Result<ObjectRef> {
        let files = &self.target.files;
        let make = |parent: ObjectRef, name: &Name, making: Making| {
            let attr = match unless(&[Errno::EEXIST], files.make(parent, name, making))? {
                None => files.lookup(parent, name)?,
                made => made,
            };
            attr.as_ref().map(object_of).with_context(|| format!("'/{GAPS}' is being deleted on the target"))
        };
        let top = make(files.root(), &Name::new(GAPS)?, Making::Directory)?;
        let parent = make(top, subdirectory, Making::Directory)?;
        make(parent, &gap.file_name()?, Making::File { open: false, exclusive: true, truncate: false })
    }
}

fn check_count(table: &Mutex<Table>, max: usize) -> anyhow::Result<()> {
    ensure!(
        lock(table).count < max,
        "too many files cannot be copied: repair those that the target lists in '/{GAPS}', and run the mirror with --verify"
    );
    Ok(())
}

/// Deletes all gaps but those of the cycle with this snapshot, whose passes have ended.
pub fn close(target: &Target, snapshot: &str) -> anyhow::Result<()> {
    let (files, own) = (&target.files, Name::new(snapshot.to_owned())?);
    let Some(directory) = directory_of(files)? else { return Ok(()) };
    let mut cycles = Listing::new(files, directory, 0);
    while let Some((name, attr)) = cycles.next()? {
        if name != own {
            target.remove(directory, &name, &attr)?;
        }
    }
    // Both stay unless they are empty.
    files.rmdir(directory, &own)?;
    files.rmdir(files.root(), &Name::new(GAPS)?)?;
    Ok(())
}

/// What a finished copy lacks.
#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("the copy is incomplete: the next cycle retries {count} of its files: {}", .first.join("; "))]
pub struct Incomplete {
    /// The number of files and names with gaps.
    pub count: u64,
    /// The paths and errors of some of them.
    pub first: Vec<String>,
}

/// Examines the target after [`close`], or one of its snapshots. `None` if it is complete.
pub fn report(files: &Files) -> anyhow::Result<Option<Incomplete>> {
    let (mut seen, mut shown) = (HashSet::new(), Vec::new());
    list(files, |_, Gap(aspect, gfid, range), file| {
        if seen.insert((gfid, (aspect == Aspect::Names).then_some(range))) && shown.len() < SHOWN_MAX {
            shown.push((gfid, object_of(&file)));
        }
    })?;
    let mut first = Vec::new();
    for (gfid, object) in shown {
        let read = Fop::Read { object, offset: 0, size: TEXT_BYTES_MAX as u32, wants_descriptor: false };
        let text = catch_damage(files.data(read))?.unwrap_or_default();
        first.push(
            String::from_utf8_lossy(&text).lines().next().map_or_else(|| format!("<gfid:{gfid}>"), str::to_owned),
        );
    }
    first.sort();
    Ok((!seen.is_empty()).then_some(Incomplete { count: seen.len() as u64, first }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_read_back_from_its_name() {
        for gap in [Gap(Aspect::Data, Gfid([3; 16]), ALL), Gap::entry(Gfid::ROOT, 7)] {
            assert_eq!(Gap::parse(&gap.file_name().unwrap()), Some(gap));
        }
        assert_eq!(Gap::parse(&Name::new("data.1.2").unwrap()), None);
    }

    #[test]
    fn a_ruined_file_takes_a_limited_number_of_gaps() {
        let (mut table, file) = (Table::default(), Gfid([3; 16]));
        for start in 0..2 * OBJECT_GAPS_MAX as u64 {
            if let Some(gap) = table.missing(Gap(Aspect::Data, file, start..start + 1)) {
                table.add(gap);
            }
        }
        assert_eq!(table.count, OBJECT_GAPS_MAX + 1);
        assert!(table.covers(&Gap(Aspect::Data, file, ALL)) && !table.covers(&Gap(Aspect::Names, file, NONE)));
    }
}
