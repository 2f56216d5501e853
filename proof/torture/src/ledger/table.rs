//! Tables in Markdown, written and read again, whatever their lines are about.

use std::borrow::Borrow;
use std::collections::VecDeque;

/// The sign in an empty cell.
pub(super) const NOTHING: &str = "–";

/// A line of a table.
pub(super) trait Line: Sized {
    /// The heading of the table, and what it is about.
    const TITLE: &str;
    /// The heads of its columns.
    const HEADS: &[&str];

    /// A text for each column.
    fn cells(&self) -> Vec<String>;

    /// Reads it from its cells, in their order.
    fn parse(cells: &mut Cells<'_>) -> Result<Self, String>;
}

/// The cells of a line that are not read yet, each with the head of its column.
pub(super) struct Cells<'a>(VecDeque<(&'a str, &'a str)>);

impl<'a> Cells<'a> {
    fn of(line: &'a str, heads: &[&'a str]) -> Result<Self, String> {
        let inner = line.strip_prefix("| ").and_then(|line| line.strip_suffix(" |"));
        let cells: Vec<_> = inner.ok_or("it is no line of the table")?.split(" | ").collect();
        if cells.len() != heads.len() {
            return Err(format!("it has {} cells instead of {}", cells.len(), heads.len()));
        }
        Ok(Self(heads.iter().copied().zip(cells).collect()))
    }

    /// The next one, as it is.
    pub(super) fn text(&mut self) -> String {
        self.0.pop_front().unwrap_or_default().1.to_owned()
    }

    /// The next one, which is a number.
    pub(super) fn number(&mut self) -> Result<u64, String> {
        let (head, cell) = self.0.pop_front().unwrap_or_default();
        cell.parse().map_err(|_| format!("{head} is {cell:?}"))
    }

    /// The next one, which is a number or empty.
    pub(super) fn optional(&mut self) -> Result<Option<u64>, String> {
        if let Some((_, NOTHING)) = self.0.front() {
            self.0.pop_front();
            return Ok(None);
        }
        self.number().map(Some)
    }
}

/// The cell for a value that may be missing.
pub(super) fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| NOTHING.to_owned(), |value| value.to_string())
}

fn row(cells: &[impl Borrow<str>]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

/// The table of these lines, without its title.
pub(super) fn write<L: Line>(lines: &[L]) -> String {
    let heads = [row(L::HEADS), row(&vec!["---"; L::HEADS.len()])];
    heads.into_iter().chain(lines.iter().map(|line| row(&line.cells()))).collect()
}

/// The table with its title; nothing if it has no lines.
pub(super) fn section<L: Line>(lines: &[L]) -> String {
    if lines.is_empty() { String::new() } else { format!("{}{}", L::TITLE, write(lines)) }
}

/// The lines of a table in `text`; `None` if it is not there.
///
/// # Errors
/// The first line that can't be read, counted from 1, and what is wrong.
pub(super) fn read<L: Line>(text: &str) -> Result<Option<Vec<L>>, (usize, String)> {
    let heads = row(L::HEADS);
    let Some(place) = text.lines().position(|line| line == heads.trim_end()) else { return Ok(None) };
    let lines = (1..).zip(text.lines()).skip(place + 2).take_while(|(_, line)| !line.is_empty());
    let parse = |line| L::parse(&mut Cells::of(line, L::HEADS)?);
    lines
        .map(|(number, line)| parse(line).map_err(|reason| (number, reason)))
        .collect::<Result<_, _>>()
        .map(Some)
}
