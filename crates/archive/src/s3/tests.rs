//! S3 backend tests against a mock server, and with invalid settings.

use std::collections::BTreeMap;
use std::net::TcpListener;

use kvorum_mock_server::{MockServer, Request, Step};
use object_store::path::Path as ObjectPath;

use super::*;
use crate::error::ArchiveError;
use crate::object_io::Objects;
use crate::target::Target;

/// Returns settings for a local server, overridden by the variables in `more`.
fn settings(addr: &str, more: &[(&str, &str)]) -> Settings {
    let endpoint = format!("http://{addr}");
    let variables = [
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
    ];
    let variables = variables.into_iter().chain(more.iter().copied());
    Settings::from_variables(variables.map(|(name, value)| (name.into(), value.into()))).unwrap()
}

fn target(addr: &str) -> Target {
    let store = open(settings(addr, &[]), "backups").unwrap();
    let root = ObjectPath::from("kv");
    Target::new(Objects::new(Box::new(store), root, "s3://backups/kv", None, None))
}

/// Starts a mock server with one bucket, which responds to range requests with 206, or incorrectly with 200.
async fn server(supports_ranges: bool) -> MockServer {
    let mut objects: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    MockServer::start(move |request| {
        let path = request.target.split('?').next().unwrap().to_owned();
        match (request.method.as_str(), objects.get(&path)) {
            ("PUT", _) => {
                objects.insert(path, request.body.clone());
                Step::reply(200, "").with_header("etag", "\"1\"")
            }
            ("GET", Some(object)) => {
                let Some(first) = range_start(request) else {
                    return Step::reply(200, object.clone()).with_header("etag", "\"1\"");
                };
                let range = format!("bytes {first}-{}/{}", object.len() - 1, object.len());
                let status = if supports_ranges { 206 } else { 200 };
                let part = Step::reply(status, &object[first..]);
                part.with_header("etag", "\"1\"").with_header("content-range", &range)
            }
            ("DELETE", Some(_)) => {
                objects.remove(&path);
                Step::reply(204, "")
            }
            _ => Step::reply(404, ""),
        }
    })
    .await
}

/// Returns the start of the requested range, which extends to the end of the object.
fn range_start(request: &Request) -> Option<usize> {
    let (first, _) = request.header("range")?.strip_prefix("bytes=")?.split_once('-')?;
    first.parse().ok()
}

#[tokio::test]
async fn probe_writes_reads_and_deletes_an_object() {
    let server = server(true).await;
    target(server.addr()).probe().await.unwrap();
    let requests = server.requests();
    let methods: Vec<_> = requests.iter().map(|request| request.method.as_str()).collect();
    assert_eq!(methods, ["PUT", "GET", "GET", "DELETE"]);
    assert!(requests[0].target.starts_with("/backups/kv/probe-"), "{}", requests[0].target);
    assert!(requests.iter().all(|request| request.header("authorization").is_some()));
    assert!(
        requests.iter().all(|request| request.header("if-none-match").is_none()),
        "no conditional write is needed"
    );
}

#[tokio::test]
async fn server_without_range_support_is_rejected_with_workaround() {
    let server = server(false).await;
    let error = target(server.addr()).probe().await.unwrap_err().to_string();
    assert!(error.contains("s3://backups/kv") && error.contains("206"), "{error}");
    assert!(error.contains("copy the bucket to a directory"), "{error}");
    assert_eq!(server.requests().last().unwrap().method, "DELETE", "the object is deleted anyway");
}

#[tokio::test]
async fn unreachable_server_error_includes_cause() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    drop(listener);
    let error = target(&addr).clusters().await.unwrap_err();
    assert!(matches!(error, ArchiveError::Store { .. }), "{error:?}");
    assert!(error.to_string().contains("refused"), "{error}");
    for noise in ["max_retries", "Error performing"] {
        assert!(!error.to_string().contains(noise), "{error}");
    }
}

#[tokio::test]
async fn error_response_is_reduced_to_its_status_code_and_message() {
    let body =
        "<?xml version=\"1.0\"?>\n<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>";
    let server = MockServer::start(move |_| Step::reply(403, body)).await;
    let error = target(server.addr()).probe().await.unwrap_err().to_string();
    assert!(error.contains(&format!("PUT http://{}/backups/kv/probe-", server.addr())), "{error}");
    assert!(
        error.contains(": the server responded with 403 Forbidden (AccessDenied: Access Denied)"),
        "{error}"
    );
}

#[test]
fn invalid_settings_suggest_a_fix() {
    for (variable, remedy) in [
        (("AWS_REGION", "eu west"), "AWS_REGION"),
        (("AWS_ENDPOINT_URL", "minio"), "https://HOST:PORT"),
        (("AWS_ALLOW_HTTP", "false"), "AWS_ALLOW_HTTP=true"),
    ] {
        let error = open(settings("127.0.0.1:9000", &[variable]), "backups").unwrap_err();
        assert!(error.contains(remedy), "{error}");
    }
}
