//! Bit rot tests: short runs in which bits flip in the files of one or two nodes.
//!
//! A small cluster on loopback is loaded with data while clients read and write. Bits then flip in any file,
//! while the node is running or down, and routine events follow: restarts, power cuts, node replacements,
//! rejoins, snapshots and backups. No operator repairs anything. Finally, every node is restarted and read in
//! full, and the usual checkers compare the result with the clients' history: no acknowledged write may be
//! lost or changed, on any node or in any backup.
//!
//! `IDENTITY` is never hit. With two corrupt nodes, the test runs `kvorum recover` if `kvorum status` recommends it
//! after a minute.

mod execute;
mod recover;
mod script;
mod series;
mod unreadable;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use kvorum_harness::rng::SeededRng;

pub use self::series::Series;

use self::execute::{FinalState, ScriptRunner};
use self::script::Script;
use crate::cluster::{Settings, kill_leftovers, remove_dir_if_exists};
use crate::report::RunMetadata;
use crate::run::{RunResult, Runner, problem};
use crate::workload::{Options, Weights};

/// Executes one run that corrupts `corrupt_nodes` of the three nodes, 1 or 2.
///
/// # Errors
/// When the cluster cannot be bootstrapped or the results cannot be saved. Violations are in the verdict.
async fn run(settings: Settings, corrupt_nodes: usize, facts: RunMetadata) -> Result<RunResult> {
    let (script, mut rng) = generate(settings.seed, corrupt_nodes);
    let (mut runner, mut clients) = Runner::start(settings, options(), rng.fork()).await?;
    let endpoints = runner.cluster.endpoints();
    let mut actor = ScriptRunner::new(&mut runner.cluster, script, clients.shared(), rng);
    let result = clients.follow(endpoints.clone(), actor.run_script()).await;
    clients.halt().await;
    let final_state = match result {
        Ok(()) => clients.follow(endpoints, actor.read_final_state()).await,
        Err(error) => {
            actor.outcome.violations.push(format!("{error:#}"));
            FinalState::Unavailable
        }
    };
    clients.merge(actor.take_recorded().await);
    let is_recovered = matches!(final_state, FinalState::Recovered(_));
    let (states, mut restores): (Vec<_>, Vec<_>) = match final_state {
        FinalState::Healthy(states) => {
            states.into_iter().map(|(state, historical)| (state, Ok(Some(historical)))).unzip()
        }
        FinalState::Recovered(state) => (vec![state], Vec::new()),
        FinalState::Unavailable => (Vec::new(), Vec::new()),
    };
    let revision = states.iter().map(|state| state.revision).max().filter(|_| !is_recovered);
    let recorded = clients.stop(revision.unwrap_or(0)).await;
    let run = RunMetadata { duration: runner.clock.now(), ..facts };
    let (outcome, backups) = actor.finish().await;
    for backup in &backups {
        restores.push(runner.restorer.restore_file(backup).await.map(Some));
    }
    let violations = outcome.violations.into_iter().map(|text| problem("bitrot", text)).collect();
    Runner { fault_records: outcome.fault_records, violations, is_recovered, ..runner }
        .finish(run, recorded, states, restores)
        .await
}

/// Generates the script for a seed, and the RNG for all other choices.
fn generate(seed: u64, corrupt_nodes: usize) -> (Script, SeededRng) {
    let mut rng = SeededRng::new(seed);
    (Script::generate(&mut rng.fork(), corrupt_nodes), rng)
}

/// Returns settings with frequent hash checks and scrubs, and a short log that forces snapshot transfers.
fn settings(series: &Series, dir: &Path, seed: u64, ports: Range<u16>) -> Settings {
    let settings = Settings::new(&series.binary, dir, 3)
        .with_mutant(series.mutant.as_deref())
        .option("snapshot-log-entries", &100)
        .option("raft-log-entries-to-keep", &20)
        .option("write-buffer-bytes", &"1MiB")
        .option("block-cache-bytes", &"4MiB")
        .option("disk-reserve-bytes", &0)
        .option("auto-repair", &true)
        .option("corrupt-check-interval", &"1s")
        .option("scrub-interval", &"3s");
    Settings { ports, seed, is_supervised: true, ..settings }
}

/// Returns a light workload: writes must be continuous, but their volume does not matter.
fn options() -> Options {
    Options {
        clients: 3,
        lockers: 0,
        api_servers: 0,
        complete_watchers: 2,
        casual_watchers: 0,
        weights: Weights { registers: 60, base_api: 10, lists: 15, counters: 5, bank: 10 },
        think_time: Duration::from_millis(30),
        watcher_timeout: Duration::from_secs(20),
        ..Options::default()
    }
}

/// Removes a directory that may hold an earlier run, killing any of its nodes that still run.
fn clear(dir: &Path) -> Result<()> {
    kill_leftovers(dir)?;
    remove_dir_if_exists(dir)
}
