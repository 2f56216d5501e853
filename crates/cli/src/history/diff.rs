//! `diff`: two states of the past, or one and the present, key by key.

use std::ffi::OsString;

use clap::Args;

use super::compare::Comparison;
use super::render::Printer;
use super::state::State;
use super::{ArchiveArgs, Stored};
use crate::args::{ClientArgs, bytes, help};
use crate::failure::Failure;
use crate::output::{Io, Object};
use crate::time_spec::{Moment, parse_point};

pub(crate) const HELP: &str = help!(
    "  kvorum diff --from '10m ago'
  kvorum diff --from '2026-12-12 14:03' --to '2026-12-12 14:10' --prefix config/
  kvorum diff --from 1204 --keys-only
  kvorum diff --from '3d ago' --archive s3://backups/kvorum

A REV|TIME is a revision, as a plain number, or a time: '2026-12-12 14:03' (UTC, or with an offset
such as +01:00), '10m ago', or @ and seconds of Unix time. Lines with - are of the earlier state,
lines with + of the later one. Of a long text the part around the first difference is shown, and
what is no text by its size and the begin of its SHA-256. The exit code is 0 whether anything
differs or not.

The cluster's own past reaches back for 24 hours, unless it is configured otherwise. With --archive
both states are of a backup, a snapshot of etcd or an archive, and no node is needed."
);

/// Arguments of `diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// The earlier state
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    from: Moment,
    /// The later state [default: now, or the last one in the archive]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point)]
    to: Option<Moment>,
    /// Only keys that begin with this
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Leave the values out, and name keys that were written but hold the same again, too
    #[arg(long)]
    keys_only: bool,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The two states, if they are stored ones.
    #[arg(skip)]
    stored: Option<(Stored, Stored)>,
}

impl DiffArgs {
    /// Whether it speaks to the cluster.
    pub(crate) fn asks_nodes(&self) -> bool {
        self.archive.archive.is_none()
    }

    pub(super) fn open_stored<E>(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<Moment>) -> Result<Stored, E>,
    ) -> Result<(), E> {
        if !self.asks_nodes() {
            self.stored = Some((open(&self.archive, Some(self.from))?, open(&self.archive, self.to)?));
        }
        Ok(())
    }
}

pub(crate) async fn diff(args: DiffArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let prefix = args.prefix.map(bytes).unwrap_or_default();
    let (from, to) = if let Some((from, to)) = args.stored {
        (State::Stored(from), State::Stored(to))
    } else {
        let client = args.client.client()?;
        // The later one first, so that nothing that is written meanwhile is between them.
        let to = match args.to {
            Some(moment) => State::seen_at(&client, moment).await?,
            None => State::now(&client, &prefix).await?,
        };
        (State::seen_at(&client, args.from).await?, to)
    };
    let mut printer = Printer::new(args.keys_only);
    // A state that can't be read fails before anything is printed.
    let mut comparison = Comparison::open(&from, &to, &prefix, args.keys_only).await?;
    Printer::begin(io, &from, &to)?;
    while let Some(found) = comparison.next().await? {
        printer.print(io, &found)?;
    }
    printer.end(io, Object::default())?;
    if !io.is_json() {
        io.out.flush()?;
        // The output holds differences alone, so that it can be piped on.
        io.note(&printer.summary());
    }
    Ok(())
}
