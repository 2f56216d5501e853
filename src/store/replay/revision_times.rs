//! Times at which revisions had been reached, as the log of an archive tells them.

use kvorum_archive::Mark;

/// Revisions, and for each a time by which it had been reached, in the order of revisions. The log has one a
/// second at most, and those of the time before the copy that it follows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Times(Vec<Mark>);

impl Times {
    /// Takes note of later revisions. Others are known already: two chains of the log may overlap.
    pub fn note(&mut self, marks: impl IntoIterator<Item = Mark>) {
        for mark in marks {
            if self.0.last().is_none_or(|last| last.revision < mark.revision) {
                self.0.push(mark);
            }
        }
    }

    /// The first Unix time in milliseconds at which `revision` is known to have been there; `None` for one
    /// from before the first note, or behind the last one.
    pub fn of(&self, revision: i64) -> Option<u64> {
        self.0.first().filter(|first| first.revision <= revision)?;
        let at = self.0.partition_point(|mark| mark.revision < revision);
        self.0.get(at).map(|mark| mark.time_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_had_been_reached_by_the_next_note_unless_it_is_older_than_all() {
        let mut times = Times::default();
        let marks = [(10, 5), (20, 7), (30, 7), (25, 6), (40, 9)];
        times.note(marks.map(|(time_ms, revision)| Mark { time_ms, revision }));
        let found = [4, 5, 6, 7, 8, 9, 10].map(|revision| times.of(revision));
        assert_eq!(found, [None, Some(10), Some(20), Some(20), Some(40), Some(40), None]);
    }
}
