//! Fault injection: chooses the kind, time and target of each fault.

use std::rc::Rc;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_torture::rng::SeededRng;
use rocksdb::disk::Crash;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::plan::{Fault, Plan};
use crate::watcher::Watcher;
use crate::{net, operator, system, trace, world};

/// Timeout of an operator's request.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(15);

/// One source of faults.
pub(crate) struct Nemesis {
    pub(crate) cluster: Rc<Cluster>,
    pub(crate) watcher: Rc<Watcher>,
    pub(crate) rng: SeededRng,
    pub(crate) plan: Plan,
}

impl Nemesis {
    /// Injects faults until the simulated time `until`.
    pub(crate) async fn run(mut self, until: Duration) {
        if self.plan.faults.is_empty() {
            return;
        }
        loop {
            let interval = self.rng.millis(1, self.plan.fault_interval_ms + 1);
            sleep(interval).await;
            if u128::from(system::now()) >= until.as_nanos() {
                return;
            }
            let fault = *self.rng.pick(&self.plan.faults);
            let duration = self.rng.millis(1, self.plan.fault_ms + 1);
            trace::record(|| format!("fault: {fault:?} for {duration:?}"));
            self.inject(fault, duration).await;
        }
    }

    /// Picks a running node, with a bias towards the leader.
    fn victim(&mut self) -> Option<NodeId> {
        let running = self.cluster.running();
        if let Some(leader) = self.cluster.leader()
            && self.rng.chance(50)
        {
            return Some(leader);
        }
        if running.is_empty() { None } else { Some(*self.rng.pick(&running)) }
    }

    async fn inject(&mut self, fault: Fault, duration: Duration) {
        let Some(victim) = self.victim() else { return };
        match fault {
            Fault::Kill => self.take_down(&[victim], Some(Crash::Process), duration).await,
            Fault::PowerLoss => self.take_down(&[victim], Some(Crash::Machine), duration).await,
            Fault::Stop => self.take_down(&[victim], None, duration).await,
            Fault::Blackout => {
                let all = self.cluster.running();
                let percent = *self.rng.pick(&[50, 100, 100]);
                let victims: Vec<_> = all.into_iter().filter(|_| self.rng.chance(percent)).collect();
                self.take_down(&victims, Some(Crash::Machine), duration).await;
            }
            Fault::Partition | Fault::OneWay | Fault::SlowLinks => {
                self.disrupt_links(fault, victim, duration).await
            }
            Fault::Pause => {
                let Some((scope, _)) = self.cluster.service(victim) else { return };
                scope.pause();
                sleep(duration).await;
                scope.resume();
            }
            Fault::SlowDisk => {
                let sync = self.rng.millis(10, 400);
                world::slow_disk(victim, sync);
                sleep(duration).await;
                world::slow_disk(victim, Duration::ZERO);
            }
            Fault::FailedSync => self.cluster.fail_next_sync(victim),
            Fault::Clock => {
                let skew_ms = self.rng.below(2_000_000) as i64 - 1_000_000;
                world::skew_clock(victim, skew_ms * 1_000_000);
            }
            Fault::Snapshot | Fault::Compact | Fault::Transfer => self.run_admin_op(fault, victim).await,
            // The entries that a wiped node acknowledged must remain on a quorum of the others, so membership
            // must not change during a wipe.
            Fault::Membership => {
                let cluster = Rc::clone(&self.cluster);
                if let Ok(_members) = cluster.membership_lock.try_lock() {
                    self.run_admin_op(fault, victim).await;
                }
            }
            Fault::Wipe => self.wipe(victim, duration).await,
            Fault::Replace => {
                let Ok(members) = self.cluster.membership_lock.try_lock() else { return };
                if !operator::run(&self.cluster, &mut self.rng).await {
                    // As in `wipe`.
                    std::mem::forget(members);
                }
            }
        }
    }

    /// Takes nodes down for a while: by `crash`, or by graceful shutdown if that is `None`.
    async fn take_down(&mut self, nodes: &[NodeId], crash: Option<Crash>, duration: Duration) {
        let claimed: Vec<_> = nodes.iter().copied().filter(|node| self.cluster.try_claim(*node)).collect();
        for node in &claimed {
            match crash {
                Some(crash) => self.cluster.crash(*node, crash).await,
                None => self.cluster.stop(*node).await,
            }
        }
        // Sometimes restart immediately, before the peers have noticed.
        sleep(if self.rng.chance(50) { duration } else { Duration::from_millis(1) }).await;
        for node in claimed {
            self.cluster.start(node).await;
            self.cluster.release(node);
        }
    }

    /// Restarts a voter with an empty data directory, and waits for it to catch up.
    async fn wipe(&mut self, victim: NodeId, duration: Duration) {
        let cluster = Rc::clone(&self.cluster);
        let Ok(members) = cluster.membership_lock.try_lock() else { return };
        if !cluster.can_spare(victim) || !cluster.try_claim(victim) {
            return;
        }
        cluster.wipe(victim).await;
        sleep(if self.rng.chance(50) { duration } else { Duration::from_millis(1) }).await;
        cluster.start(victim).await;
        cluster.release(victim);
        let caught_up = async {
            while !cluster.has_caught_up(victim) {
                sleep(Duration::from_millis(50)).await;
            }
        };
        if timeout(OPERATOR_TIMEOUT, caught_up).await.is_err() {
            // Other faults prevent it from catching up. Leak the lock so that no second node is wiped.
            trace::record(|| format!("{victim} has not caught up"));
            std::mem::forget(members);
        }
    }

    async fn disrupt_links(&mut self, fault: Fault, victim: NodeId, duration: Duration) {
        let all = self.cluster.all();
        let victim_only = self.rng.chance(50);
        let side: Vec<_> = all
            .iter()
            .copied()
            .filter(|node| *node == victim || (!victim_only && self.rng.chance(40)))
            .collect();
        let mut links: Vec<(NodeId, NodeId)> = Vec::new();
        for one in &side {
            for other in all.iter().filter(|other| !side.contains(other)) {
                links.push((*one, *other));
                links.push((*other, *one));
            }
        }
        if fault == Fault::OneWay {
            let outwards = self.rng.chance(50);
            links.retain(|(from, _)| side.contains(from) == outwards);
        }
        if fault == Fault::SlowLinks {
            net::slow(&links, self.rng.millis(5, 500));
        } else {
            net::cut(&links);
        }
        sleep(duration).await;
        if fault == Fault::SlowLinks { net::restore_latency(&links) } else { net::heal_links(&links) }
    }

    /// Sends an admin request. It may fail without violating any guarantee.
    async fn run_admin_op(&mut self, fault: Fault, node: NodeId) {
        let Some((scope, service)) = self.cluster.service(node) else { return };
        let seen = self.watcher.seen();
        if fault == Fault::Compact {
            self.cluster.announce_compaction(node, seen);
        }
        let nodes = self.cluster.all();
        let (other, removes) = (*self.rng.pick(&nodes), self.rng.chance(50));
        let switches_over = fault == Fault::Membership && self.rng.chance(25);
        let standby = self.cluster.non_voters(node);
        let operator = service.caller(self.cluster.operator());
        let task = scope.handle().spawn(async move {
            if fault == Fault::Snapshot {
                operator.build_snapshot().await.map(|_| ())
            } else if fault == Fault::Compact {
                operator.compact(seen, false).await.map(|_| ())
            } else if fault == Fault::Transfer {
                operator.transfer_leader(None).await.map(|_| ())
            } else if switches_over {
                // The spare nodes are the standby, or else the voters of before the last switchover.
                for id in &standby {
                    let _ = operator.add_learner(*id, net::addr(*id)).await;
                }
                operator.switchover(standby).await.map(drop)
            } else if removes {
                operator.remove_member(other, false).await
            } else {
                match operator.add_learner(other, net::addr(other)).await {
                    Ok(()) => operator.promote(other).await,
                    Err(error) => Err(error),
                }
            }
        });
        let result = timeout(OPERATOR_TIMEOUT, task).await.ok().and_then(Result::ok);
        if fault == Fault::Membership {
            self.cluster.requests.record(&if switches_over { nodes } else { vec![other] }, result.as_ref());
        }
        trace::record(|| format!("operator at {node}: {fault:?} {other} -> {result:?}"));
    }
}
