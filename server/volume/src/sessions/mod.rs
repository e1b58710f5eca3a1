//! What a volume keeps for its clients: leases, open files, locks and the results of requests.
//!
//! | module | job |
//! |---|---|
//! | `handshake` | starts a session |
//! | `clients` | leases, open files and stored results |
//! | `leases` | grants cache leases |
//! | `writeback` | serves the mounts that queue their changes |
//! | `contacts` | when each mount was last heard |
//! | `locks`, `lock_table`, `node_locks`, `lock_grace` | file locks, and their reclaim after a failover |
//! | `reclaims` | proves granted locks and verifies reclaimed ones |
//! | `lock_terms` | keeps lost locks from being reclaimed |
//! | `tokens` | the fencing tokens of striped files |
//! | `orphans` | deletes unlinked files once no client has them open |

pub mod clients;
pub mod contacts;
pub mod handshake;
pub mod leases;
pub(crate) mod lock_grace;
pub mod lock_table;
mod lock_terms;
pub mod locks;
pub mod lost_writes;
pub mod node_locks;
pub mod orphans;
mod reclaims;
pub(crate) mod tokens;
pub mod writeback;
