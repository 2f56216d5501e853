//! Disaster recovery after quorum loss: runs `kvorum recover`, as `kvorum status` advises.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use serde::Deserialize;

use crate::cluster::{Cluster, read_records};
use crate::history::NodeState;
use crate::restores;

/// Time allowed for the recovered node to serve its data.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the node is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The fields of `kvorum recover`'s report that the harness needs.
#[derive(Debug, Deserialize)]
struct Report {
    chosen: String,
    revision: i64,
    /// The revision at which the new cluster starts.
    bumped_revision: i64,
}

/// Recovers a new cluster from all data directories, and reads the state of its only node.
pub(super) async fn recover(cluster: &mut Cluster) -> Result<NodeState> {
    cluster.stop().await?;

    let mut command = restores::command(&cluster.settings.binary);
    command.args(["recover", "--yes", "--json"]);
    for node in cluster.nodes() {
        command.arg("--data-dir").arg(node.disk.data());
    }
    let output = restores::run(command).await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let report: Report = serde_json::from_slice(&output.stdout).map_err(|error| {
        anyhow!("`kvorum recover` exited with {}: {error}: {}", output.status, stderr.trim())
    })?;
    let is_chosen = |dir: &Path| dir == Path::new(&report.chosen);
    let chosen = cluster.nodes().find(|node| is_chosen(&node.disk.data())).map(|node| node.id);
    let id = chosen.with_context(|| {
        format!("`kvorum recover` chose {}, which is not a node's data directory", report.chosen)
    })?;
    if let Some(node) = cluster.node_mut(id) {
        node.release();
    }
    let at = format!("&revision={}", report.bumped_revision);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        cluster.supervise_for(POLL_INTERVAL).await?;
        let node = cluster.node(id).context("no such node")?;
        match read_records(&cluster.http, node.direct(), &at, report.bumped_revision).await {
            Ok(Some(records)) => {
                let revision = report.revision;
                return Ok(NodeState { node: id, revision, records, ..NodeState::default() });
            }
            Ok(None) | Err(_) if Instant::now() < deadline => {}
            Ok(None) => bail!("the recovered node does not respond"),
            Err(error) => bail!("failed to read the recovered node: {error:#}"),
        }
    }
}
