//! `backup`: stores all of a cluster in a file, and looks after such files.
//!
//! Only `create` and `status` speak to nodes; the others read files, and believe none of them.

mod confirm;
mod create;
mod directory;
mod status;
mod timestamp;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use kvorum_backup_format::{Header, ReadError, Verified};
use serde_json::{Value, json};

use self::confirm::ConfirmArgs;
use self::create::CreateArgs;
use self::directory::Keep;
use self::status::StatusArgs;
use crate::args::{ClientArgs, Format, OutputArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, human_size, or_dash};

/// The code of failures with backup files.
const UNUSABLE: &str = "backup";
/// The columns in which backups are shown.
const COLUMNS: [&str; 5] = ["FILE", "CREATED", "REVISION", "SIZE", "CLUSTER"];

pub(crate) const HELP: &str = help!(
    "  kvorum backup create /backup
  kvorum backup verify /backup/*.backup
  kvorum backup list /backup
  kvorum backup prune /backup --keep 7
  kvorum backup status

A backup is one file with everything at one revision: keys with their history, leases,
users and roles. `kvorum restore` makes a new cluster of it."
);
const CREATE_HELP: &str = help!(
    "  kvorum backup create                        a new file in this folder
  kvorum backup create /backup                a new file in that one
  kvorum backup create last.backup --overwrite
  kvorum backup create --consistency local    of a cluster without a majority

In a folder the file is called kvorum-REVISION-TIME.backup. It appears when it is whole and
on disk; until then it is FILE.part, which the next run clears if this one is killed. Only its
owner can read it: it holds all data, the hashes of passwords, and the key by which nodes know
each other. So it needs the cluster's secret if there is one, or a user with the role root where
authentication is enabled."
);
const VERIFY_HELP: &str = help!(
    "  kvorum backup verify /backup/*.backup
  kvorum backup verify last.backup && rsync last.backup elsewhere:

Every byte is read and held against its checksum. Backups that are whole are listed; for each
other one there is an error, and the exit code is 1."
);
const LIST_HELP: &str = help!(
    "  kvorum backup list
  kvorum backup list /backup -o json

Only the headers are read: `kvorum backup verify` finds damage behind them."
);
const PRUNE_HELP: &str = help!(
    "  kvorum backup prune /backup --keep 7
  kvorum backup prune /backup --keep-days 30 --dry-run

Each cluster's backups count by themselves, and one is new if its time or its revision is.
The newest whole one always stays, for which it is read to its end. Other files stay too, and
so do backups whose headers are damaged."
);

const STATUS_HELP: &str = help!(
    "  kvorum backup status
  kvorum backup status -o json | jq .lag_ms
  kvorum backup status --from s3://backups/kvorum --key-file archive.key

Nodes with --archive-url ship all that happens to an archive, and one of them restores it each day
to prove it. This tells which times can be restored and what came of the last test. The exit code
is 1, at any node, if archiving has stopped, if the nodes' backup settings differ, if the archive
is more than five minutes late, if the last test failed, or if it was made more than two days ago.
With --from no node is asked, all clusters in the archive are told, and only a failed test or an
archive that can't be read counts."
);

const CONFIRM_HELP: &str = help!(
    "  kvorum backup confirm 5f0c1d2e3a4b5c6d-90ab12cd --from s3://backups/kvorum

A copy of a data folder that was started elsewhere archives beside the cluster that it was copied
from, and both have one id. `kvorum backup status` then tells the trouble, and `kvorum restore`
asks which one is meant, until this command has said it. Nothing is removed."
);

/// The subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupAction {
    /// Store everything in one file, while the cluster goes on
    #[command(after_help = CREATE_HELP)]
    Create(Box<CreateArgs>),
    /// Read backups to their ends, and tell whether they are whole
    #[command(after_help = VERIFY_HELP)]
    Verify {
        /// The backups
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the backups in a folder, the newest last, or a single one
    #[command(after_help = LIST_HELP)]
    List {
        /// The folder, or a backup
        #[arg(value_name = "FILE-OR-DIR", default_value = ".")]
        path: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove the old backups in a folder
    #[command(after_help = PRUNE_HELP)]
    Prune {
        /// The folder
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Keep the N newest ones
        #[arg(
            long,
            value_name = "N",
            value_parser = clap::value_parser!(u32).range(1..),
            required_unless_present = "keep_days",
            conflicts_with = "keep_days"
        )]
        keep: Option<u32>,
        /// Keep those of the last N days
        #[arg(long, value_name = "N", value_parser = kvorum_units::bounded(kvorum_units::days::<u32>, 1..=u32::MAX))]
        keep_days: Option<u32>,
        /// Tell what would be removed, and remove nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Tell which times the archive can give back, and whether that is proven
    #[command(after_help = STATUS_HELP)]
    Status(Box<StatusArgs>),
    /// Say which archive is the right one, where two clusters have one id
    #[command(after_help = CONFIRM_HELP)]
    Confirm(ConfirmArgs),
}

impl BackupAction {
    /// The options by which it speaks to the cluster, if it does, and the form of what is printed.
    pub(crate) fn options(&self) -> (Option<&ClientArgs>, Format) {
        match self {
            Self::Create(args) => args.client.used_if(true),
            Self::Status(args) => args.client.used_if(args.from.is_none()),
            Self::Verify { output, .. }
            | Self::List { output, .. }
            | Self::Prune { output, .. }
            | Self::Confirm(ConfirmArgs { output, .. }) => (None, output.format),
        }
    }
}

pub(crate) async fn backup(action: BackupAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        BackupAction::Create(args) => create::create(&args, io).await,
        BackupAction::Verify { files, .. } => verify(&files, io),
        BackupAction::List { path, .. } => directory::list(&path, io),
        BackupAction::Prune { dir, keep, keep_days, dry_run, .. } => {
            let keep = Keep { newest: keep, days: keep_days };
            directory::prune(&dir, keep, dry_run, io)
        }
        BackupAction::Status(args) => status::status(&args, io).await,
        BackupAction::Confirm(args) => confirm::confirm(&args, io).await,
    }
}

/// A backup file and what it says of itself.
#[derive(Debug)]
struct Stored {
    path: PathBuf,
    /// The size of the file.
    bytes: u64,
    header: Header,
}

impl Stored {
    fn of(path: &Path, header: Header) -> Self {
        // One that has gone meanwhile has no size either.
        let bytes = path.metadata().map_or(0, |metadata| metadata.len());
        Self { path: path.to_owned(), bytes, header }
    }

    /// Its cells in [`COLUMNS`].
    fn row(&self) -> Vec<String> {
        let cluster = Some(&self.header.cluster_id).filter(|id| !id.is_empty());
        vec![
            self.path.display().to_string(),
            timestamp::text(self.header.created_ms),
            self.header.revision.to_string(),
            human_size(self.bytes),
            or_dash(cluster),
        ]
    }

    fn json(&self) -> Value {
        let header = &self.header;
        json!({
            "file": self.path.display().to_string(),
            "bytes": self.bytes,
            "revision": header.revision,
            "compacted_revision": header.compacted,
            "state_hash": format!("{:016x}", header.state_hash),
            "created_ms": header.created_ms,
            "cluster_id": header.cluster_id,
            "node_id": header.node_id,
            "release": header.release,
        })
    }
}

fn verify(files: &[PathBuf], io: &mut Io<'_>) -> Result<(), Failure> {
    let (mut whole, mut failures) = (Vec::new(), Vec::new());
    for path in files {
        match kvorum_backup_format::verify(path) {
            Ok(Verified { header, .. }) => whole.push(Stored::of(path, header)),
            Err(error) if path.is_dir() => {
                let files = path.join("*.backup");
                failures.push(unusable(&error).hint(format!("name the files in it: {}", files.display())));
            }
            Err(error) => failures.push(unusable(&error)),
        }
    }
    if io.is_json() {
        let whole: Vec<_> = whole.iter().map(Stored::json).collect();
        io.json(&json!({ "backups": whole }))?;
    } else if !whole.is_empty() {
        io.rows(&COLUMNS, whole.iter().map(Stored::row))?;
    }
    end(&failures, io)
}

fn unusable(error: &ReadError) -> Failure {
    Failure::failed(UNUSABLE, error.to_string())
}

/// Ends a command that goes on after a failure, by telling all of them after its output.
fn end(failures: &[Failure], io: &mut Io<'_>) -> Result<(), Failure> {
    io.out.flush()?;
    for failure in failures {
        io.report(failure);
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::Quiet(Exit::Failed)) }
}

#[cfg(test)]
mod tests;
