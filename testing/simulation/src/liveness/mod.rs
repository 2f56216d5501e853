//! The liveness phase of a random run: a healthy quorum must serve, whatever state the other nodes are in (I14).
//!
//! Random faults end, so a cluster that waits for a faulty node passes every safety check. This phase heals only a
//! quorum, and gives each other node a fault that lasts until the verdict. The idea is that of the liveness mode of
//! `TigerBeetle`'s simulator.
//!
//! The quorum is a minimal one of every active configuration, among the voters that may vote. The other nodes, learners
//! included, get the states in `faults.rs`. The seed also decides on leader priorities, a standby and a cluster secret.
//!
//! Within 30 s, a period of 15 to 70 s must begin in which the leader stays and no request fails. Each member of the
//! quorum serves puts, watches, linearizable reads, range deletions and revocations. Overdue leases expire, and no
//! others. History is compacted, and the log stays bounded while more is written than it may hold.
//!
//! Then a watch on every running node must get a new event or end within 40 s, unless the node is still catching up or
//! its apply is slow. Only after that are the other nodes healed, to compare the final states.
//!
//! Every third seed has an impatient operator (`operator.rs`). Each node that was added as a voter must vote: during
//! the phase, unless that would raise the quorum while a voter is faulty, and in any case after it. If such a node does
//! not vote yet, it gets no permanent fault, because its promotion would change the quorum.

mod checks;
mod faults;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum::service::Caller;
use kvorum_core::NodeId;
use kvorum_core::error::Error;
use kvorum_torture::rng::SeededRng;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use self::checks::Checks;
use self::faults::PermanentFault;
use crate::cluster::{Cluster, call};
use crate::watcher::Watcher;
use crate::{net, trace};

/// How long wiped nodes may take to be refilled, if there is no quorum without them.
const REFILL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long after the faults begin a check may still fail. It allows for a failover, and then for a transfer to a
/// node of higher priority.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long all checks must then pass under one leader, in seconds. The longest outlasts the server's grace periods.
const STABLE_SECONDS: [u64; 10] = [15, 15, 15, 15, 15, 15, 15, 15, 30, 70];
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The IDs of two leases that nobody renews, which are also their TTLs in seconds. Every leader inherits them.
const SHORT_LEASE: i64 = 9;
pub(crate) const LONG_LEASE: i64 = 3_600;

/// Grants those leases. Call it before the first fault.
pub(crate) async fn prepare(cluster: &Cluster) {
    for id in [SHORT_LEASE, LONG_LEASE] {
        let grant = async move |caller: Caller| match caller.lease_grant(id, id).await {
            Err(Error::LeaseExists { .. }) => Ok(()),
            result => result.map(drop),
        };
        while call(cluster, 1, grant).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs the phase and reports a violation to `cluster`. Afterwards all nodes are running, but links may be faulty.
pub(crate) async fn run(cluster: &Rc<Cluster>, watcher: &Watcher, mut rng: SeededRng) {
    net::heal();
    let deadline = Instant::now() + REFILL_TIMEOUT;
    let quorum = loop {
        match choose_quorum(cluster, &mut rng) {
            Some(quorum) => break quorum,
            None if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            None => return cluster.report_problem(format!("liveness: no quorum may vote: {cluster}")),
        }
    };
    // The claim keeps the supervisor and the watcher away from them.
    let others = cluster.all().into_iter().filter(|node| !quorum.contains(node) && cluster.try_claim(*node));
    let faults: Vec<_> = others.map(|node| (node, PermanentFault::random(node, cluster, &mut rng))).collect();
    let situation = format!("liveness: quorum {quorum:?}, faults {faults:?}");
    trace::record(|| situation.clone());
    let mut watched = cluster.all();
    watched.retain(|node| !faults.iter().any(|(faulty, fault)| faulty == node && fault.excuses_silence()));
    let verdict = watch::Sender::new(());
    let inject = |(node, fault): (_, PermanentFault)| {
        spawn_local(fault.inject(Rc::clone(cluster), node, verdict.subscribe()))
    };
    let injectors: Vec<_> = faults.into_iter().map(inject).collect();

    let checks = Checks { cluster, watcher, quorum };
    let (begin, stable_time) = (Instant::now(), Duration::from_secs(*rng.pick(&STABLE_SECONDS)));
    while let Err(error) = checks.pass_for(stable_time).await {
        trace::record(|| format!("liveness: {error}"));
        if begin.elapsed() > RECOVERY_TIMEOUT {
            cluster.report_problem(format!("{situation}: after {:?}, {error}", begin.elapsed()));
            trace::record(|| cluster.to_string());
            break;
        }
        cluster.upgrade_rejected_nodes().await;
        sleep(POLL_INTERVAL).await;
    }
    if let Err(error) = checks.no_watch_is_silent(&watched).await {
        cluster.report_problem(format!("{situation}: {error}"));
    }
    drop(verdict);
    join_all(injectors).await;
}

/// Returns a minimal quorum of every active configuration, among the voters that have their data and may vote. There
/// is none while it would need a node that is being refilled, or while a node is restarting. The nodes that may be
/// about to vote are added to it.
fn choose_quorum(cluster: &Cluster, rng: &mut SeededRng) -> Option<BTreeSet<NodeId>> {
    let mut nodes = Some(cluster.running()).filter(|running| *running == cluster.all())?;
    let metrics = nodes.iter().map(|node| Some(cluster.core(*node)?.raft.metrics().borrow_watched().clone()));
    let metrics: Vec<_> = metrics.collect::<Option<_>>()?;
    let committed = metrics.iter().map(|it| &it.committed_membership_config).max_by_key(|it| *it.log_id())?;
    // A later membership in any log may still be committed.
    let proposed =
        metrics.iter().map(|it| &it.membership_config).filter(|it| it.log_id() > committed.log_id());
    let active: Vec<_> =
        proposed.chain([committed]).flat_map(|it| it.membership().get_joint_config()).collect();
    let is_quorum =
        |nodes: &BTreeSet<_>| active.iter().all(|voters| (*voters & nodes).len() > voters.len() / 2);

    // Their promotion may raise the quorum, by at most one each.
    let mut joining = cluster.requests.attempted.borrow().clone();
    joining.retain(|node| !active.iter().all(|voters| voters.contains(node)));

    nodes.retain(|node| cluster.has_caught_up(*node));
    let mut quorum = Some(nodes.iter().copied().collect()).filter(is_quorum)?;
    // A faulty leader is the hardest case.
    let first = cluster.leader().filter(|_| rng.chance(25));
    nodes.sort_by_cached_key(|node| (Some(*node) != first, rng.next()));
    for node in nodes {
        quorum.remove(&node);
        if !is_quorum(&quorum) {
            quorum.insert(node);
        }
    }
    Some(&quorum | &joining)
}

/// Checks that every node that was added as a voter votes. Call it once all nodes are healthy.
pub(crate) async fn check_promotions(cluster: &Cluster, watcher: &Watcher) {
    let (checks, begin) =
        (Checks { cluster, watcher, quorum: cluster.all().into_iter().collect() }, Instant::now());
    while let Err(error) = checks.has_promoted(cluster.leader().unwrap_or(1)).await {
        if begin.elapsed() > REFILL_TIMEOUT {
            return cluster.report_problem(format!("liveness: all nodes are healthy, but {error}"));
        }
        cluster.upgrade_rejected_nodes().await;
        sleep(POLL_INTERVAL).await;
    }
}
