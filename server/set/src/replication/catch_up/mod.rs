//! The parts of a catch-up that run beside the shard's worker. `heal` reads and changes single keys under the lock.
//!
//! | module | job |
//! |---|---|
//! | `reads` | waits for the disk before a step takes the lock |
//! | `offers` | lets a replica keep the data and names that are right |
//! | `pages` | lists a brick for a full heal |
//! | `space` | frees deleted files early in a full heal |
//! | `job` | progress, failures, the disk budget and the stored checkpoint |

pub mod job;
mod offers;
pub(super) mod pages;
pub(super) mod reads;
pub(super) mod space;

use super::Replica;
use super::shard::ShardState;
use crate::SetEngine;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_replication::full_heal::Limits;
use brickfs_store::limit::Limit;

pub(super) const LIMITS: Limit<Limits> = Limit { real: Limits::REAL, small: Limits::SMALL };

/// What is under way on one brick, as a source or as a target.
#[derive(Default)]
pub(super) struct CatchUp {
    reads: reads::Queue,
    listers: pages::Listers,
    jobs: job::HealJobs,
}

/// Leads work on another thread back to its brick, unless that has been closed or reopened.
#[derive(Clone, Copy)]
struct Origin {
    set: SetId,
    process: (BrickId, u64, u64),
}

impl Origin {
    fn of(replica: &Replica) -> Origin {
        Origin { set: replica.member.map().id, process: replica.process() }
    }

    fn engine(self, state: &mut impl ShardState) -> Option<&mut SetEngine> {
        state.brick(self.set).filter(|engine| engine.replica().map(Replica::process) == Some(self.process))
    }

    fn replica(self, state: &mut impl ShardState) -> Option<&mut Replica> {
        self.engine(state)?.replica_mut()
    }
}
