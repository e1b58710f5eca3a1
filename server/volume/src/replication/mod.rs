//! The volume's side of `set::replication`: the parts that concern clients, requests or several sets.
//!
//! | module | job |
//! |---|---|
//! | `driver` | passes messages and maps to the sets, and acts on their events |
//! | `read_check` | decides which requests wait for a comparison of the replicas |
//! | `damaged_reads` | lets a request wait for the repair of the data that it reads |
//! | `retried_writes` | fails the retry of a write that a repair has undone |
//! | `leaseless_reads` | reads while the only voter is unreachable |

pub(crate) mod damaged_reads;
pub mod driver;
pub mod leaseless_reads;
pub(crate) mod read_check;
pub(crate) mod retried_writes;
