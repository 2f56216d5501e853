//! The flags and the text of the commands that work on data directories: `kvorum restore`, `recover` and `unfence`.
//! [`kvorum::recovery`] does the work.
//!
//! `archive_reader.rs` opens stored states for `kvorum undo`, `diff` and `history`.

mod archive_check;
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

use kvorum::recovery::RecoveryError;

use self::report::{FAILED, USAGE, report, report_error};

pub(crate) use recover::{HELP as RECOVER_HELP, RecoverArgs};
pub(crate) use restore::{HELP as RESTORE_HELP, RestoreArgs};
pub(crate) use unfence::{HELP as UNFENCE_HELP, UnfenceArgs};

/// Runs `kvorum restore`, prints the result and returns the exit code.
pub(crate) fn restore(args: &RestoreArgs) -> u8 {
    if let Err(error) = args.check() {
        return report_error(args.form(), &error, USAGE);
    }
    match restore::restore(args) {
        Err(error) => report_error(args.form(), &error, source_exit_code(&error)),
        restored => report(args.form(), restored),
    }
}

/// Opens the archive that a client command names, if any. Blocks until it is ready.
///
/// # Errors
/// The exit code, after printing the reason for the failure.
pub(crate) fn open_archive(command: &mut kvorum_cli::Command) -> Result<(), u8> {
    let form = command.format();
    command.open_stored(|archive, moment| {
        archive_reader::open(&archive_reader::source_spec(archive, moment))
            .map_err(|error| report_error(form, &error, source_exit_code(&error)))
    })
}

/// Returns the exit code for a source that cannot be restored. Some mistakes in the command line only show in the source.
fn source_exit_code(error: &RecoveryError) -> u8 {
    if error.code == "invalid_input" { USAGE } else { FAILED }
}

/// Runs `kvorum recover`, prints the result and returns the exit code.
pub(crate) fn recover(args: &RecoverArgs) -> u8 {
    report(args.form(), recover::recover(args))
}

/// Runs `kvorum unfence`, prints the result and returns the exit code.
pub(crate) fn unfence(args: &UnfenceArgs) -> u8 {
    report(args.output.format, unfence::unfence(args))
}
