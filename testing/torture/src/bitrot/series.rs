//! A series of bit rot runs with consecutive seeds, several of them in parallel.

use std::cell::RefCell;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;
use clap::Args;
use futures_util::future::try_join_all;

use super::{clear, generate, run, settings};
use crate::options::{date, default_dir, random_seed};
use crate::report::RunMetadata;
use crate::run::RunResult;

/// Ports for all runs, disjoint from those of other tests.
const PORTS: Range<u16> = 20_000..27_000;

/// Options of a series.
#[derive(Debug, Clone, Args)]
pub struct Series {
    /// The kvorum binary
    #[arg(long)]
    pub binary: PathBuf,
    /// Seed of the first run; later runs use consecutive seeds [default: random]
    #[arg(long, default_value_t = random_seed(), hide_default_value = true)]
    pub seed: u64,
    /// Number of runs
    #[arg(long, default_value_t = 20)]
    pub runs: u64,
    /// Start no new runs after this many seconds
    #[arg(long, value_parser = kvorum_units::seconds::<u64>)]
    pub duration: Option<u64>,
    /// Number of nodes, out of three, on which bits flip: 1 or 2 [default: chosen by the seed]
    #[arg(long = "corrupt", value_name = "NODES", value_parser = clap::value_parser!(u8).range(1..=2))]
    pub corrupt_nodes: Option<u8>,
    /// Number of concurrent runs
    #[arg(long = "jobs", value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=50))]
    pub concurrency: u16,
    /// Where the directories of failed runs are kept [default: a new temporary directory]
    #[arg(long = "dir", value_name = "DIR", default_value_os_t = default_dir(), hide_default_value = true)]
    pub dir: PathBuf,
    /// The server's commit
    #[arg(long, default_value = "unknown")]
    pub commit: String,
    /// The mutant to activate. Seeds that cannot expose it are skipped.
    #[arg(skip)]
    pub mutant: Option<String>,
}

impl Series {
    /// Executes all runs and passes each result to `on_result`. Returns for each run whether it passed.
    ///
    /// # Errors
    /// An `anyhow::Error` if a run could not be executed or the ledger is inaccessible. A violation is not an
    /// error.
    pub async fn run(&self, on_result: impl Fn(&RunResult)) -> Result<Vec<bool>> {
        let can_expose = |seed: &u64| {
            self.mutant.as_ref().is_none_or(|it| generate(*seed, self.corrupt_nodes(*seed)).0.can_expose(it))
        };
        let seeds = RefCell::new((self.seed..u64::MAX).filter(can_expose).take(self.runs as usize));
        let started = Instant::now();
        let has_time = |_: &u64| self.duration.is_none_or(|seconds| started.elapsed().as_secs() < seconds);
        let next_seed = || seeds.borrow_mut().next().filter(has_time);
        let workers =
            (0..self.concurrency.max(1)).map(|worker| self.run_worker(worker, &next_seed, &on_result));
        Ok(try_join_all(workers).await?.concat())
    }

    fn corrupt_nodes(&self, seed: u64) -> usize {
        // Two of seven runs corrupt two nodes, the ratio that the table of guarantees requires.
        self.corrupt_nodes.map_or(if seed % 7 < 5 { 1 } else { 2 }, usize::from)
    }

    /// Runs seeds one after the other, in parallel with other workers that have their own ports and
    /// directories.
    async fn run_worker(
        &self,
        worker: u16,
        next_seed: &impl Fn() -> Option<u64>,
        on_result: &impl Fn(&RunResult),
    ) -> Result<Vec<bool>> {
        let ports_per_worker = (PORTS.end - PORTS.start) / self.concurrency.max(1);
        let first = PORTS.start + worker * ports_per_worker;
        let mut passed = Vec::new();
        while let Some(seed) = next_seed() {
            let (dir, corrupt_nodes) = (self.dir.join(seed.to_string()), self.corrupt_nodes(seed));
            clear(&dir)?;
            let command = format!("./torture.sh bitrot --seed {seed} --runs 1 --corrupt {corrupt_nodes}");
            let (commit, mutant) = (self.commit.clone(), self.mutant.clone());
            let facts = RunMetadata { commit, date: date()?, nodes: 3, seed, duration: 0, command, mutant };
            let ran = run(settings(self, &dir, seed, first..first + ports_per_worker), corrupt_nodes, facts)
                .await?;
            if ran.verdict.problems.is_empty() {
                clear(&dir)?;
            }
            on_result(&ran);
            passed.push(ran.verdict.problems.is_empty());
        }
        Ok(passed)
    }
}
