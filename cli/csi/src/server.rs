//! Serves gRPC on a Unix socket until the process is told to stop.

use anyhow::{Context as _, ensure};
use rustix::fs::Mode;
use rustix::process::umask;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;

/// Returns after SIGTERM or SIGINT. Calls that are still running are abandoned, because Kubernetes repeats them.
pub fn serve(socket: &Path, routes: Routes) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let listener = listen(socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
        let incoming = UnixListenerStream::new(listener);
        tokio::select! {
            result = tonic::transport::Server::builder().add_routes(routes).serve_with_incoming(incoming) => result?,
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        // This tells the kubelet that the driver is gone.
        std::fs::remove_file(socket).with_context(|| format!("cannot remove {}", socket.display()))
    });
    runtime.shutdown_background();
    result
}

/// Replaces the socket of a driver that was killed. Only the owner may connect.
fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    if let Ok(found) = socket.symlink_metadata() {
        ensure!(found.file_type().is_socket(), "it exists and is not a socket");
        ensure!(UnixStream::connect(socket).is_err(), "another process listens there");
        std::fs::remove_file(socket)?;
    }
    umask(Mode::from_raw_mode(0o177));
    let listener = UnixListener::bind(socket)?;
    // Directories get their final mode from mkdir, so that no crash can leave another.
    umask(Mode::empty());
    Ok(listener)
}
