//! The load generator of Kvorum, `kvorum bench`.
//!
//! Closed-loop clients over HTTP/1.1 or gRPC: each asks, waits for the answer, checks
//! it and asks again. Failures are counted and the run goes on, so that it can
//! measure how long writes stop while a leader fails. It shares the machine
//! with the servers it measures and is therefore built to use little of it;
//! `http1` and `grpc` say what that cost and brought. It knows the servers by
//! their public interfaces only: Kvorum's over HTTP, and etcd's, which any other
//! server of it may answer just as well.

mod client;
mod connect;
mod exchange;
mod grpc;
mod grpc_client;
mod http1;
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

const DONE: u8 = 0;
const FAILED: u8 = 1;
const USAGE: u8 = 2;
const UNAVAILABLE: u8 = 5;

/// Runs the load that the options describe and prints the report.
///
/// Gives the exit code: 0 when the run ended as planned (refused and broken
/// operations are in the report and are no failure of the run), 1 when a server
/// gave a wrong answer or the report could not be written, 2 for options that
/// make no sense, 5 when no operation succeeded or the run was given up.
///
/// Blocks until then, and must not be called by an asynchronous task. Only thus is all that it waits
/// for compiled here, and not again for the binary.
pub fn run(args: Args) -> u8 {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| (FAILED, error.to_string()));
    runtime.and_then(|runtime| runtime.block_on(carry_out(args))).unwrap_or_else(|(code, message)| {
        eprintln!("error: {message}");
        code
    })
}

/// The exit code; if it fails, with what is to be said.
type Exit = Result<u8, (u8, String)>;

async fn carry_out(mut args: Args) -> Exit {
    if let Some(scenario) = args.scenario.take() {
        return run_scenario(&scenario).await;
    }
    let plan = Plan::new(args).map_err(|error| (USAGE, error.to_string()))?;
    let outcome = run::carry_out(plan).await.map_err(|error| match error {
        RunError::NoLeader(_) | RunError::NoLogin(_) => (UNAVAILABLE, error.to_string()),
        RunError::NoProcess(_) => (USAGE, error.to_string()),
        RunError::Threads(_) | RunError::ThreadLost => (FAILED, error.to_string()),
    })?;
    publish(&outcome).map_err(|error| (FAILED, format!("the report cannot be written: {error}")))?;
    Ok(exit_code(&outcome))
}

async fn run_scenario(scenario: &Scenario) -> Exit {
    let figures = scenario.carry_out().await.map_err(|error| {
        let code = match error {
            ScenarioError::Invalid(_) | ScenarioError::Run(RunError::NoProcess(_)) => USAGE,
            ScenarioError::Wrong(_)
            | ScenarioError::Memory(_)
            | ScenarioError::Run(_)
            | ScenarioError::TaskLost => FAILED,
            ScenarioError::Connect { .. }
            | ScenarioError::Stream(_)
            | ScenarioError::Call(_)
            | ScenarioError::TooLate(_) => UNAVAILABLE,
        };
        (code, error.to_string())
    })?;
    let text = match scenario.servers().output {
        Output::Text => figures.text(),
        Output::Json => format!("{:#}", figures.json()),
    };
    print(text).map_err(|error| (FAILED, format!("the figures cannot be written: {error}")))?;
    Ok(DONE)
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
        DONE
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
