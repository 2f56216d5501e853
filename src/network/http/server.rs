//! The listener, its workers and their end.
//!
//! Actix runs on threads of its own (one current-thread runtime per worker), so
//! that neither Raft nor a slow client ever waits for the other's runtime.
//!
//! The server is composed here, because `actix_web::HttpServer` hands out no connection: one has to be cut
//! off, counted and told from an idle one without a second descriptor (`connection.rs`).

use std::io;
use std::net::{SocketAddr, TcpListener};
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
use actix_web::dev::AppConfig;
use actix_web::{App, rt, web};
use futures_util::future::Either;
use futures_util::{FutureExt as _, TryFutureExt as _};
use kvorum_tls::Acceptor;
use tokio::net::TcpStream;
use tokio::sync::oneshot;

use super::connection::{Connection, ResponseBody, Socket, Worker};
use super::expect_continue;
use super::metrics::HttpTraffic;
use super::middleware::{Entrance, Party};
use super::request::Shared;
use crate::admission::connections::Connections;
use crate::admission::cors::Origins;
use crate::admission::slow_client::STALL;
use crate::config::ConsoleMode;
use crate::network::routes::Table;
use crate::service::Service;

/// How long an idle connection is kept. Longer than the minute that proxies and
/// client pools usually wait, so that they close first and no request gets lost.
const KEEP_ALIVE: Duration = Duration::from_secs(75);

/// Connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// Connections that are accepted beyond the places. Without them nobody would come for whom a stranger makes
/// room.
const ARRIVING: usize = 16;

/// How long the other side may take to close a connection whose end it was told.
const GOODBYE: Duration = Duration::from_secs(1);

/// How long clients may take.
#[derive(Debug, Clone, Copy)]
pub(in crate::network) struct Patience {
    /// For one slice of a large answer.
    pub(in crate::network) stall: Duration,
    /// For the head of a request.
    pub(in crate::network) head: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self { stall: STALL, head: Duration::from_secs(10) }
    }
}

/// How a listener is served.
#[derive(Debug, Clone)]
pub struct HttpOptions {
    /// Worker threads, at least one.
    pub workers: usize,
    /// Counts the requests.
    pub traffic: Arc<HttpTraffic>,
    /// The places for connections.
    pub connections: Arc<Connections>,
    /// The web pages that may call.
    pub origins: Arc<Origins>,
    /// The rights of pages that nodes serve.
    pub console: ConsoleMode,
    /// Meets those who connect, with TLS or without.
    pub acceptor: Arc<Acceptor>,
    /// How long 64 KiB of a body may take to arrive. The rest of a call is timed by
    /// the layer below.
    pub request_timeout: Duration,
    /// How long requests in flight may take to end when the server stops.
    pub shutdown_timeout: Duration,
}

/// A running server. Dropping it stops it at once; [`Self::stop`] can wait.
#[derive(Debug)]
pub struct HttpServer {
    addr: SocketAddr,
    handle: ServerHandle,
    ended: oneshot::Receiver<io::Result<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HttpServer {
    /// The bound address, with the port that was chosen if port 0 was asked for.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Waits until the server has ended by itself, which it does only if it fails.
    ///
    /// # Cancel safety
    /// May be dropped and called again until it has answered.
    pub async fn ended(&mut self) -> io::Result<()> {
        (&mut self.ended).await.unwrap_or_else(|_| Err(io::Error::other("the HTTP server's thread panicked")))
    }

    /// Stops accepting, ends the requests in flight and then the threads.
    ///
    /// If `graceful`, requests in flight have [`HttpOptions::shutdown_timeout`];
    /// idle connections are closed at once in either case.
    pub async fn stop(mut self, graceful: bool) -> io::Result<()> {
        self.handle.stop(graceful).await;
        let result = self.ended().await;
        if let Some(thread) = self.thread.take() {
            // It has sent its result as its last act.
            let _ = thread.join();
        }
        result
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        // The command is sent by the call; its future only waits. If the server
        // has ended, nobody listens, which is fine.
        drop(self.handle.stop(false));
    }
}

/// Binds a listener whose queue of connections not yet accepted holds 1024.
///
/// The standard library's listeners hold 128, which a burst of clients fills.
///
/// # Errors
/// If the address can't be bound.
pub fn bind(addr: SocketAddr) -> io::Result<TcpListener> {
    // Tokio's sockets know their runtime; this one is only needed to make one.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let listener = {
        let _entered = runtime.enter();
        let socket = match addr {
            SocketAddr::V4(_) => tokio::net::TcpSocket::new_v4()?,
            SocketAddr::V6(_) => tokio::net::TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        socket.listen(BACKLOG)?.into_std()
    };
    // An ordinary drop would panic inside another runtime.
    runtime.shutdown_background();
    listener
}

/// Serves the whole API on `listener`, and with it the peers' routes.
///
/// `raft_routes` is called once per worker and comes first, so that nothing
/// shadows it; it brings its own limits and checks credentials itself.
///
/// # Errors
/// If the listener can't be used or threads can't be started.
pub fn start(
    listener: TcpListener,
    service: Arc<Service>,
    options: &HttpOptions,
    raft_routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    start_with(listener, service, options, Patience::default(), raft_routes)
}

/// [`start`], with the time that clients may take.
pub(in crate::network) fn start_with(
    listener: TcpListener,
    service: Arc<Service>,
    options: &HttpOptions,
    patience: Patience,
    raft_routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    let body_patience = options.request_timeout;
    let console = options.console;
    let traffic = Arc::clone(&options.traffic);
    run("http", Party::Client, listener, options, patience, move |config| {
        let shared = Shared { service: service.clone(), body_patience, stall: patience.stall, console };
        config.app_data(Rc::new(shared));
        raft_routes(config);
        Table::new(&traffic, service.gate.visits.clone()).configure(config);
    })
}

/// Serves only the peers' routes and `/health` on `listener`.
///
/// # Errors
/// As [`start`].
pub fn start_peer(
    listener: TcpListener,
    options: &HttpOptions,
    raft_routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    let traffic = Arc::clone(&options.traffic);
    run("peer-http", Party::Peer, listener, options, Patience::default(), move |config| {
        raft_routes(config);
        Table::for_peers(&traffic).configure(config);
    })
}

/// Runs a server on a thread of its own until it is told to stop.
fn run(
    name: &'static str,
    party: Party,
    listener: TcpListener,
    options: &HttpOptions,
    patience: Patience,
    routes: impl Fn(&mut web::ServiceConfig) + Clone + Send + 'static,
) -> io::Result<HttpServer> {
    let addr = listener.local_addr()?;
    let workers = options.workers.max(1);
    let places = Arc::clone(&options.connections);
    let acceptor = Arc::clone(&options.acceptor);
    let entrance = Entrance {
        party,
        port_info: acceptor.port_info(),
        origins: Arc::clone(&options.origins),
        console: options.console,
    };
    let shutdown_seconds = options.shutdown_timeout.as_millis().div_ceil(1000) as u64;
    let (started, handle) = std::sync::mpsc::sync_channel(1);
    let (ending, ended) = oneshot::channel();
    let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let result = rt::System::new().block_on(async move {
            let builder = Server::build()
                .workers(workers)
                // For long JSON. Nothing else blocks here, and more would only hold threads.
                .worker_max_blocking_threads(1)
                // Connections that a busy thread has not looked at take descriptors too.
                .max_concurrent_connections((places.most() + ARRIVING).div_ceil(workers))
                .shutdown_timeout(shutdown_seconds)
                .disable_signals();
            let stopping = builder.graceful_shutdown_signal();
            let bound = builder.listen(name, listener, move || {
                let worker = Worker::start(Arc::clone(&places), Arc::clone(&acceptor), patience.head);
                serve(worker, entrance.clone(), &routes, patience, stopping.clone())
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
        // Nobody waits for the result if the handle was dropped.
        let _ = ending.send(result);
    })?;
    let handle =
        handle.recv().map_err(|_| io::Error::other("the HTTP server's thread ended before it served"))??;
    Ok(HttpServer { addr, handle, ended, thread: Some(thread) })
}

/// Serves the connections of `worker`.
fn serve<R: Fn(&mut web::ServiceConfig)>(
    worker: Rc<Worker>,
    entrance: Entrance,
    routes: &R,
    patience: Patience,
    stopping: GracefulShutdownSignal,
) -> impl ServiceFactory<TcpStream, Config = (), Response = (), Error = DispatchError, InitError = ()> + use<R>
{
    // For answers that may take longer than the server waits for.
    let app = App::new().app_data(stopping.clone()).configure(routes);
    let app = map_config(app, |()| AppConfig::default());
    let app = apply_fn_factory(app, move |request: Request, app: &_| {
        let Some(connection) = request.conn_data::<Rc<Connection>>().cloned() else {
            return Either::Right(expect_continue::resume(&request));
        };
        connection.begin();
        let admitted = entrance.admit(&request, &connection);
        let answer = admitted.map(|extras| (extras, app.call(request)));
        Either::Left(async move {
            let response = match answer {
                Ok((extras, answer)) => {
                    let mut response = Response::from(answer.await?);
                    extras.complete(&mut response);
                    response
                }
                Err(refusal) => refusal,
            };
            Ok(response.map_body(|_, body| ResponseBody::new(body, connection)))
        })
    });
    // Both who answers and who sees to expectations has it.
    let app = app.new_service(()).map_ok(Rc::new).boxed_local().shared();
    let also = app.clone();
    let answers = fn_factory(move || app.clone());
    let expectations = fn_factory(move || {
        also.clone().map_ok(|app| {
            let expect = move |request| {
                let app = Rc::clone(&app);
                expect_continue::expect(request, move |request| app.call(request))
            };
            expect.into_service()
        })
    });
    let stops = stopping.clone();
    let http = HttpService::build()
        .keep_alive(KEEP_ALIVE)
        .client_request_timeout(patience.head)
        .client_disconnect_timeout(GOODBYE)
        // A client that closes its connection is gone, and so is what it asked for.
        .h1_allow_half_closed(false)
        .graceful_shutdown_signal(move || {
            let stopping = stopping.clone();
            async move { stopping.notified().await }
        })
        .on_connect_ext(|socket: &Socket, data| {
            data.insert(Rc::clone(&socket.connection));
        })
        .expect(expectations)
        .h1(answers);
    let http = apply_fn_factory(http, |(socket, addr): (Socket, Option<SocketAddr>), http: &_| {
        let link = Arc::clone(&socket.connection.link);
        let mut served = Box::pin(http.call((socket, addr)));
        async move { link.until_cut(&mut served).await.unwrap_or(Ok(())) }
    });
    let admit = move |stream: TcpStream| {
        let (worker, stops) = (Rc::clone(&worker), stops.clone());
        async move {
            let admitted = tokio::select! {
                biased;
                admitted = worker.admit(stream) => admitted,
                // Nobody waits for handshakes then.
                () = stops.notified() => None,
            };
            // A connection that is refused is closed by being dropped.
            admitted.ok_or(DispatchError::DisconnectTimeout)
        }
    };
    actix_service::fn_service(admit).and_then(http)
}
