//! `diff`: compares two past states, or a past state and the current one, key by key.

use std::ffi::OsString;

use clap::Args;

use super::render::Printer;
use super::selection::PrefixArg;
use super::state::{State, compare};
use super::{ArchiveArgs, StoredState};
use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::{Io, Object};
use crate::time_spec::{PointInTime, parse_point_in_time};

pub(crate) const HELP: &str = help!(
    "  kvorum diff --since 10m
  kvorum diff config/ --since '2026-12-12 14:03' --until '2026-12-12 14:10'
  kvorum diff --since 1204 --keys-only
  kvorum diff config/mode --since 3d --archive s3://backups/kvorum

REV is a revision, as a plain number. TIME is '2026-12-12 14:03' (UTC, or with an offset such as
+01:00), an age such as 10m, or @ and Unix seconds. Lines starting with - show the earlier state,
lines starting with + the later one. Text of several lines is compared by lines, below its key. A
long single line is shortened to the part around the first difference, and binary values are shown
as their size and a SHA-256 prefix. The exit code is 0 whether or not the states differ.

The cluster keeps 24 hours of history by default. With --archive, both states are read from a
backup, an etcd snapshot or an archive, and no running node is needed."
);

/// Arguments of `diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// The key or prefix to compare [default: all keys]
    key: Option<OsString>,
    #[command(flatten)]
    prefix: PrefixArg,
    /// The earlier state
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time)]
    since: PointInTime,
    /// The later state [default: now, or the latest in the archive]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time)]
    until: Option<PointInTime>,
    /// Omit values, and also list keys that were rewritten with the same value
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The two states, if they are read from an archive.
    #[arg(skip)]
    stored: Option<(StoredState, StoredState)>,
}

impl DiffArgs {
    /// Returns whether the command connects to the cluster.
    pub(crate) fn needs_cluster(&self) -> bool {
        self.archive.archive.is_none()
    }

    pub(super) fn open_stored<E>(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<PointInTime>) -> Result<StoredState, E>,
    ) -> Result<(), E> {
        if !self.needs_cluster() {
            self.stored = Some((open(&self.archive, Some(self.since))?, open(&self.archive, self.until)?));
        }
        Ok(())
    }
}

pub(crate) async fn diff(args: DiffArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let keys = args.prefix.select(args.key.unwrap_or_default());
    let (from, to) = if let Some((from, to)) = args.stored {
        (State::Stored(from), State::Stored(to))
    } else {
        let client = args.client.client()?;
        // Pin the later state first, so that the diff excludes writes made while the command runs.
        let to = match args.until {
            Some(point) => State::at(&client, point).await?,
            None => State::now(&client, &keys).await?,
        };
        (State::at(&client, args.since).await?, to)
    };

    let mut printer = Printer::new(args.keys_only);
    // Fail on an unreadable state before printing anything.
    let mut comparison = compare(&from, &to, &keys, args.keys_only).await?;
    Printer::begin(io, &from, &to)?;
    while let Some(found) = comparison.next().await? {
        printer.print(io, &found)?;
    }
    printer.end(io, Object::default())?;

    if !io.is_json() {
        io.out.flush()?;
        // The summary goes to stderr, so that piped output contains only the differences.
        io.notice(&printer.summary());
        if printer.count() == 0
            && let Some(hint) = keys.hint()
        {
            io.notice(hint);
        }
    }
    Ok(())
}
