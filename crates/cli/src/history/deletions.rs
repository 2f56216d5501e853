//! Finds keys that were put and then deleted after a given revision.
//!
//! Such a key is absent both before and after, so neither a comparison of two states nor a transaction guard
//! can distinguish it from an untouched key. Only the history can. The change list names the deleted keys; if
//! it is truncated or too large to hold in memory, each candidate key's history is read instead.

use std::collections::HashSet;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvorum_client::{ChangedKeys, ChangesOptions, Client, Error, HistoryOptions};

use crate::failure::Failure;

/// The server's limit on revisions per page, and on keys listed per revision.
const PAGE_LIMIT: u64 = 1_000;
/// Approximate memory limit for deleted keys.
const MAX_BYTES: usize = 8 << 20;
/// Memory overhead of each key in the set.
const KEY_OVERHEAD: usize = 64;
/// Maximum number of concurrent history reads.
const CONCURRENT_READS: usize = 8;

/// The keys under a prefix that clients deleted in the revisions after `after`, up to `checked`.
pub(super) struct Deletions<'a> {
    client: &'a Client,
    prefix: &'a Bytes,
    after: i64,
    checked: i64,
    keys: HashSet<Bytes>,
    bytes: usize,
    /// Common prefix of the deleted keys that are missing from `keys`, if any.
    unlisted: Option<Bytes>,
    /// Set if some revisions were compacted before they were checked.
    has_gap: bool,
    /// Set if a key was reported as not deleted although a compaction may hide its deletion.
    pub(super) is_uncertain: bool,
}

impl<'a> Deletions<'a> {
    pub(super) fn new(client: &'a Client, prefix: &'a Bytes, after: i64) -> Self {
        Self {
            client,
            prefix,
            after,
            checked: after,
            keys: HashSet::new(),
            bytes: 0,
            unlisted: None,
            has_gap: false,
            is_uncertain: false,
        }
    }

    /// Reads the deletions up to `revision`, and returns whether there were new ones.
    pub(super) async fn advance(&mut self, revision: i64) -> Result<bool, Failure> {
        let mut options = ChangesOptions {
            prefix: self.prefix.clone(),
            after: Some(self.checked),
            before: (revision > self.checked).then(|| revision.saturating_add(1)),
            only_deletions: true,
            limit: Some(PAGE_LIMIT),
            names: Some(PAGE_LIMIT),
        };
        let mut found = false;
        while options.before.is_some() {
            let page = self.client.changes(&options).await?;
            self.has_gap |= page.oldest_revision > self.checked;
            found |= !page.changes.is_empty();
            for change in page.changes {
                self.record(change);
            }
            options.before = page.next;
        }
        self.checked = self.checked.max(revision);
        Ok(found)
    }

    /// Marks `revision`, which follows the last checked one, as checked because the undo itself wrote it.
    pub(super) fn skip_own(&mut self, revision: i64) {
        self.checked = self.checked.max(revision);
    }

    /// Returns the last checked revision if it is certain that no client has deleted a key up to it.
    pub(super) fn none_until(&self) -> Option<i64> {
        (self.keys.is_empty() && self.unlisted.is_none() && !self.has_gap).then_some(self.checked)
    }

    fn record(&mut self, ChangedKeys { count, mut prefix, keys, .. }: ChangedKeys) {
        if count > keys.len() as u64 || self.bytes >= MAX_BYTES {
            if let Some(other) = &self.unlisted {
                prefix.truncate(prefix.iter().zip(other).take_while(|(one, other)| one == other).count());
            }
            self.unlisted = Some(prefix);
            return;
        }
        for key in keys {
            let bytes = key.len() + KEY_OVERHEAD;
            if self.keys.insert(key) {
                self.bytes += bytes;
            }
        }
    }

    /// Returns those of `keys` that were written in the checked revisions. Each must have been absent at
    /// `after`.
    pub(super) async fn find_deleted(&mut self, keys: &[Bytes]) -> Result<HashSet<Bytes>, Failure> {
        let mut found: HashSet<_> = keys.iter().filter(|key| self.keys.contains(*key)).cloned().collect();

        // The known deletions are incomplete under the `unlisted` prefix, so read the last version of each key there.
        let needs_lookup = |key: &&Bytes| {
            !self.keys.contains(*key) && self.unlisted.as_ref().is_some_and(|prefix| key.starts_with(prefix))
        };
        let options = HistoryOptions {
            before: Some(self.checked.saturating_add(1)),
            limit: Some(1),
            keys_only: true,
            ..HistoryOptions::default()
        };
        let client = self.client;
        let mut histories = stream::iter(keys.iter().filter(needs_lookup))
            .map(|key| async move { (key, client.history(key, options).await) })
            .buffer_unordered(CONCURRENT_READS);
        while let Some((key, history)) = histories.next().await {
            let is_written = match history {
                Ok(history) => {
                    self.has_gap |= history.compacted_revision > self.after;
                    history.versions.first().is_some_and(|version| version.revision > self.after)
                }
                // A URL cannot name the keys `.` and `..`. Skipping them is the safe choice.
                Err(Error::InvalidInput(_)) => true,
                Err(error) => return Err(error.into()),
            };
            if is_written {
                found.insert(key.clone());
            }
        }

        // If part of the history is compacted, a key that was not found may still have been written.
        self.is_uncertain |= self.has_gap && found.len() < keys.len();
        Ok(found)
    }
}
