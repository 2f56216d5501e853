//! Streams in JSON over WebSocket, for clients that can't read an answer while they send.
//!
//! Each message of the client is a request, and each response a message of the server, as it
//! would be a line over plain HTTP. The call itself is the same, and passes the same interceptor.

use std::future::Future;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyDataStream, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use kvorum_etcd_proto::method_at;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tungstenite::handshake::derive_accept_key;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Error, Message, Utf8Bytes, WebSocket};

use super::envelope::Envelope;
use super::{EtcdApi, MAX_STREAMED_BYTES};
use crate::edge::connections::Standing;
use crate::edge::origins::Origins;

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
    let (mut reading, mut writing) = tokio::io::split(TokioIo::new(stream));
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        // Each message is sent at once.
        .write_buffer_size(0)
        .max_message_size(Some(2 * MAX_STREAMED_BYTES))
        .max_frame_size(Some(2 * MAX_STREAMED_BYTES));
    let mut socket = WebSocket::from_raw_socket(Buffers::default(), Role::Server, Some(config));

    let (taken, body) = mpsc::channel(REQUESTS_AHEAD);
    let call = call.map(|()| StreamBody::new(ReceiverStream::new(body)));
    let standing = Envelope::of(call.extensions()).standing.clone();
    let answer = stream::once(api.json(call));
    let mut lines = pin!(answer.flat_map(|Ok(answer)| BodyDataStream::new(answer.into_body())));

    let (mut request, mut is_sent) = (None, true);
    let mut arrived = BytesMut::new();
    loop {
        while request.is_none() {
            match socket.read() {
                Ok(Message::Text(text)) => request = Some(Bytes::from(text)),
                Ok(Message::Binary(bytes)) => request = Some(bytes),
                // Answers to these are written by themselves.
                Ok(Message::Ping(_) | Message::Pong(_) | Message::Close(_) | Message::Frame(_)) => {}
                Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) => return finish(&mut writing, &mut socket).await,
            }
        }
        arrived.reserve(READ_BYTES);
        is_sent &= socket.get_ref().leaving.is_empty();
        tokio::select! {
            // Only once all is sent: each sign of life that the client asks for is an answer too.
            read = reading.read_buf(&mut arrived), if request.is_none() && is_sent => match read {
                Ok(0) | Err(_) => return,
                Ok(bytes) => {
                    // The call sees a message only once it is whole.
                    if let Some(pass) = standing.as_ref().and_then(Standing::pass) {
                        pass.grow(bytes);
                    }
                    socket.get_mut().arrived.unsplit(arrived.split());
                }
            },
            sent = send(&mut writing, &mut socket), if !is_sent => match sent {
                Ok(()) => is_sent = true,
                Err(_) => return,
            },
            place = taken.reserve(), if request.is_some() => {
                // A call that takes no more requests may still have responses.
                if let (Ok(place), Some(request)) = (place, request.take()) {
                    place.send(Ok::<_, io::Error>(Frame::data(request)));
                }
            }
            line = lines.next(), if is_sent => {
                let Some(Ok(line)) = line else {
                    let _ = socket.close(None);
                    return finish(&mut writing, &mut socket).await;
                };
                let line = line.strip_suffix(b"\n").map_or_else(|| line.clone(), |text| line.slice_ref(text));
                // Writing into memory can't fail, and JSON is text.
                let _ = Utf8Bytes::try_from(line).map(|line| socket.send(Message::Text(line)));
            }
        }
    }
}

/// Sends what is left to be said. The client may be gone.
async fn finish(writing: &mut (impl AsyncWrite + Unpin), socket: &mut WebSocket<Buffers>) {
    let _ = socket.flush();
    let _ = send(writing, socket).await;
    let _ = writing.shutdown().await;
}

/// Sends what the protocol has written. May be dropped and called again until it has ended.
async fn send(writing: &mut (impl AsyncWrite + Unpin), socket: &mut WebSocket<Buffers>) -> io::Result<()> {
    writing.write_all_buf(&mut socket.get_mut().leaving).await?;
    writing.flush().await
}

/// The bytes that the protocol has to read and has written, so that it never waits itself.
#[derive(Default)]
struct Buffers {
    arrived: BytesMut,
    leaving: BytesMut,
}

impl io::Read for Buffers {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.arrived.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let part = self.arrived.split_to(self.arrived.len().min(buffer.len()));
        io::Read::read(&mut &*part, buffer)
    }
}

impl io::Write for Buffers {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.leaving.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Tells whether `Upgrade` names `protocol`.
fn names(headers: &HeaderMap, protocol: &str) -> bool {
    let named = headers.get_all(header::UPGRADE).iter().filter_map(|value| value.to_str().ok());
    named.flat_map(|value| value.split(',')).any(|name| name.trim().eq_ignore_ascii_case(protocol))
}
