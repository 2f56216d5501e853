//! The `kvorum` binary: flags → configuration → logging → start → wait.
//!
//! A node that must repair its data directory, or import etcd's, restarts in place with `exec`. Exiting would require a
//! supervisor to restart it, and `kvorum local`, shells and many containers don't. With `exec`, supervisors
//! see no exit and no signal is lost. Sockets, files and file locks are released because all are opened
//! close-on-exec. If the executable no longer exists, the process exits with code 1.
//!
//! The process exits without running C++ static destructors, which would tear down RocksDB while detached
//! threads still use it.

mod check_takeover;
mod etcd_flags;
mod logging;
mod offline;
mod tcp_gateway;
mod variables;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{self, ExitCode};
use std::time::Duration;

use clap::error::{ContextKind, ErrorKind};
use clap::{CommandFactory as _, Parser};
use kvorum::exit::{exit_immediately, exit_with_signal, reset_signal};
use kvorum::node::sd_notify::{self, Notification};
use kvorum::node::{StartError, Startup, force_new_cluster};
use kvorum::recovery::rearm_force;
use kvorum::store::data_dir::DataDirError;
use kvorum::store::exit_on_failure;
use kvorum::{Node, start_node, takeover};
use kvorum_cli::{ClusterAccess, usage};
use kvorum_config::{Config, ConfigError, LogFormat, ServeArgs};
use kvorum_etcd_snapshot::EtcdDir;
use rustix::fs::Mode;
use rustix::process::umask;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::etcd_flags::{Action, GatewayOptions, Launch};
use self::offline::{RecoverArgs, RestoreArgs, UnfenceArgs};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc options, which `MALLOC_CONF` overrides. All threads share one arena, because an arena does not
/// share its freed memory: with one arena per thread, a node writing large values used 40 % more memory. To
/// limit contention, each small size class has four bin shards.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[expect(unsafe_code, reason = "jemalloc looks for a pointer to a C string under this name")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 50] = b"narenas:1,bin_shards:1-4096:4,dirty_decay_ms:2000\0";

/// Exit code for a failed command.
const FAILED: u8 = 1;
/// Exit code for an invalid command line or configuration.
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
    /// Run one node using etcd's flags, environment variables and configuration file
    #[command(disable_help_flag = true)]
    Etcd {
        /// etcd's flags; use --help to list them
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTION")]
        options: Vec<OsString>,
    },
    /// Restore a backup, an archive or an etcd snapshot into the data directory of a new cluster
    #[command(after_help = offline::RESTORE_HELP)]
    Restore(Box<RestoreArgs>),
    /// Recover from permanent quorum loss by forming a new cluster from the surviving data
    #[command(after_help = offline::RECOVER_HELP)]
    Recover(Box<RecoverArgs>),
    /// Let a node start again whose cluster a recovery has replaced
    #[command(after_help = offline::UNFENCE_HELP)]
    Unfence(Box<UnfenceArgs>),
    /// Benchmark a cluster with closed-loop clients
    Bench {
        #[command(flatten)]
        args: Box<kvorum_bench::Args>,
        /// A context saved by `kvorum login`; the current context is used only if you name it
        #[arg(long, value_name = "NAME")]
        context: Option<String>,
    },
    #[command(flatten)]
    Client(kvorum_cli::Command),
}

fn main() -> ExitCode {
    if let Some(options) = etcd_args() {
        return run_as_etcd(options);
    }
    // Clap exits by itself, with code 2 for a usage error and 0 for --help.
    let command =
        parse(&std::env::args_os().collect::<Vec<_>>()).unwrap_or_else(|error| error.exit()).command;
    if matches!(command, Command::Serve(_) | Command::Restore(_) | Command::Recover(_)) {
        keep_files_private();
    }
    match command {
        Command::Serve(args) => serve(*args),
        Command::Etcd { options } => run_as_etcd(options),
        Command::Restore(args) => ExitCode::from(offline::restore(&args)),
        Command::Recover(args) => ExitCode::from(offline::recover(&args)),
        Command::Unfence(args) => ExitCode::from(offline::unfence(&args)),
        Command::Bench { args, context } => ExitCode::from(bench(*args, context)),
        Command::Client(mut command) => match offline::open_archive(&mut command) {
            Ok(()) => ExitCode::from(kvorum_cli::run(command, || usage::with_help_layout(Cli::command()))),
            Err(code) => ExitCode::from(code),
        },
    }
}

/// Parses the command line. For a flag of etcd or etcdctl, Clap would suggest an unrelated one with a similar name.
fn parse(words: &[OsString]) -> Result<Cli, clap::Error> {
    usage::parse(words.to_vec()).map_err(|error| explain_parse_error(words, error))
}

/// Replaces Clap's `error` with a more helpful one if `words` try to start a node with the wrong command, or have
/// a flag of etcd or etcdctl.
fn explain_parse_error(words: &[OsString], error: clap::Error) -> clap::Error {
    if words.get(1).is_some_and(|command| command == "start") {
        let hint = "use `kvorum serve` to run a node, or `kvorum local` for a cluster on this machine";
        return clap::Error::raw(
            ErrorKind::InvalidSubcommand,
            format!("there is no command `start`\nhint: {hint}\n"),
        );
    }

    let text = |kind| error.get(kind).map_or_default(ToString::to_string);
    let flag = text(ContextKind::InvalidArg);
    let suggested = text(ContextKind::SuggestedArg);

    let is_similar = !suggested.is_empty() && (suggested.starts_with(&flag) || flag.starts_with(&suggested));
    let is_etcds = error.kind() == ErrorKind::UnknownArgument
        && flag.strip_prefix("--").is_some_and(|name| name != "version" && etcd_flags::is_flag(name));
    if is_etcds && words.get(1).is_some_and(|first| first.to_string_lossy().starts_with(&flag)) {
        let hint = "`kvorum etcd` takes etcd's flags, and `kvorum serve` Kvorum's own";
        let message = format!("`{flag}` needs a command before it\nhint: {hint}\n");
        return clap::Error::raw(ErrorKind::UnknownArgument, message);
    }

    let is_member =
        |action: &str| error.use_stderr() && words.windows(2).any(|pair| pair == ["member", action]);

    // Clap may first reject the member's name or hexadecimal ID.
    let mut names = words.iter().filter_map(|word| word.to_str()?.split('=').next());
    let (flag, hint) = match names.find(|name| ["--peer-urls", "--learner"].contains(name)) {
        Some(flag) if is_member("add") => {
            (flag, "use `etcdctl member add`, or `kvorum member add ID HOST:PORT [--promote]`")
        }
        Some(flag) if is_member("update") => {
            (flag, "use `etcdctl member update`, or `kvorum member update ID HOST:PORT`")
        }
        _ if words.get(1).is_some_and(|it| it == "serve") && is_etcds && !is_similar => {
            (&*flag, "`kvorum etcd` takes etcd's flags; `kvorum serve --help` lists its own")
        }
        _ => return error,
    };
    clap::Error::raw(ErrorKind::UnknownArgument, format!("`{flag}` is a flag of etcd\nhint: {hint}\n"))
}

fn bench(mut args: kvorum_bench::Args, context: Option<String>) -> u8 {
    // Saved contexts hold HTTP API endpoints only.
    if args.scenario.is_none() && args.api == kvorum_bench::Api::Http {
        let given = ClusterAccess { endpoints: args.endpoints, tls: args.tls, token: None };
        match kvorum_cli::resolve_cluster_access(context, given, args.login.has_user()) {
            Ok(target) => {
                (args.endpoints, args.tls, args.login.token) = (target.endpoints, target.tls, target.token);
            }
            Err(code) => return code,
        }
    }
    kvorum_bench::run(args)
}

/// Sets the umask so that only the owner can read new files, because the libraries that write databases and
/// archives set no file modes. The write bits stay as the operator set them, since they control access to
/// Unix sockets.
fn keep_files_private() {
    let private_mask = Mode::RGRP | Mode::XGRP | Mode::ROTH | Mode::XOTH;
    umask(umask(private_mask) | private_mask);
}

/// Returns the etcd flags if the binary was invoked as `etcd` or with `etcd` as its first argument.
fn etcd_args() -> Option<Vec<OsString>> {
    let mut arguments = std::env::args_os();
    let program = arguments.next()?;
    if Path::new(&program).file_name().is_some_and(|name| name == "etcd") {
        return Some(arguments.collect());
    }
    // Bypass Clap, which would interpret some of etcd's flags itself.
    arguments.next().filter(|first| first == "etcd").map(|_| arguments.collect())
}

/// Runs a node configured by etcd's flags, with etcd's process behavior.
fn run_as_etcd(options: Vec<OsString>) -> ExitCode {
    /// Kvorum's own options, which in this mode come only from environment variables.
    #[derive(Parser)]
    struct Own {
        #[command(flatten)]
        args: ServeArgs,
    }

    let own = Own::parse_from(["kvorum"]).args;
    let action = etcd_flags::read(options, std::env::vars_os(), &own);
    if !matches!(action, Ok(Action::Gateway(_) | Action::Print(_)))
        && let Err(error) = variables::check(std::env::vars_os())
    {
        return fail(USAGE, &error);
    }

    let mut launch = match action {
        Ok(Action::Run(launch)) => *launch,
        Ok(Action::CheckTakeover(launch)) => {
            return check_takeover::check(&launch)
                .map_or_else(|report| print_error(FAILED, &report), |report| print(&report));
        }
        Ok(Action::Gateway(options)) => return run_gateway(options),
        Ok(Action::Print(text)) => return print(&text),
        Err(error) => return print_error(error.code, &error.message),
    };

    // The flags configure logging, so their warnings can be logged only now.
    let Launch { config, outputs, notes, .. } = &launch;
    if let Err(error) =
        logging::init_with_outputs(outputs, config.logging.log_format, &config.logging.log_filter)
    {
        return fail(FAILED, &error);
    }
    for note in notes {
        tracing::warn!(code = "config_warning", detail = %note, "configuration warning");
    }

    // The `--log-outputs` files are already open, so they stay readable for log collectors.
    keep_files_private();
    if let Some(dir) = &launch.etcd_dir
        && let Err(error) = takeover::admit(&mut launch.config, dir, launch.forces_new_cluster, &Startup)
    {
        tracing::error!(code = "start_failed", %error, "failed to start");
        return ExitCode::from(FAILED);
    }

    // A start without --force-new-cluster lets it take effect again later. A full disk must not prevent that start.
    let Launch { config, forces_new_cluster, etcd_dir, .. } = launch;
    if !forces_new_cluster && let Err(reason) = rearm_force(&config.data_dir) {
        tracing::warn!(
            code = "metadata_write_failed",
            error = %reason,
            "failed to record a start without --force-new-cluster"
        );
    }

    run(&config, etcd_dir, forces_new_cluster)
}

/// Runs the TCP gateway until a signal stops it, closing its connections.
fn run_gateway(options: GatewayOptions) -> ExitCode {
    if let Err(error) = logging::init(LogFormat::Etcd, "info") {
        return fail(FAILED, &error);
    }

    kvorum_core::fd_limit::raise_limit();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => return fail(FAILED, &error),
    };

    runtime.block_on(async {
        let mut signals = match StopSignals::listen() {
            Ok(signals) => signals,
            Err(error) => return fail(FAILED, &error),
        };
        tokio::spawn(exit_on_sigquit());
        tokio::select! {
            Err(error) = tcp_gateway::run(options) => fail(FAILED, &error),
            signal = signals.received() => {
                sd_notify::notify(Notification::Stopping);
                tracing::info!("stopped");
                exit_with_signal(signal.as_raw_value())
            }
        }
    })
}

fn serve(args: ServeArgs) -> ExitCode {
    if let Err(error) = variables::check(std::env::vars_os()) {
        return fail(USAGE, &error);
    }

    if args.print_config {
        return match Config::print(args) {
            Ok(text) => print(&text),
            Err(error) => fail(USAGE, &error),
        };
    }

    let config = match Config::load(args) {
        Ok(config) => config,
        Err(error @ ConfigError::Missing { option: "id" }) => {
            let hint = "a new node usually also needs its own address in KVORUM_ADVERTISE_ADDR, and those of all members in KVORUM_JOIN";
            kvorum_cli::print_error(
                kvorum_cli::Format::Text,
                "invalid_input",
                &error.to_string(),
                Some(hint),
            );
            return ExitCode::from(USAGE);
        }
        // etcd exits with code 1 for an invalid `--auth-token`.
        Err(error @ ConfigError::Value { option: "auth_token", .. }) => return fail(FAILED, &error),
        Err(error) => return fail(USAGE, &error),
    };

    if let Err(error) = logging::init(config.logging.log_format, &config.logging.log_filter) {
        return fail(USAGE, &error);
    }
    run(&config, None, false)
}

/// Runs a node until it stops. `etcd_dir` keeps etcd's database locked until the node holds that lock.
fn run(config: &Config, etcd_dir: Option<EtcdDir>, forces_new_cluster: bool) -> ExitCode {
    kvorum_core::mutants::announce();
    kvorum_core::fd_limit::raise_limit();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(FAILED, &error),
    };

    runtime.block_on(async {
        // Install the handlers first, so that a signal also interrupts a slow startup.
        let mut signals = match StopSignals::listen() {
            Ok(signals) => signals,
            Err(error) => return fail(FAILED, &error),
        };
        if config.etcd.is_some() {
            tokio::spawn(exit_on_sigquit());
        }

        // The start blocks, so it runs on another thread while this one waits for signals.
        let starting = {
            let config = config.clone();
            sd_notify::with_timeout_extension(tokio::task::spawn_blocking(move || {
                if forces_new_cluster {
                    force_new_cluster(&config)?;
                }
                start_node(&config, exit_on_failure())
            }))
        };
        let started = tokio::select! {
            started = starting => started,
            signal = signals.received() => {
                tracing::info!("stopped while starting");
                // This leaves the disk as a crash would, and every start can recover from that.
                exit_on_signal(config, signal);
            }
        };

        match started {
            Ok(Ok(node)) => {
                drop(etcd_dir);
                wait_and_stop(node, config, signals).await
            }
            Ok(Err(error @ StartError::RestartForRepair(_))) => {
                tracing::warn!(
                    code = "storage_corrupt",
                    event = "storage_corrupt",
                    reason = %error,
                    "restart required for repair"
                );
                restart(config, signals).await
            }
            Ok(Err(StartError::Force(error))) => {
                tracing::error!(code = "force_new_cluster_failed", %error, "failed to force a new cluster");
                exit_immediately(FAILED)
            }
            Ok(Err(error)) => {
                let error = error.with_advice();
                let event = matches!(error, StartError::Listen { .. }).then_some("listen_failed");
                tracing::error!(code = "start_failed", event, %error, "failed to start");
                // A supervisor should not retry these. etcd has no exit code for them.
                let is_misconfigured = matches!(
                    error,
                    StartError::DataDir(DataDirError::OtherNode { .. } | DataDirError::NotEmpty { .. })
                        | StartError::ClosedToPeers(_)
                        | StartError::ClosedToClients(_)
                );
                exit_immediately(if is_misconfigured && config.etcd.is_none() { USAGE } else { FAILED })
            }
            Err(error) => fail(FAILED, &error),
        }
    })
}

/// The signals that request a shutdown.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the next signal and returns it.
    async fn received(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }

    /// Restores the default signal handlers, and returns a signal that arrived earlier, if any.
    async fn restore_defaults(mut self) -> Option<SignalKind> {
        /// Time for a handler that is already running on another thread to finish.
        const HANDLER_GRACE: Duration = Duration::from_millis(50);
        for signal in [SignalKind::terminate(), SignalKind::interrupt()] {
            reset_signal(signal.as_raw_value());
        }
        tokio::time::timeout(HANDLER_GRACE, self.received()).await.ok()
    }
}

/// Exits immediately on SIGQUIT, with the exit code that etcd uses.
async fn exit_on_sigquit() {
    if let Ok(mut quit) = signal(SignalKind::quit()) {
        quit.recv().await;
        exit_immediately(USAGE);
    }
}

/// The reason that a node stops.
enum StopReason {
    /// An operator sent this signal.
    Signal(SignalKind),
    /// The node was removed from its cluster. etcd exits in that case.
    Removed,
    /// The node's data is corrupt. It restarts and fetches a new copy from its peers.
    Repair,
    /// A component failed, for this reason.
    Failed(String),
}

/// Waits for a reason to stop, shuts the node down, and exits. Skips destructors even after a graceful
/// shutdown, because detached runtime threads may still be using a database.
async fn wait_and_stop(mut node: Node, config: &Config, mut signals: StopSignals) -> ! {
    let repair_scheduled = node.integrity().restart_requested();
    let reports = tokio::spawn(node.notify_supervisor(config));
    let removed = node.removed();
    let stop_reason = tokio::select! {
        signal = signals.received() => StopReason::Signal(signal),
        () = removed, if config.etcd.is_some() => StopReason::Removed,
        () = repair_scheduled => StopReason::Repair,
        () = node.takeover_restart() => restart(config, signals).await,
        reason = node.failed() => StopReason::Failed(reason),
    };
    reports.abort();

    if let StopReason::Failed(reason) = &stop_reason {
        tracing::error!(code = "node_failed", error = %reason, "node failed");
        // A graceful shutdown is no longer possible.
        if node.integrity().should_restart_after_failure() {
            restart(config, signals).await;
        }
        exit_immediately(FAILED);
    }

    if matches!(stop_reason, StopReason::Removed) {
        // These are etcd's words, on which Bitnami's image deletes the data directory.
        tracing::warn!(code = "member_removed", "the member has been permanently removed from the cluster");
    }
    tracing::info!("stopping");
    // Not before a restart: systemd kills a process that reports stopping and then keeps running.
    if matches!(stop_reason, StopReason::Signal(_)) {
        sd_notify::notify(Notification::Stopping);
    }
    let stopped =
        sd_notify::with_timeout_extension(tokio::time::timeout(config.serving.shutdown_timeout, node.stop()))
            .await;

    // A repair needs the restart however the shutdown ended.
    if matches!(stop_reason, StopReason::Repair) {
        restart(config, signals).await;
    }

    match stopped {
        Ok(Ok(())) => tracing::info!("stopped"),
        Ok(Err(error)) => {
            tracing::error!(code = "shutdown_unclean", %error, "failed to shut down cleanly");
            exit_immediately(FAILED);
        }
        // All acknowledged writes are on disk, and the next start replays the rest.
        Err(_) => {
            tracing::warn!(
                code = "shutdown_unclean",
                "shutdown timed out; stopped with work still in flight"
            );
        }
    }
    if let StopReason::Signal(signal) = stop_reason {
        exit_on_signal(config, signal);
    }
    exit_immediately(0)
}

/// Exits after a shutdown requested by `signal`. In etcd mode the process dies by that signal, as etcd does,
/// because scripts and supervisors may check for it.
fn exit_on_signal(config: &Config, signal: SignalKind) -> ! {
    if config.etcd.is_some() {
        exit_with_signal(signal.as_raw_value());
    }
    exit_immediately(0)
}

/// Re-executes this program with the same arguments and environment, keeping its PID. `exec` closes files and
/// sockets, which releases the data directory's locks.
///
/// Exits instead if a stop signal has arrived meanwhile, because the new program would never see it.
async fn restart(config: &Config, signals: StopSignals) -> ! {
    tracing::info!(event = "restarting", "restarting");
    if let Some(signal) = signals.restore_defaults().await {
        exit_on_signal(config, signal);
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next();
    let error = match std::env::current_exe() {
        Ok(program) => {
            process::Command::new(&program).arg0(name.unwrap_or(program.into())).args(arguments).exec()
        }
        Err(error) => error,
    };
    // The executable may have been replaced by an upgrade.
    tracing::error!(
        code = "restart_failed",
        %error,
        "failed to re-execute the process; restart the node manually"
    );
    exit_immediately(FAILED)
}

fn print(text: &str) -> ExitCode {
    use std::io::Write as _;
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::from(FAILED),
    }
}

fn fail(code: u8, error: &dyn std::error::Error) -> ExitCode {
    let name = if code == USAGE { "invalid_input" } else { "start_failed" };
    kvorum_cli::print_error(kvorum_cli::Format::Text, name, &error.to_string(), None);
    ExitCode::from(code)
}

fn print_error(code: u8, text: &str) -> ExitCode {
    kvorum_cli::print_to_stderr(text);
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_of_etcd_and_wrong_ways_to_start_a_node_get_a_hint() {
        for (line, hint) in [
            ("serve --listen-client-urls http://a:1", "`kvorum etcd`"),
            ("serve --data-dir d --initial-cluster=a", "`kvorum etcd`"),
            ("--data-dir x --name a", "before it\nhint: `kvorum etcd`"),
            ("--json get a --name b", "unexpected argument '--name'"),
            ("start", "`kvorum serve`"),
            ("member add four --endpoints a:1 --peer-urls=http://a:1", "`kvorum member add ID"),
            ("--json member add --learner four", "`etcdctl member add`"),
            ("member update 8e9e --peer-urls http://a:1", "`kvorum member update ID"),
            ("serve --heartbeat-interval 100", "has no unit; write 100ms"),
            ("serve --election-timeout 1000", "'--election-timeout-m"),
            ("serve --data-dri d", "'--data-dir'"),
        ] {
            let words: Vec<_> = format!("kvorum {line}").split(' ').map(OsString::from).collect();
            let error = parse(&words).err().unwrap().to_string();
            assert!(error.contains(hint), "{line}: {error}");
        }
    }

    #[test]
    fn every_command_has_a_help_group() {
        let help = usage::with_help_layout(Cli::command()).render_help().to_string();
        assert!(!help.contains(usage::UNGROUPED), "{help}");
    }

    #[test]
    fn help_opens_with_daily_commands_and_ends_with_rare_ones() {
        let help = usage::with_help_layout(Cli::command()).render_help().to_string();
        let sections: Vec<_> = help.split("\n\n").filter_map(|section| section.split_once(":\n")).collect();
        let [("Keys", _), .., ("Recovery and maintenance", rare), ("Options", _)] = sections[..] else {
            panic!("{help}")
        };

        let names: Vec<_> = rare.lines().filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(names.join(" "), "restore recover unfence bump-revision alarm compact raft-snapshot init");
    }
}
