//! The archive of one cluster: its base backups and the log segments after them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::chain::{find_stray, resolve_forks};
use crate::encryption::ContentError;
use crate::error::ArchiveError;
use crate::object_io::{Listing, Objects};
use crate::position::{Link, Position, StoredObject, checksum_prefix};
use crate::segment::{MAX_PREAMBLE_BYTES, MAX_SEGMENT_BYTES, Preamble, Segment, SegmentHeader};

/// Bytes read in the first and second attempt to get a segment's preamble. The first suffices unless the
/// segment has very many marks. Both allow for encryption overhead.
const PREAMBLE_READ_BYTES: [u64; 2] = [72 << 10, MAX_PREAMBLE_BYTES as u64 + (72 << 10)];

/// A cloneable handle to the archive of one cluster.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) objects: Arc<Objects>,
    cluster_id: Arc<str>,
}

/// The end of the archived log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainEnd {
    /// The last archived position.
    pub position: Position,
    /// The checksum of the segment that ends there, which the next segment records. Empty if there is no such
    /// segment, as after the first base or one that follows a gap.
    pub checksum: String,
}

/// A segment as stored: compressed and possibly encrypted, so it may be much smaller than when decoded.
pub struct RawSegment {
    objects: Arc<Objects>,
    segment: StoredObject,
    name: String,
    stored: Bytes,
}

impl Archive {
    pub(crate) fn new(objects: Arc<Objects>, cluster_id: &str) -> Self {
        Self { objects, cluster_id: cluster_id.into() }
    }

    /// Returns the archive's name: the cluster ID, followed by a dash and a timeline suffix if this is not
    /// the first archive with that ID.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Lists the base backups, oldest first, without reading them.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn bases(&self) -> Result<Vec<StoredObject>, ArchiveError> {
        collect_sorted(self.objects.list(&self.subdir("base"), None)).await
    }

    /// Lists the base backups, omitting those that fail authentication if there is a key.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn authenticated_bases(&self) -> Result<Vec<StoredObject>, ArchiveError> {
        let mut authenticated = Vec::new();
        for base in self.bases().await? {
            match self.authenticate_base(&base).await {
                Ok(()) => authenticated.push(base),
                Err(error @ ArchiveError::Store { .. }) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(authenticated)
    }

    /// Decrypts the start of a base backup if there is a key, because anyone with write access could have
    /// forged the object.
    ///
    /// # Errors
    /// The same as [`Archive::read_segment`].
    pub async fn authenticate_base(&self, base: &StoredObject) -> Result<(), ArchiveError> {
        if self.objects.has_key() {
            self.read_base(&base.begin).await?.next().await?;
        }
        Ok(())
    }

    /// Lists the chain of segments that start at or after `from`, oldest first. A busy cluster writes 17,000
    /// per day.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn segments(&self, from: &Position) -> Result<Vec<StoredObject>, ArchiveError> {
        Ok(resolve_forks(self.all_segments(from).await?))
    }

    /// Returns the last segment at or after `from` that is not on the chain to `end`, and so was written by
    /// another node.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn stray_segment(
        &self,
        from: &Position,
        end: &ChainEnd,
    ) -> Result<Option<StoredObject>, ArchiveError> {
        Ok(find_stray(&self.all_segments(from).await?, checksum_prefix(&end.checksum)))
    }

    async fn all_segments(&self, from: &Position) -> Result<Vec<StoredObject>, ArchiveError> {
        let mut segments = collect_sorted(self.list_segments_from(from)).await?;
        segments.retain(|segment| segment.begin >= *from);
        Ok(segments)
    }

    /// Reads a segment and verifies all its checksums.
    ///
    /// # Errors
    /// - [`ArchiveError::Missing`] if it does not exist.
    /// - [`ArchiveError::Corrupt`] if it fails verification.
    /// - [`ArchiveError::WrongKey`] if it is encrypted and the key is missing or different.
    /// - [`ArchiveError::Unencrypted`] if there is a key and it is not encrypted.
    /// - [`ArchiveError::Store`] if the target cannot be read.
    pub async fn read_segment(&self, segment: &StoredObject) -> Result<Segment, ArchiveError> {
        Ok(self.fetch_segment(segment).await?.decode().await?.0)
    }

    /// Downloads a segment without decoding it.
    ///
    /// # Errors
    /// [`ArchiveError::Missing`] if it does not exist, [`ArchiveError::Store`] if the target cannot be read.
    pub async fn fetch_segment(&self, segment: &StoredObject) -> Result<RawSegment, ArchiveError> {
        let name = self.segment_name(segment);
        let stored = self.objects.read(&name, MAX_SEGMENT_BYTES).await?;
        Ok(RawSegment { objects: Arc::clone(&self.objects), segment: *segment, name, stored })
    }

    /// Returns the position from which the archiver continues: the end of the last segment after the latest
    /// base, or `None` if there is no base.
    ///
    /// # Errors
    /// The same as [`Archive::read_segment`]. If the last segment is corrupt, or it or its base is
    /// unencrypted, the chain cannot be continued, and a new base must start a new one.
    pub async fn end(&self) -> Result<Option<ChainEnd>, ArchiveError> {
        let mut bases = self.bases().await?;
        let Some(base) = bases.pop() else { return Ok(None) };
        self.authenticate_base(&base).await?;
        if let Some(last) = self.segments(&base.begin).await?.pop() {
            let preamble = self.preamble(&last).await?;
            return Ok(Some(ChainEnd { position: preamble.header.end, checksum: preamble.checksum }));
        }
        // No segment follows the base yet, but the log before it may lead up to it.
        let before = match bases.pop() {
            Some(before) => self.segments(&before.begin).await?.pop(),
            None => None,
        };
        let checksum = match before {
            Some(before) => self.checksum_at(&before, &base.begin).await?,
            None => String::new(),
        };
        Ok(Some(ChainEnd { position: base.begin, checksum }))
    }

    /// Returns the checksum of `segment` if it ends at `end`. Returns an empty string if it does not, or is
    /// unreadable.
    async fn checksum_at(&self, segment: &StoredObject, end: &Position) -> Result<String, ArchiveError> {
        match self.preamble(segment).await {
            Ok(preamble) if preamble.header.end == *end => Ok(preamble.checksum),
            Err(error) if !error.is_object_error() => Err(error),
            Ok(_) | Err(_) => Ok(String::new()),
        }
    }

    /// Returns the device and inode numbers of the target directory, or `None` for a bucket. They change when
    /// the path refers to a different directory, as when a disk is mounted or unmounted there.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the directory does not exist or the file system hangs.
    pub async fn dir_identity(&self) -> Result<Option<(u64, u64)>, ArchiveError> {
        self.objects.dir_identity().await
    }

    /// Appends a segment and returns its checksum, which the next segment must record. Idempotent, so it can
    /// be retried after an unknown outcome. Its name is unique, so no other writer can overwrite it, however
    /// late that write arrives.
    ///
    /// # Errors
    /// [`ArchiveError::Corrupt`] if the segment could not be read back: it does not end after its start, has
    /// unordered marks, or is too large. [`ArchiveError::Store`] if the write fails; the segment may exist
    /// anyway.
    pub async fn append(&self, segment: &Segment) -> Result<String, ArchiveError> {
        let archive = self.clone();
        let owned_segment = segment.clone();
        let encode = move || {
            let begin = owned_segment.header.begin;
            let objects = &archive.objects;
            let unnamed = archive.segment_name(&StoredObject::base(begin, 0));
            let (content, checksum) =
                owned_segment.encode().map_err(|error| objects.content_error(&unnamed, error))?;
            let link = Link::new(&owned_segment.header.end, &owned_segment.header.previous, &checksum);
            let name = archive.segment_name(&StoredObject { begin, bytes: 0, link: Some(link) });
            Ok::<_, ArchiveError>((objects.encrypt(&name, content), name, checksum))
        };
        let (content, name, checksum) = self.objects.run_blocking("a segment", encode).await??;
        self.objects.replace(&name, content).await?;
        Ok(checksum)
    }

    /// Reads only the preamble of a segment.
    pub(crate) async fn preamble(&self, segment: &StoredObject) -> Result<Preamble, ArchiveError> {
        let name = self.segment_name(segment);
        let failed = |error| self.objects.content_error(&name, error);
        for max_bytes in PREAMBLE_READ_BYTES {
            let length = segment.bytes.min(max_bytes);
            if length == 0 {
                break;
            }
            let stored = self.objects.read_range(&name, 0..length, None).await?;
            let content = self.objects.decrypt(&name, &stored, length == segment.bytes)?;
            if let Some(preamble) = Preamble::read(&content).map_err(failed)? {
                check_name_matches(&preamble.header, &preamble.checksum, segment).map_err(failed)?;
                return Ok(preamble);
            }
        }
        Err(failed(ContentError::corrupt("it is truncated")))
    }

    /// Lists the segments starting at `from`, in the target's order, and possibly a few earlier ones.
    pub(crate) fn list_segments_from(&self, from: &Position) -> Listing<'_> {
        // Names have a fixed width, so this offset sorts before the name and after almost all earlier ones.
        let mut before = from.name();
        before.pop();
        self.objects.list(&self.subdir("log"), Some(&before))
    }

    /// Returns the path of one of the archive's subdirectories.
    pub(crate) fn subdir(&self, name: &str) -> String {
        format!("{}/{name}", self.cluster_id)
    }

    pub(crate) fn segment_name(&self, segment: &StoredObject) -> String {
        format!("{}/log/{}", self.cluster_id, segment.name())
    }

    pub(crate) fn base_name(&self, at: &Position) -> String {
        format!("{}/base/{}", self.cluster_id, at.name())
    }
}

impl RawSegment {
    /// Decodes the segment and verifies all its checksums. Also returns its own checksum, which the next
    /// segment records.
    ///
    /// # Errors
    /// [`ArchiveError::Corrupt`] if it fails verification, [`ArchiveError::WrongKey`] or
    /// [`ArchiveError::Unencrypted`] if it does not match the key.
    pub async fn decode(self) -> Result<(Segment, String), ArchiveError> {
        let Self { objects, segment: named, name, stored } = self;
        let shared = Arc::clone(&objects);
        let object = name.clone();
        let read = move || {
            let content = shared.decrypt(&object, &stored, true)?;
            drop(stored);
            let (segment, checksum) =
                Segment::decode(&content).map_err(|error| shared.content_error(&object, error))?;
            check_name_matches(&segment.header, &checksum, &named)
                .map_err(|error| shared.content_error(&object, error))?;
            Ok::<_, ArchiveError>((segment, checksum))
        };
        objects.run_blocking(&name, read).await?
    }
}

impl fmt::Debug for RawSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PackedSegment").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Collects a listing, sorted by position.
async fn collect_sorted(mut listing: Listing<'_>) -> Result<Vec<StoredObject>, ArchiveError> {
    let mut found = Vec::new();
    while let Some(stored) = listing.next_stored().await? {
        found.push(stored);
    }
    found.sort_unstable_by_key(|stored| stored.begin);
    Ok(found)
}

/// Checks that a segment is stored under its own name.
fn check_name_matches(
    header: &SegmentHeader,
    checksum: &str,
    name: &StoredObject,
) -> Result<(), ContentError> {
    let link = Link::new(&header.end, &header.previous, checksum);
    if header.begin == name.begin && name.link == Some(link) {
        return Ok(());
    }
    Err(ContentError::corrupt("its contents do not match its name"))
}
