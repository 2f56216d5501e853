//! `export`: writes all keys and values at one revision as JSON lines, or with `--dir` as files.
//!
//! Only one page, and the TTLs of the leases, are in memory. A file is written under a temporary name and renamed when complete,
//! so a file that exists is a complete export. Keys that are corrupt on all nodes are omitted and reported.

mod directory;
mod directory_plan;
mod directory_writer;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::OsString;
use std::fmt;
use std::fs;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, ErrorCode, Item, ListOptions, Range, Scan};
use kvorum_json::{Field, Fields};
use serde_json::json;

use self::directory::DirectoryExport;
use crate::args::{ClientArgs, help};
use crate::atomic_file::{PRIVATE, Replacement, resolve};
use crate::failure::{Exit, Failure};
use crate::lock::is_lock_key;
use crate::output::{Io, OUTPUT_BUFFER_BYTES, Object, escape};
use crate::prefix::{self, PrefixOption};
use crate::signals::StopSignals;

pub(crate) const HELP: &str = help!(
    "  kvorum export --out backup.jsonl
  kvorum export --prefix config/ | gzip > config.jsonl.gz
  kvorum export --endpoints a:21001 | kvorum import --endpoints b:21001 -
  kvorum export --prefix prod/billing/ --dir ./billing --prune

Each line is one key: {\"key\":\"k\",\"value\":\"v\"}, with \"key_base64\" or \"value_base64\"
for bytes that are not UTF-8. All keys are read at the same revision. Revisions,
versions, history, users, roles and quotas are not exported; `kvorum backup` has them. A key
with a lease has its TTL in \"ttl\", and expires that many seconds after it is imported. Keys
of locks and elections, and those whose lease has ended, are skipped.

Keys that are corrupt on all nodes are omitted and reported; the exit code is then 4.

With --dir, each key becomes a file whose path is the rest of the key after the prefix, as
`kvorum apply` reads it. Keys with a lease are skipped. Only files that differ are replaced, each
atomically and with its old mode; new ones are readable only by you. Symbolic links in it are not
followed. If a key is unreadable or cannot be a file, such as a/../b, a/, .git/config, or a beside
a/b, no file is changed. --prune also replaces links and directories that are in a file's way. It
keeps .git and names that start with two dots, and fails if there are no keys."
);

/// Arguments of `export`.
#[derive(Debug, Args)]
#[command(mut_arg(prefix::OPTION, |option| option.hide(false)))]
pub struct ExportArgs {
    /// With --prefix: export only the keys that start with this
    #[arg(value_name = "KEY", requires = prefix::OPTION)]
    prefix: Option<OsString>,
    #[command(flatten)]
    prefix_option: PrefixOption,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Write one file for each key into this directory
    #[arg(long, value_name = "DIR", conflicts_with = "out")]
    dir: Option<PathBuf>,
    /// With --dir: delete the files that belong to no key
    #[arg(long, requires = "dir", conflicts_with = "out")]
    prune: bool,
    /// Export the keys as they were at this revision
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Statistics of an export.
#[derive(Debug, Default)]
struct ExportStats {
    keys: u64,
    /// Number of exported keys that have a lease.
    leased: u64,
    /// Number of skipped lock and election keys.
    locks: u64,
    /// Number of keys that were skipped because their lease has ended.
    expired: u64,
    /// The TTL in seconds of each lease seen so far, or `None` if it has ended.
    ttls: HashMap<i64, Option<i64>>,
    revision: Option<i64>,
    /// The ranges that could not be read.
    gaps: Vec<Gap>,
    last_key: Option<Bytes>,
}

/// A range of unreadable keys, identified by its readable neighbors.
#[derive(Debug)]
struct Gap {
    /// The last key before the gap; `None` if the gap is at the start.
    after: Option<Bytes>,
    /// The first key after the gap; `None` if there is none.
    before: Option<Bytes>,
}

pub(crate) async fn export(args: ExportArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let prefix = args.prefix_option.or_argument(args.prefix)?;
    let client = args.client.client()?;
    if let Some(dir) = &args.dir {
        let prefix = prefix.unwrap_or_default();
        let export = DirectoryExport { prefix, revision: args.revision, dir, prune: args.prune };
        return export.run(&client, io).await;
    }

    let range = prefix.map_or(Range::All, Range::Prefix);
    let options = ListOptions { range, revision: args.revision, ..ListOptions::default() };
    let scan = client.scan(options);

    // The summary must not end up among the keys.
    let out = args.out.filter(|path| !is_standard_output(path));
    let exported = match &out {
        None => to_output(&client, scan, io).await?,
        // A stream leaves nothing to clean up, and can block, so signals keep their default action.
        Some(path) if matches!(resolve(path), Ok(None)) => {
            to_file(&client, scan, path, io).await.inspect_err(|_| io.clear_progress())?
        }
        Some(path) => {
            let mut stop = StopSignals::new()?;
            // Dropping the export removes its temporary file.
            let exported = tokio::select! {
                exported = to_file(&client, scan, path, io) => exported,
                _ = stop.next() => Err(Failure::failed("interrupted", "interrupted; no file was written")),
            };
            exported.inspect_err(|_| io.clear_progress())?
        }
    };

    let ExportStats { keys, leased, locks, expired, revision, gaps, .. } = exported;
    let summary = format!(
        "exported {} at revision {}",
        kvorum_units::pluralize(keys, "key"),
        revision.unwrap_or_default()
    );
    if out.is_some() {
        let done = Object::new(json!({ "exported": keys, "leased": leased, "revision": revision }));
        let done = done.some("expired_skipped", (expired > 0).then_some(expired));
        io.done(&summary, &done.some("locks_skipped", (locks > 0).then_some(locks)))?;
    } else if !io.is_json() {
        // Stdout carries only keys, so that it can be piped.
        io.notice(&summary);
    }

    // Only the summary of an export to a file has these counts as JSON.
    let is_reported = out.is_some() && io.is_json();
    if leased > 0 && !is_reported {
        io.notice(&format!(
            "{} had a lease, and will expire after an import",
            kvorum_units::pluralize(leased, "key")
        ));
    }
    if expired > 0 && !is_reported {
        io.notice(&format!("skipped {} whose lease has ended", kvorum_units::pluralize(expired, "key")));
    }
    if locks > 0 && !is_reported {
        io.notice(&format!("skipped {} of locks and elections", kvorum_units::pluralize(locks, "key")));
    }
    if gaps.is_empty() { Ok(()) } else { Err(incomplete(&gaps)) }
}

/// Returns whether `path` is the file that standard output is open on, as `/dev/stdout` is.
fn is_standard_output(path: &Path) -> bool {
    let inode = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
    inode(path).is_some_and(|file| Some(file) == inode(Path::new("/dev/stdout")))
}

/// Returns the error that lists the ranges missing from an otherwise complete export.
fn incomplete(gaps: &[Gap]) -> Failure {
    let named: Vec<_> = gaps.iter().map(ToString::to_string).collect();
    let message = format!("some keys are unreadable on all nodes and were omitted: {}", named.join("; "));
    let details = gaps.iter().map(|Gap { after, before }| {
        Object::default().some_bytes("after", after.as_ref()).some_bytes("before", before.as_ref())
    });
    let details = json!({ "omitted": details.collect::<Vec<_>>() });
    Failure::new(Exit::ConditionFailed, ErrorCode::StorageCorrupt, message).with_details(details).hint(
        "a backup or an archive may have them: `kvorum undo --archive` restores keys; individual keys in \
         these ranges may still be readable with `kvorum get`",
    )
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.after.as_deref().map(escape), self.before.as_deref().map(escape)) {
            (None, None) => write!(f, "all keys"),
            (Some(after), None) => write!(f, "all keys after {after}"),
            (None, Some(before)) => write!(f, "all keys before {before}"),
            (Some(after), Some(before)) => write!(f, "keys between {after} and {before}"),
        }
    }
}

/// Returns the next page, skipping corrupt ranges.
async fn next_page(
    client: &Client,
    scan: &mut Scan,
    exported: &mut ExportStats,
) -> Result<Option<Vec<Item>>, Failure> {
    loop {
        match scan.next_page().await {
            Ok(Some(mut page)) => {
                exported.add(client, &mut page).await?;
                return Ok(Some(page));
            }
            Ok(None) => return Ok(None),
            Err(error) if scan.skip_corrupt(&error) => exported.record_gap(),
            Err(error) => return Err(error.into()),
        }
    }
}

async fn to_output(client: &Client, mut scan: Scan, io: &mut Io<'_>) -> Result<ExportStats, Failure> {
    let mut exported = ExportStats::default();
    while let Some(page) = next_page(client, &mut scan, &mut exported).await? {
        write_lines(io.out, &page, &exported)?;
        io.out.flush()?;
    }
    exported.revision = scan.revision();
    Ok(exported)
}

async fn to_file(
    client: &Client,
    mut scan: Scan,
    path: &Path,
    io: &mut Io<'_>,
) -> Result<ExportStats, Failure> {
    let write_error = |error: io::Error| Failure::cannot_write(path, error);
    let replacement = Replacement::open(path, PRIVATE).map_err(write_error)?;
    let mut out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, replacement.file());
    let mut exported = ExportStats::default();
    io.stage_on_terminal("exporting");
    while let Some(page) = next_page(client, &mut scan, &mut exported).await? {
        write_lines(&mut out, &page, &exported).map_err(write_error)?;
        io.detail(&kvorum_units::pluralize(exported.keys, "key"));
    }
    io.clear_progress();
    exported.revision = scan.revision();
    out.into_inner().map_err(io::IntoInnerError::into_error).map_err(write_error)?;
    replacement.commit().map_err(write_error)?;
    Ok(exported)
}

impl ExportStats {
    /// Counts the keys of a page, looks up their leases, and removes the keys that are skipped.
    async fn add(&mut self, client: &Client, page: &mut Vec<Item>) -> Result<(), Failure> {
        if let Some(gap) = self.gaps.last_mut().filter(|gap| gap.after == self.last_key) {
            gap.before = gap.before.take().or_else(|| page.first().map(|item| item.key.clone()));
        }
        self.last_key = page.last().map(|item| item.key.clone()).or(self.last_key.take());
        let locks = page.extract_if(.., |item| item.lease.is_some_and(|lease| is_lock_key(&item.key, lease)));
        self.locks += locks.count() as u64;
        for lease in page.iter().filter_map(|item| item.lease) {
            if let Entry::Vacant(unknown) = self.ttls.entry(lease) {
                unknown.insert(match client.lease_time_to_live(lease, false).await {
                    Ok(status) => Some(status.granted_ttl),
                    Err(error) if error.code() == ErrorCode::LeaseNotFound => None,
                    Err(error) => return Err(error.into()),
                });
            }
        }
        let expired = page.extract_if(.., |item| item.lease.is_some() && self.ttl(item).is_none()).count();
        self.expired += expired as u64;
        self.keys += page.len() as u64;
        self.leased += page.iter().filter(|item| item.lease.is_some()).count() as u64;
        Ok(())
    }

    /// Returns the TTL of the key's lease, if it has one that has not ended.
    fn ttl(&self, item: &Item) -> Option<i64> {
        *self.ttls.get(&item.lease?)?
    }

    /// Records a gap after the last key.
    fn record_gap(&mut self) {
        let is_known = self.gaps.last().is_some_and(|gap| gap.after == self.last_key);
        if !is_known {
            self.gaps.push(Gap { after: self.last_key.clone(), before: None });
        }
    }
}

fn write_lines(out: &mut (impl Write + ?Sized), page: &[Item], exported: &ExportStats) -> io::Result<()> {
    for item in page {
        let line = Fields(vec![
            ("key", Field::Bytes(Some(item.key.clone()))),
            ("ttl", Field::Number(exported.ttl(item))),
            ("value", Field::Bytes(Some(item.value.clone().unwrap_or_default()))),
        ]);
        out.write_all(&line.to_vec())?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
