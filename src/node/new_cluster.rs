//! The steps before a node starts a new cluster from its data: `--force-new-cluster`, and the wait for the old cluster.

use std::sync::Arc;

use kvorum_config::Config;
use tokio::runtime::Runtime;

use super::StartError;
use super::startup::Startup;
use super::startup_probes::with_liveness;
use super::tls::NodeTls;
use crate::recovery::quorum_wait::QuorumWait;
use crate::recovery::{Forcing, OldCluster, RecoveryError};
use crate::store::data_dir::{DataDir, DataDirError};
use crate::takeover;

const FORCING: &str = "forcing a new cluster";
const WAITING: &str = "waiting for the cluster that it would replace, which still has a quorum (KVORUM_ALLOW_SPLIT_BRAIN=true overrides that)";

/// Turns a stopped node into a single-member cluster at its next start, keeping its data, like etcd's
/// `--force-new-cluster`. While its cluster has a quorum, it waits and changes nothing. It takes effect only once while the
/// flag stays: a node that was already alone, or in no cluster, keeps the members that join later. Creates the data
/// directory if it is missing.
///
/// # Errors
/// [`StartError::Force`] if the recovery fails, or another [`StartError`] if the node could not start anyway.
pub fn force_new_cluster(config: &Config) -> Result<(), StartError> {
    takeover::prepare(config, &Startup)?;
    // Find the log first. The recovery handles or reports any other problem.
    if let Some(wal_dir) = config.etcd.as_ref().and_then(|etcd| etcd.wal_dir.as_deref())
        && let Err(error @ DataDirError::WalDir(_)) =
            DataDir::open_with_wal_dir(&config.data_dir, config.id, Some(wal_dir))
    {
        return Err(StartError::Force(RecoveryError::from(error)));
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let forcing = with_liveness(config, FORCING, || Forcing::plan(&config.data_dir, config.id))?;
    if let Some(plan) = &forcing.plan {
        let node = plan.chosen();
        wait_for_old_cluster(config, &node.data, &OldCluster::of(node), &runtime)?;
    }
    let forced = with_liveness(config, FORCING, || runtime.block_on(forcing.execute()));
    // Do not wait for a name lookup that hangs.
    runtime.shutdown_background();
    Ok(forced?)
}

/// Waits until the node in `data` may serve, if it was restored or recovered and has not served yet.
pub(super) fn await_first_start(
    config: &Config,
    data: &Arc<DataDir>,
    runtime: &Runtime,
) -> Result<(), StartError> {
    // The data of an etcd that has run replaces no cluster.
    if config.takeover().is_some_and(|(_, position)| position.restored_digest.is_none()) {
        return Ok(());
    }
    match OldCluster::pending(data)? {
        Some(old) => wait_for_old_cluster(config, data, &old, runtime),
        None => Ok(()),
    }
}

fn wait_for_old_cluster(
    config: &Config,
    data: &Arc<DataDir>,
    old: &OldCluster,
    runtime: &Runtime,
) -> Result<(), StartError> {
    if config.network.allow_split_brain {
        return Ok(());
    }
    let tls = NodeTls::load(config, data.root())?;
    let begin = async { QuorumWait::begin(config, tls.peer_client(config), data, old).await };
    if let Some(wait) = runtime.block_on(begin) {
        with_liveness(config, WAITING, || runtime.block_on(wait.finish()));
    }
    Ok(())
}
