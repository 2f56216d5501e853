//! The advice of `status` for settings that differ between nodes, and for a backup that has stopped.

use kvorum_client::{BackupFault, ConfigCheck, Mismatch};

use super::advice::Advice;
use crate::output::{BAD, WARNING};

/// Returns the advice for each finding. `cluster` holds the options that lead to the cluster.
pub(super) fn advice(check: &ConfigCheck, cluster: &str) -> Vec<Advice> {
    let backup_status = || format!("kvorum backup status {cluster}");
    let mismatches = check.mismatches.iter().map(|Mismatch { message, advice, .. }| Advice {
        style: WARNING,
        words: format!("warning: {message}"),
        steps: format!("# {}", advice.replace("; ", "\n# ")),
    });
    let faults = check.backup_errors.iter().map(|BackupFault { node_id, message }| Advice {
        style: WARNING,
        words: format!("warning: backup fault on node {node_id}: {message}"),
        steps: backup_status(),
    });
    let stopped = check.backup_stopped.iter().map(|reason| Advice {
        style: BAD.bold(),
        words: format!("continuous backup has stopped: {reason}"),
        steps: backup_status(),
    });
    mismatches.chain(faults).chain(stopped).collect()
}
