//! `brickctl client` as typed.

use brickfs_client::security::installed::CLIENT_CONFIG;
use clap::Subcommand;
use std::path::PathBuf;

/// `brickctl client ...`
#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    /// Authorise a client and write its bundle, which contains a private key
    Add {
        /// Name of the client
        name: String,
        /// Restrict the client to this volume [default: all volumes]
        #[arg(long, value_name = "VOLUME")]
        volume: Option<String>,
        /// Allow read-only access
        #[arg(long)]
        ro: bool,
        /// Restrict the client to this directory, which it sees as the root
        #[arg(long, value_name = "/DIR", requires = "volume")]
        subdir: Option<String>,
        /// Map the client's root user to nobody (65534)
        #[arg(long)]
        squash_root: bool,
        /// Make a bundle for many hosts, which lasts as long as the CA and is never renewed
        #[arg(long, conflicts_with_all = ["admin", "metrics"])]
        shared: bool,
        /// Also allow managing the volume's quotas and snapshots with 'brickctl --host'
        #[arg(long, requires = "volume", conflicts_with_all = ["subdir", "squash_root", "admin", "metrics"])]
        manage: bool,
        /// Allow remote administration with 'brickctl --host' instead of mounting
        #[arg(long, conflicts_with_all = ["volume", "ro", "subdir", "squash_root"])]
        admin: bool,
        /// Allow only reading metrics, for a scraper such as Prometheus
        #[arg(long, conflicts_with_all = ["volume", "ro", "subdir", "squash_root", "admin"])]
        metrics: bool,
        /// Write the bundle to this file, which must not exist [default: standard output]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Write a new bundle for an existing client; its earlier bundles are not revoked
    Reissue {
        /// The client
        name: String,
        /// Write the bundle to this file, which must not exist [default: standard output]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Renew bundles on this machine if they are due or the CA is being replaced
    Renew {
        /// The bundle [default: all installed bundles]
        file: Option<PathBuf>,
    },
    /// List the clients and their access rights
    List,
    /// Revoke a client's access, including its active mounts
    Remove {
        /// The client
        name: String,
    },
    /// Install a bundle on this machine, so that it can mount
    Install {
        /// The bundle; '-' reads it from standard input
        bundle: PathBuf,
        /// The client configuration file; the bundle is stored in clients/ next to it
        #[arg(long, value_name = "PATH", default_value = CLIENT_CONFIG)]
        config: PathBuf,
    },
}
