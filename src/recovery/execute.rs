//! Executes the plan of a recovery. It is safe to interrupt at any point, and to plan and execute again.

use std::fs;

use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;

use super::RecoveryError;
use super::new_cluster::remove_log;
use super::old_cluster::OldCluster;
use super::plan::Plan;
use super::revision_bump::revision_warnings;
use super::salvage::StagedState;
use super::seal::{Revisions, Succession, seal};
use super::survivor::Survivor;
use crate::backups::etcd_import::ENGINE_OPTIONS;
use crate::store::apply::load_auth_store;
use crate::store::data_dir::{LogPosition, write_atomically};
use crate::store::repair::inspect::{self, Readability, finish_log};
use crate::store::repair::verify_state::verify_state_offline;

/// Keeps the committed revision for a rerun, because a recovery declares the whole log committed.
const COMMITTED_REVISION: &str = "committed-revision";

/// What an operator has decided or found beyond a plan.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Whether even a learner fences the former members.
    pub fence: bool,
    /// Whether the archive has entries that the plan lacks.
    pub is_behind_archive: bool,
    /// Whether the node may start while the old cluster has a quorum.
    pub replaces_running: bool,
}

/// The result of a recovery.
#[derive(Debug)]
pub struct Recovered {
    /// The revision at the end of the log.
    pub revision: i64,
    /// The revision from which the new cluster continues.
    pub bumped: i64,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
    /// Whether acknowledged writes may be lost, so that the leases were retired.
    pub may_lack_writes: bool,
    /// The state that replaced the node's own, if it was rebuilt.
    pub rebuilt: Option<StagedState>,
    /// Warnings for the operator.
    pub warnings: Vec<String>,
}

/// Makes the chosen node of `plan` the only member of a new cluster.
///
/// # Errors
/// [`RecoveryError`] if storage fails. Its hint says whether anything has changed.
pub async fn execute(plan: &Plan, options: Options) -> Result<Recovered, RecoveryError> {
    // Build any new state next to the node's own first, so that a failure to build it changes nothing.
    let staged = plan.chosen().stage(plan.source.clone(), &plan.beyond).map_err(|error| {
        let unchanged = "nothing has changed. To use a less up-to-date directory, pass it alone; to use a \
                         backup or an archive, run `kvorum restore`";
        RecoveryError::from(error).hint(unchanged)
    })?;

    replace_cluster(plan, staged, options).await.map_err(|error| {
        error.hint("the node will not start until recovery completes: fix the cause and rerun the command")
    })
}

async fn replace_cluster(
    plan: &Plan,
    mut staged: Option<StagedState>,
    options: Options,
) -> Result<Recovered, RecoveryError> {
    let node = plan.chosen();
    let data = &node.data;

    // Determine the committed revision before the recovery begins, which declares the whole log committed.
    let committed = committed_revision(node, staged.is_some()).await?;
    data.begin_recovery()?;

    // Bring the state up to the end of the log.
    if let Some(staged) = staged {
        staged.install(data)?;
    }
    let state = finish_log(data, node.report.log == Readability::Intact, &ENGINE_OPTIONS).await?;

    // The log is deleted below, so this is the last chance to stop without losing anything.
    if let Some(end) = plan.end()
        && state.applied_log_id() < Some(end)
    {
        let message = format!("the state has not reached {}", LogPosition::from(end));
        return Err(RecoveryError::new("storage", message));
    }
    if let Some(staged) = &mut staged {
        staged.verified = verify_state_offline(&state.mvcc(), &data.state())?;
    }
    let revision = state.mvcc().revision();
    let auth_enabled = load_auth_store(&state.mvcc())?.is_enabled();

    if Mutant::EarlyLogRemoval.is_active() {
        remove_log(data)?;
    }

    // Once the directory is sealed, the node can finish the recovery at its next start.
    data.drop_fence()?;
    if options.replaces_running {
        OldCluster::forget(data)?;
    } else {
        OldCluster::of(node).record(data)?;
    }
    let may_lack_writes = plan.risk.is_some() || options.is_behind_archive;
    let succession = Succession {
        former_archive: &node.cluster_state.cluster_id.to_string(),
        replaced: Some(node.replaced_cluster(options.fence)),
        may_lack_writes,
        revisions: Revisions::Bumped { committed: committed.min(revision), newest: revision },
    };
    let bumped = seal(data.root(), data.node_id(), &state.mvcc(), succession)?;
    drop(state);
    remove_log(data)?;

    let warnings = revision_warnings(bumped);
    Ok(Recovered { revision, bumped, auth_enabled, may_lack_writes, rebuilt: staged, warnings })
}

/// Returns the last revision that `node` knew to be committed, or an earlier one if its files are corrupt.
async fn committed_revision(node: &Survivor, has_staged: bool) -> Result<i64, StorageError> {
    let Survivor { data, report, .. } = node;
    if data.is_recovery_incomplete() {
        let recorded = fs::read_to_string(data.root().join(COMMITTED_REVISION));
        return Ok(recorded.ok().and_then(|text| text.parse().ok()).unwrap_or(0));
    }

    // Opening the state would delete a staged one.
    let revision = if !has_staged && report.log == Readability::Intact && report.state == Readability::Intact
    {
        inspect::committed_revision(data, &ENGINE_OPTIONS).await?
    } else {
        report.revision
    };
    write_atomically(data.root(), COMMITTED_REVISION, revision.to_string().as_bytes()).map(|()| revision)
}
