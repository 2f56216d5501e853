//! Output streams and formatting.
//!
//! Commands write to an [`Io`], never directly to the process's streams, so that tests capture exactly what a
//! user would see.
//!
//! [`Io`] escapes the control characters in all text that it prints, so a name needs no care at its call site.
//! The exceptions are explicit: [`Io::lines`] keeps line ends, and [`Io::raw_line`] and `Io::out` keep everything.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use bytes::Bytes;
use clap::builder::styling::{AnsiColor, Style};
use comfy_table::{Cell, ContentArrangement, Table, presets};
use kvorum_client::{Item, insert_bytes};
use kvorum_json::{Field, Fields};
use kvorum_units::first_chars;
pub(crate) use kvorum_units::{
    as_text, escape, escape_controls, human_size, pluralize, shell_quote, shell_quote_path,
};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::args::Format;
use crate::failure::{Failure, fields};
use crate::prompt::Terminal;

/// A command's input and output.
pub(crate) struct Io<'a> {
    pub(crate) input: &'a mut (dyn BufRead + Send),
    /// Returns `input` as a file, if it was redirected from a regular one.
    pub(crate) input_file: fn() -> Option<File>,
    pub(crate) out: &'a mut (dyn Write + Send),
    pub(crate) err: &'a mut (dyn Write + Send),
    pub(crate) in_is_terminal: bool,
    pub(crate) out_is_terminal: bool,
    pub(crate) err_is_terminal: bool,
    /// Used for prompts, even when stdin and stdout are redirected.
    pub(crate) terminal: Terminal,
    /// Output format of results and errors.
    pub(crate) format: Format,
    pub(crate) progress: Progress,
    pub(crate) environment: Environment,
}

/// Settings read from environment variables. Tests supply their own.
#[derive(Debug, Clone, Default)]
pub(crate) struct Environment {
    /// Whether terminal output is coloured.
    pub(crate) has_colours: bool,
    /// The user's configuration directory, if any.
    pub(crate) config_home: Option<PathBuf>,
    /// The user's directory for state that outlives a command, if any.
    pub(crate) state_home: Option<PathBuf>,
    /// The directory for temporary files, if any.
    pub(crate) temp_dir: Option<PathBuf>,
    /// `KVORUM_CONTEXT`, even if a flag overrides it.
    pub(crate) context: Option<String>,
    /// `KVORUM_ENDPOINTS`, even if a flag overrides it.
    pub(crate) endpoints: Option<String>,
}

impl Environment {
    fn from_process() -> Self {
        Self::from_vars(|name| std::env::var_os(name))
    }

    fn from_vars(variable: impl Fn(&str) -> Option<std::ffi::OsString>) -> Self {
        let set = |name| variable(name).filter(|value| !value.is_empty());
        let dir = |name| set(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        Self {
            has_colours: set("NO_COLOR").is_none() && set("TERM").is_none_or(|term| term != "dumb"),
            config_home: dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config"))),
            state_home: dir("XDG_STATE_HOME").or_else(|| Some(dir("HOME")?.join(".local/state"))),
            temp_dir: dir("TMPDIR").or_else(|| Some("/tmp".into())),
            context: set("KVORUM_CONTEXT").and_then(|name| name.into_string().ok()),
            endpoints: set("KVORUM_ENDPOINTS").and_then(|list| list.into_string().ok()),
        }
    }
}

/// Style for success and additions.
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();
/// Style for warnings.
pub(crate) const WARNING: Style = AnsiColor::Yellow.on_default();
/// Style for failures and removals.
pub(crate) const BAD: Style = AnsiColor::Red.on_default();

/// Colours the `error:`, `warning:` or `hint:` label at the start of each line.
fn colour_labels(text: &str) -> String {
    let labels = [("error:", BAD), ("warning:", WARNING), ("hint:", AnsiColor::Cyan.on_default())];
    let coloured = |line: &str| {
        let found =
            labels.iter().find_map(|(label, style)| Some((label, style.bold(), line.strip_prefix(label)?)));
        found.map_or_else(|| line.to_owned(), |(label, style, rest)| format!("{style}{label}{style:#}{rest}"))
    };
    text.split_inclusive('\n').map(coloured).collect()
}

/// Prints a message of one or more lines to the process's stderr, with its labels coloured on a terminal.
pub fn print_to_stderr(text: &str) {
    Streams::from_process().io().raw_notice(&escape_lines(text));
}

/// Escapes all control characters except line ends.
pub(crate) fn escape_lines(text: &str) -> String {
    text.split('\n').map(escape_controls).collect::<Vec<_>>().join("\n")
}

/// Size of the buffer for output that may be long. It is that of a pipe.
pub(crate) const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// The process's standard streams.
pub(crate) struct Streams {
    input: BufReader<io::Stdin>,
    out: BufWriter<io::Stdout>,
    err: io::Stderr,
}

impl Streams {
    pub(crate) fn from_process() -> Self {
        let out = BufWriter::with_capacity(OUTPUT_BUFFER_BYTES, io::stdout());
        Self { input: BufReader::new(io::stdin()), out, err: io::stderr() }
    }

    /// Borrows the streams as an [`Io`].
    pub(crate) fn io(&mut self) -> Io<'_> {
        Io {
            in_is_terminal: self.input.get_ref().is_terminal(),
            out_is_terminal: self.out.get_ref().is_terminal(),
            err_is_terminal: self.err.is_terminal(),
            input: &mut self.input,
            input_file: stdin_file,
            out: &mut self.out,
            err: &mut self.err,
            terminal: Terminal::Controlling,
            format: Format::default(),
            progress: Progress::default(),
            environment: Environment::from_process(),
        }
    }
}

fn stdin_file() -> Option<File> {
    let file = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    is_regular(&file).then_some(file)
}

/// Returns whether `file` is a regular file, which can be read twice.
pub(crate) fn is_regular(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_file())
}

impl<'a> Io<'a> {
    /// Takes standard input, for a reader that keeps state between reads. Later reads find it empty.
    pub(crate) fn take_input(&mut self) -> &'a mut (dyn BufRead + Send) {
        // `Empty` has no size, so nothing is allocated or leaked.
        let empty: &'a mut (dyn BufRead + Send) = Box::leak(Box::new(io::empty()));
        std::mem::replace(&mut self.input, empty)
    }

    /// Prints one line of output.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.raw_line(&escape_controls(text))
    }

    /// Prints several lines of output. The caller must escape or quote the names in them.
    pub(crate) fn lines(&mut self, text: &str) -> Result<(), Failure> {
        self.raw_line(&escape_lines(text))
    }

    /// Prints `text` unchanged, with a line end. It is for JSON, and for escaped fields with tabs between them.
    pub(crate) fn raw_line(&mut self, text: &str) -> Result<(), Failure> {
        self.out.write_all(text.as_bytes())?;
        Ok(self.out.write_all(b"\n")?)
    }

    /// Applies `style` to `text` if stdout is a terminal with colours enabled.
    pub(crate) fn paint(&self, style: Style, text: &str) -> String {
        if self.out_is_terminal && self.environment.has_colours {
            format!("{style}{text}{style:#}")
        } else {
            text.to_owned()
        }
    }

    /// Prints one line in the given style.
    pub(crate) fn styled_line(&mut self, style: Style, text: &str) -> Result<(), Failure> {
        self.raw_line(&self.paint(style, &escape_controls(text)))
    }

    /// Prints `message` on a terminal if a list is empty. Piped output stays empty, so that lines can be
    /// counted.
    pub(crate) fn notice_if_empty(&mut self, is_empty: bool, message: &str) {
        if is_empty && self.out_is_terminal && self.format == Format::Text {
            self.notice(message);
        }
    }

    /// Returns whether the output format is JSON.
    pub(crate) fn is_json(&self) -> bool {
        self.format == Format::Json
    }

    /// Prints one line of JSON.
    pub(crate) fn json(&mut self, json: &impl Serialize) -> Result<(), Failure> {
        self.raw_line(&serde_json::to_string(json).expect("plain fields always serialize"))
    }

    /// Prints a command's result as text or JSON.
    pub(crate) fn done(&mut self, text: &str, json: &impl Serialize) -> Result<(), Failure> {
        if self.is_json() { self.json(json) } else { self.line(text) }
    }

    /// Prints a command's result as several [lines](Self::lines) of text, or as JSON.
    pub(crate) fn done_lines(&mut self, text: &str, json: &impl Serialize) -> Result<(), Failure> {
        if self.is_json() { self.json(json) } else { self.lines(text) }
    }

    /// Prints a command's result as text, JSON, or a one-row table with `cells` under `header`.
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

    /// Prints a list as `json`, as one line per entry, or as a table under `header`.
    pub(crate) fn list<T>(
        &mut self,
        entries: &[T],
        json: &impl Serialize,
        line: impl Fn(&T) -> String,
        header: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.json(json),
            Format::Text => {
                for entry in entries {
                    self.line(&line(entry))?;
                }
                Ok(())
            }
            Format::Table => self.rows(header, entries.iter().map(row)),
        }
    }

    /// Prints an item's key and value separated by a tab, or only the key if the value was not requested.
    pub(crate) fn item(&mut self, item: &Item) -> Result<(), Failure> {
        let key = escape(&item.key);
        let Some(value) = &item.value else { return self.raw_line(&key) };
        self.out.write_all(key.as_bytes())?;
        self.out.write_all(b"\t")?;
        self.raw_line(&escape(value))
    }

    /// Prints rows under a header, aligned in columns or with borders.
    pub(crate) fn rows(
        &mut self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Result<(), Failure> {
        for line in self.render_rows(header, rows) {
            self.line(&line)?;
        }
        Ok(())
    }

    /// Returns the lines that [`Self::rows`] prints.
    pub(crate) fn render_rows(
        &self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Vec<String> {
        // Escape before the layout, which depends on the cells' widths.
        let escape_row = |row: Vec<String>| -> Vec<Cell> {
            row.iter().map(|cell| Cell::new_owned(escape_controls(cell).into_owned())).collect()
        };
        let rows = rows.into_iter().map(escape_row);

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

/// A progress line on stderr that is updated in place.
///
/// If stderr is not a terminal, each stage is printed on its own line and details are omitted.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    stage: String,
    on_line: bool,
}

impl Io<'_> {
    /// Prints a line to stderr. Best effort: write errors are ignored.
    pub(crate) fn notice(&mut self, text: &str) {
        self.raw_notice(&escape_controls(text));
    }

    fn raw_notice(&mut self, text: &str) {
        let is_coloured = self.err_is_terminal && self.environment.has_colours;
        let _ = writeln!(self.err, "{}", if is_coloured { colour_labels(text) } else { text.to_owned() });
    }

    /// Prints a failure to stderr. Write errors are ignored, because they could not be reported anywhere.
    pub(crate) fn report(&mut self, failure: &Failure) {
        let mut text = Vec::new();
        let _ = failure.print(&mut text, self.format);
        if let Some(text) = String::from_utf8_lossy(&text).strip_suffix('\n') {
            self.raw_notice(text);
        }
    }

    /// Starts a new progress stage.
    pub(crate) fn stage(&mut self, text: &str) {
        if self.progress.stage == text {
            return;
        }
        text.clone_into(&mut self.progress.stage);
        if self.err_is_terminal {
            self.rewrite(text);
        } else {
            self.notice(text);
        }
    }

    /// Starts a new progress stage that is shown only on a terminal.
    pub(crate) fn stage_on_terminal(&mut self, text: &str) {
        if self.err_is_terminal {
            self.stage(text);
        }
    }

    /// Updates the detail text of the current stage.
    pub(crate) fn detail(&mut self, text: &str) {
        if self.err_is_terminal {
            self.rewrite(&format!("{}: {text}", self.progress.stage));
        }
    }

    /// Clears the progress line.
    pub(crate) fn clear_progress(&mut self) {
        if self.progress.on_line {
            self.rewrite("");
            self.progress.on_line = false;
        }
    }

    fn rewrite(&mut self, text: &str) {
        self.progress.on_line = true;
        let _ = write!(self.err, "\r\x1b[2K{}", escape_controls(text)).and_then(|()| self.err.flush());
    }
}

/// Quotes `name` as the last argument of a command, where it must not be taken for an option.
pub(crate) fn last_argument(name: &str) -> String {
    let separator = if name.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_quote(name))
}

/// Maximum characters of a value in a table, whose columns are as wide as their longest cell.
const MAX_CELL_CHARS: usize = 80;

/// Formats a value as a table cell. A long value is truncated and followed by its size.
pub(crate) fn cell(value: &[u8]) -> String {
    // A character takes at most 4 bytes, so this prefix is enough to detect an overlong value.
    let escaped = escape(value.get(..=4 * MAX_CELL_CHARS).unwrap_or(value));
    let head = first_chars(&escaped, MAX_CELL_CHARS);
    if head.len() == escaped.len() {
        return escaped;
    }
    format!("{head}… ({})", human_size(value.len() as u64))
}

/// Builder for JSON objects with fields that `json!` cannot express: bytes and optional fields.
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

    /// Adds bytes as the API encodes them: as text, or as Base64 under `name_base64`.
    pub(crate) fn bytes(mut self, name: &str, bytes: &[u8]) -> Self {
        insert_bytes(&mut self.0, name, bytes);
        self
    }

    pub(crate) fn some_bytes(self, name: &str, bytes: Option<&Bytes>) -> Self {
        if let Some(bytes) = bytes { self.bytes(name, bytes) } else { self }
    }

    /// Removes fields, including their `_base64` variants.
    pub(crate) fn without(mut self, names: &[&str]) -> Self {
        self.0.retain(|name, _| !names.contains(&name.trim_end_matches("_base64")));
        self
    }
}

/// Returns an object that contains only `key`.
pub(crate) fn key_json(key: &Bytes) -> Object {
    Object::default().bytes("key", key)
}

/// Returns an item in the API's JSON format. Fields are sorted by name, like those of an [`Object`].
pub(crate) fn item_json(item: &Item) -> Fields {
    Fields(vec![
        ("create_revision", Field::Number(Some(item.create_revision))),
        ("key", Field::Bytes(Some(item.key.clone()))),
        ("lease", Field::Number(item.lease)),
        ("mod_revision", Field::Number(Some(item.mod_revision))),
        ("value", Field::Bytes(item.value.clone())),
        ("version", Field::Number(Some(item.version))),
    ])
}

/// Returns [`item_json`] as an object to which fields can be added.
pub(crate) fn item_object(item: &Item) -> Object {
    Object::new(json!(item_json(item)))
}

/// Formats `value`, or a dash for `None`.
pub(crate) fn or_dash<T: ToString>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Captured;

    #[test]
    fn escape_keeps_text_and_encodes_control_bytes() {
        assert_eq!(escape("käse 1".as_bytes()), "käse 1");
        assert_eq!(escape(b"a\tb\nc\\d\r\0\x7f"), "a\\tb\\nc\\\\d\\r\\x00\\x7f");
        assert_eq!(escape(b"\xff\xc3a"), "\\xff\\xc3a");
        assert_eq!(escape("\u{85}".as_bytes()), "\\xc2\\x85");
    }

    #[test]
    fn every_kind_of_text_output_is_escaped() {
        let (name, shown) = ("a\x1b\n\t\u{202e}", r"a\x1b\n\t\xe2\x80\xae");
        let mut captured = Captured::default();
        let mut io = captured.io();
        io.line(name).unwrap();
        io.styled_line(GOOD, name).unwrap();
        io.rows(&["NAME", "ID"], [vec![name.to_owned(), "1".to_owned()]]).unwrap();
        io.notice(name);
        io.report(&Failure::failed("c", name).hint(name));
        io.err_is_terminal = true;
        io.stage(name);

        let header = format!("{:width$}  ID", "NAME", width = shown.len());
        assert_eq!(captured.out(), format!("{shown}\n{shown}\n{header}\n{shown}  1\n"));
        assert_eq!(
            captured.err(),
            format!("{shown}\nerror: {shown}\nhint: {shown}\ncode: c\n\r\x1b[2K{shown}")
        );
    }

    #[test]
    fn json_output_is_exact() {
        let name = "a\x1b\n\x7f\u{9b}\u{202e}";
        let mut captured = Captured::default();
        let mut io = Io { format: Format::Json, ..captured.io() };
        io.done(name, &name).unwrap();
        io.report(&Failure::usage(name));
        assert_eq!(serde_json::from_str::<Value>(captured.out()).unwrap(), name);
        assert_eq!(serde_json::from_str::<Value>(captured.err()).unwrap()["error"]["message"], name);
    }

    proptest::proptest! {
        #[test]
        fn item_json_equals_the_tree(text: String, binary: Vec<u8>, numbers: [i64; 3], lease: Option<i64>) {
            let (text, binary) = (Bytes::from(text), Bytes::from(binary));
            let [created, modified, version] = numbers;
            for (key, value) in [(&text, Some(&binary)), (&binary, Some(&text)), (&text, None)] {
                let item = Item::new(key.clone(), value.cloned(), created, modified, version).with_lease(lease);
                let tree = key_json(key).some_bytes("value", value).some("lease", lease).with("version", version);
                let tree = tree.with("create_revision", created).with("mod_revision", modified);
                assert_eq!(item_json(&item).to_vec(), serde_json::to_vec(&tree).unwrap());
            }
        }
    }

    #[test]
    fn multiline_error_keeps_only_its_line_ends() {
        let mut captured = Captured::default();
        captured.io().report(&Failure::failed("c", "a\n\x1b").multiline().hint("b\nc"));
        captured.io().report(&Failure::failed("c", "a\nb").multiline_hint("c\n\x1b"));
        let expected = "error: a\n\\x1b\nhint: b\\nc\ncode: c\nerror: a\\nb\nhint: c\n\\x1b\ncode: c\n";
        assert_eq!(captured.err(), expected);
    }

    #[test]
    fn last_argument_is_never_an_option() {
        assert_eq!(["bob", "a b", "-x"].map(last_argument), ["bob", "'a b'", "-- -x"]);
    }

    #[test]
    fn cell_truncates_long_values() {
        assert_eq!(cell("käse".as_bytes()), "käse");
        assert_eq!(cell("ü".repeat(MAX_CELL_CHARS).as_bytes()), "ü".repeat(MAX_CELL_CHARS));
        let cut = format!("{}… (1.0 MiB)", "ü".repeat(MAX_CELL_CHARS));
        assert_eq!(cell("ü".repeat(512 << 10).as_bytes()), cut);
        assert!(cell(&[0xff; 1_000]).ends_with("\\xff… (1000 B)"));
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
    fn colours_require_terminal_and_respect_no_color() {
        let output = |is_terminal, variables: &[(&str, &str)]| {
            let find =
                |name: &str| variables.iter().find(|(it, _)| *it == name).map(|(_, value)| value.into());
            let mut captured = Captured {
                out_is_terminal: is_terminal,
                environment: Environment::from_vars(find),
                ..Captured::default()
            };
            let mut io = Io { err_is_terminal: is_terminal, ..captured.io() };
            io.styled_line(GOOD, "well").unwrap();
            io.report(&Failure::usage("m"));
            format!("{}{}", captured.out(), captured.err())
        };
        assert_eq!(
            output(true, &[("NO_COLOR", "")]),
            "\x1b[32mwell\x1b[0m\n\x1b[1m\x1b[31merror:\x1b[0m m\ncode: invalid_input\n"
        );
        for plain in
            [output(false, &[]), output(true, &[("NO_COLOR", "1")]), output(true, &[("TERM", "dumb")])]
        {
            assert_eq!(plain, "well\nerror: m\ncode: invalid_input\n");
        }
    }

    #[test]
    fn progress_prints_one_line_per_stage_without_terminal() {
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
