//! `member`, `leader`, `upgrade`, `raft-snapshot` and `init`.

mod replace;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use kvorum_client::{Client, Error, ErrorCode, Member, MemberRole};
use serde_json::json;

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::history::ReusableOptions;
use crate::output::{Io, or_dash, shell_quote};
use crate::status::{Placeholders, add_names};
use replace::ReplaceArgs;

pub(crate) const MEMBER_HELP: &str = help!(
    "  kvorum member list
  kvorum member add 4 10.0.0.4:21002 --promote
  kvorum member replace 3 10.0.0.4:21002
  kvorum member update 3 10.0.0.9:21002
  kvorum member remove 2

A node joins as a learner, which receives all data but does not vote, and becomes a
voter when it is promoted. Change one member at a time.

Addresses are peer addresses: port 21002 for nodes from `kvorum setup`, and the port of
--http-addr for a node without --peer-addr."
);
const LIST_HELP: &str = help!("  kvorum member list\n  kvorum member list -o json");
const ADD_HELP: &str = help!(
    "  kvorum serve --config kvorum.toml   (on the new machine, with the cluster secret)
  kvorum member add 4 10.0.0.4:21001 --promote

The command returns when the learner has caught up, or with --promote when it is a voter.
If it is interrupted, the learner continues to catch up and is promoted all the same;
repeat the command to resume waiting."
);
const PROMOTE_HELP: &str = help!("  kvorum member promote 4");
const SWITCHOVER_HELP: &str = help!(
    "  kvorum member switchover 4,5,6
  kvorum member switchover 1,2,3      switch back

The given learners must be healthy and have caught up. No acknowledged write is lost, and leases
and watches continue. If the command is interrupted, run it again."
);
const UPDATE_HELP: &str = help!(
    "  kvorum member update 3 10.0.0.9:21002

Then stop the node, and start it with its data directory at the new address. The old address
stays in effect until the node responds at the new one. Updating to the old address cancels this."
);
const REMOVE_HELP: &str = help!("  kvorum member remove 4\n  kvorum member remove 4 --force");
pub(crate) const LEADER_HELP: &str = help!(
    "  kvorum leader transfer      to the healthy voter of the highest priority
  kvorum leader transfer 2

The new leader disregards `leader_priority` for 10 minutes."
);
const TRANSFER_HELP: &str = help!("  kvorum leader transfer\n  kvorum leader transfer 2");
pub(crate) const UPGRADE_HELP: &str = help!(
    "  kvorum upgrade finalize

With `auto_finalize = false`, a cluster keeps using the formats of its previous release after an
upgrade, so that any node can be rolled back. This command enables the new formats, and cannot be
undone. All members must be running the new release. It does nothing if the formats are the same."
);
pub(crate) const SNAPSHOT_HELP: &str = help!(
    "  kvorum raft-snapshot
  kvorum raft-snapshot --endpoints 10.0.0.1:21001,10.0.0.2:21001

Builds a snapshot on every node in --endpoints, one at a time. Nodes do this
automatically; the command forces it now. It is not a backup: see `kvorum backup create`,
which `kvorum snapshot save FILE` also runs."
);
pub(crate) const INIT_HELP: &str = help!(
    "  kvorum init                                     at the node 127.0.0.1:21001
  kvorum init --endpoints 10.0.0.1:21001,10.0.0.2:21001,10.0.0.3:21001
  kvorum init 1=10.0.0.1:21001 2=10.0.0.2:21001 3=10.0.0.3:21001 --endpoints 10.0.0.1:21001

Nodes started with the same --join list bootstrap a cluster automatically. Use this command
for nodes without a list, or to bootstrap although some listed nodes are down. A majority of
the list must be up; the others join when they start."
);

/// The subcommands of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberAction {
    /// List the members
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Add a node as a learner and wait until it has caught up
    #[command(after_help = ADD_HELP)]
    Add {
        /// The new node's ID, which must not be in use
        id: u64,
        /// Its peer address: port 21002 for a node from `kvorum setup`
        #[arg(value_name = "HOST:PORT")]
        addr: String,
        /// Promote it to voter as soon as it has caught up
        #[arg(long)]
        promote: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Replace a dead member with a new node
    #[command(after_help = replace::HELP)]
    Replace(ReplaceArgs),
    /// Promote a learner to voter
    #[command(after_help = PROMOTE_HELP)]
    Promote {
        /// The learner's ID
        id: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Make learners the voters, and the voters learners
    #[command(after_help = SWITCHOVER_HELP)]
    Switchover {
        /// The IDs of the new voters
        #[arg(value_name = "ID,…", value_delimiter = ',', required = true)]
        voters: Vec<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Update a member's peer address
    #[command(after_help = UPDATE_HELP)]
    Update {
        /// The member's ID
        id: u64,
        /// Its new peer address: port 21002 for a node from `kvorum setup`
        #[arg(value_name = "HOST:PORT")]
        addr: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a member
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// The member's ID
        id: u64,
        /// Remove it even if that puts the cluster at risk
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl MemberAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::List { client }
            | Self::Add { client, .. }
            | Self::Promote { client, .. }
            | Self::Switchover { client, .. }
            | Self::Update { client, .. }
            | Self::Remove { client, .. } => client,
            Self::Replace(args) => &args.client,
        }
    }
}

/// The subcommands of `leader`.
#[derive(Debug, Subcommand)]
pub enum LeaderAction {
    /// Transfer leadership to another voter
    #[command(after_help = TRANSFER_HELP)]
    Transfer {
        /// The new leader's ID [default: the healthy voter of the highest priority]
        id: Option<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl LeaderAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        let Self::Transfer { client, .. } = self;
        client
    }
}

/// The subcommands of `upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeAction {
    /// Enable the new release's formats, after which no node can be rolled back
    #[command(after_help = UPGRADE_HELP)]
    Finalize {
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl UpgradeAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        let Self::Finalize { client } = self;
        client
    }
}

/// Arguments of `raft-snapshot`.
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Arguments of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// The initial voters [default: the nodes in --endpoints, or the --join list of a single endpoint]
    #[arg(value_name = "ID=HOST:PORT", value_parser = parse_voter)]
    voters: Vec<(u64, String)>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

fn parse_voter(text: &str) -> Result<(u64, String), String> {
    text.split_once('=')
        .filter(|(_, addr)| addr.contains(':'))
        .and_then(|(id, addr)| Some((id.parse().ok()?, addr.to_owned())))
        .ok_or_else(|| "expected ID=HOST:PORT, such as 1=10.0.0.1:21001".to_owned())
}

/// Catching up takes as long as copying the data does.
const ADD_TIMEOUT: Duration = Duration::from_secs(300);
/// Covers the checks, the membership change and the leadership transfer.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between polls of a learner's lag, and between retries.
const LAG_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn member(action: MemberAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        MemberAction::List { client } => list(&client, io).await,
        MemberAction::Add { id, addr, promote, client } => add_member(id, &addr, promote, &client, io).await,
        MemberAction::Replace(args) => replace::replace(&args, io).await,
        MemberAction::Promote { id, client } => {
            client.client()?.promote(id).await?;
            io.done(&format!("node {id} is a voter"), &json!({ "id": id, "role": "voter" }))
        }
        MemberAction::Switchover { voters, client } => {
            let leader = client.client_with_timeout(SWITCHOVER_TIMEOUT)?.switchover(&voters).await?;
            let ids = voters.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            let text = format!("the voters are {ids}, and node {leader} is the leader");
            io.done(&text, &json!({ "voters": voters, "leader_id": leader }))
        }
        MemberAction::Update { id, addr, client } => {
            let pending = client.client_with_timeout(ADD_TIMEOUT)?.update_member(id, &addr).await?;
            let text = pending.as_ref().map_or_else(
                || format!("node {id} is at {addr}"),
                |reason| {
                    format!("the address of node {id} changes to {addr} once it runs there with its data directory; currently {reason}")
                },
            );
            io.done(&text, &json!({ "id": id, "pending": pending }))
        }
        MemberAction::Remove { id, force, client } => {
            client.client()?.remove(id, force).await?;
            io.done(&format!("node {id} was removed"), &json!({ "removed": id }))
        }
    }
}

/// Runs `member add`, and reports the role that the node has afterwards.
async fn add_member(
    id: u64,
    addr: &str,
    promote: bool,
    args: &ClientArgs,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let client = args.client_with_timeout(ADD_TIMEOUT)?;
    let deadline = Instant::now() + args.timeout_or(ADD_TIMEOUT);
    io.stage_on_terminal(&format!("adding node {id} at {addr}"));
    let new_member = NewMember { id: Some(id), addr, promote };
    let added = add(&client, &new_member, deadline, io).await;
    io.clear_progress();
    added?;

    if promote {
        let text = format!("node {id} has caught up and is a voter");
        return io.done(&text, &json!({ "id": id, "role": "voter" }));
    }

    // It may already have been a voter, in which case it stays one.
    let members = client.with_timeout(kvorum_client::DEFAULT_TIMEOUT).members().await;
    let is_voter = |member: &Member| member.id == id && member.role == MemberRole::Voter;
    if members.is_ok_and(|members| members.members.iter().any(is_voter)) {
        let text = format!("node {id} is already a voter");
        return io.done(&text, &json!({ "id": id, "role": "voter" }));
    }

    let next = format!("learner {id} has caught up; promote it with `kvorum member promote {id}`");
    io.done(&next, &json!({ "id": id, "role": "learner" }))
}

async fn list(args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let members = args.client()?.members().await?;
    if io.is_json() {
        return io.json(&members);
    }
    let row = |member: &Member| {
        let Member { id, addr, client_addr, pending_addr, role, leader, reachable, lag, .. } = member;
        vec![
            id.to_string(),
            client_addr.clone(),
            pending_addr.as_ref().map_or_else(|| addr.clone(), |new| format!("{addr} -> {new}")),
            role.name().to_owned(),
            if *leader { "yes" } else { "no" }.to_owned(),
            if *reachable { "up" } else { "down" }.to_owned(),
            or_dash(*lag),
        ]
    };
    let mut header = vec!["ID", "ADDRESS", "PEER ADDRESS", "ROLE", "LEADER", "STATE", "LAG"];
    let mut rows: Vec<_> = members.members.iter().map(row).collect();
    add_names(&mut header, &mut rows, members.members.iter().map(|member| member.name.as_deref()).collect());
    io.rows(&header, rows)
}

/// A node to add to the cluster.
struct NewMember<'a> {
    /// The ID that it must have, if specified.
    id: Option<u64>,
    addr: &'a str,
    /// Whether to promote it as soon as it has caught up.
    promote: bool,
}

/// Adds a node and waits for it to catch up, showing its lag. Returns its ID.
async fn add(
    client: &Client,
    new_member: &NewMember<'_>,
    deadline: Instant,
    io: &mut Io<'_>,
) -> Result<u64, Error> {
    let NewMember { id, addr, promote } = *new_member;
    loop {
        let attempt = client.with_timeout(deadline.saturating_duration_since(Instant::now()));
        let outcome = with_lag_progress(attempt.add_node(id, addr, promote), client, addr, io).await;
        // Repeating the request for the same node resumes waiting.
        let is_pending = outcome.as_ref().is_err_and(is_in_progress);
        if !is_pending || deadline.saturating_duration_since(Instant::now()) < LAG_INTERVAL {
            return outcome;
        }
        tokio::time::sleep(LAG_INTERVAL).await;
    }
}

/// Returns whether a membership change is still in progress: either this one, or an abandoned one that blocks
/// it.
fn is_in_progress(error: &Error) -> bool {
    matches!(error, Error::Timeout { .. } | Error::OutcomeUnknown { .. })
        || error.code() == ErrorCode::MembershipChangeInProgress
}

/// Awaits `adding` while showing the lag of the learner at `addr` on a terminal.
async fn with_lag_progress<T>(
    adding: impl Future<Output = Result<T, Error>>,
    client: &Client,
    addr: &str,
    io: &mut Io<'_>,
) -> Result<T, Error> {
    let mut adding = std::pin::pin!(adding);
    if !io.err_is_terminal {
        return adding.await;
    }
    let poller = client.with_timeout(Duration::from_secs(2));
    loop {
        let lag = async {
            tokio::time::sleep(LAG_INTERVAL).await;
            let members = poller.members().await.ok()?;
            members.members.into_iter().find(|member| member.addr == addr)?.lag
        };
        tokio::select! {
            biased;
            outcome = &mut adding => return outcome,
            lag = lag => {
                if let Some(lag) = lag {
                    io.detail(&format!("{lag} log entries behind"));
                }
            }
        }
    }
}

pub(crate) async fn leader(action: LeaderAction, io: &mut Io<'_>) -> Result<(), Failure> {
    let LeaderAction::Transfer { id, client } = action;
    let leader = client.client()?.transfer_leader(id).await?;
    io.done(&format!("node {leader} is the leader"), &json!({ "leader_id": leader }))
}

pub(crate) async fn upgrade(action: UpgradeAction, io: &mut Io<'_>) -> Result<(), Failure> {
    let level = action.client().client()?.finalize_upgrade().await?;
    io.done(&format!("the cluster is at feature level {level}"), &json!({ "feature_level": level }))
}

pub(crate) async fn snapshot(args: SnapshotArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client_with_timeout(ADD_TIMEOUT)?;

    // Each node builds its own snapshot, so a failure on one does not stop the others.
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    for endpoint in client.endpoints() {
        match client.only(endpoint)?.snapshot().await {
            Ok(snapshot) => rows.push((endpoint, snapshot)),
            Err(error) => failures.push((endpoint, error)),
        }
    }

    if io.is_json() {
        let snapshots: Vec<_> = rows
            .iter()
            .map(|(endpoint, built)| {
                json!({ "endpoint": endpoint, "snapshot_id": built.snapshot_id, "log_id": built.log_id })
            })
            .collect();
        io.json(&json!({ "snapshots": snapshots }))?;
    } else if !rows.is_empty() {
        let rows = rows.into_iter().map(|(endpoint, built)| {
            vec![endpoint.to_owned(), built.log_id.index.to_string(), built.snapshot_id]
        });
        io.rows(&["ENDPOINT", "LOG INDEX", "SNAPSHOT"], rows)?;
        if io.out_is_terminal {
            io.out.flush()?;
            io.notice("hint: a Raft snapshot is not a backup; `kvorum backup create FILE` makes one");
        }
    }

    // Flush first, so that the output precedes the errors. The first error decides the exit code.
    io.out.flush()?;
    let mut exit = None;
    for (endpoint, error) in failures {
        let failure = args.client.connection.explain(error.into()).at_endpoint(endpoint);
        io.report(&failure);
        exit = exit.or(Some(failure.exit()));
    }
    exit.map_or(Ok(()), |exit| Err(Failure::Quiet(exit)))
}

/// Returns the endpoint that bootstraps the cluster, and the initial voters: those `given`, or else all
/// endpoints if there are several.
async fn initial_voters(
    client: &Client,
    given: Vec<(u64, String)>,
) -> Result<(String, Vec<(u64, String)>), Failure> {
    let endpoints: Vec<_> = client.endpoints().map(str::to_owned).collect();
    if let [only] = &endpoints[..] {
        return Ok((only.clone(), given));
    }

    // Ask each endpoint for its node's ID and peer address.
    let requests = endpoints.iter().map(|endpoint| async move { client.only(endpoint)?.status().await });
    let mut nodes = BTreeMap::new();
    let mut unreachable = None;
    for (endpoint, response) in endpoints.iter().zip(join_all(requests).await) {
        match response {
            Ok(status) => drop(nodes.insert(status.node_id, (endpoint, status.addr))),
            Err(error) => unreachable = unreachable.or(Some(Failure::from(error))),
        }
    }

    // The reachable voter with the lowest ID bootstraps. Unless the voters are given, all endpoints must respond.
    let is_wanted = |id: &u64| given.is_empty() || given.iter().any(|(voter, _)| voter == id);
    let first = nodes.iter().find(|(id, _)| is_wanted(id)).map(|(_, (endpoint, _))| (*endpoint).clone());
    match (first, unreachable) {
        (None, unreachable) => {
            Err(unreachable.unwrap_or_else(|| Failure::usage("none of --endpoints is among the voters")))
        }
        (Some(first), _) if !given.is_empty() => Ok((first, given)),
        (Some(first), None) => Ok((first, nodes.into_iter().map(|(id, (_, addr))| (id, addr)).collect())),
        (Some(first), Some(unreachable)) => Err(unreachable.hint(format!(
            "start it, or bootstrap without it with `kvorum init --endpoints {}`",
            shell_quote(&first)
        ))),
    }
}

pub(crate) async fn init(args: InitArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let (endpoint, voters) = initial_voters(&client, args.voters).await?;
    let client = client.only(&endpoint)?;
    client.init(&voters).await?;
    // The cluster exists even if listing its members fails.
    let members = client.members().await.map_or_default(|response| response.members);
    let voters =
        members.iter().filter(|member| member.role == MemberRole::Voter).count().max(voters.len()).max(1);
    let text =
        format!("bootstrapped a cluster with {voters} {}", if voters == 1 { "voter" } else { "voters" });
    io.done(&text, &json!({ "endpoint": endpoint, "voters": voters }))?;
    io.out.flush()?;

    let target = ReusableOptions::default().with_cluster(&args.client.connection, &client).text();
    let placeholders = Placeholders { target: &target, ..Placeholders::default() };
    for advice in kvorum_api::advise_on_security(&members) {
        io.notice(&format!("warning: {}:", advice.message));
        for step in placeholders.steps(&advice).lines() {
            io.notice(&format!("  {step}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
