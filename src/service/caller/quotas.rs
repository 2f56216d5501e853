//! Quota API: prefix quotas and the lease limit.

use bytes::Bytes;
use kvorum_core::auth::Request;
use kvorum_core::command::{Command, OutcomeResult, QuotaChange, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::Quota;

use super::Caller;
use crate::consensus::consistency::Consistency;
use crate::service::validate::check_key;

/// Soft limit on the number of quotas. All are held in memory, and a batch that changes one copies them all.
const MAX_QUOTAS: usize = 1_000;

impl Caller {
    /// Limits the total size of the keys under `prefix` and their latest values to `limit` bytes. Returns the
    /// store revision and the updated quota.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the prefix is empty or there are too many quotas, or any error of
    /// [`Self::write`].
    pub async fn set_quota(&self, prefix: Bytes, limit: u64) -> Result<(i64, Quota), Error> {
        self.may_manage().await?;
        check_key(&prefix, self.limits())?;
        let existing = self.service.node.state_machine.mvcc().quotas();
        if existing.len() >= MAX_QUOTAS && !existing.contains_key(&prefix) {
            return Err(Error::Invalid(format!("too many quotas ({}); remove some first", existing.len())));
        }
        let change = QuotaChange::Set { prefix: prefix.clone(), limit };
        let outcome = self.write(Command::new(Write::Quota(change))).await?;
        tracing::info!(limit, "quota set");
        Ok((outcome.revision, self.local_quota(&prefix)?))
    }

    /// Removes the quota on exactly `prefix`. Returns the store revision and whether the quota existed.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub async fn remove_quota(&self, prefix: Bytes) -> Result<(i64, bool), Error> {
        self.may_manage().await?;
        let outcome = self.write(Command::new(Write::Quota(QuotaChange::Remove { prefix }))).await?;
        let OutcomeResult::Deleted { count } = outcome.result else {
            return Err(self.service.node.unexpected("a quota removal"));
        };
        if count > 0 {
            tracing::info!("quota removed");
        }
        Ok((outcome.revision, count > 0))
    }

    /// Returns the store revision and the quota on exactly `prefix`. Requires read permission on the prefix.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such quota, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time.
    pub async fn quota(&self, prefix: &Bytes) -> Result<(i64, Quota), Error> {
        let keys = KeyRange::prefix(prefix.clone());
        self.catch_up_and_authorize(Request::Read(&keys), Consistency::Linearizable, self.deadline()).await?;
        Ok((self.service.node.revision(), self.local_quota(prefix)?))
    }

    /// Returns the store revision and the quotas on prefixes that the caller may read, sorted by prefix.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn quotas(&self) -> Result<(i64, Vec<(Bytes, Quota)>), Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, Consistency::Linearizable, self.deadline()).await?;
        let principal = self.authorize(Request::ClusterInfo).await?;
        // Read the current auth store and quotas together, with no await in between.
        let auth_store = self.service.node.state_machine.auth_store_arc();
        let is_visible = |prefix: &Bytes| {
            auth_store.authorize_read(&principal, &KeyRange::prefix(prefix.clone())).is_none()
        };
        let quotas = self.service.node.state_machine.mvcc().quotas();
        let visible = quotas.iter().filter(|(prefix, _)| is_visible(prefix));
        let visible = visible.map(|(prefix, quota)| (prefix.clone(), quota.clone())).collect();
        Ok((self.service.node.revision(), visible))
    }

    /// Sets the maximum number of leases, and returns the store revision.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub async fn set_lease_limit(&self, limit: u64) -> Result<i64, Error> {
        self.may_manage().await?;
        let outcome = self.write(Command::new(Write::Quota(QuotaChange::Leases { limit }))).await?;
        tracing::info!(limit, "lease limit set");
        Ok(outcome.revision)
    }

    /// Sets the lease limit to twice the number of leases, and enough for all grants in flight.
    ///
    /// # Errors
    /// See [`Self::write`].
    pub async fn make_room_for_leases(&self) -> Result<i64, Error> {
        self.set_lease_limit(
            (2 * self.service.node.state_machine.leases().len() + self.limits().max_inflight_requests) as u64,
        )
        .await
    }

    fn local_quota(&self, prefix: &Bytes) -> Result<Quota, Error> {
        let quotas = self.service.node.state_machine.mvcc().quotas();
        quotas.get(prefix).cloned().ok_or_else(|| {
            Error::NotFound(
                "no quota is set on this exact prefix; `kvorum quota list` shows all quotas".to_owned(),
            )
        })
    }
}
