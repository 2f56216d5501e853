//! The archive of one cluster: its bases and the log behind them.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::chain::{followed, stray};
use crate::encryption::Fault;
use crate::error::ArchiveError;
use crate::object_io::{Listing, Objects};
use crate::position::{Link, Position, Stored, begin_of_sum};
use crate::segment::{Front, MOST_FRONT_BYTES, MOST_SEGMENT_BYTES, Segment, SegmentHeader};

/// The bytes of a segment that are read for a look at its front, first and second. The first are enough
/// unless it has very many marks. Sealing adds some.
const FRONT_PARTS: [u64; 2] = [72 << 10, MOST_FRONT_BYTES as u64 + (72 << 10)];

/// The archive of one cluster; clones share it.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) objects: Arc<Objects>,
    cluster_id: Arc<str>,
}

/// The end of what was archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// The position there.
    pub position: Position,
    /// The sum of the segment that ends there, by which the next one names it; empty if there is none, as
    /// behind the first base and behind one that follows a gap.
    pub sum: String,
}

/// A segment as it is stored: sealed perhaps, and compressed, so that it may take a small part of its room.
pub struct PackedSegment {
    objects: Arc<Objects>,
    segment: Stored,
    name: String,
    stored: Bytes,
}

impl Archive {
    pub(crate) fn new(objects: Arc<Objects>, cluster_id: &str) -> Self {
        Self { objects, cluster_id: cluster_id.into() }
    }

    /// The cluster: its id, and behind a dash the digits of this archive if it is not the first one with that
    /// id.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The bases, the oldest first, by their names alone.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn bases(&self) -> Result<Vec<Stored>, ArchiveError> {
        in_order(self.objects.list(&self.folder("base"), None)).await
    }

    /// The same without those that don't bear this archive's seal, if there is a key.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn own_bases(&self) -> Result<Vec<Stored>, ArchiveError> {
        let mut own = Vec::new();
        for base in self.bases().await? {
            match self.check_seal(&base).await {
                Ok(()) => own.push(base),
                Err(error @ ArchiveError::Store { .. }) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(own)
    }

    /// Opens the begin of a base if there is a key, for anybody may have made up a name.
    ///
    /// # Errors
    /// As for [`Archive::read_segment`].
    pub async fn check_seal(&self, base: &Stored) -> Result<(), ArchiveError> {
        if self.objects.has_key() {
            self.read_base(&base.begin).await?.next().await?;
        }
        Ok(())
    }

    /// The segments that begin at `from` or later and follow each other, the oldest first. A busy cluster
    /// writes 17,000 a day.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn segments(&self, from: &Position) -> Result<Vec<Stored>, ArchiveError> {
        Ok(followed(self.all_segments(from).await?))
    }

    /// The last segment that begins at `from` or later, and does not lead to `end`: somebody else has
    /// written it.
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn stray(&self, from: &Position, end: &End) -> Result<Option<Stored>, ArchiveError> {
        Ok(stray(&self.all_segments(from).await?, begin_of_sum(&end.sum)))
    }

    async fn all_segments(&self, from: &Position) -> Result<Vec<Stored>, ArchiveError> {
        let mut segments = in_order(self.segments_about(from)).await?;
        segments.retain(|segment| segment.begin >= *from);
        Ok(segments)
    }

    /// Reads a segment, and checks every sum in it.
    ///
    /// # Errors
    /// `Missing` if there is none, `Damaged` if it is not as it was written, `Sealed` if it needs another
    /// key, `Unsealed` if it lacks its seal, and `Store` when the target can't be read.
    pub async fn read_segment(&self, segment: &Stored) -> Result<Segment, ArchiveError> {
        Ok(self.fetch_segment(segment).await?.unpack().await?.0)
    }

    /// Reads a segment, and leaves it packed.
    ///
    /// # Errors
    /// `Missing` if there is none, and `Store` when the target can't be read.
    pub async fn fetch_segment(&self, segment: &Stored) -> Result<PackedSegment, ArchiveError> {
        let name = self.segment_name(segment);
        let stored = self.objects.read(&name, MOST_SEGMENT_BYTES).await?;
        Ok(PackedSegment { objects: Arc::clone(&self.objects), segment: *segment, name, stored })
    }

    /// The end of the newest chain, from where an archivist goes on: behind the last segment after the newest
    /// base. `None` if there is no base.
    ///
    /// # Errors
    /// As for [`Archive::read_segment`]. When the last segment is damaged, or it or its base lacks the seal,
    /// nothing can follow it: a new base begins a new chain.
    pub async fn end(&self) -> Result<Option<End>, ArchiveError> {
        let mut bases = self.bases().await?;
        let Some(base) = bases.pop() else { return Ok(None) };
        self.check_seal(&base).await?;
        if let Some(last) = self.segments(&base.begin).await?.pop() {
            let front = self.front(&last).await?;
            return Ok(Some(End { position: front.header.end, sum: front.sum }));
        }
        // Nothing is behind the base yet. The log before it may lead there all the same.
        let before = match bases.pop() {
            Some(before) => self.segments(&before.begin).await?.pop(),
            None => None,
        };
        let sum = match before {
            Some(before) => self.sum_at(&before, &base.begin).await?,
            None => String::new(),
        };
        Ok(Some(End { position: base.begin, sum }))
    }

    /// The sum of a segment if it ends at `end`; else, or if nobody can tell any more, nothing.
    async fn sum_at(&self, segment: &Stored, end: &Position) -> Result<String, ArchiveError> {
        match self.front(segment).await {
            Ok(front) if front.header.end == *end => Ok(front.sum),
            Err(error) if !error.is_of_one_object() => Err(error),
            Ok(_) | Err(_) => Ok(String::new()),
        }
    }

    /// The device and the number of the folder in which the archive is; `None` in a bucket. They are others
    /// once another folder has its path, as when a disk is mounted there, or is not any more.
    ///
    /// # Errors
    /// When there is no folder, or it does not answer.
    pub async fn place(&self) -> Result<Option<(u64, u64)>, ArchiveError> {
        self.objects.place().await
    }

    /// Writes a segment behind the end, and answers its sum, by which the next one has to name it. It may be
    /// repeated when its outcome is not known. No other segment has its name: whatever somebody else writes,
    /// and however late that arrives, it stays.
    ///
    /// # Errors
    /// `Damaged` if it could not be read again: one that does not end behind its begin, has marks that are not
    /// in order, or is too long. `Store` when the target can't be written; the segment may be there all the
    /// same.
    pub async fn append(&self, segment: &Segment) -> Result<String, ArchiveError> {
        let (archive, own) = (self.clone(), segment.clone());
        let encode = move || {
            let (begin, objects) = (own.header.begin, &archive.objects);
            let unnamed = archive.segment_name(&Stored::base(begin, 0));
            let (content, sum) = own.encode().map_err(|fault| objects.fault(&unnamed, fault))?;
            let link = Link::new(&own.header.end, &own.header.previous, &sum);
            let name = archive.segment_name(&Stored { begin, bytes: 0, link: Some(link) });
            Ok::<_, ArchiveError>((objects.sealed(&name, content), name, sum))
        };
        let (content, name, sum) = self.objects.aside("a segment", encode).await??;
        self.objects.replace(&name, content).await?;
        Ok(sum)
    }

    /// The front of a segment, of which no more than that is read.
    pub(crate) async fn front(&self, segment: &Stored) -> Result<Front, ArchiveError> {
        let name = self.segment_name(segment);
        let failed = |fault| self.objects.fault(&name, fault);
        for most in FRONT_PARTS {
            let length = segment.bytes.min(most);
            if length == 0 {
                break;
            }
            let stored = self.objects.read_part(&name, 0..length, None).await?;
            let content = self.objects.opened(&name, &stored, length == segment.bytes)?;
            if let Some(front) = Front::read(&content).map_err(failed)? {
                is_named(&front.header, &front.sum, segment).map_err(failed)?;
                return Ok(front);
            }
        }
        Err(failed(Fault::damaged("the rest of it is missing")))
    }

    /// The segments from there on, in the order of the target, and perhaps a few from before.
    pub(crate) fn segments_about(&self, from: &Position) -> Listing<'_> {
        // Names have one length, so that this is before the name and behind almost all earlier ones.
        let mut before = from.name();
        before.pop();
        self.objects.list(&self.folder("log"), Some(&before))
    }

    /// One of the folders of the archive.
    pub(crate) fn folder(&self, name: &str) -> String {
        format!("{}/{name}", self.cluster_id)
    }

    pub(crate) fn segment_name(&self, segment: &Stored) -> String {
        format!("{}/log/{}", self.cluster_id, segment.name())
    }

    pub(crate) fn base_name(&self, at: &Position) -> String {
        format!("{}/base/{}", self.cluster_id, at.name())
    }
}

impl PackedSegment {
    /// Unpacks it, and checks every sum in it. Answers its own with it, by which the next one names it.
    ///
    /// # Errors
    /// `Damaged` if it is not as it was written, and `Sealed` if it needs another key.
    pub async fn unpack(self) -> Result<(Segment, String), ArchiveError> {
        let Self { objects, segment: named, name, stored } = self;
        let (own, object) = (Arc::clone(&objects), name.clone());
        let read = move || {
            let content = own.opened(&object, &stored, true)?;
            drop(stored);
            let (segment, sum) = Segment::decode(&content).map_err(|fault| own.fault(&object, fault))?;
            is_named(&segment.header, &sum, &named).map_err(|fault| own.fault(&object, fault))?;
            Ok::<_, ArchiveError>((segment, sum))
        };
        objects.aside(&name, read).await?
    }
}

impl fmt::Debug for PackedSegment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PackedSegment").field("name", &self.name).finish_non_exhaustive()
    }
}

/// All that is listed, in order.
async fn in_order(mut listing: Listing<'_>) -> Result<Vec<Stored>, ArchiveError> {
    let mut found = Vec::new();
    while let Some(stored) = listing.next_stored().await? {
        found.push(stored);
    }
    found.sort_unstable_by_key(|stored| stored.begin);
    Ok(found)
}

/// Refuses a segment that lies under the name of another one.
fn is_named(header: &SegmentHeader, sum: &str, name: &Stored) -> Result<(), Fault> {
    let link = Link::new(&header.end, &header.previous, sum);
    if header.begin == name.begin && name.link == Some(link) {
        return Ok(());
    }
    Err(Fault::damaged("it is another segment than its name says"))
}
