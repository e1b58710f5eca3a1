//! A mount: the product's `Fs` and `Volume` on a simulated machine, under a model of the kernel.
//!
//! ```text
//! program ─▶ `kernel`: caches, system calls ─▶ Fs ─▶ Volume ─▶ `connection` ─▶ `crate::session` ─▶ server
//!                 ▲                             │
//!                 └── notifications ◀── `machine`: clock, threads, pauses
//! ```

mod attributes;
mod connection;
mod kernel;
mod machine;
mod restart;
mod threads;

pub use kernel::File;
pub use restart::Keeper;
pub use threads::WakeUp;

use crate::cluster::Cluster;
use crate::network::Host;
use brickfs_client::volume::{ConnectOptions, Target, Volume};
use brickfs_common::ids::ClientId;
use brickfs_mount::{Consistency, Fs};
use machine::Machine;
use std::sync::Arc;
use std::time::Duration;

/// How to mount.
#[derive(Clone, Copy)]
pub struct Options {
    pub consistency: Consistency,
    /// The node to connect to first.
    pub node: usize,
    /// Whether that node is on the mount's own host.
    pub is_local: bool,
    /// How long a call waits for its set; `None` for ever.
    pub timeout: Option<Duration>,
    /// Its calls acknowledge nothing, as if its first one still waited. So servers run the calls that it has given up.
    pub has_old_call: bool,
    pub has_writeback: bool,
}

impl Options {
    /// A default mount on another host than the servers.
    pub const REMOTE: Options = Options {
        consistency: Consistency::Coherent,
        node: 0,
        is_local: false,
        timeout: None,
        has_old_call: false,
        has_writeback: false,
    };
}

/// See the module.
pub struct Mount {
    pub fs: Arc<Fs>,
    pub volume: Volume,
    pub id: ClientId,
    /// For how long it may be out of date.
    pub staleness: Duration,
    machine: Arc<Machine>,
    kernel: kernel::Model,
}

impl Mount {
    /// Mounts the volume as the client with this number. Its first node has to be running.
    pub async fn new(cluster: &Arc<Cluster>, index: usize, options: Options) -> Mount {
        let Options { consistency, node, is_local, timeout, has_old_call, has_writeback } = options;
        let (id, kernel) = (ClientId([index as u8 + 1; 16]), kernel::Model::default());
        let machine = Machine::start(cluster, Host::Client(index), kernel.caches.clone());
        let target = if is_local { Target::Sockets(Vec::new()) } else { Target::Beside };
        let options = ConnectOptions { target, volume: String::new(), timeout, poll: false };
        let network = connection::Network { machine: machine.clone(), first_node: node, has_old_call };
        let volume = Volume::connect_embedded(options, id, Arc::new(network)).await.expect("the node accepts a mount");
        let fs = Fs::mount(&volume, machine.clone(), volume.root(), consistency);
        if has_writeback {
            fs.use_writeback();
        }
        Mount { fs, volume, id, staleness: consistency.timeout(), machine, kernel }
    }

    pub fn host(&self) -> Host {
        self.machine.host
    }

    /// Whether it has answered a change that the servers have not.
    pub fn has_backlog(&self) -> bool {
        self.fs.counts().into_iter().any(|(table, count)| table == "backlog" && count > 0)
    }

    /// Keeps the threads that notify the kernel from running for this long after each new job.
    pub fn delay_notifications(&self, time: Duration) {
        self.machine.delay_jobs(time);
    }

    /// SIGSTOP: for this long only the kernel's caches answer.
    pub fn pause(&self, time: Duration) {
        self.machine.pause(time);
    }
}
