//! The etcd JSON gateway adapter: bodies are streamed in both directions and headers are relayed unchanged. A
//! stub handler produces the responses.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use hyper::{Request, Response};

use super::{Client, eventually, options};
use crate::network::etcd_gateway::{EtcdBody, EtcdHandler, routes_with_stall_timeout};
use crate::network::{HttpServer, bind, start_peer};

/// How long a client may go without reading.
const STALL: Duration = Duration::from_millis(100);

fn serve(respond: impl Fn(Request<EtcdBody>) -> Response<EtcdBody> + Send + Sync + 'static) -> HttpServer {
    let handler: EtcdHandler = Arc::new(move |client, mut request| {
        request.extensions_mut().insert(client);
        let response = respond(request);
        Box::pin(async move { response })
    });
    let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
    start_peer(listener, &options(), routes_with_stall_timeout(handler, STALL)).unwrap()
}

fn full_body(body: String) -> EtcdBody {
    let body: UnsyncBoxBody<Bytes, Infallible> = Full::new(body.into()).boxed_unsync();
    body.map_err(|never| match never {}).boxed_unsync()
}

fn streamed(chunks: impl Stream<Item = Bytes> + Send + 'static) -> EtcdBody {
    StreamBody::new(chunks.map(|chunk| Ok::<_, io::Error>(Frame::data(chunk)))).boxed_unsync()
}

#[test]
fn headers_are_relayed_both_ways() {
    let server = serve(|request| {
        let echo = format!(
            "{} {} {:?} {}",
            request.method(),
            request.uri(),
            request.headers().get("authorization"),
            request.extensions().get::<crate::admission::client_info::Client>().unwrap().addr.is_some()
        );
        let mut response = Response::new(full_body(echo));
        *response.status_mut() = hyper::StatusCode::IM_A_TEAPOT;
        response.headers_mut().insert("content-type", "application/json".parse().unwrap());
        response
    });
    let response =
        Client::connect(server.addr()).request("POST", "/v3/kv/range?x", &[("Authorization", "me")], b"{}");
    assert_eq!((response.status, response.header("content-type")), (418, Some("application/json")));
    assert_eq!(response.text(), "POST /v3/kv/range Some(\"me\") true");
    assert_eq!(response.header("content-length"), Some("33"));
}

#[test]
fn response_streams_while_request_is_sent() {
    // Echo the request body.
    let server = serve(|request| Response::new(request.into_body()));
    let mut client = Client::connect(server.addr());
    client.send(b"POST /v3/watch HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n");
    client.send(b"3\r\none\r\n");
    let head = client.head().unwrap();
    assert_eq!((head.status, head.header("transfer-encoding")), (200, Some("chunked")));
    assert_eq!((client.line().unwrap(), client.line().unwrap()), ("3".to_owned(), "one".to_owned()));
    client.send(b"5\r\nagain\r\n");
    assert_eq!((client.line().unwrap(), client.line().unwrap()), ("5".to_owned(), "again".to_owned()));
    client.send(b"0\r\n\r\n");
    assert_eq!(client.line().unwrap(), "0");
}

#[test]
fn unused_request_body_is_not_read() {
    let server = serve(|_| Response::new(full_body("enough".to_owned())));
    let mut client = Client::connect(server.addr());
    client.send(b"POST /v3/watch HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n");
    assert_eq!(client.read_response(false).unwrap().text(), "enough");
    assert_eq!(Client::connect(server.addr()).request("GET", "/health", &[], b"").status, 200);
}

#[test]
fn stalled_stream_client_is_disconnected() {
    let held = Arc::new(());
    let holder = Arc::clone(&held);
    let server = serve(move |_| {
        let holder = Arc::clone(&holder);
        Response::new(streamed(stream::repeat_with(move || {
            let _ = &holder;
            Bytes::from(vec![b'x'; 64 << 10])
        })))
    });
    let mut stuck = Client::connect(server.addr());
    stuck.send(b"POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\n{}");
    assert_eq!(stuck.head().unwrap().status, 200);
    // One reference is held here and one by the handler.
    eventually(|| Arc::strong_count(&held) == 2);
    assert!(stuck.response_is_truncated());
}

#[test]
fn idle_stream_is_not_timed_out() {
    let server = serve(|_| {
        let chunks = stream::iter(["one", "again"]).then(async |chunk| {
            tokio::time::sleep(5 * STALL).await;
            Bytes::from(chunk)
        });
        Response::new(streamed(chunks))
    });
    let response = Client::connect(server.addr()).request("POST", "/v3/watch", &[], b"{}");
    assert_eq!(response.text(), "oneagain");
}

#[test]
fn large_response_arrives_complete() {
    let server = serve(|_| Response::new(full_body("x".repeat(1 << 20))));
    let response = Client::connect(server.addr()).request("POST", "/v3/kv/range", &[], b"{}");
    assert_eq!(response.header("content-length"), Some("1048576"));
    assert_eq!(response.text(), "x".repeat(1 << 20));
}
