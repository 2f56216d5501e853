//! One run: a cluster, clients and faults at the same time, and then the verdict.
//!
//! Files that are written into the run's folder stay there: the history, the faults, the
//! page, the nodes' logs. A run whose cluster does not come to rest has failed, whatever
//! clients were told: there is nothing whole to judge then.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use kvorum_rig::rng::Dice;
use serde::{Deserialize, Serialize};

use crate::check;
use crate::cluster::{Cluster, IMAGE_BYTES, Settings, image_disks_work};
use crate::fault::Nemesis;
use crate::history::{History, NodeState};
use crate::options::Plan;
use crate::record::Clock;
use crate::report::{self, Check, Problem, Run, Spread, Verdict};
use crate::restores::{Attempt, Restorer};
use crate::timeline::{Kind, Mishap};
use crate::workload::{Clients, Options, Recorded};

/// How long the cluster may take to come to rest at the end.
const REST_LIMIT: Duration = Duration::from_secs(90);
/// Longer than any lease of the clients: what ends by itself has ended then.
const LEASES_END: Duration = Duration::from_secs(8);
/// How many files a node may have open: as many as where nobody has raised the limit.
const DESCRIPTORS: u64 = 1_024;
/// One in so many restores is made while faults go on, and no more than one in so many seconds.
const EARLY_RESTORES: u64 = 4;
const EARLY_SECONDS: u64 = 15;

/// A run that took place.
#[derive(Debug)]
pub struct Ran {
    /// The verdict on it.
    pub verdict: Verdict,
    /// The run's seed, duration and command line.
    pub run: Run,
    /// The injected faults.
    pub mishaps: Vec<Mishap>,
    /// The number of client operations.
    pub operations: usize,
    /// The number of operations with an unknown outcome.
    pub unknown: usize,
    /// The time from killing a leader to the next acknowledged write; `None` if no leader was killed.
    pub failover: Option<Spread>,
    /// The page.
    pub page: PathBuf,
    /// Faults that this machine does not allow, with how often they were drawn.
    pub skipped: Vec<(&'static str, u64)>,
}

/// The content of a run's folder besides the history.
#[derive(Debug, Serialize, Deserialize)]
struct Story {
    run: Run,
    mishaps: Vec<Mishap>,
    /// The promises that nodes broke, and the faults that clients noticed themselves.
    broken: Vec<Problem>,
    /// True if the final state comes from `kvorum recover`, so that no watcher saw the last revisions.
    is_recovered: bool,
}

/// The part of a run that random faults and bit rot share: the cluster, the clients and the verdict.
pub(crate) struct Runner {
    pub(crate) cluster: Cluster,
    pub(crate) restorer: Arc<Restorer>,
    pub(crate) clock: Clock,
    /// The injected faults, for the report.
    pub(crate) mishaps: Vec<Mishap>,
    /// The violations that were found outside the checkers.
    pub(crate) broken: Vec<Problem>,
    /// See [`Story::is_recovered`].
    pub(crate) is_recovered: bool,
}

impl Runner {
    /// Bootstraps a cluster and starts its clients.
    pub(crate) async fn start(settings: Settings, options: Options, dice: Dice) -> Result<(Self, Clients)> {
        let clock = Clock::since(settings.begun);
        let mut cluster = Cluster::form(settings).await?;
        let restorer = Arc::new(Restorer::of(&mut cluster, clock)?);
        let options = Options { dialer: cluster.dialer(), ..options };
        let clients = Clients::start(cluster.endpoints().borrow().clone(), &options, clock, dice);
        let (mishaps, broken) = (Vec::new(), Vec::new());
        Ok((Self { cluster, restorer, clock, mishaps, broken, is_recovered: false }, clients))
    }

    /// Saves the history, checks it and writes the report. The cluster must have been shut down.
    pub(crate) async fn finish(
        self,
        run: Run,
        recorded: Recorded,
        states: Vec<NodeState>,
        restores: Vec<Attempt>,
    ) -> Result<Ran> {
        let Self { mut cluster, mishaps, mut broken, is_recovered, .. } = self;
        broken.extend(cluster.problems.drain(..).map(|text| problem("nodes", text)));
        broken.extend(recorded.broken.iter().map(|text| problem("leases", text.clone())));
        let mut history = recorded.into_history(states);
        for attempt in restores {
            match attempt {
                Ok(state) => history.restored.extend(state),
                Err(error) => broken.push(problem("restores", format!("{error:#}"))),
            }
        }
        let dir = &cluster.settings.folder;
        history.save(dir)?;
        let story = Story { run, mishaps, broken, is_recovered };
        write(&dir.join("story.json"), &serde_json::to_vec_pretty(&story)?)?;
        conclude(dir, story, history).await
    }
}

/// Carries a run out.
///
/// # Errors
/// When it could not take place. A broken promise is no error but a verdict.
pub async fn run(plan: &Plan<'_>) -> Result<Ran> {
    fs::create_dir_all(&plan.folder).with_context(|| format!("cannot create {}", plan.folder.display()))?;
    let mut dice = Dice::new(plan.facts.seed);
    let (mut of_faults, of_clients, mut of_restores) = (dice.fork(), dice.fork(), dice.fork());
    let (clients, pause) = (plan.options.clients, Duration::from_millis(plan.options.pause));
    let options = Options { clients, pause, has_users: plan.has_users, ..Options::default() };
    let (mut runner, mut clients) =
        Runner::start(settings(plan, Instant::now())?, options, of_clients).await?;
    let Runner { cluster, restorer, clock, broken, .. } = &mut runner;

    let mut nemesis = Nemesis::new(plan.faults.clone(), clients.shared());
    // Nobody knows how long faults take one by one.
    let seconds = if plan.options.each.is_some() { 0 } else { plan.options.duration };
    let early = (plan.options.restores / EARLY_RESTORES).min(seconds / EARLY_SECONDS);
    let restoring = Arc::clone(restorer).meanwhile(early, Duration::from_secs(seconds), of_restores.fork());
    let restoring = tokio::spawn(restoring);
    let outcome =
        clients.follow(cluster.endpoints(), inflict(plan, &mut nemesis, cluster, &mut of_faults)).await;
    let is_whole = outcome.is_ok();
    if let Err(error) = outcome {
        broken.push(problem("recovery", format!("the cluster did not recover: {error:#}")));
    }
    let mut joined = std::mem::take(&mut nemesis.recorded);
    broken.extend(joined.broken.drain(..).map(|text| problem("demands", text)));
    clients.take_in(joined);
    clients.halt().await;
    let states = if is_whole { rest(cluster, broken).await } else { Vec::new() };
    let revision = states.iter().map(|state| state.revision).max().unwrap_or(0);
    let recorded = clients.stop(revision).await;
    let worked = clock.now();
    let mut made =
        restoring.await.unwrap_or_else(|error| vec![Err(anyhow!("restoring ended early: {error}"))]);
    let has_rest = !states.is_empty() && plan.options.restores > 0;
    if has_rest && let Err(error) = restorer.wait_for(revision, cluster).await {
        broken.push(problem("restores", format!("{error:#}")));
    }
    cluster.shut_down().await;
    if has_rest {
        let left = plan.options.restores.saturating_sub(made.len() as u64);
        // A clock that has jumped may name the same time twice.
        let has_times = nemesis.mishaps.iter().all(|mishap| mishap.kind != Kind::Clock);
        made.extend(restorer.afterwards(left, revision, has_times, &mut of_restores).await);
    }
    runner.mishaps.clone_from(&nemesis.mishaps);
    let run = Run { duration: worked, ..plan.facts.clone() };
    Ok(Ran { skipped: nemesis.skipped(), ..runner.finish(run, recorded, states, made).await? })
}

/// Judges a run again from what its folder holds.
///
/// # Errors
/// When the folder does not hold all of a run.
pub async fn judge(folder: &Path) -> Result<Ran> {
    let path = folder.join("story.json");
    let story = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let story = serde_json::from_slice(&story).context("a file of the run makes no sense")?;
    conclude(folder, story, History::load(folder)?).await
}

fn settings(plan: &Plan<'_>, begun: Instant) -> Result<Settings> {
    let archive = plan.folder.join("archive");
    let made = fs::create_dir_all(&archive).and_then(|()| archive.canonicalize());
    let archive = made.with_context(|| format!("cannot create {}", archive.display()))?;
    let settings = Settings::new(&plan.options.binary, &plan.folder, plan.facts.nodes as u64);
    let mut settings = settings.short_log().with_archive(archive);
    if plan.has_users {
        settings = settings.with_users();
    }
    settings.has_tls = plan.has_tls;
    settings.lying_disks = plan.options.lying_disks;
    settings.begun = begun;
    settings.seed = plan.facts.seed;
    settings.preload.clone_from(&plan.options.preload);
    settings.descriptors = Some(DESCRIPTORS);
    match image_disks_work(&plan.folder) {
        Ok(()) => settings.image_bytes = Some(IMAGE_BYTES),
        Err(error) => say(&format!("no power is lost and no disk is full in this run: {error:#}")),
    }
    if settings.preload.is_none() {
        say("no disk fails and no clock jumps in this run: the library for it is missing");
    }
    Ok(settings.with_mutant(plan.facts.mutant.as_deref()))
}

#[expect(clippy::print_stderr, reason = "a command tells people what it does")]
fn say(text: &str) {
    eprintln!("{text}");
}

/// Lets the faults of the plan happen.
async fn inflict(
    plan: &Plan<'_>,
    nemesis: &mut Nemesis,
    cluster: &mut Cluster,
    dice: &mut Dice,
) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(plan.options.duration);
    let Some(times) = plan.options.each else {
        return nemesis.run(cluster, until, dice).await;
    };
    for fault in plan.faults.iter().flat_map(|fault| std::iter::repeat_n(*fault, times)) {
        let is_done = nemesis.inflict(cluster, fault, &mut dice.fork()).await?;
        say(&format!("{}: {}", fault.name, if is_done { "recovered" } else { "skipped" }));
    }
    say(&format!("ends that faults allowed: {:?}", cluster.allowed_ends));
    Ok(())
}

/// Waits until nothing changes any more and reads what all nodes then hold.
async fn rest(cluster: &mut Cluster, broken: &mut Vec<Problem>) -> Vec<NodeState> {
    let resting = async {
        cluster.tend(LEASES_END).await?;
        cluster.final_states(REST_LIMIT).await
    };
    resting.await.unwrap_or_else(|error| {
        broken.push(problem("recovery", format!("the nodes did not come to rest: {error:#}")));
        Vec::new()
    })
}

pub(crate) fn problem(check: &str, text: String) -> Problem {
    Problem { check: check.to_owned(), text, key: None, operations: Vec::new() }
}

async fn conclude(folder: &Path, story: Story, history: History) -> Result<Ran> {
    let Story { run, mishaps, broken, is_recovered } = story;
    let check = if is_recovered { check::check_holdings } else { check::check };
    // It takes long, and the nodes are gone: nothing waits for it.
    let judging = tokio::task::spawn_blocking(move || {
        // Without the nodes' final states there is no whole history to judge.
        let found = if history.final_states.is_empty() { check::Verdict::default() } else { check(&history) };
        (history, found)
    });
    let (history, found) = judging.await.context("the checkers failed")?;
    let verdict = verdict_of(broken, found);
    let page = folder.join("report.html");
    write(&page, report::page(&run, &history, &mishaps, &verdict).as_bytes())?;
    let operations = history.operations.len();
    let unknown = history.operations.iter().filter(|operation| operation.outcome.is_unknown()).count();
    let recoveries = report::recoveries(&history, &mishaps).into_iter();
    let failovers = recoveries.filter(|recovery| recovery.fault == "kill-leader");
    let failover = report::spread(failovers.filter_map(|recovery| recovery.from_begin));
    Ok(Ran { verdict, run, mishaps, operations, unknown, failover, page, skipped: Vec::new() })
}

fn verdict_of(mut problems: Vec<Problem>, found: check::Verdict) -> Verdict {
    let problems_of = |checker: &str| found.counted(&format!("{checker}.problems"));
    let checks = found
        .counts
        .iter()
        .filter_map(|(name, count)| Some((name.split_once('.')?, *count)))
        .filter(|((_, unit), _)| *unit != "problems")
        .map(|((name, unit), checked)| Check {
            name: name.to_owned(),
            checked,
            unit: unit.to_owned(),
            problems: problems_of(name),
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
