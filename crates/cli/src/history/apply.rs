//! `apply`: makes the keys under a prefix equal to a source, at one revision or not at all.
//!
//! The source is read and checked in full, and then compared with the cluster as `undo` compares a past state. Only
//! the keys that differ are guarded and written, so other clients' writes to the rest of the prefix never conflict.

mod consul;
mod directory;
mod source;
mod write;

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use kvorum_client::Client;
use serde_json::json;

use self::source::Source;
use self::write::{Plan, Written};
use super::render::Printer;
use super::selection::Selection;
use super::shell_hint::ReusableOptions;
use super::state::{State, compare};
use super::undo_selection::KeySample;
use crate::args::{ClientArgs, LONG_TIMEOUT, bytes, help};
use crate::failure::{Exit, Failure};
use crate::one_per_revision::{self, OnePerRevision};
use crate::output::{Io, Object, WARNING, escape, pluralize};

pub(crate) const HELP: &str = help!(
    "  kvorum apply ./billing prod/billing/ --prune --dry-run   show the differences
  kvorum apply ./billing prod/billing/ --prune             also delete keys that have no file
  kvorum apply --from-prefix staging/ prod/ --prune --yes  promote a prefix
  kvorum apply config.jsonl config/                        the output of `kvorum export`
  consul kv export app/ | kvorum apply - app/

Writes the keys that differ, all at one revision, and prints the command that undoes it. If another
client changes one of them meanwhile, nothing is written and the exit code is 4. With --dry-run, the
exit code is 4 if any key differs.

In a directory, each file is the key PREFIX + its path, with the file's exact bytes. `.git` and names
that start with `..`, as in a mounted ConfigMap, are skipped. Symbolic links must stay inside the
directory. An export has whole keys, which must start with PREFIX.

Leased keys, such as locks, belong to running programs: they are named, but never copied,
overwritten or deleted. One request must hold all changes: by default 8 MiB, and about 15,000 keys."
);

/// Arguments of `apply`.
#[derive(Debug, Args)]
#[command(override_usage = "kvorum apply [OPTIONS] <SOURCE> [PREFIX]
       kvorum apply [OPTIONS] --from-prefix <FROM> <PREFIX>")]
#[command(mut_arg("one_per_revision", |option| option.help(
    "Change one key per revision, which is slower and not atomic. The keys of Kubernetes require it"
)))]
pub struct ApplyArgs {
    /// A directory, the output of `kvorum export` or `consul kv export`, or `-` for standard input
    source: OsString,
    /// The prefix to write to; optional for an export, unless --prune is given
    #[arg(conflicts_with = "from_prefix")]
    prefix: Option<OsString>,
    /// Copy the keys under this prefix, as they are at one revision
    #[arg(long, value_name = "FROM")]
    from_prefix: Option<OsString>,
    /// Also delete the keys that the source lacks, after confirmation. PREFIX must end in /
    #[arg(long)]
    prune: bool,
    /// Show the differences without writing
    #[arg(long)]
    dry_run: bool,
    /// Prune without asking for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    one_per_revision: OnePerRevision,
    #[command(flatten)]
    repeated: ReusableOptions,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

impl ApplyArgs {
    /// Returns the prefix to write to. It is the only positional argument after `--from-prefix`.
    fn prefix(&self) -> Option<Bytes> {
        self.from_prefix.as_ref().map_or(self.prefix.as_ref(), |_| Some(&self.source)).cloned().map(bytes)
    }

    fn needs_confirmation(&self) -> bool {
        self.prune && !self.yes && !self.dry_run
    }

    async fn read_source(&self, client: &Client, io: &mut Io<'_>) -> Result<Source, Failure> {
        let prefix = self.prefix();
        if self.prune && !prefix.as_ref().is_some_and(|prefix| prefix.ends_with(b"/")) {
            return Err(Failure::usage("--prune needs a PREFIX that ends in /")
                .hint("without the slash, pruning `app` would delete the keys of `app2/` too"));
        }

        let source = match &self.from_prefix {
            Some(from) => {
                Source::from_prefix(client, bytes(from.clone()), prefix.unwrap_or_default()).await?
            }
            None => Source::from_path(&PathBuf::from(&self.source), prefix, io)?,
        };
        if self.prune && source.is_empty() {
            let message = format!("{} has no keys to apply, so --prune would delete all", source.origin);
            return Err(Failure::failed("input", message)
                .hint("check the source; to delete all keys, use `kvorum del PREFIX --prefix`"));
        }

        if source.is_empty() && !io.is_json() {
            io.notice(&format!("warning: {} has no keys to apply", source.origin));
        }
        if source.flagged > 0 && !io.is_json() {
            io.notice(&format!(
                "warning: Consul's flags of {} are not kept",
                pluralize(source.flagged, "key")
            ));
        }
        Ok(source)
    }
}

pub(crate) async fn apply(args: ApplyArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client_with_timeout(LONG_TIMEOUT)?;
    let source = args.read_source(&client, io).await.map_err(unchanged)?;
    let prefix = args.prefix().unwrap_or_else(|| source.common_prefix());

    // Keys that the source lacks matter only for pruning, so there is no need to read around its own.
    let key = if args.prune || source.is_empty() { prefix.clone() } else { source.common_prefix() };
    let keys = Selection { key, is_prefix: true };
    let preview = preview(&args, &client, &keys, source, io).await?;

    let mut written = Written::default();
    let outcome = execute(&args, &client, &keys, &preview.plan, &mut written, io).await;

    let revision = written.revisions.as_ref().map(|revisions| *revisions.end());
    let summary = json!({ "revision": revision, "written": written.keys, "dry_run": args.dry_run });
    preview.printer.end(io, Object::new(summary).with("leased", preview.leased.json()))?;
    if let Some(revisions) = written.revisions {
        if !io.is_json() {
            let (first, last) = (revisions.start(), revisions.end());
            let at = if first == last {
                format!("revision {last}")
            } else {
                format!("revisions {first} to {last}")
            };
            io.line(&format!("applied at {at}"))?;
        }
        let options = args.repeated.with_cluster(&args.client.connection, &client);
        options.print_undo_hint(&prefix, revisions, true, io)?;
    }
    outcome
}

/// What a preview has found.
struct Preview {
    /// Has the counts of the planned changes.
    printer: Printer,
    plan: Plan,
    /// The keys that are skipped because they have a lease, in the source or in the cluster.
    leased: KeySample,
}

/// Compares `keys` with the source, and prints the planned changes and the skipped keys.
async fn preview(
    args: &ApplyArgs,
    client: &Client,
    keys: &Selection,
    source: Source,
    io: &mut Io<'_>,
) -> Result<Preview, Failure> {
    let (wanted, leased_in_source) = source.into_state();
    let now = State::now(client, keys).await?;
    let mut comparison = compare(&now, &wanted, keys, false).await?;

    // Values can be secrets, so they stay out of the log of a job unless it asks for them.
    let shows_values = args.dry_run || (args.needs_confirmation() && io.terminal.is_available());
    let mut printer = Printer::new(!shows_values);
    if !shows_values {
        printer.max_listed = 0;
    } else if io.out_is_terminal && !args.dry_run {
        printer.max_listed = Printer::MAX_PREVIEWED_KEYS;
    }
    if shows_values || io.is_json() {
        Printer::begin(io, &now, &wanted)?;
    }

    let mut plan = Plan::default();
    let mut leased = KeySample::default();
    for key in leased_in_source.values() {
        skip(key.clone(), &mut leased, io)?;
    }
    while let Some(mut found) = comparison.next().await? {
        found.retain(|one| one.to.is_some() || (args.prune && !leased_in_source.contains_key(&one.key)));
        for one in found.extract_if(.., |one| one.from.as_ref().is_some_and(|item| item.lease.is_some())) {
            skip(one.key, &mut leased, io)?;
        }
        printer.print(io, &found)?;
        plan.extend(found);
    }

    if !io.is_json() {
        if shows_values {
            printer.print_unlisted(io)?;
        }
        io.line(&summary(&printer))?;
        io.out.flush()?;
    }
    Ok(Preview { printer, plan, leased })
}

/// Records and names a key that is skipped because of its lease.
fn skip(key: Bytes, leased: &mut KeySample, io: &mut Io<'_>) -> Result<(), Failure> {
    if !io.is_json() {
        io.raw_line(&io.paint(WARNING, &format!("! {}\t(skipped: it has a lease)", escape(&key))))?;
    }
    leased.add(key);
    Ok(())
}

fn summary(printer: &Printer) -> String {
    let Printer { added, changed, removed, .. } = printer;
    let counts = format!("{added} added, {changed} changed, {removed} removed");
    match printer.count() {
        0 => printer.summary(),
        1 => format!("1 key differs: {counts}"),
        count => format!("{count} keys differ: {counts}"),
    }
}

/// Writes the plan, unless it is a dry run or the user declines.
async fn execute(
    args: &ApplyArgs,
    client: &Client,
    keys: &Selection,
    plan: &Plan,
    written: &mut Written,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    if plan.count() == 0 {
        return Ok(());
    }

    let changes = plan.changes().map_err(unchanged)?;
    let is_split = args.one_per_revision.choose(client, changes.iter().map(|change| &*change.key)).await;
    let is_split = is_split.map_err(unchanged)?;
    if is_split && !io.is_json() {
        io.line(one_per_revision::NOTICE)?;
    }

    if args.dry_run {
        return Err(Failure::Quiet(Exit::ConditionFailed));
    }
    if args.needs_confirmation() {
        let (_, cluster) = args.client.connection.cluster_option(client);
        let question = format!("Change {} in {cluster}?", pluralize(plan.count(), "key"));
        if !super::confirm(io, &question)? {
            return if io.is_json() { Ok(()) } else { io.line("nothing was changed") };
        }
    }

    written.write(client, keys, changes, is_split).await
}

fn unchanged(failure: Failure) -> Failure {
    failure.with_context("nothing was changed")
}
