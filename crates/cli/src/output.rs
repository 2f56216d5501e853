//! The places to which output goes, and its forms.
//!
//! Commands write to an [`Io`] and never to the process's streams themselves, so
//! that tests see what a user would see.

use std::io::{self, BufRead, BufReader, BufWriter, IsTerminal as _, Write};
use std::path::PathBuf;

use bytes::Bytes;
use clap::builder::styling::{AnsiColor, Style};
use comfy_table::{ContentArrangement, Table, presets};
use kvorum_client::{Item, insert_bytes};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::args::Format;
use crate::failure::{Failure, fields};
use crate::prompt::Terminal;

/// A command's input and output.
pub(crate) struct Io<'a> {
    pub(crate) input: &'a mut (dyn BufRead + Send),
    pub(crate) out: &'a mut (dyn Write + Send),
    pub(crate) err: &'a mut (dyn Write + Send),
    pub(crate) in_is_terminal: bool,
    pub(crate) out_is_terminal: bool,
    pub(crate) err_is_terminal: bool,
    /// For questions, wherever input and output go.
    pub(crate) terminal: Terminal,
    /// The form in which results and errors are printed.
    pub(crate) format: Format,
    pub(crate) progress: Progress,
    pub(crate) environment: Environment,
}

/// The settings that come from the variables of the process. Tests have their own.
#[derive(Debug, Clone, Default)]
pub(crate) struct Environment {
    /// Whether terminals get colours.
    pub(crate) has_colours: bool,
    /// The folder of the user's settings, if there is one.
    pub(crate) config_home: Option<PathBuf>,
    /// The directory for the user's files that outlive a command, if there is one.
    pub(crate) state_home: Option<PathBuf>,
    /// The directory for temporary files, if there is one.
    pub(crate) temp_dir: Option<PathBuf>,
    /// `KVORUM_CONTEXT`, even where an option overrides it.
    pub(crate) context: Option<String>,
    /// The same of `KVORUM_ENDPOINTS`.
    pub(crate) endpoints: Option<String>,
}

impl Environment {
    fn of_process() -> Self {
        Self::of(|name| std::env::var_os(name))
    }

    fn of(variable: impl Fn(&str) -> Option<std::ffi::OsString>) -> Self {
        let set = |name| variable(name).filter(|value| !value.is_empty());
        let folder = |name| set(name).map(PathBuf::from).filter(|folder| folder.is_absolute());
        Self {
            has_colours: set("NO_COLOR").is_none() && set("TERM").is_none_or(|term| term != "dumb"),
            config_home: folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config"))),
            state_home: folder("XDG_STATE_HOME").or_else(|| Some(folder("HOME")?.join(".local/state"))),
            temp_dir: folder("TMPDIR").or_else(|| Some("/tmp".into())),
            context: set("KVORUM_CONTEXT").and_then(|name| name.into_string().ok()),
            endpoints: set("KVORUM_ENDPOINTS").and_then(|list| list.into_string().ok()),
        }
    }
}

/// All is well, or something was added.
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();
/// Something needs a look.
pub(crate) const WARNING: Style = AnsiColor::Yellow.on_default();
/// Something has failed, or was removed.
pub(crate) const BAD: Style = AnsiColor::Red.on_default();

/// Colours the labels that lines of `text` begin with.
fn labelled(text: &str) -> String {
    let labels = [("error:", BAD), ("warning:", WARNING), ("hint:", AnsiColor::Cyan.on_default())];
    let coloured = |line: &str| {
        let found =
            labels.iter().find_map(|(label, style)| Some((label, style.bold(), line.strip_prefix(label)?)));
        found.map_or_else(|| line.to_owned(), |(label, style, rest)| format!("{style}{label}{style:#}{rest}"))
    };
    text.split_inclusive('\n').map(coloured).collect()
}

/// Writes a message on the standard error of the process, with `error:` and `hint:` in colour on a terminal.
pub fn tell(text: &str) {
    Streams::of_process().io().note(text);
}

/// The streams of the process.
pub(crate) struct Streams {
    input: BufReader<io::Stdin>,
    out: BufWriter<io::Stdout>,
    err: io::Stderr,
}

impl Streams {
    pub(crate) fn of_process() -> Self {
        Self { input: BufReader::new(io::stdin()), out: BufWriter::new(io::stdout()), err: io::stderr() }
    }

    /// Lends them to a command.
    pub(crate) fn io(&mut self) -> Io<'_> {
        Io {
            in_is_terminal: self.input.get_ref().is_terminal(),
            out_is_terminal: self.out.get_ref().is_terminal(),
            err_is_terminal: self.err.is_terminal(),
            input: &mut self.input,
            out: &mut self.out,
            err: &mut self.err,
            terminal: Terminal::OfProcess,
            format: Format::default(),
            progress: Progress::default(),
            environment: Environment::of_process(),
        }
    }
}

impl Io<'_> {
    /// Prints one line of output.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), Failure> {
        Ok(writeln!(self.out, "{text}")?)
    }

    /// `text` in a colour if the output goes to a terminal that gets colours.
    pub(crate) fn paint(&self, style: Style, text: &str) -> String {
        if self.out_is_terminal && self.environment.has_colours {
            format!("{style}{text}{style:#}")
        } else {
            text.to_owned()
        }
    }

    /// Prints one line of output in a colour.
    pub(crate) fn line_in(&mut self, style: Style, text: &str) -> Result<(), Failure> {
        self.line(&self.paint(style, text))
    }

    /// Tells a person that a list is empty. Pipes get nothing, so that they can count lines.
    pub(crate) fn note_if_empty(&mut self, is_empty: bool, words: &str) {
        if is_empty && self.out_is_terminal && self.format == Format::Text {
            self.note(words);
        }
    }

    /// Whether the output is for programs.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints one line of JSON.
    pub(crate) fn json(&mut self, json: &impl Serialize) -> Result<(), Failure> {
        self.line(&serde_json::to_string(json).expect("plain fields have a JSON form"))
    }

    /// Confirms what was done.
    pub(crate) fn done(&mut self, text: &str, json: &impl Serialize) -> Result<(), Failure> {
        if self.is_json() { self.json(json) } else { self.line(text) }
    }

    /// The same for a result that has a table of one row, with `cells` under `header`.
    pub(crate) fn record<const N: usize>(
        &mut self,
        text: &str,
        json: &impl Serialize,
        header: [&str; N],
        cells: [&dyn ToString; N],
    ) -> Result<(), Failure> {
        if self.format == Format::Table {
            self.rows(&header, [cells.map(ToString::to_string).into()])
        } else {
            self.done(text, json)
        }
    }

    /// Prints several things: `json`, or for each a line of text or a row under `header`.
    pub(crate) fn list<T>(
        &mut self,
        things: &[T],
        json: &impl Serialize,
        line: impl Fn(&T) -> String,
        header: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.json(json),
            Format::Text => things.iter().try_for_each(|thing| self.line(&line(thing))),
            Format::Table => self.rows(header, things.iter().map(row)),
        }
    }

    /// Prints an item: key, tab, value; the key alone if its value was not asked for.
    pub(crate) fn item(&mut self, item: &Item) -> Result<(), Failure> {
        let key = escape(&item.key);
        match &item.value {
            None => self.line(&key),
            Some(value) => self.line(&format!("{key}\t{}", escape(value))),
        }
    }

    /// Prints rows under a header, aligned in columns or with borders.
    pub(crate) fn rows(
        &mut self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Result<(), Failure> {
        self.laid_out(header, rows).iter().try_for_each(|line| self.line(line))
    }

    /// The lines that [`Self::rows`] prints.
    pub(crate) fn laid_out(
        &self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Vec<String> {
        let mut table = Table::new();
        table.set_content_arrangement(ContentArrangement::Disabled);
        let has_borders = self.format == Format::Table;
        let preset = if has_borders { presets::UTF8_FULL_CONDENSED } else { presets::NOTHING };
        table.load_style(preset).set_header(header.to_vec()).add_rows(rows);
        if !has_borders {
            for column in table.column_iter_mut() {
                column.set_padding((0, 2));
            }
        }
        table.lines().map(|line| line.trim_end().to_owned()).collect()
    }
}

/// A line on standard error that is rewritten while something goes on.
///
/// Stages become lines of their own and details are left out where standard error is no
/// terminal.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    stage: String,
    on_line: bool,
}

impl Io<'_> {
    /// Writes a line on standard error. It is a courtesy: if nobody can read it, the work goes on.
    pub(crate) fn note(&mut self, text: &str) {
        let is_coloured = self.err_is_terminal && self.environment.has_colours;
        let _ = writeln!(self.err, "{}", if is_coloured { labelled(text) } else { text.to_owned() });
    }

    /// Says what went wrong. There is nowhere left to say that standard error is gone.
    pub(crate) fn report(&mut self, failure: &Failure) {
        let mut text = Vec::new();
        let _ = failure.print(&mut text, self.format);
        if let Some(text) = String::from_utf8_lossy(&text).strip_suffix('\n') {
            self.note(text);
        }
    }

    /// A new stage has begun.
    pub(crate) fn stage(&mut self, text: &str) {
        if self.progress.stage == text {
            return;
        }
        text.clone_into(&mut self.progress.stage);
        if self.err_is_terminal {
            self.rewrite(text);
        } else {
            self.note(text);
        }
    }

    /// The same, for a stage that is shown on a terminal only.
    pub(crate) fn stage_on_terminal(&mut self, text: &str) {
        if self.err_is_terminal {
            self.stage(text);
        }
    }

    /// Something new within the stage.
    pub(crate) fn detail(&mut self, text: &str) {
        if self.err_is_terminal {
            self.rewrite(&format!("{}: {text}", self.progress.stage));
        }
    }

    /// Takes the line of progress away.
    pub(crate) fn clear_progress(&mut self) {
        if self.progress.on_line {
            self.rewrite("");
            self.progress.on_line = false;
        }
    }

    fn rewrite(&mut self, text: &str) {
        self.progress.on_line = true;
        let _ = write!(self.err, "\r\x1b[2K{text}").and_then(|()| self.err.flush());
    }
}

/// So many of something: `1 key`, `2 keys`.
pub fn counted(count: u64, name: &str) -> String {
    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {name}{plural}")
}

/// Text as one word of a command that is pasted into a POSIX shell or fish. Backslashes stand outside the
/// quotes, because fish takes them for escapes inside.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,@+=".contains(c);
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.to_owned();
    }
    let inner = word.chars().map(|c| if matches!(c, '\'' | '\\') { format!(r"'\{c}'") } else { c.into() });
    format!("'{}'", inner.collect::<String>())
}

/// Bytes as one word of a line: text stays as it is; control characters,
/// backslashes and what is not UTF-8 become `\t`, `\n`, `\r`, `\\` or `\xHH`.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\t' => out.push_str("\\t"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\\' => out.push_str("\\\\"),
                c if c.is_control() => {
                    let mut buffer = [0; 4];
                    hex(&mut out, c.encode_utf8(&mut buffer).as_bytes());
                }
                c => out.push(c),
            }
        }
        hex(&mut out, chunk.invalid());
    }
    out
}

/// The most characters of a value that a table shows: it is as wide as its longest cell.
const WIDEST_CELL: usize = 80;

/// A value as a cell of a table; a long one is cut, and its size told.
pub(crate) fn cell(value: &[u8]) -> String {
    // A character has 4 bytes at most, so that this is enough to see that there are more.
    let shown = escape(value.get(..=4 * WIDEST_CELL).unwrap_or(value));
    if shown.chars().nth(WIDEST_CELL).is_none() {
        return shown;
    }
    let begin: String = shown.chars().take(WIDEST_CELL).collect();
    format!("{begin}… ({})", human_size(value.len() as u64))
}

fn hex(out: &mut String, bytes: &[u8]) {
    out.extend(bytes.iter().map(|byte| format!("\\x{byte:02x}")));
}

/// A JSON object with fields that `json!` can't write: bytes, and those that may be left out.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Object(Map<String, Value>);

impl Object {
    pub(crate) fn new(object: Value) -> Self {
        Self(fields(object))
    }

    pub(crate) fn with(mut self, name: &str, value: impl Serialize) -> Self {
        self.0.insert(name.to_owned(), json!(value));
        self
    }

    pub(crate) fn some(self, name: &str, value: Option<impl Serialize>) -> Self {
        if let Some(value) = value { self.with(name, value) } else { self }
    }

    /// Adds bytes as the API shows them: as text, or in Base64 under `name_base64`.
    pub(crate) fn bytes(mut self, name: &str, bytes: &[u8]) -> Self {
        insert_bytes(&mut self.0, name, bytes);
        self
    }

    pub(crate) fn some_bytes(self, name: &str, bytes: Option<&Bytes>) -> Self {
        if let Some(bytes) = bytes { self.bytes(name, bytes) } else { self }
    }

    /// Leaves fields out, also in their form in Base64.
    pub(crate) fn without(mut self, names: &[&str]) -> Self {
        self.0.retain(|name, _| !names.contains(&name.trim_end_matches("_base64")));
        self
    }
}

/// An object with a key alone.
pub(crate) fn key_json(key: &Bytes) -> Object {
    Object::default().bytes("key", key)
}

/// An item as the API shows it.
pub(crate) fn item_json(item: &Item) -> Object {
    let Item { key, value, create_revision, mod_revision, version, lease } = item;
    Object::new(
        json!({ "create_revision": create_revision, "mod_revision": mod_revision, "version": version }),
    )
    .bytes("key", key)
    .some_bytes("value", value.as_ref())
    .some("lease", *lease)
}

/// A size for people: `512 B`, `1.5 MiB`.
pub(crate) fn human_size(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut size = bytes as f64;
    let mut unit = "B";
    for next in UNITS {
        // Rounded to one digit, 1023.95 would read 1024.0.
        if size < 1023.95 {
            break;
        }
        size /= 1024.0;
        unit = next;
    }
    format!("{size:.1} {unit}")
}

/// A value if it is known, or a dash.
pub(crate) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Captured;

    #[test]
    fn escaped_bytes_are_one_word_and_readable() {
        assert_eq!(escape("käse 1".as_bytes()), "käse 1");
        assert_eq!(escape(b"a\tb\nc\\d\r\0\x7f"), "a\\tb\\nc\\\\d\\r\\x00\\x7f");
        assert_eq!(escape(b"\xff\xc3a"), "\\xff\\xc3a");
        assert_eq!(escape("\u{85}".as_bytes()), "\\xc2\\x85");
    }

    #[test]
    fn a_long_value_takes_one_cell_of_bounded_width() {
        assert_eq!(cell("käse".as_bytes()), "käse");
        assert_eq!(cell("ü".repeat(WIDEST_CELL).as_bytes()), "ü".repeat(WIDEST_CELL));
        let cut = format!("{}… (1.0 MiB)", "ü".repeat(WIDEST_CELL));
        assert_eq!(cell("ü".repeat(512 << 10).as_bytes()), cut);
        assert!(cell(&[0xff; 1_000]).ends_with("\\xff… (1000 B)"));
    }

    #[test]
    fn sizes_are_rounded_to_their_unit() {
        for (bytes, shown) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1_572_864, "1.5 MiB"),
            (1_048_575, "1.0 MiB"),
            (u64::MAX, "16384.0 PiB"),
        ] {
            assert_eq!(human_size(bytes), shown);
        }
    }

    #[test]
    fn text_columns_are_aligned_without_borders() {
        let mut captured = Captured::default();
        let rows = vec![vec!["1".to_owned(), "long".to_owned()], vec!["22".to_owned(), "x".to_owned()]];
        captured.io().rows(&["ID", "NAME"], rows.clone()).unwrap();
        assert_eq!(captured.out(), "ID  NAME\n1   long\n22  x\n");
        let mut captured = Captured::default();
        Io { format: Format::Table, ..captured.io() }.rows(&["ID", "NAME"], rows).unwrap();
        assert!(captured.out().starts_with('┌'), "{}", captured.out());
    }

    #[test]
    fn only_terminals_get_colours_and_only_unless_they_are_declined() {
        let shown = |is_terminal, variables: &[(&str, &str)]| {
            let find =
                |name: &str| variables.iter().find(|(it, _)| *it == name).map(|(_, value)| value.into());
            let mut captured = Captured {
                out_is_terminal: is_terminal,
                environment: Environment::of(find),
                ..Captured::default()
            };
            let mut io = Io { err_is_terminal: is_terminal, ..captured.io() };
            io.line_in(GOOD, "well").unwrap();
            io.report(&Failure::usage("m"));
            format!("{}{}", captured.out(), captured.err())
        };
        assert_eq!(shown(true, &[("NO_COLOR", "")]), "\x1b[32mwell\x1b[0m\n\x1b[1m\x1b[31merror:\x1b[0m m\n");
        for plain in [shown(false, &[]), shown(true, &[("NO_COLOR", "1")]), shown(true, &[("TERM", "dumb")])]
        {
            assert_eq!(plain, "well\nerror: m\n");
        }
    }

    #[test]
    fn progress_is_lines_of_stages_where_there_is_no_terminal() {
        let mut captured = Captured::default();
        let mut io = captured.io();
        io.stage("one");
        io.detail("50 %");
        io.stage("one");
        io.stage("two");
        io.clear_progress();
        assert_eq!(captured.err(), "one\ntwo\n");
    }
}
