//! Tests of password files, and of rotations against mock nodes.

use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;

use kvorum_mock_server::{MockServer, Request, Step};
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::{WatchMessage, WatchOptions};

/// The credentials of bob with the passwords `old` and `new`.
const OLD: &str = "Basic Ym9iOm9sZA==";
const NEW: &str = "Basic Ym9iOm5ldw==";
const RENEWED: &str = r#"{"revision":5,"id":7,"ttl":60}"#;

/// Returns a directory, and the path of its file with the old password.
fn old_password() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    std::fs::write(&path, "old\n").unwrap();
    (dir, path)
}

fn client(node: &MockServer, path: &Path) -> Client {
    let builder = Client::builder().endpoints([node.addr()]).timeout(Duration::from_secs(60));
    builder.user_with_password_file("bob", PasswordFile::open(path).unwrap()).build().unwrap()
}

fn accept_only_new(request: &Request) -> Step {
    if request.header("authorization") == Some(NEW) {
        Step::reply(200, RENEWED)
    } else {
        Step::error(401, "wrong_password")
    }
}

fn sent(node: &MockServer) -> Vec<String> {
    node.requests().iter().map(|request| request.header("authorization").unwrap().to_owned()).collect()
}

#[test]
fn password_file_ignores_one_newline_and_rejects_invalid_content() {
    let (_dir, path) = old_password();
    for (content, password) in
        [(" p ", " p "), ("p\n", "p"), ("p\r\n", "p"), ("p\n\n", "p\n"), ("\u{feff}p", "p")]
    {
        std::fs::write(&path, content).unwrap();
        assert_eq!(PasswordFile::open(&path).unwrap().password(), password);
    }
    for content in [vec![], b"\r\n".to_vec(), vec![0xff], vec![b'p'; 100_000]] {
        std::fs::write(&path, content).unwrap();
        assert!(matches!(PasswordFile::open(&path), Err(Error::InvalidInput(_))));
    }
}

#[tokio::test]
async fn password_file_is_read_again_after_rejection() {
    // The second code is for a password that is dropped while the request is running.
    for code in ["wrong_password", "invalid_token"] {
        let (_dir, path) = old_password();
        let node = MockServer::steps([Step::error(401, code), Step::reply(200, RENEWED)]).await;
        let client = client(&node, &path);
        let clone = client.clone();
        std::fs::write(&path, "new\n").unwrap();
        client.lease_keep_alive(7).await.unwrap();
        clone.lease_keep_alive(7).await.unwrap();
        assert_eq!(sent(&node), [OLD, NEW, NEW]);
    }
}

#[tokio::test]
async fn password_file_with_rejected_password_fails_at_once() {
    let (_dir, path) = old_password();
    let node = MockServer::start(accept_only_new).await;
    let error = client(&node, &path).lease_keep_alive(7).await.unwrap_err();
    assert_eq!(error.code(), "wrong_password");
    assert_eq!(sent(&node), [OLD]);
}

#[tokio::test]
async fn password_file_may_be_missing_or_empty_during_replacement() {
    let (_dir, path) = old_password();
    let mut contents = [None, Some(""), Some("new")].into_iter();
    let replaced = path.clone();
    let node = MockServer::start(move |request: &Request| {
        match contents.next() {
            Some(None) => std::fs::remove_file(&replaced).unwrap(),
            Some(Some(content)) => std::fs::write(&replaced, content).unwrap(),
            None => {}
        }
        accept_only_new(request)
    })
    .await;
    client(&node, &path).lease_keep_alive(7).await.unwrap();
    assert_eq!(sent(&node), [OLD, OLD, OLD, NEW]);
}

#[tokio::test]
async fn password_file_that_is_a_pipe_is_read_once() {
    let (reader, mut writer) = io::pipe().unwrap();
    writer.write_all(b"old\n").unwrap();
    drop(writer);
    let node = MockServer::start(accept_only_new).await;
    let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
    let error = client(&node, &path).lease_keep_alive(7).await.unwrap_err();
    assert_eq!(error.to_string(), "wrong_password");
    assert_eq!(sent(&node), [OLD]);
}

#[tokio::test]
async fn watch_resumes_with_new_password_only_if_file_has_it() {
    let created = |revision: i64| ("created", revision, json!({ "revision": revision }));
    let change = |revision: i64| ("change", revision, json!({ "revision": revision, "events": [] }));
    let ended = || ("error", 0, json!({ "error": { "code": "invalid_token", "message": "m" } }));
    let node = MockServer::steps([
        Step::events(&[created(4), change(5), ended()], false),
        Step::error(401, "wrong_password"),
        Step::events(&[created(5), change(6), ended()], false),
        Step::error(401, "wrong_password"),
    ])
    .await;
    let (_dir, path) = old_password();
    let mut watch = client(&node, &path).watch(WatchOptions::default());
    std::fs::write(&path, "new").unwrap();

    assert_eq!(watch.message().await, Ok(WatchMessage::Created { revision: 4 }));
    for revision in [5, 6] {
        assert_eq!(watch.message().await, Ok(WatchMessage::Change { revision, events: Vec::new() }));
    }
    assert_eq!(watch.message().await.unwrap_err().code(), "wrong_password");
    assert_eq!(sent(&node), [OLD, OLD, NEW, NEW]);
    assert_eq!(node.requests()[2].header("last-event-id"), Some("5"));
}
