//! Batch runner: runs many seeds in parallel, each in its own process.

use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::disaster::Disaster;
use crate::plan::Canary;
use crate::run::{Report, run};
use crate::scenario::Scenario;
use crate::trace;

const USAGE: &str = "\
Usage: simulate.sh --seeds N [--from S] [--jobs J] [--canary NAME]
       simulate.sh --seed S [--show] [--canary NAME]
       simulate.sh --scenario JSON [--seed S] [--show]
       simulate.sh --disaster recover|restore [--seed S] [--show]

Runs N seeds, each in its own process, or a single seed in this process.
--scenario runs one fault with default settings, and prints what the clients saw, for example
for '{\"fault\":\"kill_leader\",\"round_trip_ms\":150}'. See testing/simulation/src/scenario.rs.
--disaster loses a quorum, and repeats that command with a crash after each of its steps in turn.
--show prints the trace.
--canary injects a bug to verify that it is detected: `restore` lets a restarted leader
resume its term, `ignore-fsync` makes disks acknowledge syncs without performing them,
`keep-leading` stops automatic leadership transfers, and `keep-log` lets a lagging follower hold
back log purging.
";

#[derive(Default)]
struct Args {
    seeds: Option<u64>,
    seed: Option<u64>,
    from: u64,
    jobs: usize,
    show_trace: bool,
    canary: Option<String>,
    scenario: Option<String>,
    disaster: Option<Disaster>,
}

fn parse() -> Option<Args> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut args = Args { from: 1, jobs: cores, ..Args::default() };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        match word.as_str() {
            "--seeds" => args.seeds = Some(words.next()?.parse().ok()?),
            "--seed" => args.seed = Some(words.next()?.parse().ok()?),
            "--from" => args.from = words.next()?.parse().ok()?,
            "--jobs" => args.jobs = words.next()?.parse().ok()?,
            "--canary" => args.canary = Some(words.next()?),
            "--scenario" => args.scenario = Some(words.next()?),
            "--disaster" => args.disaster = Some(Disaster::named(&words.next()?)?),
            "--show" => args.show_trace = true,
            _ => return None,
        }
    }
    Some(args)
}

pub(crate) fn main() -> ExitCode {
    let Some(args) = parse() else {
        eprint!("{USAGE}");
        return ExitCode::from(2);
    };
    let canary = match args.canary.as_deref() {
        None => None,
        Some("restore") => Some(Canary::LeaderRestore),
        Some("ignore-fsync") => Some(Canary::IgnoreFsync),
        Some("keep-leading") => Some(Canary::KeepLeading),
        Some("keep-log") => Some(Canary::KeepLog),
        Some(_) => {
            eprint!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    if let Some(scenario) = &args.scenario {
        return run_scenario(scenario, args.seed.unwrap_or(1), args.show_trace);
    }
    if let Some(disaster) = args.disaster {
        return run_disaster(disaster, args.seed.unwrap_or(1), args.show_trace);
    }
    match (args.seed, args.seeds) {
        (Some(seed), None) => run_one(seed, canary, args.show_trace),
        (None, Some(seeds)) => run_many(&args, seeds),
        (Some(_), Some(_)) | (None, None) => {
            eprint!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

#[expect(clippy::print_stdout, reason = "run results are the program's output")]
fn run_disaster(disaster: Disaster, seed: u64, show_trace: bool) -> ExitCode {
    set_up_output(show_trace);
    match disaster.run(seed) {
        Ok(crashes) => {
            println!("{crashes} crashes, no problems");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("seed {seed}: {error}");
            ExitCode::FAILURE
        }
    }
}

fn set_up_output(show_trace: bool) {
    if show_trace {
        trace::show();
    }
    if let Ok(filter) = std::env::var("RUST_LOG") {
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).without_time().init();
    }
}

#[expect(clippy::print_stdout, reason = "run results are the program's output")]
fn run_scenario(json: &str, seed: u64, show_trace: bool) -> ExitCode {
    set_up_output(show_trace);
    match serde_json::from_str::<Scenario>(json).map_err(Into::into).and_then(|scenario| scenario.run(seed)) {
        Ok(observed) => {
            println!("{}", serde_json::to_string(&observed).expect("a report serializes to JSON"));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("failed to run the scenario {json}: {error}");
            ExitCode::from(3)
        }
    }
}

#[expect(clippy::print_stdout, reason = "run results are the program's output")]
fn run_one(seed: u64, canary: Option<Canary>, show_trace: bool) -> ExitCode {
    set_up_output(show_trace);
    match run(seed, canary) {
        Ok(report) => {
            println!("{}", serde_json::to_string(&report).expect("a report serializes to JSON"));
            if report.problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("failed to run seed {seed}: {error}");
            ExitCode::from(3)
        }
    }
}

#[derive(Default)]
struct Totals {
    runs: u64,
    failing: u64,
    simulated_ms: u64,
    steps: u64,
    acknowledged: u64,
    unknown: u64,
    failed: u64,
    deferred_commits: u64,
    deferred_appends: u64,
}

#[expect(clippy::print_stdout, reason = "run results are the program's output")]
fn run_many(args: &Args, seeds: u64) -> ExitCode {
    let next = AtomicU64::new(0);
    let totals = Mutex::new(Totals::default());
    let started = std::time::Instant::now();
    std::thread::scope(|scope| {
        for _ in 0..args.jobs {
            scope.spawn(|| {
                loop {
                    let offset = next.fetch_add(1, Ordering::Relaxed);
                    if offset >= seeds {
                        return;
                    }
                    let seed = args.from + offset;
                    let result = run_in_child(seed, args.canary.as_deref());
                    record_result(
                        &mut totals.lock().expect("no thread panics"),
                        seed,
                        args.canary.as_deref(),
                        result,
                    );
                }
            });
        }
    });
    let totals = totals.into_inner().expect("no thread panics");
    let elapsed = started.elapsed();
    println!(
        "{} seeds from {} in {:.1} s: {} s simulated, {} steps, {} operations acknowledged, {} failed, {} unknown, {} commits and {} appends deferred; {} seeds with problems",
        totals.runs,
        args.from,
        elapsed.as_secs_f64(),
        totals.simulated_ms / 1_000,
        totals.steps,
        totals.acknowledged,
        totals.failed,
        totals.unknown,
        totals.deferred_commits,
        totals.deferred_appends,
        totals.failing
    );
    if totals.failing == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Adds a run's result to the totals, and prints its first problem, if any.
#[expect(clippy::print_stdout, reason = "run results are the program's output")]
fn record_result(totals: &mut Totals, seed: u64, canary: Option<&str>, result: Result<Report, String>) {
    totals.runs += 1;
    let problem = match result {
        Ok(report) => {
            totals.simulated_ms += report.simulated_ms;
            totals.steps += report.steps;
            totals.acknowledged += report.acknowledged;
            totals.unknown += report.unknown;
            totals.failed += report.failed;
            totals.deferred_commits += report.deferred_commits;
            totals.deferred_appends += report.deferred_appends;
            let more = report.problems.len().saturating_sub(1);
            report.problems.first().map(|first| format!("{first} (and {more} more)"))
        }
        Err(problem) => Some(problem),
    };
    if let Some(problem) = problem {
        totals.failing += 1;
        let canary = canary.map_or_else(String::new, |canary| format!(" --canary {canary}"));
        println!("seed {seed}: {problem}\n  ./simulate.sh --seed {seed}{canary} --show");
    }
}

/// Runs a seed in a child process.
fn run_in_child(seed: u64, canary: Option<&str>) -> Result<Report, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(program);
    command.args(["--seed", &seed.to_string()]);
    if let Some(canary) = canary {
        command.args(["--canary", canary]);
    }
    let output = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    match serde_json::from_slice::<Report>(&output.stdout) {
        Ok(mut report) => {
            if !stderr.is_empty() && !report.problems.is_empty() {
                report.problems.insert(0, stderr);
            }
            Ok(report)
        }
        Err(error) => Err(format!(
            "child process exited with {} and no valid report ({error}): {stderr}",
            output.status
        )),
    }
}
