//! The `kvorum-torture` program: its command line, and nothing else.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand};
use kvorum_rig::rng::Dice;
use kvorum_torture::bitrot::Series;
use kvorum_torture::fault::Fault;
use kvorum_torture::options::{Options, SEEDS, random_seed};
use kvorum_torture::run::{Ran, judge, run};
use tokio::signal::unix::{SignalKind, signal};

/// A promise was broken, or a planted bug was not found.
const BROKEN: u8 = 1;
/// The run could not take place.
const FAILED: u8 = 2;

/// Real nodes of Kvorum under real faults, and checkers of all that clients were told
#[derive(Parser)]
#[command(name = "kvorum-torture", version, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Torture a cluster and judge what its clients were told
    Run(RunArgs),
    /// Judge a run again from what its folder holds
    Check {
        /// The folder of the run
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Flip bits in files of nodes, in many short runs, and see that nothing is lost
    #[command(name = "bitrot")]
    Rot(Series),
    /// Show that builds with a planted bug are caught
    Mutants(MutantArgs),
    /// List all faults
    Faults,
}

#[derive(Args)]
struct RunArgs {
    #[command(flatten)]
    common: Options,
    /// The seed of all choices [default: a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// Runs, one after the other, each with a seed that follows from the first
    #[arg(long, default_value_t = 1)]
    runs: u64,
}

#[derive(Args)]
struct MutantArgs {
    #[command(flatten)]
    common: Options,
    /// The planted bugs, by name
    #[arg(long, value_delimiter = ',', default_values_t = MUTANTS.map(|(name, _)| name.to_owned()))]
    only: Vec<String>,
    /// Minutes within which each must be caught
    #[arg(long, default_value_t = 30, value_parser = kvorum_units::minutes::<u64>)]
    minutes: u64,
}

/// In the place of faults: short runs with flipped bits, so many after one another.
const ROT: &str = "bitrot";
const ROT_RUNS: u64 = 6;

/// The planted bugs of the server, and the faults that can show each. All faults together
/// show them too, but each of these comes up less often then.
const MUTANTS: [(&str, &str); 12] = [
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
    ("take-over-unread", ROT),
    ("vote-after-loss", ROT),
];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> ExitCode {
    // Dropping the work ends all nodes and unmounts their disks.
    let done = tokio::select! {
        done = carry_out(Cli::parse().command) => done,
        signal = interrupted() => signal.and_then(|name| bail!("ended by {name} before the verdict; the nodes are stopped")),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(BROKEN),
        Err(error) => {
            warn(&format!("error: {error:#}"));
            ExitCode::from(FAILED)
        }
    }
}

async fn carry_out(command: Command) -> Result<bool> {
    match command {
        Command::Run(args) => run_all(&args).await,
        Command::Check { folder } => Ok(conclude(&judge(&folder).await?)),
        Command::Rot(series) => rot(&series).await,
        Command::Mutants(args) => hunt(&args).await,
        Command::Faults => {
            for fault in Fault::ALL {
                say(fault.name);
            }
            Ok(true)
        }
    }
}

/// Waits until somebody wants the program to end.
async fn interrupted() -> Result<&'static str> {
    let listen = |kind| signal(kind).context("cannot listen for signals");
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => Ok("SIGINT"),
        _ = terminate.recv() => Ok("SIGTERM"),
    }
}

#[expect(clippy::print_stdout, reason = "this is a command's result")]
fn say(text: &str) {
    println!("{text}");
}

#[expect(clippy::print_stderr, reason = "this is what a command tells of its progress")]
fn warn(text: &str) {
    eprintln!("{text}");
}

async fn run_all(args: &RunArgs) -> Result<bool> {
    let mut seed = args.seed.unwrap_or_else(random_seed);
    let mut all_passed = true;
    for _ in 0..args.runs {
        all_passed &= conclude(&one(&args.common, seed, None).await?);
        seed = Dice::new(seed).next() % SEEDS;
    }
    Ok(all_passed)
}

/// Makes many short runs with flipped bits.
async fn rot(series: &Series) -> Result<bool> {
    let done = series.run(tell_rot).await?;
    let broken = done.iter().filter(|passed| !**passed).count();
    warn(&format!("{} runs, in {broken} of them a promise was broken", done.len()));
    if broken > 0 {
        warn(&format!("what is left of these: {}", series.folder.display()));
    }
    Ok(broken == 0 && !done.is_empty())
}

/// Makes some of these runs with a planted bug.
async fn rot_with(common: &Options, mutant: &str) -> Result<Vec<bool>> {
    let series = Series {
        binary: common.binary.clone(),
        commit: common.commit.clone(),
        folder: common.folder.clone(),
        seed: random_seed(),
        runs: ROT_RUNS,
        damaged: Some(1),
        at_once: 3,
        duration: None,
        mutant: Some(mutant.to_owned()),
    };
    series.run(tell_rot).await
}

/// Tells how a short run ended.
fn tell_rot(ran: &Ran) {
    let events: Vec<_> = ran.mishaps.iter().map(|mishap| mishap.detail.as_str()).collect();
    let verdict = if ran.verdict.problems.is_empty() { "passed" } else { "FAILED" };
    say(&format!("seed {}: {verdict}: {}", ran.run.seed, events.join("; ")));
    if !ran.verdict.problems.is_empty() {
        show(ran);
    }
}

/// Prints the result of a run. Returns true if it found no violation.
fn conclude(ran: &Ran) -> bool {
    show(ran);
    ran.verdict.problems.is_empty()
}

/// Lets each planted bug loose until it is caught.
async fn hunt(args: &MutantArgs) -> Result<bool> {
    let heads = ["| planted bug | caught | minutes | runs | by |", "| --- | --- | --- | --- | --- |"];
    let mut rows: Vec<_> = heads.map(str::to_owned).into();
    let mut all_caught = true;
    for mutant in &args.only {
        let Some((_, aimed)) = MUTANTS.iter().find(|(name, _)| name == mutant) else {
            bail!(
                "there is no planted bug {mutant:?}; there are {}",
                MUTANTS.map(|(name, _)| name).join(", ")
            );
        };
        let mut common = args.common.clone();
        if common.faults.is_empty() {
            common.faults = aimed.split(',').map(ToOwned::to_owned).collect();
        }
        let begun = Instant::now();
        let (mut runs, mut by) = (0, None);
        let is_by_rot = args.common.faults.is_empty() && *aimed == ROT;
        while by.is_none() && begun.elapsed() < Duration::from_secs(60 * args.minutes) {
            if is_by_rot {
                let done = rot_with(&common, mutant).await?;
                runs += done.len();
                by = done.contains(&false).then(|| ROT.to_owned());
                continue;
            }
            runs += 1;
            let ran = one(&common, random_seed(), Some(mutant)).await?;
            by = ran.verdict.problems.first().map(|problem| problem.check.clone());
            show(&ran);
        }
        all_caught &= by.is_some();
        let minutes = begun.elapsed().as_secs_f64() / 60.0;
        let caught = if by.is_some() { "yes" } else { "**no**" };
        let by = by.unwrap_or_else(|| "–".to_owned());
        warn(&format!("{mutant}: caught: {caught}, after {minutes:.1} minutes and {runs} runs, by {by}"));
        rows.push(format!("| {mutant} | {caught} | {minutes:.1} | {runs} | {by} |"));
    }
    say(&rows.join("\n"));
    Ok(all_caught)
}

async fn one(common: &Options, seed: u64, mutant: Option<&str>) -> Result<Ran> {
    let plan = common.plan(seed, mutant)?;
    warn(&format!("seed {seed}; repeat with: {}", plan.facts.command));
    run(&plan).await
}

fn show(ran: &Ran) {
    let Ran { verdict, run, mishaps, operations, unknown, failover, page, skipped } = ran;
    let mut faults = BTreeMap::<_, u64>::new();
    for mishap in mishaps {
        *faults.entry(mishap.kind).or_default() += mishap.count;
    }
    let faults = faults.iter().map(|(kind, count)| format!("{kind:?} {count}"));
    warn(&format!("faults: {}", faults.collect::<Vec<_>>().join(", ")));
    if !skipped.is_empty() {
        let list = skipped.iter().map(|(fault, count)| format!("{fault} {count}"));
        warn(&format!(
            "skipped, since this machine does not allow them: {}",
            list.collect::<Vec<_>>().join(", ")
        ));
    }
    for check in &verdict.checks {
        warn(&format!("{}: {} {}", check.name, check.checked, check.unit));
    }
    for problem in &verdict.problems {
        warn(&format!("BROKEN {}: {}", problem.check, problem.text));
    }
    warn(&format!("report: {}", page.display()));
    let recovery = match failover.map(|times| (times.median / 1_000_000, times.largest / 1_000_000)) {
        Some((median, largest)) => {
            format!("; recovery after a leader's kill: median {median} ms, largest {largest} ms")
        }
        None => String::new(),
    };
    let verdict = match verdict.problems.len() {
        0 => "no promise was broken".to_owned(),
        1 => "ONE PROMISE WAS BROKEN".to_owned(),
        count => format!("{count} PROMISES WERE BROKEN"),
    };
    say(&format!(
        "seed {}: {operations} operations, {unknown} unknown, {} s{recovery}: {verdict}",
        run.seed,
        run.duration / 1_000_000_000
    ));
}
