//! The shape of a volume and the kinds of faults in one history, drawn from its seed.

use super::disk::BLOCK_ERRORS;
use super::disk::content::PAGE_BYTES;
use super::rng::Rng;
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// A process dies, at once or at one of its next store calls.
    Kill,
    /// The same, and the node's disks lose their unsynced changes.
    PowerLoss,
    /// All nodes lose power at the same moment.
    Blackout,
    /// A node is cut off from the others, perhaps together with a client, or one link fails in one or both directions.
    Partition,
    /// Messages are lost, delayed for long, or duplicated.
    BadNetwork,
    /// A process stops for a while.
    Pause,
    /// A node's flushes take seconds.
    SlowDisk,
    /// The manager moves the primary of a healthy set.
    Switchover,
}

/// What the operator does during the history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resizing {
    None,
    /// Adds a set, or a stripe group, and rebalances.
    Grow,
    /// Adds one, and removes the first, which is the home of the root directory.
    Replace,
}

/// What an erasure-coded volume loses for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    Nothing,
    /// As many bricks of each group as the code has parity lose fragments, while the other faults happen.
    Fragments,
    /// Disks die and are replaced while the other faults happen. A group never has more incomplete bricks than parity.
    Disks,
    /// The nodes of as many bricks die, after the volume has recovered from the other faults.
    Nodes,
}

/// The part of a scenario that only an erasure-coded volume has.
#[derive(Clone, Copy, Debug)]
pub struct CodingPlan {
    /// A row is a multiple of the disk's page, so that punching it leaves a hole.
    pub geometry: Geometry,
    pub loss: Loss,
    /// Whether the programs of an ordinary history run, instead of those of `workload::coded`.
    pub has_usual_programs: bool,
}

/// See the file's header.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub seed: u64,
    pub nodes: usize,
    pub replicas: usize,
    /// The sets at the start.
    pub sets: usize,
    /// The sets in a stripe group; 1 without stripes.
    pub stripe: usize,
    pub resizing: Resizing,
    pub faults: Vec<Fault>,
    /// Whether the bricks of a node are on one file system.
    pub shares_device: bool,
    /// Small segments make the effect log rotate.
    pub segment_records: Option<usize>,
    /// The seconds between two checkpoints of the checksums. With `None`, the bricks keep no checksums.
    pub checkpoint_ticks: Option<u64>,
    /// Whether the operator sets and removes quotas.
    pub has_quotas: bool,
    /// Whether the operator takes snapshots. The last one is restored at the end.
    pub has_snapshots: bool,
    /// Whether a third mount has `-o writeback`.
    pub has_writeback: bool,
    /// How often the operator tries to replace a brick.
    pub replacements: usize,
    /// See `Disks::error_code`.
    pub error_code: Option<Errno>,
    /// Whether only the programs of `workload::light` run.
    pub is_light: bool,
    /// Whether only the programs of `workload::listings` run.
    pub has_bad_metadata: bool,
    /// `None` if the volume is only replicated.
    pub coding: Option<CodingPlan>,
    /// A script causes all faults, and no message is late by chance.
    pub is_scripted: bool,
}

impl Scenario {
    pub const CLIENTS: usize = 2;
    /// The caching mounts have the client numbers after those.
    pub const MOUNTS: usize = 3;

    pub fn of(seed: u64) -> Scenario {
        use Fault::{BadNetwork, Blackout, Kill, Partition, Pause, PowerLoss, SlowDisk, Switchover};
        let mut rng = Rng::new(seed);
        let (replicas, stripe) = (rng.pick(&[1, 2, 2, 2, 3, 3]), rng.pick(&[1, 1, 2]));
        // Each history has only some kinds of faults, so that the rare ones are not drowned by the others.
        let mut faults = vec![Kill, PowerLoss, Blackout, Partition, BadNetwork, Pause, SlowDisk, Switchover];
        faults.retain(|fault| rng.is_one_in(if *fault == Blackout { 4 } else { 2 }));
        faults.push(rng.pick(&[Kill, Kill, Partition]));
        Scenario {
            seed,
            nodes: rng.pick(&[1, 2, 3, 3, 4]).max(replicas),
            replicas,
            sets: if stripe > 1 { stripe } else { rng.pick(&[1, 2, 2, 3, 3]) },
            stripe,
            resizing: rng.pick(&[Resizing::None, Resizing::None, Resizing::Grow, Resizing::Replace]),
            faults,
            shares_device: rng.is_one_in(2),
            segment_records: rng.pick(&[None, None, Some(100)]),
            checkpoint_ticks: rng.pick(&[None, Some(1), Some(2), Some(4), Some(15)]),
            has_quotas: rng.is_one_in(2),
            has_snapshots: rng.is_one_in(3),
            has_writeback: rng.is_one_in(2),
            replacements: if replicas > 1 { rng.pick(&[0, 0, 1, 2]) } else { 0 },
            error_code: {
                // The code is drawn in any case, so that each seed keeps its history.
                let code = rng.pick(&BLOCK_ERRORS);
                (!rng.is_one_in(5)).then_some(code)
            },
            is_light: false,
            has_bad_metadata: false,
            coding: None,
            is_scripted: false,
        }
    }

    /// The light history of a seed: one set with checksums, and mostly crashes.
    pub fn light(seed: u64) -> Scenario {
        let (mut rng, full) = (Rng::new(seed.rotate_left(32) ^ 1), Scenario::of(seed));
        let crashes = [(); 3].map(|()| rng.pick(&[Fault::Kill, Fault::PowerLoss, Fault::Blackout]));
        Scenario {
            nodes: full.replicas + full.replacements.min(1),
            sets: 1,
            stripe: 1,
            resizing: Resizing::None,
            faults: [&full.faults[..], &crashes].concat(),
            checkpoint_ticks: full.checkpoint_ticks.or(Some(2)),
            has_quotas: false,
            has_snapshots: false,
            has_writeback: false,
            is_light: true,
            ..full
        }
    }

    /// The history of a seed in which disks lose inodes and directory blocks.
    pub fn bad_metadata(seed: u64) -> Scenario {
        Scenario {
            resizing: Resizing::None,
            has_quotas: false,
            has_snapshots: false,
            has_writeback: false,
            has_bad_metadata: true,
            ..Scenario::of(seed)
        }
    }

    /// The history of a seed on an erasure-coded volume.
    pub fn coded(seed: u64) -> Scenario {
        let (mut rng, full) = (Rng::new(seed.rotate_left(32) ^ 2), Scenario::of(seed));
        let (code, nodes, sets) =
            rng.pick(&[("2+1", 3, 1), ("2+1", 3, 1), ("2+1", 4, 2), ("4+2", 3, 2), ("4+2", 6, 2), ("4+2", 6, 2)]);
        let (code, has_usual_programs) = (Geometry::parse(code).unwrap(), rng.is_one_in(4));
        // The usual programs write single pages.
        let row_bytes = PAGE_BYTES as u32 * if has_usual_programs { 1 } else { rng.pick(&[1, 2]) };
        let geometry = code.with_sizes(row_bytes / u32::from(code.data()), rng.pick(&[2, 4, 4, 8])).unwrap();
        let losses = [Loss::Nothing, Loss::Nothing, Loss::Fragments, Loss::Disks, Loss::Disks, Loss::Nodes];
        let loss = rng.pick(&losses[..if has_usual_programs { 5 } else { 6 }]);
        Scenario {
            nodes,
            replicas: geometry.replicas().into(),
            sets,
            stripe: 1,
            resizing: if has_usual_programs && loss == Loss::Nothing { full.resizing } else { Resizing::None },
            checkpoint_ticks: full.checkpoint_ticks.or(Some(2)),
            has_quotas: full.has_quotas && has_usual_programs,
            has_snapshots: full.has_snapshots && has_usual_programs,
            replacements: if loss == Loss::Nothing && !has_usual_programs { rng.pick(&[0, 1, 2]) } else { 0 },
            coding: Some(CodingPlan { geometry, loss, has_usual_programs }),
            ..full
        }
    }

    /// The number of sets that are added or removed together.
    pub fn group_sets(&self) -> usize {
        self.coding.map_or(self.stripe, |plan| plan.geometry.sets_per_group().into())
    }

    /// The code of an erasure-coded volume.
    pub fn geometry(&self) -> Geometry {
        self.coding.expect("the volume is erasure-coded").geometry
    }

    pub fn loses_power(&self) -> bool {
        self.is_scripted || self.faults.iter().any(|fault| matches!(fault, Fault::PowerLoss | Fault::Blackout))
    }

    /// The nodes of a set's replicas.
    pub fn nodes_of(&self, set: usize) -> impl Iterator<Item = usize> {
        // The sets of a group share no node unless they have to.
        let first = set * if self.coding.is_some() && self.nodes >= 2 * self.replicas { self.replicas } else { 1 };
        (first..first + self.replicas).map(|node| node % self.nodes)
    }
}
