//! The flags and the text of the commands that work on data directories: `kvorum restore`, `recover` and `unfence`.
//! [`kvorum::recovery`] does the work.
//!
//! `archive_reader.rs` opens stored states for `kvorum undo`, `diff` and `history`.

mod archive_reader;
mod progress;
mod quorum_check;
mod recover;
mod report;
mod restore;
mod runtime;
#[cfg(test)]
mod tests;
mod unfence;

use kvorum::node::Startup;
use kvorum::recovery::{self};
use kvorum::store::data_dir::{DataDir, DataDirError};
use kvorum::takeover;
use kvorum_config::Config;

use self::report::{FAILED, USAGE, report, report_error};
use self::runtime::block_on;

pub(crate) use recover::{HELP as RECOVER_HELP, RecoverArgs};
pub(crate) use restore::{HELP as RESTORE_HELP, RestoreArgs};
pub(crate) use unfence::{HELP as UNFENCE_HELP, UnfenceArgs};

/// Runs `kvorum restore`, prints the result and returns the exit code.
pub(crate) fn restore(args: &RestoreArgs) -> u8 {
    if let Err(error) = args.check() {
        return report_error(args.form(), &error, USAGE);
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
        archive_reader::open(&archive_reader::source_spec(archive, moment))
            .map_err(|error| report_error(form, &error, FAILED))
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
    takeover::prepare(config, &Startup).map_err(|error| error.to_string())?;
    // Find the log first. The recovery handles or reports any other problem.
    if let Some(wal_dir) = config.etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_deref())
        && let Err(DataDirError::WalDir(error)) =
            DataDir::open_with_wal_dir(&config.data_dir, config.id, Some(wal_dir))
    {
        return Err(error.to_string());
    }
    block_on(recovery::force_single_member(&config.data_dir, config.id))
        .flatten()
        .map_err(|error| error.to_string())
}

/// Records a start without `--force-new-cluster`, after which the flag takes effect again.
///
/// # Errors
/// A message with the cause.
pub(crate) fn rearm_force_new_cluster(config: &Config) -> Result<(), String> {
    recovery::rearm_force(&config.data_dir).map_err(|error| error.to_string())
}
