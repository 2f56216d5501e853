//! A single run, from seed to verdict.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum::simulation::Scope;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_mvcc::{ResponseBudget, ScanBudget};
use kvorum_torture::check::check;
use kvorum_torture::history::{History, NodeState, Outcome};
use kvorum_torture::rng::SeededRng;
use kvorum_torture::workload::{
    ApiServerOptions, ClientWorkload, Endpoint, Phase, Readers, Recorded, Shared, run_rbac_workload,
    wrongful_denials,
};
use openraft::async_runtime::watch::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

use crate::clients::{DirectClient, record};
use crate::cluster::{Cluster, call};
use crate::nemesis::Nemesis;
use crate::plan::{Canary, Plan};
use crate::users::{User, set_up_auth};
use crate::watcher::Watcher;
use crate::world::{DiskRng, SeededWorld};
use crate::{liveness, net, system, trace, world};

/// Maximum time for the cluster to converge once faults have stopped.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of clients whose permission is repeatedly revoked and granted.
const GUESTS: usize = 2;
/// How long clients keep running into the liveness phase.
const COOLDOWN: Duration = Duration::from_secs(3);

/// The stack size of a main thread.
const STACK_BYTES: usize = 8 << 20;
/// Real-time limit for a run.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);

static PANICS: AtomicU64 = AtomicU64::new(0);

/// The results of a run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) seed: u64,
    /// Hash of the run's trace.
    pub(crate) hash: String,
    pub(crate) steps: u64,
    pub(crate) simulated_ms: u64,
    pub(crate) operations: u64,
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    pub(crate) failed: u64,
    pub(crate) deferred_commits: u64,
    pub(crate) deferred_appends: u64,
    pub(crate) revision: i64,
    pub(crate) problems: Vec<String>,
}

/// A temporary directory, on a tmpfs if possible, that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> std::io::Result<Self> {
        let memory = Path::new("/dev/shm");
        let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        let path = parent.join(format!("kvorum-simulation-{}", std::process::id()));
        // An earlier process with the same pid may have left it behind.
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir(&path)?;
        Ok(Self(path))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Runs the random workload and faults of a seed.
pub(crate) fn run(seed: u64, canary: Option<Canary>) -> std::io::Result<Report> {
    run_plan(Plan::generate(seed, canary), simulate)
}

/// Sets up the simulated world of `plan`, and runs `script` on its cluster, whose nodes are not started yet.
/// Only one run per process is possible, because it takes over the process's clock and random numbers.
///
/// The run gets a fresh thread, whose thread-local RNGs are not yet seeded, so earlier activity of the
/// process cannot affect it.
pub(crate) fn run_plan<T: Send + 'static>(
    mut plan: Plan,
    script: impl AsyncFnOnce(&mut Plan, &Rc<Cluster>) -> T + Send + 'static,
) -> std::io::Result<T> {
    let thread = std::thread::Builder::new().name("run".to_owned()).stack_size(STACK_BYTES);
    let run = thread.spawn(move || {
        let dir = TempDir::new()?;
        install_watchdog()?;
        system::begin(plan.seed);
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
        Ok(LocalSet::new().block_on(&runtime, async {
            let cluster = set_up(&mut plan, &dir.0);
            let result = script(&mut plan, &cluster).await;
            for node in cluster.all() {
                cluster.crash(node, rocksdb::disk::Crash::Process).await;
            }
            net::end();
            result
        }))
    })?;
    run.join().map_err(|_| std::io::Error::other("the run panicked"))?
}

/// Installs a panic counter, and a watchdog that exits the process if the run hangs.
fn install_watchdog() -> std::io::Result<()> {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        print(panic);
    }));
    std::thread::Builder::new().name("watchdog".to_owned()).spawn(|| {
        std::thread::sleep(RUN_TIMEOUT);
        eprintln!("the run timed out");
        std::process::exit(71);
    })?;
    Ok(())
}

fn set_up(plan: &mut Plan, root: &Path) -> Rc<Cluster> {
    trace::record(|| format!("{plan:?}"));
    rocksdb::disk::begin(DiskRng { rng: plan.rng.fork(), flush_percent: plan.flush_percent });
    if plan.canary == Some(Canary::IgnoreFsync) {
        rocksdb::disk::ignore_syncs();
    }
    net::begin(plan.rng.fork(), plan.latency_us, plan.resets_per_10k);
    kvorum::simulation::install(Rc::new(SeededWorld::new(plan)));
    // Task steps advance the clock, so keep one task running even when all nodes are down.
    Scope::new(0).handle().spawn(async {
        loop {
            sleep(Duration::from_millis(10)).await;
        }
    });
    Cluster::new(plan, root)
}

async fn simulate(plan: &mut Plan, cluster: &Rc<Cluster>) -> Report {
    let watcher = Watcher::new(Rc::clone(cluster), plan.rng.fork());
    watcher.readers.set(plan.readers);
    let (mut recorded, mut final_states) = (Recorded::default(), Vec::new());
    if plan.has_secret {
        net::model_pools(3);
    }
    if bootstrap(plan, cluster).await && (!plan.auth_enabled || set_up_auth(cluster).await) {
        for id in (plan.voters + 1..=plan.nodes()).filter(|_| plan.has_standby) {
            let added =
                call(cluster, 1, async move |caller| caller.add_learner(id, net::addr(id)).await).await;
            trace::record(|| format!("adding the standby {id}: {added:?}"));
        }
        liveness::prepare(cluster).await;
        let supervisor = cluster.supervise();
        let watching = tokio::task::spawn_local(Rc::clone(&watcher).run());
        recorded = nemesis_task(plan, cluster, &watcher).await;
        match wait_for_convergence(cluster).await {
            Some(members) => final_states = states(cluster, &members),
            None => cluster.report_problem(format!("the cluster did not converge: {cluster}")),
        }
        let last = final_states.first().map_or(0, |state| state.revision);
        if !watcher.wait_for_revision(last).await {
            cluster
                .report_problem(format!("the watcher reached revision {}, expected {last}", watcher.seen()));
        }
        supervisor.abort();
        watching.abort();
    } else {
        cluster.report_problem("cluster bootstrap failed".to_owned());
    }
    recorded.watches.push(watcher.log());
    recorded.operations.extend(cluster.compactions.take());
    let mut problems = cluster.take_problems();
    problems.append(&mut recorded.violations);
    problems.extend(wrongful_denials(&recorded.operations));
    let history = recorded.into_history(final_states);
    if !history.final_states.is_empty() {
        problems.extend(check(&history).problems.iter().map(ToString::to_string));
    }
    let panics = PANICS.load(Ordering::Relaxed);
    if panics > 0 {
        problems.push(format!("{panics} panics occurred"));
    }
    summarize(plan.seed, cluster, &history, problems)
}

fn summarize(seed: u64, cluster: &Cluster, history: &History, problems: Vec<String>) -> Report {
    let (hash, steps) = trace::summary();
    let count = |wanted: fn(&Outcome) -> bool| {
        history.operations.iter().filter(|operation| wanted(&operation.outcome)).count() as u64
    };
    Report {
        seed,
        hash: format!("{hash:016x}"),
        steps,
        simulated_ms: system::now() / 1_000_000,
        operations: history.operations.len() as u64,
        acknowledged: count(|outcome| !matches!(outcome, Outcome::Unknown { .. } | Outcome::Failed { .. })),
        unknown: count(|outcome| matches!(outcome, Outcome::Unknown { .. })),
        failed: count(|outcome| matches!(outcome, Outcome::Failed { .. })),
        deferred_commits: cluster.deferrals.borrow().iter().map(|[commits, _]| commits.get()).sum(),
        deferred_appends: cluster.deferrals.borrow().iter().map(|[_, appends]| appends.get()).sum(),
        revision: history.final_states.first().map_or(0, |state| state.revision),
        problems,
    }
}

/// Starts all nodes and bootstraps a cluster of the voters.
pub(crate) async fn bootstrap(plan: &Plan, cluster: &Rc<Cluster>) -> bool {
    for node in cluster.all() {
        cluster.start(node).await;
    }
    let members: Vec<_> = (1..=plan.voters).map(|node| (node, net::addr(node))).collect();
    for _ in 0..20 {
        let Some((scope, service)) = cluster.service(1) else { return false };
        let members = members.clone();
        let operator = service.caller(cluster.operator());
        let init_task = scope.handle().spawn(async move { operator.init(members).await });
        match timeout(Duration::from_secs(10), init_task).await {
            Ok(Ok(Ok(()) | Err(Error::Conflict { .. }))) => return true,
            result => trace::record(|| format!("bootstrap: {result:?}")),
        }
        sleep(Duration::from_millis(200)).await;
    }
    false
}

/// Runs the workload during fault injection, and then the liveness phase.
async fn nemesis_task(plan: &mut Plan, cluster: &Rc<Cluster>, watcher: &Rc<Watcher>) -> Recorded {
    let endpoints =
        cluster.all().into_iter().map(|node| Endpoint { node, http: String::new(), grpc: String::new() });
    let (_endpoints, endpoints_rx) = tokio::sync::watch::channel(endpoints.collect::<Arc<[_]>>());
    let (phase, phase_rx) = tokio::sync::watch::channel(Phase::Work);
    let mut shared = Shared::new(cluster.clock, plan.request_timeout, endpoints_rx, phase_rx);
    (shared.watched_revisions, shared.readers) = (vec![Arc::clone(&watcher.seen)], plan.readers);
    let shared = Arc::new(shared);
    let think_time = Duration::from_millis(plan.think_ms);
    let workload =
        Rc::new(ClientWorkload::new(Arc::clone(&shared), plan.registers, plan.weights.clone(), think_time));
    let mut recorded = Recorded { bank_total: workload.bank_total(), ..Recorded::default() };

    let mut clients = Vec::new();
    for number in 0..plan.clients + plan.lockers {
        let (workload, rng) = (Rc::clone(&workload), plan.rng.fork());
        let wire = DirectClient::new(Rc::clone(cluster), User::Worker);
        let takes_locks = number >= plan.clients;
        clients.push(tokio::task::spawn_local(async move {
            if takes_locks {
                workload.run_lock_client(rng, wire).await
            } else {
                workload.run_client(rng, wire).await
            }
        }));
    }
    let (api_servers, compaction_interval) = plan.api_servers;
    for number in 1..=api_servers {
        let (workload, rng) = (Rc::clone(&workload), SeededRng::new(plan.seed ^ (number << 62)));
        let wire = DirectClient::new(Rc::clone(cluster), User::Operator);
        let options = ApiServerOptions { compaction_interval, has_large_objects: false };
        clients
            .push(tokio::task::spawn_local(async move { workload.run_api_server(rng, wire, options).await }));
    }
    if plan.auth_enabled {
        let guests = (0..GUESTS).map(|_| DirectClient::new(Rc::clone(cluster), User::Guest)).collect();
        let host = DirectClient::new(Rc::clone(cluster), User::Operator);
        let guest_workload = run_rbac_workload(Arc::clone(&shared), plan.rng.fork(), guests, host, None);
        clients.push(tokio::task::spawn_local(guest_workload));
    }
    let until = Duration::from_nanos(system::now()) + plan.duration;
    let mut nemeses = Vec::new();
    for _ in 0..plan.nemeses {
        let nemesis = Nemesis {
            cluster: Rc::clone(cluster),
            watcher: Rc::clone(watcher),
            rng: plan.rng.fork(),
            plan: plan.clone(),
        };
        nemeses.push(tokio::task::spawn_local(nemesis.run(until)));
    }
    for nemesis_task in nemeses {
        if let Err(error) = nemesis_task.await {
            cluster.report_problem(format!("a nemesis task failed: {error}"));
        }
    }
    // The nemeses return immediately if the plan has no faults.
    sleep(until.saturating_sub(Duration::from_nanos(system::now()))).await;
    // Its preferred nodes may stay cut off.
    watcher.readers.set(Readers::ALL);
    tokio::join!(liveness::run(cluster, watcher, plan.rng.fork()), async {
        sleep(COOLDOWN).await;
        phase.send_replace(Phase::Halt);
    });
    heal(cluster).await;
    liveness::check_promotions(cluster, watcher).await;
    for client in clients {
        match client.await {
            Ok(done) => recorded.merge(done),
            Err(error) => cluster.report_problem(format!("a client task failed: {error}")),
        }
    }
    recorded
}

/// Clears all faults.
async fn heal(cluster: &Rc<Cluster>) {
    trace::record(|| "healing all faults".to_owned());
    net::heal();
    for node in cluster.all() {
        world::slow_disk(node, Duration::ZERO);
        if let Some((scope, _)) = cluster.service(node) {
            scope.resume();
        }
    }
    sleep(Duration::from_secs(1)).await;
}

/// Waits until there is a leader and all members have applied its whole log. Returns the members, or `None`
/// on timeout.
async fn wait_for_convergence(cluster: &Rc<Cluster>) -> Option<BTreeSet<NodeId>> {
    let started = system::now();
    while u128::from(system::now() - started) < CONVERGENCE_TIMEOUT.as_nanos() {
        sleep(Duration::from_millis(100)).await;
        let Some(leader) = cluster.leader().and_then(|leader| cluster.core(leader)) else { continue };
        if leader.state_machine.leases().get(liveness::LONG_LEASE).is_some() {
            let _ = leader.service.caller(cluster.operator()).lease_revoke(liveness::LONG_LEASE).await;
        }
        // Check leases first: once all have expired, nothing more is written.
        if leader
            .service
            .caller(cluster.operator())
            .leases(kvorum::service::Consistency::Linearizable)
            .await
            .map_or(true, |leases| !leases.ids.is_empty())
        {
            continue;
        }
        let (members, last) = {
            let metrics = leader.raft.metrics();
            let metrics = metrics.borrow_watched();
            let members: BTreeSet<NodeId> =
                metrics.membership_config.membership().nodes().map(|(id, _)| *id).collect();
            (members, metrics.last_log_index)
        };
        let has_applied_all = |node: &NodeId| {
            cluster
                .core(*node)
                .is_some_and(|core| core.state_machine.applied_log_id().map(|id| id.index) == last)
        };
        if members.iter().all(has_applied_all) {
            return Some(members);
        }
    }
    None
}

/// Returns the final states of the converged members.
fn states(cluster: &Rc<Cluster>, members: &BTreeSet<NodeId>) -> Vec<NodeState> {
    let mut states = Vec::new();
    let mut levels = BTreeSet::new();
    for node in members {
        let Some(core) = cluster.core(*node) else { continue };
        let level = core.state_machine.mvcc().feature_level();
        if level > cluster.max_feature_level(*node) {
            cluster
                .report_problem(format!("node {node} does not support the cluster's feature level {level}"));
        }
        levels.insert(level);
        let read = core.state_machine.mvcc().read(
            &RangeRequest::new(KeyRange::all()),
            &mut ResponseBudget::new(usize::MAX),
            &ScanBudget::unlimited(),
        );
        let Ok((_, found)) = read else {
            cluster.report_problem(format!("failed to read the state of node {node}"));
            continue;
        };
        let (revision, hash) = core.state_machine.mvcc().state_hash();
        states.push(NodeState {
            node: *node,
            revision,
            applied_index: core.state_machine.applied_log_id().map_or(0, |id| id.index),
            state_hash: format!("{hash:016x}"),
            records: found
                .items
                .iter()
                .map(|item| (String::from_utf8_lossy(&item.key).into_owned(), record(&item.record)))
                .collect(),
        });
    }
    if levels.len() > 1 {
        cluster.report_problem(format!("members disagree on the feature level: {levels:?}"));
    }
    states
}
