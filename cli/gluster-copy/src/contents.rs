//! Decides which parts of a regular file have to be read, and compares or copies those.
//!
//! A part is a shard, or the whole of a file that has at most one. It is skipped if the records say that it is equal.

use crate::blocks::{Blocks, Holes, Opened};
use crate::mounts::Pair;
use crate::node::{Fault, Node, Side, Stat};
use crate::records::{Extent, Finding, Key, Records};
use crate::report::Report;
use crate::shards::Shards;
use crate::throttle::Throttle;
use rustix::fs::{Advice, OFlags, fadvise};
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::time::SystemTime;

pub struct Contents<'a> {
    pub gluster_side: Side,
    /// The mount that shows the shards, if the volume has any.
    pub shard_root: Option<&'a Node>,
    /// The weakest finding with which a part is skipped. Without one, everything is read.
    pub trusted: Option<Finding>,
    pub trusts_shard_times: bool,
    pub records: &'a Records,
    pub throttle: Throttle,
    pub report: &'a Report,
}

struct Part {
    range: Range<u64>,
    /// The attributes in GlusterFS that change with the contents, if there are such.
    stamp: Option<Stat>,
    /// See `Shards::locate`.
    location: Option<u64>,
    is_hole_in_glusterfs: bool,
}

/// What `Contents::copy` or `Contents::compare` has done with a file.
#[derive(Default)]
pub struct Outcome {
    /// The contents were not equal. After a copy, they are now.
    pub differed: bool,
    /// The target, if it was opened. A copy has yet to sync it.
    pub target: Option<File>,
    /// The stamp, extent and finding of the parts that can be recorded.
    findings: Vec<(Stat, Extent, Finding)>,
    is_sharded: bool,
}

impl Contents<'_> {
    /// Copies a file. `created` is the target if that is new and empty.
    pub fn copy(&self, path: &Path, nodes: Pair<&Node>, created: Option<File>) -> Result<Outcome, Fault> {
        let (size, is_new) = (nodes.source.stat().size, created.is_some());
        let mut outcome = Outcome { differed: is_new, target: created, ..Outcome::default() };
        let resize = |file: &File| nodes.target.check("resize", file.set_len(size));
        if !is_new && nodes.target.stat().size != size {
            resize(outcome.target.insert(open(nodes.target, OFlags::RDWR)?))?;
            outcome.differed = true;
        }
        let mut end = 0;
        self.each_part(path, nodes, (OFlags::RDWR, is_new), &mut outcome, |blocks, range| {
            let changed_until = blocks.copy(range)?;
            end = changed_until.unwrap_or(end);
            Ok(if is_new || changed_until.is_some() { Finding::Copied } else { Finding::Verified })
        })?;
        // The file ends in a hole.
        outcome.target.iter().filter(|_| is_new && end < size).try_for_each(resize)?;
        Ok(outcome)
    }

    /// Compares two files of the same size.
    pub fn compare(&self, path: &Path, nodes: Pair<&Node>) -> Result<Outcome, Fault> {
        let mut outcome = Outcome::default();
        self.each_part(path, nodes, (OFlags::RDONLY, false), &mut outcome, |blocks, range| {
            Ok(if blocks.are_equal(range)? { Finding::Verified } else { Finding::Unknown })
        })?;
        Ok(outcome)
    }

    /// Records the findings, once the target is synced and `nodes` has its final attributes.
    pub fn record(&self, nodes: Pair<&Node>, outcome: &Outcome) -> Result<(), Fault> {
        let (glusterfs, brickfs) = nodes.by_system(self.gluster_side);
        for (stamp, extent, finding) in &outcome.findings {
            let stamp = if outcome.is_sharded { stamp } else { glusterfs.stat() };
            // The stamp of a shard is from before the write.
            if !(outcome.is_sharded && self.gluster_side == Side::Target && *finding == Finding::Copied) {
                self.add(Key::new(stamp, brickfs.stat(), *extent), *finding)?;
            }
        }
        Ok(())
    }

    fn add(&self, key: Key, finding: Finding) -> Result<(), Fault> {
        self.records.add(key, finding).map_err(|error| Fault::Failed(format!("cannot write to --state-dir: {error}")))
    }

    /// Calls `visit` for each part that is not known to be equal. It opens the files only then.
    fn each_part(
        &self,
        path: &Path,
        nodes: Pair<&Node>,
        (access, is_new): (OFlags, bool),
        outcome: &mut Outcome,
        mut visit: impl FnMut(Blocks<'_>, Range<u64>) -> Result<Finding, Fault>,
    ) -> Result<(), Fault> {
        let (glusterfs, brickfs) = nodes.by_system(self.gluster_side);
        let size = nodes.source.stat().size;
        let shards = match self.shard_root {
            Some(root) => Shards::of(root, path, glusterfs.stat().inode, size)?,
            None => None,
        };
        outcome.is_sharded = shards.is_some();
        // GlusterFS can read ahead of a part, so only a time before the first read is safe.
        let start = SystemTime::now();
        let (mut source, mut has_moved) = (None, false);
        for index in 0..size.div_ceil(shards.as_ref().map_or(u64::MAX, Shards::block_size)) {
            let part = find_part(glusterfs, shards.as_ref(), index, size)?;
            let extent = Extent { length: part.range.end - part.range.start, location: part.location };
            let key = part.stamp.map(|stamp| Key::new(&stamp, brickfs.stat(), extent));
            let known = key.map_or(Finding::Unknown, |key| self.records.find(key));
            let is_trusted = self.trusted.is_some_and(|trusted| known >= trusted);
            let mut finding = known;
            // GlusterFS returns zeros for a shard that it fails to find, so a shard counts only once a second read has agreed.
            if !is_trusted || (outcome.is_sharded && !(self.trusts_shard_times && known == Finding::Verified)) {
                let in_glusterfs = if part.is_hole_in_glusterfs { Holes::All } else { Holes::Hidden };
                let holes = Pair::of(self.gluster_side, in_glusterfs, Holes::Seekable);
                let files = Pair {
                    source: opened(nodes.source, &mut source, OFlags::RDONLY, holes.source)?,
                    target: opened(
                        nodes.target,
                        &mut outcome.target,
                        access,
                        if is_new { Holes::All } else { holes.target },
                    )?,
                };
                finding = visit(Blocks { files, throttle: &self.throttle, report: self.report }, part.range)?;
                outcome.differed |= finding != Finding::Verified;
                if let Some(shards) = shards.as_ref().filter(|_| index > 0 && self.gluster_side == Side::Source) {
                    has_moved |= shards.locate(index)?.map(|(_, location)| location) != part.location;
                }
                if let Some(key) = key.filter(|_| finding != Finding::Verified && known != Finding::Unknown) {
                    self.add(key, Finding::Unknown)?;
                }
            }
            if let Some(stamp) = part.stamp.filter(|_| finding != Finding::Unknown) {
                let source_stamp = Pair::of(self.gluster_side, &stamp, brickfs.stat()).source;
                outcome.findings.extend(source_stamp.is_settled(start).then_some((stamp, extent, finding)));
            }
        }
        // The other parts were worth copying, but none is recorded.
        if has_moved { Err(Fault::Vanished) } else { Ok(()) }
    }
}

fn find_part(glusterfs: &Node, shards: Option<&Shards>, index: u64, size: u64) -> Result<Part, Fault> {
    let Some(shards) = shards else {
        return Ok(Part {
            range: 0..size,
            stamp: Some(*glusterfs.stat()),
            location: None,
            is_hole_in_glusterfs: false,
        });
    };
    let start = index * shards.block_size();
    // The first shard is the file itself, whose attributes are mixed with those of the others. It is always read.
    let (stamp, location) = if index == 0 { None } else { shards.locate(index)? }.unzip();
    let range = start..size.min(start.saturating_add(shards.block_size()));
    Ok(Part { range, stamp, location, is_hole_in_glusterfs: index > 0 && stamp.is_none() })
}

fn opened<'a>(node: &'a Node, slot: &'a mut Option<File>, access: OFlags, holes: Holes) -> Result<Opened<'a>, Fault> {
    let file = match slot {
        Some(file) => file,
        None => slot.insert(open(node, access)?),
    };
    Ok(Opened { node, file, holes })
}

/// Opens a file without its cached pages, so that a comparison sees what the servers have. The kernel must not read ahead,
/// because that could reach a missing shard.
fn open(node: &Node, access: OFlags) -> Result<File, Fault> {
    let file = node.open(access)?;
    node.check("drop the cached pages of", fadvise(&file, 0, None, Advice::DontNeed))?;
    node.check("turn read-ahead off for", fadvise(&file, 0, None, Advice::Random))?;
    Ok(file)
}
