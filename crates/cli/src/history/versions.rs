//! `history`: lists the versions of a key, or the changes under a prefix, newest first.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, ErrorCode, History, HistoryOptions, KeyVersion};

use super::line_diff::LineDiff;
use super::render::render_value;
use super::selection::PrefixArg;
use super::state::{State, storage_failure};
use super::{ArchiveArgs, StoredState, authors, changes};
use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, item_object, key_json, or_dash};
use crate::time_spec::{PointInTime, format_time, parse_point_in_time};

/// Versions requested per page; below the limit of any node.
const PAGE_LIMIT: u64 = 100;

pub(crate) const HELP: &str = help!(
    "  kvorum history config/mode
  kvorum history config/mode --limit 100 -o json
  kvorum history config/ --since 10m      the revisions that changed keys under a prefix
  kvorum history config/mode --archive /backup/kvorum-1204-20261212T140307Z.backup
  kvorum history config/mode --archive s3://backups/kvorum --until 3d

Deletions are listed as versions too. The cluster keeps 24 hours of history by default; older
versions are in an archive or in backups. Each state in an archive has the history that the cluster
had at that time: use --until to select an earlier state. Times, where recorded, show when the
responding node or the archive received the revision. BY is the user, if authentication was enabled.
The times from before a restore are only in the archive. Changes to a text of several lines follow
the list, as a diff by lines."
);

/// Arguments of `history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// The key or prefix
    key: OsString,
    #[command(flatten)]
    prefix: PrefixArg,
    /// Stop after this many versions
    #[arg(long, value_name = "N", default_value_t = changes::DEFAULT_LIMIT, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    #[command(flatten)]
    archive: ArchiveArgs,
    /// List only changes after this revision or time, written as for `diff`
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time, conflicts_with = "archive")]
    since: Option<PointInTime>,
    /// List only changes up to this revision or time [default: the latest]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time)]
    until: Option<PointInTime>,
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
            self.stored = Some(open(&self.archive, self.until)?);
        }
        Ok(())
    }
}

pub(crate) async fn history(args: HistoryArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let keys = args.prefix.select(args.key);
    let key = keys.key.clone();
    let (history, preceding) = match &args.stored {
        Some(_) if keys.is_prefix => {
            return Err(Failure::usage("the history in an archive can be listed only for one key")
                .hint("`kvorum diff` compares the keys under a prefix"));
        }
        Some(past) => {
            let read = |before, limit| {
                past.0.versions(&key, before, limit).map_err(|message| storage_failure(&message))
            };
            let history = read(None, args.limit)?;
            let preceding = match needs_preceding(&history, io) {
                Some(oldest) => read(Some(oldest), 1)?.versions.pop(),
                None => None,
            };
            (history, preceding)
        }
        None => {
            let client = args.client.client()?;
            let (after, before) = resolve_interval(&client, args.since, args.until).await?;
            if keys.is_prefix {
                return changes::list(&client, &keys, (after, before), args.limit, io).await.map(drop);
            }

            // The request has no lower bound, so drop the versions up to `after` here.
            let mut history = read_from_cluster(&client, &key, before, args.limit).await?;
            history.more &= history.versions.last().map(|it| it.revision) > after;
            history.versions.retain(|it| Some(it.revision) > after);
            let preceding = match needs_preceding(&history, io) {
                Some(oldest) => read_from_cluster(&client, &key, Some(oldest), 1).await?.versions.pop(),
                None => None,
            };
            (history, preceding)
        }
    };

    // With `--since`, an empty list only means that the key has not changed since.
    if history.versions.is_empty() && args.since.is_none() {
        let name = escape(&key);
        let message =
            format!("no history for key \"{name}\": it never existed, or its history has been compacted");
        let hint = if args.stored.is_some() {
            "a restore or a recovery starts a new history; for the one before it, pass an earlier time as --until".to_owned()
        } else {
            keys.extend_hint("an archive or a backup may have older history: see --archive and --until")
        };
        return Err(Failure::new(Exit::NotFound, ErrorCode::NotFound, message).hint(hint));
    }

    if io.is_json() {
        return io.json(&json(&key, &history));
    }
    print_versions(&history, preceding.as_ref(), args.since.is_some(), io)
}

/// Returns the oldest listed revision, if its diff by lines needs the version that precedes it.
fn needs_preceding(history: &History, io: &Io<'_>) -> Option<i64> {
    let oldest = history.versions.last()?;
    let is_multiline = line_diff(oldest, Some(b"".as_slice())).is_some();
    (is_multiline && !is_creation(oldest) && !io.is_json()).then_some(oldest.revision)
}

/// Resolves `--since` and `--until` to exclusive bounds on the revision.
async fn resolve_interval(
    client: &Client,
    since: Option<PointInTime>,
    until: Option<PointInTime>,
) -> Result<(Option<i64>, Option<i64>), Failure> {
    let after = match revision_at(client, since).await {
        // The history starts after that time, so all of it is wanted.
        Err(failure) if matches!(failure.exit(), Exit::NotFound) => None,
        after => after?,
    };
    let before = revision_at(client, until).await?.map(|it| it.saturating_add(1));
    if before.is_some() && before <= after {
        return Err(Failure::usage("--until is earlier than --since").hint("swap them"));
    }
    Ok((after, before))
}

async fn revision_at(client: &Client, point: Option<PointInTime>) -> Result<Option<i64>, Failure> {
    let Some(point) = point else { return Ok(None) };
    Ok(Some(State::at(client, point).await?.revision()))
}

/// Prints the versions as a table, then their diffs by lines, and says where to find earlier ones. `preceding` is
/// the version before the oldest one, if known.
fn print_versions(
    history: &History,
    preceding: Option<&KeyVersion>,
    has_since: bool,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let is_complete = history.versions.last().is_some_and(is_creation);
    let preceding = if is_complete { Some(Bytes::new()) } else { preceding.map(value) };
    let older: Vec<_> = history.versions.iter().skip(1).map(value).map(Some).chain([preceding]).collect();
    let rows = history.versions.iter().zip(&older).map(|(version, older)| row(version, older.as_deref()));
    io.rows(&["REVISION", "TIME", "BY", "CHANGE", "VALUE"], rows)?;

    for (version, older) in history.versions.iter().zip(&older) {
        if let Some(lines) = line_diff(version, older.as_deref()) {
            io.lines(&format!("\nrevision {}:", version.revision))?;
            lines.print(io)?;
        }
    }

    // A key is created with version 1, so a higher version in the oldest row means that earlier ones are missing.
    let oldest = history.versions.last().and_then(|oldest| oldest.item.as_ref());
    let is_truncated = oldest.is_some_and(|item| item.version > 1);
    let notice = if history.more {
        "there are earlier versions: see --limit"
    } else if is_truncated && !has_since {
        "earlier versions have been compacted; an archive or a backup may have them: see --archive and --until"
    } else {
        return Ok(());
    };
    io.out.flush()?;
    io.notice(notice);
    Ok(())
}

async fn read_from_cluster(
    client: &Client,
    key: &Bytes,
    before: Option<i64>,
    limit: u64,
) -> Result<History, Failure> {
    let page = |before, remaining: u64| HistoryOptions {
        before,
        limit: Some(remaining.min(PAGE_LIMIT)),
        ..HistoryOptions::default()
    };
    let mut all = client.history(key, page(before, limit)).await?;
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

fn is_creation(version: &KeyVersion) -> bool {
    version.item.as_ref().is_some_and(|item| item.version == 1)
}

fn value(version: &KeyVersion) -> Bytes {
    version.item.as_ref().and_then(|item| item.value.clone()).unwrap_or_default()
}

/// Returns the diff by lines from the `older` value to the one that `version` has put, if there is one.
fn line_diff<'a>(version: &'a KeyVersion, older: Option<&'a [u8]>) -> Option<LineDiff<'a>> {
    LineDiff::new(older?, version.item.as_ref()?.value.as_deref().unwrap_or_default())
}

/// Formats a version as a table row. `older` is the previous version's value, if known.
fn row(version: &KeyVersion, older: Option<&[u8]>) -> Vec<String> {
    let change = match &version.item {
        None => "deleted".to_owned(),
        Some(item) if item.version == 1 => "created".to_owned(),
        Some(item) => format!("version {}", item.version),
    };
    let rendered = match line_diff(version, older) {
        Some(lines) => lines.label(),
        None => render_value(&value(version), older.unwrap_or_default()),
    };
    vec![
        version.revision.to_string(),
        or_dash(version.time_ms.map(format_time)),
        or_dash(version.author.as_ref().map(authors::name)),
        change,
        rendered,
    ]
}

fn json(key: &Bytes, history: &History) -> Object {
    let versions = history.versions.iter().map(|KeyVersion { revision, item, time_ms, author, .. }| {
        let kind = if item.is_some() { "put" } else { "delete" };
        let item = item.as_ref().map_or_default(item_object).without(&["key", "mod_revision"]);
        item.with("type", kind).with("revision", revision).with("time_ms", time_ms).with("author", author)
    });
    key_json(key)
        .with("revision", history.revision)
        .with("compacted_revision", history.compacted_revision)
        .with("versions", versions.collect::<Vec<_>>())
        .with("more", history.more)
}
