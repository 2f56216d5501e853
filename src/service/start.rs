//! The start of a service: its parts are put together, and its background tasks begin.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;

#[cfg(not(feature = "simulation"))]
use super::archive_check;
use super::archivist::progress::Progress;
use super::archivist::{Desk, Parts};
use super::candidacy::Candidacy;
use super::client_addrs::ClientAddrs;
use super::counters::RequestCounters;
use super::handle::{Service, ServiceOptions};
use super::heat::Heat;
use super::lease::RenewByConsensus;
use super::load::Load;
use super::moments::Moments;
use super::passwords::Passwords;
use super::read_index::ReadIndex;
use super::readiness::{Lookout, Readiness};
use super::renewals::{RenewalQueue, Renewals};
use super::scans::Scans;
use super::soundness::Soundness;
use super::surveys::Surveys;
use super::token_clock::TokenClock;
use super::write_places::WritePlaces;
use super::{
    archivist, cards, compactor, etcd_export, feature_level, forwarder, integrity, joining, joint, lessor,
    moments, peers, promotion, proposer, quota, snapshots, space, view,
};
use crate::Raft;
use crate::config::ArchiveConfig;
use crate::inflight::InflightBytes;
use crate::openraft_network::{Suffrage, Transport};
use crate::store::data_dir::DataDir;
use crate::store::{Allowance, RocksLogStore, Space, StateMachineStore};
use crate::tasks::Handle;
use crate::watch::{WatchHub, WatchOptions};

/// The parts that the service drives.
pub struct ServiceParts {
    /// The Raft instance.
    pub raft: Raft,
    /// The log, for its figures.
    pub log: RocksLogStore,
    /// The state.
    pub store: StateMachineStore,
    /// The node's folder, which says who it is.
    pub data: Arc<DataDir>,
    /// The disk of its folder.
    pub space: Arc<Space>,
    /// The node's right to vote.
    pub suffrage: Suffrage,
    /// The way to peers.
    pub transport: Transport,
    /// The runtime on which Raft runs.
    pub runtime: Handle,
    /// All that is in flight on this node, which long answers count among.
    pub inflight: Arc<InflightBytes>,
}

impl Service {
    /// A service over `parts`; its background tasks run on their runtime and end
    /// with Raft.
    pub fn start(parts: ServiceParts, options: ServiceOptions) -> Arc<Self> {
        let ServiceParts { raft, log, store, data, space, suffrage, transport, runtime, inflight } = parts;
        let counters = Arc::new(RequestCounters::default());
        let view = view::follow(&raft, &runtime, Arc::clone(&counters));
        let clock = TokenClock::new(store.clone(), view.clone());
        let proposer = proposer::start(raft.clone(), store.clone(), clock, &runtime, options.request_timeout);
        let forwarder = forwarder::start(
            transport.clone(),
            view.clone(),
            store.watch_applied(),
            &runtime,
            options.request_timeout,
            Arc::clone(&inflight),
        );
        let read_index = ReadIndex::new(
            raft.clone(),
            transport.clone(),
            view.clone(),
            runtime.clone(),
            options.request_timeout,
            options.heartbeat_interval,
            Arc::clone(&counters),
        );
        let lookout = Lookout {
            node: data.node_id(),
            advertised: options.advertise_addr.clone(),
            raft: raft.clone(),
            read_index: read_index.clone(),
            applied: store.watch_applied(),
            view: view.clone(),
            heartbeat_interval: options.heartbeat_interval,
            started: tokio::time::Instant::now(),
        };
        let readiness = Readiness::start(lookout, &runtime);
        store.tokens().set_ttl(options.auth_token_ttl);
        let passwords = Passwords::new(options.bcrypt_cost);
        let usual = WatchOptions::default();
        let progress_interval = options.progress_interval.unwrap_or(usual.progress_interval);
        let watch = WatchHub::start(store.clone(), WatchOptions { progress_interval, ..usual }, &runtime);
        let [waiting_writes, forwarded_writes] = [options.max_waiting_writes; 2].map(WritePlaces::new);
        let load = Load::new(data.node_id(), options.max_waiting_writes, &options.limits.rates, &inflight);
        let (renewals, renewal_queue) = Renewals::new(data.node_id());
        let (candidacy, rebuilds) = (Candidacy::of(&data), options.compare_interval.is_some());
        let soundness = Soundness::of(&data, rebuilds);
        let moments = Moments::open(data.root());
        let allowance = Arc::new(Allowance::of(options.quota_bytes));
        let service = Arc::new(Self {
            raft,
            log,
            store,
            data,
            space,
            allowance,
            suffrage,
            transport,
            runtime,
            inflight,
            options,
            view,
            proposer,
            forwarder,
            read_index,
            readiness,
            renewals,
            watch,
            load,
            heat: Heat::new(tokio::time::Instant::now()),
            waiting_writes,
            forwarded_writes,
            scans: Scans::default(),
            passwords,
            operator_token: OnceLock::new(),
            exports: etcd_export::places(),
            surveys: Arc::new(Surveys::default()),
            founding: OnceLock::new(),
            management: tokio::sync::Mutex::new(()),
            members: tokio::sync::Mutex::new(()),
            client_addrs: ClientAddrs::default(),
            candidacy,
            soundness,
            warned_of_secret: Mutex::default(),
            counters,
            started: Instant::now(),
            moments,
            archivist: Arc::new(Progress::default()),
            more_figures: OnceLock::new(),
            certificate_days: OnceLock::new(),
        });
        Self::begin_work(&service, renewal_queue);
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
            let cluster = service.data.belonging().map(|it| it.cluster_id);
            Some((cluster, service.store.store().revision()))
        };
        service.runtime.spawn(moments::run(service.moments.clone(), state));
        if let Some(options) = service.options.archive.clone() {
            archivist::start(desk(service, options));
        }
    }

    /// Begins what goes on in the background. It must not keep alive what it serves.
    fn begin_work(service: &Arc<Service>, renewal_queue: RenewalQueue) {
        renewal_queue.start(RenewByConsensus(Arc::downgrade(service)), &service.runtime);
        let work = service.store.leases().work();
        let weak = Arc::downgrade(service);
        let leader = weak.clone();
        service.runtime.spawn(lessor::run(move || leader.upgrade(), service.view.clone(), work));
        service.runtime.spawn(space::run(weak.clone()));
        service.runtime.spawn(quota::run(weak.clone(), service.view.clone()));
        service.runtime.spawn(snapshots::run(weak.clone(), service.options.retention));
        service.runtime.spawn(feature_level::run(weak.clone(), service.view.clone()));
        service.runtime.spawn(cards::run(weak.clone(), service.view.clone()));
        if let Some(kept) = service.options.kept_history {
            service.runtime.spawn(compactor::run(weak.clone(), kept, service.view.clone()));
        }
        #[cfg(not(feature = "simulation"))]
        if let Some(archive) = &service.options.archive {
            let interval = archive.check_interval;
            service.runtime.spawn(archive_check::run(weak.clone(), interval, service.view.clone()));
        }
        integrity::start(service);
        service.runtime.spawn(promotion::run(weak.clone(), service.candidacy.watch()));
        service.runtime.spawn(joining::run(weak, service.transport.clone(), service.view.clone()));
        service.runtime.spawn(joint::run(service.raft.clone(), service.view.clone()));
        service.runtime.spawn(peers::run(service.transport.clone(), service.view.clone()));
    }
}

/// The desk of an archivist of this node, who keeps nothing of it open.
pub(super) fn desk(service: &Arc<Service>, options: ArchiveConfig) -> Desk {
    let weak = Arc::downgrade(service);
    let parts = move || {
        let service = weak.upgrade()?;
        Some(Parts {
            node_id: service.data.node_id(),
            cluster_id: service.data.belonging().map(|it| it.cluster_id.to_string()),
            log: service.log.clone(),
            store: service.store.clone(),
            space: Arc::clone(&service.space),
            read_index: service.read_index.clone(),
            runtime: service.runtime.clone(),
        })
    };
    Desk {
        node_id: service.data.node_id(),
        options,
        progress: Arc::clone(&service.archivist),
        moments: service.moments.clone(),
        view: service.view.clone(),
        node: Box::new(parts),
    }
}
