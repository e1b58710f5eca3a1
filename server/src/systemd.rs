//! Tells systemd that `brickd` is ready, as a unit with `Type=notify` requires (sd_notify(3)).

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports that the bricks are served and the Unix socket accepts connections. Does nothing outside systemd.
pub fn notify_ready() {
    #[allow(clippy::disallowed_methods, reason = "systemd sets NOTIFY_SOCKET")]
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&socket, b"READY=1\n") {
        tracing::warn!(socket = %socket.display(), "cannot tell systemd that brickd is ready: {error}");
    }
}

fn send(socket: &OsStr, message: &[u8]) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(SEND_TIMEOUT))?;
    sender.send_to_addr(message, &address).map(drop)
}
