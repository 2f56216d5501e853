//! Decompression of gzip-compressed requests.
//!
//! Services then need no gzip support, and the memory of such requests is counted and limited like that of
//! any other.

use std::io::Read as _;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flate2::read::GzDecoder;
use futures_util::stream;
use http::header::{HeaderMap, HeaderName};
use http_body::{Body as HttpBody, Frame};
use http_body_util::{BodyExt as _, StreamBody};
use tonic::Status;
use tonic::body::Body;

use crate::framing::{PREFIX_BYTES, Prefix, put_prefix, too_large};
use crate::offload;

const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Returns whether `headers` declare gzip compression, and removes that declaration.
pub fn take_gzip(headers: &mut HeaderMap) -> bool {
    let is_gzip = headers.get(ENCODING).is_some_and(|encoding| encoding == "gzip");
    if is_gzip {
        headers.remove(ENCODING);
    }
    is_gzip
}

/// Decompresses the messages of `body`, each limited to `max_bytes` both before and after decompression.
///
/// `admit` gets the decompressed length of each message before any work is done for it, and ends the body by
/// returning an error.
pub fn inflated<B, A, F>(body: B, max_bytes: usize, admit: A) -> Body
where
    B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static,
    A: Fn(usize) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), Status>> + Send,
{
    let state = Some((body, BytesMut::new(), admit));
    Body::new(StreamBody::new(stream::unfold(state, move |state| async move {
        let (mut body, mut buffer, admit) = state?;
        match next(&mut body, &mut buffer, max_bytes, &admit).await {
            Ok(None) => None,
            Ok(Some(message)) => Some((Ok(Frame::data(message)), Some((body, buffer, admit)))),
            Err(status) => Some((Err(status), None)),
        }
    })))
}

/// Returns the next message with its prefix, once it is complete.
async fn next<B, F>(
    body: &mut B,
    buffer: &mut BytesMut,
    max_bytes: usize,
    admit: &impl Fn(usize) -> F,
) -> Result<Option<Bytes>, Status>
where
    F: Future<Output = Result<(), Status>>,
    B: HttpBody<Data = Bytes, Error = Status> + Unpin,
{
    loop {
        if let Some(Prefix { is_compressed, length }) = Prefix::parse(buffer) {
            // Reject an oversized message by its prefix, without waiting for the rest.
            if length > max_bytes {
                return Err(too_large(length, max_bytes));
            }
            if buffer.len() >= PREFIX_BYTES + length {
                let mut message = buffer.split_to(PREFIX_BYTES + length).freeze();
                if !is_compressed {
                    return Ok(Some(message));
                }

                // Check and admit the decompressed size before any memory is spent on it.
                message.advance(PREFIX_BYTES);
                let length = inflated_length(&message);
                if length > max_bytes {
                    return Err(too_large(length, max_bytes));
                }
                admit(length).await?;
                return offload(length, move || inflate(&message, length)).await?.map(Some);
            }
        }

        // The buffer holds no complete message yet. An idle stream must not keep the allocation of its last one.
        if buffer.is_empty() {
            *buffer = BytesMut::new();
        }
        match body.frame().await {
            // Request trailers are ignored.
            Some(frame) => buffer.extend_from_slice(&frame?.into_data().unwrap_or_default()),
            None if buffer.is_empty() => return Ok(None),
            None => return Err(Status::internal("the request is truncated")),
        }
    }
}

/// Returns the uncompressed length declared in the gzip trailer.
fn inflated_length(message: &[u8]) -> usize {
    message.last_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize)
}

/// Decompresses a message, using memory only for its declared `length` whatever its real size.
fn inflate(message: &[u8], length: usize) -> Result<Bytes, Status> {
    let decompress_error = |reason: String| {
        Status::internal(format!("grpc: failed to decompress the received message: {reason}"))
    };
    let mut inflated = BytesMut::with_capacity(PREFIX_BYTES + length);
    put_prefix(&mut inflated, u32::try_from(length).map_err(|error| decompress_error(error.to_string()))?);
    let mut inflated = inflated.writer();
    // Read one extra byte, so that the decoder reaches the end of the stream and verifies it.
    let mut decoder = GzDecoder::new(message).take(length as u64 + 1);
    let found =
        std::io::copy(&mut decoder, &mut inflated).map_err(|error| decompress_error(error.to_string()))?;
    if found == length as u64 {
        Ok(inflated.into_inner().freeze())
    } else {
        Err(decompress_error("its length differs from the declared one".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use tonic::Code;

    use super::*;

    const MAX_BYTES: usize = 1 << 20;

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    fn gzipped(message: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(message).unwrap();
        framed(1, &encoder.finish().unwrap())
    }

    async fn read(sent: &[u8], size: usize) -> Result<Bytes, Status> {
        let chunks: Vec<_> =
            sent.chunks(size).map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk)))).collect();
        Ok(inflated(StreamBody::new(stream::iter(chunks)), MAX_BYTES, |_| async { Ok(()) })
            .collect()
            .await?
            .to_bytes())
    }

    #[tokio::test]
    async fn messages_are_decompressed() {
        let long = b"0123456789abcdef".repeat(20_000);
        let sent = [gzipped(b"one"), framed(0, b"two"), gzipped(b""), gzipped(&long)].concat();
        let expected = [framed(0, b"one"), framed(0, b"two"), framed(0, b""), framed(0, &long)].concat();
        for size in [1, 7, sent.len()] {
            assert!(read(&sent, size).await.unwrap() == expected, "{size}");
        }
    }

    #[tokio::test]
    async fn oversized_message_is_rejected() {
        assert_eq!(read(&gzipped(&vec![0; MAX_BYTES]), 999).await.unwrap().len(), PREFIX_BYTES + MAX_BYTES);
        for sent in [gzipped(&vec![0; MAX_BYTES + 1]), framed(1, &vec![0; MAX_BYTES + 1])] {
            assert_eq!(read(&sent, 9_999).await.unwrap_err().code(), Code::ResourceExhausted);
        }
    }

    #[tokio::test]
    async fn corrupt_and_truncated_messages_are_rejected() {
        let whole = gzipped(b"whole");
        let mut wrong_length = gzipped(&[0; 9_999]);
        let end = wrong_length.len() - 4;
        wrong_length[end..].copy_from_slice(&9_u32.to_le_bytes());
        let half = framed(1, &[&whole[5..15], &[9, 0, 0, 0]].concat());
        for sent in
            [framed(1, b"garbage\0\0\0\0"), half, whole[..20].to_vec(), vec![1], framed(1, b""), wrong_length]
        {
            assert_eq!(read(&sent, 99).await.unwrap_err().code(), Code::Internal, "{sent:?}");
        }
    }

    #[test]
    fn take_gzip_removes_only_gzip_encoding() {
        for (encoding, is_gzip) in [("gzip", true), ("identity", false), ("deflate", false)] {
            let mut headers = HeaderMap::new();
            headers.insert(ENCODING, encoding.parse().unwrap());
            assert_eq!((take_gzip(&mut headers), headers.is_empty()), (is_gzip, is_gzip));
        }
        assert!(!take_gzip(&mut HeaderMap::new()));
    }
}
