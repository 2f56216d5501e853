//! The disk space that the leader lets commands use.
//!
//! A deletion copies its keys and their small values into the history, so a short command can write a gigabyte. A
//! member whose disk cannot hold that would fail at the same entry at every start. Each member therefore reports its
//! free space with its readiness probes, and the leader writes a limit into the command, where apply finds the same
//! number on every replica (I3). Learners do not count, because a standby must not hold up writes.
//!
//! A large deletion must fit on the fullest voter. Locks depend on lease expiry and on small deletions, which a minority
//! must not hold up (I14), so those need to fit only on the running quorum that has the most room. The exception
//! is a voter that has raised `LowDisk`: if its disk filled, nothing could be freed there.
//!
//! The state holds the total of the estimates for all deleted and rewritten bytes. Every second, a voter reports how
//! far that total may grow: by half of its free space beyond half of its reserve, or by a small amount. Concurrent
//! commands thus share one limit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_core::NodeId;
use kvorum_core::command::{Alarm, AlarmKind, Proposal, Write};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::raft_status::RaftStatus;
use crate::Membership;
use crate::context::NodeContext;
use crate::openraft_network::Transport;
use crate::raft_types::is_quorum;
use crate::store::{DiskSpace, Level, SpaceReport, StateMachineStore};

/// How long a report may fail to advance before it is stale: a few probe intervals.
pub(crate) const STALE_AGE: Duration = Duration::from_secs(5);
/// How long the last report of a member still counts: long enough for a restart.
const MAX_AGE: Duration = Duration::from_secs(60);
/// Bytes that commands may take although a report is stale, or that of a member with a low disk is missing. Lease
/// expiry and deletions of single keys may take as much although a minority has no room.
const SMALL_BYTES: u64 = 4 << 20;
/// Likewise for range deletions. A put can take more.
const SMALL_RANGE_BYTES: u64 = 256 << 10;

/// The reports of all members.
pub(crate) struct SpaceLimits {
    own: Arc<DiskSpace>,
    state_machine: StateMachineStore,
    transport: Transport,
    status: watch::Receiver<RaftStatus>,
    others: Mutex<BTreeMap<NodeId, Received>>,
    /// Notified when another voter reports a new level.
    pub(crate) level_changed: Arc<Notify>,
}

struct Received {
    report: SpaceReport,
    at: Instant,
    /// When a report last showed that the member had applied more, or as much as this node.
    advanced_at: Instant,
}

/// What the leader knows of a voter's disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct VoterSpace {
    pub(crate) id: NodeId,
    pub(crate) report: SpaceReport,
    /// Whether the voter has stopped reporting, or applying.
    pub(crate) is_stale: bool,
}

/// Limits on the [copied bytes](kvorum_mvcc::Store::copied_bytes) of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limits {
    /// For any command.
    any: u64,
    /// For lease expiry, revocations and operations on single keys. It is at least as high.
    pub(crate) small: u64,
    /// For the remaining keys of large leases.
    pub(crate) background: u64,
    /// The voter with the least room, on which a rejected command does not fit.
    pub(crate) fullest: NodeId,
}

impl Limits {
    /// Derives the limits from `voters`, the bytes that are `copied` so far, and the active `alarms`.
    fn new(voters: &[VoterSpace], membership: &Membership, copied: u64, alarms: &[Alarm]) -> Self {
        // A stale report still allows a few more bytes, so that a stopped voter does not block small writes.
        let after = |bytes| copied.saturating_add(bytes);
        let floor = |it: &VoterSpace| if it.is_stale { after(SMALL_BYTES) } else { 0 };
        let lowest = |field: fn(&SpaceReport) -> u64| {
            voters.iter().map(|it| (field(&it.report).max(floor(it)), it.id)).min().unwrap_or_default()
        };

        // The highest limit for which a quorum of running voters has room. A voter with a low-disk alarm lowers it to
        // its own.
        let of_quorum = |field: fn(&SpaceReport) -> u64| {
            let mut running = voters.iter().filter(|it| !it.is_stale).collect::<Vec<_>>();
            let mut ids = BTreeSet::new();
            running.sort_by_key(|it| Reverse(field(&it.report)));
            let last = running.iter().find(|it| ids.insert(it.id) && is_quorum(membership, &ids));
            let limit = last.map_or_else(|| lowest(field).0, |it| field(&it.report));
            let full = voters
                .iter()
                .filter(|it| alarms.contains(&Alarm { kind: AlarmKind::LowDisk, member: it.id }));
            full.map(|it| field(&it.report).max(floor(it))).fold(limit, u64::min)
        };

        // A command must fit on every voter, except that a few bytes need only fit on a quorum.
        let (limit, fullest) = lowest(|it| it.limit);
        let quorum = of_quorum(|it| it.limit);
        let any = limit.max(quorum.min(after(SMALL_RANGE_BYTES)));
        let small = limit.max(quorum.min(after(SMALL_BYTES)));
        Self { any, small, background: of_quorum(|it| it.background_limit), fullest }
    }
}

impl SpaceLimits {
    pub(super) fn new(node: &NodeContext, status: watch::Receiver<RaftStatus>) -> Self {
        let state_machine = node.state_machine.clone();
        let transport = node.transport.clone();
        Self {
            own: Arc::clone(&node.space),
            state_machine,
            transport,
            status,
            others: Mutex::default(),
            level_changed: Arc::default(),
        }
    }

    /// Records the report of `member`. If it `needs_snapshot`, it does not apply all that it is behind by, and so
    /// limits nothing.
    pub(super) fn record(&self, member: NodeId, mut report: SpaceReport, needs_snapshot: bool) {
        let mut others = self.others.lock();
        let at = Instant::now();
        let previous = others.remove(&member);
        if previous.as_ref().map_or(Level::Ample, |it| it.report.level()) != report.level() {
            self.level_changed.notify_one();
        }
        let is_behind = report.applied < self.state_machine.applied_index().load(Ordering::Acquire);
        let stuck = previous.filter(|it| is_behind && it.report.applied == report.applied);
        if needs_snapshot {
            (report.limit, report.background_limit) = (u64::MAX, u64::MAX);
        }
        others.insert(member, Received { report, at, advanced_at: stuck.map_or(at, |it| it.advanced_at) });
    }

    /// Returns the reports of this node, and of the other voters in `membership` that have sent one.
    pub(crate) fn voters(&self, membership: &Membership) -> Vec<VoterSpace> {
        let mut others = self.others.lock();
        let pauses = &self.transport.peer_status().pauses;
        let is_voter = |id: &NodeId| membership.get_joint_config().iter().any(|voters| voters.contains(id));
        others.retain(|id, it| is_voter(id) && !pauses.exceeds(it.at.elapsed(), MAX_AGE));
        let others = others.iter().map(|(id, it)| VoterSpace {
            id: *id,
            report: it.report,
            is_stale: pauses.exceeds(it.advanced_at.elapsed(), STALE_AGE),
        });
        others
            .chain([VoterSpace { id: self.transport.node_id(), report: self.own.report(), is_stale: false }])
            .collect()
    }

    /// Returns the current limits.
    pub(crate) fn get(&self) -> Limits {
        let store = self.state_machine.mvcc();
        let membership = Arc::clone(&self.status.borrow().membership);
        let mut voters = self.voters(membership.membership());
        let alarms = store.alarms();
        for alarm in alarms.iter().filter(|alarm| AlarmKind::AUTOMATIC.contains(&alarm.kind)) {
            if voters.iter().all(|it| it.id != alarm.member) {
                let report = SpaceReport { limit: 0, background_limit: 0, ..SpaceReport::UNLIMITED };
                voters.push(VoterSpace { id: alarm.member, report, is_stale: true });
            }
        }
        Limits::new(&voters, membership.membership(), store.copied_bytes(), &alarms)
    }

    /// Returns the one of `limits` that applies to `proposal`. It is decoded only while a voter is nearly full.
    pub(super) fn select(&self, limits: Limits, proposal: &Proposal) -> u64 {
        let is_small = || match proposal.decode().map(|command| command.write) {
            Ok(Write::Txn(txn)) => txn.has_only_point_ops(),
            Ok(Write::LeaseRevoke { id }) => self.state_machine.leases().get(id).is_none_or(|it| !it.ending),
            Ok(_) | Err(_) => true,
        };
        if limits.small > limits.any && is_small() { limits.small } else { limits.any }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;
    use crate::node::replica::testing::{NOWHERE, Node};

    const AMPLE: u64 = 1 << 30;

    fn three_voters() -> Membership {
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, Member::default())).collect();
        Membership::new(vec![(1..=3).collect()], nodes).unwrap()
    }

    #[test]
    fn fullest_voter_limits_large_deletions_and_the_best_running_quorum_small_ones() {
        for (room, stale, has_alarm, [any, small, background]) in [
            ([AMPLE, AMPLE, AMPLE / 2], 0, false, [AMPLE / 2, AMPLE / 2, AMPLE]),
            ([AMPLE, AMPLE, 7], 0, false, [SMALL_RANGE_BYTES, SMALL_BYTES, AMPLE]),
            ([AMPLE, AMPLE, 7], 0, true, [7; 3]),
            ([AMPLE, AMPLE, 7], 3, true, [SMALL_BYTES; 3]),
            ([AMPLE, AMPLE, 7], 2, false, [7; 3]),
            ([AMPLE, 9, 7], 0, false, [9; 3]),
        ] {
            let voters = (1..).zip(room).map(|(id, limit)| {
                let report = SpaceReport { limit, background_limit: limit, ..SpaceReport::UNLIMITED };
                VoterSpace { id, report, is_stale: id == stale }
            });
            let alarm = has_alarm.then_some(Alarm { kind: AlarmKind::LowDisk, member: 3 });
            let limits = Limits::new(&voters.collect::<Vec<_>>(), &three_voters(), 0, alarm.as_slice());
            assert_eq!(limits, Limits { any, small, background, fullest: 3 }, "{room:?} {stale} {has_alarm}");
        }
    }

    #[test]
    fn report_is_stale_if_it_is_behind_and_does_not_advance() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let consensus = &node.replica.service.consensus;
        node.run(consensus.commit_internal(Write::LeaseRenew { ids: Vec::new() })).unwrap();
        let limits = SpaceLimits::new(&consensus.node, consensus.raft_status.clone());
        let later = |applied, needs_snapshot| {
            limits.others.lock().values_mut().for_each(|it| it.advanced_at -= 2 * STALE_AGE);
            limits.record(2, SpaceReport { applied, limit: 0, ..SpaceReport::UNLIMITED }, needs_snapshot);
            limits.voters(&three_voters()).remove(0)
        };
        let found = [0, 0, 1, 1, 999, 999].map(|applied| later(applied, false).is_stale);
        assert_eq!(found, [false, true, false, true, false, false]);
        assert_eq!([false, true].map(|needs_snapshot| later(0, needs_snapshot).report.limit), [0, u64::MAX]);
    }

    #[test]
    fn missing_report_of_a_member_with_an_alarm_limits_large_deletions() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let consensus = &node.replica.service.consensus;
        let limits = &consensus.space_limits;
        assert!(limits.get().any > SMALL_BYTES);
        let alarm = Write::Alarm { kind: AlarmKind::LowDisk, member: 2, raised: true };
        node.run(consensus.commit_internal(alarm)).unwrap();
        // The leader disarms the alarm of a node that is no member, at any moment.
        assert!(limits.get().any == SMALL_BYTES || limits.state_machine.mvcc().alarms().is_empty());
    }
}
