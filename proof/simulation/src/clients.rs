//! How clients reach the simulated nodes: by their services, as if over a connection.
//!
//! The work of clients and the judgement on it are the torture's: see
//! `kvorum_torture::workload`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum::NodeId;
use kvorum::auth::{AccessChange, AccessRefusal, Grant, Right};
use kvorum::command::{self, Command, Op, OpOutcome, OutcomeResult, PutOp, Relation, Target, TxnOutcome};
use kvorum::error::Error;
use kvorum::keyspace::{KeyRange, KeyValue, RangeRequest};
use kvorum::service::{Caller, Consistency, Credentials, Service};
use kvorum::watch::{WatchEvent, WatchMessage, WatchRequest};
use kvorum_torture::history::{Call, Compare, Outcome, Record, Step, StepResult, Way};
use kvorum_torture::rng::Dice;
use kvorum_torture::workload::{Change, Changed, Endpoint, Granted, Host, Renewal, Wire};

use tokio::sync::mpsc;

use crate::cluster::Cluster;
use crate::trace;
use crate::users::User;

/// How long a client waits that is patient: longer than a node takes.
const PATIENCE: Duration = Duration::from_secs(30);

/// One client's way to all nodes.
pub(crate) struct Direct {
    cluster: Rc<Cluster>,
    user: User,
    /// Of its last login.
    token: Option<String>,
}

/// How often a write under an idempotency key is made at most.
const ATTEMPTS: usize = 3;

/// The form of a request, where several mean the same.
#[derive(Debug, Clone, Copy)]
struct Form {
    /// A single step goes by the call of its own.
    is_plain: bool,
    /// A key is read as a range that has no other.
    is_range: bool,
    /// A transaction lies inside another one.
    is_nested: bool,
}

impl Form {
    fn draw(dice: &mut Dice) -> Self {
        Self { is_plain: dice.chance(50), is_range: dice.chance(20), is_nested: dice.chance(20) }
    }
}

/// The answer to a call.
type Told = Result<(i64, bool, Vec<StepResult>), Error>;

/// The answer to a question.
enum Heard<T> {
    /// Nobody was there to be asked.
    Nobody,
    /// The node answered.
    Answer(T),
    /// It was asked, and there was no answer.
    Nothing(String),
}

impl Direct {
    pub(crate) fn new(cluster: Rc<Cluster>, user: User) -> Self {
        Self { cluster, user, token: None }
    }

    /// The credentials of the next call: a password, or the token of a login.
    async fn credentials(&mut self, node: NodeId, dice: &mut Dice) -> Credentials {
        if !self.cluster.has_users || self.user == User::Operator {
            return self.cluster.operator();
        }
        let name = self.user.name();
        if self.token.is_none() && dice.chance(30) {
            let logging_in =
                move |service: Arc<Service>| async move { service.log_in(name, name, None).await };
            let heard = self.reach(node, dice, logging_in).await;
            trace::note(|| format!("{name} logs in at {node}: {}", matches!(heard, Heard::Answer(Ok(_)))));
            match heard {
                Heard::Answer(Ok(token)) => self.token = Some(token),
                Heard::Answer(Err(Error::Access(refusal))) => {
                    self.cluster.problem(format!("{name} can't log in at node {node}: {refusal}"));
                }
                Heard::Answer(Err(_)) | Heard::Nobody | Heard::Nothing(_) => {}
            }
        }
        match &self.token {
            Some(token) if dice.chance(80) => {
                Credentials { token: Some(token.clone()), ..Credentials::default() }
            }
            Some(_) | None => {
                Credentials { login: Some((name.to_owned(), name.to_owned())), ..Credentials::default() }
            }
        }
    }

    /// Asks a node as the client's user.
    async fn ask<T, F>(
        &mut self,
        node: NodeId,
        dice: &mut Dice,
        work: impl FnOnce(Caller) -> F + Send + 'static,
    ) -> Heard<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let credentials = self.credentials(node, dice).await;
        self.reach(node, dice, move |service| work(service.caller(credentials))).await
    }

    /// Asks a node as one of its tasks, which ends with it.
    async fn reach<T, F>(
        &self,
        node: NodeId,
        dice: &mut Dice,
        work: impl FnOnce(Arc<Service>) -> F + Send + 'static,
    ) -> Heard<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let Some((scope, service)) = self.cluster.service(node) else { return Heard::Nobody };
        let asking = scope.handle().spawn(work(service));
        let stop = asking.abort_handle();
        let patience = if dice.chance(10) { dice.millis(1, 500) } else { PATIENCE };
        match tokio::time::timeout(patience, asking).await {
            Ok(Ok(answer)) => Heard::Answer(answer),
            Ok(Err(gone)) => Heard::Nothing(gone.to_string()),
            Err(_) => {
                // Some servers notice that their client has gone.
                if dice.chance(50) {
                    stop.abort();
                }
                Heard::Nothing("the client gave up".to_owned())
            }
        }
    }

    /// Makes a call once, at one node.
    async fn attempt(
        &mut self,
        node: NodeId,
        call: &Call,
        form: Form,
        token: Option<Bytes>,
        dice: &mut Dice,
    ) -> Outcome {
        let (asked, named) = (call.clone(), token.clone());
        let heard = self
            .ask(node, dice, move |caller| async move {
                match &asked {
                    Call::Txn { .. } => {
                        let done = carry_out(&caller, &asked, form, named).await;
                        done.map(|(revision, succeeded, results)| Outcome::Done {
                            revision,
                            succeeded,
                            results,
                        })
                    }
                    Call::SeedWrite { key, value } => seed_write(&caller, key, value.as_deref(), named).await,
                    Call::SeedRead { key } => seed_read(&caller, key).await,
                }
            })
            .await;
        let outcome = match heard {
            Heard::Nobody => Outcome::Failed { reason: "not sent: nobody is there".to_owned() },
            Heard::Answer(Ok(outcome)) => outcome,
            Heard::Answer(Err(error)) => {
                if matches!(error, Error::Access(AccessRefusal::InvalidToken)) {
                    self.token = None;
                }
                told(&error)
            }
            Heard::Nothing(reason) => Outcome::Unknown { reason },
        };
        trace::note(|| format!("a client at {node}: {call:?} under {token:?} -> {outcome:?}"));
        outcome
    }
}

impl Wire for Direct {
    fn choose_way(&mut self, call: &Call, _dice: &mut Dice) -> Way {
        match call {
            Call::Txn { .. } => Way::Grpc,
            Call::SeedWrite { .. } | Call::SeedRead { .. } => Way::Seed,
        }
    }

    async fn call(&mut self, _way: Way, endpoint: &Endpoint, call: &Call, dice: &mut Dice) -> Outcome {
        let node = endpoint.node;
        let form = Form::draw(dice);
        let token =
            (!call.only_reads() && dice.chance(20)).then(|| Bytes::from(format!("{:016x}", dice.next())));
        let attempts = if token.is_some() { ATTEMPTS } else { 1 };
        let mut outcome = self.attempt(node, call, form, token.clone(), dice).await;
        for _ in 1..attempts {
            if !matches!(outcome, Outcome::Unknown { .. }) {
                break;
            }
            let pause = dice.millis(1, 300);
            tokio::time::sleep(pause).await;
            let nodes = self.cluster.all();
            let node = *dice.pick(&nodes);
            let told = self.attempt(node, call, form, token.clone(), dice).await;
            // That this attempt did nothing says nothing of the ones before it.
            if !matches!(told, Outcome::Failed { .. }) {
                outcome = told;
            }
        }
        outcome
    }

    async fn grant(&mut self, endpoint: &Endpoint, ttl: i64, dice: &mut Dice) -> Option<Granted> {
        let granting = move |caller: Caller| async move { caller.lease_grant(0, ttl).await };
        let heard = self.ask(endpoint.node, dice, granting).await;
        let Heard::Answer(Ok(granted)) = heard else { return None };
        trace::note(|| format!("a client at {}: {granted:?}", endpoint.node));
        Some(Granted { id: granted.id, ttl: seconds(granted.ttl)? })
    }

    async fn keep_alive(&mut self, endpoint: &Endpoint, id: i64, dice: &mut Dice) -> Renewal {
        let renewing = move |caller: Caller| async move { caller.lease_keep_alive(id).await };
        let heard = self.ask(endpoint.node, dice, renewing).await;
        let Heard::Answer(Ok(renewed)) = heard else { return Renewal::Unknown };
        trace::note(|| format!("a client at {}: lease {id}: {renewed:?}", endpoint.node));
        seconds(renewed.ttl).map_or(Renewal::Gone, Renewal::Renewed)
    }

    /// The lock service belongs to the gRPC front, which is not simulated.
    async fn acquire(&mut self, _endpoint: &Endpoint, _name: &str, _lease: i64) -> Option<String> {
        None
    }

    async fn release(&mut self, _endpoint: &Endpoint, _key: &str) {}

    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        prefix: &str,
        time: Duration,
        dice: &mut Dice,
        tell: &mut (dyn FnMut(String) + Send),
    ) {
        let credentials = self.credentials(endpoint.node, dice).await;
        let Some((scope, service)) = self.cluster.service(endpoint.node) else { return };
        let request = WatchRequest::of(KeyRange::prefix(prefix.to_owned()));
        let (sender, mut receiver) = mpsc::channel(4);
        let watching = scope.handle().spawn(async move {
            let mut watches = service.caller(credentials).watches();
            if watches.create(request).await.is_ok() {
                while sender.send(watches.next().await).await.is_ok() {}
            }
        });
        let _ = tokio::time::timeout(time, async {
            while let Some(message) = receiver.recv().await {
                trace::note(|| format!("a watcher of {prefix}: {message:?}"));
                match message {
                    WatchMessage::Events { events, .. } => {
                        let records = events.iter().filter_map(WatchEvent::record);
                        records.for_each(|found| tell(record(found).value));
                    }
                    WatchMessage::Canceled { .. } | WatchMessage::Closed => return,
                    WatchMessage::Created { .. } | WatchMessage::Progress { .. } => {}
                }
            }
        })
        .await;
        watching.abort();
    }

    async fn revoke(&mut self, endpoint: &Endpoint, id: i64, dice: &mut Dice) {
        let revoking = move |caller: Caller| async move { caller.lease_revoke(id).await.is_ok() };
        if let Heard::Answer(is_revoked) = self.ask(endpoint.node, dice, revoking).await {
            trace::note(|| format!("a client at {}: lease {id} revoked: {is_revoked}", endpoint.node));
        }
    }
}

impl Host for Direct {
    async fn change(&mut self, endpoint: &Endpoint, change: &Change, dice: &mut Dice) -> Changed {
        let wished = access_change(change);
        let changing = move |caller: Caller| async move { caller.change_access(wished).await };
        let heard = self.ask(endpoint.node, dice, changing).await;
        let changed = match &heard {
            Heard::Nobody => Changed::No,
            Heard::Answer(Ok(())) => Changed::Yes,
            // An attempt before this one was carried out.
            Heard::Answer(Err(Error::Access(
                AccessRefusal::RoleExists
                | AccessRefusal::RoleNotFound
                | AccessRefusal::RoleNotGranted
                | AccessRefusal::PermissionNotGranted,
            ))) => Changed::Yes,
            Heard::Answer(Err(error)) if matches!(told(error), Outcome::Failed { .. }) => Changed::No,
            Heard::Answer(Err(_)) | Heard::Nothing(_) => Changed::Unknown,
        };
        trace::note(|| format!("the host at {}: {change:?} -> {changed:?}", endpoint.node));
        changed
    }
}

fn access_change(change: &Change) -> AccessChange {
    let user = User::Guest.name().to_owned();
    match change.clone() {
        Change::AddRole(name) => AccessChange::AddRole { name },
        Change::DeleteRole(name) => AccessChange::DeleteRole { name },
        Change::GrantKeys(role, prefix) => AccessChange::GrantKeys {
            role,
            grant: Grant { keys: KeyRange::prefix(prefix), permission: Right::ReadWrite },
        },
        Change::RevokeKeys(role, prefix) => AccessChange::RevokeKeys { role, keys: KeyRange::prefix(prefix) },
        Change::GrantRole(role) => AccessChange::GrantRole { user, role },
        Change::RevokeRole(role) => AccessChange::RevokeRole { user, role },
    }
}

fn seconds(number: i64) -> Option<Duration> {
    u64::try_from(number).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
}

fn told(error: &Error) -> Outcome {
    let reason = match error {
        Error::Access(refusal) => format!("{}: {refusal}", refusal.code()),
        error => error.to_string(),
    };
    if matches!(error, Error::Unknown { .. } | Error::AnswerLost { .. }) {
        Outcome::Unknown { reason }
    } else {
        Outcome::Failed { reason }
    }
}

fn one(key: &str) -> KeyRange {
    KeyRange::One(Bytes::copy_from_slice(key.as_bytes()))
}

/// The keys that a read of one names.
fn read_of(key: &str, form: Form) -> KeyRange {
    let key = Bytes::copy_from_slice(key.as_bytes());
    if !form.is_range {
        return KeyRange::One(key);
    }
    let end = [&key[..], b"\0"].concat().into();
    KeyRange::Between { start: key, end }
}

fn op(step: &Step, form: Form) -> Op {
    match step {
        Step::Get { key } => Op::Range(RangeRequest::of(read_of(key, form))),
        Step::Put { key, value, lease } => Op::Put(PutOp {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Some(Bytes::copy_from_slice(value.as_bytes())),
            lease: Some(lease.unwrap_or(0)),
            want_previous: false,
        }),
        Step::Delete { key } => Op::Delete(command::DeleteOp { keys: one(key), want_previous: false }),
    }
}

fn compare(compare: &Compare) -> command::Compare {
    let (key, target) = match compare {
        Compare::ModRevision { key, revision } => (key, Target::ModRevision(*revision)),
        Compare::CreateRevision { key, revision } => (key, Target::CreateRevision(*revision)),
        Compare::Value { key, value } => (key, Target::Value(Bytes::copy_from_slice(value.as_bytes()))),
    };
    command::Compare { keys: one(key), target, relation: Relation::Equal }
}

/// A key's record as the history has it.
pub(crate) fn record(record: &kvorum::keyspace::Record) -> Record {
    Record {
        value: String::from_utf8_lossy(&record.value).into_owned(),
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        version: record.version,
        lease: record.lease,
    }
}

fn got(items: &[KeyValue]) -> StepResult {
    StepResult::Got(items.first().map(|item| record(&item.record)))
}

fn results(done: &TxnOutcome) -> Vec<StepResult> {
    let result = |response: &OpOutcome| match response {
        OpOutcome::Put { .. } => StepResult::Put,
        OpOutcome::Deleted { count, .. } => StepResult::Deleted(*count as i64),
        OpOutcome::Range { found, .. } => got(&found.items),
        OpOutcome::Txn(_) => unreachable!("a transaction lies alone in another one"),
    };
    done.responses.iter().map(result).collect()
}

fn put(key: &str, value: &str, lease: i64) -> Command {
    let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::copy_from_slice(value.as_bytes()));
    Command::of(command::Write::Put { key, value, lease })
}

/// Carries a call out.
async fn carry_out(caller: &Caller, call: &Call, form: Form, token: Option<Bytes>) -> Told {
    let Call::Txn { compares, then, otherwise, local } = call else {
        unreachable!("only transactions are carried out as such")
    };
    let idempotency = token.map(|token| caller.idempotency(token)).transpose()?;
    let consistency = if *local { Consistency::Local } else { Consistency::Linearizable };
    if form.is_plain && compares.is_empty() {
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
                    return Err(Error::Invalid("a deletion was answered with something else".to_owned()));
                };
                return Ok((outcome.revision, true, vec![StepResult::Deleted(count as i64)]));
            }
            [Step::Get { key }] => {
                let (revision, found) =
                    caller.read(RangeRequest::of(read_of(key, form)), consistency).await?;
                return Ok((revision, true, vec![got(&found.items)]));
            }
            _ => {}
        }
    }
    let txn = command::Txn {
        compares: compares.iter().map(compare).collect(),
        success: then.iter().map(|step| op(step, form)).collect(),
        failure: otherwise.iter().map(|step| op(step, form)).collect(),
    };
    if !form.is_nested {
        let (revision, done) = caller.txn(txn, idempotency, consistency).await?;
        return Ok((revision, done.succeeded, results(&done)));
    }
    let (revision, outer) = caller.txn(command::Txn::of(Op::Txn(txn)), idempotency, consistency).await?;
    match outer.responses.as_slice() {
        [OpOutcome::Txn(done)] => Ok((revision, done.succeeded, results(done))),
        _ => Err(Error::Invalid("a nested transaction was answered with something else".to_owned())),
    }
}

/// The request that the seed's `/write` makes to the service.
async fn seed_write(
    caller: &Caller,
    key: &str,
    value: Option<&str>,
    token: Option<Bytes>,
) -> Result<Outcome, Error> {
    let command = match value {
        Some(value) => put(key, value, 0),
        None => Command::delete(key.to_owned()),
    };
    let idempotency = token.map(|token| caller.idempotency(token)).transpose()?;
    let command = Command { idempotency, ..command };
    caller.write(command).await.map(|_| Outcome::SeedWritten)
}

/// The request that the seed's `/read` makes to it.
async fn seed_read(caller: &Caller, key: &str) -> Result<Outcome, Error> {
    let (_, found) = caller.read(RangeRequest::of(one(key)), Consistency::Linearizable).await?;
    let value = found.items.first().map(|item| String::from_utf8_lossy(&item.record.value).into_owned());
    Ok(Outcome::SeedFound { value: value.unwrap_or_default() })
}
