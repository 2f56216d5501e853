//! `history`: the versions of a key, the newest first.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{History, HistoryOptions, KeyVersion};

use super::render::shown_value;
use super::state::stored;
use super::{ArchiveArgs, Stored};
use crate::args::{ClientArgs, bytes, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, item_json, key_json, or_dash};
use crate::time_spec::{Moment, parse_point, written_time};

/// Versions that are asked for at once, fewer than any node refuses.
const AT_ONCE: u64 = 100;

pub(crate) const HELP: &str = help!(
    "  kvorum history config/mode
  kvorum history config/mode --limit 100 -o json
  kvorum get config/mode --revision 1204 | kvorum put config/mode -      one of them back
  kvorum history config/mode --archive /backup/kvorum-1204-20261212T140307Z.backup
  kvorum history config/mode --archive s3://backups/kvorum --at '3d ago'

Deletions are versions, too. The cluster's own past reaches back for 24 hours, unless it is
configured otherwise; what is older is in an archive or in backups. Each state in an archive has
as much of the past as the cluster had then: --at goes to an earlier one. Times are those at which
the node that answers, or the archive, had the revision, as far as they are noted."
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
    /// Read the archive as it was at this moment: a revision, or a time as of `diff` [default: the last one]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point, requires = "archive")]
    at: Option<Moment>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The state whose past is read, if it is a stored one.
    #[arg(skip)]
    stored: Option<Stored>,
}

impl HistoryArgs {
    /// Whether it speaks to the cluster.
    pub(crate) fn asks_nodes(&self) -> bool {
        self.archive.archive.is_none()
    }

    pub(super) fn open_stored<E>(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<Moment>) -> Result<Stored, E>,
    ) -> Result<(), E> {
        if !self.asks_nodes() {
            self.stored = Some(open(&self.archive, self.at)?);
        }
        Ok(())
    }
}

pub(crate) async fn history(args: HistoryArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let key = bytes(args.key);
    let mut history = match &args.stored {
        Some(past) => past.0.versions(&key, None, args.limit).map_err(|message| stored(&message))?,
        None => of_cluster(&args.client, &key, args.limit).await?,
    };
    if history.versions.is_empty() {
        let name = escape(&key);
        let message = format!("nothing is known of key \"{name}\": it was never there, or that is given up");
        return Err(Failure::new(Exit::NotFound, "not_found", message)
            .hint("an archive or a backup may reach back further: see --archive and --at"));
    }
    if io.is_json() {
        return io.json(&json(&key, &history));
    }
    let older = history.versions.iter().skip(1).map(value).chain([Bytes::new()]).collect::<Vec<_>>();
    let rows = history.versions.iter().zip(&older).map(|(version, older)| row(version, older));
    io.rows(&["REVISION", "TIME", "CHANGE", "VALUE"], rows)?;
    let first = history.versions.pop();
    let is_cut = first.and_then(|first| first.item).is_some_and(|item| item.version > 1);
    let note = if history.more {
        Some("there are earlier versions: see --limit")
    } else if is_cut {
        Some("earlier versions are given up; an archive or a backup may have them: see --archive and --at")
    } else {
        None
    };
    if let Some(note) = note {
        io.out.flush()?;
        io.note(note);
    }
    Ok(())
}

async fn of_cluster(client: &ClientArgs, key: &Bytes, limit: u64) -> Result<History, Failure> {
    let client = client.client()?;
    let page = |before, left: u64| HistoryOptions {
        before,
        limit: Some(left.min(AT_ONCE)),
        ..HistoryOptions::default()
    };
    let mut all = client.history(key, page(None, limit)).await?;
    while all.more
        && let Some(left) = limit.checked_sub(all.versions.len() as u64).filter(|left| *left > 0)
        && let Some(last) = all.versions.last()
    {
        let next = client.history(key, page(Some(last.revision), left)).await?;
        all.more = next.more && !next.versions.is_empty();
        all.versions.extend(next.versions);
    }
    Ok(all)
}

fn value(version: &KeyVersion) -> Bytes {
    version.item.as_ref().and_then(|item| item.value.clone()).unwrap_or_default()
}

/// A version, with the value of the one before it.
fn row(version: &KeyVersion, older: &Bytes) -> Vec<String> {
    let change = match &version.item {
        None => "deleted".to_owned(),
        Some(item) if item.version == 1 => "created".to_owned(),
        Some(item) => format!("version {}", item.version),
    };
    let shown = version.item.as_ref().map(|_| shown_value(&value(version), older));
    vec![
        version.revision.to_string(),
        or_dash(version.time_ms.map(written_time)),
        change,
        shown.unwrap_or_default(),
    ]
}

fn json(key: &Bytes, history: &History) -> Object {
    let versions = history.versions.iter().map(|KeyVersion { revision, item, time_ms }| {
        let kind = if item.is_some() { "put" } else { "delete" };
        let item = item.as_ref().map(item_json).unwrap_or_default().without(&["key", "mod_revision"]);
        item.with("type", kind).with("revision", revision).with("time_ms", time_ms)
    });
    key_json(key)
        .with("revision", history.revision)
        .with("compacted_revision", history.compacted_revision)
        .with("versions", versions.collect::<Vec<_>>())
        .with("more", history.more)
}
