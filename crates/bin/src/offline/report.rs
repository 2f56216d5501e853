//! The outcome of a command that works offline: a report or a failure, printed, and an exit code.

use std::io::Write;
use std::{fmt, io};

use clap::ValueEnum;
use clap::builder::ArgPredicate;
use kvorum::error::StorageError;
use kvorum::mvcc::ReadError;
use kvorum::store::data_dir::DataDirError;
use serde_json::{Value, json};

const DONE: u8 = 0;
pub(super) const FAILED: u8 = 1;
/// The command line is wrong.
pub(super) const USAGE: u8 = 2;
/// The reader of the output has gone.
const BROKEN_PIPE: u8 = 141;

/// The form of what is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(super) enum Format {
    /// For people and pipes.
    #[default]
    Text,
    /// For programs; errors are JSON too, on standard error.
    Json,
    /// The same as text here.
    Table,
}

/// How the outcome is printed, as all commands have it.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct OutputArgs {
    /// The form of what is printed
    #[arg(
        id = "output",
        short = 'o',
        long = "output",
        value_enum,
        value_name = "FORM",
        default_value_t,
        default_value_if("json", ArgPredicate::IsPresent, "json")
    )]
    pub(super) form: Format,
    /// The same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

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
        let mut text = Vec::new();
        let _ = self.print(form, &mut text);
        kvorum_cli::tell(String::from_utf8_lossy(&text).trim_end());
        code
    }

    fn print(&self, form: Format, err: &mut dyn Write) -> io::Result<()> {
        let Self { code, message, hint } = self;
        match form {
            Format::Json => {
                let mut error = json!({ "code": code, "message": message, "details": {} });
                if let (Some(hint), Some(error)) = (hint, error.as_object_mut()) {
                    error.insert("hint".to_owned(), hint.as_str().into());
                }
                writeln!(err, "{}", json!({ "error": error }))
            }
            Format::Text | Format::Table => {
                writeln!(err, "error: {message}")?;
                hint.iter().try_for_each(|hint| writeln!(err, "hint: {hint}"))
            }
        }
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
