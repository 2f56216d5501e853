//! Tests the authorization of every HTTP route, for unauthenticated clients, users and `root`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{
    ALARMS, Callers, SECRET, base64, enable_auth, fast_auth_cluster, grant_lease_with_key, set_alarm,
};
use crate::support::cluster::TestCluster;

/// Routes that need no authentication. They reveal nothing about keys.
pub(super) const PUBLIC_ROUTES: [&str; 9] = [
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

/// The route that ends the token that it is called with.
const LOGOUT: &str = "POST /v1/auth/logout";

/// Routes open to any authenticated user.
const AUTHENTICATED_ROUTES: [&str; 18] = [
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
    "GET /v1/lease-details",
    "POST /v1/leases",
    "POST /v1/batch",
    LOGOUT,
];

/// Routes that need only key permissions.
const KEY_ROUTES: [&str; 18] = [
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
    "GET /v1/undo-plan",
    "GET /v1/usage",
    "POST /v1/txn",
    "GET /v1/quotas/{prefix}",
    "GET /v1/watch",
    "GET /v1/leases",
    "POST /v1/leases/{id}/keep-alive",
    "DELETE /v1/leases/{id}",
];

/// Routes that need the `root` role.
const ROOT_ROUTES: [&str; 23] = [
    "POST /init",
    "POST /add-learner",
    "POST /change-membership",
    "POST /v1/members",
    "POST /v1/members/{id}/promote",
    "PATCH /v1/members/{id}",
    "DELETE /v1/members/{id}",
    "POST /v1/members/switchover",
    "POST /v1/leader/transfer",
    "POST /v1/upgrade/finalize",
    "POST /v1/snapshot",
    "GET /v1/backup",
    "DELETE /v1/alarms",
    "PUT /v1/quotas/{prefix}",
    "DELETE /v1/quotas/{prefix}",
    "PUT /v1/lease-limit",
    "POST /v1/compact",
    "POST /v1/bump-revision",
    "POST /v1/auth/rotation",
    "DELETE /v1/auth/rotation",
    // Or the monitoring role, with read permission on all keys.
    "GET /v1/slow-requests",
    "GET /v1/top",
    // When asking about another user.
    "GET /v1/auth/can",
];

fn body(route_name: &str) -> Value {
    match route_name {
        "POST /write" => json!({"Put": {"key": "a", "value": "v"}}),
        "POST /read" => json!("a"),
        "POST /v1/txn" => json!({"then": [{"get": {"key": "a"}}]}),
        "POST /v1/batch" => json!({"operations": []}),
        "POST /v1/leases" => json!({"ttl": 60}),
        "PUT /v1/lease-limit" => json!({"limit": 1 << 20}),
        "PUT /v1/quotas/{prefix}" => json!({"limit_bytes": 1 << 30}),
        "POST /v1/compact" | "POST /v1/bump-revision" => json!({"revision": 1}),
        "POST /init" => json!([]),
        "POST /add-learner" => json!([9, "127.0.0.1:9"]),
        "POST /change-membership" => json!([1]),
        "POST /v1/members" => json!({"id": 9, "addr": "127.0.0.1:9"}),
        "PATCH /v1/members/{id}" => json!({"addr": "127.0.0.1:9"}),
        "POST /v1/members/switchover" => json!({"voters": [99]}),
        "POST /v1/leader/transfer" => json!({"to": 99}),
        // A user that does not exist, so that the callers keep their passwords.
        "POST /v1/auth/rotation" => json!({"user": "other", "password": "new"}),
        _ => Value::Null,
    }
}

/// A request to one route.
pub(super) struct Route {
    /// The route as it appears in the lists above.
    pub(super) name: String,
    pub(super) method: String,
    pub(super) target: String,
    pub(super) body: String,
}

/// Returns every route in the server's `OpenAPI` document.
pub(super) async fn routes(cluster: &TestCluster) -> Vec<Route> {
    let document = cluster.http.get(cluster.addr(1), "/openapi.json").await.ok().json();
    let mut routes = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let name = format!("{method} {path}");
            let target = if name == "GET /v1/auth/can" {
                "/v1/auth/can?user=root&permission=read&key=a".to_owned()
            } else if name == "GET /v1/undo-plan" {
                format!("{path}?since=1")
            } else if name == "DELETE /v1/auth/rotation" {
                format!("{path}?user=other")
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

/// A client's privilege level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Privilege {
    /// Sends no credentials, or invalid ones.
    Unauthenticated,
    /// A user without permissions.
    User,
    /// A non-root user with access to all keys.
    AllKeys,
    Root,
}

/// Returns every kind of credential with its privilege level.
fn credentials(callers: &Callers) -> Vec<(Privilege, Option<String>)> {
    let basic = |name: &str, password: &str| Some(format!("Basic {}", base64(&format!("{name}:{password}"))));
    let bearer = |token: &str| Some(format!("Bearer {token}"));
    vec![
        (Privilege::Unauthenticated, None),
        (Privilege::Unauthenticated, bearer("bad")),
        (Privilege::Unauthenticated, basic("bob", "wrong")),
        (Privilege::User, bearer(&callers.unprivileged)),
        (Privilege::User, basic("nobody", "nobody")),
        (Privilege::AllKeys, bearer(&callers.all_keys)),
        (Privilege::AllKeys, basic("keeper", "keeper")),
        (Privilege::Root, bearer(&callers.root)),
        (Privilege::Root, basic("root", "root")),
        (Privilege::Root, bearer(SECRET)),
    ]
}

/// Returns whether one of the [`credentials`] is a user's valid token.
fn is_user_token(privilege: Privilege, authorization: Option<&str>) -> bool {
    let token = authorization.and_then(|authorization| authorization.strip_prefix("Bearer "));
    privilege != Privilege::Unauthenticated && token.is_some_and(|token| token != SECRET)
}

/// Returns the status that the lists predict for this privilege level, or `None` if the request is allowed.
fn expected_denial(route_name: &str, privilege: Privilege) -> Option<u16> {
    match privilege {
        Privilege::Unauthenticated => (!PUBLIC_ROUTES.contains(&route_name)).then_some(401),
        Privilege::User => {
            (KEY_ROUTES.contains(&route_name) || ROOT_ROUTES.contains(&route_name)).then_some(403)
        }
        Privilege::AllKeys => ROOT_ROUTES.contains(&route_name).then_some(403),
        Privilege::Root => None,
    }
}

/// Sends a request with the given `Authorization` header and checks the status against the lists.
async fn check(
    cluster: &TestCluster,
    callers: &Callers,
    route: &Route,
    (privilege, authorization): &(Privilege, Option<String>),
    state: &str,
) {
    let Route { name, method, target, body } = route;
    // The other checks still need the token, so this case has its own test.
    if name == LOGOUT && is_user_token(*privilege, authorization.as_deref()) {
        return;
    }

    let expected = expected_denial(name, *privilege);
    // Only an accepted stream may stay silent.
    let client = if expected.is_none() { callers.clone() } else { callers.with_long_timeout() };
    let headers: Vec<_> =
        authorization.iter().map(|authorization| ("authorization", authorization.as_str())).collect();
    let response = client.http.send(method, cluster.addr(1), target, &headers, body.clone()).await;
    let status = response.map_or(200, |response| response.status);
    // Errors unrelated to auth use other status codes.
    let denial = Some(status).filter(|status| [401, 403].contains(status));
    assert_eq!(denial, expected, "{state}: {name} by {privilege:?} ({authorization:?}): {status}");
}

/// Checks the lists against the responses to unauthenticated and unauthorized clients.
pub(super) async fn check_denied(cluster: &TestCluster, callers: &Callers, state: &str) {
    let cases = credentials(callers);
    for route in &routes(cluster).await {
        let is_unprivileged = |privilege| matches!(privilege, Privilege::Unauthenticated | Privilege::User);
        let selected = cases.iter().filter(|(privilege, _)| {
            is_unprivileged(*privilege) || expected_denial(&route.name, *privilege).is_some()
        });
        join_all(selected.map(|case| check(cluster, callers, route, case, state))).await;
    }
}

/// Checks that authorized users may call each route. Must run after the denial checks, because these requests
/// remove the state that those depend on.
pub(super) async fn check_allowed(cluster: &TestCluster, callers: &Callers, state: &str) {
    let (cases, routes) = (credentials(callers), routes(cluster).await);
    // Disarm the alarm only after all other requests.
    let (last, first): (Vec<_>, Vec<_>) = routes.iter().partition(|route| route.name == "DELETE /v1/alarms");
    for batch in [first, last] {
        let selected = batch.into_iter().flat_map(|route| cases.iter().map(move |case| (route, case)));
        let allowed =
            selected.filter(|(route, (privilege, _))| expected_denial(&route.name, *privilege).is_none());
        join_all(allowed.map(|(route, case)| check(cluster, callers, route, case, state))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_return_401_without_credentials_and_403_without_permission() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    grant_lease_with_key(&cluster).await;
    let callers = enable_auth(&cluster).await;
    let served: Vec<_> = routes(&cluster).await.into_iter().map(|route| route.name).collect();
    let served: BTreeSet<_> = served.iter().map(String::as_str).collect();
    let listed: Vec<_> =
        PUBLIC_ROUTES.into_iter().chain(AUTHENTICATED_ROUTES).chain(KEY_ROUTES).chain(ROOT_ROUTES).collect();
    assert_eq!(listed.iter().copied().collect::<BTreeSet<_>>(), served, "every route is listed");
    assert_eq!(listed.len(), served.len(), "no route is in two lists");

    let before = cluster.scan(1, "", "linearizable").await;
    assert_eq!(before.len(), 1);
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_denied(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
    assert_eq!(cluster.scan(1, "", "linearizable").await, before, "denied requests changed nothing");
    for alarm in ALARMS {
        set_alarm(&cluster, "ACTIVATE", alarm).await;
        check_allowed(&cluster, &callers, alarm).await;
        set_alarm(&cluster, "DEACTIVATE", alarm).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logout_route_ends_token_of_any_user_and_rejects_other_credentials() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let callers = enable_auth(&cluster).await.with_long_timeout();
    for (privilege, authorization) in credentials(&callers) {
        let headers: Vec<_> = authorization.iter().map(|value| ("authorization", value.as_str())).collect();
        let logout = callers.http.call("POST", cluster.addr(1), "/v1/auth/logout", &headers, "").await;
        let next = callers.http.call("GET", cluster.addr(1), "/v1/status", &headers, "").await;
        let expected = match privilege {
            Privilege::Unauthenticated => (401, 401),
            _ if is_user_token(privilege, authorization.as_deref()) => (200, 401),
            Privilege::User | Privilege::AllKeys | Privilege::Root => (400, 200),
        };
        assert_eq!((logout.status, next.status), expected, "{authorization:?}: {}", logout.text());
    }
}
