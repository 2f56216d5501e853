//! Tests the lessor against a fake node: a lease table, and a log whose term, failures and quorum the test
//! controls.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use kvorum_mvcc::{Lease, LeaseChange, LeaseMark};
use parking_lot::Mutex;

use super::*;
use crate::store::apply::granted;
use crate::store::lease_table::GRACE_PERIOD_MS;
use crate::{StoredMembership, Vote};

#[derive(Default)]
struct FakeNode {
    leases: LeaseTable,
    deferred: DeferredRenewals,
    /// The term in which the log appends entries.
    log_term: AtomicU64,
    has_quorum: AtomicBool,
    is_frozen: AtomicBool,
    has_waited_for_space: AtomicBool,
    space: Mutex<SpaceFor>,
    confirmed: AtomicUsize,
    /// The number of leases in each tick, in order.
    ticks: Mutex<Vec<usize>>,
    /// Failures to inject into the next proposals. Proposals succeed once it is empty.
    failures: Mutex<VecDeque<Failure>>,
    expired: AtomicUsize,
}

enum Failure {
    /// The proposal is applied, but its response is lost.
    ResponseLost,
    /// The proposal is never applied.
    RequestLost,
}

impl FakeNode {
    fn new(term: u64, leases: impl IntoIterator<Item = (i64, u64)>) -> Arc<Self> {
        let node = Self::default();
        node.log_term.store(term, Ordering::SeqCst);
        node.has_quorum.store(true, Ordering::SeqCst);
        let lease = |(id, expires_at)| {
            LeaseChange::Set(Lease { id, ttl: 2, expires_at, ending: false, mark: None, owner: 0 })
        };
        node.leases.apply(&leases.into_iter().map(lease).collect::<Vec<_>>());
        Arc::new(node)
    }

    fn apply(&self, term: u64, clock: u64, expired: &[i64], renewed: &[i64]) {
        self.ticks.lock().push(expired.len());
        if term != self.log_term.load(Ordering::SeqCst) {
            return;
        }
        self.renew(renewed, None);
        let mut changes = vec![LeaseChange::Clock(clock.max(self.leases.clock()))];
        let is_due =
            |id: &&i64| self.leases.get(**id).is_some_and(|lease| lease.ending || lease.expires_at <= clock);
        changes.extend(expired.iter().filter(is_due).map(|id| LeaseChange::Removed(*id)));
        self.leases.apply(&changes);
    }

    fn renew(&self, ids: &[i64], mark: Option<LeaseMark>) {
        for lease in ids.iter().filter_map(|id| self.leases.get(*id)) {
            let renewed = Lease { mark, ..granted(lease.id, lease.ttl, self.leases.clock()) };
            self.leases.apply(&[LeaseChange::Set(renewed)]);
        }
    }

    /// Calls `apply` unless the next failure prevents that.
    fn propose(&self, apply: impl FnOnce()) -> Result<(), ForwardError> {
        let failure = self.failures.lock().pop_front();
        if !matches!(failure, Some(Failure::RequestLost)) {
            apply();
        }
        match failure {
            Some(_) => Err(ForwardError::Unknown("lost".to_owned())),
            None => Ok(()),
        }
    }

    fn has_no_leases(&self) -> bool {
        self.leases.upcoming().is_empty()
    }
}

impl Leader for Arc<FakeNode> {
    fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    fn deferred(&self) -> &DeferredRenewals {
        &self.deferred
    }

    fn is_frozen(&self) -> bool {
        self.is_frozen.load(Ordering::SeqCst)
    }

    fn space(&self) -> SpaceFor {
        *self.space.lock()
    }

    fn report_space_wait(&self) {
        self.has_waited_for_space.store(true, Ordering::SeqCst);
    }

    async fn confirm(&self) -> Result<(), ForwardError> {
        if self.has_quorum.load(Ordering::SeqCst) {
            self.confirmed.fetch_add(1, Ordering::SeqCst);
            return Ok(());
        }
        Err(ForwardError::Unavailable("no quorum".to_owned()))
    }

    async fn tick(
        &self,
        term: u64,
        time: LeaseTime,
        expired: Vec<i64>,
        renewed: Vec<i64>,
    ) -> Result<(), ForwardError> {
        self.propose(|| self.apply(term, time.clock, &expired, &renewed))
    }

    async fn extend(&self, ids: Vec<i64>) -> Result<(), ForwardError> {
        self.propose(|| self.renew(&ids, Some(LeaseMark::Extended)))
    }

    fn count_expired(&self, count: usize) {
        self.expired.fetch_add(count, Ordering::SeqCst);
    }
}

fn raft_status(state: ServerState, term: u64) -> RaftStatus {
    let membership = Arc::new(StoredMembership::default());
    RaftStatus { state, vote: Vote::new(term, 1), leader: None, membership }
}

/// A running lessor and the Raft status that it watches.
struct RunningLessor {
    raft_status: watch::Sender<RaftStatus>,
    task: tokio::task::JoinHandle<()>,
}

fn start(node: &Arc<FakeNode>, state: ServerState, term: u64) -> RunningLessor {
    let (sender, receiver) = watch::channel(raft_status(state, term));
    let weak = Arc::downgrade(node);
    let task = tokio::spawn(run(move || weak.upgrade(), receiver, node.leases.work()));
    RunningLessor { raft_status: sender, task }
}

async fn until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for the condition");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn run_test(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(test);
}

#[test]
fn due_leases_expire_in_small_batches_after_quorum_checks() {
    run_test(async {
        let node = FakeNode::new(3, (1..=2_200).map(|id| (id, 0)));
        let lessor = start(&node, ServerState::Leader, 3);
        until(|| node.has_no_leases()).await;
        let ticks = node.ticks.lock().clone();
        assert_eq!(ticks.iter().sum::<usize>(), 2_200);
        assert!(
            ticks[0] == MIN_EXPIRY_BATCH && ticks.iter().all(|count| *count <= MAX_LEASES_EXPIRED),
            "{ticks:?}"
        );
        // One extra confirmation at the start of the term.
        assert_eq!(node.confirmed.load(Ordering::SeqCst), ticks.len() + 1);
        until(|| node.expired.load(Ordering::SeqCst) == 2_200).await;
        lessor.task.abort();
    });
}

#[test]
fn lease_expires_after_its_ttl_and_not_before() {
    run_test(async {
        let node = FakeNode::new(1, []);
        let lessor = start(&node, ServerState::Leader, 1);
        tokio::time::sleep(Duration::from_millis(300)).await;
        // The idle time before the grant does not count.
        let started = Instant::now();
        let expires_at = 1_000 + GRACE_PERIOD_MS;
        node.leases.apply(&[LeaseChange::Set(Lease {
            id: 7,
            ttl: 1,
            expires_at,
            ending: false,
            mark: None,
            owner: 0,
        })]);
        until(|| node.has_no_leases()).await;
        assert!(started.elapsed() >= Duration::from_millis(expires_at), "took {:?}", started.elapsed());
        assert!(node.leases.clock() >= expires_at);
        assert_eq!(node.expired.load(Ordering::SeqCst), 1);
        // Only the last tick names the lease. The earlier ones just advance the clock.
        assert_eq!(node.ticks.lock().last(), Some(&1));
        assert!(node.ticks.lock().iter().rev().skip(1).all(|count| *count == 0));
        lessor.task.abort();
    });
}

#[test]
fn expiry_waits_for_disk_space_while_the_clock_runs() {
    run_test(async {
        let node = FakeNode::new(1, [(1, 0)]);
        node.leases.apply(&[LeaseChange::Set(Lease::ended(2))]);
        *node.space.lock() = SpaceFor::Nothing;
        let lessor = start(&node, ServerState::Leader, 1);
        until(|| node.leases.clock() > 0).await;
        assert!(node.ticks.lock().iter().all(|count| *count == 0));
        assert!(node.has_waited_for_space.load(Ordering::SeqCst));
        *node.space.lock() = SpaceFor::DueLeases;
        until(|| node.leases.get(1).is_none() && node.ticks.lock().last() == Some(&0)).await;
        assert!(node.leases.get(2).is_some());
        *node.space.lock() = SpaceFor::Everything;
        until(|| node.has_no_leases()).await;
        lessor.task.abort();
    });
}

#[test]
fn clock_runs_past_a_due_lease_while_an_alarm_blocks_expiry() {
    run_test(async {
        let node = FakeNode::new(1, [(1, 0)]);
        node.is_frozen.store(true, Ordering::SeqCst);
        let lessor = start(&node, ServerState::Leader, 1);
        until(|| node.leases.clock() > 100).await;
        assert!(node.ticks.lock().iter().all(|count| *count == 0));
        node.is_frozen.store(false, Ordering::SeqCst);
        until(|| node.has_no_leases()).await;
        lessor.task.abort();
    });
}

#[test]
fn only_current_leader_expires_leases() {
    run_test(async {
        let node = FakeNode::new(4, [(1, 0)]);
        let lessor = start(&node, ServerState::Follower, 3);
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert!(node.ticks.lock().is_empty());
        // The node is already deposed, but does not know it yet.
        lessor.raft_status.send_replace(raft_status(ServerState::Leader, 3));
        until(|| !node.ticks.lock().is_empty()).await;
        assert!(!node.has_no_leases());
        lessor.raft_status.send_replace(raft_status(ServerState::Follower, 4));
        // The lessor shares this thread and never yields between its check and a tick, so none is under way.
        let before = node.ticks.lock().len();
        tokio::time::sleep(3 * RETRY_BACKOFF).await;
        assert_eq!(node.ticks.lock().len(), before);
        lessor.raft_status.send_replace(raft_status(ServerState::Leader, 4));
        until(|| node.has_no_leases()).await;
        assert_eq!(node.expired.load(Ordering::SeqCst), 1);
        lessor.task.abort();
    });
}

#[test]
fn no_lease_expires_without_quorum() {
    run_test(async {
        let node = FakeNode::new(1, [(1, 0)]);
        node.has_quorum.store(false, Ordering::SeqCst);
        let lessor = start(&node, ServerState::Leader, 1);
        tokio::time::sleep(3 * RETRY_BACKOFF).await;
        assert!(node.ticks.lock().is_empty());
        node.has_quorum.store(true, Ordering::SeqCst);
        until(|| node.has_no_leases()).await;
        lessor.task.abort();
    });
}

#[test]
fn tick_with_unknown_outcome_is_retried() {
    run_test(async {
        for failure in [Failure::ResponseLost, Failure::RequestLost] {
            let node = FakeNode::new(1, [(1, 0), (2, 300)]);
            node.failures.lock().push_back(failure);
            let lessor = start(&node, ServerState::Leader, 1);
            until(|| node.has_no_leases()).await;
            lessor.task.abort();
        }
    });
}

#[test]
fn deferred_renewal_is_proposed_again_after_a_failed_tick() {
    run_test(async {
        let node = FakeNode::new(1, []);
        node.leases.apply(&[LeaseChange::Set(granted(7, 600, 0))]);
        let lessor = start(&node, ServerState::Leader, 1);
        until(|| node.leases.clock() > 0).await;

        // The lessor shares this thread, so no tick comes in between.
        let renewed_at = node.leases.clock();
        assert_eq!(node.deferred.defer(&node.leases, 7), Some(600));
        node.failures.lock().push_back(Failure::RequestLost);
        until(|| node.leases.clock() > renewed_at).await;
        assert_eq!(node.leases.get(7), Some(granted(7, 600, renewed_at)));
        assert!(node.deferred.for_tick().is_empty());
        lessor.task.abort();
    });
}

#[test]
fn new_leader_extends_leases_before_it_advances_the_clock() {
    run_test(async {
        let node = FakeNode::new(1, []);
        let ids = 1..=MAX_DEFERRED as i64 + 1;
        let grants = ids.clone().map(|id| LeaseChange::Set(granted(id, 600, 0)));
        node.leases.apply(&grants.chain([LeaseChange::Clock(9_000)]).collect::<Vec<_>>());
        node.failures.lock().extend([Failure::RequestLost, Failure::ResponseLost, Failure::RequestLost]);

        let lessor = start(&node, ServerState::Leader, 1);
        until(|| node.leases.clock() > 9_000).await;
        for id in ids {
            assert_eq!(
                node.leases.get(id),
                Some(Lease { mark: Some(LeaseMark::Extended), ..granted(id, 600, 9_000) })
            );
        }
        lessor.task.abort();
    });
}

#[test]
fn revoked_lease_is_included_in_ticks_until_removed() {
    run_test(async {
        let node = FakeNode::new(1, [(1, 60_000)]);
        let lessor = start(&node, ServerState::Leader, 1);
        tokio::time::sleep(Duration::from_millis(50)).await;
        let ending = Lease { id: 2, ttl: 2, expires_at: 90_000, ending: true, mark: None, owner: 0 };
        node.leases.apply(&[LeaseChange::Set(ending)]);
        until(|| node.leases.get(2).is_none()).await;
        assert_eq!(node.leases.len(), 1);
        // The lease was revoked, so it does not count as expired.
        assert_eq!(node.expired.load(Ordering::SeqCst), 0);
        lessor.task.abort();
    });
}

#[test]
fn lessor_stops_with_node_and_with_raft() {
    run_test(async {
        let node = FakeNode::new(1, [(1, 60_000)]);
        let lessor = start(&node, ServerState::Leader, 1);
        tokio::time::sleep(Duration::from_millis(20)).await;
        drop(lessor.raft_status);
        tokio::time::timeout(Duration::from_secs(30), lessor.task).await.unwrap().unwrap();

        let lessor = start(&node, ServerState::Leader, 1);
        tokio::time::sleep(Duration::from_millis(20)).await;
        // The lessor must not keep the node alive.
        assert_eq!(Arc::strong_count(&node), 1);
        drop(node);
        tokio::time::timeout(Duration::from_secs(30), lessor.task).await.unwrap().unwrap();
    });
}
