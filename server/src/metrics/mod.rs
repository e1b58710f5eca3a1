//! Metrics of this node for Prometheus at `/metrics`, and the status page at `/`: in plain HTTP for programs of this
//! machine, elsewhere over TLS with the certificate of a node, an administrator or a scraper.
//!
//! ```text
//! mod.rs     listens, and answers few at a time, each for a short time
//! figures.rs what is measured
//! text.rs    figures in, text out (pure)
//! page/      figures of all nodes in, HTML out (pure)
//! ```
//! Where the figures come from is `manager/figures.rs`.

pub mod figures;
mod host_header;
pub mod page;
pub mod text;

use crate::manager::Manager;
use crate::security::accept::{Limits, Remote, incoming};
use crate::security::audit::{Audit, Entry};
use crate::security::grants::Grants;
use crate::security::layer::{entry_of_remote, judge, note_refusal};
use crate::security::rules::{METRICS, Refusal, Verdict};
use crate::security::tls::{Credentials, ServerTls};
use anyhow::{Context as _, bail};
use brickfs_common::cluster::address::DEFAULT_PORT;
use bytes::Bytes;
use figures::Figures;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFRESH};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use page::Overview;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use text::write_text;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt as _;

/// Connections at once; one more waits in the kernel's queue.
const CONNECTIONS_MAX: usize = 16;
/// How long one may last: a request and its answer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest head of a request; no body is read.
const HEAD_MAX_BYTES: usize = 8 << 10;
/// What is spoken inside TLS; named so that these certificates are used for nothing else.
const PROTOCOL: &[u8] = b"http/1.1";
/// After an accept(2) that failed, so that the next one is not tried at once and again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const TEXT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
/// The page has no script and loads nothing, and the browser is told to allow neither.
const PAGE_POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; frame-ancestors 'none'";
/// The page is given up in time to say so on its connection.
const PAGE_TIMEOUT: Duration = Duration::from_millis(4_500);

/// Where a node serves them that is told nothing else.
const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), DEFAULT_PORT + 1);

/// Reads the setting: `ADDRESS:PORT`, or `none`. Without one it depends on where the node listens: one on another port than the
/// usual one is seldom the only one of its machine.
pub fn parse_setting(text: Option<&str>, listen: Option<SocketAddr>) -> anyhow::Result<Option<SocketAddr>> {
    match text {
        None => Ok(listen.filter(|listen| listen.port() == DEFAULT_PORT).map(|_| DEFAULT_ADDRESS)),
        Some("none") => Ok(None),
        Some(text) => match text.parse::<SocketAddr>() {
            Ok(address) if address.port() != 0 => Ok(Some(address)),
            _ => bail!("metrics must be a numeric ADDRESS:PORT, such as 127.0.0.1:24181, or none, not '{text}'"),
        },
    }
}

/// What is measured.
pub trait Source: Send + Sync + 'static {
    /// The figures of now. May wait for disks; `None` while others wait for them already.
    fn figures(self: Arc<Self>) -> impl Future<Output = Option<Figures>> + Send;
    /// The same for the whole cluster.
    fn overview(self: Arc<Self>) -> impl Future<Output = Option<Overview>> + Send;
}

/// Listens where the setting says and answers from then on, on this runtime.
pub fn start(setting: Option<SocketAddr>, manager: &Arc<Manager>) -> anyhow::Result<()> {
    let Some(address) = setting else { return Ok(()) };
    let bind = |address: SocketAddr| brickfs_host::listener::bind(address).and_then(TcpListener::from_std);
    let listener = bind(address);
    if let (Err(error), DEFAULT_ADDRESS) = (&listener, address) {
        // Nobody may have asked for them: files are served all the same.
        tracing::warn!(%address, %error, "metrics are not served: give another --metrics");
        return Ok(());
    }
    let listener =
        listener.with_context(|| format!("cannot listen on {address} for metrics: give another --metrics"))?;
    if address == DEFAULT_ADDRESS {
        // The name localhost may resolve to either family.
        match bind((Ipv6Addr::LOCALHOST, address.port()).into()) {
            Ok(listener) => drop(tokio::spawn(serve_plain(listener, manager.clone(), CONNECTION_TIMEOUT))),
            Err(error) => tracing::info!(%error, "metrics are not served over IPv6"),
        }
    }
    let (credentials, grants, audit) = manager.doors();
    serve(listener, manager.clone(), &credentials, Gate { grants, audit }, CONNECTION_TIMEOUT)
}

fn serve<S: Source>(
    listener: TcpListener,
    source: Arc<S>,
    credentials: &Arc<Credentials>,
    gate: Gate,
    limit: Duration,
) -> anyhow::Result<()> {
    let address = listener.local_addr()?;
    let is_plain = address.ip().is_loopback();
    match is_plain {
        true => drop(tokio::spawn(serve_plain(listener, source, limit))),
        false => {
            let tls = ServerTls::of_protocol(credentials, PROTOCOL)?;
            drop(tokio::spawn(serve_tls(listener, source, tls, gate, limit)));
        }
    }
    tracing::info!(%address, tls = !is_plain, "serving metrics");
    Ok(())
}

async fn serve_plain<S: Source>(listener: TcpListener, source: Arc<S>, limit: Duration) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(place) = places.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((socket, _)) => {
                let source = source.clone();
                tokio::spawn(async move {
                    answer(socket, source, Access::Unauthenticated, limit).await;
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection for metrics");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Over TLS: who shows no certificate is a stranger, and there is no place for one.
async fn serve_tls<S: Source>(listener: TcpListener, source: Arc<S>, tls: ServerTls, gate: Gate, limit: Duration) {
    let limits = Limits {
        handshakes_max: CONNECTIONS_MAX,
        handshakes_per_s: CONNECTIONS_MAX as u32,
        connections_max: CONNECTIONS_MAX,
        strangers_max: 0,
        ..Limits::default()
    };
    let audit = gate.audit.clone();
    let on_refused = move |from: SocketAddr, reason: &str| {
        let (what, result) = ("connection for metrics".to_owned(), format!("refused: {reason}"));
        audit.record_stranger(Entry { role: "stranger", from: from.to_string(), what, result, ..Entry::default() });
    };
    let mut connections = incoming(listener, tls, limits, on_refused);
    while let Some(connection) = connections.next().await {
        if let Ok(connection) = connection {
            let refusal = gate.refusal(connection.remote());
            let is_scraper = connection.remote().identity.is_some_and(|identity| gate.grants.is_scraper(&identity));
            let granted = if is_scraper { Access::MetricsOnly } else { Access::Granted };
            tokio::spawn(answer(connection, source.clone(), refusal.map_or(granted, Access::Refused), limit));
        }
    }
}

/// Who reads over TLS, and where it is noted who may not.
struct Gate {
    grants: Arc<Grants>,
    audit: Arc<Audit>,
}

impl Gate {
    /// Why one end may not.
    fn refusal(&self, remote: &Remote) -> Option<Refusal> {
        let Verdict::Refused(refusal) = judge(&self.grants, METRICS, remote.identity.as_ref(), None) else {
            return None;
        };
        note_refusal(&self.audit, entry_of_remote(remote), METRICS, refusal);
        Some(refusal)
    }
}

/// What a connection's certificate allows.
#[derive(Clone, Copy)]
enum Access {
    Unauthenticated,
    Granted,
    MetricsOnly,
    Refused(Refusal),
}

/// Answers one request, or says why not, and ends the connection.
async fn answer<S: Source>(
    socket: impl AsyncRead + AsyncWrite + Unpin,
    source: Arc<S>,
    access: Access,
    limit: Duration,
) {
    let service = service_fn(move |request: Request<Incoming>| {
        let source = source.clone();
        async move {
            Ok::<_, Infallible>(match access {
                Access::Unauthenticated if !host_header::is_allowed(&request) => {
                    plain(StatusCode::FORBIDDEN, host_header::REFUSAL)
                }
                Access::MetricsOnly if request.uri().path() != METRICS => {
                    plain(StatusCode::FORBIDDEN, format!("{}\n", Refusal::OnlyMetrics))
                }
                Access::Unauthenticated | Access::Granted | Access::MetricsOnly => respond(&request, source).await,
                Access::Refused(refusal) => plain(StatusCode::FORBIDDEN, format!("{refusal}\n")),
            })
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limit)
        .max_buf_size(HEAD_MAX_BYTES)
        .keep_alive(false)
        .serve_connection(TokioIo::new(socket), service);
    match timeout(limit, connection).await {
        Ok(Ok(())) => (),
        Ok(Err(error)) => tracing::debug!(%error, "a request for metrics was not answered"),
        Err(_) => tracing::debug!("a request for metrics took too long"),
    }
}

async fn respond<S: Source>(request: &Request<Incoming>, source: Arc<S>) -> Response<Full<Bytes>> {
    if ![METRICS, "/"].contains(&request.uri().path()) {
        return plain(StatusCode::NOT_FOUND, "only / and /metrics are served\n");
    }
    if request.method() != Method::GET {
        let mut response = plain(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported\n");
        response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return response;
    }
    if request.uri().path() == "/" {
        return status_page(timeout(PAGE_TIMEOUT, source.overview()).await.ok().flatten());
    }
    match source.figures().await.map(write_text) {
        Some(Ok(text)) => plain(StatusCode::OK, text),
        Some(Err(_)) => plain(StatusCode::INTERNAL_SERVER_ERROR, "the metrics cannot be encoded\n"),
        None => plain(StatusCode::SERVICE_UNAVAILABLE, "too many scrapes in progress: try again later\n"),
    }
}

/// Browsers reload it every few seconds, also if it only says that there is no answer.
fn status_page(overview: Option<Overview>) -> Response<Full<Bytes>> {
    let status = if overview.is_some() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut response = plain(status, page::render(overview.as_ref()));
    for (name, value) in [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, PAGE_POLICY),
        (CACHE_CONTROL, "no-store"),
        (REFRESH, "5"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

fn plain(status: StatusCode, text: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, TEXT_TYPE);
    response
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
