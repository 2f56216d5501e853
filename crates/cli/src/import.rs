//! `import`: keys set in bulk, from JSON lines or from a snapshot of etcd.
//!
//! A source gives one key after the other; what was read is sent in batches of a
//! bounded size, one at a time and in order. Invariant: when an import fails it says
//! up to where everything was certainly imported, and that it can be repeated.

mod auth;
mod json_lines;
mod snapshot;

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, Error, Operation};
use serde_json::json;

use crate::args::{ClientArgs, LONG_TIMEOUT, help};
use crate::failure::Failure;
use crate::output::{Io, counted};
use json_lines::LineSource;

pub(crate) const HELP: &str = help!(
    "  kvorum import backup.jsonl
  gunzip < config.jsonl.gz | kvorum import -
  kvorum import --etcd-snapshot /backup/etcd.db

A line sets one key, as `kvorum export` writes it: {\"key\":\"k\",\"value\":\"v\"}, with
\"key_base64\" or \"value_base64\" for any bytes; other fields are passed over. Keys that
are not named stay as they are. An import is no single write: others see the part
that is done, and when it fails this part stays. It says where it stopped; go on from
there, or begin anew: the keys are only set once more.

Of a snapshot of etcd (`etcdctl snapshot save`, or the file db of a data folder) the
keys at its last revision are imported, and its users, roles and raised alarms. If clients
of the etcd had to say who they are, they have to here, too. Its history and leases are not,
nor are the keys of locks and elections, which would hold the lock forever without their lease.
All keys are held in memory meanwhile, the values are not.

Programs that used the etcd remember its revisions, and would wait for them in silence. So
the cluster's revisions first go on beyond the snapshot's, by --bump-revision, and all that
watch from an earlier one are told to read everything anew. Without that option this is left
out where the cluster's revisions are beyond the snapshot's already."
);

/// What a batch holds at most: far less than a node takes at once.
const BATCH_OPERATIONS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;

/// Arguments of `import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// A file of JSON lines; standard input if it is `-` or not given
    file: Option<PathBuf>,
    /// Import the keys of this snapshot of etcd
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "from_line"])]
    etcd_snapshot: Option<PathBuf>,
    /// Let revisions go on so far beyond the snapshot's: 1000000000 unless given; 0 leaves them
    #[arg(long, value_name = "N", requires = "etcd_snapshot", conflicts_with_all = ["file", "from_line"], value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: Option<i64>,
    /// Pass over the lines before this one
    #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true, value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// A key to be set.
#[derive(Debug, PartialEq, Eq)]
struct Record {
    key: Bytes,
    value: Bytes,
    /// Which line of the source it is, from 1.
    line: u64,
}

/// Gives one key after the other.
trait Source {
    /// What the numbers of its records count.
    const UNIT: &'static str;

    fn next(&mut self, io: &mut Io<'_>) -> Result<Option<Record>, Failure>;

    /// The part of it that has been read, from 0 to 1; `None` if its size is unknown.
    fn share(&self) -> Option<f64>;
}

/// How far an import has come.
#[derive(Debug, Default)]
struct Imported {
    keys: u64,
    revision: Option<i64>,
    /// The last line that was certainly imported.
    line: u64,
}

pub(crate) async fn import(args: ImportArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client_within(LONG_TIMEOUT)?;
    if let Some(path) = &args.etcd_snapshot {
        return snapshot::import(&client, path, args.bump_revision, io).await;
    }
    let path = args.file.filter(|path| *path != *"-");
    let file =
        path.map(|path| File::open(&path).map_err(|error| Failure::cannot_read(&path, error))).transpose()?;
    let mut source = LineSource::new(file, args.from_line);
    let imported = run(&client, &mut source, args.from_line - 1, io).await?;
    io.done(&summary(&imported), &json!({ "imported": imported.keys, "revision": imported.revision }))
}

fn summary(imported: &Imported) -> String {
    match imported.revision {
        None => "imported 0 keys".to_owned(),
        Some(revision) => format!("imported {} (revision {revision})", counted(imported.keys, "key")),
    }
}

/// Imports everything that a source gives after its line `passed`.
async fn run<S: Source>(
    client: &Client,
    source: &mut S,
    passed: u64,
    io: &mut Io<'_>,
) -> Result<Imported, Failure> {
    let mut imported = Imported { line: passed, ..Imported::default() };
    io.stage_on_terminal("importing");
    let mut batch = Batch::default();
    // Lines that are passed over say nothing about the pace.
    let mut first = None;
    let outcome = loop {
        match source.next(io) {
            Ok(Some(record)) => {
                let (began, from) = *first.get_or_insert_with(|| (Instant::now(), source.share()));
                if !batch.takes(&record) {
                    if let Err(failure) = batch.send(client, S::UNIT, &mut imported).await {
                        break Err(failure);
                    }
                    io.detail(&progress(imported.keys, from.zip(source.share()), began.elapsed()));
                }
                batch.push(record);
            }
            // What was read before the trouble is imported all the same: the lines
            // up to there are then done with.
            end => break batch.send(client, S::UNIT, &mut imported).await.and(end.map(drop)),
        }
    };
    io.clear_progress();
    outcome.map_err(|failure| stopped(failure, &imported, S::UNIT))?;
    Ok(imported)
}

/// Tells how far an import is that has gone from one share of its source to another in the time `taken`.
fn progress(keys: u64, shares: Option<(f64, f64)>, taken: Duration) -> String {
    let keys = counted(keys, "key");
    let Some((from, now)) = shares.filter(|(from, now)| from < now && *now <= 1.0) else { return keys };
    let seconds = taken.as_secs_f64() * (1.0 - now) / (now - from);
    let left = if seconds < 90.0 { format!("{seconds:.0} s") } else { format!("{:.0} min", seconds / 60.0) };
    format!("{keys}, {:.0} %, about {left} left", (100.0 * now).floor())
}

fn stopped(failure: Failure, imported: &Imported, unit: &str) -> Failure {
    let next = imported.line + 1;
    let rest = if failure.is_outcome_unknown() { ", and some of what follows may be too" } else { "" };
    let (keys, are) = (counted(imported.keys, "key"), if imported.keys == 1 { "is" } else { "are" });
    let told = format!("the import stopped at {unit} {next}: {keys} before it {are} imported{rest}");
    let hint = if unit == "line" {
        format!("go on with --from-line {next}, or import everything again: keys are only set once more")
    } else {
        "import everything again: keys are only set once more".to_owned()
    };
    failure.after(&told).with(json!({ "imported": imported.keys, "stopped_at": next })).hint(hint)
}

/// Keys that are sent together.
#[derive(Debug, Default)]
struct Batch {
    operations: Vec<Operation>,
    /// The line of each operation.
    lines: Vec<u64>,
    bytes: usize,
}

impl Batch {
    fn takes(&self, record: &Record) -> bool {
        let bytes = record.key.len() + record.value.len();
        self.operations.is_empty()
            || (self.operations.len() < BATCH_OPERATIONS && self.bytes + bytes <= BATCH_BYTES)
    }

    fn push(&mut self, record: Record) {
        self.bytes += record.key.len() + record.value.len();
        self.lines.push(record.line);
        self.operations.push(Operation::put(record.key, record.value));
    }

    /// Sends everything, in as many attempts as it takes while each comes further. If
    /// the cluster refuses an operation, what stands before it is sent all the same.
    async fn send(&mut self, client: &Client, unit: &str, imported: &mut Imported) -> Result<(), Failure> {
        let mut outcome = Ok(());
        while !self.operations.is_empty() {
            match client.batch(&self.operations).await {
                Ok(answer) => {
                    imported.revision = Some(answer.revision);
                    self.complete(self.operations.len(), imported);
                }
                Err(Error::BatchStopped { completed, cause }) => {
                    self.complete(usize::try_from(completed).unwrap_or(usize::MAX), imported);
                    // What follows was certainly not carried out.
                    if !matches!(*cause, Error::Unavailable { .. }) {
                        return Err((*cause).into());
                    }
                }
                Err(error) => {
                    let Some((index, what)) = refused(&error) else { return Err(error.into()) };
                    let Some(line) = self.lines.get(index).copied() else { return Err(error.into()) };
                    let message = format!("{unit} {line}: {what}");
                    self.operations.truncate(index);
                    self.lines.truncate(index);
                    outcome = Err((line, worded(error, message)));
                }
            }
        }
        self.bytes = 0;
        outcome.map_err(|(line, error)| {
            // Between this line and the one before it in the batch nothing was to import.
            imported.line = line - 1;
            error.into()
        })
    }

    /// The first `count` operations were carried out.
    fn complete(&mut self, count: usize, imported: &mut Imported) {
        let count = count.min(self.operations.len());
        self.operations.drain(..count);
        imported.line = self.lines.drain(..count).next_back().unwrap_or(imported.line);
        imported.keys += count as u64;
    }
}

/// Which operation of a batch the cluster refuses by its place, and with what words.
/// Of such a batch nothing was carried out.
fn refused(error: &Error) -> Option<(usize, String)> {
    let Error::Api { message, details, .. } = error else { return None };
    let index = details.get("operation")?.as_u64()?;
    // The user knows the line number and not the index in the batch.
    let what = message.strip_prefix(&format!("operations[{index}]")).unwrap_or(message);
    Some((index.try_into().ok()?, what.trim_start_matches(['.', ':', ' ']).to_owned()))
}

/// The same refusal in other words.
fn worded(error: Error, message: String) -> Error {
    if let Error::Api { status, code, details, .. } = error {
        return Error::Api { status, code, message, details };
    }
    error
}

#[cfg(test)]
mod tests;
