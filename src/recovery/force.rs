//! etcd's `--force-new-cluster`: a recovery at the start of a node, from its own directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_core::NodeId;
use kvorum_core::error::StorageError;

use super::RecoveryError;
use super::execute::{Options, Recovered, execute};
use super::plan::Plan;
use super::survivor::Survivor;
use crate::store::data_dir::{DataDir, DataDirError, claim_restored, sync_dir, write_atomically};
use crate::store::repair::inspect::DataDirReport;

/// Marker of a node that has started without `--force-new-cluster` since its last recovery.
const FORCE_REARMED: &str = "force-rearmed";

/// Lets `--force-new-cluster` take effect again on the node in `dir`, which is starting without the flag.
///
/// # Errors
/// [`RecoveryError`] on I/O errors.
pub fn rearm_force(dir: &Path) -> Result<(), RecoveryError> {
    if !dir.join("IDENTITY.old").exists() || dir.join(FORCE_REARMED).exists() {
        return Ok(());
    }
    Ok(write_atomically(dir, FORCE_REARMED, b"")?)
}

/// A start with `--force-new-cluster`.
pub struct Forcing {
    dir: PathBuf,
    /// The recovery, unless the node has no other members to leave, or the flag has been applied before.
    pub plan: Option<Plan>,
}

impl Forcing {
    /// Plans to make the node in `dir` the only member of a new cluster, creating the directory for node `id` if it is
    /// missing. If the node is already alone or in no cluster, only records the request. Plans nothing if the request was
    /// recorded before, unless it was [rearmed](rearm_force) since.
    ///
    /// # Errors
    /// [`RecoveryError`] if the directory is unusable.
    pub fn plan(dir: &Path, id: NodeId) -> Result<Self, RecoveryError> {
        Ok(Self { dir: dir.to_owned(), plan: plan_force(dir, id, dir.join(FORCE_REARMED).exists())? })
    }

    /// Executes the plan. The flag then has no effect until it is rearmed.
    ///
    /// # Errors
    /// [`RecoveryError`] if the recovery fails.
    pub async fn execute(self) -> Result<(), RecoveryError> {
        if let Some(plan) = &self.plan {
            recover_alone(plan).await?;
        }

        let rearmed = self.dir.join(FORCE_REARMED);
        if rearmed.exists() {
            fs::remove_file(&rearmed).map_err(|error| StorageError::file("removing", &rearmed, &error))?;
            sync_dir(&self.dir)?;
        }
        Ok(())
    }
}

fn plan_force(dir: &Path, id: NodeId, is_rearmed: bool) -> Result<Option<Plan>, RecoveryError> {
    // Claim it before recording the request, which would leave a restored directory bound to another node id.
    claim_restored(dir, id)?;
    let data = match DataDir::open_stopped(dir) {
        Err(DataDirError::Missing(_)) => DataDir::open(dir, id)?,
        opened => opened?,
    };

    // The flag may stay in the node's start command, and other members may join before the next start.
    let Some(cluster_state) = data.cluster_state() else {
        return Ok(data.mark_sole_member().map(|()| None)?);
    };
    let mut report = DataDirReport::inspect(&data)?;
    report.correct_single_bit(&data)?;
    if report.members().len() < 2 && !data.is_recovery_incomplete() {
        return Ok(data.mark_sole_member().map(|()| None)?);
    }

    // Applying it again would abandon the members that have joined since, even on an automatic restart.
    if data.was_recovered() && !is_rearmed {
        let advice = "remove the flag; it takes effect again after one start without it";
        tracing::warn!(
            code = "force_new_cluster_ignored",
            advice,
            "ignoring --force-new-cluster: already applied at an earlier start"
        );
        return Ok(None);
    }

    // Recover as `kvorum recover` does, with this directory as the only survivor.
    Plan::new(vec![Survivor { data: Arc::new(data), cluster_state, report }]).map(Some)
}

async fn recover_alone(plan: &Plan) -> Result<(), RecoveryError> {
    let Recovered { revision, bumped, warnings, .. } = execute(plan, Options::default()).await?;

    tracing::warn!(
        code = "new_cluster_forced",
        revision,
        bumped_revision = bumped,
        "forced a new cluster with this node as its only member"
    );
    for detail in warnings {
        tracing::warn!(code = "revision_too_high", detail, "the new revision is unusually high");
    }
    for line in plan.chosen().former_member_warnings(false) {
        tracing::warn!(code = "new_cluster_forced", advice = %line, "former members must stay stopped");
    }
    Ok(())
}
