//! The service: the one door through which fronts reach Raft and the state.
//!
//! A front shows a call's credentials and gets a [`Caller`], which asks who may and hands the work to one of
//! five parts: [`consensus`](crate::consensus), [`members`](crate::members), [`leases`](crate::leases),
//! [`backups`](crate::backups) and [`upkeep`](crate::maintenance). Fronts get answers or an
//! [`Error`](crate::error::Error), and need not know who leads. The service knows no protocol.
//!
//! Two things need no caller: the state of the node as [`probes`] tell it, and the calls of [`peers`].

pub mod caller;
pub mod metrics;
pub mod peers;
pub mod probes;
pub mod stamps;
pub mod status;
pub mod writes;

mod auth;
mod config_monitor;
mod hot_prefixes;
mod metrics_history;
mod security_warnings;
mod stats;
mod validate;

use std::sync::Arc;

use parking_lot::Mutex;

use self::auth::authenticator::Logins;
use self::stats::Stats;
use crate::admission::controller::Gate;
use crate::backups::Backups;
pub use crate::backups::backup::{BACKUP_HELD_BYTES, Backup};
pub use crate::backups::etcd_export::{EtcdExport, EtcdSnapshot};
pub use crate::backups::status::{ArchiveMoment, ArchiveWindow, BackupStatus, TestRestore};
use crate::consensus::Consensus;
pub use crate::consensus::consistency::Consistency;
pub use crate::consensus::readiness::Contact;
use crate::context::LocalNode;
pub use crate::integrity::{Call, Waiting, start_again_over};
use crate::leases::Leases;
pub use crate::leases::renewals::LeaseRenewed;
use crate::maintenance::Upkeep;
pub use crate::maintenance::snapshots::SnapshotInfo;
use crate::members::Members;
pub use crate::members::bootstrap::join::{Application, NotTakenIn};
use crate::members::config_check::ConfigCheck;
pub use crate::members::list::ClusterMember;
pub use crate::members::status::{RaisedAlarm, Status};
use crate::watch::{WatchHub, WatchOptions};
pub use auth::credentials::Credentials;
pub use auth::jwt::SignedTokens;
pub use caller::history::{KeyHistory, NotedMoment};
pub use caller::leases::{LeaseGranted, LeaseStatus, MAX_LEASE_TTL};
pub use caller::users::SeenRules;
pub use caller::watches::{NotWatched, Watches};
pub use caller::{BackupPlace, Caller};
pub use hot_prefixes::{LoadByPrefix, PrefixLoad};
pub use metrics::{Sight, Vitals};
pub use metrics_history::{STEP_MS, StepFigures, TimelineStep};
pub use security_warnings::Reach;
pub use status::{ClusterStatus, Identity, MemberStatus, StateHash};

/// The node's service: the parts that do the work, and what it takes to let callers in.
pub struct Service {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) members: Arc<Members>,
    leases: Arc<Leases>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) upkeep: Arc<Upkeep>,
    watch: WatchHub,
    logins: Logins,
    /// The bounds that calls meet.
    pub gate: Arc<Gate>,
    stats: Stats,
    /// The result of the last periodic comparison of the members' settings.
    config_check: Mutex<ConfigCheck>,
}

impl Service {
    /// Starts all parts on `node`, each after those that it needs. Their tasks end with Raft.
    pub(crate) fn start(node: LocalNode, gate: Arc<Gate>, signed_tokens: Option<SignedTokens>) -> Arc<Self> {
        let node = Arc::new(node);
        let logins = Logins::new(&node, signed_tokens, gate.refusals.clone());
        let consensus = Consensus::start(&node, &gate);
        let usual = WatchOptions::default();
        let progress_interval = node.config.etcd.as_ref().and_then(|etcd| etcd.progress_interval);
        let progress_interval = progress_interval.unwrap_or(usual.progress_interval);
        // etcd splits responses 512 KiB above `--max-request-bytes`, and clients size their buffers by that.
        let message_bytes = usual.message_bytes.min(node.limits().max_value_bytes + (512 << 10));
        let options = WatchOptions { progress_interval, message_bytes, ..usual };
        let watch = WatchHub::start(node.store.clone(), options, &node.runtime);
        let members = Members::start(&consensus);
        let leases = Leases::start(&consensus, gate.refusals.clone());
        let backups = Backups::start(&members, gate.refusals.clone());
        let upkeep = Upkeep::start(&members, Arc::clone(&backups.archivist), watch.clone());
        let stats = Stats::new(&node.config.logging);
        let service = Arc::new(Self {
            node,
            consensus,
            members,
            leases,
            backups,
            upkeep,
            watch,
            logins,
            gate,
            stats,
            config_check: Mutex::default(),
        });
        if service.node.awaits_root() {
            service.node.runtime.spawn(auth::initial_root::run(Arc::downgrade(&service)));
        }
        service
    }
}
