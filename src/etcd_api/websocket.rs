//! JSON streams over WebSocket, for clients that cannot read an HTTP response while still sending.
//!
//! Each client message is a request and each server message a response, corresponding to one line over plain
//! HTTP. The RPC itself is the same, and passes through the same interceptor.
//!
//! Browsers cannot set headers on a WebSocket, so as in etcd the token may be a subprotocol or a cookie.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::{SinkExt as _, Stream, StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kvorum_etcd_proto::method_at;
use parking_lot::Mutex;
use tokio::io::{
    AsyncBufRead as _, AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, ReadBuf,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{Frame as WebSocketFrame, FrameHeader};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_util::io::InspectReader;
use tonic::body::Body;

use super::grpc::request_body::RequestBytes;
use super::grpc::request_context::RequestContext;
use super::{EtcdApi, MAX_STREAMED_BYTES, check_origin};
use crate::admission::connections::AuthState;

/// Number of requests buffered for the service.
const BUFFERED_REQUESTS: usize = 1;
const READ_BYTES: usize = 4 << 10;
/// The subprotocol that precedes a token.
const BEARER: &str = "Bearer";

/// A connection's pending WebSocket upgrade, once the client has requested one.
#[derive(Clone, Default)]
pub(super) struct Upgrade(Arc<Mutex<Option<PendingUpgrade>>>);

struct PendingUpgrade {
    rpc: Request<()>,
    upgrade: OnUpgrade,
}

impl Upgrade {
    /// Responds to a WebSocket handshake. Returns `None` for any other request.
    pub(super) fn handshake(&self, request: &mut Request<Incoming>, api: &EtcdApi) -> Option<Response<Body>> {
        if !api.serves_gateway {
            return None;
        }
        let key = request.headers().get(header::SEC_WEBSOCKET_KEY)?;
        let is_streaming = method_at(request.uri().path()).is_some_and(|method| method.client_streaming);
        if request.method() != Method::GET || !is_streaming || !upgrades_to(request.headers(), "websocket") {
            return None;
        }

        let mut response = Response::new(Body::empty());
        // Browsers let any page open a WebSocket to any host, but they send its origin.
        if check_origin(&api.origins, request).is_err() {
            *response.status_mut() = StatusCode::FORBIDDEN;
            return Some(response);
        }
        if request.headers().get(header::SEC_WEBSOCKET_VERSION).is_none_or(|version| version != "13") {
            *response.status_mut() = StatusCode::UPGRADE_REQUIRED;
            response
                .headers_mut()
                .insert(header::SEC_WEBSOCKET_VERSION, header::HeaderValue::from_static("13"));
            return Some(response);
        }

        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let accepted = derive_accept_key(key.as_bytes()).parse().expect("Base64 is a valid header value");
        let websocket = header::HeaderValue::from_static("websocket");
        let upgrade = header::HeaderValue::from_static("upgrade");
        response.headers_mut().extend([
            (header::CONNECTION, upgrade),
            (header::UPGRADE, websocket),
            (header::SEC_WEBSOCKET_ACCEPT, accepted),
        ]);

        // The session serves the RPC as a gateway POST, with the headers and the context of the handshake.
        let upgrade = hyper::upgrade::on(&mut *request);
        let mut rpc = Request::new(());
        *rpc.method_mut() = Method::POST;
        *rpc.uri_mut() = request.uri().clone();
        *rpc.headers_mut() = request.headers().clone();
        if let Some(token) = subprotocol_token(request.headers()) {
            rpc.headers_mut().insert(header::AUTHORIZATION, token);
            // A browser closes the connection unless the server selects one of its subprotocols.
            response
                .headers_mut()
                .insert(header::SEC_WEBSOCKET_PROTOCOL, header::HeaderValue::from_static(BEARER));
        } else if let Some(token) = cookie_token(request.headers())
            && !RequestContext::from_extensions(request.extensions()).client.is_foreign_page
        {
            rpc.headers_mut().entry(header::AUTHORIZATION).or_insert(token);
        }
        *rpc.extensions_mut() = request.extensions().clone();

        *self.0.lock() = Some(PendingUpgrade { rpc, upgrade });
        Some(response)
    }

    /// Returns the WebSocket session, if the connection's last HTTP request asked for an upgrade.
    pub(super) fn session(&self, api: EtcdApi) -> Option<impl Future<Output = ()> + Send + use<>> {
        let pending = self.0.lock().take()?;
        Some(serve(pending, api))
    }
}

/// Returns `bytes` with etcd's spelling of the header names, if they are the response to a handshake. Hyper can only
/// capitalize the start of each word. The length stays the same.
pub(super) fn respell_handshake(bytes: &[u8]) -> Option<String> {
    if !bytes.starts_with(b"HTTP/1.1 101 ") {
        return None;
    }
    Some(str::from_utf8(bytes).ok()?.replace("\r\nSec-Websocket-", "\r\nSec-WebSocket-"))
}

/// Serves one RPC until it ends or the client disconnects.
async fn serve(PendingUpgrade { rpc, upgrade }: PendingUpgrade, api: EtcdApi) {
    // The connection may already have failed.
    let Ok(stream) = upgrade.await else { return };

    // The RPC sees only complete messages, so the client's bytes are counted on arrival.
    let context = RequestContext::from_extensions(rpc.extensions());
    let auth_state = context.auth_state.clone();
    let admission = api.interceptor.admission();
    let unfinished = RequestBytes::new(&admission.streamed.share_of(context.flow_key()), &admission.overload);
    let stream = InspectReader::new(TokioIo::new(stream), |bytes: &[u8]| {
        if let Some(preauth_permit) = auth_state.as_ref().and_then(AuthState::permit) {
            preauth_permit.grow(bytes.len());
        }
    });
    let mut socket = open(FrameBoundedReader::new(stream, unfinished.clone())).await;

    // The client's messages form the body of a gateway request, whose response goes back in fragments.
    let (requests, body) = mpsc::channel(BUFFERED_REQUESTS);
    let rpc = rpc.map(|()| StreamBody::new(ReceiverStream::new(body)));
    let response = stream::once(api.json(rpc));
    let mut fragments = pin!(response.flat_map(|Ok(response)| fragments(response.into_body())));

    // Every write is awaited before the next read, so a client that does not read cannot fill the write
    // buffer with responses or pongs.
    let mut request: Option<Bytes> = None;
    loop {
        tokio::select! {
            message = socket.next(), if request.is_none() => match message {
                Some(Ok(Message::Text(text))) => request = Some(Bytes::from(text)),
                Some(Ok(Message::Binary(bytes))) => request = Some(bytes),
                // The library has queued the reply to a control frame.
                Some(Ok(_)) => if socket.flush().await.is_err() { break },
                Some(Err(_)) | None => break,
            },
            slot = requests.reserve(), if request.is_some() => {
                let request = request.take().unwrap_or_default();
                unfinished.release();
                // The library never shrinks its buffers. After a whole message they are empty, so replace them.
                if request.len() > READ_BYTES {
                    socket = open(socket.into_inner()).await;
                }

                // An RPC that accepts no more requests may still have responses.
                if let Ok(slot) = slot {
                    slot.send(Ok::<_, io::Error>(Frame::data(request)));
                }
            }
            fragment = fragments.next() => {
                let Some(fragment) = fragment else { break };
                if socket.send(Message::Frame(fragment)).await.is_err() {
                    break;
                }
            }
        }
    }

    // Errors mean that the client has already disconnected.
    let rejection = socket.get_ref().is_over_budget.then(|| unfinished.overloaded());
    let _ = socket
        .close(rejection.map(|it| CloseFrame { code: CloseCode::Again, reason: it.message().into() }))
        .await;
    let _ = socket.get_mut().shutdown().await;
}

/// Starts the server's side of the protocol on `stream`, which is between two messages.
async fn open<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> WebSocketStream<S> {
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        // Send each message immediately.
        .write_buffer_size(0)
        .max_message_size(Some(2 * MAX_STREAMED_BYTES))
        .max_frame_size(Some(2 * MAX_STREAMED_BYTES));
    WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await
}

/// A socket on which no read goes past the end of a frame. The library thus never buffers the start of the next message.
/// Reads fail once the current message does not fit in the memory budget.
struct FrameBoundedReader<S> {
    stream: BufReader<S>,
    /// The bytes of the next frame's header that have been passed on.
    header: Vec<u8>,
    /// Bytes of the current frame's payload that have not been passed on.
    remaining: usize,
    /// Whether that is part of a message. The library keeps nothing of a control frame.
    is_data: bool,
    /// The bytes of the current message.
    unfinished: RequestBytes,
    is_over_budget: bool,
}

impl<S: AsyncRead> FrameBoundedReader<S> {
    fn new(stream: S, unfinished: RequestBytes) -> Self {
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        Self { stream, header: Vec::new(), remaining: 0, is_data: false, unfinished, is_over_budget: false }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for FrameBoundedReader<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, header, remaining, is_data, unfinished, is_over_budget } = &mut *self;
        let available = ready!(Pin::new(&mut *stream).poll_fill_buf(context))?;

        // The length of a header is not known in advance, so it passes byte by byte.
        let length = available.len().min(buffer.remaining()).min((*remaining).max(1));
        let (passed, _) = available.split_at(length);
        if *remaining > 0 && *is_data && !unfinished.grow(length) {
            *is_over_budget = true;
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }

        buffer.put_slice(passed);
        if *remaining > 0 {
            *remaining -= length;
        } else {
            header.extend_from_slice(passed);
            let complete = FrameHeader::parse(&mut io::Cursor::new(&*header)).map_err(io::Error::other)?;
            if let Some((frame, payload_bytes)) = complete {
                *is_data = matches!(frame.opcode, OpCode::Data(_));
                *remaining = usize::try_from(payload_bytes).unwrap_or(usize::MAX);
                header.clear();
            }
        }

        stream.consume(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for FrameBoundedReader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Converts a JSON body to the frames of text messages, one message per document. A long one has several frames
/// (RFC 6455, section 5.4).
fn fragments(body: Body) -> impl Stream<Item = WebSocketFrame> {
    stream::unfold((body, Data::Text), async |(mut body, kind)| {
        let (text, is_last) = match body.frame().await {
            Some(frame) => {
                let piece = frame.ok()?.into_data().ok()?;
                let line = piece.strip_suffix(b"\n").map(|text| (piece.slice_ref(text), true));
                line.unwrap_or_else(|| (piece, body.is_end_stream()))
            }
            None if kind == Data::Continue => (Bytes::new(), true),
            None => return None,
        };
        let next = if is_last { Data::Text } else { Data::Continue };
        Some((WebSocketFrame::message(text, OpCode::Data(kind), is_last), (body, next)))
    })
}

/// Returns whether the `Upgrade` header lists `protocol`.
fn upgrades_to(headers: &HeaderMap, protocol: &str) -> bool {
    items(headers, header::UPGRADE, ',').any(|name| name.eq_ignore_ascii_case(protocol))
}

/// Returns the token of the subprotocols `Bearer, TOKEN`.
fn subprotocol_token(headers: &HeaderMap) -> Option<header::HeaderValue> {
    items(headers, header::SEC_WEBSOCKET_PROTOCOL, ',')
        .skip_while(|name| *name != BEARER)
        .nth(1)?
        .parse()
        .ok()
}

/// Returns the value of the cookie `token`.
fn cookie_token(headers: &HeaderMap) -> Option<header::HeaderValue> {
    let token = items(headers, header::COOKIE, ';').find_map(|cookie| cookie.strip_prefix("token="))?;
    token.trim_matches('"').parse().ok()
}

/// Returns the items of all headers called `name`.
fn items(headers: &HeaderMap, name: header::HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(move |value| value.split(separator)).map(str::trim)
}
