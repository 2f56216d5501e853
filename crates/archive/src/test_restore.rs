//! Records of the daily test restore, which also serve as the claim that decides which node runs it.

use std::time::UNIX_EPOCH;

use kvorum_api::TestRestore;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::encryption::ContentError;
use crate::error::ArchiveError;
use crate::position::Position;

/// How long an unfinished claim, or a failed test restore, blocks another attempt.
const RETRY_AFTER_MS: u64 = 4 * 3_600_000;
/// Maximum clock skew before a record counts as being from the future.
const MAX_CLOCK_SKEW_MS: u64 = 24 * 3_600_000;
/// Maximum number of attempts per day.
const MAX_ATTEMPTS: u32 = 99;
/// Upper bound on the size of a record.
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// The record of a test restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestoreRecord {
    /// The node that runs it.
    pub node_id: u64,
    /// Start time, in Unix milliseconds.
    pub started_ms: u64,
    /// End time, in Unix milliseconds; `None` while it is running.
    pub finished_ms: Option<u64>,
    /// The base backup that it started from.
    pub base: Option<Position>,
    /// The position that was restored.
    pub end: Option<Position>,
    /// The number of keys restored.
    pub keys: u64,
    /// The number of bytes read.
    pub bytes: u64,
    /// The error, if it failed.
    pub error: Option<String>,
}

impl TestRestoreRecord {
    /// Returns its result; `None` while it is running.
    pub fn completed(&self) -> Option<TestRestore> {
        Some(TestRestore {
            node_id: self.node_id,
            finished_ms: self.finished_ms?,
            restored: self.end.map(Into::into),
            keys: self.keys,
            bytes: self.bytes,
            error: self.error.clone(),
        })
    }

    /// Returns whether `claim` comes too early, if it is for the same day.
    pub fn blocks(&self, claim: &Self) -> bool {
        let is_recent = |time_ms| claim.started_ms.saturating_sub(time_ms) < RETRY_AFTER_MS;
        match self.finished_ms {
            None => is_recent(self.started_ms),
            Some(_) if self.error.is_none() => true,
            Some(finished_ms) => is_recent(finished_ms) && claim.base <= self.base,
        }
    }
}

/// Identifies a claimed test restore within an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TestRestoreId {
    /// Days since 1970-01-01.
    day: u64,
    /// The attempt on that day, starting at 1.
    attempt: u32,
}

impl TestRestoreId {
    fn name(self) -> String {
        format!("{:06}-{:02}", self.day, self.attempt)
    }

    fn from_name(name: &str) -> Option<Self> {
        let (day, attempt) = name.split_once('-')?;
        let id = Self { day: day.parse().ok()?, attempt: attempt.parse().ok()? };
        (id.name() == name).then_some(id)
    }

    pub(crate) fn day(self) -> u64 {
        self.day
    }
}

impl Archive {
    /// Claims the test restore of `day` (days since 1970-01-01) by writing `claim`. Returns `None` if it is
    /// done or running on another node. One that failed or never finished can be claimed again after four
    /// hours, and one that failed also as soon as the claim names a later base backup. On a target without conditional
    /// writes, two nodes that claim it at the same moment both get it.
    ///
    /// # Errors
    /// [`ArchiveError`] if the target or an existing record cannot be read, or the claim cannot be written.
    pub async fn claim_test_restore(
        &self,
        day: u64,
        claim: &TestRestoreRecord,
    ) -> Result<Option<TestRestoreId>, ArchiveError> {
        let last = self.list_test_restores().await?.into_iter().rfind(|(id, _)| id.day == day);
        let mut id = TestRestoreId { day, attempt: 1 };
        if let Some((last, _)) = last {
            let blocks_retry = |record: TestRestoreRecord| record.blocks(claim);
            if self.read_test_restore(last).await?.is_some_and(blocks_retry) || last.attempt >= MAX_ATTEMPTS {
                return Ok(None);
            }
            id.attempt = last.attempt + 1;
        }
        let name = self.test_restore_name(id);
        let is_new = self.objects.create(&name, self.objects.encrypt(&name, to_json(claim))).await?;
        // If a response was lost, the retry finds our own object.
        let is_ours =
            is_new || self.read_test_restore(id).await.is_ok_and(|found| found.as_ref() == Some(claim));
        Ok(is_ours.then_some(id))
    }

    /// Stores the result of a claimed test restore.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be written.
    pub async fn report_test_restore(
        &self,
        id: &TestRestoreId,
        record: &TestRestoreRecord,
    ) -> Result<(), ArchiveError> {
        let name = self.test_restore_name(*id);
        self.objects.replace(&name, self.objects.encrypt(&name, to_json(record))).await
    }

    /// Returns the last finished test restore, if any. Ignores records from a clock that is far ahead, which
    /// would otherwise hide all others until that time.
    ///
    /// # Errors
    /// [`ArchiveError`] if the target or a record cannot be read.
    pub async fn last_test_restore(&self) -> Result<Option<TestRestoreRecord>, ArchiveError> {
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        for (id, _) in self.list_test_restores().await?.into_iter().rev() {
            let Some(record) = self.read_test_restore(id).await? else { continue };
            if record
                .finished_ms
                .is_some_and(|finished_ms| finished_ms <= now_ms.saturating_add(MAX_CLOCK_SKEW_MS))
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Lists all records with their sizes, in order.
    pub(crate) async fn list_test_restores(&self) -> Result<Vec<(TestRestoreId, u64)>, ArchiveError> {
        let mut listing = self.objects.list(&self.subdir("check"), None);
        let mut records = Vec::new();
        while let Some((name, bytes)) = listing.next().await? {
            records.extend(TestRestoreId::from_name(&name).map(|id| (id, bytes)));
        }
        records.sort_unstable();
        Ok(records)
    }

    /// Reads a record. Returns `None` if it should be encrypted but is not: it then proves nothing, and must
    /// not block other test restores.
    async fn read_test_restore(&self, id: TestRestoreId) -> Result<Option<TestRestoreRecord>, ArchiveError> {
        let name = self.test_restore_name(id);
        let stored = self.objects.read(&name, MAX_RECORD_BYTES).await?;
        let content = match self.objects.decrypt(&name, &stored, true) {
            Err(ArchiveError::Unencrypted { .. }) => return Ok(None),
            decrypted => decrypted?,
        };
        serde_json::from_slice(&content).map(Some).map_err(|_| {
            self.objects.content_error(&name, ContentError::corrupt("it is not a test restore record"))
        })
    }

    pub(crate) fn test_restore_name(&self, id: TestRestoreId) -> String {
        format!("{}/check/{}", self.cluster_id(), id.name())
    }
}

fn to_json(record: &TestRestoreRecord) -> Vec<u8> {
    serde_json::to_vec(record).expect("a record always serializes to JSON")
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::assert_encoding;

    use super::*;

    #[test]
    fn record_keeps_its_encoding() {
        let record = TestRestoreRecord {
            node_id: 3,
            started_ms: 1_700_000_006_000,
            finished_ms: Some(1_700_000_007_000),
            base: Some(Position { index: 7, revision: 5, time_ms: 1_700_000_000_000 }),
            end: Some(Position { index: 9, revision: 6, time_ms: 1_700_000_005_000 }),
            keys: 40,
            bytes: 8_000,
            error: Some("failed".to_owned()),
        };
        let name = TestRestoreId { day: 19_675, attempt: 2 }.name();
        // A record has no version of its own, so it counts as part of the archive's first format.
        assert_encoding("test-restore-record", 1, [name.into_bytes(), to_json(&record)]);
    }
}
