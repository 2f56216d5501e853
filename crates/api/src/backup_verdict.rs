//! The verdict on continuous backup. Every rule for it is in [`judge_archive`]; `kvorum status`, `kvorum backup status`,
//! the console and the metric `backup_needs_attention` only show the result.

use kvorum_units::format_elapsed;
use serde::{Deserialize, Serialize};

use crate::advice::advice;
use crate::{Advice, ArchiverStatus, ConfigCheck, MemberBackupError, Mismatch, Severity, TestRestore};

/// Maximum acceptable age of the last daily test restore.
const MAX_TEST_RESTORE_AGE_MS: u64 = 2 * 86_400_000;

const SAVE: &str = "kvorum backup create /backup {cluster}   # until this is fixed";
const SAVE_LOCAL: &str = "kvorum backup create /backup --consistency local {cluster}   # until this is fixed";
const SEE_LEADER: &str = "# see the leader's log for details; `kvorum status` shows which node that is";
const AWAIT_REPAIR: &str =
    "# the leader takes a new base backup, at most once an hour; find out what changed the archive";

/// Whether the cluster could be restored from its archive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum BackupHealth {
    /// It could, as far as any member knows.
    Healthy,
    /// Nothing is wrong, but nothing is known to be restorable yet.
    Pending,
    /// The archive cannot be relied on.
    Failing,
    /// No member has an archive.
    Disabled,
    /// The node gives no verdict, or one that this release does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The verdict on an archive, and its reasons.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupVerdict {
    /// The verdict.
    pub health: BackupHealth,
    /// The problems, and how to fix them. Any that is more than a warning makes the archive fail.
    pub advice: Vec<Advice>,
}

/// What is known about a cluster's archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveState {
    /// Whether any member has an archive.
    pub is_configured: bool,
    /// Whether no leader can be reached, so that only a local backup can succeed.
    pub is_leaderless: bool,
    /// Why nothing is being archived.
    pub stopped: Option<String>,
    /// The archive settings that differ between members.
    pub mismatches: Vec<Mismatch>,
    /// The members that cannot use the archive.
    pub errors: Vec<MemberBackupError>,
    /// The state of the leader's archiver.
    pub writer: Option<ArchiverStatus>,
    /// Why a client that reads the archive directly cannot list it.
    pub unreadable: Option<String>,
    /// Milliseconds since a member last began to inspect the archive.
    pub inspected_ms_ago: Option<u64>,
    /// Whether a base backup is known to exist.
    pub has_base: bool,
    /// What is missing or unusable in the latest base backup and the log after it.
    pub damage: Option<String>,
    /// The last completed test restore.
    pub last_test_restore: Option<TestRestore>,
    /// Milliseconds since then, or else since the archive began; zero if no test is expected.
    pub untested_ms: u64,
    /// A member that cannot run a test restore.
    pub test_error: Option<MemberBackupError>,
}

impl ArchiveState {
    /// Combines the `archivers` of the members that responded, by member ID. `now_ms` is the Unix time.
    pub fn of_cluster(
        archivers: &[(u64, &ArchiverStatus)],
        leader: Option<u64>,
        check: &ConfigCheck,
        now_ms: u64,
    ) -> Self {
        let all = || archivers.iter().map(|(_, archiver)| *archiver);
        let writer = archivers.iter().find(|(id, _)| Some(*id) == leader).map(|(_, archiver)| *archiver);

        // The leader knows best where the archive should end, so a later inspection only adds to its own.
        let inspections = || all().filter_map(|archiver| archiver.inspection.as_ref());
        let leaders = writer.and_then(|writer| writer.inspection.as_ref());
        let latest = inspections().min_by_key(|inspection| inspection.ms_ago);
        let current = || leaders.into_iter().chain(latest);
        let began_ms = current().find_map(|inspection| inspection.oldest_base_ms);

        let tests = all().filter_map(|archiver| archiver.last_test_restore.as_ref());
        let last_test_restore = tests.max_by_key(|test| test.finished_ms).cloned();
        // Pruning keeps the oldest base backup young, so also count the time for which the leader has known the archive.
        let age_ms = began_ms.map(|began_ms| now_ms.saturating_sub(began_ms));
        let untested_ms = match &last_test_restore {
            Some(test) => now_ms.saturating_sub(test.finished_ms),
            None => age_ms.max(writer.and_then(|writer| writer.found_ms_ago)).unwrap_or(0),
        };
        let test_error = archivers.iter().find_map(|(node_id, archiver)| {
            Some(MemberBackupError { node_id: *node_id, message: archiver.test_error.clone()? })
        });

        Self {
            is_configured: !archivers.is_empty(),
            is_leaderless: leader.is_none(),
            stopped: check.backup_stopped.clone(),
            mismatches: check.mismatches.iter().filter(|it| it.affects_backup()).cloned().collect(),
            errors: check.backup_errors.clone(),
            writer: writer.cloned(),
            unreadable: None,
            inspected_ms_ago: latest.map(|inspection| inspection.ms_ago),
            has_base: began_ms.is_some(),
            damage: current().find_map(|inspection| inspection.damage.clone()),
            last_test_restore,
            untested_ms,
            test_error,
        }
    }
}

/// Returns whether an archive in this state can be relied on, and why not.
pub fn judge_archive(state: &ArchiveState) -> BackupVerdict {
    let error =
        |code, node_id, message, steps: &[&str]| advice(code, Severity::Error, node_id, message, steps);
    let save = if state.is_leaderless { SAVE_LOCAL } else { SAVE };
    let mut found = Vec::new();

    if let Some(reason) = &state.stopped {
        found.push(error(
            "backup_stopped",
            None,
            format!("continuous backup has stopped: {reason}"),
            &[save],
        ));
    }
    if let Some(failure) = &state.unreadable {
        found.push(error("backup", None, failure.clone(), &[]));
    }
    if let Some(damage) = &state.damage {
        found.push(error(
            "backup_damaged",
            None,
            format!("the archive is damaged: {damage}"),
            &[AWAIT_REPAIR, save],
        ));
    }
    found.extend(state.mismatches.iter().map(Advice::mismatch));
    for MemberBackupError { node_id, message } in &state.errors {
        let message = format!("backup error on node {node_id}: {message}");
        found.push(error("backup_needs_attention", Some(*node_id), message, &[save]));
    }
    if let Some(message) = state.writer.as_ref().and_then(lateness) {
        found.push(error("backup_late", None, message, &[SEE_LEADER]));
    }
    if let Some(message) = doubt(state) {
        found.push(error("backup_unverified", None, message, &[save]));
    }

    let health = if !found.is_empty() {
        BackupHealth::Failing
    } else if !state.is_configured {
        BackupHealth::Disabled
    } else if state.has_base {
        BackupHealth::Healthy
    } else {
        let message = "nothing can be restored from the archive yet".to_owned();
        let wait = "# a new archive is restorable once its first base backup is complete";
        found.push(advice("backup_empty", Severity::Warning, None, message, &[wait]));
        BackupHealth::Pending
    };

    // The log still reaches the archive, but restores grow slower, or the archive larger.
    if let Some(failure) = state.writer.as_ref().and_then(|writer| writer.maintenance_error.as_ref()) {
        let message = format!("the leader cannot maintain the archive: {failure}");
        found.push(advice("archiving_failed", Severity::Warning, None, message, &[SEE_LEADER]));
    }
    BackupVerdict { health, advice: found }
}

/// Describes how far the archive is behind, if that is too far.
fn lateness(writer: &ArchiverStatus) -> Option<String> {
    let lag_ms = writer.lag_ms.or(writer.started_ms_ago).filter(|lag_ms| *lag_ms > writer.max_lag_ms())?;
    let lag = format_elapsed(lag_ms);
    Some(match writer.lag_ms {
        Some(_) => format!("the archive is lagging: it ends {lag} ago"),
        None => format!("nothing has been archived for {lag}"),
    })
}

/// Describes why no recent test restore shows that the archive is usable, unless one does or none is due yet.
fn doubt(state: &ArchiveState) -> Option<String> {
    let last = state.last_test_restore.as_ref();
    if let Some(failure) = last.and_then(|test| test.error.as_ref()) {
        return Some(format!("the last test restore failed: {failure}"));
    }
    // An outage of the target is reported once, for the leader.
    if let (Some(MemberBackupError { node_id, message }), None) = (&state.test_error, &state.stopped) {
        return Some(format!("node {node_id} cannot run a test restore: {message}"));
    }

    let age = format_elapsed(state.untested_ms);
    (state.untested_ms > MAX_TEST_RESTORE_AGE_MS).then(|| match last {
        Some(_) => format!("the last test restore was {age} ago; a follower should run one every day"),
        None => format!("no test restore has run for {age}; a follower should run one every day"),
    })
}

#[cfg(test)]
mod tests;
