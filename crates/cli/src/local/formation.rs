//! Waits until the running nodes are the voters of one cluster.
//!
//! The nodes bootstrap and join through their own `--join` list. This module sends only two requests.
//! `init` skips the discovery delay of new nodes; it is sent only if no node belongs to a cluster. A node
//! that was removed or demoted in an earlier run ignores `--join`, so it is added again.

use std::time::Duration;

use kvorum_client::{Client, Error, ErrorCode, MemberRole, Members, NodeRole};

use super::plan::Plan;
use crate::failure::{Exit, Failure, exit_code_for};
use crate::output::Io;

const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why the cluster is not ready.
enum NotReady {
    /// What to wait for, and the last error if there was one.
    Pending(String, Option<Error>),
    /// Waiting would not help.
    Fatal(Failure),
}

/// Waits until all nodes of `plan` run, are voters of one cluster, and are ready.
///
/// # Errors
/// A [`Failure`] if an error is not retryable, or if the cluster is not ready within a minute.
pub(super) async fn bootstrap(plan: &Plan, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = client.with_timeout(REQUEST_TIMEOUT);

    // Poll until the cluster is ready, and remember the last obstacle for the timeout's message.
    let mut waiting_for = String::new();
    let mut cause = None;
    let steps = async {
        let mut not_ready = NotReady::Pending("the nodes to respond".to_owned(), None);
        loop {
            match not_ready {
                NotReady::Fatal(failure) => return Err(failure),
                NotReady::Pending(next, error) => {
                    if next != waiting_for {
                        io.stage(&format!("waiting for {next}"));
                    }
                    waiting_for = next;
                    cause = error;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let Err(next) = advance(plan, &client).await else { return Ok(()) };
            not_ready = next;
        }
    };

    let outcome = tokio::time::timeout(BOOTSTRAP_TIMEOUT, steps).await;
    outcome.unwrap_or_else(|_| {
        let cause = cause.map_or_else(String::new, |error| format!(" ({error})"));
        let message =
            format!("the cluster is not ready after {BOOTSTRAP_TIMEOUT:?}; waiting for {waiting_for}{cause}");
        let dir = plan.dir.display();
        Err(Failure::new(Exit::Unavailable, ErrorCode::Timeout, message)
            .hint(format!("the nodes' logs are in {dir}")))
    })
}

/// Checks the nodes once, and sends the request that is missing, if any.
async fn advance(plan: &Plan, client: &Client) -> Result<(), NotReady> {
    let only = |addr: &str| client.only(addr).map_err(|error| NotReady::Fatal(error.into()));

    // Every node must respond, and be the one that the plan expects at its address.
    let mut initialized = Vec::new();
    for node in &plan.nodes {
        let status = only(&node.addr)?.status().await.map_err(pending("the nodes to respond"))?;
        if status.node_id != node.id {
            let message =
                format!("found node {} at {}, expected node {}", status.node_id, node.addr, node.id);
            return Err(NotReady::Fatal(Failure::failed("local", message)));
        }
        if status.role != NodeRole::Uninitialized {
            initialized.push(node.addr.as_str());
        }
    }

    // If no node belongs to a cluster yet, the first one bootstraps it.
    let election = "the cluster to elect a leader";
    if initialized.is_empty() {
        only(plan.addrs().next().unwrap_or_default())?.init(&[]).await.map_err(pending(election))?;
        return Err(NotReady::Pending(election.to_owned(), None));
    }

    // Uninitialized nodes cannot serve membership requests.
    let cluster = client.with_endpoints(initialized.iter().copied()).map_err(pending(election))?;
    let members = cluster.members().await.map_err(pending(election))?;
    check_addresses(plan, &members).map_err(NotReady::Fatal)?;
    if members.leader_id.is_none() {
        return Err(NotReady::Pending(election.to_owned(), None));
    }

    // Make the nodes voters, one per call. An uninitialized node first joins on its own, through `--join`.
    let is_voter = |id| members.members.iter().any(|it| it.id == id && it.role == MemberRole::Voter);
    if let Some(node) = plan.nodes.iter().find(|node| !is_voter(node.id)) {
        let join = format!("node {} to join", node.id);
        if initialized.contains(&node.addr.as_str()) {
            cluster.add_node(Some(node.id), &node.addr, true).await.map_err(pending(&join))?;
        }
        return Err(NotReady::Pending(join, None));
    }

    for addr in plan.addrs() {
        only(addr)?.ready().await.map_err(pending("the nodes to be ready"))?;
    }
    Ok(())
}

/// Classifies the error of a request that was sent while waiting for `what`.
fn pending(what: &str) -> impl Fn(Error) -> NotReady {
    move |error| {
        if exit_code_for(&error) == Exit::Unavailable || matches!(error, Error::Api { status: 409, .. }) {
            NotReady::Pending(what.to_owned(), Some(error))
        } else {
            NotReady::Fatal(error.into())
        }
    }
}

/// Fails early if the existing cluster can never become ready: its members have other addresses, or too few
/// voters are started for a quorum.
fn check_addresses(plan: &Plan, members: &Members) -> Result<(), Failure> {
    for node in &plan.nodes {
        let Some(member) = members.members.iter().find(|member| member.id == node.id) else { continue };
        if member.addr != node.addr {
            let message = format!(
                "node {} of the cluster in {} is registered at {}, not at {}",
                node.id,
                plan.dir.display(),
                member.addr,
                node.addr
            );
            let hint = "use the --base-port with which the cluster was created, or another --data-dir";
            return Err(Failure::failed("local", message).hint(hint));
        }
    }

    let voters = members.members.iter().filter(|member| member.role == MemberRole::Voter);
    let total = voters.clone().count();
    let started = voters.filter(|member| plan.nodes.iter().any(|node| node.id == member.id)).count();
    if total > 0 && started * 2 <= total {
        let message = format!(
            "the cluster in {} has {total} voters, and only {started} of them are started",
            plan.dir.display()
        );
        let max_id = members.members.iter().map(|member| member.id).max().unwrap_or_default();
        return Err(Failure::failed("local", message).hint(format!("start more, with --nodes {max_id}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
