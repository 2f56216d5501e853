//! Waits until the running nodes are the voters of one cluster.
//!
//! The nodes bootstrap and join through their own `--join` list. Two requests remain. `init` skips the
//! seconds for which new nodes listen for an existing cluster; it is sent only if no node has a cluster. A node
//! that was removed or demoted in an earlier run ignores `--join`, so it is added again.

use std::time::Duration;

use kvorum_client::{Client, Error, MemberRole, Members, NodeRole};

use super::plan::Plan;
use crate::failure::{Exit, Failure, exit_of};
use crate::output::Io;

const FORM_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

/// Why the cluster is not ready.
enum Obstacle {
    /// What to wait for, and the last error if there was one.
    Pending(String, Option<Error>),
    /// Waiting would not help.
    Fatal(Failure),
}

/// Waits until all nodes of `plan` run, are voters of one cluster, and are ready.
///
/// # Errors
/// The obstacle, if it cannot be overcome or takes longer than a minute.
pub(super) async fn form(plan: &Plan, client: &Client, io: &mut Io<'_>) -> Result<(), Failure> {
    let (client, mut waiting_for, mut cause) = (client.with_timeout(CALL_TIMEOUT), String::new(), None);
    let steps = async {
        let mut obstacle = Obstacle::Pending("the nodes to answer".to_owned(), None);
        loop {
            match obstacle {
                Obstacle::Fatal(failure) => return Err(failure),
                Obstacle::Pending(next, error) => {
                    if next != waiting_for {
                        io.stage(&format!("waiting for {next}"));
                    }
                    (waiting_for, cause) = (next, error);
                }
            }
            tokio::time::sleep(POLL).await;
            let Err(next) = advance(plan, &client).await else { return Ok(()) };
            obstacle = next;
        }
    };
    let outcome = tokio::time::timeout(FORM_TIMEOUT, steps).await;
    outcome.unwrap_or_else(|_| {
        let cause = cause.map_or_else(String::new, |error| format!(" ({error})"));
        let message =
            format!("the cluster did not form within {FORM_TIMEOUT:?}; waiting for {waiting_for}{cause}");
        let folder = plan.folder.display();
        Err(Failure::new(Exit::Unavailable, "timeout", message)
            .hint(format!("the nodes' logs are in {folder}")))
    })
}

/// Checks the nodes once, and sends the request that is missing, if any.
async fn advance(plan: &Plan, client: &Client) -> Result<(), Obstacle> {
    let only = |addr: &str| client.only(addr).map_err(|error| Obstacle::Fatal(error.into()));
    let mut initialised = Vec::new();
    for node in &plan.nodes {
        let status = only(&node.addr)?.status().await.map_err(pending("the nodes to answer"))?;
        if status.node_id != node.id {
            let who = format!(
                "node {} answers at {}, where node {} was to listen",
                status.node_id, node.addr, node.id
            );
            return Err(Obstacle::Fatal(Failure::failed("local", who)));
        }
        initialised.extend((status.role != NodeRole::Uninitialized).then_some(node.addr.as_str()));
    }
    let election = "the cluster to choose a leader";
    if initialised.is_empty() {
        only(plan.addrs().next().unwrap_or_default())?.init(&[]).await.map_err(pending(election))?;
        return Err(Obstacle::Pending(election.to_owned(), None));
    }
    // Nodes outside the cluster cannot speak for it.
    let cluster = client.among(initialised.iter().copied()).map_err(pending(election))?;
    let members = cluster.members().await.map_err(pending(election))?;
    check_addresses(plan, &members).map_err(Obstacle::Fatal)?;
    if members.leader_id.is_none() {
        return Err(Obstacle::Pending(election.to_owned(), None));
    }
    let is_voter = |id| members.members.iter().any(|it| it.id == id && it.role == MemberRole::Voter);
    if let Some(node) = plan.nodes.iter().find(|node| !is_voter(node.id)) {
        let join = format!("node {} to join", node.id);
        if initialised.contains(&node.addr.as_str()) {
            cluster.add_node(Some(node.id), &node.addr, true).await.map_err(pending(&join))?;
        }
        return Err(Obstacle::Pending(join, None));
    }
    for addr in plan.addrs() {
        only(addr)?.ready().await.map_err(pending("the nodes to be ready"))?;
    }
    Ok(())
}

/// Classifies the error of a request that was sent while waiting for `what`.
fn pending(what: &str) -> impl Fn(Error) -> Obstacle {
    move |error| {
        if exit_of(&error) == Exit::Unavailable || matches!(error, Error::Api { status: 409, .. }) {
            Obstacle::Pending(what.to_owned(), Some(error))
        } else {
            Obstacle::Fatal(error.into())
        }
    }
}

/// Refuses to go on where waiting would be in vain: the cluster in the folder has
/// other ports, or more voters than are started.
fn check_addresses(plan: &Plan, members: &Members) -> Result<(), Failure> {
    for node in &plan.nodes {
        let Some(member) = members.members.iter().find(|member| member.id == node.id) else { continue };
        if member.addr != node.addr {
            let message = format!(
                "node {} of the cluster in {} is known to the others at {}, not at {}",
                node.id,
                plan.folder.display(),
                member.addr,
                node.addr
            );
            let hint = "use the --base-port with which the cluster was formed, or another --data-dir";
            return Err(Failure::failed("local", message).hint(hint));
        }
    }
    let voters = members.members.iter().filter(|member| member.role == MemberRole::Voter);
    let total = voters.clone().count();
    let started = voters.filter(|member| plan.nodes.iter().any(|node| node.id == member.id)).count();
    if total > 0 && started * 2 <= total {
        let message = format!(
            "the cluster in {} has {total} voters, and only {started} of them are started",
            plan.folder.display()
        );
        let most = members.members.iter().map(|member| member.id).max().unwrap_or_default();
        return Err(Failure::failed("local", message).hint(format!("start more, with --nodes {most}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
