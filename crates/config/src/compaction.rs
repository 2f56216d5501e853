//! Auto-compaction settings, with the same options as etcd.

use std::fmt;
use std::time::Duration;

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize};

use super::named_value::HOUR;
use super::{ConfigError, Options};

/// History retained by auto-compaction: everything newer than `time`, and at least the last `revisions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryRetention {
    /// Any state within this period stays readable.
    pub time: Duration,
    /// This many revisions stay readable, regardless of age.
    pub revisions: i64,
}

impl HistoryRetention {
    /// The default retention: a small cluster never loses useful history, and a busy one still reclaims disk
    /// space. Unlike a configured one, it gives up its `revisions` when space runs short.
    pub const DEFAULT: Self = Self { time: Duration::from_secs(24 * 3_600), revisions: 1_000_000 };
    const NONE: Self = Self { time: Duration::ZERO, revisions: 0 };

    /// Returns the configured retention, or `None` if auto-compaction is disabled.
    pub(super) fn from_options(options: &Options) -> Result<Option<Self>, ConfigError> {
        let mode = options.auto_compaction_mode;
        let Some(CompactionRetention(given)) = &options.auto_compaction_retention else {
            // With etcd's default retention nothing would be compacted, which cannot be why a mode was set.
            let requirement = "auto_compaction_retention is not set; set it too, to 0 for no compaction";
            return match mode {
                Some(_) => Err(ConfigError::value("auto_compaction_mode", "set", requirement)),
                None => Ok(Some(Self::DEFAULT)),
            };
        };
        let mode = mode.unwrap_or_default();
        if mode == CompactionMode::Periodic {
            kvorum_units::reject_ambiguous_unit(given)
                .map_err(|error| ConfigError::value("auto_compaction_retention", "invalid", error))?;
        }

        let (retention, requirement) = match mode {
            CompactionMode::Periodic => (
                kvorum_units::duration(given, HOUR).ok().map(|time| Self { time, ..Self::NONE }),
                "must be a time such as 8h or 30m, a number of hours, or 0 for no compaction",
            ),
            CompactionMode::Revision => (
                number(given).map(|revisions| Self { revisions, ..Self::NONE }),
                "must be a number of revisions, since auto_compaction_mode is revision, or 0 for no compaction",
            ),
        };
        let invalid = || ConfigError::value("auto_compaction_retention", format!("{given:?}"), requirement);
        Ok(Some(retention.ok_or_else(invalid)?).filter(|retention| *retention != Self::NONE))
    }
}

/// How the retention is interpreted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CompactionMode {
    /// Retention is a duration.
    #[default]
    Periodic,
    /// Retention is a number of revisions.
    Revision,
}

/// The unparsed retention; its meaning depends on the mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, derive_more::From)]
#[serde(transparent)]
pub struct CompactionRetention(String);

impl<'de> Deserialize<'de> for CompactionRetention {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NumberOrText;

        impl Visitor<'_> for NumberOrText {
            type Value = CompactionRetention;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a time such as \"8h\", or a number")
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<CompactionRetention, E> {
                Ok(CompactionRetention(number.to_string()))
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<CompactionRetention, E> {
                Ok(CompactionRetention(text.to_owned()))
            }
        }

        deserializer.deserialize_any(NumberOrText)
    }
}

fn number(text: &str) -> Option<i64> {
    text.parse::<i64>().ok().filter(|number| *number >= 0)
}
