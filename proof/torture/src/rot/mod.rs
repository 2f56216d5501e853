//! Short runs in which bits flip in the files of one node or of two, as on disks that rot.
//!
//! A small cluster on loopback gets some data, and clients that read and write. Then bits flip, in any file,
//! while the node runs or is down, and what happens to clusters anyway happens next: restarts, power cuts,
//! machines that are replaced, nodes that come back, snapshots, backups. Nobody repairs anything. In the end
//! each node was started anew and read in full, and the checkers that judge every run hold that to what
//! clients were told: nothing acknowledged may be gone or changed, on any node or in any backup.

mod play;
mod rescue;
mod script;
mod series;
mod unreadable;

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use kvorum_rig::dice::Dice;

pub use self::series::Series;

use self::play::{Play, Rest};
use self::script::Script;
use crate::check::{self, Verdict};
use crate::cluster::{Cluster, Settings, kill_leftovers, remove_folder};
use crate::history::History;
use crate::record::Clock;
use crate::restores::Restorer;
use crate::workload::{Clients, Options, Weights};

/// Problems of a run that are told.
const TOLD: usize = 12;

/// The account of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Account {
    /// The bits that flipped.
    pub flipped: Vec<String>,
    /// The events that followed.
    pub followed: Vec<String>,
    /// The promises that were broken.
    pub broken: Vec<String>,
    /// Seconds from the last event until all nodes were whole; none if they never were.
    pub mended_after: Option<u64>,
}

/// Carries a run out in which bits flip on so many nodes: 1 or 2 of 3.
///
/// # Errors
/// When no cluster came to be. All that goes wrong later is in the account.
async fn run(settings: Settings, damaged: usize) -> Result<Account> {
    let (script, mut dice) = draw(settings.seed, damaged);
    let (folder, clock) = (settings.folder.clone(), Clock::since(settings.begun));
    let mut cluster = Cluster::form(settings).await?;
    let maker = Restorer::of(&mut cluster, clock)?;
    let endpoints = cluster.endpoints();
    let nodes = endpoints.borrow().clone();
    let mut clients = Clients::start(nodes, &options(), clock, dice.fork());

    let mut actor = Play::new(cluster, script, clients.shared(), dice);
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
    let revision = match &rest {
        Rest::Whole(states) => states.iter().map(|(state, _)| state.revision).max().unwrap_or(0),
        Rest::Recovered(_) | Rest::Broken => 0,
    };
    let mut recorded = clients.stop(revision).await;
    let (mut account, backups) = actor.end().await;
    account.broken.append(&mut recorded.broken);
    let mut restored = Vec::new();
    for backup in &backups {
        match maker.file(backup).await {
            Ok(state) => restored.push(state),
            Err(error) => account.broken.push(format!("{error:#}")),
        }
    }
    match rest {
        Rest::Whole(states) => {
            let (states, past): (Vec<_>, Vec<_>) = states.into_iter().unzip();
            restored.extend(past);
            let history = History { restored, ..recorded.into_history(states) };
            account.broken.extend(judge(history, &folder, check::check).await);
        }
        Rest::Recovered(state) => {
            let history = recorded.into_history(vec![state]);
            account.broken.extend(judge(history, &folder, check::check_holdings).await);
        }
        // Without the nodes' final states there is nothing to judge.
        Rest::Broken => {}
    }
    account.broken.truncate(TOLD);
    Ok(account)
}

/// The script of a seed, and the dice for all other choices.
fn draw(seed: u64, damaged: usize) -> (Script, Dice) {
    let mut dice = Dice::new(seed);
    (Script::draw(&mut dice.fork(), damaged), dice)
}

/// The checkers' findings, in words. The history stays in the folder if there are any.
async fn judge(history: History, folder: &Path, check: fn(&History) -> Verdict) -> Vec<String> {
    let folder = folder.to_owned();
    let judging = tokio::task::spawn_blocking(move || {
        let found = check(&history);
        let saved = if found.passed() { Ok(()) } else { history.save(&folder).map(drop) };
        let told = found.problems.iter().map(ToString::to_string);
        told.chain(saved.err().map(|error| format!("{error:#}"))).collect()
    });
    judging.await.unwrap_or_else(|error| vec![format!("the checkers failed: {error}")])
}

/// Nodes that compare and read their data often, and send snapshots soon.
fn settings(series: &Series, folder: &Path, seed: u64, ports: Range<u16>) -> Settings {
    let settings = Settings::new(&series.binary, folder, 3)
        .with_mutant(series.mutant.as_deref())
        .option("snapshot-log-entries", &100)
        .option("log-entries-to-keep", &20)
        .option("write-buffer-bytes", &"1MiB")
        .option("block-cache-bytes", &"4MiB")
        .option("disk-reserve-bytes", &0)
        .option("compare-interval-ms", &1_000)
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
