//! Many short runs, some of them at once. A ledger tells which ones are done, so that a series that was
//! broken off goes on where it was.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::Args;
use futures_util::future::try_join_all;
use tokio::sync::Mutex;

use super::{Account, clear, draw, run, settings};
use crate::ledger::{self, Ledger, Rotten};
use crate::options::{random_seed, temporary};

/// Ports of all runs, apart from those of other tests.
const PORTS: Range<u16> = 20_000..27_000;

/// The choices for a series.
#[derive(Debug, Clone, Args)]
pub struct Series {
    /// The kvorum binary
    #[arg(long)]
    pub binary: PathBuf,
    /// The seed of the first run; each other one has the next number [default: a random one]
    #[arg(long, default_value_t = random_seed(), hide_default_value = true)]
    pub seed: u64,
    /// Runs
    #[arg(long, default_value_t = 20)]
    pub runs: u64,
    /// Seconds after which no run begins any more
    #[arg(long)]
    pub duration: Option<u64>,
    /// On how many of three nodes bits flip, 1 or 2 [default: by the seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=2))]
    pub damaged: Option<u8>,
    /// Runs that go on at once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    pub at_once: u16,
    /// Add a line for each run to this ledger, and leave out those that it has of this commit
    #[arg(long)]
    pub ledger: Option<PathBuf>,
    /// Where the folders of runs go that broke a promise [default: a new folder for temporary files]
    #[arg(long, default_value_os_t = temporary(), hide_default_value = true)]
    pub folder: PathBuf,
    /// The commit of the server
    #[arg(long, default_value = "unknown")]
    pub commit: String,
    /// The planted bug that is to be awake. Seeds that can't show it are passed over.
    #[arg(skip)]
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
        let seeds: Vec<_> = (self.seed..u64::MAX).filter(can_show).take(self.runs as usize).collect();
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
        self.damaged.map_or(if seed % 7 < 5 { 1 } else { 2 }, usize::from)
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
        while self.duration.is_none_or(|seconds| begun.elapsed().as_secs() < seconds) {
            let Some(seed) = progress.lock().await.seeds.pop() else { break };
            let (folder, damaged) = (self.folder.join(seed.to_string()), self.damaged(seed));
            clear(&folder)?;
            let date = ledger::date().context("asking `date` for the date")?;
            let account = run(settings(self, &folder, seed, first..first + share), damaged).await?;
            let entry = Rotten {
                date,
                commit: self.commit.clone(),
                seed,
                damaged: damaged as u64,
                flipped: account.flipped.join("; "),
                followed: account.followed.join("; "),
                mended_after: account.mended_after,
                broken: account.broken.len() as u64,
            };
            if account.broken.is_empty() {
                clear(&folder)?;
            } else {
                let path = folder.join("broken.txt");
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
