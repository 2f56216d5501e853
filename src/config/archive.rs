//! The archive of continuous backups: where it is, how often it grows, and with which key it is sealed.

use std::path::PathBuf;
use std::time::Duration;

use kvorum_archive::{Key, Target};

use super::{ConfigError, Options, UNSET, named};

const DAY_SECONDS: u64 = 24 * 3_600;

/// How the cluster is archived.
#[derive(Debug, Clone)]
pub struct ArchiveConfig {
    /// The bucket or folder, which all nodes reach.
    pub target: String,
    /// The time between two segments of the log.
    pub interval: Duration,
    /// Every moment within this time can be restored.
    pub keep: Duration,
    /// The time from one test restore to the next: a day, but where a test has no time for that. No option.
    pub check_interval: Duration,
    /// The file with the key, if all of it is to be sealed.
    pub key_file: Option<PathBuf>,
    /// The key in it.
    pub key: Option<Key>,
}

impl ArchiveConfig {
    /// The archive that the options ask for, if they do. Reads the key, and nothing of the target.
    pub(super) fn from_options(options: &Options) -> Result<Option<Self>, ConfigError> {
        let seconds = named!(options.archive_interval_seconds).within(1..=3_600)?;
        let days = named!(options.archive_retention_days).within(1..=36_500)?;
        let Some(target) = &options.archive_url else {
            return match &options.archive_key_file {
                Some(path) => {
                    let bound = "archive_url is not set, so there is nothing to seal; set it too";
                    Err(ConfigError::value("archive_key_file", path.display(), bound))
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
            interval: Duration::from_secs(seconds),
            keep: Duration::from_secs(days * DAY_SECONDS),
            check_interval: Duration::from_secs(DAY_SECONDS),
            key: key_file.as_ref().map(read).transpose()?,
            key_file,
        }))
    }

    /// Returns the target without credentials, for logs and responses.
    pub(crate) fn redacted_target(&self) -> String {
        Target::redact(&self.target)
    }

    /// Returns the archive's part of [`Config::shared_settings`](super::Config::shared_settings).
    pub(super) fn shared_settings(&self) -> [(&'static str, String); 4] {
        let target = Target::normalize(&self.target).unwrap_or_else(|_| self.target.clone());
        let key = self.key.as_ref().map(|key| format!("key with fingerprint {}", key.fingerprint()));
        [
            ("archive_url", Target::redact(&target)),
            ("archive_key_file", key.unwrap_or_else(|| UNSET.to_owned())),
            ("archive_retention_days", (self.keep.as_secs() / DAY_SECONDS).to_string()),
            ("archive_interval_seconds", self.interval.as_secs().to_string()),
        ]
    }
}

/// Refuses what can be neither a bucket nor a folder. Whether it can be written is found out later.
fn check_target(target: &str) -> Result<(), ConfigError> {
    let is_right = match target.split_once("://") {
        Some(("s3", place)) => !place.is_empty() && !place.starts_with('/'),
        Some(("file", path)) => path.starts_with('/'),
        Some(_) => false,
        None => !target.trim().is_empty(),
    };
    let bound =
        "must be a bucket, as in s3://backups/kv, or a folder that all nodes share, as in /mnt/backups";
    if is_right {
        Ok(())
    } else {
        Err(ConfigError::value("archive_url", format!("{:?}", Target::redact(target)), bound))
    }
}

/// The file stands for the key that was read from it.
impl PartialEq for ArchiveConfig {
    fn eq(&self, other: &Self) -> bool {
        let Self { target, interval, keep, check_interval, key_file, key: _ } = self;
        (target, key_file) == (&other.target, &other.key_file)
            && (interval, keep, check_interval) == (&other.interval, &other.keep, &other.check_interval)
    }
}

impl Eq for ArchiveConfig {}
