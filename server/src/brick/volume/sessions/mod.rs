//! What a volume keeps for its clients: leases, open files, locks and the results of requests.
//!
//! | module | job |
//! |---|---|
//! | `handshake` | starts a session |
//! | `clients` | leases, open files and stored results |
//! | `contacts` | when each mount was last heard |
//! | `locks`, `lock_table`, `node_locks`, `lock_grace` | file locks, and their reclaim after a failover |
//! | `reclaims` | proves granted locks and verifies reclaimed ones |
//! | `orphans` | deletes unlinked files once no client has them open |

pub mod clients;
pub mod contacts;
pub mod handshake;
pub mod lock_grace;
pub mod lock_table;
pub mod locks;
pub mod node_locks;
pub mod orphans;
mod reclaims;
