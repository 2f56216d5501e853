//! The start of a service: its parts are put together, and its background tasks begin.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use super::SignedTokens;
use super::backups::Backups;
use super::consensus::Consensus;
use super::counters::RequestCounters;
use super::handle::Service;
use super::heat::Heat;
use super::leases::Leases;
use super::load::Load;
use super::local::LocalNode;
use super::members::Members;
use super::passwords::Passwords;
use super::upkeep::Upkeep;
use crate::inflight::InflightBytes;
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
        let backups = Backups::start(&members);
        let upkeep = Upkeep::start(&members, Arc::clone(&backups.archivist), watch.clone());
        Arc::new(Self {
            node,
            signed_tokens,
            visits,
            inflight,
            consensus,
            members,
            leases,
            upkeep,
            backups,
            watch,
            load,
            heat: Heat::new(tokio::time::Instant::now()),
            passwords,
            operator_token: OnceLock::new(),
            counters,
            started: Instant::now(),
            more_figures: OnceLock::new(),
            certificate_days: OnceLock::new(),
        })
    }
}
