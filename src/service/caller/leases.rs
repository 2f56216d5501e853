//! Lease API: grant, revoke, renew and query.
//!
//! Grants and revocations are ordinary writes. Queries are served from this node's in-memory lease table,
//! after a read index check.
//!
//! A renewal is authorized here, and again by the leader if it defers it, or else at apply. Unlike a write, it returns
//! before this node has applied it, so that a lease does not expire while its follower is behind.

use std::sync::Arc;
use std::time::{Duration, Instant as StdInstant};

use bytes::Bytes;
use kvorum_api::MIGRATION_LEASE;
use kvorum_config::RequestClass;
use kvorum_core::auth::{AuthError, Principal, Request};
use kvorum_core::command::{Command, OutcomeResult, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::ResponseReservation;
use kvorum_mvcc::{Lease, ReadError, ResponseBudget, ScanBudget, Store};
use tokio::time::Instant;

use super::Caller;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::leases::renewals::LeaseRenewed;

/// Maximum lease TTL, in seconds.
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;
/// Maximum attempts to find an unused random lease id.
const MAX_ID_ATTEMPTS: usize = 8;
/// How long a caller waits for the revocation of a lease with many keys.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval at which the revocation is proposed again meanwhile, which detects the loss of the leader.
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attached keys read per page.
const KEYS_PER_PAGE: usize = 1_000;
/// Memory for one lease of a listing: its id, and that as JSON or protobuf.
const LISTED_LEASE_BYTES: usize = 32;

/// The result of a lease grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseGranted {
    /// The store's revision.
    pub revision: i64,
    /// The lease's id.
    pub id: i64,
    /// The granted TTL in seconds, which may exceed the requested one.
    pub ttl: i64,
}

/// The state of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The store's revision.
    pub revision: i64,
    /// The lease's id.
    pub id: i64,
    /// Remaining TTL in seconds, as a lower bound; -1 if the lease does not exist.
    pub ttl: i64,
    /// Granted TTL in seconds; zero if the lease does not exist.
    pub granted_ttl: i64,
    /// The attached keys in sorted order, if requested.
    pub keys: Vec<Bytes>,
    /// The keys' reservation in the memory budget.
    pub reservation: ResponseReservation,
}

/// All live leases.
#[derive(Debug)]
pub struct LeaseList {
    /// The store's revision.
    pub revision: i64,
    /// Their ids, ordered by expiry.
    pub ids: Vec<i64>,
    /// The reservation in the memory budget for the ids and their encoding.
    pub reservation: ResponseReservation,
}

impl Caller {
    /// Grants a lease with the given `id`, or with a random one if `id` is zero.
    ///
    /// # Errors
    /// [`Error::LeaseExists`], [`Error::LeaseTtlTooLarge`], or any error of [`Self::write`].
    pub async fn lease_grant(&self, id: i64, ttl: i64) -> Result<LeaseGranted, Error> {
        if ttl > MAX_LEASE_TTL {
            // An unauthenticated client must get only the authentication error.
            self.authorize(Request::ClusterInfo).await?;
            return Err(Error::LeaseTtlTooLarge { ttl, limit: MAX_LEASE_TTL });
        }
        // Reserved: lease listings use it as their exclusive start.
        if id == i64::MIN {
            return Err(Error::Invalid(format!("{id} is not a valid lease id")));
        }
        if id != 0 {
            return self.grant(id, ttl).await;
        }

        // A random ID may be taken already.
        let mut taken = 0;
        for _ in 0..MAX_ID_ATTEMPTS {
            match self.grant(self.generate_lease_id()?, ttl).await {
                Err(Error::LeaseExists { id }) => taken = id,
                granted => return granted,
            }
        }
        Err(Error::LeaseExists { id: taken })
    }

    /// Returns a random lease id that this node does not know to be in use.
    ///
    /// # Errors
    /// [`Error::Internal`] if the OS random number generator fails.
    pub fn generate_lease_id(&self) -> Result<i64, Error> {
        loop {
            let id = random_lease_id().map_err(|reason| Error::Internal { node: self.node_id(), reason })?;
            if self.service.node.state_machine.leases().get(id).is_none() {
                return Ok(id);
            }
        }
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<LeaseGranted, Error> {
        let outcome = self.write(Command::new(Write::LeaseGrant { id, ttl })).await?;
        let OutcomeResult::LeaseGranted { id, ttl } = outcome.result else {
            return Err(self.service.node.unexpected("a lease grant"));
        };
        Ok(LeaseGranted { revision: outcome.revision, id, ttl })
    }

    /// Revokes a lease and deletes its attached keys. Returns the resulting store revision.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], [`Error::StillRunning`] if the lease is revoked but its keys are still being
    /// deleted, or any error of [`Self::write`].
    pub async fn lease_revoke(&self, id: i64) -> Result<i64, Error> {
        let deadline = Instant::now() + REVOKE_TIMEOUT;
        let mut revoked_at = None;

        // A lease with many keys takes several commands.
        loop {
            match self.write(Command::new(Write::LeaseRevoke { id })).await {
                Ok(outcome) => {
                    let OutcomeResult::LeaseRevoked { more } = outcome.result else {
                        return Err(self.service.node.unexpected("a lease revocation"));
                    };
                    if !more {
                        return Ok(outcome.revision);
                    }
                    // Another command with the same idempotency key would only get the recorded outcome.
                    if self.idempotency.is_some() {
                        return self.wait_until_revoked(id, outcome.revision, deadline).await;
                    }
                    revoked_at = Some(outcome.revision);
                }
                // The leader's ticks also advance the revocation, and may have finished it.
                Err(Error::LeaseNotFound { id }) => match revoked_at {
                    Some(revision) => return Ok(self.service.node.revision().max(revision)),
                    None => return Err(Error::LeaseNotFound { id }),
                },
                // That error would say that nothing has happened.
                Err(Error::Unavailable { .. }) if revoked_at.is_some() => return Err(still_revoking(id)),
                Err(error) => return Err(error),
            }

            // The leader continues the revocation, throttled so that other writes can proceed.
            let state_machine = &self.service.node.state_machine;
            let mut applied = state_machine.watch_applied();
            let removed = applied.wait_for(|_| state_machine.leases().get(id).is_none());
            let _ = tokio::time::timeout(REVOKE_RETRY_INTERVAL, removed).await;
            if Instant::now() >= deadline {
                return Err(still_revoking(id));
            }
        }
    }

    /// Waits until the leader has removed the remaining keys of a lease that was revoked at `revision`.
    ///
    /// Proposes nothing: `revision` may be the cached outcome of a late duplicate, and a second revocation
    /// could hit a new lease with the same id.
    async fn wait_until_revoked(&self, id: i64, revision: i64, deadline: Instant) -> Result<i64, Error> {
        let node = &self.service.node;
        let is_removed = || node.state_machine.leases().get(id).is_none_or(|lease| !lease.ending);
        match tokio::time::timeout_at(deadline, self.service.consensus.wait_for_state(is_removed)).await {
            Ok(Ok(())) => Ok(node.revision().max(revision)),
            Ok(Err(_)) | Err(_) => Err(still_revoking(id)),
        }
    }

    /// Renews a lease. The caller needs write permission on all of its keys.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if too many renewals are pending, or any error of [`Self::write`] except an
    /// unknown outcome: renewals are idempotent, so they are retried until the deadline.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<LeaseRenewed, Error> {
        let renew = async || {
            self.service
                .leases
                .renew(id, self.authorize_latest(Request::Renew(&[id])).await?, self.flow_key())
                .await
        };
        let renewed = renew().await;
        if self.has_caught_up_after(&renewed).await? { renew().await } else { renewed }
    }

    /// Catches up if a renewal was rejected because this node had not yet applied the entry that enabled authentication.
    ///
    /// # Errors
    /// Why it cannot catch up. The client gets that instead of the rejection, which would blame its credentials.
    async fn has_caught_up_after(&self, renewed: &Result<LeaseRenewed, Error>) -> Result<bool, Error> {
        if !matches!(renewed, Err(Error::Auth(AuthError::Anonymous))) || !self.has_credentials() {
            return Ok(false);
        }
        self.wait_for_read_index(Consistency::Linearizable, self.deadline(), None).await?;
        Ok(true)
    }

    /// Renews each of `ids` and returns the results in the same order.
    ///
    /// Fails like [`Self::lease_keep_alive`], but waits if too many renewals are pending. The first lease for
    /// which permission is denied is rejected along with all later ones.
    pub async fn lease_keep_alive_batch(&self, ids: &[i64]) -> Vec<Result<LeaseRenewed, Error>> {
        let renewed = self.renew_batch(ids).await;
        let Some(first) = renewed.first() else { return renewed };
        match self.has_caught_up_after(first).await {
            Ok(true) => self.renew_batch(ids).await,
            Ok(false) => renewed,
            Err(error) => vec![Err(error); ids.len()],
        }
    }

    async fn renew_batch(&self, ids: &[i64]) -> Vec<Result<LeaseRenewed, Error>> {
        let leases = &self.service.leases;
        let error = match self.authorize_latest(Request::Renew(ids)).await {
            Ok(principal) => return leases.renew_all(ids, principal, self.flow_key()).await,
            Err(error) => error,
        };

        // Renew the leases up to the first one that is denied. The rest fail with the batch's error.
        let mut allowed = Vec::new();
        let mut principal = Principal::Anonymous;
        if error.is_permission_denied() {
            for id in ids {
                let Ok(authorized) = self.authorize(Request::Renew(&[*id])).await else { break };
                principal = authorized;
                allowed.push(*id);
            }
        }

        let mut renewed = leases.renew_all(&allowed, principal, self.flow_key()).await;
        renewed.resize(ids.len(), Err(error));
        renewed
    }

    /// Returns the status of a lease, including its keys if `keys` is set.
    ///
    /// # Errors
    /// [`Error::ResponseTooLarge`] if the keys exceed the memory budget, [`Error::Unavailable`] or
    /// [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn lease_time_to_live(
        &self,
        id: i64,
        keys: bool,
        consistency: Consistency,
    ) -> Result<LeaseStatus, Error> {
        let deadline = self.verify_pending_password(self.deadline()).await?;
        let request = if keys { Request::LeaseKeys(id) } else { Request::ClusterInfo };
        self.catch_up_and_authorize(request, consistency, deadline).await?;

        let remaining = self.remaining_ttl(id, consistency, deadline).await?;
        let revision = self.service.node.revision();
        let Some((lease, ttl)) = remaining else {
            return Ok(LeaseStatus {
                revision,
                id,
                ttl: -1,
                granted_ttl: 0,
                keys: Vec::new(),
                reservation: ResponseReservation::default(),
            });
        };

        let (keys, reservation) =
            if keys { self.read_lease_keys(id, deadline).await? } else { Default::default() };
        Ok(LeaseStatus { revision, id, ttl, granted_ttl: lease.ttl, keys, reservation })
    }

    /// Returns the live lease `id` and its remaining TTL in seconds. This node must have caught up for `consistency`.
    pub(super) async fn remaining_ttl(
        &self,
        id: i64,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Option<(Lease, i64)>, Error> {
        // Only the leader knows the renewals that it has deferred.
        let service = &self.service;
        let at_leader = match consistency {
            Consistency::Linearizable => service.leases.deferral.remaining(id, deadline).await?,
            Consistency::Local => None,
        };

        let remaining = service.node.state_machine.leases().remaining(id, StdInstant::now());
        let Some((lease, ttl)) = remaining else { return Ok(None) };

        // The lease may have been granted again in between, with another TTL.
        let ttl = at_leader.map_or(ttl, |at_leader| at_leader.min(lease.ttl).max(ttl));
        Ok(Some((lease, ttl)))
    }

    /// Returns the keys of lease `id` and their memory reservation, if the caller may read all of them.
    async fn read_lease_keys(
        &self,
        id: i64,
        deadline: Deadline,
    ) -> Result<(Vec<Bytes>, ResponseReservation), Error> {
        let request = Request::LeaseKeys(id);
        let principal = self.authorize_until(deadline, request).await?;

        let state_machine = self.service.node.state_machine.clone();
        let read = move |store: &Store, response_budget: &mut ResponseBudget, budget: &ScanBudget<'_>| {
            let keys = attached_keys(store, id, response_budget, budget)?;

            // The checks so far may have overlooked keys, and others may have been attached since.
            let auth_store = state_machine.auth_store_arc();
            let denial = keys
                .iter()
                .find_map(|key| auth_store.authorize_read(&principal, &KeyRange::One(key.clone())));
            Ok(denial.map_or(Ok(keys), Err))
        };

        let deadline = self.read_deadline(deadline);
        let (keys, reservation) =
            self.until_revoked(request, self.read_with_budget(deadline, false, usize::MAX, read)).await?;
        Ok((keys?, reservation))
    }

    /// Returns all live leases, except [`MIGRATION_LEASE`].
    ///
    /// # Errors
    /// [`Error::Auth`] unless the caller may read every key of every lease, [`Error::Unavailable`]
    /// or [`Error::ReadTimeout`] if no leader confirms the read in time, and [`Error::Overloaded`] if no memory becomes free.
    pub async fn leases(&self, consistency: Consistency) -> Result<LeaseList, Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, consistency, self.deadline()).await?;
        let node = &self.service.node;
        let reservation =
            self.reserve_listing(node.state_machine.leases().len() * LISTED_LEASE_BYTES).await?;
        let principal = self.authorize(Request::ClusterInfo).await?;
        let auth_store = node.state_machine.auth_store_arc();
        let state_machine = node.state_machine.clone();

        // There may be a million leases, so listing them runs as a scan.
        let ids = node
            .scan(self.flow_key(), self.read_deadline(self.deadline()), move |_, _| {
                let mut ids = state_machine.leases().ids();
                ids.retain(|id| *id != MIGRATION_LEASE);
                Ok(Arc::new(ids))
            })
            .await?;

        // A caller that may not read all keys is authorized lease by lease.
        if auth_store.authorize_read(&principal, &KeyRange::all()).is_some() {
            // A few disk reads per lease cost as much as a range scan.
            let _permit = self.admit(RequestClass::Ranges, &principal)?;
            let ids = Arc::clone(&ids);
            let authorize = move |store: &Store, budget: &ScanBudget<'_>| -> Result<_, ReadError> {
                let mut attached = |lease, from: &Bytes| -> Result<_, ReadError> {
                    budget.count(from.len())?;
                    Ok(store.first_lease_key(lease, from)?)
                };
                for id in ids.iter() {
                    if let Some(denial) =
                        auth_store.authorize(&principal, Request::LeaseKeys(*id), &mut attached)?
                    {
                        return Ok(Some(denial));
                    }
                }
                Ok(None)
            };
            if let Some(denial) =
                node.scan(self.flow_key(), self.read_deadline(self.deadline()), authorize).await?
            {
                return Err(denial.into());
            }
        }

        Ok(LeaseList { revision: node.revision(), ids: Arc::unwrap_or_clone(ids), reservation })
    }
}

fn still_revoking(id: i64) -> Error {
    Error::StillRunning(format!("lease {id} is revoked; its keys are still being deleted in the background"))
}

/// Returns all keys attached to a lease, unless the response budget runs out.
fn attached_keys(
    store: &Store,
    id: i64,
    response_budget: &mut ResponseBudget,
    budget: &ScanBudget<'_>,
) -> Result<Vec<Bytes>, ReadError> {
    let mut keys: Vec<Bytes> = Vec::new();
    loop {
        let page = store.lease_keys(id, keys.last().map(Bytes::as_ref), KEYS_PER_PAGE)?;
        if page.is_empty() {
            return Ok(keys);
        }

        for key in &page {
            budget.count(key.len())?;
        }
        // Each key is also charged for its `Bytes` handle.
        if !response_budget.take_bytes(page.iter().map(|key| key.len() + size_of::<Bytes>()).sum()) {
            return Ok(keys);
        }
        keys.extend(page);
    }
}

/// Returns a positive random id that is very unlikely to be in use. It has 53 bits, so JSON parsers that use
/// floating-point numbers keep it exact. The top bit is set, so that all ids, and the lock keys that end in
/// them, have the same length and sort the same way.
fn random_lease_id() -> Result<i64, String> {
    let random =
        getrandom::u64().map_err(|error| format!("failed to generate a random lease id: {error}"))?;
    Ok(i64::try_from(random >> 12 | 1 << 52).expect("53 bits fit in an i64"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::Credentials;

    #[test]
    fn renewal_does_not_blame_the_credentials_if_its_node_cannot_catch_up() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        node.lose_quorum();
        let credentials = Credentials { token: Some("token".to_owned()), ..Credentials::default() };
        let caller = node.replica.service.caller(credentials).with_timeout(Duration::from_millis(100));
        let caught_up = node.run(caller.has_caught_up_after(&Err(AuthError::Anonymous.into())));
        assert!(matches!(caught_up, Err(Error::Unavailable { .. } | Error::ReadTimeout(_))), "{caught_up:?}");
    }

    #[test]
    fn random_lease_id_is_positive_and_exact_as_f64() {
        for _ in 0..1_000 {
            let id = random_lease_id().unwrap();
            assert!((1 << 52..1 << 53).contains(&id), "{id}");
        }
    }
}
