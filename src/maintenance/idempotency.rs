//! Expires idempotency records on the leader. Keyed writes remove a few each, but may never come.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::command::{AlarmKind, Command, Idempotency, OutcomeResult, Write};
use openraft::ServerState;
use tokio::sync::watch;

use super::Maintenance;
use crate::consensus::raft_status::RaftStatus;
use crate::store::apply::{EXPIRED_PER_COMMAND, idempotency_records};

/// Number of checks within the lifetime of a record.
const CHECKS_PER_TTL: u32 = 10;
/// Minimum interval between checks.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between two batches, to let writes through.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// Expires the records, which live for `ttl`, until Raft stops or the node is dropped.
pub(super) async fn run(
    maintenance: Weak<Maintenance>,
    ttl: Duration,
    mut raft_status: watch::Receiver<RaftStatus>,
) {
    let interval = (ttl / CHECKS_PER_TTL).max(MIN_INTERVAL);
    let mut delay = interval;
    while raft_status.wait_for(|status| status.state == ServerState::Leader).await.is_ok() {
        tokio::time::sleep(delay).await;
        let Some(maintenance) = maintenance.upgrade() else { return };
        delay = if maintenance.expire_next_batch().await { BATCH_DELAY } else { interval };
    }
}

impl Maintenance {
    /// Returns the number of idempotency records, or zero if the state may be corrupt.
    pub(super) fn idempotency_records(&self) -> u64 {
        let store = self.node.state_machine.mvcc();
        if store.alarm_of(AlarmKind::Corrupt).is_some() {
            0
        } else {
            idempotency_records(&store).unwrap_or(0)
        }
    }

    /// Proposes one batch if there are any records. Returns whether more may have expired.
    async fn expire_next_batch(&self) -> bool {
        if self.idempotency_records() == 0 {
            return false;
        }
        let idempotency =
            Some(Idempotency { key: Bytes::new(), proposed_at_ms: 0, expires_at_ms: 0, stamp: None });
        let command = Command { idempotency, ..Command::new(Write::ExpireIdempotency) };
        let outcome = self.consensus.propose(command.encode(), self.node.deadline()).await;
        outcome.is_ok_and(|outcome| outcome.result == OutcomeResult::Deleted { count: EXPIRED_PER_COMMAND })
    }
}
