//! Copies of the state on their way into the archive, beside the log.
//!
//! A copy is made when the last one is old, and when the log does not continue from the archive. Then another
//! chain begins behind it. Meanwhile another leader, which has kept more of the log, may go on with the old
//! chain, and no copy may appear in the middle of a segment. So the first copy of a chain is sent and held,
//! and finished only by a leader that can't go on with the old chain either.

use std::time::{Duration, Instant};

use kvorum_archive::{Archive, End, Position, Stored};
use tokio::task::JoinHandle;

use super::Archivist;
use super::base_backup::{self, Sent};
use super::error::{Retry, Trouble};
use super::log_shipping::{Chain, DAY_MS, Link};
use crate::backups::revision_times::unix_ms;
use crate::deadline::millis;
use crate::error::StorageError;
use crate::tasks;

/// The first and the longest pause before a copy that failed is tried again.
const COPY_PAUSE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(1_800));

/// A copy of the state on its way into the archive.
pub(super) struct Copying {
    pub(super) at: Position,
    /// The archive into which it goes.
    line: String,
    /// Bytes of the log between the copy before and this one.
    log_bytes: u64,
    begun: Instant,
    /// It is held if a chain is to begin behind it.
    sending: JoinHandle<Result<Sent, Trouble>>,
}

impl Archivist {
    /// Whether it is time for another copy.
    pub(super) fn is_copy_due(&self) -> bool {
        if self.copying.is_some() || !self.copies.is_due() {
            return false;
        }
        match &self.chain {
            Chain::Unknown => false,
            Chain::Broken => true,
            Chain::Whole(link) => link.wants_copy(unix_ms()),
        }
    }

    /// Copies the state, ships the log up to exactly there, and lets the copy follow while the log goes on.
    pub(super) async fn begin_copy(&mut self, archive: &Archive) -> Result<(), Trouble> {
        let copied = match base_backup::make(self.parts()?, &self.desk.moments).await {
            Ok(copied) => copied,
            Err(trouble) => {
                self.put_copy_off(&trouble);
                return Ok(());
            }
        };
        self.ship(archive, Some(&copied)).await?;
        let (at, log_bytes, begins_chain) = match &self.chain {
            Chain::Whole(link) => (link.end.position, link.log_bytes, false),
            Chain::Unknown | Chain::Broken => (copied.position(), 0, true),
        };
        if at.index != copied.milestone.next_index {
            return Ok(());
        }
        let sending = tasks::spawn(base_backup::send(copied, archive.clone(), at, begins_chain));
        let line = archive.cluster_id().to_owned();
        self.copying = Some(Copying { at, line, log_bytes, begun: Instant::now(), sending });
        Ok(())
    }

    /// Takes note of a copy that has arrived, and gives up what is too old.
    pub(super) async fn finish_copy(&mut self, archive: &Archive) {
        let Some(copying) = self.copying.take_if(|copying| copying.sending.is_finished()) else { return };
        let Copying { at, line, log_bytes, begun, sending } = copying;
        let is_for_here = line == archive.cluster_id();
        let ended = |error: tokio::task::JoinError| {
            let reason = error.to_string();
            Err(StorageError::Database { action: "copying the state to the archive", reason }.into())
        };
        let (arrived, begins_chain) = match sending.await.unwrap_or_else(ended) {
            Ok(Sent::Whole(bytes)) => (Ok(bytes), false),
            Ok(Sent::Held(writer)) if is_for_here && matches!(self.chain, Chain::Broken) => {
                (writer.finish().await.map_err(Trouble::from), true)
            }
            // The old chain goes on, or another one has begun.
            Ok(Sent::Held(writer)) => return writer.abort().await,
            Err(trouble) => (Err(trouble), false),
        };
        let bytes = match arrived {
            Ok(bytes) => bytes,
            Err(trouble) => {
                self.put_copy_off(&trouble);
                return;
            }
        };
        let took = begun.elapsed();
        tracing::info!(revision = at.revision, bytes, ?took, "the archive has a new copy of the state");
        // At most half of the time goes into copies, whatever happens.
        self.copies = Retry { not_before: Some(Instant::now() + took), ..Retry::default() };
        self.desk.progress.update(|figures| figures.bytes_total += bytes);
        if !is_for_here {
            return;
        }
        let base = Stored::base(at, bytes);
        match &mut self.chain {
            // The newest one may be another leader's.
            Chain::Whole(link) if link.base.begin < at => {
                link.base = base;
                link.log_bytes = link.log_bytes.saturating_sub(log_bytes);
            }
            Chain::Broken if begins_chain => {
                self.chain = Chain::Whole(Link::new(End { position: at, sum: String::new() }, base, 0));
            }
            Chain::Unknown | Chain::Broken | Chain::Whole(_) => {}
        }
        let keep_ms = millis(self.desk.options.keep);
        // There is a copy a day at least. So a clock that is far ahead removes nothing that is wanted.
        let least = usize::try_from(keep_ms / DAY_MS + 1).unwrap_or(usize::MAX);
        match archive.prune(unix_ms().saturating_sub(keep_ms), least).await {
            Ok(pruned) if pruned.objects > 0 => {
                let (objects, bytes) = (pruned.objects, pruned.bytes);
                tracing::info!(objects, bytes, "removed what is too old from the archive");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "old parts of the archive can't be removed; it is tried again after the next copy of the state");
                self.copies.failure = Some(format!("old parts can't be removed: {error}"));
            }
        }
    }

    /// Gives up a copy that was to begin a chain, once it was sent: another node leads, and sees to that.
    pub(super) async fn drop_copy(&mut self) {
        let sent = self.copying.take_if(|copying| copying.sending.is_finished());
        if let Some(Copying { sending, .. }) = sent
            && let Ok(Ok(Sent::Held(writer))) = sending.await
        {
            writer.abort().await;
        }
    }

    fn put_copy_off(&mut self, trouble: &Trouble) {
        self.copies.put_off(COPY_PAUSE, trouble.to_string());
        tracing::warn!(error = %trouble, backoff = ?self.copies.pause, "the state can't be copied to the archive now; retrying after a pause");
        self.desk.progress.update(|figures| figures.failures_total += 1);
    }
}
