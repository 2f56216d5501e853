//! The objects of a target: written whole, listed, read and removed, each call within a time that is known.

use std::error::Error;
use std::fmt;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions};

use crate::catalog::Pruned;
use crate::directory;
use crate::encryption::{Fault, Opener, Sealer};
use crate::error::ArchiveError;
use crate::key::Key;
use crate::position::Stored;

/// How long an answer may take that moves no bytes to speak of.
const PATIENCE: Duration = Duration::from_secs(15);
/// The bytes that a target moves in a second at least.
const LEAST_RATE: u64 = 256 << 10;
/// A folder is passed through up to the first name that is wanted, and the log of weeks has hundreds of
/// thousands. That may take as long as the way of so many bytes.
const FOLDER_BYTES: u64 = 32 << 20;

/// The words for a server that has sent a part, or all of an object, with the answer for a whole one.
const NO_PARTS: &str = "non-partial response";
const PARTS_NEEDED: &str = "use a server that answers a request for a part with 206; until then, a copy of the \
                            bucket in a folder can be restored, for all that was written is there";

/// All objects below one folder of a store. Their names are paths in it.
pub(crate) struct Objects {
    store: Box<dyn ObjectStore>,
    /// The folder in the store; the root if it has no parts.
    root: ObjectPath,
    /// The target, as it was named.
    location: String,
    /// The folder that the store is, if it is one.
    folder: Option<PathBuf>,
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
        folder: Option<PathBuf>,
        key: Option<Key>,
    ) -> Self {
        Self { store, root, location: location.to_owned(), folder, key }
    }

    pub(crate) fn location(&self) -> &str {
        &self.location
    }

    /// Returns the canonical path of the directory; `None` for a bucket.
    pub(crate) fn directory(&self) -> Option<&std::path::Path> {
        self.folder.as_deref()
    }

    /// Whether they are files in a folder.
    pub(crate) fn is_folder(&self) -> bool {
        self.folder.is_some()
    }

    /// Whether they have to be sealed.
    pub(crate) fn has_key(&self) -> bool {
        self.key.is_some()
    }

    /// Writes an object if there is none of that name; answers whether there was none.
    pub(crate) async fn create(&self, name: &str, content: Bytes) -> Result<bool, ArchiveError> {
        match self.put(name, content, PutMode::Create).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("writing", name, &error)),
        }
    }

    /// Writes an object, in the place of the one that has the name.
    pub(crate) async fn replace(&self, name: &str, content: Bytes) -> Result<(), ArchiveError> {
        let put = self.put(name, content, PutMode::Overwrite).await;
        put.map_err(|error| self.failed("writing", name, &error))
    }

    async fn put(&self, name: &str, content: Bytes, mode: PutMode) -> object_store::Result<()> {
        let (path, bytes) = (self.path(name), content.len() as u64);
        limited(bytes, self.store.put_opts(&path, content.into(), mode.into())).await.map(drop)
    }

    /// Begins an object that is written in parts.
    pub(crate) async fn upload(&self, name: &str) -> Result<Box<dyn MultipartUpload>, ArchiveError> {
        if let Some((root, (cluster, _))) = self.folder.as_ref().zip(name.split_once('/')) {
            // An archive begins with an object that is written so.
            let folder = root.join(cluster);
            let made: io::Result<()> = self.aside(name, move || directory::make_private(&folder)).await?;
            made.map_err(|error| self.refused("making the folder of", name, error.to_string()))?;
        }
        let path = self.path(name);
        let begun = limited(0, self.store.put_multipart_opts(&path, PutMultipartOptions::default())).await;
        begun.map_err(|error| self.failed("writing", name, &error))
    }

    /// The size of an object, and the mark of this version of it.
    pub(crate) async fn look(&self, name: &str) -> Result<(u64, Option<String>), ArchiveError> {
        let path = self.path(name);
        let found = limited(0, self.store.get_opts(&path, GetOptions::new().with_head(true))).await;
        let found = found.map_err(|error| self.unreadable(name, &error))?;
        Ok((found.meta.size, found.meta.e_tag))
    }

    /// Reads a whole object, which can't have more than `most` bytes.
    pub(crate) async fn read(&self, name: &str, most: u64) -> Result<Bytes, ArchiveError> {
        let path = self.path(name);
        let found = limited(0, self.store.get_opts(&path, GetOptions::default())).await;
        let found = found.map_err(|error| self.unreadable(name, &error))?;
        let size = found.meta.size;
        if size > most {
            return Err(self.fault(name, Fault::damaged("it is larger than it can be")));
        }
        limited(size, found.bytes()).await.map_err(|error| self.unreadable(name, &error))
    }

    /// Reads a part of an object, of the version with this mark if there is one.
    pub(crate) async fn read_part(
        &self,
        name: &str,
        part: Range<u64>,
        mark: Option<&str>,
    ) -> Result<Bytes, ArchiveError> {
        let (path, bytes) = (self.path(name), part.end.saturating_sub(part.start));
        let options = GetOptions::new().with_range(Some(part)).with_if_match(mark);
        let read = async { self.store.get_opts(&path, options).await?.bytes().await };
        let read = limited(bytes, read).await.map_err(|error| self.unreadable(name, &error))?;
        if read.len() as u64 != bytes {
            return Err(self.fault(name, Fault::damaged("it is shorter than it was")));
        }
        Ok(read)
    }

    /// The objects in a folder; only those whose names are behind `after`, if that is given.
    pub(crate) fn list(&self, folder: &str, after: Option<&str>) -> Listing<'_> {
        let path = self.path(folder);
        let found = match after {
            Some(after) => self.store.list_with_offset(Some(&path), &path.clone().join(after)),
            None => self.store.list(Some(&path)),
        };
        Listing { objects: self, folder: folder.to_owned(), prefix: format!("{path}/"), found }
    }

    /// The names of the folders at the top, in order.
    pub(crate) async fn folders(&self) -> Result<Vec<String>, ArchiveError> {
        let found = limited(0, self.store.list_with_delimiter(Some(&self.root))).await;
        let found = found.map_err(|error| self.failed("listing", "the clusters", &error))?;
        Ok(found.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    /// Removes objects, in no order. One that has gone already is no failure.
    pub(crate) async fn remove(&self, objects: &[(String, u64)]) -> Result<Pruned, ArchiveError> {
        let paths = objects.iter().map(|(name, _)| Ok(self.path(name)));
        let paths: Vec<object_store::Result<ObjectPath>> = paths.collect();
        let mut removed = self.store.delete_stream(stream::iter(paths).boxed());
        let mut pruned = Pruned::default();
        for (name, bytes) in objects {
            match limited(0, removed.try_next()).await {
                Ok(Some(_)) => pruned.add(*bytes),
                Ok(None) => break,
                Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("removing", name, &error)),
            }
        }
        Ok(pruned)
    }

    /// Removes the files of objects in a folder that were never finished. Buckets have none: a rule of theirs
    /// ends abandoned uploads.
    pub(crate) async fn remove_unfinished(&self, folder: &str) -> Result<(), ArchiveError> {
        let Some(path) = self.folder.as_ref().map(|root| root.join(folder)) else { return Ok(()) };
        let removed: io::Result<()> = self.aside(folder, move || directory::remove_unfinished(&path)).await?;
        removed.map_err(|error| self.refused("removing unfinished files of", folder, error.to_string()))
    }

    /// Device and number of the folder that the store is; `None` for a bucket.
    pub(crate) async fn place(&self) -> Result<Option<(u64, u64)>, ArchiveError> {
        let Some(path) = self.folder.clone() else { return Ok(None) };
        let (action, name) = ("finding", "the folder");
        let look = move || {
            let found = fs::metadata(path).map_err(|error| error.to_string())?;
            found.is_dir().then(|| (found.dev(), found.ino())).ok_or_else(|| "it is none".to_owned())
        };
        let looked = tokio::time::timeout(PATIENCE, self.aside(name, look)).await;
        let found = looked.unwrap_or_else(|_| Ok(Err("it does not answer".to_owned())))?;
        found.map(Some).map_err(|reason| self.refused(action, name, reason))
    }

    /// The bytes to store for an object with this content.
    pub(crate) fn sealed(&self, name: &str, content: Vec<u8>) -> Bytes {
        if self.key.is_none() {
            return content.into();
        }
        let mut out = BytesMut::with_capacity(content.len());
        let mut sealer = self.sealer(name, &mut out);
        sealer.push(&content, &mut out);
        sealer.finish(&mut out);
        out.freeze()
    }

    /// The content of an object of which this is stored; or the begin of the content, if it is only a part.
    pub(crate) fn opened(&self, name: &str, stored: &[u8], is_whole: bool) -> Result<BytesMut, ArchiveError> {
        let (mut opener, mut content) = (self.opener(name), BytesMut::new());
        let pushed = opener.push(stored, &mut content);
        let read = pushed.and_then(|()| if is_whole { opener.finish(&mut content) } else { Ok(()) });
        read.map(|()| content).map_err(|fault| self.fault(name, fault))
    }

    pub(crate) fn sealer(&self, name: &str, out: &mut BytesMut) -> Sealer {
        Sealer::new(self.key.as_ref(), name, out)
    }

    pub(crate) fn opener(&self, name: &str) -> Opener {
        Opener::new(self.key.as_ref(), name)
    }

    /// Does on a thread for such what takes a processor or a disk for long.
    pub(crate) async fn aside<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ArchiveError> {
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| self.refused("working on", name, error.to_string()))
    }

    /// The error for content that can't be used.
    pub(crate) fn fault(&self, name: &str, fault: Fault) -> ArchiveError {
        let (target, object) = (self.location.clone(), name.to_owned());
        match fault {
            Fault::Sealed(reason) => ArchiveError::Sealed { target, object, reason },
            Fault::Unsealed => ArchiveError::Unsealed { target, object },
            Fault::Damaged(reason) => ArchiveError::Damaged { target, object, reason },
        }
    }

    /// The error for something that the target did not do.
    pub(crate) fn failed(
        &self,
        action: &'static str,
        name: &str,
        error: &object_store::Error,
    ) -> ArchiveError {
        self.refused(action, name, reason_of(error))
    }

    /// The same, with the reason in words.
    pub(crate) fn refused(&self, action: &'static str, name: &str, reason: String) -> ArchiveError {
        let remedy = if self.folder.is_some() {
            "check that the directory is mounted and writable, has free space, and supports hard links"
        } else {
            "see whether the bucket can be reached from here, and whether the credentials (AWS_…, or the \
             role of the machine) may list, read, write and remove there"
        };
        let (target, object) = (self.location.clone(), name.to_owned());
        ArchiveError::Store { target, action, object, reason, remedy }
    }

    fn unreadable(&self, name: &str, error: &object_store::Error) -> ArchiveError {
        let (target, object) = (self.location.clone(), name.to_owned());
        if matches!(error, object_store::Error::NotFound { .. }) {
            return ArchiveError::Missing { target, object };
        }
        let reason = reason_of(error);
        if reason.contains(NO_PARTS) {
            let (action, remedy) = ("reading a part of", PARTS_NEEDED);
            return ArchiveError::Store { target, action, object, reason, remedy };
        }
        self.refused("reading", name, reason)
    }

    fn path(&self, name: &str) -> ObjectPath {
        let mut path = self.root.clone();
        path.extend(name.split('/'));
        path
    }
}

/// Objects as they are listed, page by page. Folders have no order, buckets that of the names.
pub(crate) struct Listing<'a> {
    objects: &'a Objects,
    folder: String,
    /// The part of all paths that is before the names.
    prefix: String,
    found: BoxStream<'static, object_store::Result<ObjectMeta>>,
}

impl Listing<'_> {
    /// The next object's name in the folder, and its size; `None` after the last one.
    pub(crate) async fn next(&mut self) -> Result<Option<(String, u64)>, ArchiveError> {
        loop {
            let bytes = if self.objects.folder.is_some() { FOLDER_BYTES } else { 0 };
            let found = limited(bytes, self.found.try_next()).await;
            let found = found.map_err(|error| self.objects.failed("listing", &self.folder, &error))?;
            let Some(found) = found else { return Ok(None) };
            if let Some(name) = found.location.as_ref().strip_prefix(&self.prefix) {
                return Ok(Some((name.to_owned(), found.size)));
            }
        }
    }

    /// The next object that is named by a position. Others are not ours.
    pub(crate) async fn next_stored(&mut self) -> Result<Option<Stored>, ArchiveError> {
        while let Some((name, bytes)) = self.next().await? {
            if let Some(stored) = Stored::of_name(&name, bytes) {
                return Ok(Some(stored));
            }
        }
        Ok(None)
    }
}

/// Gives work up that takes longer than the way of so many bytes may.
pub(crate) async fn limited<T>(
    bytes: u64,
    work: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    let longest = PATIENCE + Duration::from_secs(bytes / LEAST_RATE);
    tokio::time::timeout(longest, work).await.unwrap_or_else(|_| {
        let source = format!("there was no answer for {} seconds", longest.as_secs()).into();
        Err(object_store::Error::Generic { store: "archive", source })
    })
}

/// The reason of an error in one line, with the cause at its root, which is mostly the one to act on.
fn reason_of(error: &object_store::Error) -> String {
    // In others the store's own words are only a part of the message.
    let mut reason = if let object_store::Error::Generic { source, .. } = error {
        source.to_string()
    } else {
        error.to_string()
    };
    let mut cause: &dyn Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let cause = cause.to_string();
    if !reason.contains(&cause) {
        reason = format!("{reason}: {cause}");
    }
    reason.replace(['\r', '\n'], " ")
}
