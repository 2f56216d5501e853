//! Raising, disarming and listing alarms.
//!
//! Alarms are part of the replicated state. The writes that they block are rejected at apply time,
//! identically on every replica. Reads are rejected by the serving node while it knows of a corruption alarm.

use kvorum_core::auth::Request;
use kvorum_core::command::{Alarm, AlarmKind, Command, Idempotency, OutcomeResult, Write};
use kvorum_core::error::Error;

use super::Caller;
use crate::consensus::consistency::Consistency;

/// Approximate limit on active alarms. Member IDs are arbitrary numbers, and every change rewrites all
/// alarms.
const MAX_ALARMS: usize = 1_024;

impl Caller {
    /// Raises or disarms an alarm. Returns the store revision, and whether the alarm was raised before.
    ///
    /// # Errors
    /// [`Error::Invalid`] if too many alarms are raised, and otherwise as for [`Self::write`].
    pub async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(i64, bool), Error> {
        self.may_manage().await?;
        let known = self.service.node.known_alarms();
        if raised && known.len() >= MAX_ALARMS && !known.contains(&alarm) {
            return Err(Error::Invalid(format!("{} alarms are raised; disarm some of them", known.len())));
        }

        // Disarming `NoSpace` also disarms the automatic alarms, which clients see under the same name. They are
        // raised again if a disk is still full.
        let mut kinds = Vec::new();
        if alarm.kind == AlarmKind::NoSpace && !raised {
            kinds.extend(AlarmKind::AUTOMATIC);
        }
        kinds.push(alarm.kind);

        let mut revision = 0;
        let mut was_raised = false;
        for kind in kinds {
            let mut command = Command::new(Write::Alarm { kind, member: alarm.member, raised });
            // Each command needs its own idempotency key. No client can send one with a NUL byte.
            if kind != alarm.kind
                && let Some(given) = self.idempotency.as_deref()
            {
                let key = [given.key.as_ref(), &[0, kind.tag()]].concat().into();
                command.idempotency = Some(Idempotency { key, ..given.clone() });
            }

            let outcome = self.write(command).await?;
            let OutcomeResult::Alarm { was_raised: was_kind_raised } = outcome.result else {
                return Err(self.service.node.unexpected("an alarm"));
            };
            revision = outcome.revision;
            was_raised |= was_kind_raised;
        }

        if was_raised != raised {
            let action = if raised { "raised" } else { "disarmed" };
            tracing::warn!(
                code = "alarm_changed",
                %alarm,
                action = action,
                "alarm changed by a request to this node"
            );
        }
        Ok((revision, was_raised))
    }

    /// Returns the store revision and all raised alarms, in order.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller lacks permission, and [`Error::Unavailable`] or [`Error::ReadTimeout`]
    /// if no leader confirms the read in time.
    pub async fn alarms(&self) -> Result<(i64, Vec<Alarm>), Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, Consistency::Linearizable, self.deadline()).await?;
        Ok((self.service.node.revision(), self.service.node.known_alarms()))
    }
}
