//! Applies many log entries to a store in one write batch.
//!
//! Nodes use it for committed entries, and replay for archived ones. Both reach the same state, because
//! nothing else determines an entry's effect (I3). Responses, watch notifications and log durability are left
//! to the state machine.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_core::auth::AuthStore;
use kvorum_core::command::{Command, DeleteOp, Op, Outcome, OutcomeResult, Subject, Txn, Write};
use kvorum_core::error::StorageError;
use kvorum_core::keyspace::{KeyRange, RangeRequest};
use kvorum_mvcc::{Store, WriteSession};
use openraft::EntryPayload;

use super::applied_state::Applied;
use super::apply::{self, AuthBatch, Context, Decoded};
use crate::{Entry, LogId, Membership, StoredMembership};

/// Size at which a write batch accepts no more entries; even a short delete command can produce many changes.
/// Batch boundaries do not affect the resulting state (I3).
const MAX_BATCH_BYTES: usize = 8 << 20;
/// Number of keys after which further commands of a batch are not prefetched. Their list takes 2 MiB.
const MAX_POINT_KEYS: usize = 1 << 16;

/// A write batch under construction.
pub(crate) struct EntryBatch<'a> {
    pub(crate) session: WriteSession<'a>,
    pub(crate) auth: AuthBatch,
    pub(crate) applied: Applied,
    /// Whether the batch changes the membership.
    pub(crate) has_membership: bool,
}

/// Decodes an entry's commands, keeping the encoded form of each. Raft's own entries have none.
///
/// # Errors
/// See [`apply::decode`].
pub(crate) fn decode_commands(entry: &Entry) -> Result<Vec<Decoded>, StorageError> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => apply::decode(proposal),
        EntryPayload::Membership(_) | EntryPayload::Blank => Ok(Vec::new()),
    }
}

/// Returns the single keys that the commands of `entries` may look up, in order.
pub(crate) fn point_keys(entries: &[Entry]) -> Vec<Bytes> {
    let mut keys = Vec::new();
    let decoded = entries.iter().filter_map(|entry| decode_commands(entry).ok()).flatten();
    for Command { write, .. } in decoded.filter_map(|(_, command)| command.ok()) {
        match write.traits().subject {
            Subject::Key { key, .. } => keys.push(key.clone()),
            Subject::Txn(txn) => add_point_keys(txn, &mut keys),
            Subject::Authenticated | Subject::Lease(_) | Subject::Store | Subject::Internal => {}
        }
        if keys.len() >= MAX_POINT_KEYS {
            break;
        }
    }
    // A transaction usually compares, writes and reads the same key.
    keys.dedup();
    keys
}

fn add_point_keys(txn: &Txn, found: &mut Vec<Bytes>) {
    let single = |keys: &KeyRange| if let KeyRange::One(key) = keys { Some(key.clone()) } else { None };
    found.extend(txn.compares.iter().filter_map(|compare| single(&compare.keys)));
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => found.push(put.key.clone()),
            Op::Delete(DeleteOp { keys, .. }) | Op::Range(RangeRequest { keys, .. }) => {
                found.extend(single(keys));
            }
            Op::Txn(nested) => add_point_keys(nested, found),
        }
    }
}

/// Returns whether `commands` are a compaction.
pub(crate) fn compacts(commands: &[Decoded]) -> bool {
    matches!(commands, [(_, Ok(Command { write: Write::Compact { .. }, .. }))])
}

impl<'a> EntryBatch<'a> {
    /// Starts an empty batch on `store`, which is at `applied`. Commands are authorized against `auth_store`.
    pub(crate) fn new(store: &'a Store, applied: Applied, auth_store: Arc<AuthStore>) -> Self {
        let auth = AuthBatch { auth_store, tokens: Vec::new() };
        Self { session: store.begin(), auth, applied, has_membership: false }
    }

    /// Returns whether the batch must be committed before an entry with `commands` is applied.
    pub(crate) fn is_full_for(&self, commands: &[Decoded]) -> bool {
        // A historical read only sees committed revisions, and so does the view that watchers get before a compaction.
        let reads_history = |(_, command): &Decoded| command.as_ref().is_ok_and(apply::reads_history);
        (!self.session.is_untouched() && (commands.iter().any(reads_history) || compacts(commands)))
            || self.session.size_in_bytes() >= MAX_BATCH_BYTES
    }

    /// Applies `entry`, whose decoded [commands](decode_commands) are `commands`, and passes each outcome to
    /// `on_outcome`. See [`Context::max_response_bytes`].
    ///
    /// # Errors
    /// [`StorageError`] if storage fails. The batch must then be discarded.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        commands: &[Decoded],
        max_response_bytes: Option<usize>,
        mut on_outcome: impl FnMut(Outcome),
    ) -> Result<(), StorageError> {
        for command in commands {
            on_outcome(self.apply_command(entry.log_id, command, max_response_bytes)?);
        }

        // Raft's own entries have no commands, but each still has one outcome.
        match &entry.payload {
            EntryPayload::Normal(_) => {}
            EntryPayload::Membership(membership) => {
                self.apply_membership(entry.log_id, membership)?;
                on_outcome(self.outcome(OutcomeResult::Nothing));
            }
            EntryPayload::Blank => on_outcome(self.outcome(OutcomeResult::Nothing)),
        }

        self.applied.log_id = Some(entry.log_id);
        Ok(())
    }

    /// Applies one command of the entry `log_id`. A command that could not be decoded is rejected.
    fn apply_command(
        &mut self,
        log_id: LogId,
        (proposal, command): &Decoded,
        max_response_bytes: Option<usize>,
    ) -> Result<Outcome, StorageError> {
        let command = match command {
            Ok(command) => command,
            Err(rejection) => return Ok(self.outcome(OutcomeResult::Rejected(rejection.clone()))),
        };

        let context = Context {
            proposal,
            term: log_id.committed_leader_id().term,
            index: log_id.index,
            membership: self.applied.membership.membership(),
            max_response_bytes,
        };
        apply::apply(&mut self.session, &mut self.auth, command, context)
    }

    /// Switches to the `membership` of the entry `log_id`.
    fn apply_membership(&mut self, log_id: LogId, membership: &Membership) -> Result<(), StorageError> {
        apply::change_membership(&mut self.session, self.applied.membership.membership(), membership)?;
        self.applied.membership = StoredMembership::new(Some(log_id), membership.clone());
        self.has_membership = true;
        Ok(())
    }

    /// Returns the outcome with `result` at the batch's current revision.
    fn outcome(&self, result: OutcomeResult) -> Outcome {
        Outcome { revision: self.session.revision(), result }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_core::command::{Compare, Proposal, PutOp, Relation, Target};

    use super::*;
    use crate::store::log::codec::LeaderId;

    #[test]
    fn point_keys_cover_both_branches_and_skip_ranges_and_undecodable_commands() {
        let one = |key: &'static str| KeyRange::One(key.into());
        let put = |key: &'static str| {
            Op::Put(PutOp { key: key.into(), value: None, lease: None, want_previous: false })
        };
        let delete = |keys| Op::Delete(DeleteOp { keys, want_previous: false });
        let txn = Txn {
            compares: vec![Compare { keys: one("b"), target: Target::Version(0), relation: Relation::Equal }],
            success: vec![put("b"), delete(KeyRange::all()), delete(one("c"))],
            failure: vec![Op::Txn(Txn::from_op(put("d"))), Op::Range(RangeRequest::new(one("e")))],
        };
        let proposals = [
            Command::put("a", "v").encode(),
            Proposal::from_bytes(Bytes::new()),
            Command::new(Write::Txn(txn)).encode(),
            Command::delete("f").encode(),
        ];
        let log_id = LogId::new(LeaderId { term: 1, node_id: 1 }, 1);
        let entries = proposals.map(|proposal| Entry { log_id, payload: EntryPayload::Normal(proposal) });
        assert_eq!(point_keys(&entries), ["a", "b", "c", "d", "e", "f"]);
    }
}
