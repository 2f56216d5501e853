//! Key history, and the mapping between revisions and wall-clock time.
//!
//! Revisions are the same on all nodes, but times are not: each node records when it reached a revision, by
//! its own clock. A node that was down or partitioned records a late time, so a client that needs the
//! revision at a point in time queries all members and takes the highest.

use bytes::Bytes;
use kvorum_config::RequestClass;
use kvorum_core::auth::Request;
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{ChangePage, ChangesQuery, ScanBudget, Store, Versions, VersionsQuery};

use super::Caller;
use crate::consensus::consistency::Consistency;
use crate::store::lineage::began_empty;

/// Versions of a key, with their timestamps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyHistory {
    /// The versions, newest first.
    pub versions: Versions,
    /// When this node first had each version, in Unix milliseconds, if recorded.
    pub times_ms: Vec<Option<u64>>,
}

/// A revision and the time at which this node reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RevisionTime {
    /// The revision.
    pub revision: Option<i64>,
    /// The earliest time at which this node is known to have had the revision, in Unix milliseconds.
    pub time_ms: Option<u64>,
}

impl Caller {
    /// Reads versions of a key.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time.
    pub async fn history(&self, query: VersionsQuery, consistency: Consistency) -> Result<KeyHistory, Error> {
        let key = query.key.clone();
        let guard = self.begin_read(Request::ReadKey(&key), None, consistency).await?;
        let read = self
            .service
            .node
            .scan(self.flow_key(), guard.deadline, move |store, budget| store.versions(&query, budget));
        let size =
            |found: &Versions| found.items.iter().flat_map(|it| &it.record).map(|it| it.value.len()).sum();
        let versions = self.end_read(guard, read, size).await?;
        let revision_times = &self.service.backups.revision_times;
        let times_ms =
            versions.items.iter().map(|version| revision_times.time_of(version.revision)).collect();
        Ok(KeyHistory { versions, times_ms })
    }

    /// Returns recent changes to the keys that the caller may read, and when this node first had each
    /// revision, in Unix milliseconds.
    ///
    /// # Errors
    /// [`Error::Auth`] for unauthenticated clients, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no
    /// leader confirms the read in time.
    pub async fn recent_changes(
        &self,
        mut query: ChangesQuery,
        consistency: Consistency,
    ) -> Result<(ChangePage, Vec<Option<u64>>), Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, consistency, self.deadline()).await?;
        let node = &self.service.node;

        // Pin the revision before reading the auth store, so that no write made after a permission was
        // revoked is returned.
        query.before = Some(query.before.unwrap_or(i64::MAX).min(node.revision() + 1));
        let principal = self.authorize(Request::ClusterInfo).await?;
        let _permit = self.admit(RequestClass::Ranges, &principal)?;
        node.ensure_no_corrupt_alarm()?;

        let auth_store = node.state_machine.auth_store_arc();
        let read = move |store: &Store, budget: &ScanBudget<'_>| {
            let may_read =
                |key: &Bytes| auth_store.authorize_read(&principal, &KeyRange::One(key.clone())).is_none();
            query.read(store, may_read, budget)
        };
        let page = node.scan(self.flow_key(), self.deadline(), read).await?;

        let revision_times = &self.service.backups.revision_times;
        let times_ms = page.items.iter().map(|item| revision_times.time_of(item.revision)).collect();
        Ok((page, times_ms))
    }

    /// Returns the latest revision that this node had at `time_ms` (Unix milliseconds). The revision is
    /// `None` if the recorded times do not reach back that far.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller may not read cluster information.
    pub async fn revision_at(&self, time_ms: u64) -> Result<RevisionTime, Error> {
        self.check_revision_times_readable().await?;
        let revision_times = &self.service.backups.revision_times;
        let revision = revision_times.revision_at(time_ms);
        Ok(RevisionTime { revision, time_ms: revision.and_then(|revision| revision_times.time_of(revision)) })
    }

    /// Returns the oldest point in time that this node has recorded and can still read, and whether the
    /// readable history starts from an empty cluster.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller may not read cluster information, or another [`Error`] if storage
    /// fails.
    pub async fn oldest_revision_time(&self) -> Result<(RevisionTime, bool), Error> {
        self.check_revision_times_readable().await?;
        let node = &self.service.node;
        let store = node.state_machine.mvcc();
        let first = self.service.backups.revision_times.first_from(store.compacted_revision());
        let (revision, time_ms) = first.map(|first| (first.revision, first.time_ms)).unzip();
        let is_empty = began_empty(&store).map_err(|error| node.read_error(error.into()))?;
        Ok((RevisionTime { revision, time_ms }, is_empty))
    }

    /// Returns when this node first had `revision`.
    ///
    /// # Errors
    /// [`Error::Auth`] if the caller may not read cluster information.
    pub async fn time_of(&self, revision: i64) -> Result<RevisionTime, Error> {
        self.check_revision_times_readable().await?;
        let time_ms = self.service.backups.revision_times.time_of(revision);
        Ok(RevisionTime { revision: Some(revision), time_ms })
    }

    /// Checks the caller's permission, and that this node is neither empty nor being refilled.
    async fn check_revision_times_readable(&self) -> Result<(), Error> {
        self.may_view_status().await?;
        self.service.consensus.wait_caught_up(self.deadline()).await
    }
}
