//! `backup`: creates and manages backup files, and reports on the archive.
//!
//! Only `create` and `status` connect to nodes; the other subcommands read files and treat them as untrusted.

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
use self::directory::RetentionPolicy;
use self::status::StatusArgs;
use crate::args::{ClientArgs, Format, OutputArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, human_size, or_dash, shell_quote_path};

/// Error code for problems with backup files.
const BACKUP_ERROR: &str = "backup";
/// Table columns for backups.
const COLUMNS: [&str; 5] = ["FILE", "CREATED", "REVISION", "SIZE", "CLUSTER"];

pub(crate) const HELP: &str = help!(
    "  kvorum backup create /backup
  kvorum backup verify /backup/*.backup
  kvorum backup list /backup
  kvorum backup prune /backup --keep 7
  kvorum backup status

A backup is one file with the whole state at one revision: keys with their history, leases,
users and roles. `kvorum restore` creates a new cluster from it."
);
const CREATE_HELP: &str = help!(
    "  kvorum backup create                        a new file in the current directory
  kvorum backup create /backup                a new file in that directory
  kvorum backup create last.backup --overwrite
  kvorum backup create --consistency local    from a cluster that has lost quorum

In a directory, the file is named kvorum-REVISION-TIME.backup. It appears once it is complete
and fsynced; until then it is FILE.part, which the next run removes if this one is killed. Only
its owner can read a new one, because it holds all data, the password hashes and the peer key. For
the same reason the command needs the cluster secret if there is one, or a user with the root role
if authentication is enabled."
);
const VERIFY_HELP: &str = help!(
    "  kvorum backup verify /backup/*.backup
  kvorum backup verify last.backup && rsync last.backup elsewhere:

Reads every byte and verifies its checksum. Intact backups are listed; any other is reported
as an error, and the exit code is 1."
);
const LIST_HELP: &str = help!(
    "  kvorum backup list
  kvorum backup list /backup -o json

Only the headers are read; use `kvorum backup verify` to detect corruption in the rest."
);
const PRUNE_HELP: &str = help!(
    "  kvorum backup prune /backup --keep 7
  kvorum backup prune /backup --keep-days 30 --dry-run

Each cluster's backups are counted separately, and one is kept if it is among the newest by
time or by revision. The newest intact one is always kept, and is verified in full for that.
Other files, and backups with a corrupt header, are never removed."
);

const STATUS_HELP: &str = help!(
    "  kvorum backup status
  kvorum backup status -o json | jq .lag_ms
  kvorum backup status --from s3://backups/kvorum --key-file archive.key

Nodes with --archive-url archive all changes for point-in-time recovery, and one of them runs a
test restore every day. This shows which times can be restored, and the last test's result. The
exit code is 0 if the cluster's verdict is healthy, 3 if no archive is configured, and otherwise
1: nothing is restorable, archiving has stopped or lags, the archive is damaged or unverified,
the nodes' archive settings differ, or the node gives no verdict. With --from, no node is
contacted, all clusters in the archive are shown, and only a failed test or an empty, damaged or
unreadable archive is an error."
);

const CONFIRM_HELP: &str = help!(
    "  kvorum backup confirm 5f0c1d2e3a4b5c6d-90ab12cd --from s3://backups/kvorum
  kvorum backup confirm 5f0c1d2e3a4b5c6d --from /mnt/backups --new

A copy of a data directory that is started elsewhere has the same cluster ID as the original, and
archives to a separate timeline. `kvorum backup status` reports the conflict, and `kvorum restore`
asks which timeline to use, until this command confirms one. Nothing is removed.

A leader that finds its archive gone from a directory waits for the share to be mounted. If the
archive is lost for good, this command lets it start a new one there."
);

/// The subcommands of `backup`.
#[derive(Debug, Subcommand)]
pub enum BackupAction {
    /// Back up the running cluster to a file
    #[command(after_help = CREATE_HELP)]
    Create(Box<CreateArgs>),
    /// Verify the checksums of backup files
    #[command(after_help = VERIFY_HELP)]
    Verify {
        /// The backup files
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the backups in a directory, oldest first, or show a single one
    #[command(after_help = LIST_HELP)]
    List {
        /// A directory, or a backup file
        #[arg(value_name = "FILE-OR-DIR", default_value = ".")]
        path: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove old backups from a directory
    #[command(after_help = PRUNE_HELP)]
    Prune {
        /// The directory
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Keep the N newest backups
        #[arg(
            long,
            value_name = "N",
            value_parser = clap::value_parser!(u32).range(1..),
            required_unless_present = "keep_days",
            conflicts_with = "keep_days"
        )]
        keep: Option<u32>,
        /// Keep the backups of the last N days
        #[arg(long, value_name = "N", value_parser = kvorum_units::bounded(kvorum_units::days::<u32>, 1..=u32::MAX))]
        keep_days: Option<u32>,
        /// Show what would be removed, without removing anything
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show which times can be restored from the archive, and the last test restore
    #[command(after_help = STATUS_HELP)]
    Status(Box<StatusArgs>),
    /// Confirm which timeline is current, or that a lost archive may start anew
    #[command(after_help = CONFIRM_HELP)]
    Confirm(ConfirmArgs),
}

impl BackupAction {
    /// Returns the output format, and the connection options if the subcommand connects to the cluster.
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
            let keep = RetentionPolicy { newest: keep, days: keep_days };
            directory::prune(&dir, keep, dry_run, io)
        }
        BackupAction::Status(args) => status::status(&args, io).await,
        BackupAction::Confirm(args) => confirm::confirm(&args, io).await,
    }
}

/// A backup file and its header.
#[derive(Debug)]
struct BackupFile {
    path: PathBuf,
    /// The file size.
    bytes: u64,
    header: Header,
}

impl BackupFile {
    fn new(path: &Path, header: Header) -> Self {
        // A file that has been removed since is shown with size 0.
        let bytes = path.metadata().map_or(0, |metadata| metadata.len());
        Self { path: path.to_owned(), bytes, header }
    }

    /// Returns its cells for [`COLUMNS`].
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
    let mut intact = Vec::new();
    let mut failures = Vec::new();
    for path in files {
        match kvorum_backup_format::verify(path) {
            Ok(Verified { header, .. }) => intact.push(BackupFile::new(path, header)),
            Err(error) if path.is_dir() => {
                let dir = shell_quote_path(&path.join(""));
                failures.push(backup_error(&error).hint(format!("specify the files in it: {dir}*.backup")));
            }
            Err(error) => failures.push(backup_error(&error)),
        }
    }

    if io.is_json() {
        let intact: Vec<_> = intact.iter().map(BackupFile::json).collect();
        io.json(&json!({ "backups": intact }))?;
    } else if !intact.is_empty() {
        io.rows(&COLUMNS, intact.iter().map(BackupFile::row))?;
    }
    finish(&failures, io)
}

fn backup_error(error: &ReadError) -> Failure {
    Failure::failed(BACKUP_ERROR, error.to_string())
}

/// Finishes a command that continues after errors, by printing them all after its output.
fn finish(failures: &[Failure], io: &mut Io<'_>) -> Result<(), Failure> {
    io.out.flush()?;
    for failure in failures {
        io.report(failure);
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::Quiet(Exit::Failed)) }
}

#[cfg(test)]
mod tests;
