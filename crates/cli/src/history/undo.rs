//! `undo`: restores keys in the live cluster to an earlier state.
//!
//! The keys are compared once, at fixed revisions. The preview is saved as a plan on disk and the writes come
//! from that plan, so exactly what was shown is written and no write depends on the history. Rerunning an
//! interrupted command finds the plan and resumes, even after a compaction.

use std::cell::RefCell;
use std::ffi::OsString;

use clap::Args;
use futures_util::FutureExt as _;
use kvorum_archive::Target;
use kvorum_client::ErrorCode;
use kvorum_undo::Rules;
use serde_json::json;

use super::authors::Authors;
use super::render::Printer;
use super::selection::PrefixArg;
use super::shell_hint::{ReusableOptions, interval_options};
use super::state::State;
use super::undo_empty::explain_empty_undo;
use super::undo_plan_file::{Draft, Plan};
use super::undo_selection::{KeySample, Skipped, UndoSpec};
use super::undo_writer::{UNCERTAIN, Writer, WrittenBatch, uncertain};
use super::{ArchiveArgs, StoredState, changes};
use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::one_per_revision::{self, OnePerRevision, SeenPrefixes};
use crate::output::{Io, Object, Streams, pluralize};
use crate::signals::StopSignals;
use crate::time_spec::{PointInTime, parse_point_in_time};

pub(crate) const HELP: &str = help!(
    "  kvorum undo config/                                 list the recent changes
  kvorum undo config/ --revision 1205                 undo only that revision
  kvorum undo config/ --since 10m                     undo all later changes
  kvorum undo config/mode --since 10m                 only this key
  kvorum undo config/ --since 1204 --until 1210       undo revisions 1205 to 1210
  kvorum undo config/ --since 1204 --delete-created   also delete keys created since
  kvorum undo config/ --since 3d --archive s3://backups/kvorum

Previews the changes, names who made them, and asks for confirmation. Deleted keys are restored, and
overwritten keys get their old values, regardless of who changed them. Keys created since are skipped
unless you add --delete-created. With --revision or --until, every key written later is skipped too.

REV is a revision, as a plain number. TIME is '2026-12-12 14:03' (UTC, or with an offset such as
+01:00) or an age such as 10m. The cluster keeps 24 hours of history by default.

Leased keys, such as locks, belong to running programs: they are listed, but neither restored nor
deleted. --include-leased restores them one at a time in creation order, so a released lock is held
again. --include-expired also restores keys whose lease has expired. All leases from before the
cutover of `kvorum migrate` count as expired.

The old values are saved under ~/.local/state/kvorum ($XDG_STATE_HOME) until the last write. If the
undo is interrupted, rerun the same command to finish it, even after a compaction."
);

/// Arguments of `undo`.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "these are command-line flags")]
pub struct UndoArgs {
    /// The key or prefix to restore; '' matches every key
    key: OsString,
    #[command(flatten)]
    prefix: PrefixArg,
    /// Undo only this revision, and skip every key written later
    #[arg(long, value_name = "REV", value_parser = parse_undone_revision, conflicts_with_all = ["since", "until", "archive"])]
    revision: Option<i64>,
    /// Restore the keys to their state at this revision or time [default with --archive: the latest]
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time)]
    since: Option<PointInTime>,
    /// Undo only changes up to this revision or time, and skip every key written later
    #[arg(long, value_name = "REV|TIME", value_parser = parse_point_in_time, conflicts_with = "archive", requires = "since")]
    until: Option<PointInTime>,
    /// Also delete or overwrite keys created since
    #[arg(long)]
    delete_created: bool,
    /// Also restore deleted keys whose lease is alive, such as released locks; with --delete-created, delete new ones
    #[arg(long)]
    include_leased: bool,
    /// Like --include-leased, but also restore keys whose lease has expired. These keys never expire
    #[arg(long)]
    include_expired: bool,
    /// Preview the changes without writing
    #[arg(long)]
    dry_run: bool,
    /// Write without asking for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    one_per_revision: OnePerRevision,
    #[command(flatten)]
    archive: ArchiveArgs,
    #[command(flatten)]
    repeated: ReusableOptions,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
    /// The state to restore from, if it comes from an archive.
    #[arg(skip)]
    stored: Option<StoredState>,
}

fn parse_undone_revision(text: &str) -> Result<i64, &'static str> {
    match text.parse() {
        Ok(revision @ 2..) => Ok(revision),
        Ok(_) => Err("the first write to a cluster has revision 2"),
        Err(_) => Err("expected a revision, such as 1205; for a time, use --since"),
    }
}

impl UndoArgs {
    pub(super) fn open_stored(
        &mut self,
        mut open: impl FnMut(&ArchiveArgs, Option<PointInTime>) -> Result<StoredState, u8>,
    ) -> Result<(), u8> {
        let Some(location) = &self.archive.archive else { return Ok(()) };
        if self.archive.cluster.is_none() && Target::is_target(location) {
            self.archive.running = live_cluster_id(&self.client)?;
        }
        self.stored = Some(open(&self.archive, self.since)?);
        Ok(())
    }

    /// Explains an error that names the revision before `--revision`, which the user has not typed.
    fn explain(&self, failure: Failure) -> Failure {
        let Some(revision) = self.revision else { return failure };
        if !failure.has_code(ErrorCode::Compacted) {
            return failure;
        }
        let before = revision - 1;
        failure
            .with_context(&format!("undoing revision {revision} needs the values before it"))
            .hint(format!("if `kvorum backup status` shows an archive that has them, use --since {before} --archive TARGET"))
    }

    /// Resolves `--revision`, `--since` and `--until` to states.
    async fn spec(&self) -> Result<UndoSpec, Failure> {
        let client = self.client.client()?;
        let keys = self.prefix.select(self.key.clone());
        let now = State::now(&client, &keys).await?;

        // `--revision N` stands for the interval from N - 1 to N.
        let (since, until) = match self.revision {
            Some(revision) if revision > now.revision() => {
                let message = format!(
                    "revision {revision} is in the future; the current revision is {}",
                    now.revision()
                );
                return Err(Failure::failed(ErrorCode::FutureRevision, message)
                    .hint("omit --revision and --yes to list the recent changes"));
            }
            Some(revision) => {
                (Some(PointInTime::Revision(revision - 1)), Some(PointInTime::Revision(revision)))
            }
            None => (self.since, self.until),
        };

        // Pin both ends of the interval to revisions. A state from an archive takes the place of its start.
        let past = match (self.stored.clone(), since) {
            (Some(past), _) => State::Stored(past),
            (None, Some(point)) => State::at(&client, point).await?,
            (None, None) => {
                return Err(Failure::usage("--revision or --since is missing")
                    .hint("add --revision N or --since 10m, or omit --yes to list the recent changes"));
            }
        };
        let until = match until {
            Some(point) => Some(State::at(&client, point).await?),
            None => None,
        };
        if until.as_ref().is_some_and(|until| until.revision() < past.revision()) {
            return Err(Failure::usage("--until is earlier than --since").hint("swap them"));
        }

        let rules = Rules {
            since: past.is_live().then_some(past.revision()),
            delete_created: self.delete_created,
            include_leased: self.include_leased,
            include_expired: self.include_expired,
        };
        Ok(UndoSpec { keys, now, past, until, rules, client, leases: RefCell::default() })
    }
}

/// Returns the live cluster's ID as 16 hex digits, or `None` if the responding node has not joined a cluster.
/// Blocks, so it must not be called from an async task.
///
/// # Errors
/// The exit code if no node responds. The error has already been printed.
fn live_cluster_id(args: &ClientArgs) -> Result<Option<String>, u8> {
    let mut streams = Streams::from_process();
    let mut io = streams.io();
    io.format = args.output.format;
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::from);
    let result = runtime.and_then(|runtime| runtime.block_on(cluster_id(args, &mut io)));
    result.map_err(|failure| {
        io.report(&failure);
        failure.exit().code()
    })
}

async fn cluster_id(args: &ClientArgs, io: &mut Io<'_>) -> Result<Option<String>, Failure> {
    args.connection.prepare(io).await?;
    Ok(args.client()?.status().await?.cluster_id)
}

pub(crate) async fn undo(args: UndoArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let has_target = args.revision.is_some() || args.since.is_some() || args.stored.is_some();
    if !has_target && !args.yes {
        return list_recent_changes(&args, io).await;
    }

    // A rerun with the same keys, revisions and options gets the same plan name, and finds an unfinished plan.
    let spec = args.spec().await?;
    let name = spec.plan_name(spec.client.status().await?.cluster_id.as_deref());
    let mut saved = find_unfinished_plan(&name, io)?;
    let mut draft =
        if args.dry_run { None } else { Some(Draft::new(&io.environment, &name, spec.now.revision())?) };

    // Show what would change, and who made the changes. The draft records the changes for the writes.
    let preview =
        preview(&spec, saved.as_mut(), draft.as_mut(), io).await.map_err(|failure| args.explain(failure))?;
    let count = preview.printer.count();
    let is_empty = count == 0 && preview.skipped.count() == 0 && saved.is_none();
    let nearest_revision = if is_empty { explain_empty_undo(&spec, io).await? } else { None };
    let authors = if count > 0 { show_authors(&spec, io).await? } else { Authors::default() };

    // One revision per key is not atomic, so the user must learn of it before confirming.
    let mut writer = Writer::new(&spec);
    if count > 1 {
        writer.split = args.one_per_revision.resolve(&spec.client).await?;
    }
    writer.one_per_revision = preview.prefixes.has_any(writer.split);
    if writer.one_per_revision {
        announce_one_per_revision(draft.as_ref(), io)?;
    }

    // A dry run has no draft, and leaves both the cluster and a saved plan as they are.
    if let Some(draft) = draft {
        let (_, cluster) = args.client.connection.cluster_option(&spec.client);
        if count > 0 && (args.yes || confirm(io, count, &spec.past, &cluster)?) {
            execute(&spec, &preview, draft, saved, &mut writer, io).await?;
        } else if count == 0
            && let Some(finished) = saved
        {
            finished.remove()?;
        }
    }

    let summary = json_summary(&writer, &preview.skipped, args.dry_run)
        .with("authors", authors.json())
        .with("nearest_revision", nearest_revision);
    preview.printer.end(io, summary)?;
    report_writes(&args, &spec, &preview.printer, &writer, io)
}

/// Lists the recent changes to the keys, so that the user can choose one to undo.
async fn list_recent_changes(args: &UndoArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let keys = args.prefix.select(args.key.clone());
    let newest = changes::list(&client, &keys, (None, None), changes::DEFAULT_LIMIT, io).await?;
    if !io.is_json() {
        io.out.flush()?;
        io.notice(&format!(
            "nothing was changed; to undo revision {newest}, add --revision {newest}, and --delete-created if it created keys"
        ));
    }
    Ok(())
}

/// Opens the plan `name` that an interrupted undo has left, if there is one, and says that it is resumed.
fn find_unfinished_plan(name: &str, io: &mut Io<'_>) -> Result<Option<Plan>, Failure> {
    let Some(plan) = Plan::find(&io.environment, name)? else { return Ok(None) };
    if !io.is_json()
        && let Some(path) = &plan.path
    {
        io.notice(&format!(
            "resuming the unfinished undo in {}; remove that file to start over",
            path.display()
        ));
    }
    Ok(Some(plan))
}

/// What a preview has found.
struct Preview {
    /// Has the counts of the planned changes.
    printer: Printer,
    skipped: Skipped,
    /// The prefixes of the planned changes that may be Kubernetes'.
    prefixes: SeenPrefixes,
}

/// Prints the planned changes and the skipped keys, and adds the changes to `draft`.
async fn preview(
    spec: &UndoSpec,
    saved: Option<&mut Plan>,
    mut draft: Option<&mut Draft>,
    io: &mut Io<'_>,
) -> Result<Preview, Failure> {
    // Fail on an unreadable state before printing anything.
    let mut planner = spec.open(saved).await?;
    let mut printer = Printer::new(false);
    if io.out_is_terminal && draft.is_some() {
        printer.max_listed = Printer::MAX_PREVIEWED_KEYS;
    }
    Printer::begin(io, &spec.now, &spec.past)?;

    // Print and record one batch at a time, so that the values need not all fit in memory.
    let mut prefixes = SeenPrefixes::default();
    while let Some(batch) = planner.next().await? {
        for difference in &batch.selected {
            prefixes.add(&difference.key);
        }
        printer.print(io, &batch.selected)?;
        Printer::print_leased(io, &batch.leased)?;
        if let Some(draft) = &mut draft {
            for difference in &batch.selected {
                draft.add(difference)?;
            }
        }
    }

    let skipped = planner.finish();
    if !io.is_json() {
        print_totals(&printer, io)?;
        print_skipped(&skipped, io)?;
        print_preview_notices(spec, printer.count(), &skipped, io)?;
    }
    Ok(Preview { printer, skipped, prefixes })
}

/// Prints how many changes are planned, and how many of them were not listed.
fn print_totals(printer: &Printer, io: &mut Io<'_>) -> Result<(), Failure> {
    printer.print_unlisted(io)?;
    io.line(&if printer.count() == 0 { "nothing to undo".to_owned() } else { printer.summary() })
}

/// Prints the skipped keys, grouped by reason.
fn print_skipped(skipped: &Skipped, io: &mut Io<'_>) -> Result<(), Failure> {
    for (keys, reason) in [
        (&skipped.created, "created since (--delete-created undoes that too)"),
        (&skipped.newer, "written since"),
        (&skipped.leased, "they have a lease and may be locks (--include-leased undoes them too)"),
        (
            &skipped.expired,
            "their lease has expired (--include-expired restores them, and a restored lock is never released)",
        ),
    ] {
        if keys.count > 0 {
            io.line(&format!("skipped, {reason}: {keys}"))?;
        }
    }
    Ok(())
}

/// Prints to stderr the hint and the warning that apply to a preview of `count` changes.
fn print_preview_notices(
    spec: &UndoSpec,
    count: u64,
    skipped: &Skipped,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    if count == 0 && skipped.newer.count > 0 && spec.until.is_some() {
        io.out.flush()?;
        io.notice(&format!("hint: --since {} alone undoes the later writes too", spec.past.revision()));
    }
    if skipped.is_uncertain {
        io.out.flush()?;
        io.notice(&format!("warning: {UNCERTAIN}"));
    }
    Ok(())
}

/// Returns who made the changes that are to be undone, and prints that unless the output is JSON.
async fn show_authors(spec: &UndoSpec, io: &mut Io<'_>) -> Result<Authors, Failure> {
    // An archive's revisions may be those of another cluster.
    if !spec.past.is_live() {
        return Ok(Authors::default());
    }

    let until = spec.until.as_ref().unwrap_or(&spec.now).revision();
    let authors = match Authors::read(&spec.client, &spec.keys, spec.past.revision(), until).await {
        Ok(authors) => authors,
        // They only inform the decision, and must not stand in the way of a repair.
        Err(error) => {
            io.notice(&format!("warning: cannot read who made these changes: {error}"));
            Authors::default()
        }
    };

    if !io.is_json()
        && let Some(text) = authors.text()
    {
        io.line(&text)?;
    }
    Ok(authors)
}

/// Says that each key gets its own revision. Fails if such an undo could not be resumed after an interruption.
fn announce_one_per_revision(draft: Option<&Draft>, io: &mut Io<'_>) -> Result<(), Failure> {
    if let Some(draft) = draft {
        draft.ensure_resumable()?;
    }
    if !io.is_json() {
        io.line(one_per_revision::NOTICE)?;
    }
    Ok(())
}

/// Asks the user to confirm the writes.
fn confirm(io: &mut Io<'_>, count: u64, past: &State, cluster: &str) -> Result<bool, Failure> {
    let keys = if count == 1 { "this key" } else { "these keys" };
    super::confirm(io, &format!("Restore {keys} in {cluster} to revision {}?", past.revision()))
}

/// Saves the confirmed `draft` in place of the `saved` plan, and writes its changes. A failed write leaves the
/// plan for a rerun.
async fn execute(
    spec: &UndoSpec,
    preview: &Preview,
    draft: Draft,
    saved: Option<Plan>,
    writer: &mut Writer<'_>,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let is_batched = draft.needs_multiple_txns() || writer.one_per_revision;
    let mut plan = draft.save()?;

    // A resumed undo has already warned in its preview, and an in-memory plan cannot be resumed.
    writer.stops_if_uncertain = saved.is_none() && plan.path.is_some();

    // If both plans have the same path, saving has already replaced the earlier one.
    if let Some(earlier) = saved
        && earlier.path != plan.path
    {
        earlier.remove()?;
    }

    // Print the hint up front, because a killed process cannot.
    if is_batched && !io.is_json() {
        io.out.flush()?;
        io.notice(&format!("writing in batches; if interrupted, rerun with {}", revision_options(spec)));
    }

    let count = preview.printer.count();
    let result = if preview.skipped.is_uncertain && writer.stops_if_uncertain {
        Err(uncertain())
    } else {
        write(writer, &mut plan, count, &mut StopSignals::new()?, io).await
    };
    io.clear_progress();
    result.map_err(|failure| with_resume_hint(failure, writer, count, spec, &plan))?;
    plan.remove()
}

/// Writes the plan's changes, stopping early on a signal.
async fn write(
    writer: &mut Writer<'_>,
    plan: &mut Plan,
    count: u64,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    io.stage_on_terminal("restoring");
    let mut last_added = (0, 0);
    let mut done = 0_u64;
    while let Some((rank, difference)) = plan.next()? {
        if !writer.fits(&difference) {
            writer.write().await?;
            plan.record_progress(last_added, writer.no_deletions_until())?;
            io.detail(&format!("{done} of {count} keys"));
            // Check only between writes, so that the outcome of each write is known.
            if stop.next().now_or_never().is_some() {
                return Err(Failure::failed("interrupted", "interrupted"));
            }
        }
        writer.add(difference).await?;
        last_added = rank;
        done += 1;
    }
    writer.write().await
}

/// Formats the interval as revisions, because a relative time such as `10m ago` would shift on a
/// rerun.
fn revision_options(spec: &UndoSpec) -> String {
    let since = spec.past.revision();
    match &spec.until {
        Some(until) => interval_options(since, until.revision()).join(" "),
        None => format!("--since {since}"),
    }
}

/// Adds the undo's progress and instructions for resuming to a write failure.
fn with_resume_hint(
    failure: Failure,
    writer: &Writer<'_>,
    count: u64,
    spec: &UndoSpec,
    plan: &Plan,
) -> Failure {
    let written = writer.written();
    let path = plan.path.as_ref().map(|path| path.display().to_string());
    let rest = match &path {
        Some(path) => format!("it resumes from {path}, even after a compaction"),
        None => "it resumes with the remaining keys".to_owned(),
    };
    let rerun_hint =
        format!("run it again with {} and the same other options: {rest}", revision_options(spec));
    let failure = failure.with_details(
        json!({ "written": written, "remaining": count.saturating_sub(written), "plan": path }),
    );

    let is_unknown = failure.is_outcome_unknown();
    if written == 0 && !is_unknown {
        // Keep the failure's own hint, which says how to fix the cause.
        return failure.with_context("nothing was changed").with_context(&rerun_hint);
    }

    let progress = format!("{written} of {count} keys were restored");
    let progress =
        if is_unknown { format!("{progress}, and some of the others may have been") } else { progress };
    let failure = failure.with_context(&progress).hint(rerun_hint);
    if writer.conflicts.count == 0 {
        return failure;
    }
    failure.with_context(&format!("skipped because of concurrent writes: {}", writer.conflicts))
}

/// Prints what was written, and how to revert it if several keys were deleted. Fails if keys were skipped
/// because of concurrent writes.
fn report_writes(
    args: &UndoArgs,
    spec: &UndoSpec,
    printer: &Printer,
    writer: &Writer<'_>,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    if !io.is_json() && printer.count() > 0 {
        print_summary(writer, io)?;
    }
    if printer.removed > 1 {
        let options = args.repeated.with_cluster(&args.client.connection, &spec.client);
        for revisions in writer.revisions() {
            options.print_undo_hint(&spec.keys.key, revisions, true, io)?;
        }
    }
    if writer.conflicts.count == 0 { Ok(()) } else { Err(conflict_failure(&writer.conflicts)) }
}

/// Prints what was written, with any warnings.
fn print_summary(writer: &Writer<'_>, io: &mut Io<'_>) -> Result<(), Failure> {
    io.lines(&text_summary(writer))?;
    io.out.flush()?;
    if let lost @ 1.. = writer.without_lease {
        io.notice(&format!("warning: {lost} of the keys had an expired lease and were restored without it"));
    }
    if writer.is_uncertain() {
        io.notice(&format!("warning: {UNCERTAIN}"));
    }
    Ok(())
}

/// Returns a text summary of the written keys.
fn text_summary(writer: &Writer<'_>) -> String {
    let keys = |keys| pluralize(keys, "key");
    match writer.batches.as_slice() {
        [] => "nothing was changed".to_owned(),
        [batch] => format!("restored {} at revision {}", keys(batch.keys), batch.revision),
        [first, .., last] if writer.one_per_revision => {
            format!(
                "restored {} at revisions {} to {}",
                keys(writer.written()),
                first.revision,
                last.revision
            )
        }
        batches => {
            let mut lines = vec![format!("restored {} in batches:", keys(writer.written()))];
            let line = |batch: &WrittenBatch| format!("  revision {}: {}", batch.revision, keys(batch.keys));
            lines.extend(batches.iter().map(line));
            lines.join("\n")
        }
    }
}

/// Returns a JSON summary of the written and skipped keys.
fn json_summary(writer: &Writer<'_>, skipped: &Skipped, dry_run: bool) -> Object {
    let batches =
        writer.batches.iter().map(|batch| json!({ "revision": batch.revision, "keys": batch.keys }));
    Object::new(
        json!({ "written": writer.written(), "without_lease": writer.without_lease, "dry_run": dry_run }),
    )
    .with("batches", batches.collect::<Vec<_>>())
    .with("one_per_revision", writer.one_per_revision)
    .with("conflicts", writer.conflicts.json())
    .with("newer", skipped.created.json().into_iter().chain(skipped.newer.json()).collect::<Vec<_>>())
    .with("leased", skipped.leased.json())
    .with("lease_expired", skipped.expired.json())
    .with("skipped", skipped.count())
    .with("history_incomplete", skipped.is_uncertain || writer.is_uncertain())
}

/// Builds the failure for keys that were skipped because of concurrent writes.
fn conflict_failure(keys: &KeySample) -> Failure {
    let message =
        format!("these keys were modified or lost their lease during the undo, and were skipped: {keys}");
    Failure::new(Exit::ConditionFailed, ErrorCode::ConditionFailed, message)
        .hint("`kvorum history KEY` shows what was written")
}
