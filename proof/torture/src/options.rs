//! The options of a run as the command line gives them, and what a seed decides where they leave it open.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use kvorum_rig::rng::Dice;

use crate::fault::Fault;
use crate::report::Run;

/// Seeds are drawn below it: short enough to be typed.
pub const SEEDS: u64 = 1_000_000_000;

/// The options that all runs of one command share.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The kvorum binary
    #[arg(long)]
    pub binary: PathBuf,
    /// The library that makes disks fail and clocks jump [default: none, such faults are skipped]
    #[arg(long)]
    pub preload: Option<PathBuf>,
    /// Seconds during which faults go on
    #[arg(long, default_value_t = 300, value_parser = kvorum_units::seconds::<u64>)]
    pub duration: u64,
    /// Voters [default: 3 or 5, by the seed]
    #[arg(long)]
    pub nodes: Option<u64>,
    /// Faults by name, separated by commas; a word such as `kill` takes all that begin with
    /// it [default: all, or for each planted bug those that can show it]
    #[arg(long, value_delimiter = ',')]
    pub faults: Vec<String>,
    /// In place of random faults for a duration: each one by itself so many times, with a recovery after each
    #[arg(long, value_name = "TIMES")]
    pub each: Option<usize>,
    /// Disks say that they have synced and have not, so that a loss of power must break a promise
    #[arg(long = "ignore-fsync")]
    pub lying_disks: bool,
    /// Whether nodes require a login, and clients are users [default: by the seed]
    #[arg(long)]
    pub users: Option<bool>,
    /// Whether all links speak TLS [default: by the seed]
    #[arg(long)]
    pub tls: Option<bool>,
    /// Clients that read and write
    #[arg(long, default_value_t = 12)]
    pub clients: usize,
    /// Mean milliseconds of a client's pause between calls
    #[arg(long, default_value_t = 20, value_parser = kvorum_units::millis::<u64>)]
    pub pause: u64,
    /// Moments that are restored out of the cluster's archive, some of them while faults go on
    #[arg(long, default_value_t = 10)]
    pub restores: u64,
    /// Where the folders of runs go [default: a new folder for temporary files]
    #[arg(long = "dir", value_name = "DIR", default_value_os_t = temporary(), hide_default_value = true)]
    pub folder: PathBuf,
    /// The commit of the server, for the report
    #[arg(long, default_value = "unknown")]
    pub commit: String,
}

/// One run, with all that the options leave open decided.
#[derive(Debug)]
pub struct Plan<'o> {
    pub(crate) options: &'o Options,
    /// The folder for all of the run.
    pub(crate) folder: PathBuf,
    pub(crate) faults: Vec<Fault>,
    /// True if nodes require a login.
    pub(crate) has_users: bool,
    /// True if all links speak TLS.
    pub(crate) has_tls: bool,
    /// The facts about the run, but for its duration.
    pub facts: Run,
}

impl Options {
    /// The run of a seed, with a planted bug awake or without.
    pub fn plan(&self, seed: u64, mutant: Option<&str>) -> Result<Plan<'_>> {
        let folder =
            self.folder.join(format!("{}{seed}", mutant.map(|name| format!("{name}-")).unwrap_or_default()));
        let nodes = self.nodes.unwrap_or_else(|| if Dice::new(!seed).chance(30) { 5 } else { 3 });
        let names = if self.faults.is_empty() { vec!["all".to_owned()] } else { self.faults.clone() };
        let mut faults = Fault::select(&names)?;
        // Apart from the draw of the nodes, which they must not follow.
        let is_guarded = self.each.is_some() || Dice::new(!seed).fork().chance(50);
        let is_only = |name| matches!(faults.as_slice(), [fault] if fault.name == name);
        let has_users = self.users.unwrap_or(is_guarded || is_only("revoke-permission"));
        let has_tls = self.tls.unwrap_or(is_guarded || is_only("replace-certificate"));
        faults.retain(|fault| has_users || fault.name != "revoke-permission");
        faults.retain(|fault| has_tls || fault.name != "replace-certificate");
        let Self { duration, clients, pause, restores, .. } = self;
        let mut command = format!(
            "./torture.sh --seed {seed} --nodes {nodes} --duration {duration} --clients {clients} \
             --pause {pause} --restores {restores} --users {has_users} --tls {has_tls} --faults {}",
            names.join(",")
        );
        command.extend(self.each.map(|times| format!(" --each {times}")));
        command.extend(self.lying_disks.then_some(" --ignore-fsync"));
        let date = date()?;
        let (commit, mutant) = (self.commit.clone(), mutant.map(str::to_owned));
        let facts = Run { commit, date, nodes: nodes as usize, seed, duration: 0, command, mutant };
        Ok(Plan { options: self, folder, faults, has_users, has_tls, facts })
    }
}

/// Returns the current UTC date and time, such as `2026-01-31 12:00`.
pub(crate) fn date() -> Result<String> {
    let output = std::process::Command::new("date").args(["-u", "+%Y-%m-%d %H:%M"]).output();
    Ok(String::from_utf8_lossy(&output.context("cannot run `date`")?.stdout).trim().to_owned())
}

/// A folder for runs of this process.
pub(crate) fn temporary() -> PathBuf {
    std::env::temp_dir().join(format!("kvorum-torture-{}", std::process::id()))
}

/// A seed for a run that was given none.
pub fn random_seed() -> u64 {
    // The keys of the standard library's hashes come from the system's randomness.
    RandomState::new().hash_one(()) % SEEDS
}
