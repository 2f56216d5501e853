//! Splits a streamed body into JSON documents.

use bytes::{Bytes, BytesMut};
use tonic::Status;

use super::PartialRequestHook;
use super::response::too_large;

/// Incremental splitter for a sequence of JSON objects separated only by whitespace.
///
/// Buffers at most one incomplete document and the rest of its last chunk. Each byte is scanned once, however
/// small the chunks are.
pub(super) struct Documents {
    buffer: BytesMut,
    /// Number of buffered bytes already scanned. The document starts at the start of the buffer.
    scanned: usize,
    /// Number of open brackets at the scan position.
    depth: usize,
    in_string: bool,
    after_backslash: bool,
    /// Whether bytes have been split off the buffer, which then still has their allocation.
    is_oversized: bool,
    max_bytes: usize,
    on_partial: Option<PartialRequestHook>,
}

impl Documents {
    /// Creates a splitter for documents of at most `max_bytes`. `on_partial` receives the size of an
    /// incomplete one.
    pub(super) fn new(max_bytes: usize, on_partial: Option<PartialRequestHook>) -> Self {
        Self {
            buffer: BytesMut::new(),
            scanned: 0,
            depth: 0,
            in_string: false,
            after_backslash: false,
            is_oversized: false,
            max_bytes,
            on_partial,
        }
    }

    /// Appends a received chunk.
    pub(super) fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns the next document, if it is complete.
    ///
    /// # Errors
    /// `InvalidArgument` if the next value is not an object or is too large, or the error from the
    /// [`PartialRequestHook`]. The rest of the body cannot be split after an error.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Status> {
        // Skip the white space between documents.
        if self.depth == 0 {
            let space = self.buffer.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            let _ = self.buffer.split_to(space);
            self.is_oversized |= space > 0;
        }

        // Track only strings and nesting, which suffices to find the end of the document.
        while let Some(&byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            if self.scanned > self.max_bytes {
                return Err(too_large());
            }

            // Brackets inside a string do not count.
            if self.in_string {
                match byte {
                    _ if self.after_backslash => self.after_backslash = false,
                    b'\\' => self.after_backslash = true,
                    b'"' => self.in_string = false,
                    _ => {}
                }
                continue;
            }

            match byte {
                b'{' | b'[' if self.depth > 0 || byte == b'{' => self.depth += 1,
                _ if self.depth == 0 => {
                    return Err(Status::invalid_argument("a request must be a JSON object"));
                }
                b'"' => self.in_string = true,
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        let document = self.buffer.split_to(self.scanned).freeze();
                        self.scanned = 0;
                        self.is_oversized = true;
                        return Ok(Some(document));
                    }
                }
                _ => {}
            }
        }

        // The stream may now be idle for long, so keep only what is needed.
        if std::mem::take(&mut self.is_oversized) {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }

        // The document is incomplete, and the hook may refuse to buffer it.
        if let Some(PartialRequestHook(count)) = &self.on_partial {
            count(self.buffer.len())?;
        }
        Ok(None)
    }

    /// Checks that the body did not end inside a document.
    ///
    /// # Errors
    /// `InvalidArgument` if it did.
    pub(super) fn finish(&self) -> Result<(), Status> {
        if self.depth == 0 {
            Ok(())
        } else {
            Err(Status::invalid_argument("the body ends inside a JSON object"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn split_all(chunks: &[&str]) -> Result<Vec<String>, String> {
        let mut documents = Documents::new(20, None);
        let mut found = Vec::new();
        for chunk in chunks {
            documents.push(chunk.as_bytes());
            while let Some(document) = documents.next().map_err(|status| status.message().to_owned())? {
                found.push(String::from_utf8(document.to_vec()).unwrap());
            }
        }
        documents.finish().map_err(|status| status.message().to_owned())?;
        Ok(found)
    }

    #[test]
    fn documents_split_at_any_chunk_boundary() {
        let body = " {\"a\":\"}\\\"{\"}\n\n{}{\"b\":[{},[]]}\t";
        let expected = ["{\"a\":\"}\\\"{\"}", "{}", "{\"b\":[{},[]]}"];
        assert_eq!(split_all(&[body]).unwrap(), expected);
        for at in 0..body.len() {
            let (one, other) = body.split_at(at);
            assert_eq!(split_all(&[one, other]).unwrap(), expected, "cut at {at}");
        }
        let single: Vec<_> = body.split("").collect();
        assert_eq!(split_all(&single).unwrap(), expected);
        assert_eq!(split_all(&["", " \n"]).unwrap(), Vec::<String>::new());
    }

    #[test]
    fn partial_document_size_is_reported_and_can_be_rejected() {
        let hook = |bytes| if bytes < 6 { Ok(()) } else { Err(Status::resource_exhausted("out of memory")) };
        let mut documents = Documents::new(20, Some(PartialRequestHook(Arc::new(hook))));
        documents.push(b"{\"whole\":1}{\"a\"");
        assert_eq!(documents.next().unwrap().unwrap(), "{\"whole\":1}");
        assert!(documents.next().unwrap().is_none());
        documents.push(b":12");
        assert_eq!(documents.next().unwrap_err().message(), "out of memory");
    }

    #[test]
    fn non_object_is_rejected() {
        for body in ["1", "[{}]", "{},{}", "}", "\"{}\""] {
            assert_eq!(split_all(&[body]).unwrap_err(), "a request must be a JSON object", "{body}");
        }
        assert_eq!(split_all(&["{} {\"a\":"]).unwrap_err(), "the body ends inside a JSON object");
    }

    #[test]
    fn oversized_document_is_rejected_early() {
        assert_eq!(
            split_all(&["{\"a\":\"0123456789abc\"}"]).unwrap_err(),
            "etcdserver: request is too large"
        );
        assert_eq!(
            split_all(&["{\"a\":\"01234567", "89abc"]).unwrap_err(),
            "the body ends inside a JSON object"
        );
        assert_eq!(
            split_all(&["{\"a\":\"01234567", "89abcdefgh"]).unwrap_err(),
            "etcdserver: request is too large"
        );
        assert_eq!(split_all(&["{\"a\":\"0123456789ab\"}"; 3]).unwrap().len(), 3);
    }
}
