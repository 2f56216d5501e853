//! The JSON lines source: one key per line.

use std::io::{BufRead, BufReader, Read as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;

use super::{Record, Source};
use crate::failure::Failure;
use crate::output::escape;

/// Maximum line length, several times the size of the largest key and value.
const MAX_LINE_BYTES: usize = 64 << 20;
/// The longest TTL that a cluster grants, in seconds.
const MAX_TTL: u64 = 9_000_000_000;

/// The hint for input that another program wrote. Keys with a lease are dropped, or a lock would never expire.
pub(super) const CONVERSIONS: &str = r#"convert the input, and import the result:
  from Consul:       consul kv export | jq -c '.[] | {key, value_base64: .value}'
  from etcd:         etcdctl get '' --prefix -w json | jq -c '.kvs[]? | select(.lease | not) | {key_base64: .key, value_base64: (.value // "")}'
  without Base64:    jq -c 'select(.lease | not) | {key, key_base64, value, value_base64, ttl}' FILE
`kvorum apply FILE` reads Consul's export as it is, and skips its locks"#;

/// Lines of a file, or of standard input.
pub(crate) struct LineSource<'a> {
    /// The text, decoded to UTF-8.
    input: Box<dyn BufRead + Send + 'a>,
    /// What messages call the input.
    name: &'a Path,
    from_line: u64,
    /// Set after a line without a newline; otherwise a terminal would be read again after Ctrl-D.
    is_eof: bool,
    /// The number of the last line returned.
    line: u64,
    /// Bytes read so far.
    read: u64,
    /// The size of the whole text, or 0 for a pipe.
    size: u64,
}

impl<'a> LineSource<'a> {
    /// Creates a source that skips the lines before `from_line`.
    pub(crate) fn new(input: impl BufRead + Send + 'a, name: &'a Path, from_line: u64, size: u64) -> Self {
        let input = Box::new(BufReader::new(kvorum_text_file::decode(input)));
        Self { input, name, from_line, is_eof: false, line: 0, read: 0, size }
    }

    /// Returns the size of the text read so far, in bytes of UTF-8.
    pub(super) fn bytes_read(&self) -> u64 {
        self.read
    }

    /// Reads the next line, without its newline.
    fn next_line(&mut self) -> Result<Option<Vec<u8>>, Failure> {
        let mut line = Vec::new();
        let read = self.input.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut line);
        let read =
            read.map_err(|error| Failure::cannot_read(self.name, format!("line {}: {error}", self.line)))?;
        self.read += read as u64;
        self.is_eof = line.pop_if(|last| *last == b'\n').is_none();
        if line.len() > MAX_LINE_BYTES {
            return Err(self.line_error(&format!("is longer than {MAX_LINE_BYTES} bytes")));
        }
        Ok((read > 0).then_some(line))
    }

    fn decode(&self, line: &[u8]) -> Result<Record, Failure> {
        let body: LineBody = serde_json::from_slice(line).map_err(|error| self.json_error(line, &error))?;
        let key = self.bytes("key", body.key, body.key_base64)?;
        let value = self.bytes("value", body.value, body.value_base64)?;
        if body.ttl.is_some_and(|ttl| ttl > MAX_TTL) {
            return Err(self.line_error(&format!("has a \"ttl\" of more than {MAX_TTL} seconds")));
        }
        Ok(Record { key, value, ttl: body.ttl, line: self.line })
    }

    fn json_error(&self, line: &[u8], error: &serde_json::Error) -> Failure {
        let reason = error.to_string();
        if let Some(rest) = reason.strip_prefix("unknown field `")
            && let Some((field, _)) = rest.rsplit_once("`, expected ")
        {
            let field = escape(field.as_bytes());
            let what = format!("has the field \"{field}\", which `kvorum export` does not write");
            return self.line_error(&what).multiline_hint(CONVERSIONS);
        }

        // The parser's position is within the line; the line number is added as a prefix.
        let failure = self
            .line_error(&format!("is not a JSON object with a key and a value: {}", without_line(&reason)));
        // Consul exports one array.
        if line.starts_with(b"[") { failure.multiline_hint(CONVERSIONS) } else { failure }
    }

    fn bytes(&self, name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, Failure> {
        match (text, base64) {
            (Some(text), None) => Ok(text.into()),
            (None, Some(base64)) => STANDARD.decode(base64).map(Bytes::from).map_err(|error| {
                self.line_error(&format!("has invalid Base64 in \"{name}_base64\": {error}"))
            }),
            (None, None) => Err(self.line_error(&format!("has neither \"{name}\" nor \"{name}_base64\""))),
            (Some(_), Some(_)) => Err(self.line_error(&format!("has both \"{name}\" and \"{name}_base64\""))),
        }
    }

    fn line_error(&self, what: &str) -> Failure {
        Failure::failed("input", format!("line {} {what}", self.line))
    }
}

/// Removes the line number, which is always 1, from a JSON parser error.
fn without_line(reason: &str) -> String {
    reason.replace(" at line 1 column ", " at column ")
}

impl Source for LineSource<'_> {
    const UNIT: &'static str = "line";

    fn fraction_read(&self) -> Option<f64> {
        (self.size > 0).then(|| self.read as f64 / self.size as f64)
    }

    fn next(&mut self) -> Result<Option<Record>, Failure> {
        while !self.is_eof {
            self.line += 1;
            let Some(line) = self.next_line()? else { return Ok(None) };
            // `cat` keeps the byte order mark of each file.
            let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&line);
            if self.line >= self.from_line && !line.trim_ascii().is_empty() {
                return self.decode(line).map(Some);
            }
        }
        Ok(None)
    }
}

/// The fields that `export` writes. Any other field may change what these mean.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct LineBody {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    ttl: Option<u64>,
}
