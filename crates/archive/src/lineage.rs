//! Successions: whose place the cluster of an archive has taken.
//!
//! Clusters that lie side by side in a target may have nothing to do with each other, or one may have begun
//! with the state of the other. Times and revisions don't tell, so that the new cluster writes it down.
//!
//! Two clusters may have one id, if a data folder was copied. Then each has an archive of its own, a *line*,
//! and somebody has to say which of them is meant.

use std::sync::Arc;

use ring::rand::{SystemRandom, generate};

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::segment::hex;
use crate::target::{cluster_of, is_archive};

/// More bytes than a note has.
const MOST_NOTE_BYTES: u64 = 1 << 10;

impl Archive {
    /// Notes that this archive goes on where the one called `former` has ended. It may be repeated.
    ///
    /// # Errors
    /// When the target can't be written.
    pub async fn succeed(&self, former: &str) -> Result<(), ArchiveError> {
        let name = self.former_name(former);
        // The name says it all; some stores keep no empty objects.
        self.objects.replace(&name, self.objects.sealed(&name, former.as_bytes().to_vec())).await
    }

    /// The archives that this one has taken the place of, by what was noted; in order. With a key, only
    /// notes count that bear this archive's seal, for they decide which cluster is restored.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn formers(&self) -> Result<Vec<String>, ArchiveError> {
        let mut listing = self.objects.list(&self.folder("former"), None);
        let mut formers = Vec::new();
        while let Some((name, _)) = listing.next().await? {
            if is_archive(&name) && self.is_own_note(&name).await? {
                formers.push(name);
            }
        }
        formers.sort_unstable();
        Ok(formers)
    }

    /// All archives of clusters with this one's id, in order, as far as there is anything in them.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn lines(&self) -> Result<Vec<Self>, ArchiveError> {
        let mut names = self.objects.folders().await?;
        names.retain(|name| is_archive(name) && self.has_id_of(name));
        Ok(names.iter().map(|name| Self::new(Arc::clone(&self.objects), name)).collect())
    }

    /// Whether the cluster of the archive called `other` has the same id.
    pub fn has_id_of(&self, other: &str) -> bool {
        cluster_of(self.cluster_id()) == cluster_of(other)
    }

    /// Another line for a cluster with this id. No other one has its name.
    #[must_use]
    pub fn beside(&self) -> Self {
        let chosen = generate::<[u8; 4]>(&SystemRandom::new());
        let chosen = hex(&chosen.expect("the system has random numbers").expose());
        let name = format!("{}-{chosen}", cluster_of(self.cluster_id()));
        Self::new(Arc::clone(&self.objects), &name)
    }

    /// Notes that of all lines with this id this one is meant. Answers the names of the others.
    ///
    /// # Errors
    /// When the target can't be read or written; it may be repeated then. When the key is not that of the
    /// archive, whose nodes would not believe the note.
    pub async fn confirm(&self) -> Result<Vec<String>, ArchiveError> {
        if let Some(base) = self.bases().await?.pop() {
            self.read_base(&base.begin).await?.next().await?;
        }
        let mut others = Vec::new();
        for other in self.lines().await? {
            if other.cluster_id() != self.cluster_id() {
                // It may have been confirmed before, by mistake.
                self.objects.remove(&[(other.former_name(self.cluster_id()), 0)]).await?;
                self.succeed(other.cluster_id()).await?;
                others.push(other.cluster_id().to_owned());
            }
        }
        Ok(others)
    }

    async fn is_own_note(&self, former: &str) -> Result<bool, ArchiveError> {
        if !self.objects.has_key() {
            return Ok(true);
        }
        let name = self.former_name(former);
        match self.objects.read(&name, MOST_NOTE_BYTES).await {
            Ok(stored) => Ok(self.objects.opened(&name, &stored, true).is_ok()),
            Err(error) if error.is_of_one_object() => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn former_name(&self, former: &str) -> String {
        format!("{}/{former}", self.folder("former"))
    }
}
