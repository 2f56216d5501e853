//! The `kvorum` binary: flags → configuration → telemetry → start → wait.
//!
//! A node that has to mend its folder starts again by `exec`, in the same process. An exit code would need
//! somebody who starts it again, and `kvorum local`, a shell and many containers don't. Supervisors see no
//! process end and no signal is lost; sockets, files and their locks are closed, for all are opened with
//! close-on-exec. If the program's file is gone, the process ends with 1.
//!
//! The process ends without the destructors of C++ statics, which would take RocksDB down under threads that
//! nobody waits for.

mod etcd_flags;
mod logging;
mod offline;
mod tcp_gateway;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{self, ExitCode};
use std::time::Duration;

use clap::{CommandFactory as _, Parser};
use kvorum::config::{Config, ConfigError, LogFormat, ServeArgs};
use kvorum::node::StartError;
use kvorum::node::sd_notify::{self, News};
use kvorum::store::{exit_at_once, exit_by, exit_on_failure, stop_catching};
use kvorum::{Node, start_node};
use kvorum_cli::{Way, usage};
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::etcd_flags::{GatewayOptions, Launch, Told};
use self::offline::{RecoverArgs, RestoreArgs};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The allocator's options, which `MALLOC_CONF` overrides. All threads share one arena, because an arena keeps
/// what was freed in it for itself: with one for each thread, a node that wrote large values took 40 % more
/// memory. Small sizes have four locks each instead.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[expect(unsafe_code, reason = "jemalloc looks for a pointer to a C string under this name")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 50] = b"narenas:1,bin_shards:1-4096:4,dirty_decay_ms:2000\0";

/// The command failed.
const FAILED: u8 = 1;
/// The command line or the configuration is wrong.
const USAGE: u8 = 2;

/// Kvorum: a strongly consistent, replicated key-value store
#[derive(Parser)]
#[command(name = "kvorum", version, arg_required_else_help = true)]
#[command(after_help = "Start with `kvorum local`: three nodes on this machine, ready to try.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Run one node in the foreground
    Serve(Box<ServeArgs>),
    /// Run one node by etcd's options, variables and configuration file
    #[command(disable_help_flag = true)]
    Etcd {
        /// The options as etcd has them; --help lists them
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTION")]
        options: Vec<OsString>,
    },
    /// Make the data folder of a new cluster from a backup, an archive or etcd's snapshot
    #[command(after_help = offline::RESTORE_HELP)]
    Restore(Box<RestoreArgs>),
    /// Make a new cluster of what is left when a majority is gone for good
    #[command(after_help = offline::RECOVER_HELP)]
    Recover(Box<RecoverArgs>),
    /// Measure a cluster: drive it with closed-loop clients
    Bench {
        #[command(flatten)]
        args: Box<kvorum_bench::Args>,
        /// A cluster that `kvorum login` has saved; the last login is not used unless you name it
        #[arg(long, value_name = "NAME")]
        context: Option<String>,
    },
    #[command(flatten)]
    Client(kvorum_cli::Command),
}

fn main() -> ExitCode {
    if let Some(options) = etcds_options() {
        return run_as_etcd(options);
    }
    // Clap ends the process by itself, with 2 for wrong usage and 0 for --help.
    let command = usage::parse::<Cli>(std::env::args_os()).unwrap_or_else(|error| error.exit()).command;
    if matches!(command, Command::Serve(_) | Command::Restore(_) | Command::Recover(_)) {
        keep_files_private();
    }
    match command {
        Command::Serve(args) => serve(*args),
        Command::Etcd { options } => run_as_etcd(options),
        Command::Restore(args) => ExitCode::from(offline::restore(&args)),
        Command::Recover(args) => ExitCode::from(offline::recover(&args)),
        Command::Bench { args, context } => ExitCode::from(bench(*args, context)),
        Command::Client(mut command) => match offline::open_archive(&mut command) {
            Ok(()) => ExitCode::from(kvorum_cli::run(command, || usage::presented(Cli::command()))),
            Err(code) => ExitCode::from(code),
        },
    }
}

fn bench(mut args: kvorum_bench::Args, context: Option<String>) -> u8 {
    // Saved endpoints are those of the HTTP API.
    if args.scenario.is_none() && args.api == kvorum_bench::Api::Http {
        let given = Way { endpoints: args.endpoints, tls: args.tls, token: None };
        match kvorum_cli::find_way(context, given, args.login.has_user()) {
            Ok(way) => (args.endpoints, args.tls, args.login.token) = (way.endpoints, way.tls, way.token),
            Err(code) => return code,
        }
    }
    kvorum_bench::run(args)
}

/// Lets nobody but the owner read what this process makes from now on: the libraries that write databases and
/// archives choose no modes. The right to write stays as the operator has it, for that opens a Unix socket.
fn keep_files_private() {
    let unread = Mode::RGRP | Mode::XGRP | Mode::ROTH | Mode::XOTH;
    umask(umask(unread) | unread);
}

/// The options of etcd's that were given, if the program is called `etcd`, or its first argument says so.
fn etcds_options() -> Option<Vec<OsString>> {
    let mut arguments = std::env::args_os();
    let program = arguments.next()?;
    if Path::new(&program).file_name().is_some_and(|name| name == "etcd") {
        return Some(arguments.collect());
    }
    // Before Clap, which has an opinion on some of them.
    arguments.next().filter(|first| first == "etcd").map(|_| arguments.collect())
}

/// Runs a node by etcd's options, and in its manner.
fn run_as_etcd(options: Vec<OsString>) -> ExitCode {
    /// The options that etcd has not, as far as variables set them.
    #[derive(Parser)]
    struct Own {
        #[command(flatten)]
        args: ServeArgs,
    }
    let own = Own::parse_from(["kvorum"]).args;
    let launch = match etcd_flags::read(options, std::env::vars_os(), &own) {
        Ok(Told::Run(launch)) => *launch,
        Ok(Told::Gateway(options)) => return run_gateway(options),
        Ok(Told::Print(text)) => return print(&text),
        Err(refusal) => return tell(refusal.code, &refusal.message),
    };
    let Launch { config, outputs, notes, forces_new_cluster } = launch;
    if let Err(error) = logging::init_at(&outputs, config.logging.log_format, &config.logging.log_filter) {
        return fail(FAILED, &error);
    }
    for note in notes {
        tracing::warn!("{note}");
    }
    // The log files of etcd's options are open by now, and stay for those who collect them.
    keep_files_private();
    if forces_new_cluster && let Err(reason) = offline::force_new_cluster(&config) {
        tracing::error!("{reason}");
        return ExitCode::from(FAILED);
    }
    run(&config)
}

/// Runs a gateway until a signal ends it, and its connections with it.
fn run_gateway(options: GatewayOptions) -> ExitCode {
    if let Err(error) = logging::init(LogFormat::Etcd, "info") {
        return fail(FAILED, &error);
    }
    kvorum::fd_limit::raise_limit();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return fail(FAILED, &error),
    };
    runtime.block_on(async {
        let mut signals = match StopSignals::listen() {
            Ok(signals) => signals,
            Err(error) => return fail(FAILED, &error),
        };
        tokio::spawn(heed_quit());
        tokio::select! {
            Err(error) = tcp_gateway::run(options) => fail(FAILED, &error),
            signal = signals.received() => {
                sd_notify::tell(News::Stopping);
                tracing::info!("stopped");
                exit_by(signal.as_raw_value())
            }
        }
    })
}

fn serve(args: ServeArgs) -> ExitCode {
    if args.print_config {
        return match Config::print(args) {
            Ok(text) => print(&text),
            Err(error) => fail(USAGE, &error),
        };
    }
    let config = match Config::load(args) {
        Ok(config) => config,
        // The exit code that etcd has for them.
        Err(error @ ConfigError::Value { option: "auth_token", .. }) => return fail(FAILED, &error),
        Err(error) => return fail(USAGE, &error),
    };
    if let Err(error) = logging::init(config.logging.log_format, &config.logging.log_filter) {
        return fail(USAGE, &error);
    }
    run(&config)
}

/// Runs a node until it ends.
fn run(config: &Config) -> ExitCode {
    kvorum::mutants::announce();
    kvorum::fd_limit::raise_limit();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(FAILED, &error),
    };
    runtime.block_on(async {
        // Before the start, which may take long: whoever asks for the end then gets it, too.
        let mut signals = match StopSignals::listen() {
            Ok(signals) => signals,
            Err(error) => return fail(FAILED, &error),
        };
        if config.etcd.is_some() {
            tokio::spawn(heed_quit());
        }
        let starting = {
            let config = config.clone();
            sd_notify::attend(tokio::task::spawn_blocking(move || start_node(&config, exit_on_failure())))
        };
        let started = tokio::select! {
            started = starting => started,
            signal = signals.received() => {
                tracing::info!("stopped while starting");
                // The disk holds what a crash leaves, which every start can take up.
                exit_when_told(config, signal);
            }
        };
        match started {
            Ok(Ok(node)) => wait_and_stop(node, config, signals).await,
            Ok(Err(error @ StartError::Rebuilds(_))) => {
                tracing::warn!(event = "storage_corrupt", "{error}");
                start_again(config, signals).await
            }
            Ok(Err(error)) => {
                let event = matches!(error, StartError::Listen { .. }).then_some("listen_failed");
                tracing::error!(event, "{error}");
                exit_at_once(FAILED)
            }
            Err(error) => fail(FAILED, &error),
        }
    })
}

/// The signals by which an operator ends a node.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next one, and names it.
    async fn received(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }

    /// Lets them end the process by themselves from now on, and names one that has come before.
    async fn end(mut self) -> Option<SignalKind> {
        /// The time for a handler that has begun to run on another thread.
        const HANDLER: Duration = Duration::from_millis(50);
        for signal in [SignalKind::terminate(), SignalKind::interrupt()] {
            stop_catching(signal.as_raw_value());
        }
        tokio::time::timeout(HANDLER, self.received()).await.ok()
    }
}

/// Ends the process at once when it is told to quit, with the code that etcd's have then.
async fn heed_quit() {
    if let Ok(mut quit) = signal(SignalKind::quit()) {
        quit.recv().await;
        exit_at_once(USAGE);
    }
}

/// Why a node is to run no longer.
enum End {
    /// An operator asked for it by this signal.
    Told(SignalKind),
    /// Its cluster has removed it, and etcd's processes end then.
    Removed,
    /// Its data is damaged, and the next start has the others send it everything anew.
    Rebuilds,
    /// A part of it has failed, which this names.
    Failed(String),
}

/// Ends the process at once even where all has stopped in order: threads of the runtime
/// that are not waited for may still hold a database, which must not be taken down under
/// them.
async fn wait_and_stop(mut node: Node, config: &Config, mut signals: StopSignals) -> ! {
    let rebuilds = node.integrity().rebuilds();
    let reports = tokio::spawn(node.report(config));
    let removed = node.removed();
    let end = tokio::select! {
        signal = signals.received() => End::Told(signal),
        () = removed, if config.etcd.is_some() => End::Removed,
        () = rebuilds => End::Rebuilds,
        reason = node.failed() => End::Failed(reason),
    };
    reports.abort();
    if let End::Failed(reason) = &end {
        tracing::error!("{reason}");
        // Nothing can be stopped in order any more.
        if node.integrity().starts_again_after_failure() {
            start_again(config, signals).await;
        }
        exit_at_once(FAILED);
    }
    if matches!(end, End::Removed) {
        tracing::warn!("the cluster has removed this node, so it is shutting down");
    }
    tracing::info!("stopping");
    // Not before a new start: a process that says so and goes on is killed after a while.
    if matches!(end, End::Told(_)) {
        sd_notify::tell(News::Stopping);
    }
    let stopped = sd_notify::attend(tokio::time::timeout(config.serving.shutdown_timeout, node.stop())).await;
    if matches!(end, End::Rebuilds) {
        start_again(config, signals).await;
    }
    match stopped {
        Ok(Ok(())) => tracing::info!("stopped"),
        Ok(Err(error)) => {
            tracing::error!("{error}");
            exit_at_once(FAILED);
        }
        // All that is acknowledged is on disk; the next start applies the rest again.
        Err(_) => tracing::warn!("stopped without waiting any longer for what was in flight"),
    }
    if let End::Told(signal) = end { exit_when_told(config, signal) } else { exit_at_once(0) }
}

/// Ends the process that was told to end by `signal`. By that signal itself if it stands for an etcd: scripts
/// and supervisors may look for that.
fn exit_when_told(config: &Config, signal: SignalKind) -> ! {
    if config.etcd.is_some() { exit_by(signal.as_raw_value()) } else { exit_at_once(0) }
}

/// Begins anew with the program, arguments and environment of this process, in its place: whoever started it
/// still has the same one. Files and sockets close on the way, and with them the locks of the data folder.
///
/// An operator who has asked for the end meanwhile gets it. The new program would know nothing of that.
async fn start_again(config: &Config, signals: StopSignals) -> ! {
    tracing::info!(event = "restarting", "starting again");
    if let Some(signal) = signals.end().await {
        exit_when_told(config, signal);
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next();
    let error = match std::env::current_exe() {
        Ok(program) => {
            process::Command::new(&program).arg0(name.unwrap_or(program.into())).args(arguments).exec()
        }
        Err(error) => error,
    };
    // Its program may have been replaced by another release.
    tracing::error!("this process can't start itself again: {error}; start the node again");
    exit_at_once(FAILED)
}

fn print(text: &str) -> ExitCode {
    use std::io::Write as _;
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::from(FAILED),
    }
}

fn fail(code: u8, error: &dyn std::error::Error) -> ExitCode {
    tell(code, &format!("error: {error}"))
}

fn tell(code: u8, text: &str) -> ExitCode {
    kvorum_cli::tell(text);
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_options_of_any_command_contradict_each_other() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_is_in_a_group_of_the_help() {
        let help = usage::presented(Cli::command()).render_help().to_string();
        assert!(!help.contains(usage::UNGROUPED), "{help}");
    }
}
