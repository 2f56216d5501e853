//! One run: a cluster under concurrent client load and faults, followed by the verdict.
//!
//! The history, fault timeline, report and node logs remain in the run's directory. A run whose cluster does
//! not converge fails regardless of the clients' responses, because there is no complete history to check.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use kvorum_harness::rng::SeededRng;
use serde::{Deserialize, Serialize};

use crate::check;
use crate::cluster::{Cluster, IMAGE_BYTES, Settings, image_disks_work};
use crate::fault::Nemesis;
use crate::history::{History, NodeState};
use crate::options::RunConfig;
use crate::record::Clock;
use crate::report::{self, Check, Problem, RunMetadata, Spread, Verdict};
use crate::restores::{RestoreResult, Restorer};
use crate::timeline::{FaultKind, FaultRecord};
use crate::workload::{Clients, Options, Readers, Recorded};

/// Time allowed for the cluster to converge at the end.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);
/// Longer than any client's lease TTL, so that all leases have expired afterwards.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(8);
/// File descriptor limit of each node: the usual default.
const FD_LIMIT: u64 = 1_024;
/// One in `EARLY_RESTORE_RATIO` restores runs during fault injection, at most one per
/// `EARLY_RESTORE_INTERVAL_SECONDS`.
const EARLY_RESTORE_RATIO: u64 = 4;
const EARLY_RESTORE_INTERVAL_SECONDS: u64 = 15;

/// The result of a completed run.
#[derive(Debug)]
pub struct RunResult {
    /// The checkers' verdict.
    pub verdict: Verdict,
    /// The run's seed, duration and command line.
    pub run: RunMetadata,
    /// The injected faults.
    pub fault_records: Vec<FaultRecord>,
    /// The number of client operations.
    pub operations: usize,
    /// The number of operations with an unknown outcome.
    pub unknown: usize,
    /// The time from killing a leader to the next acknowledged write; `None` if no leader was killed.
    pub failover: Option<Spread>,
    /// Path of the report page.
    pub page: PathBuf,
    /// Faults that are unsupported on this machine, with how often they were selected.
    pub skipped: Vec<(&'static str, u64)>,
}

/// What a run's directory records in addition to the history.
#[derive(Debug, Serialize, Deserialize)]
struct RunRecord {
    run: RunMetadata,
    fault_records: Vec<FaultRecord>,
    /// Violations that the harness or the clients detected directly.
    violations: Vec<Problem>,
    /// True if the final state comes from `kvorum recover`, so that no watcher saw the last revisions.
    is_recovered: bool,
    /// See [`Recorded::counts`].
    counts: BTreeMap<String, u64>,
}

/// The part of a run that random faults and bit rot share: the cluster, the clients and the verdict.
pub(crate) struct Runner {
    pub(crate) cluster: Cluster,
    pub(crate) restorer: Arc<Restorer>,
    pub(crate) clock: Clock,
    /// The injected faults, for the report.
    pub(crate) fault_records: Vec<FaultRecord>,
    /// The violations that were found outside the checkers.
    pub(crate) violations: Vec<Problem>,
    /// See [`RunRecord::is_recovered`].
    pub(crate) is_recovered: bool,
}

impl Runner {
    /// Bootstraps a cluster and starts its clients.
    pub(crate) async fn start(
        settings: Settings,
        options: Options,
        rng: SeededRng,
    ) -> Result<(Self, Clients)> {
        let clock = Clock::since(settings.started);
        let mut cluster = Cluster::bootstrap(settings).await?;
        let restorer = Arc::new(Restorer::new(&mut cluster, clock)?);
        let options = Options { dialer: cluster.dialer(), ..options };
        let clients = Clients::start(cluster.endpoints().borrow().clone(), &options, clock, rng);
        let (fault_records, violations) = (Vec::new(), Vec::new());
        Ok((Self { cluster, restorer, clock, fault_records, violations, is_recovered: false }, clients))
    }

    /// Saves the history, checks it and writes the report. The cluster must have been shut down.
    pub(crate) async fn finish(
        self,
        run: RunMetadata,
        recorded: Recorded,
        states: Vec<NodeState>,
        restores: Vec<RestoreResult>,
    ) -> Result<RunResult> {
        let Self { mut cluster, fault_records, mut violations, is_recovered, .. } = self;
        violations.extend(cluster.problems.drain(..).map(|text| problem("nodes", text)));
        violations.extend(recorded.violations.iter().map(|text| problem("responses", text.clone())));
        let counts = recorded.counts.clone();
        let mut history = recorded.into_history(states);
        for attempt in restores {
            match attempt {
                Ok(state) => history.restored.extend(state),
                Err(error) => violations.push(problem("restores", format!("{error:#}"))),
            }
        }
        let dir = &cluster.settings.dir;
        history.save(dir)?;
        let record = RunRecord { run, fault_records, violations, is_recovered, counts };
        write(&dir.join("story.json"), &serde_json::to_vec_pretty(&record)?)?;
        conclude(dir, record, history).await
    }
}

/// Executes a run.
///
/// # Errors
/// An `anyhow::Error` if the run could not be executed. A violation is reported in the verdict instead.
pub async fn run(config: &RunConfig<'_>) -> Result<RunResult> {
    fs::create_dir_all(&config.dir).with_context(|| format!("cannot create {}", config.dir.display()))?;
    let mut rng = SeededRng::new(config.metadata.seed);
    let (mut fault_rng, client_rng, mut restore_rng) = (rng.fork(), rng.fork(), rng.fork());
    let (clients, think_time) = (config.options.clients, Duration::from_millis(config.options.pause));
    let readers = Readers::random(&mut rng);
    let options =
        Options { clients, think_time, readers, auth_enabled: config.auth_enabled, ..Options::default() };
    let (mut runner, mut clients) =
        Runner::start(settings(config, Instant::now())?, options, client_rng).await?;
    let Runner { cluster, restorer, clock, violations, .. } = &mut runner;

    let mut nemesis = Nemesis::new(config.faults.clone(), clients.shared());
    // The duration of `--each` is not known in advance.
    let seconds = if config.options.each.is_some() { 0 } else { config.options.duration };
    let early = (config.options.restores / EARLY_RESTORE_RATIO).min(seconds / EARLY_RESTORE_INTERVAL_SECONDS);
    let restoring =
        Arc::clone(restorer).restore_during_run(early, Duration::from_secs(seconds), restore_rng.fork());
    let restoring = tokio::spawn(restoring);
    let outcome = clients
        .follow(cluster.endpoints(), inject_faults(config, &mut nemesis, cluster, &mut fault_rng))
        .await;
    let has_recovered = outcome.is_ok();
    if let Err(error) = outcome {
        violations.push(problem("recovery", format!("the cluster did not recover: {error:#}")));
    }
    let mut from_probes = std::mem::take(&mut nemesis.recorded);
    violations.extend(from_probes.violations.drain(..).map(|text| problem("probes", text)));
    clients.merge(from_probes);
    clients.halt().await;
    let states = if has_recovered { read_final_states(cluster, violations).await } else { Vec::new() };
    let revision = states.iter().map(|state| state.revision).max().unwrap_or(0);
    let recorded = clients.stop(revision).await;
    let duration = clock.now();
    let mut restores =
        restoring.await.unwrap_or_else(|error| vec![Err(anyhow!("the restore task failed: {error}"))]);
    let can_restore = !states.is_empty() && config.options.restores > 0;
    if can_restore && let Err(error) = restorer.wait_for(revision, cluster).await {
        violations.push(problem("restores", format!("{error:#}")));
    }
    cluster.shut_down().await;
    if can_restore {
        let remaining = config.options.restores.saturating_sub(restores.len() as u64);
        // After a clock jump, a timestamp may be ambiguous.
        let has_times =
            nemesis.fault_records.iter().all(|fault_record| fault_record.kind != FaultKind::Clock);
        restores.extend(restorer.restore_after_run(remaining, revision, has_times, &mut restore_rng).await);
    }
    runner.fault_records.clone_from(&nemesis.fault_records);
    let run = RunMetadata { duration, ..config.metadata.clone() };
    Ok(RunResult { skipped: nemesis.skipped(), ..runner.finish(run, recorded, states, restores).await? })
}

/// Checks an earlier run again from its directory.
///
/// # Errors
/// An `anyhow::Error` if the run's files are missing or incomplete.
pub async fn recheck(dir: &Path) -> Result<RunResult> {
    let path = dir.join("story.json");
    let record = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let record = serde_json::from_slice(&record).context("cannot parse story.json")?;
    conclude(dir, record, History::load(dir)?).await
}

fn settings(config: &RunConfig<'_>, started: Instant) -> Result<Settings> {
    let archive = config.dir.join("archive");
    let created = fs::create_dir_all(&archive).and_then(|()| archive.canonicalize());
    let archive = created.with_context(|| format!("cannot create {}", archive.display()))?;
    let settings = Settings::new(&config.options.binary, &config.dir, config.metadata.nodes as u64);
    let mut settings = settings.short_log().with_archive(archive);
    if config.auth_enabled {
        settings = settings.with_auth();
    }
    settings.tls_enabled = config.tls_enabled;
    settings.lying_disks = config.options.lying_disks;
    settings.started = started;
    settings.seed = config.metadata.seed;
    settings.preload.clone_from(&config.options.preload);
    settings.descriptors = Some(FD_LIMIT);
    match image_disks_work(&config.dir) {
        Ok(()) => settings.image_bytes = Some(IMAGE_BYTES),
        Err(error) => print_progress(&format!("power loss and full disk faults are disabled: {error:#}")),
    }
    if settings.preload.is_none() {
        print_progress("disk and clock faults are disabled: no preload library");
    }
    Ok(settings.with_mutant(config.metadata.mutant.as_deref()))
}

#[expect(clippy::print_stderr, reason = "this is the command's progress output")]
fn print_progress(text: &str) {
    eprintln!("{text}");
}

/// Injects the configured faults.
async fn inject_faults(
    config: &RunConfig<'_>,
    nemesis: &mut Nemesis,
    cluster: &mut Cluster,
    rng: &mut SeededRng,
) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(config.options.duration);
    let Some(times) = config.options.each else {
        return nemesis.run(cluster, until, rng).await;
    };
    for fault in config.faults.iter().flat_map(|fault| std::iter::repeat_n(*fault, times)) {
        let was_supported = nemesis.inject_one(cluster, fault, &mut rng.fork()).await?;
        print_progress(&format!("{}: {}", fault.name, if was_supported { "recovered" } else { "skipped" }));
    }
    print_progress(&format!("exits allowed by faults: {:?}", cluster.allowed_exits));
    Ok(())
}

/// Waits for the cluster to converge and reads every node's final state.
async fn read_final_states(cluster: &mut Cluster, violations: &mut Vec<Problem>) -> Vec<NodeState> {
    let reading = async {
        cluster.supervise_for(LEASE_EXPIRY_WAIT).await?;
        cluster.final_states(CONVERGENCE_TIMEOUT).await
    };
    reading.await.unwrap_or_else(|error| {
        violations.push(problem("recovery", format!("the nodes did not converge: {error:#}")));
        Vec::new()
    })
}

pub(crate) fn problem(check: &str, text: String) -> Problem {
    Problem { check: check.to_owned(), text, key: None, operations: Vec::new() }
}

async fn conclude(dir: &Path, record: RunRecord, history: History) -> Result<RunResult> {
    let RunRecord { run, fault_records, violations, is_recovered, counts } = record;
    let check = if is_recovered { check::check_final_states } else { check::check };
    // Checking is slow, but the nodes have stopped, so nothing waits for it.
    let task = tokio::task::spawn_blocking(move || {
        // Without the nodes' final states there is no complete history to check.
        let found = if history.final_states.is_empty() { check::Verdict::default() } else { check(&history) };
        (history, found)
    });
    let (history, mut found) = task.await.context("the checkers failed")?;
    found.counts.extend(counts);
    let verdict = merge_verdict(violations, found);
    let page = dir.join("report.html");
    write(&page, report::page(&run, &history, &fault_records, &verdict).as_bytes())?;
    let operations = history.operations.len();
    let unknown = history.operations.iter().filter(|operation| operation.outcome.is_unknown()).count();
    let recoveries = report::recoveries(&history, &fault_records).into_iter();
    let failovers = recoveries.filter(|recovery| recovery.fault == "kill-leader");
    let failover = report::spread(failovers.filter_map(|recovery| recovery.from_begin));
    Ok(RunResult { verdict, run, fault_records, operations, unknown, failover, page, skipped: Vec::new() })
}

fn merge_verdict(mut problems: Vec<Problem>, found: check::Verdict) -> Verdict {
    let count_problems = |checker: &str| found.counted(&format!("{checker}.problems"));
    let checks = found
        .counts
        .iter()
        .filter_map(|(name, count)| Some((name.split_once('.')?, *count)))
        .filter(|((_, unit), _)| *unit != "problems")
        .map(|((name, unit), checked)| Check {
            name: name.to_owned(),
            checked,
            unit: unit.to_owned(),
            problems: count_problems(name),
        })
        .collect();
    problems.extend(found.problems.into_iter().map(|found| Problem {
        check: format!("{}/{}", found.check, found.kind),
        text: found.text,
        key: found.key,
        operations: found.operations,
    }));
    Verdict { problems, checks }
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    fs::write(path, content).with_context(|| format!("cannot write {}", path.display()))
}
