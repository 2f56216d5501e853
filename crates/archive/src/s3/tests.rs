//! S3 backend tests against a mock server, and with invalid settings.

use std::collections::BTreeMap;
use std::net::TcpListener;

use kvorum_mock_server::{MockServer, Request, Step, TlsProxy, TlsSettings};
use object_store::path::Path as ObjectPath;

use super::*;
use crate::error::ArchiveError;
use crate::object_io::Objects;
use crate::position::Position;
use crate::target::Target;
use crate::test_restore::TestRestoreRecord;

const CLUSTER: &str = "00000000000000ab";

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
    target_with(settings(addr, &[]))
}

fn target_with(settings: Settings) -> Target {
    let bucket = Bucket::open(settings, "backups").unwrap();
    Target::new(Objects::in_bucket(bucket, ObjectPath::from("kv"), "s3://backups/kv", None))
}

/// Starts a mock server with one bucket, which responds to range requests with 206, or incorrectly with 200.
async fn server(supports_ranges: bool) -> MockServer {
    MockServer::start(bucket(supports_ranges)).await
}

/// Starts a mock server with one bucket, which takes the step that `fault` returns instead of handling a request.
async fn faulty_server(mut fault: impl FnMut(&Request) -> Option<Step> + Send + 'static) -> MockServer {
    let mut handle = bucket(true);
    MockServer::start(move |request| fault(request).unwrap_or_else(|| handle(request))).await
}

/// Returns the script of a bucket whose listings are empty, and whose multipart uploads have one part.
fn bucket(supports_ranges: bool) -> impl FnMut(&Request) -> Step + Send + 'static {
    let mut objects: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    move |request: &Request| {
        let path = request.target.split('?').next().unwrap().to_owned();
        match (request.method.as_str(), objects.get(&path)) {
            ("PUT", _) => {
                objects.insert(path, request.body.clone());
                Step::reply(200, "").with_header("etag", "\"1\"")
            }
            ("POST", _) => Step::reply(200, "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>"),
            ("GET", None) if request.target.contains("list-type") => {
                Step::reply(200, "<ListBucketResult></ListBucketResult>")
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
    }
}

fn s3_error(status: u16, code: &str, message: &str) -> Step {
    Step::reply(status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>"))
}

async fn write_base(target: &Target) -> Result<u64, ArchiveError> {
    let at = Position { index: 1, revision: 1, time_ms: 1 };
    let mut base = target.archive(CLUSTER).write_base(&at).await?;
    base.write("state".into()).await?;
    base.finish().await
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

#[tokio::test]
async fn request_is_retried_more_than_twice_even_if_it_is_the_first() {
    let faults = [Step::Close, s3_error(503, "SlowDown", ""), s3_error(429, "TooManyRequests", "")];
    let mut faults = faults.into_iter();
    let server = faulty_server(move |_| faults.next()).await;
    target(server.addr()).clusters().await.unwrap();
    assert_eq!(server.requests().len(), 4);
}

#[tokio::test]
async fn upload_that_the_server_has_timed_out_is_retried() {
    let mut fault = Some(s3_error(400, "RequestTimeout", ""));
    let server = faulty_server(move |request| fault.take_if(|_| request.method == "PUT")).await;
    write_base(&target(server.addr())).await.unwrap();
}

#[tokio::test]
async fn every_kind_of_request_is_retried() {
    for fault in [s3_error(500, "InternalError", ""), Step::Close] {
        let mut fails = false;
        let server = faulty_server(move |_| {
            fails = !fails;
            fails.then(|| fault.clone())
        })
        .await;
        let target = target(server.addr());
        target.probe().await.unwrap();
        target.clusters().await.unwrap();
        write_base(&target).await.unwrap();
    }
}

#[tokio::test]
async fn listing_and_multipart_upload_are_retried_if_their_response_breaks_off() {
    let broken = Step::reply(200, "not a chunk").with_header("transfer-encoding", "chunked");
    let mut fails = false;
    let server = faulty_server(move |_| {
        fails = !fails;
        fails.then(|| broken.clone())
    })
    .await;
    let target = target(server.addr());
    target.clusters().await.unwrap();
    write_base(&target).await.unwrap();
}

#[tokio::test]
async fn refused_connection_is_retried_only_after_a_response() {
    let server = MockServer::start(|_| Step::reply(200, "<ListBucketResult></ListBucketResult>")).await;
    let addr = server.addr().to_owned();
    let known = target(&addr);
    known.clusters().await.unwrap();
    drop(server);
    while tokio::net::TcpStream::connect(addr.as_str()).await.is_ok() {
        tokio::task::yield_now().await;
    }

    // A client that has never had a response gives up, while the other is still retrying.
    let fresh = target(&addr);
    let fresh_fails = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        fresh.clusters().await.unwrap_err()
    };
    tokio::select! {
        result = known.clusters() => panic!("it gave up: {result:?}"),
        _ = fresh_fails => {}
    }
}

#[tokio::test]
async fn rejected_credential_is_not_retried() {
    let server = MockServer::start(|_| s3_error(403, "InvalidAccessKeyId", "")).await;
    target(server.addr()).clusters().await.unwrap_err();
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn error_response_has_the_remedy_for_its_cause() {
    let cases = [
        (403, "AccessDenied", "s3:PutObject"),
        (403, "SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"),
        (403, "RequestTimeTooSkewed", "clock"),
        (400, "ExpiredToken", "AWS_SESSION_TOKEN"),
        (400, "AuthorizationHeaderMalformed", "AWS_REGION"),
        (301, "PermanentRedirect", "AWS_REGION"),
        (404, "NoSuchBucket", "create the bucket"),
        (501, "NotImplemented", "a server that implements"),
    ];
    for (status, code, expected) in cases {
        let server = MockServer::start(move |_| s3_error(status, code, "")).await;
        let at = Position { index: 1, revision: 1, time_ms: 1 };
        let target = target(server.addr());
        let error = target.clusters().await.unwrap_err().to_string();
        for (_, _, remedy) in cases {
            assert_eq!(error.contains(remedy), remedy == expected, "{error}");
        }
        let error = target.archive(CLUSTER).write_base(&at).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn missing_role_is_not_retried_and_names_the_variables() {
    let server = MockServer::start(|_| Step::reply(404, "")).await;
    let url = format!("http://{}", server.addr());
    // The mock also stands in for the metadata service.
    let variables = [
        ("AWS_METADATA_ENDPOINT", url.as_str()),
        ("AWS_ENDPOINT_URL", url.as_str()),
        ("AWS_ALLOW_HTTP", "true"),
    ];
    let settings =
        Settings::from_variables(variables.map(|(name, value)| (name.into(), value.into()))).unwrap();
    let error = target_with(settings).clusters().await.unwrap_err().to_string();
    assert!(error.contains("AWS_ACCESS_KEY_ID") && error.contains("export-credentials"), "{error}");
    assert_eq!(server.requests().len(), 1);
}

#[tokio::test]
async fn ca_bundle_is_trusted_and_suggested() {
    let server = server(true).await;
    let proxy = TlsProxy::start(server.addr(), TlsSettings::default()).await;
    let other = TlsProxy::start(server.addr(), TlsSettings::default()).await;
    let endpoint = format!("https://{}", proxy.addr());
    let trusting = |ca: &TlsProxy| {
        let file = ca.ca();
        let variables = [("AWS_ENDPOINT_URL", endpoint.as_str()), ("AWS_CA_BUNDLE", file.to_str().unwrap())];
        target_with(settings(proxy.addr(), &variables))
    };
    trusting(&proxy).probe().await.unwrap();
    let error = trusting(&other).probe().await.unwrap_err().to_string();
    assert!(error.contains("set AWS_CA_BUNDLE"), "{error}");
}

#[tokio::test]
async fn checksums_are_sent_only_to_a_bucket_that_demands_them() {
    let has_checksum = |request: &Request| request.header("x-amz-checksum-sha256").is_some();
    let locked = faulty_server(move |request| {
        let message = "Content-MD5 OR x-amz-checksum- HTTP header is required with Object Lock parameters";
        (request.method == "PUT" && !has_checksum(request)).then(|| s3_error(400, "InvalidRequest", message))
    })
    .await;
    let ordinary = server(true).await;

    // Either kind of write may be the first.
    for addr in [locked.addr(), ordinary.addr()] {
        target(addr).probe().await.unwrap();
        write_base(&target(addr)).await.unwrap();
    }
    let last_start = locked.requests().into_iter().rfind(|request| request.target.contains("?uploads"));
    assert_eq!(last_start.unwrap().header("x-amz-checksum-algorithm"), Some("SHA256"));
    assert!(!ordinary.requests().iter().any(has_checksum));
}

#[tokio::test]
async fn test_restore_is_claimed_with_a_plain_write_if_the_condition_is_rejected() {
    let claim = TestRestoreRecord {
        node_id: 1,
        started_ms: 1,
        finished_ms: None,
        base: None,
        end: None,
        keys: 0,
        bytes: 0,
        error: None,
    };
    for (status, code, is_claimed) in [
        (501, "NotImplemented", true),
        (400, "NotImplemented", true),
        (400, "InvalidArgument", true),
        (412, "PreconditionFailed", false),
    ] {
        let server =
            faulty_server(move |request| request.header("if-none-match").map(|_| s3_error(status, code, "")))
                .await;
        let id = target(server.addr()).archive(CLUSTER).claim_test_restore(1, &claim).await.unwrap();
        assert_eq!(id.is_some(), is_claimed, "{status} {code}");
        let writes = server.requests().iter().filter(|request| request.method == "PUT").count();
        assert_eq!(writes, 1 + usize::from(is_claimed), "{status} {code} is not retried");
    }
}

#[test]
fn invalid_settings_suggest_a_fix() {
    for (variable, remedy) in [
        (("AWS_REGION", "eu west"), "AWS_REGION"),
        (("AWS_ENDPOINT_URL", "minio"), "https://HOST:PORT"),
        (("AWS_ALLOW_HTTP", "false"), "AWS_ALLOW_HTTP=true"),
        (("AWS_CA_BUNDLE", "/no/such/file"), "AWS_CA_BUNDLE"),
    ] {
        let error = Bucket::open(settings("127.0.0.1:9000", &[variable]), "backups").err().unwrap();
        assert!(error.contains(remedy), "{error}");
    }
}
