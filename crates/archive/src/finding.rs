//! Findings: notes that an object is unusable or is a repair, and the names under which they are stored.

use crate::error::ArchiveError;
use crate::position::{Position, StoredObject};

/// A note about the object at a position. It is stored as an object's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// The base backup is unusable.
    BadBase(Position),
    /// The segment is unusable.
    BadSegment(Position),
    /// The base backup was started because the archive before it is corrupt.
    Repair(Position),
}

impl Finding {
    /// Returns the finding for an `error` that says that a segment is missing or corrupt.
    pub fn of_segment_error(error: &ArchiveError) -> Option<Self> {
        let (ArchiveError::Missing { object, .. } | ArchiveError::Corrupt { object, .. }) = error else {
            return None;
        };
        let (_, name) = object.split_once("/log/")?;
        Some(Self::BadSegment(StoredObject::from_name(name, 0)?.begin))
    }

    /// Returns whether it concerns the base backup at `base`, or the log after that.
    pub fn is_at_or_after(self, base: Position) -> bool {
        match self {
            Self::BadBase(begin) | Self::BadSegment(begin) => begin >= base,
            // The corruption lies before the repair.
            Self::Repair(begin) => begin > base,
        }
    }

    /// Returns the position of its object.
    pub(crate) fn position(self) -> Position {
        let (Self::BadBase(position) | Self::BadSegment(position) | Self::Repair(position)) = self;
        position
    }

    pub(crate) fn name(self) -> String {
        let kind = match self {
            Self::BadBase(_) => "base",
            Self::BadSegment(_) => "log",
            Self::Repair(_) => "repair",
        };
        format!("{}-{kind}", self.position().name())
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let position = Position::from_name(name.rsplit_once('-')?.0)?;
        let candidates = [Self::BadBase(position), Self::BadSegment(position), Self::Repair(position)];
        candidates.into_iter().find(|finding| finding.name() == name)
    }
}
