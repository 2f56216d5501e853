//! A node without its listeners: the log, the state, Raft and the service over them,
//! started in the order in which they depend on each other.
//!
//! Wiring only. It knows no protocol: a node puts its servers around it, a simulation
//! its network.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::storage::RaftLogStorage as _;
use openraft::{Config as RaftConfig, SnapshotPolicy};

use crate::admission::controller::Gate;
use crate::admission::scan_limiter::Scans;
use crate::config::{Config, PeerEncoding};
use crate::consensus::Consensus;
pub use crate::context::Addrs;
use crate::context::LocalNode;
use crate::deadline::millis;
use crate::engine::EngineOptions;
use crate::error::StorageError;
use crate::integrity::Integrity;
use crate::members::Members;
use crate::memory_budget::InflightBytes;
use crate::mutants::Mutant;
use crate::openraft_network::snapshot_sender::Pace;
use crate::openraft_network::wire::Encoding;
use crate::openraft_network::{Carrier, Inbound, Network, Suffrage, Transport, peer_key};
use crate::service::{Service, SignedTokens};
use crate::store::data_dir::membership_cache::Roster;
use crate::store::data_dir::{ClusterId, DataDir, DataDirError};
use crate::store::recovery::force_new_cluster::adopt_state;
use crate::store::recovery::health::Soundness;
use crate::store::recovery::marker::Rebuilding;
use crate::store::{FatalHook, LogOptions, RocksLogStore, Space, StateMachineStore};
use crate::tasks::Handle;
use crate::{Member, Raft};

/// Parts of a disk that buffers and log take at most. On a small disk they would otherwise leave no
/// room for the data.
const LOG_BUFFER_SHARE: u64 = 256;
const STATE_BUFFER_SHARE: u64 = 128;

/// Entries in one append; the log store's byte limit cuts earlier.
const MAX_PAYLOAD_ENTRIES: u64 = 2_048;
/// Most entries that are purged at once.
const MAX_PURGE_BATCH: u64 = 1_024;

/// Why a node did not start. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data folder can't be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log or the state can't be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// An address can't be listened on.
    #[error("can't listen on {addr}: {error}; is another process using it?")]
    Listen {
        /// The address.
        addr: String,
        /// The system's reason.
        error: std::io::Error,
    },
    /// The process may open too few files.
    #[error(
        "this process may open only {limit} files, and this node needs {least}; raise `ulimit -n`, or lower http_workers"
    )]
    OpenFiles {
        /// The number that it may open.
        limit: usize,
        /// The number that a node needs.
        least: usize,
    },
    /// The configuration makes no sense to a lower layer.
    #[error("the configuration can't be used: {0}")]
    Config(String),
    /// The cluster has moved on to what this release does not understand.
    #[error(
        "the cluster uses feature level {level}, and this release understands up to {known}; start the release that this node ran before, or a newer one"
    )]
    OldRelease {
        /// The cluster's feature level.
        level: u8,
        /// The highest that this release understands.
        known: u8,
    },
    /// A folder that etcd's tools have restored can't be taken over.
    #[error("{0}")]
    Restored(String),
    /// Raft did not start.
    #[error("Raft did not start: {0}")]
    Raft(String),
    /// The data folder is damaged, and the node is to start again: to look once more, or to have the others
    /// send it everything anew.
    #[error("{0}")]
    Rebuilds(String),
    /// The state can't be read, and nobody else has it.
    #[error(
        "the state of this node is damaged ({0}), neither its log nor a snapshot leads to it, and no other voter has it; try `kvorum recover`, which repairs single flipped bits, or restore a backup (`kvorum restore`)"
    )]
    LostState(String),
    /// The system refused threads or the like.
    #[error("the system refused to start a part of the node: {0}")]
    System(#[from] std::io::Error),
}

impl StartError {
    /// The damage in the data folder that has ended the start, if that is why.
    pub fn damage(&self) -> Option<&StorageError> {
        let (Self::Storage(error) | Self::DataDir(DataDirError::Storage(error))) = self else { return None };
        Some(error).filter(|error| error.is_damage())
    }
}

/// A running replica.
pub struct Replica {
    /// The door to everything that the node does.
    pub service: Arc<Service>,
    /// Its part in consensus.
    pub consensus: Arc<Consensus>,
    /// Its part in the membership.
    pub members: Arc<Members>,
    /// Its care for the soundness of its data.
    pub integrity: Arc<Integrity>,
    /// The Raft instance.
    pub raft: Raft,
    /// The log.
    pub log: RocksLogStore,
    /// The state.
    pub store: StateMachineStore,
    /// The receiving end of messages from peers.
    pub inbound: Inbound,
    /// The bytes of requests and answers in flight, of all fronts together.
    pub inflight: Arc<InflightBytes>,
}

/// Starts a replica that calls its peers by `carrier`; its tasks run on `runtime`.
///
/// # Errors
/// See [`StartError`].
pub async fn start_replica(
    config: &Config,
    data: Arc<DataDir>,
    addrs: Addrs,
    carrier: Carrier,
    fatal: FatalHook,
    runtime: Handle,
) -> Result<Replica, StartError> {
    let space = Arc::new(Space::open(data.root(), config.storage.disk_reserve_bytes)?);
    space.make_room()?;
    let buffer = |share, wanted: usize| usize::try_from(space.part(share, wanted as u64)).unwrap_or(wanted);
    let defaults = LogOptions::default();
    let log_options = LogOptions {
        cache_bytes: config.storage.raft_log_cache_bytes,
        write_buffer_bytes: buffer(LOG_BUFFER_SHARE, defaults.write_buffer_bytes),
        ..defaults
    };
    let write_buffer_bytes = buffer(STATE_BUFFER_SHARE, config.storage.write_buffer_bytes);
    let engine = EngineOptions::of(config.storage.block_cache_bytes, write_buffer_bytes);
    let log = open_log(config, &data, &addrs.advertise, &engine, log_options, fatal).await?;
    tracing::debug!(last = log.durable().borrow().map(|last| last.index), "start: the log is open");
    let inflight = InflightBytes::new(config.limits.max_inflight_bytes);
    let store = open_state(config, &data, &engine, &log, Arc::clone(&inflight)).await?;
    let (applied, revision) = (store.applied_index().load(Ordering::Acquire), store.store().revision());
    tracing::debug!(applied, revision, "start: the state is open");
    let level = store.store().feature_level();
    if level > config.feature_level {
        return Err(StartError::OldRelease { level, known: config.feature_level });
    }

    let demands_secret = config.security.demands_secret();
    let encoding = match config.raft.peer_encoding {
        PeerEncoding::Binary => Encoding::Binary,
        PeerEncoding::Json => Encoding::Json,
    };
    let transport = Transport::over(carrier, Arc::clone(&data), encoding);
    transport.show_key_of(store.clone());
    transport.advertise(&addrs.advertise);

    let network = Network::new(transport.clone(), Pace::of(config));
    let mut raft_config = raft_config(config)?;
    // Raft may hold an election before `Suffrage` below has its say.
    let has_all = data.belonging().is_none_or(|it| it.vote_after.is_none());
    raft_config.enable_elect = has_all && !data.refounds() && !store.tolerates_damage();
    let raft = Raft::new(config.id, Arc::new(raft_config), network, log.clone(), store.clone())
        .await
        .map_err(|fatal| {
            // Raft reads the log's end and applies it, and tells no more than the words of what it meets.
            let damage = store.damage().or_else(|| log.damage());
            damage.map_or_else(|| StartError::Raft(fatal.to_string()), StartError::Storage)
        })?;
    tracing::debug!(revision = store.store().revision(), "start: Raft is running");
    if !demands_secret && store.rules().members_key().is_none() {
        let unapplied = store.applied_index().load(Ordering::Acquire) + 1;
        let logged = peer_key::logged(log.clone(), unapplied).await;
        if let Some(key) = logged.or_else(|| peer_key::noted(&data).filter(|_| store.is_void())) {
            transport.go_by(key);
        }
    }
    let standing = raft.clone();
    let stand = move |may| standing.runtime_config().elect(may);
    let suffrage = Suffrage::new(Arc::clone(&data), log.durable(), runtime.clone(), stand)?;

    let signed_tokens = SignedTokens::of_options(&config.security.auth_token);
    let signed_tokens = signed_tokens.map_err(|error| StartError::Config(error.to_string()))?;
    let gate = Gate::open(config.id, &config.limits, &inflight, config.logging.access_log.as_deref())?;
    let node = LocalNode {
        config: config.clone(),
        addrs,
        raft: raft.clone(),
        log: log.clone(),
        store: store.clone(),
        data: Arc::clone(&data),
        space,
        suffrage: suffrage.clone(),
        transport: transport.clone(),
        runtime: runtime.clone(),
        soundness: Soundness::of(&data, config.storage.auto_repair),
        scans: Scans::default(),
    };
    let service = Service::start(node, gate, signed_tokens);
    let inbound = Inbound::new(
        raft.clone(),
        data,
        suffrage,
        (log.clone(), store.clone()),
        transport,
        demands_secret,
        runtime,
    );
    let (consensus, members) = (Arc::clone(&service.consensus), Arc::clone(&service.members));
    let integrity = Arc::clone(&service.upkeep.integrity);
    Ok(Replica { service, consensus, members, integrity, raft, log, store, inbound, inflight })
}

/// Opens the state. One that is damaged, and could not be made anew, may stand still until the node is sent
/// another one.
async fn open_state(
    config: &Config,
    data: &DataDir,
    engine: &EngineOptions,
    log: &RocksLogStore,
    inflight: Arc<InflightBytes>,
) -> Result<StateMachineStore, StartError> {
    let damaged = Rebuilding::last(data).filter(|last| last.is_due(data) && config.storage.auto_repair);
    let purged = log.purged();
    let Some(damaged) = damaged else {
        let store = StateMachineStore::open(data, engine, log.durable(), inflight)?;
        store.check_log()?;
        let reached = store.applied_index().load(Ordering::Acquire).max(store.snapshots().index());
        if purged.is_some_and(|purged| purged.index > reached) {
            return Err(DataDirError::LostState(data.state()).into());
        }
        return Ok(store);
    };
    let noted = Roster::stored(data).and_then(|roster| roster.into_membership(data.node_id()));
    let members = noted.unwrap_or_default();
    let has_others = members.membership().voter_ids().any(|id| id != data.node_id());
    let known = (purged, log.clone().read_committed().await?);
    let store = StateMachineStore::open_damaged(data, engine, log.durable(), inflight, known, members)?;
    if store.is_void() && !has_others {
        return Err(StartError::LostState(damaged.corruption));
    }
    Ok(store)
}

/// Opens the log. A state of which a new cluster is to be made belongs to that one then, whose only member
/// is this node, at `addr`. If other members were restored too, the cluster is founded only after a census.
async fn open_log(
    config: &Config,
    data: &DataDir,
    addr: &str,
    engine: &EngineOptions,
    options: LogOptions,
    fatal: FatalHook,
) -> Result<RocksLogStore, StartError> {
    let member = |addr: &str| Member { addr: addr.to_owned() };
    let plan = config.restored_plan().filter(|plan| plan.members.len() > 1);
    let members = match plan {
        Some(plan) => plan.members.iter().map(|(id, it)| (*id, member(&it.addr))).collect(),
        None => BTreeMap::from([(data.node_id(), member(addr))]),
    };
    let adopted = data.refounds().then(|| adopt_state(data, members, engine)).transpose()?;
    if !RocksLogStore::exists(&data.log())? {
        data.has_lost_its_log()?;
    }
    let log = RocksLogStore::open(&data.log(), options, fatal)?;
    if let Some(end) = adopted {
        log.begin_behind(end).await?;
    }
    if adopted.is_some() && plan.is_none() {
        // Last: until then, the next start does all of it again.
        let cluster = ClusterId::random()?;
        data.found(cluster)?;
        tracing::info!(%cluster, addr, "founded a new cluster with the state in the data folder");
    }
    Ok(log)
}

fn raft_config(config: &Config) -> Result<RaftConfig, StartError> {
    // The log waits for the archive, of which Raft knows nothing: the service has it purged then.
    let entries_to_keep =
        if config.archive.is_some() { u64::MAX } else { config.raft.raft_log_entries_to_keep };
    #[cfg_attr(not(feature = "simulation"), expect(unused_mut, reason = "only a simulation spoils it"))]
    let mut raft = RaftConfig {
        cluster_name: "kvorum".to_owned(),
        heartbeat_interval: millis(config.raft.heartbeat_interval),
        election_timeout_min: millis(config.raft.election_timeout_min),
        election_timeout_max: millis(config.raft.election_timeout_max),
        max_payload_entries: MAX_PAYLOAD_ENTRIES,
        // The service asks for them: by bytes too.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: entries_to_keep,
        // A larger batch would keep more than was asked for.
        purge_batch_size: config.raft.raft_log_entries_to_keep.clamp(1, MAX_PURGE_BATCH),
        enable_pre_vote: Some(true),
        // Every conflict passes `openraft_network/followers.rs` first, which reports a follower that has lost
        // entries and keeps it from voting. Openraft then only has to refill it.
        allow_log_reversion: Some(true),
        // A restarted leader that resumed its term could give a log id that it
        // lost with an unsynced tail to another entry.
        enable_leader_restore: Some(Mutant::LeaderRestore.is_awake()),
        // How often a leader that lost its majority looks for it again: its lease has
        // ended by then, and the others had the time of an election.
        quorum_loss_probe_interval: Some(2 * millis(config.raft.election_timeout_max)),
        ..RaftConfig::default()
    };
    #[cfg(feature = "simulation")]
    crate::simulation::world().spoil(&mut raft);
    // A checked configuration always suits; one that was put together by hand may not.
    raft.validate().map_err(|_| {
        let order = "heartbeat_interval_ms, election_timeout_min_ms and election_timeout_max_ms must each be \
                     more than the one before";
        StartError::Config(order.to_owned())
    })
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
