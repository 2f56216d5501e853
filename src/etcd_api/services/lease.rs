//! The Lease service.
//!
//! Keep-alives on one stream are responded to in request order, but those that have already arrived are
//! batched into one command, so that a single stream can keep ten thousand leases alive. If the client stops
//! reading responses, no further requests are read.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvorum_api::ErrorCode;
use kvorum_core::error::Error;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::lease_server::Lease;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::context::{Reply, Services};
use super::{Context, require_leader, with_reservation};
use crate::etcd_api::grpc::interceptor::requires_leader;
use crate::etcd_api::grpc::request_body::RequestBytes;
use crate::etcd_api::grpc::request_stream::RequestStream;
use crate::service::{Caller, Consistency, LeaseList, LeaseRenewed};

/// Maximum number of keep-alives from one stream in a batch.
const MAX_RENEWAL_BATCH: usize = 1_024;
/// Maximum batches in flight per stream: the next one is read while the first is being committed.
const MAX_INFLIGHT_BATCHES: usize = 2;
/// Approximate memory of a keep-alive from its arrival until its response is encoded.
const RENEWAL_BYTES: usize = 64;
/// How long `LeaseLeases` waits for a quorum: well below `etcdctl`'s timeout of 5 s.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl Lease for Services {
    async fn lease_grant(&self, request: Request<pb::LeaseGrantRequest>) -> Reply<pb::LeaseGrantResponse> {
        let pb::LeaseGrantRequest { id, ttl } = *request.get_ref();
        // Without an id, each attempt generates a new one and so proposes a different command.
        let caller =
            if id == 0 { self.context.caller(&request) } else { self.context.idempotent_caller(&request)? };
        let granted = match caller.lease_grant(id, ttl).await {
            // `kvorum migrate` copies however many leases etcd has.
            Err(Error::Conflict { code: ErrorCode::TooManyLeases, .. })
                if request.metadata().contains_key("x-kvorum-migration") =>
            {
                self.context.caller(&request).make_room_for_leases().await?;
                caller.lease_grant(id, ttl).await?
            }
            granted => granted?,
        };
        Ok(Response::new(pb::LeaseGrantResponse {
            header: Some(self.context.header(granted.revision)),
            id: granted.id,
            ttl: granted.ttl,
            error: String::new(),
        }))
    }

    async fn lease_revoke(&self, request: Request<pb::LeaseRevokeRequest>) -> Reply<pb::LeaseRevokeResponse> {
        let caller = self.context.caller(&request);
        let revision = caller.lease_revoke(request.into_inner().id).await?;
        Ok(Response::new(pb::LeaseRevokeResponse { header: Some(self.context.header(revision)) }))
    }

    type LeaseKeepAliveStream = BoxStream<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Reply<Self::LeaseKeepAliveStream> {
        let needs_leader = requires_leader(request.metadata().as_ref());
        let context = Arc::clone(&self.context);
        let caller = self.context.caller(&request);

        // Batch only requests that have already arrived, so that a lone request is not delayed.
        let requests = RequestStream::take(&request).ready_chunks(MAX_RENEWAL_BATCH);
        let renewals = requests.map(move |requests| renewals(&context, &caller, requests));
        // The first error ends the stream for the client.
        let responses = renewals.buffered(MAX_INFLIGHT_BATCHES).flat_map(stream::iter);
        Ok(Response::new(require_leader::while_connected(&self.context, needs_leader, responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Reply<pb::LeaseTimeToLiveResponse> {
        let caller = self.context.caller(&request);
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let info = caller.lease_time_to_live(id, keys, Consistency::Linearizable).await?;
        let response = pb::LeaseTimeToLiveResponse {
            header: Some(self.context.header(info.revision)),
            id,
            ttl: info.ttl,
            granted_ttl: info.granted_ttl,
            keys: info.keys,
        };
        Ok(with_reservation(response, info.reservation))
    }

    async fn lease_leases(&self, request: Request<pb::LeaseLeasesRequest>) -> Reply<pb::LeaseLeasesResponse> {
        let caller = self.context.caller(&request);
        // etcd lists the leases of the member's own state, which needs no quorum. With a quorum the
        // list is also up to date.
        let confirmed = caller.clone().with_timeout(LIST_TIMEOUT).leases(Consistency::Linearizable).await;
        let LeaseList { revision, ids, reservation } = match confirmed {
            Err(Error::NotLeader { .. } | Error::Unavailable { .. } | Error::ReadTimeout(_)) => {
                caller.leases(Consistency::Local).await?
            }
            confirmed => confirmed?,
        };
        let response = pb::LeaseLeasesResponse {
            header: Some(self.context.header(revision)),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
        };
        Ok(with_reservation(response, reservation))
    }
}

/// Returns a future that renews the leases in `requests`. The response header is built immediately.
///
/// A header built after the renewal could carry a revision at which a lease has since expired, and the client
/// would believe it alive at that revision.
fn renewals(
    context: &Context,
    caller: &Caller,
    requests: Vec<Result<pb::LeaseKeepAliveRequest, Status>>,
) -> impl Future<Output = impl Iterator<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send + use<>>
+ Send
+ use<> {
    let header = context.current_header();
    let caller = caller.clone();

    // A batch that does not fit in the budget is replaced by the error, which ends the stream.
    let admission = context.admission();
    let charge = RequestBytes::new(&admission.streamed.share_of(caller.flow_key()), &admission.overload);
    let requests = match charge.grow_to(requests.len() * RENEWAL_BYTES) {
        Ok(()) => requests,
        Err(status) => vec![Err(status)],
    };

    async move {
        let mut ids = Vec::with_capacity(requests.len());
        let mut stream_error = None;
        for request in requests {
            match request {
                Ok(request) => ids.push(request.id),
                Err(status) => stream_error = Some(Err(status)),
            }
        }

        let renewed = caller.lease_keep_alive_batch(&ids).await;
        let responses = ids.into_iter().zip(renewed).map(|(id, renewed)| {
            let LeaseRenewed { revision: _, ttl } = renewed?;
            Ok(pb::LeaseKeepAliveResponse { header: Some(header), id, ttl })
        });
        let responses: Vec<_> = responses.chain(stream_error).collect();

        // The iterator holds the charge until it is dropped.
        responses.into_iter().inspect(move |_| {
            let _ = &charge;
        })
    }
}
