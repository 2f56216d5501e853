//! Fast path for unary RPCs.
//!
//! Tonic's implementation is built for bidirectional streams, and allocates buffers and futures that a short
//! RPC does not need. This one must be indistinguishable from it: the service receives the same request and
//! the client the same response, apart from the error text for malformed requests.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt as _;
use prost::Message;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::framing::{PREFIX_BYTES, put_prefix};
use crate::{LARGE_BYTES, Large, offload};

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const OK: HeaderValue = HeaderValue::from_static("0");

/// Serves a unary RPC with `handler`. The body must be one uncompressed message, whose size has been checked.
pub async fn serve<Q, A, F>(
    call: http::Request<Body>,
    handler: impl FnOnce(Request<Q>) -> F,
) -> http::Response<Body>
where
    Q: Message + Default,
    A: Encode,
    F: Future<Output = Result<Response<A>, Status>>,
{
    let (head, body) = call.into_parts();
    let result = match decode(body).await {
        Ok(message) => {
            let metadata = MetadataMap::from_headers(head.headers);
            handler(Request::from_parts(metadata, head.extensions, message)).await
        }
        Err(status) => Err(status),
    };
    let result = match result {
        Ok(response) => {
            let size = if response.extensions().get::<Large>().is_some() { LARGE_BYTES } else { 0 };
            offload(size, || encode_response(response)).await.flatten()
        }
        Err(status) => Err(status),
    };
    result.unwrap_or_else(Status::into_http)
}

async fn decode<Q: Message + Default>(body: Body) -> Result<Q, Status> {
    let framed = body.collect().await?.to_bytes();
    Q::decode(framed.slice(PREFIX_BYTES.min(framed.len())..))
        .map_err(|error| Status::internal(error.to_string()))
}

fn encode_response<A: Encode>(reply: Response<A>) -> Result<http::Response<Body>, Status> {
    let (metadata, message, extensions) = reply.into_parts();
    let mut response = http::Response::new(Body::new(message.encode()?));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    *response.extensions_mut() = extensions;
    Ok(response)
}

/// The response of a unary RPC.
pub trait Encode: Send + 'static {
    /// Returns the response body.
    ///
    /// # Errors
    /// `ResourceExhausted` if the message is larger than any that etcd sends.
    fn encode(self) -> Result<Encoded, Status>;
}

impl<M: Message + 'static> Encode for M {
    fn encode(self) -> Result<Encoded, Status> {
        let length = self.encoded_len();
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + length);
        put_prefix(&mut framed, checked_length(length)?);
        Message::encode(&self, &mut framed).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Encoded { first: framed.freeze(), rest: None, has_ended: false })
    }
}

/// The response of an RPC that has one request and streams its responses.
pub struct Messages<M>(pub BoxStream<'static, Result<M, Status>>);

impl<M: Message + 'static> Encode for Messages<M> {
    fn encode(self) -> Result<Encoded, Status> {
        let framed = self.0.map(|message| Ok(Encode::encode(message?)?.first));
        Ok(Encoded { first: Bytes::new(), rest: Some(framed.boxed()), has_ended: false })
    }
}

fn checked_length(length: usize) -> Result<u32, Status> {
    i32::try_from(length).map(i32::cast_unsigned).map_err(|_| {
        Status::resource_exhausted(format!(
            "grpc: trying to send message larger than max ({length} vs. {})",
            i32::MAX
        ))
    })
}

/// A response body, followed by the status trailer.
pub struct Encoded {
    first: Bytes,
    rest: Option<BoxStream<'static, Result<Bytes, Status>>>,
    has_ended: bool,
}

impl Encoded {
    /// Returns the body for a message of `length` bytes, which `parts` yields as the client reads.
    pub(crate) fn streamed(
        length: usize,
        parts: BoxStream<'static, Result<Bytes, Status>>,
    ) -> Result<Self, Status> {
        let mut prefix = BytesMut::new();
        put_prefix(&mut prefix, checked_length(length)?);
        Ok(Self { first: prefix.freeze(), rest: Some(parts), has_ended: false })
    }
}

impl HttpBody for Encoded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.first.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.first)))));
        }
        if self.has_ended {
            return Poll::Ready(None);
        }
        let next = match &mut self.rest {
            Some(rest) => ready!(rest.poll_next_unpin(context)),
            None => None,
        };
        let mut trailers = HeaderMap::new();
        match next {
            Some(Ok(part)) => return Poll::Ready(Some(Ok(Frame::data(part)))),
            // The message is shorter than its prefix says, so no client can take it for a complete one.
            Some(Err(status)) => status.add_header(&mut trailers)?,
            None => drop(trailers.insert(Status::GRPC_STATUS, OK)),
        }
        (self.rest, self.has_ended) = (None, true);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use futures_util::stream;
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;
    use crate::etcdserverpb::{PutRequest, PutResponse, ResponseHeader};

    fn framed(message: &[u8]) -> Vec<u8> {
        let length = u32::try_from(message.len()).unwrap();
        [&[0][..], &length.to_be_bytes(), message].concat()
    }

    fn call(chunks: Vec<Result<Vec<u8>, Status>>) -> http::Request<Body> {
        let frames = chunks.into_iter().map(|chunk| chunk.map(|chunk| Frame::data(chunk.into())));
        http::Request::new(Body::new(StreamBody::new(stream::iter(frames))))
    }

    /// Echoes the request's lease as the revision, and rejects a negative lease.
    async fn echo(http_request: http::Request<Body>) -> http::Response<Body> {
        serve(http_request, |request: Request<PutRequest>| {
            let lease = request.get_ref().lease;
            if lease < 0 {
                return ready(Err(Status::not_found("no lease 100%")));
            }
            let header = Some(ResponseHeader { revision: lease, ..ResponseHeader::default() });
            let mut reply = Response::new(PutResponse { header, ..PutResponse::default() });
            if let Some(meant) = request.metadata().get("meant") {
                reply.metadata_mut().insert("told", meant.clone());
            }
            *reply.extensions_mut() = request.extensions().clone();
            ready(Ok(reply))
        })
        .await
    }

    fn put(lease: i64) -> Vec<u8> {
        framed(&PutRequest { key: "k".into(), lease, ..PutRequest::default() }.encode_to_vec())
    }

    /// Returns a response's message and its final status.
    async fn read_response(response: http::Response<Body>) -> (Option<Bytes>, Status) {
        if let Some(status) = Status::from_header_map(response.headers()) {
            return (None, status);
        }
        let collected = response.into_body().collect().await.unwrap();
        let status = Status::from_header_map(collected.trailers().unwrap()).unwrap();
        (Some(collected.to_bytes()), status)
    }

    #[tokio::test]
    async fn empty_message_is_valid_request() {
        let (message, _) = read_response(echo(call(vec![Ok(framed(b""))])).await).await;
        assert!(message.is_some());
    }

    #[tokio::test]
    async fn headers_and_extensions_pass_both_ways() {
        let mut call = call(vec![Ok(put(7))]);
        call.headers_mut().insert("meant", HeaderValue::from_static("well"));
        call.extensions_mut().insert(5_u16);
        let response = echo(call).await;
        assert_eq!(response.headers()["told"], "well");
        assert_eq!(response.headers()[CONTENT_TYPE], "application/grpc");
        assert_eq!(response.extensions().get::<u16>(), Some(&5));
    }

    #[tokio::test]
    async fn error_status_is_sent_in_headers() {
        let (message, status) = read_response(echo(call(vec![Ok(put(-1))])).await).await;
        assert_eq!(message, None);
        assert_eq!((status.code(), status.message()), (Code::NotFound, "no lease 100%"));
    }

    #[tokio::test]
    async fn malformed_request_is_rejected() {
        let garbage = call(vec![Ok(framed(&[0xff; 9]))]);
        assert_eq!(read_response(echo(garbage).await).await.1.code(), Code::Internal);
    }
}
