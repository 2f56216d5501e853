//! Raises the alarm on this node before its disk is full, or once its state has outgrown `quota_bytes`, and
//! disarms it again.
//!
//! Each node looks at its own disk and says so to all of them: the alarm is a write like others, so
//! that every replica refuses what would add data from the same log entry on. The leader disarms it
//! for members that have left or fallen silent, for they can't. An alarm that somebody raised by
//! hand is one of another kind and left alone.
//!
//! Nodes refuse such writes before they take room in the log, too. Room comes back without further writes: a
//! compaction's removals are flushed and merged, and a snapshot that would keep the old files is built anew.
//!
//! `quota_bytes` counts the state as it is once files are merged (`Db::kept_bytes`): an operator can delete
//! and compact but not hurry RocksDB, and files that come and go would have the alarm flap. An eighth lies
//! between raising and disarming. That estimate is some megabytes off, so against a quota below
//! `SMALL_QUOTA`, with which people try their runbooks, the records themselves are counted.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::Instant as _;
use tokio::time::Instant;

use super::Upkeep;
use crate::command::{Alarm, AlarmKind, Command, Effect, Write};
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::store::Level;
use crate::{NodeId, tasks};

/// The longest time between two looks at the disk.
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// The shortest one, shortly before the reserve is touched.
const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
/// The same before a quota is used up, which does no harm if it is noticed late.
const SHORTEST_PAUSE_OF_QUOTA: Duration = Duration::from_millis(100);
/// Quotas below this are checked by reading the whole state, and therefore without haste.
const SMALL_QUOTA: u64 = 16 << 20;
/// More bytes than any disk writes in a second.
const FASTEST_DISK: u64 = 2 << 30;
/// How long a member may be silent before its alarm counts no more. When it is back, it
/// raises it anew if need be.
const ABSENCE: Duration = Duration::from_secs(60);
/// How recent a sign of life of a member must be.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);

/// Looks after the disk for as long as the node is there.
pub(super) async fn run(upkeep: Weak<Upkeep>) {
    let mut silent = Silent::default();
    loop {
        let Some(upkeep) = upkeep.upgrade() else { return };
        // Without a reserve too: its figures are told, and an alarm may be left from a run
        // that had one.
        upkeep.look_at_space().await;
        {
            let mut telling = pin!(upkeep.tell_of_alarms(&mut silent));
            // Without a majority that takes long, and the disk may fill up meanwhile.
            loop {
                tokio::select! {
                    () = &mut telling => break,
                    () = tokio::time::sleep(upkeep.pause_of_space()) => upkeep.look_at_space().await,
                }
            }
        }
        let pause = upkeep.pause_of_space();
        drop(upkeep);
        tokio::time::sleep(pause).await;
    }
}

/// How long so many bytes can't possibly be used up; there is no haste once they are.
fn pause_before(left: Option<u64>, shortest: Duration) -> Duration {
    let Some(left) = left else { return LONGEST_PAUSE };
    Duration::from_millis(left / (FASTEST_DISK / 1_000)).clamp(shortest, LONGEST_PAUSE)
}

/// The change that the alarm needs, if any: true to raise it. Between the two levels it stays as it
/// is, so that it does not come and go with each file.
fn verdict(level: Level, is_raised: bool) -> Option<bool> {
    match level {
        Level::Critical | Level::Short => (!is_raised).then_some(true),
        Level::Tight => None,
        Level::Ample => is_raised.then_some(false),
    }
}

/// Since when the leader has heard nothing of members that have raised the alarm.
#[derive(Debug, Default)]
struct Silent(BTreeMap<NodeId, Instant>);

impl Silent {
    /// Takes note of whether there was a sign of life, and says whether the member has
    /// been gone for long.
    fn note(&mut self, member: NodeId, is_alive: bool, now: Instant) -> bool {
        if is_alive {
            self.0.remove(&member);
            return false;
        }
        now.duration_since(*self.0.entry(member).or_insert(now)) >= ABSENCE
    }
}

impl Upkeep {
    /// Looks at the disk, and at what the state takes of it if that has a bound.
    async fn look_at_space(&self) {
        let (space, allowance) = (Arc::clone(&self.node.space), Arc::clone(&self.allowance));
        let store = self.node.store.clone();
        let counted_up_to = self.has_small_quota().then_some(SMALL_QUOTA);
        // Counting reads the whole state, and a disk that is nearly full is looked at much more often.
        let is_due = counted_up_to.is_none() || allowance.is_due(LONGEST_PAUSE / 2);
        // Some file systems take their time.
        let looked = tasks::spawn_blocking(move || {
            if is_due {
                allowance.look(|| store.store().kept_bytes(counted_up_to));
            }
            space.look()?;
            space.keep_ballast()
        });
        if let Ok(Err(error)) = looked.await {
            tracing::warn!(%error, "the disk can't be checked");
        }
    }

    fn has_small_quota(&self) -> bool {
        self.allowance.read().is_some_and(|(_, most)| most < SMALL_QUOTA)
    }

    /// How long it can't possibly be time for the alarm.
    fn pause_of_space(&self) -> Duration {
        let space = &self.node.space;
        let on_disk = space.room().free.checked_sub(space.reserve());
        let of_quota = self.allowance.read().and_then(|(used, most)| most.checked_sub(used));
        let of_quota = of_quota.filter(|_| !self.has_small_quota());
        pause_before(on_disk, SHORTEST_PAUSE).min(pause_before(of_quota, SHORTEST_PAUSE_OF_QUOTA))
    }

    /// Sets the alarms of this node and of those that are gone.
    async fn tell_of_alarms(&self, silent: &mut Silent) {
        if let Err(error) = self.tell_of_space().await {
            tracing::debug!(%error, "an alarm can't be set yet; retrying");
        }
        self.disarm_for_absent(silent).await;
    }

    /// Raises or disarms this node's alarm if the disk or the quota says so.
    async fn tell_of_space(&self) -> Result<(), Error> {
        let (member, space, allowance) = (self.node.id(), &self.node.space, &self.allowance);
        let is_raised = self.node.store.store().alarms().contains(&low_disk(member));
        let level = space.level().min(allowance.level());
        let Some(raise) = verdict(level, is_raised) else { return Ok(()) };
        if self.consensus.view().membership.get_node(&member).is_none() {
            return Ok(());
        }
        self.set_low_disk(member, raise).await?;
        let (free, reserve) = (space.room().free, space.reserve());
        if let Some((used, quota)) = allowance.read().filter(|_| raise && space.level() > level) {
            tracing::warn!(
                used,
                quota,
                "the state has outgrown `quota_bytes`: the cluster refuses writes that add data until there is room again; delete and compact, or raise the quota"
            );
        } else if raise {
            tracing::warn!(
                free,
                reserve,
                "the disk is nearly full: the cluster refuses writes that add data until there is room again; delete and compact, or enlarge the disk"
            );
        } else {
            tracing::info!(free, reserve, "there is room again");
        }
        Ok(())
    }

    async fn set_low_disk(&self, member: NodeId, raised: bool) -> Result<(), Error> {
        self.consensus.commit_own(Write::Alarm { kind: AlarmKind::LowDisk, member, raised }).await.map(drop)
    }

    /// As the leader, disarms what members that are gone can't disarm themselves.
    async fn disarm_for_absent(&self, silent: &mut Silent) {
        let raised = self.node.store.store().alarms();
        let others = raised.iter().filter(|alarm| alarm.kind == AlarmKind::LowDisk);
        let others: Vec<_> = others.map(|alarm| alarm.member).filter(|id| *id != self.node.id()).collect();
        if !self.consensus.is_leader() || others.is_empty() {
            silent.0.clear();
            return;
        }
        let (metrics, now) = (self.node.metrics(), Instant::now());
        for member in others {
            let is_member = metrics.membership_config.get_node(&member).is_some();
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(&member)).copied().flatten();
            let is_alive = heard.is_some_and(|heard| heard.elapsed() < SIGN_OF_LIFE);
            if (!is_member || silent.note(member, is_alive, now))
                && self.set_low_disk(member, false).await.is_ok()
            {
                silent.0.remove(&member);
                tracing::warn!(member, "the alarm of a node that is gone was disarmed");
            }
        }
    }

    /// Refuses what would be refused once it is applied, before it takes room in
    /// everybody's log. Deletions too when hardly anything is left of this node's reserve:
    /// what they remove is kept until it is compacted.
    pub(crate) async fn refuse_without_room(
        &self,
        command: &Command,
        deadline: Deadline,
    ) -> Result<(), Error> {
        if self.who_lacks_room(&command.write).is_none() {
            return Ok(());
        }
        // A node that lags could refuse what was carried out meanwhile. If nobody tells how
        // things stand, the log has the last word.
        if self.consensus.wait_for(Consistency::Linearizable, deadline).await.is_err() {
            return Ok(());
        }
        match self.who_lacks_room(&command.write) {
            Some(member) if !self.node.is_remembered(command) => Err(Error::NoSpace { member }),
            Some(_) | None => Ok(()),
        }
    }

    /// The first member that has no room for `write`.
    fn who_lacks_room(&self, write: &Write) -> Option<NodeId> {
        let store = self.node.store.store();
        if store.alarm_of(AlarmKind::Corrupt).is_some() {
            // The refusal names that one then.
            return None;
        }
        if let Some(Alarm { member, .. }) = store.alarm_of(AlarmKind::NoSpace)
            && write.may_add()
        {
            return Some(member);
        }
        let needs_some = write.traits().effect >= Effect::Changes;
        (needs_some && self.node.space.level() == Level::Critical).then(|| self.node.id())
    }
}

fn low_disk(member: NodeId) -> Alarm {
    Alarm { kind: AlarmKind::LowDisk, member }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_does_not_come_and_go_around_one_bound() {
        for (level, when_raised, when_not) in [
            (Level::Critical, None, Some(true)),
            (Level::Short, None, Some(true)),
            (Level::Tight, None, None),
            (Level::Ample, Some(false), None),
        ] {
            assert_eq!((verdict(level, true), verdict(level, false)), (when_raised, when_not), "{level:?}");
        }
    }

    #[test]
    fn a_member_counts_as_gone_only_after_a_long_silence() {
        let mut silent = Silent::default();
        let begun = Instant::now();
        assert!(!silent.note(3, false, begun));
        assert!(!silent.note(3, false, begun + ABSENCE / 2));
        assert!(!silent.note(3, true, begun + ABSENCE / 2));
        assert!(!silent.note(3, false, begun + ABSENCE));
        assert!(!silent.note(4, false, begun + ABSENCE));
        assert!(silent.note(3, false, begun + ABSENCE * 2));
    }
}
