//! Applies quota changes.

use kvorum_core::command::{OutcomeResult, QuotaChange};
use kvorum_core::error::StorageError;
use kvorum_mvcc::{Extent, WriteSession};

/// Maximum that one command scans to compute a quota's usage: a few milliseconds of work, because it blocks
/// all writes. Part of the log's semantics; see `tests/agreement.rs`.
const MAX_USAGE_SCAN: Extent = Extent { keys: 5_000, bytes: 64 << 20 };

/// Applies a quota change. For a prefix with few keys, the command that sets the quota also computes its full
/// usage.
pub(super) fn change(
    session: &mut WriteSession<'_>,
    change: &QuotaChange,
) -> Result<OutcomeResult, StorageError> {
    match change {
        QuotaChange::Set { prefix, limit } => {
            session.set_quota(prefix, *limit);
            session.continue_count(prefix, MAX_USAGE_SCAN)?;
            Ok(OutcomeResult::Nothing)
        }
        QuotaChange::Remove { prefix } => {
            Ok(OutcomeResult::Deleted { count: u64::from(session.remove_quota(prefix)) })
        }
        QuotaChange::Leases { limit } => {
            session.set_lease_limit(*limit);
            Ok(OutcomeResult::Nothing)
        }
        QuotaChange::Count { prefix, from } => {
            // A deposed leader may have proposed the same step.
            if session.quota(prefix).is_some_and(|quota| quota.next.as_ref() == Some(from)) {
                session.continue_count(prefix, MAX_USAGE_SCAN)?;
            }
            Ok(OutcomeResult::Nothing)
        }
    }
}
