//! The lease service.
//!
//! Keep-alives of one stream are answered in the order of their requests, but those that have
//! arrived do not wait for the first: they become one command together, so that a stream may keep
//! ten thousand leases alive. A client that reads no answers is asked for no further requests.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::lease_server::Lease;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::context::{Reply, Services};
use super::{Context, counted, require_leader};
use crate::error::Error;
use crate::etcd_api::grpc::interceptor::demands_leader;
use crate::service::{Caller, Consistency, LeaseRenewed};

/// Keep-alives of one stream that are carried out together at most.
const RENEWALS_TOGETHER: usize = 1_024;
/// How often that may be under way: the next ones are read while the log takes the first.
const RENEWALS_AHEAD: usize = 2;
/// How long `LeaseLeases` waits for a quorum: well below the 5 s after which `etcdctl` gives up.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl Lease for Services {
    async fn lease_grant(&self, request: Request<pb::LeaseGrantRequest>) -> Reply<pb::LeaseGrantResponse> {
        let pb::LeaseGrantRequest { id, ttl } = *request.get_ref();
        // Without an id, each attempt draws its own and so proposes another command.
        let caller =
            if id == 0 { self.context.caller(&request) } else { self.context.caller_once(&request)? };
        let granted = caller.lease_grant(id, ttl).await?;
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
        let needs_leader = demands_leader(request.metadata().as_ref());
        let (context, caller) = (Arc::clone(&self.context), self.context.caller(&request));
        // Only requests that have arrived already, so that a single one does not wait.
        let requests = request.into_inner().ready_chunks(RENEWALS_TOGETHER);
        let renewals = requests.map(move |requests| renewals(&context, &caller, requests));
        // Its first failure is the last that a client hears of a stream.
        let responses = renewals.buffered(RENEWALS_AHEAD).flat_map(stream::iter);
        Ok(Response::new(require_leader::while_served(&self.context, needs_leader, responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Reply<pb::LeaseTimeToLiveResponse> {
        let caller = self.context.caller(&request);
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let known = caller.lease_time_to_live(id, keys, Consistency::Linearizable).await?;
        let answer = pb::LeaseTimeToLiveResponse {
            header: Some(self.context.header(known.revision)),
            id,
            ttl: known.ttl,
            granted_ttl: known.granted_ttl,
            keys: known.keys,
        };
        Ok(counted(answer, known.counted))
    }

    async fn lease_leases(&self, request: Request<pb::LeaseLeasesRequest>) -> Reply<pb::LeaseLeasesResponse> {
        let caller = self.context.caller(&request);
        // etcd lists the leases of the member's own state, which needs no quorum. With a quorum the
        // list is also up to date.
        let confirmed = caller.clone().within(LIST_TIMEOUT).leases(Consistency::Linearizable).await;
        let (revision, ids) = match confirmed {
            Err(Error::NotLeader { .. } | Error::Unavailable { .. } | Error::ReadTimeout(_)) => {
                caller.leases(Consistency::Local).await?
            }
            confirmed => confirmed?,
        };
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: Some(self.context.header(revision)),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
        }))
    }
}

/// Renews the leases of `requests`, as soon as this is polled; the header is made at once.
///
/// A header made after the renewal could name the revision at which a lease has ended since,
/// and a client would take it for alive then.
fn renewals(
    context: &Context,
    caller: &Caller,
    requests: Vec<Result<pb::LeaseKeepAliveRequest, Status>>,
) -> impl Future<Output = Vec<Result<pb::LeaseKeepAliveResponse, Status>>> + Send + use<> {
    let header = context.header_now();
    let caller = caller.clone();
    async move {
        let mut ids = Vec::with_capacity(requests.len());
        let mut broken = None;
        for request in requests {
            match request {
                Ok(request) => ids.push(request.id),
                Err(status) => broken = Some(Err(status)),
            }
        }
        let renewed = caller.lease_keep_all_alive(&ids).await;
        let responses = ids.into_iter().zip(renewed).map(|(id, renewed)| {
            let LeaseRenewed { revision: _, ttl } = renewed?;
            Ok(pb::LeaseKeepAliveResponse { header: Some(header), id, ttl })
        });
        responses.chain(broken).collect()
    }
}
