//! The backup options of `setup`, which it writes to the configuration of every node.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kvorum_archive::{Key, Target};
use kvorum_units::{explicit_duration, format_duration};
use serde_json::json;

use super::config_text::Settings;
use super::inherit::Inherited;
use crate::failure::Failure;

/// File name of the encryption key in each node's directory and in `admin`.
const KEY_FILE: &str = "backup.key";
const KEY_OPTION: &str = "archive_key_file";
/// The values that a node accepts for `archive_interval` and `archive_retention`.
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_hours(1);
const RETENTIONS: RangeInclusive<Duration> = Duration::from_hours(24)..=Duration::from_hours(36_500 * 24);

/// The continuous backup options of `kvorum serve`.
#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    /// Back up continuously to this bucket (`s3://BUCKET/PREFIX`), or to a directory shared by all nodes
    #[arg(long = "archive-url", value_name = "TARGET")]
    url: Option<String>,
    /// Interval between writes to the archive (default 5s)
    #[arg(long = "archive-interval", value_name = "DURATION", value_parser = duration_within(INTERVALS))]
    interval: Option<Duration>,
    /// Point-in-time recovery window (default 14d)
    #[arg(long = "archive-retention", value_name = "DURATION", value_parser = duration_within(RETENTIONS))]
    retention: Option<Duration>,
    /// Encrypt the archive with the key in this file (`openssl rand -hex 32`), which is copied to each node
    #[arg(long = "archive-key-file", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl BackupArgs {
    /// Applies the given options on top of the `inherited` ones, and returns whether any was given.
    ///
    /// # Errors
    /// A usage [`Failure`] if the resulting options are invalid, or would overwrite a different key in one of
    /// `dirs`.
    pub(super) fn apply(&self, inherited: &mut Inherited, dirs: &[PathBuf]) -> Result<bool, Failure> {
        let url = self.url.as_deref().map(target).transpose()?;
        let given = [
            ("archive_url", url.map(|target| json!(target))),
            ("archive_interval", self.interval.map(|interval| json!(format_duration(interval)))),
            ("archive_retention", self.retention.map(|retention| json!(format_duration(retention)))),
            (KEY_OPTION, self.key_file.as_ref().map(|_| json!(KEY_FILE))),
        ];
        let given = given.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_string())));
        let given: Settings = given.collect();
        if given.is_empty() {
            return Ok(false);
        }

        inherited.settings.extend(given);
        if !inherited.settings.contains_key("archive_url") {
            return Err(Failure::usage("the backup options need a target").hint("add --archive-url TARGET"));
        }
        if let Some(path) = &self.key_file {
            inherited.files.insert(KEY_OPTION.to_owned(), (KEY_FILE.into(), read_key(path, dirs)?));
        }
        Ok(true)
    }
}

/// Returns whether `name` is a backup option or their table.
pub(super) fn is_backup_option(name: &str) -> bool {
    name == "archive" || name.starts_with("archive_")
}

/// Returns a parser for a duration that has a unit and is within `bounds`.
fn duration_within(bounds: RangeInclusive<Duration>) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |text| match explicit_duration(text)? {
        duration if bounds.contains(&duration) => Ok(duration),
        _ => Err(format!(
            "must be from {} to {}",
            format_duration(*bounds.start()),
            format_duration(*bounds.end())
        )),
    }
}

fn target(text: &str) -> Result<String, Failure> {
    let redacted = Target::redact(text);
    if redacted != text {
        let message = format!("--archive-url is {redacted}, and must have neither credentials nor a query");
        return Err(Failure::usage(message).hint("give the nodes credentials through the AWS_ variables"));
    }
    Target::normalize(text).map_err(|error| Failure::usage(format!("--archive-url: {error}")))
}

/// Reads and validates a key. A different key in `dirs` may be the only one that decrypts the archive.
fn read_key(path: &Path, dirs: &[PathBuf]) -> Result<String, Failure> {
    let key = Key::read(path).map_err(|error| Failure::usage(error.to_string()))?;
    let differs = |old: &PathBuf| Key::read(old).is_ok_and(|old| old.fingerprint() != key.fingerprint());
    if let Some(old) = dirs.iter().map(|dir| dir.join(KEY_FILE)).find(differs) {
        let message = format!("{} holds a different key, which existing backups need", old.display());
        let hint =
            "to change the key, move each backup.key to a safe place, and specify a new --archive-url too";
        return Err(Failure::usage(message).hint(hint));
    }
    kvorum_text_file::read(path).map_err(|error| crate::cert::io_failure("read", path, &error))
}
