//! The client commands of the `kvorum` binary.
//!
//! Each command parses its arguments, speaks to nodes by [`kvorum_client`] alone, and
//! prints; `migrate`, whose clusters may be etcd's, speaks etcd's API. Results go to
//! standard output, everything else to standard error; exit codes and JSON forms are
//! stable. Nothing here knows what runs inside a node: even `local` starts nodes as
//! processes and speaks to them over HTTP.

mod alarm;
mod args;
mod atomic_file;
mod auth;
mod backup;
mod bump_revision;
mod cert;
mod cluster;
mod compact;
mod contexts;
mod credential_args;
mod export;
mod failure;
pub mod history;
mod import;
mod kv;
mod lease;
mod local;
mod lock;
mod login_logout;
mod man;
mod migrate;
mod output;
mod prompt;
mod quota;
mod role;
mod scan;
mod setup;
mod signals;
mod status;
#[cfg(test)]
mod testing;
pub mod time_spec;
mod txn;
pub mod usage;
mod user;
mod watch;

use alarm::AlarmAction;
use args::{ClientArgs, help};
pub use args::{ConnectionArgs, Format, OutputArgs, Way};
use auth::AuthAction;
use backup::BackupAction;
use bump_revision::BumpArgs;
use cert::CertArgs;
use cluster::{InitArgs, LeaderAction, MemberAction, SnapshotArgs};
use compact::CompactArgs;
use export::ExportArgs;
pub use failure::print_error;
use failure::{Exit, Failure};
use history::{DiffArgs, HistoryArgs, UndoArgs};
use import::ImportArgs;
use kv::{DelArgs, GetArgs, PutArgs};
use lease::LeaseAction;
use local::LocalArgs;
use lock::{ElectArgs, LockArgs};
use login_logout::{LogInArgs, LogOutArgs};
use man::ManArgs;
use migrate::MigrateArgs;
use output::{Io, Streams};
pub use output::{counted, tell};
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
    /// Log in to a cluster and save it, so that commands need no options
    #[command(after_help = login_logout::LOGIN_HELP)]
    Login(Box<LogInArgs>),
    /// Delete the saved login to a cluster
    #[command(after_help = login_logout::LOGOUT_HELP)]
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
    #[command(after_help = scan::HELP, visible_aliases = ["list", "ls"])]
    Scan(Box<ScanArgs>),
    /// Compare keys, and read and write several of them as one
    #[command(after_help = txn::HELP)]
    Txn(Box<TxnArgs>),
    /// Print changes to keys as they happen
    #[command(after_help = watch::HELP)]
    Watch(Box<WatchArgs>),
    /// Show the versions of a key, deletions too
    #[command(after_help = history::HISTORY_HELP)]
    History(Box<HistoryArgs>),
    /// Show which keys differ between two moments, and how
    #[command(after_help = history::DIFF_HELP)]
    Diff(Box<DiffArgs>),
    /// Bring back keys that were deleted or overwritten
    #[command(after_help = history::UNDO_HELP)]
    Undo(Box<UndoArgs>),
    /// Grant, renew, show and revoke leases
    #[command(subcommand, after_help = lease::HELP)]
    Lease(Box<LeaseAction>),
    /// Hold a lock, while a command runs or until Ctrl-C
    #[command(after_help = lock::LOCK_HELP)]
    Lock(Box<LockArgs>),
    /// Win an election and lead until Ctrl-C, or observe one
    #[command(after_help = lock::ELECT_HELP)]
    Elect(Box<ElectArgs>),
    /// Discard the history below a revision
    #[command(after_help = compact::HELP)]
    Compact(Box<CompactArgs>),
    /// Move revisions past any that clients remember, after a restore
    #[command(after_help = bump_revision::HELP)]
    BumpRevision(Box<BumpArgs>),
    /// Write all keys and values, except locks, as JSON lines
    #[command(after_help = export::HELP)]
    Export(Box<ExportArgs>),
    /// Set keys from JSON lines, or from a snapshot of etcd
    #[command(after_help = import::HELP)]
    Import(Box<ImportArgs>),
    /// Move a running cluster to a new one, from etcd or back to it
    #[command(after_help = migrate::HELP)]
    Migrate(Box<MigrateArgs>),
    /// Back up the cluster to a file, and manage backups
    #[command(subcommand, after_help = backup::HELP)]
    Backup(Box<BackupAction>),
    /// Show how the cluster is doing, and what to do about problems
    #[command(after_help = status::HELP, visible_alias = "health")]
    Status(Box<StatusArgs>),
    /// Show and change the cluster's members
    #[command(subcommand, after_help = cluster::MEMBER_HELP)]
    Member(Box<MemberAction>),
    /// Hand leadership over
    #[command(subcommand, after_help = cluster::LEADER_HELP)]
    Leader(Box<LeaderAction>),
    /// Show the raised alarms, and disarm them
    #[command(subcommand, after_help = alarm::HELP)]
    Alarm(Box<AlarmAction>),
    /// Limit how many bytes the keys with a prefix may take
    #[command(subcommand, after_help = quota::HELP)]
    Quota(Box<QuotaAction>),
    /// Turn authentication on or off, and check what a user may do
    #[command(subcommand, after_help = auth::HELP)]
    Auth(Box<AuthAction>),
    /// Show, add, change and delete users
    #[command(subcommand, after_help = user::HELP)]
    User(Box<UserAction>),
    /// Show, add and delete roles, and change their rights to keys
    #[command(subcommand, after_help = role::HELP)]
    Role(Box<RoleAction>),
    /// Make, show and revoke the certificates of nodes and clients
    #[command(after_help = cert::HELP)]
    Cert(Box<CertArgs>),
    /// Build a snapshot on nodes and drop their logs behind it
    #[command(after_help = cluster::SNAPSHOT_HELP)]
    Snapshot(Box<SnapshotArgs>),
    /// Write a folder for each node of a new cluster, with TLS, a secret and users on
    #[command(after_help = setup::HELP)]
    Setup(Box<SetupArgs>),
    /// Form a cluster of fresh nodes
    #[command(after_help = cluster::INIT_HELP)]
    Init(Box<InitArgs>),
    /// Print a completion script for a shell
    #[command(after_help = COMPLETIONS_HELP)]
    Completions(CompletionsArgs),
    /// Write the manual pages of all commands into a folder
    #[command(after_help = man::HELP, hide = true)]
    Man(ManArgs),
}

/// Arguments of `completions`.
#[derive(Debug, clap::Args)]
pub struct CompletionsArgs {
    /// The shell
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

const COMPLETIONS_HELP: &str = help!(
    "  kvorum completions bash > /etc/bash_completion.d/kvorum
  kvorum completions zsh > ~/.zfunc/_kvorum
  kvorum completions fish > ~/.config/fish/completions/kvorum.fish"
);

impl Command {
    /// The options by which it speaks to the cluster, unless it does not or does so by itself; and the form
    /// in which results and errors are printed.
    fn options(&self) -> (Option<&ClientArgs>, Format) {
        let client = match self {
            Self::Login(args) => return args.client.used_if(false),
            Self::Logout(args) => return (None, args.output.format),
            Self::Put(args) => &args.client,
            Self::Get(args) => &args.client,
            Self::Del(args) => &args.client,
            Self::Scan(args) => &args.client,
            Self::Txn(args) => &args.client,
            Self::Watch(args) => &args.client,
            Self::History(args) => return args.client.used_if(args.asks_nodes()),
            Self::Diff(args) => return args.client.used_if(args.asks_nodes()),
            Self::Undo(args) => &args.client,
            Self::Lease(action) => action.client(),
            Self::Lock(args) => &args.client,
            Self::Elect(args) => &args.client,
            Self::Compact(args) => &args.client,
            Self::BumpRevision(args) => &args.client,
            Self::Export(args) => &args.client,
            Self::Import(args) => &args.client,
            Self::Backup(action) => return action.options(),
            Self::Status(args) => &args.client,
            Self::Member(action) => action.client(),
            Self::Leader(action) => action.client(),
            Self::Alarm(action) => action.client(),
            Self::Quota(action) => action.client(),
            Self::Auth(action) => action.client(),
            Self::User(action) => action.client(),
            Self::Role(action) => action.client(),
            Self::Snapshot(args) => &args.client,
            Self::Init(args) => &args.client,
            Self::Cert(args) => return (None, args.format()),
            Self::Setup(args) => return (None, args.output.format),
            Self::Migrate(args) => return (None, args.output.format),
            Self::Local(_) | Self::Completions(_) | Self::Man(_) => return (None, Format::Text),
        };
        client.used_if(true)
    }
}

/// Runs a command on the process's streams and returns the exit code.
///
/// `root` gives the whole command line of the binary, which `completions` and `man`
/// describe. Blocks until the command has ended, and must not be called by an asynchronous task.
/// Only thus is all that it waits for compiled here, and not again for the binary.
pub fn run(command: Command, root: fn() -> clap::Command) -> u8 {
    let mut streams = Streams::of_process();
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

/// Completes the options of a command with a client of its own, `given`, by the saved cluster that they name.
/// `context` is its name, if one is given; the saved login is left out if the command `has_user`. Blocks like
/// [`run`], and may ask for a password.
///
/// # Errors
/// The exit code, if the saved cluster can't be used; the reason is printed.
pub fn find_way(context: Option<String>, given: Way, has_user: bool) -> Result<Way, u8> {
    let mut streams = Streams::of_process();
    let mut io = streams.io();
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::from);
    let way = runtime.and_then(|it| it.block_on(ConnectionArgs::way(context, given, has_user, &mut io)));
    way.map_err(|failure| {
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
                let _reminders = connection.keep_login_alive();
                dispatch(command, root, io).await.map_err(|failure| connection.explain(failure))
            }
            Err(failure) => Err(failure),
        },
    };
    // The output before a failure belongs before the failure's message.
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
        Command::Login(args) => login_logout::login(*args, io).await,
        Command::Logout(args) => login_logout::logout(args, io),
        Command::Put(args) => kv::put(*args, io).await,
        Command::Get(args) => kv::get(*args, io).await,
        Command::Del(args) => kv::del(*args, io).await,
        Command::Scan(args) => scan::scan(*args, io).await,
        Command::Txn(args) => txn::txn(*args, io).await,
        Command::Watch(args) => watch::watch(*args, io).await,
        Command::History(args) => history::history(*args, io).await,
        Command::Diff(args) => history::diff(*args, io).await,
        Command::Undo(args) => history::undo(*args, io).await,
        Command::Lease(action) => lease::lease(*action, io).await,
        Command::Lock(args) => lock::lock(*args, io).await,
        Command::Elect(args) => lock::elect(*args, io).await,
        Command::Compact(args) => compact::compact(*args, io).await,
        Command::BumpRevision(args) => bump_revision::bump_revision(*args, io).await,
        Command::Export(args) => export::export(*args, io).await,
        Command::Import(args) => import::import(*args, io).await,
        Command::Migrate(args) => migrate::migrate(*args, io).await,
        Command::Backup(action) => backup::backup(*action, io).await,
        Command::Status(args) => status::status(*args, io).await,
        Command::Member(action) => cluster::member(*action, io).await,
        Command::Leader(action) => cluster::leader(*action, io).await,
        Command::Alarm(action) => alarm::alarm(*action, io).await,
        Command::Quota(action) => quota::quota(*action, io).await,
        Command::Auth(action) => auth::auth(*action, io).await,
        Command::User(action) => user::user(*action, io).await,
        Command::Role(action) => role::role(*action, io).await,
        Command::Cert(args) => cert::cert(*args, io),
        Command::Snapshot(args) => cluster::snapshot(*args, io).await,
        Command::Setup(args) => setup::setup(*args, io),
        Command::Init(args) => cluster::init(*args, io).await,
        Command::Completions(args) => completions(&args, root(), io),
        Command::Man(args) => man::man(&args, root()),
    }
}

fn completions(args: &CompletionsArgs, mut root: clap::Command, io: &mut Io<'_>) -> Result<(), Failure> {
    let name = root.get_name().to_owned();
    // Into memory first: the generator panics where the output cannot be written.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut root, name, &mut script);
    Ok(io.out.write_all(&script)?)
}

#[cfg(test)]
mod tests;
