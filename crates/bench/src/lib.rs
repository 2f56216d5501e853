//! Kvorum's load generator, `kvorum bench`.
//!
//! It runs closed-loop clients over HTTP/1.1 or gRPC: each sends a request, waits for the response, validates
//! it and sends the next. Failures are counted without stopping the run, so that it can measure write
//! downtime during a failover. It shares the machine with the servers it measures, so it is built to use
//! little CPU; `grpc` explains the trade-offs. It uses only public APIs: Kvorum's over HTTP, and
//! etcd's, which works against any compatible server.

mod client;
mod connect;
mod exchange;
mod grpc;
mod grpc_client;
mod http_client;
mod login;
mod plan;
mod process;
mod report;
mod route;
mod run;
mod scenario;
mod stats;
mod workload;

use std::io::{self, Write as _};

use crate::plan::Plan;
use crate::report::Report;
use crate::run::{Outcome, RunError};
use crate::scenario::ScenarioError;

pub use crate::login::LoginOptions;
pub use crate::plan::{Api, Args, Output};
pub use crate::scenario::Scenario;
pub use crate::workload::Workload;

const SUCCESS: u8 = 0;
const FAILED: u8 = 1;
const USAGE: u8 = 2;
const UNAVAILABLE: u8 = 5;

/// Runs the benchmark that `args` describes and prints the report.
///
/// Returns the exit code: 0 if the run finished as planned (rejected and failed operations appear in the
/// report, but do not fail the run); 1 if a server sent a wrong response or the report could not be written;
/// 2 for invalid options; 5 if no operation succeeded or the run was aborted.
///
/// Blocks, so it must not be called from an async task. Keeping it synchronous means that its futures are
/// compiled in this crate, and not again in the binary.
pub fn run(args: Args) -> u8 {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| (FAILED, error.to_string()));
    runtime.and_then(|runtime| runtime.block_on(execute(args))).unwrap_or_else(|(code, message)| {
        eprintln!("error: {}", kvorum_units::escape_controls(&message));
        code
    })
}

/// An exit code; on failure, with the error message.
type Exit = Result<u8, (u8, String)>;

async fn execute(mut args: Args) -> Exit {
    if let Some(scenario) = args.scenario.take() {
        return run_scenario(&scenario).await;
    }
    let plan = Plan::new(args).map_err(|error| (USAGE, error.to_string()))?;
    let outcome = run::execute(plan).await.map_err(|error| match error {
        RunError::NoLeader(_) | RunError::NoLogin(_) => (UNAVAILABLE, error.to_string()),
        RunError::NoProcess(_) => (USAGE, error.to_string()),
        RunError::Threads(_) | RunError::ThreadLost => (FAILED, error.to_string()),
    })?;
    publish(&outcome).map_err(|error| (FAILED, format!("failed to write the report: {error}")))?;
    Ok(exit_code(&outcome))
}

async fn run_scenario(Scenario::Requests(requests): &Scenario) -> Exit {
    let results = requests.execute().await.map_err(|error| {
        let code = match error {
            ScenarioError::Invalid(_) | ScenarioError::Run(RunError::NoProcess(_)) => USAGE,
            ScenarioError::Wrong(_) | ScenarioError::Run(_) | ScenarioError::TaskLost => FAILED,
            ScenarioError::Connect { .. }
            | ScenarioError::Stream(_)
            | ScenarioError::Rpc(_)
            | ScenarioError::Timeout(_) => UNAVAILABLE,
        };
        (code, error.to_string())
    })?;
    let text = match requests.servers.output {
        Output::Text => results.text(),
        Output::Json => format!("{:#}", results.json()),
    };
    print(text).map_err(|error| (FAILED, format!("failed to write the results: {error}")))?;
    Ok(SUCCESS)
}

fn print(mut text: String) -> io::Result<()> {
    if !text.ends_with('\n') {
        text.push('\n');
    }
    io::stdout().lock().write_all(text.as_bytes())
}

fn exit_code(outcome: &Outcome) -> u8 {
    if outcome.stats.wrong > 0 {
        FAILED
    } else if outcome.aborted || outcome.stats.operations() == 0 {
        UNAVAILABLE
    } else {
        SUCCESS
    }
}

fn publish(outcome: &Outcome) -> io::Result<()> {
    if let Some(path) = &outcome.plan.args.timeline {
        report::write_timeline(path, &outcome.stats.slots)?;
    }
    let report = Report::new(outcome);
    print(match outcome.plan.args.output {
        Output::Text => report.text().map_err(io::Error::other)?,
        Output::Json => serde_json::to_string_pretty(&report)?,
    })
}

#[cfg(test)]
mod tests;
