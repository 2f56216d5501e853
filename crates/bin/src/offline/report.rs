//! Output of offline commands: prints a report or a failure, and returns the exit code.

use std::io::{self, Write as _};

use kvorum::recovery::RecoveryError;
use kvorum_cli::Format;
use kvorum_units::escape_controls;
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

/// Prints `error` to standard error and returns `code`.
pub(super) fn report_error(form: Format, error: &RecoveryError, code: u8) -> u8 {
    let print = if error.is_multiline { kvorum_cli::print_multiline_error } else { kvorum_cli::print_error };
    print(form, error.code, &error.message, error.hint.as_deref());
    code
}

/// Prints the outcome and returns the exit code.
pub(super) fn report(form: Format, outcome: Result<Report, RecoveryError>) -> u8 {
    let Report { lines, json } = match outcome {
        Ok(report) => report,
        Err(error) => return report_error(form, &error, FAILED),
    };
    let text = match form {
        Format::Json => json.to_string(),
        Format::Text | Format::Table => {
            lines.iter().map(|line| escape_controls(line)).collect::<Vec<_>>().join("\n")
        }
    };
    let mut out = io::stdout();
    match writeln!(out, "{text}").and_then(|()| out.flush()) {
        Ok(()) => SUCCESS,
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => BROKEN_PIPE,
        Err(_) => FAILED,
    }
}
