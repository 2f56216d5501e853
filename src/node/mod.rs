//! A running node: the components it owns, and their startup and shutdown order.
//!
//! This module only does wiring. Startup goes from the disk outwards (data directory, Raft log, state, Raft,
//! service, listeners) and shutdown goes the other way, so that no component is reachable without its
//! dependencies.
//!
//! A corrupt data directory is repaired, and the listeners are bound, before the databases open. At shutdown,
//! a leader transfers leadership (3 s at most) while still serving; in-flight requests finish, backups are
//! aborted and append streams close; meanwhile that leader archives the last writes; Raft stops; the state is
//! flushed; and the log is flushed and closed.
//! `shutdown_timeout` bounds the whole sequence, and hitting it loses no more than a crash would.

mod bootstrap;
mod closed_check;
mod listeners;
mod new_cluster;
mod repair;
pub mod replica;
pub mod sd_notify;
mod sd_status;
mod servers;
#[cfg(not(feature = "simulation"))]
mod stall_watchdog;
mod startup;
mod startup_probes;
mod tls;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use kvorum_config::{Config, ConsoleMode};
use kvorum_core::command::url_addr;
use kvorum_core::error::StorageError;
use kvorum_core::fd_limit::{self, FdBudget};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::Notify;

use self::listeners::Listeners;
pub use self::new_cluster::force_new_cluster;
pub use self::replica::StartError;
use self::replica::{Addrs, Replica, start_replica};
use self::servers::{Backends, Servers};
pub use self::startup::Startup;
use self::startup_probes::StartupProbes;
pub use self::startup_probes::with_liveness;
use self::tls::NodeTls;
pub use self::tls::tls12_cipher_suites;
use crate::admission::connections::Connections;
use crate::admission::cors::OriginPolicy;
use crate::context::with_port;
use crate::etcd_api::services::{self, Context};
use crate::etcd_api::{EtcdApi, EtcdOptions, ServerOptions};
use crate::integrity::Integrity;
use crate::network::HttpOptions;
use crate::openraft_network::{Inbound, PeerHttpClient};
use crate::recovery::OldCluster;
use crate::service::Service;
use crate::store::data_dir::{ArchiveLocation, DataDir, LockedDir, claim_restored, move_out_of_bitnami_dir};
use crate::store::{FatalHook, file_system};
use crate::takeover;
use crate::tasks::housekeeping;

/// Timeout for transferring leadership at shutdown.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for pending writes to complete at shutdown.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check that the node's directories are still in place.
const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A running node. Dropping it stops it abruptly, like a crash.
pub struct Node {
    service: Arc<Service>,
    inbound: Inbound,
    takeover_restart: Arc<Notify>,
    locked_dirs: [LockedDir; 2],
    servers: Servers,
    etcd: EtcdApi,
    etcd_runtime: OwnedRuntime,
    /// Declared last, so that everything running on it is dropped first.
    runtime: OwnedRuntime,
}

/// Starts a node. `fatal` is called if the Raft log can no longer be written, and must not return in
/// production.
///
/// # Errors
/// See [`StartError`].
pub fn start_node(config: &Config, fatal: FatalHook) -> Result<Node, StartError> {
    let connections = Connections::new(fd_budget(config)?);
    let data = Arc::new(open_data_dir(config)?);
    tracing::debug!(data_dir = %config.data_dir.display(), "start: locked the data directory");
    let runtime = build_runtime("kvorum-raft", config.raft.raft_workers)?;
    runtime.block_on(closed_check::check(config, &data))?;
    file_system::check(&data)?;
    record_archive(config, &data);
    let tls = NodeTls::load(config, data.root())?;
    tls.warn_if_unprotected(config.security.requires_secret());
    let is_repaired = runtime.block_on(repair::repair_if_pending(config, &data, &tls))?;
    new_cluster::await_first_start(config, &data, &runtime)?;

    // Bind before Raft starts, because the replica advertises these addresses. Nothing is served yet.
    let listeners = Listeners::bind(config)?;
    let addrs = Addrs {
        advertise: advertised(&config.network.advertise_addr, listeners.peer_addr()?),
        http: listeners.http_addr()?,
        grpc: listeners.grpc_addr()?,
    };
    let tls = tls.with_ports(&addrs, listeners.http.is_some());

    tracing::debug!(advertise = addrs.advertise, "start: bound the listeners");
    let runtime_guard = runtime.enter();

    // A repaired state is as old as its snapshot, and no log was purged since the corruption was found.
    let probes = if is_repaired {
        Some(StartupProbes::start(config.id, "applying its Raft log", &listeners, &tls)?)
    } else {
        None
    };

    // The replica owns the log, the state machine, Raft and the service, whose tasks run on `runtime`.
    let replica = start_replica(
        config,
        Arc::clone(&data),
        addrs,
        tls.peer_client(config),
        fatal,
        runtime.handle().clone(),
    );
    let replica = runtime.block_on(replica).map_err(|error| repair::restart_if_corrupt(error, config, &data));
    let Replica { service, inbound, .. } = replica?;
    drop(probes);
    let locked_dirs = [LockedDir::new(data.root().into())?, LockedDir::new(data.log())?];

    let token = operator_token()?;
    data.write_operator_token(&token)?;
    service.set_operator_token(token);
    service.start_metrics_history();
    service.monitor_config();
    service.disconnect_deleted_users(Arc::clone(&connections));
    connections.set_authenticator(&service, service.admission.overload.clone());

    // The servers own the listeners and their own threads, and reach the replica through `service` and `inbound`.
    let origins = origins(config);
    let http_origins = with_member_origins(&origins, config, &service);
    let options = HttpOptions {
        acceptor: tls.http(listeners.peers.is_empty()),
        ..http_options(config, Arc::clone(&connections), http_origins)
    };
    // etcd responses can be large, and are built on the threads that send them. Without a gRPC port, this
    // runtime only runs tasks that outlive a request.
    let workers = if listeners.grpc.is_empty() { 1 } else { options.workers };
    let etcd_runtime = build_runtime("kvorum-etcd", workers)?;
    let etcd = etcd_api(config, &service, etcd_runtime.handle().clone(), origins);

    etcd_runtime.spawn(tls.reload_periodically());

    // The service reports on the certificates and the servers, which it does not own.
    if let Some(days) = tls.cert_days_remaining() {
        service.register_cert_expiry(days);
    }
    if let Some(seconds) = tls.peer_cert_seconds_remaining() {
        service.members.peers.cert_expires_in_seconds.get_or_init(|| Box::new(seconds));
    }
    let etcd_metrics = Arc::clone(etcd.metrics());
    let http_metrics = Arc::clone(&options.metrics);
    let limiter = Arc::clone(&connections);
    let tls_metrics = tls.clone();
    service.register_metrics(move |out| {
        http_metrics.collect_metrics(out);
        etcd_metrics.collect_metrics(out);
        limiter.collect_metrics(out);
        tls_metrics.collect_metrics(out);
    });

    let backends = Backends {
        service: &service,
        inbound: &inbound,
        etcd: &etcd,
        tls: &tls,
        http: &options,
        grpc: grpc_options(config, connections),
        runtime: etcd_runtime.handle(),
    };
    service.report_security_warnings(listeners.listen_addrs()?);
    OldCluster::forget(&data)?;
    let servers = Servers::start(listeners, &backends)?;
    log_running(config, &service, &servers);

    // Creating or joining a cluster comes last, because peers must be able to call back.
    let takeover_restart = bootstrap::start(config, &service.members, runtime.handle());
    drop(runtime_guard);
    let runtime = OwnedRuntime(Some(runtime));
    let etcd_runtime = OwnedRuntime(Some(etcd_runtime));
    Ok(Node { service, inbound, takeover_restart, locked_dirs, servers, etcd, etcd_runtime, runtime })
}

/// Logs that the node is running, with its addresses and main limits.
fn log_running(config: &Config, service: &Service, servers: &Servers) {
    let grpc_addr = servers.grpc_addr().map(tracing::field::display);
    let cluster = service.cluster_id();
    let limits = &config.limits;
    log_console_url(config, servers.http_addr());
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
        block_cache_bytes = config.storage.block_cache_bytes,
        memory_limit_bytes = config.storage.host.memory,
        http_workers = config.serving.http_workers,
        "the node is running"
    );
}

/// Returns a client with the credentials of the node in `config`, for a command that acts on its behalf.
///
/// # Errors
/// [`StartError::Config`] if the certificates or the secret cannot be loaded.
///
/// # Panics
/// Outside a Tokio runtime.
pub fn peer_client(config: &Config) -> Result<PeerHttpClient, StartError> {
    Ok(NodeTls::load(config, &config.data_dir)?.peer_client(config))
}

/// Records where the archive is. The record stays if a later start has no archive, which the other members may still have.
fn record_archive(config: &Config, data: &DataDir) {
    // A full disk must not prevent the start.
    if let Some(archive) = &config.archive
        && let Err(error) = ArchiveLocation::of(archive).save(data)
    {
        tracing::warn!(code = "metadata_write_failed", %error, "failed to record the location of the archive");
    }
}

/// Locks the data directory, after importing etcd's data into it if that is due.
fn open_data_dir(config: &Config) -> Result<DataDir, StartError> {
    takeover::prepare(config, &Startup)?;
    if config.etcd.is_some() {
        // Validation of the etcd flags ensures that no other member starts from such a directory.
        claim_restored(&config.data_dir, config.id)?;
    }
    let wal_dir = config.etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_deref());
    let data = DataDir::open_with_wal_dir(&config.data_dir, config.id, wal_dir)?;
    // Where the script runs the node itself, its deletions are meant, and each would leave a copy.
    if config.etcd.as_ref().is_some_and(|etcd| !etcd.has_bitnami_script) {
        move_out_of_bitnami_dir(data.root())?;
    }
    if config.takeover().is_some() {
        data.etcd_files().lock_database(&takeover::database_path(config))?;
    }
    Ok(data)
}

impl Node {
    /// Returns the integrity checker, which may request a restart to repair corruption.
    pub fn integrity(&self) -> &Integrity {
        &self.service.maintenance.integrity
    }

    /// Returns the address of the HTTP API.
    pub fn http_addr(&self) -> SocketAddr {
        self.servers.http_addr()
    }

    /// Returns the address of the peer listener.
    pub fn peer_addr(&self) -> SocketAddr {
        self.servers.peer_addr()
    }

    /// Returns the address of the etcd gRPC API, if it is enabled.
    pub fn grpc_addr(&self) -> Option<SocketAddr> {
        self.servers.grpc_addr()
    }

    /// Returns a future that notifies the process supervisor when the node is ready, and then keeps it
    /// updated on the node's status.
    pub fn notify_supervisor(&self, config: &Config) -> impl Future<Output = ()> + Send + use<> {
        sd_status::run(Arc::clone(&self.service.members), config.etcd.is_some())
    }

    /// Waits until the next step of a takeover needs a restart of the process. The node then has nothing to flush.
    pub fn takeover_restart(&self) -> impl Future<Output = ()> + Send + use<> {
        Arc::clone(&self.takeover_restart).notified_owned()
    }

    /// Waits until the node has been removed from its cluster.
    pub fn removed(&self) -> impl Future<Output = ()> + Send + use<> {
        bootstrap::removed(Arc::clone(&self.service.consensus))
    }

    /// Waits until a component that the node cannot work without has failed, or the node is fenced, and returns the
    /// reason.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn failed(&mut self) -> String {
        tokio::select! {
            reason = raft_stopped(&self.service) => reason,
            reason = directory_lost(&self.locked_dirs) => reason,
            reason = self.service.members.fencing.fenced() => reason,
            reason = self.servers.failed() => reason,
        }
    }

    /// Shuts down gracefully: transfers leadership, drains writes and in-flight requests, stops Raft, then
    /// flushes and closes the state and the log.
    ///
    /// # Errors
    /// A [`StorageError`] if the final flush fails. No acknowledged write is lost in that case.
    pub async fn stop(self) -> Result<(), StorageError> {
        let Self { service, inbound, servers, etcd, etcd_runtime, runtime, .. } = self;
        // A quarter of the time is left for the final flush.
        let archive_deadline =
            tokio::time::Instant::now() + service.node.config.serving.shutdown_timeout / 4 * 3;
        let was_leader = service.is_leader();

        // The other nodes must not expire a token that was last used here. A failure only loses those uses.
        let _ = tokio::time::timeout(FINISH_TIMEOUT, service.report_token_uses()).await;

        // Transfer while this node still responds: the successor may need its vote.
        if tokio::time::timeout(RESIGN_TIMEOUT, service.members.resign()).await.is_err() {
            tracing::info!("leadership transfer timed out; stopping anyway");
        }

        // Drain while appends still arrive: without them, the outcome of pending writes is never learned.
        service.consensus.drain_writes(FINISH_TIMEOUT).await;

        // Append streams last for a leader's term and watches for as long as their clients want, so both
        // would block server shutdown. Without appends, the requests that wait for apply fail too.
        etcd.close();
        inbound.close();
        service.cancel_watches().await;
        let archiving = async {
            // A successor may be stopping too, or lose its quorum with this node.
            if was_leader || service.is_leader() {
                service.backups.stop_archiver(archive_deadline).await;
            }
        };
        if let (Err(error), ()) = tokio::join!(servers.stop(), archiving) {
            tracing::warn!(code = "shutdown_unclean", %error, "failed to stop a server cleanly");
        }

        // Stop Raft before the stores that it writes to. The log is closed even if the state cannot be flushed.
        if service.node.raft.shutdown().await.is_err() {
            tracing::warn!(code = "shutdown_unclean", "failed to stop Raft cleanly");
        }
        let state_machine = service.node.state_machine.clone();
        let flushed =
            tokio::task::spawn_blocking(move || state_machine.flush()).await.unwrap_or_else(|error| {
                Err(StorageError::Database { action: "flushing the state", reason: error.to_string() })
            });
        let closed = service.node.log.close().await;

        if let Some(tracker) = service.admission.tracker.clone() {
            // Losing the last access log lines does not fail the shutdown.
            let _ = tokio::task::spawn_blocking(move || tracker.flush()).await;
        }
        drop((etcd_runtime, runtime));
        flushed.and(closed)
    }
}

/// Waits until Raft has stopped, and returns why.
async fn raft_stopped(service: &Service) -> String {
    // Raft's own metrics change with every entry and heartbeat, and would wake this thread each time.
    let _ = service.consensus.raft_status.clone().wait_for(|_| false).await;

    match &service.node.raft.metrics().borrow_watched().running_state {
        Err(fatal) => format!("Raft stopped: {fatal}"),
        // A task that has panicked reports no error; it only closes the channels.
        Ok(()) => "Raft panicked".to_owned(),
    }
}

/// Waits until one of `dirs` is gone. Writes to its open files would still succeed, but no restart would find them.
async fn directory_lost(dirs: &[LockedDir]) -> String {
    // The checks may block, so one thread both waits and checks. It ends with this future.
    let dirs = dirs.to_vec();
    let (_is_awaited, cancelled) = std::sync::mpsc::sync_channel::<()>(0);
    let checks = tokio::task::spawn_blocking(move || {
        while cancelled.recv_timeout(DIRECTORY_CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if let Some(dir) = dirs.iter().find_map(LockedDir::lost_path) {
                return Some(dir);
            }
        }
        None
    });

    let Ok(Some(dir)) = checks.await else { return std::future::pending().await };
    format!(
        "{} or its LOCK file was deleted, moved or replaced while the node was running; unless that was intended, put it back before the next start",
        dir.display()
    )
}

/// Generates a random 128-bit token.
fn operator_token() -> std::io::Result<String> {
    let number = || getrandom::u64().map_err(|error| std::io::Error::other(error.to_string()));
    Ok(format!("{:016x}{:016x}", number()?, number()?))
}

/// Builds a multi-threaded runtime with `workers` threads called `name`.
fn build_runtime(name: &str, workers: usize) -> std::io::Result<Runtime> {
    let epoch = tokio::time::Instant::now();
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_name(name)
        .on_thread_start(move || housekeeping::set_epoch(epoch))
        .enable_all()
        .build()
}

/// A runtime that can be dropped anywhere, even inside another runtime.
struct OwnedRuntime(Option<Runtime>);

impl Drop for OwnedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Divides the file descriptor limit between clients and peers. Fails if the limit is too low to run a node.
fn fd_budget(config: &Config) -> Result<FdBudget, StartError> {
    let limit = fd_limit::limit();
    // Each listener has its own set of worker threads.
    let listeners = match &config.etcd {
        Some(etcd) => usize::from(etcd.serves_http) + etcd.peers.len(),
        None => 1 + usize::from(config.network.peer_addr.is_some()),
    };
    let threads = config.serving.http_workers * listeners;
    let required = fd_limit::min_limit(threads);
    if limit < required {
        return Err(StartError::OpenFiles { limit, required });
    }

    let mut budget = FdBudget::new(limit, threads);
    budget.clients = budget.clients.min(config.storage.host.max_connections());

    let FdBudget { clients, spare, .. } = budget;
    if limit < fd_limit::RECOMMENDED_FD_LIMIT {
        tracing::warn!(
            code = "fd_limit_low",
            event = "file_limit",
            limit,
            clients,
            spare,
            "file descriptor limit is low; raise `ulimit -n` to 65536 if many clients connect"
        );
    } else {
        tracing::info!(event = "file_limit", limit, clients, spare, "file descriptor limit");
    }
    Ok(budget)
}

/// Logs the console URL of a node listening on `bound`. A node started with etcd's flags has no console port.
fn log_console_url(config: &Config, bound: SocketAddr) {
    if config.serving.console == ConsoleMode::Off || config.etcd.is_some() {
        return;
    }
    let scheme = if config.security.tls.clients.is_enabled() { "https" } else { "http" };
    let addr = match config.network.advertise_addr.rsplit_once(':') {
        Some((host, _)) if bound.ip().is_unspecified() => format!("{host}:{}", bound.port()),
        _ => bound.to_string(),
    };
    tracing::info!(url = %format_args!("{scheme}://{addr}/console/"), "serving the console");
}

/// Returns the address advertised to peers: the configured one, with port 0 replaced by the port that the OS
/// assigned.
fn advertised(configured: &str, bound: SocketAddr) -> String {
    match configured.rsplit_once(':') {
        Some((_, "0")) => with_port(configured, bound.port()),
        Some(_) | None => configured.to_owned(),
    }
}

/// Builds the host and origin allowlist from the node's own names and those configured by the operator.
fn origins(config: &Config) -> OriginPolicy {
    let addrs = [
        Some(&config.network.http_addr),
        Some(&config.network.advertise_addr),
        config.network.peer_addr.as_ref(),
        config.network.grpc_addr.as_ref(),
    ];
    let hostname = rustix::system::uname();
    let hostname = hostname.nodename().to_str().ok();
    let urls = config.etcd.iter().flat_map(|etcd| &etcd.attributes.client_urls).map(|url| url_addr(url));
    let names = addrs.into_iter().flatten().map(String::as_str).chain(hostname).chain(urls);
    OriginPolicy::new(names, &config.serving.allowed_hosts, &config.serving.allowed_origins)
}

/// Extends `origins` with the other members, whose consoles also send requests to this node.
fn with_member_origins(origins: &OriginPolicy, config: &Config, service: &Arc<Service>) -> Arc<OriginPolicy> {
    let origins = origins.clone();
    if config.serving.console == ConsoleMode::Off {
        return Arc::new(origins);
    }
    let service = service.clone();
    Arc::new(origins.with_members(move || service.http_urls()))
}

/// Builds the etcd API, which is shared by all listeners.
fn etcd_api(config: &Config, service: &Arc<Service>, runtime: Handle, origins: OriginPolicy) -> EtcdApi {
    let context = Arc::new(Context::new(service.clone(), runtime));
    let options = EtcdOptions {
        max_request_bytes: config.limits.max_request_bytes,
        admission: Arc::clone(&service.admission),
        body_timeout: config.limits.request_timeout,
        origins: Arc::new(match &config.etcd {
            Some(etcd) => origins.with_host_whitelist(&etcd.client.host_whitelist),
            None => origins,
        }),
        extensive_metrics: config.serving.extensive_metrics,
        serves_gateway: !config.etcd.as_ref().is_some_and(|etcd| etcd.client.disables_gateway),
    };
    EtcdApi::new(services::all(&context), service.clone(), options)
}

fn grpc_options(config: &Config, connections: Arc<Connections>) -> ServerOptions {
    let defaults = ServerOptions::default();
    let etcd = config.etcd.as_ref();
    ServerOptions {
        connections,
        keep_alive: etcd.map_or(defaults.keep_alive, |etcd| etcd.client.keep_alive),
        max_streams: etcd.and_then(|etcd| etcd.client.max_concurrent_streams).unwrap_or(defaults.max_streams),
        shutdown_timeout: config.serving.shutdown_timeout.saturating_sub(RESIGN_TIMEOUT),
        ..defaults
    }
}

fn http_options(config: &Config, connections: Arc<Connections>, origins: Arc<OriginPolicy>) -> HttpOptions {
    HttpOptions {
        workers: config.serving.http_workers,
        metrics: Arc::default(),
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
    use std::net::{TcpListener, TcpStream};
    use std::sync::{Barrier, mpsc};

    use futures_util::FutureExt as _;
    use kvorum_config::{Options, ServeArgs};
    use kvorum_core::command::Command;

    use super::replica::testing::eventually;
    use super::*;
    use crate::service::{Connectivity, Credentials};

    /// Sends a GET request and returns the raw response.
    fn get(addr: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("the response arrives in time");
        response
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
    fn raft_panic_fails_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = start(&dir);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let failed = runtime.block_on(async {
            let panicked = crate::raft_types::with_raft_state(&node.service.node.raft, |_| -> u64 {
                panic!("simulated bug")
            })
            .await;
            assert!(panicked.is_err());
            tokio::time::timeout(Duration::from_secs(30), node.failed()).await
        });
        assert_eq!(failed.as_deref(), Ok("Raft panicked"));
    }

    /// Blocks the only Raft thread until the returned sender is dropped.
    fn hang_raft(node: &Node) -> mpsc::SyncSender<()> {
        let (release, busy) = mpsc::sync_channel::<()>(1);
        let started = Arc::new(Barrier::new(2));
        let task_started = Arc::clone(&started);
        node.runtime.0.as_ref().unwrap().spawn(async move {
            task_started.wait();
            let _ = busy.recv();
        });
        started.wait();
        release
    }

    #[test]
    fn etcd_api_responds_while_raft_threads_are_busy() {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&dir);
        let release = hang_raft(&node);
        assert!(get(node.grpc_addr().unwrap(), "/version").contains("etcdserver"));
        drop(release);
    }

    /// Reads from `stream` until `expected` has arrived.
    #[track_caller]
    fn read_until(stream: &mut TcpStream, expected: &str) {
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        let mut text = String::new();
        while !text.contains(expected) {
            let mut buffer = [0; 1_024];
            let count = stream.read(&mut buffer).unwrap_or_default();
            assert!(count > 0 && std::time::Instant::now() < deadline, "no {expected:?} in {text}");
            text += &String::from_utf8_lossy(&buffer[..count]);
        }
    }

    /// Watches the key `k` through the HTTP API, and through etcd's as a client that requires a leader.
    fn watch_on_both_ports(node: &Node) -> [TcpStream; 2] {
        let create = r#"{"create_request":{"key":"aw=="}}"#;
        [(node.http_addr(), "GET /v1/watch?key=k", ""), (node.grpc_addr().unwrap(), "POST /v3/watch", create)]
            .map(|(addr, request, body)| {
                let mut stream = TcpStream::connect(addr).unwrap();
                stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
                let headers = format!(
                    "Host: {addr}\r\nGrpc-Metadata-Hasleader: true\r\nContent-Length: {}",
                    body.len()
                );
                write!(stream, "{request} HTTP/1.1\r\n{headers}\r\n\r\n{body}").unwrap();
                read_until(&mut stream, "created");
                stream
            })
    }

    #[test]
    fn hung_raft_thread_ends_watches_until_it_resumes() {
        let dir = tempfile::tempdir().unwrap();
        let node = start(&dir);
        let runtime = node.runtime.0.as_ref().unwrap();
        let caller = node.service.caller(Credentials::default()).with_timeout(Duration::from_secs(60));
        let is_leaderless =
            || node.service.wait_disconnected(Connectivity::Leaderless).now_or_never().is_some();

        // The only member of a cluster would keep its watches.
        let learner = TcpListener::bind("127.0.0.1:0").unwrap();
        let member = crate::Member { addr: learner.local_addr().unwrap().to_string() };
        runtime.block_on(caller.init(Vec::new())).unwrap();
        runtime.block_on(caller.write(Command::put("k", "before"))).unwrap();
        runtime.block_on(node.service.node.raft.add_learner(2, member, false)).unwrap();
        eventually(|| {
            node.service.consensus.raft_status().membership.nodes().count() == 2 && !is_leaderless()
        });

        let watches = watch_on_both_ports(&node);
        let release = hang_raft(&node);
        for mut watch in watches {
            read_until(&mut watch, "no leader");
        }

        drop(release);
        eventually(|| !is_leaderless());
        let watches = watch_on_both_ports(&node);
        runtime.block_on(caller.write(Command::put("k", "after"))).unwrap();
        for mut watch in watches {
            read_until(&mut watch, "mod_revision");
        }
    }
}
