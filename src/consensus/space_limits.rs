//! The disk space that the leader lets commands use: that of the fullest voter.
//!
//! A deletion copies its keys and their small values into the history, so a short command can write a gigabyte. A
//! member whose disk cannot hold that would fail at the same entry at every start. Each member therefore reports its
//! free space with its readiness probes, and the leader writes the lowest limit into the command, where apply finds the
//! same number on every replica (I3). Learners do not count, because a standby must not hold up writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::NodeId;
use crate::command::AlarmKind;
use crate::store::{DiskSpace, SpaceReport, StateMachineStore};

/// Age from which a report is stale: a few probe intervals.
const STALE_AGE: Duration = Duration::from_secs(5);
/// How long a stale report still counts: long enough for a restart.
const MAX_AGE: Duration = Duration::from_secs(60);
/// Bytes that commands may take although a report is stale, or that of a member with a low disk is missing. A member
/// that is down must not hold up the others.
const UNREPORTED_BYTES: u64 = 4 << 20;

/// The reports of all members.
pub(crate) struct SpaceLimits {
    id: NodeId,
    own: Arc<DiskSpace>,
    state_machine: StateMachineStore,
    others: Mutex<BTreeMap<NodeId, (SpaceReport, Instant)>>,
}

impl SpaceLimits {
    pub(super) fn new(id: NodeId, own: Arc<DiskSpace>, state_machine: StateMachineStore) -> Self {
        Self { id, own, state_machine, others: Mutex::default() }
    }

    /// Records the report of `member`. It is ignored if the member needs entries up to `purged`, which this node no
    /// longer has: it will get a snapshot instead of applying all that it is behind by.
    pub(super) fn record(&self, member: NodeId, report: SpaceReport, purged: u64) {
        let mut others = self.others.lock();
        others.retain(|other, (_, at)| *other != member && at.elapsed() <= MAX_AGE);
        if report.applied >= purged {
            others.insert(member, (report, Instant::now()));
        }
    }

    /// Returns the lowest value of `field` among the members.
    pub(crate) fn lowest(&self, field: fn(&SpaceReport) -> u64) -> u64 {
        let (store, others) = (self.state_machine.mvcc(), self.others.lock());
        let reported = |member: &NodeId| others.get(member).filter(|(_, at)| at.elapsed() <= MAX_AGE);
        let is_missing = store.alarms().into_iter().any(|alarm| {
            alarm.kind == AlarmKind::LowDisk && alarm.member != self.id && reported(&alarm.member).is_none()
        });
        let unreported = store.copied_bytes().saturating_add(UNREPORTED_BYTES);
        let limits = others.keys().filter_map(reported).map(|(report, at)| {
            if at.elapsed() <= STALE_AGE { field(report) } else { field(report).max(unreported) }
        });
        limits.chain(is_missing.then_some(unreported)).fold(field(&self.own.report()), u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Write;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn fullest_member_that_follows_the_log_sets_the_limit() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let consensus = &node.replica.service.consensus;
        let (limits, report) = (&consensus.space_limits, |applied, limit| SpaceReport {
            applied,
            limit,
            ..SpaceReport::UNLIMITED
        });
        let lowest = || limits.lowest(|report| report.limit);
        node.run(async {
            assert!(lowest() > UNREPORTED_BYTES);
            let alarm = Write::Alarm { kind: AlarmKind::LowDisk, member: 2, raised: true };
            consensus.commit_internal(alarm).await.unwrap();
            // The leader disarms the alarm of a node that is no member, at any moment.
            assert!(lowest() == UNREPORTED_BYTES || limits.state_machine.mvcc().alarms().is_empty());
            limits.record(2, report(7, 1), 7);
            limits.record(3, report(6, 0), 7);
            assert_eq!(lowest(), 1);
            limits.others.lock().get_mut(&2).unwrap().1 -= 2 * STALE_AGE;
            assert_eq!(lowest(), UNREPORTED_BYTES);
        });
    }
}
