//! Renders differences as text or JSON.

use kvorum_client::Item;
use kvorum_json::{Field, Fields};
use kvorum_undo::Difference;
use kvorum_units::{common_prefix_len, first_chars, reveal};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::line_diff::LineDiff;
use super::state::State;
use crate::args::Format;
use crate::failure::Failure;
use crate::output::{BAD, GOOD, Io, Object, WARNING, as_text, escape, human_size, item_json};

/// Maximum characters of a value shown on one line.
const MAX_VALUE_CHARS: usize = 160;
/// Bytes of context shown before the first difference in a long value.
const CONTEXT_BYTES: usize = 40;

/// Prints differences as they are found, and counts them.
pub(super) struct Printer {
    keys_only: bool,
    /// The number of keys after which text output only counts them.
    pub(super) max_listed: u64,
    separator: &'static str,
    pub(super) added: u64,
    pub(super) removed: u64,
    pub(super) changed: u64,
}

impl Printer {
    /// The number of keys that a preview lists on a terminal, so that they do not scroll its start away.
    pub(super) const MAX_PREVIEWED_KEYS: u64 = 40;

    pub(super) fn new(keys_only: bool) -> Self {
        Self { keys_only, max_listed: u64::MAX, separator: "\n", added: 0, removed: 0, changed: 0 }
    }

    /// Returns the number of keys that differ.
    pub(super) fn count(&self) -> u64 {
        self.added + self.removed + self.changed
    }

    /// Prints the header that identifies the two states.
    pub(super) fn begin(io: &mut Io<'_>, from: &State, to: &State) -> Result<(), Failure> {
        match io.format {
            Format::Json => {
                let from = from.json();
                let to = to.json();
                Ok(write!(io.out, "{{\"from\":{from},\"to\":{to},\"changes\":[")?)
            }
            Format::Text | Format::Table => {
                io.line(&format!("--- {}", from.describe()))?;
                io.line(&format!("+++ {}", to.describe()))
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
                    io.out.write_all(self.separator.as_bytes())?;
                    io.out.write_all(&self.json(difference).to_vec())?;
                    self.separator = ",\n";
                }
                Format::Text | Format::Table if self.count() > self.max_listed => {}
                Format::Text | Format::Table => self.text(io, difference)?,
            }
        }
        // Flush so that a pipe's reader sees each batch immediately.
        Ok(io.out.flush()?)
    }

    /// Says how many keys were only counted, if any.
    pub(super) fn print_unlisted(&self, io: &mut Io<'_>) -> Result<(), Failure> {
        match self.count().saturating_sub(self.max_listed) {
            0 => Ok(()),
            more => io.line(&format!("… and {more} more; --dry-run lists all")),
        }
    }

    /// Lists keys that an undo skips because of their lease. JSON output reports them in separate fields.
    pub(super) fn print_leased(io: &mut Io<'_>, skipped: &[Difference]) -> Result<(), Failure> {
        if io.is_json() {
            return Ok(());
        }
        for Difference { key, from, to } in skipped {
            let lease = to.iter().chain(from).find_map(|item| item.lease).unwrap_or_default();
            io.raw_line(&io.paint(WARNING, &format!("! {}\t(skipped: lease {lease})", escape(key))))?;
        }
        Ok(())
    }

    fn text(&self, io: &mut Io<'_>, difference: &Difference) -> Result<(), Failure> {
        let Difference { key, from, to } = difference;
        let key = escape(key);
        let (sign, style) = match (from, to) {
            (None, _) => ('+', GOOD),
            (_, None) => ('-', BAD),
            (Some(_), Some(_)) => ('~', WARNING),
        };
        if self.keys_only {
            return io.styled_line(style, &format!("{sign} {key}"));
        }

        let before = value(from.as_ref());
        let after = value(to.as_ref());
        if let Some(lines) = LineDiff::new(before, after) {
            io.raw_line(&io.paint(style, &format!("{sign} {key}\t{}", lines.label())))?;
            return lines.print(io);
        }

        // A lease is shown only if nothing else differs.
        let lease = |item: &Item| match item.lease {
            _ if !difference.is_lease_only() => String::new(),
            Some(lease) => format!("\t(lease {lease})"),
            None => "\t(no lease)".to_owned(),
        };
        if let Some(from) = from {
            let line = format!("- {key}\t{}{}", render_value(before, after), lease(from));
            io.raw_line(&io.paint(BAD, &line))?;
        }
        if let Some(to) = to {
            let line = format!("+ {key}\t{}{}", render_value(after, before), lease(to));
            io.raw_line(&io.paint(GOOD, &line))?;
        }
        Ok(())
    }

    fn json(&self, Difference { key, from, to }: &Difference) -> Fields {
        let kind = match (from, to) {
            (None, _) => "added",
            (_, None) => "removed",
            (Some(_), Some(_)) => "changed",
        };
        let omitted: &[&str] = if self.keys_only { &["key", "value"] } else { &["key"] };
        let state = |item: &Option<Item>| item.as_ref().map(|item| item_json(item).without(omitted));
        Fields(vec![
            ("from", Field::Object(state(from))),
            ("key", Field::Bytes(Some(key.clone()))),
            ("to", Field::Object(state(to))),
            ("type", Field::Bytes(Some(kind.into()))),
        ])
    }

    /// Finishes the output. In JSON, appends the counts and the `extra` fields.
    pub(super) fn end(&self, io: &mut Io<'_>, extra: Object) -> Result<(), Failure> {
        if !io.is_json() {
            return Ok(());
        }
        let counts =
            extra.with("added", self.added).with("removed", self.removed).with("changed", self.changed);
        let end = if self.separator == "\n" { "" } else { "\n" };
        // Splice these fields into the object that `begin` opened.
        let counts = json!(counts).to_string();
        io.raw_line(&format!("{end}],{}", counts.strip_prefix('{').unwrap_or(&counts)))
    }

    /// Returns a one-line summary of the counts.
    pub(super) fn summary(&self) -> String {
        let Self { added, removed, changed, .. } = self;
        match self.count() {
            0 => "no keys differ".to_owned(),
            1 => format!("1 key differs: {added} added, {removed} removed, {changed} changed"),
            count => format!("{count} keys differ: {added} added, {removed} removed, {changed} changed"),
        }
    }
}

fn value(item: Option<&Item>) -> &[u8] {
    item.and_then(|item| item.value.as_deref()).unwrap_or_default()
}

/// Renders a value on one line. Short text is shown in full, long text as an excerpt around its first
/// difference from `other`, and binary data as its size and hash.
pub(super) fn render_value(value: &[u8], other: &[u8]) -> String {
    let Some(text) = as_text(value) else {
        let hash = u64::from_be_bytes(*Sha256::digest(value).first_chunk().expect("a hash has 32 bytes"));
        return format!("({}, sha256 {hash:016x}…)", human_size(value.len() as u64));
    };
    if text.len() <= MAX_VALUE_CHARS {
        return reveal(text);
    }

    // Start the excerpt shortly before the first difference.
    let start = text.floor_char_boundary(common_prefix_len(value, other).saturating_sub(CONTEXT_BYTES));
    let excerpt = first_chars(text.split_at(start).1, MAX_VALUE_CHARS);
    let before = if start > 0 { "…" } else { "" };
    let after = if start + excerpt.len() < text.len() { "…" } else { "" };
    format!("{before}{}{after} ({})", reveal(excerpt), human_size(value.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_value_renders_as_size_and_hash() {
        assert_eq!(render_value("a\tkäse\n".as_bytes(), b""), "a\\tkäse\\n");
        assert_eq!(render_value(b"", b"x"), "");
        // The prefix matches the output of `sha256sum`.
        assert_eq!(render_value(b"\0", b""), "(1 B, sha256 6e340b9cffb37a98…)");
        assert!(render_value(b"\xff", b"").starts_with("(1 B, sha256 "));
    }

    #[test]
    fn long_text_renders_around_first_difference() {
        let same = "ü".repeat(500);
        let (one, two) = (format!("{same}one{}", "x".repeat(500)), format!("{same}two"));
        let rendered = render_value(one.as_bytes(), two.as_bytes());
        assert!(rendered.starts_with("…üüü") && rendered.contains("üonexxx"), "{rendered}");
        assert!(rendered.ends_with("x… (1.5 KiB)"), "{rendered}");
        let rendered = render_value(two.as_bytes(), one.as_bytes());
        assert!(rendered.contains("ütwo (1003 B)"), "{rendered}");
        let rendered = render_value("y".repeat(161).as_bytes(), b"");
        assert_eq!(rendered, format!("{}… (161 B)", "y".repeat(160)));
    }
}
