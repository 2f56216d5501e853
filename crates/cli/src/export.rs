//! `export`: all keys and values at one revision, as JSON lines.
//!
//! One page is held at a time. A file is written beside its name and takes it only
//! when everything is in it, so that a file which exists is a whole export. Keys that no node
//! can read, as they are damaged, are left out and told.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Item, ListOptions, Range, Scan};
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::atomic_file::{Unfinished, folder_of, private, remove_abandoned, sync_name};
use crate::failure::{Exit, Failure};
use crate::lock::is_lock_key;
use crate::output::{Io, Object, escape, key_json};

pub(crate) const HELP: &str = help!(
    "  kvorum export --out backup.jsonl
  kvorum export --prefix config/ | gzip > config.jsonl.gz
  kvorum export --endpoints a:21001 | kvorum import --endpoints b:21001 -

One line is one key: {\"key\":\"k\",\"value\":\"v\"}, with \"key_base64\" or \"value_base64\"
where the bytes are not UTF-8. All keys are as they were at one revision. Revisions,
versions and leases are not kept: a key that has a lease is exported, and imported
again it stays until it is deleted. Keys of locks and elections are skipped, because
without their lease they would hold the lock forever.

What no node can read, as it is damaged, is left out and named; the exit code is 4 then."
);

/// Arguments of `export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Only keys that begin with this
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Write into this file instead of standard output
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Export the keys as they were at this revision
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// The figures of an export.
#[derive(Debug, Default)]
struct Exported {
    keys: u64,
    /// How many of them have a lease.
    leased: u64,
    /// Keys of locks and elections, which are skipped.
    locks: u64,
    revision: Option<i64>,
    /// The ranges that could not be read.
    gaps: Vec<Gap>,
    last_key: Option<Bytes>,
}

/// Keys that are left out: those between two others.
#[derive(Debug)]
struct Gap {
    /// The last key before them; `None` if they are the first.
    after: Option<Bytes>,
    /// The next key that can be read; `None` if there is none.
    before: Option<Bytes>,
}

pub(crate) async fn export(args: ExportArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let range = args.prefix.map_or(Range::All, |prefix| Range::Prefix(bytes(prefix)));
    let options = ListOptions { range, revision: args.revision, ..ListOptions::default() };
    let scan = args.client.client()?.scan(options);
    let exported = match &args.out {
        None => to_output(scan, io).await?,
        Some(path) => to_file(scan, path, io).await?,
    };
    let Exported { keys, leased, locks, revision, gaps, .. } = exported;
    let summary =
        format!("exported {} at revision {}", crate::counted(keys, "key"), revision.unwrap_or_default());
    if args.out.is_some() {
        let done = Object::new(json!({ "exported": keys, "leased": leased, "revision": revision }));
        io.done(&summary, &done.some("locks_skipped", (locks > 0).then_some(locks)))?;
    } else if !io.is_json() {
        // The output holds keys alone, so that it can be piped on.
        io.note(&summary);
    }
    if leased > 0 && !io.is_json() {
        io.note(&format!("warning: {leased} of the keys have a lease, which is not exported"));
    }
    if locks > 0 && !io.is_json() {
        io.note(&format!("skipped {} of locks and elections", crate::counted(locks, "key")));
    }
    if gaps.is_empty() { Ok(()) } else { Err(incomplete(&gaps)) }
}

/// Says what is missing in an export that is written otherwise.
fn incomplete(gaps: &[Gap]) -> Failure {
    let named: Vec<_> = gaps.iter().map(ToString::to_string).collect();
    let message = format!("no node can read all keys, and these are left out: {}", named.join("; "));
    let details = gaps.iter().map(|Gap { after, before }| {
        Object::default().some_bytes("after", after.as_ref()).some_bytes("before", before.as_ref())
    });
    let details = json!({ "omitted": details.collect::<Vec<_>>() });
    Failure::new(Exit::ConditionFailed, "storage_corrupt", message).with(details).hint(
        "a backup or an archive may have them: `kvorum undo --archive` puts keys back; single keys between \
         these can be there for `kvorum get`",
    )
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.after.as_deref().map(escape), self.before.as_deref().map(escape)) {
            (None, None) => write!(f, "all keys"),
            (Some(after), None) => write!(f, "all keys after {after}"),
            (None, Some(before)) => write!(f, "all keys before {before}"),
            (Some(after), Some(before)) => write!(f, "those between {after} and {before}"),
        }
    }
}

/// The next page; goes on behind what can't be read.
async fn next_page(scan: &mut Scan, exported: &mut Exported) -> Result<Option<Vec<Item>>, Failure> {
    loop {
        match scan.next_page().await {
            Ok(Some(mut page)) => {
                exported.add(&mut page);
                return Ok(Some(page));
            }
            Ok(None) => return Ok(None),
            Err(error) if scan.skip_damage(&error) => exported.miss(),
            Err(error) => return Err(error.into()),
        }
    }
}

async fn to_output(mut scan: Scan, io: &mut Io<'_>) -> Result<Exported, Failure> {
    let mut exported = Exported::default();
    while let Some(page) = next_page(&mut scan, &mut exported).await? {
        write_lines(io.out, &page)?;
        io.out.flush()?;
    }
    exported.revision = scan.revision();
    Ok(exported)
}

async fn to_file(mut scan: Scan, path: &Path, io: &mut Io<'_>) -> Result<Exported, Failure> {
    let cannot = |error: io::Error| Failure::cannot_write(path, error);
    let unfinished = create_beside(path).map_err(cannot)?;
    let mut out = BufWriter::new(&unfinished.file);
    let mut exported = Exported::default();
    io.stage_on_terminal("exporting");
    while let Some(page) = next_page(&mut scan, &mut exported).await? {
        write_lines(&mut out, &page).map_err(cannot)?;
        io.detail(&crate::counted(exported.keys, "key"));
    }
    io.clear_progress();
    exported.revision = scan.revision();
    let written = out.into_inner().map_err(io::IntoInnerError::into_error).map_err(cannot)?;
    written
        .sync_all()
        .and_then(|()| unfinished.rename(path))
        .and_then(|()| sync_name(path))
        .map_err(cannot)?;
    Ok(exported)
}

/// Creates a file beside `path`, under a name that no other export writes to, and clears what killed ones
/// have left there.
fn create_beside(path: &Path) -> io::Result<Unfinished> {
    if let Some(begin) = path.file_name().and_then(OsStr::to_str) {
        let begin = format!("{begin}.unfinished-");
        remove_abandoned(folder_of(path), |name| name.starts_with(&begin));
    }
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".unfinished-{}", std::process::id()));
    loop {
        match private().create_new(true).open(&name) {
            Ok(file) => {
                // It only tells others that somebody writes here, and some file systems know no locks.
                let _ = file.try_lock();
                return Ok(Unfinished::new(name.into(), file));
            }
            // Ids of processes come again, and containers have the same ones.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => name.push("-"),
            Err(error) => return Err(error),
        }
    }
}

impl Exported {
    /// Counts a page, and removes the keys of locks from it.
    fn add(&mut self, page: &mut Vec<Item>) {
        if let Some(gap) = self.gaps.last_mut().filter(|gap| gap.after == self.last_key) {
            gap.before = gap.before.take().or_else(|| page.first().map(|item| item.key.clone()));
        }
        self.last_key = page.last().map(|item| item.key.clone()).or(self.last_key.take());
        let locks = page.extract_if(.., |item| item.lease.is_some_and(|lease| is_lock_key(&item.key, lease)));
        self.locks += locks.count() as u64;
        self.keys += page.len() as u64;
        self.leased += page.iter().filter(|item| item.lease.is_some()).count() as u64;
    }

    /// Takes note that keys are missing behind the last one.
    fn miss(&mut self) {
        let is_known = self.gaps.last().is_some_and(|gap| gap.after == self.last_key);
        if !is_known {
            self.gaps.push(Gap { after: self.last_key.clone(), before: None });
        }
    }
}

fn write_lines(out: &mut (impl Write + ?Sized), page: &[Item]) -> io::Result<()> {
    for item in page {
        let line = key_json(&item.key).bytes("value", item.value.as_deref().unwrap_or_default());
        writeln!(out, "{}", json!(line))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
