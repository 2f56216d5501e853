//! Standalone binary of the load generator, equivalent to `kvorum bench`.

use std::process::ExitCode;

use clap::Parser;

/// Load generator for Kvorum.
#[derive(Parser)]
#[command(name = "kvorum-bench", version)]
struct Cli {
    #[command(flatten)]
    args: kvorum_bench::Args,
}

fn main() -> ExitCode {
    ExitCode::from(kvorum_bench::run(Cli::parse().args))
}
