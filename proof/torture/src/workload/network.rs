//! The way to nodes over the network: HTTP, gRPC, and the seed's calls.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use kvorum_etcd_proto::v3lockpb::{LockRequest, UnlockRequest};
use kvorum_etcd_proto::{authpb, etcdserverpb as pb};
use kvorum_rig::http::{self, Link, Question, Trouble};
use kvorum_rig::rng::Dice;
use pb::auth_client::AuthClient;
use pb::lease_client::LeaseClient;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::grpc_client::{Calls, Form};
use super::http_client::{self, Freshness, Route};
use super::permissions::{Change, Changed, Host};
use super::session::{Session, Shared};
use super::transport::{Granted, Renewal, Wire};
use super::users::{Badge, User};
use super::watch::{self, Wish};
use super::{Endpoint, grpc_client, outcome};
use crate::history::{Call, Outcome, Way};

/// See [`Network::repeats`].
const REPEATS: usize = 10;
/// In how many of a hundred calls a user without a token logs in.
const LOGINS: usize = 20;
/// Times that a write under an idempotency key is made at most.
const ATTEMPTS: usize = 3;

/// The connections of a client.
pub(super) struct Network {
    shared: Arc<Shared>,
    /// By the address to which they lead.
    links: BTreeMap<String, Link>,
    channels: BTreeMap<String, Channel>,
    user: Option<User>,
    /// Of its last login.
    token: Option<String>,
    /// In how many of a hundred writes over HTTP an unknown outcome is asked for again.
    repeats: usize,
}

impl Network {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self::of(shared, User::Worker)
    }

    /// A client like most, with connections of its own.
    pub(super) fn session(shared: &Arc<Shared>, dice: Dice) -> Session<Self> {
        Session::new(Arc::clone(shared), dice, Self::new(Arc::clone(shared)))
    }

    /// The way of another user, if nodes require a login.
    pub(super) fn of(shared: Arc<Shared>, user: User) -> Self {
        let user = shared.user(user);
        let (links, channels) = (BTreeMap::new(), BTreeMap::new());
        Self { shared, links, channels, user, token: None, repeats: REPEATS }
    }

    #[cfg(test)]
    pub(super) fn repeating(mut self, repeats: usize) -> Self {
        self.repeats = repeats;
        self
    }

    /// Makes a call over HTTP. Some writes go under an idempotency key to one node after another, until the
    /// outcome is known or they were tried often enough. All attempts are one call, which is promised to be
    /// carried out once at most.
    async fn over_http(&mut self, endpoint: &Endpoint, call: &Call, dice: &mut Dice) -> Outcome {
        let freshness = if dice.chance(25) { Freshness::Leased } else { Freshness::Confirmed };
        let plain = dice.chance(65);
        let (route, mut question) = http_client::question(call, plain, freshness);
        let is_repeated = !call.only_reads() && dice.chance(self.repeats);
        if is_repeated {
            let token = format!("{:016x}-{}", dice.next(), self.shared.new_value());
            question = question.with("idempotency-key", token);
        }
        let mut outcome = self.attempt(endpoint, call, route, &question).await;
        for _ in 1..ATTEMPTS {
            if !is_repeated || !outcome.is_unknown() {
                break;
            }
            self.shared.rest(dice).await;
            let Some(endpoint) = self.shared.any_endpoint(dice) else { break };
            let told = self.attempt(&endpoint, call, route, &question).await;
            // That this attempt did nothing says nothing of the ones before it.
            if !matches!(told, Outcome::Failed { .. }) {
                outcome = told;
            }
        }
        outcome
    }

    async fn attempt(&mut self, to: &Endpoint, call: &Call, route: Route, question: &Question) -> Outcome {
        match self.ask(to, question.clone()).await {
            Ok(answer) => http_client::outcome(call, route, &answer),
            Err(trouble) => outcome::trouble(&trouble),
        }
    }

    async fn over_grpc(&mut self, endpoint: &Endpoint, call: &Call, dice: &mut Dice) -> Outcome {
        let form = Form::draw(dice);
        match self.channel(endpoint) {
            Ok(channel) => grpc_client::call(channel, call, form, self.shared.limit).await,
            Err(error) => outcome::trouble(&Trouble::NotSent(error.to_string())),
        }
    }

    /// Logs in now and then, so that tokens are proved as well as passwords.
    async fn log_in(&mut self, endpoint: &Endpoint, dice: &mut Dice) {
        let Some(user) = self.user.filter(|_| self.token.is_none() && dice.chance(LOGINS)) else { return };
        let Ok(channel) = self.channel(endpoint) else { return };
        let (name, password) = (user.name().to_owned(), user.name().to_owned());
        let mut auth = AuthClient::new(channel);
        let asked = auth.authenticate(pb::AuthenticateRequest { name, password });
        if let Ok(Ok(answer)) = timeout(self.shared.limit, asked).await {
            self.token = Some(answer.into_inner().token);
        }
    }

    /// A token that has ended is forgotten.
    fn notice(&mut self, outcome: &Outcome) {
        if let Outcome::Failed { reason } = outcome
            && (reason.ends_with("invalid_token") || reason.ends_with("invalid auth token"))
        {
            self.token = None;
        }
    }

    /// The header that says who asks.
    fn authorization(&self) -> Option<String> {
        let token = self.token.as_ref().map(|token| format!("Bearer {token}"));
        token.or_else(|| self.user.map(User::authorization))
    }

    async fn ask(&mut self, endpoint: &Endpoint, question: Question) -> Result<http::Answer, Trouble> {
        let question = question.by(self.authorization());
        let link = self
            .links
            .entry(endpoint.http.clone())
            .or_insert_with_key(|addr| Link::new(addr, &self.shared.dialer));
        link.send(question, self.shared.limit).await
    }

    fn channel(&mut self, endpoint: &Endpoint) -> Result<Calls, tonic::transport::Error> {
        let channel = match self.channels.entry(endpoint.grpc.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(grpc_client::channel(&endpoint.grpc, &self.shared.dialer)?),
        };
        Ok(InterceptedService::new(channel.clone(), Badge::of(self.authorization().as_deref())))
    }
}

fn seconds(number: i64) -> Option<Duration> {
    u64::try_from(number).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
}

impl Wire for Network {
    fn choose_way(&mut self, call: &Call, dice: &mut Dice) -> Way {
        match call {
            Call::Txn { .. } if self.shared.external.is_none() && dice.chance(50) => Way::Http,
            Call::Txn { .. } => Way::Grpc,
            Call::SeedWrite { .. } | Call::SeedRead { .. } => Way::Seed,
        }
    }

    async fn call(&mut self, way: Way, endpoint: &Endpoint, call: &Call, dice: &mut Dice) -> Outcome {
        self.log_in(endpoint, dice).await;
        let outcome = match way {
            Way::Http | Way::Seed => self.over_http(endpoint, call, dice).await,
            Way::Grpc => self.over_grpc(endpoint, call, dice).await,
        };
        self.notice(&outcome);
        outcome
    }

    async fn grant(&mut self, endpoint: &Endpoint, ttl: i64, dice: &mut Dice) -> Option<Granted> {
        if dice.chance(50) {
            let body = json!({ "ttl": ttl }).to_string();
            let question = Question::new(Method::POST, "/v1/leases").with_body(body);
            let answer = self.ask(endpoint, question).await.ok().filter(|answer| answer.status == 201)?;
            let body = answer.json();
            let number = |name| body.get(name).and_then(Value::as_i64);
            return Some(Granted { id: number("id")?, ttl: seconds(number("ttl")?)? });
        }
        let mut lease = LeaseClient::new(self.channel(endpoint).ok()?);
        let granted = lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl });
        let granted = timeout(self.shared.limit, granted).await.ok()?.ok()?.into_inner();
        Some(Granted { id: granted.id, ttl: seconds(granted.ttl)? })
    }

    async fn keep_alive(&mut self, endpoint: &Endpoint, id: i64, dice: &mut Dice) -> Renewal {
        if dice.chance(50) {
            let question = Question::new(Method::POST, format!("/v1/leases/{id}/keep-alive"));
            let Ok(answer) = self.ask(endpoint, question).await else { return Renewal::Unknown };
            return match answer.status {
                200 => {
                    let ttl = answer.json().get("ttl").and_then(Value::as_i64).and_then(seconds);
                    ttl.map_or(Renewal::Unknown, Renewal::Renewed)
                }
                404 if answer.code().as_deref() == Some("lease_not_found") => Renewal::Gone,
                _ => Renewal::Unknown,
            };
        }
        let Ok(channel) = self.channel(endpoint) else { return Renewal::Unknown };
        let mut lease = LeaseClient::new(channel);
        let asked = async {
            let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
            lease.lease_keep_alive(requests).await?.into_inner().message().await
        };
        let answered: Result<Result<_, Status>, _> = timeout(self.shared.limit, asked).await;
        match answered {
            Ok(Ok(Some(answer))) if answer.id == id => {
                seconds(answer.ttl).map_or(Renewal::Gone, Renewal::Renewed)
            }
            _ => Renewal::Unknown,
        }
    }

    async fn revoke(&mut self, endpoint: &Endpoint, id: i64, dice: &mut Dice) {
        if dice.chance(50) {
            let question = Question::new(Method::DELETE, format!("/v1/leases/{id}"));
            let _ = self.ask(endpoint, question).await;
        } else if let Ok(channel) = self.channel(endpoint) {
            let mut lease = LeaseClient::new(channel);
            let revoked = lease.lease_revoke(pb::LeaseRevokeRequest { id });
            let _ = timeout(self.shared.limit, revoked).await;
        }
    }

    async fn acquire(&mut self, endpoint: &Endpoint, name: &str, lease: i64) -> Option<String> {
        let mut locks = LockClient::new(self.channel(endpoint).ok()?);
        let asked = locks.lock(LockRequest { name: name.to_owned().into(), lease });
        let answer = timeout(self.shared.limit, asked).await.ok()?.ok()?.into_inner();
        String::from_utf8(answer.key.to_vec()).ok()
    }

    async fn watch(
        &mut self,
        endpoint: &Endpoint,
        prefix: &str,
        time: Duration,
        dice: &mut Dice,
        tell: &mut (dyn FnMut(String) + Send),
    ) {
        let way = if dice.chance(50) { Way::Http } else { Way::Grpc };
        let (prefix, dialer) = (prefix.to_owned(), self.shared.dialer.clone());
        let wish = Wish { prefix, user: self.user, dialer, ..Wish::default() };
        watch::glance(way, endpoint, &wish, (time, self.shared.limit), tell).await;
    }

    async fn release(&mut self, endpoint: &Endpoint, key: &str) {
        if let Ok(channel) = self.channel(endpoint) {
            let mut locks = LockClient::new(channel);
            let released = locks.unlock(UnlockRequest { key: key.to_owned().into() });
            let _ = timeout(self.shared.limit, released).await;
        }
    }
}

impl Host for Network {
    async fn change(&mut self, endpoint: &Endpoint, change: &Change, _dice: &mut Dice) -> Changed {
        let Ok(channel) = self.channel(endpoint) else { return Changed::No };
        match timeout(self.shared.limit, ask_for(AuthClient::new(channel), change.clone())).await {
            Ok(Ok(())) => Changed::Yes,
            // An attempt before this one was carried out.
            Ok(Err(status)) if SO_ALREADY.contains(&status.message()) => Changed::Yes,
            Ok(Err(status)) => {
                let outcome = outcome::status(&CHANGE, &status);
                self.notice(&outcome);
                if matches!(outcome, Outcome::Failed { .. }) { Changed::No } else { Changed::Unknown }
            }
            Err(_) => Changed::Unknown,
        }
    }
}

/// Stands for a change of the rules where it is judged what became of a call: it is a write.
const CHANGE: Call = Call::SeedWrite { key: String::new(), value: None };

/// Refusals of a change that has been made.
const SO_ALREADY: [&str; 4] = [
    "etcdserver: role name already exists",
    "etcdserver: role name not found",
    "etcdserver: role is not granted to the user",
    "etcdserver: permission is not granted to the role",
];

async fn ask_for(mut auth: AuthClient<Calls>, change: Change) -> Result<(), Status> {
    let user = || User::Guest.name().to_owned();
    match change {
        Change::AddRole(name) => auth.role_add(pb::AuthRoleAddRequest { name }).await.map(drop),
        Change::DeleteRole(role) => auth.role_delete(pb::AuthRoleDeleteRequest { role }).await.map(drop),
        Change::GrantKeys(name, prefix) => {
            let (key, range_end) = grpc_client::range_of(&prefix);
            let perm_type = authpb::permission::Type::Readwrite.into();
            let perm = Some(authpb::Permission { perm_type, key, range_end });
            auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm }).await.map(drop)
        }
        Change::RevokeKeys(role, prefix) => {
            let (key, range_end) = grpc_client::range_of(&prefix);
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
            auth.role_revoke_permission(request).await.map(drop)
        }
        Change::GrantRole(role) => {
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: user(), role }).await.map(drop)
        }
        Change::RevokeRole(role) => {
            auth.user_revoke_role(pb::AuthUserRevokeRoleRequest { name: user(), role }).await.map(drop)
        }
    }
}
