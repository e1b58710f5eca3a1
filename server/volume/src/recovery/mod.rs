//! Brings a volume back to a consistent state after a crash or a power loss.
//!
//! | module | job |
//! |---|---|
//! | `replay` | redoes or voids the end of the effect log |
//! | `transactions` | completes or aborts interrupted transactions, and forgets durable ones |
//! | `outbox` | asks other sets for the transactions that a power loss has erased here |
//! | `scan`, `lost_and_found` | the recovery scan, which repairs what no record describes |
//! | `scan_pass`, `scan_job` | its passes over a brick, and the job that runs them |
//! | `lost_copies` | corrects the link counts of directories whose copies were lost |
//! | `pending_scan`, `scan_schedule` | whether and when that scan runs |

pub(crate) mod lost_and_found;
pub(crate) mod lost_copies;
pub mod nameless;
pub mod outbox;
pub mod pending_scan;
pub mod replay;
pub(crate) mod scan;
pub mod scan_job;
pub mod scan_pass;
pub(crate) mod scan_schedule;
pub mod transactions;
