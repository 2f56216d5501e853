//! The past of single keys, and which revision belongs to which time.
//!
//! Revisions are the same on all nodes, and times are not: each node notes when it had reached a
//! revision, by its own clock. A node that was down or cut off for a while notes late, so whoever needs
//! the revision of a time asks all members, and takes the latest.

use bytes::Bytes;

use super::Caller;
use crate::auth::Request;
use crate::config::CallKind;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::mvcc::{Meter, Recap, RecapQuery, Store, Versions, VersionsQuery};
use crate::store::recovery::force_new_cluster::began_empty;

/// Versions of a key, and when they were made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyHistory {
    /// The versions, the newest first.
    pub versions: Versions,
    /// For each of them, when this node had it first, in milliseconds of Unix time, if it has noted that.
    pub times_ms: Vec<Option<u64>>,
}

/// A revision and a time that belong together, as far as a node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotedMoment {
    /// The revision.
    pub revision: Option<i64>,
    /// The first time at which this node is known to have had it, in milliseconds of Unix time.
    pub time_ms: Option<u64>,
}

impl Caller {
    /// Reads versions of a key.
    ///
    /// # Errors
    /// When that is not allowed, or no leader confirms in time.
    pub async fn history(&self, query: VersionsQuery, consistency: Consistency) -> Result<KeyHistory, Error> {
        let key = query.key.clone();
        let request = Request::ReadKey(&key);
        let reading = self.begin_read(request, consistency).await?;
        let read = self
            .service
            .node
            .scan(self.holder(), reading.deadline, move |store, meter| store.versions(&query, meter));
        let versions = read.await?;
        self.end_read(request, &reading).await?;
        let moments = &self.service.backups.moments;
        let times_ms = versions.items.iter().map(|version| moments.time_of(version.revision)).collect();
        Ok(KeyHistory { versions, times_ms })
    }

    /// Tells which of the keys that the caller may read were changed lately, and for each revision when this
    /// node had it first, in milliseconds of Unix time.
    ///
    /// # Errors
    /// For strangers, and when no leader confirms in time.
    pub async fn recap(
        &self,
        mut query: RecapQuery,
        consistency: Consistency,
    ) -> Result<(Recap, Vec<Option<u64>>), Error> {
        self.look(Request::Look, consistency, self.deadline()).await?;
        let node = &self.service.node;
        // Before the rules are read: nothing is told that was written after a right was taken away.
        query.before = Some(query.before.unwrap_or(i64::MAX).min(node.revision() + 1));
        let author = self.ask(Request::Look).await?;
        let _place = self.enter(CallKind::Ranges, &author)?;
        node.refuse_if_corrupt()?;
        let rules = node.store.rules_now();
        let read = move |store: &Store, meter: &Meter<'_>| {
            let may_read = |key: &Bytes| rules.judge_reading(&author, &KeyRange::One(key.clone())).is_none();
            query.read(store, may_read, meter)
        };
        let page = node.scan(self.holder(), self.deadline(), read).await?;
        let moments = &self.service.backups.moments;
        let times_ms = page.items.iter().map(|item| moments.time_of(item.revision)).collect();
        Ok((page, times_ms))
    }

    /// The last revision that this node had by `time_ms`, in milliseconds of Unix time; none if its notes
    /// don't reach back so far.
    ///
    /// # Errors
    /// When the caller may not look at the cluster's state.
    pub async fn revision_at(&self, time_ms: u64) -> Result<NotedMoment, Error> {
        self.may_read_moments().await?;
        let moments = &self.service.backups.moments;
        let revision = moments.revision_at(time_ms);
        Ok(NotedMoment { revision, time_ms: revision.and_then(|revision| moments.time_of(revision)) })
    }

    /// The oldest moment that this node has noted and can still read, and whether an empty cluster was the
    /// beginning of what it can read.
    ///
    /// # Errors
    /// When the caller may not look at the cluster's state, or the storage fails.
    pub async fn beginning(&self) -> Result<(NotedMoment, bool), Error> {
        self.may_read_moments().await?;
        let node = &self.service.node;
        let store = node.store.store();
        let first = self.service.backups.moments.first_from(store.compacted_revision());
        let (revision, time_ms) = first.map(|first| (first.revision, first.time_ms)).unzip();
        let is_empty = began_empty(&store).map_err(|error| node.why_not_read(error.into()))?;
        Ok((NotedMoment { revision, time_ms }, is_empty))
    }

    /// When this node had `revision` first.
    ///
    /// # Errors
    /// When the caller may not look at the cluster's state.
    pub async fn time_of(&self, revision: i64) -> Result<NotedMoment, Error> {
        self.may_read_moments().await?;
        let time_ms = self.service.backups.moments.time_of(revision);
        Ok(NotedMoment { revision: Some(revision), time_ms })
    }

    /// Checks the caller's permission, and that this node is neither empty nor being refilled.
    async fn may_read_moments(&self) -> Result<(), Error> {
        self.may_look().await?;
        self.service.consensus.wait_caught_up(self.deadline()).await
    }
}
