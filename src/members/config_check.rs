//! Compares the settings that must be equal on all members, and checks that the leader is archiving.
//!
//! Each member reports its settings and the state of its archiver in its [`Status`]. Only members that
//! respond are compared, so a node that is down never causes a finding. Findings are only reported: a
//! rolling reconfiguration passes through mismatches, and must not stop any node.
//!
//! Nodes compare every five seconds. Values are normalized first, so `1GiB` equals `1073741824`, and no secret is sent
//! or shown.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_api::{ArchiverStatus, Status};
use kvorum_api::{ConfigCheck, MemberBackupError, Mismatch, SettingValue};
use kvorum_config::UNSET;
use kvorum_core::NodeId;

/// The setting that names the archive's target.
pub(crate) const ARCHIVE_URL: &str = "archive_url";
/// How long a new archive may stay invisible to other nodes. NFS clients cache directories for a minute.
const VISIBILITY_DELAY_MS: u64 = 90_000;
/// Allowance for the time between the reports of two members.
const REPORT_SKEW_MS: u64 = 5_000;
/// The usual time between them. A new archive ends where it began, so without this the order of the reports would decide.
const SAME_POLL_SKEW_MS: u64 = 1_000;

/// The part of a member's [`Status`] that is compared.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Report<'a> {
    id: NodeId,
    settings: &'a BTreeMap<String, String>,
    archiver: Option<&'a ArchiverStatus>,
}

impl<'a> From<&'a Status> for Report<'a> {
    fn from(status: &'a Status) -> Self {
        Self { id: status.node_id, settings: &status.settings, archiver: status.archiver.as_ref() }
    }
}

impl<'a> Report<'a> {
    fn value(self, setting: &str) -> Option<&'a str> {
        self.settings.get(setting).map(String::as_str)
    }

    fn resolved_target(self) -> Option<&'a str> {
        self.archiver?.resolved_target.as_deref()
    }

    /// Returns whether both nodes name the same target, directly or through symbolic links.
    fn shares_target(self, other: Self) -> bool {
        self.value(ARCHIVE_URL) == other.value(ARCHIVE_URL)
            || self.resolved_target().is_some_and(|path| other.resolved_target() == Some(path))
    }
}

/// Compares the `reports` of the members that responded, in the order of their ids.
pub(crate) fn check_reports<'a>(
    reports: impl Iterator<Item = Report<'a>>,
    leader: Option<NodeId>,
) -> ConfigCheck {
    let reports: Vec<_> = reports.collect();
    let leader = reports.iter().copied().find(|report| Some(report.id) == leader);
    let settings: BTreeSet<_> = reports.iter().flat_map(|report| report.settings.keys()).collect();
    let mut backup_errors: Vec<MemberBackupError> = Vec::new();
    for report in &reports {
        let fault = backup_error(*report, leader);
        // All members report a second cluster in the archive with the same message.
        let fault = fault.filter(|message| backup_errors.iter().all(|seen| seen.message != *message));
        backup_errors.extend(fault.map(|message| MemberBackupError { node_id: report.id, message }));
    }
    ConfigCheck {
        mismatches: settings.into_iter().filter_map(|setting| mismatch(setting, &reports)).collect(),
        backup_stopped: leader.and_then(|leader| backup_stopped(leader, &reports)),
        backup_errors,
    }
}

/// Compares one setting, skipping members that omit it because it is unused or unknown there.
fn mismatch(setting: &str, reports: &[Report<'_>]) -> Option<Mismatch> {
    // Group the members by value. Different archive URLs may name the same target.
    let mut groups: Vec<(&str, Vec<Report<'_>>)> = Vec::new();
    for (report, value) in reports.iter().filter_map(|report| Some((*report, report.value(setting)?))) {
        let is_alias = |other: &Report<'_>| setting == ARCHIVE_URL && report.shares_target(*other);
        match groups.iter_mut().find(|(seen, members)| *seen == value || members.iter().any(is_alias)) {
            Some((_, members)) => members.push(report),
            None => groups.push((value, vec![report])),
        }
    }
    if groups.len() < 2 {
        return None;
    }

    // The most common value comes first.
    groups.sort_by_key(|(_, members)| std::cmp::Reverse(members.len()));
    let values = groups.into_iter().map(|(value, members)| SettingValue {
        value: value.to_owned(),
        nodes: members.iter().map(|member| member.id).collect(),
    });
    let values: Vec<_> = values.collect();
    Some(Mismatch {
        setting: setting.to_owned(),
        message: format!("{setting} differs between nodes: {}", describe(&values)),
        advice: format!(
            "{}; set the same {setting} on all nodes, and restart the changed nodes one at a time",
            consequence(setting)
        ),
        values,
    })
}

/// Formats values with their nodes: `8h on nodes 1, 2; unset on node 4`.
pub(crate) fn describe(values: &[SettingValue]) -> String {
    let parts = values.iter().map(|SettingValue { value, nodes }| {
        let ids: Vec<_> = nodes.iter().map(u64::to_string).collect();
        format!("{value} on {} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
    });
    parts.collect::<Vec<_>>().join("; ")
}

fn consequence(setting: &str) -> &'static str {
    match setting {
        ARCHIVE_URL => "only the leader archives, so an election can stop or redirect continuous backup",
        "archive_key_file" => "a leader cannot continue an archive that is encrypted with another key",
        "archive_retention" => "a leader with a shorter retention deletes older backups",
        "auto_compaction_retention" => "a leader with a shorter retention compacts older history",
        "election_timeout_max" | "election_timeout_min" => {
            "a voter with a longer timeout (etcd's --election-timeout) can delay every failover"
        }
        "heartbeat_interval" => "a follower with a shorter interval can take a healthy leader for lost",
        "quota_bytes" => {
            "writes stop for the whole cluster when any node reaches its quota (0 means no quota)"
        }
        "auth_token" | "idempotency_ttl" => "clients see different behavior on different nodes",
        _ => "the leader's value applies",
    }
}

fn backup_stopped(leader: Report<'_>, reports: &[Report<'_>]) -> Option<String> {
    let is_wanted =
        reports.iter().any(|report| report.value(ARCHIVE_URL).is_some_and(|value| value != UNSET));
    if is_wanted && leader.value(ARCHIVE_URL) == Some(UNSET) {
        return Some(format!(
            "node {} is the leader and has no archive_url; set it there and restart the node, or move the \
             leadership with `kvorum leader transfer ID` or `etcdctl move-leader ID`",
            leader.id
        ));
    }
    let error = leader.archiver?.error.as_ref()?;
    Some(format!("node {} is the leader and cannot archive: {error}", leader.id))
}

/// Returns the member's own archive error, or else checks that it sees what the leader writes. Equal paths do
/// not guarantee that: a node whose share is not mounted creates a local directory.
fn backup_error(member: Report<'_>, leader: Option<Report<'_>>) -> Option<String> {
    let archiver = member.archiver?;
    if archiver.blocking_error.is_some() {
        return archiver.blocking_error.clone();
    }

    let leader = leader.filter(|leader| leader.id != member.id)?;
    // An outage of the target is reported once, for the leader.
    let writer = leader.archiver.filter(|writer| writer.error.is_none())?;
    if archiver.error.is_some() || !leader.shares_target(member) {
        return archiver.error.clone();
    }

    // Both reach the target, so compare what they have seen there, and when.
    let exceeds = |age: Option<u64>, other: Option<u64>, margin| {
        age.zip(other).is_some_and(|(age, other)| age.saturating_sub(other) > margin)
    };
    // A node that started after the archive existed has cached no earlier view of the directory.
    let is_newer = exceeds(writer.found_ms_ago, archiver.started_ms_ago, REPORT_SKEW_MS);
    let delay = if is_newer { 0 } else { VISIBILITY_DELAY_MS };
    let is_missing = exceeds(writer.found_ms_ago, archiver.missing_ms_ago, delay);
    let is_stale = exceeds(archiver.lag_ms, writer.lag_ms, writer.max_lag_ms());
    // The leader began an archive although the member had one, which has stood still since.
    let is_replaced = exceeds(archiver.found_ms_ago, writer.created_ms_ago, REPORT_SKEW_MS)
        && exceeds(archiver.lag_ms, writer.created_ms_ago, SAME_POLL_SKEW_MS);
    if !(is_missing || is_stale || is_replaced) {
        return None;
    }

    Some(format!(
        "what the leader archives in {} is not visible on node {}; check that nodes {} and {} mount the \
         same share or use the same S3 endpoint",
        member.value(ARCHIVE_URL).unwrap_or_default(),
        member.id,
        member.id,
        leader.id,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    type Member = (BTreeMap<String, String>, Option<ArchiverStatus>);

    fn member(target: &str, archiver: ArchiverStatus) -> Member {
        ([(ARCHIVE_URL.to_owned(), target.to_owned())].into(), (target != UNSET).then_some(archiver))
    }

    fn healthy(target: &str) -> Member {
        member(target, ArchiverStatus::default())
    }

    fn check(members: &[Member], leader: NodeId) -> ConfigCheck {
        let reports = (1..).zip(members);
        let reports =
            reports.map(|(id, (settings, archiver))| Report { id, settings, archiver: archiver.as_ref() });
        check_reports(reports, Some(leader))
    }

    #[test]
    fn mismatch_is_reported_at_once_and_backup_stops_when_that_node_leads() {
        let members = [healthy(UNSET), healthy("/b"), healthy("/b")];
        let found = check(&members, 2);
        assert_eq!(
            found.mismatches[0].message,
            "archive_url differs between nodes: /b on nodes 2, 3; unset on node 1"
        );
        assert_eq!((found.mismatches.len(), found.backup_stopped), (1, None));
        assert!(
            check(&members, 1)
                .backup_stopped
                .unwrap()
                .starts_with("node 1 is the leader and has no archive_url")
        );
        assert_eq!(check(&[healthy(UNSET), healthy(UNSET)], 1), ConfigCheck::default());
    }

    #[test]
    fn member_of_older_release_is_not_compared() {
        let members = [(BTreeMap::new(), None), healthy("/b")];
        assert_eq!(check(&members, 1), ConfigCheck::default());
    }

    #[test]
    fn symbolic_link_to_same_directory_is_no_mismatch() {
        let resolved = |target, path: &str| {
            member(target, ArchiverStatus { resolved_target: Some(path.to_owned()), ..Default::default() })
        };
        let members = [resolved("/link", "/b"), resolved("/b", "/b"), resolved("/link", "/other-mount")];
        assert_eq!(check(&members, 1), ConfigCheck::default());
        assert_eq!(check(&[resolved("/a", "/a"), resolved("/b", "/b")], 1).mismatches.len(), 1);
    }

    #[test]
    fn archiver_error_stops_backup_only_on_leader() {
        let error = Some("access denied".to_owned());
        let failing = member("/b", ArchiverStatus { error, ..Default::default() });
        let members = [healthy("/b"), failing];
        let found = check(&members, 1);
        assert_eq!((found.backup_stopped, found.backup_errors[0].node_id), (None, 2));
        let stopped = check(&members, 2).backup_stopped.unwrap();
        assert_eq!(stopped, "node 2 is the leader and cannot archive: access denied");
        let [_, failing] = members;
        assert_eq!(check(&[failing.clone(), failing], 1).backup_errors, [], "the target is down for all");
    }

    #[test]
    fn follower_that_cannot_see_leaders_archive_is_reported() {
        let errors = |found_ms_ago, missing_ms_ago, lag_ms| {
            let leader = ArchiverStatus { found_ms_ago, lag_ms: Some(1_000), ..Default::default() };
            let follower = ArchiverStatus { lag_ms, missing_ms_ago, ..Default::default() };
            check(&[member("/b", leader), member("/b", follower)], 1).backup_errors.len()
        };
        assert_eq!(errors(Some(600_000), Some(1_000), None), 1, "the follower's directory is empty");
        assert_eq!(errors(Some(600_000), None, Some(400_000)), 1, "the follower's directory is stale");
        assert_eq!(
            errors(Some(50_000), Some(55_000), None),
            0,
            "the follower checked before archiving started"
        );
        assert_eq!(errors(Some(600_000), None, Some(180_000)), 0, "the follower checks only once a minute");
    }

    #[test]
    fn new_node_without_the_share_is_reported_at_once_as_follower_and_as_leader() {
        let errors = |old: &ArchiverStatus, new: ArchiverStatus, leader| {
            check(&[member("/b", old.clone()), member("/b", new)], leader).backup_errors.len()
        };
        let old = ArchiverStatus { found_ms_ago: Some(20_000), lag_ms: Some(4_000), ..Default::default() };
        let follower = |started| ArchiverStatus {
            started_ms_ago: Some(started),
            missing_ms_ago: Some(1_000),
            ..Default::default()
        };
        assert_eq!(errors(&old, follower(2_000), 1), 1);
        assert_eq!(errors(&old, follower(30_000), 1), 0, "it may have cached the empty directory");
        let leader = |created| ArchiverStatus { created_ms_ago: Some(created), ..Default::default() };
        assert_eq!(errors(&old, leader(2_000), 2), 1);
        assert_eq!(errors(&old, leader(10_000), 2), 0, "the other node sees the new archive advance");
        assert_eq!(errors(&old, leader(25_000), 2), 0, "it created the archive that the other node found");
    }
}
