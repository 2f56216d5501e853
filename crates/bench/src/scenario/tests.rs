//! Tests of scenarios and gRPC runs against an in-process fake etcd, which keeps keys in memory and
//! misbehaves on demand.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use clap::Parser as _;
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use kvorum_mock_server::{TlsProxy, TlsSettings};
use pb::kv_server::{Kv, KvServer};
use pb::watch_request::RequestUnion;
use pb::watch_server::{Watch, WatchServer};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};
use tower::Service as _;

use super::Scenario;
use super::watch::Watchers;
use crate::plan::Plan;
use crate::plan::tests::args;
use crate::run::{Outcome, execute};

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Faults that the server can inject.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Fault {
    #[default]
    None,
    RejectEvery(u64),
    EmptyResponse,
}

#[derive(Default)]
struct Fake {
    keys: Mutex<BTreeMap<Bytes, Bytes>>,
    puts: AtomicU64,
    fault: Fault,
}

impl Fake {
    fn header(&self) -> pb::ResponseHeader {
        pb::ResponseHeader { revision: self.puts.load(SeqCst) as i64 + 1, ..Default::default() }
    }
}

/// Handle to the fake, shared by its gRPC services.
#[derive(Clone)]
struct Server(Arc<Fake>);

#[tonic::async_trait]
impl Kv for Server {
    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let fake = &self.0;
        let number = fake.puts.fetch_add(1, SeqCst) + 1;
        match fake.fault {
            Fault::RejectEvery(every) if number.is_multiple_of(every) => {
                return Err(Status::unavailable("no leader"));
            }
            Fault::EmptyResponse => return Ok(Response::new(pb::PutResponse::default())),
            Fault::None | Fault::RejectEvery(_) => {}
        }
        let put = request.into_inner();
        fake.keys.lock().unwrap().insert(put.key, put.value);
        Ok(Response::new(pb::PutResponse { header: Some(fake.header()), prev_kv: None }))
    }

    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let range = request.into_inner();
        let keys = self.0.keys.lock().unwrap();
        let found = |value: &Bytes| mvccpb::KeyValue {
            key: range.key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let kvs: Vec<_> = keys.get(&range.key).map(found).into_iter().collect();
        Ok(Response::new(pb::RangeResponse {
            header: Some(self.0.header()),
            count: kvs.len() as i64,
            kvs,
            more: false,
        }))
    }

    type RangeStreamStream = ResponseStream<pb::RangeStreamResponse>;

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

#[tonic::async_trait]
impl Watch for Server {
    type WatchStream = ResponseStream<pb::WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (responses, queue) = mpsc::channel(1024);
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            let mut watch_id = 0;
            while let Ok(Some(request)) = requests.message().await {
                let Some(RequestUnion::CreateRequest(_)) = request.request_union else { continue };
                let created = pb::WatchResponse { watch_id, created: true, ..Default::default() };
                let _ = responses.send(Ok(created)).await;
                watch_id += 1;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }
}

/// Serves on a free port until the test's runtime shuts down.
async fn serve(fault: Fault) -> (Arc<Fake>, SocketAddr) {
    let fake = Arc::new(Fake { fault, ..Fake::default() });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let server = Server(Arc::clone(&fake));
    let services = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
        match request.uri().path().split('/').nth(1) {
            Some("etcdserverpb.KV") => KvServer::new(server.clone()).call(request),
            _ => WatchServer::new(server.clone()).call(request),
        }
    });
    let connections = TcpListenerStream::new(listener);
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(services, connections));
    (fake, addr)
}

async fn bench(addrs: &[SocketAddr], words: &[&str]) -> Outcome {
    let endpoints: Vec<String> = addrs.iter().map(ToString::to_string).collect();
    let endpoints = endpoints.join(",");
    let words =
        [&["--api", "grpc", "--endpoints", &endpoints, "--interval", "0", "--keys", "100"], words].concat();
    execute(Plan::new(args(&words)).unwrap()).await.unwrap()
}

#[derive(clap::Parser)]
struct Cli {
    #[command(subcommand)]
    scenario: Scenario,
}

#[tokio::test]
async fn load_writes_every_key_and_reads_find_them() {
    let (fake, addr) = serve(Fault::None).await;
    let loaded = bench(&[addr], &["--workload", "load", "--clients", "7", "--connections", "2"]).await;
    assert_eq!((loaded.stats.operations(), loaded.stats.error_count()), (100, 0));
    assert_eq!(fake.keys.lock().unwrap().len(), 100);
    assert!(fake.keys.lock().unwrap().values().all(|value| value.len() == 256));
    for workload in ["get", "get-local", "mixed"] {
        let read = bench(&[addr], &["--workload", workload, "--ops", "300", "--clients", "5"]).await;
        assert_eq!((read.stats.operations(), read.stats.error_count(), read.stats.absent), (300, 0, 0));
    }
    let words = ["--workload", "get", "--ops", "10", "--clients", "5", "--value-size", "9"];
    let wrong = bench(&[addr], &words).await;
    assert_eq!(wrong.stats.wrong, 10, "values of a different size count as wrong");
}

#[tokio::test]
async fn unary_and_streaming_rpcs_work_over_tls() {
    let (fake, plain) = serve(Fault::None).await;
    let server = TlsProxy::start(&plain.to_string(), TlsSettings::default()).await;
    let (ca, addr) = (server.ca(), server.addr().parse().unwrap());
    let trusted = ["--cacert", ca.to_str().unwrap()];
    let words = [&["--workload", "load", "--clients", "7", "--connections", "2"], &trusted[..]].concat();
    let loaded = bench(&[addr], &words).await;
    assert_eq!((loaded.stats.operations(), fake.keys.lock().unwrap().len()), (100, 100));
    let words = [&["bench", "requests", "watched-put", "--endpoints", server.addr()], &trusted[..]].concat();
    let Scenario::Requests(requests) = Cli::try_parse_from(words).unwrap().scenario;
    let (channel, keys) =
        (requests.servers.channel(0).await.unwrap(), std::iter::once(Bytes::from("a")..Bytes::new()));
    Watchers::open(channel, keys, requests.servers.timeout).await.unwrap();
}

#[tokio::test]
async fn rejected_puts_are_counted_and_retried() {
    let (fake, addr) = serve(Fault::RejectEvery(10)).await;
    let run = bench(&[addr], &["--workload", "load", "--clients", "3", "--connections", "1"]).await;
    assert_eq!(run.stats.operations(), 100);
    assert_eq!(run.stats.errors.get("gRPC Unavailable"), Some(&11), "{:?}", run.stats.errors);
    assert!(run.stats.samples[0].contains("no leader"));
    assert_eq!(fake.keys.lock().unwrap().len(), 100);
}

#[tokio::test]
async fn response_without_revision_is_wrong() {
    let (_, addr) = serve(Fault::EmptyResponse).await;
    let run = bench(&[addr], &["--ops", "10", "--clients", "2"]).await;
    assert_eq!((run.stats.operations(), run.stats.wrong), (0, 10));
}

#[tokio::test]
async fn shared_connection_fails_over_to_next_endpoint() {
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead_addr = dead.local_addr().unwrap();
    drop(dead);
    let (fake, addr) = serve(Fault::None).await;
    let words = ["--workload", "load", "--clients", "6", "--connections", "1"];
    let run = bench(&[dead_addr, addr], &words).await;
    assert_eq!((run.stats.operations(), fake.keys.lock().unwrap().len()), (100, 100));
    let connect_errors = run.stats.errors.get("connect: connection refused").copied().unwrap_or_default();
    assert!((1..=6).contains(&connect_errors), "{:?}", run.stats.errors);
}
