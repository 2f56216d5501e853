//! Clients that send large bursts on a single connection. Each message is its own frame, as most libraries
//! send it.

use futures_util::future::join_all;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use kvorum_etcd_proto::etcdserverpb::WatchRequest;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use kvorum_etcd_proto::v3lockpb::{LockRequest, LockResponse};
use tokio::sync::Mutex;
use tonic::{Code, Status};

use super::super::grpc::connection::MAX_LONG_RUNNING;
use super::*;

const MANY: usize = 10_000;

/// Serializes these tests: each keeps a small machine busy, and some would time out if run concurrently.
static SERIAL: Mutex<()> = Mutex::const_new(());

impl Fixture {
    /// Returns a server that admits this many concurrent requests.
    fn with_max_inflight(max_inflight_requests: usize) -> Self {
        // A busy machine may need a long time for this many.
        let body_timeout = 4 * TIMEOUT;
        let options = EtcdOptions {
            admission: super::admission(
                max_inflight_requests,
                &kvorum_core::memory_budget::MemoryBudget::new(8 << 20),
            ),
            body_timeout,
            ..limits()
        };
        Self::with(options, ServerOptions::default())
    }

    /// Returns a channel whose flow-control window fits the responses to a burst.
    async fn wide_channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr())).unwrap();
        endpoint.initial_connection_window_size(64 << 20).connect().await.unwrap()
    }
}

async fn lock_all(channel: &Channel, count: usize) -> Vec<Result<LockResponse, Status>> {
    let requests = (0..count).map(|number| {
        let mut locks = LockClient::new(channel.clone());
        async move {
            let request = LockRequest { name: number.to_string().into(), lease: 0 };
            locks.lock(request).await.map(tonic::Response::into_inner)
        }
    });
    timeout(4 * TIMEOUT, join_all(requests)).await.expect("all requests get a response")
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_concurrent_requests_succeed() {
    let _serial = SERIAL.lock().await;
    let fixture = Fixture::with_max_inflight(MANY);
    let channel = fixture.wide_channel().await;
    for (number, response) in lock_all(&channel, MANY).await.into_iter().enumerate() {
        assert_eq!(response.unwrap().key, number.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_burst_keeps_connection_open() {
    let _serial = SERIAL.lock().await;
    let fixture = Fixture::with_max_inflight(0);
    let channel = fixture.wide_channel().await;
    for response in lock_all(&channel, MANY).await {
        let status = response.unwrap_err();
        assert_eq!(
            (status.code(), status.message()),
            (Code::ResourceExhausted, "etcdserver: too many requests")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_burst_keeps_connection_open() {
    let _serial = SERIAL.lock().await;
    // The last request may arrive before the server has seen the other cancellations.
    let fixture = Fixture::with_max_inflight(2 * MANY);
    let channel = fixture.wide_channel().await;
    let hanging: Vec<_> = (0..MANY)
        .map(|_| {
            let mut locks = LockClient::new(channel.clone());
            tokio::spawn(async move { locks.lock(LockRequest { name: "hang".into(), lease: 0 }).await })
        })
        .collect();
    while fixture.api.metrics().inflight() < MANY / 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for call in &hanging {
        call.abort();
    }
    for call in hanging {
        assert!(call.await.unwrap_err().is_cancelled());
    }
    lock_all(&channel, 1).await.remove(0).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_stream_messages_get_responses() {
    let _serial = SERIAL.lock().await;
    let fixture = Fixture::new();
    let mut channel = fixture.wide_channel().await;
    // The shortest possible messages: only a length prefix.
    let messages = (0..MANY).map(|_| Ok::<_, Status>(Frame::data(Bytes::from_static(&[0; 5]))));
    let request = Request::post(format!("http://{}/etcdserverpb.Watch/Watch", fixture.addr()))
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(stream::iter(messages))))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let mut responses = channel.call(request).await.unwrap().into_body();
    let mut messages = 0;
    let mut received = bytes::BytesMut::new();
    while messages < MANY {
        let part =
            timeout(TIMEOUT, responses.frame()).await.unwrap().expect("the stream stays open").unwrap();
        received.extend_from_slice(part.data_ref().expect("a data frame, not trailers"));
        while let Some(&[_, _, _, _, length]) = received.first_chunk()
            && received.len() >= 5 + usize::from(length)
        {
            let _ = received.split_to(5 + usize::from(length));
            messages += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_limit_rejects_streams_but_not_unary_requests() {
    let _serial = SERIAL.lock().await;
    let fixture = Fixture::new();
    let channel = fixture.wide_channel().await;
    let watch = || {
        let mut client = WatchClient::new(channel.clone());
        async move {
            let requests = stream::iter([WatchRequest::default()]);
            let mut responses = client.watch(requests).await?.into_inner();
            responses.message().await.map(|_| responses)
        }
    };
    let mut streams = timeout(4 * TIMEOUT, join_all((0..MAX_LONG_RUNNING).map(|_| watch()))).await.unwrap();
    assert!(streams.iter().all(Result::is_ok));
    let error = timeout(TIMEOUT, watch()).await.unwrap().unwrap_err();
    assert!(
        error.code() == Code::ResourceExhausted && error.message().contains("open another connection"),
        "{error:?}"
    );
    lock_all(&channel, 1).await.remove(0).unwrap();
    assert_eq!(fixture.api.metrics().inflight(), 0, "streams do not count as in flight");
    streams.pop();
    while timeout(TIMEOUT, watch()).await.unwrap().is_err() {}
}
