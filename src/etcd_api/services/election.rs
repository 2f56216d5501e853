//! The Election service: the oldest key under an election's prefix is the leader, and holds its value.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use kvorum_core::command::{Compare, DeleteOp, Op, PutOp, Relation, Target, Txn};
use kvorum_core::error::Error;
use kvorum_core::grpc_status;
use kvorum_core::keyspace::{KeyRange, KeyValue};
use kvorum_core::memory_budget::{Reservation, ResponseReservation};
use kvorum_etcd_proto::v3electionpb as pb;
use kvorum_etcd_proto::v3electionpb::election_server::Election;
use kvorum_etcd_proto::watch_encoding::{LazyWatchResponse, SideChannel};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::context::{Reply, Services};
use super::wait_queue::{self, LockWaiter, RETRY_BACKOFF};
use super::watch::LARGE_BYTES;
use super::{Context, convert, require_leader, with_reservation};
use crate::etcd_api::grpc::interceptor::requires_leader;
use crate::etcd_api::grpc::request_context::RequestContext;
use crate::service::{Caller, Consistency, WatchCallError, Watches};
use crate::watch::{WatchEvent, WatchMessage, WatchRequest};

/// Applies `op` if the key of `leader` is still the one that was elected. Returns the revision and whether it
/// was.
async fn as_leader(caller: &Caller, leader: &pb::LeaderKey, op: Op) -> Result<(i64, bool), Status> {
    let elected = Compare {
        keys: KeyRange::One(leader.key.clone()),
        target: Target::CreateRevision(leader.rev),
        relation: Relation::Equal,
    };
    let txn = Txn { compares: vec![elected], success: vec![op], failure: Vec::new() };
    let outcome = caller.txn(txn, None, Consistency::Linearizable).await;
    let (revision, outcome) = outcome.map_err(|error| grpc_status::from_lock_error(&error))?;
    Ok((revision, outcome.succeeded))
}

/// Validates the leader key that a request must include.
fn require_leader_key(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    if leader.key.is_empty() { Err(grpc_status::empty_lock_key()) } else { Ok(leader) }
}

#[tonic::async_trait]
impl Election for Services {
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Reply<pb::CampaignResponse> {
        let waiting = RequestContext::from_extensions(request.extensions()).waiting.clone();
        let caller = self.context.caller(&request);

        let pb::CampaignRequest { mut name, lease, value } = request.into_inner();
        // A slice would keep the value in memory during the wait.
        name = Bytes::copy_from_slice(&name);
        let waiter = LockWaiter {
            name: name.clone(),
            lease,
            value: Some(value),
            lost_message: "election: session is expired",
        };
        let ownership = wait_queue::acquire(&self.context, caller, waiting, waiter).await?;

        Ok(Response::new(pb::CampaignResponse {
            // etcd reports the revision at which the candidate campaigned, not the one at which it won.
            header: Some(self.context.header(ownership.enqueued)),
            leader: Some(pb::LeaderKey {
                name,
                key: ownership.key,
                rev: ownership.created,
                lease: ownership.lease,
            }),
        }))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Reply<pb::ProclaimResponse> {
        let caller = self.context.caller(&request);
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leader = require_leader_key(leader)?;
        let put = PutOp {
            key: leader.key.clone(),
            value: Some(value),
            // Without a lease, the key would remain the leader forever.
            lease: Some(leader.lease).filter(|lease| *lease != 0),
            want_previous: false,
        };
        let (revision, is_leader) = as_leader(&caller, &leader, Op::Put(put)).await?;
        if !is_leader {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(pb::ProclaimResponse { header: Some(self.context.header(revision)) }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> Reply<pb::LeaderResponse> {
        let caller = self.context.caller(&request);
        let first = wait_queue::owner_request(&request.into_inner().name);
        let read = caller.read(first, Consistency::Linearizable).await;
        let (revision, found) = read.map_err(|error| grpc_status::from_lock_error(&error))?;
        let leader = found.items.into_iter().next();
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(with_reservation(response(&self.context, revision, leader), found.counted))
    }

    type ObserveStream = BoxStream<pb::LeaderResponse>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Reply<Self::ObserveStream> {
        let needs_leader = requires_leader(request.metadata().as_ref());
        let aside = SideChannel::default();
        let observer = Observer {
            caller: self.context.caller(&request),
            context: Arc::clone(&self.context),
            name: Bytes::copy_from_slice(&request.into_inner().name),
            target: WatchTarget::Nothing,
            pending: VecDeque::new(),
            looked_up: ResponseReservation::default(),
            aside: aside.clone(),
        };
        let responses = stream::try_unfold(observer, async |mut observer| {
            let response = observer.next().await?;
            Ok(response.map(|response| (response, observer)))
        });
        let mut response =
            Response::new(require_leader::while_connected(&self.context, needs_leader, responses));
        response.extensions_mut().insert(aside);
        Ok(response)
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Reply<pb::ResignResponse> {
        let caller = self.context.caller(&request);
        let leader = require_leader_key(request.into_inner().leader)?;
        let keys = KeyRange::One(leader.key.clone());
        let (revision, _) =
            as_leader(&caller, &leader, Op::Delete(DeleteOp { keys, want_previous: false })).await?;
        Ok(Response::new(pb::ResignResponse { header: Some(self.context.header(revision)) }))
    }
}

fn response(context: &Context, revision: i64, leader: KeyValue) -> pb::LeaderResponse {
    pb::LeaderResponse { header: Some(context.header(revision)), kv: Some(convert::key_value(leader)) }
}

/// Streams the leaders of one election: the current one, its proclamations, and its successors. A leader that
/// comes and goes between two lookups may be skipped.
struct Observer {
    context: Arc<Context>,
    caller: Caller,
    name: Bytes,
    target: WatchTarget,
    /// Responses waiting to be sent.
    pending: VecDeque<pb::LeaderResponse>,
    /// The memory of the pending response that a lookup has read.
    looked_up: ResponseReservation,
    /// Side channel for large responses. tonic would copy them into a buffer that the stream keeps.
    aside: SideChannel,
}

/// A value that counts against a budget until it has been sent.
struct ReservedValue {
    value: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

enum WatchTarget {
    /// The leader must be looked up.
    Nothing,
    /// There is no leader, so the first new candidate wins.
    Candidates(Watches),
    /// The leader's key is being watched.
    Leader(Watches),
}

impl Observer {
    /// Returns the next response. As in etcd, returns `None` if the caller is not authorized.
    ///
    /// # Errors
    /// A [`Status`] if the node stops or the election cannot be read.
    async fn next(&mut self) -> Result<Option<pb::LeaderResponse>, Status> {
        loop {
            if let Some(mut response) = self.pending.pop_front() {
                let Some(leader) = response.kv.as_mut().filter(|leader| leader.value.len() >= LARGE_BYTES)
                else {
                    self.looked_up = ResponseReservation::default();
                    return Ok(Some(response));
                };

                let budget = self.context.service().admission.streamed.share_of(self.caller.flow_key());
                let reservation = budget.acquire(leader.value.len().min(budget.capacity())).await;
                leader.value = Bytes::from_owner(ReservedValue {
                    value: leader.value.clone(),
                    _reservation: reservation,
                });
                self.looked_up = ResponseReservation::default();
                self.aside
                    .send(LazyWatchResponse::leader(response).expect("a value is far below 4 GiB"))
                    .await;
                continue;
            }

            // Read the election if nothing is being watched, as at the start or after a cancellation.
            let (session, has_leader) = match &mut self.target {
                WatchTarget::Nothing => match self.look_up().await {
                    Ok(()) => continue,
                    Err(WatchCallError::Failed(Error::Auth(_) | Error::PermissionDenied(_))) => {
                        return Ok(None);
                    }
                    Err(error) => return Err(wait_queue::watch_error_status(&error)),
                },
                WatchTarget::Candidates(session) => (session, false),
                WatchTarget::Leader(session) => (session, true),
            };

            let events = match session.next().await {
                WatchMessage::Events { events, .. } => events,
                // Only the first event matters: the leader's key has one per revision, and the first candidate wins.
                WatchMessage::LargeRevision { mut events, .. } => events.next().await?.unwrap_or_default().0,
                WatchMessage::Canceled { .. } => {
                    self.target = WatchTarget::Nothing;
                    continue;
                }
                WatchMessage::Created { .. } | WatchMessage::Progress { .. } => continue,
                WatchMessage::Closed => return Err(grpc_status::stopped()),
            };

            if has_leader {
                self.on_leader_events(&events);
            } else {
                self.on_candidate_events(&events)
                    .await
                    .map_err(|error| wait_queue::watch_error_status(&error))?;
            }
        }
    }

    async fn look_up(&mut self) -> Result<(), WatchCallError> {
        let (revision, found) = loop {
            match self.caller.read(wait_queue::owner_request(&self.name), Consistency::Linearizable).await {
                Ok(read) => break read,
                Err(error) if wait_queue::is_transient(&error) => tokio::time::sleep(RETRY_BACKOFF).await,
                Err(error) => return Err(error.into()),
            }
        };
        self.looked_up = found.counted;
        self.target = if let Some(leader) = found.items.into_iter().next() {
            let session = self.watch(KeyRange::One(leader.key.clone()), revision + 1, false).await?;
            self.pending.push_back(response(&self.context, revision, leader));
            WatchTarget::Leader(session)
        } else {
            let candidates = self.watch(wait_queue::waiter_keys(&self.name), revision + 1, true).await?;
            WatchTarget::Candidates(candidates)
        };
        // The auth token may expire long before the leader changes.
        self.caller = self.caller.for_stream();
        Ok(())
    }

    async fn watch(&self, keys: KeyRange, from: i64, no_delete: bool) -> Result<Watches, WatchCallError> {
        let mut session = self.caller.watches();
        let request = WatchRequest { from: Some(from), no_delete, ..WatchRequest::new(keys) };
        session.create(request).await?;
        Ok(session)
    }

    /// Handles events on the leader's key.
    fn on_leader_events(&mut self, events: &[WatchEvent]) {
        for event in events {
            let Some(leader) = item(event) else {
                self.target = WatchTarget::Nothing;
                return;
            };
            self.pending.push_back(response(&self.context, event.revision(), leader));
        }
    }

    /// Handles events while there is no leader: the first candidate wins.
    async fn on_candidate_events(&mut self, events: &[WatchEvent]) -> Result<(), WatchCallError> {
        let first = events.iter().find_map(|event| Some((event.revision(), item(event)?)));
        if let Some((revision, leader)) = first {
            let session = self.watch(KeyRange::One(leader.key.clone()), revision + 1, false).await?;
            self.target = WatchTarget::Leader(session);
            self.pending.push_back(response(&self.context, revision, leader));
        }
        Ok(())
    }
}

/// Returns the key-value that the event wrote, or `None` for a deletion.
fn item(event: &WatchEvent) -> Option<KeyValue> {
    Some(KeyValue { key: event.key().clone(), record: event.record()?.clone() })
}
