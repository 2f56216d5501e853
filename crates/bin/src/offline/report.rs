//! The outcome of a command that works offline: a report or a failure, printed, and an exit code.

use std::io::Write;
use std::{fmt, io};

use kvorum::error::StorageError;
use kvorum::mvcc::ReadError;
use kvorum::store::data_dir::DataDirError;
use kvorum_cli::Format;
use serde_json::Value;

const DONE: u8 = 0;
pub(super) const FAILED: u8 = 1;
/// The command line is wrong.
pub(super) const USAGE: u8 = 2;
/// The reader of the output has gone.
const BROKEN_PIPE: u8 = 141;

/// The words of a command when it has done its work.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) lines: Vec<String>,
    pub(super) json: Value,
}

/// Why a command did not do what was asked.
#[derive(Debug)]
pub(super) struct Failure {
    /// Stable, for programs.
    pub(super) code: &'static str,
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

impl Failure {
    pub(super) fn new(code: &'static str, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), hint: None }
    }

    /// The same failure, with what to do about it.
    pub(super) fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Prints it on standard error, and gives the exit code `code` back.
    pub(super) fn tell(&self, form: Format, code: u8) -> u8 {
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

/// Prints the outcome and gives the exit code.
pub(super) fn tell(form: Format, outcome: Result<Report, Failure>) -> u8 {
    let Report { lines, json } = match outcome {
        Ok(report) => report,
        Err(failure) => return failure.tell(form, FAILED),
    };
    let text = match form {
        Format::Json => json.to_string(),
        Format::Text | Format::Table => lines.join("\n"),
    };
    let mut out = io::stdout();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => DONE,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => BROKEN_PIPE,
        Err(_) => FAILED,
    }
}

/// A failure with the source of a state.
pub(super) fn unusable(error: impl fmt::Display) -> Failure {
    Failure::new("backup", error)
}
