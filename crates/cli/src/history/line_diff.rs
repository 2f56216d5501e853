//! Renders the difference between two multi-line texts as the hunks of a unified diff.
//!
//! Every changed line is printed in full, and characters that a terminal would not show are escaped, so no
//! difference is hidden. That includes tabs, which leaves them to the lines that name a key.

use std::time::{Duration, Instant};

use kvorum_units::reveal;
use similar::udiff::UnifiedHunkHeader;
use similar::{Algorithm, ChangeTag, capture_diff_slices_deadline, group_diff_ops};

use crate::failure::Failure;
use crate::output::{BAD, GOOD, Io, as_text, pluralize};

/// Unchanged lines shown before and after a change.
const CONTEXT_LINES: usize = 3;
/// Time spent searching for a short diff of one value. After it, the diff is longer, but still correct.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Two different texts, of which at least one has several lines.
pub(super) struct LineDiff<'a> {
    before: &'a str,
    after: &'a str,
}

impl<'a> LineDiff<'a> {
    /// Returns `None` if the values are equal, if either is binary, or if each fits on one line. A missing value
    /// counts as empty.
    pub(super) fn new(before: &'a [u8], after: &'a [u8]) -> Option<Self> {
        let has_several_lines = |value: &[u8]| value.strip_suffix(b"\n").unwrap_or(value).contains(&b'\n');
        let is_multiline = has_several_lines(before) || has_several_lines(after);
        if before == after || !is_multiline {
            return None;
        }
        Some(Self { before: as_text(before)?, after: as_text(after)? })
    }

    /// Returns what stands in the place of the value: the length of the later text, or of a removed one.
    pub(super) fn label(&self) -> String {
        match self.after.lines().count() {
            0 => format!("({} removed)", pluralize(self.before.lines().count() as u64, "line")),
            count => format!("({})", pluralize(count as u64, "line")),
        }
    }

    /// Prints the hunks.
    pub(super) fn print(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        // Lines keep their ends, so that a change of only the end is a change.
        let before: Vec<_> = self.before.split_inclusive('\n').collect();
        let after: Vec<_> = self.after.split_inclusive('\n').collect();
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let operations = capture_diff_slices_deadline(Algorithm::Myers, &before, &after, Some(deadline));

        for hunk in group_diff_ops(operations, CONTEXT_LINES) {
            io.line(&UnifiedHunkHeader::new(&hunk).to_string())?;
            for operation in &hunk {
                for change in operation.iter_changes(&before, &after) {
                    print_line(change.tag(), change.value(), io)?;
                }
            }
        }
        Ok(())
    }
}

fn print_line(tag: ChangeTag, line: &str, io: &mut Io<'_>) -> Result<(), Failure> {
    let text = reveal(line.strip_suffix('\n').unwrap_or(line));
    match tag {
        ChangeTag::Equal => io.line(&format!(" {text}"))?,
        ChangeTag::Delete => io.styled_line(BAD, &format!("-{text}"))?,
        ChangeTag::Insert => io.styled_line(GOOD, &format!("+{text}"))?,
    }
    if line.ends_with('\n') { Ok(()) } else { io.line(r"\ No newline at end of value") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Captured;

    fn hunks(before: &str, after: &str) -> String {
        let mut captured = Captured::default();
        LineDiff::new(before.as_bytes(), after.as_bytes()).unwrap().print(&mut captured.io()).unwrap();
        captured.out().to_owned()
    }

    #[test]
    fn line_diff_needs_two_different_texts_and_several_lines() {
        for (before, after) in [("a\nb", "a\nb"), ("a\n", "b\n"), ("a\nb", "\0"), ("\0\n\0", "a")] {
            assert!(LineDiff::new(before.as_bytes(), after.as_bytes()).is_none(), "{before:?} {after:?}");
        }
    }

    #[test]
    fn line_diff_shows_three_lines_around_each_change() {
        let before = "a\nb\nc\nd\ne\nf\ng\nh\ni\nj\nk\n";
        let expected = "@@ -1,4 +1,4 @@\n-a\n+A\n b\n c\n d\n@@ -8,4 +8,3 @@\n h\n i\n j\n-k\n";
        assert_eq!(hunks(before, &before.replace('a', "A").replace("k\n", "")), expected);
    }

    #[test]
    fn line_diff_shows_added_and_removed_texts_in_full() {
        assert_eq!(hunks("", "a\nb\n"), "@@ -0,0 +1,2 @@\n+a\n+b\n");
        assert_eq!(hunks("a\nb\n", ""), "@@ -1,2 +0,0 @@\n-a\n-b\n");
    }

    #[test]
    fn line_diff_reveals_invisible_changes() {
        for (line, shown) in [
            ("b", "b\n\\ No newline at end of value"),
            ("b\r\n", r"b\r"),
            ("b\\r\n", r"b\\r"),
            ("b  \n", r"b\x20\x20"),
            ("\tb\n", r"\tb"),
            ("\u{feff}b\n", r"\xef\xbb\xbfb"),
            ("\u{a0}b\u{202e}\n", r"\xc2\xa0b\xe2\x80\xae"),
        ] {
            assert_eq!(
                hunks("a\nb\n", &format!("a\n{line}")),
                format!("@@ -1,2 +1,2 @@\n a\n-b\n+{shown}\n")
            );
        }
    }

    #[test]
    fn line_diff_of_large_unrelated_texts_accounts_for_every_line() {
        let text = |factor: u64, lines: u64| {
            let numbers: Vec<_> = (0..lines).map(|at| (at * at * factor % 65_521 % 50).to_string()).collect();
            numbers.join("\n")
        };
        let printed = hunks(&text(7, 100_000), &text(11, 100_005));
        let count = |sign: char| printed.lines().filter(|line| line.starts_with(sign)).count();
        assert_eq!(count('+'), count('-') + 5);
    }
}
