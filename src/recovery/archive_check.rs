//! Finds out whether the archive has more than the survivors of a quorum loss.

use std::time::Duration;

use kvorum_archive::{Position, Target};
use kvorum_config::ArchiveConfig;

use super::plan::Plan;
use crate::store::data_dir::ClusterId;
use crate::store::replay;

/// How long to wait for the archive, which may have been lost with the cluster.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How an archive relates to the survivors.
#[derive(Debug)]
pub enum ArchiveComparison {
    /// It has later entries, and ends at this position.
    Ahead(Position),
    /// It has no later entries.
    NotAhead,
    /// It cannot be read, for this reason.
    Unreadable(String),
}

/// Compares the archive in `config` with the log of `plan`.
pub async fn compare_archive(config: &ArchiveConfig, plan: &Plan) -> ArchiveComparison {
    let last_index = plan.end().map_or(0, |end| end.index);
    match archive_end(config, plan.chosen().cluster_state.cluster_id).await {
        // A position has the index of the next entry.
        Ok(end) if end.index > last_index + 1 => ArchiveComparison::Ahead(end),
        Ok(_) => ArchiveComparison::NotAhead,
        Err(error) => ArchiveComparison::Unreadable(error.to_string()),
    }
}

async fn archive_end(
    config: &ArchiveConfig,
    cluster: ClusterId,
) -> Result<Position, Box<dyn std::error::Error>> {
    let archive = Target::open(&config.target, config.key.clone())?.archive(&cluster.to_string());
    let read = tokio::time::timeout(ARCHIVE_TIMEOUT, replay::end_of(&archive)).await;
    let found = read.map_err(|_| format!("it did not respond within {ARCHIVE_TIMEOUT:?}"))?;
    match found? {
        (Some(end), None) => Ok(end),
        (_, error) => Err(error.unwrap_or_else(|| "it has no backup of this cluster".to_owned()).into()),
    }
}
