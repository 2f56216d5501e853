//! `import`: bulk-loads keys from JSON lines or from an etcd snapshot.
//!
//! A source yields one key at a time; keys are sent in bounded batches, sequentially and in order. Invariant:
//! a failed import reports up to where everything was definitely imported, and that it can be repeated.

mod auth;
mod auth_plan;
mod check;
mod json_lines;
mod snapshot;
mod temporary_user;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, Error, ErrorCode, Operation, Put, Txn};
use serde_json::json;

use crate::args::{ClientArgs, LONG_TIMEOUT, help};
use crate::failure::Failure;
use crate::one_per_revision::{self, OnePerRevision};
use crate::output::{Io, Object, is_regular, pluralize};
use json_lines::CONVERSIONS;
pub(crate) use json_lines::LineSource;

pub(crate) const HELP: &str = help!(
    "  kvorum import backup.jsonl
  gunzip < config.jsonl.gz | kvorum import -
  kvorum import --etcd-snapshot /backup/etcd.db

Each line sets one key, as written by `kvorum export`: {\"key\":\"k\",\"value\":\"v\"}, with
\"key_base64\" or \"value_base64\" for arbitrary bytes. With \"ttl\", the key gets a new lease
and expires after that many seconds. Any other field is rejected. Other keys are unchanged.
A file is checked before the first key is written; a pipe is imported up to its first bad line.
An import is not atomic: clients see the keys imported so far, and these
remain if the import fails. It reports where it stopped; resume from there, or start
over, which is safe because importing keys is idempotent. After Ctrl-C or a timeout, the last
batch may still be applied, also when a hung node resumes.

From an etcd snapshot (`etcdctl snapshot save`), the keys at its last revision are imported,
with its users, roles and raised alarms. A user or role that already exists is left unchanged,
and named. History is not imported.
A leased key gets a new lease with the same TTL, which no client renews. Keys of locks and
elections, and those whose lease has ended, are skipped.
All keys are held in memory during the import, but not their values.

If etcd had authentication enabled, it is enabled here before the first key is written, so a
rerun needs --user root. If that is impossible, as when the cluster has other users, the import
is refused unless you pass --keys-only.

Clients of that etcd remember its revisions, and would silently wait for them. So the cluster's
revision is first bumped past the snapshot's, by --bump-revision, and watches from an earlier
revision are canceled as compacted, which makes clients reload. Without that option, the bump
is skipped if the cluster's revision is already past the snapshot's."
);

/// Limits of one batch, far below what a node accepts.
const BATCH_KEYS: usize = 1_000;
const BATCH_BYTES: usize = 1 << 20;
/// Keys per nested transaction, so that a batch is within the default `max_txn_ops` of 128.
const KEYS_PER_LIST: usize = 100;

/// Arguments of `import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// A file of JSON lines; standard input if `-` or omitted
    file: Option<PathBuf>,
    /// Import the keys of this etcd snapshot
    #[arg(long, value_name = "FILE", conflicts_with_all = ["file", "from_line"])]
    etcd_snapshot: Option<PathBuf>,
    /// Bump the revision this far past the snapshot's; 0 disables the bump [default: 1000000000]
    #[arg(long, value_name = "N", requires = "etcd_snapshot", conflicts_with_all = ["file", "from_line"], value_parser = clap::value_parser!(i64).range(0..))]
    bump_revision: Option<i64>,
    /// Accept an etcd snapshot with a missing or wrong checksum, such as a copy of etcd's database file or
    /// one that `etcdutl hashkv` has written to
    #[arg(long, requires = "etcd_snapshot", conflicts_with_all = ["file", "from_line"])]
    skip_hash_check: bool,
    /// Import no users, roles or alarms from the etcd snapshot, even if its keys then lose their protection
    #[arg(long, requires = "etcd_snapshot", conflicts_with_all = ["file", "from_line"])]
    keys_only: bool,
    /// Skip the lines before this one
    #[arg(long, value_name = "N", default_value_t = 1, hide_default_value = true, value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    #[command(flatten)]
    one_per_revision: OnePerRevision,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// A key and value to import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    /// The TTL in seconds after which the key expires, if it had a lease.
    pub(crate) ttl: Option<u64>,
    /// Its position in the source, starting at 1.
    line: u64,
}

/// A stream of records to import.
pub(crate) trait Source {
    /// What record positions count, for messages: lines or keys.
    const UNIT: &'static str;

    fn next(&mut self) -> Result<Option<Record>, Failure>;

    /// Returns the fraction read so far, from 0 to 1, or `None` if the size is unknown.
    fn fraction_read(&self) -> Option<f64>;
}

/// The progress of an import.
#[derive(Debug, Default)]
struct ImportProgress {
    keys: u64,
    /// Number of those keys that expire.
    leased: u64,
    revision: Option<i64>,
    /// The last line that was definitely imported.
    line: u64,
}

pub(crate) async fn import(args: ImportArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client_with_timeout(LONG_TIMEOUT)?;
    if let Some(path) = &args.etcd_snapshot {
        let reader = snapshot::open(path, args.skip_hash_check, io)?;
        return snapshot::import(&client, &reader, path, &args, io).await;
    }

    let (file, name) = match &args.file {
        Some(path) if *path != *"-" => {
            (Some(File::open(path).map_err(|error| Failure::cannot_read(path, error))?), path.as_path())
        }
        Some(_) | None => ((io.input_file)(), Path::new("standard input")),
    };

    // A pipe can be read only once, so it cannot be checked.
    let mut size = 0;
    if let Some(file) = &file
        && is_regular(file)
    {
        io.stage_on_terminal("checking");
        let checked = check::check_file(&client, file, name, args.from_line).await;
        io.clear_progress();
        size = checked.map_err(|failure| {
            let failure = failure.with_context(&format!("nothing was imported from {}", name.display()));
            failure.with_details(json!({ "imported": 0 }))
        })?;
    }

    let mut source = match file {
        Some(file) => LineSource::new(BufReader::new(file), name, args.from_line, size),
        None => LineSource::new(io.take_input(), name, args.from_line, size),
    };
    let imported = run(&client, &mut source, args.from_line - 1, args.one_per_revision, io).await?;
    let done = Object::new(json!({ "imported": imported.keys, "revision": imported.revision }));
    io.done(&summary(&imported), &done.some("leased", (imported.leased > 0).then_some(imported.leased)))
}

fn summary(imported: &ImportProgress) -> String {
    match imported.revision {
        None => "imported 0 keys".to_owned(),
        Some(revision) => format!("imported {} (revision {revision})", pluralize(imported.keys, "key")),
    }
}

/// Imports everything that `source` yields after its first `skipped` lines.
async fn run<S: Source>(
    client: &Client,
    source: &mut S,
    skipped: u64,
    one_per_revision: OnePerRevision,
    io: &mut Io<'_>,
) -> Result<ImportProgress, Failure> {
    let mut imported = ImportProgress { line: skipped, ..ImportProgress::default() };
    let split = one_per_revision.resolve(client).await?;
    let mut needs_notice = !io.is_json();

    io.stage_on_terminal("importing");
    let mut batch = Batch::default();
    // Skipped lines must not count towards the rate.
    let mut first = None;
    let outcome = loop {
        match source.next() {
            Ok(Some(record)) => {
                let (started, from) = *first.get_or_insert_with(|| (Instant::now(), source.fraction_read()));
                let is_split = split.contains(&record.key);
                if is_split != batch.is_split || !batch.has_capacity_for(&record) {
                    if let Err(failure) = batch.send(client, S::UNIT, &mut imported).await {
                        break Err(failure);
                    }
                    io.detail(&progress(imported.keys, from.zip(source.fraction_read()), started.elapsed()));
                }

                if is_split && needs_notice {
                    needs_notice = false;
                    io.notice(one_per_revision::NOTICE);
                }
                batch.is_split = is_split;
                batch.push(record);
            }
            // Import what was read before an error too, so that the user can resume at the failing line.
            end => break batch.send(client, S::UNIT, &mut imported).await.and(end.map(drop)),
        }
    };
    io.clear_progress();

    outcome.map_err(|failure| with_resume_hint(failure, &imported, S::UNIT))?;
    if imported.leased > 0 && !io.is_json() {
        io.notice(&format!(
            "{} had a lease, and will expire after the same TTL",
            pluralize(imported.leased, "key")
        ));
    }
    Ok(imported)
}

/// Formats the progress of an import that has advanced between two fractions of its source in `elapsed`.
fn progress(keys: u64, fractions: Option<(f64, f64)>, elapsed: Duration) -> String {
    let keys = pluralize(keys, "key");
    let Some((from, now)) = fractions.filter(|(from, now)| from < now && *now <= 1.0) else { return keys };
    let seconds = elapsed.as_secs_f64() * (1.0 - now) / (now - from);
    let remaining =
        if seconds < 90.0 { format!("{seconds:.0} s") } else { format!("{:.0} min", seconds / 60.0) };
    format!("{keys}, {:.0} %, about {remaining} left", (100.0 * now).floor())
}

fn with_resume_hint(failure: Failure, imported: &ImportProgress, unit: &str) -> Failure {
    let next = imported.line + 1;
    let rest = if failure.is_outcome_unknown() {
        ", and some of the following may be too, now or when a hung node resumes"
    } else {
        ""
    };
    let keys = pluralize(imported.keys, "key");
    let are = if imported.keys == 1 { "is" } else { "are" };
    let context = format!("the import stopped at {unit} {next}: {keys} before it {are} imported{rest}");
    let needs_conversion =
        matches!(&failure, Failure::Report(report) if report.hint.as_deref() == Some(CONVERSIONS));
    let hint = if needs_conversion {
        CONVERSIONS.to_owned()
    } else if unit == "line" {
        format!("resume with --from-line {next}, or rerun the whole import, which is idempotent")
    } else {
        "rerun the whole import, which is idempotent".to_owned()
    };
    failure
        .with_context(&context)
        .with_details(json!({ "imported": imported.keys, "stopped_at": next }))
        .hint(hint)
}

/// Keys that are put in one transaction. It has an idempotency key and a stamp, so it can be retried on another
/// node. Once it has succeeded, an attempt that arrives late cannot overwrite newer writes.
#[derive(Debug, Default)]
struct Batch {
    records: Vec<Record>,
    /// A transaction cannot put a key twice.
    keys: HashSet<Bytes>,
    bytes: usize,
    /// Whether each of the keys gets its own revision.
    is_split: bool,
    /// The number of keys per transaction, if the cluster's `max_txn_ops` does not allow a whole batch.
    max_keys: Option<usize>,
}

impl Batch {
    fn has_capacity_for(&self, record: &Record) -> bool {
        let bytes = record.key.len() + record.value.len();
        let fits = self.records.len() < BATCH_KEYS && self.bytes + bytes <= BATCH_BYTES;
        self.records.is_empty() || (fits && !self.keys.contains(&record.key))
    }

    fn push(&mut self, record: Record) {
        self.bytes += record.key.len() + record.value.len();
        self.keys.insert(record.key.clone());
        self.records.push(record);
    }

    /// Sends the batch and empties it. A rejected transaction is halved until the cluster accepts it or a
    /// single key remains, so that the keys before that one are imported and its line can be reported.
    async fn send(
        &mut self,
        client: &Client,
        unit: &str,
        imported: &mut ImportProgress,
    ) -> Result<(), Failure> {
        let records = std::mem::take(&mut self.records);
        self.keys.clear();
        self.bytes = 0;

        let mut rest = records.as_slice();
        let mut size = if self.is_split { 1 } else { self.max_keys.unwrap_or(BATCH_KEYS) };
        while let (part @ [.., last], later) = rest.split_at(size.min(rest.len())) {
            match put_all(client, part).await {
                Ok(revision) => {
                    rest = later;
                    imported.revision = Some(revision);
                    imported.line = last.line;
                    imported.keys += part.len() as u64;
                    imported.leased += part.iter().filter(|record| record.ttl.is_some()).count() as u64;
                }
                Err(error @ (Error::Api { .. } | Error::PermissionDenied { .. })) => {
                    if part.len() == 1 {
                        // The lines since the previous key had nothing to import.
                        imported.line = last.line - 1;
                        return Err(at_line(error, unit, last.line).into());
                    }

                    // Retry with half as many keys. A limit on the number of operations applies to later batches too.
                    size = part.len() / 2;
                    if error.code() == ErrorCode::TooManyOperations {
                        self.max_keys = Some(size);
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

/// Puts `records` in one transaction, and returns its revision.
async fn put_all(client: &Client, records: &[Record]) -> Result<i64, Error> {
    // Each transaction gets new leases, so that none expires during a long import.
    let mut leases = HashMap::new();
    let mut puts = Vec::with_capacity(records.len());
    for Record { key, value, ttl, .. } in records {
        if let Some(ttl) = ttl.filter(|ttl| !leases.contains_key(ttl)) {
            leases.insert(ttl, client.lease_grant(Duration::from_secs(ttl)).await?.id);
        }
        let lease = ttl.and_then(|ttl| leases.get(&ttl).copied());
        puts.push(Operation::Put(Put {
            key: key.clone(),
            value: Some(value.clone()),
            lease,
            ..Put::default()
        }));
    }
    let txn = if puts.len() <= KEYS_PER_LIST {
        puts.into_iter().fold(Txn::new(), Txn::then)
    } else {
        let nested = |puts: &[Operation]| Operation::Txn(puts.iter().cloned().fold(Txn::new(), Txn::then));
        puts.chunks(KEYS_PER_LIST).map(nested).fold(Txn::new(), Txn::then)
    };
    Ok(client.txn(&txn).await?.revision)
}

/// Makes an API error name the line of its only operation, which the user knows, instead of its index.
fn at_line(error: Error, unit: &str, line: u64) -> Error {
    let Error::Api { status, code, message, details } = error else { return error };
    let reason = message
        .trim_start_matches("then[0]")
        .trim_start_matches("else[0]")
        .trim_start_matches(['.', ':', ' ']);
    Error::Api { status, code, message: format!("{unit} {line}: {reason}"), details }
}

#[cfg(test)]
mod tests;
