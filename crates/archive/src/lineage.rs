//! Lineage: records which clusters an archive's cluster has succeeded.
//!
//! Clusters in the same target may be unrelated, or one may have been restored from another. Times and
//! revisions cannot show which, so the new cluster records it.
//!
//! Two clusters can have the same ID if a data directory was copied. Each then gets its own archive, a
//! *timeline*, and an operator must confirm which one is current.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use ring::rand::{SystemRandom, generate};

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::target::{cluster_id_of, is_archive};

/// Upper bound on the size of a predecessor marker.
const MAX_MARKER_BYTES: u64 = 1 << 10;

impl Archive {
    /// Records that this archive continues the one named `predecessor`. Idempotent.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be written.
    pub async fn record_predecessor(&self, predecessor: &str) -> Result<(), ArchiveError> {
        let name = self.predecessor_name(predecessor);
        // Only the name matters, but some stores do not keep empty objects.
        self.objects.replace(&name, self.objects.encrypt(&name, predecessor.as_bytes().to_vec())).await
    }

    /// Returns the recorded predecessors of this archive, sorted. With a key, only authenticated markers
    /// count, because they decide which cluster is restored.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn predecessors(&self) -> Result<Vec<String>, ArchiveError> {
        let mut listing = self.objects.list(&self.subdir("former"), None);
        let mut predecessors = Vec::new();
        while let Some((name, _)) = listing.next().await? {
            if is_archive(&name) && self.is_authentic_marker(&name).await? {
                predecessors.push(name);
            }
        }
        predecessors.sort_unstable();
        Ok(predecessors)
    }

    /// Returns all non-empty archives with this cluster ID, in order.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn timelines(&self) -> Result<Vec<Self>, ArchiveError> {
        let mut names = self.objects.list_dirs().await?;
        names.retain(|name| is_archive(name) && self.has_same_cluster_id(name));
        Ok(names.iter().map(|name| Self::new(Arc::clone(&self.objects), name)).collect())
    }

    /// Returns whether the archive named `other` has the same cluster ID.
    pub fn has_same_cluster_id(&self, other: &str) -> bool {
        cluster_id_of(self.cluster_id()) == cluster_id_of(other)
    }

    /// Returns whether its name is that of an archive.
    pub fn has_valid_name(&self) -> bool {
        is_archive(self.cluster_id())
    }

    /// Returns a new, randomly named timeline for this cluster ID.
    #[must_use]
    pub fn new_timeline(&self) -> Self {
        let suffix = generate::<[u8; 4]>(&SystemRandom::new());
        let suffix = HEXLOWER.encode(&suffix.expect("the OS random number generator works").expose());
        let name = format!("{}-{suffix}", cluster_id_of(self.cluster_id()));
        Self::new(Arc::clone(&self.objects), &name)
    }

    /// Confirms this timeline as the current one for its cluster ID. Returns the names of the others.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read or written; it is safe to retry.
    /// [`ArchiveError::WrongKey`] or [`ArchiveError::Unencrypted`] if the key does not match the archive,
    /// whose nodes would then ignore the marker.
    pub async fn confirm(&self) -> Result<Vec<String>, ArchiveError> {
        if let Some(base) = self.bases().await?.pop() {
            self.read_base(&base.begin).await?.next().await?;
        }
        let mut others = Vec::new();
        for other in self.timelines().await? {
            if other.cluster_id() != self.cluster_id() {
                // The other timeline may have been confirmed earlier by mistake.
                self.objects.remove(&[(other.predecessor_name(self.cluster_id()), 0)]).await?;
                self.record_predecessor(other.cluster_id()).await?;
                others.push(other.cluster_id().to_owned());
            }
        }
        Ok(others)
    }

    /// Permits the cluster to start this archive anew, although it has archived to a directory at this path before.
    /// The permit lasts until the end of the next hour, so that a forgotten one does not apply to a later mistake.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be written.
    pub async fn permit_new(&self) -> Result<(), ArchiveError> {
        self.objects.replace(&self.permit_name(0), Bytes::from_static(b"confirmed")).await
    }

    /// Removes the permit of [`Self::permit_new`], and returns whether there was one.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be written.
    pub async fn take_permit(&self) -> Result<bool, ArchiveError> {
        Ok(self.objects.remove(&[0, 1].map(|hours_ago| (self.permit_name(hours_ago), 0))).await?.objects > 0)
    }

    /// The permit lies outside the archive's directory, which the node must create, and so own.
    fn permit_name(&self, hours_ago: u64) -> String {
        let hour = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / 3_600;
        format!("new-{}-{}", cluster_id_of(self.cluster_id()), hour.saturating_sub(hours_ago))
    }

    async fn is_authentic_marker(&self, predecessor: &str) -> Result<bool, ArchiveError> {
        if !self.objects.has_key() {
            return Ok(true);
        }
        let name = self.predecessor_name(predecessor);
        match self.objects.read(&name, MAX_MARKER_BYTES).await {
            Ok(stored) => Ok(self.objects.decrypt(&name, &stored, true).is_ok()),
            Err(error) if error.is_object_error() => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn predecessor_name(&self, predecessor: &str) -> String {
        format!("{}/{predecessor}", self.subdir("former"))
    }
}
