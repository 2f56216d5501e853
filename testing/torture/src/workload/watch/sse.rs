//! Incremental parser for server-sent events.
//!
//! This parser is deliberately independent of the one in `kvorum-client`: the checkers must see what the
//! server sent, not what the client library makes of it. It also keeps the `id` field, which the client
//! ignores and the torture checks against the revision.

/// Maximum message size. One revision has at most a few hundred small events.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// One message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Message {
    /// The event type.
    pub(super) event: String,
    /// The event ID, or empty if there is none.
    pub(super) id: String,
    /// The data lines, joined by line feeds.
    pub(super) data: String,
}

/// Splits a byte stream into messages.
#[derive(Debug, Default)]
pub(super) struct Parser {
    line: Vec<u8>,
    message: Message,
    has_data: bool,
}

impl Parser {
    /// Consumes a chunk and returns the messages that it completes.
    ///
    /// # Errors
    /// A description of the problem if the stream is not UTF-8 or a message is too large.
    pub(super) fn feed(&mut self, chunk: &[u8]) -> Result<Vec<Message>, &'static str> {
        let mut messages = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() + part.len() + self.message.data.len() > MAX_MESSAGE_BYTES {
                return Err("message too large");
            }
            self.line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                let line = std::str::from_utf8(&line).map_err(|_| "stream is not valid UTF-8")?;
                messages.extend(self.end_line(line.trim_end_matches(['\r', '\n'])));
            }
        }
        Ok(messages)
    }

    fn end_line(&mut self, line: &str) -> Option<Message> {
        if line.is_empty() {
            let message = std::mem::take(&mut self.message);
            return std::mem::take(&mut self.has_data).then_some(message);
        }
        let (field, value) = line.split_once(':').unwrap_or((line, ""));
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => value.clone_into(&mut self.message.event),
            "id" => value.clone_into(&mut self.message.id),
            "data" => {
                if std::mem::replace(&mut self.has_data, true) {
                    self.message.data.push('\n');
                }
                self.message.data.push_str(value);
            }
            // A comment, or a field that the node does not send.
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_handles_any_chunk_boundary() {
        let text = ": hello\n\nevent: created\nid: 5\ndata: {}\n\nevent:change\r\ndata: a\r\ndata:  ä\r\n\r\nid: 9\n\n";
        let message = |event: &str, id: &str, data: &str| Message {
            event: event.to_owned(),
            id: id.to_owned(),
            data: data.to_owned(),
        };
        let expected = [message("created", "5", "{}"), message("change", "", "a\n ä")];
        for size in 1..text.len() {
            let mut parser = Parser::default();
            let chunks = text.as_bytes().chunks(size);
            let messages: Vec<_> = chunks.flat_map(|chunk| parser.feed(chunk).unwrap()).collect();
            assert_eq!(messages, expected, "{size}");
        }
    }

    #[test]
    fn parser_rejects_invalid_utf8_and_oversized_messages() {
        assert!(Parser::default().feed(b"data: \xff\n").is_err());
        assert!(Parser::default().feed(&vec![b'x'; MAX_MESSAGE_BYTES + 1]).is_err());
    }
}
