//! `kvorum recover`: after quorum loss, forces a new single-member cluster from the most up-to-date surviving
//! node.
//!
//! Raft commits an entry once a quorum has it. Among several logs, the one with the latest last entry (by
//! term, leader and index) therefore contains every committed entry that any of them has, and it is chosen.
//! That also holds for a node that had lost its data directory and was still catching up: its log is complete
//! as far as it goes. Writes that only the lost nodes had acknowledged are gone, and their number cannot be
//! determined; `data_loss.rs` decides whether there can be any.
//!
//! The report is based on reading the log and state of every directory in full. If the chosen node's state is
//! unreadable, it is rebuilt (`recovery/salvage.rs`) and extended with entries that only corrupt logs still
//! have, before its directory is modified.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum::recovery::leases::bump_revision;
use kvorum::recovery::leases::retire_leases;
use kvorum::recovery::new_cluster::remove_log;
use kvorum::recovery::salvage::{SalvageSource, StagedState, beyond_log};
use kvorum::store::apply::load_auth_store;
use kvorum::store::data_dir::{
    ClusterState, DataDir, DataDirError, LogPosition, claim_restored, force_new_cluster_at_start, sync_dir,
    write_atomically,
};
use kvorum::store::health::repair_marker::{RepairMarker, Stage};
use kvorum::store::lineage::{ReplacedCluster, set_former_archive};
use kvorum::store::repair::inspect::{DataDirReport, Readability, committed_revision, finish_log};
use kvorum::store::repair::verify_state::verify_state_offline;
use kvorum::{Entry, LogId};
use kvorum_cli::{Format, OutputArgs};
use kvorum_config::locate_data_dir;
use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_units::pluralize;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::ENGINE_OPTIONS;
use super::data_loss::{Risk, assess_risk};
use super::quorum_check::{node_config, objection};
use super::report::{Failure, Report};
use super::restore::{STOP_OLD_CLUSTER, next_steps};
use super::revision_bump::{revision_warnings, unseen_revision};
use super::staleness::{compare_archive, last_write};

/// Text at the end of the command's help.
pub(crate) const HELP: &str = "Examples:
  kvorum recover --data-dir /var/lib/kvorum                  inspect only
  kvorum recover --data-dir kv1 --data-dir kv2               show which one would be selected
  kvorum recover --data-dir kv1 --data-dir kv2 --yes

Recovers from permanent quorum loss: half or more of the voters have lost their data directories.
If they may come back, wait instead, to avoid data loss. The given nodes must be stopped. Each
directory is read in full, which can take a while. With --yes, the most up-to-date one becomes the
only member of a new cluster; copy it first. The others are left unchanged, and are only used to
repair a corrupt state or log. The command refuses while a quorum of the old cluster responds.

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
    /// Recover even if a quorum of the old cluster is running
    #[arg(long)]
    force: bool,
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

/// The data directory of a surviving node.
struct SurvivingNode {
    data: Arc<DataDir>,
    cluster_state: ClusterState,
    report: DataDirReport,
}

/// Inspects all directories and, with `--yes`, forces a new cluster from the best one.
pub(super) fn recover(args: &RecoverArgs) -> Result<Report, Failure> {
    ensure_no_duplicates(&args.data_dirs)?;

    // Lock and read each directory. Those that belong to a cluster stay locked until the command ends.
    let mut all = Vec::new();
    let mut lines = Vec::new();
    for dir in &args.data_dirs {
        let data = DataDir::open_stopped(&locate_data_dir(dir))?;
        ensure_not_taking_over(&data, dir)?;
        if data.needs_force_new_cluster() {
            return finish_interrupted(&data, args.yes);
        }
        let Some(cluster_state) = data.cluster_state() else {
            lines.push(format!("the node in {} belongs to no cluster and has no data", dir.display()));
            continue;
        };
        all.push(SurvivingNode::read(data, cluster_state)?);
    }
    if all.is_empty() {
        return Err(
            Failure::new("data_dir", lines.join("; ")).hint("pass the data directories of other nodes")
        );
    }

    // Choose a directory, and report what a recovery from it means. Without --yes, that is all.
    let plan = RecoveryPlan::prepare(&mut all)?;
    let findings = Findings::gather(&plan, args)?;
    lines.extend(findings.lines(&plan, args.yes));
    let json = findings.json(&plan, args.yes);
    if !args.yes {
        lines.extend(closing_lines(findings.interrupted, findings.objection));
        return Ok(Report { lines, json });
    }

    // Do not replace a cluster that is still running.
    if let Some(objection) = findings.objection {
        return Err(objection);
    }

    let may_lose_writes = findings.risk.is_some() || findings.archive_ahead == Some(true);
    let mut report = execute(plan, args.fence, may_lose_writes, Report { lines, json })?;
    if args.force && !args.fence {
        report.lines.push(DRILL_ADVICE.to_owned());
    }
    Ok(report)
}

/// Printed after the next steps with `--force`, which is also used to recover a copy of a running cluster's node.
const DRILL_ADVICE: &str = "
If this is a copy for a drill, do none of this: leave the other members running, and serve the copy
at another address, without the node's configuration file.";

/// What the operator must know before a plan is executed.
struct Findings<'a> {
    /// Why acknowledged writes may be lost, if they may.
    risk: Option<Risk>,
    /// Whether the healthy nodes among those given form a quorum.
    has_quorum: bool,
    /// The node whose earlier recovery was interrupted, if any.
    interrupted: Option<&'a SurvivingNode>,
    /// Whether the archive has later entries, if there is one and it is readable.
    archive_ahead: Option<bool>,
    archive_line: Option<String>,
    /// The refusal to recover, if a quorum of the old cluster is or may be running.
    objection: Option<Failure>,
}

impl<'a> Findings<'a> {
    /// Checks `plan` against the other directories, the archive and the running members.
    fn gather(plan: &RecoveryPlan<'a>, args: &RecoverArgs) -> Result<Self, Failure> {
        let RecoveryPlan { all, chosen, .. } = *plan;
        let end = plan.end();

        let risk = plan.risk()?;
        let healthy = all.iter().filter(|node| node.is_healthy()).map(|node| node.data.node_id());
        let has_quorum = chosen.report.has_quorum(&healthy.collect());
        let interrupted = all.iter().find(|node| node.data.is_recovery_incomplete());

        // The archive may have writes that no directory has. The comparison needs a valid configuration.
        let config = node_config(&chosen.data, args.config.as_deref());
        let (archive_ahead, archive_line) = if let Ok(config) = &config
            && let Some(archive) = &config.archive
        {
            let last_index = end.map_or(0, |end| end.index);
            let (is_ahead, line) = compare_archive(archive, chosen.cluster_state.cluster_id, last_index);
            (is_ahead, Some(line))
        } else {
            (None, None)
        };

        // Look for a running quorum. An interrupted recovery has passed this check, and its node cannot start until it
        // completes.
        let objection = if args.force || interrupted.is_some() {
            None
        } else {
            objection(&chosen.data, &chosen.report, &config?)?
        };

        Ok(Self { risk, has_quorum, interrupted, archive_ahead, archive_line, objection })
    }

    /// Describes each directory, the choice among them, and its consequences. `confirmed` is `--yes`.
    fn lines(&self, plan: &RecoveryPlan<'_>, confirmed: bool) -> Vec<String> {
        let RecoveryPlan { all, chosen, source, beyond } = plan;
        let mut lines: Vec<_> = all.iter().flat_map(SurvivingNode::lines).collect();
        lines.push(String::new());

        let dir = chosen.data.root().display();
        lines.push(match beyond.last().map(|last| last.log_id.index) {
            Some(last) => {
                format!(
                    "Selected {dir}; entries merged from all readable logs extend its log to entry {last}."
                )
            }
            None => format!("Selected {dir}, which has the most up-to-date log."),
        });
        if let Some(source) = source {
            lines.push(describe_source(source, &chosen.others_of(all)));
        }
        lines.extend(chosen.warnings(self.risk, beyond.last()));
        lines.extend(self.archive_line.clone());

        // Skip this advice if a recovery has begun or --yes was given: the nodes can no longer start as they were.
        if self.has_quorum && self.interrupted.is_none() && !confirmed {
            lines.push(quorum_advice(self.risk).to_owned());
        }
        lines
    }

    fn json(&self, plan: &RecoveryPlan<'_>, confirmed: bool) -> Value {
        json!({
            "data_dirs": plan.all.iter().map(SurvivingNode::json).collect::<Vec<_>>(),
            "chosen": plan.chosen.data.root().display().to_string(),
            "may_lack_writes": self.risk.is_some(),
            "archive_ahead": self.archive_ahead,
            "has_quorum": self.has_quorum,
            "quorum_running": self.objection.is_some(),
            "is_interrupted": self.interrupted.is_some(),
            "state_from": plan.source.as_ref().map(source_name),
            "last_log_id": plan.beyond.last().map(|last| LogPosition::from(last.log_id)),
            "recovered": confirmed,
        })
    }
}

/// Executes `plan`, and adds the outcome to the report of the inspection. With `fence`, even a learner fences.
fn execute(
    plan: RecoveryPlan<'_>,
    fence: bool,
    may_lose_writes: bool,
    Report { mut lines, mut json }: Report,
) -> Result<Report, Failure> {
    let RecoveryPlan { chosen, source, beyond, .. } = plan;

    // Build any new state next to the node's own first, so that a failure to build it changes nothing.
    let staged = chosen.stage(source, &beyond).map_err(|error| {
        let unchanged = "nothing has changed. To use a less up-to-date directory, pass it alone; to use a \
                         backup or an archive, run `kvorum restore`";
        Failure::from(error).hint(unchanged)
    })?;
    let Recovered { revision, bumped, auth_enabled, verified } =
        chosen.recover(staged, &beyond, fence, may_lose_writes).map_err(|failure| {
            failure
                .hint("the node will not start until recovery completes: fix the cause and rerun the command")
        })?;

    // Report what was done.
    if let (Some(StagedState { repaired, .. }), Some(verified)) = (staged, verified) {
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
    let warnings = revision_warnings(bumped);
    lines.extend(warnings.iter().map(|warning| format!("note: {warning}")));

    // Tell the operator what to do next.
    if may_lose_writes {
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
        last_id(&chosen.data, &chosen.report),
        auth_enabled,
        false,
    ));

    if let Some(object) = json.as_object_mut() {
        object.insert("revision".to_owned(), revision.into());
        object.insert("bumped_revision".to_owned(), bumped.into());
        object.insert("warnings".to_owned(), warnings.into());
    }
    Ok(Report { lines, json })
}

/// Marker of a node that has started without `--force-new-cluster` since its last recovery.
const FORCE_REARMED: &str = "force-rearmed";

/// Lets `--force-new-cluster` take effect again on the node in `dir`, which is starting without the flag.
pub(super) fn rearm_force(dir: &Path) -> Result<(), Failure> {
    if !dir.join("IDENTITY.old").exists() || dir.join(FORCE_REARMED).exists() {
        return Ok(());
    }
    Ok(write_atomically(dir, FORCE_REARMED, b"")?)
}

/// Makes the node in `dir` the only member of a new cluster, creating the directory for node `id` if it is
/// missing. If the node is already alone or in no cluster, only records the request. Does nothing if the
/// request was recorded before, unless it was [rearmed](rearm_force) since.
pub(super) fn force_single_member(dir: &Path, id: NodeId) -> Result<(), Failure> {
    let rearmed = dir.join(FORCE_REARMED);
    apply_force(dir, id, rearmed.exists())?;
    if rearmed.exists() {
        fs::remove_file(&rearmed).map_err(|error| StorageError::file("removing", &rearmed, &error))?;
        sync_dir(dir)?;
    }
    Ok(())
}

fn apply_force(dir: &Path, id: NodeId, is_rearmed: bool) -> Result<(), Failure> {
    // Claim it before recording the request, which would leave a restored directory bound to another node id.
    claim_restored(dir, id)?;
    let data = match DataDir::open_stopped(dir) {
        Err(DataDirError::Missing(_)) => DataDir::open(dir, id)?,
        opened => opened?,
    };

    // The flag may stay in the node's start command, and other members may join before the next start.
    let Some(cluster_state) = data.cluster_state() else { return Ok(data.mark_sole_member()?) };
    let mut report = DataDirReport::inspect(&data)?;
    report.correct_single_bit(&data)?;
    if report.members().len() < 2 && !data.is_recovery_incomplete() {
        return Ok(data.mark_sole_member()?);
    }

    // Applying it again would abandon the members that have joined since, even on an automatic restart.
    if data.was_recovered() && !is_rearmed {
        let advice = "remove the flag; it takes effect again after one start without it";
        tracing::warn!(
            code = "force_new_cluster_ignored",
            advice,
            "ignoring --force-new-cluster: already applied at an earlier start"
        );
        return Ok(());
    }

    // Recover as `kvorum recover` does, with this directory as the only survivor.
    let node = SurvivingNode { data: Arc::new(data), cluster_state, report };
    let plan = RecoveryPlan::best(std::slice::from_ref(&node))?;
    let may_lose_writes = plan.risk()?.is_some();
    let RecoveryPlan { source, beyond, .. } = plan;
    let staged = node.stage(source, &beyond)?;
    let Recovered { revision, bumped, .. } = node.recover(staged, &beyond, false, may_lose_writes)?;

    tracing::warn!(
        code = "new_cluster_forced",
        revision,
        bumped_revision = bumped,
        "forced a new cluster with this node as its only member"
    );
    for detail in revision_warnings(bumped) {
        tracing::warn!(code = "revision_too_high", detail, "the new revision is unusually high");
    }
    for line in node.former_member_warnings(false) {
        tracing::warn!(code = "new_cluster_forced", advice = %line, "former members must stay stopped");
    }
    Ok(())
}

/// Returns the highest id among the node and its former peers, which must not start again.
fn last_id(data: &DataDir, report: &DataDirReport) -> NodeId {
    report.members().into_iter().map(|(id, ..)| id).fold(data.node_id(), NodeId::max)
}

/// Returns the advice for directories that form a quorum.
fn quorum_advice(risk: Option<Risk>) -> &'static str {
    match risk {
        None => "These nodes form a quorum. Start the nodes instead, to avoid data loss.",
        Some(_) => "These nodes form a quorum, but starting the nodes instead may lose writes too.",
    }
}

/// Returns the closing lines of an inspection, naming the directory whose recovery was interrupted, if any.
fn closing_lines(interrupted: Option<&SurvivingNode>, objection: Option<Failure>) -> [String; 2] {
    if let Some(Failure { message, hint, .. }) = objection {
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

/// Rejects a directory that is given twice, which would otherwise appear locked by another process.
fn ensure_no_duplicates(dirs: &[PathBuf]) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    for dir in dirs {
        // Different paths may refer to one directory. A missing one is reported later.
        if !seen.insert(dir.canonicalize().unwrap_or_else(|_| dir.clone())) {
            let message = format!("{} is given twice", dir.display());
            return Err(Failure::new("data_dir", message).hint("pass each directory once"));
        }
    }
    Ok(())
}

/// Rejects a directory whose takeover of etcd's data is not complete. Its import would pass for an interrupted
/// recovery, and its next start would continue the takeover whatever a recovery had changed.
fn ensure_not_taking_over(data: &DataDir, dir: &Path) -> Result<(), Failure> {
    if !data.etcd_files().is_taking_over() {
        return Ok(());
    }
    let message = format!("the takeover of etcd's data in {} is not complete", dir.display());
    Err(Failure::new("data_dir", message).hint(
        "start all members to finish it. If some are lost, recover from one that has finished it. If there is \
         none, see \"The way back\" in docs/how-to/take-over-etcd.md, and run etcd with --force-new-cluster",
    ))
}

/// Completes a recovery that was interrupted in its last steps, which the node would also perform at startup.
fn finish_interrupted(data: &DataDir, confirmed: bool) -> Result<Report, Failure> {
    if confirmed {
        remove_log(data)?;
    }
    let dir = data.root().display().to_string();
    let mut lines = vec![format!("{dir} has already been recovered or restored.")];
    let last_id = DataDirReport::inspect(data).map_or(data.node_id(), |report| last_id(data, &report));
    lines.extend(next_steps(data.root(), data.node_id(), last_id, false, false));
    Ok(Report { lines, json: json!({ "data_dirs": [], "chosen": dir, "recovered": true }) })
}

/// The chosen directory, and how to complete it from the others.
struct RecoveryPlan<'a> {
    /// All given directories that belong to a cluster, including the chosen one.
    all: &'a [SurvivingNode],
    chosen: &'a SurvivingNode,
    /// Where to rebuild its state from, if its own is unreadable.
    source: Option<SalvageSource>,
    /// Entries from other logs that extend its own.
    beyond: Vec<Entry>,
}

impl<'a> RecoveryPlan<'a> {
    /// Makes the [best](Self::best) plan, and adds the memberships in the entries from other logs to the chosen
    /// node's report.
    fn prepare(all: &'a mut [SurvivingNode]) -> Result<Self, Failure> {
        let RecoveryPlan { chosen, source, beyond, .. } = RecoveryPlan::best(all)?;
        let root = chosen.data.root().to_owned();
        for node in all.iter_mut().filter(|node| node.data.root() == root) {
            node.report.record_memberships(&beyond);
        }

        let all: &'a [SurvivingNode] = all;
        let chosen =
            all.iter().find(|node| node.data.root() == root).expect("the chosen node is in the list");
        Ok(Self { all, chosen, source, beyond })
    }

    /// Returns why the recovered node may lack acknowledged writes, if it may.
    fn risk(&self) -> Result<Option<Risk>, StorageError> {
        let directories: Vec<_> = self.all.iter().map(|node| (&*node.data, &node.report)).collect();
        assess_risk((&*self.chosen.data, &self.chosen.report), self.end(), &directories)
    }

    /// Returns the last entry that the recovered node will have applied.
    fn end(&self) -> Option<LogId> {
        self.beyond.last().map(|last| last.log_id).or(self.chosen.report.end)
    }

    /// Plans recovery from the most up-to-date directory. If its state cannot be rebuilt, falls back to one
    /// with an intact state that the logs can advance equally far.
    fn best(all: &'a [SurvivingNode]) -> Result<Self, Failure> {
        let most_advanced = choose(all)?;
        let others = most_advanced.others_of(all);
        let failure = match most_advanced.salvage_source(&others) {
            Ok(source) => {
                let has_corrupt_log = all.iter().any(|node| node.report.log.corruption().is_some());
                let beyond = if has_corrupt_log { most_advanced.beyond_log(&others)? } else { Vec::new() };
                return Ok(Self { all, chosen: most_advanced, source, beyond });
            }
            Err(failure) => failure,
        };

        for chosen in all.iter().filter(|node| node.report.state == Readability::Intact) {
            let beyond = chosen.beyond_log(&chosen.others_of(all))?;
            if beyond.last().map(|last| last.log_id) >= most_advanced.report.end {
                return Ok(Self { all, chosen, source: None, beyond });
            }
        }
        Err(failure)
    }
}

/// Returns the most up-to-date directory.
fn choose(all: &[SurvivingNode]) -> Result<&SurvivingNode, Failure> {
    // If the logs end alike, prefer the one that an interrupted recovery has already advanced.
    let progress = |node: &&SurvivingNode| (node.report.end, node.report.applied);
    let Some(chosen) = all.iter().max_by_key(progress) else {
        return Err(Failure::new("data_dir", "no data directory was given"));
    };

    let cluster = chosen.cluster_state.cluster_id;
    if let Some(other) = all.iter().find(|node| node.cluster_state.cluster_id != cluster) {
        let theirs = other.cluster_state.cluster_id;
        let one = chosen.data.root().display();
        let other = other.data.root().display();
        let message = format!("{one} belongs to cluster {cluster}, but {other} to {theirs}");
        return Err(Failure::new("data_dir", message).hint("pass the data directories of one cluster"));
    }
    if chosen.report.members().is_empty() {
        let message = format!("{} has no membership yet", chosen.data.root().display());
        return Err(Failure::new("data_dir", message).hint("there is nothing to recover"));
    }
    Ok(chosen)
}

/// The result of a recovery.
struct Recovered {
    revision: i64,
    bumped: i64,
    auth_enabled: bool,
    /// Number of changes verified, if the state was rebuilt.
    verified: Option<u64>,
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
fn describe_source(source: &SalvageSource, others: &[&SurvivingNode]) -> String {
    match source {
        SalvageSource::Log => "Its state is rebuilt from its log.".to_owned(),
        SalvageSource::Copy(from) => match others.iter().find(|other| from.starts_with(other.data.root())) {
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

impl SurvivingNode {
    /// Reads the node's whole log and state.
    fn read(data: DataDir, cluster_state: ClusterState) -> Result<Self, Failure> {
        let mut report = DataDirReport::inspect(&data)?;
        report.read_all(&data)?;
        report.correct_single_bit(&data)?;
        Ok(Self { data: Arc::new(data), cluster_state, report })
    }

    /// Returns whether the directory has every entry that its node ever acknowledged.
    fn has_all_acknowledged(&self) -> bool {
        self.report.log == Readability::Intact && self.cluster_state.vote_after.is_none()
    }

    /// Returns whether the node could start normally.
    fn is_healthy(&self) -> bool {
        let marker = RepairMarker::load(&self.data);
        let needs_repair =
            marker.is_some_and(|marker| marker.stage != Stage::Repaired && marker.applies_to(&self.data));
        self.has_all_acknowledged() && self.report.state.corruption().is_none() && !needs_repair
    }

    /// Finds a source to rebuild the state from, or `None` if its own is intact.
    fn salvage_source(&self, others: &[&Self]) -> Result<Option<SalvageSource>, Failure> {
        let corruption = match &self.report.state {
            Readability::Intact => return Ok(None),
            Readability::Missing => "it is missing",
            Readability::Corrupt(reason) => reason,
        };
        let others: Vec<_> = others.iter().map(|other| &other.report).collect();
        if let Some(source) = SalvageSource::find(&self.data, &self.report, &others)? {
            return Ok(Some(source));
        }
        let dir = self.data.root().display();
        let message = format!(
            "{dir} is the most up-to-date, but its state is unusable ({corruption}) and cannot be rebuilt from its log or the other given directories"
        );
        Err(Failure::new("storage", message).hint(
            "pass the data directories of all surviving nodes, including corrupt ones; or pass only the \
             one to use, and lose the writes that it lacks; or restore a backup or an archive (`kvorum restore`). \
             `kvorum export` or `etcdctl get` saves what a running node can still read",
        ))
    }

    fn others_of<'a>(&self, all: &'a [Self]) -> Vec<&'a Self> {
        all.iter().filter(|node| !std::ptr::eq(*node, self)).collect()
    }

    /// Returns the entries past this node's position that can be salvaged from its own log and those of
    /// `others`.
    fn beyond_log(&self, others: &[&Self]) -> Result<Vec<Entry>, StorageError> {
        let others: Vec<_> = others.iter().map(|other| &*other.data).collect();
        beyond_log(&self.data, &self.report, &others)
    }

    /// Stages a new state next to the node's own, if there is a `source` for one or there are entries
    /// `beyond` its log.
    fn stage(
        &self,
        source: Option<SalvageSource>,
        beyond: &[Entry],
    ) -> Result<Option<StagedState>, StorageError> {
        let source = if source.is_none() && !beyond.is_empty() {
            SalvageSource::from_intact(&self.report)
        } else {
            source
        };
        let Some(source) = source else { return Ok(None) };
        source.stage(&self.data, beyond, &ENGINE_OPTIONS).map(Some)
    }

    /// Returns the record of the node's cluster, whose members are fenced if the node was a voter, or `is_explicit`.
    fn replaced_cluster(&self, is_explicit: bool) -> ReplacedCluster {
        let membership = self.report.membership();
        let survivor = self.data.node_id();
        ReplacedCluster {
            cluster_id: self.cluster_state.cluster_id.to_string(),
            survivor,
            members: if membership.is_voter(survivor) {
                membership.addrs.keys().copied().collect()
            } else {
                BTreeSet::new()
            },
            membership_index: membership.index,
            is_explicit,
        }
    }

    /// Returns warnings about the former members.
    fn former_member_warnings(&self, fence: bool) -> Vec<String> {
        let mine = self.data.node_id();
        let cluster = self.cluster_state.cluster_id;
        let others = self.report.members().into_iter().filter(|(id, ..)| *id != mine);
        let others: Vec<_> = others.map(|(id, addr, _)| format!("{id} at {addr}")).collect();
        if others.is_empty() {
            return Vec::new();
        }

        let fencing = if fence || self.report.membership().is_voter(mine) {
            "they are fenced only once they reach a member of the new cluster at its old address"
        } else {
            "this node was no voter and does not fence them without --fence"
        };
        vec![
            format!(
                "The other members of cluster {cluster} must not start again with their data: {}.",
                others.join(", ")
            ),
            format!(
                "Disable their automatic restart, or remove their data directories: {fencing}, so clients could see two clusters (split brain)."
            ),
        ]
    }

    /// Returns the last revision that the node knew to be committed, or an earlier one if its files are corrupt.
    fn committed_revision(&self, runtime: &Runtime, has_staged: bool) -> Result<i64, StorageError> {
        /// Keeps the result for a rerun, because a recovery declares the whole log committed.
        const FILE: &str = "committed-revision";
        let Self { data, report, .. } = self;
        if data.is_recovery_incomplete() {
            return Ok(fs::read_to_string(data.root().join(FILE))
                .ok()
                .and_then(|text| text.parse().ok())
                .unwrap_or(0));
        }
        // Opening the state would delete a staged one.
        let revision =
            if !has_staged && report.log == Readability::Intact && report.state == Readability::Intact {
                runtime.block_on(committed_revision(data, &ENGINE_OPTIONS))?
            } else {
                report.revision
            };
        write_atomically(data.root(), FILE, revision.to_string().as_bytes()).map(|()| revision)
    }

    /// Makes this node the only member of a new cluster. It is safe to interrupt at any point and rerun.
    /// If it `may_lose_writes`, it retires the leases.
    fn recover(
        &self,
        staged: Option<StagedState>,
        beyond: &[Entry],
        fence: bool,
        may_lose_writes: bool,
    ) -> Result<Recovered, Failure> {
        let data = &self.data;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::new("storage", error))?;

        // Determine the committed revision before the recovery begins, which declares the whole log committed.
        let committed = self.committed_revision(&runtime, staged.is_some())?;
        data.begin_recovery()?;

        // Bring the state up to the end of the log.
        if let Some(staged) = staged {
            staged.install(data)?;
        }
        let store =
            runtime.block_on(finish_log(data, self.report.log == Readability::Intact, &ENGINE_OPTIONS))?;

        // The log is deleted below, so this is the last chance to stop without losing anything.
        let reached = store.applied_log_id();
        if let Some(end) = beyond.last().map(|last| last.log_id).or(self.report.end)
            && reached < Some(end)
        {
            return Err(Failure::new(
                "storage",
                format!("the state has not reached {}", LogPosition::from(end)),
            ));
        }
        let revision = store.mvcc().revision();
        let verified =
            if staged.is_some() { Some(verify_state_offline(&store.mvcc(), &data.state())?) } else { None };

        if may_lose_writes {
            retire_leases(&store.mvcc())?;
        }

        // Skip the revisions that clients may have seen on the lost nodes, and record which cluster is replaced.
        let bumped = bump_revision(&store.mvcc(), committed.min(revision), unseen_revision(revision))?;
        let auth_enabled = load_auth_store(&store.mvcc())?.is_enabled();
        set_former_archive(
            &store.mvcc(),
            &self.cluster_state.cluster_id.to_string(),
            Some(self.replaced_cluster(fence)),
        )?;
        store.flush()?;
        drop(store);

        data.drop_fence()?;
        // From here on, the node can finish the recovery at its next start.
        force_new_cluster_at_start(data.root(), data.node_id())?;
        remove_log(data)?;
        Ok(Recovered { revision, bumped, auth_enabled, verified })
    }

    fn lines(&self) -> Vec<String> {
        let Self { data, cluster_state, report } = self;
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
        lines.extend(last_write(data.root(), cluster));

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
        lines.extend(
            report.state.corruption().map(|corruption| format!("  its state is corrupt ({corruption})")),
        );
        if let Some(end) = cluster_state.vote_after {
            lines.push(format!("  it had lost its data directory and was still catching up to {end}"));
        }
        lines
    }

    /// Returns the data loss warnings for choosing this directory. `beyond` is the last entry added from the
    /// merged logs, if any.
    fn warnings(&self, risk: Option<Risk>, beyond: Option<&Entry>) -> Vec<String> {
        let mut lines = match risk {
            Some(Risk::MissingQuorum) if self.report.log != Readability::Intact || beyond.is_some() => vec![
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
            None => vec![
                "No acknowledged write is lost, provided that each directory is the one its node last ran with and not an older copy: the missing nodes could not commit a write alone.".to_owned(),
            ],
        };

        let end = beyond.map(|last| last.log_id).or(self.report.end);
        let last = end.map_or(0, |end| end.index);
        let committed = self.report.committed;
        if last > committed {
            let range = format!("{} to {last}", committed + 1);
            lines.push(format!("Entries {range} may never have been committed, but are applied anyway."));
        }
        lines
    }

    fn json(&self) -> Value {
        let Self { data, cluster_state, report } = self;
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
}
