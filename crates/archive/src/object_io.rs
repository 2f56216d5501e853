//! Object store access: writes, lists, reads and deletes the objects of a target, each with a timeout.

use std::fmt;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions};

use crate::catalog::Pruned;
use crate::diagnosis::{bucket_remedy, directory_remedy, format_error, io_error_kind, is_missing_object};
use crate::directory;
use crate::encryption::{ContentError, Decryptor, Encryptor};
use crate::error::ArchiveError;
use crate::key::Key;
use crate::position::StoredObject;
use crate::s3::Bucket;
use crate::timeouts::{BASE_TIMEOUT, attempt_timeout, bucket_timeout, within};

/// Listing a directory scans it up to the first match, and weeks of log are hundreds of thousands of files.
/// That gets the timeout of a transfer of this size.
const DIR_LISTING_BYTES: u64 = 32 << 20;

/// Where the objects are.
enum Backend {
    /// A directory, or memory in tests.
    Local(Arc<dyn ObjectStore>),
    Bucket(Box<Bucket>),
}

/// All objects under one prefix of a store, named by their paths relative to it.
pub(crate) struct Objects {
    backend: Backend,
    /// The prefix; empty for the root of the store.
    root: ObjectPath,
    /// The target's location, for error messages.
    location: String,
    /// The store's directory, if it is local.
    dir: Option<PathBuf>,
    key: Option<Key>,
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Objects").field("location", &self.location).finish_non_exhaustive()
    }
}

impl Objects {
    pub(crate) fn new(
        store: Box<dyn ObjectStore>,
        root: ObjectPath,
        location: &str,
        dir: Option<PathBuf>,
        key: Option<Key>,
    ) -> Self {
        Self { backend: Backend::Local(Arc::from(store)), root, location: location.to_owned(), dir, key }
    }

    pub(crate) fn in_bucket(bucket: Bucket, root: ObjectPath, location: &str, key: Option<Key>) -> Self {
        Self {
            backend: Backend::Bucket(Box::new(bucket)),
            root,
            location: location.to_owned(),
            dir: None,
            key,
        }
    }

    /// Returns the store for requests that transfer about `bytes` each.
    fn store(&self, bytes: u64) -> Arc<dyn ObjectStore> {
        match &self.backend {
            Backend::Local(store) => Arc::clone(store),
            Backend::Bucket(bucket) => Arc::new(bucket.store(bytes)),
        }
    }

    /// Runs `work` with a timeout that allows for transferring `bytes`, and for the retries of a bucket.
    pub(crate) async fn with_timeout<T>(
        &self,
        bytes: u64,
        work: impl Future<Output = object_store::Result<T>>,
    ) -> object_store::Result<T> {
        let timeout = match self.backend {
            Backend::Local(_) => attempt_timeout(bytes),
            Backend::Bucket(_) => bucket_timeout(bytes),
        };
        within(timeout, work).await
    }

    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    /// Returns the canonical path of the directory; `None` for a bucket.
    pub(crate) fn directory(&self) -> Option<&std::path::Path> {
        self.dir.as_deref()
    }

    /// Returns whether the store is a local directory.
    pub(crate) fn is_local(&self) -> bool {
        self.dir.is_some()
    }

    /// Returns whether objects must be encrypted.
    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Writes an object unless it exists, and returns whether it was written. A target without conditional writes or
    /// hard links overwrites it instead.
    pub(crate) async fn create(&self, name: &str, content: Bytes) -> Result<bool, ArchiveError> {
        match self.put(name, content.clone(), PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            // Targets reject the condition with all kinds of errors. Any other cause fails the plain write too.
            Err(_) => self.replace(name, content).await.map(|()| true),
        }
    }

    /// Writes an object, overwriting any existing one.
    pub(crate) async fn replace(&self, name: &str, content: Bytes) -> Result<(), ArchiveError> {
        let put = self.put(name, content, PutMode::Overwrite).await;
        put.map_err(|error| self.store_error("writing", name, &error))
    }

    async fn put(&self, name: &str, content: Bytes, mode: PutMode) -> object_store::Result<()> {
        match self.put_once(name, content.clone(), mode.clone()).await {
            Err(error) if self.enable_checksums_after(&error) => self.put_once(name, content, mode).await,
            put => put,
        }
    }

    async fn put_once(&self, name: &str, content: Bytes, mode: PutMode) -> object_store::Result<()> {
        let path = self.path(name);
        let bytes = content.len() as u64;
        let store = self.store(bytes);
        self.with_timeout(bytes, store.put_opts(&path, content.into(), mode.into())).await.map(drop)
    }

    /// Sends checksums from now on if `error` asks for them. Returns whether it does, so that the write is worth repeating.
    pub(crate) fn enable_checksums_after(&self, error: &object_store::Error) -> bool {
        match &self.backend {
            Backend::Local(_) => false,
            Backend::Bucket(bucket) => bucket.enable_checksums_after(error),
        }
    }

    /// Starts a multipart upload whose parts have about `part_bytes`.
    pub(crate) async fn upload(
        &self,
        name: &str,
        part_bytes: u64,
    ) -> Result<Box<dyn MultipartUpload>, ArchiveError> {
        if let Some((root, (cluster, _))) = self.dir.as_ref().zip(name.split_once('/')) {
            // The first object of an archive is always a multipart upload.
            let dir = root.join(cluster);
            let created: io::Result<()> =
                self.run_blocking(name, move || directory::create_private(&dir)).await?;
            created.map_err(|error| self.io_error("creating the directory of", name, error))?;
        }
        let path = self.path(name);
        let upload = self
            .with_timeout(0, self.store(part_bytes).put_multipart_opts(&path, PutMultipartOptions::default()))
            .await;
        upload.map_err(|error| self.store_error("writing", name, &error))
    }

    /// Returns the size and `ETag` of an object.
    pub(crate) async fn head(&self, name: &str) -> Result<(u64, Option<String>), ArchiveError> {
        let path = self.path(name);
        let found =
            self.with_timeout(0, self.store(0).get_opts(&path, GetOptions::new().with_head(true))).await;
        let found = found.map_err(|error| self.read_error(name, &error))?;
        Ok((found.meta.size, found.meta.e_tag))
    }

    /// Reads a whole object of at most `max_bytes`.
    pub(crate) async fn read(&self, name: &str, max_bytes: u64) -> Result<Bytes, ArchiveError> {
        let path = self.path(name);
        let found = self.with_timeout(0, self.store(0).get_opts(&path, GetOptions::default())).await;
        let found = found.map_err(|error| self.read_error(name, &error))?;
        let size = found.meta.size;
        if size > max_bytes {
            return Err(self.content_error(name, ContentError::corrupt("it exceeds the maximum size")));
        }
        self.with_timeout(size, found.bytes()).await.map_err(|error| self.read_error(name, &error))
    }

    /// Reads a byte range of an object, requiring the version with `etag` if given.
    pub(crate) async fn read_range(
        &self,
        name: &str,
        range: Range<u64>,
        etag: Option<&str>,
    ) -> Result<Bytes, ArchiveError> {
        let path = self.path(name);
        let bytes = range.end.saturating_sub(range.start);
        let options = GetOptions::new().with_range(Some(range)).with_if_match(etag);
        let read = async { self.store(bytes).get_opts(&path, options).await?.bytes().await };
        let read = self.with_timeout(bytes, read).await.map_err(|error| self.read_error(name, &error))?;
        if read.len() as u64 != bytes {
            return Err(self.content_error(name, ContentError::corrupt("it was truncated while being read")));
        }
        Ok(read)
    }

    /// Lists the objects in `dir`; if `after` is given, only those whose names sort after it.
    pub(crate) fn list(&self, dir: &str, after: Option<&str>) -> Listing<'_> {
        let path = self.path(dir);
        let found = match after {
            Some(after) => self.store(0).list_with_offset(Some(&path), &path.clone().join(after)),
            None => self.store(0).list(Some(&path)),
        };
        Listing { objects: self, dir: dir.to_owned(), prefix: format!("{path}/"), found }
    }

    /// Lists the top-level directories, in order.
    pub(crate) async fn list_dirs(&self) -> Result<Vec<String>, ArchiveError> {
        let found = self.with_timeout(0, self.store(0).list_with_delimiter(Some(&self.root))).await;
        let found = found.map_err(|error| self.store_error("listing", "the clusters", &error))?;
        Ok(found.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Deletes objects, in any order. An object that is already gone is not an error.
    pub(crate) async fn remove(&self, objects: &[(String, u64)]) -> Result<Pruned, ArchiveError> {
        let paths = objects.iter().map(|(name, _)| Ok(self.path(name)));
        let paths: Vec<object_store::Result<ObjectPath>> = paths.collect();
        let mut removed = self.store(0).delete_stream(stream::iter(paths).boxed());
        let mut pruned = Pruned::default();
        for (name, bytes) in objects {
            match self.with_timeout(0, removed.try_next()).await {
                Ok(Some(_)) => pruned.add(*bytes),
                Ok(None) => break,
                Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.store_error("removing", name, &error)),
            }
        }
        Ok(pruned)
    }

    /// Removes abandoned uploads from `dir`. Does nothing for a bucket, where a lifecycle rule must do that.
    pub(crate) async fn remove_unfinished(&self, dir: &str) -> Result<(), ArchiveError> {
        let Some(path) = self.dir.as_ref().map(|root| root.join(dir)) else { return Ok(()) };
        let removed: io::Result<()> =
            self.run_blocking(dir, move || directory::remove_unfinished(&path)).await?;
        removed.map_err(|error| self.io_error("removing unfinished uploads in", dir, error))
    }

    /// Returns the device and inode numbers of the store's directory, or `None` for a bucket.
    pub(crate) async fn dir_identity(&self) -> Result<Option<(u64, u64)>, ArchiveError> {
        let Some(path) = self.dir.clone() else { return Ok(None) };
        let action = "accessing";
        let name = "the directory";
        let stat = move || -> io::Result<(u64, u64)> {
            let found = fs::metadata(path)?;
            if !found.is_dir() {
                return Err(io::ErrorKind::NotADirectory.into());
            }
            Ok((found.dev(), found.ino()))
        };
        let result = tokio::time::timeout(BASE_TIMEOUT, self.run_blocking(name, stat)).await;
        let found = result.unwrap_or_else(|_| Ok(Err(io::ErrorKind::TimedOut.into())))?;
        found.map(Some).map_err(|error| self.io_error(action, name, error))
    }

    /// Returns the bytes to store for `content`, encrypted if there is a key.
    pub(crate) fn encrypt(&self, name: &str, content: Vec<u8>) -> Bytes {
        if self.key.is_none() {
            return content.into();
        }
        let mut out = BytesMut::with_capacity(content.len());
        let mut encryptor = self.encryptor(name, &mut out);
        encryptor.push(&content, &mut out);
        encryptor.finish(&mut out);
        out.freeze()
    }

    /// Decrypts a stored object, or its start if `is_whole` is false.
    pub(crate) fn decrypt(
        &self,
        name: &str,
        stored: &[u8],
        is_whole: bool,
    ) -> Result<BytesMut, ArchiveError> {
        let mut decryptor = self.decryptor(name);
        let mut content = BytesMut::new();
        let pushed = decryptor.push(stored, &mut content);
        let read = pushed.and_then(|()| if is_whole { decryptor.finish(&mut content) } else { Ok(()) });
        read.map(|()| content).map_err(|error| self.content_error(name, error))
    }

    pub(crate) fn encryptor(&self, name: &str, out: &mut BytesMut) -> Encryptor {
        Encryptor::new(self.key.as_ref(), name, out)
    }

    pub(crate) fn decryptor(&self, name: &str) -> Decryptor {
        Decryptor::new(self.key.as_ref(), name)
    }

    /// Runs CPU- or disk-intensive work on a blocking thread.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| {
            self.error("processing", name, error.to_string(), "try again, and report a bug if it persists")
        })
    }

    /// Converts a content error into an [`ArchiveError`] for object `name`.
    pub(crate) fn content_error(&self, name: &str, error: ContentError) -> ArchiveError {
        let target = self.location.clone();
        let object = name.to_owned();
        match error {
            ContentError::WrongKey(reason) => ArchiveError::WrongKey { target, object, reason },
            ContentError::Unencrypted => ArchiveError::Unencrypted { target, object },
            ContentError::Corrupt(reason) => ArchiveError::Corrupt { target, object, reason },
        }
    }

    /// Converts an object store error into an [`ArchiveError::Store`], with the remedy for its cause.
    pub(crate) fn store_error(
        &self,
        action: &'static str,
        name: &str,
        error: &object_store::Error,
    ) -> ArchiveError {
        let mut reason = format_error(error);
        let Some(dir) = &self.dir else { return self.error(action, name, reason, bucket_remedy(error)) };
        if io_error_kind(error) == Some(io::ErrorKind::PermissionDenied) {
            reason = directory::with_owner(reason, &dir.join(name));
        }
        self.error(action, name, reason, directory_remedy(error))
    }

    fn io_error(&self, action: &'static str, name: &str, error: io::Error) -> ArchiveError {
        self.store_error(
            action,
            name,
            &object_store::Error::Generic { store: "archive", source: error.into() },
        )
    }

    /// Builds an [`ArchiveError::Store`] for an operation that has succeeded, but with the wrong result.
    pub(crate) fn operation_error(&self, action: &'static str, name: &str, reason: String) -> ArchiveError {
        self.error(action, name, reason, "check the target's server, and any cache or proxy in front of it")
    }

    fn read_error(&self, name: &str, error: &object_store::Error) -> ArchiveError {
        if is_missing_object(error) {
            return ArchiveError::Missing { target: self.location.clone(), object: name.to_owned() };
        }
        self.store_error("reading", name, error)
    }

    fn error(&self, action: &'static str, name: &str, reason: String, remedy: &'static str) -> ArchiveError {
        ArchiveError::Store { target: self.location.clone(), action, object: name.to_owned(), reason, remedy }
    }

    fn path(&self, name: &str) -> ObjectPath {
        let mut path = self.root.clone();
        path.extend(name.split('/'));
        path
    }
}

/// A paginated listing of objects. Buckets list in name order, directories in no order.
pub(crate) struct Listing<'a> {
    objects: &'a Objects,
    dir: String,
    /// The common prefix of all listed paths.
    prefix: String,
    found: BoxStream<'static, object_store::Result<ObjectMeta>>,
}

impl Listing<'_> {
    /// Returns the next object's name and size, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<(String, u64)>, ArchiveError> {
        loop {
            let bytes = if self.objects.dir.is_some() { DIR_LISTING_BYTES } else { 0 };
            let found = self.objects.with_timeout(bytes, self.found.try_next()).await;
            let found = found.map_err(|error| self.objects.store_error("listing", &self.dir, &error))?;
            let Some(found) = found else { return Ok(None) };
            if let Some(name) = found.location.as_ref().strip_prefix(&self.prefix) {
                return Ok(Some((name.to_owned(), found.size)));
            }
        }
    }

    /// Returns the next object that is named by a position, skipping foreign ones.
    pub(crate) async fn next_stored(&mut self) -> Result<Option<StoredObject>, ArchiveError> {
        while let Some((name, bytes)) = self.next().await? {
            if let Some(stored) = StoredObject::from_name(&name, bytes) {
                return Ok(Some(stored));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    #[test]
    fn directory_error_has_the_remedy_for_its_cause() {
        let dir = tempfile::tempdir().unwrap();
        let path = Some(dir.path().to_owned());
        let objects = Objects::new(Box::new(InMemory::new()), ObjectPath::default(), "share", path, None);
        let owner =
            format!("{} belongs to user ID {}", dir.path().display(), fs::metadata(&dir).unwrap().uid());
        let cases = [
            (io::ErrorKind::PermissionDenied, owner.as_str()),
            (io::ErrorKind::StorageFull, "free space"),
            (io::ErrorKind::ReadOnlyFilesystem, "writable"),
            (io::ErrorKind::StaleNetworkFileHandle, "is mounted"),
        ];
        for (kind, _) in cases {
            let error = objects.io_error("reading", "a/b", kind.into()).to_string();
            for (other, remedy) in cases {
                assert_eq!(error.contains(remedy), other == kind, "{error}");
            }
        }
    }
}
