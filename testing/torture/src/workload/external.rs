//! The watch workload for an external cluster: any server of etcd's API, reached over gRPC only.
//!
//! Writers change a few keys through every node, while watchers move between nodes and resume from their
//! last resume point. At the end, every node replays its whole history, and the torture's checkers verify
//! all of it. The cluster must be empty at the start. The caller may kill and restart nodes during the run,
//! but all of them must be running at its end.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures_util::future::try_join_all;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_harness::dial::Dialer;
use kvorum_harness::rng::SeededRng;
use pb::kv_client::KvClient;
use tokio::time::{Instant, sleep, timeout};

use super::network::Network;
use super::session::{Phase, Session, Shared};
use super::watch::{Placement, until_end};
use super::{Endpoint, Recorded, grpc_client, unexpected_responses};
use crate::check::{Problem, Verdict, check};
use crate::history::{ClientRequest, NodeState, Operation, Outcome, Step, WatchLog, WatchOptions};
use crate::record::Clock;

/// The number of keys that are written.
const KEYS: usize = 12;
/// The prefix of all keys.
const PREFIX: &str = "watched/";
/// The timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for all nodes to respond, and for all events to arrive after the last write.
const SETTLE: Duration = Duration::from_secs(30);
/// The delay before a retry.
const RETRY: Duration = Duration::from_millis(50);
/// How long each fifth of the watchers stays on one node, in milliseconds. The first outlasts any run.
const STAYS: [u64; 5] = [1 << 30, 700, 1_400, 2_100, 2_800];

/// The options of a run.
#[derive(Debug, Clone, Args)]
pub struct Plan {
    /// The nodes of one empty cluster, as HOST:PORT.
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// How long to write, in seconds.
    #[arg(long, default_value_t = 10, value_parser = kvorum_units::seconds::<u64>)]
    seconds: u64,
    /// The number of concurrent writers.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// The number of watchers.
    #[arg(long, default_value_t = 12)]
    watchers: usize,
    /// The random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    exemptions: Exemptions,
}

/// The checks that etcd is known to fail.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(super) struct Exemptions {
    /// Request no progress notifications: etcd before 3.5.8 may send them too early.
    #[arg(long)]
    pub(super) no_progress: bool,
    /// Do not resume from a header that is ahead of its events: etcd sends these with a backlog.
    #[arg(long)]
    pub(super) exempt_backlog: bool,
}

/// Runs the workload and checks its history.
///
/// # Errors
/// When the cluster is not empty, or a node is unreachable at the start or at the end.
pub async fn run(plan: &Plan) -> Result<Verdict> {
    let endpoint = |(node, grpc): (_, &String)| Endpoint { node, http: String::new(), grpc: grpc.clone() };
    let nodes: Arc<[_]> = (1..).zip(&plan.endpoints).map(endpoint).collect();
    let is_empty = read_states(&nodes).await?.iter().all(|state| state.revision == 1);
    ensure!(is_empty, "the cluster at {} is not empty; start a new one", plan.endpoints.join(","));
    let (_endpoints, known) = tokio::sync::watch::channel(Arc::clone(&nodes));
    let (phase, phases) = tokio::sync::watch::channel(Phase::Work);
    let shared = Shared::new(Clock::new(), TIMEOUT, known, phases);
    let shared = Arc::new(Shared { external: Some(plan.exemptions), ..shared });
    let mut rng = SeededRng::new(plan.seed);

    let watchers = (0..plan.watchers).zip(STAYS.into_iter().cycle());
    let mut watchers: Vec<_> = watchers
        .map(|(number, stay)| tokio::spawn(watch(Arc::clone(&shared), rng.fork(), number, stay)))
        .collect();
    let end = Instant::now() + Duration::from_secs(plan.seconds);
    let writers = (0..plan.writers).map(|_| tokio::spawn(write(Network::session(&shared, rng.fork()), end)));
    let mut operations = try_join_all(writers).await?.concat();
    let mut session = Network::session(&shared, rng.fork());
    let (revision, states) = write_last(&mut session, &nodes).await?;
    operations.extend(session.into_operations());

    phase.send_replace(Phase::Finish { revision, deadline: Instant::now() + SETTLE });
    for node in nodes.iter() {
        let all = (String::new(), WatchOptions { prev_kv: true, ..WatchOptions::default() });
        let replay =
            until_end(Arc::clone(&shared), rng.fork(), all, Some(2), Placement::Pinned(node.clone()));
        watchers.push(tokio::spawn(replay));
    }
    let logs = try_join_all(watchers).await?.into_iter();
    let logs = logs.map(|log| WatchLog { until: Some(revision), ..log }).collect();
    let recorded = Recorded { operations, watches: logs, ..Recorded::default() };
    let malformed = unexpected_responses(&recorded);
    let mut verdict = check(&recorded.into_history(states));
    verdict.problems.extend(malformed.into_iter().map(|text| {
        let (check, kind) = ("responses".to_owned(), "malformed".to_owned());
        Problem { check, kind, text, key: None, operations: Vec::new() }
    }));
    Ok(verdict)
}

fn key(number: usize) -> String {
    format!("{PREFIX}{:02}", number % KEYS)
}

/// Watches all keys, one key or a range, with options that depend on `number`.
async fn watch(shared: Arc<Shared>, mut rng: SeededRng, number: usize, stay_ms: u64) -> WatchLog {
    let (key, range_end) = match number % 3 {
        0 => (PREFIX.to_owned(), None),
        1 => (key(rng.below(KEYS)), Some(String::new())),
        _ => (key(rng.below(KEYS)), Some(format!("{PREFIX}{KEYS}"))),
    };
    let (fragment, require_leader) = (number % 4 == 3, number.is_multiple_of(2));
    let options = WatchOptions { range_end, prev_kv: rng.chance(50), fragment, require_leader };
    // To a watcher that starts in the future, every node looks like one that lags.
    let ahead = if rng.chance(50) { 0 } else { rng.below(300) as i64 };
    let from = rng.chance(50).then_some(2 + ahead);
    until_end(shared, rng, (key, options), from, Placement::Moving(Duration::from_millis(stay_ms))).await
}

/// Puts and deletes keys until `end`: mostly one, sometimes several in one revision.
async fn write(mut session: Session<Network>, end: Instant) -> Vec<Operation> {
    while Instant::now() < end {
        let Session { rng, shared, .. } = &mut session;
        let (first, count) = (rng.below(KEYS), if rng.chance(25) { 2 + rng.below(3) } else { 1 });
        let steps = (0..count).map(|offset| {
            // A transaction starts with a put, whose unique value identifies it if its outcome is unknown.
            if (count > 1 && offset == 0) || rng.chance(80) {
                Step::put(key(first + offset), shared.new_value().to_string())
            } else {
                Step::Delete { key: key(first + offset) }
            }
        });
        let request = ClientRequest::txn(Vec::new(), steps.collect(), Vec::new());
        session.call(request).await;
    }
    session.into_operations()
}

/// Puts all keys in one revision, so that every watcher has a last event to wait for. Returns that revision
/// and the state of every node at it.
async fn write_last(session: &mut Session<Network>, nodes: &[Endpoint]) -> Result<(i64, Vec<NodeState>)> {
    let end = Instant::now() + SETTLE;
    loop {
        let puts = (0..KEYS).map(|number| Step::put(key(number), session.shared.new_value().to_string()));
        let request = ClientRequest::txn(Vec::new(), puts.collect(), Vec::new());
        let outcome = session.call(request).await;
        if let Outcome::Done { revision, .. } = outcome {
            let states = read_states(nodes).await?;
            // A write that had timed out may have been committed later.
            if states.iter().all(|state| state.revision <= revision) {
                return Ok((revision, states));
            }
        }
        ensure!(Instant::now() < end, "the last write did not succeed within {SETTLE:?}: {outcome:?}");
    }
}

/// Reads all keys from every node, and waits for nodes that are still starting.
async fn read_states(nodes: &[Endpoint]) -> Result<Vec<NodeState>> {
    let end = Instant::now() + SETTLE;
    try_join_all(nodes.iter().map(|node| async move {
        loop {
            match read_state(node).await {
                Err(_) if Instant::now() < end => sleep(RETRY).await,
                read => return read.with_context(|| format!("cannot read the keys of {}", node.grpc)),
            }
        }
    }))
    .await
}

async fn read_state(node: &Endpoint) -> Result<NodeState> {
    let mut kv = KvClient::new(grpc_client::channel(&node.grpc, &Dialer::default())?);
    let (key, range_end) = grpc_client::prefix_range("");
    let request = kv.range(pb::RangeRequest { key, range_end, ..Default::default() });
    let response = timeout(TIMEOUT, request).await??.into_inner();
    let records =
        response.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).ok().zip(grpc_client::record(kv)));
    let records = records.collect::<Option<_>>().context("a key or value is not UTF-8")?;
    let revision = response.header.context("the response has no header")?.revision;
    Ok(NodeState { node: node.node, revision, records, ..NodeState::default() })
}
