//! A node without its listeners: the Raft log, the state machine, Raft and the service layer, started in
//! dependency order.
//!
//! This module only does wiring and knows no network protocol. A node wraps it in servers, and the simulation
//! in a simulated network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvorum_config::{Config, PeerEncoding};
use kvorum_core::error::StorageError;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_core::mutants::Mutant;
use kvorum_mvcc::engine::EngineOptions;
use openraft::raft::VoteRequest;
use openraft::storage::RaftLogStorage as _;
use openraft::{Config as RaftConfig, SnapshotPolicy};

use crate::admission::controller::AdmissionController;
use crate::admission::point_reads::PointReads;
use crate::admission::scan_limiter::ScanLimiter;
use crate::consensus::Consensus;
pub use crate::context::Addrs;
use crate::context::NodeContext;
use crate::deadline::millis;
use crate::integrity::Integrity;
use crate::members::Members;
use crate::openraft_network::snapshot_sender::SnapshotRate;
use crate::openraft_network::wire::Encoding;
use crate::openraft_network::{Inbound, Network, PeerHttpClient, Transport, VoteGuard, peer_key};
use crate::recovery::RecoveryError;
use crate::recovery::new_cluster::adopt_state;
use crate::service::{JwtProvider, Service};
use crate::store::apply::stored_attributes;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::data_dir::{ClusterId, DataDir, DataDirError};
use crate::store::health::StorageHealth;
use crate::store::health::repair_marker::RepairMarker;
use crate::store::partial_snapshot::PartialSnapshot;
use crate::store::{BackendQuota, DiskSpace, FatalHook, Level, LogOptions, RocksLogStore, StateMachineStore};
use crate::tasks::Handle;
use crate::{Member, Raft};

/// The log's and the state's write buffers are capped at the disk size divided by these. On a small disk they
/// would otherwise leave no space for data.
const LOG_BUFFER_DIVISOR: u64 = 256;
const STATE_BUFFER_DIVISOR: u64 = 128;

/// Maximum entries per append. The log store's byte limit may apply first.
const MAX_PAYLOAD_ENTRIES: u64 = 2_048;

/// Why a node failed to start. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log or the state cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A disk has no room for what the node writes when it starts.
    #[error(
        "{0}; free a few hundred megabytes on that disk, or enlarge it. If you cannot, and the other voters are a healthy quorum, start this node with an empty data directory; see docs/how-to/disaster-recovery.md, \"Full disk\""
    )]
    DiskFull(String),
    /// An address cannot be bound.
    #[error("failed to listen on {addr}: {error}; is another process using it?")]
    Listen {
        /// The address.
        addr: String,
        /// The OS error.
        error: std::io::Error,
    },
    /// The file descriptor limit is too low.
    #[error(
        "this process may open only {limit} files, and this node needs {required}; raise `ulimit -n`, or lower http_workers"
    )]
    OpenFiles {
        /// The current limit.
        limit: usize,
        /// The minimum that the node needs.
        required: usize,
    },
    /// The node would reject its peer at this address.
    #[error(
        "this node would reject its peer at {0}, because other hosts need a credential. Its data is unchanged. In an upgrade, stop no other node: set KVORUM_INSECURE=true (--insecure) to let anyone in as before, or reinstall the previous release and secure the cluster first; see docs/how-to/operations.md, \"Upgrading an open cluster\". Create a new cluster with `kvorum setup`, or with the same --cluster-secret-file on all nodes"
    )]
    ClosedToPeers(String),
    /// The node has served anyone on this address, and would now reject clients on other hosts.
    #[error(
        "this node has served anyone on {0}, but clients on other hosts now need a credential. Its data is unchanged. In an upgrade, stop no other node: set KVORUM_INSECURE=true (--insecure) to keep serving them until `kvorum auth enable`, or KVORUM_INSECURE=false to turn them away; see docs/how-to/operations.md, \"Upgrading an open cluster\". `kvorum setup` creates a secure cluster"
    )]
    ClosedToClients(String),
    /// A lower layer rejected the configuration.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The cluster's feature level is too new for this release.
    #[error(
        "the cluster uses feature level {level}, and this release understands up to {known}; start the release that this node ran before, or a newer one"
    )]
    OldRelease {
        /// The cluster's feature level.
        level: u8,
        /// The highest level that this release supports.
        known: u8,
    },
    /// The data directory of etcd cannot be taken over.
    #[error("{0}")]
    Takeover(String),
    /// `--force-new-cluster` failed.
    #[error(transparent)]
    Force(#[from] RecoveryError),
    /// Raft failed to start.
    #[error("failed to start Raft: {0}")]
    Raft(String),
    /// The data directory is corrupt, and the node must restart, either to confirm the corruption or to
    /// repair it from its peers.
    #[error("{0}")]
    RestartForRepair(String),
    /// The state is unreadable, and no other voter has a copy.
    #[error(
        "the state of this node is corrupt ({0}), it cannot be rebuilt from the log or a snapshot, and no other voter has it; try `kvorum recover`, which repairs single flipped bits, or restore a backup (`kvorum restore`)"
    )]
    LostState(String),
    /// The OS failed to provide a resource, such as a thread.
    #[error("failed to start a component of the node: {0}")]
    System(#[from] std::io::Error),
}

impl StartError {
    /// Converts the error to [`Self::DiskFull`] if that is its cause.
    #[must_use]
    pub fn with_advice(self) -> Self {
        let is_disk_full = if let Self::Storage(error) | Self::DataDir(DataDirError::Storage(error)) = &self {
            error.is_disk_full()
        } else {
            // Raft reports causes only as text.
            matches!(&self, Self::Raft(message) if StorageError::describes_full_disk(message))
        };
        if is_disk_full { Self::DiskFull(self.to_string()) } else { self }
    }

    /// Returns the underlying error if startup failed because of corruption.
    pub fn corruption(&self) -> Option<&StorageError> {
        let (Self::Storage(error) | Self::DataDir(DataDirError::Storage(error))) = self else { return None };
        Some(error).filter(|error| error.is_corruption())
    }
}

/// A running replica.
pub struct Replica {
    /// The entry point for all requests.
    pub service: Arc<Service>,
    /// The consensus layer.
    pub consensus: Arc<Consensus>,
    /// Membership management.
    pub members: Arc<Members>,
    /// Corruption detection and repair.
    pub integrity: Arc<Integrity>,
    /// The Raft instance.
    pub raft: Raft,
    /// The Raft log.
    pub log: RocksLogStore,
    /// The state machine.
    pub state_machine: StateMachineStore,
    /// Handler of incoming peer messages.
    pub inbound: Inbound,
    /// Memory budget for in-flight requests and responses, shared by all APIs.
    pub inflight: Arc<MemoryBudget>,
}

/// Starts a replica that reaches its peers through `client` and runs its tasks on `runtime`.
///
/// # Errors
/// See [`StartError`].
pub async fn start_replica(
    config: &Config,
    data: Arc<DataDir>,
    addrs: Addrs,
    client: PeerHttpClient,
    fatal: FatalHook,
    runtime: Handle,
) -> Result<Replica, StartError> {
    let space = Arc::new(open_disks(config, &data)?);
    let log_options = log_options(config, &space);
    let write_buffer_bytes = cap_buffer(&space, STATE_BUFFER_DIVISOR, config.storage.write_buffer_bytes);
    warn_of_large_caches(&config.storage);
    let disk_read_threads = config.storage.host.disk_read_threads(config.limits.max_value_bytes);
    let engine = EngineOptions {
        prefetch_threads: disk_read_threads,
        ..EngineOptions::new(config.storage.block_cache_bytes, write_buffer_bytes)
    };

    // The log opens first, because the state is checked against it.
    let log = open_log(config, &data, &addrs.advertise, &engine, log_options, fatal).await?;
    tracing::debug!(last = log.durable().borrow().map(|last| last.index), "start: opened the Raft log");
    let inflight = MemoryBudget::new(config.limits.max_inflight_bytes);
    let state_machine = open_state(config, &data, &engine, &log, Arc::clone(&inflight)).await?;
    for disk in space.disks() {
        disk.fit_reserve(state_machine.mvcc().disk_bytes());
    }
    let applied = state_machine.applied_index().load(Ordering::Acquire);
    let revision = state_machine.mvcc().revision();
    tracing::debug!(applied, revision, "start: opened the state machine");

    #[cfg(not(feature = "simulation"))]
    {
        let is_log_stalled = log.stall_check();
        let is_state_stalled = state_machine.stall_check();
        super::stall_watchdog::start(move || Some(is_log_stalled()? || is_state_stalled()?))?;
    }

    // This release cannot apply the entries of a higher feature level.
    let level = state_machine.mvcc().feature_level();
    if level > config.feature_level {
        return Err(StartError::OldRelease { level, known: config.feature_level });
    }

    let requires_secret = config.security.requires_secret();
    let encoding = match config.raft.peer_encoding {
        PeerEncoding::Binary => Encoding::Binary,
        PeerEncoding::Json => Encoding::Json,
    };
    let transport = Transport::new(client, Arc::clone(&data), encoding).with_urls_from(config);
    // An unreadable state is reported by whatever reads it next.
    transport.set_peer_urls(&stored_attributes(&state_machine.mvcc()).unwrap_or_default());
    transport.set_key_source(state_machine.clone());
    transport.advertise(&addrs.advertise);

    let network = Network::new(transport.clone(), log.timeline(), SnapshotRate::from_config(config));
    let raft = start_raft(config, &data, network, &log, &state_machine).await?;
    tracing::debug!(revision = state_machine.mvcc().revision(), "start: Raft is running");

    // The other members may already require a peer key that this node's state does not have yet.
    if !requires_secret && state_machine.auth_store().peer_key().is_none() {
        let unapplied = state_machine.applied_index().load(Ordering::Acquire) + 1;
        let mut key = peer_key::find_in_log(log.clone(), unapplied).await;
        if key.is_none() && state_machine.has_no_state() {
            key = peer_key::load(&data);
        }
        if let Some(key) = key {
            transport.set_fallback_key(key);
        }
    }

    // From here on, the vote guard decides whether this node may campaign.
    let elect_raft = raft.clone();
    let set_campaigning = move |may| elect_raft.runtime_config().elect(may);
    let vote_guard = VoteGuard::new(Arc::clone(&data), log.durable(), runtime.clone(), set_campaigning)?;

    // The service handles the requests of clients, and `inbound` those of peers.
    let signed_tokens = JwtProvider::from_options(&config.security.auth_token);
    let signed_tokens = signed_tokens.map_err(|error| StartError::Config(error.to_string()))?;
    let admission = AdmissionController::open(
        config.id,
        &config.limits,
        &inflight,
        config.logging.access_log.as_deref(),
    )?;
    let node = NodeContext {
        config: config.clone(),
        addrs,
        raft: raft.clone(),
        log: log.clone(),
        state_machine: state_machine.clone(),
        data: Arc::clone(&data),
        space,
        backend_quota: Arc::new(BackendQuota::new(config.storage.quota_bytes)),
        vote_guard: vote_guard.clone(),
        transport: transport.clone(),
        runtime: runtime.clone(),
        health: StorageHealth::load(&data, config.storage.auto_repair),
        scans: ScanLimiter::default(),
        point_reads: PointReads::new(disk_read_threads),
    };
    let inbound = Inbound::new(
        raft.clone(),
        data,
        vote_guard,
        (log.clone(), state_machine.clone()),
        transport,
        requires_secret,
        runtime,
    );
    let service = Service::start(node, inbound.clone(), admission, signed_tokens);
    service.consensus.readiness.start_watchdog(&service.node.runtime)?;

    let consensus = Arc::clone(&service.consensus);
    let members = Arc::clone(&service.members);
    let integrity = Arc::clone(&service.maintenance.integrity);
    Ok(Replica { service, consensus, members, integrity, raft, log, state_machine, inbound, inflight })
}

/// Sizes the log's buffers for this host's memory and disks.
fn log_options(config: &Config, space: &DiskSpace) -> LogOptions {
    let defaults = LogOptions::default();
    let host = &config.storage.host;
    let write_buffer_bytes = host.scaled(defaults.write_buffer_bytes).max(defaults.write_buffer_bytes / 2);
    LogOptions {
        cache_bytes: config.storage.raft_log_cache_bytes,
        write_buffer_bytes: cap_buffer(space, LOG_BUFFER_DIVISOR, write_buffer_bytes),
        queue_bytes: host.scaled(defaults.queue_bytes),
        ..defaults
    }
}

fn warn_of_large_caches(storage: &kvorum_config::StorageConfig) {
    if storage.exceeds_half_of_memory() {
        tracing::warn!(
            code = "memory_overcommitted",
            block_cache_bytes = storage.block_cache_bytes,
            write_buffer_bytes = storage.write_buffer_bytes,
            memory_bytes = storage.host.memory,
            "block cache and three write buffers exceed half of the memory; lower or unset their options"
        );
    }
}

/// Limits a write buffer of `wanted` bytes to the size of the smaller disk divided by `divisor`.
fn cap_buffer(space: &DiskSpace, divisor: u64, wanted: usize) -> usize {
    usize::try_from(space.capped(divisor, wanted as u64)).unwrap_or(wanted)
}

/// Measures the node's disks, and frees the space that opening the databases needs if they are full.
fn open_disks(config: &Config, data: &DataDir) -> Result<DiskSpace, StorageError> {
    let reserve = config.storage.disk_reserve_bytes;
    let space = DiskSpace::open(data.root(), reserve)?.with_log_in(&data.log(), reserve)?;
    space.release_flush_ballast_if_short()?;
    for disk in space.disks() {
        disk.release_ballast_if_full()?;
    }
    if space.level() < Level::Ample {
        PartialSnapshot::open(&data.snapshots()).discard();
    }
    Ok(space)
}

async fn start_raft(
    config: &Config,
    data: &DataDir,
    network: Network,
    log: &RocksLogStore,
    state_machine: &StateMachineStore,
) -> Result<Raft, StartError> {
    state_machine.set_log(log.clone().get_log_reader().await);
    let raft_config = RaftConfig { enable_elect: false, ..raft_config(config)? };
    let raft = Raft::new(config.id, Arc::new(raft_config), network, log.clone(), state_machine.clone())
        .await
        .map_err(|fatal| {
            // Raft reads and applies the log's tail, but reports errors only as text, so ask the stores.
            let corruption = state_machine.corruption().or_else(|| log.corruption());
            corruption.map_or_else(|| StartError::Raft(fatal.to_string()), StartError::Storage)
        })?;

    let resumes_term = Mutant::LeaderRestore.is_active();
    #[cfg(feature = "simulation")]
    let resumes_term = resumes_term || crate::simulation::world().restores_leaders();
    if resumes_term && let Some(vote) = log.vote() {
        // The planted bug: a leader that has lost an unsynced tail reuses its log ids for other entries.
        let _ = raft.vote(VoteRequest::new(vote, log.end())).await;
    }

    // Raft may start an election before the `VoteGuard` takes effect.
    let is_caught_up = data.cluster_state().is_none_or(|it| it.vote_after.is_none());
    raft.runtime_config()
        .elect(is_caught_up && !data.needs_force_new_cluster() && !state_machine.is_degraded());
    Ok(raft)
}

/// Opens the state machine. If the state is corrupt and could not be rebuilt, applying may be halted until a
/// peer sends a snapshot.
async fn open_state(
    config: &Config,
    data: &DataDir,
    engine: &EngineOptions,
    log: &RocksLogStore,
    inflight: Arc<MemoryBudget>,
) -> Result<StateMachineStore, StartError> {
    let marker = RepairMarker::load(data).filter(|last| last.is_pending(data) && config.storage.auto_repair);
    let purged = log.purged();

    // Unless a repair is pending, the state or a snapshot must cover the entries that the log has purged.
    let Some(marker) = marker else {
        let state_machine = StateMachineStore::open(data, engine, log.durable(), inflight)?;
        state_machine.check_log()?;
        let reached =
            state_machine.applied_index().load(Ordering::Acquire).max(state_machine.snapshots().index());
        if purged.is_some_and(|purged| purged.index > reached) {
            return Err(DataDirError::LostState(data.state()).into());
        }
        return Ok(state_machine);
    };

    // The state is corrupt. If nothing is left of it, only another voter can replace it.
    let cached =
        CachedMembership::load(data).and_then(|membership| membership.into_membership(data.node_id()));
    let members = cached.unwrap_or_default();
    let has_others = members.membership().voter_ids().any(|id| id != data.node_id());
    let known = (purged, log.clone().read_committed().await?);
    let state_machine =
        StateMachineStore::open_degraded(data, engine, log.durable(), inflight, known, members)?;
    if state_machine.has_no_state() && !has_others {
        return Err(StartError::LostState(marker.corruption));
    }
    Ok(state_machine)
}

/// Opens the Raft log. If the state is marked for a new cluster, this bootstraps that cluster with this node,
/// at `addr`, as its only member. In a takeover, the state gets all of etcd's members, and the bootstrap is deferred until
/// etcd is locked out.
async fn open_log(
    config: &Config,
    data: &DataDir,
    addr: &str,
    engine: &EngineOptions,
    options: LogOptions,
    fatal: FatalHook,
) -> Result<RocksLogStore, StartError> {
    let member = |addr: &str| Member { addr: addr.to_owned() };
    let initial_cluster = config.takeover().map(|(initial_cluster, _)| initial_cluster);
    let members = match initial_cluster {
        Some(initial_cluster) if initial_cluster.members.len() > 1 => {
            initial_cluster.members.iter().map(|(id, it)| (*id, member(&it.addr))).collect()
        }
        Some(_) | None => BTreeMap::from([(data.node_id(), member(addr))]),
    };
    let has_initial_root = config.security.initial_root_password_hash.is_some();
    let adopt = || adopt_state(data, members, has_initial_root, engine);
    let adopted = if data.needs_force_new_cluster() { Some(adopt()?) } else { None };

    if !RocksLogStore::exists(&data.log())? {
        data.reset_after_log_loss()?;
    }
    let log = RocksLogStore::open(&data.log(), options, fatal)?;
    check_vote(&log, data)?;

    // The log of a new cluster continues where the adopted state ends.
    if let Some(end) = adopted {
        log.start_after(end).await?;
    }
    if adopted.is_some() && initial_cluster.is_none() {
        // Done last, so that a start interrupted earlier repeats all steps.
        let cluster = ClusterId::random()?;
        data.bootstrap(cluster)?;
        tracing::info!(%cluster, addr, "bootstrapped a new cluster from the state in the data directory");
    }
    Ok(log)
}

/// Rejects a log that has lost its vote, with which the node could confirm a deposed leader. A node saves a leader's
/// vote before it appends that leader's entries.
fn check_vote(log: &RocksLogStore, data: &DataDir) -> Result<(), StorageError> {
    let term = log.vote().map_or(0, |vote| vote.leader_id.term);
    match log.end().filter(|last| Some(*last) != log.purged() && last.leader_id.term > term) {
        Some(last) => {
            let why =
                format!("its vote is from term {term}, but its last entry from term {}", last.leader_id.term);
            Err(StorageError::CorruptLog { path: data.log(), at: 0, why })
        }
        None => Ok(()),
    }
}

fn raft_config(config: &Config) -> Result<RaftConfig, StartError> {
    let raft = RaftConfig {
        cluster_name: "kvorum".to_owned(),
        heartbeat_interval: millis(config.raft.heartbeat_interval),
        election_timeout_min: millis(config.raft.election_timeout_min),
        election_timeout_max: millis(config.raft.election_timeout_max),
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        // The service triggers snapshots itself, also by log size.
        snapshot_policy: SnapshotPolicy::Never,
        // It also purges the log: Raft does not know what the archive or a distant learner still needs.
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // Every conflict passes `openraft_network/log_loss_detector.rs` first, which reports a follower that
        // has lost entries and keeps it from voting. Openraft then only has to refill it.
        allow_log_reversion: Some(true),
        // A restarted leader would campaign at once and without a pre-vote, which can depose its successor.
        enable_leader_restore: Some(false),
        // See `consensus/heartbeat_suppression.rs`.
        quorum_loss_probe_interval: None,
        ..RaftConfig::default()
    };

    // A validated configuration always passes; a hand-built one may not.
    raft.validate().map_err(|_| {
        let order = "heartbeat_interval, election_timeout_min and election_timeout_max must each be \
                     more than the one before";
        StartError::Config(order.to_owned())
    })
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
