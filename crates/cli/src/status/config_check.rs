//! `status` advice on settings that differ between nodes, and on a stopped backup.

use kvorum_client::{BackupError, ConfigCheck, Mismatch};

use super::advice::Advice;
use crate::output::{BAD, WARNING};

/// Returns the advice for each finding. `cluster` holds the cluster's connection options.
pub(super) fn advice(check: &ConfigCheck, cluster: &str) -> Vec<Advice> {
    let backup_status = || format!("kvorum backup status {cluster}");
    let mismatches = check.mismatches.iter().map(|Mismatch { message, advice, .. }| Advice {
        style: WARNING,
        message: format!("warning: {message}"),
        steps: format!("# {}", advice.replace("; ", "\n# ")),
    });
    let errors = check.backup_errors.iter().map(|BackupError { node_id, message }| Advice {
        style: WARNING,
        message: format!("warning: backup error on node {node_id}: {message}"),
        steps: backup_status(),
    });
    let stopped = check.backup_stopped.iter().map(|reason| Advice {
        style: BAD.bold(),
        message: format!("continuous backup has stopped: {reason}"),
        steps: backup_status(),
    });
    mismatches.chain(errors).chain(stopped).collect()
}
