//! A gRPC proxy in front of a node, with which a test imitates a release of etcd, or acts between two requests.

use std::convert::Infallible;
use std::iter::{repeat, repeat_n};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncReadExt as _, copy};
use tokio::net::{TcpListener, TcpStream};
use tonic::body::Body;
use tonic::{Code, Status};

/// Length of the prefix of a gRPC message: a compression flag, and the message's length.
const PREFIX_BYTES: usize = 5;

/// A unary request that the node has executed, and whose response has not been sent yet. Or a `Snapshot` request
/// that is about to be forwarded, unless the hook sets an error.
pub(super) struct Call {
    /// The method without its service, such as `Range`.
    pub(super) method: String,
    pub(super) request: Bytes,
    /// The response's metadata.
    pub(super) headers: HeaderMap,
    pub(super) response: Result<Bytes, Status>,
}

impl Call {
    pub(super) fn request<M: Message + Default>(&self) -> M {
        M::decode(self.request.clone()).unwrap()
    }

    /// Modifies the response, unless it is an error.
    pub(super) fn edit_response<M: Message + Default>(&mut self, edit: impl FnOnce(&mut M)) {
        let Ok(encoded) = &mut self.response else { return };
        let mut response = M::decode(encoded.clone()).unwrap();
        edit(&mut response);
        *encoded = response.encode_to_vec().into();
    }
}

type Hook = Arc<dyn Fn(Call) -> BoxFuture<'static, Call> + Send + Sync>;

/// Starts a proxy for `upstream` that passes each unary call through `hook`. Returns its address.
pub(super) async fn start<F>(upstream: &str, hook: impl Fn(Call) -> F + Send + Sync + 'static) -> String
where
    F: Future<Output = Call> + Send + 'static,
{
    let hook: Hook = Arc::new(move |call| Box::pin(hook(call)));
    let stream = TcpStream::connect(upstream).await.unwrap();
    stream.set_nodelay(true).unwrap();
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let service = hyper::service::service_fn(move |request| {
        let response = forward(request, sender.clone(), Arc::clone(&hook));
        async { Ok::<_, Infallible>(response.await) }
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
        }
    });
    addr
}

/// Starts a TCP relay for `upstream` that closes its first `cuts` connections after `bytes` of responses. Returns its
/// address.
pub(super) async fn start_cutting(upstream: &str, cuts: usize, bytes: u64) -> String {
    let upstream = upstream.to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for limit in repeat_n(bytes, cuts).chain(repeat(u64::MAX)) {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut server = TcpStream::connect(&upstream).await.unwrap();
            tokio::spawn(async move {
                let (mut requests, mut to_client) = client.split();
                let (responses, mut to_server) = server.split();
                let mut responses = responses.take(limit);
                tokio::select! {
                    _ = copy(&mut requests, &mut to_server) => {}
                    _ = copy(&mut responses, &mut to_client) => {}
                }
            });
        }
    });
    addr
}

async fn forward(request: Request<Incoming>, mut upstream: SendRequest<Body>, hook: Hook) -> Response<Body> {
    let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
    if method == "Snapshot" {
        let call = Call {
            method: method.clone(),
            request: Bytes::new(),
            headers: HeaderMap::new(),
            response: Ok(Bytes::new()),
        };
        if let Err(status) = hook(call).await.response {
            return status.into_http();
        }
    }
    if matches!(method.as_str(), "Watch" | "LeaseKeepAlive" | "Snapshot" | "Unknown") {
        return upstream.send_request(request.map(Body::new)).await.unwrap().map(Body::new);
    }

    let (head, body) = request.into_parts();
    let sent = body.collect().await.unwrap().to_bytes();
    let request = Request::from_parts(head, Body::new(Full::new(sent.clone())));
    let (mut head, body) = upstream.send_request(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap();
    let status = Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap();
    let response =
        if status.code() == Code::Ok { Ok(body.to_bytes().slice(PREFIX_BYTES..)) } else { Err(status) };

    let headers = std::mem::take(&mut head.headers);
    let call = hook(Call { method, request: sent.slice(PREFIX_BYTES..), headers, response }).await;
    head.headers = call.headers;
    let message = match call.response {
        Ok(message) => message,
        Err(status) => return status.into_http(),
    };
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let data = Frame::data(Bytes::from([&[0][..], &length, &message].concat()));
    let trailers = Frame::trailers(HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]));
    let frames = stream::iter([data, trailers].map(Ok::<_, Infallible>));
    Response::from_parts(head, Body::new(StreamBody::new(frames)))
}
