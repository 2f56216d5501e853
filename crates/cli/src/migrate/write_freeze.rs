//! Write freeze: blocks writes to the old cluster during the cutover.
//!
//! It uses alarms, because they apply to all clients and members at once, survive restarts, and are cleared
//! with one command. `NOSPACE` blocks puts and still allows reads; `CORRUPT` also blocks deletes and lease
//! expiry. Neither modifies a key. They are raised for a member ID that no cluster has, which identifies them
//! as a migration's.

use std::time::Duration;

use kvorum_etcd_proto::etcdserverpb as pb;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;
use tonic::Status;

use super::END_RENEWALS;
use super::endpoint::{MIGRATION, RETRY_TIMEOUT, Side, revision_of};
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// The member ID for the alarms. Its bytes spell "migrate".
const ALARM_MEMBER_ID: u64 = u64::from_be_bytes(*b"\0migrate");

/// The commands that unfreeze a cluster. `etcdctl` cannot send Kvorum's cluster secret, which it needs if it has no users.
pub(super) const DISARM: &str =
    "`etcdctl alarm disarm`, or for Kvorum with `kvorum alarm disarm --token-file SECRET` at its HTTP port";

/// The write freeze of the old cluster.
pub(super) struct WriteFreeze {
    /// Whether to raise alarms. If not, the operator has stopped all writers.
    pub(super) raises_alarms: bool,
    is_frozen: bool,
}

impl WriteFreeze {
    pub(super) fn new(raises_alarms: bool) -> Self {
        Self { raises_alarms, is_frozen: false }
    }

    /// Checks that the old cluster was not frozen by an earlier run, which may have cut over, and warns of its
    /// other alarms. Returns its cluster ID.
    ///
    /// # Errors
    /// A [`Failure`] if it is frozen, or its alarms cannot be listed.
    pub(super) async fn ensure_not_frozen(
        old: &Side,
        timeout: Duration,
        io: &mut Io<'_>,
    ) -> Result<u64, Failure> {
        let response = old.alarms(timeout).await.map_err(|status| old.failure(&status))?;
        if response.alarms.iter().any(|alarm| alarm.member_id == ALARM_MEMBER_ID) {
            let message = "the old cluster was frozen by an earlier run, and rejects writes";
            let hint = format!(
                "if no client uses the new one yet, {END_RENEWALS}, and unfreeze the old one with {DISARM}"
            );
            return Err(Failure::failed(MIGRATION, message).hint(hint));
        }

        for alarm in &response.alarms {
            io.notice(&format!(
                "warning: member {:x} of the old cluster has the alarm {}, which is not migrated",
                alarm.member_id,
                alarm.alarm().as_str_name()
            ));
        }
        Ok(cluster_id(&response))
    }

    /// Checks that the new cluster accepts writes, and is not the old one, which would be frozen for nothing.
    ///
    /// # Errors
    /// A [`Failure`] if either check fails, or its alarms cannot be listed.
    pub(super) async fn check_new_cluster(new: &Side, old_id: u64) -> Result<(), Failure> {
        let response = new.alarms(RETRY_TIMEOUT).await.map_err(|status| new.failure(&status))?;
        let (message, hint) = if cluster_id(&response) == old_id {
            let hint = "check the addresses; if it is an etcd restored from a snapshot, restore it with \
                        its own --initial-cluster-token";
            ("the new cluster has the same ID as the old one", hint.to_owned())
        } else if response.alarms.is_empty() {
            return Ok(());
        } else {
            let hint = format!("`etcdctl alarm list` shows which; clear it with {DISARM}");
            ("the new cluster rejects writes because an alarm is raised", hint)
        };
        Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(hint))
    }

    /// Blocks puts in the old cluster.
    pub(super) async fn block_puts(&mut self, old: &Side) -> Result<(), Status> {
        self.raise(old, AlarmType::Nospace).await.map(drop)
    }

    /// Blocks all changes in the old cluster. Returns its final revision.
    pub(super) async fn block_changes(&mut self, old: &Side) -> Result<i64, Status> {
        self.raise(old, AlarmType::Corrupt).await
    }

    async fn raise(&mut self, old: &Side, alarm: AlarmType) -> Result<i64, Status> {
        if !self.raises_alarms {
            return old.revision(RETRY_TIMEOUT).await;
        }
        // Set this before the request, whose response may be lost.
        self.is_frozen = true;
        match revision_of(old.alarm(request(AlarmAction::Activate, alarm)).await?.header) {
            Ok(revision) => Ok(revision),
            // etcd 3.4 omits the header but still serves reads. Kvorum serves none while `CORRUPT` is raised.
            Err(_) => old.revision(RETRY_TIMEOUT).await,
        }
    }

    /// Leaves the old cluster frozen when the command ends, even if it fails.
    pub(super) fn make_permanent(&mut self) {
        self.is_frozen = false;
    }

    /// Unfreezes the old cluster, if it was frozen.
    pub(super) async fn release(&mut self, old: &Side, io: &mut Io<'_>) {
        if !std::mem::take(&mut self.is_frozen) {
            return;
        }
        let mut message = "the cutover was aborted, and the old cluster accepts writes again".to_owned();
        for alarm in [AlarmType::Corrupt, AlarmType::Nospace] {
            if old.alarm(request(AlarmAction::Deactivate, alarm)).await.is_err() {
                message = format!("warning: the old cluster still rejects writes; unfreeze it with {DISARM}");
            }
        }
        io.notice(&message);
    }
}

/// Returns the ID of the responding cluster.
fn cluster_id(response: &pb::AlarmResponse) -> u64 {
    response.header.map_or(0, |header| header.cluster_id)
}

fn request(action: AlarmAction, alarm: AlarmType) -> pb::AlarmRequest {
    pb::AlarmRequest { action: action.into(), member_id: ALARM_MEMBER_ID, alarm: alarm.into() }
}
