//! A series of bit rot runs with consecutive seeds, several of them in parallel.

use std::cell::RefCell;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;
use clap::Args;
use futures_util::future::try_join_all;

use super::{clear, draw, run, settings};
use crate::options::{date, random_seed, temporary};
use crate::report::Run;
use crate::run::Ran;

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
    #[arg(long, value_parser = kvorum_units::seconds::<u64>)]
    pub duration: Option<u64>,
    /// On how many of three nodes bits flip, 1 or 2 [default: by the seed]
    #[arg(long = "corrupt", value_name = "NODES", value_parser = clap::value_parser!(u8).range(1..=2))]
    pub damaged: Option<u8>,
    /// Runs that go on at once
    #[arg(long = "jobs", value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=50))]
    pub at_once: u16,
    /// Where the folders of runs go that broke a promise [default: a new folder for temporary files]
    #[arg(long = "dir", value_name = "DIR", default_value_os_t = temporary(), hide_default_value = true)]
    pub folder: PathBuf,
    /// The commit of the server
    #[arg(long, default_value = "unknown")]
    pub commit: String,
    /// The planted bug that is to be awake. Seeds that can't show it are passed over.
    #[arg(skip)]
    pub mutant: Option<String>,
}

impl Series {
    /// Executes all runs and passes each result to `tell`. Returns for each run whether it passed.
    ///
    /// # Errors
    /// When a run could not take place. A broken promise is no error.
    pub async fn run(&self, tell: impl Fn(&Ran)) -> Result<Vec<bool>> {
        let can_show = |seed: &u64| {
            self.mutant.as_ref().is_none_or(|it| draw(*seed, self.damaged(*seed)).0.can_show(it))
        };
        let seeds = RefCell::new((self.seed..u64::MAX).filter(can_show).take(self.runs as usize));
        let begun = Instant::now();
        let has_time = |_: &u64| self.duration.is_none_or(|seconds| begun.elapsed().as_secs() < seconds);
        let next_seed = || seeds.borrow_mut().next().filter(has_time);
        let lanes = (0..self.at_once.max(1)).map(|lane| self.go_on(lane, &next_seed, &tell));
        Ok(try_join_all(lanes).await?.concat())
    }

    fn damaged(&self, seed: u64) -> usize {
        // Two of seven, as the table of promises asks for.
        self.damaged.map_or(if seed % 7 < 5 { 1 } else { 2 }, usize::from)
    }

    /// Makes one run after the other, beside others with ports and folders of their own.
    async fn go_on(
        &self,
        lane: u16,
        next_seed: &impl Fn() -> Option<u64>,
        tell: &impl Fn(&Ran),
    ) -> Result<Vec<bool>> {
        let share = (PORTS.end - PORTS.start) / self.at_once.max(1);
        let first = PORTS.start + lane * share;
        let mut passed = Vec::new();
        while let Some(seed) = next_seed() {
            let (folder, damaged) = (self.folder.join(seed.to_string()), self.damaged(seed));
            clear(&folder)?;
            let command = format!("./torture.sh bitrot --seed {seed} --runs 1 --corrupt {damaged}");
            let (commit, mutant) = (self.commit.clone(), self.mutant.clone());
            let facts = Run { commit, date: date()?, nodes: 3, seed, duration: 0, command, mutant };
            let ran = run(settings(self, &folder, seed, first..first + share), damaged, facts).await?;
            if ran.verdict.problems.is_empty() {
                clear(&folder)?;
            }
            tell(&ran);
            passed.push(ran.verdict.problems.is_empty());
        }
        Ok(passed)
    }
}
