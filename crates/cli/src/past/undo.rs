//! `undo`: keys put back into the running cluster as they were.
//!
//! The keys are compared at fixed revisions, once to show what differs and once more to write it, so that
//! nothing has to be held and exactly what was shown is written. Keys that are back do not differ any more:
//! a run that was broken off is repeated as it was, and goes on with the rest.

use std::cell::RefCell;
use std::ffi::OsString;

use clap::Args;
use futures_util::FutureExt as _;
use kvorum_archive::Target;
use serde_json::json;

use super::choice::{Choice, Named, Wish};
use super::line::Repeated;
use super::shown::Printer;
use super::state::State;
use super::write::{Part, Writer};
use super::{ArchiveArgs, Stored};
use crate::args::{ClientArgs, bytes, help};
use crate::failure::{Exit, Failure};
use crate::moment::{Moment, parse_point};
use crate::output::{Io, Object, Streams, counted};
use crate::signals::StopSignals;

pub(crate) const HELP: &str = help!(
    "  kvorum undo config/ --since '10m ago'
  kvorum undo config/ --since 1204 --until 1205      only what revision 1205 did
  kvorum undo config/ --since 1204 --exact           and remove keys that were created since
  kvorum undo config/ --since '3d ago' --archive s3://backups/kvorum

It shows what it would change and asks first. Deleted keys come back, and overwritten keys get their
old values, whoever changed them. Keys that were created since are left alone, unless you add
--exact. With --until, so is every key that was written after that moment.

A MOMENT is a revision, as a plain number, or a time: '2026-12-12 14:03' (UTC, or with an offset
such as +01:00) or '10m ago'. The cluster keeps 24 hours of its past, unless it is configured
otherwise. Keys whose lease has ended, such as released locks, are left alone unless you add
--ended-leases."
);

/// Arguments of `undo`.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags of the command line")]
pub struct UndoArgs {
    /// The keys that begin with this; '' is every key
    prefix: OsString,
    /// Go back to how the keys were at this moment [default with --archive: its last one]
    #[arg(long, value_name = "MOMENT", value_parser = parse_point, required_unless_present = "archive")]
    since: Option<Moment>,
    /// Undo only what happened up to this moment, and leave alone every key that was written later
    #[arg(long, value_name = "MOMENT", value_parser = parse_point, conflicts_with = "archive")]
    until: Option<Moment>,
    /// Also remove or overwrite keys that were created since
    #[arg(long)]
    exact: bool,
    /// Also bring back keys whose lease has ended; they come back without one, and stay
    #[arg(long)]
    ended_leases: bool,
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Write without asking
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    repeated: Repeated,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The state from which the keys come back, if it is a stored one.
    #[arg(skip)]
    stored: Option<Stored>,
}

impl UndoArgs {
    pub(super) fn open_stored(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<Moment>) -> Result<Stored, u8>,
    ) -> Result<(), u8> {
        let Some(place) = &self.archive.archive else { return Ok(()) };
        if self.archive.cluster.is_none() && Target::is_target(place) {
            self.archive.running = running_cluster(&self.client)?;
        }
        self.stored = Some(open(&self.archive, self.since)?);
        Ok(())
    }
}

/// The id of the running cluster, 16 hexadecimal digits; `None` if the node that answers belongs to none.
/// Blocks, and must not be called by an asynchronous task.
///
/// # Errors
/// The exit code, when no node answers; the reason is printed.
fn running_cluster(args: &ClientArgs) -> Result<Option<String>, u8> {
    let mut streams = Streams::of_process();
    let mut io = streams.io();
    io.format = args.output.form;
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::from);
    let asked = runtime.and_then(|runtime| runtime.block_on(cluster_id(args, &mut io)));
    asked.map_err(|failure| {
        io.report(&failure);
        failure.exit().code()
    })
}

async fn cluster_id(args: &ClientArgs, io: &mut Io<'_>) -> Result<Option<String>, Failure> {
    args.connection.prepare(io).await?;
    Ok(args.client()?.status().await?.cluster_id)
}

pub(crate) async fn undo(args: UndoArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let (client, prefix) = (args.client.client()?, bytes(args.prefix));
    let now = State::now(&client, &prefix).await?;
    let past = match (args.stored, args.since) {
        (Some(past), _) => State::Stored(past),
        (None, Some(moment)) => State::at(&client, moment).await?,
        (None, None) => return Err(Failure::usage("--since is missing").hint("add --since '10m ago'")),
    };
    let until = match args.until {
        Some(moment) => Some(State::at(&client, moment).await?),
        None => None,
    };
    if until.as_ref().is_some_and(|until| until.revision() < past.revision()) {
        return Err(Failure::usage("--until is earlier than --since").hint("swap them"));
    }
    let wish = Wish {
        prefix,
        now,
        past,
        until,
        exact: args.exact,
        ended_leases: args.ended_leases,
        client: client.clone(),
        leases: RefCell::default(),
    };
    let (printer, choice) = show(&wish, io).await?;
    let count = printer.count();
    let (_, cluster) = args.client.connection.place(&client);
    let goes_on = count > 0 && !args.dry_run && (args.yes || confirm(io, count, &wish.past, &cluster)?);
    let mut writer = Writer::new(&wish);
    if goes_on {
        let end = write(&mut writer, &wish, count, &mut StopSignals::new()?, io).await;
        io.clear_progress();
        end.map_err(|failure| broken_off(failure, &writer, count, &wish))?;
    }
    printer.end(io, told(&writer, &choice, args.dry_run))?;
    if !io.is_json() && count > 0 {
        io.line(&outcome(&writer))?;
    }
    if writer.without_lease > 0 && !io.is_json() {
        io.out.flush()?;
        let lost = writer.without_lease;
        io.note(&format!("warning: {lost} of the keys had a lease that has ended, and came back without it"));
    }
    if printer.removed > 1 {
        for part in &writer.parts {
            args.repeated.bound(&args.client.connection, &client).tell_undo(
                &wish.prefix,
                part.revision,
                true,
                io,
            )?;
        }
    }
    if writer.left_alone.count == 0 { Ok(()) } else { Err(left_alone(&writer.left_alone)) }
}

/// Prints what would change, and the keys that would not because they are newer or their lease has ended.
async fn show<'a>(wish: &'a Wish, io: &mut Io<'_>) -> Result<(Printer, Choice<'a>), Failure> {
    // A state that can't be read fails before anything is printed.
    let mut choice = wish.open().await?;
    let mut printer = Printer::new(false);
    Printer::begin(io, &wish.now, &wish.past)?;
    while let Some(found) = choice.next().await? {
        printer.print(io, &found)?;
    }
    if !io.is_json() {
        io.line(&if printer.count() == 0 { "nothing to undo".to_owned() } else { printer.summary() })?;
        if choice.newer.count > 0 {
            let why = if wish.until.is_some() {
                "written since"
            } else {
                "created since (--exact undoes that too)"
            };
            io.line(&format!("left alone, {why}: {}", choice.newer))?;
        }
        if choice.ended.count > 0 {
            let why = "their lease has ended (--ended-leases brings them back for good)";
            io.line(&format!("left alone, {why}: {}", choice.ended))?;
        }
    }
    Ok((printer, choice))
}

/// Asks whether to write.
fn confirm(io: &mut Io<'_>, count: u64, past: &State, cluster: &str) -> Result<bool, Failure> {
    io.out.flush()?;
    let keys = if count == 1 { "this key" } else { "these keys" };
    let question = format!("Put {keys} back in {cluster} as of revision {}? [y/N] ", past.revision());
    io.terminal.confirm(&question)?.ok_or_else(|| {
        Failure::new(Exit::Usage, "input", "nothing was changed, because there is no terminal to ask on")
            .hint("add --yes to write without a question, or --dry-run to see what would be written")
    })
}

/// Writes all that was shown, until it is told to stop.
async fn write(
    writer: &mut Writer<'_>,
    wish: &Wish,
    count: u64,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    io.stage_on_terminal("putting back");
    let mut choice = wish.open().await?;
    while let Some(found) = choice.next().await? {
        for difference in found {
            writer.add(difference).await?;
            if writer.is_full() {
                writer.write().await?;
                io.detail(&format!("{} of {count} keys", writer.written()));
            }
        }
        // Between two writes, so that the fate of each is known.
        if stop.next().now_or_never().is_some() {
            return Err(Failure::failed("interrupted", "interrupted"));
        }
    }
    writer.write().await
}

/// The failure of a run that has written a part, with the way to the rest.
fn broken_off(failure: Failure, writer: &Writer<'_>, count: u64, wish: &Wish) -> Failure {
    let written = writer.written();
    let is_unknown = failure.is_outcome_unknown();
    if written == 0 && !is_unknown {
        return failure.after("nothing was changed");
    }
    let told = format!("{written} of {count} keys are back");
    let told = if is_unknown { format!("{told}, and some of the others may be") } else { told };
    let details = json!({ "written": written, "left": count.saturating_sub(written) });
    // A time that was counted from now means another revision by then.
    let until = wish.until.as_ref().map(|until| format!(" --until {}", until.revision())).unwrap_or_default();
    let hint =
        format!("run it again with --since {}{until}: it goes on with what is left", wish.past.revision());
    failure.after(&told).with(details).hint(hint)
}

/// The written keys, for people.
fn outcome(writer: &Writer<'_>) -> String {
    let keys = |keys| counted(keys, "key");
    match writer.parts.as_slice() {
        [] => "nothing was changed".to_owned(),
        [part] => format!("put back {} at revision {}", keys(part.keys), part.revision),
        parts => {
            let mut lines = vec![format!("put back {} in parts:", keys(writer.written()))];
            let line = |part: &Part| format!("  revision {}: {}", part.revision, keys(part.keys));
            lines.extend(parts.iter().map(line));
            lines.join("\n")
        }
    }
}

/// The written keys, for programs.
fn told(writer: &Writer<'_>, choice: &Choice<'_>, dry_run: bool) -> Object {
    let parts = writer.parts.iter().map(|part| json!({ "revision": part.revision, "keys": part.keys }));
    Object::new(
        json!({ "written": writer.written(), "without_lease": writer.without_lease, "dry_run": dry_run }),
    )
    .with("parts", parts.collect::<Vec<_>>())
    .with("left_alone", writer.left_alone.json())
    .with("newer", choice.newer.json())
    .with("lease_ended", choice.ended.json())
}

/// The failure to put back keys that somebody has written meanwhile.
fn left_alone(keys: &Named) -> Failure {
    let message =
        format!("these keys were written or lost their lease meanwhile, and are left alone: {keys}");
    Failure::new(Exit::ConditionFailed, "condition_failed", message)
        .hint("`kvorum history KEY` shows what was written")
}
