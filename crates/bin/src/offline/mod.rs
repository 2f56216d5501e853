//! Offline disaster recovery on data directories: `kvorum restore` and `kvorum recover`.
//!
//! Both produce a directory with a state and no usable log. At its next start, the node bootstraps a new
//! single-member cluster from it (`recovery/new_cluster.rs`), and other members are then added as
//! usual. So neither command needs to know addresses, and members are never created by copying a directory.
//!
//! - `restore.rs` builds the state from a source (`source.rs`): a backup, which is a copy of a node's state
//!   with its full history; an etcd snapshot (`backups/etcd_import/mod.rs`); or an archive, which offers
//!   point-in-time recovery (`from_archive.rs`) for each cluster in it (`select_cluster.rs`). Given an
//!   earlier revision, it rolls back later changes.
//! - `recover.rs` handles permanent quorum loss. It takes the directory of the most up-to-date surviving node
//!   and applies the rest of its log. `data_loss.rs` decides whether acknowledged writes may be missing,
//!   and `quorum_check.rs` whether the quorum is lost at all.
//! - `unfence.rs` lets a member of the cluster that a recovery has replaced start again.
//! - `node/takeover.rs` runs at node startup, on a directory restored by etcd's own tools.
//! - `archive_reader.rs` opens stored states in a temporary directory for `kvorum undo`, `diff` and `history`.
//! - A new cluster's revision is bumped far above any that clients can have seen, and everything before it is
//!   compacted. Otherwise revisions would be reused, and a watcher resuming from a remembered revision would
//!   silently miss changes. The same would happen if a backup were restored a second time after the first
//!   restored cluster had served clients, so the new revision is derived from the clock.
//!
//! A directory switches atomically from one complete state to another. A node refuses to start on an
//! unfinished one, and says which command to rerun. Meanwhile the directory lock keeps out nodes and other
//! commands.

mod archive_reader;
mod data_loss;
mod from_archive;
mod input_file;
mod progress;
mod quorum_check;
mod recover;
mod report;
mod restore;
mod revision_bump;
mod select_cluster;
mod source;
mod staging_dir;
mod staleness;
#[cfg(test)]
mod tests;
mod unfence;

use kvorum::backups::etcd_import::ENGINE_OPTIONS;
use kvorum::node::takeover;
use kvorum::store::data_dir::{DataDir, DataDirError};
use kvorum_config::Config;

use self::report::{FAILED, Failure, USAGE, report};

pub(crate) use recover::{HELP as RECOVER_HELP, RecoverArgs};
pub(crate) use restore::{HELP as RESTORE_HELP, RestoreArgs};
pub(crate) use unfence::{HELP as UNFENCE_HELP, UnfenceArgs};

/// Runs `kvorum restore`, prints the result and returns the exit code.
pub(crate) fn restore(args: &RestoreArgs) -> u8 {
    if let Err(failure) = args.check() {
        return failure.report(args.form(), USAGE);
    }
    report(args.form(), restore::restore(args))
}

/// Opens the archive that a client command names, if any. Blocks until it is ready.
///
/// # Errors
/// The exit code, after printing the reason for the failure.
pub(crate) fn open_archive(command: &mut kvorum_cli::Command) -> Result<(), u8> {
    let form = command.format();
    command.open_stored(|archive, moment| {
        archive_reader::open(&archive_reader::source_args(archive, moment))
            .map_err(|failure| failure.report(form, FAILED))
    })
}

/// Runs `kvorum recover`, prints the result and returns the exit code.
pub(crate) fn recover(args: &RecoverArgs) -> u8 {
    report(args.form(), recover::recover(args))
}

/// Runs `kvorum unfence`, prints the result and returns the exit code.
pub(crate) fn unfence(args: &UnfenceArgs) -> u8 {
    report(args.output.format, unfence::unfence(args))
}

/// Turns a stopped node into a single-member cluster at its next start, keeping its data, like etcd's
/// `--force-new-cluster`. It takes effect only once while the flag stays: a node that was already alone, or
/// in no cluster, keeps the members that join later. Creates the data directory if it is missing.
///
/// # Errors
/// A message with the cause and what to do.
pub(crate) fn force_new_cluster(config: &Config) -> Result<(), String> {
    takeover::prepare(config).map_err(|error| error.to_string())?;
    // Find the log first. The recovery handles or reports any other problem.
    if let Some(wal_dir) = config.etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_deref())
        && let Err(DataDirError::WalDir(error)) =
            DataDir::open_with_wal_dir(&config.data_dir, config.id, Some(wal_dir))
    {
        return Err(error.to_string());
    }
    recover::force_single_member(&config.data_dir, config.id).map_err(one_line_message)
}

/// Records a start without `--force-new-cluster`, after which the flag takes effect again.
///
/// # Errors
/// A message with the cause.
pub(crate) fn rearm_force_new_cluster(config: &Config) -> Result<(), String> {
    recover::rearm_force(&config.data_dir).map_err(one_line_message)
}

fn one_line_message(Failure { message, hint, .. }: Failure) -> String {
    match hint {
        Some(hint) => format!("{message}; {hint}"),
        None => message,
    }
}
