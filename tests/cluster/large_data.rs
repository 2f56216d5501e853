//! Tests responses and deletions that are large for the node. Its memory budget is lowered, so the data is not.

use futures_util::future::join_all;
use futures_util::stream;
use kvorum_client::{Client, WatchMessage, WatchOptions};
use kvorum_config::{ByteSize, Options, TimeSpan};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::range_request::SortOrder;
use kvorum_etcd_proto::etcdserverpb::request_op::Request;
use kvorum_etcd_proto::etcdserverpb::response_op::Response;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::support::cluster::{Builder, TestCluster};
use super::support::eventually;

const BUDGET: usize = 1 << 20;
const VALUE_BYTES: usize = 90 << 10;
/// Number of keys, whose values are almost three times the budget.
const KEYS: usize = 32;

/// Starts a node with [`KEYS`] keys under the prefix `k`, and returns it with its gRPC address.
async fn small_node() -> (TestCluster, String) {
    let small = |options: &mut Options| {
        options.grpc_addr = Some("127.0.0.1:0".to_owned());
        options.max_value_bytes = Some(ByteSize(100 << 10));
        options.max_request_bytes = Some(ByteSize(200 << 10));
        options.max_page_bytes = Some(ByteSize(200 << 10));
        options.max_inflight_bytes = Some(ByteSize(BUDGET as u64));
        // Requests wait for memory within this timeout, however slow the machine is.
        options.request_timeout = Some(TimeSpan::from_secs(60));
    };
    let cluster = Builder::new().options(small).bootstrap(1).await;
    for number in 0..KEYS {
        cluster.put(1, &format!("k{number:02}"), &value(number)).await.ok();
    }
    let addr = cluster.status(1).await.grpc_addr.unwrap();
    (cluster, addr)
}

fn value(number: usize) -> String {
    format!("{number:02}").repeat(VALUE_BYTES / 2)
}

fn endpoint(addr: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{addr}")).unwrap()
}

async fn kv_client(addr: &str) -> KvClient<Channel> {
    KvClient::new(endpoint(addr).connect().await.unwrap()).max_decoding_message_size(usize::MAX)
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..pb::RangeRequest::default() }
}

#[track_caller]
fn assert_has(response: &pb::RangeResponse, numbers: impl Iterator<Item = usize>) {
    let found = response.kvs.iter().map(|item| (item.key.to_vec(), item.value.to_vec()));
    assert!(found.eq(numbers.map(|number| (format!("k{number:02}").into(), value(number).into()))));
    assert_eq!((response.count, response.more), (KEYS as i64, response.kvs.len() < KEYS));
}

async fn inflight_bytes(cluster: &TestCluster) -> usize {
    let text = [("accept", "application/openmetrics-text")];
    let metrics = cluster.http.call("GET", cluster.addr(1), "/metrics", &text, "").await.ok().text();
    metrics.lines().find_map(|line| line.strip_prefix("kvorum_inflight_bytes ")).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn response_may_be_larger_than_the_memory_budget() {
    let (cluster, addr) = small_node().await;
    let mut client = kv_client(&addr).await;
    let whole = client.range(all_keys()).await.unwrap().into_inner();
    assert_has(&whole, 0..KEYS);

    let descending = pb::RangeRequest { sort_order: SortOrder::Descend.into(), ..all_keys() };
    let limited = pb::RangeRequest { limit: 20, revision: whole.header.unwrap().revision, ..all_keys() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let nested = pb::TxnRequest { success: vec![op(Request::RequestRange(limited))], ..Default::default() };
    let success = vec![op(Request::RequestRange(descending)), op(Request::RequestTxn(nested))];
    let txn = pb::TxnRequest { success, ..Default::default() };
    let outcome = client.txn(txn.clone()).await.unwrap().into_inner();
    let responses: Vec<_> = outcome.responses.iter().flat_map(|op| &op.response).collect();
    let [Response::ResponseRange(first), Response::ResponseTxn(nested)] = responses[..] else {
        panic!("wrong shape")
    };
    let Some(Response::ResponseRange(second)) = &nested.responses[0].response else { panic!("wrong shape") };
    assert_has(first, (0..KEYS).rev());
    assert_has(second, 0..20);

    for addr in [&addr, cluster.addr(1)] {
        let json = cluster.http.post(addr, "/v3/kv/range", &json!(all_keys())).await.ok().text();
        assert!(json == serde_json::to_string(&whole).unwrap());
        let json = cluster.http.post(addr, "/v3/kv/txn", &json!(txn)).await.ok().text();
        assert!(json == serde_json::to_string(&outcome).unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_reads_wait_for_memory() {
    let (cluster, addr) = small_node().await;
    let (http, base) = (&cluster.http, cluster.addr(1));
    let few = json!({"then": [{"get": {"prefix": "k", "limit": 2}}]});
    let range = json!(pb::RangeRequest { limit: 4, ..all_keys() });
    let reader = async |_| {
        let mut client = kv_client(&addr).await;
        let (grpc, json, list, txn, get) = tokio::join!(
            client.range(all_keys()),
            http.post(&addr, "/v3/kv/range", &range),
            http.get(base, "/v1/kv?prefix=k"),
            http.post(base, "/v1/txn", &few),
            http.get(base, "/v1/kv/k07"),
        );
        assert_has(grpc.unwrap().get_ref(), 0..KEYS);
        assert_has(&serde_json::from_str(&json.ok().text()).unwrap(), 0..4);
        assert!(list.ok().json()["items"][1]["value"] == value(1));
        assert!(txn.ok().json()["results"][0]["get"]["items"][1]["value"] == value(1));
        assert!(get.ok().text() == value(7));
    };
    join_all((0..24).map(reader)).await;
    eventually("nothing is in flight", async || match inflight_bytes(&cluster).await {
        0 => Ok(()),
        bytes => Err(format!("{bytes} bytes are")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_large_writes_wait_for_memory() {
    let (cluster, addr) = small_node().await;
    let client = kv_client(&addr).await;
    let put = |number| pb::PutRequest { key: "w".into(), value: value(number).into(), ..Default::default() };
    // Together they are more than twice the budget on each API.
    let grpc = (0..KEYS).map(async |number| client.clone().put(put(number)).await.map(drop).unwrap());
    let json = (0..KEYS / 2)
        .map(async |number| drop(cluster.http.post(&addr, "/v3/kv/put", &json!(put(number))).await.ok()));
    let http =
        (0..KEYS).map(async |number| drop(cluster.http.put(cluster.addr(1), "w", value(number)).await.ok()));
    join_all(grpc).await;
    join_all(json).await;
    join_all(http).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_client_makes_way_for_waiting_read() {
    let (cluster, addr) = small_node().await;
    // With no flow-control window, the client accepts no byte of any response.
    let stalled = KvClient::new(endpoint(&addr).initial_stream_window_size(0).connect().await.unwrap());
    let unread = join_all((0..32).map(|_| {
        let mut client = stalled.clone();
        tokio::spawn(async move { client.range(all_keys()).await })
    }));
    eventually("the unread responses hold the budget", async || match inflight_bytes(&cluster).await {
        bytes if bytes > BUDGET / 4 => Ok(()),
        bytes => Err(format!("they hold {bytes} bytes")),
    })
    .await;
    assert_has(kv_client(&addr).await.range(all_keys()).await.unwrap().get_ref(), 0..KEYS);
    assert!(unread.await.into_iter().all(|response| response.unwrap().is_err()));
}

/// Reads the chunks of an HTTP/1.1 body up to the end of the next line.
async fn json_line(stream: &mut BufReader<TcpStream>) -> serde_json::Value {
    let mut json = String::new();
    loop {
        let mut chunk = String::new();
        // The chunk's size, and its data.
        for _ in 0..2 {
            chunk.clear();
            stream.read_line(&mut chunk).await.unwrap();
        }
        json.push_str(chunk.trim_end());
        if !chunk.ends_with("\r\n") {
            stream.read_line(&mut chunk).await.unwrap();
            return serde_json::from_str(&json).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn json_watchers_outlast_the_memory_budget() {
    let (cluster, addr) = small_node().await;
    let body = json!({"create_request": {"key": "azAw", "prev_kv": true}}).to_string();
    let request =
        format!("POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut watchers = Vec::new();
    for _ in 0..40 {
        let mut stream = BufReader::new(TcpStream::connect(&addr).await.unwrap());
        stream.write_all(request.as_bytes()).await.unwrap();
        while stream.read_line(&mut String::new()).await.unwrap() > "\r\n".len() {}
        assert_eq!(json_line(&mut stream).await["result"]["created"], true);
        watchers.push(stream);
    }
    cluster.put(1, "k00", &value(1)).await.ok();
    for stream in &mut watchers {
        let response: pb::WatchResponse =
            serde_json::from_str(&json_line(stream).await["result"].to_string()).unwrap();
        let event = &response.events[0];
        assert!(
            event.kv.as_ref().unwrap().value == value(1) && event.prev_kv.as_ref().unwrap().value == value(0)
        );
    }
}

/// Returns the responses of a watch stream up to the first that has an event for the key `end`.
async fn responses_until_end(mut stream: Streaming<pb::WatchResponse>) -> Vec<pb::WatchResponse> {
    let mut responses = Vec::new();
    loop {
        let response = stream.message().await.unwrap().unwrap();
        if response.events.iter().any(|event| event.kv.as_ref().unwrap().key == "k-end") {
            return responses;
        }
        responses.push(response);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_read_a_large_deletion_from_disk() {
    // This is just more than a node keeps in memory for one revision.
    const KEYS: usize = 17;
    let value = |number: usize| (number % 10).to_string().repeat(1 << 20);
    let with_grpc = |options: &mut Options| options.grpc_addr = Some("127.0.0.1:0".to_owned());
    let cluster = Builder::new().options(with_grpc).bootstrap(1).await;
    for number in 0..KEYS {
        cluster.put(1, &format!("k{number:02}"), &value(number)).await.ok();
    }
    let addr = cluster.status(1).await.grpc_addr.unwrap();
    let revision = KEYS as i64 + 2;
    let watch = async |range_end: &'static str, prev_kv, fragment| {
        let create = pb::WatchCreateRequest {
            key: "k".into(),
            range_end: range_end.into(),
            start_revision: revision,
            prev_kv,
            fragment,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let client = WatchClient::new(endpoint(&addr).connect().await.unwrap());
        let responses = client.max_decoding_message_size(usize::MAX).watch(stream::iter([request])).await;
        let mut responses = responses.unwrap().into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        responses
    };
    let synced =
        [watch("l", true, false).await, watch("l", true, true).await, watch("k02", false, false).await];
    let unaffected = watch("k0", true, false).await;
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    assert_eq!(kv_client(&addr).await.delete_range(delete).await.unwrap().get_ref().deleted, KEYS as i64);
    cluster.put(1, "k-end", "").await.ok();
    let resumed = watch("l", true, false).await;

    assert!(responses_until_end(unaffected).await.is_empty());
    let expected = [(KEYS, 1), (KEYS, KEYS), (2, 1), (KEYS, 1)];
    for (stream, (keys, messages)) in synced.into_iter().chain([resumed]).zip(expected) {
        let responses = responses_until_end(stream).await;
        let shape: Vec<_> =
            responses.iter().map(|response| (response.header.unwrap().revision, response.fragment)).collect();
        assert_eq!(shape, (1..=messages).map(|nth| (revision, nth < messages)).collect::<Vec<_>>());
        let events = responses.into_iter().flat_map(|response| response.events);
        let found = events.map(|event| (event.kv.unwrap().key, event.prev_kv.map(|previous| previous.value)));
        let deleted = (0..keys)
            .map(|number| (format!("k{number:02}").into(), (keys == KEYS).then(|| value(number).into())));
        assert!(found.eq(deleted));
    }

    let client = Client::builder().endpoints([cluster.addr(1)]).build().unwrap();
    let mut sse = client.watch(WatchOptions { from_revision: Some(revision), ..WatchOptions::default() });
    assert_eq!(sse.message().await, Ok(WatchMessage::Created { revision: revision - 1 }));
    let Ok(WatchMessage::Change { revision: found, events }) = sse.message().await else {
        panic!("no change")
    };
    assert_eq!((found, events.len()), (revision, KEYS));
}
