//! Uploads base backups to the archive, concurrently with log shipping, and prunes old ones.
//!
//! A base backup is taken when the last one is old, as a repair, or when the log does not continue from the end of the
//! archive. In the last case it starts a new chain. Meanwhile another leader that has retained more log may
//! extend the old chain, and a base backup must never appear in the middle of a segment. So the first backup
//! of a chain is uploaded but left pending, and is completed only by a leader that still cannot extend the
//! old chain.

use std::time::{Duration, Instant};

use kvorum_archive::{Archive, ChainEnd, Finding, Position, Pruned, StoredObject};
use kvorum_core::error::StorageError;
use tokio::task::JoinHandle;

use super::Archiver;
use super::audit::Audit;
use super::base_backup::{self, Uploaded};
use super::error::{ArchiverError, Retry};
use super::log_shipping::{Chain, ChainTail, DAY_MS};
use crate::backups::revision_times::unix_ms;
use crate::deadline::millis;
use crate::tasks;

/// Initial and maximum backoff after a failed base backup.
const BASE_BACKUP_BACKOFF: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(1_800));
/// Interval between prunes, which also follow each base backup.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3_600);
/// Initial and maximum backoff after a failed prune.
const PRUNE_BACKOFF: (Duration, Duration) = (Duration::from_secs(60), PRUNE_INTERVAL);

/// A base backup upload in progress.
pub(super) struct BaseUpload {
    pub(super) at: Position,
    /// The timeline that it is uploaded to.
    timeline: String,
    /// Bytes of log between the previous base backup and this one.
    log_bytes: u64,
    started: Instant,
    /// The upload task. It leaves the upload pending if the backup is to start a chain.
    task: JoinHandle<Result<Uploaded, ArchiverError>>,
}

impl Archiver {
    /// Returns whether a base backup should start now.
    pub(super) fn is_base_backup_due(&self) -> bool {
        if self.base_upload.is_some() || !self.base_retry.is_due() {
            return false;
        }
        match &self.chain {
            Chain::Unknown => false,
            Chain::Broken => true,
            Chain::Intact(tail) => {
                tail.needs_base_backup(unix_ms()) || (self.audit.is_repair_due && tail.has_entries())
            }
        }
    }

    /// Takes a base backup, ships the log up to exactly its position, and starts uploading it in the
    /// background.
    pub(super) async fn start_base_backup(&mut self, archive: &Archive) -> Result<(), ArchiverError> {
        let base_backup = match base_backup::create(self.node_handles()?, &self.state.revision_times).await {
            Ok(base_backup) => base_backup,
            Err(error) => {
                self.defer_base_backup(&error);
                return Ok(());
            }
        };
        self.ship(archive, Some(&base_backup)).await?;
        let (at, log_bytes, begins_chain) = match &self.chain {
            Chain::Intact(tail) => (tail.end.position, tail.log_bytes, false),
            Chain::Unknown | Chain::Broken => (base_backup.position(), 0, true),
        };
        if at.index != base_backup.hash_point.next_index {
            return Ok(());
        }
        if self.audit.damaged_since.is_some() {
            archive.record_finding(Finding::Repair(at)).await?;
        }

        let task = tasks::spawn(base_backup::upload(base_backup, archive.clone(), at, begins_chain));
        let timeline = archive.cluster_id().to_owned();
        self.base_upload = Some(BaseUpload { at, timeline, log_bytes, started: Instant::now(), task });
        Ok(())
    }

    /// Records the result of a finished upload.
    pub(super) async fn finish_base_backup(&mut self, archive: &Archive) {
        if self.base_upload.as_ref().is_some_and(|upload| upload.task.is_finished()) {
            self.await_base_backup(archive).await;
        }
    }

    /// Waits for the upload in progress, if any, and records its result.
    pub(super) async fn await_base_backup(&mut self, archive: &Archive) {
        let Some(upload) = self.base_upload.take() else { return };
        let BaseUpload { at, timeline, log_bytes, started, task } = upload;
        let is_current_timeline = timeline == archive.cluster_id();
        let on_join_error = |_| {
            let reason = "it panicked; see the node's log".to_owned();
            Err(StorageError::Database { action: "uploading a base backup to the archive", reason }.into())
        };

        // An upload that was to start a chain is left pending. Complete it only if a new chain is still needed.
        let (uploaded, begins_chain) = match task.await.unwrap_or_else(on_join_error) {
            Ok(Uploaded::Complete(bytes)) => (Ok(bytes), false),
            Ok(Uploaded::Pending(writer)) if is_current_timeline && matches!(self.chain, Chain::Broken) => {
                (writer.finish().await.map_err(ArchiverError::from), true)
            }
            // The old chain was extended, or another one has started.
            Ok(Uploaded::Pending(writer)) => return writer.abort().await,
            Err(error) => (Err(error), false),
        };
        let bytes = match uploaded {
            Ok(bytes) => bytes,
            Err(error) => {
                self.defer_base_backup(&error);
                return;
            }
        };

        let took = started.elapsed();
        tracing::info!(revision = at.revision, bytes, ?took, "base backup archived");
        // Never spend more than half of the time on base backups.
        self.base_retry = Retry { not_before: Some(Instant::now() + took), ..Retry::default() };
        self.state.progress.update(|metrics| metrics.bytes_total += bytes);
        if is_current_timeline {
            self.adopt_base(StoredObject::base(at, bytes), log_bytes, begins_chain);
        }
    }

    /// Makes the uploaded `base` the chain's latest base backup, and a prune and an inspection due. `log_bytes` of log lie between the
    /// previous base backup and this one.
    fn adopt_base(&mut self, base: StoredObject, log_bytes: u64, begins_chain: bool) {
        let at = base.begin;
        match &mut self.chain {
            // Another leader may have uploaded a newer one.
            Chain::Intact(tail) if tail.base.begin < at => {
                tail.base = base;
                tail.log_bytes = tail.log_bytes.saturating_sub(log_bytes);
            }
            Chain::Broken if begins_chain => {
                let end = ChainEnd { position: at, checksum: String::new() };
                self.chain = Chain::Intact(ChainTail::new(end, base, 0));
            }
            Chain::Unknown | Chain::Broken | Chain::Intact(_) => {}
        }
        self.prune_retry.not_before = None;
        self.audit = Audit::default();
    }

    /// Deletes objects past their retention, if that is due. This must not depend on a successful upload,
    /// which is impossible while the target is full.
    pub(super) async fn prune(&mut self, archive: &Archive) {
        if !self.prune_retry.is_due() {
            return;
        }

        let keep_ms = millis(self.state.options.retention);
        // Base backups are at least daily, so keeping one per day of retention stops a clock that is far
        // ahead from pruning too much.
        let min_bases = usize::try_from(keep_ms / DAY_MS + 1).unwrap_or(usize::MAX);

        match archive.prune(unix_ms().saturating_sub(keep_ms), min_bases).await {
            Ok(Pruned { objects, bytes }) => {
                if objects > 0 {
                    tracing::info!(objects, bytes, "pruned expired objects from the archive");
                }
                self.prune_retry =
                    Retry { not_before: Some(Instant::now() + PRUNE_INTERVAL), ..Retry::default() };
            }
            Err(error) => {
                tracing::warn!(code = "archiving_failed", %error, "failed to prune the archive; retrying after backoff");
                self.prune_retry.back_off(PRUNE_BACKOFF, format!("failed to prune the archive: {error}"));
            }
        }
    }

    /// Collects a finished upload, aborting it if it was to start a chain: that is now the new leader's job.
    pub(super) async fn abort_base_backup(&mut self) {
        let finished = self.base_upload.take_if(|upload| upload.task.is_finished());
        if let Some(BaseUpload { task, .. }) = finished
            && let Ok(Ok(Uploaded::Pending(writer))) = task.await
        {
            writer.abort().await;
        }
    }

    fn defer_base_backup(&mut self, error: &ArchiverError) {
        self.base_retry.back_off(BASE_BACKUP_BACKOFF, error.to_string());
        tracing::warn!(
            code = "archiving_failed",
            error = %error,
            backoff = ?self.base_retry.backoff,
            "base backup failed; retrying after backoff"
        );
        self.state.progress.update(|metrics| metrics.failures_total += 1);
    }
}
