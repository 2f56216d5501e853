//! Backup and restore: everything that exports a cluster's state or brings it back.
//!
//! A running node can write a single-file `backup` or an `etcd_export`. Its archiver ships the Raft log
//! continuously for point-in-time recovery, and `test_restore` verifies the archive by restoring from it.
//! None of this blocks client requests. The offline tools build data directories from these outputs before
//! any node runs on them.

pub(crate) mod archiver;
pub mod backup;
pub mod etcd_export;
#[cfg(not(feature = "simulation"))]
pub mod etcd_import;
pub(crate) mod revision_times;
pub mod status;

mod catalog_cache;
mod start;
#[cfg(not(feature = "simulation"))]
mod test_restore;

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::archiver::progress::Progress;
use self::catalog_cache::CatalogCache;
use self::revision_times::RevisionTimes;
pub use self::revision_times::last_revision_time;
use crate::admission::overload::OverloadReporter;
use crate::consensus::Consensus;
use crate::context::NodeContext;
use crate::error::Error;
use crate::members::Members;
use crate::overload_limit::LimitKind;

/// Maximum number of concurrent backups and snapshot exports or imports. Each uses as much disk space as the
/// store.
const MAX_CONCURRENT_EXPORTS: usize = 2;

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
    /// Permits for exports and imports in progress.
    exports: Arc<Semaphore>,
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

    /// Acquires a permit for one export or import. Dropping it releases the permit.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is free.
    pub(crate) fn reserve(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.exports).try_acquire_owned().map_err(|_| self.overload.reject(LimitKind::Exports))
    }
}
