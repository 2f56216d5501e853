//! Client for one side of a migration: any cluster that serves etcd's API.
//!
//! Requests go to one node and fail over to the next. They are retried for a minute, so that an election or a
//! restart does not abort the migration. A write to Kvorum carries an idempotency key and a stamp (a token
//! with which the cluster rejects retries that outlive the key), so it executes once however late a duplicate
//! arrives. etcd supports neither, so there a transaction's compares detect whether it was already applied.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use kvorum_client::new_idempotency_key;
use kvorum_client_tls::{Tls, TlsFault};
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

/// Error code of migration-specific failures.
pub(super) const MIGRATION: &str = "migration";
/// Total time for which a request is retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a single attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Backoff before trying the next node.
const FAILOVER_BACKOFF: Duration = Duration::from_millis(200);
/// Metadata key of the stamp, in Kvorum's `Alarm` responses and in write requests.
const STAMP: &str = "x-kvorum-stamp";
/// How long a stamp is reused for new writes.
const STAMP_MAX_AGE: Duration = Duration::from_secs(5);
/// Maximum response size. A revision arrives in one message, however large it is.
const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// Hint for a migration that cannot continue from its snapshot.
pub(super) const RESTART_HINT: &str =
    "take a new snapshot with --save; combined with --to, it buffers all changes until the new cluster is up";

/// A channel that attaches the auth token to each request.
type AuthChannel = InterceptedService<Channel, AuthToken>;

/// Interceptor that attaches the auth token, if there is one.
#[derive(Clone, Default)]
struct AuthToken(Option<AsciiMetadataValue>);

impl AuthToken {
    fn new(token: &str) -> Result<Self, Status> {
        let value =
            token.parse().map_err(|_| Status::invalid_argument("the token contains non-ASCII characters"))?;
        Ok(Self(Some(value)))
    }

    /// Returns this token, or no token if the node only accepts anonymous requests. The token may be meant for
    /// the other side, which needs its cluster secret.
    async fn drop_if_unneeded(self, channel: Channel) -> Result<Self, Status> {
        // Never try the token on such an etcd: up to 3.5, it logs every token that it rejects.
        match is_etcd_without_auth(channel.clone()).await {
            Ok(true) => return Ok(Self::default()),
            Err(status) if !is_auth_error(&status) => return Err(status),
            Ok(false) | Err(_) => {}
        }
        let send = |auth_token: Self| {
            let mut client = MaintenanceClient::with_interceptor(channel.clone(), auth_token);
            async move { client.alarm(pb::AlarmRequest::default()).await }
        };
        match send(self.clone()).await {
            Ok(_) => Ok(self),
            Err(status) if status.code() != Code::Unauthenticated => Err(status),
            Err(status) => match send(Self::default()).await {
                Ok(_) => Ok(Self::default()),
                Err(other) if other.code() == Code::Unavailable => Err(other),
                Err(_) => Err(status),
            },
        }
    }
}

/// Returns whether the node is etcd, as opposed to Kvorum, and serves anonymous requests. If it requires
/// authentication, the result may also be an [auth error](is_auth_error).
async fn is_etcd_without_auth(channel: Channel) -> Result<bool, Status> {
    let alarms = MaintenanceClient::new(channel.clone()).alarm(pb::AlarmRequest::default()).await?;
    if alarms.metadata().contains_key(STAMP) {
        return Ok(false);
    }
    // Older releases of etcd list alarms for anyone.
    let request = pb::RangeRequest { key: first_key(), count_only: true, ..Default::default() };
    KvClient::new(channel).range(request).await.map(|_| true)
}

/// Returns whether a request failed for lack of valid credentials or permissions.
fn is_auth_error(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || status.message().ends_with("user name is empty")
        || status.message().contains("authentication failed")
}

impl Interceptor for AuthToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// The source or destination cluster of a migration.
pub(super) struct Side {
    /// Name used in messages.
    name: &'static str,
    nodes: Vec<(String, Channel)>,
    /// Number of failovers so far, which selects the current node.
    current: AtomicUsize,
    credentials: Credentials,
    /// `None` until the client has authenticated.
    auth_token: Mutex<Option<AuthToken>>,
    /// When the stamp was last fetched, and the stamp if the cluster issues them.
    stamp: tokio::sync::Mutex<Option<(Instant, Option<AsciiMetadataValue>)>>,
}

/// Defines a method for each unary read RPC, given its gRPC client.
macro_rules! calls {
    ($($client:ident.$name:ident: $request:ident, $answer:ident;)*) => {$(
        pub(super) async fn $name(&self, request: pb::$request) -> Result<pb::$answer, Status> {
            let ask = move |calls: AuthChannel| {
                let request = clone_request(&request);
                async move { $client::new(calls).max_decoding_message_size(MAX_MESSAGE_BYTES).$name(request).await }
            };
            self.call(RETRY_TIMEOUT, ask).await
        }
    )*};
}

/// Defines a method for each unary write RPC.
macro_rules! writes {
    ($($client:ident.$name:ident: $request:ident, $answer:ident;)*) => {$(
        pub(super) async fn $name(&self, request: pb::$request) -> Result<pb::$answer, Status> {
            let ask = move |calls: AuthChannel, metadata| {
                let request = Request::from_parts(metadata, Extensions::new(), clone_request(&request));
                async move { $client::new(calls).max_decoding_message_size(MAX_MESSAGE_BYTES).$name(request).await }
            };
            self.write(ask).await
        }
    )*};
}

impl Side {
    /// Creates a client for these nodes without connecting.
    ///
    /// # Errors
    /// [`Failure`] if an address is invalid.
    pub(super) fn new(
        name: &'static str,
        addresses: &[String],
        tls: Option<&Tls>,
        credentials: Credentials,
    ) -> Result<Self, Failure> {
        let node = |address: &String| Ok((address.clone(), channel(address, tls)?));
        let nodes = addresses.iter().map(node).collect::<Result<Vec<_>, Failure>>()?;
        let (current, auth_token, stamp) = Default::default();
        Ok(Self { name, nodes, current, credentials, auth_token, stamp })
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

    /// Returns the cluster's current revision, which covers every write acknowledged so far.
    pub(super) async fn revision(&self, retry_timeout: Duration) -> Result<i64, Status> {
        let send = |channel: AuthChannel| async move {
            // Any key works: only the response header is used.
            let request = pb::RangeRequest { key: first_key(), count_only: true, ..Default::default() };
            KvClient::new(channel).range(request).await
        };
        revision_of(self.call(retry_timeout, send).await?.header)
    }

    /// Lists the active alarms. The response header identifies the cluster.
    pub(super) async fn alarms(&self, retry_timeout: Duration) -> Result<pb::AlarmResponse, Status> {
        let send = |channel: AuthChannel| async move {
            // The default request lists all alarms.
            MaintenanceClient::new(channel).alarm(pb::AlarmRequest::default()).await
        };
        self.call(retry_timeout, send).await
    }

    /// Watches all keys from `start_revision`.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Streaming<pb::WatchResponse>, Status> {
        let create_request = pb::WatchCreateRequest {
            key: first_key(),
            range_end: unbounded_end(),
            start_revision,
            ..Default::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create_request)) };
        // Keep the request stream open: some servers close the watch when it ends.
        let mut requests = Request::new(stream::iter([create]).chain(stream::pending()));
        // Require a leader. Otherwise a partitioned node would keep the watch open without sending events.
        requests.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        let mut client = WatchClient::new(self.authenticated_channel().await?)
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let response = timeout(ATTEMPT_TIMEOUT, Box::pin(client.watch(requests))).await;
        Ok(response.map_err(|_| timed_out())??.into_inner())
    }

    /// Streams a snapshot from the first node that responds.
    pub(super) async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, Status> {
        let send = |channel: AuthChannel| async move {
            MaintenanceClient::new(channel)
                .max_decoding_message_size(MAX_MESSAGE_BYTES)
                .snapshot(pb::SnapshotRequest {})
                .await
        };
        self.call(RETRY_TIMEOUT, send).await
    }

    /// Sends a write like [`Self::call`], with the same idempotency key and stamp on every attempt.
    async fn write<T, F>(&self, send: impl Fn(AuthChannel, MetadataMap) -> F) -> Result<T, Status>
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
            let attempt = |channel| {
                attempts.fetch_add(1, Ordering::Relaxed);
                send(channel, metadata.clone())
            };
            match self.call(RETRY_TIMEOUT, attempt).await {
                // The stamp is stale. A new one is safe only if no earlier attempt can have executed.
                Err(status) if status.code() == Code::Aborted && !metadata.is_empty() => {
                    if attempts.load(Ordering::Relaxed) > 1 {
                        return Err(Status::aborted(
                            "the outcome of a write is unknown: its response was lost, and its \
                             idempotency key may have expired",
                        ));
                    }
                }
                outcome => return outcome,
            }
        }
        Err(Status::aborted("a new stamp was rejected as stale; raise the cluster's --idempotency-ttl-ms"))
    }

    /// Returns a stamp received less than `max_age` ago, or `None` if the cluster issues none.
    async fn stamp(&self, max_age: Duration) -> Result<Option<AsciiMetadataValue>, Status> {
        // The lock is held during the request, so that concurrent writes share one fetch.
        let mut cached = self.stamp.lock().await;
        if let Some((_, stamp)) = cached.as_ref().filter(|(received, _)| received.elapsed() < max_age) {
            return Ok(stamp.clone());
        }
        let send = |channel: AuthChannel| async move {
            let response = MaintenanceClient::new(channel).alarm(pb::AlarmRequest::default()).await?;
            Ok(Response::new(response.metadata().get(STAMP).cloned()))
        };
        let stamp = self.call(RETRY_TIMEOUT, send).await?;
        *cached = Some((Instant::now(), stamp.clone()));
        Ok(stamp)
    }

    /// Sends a request, failing over between nodes until one responds or the timeout passes.
    async fn call<T, F>(&self, retry_timeout: Duration, send: impl Fn(AuthChannel) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + retry_timeout;
        loop {
            let failovers = self.failovers();
            let attempt = async {
                let channel = self.authenticated_channel().await?;
                send(channel).await
            };
            let status = match timeout(ATTEMPT_TIMEOUT, Box::pin(attempt)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => timed_out(),
            };
            if !self.is_retryable(&status) || Instant::now() >= deadline {
                return Err(status);
            }
            self.fail_over(failovers).await;
        }
    }

    /// Returns an authenticated channel to the current node.
    async fn authenticated_channel(&self) -> Result<AuthChannel, Status> {
        let channel = self.node().1.clone();
        let cached = self.auth_token().clone();
        let auth_token = if let Some(auth_token) = cached {
            auth_token
        } else {
            let auth_token = self.log_in(channel.clone()).await?;
            *self.auth_token() = Some(auth_token.clone());
            auth_token
        };
        Ok(InterceptedService::new(channel, auth_token))
    }

    async fn log_in(&self, channel: Channel) -> Result<AuthToken, Status> {
        let request = match &self.credentials {
            Credentials::Anonymous => return Ok(AuthToken::default()),
            Credentials::Token(token) => return AuthToken::new(token)?.drop_if_unneeded(channel).await,
            Credentials::User { name, password } => {
                pb::AuthenticateRequest { name: name.clone(), password: password.clone() }
            }
        };
        match AuthClient::new(channel).authenticate(request).await {
            Ok(response) => AuthToken::new(&response.get_ref().token),
            // Authentication is disabled.
            Err(status) if status.code() == Code::FailedPrecondition => Ok(AuthToken::default()),
            Err(status) => Err(status),
        }
    }

    fn auth_token(&self) -> MutexGuard<'_, Option<AuthToken>> {
        self.auth_token.lock().expect("the lock is never poisoned")
    }

    /// Returns the current node.
    fn node(&self) -> &(String, Channel) {
        self.nodes
            .get(self.failovers() % self.nodes.len().max(1))
            .expect("the command line requires at least one endpoint")
    }

    /// Returns the failover count, which identifies the current node.
    pub(super) fn failovers(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Fails over to the next node and backs off. Does not advance if another request has already failed over
    /// since the count was `failovers`: concurrent failures would otherwise skip a healthy node.
    pub(super) async fn fail_over(&self, failovers: usize) {
        let _ = self.current.compare_exchange(failovers, failovers + 1, Ordering::Relaxed, Ordering::Relaxed);
        sleep(FAILOVER_BACKOFF).await;
    }

    /// Returns whether a retry may succeed. Discards the auth token if it has expired.
    pub(super) fn is_retryable(&self, status: &Status) -> bool {
        let (code, message) = (status.code(), status.message());
        let is_token_expired = code == Code::Unauthenticated || message.ends_with("auth store is old");
        if is_token_expired && matches!(self.credentials, Credentials::User { .. }) {
            *self.auth_token() = None;
            return true;
        }
        if TlsFault::from_error(status).is_some_and(|fault| fault.is_permanent()) {
            return false;
        }
        // `Unknown` with a source is a transport error, not a status sent by the server.
        let is_transport_error = code == Code::Unknown && std::error::Error::source(status).is_some();
        is_transport_error
            || matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
            || (code == Code::ResourceExhausted && message.contains("too many requests"))
    }

    /// Converts the status of a failed request into a [`Failure`] with a hint.
    pub(super) fn failure(&self, status: &Status) -> Failure {
        let fault = TlsFault::from_error(status);
        let reason = fault.as_ref().map_or_else(|| status.message().to_owned(), ToString::to_string);
        let message = format!("{} at {}: {reason}", self.name, self.node().0);
        if let Some(fault) = fault {
            return Failure::new(Exit::Unavailable, MIGRATION, message).hint(fault.hint());
        }
        if is_auth_error(status) {
            return Failure::failed(MIGRATION, message)
                .hint("pass a user with the root role with --user, or a token with --token-file");
        }
        // A status with a source is a transport error: a different service may be listening on that port.
        if self.is_retryable(status) || std::error::Error::source(status).is_some() {
            let hint = "check the address: use the port of the etcd API, and https:// for TLS";
            return Failure::new(Exit::Unavailable, "unavailable", message).hint(hint);
        }
        let failure = Failure::failed(MIGRATION, message);
        if status.message().contains("compacted") { failure.hint(RESTART_HINT) } else { failure }
    }
}

/// Clones a request for a retry. Generic because some request types are `Copy` and others only `Clone`.
fn clone_request<T: Clone>(request: &T) -> T {
    request.clone()
}

/// Returns the smallest possible key.
pub(super) fn first_key() -> Bytes {
    Bytes::from_static(b"\0")
}

/// Returns the `range_end` that means no upper bound.
pub(super) fn unbounded_end() -> Bytes {
    Bytes::from_static(b"\0")
}

/// Returns the revision in a response header.
pub(super) fn revision_of(header: Option<pb::ResponseHeader>) -> Result<i64, Status> {
    let revision = header.map(|header| header.revision).filter(|revision| *revision > 0);
    revision.ok_or_else(|| Status::internal("the response header has no revision"))
}

fn timed_out() -> Status {
    Status::deadline_exceeded("the request timed out")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn concurrent_failures_fail_over_once() {
        let nodes = ["a:1", "b:1"].map(str::to_owned);
        let side = Side::new("the cluster", &nodes, None, Credentials::Anonymous).unwrap();
        assert_eq!(side.node().0, "a:1");
        let failovers = side.failovers();
        tokio::join!(side.fail_over(failovers), side.fail_over(failovers));
        assert_eq!(side.node().0, "b:1");
        side.fail_over(side.failovers()).await;
        assert_eq!(side.node().0, "a:1");
    }
}
