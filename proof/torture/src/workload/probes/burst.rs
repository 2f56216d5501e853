//! Thousands of small things at once on one connection: it must bear them, and no lease be lost.
//!
//! Programs that register many things do that: each has a lease and a key, and all are renewed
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
use kvorum_rig::dial::{CONNECT, Protocol};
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
use crate::workload::{Endpoint, Recorded, grpc_client, outcome};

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
pub(super) struct Connection {
    sender: SendRequest<Body>,
    badge: Badge,
    origin: Uri,
}

impl Connection {
    /// Connects to a node, as the user that most clients are.
    pub(super) async fn open(node: &Endpoint, shared: &Shared) -> Result<Self, String> {
        let badge = Badge::of(shared.user(User::Worker).map(User::authorization).as_deref());
        let origin = format!("http://{}", node.grpc).parse::<Uri>().map_err(|error| error.to_string())?;
        let opening = async {
            let stream = shared.dialer.connect(&node.grpc, Protocol::Http2).await?;
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.map_err(io::Error::other)
        };
        let opened = timeout(CONNECT, opening).await.map_err(|_| format!("nothing within {CONNECT:?}"))?;
        let (sender, connection) = opened.map_err(|error| error.to_string())?;
        // Its end shows in the sender.
        tokio::spawn(connection);
        Ok(Self { sender, badge, origin })
    }

    pub(super) fn kv(&self) -> KvClient<Self> {
        KvClient::with_origin(self.clone(), self.origin.clone())
    }

    fn leases(&self) -> LeaseClient<Self> {
        LeaseClient::with_origin(self.clone(), self.origin.clone())
    }

    /// True if it has ended.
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
        if let Some(value) = self.badge.header() {
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        Box::pin(self.sender.send_request(request))
    }
}

/// Registers so many things at once at one node, renews all of them at once several times, and
/// gives them up at once.
pub(super) async fn burst(mut scene: Scene, leases: usize) -> Findings {
    let begun = Instant::now();
    let Some(node) = scene.nodes.first() else { return Findings::default() };
    let connection = match Connection::open(node, &scene.shared).await {
        Ok(connection) => connection,
        Err(reason) => {
            let broken = vec![format!("node {} takes no connection: {reason}", node.node)];
            return Findings { recorded: Recorded { broken, ..Recorded::default() }, note: None };
        }
    };
    let (shared, end) = (&*scene.shared, Instant::now() + LIMIT);
    let mut burst = Burst { connection, node, shared, end, operations: Vec::new(), broken: Vec::new() };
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
type InTime<T> = Option<Result<T, Status>>;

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
) -> Vec<InTime<T>> {
    join_all(calls.map(|call| async move { timeout_at(end, call).await.ok() })).await
}

struct Burst<'s> {
    connection: Connection,
    node: &'s Endpoint,
    shared: &'s Shared,
    end: Instant,
    operations: Vec<Operation>,
    broken: Vec<String>,
}

impl Burst<'_> {
    /// Demands that the node has answered all of them.
    fn demand_answers<T>(&mut self, what: &str, answers: &[InTime<T>]) {
        let silent: Vec<_> = answers.iter().filter(|answer| !is_answer(answer.as_ref())).collect();
        if silent.is_empty() {
            return;
        }
        let seen = silent.iter().find_map(|answer| answer.as_ref()?.as_ref().err());
        let seen = seen.map(|status| format!("; one ended with {}", outcome::words(status)));
        let (count, asked, seen) = (silent.len(), answers.len(), seen.unwrap_or_default());
        self.broken.push(format!("{count} of {asked} {what} at once were not answered{seen}"));
    }

    /// The leases that were granted.
    async fn grant(&mut self, count: usize) -> Vec<i64> {
        let grant = |_| async {
            self.connection.leases().lease_grant(pb::LeaseGrantRequest { id: 0, ttl: TTL }).await
        };
        let calls = (0..count).map(grant);
        let answers = at_once(calls, self.end).await;
        self.demand_answers("grants", &answers);
        answers.into_iter().flatten().flatten().map(|granted| granted.into_inner().id).collect()
    }

    /// Puts a key under each lease.
    async fn register(&mut self, leases: &[i64], name: u64) {
        let key = |lease| format!("{}burst-{name:016x}/{lease}", keys::REGISTER);
        let puts = leases.iter().map(|lease| self.put(key(lease), *lease));
        let (operations, answers): (Vec<_>, Vec<_>) = join_all(puts).await.into_iter().unzip();
        self.operations.extend(operations);
        self.demand_answers("puts", &answers);
    }

    /// A put as the checkers see it, and what was told of it.
    async fn put(&self, key: String, lease: i64) -> (Operation, InTime<i64>) {
        let value = format!("v{}", self.shared.new_value());
        let request = grpc_client::put(&key, &value, Some(lease));
        let call = Call::one(Step::Put { key, value, lease: Some(lease) });
        let begun = self.shared.clock.now();
        let answer = timeout_at(self.end, self.connection.kv().put(request)).await.ok();
        let ended = self.shared.clock.now();
        let answer = answer.map(|answer| {
            answer.map(|answer| answer.into_inner().header.map_or(0, |header| header.revision))
        });
        let outcome = match &answer {
            Some(Ok(revision)) => Outcome::of_step(*revision, StepResult::Put),
            Some(Err(status)) => outcome::status(&call, status),
            None => outcome::unknown(format!("no answer within {LIMIT:?}")),
        };
        // Each is a client of its own, for a client makes one call after the other.
        let client = self.shared.new_number();
        (Operation { client, node: self.node.node, way: Way::Grpc, begun, ended, call, outcome }, answer)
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
            let mut client = self.connection.leases();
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
                    self.broken.push(format!("the renewals ended with {}", outcome::words(&status)));
                    break;
                }
                Ok(_) | Err(_) => self.shared.pause(PAUSE / 5).await,
            }
        }
        answers
    }

    async fn revoke(&mut self, leases: &[i64]) {
        let revoke = |id: &i64| {
            let (mut client, id) = (self.connection.leases(), *id);
            async move { client.lease_revoke(pb::LeaseRevokeRequest { id }).await }
        };
        let calls = leases.iter().map(revoke);
        let answers = at_once(calls, self.end).await;
        self.demand_answers("revocations", &answers);
    }
}
