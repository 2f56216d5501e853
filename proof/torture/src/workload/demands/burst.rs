//! Thousands of small things at once on one connection: it must bear them, and no lease be lost.
//!
//! Programs that register many things do that: each has a lease and a key, and all are renewed
//! together.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::join_all;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::header::AUTHORIZATION;
use hyper::{Request, Response, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_rig::dial::{CONNECT, Dialer, Protocol};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Code, Status};

use super::{Findings, Scene};
use crate::history::{Call, Operation, Outcome, Step, StepResult, Way, keys};
use crate::workload::session::Shared;
use crate::workload::users::{Badge, User};
use crate::workload::{Endpoint, Recorded, judge, over_grpc};

/// How long all of it may take on a busy machine.
const LIMIT: Duration = Duration::from_secs(75);
/// Seconds that a lease lives without being renewed.
const TTL: i64 = 60;
/// How often all leases are renewed.
const ROUNDS: usize = 3;
/// Between two rounds.
const PAUSE: Duration = Duration::from_millis(500);

/// A connection that is never made anew; clones are the same one.
#[derive(Clone)]
pub(super) struct Connection(SendRequest<Body>, Badge);

impl Connection {
    pub(super) async fn open(dialer: &Dialer, address: &str, badge: Badge) -> Result<Self, String> {
        let opening = async {
            let stream = dialer.connect(address, Protocol::Http2).await.map_err(|error| error.to_string())?;
            let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
            handshake.await.map_err(|error| error.to_string())
        };
        let (sender, connection) =
            timeout(CONNECT, opening).await.unwrap_or_else(|_| Err(format!("nothing within {CONNECT:?}")))?;
        // Its end shows in the sender.
        tokio::spawn(connection);
        Ok(Self(sender, badge))
    }

    /// True if it has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed()
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(value) = self.1.header() {
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        Box::pin(self.0.send_request(request))
    }
}

/// Registers so many things at once at one node, renews all of them at once several times, and
/// gives them up at once.
pub(super) async fn burst(mut scene: Scene, leases: usize) -> Findings {
    let begun = Instant::now();
    let Some(node) = scene.nodes.first().cloned() else { return Findings::default() };
    let mut burst = match Burst::open(&node, &scene.shared).await {
        Ok(burst) => burst,
        Err(reason) => {
            let broken = vec![format!("node {} takes no connection: {reason}", node.node)];
            return Findings { recorded: Recorded { broken, ..Recorded::default() }, note: None };
        }
    };
    let granted = burst.grant(leases).await;
    burst.register(&granted, scene.dice.next()).await;
    let mut safe_until = begun + Duration::from_secs(TTL as u64);
    for _ in 0..ROUNDS {
        scene.shared.pause(PAUSE).await;
        let sent = Instant::now();
        let answers = burst.renew(&granted).await;
        if let Some(lost) = unrenewed(&granted, &answers, Instant::now() < safe_until) {
            burst.broken.push(lost);
            break;
        }
        safe_until = sent + Duration::from_secs(TTL as u64);
    }
    burst.revoke(&granted).await;
    if burst.connection.is_closed() {
        burst.broken.push("the connection was ended".to_owned());
    }
    let broken = burst.broken.iter().map(|what| format!("a burst at node {}: {what}", node.node)).collect();
    let summary = format!("{} granted by node {}, {:?} in all", granted.len(), node.node, begun.elapsed());
    let recorded = Recorded { operations: burst.operations, broken, ..Recorded::default() };
    Findings { recorded, note: Some(summary) }
}

/// The renewals that were not answered, or else the leases that were gone though none could have
/// ended yet.
pub(super) fn unrenewed(leases: &[i64], answers: &BTreeMap<i64, i64>, is_safe: bool) -> Option<String> {
    let asked = leases.len();
    let unanswered = leases.iter().filter(|lease| !answers.contains_key(lease)).count();
    let gone = answers.values().filter(|ttl| **ttl <= 0).count();
    if unanswered > 0 {
        Some(format!("{unanswered} of {asked} renewals at once were not answered"))
    } else if gone > 0 && is_safe {
        Some(format!("{gone} of {asked} leases were lost though they were renewed in time"))
    } else {
        None
    }
}

/// The answer to a call; `None` if nothing was in time.
type Answer<T> = Option<Result<T, Status>>;

/// True if it comes from the node itself, be it a refusal, and not from a connection that broke.
pub(super) fn is_answer<T>(answer: Option<&Result<T, Status>>) -> bool {
    match answer {
        Some(Ok(_)) => true,
        Some(Err(status)) => status.source().is_none(),
        None => false,
    }
}

/// Begins all calls before it waits for any.
async fn at_once<T>(
    calls: impl Iterator<Item = impl Future<Output = Result<T, Status>>>,
    end: Instant,
) -> Vec<Answer<T>> {
    join_all(calls.map(|call| async move { timeout_at(end, call).await.ok() })).await
}

struct Burst {
    connection: Connection,
    origin: Uri,
    node: Endpoint,
    shared: Arc<Shared>,
    end: Instant,
    operations: Vec<Operation>,
    broken: Vec<String>,
}

impl Burst {
    async fn open(node: &Endpoint, shared: &Arc<Shared>) -> Result<Self, String> {
        let badge = Badge::of(shared.user(User::Worker).map(User::authorization).as_deref());
        let origin = format!("http://{}", node.grpc).parse::<Uri>().map_err(|error| error.to_string())?;
        Ok(Self {
            connection: Connection::open(&shared.dialer, &node.grpc, badge).await?,
            origin,
            node: node.clone(),
            shared: Arc::clone(shared),
            end: Instant::now() + LIMIT,
            operations: Vec::new(),
            broken: Vec::new(),
        })
    }

    fn leases(&self) -> LeaseClient<Connection> {
        LeaseClient::with_origin(self.connection.clone(), self.origin.clone())
    }

    /// Demands that the node has answered all of them.
    fn demand_answers<T>(&mut self, what: &str, answers: &[Answer<T>]) {
        let silent: Vec<_> = answers.iter().filter(|answer| !is_answer(answer.as_ref())).collect();
        if silent.is_empty() {
            return;
        }
        let seen = silent.iter().find_map(|answer| answer.as_ref()?.as_ref().err());
        let seen = seen.map(|status| format!("; one ended with {:?} {}", status.code(), status.message()));
        let (count, asked, seen) = (silent.len(), answers.len(), seen.unwrap_or_default());
        self.broken.push(format!("{count} of {asked} {what} at once were not answered{seen}"));
    }

    /// The leases that were granted.
    async fn grant(&mut self, count: usize) -> Vec<i64> {
        let client = self.leases();
        let calls = (0..count).map(|_| {
            let mut client = client.clone();
            async move { client.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL }).await }
        });
        let answers = at_once(calls, self.end).await;
        self.demand_answers("grants", &answers);
        answers.into_iter().flatten().flatten().map(|granted| granted.into_inner().id).collect()
    }

    /// Puts a key under each lease.
    async fn register(&mut self, leases: &[i64], name: u64) {
        let client = KvClient::with_origin(self.connection.clone(), self.origin.clone());
        let calls = leases.iter().map(|lease| {
            let key = format!("{}burst-{name:016x}/{lease}", keys::REGISTER);
            let value = format!("v{}", self.shared.new_value());
            (client.clone(), Step::Put { key, value, lease: Some(*lease) })
        });
        let puts = calls.map(|(client, step)| put(client, step, &self.shared, &self.node, self.end));
        let (operations, answers): (Vec<_>, Vec<_>) = join_all(puts).await.into_iter().unzip();
        self.operations.extend(operations);
        self.demand_answers("puts", &answers);
    }

    /// Renews all leases on one stream; gives the time to live that was told of each.
    async fn renew(&mut self, leases: &[i64]) -> BTreeMap<i64, i64> {
        let end = self.end;
        let mut answers = BTreeMap::new();
        while answers.len() < leases.len() && Instant::now() < end && !self.connection.is_closed() {
            let left = leases.iter().filter(|lease| !answers.contains_key(*lease));
            let requests: Vec<_> = left.map(|id| pb::LeaseKeepAliveRequest { id: *id }).collect();
            // Programs leave the stream open for the next time.
            let requests = tokio_stream::iter(requests).chain(tokio_stream::pending());
            let mut client = self.leases();
            let asked = async {
                let mut told = client.lease_keep_alive(requests).await?.into_inner();
                while answers.len() < leases.len()
                    && let Some(answer) = told.message().await?
                {
                    answers.insert(answer.id, answer.ttl);
                }
                Ok::<_, Status>(())
            };
            match timeout_at(end, asked).await {
                // There may be another leader, who is asked for the rest.
                Ok(Err(status)) if status.code() != Code::Unavailable => {
                    self.broken.push(format!(
                        "the renewals ended with {:?} {}",
                        status.code(),
                        status.message()
                    ));
                    break;
                }
                Ok(_) | Err(_) => self.shared.pause(PAUSE / 5).await,
            }
        }
        answers
    }

    async fn revoke(&mut self, leases: &[i64]) {
        let client = self.leases();
        let calls = leases.iter().map(|id| {
            let (mut client, id) = (client.clone(), *id);
            async move { client.lease_revoke(pb::LeaseRevokeRequest { id }).await }
        });
        let answers = at_once(calls, self.end).await;
        self.demand_answers("revocations", &answers);
    }
}

/// A put as the checkers see it, and what was told of it.
async fn put(
    mut client: KvClient<Connection>,
    step: Step,
    shared: &Shared,
    node: &Endpoint,
    end: Instant,
) -> (Operation, Answer<i64>) {
    let request = match &step {
        Step::Put { key, value, lease } => over_grpc::put(key, value, *lease),
        Step::Get { .. } | Step::Delete { .. } => pb::PutRequest::default(),
    };
    let call = Call::Txn { compares: Vec::new(), then: vec![step], otherwise: Vec::new(), local: false };
    let begun = shared.clock.now();
    let answer = timeout_at(end, client.put(request)).await.ok();
    let ended = shared.clock.now();
    let answer = answer
        .map(|answer| answer.map(|answer| answer.into_inner().header.map_or(0, |header| header.revision)));
    let outcome = match &answer {
        Some(Ok(revision)) => {
            Outcome::Done { revision: *revision, succeeded: true, results: vec![StepResult::Put] }
        }
        Some(Err(status)) => judge::status(&call, status),
        None => judge::unknown(format!("no answer within {LIMIT:?}")),
    };
    // Each is a client of its own, for a client makes one call after the other.
    let client = shared.new_number();
    (Operation { client, node: node.node, way: Way::Grpc, begun, ended, call, outcome }, answer)
}
