//! Many short runs, some of them at once. A ledger tells which ones are done, so that a series that was
//! broken off goes on where it was.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use tokio::sync::Mutex;

use super::{Account, Plan, clear, draw, run};
use crate::ledger::{self, Ledger, Rotten};

/// Ports of all runs, apart from those of other tests.
const PORTS: Range<u16> = 20_000..27_000;

/// The choices for a series.
#[derive(Debug, Clone)]
pub struct Series {
    /// The server.
    pub binary: PathBuf,
    /// Its commit.
    pub commit: String,
    /// The folder of all runs. Only those stay there in which a promise was broken.
    pub folder: PathBuf,
    /// The first seed.
    pub from: u64,
    /// How many seeds.
    pub runs: u64,
    /// On how many nodes bits flip; `None` if the seed says so.
    pub damaged: Option<usize>,
    /// How many runs go on at once.
    pub at_once: u16,
    /// After this time no run begins any more.
    pub time: Option<Duration>,
    /// The list of what is done, and gets what will be.
    pub ledger: Option<PathBuf>,
    /// The planted bug that is to be awake. Seeds that can't show it are passed over.
    pub mutant: Option<String>,
}

/// The runs that are still to be made, and those that were.
struct Progress {
    seeds: Vec<u64>,
    done: Vec<Rotten>,
}

impl Series {
    /// Makes all runs that the ledger does not have, and hands each on as soon as it is over.
    ///
    /// # Errors
    /// When a run could not take place. A broken promise is no error.
    pub async fn run(&self, tell: impl Fn(&Rotten, &Account)) -> Result<Vec<Rotten>> {
        let known = self.ledger.as_deref().map(Ledger::load).transpose()?.unwrap_or_default();
        let is_mine = |entry: &&Rotten| entry.commit == self.commit;
        let known = known.rotten.iter().filter(is_mine).map(|entry| (entry.seed, entry.damaged));
        let known: BTreeSet<_> = known.collect();
        let can_show = |seed: &u64| {
            self.mutant.as_ref().is_none_or(|it| draw(*seed, self.damaged(*seed)).0.can_show(it))
        };
        let seeds: Vec<_> = (self.from..u64::MAX).filter(can_show).take(self.runs as usize).collect();
        let seeds =
            seeds.into_iter().rev().filter(|seed| !known.contains(&(*seed, self.damaged(*seed) as u64)));
        let progress = Mutex::new(Progress { seeds: seeds.collect(), done: Vec::new() });
        let begun = Instant::now();
        let lanes = (0..self.at_once.max(1)).map(|lane| self.go_on(lane, begun, &progress, &tell));
        try_join_all(lanes).await?;
        Ok(progress.into_inner().done)
    }

    fn damaged(&self, seed: u64) -> usize {
        // Two of seven, as the table of promises asks for.
        self.damaged.unwrap_or(if seed % 7 < 5 { 1 } else { 2 })
    }

    /// Makes one run after the other, beside others with ports and folders of their own.
    async fn go_on(
        &self,
        lane: u16,
        begun: Instant,
        progress: &Mutex<Progress>,
        tell: &impl Fn(&Rotten, &Account),
    ) -> Result<()> {
        let share = (PORTS.end - PORTS.start) / self.at_once.max(1);
        let first = PORTS.start + lane * share;
        while self.time.is_none_or(|time| begun.elapsed() < time) {
            let Some(seed) = progress.lock().await.seeds.pop() else { break };
            let plan = Plan {
                binary: self.binary.clone(),
                folder: self.folder.join(seed.to_string()),
                seed,
                damaged: self.damaged(seed),
                ports: first..first + share,
                mutant: self.mutant.clone(),
            };
            clear(&plan.folder)?;
            let date = ledger::date().context("asking `date` for the date")?;
            let account = run(&plan).await?;
            let entry = Rotten {
                date,
                commit: self.commit.clone(),
                seed,
                damaged: plan.damaged as u64,
                flipped: account.flipped.join("; "),
                followed: account.followed.join("; "),
                mended_after: account.mended_after,
                broken: account.broken.len() as u64,
            };
            if account.broken.is_empty() {
                clear(&plan.folder)?;
            } else {
                let path = plan.folder.join("broken.txt");
                let text = [&account.flipped[..], &account.followed, &account.broken].concat().join("\n\n");
                fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
            }
            tell(&entry, &account);
            let mut progress = progress.lock().await;
            if let Some(ledger) = self.ledger.as_ref().filter(|_| self.mutant.is_none()) {
                ledger::append_rotten(ledger, entry.clone())?;
            }
            progress.done.push(entry);
        }
        Ok(())
    }
}
