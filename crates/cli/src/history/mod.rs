//! Commands that read, compare and restore old versions of keys.
//!
//! `history` and `diff` read either the live cluster's history or a stored one: a backup, an etcd snapshot or
//! an archive. `undo` restores keys from either into the live cluster. This module does not know the stored
//! formats; the caller supplies them as a [`HistorySource`]. `apply` shares the comparison and the guarded writes
//! of `undo`, but takes the wanted state from files or from another prefix.

mod apply;
mod authors;
mod change;
mod changes;
mod deletions;
mod diff;
mod line_diff;
mod render;
mod selection;
mod shell_hint;
mod state;
mod undo;
mod undo_empty;
mod undo_plan_file;
mod undo_selection;
mod undo_writer;
mod values;
mod versions;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

pub use kvorum_client::{Author, History, Item, KeyVersion};

pub use self::apply::ApplyArgs;
pub(crate) use self::apply::{HELP as APPLY_HELP, apply};
pub use self::diff::DiffArgs;
pub(crate) use self::diff::{HELP as DIFF_HELP, diff};
pub(crate) use self::shell_hint::ReusableOptions;
pub use self::undo::UndoArgs;
pub(crate) use self::undo::{HELP as UNDO_HELP, undo};
pub use self::versions::HistoryArgs;
pub(crate) use self::versions::{HELP as HISTORY_HELP, history};
use crate::Command;
use crate::failure::{Exit, Failure};
use crate::output::Io;
use crate::time_spec::PointInTime;

/// A state stored outside the live cluster, with its history. Reads are blocking.
///
/// Errors are messages that say what failed and where.
pub trait HistorySource: Send + Sync {
    /// Returns the source's location, for display.
    fn origin(&self) -> &str;

    /// Returns the revision of the state.
    fn revision(&self) -> i64;

    /// Returns the time of the state in Unix milliseconds, if known.
    fn time_ms(&self) -> Option<u64>;

    /// Returns the next page of keys and values under `prefix`, in key order, starting after the key `after`.
    /// A page holds at most a few megabytes; an empty page marks the end.
    ///
    /// # Errors
    /// A message if the keys cannot be read.
    fn items(&self, prefix: &[u8], after: Option<&[u8]>) -> Result<Vec<Item>, String>;

    /// Returns up to `limit` versions of a key with revisions below `before`, newest first.
    ///
    /// # Errors
    /// A message if the versions cannot be read.
    fn versions(&self, key: &[u8], before: Option<i64>, limit: u64) -> Result<History, String>;
}

/// Shared handle to a stored state.
#[derive(Clone)]
pub struct StoredState(Arc<dyn HistorySource>);

impl StoredState {
    /// Wraps a source for use by the commands.
    pub fn new(source: impl HistorySource + 'static) -> Self {
        Self(Arc::new(source))
    }
}

impl fmt::Debug for StoredState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stored").field(&self.0.origin()).finish()
    }
}

/// Options that select a stored history instead of the live cluster's.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ArchiveArgs {
    /// Read from a backup, an etcd snapshot or an archive (a directory or `s3://BUCKET/PREFIX`) instead of
    /// the cluster's history
    #[arg(long, value_name = "FILE-OR-TARGET")]
    pub archive: Option<String>,
    /// Cluster to read, if the archive contains several
    #[arg(long, value_name = "ID", requires = "archive")]
    pub cluster: Option<String>,
    /// File with the archive's encryption key
    #[arg(long, value_name = "FILE", requires = "archive")]
    pub key_file: Option<PathBuf>,
    /// Accept unencrypted archive data from before this time, when encryption was enabled
    #[arg(long, value_name = "TIME", value_parser = crate::time_spec::parse_time, requires = "key_file")]
    pub unencrypted_until: Option<u64>,
    /// ID of the live cluster, if keys are being restored into it.
    #[arg(skip)]
    pub running: Option<String>,
}

impl Command {
    /// Calls `open` for each stored state that the command reads, if it names an archive: at the requested
    /// point in time, or else the latest. Call this before running the command, and not from an async task.
    ///
    /// # Errors
    /// The exit code from `open`, or from a failed request for the cluster ID. The error has already been
    /// printed.
    pub fn open_stored(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<PointInTime>) -> Result<StoredState, u8>,
    ) -> Result<(), u8> {
        if let Self::History(args) = self {
            args.open_stored(&mut open)
        } else if let Self::Diff(args) = self {
            args.open_stored(&mut open)
        } else if let Self::Undo(args) = self {
            args.open_stored(&mut open)
        } else {
            Ok(())
        }
    }

    /// Returns the output format that the command line selects.
    pub fn format(&self) -> crate::Format {
        self.options().1
    }
}

/// Asks the user to confirm the writes that a preview has shown.
fn confirm(io: &mut Io<'_>, question: &str) -> Result<bool, Failure> {
    io.out.flush()?;
    io.terminal.confirm(&format!("{question} [y/N] "))?.ok_or_else(|| {
        Failure::new(Exit::Usage, "input", "nothing was changed: confirmation requires a terminal")
            .hint("add --yes to write without confirmation, or --dry-run to preview the changes")
    })
}

#[cfg(test)]
mod tests;
