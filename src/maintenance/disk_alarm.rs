//! Low-disk alarms: raised before the cluster runs out of space, and disarmed when space is available again.
//!
//! An alarm goes through the Raft log like any write, so every replica rejects writes that add data from the same log
//! entry on. A manually raised alarm is of a different kind and is left alone.
//!
//! - A voter raises `LowDisk` if its state exceeds `quota_bytes`, or if a disk that holds mostly its own data is nearly
//!   full: nothing else could be freed there. The leader disarms it for members that were removed or are unreachable.
//! - A disk that another program fills costs the cluster only that voter (I14). The leader raises `QuorumLowDisk` while
//!   the running voters that have room are no quorum.
//!
//! Nodes also reject such writes before proposing them, so that they use no log space. Space is reclaimed
//! without further writes, by `defragmenter`.
//!
//! `quota_bytes` applies to the size of the state after RocksDB compaction (`Db::estimated_live_bytes`): an operator
//! can delete and compact but cannot hurry RocksDB, and short-lived files would make the alarm flap. Raising
//! and disarming have a hysteresis of one eighth. The estimate is off by a few megabytes, so for a quota
//! below `SMALL_QUOTA`, as used to test runbooks, the records themselves are counted.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::command::{Alarm, AlarmKind, Command, Write};
use kvorum_core::error::Error;
use openraft::Instant as _;
use tokio::time::Instant;

use super::Maintenance;
use crate::consensus::space_limits::{STALE_AGE, VoterSpace};
use crate::raft_types::is_quorum;
use crate::store::{DiskSpace, Level};
use crate::tasks::housekeeping;
use crate::{Membership, Vote, tasks};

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

/// What the task remembers between checks.
struct Monitor {
    absences: AbsenceTracker,
    /// Whether this node has reported that it is short of space.
    is_short: bool,
    /// The vote under which it has last led, and since when.
    leadership: Option<(Vote, Instant)>,
}

/// Monitors the disk until the node is dropped.
pub(super) async fn run(maintenance: Weak<Maintenance>) {
    let mut monitor = Monitor { absences: AbsenceTracker::default(), is_short: false, leadership: None };
    loop {
        let Some(maintenance) = maintenance.upgrade() else { return };
        // Check even without a reserve: disk metrics are exported, and an alarm may be left over from a run
        // that had one.
        maintenance.check_space().await;

        {
            let mut updating = pin!(maintenance.update_alarms(&mut monitor));
            // Without a quorum this takes a long time, during which the disk may fill up.
            loop {
                tokio::select! {
                    () = &mut updating => break,
                    () = tokio::time::sleep(maintenance.space_check_interval()) => maintenance.check_space().await,
                }
            }
        }

        let interval = maintenance.space_check_interval();
        let level_changed = Arc::clone(&maintenance.consensus.space_limits.level_changed);
        drop(maintenance);

        // A check that is due sooner must not wait for the others.
        let due = if interval < MAX_CHECK_INTERVAL {
            Instant::now() + interval
        } else {
            housekeeping::next_run(interval)
        };
        let _ = tokio::time::timeout_at(due, level_changed.notified()).await;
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

/// Returns the members that should have the `QuorumLowDisk` alarm, given those that have it `raised`. A leader that
/// `is_new` may just not have the reports of all `voters` yet.
fn quorum_alarms(
    membership: &Membership,
    voters: &[VoterSpace],
    raised: &BTreeSet<NodeId>,
    is_new: bool,
) -> BTreeSet<NodeId> {
    let mut short = BTreeSet::new();
    let mut with_room = BTreeSet::new();
    for voter in voters.iter().filter(|it| !it.is_stale) {
        let is_raised = raised.contains(&voter.id);
        let is_short = alarm_change(voter.report.level(), is_raised).unwrap_or(is_raised);
        if is_short {
            short.insert(voter.id);
        } else {
            with_room.insert(voter.id);
        }
    }

    if is_quorum(membership, &with_room) {
        BTreeSet::new()
    } else if is_new && is_quorum(membership, &(&membership.voter_ids().collect::<BTreeSet<_>>() - &short)) {
        raised - &with_room
    } else {
        &(raised - &with_room) | &short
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
        let space = Arc::clone(&self.node.space);
        let backend_quota = Arc::clone(&self.node.backend_quota);
        let state_machine = self.node.state_machine.clone();
        let counted_up_to = self.has_small_quota().then_some(SMALL_QUOTA);
        // Counting scans the whole state, and a nearly full disk is checked far too often for that.
        let is_due = counted_up_to.is_none() || backend_quota.is_due(MAX_CHECK_INTERVAL / 2);
        let dirs = [self.node.data.state(), self.node.data.snapshots(), self.node.data.log()];

        // Some file systems are slow to respond.
        let checked = tasks::spawn_blocking(move || {
            if is_due {
                let state_machine = state_machine.mvcc();
                // A count includes no garbage.
                let obsolete = || if counted_up_to.is_some() { 0 } else { state_machine.obsolete_bytes() };
                backend_quota.refresh(|| state_machine.kept_bytes(counted_up_to), obsolete);
            }
            space.refresh_report(&state_machine)?;
            space.measure_low_disks(&dirs);
            for disk in space.disks() {
                disk.ensure_ballast()?;
            }
            space.grow_flush_ballast(state_machine.mvcc().memory_bytes().write_buffers)
        });
        if let Ok(Err(error)) = checked.await {
            tracing::warn!(code = "disk_check_failed", %error, "failed to check disk space");
        }
    }

    fn has_small_quota(&self) -> bool {
        self.node.backend_quota.read().is_some_and(|(_, limit)| limit < SMALL_QUOTA)
    }

    /// Returns the time until the next check: the earliest that the alarm could become necessary.
    fn space_check_interval(&self) -> Duration {
        let headroom = |disk: &DiskSpace| disk.usage().free.checked_sub(disk.reserve());
        let disk_headroom = self.node.space.disks().filter_map(headroom).min();
        let quota_headroom = self.node.backend_quota.read().and_then(|(used, limit)| limit.checked_sub(used));
        let quota_headroom = if self.has_small_quota() { None } else { quota_headroom };
        check_interval_for(disk_headroom, MIN_CHECK_INTERVAL)
            .min(check_interval_for(quota_headroom, MIN_QUOTA_CHECK_INTERVAL))
    }

    /// Updates the alarms that this node is responsible for.
    async fn update_alarms(&self, monitor: &mut Monitor) {
        self.report_shortage(&mut monitor.is_short).await;
        let updated =
            self.update_quorum_alarms(&mut monitor.leadership).await.and(self.update_own_alarm().await);
        if let Err(error) = updated {
            tracing::debug!(%error, "failed to update low-disk alarm; retrying");
        }
        self.disarm_for_absent(&mut monitor.absences).await;
    }

    /// Tells the operator and the leader when this node becomes short of space, and when it has room again.
    async fn report_shortage(&self, is_short: &mut bool) {
        let Some(changed) = alarm_change(self.node.space.report().level(), *is_short) else { return };
        *is_short = changed;
        // The leader's limit on deletions must change before an alarm does.
        self.consensus.report_space().await;
        match self.node.space.low_disks().into_iter().min_by_key(|disk| Level::from(*disk)) {
            Some(disk) if *is_short => tracing::warn!(
                code = "low_disk",
                free = disk.free_bytes,
                reserve = disk.reserve_bytes,
                used = disk.used_bytes,
                own = disk.own_bytes,
                is_log_disk = disk.is_log_disk,
                "this node is short of disk space, and exits if the disk fills; free space or enlarge the disk"
            ),
            Some(_) | None => tracing::info!("this node has enough disk space again"),
        }
    }

    /// On the leader, raises or disarms `QuorumLowDisk` according to the voters' reports.
    async fn update_quorum_alarms(&self, leadership: &mut Option<(Vote, Instant)>) -> Result<(), Error> {
        let status = self.consensus.raft_status();
        let kind = AlarmKind::QuorumLowDisk;
        if !self.consensus.has_quorum() {
            *leadership = None;
            return Ok(());
        }

        // A new leader may not have the reports of all voters yet.
        leadership.take_if(|(vote, _)| *vote != status.vote);
        let is_new = leadership.get_or_insert((status.vote, Instant::now())).1.elapsed() < STALE_AGE;

        let alarms = self.node.state_machine.mvcc().alarms();
        let raised = alarms.iter().filter(|alarm| alarm.kind == kind).map(|alarm| alarm.member).collect();
        let membership = status.membership.membership();
        let wanted =
            quorum_alarms(membership, &self.consensus.space_limits.voters(membership), &raised, is_new);

        for member in (&wanted - &raised).into_iter().chain(&raised - &wanted) {
            let raised = wanted.contains(&member);
            // It is not forwarded, because the reports of a deposed leader are outdated.
            let proposal = Command::new(Write::Alarm { kind, member, raised }).encode();
            let proposed = self.consensus.propose(proposal, self.node.deadline()).await;
            proposed.map_err(|error| Error::unavailable(error.to_string()))?;
            if raised {
                tracing::warn!(
                    code = "no_space",
                    member,
                    "the running voters that have disk space are no quorum: the cluster rejects writes that add data; free space on this member, or start the others"
                );
            } else {
                tracing::info!(member, "space is available again; low-disk alarm disarmed");
            }
        }
        Ok(())
    }

    /// Raises or disarms this node's alarm according to free space and the quota.
    async fn update_own_alarm(&self) -> Result<(), Error> {
        let member = self.node.id();
        let space = self.node.space.fullest();
        let backend_quota = &self.node.backend_quota;
        let is_raised = self.node.state_machine.mvcc().alarms().contains(&low_disk(member));

        // A node with corrupt data keeps its whole log, however long the repair takes.
        let own_level =
            if self.node.health.is_corrupt() { Level::Ample } else { self.node.space.own_level() };
        // A standby must not stop the writes of the voters.
        let level =
            if self.consensus.is_learner() { Level::Ample } else { own_level.min(backend_quota.level()) };

        let Some(raise) = alarm_change(level, is_raised) else { return Ok(()) };
        if self.consensus.raft_status().membership.get_node(&member).is_none() {
            return Ok(());
        }
        self.set_low_disk(member, raise).await?;

        // Name the quota as the cause if it is tighter than the disk.
        let free = space.usage().free;
        let reserve = space.reserve();
        if let Some((used, quota)) = backend_quota.read()
            && raise
            && own_level > level
        {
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

        // An absent member cannot disarm its own alarm, which would block the cluster's writes indefinitely.
        let metrics = self.node.metrics();
        let now = Instant::now();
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
    fn quorum_alarm_is_active_only_while_the_running_voters_with_room_are_no_quorum() {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, crate::Member::default())).collect();
        let membership = Membership::new(vec![(1..=3).collect()], nodes).unwrap();
        let (down, low, tight, ample) = (0, 90, 120, 200);
        for (free, raised, is_new, wanted) in [
            ([ample, tight, low], &[][..], false, &[][..]),
            ([ample, low, low], &[], true, &[2, 3]),
            ([ample, down, low], &[], false, &[3]),
            ([ample, down, low], &[], true, &[]),
            ([ample, down, low], &[3], true, &[3]),
            ([ample, down, down], &[], false, &[]),
            ([ample, tight, low], &[3], false, &[]),
            ([ample, tight, low], &[2, 3], false, &[2, 3]),
            ([ample, ample, down], &[2, 3], true, &[]),
        ] {
            let voters = (1..).zip(free).map(|(id, free)| {
                let report =
                    crate::store::SpaceReport { free, reserve: 100, ..crate::store::SpaceReport::UNLIMITED };
                VoterSpace { id, report, is_stale: free == down }
            });
            let found = quorum_alarms(
                &membership,
                &voters.collect::<Vec<_>>(),
                &raised.iter().copied().collect(),
                is_new,
            );
            assert_eq!(Vec::from_iter(found), wanted, "{free:?} {raised:?} {is_new}");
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
