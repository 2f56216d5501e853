//! Short runs in which bits flip in the files of one node or of two, as on disks that rot.
//!
//! A small cluster on loopback gets some data, and clients that read and write. Then bits flip, in any file,
//! while the node runs or is down, and what happens to clusters anyway happens next: restarts, power cuts,
//! machines that are replaced, nodes that come back, snapshots, backups. Nobody repairs anything. In the end
//! each node was started anew and read in full, and the checkers that judge every run hold that to what
//! clients were told: nothing acknowledged may be gone or changed, on any node or in any backup.

mod execute;
mod recover;
mod script;
mod series;
mod unreadable;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use kvorum_rig::rng::Dice;

pub use self::series::Series;

use self::execute::{Play, Rest};
use self::script::Script;
use crate::cluster::{Settings, kill_leftovers, remove_folder};
use crate::report::Run;
use crate::run::{Ran, Runner, problem};
use crate::workload::{Options, Weights};

/// Executes one run that corrupts `damaged` of the three nodes, 1 or 2.
///
/// # Errors
/// When the cluster cannot be bootstrapped or the results cannot be saved. Violations are in the verdict.
async fn run(settings: Settings, damaged: usize, facts: Run) -> Result<Ran> {
    let (script, mut dice) = draw(settings.seed, damaged);
    let (mut runner, mut clients) = Runner::start(settings, options(), dice.fork()).await?;
    let endpoints = runner.cluster.endpoints();
    let mut actor = Play::new(&mut runner.cluster, script, clients.shared(), dice);
    let played = clients.follow(endpoints.clone(), actor.act()).await;
    clients.halt().await;
    let rest = match played {
        Ok(()) => clients.follow(endpoints, actor.rest()).await,
        Err(error) => {
            actor.account.broken.push(format!("{error:#}"));
            Rest::Broken
        }
    };
    clients.take_in(actor.take_recorded().await);
    let is_recovered = matches!(rest, Rest::Recovered(_));
    let (states, mut restores): (Vec<_>, Vec<_>) = match rest {
        Rest::Whole(states) => states.into_iter().map(|(state, past)| (state, Ok(Some(past)))).unzip(),
        Rest::Recovered(state) => (vec![state], Vec::new()),
        Rest::Broken => (Vec::new(), Vec::new()),
    };
    let revision = states.iter().map(|state| state.revision).max().filter(|_| !is_recovered);
    let recorded = clients.stop(revision.unwrap_or(0)).await;
    let run = Run { duration: runner.clock.now(), ..facts };
    let (account, backups) = actor.end().await;
    for backup in &backups {
        restores.push(runner.restorer.file(backup).await.map(Some));
    }
    let broken = account.broken.into_iter().map(|text| problem("bitrot", text)).collect();
    Runner { mishaps: account.mishaps, broken, is_recovered, ..runner }
        .finish(run, recorded, states, restores)
        .await
}

/// The script of a seed, and the dice for all other choices.
fn draw(seed: u64, damaged: usize) -> (Script, Dice) {
    let mut dice = Dice::new(seed);
    (Script::draw(&mut dice.fork(), damaged), dice)
}

/// Nodes that compare and read their data often, and send snapshots soon.
fn settings(series: &Series, folder: &Path, seed: u64, ports: Range<u16>) -> Settings {
    let settings = Settings::new(&series.binary, folder, 3)
        .with_mutant(series.mutant.as_deref())
        .option("snapshot-log-entries", &100)
        .option("raft-log-entries-to-keep", &20)
        .option("write-buffer-bytes", &"1MiB")
        .option("block-cache-bytes", &"4MiB")
        .option("disk-reserve-bytes", &0)
        .option("auto-repair", &true)
        .option("corrupt-check-interval-ms", &1_000)
        .option("scrub-interval-seconds", &3);
    Settings { ports, seed, is_supervised: true, ..settings }
}

/// Few clients: what counts is that some write all the time, and not how many.
fn options() -> Options {
    Options {
        clients: 3,
        lockers: 0,
        complete_watchers: 2,
        casual_watchers: 0,
        weights: Weights { registers: 60, seeds: 10, lists: 15, counters: 5, bank: 10 },
        pause: Duration::from_millis(30),
        patience: Duration::from_secs(20),
        ..Options::default()
    }
}

/// Removes a folder that may hold an earlier run, whose nodes may even go on.
fn clear(folder: &Path) -> Result<()> {
    kill_leftovers(folder)?;
    remove_folder(folder)
}
