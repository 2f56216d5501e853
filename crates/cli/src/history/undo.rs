//! `undo`: keys put back into the running cluster as they were.
//!
//! The keys are compared once, at fixed revisions. The preview goes into a plan on disk, and the writes come
//! from that plan, so exactly what was shown is written and no write needs the history. A run that was
//! interrupted is repeated as it was: it finds the plan and resumes, even after a compaction.

use std::cell::RefCell;
use std::ffi::OsString;

use clap::Args;
use futures_util::FutureExt as _;
use kvorum_archive::Target;
use serde_json::json;

use super::render::Printer;
use super::shell_hint::Repeated;
use super::state::State;
use super::undo_file::{Draft, Plan};
use super::undo_plan::{Named, Skipped, Wish};
use super::write::{Part, UNCERTAIN, Writer, uncertain};
use super::{ArchiveArgs, Stored};
use crate::args::{ClientArgs, bytes, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, Streams, counted};
use crate::signals::StopSignals;
use crate::time_spec::{Moment, parse_point};

pub(crate) const HELP: &str = help!(
    "  kvorum undo config/ --since '10m ago'
  kvorum undo config/ --since 1204 --until 1205      only what revision 1205 did
  kvorum undo config/ --since 1204 --exact           and remove keys that were created since
  kvorum undo config/ --since '3d ago' --archive s3://backups/kvorum

It shows what it would change and asks first. Deleted keys come back, and overwritten keys get their
old values, whoever changed them. Keys that were created since are left alone, unless you add
--exact. With --until, so is every key that was written after that moment.

A REV|TIME is a revision, as a plain number, or a time: '2026-12-12 14:03' (UTC, or with an offset
such as +01:00) or '10m ago'. The cluster keeps 24 hours of its past, unless it is configured
otherwise.

Keys with a lease, such as locks, belong to running programs: they are listed, and neither restored
nor deleted. --include-leased restores them one at a time, in the order in which they were created;
a released lock is then held again. --include-expired also restores those whose lease has ended.

The old values are saved under ~/.local/state/kvorum ($XDG_STATE_HOME) until the last write. If the
undo is interrupted, the same command finishes it, even after a compaction."
);

/// Arguments of `undo`.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags of the command line")]
pub struct UndoArgs {
    /// The keys that begin with this; '' is every key
    prefix: OsString,
    /// Go back to how the keys were at this moment [default with --archive: its last one]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point, required_unless_present = "archive")]
    since: Option<Moment>,
    /// Undo only what happened up to this moment, and leave alone every key that was written later
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point, conflicts_with = "archive")]
    until: Option<Moment>,
    /// Also remove or overwrite keys that were created since
    #[arg(long)]
    exact: bool,
    /// Also restore deleted keys whose lease is alive, such as released locks; with --exact, delete new ones
    #[arg(long)]
    include_leased: bool,
    /// Like --include-leased, but also restore keys whose lease has ended. These keys never expire
    #[arg(long)]
    include_expired: bool,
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

    /// Resolves the moments to revisions.
    async fn wish(&self) -> Result<Wish, Failure> {
        let (client, prefix) = (self.client.client()?, bytes(self.prefix.clone()));
        let now = State::now(&client, &prefix).await?;
        let past = match (self.stored.clone(), self.since) {
            (Some(past), _) => State::Stored(past),
            (None, Some(moment)) => State::at(&client, moment).await?,
            (None, None) => return Err(Failure::usage("--since is missing").hint("add --since '10m ago'")),
        };
        let until = match self.until {
            Some(moment) => Some(State::at(&client, moment).await?),
            None => None,
        };
        if until.as_ref().is_some_and(|until| until.revision() < past.revision()) {
            return Err(Failure::usage("--until is earlier than --since").hint("swap them"));
        }
        Ok(Wish {
            prefix,
            now,
            past,
            until,
            exact: self.exact,
            include_leased: self.include_leased || self.include_expired,
            include_expired: self.include_expired,
            client,
            leases: RefCell::default(),
        })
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
    io.format = args.output.format;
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
    let wish = args.wish().await?;
    let name = wish.plan_name(wish.client.status().await?.cluster_id.as_deref());
    let mut saved = Plan::find(&io.environment, &name)?;
    if let Some(path) = saved.as_ref().and_then(|plan| plan.path.as_ref()).filter(|_| !io.is_json()) {
        io.note(&format!(
            "resuming the unfinished undo in {}; remove that file to start over",
            path.display()
        ));
    }
    let draft = (!args.dry_run).then(|| Draft::new(&io.environment, &name, wish.now.revision()));
    let mut draft = draft.transpose()?;
    let (printer, skipped) = show(&wish, saved.as_mut(), draft.as_mut(), io).await?;
    let count = printer.count();
    let (_, cluster) = args.client.connection.place(&wish.client);
    let mut writer = Writer::new(&wish);
    match draft {
        Some(_) if count == 0 => saved.map_or(Ok(()), Plan::remove)?,
        Some(draft) if args.yes || confirm(io, count, &wish.past, &cluster)? => {
            let has_parts = draft.has_parts();
            let mut plan = draft.save()?;
            // The preview of a resumed undo has warned already, and without a file there is no second run.
            writer.stops_if_uncertain = saved.is_none() && plan.path.is_some();
            saved.filter(|saved| saved.path != plan.path).map_or(Ok(()), Plan::remove)?;
            if has_parts && !io.is_json() {
                // A process that is killed can give no hint.
                io.out.flush()?;
                io.note(&format!("writing in parts; after an interruption, repeat with {}", moments(&wish)));
            }
            let end = if skipped.is_uncertain && writer.stops_if_uncertain {
                Err(uncertain())
            } else {
                write(&mut writer, &mut plan, count, &mut StopSignals::new()?, io).await
            };
            io.clear_progress();
            end.map_err(|failure| broken_off(failure, &writer, count, &wish, &plan))?;
            plan.remove()?;
        }
        Some(_) | None => {}
    }
    printer.end(io, told(&writer, &skipped, args.dry_run))?;
    if !io.is_json() && count > 0 {
        io.line(&outcome(&writer))?;
        io.out.flush()?;
        if writer.without_lease > 0 {
            let lost = writer.without_lease;
            io.note(&format!(
                "warning: {lost} of the keys had a lease that has ended, and came back without it"
            ));
        }
        if writer.is_uncertain() {
            io.note(&format!("warning: {UNCERTAIN}"));
        }
    }
    if printer.removed > 1 {
        let options = args.repeated.bound(&args.client.connection, &wish.client);
        for part in &writer.parts {
            options.tell_undo(&wish.prefix, part.revision, true, io)?;
        }
    }
    if writer.left_alone.count == 0 { Ok(()) } else { Err(left_alone(&writer.left_alone)) }
}

/// Prints what would change and what is left alone, and adds the changes to `draft`.
async fn show(
    wish: &Wish,
    saved: Option<&mut Plan>,
    mut draft: Option<&mut Draft>,
    io: &mut Io<'_>,
) -> Result<(Printer, Skipped), Failure> {
    let has_end = wish.until.is_some() || saved.is_some();
    // A state that can't be read fails before anything is printed.
    let mut choice = wish.open(saved).await?;
    let mut printer = Printer::new(false);
    Printer::begin(io, &wish.now, &wish.past)?;
    while let Some(batch) = choice.next().await? {
        printer.print(io, &batch.chosen)?;
        Printer::print_leased(io, &batch.leased)?;
        if let Some(draft) = &mut draft {
            batch.chosen.iter().try_for_each(|difference| draft.add(difference))?;
        }
    }
    let skipped = choice.finish();
    if !io.is_json() {
        io.line(&if printer.count() == 0 { "nothing to undo".to_owned() } else { printer.summary() })?;
        let newer = if has_end { "written since" } else { "created since (--exact undoes that too)" };
        for (keys, why) in [
            (&skipped.newer, newer),
            (&skipped.leased, "they have a lease and may be locks (--include-leased undoes them too)"),
            (
                &skipped.ended,
                "their lease has ended (--include-expired restores them, and a restored lock is never released)",
            ),
        ] {
            if keys.count > 0 {
                io.line(&format!("left alone, {why}: {keys}"))?;
            }
        }
        if skipped.is_uncertain {
            io.out.flush()?;
            io.note(&format!("warning: {UNCERTAIN}"));
        }
    }
    Ok((printer, skipped))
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

/// Writes the changes of the plan, until a signal arrives.
async fn write(
    writer: &mut Writer<'_>,
    plan: &mut Plan,
    count: u64,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    io.stage_on_terminal("putting back");
    let mut last_added = (0, 0);
    while let Some((rank, difference)) = plan.next()? {
        if !writer.takes(&difference) {
            writer.write().await?;
            plan.record_progress(last_added, writer.no_deletions_until())?;
            io.detail(&format!("{} of {count} keys", writer.written()));
            // Between two writes, so that the outcome of each is known.
            if stop.next().now_or_never().is_some() {
                return Err(Failure::failed("interrupted", "interrupted"));
            }
        }
        writer.add(difference).await?;
        last_added = rank;
    }
    writer.write().await
}

/// Returns the moments as options with revisions, because a time such as `10m ago` moves.
fn moments(wish: &Wish) -> String {
    let until = wish.until.as_ref().map(|until| format!(" --until {}", until.revision())).unwrap_or_default();
    format!("--since {}{until}", wish.past.revision())
}

/// Adds to the failure of a write how far the undo has come, and how to finish it.
fn broken_off(failure: Failure, writer: &Writer<'_>, count: u64, wish: &Wish, plan: &Plan) -> Failure {
    let written = writer.written();
    let path = plan.path.as_ref().map(|path| path.display().to_string());
    let rest = match &path {
        Some(path) => format!("it goes on with what is left, even after a compaction, from {path}"),
        None => "it goes on with what is left".to_owned(),
    };
    let again = format!("run it again with {} and the same other options: {rest}", moments(wish));
    let failure =
        failure.with(json!({ "written": written, "remaining": count.saturating_sub(written), "plan": path }));
    let is_unknown = failure.is_outcome_unknown();
    if written == 0 && !is_unknown {
        // The failure keeps its own hint, which says how to remove the cause.
        return failure.after("nothing was changed").after(&again);
    }
    let told = format!("{written} of {count} keys are back");
    let told = if is_unknown { format!("{told}, and some of the others may be") } else { told };
    let failure = failure.after(&told).hint(again);
    if writer.left_alone.count == 0 {
        return failure;
    }
    failure.after(&format!("left alone, written meanwhile: {}", writer.left_alone))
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
fn told(writer: &Writer<'_>, skipped: &Skipped, dry_run: bool) -> Object {
    let parts = writer.parts.iter().map(|part| json!({ "revision": part.revision, "keys": part.keys }));
    Object::new(
        json!({ "written": writer.written(), "without_lease": writer.without_lease, "dry_run": dry_run }),
    )
    .with("parts", parts.collect::<Vec<_>>())
    .with("left_alone", writer.left_alone.json())
    .with("newer", skipped.newer.json())
    .with("leased", skipped.leased.json())
    .with("lease_expired", skipped.ended.json())
    .with("skipped", skipped.newer.count + skipped.leased.count + skipped.ended.count)
    .with("history_incomplete", skipped.is_uncertain || writer.is_uncertain())
}

/// The failure to put back keys that somebody has written meanwhile.
fn left_alone(keys: &Named) -> Failure {
    let message =
        format!("these keys were written or lost their lease meanwhile, and are left alone: {keys}");
    Failure::new(Exit::ConditionFailed, "condition_failed", message)
        .hint("`kvorum history KEY` shows what was written")
}
