//! The way out when a majority can't go on: `kvorum recover`, as `kvorum status` says.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use serde::Deserialize;

use crate::cluster::{Cluster, read_records};
use crate::history::NodeState;
use crate::restores;

/// How long the node may take until it shows what was recovered.
const LIMIT: Duration = Duration::from_secs(60);
/// How often it is asked.
const LOOK: Duration = Duration::from_millis(100);

/// The parts of what `kvorum recover` tells that are needed.
#[derive(Debug, Deserialize)]
struct Report {
    chosen: String,
    revision: i64,
    /// The revision at which the new cluster goes on.
    bumped_revision: i64,
}

/// Makes a new cluster of all folders together, and reads what its only node has.
pub(super) async fn recover(cluster: &mut Cluster) -> Result<NodeState> {
    cluster.stop().await?;

    let mut command = restores::command(&cluster.settings.binary);
    command.args(["recover", "--yes", "--json"]);
    for node in cluster.nodes() {
        command.arg("--data-dir").arg(node.disk.data());
    }
    let output = restores::run(command).await?;
    let told = String::from_utf8_lossy(&output.stderr);
    let report: Report = serde_json::from_slice(&output.stdout).map_err(|error| {
        anyhow!("`kvorum recover` ended with {}: {error}: {}", output.status, told.trim())
    })?;
    let is_chosen = |folder: &Path| folder == Path::new(&report.chosen);
    let chosen = cluster.nodes().find(|node| is_chosen(&node.disk.data())).map(|node| node.id);
    let id =
        chosen.with_context(|| format!("`kvorum recover` chose {}, which is no node's", report.chosen))?;
    if let Some(node) = cluster.node_mut(id) {
        node.let_run();
    }
    let at = format!("&revision={}", report.bumped_revision);
    let end = Instant::now() + LIMIT;
    loop {
        cluster.tend(LOOK).await?;
        let node = cluster.node(id).context("there is no such node")?;
        match read_records(&cluster.http, node.direct(), &at, report.bumped_revision).await {
            Ok(Some(records)) => {
                let revision = report.revision;
                return Ok(NodeState { node: id, revision, records, ..NodeState::default() });
            }
            Ok(None) | Err(_) if Instant::now() < end => {}
            Ok(None) => bail!("the recovered node does not answer"),
            Err(error) => bail!("the recovered node can't be read: {error:#}"),
        }
    }
}
