//! The server for clients of etcd: HTTP/2 and HTTP/1.1, gRPC and JSON, on one port.

use std::future::{pending, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::TryFutureExt as _;
use http_body_util::BodyExt as _;
use hyper::Version;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kvorum_tls::{Acceptor, PortInfo};
use kvorum_write_coalescing::Gathering;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::either::Either;

use super::connection::{Connection, MAX_STREAMS};
use super::h2_authority_fix::Lenient;
use super::listener::{Arrival, Door, OpenDoor, Socket};
use super::metrics::Traffic;
use super::preauth::Streams;
use super::request_body::ReadOn;
use super::request_context::Envelope;
use crate::admission::client_info::Client;
use crate::admission::connections::{Connections, Link};
use crate::admission::slow_client::STALL;
use crate::admission::sockets;
use crate::etcd_api::websocket::Upgrade;
use crate::etcd_api::{EtcdApi, UnknownPath};
use crate::fd_limit::Shares;

/// The bytes that open every HTTP/2 connection.
const PREFACE_BYTES: usize = 24;

/// How long the head of a request over HTTP/1.1 may take, waiting for it included. Longer than
/// the minute that proxies and client pools usually wait, so that they close first.
const HEAD_TIMEOUT: Duration = Duration::from_secs(75);

/// The bytes that a client may send ahead on a stream. Clients that renew leases or watch need no more
/// than a few small messages at a time, and a large request takes many ways there and back if it is far
/// less.
const STREAM_WINDOW: u32 = 128 << 10;

/// The bytes that a client may send ahead on all streams together.
///
/// It also says how many small frames may wait, for which the library allows half of it at 256
/// bytes each, and ends the connection of a client that sends more: a message of a stream is such
/// a frame, and so is the request of each call whose end comes in a frame of its own. There is
/// room for one on each of [`MAX_STREAMS`] streams, or for a window of one stream that is full of
/// the shortest messages, of seven bytes. The window must not adapt to the client's speed, for
/// then it begins with room for some hundred.
const CONNECTION_WINDOW: u32 = 16 << 20;

/// The longest head of a request over HTTP/1.1; tokens may have some thousand bytes.
const MAX_HEAD_BYTES: usize = 32 << 10;

/// The longest head of a call over gRPC. Proxies and tracing add to the metadata of programs that
/// know no bound; long heads count among the bytes in flight.
const MAX_METADATA_BYTES: u32 = 128 << 10;

/// The bytes of an answer that are made ahead of a client that does not read, for each stream.
const MAX_UNSENT_BYTES: usize = 128 << 10;

/// The calls that a proven connection may begin before others have their turn; a stranger's begins one. So
/// calls that have made room are gone before many more come.
const HEADS_AT_A_TIME: usize = 64;

/// How long nothing is accepted after the system had no descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How connections are served.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The places for connections; those that find none are closed at once.
    pub connections: Arc<Connections>,
    /// Meets those who connect, with TLS or without.
    pub acceptor: Arc<Acceptor>,
    /// Whether it answers probes alone, which need no rights.
    pub only_probes: bool,
    /// How long a connection may take to show what it speaks.
    pub handshake_timeout: Duration,
    /// How long an HTTP/2 connection may be silent before it is asked for a sign of life.
    pub keep_alive_interval: Duration,
    /// How long the sign of life may take.
    pub keep_alive_timeout: Duration,
    /// How long calls in flight may take to end when the server stops.
    pub shutdown_timeout: Duration,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            connections: Connections::new(Shares::now()),
            acceptor: Arc::default(),
            only_probes: false,
            handshake_timeout: Duration::from_secs(10),
            keep_alive_interval: Duration::from_secs(10),
            keep_alive_timeout: Duration::from_secs(20),
            shutdown_timeout: Duration::from_secs(5),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    Draining,
    Cut,
}

/// A running server. Dropping it stops it at once; [`Self::stop`] can wait.
#[derive(Debug)]
pub struct GrpcServer {
    addr: Option<SocketAddr>,
    phase: watch::Sender<Phase>,
    /// `None` once it has ended.
    accepting: Option<JoinHandle<()>>,
}

impl GrpcServer {
    /// Serves `api` at `door` with the threads of `runtime`.
    ///
    /// # Errors
    /// If the listener can't be used.
    pub fn start(
        door: impl Into<Door>,
        api: EtcdApi,
        options: ServerOptions,
        runtime: &Handle,
    ) -> io::Result<Self> {
        let door = door.into();
        let addr = door.addr()?;
        let door = {
            let _entered = runtime.enter();
            door.open()?
        };
        let phase = watch::Sender::new(Phase::Serving);
        let accepting = runtime.spawn(serve(door, api, options, phase.subscribe()));
        Ok(Self { addr, phase, accepting: Some(accepting) })
    }

    /// The bound address, with the port that was chosen if port 0 was asked for; `None` for a socket of this
    /// machine.
    pub fn addr(&self) -> Option<SocketAddr> {
        self.addr
    }

    /// Waits until the server has ended by itself, which it does only if it fails.
    ///
    /// # Cancel safety
    /// May be dropped and called again until it has answered.
    pub async fn ended(&mut self) -> io::Result<()> {
        let Some(accepting) = &mut self.accepting else { return Ok(()) };
        let ended = accepting.await;
        self.accepting = None;
        ended.map_err(io::Error::other)
    }

    /// Stops accepting and ends the connections.
    ///
    /// If `graceful`, streams are ended with a status that sends clients elsewhere, and simple
    /// calls have [`ServerOptions::shutdown_timeout`]. The rest is cut.
    ///
    /// # Errors
    /// If the server had failed before, unless [`Self::ended`] has told so.
    pub async fn stop(mut self, graceful: bool) -> io::Result<()> {
        self.phase.send_replace(if graceful { Phase::Draining } else { Phase::Cut });
        self.ended().await
    }
}

impl Drop for GrpcServer {
    fn drop(&mut self) {
        // The connections are tasks of this one, and go with it.
        if let Some(accepting) = &self.accepting {
            accepting.abort();
        }
    }
}

/// Accepts until told to stop, then ends what was accepted.
async fn serve(door: OpenDoor, api: EtcdApi, options: ServerOptions, mut phase: watch::Receiver<Phase>) {
    let (port, options) = (sockets::port(&options.acceptor, true), Arc::new(options));
    let mut connections = JoinSet::new();
    while *phase.borrow_and_update() == Phase::Serving {
        tokio::select! {
            // The sender is dropped only after this task was aborted.
            _ = phase.changed() => {}
            Some(_) = connections.join_next() => {}
            accepted = door.accept() => match accepted {
                Ok((arrival, address)) => {
                    let place = options.connections.admit(address, port).await;
                    let Some(place) = place else { continue };
                    let (api, options, phase) = (api.clone(), Arc::clone(&options), phase.clone());
                    connections.spawn(async move {
                        let served = pin!(async {
                            if let Some(met) = meet(arrival, &place, &options.acceptor, phase.clone()).await {
                                connection(met, &place, api, &options, phase).await;
                            }
                        });
                        place.until_cut(served).await;
                    });
                }
                Err(error) if is_of_one_connection(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "can't accept connections for a moment");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
    drop(door);
    if *phase.borrow() == Phase::Draining {
        api.close();
        let drained = async { while connections.join_next().await.is_some() {} };
        if tokio::time::timeout(options.shutdown_timeout, drained).await.is_err() {
            tracing::info!(remaining = connections.len(), "cutting connections that did not end in time");
        }
    }
    connections.shutdown().await;
}

fn builder(options: &ServerOptions, streams: Streams) -> Builder<Streams> {
    let mut builder = Builder::new(streams);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(2 * MAX_HEAD_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(options.keep_alive_interval)
        .keep_alive_timeout(options.keep_alive_timeout)
        .max_concurrent_streams(MAX_STREAMS)
        // Clients that give up may do so for all that they have asked for.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        // Frames that come late for calls that were refused count here, for as long as a connection lasts.
        .max_local_error_reset_streams(4 * MAX_STREAMS as usize)
        .max_header_list_size(MAX_METADATA_BYTES)
        .max_send_buf_size(MAX_UNSENT_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);
    builder
}

/// Tells whether accepting failed because of the connection, and not for want of anything here.
fn is_of_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

/// Shakes hands with a client, if TLS is spoken; `None` if nothing comes of it before the server stops, or
/// there is no place for it.
async fn meet(
    arrival: Arrival,
    link: &Arc<Link>,
    acceptor: &Acceptor,
    mut phase: watch::Receiver<Phase>,
) -> Option<(Socket, Client)> {
    let (stream, client, is_proven) = match arrival {
        Either::Right(stream) => (Either::Right(stream), Client::default(), false),
        Either::Left(stream) => tokio::select! {
            biased;
            met = sockets::meet(stream, acceptor) => {
                let (accepted, client) = met?;
                (Either::Left(accepted.stream), client, accepted.is_proven)
            }
            // Nobody waits for handshakes then; nor is the sender dropped before this task was aborted.
            _ = phase.wait_for(|phase| *phase != Phase::Serving) => return None,
        },
    };
    if !link.settle(is_proven, true).await {
        link.refuse();
        return None;
    }
    Some((stream, client))
}

/// Tells the caller of an unknown path which port it has reached: it may be a node, or a client of the HTTP API.
fn name_port<B>(mut response: hyper::Response<B>, port_info: Option<PortInfo>) -> hyper::Response<B> {
    if let Some(info) = port_info.filter(|_| response.extensions().get::<UnknownPath>().is_some()) {
        let info = HeaderValue::try_from(info.to_string()).expect("words and numbers are ASCII");
        response.headers_mut().insert(PortInfo::HEADER, info);
    }
    response
}

async fn connection(
    (stream, client): (Socket, Client),
    link: &Arc<Link>,
    api: EtcdApi,
    options: &ServerOptions,
    mut phase: watch::Receiver<Phase>,
) {
    let remote = client.addr;
    let (shared, streams) = (Connection::default(), Streams::new(link));
    let (received, heads) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let counts = Arc::new(Counts { received, heads });
    let (traffic, lenient) = (Arc::clone(api.traffic()), Lenient::default());
    let stream = Counted { stream, lenient, link: Arc::clone(link), counts: Arc::clone(&counts), traffic };
    let (upgrade, own, port_info) = (Upgrade::default(), api.clone(), options.acceptor.port_info());
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        // No preface is needed any more.
        counts.received.fetch_max(PREFACE_BYTES, Ordering::Relaxed);
        let (headers, is_alone) = (request.headers(), request.version() != Version::HTTP_2);
        let sizes = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        let standing =
            link.receive(&client, |name| headers.get(name).map(HeaderValue::as_bytes), sizes, is_alone);
        let envelope = Envelope::new(client.clone(), Some(shared.clone()), standing.clone());
        let (pass, mut open) = (envelope.pass().cloned(), link.open());
        request.extensions_mut().insert(envelope);
        let mut answer = if standing.is_none() {
            link.refuse();
            link.cut();
            Box::pin(pending())
        } else if options.only_probes {
            api.probe(&request)
        } else if let Some(response) = upgrade.answer(&mut request, &api.origins) {
            Box::pin(std::future::ready(Ok(response)))
        } else if is_alone {
            api.answer(request)
        } else {
            api.answer(request.map(|body| ReadOn::new(body, pass.clone().map(|pass| (pass, open.take())))))
        };
        if let Some(pass) = pass.filter(|_| !is_alone) {
            answer = streams.watch(&pass, answer);
        }
        // The call lasts until its answer has left.
        let keeping = move |status| {
            let _kept = (&standing, &open);
            status
        };
        answer.map_ok(move |response| name_port(response, port_info).map(|body| body.map_err(keeping)))
    });
    let builder = builder(options, streams.clone());
    let mut serving =
        pin!(builder.serve_connection_with_upgrades(TokioIo::new(Gathering::new(stream)), service));
    let mut silence = pin!(tokio::time::sleep(options.handshake_timeout));
    let mut stuck = pin!(shared.is_stuck(STALL));
    let mut watching_silence = true;
    loop {
        let in_turns = poll_fn(|context| {
            counts.heads.store(if link.is_proven() { HEADS_AT_A_TIME } else { 1 }, Ordering::Relaxed);
            serving.as_mut().poll(context)
        });
        tokio::select! {
            ended = in_turns => {
                if let Err(error) = ended {
                    tracing::debug!(?remote, error, "a connection broke off");
                    return;
                }
                break;
            }
            () = silence.as_mut(), if watching_silence => {
                if counts.received.load(Ordering::Relaxed) < PREFACE_BYTES {
                    tracing::debug!(?remote, "closed a connection that asked for nothing");
                    return;
                }
                watching_silence = false;
            }
            () = stuck.as_mut() => {
                tracing::debug!(?remote, "closed a connection whose client takes no answers");
                return;
            }
            () = shared.is_cut() => {
                tracing::debug!(?remote, "closed a connection whose client did not take its answer");
                return;
            }
            changed = phase.changed() => {
                if changed.is_err() || *phase.borrow() == Phase::Cut {
                    return;
                }
                serving.as_mut().graceful_shutdown();
            }
        }
    }
    let Some(session) = upgrade.session(own) else { return };
    tokio::select! {
        () = session => {}
        // The sender is dropped only after this task was aborted.
        _ = phase.wait_for(|phase| *phase == Phase::Cut) => {}
        () = shared.is_cut() => {}
    }
}

/// The counts that a connection shares with its socket.
struct Counts {
    /// The bytes that have come, up to those of the preface.
    received: AtomicUsize,
    /// The heads of calls that may still be read in this turn.
    heads: AtomicUsize,
}

/// A socket that counts what it carries.
struct Counted {
    stream: Socket,
    lenient: Lenient,
    link: Arc<Link>,
    counts: Arc<Counts>,
    traffic: Arc<Traffic>,
}

impl Counted {
    fn count_sent(&self, written: &Poll<io::Result<usize>>, context: &Context<'_>) {
        if let Poll::Ready(Ok(bytes)) = written {
            self.traffic.sent.add(*bytes);
        }
        self.set_blocked(written.is_pending(), context);
    }

    fn set_blocked(&self, is_blocked: bool, context: &Context<'_>) {
        if self.link.is_blocked() && !is_blocked {
            // It may be read again.
            context.waker().wake_by_ref();
        }
        self.link.set_blocked(is_blocked);
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, lenient, link, counts, traffic } = &mut *self;
        // Answers would pile up for a stranger who goes on asking and takes none.
        if link.is_blocked() && !link.is_proven() {
            return Poll::Pending;
        }
        let (before, mut heads) = (buffer.filled().len(), counts.heads.load(Ordering::Relaxed));
        let read = lenient.poll_read(stream, context, buffer, &mut heads);
        counts.heads.store(heads, Ordering::Relaxed);
        let bytes = buffer.filled().len() - before;
        traffic.received.add(bytes);
        if !link.is_proven() {
            let weight = lenient.take_weight();
            link.note_read(weight.unwrap_or(bytes), weight.is_none());
        }
        // Once the preface is there, nobody asks any more.
        if counts.received.load(Ordering::Relaxed) < PREFACE_BYTES {
            counts.received.fetch_add(bytes, Ordering::Relaxed);
        }
        read
    }
}

impl AsyncWrite for Counted {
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
        // TLS takes some bytes before the system does.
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
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.count_sent(&written, context);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
