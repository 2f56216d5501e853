//! The meaning of requests: the sole door to Raft and to the state.
//!
//! Fronts hand in commands and queries and get answers or an
//! [`Error`](crate::error::Error); they need not know who leads. This layer
//! proposes or forwards writes ([`writes`]), confirms reads ([`read_index`]),
//! reads the local state ([`kv`], [`txn`]), keeps leases ([`lease`]) and alarms
//! ([`alarm`], `space`), and guards changes of the membership ([`cluster`]). It knows no
//! protocol.
//!
//! A write that certainly was not carried out is tried again within the
//! request's time limit, on whichever node leads by then. One whose fate is
//! unknown never is: the caller is told so, since trying again could do it twice.

pub mod caller;
mod login;
pub mod metrics;
pub mod peers;
mod prefix_load;
pub mod probes;
mod stats;
pub mod status;
pub mod writes;

mod check;
mod credentials;
mod logins;
mod passwords;
mod signed_tokens;

use std::sync::Arc;

use self::logins::Logins;
use self::stats::Stats;
use crate::backups::Backups;
pub use crate::backups::backup::{BACKUP_HELD_BYTES, Backup};
pub use crate::backups::etcd_export::{EtcdExport, EtcdSnapshot};
pub use crate::backups::status::{ArchiveMoment, ArchiveWindow, BackupStatus, TestRestore};
use crate::consensus::Consensus;
pub use crate::consensus::consistency::Consistency;
pub use crate::consensus::readiness::Contact;
use crate::edge::inflight::InflightBytes;
use crate::edge::load::Load;
use crate::edge::visits::Visits;
use crate::leases::Leases;
pub use crate::leases::renewals::LeaseRenewed;
use crate::local::LocalNode;
use crate::members::Members;
pub use crate::members::founding::Gathering;
pub use crate::members::join_request::{Application, NotTakenIn};
pub use crate::members::list::ClusterMember;
pub use crate::members::status::{RaisedAlarm, Status};
pub use crate::openraft_network::traffic::PeerFigures;
use crate::upkeep::Upkeep;
pub use crate::upkeep::integrity::{Call, Waiting, start_again_over};
pub use crate::upkeep::snapshots::SnapshotInfo;
use crate::watch::{WatchHub, WatchOptions};
pub use caller::history::{KeyHistory, NotedMoment};
pub use caller::leases::{LeaseGranted, LeaseStatus, MAX_LEASE_TTL};
pub use caller::watches::{NotWatched, Watches};
pub use caller::{BackupPlace, Caller};
pub use credentials::Credentials;
pub use metrics::{Sight, Vitals};
pub use prefix_load::{LoadByPrefix, PrefixLoad};
pub use signed_tokens::SignedTokens;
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
    /// The load that callers bring.
    load: Load,
    /// Users' limits and the access log, if there are any.
    visits: Option<Visits>,
    stats: Stats,
}

impl Service {
    /// Starts all parts on `node`, each after those that it needs. Their tasks end with Raft.
    pub(crate) fn start(
        node: LocalNode,
        inflight: &Arc<InflightBytes>,
        signed_tokens: Option<SignedTokens>,
        visits: Option<Visits>,
    ) -> Arc<Self> {
        let node = Arc::new(node);
        let logins = Logins::new(&node, signed_tokens);
        let consensus = Consensus::start(&node, inflight);
        let usual = WatchOptions::default();
        let progress_interval = node.config.etcd.as_ref().and_then(|etcd| etcd.progress_interval);
        let progress_interval = progress_interval.unwrap_or(usual.progress_interval);
        let watch =
            WatchHub::start(node.store.clone(), WatchOptions { progress_interval, ..usual }, &node.runtime);
        let members = Members::start(&consensus);
        let leases = Leases::start(&consensus);
        let backups = Backups::start(&members);
        let upkeep = Upkeep::start(&members, Arc::clone(&backups.archivist), watch.clone());
        let load = Load::new(node.id(), node.limits().max_inflight_requests, &node.limits().rates, inflight);
        let stats = Stats::new();
        Arc::new(Self {
            node,
            consensus,
            members,
            leases,
            backups,
            upkeep,
            watch,
            logins,
            load,
            visits,
            stats,
        })
    }
}
