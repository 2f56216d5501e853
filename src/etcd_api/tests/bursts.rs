//! Clients that have very much to say at once on their only connection. Each message is a frame
//! of its own, as most libraries send it.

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

use super::super::grpc::connection::MAX_LASTING;
use super::*;

const MANY: usize = 10_000;

/// Each of these tests keeps a small machine busy, and some would take too long beside others.
static TURN: Mutex<()> = Mutex::const_new(());

impl Fixture {
    /// One that carries out as many calls at a time.
    fn roomy(max_inflight_requests: usize) -> Self {
        // A busy machine may take long for so many.
        let body_patience = 4 * PATIENCE;
        let options = EtcdOptions {
            gate: super::gate(max_inflight_requests, &crate::memory_budget::InflightBytes::new(8 << 20)),
            body_patience,
            ..limits()
        };
        Self::with(options, ServerOptions::default())
    }

    /// A connection whose client can take the answers to a burst.
    async fn wide_channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr())).unwrap();
        endpoint.initial_connection_window_size(64 << 20).connect().await.unwrap()
    }
}

async fn lock_all(channel: &Channel, count: usize) -> Vec<Result<LockResponse, Status>> {
    let calls = (0..count).map(|number| {
        let mut locks = LockClient::new(channel.clone());
        async move {
            let request = LockRequest { name: number.to_string().into(), lease: 0 };
            locks.lock(request).await.map(tonic::Response::into_inner)
        }
    });
    timeout(4 * PATIENCE, join_all(calls)).await.expect("all are answered")
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_calls_at_once_are_answered() {
    let _turn = TURN.lock().await;
    let fixture = Fixture::roomy(MANY);
    let channel = fixture.wide_channel().await;
    for (number, answer) in lock_all(&channel, MANY).await.into_iter().enumerate() {
        assert_eq!(answer.unwrap().key, number.to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_too_many_are_refused_and_keep_their_connection() {
    let _turn = TURN.lock().await;
    let fixture = Fixture::roomy(0);
    let channel = fixture.wide_channel().await;
    for answer in lock_all(&channel, MANY).await {
        let status = answer.unwrap_err();
        assert_eq!(
            (status.code(), status.message()),
            (Code::ResourceExhausted, "etcdserver: too many requests")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_are_given_up_at_once_keep_their_connection() {
    let _turn = TURN.lock().await;
    // The last call may arrive before the node has heard that the others were given up.
    let fixture = Fixture::roomy(2 * MANY);
    let channel = fixture.wide_channel().await;
    let hanging: Vec<_> = (0..MANY)
        .map(|_| {
            let mut locks = LockClient::new(channel.clone());
            tokio::spawn(async move { locks.lock(LockRequest { name: "hang".into(), lease: 0 }).await })
        })
        .collect();
    while fixture.api.traffic().inflight() < MANY / 2 {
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
async fn ten_thousand_messages_at_once_on_a_stream_are_answered() {
    let _turn = TURN.lock().await;
    let fixture = Fixture::new();
    let mut channel = fixture.wide_channel().await;
    // As short as they come: with nothing but a prefix.
    let messages = (0..MANY).map(|_| Ok::<_, Status>(Frame::data(Bytes::from_static(&[0; 5]))));
    let request = Request::post(format!("http://{}/etcdserverpb.Watch/Watch", fixture.addr()))
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(stream::iter(messages))))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let mut answers = channel.call(request).await.unwrap().into_body();
    let mut messages = 0;
    let mut received = bytes::BytesMut::new();
    while messages < MANY {
        let part = timeout(PATIENCE, answers.frame()).await.unwrap().expect("the stream goes on").unwrap();
        received.extend_from_slice(part.data_ref().expect("no end"));
        while let Some(&[_, _, _, _, length]) = received.first_chunk()
            && received.len() >= 5 + usize::from(length)
        {
            let _ = received.split_to(5 + usize::from(length));
            messages += 1;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_leave_room_for_calls_and_those_that_are_too_many_are_told() {
    let _turn = TURN.lock().await;
    let fixture = Fixture::new();
    let channel = fixture.wide_channel().await;
    let watch = || {
        let mut client = WatchClient::new(channel.clone());
        async move {
            let requests = stream::iter([WatchRequest::default()]);
            let mut answers = client.watch(requests).await?.into_inner();
            answers.message().await.map(|_| answers)
        }
    };
    let mut streams = timeout(4 * PATIENCE, join_all((0..MAX_LASTING).map(|_| watch()))).await.unwrap();
    assert!(streams.iter().all(Result::is_ok));
    let refusal = timeout(PATIENCE, watch()).await.unwrap().unwrap_err();
    assert!(
        refusal.code() == Code::ResourceExhausted && refusal.message().contains("open another connection"),
        "{refusal:?}"
    );
    lock_all(&channel, 1).await.remove(0).unwrap();
    assert_eq!(fixture.api.traffic().inflight(), 0, "streams are no simple calls");
    streams.pop();
    while timeout(PATIENCE, watch()).await.unwrap().is_err() {}
}
