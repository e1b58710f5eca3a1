//! Which `brickd` is asked, and how: over the socket of this machine, or from elsewhere with an administrator's bundle.

use crate::notice;
use anyhow::{Context as _, bail};
use brickfs_client::away::{Away, explain};
use brickfs_client::security::connect::describe;
use brickfs_client::security::installed::{CLIENT_CONFIG, Installed, addresses_for, choose_admin, dir_of, load};
use brickfs_common::cluster::address::TypedHost;
use hyper_util::rt::TokioIo;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// See the file's head.
#[derive(Clone)]
pub enum Door {
    /// The socket of a `brickd` of this machine.
    Socket(PathBuf),
    /// A node, over TLS.
    Host {
        /// As it was typed.
        host: String,
        /// With what it is reached.
        away: Away,
    },
}

impl From<&Path> for Door {
    fn from(socket: &Path) -> Door {
        Door::Socket(socket.to_owned())
    }
}

impl From<&PathBuf> for Door {
    fn from(socket: &PathBuf) -> Door {
        Door::Socket(socket.clone())
    }
}

impl From<&Door> for Door {
    fn from(door: &Door) -> Door {
        door.clone()
    }
}

impl Door {
    /// By the bundle in a file, or the one that is installed for the host.
    pub fn of_host(host: &str, bundle: Option<&Path>) -> anyhow::Result<Door> {
        let typed = TypedHost::parse(host)?;
        let file = match bundle {
            Some(file) => file.to_owned(),
            None => match load(&dir_of(Path::new(CLIENT_CONFIG)))? {
                (installed, damaged) if installed.is_empty() && !damaged.is_empty() => bail!("{}", damaged.join("; ")),
                (installed, _) => choose_admin(&installed, &typed)?.file.clone(),
            },
        };
        let away = Away::open(&file, Some(addresses_for(&Installed::read(&file)?.bundle, &[typed])))?;
        if let Err(error) = away.follow_ca_rotation().and(away.renew_if_due()) {
            notice::report(&format!("the certificate in {} could not be renewed: {error:#}", file.display()));
        }
        Ok(Door::Host { host: host.to_owned(), away })
    }

    /// Connects; a call over it fails after so long.
    pub async fn open(&self, call_timeout: Duration) -> anyhow::Result<Channel> {
        match self {
            Door::Socket(socket) => open_socket(socket, call_timeout).await,
            Door::Host { host, away } => {
                let channel = tokio::time::timeout(call_timeout, away.connect()).await;
                let channel = channel.unwrap_or_else(|_| Err(anyhow::anyhow!("the connection timed out")));
                channel.with_context(|| format!("cannot reach brickd at {host}"))
            }
        }
    }

    /// Why a call over it failed because the node does not listen to this certificate, if that is why: nothing was run.
    pub fn refusal(&self, status: &Status) -> Option<String> {
        let Door::Host { .. } = self else { return None };
        let reason = describe(status);
        Some(explain(&reason)).filter(|explained| *explained != reason)
    }
}

impl std::fmt::Display for Door {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Door::Socket(socket) => write!(f, "{}", socket.display()),
            Door::Host { host, .. } => f.write_str(host),
        }
    }
}

async fn open_socket(socket: &Path, call_timeout: Duration) -> anyhow::Result<Channel> {
    // Tried apart first: the error of a plain connect says more than the channel's.
    if let Err(error) = UnixStream::connect(socket).await {
        let hint = match error.kind() {
            std::io::ErrorKind::PermissionDenied => "run brickctl as root",
            _ => "is it running? Start it with 'systemctl start brickd', or try 'brickctl playground start'",
        };
        bail!("cannot reach brickd at {}: {error}; {hint}", socket.display());
    }
    let path: PathBuf = socket.to_owned();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { Ok::<_, std::io::Error>(TokioIo::new(UnixStream::connect(path).await?)) }
    });
    let endpoint = Endpoint::from_static("http://brickd").timeout(call_timeout);
    let channel = endpoint.connect_with_connector(connector).await;
    channel.with_context(|| format!("cannot talk to brickd at {}", socket.display()))
}
