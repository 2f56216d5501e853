//! `status`: shows the health of every node.
//!
//! The node list comes from the cluster's membership. If that is unavailable (the cluster is not
//! bootstrapped, or no endpoint returns members), each endpoint is queried directly, so that the output is
//! still useful.

mod advice;
mod wait;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use futures_util::future::{Either, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use kvorum_client::{
    Advice, Alarm, BackupHealth, Client, ConfigCheck, Error, ErrorCode, Member, MemberRole, Members,
    NodeStatus, SecurityWarning,
};
use serde::Serialize;

pub(crate) use self::advice::Placeholders;
use crate::args::{ClientArgs, help, parse_duration};
use crate::failure::{Exit, Failure};
use crate::history::ReusableOptions;
use crate::output::{BAD, GOOD, Io, WARNING, escape, human_size, or_dash};

pub(crate) const HELP: &str = help!(
    "  kvorum status
  kvorum status --endpoints 10.0.0.1:21001,10.0.0.2:21001
  kvorum status --wait 2m
  kvorum status -o json | jq -r '.nodes[] | select(.leader).client_addr'

The lines below the table say how many more nodes can fail, and how to fix each
problem. The leader is marked with *. LAG is the number of log entries by which a node
trails the leader, and BEHIND, shown if there are learners, the same in seconds. PRIORITY
is shown if the nodes differ in `leader_priority`. A standby is a learner that is not
to be promoted.

Nodes at the same revision must have the same HASH, which is shown
only to users who may read all keys. CERTIFICATE is the remaining validity of a node's
certificate, if it has one. The exit code is 5 if no leader is confirmed, and 1 if an
alarm is active, data is corrupt, a disk has stalled, a running node's peer port is
blocked, a new cluster was forced from a member, the endpoints belong to different clusters,
continuous backup is failing, or settings differ between nodes.

With --wait, the exit code is 0 as soon as every voter is ready and has applied what was
committed when the command started, so the next node can be restarted. At the deadline it
is 5, and the error names the other voters, or 1 for an alarm or a split brain. Learners,
a failing backup and settings that differ are shown, but do not affect the exit code."
);

/// Nodes learn of a new leader at different times. Poll up to this many times for them to agree.
const MAX_SETTLE_POLLS: usize = 6;
const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for another node, once one without a leader has responded.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Wait up to this long until every voter is ready and has caught up: 30s, 2m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    repeated: ReusableOptions,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// One row of the table. The field names are those of the JSON output.
#[derive(Debug, Default, Serialize)]
#[expect(clippy::struct_excessive_bools, reason = "these are independent facts about the node")]
struct Node {
    id: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The peer address.
    addr: String,
    client_addr: String,
    role: String,
    leader: bool,
    leader_priority: Option<u8>,
    reachable: bool,
    term: Option<u64>,
    applied_index: Option<u64>,
    lag: Option<u64>,
    lag_seconds: Option<u64>,
    data_bytes: Option<u64>,
    revision: Option<i64>,
    state_hash: Option<String>,
    version: Option<String>,
    /// The cluster's feature level, and the highest that the node supports.
    feature_level: Option<u8>,
    max_feature_level: Option<u8>,
    auto_finalize: Option<bool>,
    ready: bool,
    not_ready_reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cannot_vote: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stalled_fsync_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    blocked_peers: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cert_expires_in_days: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    corruption: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_repair_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    split_brain: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    security_warnings: Vec<SecurityWarning>,
    error: Option<String>,
    #[serde(skip)]
    log_diverged: bool,
    #[serde(skip)]
    membership: Option<MemberRole>,
    /// The leader according to this node.
    #[serde(skip)]
    follows: Option<u64>,
}

#[derive(Debug, Default, Serialize)]
struct Overview {
    cluster_id: Option<String>,
    leader_id: Option<u64>,
    /// The alarms reported by any node.
    alarms: BTreeSet<Alarm>,
    nodes: Vec<Node>,
    advice: Vec<Advice>,
    /// The endpoint that has reported the membership.
    #[serde(skip)]
    endpoint: String,
    backup_health: BackupHealth,
    #[serde(flatten)]
    config_check: ConfigCheck,
}

impl Overview {
    /// Returns whether the overview is free of the transient inconsistencies of a failover: a node that has
    /// not learned of the new leader, or a leader that has not noticed its loss of quorum.
    fn is_settled(&self) -> bool {
        let voters = || self.nodes.iter().filter(|node| node.membership == Some(MemberRole::Voter));
        let unreachable = voters().filter(|node| !node.reachable).count();
        let lacks_quorum = self.leader_id.is_some() && unreachable > 0 && 2 * unreachable >= voters().count();
        !lacks_quorum && !self.nodes.iter().any(|node| self.has_stale_leader(node))
    }

    /// Returns the error for a node that is running, but has a stalled disk or a blocked peer port.
    fn gray_failure(&self) -> Option<Failure> {
        self.advice.iter().find_map(|advice| {
            let (code, message) = match (advice.code.as_str(), advice.node_id?) {
                ("disk_stalled", id) => ("disk_stalled", format!("the disk of node {id} has stalled")),
                ("peer_port_blocked", id) => {
                    ("peer_port_blocked", format!("the peer port of node {id} is unreachable"))
                }
                _ => return None,
            };
            Some(Failure::failed(code, message).hint("see \"Gray failures\" in docs/how-to/operations.md"))
        })
    }

    /// Returns the error for a failing backup, or else for a setting that differs between nodes.
    fn verdict_failure(&self) -> Option<Failure> {
        // An unknown verdict alone must not fail, because a rolling upgrade waits for this command.
        if self.backup_health == BackupHealth::Unknown && self.config_check != ConfigCheck::default() {
            let message = "the node gives no verdict, but has findings on backups or settings";
            return Some(Failure::failed("backup_unknown", message).hint("`-o json` shows them"));
        }

        let is_failing = self.backup_health == BackupHealth::Failing;
        let is_cause = |code: &str| code == "config_mismatch" || (is_failing && code.starts_with("backup_"));
        let advice = self.advice.iter().find(|advice| is_cause(&advice.code))?;
        Some(Failure::failed(advice.code.as_str(), advice.message.as_str()))
    }

    /// Returns whether a reachable node has not learned of the leader.
    fn has_stale_leader(&self, node: &Node) -> bool {
        let differs = self.leader_id.is_some() && node.follows != self.leader_id;
        differs && node.reachable && !node.ready && node.corruption.is_none()
    }
}

async fn fetch_overview(client: &Client) -> Result<Overview, Error> {
    match members(client).await {
        Ok((members, at)) if !members.members.is_empty() => Ok(from_members(members, at)),
        Ok(_) => Ok(from_endpoints(client).await),
        Err(error @ Error::Transport { .. }) => Err(error),
        Err(error) => {
            let overview = from_endpoints(client).await;
            if overview.nodes.iter().any(|node| node.reachable) { Ok(overview) } else { Err(error) }
        }
    }
}

/// Returns the error for endpoints that belong to different clusters.
async fn split_brain(client: Client) -> Option<Failure> {
    client.endpoints().nth(1)?;
    let clusters = client.clusters().await;
    let descriptions: Vec<_> = clusters.iter().map(|(id, at)| format!("{id} at {}", at.join(", "))).collect();
    let message = format!("the endpoints belong to different clusters: {}", descriptions.join("; "));
    let hint = "clients may write to each; stop the nodes of the unwanted cluster, and restart them with empty data directories";
    (clusters.len() > 1).then(|| Failure::failed("split_brain", message).hint(hint))
}

pub(crate) async fn status(args: StatusArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let split_brain = Box::pin(split_brain(args.client.client()?));
    let (overview, pending, split_brain) = if let Some(limit) = args.wait {
        // The endpoints are compared last, because they may all be down at first.
        let (overview, pending) = Box::pin(wait::poll(&client, limit)).await?;
        (overview, Some(pending), split_brain.await)
    } else {
        let (overview, split_brain) = tokio::join!(fetch_overview(&client), split_brain);
        let mut overview = overview?;

        // Unresponsive nodes can make each poll slow, so the polling has an overall timeout.
        let timeout = args.client.timeout_or(kvorum_client::DEFAULT_TIMEOUT) / 2;
        let _ = tokio::time::timeout(timeout, poll_until_settled(&client, &mut overview)).await;
        (overview, None, split_brain)
    };

    // A split brain that a node reports takes precedence over one that is found by comparing the endpoints.
    let reported = overview.nodes.iter().find_map(|node| node.split_brain.as_ref()).map(|description| {
        let hint = "clients may write to both; see \"Split brain\" in docs/how-to/disaster-recovery.md";
        Failure::failed("split_brain", description).hint(hint)
    });
    let split_brain = reported.or(split_brain);

    let connection = &args.client.connection;
    let cluster = args.repeated.with_cluster(connection, &client).text();
    if io.is_json() {
        io.json(&overview)?;
    } else if split_brain.is_some() {
        // The table may be that of the abandoned cluster, which the advice would repair.
        print_table(&overview, io)?;
    } else {
        let target = ReusableOptions::default().with_cluster(connection, &client).text();
        let node = args.repeated.with_option("endpoints", &connection.as_written(&overview.endpoint)).text();
        print_table(&overview, io)?;
        print_advice(&overview, &Placeholders { cluster: &cluster, target: &target, node: &node }, io)?;
    }

    if let Some(failure) = split_brain {
        return Err(failure);
    }
    match pending {
        Some(pending) => wait::verdict(&overview, &pending, &cluster),
        None => check_health(&overview, &cluster),
    }
}

/// Refreshes `overview` from the same node until it is settled, a request fails, or the polls are used up.
async fn poll_until_settled(client: &Client, overview: &mut Overview) {
    for _ in 0..MAX_SETTLE_POLLS {
        if overview.is_settled() {
            break;
        }
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        let node = client.only(&overview.endpoint).unwrap_or_else(|_| client.clone());
        let Ok(later) = fetch_overview(&node).await else { break };
        *overview = later;
    }
}

/// Fails with the first problem found, which decides the exit code. `cluster` has the options that select the
/// cluster in a hint.
fn check_health(overview: &Overview, cluster: &str) -> Result<(), Failure> {
    if overview.leader_id.is_none() {
        return Err(no_leader_failure(overview));
    }
    if !overview.alarms.is_empty() {
        let hint = format!(
            "fix the cause: NOSPACE then clears automatically; clear others with `kvorum alarm disarm {cluster}`"
        );
        return Err(Failure::failed("alarm", "an alarm is active").hint(hint));
    }
    if overview.nodes.iter().any(|node| node.log_diverged) {
        let hint = "that node waits for you; see \"Rolled-back node\" in docs/how-to/disaster-recovery.md";
        return Err(
            Failure::failed(ErrorCode::LogDiverged, "a node's log contradicts the leader's").hint(hint)
        );
    }
    if overview.nodes.iter().any(|node| node.corruption.is_some()) {
        let hint = "nodes repair themselves if they can; see \"Data corruption\" in docs/how-to/disaster-recovery.md";
        return Err(Failure::failed(ErrorCode::StorageCorrupt, "a node's data is corrupt").hint(hint));
    }
    if let Some(failure) = overview.gray_failure().or_else(|| overview.verdict_failure()) {
        return Err(failure);
    }
    Ok(())
}

/// Builds the failure for nodes that have no leader, which may be because they have no cluster yet.
fn no_leader_failure(overview: &Overview) -> Failure {
    let is_fresh = overview.nodes.iter().all(|node| !node.reachable || node.role == "uninitialized");
    if is_fresh {
        let message = "the reachable nodes belong to no cluster yet";
        return Failure::new(Exit::Unavailable, ErrorCode::Uninitialized, message)
            .hint("to join a cluster, check --join and the nodes' logs; to create one, run `kvorum init`");
    }
    Failure::new(Exit::Unavailable, ErrorCode::Unavailable, "no leader is confirmed")
        .hint("a quorum of voters must be running and able to reach each other")
}

fn print_table(overview: &Overview, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut header =
        vec!["ID", "ADDRESS", "ROLE", "TERM", "APPLIED", "LAG", "SIZE", "REVISION", "HASH", "VERSION"];
    let mut rows: Vec<_> = overview.nodes.iter().map(|node| row(overview, node)).collect();
    add_names(&mut header, &mut rows, overview.nodes.iter().map(|node| node.name.as_deref()).collect());

    // Optional columns appear only if they have something to show.
    let mut add_column = |title, cell: fn(&Node) -> String| {
        header.push(title);
        for (row, node) in rows.iter_mut().zip(&overview.nodes) {
            row.push(cell(node));
        }
    };
    if overview.nodes.iter().any(|node| node.cert_expires_in_days.is_some()) {
        add_column("CERTIFICATE", |node| or_dash(node.cert_expires_in_days.map(days)));
    }
    if overview.nodes.iter().filter_map(|node| node.leader_priority).collect::<BTreeSet<_>>().len() > 1 {
        add_column("PRIORITY", |node| or_dash(node.leader_priority));
    }
    if overview.nodes.iter().any(|node| node.role == "learner") {
        add_column("BEHIND", |node| or_dash(node.lag_seconds.map(|seconds| format!("{seconds}s"))));
    }

    // Apply colours after layout, because escape codes have no width.
    let mut nodes = overview.nodes.iter().peekable();
    for line in io.render_rows(&header, rows) {
        match nodes.next_if(|node| line.contains(&node.client_addr)) {
            Some(node) if !node.reachable => io.styled_line(BAD, &line)?,
            Some(node) if !node.ready => io.styled_line(WARNING, &line)?,
            Some(node) if node.leader => io.styled_line(GOOD, &line)?,
            _ => io.line(&line)?,
        }
    }
    Ok(())
}

/// Prints any problems.
fn print_advice(
    overview: &Overview,
    placeholders: &Placeholders<'_>,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    for advice in advice::for_cluster(overview, placeholders) {
        io.styled_line(advice.style, &advice.message)?;
        for step in advice.steps.lines() {
            io.line(&format!("  {step}"))?;
        }
    }
    Ok(())
}

/// Returns the membership as seen by a node that has a leader, or else by the first node that responds, and that
/// node's endpoint. A partitioned node cannot report on the others.
async fn members(client: &Client) -> Result<(Members, &str), Error> {
    let first = async { client.members().await.map(|members| Some((members, client.preferred_endpoint()))) };
    // The client tries the endpoints in turn, so those of a silent region would use up its timeout.
    let hedges = client.endpoints().filter(|it| *it != client.preferred_endpoint()).map(async |endpoint| {
        tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        let members = client.only(endpoint)?.members().await.ok();
        Ok(members.filter(|it| !it.members.is_empty()).map(|members| (members, endpoint)))
    });
    let mut responses: FuturesUnordered<_> = hedges.map(Either::Right).chain([Either::Left(first)]).collect();
    let mut best = loop {
        if let Some(seen) = responses.next().await.expect("the first request yields a result")? {
            break seen;
        }
    };
    let deadline = tokio::time::Instant::now() + OTHER_NODES_TIMEOUT;
    while best.0.leader_id.is_none()
        && let Ok(Some(response)) = tokio::time::timeout_at(deadline, responses.next()).await
    {
        let is_better = |seen: &(Members, _)| seen.0.leader_id.is_some() || best.0.members.is_empty();
        best = response.ok().flatten().filter(is_better).unwrap_or(best);
    }
    Ok(best)
}

fn from_members(mut members: Members, endpoint: &str) -> Overview {
    if members.backup_health == BackupHealth::Unknown {
        members.advice.push(Advice::unknown_verdict());
    }

    let statuses = members.members.iter().filter_map(|member| member.status.as_ref());
    let alarms = statuses.flat_map(|status| status.alarms.iter().cloned()).collect();
    let nodes = members.members.into_iter().map(from_member).collect();
    Overview {
        cluster_id: members.cluster_id,
        leader_id: members.leader_id,
        alarms,
        nodes,
        advice: members.advice,
        endpoint: endpoint.to_owned(),
        backup_health: members.backup_health,
        config_check: members.config_check,
    }
}

fn from_member(member: Member) -> Node {
    let reported = member.status.map_or_default(from_status);
    let error = match member.error {
        None if !member.reachable => Some("no response".to_owned()),
        error => error,
    };
    Node {
        id: Some(member.id),
        role: if reported.role.is_empty() { member.role.name().to_owned() } else { reported.role },
        name: member.name,
        client_addr: member.client_addr,
        addr: member.addr,
        leader: member.leader,
        leader_priority: member.leader_priority,
        membership: Some(member.role),
        reachable: member.reachable,
        // The lag of an unreachable node is stale.
        lag: if member.reachable { member.lag } else { None },
        error,
        ..reported
    }
}

async fn from_endpoints(client: &Client) -> Overview {
    let endpoints: Vec<_> = client.endpoints().map(str::to_owned).collect();
    let mut overview = Overview::default();
    let mut members = Vec::new();
    let responses = endpoints.iter().map(|endpoint| async { client.only(endpoint)?.status().await });
    for (addr, response) in endpoints.iter().zip(join_all(responses).await) {
        let node = match response {
            Ok(status) => {
                overview.cluster_id = overview.cluster_id.or_else(|| status.cluster_id.clone());
                overview.alarms.extend(status.alarms.iter().cloned());
                members.push(as_member(addr, status.clone()));
                Node { client_addr: addr.clone(), ..from_status(status) }
            }
            Err(error) => {
                let role = "unknown".to_owned();
                let error = Some(error.to_string());
                Node { addr: addr.clone(), client_addr: addr.clone(), role, error, ..Node::default() }
            }
        };
        overview.nodes.push(node);
    }

    // A partitioned leader may not know yet that it has been replaced, so trust the highest term.
    let latest = overview.nodes.iter().filter(|node| node.follows.is_some()).max_by_key(|node| node.term);
    overview.leader_id = latest.and_then(|node| node.follows);
    for node in &mut overview.nodes {
        node.leader = node.id.is_some() && node.id == overview.leader_id;
    }

    overview.advice = kvorum_api::advise(&members, overview.leader_id);
    // That needs the status of every member.
    overview.advice.retain(|advice| advice.code != "upgrade_not_finalized");
    overview
}

/// Describes the node that reported `status` at `endpoint`, whose role in the membership is unknown.
fn as_member(endpoint: &str, status: NodeStatus) -> Member {
    Member {
        id: status.node_id,
        name: status.name.clone(),
        addr: status.addr.clone(),
        client_addr: endpoint.to_owned(),
        pending_addr: None,
        role: MemberRole::Unknown,
        leader: false,
        leader_priority: Some(status.leader_priority),
        reachable: true,
        matched_index: None,
        lag: None,
        status: Some(status),
        error: None,
    }
}

fn from_status(status: NodeStatus) -> Node {
    Node {
        id: Some(status.node_id),
        name: status.name,
        addr: status.addr,
        role: serde_json::json!(status.role).as_str().unwrap_or_default().to_owned(),
        leader_priority: Some(status.leader_priority),
        reachable: true,
        term: Some(status.term),
        applied_index: status.applied_index,
        lag_seconds: Some(status.lag_seconds),
        data_bytes: Some(status.data_bytes),
        revision: Some(status.revision),
        state_hash: status.state_hash,
        version: Some(status.version),
        feature_level: Some(status.feature_level),
        max_feature_level: Some(status.max_feature_level),
        auto_finalize: Some(status.auto_finalize),
        ready: status.ready,
        not_ready_reason: status.not_ready_reason,
        cannot_vote: status.cannot_vote,
        stalled_fsync_seconds: status.stalled_fsync_seconds,
        blocked_peers: status.blocked_peers,
        cert_expires_in_days: status.cert_expires_in_days,
        corruption: status.corruption,
        log_diverged: status.log_diverged,
        last_repair_ms: status.last_repair_ms,
        split_brain: status.split_brain,
        security_warnings: status.security_warnings,
        follows: status.leader_id,
        ..Node::default()
    }
}

/// Formats a certificate's remaining validity.
fn days(remaining: i64) -> String {
    if remaining < 0 { "expired".to_owned() } else { format!("{remaining}d") }
}

/// Adds a second column with the nodes' `names` to a table, unless no node has one.
pub(crate) fn add_names(header: &mut Vec<&str>, rows: &mut [Vec<String>], names: Vec<Option<&str>>) {
    if names.iter().any(Option::is_some) {
        header.insert(1, "NAME");
        for (row, name) in rows.iter_mut().zip(names) {
            row.insert(1, or_dash(name.map(|name| escape(name.as_bytes()))));
        }
    }
}

fn row(overview: &Overview, node: &Node) -> Vec<String> {
    let has = |code| overview.advice.iter().any(|it| it.code == code && it.node_id == node.id);
    // A node considers itself leader until it hears otherwise, even without a quorum.
    let role = match node.role.as_str() {
        _ if node.leader => "leader *",
        "leader" => "voter",
        "learner" if node.membership == Some(MemberRole::Learner) && !has("awaiting_promotion") => "standby",
        role => role,
    };
    vec![
        or_dash(node.id),
        node.client_addr.clone(),
        if node.reachable || has("peer_port_blocked") { role.to_owned() } else { format!("{role}, down") },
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
