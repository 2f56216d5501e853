//! The start of a service: its parts are put together, and its background tasks begin.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

#[cfg(not(feature = "simulation"))]
use super::archive_check;
use super::archivist::progress::Progress;
use super::archivist::{Desk, Parts};
use super::consensus::Consensus;
use super::counters::RequestCounters;
use super::handle::Service;
use super::heat::Heat;
use super::leases::Leases;
use super::load::Load;
use super::local::LocalNode;
use super::members::Members;
use super::moments::Moments;
use super::passwords::Passwords;
use super::retention::Retention;
use super::surveys::Surveys;
use super::{SignedTokens, archivist, compactor, etcd_export, integrity, moments, quota, snapshots, space};
use crate::config::ArchiveConfig;
use crate::inflight::InflightBytes;
use crate::store::Allowance;
use crate::visits::Visits;
use crate::watch::{WatchHub, WatchOptions};

impl Service {
    /// A service on `node`; its background tasks run on that one's runtime and end with Raft.
    pub(crate) fn start(
        node: LocalNode,
        inflight: Arc<InflightBytes>,
        signed_tokens: Option<SignedTokens>,
        visits: Option<Visits>,
    ) -> Arc<Self> {
        let node = Arc::new(node);
        let LocalNode { config, store, data, runtime, .. } = &*node;
        let counters = Arc::new(RequestCounters::default());
        let consensus = Consensus::start(&node, &inflight);
        store.tokens().set_ttl(config.auth_token_ttl);
        let passwords = Passwords::new(config.bcrypt_cost);
        let usual = WatchOptions::default();
        let progress_interval = config.etcd.as_ref().and_then(|etcd| etcd.progress_interval);
        let progress_interval = progress_interval.unwrap_or(usual.progress_interval);
        let watch = WatchHub::start(store.clone(), WatchOptions { progress_interval, ..usual }, runtime);
        let load =
            Load::new(data.node_id(), config.limits.max_inflight_requests, &config.limits.rates, &inflight);
        let leases = Leases::start(&consensus);
        let members = Members::start(&consensus);
        let moments = Moments::open(data.root());
        let allowance = Arc::new(Allowance::of(config.quota_bytes));
        let service = Arc::new(Self {
            retention: Retention::of(config, &node.space),
            node,
            signed_tokens,
            visits,
            allowance,
            inflight,
            consensus,
            members,
            leases,
            watch,
            load,
            heat: Heat::new(tokio::time::Instant::now()),
            passwords,
            operator_token: OnceLock::new(),
            exports: etcd_export::places(),
            surveys: Arc::new(Surveys::default()),
            counters,
            started: Instant::now(),
            moments,
            archivist: Arc::new(Progress::default()),
            more_figures: OnceLock::new(),
            certificate_days: OnceLock::new(),
        });
        Self::begin_work(&service);
        if !cfg!(feature = "simulation") {
            Self::begin_records(&service);
        }
        service
    }

    /// Begins what looks at the wall clock, which a simulation does not have: the notes of times, and the
    /// archive if there is one.
    fn begin_records(service: &Arc<Service>) {
        let weak = Arc::downgrade(service);
        let state = move || {
            let service = weak.upgrade()?;
            let cluster = service.node.data.belonging().map(|it| it.cluster_id);
            Some((cluster, service.node.store.store().revision()))
        };
        service.node.runtime.spawn(moments::run(service.moments.clone(), state));
        if let Some(options) = service.node.config.archive.clone() {
            archivist::start(desk(service, options));
        }
    }

    /// Begins what goes on in the background. It must not keep alive what it serves.
    fn begin_work(service: &Arc<Service>) {
        let weak = Arc::downgrade(service);
        service.node.runtime.spawn(space::run(weak.clone()));
        service.node.runtime.spawn(quota::run(weak.clone(), service.consensus.view.clone()));
        service.node.runtime.spawn(snapshots::run(weak.clone(), service.retention));
        if let Some(kept) = service.node.config.kept_history {
            service.node.runtime.spawn(compactor::run(weak.clone(), kept, service.consensus.view.clone()));
        }
        #[cfg(not(feature = "simulation"))]
        if let Some(archive) = &service.node.config.archive {
            let interval = archive.check_interval;
            service.node.runtime.spawn(archive_check::run(
                weak.clone(),
                interval,
                service.consensus.view.clone(),
            ));
        }
        integrity::start(service);
    }
}

/// The desk of an archivist of this node, who keeps nothing of it open.
pub(super) fn desk(service: &Arc<Service>, options: ArchiveConfig) -> Desk {
    let weak = Arc::downgrade(service);
    let parts = move || {
        let service = weak.upgrade()?;
        Some(Parts {
            node_id: service.node.data.node_id(),
            cluster_id: service.node.data.belonging().map(|it| it.cluster_id.to_string()),
            log: service.node.log.clone(),
            store: service.node.store.clone(),
            space: Arc::clone(&service.node.space),
            read_index: service.consensus.read_index.clone(),
            runtime: service.node.runtime.clone(),
        })
    };
    Desk {
        node_id: service.node.data.node_id(),
        options,
        progress: Arc::clone(&service.archivist),
        moments: service.moments.clone(),
        view: service.consensus.view.clone(),
        node: Box::new(parts),
    }
}
