//! Checks: test restores that prove an archive, one a day, and who makes them.

use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::encryption::Fault;
use crate::error::ArchiveError;
use crate::position::Position;

/// How long a claim is believed whose outcome does not come, and how long a check that has failed stands
/// before it is made again. In milliseconds.
const PATIENCE_MS: u64 = 4 * 3_600_000;
/// How far clocks may differ before a check counts as one from a time to come.
const CLOCK_DIFFERENCE_MS: u64 = 24 * 3_600_000;
/// The most attempts of a day.
const MOST_ATTEMPTS: u32 = 99;
/// More bytes than a check has.
const MOST_CHECK_BYTES: u64 = 1 << 20;

/// A test restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The node that makes it.
    pub node_id: u64,
    /// When it began, in milliseconds of Unix time.
    pub started_ms: u64,
    /// When it ended, in milliseconds of Unix time; `None` while it is under way.
    pub finished_ms: Option<u64>,
    /// The base that it was made of.
    pub base: Option<Position>,
    /// The position that was restored.
    pub end: Option<Position>,
    /// The keys that there were then.
    pub keys: u64,
    /// The bytes that were read for it.
    pub bytes: u64,
    /// Why it failed; `None` if it did not.
    pub error: Option<String>,
}

/// The name of a check in an archive, for the one who has claimed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckId {
    /// The day, counted from 1970-01-01.
    day: u64,
    /// The attempt of that day, from 1.
    attempt: u32,
}

impl CheckId {
    fn name(self) -> String {
        format!("{:06}-{:02}", self.day, self.attempt)
    }

    fn of_name(name: &str) -> Option<Self> {
        let (day, attempt) = name.split_once('-')?;
        let id = Self { day: day.parse().ok()?, attempt: attempt.parse().ok()? };
        (id.name() == name).then_some(id)
    }

    pub(crate) fn day(self) -> u64 {
        self.day
    }
}

impl Archive {
    /// Claims the check of a day, counted from 1970-01-01, for the one who has made `claim`. `None` if it is
    /// done, or under way elsewhere. One that has failed, or whose outcome does not come, can be claimed
    /// again four hours later.
    ///
    /// # Errors
    /// When the target can't be read or written.
    pub async fn claim_check(&self, day: u64, claim: &Check) -> Result<Option<CheckId>, ArchiveError> {
        let last = self.checks().await?.into_iter().rfind(|(id, _)| id.day == day);
        let mut id = CheckId { day, attempt: 1 };
        if let Some((last, _)) = last {
            let stands = |check: Check| {
                let is_done = check.finished_ms.is_some() && check.error.is_none();
                is_done
                    || claim.started_ms.saturating_sub(check.finished_ms.unwrap_or(check.started_ms))
                        < PATIENCE_MS
            };
            if self.read_check(last).await?.is_some_and(stands) || last.attempt >= MOST_ATTEMPTS {
                return Ok(None);
            }
            id.attempt = last.attempt + 1;
        }
        let name = self.check_name(id);
        let is_new = self.objects.create(&name, self.objects.sealed(&name, written(claim))).await?;
        // The answer may have been lost on the way, and the object written once more.
        let is_ours = is_new || self.read_check(id).await.is_ok_and(|found| found.as_ref() == Some(claim));
        Ok(is_ours.then_some(id))
    }

    /// Stores the outcome of a check that was claimed.
    ///
    /// # Errors
    /// When the target can't be written.
    pub async fn report_check(&self, id: &CheckId, check: &Check) -> Result<(), ArchiveError> {
        let name = self.check_name(*id);
        self.objects.replace(&name, self.objects.sealed(&name, written(check))).await
    }

    /// The last check that has ended; `None` if none has. One that was made by a clock far ahead does not
    /// count, for it would hide all others until then.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn last_check(&self) -> Result<Option<Check>, ArchiveError> {
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        for (id, _) in self.checks().await?.into_iter().rev() {
            let Some(check) = self.read_check(id).await? else { continue };
            if check
                .finished_ms
                .is_some_and(|finished_ms| finished_ms <= now_ms.saturating_add(CLOCK_DIFFERENCE_MS))
            {
                return Ok(Some(check));
            }
        }
        Ok(None)
    }

    /// All checks and their sizes, in order.
    pub(crate) async fn checks(&self) -> Result<Vec<(CheckId, u64)>, ArchiveError> {
        let mut listing = self.objects.list(&self.folder("check"), None);
        let mut checks = Vec::new();
        while let Some((name, bytes)) = listing.next().await? {
            checks.extend(CheckId::of_name(&name).map(|id| (id, bytes)));
        }
        checks.sort_unstable();
        Ok(checks)
    }

    /// `None` if it lacks its seal: it proves nothing then, and must not keep others from being made.
    async fn read_check(&self, id: CheckId) -> Result<Option<Check>, ArchiveError> {
        let name = self.check_name(id);
        let stored = self.objects.read(&name, MOST_CHECK_BYTES).await?;
        let content = match self.objects.opened(&name, &stored, true) {
            Err(ArchiveError::Unsealed { .. }) => return Ok(None),
            opened => opened?,
        };
        serde_json::from_slice(&content)
            .map(Some)
            .map_err(|_| self.objects.fault(&name, Fault::damaged("it is no test restore")))
    }

    pub(crate) fn check_name(&self, id: CheckId) -> String {
        format!("{}/check/{}", self.cluster_id(), id.name())
    }
}

fn written(check: &Check) -> Vec<u8> {
    serde_json::to_vec(check).expect("numbers and texts can be written as JSON")
}
