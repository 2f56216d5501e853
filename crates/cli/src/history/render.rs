//! Differences as people and programs read them.

use kvorum_client::Item;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::compare::Difference;
use super::state::State;
use crate::args::Format;
use crate::failure::Failure;
use crate::output::{BAD, GOOD, Io, Object, WARNING, escape, human_size, item_json, key_json};

/// The most characters of a text that a line shows.
const WIDEST: usize = 160;
/// Bytes of a long text that are shown before the first that differs.
const LEAD: usize = 40;
/// Bytes of a hash that are shown.
const HASH_BYTES: usize = 8;

/// Prints differences as they are found, and counts them.
pub(super) struct Printer {
    keys_only: bool,
    separator: &'static str,
    pub(super) added: u64,
    pub(super) removed: u64,
    pub(super) changed: u64,
}

impl Printer {
    pub(super) fn new(keys_only: bool) -> Self {
        Self { keys_only, separator: "\n", added: 0, removed: 0, changed: 0 }
    }

    /// How many keys differ.
    pub(super) fn count(&self) -> u64 {
        self.added + self.removed + self.changed
    }

    /// Names the two states.
    pub(super) fn begin(io: &mut Io<'_>, from: &State, to: &State) -> Result<(), Failure> {
        match io.format {
            Format::Json => {
                let (from, to) = (from.json(), to.json());
                Ok(write!(io.out, "{{\"from\":{from},\"to\":{to},\"changes\":[")?)
            }
            Format::Text | Format::Table => {
                io.line(&format!("--- {}", from.shown()))?;
                io.line(&format!("+++ {}", to.shown()))
            }
        }
    }

    pub(super) fn print(&mut self, io: &mut Io<'_>, found: &[Difference]) -> Result<(), Failure> {
        for difference in found {
            match (&difference.from, &difference.to) {
                (None, _) => self.added += 1,
                (_, None) => self.removed += 1,
                (Some(_), Some(_)) => self.changed += 1,
            }
            match io.format {
                Format::Json => {
                    write!(io.out, "{}{}", self.separator, json!(self.json(difference)))?;
                    self.separator = ",\n";
                }
                Format::Text | Format::Table => self.text(io, difference)?,
            }
        }
        // A reader of the pipe sees them as they are found.
        Ok(io.out.flush()?)
    }

    /// Lists keys that an undo skips because of their lease. JSON has them in fields of their own.
    pub(super) fn print_leased(io: &mut Io<'_>, skipped: &[Difference]) -> Result<(), Failure> {
        if io.is_json() {
            return Ok(());
        }
        for Difference { key, from, to } in skipped {
            let lease = to.iter().chain(from).find_map(|item| item.lease).unwrap_or_default();
            io.line_in(WARNING, &format!("! {}\t(skipped: lease {lease})", escape(key)))?;
        }
        Ok(())
    }

    fn text(&self, io: &mut Io<'_>, difference: &Difference) -> Result<(), Failure> {
        let Difference { key, from, to } = difference;
        let key = escape(key);
        if self.keys_only {
            let (sign, style) = match (from, to) {
                (None, _) => ('+', GOOD),
                (_, None) => ('-', BAD),
                (Some(_), Some(_)) => ('~', WARNING),
            };
            return io.line_in(style, &format!("{sign} {key}"));
        }
        let (before, after) = (value(from.as_ref()), value(to.as_ref()));
        let lease = |item: &Item| match item.lease {
            _ if !difference.is_of_lease_alone() => String::new(),
            Some(lease) => format!("\t(lease {lease})"),
            None => "\t(no lease)".to_owned(),
        };
        if let Some(from) = from {
            io.line_in(BAD, &format!("- {key}\t{}{}", shown_value(before, after), lease(from)))?;
        }
        if let Some(to) = to {
            io.line_in(GOOD, &format!("+ {key}\t{}{}", shown_value(after, before), lease(to)))?;
        }
        Ok(())
    }

    fn json(&self, Difference { key, from, to }: &Difference) -> Object {
        let kind = match (from, to) {
            (None, _) => "added",
            (_, None) => "removed",
            (Some(_), Some(_)) => "changed",
        };
        let left_out: &[&str] = if self.keys_only { &["key", "value"] } else { &["key"] };
        let state = |item: &Option<Item>| item.as_ref().map(|item| item_json(item).without(left_out));
        key_json(key).with("type", kind).with("from", state(from)).with("to", state(to))
    }

    /// Ends the output, in JSON with `more` fields.
    pub(super) fn end(&self, io: &mut Io<'_>, more: Object) -> Result<(), Failure> {
        if !io.is_json() {
            return Ok(());
        }
        let counts =
            more.with("added", self.added).with("removed", self.removed).with("changed", self.changed);
        let end = if self.separator == "\n" { "" } else { "\n" };
        // The object that has begun goes on with the fields of this one.
        let counts = json!(counts).to_string();
        io.line(&format!("{end}],{}", counts.strip_prefix('{').unwrap_or(&counts)))
    }

    /// How many keys differ, in words.
    pub(super) fn summary(&self) -> String {
        let Self { added, removed, changed, .. } = self;
        match self.count() {
            0 => "no key differs".to_owned(),
            1 => format!("1 key differs: {added} added, {removed} removed, {changed} changed"),
            count => format!("{count} keys differ: {added} added, {removed} removed, {changed} changed"),
        }
    }
}

fn value(item: Option<&Item>) -> &[u8] {
    item.and_then(|item| item.value.as_deref()).unwrap_or_default()
}

/// A value on a line: text as it is, a part of it around the first byte that differs from `other` if it is
/// long, and anything else by its size and its hash.
pub(super) fn shown_value(value: &[u8], other: &[u8]) -> String {
    let is_text = |text: &&str| !text.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\n' | '\r'));
    let Some(text) = std::str::from_utf8(value).ok().filter(is_text) else {
        let mut hash = String::new();
        hash.extend(Sha256::digest(value).iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")));
        return format!("({}, sha256 {hash}…)", human_size(value.len() as u64));
    };
    if text.len() <= WIDEST {
        return escape(value);
    }
    let same = value.iter().zip(other).take_while(|(one, other)| one == other).count();
    let mut start = same.saturating_sub(LEAD);
    while !text.is_char_boundary(start) {
        start -= 1;
    }
    let part: String = text.get(start..).unwrap_or_default().chars().take(WIDEST).collect();
    let before = if start > 0 { "…" } else { "" };
    let after = if start + part.len() < text.len() { "…" } else { "" };
    format!("{before}{}{after} ({})", escape(part.as_bytes()), human_size(value.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_shown_as_text_and_anything_else_by_its_hash() {
        assert_eq!(shown_value("a\tkäse\n".as_bytes(), b""), "a\\tkäse\\n");
        assert_eq!(shown_value(b"", b"x"), "");
        // The first digits are those of sha256sum.
        assert_eq!(shown_value(b"\0", b""), "(1 B, sha256 6e340b9cffb37a98…)");
        assert!(shown_value(b"\xff", b"").starts_with("(1 B, sha256 "));
    }

    #[test]
    fn long_text_is_shown_around_the_first_difference() {
        let same = "ü".repeat(500);
        let (one, two) = (format!("{same}one{}", "x".repeat(500)), format!("{same}two"));
        let shown = shown_value(one.as_bytes(), two.as_bytes());
        assert!(shown.starts_with("…üüü") && shown.contains("üonexxx"), "{shown}");
        assert!(shown.ends_with("x… (1.5 KiB)"), "{shown}");
        let shown = shown_value(two.as_bytes(), one.as_bytes());
        assert!(shown.contains("ütwo (1003 B)"), "{shown}");
        let shown = shown_value("y".repeat(161).as_bytes(), b"");
        assert_eq!(shown, format!("{}… (161 B)", "y".repeat(160)));
    }
}
