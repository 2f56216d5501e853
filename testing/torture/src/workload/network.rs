//! Client transport over the network: HTTP, gRPC and the base API.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use kvorum_etcd_proto::v3lockpb::{LockRequest, UnlockRequest};
use kvorum_etcd_proto::{authpb, etcdserverpb as pb};
use kvorum_harness::http::{self, HttpConnection, HttpRequest, SendError};
use kvorum_harness::rng::SeededRng;
use pb::auth_client::AuthClient;
use tokio::time::timeout;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::grpc_client::{AuthChannel, Encoding};
use super::http_client::{self, Route};
use super::permissions::{AdminTransport, AuthChangeOutcome, RbacChange};
use super::session::{Session, Shared};
use super::transport::{BriefWatch, ClientTransport};
use super::users::{AuthInterceptor, User};
use super::watch::{self, WatchSpec};
use super::{Endpoint, grpc_client, outcome};
use crate::history::{ClientApi, ClientRequest, Outcome, Rpc, WatchLogEntry};

/// Default of [`Network::retry_percent`].
const RETRY_PERCENT: usize = 10;
/// Probability, in percent, that a user without a token logs in before a request.
const LOGIN_PERCENT: usize = 20;
/// Maximum attempts for a write with an idempotency key.
const MAX_ATTEMPTS: usize = 3;

/// One client's connections.
pub(super) struct Network {
    shared: Arc<Shared>,
    /// HTTP connections by address.
    links: BTreeMap<String, HttpConnection>,
    channels: BTreeMap<String, Channel>,
    user: Option<User>,
    /// Auth token from the last login.
    token: Option<String>,
    /// Percentage of HTTP writes that get an idempotency key and are retried on an unknown outcome.
    retry_percent: usize,
}

impl Network {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self::for_user(shared, User::Worker)
    }

    /// Creates a session for the default user, with its own connections.
    pub(super) fn session(shared: &Arc<Shared>, rng: SeededRng) -> Session<Self> {
        Session::new(Arc::clone(shared), rng, Self::new(Arc::clone(shared)))
    }

    /// Creates a transport that acts as `user`, if authentication is enabled.
    pub(super) fn for_user(shared: Arc<Shared>, user: User) -> Self {
        let user = shared.user(user);
        let (links, channels) = (BTreeMap::new(), BTreeMap::new());
        Self { shared, links, channels, user, token: None, retry_percent: RETRY_PERCENT }
    }

    #[cfg(test)]
    pub(super) fn with_retry_percent(mut self, retry_percent: usize) -> Self {
        self.retry_percent = retry_percent;
        self
    }

    /// Sends a request over HTTP. Some writes carry an idempotency key and are retried on random nodes until
    /// the outcome is known or the attempts run out. All attempts count as one operation, which the server
    /// guarantees to execute at most once.
    async fn over_http(
        &mut self,
        endpoint: &Endpoint,
        request: &ClientRequest,
        rng: &mut SeededRng,
    ) -> Outcome {
        let plain = rng.chance(65);
        let (route, mut http) = http_client::request(request, plain);
        let is_retried = !request.is_read_only() && route != Route::Lease && rng.chance(self.retry_percent);
        if is_retried {
            let idempotency_key = format!("{:016x}-{}", rng.next(), self.shared.new_value());
            http = http.with_header("idempotency-key", idempotency_key);
        }
        let mut outcome = self.attempt(endpoint, request, route, &http).await;
        for _ in 1..MAX_ATTEMPTS {
            if !is_retried || !outcome.is_unknown() {
                break;
            }
            self.shared.back_off(rng).await;
            let Some(endpoint) = self.shared.random_endpoint(rng) else { break };
            let retried = self.attempt(&endpoint, request, route, &http).await;
            // A failed retry says nothing about the outcome of earlier attempts.
            if !matches!(retried, Outcome::Failed { .. }) {
                outcome = retried;
            }
        }
        outcome
    }

    async fn attempt(
        &mut self,
        to: &Endpoint,
        request: &ClientRequest,
        route: Route,
        http: &HttpRequest,
    ) -> Outcome {
        match self.send_http(to, http.clone()).await {
            Ok(response) => http_client::outcome(request, route, &response),
            Err(error) => outcome::classify_transport_error(&error),
        }
    }

    async fn over_grpc(
        &mut self,
        endpoint: &Endpoint,
        request: &ClientRequest,
        rng: &mut SeededRng,
    ) -> Outcome {
        let form = Encoding::random(rng);
        match self.channel(endpoint) {
            Ok(channel) => grpc_client::call(channel, request, form, self.shared.request_timeout).await,
            Err(error) => outcome::classify_transport_error(&SendError::NotSent(error.to_string())),
        }
    }

    /// Occasionally logs in, so that tokens are tested as well as passwords.
    async fn log_in(&mut self, endpoint: &Endpoint, rng: &mut SeededRng) {
        let Some(user) = self.user.filter(|_| self.token.is_none() && rng.chance(LOGIN_PERCENT)) else {
            return;
        };
        let Ok(channel) = self.channel(endpoint) else { return };
        let (name, password) = (user.name().to_owned(), user.name().to_owned());
        let mut auth = AuthClient::new(channel);
        let rpc = auth.authenticate(pb::AuthenticateRequest { name, password });
        if let Ok(Ok(response)) = timeout(self.shared.request_timeout, rpc).await {
            self.token = Some(response.into_inner().token);
        }
    }

    /// Discards the token if the outcome shows that it is no longer valid.
    fn drop_invalid_token(&mut self, outcome: &Outcome) {
        if let Outcome::Failed { reason } = outcome
            && (reason.ends_with("invalid_token") || reason.ends_with("invalid auth token"))
        {
            self.token = None;
        }
    }

    /// Returns the value of the `Authorization` header.
    fn authorization(&self) -> Option<String> {
        let token = self.token.as_ref().map(|token| format!("Bearer {token}"));
        token.or_else(|| self.user.map(User::authorization))
    }

    pub(super) async fn send_http(
        &mut self,
        endpoint: &Endpoint,
        request: HttpRequest,
    ) -> Result<http::HttpResponse, SendError> {
        let request = request.with_authorization(self.authorization());
        let link = self
            .links
            .entry(endpoint.http.clone())
            .or_insert_with_key(|addr| HttpConnection::new(addr, &self.shared.dialer));
        link.send(request, self.shared.request_timeout).await
    }

    fn channel(&mut self, endpoint: &Endpoint) -> Result<AuthChannel, tonic::transport::Error> {
        let channel = match self.channels.entry(endpoint.grpc.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(grpc_client::channel(&endpoint.grpc, &self.shared.dialer)?),
        };
        Ok(InterceptedService::new(channel.clone(), AuthInterceptor::new(self.authorization().as_deref())))
    }
}

impl ClientTransport for Network {
    fn choose_api(&mut self, request: &ClientRequest, rng: &mut SeededRng) -> ClientApi {
        match request {
            ClientRequest::Txn { .. }
            | ClientRequest::Rpc(Rpc::Grant(_) | Rpc::Renew(_) | Rpc::Revoke(_))
                if self.shared.external.is_none() && rng.chance(50) =>
            {
                ClientApi::Http
            }
            ClientRequest::Txn { .. } | ClientRequest::Rpc(_) => ClientApi::Grpc,
            ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } => ClientApi::Base,
        }
    }

    async fn call(
        &mut self,
        api: ClientApi,
        endpoint: &Endpoint,
        request: &ClientRequest,
        rng: &mut SeededRng,
    ) -> Outcome {
        self.log_in(endpoint, rng).await;
        let outcome = match api {
            ClientApi::Http | ClientApi::Base => self.over_http(endpoint, request, rng).await,
            ClientApi::Grpc => self.over_grpc(endpoint, request, rng).await,
        };
        self.drop_invalid_token(&outcome);
        outcome
    }

    async fn acquire(&mut self, endpoint: &Endpoint, name: &str, lease: i64) -> Option<String> {
        let mut locks = LockClient::new(self.channel(endpoint).ok()?);
        let rpc = locks.lock(LockRequest { name: name.to_owned().into(), lease });
        let response = timeout(self.shared.request_timeout, rpc).await.ok()?.ok()?.into_inner();
        String::from_utf8(response.key.to_vec()).ok()
    }

    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        watch: BriefWatch<'_>,
        rng: &mut SeededRng,
    ) -> Vec<WatchLogEntry> {
        let BriefWatch { prefix, from_revision, time, .. } = watch;
        let api = if from_revision == 0 && rng.chance(50) { ClientApi::Http } else { ClientApi::Grpc };
        let (prefix, dialer) = (prefix.to_owned(), self.shared.dialer.clone());
        let spec = WatchSpec { prefix, from_revision, user: self.user, dialer, ..WatchSpec::default() };
        watch::watch_briefly(api, endpoint, &spec, time, &self.shared).await
    }

    async fn release(&mut self, endpoint: &Endpoint, key: &str) {
        if let Ok(channel) = self.channel(endpoint) {
            let mut locks = LockClient::new(channel);
            let released = locks.unlock(UnlockRequest { key: key.to_owned().into() });
            let _ = timeout(self.shared.request_timeout, released).await;
        }
    }
}

impl AdminTransport for Network {
    async fn change(
        &mut self,
        endpoint: &Endpoint,
        change: &RbacChange,
        _rng: &mut SeededRng,
    ) -> AuthChangeOutcome {
        let Ok(channel) = self.channel(endpoint) else { return AuthChangeOutcome::NotApplied };
        match timeout(self.shared.request_timeout, send_change(AuthClient::new(channel), change.clone()))
            .await
        {
            Ok(Ok(())) => AuthChangeOutcome::Applied,
            // An earlier attempt was executed.
            Ok(Err(status)) if ALREADY_APPLIED_ERRORS.contains(&status.message()) => {
                AuthChangeOutcome::Applied
            }
            Ok(Err(status)) => {
                let outcome = outcome::status(&RBAC_CHANGE, &status);
                self.drop_invalid_token(&outcome);
                if matches!(outcome, Outcome::Failed { .. }) {
                    AuthChangeOutcome::NotApplied
                } else {
                    AuthChangeOutcome::Unknown
                }
            }
            Err(_) => AuthChangeOutcome::Unknown,
        }
    }
}

/// Stand-in request for classifying the outcome of an RBAC change, which is a write.
const RBAC_CHANGE: ClientRequest = ClientRequest::BaseWrite { key: String::new(), value: None };

/// Errors which mean that the change has already been made.
const ALREADY_APPLIED_ERRORS: [&str; 4] = [
    "etcdserver: role name already exists",
    "etcdserver: role name not found",
    "etcdserver: role is not granted to the user",
    "etcdserver: permission is not granted to the role",
];

async fn send_change(mut auth: AuthClient<AuthChannel>, change: RbacChange) -> Result<(), Status> {
    let user = || User::Guest.name().to_owned();
    match change {
        RbacChange::AddRole(name) => auth.role_add(pb::AuthRoleAddRequest { name }).await.map(drop),
        RbacChange::DeleteRole(role) => auth.role_delete(pb::AuthRoleDeleteRequest { role }).await.map(drop),
        RbacChange::GrantKeys(name, prefix) => {
            let (key, range_end) = grpc_client::prefix_range(&prefix);
            let perm_type = authpb::permission::Type::Readwrite.into();
            let perm = Some(authpb::Permission { perm_type, key, range_end });
            auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm }).await.map(drop)
        }
        RbacChange::RevokeKeys(role, prefix) => {
            let (key, range_end) = grpc_client::prefix_range(&prefix);
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            auth.role_revoke_permission(request).await.map(drop)
        }
        RbacChange::GrantRole(role) => {
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: user(), role }).await.map(drop)
        }
        RbacChange::RevokeRole(role) => {
            auth.user_revoke_role(pb::AuthUserRevokeRoleRequest { name: user(), role }).await.map(drop)
        }
    }
}
