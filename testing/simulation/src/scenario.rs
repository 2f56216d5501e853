//! Scripted scenarios: one round-trip time, one fsync time and one fault, on nodes with default settings.
//!
//! A scenario reports what the clients saw, in simulated time. `tests/scenarios.rs` asserts on that.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::mem::discriminant;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use kvorum::Vote;
use kvorum::service::{Caller, Connectivity, Consistency};
use kvorum::simulation::Scope;
use kvorum_core::NodeId;
use kvorum_core::command::Command;
use kvorum_core::error::Error;
use openraft::async_runtime::watch::WatchReceiver as _;
use rocksdb::disk::Crash;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, call};
use crate::lapsing_clients::{self, Lapsed};
use crate::net::links;
use crate::plan::Plan;
use crate::run::{bootstrap, run_plan};
use crate::steady_writer::{SteadyWriter, Written};
use crate::{net, trace, world};

/// How long the cluster idles before the fault. Connections that only the bootstrap used are closed by then.
const IDLE_TIME: Duration = Duration::from_secs(35);
/// How long the clients run before the fault, unless the cluster is idle.
const WARM_UP: Duration = Duration::from_secs(3);
/// At the fault, the lapsing leases have almost any age. None has expired yet, and the next tick is nearly due, so
/// many renewals are not logged.
const LAPSING_LEAD: Duration = Duration::from_millis(6_350);
/// How long the clients run after the fault has started.
const FAULT_TIME: Duration = Duration::from_secs(20);
/// Time after the fault from which latency is measured.
const RECOVERY_TIME: Duration = Duration::from_secs(5);
/// Much longer than a put takes unless it is held up.
const SLOW_PUT: Duration = Duration::from_millis(100);
/// How long a node that is restarted stays down.
const OUTAGE: Duration = Duration::from_secs(2);
/// Default TTL of the clients' leases, in seconds.
const LEASE_TTL: i64 = 10;
/// Amount of data that a follower misses before [`Fault::ThinLink`].
const BACKLOG_MEGABYTES: usize = 6;

/// A fault, which lasts until the scenario ends unless stated otherwise. Times are in milliseconds.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    #[default]
    None,
    /// The leader's process is killed.
    KillLeader,
    /// Likewise, after a follower has missed this many entries.
    KillLeaderAheadOfFollower(u64),
    /// This many leaders are each killed after this long, and started again at once.
    KillLeaders(usize, u64),
    /// The leader shuts down gracefully.
    StopLeader,
    /// The operator removes the leader from the cluster.
    RemoveLeader,
    /// The operator switches over to the learners, and repeats the request until it succeeds.
    Switchover,
    /// Likewise, but the operator's connection breaks after this long, and the request is not repeated.
    AbandonedSwitchover(u64),
    /// The operator asks for a leadership transfer to this node, or to any.
    Transfer(Option<NodeId>),
    /// The operator asks for a transfer again and again, this long after the previous one.
    RepeatedTransfers(u64),
    /// Raft itself is told to transfer leadership to this node, without the leader's checks.
    UncheckedTransfer(NodeId),
    /// A follower's process is killed, and then leadership is transferred.
    KillFollowerThenTransfer,
    /// A follower's process is killed, and then one heartbeat to the other follower is lost.
    KillFollowerThenLoseHeartbeat,
    /// The followers are restarted one by one. Each must become ready again.
    RestartFollowers,
    /// Likewise, and then the leader's process is killed.
    RestartFollowersThenKillLeader,
    /// A follower's process is killed, and started again after this long.
    FollowerDowntime(u64),
    /// Each fsync takes this long on the leader.
    LeaderFsync(u64),
    /// Each fsync takes this long on the leader, and on the follower with the highest id.
    TwoNodesFsync(u64),
    /// Each fsync takes this long on the follower with the highest id.
    FollowerFsync(u64),
    /// Each fsync takes this long on all followers.
    FollowersFsync(u64),
    /// Each fsync takes this long on all nodes.
    AllFsync(u64),
    /// One fsync takes this long on the leader, every three seconds.
    LeaderFsyncStalls(u64),
    /// Applying each entry takes this long on all followers.
    FollowersApply(u64),
    /// Likewise on the follower with the highest id.
    FollowerApply(u64),
    /// Likewise, after that follower was down for ten seconds. Another follower's process is killed at its return.
    ReturningFollowerApply(u64),
    /// Another program nearly fills the disk that holds the log of this node.
    LowDisk(NodeId),
    /// This node can open connections, but accept none.
    BlockPort(NodeId),
    /// Likewise for the leader.
    BlockLeaderPort,
    /// Likewise, but only for ten seconds.
    BlockLeaderPortBriefly,
    /// The port of this node is blocked, and the leader's process is killed.
    BlockPortAndKillLeader(NodeId),
    /// The leader's port is blocked, and the followers cannot reach each other either.
    BlockLeaderPortAndSplitFollowers,
    /// A follower's disk hangs, and five seconds later the leader's port is blocked.
    HangFollowerThenBlockLeaderPort,
    /// The leader is partitioned from all followers but one, which reaches every node.
    IsolateLeaderExceptOneFollower,
    /// The leader reaches only two followers, and the Raft thread of one of them hangs.
    IsolateLeaderWithHungFollower,
    /// The leader's Raft thread hangs, and so does the disk of the follower with the highest id.
    HangLeaderAndFollowerDisk,
    /// The Raft thread of this node hangs for this long. Node 1 leads.
    HangRaft(NodeId, u64),
    /// The apply of this node hangs for this long.
    HangApply(NodeId, u64),
    /// This node is partitioned from all others.
    Isolate(NodeId),
    /// This node loses power together with the leader, and starts again without it.
    PowerOffLeaderAnd(NodeId),
    /// This many messages in 10,000 are lost with their connection.
    LoseMessages(usize),
    /// Large packets do not reach this node, and a large value is written.
    DropLargePackets(NodeId),
    /// A firewall drops the packets of all open connections.
    DropConnections,
    /// A follower misses [`BACKLOG_MEGABYTES`], and is then reconnected by a link of this many kbit/s.
    ThinLink(u64),
    /// A learner needs a snapshot, over a link that carries four times the write rate. It then breaks regularly.
    FlakyThinLink,
}

/// The conditions of a scenario.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Scenario {
    fault: Fault,
    /// Number of voters; three if absent.
    voters: Option<u64>,
    /// Number of learners. They have the highest ids.
    learners: u64,
    round_trip_ms: u64,
    /// The round trip between voters and learners, if it differs.
    standby_round_trip_ms: Option<u64>,
    fsync_ms: u64,
    /// Whether a new connection takes three round trips, as with a cluster secret, instead of one.
    secret: bool,
    /// Number of log entries that are written first.
    entries: u64,
    /// Size of the value in each of those entries.
    value_bytes: usize,
    /// Whether the clients start only with the fault.
    idle: bool,
    /// Whether a client checks the readiness of the node that led at the fault.
    checks_readiness: bool,
    /// Number of leases that one more client renews one after another, waiting for each response.
    sequential_leases: usize,
    /// Number of leases that one more client renews every second, in concurrent batches.
    bulk_leases: usize,
    /// Whether more clients each renew a lease once, and let it expire. They start [`LAPSING_LEAD`] before the others.
    lapsing_leases: bool,
    /// A client that replaces all others. It starts a second before the fault.
    steady: Option<SteadyWriter>,
    /// The leader priorities of the first nodes.
    priorities: Vec<u8>,
    /// How long the clients run after the fault, if not for [`FAULT_TIME`].
    seconds: Option<u64>,
    /// Nodes that lose power for [`OUTAGE`], and how many milliseconds after the start of the fault.
    power_loss: Option<(Vec<NodeId>, u64)>,
    /// Nodes that are paused repeatedly from the start of the fault. Node 1 leads then.
    pauses: Option<Pauses>,
    /// Followers that are down from before the clients start, and have no clients.
    down: Vec<NodeId>,
    /// Nodes that take longer for one entry, as for a large deletion, and how many milliseconds. It follows the fault by
    /// [`RECOVERY_TIME`].
    apply_stall: Option<(Vec<NodeId>, u64)>,
    /// The TTL of each node's lease in seconds, if not [`LEASE_TTL`].
    lease_ttl: Option<i64>,
}

/// Pauses of whole processes, as by a hypervisor or a CPU limit.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Pauses {
    nodes: Vec<NodeId>,
    /// The length of each pause.
    ms: u64,
    /// The time between two pauses.
    gap_ms: u64,
    count: usize,
}

impl Pauses {
    async fn run(self, cluster: Rc<Cluster>) {
        let mut scopes: Vec<_> =
            self.nodes.iter().filter_map(|node| Some(cluster.service(*node)?.0)).collect();
        for _ in 0..self.count {
            scopes.iter().for_each(Scope::pause);
            sleep(Duration::from_millis(self.ms)).await;
            // They never resume at the same instant, and each is the last in turn.
            scopes.rotate_left(1);
            for scope in &scopes {
                scope.resume();
                sleep(Duration::from_millis(7)).await;
            }
            sleep(Duration::from_millis(self.gap_ms)).await;
        }
    }
}

/// What the clients of the nodes that were followers at the fault have seen.
#[derive(Debug, Serialize)]
pub(crate) struct Observed {
    /// New terms before the fault.
    idle_terms: u64,
    /// New terms since the fault.
    terms: u64,
    /// The winner of the last election.
    leader: Option<NodeId>,
    /// Time from the fault until that election, rounded up to 100 ms.
    last_election_ms: u128,
    /// Why a voter of higher priority does not lead at the end.
    priority_blocker: Option<String>,
    /// Number of acknowledged puts that are missing at the end.
    lost_writes: usize,
    /// The highest replication lag that a node reports at the end.
    lag_seconds: Option<u64>,
    /// The voter sets and the learners at the end; absent unless a voter leads.
    roles: Option<(Vec<BTreeSet<NodeId>>, Vec<NodeId>)>,
    /// The longest time without an acknowledged put at one node.
    write_gap_ms: u128,
    /// Likewise, at the node that led.
    former_leader_write_gap_ms: u128,
    /// The longest time without a successful linearizable read at one node.
    read_gap_ms: u128,
    /// The median latency of the puts that started after the [`RECOVERY_TIME`], at the slowest node.
    put_ms: Option<u128>,
    /// Likewise, at the node that led.
    former_leader_put_ms: Option<u128>,
    /// Number of puts at that node that took longer than [`SLOW_PUT`].
    slow_former_leader_puts: usize,
    /// The median latency of the reads that started after the [`RECOVERY_TIME`].
    read_ms: Option<u128>,
    /// The median latency of the renewals that started then.
    renewal_ms: Option<u128>,
    /// The longest time that a renewal took to fail at the node that led; absent if none did.
    failed_renewal_ms: Option<u128>,
    /// Number of puts that failed, at any node.
    failed_writes: usize,
    /// Number of reads that failed.
    failed_reads: usize,
    /// Number of nodes that have canceled the watches that require a leader.
    canceled_watches: usize,
    /// Time from the fault until the last of them did.
    cancellation_ms: Option<u128>,
    /// Number of nodes that still cancel them at the end.
    leaderless_nodes: usize,
    /// Number of nodes that cancel all watches at the end, because the cluster makes progress without them.
    isolated_nodes: usize,
    /// Number of leases that expired although their clients kept renewing them.
    lost_leases: usize,
    /// Time until all had applied the leader's revision at the fault; absent if one never did.
    catch_up_ms: Option<u128>,
    /// Why the node that led at the fault is not ready at the end; absent if it is.
    former_leader_not_ready: Option<String>,
    /// Time from the fault until that node last passed a readiness check; absent if it never did.
    last_ready_ms: Option<u128>,
    /// Number of nodes whose status reports a stalled disk at the end.
    stalled_disks: usize,
    /// Number of nodes whose status reports that the peer port of the former leader is blocked.
    blocked_port_reports: usize,
    #[serde(flatten)]
    written: Option<Written>,
    #[serde(flatten)]
    lapsed: Option<Lapsed>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Put,
    Read,
    Renew(i64),
}

impl Request {
    fn interval(self) -> Duration {
        Duration::from_millis(match self {
            Self::Put => 50,
            Self::Read => 100,
            Self::Renew(_) => 1_000,
        })
    }

    async fn send(self, caller: Caller, key: String) -> Result<(), Error> {
        match self {
            Self::Put => caller.write(Command::put(key, "value")).await.map(drop),
            Self::Read => caller.get(b"key", None, Consistency::Linearizable).await.map(drop),
            Self::Renew(id) => caller.lease_keep_alive(id).await.map(drop),
        }
    }
}

/// A request that succeeded.
struct Success {
    node: NodeId,
    request: Request,
    /// The key, if it is a put.
    key: String,
    start: Instant,
    end: Instant,
}

/// A request that failed.
struct Failure {
    node: NodeId,
    request: Request,
    latency: Duration,
}

/// Clients that stay with their node, send requests at a fixed rate, and never retry.
#[derive(Clone)]
struct Clients {
    cluster: Rc<Cluster>,
    successes: Rc<RefCell<Vec<Success>>>,
    failures: Rc<RefCell<Vec<Failure>>>,
}

impl Clients {
    fn start(&self, node: NodeId, request: Request) {
        let this = self.clone();
        spawn_local(async move {
            for number in 0_u64.. {
                let (this, key) = (this.clone(), format!("{node}/{number}"));
                spawn_local(async move {
                    let start = Instant::now();
                    if call(&this.cluster, node, |caller| request.send(caller, key.clone())).await.is_ok() {
                        this.successes.borrow_mut().push(Success {
                            node,
                            request,
                            key,
                            start,
                            end: Instant::now(),
                        });
                    } else {
                        this.failures.borrow_mut().push(Failure { node, request, latency: start.elapsed() });
                    }
                });
                sleep(request.interval()).await;
            }
        });
    }

    /// Returns the number of acknowledged puts that the most advanced node lacks.
    fn lost_writes(&self) -> usize {
        let stores = self
            .cluster
            .all()
            .into_iter()
            .filter_map(|node| Some(self.cluster.core(node)?.state_machine.mvcc()));
        let store = stores.max_by_key(|store| store.revision()).expect("a node is running");
        let is_lost = |it: &&Success| {
            it.request == Request::Put
                && !store.get(it.key.as_bytes(), None).is_ok_and(|found| found.record.is_some())
        };
        self.successes.borrow().iter().filter(is_lost).count()
    }

    fn slow_puts(&self, node: NodeId) -> usize {
        let is_slow =
            |it: &&Success| (it.node, it.request) == (node, Request::Put) && it.end - it.start > SLOW_PUT;
        self.successes.borrow().iter().filter(is_slow).count()
    }

    fn slowest_failed_renewal(&self, node: NodeId) -> Option<Duration> {
        let is_renewal = |it: &&Failure| it.node == node && matches!(it.request, Request::Renew(_));
        self.failures.borrow().iter().filter(is_renewal).map(|it| it.latency).max()
    }

    /// Returns the longest time since `begin` in which one of `nodes` completed no `request`.
    fn gap(&self, nodes: &[NodeId], request: Request, begin: Instant) -> Duration {
        let successes = self.successes.borrow();
        let gap_at = |node: &NodeId| {
            let own =
                successes.iter().filter(|it| (it.node, it.request) == (*node, request) && it.end >= begin);
            let ends = own.map(|it| it.end).chain([Instant::now()]);
            ends.scan(begin, |last, end| Some(end - std::mem::replace(last, end))).max()
        };
        nodes.iter().filter_map(gap_at).max().unwrap_or_default()
    }

    /// Returns the highest median latency at one of `nodes`, for requests of this `kind` that started after
    /// `begin`.
    fn latency(&self, nodes: &[NodeId], kind: Request, begin: Instant) -> Option<Duration> {
        let successes = self.successes.borrow();
        let median_at = |node: &NodeId| {
            let own = successes.iter().filter(|it| it.node == *node && it.start >= begin);
            let own = own.filter(|it| discriminant(&it.request) == discriminant(&kind));
            let mut latencies: Vec<_> = own.map(|it| it.end - it.start).collect();
            latencies.sort();
            latencies.get(latencies.len() / 2).copied()
        };
        nodes.iter().map(median_at).collect::<Option<Vec<_>>>()?.into_iter().max()
    }
}

/// Returns a list that receives the time at which each running node first cancels the watches that require a leader.
fn record_cancellations(cluster: &Cluster) -> Rc<RefCell<Vec<Instant>>> {
    let times = Rc::<RefCell<Vec<_>>>::default();
    for (_, service) in cluster.all().into_iter().filter_map(|node| cluster.service(node)) {
        let (canceled, times) = (service.wait_disconnected(Connectivity::Leaderless), Rc::clone(&times));
        spawn_local(async move {
            canceled.await;
            times.borrow_mut().push(Instant::now());
        });
    }
    times
}

fn count_disconnected(cluster: &Cluster, limit: Connectivity) -> usize {
    let services = cluster.all().into_iter().filter_map(|node| cluster.service(node));
    let signals = services.map(|(_, service)| service.wait_disconnected(limit));
    signals.filter_map(futures_util::FutureExt::now_or_never).count()
}

/// Restarts `nodes` one by one, and waits until each is ready.
async fn restart(cluster: &Cluster, nodes: &[NodeId]) -> io::Result<()> {
    for node in nodes {
        cluster.crash(*node, Crash::Process).await;
        sleep(Duration::from_secs(1)).await;
        cluster.start(*node).await;
        let deadline = Instant::now() + FAULT_TIME;
        while let Err(error) = ready(cluster, *node).await {
            if Instant::now() > deadline {
                return Err(error);
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(())
}

/// Cuts the power of `nodes` after `delay`, for [`OUTAGE`].
async fn lose_power(cluster: Rc<Cluster>, nodes: Vec<NodeId>, delay: Duration) {
    sleep(delay).await;
    for node in &nodes {
        cluster.crash(*node, Crash::Machine).await;
    }
    sleep(OUTAGE).await;
    for node in nodes {
        cluster.start(node).await;
    }
}

/// Transfers the leadership until the run ends, and pauses for `term` after each transfer.
async fn repeat_transfers(cluster: Rc<Cluster>, term: Duration) {
    loop {
        if let Some(leader) = cluster.leader() {
            let _ = call(&cluster, leader, async |caller| caller.transfer_leader(None).await).await;
        }
        sleep(term).await;
    }
}

/// Kills and restarts `count` leaders in a row, each after `tenure`.
async fn kill_leaders(cluster: Rc<Cluster>, count: usize, tenure: Duration) {
    for _ in 0..count {
        let leader = loop {
            if let Some(leader) = cluster.leader() {
                break leader;
            }
            sleep(Duration::from_millis(1)).await;
        };
        sleep(tenure).await;
        cluster.crash(leader, Crash::Process).await;
        cluster.start(leader).await;
    }
}

/// Makes `nodes` take `time` longer for the first entry after [`RECOVERY_TIME`].
async fn stall_apply(nodes: Vec<NodeId>, time: Duration) {
    sleep(RECOVERY_TIME).await;
    for node in nodes {
        world::stall_apply(node, time);
    }
}

async fn switch_over(caller: Caller, standby: Vec<NodeId>, timeout: Duration) -> Result<NodeId, Error> {
    let result = tokio::time::timeout(timeout, caller.switchover(standby.into_iter().collect())).await;
    result.map_err(|error| Error::StillRunning(error.to_string()))?
}

/// Returns the voter sets and the learners of the leader's membership, provided that it is one of the voters.
fn roles(cluster: &Cluster) -> Option<(Vec<BTreeSet<NodeId>>, Vec<NodeId>)> {
    let metrics = cluster.core(cluster.leader()?)?.raft.metrics().borrow_watched().clone();
    let membership = metrics.membership_config.membership();
    let is_voter = metrics.membership_config.voter_ids().any(|id| id == metrics.id);
    is_voter.then(|| (membership.get_joint_config().clone(), membership.non_write_voter_ids().collect()))
}

async fn flaky_thin_link(cluster: Rc<Cluster>, leader: NodeId, learner: NodeId) {
    let (link, writing) = (links(&[leader], &[learner]), Rc::clone(&cluster));
    spawn_local(async move {
        loop {
            let _ = call(&writing, leader, async |caller| {
                caller.write(Command::put("large", vec![0; 5_000])).await
            })
            .await;
            sleep(Duration::from_millis(100)).await;
        }
    });
    net::cut(&link);
    sleep(IDLE_TIME).await;
    let revision = || cluster.core(learner).map(|it| it.state_machine.mvcc().revision());
    let stale = revision();
    net::throttle(learner, 200_000);
    net::heal_links(&link);
    while revision() == stale {
        sleep(Duration::from_millis(100)).await;
    }
    loop {
        net::cut(&link);
        sleep(2 * OUTAGE).await;
        net::heal_links(&link);
        sleep(2 * RECOVERY_TIME).await;
    }
}

/// Checks `node` as `/ready` does.
async fn ready(cluster: &Cluster, node: NodeId) -> io::Result<()> {
    let core = cluster.core(node).ok_or_else(|| io::Error::other("the node is down"))?;
    call(cluster, node, async move |_| core.members.ready().await).await
}

fn leader(cluster: &Cluster) -> io::Result<NodeId> {
    cluster.leader().ok_or_else(|| io::Error::other("the cluster has no leader before the fault"))
}

/// Returns the highest vote that a running node has persisted.
fn highest_vote(cluster: &Cluster) -> Vote {
    let votes = cluster.all().into_iter().filter_map(|node| cluster.core(node)?.log.vote());
    votes.max_by_key(|vote| (vote.leader_id, vote.is_committed())).unwrap_or(Vote::new(0, 0))
}

fn term(cluster: &Cluster) -> u64 {
    highest_vote(cluster).leader_id.term
}

fn slow_disks(nodes: &[NodeId], ms: u64) {
    for node in nodes {
        world::slow_disk(*node, Duration::from_millis(ms));
    }
}

impl Scenario {
    /// Runs the scenario. `seed` decides election timeouts and small variations in latency.
    pub(crate) fn run(self, seed: u64) -> io::Result<Observed> {
        let plan = Plan::scripted(seed, self.voters.unwrap_or(3), self.learners);
        run_plan(
            Plan {
                priorities: self.priorities.clone(),
                short_log: matches!(self.fault, Fault::FlakyThinLink),
                ..plan
            },
            async move |plan, cluster| {
                self.set_up(plan, cluster).await?;
                self.observe(cluster).await
            },
        )?
    }

    async fn set_up(&self, plan: &Plan, cluster: &Rc<Cluster>) -> io::Result<()> {
        net::model_pools(if self.secret { 3 } else { 1 });
        let all = cluster.all();
        let set_latency = || net::slow(&links(&all, &all), Duration::from_millis(self.round_trip_ms) / 2);
        // Each entry costs a round trip, so write them first.
        if self.entries == 0 {
            set_latency();
        }
        if !bootstrap(plan, cluster).await {
            return Err(io::Error::other("cluster bootstrap failed"));
        }
        for id in self.standby() {
            call(cluster, 1, async move |caller| caller.add_learner(id, net::addr(id)).await).await?;
        }
        self.write_entries(cluster, 1, self.entries).await?;
        set_latency();
        if let Some(ms) = self.standby_round_trip_ms {
            let (primary, standby) = all.split_at(plan.voters as usize);
            net::slow(
                &[links(primary, standby), links(standby, primary)].concat(),
                Duration::from_millis(ms) / 2,
            );
        }
        slow_disks(&all, self.fsync_ms);
        // The sudden change may cause an election.
        sleep(RECOVERY_TIME * 2).await;
        Ok(())
    }

    fn standby(&self) -> Vec<NodeId> {
        (1..=self.learners).map(|number| self.voters.unwrap_or(3) + number).collect()
    }

    async fn write_entries(&self, cluster: &Cluster, node: NodeId, count: u64) -> io::Result<()> {
        for _ in 0..count {
            let put = Command::put("entry", vec![0; self.value_bytes]);
            call(cluster, node, async |caller| caller.write(put).await).await?;
        }
        Ok(())
    }

    async fn observe(&self, cluster: &Rc<Cluster>) -> io::Result<Observed> {
        let first_term = term(cluster);
        for node in &self.down {
            cluster.crash(*node, Crash::Process).await;
        }
        let nodes: Vec<_> = cluster.all().into_iter().filter(|node| !self.down.contains(node)).collect();
        sleep(IDLE_TIME).await;
        let lapsed = self.lapsing_leases.then(|| lapsing_clients::start(cluster));
        if lapsed.is_some() {
            sleep(LAPSING_LEAD).await;
        }
        let clients =
            Clients { cluster: Rc::clone(cluster), successes: Rc::default(), failures: Rc::default() };
        let start_clients = || {
            for node in nodes.iter().copied() {
                clients.start(node, Request::Put);
                clients.start(node, Request::Read);
            }
        };
        let mut leases = Vec::new();
        let writer = self.steady.map(|writer| spawn_local(writer.run(Rc::clone(cluster))));
        if writer.is_some() {
            sleep(Duration::from_secs(1)).await;
        } else if !self.idle {
            let ttl = self.lease_ttl.unwrap_or(LEASE_TTL);
            for node in nodes.iter().copied() {
                let lease = call(cluster, node, async move |caller| caller.lease_grant(0, ttl).await).await?;
                clients.start(node, Request::Renew(lease.id));
                leases.push((node, lease.id));
            }
            start_clients();
            sleep(WARM_UP).await;
        }

        let (leader, fault_term) = (leader(cluster)?, term(cluster));
        let followers: Vec<_> = nodes.iter().copied().filter(|node| *node != leader).collect();
        leases.extend(self.start_renewing(cluster, followers.first().copied().unwrap_or(leader)).await?);
        if let Some((nodes, ms)) = self.power_loss.clone() {
            spawn_local(lose_power(Rc::clone(cluster), nodes, Duration::from_millis(ms)));
        }
        self.inject(cluster, leader, &followers).await?;
        trace::record(|| format!("injected {:?}; the leader was {leader}", self.fault));
        let begin = Instant::now();
        let cancellations = record_cancellations(cluster);
        if let Some((nodes, ms)) = self.apply_stall.clone() {
            spawn_local(stall_apply(nodes, Duration::from_millis(ms)));
        }
        if let Some(pauses) = self.pauses.clone() {
            let pausing = spawn_local(pauses.run(Rc::clone(cluster)));
            // While all logs are equal, any voter can win an election.
            if self.idle {
                pausing.await?;
            }
        }
        if self.idle {
            start_clients();
        }
        let revision = |node: &NodeId| cluster.core(*node).map(|it| it.state_machine.mvcc().revision());
        let (target, mut caught_up, mut last_ready) = (revision(&leader), None, None);
        let (mut last_term, mut last_election) = (fault_term, Duration::ZERO);
        while begin.elapsed() < self.seconds.map_or(FAULT_TIME, Duration::from_secs) {
            if term(cluster) > last_term {
                (last_term, last_election) = (term(cluster), begin.elapsed());
            }
            if followers.iter().all(|follower| revision(follower) >= target) {
                caught_up.get_or_insert(begin.elapsed());
            }
            if self.checks_readiness && ready(cluster, leader).await.is_ok() {
                last_ready = Some(begin.elapsed());
            }
            sleep(Duration::from_millis(100)).await;
        }

        let former_leader_not_ready = ready(cluster, leader).await.err().map(|error| error.to_string());
        let is_lost = |(node, id): &&(NodeId, i64)| {
            followers.contains(node)
                && cluster.core(*node).is_none_or(|it| it.state_machine.leases().get(*id).is_none())
        };
        let is_failed_read = |it: &&Failure| followers.contains(&it.node) && it.request == Request::Read;
        let latency =
            |kind| clients.latency(&followers, kind, begin + RECOVERY_TIME).map(|it| it.as_millis());
        let statuses: Vec<_> =
            cluster.all().into_iter().filter_map(|node| Some(cluster.service(node)?.1.status())).collect();
        let written = if let Some(writer) = writer { Some(writer.await??) } else { None };
        Ok(Observed {
            idle_terms: fault_term - first_term,
            terms: term(cluster) - fault_term,
            leader: Some(highest_vote(cluster)).filter(Vote::is_committed).map(|vote| vote.leader_id.node_id),
            last_election_ms: last_election.as_millis(),
            priority_blocker: statuses.iter().find_map(|it| it.priority_blocker.clone()),
            lost_writes: clients.lost_writes(),
            lag_seconds: statuses.iter().map(|it| it.lag_seconds).max(),
            roles: roles(cluster),
            write_gap_ms: clients.gap(&followers, Request::Put, begin).as_millis(),
            former_leader_write_gap_ms: clients.gap(&[leader], Request::Put, begin).as_millis(),
            read_gap_ms: clients.gap(&followers, Request::Read, begin).as_millis(),
            put_ms: latency(Request::Put),
            former_leader_put_ms: clients
                .latency(&[leader], Request::Put, begin + RECOVERY_TIME)
                .map(|it| it.as_millis()),
            slow_former_leader_puts: clients.slow_puts(leader),
            read_ms: latency(Request::Read),
            renewal_ms: latency(Request::Renew(0)),
            failed_renewal_ms: clients.slowest_failed_renewal(leader).map(|it| it.as_millis()),
            failed_writes: clients.failures.borrow().iter().filter(|it| it.request == Request::Put).count(),
            failed_reads: clients.failures.borrow().iter().filter(is_failed_read).count(),
            canceled_watches: cancellations.borrow().len(),
            cancellation_ms: cancellations.borrow().last().map(|at| (*at - begin).as_millis()),
            leaderless_nodes: count_disconnected(cluster, Connectivity::Leaderless),
            isolated_nodes: count_disconnected(cluster, Connectivity::Isolated),
            lost_leases: leases.iter().filter(is_lost).count(),
            catch_up_ms: caught_up.map(|it| it.as_millis()),
            stalled_disks: statuses.iter().filter(|it| it.stalled_fsync_seconds.is_some()).count(),
            blocked_port_reports: statuses.iter().filter(|it| it.blocked_peers == [leader]).count(),
            former_leader_not_ready,
            written,
            lapsed: lapsed.map(|lapsed| *lapsed.borrow()),
            last_ready_ms: last_ready.map(|it| it.as_millis()),
        })
    }

    /// Starts the clients with many leases on `node`, and returns their leases.
    async fn start_renewing(&self, cluster: &Rc<Cluster>, node: NodeId) -> io::Result<Vec<(NodeId, i64)>> {
        let grants = (0..self.sequential_leases + self.bulk_leases)
            .map(|_| call(cluster, node, async |caller| Ok(caller.lease_grant(0, LEASE_TTL).await?.id)));
        let mut sequential = try_join_all(grants).await?;
        let leases = sequential.iter().map(|id| (node, *id)).collect();
        let bulk = sequential.split_off(self.sequential_leases);
        let renewing = Rc::clone(cluster);
        spawn_local(async move {
            while !sequential.is_empty() {
                for id in sequential.iter().copied() {
                    let _ =
                        call(&renewing, node, move |caller| Request::Renew(id).send(caller, String::new()))
                            .await;
                }
                sleep(Duration::from_secs(1)).await;
            }
        });
        let renewing = Rc::clone(cluster);
        spawn_local(async move {
            // Renewing a lease twice within a tick would change nothing, so take turns.
            for ids in bulk.chunks(bulk.len().div_ceil(20).max(1)).cycle() {
                let (cluster, ids) = (Rc::clone(&renewing), ids.to_vec());
                let renew = async move |caller: Caller| Ok(caller.lease_keep_alive_batch(&ids).await);
                spawn_local(async move { call(&cluster, node, renew).await });
                sleep(Duration::from_millis(50)).await;
            }
        });
        Ok(leases)
    }

    async fn inject(&self, cluster: &Rc<Cluster>, leader: NodeId, followers: &[NodeId]) -> io::Result<()> {
        let follower = followers.last().copied().unwrap_or(leader);
        let transfer = |to| call(cluster, leader, async move |caller| caller.transfer_leader(to).await);
        match self.fault {
            Fault::None => {}
            Fault::KillLeader => cluster.crash(leader, Crash::Process).await,
            Fault::KillLeaderAheadOfFollower(entries) => {
                net::cut(&links(&[leader], &[follower]));
                self.write_entries(cluster, leader, entries).await?;
                cluster.crash(leader, Crash::Process).await;
            }
            Fault::KillLeaders(count, ms) => {
                drop(spawn_local(kill_leaders(Rc::clone(cluster), count, Duration::from_millis(ms))))
            }
            Fault::StopLeader => cluster.stop(leader).await,
            Fault::RemoveLeader => {
                call(cluster, leader, async move |caller| caller.remove_member(leader, false).await).await?;
            }
            Fault::Switchover => {
                let (cluster, standby) = (Rc::clone(cluster), self.standby());
                spawn_local(async move {
                    let request = |caller| switch_over(caller, standby.clone(), FAULT_TIME);
                    while let Err(error) = call(&cluster, leader, request).await {
                        trace::record(|| format!("the switchover failed: {error}"));
                        sleep(OUTAGE).await;
                    }
                });
            }
            Fault::AbandonedSwitchover(ms) => drop(
                call(cluster, leader, |caller| {
                    switch_over(caller, self.standby(), Duration::from_millis(ms))
                })
                .await,
            ),
            // The request may be rejected.
            Fault::Transfer(to) => drop(transfer(to).await),
            Fault::RepeatedTransfers(ms) => {
                drop(spawn_local(repeat_transfers(Rc::clone(cluster), Duration::from_millis(ms))));
            }
            Fault::UncheckedTransfer(to) => {
                let core = cluster.core(leader).ok_or_else(|| io::Error::other("the node is down"))?;
                core.raft.trigger().transfer_leader(to).await.map_err(io::Error::other)?;
            }
            Fault::KillFollowerThenTransfer => {
                cluster.crash(follower, Crash::Process).await;
                transfer(None).await?;
            }
            Fault::KillFollowerThenLoseHeartbeat => {
                cluster.crash(followers.first().copied().unwrap_or(leader), Crash::Process).await;
                net::lose_heartbeat(follower).await;
                // Appends would stand in for heartbeats, so the clients must not start yet.
                sleep(RECOVERY_TIME).await;
            }
            Fault::RestartFollowers => restart(cluster, followers).await?,
            Fault::RestartFollowersThenKillLeader => {
                restart(cluster, followers).await?;
                cluster.crash(leader, Crash::Process).await;
            }
            Fault::FollowerDowntime(ms) => {
                cluster.crash(follower, Crash::Process).await;
                sleep(Duration::from_millis(ms)).await;
                cluster.start(follower).await;
            }
            Fault::LeaderFsync(ms) => slow_disks(&[leader], ms),
            Fault::TwoNodesFsync(ms) => slow_disks(&[leader, follower], ms),
            Fault::FollowerFsync(ms) => slow_disks(&[follower], ms),
            Fault::FollowersFsync(ms) => slow_disks(followers, ms),
            Fault::AllFsync(ms) => slow_disks(&cluster.all(), ms),
            Fault::LeaderFsyncStalls(ms) => drop(spawn_local(async move {
                loop {
                    slow_disks(&[leader], ms);
                    // Long enough for the next put to start an fsync.
                    sleep(Request::Put.interval() + Duration::from_millis(10)).await;
                    slow_disks(&[leader], 0);
                    sleep(Duration::from_secs(3)).await;
                }
            })),
            Fault::FollowersApply(ms) => {
                for follower in followers {
                    world::slow_apply(*follower, Duration::from_millis(ms));
                }
            }
            Fault::FollowerApply(ms) => world::slow_apply(follower, Duration::from_millis(ms)),
            Fault::ReturningFollowerApply(ms) => {
                cluster.crash(follower, Crash::Process).await;
                sleep(2 * RECOVERY_TIME).await;
                cluster.start(follower).await;
                world::slow_apply(follower, Duration::from_millis(ms));
                // Replication to it resumes after a heartbeat.
                sleep(Duration::from_millis(500)).await;
                cluster.crash(followers.first().copied().unwrap_or(leader), Crash::Process).await;
            }
            Fault::LowDisk(node) => world::fill_disk(node, true, Some(1 << 20)),
            Fault::BlockPort(node) => net::block_port(node),
            Fault::BlockPortAndKillLeader(node) => {
                net::block_port(node);
                cluster.crash(leader, Crash::Process).await;
            }
            Fault::BlockLeaderPort => net::block_port(leader),
            Fault::BlockLeaderPortBriefly => {
                net::block_port(leader);
                spawn_local(async {
                    sleep(RECOVERY_TIME * 2).await;
                    net::heal();
                });
            }
            Fault::BlockLeaderPortAndSplitFollowers => {
                net::cut(&links(followers, followers));
                net::block_port(leader);
            }
            Fault::HangFollowerThenBlockLeaderPort => {
                slow_disks(followers.get(..1).unwrap_or_default(), 1_000_000);
                sleep(RECOVERY_TIME).await;
                net::block_port(leader);
            }
            Fault::IsolateLeaderExceptOneFollower => {
                let others = followers.get(1..).unwrap_or_default();
                net::cut(&[links(&[leader], others), links(others, &[leader])].concat());
            }
            Fault::IsolateLeaderWithHungFollower => {
                let others = followers.get(2..).unwrap_or_default();
                net::cut(&links(&[leader], others));
                followers
                    .first()
                    .and_then(|node| cluster.service(*node))
                    .into_iter()
                    .for_each(|(scope, _)| scope.pause_raft());
            }
            Fault::HangLeaderAndFollowerDisk => {
                slow_disks(&[follower], 1_000_000);
                cluster.service(leader).into_iter().for_each(|(scope, _)| scope.pause_raft());
            }
            Fault::HangRaft(node, ms) => {
                let (scope, _) = cluster.service(node).ok_or_else(|| io::Error::other("the node is down"))?;
                scope.pause_raft();
                spawn_local(async move {
                    sleep(Duration::from_millis(ms)).await;
                    scope.resume();
                });
            }
            Fault::HangApply(node, ms) => {
                world::hang_apply(node, true);
                spawn_local(async move {
                    sleep(Duration::from_millis(ms)).await;
                    world::hang_apply(node, false);
                });
            }
            Fault::Isolate(node) => {
                net::cut(&[links(&[node], &cluster.all()), links(&cluster.all(), &[node])].concat())
            }
            Fault::PowerOffLeaderAnd(node) => {
                cluster.crash(leader, Crash::Machine).await;
                cluster.crash(node, Crash::Machine).await;
                cluster.start(node).await;
            }
            Fault::LoseMessages(per_10k) => net::set_resets(per_10k),
            Fault::DropLargePackets(node) => {
                net::drop_large_packets(node, true);
                let put = Command::put("large", vec![0; 5_000]);
                call(cluster, leader, async |caller| caller.write(put).await).await?;
            }
            Fault::DropConnections => net::drop_connections(),
            Fault::FlakyThinLink => drop(spawn_local(flaky_thin_link(Rc::clone(cluster), leader, follower))),
            Fault::ThinLink(kbit_per_second) => {
                net::cut(&links(&[leader], &[follower]));
                // Let the append stream fail, so that the data is not sent before the link is throttled.
                call(cluster, leader, |caller| Request::Put.send(caller, "key".to_owned())).await?;
                sleep(RECOVERY_TIME).await;
                for _ in 0..BACKLOG_MEGABYTES {
                    let put = Command::put("large", vec![0; 1_000_000]);
                    call(cluster, leader, async |caller| caller.write(put).await).await?;
                }
                net::throttle(follower, kbit_per_second * 1_000 / 8);
                net::heal_links(&links(&[leader], &[follower]));
            }
        }
        Ok(())
    }
}
