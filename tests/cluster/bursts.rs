//! Tests clients that hold many leases and grant or renew them all at once over a single connection.

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::future::try_join_all;
use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::Request;
use hyper::body::Frame;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::lease_client::LeaseClient;
use prost::Message as _;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};

use super::support::WAIT_TIMEOUT;
use super::support::cluster::Builder;

const LEASES: i64 = 10_000;
const TTL: i64 = 600;

/// Renews all leases on one stream with one frame each, as etcd's client does.
async fn renew_all(channel: &mut Channel, addr: &str) {
    let requests = (1..=LEASES).map(|id| {
        let message = pb::LeaseKeepAliveRequest { id }.encode_to_vec();
        let framed = [&[0, 0, 0, 0, message.len() as u8], message.as_slice()].concat();
        Ok::<_, Status>(Frame::data(Bytes::from(framed)))
    });
    let request = Request::post(format!("http://{addr}/etcdserverpb.Lease/LeaseKeepAlive"))
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(stream::iter(requests))))
        .unwrap();
    std::future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let mut responses = channel.call(request).await.unwrap().into_body();
    let (mut received, mut renewed) = (BytesMut::new(), 0);
    while let Some(part) = responses.frame().await {
        match part.unwrap().into_data() {
            Ok(data) => received.extend_from_slice(&data),
            Err(end) => {
                let status = Status::from_header_map(end.trailers_ref().unwrap()).unwrap();
                assert_eq!(status.code(), tonic::Code::Ok, "{status} after {renewed} renewals");
            }
        }
        while let Some(&[_, _, _, _, length]) = received.first_chunk()
            && received.len() >= 5 + usize::from(length)
        {
            received.advance(5);
            let response = pb::LeaseKeepAliveResponse::decode(received.split_to(length.into())).unwrap();
            renewed += 1;
            assert_eq!((response.id, response.ttl), (renewed, TTL));
        }
    }
    assert_eq!(renewed, LEASES);
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_leases_are_granted_and_renewed_on_one_connection() {
    let options = |options: &mut kvorum_config::Options| options.grpc_addr = Some("127.0.0.1:0".to_owned());
    let cluster = Builder::new().options(options).bootstrap(1).await;
    let addr = cluster.status(1).await.grpc_addr.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
    let mut channel = endpoint.initial_connection_window_size(64 << 20).connect().await.unwrap();
    let grants = (1..=LEASES).map(|id| {
        let mut leases = LeaseClient::new(channel.clone());
        async move { leases.lease_grant(pb::LeaseGrantRequest { id, ttl: TTL }).await }
    });
    tokio::time::timeout(WAIT_TIMEOUT, try_join_all(grants)).await.unwrap().unwrap();
    for _ in 0..3 {
        tokio::time::timeout(WAIT_TIMEOUT, renew_all(&mut channel, &addr)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_limit_rejects_grants_except_those_of_a_migration() {
    let cluster =
        Builder::new().options(|it| it.grpc_addr = Some("127.0.0.1:0".to_owned())).bootstrap(2).await;
    crate::cli::Cli::new(&cluster).ok(&["quota", "leases", "1"]).await;
    let addr = cluster.status(cluster.other_than(cluster.leader().await)).await.grpc_addr.unwrap();
    let mut leases =
        LeaseClient::new(Endpoint::from_shared(format!("http://{addr}")).unwrap().connect_lazy());
    let grant = |id| tonic::Request::new(pb::LeaseGrantRequest { id, ttl: TTL });
    leases.lease_grant(grant(1)).await.unwrap();
    assert_eq!(leases.lease_grant(grant(2)).await.unwrap_err().code(), tonic::Code::ResourceExhausted);
    let mut migrated = grant(2);
    migrated.metadata_mut().insert("x-kvorum-migration", "true".parse().unwrap());
    leases.lease_grant(migrated).await.unwrap();
}
