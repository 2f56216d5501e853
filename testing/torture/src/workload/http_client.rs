//! Encodes workload requests for the HTTP API and decodes the responses.
//!
//! An operation with a dedicated route (a single get, put or delete, conditional or not) is sent either to
//! that route or as a transaction, so both paths are tested. A response that does not match the documented
//! format is never trusted: the outcome of its request is unknown.

use hyper::Method;
use kvorum_harness::http::{HttpRequest, HttpResponse};
use serde_json::{Value, json};

use super::outcome;
use crate::history::{ClientRequest, Compare, Outcome, Record, Reply, Rpc, Step, StepResult};

/// The route a request was sent to, which determines the response format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Get,
    Put,
    Delete,
    Txn,
    BaseWrite,
    BaseRead,
    Lease,
}

/// Builds the HTTP request for `request`. With `plain`, prefers the dedicated route to a transaction.
pub(super) fn request(request: &ClientRequest, plain: bool) -> (Route, HttpRequest) {
    match request {
        ClientRequest::Txn { compares, then, otherwise, local } => {
            let consistency = if *local { "local" } else { "linearizable" };
            let use_dedicated = plain && otherwise.is_empty();
            use_dedicated
                .then(|| dedicated_route(compares, then, consistency))
                .flatten()
                .unwrap_or_else(|| txn(request, compares, then, otherwise, consistency))
        }
        ClientRequest::BaseWrite { key, value } => {
            let body = match value {
                Some(value) => json!({ "Put": { "key": key, "value": value } }),
                None => json!({ "Del": { "key": key } }),
            };
            (Route::BaseWrite, HttpRequest::new(Method::POST, "/write").with_body(body.to_string()))
        }
        ClientRequest::Rpc(rpc) => (Route::Lease, lease_request(rpc)),
        ClientRequest::BaseRead { key } => {
            let read = HttpRequest::new(Method::POST, "/read?consistency=linearizable");
            (Route::BaseRead, read.with_body(json!(key).to_string()))
        }
    }
}

fn lease_request(rpc: &Rpc) -> HttpRequest {
    match rpc {
        Rpc::Grant(ttl) => {
            HttpRequest::new(Method::POST, "/v1/leases").with_body(json!({ "ttl": ttl }).to_string())
        }
        Rpc::Renew(id) => HttpRequest::new(Method::POST, format!("/v1/leases/{id}/keep-alive")),
        Rpc::Revoke(id) => HttpRequest::new(Method::DELETE, format!("/v1/leases/{id}")),
        Rpc::Range(_) | Rpc::Compact(_) => unreachable!("these are only sent over gRPC"),
    }
}

fn lease_reply(request: &ClientRequest, response: &HttpResponse) -> Option<Reply> {
    let body = response.json();
    match (request, response.status) {
        (ClientRequest::Rpc(Rpc::Grant(_)), 201) => {
            Some(Reply::from_lease(number(&body, "id")?, number(&body, "ttl")?))
        }
        (ClientRequest::Rpc(Rpc::Renew(id)), 200) => Some(Reply::from_lease(*id, number(&body, "ttl")?)),
        (ClientRequest::Rpc(Rpc::Revoke(_)), 200) => number(&body, "revision").map(Reply::Applied),
        (_, 404) if response.code()? == "lease_not_found" => Some(Reply::LeaseNotFound),
        _ => None,
    }
}

fn dedicated_route(compares: &[Compare], then: &[Step], consistency: &str) -> Option<(Route, HttpRequest)> {
    let [step] = then else { return None };
    let condition = match compares {
        [] => None,
        [
            Compare::ModRevision { key, revision } | Compare::CreateRevision { key, revision: revision @ 0 },
        ] if key == step.key() => Some(if *revision == 0 {
            ("if-none-match", "*".to_owned())
        } else {
            ("if-match", format!("\"{revision}\""))
        }),
        _ => return None,
    };
    let path = format!("/v1/kv/{}", step.key());
    let (route, mut request) = match step {
        // Preconditions on a GET have different semantics.
        Step::Get { .. } if condition.is_some() => return None,
        Step::Get { .. } => {
            (Route::Get, HttpRequest::new(Method::GET, format!("{path}?consistency={consistency}")))
        }
        Step::Put { value, lease, .. } => {
            let path = lease.map_or(path.clone(), |lease| format!("{path}?lease={lease}"));
            (Route::Put, HttpRequest::new(Method::PUT, path).with_body(value.clone()))
        }
        // A conditional delete requires an existing key.
        Step::Delete { .. } if matches!(condition, Some(("if-none-match", _))) => return None,
        Step::Delete { .. } => (Route::Delete, HttpRequest::new(Method::DELETE, path)),
    };
    request.headers.extend(condition);
    Some((route, request))
}

fn txn(
    request: &ClientRequest,
    compares: &[Compare],
    then: &[Step],
    otherwise: &[Step],
    consistency: &str,
) -> (Route, HttpRequest) {
    let compare = |compare: &Compare| {
        let (target, field, operand) = match compare {
            Compare::ModRevision { revision, .. } => ("mod_revision", "number", json!(revision)),
            Compare::CreateRevision { revision, .. } => ("create_revision", "number", json!(revision)),
            Compare::Version { version, .. } => ("version", "number", json!(version)),
            Compare::Value { value, .. } => ("value", "value", json!(value)),
        };
        json!({ "key": compare.key(), "target": target, "relation": "=", field: operand })
    };
    let step = |step: &Step| match step {
        Step::Get { key } => json!({ "get": { "key": key } }),
        Step::Put { key, value, lease } => {
            json!({ "put": { "key": key, "value": value, "lease": lease.unwrap_or(0) } })
        }
        Step::Delete { key } => json!({ "delete": { "key": key } }),
    };
    let body = json!({
        "compare": compares.iter().map(compare).collect::<Vec<_>>(),
        "then": then.iter().map(step).collect::<Vec<_>>(),
        "else": otherwise.iter().map(step).collect::<Vec<_>>(),
    });
    let path =
        if request.is_read_only() { format!("/v1/txn?consistency={consistency}") } else { "/v1/txn".into() };
    (Route::Txn, HttpRequest::new(Method::POST, path).with_body(body.to_string()))
}

/// Decodes the response to a request that was sent to `route`.
pub(super) fn outcome(request: &ClientRequest, route: Route, response: &HttpResponse) -> Outcome {
    let decoded = match route {
        Route::Get => get_outcome(response),
        Route::Put => put(response),
        Route::Delete => delete_outcome(response),
        Route::Txn => txn_outcome(request, response),
        Route::Lease => lease_reply(request, response).map(Outcome::Replied),
        Route::BaseWrite => {
            (response.status == 200 && response.json() == json!("Ok")).then_some(Outcome::BaseWritten)
        }
        Route::BaseRead => (response.status == 200)
            .then(|| Some(Outcome::BaseFound { value: response.json().get("Ok")?.as_str()?.to_owned() }))
            .flatten(),
    };
    decoded.unwrap_or_else(|| {
        if (200..300).contains(&response.status) {
            let text = response.text();
            outcome::unknown(format!("{}response {} {text}", outcome::MALFORMED, response.status))
        } else {
            outcome::classify_http_error(request, response)
        }
    })
}

fn get_outcome(response: &HttpResponse) -> Option<Outcome> {
    let revision = response.number("x-kvorum-revision")?;
    let record = match response.status {
        200 => Some(Record {
            value: String::from_utf8(response.body.to_vec()).ok()?,
            create_revision: response.number("x-kvorum-create-revision")?,
            mod_revision: response.number("etag")?,
            version: response.number("x-kvorum-version")?,
            lease: response.number("x-kvorum-lease").unwrap_or(0),
        }),
        404 if response.code().as_deref() == Some("not_found") => None,
        _ => return None,
    };
    Some(Outcome::from_step(revision, StepResult::Got(record)))
}

/// Decodes a failed precondition, which is a definite outcome like any success.
fn condition_failed(response: &HttpResponse) -> Option<Outcome> {
    if response.status != 412 || response.code()? != "condition_failed" {
        return None;
    }
    let revision = response.json().pointer("/error/details/revision")?.as_i64()?;
    Some(Outcome::Done { revision, succeeded: false, results: Vec::new() })
}

fn put(response: &HttpResponse) -> Option<Outcome> {
    match response.status {
        200 | 201 => Some(Outcome::from_step(number(&response.json(), "revision")?, StepResult::Put)),
        _ => condition_failed(response),
    }
}

fn delete_outcome(response: &HttpResponse) -> Option<Outcome> {
    if response.status != 200 {
        return condition_failed(response);
    }
    let body = response.json();
    Some(Outcome::from_step(number(&body, "revision")?, StepResult::Deleted(number(&body, "deleted")?)))
}

fn number(object: &Value, name: &str) -> Option<i64> {
    object.get(name)?.as_i64()
}

fn txn_outcome(request: &ClientRequest, response: &HttpResponse) -> Option<Outcome> {
    let ClientRequest::Txn { then, otherwise, .. } = request else { return None };
    if response.status != 200 {
        return None;
    }
    let body = response.json();
    let succeeded = body.get("succeeded")?.as_bool()?;
    let steps = if succeeded { then } else { otherwise };
    let op_responses = body.get("results")?.as_array()?;
    if op_responses.len() != steps.len() {
        return None;
    }
    let results = steps
        .iter()
        .zip(op_responses)
        .map(|(step, op_responses)| step_result(step, op_responses))
        .collect::<Option<_>>()?;
    Some(Outcome::Done { revision: number(&body, "revision")?, succeeded, results })
}

fn step_result(step: &Step, op_response: &Value) -> Option<StepResult> {
    Some(match step {
        Step::Get { key } => match op_response.pointer("/get/items")?.as_array()?.as_slice() {
            [] => StepResult::Got(None),
            [item] if item.get("key")?.as_str()? == key => StepResult::Got(Some(parse_record(item)?)),
            _ => return None,
        },
        Step::Put { .. } => op_response.get("put").map(|_| StepResult::Put)?,
        Step::Delete { .. } => StepResult::Deleted(number(op_response.get("delete")?, "deleted")?),
    })
}

/// Decodes an item of a listing, transaction or watch response.
pub(crate) fn parse_record(item: &Value) -> Option<Record> {
    Some(Record {
        value: item.get("value")?.as_str()?.to_owned(),
        create_revision: number(item, "create_revision")?,
        mod_revision: number(item, "mod_revision")?,
        version: number(item, "version")?,
        lease: item.get("lease").map_or(Some(0), Value::as_i64)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(compares: Vec<Compare>, then: Vec<Step>, otherwise: Vec<Step>) -> ClientRequest {
        ClientRequest::Txn { compares, then, otherwise, local: false }
    }

    fn get() -> Step {
        Step::Get { key: "a/b".to_owned() }
    }

    fn set() -> Step {
        Step::Put { key: "a/b".to_owned(), value: "v".to_owned(), lease: Some(9) }
    }

    fn at(revision: i64) -> Compare {
        Compare::ModRevision { key: "a/b".to_owned(), revision }
    }

    fn encode(request: &ClientRequest, plain: bool) -> (Route, String, Vec<(&'static str, String)>) {
        let (route, http) = super::request(request, plain);
        (route, format!("{} {}", http.method, http.path), http.headers)
    }

    #[test]
    fn single_operations_use_dedicated_routes() {
        let (route, line, _) = encode(&call(vec![], vec![get()], vec![]), true);
        assert_eq!((route, line.as_str()), (Route::Get, "GET /v1/kv/a/b?consistency=linearizable"));
        let (route, line, headers) = encode(&call(vec![at(7)], vec![set()], vec![]), true);
        assert_eq!((route, line.as_str()), (Route::Put, "PUT /v1/kv/a/b?lease=9"));
        assert_eq!(headers, [("if-match", "\"7\"".to_owned())]);
        let (_, _, headers) = encode(&call(vec![at(0)], vec![set()], vec![]), true);
        assert_eq!(headers, [("if-none-match", "*".to_owned())]);
        let delete = Step::Delete { key: "a/b".to_owned() };
        assert_eq!(encode(&call(vec![], vec![delete.clone()], vec![]), true).0, Route::Delete);
        let others = [
            call(vec![at(7)], vec![set()], vec![get()]),
            call(vec![at(7)], vec![get()], vec![]),
            call(vec![at(0)], vec![delete], vec![]),
            call(vec![at(7), at(7)], vec![set()], vec![]),
            call(vec![Compare::ModRevision { key: "c".to_owned(), revision: 7 }], vec![set()], vec![]),
            call(vec![Compare::Value { key: "a/b".to_owned(), value: "w".to_owned() }], vec![set()], vec![]),
        ];
        for other in others {
            assert_eq!(encode(&other, true).0, Route::Txn, "{other:?}");
        }
        let (route, line, _) = encode(&call(vec![], vec![get()], vec![]), false);
        assert_eq!((route, line.as_str()), (Route::Txn, "POST /v1/txn?consistency=linearizable"));
    }

    #[test]
    fn dedicated_route_responses_are_decoded() {
        let read = call(vec![], vec![get()], vec![]);
        let response = HttpResponse::new(200, "v")
            .with_header("etag", "\"7\"")
            .with_header("x-kvorum-revision", "9")
            .with_header("x-kvorum-create-revision", "5")
            .with_header("x-kvorum-version", "2")
            .with_header("x-kvorum-lease", "-4");
        let record =
            Record { value: "v".to_owned(), create_revision: 5, mod_revision: 7, version: 2, lease: -4 };
        assert_eq!(
            outcome(&read, Route::Get, &response),
            Outcome::from_step(9, StepResult::Got(Some(record)))
        );
        let absent = HttpResponse::new(404, r#"{"error":{"code":"not_found","details":{"revision":9}}}"#);
        let absent = absent.with_header("x-kvorum-revision", "9");
        assert_eq!(outcome(&read, Route::Get, &absent), Outcome::from_step(9, StepResult::Got(None)));

        let write = call(vec![at(7)], vec![set()], vec![]);
        let created = HttpResponse::new(201, r#"{"revision":7,"created":true,"version":1}"#);
        assert_eq!(outcome(&write, Route::Put, &created), Outcome::from_step(7, StepResult::Put));
        let other = r#"{"error":{"code":"condition_failed","details":{"mod_revision":0,"revision":9}}}"#;
        let compare_failed = Outcome::Done { revision: 9, succeeded: false, results: Vec::new() };
        assert_eq!(outcome(&write, Route::Put, &HttpResponse::new(412, other)), compare_failed);
        assert_eq!(outcome(&write, Route::Delete, &HttpResponse::new(412, other)), compare_failed);
        let delete_response = HttpResponse::new(200, r#"{"revision":8,"deleted":1}"#);
        assert_eq!(
            outcome(&write, Route::Delete, &delete_response),
            Outcome::from_step(8, StepResult::Deleted(1))
        );
    }

    #[test]
    fn txn_responses_are_decoded() {
        let both = call(vec![at(7)], vec![set(), get()], vec![get()]);
        let body = r#"{"revision":9,"succeeded":true,"results":[{"put":{"revision":9}},{"get":{"revision":9,
            "items":[{"key":"a/b","value":"v","create_revision":5,"mod_revision":9,"version":2}],"count":1,"more":false}}]}"#;
        let Outcome::Done { revision: 9, succeeded: true, results } =
            outcome(&both, Route::Txn, &HttpResponse::new(200, body))
        else {
            panic!("expected a successful transaction at revision 9")
        };
        assert!(matches!(&results[..], [StepResult::Put, StepResult::Got(Some(found))] if found.lease == 0));
        let body = r#"{"revision":9,"succeeded":false,"results":[{"get":{"items":[]}}]}"#;
        let compare_failed =
            Outcome::Done { revision: 9, succeeded: false, results: vec![StepResult::Got(None)] };
        assert_eq!(outcome(&both, Route::Txn, &HttpResponse::new(200, body)), compare_failed);
    }

    #[test]
    fn malformed_response_has_unknown_outcome() {
        let write = call(vec![], vec![set()], vec![]);
        for (route, status, body) in [
            (Route::Put, 200, "{}"),
            (Route::Put, 204, ""),
            (Route::Txn, 200, r#"{"revision":9,"succeeded":true,"results":[]}"#),
            (Route::Txn, 200, r#"{"revision":9,"succeeded":true,"results":[{"get":{"items":[]}}]}"#),
            (Route::BaseWrite, 200, r#""No""#),
            (Route::BaseRead, 200, r#"{"Ok":7}"#),
            (Route::BaseRead, 200, r#""v""#),
            (Route::Get, 200, "v"),
        ] {
            let decoded = outcome(&write, route, &HttpResponse::new(status, body));
            assert!(matches!(decoded, Outcome::Unknown { .. }), "{route:?} {body}: {decoded:?}");
        }
    }

    #[test]
    fn base_api_uses_json_strings() {
        let (_, request) =
            super::request(&ClientRequest::BaseWrite { key: "k".to_owned(), value: None }, true);
        assert_eq!((request.path.as_str(), request.body.as_str()), ("/write", r#"{"Del":{"key":"k"}}"#));
        let read = ClientRequest::BaseRead { key: "k".to_owned() };
        let found = Outcome::BaseFound { value: String::new() };
        assert_eq!(outcome(&read, Route::BaseRead, &HttpResponse::new(200, r#"{"Ok":""}"#)), found);
        let written = ClientRequest::BaseWrite { key: "k".to_owned(), value: Some("v".to_owned()) };
        assert_eq!(
            outcome(&written, Route::BaseWrite, &HttpResponse::new(200, "\"Ok\"")),
            Outcome::BaseWritten
        );
    }
}
