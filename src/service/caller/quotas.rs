//! Quotas, as callers set and see them.

use bytes::Bytes;

use super::Caller;
use crate::auth::Request;
use crate::command::{Command, OutcomeResult, QuotaChange, Write};
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::mvcc::Quota;
use crate::service::validate::check_key;

/// About how many quotas there can be: all are in memory, and a batch that changes one copies them.
const MAX_QUOTAS: usize = 1_000;

impl Caller {
    /// Lets the keys that begin with `prefix` take `limit` bytes together, each with its newest value.
    /// Answers the store's revision, and the quota as it is then.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the prefix is empty or there are very many quotas, and as
    /// [`Self::write`].
    pub async fn set_quota(&self, prefix: Bytes, limit: u64) -> Result<(i64, Quota), Error> {
        self.may_manage().await?;
        check_key(&prefix, self.limits())?;
        let known = self.service.node.store.store().quotas();
        if known.len() >= MAX_QUOTAS && !known.contains_key(&prefix) {
            return Err(Error::Invalid(format!("there are {} quotas; remove some of them", known.len())));
        }
        let change = QuotaChange::Set { prefix: prefix.clone(), limit };
        let outcome = self.write(Command::of(Write::Quota(change))).await?;
        tracing::info!(limit, "a quota was set through this node");
        Ok((outcome.revision, self.known_quota(&prefix)?))
    }

    /// Removes the quota that exactly `prefix` has. Answers the store's revision, and whether there was
    /// one.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn remove_quota(&self, prefix: Bytes) -> Result<(i64, bool), Error> {
        self.may_manage().await?;
        let outcome = self.write(Command::of(Write::Quota(QuotaChange::Remove { prefix }))).await?;
        let OutcomeResult::Deleted { count } = outcome.result else {
            return Err(self.service.node.unexpected("the end of a quota"));
        };
        if count > 0 {
            tracing::info!("a quota was removed through this node");
        }
        Ok((outcome.revision, count > 0))
    }

    /// The store's revision, and the quota that exactly `prefix` has. Readers of its keys may see it.
    ///
    /// # Errors
    /// [`Error::NotFound`] when there is none, and when no leader confirms in time.
    pub async fn quota(&self, prefix: &Bytes) -> Result<(i64, Quota), Error> {
        let keys = KeyRange::prefix(prefix.clone());
        self.look(Request::Read(&keys), Consistency::Linearizable, self.deadline()).await?;
        Ok((self.service.node.revision(), self.known_quota(prefix)?))
    }

    /// The store's revision, and the quotas whose keys the caller may read, by prefix.
    ///
    /// # Errors
    /// When no leader confirms in time.
    pub async fn quotas(&self) -> Result<(i64, Vec<(Bytes, Quota)>), Error> {
        self.look(Request::Look, Consistency::Linearizable, self.deadline()).await?;
        let author = self.ask(Request::Look).await?;
        // Rules and quotas of now, of which nothing more is waited for.
        let rules = self.service.node.store.rules_now();
        let may_see =
            |prefix: &Bytes| rules.judge_reading(&author, &KeyRange::prefix(prefix.clone())).is_none();
        let quotas = self.service.node.store.store().quotas();
        let seen = quotas.iter().filter(|(prefix, _)| may_see(prefix));
        let seen = seen.map(|(prefix, quota)| (prefix.clone(), quota.clone())).collect();
        Ok((self.service.node.revision(), seen))
    }

    fn known_quota(&self, prefix: &Bytes) -> Result<Quota, Error> {
        let quotas = self.service.node.store.store().quotas();
        quotas.get(prefix).cloned().ok_or_else(|| {
            Error::NotFound("exactly this prefix has no quota; `kvorum quota list` shows all".to_owned())
        })
    }
}
