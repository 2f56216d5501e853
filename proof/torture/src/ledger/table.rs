//! Tables in Markdown, written and read again, whatever their rows are about.

use std::borrow::Borrow;

use anyhow::{Result, ensure};

/// The sign in an empty cell.
const NOTHING: &str = "–";

/// A row of a table.
pub(super) trait Row: Clone + Default {
    /// The heading of the table, and what it is about.
    const TITLE: &str;

    /// The head of each column, and the field that stands in it. Rows are written and read by this one list.
    fn columns(&mut self) -> Vec<(&'static str, Cell<'_>)>;
}

/// The field behind a cell.
pub(super) enum Cell<'r> {
    Text(&'r mut String),
    Number(&'r mut u64),
    OptionalText(&'r mut Option<String>),
    OptionalNumber(&'r mut Option<u64>),
    /// How many promises were broken.
    Broken(&'r mut u64),
    /// The same where a planted bug had to break some.
    Caught(&'r mut u64),
}

impl Cell<'_> {
    fn write(&self) -> String {
        match self {
            Self::Text(text) => (*text).clone(),
            Self::Number(number) => number.to_string(),
            Self::OptionalText(text) => optional(text.as_ref()),
            Self::OptionalNumber(number) => optional(number.as_ref()),
            Self::Broken(0) => "held".to_owned(),
            Self::Broken(count) => format!("{count} broken"),
            Self::Caught(0) => "missed".to_owned(),
            Self::Caught(count) => format!("caught by {count}"),
        }
    }

    /// Sets the field; `None` if the text can't stand for it.
    fn read(self, text: &str) -> Option<()> {
        match self {
            Self::OptionalText(_) | Self::OptionalNumber(_) if text == NOTHING => {}
            Self::Broken(_) | Self::Caught(_) if matches!(text, "held" | "missed") => {}
            Self::Text(field) => text.clone_into(field),
            Self::Number(field) => *field = text.parse().ok()?,
            Self::OptionalText(field) => *field = Some(text.to_owned()),
            Self::OptionalNumber(field) => *field = Some(text.parse().ok()?),
            // The mutant comes later in the row, so that either wording is taken here.
            Self::Broken(field) | Self::Caught(field) => {
                *field = text.strip_suffix(" broken").or(text.strip_prefix("caught by "))?.parse().ok()?;
            }
        }
        Some(())
    }
}

/// The cell for a value that may be missing.
pub(super) fn optional(value: Option<impl ToString>) -> String {
    value.map_or_else(|| NOTHING.to_owned(), |value| value.to_string())
}

/// Checks that the texts of a row can be read again.
pub(super) fn check(row: &mut impl Row) -> Result<()> {
    for (head, cell) in row.columns() {
        let (Cell::Text(text) | Cell::OptionalText(Some(text))) = cell else { continue };
        let unfit = text.is_empty()
            || text == NOTHING
            || text.trim() != text
            || text.chars().any(|character| character == '|' || character.is_control());
        ensure!(
            !unfit,
            "{head} {text:?} can't stand in a table: it must be a line without bars, and not be empty"
        );
    }
    Ok(())
}

fn heads<R: Row>() -> Vec<&'static str> {
    R::default().columns().into_iter().map(|(head, _)| head).collect()
}

fn line(cells: &[impl Borrow<str>]) -> String {
    format!("| {} |\n", cells.join(" | "))
}

/// The table of these rows, without its title.
pub(super) fn write<R: Row>(rows: &[R]) -> String {
    let heads = heads::<R>();
    let cells = |row: &R| row.clone().columns().iter().map(|(_, cell)| cell.write()).collect::<Vec<_>>();
    let top = [line(&heads), line(&vec!["---"; heads.len()])];
    top.into_iter().chain(rows.iter().map(|row| line(&cells(row)))).collect()
}

/// The table with its title; nothing if it has no rows.
pub(super) fn section<R: Row>(rows: &[R]) -> String {
    if rows.is_empty() { String::new() } else { format!("{}{}", R::TITLE, write(rows)) }
}

/// The rows of a table in `text`; `None` if it is not there.
///
/// # Errors
/// The first line that can't be read, counted from 1, and what is wrong.
pub(super) fn read<R: Row>(text: &str) -> Result<Option<Vec<R>>, (usize, String)> {
    let heads = line(&heads::<R>());
    let Some(place) = text.lines().position(|line| line == heads.trim_end()) else { return Ok(None) };
    let lines = (1..).zip(text.lines()).skip(place + 2).take_while(|(_, line)| !line.is_empty());
    let rows = lines.map(|(number, line)| parse(line).map_err(|reason| (number, reason)));
    rows.collect::<Result<_, _>>().map(Some)
}

fn parse<R: Row>(line: &str) -> Result<R, String> {
    let inner = line.strip_prefix("| ").and_then(|line| line.strip_suffix(" |"));
    let texts: Vec<_> = inner.ok_or("it is no line of the table")?.split(" | ").collect();
    let mut row = R::default();
    let columns = row.columns();
    if texts.len() != columns.len() {
        return Err(format!("it has {} cells instead of {}", texts.len(), columns.len()));
    }
    for ((head, cell), text) in columns.into_iter().zip(texts) {
        cell.read(text).ok_or_else(|| format!("{head} is {text:?}"))?;
    }
    Ok(row)
}
