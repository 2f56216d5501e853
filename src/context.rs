//! This node's own parts, and what can be looked up in them without asking another node.
//!
//! Everything above the store is built on a `LocalNode`. It starts no task and knows no leader.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftMetrics;

use super::admission::scan_limiter::Scans;
use super::store::recovery::health::Soundness;
use crate::command::{Alarm, AlarmKind, Command, Rejection};
use crate::config::{Config, Limits};
use crate::deadline::Deadline;
use crate::error::Error;
use crate::memory_budget::Holder;
use crate::mvcc::{Meter, ReadError, Store};
use crate::openraft_network::{Suffrage, Transport};
use crate::raft_types::look_at;
use crate::store::data_dir::{DataDir, LogPosition};
use crate::store::{RocksLogStore, Space, StateMachineStore};
use crate::tasks::Handle;
use crate::{NodeId, Raft, TypeConfig};

/// The key by which it is found out whether anything can be read; it need not be there.
const PROBED_KEY: &[u8] = b"health";

/// The addresses of a node.
#[derive(Debug, Clone)]
pub struct Addrs {
    /// The one that peers are told to call.
    pub advertise: String,
    /// The one that serves clients.
    pub http: SocketAddr,
    /// The one that serves etcd's clients, if there is one.
    pub grpc: Option<SocketAddr>,
}

impl Addrs {
    /// The address at which clients of etcd reach the node over gRPC, if it serves them.
    pub(crate) fn advertised_grpc(&self) -> Option<String> {
        self.grpc.map(|bound| at_port(&self.advertise, bound.port()))
    }
}

/// The parts of this node.
pub(crate) struct LocalNode {
    pub(crate) config: Config,
    pub(crate) addrs: Addrs,
    pub(crate) raft: Raft,
    pub(crate) log: RocksLogStore,
    pub(crate) store: StateMachineStore,
    /// The node's folder, which says who it is.
    pub(crate) data: Arc<DataDir>,
    /// The disk of that folder.
    pub(crate) space: Arc<Space>,
    /// The node's right to vote.
    pub(crate) suffrage: Suffrage,
    /// The way to peers.
    pub(crate) transport: Transport,
    /// The runtime on which Raft runs.
    pub(crate) runtime: Handle,
    pub(crate) soundness: Soundness,
    pub(crate) scans: Scans,
}

impl LocalNode {
    pub(crate) fn id(&self) -> NodeId {
        self.data.node_id()
    }

    /// The secret that management calls must show, if there is one.
    pub(crate) fn secret(&self) -> Option<&str> {
        self.config.security.secret()
    }

    /// The answer to a request that has failed on this node, through no fault of its own.
    pub(crate) fn internal(&self, reason: impl Display) -> Error {
        Error::Internal { node: self.id(), reason: reason.to_string() }
    }

    /// Raft's figures, as they are now.
    pub(crate) fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The cluster that this node belongs to, 16 hexadecimal digits.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.data.belonging().map(|it| it.cluster_id.to_string())
    }

    /// The revision of this node's data.
    pub(crate) fn revision(&self) -> i64 {
        self.store.store().revision()
    }

    /// The feature level that all members have agreed on.
    pub(crate) fn feature_level(&self) -> u8 {
        self.store.store().feature_level()
    }

    /// True if this node is a member of a cluster, as of the last log entry that it has applied.
    pub(crate) fn is_member(&self) -> bool {
        self.store.has_member(self.id()) && !self.data.refounds()
    }

    /// True while the cluster is to begin with authentication on, and this node has not applied that yet.
    pub(crate) fn awaits_root(&self) -> bool {
        self.config.security.initial_root_password_hash.is_some() && self.store.rules().was_never_enabled()
    }

    /// True if this node's Raft log or state holds anything, as that of each member does. A restored state
    /// counts only once its cluster is founded.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub(crate) async fn is_initialized(&self) -> Result<bool, Error> {
        // As Openraft decides it: an entry, or a vote in some term.
        let initialized = look_at(&self.raft, |state| {
            state.log_ids.last().is_some() || state.vote_ref().leader_id.term > 0
        });
        Ok(initialized.await.map_err(|fatal| self.internal(fatal))? && !self.data.refounds())
    }

    /// Checks that this node's state may be served without asking the leader. It may be stale, but not
    /// empty or half refilled: a node with an empty data directory can't know what its cluster holds.
    ///
    /// # Errors
    /// [`Error::Unavailable`] until the node has applied an entry, and all that it is refilled with.
    pub(crate) fn ensure_caught_up(&self) -> Result<(), Error> {
        self.refuse_if_diverged()?;
        let is_applied = |target| self.store.applied_log_id().map(LogPosition::from) >= Some(target);
        let reason = if self.is_refilling_log() || !self.data.refill_target().is_none_or(is_applied) {
            "is still receiving its data from the leader; use another node until it has caught up"
        } else if self.store.applied_index().load(Ordering::Acquire) == 0 {
            "has no data until its cluster has formed and sent it; use another node, or start all members"
        } else {
            return Ok(());
        };
        let reason = self.soundness.trouble().unwrap_or_else(|| format!("node {} {reason}", self.id()));
        Err(Error::unavailable(reason))
    }

    /// Returns whether this node's log may still lack entries that the node once acknowledged.
    pub(crate) fn is_refilling_log(&self) -> bool {
        !self.data.refounds() && self.suffrage.may_vote().is_err()
    }

    /// False if others must not count on this node's data: it is damaged, or not yet all that the node once
    /// confirmed.
    pub(crate) fn is_sound(&self) -> bool {
        let has_everything = self.data.belonging().is_some() && self.suffrage.may_vote().is_ok();
        has_everything && !self.soundness.is_damaged()
    }

    /// Returns how a leader's log has contradicted what this node has committed, if one has.
    pub(crate) fn divergence(&self) -> Option<String> {
        self.suffrage.refuse_if_diverged().err().map(|refusal| refusal.to_string())
    }

    /// Refuses to serve from a history that is not the cluster's.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the [divergence](Self::divergence): other nodes serve the request.
    pub(crate) fn refuse_if_diverged(&self) -> Result<(), Error> {
        self.divergence().map_or(Ok(()), |reason| Err(Error::unavailable(reason)))
    }

    /// Returns why this node may not vote, if it may not.
    pub(crate) fn why_cannot_vote(&self) -> Option<String> {
        if self.data.belonging().is_none() {
            return Some("no leader has admitted this node to a cluster yet".to_owned());
        }
        self.suffrage.may_vote().err().map(|refusal| refusal.to_string())
    }

    /// How long a request may take, unless its caller waits less.
    pub(crate) fn patience(&self) -> Duration {
        self.config.limits.request_timeout
    }

    /// When such a request must be answered if it begins now.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.patience())
    }

    /// Sizes that requests must keep.
    pub(crate) fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// The URL at which members reach one of them.
    pub(crate) fn peer_url(&self, addr: &str) -> String {
        url(self.config.security.tls.peers.is_on(), addr)
    }

    /// The URL at which clients reach a member that is configured as this one is.
    pub(crate) fn client_url(&self, addr: &str) -> String {
        url(self.config.security.tls.clients.is_on(), addr)
    }

    /// The raised alarms that this node knows of. It makes no difference here who raised them.
    pub(crate) fn known_alarms(&self) -> Vec<Alarm> {
        let named = |alarm: Alarm| match alarm.kind {
            AlarmKind::LowDisk => Alarm { kind: AlarmKind::NoSpace, ..alarm },
            AlarmKind::NoSpace | AlarmKind::Corrupt => alarm,
        };
        let alarms: BTreeSet<_> = self.store.store().alarms().into_iter().map(named).collect();
        alarms.into_iter().collect()
    }

    /// Refuses a read of data that may be damaged. After the state is as recent as it must be:
    /// whoever was told that the alarm is raised reads nothing any more.
    pub(crate) fn refuse_if_corrupt(&self) -> Result<(), Error> {
        match self.store.store().alarm_of(AlarmKind::Corrupt) {
            Some(Alarm { member, .. }) => Err(Error::Corrupt { member }),
            None => Ok(()),
        }
    }

    /// True if `command` repeats one whose outcome is known.
    pub(crate) fn is_remembered(&self, command: &Command) -> bool {
        let token = command.idempotency.as_ref().map(|idempotency| &idempotency.key);
        token.is_some_and(|token| self.store.remembers(token).unwrap_or(true))
    }

    /// Whether this node can read its data at all.
    ///
    /// # Errors
    /// Its trouble with its storage.
    pub(crate) fn can_read(&self) -> Result<(), Error> {
        let found = self.store.store().get(PROBED_KEY, None);
        found.map(drop).map_err(|error| self.why_not_read(error))
    }

    /// The answer to a read that failed; damage that it has met is taken note of.
    pub(crate) fn why_not_read(&self, error: ReadError) -> Error {
        if let ReadError::Storage(error) = &error {
            self.store.note_damage(error);
        }
        error.into_answer(self.id())
    }

    /// Runs a read that may take thousands of keys from disk: not on a thread that serves
    /// others, few at a time, and not past the deadline or for a caller that is gone. It may
    /// be begun anew; see `scans.rs`.
    pub(crate) async fn scan<T: Send + 'static>(
        &self,
        asker: Holder,
        deadline: Deadline,
        read: impl Fn(&Store, &Meter<'_>) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let store = self.store.clone();
        let read = move |meter: &Meter<'_>| read(&store.store(), meter);
        let scanned = self.scans.run(&self.runtime, asker, Arc::new(read));
        match tokio::time::timeout_at(deadline.at, scanned).await {
            Ok(Ok(found)) => found.map_err(|error| self.why_not_read(error)),
            Ok(Err(error)) => Err(self.internal(error)),
            Err(_) => Err(Error::ReadTimeout(deadline.patience)),
        }
    }

    pub(crate) fn state_machine_stopped(&self) -> Error {
        Error::Internal { node: self.id(), reason: "the state machine stopped".to_owned() }
    }

    /// An answer to `asked` that the state machine never gives.
    pub(crate) fn unexpected(&self, asked: &str) -> Error {
        Error::Internal {
            node: self.id(),
            reason: format!("the state machine answered {asked} with something else"),
        }
    }

    /// The answer to a command that every replica refused at `revision`.
    pub(crate) fn refusal(&self, rejection: Rejection, revision: i64) -> Error {
        match rejection {
            Rejection::ConditionFailed { mod_revision } => Error::ConditionFailed { mod_revision, revision },
            Rejection::IdempotencyMismatch => Error::IdempotencyMismatch,
            Rejection::StaleStamp => Error::StaleStamp,
            Rejection::Undecodable(reason) => Error::Internal {
                node: self.id(),
                reason: format!("a node of another release refused the command: {reason}"),
            },
            Rejection::LeaseNotFound { id } => Error::LeaseNotFound { id },
            Rejection::LeaseExists { id } => Error::LeaseExists { id },
            Rejection::KeyNotFound => Error::KeyNotFound,
            Rejection::Compacted { requested, oldest } => Error::Compacted { requested, oldest },
            Rejection::FutureRevision { requested, current } => Error::FutureRevision { requested, current },
            Rejection::ResponseUnavailable { revision } => Error::AnswerLost {
                revision,
                reason: "it was too large to be kept or carried to another node, or too much is in flight to hold it",
            },
            Rejection::NoSpace { member } => Error::NoSpace { member },
            Rejection::Corrupt { member } => Error::Corrupt { member },
            Rejection::DeletionTooLarge { max_keys, max_bytes } => {
                Error::DeletionTooLarge { max_keys, max_bytes }
            }
            Rejection::ScanTooLarge { max_keys, max_bytes } => Error::ScanTooLarge { max_keys, max_bytes },
            Rejection::Access(refusal) => Error::Access(refusal),
            Rejection::QuotaExceeded { prefix, limit, bytes } => {
                Error::QuotaExceeded { prefix: String::from_utf8_lossy(&prefix).into_owned(), limit, bytes }
            }
        }
    }
}

/// The URL of a member, with TLS or without.
pub(crate) fn url(speaks_tls: bool, addr: &str) -> String {
    let scheme = if speaks_tls { "https" } else { "http" };
    format!("{scheme}://{addr}")
}

/// The host of `addr` with another port.
pub(crate) fn at_port(addr: &str, port: u16) -> String {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    format!("{host}:{port}")
}
