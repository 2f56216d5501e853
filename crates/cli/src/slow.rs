//! `slow`: lists the latest slow requests, with the stages in which they spent their time.

use std::cmp::Reverse;

use clap::Args;
use futures_util::future::join_all;
use kvorum_client::SlowRequest;
use serde_json::{Map, Value, json};

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::{Io, Object, cell, escape, human_size, or_dash};
use crate::time_spec::format_time;

pub(crate) const HELP: &str = help!(
    "  kvorum slow
  kvorum slow --limit 100 -o json

Each node keeps its last 100 reads and writes that took longer than --slow-request. The command
asks every node in --endpoints, and needs no quorum. STAGES names those that took at least a tenth
of the time:

  admission     authorization, limits, and queueing behind other writes
  forwarding    waiting for a leader, and the round trip to it
  fsync         writing the Raft log
  replication   waiting for a quorum after that
  flow_control  waiting for a follower that lags in applying writes
  apply         waiting for the state machine
  read_index    confirming a linearizable read with a quorum
  scan          reading the keys"
);

/// Arguments of `slow`.
#[derive(Debug, Args)]
pub struct SlowArgs {
    /// Show this many of the latest requests
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn slow(args: SlowArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let responses =
        join_all(client.endpoints().map(|endpoint| async { client.only(endpoint)?.slow_requests().await }))
            .await;

    // Each node reports only its own requests. A node that fails is an error only if all of them do.
    let has_response = responses.iter().any(Result::is_ok);
    let mut requests = Vec::new();
    let mut missing = Vec::new();
    for (endpoint, response) in client.endpoints().zip(responses) {
        match response {
            Ok(node) => requests.extend(node.requests.into_iter().map(|request| (node.node_id, request))),
            Err(error) if !has_response => return Err(error.into()),
            Err(_) if io.is_json() => missing.push(endpoint),
            Err(error) => io.notice(&format!("warning: the requests of {endpoint} are missing: {error}")),
        }
    }
    requests.sort_by_key(|(_, request)| Reverse(request.time_ms));
    requests.truncate(args.limit);

    if io.is_json() {
        let requests =
            requests.iter().map(|(node, request)| Object::new(json!(request)).with("node_id", node));
        return io.json(&json!({ "requests": requests.collect::<Vec<_>>(), "missing_endpoints": missing }));
    }
    if requests.is_empty() {
        io.notice("no slow requests since the nodes started");
        return Ok(());
    }
    let header = ["TIME", "NODE", "USER", "REQUEST", "SIZE", "OUTCOME", "TOOK", "STAGES", "KEYS"];
    io.rows(&header, requests.iter().map(|(node, request)| row(*node, request)))
}

fn row(node: u64, request: &SlowRequest) -> Vec<String> {
    let mut stages: Vec<_> =
        request.stages_us.iter().filter(|(_, micros)| **micros >= request.duration_us / 10).collect();
    stages.sort_by_key(|(_, micros)| Reverse(**micros));
    let stages: Vec<_> =
        stages.into_iter().map(|(stage, micros)| format!("{stage} {}", duration(*micros))).collect();
    let more = if request.keys.len() > 1 { ", …" } else { "" };
    vec![
        format_time(request.time_ms),
        node.to_string(),
        or_dash(request.user.as_ref().map(|user| escape(user.as_bytes()))),
        request.request.clone(),
        human_size(request.request_bytes + request.response_bytes),
        request.outcome.clone(),
        duration(request.duration_us),
        stages.join(", "),
        or_dash(request.keys.first().map(|keys| format!("{}{more}", describe(keys)))),
    ]
}

fn duration(micros: u64) -> String {
    match micros / 1_000 {
        0 => format!("{micros}µs"),
        millis @ ..1_000 => format!("{millis}ms"),
        millis => format!("{}.{}s", millis / 1_000, millis % 1_000 / 100),
    }
}

fn describe(keys: &Map<String, Value>) -> String {
    let bound = |name: &str| match keys.get(name).and_then(Value::as_str) {
        Some(text) => Some(cell(text.as_bytes())),
        None => Some(format!("base64:{}", cell(keys.get(&format!("{name}_base64"))?.as_str()?.as_bytes()))),
    };
    match (bound("key"), bound("range_end")) {
        // As in etcd, the end `\0` means that there is none.
        (Some(key), Some(_)) if keys.get("range_end").is_some_and(|end| end == "\0") => {
            if key.is_empty() {
                "all keys".to_owned()
            } else {
                format!("{key} and all later keys")
            }
        }
        (Some(key), Some(end)) => format!("[{key}, {end})"),
        (Some(key), None) => key,
        (None, _) => format!("lease {}", or_dash(keys.get("lease"))),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;
    use crate::failure::Exit;
    use crate::testing::Captured;

    #[tokio::test]
    async fn slow_requests_of_the_responding_nodes_are_listed_with_their_main_stages() {
        let request = json!({
            "time_ms": 0, "request": "txn", "outcome": "ok", "user": "bob", "request_bytes": 3, "response_bytes": 4,
            "keys": [{ "key": "a\n", "range_end": "b" }, { "lease": 7 }], "duration_us": 2_980_000,
            "stages_us": { "apply": 300_000, "fsync": 2_600_000, "replication": 80_000 },
        });
        let response = json!({ "node_id": 2, "threshold_ms": 100, "requests": [request] });
        let node = MockServer::steps([Step::reply(200, response.to_string())]).await;
        let other = MockServer::steps([Step::error(404, "unknown_route")]).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["slow", "--endpoints", other.addr()]).await, Exit::Done);
        let row = "1970-01-01 00:00:00 UTC  2     bob   txn      7 B   ok       2.9s  fsync 2.6s, apply 300ms  [a\\n, b), …\n";
        assert!(captured.out().ends_with(row), "{}", captured.out());
        assert!(captured.err().contains(other.addr()), "{}", captured.err());
    }
}
