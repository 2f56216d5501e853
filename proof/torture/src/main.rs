//! The `kvorum-torture` program: its command line, and nothing else.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand};
use kvorum_rig::dice::Dice;
use kvorum_torture::fault::Fault;
use kvorum_torture::ledger;
use kvorum_torture::rot::{Account, Series};
use kvorum_torture::run::{Plan, Ran, judge, run};
use tokio::signal::unix::{SignalKind, signal};

/// Seeds are drawn below it: short enough to be typed.
const SEEDS: u64 = 1_000_000_000;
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
        folder: PathBuf,
        /// Add a line for it to this ledger
        #[arg(long)]
        ledger: Option<PathBuf>,
    },
    /// Add all that another ledger holds to a ledger
    Merge {
        /// The ledger that grows
        ledger: PathBuf,
        /// The other one
        other: PathBuf,
    },
    /// Flip bits in files of nodes, in many short runs, and see that nothing is lost
    Rot(RotArgs),
    /// Show that builds with a planted bug are caught
    Mutants(MutantArgs),
    /// List all faults
    Faults,
}

#[derive(Args, Clone)]
struct Common {
    /// The kvorum binary
    #[arg(long)]
    binary: PathBuf,
    /// The library that makes disks fail and clocks jump [default: none, such faults are skipped]
    #[arg(long)]
    preload: Option<PathBuf>,
    /// Seconds during which faults go on
    #[arg(long, default_value_t = 300)]
    duration: u64,
    /// Voters [default: 3 or 5, by the seed]
    #[arg(long)]
    nodes: Option<u64>,
    /// Faults by name, separated by commas; a word such as `kill` takes all that begin with
    /// it [default: all, or for each planted bug those that can show it]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<String>,
    /// In place of random faults for a duration: each one by itself so many times, with a recovery after each
    #[arg(long, value_name = "TIMES")]
    each: Option<usize>,
    /// Disks say that they have synced and have not, so that a loss of power must break a promise
    #[arg(long, conflicts_with = "ledger")]
    lying_disks: bool,
    /// Whether nodes ask who calls, and clients are users [default: by the seed]
    #[arg(long)]
    users: Option<bool>,
    /// Whether all links speak TLS [default: by the seed]
    #[arg(long)]
    tls: Option<bool>,
    /// Clients that read and write
    #[arg(long, default_value_t = 12)]
    clients: usize,
    /// Mean milliseconds of a client's pause between calls
    #[arg(long, default_value_t = 20)]
    pause: u64,
    /// Moments that are restored out of the cluster's archive, some of them while faults go on
    #[arg(long, default_value_t = 10)]
    restores: u64,
    /// Where the folders of runs go [default: a new folder for temporary files]
    #[arg(long)]
    folder: Option<PathBuf>,
    /// The commit of the server, for the report
    #[arg(long, default_value = "unknown")]
    commit: String,
}

#[derive(Args)]
struct RunArgs {
    #[command(flatten)]
    common: Common,
    /// The seed of all choices [default: a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// Runs, one after the other, each with a seed that follows from the first
    #[arg(long, default_value_t = 1)]
    runs: u64,
    /// Add a line for each run to this ledger
    #[arg(long)]
    ledger: Option<PathBuf>,
}

#[derive(Args)]
struct RotArgs {
    /// The kvorum binary
    #[arg(long)]
    binary: PathBuf,
    /// The seed of the first run; each other one has the next number [default: a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// Runs
    #[arg(long, default_value_t = 20)]
    runs: u64,
    /// Seconds after which no run begins any more
    #[arg(long)]
    duration: Option<u64>,
    /// On how many of three nodes bits flip, 1 or 2 [default: by the seed]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=2))]
    damaged: Option<u8>,
    /// Runs that go on at once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=50))]
    at_once: u16,
    /// Add a line for each run to this ledger, and leave out those that it has of this commit
    #[arg(long)]
    ledger: Option<PathBuf>,
    /// Where the folders of runs go that broke a promise [default: a new folder for temporary files]
    #[arg(long)]
    folder: Option<PathBuf>,
    /// The commit of the server
    #[arg(long, default_value = "unknown")]
    commit: String,
}

#[derive(Args)]
struct MutantArgs {
    #[command(flatten)]
    common: Common,
    /// The planted bugs, by name
    #[arg(long, value_delimiter = ',', default_values_t = MUTANTS.map(|(name, _)| name.to_owned()))]
    only: Vec<String>,
    /// Minutes within which each must be caught
    #[arg(long, default_value_t = 30)]
    minutes: u64,
    /// Add a line for each run to this ledger
    #[arg(long)]
    ledger: Option<PathBuf>,
}

/// In the place of faults: short runs with flipped bits, so many after one another.
const ROT: &str = "rot";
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
    ("unchecked-txn", "take-right"),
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
        Command::Check { folder, ledger } => check(&folder, ledger.as_deref()).await,
        Command::Merge { ledger, other } => {
            ledger::merge(&ledger, &other)?;
            Ok(true)
        }
        Command::Rot(args) => rot(args).await,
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
        let ran = one(&args.common, seed, None).await?;
        all_passed &= show(&ran);
        note(args.ledger.as_deref(), ran)?;
        seed = Dice::new(seed).next() % SEEDS;
    }
    Ok(all_passed)
}

/// Makes many short runs with flipped bits.
async fn rot(args: RotArgs) -> Result<bool> {
    let series = Series {
        binary: args.binary,
        commit: args.commit,
        folder: args.folder.unwrap_or_else(temporary),
        from: args.seed.unwrap_or_else(random_seed),
        runs: args.runs,
        damaged: args.damaged.map(usize::from),
        at_once: args.at_once,
        time: args.duration.map(Duration::from_secs),
        ledger: args.ledger,
        mutant: None,
    };
    let done = series.run(tell_rot).await?;
    let broken = done.iter().filter(|entry| entry.broken > 0).count();
    say(&ledger::rotten_table(&done));
    warn(&format!("{} runs, in {broken} of them a promise was broken", done.len()));
    if broken > 0 {
        warn(&format!("what is left of these: {}", series.folder.display()));
    }
    Ok(broken == 0 && !done.is_empty())
}

/// Makes some of these runs with a planted bug.
async fn rot_with(common: &Common, mutant: &str) -> Result<Vec<ledger::Rotten>> {
    let series = Series {
        binary: common.binary.clone(),
        commit: common.commit.clone(),
        folder: common.folder.clone().unwrap_or_else(temporary),
        from: random_seed(),
        runs: ROT_RUNS,
        damaged: Some(1),
        at_once: 3,
        time: None,
        ledger: None,
        mutant: Some(mutant.to_owned()),
    };
    series.run(tell_rot).await
}

/// Tells how a short run ended.
fn tell_rot(entry: &ledger::Rotten, account: &Account) {
    let verdict = if entry.broken == 0 { "held" } else { "BROKEN" };
    warn(&format!("seed {}: {verdict}: {}; then {}", entry.seed, entry.flipped, entry.followed));
    for broken in &account.broken {
        warn(&format!("  BROKEN {broken}"));
    }
}

async fn check(folder: &Path, ledger: Option<&Path>) -> Result<bool> {
    let ran = judge(folder).await?;
    let passed = show(&ran);
    note(ledger, ran)?;
    Ok(passed)
}

/// Adds a run to a ledger, if there is one.
fn note(ledger: Option<&Path>, ran: Ran) -> Result<()> {
    let Some(path) = ledger else { return Ok(()) };
    ledger::append(path, ran.entry)?;
    ran.restored.map_or(Ok(()), |restored| ledger::append_restored(path, restored).map(drop))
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
                by = done.iter().any(|entry| entry.broken > 0).then(|| ROT.to_owned());
                continue;
            }
            runs += 1;
            let ran = one(&common, random_seed(), Some(mutant)).await?;
            by = ran.verdict.problems.first().map(|problem| problem.check.clone());
            show(&ran);
            note(args.ledger.as_deref(), ran)?;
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

async fn one(common: &Common, seed: u64, mutant: Option<&str>) -> Result<Ran> {
    let root = match &common.folder {
        Some(folder) => folder.clone(),
        None => temporary(),
    };
    let folder = root.join(format!("{}{seed}", mutant.map(|name| format!("{name}-")).unwrap_or_default()));
    let nodes = common.nodes.unwrap_or_else(|| if Dice::new(!seed).chance(30) { 5 } else { 3 });
    let names = if common.faults.is_empty() { vec!["all".to_owned()] } else { common.faults.clone() };
    let mut faults = Fault::select(&names)?;
    // Apart from the draw of the nodes, which they must not follow.
    let mut dice = Dice::new(!seed).fork();
    let is_guarded = dice.chance(50);
    let is_only = |name| matches!(faults.as_slice(), [fault] if fault.name == name);
    let has_users = common.users.unwrap_or(is_guarded || is_only("take-right"));
    let has_tls = common.tls.unwrap_or(is_guarded || is_only("replace-certificate"));
    faults.retain(|fault| has_users || fault.name != "take-right");
    faults.retain(|fault| has_tls || fault.name != "replace-certificate");
    let mut command = format!(
        "./torture.sh --seed {seed} --nodes {nodes} --duration {} --clients {} --pause {} --restores {} --users {has_users} --tls {has_tls} --faults {}",
        common.duration,
        common.clients,
        common.pause,
        common.restores,
        names.join(",")
    );
    command.extend(common.each.map(|times| format!(" --each {times}")));
    command.extend(common.lying_disks.then_some(" --lying-disks"));
    warn(&format!("seed {seed}; repeat with: {command}"));
    let plan = Plan {
        binary: common.binary.clone(),
        preload: common.preload.clone(),
        folder,
        nodes,
        seed,
        duration: Duration::from_secs(if common.each.is_some() { 0 } else { common.duration }),
        each: common.each,
        lying_disks: common.lying_disks,
        faults,
        has_users,
        has_tls,
        clients: common.clients,
        pause: Duration::from_millis(common.pause),
        restores: common.restores,
        commit: common.commit.clone(),
        date: ledger::date().context("cannot ask `date` for the date")?,
        mutant: mutant.map(ToOwned::to_owned),
        command,
    };
    run(&plan).await
}

/// A folder for runs of this process.
fn temporary() -> PathBuf {
    std::env::temp_dir().join(format!("kvorum-torture-{}", std::process::id()))
}

/// Tells what a run gave; whether no promise was broken.
fn show(ran: &Ran) -> bool {
    let Ran { verdict, entry, page, skipped, .. } = ran;
    let faults = ledger::KINDS.iter().zip(entry.faults).filter(|(_, count)| *count > 0);
    let faults = faults.map(|((kind, _), count)| format!("{kind:?} {count}"));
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
    let recovery = match entry.recovery_median.zip(entry.recovery_largest) {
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
        "seed {}: {} operations, {} unknown, {} s{recovery}: {verdict}",
        entry.seed, entry.operations, entry.unknown, entry.seconds
    ));
    ran.verdict.problems.is_empty()
}

fn random_seed() -> u64 {
    use std::hash::{BuildHasher as _, Hasher as _};
    // The keys of the standard library's hashes come from the system's randomness.
    let seed = std::hash::RandomState::new().build_hasher().finish();
    seed % SEEDS
}
