//! Minimal HTTP/1.1 for the load generator: request templates with a placeholder for the key, and an
//! incremental response parser.
//!
//! An HTTP library is not used because the generator shares the machine with the servers it measures, so its
//! own CPU time distorts the result. All requests of a run have the same shape, so the headers are built once
//! per connection and patched in place, and nothing is allocated per operation. Against the same no-op
//! server, 256-byte puts cost 5.9 µs of CPU each with 64 clients and 9.5 µs with 1,000; hyper's low-level
//! client, without any bookkeeping, costs 7.4 and 14.5 µs.
//!
//! This module does no I/O and knows nothing of clocks or keys. Whatever a server sends, the parser yields a
//! [`Response`] or [`Malformed`], keeps a bounded prefix of the body, and never panics.

use std::io::Write as _;

use http::HeaderValue;

/// Maximum length of a status or header line.
const MAX_LINE: usize = 16 * 1024;
/// Maximum number of header lines.
const MAX_HEADERS: usize = 256;

/// The server's bytes are not a valid HTTP/1.1 response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed response: {0}")]
pub(crate) struct Malformed(&'static str);

/// A complete response, without its body.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Response {
    /// The status code.
    pub(crate) status: u16,
    /// Body length in bytes.
    pub(crate) body_len: u64,
    /// The `Retry-After` header, if it is a number of seconds.
    pub(crate) retry_after_seconds: Option<u64>,
    /// Whether the server closes the connection after this response.
    pub(crate) close: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum State {
    #[default]
    StatusLine,
    Headers {
        seen: usize,
    },
    Body {
        remaining: u64,
    },
    ChunkSize,
    Chunk {
        remaining: u64,
    },
    ChunkEnd,
    Trailers {
        seen: usize,
    },
    Done,
}

/// Incremental parser for responses to any request except HEAD. Accepts input in chunks of any size.
#[derive(Debug, Default)]
pub(crate) struct ResponseReader {
    state: State,
    response: Response,
    content_length: Option<u64>,
    chunked: bool,
    /// The buffered start of an incomplete line.
    line: Vec<u8>,
    /// The first bytes of the body.
    kept: Vec<u8>,
    keep: usize,
}

impl ResponseReader {
    /// Creates a parser that keeps at most the first `keep` bytes of each body.
    pub(crate) fn new(keep: usize) -> Self {
        Self { keep, ..Self::default() }
    }

    /// Resets the parser for the next response.
    pub(crate) fn reset(&mut self) {
        self.state = State::StatusLine;
        self.response = Response::default();
        self.content_length = None;
        self.chunked = false;
        self.line.clear();
        self.kept.clear();
    }

    /// Returns the kept prefix of the body received so far.
    pub(crate) fn body_start(&self) -> &[u8] {
        &self.kept
    }

    /// Parses the next bytes from the server. Returns the response once it is complete.
    ///
    /// # Errors
    /// [`Malformed`] if the bytes cannot continue a response. Bytes after the end of the response are
    /// malformed too, because no other request is outstanding.
    pub(crate) fn feed(&mut self, mut input: &[u8]) -> Result<Option<Response>, Malformed> {
        while !input.is_empty() {
            match self.state {
                State::Body { remaining } => {
                    let remaining = self.take_body(&mut input, remaining);
                    self.state = if remaining == 0 { State::Done } else { State::Body { remaining } };
                }
                State::Chunk { remaining } => {
                    let remaining = self.take_body(&mut input, remaining);
                    self.state = if remaining == 0 { State::ChunkEnd } else { State::Chunk { remaining } };
                }
                State::Done => return Err(Malformed("bytes after the end of the response")),
                State::StatusLine
                | State::Headers { .. }
                | State::ChunkSize
                | State::ChunkEnd
                | State::Trailers { .. } => self.take_line(&mut input)?,
            }
        }
        Ok((self.state == State::Done).then_some(self.response))
    }

    fn take_body(&mut self, input: &mut &[u8], remaining: u64) -> u64 {
        let here = usize::try_from(remaining).unwrap_or(usize::MAX).min(input.len());
        let (body, rest) = input.split_at(here);
        *input = rest;
        let wanted = self.keep.saturating_sub(self.kept.len()).min(here);
        self.kept.extend(body.iter().take(wanted));
        self.response.body_len = self.response.body_len.saturating_add(here as u64);
        remaining.saturating_sub(here as u64)
    }

    fn take_line(&mut self, input: &mut &[u8]) -> Result<(), Malformed> {
        let Some(end) = input.iter().position(|&byte| byte == b'\n') else {
            if self.line.len().saturating_add(input.len()) > MAX_LINE {
                return Err(Malformed("a header line is too long"));
            }
            self.line.extend_from_slice(input);
            *input = &[];
            return Ok(());
        };
        let (here, rest) = input.split_at(end);
        *input = rest.get(1..).unwrap_or_default();
        if self.line.is_empty() {
            return self.parse_line(here);
        }
        let mut line = std::mem::take(&mut self.line);
        line.extend_from_slice(here);
        let outcome = self.parse_line(&line);
        line.clear();
        self.line = line;
        outcome
    }

    fn parse_line(&mut self, line: &[u8]) -> Result<(), Malformed> {
        if line.len() > MAX_LINE {
            return Err(Malformed("a header line is too long"));
        }
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        match self.state {
            State::StatusLine => self.status_line(line),
            State::Headers { .. } if line.is_empty() => self.finish_headers(),
            State::Headers { seen } => {
                self.state = State::Headers { seen: count_header(seen)? };
                self.header(line)
            }
            State::ChunkSize => {
                let remaining = chunk_size(line)?;
                self.state =
                    if remaining == 0 { State::Trailers { seen: 0 } } else { State::Chunk { remaining } };
                Ok(())
            }
            State::ChunkEnd if line.is_empty() => {
                self.state = State::ChunkSize;
                Ok(())
            }
            State::ChunkEnd => Err(Malformed("a chunk is longer than its size")),
            State::Trailers { .. } if line.is_empty() => {
                self.state = State::Done;
                Ok(())
            }
            State::Trailers { seen } => {
                self.state = State::Trailers { seen: count_header(seen)? };
                Ok(())
            }
            State::Body { .. } | State::Chunk { .. } | State::Done => Err(Malformed("unexpected line")),
        }
    }

    fn status_line(&mut self, line: &[u8]) -> Result<(), Malformed> {
        let rest = line.strip_prefix(b"HTTP/1.1 ").ok_or(Malformed("it does not begin with HTTP/1.1"))?;
        let (&code, reason) = rest.split_first_chunk::<3>().ok_or(Malformed("the status is truncated"))?;
        if !reason.is_empty() && !reason.starts_with(b" ") {
            return Err(Malformed("the status is not three digits"));
        }
        let status = number(&code, 10).ok_or(Malformed("the status is not three digits"))?;
        self.response.status = u16::try_from(status).unwrap_or_default();
        if self.response.status < 100 {
            return Err(Malformed("the status is below 100"));
        }
        self.state = State::Headers { seen: 0 };
        Ok(())
    }

    fn header(&mut self, line: &[u8]) -> Result<(), Malformed> {
        let colon = line.iter().position(|&byte| byte == b':').ok_or(Malformed("a header has no colon"))?;
        let (name, value) = line.split_at(colon);
        let value = value.get(1..).unwrap_or_default().trim_ascii();
        if name.eq_ignore_ascii_case(b"content-length") {
            let length = number(value, 10).ok_or(Malformed("the content length is not a number"))?;
            if self.content_length.is_some_and(|other| other != length) {
                return Err(Malformed("conflicting content lengths"));
            }
            self.content_length = Some(length);
        } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
            if !value.eq_ignore_ascii_case(b"chunked") {
                return Err(Malformed("the transfer encoding is not chunked"));
            }
            self.chunked = true;
        } else if name.eq_ignore_ascii_case(b"connection") {
            self.response.close |= value
                .split(|&byte| byte == b',')
                .any(|part| part.trim_ascii().eq_ignore_ascii_case(b"close"));
        } else if name.eq_ignore_ascii_case(b"retry-after") {
            self.response.retry_after_seconds = number(value, 10);
        }
        Ok(())
    }

    fn finish_headers(&mut self) -> Result<(), Malformed> {
        self.state = match (self.response.status, self.chunked, self.content_length) {
            (101, _, _) => return Err(Malformed("the server switched protocols")),
            (100..200, _, _) => {
                // An informational response; the final one follows.
                self.reset();
                return Ok(());
            }
            (_, true, Some(_)) => {
                return Err(Malformed("it has both a content length and a transfer encoding"));
            }
            (204 | 304, _, _) | (_, false, Some(0)) => State::Done,
            (_, true, None) => State::ChunkSize,
            (_, false, Some(remaining)) => State::Body { remaining },
            (_, false, None) => {
                return Err(Malformed("it has neither a content length nor chunks"));
            }
        };
        Ok(())
    }
}

fn count_header(seen: usize) -> Result<usize, Malformed> {
    if seen >= MAX_HEADERS {
        return Err(Malformed("it has too many headers"));
    }
    Ok(seen.saturating_add(1))
}

/// Parses an unsigned number. Returns `None` on invalid digits or overflow.
fn number(digits: &[u8], radix: u32) -> Option<u64> {
    if digits.is_empty() {
        return None;
    }
    digits.iter().try_fold(0_u64, |value, digit| {
        let digit = char::from(*digit).to_digit(radix)?;
        value.checked_mul(radix.into())?.checked_add(u64::from(digit))
    })
}

fn chunk_size(line: &[u8]) -> Result<u64, Malformed> {
    let digits = line.split(|&byte| byte == b';').next().unwrap_or_default().trim_ascii();
    if digits.is_empty() {
        return Err(Malformed("a chunk has no size"));
    }
    number(digits, 16).ok_or(Malformed("a chunk's size is not a hexadecimal number"))
}

/// A prebuilt request with a fixed-size slot for the key and, optionally, a gap for a value.
#[derive(Debug, Clone)]
pub(crate) struct RequestTemplate {
    /// Everything before the value, with a placeholder for the key.
    head: Vec<u8>,
    key_at: usize,
    key_size: usize,
    /// Offset of the idempotency key in `head`, if there is one.
    idempotency_at: Option<usize>,
    /// The bytes after the value.
    tail: &'static [u8],
    has_value: bool,
}

/// The fixed parts of a request: the method, the path around the key, and the body around the key and value.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shape {
    /// Method and path up to the key, or the whole path.
    pub(crate) start: &'static str,
    /// The part of the path that follows the key.
    pub(crate) query: &'static str,
    /// The body before the key, when the key is in the body.
    pub(crate) body_start: Option<&'static str>,
    /// The body between key and value.
    pub(crate) body_middle: &'static str,
    /// The body after the value.
    pub(crate) body_end: &'static str,
    /// Whether the body contains a value.
    pub(crate) has_value: bool,
}

impl RequestTemplate {
    /// Builds a template for requests of `shape` to `host` that carry `token`.
    pub(crate) fn new(
        shape: Shape,
        host: &str,
        token: Option<&HeaderValue>,
        key_size: usize,
        value_size: usize,
    ) -> Self {
        let Shape { start, query, body_start, body_middle, body_end, has_value } = shape;
        let key = "0".repeat(key_size);
        let value_size = if has_value { value_size } else { 0 };
        let path_key = if body_start.is_none() { key.as_str() } else { "" };
        let mut head = format!("{start}{path_key}{query} HTTP/1.1\r\nHost: {host}\r\n").into_bytes();
        if let Some(token) = token {
            head.extend([b"Authorization: ", token.as_bytes(), b"\r\n"].concat());
        }
        let rest = match body_start {
            Some(body_start) => {
                let body = format!("{body_start}{key}{body_middle}");
                let length = body.len() + value_size + body_end.len();
                format!("Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}")
            }
            None if has_value => format!("Content-Length: {value_size}\r\n\r\n"),
            None => "\r\n".to_owned(),
        };
        head.extend(rest.bytes());
        let key_at =
            if body_start.is_some() { head.len() - body_middle.len() - key_size } else { start.len() };
        Self { head, key_at, key_size, idempotency_at: None, tail: body_end.as_bytes(), has_value }
    }

    /// Sets or replaces the idempotency key, written as 32 hexadecimal digits.
    pub(crate) fn set_idempotency_key(&mut self, key: u128) {
        const NAME: &str = "Idempotency-Key: ";
        let at = *self.idempotency_at.get_or_insert_with(|| {
            let at = self.head.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            let line = format!("{NAME}{:032x}\r\n", 0);
            self.key_at += if self.key_at > at { line.len() } else { 0 };
            self.head.splice(at..at, line.bytes());
            at + NAME.len()
        });
        let mut slot = self.head.get_mut(at..).unwrap_or_default();
        write!(slot, "{key:032x}").expect("the slot holds 32 digits");
    }

    /// Returns the key's slot, to be overwritten before the request is sent.
    pub(crate) fn key_mut(&mut self) -> &mut [u8] {
        let end = self.key_at.saturating_add(self.key_size);
        self.head.get_mut(self.key_at..end).expect("the slot holds a key of this size")
    }

    /// Returns the bytes before and after the value.
    pub(crate) fn parts(&self) -> (&[u8], &'static [u8]) {
        (&self.head, self.tail)
    }

    /// Returns whether a value goes between the two parts.
    pub(crate) fn has_value(&self) -> bool {
        self.has_value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &[u8] =
        b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\nX-Any: thing\r\nretry-AFTER: 7\r\n\r\nhello";
    const CHUNKED: &[u8] =
        b"HTTP/1.1 503 Service Unavailable\r\nTransfer-Encoding: chunked\r\nConnection: x, close\r\n\r\n\
        3\r\nabc\r\nA;ext=1\r\n0123456789\r\n0\r\nTrailer: t\r\n\r\n";

    fn read_in_chunks(input: &[u8], size: usize) -> (Result<Option<Response>, Malformed>, Vec<u8>) {
        let mut reader = ResponseReader::new(64);
        let mut last = Ok(None);
        for chunk in input.chunks(size) {
            assert_eq!(last, Ok(None), "only the last chunk completes the response");
            last = reader.feed(chunk);
            if last.is_err() {
                break;
            }
        }
        (last, reader.body_start().to_vec())
    }

    #[test]
    fn response_parses_at_any_chunk_size() {
        let plain = Response { status: 200, body_len: 5, retry_after_seconds: Some(7), close: false };
        let chunked = Response { status: 503, body_len: 13, retry_after_seconds: None, close: true };
        for size in 1..=CHUNKED.len() {
            assert_eq!(read_in_chunks(PLAIN, size), (Ok(Some(plain)), b"hello".to_vec()));
            assert_eq!(read_in_chunks(CHUNKED, size), (Ok(Some(chunked)), b"abc0123456789".to_vec()));
        }
    }

    #[test]
    fn truncated_response_is_incomplete() {
        for whole in [PLAIN, CHUNKED] {
            for end in 0..whole.len() {
                assert_eq!(ResponseReader::new(8).feed(&whole[..end]), Ok(None));
            }
        }
    }

    #[test]
    fn malformed_responses_are_rejected() {
        let bad: &[&[u8]] = &[
            b"SSH-2.0-x\r\n",
            b"HTTP/1.0 200 OK\r\n",
            b"HTTP/1.1 20\r\n",
            b"HTTP/1.1 2x0 OK\r\n",
            b"HTTP/1.1 2000 OK\r\n",
            b"HTTP/1.1 099 OK\r\n",
            b"HTTP/1.1 101 Switching\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nno colon\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: -1\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999999999999\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nxyz\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nfffffffffffffffff\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nab\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nab",
            b"HTTP/1.1 204 No Content\r\n\r\nx",
        ];
        for input in bad {
            for size in [1, 7, input.len()] {
                let mut reader = ResponseReader::new(64);
                let rejected = input.chunks(size).any(|chunk| reader.feed(chunk).is_err());
                assert!(rejected, "{:?} in chunks of {size}", String::from_utf8_lossy(input));
            }
        }
        let mut endless = ResponseReader::new(8);
        assert!((0..MAX_LINE).any(|_| endless.feed(b"HT").is_err()), "line length is limited");
        let mut many = ResponseReader::new(8);
        many.feed(b"HTTP/1.1 200 OK\r\n").unwrap();
        assert!((0..=MAX_HEADERS).any(|_| many.feed(b"a: b\r\n").is_err()), "header count is limited");
    }

    #[test]
    fn reader_skips_1xx_and_is_reusable() {
        let mut reader = ResponseReader::new(2);
        let first =
            reader.feed(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\nContent-Length: 3\r\n\r\nabc");
        assert_eq!(first.unwrap().unwrap().status, 201);
        assert_eq!(reader.body_start(), b"ab", "only the requested prefix is kept");
        reader.reset();
        let second = reader.feed(b"HTTP/1.1 304 Not Modified\r\n\r\n").unwrap().unwrap();
        assert_eq!((second.status, second.body_len), (304, 0));
    }
}
