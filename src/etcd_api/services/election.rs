//! The election service: the oldest key under an election's name leads, by what it holds.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use kvorum_etcd_proto::v3electionpb as pb;
use kvorum_etcd_proto::v3electionpb::election_server::Election;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::context::{Reply, Services};
use super::wait_queue::{self, Contender, RETRY};
use super::{Context, convert, require_leader};
use crate::command::{Compare, DeleteOp, Op, PutOp, Relation, Target, Txn};
use crate::error::Error;
use crate::etcd_api::grpc::interceptor::demands_leader;
use crate::etcd_api::grpc::request_context::Envelope;
use crate::grpc_status;
use crate::keyspace::{KeyRange, KeyValue};
use crate::service::{Caller, Consistency, NotWatched, Watches};
use crate::watch::{WatchEvent, WatchMessage, WatchRequest};

/// Does `op` to the key of `leader` if that still is the key which was elected. Answers the
/// revision and whether it was.
async fn as_leader(caller: &Caller, leader: &pb::LeaderKey, op: Op) -> Result<(i64, bool), Status> {
    let elected = Compare {
        keys: KeyRange::One(leader.key.clone()),
        target: Target::CreateRevision(leader.rev),
        relation: Relation::Equal,
    };
    let txn = Txn { compares: vec![elected], success: vec![op], failure: Vec::new() };
    let done = caller.txn(txn, None, Consistency::Linearizable).await;
    let (revision, done) = done.map_err(|error| grpc_status::of_turn(&error))?;
    Ok((revision, done.succeeded))
}

/// The leader that a request must name.
fn named(leader: Option<pb::LeaderKey>) -> Result<pb::LeaderKey, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    if leader.key.is_empty() { Err(grpc_status::empty_turn_key()) } else { Ok(leader) }
}

#[tonic::async_trait]
impl Election for Services {
    async fn campaign(&self, request: Request<pb::CampaignRequest>) -> Reply<pb::CampaignResponse> {
        let waiting = Envelope::of(request.extensions()).waiting.clone();
        let caller = self.context.caller(&request);
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let contender =
            Contender { name: name.clone(), lease, value: Some(value), lost: "election: session is expired" };
        let turn = wait_queue::take(&self.context, caller, waiting, contender).await?;
        Ok(Response::new(pb::CampaignResponse {
            // etcd reports the revision at which the candidate entered, not the one at which it won.
            header: Some(self.context.header(turn.enqueued)),
            leader: Some(pb::LeaderKey { name, key: turn.key, rev: turn.created, lease: turn.lease }),
        }))
    }

    async fn proclaim(&self, request: Request<pb::ProclaimRequest>) -> Reply<pb::ProclaimResponse> {
        let caller = self.context.caller(&request);
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leader = named(leader)?;
        let put = PutOp {
            key: leader.key.clone(),
            value: Some(value),
            // Without a lease the key would lead for good.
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
        let first = wait_queue::first(&request.into_inner().name);
        let read = caller.read(first, Consistency::Linearizable).await;
        let (revision, found) = read.map_err(|error| grpc_status::of_turn(&error))?;
        let leader = found.items.into_iter().next();
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(response(&self.context, revision, leader)))
    }

    type ObserveStream = BoxStream<pb::LeaderResponse>;

    async fn observe(&self, request: Request<pb::LeaderRequest>) -> Reply<Self::ObserveStream> {
        let needs_leader = demands_leader(request.metadata().as_ref());
        let observer = Observer {
            caller: self.context.caller(&request),
            context: Arc::clone(&self.context),
            name: request.into_inner().name,
            watched: Watched::Nothing,
            seen: VecDeque::new(),
        };
        let responses = stream::try_unfold(observer, async |mut observer| {
            let response = observer.next().await?;
            Ok(response.map(|response| (response, observer)))
        });
        Ok(Response::new(require_leader::while_served(&self.context, needs_leader, responses)))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> Reply<pb::ResignResponse> {
        let caller = self.context.caller(&request);
        let leader = named(request.into_inner().leader)?;
        let keys = KeyRange::One(leader.key.clone());
        let (revision, _) =
            as_leader(&caller, &leader, Op::Delete(DeleteOp { keys, want_previous: false })).await?;
        Ok(Response::new(pb::ResignResponse { header: Some(self.context.header(revision)) }))
    }
}

fn response(context: &Context, revision: i64, leader: KeyValue) -> pb::LeaderResponse {
    pb::LeaderResponse { header: Some(context.header(revision)), kv: Some(convert::key_value(leader)) }
}

/// Follows the leaders of one election: whoever leads now, what it proclaims, and who leads
/// after it. A leader that came and went before it was looked for may be left out.
struct Observer {
    context: Arc<Context>,
    caller: Caller,
    name: Bytes,
    watched: Watched,
    /// Leaders that were seen and are to be told.
    seen: VecDeque<pb::LeaderResponse>,
}

enum Watched {
    /// The leader must be looked up.
    Nothing,
    /// Nobody leads, and whoever comes will.
    Newcomers(Watches),
    /// The key of the leader.
    Leader(Watches),
}

impl Observer {
    /// The next thing to tell; `None` for somebody who may not know, as etcd does it.
    ///
    /// # Errors
    /// When the node stops, or the election can't be read.
    async fn next(&mut self) -> Result<Option<pb::LeaderResponse>, Status> {
        loop {
            if let Some(response) = self.seen.pop_front() {
                return Ok(Some(response));
            }
            let (session, leads) = match &mut self.watched {
                Watched::Nothing => match self.look_up().await {
                    Ok(()) => continue,
                    Err(NotWatched::Failed(Error::Access(_))) => return Ok(None),
                    Err(error) => return Err(wait_queue::refused(&error)),
                },
                Watched::Newcomers(session) => (session, false),
                Watched::Leader(session) => (session, true),
            };
            match session.next().await {
                WatchMessage::Events { events, .. } if leads => self.follow(&events),
                WatchMessage::Events { events, .. } => {
                    self.welcome(&events).await.map_err(|error| wait_queue::refused(&error))?;
                }
                WatchMessage::Canceled { .. } => self.watched = Watched::Nothing,
                WatchMessage::Created { .. } | WatchMessage::Progress { .. } => {}
                WatchMessage::Closed => return Err(grpc_status::stopped()),
            }
        }
    }

    async fn look_up(&mut self) -> Result<(), NotWatched> {
        let (revision, found) = loop {
            match self.caller.read(wait_queue::first(&self.name), Consistency::Linearizable).await {
                Ok(read) => break read,
                Err(error) if wait_queue::is_passing(&error) => tokio::time::sleep(RETRY).await,
                Err(error) => return Err(error.into()),
            }
        };
        self.watched = if let Some(leader) = found.items.into_iter().next() {
            let session = self.watch(KeyRange::One(leader.key.clone()), revision + 1, false).await?;
            self.seen.push_back(response(&self.context, revision, leader));
            Watched::Leader(session)
        } else {
            let newcomers = self.watch(wait_queue::contenders(&self.name), revision + 1, true).await?;
            Watched::Newcomers(newcomers)
        };
        // The token may end long before the leader changes.
        self.caller = self.caller.lasting();
        Ok(())
    }

    async fn watch(&self, keys: KeyRange, from: i64, no_delete: bool) -> Result<Watches, NotWatched> {
        let mut session = self.caller.watches();
        let request = WatchRequest { from: Some(from), no_delete, ..WatchRequest::of(keys) };
        session.create(request).await?;
        Ok(session)
    }

    /// Notes the leader's doings.
    fn follow(&mut self, events: &[WatchEvent]) {
        for event in events {
            let Some(leader) = item(event) else {
                self.watched = Watched::Nothing;
                return;
            };
            self.seen.push_back(response(&self.context, event.revision(), leader));
        }
    }

    /// The first who came leads.
    async fn welcome(&mut self, events: &[WatchEvent]) -> Result<(), NotWatched> {
        let first = events.iter().find_map(|event| Some((event.revision(), item(event)?)));
        if let Some((revision, leader)) = first {
            let session = self.watch(KeyRange::One(leader.key.clone()), revision + 1, false).await?;
            self.watched = Watched::Leader(session);
            self.seen.push_back(response(&self.context, revision, leader));
        }
        Ok(())
    }
}

/// The key as the event set it; `None` if it was removed.
fn item(event: &WatchEvent) -> Option<KeyValue> {
    Some(KeyValue { key: event.key().clone(), record: event.record()?.clone() })
}
