//! The facts from which the verdict is computed.

use crate::client_paths::BrokenPath;
use crate::report::{NoMajority, NodeReport};
use crate::state::VolumeState;
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::health::Cause;
use brickfs_common::health::misplaced::Misplaced;
use brickfs_common::health::{BrickStatus, Fault};
use brickfs_common::ids::{BrickId, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What one node has found out.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The state of Raft.
    pub raft: ObservedRaft,
    /// All nodes.
    pub nodes: Vec<NodeReport>,
    /// The volumes to judge.
    pub volumes: Vec<ObservedVolume>,
    /// What the cluster state says about spares, with the volume that each fault concerns.
    pub spare_faults: Vec<(Option<String>, Fault)>,
    /// The node's clock, in milliseconds since 1970.
    pub now_ms: u64,
}

/// The state of Raft, as that node sees it.
#[derive(Clone, Debug, Default)]
pub struct ObservedRaft {
    /// The leader's name.
    pub leader: Option<String>,
    /// Set if too few voters are reachable.
    pub no_majority: Option<NoMajority>,
    /// The nodes on which Raft has stopped.
    pub stopped_on: Vec<String>,
    /// The nodes that answer, but have stopped following the Raft log.
    pub stuck_on: Vec<String>,
    /// The nodes whose state directories are on a full file system.
    pub full_on: Vec<String>,
    /// The voters do not match the cluster's nodes yet.
    pub are_voters_changing: bool,
    /// The leader has confirmed that the cluster state is current. A node that has just started still has the state in
    /// which its bricks were in sync, and an operator who believed that might stop the only good replica.
    pub is_confirmed: bool,
}

/// A volume, and what its nodes report.
#[derive(Clone, Debug)]
pub struct ObservedVolume {
    /// Its configuration.
    pub state: Arc<VolumeState>,
    /// The bricks that their nodes have reported.
    pub bricks: BTreeMap<BrickId, BrickStatus>,
    /// The nodes that have not, and why.
    pub silent: BTreeMap<NodeId, Fault>,
    /// Mounts that cannot reach a primary.
    pub broken_paths: Vec<BrokenPath>,
    /// The observing node serves reads without a lease.
    pub stands_in: bool,
}

impl ObservedVolume {
    /// A volume about which no node has reported yet.
    pub fn new(state: Arc<VolumeState>) -> ObservedVolume {
        ObservedVolume {
            state,
            bricks: BTreeMap::new(),
            silent: BTreeMap::new(),
            broken_paths: Vec::new(),
            stands_in: false,
        }
    }

    /// Why a brick is not known to work.
    pub fn outage(&self, member: &MemberMap) -> Option<Fault> {
        match (self.bricks.get(&member.brick), self.silent.get(&member.node)) {
            (Some(status), _) => Some(Fault::new(status.cause.unwrap_or(Cause::Other), status.error.as_ref()?)),
            (None, Some(fault)) => {
                Some(Fault::new(fault.cause, format!("its node does not answer: {}", fault.message)))
            }
            (None, None) if self.state.started => Some(Fault::new(Cause::NotServed, "not opened")),
            (None, None) => Some(Fault::new(Cause::Stopped, "the volume is stopped")),
        }
    }

    /// How many items the primary still has to copy to a brick. A count of 0 is left out, because the primary also
    /// reports it before it has found out what the brick lacks.
    pub fn backlog(&self, primary: BrickId, brick: BrickId) -> Option<u64> {
        let (_, count) = self.bricks.get(&primary)?.left.iter().find(|(of, _)| *of == brick)?;
        (*count > 0).then_some(*count)
    }
}

impl Observed {
    /// The bricks that were found at the paths of other bricks or of spares.
    pub(super) fn misplaced(&self) -> Vec<Misplaced> {
        let of_bricks = self.volumes.iter().flat_map(|volume| volume.bricks.values()).flat_map(|it| &it.error);
        let of_spares = self.spare_faults.iter().map(|(_, fault)| &fault.message);
        of_bricks.chain(of_spares).filter_map(|text| Misplaced::parse(text)).collect()
    }

    /// Lets the error of each missing brick say where it was found. Its own path may only show an empty disk, such as
    /// that of a spare, which looks like a new one.
    pub fn locate_missing_bricks(&mut self) {
        let misplaced = self.misplaced();
        for volume in &mut self.volumes {
            for member in volume.state.bricks() {
                let home = format!("{}:{}", member.node_name, member.path);
                if let Some(found) = misplaced.iter().find(|it| it.home == home)
                    && let Some(status) = volume.bricks.get_mut(&member.brick)
                    && status.cause == Some(super::Cause::NotServed)
                    && let Some(error) = status.error.as_mut().filter(|error| Misplaced::parse(error).is_none())
                {
                    *error = found.to_string();
                }
            }
        }
    }
}
