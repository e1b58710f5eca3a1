//! One run from start to end: the guards of the target, the walk, and the marker.

use crate::args::{Action, Args};
use crate::attributes::Attributes;
use crate::compare::Comparer;
use crate::contents::Contents;
use crate::copy::Copier;
use crate::gluster::Volume;
use crate::links::Links;
use crate::marker::{Identity, Marker, State};
use crate::mounts::{Mounts, Pair};
use crate::node::{Fault, Node, Side};
use crate::records::{Finding, Records};
use crate::report::Report;
use crate::shards;
use crate::survey::{Tally, survey};
use crate::throttle::Throttle;
use crate::walk::{Visitor, Walk};
use crate::watch::Watch;
use anyhow::{Context as _, bail, ensure};

struct Migration<'a> {
    args: &'a Args,
    mounts: &'a Mounts,
    volume: &'a Volume,
    roots: Pair<&'a Node>,
    contents: Contents<'a>,
    watch: &'a Watch<'a>,
    report: &'a Report,
}

/// Fails if the run was refused or cut short. What happened to single names is in `report`.
pub fn run(args: &Args, report: &Report) -> anyhow::Result<()> {
    let mounts = Mounts::find(args)?;
    ensure!(rustix::process::geteuid().is_root(), "only root can read and set all attributes: run this as root");
    let (side, volume) = (mounts.gluster_side, Volume::behind(mounts.gluster_point())?);
    let (brickfs, glusterfs, shard_root) = (mounts.open_brickfs()?, volume.mount(side)?, volume.mount_shards(side)?);
    let records = Records::open(&args.state_dir, &volume.name())?;
    let watch = Watch::new(&volume, [&glusterfs].into_iter().chain(&shard_root).collect());
    let contents = Contents {
        gluster_side: side,
        shard_root: shard_root.as_ref(),
        trusted: match args.action {
            Action::Copy => Some(Finding::Copied),
            Action::Compare if args.changed => Some(Finding::Verified),
            Action::Compare | Action::Repair => None,
        },
        trusts_shard_times: args.trust_shard_times,
        records: &records,
        throttle: Throttle::new(args.bwlimit),
        report,
    };
    let roots = Pair::of(side, &glusterfs, &brickfs);
    let migration = Migration { args, mounts: &mounts, volume: &volume, roots, contents, watch: &watch, report };
    watch.during(report, || if args.action == Action::Compare { migration.compare() } else { migration.copy() })?;
    if report.counts().failed == 0 {
        records.prune()?;
    }
    Ok(())
}

impl Migration<'_> {
    fn walk(&self, visitor: &dyn Visitor) -> anyhow::Result<()> {
        Walk { visitor, watch: self.watch, report: self.report }.run(self.roots, self.args.jobs.into());
        self.watch.verdict()
    }

    fn compare(&self) -> anyhow::Result<()> {
        self.walk(&Comparer { contents: &self.contents, links: Links::default(), report: self.report })
    }

    fn copy(&self) -> anyhow::Result<()> {
        let side = self.mounts.gluster_side;
        let (glusterfs, brickfs) = self.roots.by_system(side);
        let is_target_synced = self.admit()?;
        let mark = |glusterfs: &Node, source, target| {
            let identity = Identity::of(self.volume.name(), glusterfs).context("the root of the GlusterFS volume")?;
            Marker::new(identity, side, Pair { source, target }).write(brickfs)
        };
        mark(glusterfs, State::Ahead, State::Unfinished)?;
        self.prepare_sharded_target().context("the root of the GlusterFS volume")?;
        let source_tally = Tally::new(side == Side::Source, self.contents.shard_root);
        self.walk(&Copier {
            contents: &self.contents,
            links: Links::default(),
            target_root: self.roots.target,
            syncs_all: !is_target_synced,
            source_tally: &source_tally,
            report: self.report,
        })?;
        // The client that has written to GlusterFS shows other times than the bricks have.
        let fresh = (side == Side::Target).then(|| self.volume.mount(side)).transpose()?;
        let shard_root = if side == Side::Target { self.volume.mount_shards(side)? } else { None };
        let target =
            State::Replaceable(self.survey_target(fresh.as_ref().unwrap_or(self.roots.target), shard_root.as_ref())?);
        self.watch.verdict()?;
        let is_whole = self.report.counts().failed == 0;
        let source = if is_whole { State::Replaceable(source_tally.sum()) } else { State::Ahead };
        mark(fresh.as_ref().unwrap_or(glusterfs), source, target)
    }

    fn prepare_sharded_target(&self) -> Result<(), Fault> {
        if let (Side::Target, Some(shard_root)) = (self.mounts.gluster_side, self.contents.shard_root) {
            let root = self.roots.target;
            let attributes = Attributes::of(root)?;
            if shards::create_directories(root, shard_root)? {
                // The walk relies on the time that the root had when it was opened.
                attributes.apply(root, true)?;
                root.sync()?;
            }
        }
        Ok(())
    }

    fn survey_target(&self, root: &Node, shard_root: Option<&Node>) -> anyhow::Result<u64> {
        survey(
            root,
            &Tally::new(self.mounts.gluster_side == Side::Target, shard_root),
            self.args.jobs.into(),
            self.report,
        )
    }

    /// Refuses a copy that would destroy data. Returns whether everything in the target is known to be synced.
    fn admit(&self) -> anyhow::Result<bool> {
        let Pair { source: from, target: to } = &self.mounts.points;
        let (from, to, side) = (from.display(), to.display(), self.mounts.gluster_side);
        let (glusterfs, brickfs) = self.roots.by_system(side);
        if self.roots.target.list().with_context(|| to.to_string())?.is_empty() {
            return Ok(true);
        }
        let is_source_empty = self.roots.source.list().with_context(|| from.to_string())?.is_empty();
        ensure!(!is_source_empty, "{from} is empty, so all of {to} would be deleted: check which volumes are mounted");
        if self.args.force {
            return Ok(false);
        }
        let Some(marker) = Marker::read(brickfs)? else {
            bail!(
                "{to} has data, and no earlier copy between it and {from} is on record: check which volumes are mounted; \
                 if release 0.5 or earlier has made that copy, add --force once"
            )
        };
        ensure!(
            marker.volume.matches(&self.volume.name(), glusterfs).context("the root of the GlusterFS volume")?,
            "the BrickFS volume is a copy of another GlusterFS volume, named '{}', or all entries of that volume's root \
             have been replaced since: check which volumes are mounted, or add --force to overwrite {to}",
            marker.volume.name
        );
        let states = marker.states(side);
        match states.target {
            State::Unfinished => {}
            State::Ahead => bail!(
                "the last copy from {to} was incomplete, so {from} may lack data: repeat that copy, \
                 or add --force to overwrite {to}"
            ),
            State::Replaceable(sum) => {
                let found = self.survey_target(self.roots.target, self.contents.shard_root)?;
                self.watch.verdict()?;
                ensure!(
                    found == sum,
                    "{to} has been changed since the last copy, and this would undo that: \
                     run 'compare' to see the differences, or add --force to overwrite them"
                );
            }
        }
        Ok(matches!(states.source, State::Replaceable(_)))
    }
}
