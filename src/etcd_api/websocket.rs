//! Streams in JSON over WebSocket, for clients that can't read an answer while they send.
//!
//! Each message of the client is a request, and each response a message of the server, as it
//! would be a line over plain HTTP. The call itself is the same, and passes the same interceptor.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _, stream};
use http_body_util::{BodyDataStream, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kvorum_etcd_proto::method_at;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message, Utf8Bytes};
use tokio_util::io::InspectReader;
use tonic::body::Body;

use super::grpc::request_context::Envelope;
use super::{EtcdApi, MAX_STREAMED_BYTES};
use crate::admission::connections::Standing;
use crate::admission::cors::Origins;

/// Requests that may wait to be taken.
const REQUESTS_AHEAD: usize = 1;
const READ_BYTES: usize = 4 << 10;

/// The WebSocket that a connection becomes, once its client has asked for it.
#[derive(Clone, Default)]
pub(super) struct Upgrade(Arc<Mutex<Option<Asked>>>);

struct Asked {
    call: Request<()>,
    upgrade: OnUpgrade,
}

impl Upgrade {
    /// Answers a request for a WebSocket; `None` if it is another one.
    pub(super) fn answer(
        &self,
        request: &mut Request<Incoming>,
        origins: &Origins,
    ) -> Option<Response<Body>> {
        let key = request.headers().get(header::SEC_WEBSOCKET_KEY)?;
        let streams = method_at(request.uri().path()).is_some_and(|method| method.client_streaming);
        if request.method() != Method::GET || !streams || !names(request.headers(), "websocket") {
            return None;
        }
        let mut response = Response::new(Body::empty());
        // Browsers let any page open a WebSocket to any host, and say whose page it is.
        let said = |name: &'static str| request.headers().get(name).map(header::HeaderValue::as_bytes);
        if origins.judge("GET", request.uri().path(), said).is_err() {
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
        let accepted = derive_accept_key(key.as_bytes()).parse().expect("Base64 is a header's value");
        let websocket = header::HeaderValue::from_static("websocket");
        let upgrade = header::HeaderValue::from_static("upgrade");
        response.headers_mut().extend([
            (header::CONNECTION, upgrade),
            (header::UPGRADE, websocket),
            (header::SEC_WEBSOCKET_ACCEPT, accepted),
        ]);

        let upgrade = hyper::upgrade::on(&mut *request);
        let mut call = Request::new(());
        *call.method_mut() = Method::POST;
        *call.uri_mut() = request.uri().clone();
        *call.headers_mut() = request.headers().clone();
        *call.extensions_mut() = request.extensions().clone();
        *self.0.lock() = Some(Asked { call, upgrade });
        Some(response)
    }

    /// Serves the connection after its last request over HTTP, if that asked for a WebSocket.
    pub(super) fn session(&self, api: EtcdApi) -> Option<impl Future<Output = ()> + Send + use<>> {
        let asked = self.0.lock().take()?;
        Some(serve(asked, api))
    }
}

/// Carries one call, until it has ended or its client has gone.
async fn serve(Asked { call, upgrade }: Asked, api: EtcdApi) {
    // The connection may have broken off before.
    let Ok(stream) = upgrade.await else { return };
    let standing = Envelope::of(call.extensions()).standing.clone();
    // The call sees only complete messages, so an unauthenticated client's bytes are counted on arrival.
    let stream = InspectReader::new(TokioIo::new(stream), |bytes: &[u8]| {
        if let Some(pass) = standing.as_ref().and_then(Standing::pass) {
            pass.grow(bytes.len());
        }
    });
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        // Each message is sent at once.
        .write_buffer_size(0)
        .max_message_size(Some(2 * MAX_STREAMED_BYTES))
        .max_frame_size(Some(2 * MAX_STREAMED_BYTES));
    let mut socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await;

    let (taken, body) = mpsc::channel(REQUESTS_AHEAD);
    let call = call.map(|()| StreamBody::new(ReceiverStream::new(body)));
    let answer = stream::once(api.json(call));
    let mut lines = pin!(answer.flat_map(|Ok(answer)| BodyDataStream::new(answer.into_body())));

    // Every write is awaited before the next read, so a client that does not read cannot fill the write
    // buffer with responses or pongs.
    let mut request = None;
    loop {
        tokio::select! {
            message = socket.next(), if request.is_none() => match message {
                Some(Ok(Message::Text(text))) => request = Some(Bytes::from(text)),
                Some(Ok(Message::Binary(bytes))) => request = Some(bytes),
                // The library has queued the reply to a control frame.
                Some(Ok(_)) => if socket.flush().await.is_err() { break },
                Some(Err(_)) | None => break,
            },
            place = taken.reserve(), if request.is_some() => {
                // A call that takes no more requests may still have responses.
                if let (Ok(place), Some(request)) = (place, request.take()) {
                    place.send(Ok::<_, io::Error>(Frame::data(request)));
                }
            }
            line = lines.next() => {
                let Some(Ok(line)) = line else { break };
                let line = line.strip_suffix(b"\n").map_or_else(|| line.clone(), |text| line.slice_ref(text));
                let Ok(line) = Utf8Bytes::try_from(line) else { break };
                if socket.send(Message::Text(line)).await.is_err() {
                    break;
                }
            }
        }
    }
    // Errors mean that the client has already disconnected.
    let _ = socket.close(None).await;
    let _ = socket.get_mut().shutdown().await;
}

/// Tells whether `Upgrade` names `protocol`.
fn names(headers: &HeaderMap, protocol: &str) -> bool {
    let named = headers.get_all(header::UPGRADE).iter().filter_map(|value| value.to_str().ok());
    named.flat_map(|value| value.split(',')).any(|name| name.trim().eq_ignore_ascii_case(protocol))
}
