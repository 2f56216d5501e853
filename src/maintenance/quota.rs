//! Quotas: how many bytes the keys with a prefix may take together.
//!
//! They are part of the replicated state, and what they refuse is refused where commands are applied,
//! alike on every replica. The leader has the keys counted that were there before their quota: a part with
//! each command, and the writes that wait get their turn in between.
//!
//! A single put beyond a quota is refused before it takes room in the log. For all else, and wherever writes
//! race, the place in the log decides.

use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use openraft::ServerState;
use tokio::sync::watch;

use super::Upkeep;
use crate::command::{AlarmKind, Command, OutcomeResult, QuotaChange, Write};
use crate::consensus::consistency::Consistency;
use crate::consensus::raft_status::View;
use crate::deadline::Deadline;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::metrics::Figures;

/// How many of them figures tell of: each label costs those who collect them something.
const MAX_TOLD: usize = 100;
/// Pause between two looks whether there are keys to count.
const PAUSE: Duration = Duration::from_secs(1);
/// Pause between two parts of them, in which writes go on.
const REST: Duration = Duration::from_millis(5);

/// Has keys counted as long as this node leads. Follows `view` and ends when Raft does, or when the node has
/// gone.
pub(super) async fn run(upkeep: Weak<Upkeep>, mut view: watch::Receiver<View>) {
    while view.wait_for(|view| view.state == ServerState::Leader).await.is_ok() {
        let Some(upkeep) = upkeep.upgrade() else { return };
        let pause = if upkeep.count_on().await { REST } else { PAUSE };
        drop(upkeep);
        tokio::time::sleep(pause).await;
    }
}

impl Upkeep {
    /// Has the next keys counted; answers whether there were any.
    async fn count_on(&self) -> bool {
        let Some((prefix, from)) = self.next_to_count() else { return false };
        let counting = Command::of(Write::Quota(QuotaChange::Count { prefix, from }));
        let deadline = self.node.deadline();
        // Not among clients' writes, which may take all places.
        match self.consensus.propose(counting.encode(), deadline).await {
            Ok(outcome) => outcome.result == OutcomeResult::Nothing,
            Err(error) => {
                tracing::debug!(%error, "the keys of a quota are not counted yet; retrying");
                false
            }
        }
    }

    /// The prefix of a quota whose keys are not all counted, and the key that is next.
    fn next_to_count(&self) -> Option<(Bytes, Bytes)> {
        let store = self.node.store.store();
        // Damaged data has other lengths than that of other nodes.
        if store.alarm_of(AlarmKind::Corrupt).is_some() {
            return None;
        }
        let quotas = store.quotas();
        quotas.iter().find_map(|(prefix, quota)| Some((prefix.clone(), quota.next.clone()?)))
    }

    /// Refuses a put that would be refused for a quota once it is applied, before it takes room in
    /// everybody's log: who has used up a quota often goes on trying. A write that more than its key decides
    /// is left to the log.
    pub(crate) async fn refuse_beyond_quota(
        &self,
        command: &Command,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let Write::Put { key, value, lease: 0 } = &command.write else { return Ok(()) };
        let refusal = || {
            let store = self.node.store.store();
            let found = store.why_beyond_quota(key, value.len());
            found.ok().flatten().map(|rejection| self.node.refusal(rejection, store.revision()))
        };
        if command.condition.is_some() || refusal().is_none() {
            return Ok(());
        }
        // As under an alarm: a node that lags could refuse what has room meanwhile.
        if self.consensus.wait_for(Consistency::Linearizable, deadline).await.is_err() {
            return Ok(());
        }
        match refusal() {
            Some(refusal) if !self.node.is_remembered(command) => Err(refusal),
            Some(_) | None => Ok(()),
        }
    }

    /// Adds the first quotas to the figures.
    pub(crate) fn quota_figures(&self, out: &mut Figures, may_read: impl Fn(&KeyRange) -> bool) {
        let quotas = self.node.store.store().quotas();
        // Two prefixes never look alike, whatever their bytes are.
        let label = |prefix: &Bytes| vec![("prefix", prefix.escape_ascii().to_string())];
        let is_told = |prefix: &Bytes| may_read(&KeyRange::prefix(prefix.clone()));
        let told = || quotas.iter().filter(|(prefix, _)| is_told(prefix)).take(MAX_TOLD);
        let limits = told().map(|(prefix, quota)| (label(prefix), quota.limit));
        out.gauges("quota_limit_bytes", "Bytes that the keys with a prefix may take together", limits);
        let used = told().map(|(prefix, quota)| (label(prefix), quota.used));
        out.gauges("quota_used_bytes", "Bytes that they take, as far as they are counted", used);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Op, PutOp, Txn};
    use crate::node::replica::testing::{NOWHERE, Node};

    fn eventually(what: &str, condition: impl Fn() -> bool) {
        let until = std::time::Instant::now() + Duration::from_secs(60);
        while !condition() {
            assert!(std::time::Instant::now() < until, "{what}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn the_leader_has_the_keys_counted_that_were_there_before() {
        let node = Node::start_alone(NOWHERE, |_| {});
        let caller = node.anyone();
        // More than two commands count.
        for hundred in 0..101 {
            let put = |number| {
                let key = format!("a/{:05}", 100 * hundred + number).into();
                Op::Put(PutOp { key, value: Some("v".into()), lease: Some(0), want_previous: false })
            };
            let txn = Txn { success: (0..100).map(put).collect(), ..Txn::default() };
            node.run(caller.txn(txn, None, Consistency::Linearizable)).unwrap();
        }
        let prefix = Bytes::from_static(b"a/");
        let (_, begun) = node.run(caller.set_quota(prefix.clone(), 1)).unwrap();
        assert!(begun.used >= 5_000 * 8, "{begun:?}");
        let counted = || node.run(caller.quota(&prefix)).unwrap().1;
        eventually("all keys are counted", || counted().next.is_none());
        assert_eq!(counted().used, 10_100 * 8);
        assert_eq!(node.run(caller.quotas()).unwrap().1, [(prefix.clone(), counted())]);

        let refused = node.run(caller.write(Command::put("a/", "v")));
        assert!(matches!(refused, Err(Error::QuotaExceeded { bytes: 80_803, .. })), "{refused:?}");
        assert!(node.run(caller.remove_quota(prefix.clone())).unwrap().1);
        assert!(!node.run(caller.remove_quota(prefix)).unwrap().1);
        node.run(caller.write(Command::put("a/", "v"))).unwrap();
    }

    #[test]
    fn who_goes_on_beyond_a_quota_takes_no_room_in_the_log() {
        let node = Node::start_alone(NOWHERE, |_| {});
        let caller = node.anyone();
        node.run(caller.set_quota("a/".into(), 8)).unwrap();
        let idempotency = caller.idempotency("token".into()).unwrap();
        let once = Command { idempotency: Some(idempotency), ..Command::put("a/k", "12345") };
        let outcome = node.run(caller.write(once.clone())).unwrap();
        let last = || node.replica.service.status().last_log_index;
        let end = last();
        for _ in 0..3 {
            let refused = node.run(caller.write(Command::put("a/l", "")));
            assert!(matches!(refused, Err(Error::QuotaExceeded { limit: 8, bytes: 11, .. })), "{refused:?}");
        }
        assert_eq!(last(), end);
        // A write that was carried out before is answered as it was then, and one that adds nothing goes on.
        assert_eq!(node.run(caller.write(once)).unwrap(), outcome);
        node.run(caller.write(Command::put("a/k", "54321"))).unwrap();
        node.run(caller.write(Command::delete("a/k"))).unwrap();
        node.run(caller.write(Command::put("a/l", ""))).unwrap();
    }
}
