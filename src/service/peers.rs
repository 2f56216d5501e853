//! Peer RPC dispatch, from request path to response.
//!
//! It is independent of the transport, which is Actix on a real node and a simulated network in tests. No
//! client limit applies here, so peers never queue behind clients.
//!
//! That holds on a shared port as well as on a dedicated one (`peer_addr`): peers have reserved connections,
//! a separate memory budget, and the Raft runtime. On a shared port they only share the threads that read
//! from sockets, which run nothing slow.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::ResponseReservation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use super::{JoinRequest, Service};
use crate::openraft_network::Inbound;
use crate::openraft_network::forward::{
    FORWARD, ForwardRequest, ForwardResponse, ManageError, ManageRequest, ManageResponse,
};
use crate::openraft_network::inbound::{Headers, PeerRejection, Sender};
use crate::openraft_network::metrics::PeerCounters;
use crate::openraft_network::snapshot_receiver::ReceiveError;
use crate::openraft_network::transport::{HANDSHAKE_PATH, JOIN_PATH};
use crate::openraft_network::wire::{
    BINARY, BINARY_STREAM, Encoding, HEADER_CLUSTER, HEADER_CONFIRM, HEADER_FROM, HEADER_REFILL, HEADER_TO,
    JSON, JSON_STREAM, MAX_FRAME_BYTES, OFFER_PATH,
};

/// The paths of the peer RPCs.
pub const PATHS: [&str; 11] = [
    "/append",
    "/vote",
    "/pre-vote",
    "/transfer-leader",
    "/snapshot",
    OFFER_PATH,
    "/forward",
    "/manage",
    HANDSHAKE_PATH,
    JOIN_PATH,
    "/peer-status",
];

/// Idle timeout for the sender of a message or snapshot.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a handshake request. Unauthenticated clients can send one, and must not exhaust the peers'
/// memory budget.
const MAX_HANDSHAKE_BYTES: usize = 16 << 10;
/// Maximum size of a request without entries, writes or files. It fits any membership change that a client can send.
const MAX_CONTROL_BYTES: usize = 128 << 10;

/// An incoming peer request, as provided by the transport.
pub trait PeerRequest {
    /// Returns the value of a header, if it is present and valid text.
    fn header(&self, name: &str) -> Option<&str>;

    /// Returns whether peer traffic is allowed on this connection.
    fn is_for_peers(&self) -> bool;

    /// Returns whether the sender is on another host, and the connection's handshake has not authenticated it.
    fn is_stranger(&self) -> bool;

    /// Returns whether the connection's handshake proved knowledge of the cluster secret.
    fn knows_secret(&self) -> bool;

    /// Marks the connection as belonging to an authenticated peer.
    fn mark_peer(&self);

    /// Reads the whole body.
    ///
    /// # Errors
    /// Returns an [`Error`] if the body exceeds `max_bytes` or is truncated.
    fn body(&mut self, max_bytes: usize) -> impl Future<Output = Result<Bytes, Error>>;

    /// Streams the body's chunks and counts them in `exchange`. An empty chunk marks the end of a complete body.
    /// If the body is truncated or idle for longer than `timeout`, the channel closes without one.
    fn chunks(self, timeout: Duration, exchange: Arc<PeerCounters>) -> mpsc::Receiver<Bytes>;
}

/// The body of a response to a peer.
pub enum PeerResponse {
    /// A complete body.
    Full(Bytes),
    /// A complete body, with reservations in the memory budget that are held until it is sent.
    Reserved(Bytes, Vec<ResponseReservation>),
    /// A stream of chunks, which the transport counts.
    Stream(mpsc::Receiver<Bytes>, Arc<PeerCounters>),
}

impl Service {
    /// Handles a request to one of [`PATHS`]. Returns the content type and the body.
    ///
    /// # Errors
    /// [`Error::Unauthorized`], [`Error::RemoteAccessDenied`] or [`Error::Conflict`] if the sender is not admitted,
    /// [`Error::Invalid`] if the request is malformed, [`Error::Unavailable`] if Raft has stopped.
    pub async fn serve_peer(
        &self,
        inbound: &Inbound,
        path: &str,
        mut rpc: impl PeerRequest,
    ) -> Result<(&'static str, PeerResponse), Error> {
        if rpc.is_stranger() && self.node.rejects_remote_peers() {
            return Err(Error::RemoteAccessDenied(self.node.remote_peer_refusal()));
        }

        if path == HANDSHAKE_PATH {
            // The handshake does not require the sender to belong to this node's cluster.
            inbound.check_handshake(headers(&rpc)?)?;
            let handshake = read(inbound, &mut rpc, MAX_HANDSHAKE_BYTES).await?;
            return self
                .json(&self.members.peers.handle_handshake(parse(&handshake)?, rpc.knows_secret()).await?);
        }

        let sender = check_sender(inbound, &rpc)?;
        if let Some(peer) = sender.node {
            self.node.transport.peer_status().record_call_from(peer);
        }

        // Any other content type is parsed as JSON, so that a plain `curl -d` works.
        let content_type = rpc.header("content-type").unwrap_or_default();
        let is_stream = [BINARY_STREAM, JSON_STREAM].contains(&content_type);
        let (encoding, unary, stream) = match content_type {
            BINARY | BINARY_STREAM => (Encoding::Binary, BINARY, BINARY_STREAM),
            _ => (Encoding::Json, JSON, JSON_STREAM),
        };

        // Streams and snapshots are processed as they arrive.
        match path {
            "/append" if is_stream => {
                let exchange = inbound.exchange(rpc.header(HEADER_FROM));
                let chunks = rpc.chunks(Duration::MAX, Arc::clone(&exchange));
                return Ok((
                    stream,
                    PeerResponse::Stream(inbound.append_stream(sender, encoding, chunks)?, exchange),
                ));
            }
            "/snapshot" => {
                let exchange = inbound.exchange(rpc.header(HEADER_FROM));
                let response = inbound.snapshot(sender, encoding, rpc.chunks(IDLE_TIMEOUT, exchange)).await?;
                return Ok((unary, PeerResponse::Full(response)));
            }
            _ => {}
        }

        // All other requests are read in full. Raft's RPCs respond in the request's encoding; the rest return early
        // with their own content type.
        let may_be_large = matches!(path, "/append" | "/forward" | OFFER_PATH);
        let max_bytes = if may_be_large { MAX_FRAME_BYTES } else { MAX_CONTROL_BYTES };
        let body = read(inbound, &mut rpc, max_bytes).await?;
        let response = match path {
            "/append" if rpc.header(HEADER_CONFIRM).is_some() => {
                inbound.confirm(sender, encoding, body).await?
            }
            "/append" => inbound.append(sender, encoding, body).await?,
            "/vote" => inbound.vote(sender, encoding, body).await?,
            "/pre-vote" => inbound.pre_vote(sender, encoding, body).await?,
            "/transfer-leader" => inbound.transfer_leader(sender, encoding, body).await?,
            OFFER_PATH => return self.json(&inbound.snapshot_offer(sender, parse(&body)?).await?),
            "/forward" => return self.serve_forward(inbound, rpc, sender, body).await,
            // An unparsable body is treated as the default status request.
            "/peer-status" => return self.json(&self.status_for_peer(&parse(&body).unwrap_or_default())),
            "/manage" => return self.json(&self.handle_management(parse(&body)?).await),
            JOIN_PATH => return self.serve_join(inbound, rpc, parse(&body)?).await,
            _ => return Err(Error::NotFound(format!("{path} is not a peer RPC"))),
        };
        Ok((unary, PeerResponse::Full(response)))
    }

    /// Handles a request that another node has forwarded to this one as its leader.
    async fn serve_forward(
        &self,
        inbound: &Inbound,
        rpc: impl PeerRequest,
        sender: Sender,
        body: Bytes,
    ) -> Result<(&'static str, PeerResponse), Error> {
        let request = ForwardRequest::decode(body).map_err(|error| Error::Invalid(error.to_string()))?;
        let response = match request {
            ForwardRequest::Write(proposals) => self.consensus.write_for(sender, proposals).await,
            ForwardRequest::ReadLogId(vote) => {
                ForwardResponse::ReadLogId(self.consensus.read_index_for(sender, vote).await)
            }
            ForwardRequest::Committed(space) => {
                ForwardResponse::Committed(self.consensus.commit_index_for(sender, space))
            }
            ForwardRequest::Renew(vote, renewals) => {
                ForwardResponse::Renewed(self.leases.deferral.renew_for(sender, vote, &renewals).await)
            }
            ForwardRequest::TimeToLive(vote, ids) => {
                ForwardResponse::TimeToLive(self.leases.deferral.remaining_for(sender, vote, &ids).await)
            }
        };

        let body = response.encode();
        let reservations = response.reservations();
        inbound.exchange(rpc.header(HEADER_FROM)).sent(body.len());
        Ok((FORWARD, PeerResponse::Reserved(body, reservations)))
    }

    /// Handles a node's request to join the cluster.
    async fn serve_join(
        &self,
        inbound: &Inbound,
        rpc: impl PeerRequest,
        request: JoinRequest,
    ) -> Result<(&'static str, PeerResponse), Error> {
        // Check again with the latest auth store: the leader trusts this node and does not see the original sender.
        self.sync_auth_state(self.node.request_timeout()).await?;
        check_sender(inbound, &rpc)?;

        let JoinRequest { id, addr, votes } = request;
        let join = ManageRequest::Join { id, addr, votes };
        let result = self.members.changes.manage(join, self.node.request_timeout()).await;
        self.json(&result.unwrap_or_else(|error| self.failed(error)))
    }

    /// Executes a management request forwarded by a peer. Never forwards it again.
    async fn handle_management(&self, request: ManageRequest) -> ManageResponse {
        let result = if let ManageRequest::Fingerprint { at } = request {
            Ok(ManageResponse::Fingerprint(self.maintenance.integrity.fingerprint(at).await))
        } else if let ManageRequest::SendState { to, past } = request {
            self.maintenance.integrity.send_state(to, past).await.map(|()| ManageResponse::Done)
        } else if let ManageRequest::Init { members } = request {
            self.members.bootstrap.init(members).await.map(|()| ManageResponse::Done)
        } else {
            self.members.changes.manage_local(request).await
        };
        result.unwrap_or_else(|error| self.failed(error))
    }

    fn failed(&self, error: Error) -> ManageResponse {
        ManageResponse::Failed(ManageError::from_error(self.node.id(), error))
    }

    fn json(&self, response: &impl Serialize) -> Result<(&'static str, PeerResponse), Error> {
        let body = serde_json::to_vec(response).map_err(|error| self.node.internal(error))?;
        Ok((JSON, PeerResponse::Full(body.into())))
    }
}

/// Extracts the peer headers, or fails if peer traffic is not allowed on the connection.
fn headers(rpc: &impl PeerRequest) -> Result<Headers<'_>, PeerRejection> {
    if !rpc.is_for_peers() {
        return Err(PeerRejection::Unauthorized);
    }
    Ok(Headers {
        cluster: rpc.header(HEADER_CLUSTER),
        from: rpc.header(HEADER_FROM),
        to: rpc.header(HEADER_TO),
        refill: rpc.header(HEADER_REFILL),
        bearer: rpc.header("authorization").and_then(|value| value.strip_prefix("Bearer ")),
        has_cluster_secret: rpc.knows_secret(),
    })
}

fn check_sender(inbound: &Inbound, rpc: &impl PeerRequest) -> Result<Sender, PeerRejection> {
    let sender = inbound.check_sender(headers(rpc)?)?;
    rpc.mark_peer();
    Ok(sender)
}

/// Reads a whole body of at most `max_bytes`, and records its size in the metrics.
async fn read(inbound: &Inbound, rpc: &mut impl PeerRequest, max_bytes: usize) -> Result<Bytes, Error> {
    let body = rpc.body(max_bytes).await?;
    inbound.exchange(rpc.header(HEADER_FROM)).received(body.len());
    Ok(body)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    kvorum_json::from_slice(body).map_err(|error| Error::Invalid(error.to_string()))
}

impl From<PeerRejection> for Error {
    fn from(rejection: PeerRejection) -> Self {
        let message = rejection.to_string();
        if let Some(code) = rejection.conflict_code() {
            Self::Conflict { code, message }
        } else if matches!(rejection, PeerRejection::Unauthorized) {
            Self::Unauthorized(message)
        } else if matches!(
            rejection,
            PeerRejection::Stopped(_)
                | PeerRejection::DiskStalled
                | PeerRejection::Snapshot(ReceiveError::Truncated)
        ) {
            Self::unavailable(message)
        } else {
            Self::Invalid(message)
        }
    }
}

#[cfg(test)]
mod tests;
