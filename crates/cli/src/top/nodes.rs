//! Asks every node for its load: the endpoints, and the members that those name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_client::{Client, Error, ErrorCode, Top, TopBy};
use tokio::time::Instant;

use crate::failure::{Exit, Failure, exit_code_for};

/// What the nodes have responded.
pub(super) struct Responses {
    /// By ID, because several addresses may lead to one node.
    pub(super) nodes: BTreeMap<u64, Top>,
    pub(super) missing: Vec<Missing>,
}

/// A node that has not reported its load.
pub(super) struct Missing {
    pub(super) endpoint: String,
    /// Its ID, if a member has named it.
    id: Option<u64>,
    error: Error,
}

impl Missing {
    pub(super) fn is_unsupported(&self) -> bool {
        self.error.code() == ErrorCode::UnknownRoute
    }

    pub(super) fn reason(&self) -> String {
        if self.is_unsupported() {
            return "its release does not support `kvorum top`; upgrade it".to_owned();
        }
        self.error.to_string()
    }
}

impl Responses {
    /// If no node has reported its load, removes and returns the most telling error.
    pub(super) fn take_failure(&mut self) -> Option<Failure> {
        if !self.nodes.is_empty() || self.missing.is_empty() {
            return None;
        }

        // A rejection says more than a node that is down.
        let rejected = self.missing.iter().position(|it| exit_code_for(&it.error) != Exit::Unavailable);
        let first = self.missing.remove(rejected.unwrap_or(0));
        if first.is_unsupported() {
            let message = format!("cannot get the load of {}: {}", first.endpoint, first.reason());
            return Some(Failure::failed(ErrorCode::UnknownRoute, message));
        }
        self.missing.retain(|other| other.error != first.error);
        Some(first.error.into())
    }
}

/// Asks all nodes at once, and waits for at most `timeout`.
pub(super) async fn ask_all_nodes(client: &Client, by: TopBy, timeout: Duration) -> Responses {
    let deadline = Instant::now() + timeout;
    let ask = |endpoint: String, id: Option<u64>, timeout: Duration| async move {
        let response = async { client.with_timeout(timeout).only(&endpoint)?.top(by).await }.await;
        (endpoint, id, response)
    };

    let mut asked: BTreeSet<_> = client.endpoints().map(str::to_owned).collect();
    let mut pending: FuturesUnordered<_> = asked.iter().map(|it| ask(it.clone(), None, timeout)).collect();
    let mut pending_endpoints = asked.len();
    let mut members: BTreeMap<u64, String> = BTreeMap::new();
    let mut nodes: BTreeMap<u64, Top> = BTreeMap::new();
    let mut missing = Vec::new();
    while let Some((endpoint, id, response)) = pending.next().await {
        match response {
            Ok(top) if id.is_some_and(|id| id != top.node_id) => {}
            Ok(top) => {
                // The endpoints may be only some of the members.
                for member in top.members.iter().filter(|member| member.id != top.node_id) {
                    members.insert(member.id, member.client_addr.clone());
                    if !nodes.contains_key(&member.id) && asked.insert(member.client_addr.clone()) {
                        let remaining = deadline.saturating_duration_since(Instant::now());
                        pending.push(ask(member.client_addr.clone(), Some(member.id), remaining));
                    }
                }
                nodes.insert(top.node_id, top);
            }
            Err(error) => missing.push(Missing { endpoint, id, error }),
        }

        // A member's own address may be unreachable from here, and is not needed if an endpoint has led to it.
        pending_endpoints -= usize::from(id.is_none());
        if pending_endpoints == 0 && members.keys().all(|id| nodes.contains_key(id)) {
            break;
        }
    }

    missing.retain(|it| it.id.is_none_or(|id| !nodes.contains_key(&id)));

    // A node can only guess the address of a member that has been down since it started.
    for (id, addr) in members {
        let is_named = missing.iter().any(|it| it.id == Some(id) || it.endpoint == addr);
        if !is_named && !nodes.contains_key(&id) {
            let message = format!("its address is unknown, and another node responds at {addr}");
            let error = Error::Transport { message, tls: None };
            missing.push(Missing { endpoint: format!("node {id}"), id: Some(id), error });
        }
    }
    missing.sort_by(|one, other| one.endpoint.cmp(&other.endpoint));
    Responses { nodes, missing }
}
