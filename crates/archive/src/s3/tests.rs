//! A bucket as a scripted server plays it, and settings that lead to none.

use std::collections::BTreeMap;
use std::net::TcpListener;

use kvorum_mock_server::{Request, Scripted, Step};
use object_store::path::Path as ObjectPath;

use super::*;
use crate::error::ArchiveError;
use crate::object_io::Objects;
use crate::target::Target;

/// Settings that lead to a server on this machine.
fn settings(addr: &str) -> AmazonS3Builder {
    let settings = AmazonS3Builder::new().with_access_key_id("id").with_secret_access_key("secret");
    settings.with_endpoint(format!("http://{addr}")).with_allow_http(true)
}

fn target(addr: &str) -> Target {
    let store = open(settings(addr), "backups").unwrap();
    let root = ObjectPath::from("kv");
    Target::new(Objects::new(Box::new(store), root, "s3://backups/kv", None, None))
}

/// A server with one bucket, which answers what is asked for a part as it should, or as if it were the whole.
async fn server(knows_parts: bool) -> Scripted {
    let mut objects: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    Scripted::start(move |request| {
        let path = request.target.split('?').next().unwrap().to_owned();
        match (request.method.as_str(), objects.get(&path)) {
            ("PUT", _) => {
                objects.insert(path, request.body.clone());
                Step::reply(200, "").with("etag", "\"1\"")
            }
            ("GET", Some(object)) => {
                let Some(first) = first_wanted(request) else {
                    return Step::reply(200, object.clone()).with("etag", "\"1\"");
                };
                let range = format!("bytes {first}-{}/{}", object.len() - 1, object.len());
                let status = if knows_parts { 206 } else { 200 };
                let part = Step::reply(status, &object[first..]);
                part.with("etag", "\"1\"").with("content-range", &range)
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

/// The first byte of the part that is asked for, which leads to the end.
fn first_wanted(request: &Request) -> Option<usize> {
    let (first, _) = request.header("range")?.strip_prefix("bytes=")?.split_once('-')?;
    first.parse().ok()
}

#[tokio::test]
async fn a_bucket_is_tried_with_an_object_that_goes_again() {
    let server = server(true).await;
    target(server.addr()).probe().await.unwrap();
    let requests = server.requests();
    let done: Vec<_> = requests.iter().map(|request| request.method.as_str()).collect();
    assert_eq!(done, ["PUT", "GET", "GET", "DELETE"]);
    assert!(requests[0].target.starts_with("/backups/kv/probe-"), "{}", requests[0].target);
    assert!(requests.iter().all(|request| request.header("authorization").is_some()));
    assert!(requests.iter().all(|request| request.header("if-none-match").is_none()), "none is needed");
}

#[tokio::test]
async fn a_server_whose_parts_can_not_be_read_is_refused_with_the_way_to_what_it_has() {
    let server = server(false).await;
    let refused = target(server.addr()).probe().await.unwrap_err().to_string();
    assert!(refused.contains("s3://backups/kv") && refused.contains("206"), "{refused}");
    assert!(refused.contains("in a folder can be restored"), "{refused}");
    assert_eq!(server.requests().last().unwrap().method, "DELETE", "the object is removed all the same");
}

#[tokio::test]
async fn a_server_that_is_away_is_told_with_the_cause() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    drop(listener);
    let away = target(&addr).clusters().await.unwrap_err();
    assert!(matches!(away, ArchiveError::Store { .. }), "{away:?}");
    assert!(away.to_string().contains("refused"), "{away}");
}

#[test]
fn settings_that_lead_to_no_bucket_say_what_to_do() {
    let http = AmazonS3Builder::new().with_endpoint("http://127.0.0.1:9000");
    let cases = [
        (AmazonS3Builder::new(), "", "s3://BUCKET/PREFIX"),
        (AmazonS3Builder::new(), "two words", "s3://BUCKET/PREFIX"),
        (AmazonS3Builder::new().with_region("eu west"), "backups", "AWS_REGION"),
        (AmazonS3Builder::new().with_endpoint("minio"), "backups", "https://HOST:PORT"),
        (http, "backups", "AWS_ALLOW_HTTP=true"),
    ];
    for (settings, bucket, remedy) in cases {
        let refused = open(settings, bucket).unwrap_err();
        assert!(refused.contains(remedy), "{refused}");
    }
}
