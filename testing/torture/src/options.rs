//! Command-line options of a run, and the choices that the seed makes where they are unset.

use std::hash::{BuildHasher as _, RandomState};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;
use kvorum_harness::rng::SeededRng;

use crate::fault::Fault;
use crate::report::RunMetadata;

/// Upper bound of random seeds, which keeps them short enough to type.
pub const SEED_LIMIT: u64 = 1_000_000_000;

/// The options that all runs of one command share.
#[derive(Debug, Clone, Args)]
pub struct Options {
    /// The kvorum binary
    #[arg(long)]
    pub binary: PathBuf,
    /// The preload library that injects disk and clock faults [default: none, and such faults are skipped]
    #[arg(long)]
    pub preload: Option<PathBuf>,
    /// Duration of fault injection, in seconds
    #[arg(long, default_value_t = 300, value_parser = kvorum_units::seconds::<u64>)]
    pub duration: u64,
    /// Number of voters [default: 3 or 5, chosen by the seed]
    #[arg(long)]
    pub nodes: Option<u64>,
    /// Comma-separated fault names; a prefix such as `kill` selects all faults that start with it [default:
    /// all, or for each mutant those that expose it]
    #[arg(long, value_delimiter = ',')]
    pub faults: Vec<String>,
    /// Instead of random faults for a duration, inject each fault this many times, with a recovery after each
    #[arg(long, value_name = "TIMES")]
    pub each: Option<usize>,
    /// Make disks acknowledge syncs without performing them, so that a power loss must violate a guarantee
    #[arg(long = "ignore-fsync")]
    pub lying_disks: bool,
    /// Whether authentication is enabled and clients log in as users [default: chosen by the seed]
    #[arg(long)]
    pub users: Option<bool>,
    /// Whether all links use TLS [default: chosen by the seed]
    #[arg(long)]
    pub tls: Option<bool>,
    /// Number of clients that read and write
    #[arg(long, default_value_t = 12)]
    pub clients: usize,
    /// A client's mean think time between requests, in milliseconds
    #[arg(long, default_value_t = 20, value_parser = kvorum_units::millis::<u64>)]
    pub pause: u64,
    /// Number of point-in-time restores from the cluster's archive, some of them during fault injection
    #[arg(long, default_value_t = 10)]
    pub restores: u64,
    /// Parent directory of the runs' directories [default: a new temporary directory]
    #[arg(long = "dir", value_name = "DIR", default_value_os_t = default_dir(), hide_default_value = true)]
    pub dir: PathBuf,
    /// The server's commit, for the report
    #[arg(long, default_value = "unknown")]
    pub commit: String,
}

/// The configuration of one run, with all unset options resolved.
#[derive(Debug)]
pub struct RunConfig<'o> {
    pub(crate) options: &'o Options,
    /// The run's directory.
    pub(crate) dir: PathBuf,
    pub(crate) faults: Vec<Fault>,
    /// Whether authentication is enabled.
    pub(crate) auth_enabled: bool,
    /// Whether all links use TLS.
    pub(crate) tls_enabled: bool,
    /// The run's metadata, except for its duration.
    pub metadata: RunMetadata,
}

impl Options {
    /// Resolves the options for one seed, optionally with a mutant activated.
    pub fn plan(&self, seed: u64, mutant: Option<&str>) -> Result<RunConfig<'_>> {
        let dir = self.dir.join(format!("{}{seed}", mutant.map_or_default(|name| format!("{name}-"))));
        let nodes = self.nodes.unwrap_or_else(|| if SeededRng::new(!seed).chance(30) { 5 } else { 3 });
        let names = if self.faults.is_empty() { vec!["all".to_owned()] } else { self.faults.clone() };
        let mut faults = Fault::select(&names)?;
        // Fork the RNG so that this choice is not correlated with the number of nodes.
        let is_secured = self.each.is_some() || SeededRng::new(!seed).fork().chance(50);
        let is_only = |name| matches!(faults.as_slice(), [fault] if fault.name == name);
        let auth_enabled = self.users.unwrap_or(is_secured || is_only("revoke-permission"));
        let tls_enabled = self.tls.unwrap_or(is_secured || is_only("replace-certificate"));
        faults.retain(|fault| auth_enabled || fault.name != "revoke-permission");
        faults.retain(|fault| tls_enabled || fault.name != "replace-certificate");
        let Self { duration, clients, pause, restores, .. } = self;
        let mut command = format!(
            "./torture.sh --seed {seed} --nodes {nodes} --duration {duration} --clients {clients} \
             --pause {pause} --restores {restores} --users {auth_enabled} --tls {tls_enabled} --faults {}",
            names.join(",")
        );
        command.extend(self.each.map(|times| format!(" --each {times}")));
        command.extend(self.lying_disks.then_some(" --ignore-fsync"));
        let date = date()?;
        let (commit, mutant) = (self.commit.clone(), mutant.map(str::to_owned));
        let metadata =
            RunMetadata { commit, date, nodes: nodes as usize, seed, duration: 0, command, mutant };
        Ok(RunConfig { options: self, dir, faults, auth_enabled, tls_enabled, metadata })
    }
}

/// Returns the current UTC date and time, such as `2026-01-31 12:00`.
pub(crate) fn date() -> Result<String> {
    let output = std::process::Command::new("date").args(["-u", "+%Y-%m-%d %H:%M"]).output();
    Ok(String::from_utf8_lossy(&output.context("cannot run `date`")?.stdout).trim().to_owned())
}

/// Returns a temporary directory for this process's runs.
pub(crate) fn default_dir() -> PathBuf {
    std::env::temp_dir().join(format!("kvorum-torture-{}", std::process::id()))
}

/// Returns a random seed, for a run without `--seed`.
pub fn random_seed() -> u64 {
    // The standard library seeds its hash keys from the OS's randomness.
    RandomState::new().hash_one(()) % SEED_LIMIT
}
