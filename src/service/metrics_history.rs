//! The cluster's last hour: rates, latencies and who was ready, in steps of ten seconds.
//!
//! Each node measures itself at the end of a step, and a moment later fetches what the others have added.
//! So all keep the figures of all: those of a dead node stay, and a restarted one gets its past back with its
//! first question. Nothing is stored or logged. Steps are counted on the wall clock, as people name them;
//! figures from outside this node's own last hour are dropped, which also bounds the table.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::Service;
use crate::NodeId;
use crate::backups::revision_times::unix_ms;
use crate::members::status::Status;
use crate::metrics::Buckets;

/// The length of a step, in milliseconds.
pub const STEP_MS: u64 = 10_000;
/// The steps that are kept.
const STEPS: u64 = 360;
/// The nodes of which a step has figures, at most.
const MOST_NODES: usize = 64;
/// How long after the end of a step the others are asked, whose clocks may be a little behind.
const LAG: Duration = Duration::from_secs(1);
/// How long after its end a step is told: the others have answered by then.
const SETTLED_MS: u64 = 2_000;

/// The figures of one step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct StepFigures {
    /// Reads per second.
    pub reads: f64,
    /// Writes per second that were carried out.
    pub writes: f64,
    /// The median and the 99th percentile of writes, in microseconds; null without any.
    #[schema(value_type = Option<Vec<u64>>)]
    pub write_us: Option<[u64; 2]>,
    /// The same for syncs of the log.
    #[schema(value_type = Option<Vec<u64>>)]
    pub log_sync_us: Option<[u64; 2]>,
}

impl StepFigures {
    /// Rates are added up, and latencies are those of the slower node.
    fn and(self, other: Self) -> Self {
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
pub struct TimelineStep {
    /// Its end, in milliseconds of Unix time.
    pub time_ms: u64,
    /// The nodes whose figures it has. Others were down, or have been out of reach since.
    pub nodes: Vec<u64>,
    /// Those of them that were ready at its end.
    pub ready: Vec<u64>,
    /// Their figures together.
    #[serde(flatten)]
    pub metrics: StepFigures,
}

/// One step of one node.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Sample {
    step: u64,
    node: NodeId,
    ready: bool,
    metrics: StepFigures,
}

/// The part of a question for a status that asks for samples too. Releases that keep none ignore it.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Question {
    samples_after: Option<u64>,
}

/// A status with the samples that were asked for.
#[derive(Serialize)]
pub(super) struct Answer {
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
pub(super) struct Timeline(Mutex<BTreeMap<u64, BTreeMap<NodeId, Sample>>>);

impl Timeline {
    fn add(&self, samples: impl IntoIterator<Item = Sample>, now_ms: u64) {
        let now = now_ms / STEP_MS;
        let kept = now.saturating_sub(STEPS)..=now + 1;
        let mut steps = self.0.lock();
        steps.retain(|step, _| kept.contains(step));
        for sample in samples.into_iter().filter(|sample| kept.contains(&sample.step)) {
            let nodes = steps.entry(sample.step).or_default();
            if nodes.len() < MOST_NODES {
                nodes.entry(sample.node).or_insert(sample);
            }
        }
    }

    /// The last step of which `node` has a sample here; zero if there is none.
    fn last_of(&self, node: NodeId) -> u64 {
        self.0.lock().iter().rfind(|(_, nodes)| nodes.contains_key(&node)).map_or(0, |(step, _)| *step)
    }

    fn after(&self, step: u64) -> Vec<Sample> {
        self.0.lock().range(step.saturating_add(1)..).flat_map(|(_, nodes)| nodes.values().copied()).collect()
    }

    /// The steps that are over at `now_ms` and of which any node has figures, in order.
    pub(super) fn read(&self, now_ms: u64) -> Vec<TimelineStep> {
        let together = |(step, nodes): (&u64, &BTreeMap<NodeId, Sample>)| TimelineStep {
            time_ms: step * STEP_MS,
            nodes: nodes.keys().copied().collect(),
            ready: nodes.values().filter(|sample| sample.ready).map(|sample| sample.node).collect(),
            metrics: nodes
                .values()
                .map(|sample| sample.metrics)
                .fold(StepFigures::default(), StepFigures::and),
        };
        self.0.lock().range(..=now_ms.saturating_sub(SETTLED_MS) / STEP_MS).map(together).collect()
    }
}

/// A node's counters at one moment.
struct Counted {
    at: Instant,
    reads: u64,
    writes: Buckets,
    log_syncs: Buckets,
}

impl Counted {
    fn since(&self, earlier: &Self) -> StepFigures {
        let seconds = self.at.duration_since(earlier.at).as_secs_f64().max(1.0);
        let (writes, log_syncs) =
            (self.writes.since(&earlier.writes), self.log_syncs.since(&earlier.log_syncs));
        let usual_and_slow = |times: Buckets| Some([times.percentile_us(50)?, times.percentile_us(99)?]);
        StepFigures {
            reads: self.reads.saturating_sub(earlier.reads) as f64 / seconds,
            writes: writes.count() as f64 / seconds,
            write_us: usual_and_slow(writes),
            log_sync_us: usual_and_slow(log_syncs),
        }
    }
}

impl Service {
    /// Begins to keep the last hour, for as long as the service lives.
    pub fn keep_timeline(self: &Arc<Self>) {
        self.node.runtime.spawn(keep(Arc::downgrade(self), self.counted()));
    }

    fn counted(&self) -> Counted {
        let counters = &self.consensus.counters;
        Counted {
            at: Instant::now(),
            reads: counters.reads_linearizable.get() + counters.reads_local.get(),
            writes: self.stats.write_times.read(),
            log_syncs: self.node.log.metrics().syncs,
        }
    }

    /// Answers a member that asks for this node's status.
    pub(super) fn status_for_peer(&self, question: &Question) -> Answer {
        let samples = question.samples_after.map(|step| Samples { samples: self.stats.timeline.after(step) });
        Answer { status: self.status(), samples }
    }

    /// Asks each other member for all that it has beyond its own last sample here.
    async fn fetch_samples(&self) {
        let (membership, timeline) = (self.consensus.view().membership, &self.stats.timeline);
        let others = membership.nodes().filter(|(id, _)| *id != &self.node.id() && self.node.is_member());
        let asked = others.map(|(id, member)| async move {
            let question = Question { samples_after: Some(timeline.last_of(*id)) };
            // A member that does not answer leaves a gap, which is filled once it does.
            if let Ok((_, answer)) = self.members.ask_status(*id, &member.addr, &question).await
                && let Ok(Samples { samples }) = serde_json::from_slice(&answer)
            {
                timeline.add(samples, unix_ms());
            }
        });
        join_all(asked).await;
    }
}

/// Holds the service only while it works, so that its waiting keeps nothing open.
async fn keep(service: Weak<Service>, mut before: Counted) -> Option<()> {
    loop {
        tokio::time::sleep(LAG).await;
        service.upgrade()?.fetch_samples().await;
        let now_ms = unix_ms();
        tokio::time::sleep(Duration::from_millis(STEP_MS - now_ms % STEP_MS)).await;
        let service = service.upgrade()?;
        let (counted, now_ms) = (service.counted(), unix_ms());
        let sample = Sample {
            // The timer and the wall clock need not agree to the millisecond.
            step: (now_ms + STEP_MS / 2) / STEP_MS,
            node: service.node.id(),
            ready: service.consensus.trouble().is_none(),
            metrics: counted.since(&before),
        };
        service.stats.timeline.add(service.node.is_member().then_some(sample), now_ms);
        before = counted;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(step: u64, node: NodeId, writes: f64, write_us: Option<[u64; 2]>) -> Sample {
        let metrics = StepFigures { writes, write_us, ..StepFigures::default() };
        Sample { step, node, ready: write_us.is_some(), metrics }
    }

    #[test]
    fn a_step_adds_the_rates_of_its_nodes_and_has_the_latencies_of_the_slowest() {
        let timeline = Timeline::default();
        let samples =
            [sample(7, 1, 0.1, Some([5, 90])), sample(7, 2, 0.2, Some([8, 20])), sample(7, 3, 0.0, None)];
        // Each sample comes by several ways.
        timeline.add([samples, samples].concat(), 7 * STEP_MS);
        assert_eq!(timeline.read(7 * STEP_MS), [], "the others may not have been asked yet");
        let metrics = StepFigures { writes: 0.3, write_us: Some([8, 90]), ..StepFigures::default() };
        let step = TimelineStep { time_ms: 7 * STEP_MS, nodes: vec![1, 2, 3], ready: vec![1, 2], metrics };
        assert_eq!(timeline.read(7 * STEP_MS + SETTLED_MS), [step]);
    }

    #[test]
    fn a_node_that_begins_empty_gets_the_past_of_all_and_then_only_what_is_new() {
        let (kept, restarted, now_ms) = (Timeline::default(), Timeline::default(), 9 * STEP_MS);
        kept.add([sample(5, 1, 1.0, None), sample(5, 2, 1.0, None), sample(8, 2, 1.0, None)], now_ms);
        restarted.add(kept.after(restarted.last_of(2)), now_ms);
        let nodes: Vec<_> = restarted.read(now_ms).into_iter().map(|step| step.nodes).collect();
        assert_eq!(nodes, [vec![1, 2], vec![2]]);
        assert_eq!(kept.after(restarted.last_of(2)), []);
    }

    #[test]
    fn an_hour_is_kept_whatever_clocks_and_members_say() {
        let timeline = Timeline::default();
        let samples = (0..1_000).flat_map(|step| (0..100).map(move |node| sample(step, node, 1.0, None)));
        timeline.add(samples, 500 * STEP_MS);
        assert_eq!(timeline.after(0).len(), (STEPS as usize + 2) * MOST_NODES);
        timeline.add(None, 2_000 * STEP_MS);
        assert_eq!(timeline.after(0), []);
    }
}
