//! `status`: every node and how it is.
//!
//! The members are what the cluster says they are. If no node can say (a cluster that is not
//! formed, or no endpoint that answers with members), the endpoints are asked one by one, so that
//! something useful is shown in any case.

use std::collections::BTreeSet;

use clap::Args;
use futures_util::future::join_all;
use kvorum_client::{Alarm, Client, Error, Member, Members, NodeRole, NodeStatus, Opening};
use serde::Serialize;

use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, human_size, or_dash};

pub(crate) const HELP: &str = help!(
    "  kvorum status
  kvorum status --endpoints 10.0.0.1:21001,10.0.0.2:21001
  kvorum status -o json | jq -r '.nodes[] | select(.leader).addr'

The leader is marked with *. LAG is how many log entries a node is behind the
leader. Nodes at the same revision must show the same HASH, which is told to users
who may read all keys. CERTIFICATE is how long a node's certificate is still valid,
if it has one. The exit code is 5 if no leader is confirmed, and 1 if an alarm is
raised, data is damaged or another cluster was made of a member."
);

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// One line of the table; the names are those of the JSON form.
#[derive(Debug, Default, Serialize)]
struct Node {
    id: Option<u64>,
    addr: String,
    role: String,
    leader: bool,
    reachable: bool,
    term: Option<u64>,
    applied_index: Option<u64>,
    lag: Option<u64>,
    data_bytes: Option<u64>,
    revision: Option<i64>,
    state_hash: Option<String>,
    version: Option<String>,
    ready: bool,
    not_ready_reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate_days: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    damage: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rebuilt_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    superseded: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    open: Vec<Opening>,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Overview {
    cluster_id: Option<String>,
    leader_id: Option<u64>,
    /// The alarms that any of the nodes knows of.
    alarms: BTreeSet<Alarm>,
    nodes: Vec<Node>,
}

pub(crate) async fn status(args: StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let overview = match members(&client).await {
        Ok(members) if !members.members.is_empty() => from_members(members),
        Ok(_) => from_endpoints(&client).await,
        Err(error @ Error::Transport { .. }) => return Err(error.into()),
        Err(error) => {
            let overview = from_endpoints(&client).await;
            if !overview.nodes.iter().any(|node| node.reachable) {
                return Err(error.into());
            }
            overview
        }
    };
    if io.is_json() {
        io.json(&overview)?;
    } else {
        print(&overview, io)?;
    }
    if let Some(superseded) = overview.nodes.iter().find_map(|node| node.superseded.as_ref()) {
        let hint = "clients may write to both; see \"Losing a majority\" in docs/emergency.md";
        return Err(Failure::failed("superseded", superseded).hint(hint));
    }
    if overview.leader_id.is_some() {
        if !overview.alarms.is_empty() {
            let hint = "mend what it is for: NOSPACE then ends by itself, others by `kvorum alarm disarm`";
            return Err(Failure::failed("alarm", "an alarm is raised").hint(hint));
        }
        if overview.nodes.iter().any(|node| node.damage.is_some()) {
            let hint = "nodes mend that themselves if they can; see \"Damaged data\" in docs/emergency.md";
            return Err(Failure::failed("damage", "the data of a node is damaged").hint(hint));
        }
        return Ok(());
    }
    let fresh = overview.nodes.iter().all(|node| !node.reachable || node.role == "uninitialized");
    Err(if fresh {
        Failure::new(Exit::Unavailable, "uninitialized", "the nodes that answer belong to no cluster yet")
            .hint("form one with `kvorum init`")
    } else {
        Failure::new(Exit::Unavailable, "unavailable", "no leader is confirmed")
            .hint("a majority of the voters must be running and reach each other")
    })
}

/// Prints the table, and below it all that is wrong.
fn print(overview: &Overview, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut header =
        vec!["ID", "ADDRESS", "ROLE", "TERM", "APPLIED", "LAG", "SIZE", "REVISION", "HASH", "VERSION"];
    let mut rows: Vec<_> = overview.nodes.iter().map(row).collect();
    if overview.nodes.iter().any(|node| node.certificate_days.is_some()) {
        header.push("CERTIFICATE");
        for (row, node) in rows.iter_mut().zip(&overview.nodes) {
            row.push(or_dash(node.certificate_days.map(days)));
        }
    }
    io.rows(&header, rows)?;
    for node in &overview.nodes {
        let who = node.id.map_or_else(String::new, |id| format!("node {id} at "));
        if let Some(error) = &node.error {
            io.line(&format!("{who}{} is unreachable: {error}", node.addr))?;
        } else if let Some(reason) = &node.not_ready_reason {
            io.line(&format!("{who}{} is not ready: {reason}", node.addr))?;
        }
        // A node that serves nobody for it has said so above.
        if let Some(damage) = node.damage.as_ref().filter(|_| node.not_ready_reason != node.damage) {
            io.line(&format!("{who}{} has compared its data: {damage}", node.addr))?;
        }
    }
    for Alarm { member_id, alarm } in &overview.alarms {
        io.line(&format!("the alarm {alarm} of member {member_id} is raised"))?;
    }
    let open = overview.nodes.iter().filter_map(|node| Some((node.id?, &node.open[..])));
    warnings(open).iter().try_for_each(|warning| io.line(warning))
}

/// Tells each way in which these nodes are open once, with its command on a line of its own.
pub(crate) fn warnings<'a>(nodes: impl Iterator<Item = (u64, &'a [Opening])>) -> Vec<String> {
    let mut found: Vec<(&Opening, Vec<String>)> = Vec::new();
    for (id, opening) in nodes.flat_map(|(id, open)| open.iter().map(move |opening| (id, opening))) {
        match found.iter_mut().find(|(known, _)| *known == opening) {
            Some((_, ids)) => ids.push(id.to_string()),
            None => found.push((opening, vec![id.to_string()])),
        }
    }
    let told = found.into_iter().map(|(Opening { message, command, .. }, ids)| {
        let (nodes, are) = if ids.len() == 1 { ("node", "is") } else { ("nodes", "are") };
        format!("warning: {nodes} {} {are} open: {message}:\n  {command}", ids.join(", "))
    });
    told.collect()
}

/// The members as a node sees them that has a leader, or else as the first one does that answers:
/// one that is cut off says nothing of the others.
async fn members(client: &Client) -> Result<Members, Error> {
    let first = client.members().await?;
    if first.leader_id.is_some() || first.members.is_empty() {
        return Ok(first);
    }
    let others = client.endpoints().filter(|endpoint| *endpoint != client.preferred_endpoint());
    let asked = others.map(|endpoint| async { client.only(endpoint)?.members().await });
    let better = join_all(asked).await.into_iter().flatten().find(|members| members.leader_id.is_some());
    Ok(better.unwrap_or(first))
}

fn from_members(members: Members) -> Overview {
    let statuses = members.members.iter().filter_map(|member| member.status.as_ref());
    let alarms = statuses.flat_map(|status| status.alarms.iter().cloned()).collect();
    let nodes = members.members.into_iter().map(from_member).collect();
    Overview { cluster_id: members.cluster_id, leader_id: members.leader_id, alarms, nodes }
}

fn from_member(member: Member) -> Node {
    let seen = member.status.map(from_status).unwrap_or_default();
    let error = match member.error {
        None if !member.reachable => Some("it does not answer".to_owned()),
        // Its name and address are told already.
        Some(error) => {
            Some(error.split_once(" can't be reached: ").map_or(error.clone(), |(_, why)| why.to_owned()))
        }
        None => None,
    };
    Node {
        id: Some(member.id),
        role: if seen.role.is_empty() { member.role.name().to_owned() } else { seen.role },
        addr: member.addr,
        leader: member.leader,
        reachable: member.reachable,
        // What is not there is not up to date.
        lag: member.lag.filter(|_| member.reachable),
        error,
        ..seen
    }
}

async fn from_endpoints(client: &Client) -> Overview {
    let endpoints: Vec<_> = client.endpoints().map(str::to_owned).collect();
    let (alarms, nodes) = (BTreeSet::new(), Vec::new());
    let mut overview = Overview { cluster_id: None, leader_id: None, alarms, nodes };
    let answers = endpoints.iter().map(|endpoint| async { client.only(endpoint)?.status().await });
    for (addr, answer) in endpoints.iter().zip(join_all(answers).await) {
        let node = match answer {
            Ok(status) => {
                overview.cluster_id = overview.cluster_id.or_else(|| status.cluster_id.clone());
                overview.leader_id = overview.leader_id.or(status.leader_id);
                overview.alarms.extend(status.alarms.iter().cloned());
                from_status(status)
            }
            Err(error) => {
                let role = "unknown".to_owned();
                Node { addr: addr.clone(), role, error: Some(error.to_string()), ..Node::default() }
            }
        };
        overview.nodes.push(node);
    }
    overview
}

fn from_status(status: NodeStatus) -> Node {
    let role = match status.role {
        NodeRole::Leader => "leader",
        NodeRole::Follower => "follower",
        NodeRole::Candidate => "candidate",
        NodeRole::Learner => "learner",
        NodeRole::Uninitialized => "uninitialized",
        NodeRole::Unknown => "unknown",
    };
    Node {
        id: Some(status.node_id),
        addr: status.addr,
        role: role.to_owned(),
        leader: status.role == NodeRole::Leader,
        reachable: true,
        term: Some(status.term),
        applied_index: status.applied_index,
        lag: None,
        data_bytes: Some(status.data_bytes),
        revision: Some(status.revision),
        state_hash: status.state_hash,
        version: Some(status.version),
        ready: status.ready,
        not_ready_reason: status.not_ready_reason,
        certificate_days: status.certificate_days,
        damage: status.damage,
        rebuilt_ms: status.rebuilt_ms,
        superseded: status.superseded,
        open: status.open,
        error: None,
    }
}

/// How long a certificate is still valid.
fn days(left: i64) -> String {
    if left < 0 { "expired".to_owned() } else { format!("{left}d") }
}

fn row(node: &Node) -> Vec<String> {
    let mark = if node.leader { " *" } else { "" };
    vec![
        or_dash(node.id),
        node.addr.clone(),
        format!("{}{mark}", node.role),
        or_dash(node.term),
        or_dash(node.applied_index),
        or_dash(node.lag),
        or_dash(node.data_bytes.map(human_size)),
        or_dash(node.revision),
        or_dash(node.state_hash.as_deref()),
        or_dash(node.version.as_deref()),
    ]
}

#[cfg(test)]
mod tests;
