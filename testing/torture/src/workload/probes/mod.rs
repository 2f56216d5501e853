//! Probes: clients that accompany a fault and check the guarantees specific to it.
//!
//! All other clients know nothing about faults: their history must be consistent whatever happens. Some
//! guarantees, such as a node's behaviour on a full disk, concern one fault and can only be checked by a
//! client that knows about it. The probes' requests and responses are recorded like all others, so the
//! checkers verify them too.
//!
//! No other fault is active during a probe ([`Fault::is_exclusive`](crate::fault::Fault::is_exclusive)).
//!
//! The faults that have their own expectations, which a probe or the checkers verify:
//!
//! - `disk-full-all`: nodes keep running or can restart, writes fail with `no_space`, and reads, deletes and compaction
//!   work.
//! - `backup-target-all`: every node accepts writes while the archive fails or stalls.
//! - `one-way-inbound`: the node's watches deliver every event or end, and `/ready` succeeds only while reads do.
//! - `stop`: after SIGTERM, no request waits on a busy node for its timeout.
//! - `idle-clients`: writes continue with 600 idle connections per port and a limit of 1,024 files.
//! - `burst`: with up to 4,000 leases on one connection, every request gets a response, and no lease expires early.
//! - `replace-certificate`: open connections survive a rotation, and revoked certificates are rejected.
//! - `wipe-same-id`: no acknowledged write is lost if a wiped node is left with a lagging minority.
//! - `revoke-permission`, which alone overlaps other faults: the users can neither write nor observe the keys.

mod burst;
mod cert_rotation;
mod disk_full;
mod graceful_stop;
mod idle_connections;
mod isolated_node;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use kvorum_harness::rng::SeededRng;
use tokio::time::Instant;

use super::network::Network;
use super::permissions::run_rbac_workload;
use super::session::{Session, Shared};
use super::users::User;
use super::{Endpoint, Recorded};

/// Timeout, generous enough for a busy machine, for guarantees that have no time bound.
const PROBE_TIMEOUT: Duration = Duration::from_secs(90);

/// Number of clients whose permission is repeatedly revoked and granted.
const GUESTS: usize = 4;

/// A guarantee to check during a fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    /// Writes succeed.
    Writes {
        /// Identifies the key to write.
        keys: u64,
    },
    /// Each node executes a write within seconds.
    PromptWrites {
        /// Identifies the key to write.
        keys: u64,
    },
    /// Each node serves a linearizable read.
    Reads,
    /// Writes that add data are rejected for lack of space.
    NoSpace,
    /// Keys can be deleted and history can be compacted.
    Removal {
        /// Identifies the key to delete.
        keys: u64,
    },
    /// A watcher on the first node either receives each change or has its watch closed, and the node reports
    /// ready only if it serves reads.
    Unreachable {
        /// Duration of the probe.
        time: Duration,
    },
    /// No request waits for its timeout at the first node, which is being stopped.
    GracefulStop {
        /// Duration of the probe.
        time: Duration,
    },
    /// Writes continue while idle clients exhaust the nodes' connection limits.
    IdleConnections {
        /// Number of connections attempted per port.
        connections: usize,
        /// How long they are held.
        time: Duration,
    },
    /// Users can do nothing without permission while it is repeatedly revoked and granted.
    Permissions {
        /// Duration of the probe.
        time: Duration,
    },
    /// Afterwards, the first node presents a new certificate and rejects the clients' old one, and existing
    /// connections stay open until that is revoked.
    CertificateRotation {
        /// How long the connections must stay open.
        open_for: Duration,
        /// Duration of the probe.
        time: Duration,
    },
    /// One connection survives this many concurrent requests, and no lease is lost.
    Burst {
        /// Number of leases, each with one key.
        leases: usize,
    },
}

/// The environment in which a probe runs.
pub struct ProbeContext {
    /// The nodes in the fault's rank order, at addresses that bypass the proxies.
    pub nodes: Vec<Endpoint>,
    /// The state that clients share.
    pub shared: Arc<Shared>,
    /// The revision up to which history may be compacted, if any.
    pub safe_revision: Option<i64>,
    /// RNG for the probe's random choices.
    pub rng: SeededRng,
}

/// The result of a probe.
#[derive(Debug, Default)]
pub struct ProbeResult {
    /// The requests and responses, and the failed checks in [`Recorded::violations`].
    pub recorded: Recorded,
    /// An optional summary for the report.
    pub summary: Option<String>,
}

impl Probe {
    /// Runs the probe, which finishes in bounded time.
    pub async fn run(self, context: ProbeContext) -> ProbeResult {
        match self {
            Self::Writes { keys } => disk_full::writes(context, keys).await,
            Self::PromptWrites { keys } => disk_full::prompt_writes(context, keys).await,
            Self::Reads => disk_full::reads(context).await,
            Self::NoSpace => disk_full::no_space(context).await,
            Self::Removal { keys } => disk_full::removal(context, keys).await,
            Self::Unreachable { time } => isolated_node::probe_unreachable(context, time).await,
            Self::GracefulStop { time } => graceful_stop::probe_stop(context, time).await,
            Self::IdleConnections { connections, time } => {
                idle_connections::probe_idle_connections(context, connections, time).await
            }
            Self::Permissions { time } => probe_permissions(context, time).await,
            Self::CertificateRotation { open_for, time } => {
                cert_rotation::probe_rotation(context, open_for, time).await
            }
            Self::Burst { leases } => burst::burst(context, leases).await,
        }
    }
}

/// Runs guest clients while their permission is repeatedly revoked and granted.
async fn probe_permissions(mut context: ProbeContext, time: Duration) -> ProbeResult {
    let guest = |_| Network::for_user(Arc::clone(&context.shared), User::Guest);
    let (guests, admin) =
        ((0..GUESTS).map(guest).collect(), Network::for_user(Arc::clone(&context.shared), User::Root));
    let deadline = Instant::now() + time;
    let recorded =
        run_rbac_workload(Arc::clone(&context.shared), context.rng.fork(), guests, admin, Some(deadline))
            .await;
    let summary = format!("{} guest requests", recorded.operations.len());
    ProbeResult { recorded, summary: Some(summary) }
}

impl ProbeContext {
    /// Creates an ordinary client session.
    fn session(&mut self) -> Session<Network> {
        Network::session(&self.shared, self.rng.fork())
    }
}

impl ProbeResult {
    /// Builds a result from a session's operations and the violation, if any.
    fn new(session: Session<Network>, violation: Option<String>) -> Self {
        let operations = session.into_operations();
        let recorded =
            Recorded { operations, violations: violation.into_iter().collect(), ..Recorded::default() };
        Self { recorded, summary: None }
    }
}
