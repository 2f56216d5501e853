//! The brake: what keeps the old cluster from being written to while it is handed over.
//!
//! Alarms do it, for they hold for all clients at once, on all members, across restarts, and go with one
//! command. The first, `NOSPACE`, ends puts and lets everything be read; the second, `CORRUPT`, ends
//! deletions and the ends of leases too. No key is touched by either. They are raised for a member that no
//! cluster has, so that they are known as those of a migration.

use std::time::Duration;

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;
use tonic::Status;

use super::endpoint::{MIGRATION, PATIENCE, Side, revision_of};
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// The member for which they are raised: its number spells the word.
const MEMBER: u64 = u64::from_be_bytes(*b"\0migrate");

/// Alarms that are raised, or are to be.
pub(super) struct Brake {
    /// Whether they are: an operator may have stopped all that writes.
    pub(super) raises_alarms: bool,
    is_on: bool,
}

impl Brake {
    pub(super) fn new(raises_alarms: bool) -> Self {
        Self { raises_alarms, is_on: false }
    }

    /// Refuses an old cluster that a former run has stopped, and that may have been handed over. Answers its
    /// id.
    ///
    /// # Errors
    /// Also when its alarms can't be listed.
    pub(super) async fn refuse_stopped(old: &Side, patience: Duration) -> Result<u64, Failure> {
        let told = old.alarms(patience).await.map_err(|status| old.failure(&status))?;
        if told.alarms.iter().all(|alarm| alarm.member_id != MEMBER) {
            return Ok(id_of(&told));
        }
        let message = "the old cluster was stopped by a former run, and takes no writes";
        let hint = "if nobody uses the new one yet, `etcdctl alarm disarm` lets the old one go on";
        Err(Failure::failed(MIGRATION, message).hint(hint))
    }

    /// Refuses a new cluster that is the old one, which would be stopped for nothing, and one that takes no
    /// writes itself.
    ///
    /// # Errors
    /// Also when its alarms can't be listed.
    pub(super) async fn refuse_unfit(new: &Side, old_id: u64) -> Result<(), Failure> {
        let told = new.alarms(PATIENCE).await.map_err(|status| new.failure(&status))?;
        let (message, hint) = if id_of(&told) == old_id {
            let hint = "check the addresses; if it is an etcd that was made of a copy, make it with an \
                        --initial-cluster-token of its own";
            ("the new cluster has the id of the old one", hint)
        } else if told.alarms.is_empty() {
            return Ok(());
        } else {
            let hint = "`etcdctl alarm list` there says why, and `etcdctl alarm disarm` ends it";
            ("the new cluster takes no writes: an alarm is raised there", hint)
        };
        Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(hint))
    }

    /// Ends all puts in the old cluster; answers the revision that it had then, or a later one.
    pub(super) async fn end_puts(&mut self, old: &Side) -> Result<i64, Status> {
        self.stop(old, AlarmType::Nospace).await
    }

    /// Ends all changes in the old cluster; answers the revision that it keeps.
    pub(super) async fn end_changes(&mut self, old: &Side) -> Result<i64, Status> {
        self.stop(old, AlarmType::Corrupt).await
    }

    async fn stop(&mut self, old: &Side, alarm: AlarmType) -> Result<i64, Status> {
        if !self.raises_alarms {
            return old.revision(PATIENCE).await;
        }
        // Before it is known: the answer may get lost.
        self.is_on = true;
        match revision_of(old.alarm(request(AlarmAction::Activate, alarm)).await?.header) {
            Ok(revision) => Ok(revision),
            // etcd 3.4 leaves it out, but still answers reads. Kvorum does not while `CORRUPT` is raised.
            Err(_) => old.revision(PATIENCE).await,
        }
    }

    /// Leaves the old cluster stopped for good: another one has taken its place.
    pub(super) fn keep(&mut self) {
        self.is_on = false;
    }

    /// Lets the old cluster go on, if it was stopped.
    pub(super) async fn release(&mut self, old: &Side, io: &mut Io<'_>) {
        if !std::mem::take(&mut self.is_on) {
            return;
        }
        let mut told = "the old cluster takes writes again, and nothing is handed over";
        for alarm in [AlarmType::Corrupt, AlarmType::Nospace] {
            if old.alarm(request(AlarmAction::Deactivate, alarm)).await.is_err() {
                told = "warning: the old cluster still takes no writes; `etcdctl alarm disarm` lets it go on";
            }
        }
        io.note(told);
    }
}

/// The id of the cluster that answers.
fn id_of(told: &pb::AlarmResponse) -> u64 {
    told.header.map_or(0, |header| header.cluster_id)
}

fn request(action: AlarmAction, alarm: AlarmType) -> pb::AlarmRequest {
    pb::AlarmRequest { action: action.into(), member_id: MEMBER, alarm: alarm.into() }
}
