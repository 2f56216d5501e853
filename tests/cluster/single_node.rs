//! Tests a single-node cluster.

use serde_json::json;

use crate::support::cluster::Builder;
use crate::support::node::Mode;

async fn check_durability(mode: Mode) {
    let mut cluster = Builder::new().mode(mode).start(1).await;
    let addr = cluster.addr(1).to_owned();
    let early = cluster.put_once(1, "k", "v").await;
    early.error(503, "unavailable");

    cluster.http.post(&addr, "/init", &json!([])).await.ok();
    cluster.http.post(&addr, "/init", &json!([])).await.error(409, "already_initialized");
    let written = cluster.http.post(&addr, "/write", &json!({"Put": {"key": "k", "value": "v"}})).await;
    assert_eq!(written.ok().json(), json!("Ok"));
    let before = cluster.converge().await;

    let (code, _) = cluster.node(1).terminate().await;
    assert_eq!(code, Some(0));
    cluster.node(1).start().await;
    cluster.leader().await;
    assert_eq!(cluster.http.post(&addr, "/read", &json!("k")).await.ok().json(), json!({"Ok": "v"}));
    assert_eq!(cluster.put(1, "k", "w").await.ok().json()["version"], 2);

    cluster.node(1).kill();
    cluster.node(1).start().await;
    assert_eq!(cluster.get(1, "k", "linearizable").await.as_deref(), Some("w"));
    let after = cluster.status(1).await;
    assert_eq!(after.revision, before.revision + 1);
    cluster.http.post(&addr, "/init", &json!([])).await.error(409, "already_initialized");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_process_keeps_data_across_stop_and_crash() {
    check_durability(Mode::Process).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_in_process_node_keeps_data_across_stop_and_drop() {
    check_durability(Mode::InProcess).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_writes_are_counted_by_error_code() {
    let cluster = Builder::new().mode(Mode::InProcess).start(1).await;
    let addr = cluster.addr(1).to_owned();
    cluster.put_once(1, "k", "v").await.error(503, "unavailable");
    cluster.http.post(&addr, "/init", &json!([])).await.ok();
    cluster.leader().await;
    cluster.put(1, "k", "v").await.ok();
    let if_absent = [("if-none-match", "*")];
    for _ in 0..2 {
        let rejected = cluster.http.call("PUT", &addr, "/v1/kv/k", &if_absent, "w").await;
        rejected.error(412, "condition_failed");
    }
    let text = [("accept", "text/plain")];
    let metrics = cluster.http.call("GET", &addr, "/metrics", &text, "").await.ok().text();
    for line in [
        "kvorum_writes_total 4",
        "kvorum_writes_failed_total{code=\"condition_failed\"} 2",
        "kvorum_writes_failed_total{code=\"unavailable\"} 1",
        "kvorum_writes_failed_total{code=\"outcome_unknown\"} 0",
        "kvorum_write_duration_seconds_count 1",
        "kvorum_http_requests_total{method=\"PUT\",route=\"/v1/kv/{key}\",status=\"412\"} 2",
    ] {
        assert!(metrics.lines().any(|written| written == line), "{line}\n{metrics}");
    }
}
