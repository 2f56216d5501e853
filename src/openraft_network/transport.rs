//! HTTP transport to peers: pooled keep-alive connections, one pool per purpose.
//!
//! It handles addresses, headers, deadlines and status codes, but does not interpret messages. Every request
//! has a deadline. An address stands for all peer URLs of its member (`peer_urls.rs`); a URL in its place
//! stands only for itself.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use kvorum_api::ErrorCode;
use kvorum_config::Config;
use kvorum_core::NodeId;
use kvorum_core::command::{MemberAttributes, url_addr};
use kvorum_core::error::Error;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::{Instant, timeout};

pub use super::http_client::PeerResponseBody;
use super::http_client::{Authentication, PeerHttpClient, SendError, describe_network_error};
use super::metrics::{PeerCounters, PeerMetrics, PeerTraffic};
use super::peer_key;
use super::peer_status::PeerStatus;
use super::peer_urls::{Attempt, PeerUrls, Prober};
use super::shared_calls::{Joined, SharedCall, SharedCalls};
use super::wire::{
    Encoding, HEADER_ADDR, HEADER_CLUSTER, HEADER_CONFIRM, HEADER_FROM, HEADER_REFILL, HEADER_TO, JSON,
    MAX_FRAME_BYTES,
};
use crate::store::StateMachineStore;
use crate::store::data_dir::DataDir;

/// A request body, either buffered or streaming.
pub type PeerBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// Target ID for a request to whichever node is at an address. No node has this ID.
pub const ANY_NODE: NodeId = 0;

/// Path of the peer handshake.
pub const HANDSHAKE_PATH: &str = "/handshake";

/// Timeout for the peer handshake. With a cluster secret, a request on a new connection takes four round trips,
/// and a round trip around the globe takes 400 ms.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Size limit for reading an error response, or a handshake response for its incarnation.
const MAX_SMALL_RESPONSE_BYTES: usize = 64 << 10;

/// Path on which a node asks to join a cluster.
pub const JOIN_PATH: &str = "/join";

/// What a connection is used for. Connections are not shared between purposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Log replication.
    Append,
    /// Heartbeats, votes and leader transfer: small and urgent.
    Heartbeat,
    /// Requests that reads wait for: leadership confirmation and the commit index.
    Confirmation,
    /// Snapshots.
    Snapshot,
    /// Forwarded client requests.
    Forward,
}

/// Why a request to a peer failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PeerError {
    /// No connection was made, so the peer definitely did not receive the request.
    #[error("node {target} at {addr} is unreachable: {reason}")]
    Unreachable {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// The cause.
        reason: String,
        /// The peer is up, but rejected this node's certificate as expired.
        own_cert_expired: bool,
    },
    /// The connection broke or the response was malformed. The peer may have received the request.
    #[error("the connection to node {target} at {addr} failed: {reason}")]
    Broken {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// The cause.
        reason: String,
    },
    /// No response arrived in time. The peer may have received the request.
    #[error("node {target} at {addr} did not respond within {after:?}")]
    Timeout {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// The timeout that expired.
        after: Duration,
    },
    /// The peer rejected the request without executing it.
    #[error("node {target} at {addr} rejected the request: {status}: {message}")]
    Rejected {
        /// The peer.
        target: NodeId,
        /// Its address.
        addr: String,
        /// The HTTP status.
        status: StatusCode,
        /// The stable error code, if any.
        code: Option<ErrorCode>,
        /// The peer's error message.
        message: String,
    },
}

impl PeerError {
    /// Returns the cause without the node, for callers that have already named it or know only its address.
    pub fn reason(&self) -> String {
        match self {
            Self::Unreachable { reason, .. } | Self::Broken { reason, .. } => reason.clone(),
            Self::Timeout { after, .. } => format!("no response within {after:?}"),
            Self::Rejected { message, .. } => message.trim_end().to_owned(),
        }
    }

    /// Returns a user-facing error if the address is not the node's peer port.
    pub fn wrong_port(&self) -> Option<Error> {
        let Self::Rejected { addr, message, .. } = self else { return None };
        let message = format!("{addr} is not a peer address: {message}");
        let code = ErrorCode::WrongPort;
        (self.code().as_ref() == Some(&code)).then_some(Error::Conflict { code, message })
    }

    /// Returns the peer's error code, if it rejected the request with one.
    pub fn code(&self) -> Option<ErrorCode> {
        if let Self::Rejected { code, .. } = self { code.clone() } else { None }
    }
}

/// Result of probing whether a process is listening at an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// A response arrived.
    Responded,
    /// The connection was refused, so nothing is listening.
    Refused,
    /// The probe failed in another way.
    Inconclusive,
}

/// Sends this node's requests to its peers.
#[derive(Debug, Clone)]
pub struct Transport {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    data: Arc<DataDir>,
    encoding: Encoding,
    client: PeerHttpClient,
    peer_status: PeerStatus,
    traffic: PeerTraffic,
    /// Followers whose log ends below this index are sent no more entries.
    replication_cutoff: AtomicU64,
    /// Set if no snapshots may be sent.
    withholds_snapshots: AtomicBool,
    /// Source of the peer key.
    state_machine: OnceLock<StateMachineStore>,
    /// This node's advertised peer address.
    addr: OnceLock<HeaderValue>,
    /// The peer key, if it was found at startup in the data directory but not in the state.
    fallback_key: OnceLock<String>,
    /// Incarnation IDs of the peers that require a token.
    incarnations: Mutex<BTreeMap<NodeId, String>>,
    /// Current addresses of the members.
    routes: Mutex<BTreeMap<NodeId, String>>,
    urls: Mutex<PeerUrls>,
    /// The confirmations that wait for a connection.
    confirmations: SharedCalls,
}

impl Transport {
    /// Creates a transport for the node that owns `data`, sending through `client`.
    pub fn new(client: PeerHttpClient, data: Arc<DataDir>, encoding: Encoding) -> Self {
        Self {
            inner: Arc::new(Inner {
                data,
                encoding,
                client,
                peer_status: PeerStatus::default(),
                traffic: PeerTraffic::default(),
                replication_cutoff: AtomicU64::new(0),
                withholds_snapshots: AtomicBool::new(false),
                state_machine: OnceLock::new(),
                addr: OnceLock::new(),
                fallback_key: OnceLock::new(),
                incarnations: Mutex::default(),
                routes: Mutex::default(),
                urls: Mutex::default(),
                confirmations: SharedCalls::default(),
            }),
        }
    }

    /// Takes the default scheme and the first peer URLs from `config` and the data directory.
    #[must_use]
    pub fn with_urls_from(self, config: &Config) -> Self {
        *self.inner.urls.lock() = PeerUrls::from_config(config, &self.inner.data);
        self
    }

    /// Makes each address in the members' peer URLs stand for all URLs of its member.
    pub fn set_peer_urls(&self, attributes: &BTreeMap<NodeId, MemberAttributes>) {
        self.inner.urls.lock().update(attributes);
    }

    /// Returns the address that requests to `addr` currently go to.
    pub fn selected_addr(&self, addr: &str) -> String {
        let selected = self.inner.urls.lock().lookup(addr).ok().and_then(|list| list.selected());
        selected.as_deref().map_or(addr, url_addr).to_owned()
    }

    /// Returns the URL for a request to `target` at `addr`.
    async fn url(&self, target: NodeId, addr: &str) -> (String, Attempt<Self>) {
        let found = self.inner.urls.lock().lookup(addr);
        match found {
            Ok(list) => list.url(self, Some(target).filter(|id| *id != ANY_NODE)).await,
            Err(url) => (url, Attempt::ONLY_URL),
        }
    }

    /// Sends a handshake to `url`, without recording the outcome.
    async fn bare_handshake(&self, url: &str) -> Result<Response<PeerResponseBody>, SendError> {
        let request = Request::post(format!("{url}{HANDSHAKE_PATH}")).header(HEADER_FROM, self.node_id());
        let request = request.header(CONTENT_TYPE, JSON).body(full_body("{}".into()));
        self.inner.client.send(Purpose::Heartbeat, request.map_err(|_| SendError::default())?).await
    }

    /// Sets the store whose peer key authenticates this node to its peers.
    pub fn set_key_source(&self, state_machine: StateMachineStore) {
        // Set once, at startup.
        let _ = self.inner.state_machine.set(state_machine);
    }

    /// Returns whether `node` is in the applied membership.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.inner.state_machine.get().is_some_and(|state_machine| state_machine.has_member(node))
    }

    /// Sets the peer address advertised to followers. A follower with a corrupt log may have no other way to
    /// find the cluster.
    pub fn advertise(&self, addr: &str) {
        if let Ok(addr) = HeaderValue::from_str(addr) {
            // Set once, at startup.
            let _ = self.inner.addr.set(addr);
        }
    }

    /// Sets the addresses for Raft messages. Openraft knows only those in the membership, which cannot change
    /// without a quorum.
    pub fn set_routes(&self, routes: BTreeMap<NodeId, String>) {
        *self.inner.routes.lock() = routes;
    }

    /// Returns the address for Raft messages to `target`, if [`Self::set_routes`] has set one.
    pub(crate) fn route_to(&self, target: NodeId) -> Option<String> {
        self.inner.routes.lock().get(&target).cloned()
    }

    /// Sets the peer key to use until the state has one. It comes from the node's own data directory.
    pub fn set_fallback_key(&self, fallback_key: String) {
        // Set once, at startup.
        let _ = self.inner.fallback_key.set(fallback_key);
    }

    /// Returns the key set by [`Self::set_fallback_key`].
    pub(crate) fn fallback_key(&self) -> Option<&str> {
        self.inner.fallback_key.get().map(String::as_str)
    }

    /// Returns the header that authenticates this node to `target`, if there is a peer key.
    fn authorization(&self, target: NodeId) -> Option<HeaderValue> {
        let auth_store = self.inner.state_machine.get()?.auth_store();
        let key = auth_store.peer_key().or_else(|| self.fallback_key())?;
        let incarnations = self.inner.incarnations.lock();
        bearer(&peer_key::token(
            key,
            self.node_id(),
            (target, incarnations.get(&target).map_or("", String::as_str)),
        ))
    }

    /// Fetches the incarnation of `target` after it has rejected a token, since it may have restarted.
    async fn refresh_incarnation(&self, purpose: Purpose, target: NodeId, addr: &str) -> Option<()> {
        let response = self
            .send(purpose, target, addr, HANDSHAKE_PATH, post(JSON), full_body("{}".into()))
            .await
            .ok()?;
        let response =
            Limited::new(response.into_body(), MAX_SMALL_RESPONSE_BYTES).collect().await.ok()?.to_bytes();
        let response: serde_json::Value = serde_json::from_slice(&response).ok()?;
        self.inner.incarnations.lock().insert(target, response.get("incarnation")?.as_str()?.to_owned());
        Some(())
    }

    /// Returns whether a request failed because the peer rejected this node's token.
    fn is_token_rejected(&self, target: NodeId, error: &PeerError) -> bool {
        error.code() == Some(ErrorCode::InvalidClusterSecret) && self.authorization(target).is_some()
    }

    /// Returns this node's ID.
    pub fn node_id(&self) -> NodeId {
        self.inner.data.node_id()
    }

    /// Returns whether this node is still taking over etcd's data.
    pub(crate) fn is_taking_over(&self) -> bool {
        self.inner.data.etcd_files().is_taking_over()
    }

    /// Returns the encoding of outgoing messages.
    pub fn encoding(&self) -> Encoding {
        self.inner.encoding
    }

    /// Returns the traffic counters for `peer`.
    pub fn counters(&self, peer: NodeId) -> Arc<PeerCounters> {
        self.inner.traffic.for_peer(peer)
    }

    /// Returns the status of the peers, as observed by earlier requests.
    pub fn peer_status(&self) -> &PeerStatus {
        &self.inner.peer_status
    }

    /// Returns the traffic metrics of each peer.
    pub fn collect_metrics(&self) -> Vec<(NodeId, PeerMetrics)> {
        self.inner.traffic.read()
    }

    /// Closes the append streams of followers that have not reached log index `index`. Those streams prevent
    /// purging the log up to there; the followers get a snapshot instead.
    pub fn set_replication_cutoff(&self, index: u64) {
        self.inner.replication_cutoff.store(index, Ordering::Relaxed);
    }

    /// Returns whether a follower at `index` is too far behind to be sent more entries.
    pub(super) fn is_cut_off(&self, index: u64) -> bool {
        index < self.inner.replication_cutoff.load(Ordering::Relaxed)
    }

    /// Stops sending snapshots, because this node's state is corrupt.
    pub fn withhold_snapshots(&self) {
        self.inner.withholds_snapshots.store(true, Ordering::Relaxed);
    }

    /// Reports `error` to the store if it indicates corruption. Called when reading this node's state for a
    /// peer fails.
    pub(super) fn report_corruption(&self, error: &io::Error) {
        if let Some(state_machine) = self.inner.state_machine.get() {
            state_machine.record_io_corruption(error);
        }
    }

    pub(super) fn withholds_snapshots(&self) -> bool {
        self.inner.withholds_snapshots.load(Ordering::Relaxed)
    }

    /// Probes whether a process is listening at `addr`. The caller must apply a timeout.
    pub async fn probe(&self, addr: &str) -> ProbeResult {
        let (url, attempt) = self.url(ANY_NODE, addr).await;
        match self.bare_handshake(&url).await {
            Ok(_) => {
                attempt.succeed();
                ProbeResult::Responded
            }
            Err(SendError { connection_refused: true, .. }) => ProbeResult::Refused,
            Err(_) => ProbeResult::Inconclusive,
        }
    }

    /// Sends a handshake to whichever node is at `addr`. Returns its response, and how it was authenticated.
    pub async fn identify(&self, addr: &str) -> Option<(Bytes, Authentication)> {
        let handshake = async {
            let body = full_body("{}".into());
            let response =
                self.send(Purpose::Heartbeat, ANY_NODE, addr, HANDSHAKE_PATH, post(JSON), body).await.ok()?;
            let authentication = response.extensions().get().copied().unwrap_or(Authentication::None);
            let body = Limited::new(response.into_body(), MAX_SMALL_RESPONSE_BYTES).collect().await.ok()?;
            Some((body.to_bytes(), authentication))
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()?
    }

    /// Starts a `request` from `post` and returns once the response headers have arrived.
    ///
    /// # Errors
    /// See [`PeerError`]; any status but 200 is [`PeerError::Rejected`].
    pub async fn open(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        request: Builder,
        body: PeerBody,
    ) -> Result<Response<PeerResponseBody>, PeerError> {
        let sent = self.send(purpose, target, addr, path, request, body).await;
        if sent.as_ref().is_err_and(|error| self.is_token_rejected(target, error)) {
            // Refresh for the next request. If this fails, that request will fail too and report why.
            let _ =
                timeout(HANDSHAKE_TIMEOUT, Box::pin(self.refresh_incarnation(purpose, target, addr))).await;
        }
        sent
    }

    async fn send(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        request: Builder,
        body: PeerBody,
    ) -> Result<Response<PeerResponseBody>, PeerError> {
        let (url, attempt) = self.url(target, addr).await;
        let request = request.uri(format!("{url}{path}"));
        let request = self.with_peer_headers(request, purpose, target, path).body(body).map_err(|error| {
            PeerError::Broken { target, addr: addr.to_owned(), reason: error.to_string() }
        })?;

        let sent = self.inner.client.send(purpose, request).await;
        let response = sent.map_err(|error| self.record_send_error(target, addr, error))?;
        self.inner.peer_status.record_reachable(target, addr, Ok(()));
        if response.status() != StatusCode::OK {
            return Err(self.record_rejection(target, addr, response).await);
        }
        // Only now, because a rejection may come from another node that listens at this URL.
        attempt.succeed();
        Ok(response)
    }

    /// Adds the headers by which `target` checks the sender, and those that accompany an append.
    fn with_peer_headers(
        &self,
        mut request: Builder,
        purpose: Purpose,
        target: NodeId,
        path: &str,
    ) -> Builder {
        let inner = &self.inner;
        request = request.header(HEADER_FROM, self.node_id());
        if target != ANY_NODE {
            request = request.header(HEADER_TO, target);
        }
        if let Some(cluster_state) = inner.data.cluster_state() {
            request = request.header(HEADER_CLUSTER, cluster_state.cluster_id.to_string());
        }

        if purpose == Purpose::Append
            && let Some(own_addr) = inner.addr.get()
        {
            request = request.header(HEADER_ADDR, own_addr);
        }
        if path == "/append" {
            if purpose == Purpose::Confirmation {
                request = request.header(HEADER_CONFIRM, "1");
            }
            if let Some(end) = inner.peer_status.followers.refill_to(target) {
                request = request.header(HEADER_REFILL, format!("{}/{}", end.term, end.index));
            }
        }

        // The recipient of a handshake is not yet known, so it gets no credentials.
        if path != HANDSHAKE_PATH
            && let Some(authorization) = self.authorization(target)
        {
            request = request.header(AUTHORIZATION, authorization);
        }
        request
    }

    /// Records that a request to `target` got no response, and classifies the failure.
    fn record_send_error(&self, target: NodeId, addr: &str, error: SendError) -> PeerError {
        self.counters(target).failed();
        let SendError { not_delivered, lacks_secret, is_wrong_port, own_cert_expired, reason, .. } = error;
        let addr = addr.to_owned();
        // The peer may have executed the request, so callers must not take it for unreachable and retry.
        if !not_delivered {
            return PeerError::Broken { target, addr, reason };
        }
        self.inner.peer_status.record_reachable(target, &addr, Err(&reason));

        // These two come from a running node, and only an operator can fix them.
        if is_wrong_port {
            let code = Some(ErrorCode::WrongPort);
            return PeerError::Rejected {
                target,
                addr,
                status: StatusCode::BAD_REQUEST,
                code,
                message: reason,
            };
        }
        if lacks_secret {
            let status = StatusCode::UNAUTHORIZED;
            return PeerError::Rejected { target, addr, status, code: None, message: reason };
        }
        PeerError::Unreachable { target, addr, reason, own_cert_expired }
    }

    /// Reads and records the error `response` of `target`.
    async fn record_rejection(
        &self,
        target: NodeId,
        addr: &str,
        response: Response<PeerResponseBody>,
    ) -> PeerError {
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_SMALL_RESPONSE_BYTES).collect().await;
        let (code, message) = match body {
            Ok(body) => parse_error_body(&body.to_bytes()),
            Err(error) => (None, describe_network_error(&*error)),
        };
        self.inner.peer_status.record_rejection(target, code.as_ref());
        PeerError::Rejected { target, addr: addr.to_owned(), status, code, message }
    }

    /// Sends `request` as JSON and reads the whole response, both within `deadline`.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn call_json(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        request: &impl Serialize,
        deadline: Duration,
    ) -> Result<Bytes, PeerError> {
        let body = serde_json::to_vec(request).expect("peer messages serialize to JSON");
        self.call_as(purpose, target, addr, path, || post(JSON), body.into(), deadline).await
    }

    /// Like [`Self::call_json`], for a Raft message that is already in [`Self::encoding`].
    ///
    /// # Errors
    /// See [`PeerError`].
    pub async fn call(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, PeerError> {
        self.call_as(purpose, target, addr, path, || post(self.encoding().content_type()), body, deadline)
            .await
    }

    /// Like [`Self::call`], but `request` begins each attempt with `post`.
    ///
    /// # Errors
    /// See [`PeerError`].
    #[expect(
        clippy::too_many_arguments,
        reason = "the arguments describe one request; a struct would only rename them"
    )]
    pub async fn call_as(
        &self,
        purpose: Purpose,
        target: NodeId,
        addr: &str,
        path: &str,
        request: impl Fn() -> Builder + Sync,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, PeerError> {
        let counters = self.counters(target);
        let started = Instant::now();

        let round_trip = async {
            // Concurrent confirmations can share one request.
            let mut shared = None;
            if purpose == Purpose::Confirmation {
                match self.inner.confirmations.join(target, path, &body).await {
                    Joined::Answered(response) => return Ok(response),
                    Joined::First(call) => shared = Some(call),
                }
            }

            counters.sent(body.len());
            let open = || {
                let body = shared.as_ref().map_or_else(|| full_body(body.clone()), SharedCall::body);
                self.open(purpose, target, addr, path, request(), body)
            };
            let response = match open().await {
                // The request was not executed, and the retry has a token for the peer's current incarnation.
                Err(error) if self.is_token_rejected(target, &error) => Box::pin(open()).await?,
                opened => opened?,
            };
            let body =
                Limited::new(response.into_body(), MAX_FRAME_BYTES).collect().await.map_err(|error| {
                    PeerError::Broken {
                        target,
                        addr: addr.to_owned(),
                        reason: describe_network_error(&*error),
                    }
                })?;
            let body = body.to_bytes();

            if let Some(shared) = shared {
                shared.finish(&body);
            }
            counters.received(body.len());
            if purpose == Purpose::Heartbeat || (purpose == Purpose::Confirmation && path == "/append") {
                counters.round_trips().observe(started.elapsed());
            }
            Ok(body)
        };

        timeout(deadline, round_trip).await.unwrap_or_else(|_| {
            counters.failed();
            Err(PeerError::Timeout { target, addr: addr.to_owned(), after: deadline })
        })
    }
}

impl Prober for Transport {
    fn own_id(&self) -> NodeId {
        self.node_id()
    }

    async fn node_at(&self, url: &str) -> Option<NodeId> {
        let handshake = async {
            let response = self.bare_handshake(url).await.ok()?;
            let body = Limited::new(response.into_body(), MAX_SMALL_RESPONSE_BYTES).collect().await.ok()?;
            serde_json::from_slice::<serde_json::Value>(&body.to_bytes()).ok()?.get("node_id")?.as_u64()
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await.ok()?
    }
}

/// Begins a POST with a body of `content_type`.
pub(crate) fn post(content_type: &'static str) -> Builder {
    Request::builder().method(Method::POST).header(CONTENT_TYPE, content_type)
}

/// Returns a request body that is already in memory.
pub(crate) fn full_body(body: Bytes) -> PeerBody {
    Full::new(body).map_err(|never| match never {}).boxed_unsync()
}

/// Returns a bearer `Authorization` value, or `None` if `text` is not valid in a header.
fn bearer(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(&format!("Bearer {text}")).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Extracts the code and message from a JSON error body, falling back to the raw text.
fn parse_error_body(body: &[u8]) -> (Option<ErrorCode>, String) {
    let parsed = serde_json::from_slice::<serde_json::Value>(body).ok();
    let field = |path| parsed.as_ref()?.pointer(path)?.as_str();
    let message = field("/error/message").map_or_else(|| String::from_utf8_lossy(body), Cow::Borrowed);
    (field("/error/code").map(ErrorCode::from), message.into_owned())
}
