//! Who may do what, over every call of every front: tables that name each call, and a naive model
//! of rights to ranges of keys.
//!
//! A call that is in no table fails the tests, so that a new one can't be forgotten.

mod all_apis;
mod certificates;
mod etcd_errors;
mod floods;
mod leases;
mod logins;
mod members;
mod ranges;
mod restored;
mod routes;
mod unauthenticated;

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

use super::support::PATIENCE;
use super::support::cluster::{Builder, TestCluster};
use super::support::http::{Answer, Http, Trouble};

const SECRET: &str = "the-secret-of-the-cluster";

/// How long a stream may be silent before it counts as open.
const SILENCE: Duration = Duration::from_secs(1);

/// The alarms under which everything is asked again, after the state without any.
const ALARMS: [&str; 3] = ["NONE", "NOSPACE", "CORRUPT"];

/// A call over HTTP: its method, its path and its body.
type Call = (&'static str, String, String);

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

/// The callers of each call, by their `Authorization`.
#[derive(Clone)]
struct Callers {
    /// Shows nothing of itself, unlike the cluster's own, which has its secret.
    http: Http,
    /// Tokens of a user without rights, of one who may read and write what begins with `b/`, of one
    /// who may read and write all keys, and of `root`.
    nobody: String,
    bob: String,
    keeper: String,
    root: String,
}

impl Callers {
    /// Logs all of them in.
    async fn of(cluster: &TestCluster) -> Self {
        Self {
            http: Http::new().with_timeout(SILENCE),
            nobody: log_in(cluster, "nobody").await,
            bob: log_in(cluster, "bob").await,
            keeper: log_in(cluster, "keeper").await,
            root: log_in(cluster, "root").await,
        }
    }

    /// The same ones for calls that must be answered, however long a busy machine takes for that.
    fn patient(&self) -> Self {
        Self { http: self.http.with_timeout(PATIENCE), ..self.clone() }
    }

    /// Makes a call in etcd's JSON, with this token.
    async fn etcd(
        &self,
        cluster: &TestCluster,
        who: Option<&str>,
        path: &str,
        body: &Value,
    ) -> Result<Answer, Trouble> {
        let headers: Vec<_> = who.map(|token| ("authorization", token)).into_iter().collect();
        self.http.send("POST", cluster.addr(1), path, &headers, body.to_string()).await
    }

    /// Makes a call of any front over HTTP, with this token.
    async fn told(&self, cluster: &TestCluster, who: Option<&str>, (method, path, body): &Call) -> Told {
        let bearer = who.map(|who| format!("Bearer {who}"));
        let headers: Vec<_> = bearer.iter().map(|bearer| ("authorization", bearer.as_str())).collect();
        let answer = self.http.call(method, cluster.addr(1), path, &headers, body.clone()).await;
        match answer.code().as_str() {
            "unauthenticated" => Told::Anonymous,
            "invalid_token" => Told::BadToken,
            "permission_denied" => Told::Denied,
            _ => told_by(&answer.text()),
        }
    }
}

async fn log_in(cluster: &TestCluster, name: &str) -> String {
    let login = json!({"name": name, "password": name});
    let answer = cluster.http.post(cluster.addr(1), "/v3/auth/authenticate", &login).await.ok();
    answer.json()["token"].as_str().unwrap().to_owned()
}

/// Makes lease 7, with a key that only `root` may touch later.
async fn attach_a_key(cluster: &TestCluster) {
    cluster.http.post(cluster.addr(1), "/v3/lease/grant", &json!({"ID": "7", "TTL": "600"})).await.ok();
    let attached = json!({"key": base64("secret"), "lease": "7"});
    cluster.http.post(cluster.addr(1), "/v3/kv/put", &attached).await.ok();
}

/// Raises an alarm of a member that there is not (`ACTIVATE`), or disarms it (`DEACTIVATE`).
async fn set_alarm(cluster: &TestCluster, action: &str, alarm: &str) {
    let body = json!({"action": action, "alarm": alarm, "memberID": "9"});
    cluster.http.post(cluster.addr(1), "/v3/maintenance/alarm", &body).await.ok();
}

/// Adds the users, and asks everybody who they are from then on.
async fn guard(cluster: &TestCluster) -> Callers {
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
    Callers::of(cluster).await
}

fn fast() -> Builder {
    Builder::new().secret(SECRET).options(|options| {
        options.bcrypt_cost = Some(4);
        options.grpc_addr = Some("127.0.0.1:0".to_owned());
    })
}

/// The outcome of a call, as far as its caller matters: etcd's code and text if it was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Told {
    /// Carried out, or refused for another reason.
    Allowed,
    /// No user was named.
    Anonymous,
    /// The token is none.
    BadToken,
    Denied,
    /// The answer ended without a word.
    Nothing,
}

/// The outcome of a call of etcd's in JSON.
fn told(answer: Result<Answer, Trouble>) -> Told {
    match answer {
        Ok(answer) if answer.body.is_empty() => Told::Nothing,
        Ok(answer) => told_by(&answer.text()),
        // A stream that stays open has let its caller in.
        Err(_) => Told::Allowed,
    }
}

fn told_by(text: &str) -> Told {
    let known = [
        ("etcdserver: user name is empty", Told::Anonymous),
        ("etcdserver: invalid auth token", Told::BadToken),
        ("etcdserver: permission denied", Told::Denied),
    ];
    known.into_iter().find(|(words, _)| text.contains(words)).map_or(Told::Allowed, |(_, told)| told)
}

/// The answers to a caller without a token, and to a user without rights; a bad token is refused by
/// all calls but `Authenticate`, and `root` by none.
const CALLS: [(&str, Told, Told); 49] = {
    use Told::{Allowed, Anonymous, Denied, Nothing};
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
        ("/v3electionpb.Election/Observe", Nothing, Nothing),
        ("/v3electionpb.Election/Resign", Anonymous, Denied),
    ]
};

/// The calls that need rights to keys and nothing else. Of the others, those that are refused to a user
/// without rights need the role `root`.
const OF_KEYS: [&str; 16] = [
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

/// The calls that change nothing, whatever they are asked.
const READING: [&str; 19] = [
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

/// The call that ends all refusals.
const DISABLE: &str = "/etcdserverpb.Auth/AuthDisable";

/// A request that makes sense, where one without fields does not, and changes nothing that another
/// call needs.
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
        // With a lease of its own, for an alarm may forbid to grant one.
        "Lock" | "Campaign" => json!({"name": base64("e"), "lease": "7"}),
        "Leader" | "Observe" => json!({"name": base64("e")}),
        "Proclaim" | "Resign" => json!({"leader": leader}),
        _ => json!({}),
    }
}

/// A connection of etcd's clients.
async fn channel(cluster: &TestCluster) -> Channel {
    let addr = cluster.status(1).await.grpc_addr.unwrap();
    Endpoint::from_shared(format!("http://{addr}")).unwrap().connect().await.unwrap()
}

/// The request of somebody with this token.
fn request_by<T>(who: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(token) = who {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

/// The answer to a watcher of a range: a refusal ends it, and not the stream.
async fn watch_of(channel: Channel, who: Option<&str>, (key, end): (&str, &str)) -> Told {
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
    let mut answers = WatchClient::new(channel).watch(request_by(who, requests)).await.unwrap().into_inner();
    let mut told = Vec::new();
    for id in [5, 6] {
        let answer = answers.message().await.unwrap().unwrap();
        let named = if answer.canceled { -1 } else { id };
        assert_eq!((answer.created, answer.watch_id), (true, named), "{answer:?}");
        told.push(told_by(&answer.cancel_reason));
    }
    assert_eq!(told[0], told[1], "the token of a stream is that of all its watchers");
    told[0]
}

/// The answer to the call that only gRPC reaches.
async fn stream_of(channel: Channel, who: Option<&str>, (key, end): (&str, &str)) -> Told {
    let range = pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    };
    let answer = KvClient::new(channel).range_stream(request_by(who, range)).await;
    let Err(refusal) = answer else { return Told::Allowed };
    let told = told_by(refusal.message());
    let code = match told {
        Told::Anonymous => Code::InvalidArgument,
        Told::BadToken => Code::Unauthenticated,
        Told::Denied => Code::PermissionDenied,
        Told::Allowed | Told::Nothing => return Told::Allowed,
    };
    assert_eq!(refusal.code(), code, "{refusal:?}");
    told
}

/// The answer to a call of etcd's.
async fn ask(cluster: &TestCluster, callers: &Callers, path: &str, who: Option<&str>) -> Told {
    match path {
        // A key that nobody writes meanwhile.
        "/etcdserverpb.Watch/Watch" => watch_of(channel(cluster).await, who, ("w", "")).await,
        "/etcdserverpb.KV/RangeStream" => stream_of(channel(cluster).await, who, ("a", "")).await,
        _ => {
            let method = METHODS.iter().find(|method| method.path == path).unwrap();
            // All others take JSON.
            let at = method.http_paths.first().unwrap();
            told(callers.etcd(cluster, who, at, &request(path)).await)
        }
    }
}

/// Whether somebody with all rights to keys, and no other, may make a call that answers this to a user
/// without rights.
fn is_for_keeper(path: &str, nobody: Told) -> bool {
    nobody == Told::Allowed || OF_KEYS.contains(&path)
}

/// Compares the table with the answers to strangers and to users without the right.
async fn check_refusals(cluster: &TestCluster, callers: &Callers, state: &str) {
    let patient = &callers.patient();
    for (path, anyone, nobody) in CALLS {
        let bad = match path {
            "/etcdserverpb.Auth/Authenticate" => Told::Allowed,
            "/v3electionpb.Election/Observe" => Told::Nothing,
            _ => Told::BadToken,
        };
        let mut askers = vec![(None, anyone), (Some("bad"), bad), (Some(callers.nobody.as_str()), nobody)];
        if !is_for_keeper(path, nobody) {
            askers.push((Some(callers.keeper.as_str()), Told::Denied));
        }
        let answers = askers.into_iter().map(|(who, expected)| async move {
            // Only a stream that lets its caller in may stay silent.
            let by = if expected == Told::Allowed { callers } else { patient };
            assert_eq!(ask(cluster, by, path, who).await, expected, "{state}: {path} by {who:?}");
        });
        join_all(answers).await;
    }
}

/// Compares the table with the answers to those who may make each call. Only after the refusals, for
/// these calls leave nothing to be refused.
async fn check_admissions(cluster: &TestCluster, callers: &Callers, state: &str) {
    let mut admitted = Vec::new();
    for (path, _, nobody) in CALLS.into_iter().filter(|(path, ..)| *path != DISABLE) {
        if is_for_keeper(path, nobody) {
            admitted.push((path, callers.keeper.as_str()));
        }
        admitted.push((path, callers.root.as_str()));
    }
    let answers = admitted.into_iter().map(|(path, who)| async move {
        let told = ask(cluster, callers, path, Some(who)).await;
        assert_eq!(told, Told::Allowed, "{state}: {path} by {who}");
    });
    join_all(answers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_of_etcd_tells_each_caller_what_etcd_does() {
    let named: BTreeSet<_> = CALLS.iter().map(|(path, ..)| *path).collect();
    let served: BTreeSet<_> = METHODS.iter().map(|method| method.path).collect();
    assert_eq!(named, served, "each call has its line in the table");

    let cluster = fast().form(1).await;
    attach_a_key(&cluster).await;
    let callers = guard(&cluster).await;
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_refusals(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_admissions(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    let patient = callers.patient();
    assert_eq!(ask(&cluster, &patient, DISABLE, Some(&callers.root)).await, Told::Allowed);
    assert_eq!(ask(&cluster, &patient, "/etcdserverpb.KV/Range", None).await, Told::Allowed);
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_that_may_only_read_change_nothing_by_any_call_of_etcd() {
    let cluster = fast().form(1).await;
    attach_a_key(&cluster).await;
    let before = cluster.status(1).await.revision;
    let page = [("x-requested-with", "console")];
    for method in METHODS.iter().filter(|method| !READING.contains(&method.path)) {
        let body = match method.path {
            "/etcdserverpb.KV/Txn" => json!({"success": [{"request_put": {"key": base64("a")}}]}),
            "/etcdserverpb.Maintenance/Alarm" => json!({"action": "ACTIVATE", "alarm": "NOSPACE"}),
            path => request(path),
        };
        let at = method.http_paths.first().unwrap();
        let answer = cluster.http.call("POST", cluster.addr(1), at, &page, body.to_string()).await;
        assert!(answer.text().contains("may only read"), "{}: {}", method.path, answer.text());
    }
    assert_eq!(cluster.status(1).await.revision, before);
}
