//! `kvorum recover`: its flags, and its report of what the library has planned and done.

use std::path::{Path, PathBuf};

use kvorum::Entry;
use kvorum::backups::last_revision_time;
use kvorum::recovery::salvage::{SalvageSource, StagedState};
use kvorum::recovery::{self, Inspection, Options, Plan, Recovered, RecoveryError, Risk, Sealed, Survivor};
use kvorum::store::data_dir::LogPosition;
use kvorum::store::repair::inspect::{DataDirReport, Readability};
use kvorum_cli::{Format, OutputArgs};
use kvorum_units::{format_time, pluralize};
use serde_json::{Value, json};

use super::archive_check::ArchiveFinding;
use super::quorum_check::{node_config, objection};
use super::report::Report;
use super::restore::{STOP_OLD_CLUSTER, next_steps};
use super::runtime::block_on;

/// Text at the end of the command's help.
pub(crate) const HELP: &str = "Examples:
  kvorum recover --data-dir /var/lib/kvorum                  inspect only
  kvorum recover --data-dir kv1 --data-dir kv2               show which one would be selected
  kvorum recover --data-dir kv1 --data-dir kv2 --yes

Recovers from permanent quorum loss: half or more of the voters have lost their data directories.
If they may come back, wait instead, to avoid data loss. The given nodes must be stopped. Each
directory is read in full, which can take a while. With --yes, the most up-to-date one becomes the
only member of a new cluster; copy it first. The others are left unchanged, and are only used to
repair a corrupt state or log. The command refuses while a quorum of the old cluster responds,
and if a later revision can be restored from its archive.

After the recovery of a voter, the other members exit when they reach a member of the new cluster
at its old ID and address, and do not start again; see `kvorum unfence`.

Exit codes:
  0  success
  1  failure; rerun the same command
  2  invalid command line
  141  output pipe closed
";

/// Arguments of `recover`.
#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(crate) struct RecoverArgs {
    /// Data directory of a stopped surviving node; repeat for each node
    #[arg(long = "data-dir", value_name = "DIR", required = true)]
    data_dirs: Vec<PathBuf>,
    /// Create the new cluster; without this, nothing is changed
    #[arg(long)]
    yes: bool,
    /// The node's configuration file, with which the other members and the archive are contacted
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Recover, and let the node start, even if a quorum of the old cluster is running
    #[arg(long)]
    force: bool,
    /// Recover even if a later revision can be restored from the archive
    #[arg(long)]
    ignore_archive: bool,
    /// Fence the old members even if the recovered node was a learner, or did not know them yet
    #[arg(long)]
    fence: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl RecoverArgs {
    pub(super) fn form(&self) -> Format {
        self.output.format
    }
}

/// Inspects all directories and, with `--yes`, forces a new cluster from the best one.
pub(super) fn recover(args: &RecoverArgs) -> Result<Report, RecoveryError> {
    let plan = match recovery::plan(&args.data_dirs)? {
        Inspection::Planned(plan) => plan,
        Inspection::Sealed(sealed) => return finish_interrupted(&sealed, args),
    };

    // Report what a recovery from the chosen directory means. Without --yes, that is all.
    let findings = Findings::gather(&plan, args)?;
    let mut lines = findings.lines(&plan, args.yes);
    let json = findings.json(&plan, args.yes);
    let is_behind_archive = findings.is_behind_archive();
    let objection = findings.quorum_objection.or(findings.archive_objection);
    if !args.yes {
        lines.extend(closing_lines(plan.interrupted(), objection));
        return Ok(Report { lines, json });
    }

    // Do not drop writes that still exist, in a running cluster or in the archive.
    if let Some(objection) = objection {
        return Err(objection);
    }

    let options = Options { fence: args.fence, is_behind_archive, replaces_running: args.force };
    let recovered = block_on(recovery::execute(&plan, options))??;
    let mut report = with_outcome(Report { lines, json }, plan.chosen(), recovered, args.fence);
    if args.force && !args.fence {
        report.lines.extend(DRILL_ADVICE.lines().map(str::to_owned));
    }
    Ok(report)
}

/// Completes a recovery that was interrupted in its last steps.
fn finish_interrupted(sealed: &Sealed, args: &RecoverArgs) -> Result<Report, RecoveryError> {
    if args.yes {
        sealed.finish(args.force)?;
    }
    let data = &sealed.data;
    let dir = data.root().display().to_string();
    let mut lines = vec![format!("{dir} has already been recovered or restored.")];
    if args.yes && args.force {
        lines.push("If it was recovered, its node no longer waits for the old cluster.".to_owned());
    }
    lines.extend(next_steps(data.root(), data.node_id(), sealed.last_id(), false, false));
    Ok(Report { lines, json: json!({ "data_dirs": [], "chosen": dir, "recovered": true }) })
}

/// Printed after the next steps with `--force`, which is also used to recover a copy of a running cluster's node.
const DRILL_ADVICE: &str = "
If this is a copy for a drill, do none of this: leave the other members running, and serve the copy
at another address, without the node's configuration file.";

/// What the archive and the running members say about a plan.
struct Findings {
    archive: Option<ArchiveFinding>,
    /// The refusal to recover, if a quorum of the old cluster is or may be running.
    quorum_objection: Option<RecoveryError>,
    /// The refusal to recover, if the archive has later writes.
    archive_objection: Option<RecoveryError>,
}

impl Findings {
    fn gather(plan: &Plan, args: &RecoverArgs) -> Result<Self, RecoveryError> {
        // An interrupted recovery has passed both checks, and its node cannot start until it completes.
        let has_begun = plan.interrupted().is_some();
        let config = node_config(&plan.chosen().data, args.config.as_deref());
        let configured = config.as_ref().ok().and_then(|config| config.archive.clone());
        let quorum_objection =
            if args.force || has_begun { None } else { objection(plan.chosen(), &config?)? };

        // The archive may have writes that no directory has.
        let may_object = !args.ignore_archive && !has_begun && quorum_objection.is_none();
        let archive = ArchiveFinding::gather(plan, configured.as_ref(), may_object)?;
        let archive_objection =
            archive.as_ref().filter(|_| may_object).and_then(|archive| archive.objection(plan));
        Ok(Self { archive, quorum_objection, archive_objection })
    }

    fn is_behind_archive(&self) -> bool {
        self.archive.as_ref().is_some_and(ArchiveFinding::has_later_entries)
    }

    /// Describes each directory, the choice among them, and its consequences. `confirmed` is `--yes`.
    fn lines(&self, plan: &Plan, confirmed: bool) -> Vec<String> {
        let Plan { survivors, without_cluster, source, beyond, risk, .. } = plan;
        let mut lines = without_cluster.clone();
        lines.extend(survivors.iter().flat_map(describe_node));
        lines.push(String::new());

        let root = plan.chosen().data.root();
        let dir = root.display();
        lines.push(match beyond.last().map(|last| last.log_id.index) {
            Some(last) => {
                format!(
                    "Selected {dir}; entries merged from all readable logs extend its log to entry {last}."
                )
            }
            None => format!("Selected {dir}, which has the most up-to-date log."),
        });
        if let Some(source) = source {
            lines.push(describe_source(source, root, survivors));
        }
        lines.extend(loss_warnings(plan.chosen(), *risk, beyond.last(), self.is_behind_archive()));
        lines.extend(self.archive.as_ref().map(ArchiveFinding::line));

        // Skip this advice if a recovery has begun or --yes was given: the nodes can no longer start as they were.
        if plan.has_quorum() && plan.interrupted().is_none() && !confirmed {
            lines.push(quorum_advice(*risk).to_owned());
        }
        lines
    }

    fn json(&self, plan: &Plan, confirmed: bool) -> Value {
        json!({
            "data_dirs": plan.survivors.iter().map(node_json).collect::<Vec<_>>(),
            "chosen": plan.chosen().data.root().display().to_string(),
            "may_lack_writes": plan.risk.is_some() || self.is_behind_archive(),
            "archive_ahead": self.archive.as_ref().and_then(ArchiveFinding::is_ahead),
            "has_quorum": plan.has_quorum(),
            "quorum_running": self.quorum_objection.is_some(),
            "is_interrupted": plan.interrupted().is_some(),
            "state_from": plan.source.as_ref().map(source_name),
            "last_log_id": plan.beyond.last().map(|last| LogPosition::from(last.log_id)),
            "recovered": confirmed,
        })
    }
}

/// Adds the outcome of the recovery of `chosen` to the report of the inspection.
fn with_outcome(
    Report { mut lines, mut json }: Report,
    chosen: &Survivor,
    recovered: Recovered,
    fence: bool,
) -> Report {
    let Recovered { revision, bumped, auth_enabled, may_lack_writes, rebuilt, warnings } = recovered;

    // Report what was done.
    if let Some(StagedState { repaired, verified, .. }) = rebuilt {
        let repaired_parts = if repaired == 0 {
            String::new()
        } else {
            format!(", {} of it from other copies", pluralize(repaired, "part"))
        };
        lines.push(format!(
            "rebuilt: the state{repaired_parts}; the hash chain verifies its {verified} changes"
        ));
    }
    lines.push(format!("recovered: revision {revision}, bumped to {bumped}"));
    lines.extend(warnings.iter().map(|warning| format!("note: {warning}")));

    // Tell the operator what to do next.
    if may_lack_writes {
        lines.push("existing leases run out their TTL, and cannot be renewed".to_owned());
    }
    lines.push("clients that held locks must restart".to_owned());
    if auth_enabled {
        lines.push(
            "recent changes to users and roles may be lost; check `kvorum user list` or `etcdctl user list`"
                .to_owned(),
        );
    }
    lines.extend(chosen.former_member_warnings(fence));
    lines.push(STOP_OLD_CLUSTER.to_owned());
    lines.extend(next_steps(
        chosen.data.root(),
        chosen.data.node_id(),
        chosen.last_id(),
        auth_enabled,
        false,
    ));

    if let Some(object) = json.as_object_mut() {
        object.insert("revision".to_owned(), revision.into());
        object.insert("bumped_revision".to_owned(), bumped.into());
        object.insert("warnings".to_owned(), warnings.into());
    }
    Report { lines, json }
}

/// Returns the advice for directories that form a quorum.
fn quorum_advice(risk: Option<Risk>) -> &'static str {
    match risk {
        None => "These nodes form a quorum. Start the nodes instead, to avoid data loss.",
        Some(_) => "These nodes form a quorum, but starting the nodes instead may lose writes too.",
    }
}

/// Returns the closing lines of an inspection, naming the directory whose recovery was interrupted, if any.
fn closing_lines(interrupted: Option<&Survivor>, objection: Option<RecoveryError>) -> [String; 2] {
    if let Some(RecoveryError { message, hint, .. }) = objection {
        return [
            format!("Nothing was changed, and {message}."),
            format!("hint: {}", hint.unwrap_or_default()),
        ];
    }
    let (status, advice) = if let Some(node) = interrupted {
        let dir = node.data.root().display();
        let status = format!("The recovery of {dir} was interrupted, and its node will not start until it");
        (status, "completes: run the command again with --yes.")
    } else {
        let status =
            "Nothing was changed. If the other nodes are permanently lost, back up that directory and";
        (status.to_owned(), "repeat the command with --yes.")
    };
    [status, advice.to_owned()]
}

/// Returns the JSON name of the source of a rebuilt state.
fn source_name(source: &SalvageSource) -> &'static str {
    match source {
        SalvageSource::Log => "log",
        SalvageSource::Copy(_) => "copy",
        SalvageSource::BitCorrected(_) => "repaired_copy",
        SalvageSource::Merged(_) => "merged_copies",
    }
}

/// Describes how the chosen directory's state is rebuilt.
fn describe_source(source: &SalvageSource, own: &Path, all: &[Survivor]) -> String {
    match source {
        SalvageSource::Log => "Its state is rebuilt from its log.".to_owned(),
        SalvageSource::Copy(from) => match all
            .iter()
            .find(|node| node.data.root() != own && from.starts_with(node.data.root()))
        {
            Some(other) => {
                format!("Its state is rebuilt from the one in {} and its log.", other.data.root().display())
            }
            None => "Its state is rebuilt from its snapshot and its log.".to_owned(),
        },
        SalvageSource::BitCorrected(_) => {
            "Its state is rebuilt from a copy whose single-bit errors were corrected using the checksums."
                .to_owned()
        }
        SalvageSource::Merged(_) => {
            "All copies of the state are corrupt. Their readable parts are merged; --yes \
                             shows whether that is enough, and changes nothing if it is not."
                .to_owned()
        }
    }
}

fn describe_node(node: &Survivor) -> Vec<String> {
    let Survivor { data, cluster_state, report } = node;
    let dir = data.root().display();
    let id = data.node_id();
    let cluster = cluster_state.cluster_id;
    let end = report.end.map_or_else(|| "none".to_owned(), |end| LogPosition::from(end).to_string());
    let DataDirReport { applied, revision, .. } = report;

    let mut lines = vec![
        format!("{dir}: node {id} of cluster {cluster}"),
        format!("  end of log: {end}; last applied: entry {applied}, revision {revision}"),
    ];
    let members = report.members().into_iter().map(|(id, addr, votes)| {
        if votes { format!("{id} at {addr}") } else { format!("{id} at {addr} (learner)") }
    });
    lines.push(format!("  members: {}", members.collect::<Vec<_>>().join(", ")));
    if let Some(mark) = last_revision_time(data.root(), cluster) {
        lines.push(format!(
            "  last recorded write: revision {} at {}",
            mark.revision,
            format_time(mark.time_ms)
        ));
    }

    // Name whatever makes the directory incomplete.
    if report.log == Readability::Missing {
        lines.push("  its log is missing: only the applied state is available".to_owned());
    }
    if let Some(corruption) = report.log.corruption() {
        lines.push(format!("  its log is corrupt ({corruption})"));
        lines.push(
            "  its readable entries may include writes that no other directory has, so do not omit it"
                .to_owned(),
        );
    }
    lines
        .extend(report.state.corruption().map(|corruption| format!("  its state is corrupt ({corruption})")));
    if let Some(end) = cluster_state.vote_after {
        lines.push(format!("  it had lost its data directory and was still catching up to {end}"));
    }
    lines
}

/// Returns the data loss warnings for choosing this directory. `beyond` is the last entry added from the
/// merged logs, if any.
fn loss_warnings(
    node: &Survivor,
    risk: Option<Risk>,
    beyond: Option<&Entry>,
    is_behind_archive: bool,
) -> Vec<String> {
    let mut lines = match risk {
            Some(Risk::MissingQuorum) if node.report.log != Readability::Intact || beyond.is_some() => vec![
                "Acknowledged writes may be lost: any that are stored only on the missing nodes or in corrupt log entries cannot be recovered.".to_owned(),
            ],
            Some(Risk::MissingQuorum) => vec![
                "Acknowledged writes may be lost: any that are stored only on the missing nodes cannot be recovered.".to_owned(),
            ],
            Some(Risk::OlderCopies) => vec![
                "These directories are from different times. Writes that were acknowledged after they were copied may be lost.".to_owned(),
            ],
            Some(Risk::Diverged(node)) => vec![format!(
                "Node {node} has committed entries that conflict with this log. Those writes are lost; to keep them instead, pass only its directory."
            )],
            None if is_behind_archive => vec![
                "Acknowledged writes are missing: the archive proves that this is an older copy.".to_owned(),
            ],
            None => vec![
                "No acknowledged write is lost, provided that each directory is the one its node last ran with and not an older copy: the missing nodes could not commit a write alone.".to_owned(),
            ],
        };

    let end = beyond.map(|last| last.log_id).or(node.report.end);
    let last = end.map_or(0, |end| end.index);
    let committed = node.report.committed;
    if last > committed {
        let range = format!("{} to {last}", committed + 1);
        lines.push(format!("Entries {range} may never have been committed, but are applied anyway."));
    }
    lines
}

fn node_json(node: &Survivor) -> Value {
    let Survivor { data, cluster_state, report } = node;
    let members = report.members().into_iter().map(|(id, addr, votes)| {
            json!({ "id": id, "addr": addr, "role": if votes { "voter" } else { "learner" } })
        });
    json!({
        "data_dir": data.root().to_string_lossy(),
        "node_id": data.node_id(),
        "cluster_id": cluster_state.cluster_id.to_string(),
        "last": report.end.map(LogPosition::from),
        "committed_index": report.committed,
        "applied_index": report.applied,
        "revision": report.revision,
        "members": members.collect::<Vec<_>>(),
        "has_log": report.log == Readability::Intact,
        "log_corruption": report.log.corruption(),
        "state_corruption": report.state.corruption(),
        "vote_after": cluster_state.vote_after,
    })
}
