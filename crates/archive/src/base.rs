//! Streaming reads and writes of base backups.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use object_store::MultipartUpload;

use crate::archive::Archive;
use crate::encryption::{ContentError, Decryptor, Encryptor};
use crate::error::ArchiveError;
use crate::object_io::Objects;
use crate::position::Position;
use crate::timeouts::{BASE_TIMEOUT, within};

/// Size of one part of a multipart upload. Some object stores require equal sizes for all but the last part.
const PART_BYTES: usize = 16 << 20;
/// S3 allows 10,000 parts. After this many (125 GiB), larger parts raise the maximum size to 375 GiB.
const MAX_SMALL_PARTS: usize = 8_000;
const LARGE_PART_BYTES: usize = 128 << 20;
/// Size of the first read. Callers often need only the start of a backup.
const FIRST_READ_BYTES: u64 = 256 << 10;
/// Size of each read from a bucket, where every request has high latency.
const BUCKET_READ_BYTES: u64 = 8 << 20;
/// Size of each read from a directory. At this size the allocator reuses the buffer; from 8 MiB on it returns
/// it to the OS, which must then zero new pages for every chunk.
const DIR_READ_BYTES: u64 = 2 << 20;

/// A base backup being uploaded. It becomes visible only when [`BaseWriter::finish`] completes.
///
/// Dropping the writer creates no object, but the uploaded parts may use space in the bucket until a
/// lifecycle rule removes them; [`BaseWriter::abort`] removes them immediately.
pub struct BaseWriter {
    objects: Arc<Objects>,
    name: String,
    upload: Box<dyn MultipartUpload>,
    encryptor: Encryptor,
    /// The part being filled, and the number of parts uploaded.
    part: BytesMut,
    parts: usize,
    /// Bytes uploaded so far.
    bytes: u64,
}

/// A base backup being downloaded.
pub struct BaseReader {
    objects: Arc<Objects>,
    name: String,
    /// The `ETag` of the version being read, if the target provides one.
    etag: Option<String>,
    /// The object's size, and the number of bytes read so far.
    bytes: u64,
    read: u64,
    /// `None` after the end of the object.
    decryptor: Option<Decryptor>,
}

impl Archive {
    /// Starts uploading a base backup of the state at exactly this position, replacing any existing one.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be written.
    pub async fn write_base(&self, at: &Position) -> Result<BaseWriter, ArchiveError> {
        let objects = Arc::clone(&self.objects);
        let name = self.base_name(at);
        let upload = objects.upload(&name, PART_BYTES as u64).await?;
        let mut part = BytesMut::new();
        let encryptor = objects.encryptor(&name, &mut part);
        Ok(BaseWriter { objects, name, upload, encryptor, part, parts: 0, bytes: 0 })
    }

    /// Opens the base backup at this position.
    ///
    /// # Errors
    /// [`ArchiveError::Missing`] if it does not exist, [`ArchiveError::Corrupt`] if it is empty,
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn read_base(&self, at: &Position) -> Result<BaseReader, ArchiveError> {
        let objects = Arc::clone(&self.objects);
        let name = self.base_name(at);
        let (bytes, etag) = objects.head(&name).await?;
        if bytes == 0 {
            return Err(objects.content_error(&name, ContentError::corrupt("it is empty")));
        }
        let decryptor = Some(objects.decryptor(&name));
        Ok(BaseReader { objects, name, etag, bytes, read: 0, decryptor })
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
    /// Buffers the next chunk of the backup, and uploads every full part.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the upload fails. The caller should then call [`BaseWriter::abort`].
    pub async fn write(&mut self, chunk: Bytes) -> Result<(), ArchiveError> {
        self.encryptor.push(&chunk, &mut self.part);
        self.send_full_parts().await
    }

    /// Completes the upload, which makes the base visible, and returns its stored size.
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the upload fails. The base then does not exist, unless only the response
    /// was lost.
    pub async fn finish(mut self) -> Result<u64, ArchiveError> {
        let finished = self.complete().await;
        if finished.is_err() {
            self.abort().await;
        }
        finished
    }

    /// Aborts the upload and removes its parts.
    pub async fn abort(mut self) {
        // If this fails too, the parts are left to the bucket's lifecycle rules; they are not visible as an
        // object. So it is not worth waiting for the end of an outage.
        let _ = within(BASE_TIMEOUT, self.upload.abort()).await;
    }

    async fn complete(&mut self) -> Result<u64, ArchiveError> {
        self.encryptor.finish(&mut self.part);
        self.send_full_parts().await?;
        if !self.part.is_empty() {
            let last = self.part.split().freeze();
            self.send(last).await?;
        }
        // The target may have to fsync or assemble the whole object.
        let completed = self.objects.with_timeout(self.bytes, self.upload.complete()).await;
        completed.map_err(|error| self.objects.store_error("finishing", &self.name, &error))?;
        Ok(self.bytes)
    }

    async fn send_full_parts(&mut self) -> Result<(), ArchiveError> {
        loop {
            let length = if self.parts < MAX_SMALL_PARTS { PART_BYTES } else { LARGE_PART_BYTES };
            if self.part.len() < length {
                return Ok(());
            }
            let part = self.part.split_to(length).freeze();
            self.send(part).await?;
        }
    }

    async fn send(&mut self, part: Bytes) -> Result<(), ArchiveError> {
        let bytes = part.len() as u64;
        let mut sent = self.objects.with_timeout(bytes, self.upload.put_part(part.clone().into())).await;

        // Whether parts have checksums is fixed when an upload starts.
        if self.parts == 0 && sent.as_ref().is_err_and(|error| self.objects.enable_checksums_after(error)) {
            let _ = within(BASE_TIMEOUT, self.upload.abort()).await;
            self.upload = self.objects.upload(&self.name, PART_BYTES as u64).await?;
            sent = self.objects.with_timeout(bytes, self.upload.put_part(part.into())).await;
        }

        sent.map_err(|error| self.objects.store_error("writing", &self.name, &error))?;
        self.bytes += bytes;
        self.parts += 1;
        Ok(())
    }
}

impl BaseReader {
    /// Returns the next chunk of the backup, or `None` at its end. The backup has its own checksums, which
    /// are not verified here.
    ///
    /// # Errors
    /// [`ArchiveError::WrongKey`] or [`ArchiveError::Unencrypted`] if it does not match the key,
    /// [`ArchiveError::Corrupt`] if it is truncated or fails authentication, [`ArchiveError::Store`] if the
    /// target cannot be read.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ArchiveError> {
        let mut content = BytesMut::new();
        while content.is_empty() {
            // At the end of the object, the decryptor releases the last chunk.
            if self.read == self.bytes {
                let Some(decryptor) = self.decryptor.take() else { return Ok(None) };
                let end = decryptor.finish(&mut content);
                end.map_err(|error| self.objects.content_error(&self.name, error))?;
                return Ok(Some(content.freeze()).filter(|rest| !rest.is_empty()));
            }

            let length = match self.read {
                0 => FIRST_READ_BYTES,
                _ if self.objects.is_local() => DIR_READ_BYTES,
                _ => BUCKET_READ_BYTES,
            };
            let end = self.bytes.min(self.read + length);
            let chunk = self.objects.read_range(&self.name, self.read..end, self.etag.as_deref()).await?;
            self.read = end;

            if let Some(decryptor) = &mut self.decryptor {
                if decryptor.is_plain() {
                    // Avoid a copy: backups are large.
                    return Ok(Some(chunk));
                }
                let decrypted = decryptor.push(&chunk, &mut content);
                decrypted.map_err(|error| self.objects.content_error(&self.name, error))?;
            }
        }
        Ok(Some(content.freeze()))
    }
}
