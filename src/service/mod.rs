//! The service layer: the single entry point through which the API servers reach Raft and the state machine.
//!
//! An API server passes in a request's credentials and gets a [`Caller`], which authorizes each operation and
//! delegates it to one of five components: [`consensus`](crate::consensus), [`members`](crate::members),
//! [`leases`](crate::leases), [`backups`](crate::backups) and [`maintenance`](crate::maintenance). It returns a
//! result or an [`Error`](kvorum_core::error::Error), so the API servers need not know which node is the leader.
//! The service is independent of any protocol.
//!
//! Two things need no caller: health [`probes`], and requests from [`peers`].

pub mod caller;
pub mod metrics;
pub mod peers;
pub mod probes;
pub mod stamps;
pub mod status;

mod auth;
mod config_monitor;
mod heavy_hitters;
mod hot_prefixes;
mod load;
mod metrics_history;
mod security_warnings;
mod stats;
mod undo_plan;
mod validate;

use std::sync::Arc;

use kvorum_core::memory_budget::PerFlow;
use parking_lot::Mutex;

use self::auth::passwords::PasswordAuthenticator;
use self::stats::Stats;
use crate::admission::controller::AdmissionController;
use crate::backups::Backups;
pub use crate::backups::backup::{BACKUP_BUFFER_BYTES, Backup};
pub use crate::backups::etcd_export::{EtcdExport, EtcdSnapshot};
use crate::consensus::Consensus;
pub use crate::consensus::consistency::Consistency;
pub use crate::consensus::readiness::Connectivity;
use crate::context::NodeContext;
pub use crate::integrity::{PeerRequest, QuarantinedNode, restart_for_repair};
use crate::leases::Leases;
pub use crate::leases::renewals::LeaseRenewed;
use crate::maintenance::Maintenance;
use crate::members::Members;
pub use crate::members::bootstrap::join::{JoinRejected, JoinRequest};
pub use crate::members::changes::list::ClusterMember;
use crate::openraft_network::Inbound;
use crate::watch::{WatchHub, WatchOptions};
pub use auth::credentials::Credentials;
pub use auth::jwt::JwtProvider;
pub use auth::login::TokenSharing;
pub use caller::history::{KeyHistory, RevisionTime};
pub use caller::large_reads::TailPages;
pub use caller::lease_details::{LeaseDetail, LeasePage};
pub use caller::leases::{LeaseGranted, LeaseList, LeaseStatus, MAX_LEASE_TTL};
pub use caller::ttl_put::TtlPut;
pub use caller::users::{VisibleAuthStore, listed_name_bytes, listed_permission_bytes};
pub use caller::watches::{WatchCallError, Watches};
pub use caller::{BackupPermit, Caller};
pub use hot_prefixes::{LoadByPrefix, PrefixLoad};
pub use kvorum_api::DiskUsage;
pub use kvorum_api::SnapshotInfo;
pub use kvorum_api::{ArchivePoint, ArchiveWindow, BackupStatus, TestRestore};
pub use kvorum_api::{ClusterStatus, MemberStatus};
pub use kvorum_api::{RaisedAlarm, Status};
pub use load::{LoadName, TopLoad};
pub use metrics::{EtcdMetrics, MetricsVisibility};
pub use metrics_history::{HistoryStep, STEP_MS, StepMetrics};
pub use security_warnings::ListenAddrs;
use status::Round;
pub use status::{Identity, StateHash};
pub use undo_plan::{UndoAction, UndoChange, UndoPage, UndoQuery};

/// The node's service layer: its components, plus authentication and admission control.
pub struct Service {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) members: Arc<Members>,
    leases: Arc<Leases>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) maintenance: Arc<Maintenance>,
    watch: WatchHub,
    authenticator: PasswordAuthenticator,
    /// Admission control for client requests.
    pub admission: Arc<AdmissionController>,
    apply_accounts: PerFlow<caller::apply_time::ApplyAccount>,
    stats: Stats,
    /// The result of the last periodic comparison of the members' settings and archivers.
    last_round: Mutex<Round>,
}

impl Service {
    /// Starts all components on `node`, in dependency order. Their tasks stop with Raft.
    pub(crate) fn start(
        node: NodeContext,
        inbound: Inbound,
        admission: Arc<AdmissionController>,
        signed_tokens: Option<JwtProvider>,
    ) -> Arc<Self> {
        let node = Arc::new(node);
        let authenticator = PasswordAuthenticator::new(&node, signed_tokens, admission.overload.clone());
        let consensus = Consensus::start(&node, inbound, &admission);
        let watch = WatchHub::start(node.state_machine.clone(), watch_options(&node), &node.runtime);
        let members = Members::start(&consensus);
        let leases = Leases::start(&consensus, admission.overload.clone());
        let backups = Backups::start(&members, admission.overload.clone());
        let maintenance = Maintenance::start(&members, &backups, watch.clone());
        let stats = Stats::new(&node.config.logging);

        let service = Arc::new(Self {
            node,
            consensus,
            members,
            leases,
            backups,
            maintenance,
            watch,
            authenticator,
            admission,
            apply_accounts: PerFlow::default(),
            stats,
            last_round: Mutex::default(),
        });

        // These tasks need the whole service, and hold it weakly so that they do not keep the node alive.
        service.node.runtime.spawn(auth::token_activity::run(Arc::downgrade(&service)));
        if service.node.awaits_root() || service.node.empty_cluster_password().is_some() {
            service.node.runtime.spawn(auth::initial_root::run(Arc::downgrade(&service)));
        }
        service
    }
}

/// Derives the limits of the watch hub from the configuration of `node` and the size of its host.
fn watch_options(node: &NodeContext) -> WatchOptions {
    let defaults = WatchOptions::default();
    let progress_interval = node.config.etcd.as_ref().and_then(|etcd| etcd.progress_interval);
    let host = node.config.storage.host;
    WatchOptions {
        progress_interval: progress_interval.unwrap_or(defaults.progress_interval),
        max_watchers: host.scaled(defaults.max_watchers),
        key_bytes: node.limits().max_inflight_bytes / 2,
        retained_bytes: usize::try_from(host.memory / 4).unwrap_or(usize::MAX),
        total_queue_bytes: host.scaled(defaults.total_queue_bytes),
        // etcd splits responses 512 KiB above `--max-request-bytes`, and clients size their buffers by that.
        message_bytes: defaults.message_bytes.min(node.limits().max_value_bytes + (512 << 10)),
        ..defaults
    }
}
