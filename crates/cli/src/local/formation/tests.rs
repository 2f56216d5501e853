//! Checks of the membership, and a whole bootstrap against scripted nodes.

use std::path::Path;
use std::sync::{Arc, Mutex};

use kvorum_mock_server::{MockServer, Request, Step as Reply};
use serde_json::{Value, json};

use super::*;
use crate::testing::{Captured, message};

fn plan(nodes: u16) -> Plan {
    Plan::new(nodes, Path::new("d"), 21001, 0).unwrap()
}

fn members(leader: Option<u64>, members: &[(u64, &str, &str)]) -> Members {
    let members: Vec<_> = members
        .iter()
        .map(
            |(id, addr, role)| json!({ "id": id, "addr": addr, "role": role, "leader": leader == Some(*id) }),
        )
        .collect();
    let body = json!({ "cluster_id": "ab", "leader_id": leader, "members": members });
    serde_json::from_value(kvorum_mock_server::complete_status(body)).unwrap()
}

const ONE: (u64, &str, &str) = (1, "127.0.0.1:21001", "voter");
const TWO: (u64, &str, &str) = (2, "127.0.0.1:21002", "voter");

#[test]
fn address_mismatch_error_names_both_addresses() {
    let moved = members(None, &[(1, "127.0.0.1:31001", "voter")]);
    let failure = check_addresses(&plan(1), &moved).unwrap_err();
    assert!(message(&failure).contains("127.0.0.1:31001, not at 127.0.0.1:21001"), "{}", message(&failure));
}

#[test]
fn too_few_nodes_for_quorum_are_rejected() {
    let three = members(None, &[ONE, TWO, (3, "127.0.0.1:21003", "voter")]);
    assert!(check_addresses(&plan(1), &three).is_err());
    assert!(check_addresses(&plan(2), &three).is_ok());
}

/// The state of a mock cluster, which the bootstrap requests change.
#[derive(Default)]
struct Cluster {
    requests: Vec<String>,
    members: Vec<Value>,
    /// The addresses of nodes 2 and 3.
    others: [String; 2],
}

fn respond(cluster: &Mutex<Cluster>, id: u64, request: &Request) -> Reply {
    let mut cluster = cluster.lock().unwrap();
    let body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let member = |id: u64, addr: &str, role: &str| json!({ "id": id, "addr": addr, "role": role });
    let host = request.header("host").unwrap();
    let [second, third] = cluster.others.clone();
    match request.target.as_str() {
        "/ready" => return Reply::reply(200, "{}"),
        "/v1/status" => {
            let known = cluster.members.iter().any(|member| member["id"] == id);
            let role = if known { "follower" } else { "uninitialized" };
            let status = json!({ "node_id": id, "version": "0.1.0", "addr": host, "role": role, "term": 1, "revision": 0 });
            return Reply::reply(200, status.to_string());
        }
        "/v1/members" if request.method == "GET" => {
            let body = json!({ "cluster_id": "ab", "leader_id": 1, "members": cluster.members });
            return Reply::reply(200, body.to_string());
        }
        // As if node 3 had been demoted since.
        "/init" => cluster.members.extend([
            member(1, host, "voter"),
            member(2, &second, "voter"),
            member(3, &third, "learner"),
        ]),
        "/v1/members" => cluster.members.iter_mut().for_each(|member| member["role"] = "voter".into()),
        other => panic!("unexpected request to {other}"),
    }
    cluster.requests.push(format!("{id} {} {body}", request.target));
    Reply::reply(200, r#"{"id":3}"#)
}

#[tokio::test]
async fn bootstrap_is_idempotent() {
    let cluster = Arc::new(Mutex::new(Cluster::default()));
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let cluster = Arc::clone(&cluster);
        nodes.push(MockServer::start(move |request| respond(&cluster, id, request)).await);
    }
    let addrs: Vec<_> = nodes.iter().map(MockServer::addr).collect();
    cluster.lock().unwrap().others = [addrs[1].to_owned(), addrs[2].to_owned()];
    let plan = Plan::at(Path::new("d"), &addrs);
    let client = Client::builder().endpoints(addrs.iter().copied()).build().unwrap();
    for _ in 0..2 {
        let mut captured = Captured::default();
        bootstrap(&plan, &client, &mut captured.io()).await.unwrap();
        assert!(captured.err().contains("waiting for the nodes to respond"));
    }
    let requests = cluster.lock().unwrap().requests.clone();
    let expected = [
        "1 /init []".to_owned(),
        format!("1 /v1/members {}", json!({ "addr": addrs[2], "id": 3, "promote": true })),
    ];
    assert_eq!(requests, expected);
}

#[tokio::test]
async fn unexpected_node_id_is_rejected() {
    let cluster = Arc::new(Mutex::new(Cluster::default()));
    let node = MockServer::start(move |request| respond(&cluster, 9, request)).await;
    let plan = Plan::at(Path::new("d"), &[node.addr()]);
    let client = Client::builder().endpoints([node.addr()]).build().unwrap();
    let mut captured = Captured::default();
    let failure = bootstrap(&plan, &client, &mut captured.io()).await.unwrap_err();
    assert!(message(&failure).contains("found node 9 at"), "{}", message(&failure));
}
