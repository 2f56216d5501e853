//! The history that stays when a cluster compacts by itself, as etcd's options of these names say.

use std::fmt;
use std::time::Duration;

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize};

use super::{ConfigError, Options};

const HOUR: Duration = Duration::from_secs(3_600);

/// The history that is kept: what is younger than a time, and the last revisions besides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeptHistory {
    /// The state of each moment within this time can be read.
    pub time: Duration,
    /// So many revisions back can be read, however old they are.
    pub revisions: i64,
}

impl KeptHistory {
    /// The history of a cluster of which nothing else is asked: a small one never loses what anybody
    /// misses, and a busy one gets its disk back.
    pub const MILD: Self = Self { time: Duration::from_secs(24 * 3_600), revisions: 1_000_000 };
    const NONE: Self = Self { time: Duration::ZERO, revisions: 0 };

    /// The history that the options ask for; `None` if nothing is to compact by itself.
    pub(super) fn from_options(options: &Options) -> Result<Option<Self>, ConfigError> {
        let mode = options.auto_compaction_mode;
        let Some(CompactionRetention(given)) = &options.auto_compaction_retention else {
            // By etcd's defaults nothing would be compacted, which is not what a mode is set for.
            let bound = "auto_compaction_retention is not set; set it too, to 0 for no compaction";
            return match mode {
                Some(_) => Err(ConfigError::value("auto_compaction_mode", "set", bound)),
                None => Ok(Some(Self::MILD)),
            };
        };
        let (kept, bound) = match mode.unwrap_or_default() {
            CompactionMode::Periodic => (
                kvorum_units::duration(given, HOUR).ok().map(|time| Self { time, ..Self::NONE }),
                "must be a time such as 8h or 30m, a number of hours, or 0 for no compaction",
            ),
            CompactionMode::Revision => (
                number(given).map(|revisions| Self { revisions, ..Self::NONE }),
                "must be a number of revisions, as auto_compaction_mode is revision, or 0 for no compaction",
            ),
        };
        let refused = || ConfigError::value("auto_compaction_retention", format!("{given:?}"), bound);
        Ok(Some(kept.ok_or_else(refused)?).filter(|kept| *kept != Self::NONE))
    }
}

/// How the retention is meant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CompactionMode {
    /// As the time for which history is kept.
    #[default]
    Periodic,
    /// As the number of revisions that are kept.
    Revision,
}

/// The retention as it was written; the mode says how it is read.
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
