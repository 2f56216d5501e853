//! A put whose key gets a lease of its own: a grant, the put, and a revocation if the put is rejected.
//!
//! Every attempt grants a new lease, and never uses that of another attempt. It can therefore revoke its lease without
//! deleting a key that a duplicate has written. A crash between the steps leaves only an empty lease, which expires.
//!
//! A retry thus differs from the first attempt in its lease, and apply rejects it as a reuse of the idempotency key. This
//! module recognizes the retry, and returns the recorded outcome.

use bytes::Bytes;
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::{Command, Condition, Idempotency, Outcome, OutcomeResult, Rejection, Write};
use kvorum_core::error::Error;
use kvorum_mvcc::{ReadError, Store};
use tokio::time::Instant;

use super::Caller;
use crate::store::apply::{granted, idempotency_record};

/// A put whose key expires.
#[derive(Debug, Clone)]
pub struct TtlPut {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The TTL of the key's new lease, in seconds.
    pub ttl: i64,
    /// The precondition of the put.
    pub condition: Option<Condition>,
    /// The client's idempotency key.
    pub idempotency: Option<Idempotency>,
}

impl TtlPut {
    fn command(&self, lease: i64) -> Command {
        let write = Write::Put { key: self.key.clone(), value: self.value.clone(), lease };
        Command { condition: self.condition, idempotency: self.idempotency.clone(), ..Command::new(write) }
    }

    /// Returns the outcome and the lease of an earlier attempt of this put by `principal`, if `store` has recorded one.
    /// The lease is zero if the outcome is a rejection.
    fn earlier_attempt(
        &self,
        store: &Store,
        principal: Principal,
    ) -> Result<Option<(Outcome, i64)>, ReadError> {
        let command = self.command(0).with_principal(principal.clone());
        let Some(record) = idempotency_record(store, &command)? else { return Ok(None) };
        let Outcome { revision, result } = &record.outcome;

        // The record lacks the lease, but the key had it at that revision.
        let at = store.compacted_revision().max(*revision);
        let found = store.get(&self.key, Some(at))?.record;
        let (mod_revision, lease) = found.map_or((0, 0), |found| (found.mod_revision, found.lease));
        let is_compacted = at > *revision;
        let has_fingerprint = |lease| {
            self.command(lease).with_principal(principal).encode().fingerprint() == record.fingerprint
        };

        if let OutcomeResult::Put { .. } = result {
            if is_compacted && mod_revision != *revision {
                let rejection = Rejection::ResponseUnavailable { revision: *revision };
                return Ok(Some((
                    Outcome { revision: *revision, result: OutcomeResult::Rejected(rejection) },
                    0,
                )));
            }
            let is_same = lease != 0 && has_fingerprint(lease);
            return Ok(is_same.then_some((record.outcome, lease)));
        }

        let is_same =
            if let OutcomeResult::Rejected(Rejection::ConditionFailed { mod_revision: seen }) = result {
                // Without that attempt's lease, no fingerprint can match. It is enough that this put would fail alike.
                self.condition.is_some_and(|it| !it.holds(*seen)) && (is_compacted || mod_revision == *seen)
            } else if let OutcomeResult::Rejected(Rejection::LeaseNotFound { id }) = result {
                has_fingerprint(*id)
            } else {
                false
            };
        Ok(is_same.then_some((record.outcome, 0)))
    }
}

/// Returns whether a write that failed with `error` will never execute.
fn is_rejection(error: &Error) -> bool {
    !matches!(error, Error::Unknown { .. })
}

impl Caller {
    /// Grants a lease and writes a key with it. Returns the put's outcome and the lease.
    ///
    /// # Errors
    /// Any error of [`Self::lease_grant`] or [`Self::write`].
    pub async fn put_with_ttl(&self, put: TtlPut) -> Result<(Outcome, i64), Error> {
        // A put that is invalid or denied needs no lease.
        let command = put.command(0);
        self.check_key_and_value(&command.write)?;
        let principal = self.authorize_latest(Request::Write(&command)).await?;

        let result = Box::pin(self.grant_and_put(&put)).await;

        // A retry gets the first result whatever has rejected it, which may also be the lease limit.
        match result {
            Err(error) if put.idempotency.is_some() && is_rejection(&error) => {
                Box::pin(self.replay(put, principal)).await?.ok_or(error)
            }
            result => result,
        }
    }

    async fn grant_and_put(&self, put: &TtlPut) -> Result<(Outcome, i64), Error> {
        // The steps share one timeout, so that the client sees the response.
        let deadline = self.deadline();
        let in_time = || self.clone().with_timeout(deadline.at.saturating_duration_since(Instant::now()));

        // The access log shows only the put's revision.
        let untracked = Self { tracked: None, ..self.clone() };
        let lease = match Box::pin(untracked.lease_grant(0, put.ttl)).await {
            Ok(lease) => lease.id,
            Err(Error::Unknown { .. }) => {
                return Err(Error::unavailable(
                    "the grant of the key's lease was not confirmed; the key was not written",
                ));
            }
            Err(error) => return Err(error),
        };
        let result = Box::pin(in_time().write(put.command(lease))).await;

        // Otherwise a loop that retries a failed put would pile up leases until they expire. If the outcome is unknown,
        // the key may be attached to the lease, and must not be deleted with it.
        if result.as_ref().is_err_and(is_rejection) {
            let exempt = Self { is_exempt: true, tracked: None, ..in_time() };
            let _ = Box::pin(exempt.lease_revoke(lease)).await;
        }
        Ok((result?, lease))
    }

    /// Returns the result of an earlier attempt of `put`, if this node has applied one.
    async fn replay(&self, put: TtlPut, principal: Principal) -> Result<Option<(Outcome, i64)>, Error> {
        let node = &self.service.node;
        let ttl = granted(0, put.ttl, 0).ttl;
        let owner = principal.clone();
        let read = move |store: &Store| put.earlier_attempt(store, owner);
        let earlier = node.read_from_disk(self.flow_key(), self.deadline(), read).await?;
        let Some((outcome, lease)) = earlier else { return Ok(None) };

        if let OutcomeResult::Rejected(rejection) = outcome.result {
            return Err(node.rejection_error(rejection, &principal, outcome.revision));
        }

        // The fingerprint does not cover the TTL.
        let has_other_ttl = node.state_machine.leases().get(lease).is_some_and(|lease| lease.ttl != ttl);
        Ok((!has_other_ttl).then_some((outcome, lease)))
    }
}
