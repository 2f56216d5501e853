//! Command line of the `kvorum-torture` program.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand};
use kvorum_harness::rng::SeededRng;
use kvorum_torture::bitrot::Series;
use kvorum_torture::fault::Fault;
use kvorum_torture::options::{Options, SEED_LIMIT, random_seed};
use kvorum_torture::run::{RunResult, recheck, run};
use tokio::signal::unix::{SignalKind, signal};

/// Exit code: a guarantee was violated, or a mutant was not detected.
const EXIT_VIOLATION: u8 = 1;
/// Exit code: the run could not be executed.
const EXIT_ERROR: u8 = 2;

/// Run real Kvorum nodes under real faults and check every client response
#[derive(Parser)]
#[command(name = "kvorum-torture", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Inject faults into a cluster and check the clients' history
    Run(RunArgs),
    /// Check the history of an earlier run again
    Check {
        /// The run's directory
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
    /// Flip bits in the nodes' files, in many short runs, and check that no data is lost
    #[command(name = "bitrot")]
    Bitrot(Series),
    /// Verify that mutants (builds with an injected bug) are detected
    Mutants(MutantArgs),
    /// List all faults
    Faults,
}

#[derive(Args)]
struct RunArgs {
    #[command(flatten)]
    common: Options,
    /// Seed for all random choices [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Number of consecutive runs, with seeds derived from the first
    #[arg(long, default_value_t = 1)]
    runs: u64,
}

#[derive(Args)]
struct MutantArgs {
    #[command(flatten)]
    common: Options,
    /// The mutants to test, by name
    #[arg(long, value_delimiter = ',', default_values_t = MUTANTS.map(|(name, _)| name.to_owned()))]
    only: Vec<String>,
    /// Time limit for detecting each mutant, in minutes
    #[arg(long, default_value_t = 30, value_parser = kvorum_units::minutes::<u64>)]
    minutes: u64,
}

/// Stands in for a fault list: the mutant is tested with batches of `BITROT_RUNS` short bit rot runs.
const BITROT: &str = "bitrot";
const BITROT_RUNS: u64 = 6;

/// The server's mutants, each with the faults that expose it. Running all faults would expose them too, but
/// more slowly.
const MUTANTS: [(&str, &str); 18] = [
    ("acknowledge-unsynced", "power-loss,kill-leader"),
    ("read-without-index", "pause,partition,isolate-leader,one-way,slow-link"),
    ("leader-restore", "power-loss,kill"),
    ("apply-twice", "kill,restart"),
    ("forget-vote", "kill,isolate-leader,one-way,flapping"),
    ("watch-gap", "compact,kill-one,drop-connections"),
    ("torn-install", "wipe,membership,partition,kill-one,snapshot"),
    ("deposed-lessor", "pause-leader,isolate-leader,one-way-leader"),
    ("unchecked-txn", "revoke-permission"),
    ("archive-gap", "kill-leader,isolate-leader,transfer"),
    ("short-count", "compact"),
    ("ignore-revision", "compact"),
    ("early-compaction", "compact"),
    ("split-revocation", "compact"),
    ("defer-late-renewal", "kill-leader,transfer"),
    ("skip-extension", "kill-leader,transfer"),
    ("unverified-transfer", BITROT),
    ("vote-after-loss", BITROT),
];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    // Dropping the future kills all nodes and unmounts their disks.
    let done = tokio::select! {
        done = execute(Cli::parse().command) => done,
        signal = interrupted() => signal.and_then(|name| bail!("interrupted by {name} before the verdict; the nodes have been stopped")),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_VIOLATION),
        Err(error) => {
            print_progress(&format!("error: {error:#}"));
            ExitCode::from(EXIT_ERROR)
        }
    }
}

async fn execute(command: Command) -> Result<bool> {
    match command {
        Command::Run(args) => run_all(&args).await,
        Command::Check { dir } => Ok(conclude(&recheck(&dir).await?)),
        Command::Bitrot(series) => run_bitrot(&series).await,
        Command::Mutants(args) => test_mutants(&args).await,
        Command::Faults => {
            for fault in Fault::ALL {
                print_output(fault.name);
            }
            Ok(true)
        }
    }
}

/// Waits for SIGINT or SIGTERM and returns its name.
async fn interrupted() -> Result<&'static str> {
    let listen = |kind| signal(kind).context("cannot listen for signals");
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => Ok("SIGINT"),
        _ = terminate.recv() => Ok("SIGTERM"),
    }
}

#[expect(clippy::print_stdout, reason = "this is the command's output")]
fn print_output(text: &str) {
    println!("{text}");
}

#[expect(clippy::print_stderr, reason = "this is the command's progress output")]
fn print_progress(text: &str) {
    eprintln!("{text}");
}

async fn run_all(args: &RunArgs) -> Result<bool> {
    let mut seed = args.seed.unwrap_or_else(random_seed);
    let mut all_passed = true;
    for _ in 0..args.runs {
        all_passed &= conclude(&run_seed(&args.common, seed, None).await?);
        seed = SeededRng::new(seed).next() % SEED_LIMIT;
    }
    Ok(all_passed)
}

/// Runs a series of short bit rot runs.
async fn run_bitrot(series: &Series) -> Result<bool> {
    let done = series.run(print_bitrot_result).await?;
    let failed = done.iter().filter(|passed| !**passed).count();
    print_progress(&format!("{} runs, {failed} of them with a violation", done.len()));
    if failed > 0 {
        print_progress(&format!("files of the failed runs: {}", series.dir.display()));
    }
    Ok(failed == 0 && !done.is_empty())
}

/// Runs a batch of bit rot runs against a mutant.
async fn run_bitrot_with_mutant(common: &Options, mutant: &str) -> Result<Vec<bool>> {
    let series = Series {
        binary: common.binary.clone(),
        commit: common.commit.clone(),
        dir: common.dir.clone(),
        seed: random_seed(),
        runs: BITROT_RUNS,
        corrupt_nodes: Some(1),
        concurrency: 3,
        duration: None,
        mutant: Some(mutant.to_owned()),
    };
    series.run(print_bitrot_result).await
}

/// Prints the result of one bit rot run.
fn print_bitrot_result(result: &RunResult) {
    let events: Vec<_> = result.fault_records.iter().map(|record| record.detail.as_str()).collect();
    let verdict = if result.verdict.problems.is_empty() { "passed" } else { "FAILED" };
    print_output(&format!("seed {}: {verdict}: {}", result.run.seed, events.join("; ")));
    if !result.verdict.problems.is_empty() {
        print_result(result);
    }
}

/// Prints the result of a run. Returns true if it found no violation.
fn conclude(result: &RunResult) -> bool {
    print_result(result);
    result.verdict.problems.is_empty()
}

/// Runs each mutant until it is detected or its time is up.
async fn test_mutants(args: &MutantArgs) -> Result<bool> {
    let header_rows = ["| mutant | caught | minutes | runs | by |", "| --- | --- | --- | --- | --- |"];
    let mut rows: Vec<_> = header_rows.map(str::to_owned).into();
    let mut all_caught = true;
    for mutant in &args.only {
        let Some((_, fault_list)) = MUTANTS.iter().find(|(name, _)| name == mutant) else {
            bail!(
                "unknown mutant {mutant:?}; available mutants: {}",
                MUTANTS.map(|(name, _)| name).join(", ")
            );
        };
        let mut common = args.common.clone();
        if common.faults.is_empty() {
            common.faults = fault_list.split(',').map(ToOwned::to_owned).collect();
        }
        let started = Instant::now();
        let (mut runs, mut detected_by) = (0, None);
        let uses_bitrot = args.common.faults.is_empty() && *fault_list == BITROT;
        while detected_by.is_none() && started.elapsed() < Duration::from_secs(60 * args.minutes) {
            if uses_bitrot {
                let done = run_bitrot_with_mutant(&common, mutant).await?;
                runs += done.len();
                detected_by = done.contains(&false).then(|| BITROT.to_owned());
                continue;
            }
            runs += 1;
            let result = run_seed(&common, random_seed(), Some(mutant)).await?;
            detected_by = result.verdict.problems.first().map(|problem| problem.check.clone());
            print_result(&result);
        }
        all_caught &= detected_by.is_some();
        let minutes = started.elapsed().as_secs_f64() / 60.0;
        let caught = if detected_by.is_some() { "yes" } else { "**no**" };
        let detected_by = detected_by.unwrap_or_else(|| "–".to_owned());
        print_progress(&format!(
            "{mutant}: caught: {caught}, after {minutes:.1} minutes and {runs} runs, by {detected_by}"
        ));
        rows.push(format!("| {mutant} | {caught} | {minutes:.1} | {runs} | {detected_by} |"));
    }
    print_output(&rows.join("\n"));
    Ok(all_caught)
}

async fn run_seed(common: &Options, seed: u64, mutant: Option<&str>) -> Result<RunResult> {
    let plan = common.plan(seed, mutant)?;
    print_progress(&format!("seed {seed}; repeat with: {}", plan.metadata.command));
    run(&plan).await
}

fn print_result(result: &RunResult) {
    let RunResult { verdict, run, fault_records, operations, unknown, failover, page, skipped } = result;
    let mut faults = BTreeMap::<_, u64>::new();
    for record in fault_records {
        *faults.entry(record.kind).or_default() += record.count;
    }
    let faults = faults.iter().map(|(kind, count)| format!("{kind:?} {count}"));
    print_progress(&format!("faults: {}", faults.collect::<Vec<_>>().join(", ")));
    if !skipped.is_empty() {
        let list = skipped.iter().map(|(fault, count)| format!("{fault} {count}"));
        print_progress(&format!(
            "skipped as unsupported on this machine: {}",
            list.collect::<Vec<_>>().join(", ")
        ));
    }
    for check in &verdict.checks {
        print_progress(&format!("{}: {} {}", check.name, check.checked, check.unit));
    }
    for problem in &verdict.problems {
        print_progress(&format!("BROKEN {}: {}", problem.check, problem.text));
    }
    print_progress(&format!("report: {}", page.display()));
    let recovery = match failover.map(|times| (times.median / 1_000_000, times.largest / 1_000_000)) {
        Some((median, largest)) => {
            format!("; recovery after a leader kill: median {median} ms, max {largest} ms")
        }
        None => String::new(),
    };
    let verdict = match verdict.problems.len() {
        0 => "no violations".to_owned(),
        1 => "1 VIOLATION".to_owned(),
        count => format!("{count} VIOLATIONS"),
    };
    print_output(&format!(
        "seed {}: {operations} operations, {unknown} unknown, {} s{recovery}: {verdict}",
        run.seed,
        run.duration / 1_000_000_000
    ));
}
