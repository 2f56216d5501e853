//! The queue of a lock or an election: its keys, and whose turn it is.
//!
//! A participant with a limit above one states it in its key, `NAME/limit-N/LEASE`. Any other key has the limit one.
//! The oldest key decides whom the queue refuses. etcd's clients cannot be refused, and take the lock as soon as they
//! are the oldest, so nobody passes an older key that has another limit.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use kvorum_api::ErrorCode;

use super::{Ownership, key_watch};
use crate::{Error, Item, ListOptions, Range, Session};

/// Precedes the limit in a key.
const LIMIT_LABEL: &str = "limit-";

/// A queue, as a participant with a given limit sees it.
#[derive(Debug)]
pub(super) struct Queue {
    prefix: Bytes,
    limit: u32,
}

/// What a participant waits for: the deletion of a key in `range` after `revision`.
#[derive(Debug)]
pub(super) struct Obstacle {
    range: Range,
    revision: i64,
}

impl Queue {
    pub(super) fn new(prefix: Bytes, limit: Option<NonZeroU32>) -> Self {
        Self { prefix, limit: limit.map_or(1, NonZeroU32::get) }
    }

    /// Returns the range of all its keys.
    pub(super) fn range(&self) -> Range {
        Range::Prefix(self.prefix.clone())
    }

    /// Returns whether it admits several holders.
    pub(super) fn is_shared(&self) -> bool {
        self.limit > 1
    }

    /// Returns the key of the participant with this lease.
    pub(super) fn key(&self, lease: i64) -> Bytes {
        let limit = self.limit;
        let name =
            if self.is_shared() { format!("{LIMIT_LABEL}{limit}/{lease:x}") } else { format!("{lease:x}") };
        [&*self.prefix, name.as_bytes()].concat().into()
    }

    /// Returns the limit that `key` states, if any.
    fn stated_limit(&self, key: &[u8]) -> Option<u32> {
        let name = std::str::from_utf8(key.get(self.prefix.len()..)?).ok()?;
        let (limit, _) = name.strip_prefix(LIMIT_LABEL)?.split_once('/')?;
        limit.parse().ok()
    }

    /// Fails with `LimitMismatch` if the participant with `key` has another limit.
    pub(super) fn check_limit(&self, key: &[u8]) -> Result<(), Error> {
        let limit = self.stated_limit(key).unwrap_or(1);
        if limit == self.limit {
            return Ok(());
        }
        let key = String::from_utf8_lossy(key);
        let message = format!("the lock is in use with a limit of {limit}, not {}, by {key:?}", self.limit);
        Err(Error::LimitMismatch { message })
    }

    /// Waits until `held` owns the lock.
    pub(super) async fn wait_for_turn(&self, session: &Session, held: Ownership) -> Result<Ownership, Error> {
        while let Some(Obstacle { range, revision }) = self.obstacle(session, &held).await? {
            match key_watch::wait_for_deletion(session.client(), range, revision).await {
                // After a compaction, rereading the queue shows whether the deletion was missed.
                Err(error) if error.code() != ErrorCode::Compacted => return Err(error),
                _ => {}
            }
        }
        Ok(held)
    }

    /// Reads the queue, and returns what `held` must wait for, unless it owns the lock.
    pub(super) async fn obstacle(
        &self,
        session: &Session,
        held: &Ownership,
    ) -> Result<Option<Obstacle>, Error> {
        let options = ListOptions { range: self.range(), keys_only: true, ..ListOptions::default() };
        let mut scan = session.client().scan(options);
        let mut exists = false;
        let mut older = Vec::new();
        while let Some(item) = scan.try_next().await? {
            if item.key == held.key {
                exists = item.create_revision == held.revision;
            } else if item.create_revision < held.revision {
                older.push(item);
            }
        }

        if !exists {
            let message = format!("the key of lease {} was deleted while it was waiting", session.lease());
            return Err(Error::LeaseLost { message });
        }
        let revision = scan.revision().unwrap_or_default();
        Ok(self.keys_to_await(&older).map(|range| Obstacle { range, revision }))
    }

    /// Returns the keys of which one must be deleted before a participant behind `older` may own the lock.
    fn keys_to_await(&self, older: &[Item]) -> Option<Range> {
        if !self.is_shared() {
            let predecessor = older.iter().max_by_key(|item| item.create_revision)?;
            return Some(Range::Key(predecessor.key.clone()));
        }

        // A participant and its hold share one place. Any of the holders may be the next to leave.
        let places: BTreeSet<_> = older.iter().map(|item| item.create_revision).collect();
        let all_agree = older.iter().all(|item| self.stated_limit(&item.key) == Some(self.limit));
        if all_agree && places.len() < self.limit as usize { None } else { Some(self.range()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(limit: u32) -> Queue {
        Queue::new("l/".into(), NonZeroU32::new(limit))
    }

    #[test]
    fn limit_is_stated_in_the_key_unless_it_is_one() {
        assert_eq!(queue(1).key(0xab1), "l/ab1");
        assert_eq!(queue(3).key(0xab1), "l/limit-3/ab1");
        for (key, limit) in
            [("l/ab1", 1), ("l/limit-3/ab1", 3), ("l/limit-3/ab1.hold", 3), ("l/x/limit-3/ab1", 1)]
        {
            assert_eq!(queue(limit).check_limit(key.as_bytes()), Ok(()), "{key}");
            assert!(queue(2).check_limit(key.as_bytes()).is_err(), "{key}");
        }
    }

    #[test]
    fn limit_admits_behind_fewer_places_that_all_agree() {
        let item = |key: &'static str, revision| Item::new(key.into(), None, revision, revision, 1);
        let (a, hold, b) = (item("l/limit-2/a", 3), item("l/limit-2/a.hold", 3), item("l/limit-2/b", 4));
        assert_eq!(queue(2).keys_to_await(&[]), None);
        assert_eq!(queue(2).keys_to_await(&[a.clone(), hold]), None);
        assert_eq!(queue(2).keys_to_await(&[a, b]), Some(Range::prefix("l/")));
        assert_eq!(queue(2).keys_to_await(&[item("l/c", 5)]), Some(Range::prefix("l/")));
    }
}
