//! Backups: all that takes the state out of a cluster, and brings it back.
//!
//! A running node makes a `backup` in one file or an `etcd_export`, and its `archivist` ships the log
//! continuously, which `test_restore` proves by restoring it. None of it holds up a request.
//! [`offline`] makes data folders of what these have left, on which no node runs yet.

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
use self::catalog_cache::Surveys;
use self::revision_times::Moments;
use crate::admission::overload::Refusals;
use crate::consensus::Consensus;
use crate::context::LocalNode;
use crate::error::Error;
use crate::limit::Bound;
use crate::members::Members;

/// Snapshots that are made or read at once, and backups: each takes as much disk as the store.
const EXPORTS_AT_ONCE: usize = 2;

/// This node's part in backups.
pub(crate) struct Backups {
    node: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    /// The members, whom a snapshot for etcd lists.
    members: Arc<Members>,
    /// When this node had reached which revision.
    pub(crate) moments: Moments,
    /// How far the archive has come, if there is one.
    pub(crate) archivist: Arc<Progress>,
    /// Looks at the archive.
    surveys: Arc<Surveys>,
    /// The places of copies that are being made or read.
    exports: Arc<Semaphore>,
    refusals: Refusals,
    started: Instant,
}

impl Backups {
    /// Takes a place for a copy of the state, until what this gives is dropped.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when there is none.
    pub(crate) fn reserve(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.exports).try_acquire_owned().map_err(|_| self.refusals.by(Bound::Exports))
    }
}
