//! gRPC framing of the gateway's requests and responses, which are never compressed.

use bytes::{BufMut as _, Bytes, BytesMut};
use http::HeaderMap;
use http_body_util::BodyExt as _;
use tonic::Status;
use tonic::body::Body;

use crate::Method;
use crate::framing::{PREFIX_BYTES, Prefix, put_prefix};
use crate::transcoder::{Schema, Transcoder};

/// A longer JSON document is produced in pieces of about this size.
pub(super) const PIECE_BYTES: usize = 16 << 10;

/// Frames one message.
pub(super) fn frame(message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("a message within the limit fits its frame");
    let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
    put_prefix(&mut framed, length);
    framed.put_slice(message);
    framed.freeze()
}

/// A JSON document, or a part of one.
pub(super) struct Piece {
    pub(super) json: Vec<u8>,
    pub(super) is_last: bool,
}

/// Converts the response messages of an RPC to JSON as they arrive.
pub(super) struct Responses {
    body: Body,
    method: &'static Method,
    /// The unread part of the body's last frame.
    frame: Bytes,
    /// Bytes taken from `frame` and not yet converted.
    input: Vec<u8>,
    /// The message that has begun and not ended.
    message: Option<Transcoder>,
    /// The length of the latest message, as protobuf.
    pub(super) message_bytes: usize,
}

impl Responses {
    pub(super) fn new(method: &'static Method, body: Body) -> Self {
        Self { body, method, frame: Bytes::new(), input: Vec::new(), message: None, message_bytes: 0 }
    }

    /// Returns the next piece, or `None` after the last response of a successful RPC. Each response of a stream
    /// is a line.
    ///
    /// # Errors
    /// The RPC's status, or `Internal` if a response is malformed.
    pub(super) async fn next(&mut self) -> Result<Option<Piece>, Status> {
        let mut json = Vec::new();
        loop {
            let is_last = self.convert(self.method.response, &mut json)?;
            if is_last || json.len() >= PIECE_BYTES {
                return Ok(Some(Piece { json, is_last }));
            }
            if self.frame.is_empty() {
                match self.body.frame().await.transpose()?.map(http_body::Frame::into_data) {
                    Some(Ok(data)) => self.frame = data,
                    end => {
                        let trailers = end.and_then(|end| end.err()?.into_trailers().ok());
                        return self.end(trailers.as_ref()).map(|()| None);
                    }
                }
            }
            self.input.extend_from_slice(&self.frame.split_to(self.frame.len().min(PIECE_BYTES)));
        }
    }

    /// Converts the buffered input up to the end of a message. Returns whether it got there.
    fn convert(&mut self, schema: Schema, json: &mut Vec<u8>) -> Result<bool, Status> {
        let mut input = self.input.as_slice();
        let message = match (&mut self.message, Prefix::parse(input)) {
            (Some(message), _) => message,
            (None, None) => return Ok(false),
            (None, Some(Prefix { is_compressed: true, .. })) => {
                return Err(Status::internal(
                    "the response is compressed, though the request allowed no compression",
                ));
            }
            (message, Some(Prefix { length, .. })) => {
                debug_assert!(PREFIX_BYTES <= input.len());
                input = input.get(PREFIX_BYTES..).unwrap_or_default();
                if self.method.server_streaming {
                    json.extend_from_slice(b"{\"result\":");
                }
                self.message_bytes = length;
                message.insert(Transcoder::begin(schema, length, json))
            }
        };

        let is_complete =
            message.convert(&mut input, json).map_err(|error| Status::internal(error.to_string()))?;
        // An idle stream keeps no buffer.
        self.input = input.to_vec();

        if is_complete {
            self.message = None;
            if self.method.server_streaming {
                json.extend_from_slice(b"}\n");
            }
        }
        Ok(is_complete)
    }

    fn end(&self, trailers: Option<&HeaderMap>) -> Result<(), Status> {
        match trailers.and_then(error_status) {
            Some(status) => Err(status),
            None if self.message.is_none() && self.input.is_empty() => Ok(()),
            None => Err(Status::internal("the RPC ended inside a response")),
        }
    }
}

/// Returns the error status in headers or trailers, if any.
pub(super) fn error_status(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != tonic::Code::Ok)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use prost::Message as _;

    use super::*;
    use crate::etcdserverpb::SnapshotResponse;

    fn responses(chunks: Vec<Bytes>) -> Responses {
        let frames = stream::iter(chunks.into_iter().map(|chunk| Ok::<_, Status>(Frame::data(chunk))));
        Responses::new(
            crate::method_at("/v3/maintenance/snapshot").unwrap(),
            Body::new(StreamBody::new(frames)),
        )
    }

    fn message(blob: impl Into<Bytes>) -> Bytes {
        frame(&SnapshotResponse { blob: blob.into(), ..SnapshotResponse::default() }.encode_to_vec())
    }

    async fn pieces(mut responses: Responses) -> Result<Vec<(String, bool)>, Status> {
        let mut pieces = Vec::new();
        while let Some(Piece { json, is_last }) = responses.next().await? {
            pieces.push((String::from_utf8(json).unwrap(), is_last));
        }
        Ok(pieces)
    }

    #[tokio::test]
    async fn messages_split_at_any_chunk_boundary() {
        let body = Bytes::from([message("one"), message(""), message("three")].concat());
        let expected = [r#"{"blob":"b25l"}"#, "{}", r#"{"blob":"dGhyZWU="}"#];
        let expected = expected.map(|json| (format!("{{\"result\":{json}}}\n"), true));
        for at in 0..=body.len() {
            let found = pieces(responses(vec![body.slice(..at), body.slice(at..)])).await.unwrap();
            assert_eq!(found, expected, "cut at {at}");
        }
    }

    #[tokio::test]
    async fn long_message_is_converted_in_small_pieces() {
        let found = pieces(responses(vec![message(vec![0; 30 * PIECE_BYTES])])).await.unwrap();
        assert!(
            found
                .iter()
                .all(|(json, is_last)| json.len() < 3 * PIECE_BYTES && *is_last == json.ends_with('\n'))
        );
        let line: String = found.into_iter().map(|(json, _)| json).collect();
        assert!(line == format!("{{\"result\":{{\"blob\":\"{}\"}}}}\n", "A".repeat(40 * PIECE_BYTES)));
    }

    #[tokio::test]
    async fn compressed_or_truncated_message_is_an_error() {
        for body in [Bytes::from_static(b"\x01\0\0\0\0"), message("cut").slice(..8), message("").slice(..3)] {
            assert_eq!(pieces(responses(vec![body])).await.unwrap_err().code(), tonic::Code::Internal);
        }
    }
}
