//! A running node: what it owns, and in which order it starts and stops.
//!
//! Wiring only. Starting goes from the disk outwards (folder, log, state, Raft,
//! service, listeners), stopping from the listeners inwards, so that nothing is
//! reachable before what it needs is there or after it is gone.
//!
//! A damaged folder is mended, and the listeners are bound, before the databases open. At the end a leader
//! hands leadership over (3 s at most) while it still answers; requests in flight end, backups are cut off
//! and append streams close; Raft stops; the state is flushed; the log is written and closed.
//! `shutdown_timeout` bounds all of it, and cuts off only what a crash would.

mod bootstrap;
mod listeners;
mod repair;
pub mod replica;
pub mod sd_notify;
mod sd_status;
mod servers;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::runtime::{Handle, Runtime};

use self::listeners::Listeners;
pub use self::replica::StartError;
use self::replica::{Addrs, Replica, start_replica};
use self::servers::{Behind, Servers};
use self::tls::Links;
use crate::admission::connections::Connections;
use crate::admission::cors::Origins;
use crate::backups::etcd_import::restored_dir::take_over_restored;
use crate::command::place_of;
use crate::config::{Config, ConsoleMode};
use crate::context::at_port;
use crate::error::StorageError;
use crate::etcd_api::services::{self, Context};
use crate::etcd_api::{EtcdApi, EtcdOptions, ServerOptions};
use crate::fd_limit::{self, Shares};
use crate::integrity::Integrity;
use crate::network::HttpOptions;
use crate::openraft_network::Inbound;
use crate::service::Service;
use crate::store::FatalHook;
use crate::store::data_dir::{DataDir, claim_restored};

/// How long a leader may take to find a successor before it stops.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long writes that are under way may take to end before a node stops.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// How often it is checked that Raft still runs.
const FAILURE_CHECK: Duration = Duration::from_millis(200);

/// A running node. Dropping it stops it without ceremony, as a crash would.
pub struct Node {
    service: Arc<Service>,
    inbound: Inbound,
    servers: Servers,
    etcd: EtcdApi,
    etcd_runtime: OwnedRuntime,
    /// Last, so that what runs on it goes first.
    runtime: OwnedRuntime,
}

/// Starts a node as `config` says; `fatal` is called when its log can't be
/// written any more, and must not return in production.
///
/// # Errors
/// See [`StartError`].
pub fn start_node(config: &Config, fatal: FatalHook) -> Result<Node, StartError> {
    let connections = Connections::new(shares(config)?);
    take_over_restored(config).map_err(StartError::Restored)?;
    if config.etcd.is_some() {
        // Its options have seen to it that no other member begins with such a folder.
        claim_restored(&config.data_dir, config.id)?;
    }
    let data = Arc::new(DataDir::open(&config.data_dir, config.id)?);
    tracing::debug!(data_dir = %config.data_dir.display(), "start: the data folder is locked");
    let links = Links::load(config, &data)?;
    let runtime = threads("kvorum-raft", config.raft.raft_workers)?;
    runtime.block_on(repair::begin(config, &data, &links))?;
    let listeners = Listeners::bind(config)?;
    let addrs = Addrs {
        advertise: advertised(&config.network.advertise_addr, listeners.peer_addr()?),
        http: listeners.http_addr()?,
        grpc: listeners.grpc_addr()?,
    };
    let links = links.with_ports(&addrs, listeners.http.is_some());

    tracing::debug!(advertise = addrs.advertise, "start: the ports are bound");
    let inside = runtime.enter();

    let replica =
        start_replica(config, Arc::clone(&data), addrs, links.carrier(), fatal, runtime.handle().clone());
    let replica = runtime.block_on(replica).map_err(|error| repair::instead_of(error, config, &data));
    let Replica { service, inbound, .. } = replica?;

    let token = operator_token()?;
    data.write_operator_token(&token)?;
    service.trust_operator(token);
    service.keep_timeline();
    service.monitor_config();
    connections.keep_by(&service, service.gate.refusals.clone());

    let origins = Arc::new(origins(config));
    let with_consoles = with_consoles(&origins, config, &service);
    let options = HttpOptions {
        acceptor: links.http(listeners.peers.is_empty()),
        ..http_options(config, Arc::clone(&connections), with_consoles)
    };
    // Its answers may be long, and are made on the threads that send them. Without a port of its
    // own only what outlives a call runs there.
    let workers = if listeners.grpc.is_empty() { 1 } else { options.workers };
    let etcd_runtime = threads("kvorum-etcd", workers)?;
    let etcd = etcd_api(config, &service, etcd_runtime.handle().clone(), origins);
    let (traffic, http_traffic) = (Arc::clone(etcd.traffic()), Arc::clone(&options.traffic));
    let places = Arc::clone(&connections);
    etcd_runtime.spawn(links.keep_up_to_date());
    if let Some(days) = links.days_left() {
        service.show_certificates(days);
    }
    if let Some(seconds) = links.peer_seconds_left() {
        service.members.mind_certificate(seconds);
    }
    let shown = links.clone();
    service.show_figures(move |out| {
        http_traffic.figures(out);
        traffic.figures(out);
        places.figures(out);
        shown.figures(out);
    });
    let behind = Behind {
        service: &service,
        inbound: &inbound,
        etcd: &etcd,
        links: &links,
        http: &options,
        grpc: grpc_options(config, connections),
        runtime: etcd_runtime.handle(),
    };
    service.show_openings(listeners.reach()?);
    let servers = Servers::start(listeners, &behind)?;
    let grpc_addr = servers.grpc_addr().map(tracing::field::display);
    let (cluster, limits) = (service.cluster_id(), &config.limits);
    name_console(config, servers.http_addr());
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = config.id,
        cluster,
        revision = service.revision(),
        data_dir = %config.data_dir.display(),
        http = %servers.http_addr(),
        peer = %servers.peer_addr(),
        grpc = grpc_addr,
        request_timeout = ?limits.request_timeout,
        max_request_bytes = limits.max_request_bytes,
        max_inflight_requests = limits.max_inflight_requests,
        max_inflight_bytes = limits.max_inflight_bytes,
        "the node is running"
    );
    bootstrap::start(config, &service.members, runtime.handle());
    drop(inside);
    let (runtime, etcd_runtime) = (OwnedRuntime(Some(runtime)), OwnedRuntime(Some(etcd_runtime)));
    Ok(Node { service, inbound, servers, etcd, etcd_runtime, runtime })
}

impl Node {
    /// Its care for the soundness of its data, which may need it to start again.
    pub fn integrity(&self) -> &Integrity {
        &self.service.upkeep.integrity
    }

    /// The address on which clients are served.
    pub fn http_addr(&self) -> SocketAddr {
        self.servers.http_addr()
    }

    /// The address on which peers are served.
    pub fn peer_addr(&self) -> SocketAddr {
        self.servers.peer_addr()
    }

    /// The address on which etcd's clients are served, if they are.
    pub fn grpc_addr(&self) -> Option<SocketAddr> {
        self.servers.grpc_addr()
    }

    /// Tells the supervisor of this process when the node, which runs as `config` says, serves, and then how
    /// it is, for as long as it runs.
    pub fn report(&self, config: &Config) -> impl Future<Output = ()> + Send + use<> {
        sd_status::run(Arc::clone(&self.service.consensus), config.etcd.is_some())
    }

    /// Waits until the node was removed from its cluster.
    pub fn removed(&self) -> impl Future<Output = ()> + Send + use<> {
        bootstrap::removed(Arc::clone(&self.service.consensus))
    }

    /// Waits until a part of the node has failed, which stops all of it being
    /// of use, and says which.
    ///
    /// # Cancel safety
    /// May be dropped and called again.
    pub async fn failed(&mut self) -> String {
        let mut metrics = self.service.node.raft.metrics();
        let raft = async {
            // Looked at now and then: the metrics change with every entry, and
            // waking up for each of them would cost more than it tells.
            let mut look = tokio::time::interval(FAILURE_CHECK);
            loop {
                look.tick().await;
                let is_gone = matches!(metrics.changed().now_or_never(), Some(Err(_)));
                if let Err(fatal) = &metrics.borrow_watched().running_state {
                    return format!("Raft stopped: {fatal}");
                }
                // A task that panics says nothing any more. Without it the node would go on
                // listening and refuse every call.
                if is_gone {
                    return "Raft panicked".to_owned();
                }
            }
        };
        tokio::select! {
            reason = raft => reason,
            reason = self.servers.failed() => reason,
        }
    }

    /// Stops in order: leadership goes to another node, writes and requests in flight end,
    /// Raft stops, the state and the log are written and closed.
    ///
    /// # Errors
    /// When the disk refuses the last writes; nothing acknowledged is lost by it.
    pub async fn stop(self) -> Result<(), StorageError> {
        let Self { service, inbound, servers, etcd, etcd_runtime, runtime } = self;
        // While this node still answers: the successor may need its vote.
        if tokio::time::timeout(RESIGN_TIMEOUT, service.members.resign()).await.is_err() {
            tracing::info!("stopping without having handed leadership over in time");
        }
        // While others' appends still come, without which nobody learns what became of them.
        service.consensus.finish_writes(FINISH_TIMEOUT).await;
        // Append streams last as long as a leader, and watches as long as their
        // clients like: they would hold the servers up.
        etcd.close();
        inbound.close();
        service.end_watches().await;
        if let Err(error) = servers.stop().await {
            tracing::warn!(%error, "a server did not end well");
        }
        if service.node.raft.shutdown().await.is_err() {
            tracing::warn!("Raft did not end well");
        }
        let store = service.node.store.clone();
        let flushed = tokio::task::spawn_blocking(move || store.flush()).await.unwrap_or_else(|error| {
            Err(StorageError::Database { action: "flushing the state", reason: error.to_string() })
        });
        let closed = service.node.log.close().await;
        if let Some(visits) = service.gate.visits.clone() {
            // Without its last lines a node has ended all the same.
            let _ = tokio::task::spawn_blocking(move || visits.flush()).await;
        }
        drop((etcd_runtime, runtime));
        flushed.and(closed)
    }
}

/// A token that nobody can guess.
fn operator_token() -> std::io::Result<String> {
    let number = || getrandom::u64().map_err(|error| std::io::Error::other(error.to_string()));
    Ok(format!("{:016x}{:016x}", number()?, number()?))
}

/// A runtime with `workers` threads of that name.
fn threads(name: &str, workers: usize) -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(workers).thread_name(name).enable_all().build()
}

/// A runtime that may be dropped anywhere, inside another one too.
struct OwnedRuntime(Option<Runtime>);

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The shares of clients and peers in the files that may be open, if there are enough for a node.
fn shares(config: &Config) -> Result<Shares, StartError> {
    let limit = fd_limit::limit();
    // A listener for peers has as many threads of its own.
    let listeners = match &config.etcd {
        Some(etcd) => usize::from(etcd.serves_http) + etcd.peers.len(),
        None => 1 + usize::from(config.network.peer_addr.is_some()),
    };
    let threads = config.serving.http_workers * listeners;
    let least = fd_limit::least(threads);
    if limit < least {
        return Err(StartError::OpenFiles { limit, least });
    }
    let shares = Shares::of(limit, threads);
    let Shares { clients, spare, .. } = shares;
    if limit < fd_limit::AMPLE {
        let advice = "further connections are refused; raise `ulimit -n` to 65536 where many clients connect";
        tracing::warn!(event = "file_limit", limit, clients, spare, "few files may be open: {advice}");
    } else {
        tracing::info!(
            event = "file_limit",
            limit,
            clients,
            spare,
            "files that may be open, and connections among them"
        );
    }
    Ok(shares)
}

/// Logs where a browser finds the console of a node that listens at `bound`. etcd's options give it no port.
fn name_console(config: &Config, bound: SocketAddr) {
    if config.serving.console == ConsoleMode::Off || config.etcd.is_some() {
        return;
    }
    let scheme = if config.security.tls.clients.is_on() { "https" } else { "http" };
    let addr = match config.network.advertise_addr.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        _ => bound.to_string(),
    };
    tracing::info!("the console is at {scheme}://{addr}/console/");
}

/// The address that peers are told: as configured, with the port that the system
/// chose where port 0 was asked for.
fn advertised(configured: &str, bound: SocketAddr) -> String {
    match configured.rsplit_once(':') {
        Some((_, "0")) => at_port(configured, bound.port()),
        Some(_) | None => configured.to_owned(),
    }
}

/// The callers that are let in: clients that use one of the node's names, and the pages that the
/// operator names.
fn origins(config: &Config) -> Origins {
    let addrs = [
        Some(&config.network.http_addr),
        Some(&config.network.advertise_addr),
        config.network.peer_addr.as_ref(),
        config.network.grpc_addr.as_ref(),
    ];
    let machine = rustix::system::uname();
    let machine = machine.nodename().to_str().ok();
    let urls = config.etcd.iter().flat_map(|etcd| &etcd.card.client_urls).map(|url| place_of(url));
    let names = addrs.into_iter().flatten().map(String::as_str).chain(machine).chain(urls);
    Origins::new(names, &config.serving.allowed_hosts, &config.serving.allowed_origins)
}

/// The same on the port where all members serve the console, whose pages call the others too.
fn with_consoles(origins: &Origins, config: &Config, service: &Arc<Service>) -> Arc<Origins> {
    let origins = origins.clone();
    if config.serving.console == ConsoleMode::Off {
        return Arc::new(origins);
    }
    let service = service.clone();
    Arc::new(origins.with_members(move || service.http_urls()))
}

/// The API for etcd's clients, on whichever port they come.
fn etcd_api(config: &Config, service: &Arc<Service>, runtime: Handle, origins: Arc<Origins>) -> EtcdApi {
    let context = Arc::new(Context::new(service.clone(), runtime));
    let options = EtcdOptions {
        max_request_bytes: config.limits.max_request_bytes,
        gate: Arc::clone(&service.gate),
        body_patience: config.limits.request_timeout,
        origins,
        extensive_metrics: config.serving.extensive_metrics,
    };
    EtcdApi::new(services::all(&context), service.clone(), options)
}

fn grpc_options(config: &Config, connections: Arc<Connections>) -> ServerOptions {
    ServerOptions {
        connections,
        shutdown_timeout: config.serving.shutdown_timeout.saturating_sub(RESIGN_TIMEOUT),
        ..ServerOptions::default()
    }
}

fn http_options(config: &Config, connections: Arc<Connections>, origins: Arc<Origins>) -> HttpOptions {
    HttpOptions {
        workers: config.serving.http_workers,
        traffic: Arc::default(),
        connections,
        origins,
        console: config.serving.console,
        acceptor: Arc::default(),
        request_timeout: config.limits.request_timeout,
        shutdown_timeout: config.serving.shutdown_timeout.saturating_sub(RESIGN_TIMEOUT),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpStream;
    use std::sync::{Barrier, mpsc};

    use super::*;
    use crate::config::{Options, ServeArgs};

    /// The answer to a request without a body.
    fn get(addr: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("an answer in time");
        answer
    }

    fn start(dir: &tempfile::TempDir) -> Node {
        let any = || Some("127.0.0.1:0".to_owned());
        let options = Options {
            id: Some(1),
            data_dir: Some(dir.path().to_owned()),
            http_addr: any(),
            advertise_addr: Some("127.0.0.1:1".to_owned()),
            grpc_addr: any(),
            raft_workers: Some(1),
            http_workers: Some(1),
            ..Options::default()
        };
        let config = Config::load(ServeArgs { options, ..ServeArgs::default() }).unwrap();
        start_node(&config, Arc::new(|error: &_| panic!("{error}"))).unwrap()
    }

    #[test]
    fn a_node_whose_raft_has_panicked_has_failed() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = start(&dir);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let failed = runtime.block_on(async {
            let panicked =
                crate::raft_types::look_at(&node.service.node.raft, |_| -> u64 { panic!("as a bug would") })
                    .await;
            assert!(panicked.is_err());
            tokio::time::timeout(Duration::from_secs(30), node.failed()).await
        });
        assert_eq!(failed.as_deref(), Ok("Raft panicked"));
    }

    #[test]
    fn clients_of_etcd_are_answered_while_all_threads_of_raft_are_busy() {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&dir);
        let (free, busy) = mpsc::sync_channel::<()>(1);
        let begun = Arc::new(Barrier::new(2));
        let from_here = Arc::clone(&begun);
        node.runtime.0.as_ref().unwrap().spawn(async move {
            from_here.wait();
            let _ = busy.recv();
        });
        begun.wait();
        assert!(get(node.grpc_addr().unwrap(), "/version").contains("etcdserver"));
        drop(free);
    }
}
