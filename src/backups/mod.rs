//! Backup and restore: everything that exports a cluster's state or brings it back.
//!
//! A running node can write a single-file `backup` or an `etcd_export`. Its archiver ships the Raft log
//! continuously for point-in-time recovery, and `test_restore` verifies the archive by restoring from it.
//! None of this blocks client requests. The offline tools build data directories from these outputs before
//! any node runs on them.

pub(crate) mod archiver;
pub mod backup;
pub(crate) mod etcd_auth;
pub mod etcd_export;
pub mod etcd_import;
pub(crate) mod revision_times;
pub mod status;

mod catalog_cache;
mod start;
#[cfg(not(feature = "simulation"))]
mod test_restore;

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_core::error::Error;
use kvorum_core::overload_limit::LimitKind;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::archiver::progress::Progress;
use self::catalog_cache::CatalogCache;
use self::etcd_export::ExportDisk;
use self::revision_times::RevisionTimes;
pub use self::revision_times::last_revision_time;
use crate::admission::overload::OverloadReporter;
use crate::consensus::Consensus;
use crate::context::NodeContext;
use crate::members::Members;

/// Maximum number of concurrent backups and snapshot exports. Each can use as much disk space as the store.
const MAX_CONCURRENT_EXPORTS: usize = 2;
/// Maximum number of those that wait for their turn.
const MAX_QUEUED_EXPORTS: usize = 16;
/// How long one waits if its client has no deadline, as `etcdctl snapshot save` has none. Exporting 100 GB takes an hour.
const DEFAULT_EXPORT_WAIT: Duration = Duration::from_secs(6 * 3_600);

/// The backup subsystem of a node.
pub(crate) struct Backups {
    node: Arc<NodeContext>,
    consensus: Arc<Consensus>,
    /// Supplies the member list of a snapshot for etcd.
    members: Arc<Members>,
    /// When this node reached each revision.
    pub(crate) revision_times: RevisionTimes,
    /// Progress of the archiver, if an archive is configured.
    pub(crate) archiver: Arc<Progress>,
    /// Cached listings of the archive.
    catalog_cache: Arc<CatalogCache>,
    /// Permits for exports in progress.
    exports: Arc<Semaphore>,
    /// Permits for waiting for one of those.
    export_queue: Semaphore,
    export_disk: ExportDisk,
    overload: OverloadReporter,
    started: Instant,
}

impl Backups {
    /// Archives the rest of the applied log and stops the archiver, or gives up at `deadline`.
    #[cfg(not(feature = "simulation"))]
    pub(crate) async fn stop_archiver(&self, deadline: tokio::time::Instant) {
        if self.node.config.archive.is_none() || self.node.health.is_quarantined() {
            return;
        }
        self.archiver.stop_requested.notify_one();
        if tokio::time::timeout_at(deadline, self.archiver.stopped.notified()).await.is_err() {
            tracing::warn!(
                code = "archive_incomplete",
                "timed out archiving the last writes before stopping"
            );
        }
    }

    /// Waits in turn for a permit for one backup or export. `client_timeout` is the time after which the client gives up.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the queue is full, or the turn does not come in time.
    pub(crate) async fn reserve(
        &self,
        client_timeout: Option<Duration>,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let rejection = || self.overload.reject(LimitKind::Exports);
        let _queued = self.export_queue.try_acquire().map_err(|_| rejection())?;
        // End a little early, so that the client learns the reason.
        let max_wait = client_timeout.map_or(DEFAULT_EXPORT_WAIT, |timeout| timeout / 10 * 9);
        let turn = tokio::time::timeout(max_wait, Arc::clone(&self.exports).acquire_owned()).await;
        turn.ok().and_then(Result::ok).ok_or_else(rejection)
    }
}
