//! `history`: lists the versions of a key, newest first.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{History, HistoryOptions, KeyVersion};

use super::render::render_value;
use super::state::storage_failure;
use super::{ArchiveArgs, StoredState, authors};
use crate::args::{ClientArgs, bytes, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, item_json, key_json, or_dash};
use crate::time_spec::{PointInTime, format_time, parse_point_in_time};

/// Versions requested per page; below the limit of any node.
const PAGE_LIMIT: u64 = 100;

pub(crate) const HELP: &str = help!(
    "  kvorum history config/mode
  kvorum history config/mode --limit 100 -o json
  kvorum get config/mode --revision 1204 | kvorum put config/mode -      restore one version
  kvorum history config/mode --archive /backup/kvorum-1204-20261212T140307Z.backup
  kvorum history config/mode --archive s3://backups/kvorum --at '3d ago'

Deletions are listed as versions too. The cluster keeps 24 hours of history by default; older
versions are in an archive or in backups. Each state in an archive has the history that the cluster
had at that time: use --at to select an earlier state. Times, where recorded, show when the
responding node or the archive received the revision. BY is the user, if authentication was enabled."
);

/// Arguments of `history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// The key
    key: OsString,
    /// Stop after this many versions
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    #[command(flatten)]
    archive: ArchiveArgs,
    /// Read the archive as of this revision or time, written as for `diff` [default: the latest]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time, requires = "archive")]
    at: Option<PointInTime>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The state to read, if it comes from an archive.
    #[arg(skip)]
    stored: Option<StoredState>,
}

impl HistoryArgs {
    /// Returns whether the command connects to the cluster.
    pub(crate) fn needs_cluster(&self) -> bool {
        self.archive.archive.is_none()
    }

    pub(super) fn open_stored<E>(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<PointInTime>) -> Result<StoredState, E>,
    ) -> Result<(), E> {
        if !self.needs_cluster() {
            self.stored = Some(open(&self.archive, self.at)?);
        }
        Ok(())
    }
}

pub(crate) async fn history(args: HistoryArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let key = bytes(args.key);
    let mut history = match &args.stored {
        Some(past) => past.0.versions(&key, None, args.limit).map_err(|message| storage_failure(&message))?,
        None => read_from_cluster(&args.client, &key, args.limit).await?,
    };
    if history.versions.is_empty() {
        let name = escape(&key);
        let message =
            format!("no history for key \"{name}\": it never existed, or its history has been compacted");
        let hint = if key.ends_with(b"/") {
            "`kvorum diff --prefix` shows the changes under a prefix"
        } else if args.stored.is_some() {
            "a restore or a recovery starts a new history; for the one before it, pass an earlier time as --at"
        } else {
            "an archive or a backup may have older history: see --archive and --at"
        };
        return Err(Failure::new(Exit::NotFound, "not_found", message).hint(hint));
    }
    if io.is_json() {
        return io.json(&json(&key, &history));
    }
    let older = history.versions.iter().skip(1).map(value).chain([Bytes::new()]).collect::<Vec<_>>();
    let rows = history.versions.iter().zip(&older).map(|(version, older)| row(version, older));
    io.rows(&["REVISION", "TIME", "BY", "CHANGE", "VALUE"], rows)?;
    let first = history.versions.pop();
    let is_truncated = first.and_then(|first| first.item).is_some_and(|item| item.version > 1);
    let notice = if history.more {
        Some("there are earlier versions: see --limit")
    } else if is_truncated {
        Some(
            "earlier versions have been compacted; an archive or a backup may have them: see --archive and --at",
        )
    } else {
        None
    };
    if let Some(notice) = notice {
        io.out.flush()?;
        io.notice(notice);
    }
    Ok(())
}

async fn read_from_cluster(client: &ClientArgs, key: &Bytes, limit: u64) -> Result<History, Failure> {
    let client = client.client()?;
    let page = |before, remaining: u64| HistoryOptions {
        before,
        limit: Some(remaining.min(PAGE_LIMIT)),
        ..HistoryOptions::default()
    };
    let mut all = client.history(key, page(None, limit)).await?;
    while all.more
        && let Some(remaining) =
            limit.checked_sub(all.versions.len() as u64).filter(|remaining| *remaining > 0)
        && let Some(last) = all.versions.last()
    {
        let next = client.history(key, page(Some(last.revision), remaining)).await?;
        all.more = next.more && !next.versions.is_empty();
        all.versions.extend(next.versions);
    }
    Ok(all)
}

fn value(version: &KeyVersion) -> Bytes {
    version.item.as_ref().and_then(|item| item.value.clone()).unwrap_or_default()
}

/// Formats a version as a table row. `older` is the previous version's value.
fn row(version: &KeyVersion, older: &Bytes) -> Vec<String> {
    let change = match &version.item {
        None => "deleted".to_owned(),
        Some(item) if item.version == 1 => "created".to_owned(),
        Some(item) => format!("version {}", item.version),
    };
    let rendered = version.item.as_ref().map(|_| render_value(&value(version), older));
    vec![
        version.revision.to_string(),
        or_dash(version.time_ms.map(format_time)),
        or_dash(version.author.as_ref().map(authors::name)),
        change,
        rendered.unwrap_or_default(),
    ]
}

fn json(key: &Bytes, history: &History) -> Object {
    let versions = history.versions.iter().map(|KeyVersion { revision, item, time_ms, author }| {
        let kind = if item.is_some() { "put" } else { "delete" };
        let item = item.as_ref().map(item_json).unwrap_or_default().without(&["key", "mod_revision"]);
        item.with("type", kind).with("revision", revision).with("time_ms", time_ms).with("author", author)
    });
    key_json(key)
        .with("revision", history.revision)
        .with("compacted_revision", history.compacted_revision)
        .with("versions", versions.collect::<Vec<_>>())
        .with("more", history.more)
}
