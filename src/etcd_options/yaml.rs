//! The part of YAML in which etcd's configuration files are written: keys with values, one below the other,
//! tables and lists of them, comments and quotes.
//!
//! Whatever else there is in YAML is refused by its line, and never read as something that it is not. JSON,
//! which is YAML too, is left to its own parser.

use std::iter::Peekable;
use std::vec::IntoIter;

use serde_json::{Map, Number, Value};

/// A line with something in it, or several if a list goes on over them.
struct SourceLine {
    /// Counted from 1.
    number: usize,
    indent: usize,
    text: String,
}

type SourceLines = Peekable<IntoIter<SourceLine>>;

/// Reads a document.
///
/// # Errors
/// The fault, with its line.
pub(super) fn read(text: &str) -> Result<Map<String, Value>, String> {
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text).map_err(|error| error.to_string());
    }
    let mut lines: Vec<SourceLine> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let content = without_comment(line).trim_end();
        let text = content.trim_start_matches(' ');
        if text.is_empty() || matches!(content, "---" | "...") {
            continue;
        }
        if text.starts_with('\t') {
            return Err(format!("line {number}: tabs can't indent"));
        }
        match lines.last_mut().filter(|last| is_open(&last.text)) {
            Some(last) => last.text.push_str(text),
            None => {
                lines.push(SourceLine { number, indent: content.len() - text.len(), text: text.to_owned() });
            }
        }
    }
    let mut lines = lines.into_iter().peekable();
    let indent = lines.peek().map_or(0, |line| line.indent);
    let table = table(&mut lines, indent)?;
    match lines.next() {
        Some(line) => Err(format!("line {}: it is indented differently from those before it", line.number)),
        None => Ok(table),
    }
}

/// Whether a list that begins in a line goes on in the next one.
fn is_open(text: &str) -> bool {
    text.split_once(": ").is_some_and(|(_, value)| value.trim().starts_with('[') && !value.ends_with(']'))
}

/// The line up to a comment, which begins after a space and outside of quotes.
fn without_comment(line: &str) -> &str {
    let mut quote = None;
    let mut before = ' ';
    for (at, c) in line.char_indices() {
        match quote {
            Some(open) if c == open && before != '\\' => quote = None,
            None if c == '#' && before == ' ' => return line.get(..at).unwrap_or_default(),
            // In the middle of a word it is an apostrophe.
            None if matches!(c, '"' | '\'') && matches!(before, ' ' | '[' | ',') => quote = Some(c),
            Some(_) | None => {}
        }
        before = c;
    }
    line
}

/// Reads the keys that stand at `indent`.
fn table(lines: &mut SourceLines, indent: usize) -> Result<Map<String, Value>, String> {
    let mut table = Map::new();
    while let Some(line) = lines.next_if(|line| line.indent == indent) {
        let SourceLine { number, text, .. } = line;
        let fault = |reason: &str| format!("line {number}: {reason}");
        let (key, value) = text
            .split_once(": ")
            .or_else(|| text.strip_suffix(':').map(|key| (key, "")))
            .ok_or_else(|| fault("it has no key; write KEY: VALUE"))?;
        let key = key.trim().trim_matches(['"', '\'']);
        let value = match value.trim() {
            "" => below(lines, indent)?,
            value => scalar_or_list(value).map_err(|reason| fault(&reason))?,
        };
        if table.insert(key.to_owned(), value).is_some() {
            return Err(fault(&format!("{key} is set twice")));
        }
    }
    Ok(table)
}

/// Reads what stands below a key at `indent`: a table, a list or nothing. Lists need not be indented.
fn below(lines: &mut SourceLines, indent: usize) -> Result<Value, String> {
    let Some((inner, is_list)) = lines.peek().map(|line| (line.indent, is_item(&line.text))) else {
        return Ok(Value::Null);
    };
    if is_list && inner >= indent {
        let mut items = Vec::new();
        while let Some(line) = lines.next_if(|line| line.indent == inner && is_item(&line.text)) {
            let item = line.text.trim_start_matches('-').trim();
            items.push(scalar(item).map_err(|reason| format!("line {}: {reason}", line.number))?);
        }
        return Ok(Value::Array(items));
    }
    if inner > indent { table(lines, inner).map(Value::Object) } else { Ok(Value::Null) }
}

fn is_item(text: &str) -> bool {
    text.starts_with("- ")
}

fn scalar_or_list(text: &str) -> Result<Value, String> {
    let Some(items) = text.strip_prefix('[') else { return scalar(text) };
    let items = items.strip_suffix(']').ok_or("the list does not end in its line")?;
    if items.trim().is_empty() {
        return Ok(Value::Array(Vec::new()));
    }
    let items = items.trim_end_matches([',', ' ']).split(',');
    items.map(|item| scalar(item.trim())).collect::<Result<_, _>>().map(Value::Array)
}

fn scalar(text: &str) -> Result<Value, String> {
    if let Some(inner) = text.strip_prefix('\'') {
        let inner = inner.strip_suffix('\'').ok_or("the quotes are not closed")?;
        return Ok(inner.replace("''", "'").into());
    }
    if text.starts_with('"') {
        // Of both languages it is the same, but for escapes that no option needs.
        return serde_json::from_str(text).map_err(|error| format!("{text} is no text: {error}"));
    }
    if text.starts_with(['&', '*', '!', '|', '>', '%', '@', '`', '{', '}', ']']) {
        return Err(format!("{text} is not understood; write the value in quotes, or as plain text"));
    }
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => match text.parse::<i64>() {
            Ok(number) => Value::Number(Number::from(number)),
            Err(_) => text.into(),
        },
    })
}
