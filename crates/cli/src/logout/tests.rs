//! Tests of `logout` against mock nodes.

use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use crate::contexts::{Context, Contexts};
use crate::failure::Exit;
use crate::testing::{Captured, parse};

const ENDED: &str = r#"{"is_ended":true}"#;

fn saved_login(nodes: &[&MockServer], token: &str) -> Context {
    Context {
        endpoints: nodes.iter().map(|node| node.addr().to_owned()).collect(),
        user: Some("bob".to_owned()),
        token: Some(token.to_owned()),
        ..Context::default()
    }
}

/// Saves `context` and logs out of it. Asserts that the command succeeds and deletes the token.
async fn log_out(context: Context, options: &[&str]) -> Captured {
    let home = tempfile::tempdir().unwrap();
    let mut captured = Captured::default();
    captured.environment.config_home = Some(home.path().to_owned());
    Contexts::update(&captured.environment, |all| {
        all.clusters.insert("prod".to_owned(), context);
    })
    .unwrap();

    let line: Vec<_> = ["logout", "prod"].into_iter().chain(options.iter().copied()).collect();
    let exit = crate::run_with(parse(&line).unwrap(), clap::Command::default, &mut captured.io()).await;
    assert_eq!(exit, Exit::Done, "{}", captured.err());
    let saved = Contexts::read(&captured.environment).unwrap();
    assert!(saved.clusters.values().all(|context| context.token.is_none()));
    assert_eq!(saved.clusters.is_empty(), options.contains(&"--forget"));
    captured
}

#[tokio::test]
async fn logout_ends_token_with_and_without_forget() {
    for options in [&[][..], &["--forget"]] {
        let node = MockServer::steps([Step::reply(200, ENDED)]).await;
        assert_eq!(log_out(saved_login(&[&node], "t.1"), options).await.err(), "");
        let requests = node.requests();
        let sent: Vec<_> = requests
            .iter()
            .map(|request| {
                (request.method.as_str(), request.target.as_str(), request.header("authorization"))
            })
            .collect();
        assert_eq!(sent, [("POST", "/v1/auth/logout", Some("Bearer t.1"))]);
    }
}

#[tokio::test]
async fn logout_succeeds_if_retry_finds_token_invalid() {
    let node = MockServer::steps([Step::Close, Step::error(401, "invalid_token")]).await;
    let captured = log_out(saved_login(&[&node], "t.1"), &["--json"]).await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&output["still_valid"], node.requests().len()), (&json!(false), 2));
}

#[tokio::test]
async fn logout_tries_next_node_if_one_does_not_know_token() {
    let restarted = MockServer::steps([Step::error(401, "invalid_token")]).await;
    let other = MockServer::steps([Step::error(409, "upgrade_incomplete")]).await;
    let captured = log_out(saved_login(&[&restarted, &other], "t.1"), &[]).await;
    assert!(captured.err().contains("still valid"), "{}", captured.err());
}

#[tokio::test]
async fn logout_says_when_jwt_expires() {
    // Its claims are {"exp":1797084180}.
    let jwt = "e30.eyJleHAiOjE3OTcwODQxODB9.c2ln";
    for step in
        [Step::reply(200, r#"{"is_ended":false,"expires_at":1797084180}"#), Step::error(404, "unknown_route")]
    {
        let node = MockServer::steps([step]).await;
        let captured = log_out(saved_login(&[&node], jwt), &[]).await;
        let expected = "still valid until it expires at 2026-12-12 14:03:00 UTC";
        assert!(captured.err().contains(expected), "{}", captured.err());

        let captured = log_out(saved_login(&[&node], jwt), &["--json"]).await;
        let output: Value = serde_json::from_str(captured.out()).unwrap();
        assert_eq!((&output["still_valid"], &output["expires_at"]), (&json!(true), &json!(1_797_084_180)));
    }
}

#[tokio::test]
async fn logout_warns_if_token_cannot_be_ended() {
    let no_quorum = Step::error(503, "unavailable").with_header("retry-after", "60");
    for step in [no_quorum, Step::error(409, "upgrade_incomplete"), Step::error(404, "unknown_route")] {
        let node = MockServer::steps([step]).await;
        let captured = log_out(saved_login(&[&node], "t.1"), &[]).await;
        assert_eq!(captured.out(), "logged out of prod on this machine only\n");
        for part in ["warning: the token is still valid", "auth_token_ttl", "`kvorum user passwd bob`"] {
            assert!(captured.err().contains(part), "{}", captured.err());
        }
    }
}

#[tokio::test]
async fn logout_forgets_cluster_whose_certificate_is_missing() {
    let node = MockServer::steps([Step::reply(200, ENDED)]).await;
    let context = Context { cacert: Some("/nowhere/ca.crt".into()), ..saved_login(&[&node], "t.1") };
    let captured = log_out(context, &["--forget"]).await;
    let warning = captured.err();
    assert!(warning.contains("still valid") && warning.contains("/nowhere/ca.crt"), "{warning}");
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn logout_without_token_sends_nothing() {
    let node = MockServer::steps([Step::reply(200, ENDED)]).await;
    let captured = log_out(Context { token: None, ..saved_login(&[&node], "") }, &[]).await;
    assert_eq!(captured.out(), "no login to prod is saved; nothing was ended\n");
    assert_eq!((captured.err(), node.requests().len()), ("", 0));
}
