//! Tells an authenticated client why its connection exceeds a limit. A connection that is simply closed would look like a
//! network fault.

use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;

/// Answers the first call with `RESOURCE_EXHAUSTED`, and closes the connection. The caller limits the time.
pub(super) async fn turn_away(stream: impl AsyncRead + AsyncWrite + Unpin, reason: &str) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new().max_concurrent_streams(1).handshake::<_, &[u8]>(stream).await?;
    if let Some(call) = connection.accept().await {
        call?.1.send_response(Status::resource_exhausted(reason).into_http(), true)?;
    }
    // This waits for a ping's answer, so the client has read the response before the socket closes.
    connection.graceful_shutdown();
    std::future::poll_fn(|context| connection.poll_closed(context)).await
}
