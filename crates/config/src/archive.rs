//! Settings for continuous archiving: target, interval, retention and encryption key.

use std::path::PathBuf;
use std::time::Duration;

use kvorum_archive::{ArchiveError, Key, Target};

use super::named_value::{DAY, HOUR, SECOND};
use super::{ConfigError, Options, TimeSpan, UNSET, named};

/// Settings for continuous archiving.
#[derive(Debug, Clone)]
pub struct ArchiveConfig {
    /// The bucket or directory, which all nodes must be able to reach.
    pub target: String,
    /// Interval between log segments.
    pub interval: Duration,
    /// Retention: any point within this period can be restored.
    pub retention: Duration,
    /// Interval between test restores: a day, except in tests. Not an option.
    pub check_interval: Duration,
    /// Path of the encryption key, if the archive is encrypted.
    pub key_file: Option<PathBuf>,
    /// The key read from that file.
    pub key: Option<Key>,
}

impl ArchiveConfig {
    /// Returns the archive settings, or `None` if archiving is off. Reads the key file, but does not access
    /// the target.
    pub(super) fn from_options(options: &Options) -> Result<Option<Self>, ConfigError> {
        let interval = named!(options.archive_interval).duration(SECOND..=HOUR)?;
        let retention = named!(options.archive_retention).duration(DAY..=36_500 * DAY)?;

        let Some(target) = &options.archive_url else {
            return match &options.archive_key_file {
                Some(path) => {
                    let requirement = "archive_url is not set, so there is nothing to encrypt; set it too";
                    Err(ConfigError::value("archive_key_file", path.display(), requirement))
                }
                None => Ok(None),
            };
        };
        check_target(target)?;

        let key_file = options.archive_key_file.clone();
        let read = |path: &PathBuf| {
            let key = Key::read(path);
            key.map_err(|error| ConfigError::value("archive_key_file", path.display(), error.to_string()))
        };
        Ok(Some(Self {
            target: target.clone(),
            interval,
            retention,
            check_interval: DAY,
            key: key_file.as_ref().map(read).transpose()?,
            key_file,
        }))
    }

    /// Returns the target without credentials, for logs and responses.
    pub fn redacted_target(&self) -> String {
        Target::redact(&self.target)
    }

    /// Returns the target without credentials, in the spelling that is the same on every node.
    pub fn normalized_target(&self) -> String {
        Target::redact(&Target::normalize(&self.target).unwrap_or_else(|_| self.target.clone()))
    }

    /// Returns the archive's part of [`Config::shared_settings`](super::Config::shared_settings).
    pub(super) fn shared_settings(&self) -> [(&'static str, String); 4] {
        let key = self.key.as_ref().map(|key| format!("key with fingerprint {}", key.fingerprint()));
        [
            ("archive_url", self.normalized_target()),
            ("archive_key_file", key.unwrap_or_else(|| UNSET.to_owned())),
            ("archive_retention", TimeSpan(self.retention).to_string()),
            ("archive_interval", TimeSpan(self.interval).to_string()),
        ]
    }
}

/// Rejects a target that is neither a bucket nor a directory. Write access is checked later.
fn check_target(target: &str) -> Result<(), ConfigError> {
    let Err(ArchiveError::Location { location, reason }) = Target::normalize(target) else { return Ok(()) };

    // With credentials in a bucket's URL, the node serves, and its archiver reports them.
    let has_credentials = location != target;
    if has_credentials && target.starts_with("s3://") {
        return Ok(());
    }

    let requirement = format!(
        "must be a bucket, as in s3://backups/kv, or a directory that all nodes share, as in /mnt/backups: {reason}"
    );
    Err(ConfigError::value("archive_url", format!("{location:?}"), requirement))
}

/// Compares the key by the path of its file.
impl PartialEq for ArchiveConfig {
    fn eq(&self, other: &Self) -> bool {
        let Self { target, interval, retention, check_interval, key_file, key: _ } = self;
        (target, key_file) == (&other.target, &other.key_file)
            && (interval, retention, check_interval)
                == (&other.interval, &other.retention, &other.check_interval)
    }
}

impl Eq for ArchiveConfig {}
