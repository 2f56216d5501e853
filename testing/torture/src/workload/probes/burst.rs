//! Burst probe: one connection must survive thousands of small concurrent requests without losing a lease.
//!
//! Service registries behave like this: each entry has a lease and a key, and all leases are renewed
//! together.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::join_all;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::AUTHORIZATION;
use hyper::{Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_harness::dial::{CONNECT_TIMEOUT, Protocol};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::{ProbeContext, ProbeResult};
use crate::history::{ClientApi, ClientRequest, Operation, Outcome, Step, StepResult, keys};
use crate::workload::session::Shared;
use crate::workload::users::{AuthInterceptor, User};
use crate::workload::{Endpoint, Recorded, grpc_client, outcome};

/// Timeout of the whole probe, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(75);
/// Lease TTL in seconds.
const TTL: i64 = 60;
/// Number of times that all leases are renewed.
const ROUNDS: usize = 3;
/// Delay between renewal rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// An HTTP/2 connection that never reconnects. Clones share it.
#[derive(Clone)]
pub(super) struct Connection {
    sender: SendRequest<Body>,
    credentials: AuthInterceptor,
    origin: Uri,
}

impl Connection {
    /// Connects to a node as the default workload user.
    pub(super) async fn open(node: &Endpoint, shared: &Shared) -> Result<Self, String> {
        let credentials = AuthInterceptor::new(shared.user(User::Worker).map(User::authorization).as_deref());
        let origin = format!("http://{}", node.grpc).parse::<Uri>().map_err(|error| error.to_string())?;
        let opening = async {
            let stream = shared.dialer.connect(&node.grpc, Protocol::Http2).await?;
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(io::Error::other)
        };
        let opened = timeout(CONNECT_TIMEOUT, opening)
            .await
            .map_err(|_| format!("timed out after {CONNECT_TIMEOUT:?}"))?;
        let (sender, connection) = opened.map_err(|error| error.to_string())?;
        // The sender reports when the connection closes.
        tokio::spawn(connection);
        Ok(Self { sender, credentials, origin })
    }

    pub(super) fn kv(&self) -> KvClient<Self> {
        KvClient::with_origin(self.clone(), self.origin.clone())
    }

    fn leases(&self) -> LeaseClient<Self> {
        LeaseClient::with_origin(self.clone(), self.origin.clone())
    }

    /// Returns whether the connection is closed.
    pub(super) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(value) = self.credentials.header() {
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        Box::pin(self.sender.send_request(request))
    }
}

/// Concurrently grants `leases` leases with keys on one node, renews them all several times, and revokes
/// them.
pub(super) async fn burst(mut context: ProbeContext, leases: usize) -> ProbeResult {
    let start = Instant::now();
    let Some(node) = context.nodes.first() else { return ProbeResult::default() };
    let connection = match Connection::open(node, &context.shared).await {
        Ok(connection) => connection,
        Err(reason) => {
            let violations = vec![format!("failed to connect to node {}: {reason}", node.node)];
            return ProbeResult { recorded: Recorded { violations, ..Recorded::default() }, summary: None };
        }
    };
    let (shared, deadline) = (&*context.shared, Instant::now() + TIMEOUT);
    let mut burst =
        Burst { connection, node, shared, deadline, operations: Vec::new(), violations: Vec::new() };
    let granted = burst.grant(leases).await;
    burst.register(&granted, context.rng.next()).await;
    let mut safe_until = start + Duration::from_secs(TTL as u64);
    for _ in 0..ROUNDS {
        context.shared.sleep(ROUND_INTERVAL).await;
        let sent = Instant::now();
        let responses = burst.renew(&granted).await;
        if let Some(lost) = check_renewals(&granted, &responses, Instant::now() < safe_until) {
            burst.violations.push(lost);
            break;
        }
        safe_until = sent + Duration::from_secs(TTL as u64);
    }
    burst.revoke(&granted).await;
    if burst.connection.is_closed() {
        burst.violations.push("the connection was closed".to_owned());
    }
    let violations = burst
        .violations
        .iter()
        .map(|violation| format!("burst on node {}: {violation}", node.node))
        .collect();
    let summary =
        format!("{} leases granted by node {}, {:?} in total", granted.len(), node.node, start.elapsed());
    let recorded = Recorded { operations: burst.operations, violations, ..Recorded::default() };
    ProbeResult { recorded, summary: Some(summary) }
}

/// Reports renewals without a response or, failing that, leases that expired before they could have.
pub(super) fn check_renewals(
    leases: &[i64],
    responses: &BTreeMap<i64, i64>,
    is_safe: bool,
) -> Option<String> {
    let total = leases.len();
    let missing = leases.iter().filter(|lease| !responses.contains_key(lease)).count();
    let expired = responses.values().filter(|ttl| **ttl <= 0).count();
    if missing > 0 {
        Some(format!("{missing} of {total} renewals got no response"))
    } else if expired > 0 && is_safe {
        Some(format!("{expired} of {total} leases were lost although they were renewed in time"))
    } else {
        None
    }
}

/// The result of a request; `None` if it timed out.
type TimedResult<T> = Option<Result<T, Status>>;

/// Returns whether the result, even an error, came from the node rather than from a broken connection.
pub(super) fn is_server_response<T>(response: Option<&Result<T, Status>>) -> bool {
    match response {
        Some(Ok(_)) => true,
        Some(Err(status)) => status.source().is_none(),
        None => false,
    }
}

/// Sends all requests before awaiting any.
async fn send_concurrently<T>(
    requests: impl Iterator<Item = impl Future<Output = Result<T, Status>>>,
    deadline: Instant,
) -> Vec<TimedResult<T>> {
    join_all(requests.map(|request| async move { timeout_at(deadline, request).await.ok() })).await
}

struct Burst<'s> {
    connection: Connection,
    node: &'s Endpoint,
    shared: &'s Shared,
    deadline: Instant,
    operations: Vec<Operation>,
    violations: Vec<String>,
}

impl Burst<'_> {
    /// Records a violation unless the node responded to every request.
    fn require_responses<T>(&mut self, request_kind: &str, responses: &[TimedResult<T>]) {
        let missing: Vec<_> =
            responses.iter().filter(|response| !is_server_response(response.as_ref())).collect();
        if missing.is_empty() {
            return;
        }
        let example = missing.iter().find_map(|response| response.as_ref()?.as_ref().err());
        let example = example.map(|status| format!("; one failed with {}", outcome::describe_status(status)));
        let (count, total, example) = (missing.len(), responses.len(), example.unwrap_or_default());
        self.violations
            .push(format!("{count} of {total} concurrent {request_kind} got no response{example}"));
    }

    /// Grants `count` leases and returns the ids of those that succeeded.
    async fn grant(&mut self, count: usize) -> Vec<i64> {
        let grant = |_| async {
            self.connection.leases().lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL }).await
        };
        let requests = (0..count).map(grant);
        let responses = send_concurrently(requests, self.deadline).await;
        self.require_responses("grants", &responses);
        responses.into_iter().flatten().flatten().map(|granted| granted.into_inner().id).collect()
    }

    /// Attaches a key to each lease.
    async fn register(&mut self, leases: &[i64], name: u64) {
        let key = |lease| format!("{}burst-{name:016x}/{lease}", keys::REGISTER);
        let puts = leases.iter().map(|lease| self.put(key(lease), *lease));
        let (operations, responses): (Vec<_>, Vec<_>) = join_all(puts).await.into_iter().unzip();
        self.operations.extend(operations);
        self.require_responses("puts", &responses);
    }

    /// Sends a put. Returns it as a history operation, and its raw result.
    async fn put(&self, key: String, lease: i64) -> (Operation, TimedResult<i64>) {
        let value = format!("v{}", self.shared.new_value());
        let put = grpc_client::put(&key, &value, Some(lease));
        let request = ClientRequest::single_step(Step::Put { key, value, lease: Some(lease) });
        let start = self.shared.clock.now();
        let response = timeout_at(self.deadline, self.connection.kv().put(put)).await.ok();
        let end = self.shared.clock.now();
        let response = response.map(|response| {
            response.map(|response| response.into_inner().header.map_or(0, |header| header.revision))
        });
        let outcome = match &response {
            Some(Ok(revision)) => Outcome::from_step(*revision, StepResult::Put),
            Some(Err(status)) => outcome::status(&request, status),
            None => outcome::unknown(format!("no response within {TIMEOUT:?}")),
        };
        // Each put gets its own client id, because a client sends one request at a time.
        let client = self.shared.new_client_id();
        (
            Operation { client, node: self.node.node, api: ClientApi::Grpc, start, end, request, outcome },
            response,
        )
    }

    /// Renews all leases on one stream. Returns the TTL reported for each.
    async fn renew(&mut self, leases: &[i64]) -> BTreeMap<i64, i64> {
        let deadline = self.deadline;
        let mut responses = BTreeMap::new();
        while responses.len() < leases.len() && Instant::now() < deadline && !self.connection.is_closed() {
            let remaining = leases.iter().filter(|lease| !responses.contains_key(*lease));
            let requests: Vec<_> = remaining.map(|id| pb::LeaseKeepAliveRequest { id: *id }).collect();
            // Keep the stream open, as real clients do between renewals.
            let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
            let mut client = self.connection.leases();
            let receiving = async {
                let mut stream = client.lease_keep_alive(requests).await?.into_inner();
                while responses.len() < leases.len()
                    && let Some(response) = stream.message().await?
                {
                    responses.insert(response.id, response.ttl);
                }
                Ok::<_, Status>(())
            };
            match timeout_at(deadline, receiving).await {
                // `Unavailable` may mean a leader change, so retry the remaining renewals.
                Ok(Err(status)) if status.code() != Code::Unavailable => {
                    self.violations.push(format!(
                        "the keep-alive stream failed with {}",
                        outcome::describe_status(&status)
                    ));
                    break;
                }
                Ok(_) | Err(_) => self.shared.sleep(ROUND_INTERVAL / 5).await,
            }
        }
        responses
    }

    async fn revoke(&mut self, leases: &[i64]) {
        let revoke = |id: &i64| {
            let (mut client, id) = (self.connection.leases(), *id);
            async move { client.lease_revoke(pb::LeaseRevokeRequest { id }).await }
        };
        let requests = leases.iter().map(revoke);
        let responses = send_concurrently(requests, self.deadline).await;
        self.require_responses("revocations", &responses);
    }
}
