//! Command line: `kvorum-conformance --left A --right B`.
//!
//! Exit codes: 0 if the servers agree, 1 if they differ, 2 if a server was unavailable.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Instant;

use clap::{Args, Parser, Subcommand};
use kvorum_conformance::differential::{self, Plan, Servers};
use kvorum_torture::workload::external;

/// Compares a server with etcd.
#[derive(Parser)]
#[command(
    name = "kvorum-conformance",
    version,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    compare: Option<Compare>,
    #[command(flatten)]
    plan: Plan,
}

#[derive(Subcommand)]
enum Command {
    /// Watches while writers write, and checks what was seen.
    Watch(external::Plan),
}

#[derive(Args)]
struct Compare {
    /// Reference servers, as HOST:PORT; each must be a single node dedicated to this run.
    #[arg(long, value_delimiter = ',', required = true)]
    left: Vec<String>,
    /// Servers under test, one for each of --left.
    #[arg(long, value_delimiter = ',', required = true)]
    right: Vec<String>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = match (cli.command, cli.compare) {
        (Some(Command::Watch(plan)), _) => check_watches(&plan).await,
        (None, Some(args)) => compare(args, &cli.plan).await,
        (None, None) => Err("nothing to do; see --help".into()),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            // There is nowhere to report a failed write to stderr.
            let reason = error.source().map_or(String::new(), |source| format!(": {source}"));
            let _ = writeln!(io::stderr(), "error: {error}{reason}");
            ExitCode::from(2)
        }
    }
}

async fn compare(args: Compare, plan: &Plan) -> Result<bool, Box<dyn std::error::Error>> {
    if args.left.len() != args.right.len() {
        return Err("--left and --right must name the same number of servers".into());
    }

    let mut pairs = Vec::new();
    for (left, right) in args.left.iter().zip(&args.right) {
        pairs.push(Servers::connect(left, right).await?);
    }
    let started = Instant::now();
    let findings = differential::run(plan, pairs).await?;
    io::stdout().write_all(findings.report(plan, started.elapsed()).as_bytes())?;
    Ok(findings.differences.is_empty())
}

async fn check_watches(plan: &external::Plan) -> Result<bool, Box<dyn std::error::Error>> {
    let verdict = external::run(plan).await?;
    write!(io::stdout(), "{verdict}")?;
    Ok(verdict.passed())
}
