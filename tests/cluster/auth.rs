//! Authorization tests for every endpoint of every API, driven by tables that list each endpoint and by a
//! naive model of key range permissions.
//!
//! An endpoint missing from the tables fails the tests, so a new one cannot be forgotten.

mod all_apis;
mod certificates;
mod ended_tokens;
mod etcd_errors;
mod floods;
mod leases;
mod logins;
mod logout;
mod members;
mod old_password;
mod other_hosts;
mod ranges;
mod restored;
mod rotation;
mod routes;
mod tokens;
mod top;
mod unauthenticated;
mod undo_plan;
mod watch;

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use kvorum_etcd_proto::METHODS;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use serde_json::{Value, json};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use super::support::WAIT_TIMEOUT;
use super::support::cluster::{Builder, TestCluster};
use super::support::http::{Http, SendError, TestResponse};

const SECRET: &str = "the-secret-of-the-cluster";

/// How long a stream must stay silent to count as open.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The alarm states in which every check is repeated, starting with no alarm.
const ALARMS: [&str; 3] = ["NONE", "NOSPACE", "CORRUPT"];

/// An HTTP request: method, path and body.
type HttpCall = (&'static str, String, String);

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

/// The test users, identified by their auth tokens.
#[derive(Clone)]
struct Callers {
    /// Sends no credentials, unlike the cluster's own client, which sends the cluster secret.
    http: Http,
    /// Tokens of a user without permissions, one with read-write access to the prefix `b/`, one with
    /// read-write access to all keys, and `root`.
    unprivileged: String,
    bob: String,
    all_keys: String,
    root: String,
}

impl Callers {
    /// Logs in all users.
    async fn log_in_all(cluster: &TestCluster) -> Self {
        Self {
            http: Http::new().with_timeout(STREAM_IDLE_TIMEOUT),
            unprivileged: log_in(cluster, "nobody").await,
            bob: log_in(cluster, "bob").await,
            all_keys: log_in(cluster, "keeper").await,
            root: log_in(cluster, "root").await,
        }
    }

    /// Returns a copy with a long timeout, for requests that must complete even on a busy machine.
    fn with_long_timeout(&self) -> Self {
        Self { http: self.http.with_timeout(WAIT_TIMEOUT), ..self.clone() }
    }

    /// Sends a request to etcd's JSON gateway with the given token.
    async fn etcd(
        &self,
        cluster: &TestCluster,
        token: Option<&str>,
        path: &str,
        body: &Value,
    ) -> Result<TestResponse, SendError> {
        let headers: Vec<_> = token.map(|token| ("authorization", token)).into_iter().collect();
        self.http.send("POST", cluster.addr(1), path, &headers, body.to_string()).await
    }

    /// Sends a request to any HTTP API with the given token, and classifies the response.
    async fn auth_outcome(
        &self,
        cluster: &TestCluster,
        token: Option<&str>,
        (method, path, body): &HttpCall,
    ) -> AuthOutcome {
        let bearer = token.map(|token| format!("Bearer {token}"));
        let headers: Vec<_> = bearer.iter().map(|bearer| ("authorization", bearer.as_str())).collect();
        let response = self.http.call(method, cluster.addr(1), path, &headers, body.clone()).await;
        match response.code().as_str() {
            "unauthenticated" => AuthOutcome::Anonymous,
            "invalid_token" => AuthOutcome::BadToken,
            "permission_denied" => AuthOutcome::Denied,
            _ => classify_text(&response.text()),
        }
    }
}

async fn log_in(cluster: &TestCluster, name: &str) -> String {
    let login = json!({"name": name, "password": name});
    let response = cluster.http.post(cluster.addr(1), "/v3/auth/authenticate", &login).await.ok();
    response.json()["token"].as_str().unwrap().to_owned()
}

/// Grants lease 7 and attaches a key that the restricted users cannot access.
async fn grant_lease_with_key(cluster: &TestCluster) {
    cluster.http.post(cluster.addr(1), "/v3/lease/grant", &json!({"ID": "7", "TTL": "600"})).await.ok();
    let attached = json!({"key": base64("secret"), "lease": "7"});
    cluster.http.post(cluster.addr(1), "/v3/kv/put", &attached).await.ok();
}

/// Raises (`ACTIVATE`) or disarms (`DEACTIVATE`) an alarm for a nonexistent member.
async fn set_alarm(cluster: &TestCluster, action: &str, alarm: &str) {
    let body = json!({"action": action, "alarm": alarm, "memberID": "9"});
    cluster.http.post(cluster.addr(1), "/v3/maintenance/alarm", &body).await.ok();
}

/// Creates the test users and enables authentication.
async fn enable_auth(cluster: &TestCluster) -> Callers {
    let keys = |start: &str, end: &str| json!({"key": base64(start), "range_end": base64(end), "permType": "READWRITE"});
    for (path, body) in [
        ("user/add", json!({"name": "root", "password": "root"})),
        ("user/grant", json!({"user": "root", "role": "root"})),
        ("user/add", json!({"name": "nobody", "password": "nobody"})),
        ("user/add", json!({"name": "bob", "password": "bob"})),
        ("role/add", json!({"name": "r"})),
        ("role/grant", json!({"name": "r", "perm": keys("b/", "b0")})),
        ("user/grant", json!({"user": "bob", "role": "r"})),
        ("user/add", json!({"name": "keeper", "password": "keeper"})),
        ("role/add", json!({"name": "all"})),
        ("role/grant", json!({"name": "all", "perm": keys("\0", "\0")})),
        ("user/grant", json!({"user": "keeper", "role": "all"})),
        ("enable", json!({})),
    ] {
        cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), &body).await.ok();
    }
    Callers::log_in_all(cluster).await
}

/// Starts three nodes with the test users, and waits for the feature level of logouts and password rotations.
async fn upgraded_auth_cluster() -> TestCluster {
    let cluster = fast_auth_cluster().bootstrap(3).await;
    tokens::await_stored_tokens(&cluster).await;
    enable_auth(&cluster).await;
    cluster
}

fn fast_auth_cluster() -> Builder {
    Builder::new().secret(SECRET).options(|options| {
        options.grpc_addr = Some("127.0.0.1:0".to_owned());
    })
}

/// The authorization outcome of a request, derived from the error code or etcd's error text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthOutcome {
    /// Executed, or rejected for an unrelated reason.
    Allowed,
    /// Rejected for lack of credentials.
    Anonymous,
    /// Rejected for an invalid token.
    BadToken,
    Denied,
    /// The response had an empty body.
    EmptyBody,
}

/// Classifies a response of etcd's JSON gateway.
fn classify_response(response: Result<TestResponse, SendError>) -> AuthOutcome {
    match response {
        Ok(response) if response.body.is_empty() => AuthOutcome::EmptyBody,
        Ok(response) => classify_text(&response.text()),
        // A stream that stays open has accepted the client.
        Err(_) => AuthOutcome::Allowed,
    }
}

fn classify_text(text: &str) -> AuthOutcome {
    let known = [
        ("etcdserver: user name is empty", AuthOutcome::Anonymous),
        ("etcdserver: invalid auth token", AuthOutcome::BadToken),
        ("etcdserver: permission denied", AuthOutcome::Denied),
    ];
    known
        .into_iter()
        .find(|(message, _)| text.contains(message))
        .map_or(AuthOutcome::Allowed, |(_, outcome)| outcome)
}

/// Expected outcomes without a token, and for a user without permissions. Every RPC except `Authenticate`
/// rejects an invalid token, and none rejects `root`.
const RPCS: [(&str, AuthOutcome, AuthOutcome); 49] = {
    use AuthOutcome::{Allowed, Anonymous, Denied, EmptyBody};
    [
        ("/etcdserverpb.KV/Range", Anonymous, Denied),
        ("/etcdserverpb.KV/RangeStream", Anonymous, Denied),
        ("/etcdserverpb.KV/Put", Anonymous, Denied),
        ("/etcdserverpb.KV/DeleteRange", Anonymous, Denied),
        ("/etcdserverpb.KV/Txn", Allowed, Allowed),
        ("/etcdserverpb.KV/Compact", Anonymous, Denied),
        ("/etcdserverpb.Watch/Watch", Anonymous, Denied),
        ("/etcdserverpb.Lease/LeaseGrant", Anonymous, Allowed),
        ("/etcdserverpb.Lease/LeaseRevoke", Anonymous, Denied),
        ("/etcdserverpb.Lease/LeaseKeepAlive", Anonymous, Denied),
        ("/etcdserverpb.Lease/LeaseTimeToLive", Anonymous, Denied),
        ("/etcdserverpb.Lease/LeaseLeases", Anonymous, Denied),
        ("/etcdserverpb.Cluster/MemberAdd", Anonymous, Denied),
        ("/etcdserverpb.Cluster/MemberRemove", Anonymous, Denied),
        ("/etcdserverpb.Cluster/MemberUpdate", Anonymous, Denied),
        ("/etcdserverpb.Cluster/MemberList", Anonymous, Allowed),
        ("/etcdserverpb.Cluster/MemberPromote", Anonymous, Denied),
        ("/etcdserverpb.Maintenance/Alarm", Anonymous, Allowed),
        ("/etcdserverpb.Maintenance/Status", Anonymous, Allowed),
        ("/etcdserverpb.Maintenance/Defragment", Anonymous, Denied),
        ("/etcdserverpb.Maintenance/Hash", Anonymous, Denied),
        ("/etcdserverpb.Maintenance/HashKV", Anonymous, Denied),
        ("/etcdserverpb.Maintenance/Snapshot", Anonymous, Denied),
        ("/etcdserverpb.Maintenance/MoveLeader", Anonymous, Denied),
        ("/etcdserverpb.Maintenance/Downgrade", Anonymous, Denied),
        ("/etcdserverpb.Auth/AuthEnable", Anonymous, Denied),
        ("/etcdserverpb.Auth/AuthDisable", Anonymous, Denied),
        ("/etcdserverpb.Auth/AuthStatus", Allowed, Allowed),
        ("/etcdserverpb.Auth/Authenticate", Allowed, Allowed),
        ("/etcdserverpb.Auth/UserAdd", Anonymous, Denied),
        ("/etcdserverpb.Auth/UserGet", Anonymous, Denied),
        ("/etcdserverpb.Auth/UserList", Anonymous, Denied),
        ("/etcdserverpb.Auth/UserDelete", Anonymous, Denied),
        ("/etcdserverpb.Auth/UserChangePassword", Anonymous, Denied),
        ("/etcdserverpb.Auth/UserGrantRole", Anonymous, Denied),
        ("/etcdserverpb.Auth/UserRevokeRole", Anonymous, Denied),
        ("/etcdserverpb.Auth/RoleAdd", Anonymous, Denied),
        ("/etcdserverpb.Auth/RoleGet", Anonymous, Denied),
        ("/etcdserverpb.Auth/RoleList", Anonymous, Denied),
        ("/etcdserverpb.Auth/RoleDelete", Anonymous, Denied),
        ("/etcdserverpb.Auth/RoleGrantPermission", Anonymous, Denied),
        ("/etcdserverpb.Auth/RoleRevokePermission", Anonymous, Denied),
        ("/v3lockpb.Lock/Lock", Anonymous, Denied),
        ("/v3lockpb.Lock/Unlock", Anonymous, Denied),
        ("/v3electionpb.Election/Campaign", Anonymous, Denied),
        ("/v3electionpb.Election/Proclaim", Anonymous, Denied),
        ("/v3electionpb.Election/Leader", Anonymous, Denied),
        ("/v3electionpb.Election/Observe", EmptyBody, EmptyBody),
        ("/v3electionpb.Election/Resign", Anonymous, Denied),
    ]
};

/// RPCs that need only key permissions. Any other RPC that denies a user without permissions requires the
/// `root` role.
const KEY_RPCS: [&str; 16] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/v3lockpb.Lock/Lock",
    "/v3lockpb.Lock/Unlock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Proclaim",
    "/v3electionpb.Election/Leader",
    "/v3electionpb.Election/Observe",
    "/v3electionpb.Election/Resign",
];

/// RPCs that are read-only for any request.
const READ_ONLY_RPCS: [&str; 19] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/RangeStream",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Defragment",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Maintenance/Snapshot",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Auth/UserGet",
    "/etcdserverpb.Auth/UserList",
    "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/RoleList",
    "/v3electionpb.Election/Leader",
    "/v3electionpb.Election/Observe",
];

/// The RPC that disables authentication.
const AUTH_DISABLE: &str = "/etcdserverpb.Auth/AuthDisable";

/// Returns a valid request body for RPCs that reject an empty one. It changes nothing that another RPC
/// depends on.
fn request(path: &str) -> Value {
    let leader = json!({"name": base64("e"), "key": base64("e/1"), "rev": "9", "lease": "1"});
    match path.rsplit('/').next().unwrap_or_default() {
        "Range" | "RangeStream" | "DeleteRange" | "Put" | "Unlock" => json!({"key": base64("a")}),
        "Compact" => json!({"revision": "1"}),
        "LeaseGrant" => json!({"TTL": "60"}),
        "LeaseRevoke" | "LeaseKeepAlive" => json!({"ID": "7"}),
        "LeaseTimeToLive" => json!({"ID": "7", "keys": true}),
        "MemberAdd" => json!({"peerURLs": ["http://127.0.0.1:9"]}),
        "MemberRemove" | "MemberUpdate" | "MemberPromote" => {
            json!({"ID": "99", "peerURLs": ["http://127.0.0.1:9"]})
        }
        "MoveLeader" => json!({"targetID": "99"}),
        "UserGet" | "UserDelete" | "UserChangePassword" | "UserRevokeRole" => json!({"name": "other"}),
        "UserAdd" | "RoleAdd" => json!({"name": "new"}),
        "UserGrantRole" => json!({"user": "other"}),
        "RoleGrantPermission" => json!({"name": "other", "perm": {"key": base64("a")}}),
        "RoleGet" | "RoleDelete" | "RoleRevokePermission" => json!({"role": "other"}),
        // Pass an existing lease, because an alarm may block lease grants.
        "Lock" | "Campaign" => json!({"name": base64("e"), "lease": "7"}),
        "Leader" | "Observe" => json!({"name": base64("e")}),
        "Proclaim" | "Resign" => json!({"leader": leader}),
        _ => json!({}),
    }
}

/// Opens a gRPC channel to node 1.
async fn channel(cluster: &TestCluster) -> Channel {
    let addr = cluster.status(1).await.grpc_addr.unwrap();
    Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap()
}

/// Wraps `message` in a gRPC request with the given token.
fn request_with_token<T>(token: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

/// Returns the outcome of watching a range. A denial cancels the watcher, not the stream.
async fn watch_outcome(channel: Channel, token: Option<&str>, (key, end): (&str, &str)) -> AuthOutcome {
    let create = |watch_id| {
        let create = pb::WatchCreateRequest {
            key: key.to_owned().into(),
            range_end: end.to_owned().into(),
            watch_id,
            ..Default::default()
        };
        pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let requests = stream::iter([create(5), create(6)]).chain(stream::pending());
    let mut responses =
        WatchClient::new(channel).watch(request_with_token(token, requests)).await.unwrap().into_inner();
    let mut outcomes = Vec::new();
    for id in [5, 6] {
        let response = responses.message().await.unwrap().unwrap();
        let expected_id = if response.canceled { -1 } else { id };
        assert_eq!((response.created, response.watch_id), (true, expected_id), "{response:?}");
        outcomes.push(classify_text(&response.cancel_reason));
    }
    assert_eq!(outcomes[0], outcomes[1], "a stream's token applies to all its watchers");
    outcomes[0]
}

/// Returns the outcome of `RangeStream`, which is available only over gRPC.
async fn range_stream_outcome(
    channel: Channel,
    token: Option<&str>,
    (key, end): (&str, &str),
) -> AuthOutcome {
    let range = pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    };
    let response = KvClient::new(channel).range_stream(request_with_token(token, range)).await;
    let Err(status) = response else { return AuthOutcome::Allowed };
    let outcome = classify_text(status.message());
    let code = match outcome {
        AuthOutcome::Anonymous => Code::InvalidArgument,
        AuthOutcome::BadToken => Code::Unauthenticated,
        AuthOutcome::Denied => Code::PermissionDenied,
        AuthOutcome::Allowed | AuthOutcome::EmptyBody => return AuthOutcome::Allowed,
    };
    assert_eq!(status.code(), code, "{status:?}");
    outcome
}

/// Returns the outcome of the etcd RPC at `path`.
async fn rpc_outcome(
    cluster: &TestCluster,
    callers: &Callers,
    path: &str,
    token: Option<&str>,
) -> AuthOutcome {
    match path {
        // A key that is never written during the test.
        "/etcdserverpb.Watch/Watch" => watch_outcome(channel(cluster).await, token, ("w", "")).await,
        "/etcdserverpb.KV/RangeStream" => {
            range_stream_outcome(channel(cluster).await, token, ("a", "")).await
        }
        _ => {
            let method = METHODS.iter().find(|method| method.path == path).unwrap();
            // All other RPCs are available through the JSON gateway.
            let http_path = method.http_paths.first().unwrap();
            classify_response(callers.etcd(cluster, token, http_path, &request(path)).await)
        }
    }
}

/// Returns whether a non-root user with access to all keys may call `path`, given the outcome for a user
/// without permissions.
fn allows_all_keys_user(path: &str, unprivileged: AuthOutcome) -> bool {
    unprivileged == AuthOutcome::Allowed || KEY_RPCS.contains(&path)
}

/// Checks the table against the outcomes for unauthenticated and unauthorized clients.
async fn check_denied(cluster: &TestCluster, callers: &Callers, state: &str) {
    let long_timeout = &callers.with_long_timeout();
    for (path, anonymous, unprivileged) in RPCS {
        let bad = match path {
            "/etcdserverpb.Auth/Authenticate" => AuthOutcome::Allowed,
            "/v3electionpb.Election/Observe" => AuthOutcome::EmptyBody,
            _ => AuthOutcome::BadToken,
        };
        let mut cases =
            vec![(None, anonymous), (Some("bad"), bad), (Some(callers.unprivileged.as_str()), unprivileged)];
        if !allows_all_keys_user(path, unprivileged) {
            cases.push((Some(callers.all_keys.as_str()), AuthOutcome::Denied));
        }
        let checks = cases.into_iter().map(|(token, expected)| async move {
            // Only an accepted stream may stay silent.
            let client = if expected == AuthOutcome::Allowed { callers } else { long_timeout };
            assert_eq!(
                rpc_outcome(cluster, client, path, token).await,
                expected,
                "{state}: {path} by {token:?}"
            );
        });
        join_all(checks).await;
    }
}

/// Checks that authorized users may call each RPC. Must run after the denial checks, because these requests
/// remove the state that those depend on.
async fn check_allowed(cluster: &TestCluster, callers: &Callers, state: &str) {
    let mut admitted = Vec::new();
    for (path, _, unprivileged) in RPCS.into_iter().filter(|(path, ..)| *path != AUTH_DISABLE) {
        if allows_all_keys_user(path, unprivileged) {
            admitted.push((path, callers.all_keys.as_str()));
        }
        admitted.push((path, callers.root.as_str()));
    }
    let checks = admitted.into_iter().map(|(path, token)| async move {
        let outcome = rpc_outcome(cluster, callers, path, Some(token)).await;
        assert_eq!(outcome, AuthOutcome::Allowed, "{state}: {path} by {token}");
    });
    join_all(checks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_rpcs_authorize_like_etcd() {
    let listed: BTreeSet<_> = RPCS.iter().map(|(path, ..)| *path).collect();
    let served: BTreeSet<_> = METHODS.iter().map(|method| method.path).collect();
    assert_eq!(listed, served, "every RPC has a row in the table");

    let cluster = fast_auth_cluster().bootstrap(1).await;
    grant_lease_with_key(&cluster).await;
    let callers = enable_auth(&cluster).await;
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_denied(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_allowed(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    let long_timeout = callers.with_long_timeout();
    assert_eq!(
        rpc_outcome(&cluster, &long_timeout, AUTH_DISABLE, Some(&callers.root)).await,
        AuthOutcome::Allowed
    );
    assert_eq!(
        rpc_outcome(&cluster, &long_timeout, "/etcdserverpb.KV/Range", None).await,
        AuthOutcome::Allowed
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_console_cannot_write_through_etcd_rpcs() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    grant_lease_with_key(&cluster).await;
    let before = cluster.status(1).await.revision;
    let console_headers = [("x-requested-with", "console")];
    for method in METHODS.iter().filter(|method| !READ_ONLY_RPCS.contains(&method.path)) {
        let body = match method.path {
            "/etcdserverpb.KV/Txn" => json!({"success": [{"request_put": {"key": base64("a")}}]}),
            "/etcdserverpb.Maintenance/Alarm" => json!({"action": "ACTIVATE", "alarm": "NOSPACE"}),
            path => request(path),
        };
        let http_path = method.http_paths.first().unwrap();
        let response =
            cluster.http.call("POST", cluster.addr(1), http_path, &console_headers, body.to_string()).await;
        assert!(response.text().contains("is read-only"), "{}: {}", method.path, response.text());
    }
    assert_eq!(cluster.status(1).await.revision, before);
}
