//! Implementation of Kvorum's simulation hooks: task scheduling, latencies and request routing.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::{Request, Response};
use kvorum::openraft_network::http_client::SendError;
use kvorum::openraft_network::transport::{PeerBody, PeerResponseBody, Purpose};
use kvorum::simulation::{World, current_node};
use kvorum_core::NodeId;
use kvorum_torture::rng::SeededRng;
use tokio::time::Instant;

use crate::plan::{Canary, Plan};
use crate::{net, system, trace};

/// Faults currently injected into a node's machine.
#[derive(Debug, Clone, Copy, Default)]
struct Machine {
    /// Extra latency of every sync.
    sync: Duration,
    /// Time to apply each log entry.
    apply: Duration,
    /// Extra time for the next one, as if it deleted many keys.
    next_apply: Duration,
    is_apply_hung: bool,
    /// Wall clock skew, in nanoseconds.
    skew: i64,
    /// What another program has left free on the disks of the data directory and of the log.
    free: [Option<u64>; 2],
}

thread_local! {
    static MACHINES: RefCell<BTreeMap<NodeId, Machine>> = const { RefCell::new(BTreeMap::new()) };
}

/// Adds latency to every sync of a node.
pub(crate) fn slow_disk(node: NodeId, sync: Duration) {
    MACHINES.with_borrow_mut(|machines| machines.entry(node).or_default().sync = sync);
}

/// Makes a node take `time` to apply each log entry.
pub(crate) fn slow_apply(node: NodeId, time: Duration) {
    MACHINES.with_borrow_mut(|machines| machines.entry(node).or_default().apply = time);
}

/// Makes a node take `time` longer for its next log entry.
pub(crate) fn stall_apply(node: NodeId, time: Duration) {
    MACHINES.with_borrow_mut(|machines| machines.entry(node).or_default().next_apply = time);
}

/// Sets whether a node's apply hangs, without any progress.
pub(crate) fn hang_apply(node: NodeId, is_hung: bool) {
    MACHINES.with_borrow_mut(|machines| machines.entry(node).or_default().is_apply_hung = is_hung);
}

/// Leaves only `free` bytes on the disk of a node's log or data directory. `None` frees the disk.
pub(crate) fn fill_disk(node: NodeId, is_log: bool, free: Option<u64>) {
    let free = if is_log { [None, free] } else { [free, None] };
    MACHINES.with_borrow_mut(|machines| machines.entry(node).or_default().free = free);
}

/// Skews a node's wall clock.
pub(crate) fn skew_clock(node: NodeId, skew: i64) {
    MACHINES.with_borrow_mut(|machines| machines.entry(node).or_default().skew = skew);
}

fn machine(node: NodeId) -> Machine {
    MACHINES.with_borrow(|machines| machines.get(&node).copied().unwrap_or_default())
}

/// The seeded [`World`] of a run.
pub(crate) struct SeededWorld {
    started: Instant,
    jitter: usize,
    sync_ms: usize,
    leader_restore: bool,
    yield_rng: RefCell<SeededRng>,
    latency_rng: RefCell<SeededRng>,
    /// The current instant and the steps taken at it, for livelock detection.
    steps_at_instant: Cell<(u64, u64)>,
}

impl SeededWorld {
    pub(crate) fn new(plan: &mut Plan) -> Self {
        Self {
            started: Instant::now(),
            jitter: plan.jitter,
            sync_ms: plan.sync_ms,
            leader_restore: plan.canary == Some(Canary::LeaderRestore),
            yield_rng: RefCell::new(plan.rng.fork()),
            latency_rng: RefCell::new(plan.rng.fork()),
            steps_at_instant: Cell::new((0, 0)),
        }
    }
}

/// More steps than a node ever takes at a single instant.
const LIVELOCK_STEPS: u64 = 2_000_000;

impl World for SeededWorld {
    fn step(&self, node: NodeId, task: u64) -> bool {
        let now = self.started.elapsed().as_nanos() as u64;
        system::set_clock(now, machine(node).skew);
        trace::step(node, task);
        let (instant, steps) = self.steps_at_instant.get();
        self.steps_at_instant.set(if instant == now { (instant, steps + 1) } else { (now, 0) });
        if steps >= LIVELOCK_STEPS {
            eprintln!("livelock: tasks of node {node} keep waking each other at {now} ns");
            std::process::exit(70);
        }
        self.jitter > 0 && self.yield_rng.borrow_mut().chance(self.jitter)
    }

    fn sync_time(&self, node: NodeId) -> Duration {
        let mut rng = self.latency_rng.borrow_mut();
        machine(node).sync + Duration::from_micros(100 + rng.below(self.sync_ms * 1_000) as u64)
    }

    fn apply_time(&self, node: NodeId) -> Duration {
        MACHINES.with_borrow_mut(|machines| {
            let machine = machines.entry(node).or_default();
            machine.apply + std::mem::take(&mut machine.next_apply)
        })
    }

    fn is_apply_hung(&self, node: NodeId) -> bool {
        machine(node).is_apply_hung
    }

    fn job_time(&self, _node: NodeId) -> Duration {
        let mut rng = self.latency_rng.borrow_mut();
        if rng.chance(50) { Duration::ZERO } else { rng.millis(1, 30) }
    }

    /// Nodes with an odd ID have a separate disk for the log.
    fn disk_usage(&self, path: &Path) -> (u64, u64) {
        let [data, log] = machine(current_node()).free;
        let (free, total) = match (current_node() % 2 == 1, path.ends_with("log")) {
            (true, true) => (log, 1 << 39),
            (true, false) => (data, 1 << 40),
            (false, _) => (data.or(log), 1 << 40),
        };
        (free.unwrap_or(total), total)
    }

    fn sync_dir(&self) -> std::io::Result<()> {
        rocksdb::disk::step().map_err(std::io::Error::other)
    }

    fn carry(
        &self,
        purpose: Purpose,
        request: Request<PeerBody>,
    ) -> BoxFuture<'static, Result<Response<PeerResponseBody>, SendError>> {
        net::send_request(purpose, request)
    }

    fn restores_leaders(&self) -> bool {
        self.leader_restore
    }
}

/// Randomness for the simulated disks.
pub(crate) struct DiskRng {
    pub(crate) rng: SeededRng,
    pub(crate) flush_percent: usize,
}

impl rocksdb::disk::DiskRandomness for DiskRng {
    fn random_below(&mut self, bound: usize) -> usize {
        self.rng.below(bound)
    }

    fn flush_percent(&self) -> usize {
        self.flush_percent
    }
}
