//! HTTP to peers: pooled keep-alive connections, one pool per purpose.
//!
//! Knows addresses, headers, deadlines and status codes; knows nothing of what
//! the messages mean. Every call has a deadline.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, timeout};

pub use super::http_client::AnswerBody;
use super::http_client::{Carrier, Lost, WRONG_PORT};
use super::metrics::{Exchange, PeerFigures, Traffic};
use super::peer_key;
use super::peer_status::Contacts;
use super::wire::{
    Encoding, HEADER_ADDR, HEADER_CLUSTER, HEADER_CONFIRM, HEADER_FROM, HEADER_REFILL, HEADER_TO, JSON,
    MAX_FRAME_BYTES,
};
use crate::NodeId;
use crate::error::Error;
use crate::store::StateMachineStore;
use crate::store::data_dir::DataDir;

/// A request body: one piece or a stream.
pub type PeerBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// The target of a call to whichever node is at an address; no node has this id.
pub const ANY_NODE: NodeId = 0;

/// The path on which nodes get to know each other.
pub const GREETING: &str = "/handshake";

/// How long a peer may take to say who it is.
pub const GREETING_PATIENCE: Duration = Duration::from_secs(1);

/// The most that is read of a refusal, or of an introduction for its run.
const MAX_WORDS_BYTES: usize = 64 << 10;

/// The path on which a node asks to be taken into a cluster.
pub const JOIN: &str = "/join";

/// The purpose of a connection. Purposes never share one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Log replication.
    Append,
    /// Heartbeats, votes and leader transfer: small and urgent.
    Heartbeat,
    /// Questions that reads wait for: whether the leader still leads, and what it has committed.
    Confirmation,
    /// Snapshots.
    Snapshot,
    /// Forwarded client calls.
    Forward,
}

/// Why a call to a peer gave no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// No connection: the peer certainly did not see the request.
    #[error("node {target} at {addr} can't be reached: {reason}")]
    Unreachable {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// Why.
        reason: String,
    },
    /// The connection broke or made no sense: the peer may have seen the request.
    #[error("the connection to node {target} at {addr} failed: {reason}")]
    Broken {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// Why.
        reason: String,
    },
    /// No answer in time: the peer may have seen the request.
    #[error("node {target} at {addr} did not answer within {after:?}")]
    Timeout {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// The deadline that passed.
        after: Duration,
    },
    /// The peer refused the message and did nothing.
    #[error("node {target} at {addr} refused: {status}: {message}")]
    Refused {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// The HTTP status.
        status: StatusCode,
        /// The stable code of the refusal, if it has one.
        code: Option<String>,
        /// The peer's words.
        message: String,
    },
}

impl CallError {
    /// The failure without the node, for whoever has named that already or knows it by its address alone.
    pub fn reason(&self) -> String {
        match self {
            Self::Unreachable { reason, .. } | Self::Broken { reason, .. } => reason.clone(),
            Self::Timeout { after, .. } => format!("no answer within {after:?}"),
            Self::Refused { message, .. } => message.trim_end().to_owned(),
        }
    }

    /// True if the peer is there, and takes no connection since this node's certificate has ended.
    pub fn is_for_ended_certificate(&self) -> bool {
        matches!(self, Self::Unreachable { reason, .. } if reason == super::http_client::OWN_EXPIRED)
    }

    /// Returns the error for an operator who gave this address, if it is not the node's peer port.
    pub fn wrong_port(&self) -> Option<Error> {
        let Self::Refused { addr, message, .. } = self else { return None };
        let message = format!("{addr} is not a peer address: {message}");
        (self.code() == Some(WRONG_PORT)).then_some(Error::Conflict { code: WRONG_PORT, message })
    }

    /// The stable code of the peer's refusal, if it was one and has any.
    pub fn code(&self) -> Option<&str> {
        if let Self::Refused { code, .. } = self { code.as_deref() } else { None }
    }
}

/// The outcome of a call that only asks whether a process is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knock {
    /// Something has answered.
    Answered,
    /// The system there has said that nothing listens.
    Refused,
    /// Neither.
    Unclear,
}

/// The node's end of all connections to peers.
#[derive(Debug, Clone)]
pub struct Transport {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    data: Arc<DataDir>,
    encoding: Encoding,
    carrier: Carrier,
    contacts: Contacts,
    traffic: Traffic,
    /// Followers that have not got as far in the log are sent no more of it.
    give_up_behind: AtomicU64,
    /// True if no peer is to get a copy of this node's state.
    withholds_snapshots: AtomicBool,
    /// Has the members' key.
    store: OnceLock<StateMachineStore>,
    /// The address at which peers reach this node.
    addr: OnceLock<HeaderValue>,
    /// The members' key, if this node had it in its folder and not in its state when it started.
    spare_key: OnceLock<String>,
    /// The runs of peers that have demanded a pass.
    runs: Mutex<BTreeMap<NodeId, String>>,
    /// The addresses at which members are now.
    routes: Mutex<BTreeMap<NodeId, String>>,
}

impl Transport {
    /// A transport that speaks for the node that owns `data`, over connections of `carrier`.
    pub fn over(carrier: Carrier, data: Arc<DataDir>, encoding: Encoding) -> Self {
        Self {
            inner: Arc::new(Inner {
                data,
                encoding,
                carrier,
                contacts: Contacts::default(),
                traffic: Traffic::default(),
                give_up_behind: AtomicU64::new(0),
                withholds_snapshots: AtomicBool::new(false),
                store: OnceLock::new(),
                addr: OnceLock::new(),
                spare_key: OnceLock::new(),
                runs: Mutex::default(),
                routes: Mutex::default(),
            }),
        }
    }

    /// Shows peers the key that the members share by `store`.
    pub fn show_key_of(&self, store: StateMachineStore) {
        // Once, when the node starts.
        let _ = self.inner.store.set(store);
    }

    /// Tells followers that peers reach this node at `addr`. One whose log is damaged may know no other way to
    /// the cluster.
    pub fn advertise(&self, addr: &str) {
        if let Ok(addr) = HeaderValue::from_str(addr) {
            // Once, when the node starts.
            let _ = self.inner.addr.set(addr);
        }
    }

    /// Has Raft's messages go to these addresses from now on. Openraft keeps the address with which it
    /// first called a member for as long as it leads.
    pub fn route(&self, routes: BTreeMap<NodeId, String>) {
        *self.inner.routes.lock() = routes;
    }

    /// The address to which Raft's messages for `target` go, if [`Self::route`] has named one.
    pub(super) fn route_to(&self, target: NodeId) -> Option<String> {
        self.inner.routes.lock().get(&target).cloned()
    }

    /// Goes by this key of the members, which comes out of the node's own folder, until the state has one.
    pub fn go_by(&self, spare_key: String) {
        // Once, when the node starts.
        let _ = self.inner.spare_key.set(spare_key);
    }

    /// The key that was given to [`Self::go_by`].
    pub(super) fn spare_key(&self) -> Option<&str> {
        self.inner.spare_key.get().map(String::as_str)
    }

    /// The proof to `target` that this node is a member, if the members have a key.
    fn authorization(&self, target: NodeId) -> Option<HeaderValue> {
        let rules = self.inner.store.get()?.rules();
        let key = rules.members_key().or_else(|| self.spare_key())?;
        let runs = self.inner.runs.lock();
        bearer(&peer_key::pass(key, self.node_id(), (target, runs.get(&target).map_or("", String::as_str))))
    }

    /// Asks `target` for its run, after it has refused a pass. It may have been started anew.
    async fn learn_run(&self, purpose: Purpose, target: NodeId, addr: &str) -> Option<()> {
        let answer = self.send(purpose, target, addr, GREETING, JSON, whole("{}".into())).await.ok()?;
        let answer = Limited::new(answer.into_body(), MAX_WORDS_BYTES).collect().await.ok()?.to_bytes();
        let answer: serde_json::Value = serde_json::from_slice(&answer).ok()?;
        self.inner.runs.lock().insert(target, answer.get("incarnation")?.as_str()?.to_owned());
        Some(())
    }

    /// Whether a call has failed for a pass that this node has shown.
    fn is_for_pass(&self, target: NodeId, error: &CallError) -> bool {
        error.code() == Some("invalid_cluster_secret") && self.authorization(target).is_some()
    }

    /// The node that speaks.
    pub fn node_id(&self) -> NodeId {
        self.inner.data.node_id()
    }

    /// How messages to peers are encoded.
    pub fn encoding(&self) -> Encoding {
        self.inner.encoding
    }

    /// Counts what passes between this node and `peer`.
    pub fn exchange(&self, peer: NodeId) -> Arc<Exchange> {
        self.inner.traffic.with(peer)
    }

    /// The findings of calls so far: which peers are away, or outside of the cluster.
    pub fn contacts(&self) -> &Contacts {
        &self.inner.contacts
    }

    /// The traffic between this node and each peer.
    pub fn figures(&self) -> Vec<(NodeId, PeerFigures)> {
        self.inner.traffic.read()
    }

    /// Has append streams end whose followers have not got as far as log index `index`.
    /// The log can't be purged up to there before; those followers are sent a snapshot.
    pub fn give_up_behind(&self, index: u64) {
        self.inner.give_up_behind.store(index, Ordering::Relaxed);
    }

    /// True if a follower that has got as far as `index` is sent no more of the log.
    pub(super) fn has_given_up(&self, index: u64) -> bool {
        index < self.inner.give_up_behind.load(Ordering::Relaxed)
    }

    /// Sends nobody a snapshot any more: this node's state is damaged.
    pub fn withhold_snapshots(&self) {
        self.inner.withholds_snapshots.store(true, Ordering::Relaxed);
    }

    /// Takes note of an error that was met where this node's state was read for a peer, if it tells of
    /// damage.
    pub(super) fn note_damage(&self, error: &io::Error) {
        if let Some(store) = self.inner.store.get() {
            store.note_damage_within(error);
        }
    }

    pub(super) fn withholds_snapshots(&self) -> bool {
        self.inner.withholds_snapshots.load(Ordering::Relaxed)
    }

    /// Looks whether a process listens at `addr`. It has no deadline of its own.
    pub async fn knock(&self, addr: &str) -> Knock {
        let request = Request::post(format!("http://{addr}{GREETING}")).header(HEADER_FROM, self.node_id());
        let Ok(request) = request.body(whole("{}".into())) else { return Knock::Unclear };
        match self.inner.carrier.send(Purpose::Heartbeat, request).await {
            Ok(_) => Knock::Answered,
            Err(Lost { is_refused: true, .. }) => Knock::Refused,
            Err(_) => Knock::Unclear,
        }
    }

    /// Starts a POST and returns once the peer's response head is here.
    ///
    /// # Errors
    /// See [`CallError`]; any status but 200 is [`CallError::Refused`].
    pub async fn open(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        content_type: &'static str,
        body: PeerBody,
    ) -> Result<Response<AnswerBody>, CallError> {
        let sent = self.send(purpose, target, addr, path, content_type, body).await;
        if sent.as_ref().is_err_and(|error| self.is_for_pass(target, error)) {
            // For the next call. If that fails, so will the next one, and say why.
            let _ = timeout(GREETING_PATIENCE, Box::pin(self.learn_run(purpose, target, addr))).await;
        }
        sent
    }

    async fn send(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        content_type: &'static str,
        body: PeerBody,
    ) -> Result<Response<AnswerBody>, CallError> {
        let inner = &self.inner;
        let broken = |reason: String| CallError::Broken { target, addr: addr.to_owned(), reason };
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(format!("http://{addr}{path}"))
            .header(CONTENT_TYPE, content_type)
            .header(HEADER_FROM, self.node_id());
        if target != ANY_NODE {
            request = request.header(HEADER_TO, target);
        }
        if let Some(belonging) = inner.data.belonging() {
            request = request.header(HEADER_CLUSTER, belonging.cluster_id.to_string());
        }
        if let Some(own) = inner.addr.get().filter(|_| purpose == Purpose::Append) {
            request = request.header(HEADER_ADDR, own);
        }
        if purpose == Purpose::Confirmation && path == "/append" {
            request = request.header(HEADER_CONFIRM, "1");
        }
        if path == "/append"
            && let Some(end) = inner.contacts.followers.refill_to(target)
        {
            request = request.header(HEADER_REFILL, format!("{}/{}", end.term, end.index));
        }
        // The node that is greeted is not known yet, and is shown no key.
        if path != GREETING
            && let Some(authorization) = self.authorization(target)
        {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(body).map_err(|error| broken(error.to_string()))?;
        let response = inner.carrier.send(purpose, request).await.map_err(|lost| {
            self.exchange(target).failed();
            let Lost { is_unseen, lacks_secret, is_wrong_port, is_refused: _, reason } = lost;
            if !is_unseen {
                return broken(reason);
            }
            inner.contacts.note_reachable(target, addr, Err(&reason));
            let (addr, status) = (addr.to_owned(), StatusCode::UNAUTHORIZED);
            if is_wrong_port {
                let (status, code) = (StatusCode::BAD_REQUEST, Some(WRONG_PORT.to_owned()));
                CallError::Refused { target, addr, status, code, message: reason }
            } else if lacks_secret {
                CallError::Refused { target, addr, status, code: None, message: reason }
            } else {
                CallError::Unreachable { target, addr, reason }
            }
        })?;
        inner.contacts.note_reachable(target, addr, Ok(()));
        if response.status() == StatusCode::OK {
            inner.contacts.note_answer(target);
            return Ok(response);
        }
        let status = response.status();
        let (code, message) = match Limited::new(response.into_body(), MAX_WORDS_BYTES).collect().await {
            Ok(body) => words_of(&body.to_bytes()),
            Err(error) => (None, error.to_string()),
        };
        inner.contacts.note_refusal(target, addr, code.as_deref(), &message);
        Err(CallError::Refused { target, addr: addr.to_owned(), status, code, message })
    }

    /// Sends `request` as JSON and reads the whole answer, both within `deadline`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn ask(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        request: &impl Serialize,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let body = serde_json::to_vec(request).expect("peer messages have a JSON form");
        self.call_as(purpose, target, addr, path, JSON, body.into(), deadline).await
    }

    /// Like [`Self::ask`] for a message of Raft that is in [`Self::encoding`] already.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        self.call_as(purpose, target, addr, path, self.encoding().content_type(), body, deadline).await
    }

    /// Like [`Self::call`] with a content type of its own.
    ///
    /// # Errors
    /// See [`CallError`].
    #[expect(clippy::too_many_arguments, reason = "one call is one request; a struct would only rename them")]
    pub async fn call_as(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        content_type: &'static str,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let counted = self.exchange(target);
        let begun = Instant::now();
        let exchange = async {
            counted.sent(body.len());
            let open = || self.open(purpose, target, addr, path, content_type, whole(body.clone()));
            let response = match open().await {
                // Nothing was done, and the next pass is for the peer's present run.
                Err(error) if self.is_for_pass(target, &error) => Box::pin(open()).await?,
                opened => opened?,
            };
            let body =
                Limited::new(response.into_body(), MAX_FRAME_BYTES).collect().await.map_err(|error| {
                    CallError::Broken { target, addr: addr.to_owned(), reason: error.to_string() }
                })?;
            let body = body.to_bytes();
            counted.received(body.len());
            if purpose == Purpose::Heartbeat || (purpose == Purpose::Confirmation && path == "/append") {
                counted.round_trips().observe(begun.elapsed());
            }
            Ok(body)
        };
        timeout(deadline, exchange).await.unwrap_or_else(|_| {
            counted.failed();
            Err(CallError::Timeout { target, addr: addr.to_owned(), after: deadline })
        })
    }
}

fn whole(body: Bytes) -> PeerBody {
    Full::new(body).map_err(|never| match never {}).boxed_unsync()
}

/// The header that shows `text`, if it can stand there.
fn bearer(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(&format!("Bearer {text}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Code and message of a node's JSON error, or the text as it is.
fn words_of(body: &[u8]) -> (Option<String>, String) {
    let parsed = serde_json::from_slice::<serde_json::Value>(body).ok();
    let word = |path| Some(parsed.as_ref()?.pointer(path)?.as_str()?.to_owned());
    let message = word("/error/message").unwrap_or_else(|| String::from_utf8_lossy(body).into_owned());
    (word("/error/code"), message)
}
