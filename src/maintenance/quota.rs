//! Prefix quotas: limits on the total size of the keys with a prefix.
//!
//! Quotas are part of the replicated state and are enforced at apply, identically on every replica. The
//! leader drives the counting of keys that predate their quota, one batch per command, so that pending writes
//! are interleaved.
//!
//! A single put that exceeds a quota is rejected before it is proposed. For other writes, and for writes that
//! race, log order decides.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::command::{AlarmKind, Command, OutcomeResult, QuotaChange, Write};
use kvorum_core::keyspace::KeyRange;
use kvorum_core::metrics::MetricSet;
use openraft::ServerState;
use tokio::sync::watch;

use super::Maintenance;
use crate::consensus::raft_status::RaftStatus;
use crate::tasks::housekeeping;

/// Maximum number of quotas exported as metrics, to limit label cardinality.
const MAX_EXPORTED_QUOTAS: usize = 100;
/// Interval between checks for uncounted keys.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between two batches, to let writes through.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// Drives the counting of keys while this node is the leader. Exits when Raft stops or the node is dropped.
pub(super) async fn run(maintenance: Weak<Maintenance>, mut raft_status: watch::Receiver<RaftStatus>) {
    while raft_status.wait_for(|raft_status| raft_status.state == ServerState::Leader).await.is_ok() {
        let Some(maintenance) = maintenance.upgrade() else { return };
        let has_counted = maintenance.count_next_batch().await;
        drop(maintenance);
        if has_counted {
            tokio::time::sleep(BATCH_DELAY).await;
        } else {
            housekeeping::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Maintenance {
    /// Proposes counting the next batch of keys. Returns whether there were any.
    async fn count_next_batch(&self) -> bool {
        let Some((prefix, from)) = self.next_to_count() else { return false };
        let command = Command::new(Write::Quota(QuotaChange::Count { prefix, from }));
        let deadline = self.node.deadline();
        // Bypass admission: client writes may hold all permits.
        match self.consensus.propose(command.encode(), deadline).await {
            Ok(outcome) => outcome.result == OutcomeResult::Nothing,
            Err(error) => {
                tracing::debug!(%error, "failed to count the keys of a quota; retrying");
                false
            }
        }
    }

    /// Returns the prefix of a quota that is not fully counted, and the next key to count.
    fn next_to_count(&self) -> Option<(Bytes, Bytes)> {
        let store = self.node.state_machine.mvcc();
        // Corrupt data may have different sizes than on other nodes.
        if store.alarm_of(AlarmKind::Corrupt).is_some() {
            return None;
        }
        let quotas = store.quotas();
        quotas.iter().find_map(|(prefix, quota)| Some((prefix.clone(), quota.next.clone()?)))
    }

    /// Adds the metrics of the first `MAX_EXPORTED_QUOTAS` quotas that the caller may read.
    pub(crate) fn collect_quota_metrics(&self, out: &mut MetricSet, may_read: impl Fn(&KeyRange) -> bool) {
        let quotas = self.node.state_machine.mvcc().quotas();
        // Escaping keeps the labels of different prefixes distinct.
        let label = |prefix: &Bytes| vec![("prefix", prefix.escape_ascii().to_string())];
        let is_visible = |prefix: &Bytes| may_read(&KeyRange::prefix(prefix.clone()));
        let exported = || quotas.iter().filter(|(prefix, _)| is_visible(prefix)).take(MAX_EXPORTED_QUOTAS);
        let limits = exported().map(|(prefix, quota)| (label(prefix), quota.limit));
        out.gauges("quota_limit_bytes", "Maximum total size of the keys with a prefix, in bytes", limits);
        let used = exported().map(|(prefix, quota)| (label(prefix), quota.used));
        out.gauges("quota_used_bytes", "Total size of the keys with a prefix counted so far, in bytes", used);
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::{Op, PutOp, Txn};
    use kvorum_core::error::Error;

    use super::*;
    use crate::consensus::consistency::Consistency;
    use crate::node::replica::testing::{NOWHERE, Node};

    fn eventually(what: &str, condition: impl Fn() -> bool) {
        let deadline = std::time::Instant::now() + Duration::from_secs(60);
        while !condition() {
            assert!(std::time::Instant::now() < deadline, "{what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn leader_counts_keys_that_predate_quota() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let caller = node.anonymous();
        // More keys than two commands can count.
        for hundred in 0..101 {
            let put = |number| {
                let key = format!("a/{:05}", 100 * hundred + number).into();
                Op::Put(PutOp { key, value: Some("v".into()), lease: Some(0), want_previous: false })
            };
            let txn = Txn { success: (0..100).map(put).collect(), ..Txn::default() };
            node.run(caller.txn(txn, None, Consistency::Linearizable)).unwrap();
        }
        let prefix = Bytes::from_static(b"a/");
        let (_, initial) = node.run(caller.set_quota(prefix.clone(), 1)).unwrap();
        assert!(initial.used >= 5_000 * 8, "{initial:?}");
        let counted = || node.run(caller.quota(&prefix)).unwrap().1;
        eventually("all keys are counted", || counted().next.is_none());
        assert_eq!(counted().used, 10_100 * 8);
        assert_eq!(node.run(caller.quotas()).unwrap().1, [(prefix.clone(), counted())]);

        let rejected = node.run(caller.write(Command::put("a/", "v")));
        assert!(
            matches!(rejected, Err(Error::QuotaExceeded { usage: Some((_, 80_803)), .. })),
            "{rejected:?}"
        );
        assert!(node.run(caller.remove_quota(prefix.clone())).unwrap().1);
        assert!(!node.run(caller.remove_quota(prefix)).unwrap().1);
        node.run(caller.write(Command::put("a/", "v"))).unwrap();
    }

    #[test]
    fn put_over_quota_is_rejected_before_proposal() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        let caller = node.anonymous();
        node.run(caller.set_quota("a/".into(), 8)).unwrap();
        let idempotency = caller.idempotency("token".into()).unwrap();
        let once = Command { idempotency: Some(idempotency), ..Command::put("a/k", "12345") };
        let outcome = node.run(caller.write(once.clone())).unwrap();
        let last = || node.replica.service.status().last_log_index;
        let end = last();
        for _ in 0..3 {
            let rejected = node.run(caller.write(Command::put("a/l", "")));
            assert!(
                matches!(rejected, Err(Error::QuotaExceeded { usage: Some((8, 11)), .. })),
                "{rejected:?}"
            );
        }
        assert_eq!(last(), end);
        // A retry of an executed write returns the original outcome, and a write that adds no bytes is
        // accepted.
        assert_eq!(node.run(caller.write(once)).unwrap(), outcome);
        node.run(caller.write(Command::put("a/k", "54321"))).unwrap();
        node.run(caller.write(Command::delete("a/k"))).unwrap();
        node.run(caller.write(Command::put("a/l", ""))).unwrap();
    }
}
