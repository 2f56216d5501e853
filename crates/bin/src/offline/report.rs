//! Output of offline commands: prints a report or a failure, and returns the exit code.

use std::io::Write;
use std::{fmt, io};

use kvorum::store::data_dir::DataDirError;
use kvorum_cli::Format;
use kvorum_core::error::StorageError;
use kvorum_mvcc::ReadError;
use serde_json::Value;

const SUCCESS: u8 = 0;
pub(super) const FAILED: u8 = 1;
/// Invalid command line.
pub(super) const USAGE: u8 = 2;
/// Standard output was closed by its reader.
const BROKEN_PIPE: u8 = 141;

/// The output of a successful command.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) lines: Vec<String>,
    pub(super) json: Value,
}

/// Why a command failed.
#[derive(Debug)]
pub(super) struct Failure {
    /// Stable, machine-readable error code.
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

impl Failure {
    pub(super) fn new(code: &'static str, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), hint: None }
    }

    /// Adds a hint on what to do.
    pub(super) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Prints the failure to standard error and returns `code`.
    pub(super) fn report(&self, form: Format, code: u8) -> u8 {
        kvorum_cli::print_error(form, self.code, &self.message, self.hint.as_deref());
        code
    }
}

impl From<DataDirError> for Failure {
    fn from(error: DataDirError) -> Self {
        Self::new("data_dir", error)
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        Self::new("storage", error)
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        Self::new("storage", error)
    }
}

/// Prints the outcome and returns the exit code.
pub(super) fn report(form: Format, outcome: Result<Report, Failure>) -> u8 {
    let Report { lines, json } = match outcome {
        Ok(report) => report,
        Err(failure) => return failure.report(form, FAILED),
    };
    let text = match form {
        Format::Json => json.to_string(),
        Format::Text | Format::Table => lines.join("\n"),
    };
    let mut out = io::stdout();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => SUCCESS,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => BROKEN_PIPE,
        Err(_) => FAILED,
    }
}

/// Wraps an error about the restore source.
pub(super) fn source_error(error: impl fmt::Display) -> Failure {
    Failure::new("backup", error)
}
