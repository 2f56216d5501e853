//! Targets: the directories and buckets that hold archives.

use std::path::Path;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use object_store::path::Path as ObjectPath;
use ring::rand::{SystemRandom, generate};

use crate::archive::Archive;
use crate::error::ArchiveError;
use crate::key::Key;
use crate::location::{Location, redact_credentials};
use crate::object_io::Objects;
use crate::{directory, s3};

/// Number of hexadecimal digits in a cluster ID.
const ID_DIGITS: usize = 16;
/// Number of hexadecimal digits in the suffix that distinguishes timelines with the same cluster ID.
const TIMELINE_DIGITS: usize = 8;

/// A cloneable handle to a directory or bucket that holds archives.
#[derive(Clone, Debug)]
pub struct Target {
    objects: Arc<Objects>,
}

impl Target {
    /// Returns whether `text` names a bucket or an existing directory, rather than a file. For a mistyped
    /// or inaccessible one, [`Self::open`] then says what is wrong.
    pub fn is_target(text: &str) -> bool {
        match Location::parse(text) {
            Ok(Location::Bucket(..)) => true,
            Ok(Location::Directory(path)) => directory::may_exist(&path),
            Err(_) => text.starts_with("s3:") || Path::new(text).is_dir(),
        }
    }

    /// Returns the canonical spelling of a location: `s3://BUCKET/PREFIX`, or an absolute path, which is a
    /// `file:` URL if it would look mistyped. It does not access the location, so symbolic links stay unresolved.
    ///
    /// # Errors
    /// [`ArchiveError::Location`] if it names neither a bucket nor a directory, or looks like a mistyped one.
    pub fn normalize(location: &str) -> Result<String, ArchiveError> {
        let invalid_location = |reason| ArchiveError::Location { location: Self::redact(location), reason };
        Location::parse(location).and_then(Location::into_canonical).map_err(invalid_location)
    }

    /// Replaces the user information and the query of a URL with `***`. Other tools take credentials there,
    /// so operators may write them, and they must not reach logs or clients.
    pub fn redact(location: &str) -> String {
        redact_credentials(location)
    }

    /// Opens `s3://BUCKET/PREFIX`, or a directory given as a path or `file:///PATH`. A missing directory is
    /// created with mode 0700. No request is sent to a bucket yet.
    ///
    /// A bucket's region, endpoint and credentials come from the usual `AWS_*` variables or the instance
    /// role. With a key, everything written is encrypted, and unencrypted objects are rejected unless
    /// [`Key::unencrypted_until`] allows them.
    ///
    /// # Errors
    /// [`ArchiveError::Location`] if the location is invalid or unusable.
    pub fn open(location: &str, key: Option<Key>) -> Result<Self, ArchiveError> {
        let redacted = Self::redact(location);
        let invalid_location = |reason| ArchiveError::Location { location: redacted.clone(), reason };
        let objects = match Location::parse(location).map_err(invalid_location)? {
            Location::Bucket(bucket, prefix) => {
                let settings = s3::Settings::from_variables(std::env::vars_os()).map_err(invalid_location)?;
                let bucket = s3::Bucket::open(settings, bucket).map_err(invalid_location)?;
                Objects::in_bucket(bucket, prefix, &redacted, key)
            }
            Location::Directory(path) => {
                let (store, path) = directory::open(&path).map_err(invalid_location)?;
                Objects::new(Box::new(store), ObjectPath::default(), &redacted, Some(path), key)
            }
        };
        Ok(Self::new(objects))
    }

    pub(crate) fn new(objects: Objects) -> Self {
        Self { objects: Arc::new(objects) }
    }

    /// Returns the location that it was opened with, [redacted](Self::redact).
    pub fn location(&self) -> &str {
        self.objects.location()
    }

    /// Returns the directory with symbolic links resolved; `None` for a bucket.
    pub fn directory(&self) -> Option<&Path> {
        self.objects.directory()
    }

    /// Checks that the target works: writes an object, reads all and part of it, and deletes it.
    ///
    /// # Errors
    /// The [`ArchiveError`] of the first step that fails. The object is deleted regardless.
    pub async fn probe(&self) -> Result<(), ArchiveError> {
        let content = generate::<[u8; 16]>(&SystemRandom::new());
        let content = content.expect("the OS random number generator works").expose();
        let name = format!("probe-{}", HEXLOWER.encode(&content));
        // If the write fails, there is nothing to delete.
        self.objects.replace(&name, self.objects.encrypt(&name, content.to_vec())).await?;
        let checked = self.check_object(&name, &content).await;
        let removed = self.objects.remove(&[(name, 0)]).await;
        checked.and(removed.map(drop))
    }

    async fn check_object(&self, name: &str, content: &[u8]) -> Result<(), ArchiveError> {
        let stored = self.objects.read(name, 1 << 10).await?;
        if self.objects.decrypt(name, &stored, true)? != content {
            return Err(self.objects.operation_error(
                "reading",
                name,
                "the data read differs from the data written".to_owned(),
            ));
        }
        // Base backups are read with range requests.
        let part = self.objects.read_range(name, 1..stored.len() as u64, None).await?;
        if Some(&part[..]) != stored.get(1..) {
            return Err(self.objects.operation_error(
                "reading a range of",
                name,
                "the wrong range was returned".to_owned(),
            ));
        }
        Ok(())
    }

    /// Lists the names of the archives in this target, in order. See [`Archive::cluster_id`].
    ///
    /// # Errors
    /// [`ArchiveError::Store`] if the target cannot be read.
    pub async fn clusters(&self) -> Result<Vec<String>, ArchiveError> {
        let mut clusters = self.objects.list_dirs().await?;
        clusters.retain(|name| is_archive(name));
        Ok(clusters)
    }

    /// Returns the archive with this name, usually a cluster ID. It may be empty.
    pub fn archive(&self, cluster_id: &str) -> Archive {
        Archive::new(Arc::clone(&self.objects), cluster_id)
    }
}

/// Returns whether `name` is an archive name: a cluster ID, optionally followed by a dash and a timeline
/// suffix.
pub(crate) fn is_archive(name: &str) -> bool {
    let is_number = |text: &str, digits| {
        let is_digit = |digit: u8| digit.is_ascii_digit() || (b'a'..=b'f').contains(&digit);
        text.len() == digits && text.bytes().all(is_digit)
    };
    let (id, timeline) = name.split_once('-').map_or((name, None), |(id, timeline)| (id, Some(timeline)));
    is_number(id, ID_DIGITS) && timeline.is_none_or(|timeline| is_number(timeline, TIMELINE_DIGITS))
}

/// Returns the cluster ID in an archive name.
pub(crate) fn cluster_id_of(name: &str) -> &str {
    name.split_once('-').map_or(name, |(id, _)| id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_location_is_not_taken_for_a_directory() {
        let cases: [(&[&str], &str); 5] = [
            (&["s3:/b/kv", "s3:b", "S3://b", "s3//b", "gs://b", "s3://", "s3://$B/kv"], "s3://BUCKET/PREFIX"),
            (
                &["nas:/export", "me@nas:x", "[::1]:/x", r"\\nas\x", "//nas/x", r"C:\x", "nas.example.com/x"],
                "start it with ./",
            ),
            (
                &["~", "~/backups", "~me/x", "$HOME/x", "${HOME}/x", "$(DIR)", "%h/x", "/mnt/${X}/kv"],
                "not expanded",
            ),
            (&["'/mnt/b'", "\"/mnt/b\"", "\u{feff}/mnt/b", "=/mnt/b"], "remove the quotes"),
            (&[" /mnt/b", "/mnt/b\n", "s3://b/kv "], "white space"),
        ];
        for (locations, remedy) in cases {
            for location in locations {
                let error = Target::normalize(location).unwrap_err().to_string();
                assert!(error.contains(remedy), "{error}");
            }
        }
        for path in
            [".", "..", "backups", "My Files/b", "a/12:00", "/mnt/a:b/~$", "./s3:/b", "./~/b", "../a:b"]
        {
            assert!(Target::normalize(path).unwrap().starts_with('/'), "{path}");
        }
    }

    #[test]
    fn normalized_location_names_the_same_directory() {
        let parent = tempfile::tempdir().unwrap();
        for name in ["a$b", "trailing space ", "plain"] {
            let directory = parent.path().join(name);
            std::fs::create_dir(&directory).unwrap();

            let normalized = Target::normalize(&format!("file://{}/", directory.display())).unwrap();
            assert!(Target::is_target(&normalized), "{normalized}");
            assert_eq!(Target::normalize(&normalized).unwrap(), normalized);
        }
    }

    #[test]
    fn normalized_bucket_keeps_its_last_slash_only_after_white_space() {
        for (location, normalized) in
            [("s3://b/", "s3://b"), ("s3://b/kv/", "s3://b/kv"), ("s3://b/kv /", "s3://b/kv /")]
        {
            assert_eq!(Target::normalize(location).unwrap(), normalized);
        }
    }

    #[test]
    fn credentials_in_location_are_redacted() {
        for (location, redacted) in [
            ("s3://id:hunter2@b/p", "s3://***@b/p"),
            ("s3://id:x/hunter2@b", "s3://***@b"),
            ("s3://id:hunter2?x@b", "s3://***"),
            ("s3://id:x@hunter2?x@b", "s3://***"),
            ("s3://b/p?secret-access-key=x//hunter2", "s3://b/p?***"),
            ("https://id:hunter2@host/b", "https://***@host/b"),
            ("s3:/id:hunter2@b/p", "***@b/p"),
            ("//id:hunter2?x@nas/p", "***"),
            ("s3:/b?secret-access-key=hunter2", "s3:/b?***"),
        ] {
            assert_eq!(Target::redact(location), redacted);
            let error = Target::open(location, None).unwrap_err().to_string();
            assert!(error.contains(redacted) && !error.contains("hunter2"), "{error}");
        }
        for plain in ["s3://b/team@prod", "/mnt/a@b?c", "file:///mnt/a@b"] {
            assert_eq!(Target::redact(plain), plain);
        }
    }
}
