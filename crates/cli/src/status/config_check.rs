//! `status` advice on settings that differ between nodes, and on a stopped backup.

use kvorum_client::{BackupError, ConfigCheck, Mismatch};

use super::advice::Advice;
use crate::failure::Failure;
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

/// Returns the error for the most urgent finding, if any.
pub(super) fn failure(check: &ConfigCheck) -> Option<Failure> {
    let ConfigCheck { mismatches, backup_stopped, backup_errors, .. } = check;
    let stopped =
        backup_stopped.as_ref().map(|_| Failure::failed("backup_stopped", "continuous backup has stopped"));
    let mismatch = mismatches
        .first()
        .map(|it| Failure::failed("config_mismatch", format!("{} differs between nodes", it.setting)));
    let error = backup_errors.first().map(|it| {
        Failure::failed("backup_needs_attention", format!("node {} has a backup error", it.node_id))
    });
    stopped.or(mismatch).or(error)
}
