//! Tests of the gateway in front of an in-memory service: what the service receives, and what the client gets
//! back.

use std::convert::Infallible;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::{Stream, StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service};
use tonic::{Code, Status, Streaming};

use super::*;
use crate::etcdserverpb::kv_server::{Kv, KvServer};
use crate::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use crate::etcdserverpb::watch_request::RequestUnion;
use crate::etcdserverpb::watch_server::{Watch, WatchServer};
use crate::etcdserverpb::*;
use crate::mvccpb::KeyValue;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A service that echoes its requests, so that tests can see what arrived.
#[derive(Clone)]
struct Echo;

#[tonic::async_trait]
impl Kv for Echo {
    type RangeStreamStream = ResponseStream<RangeStreamResponse>;

    /// Returns the requested key, followed by each metadata entry as a key-value pair.
    async fn range(
        &self,
        request: tonic::Request<RangeRequest>,
    ) -> Result<tonic::Response<RangeResponse>, Status> {
        let mut kvs = vec![KeyValue { key: request.get_ref().key.clone(), ..Default::default() }];
        for name in ["token", "authorization", "custom", "grpc-timeout", "content-type"] {
            if let Some(value) = request.metadata().get(name) {
                let value = Bytes::copy_from_slice(value.as_bytes());
                kvs.push(KeyValue { key: name.into(), value, ..Default::default() });
            }
        }
        if request.extensions().get::<u16>().is_some() {
            kvs.push(KeyValue { key: "extension".into(), ..Default::default() });
        }
        Ok(tonic::Response::new(RangeResponse { count: kvs.len() as i64, kvs, ..Default::default() }))
    }

    async fn put(&self, request: tonic::Request<PutRequest>) -> Result<tonic::Response<PutResponse>, Status> {
        let code = Code::from(request.get_ref().lease as i32);
        if code == Code::Ok {
            return Ok(tonic::Response::new(PutResponse::default()));
        }
        Err(Status::new(code, "etcdserver: \"quoted\" 100%"))
    }

    async fn range_stream(
        &self,
        _: tonic::Request<RangeRequest>,
    ) -> Result<tonic::Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("not bound to an HTTP path"))
    }

    async fn delete_range(
        &self,
        _: tonic::Request<DeleteRangeRequest>,
    ) -> Result<tonic::Response<DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn txn(&self, _: tonic::Request<TxnRequest>) -> Result<tonic::Response<TxnResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn compact(
        &self,
        _: tonic::Request<CompactionRequest>,
    ) -> Result<tonic::Response<CompactionResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }
}

#[tonic::async_trait]
impl Watch for Echo {
    type WatchStream = ResponseStream<WatchResponse>;

    /// Responds to each create request with its key as the reason, fails on a progress request, and stays
    /// open when the request stream ends, as etcd does.
    async fn watch(
        &self,
        request: tonic::Request<Streaming<WatchRequest>>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        if request.metadata().contains_key("refuse") {
            return Err(Status::unauthenticated("etcdserver: invalid auth token"));
        }
        let responses =
            request.into_inner().filter_map(async |request| match request.ok()?.request_union? {
                RequestUnion::CreateRequest(create) => Some(Ok(WatchResponse {
                    created: true,
                    cancel_reason: String::from_utf8(create.key.to_vec()).unwrap(),
                    ..Default::default()
                })),
                RequestUnion::CancelRequest(cancel) => Some(Ok(WatchResponse {
                    canceled: true,
                    watch_id: cancel.watch_id,
                    ..Default::default()
                })),
                RequestUnion::ProgressRequest(_) => Some(Err(Status::unavailable("etcdserver: no leader"))),
            });
        Ok(tonic::Response::new(Box::pin(responses.chain(stream::pending()))))
    }
}

/// Only `snapshot` is implemented, as a stream of three chunks.
#[tonic::async_trait]
impl Maintenance for Echo {
    type SnapshotStream = ResponseStream<SnapshotResponse>;

    async fn snapshot(
        &self,
        _: tonic::Request<SnapshotRequest>,
    ) -> Result<tonic::Response<Self::SnapshotStream>, Status> {
        let chunk = |remaining_bytes| {
            Ok(SnapshotResponse { remaining_bytes, blob: "abc".into(), ..Default::default() })
        };
        Ok(tonic::Response::new(Box::pin(stream::iter([2, 1, 0]).map(chunk))))
    }

    async fn alarm(&self, _: tonic::Request<AlarmRequest>) -> Result<tonic::Response<AlarmResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn status(
        &self,
        _: tonic::Request<StatusRequest>,
    ) -> Result<tonic::Response<StatusResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn defragment(
        &self,
        _: tonic::Request<DefragmentRequest>,
    ) -> Result<tonic::Response<DefragmentResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn hash(&self, _: tonic::Request<HashRequest>) -> Result<tonic::Response<HashResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn hash_kv(
        &self,
        _: tonic::Request<HashKvRequest>,
    ) -> Result<tonic::Response<HashKvResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn move_leader(
        &self,
        _: tonic::Request<MoveLeaderRequest>,
    ) -> Result<tonic::Response<MoveLeaderResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }

    async fn downgrade(
        &self,
        _: tonic::Request<DowngradeRequest>,
    ) -> Result<tonic::Response<DowngradeResponse>, Status> {
        Err(Status::unimplemented("unused in tests"))
    }
}

const LIMITS: GatewayLimits =
    GatewayLimits { max_document_bytes: 200, max_message_bytes: 200, max_streamed_bytes: 200 };

impl Service<Request<Body>> for Echo {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
        Ok(()).into()
    }

    /// Each of these servers returns `Unimplemented` for another service's path.
    fn call(&mut self, call: Request<Body>) -> Self::Future {
        match call.uri().path().split('/').nth(1) {
            Some("etcdserverpb.KV") => KvServer::new(Echo).call(call),
            Some("etcdserverpb.Watch") => WatchServer::new(Echo).call(call),
            _ => MaintenanceServer::new(Echo).call(call),
        }
    }
}

fn gateway() -> Gateway<Echo> {
    Gateway::new(Echo, LIMITS)
}

fn post(path: &str, body: &str) -> Request<Full<Bytes>> {
    Request::post(path).body(Full::new(Bytes::copy_from_slice(body.as_bytes()))).unwrap()
}

/// Returns a body that the test feeds chunk by chunk.
fn channel() -> (mpsc::Sender<Bytes>, impl http_body::Body<Data = Bytes, Error = Infallible> + Send + 'static)
{
    let (sender, receiver) = mpsc::channel(1);
    let chunks = stream::unfold(receiver, async |mut receiver: mpsc::Receiver<Bytes>| {
        let chunk = receiver.recv().await?;
        Some((Ok(Frame::data(chunk)), receiver))
    });
    (sender, StreamBody::new(chunks))
}

async fn read(response: Response<Body>) -> (StatusCode, Value) {
    let status = response.status();
    assert_eq!(response.headers()["content-type"], "application/json");
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, serde_json::from_slice(&body).unwrap_or_else(|_| panic!("{body:?} is not JSON")))
}

async fn call(path: &str, body: &str) -> (StatusCode, Value) {
    read(gateway().handle(post(path, body)).await).await
}

fn error(code: i32, message: &str) -> Value {
    json!({"error": message, "code": code, "message": message})
}

/// Reads the next line, which must arrive as its own chunk.
async fn line(body: &mut Body) -> Value {
    let chunk = tokio::time::timeout(Duration::from_secs(60), body.frame()).await.unwrap();
    let data = chunk.unwrap().unwrap().into_data().unwrap();
    assert!(data.ends_with(b"\n"));
    serde_json::from_slice(&data).unwrap()
}

#[tokio::test]
async fn unary_request_returns_json() {
    assert_eq!(
        call("/v3/kv/range", r#"{"key":"Zm9v"}"#).await,
        (
            StatusCode::OK,
            json!({"kvs": [{"key": "Zm9v"}, {"key": "Y29udGVudC10eXBl", "value": "YXBwbGljYXRpb24vZ3JwYw=="}], "count": "2"})
        )
    );
    assert_eq!(call("/v3/kv/put", "").await, (StatusCode::OK, json!({})));
}

#[tokio::test]
async fn credentials_metadata_deadline_and_extensions_reach_service() {
    let request = Request::post("/v3/kv/range")
        .header("Authorization", "secret")
        .header("Grpc-Metadata-Custom", "one")
        .header("Grpc-Metadata-Grpc-Status", "0")
        .header("Grpc-Metadata-Content-Type", "text/plain")
        .header("Grpc-Timeout", "5S")
        .header("Cookie", "none of its business")
        .extension(7_u16)
        .body(Full::new(Bytes::new()))
        .unwrap();
    let (_, body) = read(gateway().handle(request).await).await;
    let kvs: RangeResponse = serde_json::from_value(body).unwrap();
    let found: Vec<_> = kvs.kvs.iter().map(|kv| (kv.key.as_ref(), kv.value.as_ref())).collect();
    let expected: [(&[u8], &[u8]); 7] = [
        (b"", b""),
        (b"token", b"secret"),
        (b"authorization", b"secret"),
        (b"custom", b"one"),
        (b"grpc-timeout", b"5S"),
        (b"content-type", b"application/grpc"),
        (b"extension", b""),
    ];
    assert_eq!(found, expected);
}

#[tokio::test]
async fn grpc_codes_map_to_http_statuses() {
    let statuses = [499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
    for (code, status) in (1..).zip(statuses) {
        let (found, body) = call("/v3/kv/put", &format!(r#"{{"lease":{code}}}"#)).await;
        assert_eq!(found.as_u16(), status, "code {code}");
        assert_eq!(body, error(code, "etcdserver: \"quoted\" 100%"));
    }
}

#[tokio::test]
async fn unknown_path_and_method_errors_match_etcd() {
    assert_eq!(call("/v3/kv/get", "{}").await, (StatusCode::NOT_FOUND, error(5, "Not Found")));
    let get = Request::get("/v3/kv/range").body(Full::new(Bytes::new())).unwrap();
    assert_eq!(
        read(gateway().handle(get).await).await,
        (StatusCode::NOT_IMPLEMENTED, error(12, "Method Not Allowed"))
    );
    // The lock service is not registered, so tonic's error is passed through.
    assert_eq!(call("/v3/lock/lock", "{}").await.0, StatusCode::NOT_IMPLEMENTED);
}

#[tokio::test]
async fn blank_body_is_empty_request() {
    assert_eq!(call("/v3/kv/range", " \r\n").await, call("/v3/kv/range", "").await);
}

#[tokio::test]
async fn malformed_and_oversized_bodies_are_rejected() {
    let (status, body) = call("/v3/kv/range", r#"{"key":"#).await;
    assert_eq!((status, &body["code"]), (StatusCode::BAD_REQUEST, &json!(3)));
    assert!(body["message"].as_str().unwrap().starts_with("the request is malformed: EOF"), "{body}");

    let large = format!(r#"{{"key":"{}"}}"#, "A".repeat(200));
    let too_large = (StatusCode::BAD_REQUEST, error(3, "etcdserver: request is too large"));
    assert_eq!(call("/v3/kv/range", &large).await, too_large);
    // Without a content length, the limit is enforced while reading.
    let chunks =
        stream::iter(large.into_bytes()).map(|byte| Ok::<_, Infallible>(Frame::data(vec![byte].into())));
    let request = Request::post("/v3/kv/range").body(StreamBody::new(chunks)).unwrap();
    assert_eq!(read(gateway().handle(request).await).await, too_large);
}

#[tokio::test]
async fn body_timeout_ignores_the_time_between_reads() {
    let timeout = Duration::from_millis(100);
    // A stall of the machine during the first wait uses up the timeout too, so one success is enough.
    for _ in 0..100 {
        let (sender, body) = channel();
        let mut body = TimeoutBody::new(body, timeout);
        let _starts_the_timer = body.frame().now_or_never();
        sender.send("{".into()).await.unwrap();
        body.frame().await.unwrap().unwrap();

        tokio::time::sleep(2 * timeout).await;
        if body.frame().now_or_never().is_none() {
            return;
        }
    }
    panic!("the reader's delay was charged to the client");
}

#[tokio::test]
async fn body_timeout_adds_up_the_waits_for_small_frames() {
    let trickle = stream::iter(0..100).then(async |_| {
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok::<_, Infallible>(Frame::data(Bytes::from_static(b" ")))
    });
    let body = TimeoutBody::new(StreamBody::new(trickle), Duration::from_millis(100));
    assert_eq!(body.collect().await.unwrap_err().code(), tonic::Code::DeadlineExceeded);
}

#[tokio::test]
async fn server_stream_has_one_line_per_response() {
    let response = gateway().handle(post("/v3/maintenance/snapshot", "{}")).await;
    assert_eq!(response.status(), StatusCode::OK);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(
        body,
        "{\"result\":{\"remaining_bytes\":\"2\",\"blob\":\"YWJj\"}}\n\
         {\"result\":{\"remaining_bytes\":\"1\",\"blob\":\"YWJj\"}}\n\
         {\"result\":{\"blob\":\"YWJj\"}}\n"
    );
}

#[tokio::test]
async fn bidirectional_stream_interleaves_requests_and_responses() {
    let (sender, body) = channel();
    sender.send(r#"{"create_request":{"key":"YQ=="}} {"create_re"#.into()).await.unwrap();
    let response = gateway().handle(Request::post("/v3/watch").body(body).unwrap()).await;
    assert_eq!(response.status(), StatusCode::OK);
    let mut responses = response.into_body();
    assert_eq!(line(&mut responses).await, json!({"result": {"created": true, "cancel_reason": "a"}}));
    sender.send("quest\":{\"key\":\"Yg==\"}}\n{\"cancelRequest\":{\"watch_id\":3}}".into()).await.unwrap();
    assert_eq!(line(&mut responses).await, json!({"result": {"created": true, "cancel_reason": "b"}}));
    assert_eq!(line(&mut responses).await, json!({"result": {"watch_id": "3", "canceled": true}}));

    // Closing the request stream does not end the response stream.
    drop(sender);
    tokio::time::timeout(Duration::from_millis(20), responses.frame()).await.unwrap_err();
}

#[tokio::test]
async fn stream_error_is_sent_as_last_line() {
    let requests = r#"{"create_request":{"key":"YQ=="}}{"progress_request":{}}"#;
    let mut responses = gateway().handle(post("/v3/watch", requests)).await.into_body();
    assert_eq!(line(&mut responses).await, json!({"result": {"created": true, "cancel_reason": "a"}}));
    assert_eq!(
        line(&mut responses).await,
        json!({"error": {"grpc_code": 14, "http_code": 503, "message": "etcdserver: no leader",
            "http_status": "Service Unavailable", "code": 14, "details": []}})
    );
    assert!(responses.frame().await.is_none());
}

#[tokio::test]
async fn error_before_first_response_sets_http_status() {
    let (status, body) = call("/v3/watch", r#"{"progress_request":{}}"#).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(body["error"]["message"], "etcdserver: no leader");
}

#[tokio::test]
async fn malformed_request_ends_stream_while_service_stays_open() {
    for (requests, message) in [
        (r#"{"create_request":7}"#, "the request is malformed: create_request: invalid type: integer `7`"),
        ("{} x", "a request must be a JSON object"),
        (r#"{"create_request":{"#, "the body ends inside a JSON object"),
        (
            &format!(r#"{{"create_request":{{"key":"{}"}}}}"#, "A".repeat(200)),
            "etcdserver: request is too large",
        ),
    ] {
        let response = gateway().handle(post("/v3/watch", requests)).await;
        let mut responses = response.into_body();
        let last = line(&mut responses).await;
        assert_eq!(last["error"]["code"], 3, "{last}");
        assert!(last["error"]["message"].as_str().unwrap().starts_with(message), "{last}");
        assert!(responses.frame().await.is_none());
    }
}

#[tokio::test]
async fn rejected_stream_sets_http_status() {
    let mut request = post("/v3/watch", "");
    request.headers_mut().insert("grpc-metadata-refuse", HeaderValue::from_static("1"));
    let (status, body) = read(gateway().handle(request).await).await;
    assert_eq!(status, StatusCode::UNAUTHORIZED);
    assert_eq!(body["error"]["message"], "etcdserver: invalid auth token");
    assert_eq!(body["error"]["grpc_code"], 16);
}

#[tokio::test]
async fn interrupted_body_ends_stream() {
    let chunks =
        stream::iter([Ok(Frame::data(Bytes::from_static(b"{"))), Err(std::io::Error::other("reset"))]);
    let request = Request::post("/v3/watch").body(StreamBody::new(chunks)).unwrap();
    let mut responses = gateway().handle(request).await.into_body();
    let last = line(&mut responses).await;
    assert_eq!((&last["error"]["code"], &last["error"]["http_code"]), (&json!(1), &json!(499)));
}
