//! Bases: backups of a cluster's whole state, written and read as a stream.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use object_store::MultipartUpload;

use crate::archive::Archive;
use crate::encryption::{Fault, Opener, Sealer};
use crate::error::ArchiveError;
use crate::object_io::{Objects, limited};
use crate::position::Position;

/// The bytes of a part in which a base is written. Some buckets want all but the last one to have one size.
const PART_BYTES: usize = 16 << 20;
/// Buckets take 10,000 parts. Behind so many, 125 GiB, parts are larger, so that 375 GiB find room.
const USUAL_PARTS: usize = 8_000;
const LARGE_PART_BYTES: usize = 128 << 20;
/// The bytes that are read the first time: often only the begin of a backup is wanted.
const FIRST_BYTES: u64 = 256 << 10;
/// The bytes that are read at a time from a bucket, which takes its time for each request.
const BUCKET_PIECE_BYTES: u64 = 8 << 20;
/// The same from a folder. The memory of such a piece is used again for the next one; from 8 MiB on the
/// allocator gives it back at once, and the system has to clear other pages for each piece.
const FOLDER_PIECE_BYTES: u64 = 2 << 20;

/// A base that is being written. It is there once [`BaseWriter::finish`] has ended, and nothing of it before.
///
/// One that is dropped instead is no object either, but its parts may take room in a bucket until a rule of
/// the bucket ends abandoned uploads; [`BaseWriter::abort`] removes them.
pub struct BaseWriter {
    objects: Arc<Objects>,
    name: String,
    upload: Box<dyn MultipartUpload>,
    sealer: Sealer,
    /// The part in the making, and how many were sent.
    part: BytesMut,
    parts: usize,
    /// The bytes that were sent.
    bytes: u64,
}

/// A base that is being read.
pub struct BaseReader {
    objects: Arc<Objects>,
    name: String,
    /// The mark of the version that is read, if the target gives marks.
    mark: Option<String>,
    /// All bytes that are stored, and how many of them were read.
    bytes: u64,
    read: u64,
    /// `None` after the end.
    opener: Option<Opener>,
}

impl Archive {
    /// Begins to write the backup of the state at exactly this position. It takes the place of one that is
    /// there already.
    ///
    /// # Errors
    /// When the target can't be written.
    pub async fn write_base(&self, at: &Position) -> Result<BaseWriter, ArchiveError> {
        let (objects, name) = (Arc::clone(&self.objects), self.base_name(at));
        let upload = objects.upload(&name).await?;
        let mut part = BytesMut::new();
        let sealer = objects.sealer(&name, &mut part);
        Ok(BaseWriter { objects, name, upload, sealer, part, parts: 0, bytes: 0 })
    }

    /// Begins to read the backup of the state at this position.
    ///
    /// # Errors
    /// `Missing` if there is none, `Store` when the target can't be read.
    pub async fn read_base(&self, at: &Position) -> Result<BaseReader, ArchiveError> {
        let (objects, name) = (Arc::clone(&self.objects), self.base_name(at));
        let (bytes, mark) = objects.look(&name).await?;
        if bytes == 0 {
            return Err(objects.fault(&name, Fault::damaged("it is empty")));
        }
        let opener = Some(objects.opener(&name));
        Ok(BaseReader { objects, name, mark, bytes, read: 0, opener })
    }
}

impl fmt::Debug for BaseWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BaseWriter").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for BaseReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BaseReader").field("name", &self.name).finish_non_exhaustive()
    }
}

impl BaseWriter {
    /// Takes the next bytes of the backup, and sends them when there are enough.
    ///
    /// # Errors
    /// When the target can't be written. Nothing but [`BaseWriter::abort`] makes sense then.
    pub async fn write(&mut self, piece: Bytes) -> Result<(), ArchiveError> {
        self.sealer.push(&piece, &mut self.part);
        self.send_full_parts().await
    }

    /// Ends the base, which is there from then on, and answers the bytes that it takes in the target.
    ///
    /// # Errors
    /// When the target can't be written. There is no base then, unless only its answer was lost.
    pub async fn finish(mut self) -> Result<u64, ArchiveError> {
        let finished = self.complete().await;
        if finished.is_err() {
            self.abort().await;
        }
        finished
    }

    /// Removes what was sent.
    pub async fn abort(mut self) {
        // If that fails too, the parts are left to the rules of the bucket; they are no object.
        let _ = limited(0, self.upload.abort()).await;
    }

    async fn complete(&mut self) -> Result<u64, ArchiveError> {
        self.sealer.finish(&mut self.part);
        self.send_full_parts().await?;
        if !self.part.is_empty() {
            let last = self.part.split().freeze();
            self.send(last).await?;
        }
        // All of it may have to be synced, or put together.
        let completed = limited(self.bytes, self.upload.complete()).await;
        completed.map_err(|error| self.objects.failed("finishing", &self.name, &error))?;
        Ok(self.bytes)
    }

    async fn send_full_parts(&mut self) -> Result<(), ArchiveError> {
        loop {
            let length = if self.parts < USUAL_PARTS { PART_BYTES } else { LARGE_PART_BYTES };
            if self.part.len() < length {
                return Ok(());
            }
            let part = self.part.split_to(length).freeze();
            self.send(part).await?;
        }
    }

    async fn send(&mut self, part: Bytes) -> Result<(), ArchiveError> {
        let bytes = part.len() as u64;
        let sent = limited(bytes, self.upload.put_part(part.into())).await;
        sent.map_err(|error| self.objects.failed("writing", &self.name, &error))?;
        self.bytes += bytes;
        self.parts += 1;
        Ok(())
    }
}

impl BaseReader {
    /// The next bytes of the backup; `None` at its end. The backup has checksums of its own.
    ///
    /// # Errors
    /// `Sealed` if it needs another key, `Damaged` if it is not as it was written, as far as that can be
    /// told without the backup's own sums, and `Store` when the target can't be read.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ArchiveError> {
        let mut content = BytesMut::new();
        while content.is_empty() {
            if self.read == self.bytes {
                let Some(opener) = self.opener.take() else { return Ok(None) };
                let end = opener.finish(&mut content);
                end.map_err(|fault| self.objects.fault(&self.name, fault))?;
                return Ok(Some(content.freeze()).filter(|rest| !rest.is_empty()));
            }
            let length = match self.read {
                0 => FIRST_BYTES,
                _ if self.objects.is_folder() => FOLDER_PIECE_BYTES,
                _ => BUCKET_PIECE_BYTES,
            };
            let end = self.bytes.min(self.read + length);
            let piece = self.objects.read_part(&self.name, self.read..end, self.mark.as_deref()).await?;
            self.read = end;
            if let Some(opener) = &mut self.opener {
                if opener.is_plain() {
                    // Without a copy, for there is much of it.
                    return Ok(Some(piece));
                }
                let opened = opener.push(&piece, &mut content);
                opened.map_err(|fault| self.objects.fault(&self.name, fault))?;
            }
        }
        Ok(Some(content.freeze()))
    }
}
