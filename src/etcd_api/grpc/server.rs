//! The server for etcd clients: gRPC and JSON, over HTTP/2 and HTTP/1.1, on one port.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Incoming};
use hyper::header::{CONNECTION, HeaderMap, HeaderValue};
use hyper::service::service_fn;
use hyper::{StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kvorum_config::KeepAlive;
use kvorum_core::fd_limit::FdBudget;
use kvorum_etcd_proto::gateway;
use kvorum_tls::{Acceptor, PortInfo};
use kvorum_write_coalescing::CoalescingStream;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::either::Either;
use tonic::Status;

use super::connection::{Connection, MAX_STREAMS};
use super::h2_authority_fix::AuthorityRewriter;
use super::listener::{Accepted, AsyncListener, Listener, Socket};
use super::metrics::GrpcMetrics;
use super::preauth_eviction::StreamExecutor;
use super::request_body::DrainOnDrop;
use super::request_context::RequestContext;
use crate::admission::client_info::Client;
use crate::admission::connections::{
    CONNECTION_LIMIT, ConnectionState, Connections, OpenRequest, PreAuthPermit,
};
use crate::admission::sockets;
use crate::etcd_api::health::Probe;
use crate::etcd_api::websocket::{Upgrade, respell_handshake};
use crate::etcd_api::{EtcdApi, ResponseFuture, UnknownPath, is_grpc};

/// Length of the HTTP/2 connection preface.
const PREFACE_BYTES: usize = 24;

/// Timeout for reading HTTP/1.1 request headers, including idle time before them. It exceeds the minute for
/// which proxies and client pools usually keep idle connections, so that they close first.
const HEADER_TIMEOUT: Duration = Duration::from_secs(75);

/// Flow-control window of each stream. Lease renewals and watches need only a few small messages at a time,
/// but a much smaller window would cost a large request many round trips.
pub(super) const STREAM_WINDOW: u32 = 128 << 10;

/// Flow-control window of the whole connection.
///
/// It also limits the number of queued small frames: the library allows half the window, at 256 bytes each,
/// and closes the connection of a client that sends more. Every streamed message is such a frame, and so is
/// every request whose end-of-stream comes in a separate frame. This value allows one on each of
/// [`MAX_STREAMS`] streams, or one stream window full of minimal seven-byte messages. The window must not be
/// adaptive, because it would then start with space for only a few hundred.
pub(super) const CONNECTION_WINDOW: u32 = 16 << 20;

/// Maximum size of HTTP/1.1 request headers. Tokens can be several kilobytes.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// Maximum size of one read over HTTP/1.1. Hyper doubles a connection's buffer whenever a read fills it, and an idle
/// connection keeps that size.
const MAX_HTTP1_READ_BYTES: u64 = 15 << 10;

/// Maximum size of gRPC request metadata. Proxies and tracing add to it, and clients assume no limit. Large
/// headers count against the memory budget.
const MAX_METADATA_BYTES: u32 = 128 << 10;

/// Send buffer per stream: how much of a response is produced ahead of a client that is not reading.
const MAX_UNSENT_BYTES: usize = 128 << 10;

/// Number of requests that an authenticated connection may start before yielding. An unauthenticated one
/// starts only one, so that evicted requests are gone before many more arrive.
const MAX_REQUESTS_PER_POLL: usize = 64;

/// Backoff after `accept` fails, such as when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Connection settings of the server.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The connection limiter.
    pub connections: Arc<Connections>,
    /// Performs the handshake, with or without TLS.
    pub acceptor: Arc<Acceptor>,
    /// Whether to serve only probes, which need no permissions.
    pub only_probes: bool,
    /// How long a new connection may take to reveal its protocol.
    pub handshake_timeout: Duration,
    /// How idle HTTP/2 connections are pinged; `None` if they are not.
    pub keep_alive: Option<KeepAlive>,
    /// Maximum number of concurrent streams on a connection. Values above the default have no effect.
    pub max_streams: u32,
    /// How long requests in flight may take to finish on shutdown.
    pub shutdown_timeout: Duration,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            connections: Connections::new(FdBudget::current()),
            acceptor: Arc::default(),
            only_probes: false,
            handshake_timeout: Duration::from_secs(10),
            keep_alive: Some(KeepAlive {
                interval: Duration::from_secs(10),
                timeout: Duration::from_secs(20),
            }),
            max_streams: MAX_STREAMS,
            shutdown_timeout: Duration::from_secs(5),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    Draining,
    Closed,
}

/// A running server. Dropping it stops it immediately; [`Self::stop`] can shut it down gracefully.
#[derive(Debug)]
pub struct GrpcServer {
    addr: Option<SocketAddr>,
    phase: watch::Sender<Phase>,
    /// `None` once the task has exited.
    accept_task: Option<JoinHandle<()>>,
}

impl GrpcServer {
    /// Serves `api` on `listener`, using `runtime`.
    ///
    /// # Errors
    /// [`io::Error`] if the listener cannot be queried or registered with the runtime.
    pub fn start(
        listener: impl Into<Listener>,
        api: EtcdApi,
        options: ServerOptions,
        runtime: &Handle,
    ) -> io::Result<Self> {
        let listener = listener.into();
        let addr = listener.addr()?;
        let listener = {
            let _entered = runtime.enter();
            listener.into_async()?
        };
        let phase = watch::Sender::new(Phase::Serving);
        let accept_task = runtime.spawn(serve(listener, api, options, phase.subscribe()));
        Ok(Self { addr, phase, accept_task: Some(accept_task) })
    }

    /// Returns the bound address, with the actual port if port 0 was requested, or `None` for a Unix socket.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Waits until the server exits on its own, which happens only on failure.
    ///
    /// # Cancel safety
    /// Cancel safe: it may be dropped and called again until it completes.
    pub async fn exited(&mut self) -> io::Result<()> {
        let Some(accept_task) = &mut self.accept_task else { return Ok(()) };
        let result = accept_task.await;
        self.accept_task = None;
        result.map_err(io::Error::other)
    }

    /// Stops accepting and closes all connections.
    ///
    /// If `graceful`, streams end with a status that makes clients fail over, and unary requests get
    /// [`ServerOptions::shutdown_timeout`] to finish. Remaining connections are then closed.
    ///
    /// # Errors
    /// [`io::Error`] if the server had already failed, unless [`Self::exited`] has reported it.
    pub async fn stop(mut self, graceful: bool) -> io::Result<()> {
        self.phase.send_replace(if graceful { Phase::Draining } else { Phase::Closed });
        self.exited().await
    }
}

impl Drop for GrpcServer {
    fn drop(&mut self) {
        // The connection tasks are owned by this task and are aborted with it.
        if let Some(accept_task) = &self.accept_task {
            accept_task.abort();
        }
    }
}

/// Accepts connections until shutdown, then closes them.
async fn serve(
    listener: AsyncListener,
    api: EtcdApi,
    options: ServerOptions,
    mut phase: watch::Receiver<Phase>,
) {
    let port = sockets::port(&options.acceptor, true);
    let options = Arc::new(options);

    let mut connections = JoinSet::new();
    while *phase.borrow_and_update() == Phase::Serving {
        tokio::select! {
            // The sender is dropped only after this task has been aborted.
            _ = phase.changed() => {}
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, address)) => {
                    let permit = options.connections.admit(address, port).await;
                    let Some(permit) = permit else { continue };

                    let api = api.clone();
                    let options = Arc::clone(&options);
                    let phase = phase.clone();
                    connections.spawn(async move {
                        let served = pin!(async {
                            if let Some(established) = handshake(stream, &permit, &options.acceptor, phase.clone()).await {
                                serve_connection(established, &permit, api, &options, phase).await;
                            }
                        });
                        permit.until_closed(served).await;
                    });
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    tracing::warn!(
                        code = "accept_failed",
                        %error,
                        "failed to accept a connection; backing off"
                    );
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            },
        }
    }
    drop(listener);

    // A stream such as a watch never finishes by itself, so end the streams before waiting for the connections.
    if *phase.borrow() == Phase::Draining {
        api.close();
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(options.shutdown_timeout, drained).await.is_err() {
            tracing::info!(remaining = connections.len(), "closing connections after the shutdown timeout");
        }
    }

    connections.shutdown().await;
}

fn builder(options: &ServerOptions, streams: StreamExecutor) -> Builder<StreamExecutor> {
    let mut builder = Builder::new(streams);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        // Some clients have only ever met etcd, and compare header names exactly.
        .title_case_headers(true)
        // Queue the frames of a body. Otherwise they are copied into a buffer that never shrinks.
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(options.max_streams.min(MAX_STREAMS))
        // A client may cancel all of its requests at once.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        // Late frames for rejected requests count against this limit for the lifetime of the connection.
        .max_local_error_reset_streams(4 * MAX_STREAMS as usize)
        .max_header_list_size(MAX_METADATA_BYTES)
        .max_send_buf_size(MAX_UNSENT_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if let Some(KeepAlive { interval, timeout }) = options.keep_alive {
        builder.http2().keep_alive_interval(interval).keep_alive_timeout(timeout);
    }
    builder
}

/// Returns whether `accept` failed because of that one connection rather than a lack of resources.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

/// A connection after its handshake.
struct Established {
    stream: Socket,
    client: Client,
    /// Whether it needs a client slot and has found none.
    is_over_limit: bool,
    /// Whether the client offered HTTP/1.1 in its TLS handshake. Scrapers and probes do, and gRPC clients do not.
    offers_http1: bool,
}

/// Performs the TLS handshake, if any. Returns `None` if it fails or the server stops first.
async fn handshake(
    stream: Accepted,
    conn_state: &Arc<ConnectionState>,
    acceptor: &Acceptor,
    mut phase: watch::Receiver<Phase>,
) -> Option<Established> {
    let establishing = async {
        match stream {
            Either::Left(stream) => {
                let (accepted, client) = sockets::handshake(stream, acceptor).await?;
                Some((Either::Left(accepted.stream), client, accepted.offers_http1))
            }
            Either::Right(stream) => {
                let (accepted, client) = sockets::unix_handshake(stream, acceptor).await?;
                Some((Either::Right(accepted.stream), client, accepted.offers_http1))
            }
        }
    };
    let (stream, client, offers_http1) = tokio::select! {
        biased;
        established = establishing => established?,
        // Shutdown does not wait for handshakes. The sender is dropped only after this task has been aborted.
        _ = phase.wait_for(|phase| *phase != Phase::Serving) => return None,
    };

    let is_over_limit = !conn_state.finish_handshake(client.has_certificate, true).await;
    Some(Established { stream, client, is_over_limit, offers_http1 })
}

/// Adds to the response for an unknown path which port was reached. The caller may be a peer or an HTTP API
/// client.
fn add_port_info<B>(mut response: hyper::Response<B>, port_info: Option<PortInfo>) -> hyper::Response<B> {
    if let Some(info) = port_info
        && response.extensions().get::<UnknownPath>().is_some()
    {
        let info = HeaderValue::try_from(info.to_string()).expect("port info is ASCII");
        response.headers_mut().insert(PortInfo::HEADER, info);
    }
    response
}

fn headers_too_large<B: Default>() -> hyper::Response<B> {
    let mut response = hyper::Response::default();
    *response.status_mut() = hyper::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    response
}

/// Serves the requests of a connection, and then its WebSocket session if the client has requested one.
async fn serve_connection(
    Established { stream, client, is_over_limit, offers_http1 }: Established,
    conn_state: &Arc<ConnectionState>,
    api: EtcdApi,
    options: &ServerOptions,
    mut phase: watch::Receiver<Phase>,
) {
    let handler = RequestHandler::new(client, conn_state, api, options);
    let socket = CountingSocket {
        stream,
        rewriter: AuthorityRewriter::default(),
        refuses_http2: is_over_limit && !options.only_probes && !offers_http1,
        conn_state: Arc::clone(conn_state),
        counts: Arc::clone(&handler.counts),
        metrics: Arc::clone(handler.api.metrics()),
    };

    let mut stalled = pin!(handler.connection.abandoned());
    if serve_requests(socket, &handler, options, &mut phase, stalled.as_mut()).await == Ending::Aborted {
        return;
    }

    // After a WebSocket handshake, the HTTP library has handed the socket over to the session.
    let Some(session) = handler.upgrade.session(handler.api.clone()) else { return };
    tokio::select! {
        () = session => {}
        // The sender is dropped only after this task has been aborted.
        _ = phase.wait_for(|phase| *phase == Phase::Closed) => {}
        () = stalled => log_stalled(handler.client.addr),
    }
}

/// Logs that a connection is closed, with all its other requests. Its client sees no reason. That takes seconds of holding a
/// connection, so the connection limit bounds the rate of these lines.
fn log_stalled(remote: Option<SocketAddr>) {
    tracing::warn!(
        code = "client_stalled",
        remote = remote.map(tracing::field::display),
        "closed a connection whose client has stopped reading a response"
    );
}

/// How the HTTP requests of a connection have ended.
#[derive(PartialEq, Eq)]
enum Ending {
    /// All are complete. The last may have been a WebSocket handshake.
    Complete,
    /// The connection has failed or must be closed.
    Aborted,
}

/// Passes the HTTP requests on `socket` to `handler`. `stalled` completes when the client has stopped reading.
async fn serve_requests(
    socket: CountingSocket,
    handler: &RequestHandler,
    options: &ServerOptions,
    phase: &mut watch::Receiver<Phase>,
    mut stalled: Pin<&mut impl Future<Output = ()>>,
) -> Ending {
    let RequestHandler { conn_state, connection, counts, .. } = handler;
    let remote = handler.client.addr;
    let service = service_fn(|request: hyper::Request<Incoming>| handler.handle(request));
    let builder = builder(options, handler.streams.clone());
    let mut serving =
        pin!(builder.serve_connection_with_upgrades(TokioIo::new(CoalescingStream::new(socket)), service));

    let mut handshake_timer = pin!(tokio::time::sleep(options.handshake_timeout));
    let mut awaiting_preface = true;
    loop {
        // The socket yields after this many requests, and gets a new budget with each poll.
        let poll_with_budget = poll_fn(|context| {
            let budget = if conn_state.is_authenticated() { MAX_REQUESTS_PER_POLL } else { 1 };
            counts.headers_budget.store(budget, Ordering::Relaxed);
            serving.as_mut().poll(context)
        });

        tokio::select! {
            result = poll_with_budget => {
                if let Err(error) = result {
                    tracing::debug!(?remote, error, "connection failed");
                    return Ending::Aborted;
                }
                return Ending::Complete;
            }
            () = handshake_timer.as_mut(), if awaiting_preface => {
                if counts.received.load(Ordering::Relaxed) < PREFACE_BYTES {
                    tracing::debug!(?remote, "closed connection: no request within the handshake timeout");
                    return Ending::Aborted;
                }
                awaiting_preface = false;
            }
            () = stalled.as_mut() => {
                log_stalled(remote);
                return Ending::Aborted;
            }
            () = connection.drain_requested() => serving.as_mut().graceful_shutdown(),
            changed = phase.changed() => {
                if changed.is_err() || *phase.borrow() == Phase::Closed {
                    return Ending::Aborted;
                }
                serving.as_mut().graceful_shutdown();
            }
        }
    }
}

/// The result of a request. Its errors are responses too.
type Reply<B> = Result<hyper::Response<B>, Infallible>;

/// Handles the requests of one connection.
struct RequestHandler {
    api: EtcdApi,
    client: Client,
    conn_state: Arc<ConnectionState>,
    connection: Connection,
    streams: StreamExecutor,
    counts: Arc<Counts>,
    upgrade: Upgrade,
    port_info: Option<PortInfo>,
    only_probes: bool,
    /// Whether the connection has had its one scrape without a client slot.
    has_scraped: AtomicBool,
}

impl RequestHandler {
    fn new(client: Client, conn_state: &Arc<ConnectionState>, api: EtcdApi, options: &ServerOptions) -> Self {
        Self {
            api,
            client,
            conn_state: Arc::clone(conn_state),
            connection: Connection::default(),
            streams: StreamExecutor::new(conn_state),
            counts: Arc::new(Counts::default()),
            upgrade: Upgrade::default(),
            port_info: options.acceptor.port_info(),
            only_probes: options.only_probes,
            has_scraped: AtomicBool::new(false),
        }
    }

    /// Starts a request whose headers have arrived, and returns its pending response.
    fn handle(
        &self,
        mut request: hyper::Request<Incoming>,
    ) -> impl Future<Output = Reply<impl HttpBody<Data = Bytes, Error = Status> + use<>>> + use<> {
        // A request has arrived, so the preface check is satisfied.
        self.counts.received.fetch_max(PREFACE_BYTES, Ordering::Relaxed);

        let is_exclusive = request.version() != Version::HTTP_2;
        let request_context = self.identify(request.headers(), is_exclusive);
        let auth_state = request_context.auth_state.clone();
        let preauth_permit = request_context.preauth_permit().cloned();
        let mut open = self.conn_state.open();
        request.extensions_mut().insert(request_context);

        // A connection that finds no client slot is closed after this request.
        let is_over_limit = auth_state.is_none();
        if is_over_limit {
            self.connection.drain();
        }
        let mut future = if !is_over_limit || self.admit_scrape(&request) {
            self.route(request, is_exclusive, preauth_permit.as_ref(), &mut open)
        } else {
            self.reject_connection(&request)
        };

        // Evicting an unauthenticated HTTP/2 request cancels its task instead of closing the connection.
        if !is_exclusive && let Some(preauth_permit) = preauth_permit {
            future = self.streams.track(&preauth_permit, future);
        }

        // The request's guards must live until its response has been sent.
        let hold_guards = move |status: Status| {
            let _guards = (&auth_state, &open);
            status
        };
        let port_info = self.port_info;
        future.map_ok(move |mut response| {
            // Hyper may send the response before it learns of the drain, and the client would then reuse the connection.
            if is_over_limit && is_exclusive {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            add_port_info(response, port_info).map(|body| body.map_err(hold_guards))
        })
    }

    /// Determines from its `headers` whose request this is. A request `is_exclusive` on an HTTP/1.1 connection.
    fn identify(&self, headers: &HeaderMap, is_exclusive: bool) -> RequestContext {
        let header = |name: &str| headers.get(name).map(HeaderValue::as_bytes);
        let client =
            Client { is_foreign_page: self.api.origins.is_foreign_page(header), ..self.client.clone() };
        let auth_state = self.conn_state.receive(&client, header, header_sizes(headers), is_exclusive);
        RequestContext::new(client, Some(self.connection.clone()), auth_state, headers)
    }

    /// Returns whether `request` is a scrape that is served without a client slot, because only the metrics report the
    /// limit. A connection gets one: over HTTP/2, it could otherwise hold thousands of unread responses.
    fn admit_scrape(&self, request: &hyper::Request<Incoming>) -> bool {
        let is_scrape = !is_grpc(request) && matches!(Probe::from_request(request), Some(Probe::Metrics(..)));
        is_scrape && !self.has_scraped.swap(true, Ordering::Relaxed)
    }

    /// Responds to any other request for whose connection no client slot is available.
    fn reject_connection(&self, request: &hyper::Request<Incoming>) -> ResponseFuture {
        // A failed liveness probe would get a busy node killed.
        if matches!(Probe::from_request(request), Some(Probe::Health { .. } | Probe::Checks { .. })) {
            return self.api.probe(request);
        }

        self.conn_state.record_rejection();
        let status = Status::unavailable(format!("etcdserver: {CONNECTION_LIMIT}"));
        let response = if is_grpc(request) { status.into_http() } else { gateway::error_response(&status) };
        self.api.respond(request, response)
    }

    /// Passes a request to the API. The body of an unauthenticated HTTP/2 request takes over the guard `open`.
    fn route(
        &self,
        mut request: hyper::Request<Incoming>,
        is_exclusive: bool,
        preauth_permit: Option<&Arc<PreAuthPermit>>,
        open: &mut Option<OpenRequest>,
    ) -> ResponseFuture {
        let api = &self.api;

        // Hyper's buffer can outgrow its limit, depending on how the bytes arrive.
        if is_exclusive && header_sizes(request.headers()).sum::<usize>() > MAX_HEADER_BYTES {
            return api.respond(&request, headers_too_large());
        }
        if self.only_probes {
            return api.probe(&request);
        }
        if let Some(response) = self.upgrade.handshake(&mut request, api) {
            self.counts
                .is_upgraded
                .store(response.status() == StatusCode::SWITCHING_PROTOCOLS, Ordering::Relaxed);
            return api.respond(&request, response);
        }
        if is_exclusive {
            return api.handle(request);
        }

        let guards = preauth_permit.map(|permit| (Arc::clone(permit), open.take()));
        api.handle(request.map(|body| DrainOnDrop::new(body, guards)))
    }
}

/// Returns the size of each header, in bytes.
fn header_sizes(headers: &HeaderMap) -> impl Iterator<Item = usize> {
    headers.iter().map(|(name, value)| name.as_str().len() + value.len())
}

/// Counters shared between a connection and its socket.
#[derive(Default)]
struct Counts {
    /// Bytes received, counted only until the preface is complete.
    received: AtomicUsize,
    /// Number of `HEADERS` frames that may still be read in this poll.
    headers_budget: AtomicUsize,
    /// Whether a WebSocket handshake has been accepted.
    is_upgraded: AtomicBool,
}

/// A socket that counts the bytes it transfers.
struct CountingSocket {
    stream: Socket,
    rewriter: AuthorityRewriter,
    /// Whether to fail the connection before the server's preface, if it turns out to be HTTP/2. A gRPC client then uses
    /// its other endpoints. After an error response, it would reconnect at once and keep sending requests here.
    refuses_http2: bool,
    conn_state: Arc<ConnectionState>,
    counts: Arc<Counts>,
    metrics: Arc<GrpcMetrics>,
}

impl CountingSocket {
    fn count_sent(&self, written: &Poll<io::Result<usize>>, context: &Context<'_>) {
        if let Poll::Ready(Ok(bytes)) = written {
            self.metrics.sent.add(*bytes);
        }
        self.set_blocked(written.is_pending(), context);
    }

    fn set_blocked(&self, is_blocked: bool, context: &Context<'_>) {
        if self.conn_state.is_blocked() && !is_blocked {
            // Reading may resume.
            context.waker().wake_by_ref();
        }
        self.conn_state.set_blocked(is_blocked);
    }
}

/// Tells a client why its HTTP/2 connection is refused, with a `GOAWAY` frame (RFC 9113, section 6.8). The socket is new,
/// so it accepts the frame at once unless it has failed.
fn send_goaway(stream: &mut Socket, context: &mut Context<'_>) {
    const GOAWAY: u8 = 7;
    const REFUSED_STREAM: u32 = 7;
    let last_stream = 0_u32;
    let payload =
        [&last_stream.to_be_bytes(), &REFUSED_STREAM.to_be_bytes(), CONNECTION_LIMIT.as_bytes()].concat();
    let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
    let flags_and_stream = [0; 5];
    let frame = [&length[..], &[GOAWAY], &flags_and_stream, &payload].concat();
    let _ = Pin::new(&mut *stream).poll_write(context, &frame);
    let _ = Pin::new(stream).poll_flush(context);
}

impl AsyncRead for CountingSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, rewriter, refuses_http2, conn_state, counts, metrics } = &mut *self;

        // Backpressure: responses would pile up for an unauthenticated client that keeps sending requests
        // without reading.
        if conn_state.is_blocked() && !conn_state.is_authenticated() {
            return Poll::Pending;
        }

        let before = buffer.filled().len();
        let mut headers_budget = counts.headers_budget.load(Ordering::Relaxed);
        let max_bytes = if rewriter.is_http2() { u64::MAX } else { MAX_HTTP1_READ_BYTES };
        let read =
            rewriter.poll_read(&mut (&mut *stream).take(max_bytes), context, buffer, &mut headers_budget);
        counts.headers_budget.store(headers_budget, Ordering::Relaxed);

        if *refuses_http2 && rewriter.is_http2() {
            conn_state.record_rejection();
            send_goaway(stream, context);
            return Poll::Ready(Err(io::Error::other(CONNECTION_LIMIT)));
        }

        let bytes = buffer.filled().len() - before;
        metrics.received.add(bytes);

        if !conn_state.is_authenticated() {
            let memory = rewriter.take_memory_estimate();
            conn_state.record_read(memory.unwrap_or(bytes), memory.is_none());
        }

        // The count is not needed once the preface has arrived.
        if counts.received.load(Ordering::Relaxed) < PREFACE_BYTES {
            counts.received.fetch_add(bytes, Ordering::Relaxed);
        }
        read
    }
}

impl AsyncWrite for CountingSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.count_sent(&written, context);
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        // TLS buffers some bytes before the kernel accepts them.
        self.set_blocked(flushed.is_pending(), context);
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.counts.is_upgraded.load(Ordering::Relaxed)
            && let Some(response) = slices.first().and_then(|first| respell_handshake(first))
        {
            return self.poll_write(context, response.as_bytes());
        }

        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.count_sent(&written, context);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
