//! The past of keys: read, compared, and put back.
//!
//! `history` and `diff` read the running cluster's own past, or a stored one: that of a backup, a snapshot
//! of etcd or an archive. `undo` puts keys of either back into the running cluster. The formats
//! of stored pasts are not known here: whoever runs a command hands them in as a [`Past`].

mod compare;
mod deletions;
mod diff;
mod render;
mod shell_hint;
mod state;
mod undo;
mod undo_file;
mod undo_plan;
mod versions;
mod write;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

pub use kvorum_client::{History, Item, KeyVersion};

pub use self::diff::DiffArgs;
pub(crate) use self::diff::{HELP as DIFF_HELP, diff};
pub(crate) use self::shell_hint::Repeated;
pub use self::shell_hint::undo_line;
pub use self::undo::UndoArgs;
pub(crate) use self::undo::{HELP as UNDO_HELP, undo};
pub use self::versions::HistoryArgs;
pub(crate) use self::versions::{HELP as HISTORY_HELP, history};
use crate::Command;
use crate::time_spec::Moment;

/// A state that is stored outside of the running cluster, with the history that it has. Reading blocks.
///
/// Errors are sentences that say what failed and where.
pub trait Past: Send + Sync {
    /// The place that it comes from, for people.
    fn origin(&self) -> &str;

    /// Its revision.
    fn revision(&self) -> i64;

    /// When it was there, in milliseconds of Unix time, if that is known.
    fn time_ms(&self) -> Option<u64>;

    /// The keys that begin with `prefix`, in their order and with their values: the first ones after the
    /// key `after`, as many as fit into a few megabytes, and none at the end.
    ///
    /// # Errors
    /// When they can't be read.
    fn items(&self, prefix: &[u8], after: Option<&[u8]>) -> Result<Vec<Item>, String>;

    /// Versions of a key, the newest first: those of earlier revisions than `before`, and at most `limit`.
    ///
    /// # Errors
    /// When they can't be read.
    fn versions(&self, key: &[u8], before: Option<i64>, limit: u64) -> Result<History, String>;
}

/// A stored state; clones share it.
#[derive(Clone)]
pub struct Stored(Arc<dyn Past>);

impl Stored {
    /// For commands to read.
    pub fn new(past: impl Past + 'static) -> Self {
        Self(Arc::new(past))
    }
}

impl fmt::Debug for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Stored").field(&self.0.origin()).finish()
    }
}

/// The stored past that a command reads in place of the running cluster's own.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct ArchiveArgs {
    /// Read a backup, a snapshot of etcd or an archive (a folder or `s3://BUCKET/PREFIX`), not the
    /// cluster's own past
    #[arg(long, value_name = "FILE-OR-TARGET")]
    pub archive: Option<String>,
    /// The cluster, if the archive has several
    #[arg(long, value_name = "ID", requires = "archive")]
    pub cluster: Option<String>,
    /// The file with the key with which the archive is sealed
    #[arg(long, value_name = "FILE", requires = "archive")]
    pub key_file: Option<PathBuf>,
    /// Take what that archive has from before this time without a seal: it had no key until then
    #[arg(long, value_name = "TIME", value_parser = crate::time_spec::parse_moment, requires = "key_file")]
    pub unencrypted_until: Option<u64>,
    /// The id of the running cluster, if keys come back into that.
    #[arg(skip)]
    pub running: Option<String>,
}

impl Command {
    /// Has `open` open the stored states that the command is to read, if it names an archive: each at a
    /// moment, or else as it was last. Do this before the command is run, and not in an asynchronous task.
    ///
    /// # Errors
    /// The exit code of `open`, or of a cluster that had to be asked for its id; the reason is printed.
    pub fn open_stored(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<Moment>) -> Result<Stored, u8>,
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

#[cfg(test)]
mod tests;
