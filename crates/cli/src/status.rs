//! `status`: every node and how it is.
//!
//! The members are what the cluster says they are. If no node can say (a cluster that is not
//! formed, or no endpoint that answers with members), the endpoints are asked one by one, so that
//! something useful is shown in any case.

mod advice;
mod config_check;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use kvorum_client::{
    Alarm, Client, ConfigCheck, Error, Member, MemberRole, Members, NodeRole, NodeStatus, Opening,
};
use serde::Serialize;

use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::history::Repeated;
use crate::output::{BAD, GOOD, Io, WARNING, human_size, or_dash};

pub(crate) const HELP: &str = help!(
    "  kvorum status
  kvorum status --endpoints 10.0.0.1:21001,10.0.0.2:21001
  kvorum status -o json | jq -r '.nodes[] | select(.leader).addr'

Below the table it says how many more nodes can fail, and what to do about each
problem. The leader is marked with *. LAG is how many log entries a node is behind the
leader. Nodes at the same revision must show the same HASH, which is told to users
who may read all keys. CERTIFICATE is how long a node's certificate is still valid,
if it has one. The exit code is 5 if no leader is confirmed, and 1 if an alarm is
raised, data is damaged or another cluster was made of a member. Settings that differ
between nodes and a stopped backup are reported, and do not change the exit code."
);

/// Nodes hear of a new leader one after the other. They get this many pauses to agree.
const SETTLING_PAUSES: usize = 6;
const SETTLING_PAUSE: Duration = Duration::from_millis(250);

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    #[command(flatten)]
    repeated: Repeated,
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
    cannot_vote: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert_expires_in_days: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    corruption: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_repair_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    superseded: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    security_warnings: Vec<Opening>,
    error: Option<String>,
    #[serde(skip)]
    membership: Option<MemberRole>,
    /// The leader that it knows of.
    #[serde(skip)]
    follows: Option<u64>,
    /// Bytes that are free on its disk, and bytes that must stay so.
    #[serde(skip)]
    disk: Option<(u64, u64)>,
}

#[derive(Debug, Serialize)]
struct Overview {
    cluster_id: Option<String>,
    leader_id: Option<u64>,
    /// The alarms that any of the nodes knows of.
    alarms: BTreeSet<Alarm>,
    nodes: Vec<Node>,
    #[serde(flatten)]
    config_check: ConfigCheck,
}

impl Overview {
    /// Whether it is free of the contradictions that a failure leaves for a moment: a node that has not
    /// heard of the new leader, or a leader that has not noticed that its majority is gone.
    fn is_settled(&self) -> bool {
        let voters = || self.nodes.iter().filter(|node| node.membership == Some(MemberRole::Voter));
        let silent = voters().filter(|node| !node.reachable).count();
        let leads_too_few = self.leader_id.is_some() && silent > 0 && 2 * silent >= voters().count();
        !leads_too_few && !self.nodes.iter().any(|node| self.is_behind(node))
    }

    /// Whether a node that answers has not heard of the leader.
    fn is_behind(&self, node: &Node) -> bool {
        let differs = self.leader_id.is_some() && node.follows != self.leader_id;
        differs && node.reachable && !node.ready && node.corruption.is_none()
    }
}

async fn look(client: &Client) -> Result<Overview, Error> {
    match members(client).await {
        Ok(members) if !members.members.is_empty() => Ok(from_members(members)),
        Ok(_) => Ok(from_endpoints(client).await),
        Err(error @ Error::Transport { .. }) => Err(error),
        Err(error) => {
            let overview = from_endpoints(client).await;
            if overview.nodes.iter().any(|node| node.reachable) { Ok(overview) } else { Err(error) }
        }
    }
}

/// The clusters of the endpoints, if there are several of these, each with one that has named it in time.
async fn clusters(client: Client) -> BTreeMap<String, String> {
    let client = &client.with_timeout(4 * SETTLING_PAUSE);
    let endpoints: Vec<_> = client.endpoints().collect();
    let asked = endpoints.iter().filter(|_| endpoints.len() > 1).map(|endpoint| async move {
        Some((client.only(endpoint).ok()?.status().await.ok()?.cluster_id?, (*endpoint).to_owned()))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

pub(crate) async fn status(args: StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let (overview, clusters) = tokio::join!(look(&client), clusters(args.client.client()?));
    let mut overview = overview?;
    // Nodes that do not answer may make each look slow.
    let settling = async {
        for _ in 0..SETTLING_PAUSES {
            if overview.is_settled() {
                break;
            }
            tokio::time::sleep(SETTLING_PAUSE).await;
            let Ok(later) = look(&client).await else { break };
            overview = later;
        }
    };
    let _ = tokio::time::timeout(args.client.timeout_or(kvorum_client::DEFAULT_TIMEOUT) / 2, settling).await;
    let connection = &args.client.connection;
    let cluster = args.repeated.bound(connection, &client).text();
    if io.is_json() {
        io.json(&overview)?;
    } else {
        // Nodes name the other options that this command needs.
        let place = Repeated::default().bound(connection, &client).text();
        let openings = overview.nodes.iter_mut().flat_map(|node| &mut node.security_warnings);
        for opening in openings.filter(|opening| opening.command.starts_with("kvorum auth ")) {
            opening.command = format!("{} {place}", opening.command);
        }
        let node = args.repeated.at("endpoints", &connection.answering(&client)).text();
        print(&overview, &cluster, &node, io)?;
    }
    if clusters.len() > 1 {
        let places: Vec<_> = clusters.iter().map(|(id, endpoint)| format!("{id} at {endpoint}")).collect();
        io.note(&format!(
            "warning: the endpoints belong to different clusters ({}), and clients may write to each; stop the \
             nodes of those that are not wanted, and start them with empty data folders",
            places.join(", ")
        ));
    }
    if let Some(superseded) = overview.nodes.iter().find_map(|node| node.superseded.as_ref()) {
        let hint = "clients may write to both; see \"Losing a majority\" in docs/how-to/disaster-recovery.md";
        return Err(Failure::failed("superseded", superseded).hint(hint));
    }
    if overview.leader_id.is_some() {
        if !overview.alarms.is_empty() {
            let hint = format!(
                "fix its cause: NOSPACE then ends by itself, others end with `kvorum alarm disarm {cluster}`"
            );
            return Err(Failure::failed("alarm", "an alarm is raised").hint(hint));
        }
        if overview.nodes.iter().any(|node| node.corruption.is_some()) {
            let hint = "nodes repair that themselves if they can; see \"Damaged data\" in docs/how-to/disaster-recovery.md";
            return Err(Failure::failed("storage_corrupt", "the data of a node is damaged").hint(hint));
        }
        return Ok(());
    }
    let fresh = overview.nodes.iter().all(|node| !node.reachable || node.role == "uninitialized");
    Err(if fresh {
        Failure::new(Exit::Unavailable, "uninitialized", "the nodes that answer belong to no cluster yet")
            .hint("to join a cluster, check --join and the nodes' logs; to create one, run `kvorum init`")
    } else {
        Failure::new(Exit::Unavailable, "unavailable", "no leader is confirmed")
            .hint("a majority of the voters must be running and reach each other")
    })
}

/// Prints the table, and below it all that is wrong. The options are those of [`advice::of`].
fn print(overview: &Overview, cluster: &str, node: &str, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut header =
        vec!["ID", "ADDRESS", "ROLE", "TERM", "APPLIED", "LAG", "SIZE", "REVISION", "HASH", "VERSION"];
    let mut rows: Vec<_> = overview.nodes.iter().map(row).collect();
    if overview.nodes.iter().any(|node| node.cert_expires_in_days.is_some()) {
        header.push("CERTIFICATE");
        for (row, node) in rows.iter_mut().zip(&overview.nodes) {
            row.push(or_dash(node.cert_expires_in_days.map(days)));
        }
    }
    // Colours come last, for they take no room in a column.
    let mut nodes = overview.nodes.iter().peekable();
    for line in io.laid_out(&header, rows) {
        match nodes.next_if(|node| line.contains(&node.addr)) {
            Some(node) if !node.reachable => io.line_in(BAD, &line)?,
            Some(node) if !node.ready => io.line_in(WARNING, &line)?,
            Some(node) if node.leader => io.line_in(GOOD, &line)?,
            _ => io.line(&line)?,
        }
    }
    for advice in advice::of(overview, cluster, node)
        .into_iter()
        .chain(config_check::advice(&overview.config_check, cluster))
    {
        io.line_in(advice.style, &advice.words)?;
        advice.steps.lines().try_for_each(|step| io.line(&format!("  {step}")))?;
    }
    let open = overview.nodes.iter().filter_map(|node| Some((node.id?, &node.security_warnings[..])));
    warnings(open).iter().try_for_each(|warning| io.line_in(WARNING, warning))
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
    Overview {
        cluster_id: members.cluster_id,
        leader_id: members.leader_id,
        alarms,
        nodes,
        config_check: members.config_check,
    }
}

fn from_member(member: Member) -> Node {
    let seen = member.status.map(from_status).unwrap_or_default();
    let error = member.error.or_else(|| (!member.reachable).then(|| "it does not answer".to_owned()));
    Node {
        id: Some(member.id),
        role: if seen.role.is_empty() { member.role.name().to_owned() } else { seen.role },
        addr: member.addr,
        leader: member.leader,
        membership: Some(member.role),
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
    let mut overview =
        Overview { cluster_id: None, leader_id: None, alarms, nodes, config_check: ConfigCheck::default() };
    let answers = endpoints.iter().map(|endpoint| async { client.only(endpoint)?.status().await });
    for (addr, answer) in endpoints.iter().zip(join_all(answers).await) {
        let node = match answer {
            Ok(status) => {
                overview.cluster_id = overview.cluster_id.or_else(|| status.cluster_id.clone());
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
    // A leader that was cut off may not know yet that it has a successor.
    let latest = overview.nodes.iter().filter(|node| node.follows.is_some()).max_by_key(|node| node.term);
    overview.leader_id = latest.and_then(|node| node.follows);
    for node in &mut overview.nodes {
        node.leader = node.id.is_some() && node.id == overview.leader_id;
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
        leader: false,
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
        cannot_vote: status.cannot_vote,
        cert_expires_in_days: status.cert_expires_in_days,
        corruption: status.corruption,
        last_repair_ms: status.last_repair_ms,
        superseded: status.superseded,
        security_warnings: status.security_warnings,
        error: None,
        membership: None,
        follows: status.leader_id,
        disk: status.disk_free_bytes.zip(status.disk_reserve_bytes),
    }
}

/// How long a certificate is still valid.
fn days(left: i64) -> String {
    if left < 0 { "expired".to_owned() } else { format!("{left}d") }
}

fn row(node: &Node) -> Vec<String> {
    // A node believes that it leads until it hears otherwise, also without a majority.
    let role = match node.role.as_str() {
        _ if node.leader => "leader *",
        "leader" => "voter",
        role => role,
    };
    vec![
        or_dash(node.id),
        node.addr.clone(),
        role.to_owned(),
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
