//! Incremental parser for server-sent events.
//!
//! It handles only the line format: comments, fields, and the empty line that ends a message. The result does
//! not depend on chunk boundaries.

use std::mem;

/// One message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Message {
    /// The event type; empty if it has none.
    pub(crate) event: String,
    /// The data lines, joined by line feeds.
    pub(crate) data: String,
}

/// Why a stream is not a valid event stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SseError {
    #[error("the event stream is not UTF-8")]
    NotUtf8,
    #[error("a message in the event stream is larger than {limit} bytes")]
    TooLarge { limit: usize },
}

/// Splits a byte stream into messages.
#[derive(Debug)]
pub(crate) struct Parser {
    limit: usize,
    /// The current, incomplete line.
    line: Vec<u8>,
    /// Set if the last byte was a carriage return, so that a following line feed is skipped.
    after_return: bool,
    at_start: bool,
    message: Message,
    has_data: bool,
}

impl Parser {
    /// Creates a parser for messages of at most `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            line: Vec::new(),
            after_return: false,
            at_start: true,
            message: Message::default(),
            has_data: false,
        }
    }

    /// Consumes bytes from `chunk` until a message is complete or the chunk is empty.
    ///
    /// # Errors
    /// `NotUtf8` or `TooLarge`. The rest of the stream cannot be parsed after either.
    pub(crate) fn next(&mut self, chunk: &mut &[u8]) -> Result<Option<Message>, SseError> {
        while !chunk.is_empty() {
            // A line may end with CR LF, even across two chunks.
            if mem::take(&mut self.after_return)
                && let Some(rest) = chunk.strip_prefix(b"\n")
            {
                *chunk = rest;
                continue;
            }

            // Buffer everything up to the end of the line or of the chunk.
            let end = chunk.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
            let (start, rest) = chunk.split_at(end.unwrap_or(chunk.len()));
            if self.line.len() + start.len() + self.message.data.len() > self.limit {
                return Err(SseError::TooLarge { limit: self.limit });
            }
            self.line.extend_from_slice(start);
            *chunk = rest;

            let Some((ending, rest)) = rest.split_first() else { break };
            *chunk = rest;
            self.after_return = *ending == b'\r';
            let line = mem::take(&mut self.line);
            if let Some(message) = self.end_line(&line)? {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    fn end_line(&mut self, line: &[u8]) -> Result<Option<Message>, SseError> {
        let line = std::str::from_utf8(line).map_err(|_| SseError::NotUtf8)?;
        let line = if mem::take(&mut self.at_start) { line.trim_start_matches('\u{feff}') } else { line };
        if line.is_empty() {
            return Ok(self.end_message());
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.message.event),
            "data" => {
                if mem::replace(&mut self.has_data, true) {
                    self.message.data.push('\n');
                }
                self.message.data.push_str(value);
            }
            // Ignore comments, which have no field name, and all other fields. IDs are not needed, because
            // the data contains every revision.
            _ => {}
        }
        Ok(None)
    }

    /// Finishes the current message, discarding it if it has no data.
    fn end_message(&mut self) -> Option<Message> {
        let message = mem::take(&mut self.message);
        mem::take(&mut self.has_data).then_some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Message>, SseError> {
        let mut parser = Parser::new(1024);
        let mut messages = Vec::new();
        for mut chunk in chunks {
            while let Some(message) = parser.next(&mut chunk)? {
                messages.push(message);
            }
            assert!(chunk.is_empty(), "the whole chunk is consumed");
        }
        Ok(messages)
    }

    fn message(event: &str, data: &str) -> Message {
        Message { event: event.to_owned(), data: data.to_owned() }
    }

    #[test]
    fn fields_become_messages() {
        let text = "\u{feff}: hello\n\nevent: created\nid: 5\ndata: {}\n\nevent:change\ndata: a\ndata:  b\nretry: 3\n\n\
                    id: 9\n\nnonsense\ndata\n\nevent: cut off\ndata: x\n";
        let expected = [message("created", "{}"), message("change", "a\n b"), message("", "")];
        assert_eq!(parse([text.as_bytes()]).unwrap(), expected);
    }

    #[test]
    fn all_line_endings_are_accepted() {
        let expected = [message("e", "1"), message("", "2")];
        for ending in ["\n", "\r", "\r\n"] {
            let text = "event: e|data: 1||data: 2||".replace('|', ending);
            assert_eq!(parse([text.as_bytes()]).unwrap(), expected, "{ending:?}");
        }
    }

    #[test]
    fn oversized_message_is_rejected_before_completion() {
        let line = format!("data: {}\n", "x".repeat(400));
        let outcome = parse([line.as_bytes(), line.as_bytes(), line.as_bytes()]);
        assert_eq!(outcome, Err(SseError::TooLarge { limit: 1024 }));
        assert_eq!(parse(["x".repeat(2000).as_bytes()]), Err(SseError::TooLarge { limit: 1024 }));
        let many = format!("{line}\n").repeat(10);
        assert_eq!(parse([many.as_bytes()]).unwrap().len(), 10);
    }

    #[test]
    fn invalid_utf8_is_rejected() {
        assert_eq!(parse([&b"data: \xff\n\n"[..]]), Err(SseError::NotUtf8));
    }

    /// Generates streams from the significant tokens, in any order.
    fn streams() -> impl Strategy<Value = String> {
        let part = prop_oneof![
            Just("data: "),
            Just("event: change"),
            Just("id: 7"),
            Just(": comment"),
            Just("\n"),
            Just("\r"),
            Just("\r\n"),
            Just("\n\n"),
            Just("ä€"),
            Just(":"),
            Just("\0"),
        ];
        proptest::collection::vec(part, 0..40).prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn chunk_boundaries_do_not_matter(
            stream in streams(), cuts in proptest::collection::vec(0_usize..200, 0..12),
        ) {
            let bytes = stream.as_bytes();
            let mut cuts: Vec<_> = cuts.into_iter().map(|cut| cut.min(bytes.len())).collect();
            cuts.extend([0, bytes.len()]);
            cuts.sort_unstable();
            let chunks = cuts.windows(2).map(|cut| &bytes[cut[0]..cut[1]]);
            prop_assert_eq!(parse(chunks), parse([bytes]));
        }

        #[test]
        fn messages_round_trip(
            messages in proptest::collection::vec(("[a-z]{0,5}", "[^\r\0]{0,30}"), 0..8),
        ) {
            let mut stream = String::new();
            let mut expected = Vec::new();
            for (event, data) in messages {
                stream.extend(["event: ", &event, "\n"]);
                data.split('\n').for_each(|line| stream.extend(["data: ", line, "\n"]));
                stream.push('\n');
                expected.push(Message { event, data });
            }
            prop_assert_eq!(parse([stream.as_bytes()]).unwrap(), expected);
        }
    }
}
