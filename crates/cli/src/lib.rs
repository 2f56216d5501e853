//! The client commands of the `kvorum` binary.
//!
//! Each command parses its arguments, talks to nodes only through [`kvorum_client`], and prints the result;
//! `migrate`, whose clusters may be etcd, uses etcd's API. Results go to stdout and everything else to
//! stderr; exit codes and JSON formats are stable. This crate knows nothing of a node's internals: even
//! `local` starts nodes as processes and talks to them over HTTP.

mod alarm;
mod args;
mod atomic_file;
mod auth;
mod backup;
mod bump_revision;
mod cert;
mod cluster;
mod compact;
mod completions;
mod contexts;
mod credential_args;
mod du;
mod etcd_permissions;
mod export;
mod failure;
pub mod history;
mod import;
mod key_files;
mod kv;
mod lease;
mod local;
mod lock;
mod login;
mod logout;
mod ls;
mod man;
mod migrate;
mod one_per_revision;
mod outage;
mod output;
mod prefix;
mod process;
mod prompt;
mod quota;
mod role;
mod scan;
mod setup;
mod signals;
mod slow;
mod status;
#[cfg(test)]
mod testing;
pub mod time_spec;
mod top;
mod txn;
pub mod usage;
mod user;
mod watch;

use alarm::AlarmAction;
use args::ClientArgs;
pub use args::{ClusterAccess, ConnectionArgs, Format, OutputArgs};
use auth::AuthAction;
use backup::BackupAction;
use bump_revision::BumpArgs;
use cert::CertArgs;
use cluster::{InitArgs, LeaderAction, MemberAction, SnapshotArgs, UpgradeAction};
use compact::CompactArgs;
use export::ExportArgs;
use failure::{Exit, Failure};
pub use failure::{print_error, print_multiline_error};
use history::{ApplyArgs, DiffArgs, HistoryArgs, UndoArgs};
use import::ImportArgs;
use kv::{DelArgs, GetArgs, PutArgs};
use lease::LeaseAction;
use local::LocalArgs;
use lock::{ElectArgs, LockArgs};
use login::LogInArgs;
use logout::LogOutArgs;
use man::ManArgs;
use migrate::MigrateArgs;
pub use output::print_to_stderr;
use output::{Io, Streams};
use quota::QuotaAction;
use role::RoleAction;
use scan::ScanArgs;
use setup::SetupArgs;
use status::StatusArgs;
use txn::TxnArgs;
use user::UserAction;
use watch::WatchArgs;

/// The client subcommands of `kvorum`; flattened into the binary's own enum.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Start a local cluster of several nodes and keep it running
    #[command(after_help = local::HELP)]
    Local(Box<LocalArgs>),
    /// Log in to a cluster and save its connection settings for later commands
    #[command(after_help = login::HELP)]
    Login(Box<LogInArgs>),
    /// End the saved login to a cluster
    #[command(after_help = logout::HELP)]
    Logout(LogOutArgs),
    /// Set a key
    #[command(after_help = kv::PUT_HELP, visible_alias = "set")]
    Put(Box<PutArgs>),
    /// Print a key's value
    #[command(after_help = kv::GET_HELP)]
    Get(Box<GetArgs>),
    /// Delete a key
    #[command(after_help = kv::DEL_HELP, visible_alias = "delete")]
    Del(Box<DelArgs>),
    /// List keys and values, all at one revision
    #[command(after_help = scan::HELP, visible_alias = "list")]
    Scan(Box<ScanArgs>),
    /// List the names on one level of the key hierarchy
    #[command(after_help = ls::HELP)]
    Ls(Box<ls::LsArgs>),
    /// Run a transaction: compare keys, then read and write several atomically
    #[command(after_help = txn::HELP)]
    Txn(Box<TxnArgs>),
    /// Print changes to keys as they happen, or run a command after each
    #[command(after_help = watch::HELP)]
    Watch(Box<WatchArgs>),
    /// Make a prefix equal to a directory, an export or another prefix, atomically
    #[command(after_help = history::APPLY_HELP)]
    Apply(Box<ApplyArgs>),
    /// Show the versions of a key, including deletions
    #[command(after_help = history::HISTORY_HELP)]
    History(Box<HistoryArgs>),
    /// Show how keys changed between two revisions or times
    #[command(after_help = history::DIFF_HELP)]
    Diff(Box<DiffArgs>),
    /// Restore keys that were deleted or overwritten
    #[command(after_help = history::UNDO_HELP)]
    Undo(Box<UndoArgs>),
    /// Grant, renew, show and revoke leases
    #[command(subcommand, after_help = lease::HELP)]
    Lease(Box<LeaseAction>),
    /// Hold a lock while a command runs, or until Ctrl-C
    #[command(after_help = lock::LOCK_HELP)]
    Lock(Box<LockArgs>),
    /// Lead an election while a command runs or until Ctrl-C, or observe one
    #[command(after_help = lock::ELECT_HELP)]
    Elect(Box<ElectArgs>),
    /// Show what takes disk space, by key prefix
    #[command(after_help = du::HELP)]
    Du(Box<du::DuArgs>),
    /// Show the latest slow requests, and where they spent their time
    #[command(after_help = slow::HELP)]
    Slow(Box<slow::SlowArgs>),
    /// Show the last minute's load, by user, address or key prefix
    #[command(after_help = top::HELP)]
    Top(Box<top::TopArgs>),
    /// Discard the history before a revision
    #[command(after_help = compact::HELP)]
    Compact(Box<CompactArgs>),
    /// Bump the revision past any that clients have seen, after a restore
    #[command(after_help = bump_revision::HELP)]
    BumpRevision(Box<BumpArgs>),
    /// Export all keys and values, except locks, as JSON lines or as files
    #[command(after_help = export::HELP)]
    Export(Box<ExportArgs>),
    /// Import keys from JSON lines or from an etcd snapshot
    #[command(after_help = import::HELP)]
    Import(Box<ImportArgs>),
    /// Migrate a running cluster to a new one, from etcd or back to etcd
    #[command(after_help = migrate::HELP)]
    Migrate(Box<MigrateArgs>),
    /// Back up the cluster to a file, and manage backups
    #[command(subcommand, after_help = backup::HELP)]
    Backup(Box<BackupAction>),
    /// Show the cluster's health, and how to fix problems
    #[command(after_help = status::HELP, visible_alias = "health")]
    Status(Box<StatusArgs>),
    /// Show and change the cluster's members
    #[command(subcommand, after_help = cluster::MEMBER_HELP)]
    Member(Box<MemberAction>),
    /// Transfer leadership
    #[command(subcommand, after_help = cluster::LEADER_HELP)]
    Leader(Box<LeaderAction>),
    /// Finalize an upgrade
    #[command(subcommand, after_help = cluster::UPGRADE_HELP)]
    Upgrade(Box<UpgradeAction>),
    /// List and disarm alarms
    #[command(subcommand, after_help = alarm::HELP)]
    Alarm(Box<AlarmAction>),
    /// Limit the total size of the keys with a prefix
    #[command(subcommand, after_help = quota::HELP)]
    Quota(Box<QuotaAction>),
    /// Enable or disable authentication, and check a user's permissions
    #[command(subcommand, after_help = auth::HELP)]
    Auth(Box<AuthAction>),
    /// Show, add, change and delete users
    #[command(subcommand, after_help = user::HELP)]
    User(Box<UserAction>),
    /// Show, add and delete roles, and change their permissions
    #[command(subcommand, after_help = role::HELP)]
    Role(Box<RoleAction>),
    /// Create, show and revoke node and client certificates
    #[command(after_help = cert::HELP)]
    Cert(Box<CertArgs>),
    /// Trigger a Raft snapshot on nodes and purge their logs up to it
    #[command(after_help = cluster::SNAPSHOT_HELP)]
    RaftSnapshot(Box<SnapshotArgs>),
    /// Generate a directory for each node of a new cluster, with TLS, a secret and authentication
    #[command(after_help = setup::HELP)]
    Setup(Box<SetupArgs>),
    /// Bootstrap a cluster from new nodes
    #[command(after_help = cluster::INIT_HELP)]
    Init(Box<InitArgs>),
    /// Print a completion script for a shell
    #[command(after_help = completions::HELP)]
    Completions(completions::CompletionsArgs),
    /// Write the man pages of all commands to a directory
    #[command(after_help = man::HELP, hide = true)]
    Man(ManArgs),
}

impl Command {
    /// Returns the command's output format, and its connection options unless it does not connect or does so
    /// itself.
    fn options(&self) -> (Option<&ClientArgs>, Format) {
        let client = match self {
            Self::Login(args) => return args.client.used_if(false),
            Self::Logout(args) => return (None, args.output.format),
            Self::Put(args) => &args.client,
            Self::Get(args) => &args.client,
            Self::Del(args) => &args.client,
            Self::Scan(args) => &args.client,
            Self::Ls(args) => &args.client,
            Self::Txn(args) => &args.client,
            Self::Watch(args) => &args.client,
            Self::History(args) => return args.client.used_if(args.needs_cluster()),
            Self::Diff(args) => return args.client.used_if(args.needs_cluster()),
            Self::Apply(args) => &args.client,
            Self::Undo(args) => &args.client,
            Self::Lease(action) => action.client(),
            Self::Lock(args) => &args.client,
            Self::Elect(args) => &args.client,
            Self::Du(args) => &args.client,
            Self::Slow(args) => &args.client,
            Self::Top(args) => &args.client,
            Self::Compact(args) => &args.client,
            Self::BumpRevision(args) => &args.client,
            Self::Export(args) => &args.client,
            Self::Import(args) => &args.client,
            Self::Backup(action) => return action.options(),
            Self::Status(args) => &args.client,
            Self::Member(action) => action.client(),
            Self::Leader(action) => action.client(),
            Self::Upgrade(action) => action.client(),
            Self::Alarm(action) => action.client(),
            Self::Quota(action) => action.client(),
            Self::Auth(action) => action.client(),
            Self::User(action) => action.client(),
            Self::Role(action) => action.client(),
            Self::RaftSnapshot(args) => &args.client,
            Self::Init(args) => &args.client,
            Self::Cert(args) => return (None, args.format()),
            Self::Setup(args) => return (None, args.output.format),
            Self::Migrate(args) => return (None, args.output.format),
            Self::Local(_) | Self::Completions(_) | Self::Man(_) => return (None, Format::Text),
        };
        client.used_if(true)
    }
}

/// Runs a command on the process's standard streams and returns the exit code.
///
/// `root` builds the binary's whole command line, which `completions` and `man` describe. Blocks until the
/// command finishes, and must not be called from an async task. Being synchronous keeps the commands' futures
/// compiled in this crate, and not again in the binary.
pub fn run(command: Command, root: fn() -> clap::Command) -> u8 {
    let mut streams = Streams::from_process();
    let mut io = streams.io();
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            let _ = Failure::from(error).print(io.err, command.options().1);
            return Exit::Failed.code();
        }
    };
    runtime.block_on(run_with(command, root, &mut io)).code()
}

/// Completes the connection options `given` from the saved cluster that they refer to, for a command that has
/// its own client. `context` is the saved cluster's name, if given; the saved login is ignored if `has_user`
/// is set. Blocks like [`run`], and may prompt for a password.
///
/// # Errors
/// The exit code, if the saved cluster cannot be used. The error has already been printed.
pub fn resolve_cluster_access(
    context: Option<String>,
    given: ClusterAccess,
    has_user: bool,
) -> Result<ClusterAccess, u8> {
    let mut streams = Streams::from_process();
    let mut io = streams.io();
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::from);
    let access =
        runtime.and_then(|it| it.block_on(ConnectionArgs::resolve_access(context, given, has_user, &mut io)));
    access.map_err(|failure| {
        io.report(&failure);
        failure.exit().code()
    })
}

async fn run_with(command: Command, root: fn() -> clap::Command, io: &mut Io<'_>) -> Exit {
    let (client, format) = command.options();
    io.format = format;
    let outcome = match client.map(|client| &client.connection) {
        None => dispatch(command, root, io).await,
        Some(connection) => match connection.prepare(io).await.map(|()| connection.clone()) {
            Ok(connection) => {
                let _keep_alive = connection.keep_login_alive();
                dispatch(command, root, io).await.map_err(|failure| connection.explain(failure))
            }
            Err(failure) => Err(failure),
        },
    };
    // Flush first, so that earlier output precedes the error message.
    let flushed = io.out.flush().map_err(Failure::from);
    match outcome.and(flushed) {
        Ok(()) => Exit::Done,
        Err(failure) => {
            io.report(&failure);
            failure.exit()
        }
    }
}

async fn dispatch(command: Command, root: fn() -> clap::Command, io: &mut Io<'_>) -> Result<(), Failure> {
    match command {
        Command::Local(args) => local::run(*args, io).await,
        Command::Login(args) => login::login(*args, io).await,
        Command::Logout(args) => logout::logout(args, io).await,
        Command::Put(args) => kv::put(*args, io).await,
        Command::Get(args) => kv::get(*args, io).await,
        Command::Del(args) => kv::del(*args, io).await,
        Command::Ls(args) => ls::ls(*args, io).await,
        Command::Scan(args) => scan::scan(*args, io).await,
        Command::Txn(args) => txn::txn(*args, io).await,
        Command::Watch(args) => watch::watch(*args, io).await,
        Command::Apply(args) => history::apply(*args, io).await,
        Command::History(args) => history::history(*args, io).await,
        Command::Diff(args) => history::diff(*args, io).await,
        Command::Undo(args) => history::undo(*args, io).await,
        Command::Lease(action) => lease::lease(*action, io).await,
        Command::Lock(args) => lock::lock(*args, io).await,
        Command::Elect(args) => lock::elect(*args, io).await,
        Command::Du(args) => du::du(*args, io).await,
        Command::Slow(args) => slow::slow(*args, io).await,
        Command::Top(args) => top::top(*args, io).await,
        Command::Compact(args) => compact::compact(*args, io).await,
        Command::BumpRevision(args) => bump_revision::bump_revision(*args, io).await,
        Command::Export(args) => export::export(*args, io).await,
        Command::Import(args) => import::import(*args, io).await,
        Command::Migrate(args) => migrate::migrate(*args, io).await,
        Command::Backup(action) => backup::backup(*action, io).await,
        Command::Status(args) => status::status(*args, io).await,
        Command::Member(action) => cluster::member(*action, io).await,
        Command::Leader(action) => cluster::leader(*action, io).await,
        Command::Upgrade(action) => cluster::upgrade(*action, io).await,
        Command::Alarm(action) => alarm::alarm(*action, io).await,
        Command::Quota(action) => quota::quota(*action, io).await,
        Command::Auth(action) => auth::auth(*action, io).await,
        Command::User(action) => user::user(*action, io).await,
        Command::Role(action) => role::role(*action, io).await,
        Command::Cert(args) => cert::cert(*args, io),
        Command::RaftSnapshot(args) => cluster::snapshot(*args, io).await,
        Command::Setup(args) => setup::setup(*args, io).await,
        Command::Init(args) => cluster::init(*args, io).await,
        Command::Completions(args) => completions::completions(&args, &root(), io),
        Command::Man(args) => man::man(&args, root()),
    }
}

#[cfg(test)]
mod tests;
