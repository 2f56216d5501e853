//! Work on data folders while no node runs on them: `kvorum restore` and `kvorum recover`.
//!
//! Both end with a folder that holds a state and no log that counts. At its next start the node makes a new
//! cluster of that, with itself as the only member (`store/refounding.rs`), and others are added as
//! to any cluster. So neither command has to know addresses, and no folder is ever copied to make
//! members of the copies.
//!
//! - `restore.rs` makes the state of a source (`source.rs`): of a backup, which is a copy of a node's state
//!   with all of its history, of a snapshot of etcd (`etcd.rs`), or of an archive, which has every moment
//!   (`archived.rs`) of each cluster (`choice.rs`). With an earlier revision it takes back what came later.
//! - `recover.rs` takes the folder of the best survivor, when a majority of the voters is gone for good,
//!   and applies what its log still holds.
//! - `back.rs` makes no folder: `kvorum restore --prefix` puts keys back into the running cluster, through
//!   the client. `past.rs` opens stored states for it, and for the client's commands that read archives.
//! - Of new clusters, revisions go on far above all that clients can have seen, and everything before is
//!   compacted. Otherwise revisions would repeat: programs that watch from one they remember would miss
//!   changes and not know it. So they would if a backup was restored for the second time, after the first
//!   cluster made of it has served clients; therefore the time has a part in the new revision.
//!
//! A folder changes from one whole state to the other or not at all: what is unfinished is refused by a
//! start, which says what to repeat. The lock of the folder keeps nodes and other commands out meanwhile.

mod archived;
mod back;
mod choice;
mod etcd;
mod past;
mod progress;
mod recover;
mod restore;
mod site;
mod source;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use clap::ValueEnum;
use clap::builder::ArgPredicate;
use serde_json::{Value, json};

use crate::NodeId;
use crate::error::StorageError;
use crate::mvcc::{EngineOptions, ReadError};
use crate::store::data_dir::DataDirError;

pub use recover::{HELP as RECOVER_HELP, RecoverArgs};
pub use restore::{HELP as RESTORE_HELP, RestoreArgs};

const DONE: u8 = 0;
const FAILED: u8 = 1;
/// The command line is wrong.
const USAGE: u8 = 2;
/// The reader of the output has gone.
const BROKEN_PIPE: u8 = 141;

/// Enough for one pass over a state, beside a node or two that run on the same machine.
const OPTIONS: EngineOptions = EngineOptions::of(64 << 20, 64 << 20);

/// How far revisions go on above the last one that is known, if the clock is behind that: further than a
/// cluster gets in the time for which a backup is of use.
const LEAP: i64 = 1_000_000_000;

/// A revision that no client can have seen, if `newest` is the latest that is known here.
fn unseen_revision(newest: i64) -> i64 {
    #[expect(clippy::disallowed_methods, reason = "no replica applies this; they are sent what comes of it")]
    let now = SystemTime::now();
    let passed = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    // No cluster makes a million revisions in a second. So whatever began at the microseconds of an
    // earlier moment has not got to those of this one.
    let by_time = i64::try_from(passed.as_micros()).unwrap_or(0);
    // Nothing is added to a time: the next restore has to get past it by its own.
    if by_time > newest { by_time } else { newest.saturating_add(LEAP) }
}

/// Carries out `kvorum restore`, prints what came of it and gives the exit code.
pub fn restore(args: &RestoreArgs) -> u8 {
    if let Err(failure) = args.check() {
        // There is nowhere left to say that standard error is gone.
        let _ = failure.print(args.form(), &mut io::stderr());
        return USAGE;
    }
    back::put_back(args).unwrap_or_else(|| tell(args.form(), restore::restore(args)))
}

/// Opens the archive that a client's command reads, if it names one. Blocks until that is there.
///
/// # Errors
/// The exit code, when that fails; the reason is printed.
pub fn open_archive(command: &mut kvorum_cli::Command) -> Result<(), u8> {
    let form = if command.prints_json() { Format::Json } else { Format::Text };
    let opened = command.open_stored(|archive, moment| past::open(&past::source_of(archive, moment)));
    opened.map_err(|failure| {
        // There is nowhere left to say that standard error is gone.
        let _ = failure.print(form, &mut io::stderr());
        FAILED
    })
}

/// Carries out `kvorum recover`, prints what came of it and gives the exit code.
pub fn recover(args: &RecoverArgs) -> u8 {
    tell(args.form(), recover::recover(args))
}

/// Makes a stopped node go on alone with its data, as etcd's `--force-new-cluster` does: at its next start it
/// is the only member of a new cluster. That counts once: a node that was alone then, or belonged to no
/// cluster, stays with those who join it later. The folder is made for node `id` if there is none.
///
/// # Errors
/// Why not, and what to do.
pub fn force_new_cluster(folder: &Path, id: NodeId) -> Result<(), String> {
    recover::make_alone(folder, id).map_err(|Failure { message, hint, .. }| match hint {
        Some(hint) => format!("{message}; {hint}"),
        None => message,
    })
}

/// The form of what is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Format {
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
struct OutputArgs {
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
    form: Format,
    /// The same as -o json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

/// The things that a command tells when it has done its work.
#[derive(Debug)]
struct Report {
    lines: Vec<String>,
    json: Value,
}

/// Why a command did not do what was asked.
#[derive(Debug)]
struct Failure {
    /// Stable, for programs.
    code: &'static str,
    message: String,
    hint: Option<String>,
}

impl Failure {
    fn new(code: &'static str, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), hint: None }
    }

    /// The same failure, with what to do about it.
    fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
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
fn tell(form: Format, outcome: Result<Report, Failure>) -> u8 {
    let Report { lines, json } = match outcome {
        Ok(report) => report,
        Err(failure) => {
            // There is nowhere left to say that standard error is gone.
            let _ = failure.print(form, &mut io::stderr());
            return FAILED;
        }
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
