//! The HTTP server: listener, worker threads and shutdown.
//!
//! Actix runs on its own threads, with one current-thread runtime per worker, so that Raft and slow clients
//! never hold up each other's runtime.
//!
//! The server is assembled from Actix's parts because `actix_web::HttpServer` does not expose its
//! connections. They must be counted, checked for idleness and closed without a second file descriptor (see
//! `connection.rs`).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use actix_http::error::DispatchError;
use actix_http::{HttpService, Request, Response};
use actix_server::{GracefulShutdownSignal, Server, ServerHandle};
use actix_service::{
    IntoService as _, Service as _, ServiceFactory, ServiceFactoryExt as _, apply_fn_factory, fn_factory,
    map_config,
};
use actix_web::dev::{AppConfig, ServiceResponse};
use actix_web::{App, rt, web};
use futures_util::future::Either;
use futures_util::{FutureExt as _, TryFutureExt as _};
use kvorum_config::ConsoleMode;
use kvorum_tls::Acceptor;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::TcpSocket;
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::connection::{Connection, ResponseBody, Socket, Worker};
use super::expect_continue;
use super::metrics::HttpMetrics;
use super::middleware::{ListenerRole, Middleware};
use super::request::Shared;
use crate::admission::connections::Connections;
use crate::admission::cors::OriginPolicy;
use crate::admission::request_tracker::RequestTracker;
use crate::admission::slow_client::STALL_TIMEOUT;
use crate::network::routes::RouteTable;
use crate::service::Service;

/// Keep-alive timeout for idle connections. It exceeds the 60 s typical of proxies and client pools, so that
/// they close first and no request is lost.
const KEEP_ALIVE: Duration = Duration::from_secs(75);

/// Chunks of a response below this size are copied into a buffer that the connection keeps. Others are written directly.
const MAX_COPIED_BYTES: usize = 16 << 10;

/// Length of the listen backlog.
const BACKLOG: u32 = 1024;

/// Connections accepted beyond the connection limit. Without this headroom, a new connection could never
/// arrive to evict an unauthenticated one.
const ACCEPT_HEADROOM: usize = 16;

/// How long the remote side may take to close a connection after the server shuts it down.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeouts for slow clients.
#[derive(Debug, Clone, Copy)]
pub(in crate::network) struct Timeouts {
    /// Time allowed for reading one slice of a large response.
    pub(in crate::network) stall: Duration,
    /// Time allowed for sending a request's headers.
    pub(in crate::network) headers: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self { stall: STALL_TIMEOUT, headers: Duration::from_secs(10) }
    }
}

/// Configuration of an HTTP listener.
#[derive(Debug, Clone)]
pub struct HttpOptions {
    /// Number of worker threads, at least one.
    pub workers: usize,
    /// Request metrics.
    pub metrics: Arc<HttpMetrics>,
    /// The connection limiter.
    pub connections: Arc<Connections>,
    /// The origins allowed to send requests.
    pub origins: Arc<OriginPolicy>,
    /// What pages served by a node may do.
    pub console: ConsoleMode,
    /// Accepts connections, with or without TLS.
    pub acceptor: Arc<Acceptor>,
    /// Time allowed for each 64 KiB of a request body to arrive. The service layer times the rest of the
    /// request.
    pub request_timeout: Duration,
    /// Grace period for in-flight requests at shutdown.
    pub shutdown_timeout: Duration,
}

/// A running server. Dropping it stops it immediately; [`Self::stop`] can shut it down gracefully.
#[derive(Debug)]
pub struct HttpServer {
    addr: SocketAddr,
    handle: ServerHandle,
    exited: oneshot::Receiver<io::Result<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HttpServer {
    /// Returns the bound address, including the actual port if port 0 was requested.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Waits for the server to exit, which it does by itself only on failure.
    ///
    /// # Cancel safety
    /// Cancel safe. Must not be called again once it has returned.
    pub async fn exited(&mut self) -> io::Result<()> {
        (&mut self.exited)
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the HTTP server's thread panicked")))
    }

    /// Stops accepting connections, ends in-flight requests and joins the threads.
    ///
    /// If `graceful`, in-flight requests get [`HttpOptions::shutdown_timeout`] to finish. Idle connections
    /// are closed immediately in either case.
    pub async fn stop(mut self, graceful: bool) -> io::Result<()> {
        self.handle.stop(graceful).await;
        let result = self.exited().await;
        if let Some(thread) = self.thread.take() {
            // Sending the result was the thread's last action, so this does not block for long.
            let _ = thread.join();
        }
        result
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        // `stop` sends the command eagerly; its future only waits for completion. It is harmless if the
        // server has already exited.
        drop(self.handle.stop(false));
    }
}

/// Socket options of a listener.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BindOptions {
    /// Whether a wildcard address stands for both IP families, as it does in Go.
    pub dual_stack: bool,
    /// Whether to set `SO_REUSEPORT`.
    pub reuse_port: bool,
}

/// Binds a listener with the default options.
///
/// # Errors
/// An [`io::Error`] if the address cannot be bound.
pub fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    bind_with(addr, BindOptions::default())
}

/// Binds a listener with a backlog of 1024.
///
/// The standard library's backlog of 128 overflows under a burst of clients.
///
/// # Errors
/// An [`io::Error`] if the address cannot be bound.
pub fn bind_with(addr: SocketAddr, options: BindOptions) -> io::Result<TcpListener> {
    // A Tokio socket needs a runtime; this one exists only to create the socket.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let listener = {
        let _entered = runtime.enter();
        listen(addr, options)
    };

    // Dropping a runtime from within another runtime would panic.
    runtime.shutdown_background();
    listener
}

/// Creates a socket that listens on `addr`. Must be called within a runtime.
fn listen(mut addr: SocketAddr, options: BindOptions) -> io::Result<TcpListener> {
    let socket = if options.dual_stack && addr.ip().is_unspecified() {
        // The kernel may lack IPv6.
        let both = TcpSocket::new_v6().ok().filter(|socket| set_ipv6_v6only(socket, false).is_ok());
        if let Some(socket) = both {
            addr.set_ip(Ipv6Addr::UNSPECIFIED.into());
            socket
        } else {
            addr.set_ip(Ipv4Addr::UNSPECIFIED.into());
            TcpSocket::new_v4()?
        }
    } else if addr.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    socket.set_reuseaddr(true)?;
    socket.set_reuseport(options.reuse_port)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)?.into_std()
}

/// Serves the client API and the peer routes on `listener`.
///
/// `raft_routes` is called once per worker and is registered first, so that nothing shadows it. It applies
/// its own limits and checks credentials itself.
///
/// # Errors
/// An [`io::Error`] if the listener cannot be used or the threads cannot be spawned.
pub fn start(
    listener: TcpListener,
    service: Arc<Service>,
    options: &HttpOptions,
    raft_routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    start_with_timeouts(listener, service, options, Timeouts::default(), raft_routes)
}

/// Like [`start`], with custom client timeouts.
pub(in crate::network) fn start_with_timeouts(
    listener: TcpListener,
    service: Arc<Service>,
    options: &HttpOptions,
    timeouts: Timeouts,
    raft_routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    let body_timeout = options.request_timeout;
    let console = options.console;
    let metrics = Arc::clone(&options.metrics);
    run(
        "http",
        ListenerRole::Client,
        listener,
        options,
        timeouts,
        service.admission.tracker.clone(),
        move |config| {
            let shared =
                Shared { service: service.clone(), body_timeout, stall_timeout: timeouts.stall, console };
            config.app_data(Rc::new(shared));
            raft_routes(config);
            RouteTable::new(&metrics, service.admission.tracker.clone()).configure(config);
        },
    )
}

/// Serves only the peer routes and `/health` on `listener`.
///
/// # Errors
/// An [`io::Error`], as for [`start`].
pub fn start_peer(
    listener: TcpListener,
    options: &HttpOptions,
    raft_routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    let metrics = Arc::clone(&options.metrics);
    run("peer-http", ListenerRole::Peer, listener, options, Timeouts::default(), None, move |config| {
        raft_routes(config);
        RouteTable::for_peers(&metrics).configure(config);
    })
}

/// Runs a server on a dedicated thread until it is stopped.
fn run(
    name: &'static str,
    role: ListenerRole,
    listener: TcpListener,
    options: &HttpOptions,
    timeouts: Timeouts,
    tracker: Option<RequestTracker>,
    routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    let addr = listener.local_addr()?;
    let workers = options.workers.max(1);
    let limiter = Arc::clone(&options.connections);
    let acceptor = Arc::clone(&options.acceptor);
    let middleware = Middleware {
        role,
        port_info: acceptor.port_info(),
        origins: Arc::clone(&options.origins),
        console: options.console,
        tracker,
    };
    let shutdown_seconds = options.shutdown_timeout.as_millis().div_ceil(1000) as u64;

    // The thread reports twice: when the server has started or failed to, and when it has exited.
    let (started, handle) = std::sync::mpsc::sync_channel(1);
    let (exit_tx, exited) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let result = rt::System::new().block_on(async move {
            let builder = Server::build()
                .workers(workers)
                // Used for large JSON. Nothing else blocks here, so more threads would be wasted.
                .worker_max_blocking_threads(1)
                // Connections queued for a busy worker use file descriptors too.
                .max_concurrent_connections((limiter.max_connections() + ACCEPT_HEADROOM).div_ceil(workers))
                .shutdown_timeout(shutdown_seconds)
                .disable_signals();

            // Actix calls the factory on each worker thread.
            let stopping = builder.graceful_shutdown_signal();
            let bound = builder.listen(name, listener, move || {
                let worker = Worker::start(Arc::clone(&limiter), Arc::clone(&acceptor), timeouts.headers);
                serve(worker, middleware.clone(), &routes, timeouts, stopping.clone())
            });

            match bound {
                Ok(server) => {
                    let server = server.run();
                    let _ = started.send(Ok(server.handle()));
                    server.await
                }
                Err(error) => {
                    let _ = started.send(Err(error));
                    Ok(())
                }
            }
        });

        // The receiver is gone if the server handle was dropped.
        let _ = exit_tx.send(result);
    })?;

    let handle =
        handle.recv().map_err(|_| io::Error::other("the HTTP server's thread exited during startup"))??;
    Ok(HttpServer { addr, handle, exited, thread: Some(thread) })
}

/// Builds the service that serves the connections of `worker`.
fn serve<R: Fn(&mut web::ServiceConfig)>(
    worker: Rc<Worker>,
    middleware: Middleware,
    routes: &R,
    timeouts: Timeouts,
    stopping: GracefulShutdownSignal,
) -> impl ServiceFactory<TcpStream, Config = (), Response = (), Error = DispatchError, InitError = ()> + use<R>
{
    // Lets responses that could outlast the shutdown timeout observe the shutdown.
    let app = App::new().app_data(stopping.clone()).configure(routes);
    let app = map_config(app, |()| AppConfig::default());

    // Every request passes the middleware before it is routed.
    let app = apply_fn_factory(app, move |request: Request, app: &_| respond(request, &middleware, app));

    // The request service and the `Expect` service share one app instance.
    let app = app.new_service(()).map_ok(Rc::new).boxed_local().shared();
    let expect_app = app.clone();
    let request_service = fn_factory(move || app.clone());
    let expect_service = fn_factory(move || {
        expect_app.clone().map_ok(|app| {
            let expect = move |request| {
                let app = Rc::clone(&app);
                expect_continue::expect(request, move |request| app.call(request))
            };
            expect.into_service()
        })
    });

    let shutdown = stopping.clone();
    let http = HttpService::build()
        .keep_alive(KEEP_ALIVE)
        .client_request_timeout(timeouts.headers)
        .client_disconnect_timeout(DISCONNECT_TIMEOUT)
        // Treat a half-closed connection as a disconnect, and cancel its request.
        .h1_allow_half_closed(false)
        .h1_write_buffer_size(MAX_COPIED_BYTES)
        .graceful_shutdown_signal(move || {
            let stopping = stopping.clone();
            async move { stopping.notified().await }
        })
        .on_connect_ext(|socket: &Socket, data| {
            data.insert(Rc::clone(&socket.connection));
        })
        .expect(expect_service)
        .h1(request_service);

    // Stop serving a connection as soon as it is closed, for example by eviction.
    let http = apply_fn_factory(http, |(socket, addr): (Socket, Option<SocketAddr>), http: &_| {
        let state = Arc::clone(&socket.connection.state);
        let mut served = Box::pin(http.call((socket, addr)));
        async move { state.until_closed(&mut served).await.unwrap_or(Ok(())) }
    });

    // A connection gets its permit and completes its handshake before any HTTP is read.
    let accept = move |stream: TcpStream| accept(stream, Rc::clone(&worker), shutdown.clone());
    actix_service::fn_service(accept).and_then(http)
}

/// Passes `request` through the middleware and, unless that rejects it, to `app`.
fn respond<S>(
    request: Request,
    middleware: &Middleware,
    app: &S,
) -> impl Future<Output = Result<Response<ResponseBody>, actix_web::Error>> + use<S>
where
    S: actix_service::Service<Request, Response = ServiceResponse, Error = actix_web::Error>,
{
    // A request without a connection is a placeholder for one whose handler `expect` has already started.
    let Some(connection) = request.conn_data::<Rc<Connection>>().cloned() else {
        return Either::Right(expect_continue::resume(&request));
    };

    connection.begin_request();
    let checked = middleware.check(&request, &connection);
    let pending = checked.map(|extra_headers| (extra_headers, app.call(request)));

    Either::Left(async move {
        let mut response = match pending {
            Ok((extra_headers, pending)) => {
                let mut response = Response::from(pending.await?);
                extra_headers.apply(&mut response);
                response
            }
            Err(rejection) => rejection,
        };

        // Spell header names as etcd does, for clients that compare them exactly.
        response.head_mut().set_camel_case_headers(true);
        Ok(response.map_body(|_, body| ResponseBody::new(body, connection)))
    })
}

/// Waits until `worker` has admitted `stream` and completed its handshake. Fails if the connection is rejected,
/// which closes it.
async fn accept(
    stream: TcpStream,
    worker: Rc<Worker>,
    shutdown: GracefulShutdownSignal,
) -> Result<(Socket, Option<SocketAddr>), DispatchError> {
    let accepted = tokio::select! {
        biased;
        accepted = worker.accept(stream) => accepted,
        // Abandon pending handshakes at shutdown.
        () = shutdown.notified() => None,
    };
    accepted.ok_or(DispatchError::DisconnectTimeout)
}
