//! The faults of the nodes outside the healthy quorum.

use std::rc::Rc;
use std::time::Duration;

use kvorum::service::{Caller, Consistency};
use kvorum_core::NodeId;
use kvorum_torture::rng::SeededRng;
use rocksdb::disk::Crash;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use crate::cluster::{Cluster, call};
use crate::net::{self, links};
use crate::world;

/// Outlasts every run.
const FOREVER: Duration = Duration::from_secs(86_400);
/// Shorter than a leader's lease.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// The state in which a node stays throughout the liveness phase.
#[derive(Debug)]
pub(super) enum PermanentFault {
    Down,
    Paused,
    /// Its Raft thread hangs, while its API threads serve peers and a steady reader.
    HungRaft,
    /// It restarts with an empty data directory, at this interval.
    Wiped(Duration),
    HungFsync,
    /// Each fsync takes this long.
    SlowFsync(Duration),
    /// Applying each entry takes this long, except while it leads. A known limit: a leader does not give way for that.
    SlowApply(Duration),
    /// It can open connections, but accept none.
    BlockedPort,
    /// Its packets do not reach these nodes.
    CannotSendTo(Vec<NodeId>),
    /// The packets of these nodes do not reach it.
    CannotReceiveFrom(Vec<NodeId>),
    /// Large packets do not reach it, except while the leader is cut off from a node. A known limit: a leader does not give
    /// way if its quorum gets heartbeats but no entries.
    WrongMtu,
    /// Each of its connections carries this many bytes per second, which is less than the clients write.
    ThinLink(u64),
    /// Another program has filled one of its disks. Once the leader knows, the node exits if nothing is `free`, or
    /// gets a second fault.
    LowDisk {
        is_log: bool,
        free: u64,
        and: Option<Box<Self>>,
    },
}

impl PermanentFault {
    pub(super) fn random(node: NodeId, cluster: &Cluster, rng: &mut SeededRng) -> Self {
        let mut peers = cluster.all();
        peers.retain(|peer| *peer != node);
        let (first, percent) = (*rng.pick(&peers), *rng.pick(&[50, 100]));
        peers.retain(|peer| *peer == first || rng.chance(percent));
        match rng.below(12) {
            11 => Self::WrongMtu,
            9 | 10 => Self::LowDisk {
                is_log: rng.chance(30),
                free: *rng.pick(&[0, 1 << 20, 1 << 20, 1 << 30]),
                and: rng.chance(40).then(|| Self::random(node, cluster, rng).into()),
            },
            0 => Self::Down,
            1 if rng.chance(50) => Self::HungRaft,
            1 => Self::Paused,
            2 => Self::Wiped(if rng.chance(30) { FOREVER } else { rng.millis(200, 8_000) }),
            3 => Self::HungFsync,
            4 if rng.chance(50) => Self::SlowApply(Duration::from_millis(*rng.pick(&[20, 100, 400, 1_500]))),
            4 => Self::SlowFsync(Duration::from_millis(*rng.pick(&[100, 400, 1_500, 5_000]))),
            5 => Self::BlockedPort,
            6 => Self::CannotSendTo(peers),
            7 => Self::CannotReceiveFrom(peers),
            _ => Self::ThinLink(*rng.pick(&[8_000, 32_000, 100_000])),
        }
    }

    /// Returns whether the node's watches may be silent: it does not run, or its apply is slow.
    pub(super) fn excuses_silence(&self) -> bool {
        match self {
            Self::LowDisk { and: Some(next), .. } => next.excuses_silence(),
            fault => matches!(fault, Self::Paused | Self::SlowApply(_)),
        }
    }

    /// Keeps the claimed `node` in this state until `verdict` closes, and then releases it.
    pub(super) async fn inject(self, cluster: Rc<Cluster>, node: NodeId, verdict: watch::Receiver<()>) {
        self.hold(&cluster, node, verdict).await;
        world::fill_disk(node, false, None);
        cluster.release(node);
    }

    async fn hold(&self, cluster: &Cluster, node: NodeId, mut verdict: watch::Receiver<()>) {
        match self {
            Self::LowDisk { is_log, free, and } => {
                world::fill_disk(node, *is_log, Some(*free));
                sleep(Duration::from_secs(2)).await;
                if let Some(next) = if *free == 0 { Some(&Self::Down) } else { and.as_deref() } {
                    return Box::pin(next.hold(cluster, node, verdict)).await;
                }
            }
            Self::Down => cluster.crash(node, Crash::Machine).await,
            Self::Paused => cluster.service(node).into_iter().for_each(|(scope, _)| scope.pause()),
            Self::HungRaft => {
                cluster.service(node).into_iter().for_each(|(scope, _)| scope.pause_raft());
                let read = async |caller: Caller| caller.get(b"hung", None, Consistency::Linearizable).await;
                while timeout(READ_INTERVAL, verdict.changed()).await.is_err() {
                    let _ = timeout(READ_INTERVAL, call(cluster, node, read)).await;
                }
            }
            Self::Wiped(interval) => loop {
                cluster.wipe(node).await;
                cluster.start(node).await;
                if timeout(*interval, verdict.changed()).await.is_ok() {
                    break;
                }
            },
            Self::HungFsync => world::slow_disk(node, FOREVER),
            Self::SlowFsync(latency) => world::slow_disk(node, *latency),
            Self::SlowApply(time) => {
                while timeout(POLL_INTERVAL, verdict.changed()).await.is_err() {
                    let is_leader = cluster.service(node).is_some_and(|(_, service)| service.is_leader());
                    world::slow_apply(node, if is_leader { Duration::ZERO } else { *time });
                }
                world::slow_apply(node, Duration::ZERO);
            }
            Self::BlockedPort => net::block_port(node),
            Self::CannotSendTo(peers) => net::cut(&links(&[node], peers)),
            Self::CannotReceiveFrom(peers) => net::cut(&links(peers, &[node])),
            Self::WrongMtu => {
                while timeout(POLL_INTERVAL, verdict.changed()).await.is_err() {
                    let is_cut_off_leader = |id| {
                        let is_leader = cluster.service(id).is_some_and(|(_, service)| service.is_leader());
                        is_leader && cluster.all().into_iter().any(|other| net::is_cut(id, other))
                    };
                    net::drop_large_packets(node, !cluster.all().into_iter().any(is_cut_off_leader));
                }
            }
            Self::ThinLink(bytes_per_second) => net::throttle(node, *bytes_per_second),
        }
        let _ = verdict.changed().await;
        if matches!(self, Self::Down | Self::HungFsync) {
            cluster.crash(node, Crash::Machine).await;
            world::slow_disk(node, Duration::ZERO);
            cluster.start(node).await;
        }
    }
}
