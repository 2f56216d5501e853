//! The node context: this node's components, and the queries that they can serve without contacting a peer.
//!
//! Everything above the store is built on `NodeContext`. It spawns no tasks and does not track the leader.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_api::ErrorCode;
use kvorum_config::{Config, Limits};
use kvorum_core::NodeId;
use kvorum_core::auth::{AuthStore, Principal, ROOT};
use kvorum_core::command::{Alarm, AlarmKind, Command, Rejection};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::FlowKey;
use kvorum_mvcc::{OLDEST_REVISION, ReadError, ScanBudget, Store};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftMetrics;

use super::admission::point_reads::PointReads;
use super::admission::scan_limiter::ScanLimiter;
use super::store::health::StorageHealth;
use crate::deadline::Deadline;
use crate::openraft_network::{Transport, VoteGuard};
use crate::raft_types::with_raft_state;
use crate::store::data_dir::{DataDir, LogPosition};
use crate::store::{BackendQuota, DiskSpace, RocksLogStore, StateMachineStore};
use crate::tasks::Handle;
use crate::{Raft, TypeConfig};

/// The key that the storage health check reads. It need not exist.
const HEALTH_PROBE_KEY: &[u8] = b"health";

/// A node's network addresses.
#[derive(Debug, Clone)]
pub struct Addrs {
    /// The address advertised to peers.
    pub advertise: String,
    /// The HTTP API's listen address.
    pub http: SocketAddr,
    /// The etcd gRPC API's listen address, if enabled.
    pub grpc: Option<SocketAddr>,
}

impl Addrs {
    /// Returns the address that etcd clients use to reach this node, if the gRPC API is enabled.
    pub(crate) fn advertised_grpc(&self) -> Option<String> {
        self.grpc.map(|bound| with_port(&self.advertise, bound.port()))
    }
}

/// Returns whether the only changes to `auth_store`, if any, were to add `root` with a password and to grant it its
/// role. Unlike a test of the users that remain, it never becomes true again, and so cannot lock a running cluster.
fn has_only_created_root(auth_store: &AuthStore) -> bool {
    let changes = match auth_store.user(ROOT) {
        Err(_) => 0,
        Ok(root) if !root.has_password() => return false,
        Ok(root) => 1 + u64::from(root.is_root()),
    };
    auth_store.revision() <= AuthStore::default().revision() + changes
}

/// This node's components.
pub(crate) struct NodeContext {
    pub(crate) config: Config,
    pub(crate) addrs: Addrs,
    pub(crate) raft: Raft,
    pub(crate) log: RocksLogStore,
    pub(crate) state_machine: StateMachineStore,
    /// The data directory, which holds the node's identity.
    pub(crate) data: Arc<DataDir>,
    /// Tracks free space on the data directory's disk.
    pub(crate) space: Arc<DiskSpace>,
    pub(crate) backend_quota: Arc<BackendQuota>,
    /// Decides whether this node may vote.
    pub(crate) vote_guard: VoteGuard,
    /// The peer transport.
    pub(crate) transport: Transport,
    /// The runtime on which Raft runs.
    pub(crate) runtime: Handle,
    pub(crate) health: StorageHealth,
    pub(crate) scans: ScanLimiter,
    pub(crate) point_reads: PointReads,
}

impl NodeContext {
    pub(crate) fn id(&self) -> NodeId {
        self.data.node_id()
    }

    /// Returns the cluster secret that management requests must present, if one is configured.
    pub(crate) fn secret(&self) -> Option<&str> {
        self.config.security.secret()
    }

    /// Returns the error for a request that failed because of a fault on this node.
    pub(crate) fn internal(&self, reason: impl Display) -> Error {
        Error::Internal { node: self.id(), reason: reason.to_string() }
    }

    /// Returns the current Raft metrics.
    pub(crate) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the id of this node's cluster, as 16 hexadecimal digits.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.data.cluster_state().map(|it| it.cluster_id.to_string())
    }

    /// Returns the local store's revision.
    pub(crate) fn revision(&self) -> i64 {
        self.state_machine.mvcc().revision()
    }

    /// Returns the cluster's feature level.
    pub(crate) fn feature_level(&self) -> u8 {
        self.state_machine.mvcc().feature_level()
    }

    /// Returns whether this node is a cluster member, as of its last applied entry.
    pub(crate) fn is_member(&self) -> bool {
        self.state_machine.has_member(self.id()) && !self.data.needs_force_new_cluster()
    }

    /// Returns whether other hosts need a credential although authentication is off (I19).
    pub(crate) fn is_closed(&self) -> bool {
        self.config.is_closed_by_default() && self.state_machine.auth_store().was_never_enabled()
    }

    /// Returns whether this node has no way to authenticate peers on other hosts, and therefore rejects them all.
    pub(crate) fn rejects_remote_peers(&self) -> bool {
        // A node whose state is unreadable only seems to have no users, and checks the peer key that it has cached.
        let checks_peer_key = || self.state_machine.has_no_state() && self.transport.fallback_key().is_some();
        !self.config.security.authenticates_peers()
            && self.is_closed()
            && !checks_peer_key()
            && !self.data.was_auth_enabled()
    }

    /// Explains why this node [rejects peers on other hosts](Self::rejects_remote_peers), with the remedy.
    pub(crate) fn remote_peer_refusal(&self) -> String {
        format!(
            "node {} accepts no peer on another host without a credential: create a secure cluster with `kvorum setup`, \
             start all nodes with the same --cluster-secret-file, or start them with --insecure to let anyone in",
            self.id()
        )
    }

    /// Returns Bitnami's root password, which only an empty cluster gets. `initial_root_password_hash` overrides it.
    pub(crate) fn empty_cluster_password(&self) -> Option<&str> {
        let password = self.config.etcd.as_ref()?.root_password.as_ref()?;
        self.config.security.initial_root_password_hash.is_none().then(|| password.expose())
    }

    /// Returns whether an initial root password applies to this cluster and this node has not yet applied the
    /// command that enables authentication.
    pub(crate) fn awaits_root(&self) -> bool {
        self.awaits_root_at(&self.state_machine.auth_store())
    }

    /// Like [`Self::awaits_root`], as of an `auth_store` that may have been replaced since.
    pub(crate) fn awaits_root_at(&self, auth_store: &AuthStore) -> bool {
        if !auth_store.was_never_enabled() {
            return false;
        }
        if self.empty_cluster_password().is_none() {
            return self.config.security.initial_root_password_hash.is_some();
        }

        // Keys that were written after authentication was enabled are no reason to serve by the older auth store.
        let is_empty = self.revision() <= OLDEST_REVISION || self.state_machine.auth_store().is_enabled();
        is_empty && has_only_created_root(auth_store)
    }

    /// Returns whether this node has any Raft log or state, as every member does. Restored state counts only
    /// once its cluster has been bootstrapped.
    ///
    /// # Errors
    /// [`Error::Internal`] if Raft has stopped.
    pub(crate) async fn is_initialized(&self) -> Result<bool, Error> {
        // Openraft's definition: a log entry, or a vote in any term.
        let initialized = with_raft_state(&self.raft, |state| {
            state.log_ids.last().is_some() || state.vote_ref().leader_id.term > 0
        });
        Ok(initialized.await.map_err(|fatal| self.internal(fatal))? && !self.data.needs_force_new_cluster())
    }

    /// Checks that this node's state may be served without contacting the leader. It may be stale, but not
    /// empty or partially refilled: a node with an empty data directory can't know what its cluster holds.
    ///
    /// # Errors
    /// [`Error::Unavailable`] until the node has applied at least one entry and reached its refill target.
    pub(crate) fn ensure_caught_up(&self) -> Result<(), Error> {
        self.ensure_not_diverged()?;
        let is_applied = |target| self.state_machine.applied_log_id().map(LogPosition::from) >= Some(target);
        let reason = if self.is_refilling_log() || !self.data.refill_target().is_none_or(is_applied) {
            "is still receiving its data from the leader; use another node until it has caught up"
        } else if self.data.etcd_files().is_taking_over() {
            "serves nothing until it has taken over etcd's data; its log says what it waits for"
        } else if self.state_machine.applied_index().load(Ordering::Acquire) == 0 {
            "has no data until its cluster is bootstrapped; use another node, or start all members"
        } else {
            return Ok(());
        };
        let reason =
            self.health.quarantine_reason().unwrap_or_else(|| format!("node {} {reason}", self.id()));
        Err(Error::unavailable(reason))
    }

    /// Returns whether this node's log may still lack entries that the node once acknowledged.
    pub(crate) fn is_refilling_log(&self) -> bool {
        !self.data.needs_force_new_cluster() && self.vote_guard.may_vote().is_err()
    }

    /// Returns whether peers can rely on this node's data: it is not corrupt, and contains everything that
    /// the node once acknowledged.
    pub(crate) fn is_healthy(&self) -> bool {
        let is_complete = self.data.cluster_state().is_some() && self.vote_guard.may_vote().is_ok();
        is_complete && !self.health.is_corrupt()
    }

    /// Describes how a leader's log contradicted this node's committed entries, if that has happened.
    pub(crate) fn divergence(&self) -> Option<String> {
        self.vote_guard.ensure_not_diverged().err().map(|error| error.to_string())
    }

    /// Checks that this node's history has not diverged from the cluster's.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the [divergence](Self::divergence), so that the client tries another node.
    pub(crate) fn ensure_not_diverged(&self) -> Result<(), Error> {
        match self.divergence() {
            Some(reason) => Err(Error::unavailable(reason)),
            None => Ok(()),
        }
    }

    /// Returns the age of the Raft log's running fsync in seconds, if the disk has stalled.
    pub(crate) fn stalled_fsync_seconds(&self) -> Option<u64> {
        let seconds = self.log.fsync_age().as_secs();
        self.log.is_stalled().then_some(seconds)
    }

    /// Returns the reason that this node may not vote, if any.
    pub(crate) fn vote_blocker(&self) -> Option<String> {
        if self.data.cluster_state().is_none() {
            return Some("no leader has admitted this node to a cluster yet".to_owned());
        }
        self.vote_guard.may_vote().err().map(|error| error.to_string())
    }

    /// Returns the request timeout. A client may set a shorter one.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.config.limits.request_timeout
    }

    /// Returns the deadline of a request that starts now.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.request_timeout())
    }

    /// Returns the request limits.
    pub(crate) fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// Returns the peer URL of the member at `addr`.
    pub(crate) fn peer_url(&self, addr: &str) -> String {
        url(self.config.serves_peers_over_tls(), addr)
    }

    /// Returns the client URL of the member at `addr`, assuming that it has this node's TLS configuration.
    pub(crate) fn client_url(&self, addr: &str) -> String {
        url(self.config.security.tls.clients.is_enabled(), addr)
    }

    /// Returns the active alarms in the local state. The automatic ones are reported as `NoSpace`.
    pub(crate) fn known_alarms(&self) -> Vec<Alarm> {
        let normalize = |alarm: Alarm| match alarm.kind {
            AlarmKind::LowDisk | AlarmKind::QuorumLowDisk => Alarm { kind: AlarmKind::NoSpace, ..alarm },
            AlarmKind::NoSpace | AlarmKind::Corrupt => alarm,
        };
        let alarms: BTreeSet<_> = self.state_machine.mvcc().alarms().into_iter().map(normalize).collect();
        alarms.into_iter().collect()
    }

    /// Rejects a read while a corruption alarm is active. Call it after waiting for the read index, so that a
    /// client that has seen the alarm can no longer read.
    pub(crate) fn ensure_no_corrupt_alarm(&self) -> Result<(), Error> {
        match self.state_machine.mvcc().alarm_of(AlarmKind::Corrupt) {
            Some(Alarm { member, .. }) => Err(Error::CorruptAlarm { member }),
            None => Ok(()),
        }
    }

    /// Returns whether `command` is a retry of one whose outcome is recorded.
    pub(crate) fn has_recorded_outcome(&self, command: &Command) -> bool {
        self.state_machine.has_cached_outcome(command).unwrap_or(true)
    }

    /// Checks that this node can read from its store.
    ///
    /// # Errors
    /// The storage failure, as an [`Error`].
    pub(crate) fn check_readable(&self) -> Result<(), Error> {
        let found = self.state_machine.mvcc().get(HEALTH_PROBE_KEY, None);
        found.map(drop).map_err(|error| self.read_error(error))
    }

    /// Converts a failed read to the client's error, and records any corruption that the read found.
    pub(crate) fn read_error(&self, error: ReadError) -> Error {
        if let ReadError::Storage(error) = &error {
            self.state_machine.record_corruption(error);
        }
        error.into_client_error(self.id())
    }

    /// Runs a read that may scan thousands of keys. It runs on the blocking pool under the scan limiter, and
    /// stops at the deadline or when the caller is dropped. `read` may be called twice; see
    /// `admission/scan_limiter.rs`.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        flow: FlowKey,
        deadline: Deadline,
        read: impl Fn(&Store, &ScanBudget<'_>) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let state_machine = self.state_machine.clone();
        let read = move |meter: &ScanBudget<'_>| read(&state_machine.mvcc(), meter);
        let scanned = self.scans.run(&self.runtime, flow, Arc::new(read));
        self.finish_read(deadline, scanned).await
    }

    /// Runs a read of a few keys on this thread. Returns `None` if it must be passed to [`Self::read_from_disk`].
    /// `read` may be called twice; see `admission/point_reads.rs`.
    pub(crate) fn try_read_inline<T>(
        &self,
        mut read: impl FnMut(&Store) -> Result<T, ReadError>,
    ) -> Option<Result<T, Error>> {
        let store = self.state_machine.mvcc();
        let found = self.point_reads.try_inline(|| read(&store))?;
        Some(found.map_err(|error| self.read_error(error)))
    }

    /// Runs a read of a few keys on the blocking pool, and waits for it until the deadline.
    pub(crate) async fn read_from_disk<T: Send + 'static>(
        &self,
        flow: FlowKey,
        deadline: Deadline,
        read: impl FnOnce(&Store) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Error> {
        let state_machine = self.state_machine.clone();
        let reading = self.point_reads.run(&self.runtime, flow, move || read(&state_machine.mvcc()));
        self.finish_read(deadline, reading).await
    }

    async fn finish_read<T>(
        &self,
        deadline: Deadline,
        reading: impl Future<Output = Result<Result<T, ReadError>, tokio::task::JoinError>>,
    ) -> Result<T, Error> {
        match tokio::time::timeout_at(deadline.at, reading).await {
            Ok(Ok(found)) => found.map_err(|error| self.read_error(error)),
            Ok(Err(error)) => Err(self.internal(error)),
            Err(_) => Err(Error::ReadTimeout(deadline.timeout)),
        }
    }

    pub(crate) fn state_machine_stopped(&self) -> Error {
        Error::Internal { node: self.id(), reason: "the state machine stopped".to_owned() }
    }

    /// Returns the error for a state machine result that does not match the `request`.
    pub(crate) fn unexpected(&self, request: &str) -> Error {
        Error::Internal {
            node: self.id(),
            reason: format!("the state machine returned an unexpected result for {request}"),
        }
    }

    /// Converts the rejection of a command of `principal` at `revision` to the client's error.
    pub(crate) fn rejection_error(
        &self,
        rejection: Rejection,
        principal: &Principal,
        revision: i64,
    ) -> Error {
        match rejection {
            Rejection::ConditionFailed { mod_revision } => Error::ConditionFailed { mod_revision, revision },
            Rejection::IdempotencyMismatch => Error::IdempotencyMismatch,
            Rejection::StaleStamp => Error::StaleStamp,
            Rejection::Undecodable(reason) => Error::Internal {
                node: self.id(),
                reason: format!("a node running a different release rejected the command: {reason}"),
            },
            Rejection::LeaseNotFound { id } => Error::LeaseNotFound { id },
            Rejection::TooManyLeases { .. } => {
                Error::Conflict { code: ErrorCode::TooManyLeases, message: rejection.to_string() }
            }
            Rejection::LeaseExists { id } => Error::LeaseExists { id },
            Rejection::MemberNotFound { .. } => Error::NotFound(rejection.to_string()),
            Rejection::MemberExists { .. } => {
                Error::Conflict { code: ErrorCode::NodeIdInUse, message: rejection.to_string() }
            }
            Rejection::KeyNotFound => Error::KeyNotFound,
            Rejection::Compacted { requested, oldest } => Error::Compacted { requested, oldest },
            Rejection::FutureRevision { requested, current } => Error::FutureRevision { requested, current },
            Rejection::ResponseUnavailable { revision } => Error::ResponseUnavailable {
                revision,
                reason: "it was too large to store or forward, or the in-flight memory budget was exhausted",
            },
            Rejection::NoSpace { member } => Error::NoSpace { member },
            Rejection::Corrupt { member } => Error::CorruptAlarm { member },
            Rejection::DeletionTooLarge { max_keys, max_bytes } => {
                Error::DeletionTooLarge { max_keys, max_bytes }
            }
            Rejection::ScanTooLarge { max_keys, max_bytes } => Error::ScanTooLarge { max_keys, max_bytes },
            Rejection::RewriteTooLarge { max_bytes } => Error::RewriteTooLarge { max_bytes },
            Rejection::InsufficientSpace { available_bytes, member } => {
                Error::InsufficientSpace { available_bytes, member }
            }
            Rejection::Auth(error) => Error::Auth(error),
            Rejection::QuotaExceeded { prefix, limit, bytes } => {
                // Only a principal that may read the whole prefix learns its usage.
                let denial = self
                    .state_machine
                    .auth_store()
                    .authorize_read(principal, &KeyRange::prefix(prefix.clone()));
                let usage = denial.is_none().then_some((limit, bytes));
                Error::QuotaExceeded { prefix: String::from_utf8_lossy(&prefix).into_owned(), usage }
            }
        }
    }
}

/// Builds the `http` or `https` URL for `addr`.
pub(crate) fn url(uses_tls: bool, addr: &str) -> String {
    let scheme = if uses_tls { "https" } else { "http" };
    format!("{scheme}://{addr}")
}

/// Returns whether `addr` resolves, and only to loopback addresses.
pub(crate) async fn is_loopback(addr: &str) -> bool {
    let resolved = tokio::net::lookup_host(addr).await;
    resolved.is_ok_and(|mut all| all.all(|addr| addr.ip().to_canonical().is_loopback()))
}

/// Returns `addr` with its port replaced by `port`.
pub(crate) fn with_port(addr: &str, port: u16) -> String {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    format!("{host}:{port}")
}
