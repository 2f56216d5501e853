//! Client transport for the simulation: calls each node's service directly, as if over a connection.
//!
//! The workloads and checkers are those of the torture test; see `kvorum_torture::workload`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum::service::{Caller, Consistency, Credentials, Service, TokenSharing};
use kvorum::watch::{CancelReason, WatchEvent, WatchMessage, WatchRequest};
use kvorum_core::NodeId;
use kvorum_core::auth::{AuthChange, AuthError, Permission, PermissionType};
use kvorum_core::command::{
    self, Command, Op, OpOutcome, OutcomeResult, PutOp, Relation, Target, TxnOutcome,
};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, KeyValue, RangeRequest, Sort, SortBy};
use kvorum_torture::history::{
    ClientApi, ClientRequest, Compare, Event, Nanos, Outcome, Page, Range, Record, Reply, Rpc, Step,
    StepResult, WatchLogEntry,
};
use kvorum_torture::rng::SeededRng;
use kvorum_torture::workload::{
    AdminTransport, AuthChangeOutcome, BriefWatch, ClientTransport, Endpoint, RbacChange,
};

use tokio::sync::mpsc;

use crate::cluster::Cluster;
use crate::trace;
use crate::users::User;

/// Default client timeout, longer than any node's request timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// One client's transport to all nodes.
pub(crate) struct DirectClient {
    cluster: Rc<Cluster>,
    user: User,
    /// Auth token from the last login.
    token: Option<String>,
}

/// Maximum attempts for a write with an idempotency key.
const MAX_ATTEMPTS: usize = 3;

/// Selects among equivalent encodings of a request.
#[derive(Debug, Clone, Copy)]
struct RequestShape {
    /// Send a single step as a put, delete or range request instead of a transaction.
    is_plain: bool,
    /// Read a key as a range that contains only that key.
    is_range: bool,
    /// Nest the transaction in another one.
    is_nested: bool,
}

impl RequestShape {
    fn random(rng: &mut SeededRng) -> Self {
        Self { is_plain: rng.chance(50), is_range: rng.chance(20), is_nested: rng.chance(20) }
    }
}

/// A transaction's revision, whether its compares succeeded, and its step results.
type TxnResult = Result<(i64, bool, Vec<StepResult>), Error>;

/// The transport-level result of a request.
enum Delivery<T> {
    /// The node is down, so the request was not sent.
    NodeDown,
    /// The node responded.
    Response(T),
    /// The request was sent, but no response arrived.
    NoResponse(String),
}

impl DirectClient {
    pub(crate) fn new(cluster: Rc<Cluster>, user: User) -> Self {
        Self { cluster, user, token: None }
    }

    /// Returns the credentials for the next request: a password or an auth token.
    async fn credentials(&mut self, node: NodeId, rng: &mut SeededRng) -> Credentials {
        if !self.cluster.auth_enabled || self.user == User::Operator {
            return self.cluster.operator();
        }
        let name = self.user.name();
        if self.token.is_none() && rng.chance(30) {
            let logging_in = move |service: Arc<Service>| async move {
                service.log_in(name, name, None, TokenSharing::Shared).await
            };
            let delivery = self.spawn_on_node(node, rng, logging_in).await;
            trace::record(|| {
                format!("{name} logs in at {node}: {}", matches!(delivery, Delivery::Response(Ok(_))))
            });
            match delivery {
                Delivery::Response(Ok(token)) => self.token = Some(token),
                Delivery::Response(Err(Error::Auth(auth_error))) => {
                    self.cluster
                        .report_problem(format!("{name} failed to log in at node {node}: {auth_error}"));
                }
                Delivery::Response(Err(_)) | Delivery::NodeDown | Delivery::NoResponse(_) => {}
            }
        }
        match &self.token {
            Some(token) if rng.chance(80) => {
                Credentials { token: Some(token.clone()), ..Credentials::default() }
            }
            Some(_) | None => {
                Credentials { login: Some((name.to_owned(), name.to_owned())), ..Credentials::default() }
            }
        }
    }

    /// Sends a request to a node as the client's user.
    async fn send<T, F>(
        &mut self,
        node: NodeId,
        rng: &mut SeededRng,
        work: impl FnOnce(Caller) -> F + Send + 'static,
    ) -> Delivery<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let credentials = self.credentials(node, rng).await;
        self.spawn_on_node(node, rng, move |service| work(service.caller(credentials))).await
    }

    /// Runs a request as a task of the node, so that it dies with the node.
    async fn spawn_on_node<T, F>(
        &self,
        node: NodeId,
        rng: &mut SeededRng,
        work: impl FnOnce(Arc<Service>) -> F + Send + 'static,
    ) -> Delivery<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let Some((scope, service)) = self.cluster.service(node) else { return Delivery::NodeDown };
        let task = scope.handle().spawn(work(service));
        let stop = task.abort_handle();
        let timeout = if rng.chance(10) { rng.millis(1, 500) } else { CLIENT_TIMEOUT };
        match tokio::time::timeout(timeout, task).await {
            Ok(Ok(response)) => Delivery::Response(response),
            Ok(Err(error)) => Delivery::NoResponse(error.to_string()),
            Err(_) => {
                // The server only sometimes notices that the client has disconnected.
                if rng.chance(50) {
                    stop.abort();
                }
                Delivery::NoResponse("the client timed out".to_owned())
            }
        }
    }

    /// Makes one attempt at a request, on one node.
    async fn attempt(
        &mut self,
        node: NodeId,
        request: &ClientRequest,
        shape: RequestShape,
        idempotency_key: Option<Bytes>,
        rng: &mut SeededRng,
    ) -> Outcome {
        let (request_copy, key_copy) = (request.clone(), idempotency_key.clone());
        let delivery = self
            .send(node, rng, move |caller| async move {
                match &request_copy {
                    ClientRequest::Txn { .. } => {
                        let done = execute_txn(&caller, &request_copy, shape, key_copy).await;
                        done.map(|(revision, succeeded, results)| Outcome::Done {
                            revision,
                            succeeded,
                            results,
                        })
                    }
                    ClientRequest::BaseWrite { key, value } => {
                        base_write(&caller, key, value.as_deref(), key_copy).await
                    }
                    ClientRequest::BaseRead { key } => base_read(&caller, key).await,
                    ClientRequest::Rpc(rpc) => execute_rpc(&caller, rpc).await.map(Outcome::Replied),
                }
            })
            .await;
        let outcome = match delivery {
            Delivery::NodeDown => Outcome::Failed { reason: "not sent: the node is down".to_owned() },
            Delivery::Response(Ok(outcome)) => outcome,
            Delivery::Response(Err(error)) => {
                if matches!(error, Error::Auth(AuthError::InvalidToken)) {
                    self.token = None;
                }
                error_outcome(&error)
            }
            Delivery::NoResponse(reason) => Outcome::Unknown { reason },
        };
        trace::record(|| {
            format!("a client at {node}: {request:?} with idempotency key {idempotency_key:?} -> {outcome:?}")
        });
        outcome
    }
}

impl ClientTransport for DirectClient {
    fn choose_api(&mut self, request: &ClientRequest, _rng: &mut SeededRng) -> ClientApi {
        match request {
            ClientRequest::Txn { .. } | ClientRequest::Rpc(_) => ClientApi::Grpc,
            ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } => ClientApi::Base,
        }
    }

    async fn call(
        &mut self,
        _api: ClientApi,
        endpoint: &Endpoint,
        request: &ClientRequest,
        rng: &mut SeededRng,
    ) -> Outcome {
        let node = endpoint.node;
        let shape = RequestShape::random(rng);
        let may_retry = !request.is_read_only() && !matches!(request, ClientRequest::Rpc(_));
        let idempotency_key =
            (may_retry && rng.chance(20)).then(|| Bytes::from(format!("{:016x}", rng.next())));
        let attempts = if idempotency_key.is_some() { MAX_ATTEMPTS } else { 1 };
        let mut outcome = self.attempt(node, request, shape, idempotency_key.clone(), rng).await;
        for _ in 1..attempts {
            if !matches!(outcome, Outcome::Unknown { .. }) {
                break;
            }
            let backoff = rng.millis(1, 300);
            tokio::time::sleep(backoff).await;
            let nodes = self.cluster.all();
            let node = *rng.pick(&nodes);
            let retried = self.attempt(node, request, shape, idempotency_key.clone(), rng).await;
            // A failed retry says nothing about the outcome of earlier attempts.
            if !matches!(retried, Outcome::Failed { .. }) {
                outcome = retried;
            }
        }
        outcome
    }

    /// The lock service is part of the gRPC frontend, which is not simulated.
    async fn acquire(&mut self, _endpoint: &Endpoint, _name: &str, _lease: i64) -> Option<String> {
        None
    }

    async fn release(&mut self, _endpoint: &Endpoint, _key: &str) {}

    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        watch: BriefWatch<'_>,
        rng: &mut SeededRng,
    ) -> Vec<WatchLogEntry> {
        let BriefWatch { prefix, from_revision, time, clock } = watch;
        let (credentials, mut entries) = (self.credentials(endpoint.node, rng).await, Vec::new());
        let Some((scope, service)) = self.cluster.service(endpoint.node) else { return entries };
        let from = Some(from_revision).filter(|from| *from > 0);
        let request = WatchRequest { from, ..WatchRequest::new(KeyRange::prefix(prefix.to_owned())) };
        let (sender, mut receiver) = mpsc::channel(4);
        let watching = scope.handle().spawn(async move {
            let mut watches = service.caller(credentials).watches();
            if watches.create(request).await.is_ok() {
                while sender.send(watches.next().await).await.is_ok() {}
            }
        });
        let _ = tokio::time::timeout(time, async {
            while !entries.last().is_some_and(WatchLogEntry::is_final)
                && let Some(message) = receiver.recv().await
            {
                trace::record(|| format!("a watcher of {prefix}: {message:?}"));
                entries.push(log_entry(clock.now(), message));
            }
        })
        .await;
        watching.abort();
        entries
    }
}

impl AdminTransport for DirectClient {
    async fn change(
        &mut self,
        endpoint: &Endpoint,
        change: &RbacChange,
        rng: &mut SeededRng,
    ) -> AuthChangeOutcome {
        let requested = access_change(change);
        let changing = move |caller: Caller| async move { caller.change_auth(requested).await };
        let delivery = self.send(endpoint.node, rng, changing).await;
        let changed = match &delivery {
            Delivery::NodeDown => AuthChangeOutcome::NotApplied,
            Delivery::Response(Ok(())) => AuthChangeOutcome::Applied,
            // An earlier attempt was executed.
            Delivery::Response(Err(Error::Auth(
                AuthError::RoleExists
                | AuthError::RoleNotFound
                | AuthError::RoleNotGranted
                | AuthError::PermissionNotGranted,
            ))) => AuthChangeOutcome::Applied,
            Delivery::Response(Err(error)) if matches!(error_outcome(error), Outcome::Failed { .. }) => {
                AuthChangeOutcome::NotApplied
            }
            Delivery::Response(Err(_)) | Delivery::NoResponse(_) => AuthChangeOutcome::Unknown,
        };
        trace::record(|| format!("the admin at {}: {change:?} -> {changed:?}", endpoint.node));
        changed
    }
}

fn access_change(change: &RbacChange) -> AuthChange {
    let user = User::Guest.name().to_owned();
    match change.clone() {
        RbacChange::AddRole(name) => AuthChange::AddRole { name },
        RbacChange::DeleteRole(name) => AuthChange::DeleteRole { name },
        RbacChange::GrantKeys(role, prefix) => AuthChange::GrantKeys {
            role,
            grant: Permission { keys: KeyRange::prefix(prefix), permission: PermissionType::ReadWrite },
        },
        RbacChange::RevokeKeys(role, prefix) => {
            AuthChange::RevokeKeys { role, keys: KeyRange::prefix(prefix) }
        }
        RbacChange::GrantRole(role) => AuthChange::GrantRole { user, role },
        RbacChange::RevokeRole(role) => AuthChange::RevokeRole { user, role },
    }
}

/// Converts a message to the history's representation.
pub(crate) fn log_entry(at: Nanos, message: WatchMessage) -> WatchLogEntry {
    let event = |event: &WatchEvent| Event {
        key: String::from_utf8_lossy(event.key()).into_owned(),
        mod_revision: event.revision(),
        record: event.record().map(record),
        previous: None,
    };
    match message {
        WatchMessage::Created { revision, .. } => WatchLogEntry::Created { at, revision },
        WatchMessage::Events { revision, events, .. } => {
            WatchLogEntry::Events { at, revision, events: events.iter().map(event).collect() }
        }
        WatchMessage::Progress { revision, .. } => WatchLogEntry::Progress { at, revision },
        WatchMessage::Canceled { reason: CancelReason::Compacted { compacted }, .. } => {
            WatchLogEntry::Compacted { at, compact_revision: compacted }
        }
        WatchMessage::Canceled { .. } | WatchMessage::Closed => {
            WatchLogEntry::Lost { at, reason: "closed by the node".to_owned() }
        }
        WatchMessage::LargeRevision { .. } => unreachable!("the workload writes no large revision"),
    }
}

async fn execute_rpc(caller: &Caller, rpc: &Rpc) -> Result<Reply, Error> {
    let result = match *rpc {
        Rpc::Range(ref range) => read_page(caller, range).await.map(Reply::Page),
        Rpc::Compact(revision) => caller.compact(revision, false).await.map(Reply::Applied),
        Rpc::Grant(ttl) => caller.lease_grant(0, ttl).await.map(|it| Reply::from_lease(it.id, it.ttl)),
        Rpc::Renew(id) => caller.lease_keep_alive(id).await.map(|it| Reply::from_lease(id, it.ttl)),
        Rpc::Revoke(id) => caller.lease_revoke(id).await.map(Reply::Applied),
    };
    match result {
        Err(Error::Compacted { .. }) => Ok(Reply::Compacted),
        Err(Error::FutureRevision { .. }) => Ok(Reply::FutureRevision),
        Err(Error::LeaseNotFound { .. }) => Ok(Reply::LeaseNotFound),
        result => result,
    }
}

async fn read_page(caller: &Caller, range: &Range) -> Result<Page, Error> {
    let start = range.start.clone().into();
    let keys = match range.end.clone() {
        Some(end) => KeyRange::Between { start, end: end.into() },
        None => KeyRange::One(start),
    };
    let request = RangeRequest {
        at: range.revision,
        limit: range.limit.map(|limit| limit as u64),
        sort: range.descending.then_some(Sort { by: SortBy::Key, descending: true, first_only: false }),
        keys_only: range.keys_only,
        count_only: range.count_only,
        ..RangeRequest::new(keys)
    };
    let consistency = if range.local { Consistency::Local } else { Consistency::Linearizable };
    let (revision, found) = if range.streamed {
        let (revision, found, tail) =
            caller.stream_range(request, |_, key, value| key + value, consistency).await?;
        assert!(tail.is_none(), "the workload reads no large range");
        (revision, found)
    } else {
        caller.read(request, consistency).await?
    };
    let items =
        found.items.iter().map(|it| (String::from_utf8_lossy(&it.key).into_owned(), record(&it.record)));
    Ok(Page { revision, items: items.collect(), count: found.count as usize, more: found.more })
}

fn error_outcome(error: &Error) -> Outcome {
    let reason = match error {
        Error::Auth(auth_error) => format!("{}: {auth_error}", auth_error.code()),
        Error::PermissionDenied(denial) => format!("{}: {denial}", error.code()),
        error => error.to_string(),
    };
    if matches!(error, Error::Unknown { .. } | Error::ResponseUnavailable { .. }) {
        Outcome::Unknown { reason }
    } else {
        Outcome::Failed { reason }
    }
}

fn single_key(key: &str) -> KeyRange {
    KeyRange::One(Bytes::copy_from_slice(key.as_bytes()))
}

/// Returns the key range for reading a single key.
fn read_range(key: &str, shape: RequestShape) -> KeyRange {
    let key = Bytes::copy_from_slice(key.as_bytes());
    if !shape.is_range {
        return KeyRange::One(key);
    }
    let end = [&key[..], b"\0"].concat().into();
    KeyRange::Between { start: key, end }
}

fn op(step: &Step, shape: RequestShape) -> Op {
    match step {
        Step::Get { key } => Op::Range(RangeRequest::new(read_range(key, shape))),
        Step::Put { key, value, lease } => Op::Put(PutOp {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Some(Bytes::copy_from_slice(value.as_bytes())),
            lease: Some(lease.unwrap_or(0)),
            want_previous: false,
        }),
        Step::Delete { key } => Op::Delete(command::DeleteOp { keys: single_key(key), want_previous: false }),
    }
}

fn compare(compare: &Compare) -> command::Compare {
    let (key, target) = match compare {
        Compare::ModRevision { key, revision } => (key, Target::ModRevision(*revision)),
        Compare::CreateRevision { key, revision } => (key, Target::CreateRevision(*revision)),
        Compare::Version { key, version } => (key, Target::Version(*version)),
        Compare::Value { key, value } => (key, Target::Value(Bytes::copy_from_slice(value.as_bytes()))),
    };
    command::Compare { keys: single_key(key), target, relation: Relation::Equal }
}

/// Converts a record to the history's representation.
pub(crate) fn record(record: &kvorum_core::keyspace::Record) -> Record {
    Record {
        value: String::from_utf8_lossy(&record.value).into_owned(),
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        lease: record.lease,
    }
}

fn get_result(items: &[KeyValue]) -> StepResult {
    StepResult::Got(items.first().map(|item| record(&item.record)))
}

fn results(done: &TxnOutcome) -> Vec<StepResult> {
    let result = |response: &OpOutcome| match response {
        OpOutcome::Put { .. } => StepResult::Put,
        OpOutcome::Deleted { count, .. } => StepResult::Deleted(*count as i64),
        OpOutcome::Range { found, .. } => get_result(&found.items),
        OpOutcome::Txn(_) => unreachable!("a nested transaction is always the only operation of its parent"),
    };
    done.responses.iter().map(result).collect()
}

fn put(key: &str, value: &str, lease: i64) -> Command {
    let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()));
    Command::new(command::Write::Put { key, value, lease })
}

/// Executes a transaction request.
async fn execute_txn(
    caller: &Caller,
    request: &ClientRequest,
    shape: RequestShape,
    idempotency_key: Option<Bytes>,
) -> TxnResult {
    let ClientRequest::Txn { compares, then, otherwise, local } = request else {
        unreachable!("only called for transactions")
    };
    let idempotency =
        idempotency_key.map(|idempotency_key| caller.idempotency(idempotency_key)).transpose()?;
    let consistency = if *local { Consistency::Local } else { Consistency::Linearizable };
    if shape.is_plain && compares.is_empty() {
        match then.as_slice() {
            [Step::Put { key, value, lease }] => {
                let command = Command { idempotency, ..put(key, value, lease.unwrap_or(0)) };
                let outcome = caller.write(command).await?;
                return Ok((outcome.revision, true, vec![StepResult::Put]));
            }
            [Step::Delete { key }] => {
                let command = Command { idempotency, ..Command::delete(key.clone()) };
                let outcome = caller.write(command).await?;
                let OutcomeResult::Deleted { count } = outcome.result else {
                    return Err(Error::Invalid("unexpected response to a delete".to_owned()));
                };
                return Ok((outcome.revision, true, vec![StepResult::Deleted(count as i64)]));
            }
            [Step::Get { key }] => {
                let (revision, found) =
                    caller.read(RangeRequest::new(read_range(key, shape)), consistency).await?;
                return Ok((revision, true, vec![get_result(&found.items)]));
            }
            _ => {}
        }
    }
    let txn = command::Txn {
        compares: compares.iter().map(compare).collect(),
        success: then.iter().map(|step| op(step, shape)).collect(),
        failure: otherwise.iter().map(|step| op(step, shape)).collect(),
    };
    if !shape.is_nested {
        let (revision, done) = caller.txn(txn, idempotency, consistency).await?;
        return Ok((revision, done.succeeded, results(&done)));
    }
    let (revision, outer) = caller.txn(command::Txn::from_op(Op::Txn(txn)), idempotency, consistency).await?;
    match outer.responses.as_slice() {
        [OpOutcome::Txn(done)] => Ok((revision, done.succeeded, results(done))),
        _ => Err(Error::Invalid("unexpected response to a nested transaction".to_owned())),
    }
}

/// Makes the service request behind the base API's `/write`.
async fn base_write(
    caller: &Caller,
    key: &str,
    value: Option<&str>,
    idempotency_key: Option<Bytes>,
) -> Result<Outcome, Error> {
    let command = match value {
        Some(value) => put(key, value, 0),
        None => Command::delete(key.to_owned()),
    };
    let idempotency =
        idempotency_key.map(|idempotency_key| caller.idempotency(idempotency_key)).transpose()?;
    let command = Command { idempotency, ..command };
    caller.write(command).await.map(|_| Outcome::BaseWritten)
}

/// Makes the service request behind the base API's `/read`.
async fn base_read(caller: &Caller, key: &str) -> Result<Outcome, Error> {
    let (_, found) = caller.read(RangeRequest::new(single_key(key)), Consistency::Linearizable).await?;
    let value = found.items.first().map(|item| String::from_utf8_lossy(&item.record.value).into_owned());
    Ok(Outcome::BaseFound { value: value.unwrap_or_default() })
}
