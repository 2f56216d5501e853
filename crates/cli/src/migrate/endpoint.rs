//! One side of a migration: a cluster that speaks etcd's API, whichever it is.
//!
//! Calls go to one node until that fails, and then to the next one. They are repeated for a minute, so
//! that neither an election nor a restart ends a migration. A write to Kvorum carries an idempotency key and
//! a stamp, so it executes once however late a duplicate arrives. etcd has neither: there, transactions say
//! in their compares whether they have been carried out already.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvorum_client::new_idempotency_key;
use kvorum_client_tls::{Fault, Tls};
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

use super::connect::channel;
use crate::credential_args::Credentials;
use crate::failure::{Exit, Failure};

/// The code of failures that are of migrations alone.
pub(super) const MIGRATION: &str = "migration";
/// How long a call is repeated.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);
/// How long a node may take to answer one.
const ATTEMPT: Duration = Duration::from_secs(30);
/// Before the next node is asked.
const PAUSE: Duration = Duration::from_millis(200);
/// The metadata key of a stamp, in Kvorum's responses to `Alarm` and in writes.
const STAMP: &str = "x-kvorum-stamp";
/// How long a stamp is used for new writes.
const STAMP_MAX_AGE: Duration = Duration::from_secs(5);
/// The longest message that is taken: a revision comes whole, however much it changes.
const MOST_BYTES: usize = 1 << 30;

/// The way on for a copy that can't go on.
pub(super) const BEGIN_ANEW: &str =
    "make another copy with --save; together with --to it keeps all changes until the new cluster is there";

/// A channel whose calls say who makes them.
type Calls = InterceptedService<Channel, Badge>;

/// Says with each call who makes it, if somebody does.
#[derive(Clone, Default)]
struct Badge(Option<AsciiMetadataValue>);

impl Badge {
    fn of(token: &str) -> Result<Self, Status> {
        let value = token.parse().map_err(|_| Status::invalid_argument("the token has other than ASCII"))?;
        Ok(Self(Some(value)))
    }

    /// This badge, or none for a node that only answers without it. An etcd with authentication off refuses
    /// every token, including the cluster secret that the other side needs.
    async fn unless_unwanted(self, channel: Channel) -> Result<Self, Status> {
        let ask = |badge: Self| {
            let mut client = MaintenanceClient::with_interceptor(channel.clone(), badge);
            async move { client.alarm(pb::AlarmRequest::default()).await }
        };
        match ask(self.clone()).await {
            Ok(_) => Ok(self),
            Err(status) if status.code() != Code::Unauthenticated => Err(status),
            Err(status) => match ask(Self::default()).await {
                Ok(_) => Ok(Self::default()),
                Err(other) if other.code() == Code::Unavailable => Err(other),
                Err(_) => Err(status),
            },
        }
    }
}

impl Interceptor for Badge {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// A cluster that is copied, or its copy.
pub(super) struct Side {
    /// Its name in messages.
    name: &'static str,
    nodes: Vec<(String, Channel)>,
    /// Counts how often another node was turned to.
    current: AtomicUsize,
    credentials: Credentials,
    /// `None` until somebody has logged in.
    badge: Mutex<Option<Badge>>,
    /// When the cluster was last asked for a stamp, and the stamp if it issues any.
    stamp: tokio::sync::Mutex<Option<(Instant, Option<AsciiMetadataValue>)>>,
}

/// Defines calls of one request and one answer, by the client that has them.
macro_rules! calls {
    ($($client:ident.$name:ident: $request:ident, $answer:ident;)*) => {$(
        pub(super) async fn $name(&self, request: pb::$request) -> Result<pb::$answer, Status> {
            let ask = move |calls: Calls| {
                let request = again(&request);
                async move { $client::new(calls).max_decoding_message_size(MOST_BYTES).$name(request).await }
            };
            self.call(PATIENCE, ask).await
        }
    )*};
}

/// Defines writes as `calls!` defines reads.
macro_rules! writes {
    ($($client:ident.$name:ident: $request:ident, $answer:ident;)*) => {$(
        pub(super) async fn $name(&self, request: pb::$request) -> Result<pb::$answer, Status> {
            let ask = move |calls: Calls, metadata| {
                let request = Request::from_parts(metadata, Extensions::new(), again(&request));
                async move { $client::new(calls).max_decoding_message_size(MOST_BYTES).$name(request).await }
            };
            self.write(ask).await
        }
    )*};
}

impl Side {
    /// The cluster with these nodes. Nobody is asked yet.
    ///
    /// # Errors
    /// When an address is none.
    pub(super) fn new(
        name: &'static str,
        addresses: &[String],
        tls: Option<&Tls>,
        credentials: Credentials,
    ) -> Result<Self, Failure> {
        let node = |address: &String| Ok((address.clone(), channel(address, tls)?));
        let nodes = addresses.iter().map(node).collect::<Result<Vec<_>, Failure>>()?;
        let (current, badge, stamp) = Default::default();
        Ok(Self { name, nodes, current, credentials, badge, stamp })
    }

    calls! {
        KvClient.range: RangeRequest, RangeResponse;
        LeaseClient.lease_leases: LeaseLeasesRequest, LeaseLeasesResponse;
        LeaseClient.lease_time_to_live: LeaseTimeToLiveRequest, LeaseTimeToLiveResponse;
        AuthClient.user_list: AuthUserListRequest, AuthUserListResponse;
        AuthClient.user_get: AuthUserGetRequest, AuthUserGetResponse;
        AuthClient.role_list: AuthRoleListRequest, AuthRoleListResponse;
        AuthClient.role_get: AuthRoleGetRequest, AuthRoleGetResponse;
    }

    writes! {
        KvClient.txn: TxnRequest, TxnResponse;
        LeaseClient.lease_grant: LeaseGrantRequest, LeaseGrantResponse;
        MaintenanceClient.alarm: AlarmRequest, AlarmResponse;
        AuthClient.user_add: AuthUserAddRequest, AuthUserAddResponse;
        AuthClient.user_delete: AuthUserDeleteRequest, AuthUserDeleteResponse;
        AuthClient.user_grant_role: AuthUserGrantRoleRequest, AuthUserGrantRoleResponse;
        AuthClient.user_revoke_role: AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse;
        AuthClient.role_add: AuthRoleAddRequest, AuthRoleAddResponse;
        AuthClient.role_delete: AuthRoleDeleteRequest, AuthRoleDeleteResponse;
        AuthClient.role_grant_permission: AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse;
        AuthClient.role_revoke_permission: AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse;
    }

    /// The revision that the cluster has reached: everything acknowledged before is in it.
    pub(super) async fn revision(&self, patience: Duration) -> Result<i64, Status> {
        let ask = |calls: Calls| async move {
            // Any key will do; the answer tells the revision.
            let request = pb::RangeRequest { key: first_key(), count_only: true, ..Default::default() };
            KvClient::new(calls).range(request).await
        };
        revision_of(self.call(patience, ask).await?.header)
    }

    /// The alarms that are raised, in an answer that tells which cluster this is.
    pub(super) async fn alarms(&self, patience: Duration) -> Result<pb::AlarmResponse, Status> {
        let ask = |calls: Calls| async move {
            // To ask for all of them is the default.
            MaintenanceClient::new(calls).alarm(pb::AlarmRequest::default()).await
        };
        self.call(patience, ask).await
    }

    /// All changes from `start_revision` on, as they come.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Streaming<pb::WatchResponse>, Status> {
        let wanted = pb::WatchCreateRequest {
            key: first_key(),
            range_end: no_end(),
            start_revision,
            ..Default::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(wanted)) };
        // The requests have no end, for some servers would take that for the end of the watch.
        let mut requests = Request::new(stream::iter([create]).chain(stream::pending()));
        // A node that is cut off from the others would tell nothing, and let the watch stand.
        requests.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        let mut client = WatchClient::new(self.calls().await?).max_decoding_message_size(MOST_BYTES);
        let answered = timeout(ATTEMPT, Box::pin(client.watch(requests))).await;
        Ok(answered.map_err(|_| no_answer())??.into_inner())
    }

    /// A snapshot of the node that answers.
    pub(super) async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, Status> {
        let ask = |calls: Calls| async move {
            MaintenanceClient::new(calls)
                .max_decoding_message_size(MOST_BYTES)
                .snapshot(pb::SnapshotRequest {})
                .await
        };
        self.call(PATIENCE, ask).await
    }

    /// Sends a write like [`Self::call`], with the same idempotency key and stamp on every attempt.
    async fn write<T, F>(&self, ask: impl Fn(Calls, MetadataMap) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let key = AsciiMetadataValue::try_from(new_idempotency_key()).expect("hexadecimal digits are ASCII");
        for max_age in [STAMP_MAX_AGE, Duration::ZERO] {
            let mut metadata = MetadataMap::new();
            if let Some(stamp) = self.stamp(max_age).await? {
                metadata.insert("idempotency-key", key.clone());
                metadata.insert(STAMP, stamp);
            }
            let attempts = AtomicUsize::new(0);
            let attempt = |calls| {
                attempts.fetch_add(1, Ordering::Relaxed);
                ask(calls, metadata.clone())
            };
            match self.call(PATIENCE, attempt).await {
                // The stamp is stale. A new one is safe only if no earlier attempt can have executed.
                Err(status) if status.code() == Code::Aborted && !metadata.is_empty() => {
                    if attempts.load(Ordering::Relaxed) > 1 {
                        return Err(Status::aborted(
                            "the outcome of a write is unknown: its response was lost, and the cluster no \
                             longer remembers whether it was executed",
                        ));
                    }
                }
                outcome => return outcome,
            }
        }
        Err(Status::aborted("a new stamp was rejected as stale; raise the cluster's --idempotency-ttl-ms"))
    }

    /// Returns a stamp that was received less than `max_age` ago; `None` if the cluster issues none.
    async fn stamp(&self, max_age: Duration) -> Result<Option<AsciiMetadataValue>, Status> {
        // Held during the request, so that concurrent writes share one.
        let mut cached = self.stamp.lock().await;
        if let Some((_, stamp)) = cached.as_ref().filter(|(received, _)| received.elapsed() < max_age) {
            return Ok(stamp.clone());
        }
        let ask = |calls: Calls| async move {
            let response = MaintenanceClient::new(calls).alarm(pb::AlarmRequest::default()).await?;
            Ok(Response::new(response.metadata().get(STAMP).cloned()))
        };
        let stamp = self.call(PATIENCE, ask).await?;
        *cached = Some((Instant::now(), stamp.clone()));
        Ok(stamp)
    }

    /// Asks one node after another until one answers.
    async fn call<T, F>(&self, patience: Duration, ask: impl Fn(Calls) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let end = Instant::now() + patience;
        loop {
            let turns = self.turns();
            let asking = async {
                let calls = self.calls().await?;
                ask(calls).await
            };
            let status = match timeout(ATTEMPT, Box::pin(asking)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => no_answer(),
            };
            if !self.may_pass(&status) || Instant::now() >= end {
                return Err(status);
            }
            self.turn(turns).await;
        }
    }

    /// The present node, for somebody who has logged in.
    async fn calls(&self) -> Result<Calls, Status> {
        let channel = self.node().1.clone();
        let known = self.badge().clone();
        let badge = if let Some(badge) = known {
            badge
        } else {
            let badge = self.log_in(channel.clone()).await?;
            *self.badge() = Some(badge.clone());
            badge
        };
        Ok(InterceptedService::new(channel, badge))
    }

    async fn log_in(&self, channel: Channel) -> Result<Badge, Status> {
        let request = match &self.credentials {
            Credentials::Nobody => return Ok(Badge::default()),
            Credentials::Token(token) => return Badge::of(token)?.unless_unwanted(channel).await,
            Credentials::User { name, password } => {
                pb::AuthenticateRequest { name: name.clone(), password: password.clone() }
            }
        };
        match AuthClient::new(channel).authenticate(request).await {
            Ok(answer) => Badge::of(&answer.get_ref().token),
            // It requires no login.
            Err(status) if status.code() == Code::FailedPrecondition => Ok(Badge::default()),
            Err(status) => Err(status),
        }
    }

    fn badge(&self) -> MutexGuard<'_, Option<Badge>> {
        self.badge.lock().expect("nobody panics while holding it")
    }

    /// The node that is asked at present.
    fn node(&self) -> &(String, Channel) {
        self.nodes.get(self.turns() % self.nodes.len().max(1)).expect("the command line names one at least")
    }

    /// How often another node was turned to, which tells one from the next.
    pub(super) fn turns(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Turns away from the node that was asked after so many `turns`, unless another call has done so, and
    /// lets a moment pass. Calls that fail together would else turn past the node that works.
    pub(super) async fn turn(&self, turns: usize) {
        let _ = self.current.compare_exchange(turns, turns + 1, Ordering::Relaxed, Ordering::Relaxed);
        sleep(PAUSE).await;
    }

    /// Whether a failure may be another one, or none, when the call is made again. A login that is over is
    /// forgotten.
    pub(super) fn may_pass(&self, status: &Status) -> bool {
        let (code, message) = (status.code(), status.message());
        let is_login_over = code == Code::Unauthenticated || message.ends_with("auth store is old");
        if is_login_over && matches!(self.credentials, Credentials::User { .. }) {
            *self.badge() = None;
            return true;
        }
        if Fault::of(status).is_some_and(|fault| fault.lasts()) {
            return false;
        }
        // An unknown one with a cause is of the connection, and not the server's word.
        let is_of_connection = code == Code::Unknown && std::error::Error::source(status).is_some();
        is_of_connection
            || matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
            || (code == Code::ResourceExhausted && message.contains("too many requests"))
    }

    /// The failure of a call.
    pub(super) fn failure(&self, status: &Status) -> Failure {
        let fault = Fault::of(status);
        let why = fault.as_ref().map_or_else(|| status.message().to_owned(), ToString::to_string);
        let message = format!("{} at {}: {why}", self.name, self.node().0);
        if let Some(fault) = fault {
            return Failure::new(Exit::Unavailable, MIGRATION, message).hint(fault.remedy());
        }
        let (code, said) = (status.code(), status.message());
        let is_about_caller = matches!(code, Code::PermissionDenied | Code::Unauthenticated)
            || said.ends_with("user name is empty")
            || said.contains("authentication failed");
        if is_about_caller {
            return Failure::failed(MIGRATION, message)
                .hint("name a user who has the role root with --user, or show a token with --token-file");
        }
        // What has a cause is of the connection: another service may listen there.
        if self.may_pass(status) || std::error::Error::source(status).is_some() {
            let hint = "check the address: the port is that for etcd's API, and https:// asks for TLS";
            return Failure::new(Exit::Unavailable, "unavailable", message).hint(hint);
        }
        let failure = Failure::failed(MIGRATION, message);
        if said.contains("compacted") { failure.hint(BEGIN_ANEW) } else { failure }
    }
}

/// The same request once more. Small ones are copied by it, and others cloned.
fn again<T: Clone>(request: &T) -> T {
    request.clone()
}

/// The least key that there can be.
pub(super) fn first_key() -> Bytes {
    Bytes::from_static(b"\0")
}

/// The end of a range that has none.
pub(super) fn no_end() -> Bytes {
    Bytes::from_static(b"\0")
}

/// The revision that an answer tells.
pub(super) fn revision_of(header: Option<pb::ResponseHeader>) -> Result<i64, Status> {
    let revision = header.map(|header| header.revision).filter(|revision| *revision > 0);
    revision.ok_or_else(|| Status::internal("the answer does not tell the revision"))
}

fn no_answer() -> Status {
    Status::deadline_exceeded("no answer in time")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn calls_that_fail_together_turn_to_the_next_node_once() {
        let nodes = ["a:1", "b:1"].map(str::to_owned);
        let side = Side::new("the cluster", &nodes, None, Credentials::Nobody).unwrap();
        assert_eq!(side.node().0, "a:1");
        let turns = side.turns();
        tokio::join!(side.turn(turns), side.turn(turns));
        assert_eq!(side.node().0, "b:1");
        side.turn(side.turns()).await;
        assert_eq!(side.node().0, "a:1");
    }
}
