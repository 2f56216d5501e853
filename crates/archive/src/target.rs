//! Targets: folders and buckets in which archives of clusters lie.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use object_store::aws::AmazonS3Builder;
use object_store::path::Path as ObjectPath;
use reqwest::Url;
use ring::rand::{SystemRandom, generate};

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::key::Key;
use crate::object_io::Objects;
use crate::segment::hex;
use crate::{directory, s3};

/// The digits of a cluster's id.
const ID_DIGITS: usize = 16;
/// The digits by which archives of clusters with one id are told from each other.
const LINE_DIGITS: usize = 8;

/// A folder or bucket with archives of clusters; clones share it.
#[derive(Clone, Debug)]
pub struct Target {
    objects: Arc<Objects>,
}

/// The bucket or folder that a text names.
enum Location<'a> {
    /// A bucket, and the folder in it.
    Bucket(&'a str, ObjectPath),
    Folder(PathBuf),
}

impl Target {
    /// Whether a text names a bucket, or a folder that exists, and so no file.
    pub fn is_target(text: &str) -> bool {
        match Location::parse(text) {
            Ok(Location::Bucket(..)) => true,
            Ok(Location::Folder(path)) => path.is_dir(),
            Err(_) => false,
        }
    }

    /// Returns the canonical spelling of a location: `s3://BUCKET/PREFIX`, or an absolute path. It does not
    /// access the location, so symbolic links stay unresolved.
    ///
    /// # Errors
    /// `Location` when the text names neither a bucket nor a directory.
    pub fn normalize(location: &str) -> Result<String, ArchiveError> {
        let refused = |reason| ArchiveError::Location { location: Self::redact(location), reason };
        match Location::parse(location).map_err(refused)? {
            Location::Bucket(bucket, prefix) => {
                Ok(format!("s3://{bucket}/{prefix}").trim_end_matches('/').to_owned())
            }
            Location::Folder(path) => {
                let path = std::path::absolute(path).map_err(|error| refused(error.to_string()))?;
                Ok(path.components().collect::<PathBuf>().to_string_lossy().into_owned())
            }
        }
    }

    /// Replaces the user information and the query of a URL with `***`. Other tools take credentials there,
    /// so operators may write them, and they must not reach logs or clients.
    pub fn redact(location: &str) -> String {
        let Some((scheme, rest)) = location.split_once("://") else { return location.to_owned() };
        let (rest, query) = rest.split_once('?').map_or((rest, ""), |(rest, _)| (rest, "?***"));
        // A secret key may contain slashes, so the user information can extend beyond the first one.
        let has_user = rest.split('/').next().is_some_and(|host| host.contains([':', '@']));
        match rest.rsplit_once('@') {
            Some((_, place)) if has_user => format!("{scheme}://***@{place}{query}"),
            None if has_user && !query.is_empty() => format!("{scheme}://***"),
            Some(_) | None => format!("{scheme}://{rest}{query}"),
        }
    }

    /// Opens `s3://BUCKET/PREFIX` or a folder, as a path or `file:///PATH`. A folder that is missing is made,
    /// for its owner alone. A bucket is not asked for anything yet.
    ///
    /// Region, endpoint and credentials of a bucket come from the usual variables `AWS_…`, or from the role
    /// of the machine. With a key, all that is written is sealed, and nothing else is read, unless
    /// [`Key::unencrypted_until`] says so.
    ///
    /// # Errors
    /// `Location` when the text names neither, or the place can't be used.
    pub fn open(location: &str, key: Option<Key>) -> Result<Self, ArchiveError> {
        let shown = Self::redact(location);
        let refused = |reason| ArchiveError::Location { location: shown.clone(), reason };
        let objects = match Location::parse(location).map_err(refused)? {
            Location::Bucket(bucket, prefix) => {
                let store = s3::open(AmazonS3Builder::from_env(), bucket).map_err(refused)?;
                Objects::new(Box::new(store), prefix, &shown, None, key)
            }
            Location::Folder(path) => {
                let (store, path) = directory::open(&path).map_err(refused)?;
                Objects::new(Box::new(store), ObjectPath::default(), &shown, Some(path), key)
            }
        };
        Ok(Self::new(objects))
    }

    pub(crate) fn new(objects: Objects) -> Self {
        Self { objects: Arc::new(objects) }
    }

    /// The text by which it was opened, [redacted](Self::redact).
    pub fn location(&self) -> &str {
        self.objects.location()
    }

    /// Returns the directory with symbolic links resolved; `None` for a bucket.
    pub fn directory(&self) -> Option<&Path> {
        self.objects.directory()
    }

    /// Writes an object, reads it and a part of it, and removes it.
    ///
    /// # Errors
    /// The first thing that can't be done. The object is removed all the same.
    pub async fn probe(&self) -> Result<(), ArchiveError> {
        let chosen = generate::<[u8; 16]>(&SystemRandom::new());
        let chosen = chosen.expect("the system has random numbers").expose();
        let name = format!("probe-{}", hex(&chosen));
        // If not even this works, there is nothing to remove.
        self.objects.replace(&name, self.objects.sealed(&name, chosen.to_vec())).await?;
        let tried = self.try_object(&name, &chosen).await;
        let removed = self.objects.remove(&[(name, 0)]).await;
        tried.and(removed.map(drop))
    }

    async fn try_object(&self, name: &str, content: &[u8]) -> Result<(), ArchiveError> {
        let stored = self.objects.read(name, 1 << 10).await?;
        if self.objects.opened(name, &stored, true)? != content {
            return Err(self.objects.refused("reading", name, "it gives something else back".to_owned()));
        }
        // Copies of the state are read in parts.
        let part = self.objects.read_part(name, 1..stored.len() as u64, None).await?;
        if Some(&part[..]) != stored.get(1..) {
            return Err(self.objects.refused("reading a part of", name, "it is another one".to_owned()));
        }
        Ok(())
    }

    /// The clusters that have an archive here, by its name, in order: see [`Archive::cluster_id`].
    ///
    /// # Errors
    /// When the target can't be read.
    pub async fn clusters(&self) -> Result<Vec<String>, ArchiveError> {
        let mut clusters = self.objects.folders().await?;
        clusters.retain(|name| is_archive(name));
        Ok(clusters)
    }

    /// The archive of this name, which may be empty; mostly the id of a cluster.
    pub fn archive(&self, cluster_id: &str) -> Archive {
        Archive::new(Arc::clone(&self.objects), cluster_id)
    }
}

/// Whether a folder with this name is the archive of a cluster: the name is its id, and has other digits
/// behind a dash if it is not the first one with that id.
pub(crate) fn is_archive(name: &str) -> bool {
    let is_number = |text: &str, digits| {
        let is_digit = |digit: u8| digit.is_ascii_digit() || (b'a'..=b'f').contains(&digit);
        text.len() == digits && text.bytes().all(is_digit)
    };
    let (id, line) = name.split_once('-').map_or((name, None), |(id, line)| (id, Some(line)));
    is_number(id, ID_DIGITS) && line.is_none_or(|line| is_number(line, LINE_DIGITS))
}

/// The id of the cluster whose archive has this name.
pub(crate) fn cluster_of(name: &str) -> &str {
    name.split_once('-').map_or(name, |(id, _)| id)
}

impl<'a> Location<'a> {
    /// # Errors
    /// Why the text names none, and what to write.
    fn parse(text: &'a str) -> Result<Self, String> {
        if let Some(place) = text.strip_prefix("s3://") {
            let (bucket, prefix) = place.split_once('/').unwrap_or((place, ""));
            if bucket.contains([':', '@']) {
                return Err(
                    "write s3://BUCKET/PREFIX; credentials and the endpoint belong in the AWS_ variables"
                        .to_owned(),
                );
            }
            // The library's error quotes the prefix, which may hold credentials.
            let invalid = "the prefix has an empty segment, `.`, `..` or a control character";
            let prefix = ObjectPath::parse(prefix).map_err(|_| invalid.to_owned())?;
            return Ok(Self::Bucket(bucket, prefix));
        }
        if text.starts_with("file:") {
            let url = Url::parse(text).ok().filter(|_| text.starts_with("file:///"));
            let path = url.and_then(|url| url.to_file_path().ok());
            return path
                .map(Self::Folder)
                .ok_or_else(|| "write the full path, as in file:///PATH".to_owned());
        }
        if text.trim().is_empty() || text.contains("://") {
            return Err("name a folder, or a bucket as s3://BUCKET/PREFIX".to_owned());
        }
        Ok(Self::Folder(Path::new(text).to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_in_location_are_redacted() {
        for (location, shown) in [
            ("s3://id:hunter2@b/p", "s3://***@b/p"),
            ("s3://id:x/hunter2@b", "s3://***@b"),
            ("s3://id:hunter2?x@b", "s3://***"),
            ("s3://b/p?secret-access-key=x//hunter2", "s3://b/p?***"),
            ("https://id:hunter2@host/b", "https://***@host/b"),
        ] {
            assert_eq!(Target::redact(location), shown);
            let error = Target::open(location, None).unwrap_err().to_string();
            assert!(error.contains(shown) && !error.contains("hunter2"), "{error}");
        }
        for plain in ["s3://b/team@prod", "/mnt/a@b?c", "file:///mnt/a@b"] {
            assert_eq!(Target::redact(plain), plain);
        }
    }
}
