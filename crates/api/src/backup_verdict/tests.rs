//! The verdict for each thing that the members of a cluster can report.

use super::*;
use crate::ArchiveInspection;

const HOUR: u64 = 3_600_000;
const NOW: u64 = 1_000 * HOUR;

fn inspection(ms_ago: u64, damage: Option<&str>) -> ArchiveInspection {
    ArchiveInspection { ms_ago, oldest_base_ms: Some(NOW - HOUR), damage: damage.map(str::to_owned) }
}

fn test_restore(ms_ago: u64, error: Option<&str>) -> TestRestore {
    let error = error.map(str::to_owned);
    TestRestore { node_id: 2, finished_ms: NOW - ms_ago, restored: None, keys: 0, bytes: 0, error }
}

/// Judges a healthy cluster after `change` has altered the reports of its leader and its follower.
fn judge(change: impl FnOnce(&mut ArchiverStatus, &mut ArchiverStatus)) -> BackupVerdict {
    let mut follower = ArchiverStatus { lag_ms: Some(4_000), ..ArchiverStatus::default() };
    let mut leader = ArchiverStatus { inspection: Some(inspection(30_000, None)), ..follower.clone() };
    change(&mut leader, &mut follower);
    let archivers = [(1, &leader), (2, &follower)];
    judge_archive(&ArchiveState::of_cluster(&archivers, Some(1), &ConfigCheck::default(), NOW))
}

#[track_caller]
fn assert_healthy(verdict: &BackupVerdict) {
    assert_eq!(*verdict, BackupVerdict { health: BackupHealth::Healthy, advice: Vec::new() });
}

#[track_caller]
fn assert_fails(verdict: &BackupVerdict, code: &str, message: &str) {
    let [advice] = &verdict.advice[..] else { panic!("{verdict:?}") };
    assert_eq!((verdict.health, advice.code.as_str()), (BackupHealth::Failing, code));
    assert!(advice.message.contains(message), "{advice:?}");
}

#[test]
fn verdict_is_healthy_only_once_a_base_backup_was_seen() {
    assert_healthy(&judge(|_, _| {}));
    assert_eq!(judge(|leader, _| leader.inspection = None).health, BackupHealth::Pending);
    assert_eq!(judge_archive(&ArchiveState::default()).health, BackupHealth::Disabled);
}

#[test]
fn damage_counts_until_the_leader_has_inspected_the_archive_again() {
    let by_follower =
        |ms_ago| judge(|_, follower| follower.inspection = Some(inspection(ms_ago, Some("a hole"))));
    assert_fails(&by_follower(1_000), "backup_damaged", "a hole");
    assert_healthy(&by_follower(60_000));

    let by_leader = judge(|leader, follower| {
        leader.inspection = Some(inspection(30_000, Some("no end")));
        follower.inspection = Some(inspection(1_000, None));
    });
    assert_fails(&by_leader, "backup_damaged", "no end");
}

#[test]
fn lag_fails_beyond_five_minutes_or_four_intervals() {
    let lagging = |lag_ms, interval_ms| {
        judge(|leader, _| (leader.lag_ms, leader.interval_ms) = (Some(lag_ms), interval_ms))
    };
    assert_fails(&lagging(360_000, 5_000), "backup_late", "it ends 6 min ago");
    assert_healthy(&lagging(HOUR, HOUR));
    assert_healthy(&judge(|_, follower| follower.lag_ms = Some(HOUR)));

    let never = judge(|leader, _| (leader.lag_ms, leader.started_ms_ago) = (None, Some(HOUR)));
    assert_fails(&never, "backup_late", "nothing has been archived for 60 min");
}

#[test]
fn latest_test_restore_of_any_member_decides() {
    let tested = |leaders, followers| {
        judge(|leader, follower| {
            leader.last_test_restore = Some(leaders);
            follower.last_test_restore = Some(followers);
        })
    };
    let failed = test_restore(HOUR, Some("log/7 is corrupt"));
    assert_fails(
        &tested(test_restore(2 * HOUR, None), failed.clone()),
        "backup_unverified",
        "log/7 is corrupt",
    );
    assert_healthy(&tested(failed, test_restore(0, None)));

    let old = test_restore(72 * HOUR, None);
    assert_fails(&tested(old.clone(), old), "backup_unverified", "was 3 days ago");
}

#[test]
fn archive_that_is_never_tested_fails() {
    let blocked = judge(|_, follower| follower.test_error = Some("access denied".to_owned()));
    assert_fails(&blocked, "backup_unverified", "node 2 cannot run a test restore: access denied");

    let old = judge(|leader, _| leader.inspection.as_mut().unwrap().oldest_base_ms = Some(NOW - 72 * HOUR));
    assert_fails(&old, "backup_unverified", "no test restore has run for 3 days");
    let pruned = judge(|leader, _| leader.found_ms_ago = Some(72 * HOUR));
    assert_fails(&pruned, "backup_unverified", "no test restore has run for 3 days");
}

#[test]
fn failed_maintenance_is_only_a_warning() {
    let verdict = judge(|leader, _| leader.maintenance_error = Some("failed to prune".to_owned()));
    assert_eq!(verdict.health, BackupHealth::Healthy);
    assert!(verdict.advice[0].message.ends_with("failed to prune"), "{verdict:?}");
}

#[test]
fn mismatch_fails_only_if_it_affects_backups() {
    let leader = ArchiverStatus { inspection: Some(inspection(0, None)), ..ArchiverStatus::default() };
    let differing = |setting: &str| {
        let message = format!("{setting} differs");
        let mismatch =
            Mismatch { setting: setting.to_owned(), values: Vec::new(), message, advice: String::new() };
        let check = ConfigCheck { mismatches: vec![mismatch], ..ConfigCheck::default() };
        judge_archive(&ArchiveState::of_cluster(&[(1, &leader)], Some(1), &check, NOW))
    };
    assert_fails(&differing("archive_retention"), "config_mismatch", "archive_retention differs");
    assert_healthy(&differing("quota_bytes"));
}

#[test]
fn backup_is_advised_to_be_local_only_without_a_leader() {
    let check = ConfigCheck { backup_stopped: Some("no leader".to_owned()), ..ConfigCheck::default() };
    for (leader, step) in [(Some(1), SAVE), (None, SAVE_LOCAL)] {
        let verdict = judge_archive(&ArchiveState::of_cluster(&[], leader, &check, NOW));
        assert_eq!(verdict.advice[0].steps, [step]);
    }
}
