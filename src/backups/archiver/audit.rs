//! The leader's audit of the archive: it inspects what it has written, and repairs damage with a new base backup.

use std::time::{Duration, Instant};

use kvorum_archive::{Archive, Inspection};

use super::error::ArchiverError;
use super::log_shipping::IDLE_SEGMENT_INTERVAL;
use super::{Archiver, POLL_INTERVAL};
use crate::backups::revision_times::unix_ms;
use crate::deadline::millis;

/// Archive intervals between inspections, unless that exceeds [`POLL_INTERVAL`].
const INTERVALS_PER_INSPECTION: u32 = 12;
/// Listing a bucket costs money, so the pause repeats for every so many segments since the latest base backup.
const SEGMENTS_PER_PAUSE: usize = 2_000;
/// How long damage must last before its repair, which a target that briefly hides an object does not need.
pub(super) const REPAIR_DELAY: Duration = Duration::from_secs(30);
/// Minimum time between repairs, for a target that keeps losing objects.
const REPAIR_INTERVAL: Duration = Duration::from_secs(3_600);

/// What the leader has found since its election or its last base backup.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// When the next inspection is due; `None` for at once.
    pub(super) next: Option<Instant>,
    /// Since when all inspections have found damage.
    pub(super) damaged_since: Option<Instant>,
    pub(super) is_repair_due: bool,
}

impl Archiver {
    /// Inspects the archive if that is due, and decides on a repair.
    pub(super) async fn audit(&mut self, archive: &Archive) -> Result<(), ArchiverError> {
        let now = Instant::now();
        if self.audit.next.is_some_and(|next| now < next) {
            return Ok(());
        }
        let pause = (self.state.options.interval * INTERVALS_PER_INSPECTION).min(POLL_INTERVAL);
        self.audit.next = Some(now + pause);

        let Inspection { damage, last_repair, objects, .. } = self.state.progress.inspect(archive).await?;
        let pauses = u32::try_from(objects.len() / SEGMENTS_PER_PAUSE).unwrap_or(u32::MAX).clamp(1, 10);
        let mut next = now + pause * pauses;
        let damaged_since = damage.map(|_| self.audit.damaged_since.unwrap_or(now));
        let repair_at = damaged_since.map(|since| since + REPAIR_DELAY);
        if let Some(repair_at) = repair_at.filter(|at| now < *at) {
            next = next.min(repair_at);
        }

        // The archive itself records the last repair, so the limit outlasts elections and restarts. A base backup of an
        // idle cluster has the time of the last segment.
        let min_age_ms = millis(REPAIR_INTERVAL + IDLE_SEGMENT_INTERVAL);
        let may_repair = last_repair.is_none_or(|base| unix_ms().abs_diff(base.time_ms) >= min_age_ms);
        let is_repair_due = may_repair && repair_at.is_some_and(|at| at <= now);
        self.audit = Audit { next: Some(next), damaged_since, is_repair_due };
        Ok(())
    }
}
