//! Minimal gRPC client for the unary RPCs of etcd's API.
//!
//! gRPC framing is just two headers, a five-byte message prefix and a status in the trailers, so it is
//! implemented directly on an HTTP/2 connection. A general-purpose client allocates more per request than all
//! of this does, and the load generator competes for CPU with the servers it measures.

use std::io;
use std::str::FromStr as _;

use bytes::{BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, TE};
use http::{Method, Request, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Buf as _;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvorum_etcd_proto::{etcdserverpb as pb, v3lockpb};
use kvorum_write_coalescing::CoalescingStream;
use prost::Message;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::connect::Connector;
use crate::exchange::Failure;
use crate::route::CONNECT_TIMEOUT;

/// Maximum response size.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Size of the message prefix: a compression flag and the length.
const PREFIX: usize = 5;

/// Error of an RPC.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RpcError {
    /// The server returned an error status: the request was not executed, or its outcome is unknown.
    #[error("{code:?}: {message}")]
    Rejected { code: Code, message: String },
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// The request message of a unary RPC, with its path and response type.
pub(crate) trait Call: Message {
    /// `/package.Service/Method`.
    const PATH: &'static str;
    type Response: Message + Default;
}

macro_rules! calls {
    ($($path:literal: $request:ty => $response:ty),+ $(,)?) => {
        $(impl Call for $request {
            const PATH: &'static str = $path;
            type Response = $response;
        })+
    };
}

calls! {
    "/etcdserverpb.KV/Put": pb::PutRequest => pb::PutResponse,
    "/etcdserverpb.KV/Range": pb::RangeRequest => pb::RangeResponse,
    "/etcdserverpb.KV/Txn": pb::TxnRequest => pb::TxnResponse,
    "/etcdserverpb.Auth/Authenticate": pb::AuthenticateRequest => pb::AuthenticateResponse,
    "/etcdserverpb.Lease/LeaseGrant": pb::LeaseGrantRequest => pb::LeaseGrantResponse,
    "/etcdserverpb.Lease/LeaseRevoke": pb::LeaseRevokeRequest => pb::LeaseRevokeResponse,
    "/etcdserverpb.Lease/LeaseTimeToLive": pb::LeaseTimeToLiveRequest => pb::LeaseTimeToLiveResponse,
    "/etcdserverpb.Lease/LeaseLeases": pb::LeaseLeasesRequest => pb::LeaseLeasesResponse,
    "/v3lockpb.Lock/Lock": v3lockpb::LockRequest => v3lockpb::LockResponse,
    "/v3lockpb.Lock/Unlock": v3lockpb::UnlockRequest => v3lockpb::UnlockResponse,
}

/// An HTTP/2 connection. Clones share it, and their requests run concurrently.
#[derive(Debug, Clone)]
pub(crate) struct Connection {
    sender: SendRequest<Full<Bytes>>,
    /// `http://host:port` or `https://host:port`.
    server: Uri,
    headers: HeaderMap,
}

impl Connection {
    /// Connects to `host:port`, for requests that carry `token`. The connection task runs until all clones
    /// are dropped.
    pub(crate) async fn open(
        connector: &Connector,
        host: &str,
        token: Option<&HeaderValue>,
    ) -> Result<Self, Failure> {
        let server = Uri::from_str(&format!("{}://{host}", connector.scheme()))
            .map_err(|error| Failure::Connect(io::Error::new(io::ErrorKind::InvalidInput, error)))?;
        let connecting = async {
            let stream = connector.connect(host).await?;
            Ok::<_, Failure>(
                http2::handshake(TokioExecutor::new(), TokioIo::new(CoalescingStream::new(stream))).await?,
            )
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let (sender, connection) =
            connected.map_err(|_| Failure::Connect(io::ErrorKind::TimedOut.into()))??;
        // A connection error surfaces in the requests that use it.
        tokio::spawn(async { drop(connection.await) });
        let mut headers = HeaderMap::with_capacity(3);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if let Some(token) = token {
            headers.insert(HeaderName::from_static("token"), token.clone());
        }
        Ok(Self { sender, server, headers })
    }

    /// Returns the URI of the RPC `C`.
    pub(crate) fn target<C: Call>(&self) -> Uri {
        let mut parts = self.server.clone().into_parts();
        parts.path_and_query = Some(http::uri::PathAndQuery::from_static(C::PATH));
        Uri::from_parts(parts).expect("a server URI and a path form a valid URI")
    }

    /// Sends a request and waits for the response.
    pub(crate) async fn call<C: Call>(&mut self, message: &C) -> Result<C::Response, RpcError> {
        let target = self.target::<C>();
        self.call_at(target, message).await
    }

    /// Sends a request to a precomputed `target` and waits for the response.
    pub(crate) async fn call_at<C: Call>(
        &mut self,
        target: Uri,
        message: &C,
    ) -> Result<C::Response, RpcError> {
        // A gRPC frame is a compression flag, the length and the message.
        let len = message.encoded_len();
        let mut frame = BytesMut::with_capacity(PREFIX.saturating_add(len));
        frame.put_u8(0);
        frame.put_u32(u32::try_from(len).expect("requests are far smaller than 4 GiB"));
        message.encode(&mut frame).expect("the buffer grows");

        let mut request = Request::new(Full::new(frame.freeze()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = target;
        *request.headers_mut() = self.headers.clone();

        let response = self.sender.send_request(request).await.map_err(Failure::from)?;
        if response.status() != http::StatusCode::OK {
            let message = format!("HTTP status {}", response.status());
            return Err(RpcError::Rejected { code: Code::Unknown, message });
        }
        // A trailers-only response carries its status in the headers.
        status(response.headers())?;

        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| Failure::Transport(io::Error::other(error)))?;
        if let Some(trailers) = body.trailers() {
            status(trailers)?;
        }

        // The body must be exactly one uncompressed frame.
        let mut body = body.to_bytes();
        if body.len() < PREFIX || body.get_u8() != 0 || body.get_u32() as usize != body.len() {
            return Err(Failure::InvalidMessage.into());
        }
        Ok(C::Response::decode(body).map_err(|_| Failure::InvalidMessage)?)
    }
}

/// Returns an error if the headers or trailers contain a non-OK gRPC status.
fn status(headers: &HeaderMap) -> Result<(), RpcError> {
    match headers.get("grpc-status") {
        None => Ok(()),
        Some(status) if status == "0" => Ok(()),
        Some(_) => {
            let status = Status::from_header_map(headers).unwrap_or_else(|| Status::unknown(""));
            Err(RpcError::Rejected { code: status.code(), message: status.message().to_owned() })
        }
    }
}
