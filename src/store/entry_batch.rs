//! Log entries on their way into a store, many of them in one write batch.
//!
//! Nodes apply by this what Raft has committed, and a replay what was archived of it. Both come to the same
//! state, for nothing else decides what an entry does (I3). The state machine alone knows who is answered,
//! who follows the changes and how far the log is on disk.

use std::sync::Arc;

use openraft::EntryPayload;

use super::applied_state::Applied;
use super::apply::{self, Access, Context, Decoded};
use crate::auth::Rules;
use crate::command::{Outcome, OutcomeResult};
use crate::error::StorageError;
use crate::mvcc::{Store, WriteSession};
use crate::{Entry, StoredMembership};

/// From this many bytes that it holds on, a write batch takes no further entry: a short
/// deletion may change much. The state is the same however batches are cut (I3).
const FULL_BATCH_BYTES: usize = 16 << 20;

/// A write batch in the making.
pub(super) struct EntryBatch<'a> {
    pub(super) session: WriteSession<'a>,
    pub(super) access: Access,
    pub(super) applied: Applied,
    /// Set if the membership is among the changes.
    pub(super) has_membership: bool,
}

/// The commands of an entry, each with the bytes that it is known by; none if it is Raft's own.
///
/// # Errors
/// As [`apply::decode`].
pub(super) fn commands_of(entry: &Entry) -> Result<Vec<Decoded>, StorageError> {
    match &entry.payload {
        EntryPayload::Normal(proposal) => apply::decode(proposal),
        EntryPayload::Membership(_) | EntryPayload::Blank => Ok(Vec::new()),
    }
}

impl<'a> EntryBatch<'a> {
    /// An empty batch on `store`, which has come as far as `applied`, and where callers are judged by
    /// `rules`.
    pub(super) fn new(store: &'a Store, applied: Applied, rules: Arc<Rules>) -> Self {
        let access = Access { rules, logins: Vec::new() };
        Self { session: store.begin(), access, applied, has_membership: false }
    }

    /// Whether it has to be written before an entry with these commands is applied.
    pub(super) fn is_full_for(&self, commands: &[Decoded]) -> bool {
        // A revision can be read as the past only once it is settled.
        let reads_the_past = |(_, command): &Decoded| command.as_ref().is_ok_and(apply::reads_the_past);
        (!self.session.is_untouched() && commands.iter().any(reads_the_past))
            || self.session.size_in_bytes() >= FULL_BATCH_BYTES
    }

    /// Applies `entry`, whose [commands](commands_of) are `commands`, and hands on what each of them did.
    ///
    /// # Errors
    /// Trouble with the storage; the batch is of no use then.
    pub(super) fn apply(
        &mut self,
        entry: &Entry,
        commands: &[Decoded],
        wants_answer: bool,
        mut hand_on: impl FnMut(Outcome),
    ) -> Result<(), StorageError> {
        let Self { session, access, applied, has_membership } = self;
        let (term, index) = (entry.log_id.committed_leader_id().term, entry.log_id.index);
        for (proposal, command) in commands {
            hand_on(match command {
                Ok(command) => {
                    apply::apply(session, access, command, Context { proposal, term, index, wants_answer })?
                }
                Err(rejection) => {
                    let result = OutcomeResult::Rejected(rejection.clone());
                    Outcome { revision: session.revision(), result }
                }
            });
        }
        match &entry.payload {
            EntryPayload::Normal(_) => {}
            EntryPayload::Membership(membership) => {
                applied.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                *has_membership = true;
                hand_on(Outcome { revision: session.revision(), result: OutcomeResult::Nothing });
            }
            EntryPayload::Blank => {
                hand_on(Outcome { revision: session.revision(), result: OutcomeResult::Nothing });
            }
        }
        applied.log_id = Some(entry.log_id);
        Ok(())
    }
}
