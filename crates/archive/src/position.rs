//! Positions in the history of a cluster, and the names that they give to objects.

use serde::{Deserialize, Serialize};

/// The digits of a sum that are part of a name.
const SUM_DIGITS: usize = 16;

/// A place between two entries of the log, and the state there. Positions of one cluster are ordered as its
/// log is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The index of the next log entry.
    pub index: u64,
    /// The revision of the state.
    pub revision: i64,
    /// When the state was there, in milliseconds of Unix time.
    pub time_ms: u64,
}

/// A revision, and a time at which it had been reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The time, in milliseconds of Unix time.
    pub time_ms: u64,
    /// The revision.
    pub revision: i64,
}

/// An object as a listing tells of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stored {
    /// The position at which it begins, by which it is named.
    pub begin: Position,
    /// Its size in the target.
    pub bytes: u64,
    /// The place of a segment in its chain; `None` for a base.
    pub(crate) link: Option<Link>,
}

/// The place of a segment in a chain. The begins of its sums belong to no other segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    /// The index of the log entry behind its last one.
    pub(crate) end: u64,
    /// The sum of the segment before it; zero if there is none.
    pub(crate) previous: u64,
    /// Its own.
    pub(crate) own: u64,
}

impl Link {
    /// The link of a segment that ends there and has these sums.
    pub(crate) fn new(end: &Position, previous: &str, own: &str) -> Self {
        Self { end: end.index, previous: begin_of_sum(previous), own: begin_of_sum(own) }
    }
}

/// The number at the begin of a sum; zero for an empty one.
pub(crate) fn begin_of_sum(sum: &str) -> u64 {
    sum.get(..SUM_DIGITS).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or_default()
}

impl Stored {
    /// A copy of the state.
    pub fn base(begin: Position, bytes: u64) -> Self {
        Self { begin, bytes, link: None }
    }

    /// The name of the object in its folder.
    pub(crate) fn name(&self) -> String {
        let position = self.begin.name();
        match self.link {
            Some(Link { end, previous, own }) => format!("{position}-{end:020}-{previous:016x}-{own:016x}"),
            None => position,
        }
    }

    /// The object of this name and size; `None` for a name that is no position's.
    pub(crate) fn of_name(name: &str, bytes: u64) -> Option<Self> {
        if let Some(begin) = Position::of_name(name) {
            return Some(Self { begin, bytes, link: None });
        }
        let mut parts = name.rsplitn(4, '-');
        let mut number = |radix| u64::from_str_radix(parts.next()?, radix).ok();
        let (own, previous, end) = (number(16)?, number(16)?, number(10)?);
        let begin = Position::of_name(parts.next()?)?;
        let stored = Self { begin, bytes, link: Some(Link { end, previous, own }) };
        // Numbers can be written in other ways too.
        (stored.name() == name).then_some(stored)
    }
}

impl Position {
    /// The name of an object that begins here. Names have the order of positions.
    pub(crate) fn name(&self) -> String {
        let Self { index, revision, time_ms } = self;
        format!("{index:020}-{revision:019}-{time_ms:013}")
    }

    /// The position of an object with this name; `None` for a name that is no position's.
    pub(crate) fn of_name(name: &str) -> Option<Self> {
        let mut numbers = name.split('-');
        let position = Self {
            index: numbers.next()?.parse().ok()?,
            revision: numbers.next()?.parse().ok()?,
            time_ms: numbers.next()?.parse().ok()?,
        };
        // Numbers can be written in other ways too.
        (position.name() == name).then_some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_the_order_of_positions_and_lead_back_to_them() {
        let at = |index, revision, time_ms| Position { index, revision, time_ms };
        let positions =
            [at(0, 1, 0), at(9, 3, 7), at(10, 2, 1_700_000_000_000), at(10, 3, 5), at(u64::MAX, i64::MAX, 9)];
        let names: Vec<_> = positions.iter().map(Position::name).collect();
        assert!(names.is_sorted());
        assert_eq!(names[2], "00000000000000000010-0000000000000000002-1700000000000");
        assert!(names.iter().zip(positions).all(|(name, at)| Position::of_name(name) == Some(at)));
    }

    #[test]
    fn a_segment_is_named_by_its_end_and_two_sums_too() {
        let begin = Position { index: 7, revision: 7, time_ms: 7 };
        let link = Link::new(&Position { index: 9, ..begin }, "", "00000000000000abcdef");
        assert_eq!(link, Link { end: 9, previous: 0, own: 0xab });
        let stored = Stored { begin, bytes: 9, link: Some(link) };
        let rest = "00000000000000000009-0000000000000000-00000000000000ab";
        assert_eq!(stored.name(), format!("{}-{rest}", begin.name()));
        assert_eq!(Stored::of_name(&stored.name(), 9), Some(stored));
        assert_eq!(Stored::of_name(&begin.name(), 9), Some(Stored::base(begin, 9)));
        for other in [&format!("{}-ab", begin.name()), &stored.name().replace("ab", "AB"), "a-b-c"] {
            assert_eq!(Stored::of_name(other, 9), None, "{other}");
        }
    }

    #[test]
    fn other_names_are_no_positions() {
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
        assert!(others.iter().all(|other| Position::of_name(other).is_none()));
    }
}
