//! Metrics history: the cluster's rates, latencies and readiness over the last hour, in ten-second steps.
//!
//! Each node samples itself at the end of a step, and shortly afterwards fetches the other members' new
//! samples. Every node thus has the samples of all nodes: those of a dead node are kept, and a restarted node
//! gets its own back with its first request. Nothing is persisted or logged. Steps are aligned to the wall
//! clock, so that they match the times that people use. Samples outside this node's last hour are dropped,
//! which also bounds memory use.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_core::NodeId;
use kvorum_core::metrics::Buckets;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::Service;
use crate::backups::revision_times::unix_ms;
use crate::members::state::NodeState;
use crate::openraft_network::transport::Purpose;
use kvorum_api::Status;

/// The length of a step, in milliseconds.
pub const STEP_MS: u64 = 10_000;
/// Number of steps retained.
const MAX_STEPS: u64 = 360;
/// Maximum number of nodes per step.
const MAX_NODES: usize = 64;
/// Delay between the end of a step and fetching from peers, whose clocks may lag slightly.
const FETCH_DELAY: Duration = Duration::from_secs(1);
/// Delay between the end of a step and its publication, which gives peers time to respond.
const PUBLISH_DELAY_MS: u64 = 2_000;

/// The metrics of one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StepMetrics {
    /// Reads per second.
    pub reads: f64,
    /// Executed writes per second.
    pub writes: f64,
    /// Median and 99th percentile write latency, in microseconds; null if there were no writes.
    #[schema(value_type = Option<Vec<u64>>)]
    pub write_us: Option<[u64; 2]>,
    /// Median and 99th percentile Raft log fsync latency, in microseconds; null if there were no fsyncs.
    #[schema(value_type = Option<Vec<u64>>)]
    pub log_sync_us: Option<[u64; 2]>,
}

impl StepMetrics {
    /// Combines two nodes' metrics: sums the rates and takes the higher latencies.
    fn merge(self, other: Self) -> Self {
        let slower = |one: Option<[u64; 2]>, other: Option<[u64; 2]>| {
            one.into_iter().chain(other).reduce(|[a, b], [c, d]| [a.max(c), b.max(d)])
        };
        Self {
            reads: tenths(self.reads + other.reads),
            writes: tenths(self.writes + other.writes),
            write_us: slower(self.write_us, other.write_us),
            log_sync_us: slower(self.log_sync_us, other.log_sync_us),
        }
    }
}

fn tenths(rate: f64) -> f64 {
    (rate * 10.0).round() / 10.0
}

/// One step of the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, ToSchema)]
pub struct HistoryStep {
    /// End of the step, in Unix milliseconds.
    pub time_ms: u64,
    /// The nodes whose metrics are included. The others were down, or have been unreachable since.
    pub nodes: Vec<u64>,
    /// The included nodes that were ready at the end of the step.
    pub ready: Vec<u64>,
    /// Their combined metrics.
    #[serde(flatten)]
    pub metrics: StepMetrics,
}

/// One step of one node.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Sample {
    step: u64,
    node: NodeId,
    ready: bool,
    metrics: StepMetrics,
}

/// The part of a peer status request that asks for samples.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct PeerStatusRequest {
    samples_after: Option<u64>,
}

/// A peer status response, with the requested samples.
#[derive(Serialize)]
pub(super) struct PeerStatusResponse {
    #[serde(flatten)]
    status: Status,
    #[serde(flatten)]
    samples: Option<Samples>,
}

#[derive(Serialize, Deserialize)]
struct Samples {
    samples: Vec<Sample>,
}

/// The samples of all nodes, by step and node.
#[derive(Default)]
pub(super) struct MetricsHistory(Mutex<BTreeMap<u64, BTreeMap<NodeId, Sample>>>);

impl MetricsHistory {
    fn add(&self, samples: impl IntoIterator<Item = Sample>, now_ms: u64) {
        let now = now_ms / STEP_MS;
        let retained = now.saturating_sub(MAX_STEPS)..=now + 1;
        let mut steps = self.0.lock();
        steps.retain(|step, _| retained.contains(step));
        for sample in samples.into_iter().filter(|sample| retained.contains(&sample.step)) {
            let nodes = steps.entry(sample.step).or_default();
            if nodes.len() < MAX_NODES {
                nodes.entry(sample.node).or_insert(sample);
            }
        }
    }

    /// Returns the last step that has a sample from `node`, or zero if there is none.
    fn last_step(&self, node: NodeId) -> u64 {
        self.0.lock().iter().rfind(|(_, nodes)| nodes.contains_key(&node)).map_or(0, |(step, _)| *step)
    }

    fn after(&self, step: u64) -> Vec<Sample> {
        self.0.lock().range(step.saturating_add(1)..).flat_map(|(_, nodes)| nodes.values().copied()).collect()
    }

    /// Returns the steps that are complete at `now_ms` and have samples, in order.
    pub(super) fn read(&self, now_ms: u64) -> Vec<HistoryStep> {
        let aggregate = |(step, nodes): (&u64, &BTreeMap<NodeId, Sample>)| HistoryStep {
            time_ms: step * STEP_MS,
            nodes: nodes.keys().copied().collect(),
            ready: nodes.values().filter(|sample| sample.ready).map(|sample| sample.node).collect(),
            metrics: nodes
                .values()
                .map(|sample| sample.metrics)
                .fold(StepMetrics::default(), StepMetrics::merge),
        };
        self.0.lock().range(..=now_ms.saturating_sub(PUBLISH_DELAY_MS) / STEP_MS).map(aggregate).collect()
    }
}

/// A reading of the node's counters.
struct CounterReading {
    at: Instant,
    reads: u64,
    writes: Buckets,
    log_syncs: Buckets,
}

impl CounterReading {
    fn since(&self, earlier: &Self) -> StepMetrics {
        let seconds = self.at.duration_since(earlier.at).as_secs_f64().max(1.0);
        let writes = self.writes.since(&earlier.writes);
        let log_syncs = self.log_syncs.since(&earlier.log_syncs);
        let p50_p99 = |times: Buckets| Some([times.percentile_us(50)?, times.percentile_us(99)?]);
        StepMetrics {
            reads: self.reads.saturating_sub(earlier.reads) as f64 / seconds,
            writes: writes.count() as f64 / seconds,
            write_us: p50_p99(writes),
            log_sync_us: p50_p99(log_syncs),
        }
    }
}

impl Service {
    /// Starts recording the metrics history, until the service is dropped.
    pub fn start_metrics_history(self: &Arc<Self>) {
        self.node.runtime.spawn(run(Arc::downgrade(self), self.read_counters()));
    }

    fn read_counters(&self) -> CounterReading {
        let counters = &self.consensus.counters;
        CounterReading {
            at: Instant::now(),
            reads: counters.reads_linearizable.get() + counters.reads_local.get(),
            writes: self.stats.write_latency.read(),
            log_syncs: self.node.log.metrics().syncs,
        }
    }

    /// Handles a peer's status request.
    pub(super) fn status_for_peer(&self, request: &PeerStatusRequest) -> PeerStatusResponse {
        let samples = request.samples_after.map(|step| Samples { samples: self.stats.history.after(step) });
        PeerStatusResponse { status: self.status(), samples }
    }

    /// Fetches from each peer all samples newer than the last one held for that peer.
    async fn fetch_samples(&self) {
        let membership = self.consensus.raft_status().membership;
        let history = &self.stats.history;
        let others = membership.nodes().filter(|(id, _)| *id != &self.node.id() && self.node.is_member());
        let requests = others.map(|(id, _)| async move {
            let request = PeerStatusRequest { samples_after: Some(history.last_step(*id)) };
            // An unresponsive member leaves a gap, which is filled once it responds again.
            if let Ok((_, response)) =
                self.members.peers.request_status(Purpose::Forward, *id, &request).await
                && let Ok(Samples { samples }) = serde_json::from_slice(&response)
            {
                history.add(samples, unix_ms());
            }
        });
        join_all(requests).await;
    }
}

/// Samples and fetches once per step. Holds only a weak reference while sleeping, so that it does not keep
/// the service alive.
async fn run(service: Weak<Service>, mut previous: CounterReading) -> Option<()> {
    loop {
        tokio::time::sleep(FETCH_DELAY).await;
        service.upgrade()?.fetch_samples().await;

        // Sample at multiples of the step, so that the samples of all members line up.
        let now_ms = unix_ms();
        tokio::time::sleep(Duration::from_millis(STEP_MS - now_ms % STEP_MS)).await;
        let service = service.upgrade()?;
        let current = service.read_counters();
        let now_ms = unix_ms();
        let sample = Sample {
            // Round, because the timer and the wall clock may differ slightly.
            step: (now_ms + STEP_MS / 2) / STEP_MS,
            node: service.node.id(),
            ready: service.members.state() == NodeState::Ready,
            metrics: current.since(&previous),
        };
        service.stats.history.add(service.node.is_member().then_some(sample), now_ms);
        previous = current;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(step: u64, node: NodeId, writes: f64, write_us: Option<[u64; 2]>) -> Sample {
        let metrics = StepMetrics { writes, write_us, ..StepMetrics::default() };
        Sample { step, node, ready: write_us.is_some(), metrics }
    }

    /// Samples that do not decode would be dropped silently during an upgrade.
    #[test]
    fn samples_of_first_release_are_decoded() {
        let recorded = include_str!("../../tests/format_fixtures/0.1.0-samples.peer");
        let [request, response] = ["samples-request ", "samples-response "]
            .map(|kind| recorded.lines().find_map(|line| line.strip_prefix(kind)).unwrap());
        assert_eq!(serde_json::from_str::<PeerStatusRequest>(request).unwrap().samples_after, Some(6));

        let metrics =
            StepMetrics { reads: 1.5, writes: 2.5, write_us: Some([3, 4]), log_sync_us: Some([5, 6]) };
        let expected = [Sample { step: 7, node: 2, ready: true, metrics }];
        assert_eq!(serde_json::from_str::<Samples>(response).unwrap().samples, expected);
    }

    #[test]
    fn step_sums_rates_and_takes_highest_latency() {
        let history = MetricsHistory::default();
        let samples =
            [sample(7, 1, 0.1, Some([5, 90])), sample(7, 2, 0.2, Some([8, 20])), sample(7, 3, 0.0, None)];
        // Each sample arrives from several peers.
        history.add([samples, samples].concat(), 7 * STEP_MS);
        assert_eq!(history.read(7 * STEP_MS), [], "peers may not have been queried yet");
        let metrics = StepMetrics { writes: 0.3, write_us: Some([8, 90]), ..StepMetrics::default() };
        let step = HistoryStep { time_ms: 7 * STEP_MS, nodes: vec![1, 2, 3], ready: vec![1, 2], metrics };
        assert_eq!(history.read(7 * STEP_MS + PUBLISH_DELAY_MS), [step]);
    }

    #[test]
    fn restarted_node_fetches_history_then_only_new_samples() {
        let (kept, restarted, now_ms) = (MetricsHistory::default(), MetricsHistory::default(), 9 * STEP_MS);
        kept.add([sample(5, 1, 1.0, None), sample(5, 2, 1.0, None), sample(8, 2, 1.0, None)], now_ms);
        restarted.add(kept.after(restarted.last_step(2)), now_ms);
        let nodes: Vec<_> = restarted.read(now_ms).into_iter().map(|step| step.nodes).collect();
        assert_eq!(nodes, [vec![1, 2], vec![2]]);
        assert_eq!(kept.after(restarted.last_step(2)), []);
    }

    #[test]
    fn history_is_bounded_in_steps_and_nodes() {
        let history = MetricsHistory::default();
        let samples = (0..1_000).flat_map(|step| (0..100).map(move |node| sample(step, node, 1.0, None)));
        history.add(samples, 500 * STEP_MS);
        assert_eq!(history.after(0).len(), (MAX_STEPS as usize + 2) * MAX_NODES);
        history.add(None, 2_000 * STEP_MS);
        assert_eq!(history.after(0), []);
    }
}
