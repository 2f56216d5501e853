//! Positions in a cluster's history, and the object names derived from them.

use kvorum_api::ArchivePoint;
use serde::{Deserialize, Serialize};

/// Number of hexadecimal digits of a checksum that go into an object name.
const CHECKSUM_PREFIX_DIGITS: usize = 16;

/// A point between two log entries, and the state at that point. Within a cluster, positions are ordered like
/// the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The index of the next log entry.
    pub index: u64,
    /// The revision of the state.
    pub revision: i64,
    /// When the state was reached, in Unix milliseconds.
    pub time_ms: u64,
}

impl From<Position> for ArchivePoint {
    fn from(Position { revision, time_ms, .. }: Position) -> Self {
        Self { revision, time_ms }
    }
}

/// A revision, and a time by which it had been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Mark {
    /// The time, in Unix milliseconds.
    pub time_ms: u64,
    /// The revision.
    pub revision: i64,
}

/// A state of the cluster's keys, users and roles, and the time during which a node saw it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// A time by which the state had been reached, in Unix milliseconds.
    pub time_ms: u64,
    /// Its revision.
    pub revision: i64,
    /// The version of its users and roles, whose changes take no revision.
    pub auth_version: u64,
    /// The state has every change that was committed before this time, in Unix milliseconds; 0 if none is known. It is
    /// after `time_ms` if the cluster stayed quiet, and long before if the node lagged.
    pub current_ms: u64,
}

impl Sample {
    /// Returns its revision and time.
    pub fn mark(&self) -> Mark {
        Mark { time_ms: self.time_ms, revision: self.revision }
    }
}

impl From<Mark> for Sample {
    /// Converts what the earlier layout of format 1 stores instead of a sample. That layout has no times for users and
    /// roles, and does not say whether its writer lagged, so the state counts as current only when it was seen.
    fn from(Mark { time_ms, revision }: Mark) -> Self {
        Self { time_ms, revision, auth_version: 0, current_ms: time_ms }
    }
}

/// A base or segment, as described by a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredObject {
    /// Its start position, which is also its name.
    pub begin: Position,
    /// Its stored size in bytes.
    pub bytes: u64,
    /// A segment's link in its chain; `None` for a base.
    pub(crate) link: Option<Link>,
}

/// A segment's link in a chain. The checksum prefixes identify segments uniquely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    /// The index after its last log entry.
    pub(crate) end: u64,
    /// The checksum prefix of the previous segment, or zero if there is none.
    pub(crate) previous: u64,
    /// Its own checksum prefix.
    pub(crate) own: u64,
}

impl Link {
    /// Returns the link of a segment with this end and these checksums.
    pub(crate) fn new(end: &Position, previous: &str, own: &str) -> Self {
        Self { end: end.index, previous: checksum_prefix(previous), own: checksum_prefix(own) }
    }
}

/// Returns the first 64 bits of a hexadecimal checksum, or zero if it is empty.
pub(crate) fn checksum_prefix(checksum: &str) -> u64 {
    checksum
        .get(..CHECKSUM_PREFIX_DIGITS)
        .and_then(|digits| u64::from_str_radix(digits, 16).ok())
        .unwrap_or_default()
}

impl StoredObject {
    /// Describes a base backup.
    pub fn base(begin: Position, bytes: u64) -> Self {
        Self { begin, bytes, link: None }
    }

    /// Returns the object's name within its directory.
    pub(crate) fn name(&self) -> String {
        let position = self.begin.name();
        match self.link {
            Some(Link { end, previous, own }) => format!("{position}-{end:020}-{previous:016x}-{own:016x}"),
            None => position,
        }
    }

    /// Parses an object name. Returns `None` if it does not start with a position.
    pub(crate) fn from_name(name: &str, bytes: u64) -> Option<Self> {
        if let Some(begin) = Position::from_name(name) {
            return Some(Self { begin, bytes, link: None });
        }
        let mut parts = name.rsplitn(4, '-');
        let mut number = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        let own = number(16)?;
        let previous = number(16)?;
        let end = number(10)?;
        let begin = Position::from_name(parts.next()?)?;
        let stored = Self { begin, bytes, link: Some(Link { end, previous, own }) };
        // Reject non-canonical spellings of the numbers.
        (stored.name() == name).then_some(stored)
    }
}

impl Position {
    /// Returns its revision and time.
    pub fn mark(&self) -> Mark {
        Mark { time_ms: self.time_ms, revision: self.revision }
    }

    /// Returns the name of an object that starts here. Names sort like positions.
    pub(crate) fn name(&self) -> String {
        let Self { index, revision, time_ms } = self;
        format!("{index:020}-{revision:019}-{time_ms:013}")
    }

    /// Parses an object name. Returns `None` if it is not a position.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let mut numbers = name.split('-');
        let position = Self {
            index: numbers.next()?.parse().ok()?,
            revision: numbers.next()?.parse().ok()?,
            time_ms: numbers.next()?.parse().ok()?,
        };
        // Reject non-canonical spellings of the numbers.
        (position.name() == name).then_some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_like_positions_and_round_trip() {
        let at = |index, revision, time_ms| Position { index, revision, time_ms };
        let positions =
            [at(0, 1, 0), at(9, 3, 7), at(10, 2, 1_700_000_000_000), at(10, 3, 5), at(u64::MAX, i64::MAX, 9)];
        let names: Vec<_> = positions.iter().map(Position::name).collect();
        assert!(names.is_sorted());
        assert_eq!(names[2], "00000000000000000010-0000000000000000002-1700000000000");
        assert!(names.iter().zip(positions).all(|(name, at)| Position::from_name(name) == Some(at)));
    }

    #[test]
    fn segment_name_includes_end_and_checksums() {
        let begin = Position { index: 7, revision: 7, time_ms: 7 };
        let link = Link::new(&Position { index: 9, ..begin }, "", "00000000000000abcdef");
        assert_eq!(link, Link { end: 9, previous: 0, own: 0xab });
        let stored = StoredObject { begin, bytes: 9, link: Some(link) };
        let rest = "00000000000000000009-0000000000000000-00000000000000ab";
        assert_eq!(stored.name(), format!("{}-{rest}", begin.name()));
        assert_eq!(StoredObject::from_name(&stored.name(), 9), Some(stored));
        assert_eq!(StoredObject::from_name(&begin.name(), 9), Some(StoredObject::base(begin, 9)));
        for other in [&format!("{}-ab", begin.name()), &stored.name().replace("ab", "AB"), "a-b-c"] {
            assert_eq!(StoredObject::from_name(other, 9), None, "{other}");
        }
    }

    #[test]
    fn malformed_names_are_rejected() {
        let name = Position { index: 7, revision: 7, time_ms: 7 }.name();
        let others = [
            "",
            "-",
            "7-7-7",
            &format!("{name}-1"),
            &format!("{name}#1"),
            &name.replacen('0', "+", 1),
            &name.replacen('0', "", 1),
        ];
        assert!(others.iter().all(|other| Position::from_name(other).is_none()));
    }
}
