//! Alarms: raise, disarm and list them, and what they mean for reads.
//!
//! They are part of the replicated state. Which writes they forbid is decided
//! where commands are applied, alike on every replica; a read is refused here, as
//! long as the node that answers it knows of an alarm that says the data may be
//! damaged.

use super::Caller;
use crate::auth::Request;
use crate::command::{Alarm, AlarmKind, Command, Idempotency, OutcomeResult, Write};
use crate::consensus::consistency::Consistency;
use crate::error::Error;

/// About how many alarms can be raised: members are any numbers, and all alarms
/// are rewritten with each.
const MAX_ALARMS: usize = 1_024;

impl Caller {
    /// Raises or disarms an alarm. Answers the store's revision, and whether it was
    /// raised before.
    ///
    /// # Errors
    /// [`Error::Invalid`] when very many are raised already, and as [`Self::write`].
    pub async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(i64, bool), Error> {
        self.may_manage().await?;
        let known = self.service.node.known_alarms();
        if raised && known.len() >= MAX_ALARMS && !known.contains(&alarm) {
            return Err(Error::Invalid(format!("{} alarms are raised; disarm some of them", known.len())));
        }
        let Alarm { kind, member } = alarm;
        let mut set = (0, false);
        // Disarming it ends all that goes by this name; a node whose disk is still full raises its
        // own again.
        let own = (kind == AlarmKind::NoSpace && !raised).then_some(AlarmKind::LowDisk);
        for kind in own.into_iter().chain([kind]) {
            // Each command needs its own idempotency key. No client can send one with a NUL byte.
            let idempotency = self.idempotency.as_deref().filter(|_| Some(kind) == own).map(|given| {
                Idempotency { key: [given.key.as_ref(), b"\0"].concat().into(), ..given.clone() }
            });
            let command = Command { idempotency, ..Command::of(Write::Alarm { kind, member, raised }) };
            let outcome = self.write(command).await?;
            let OutcomeResult::Alarm { was_raised } = outcome.result else {
                return Err(self.service.node.unexpected("an alarm"));
            };
            set = (outcome.revision, set.1 || was_raised);
        }
        let (revision, was_raised) = set;
        if was_raised != raised {
            let what = if raised { "raised" } else { "disarmed" };
            tracing::warn!(%alarm, "an alarm was {what} through this node");
        }
        Ok((revision, was_raised))
    }

    /// The store's revision, and all raised alarms in their order.
    ///
    /// # Errors
    /// When no leader confirms in time.
    pub async fn alarms(&self) -> Result<(i64, Vec<Alarm>), Error> {
        self.look(Request::Look, Consistency::Linearizable, self.deadline()).await?;
        Ok((self.service.node.revision(), self.service.node.known_alarms()))
    }
}
