//! The calls that members make of each other, from their path to their answer.
//!
//! A front only carries them: Actix on a node, and a network of its own in a simulation. Members wait behind
//! no client here, for none of the bounds on callers applies.
//!
//! That holds on a common port as on one of their own (`peer_addr`): they have connections that clients can't
//! take (`edge/connections.rs`), a bound of their own on bytes, and Raft's runtime. On a common port only the
//! threads that read from sockets are shared, and nothing that takes long runs there.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use super::Service;
use crate::error::Error;
use crate::memory_budget::AnswerBytes;
use crate::openraft_network::Inbound;
use crate::openraft_network::forward::{FORWARD, ForwardRequest, ManageError, ManageRequest, ManageResponse};
use crate::openraft_network::inbound::{Headers, Refusal, Sender};
use crate::openraft_network::metrics::Exchange;
use crate::openraft_network::transport::{GREETING, JOIN};
use crate::openraft_network::wire::{
    BINARY, BINARY_STREAM, Encoding, HEADER_CLUSTER, HEADER_CONFIRM, HEADER_FROM, HEADER_REFILL, HEADER_TO,
    JSON, JSON_STREAM, MAX_FRAME_BYTES,
};

/// The paths that peers call.
pub const PATHS: [&str; 10] = [
    "/append",
    "/vote",
    "/pre-vote",
    "/transfer-leader",
    "/snapshot",
    "/forward",
    "/manage",
    GREETING,
    JOIN,
    "/peer-status",
];

/// How long the sender of a message or a snapshot may be silent.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// The longest greeting. Strangers may send one, and must not take the room of peers' messages.
const MAX_GREETING_BYTES: usize = 16 << 10;

/// A call of a peer, as its carrier has it.
pub trait PeerCall {
    /// The value of a header, if it has one that is text.
    fn header(&self, name: &str) -> Option<&str>;

    /// Whether members may speak on the connection by which it came.
    fn is_for_peers(&self) -> bool;

    /// Whether the handshake of that connection has proven the cluster's secret.
    fn knows_secret(&self) -> bool;

    /// Takes note that a member is known to speak on that connection.
    fn note_peer(&self);

    /// Reads the whole body.
    ///
    /// # Errors
    /// When it has more than `most` bytes, or breaks off.
    fn body(&mut self, most: usize) -> impl Future<Output = Result<Bytes, Error>>;

    /// Hands the body's pieces on as they come, and counts them in `exchange`. One that breaks off, or whose
    /// sender is silent for longer than `patience`, just ends: its reader notices that the end frame is
    /// missing.
    fn pieces(self, patience: Duration, exchange: Arc<Exchange>) -> mpsc::Receiver<Bytes>;
}

/// The body of the answer to a peer.
pub enum PeerAnswer {
    /// All of it.
    Whole(Bytes),
    /// The same, with bytes that count as in flight until it is sent.
    Held(Bytes, Vec<AnswerBytes>),
    /// Pieces as they come, which the carrier counts.
    Stream(mpsc::Receiver<Bytes>, Arc<Exchange>),
}

impl Service {
    /// Carries out the call to one of [`PATHS`]; answers the content type and the body.
    ///
    /// # Errors
    /// When its sender is not admitted, it makes no sense, or Raft has stopped.
    pub async fn serve_peer(
        &self,
        inbound: &Inbound,
        path: &str,
        mut call: impl PeerCall,
    ) -> Result<(&'static str, PeerAnswer), Error> {
        if path == GREETING {
            // Asked before the sender and this node need to share a cluster.
            inbound.admit_greeting(headers(&call)?)?;
            let greeting = read(inbound, &mut call, MAX_GREETING_BYTES).await?;
            return self.json(&self.members.introduce(parse(&greeting)?, call.knows_secret()).await?);
        }
        let sender = admit(inbound, &call)?;
        // A body of any other type is read as JSON, so that a bare `curl -d` works.
        let given = call.header("content-type").unwrap_or_default();
        let is_stream = [BINARY_STREAM, JSON_STREAM].contains(&given);
        let (encoding, whole, stream) = match given {
            BINARY | BINARY_STREAM => (Encoding::Binary, BINARY, BINARY_STREAM),
            _ => (Encoding::Json, JSON, JSON_STREAM),
        };
        match path {
            "/append" if is_stream => {
                let exchange = inbound.exchange(call.header(HEADER_FROM));
                let pieces = call.pieces(Duration::MAX, Arc::clone(&exchange));
                return Ok((
                    stream,
                    PeerAnswer::Stream(inbound.append_stream(sender, encoding, pieces)?, exchange),
                ));
            }
            "/snapshot" => {
                let exchange = inbound.exchange(call.header(HEADER_FROM));
                let answer = inbound.snapshot(sender, encoding, call.pieces(PATIENCE, exchange)).await?;
                return Ok((whole, PeerAnswer::Whole(answer)));
            }
            _ => {}
        }
        let body = read(inbound, &mut call, MAX_FRAME_BYTES).await?;
        let answer = match path {
            "/append" if call.header(HEADER_CONFIRM).is_some() => {
                inbound.confirm(sender, encoding, body).await?
            }
            "/append" => inbound.append(sender, encoding, body).await?,
            "/vote" => inbound.vote(sender, encoding, body).await?,
            "/pre-vote" => inbound.pre_vote(sender, encoding, body).await?,
            "/transfer-leader" => inbound.transfer_leader(sender, encoding, body).await?,
            "/forward" => {
                let request =
                    ForwardRequest::decode(body).map_err(|error| Error::Invalid(error.to_string()))?;
                let response = self.consensus.handle_forwarded(sender, request).await;
                let (body, counted) = (response.encode(), response.counted());
                inbound.exchange(call.header(HEADER_FROM)).sent(body.len());
                return Ok((FORWARD, PeerAnswer::Held(body, counted)));
            }
            // Any body asks for the status.
            "/peer-status" => return self.json(&self.status_for_peer(&parse(&body).unwrap_or_default())),
            "/manage" => return self.json(&self.handle_management(parse(&body)?).await),
            JOIN => {
                let application = parse(&body)?;
                self.hear_of_rules(self.node.patience()).await?;
                // By the rules of now: the leader believes this node, whoever has asked it.
                admit(inbound, &call)?;
                return self.json(&self.members.take_in(application).await);
            }
            _ => return Err(Error::NotFound(format!("members do not call {path}"))),
        };
        Ok((whole, PeerAnswer::Whole(answer)))
    }

    /// Carries out a management call that a peer forwarded. Never forwards again.
    async fn handle_management(&self, request: ManageRequest) -> ManageResponse {
        let done = if let ManageRequest::Fingerprint { at } = request {
            Ok(ManageResponse::Fingerprint(self.upkeep.integrity.fingerprint(at).await))
        } else if let ManageRequest::SendState { to, past } = request {
            self.upkeep.integrity.send_state(to, past).await.map(|()| ManageResponse::Done)
        } else if let ManageRequest::Init { members } = request {
            self.members.init(members).await.map(|()| ManageResponse::Done)
        } else {
            self.members.manage_here(request, self.node.patience()).await
        };
        done.unwrap_or_else(|error| ManageResponse::Failed(ManageError::from_error(self.node.id(), error)))
    }

    fn json(&self, answer: &impl Serialize) -> Result<(&'static str, PeerAnswer), Error> {
        let body = serde_json::to_vec(answer).map_err(|error| self.node.internal(error))?;
        Ok((JSON, PeerAnswer::Whole(body.into())))
    }
}

/// The envelope of a call, unless members may not speak on its connection.
fn headers(call: &impl PeerCall) -> Result<Headers<'_>, Refusal> {
    if !call.is_for_peers() {
        return Err(Refusal::Unauthorized);
    }
    Ok(Headers {
        cluster: call.header(HEADER_CLUSTER),
        from: call.header(HEADER_FROM),
        to: call.header(HEADER_TO),
        refill: call.header(HEADER_REFILL),
        bearer: call.header("authorization").and_then(|value| value.strip_prefix("Bearer ")),
        knows_secret: call.knows_secret(),
    })
}

fn admit(inbound: &Inbound, call: &impl PeerCall) -> Result<Sender, Refusal> {
    let sender = inbound.admit(headers(call)?)?;
    call.note_peer();
    Ok(sender)
}

/// Reads a whole body of at most `most` bytes, and counts it.
async fn read(inbound: &Inbound, call: &mut impl PeerCall, most: usize) -> Result<Bytes, Error> {
    let body = call.body(most).await?;
    inbound.exchange(call.header(HEADER_FROM)).received(body.len());
    Ok(body)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(body).map_err(|error| Error::Invalid(error.to_string()))
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let message = refusal.to_string();
        if let Some(code) = refusal.conflict() {
            Self::Conflict { code, message }
        } else if matches!(refusal, Refusal::Unauthorized) {
            Self::Unauthorized(message)
        } else if matches!(refusal, Refusal::Stopped(_)) {
            Self::unavailable(message)
        } else {
            Self::Invalid(message)
        }
    }
}
