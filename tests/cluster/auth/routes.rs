//! Every route over HTTP, by strangers, users and `root`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{ALARMS, Callers, SECRET, attach_a_key, base64, fast, guard, set_alarm};
use crate::support::cluster::TestCluster;

/// The calls over HTTP that everybody may make: they tell of no key.
const OPEN: [&str; 9] = [
    "GET /health",
    "GET /ready",
    "GET /version",
    "GET /v1/stamp",
    "GET /metrics",
    "GET /metrics/prometheus",
    "GET /",
    "GET /console",
    "GET /console/{file}",
];

/// The calls that each user may make, whatever its rights.
const KNOWN: [&str; 16] = [
    "GET /openapi.json",
    "GET /docs",
    "GET /docs/{file}",
    "GET /v1/status",
    "GET /v1/load",
    "GET /v1/metrics/history",
    "GET /v1/changes",
    "GET /v1/auth/policy",
    "GET /v1/members",
    "GET /v1/alarms",
    "GET /v1/quotas",
    "GET /v1/revision",
    "GET /v1/backup/status",
    "GET /v1/leases/{id}",
    "POST /v1/leases",
    "POST /v1/batch",
];

/// The calls that need rights to keys and nothing else.
const KEYED: [&str; 16] = [
    "POST /write",
    "POST /read",
    "GET /read-all",
    "POST /read-all",
    "GET /v1/kv",
    "GET /v1/kv/{key}",
    "HEAD /v1/kv/{key}",
    "PUT /v1/kv/{key}",
    "DELETE /v1/kv/{key}",
    "GET /v1/history/{key}",
    "POST /v1/txn",
    "GET /v1/quotas/{prefix}",
    "GET /v1/watch",
    "GET /v1/leases",
    "POST /v1/leases/{id}/keep-alive",
    "DELETE /v1/leases/{id}",
];

/// The calls that need the role `root`.
const ROOT: [&str; 16] = [
    "POST /init",
    "POST /add-learner",
    "POST /change-membership",
    "POST /v1/members",
    "POST /v1/members/{id}/promote",
    "PATCH /v1/members/{id}",
    "DELETE /v1/members/{id}",
    "POST /v1/leader/transfer",
    "POST /v1/snapshot",
    "GET /v1/backup",
    "DELETE /v1/alarms",
    "PUT /v1/quotas/{prefix}",
    "DELETE /v1/quotas/{prefix}",
    "POST /v1/compact",
    "POST /v1/bump-revision",
    // Of another user.
    "GET /v1/auth/can",
];

fn body(call: &str) -> Value {
    match call {
        "POST /write" => json!({"Put": {"key": "a", "value": "v"}}),
        "POST /read" => json!("a"),
        "POST /v1/txn" => json!({"then": [{"get": {"key": "a"}}]}),
        "POST /v1/batch" => json!({"operations": []}),
        "POST /v1/leases" => json!({"ttl": 60}),
        "PUT /v1/quotas/{prefix}" => json!({"limit_bytes": 1 << 30}),
        "POST /v1/compact" | "POST /v1/bump-revision" => json!({"revision": 1}),
        "POST /init" => json!([]),
        "POST /add-learner" => json!([9, "127.0.0.1:9"]),
        "POST /change-membership" => json!([1]),
        "POST /v1/members" => json!({"id": 9, "addr": "127.0.0.1:9"}),
        "PATCH /v1/members/{id}" => json!({"addr": "127.0.0.1:9"}),
        "POST /v1/leader/transfer" => json!({"to": 99}),
        _ => Value::Null,
    }
}

/// A call over HTTP, ready to be made.
struct Route {
    /// As the lists name it.
    name: String,
    method: String,
    target: String,
    body: String,
}

/// Every route that the server has, by its own account.
async fn routes(cluster: &TestCluster) -> Vec<Route> {
    let document = cluster.http.get(cluster.addr(1), "/openapi.json").await.ok().json();
    let mut routes = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let name = format!("{method} {path}");
            let target = if name == "GET /v1/auth/can" {
                "/v1/auth/can?user=root&permission=read&key=a".to_owned()
            } else {
                let target = path.replace("{key}", "a").replace("{prefix}", "a");
                target.replace("{id}", "7").replace("{file}", "")
            };
            let body = Some(body(&name)).filter(|body| !body.is_null());
            let body = body.map_or_else(String::new, |body| body.to_string());
            routes.push(Route { name, method, target, body });
        }
    }
    routes
}

/// Those who ask, by what they may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rank {
    /// Nobody that the node knows.
    Stranger,
    /// A user without rights.
    User,
    /// A user with all rights to keys, and no other.
    Keeper,
    Root,
}

/// The ways to show who one is, each with the rank that it gives.
fn askers(callers: &Callers) -> Vec<(Rank, Option<String>)> {
    let basic = |name: &str, password: &str| Some(format!("Basic {}", base64(&format!("{name}:{password}"))));
    let bearer = |token: &str| Some(format!("Bearer {token}"));
    vec![
        (Rank::Stranger, None),
        (Rank::Stranger, bearer("bad")),
        (Rank::Stranger, basic("bob", "wrong")),
        (Rank::User, bearer(&callers.nobody)),
        (Rank::User, basic("nobody", "nobody")),
        (Rank::Keeper, bearer(&callers.keeper)),
        (Rank::Keeper, basic("keeper", "keeper")),
        (Rank::Root, bearer(&callers.root)),
        (Rank::Root, basic("root", "root")),
        (Rank::Root, bearer(SECRET)),
    ]
}

/// The status by which somebody of this rank is refused, by the lists; `None` if it may make the call.
fn refusal(call: &str, rank: Rank) -> Option<u16> {
    match rank {
        Rank::Stranger => (!OPEN.contains(&call)).then_some(401),
        Rank::User => (KEYED.contains(&call) || ROOT.contains(&call)).then_some(403),
        Rank::Keeper => ROOT.contains(&call).then_some(403),
        Rank::Root => None,
    }
}

/// Makes a call as somebody with this `Authorization`, and compares the status with the lists.
async fn check(
    cluster: &TestCluster,
    callers: &Callers,
    route: &Route,
    (rank, who): &(Rank, Option<String>),
    state: &str,
) {
    let Route { name, method, target, body } = route;
    let refusal = refusal(name, *rank);
    // Only a stream that lets its caller in may stay silent.
    let by = if refusal.is_none() { callers.clone() } else { callers.patient() };
    let headers: Vec<_> = who.iter().map(|who| ("authorization", who.as_str())).collect();
    let answer = by.http.send(method, cluster.addr(1), target, &headers, body.clone()).await;
    let status = answer.map_or(200, |answer| answer.status);
    // All else that may be wrong with a call is told by other words.
    let refused = Some(status).filter(|status| [401, 403].contains(status));
    assert_eq!(refused, refusal, "{state}: {name} by {rank:?} ({who:?}): {status}");
}

/// Compares the lists with the answers to strangers and to users without the right.
pub(super) async fn check_refusals(cluster: &TestCluster, callers: &Callers, state: &str) {
    let askers = askers(callers);
    for route in &routes(cluster).await {
        let is_lesser = |rank| matches!(rank, Rank::Stranger | Rank::User);
        let asked =
            askers.iter().filter(|(rank, _)| is_lesser(*rank) || refusal(&route.name, *rank).is_some());
        join_all(asked.map(|asker| check(cluster, callers, route, asker, state))).await;
    }
}

/// Compares the lists with the answers to those who may make each call. Only after the refusals, for
/// these calls leave nothing to be refused.
pub(super) async fn check_admissions(cluster: &TestCluster, callers: &Callers, state: &str) {
    let (askers, routes) = (askers(callers), routes(cluster).await);
    // The call that disarms the alarm comes after all others.
    let (last, first): (Vec<_>, Vec<_>) = routes.iter().partition(|route| route.name == "DELETE /v1/alarms");
    for together in [first, last] {
        let asked = together.into_iter().flat_map(|route| askers.iter().map(move |asker| (route, asker)));
        let admitted = asked.filter(|(route, (rank, _))| refusal(&route.name, *rank).is_none());
        join_all(admitted.map(|(route, asker)| check(cluster, callers, route, asker, state))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_route_answers_401_to_strangers_and_403_without_the_right() {
    let cluster = fast().form(1).await;
    attach_a_key(&cluster).await;
    let callers = guard(&cluster).await;
    let served: Vec<_> = routes(&cluster).await.into_iter().map(|route| route.name).collect();
    let served: BTreeSet<_> = served.iter().map(String::as_str).collect();
    let listed: Vec<_> = OPEN.into_iter().chain(KNOWN).chain(KEYED).chain(ROOT).collect();
    assert_eq!(listed.iter().copied().collect::<BTreeSet<_>>(), served, "each route is in a list");
    assert_eq!(listed.len(), served.len(), "no route is in two lists");

    let before = cluster.scan(1, "", "linearizable").await;
    assert_eq!(before.len(), 1);
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_refusals(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    assert_eq!(cluster.scan(1, "", "linearizable").await, before, "nothing was changed by anybody");
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_admissions(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
}
