//! gRPC framing of the gateway's requests and responses, which are never compressed.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use tonic::Status;

use crate::framing::{PREFIX_BYTES, Prefix, is_single_message, put_prefix};

/// Frames one message.
pub(super) fn frame(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a message within the limit fits its frame");
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    put_prefix(&mut framed, length);
    framed.put_slice(message);
    framed.freeze()
}

/// Extracts messages from a chunked body.
#[derive(Debug, Default)]
pub(super) struct Messages {
    /// A chunk that holds exactly one message with its prefix, kept separately to avoid copying long
    /// messages.
    single: Option<Bytes>,
    buffer: BytesMut,
}

impl Messages {
    /// Appends a received chunk.
    pub(super) fn push(&mut self, chunk: Bytes) {
        if self.single.is_none() && self.buffer.is_empty() && is_single_message(&chunk) {
            self.single = Some(chunk);
            return;
        }
        if let Some(single) = self.single.take() {
            self.buffer.extend_from_slice(&single);
        }
        self.buffer.extend_from_slice(&chunk);
    }

    /// Returns the next message, if it is complete.
    ///
    /// # Errors
    /// `Internal` if the message is compressed, which the gateway never requests.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let mut message = match self.single.take() {
            Some(single) => single,
            None => match Prefix::parse(&self.buffer) {
                Some(Prefix { length, .. }) if self.buffer.len() - PREFIX_BYTES >= length => {
                    self.buffer.split_to(PREFIX_BYTES + length).freeze()
                }
                Some(_) | None => return Ok(None),
            },
        };
        if message.get_u8() != 0 {
            return Err(Status::internal(
                "the response is compressed, though the request allowed no compression",
            ));
        }
        message.advance(PREFIX_BYTES - 1);
        Ok(Some(message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_split_at_any_chunk_boundary() {
        let body = [frame(b"one"), frame(b""), frame(b"three")].concat();
        let body = Bytes::from(body);
        for at in 0..=body.len() {
            let (one, other) = (body.slice(..at), body.slice(at..));
            let mut messages = Messages::default();
            let mut found = Vec::new();
            for chunk in [one, other] {
                messages.push(chunk);
                while let Some(message) = messages.next().unwrap() {
                    found.push(message);
                }
            }
            assert_eq!(found, ["one", "", "three"], "cut at {at}");
        }
    }

    #[test]
    fn single_message_chunk_is_not_copied() {
        let (chunk, mut messages) = (frame(b"alone"), Messages::default());
        messages.push(chunk.clone());
        let message = messages.next().unwrap().unwrap();
        assert_eq!((&*message, message.as_ptr()), (&b"alone"[..], chunk.get(5..).unwrap().as_ptr()));
        // Push a second chunk before the first is taken.
        messages.push(chunk.clone());
        messages.push(chunk);
        assert_eq!([messages.next(), messages.next()].map(|next| next.unwrap().unwrap()), ["alone"; 2]);
    }

    #[test]
    fn compressed_messages_are_rejected() {
        let mut messages = Messages::default();
        messages.push(Bytes::from_static(b"\x01\0\0\0\0"));
        messages.next().unwrap_err();
    }
}
