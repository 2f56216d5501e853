//! The simulated nodes: their data directories, starts, stops and crashes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use kvorum::node::replica::{Addrs, Replica, start_replica};
use kvorum::openraft_network::PeerHttpClient;
use kvorum::service::{Caller, Credentials, Service};
use kvorum::simulation::Scope;
use kvorum::store::FatalHook;
use kvorum::store::data_dir::DataDir;
use kvorum_config::{Config, PeerEncoding};
use kvorum_core::NodeId;
use kvorum_core::command::FEATURE_LEVEL;
use kvorum_core::error::Error;
use kvorum_core::metrics::Counter;
use kvorum_torture::history::Operation;
use kvorum_torture::record::Clock;
use openraft::async_runtime::watch::WatchReceiver as _;
use rocksdb::disk::Crash;
use tokio::task::{JoinHandle, yield_now};

use crate::operator::Requests;
use crate::peer::PeerServices;
use crate::plan::{Canary, Plan};
use crate::{net, trace};

/// The operator's auth token.
const OPERATOR_TOKEN: &str = "operator";
/// Log size that triggers a snapshot in a random run. It is small, so that the liveness phase can exceed it.
pub(crate) const SNAPSHOT_LOG_BYTES: u64 = 64 << 10;
/// Scheduler yields after a crash, to let the node's remaining tasks be dropped.
const DROP_YIELDS: usize = 50;

/// One incarnation of a node, from start to stop or crash.
struct Incarnation {
    scope: Scope,
    core: Arc<Replica>,
}

/// A node, running or not.
#[derive(Default)]
struct Slot {
    incarnation: Option<Incarnation>,
    /// Whether a task has claimed the node in order to start or stop it.
    is_claimed: bool,
    /// Whether a disk failure was injected into this incarnation.
    may_fail: bool,
}

/// All nodes of a run.
pub(crate) struct Cluster {
    root: PathBuf,
    /// Whether authentication is enabled.
    pub(crate) auth_enabled: bool,
    has_secret: bool,
    configs: BTreeMap<NodeId, Config>,
    slots: RefCell<BTreeMap<NodeId, Slot>>,
    /// The nodes that run the next release. Every graceful stop upgrades the node.
    upgraded: RefCell<BTreeSet<NodeId>>,
    /// Held during a membership change or a wipe.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
    pub(crate) requests: Requests,
    /// The clock of the history.
    pub(crate) clock: Clock,
    /// The compactions that no client of the workload has sent.
    pub(crate) compactions: RefCell<Vec<Operation>>,
    /// Each incarnation's counters of deferred commits and of deferred appends.
    pub(crate) deferrals: RefCell<Vec<[Arc<Counter>; 2]>>,
    /// Invariant violations seen so far.
    problems: RefCell<Vec<String>>,
}

impl Cluster {
    pub(crate) fn new(plan: &Plan, root: &Path) -> Rc<Self> {
        let configs = (1..=plan.nodes()).map(|id| (id, config(plan, root, id))).collect::<BTreeMap<_, _>>();
        let slots = configs.keys().map(|id| (*id, Slot::default())).collect();
        Rc::new(Self {
            root: root.to_owned(),
            auth_enabled: plan.auth_enabled,
            has_secret: plan.has_secret,
            configs,
            slots: RefCell::new(slots),
            upgraded: RefCell::default(),
            membership_lock: tokio::sync::Mutex::default(),
            requests: Requests::default(),
            clock: Clock::new(),
            compactions: RefCell::default(),
            deferrals: RefCell::default(),
            problems: RefCell::default(),
        })
    }

    /// Records a compaction that is about to be sent to `node`.
    pub(crate) fn announce_compaction(&self, node: NodeId, revision: i64) {
        self.compactions.borrow_mut().push(Operation::unobserved_compaction(
            node,
            self.clock.now(),
            revision,
        ));
    }

    pub(crate) fn report_problem(&self, message: String) {
        trace::record(|| format!("PROBLEM: {message}"));
        self.problems.borrow_mut().push(message);
    }

    pub(crate) fn take_problems(&self) -> Vec<String> {
        self.problems.take()
    }

    pub(crate) fn all(&self) -> Vec<NodeId> {
        self.configs.keys().copied().collect()
    }

    pub(crate) fn dir(&self, id: NodeId) -> PathBuf {
        self.root.join(id.to_string())
    }

    /// Returns the nodes that are running and unclaimed.
    pub(crate) fn running(&self) -> Vec<NodeId> {
        let slots = self.slots.borrow();
        slots
            .iter()
            .filter(|(_, slot)| slot.incarnation.is_some() && !slot.is_claimed)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns a node's service and the scope of its current incarnation's API threads.
    pub(crate) fn service(&self, id: NodeId) -> Option<(Scope, Arc<Service>)> {
        let slots = self.slots.borrow();
        let incarnation = slots.get(&id)?.incarnation.as_ref()?;
        Some((incarnation.scope.api(), incarnation.core.service.clone()))
    }

    pub(crate) fn core(&self, id: NodeId) -> Option<Arc<Replica>> {
        let slots = self.slots.borrow();
        Some(Arc::clone(&slots.get(&id)?.incarnation.as_ref()?.core))
    }

    /// Returns credentials with all permissions.
    pub(crate) fn operator(&self) -> Credentials {
        let token = (self.auth_enabled || self.has_secret).then(|| OPERATOR_TOKEN.to_owned());
        Credentials { token, ..Credentials::default() }
    }

    /// Returns a node that considers itself the leader.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.running()
            .into_iter()
            .find(|id| self.service(*id).is_some_and(|(_, service)| service.is_leader()))
    }

    /// Returns the running members according to the leader, or all running nodes if there is no leader.
    pub(crate) fn serving(&self) -> Vec<NodeId> {
        let mut nodes = self.running();
        if let Some(leader) = self.leader().and_then(|leader| self.core(leader)) {
            let metrics = leader.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.membership();
            nodes.retain(|node| members.get_node(node).is_some());
        }
        nodes
    }

    /// Claims a node exclusively, whether or not it is running. Returns false if it is already claimed.
    pub(crate) fn try_claim(&self, id: NodeId) -> bool {
        let mut slots = self.slots.borrow_mut();
        slots.get_mut(&id).is_some_and(|slot| !std::mem::replace(&mut slot.is_claimed, true))
    }

    pub(crate) fn release(&self, id: NodeId) {
        if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
            slot.is_claimed = false;
        }
    }

    /// Starts a node that is not running.
    pub(crate) async fn start(&self, id: NodeId) {
        let Some(mut config) = self.configs.get(&id).cloned() else { return };
        config.feature_level = self.max_feature_level(id);
        trace::record(|| format!("{id} starts"));
        let scope = Scope::new(id);
        let addrs = Addrs {
            advertise: net::addr(id),
            http: SocketAddr::from((Ipv4Addr::LOCALHOST, 8000)),
            grpc: None,
        };
        let (hook, handle) = (fatal(&scope), scope.handle());
        let starting = scope.handle().spawn(async move {
            let data = DataDir::open(&config.data_dir, config.id).map_err(|error| error.to_string())?;
            start_replica(&config, Arc::new(data), addrs, PeerHttpClient::default(), hook, handle)
                .await
                .map_err(|error| error.to_string())
        });
        match starting.await {
            Ok(Ok(core)) => {
                core.service.set_operator_token(OPERATOR_TOKEN.to_owned());
                let services = PeerServices {
                    inbound: core.inbound.clone(),
                    service: core.service.clone(),
                    has_secret: self.has_secret,
                };
                net::join(id, scope.api().handle(), services);
                self.deferrals.borrow_mut().push(core.consensus.deferrals());
                let incarnation = Incarnation { scope, core: Arc::new(core) };
                if let Some(slot) = self.slots.borrow_mut().get_mut(&id) {
                    slot.incarnation = Some(incarnation);
                    slot.may_fail = false;
                }
            }
            Ok(Err(error)) => {
                scope.end();
                self.report_problem(format!("node {id} failed to start: {error}"));
            }
            Err(error) => {
                scope.end();
                self.report_problem(format!("node {id} failed to start: {error}"));
            }
        }
    }

    /// Kills a node immediately. `crash` determines what survives on disk.
    pub(crate) async fn crash(&self, id: NodeId, crash: Crash) {
        let incarnation = self.slots.borrow_mut().get_mut(&id).and_then(|slot| slot.incarnation.take());
        let Some(Incarnation { scope, core }) = incarnation else { return };
        trace::record(|| format!("{id} crashes: {crash:?}"));
        scope.end();
        rocksdb::disk::crash(&self.dir(id), crash);
        net::leave(id);
        drop(core);
        for _ in 0..DROP_YIELDS {
            yield_now().await;
        }
    }

    /// Returns whether `id` is a voter and the other voters form a quorum, according to the leader.
    pub(crate) fn can_spare(&self, id: NodeId) -> bool {
        let Some(leader) = self.leader().and_then(|leader| self.core(leader)) else { return false };
        let metrics = leader.raft.metrics();
        let metrics = metrics.borrow_watched();
        match metrics.membership_config.membership().get_joint_config().as_slice() {
            [voters] => voters.len() > 2 && voters.contains(&id),
            _ => false,
        }
    }

    /// Returns the nodes that are not voters according to `node`.
    pub(crate) fn non_voters(&self, node: NodeId) -> BTreeSet<NodeId> {
        let voters = self
            .core(node)
            .map(|core| core.raft.metrics().borrow_watched().membership_config.voter_ids().collect());
        &BTreeSet::from_iter(self.all()) - &voters.unwrap_or_default()
    }

    /// Kills a node and removes its data directory.
    pub(crate) async fn wipe(&self, id: NodeId) {
        self.crash(id, Crash::Machine).await;
        if let Err(error) = std::fs::remove_dir_all(self.dir(id)) {
            self.report_problem(format!("failed to remove the data directory of node {id}: {error}"));
        }
    }

    /// Returns whether a wiped node has regained every entry that it once acknowledged.
    pub(crate) fn has_caught_up(&self, id: NodeId) -> bool {
        let identity = std::fs::read_to_string(self.dir(id).join("IDENTITY")).unwrap_or_default();
        let identity: serde_json::Value = serde_json::from_str(&identity).unwrap_or_default();
        identity["cluster_id"].is_string() && identity["vote_after"].is_null()
    }

    /// Returns the highest feature level that a node supports.
    pub(crate) fn max_feature_level(&self, id: NodeId) -> u8 {
        FEATURE_LEVEL + u8::from(self.upgraded.borrow().contains(&id))
    }

    /// Upgrades the nodes that the leader does not admit because of their feature level, as its error advises.
    pub(crate) async fn upgrade_rejected_nodes(&self) {
        for id in self.running() {
            let is_rejected = self.leader().and_then(|leader| self.core(leader)).is_some_and(|leader| {
                let membership = leader.raft.metrics().borrow_watched().membership_config.clone();
                membership.membership().get_node(&id).is_none()
                    && self.max_feature_level(id) < leader.state_machine.mvcc().feature_level()
            });
            if is_rejected && self.try_claim(id) {
                self.stop(id).await;
                self.start(id).await;
                self.release(id);
            }
        }
    }

    /// Shuts a node down gracefully.
    pub(crate) async fn stop(&self, id: NodeId) {
        let Some(core) = self.core(id) else { return };
        let Some((scope, _)) = self.service(id) else { return };
        trace::record(|| format!("{id} stops"));
        let stopping = scope.handle().spawn(async move {
            let _ = tokio::time::timeout(Duration::from_secs(3), core.members.resign()).await;
            core.inbound.close();
            core.service.cancel_watches().await;
            let _ = core.raft.shutdown().await;
            core.state_machine.flush().and(core.log.close().await).map_err(|error| error.to_string())
        });
        let problem = match tokio::time::timeout(Duration::from_secs(30), stopping).await {
            Ok(Ok(stopped)) => stopped.err().filter(|_| !self.may_fail(id)),
            Ok(Err(error)) => Some(error.to_string()).filter(|_| !scope.is_over()),
            Err(_) => Some("timed out".to_owned()),
        };
        if let Some(problem) = problem {
            self.report_problem(format!("node {id} failed to shut down cleanly: {problem}"));
        }
        self.crash(id, Crash::Process).await;
        self.upgraded.borrow_mut().insert(id);
    }

    /// Makes the next sync on a node's disk fail.
    pub(crate) fn fail_next_sync(&self, id: NodeId) {
        if rocksdb::disk::fail_next_sync(&self.dir(id))
            && let Some(slot) = self.slots.borrow_mut().get_mut(&id)
        {
            trace::record(|| format!("{id} will fail its next sync"));
            slot.may_fail = true;
        }
    }

    fn may_fail(&self, id: NodeId) -> bool {
        self.slots.borrow().get(&id).is_some_and(|slot| slot.may_fail)
    }

    /// Supervises the nodes like the server's `main`: a node whose log store or Raft core has failed exits,
    /// and is restarted after a delay.
    pub(crate) fn supervise(self: &Rc<Self>) -> JoinHandle<()> {
        let this = Rc::clone(self);
        tokio::task::spawn_local(async move {
            loop {
                tokio::time::sleep(Duration::from_millis(200)).await;
                for id in this.running() {
                    // Another task may have claimed this node while a previous one was restarting.
                    if !this.running().contains(&id) {
                        continue;
                    }
                    let Some((core, (scope, _))) = this.core(id).zip(this.service(id)) else { continue };
                    let stopped = core.raft.metrics().borrow_watched().running_state.clone().err();
                    // Report corruption only once, because the condition persists.
                    let corruption =
                        core.integrity.corruption().filter(|_| this.problems.borrow().is_empty());
                    drop(core);
                    if let Some(corruption) = corruption {
                        this.report_problem(format!("node {id} reports corruption: {corruption}"));
                    }
                    if !scope.is_over() && stopped.is_none() {
                        continue;
                    }
                    if !this.may_fail(id) {
                        let reason = stopped
                            .map_or_else(|| "its log store failed".to_owned(), |fatal| fatal.to_string());
                        this.report_problem(format!("node {id} stopped unexpectedly: {reason}"));
                    }
                    if this.try_claim(id) {
                        this.crash(id, Crash::Machine).await;
                        tokio::time::sleep(Duration::from_millis(500)).await;
                        this.start(id).await;
                        this.release(id);
                    }
                }
            }
        })
    }
}

impl fmt::Display for Cluster {
    /// Describes each node's progress.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all().into_iter().try_for_each(|node| match self.core(node) {
            None => write!(f, "{node} is down; "),
            Some(core) => write!(f, "{node}: {}; ", *core.raft.metrics().borrow_watched()),
        })
    }
}

/// Runs `request` on `node` as the operator.
pub(crate) async fn call<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
    cluster: &Cluster,
    node: NodeId,
    request: impl FnOnce(Caller) -> F,
) -> io::Result<T> {
    let (scope, service) = cluster.service(node).ok_or_else(|| io::Error::other("the node is down"))?;
    scope
        .handle()
        .spawn(request(Arc::clone(&service).caller(cluster.operator())))
        .await?
        .map_err(io::Error::other)
}

/// Returns a hook that stands in for the process exit in production: it ends all tasks of the node.
fn fatal(scope: &Scope) -> FatalHook {
    let scope = scope.clone();
    Arc::new(move |error| {
        trace::record(|| format!("the log store failed: {error}"));
        scope.end();
    })
}

fn config(plan: &Plan, root: &Path, id: NodeId) -> Config {
    let mut config = Config::with_defaults(id, root.join(id.to_string()));
    // The simulated hosts have no real addresses to resolve.
    config.security.insecure = Some(true);
    // The faults fill disks to fixed levels.
    config.storage.disk_reserve_bytes = Some(2 << 30);
    if let Some(priority) = plan.priorities.get(id as usize - 1) {
        config.raft.leader_priority = *priority;
    }
    config.raft.log_grows_with_state = plan.uses_defaults && !plan.short_log;
    if plan.short_log {
        (config.raft.snapshot_log_entries, config.raft.raft_log_entries_to_keep) = (100, 10);
    }
    if plan.uses_defaults {
        return config;
    }
    config.raft.heartbeat_interval = plan.heartbeat;
    config.raft.election_timeout_min = plan.heartbeat * 4;
    config.raft.election_timeout_max = plan.heartbeat * 6;
    config.raft.snapshot_log_entries = plan.snapshot_entries;
    config.raft.raft_log_entries_to_keep = plan.keep_entries;
    config.raft.snapshot_log_bytes = SNAPSHOT_LOG_BYTES;
    if plan.canary == Some(Canary::KeepLog) {
        // Snapshots are as frequent, but the limit for a lagging follower is out of reach.
        (config.raft.snapshot_log_entries, config.raft.snapshot_log_bytes) = (10, 1 << 40);
    }
    config.raft.raft_log_bytes_to_keep = 2 * SNAPSHOT_LOG_BYTES;
    config.raft.auto_leader_transfer = plan.canary != Some(Canary::KeepLeading);
    config.security.cluster_secret = plan.has_secret.then(|| OPERATOR_TOKEN.to_owned().into());
    config.storage.raft_log_cache_bytes = plan.log_cache;
    config.limits.request_timeout = plan.request_timeout;
    config.raft.learner_catch_up_timeout = Duration::from_secs(10);
    // The minimum cost.
    config.security.bcrypt_cost = 4;
    config.raft.snapshot_rate_bytes_per_second = std::num::NonZero::new(plan.snapshot_rate);
    // Run hash checks often: no fault may make a node consider itself corrupt.
    config.storage.corrupt_check_interval = Some(Duration::from_secs(2));
    config.storage.scrub_interval = None;
    if plan.is_json {
        config.raft.peer_encoding = PeerEncoding::Json;
    }
    config
}
