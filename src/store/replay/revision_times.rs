//! The times at which revisions were reached, as recorded in an archive's log.

use kvorum_archive::Mark;

/// Revisions in ascending order, each with a time by which it had been reached. The log has at most one mark
/// per second, and also the marks from before the base backup that it follows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Times(Vec<Mark>);

impl Times {
    /// Records the marks of new revisions. Others are ignored, because two log chains may overlap.
    pub fn record(&mut self, marks: impl IntoIterator<Item = Mark>) {
        for mark in marks {
            if self.0.last().is_none_or(|last| last.revision < mark.revision) {
                self.0.push(mark);
            }
        }
    }

    /// Returns the earliest Unix time in milliseconds at which `revision` is known to have existed, or `None`
    /// if it lies before the first mark or after the last.
    pub fn time_of(&self, revision: i64) -> Option<u64> {
        self.0.first().filter(|first| first.revision <= revision)?;
        let at = self.0.partition_point(|mark| mark.revision < revision);
        self.0.get(at).map(|mark| mark.time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_time_is_next_mark_within_recorded_range() {
        let mut times = Times::default();
        let marks = [(10, 5), (20, 7), (30, 7), (25, 6), (40, 9)];
        times.record(marks.map(|(time_ms, revision)| Mark { time_ms, revision }));
        let found = [4, 5, 6, 7, 8, 9, 10].map(|revision| times.time_of(revision));
        assert_eq!(found, [None, Some(10), Some(20), Some(20), Some(40), Some(40), None]);
    }
}
