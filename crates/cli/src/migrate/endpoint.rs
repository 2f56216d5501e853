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
use kvorum_client::{ErrorCode, new_idempotency_key};
use kvorum_client_tls::{PortInfo, Tls, TlsFault, describe_network_error};
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::http;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};
use tower::ServiceExt as _;

use super::connect::channel;
use crate::credential_args::{Credentials, Password};
use crate::failure::{Exit, Failure};

/// Error code of migration-specific failures.
pub(super) const MIGRATION: &str = "migration";
/// The name of the source in messages.
pub(super) const OLD_CLUSTER: &str = "the old cluster";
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
pub(super) type AuthChannel = InterceptedService<Channel, AuthToken>;

/// Interceptor that attaches the auth token, if there is one.
#[derive(Clone, Default)]
pub(super) struct AuthToken(Option<AsciiMetadataValue>);

impl AuthToken {
    fn new(token: &str) -> Result<Self, Status> {
        let value =
            token.parse().map_err(|_| Status::invalid_argument("the token contains non-ASCII characters"))?;
        Ok(Self(Some(value)))
    }
}

/// Returns whether the node is Kvorum, which describes its port in the response to an unknown method.
async fn is_kvorum(channel: Channel) -> Result<bool, Status> {
    let request = http::Request::post("/kvorum.Unknown/Unknown").header("content-type", "application/grpc");
    let request = request.body(tonic::body::Body::empty()).expect("the request is valid");
    let response = channel.oneshot(request).await.map_err(|error| Status::from_error(error.into()))?;
    match Status::from_header_map(response.headers()) {
        // An overloaded node rejects the request before it looks at the method.
        Some(status) if matches!(status.code(), Code::Unavailable | Code::ResourceExhausted) => Err(status),
        Some(_) | None => Ok(response.headers().contains_key(PortInfo::HEADER)),
    }
}

/// Returns whether a request failed for lack of valid credentials or permissions.
fn is_auth_error(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || status.message().ends_with("user name is empty")
        || is_login_rejected(status)
}

/// Returns whether a request failed because the cluster rejected the user name or password.
pub(super) fn is_login_rejected(status: &Status) -> bool {
    status.message().starts_with("etcdserver: authentication failed")
        || status.message().starts_with("auth: authentication failed")
}

/// Returns whether a request failed because its auth token is no longer valid.
pub(super) fn is_token_rejected(status: &Status) -> bool {
    status.code() == Code::Unauthenticated || status.message().ends_with("auth store is old")
}

impl Interceptor for AuthToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        // Kvorum then raises its lease limit as needed.
        request.metadata_mut().insert("x-kvorum-migration", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

/// How to authenticate to one side. No other side ever gets these credentials.
pub(super) struct Login {
    pub(super) credentials: Credentials,
    /// Whether to withhold them from etcd, because they belong to a Kvorum cluster.
    pub(super) is_for_kvorum: bool,
    /// What to do if the side rejects them.
    pub(super) hint: &'static str,
}

/// The source or destination cluster of a migration.
pub(super) struct Side {
    /// Name used in messages.
    pub(super) name: &'static str,
    nodes: Vec<(String, Channel)>,
    /// Number of failovers so far, which selects the current node.
    current: AtomicUsize,
    login: Login,
    /// The address of the node at which the client has authenticated, and the result. A failover repeats that.
    auth_token: Mutex<Option<(String, AuthToken)>>,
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
        login: Login,
    ) -> Result<Self, Failure> {
        let node = |address: &String| Ok((address.clone(), channel(address, tls)?));
        let nodes = addresses.iter().map(node).collect::<Result<Vec<_>, Failure>>()?;
        let (current, auth_token, stamp) = Default::default();
        Ok(Self { name, nodes, current, login, auth_token, stamp })
    }

    /// Returns the credentials with which requests are sent.
    pub(super) fn credentials(&self) -> &Credentials {
        &self.login.credentials
    }

    /// Returns whether those credentials are withheld from etcd.
    pub(super) fn has_login_for_kvorum(&self) -> bool {
        self.login.is_for_kvorum
    }

    calls! {
        KvClient.range: RangeRequest, RangeResponse;
        LeaseClient.lease_leases: LeaseLeasesRequest, LeaseLeasesResponse;
        LeaseClient.lease_time_to_live: LeaseTimeToLiveRequest, LeaseTimeToLiveResponse;
        AuthClient.auth_status: AuthStatusRequest, AuthStatusResponse;
        AuthClient.authenticate: AuthenticateRequest, AuthenticateResponse;
        AuthClient.user_list: AuthUserListRequest, AuthUserListResponse;
        AuthClient.user_get: AuthUserGetRequest, AuthUserGetResponse;
        AuthClient.role_list: AuthRoleListRequest, AuthRoleListResponse;
        AuthClient.role_get: AuthRoleGetRequest, AuthRoleGetResponse;
    }

    writes! {
        KvClient.txn: TxnRequest, TxnResponse;
        LeaseClient.lease_grant: LeaseGrantRequest, LeaseGrantResponse;
        LeaseClient.lease_revoke: LeaseRevokeRequest, LeaseRevokeResponse;
        MaintenanceClient.alarm: AlarmRequest, AlarmResponse;
        AuthClient.user_add: AuthUserAddRequest, AuthUserAddResponse;
        AuthClient.user_change_password: AuthUserChangePasswordRequest, AuthUserChangePasswordResponse;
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
        Err(Status::aborted("a new stamp was rejected as stale; raise the cluster's --idempotency-ttl"))
    }

    /// Returns whether the cluster issues stamps, which only Kvorum does.
    pub(super) async fn issues_stamps(&self) -> Result<bool, Status> {
        Ok(self.stamp(STAMP_MAX_AGE).await?.is_some())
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
            let status = match self.attempt(ATTEMPT_TIMEOUT, &send).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };
            if !self.is_retryable(&status) || Instant::now() >= deadline {
                return Err(status);
            }
            self.fail_over(failovers).await;
        }
    }

    /// Sends a request to the current node once. `limit` includes the login.
    pub(super) async fn attempt<T, F>(
        &self,
        limit: Duration,
        send: impl FnOnce(AuthChannel) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let attempt = async {
            let channel = self.authenticated_channel().await?;
            send(channel).await
        };
        timeout(limit, Box::pin(attempt)).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Returns an authenticated channel to the current node.
    async fn authenticated_channel(&self) -> Result<AuthChannel, Status> {
        let (address, channel) = self.node().clone();
        let cached = self.auth_token().clone().filter(|(at, _)| *at == address);
        let auth_token = if let Some((_, auth_token)) = cached {
            auth_token
        } else {
            let auth_token = self.log_in(channel.clone()).await?;
            *self.auth_token() = Some((address, auth_token.clone()));
            auth_token
        };
        Ok(InterceptedService::new(channel, auth_token))
    }

    async fn log_in(&self, channel: Channel) -> Result<AuthToken, Status> {
        if self.login.is_for_kvorum && !is_kvorum(channel.clone()).await? {
            return Ok(AuthToken::default());
        }
        let (name, password) = match &self.login.credentials {
            Credentials::Anonymous => return Ok(AuthToken::default()),
            Credentials::Token(token) => return AuthToken::new(token),
            Credentials::User { name, password } => (name, password),
        };

        // If the file is being replaced, the last password may still be valid.
        let read_error = match password {
            Password::Fixed(_) => None,
            Password::File(file) => file.reload().err().map(|error| error.to_string()),
        };
        let request = pb::AuthenticateRequest { name: name.clone(), password: password.text() };
        match AuthClient::new(channel).authenticate(request).await {
            Ok(response) => AuthToken::new(&response.get_ref().token),
            // Authentication is disabled.
            Err(status) if status.code() == Code::FailedPrecondition => Ok(AuthToken::default()),
            // Retry until the file is back.
            Err(status) if is_auth_error(&status) => Err(read_error.map_or(status, Status::unavailable)),
            Err(status) => Err(status),
        }
    }

    fn auth_token(&self) -> MutexGuard<'_, Option<(String, AuthToken)>> {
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

    /// Discards the auth token if `status` says that it has expired, and a login can replace it. Returns whether it did.
    pub(super) fn discard_expired_token(&self, status: &Status) -> bool {
        let is_discarded =
            is_token_rejected(status) && matches!(self.login.credentials, Credentials::User { .. });
        if is_discarded {
            *self.auth_token() = None;
        }
        is_discarded
    }

    /// Returns whether a retry may succeed. Discards the auth token if it has expired.
    pub(super) fn is_retryable(&self, status: &Status) -> bool {
        let code = status.code();
        let message = status.message();
        if self.discard_expired_token(status) {
            return true;
        }
        if TlsFault::from_error(status).is_some_and(|fault| fault.is_permanent()) {
            return false;
        }
        // `Unknown` with a source is a transport error, not a status sent by the server.
        let is_transport_error = code == Code::Unknown && std::error::Error::source(status).is_some();
        is_transport_error
            || matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled)
            || (code == Code::ResourceExhausted && message == "etcdserver: too many requests")
    }

    /// Describes a request that has failed at the current node.
    pub(super) fn describe(&self, status: &Status) -> String {
        format!("{} at {}: {}", self.name, self.node().0, describe_status(status))
    }

    /// Converts the status of a failed request into a [`Failure`] with a hint.
    pub(super) fn failure(&self, status: &Status) -> Failure {
        let fault = TlsFault::from_error(status);
        let message = self.describe(status);
        if let Some(fault) = fault {
            let hint = if matches!(fault, TlsFault::CertificateRequired | TlsFault::CertificateRejected(_)) {
                "pass a client certificate for the old cluster with --from-cert and --from-key, and for the new one with --cert and --key"
            } else {
                fault.hint()
            };
            return Failure::new(Exit::Unavailable, MIGRATION, message).hint(hint);
        }
        if is_auth_error(status) {
            return Failure::failed(MIGRATION, message).hint(self.login.hint);
        }
        // A status with a source is a transport error: a different service may be listening on that port.
        if self.is_retryable(status) || std::error::Error::source(status).is_some() {
            let hint = "check the address: use the port of the etcd API, and https:// for TLS";
            return Failure::new(Exit::Unavailable, ErrorCode::Unavailable, message).hint(hint);
        }
        let failure = Failure::failed(MIGRATION, message);
        if let Some(hint) = self.limit_hint(status) {
            return failure.hint(hint);
        }
        let is_compacted = status.code() == Code::OutOfRange && status.message().ends_with("been compacted");
        if is_compacted { failure.hint(RESTART_HINT) } else { failure }
    }

    /// Names the option to increase, if `status` rejects a request for its size.
    pub(super) fn limit_hint(&self, status: &Status) -> Option<String> {
        // etcd checks the size itself, unless its gRPC library has rejected a much larger message first.
        // Other messages can quote a key.
        let limits = [
            ("etcdserver: request is too large", "--max-request-bytes"),
            ("grpc: received message larger than max", "--max-request-bytes"),
            ("etcdserver: too many operations", "--max-txn-ops"),
        ];
        // Kvorum's message for another limit names that itself.
        if status.message().contains("inflight_bytes") {
            return None;
        }
        let (_, option) = limits.into_iter().find(|(message, _)| status.message().starts_with(message))?;
        Some(format!("increase {option} on {}", self.name))
    }
}

/// Returns the server's message, or the cause of a transport error, for which Tonic's message is "transport error".
fn describe_status(status: &Status) -> String {
    match std::error::Error::source(status) {
        Some(cause) => describe_network_error(cause),
        None => status.message().to_owned(),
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
    use std::convert::Infallible;
    use std::sync::Arc;

    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    #[tokio::test]
    async fn concurrent_failures_fail_over_once() {
        let nodes = ["a:1", "b:1"].map(str::to_owned);
        let login = Login { credentials: Credentials::Anonymous, is_for_kvorum: false, hint: "" };
        let side = Side::new("the cluster", &nodes, None, login).unwrap();
        assert_eq!(side.node().0, "a:1");
        let failovers = side.failovers();
        tokio::join!(side.fail_over(failovers), side.fail_over(failovers));
        assert_eq!(side.node().0, "b:1");
        side.fail_over(side.failovers()).await;
        assert_eq!(side.node().0, "a:1");
    }

    #[tokio::test]
    async fn key_in_a_message_changes_neither_retries_nor_hints() {
        let login = Login { credentials: Credentials::Anonymous, is_for_kvorum: false, hint: "log in" };
        let side = Side::new("the cluster", &["a:1".to_owned()], None, login).unwrap();
        let outcome = |key: &str| {
            let status = Status::resource_exhausted(format!("etcdserver: the quota of {key:?} is 1 byte"));
            (side.is_retryable(&status), format!("{:?}", side.failure(&status)).replace(key, "KEY"))
        };
        for key in ["/too many requests", "/authentication failed", "/compacted", "/request is too large"] {
            assert_eq!(outcome(key), outcome("/plain"));
        }
        assert!(side.is_retryable(&Status::resource_exhausted("etcdserver: too many requests")));
    }

    #[tokio::test]
    async fn failure_of_a_large_request_names_the_limit() {
        let login = Login { credentials: Credentials::Anonymous, is_for_kvorum: false, hint: "" };
        let side = Side::new("the cluster", &["a:1".to_owned()], None, login).unwrap();
        for (status, option) in [
            (Status::invalid_argument("etcdserver: request is too large"), "--max-request-bytes"),
            (
                Status::resource_exhausted("grpc: received message larger than max (3000008 vs. 2097152)"),
                "--max-request-bytes",
            ),
            (Status::invalid_argument("etcdserver: too many operations in txn request"), "--max-txn-ops"),
        ] {
            let failure = format!("{:?}", side.failure(&status));
            assert!(failure.contains(&format!("increase {option} on the cluster")), "{failure}");
        }
    }

    /// Starts a server that implements no method. Returns its address, and the path and token of each request.
    fn recording_server(is_kvorum: bool) -> (String, Arc<Mutex<Vec<String>>>) {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let (addr, seen) = (incoming.local_addr().unwrap().to_string(), Arc::<Mutex<Vec<_>>>::default());
        let record = Arc::clone(&seen);
        let service = tower::service_fn(move |request: http::Request<tonic::body::Body>| {
            record.lock().unwrap().push(format!(
                "{} {:?}",
                request.uri().path(),
                request.headers().get("token")
            ));
            let mut response = Status::unimplemented("").into_http::<tonic::body::Body>();
            if is_kvorum {
                response.headers_mut().insert(PortInfo::HEADER, "etcd".parse().unwrap());
            }
            async { Ok::<_, Infallible>(response) }
        });
        tokio::spawn(Server::builder().serve_with_incoming(service, incoming));
        (addr, seen)
    }

    #[tokio::test]
    async fn credentials_for_kvorum_are_not_sent_to_another_server() {
        let user = Credentials::User { name: "root".to_owned(), password: Password::Fixed("p".to_owned()) };
        for (credentials, sent) in
            [(Credentials::Token("secret".to_owned()), "secret"), (user, "Authenticate")]
        {
            let (kvorum, other) = (recording_server(true), recording_server(false));
            let login = Login { credentials, is_for_kvorum: true, hint: "" };
            let side = Side::new("a side", &[kvorum.0, other.0], None, login).unwrap();
            for (seen, is_sent) in [(kvorum.1, true), (other.1, false)] {
                side.alarms(Duration::ZERO).await.unwrap_err();
                side.fail_over(side.failovers()).await;
                let seen = seen.lock().unwrap().join(", ");
                assert!(!seen.is_empty() && seen.contains(sent) == is_sent, "{seen}");
            }
        }
    }
}
