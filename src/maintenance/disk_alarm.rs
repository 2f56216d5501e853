//! Low-disk alarm: raised before this node's disk fills up or once its state exceeds `quota_bytes`, and
//! disarmed when space is available again.
//!
//! Each voter monitors its own disk. The alarm goes through the Raft log like any write, so every replica
//! rejects writes that add data from the same log entry on. The leader disarms the alarms of members that
//! were removed or are unreachable, since they cannot do it themselves. A manually raised alarm is of a
//! different kind and is left alone.
//!
//! Nodes also reject such writes before proposing them, so that they use no log space. Space is reclaimed
//! without further writes, by `defragmenter`.
//!
//! `quota_bytes` applies to the size of the state after RocksDB compaction (`Db::estimated_live_bytes`): an operator
//! can delete and compact but cannot hurry RocksDB, and short-lived files would make the alarm flap. Raising
//! and disarming have a hysteresis of one eighth. The estimate is off by a few megabytes, so for a quota
//! below `SMALL_QUOTA`, as used to test runbooks, the records themselves are counted.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::Instant as _;
use tokio::time::Instant;

use super::Maintenance;
use crate::command::{Alarm, AlarmKind, Write};
use crate::error::Error;
use crate::store::{DiskSpace, Level};
use crate::{NodeId, tasks};

/// Maximum interval between disk checks.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between disk checks, used when free space is close to the reserve.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Minimum interval when close to the quota. Noticing an exceeded quota late is harmless.
const MIN_QUOTA_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Quotas below this are checked by scanning the whole state, and therefore infrequently.
const SMALL_QUOTA: u64 = 16 << 20;
/// Upper bound on the write throughput of any disk, in bytes per second.
const MAX_DISK_BYTES_PER_SEC: u64 = 2 << 30;
/// How long a member may be unreachable before its alarm is disarmed. It raises the alarm again on its return
/// if necessary.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum age of the last heartbeat response for a member to count as alive.
const MAX_HEARTBEAT_AGE: Duration = Duration::from_secs(5);

/// Monitors the disk until the node is dropped.
pub(super) async fn run(maintenance: Weak<Maintenance>) {
    let mut absences = AbsenceTracker::default();
    loop {
        let Some(maintenance) = maintenance.upgrade() else { return };
        // Check even without a reserve: disk metrics are exported, and an alarm may be left over from a run
        // that had one.
        maintenance.check_space().await;
        {
            let mut updating = pin!(maintenance.update_alarms(&mut absences));
            // Without a quorum this takes a long time, during which the disk may fill up.
            loop {
                tokio::select! {
                    () = &mut updating => break,
                    () = tokio::time::sleep(maintenance.space_check_interval()) => maintenance.check_space().await,
                }
            }
        }
        let interval = maintenance.space_check_interval();
        drop(maintenance);
        tokio::time::sleep(interval).await;
    }
}

/// Returns the minimum time in which `remaining` bytes could be used up, clamped to the allowed intervals.
/// Once they are used up (`None`), there is no urgency.
fn check_interval_for(remaining: Option<u64>, min_interval: Duration) -> Duration {
    let Some(remaining) = remaining else { return MAX_CHECK_INTERVAL };
    Duration::from_millis(remaining / (MAX_DISK_BYTES_PER_SEC / 1_000))
        .clamp(min_interval, MAX_CHECK_INTERVAL)
}

/// Returns `Some(true)` to raise the alarm, `Some(false)` to disarm it, or `None` between the two thresholds,
/// so that it does not flap.
fn alarm_change(level: Level, is_raised: bool) -> Option<bool> {
    match level {
        Level::Critical | Level::Low => (!is_raised).then_some(true),
        Level::Tight => None,
        Level::Ample => is_raised.then_some(false),
    }
}

/// For each member with a raised alarm, the time since which the leader has not heard from it.
#[derive(Debug, Default)]
struct AbsenceTracker(BTreeMap<NodeId, Instant>);

impl AbsenceTracker {
    /// Records whether `member` is alive. Returns whether it has been unreachable for `ABSENCE_TIMEOUT`.
    fn record(&mut self, member: NodeId, is_alive: bool, now: Instant) -> bool {
        if is_alive {
            self.0.remove(&member);
            return false;
        }
        now.duration_since(*self.0.entry(member).or_insert(now)) >= ABSENCE_TIMEOUT
    }
}

impl Maintenance {
    /// Measures free disk space and, if there is a quota, the size of the state.
    async fn check_space(&self) {
        let (space, backend_quota) = (Arc::clone(&self.node.space), Arc::clone(&self.backend_quota));
        let state_machine = self.node.state_machine.clone();
        let counted_up_to = self.has_small_quota().then_some(SMALL_QUOTA);
        // Counting scans the whole state, and a nearly full disk is checked far too often for that.
        let is_due = counted_up_to.is_none() || backend_quota.is_due(MAX_CHECK_INTERVAL / 2);
        // Some file systems are slow to respond.
        let checked = tasks::spawn_blocking(move || {
            if is_due {
                let state_machine = state_machine.mvcc();
                // A count includes no garbage.
                let obsolete = || if counted_up_to.is_some() { 0 } else { state_machine.obsolete_bytes() };
                backend_quota.refresh(|| state_machine.kept_bytes(counted_up_to), obsolete);
            }
            space.refresh_report(&state_machine)?;
            space.disks().try_for_each(DiskSpace::ensure_ballast)
        });
        if let Ok(Err(error)) = checked.await {
            tracing::warn!(code = "disk_check_failed", %error, "failed to check disk space");
        }
    }

    fn has_small_quota(&self) -> bool {
        self.backend_quota.read().is_some_and(|(_, limit)| limit < SMALL_QUOTA)
    }

    /// Returns the time until the next check: the earliest that the alarm could become necessary.
    fn space_check_interval(&self) -> Duration {
        let headroom = |disk: &DiskSpace| disk.usage().free.checked_sub(disk.reserve());
        let disk_headroom = self.node.space.disks().filter_map(headroom).min();
        let quota_headroom = self.backend_quota.read().and_then(|(used, limit)| limit.checked_sub(used));
        let quota_headroom = quota_headroom.filter(|_| !self.has_small_quota());
        check_interval_for(disk_headroom, MIN_CHECK_INTERVAL)
            .min(check_interval_for(quota_headroom, MIN_QUOTA_CHECK_INTERVAL))
    }

    /// Updates the alarms of this node and of absent members.
    async fn update_alarms(&self, absences: &mut AbsenceTracker) {
        if let Err(error) = self.update_own_alarm().await {
            tracing::debug!(%error, "failed to update low-disk alarm; retrying");
        }
        self.disarm_for_absent(absences).await;
    }

    /// Raises or disarms this node's alarm according to free space and the quota.
    async fn update_own_alarm(&self) -> Result<(), Error> {
        let (member, space, backend_quota) = (self.node.id(), self.node.space.fullest(), &self.backend_quota);
        let is_raised = self.node.state_machine.mvcc().alarms().contains(&low_disk(member));
        // A standby must not stop the writes of the voters.
        let level =
            if self.consensus.is_learner() { Level::Ample } else { space.level().min(backend_quota.level()) };
        let Some(raise) = alarm_change(level, is_raised) else { return Ok(()) };
        if self.consensus.raft_status().membership.get_node(&member).is_none() {
            return Ok(());
        }
        // Once the alarm has changed, so must the limit that the leader gives to deletions.
        self.consensus.report_space().await;
        self.set_low_disk(member, raise).await?;
        let (free, reserve) = (space.usage().free, space.reserve());
        if let Some((used, quota)) = backend_quota.read().filter(|_| raise && space.level() > level) {
            tracing::warn!(
                code = "no_space",
                used,
                quota,
                "state size exceeds `quota_bytes`: the cluster rejects writes that add data until space is freed; delete and compact, or raise the quota"
            );
        } else if raise {
            tracing::warn!(
                code = "no_space",
                free,
                reserve,
                "disk is nearly full: the cluster rejects writes that add data until space is freed; delete and compact, or enlarge the disk"
            );
        } else {
            tracing::info!(free, reserve, "space is available again; low-disk alarm disarmed");
        }
        Ok(())
    }

    async fn set_low_disk(&self, member: NodeId, raised: bool) -> Result<(), Error> {
        self.consensus
            .commit_internal(Write::Alarm { kind: AlarmKind::LowDisk, member, raised })
            .await
            .map(drop)
    }

    /// On the leader, disarms the alarms of removed or unreachable members.
    async fn disarm_for_absent(&self, absences: &mut AbsenceTracker) {
        let raised = self.node.state_machine.mvcc().alarms();
        let others = raised.iter().filter(|alarm| alarm.kind == AlarmKind::LowDisk);
        let others: Vec<_> = others.map(|alarm| alarm.member).filter(|id| *id != self.node.id()).collect();
        if !self.consensus.is_leader() || others.is_empty() {
            absences.0.clear();
            return;
        }
        let (metrics, now) = (self.node.metrics(), Instant::now());
        for member in others {
            let is_member = metrics.membership_config.get_node(&member).is_some();
            let last_heartbeat = metrics
                .heartbeat
                .as_ref()
                .and_then(|last_heartbeat| last_heartbeat.get(&member))
                .copied()
                .flatten();
            let is_alive =
                last_heartbeat.is_some_and(|last_heartbeat| last_heartbeat.elapsed() < MAX_HEARTBEAT_AGE);
            if (!is_member || absences.record(member, is_alive, now))
                && self.set_low_disk(member, false).await.is_ok()
            {
                absences.0.remove(&member);
                tracing::warn!(
                    code = "absent_member_alarm_disarmed",
                    member,
                    "disarmed low-disk alarm of absent member"
                );
            }
        }
    }
}

fn low_disk(member: NodeId) -> Alarm {
    Alarm { kind: AlarmKind::LowDisk, member }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_has_hysteresis() {
        for (level, when_raised, when_not) in [
            (Level::Critical, None, Some(true)),
            (Level::Low, None, Some(true)),
            (Level::Tight, None, None),
            (Level::Ample, Some(false), None),
        ] {
            assert_eq!(
                (alarm_change(level, true), alarm_change(level, false)),
                (when_raised, when_not),
                "{level:?}"
            );
        }
    }

    #[test]
    fn member_is_absent_only_after_timeout() {
        let mut absences = AbsenceTracker::default();
        let started = Instant::now();
        assert!(!absences.record(3, false, started));
        assert!(!absences.record(3, false, started + ABSENCE_TIMEOUT / 2));
        assert!(!absences.record(3, true, started + ABSENCE_TIMEOUT / 2));
        assert!(!absences.record(3, false, started + ABSENCE_TIMEOUT));
        assert!(!absences.record(4, false, started + ABSENCE_TIMEOUT));
        assert!(absences.record(3, false, started + ABSENCE_TIMEOUT * 2));
    }
}
