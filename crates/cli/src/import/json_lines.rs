//! JSON lines: one key each, however the file is cut into reads.

use std::fs::File;
use std::io::{BufRead, BufReader, Read as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;

use super::{Record, Source};
use crate::failure::Failure;
use crate::output::Io;

/// Several times what the largest key and value take.
const LONGEST_LINE: usize = 64 << 20;

/// Lines of a file, or of standard input.
#[derive(Debug)]
pub(super) struct LineSource {
    file: Option<BufReader<File>>,
    from_line: u64,
    /// True after a line without an end: a terminal would be read on behind Ctrl-D.
    has_ended: bool,
    /// The number of the last line that was given out.
    line: u64,
    /// Bytes that were read.
    read: u64,
    /// Bytes of the file; 0 for a pipe.
    size: u64,
}

impl LineSource {
    /// Passes over the lines before `from_line`.
    pub(super) fn new(file: Option<File>, from_line: u64) -> Self {
        let size = file.as_ref().and_then(|file| file.metadata().ok()).map_or(0, |about| about.len());
        Self { file: file.map(BufReader::new), from_line, has_ended: false, line: 0, read: 0, size }
    }

    /// The next line, without its end.
    fn next_line(&mut self, io: &mut Io<'_>) -> Result<Option<Vec<u8>>, Failure> {
        let input: &mut dyn BufRead = if let Some(file) = &mut self.file { file } else { &mut *io.input };
        let mut line = Vec::new();
        let read = input.take(LONGEST_LINE as u64 + 1).read_until(b'\n', &mut line);
        let read =
            read.map_err(|error| Failure::failed("input", format!("cannot read the input: {error}")))?;
        self.read += read as u64;
        self.has_ended = line.pop_if(|last| *last == b'\n').is_none();
        if line.len() > LONGEST_LINE {
            return Err(self.refuse(&format!("is longer than {LONGEST_LINE} bytes")));
        }
        Ok((read > 0).then_some(line))
    }

    fn decode(&self, line: &[u8]) -> Result<Record, Failure> {
        let body: LineBody = serde_json::from_slice(line).map_err(|error| {
            // Its place is that in the line; which line it is, is told in front.
            let reason = error.to_string();
            self.refuse(&format!("is no JSON object of a key and a value: {}", without_line(&reason)))
        })?;
        let key = self.bytes("key", body.key, body.key_base64)?;
        let value = self.bytes("value", body.value, body.value_base64)?;
        Ok(Record { key, value, line: self.line })
    }

    fn bytes(&self, name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, Failure> {
        match (text, base64) {
            (Some(text), None) => Ok(text.into()),
            (None, Some(base64)) => STANDARD
                .decode(base64)
                .map(Bytes::from)
                .map_err(|error| self.refuse(&format!("holds no Base64 in \"{name}_base64\": {error}"))),
            (None, None) => Err(self.refuse(&format!("has neither \"{name}\" nor \"{name}_base64\""))),
            (Some(_), Some(_)) => Err(self.refuse(&format!("has both \"{name}\" and \"{name}_base64\""))),
        }
    }

    fn refuse(&self, what: &str) -> Failure {
        Failure::failed("input", format!("line {} {what}", self.line))
    }
}

/// A message of the JSON reader without the number of the line, which is always 1.
fn without_line(reason: &str) -> String {
    reason.replace(" at line 1 column ", " at column ")
}

impl Source for LineSource {
    const UNIT: &'static str = "line";

    fn share(&self) -> Option<f64> {
        (self.size > 0).then(|| self.read as f64 / self.size as f64)
    }

    fn next(&mut self, io: &mut Io<'_>) -> Result<Option<Record>, Failure> {
        while !self.has_ended {
            self.line += 1;
            let Some(line) = self.next_line(io)? else { return Ok(None) };
            if self.line >= self.from_line && !line.trim_ascii().is_empty() {
                return self.decode(&line).map(Some);
            }
        }
        Ok(None)
    }
}

#[derive(Debug, Deserialize)]
struct LineBody {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}
