//! The cheap clone that the fronts hold, and the parts behind it.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::ServerState;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::archivist::progress::Progress;
use super::candidacy::Candidacy;
use super::client_addrs::ClientAddrs;
use super::counters::RequestCounters;
use super::heat::Heat;
use super::load::Load;
use super::moments::Moments;
use super::passwords::Passwords;
use super::read_index::ReadIndex;
use super::readiness::Readiness;
use super::renewals::Renewals;
use super::retention::Retention;
use super::scans::Scans;
use super::signed_tokens::SignedTokens;
use super::soundness::Soundness;
use super::surveys::Surveys;
use super::view::View;
use super::write_places::WritePlaces;
use super::write_queue::WriteQueue;
use crate::command::{Idempotency, MemberCard};
use crate::config::{ArchiveConfig, KeptHistory, Limits, Plan};
use crate::deadline::Deadline;
use crate::error::Error;
use crate::inflight::InflightBytes;
use crate::metrics::Figures;
use crate::openraft_network::snapshot_sender::Pace;
use crate::openraft_network::{Suffrage, Transport};
use crate::store::data_dir::{ClusterId, DataDir};
use crate::store::{Allowance, RocksLogStore, Space, StateMachineStore};
use crate::tasks::Handle;
use crate::visits::Visits;
use crate::watch::WatchHub;
use crate::{NodeId, Raft};

/// Longest idempotency token in bytes.
const MAX_TOKEN_BYTES: usize = 256;

/// The settings of a service.
#[derive(Debug, Clone)]
pub struct ServiceOptions {
    /// Sizes that requests must keep.
    pub limits: Limits,
    /// How long a read or write may take.
    pub request_timeout: Duration,
    /// Time between two heartbeats of the leader.
    pub heartbeat_interval: Duration,
    /// How long adding a learner waits for it to catch up.
    pub catch_up_timeout: Duration,
    /// How many calls may be carried out at once, and how many writes may wait.
    pub max_waiting_writes: usize,
    /// How much of the log there may be.
    pub retention: Retention,
    /// How fast this node sends its state to others.
    pub snapshot_pace: Pace,
    /// The history that stays when the cluster compacts by itself; `None` if it does not.
    pub kept_history: Option<KeptHistory>,
    /// Time between two comparisons of the data with the others'; `None` if the node neither compares nor
    /// rebuilds it.
    pub compare_interval: Option<Duration>,
    /// Time between two readings of all the state's files; `None` if nobody does that.
    pub scrub_interval: Option<Duration>,
    /// The bytes that the state may take before the node says that there is no room; zero is no bound.
    pub quota_bytes: u64,
    /// The archive of all that the cluster does, if there is one.
    pub archive: Option<ArchiveConfig>,
    /// How long the outcome of a write with an idempotency token is remembered.
    pub idempotency_ttl: Duration,
    /// The secret that management calls must carry, if any.
    pub cluster_secret: Option<String>,
    /// The address at which peers reach this node.
    pub advertise_addr: String,
    /// The address at which clients reach this node.
    pub http_addr: SocketAddr,
    /// The address at which clients of etcd reach this node over gRPC, if it serves them.
    pub grpc_addr: Option<String>,
    /// The card by which members are told of this one; `None` if they are told its number and addresses.
    pub card: Option<MemberCard>,
    /// The cluster that this node is to form with others, if it was started for one.
    pub plan: Option<Plan>,
    /// How often idle watchers are told that nothing has changed, if not as usual.
    pub progress_interval: Option<Duration>,
    /// The highest feature level that this node understands.
    pub feature_level: u8,
    /// Signs and knows tokens that say themselves whose they are, if logins are to give these.
    pub signed_tokens: Option<SignedTokens>,
    /// Users' limits and the access log, if there are any.
    pub visits: Option<Visits>,
    /// How long the token of a login is valid that nobody uses.
    pub auth_token_ttl: Duration,
    /// The cost of a password's hash, in bcrypt's steps.
    pub bcrypt_cost: u32,
    /// Whether clients reach this node, and so the others, by TLS.
    pub clients_speak_tls: bool,
    /// Whether peers do.
    pub peers_speak_tls: bool,
}

/// The node's service.
pub struct Service {
    pub(super) raft: Raft,
    pub(super) log: RocksLogStore,
    pub(super) store: StateMachineStore,
    pub(super) data: Arc<DataDir>,
    pub(super) space: Arc<Space>,
    pub(super) allowance: Arc<Allowance>,
    pub(super) suffrage: Suffrage,
    pub(super) transport: Transport,
    pub(super) runtime: Handle,
    pub(super) inflight: Arc<InflightBytes>,
    pub(super) options: ServiceOptions,
    pub(super) view: watch::Receiver<View>,
    /// The way of writes into the log while this node leads.
    pub(super) proposer: WriteQueue,
    /// Their way to the leader while it does not.
    pub(super) forwarder: WriteQueue,
    pub(super) read_index: ReadIndex,
    pub(super) readiness: Readiness,
    pub(super) renewals: Renewals,
    pub(super) watch: WatchHub,
    /// The load that callers bring.
    pub(super) load: Load,
    /// The keys that it is for.
    pub(super) heat: Heat,
    /// Writes that came through this node.
    pub(super) waiting_writes: WritePlaces,
    /// Writes that other nodes have handed to this one, apart so that neither takes the places of the other.
    pub(super) forwarded_writes: WritePlaces,
    pub(super) scans: Scans,
    pub(super) passwords: Passwords,
    /// The token of whoever operates this node's machine.
    pub(super) operator_token: OnceLock<String>,
    pub(super) exports: Arc<Semaphore>,
    /// Looks at the archive.
    pub(super) surveys: Arc<Surveys>,
    /// The cluster that this node began to found.
    pub(super) founding: OnceLock<ClusterId>,
    /// One change of the membership at a time on the leader.
    pub(super) management: tokio::sync::Mutex<()>,
    /// Held while the members are asked for their releases, and while there may be another one.
    pub(super) members: tokio::sync::Mutex<()>,
    pub(super) client_addrs: ClientAddrs,
    pub(super) candidacy: Candidacy,
    pub(super) soundness: Soundness,
    /// When it was last logged that another node has another secret.
    pub(super) warned_of_secret: Mutex<Option<Instant>>,
    pub(super) counters: Arc<RequestCounters>,
    pub(super) started: Instant,
    /// When this node had reached which revision.
    pub(super) moments: Moments,
    /// How far the archive has come, if there is one.
    pub(super) archivist: Arc<Progress>,
    /// Figures of what lies above the service.
    pub(super) more_figures: OnceLock<MoreFigures>,
    /// Tells the days until a certificate of the node ends.
    pub(super) certificate_days: OnceLock<CertificateDays>,
}

/// Adds figures to those of the service.
pub(super) type MoreFigures = Box<dyn Fn(&mut Figures) + Send + Sync>;

/// The days until the first certificate of this node ends.
pub(super) type CertificateDays = Box<dyn Fn() -> i64 + Send + Sync>;

impl Service {
    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.data.node_id()
    }

    /// Lets whoever has `token` do everything on this node; the first call counts.
    pub fn trust_operator(&self, token: String) {
        // Once for a node, at its start.
        let _ = self.operator_token.set(token);
    }

    /// Begins the visits of clients' requests, where users have limits or an access log is kept.
    pub fn visits(&self) -> Option<&Visits> {
        self.options.visits.as_ref()
    }

    /// Shows what `figures` adds among this node's metrics; the first call counts.
    pub fn show_figures(&self, figures: impl Fn(&mut Figures) + Send + Sync + 'static) {
        // Once for a node, at its start.
        let _ = self.more_figures.set(Box::new(figures));
    }

    /// Shows in the node's status for how many `days` its certificates are still valid; the first call
    /// counts.
    pub fn show_certificates(&self, days: impl Fn() -> i64 + Send + Sync + 'static) {
        // Once for a node, at its start.
        let _ = self.certificate_days.set(Box::new(days));
    }

    /// The URL at which members reach one of them.
    pub fn peer_url(&self, addr: &str) -> String {
        url(self.options.peers_speak_tls, addr)
    }

    /// The URL at which clients reach a member that is configured as this one is.
    pub(super) fn client_url(&self, addr: &str) -> String {
        url(self.options.clients_speak_tls, addr)
    }

    /// Ends all watches, and tells their clients that this node stops.
    ///
    /// # Cancel safety
    /// They are ended by the first poll; only the waiting for the last ones is lost.
    pub async fn end_watches(&self) {
        self.watch.stop().await;
    }

    /// Sizes that requests must keep.
    pub fn limits(&self) -> &Limits {
        &self.options.limits
    }

    /// Makes a client's token part of a command.
    ///
    /// It gets its time from the leader that proposes the command.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the token is empty or too long.
    pub(super) fn idempotency(&self, token: Bytes) -> Result<Idempotency, Error> {
        if token.is_empty() || token.len() > MAX_TOKEN_BYTES {
            return Err(Error::Invalid(format!(
                "the Idempotency-Key is {} bytes long; it must have 1 to {MAX_TOKEN_BYTES}",
                token.len()
            )));
        }
        let ttl = u64::try_from(self.options.idempotency_ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(Idempotency { token, proposed_at_ms: 0, expires_at_ms: ttl })
    }

    pub(super) fn view(&self) -> View {
        self.view.borrow().clone()
    }

    /// True if this node leads, as far as it knows without asking anyone.
    pub fn is_leader(&self) -> bool {
        self.view.borrow().state == ServerState::Leader
    }

    /// How long a request may take, unless its caller waits less.
    pub(super) fn patience(&self) -> Duration {
        self.options.request_timeout
    }

    /// When such a request must be answered if it begins now.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.patience())
    }
}

/// The URL of a member, with TLS or without.
pub(super) fn url(speaks_tls: bool, addr: &str) -> String {
    let scheme = if speaks_tls { "https" } else { "http" };
    format!("{scheme}://{addr}")
}
