//! `member`, `leader`, `snapshot` and `init`.

mod replace;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use futures_util::future::join_all;
use kvorum_client::{Client, Error, Member, MemberRole};
use serde_json::json;

use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::{Io, or_dash};
use crate::status::warnings;
use replace::ReplaceArgs;

pub(crate) const MEMBER_HELP: &str = help!(
    "  kvorum member list
  kvorum member add 4 10.0.0.4:21002 --promote
  kvorum member replace 3 10.0.0.4:21002
  kvorum member update 3 10.0.0.9:21002
  kvorum member remove 2

A node joins as a learner, which receives all data and has no vote, and becomes a
voter by being promoted. Change one member at a time.

Addresses are peer addresses: port 21002 for nodes from `kvorum setup`, and the port of
--http-addr for a node without --peer-addr."
);
const LIST_HELP: &str = help!("  kvorum member list\n  kvorum member list -o json");
const ADD_HELP: &str = help!(
    "  kvorum serve --id 4 --http-addr 10.0.0.4:21001 --data-dir /var/lib/kvorum   (on the new machine)
  kvorum member add 4 10.0.0.4:21001 --promote

The command ends when the learner has caught up, and with --promote when it votes. If
it is interrupted, the learner goes on, and asks for its vote by itself; repeat the
command to wait again."
);
const PROMOTE_HELP: &str = help!("  kvorum member promote 4");
const MOVE_HELP: &str = help!(
    "  kvorum member update 3 10.0.0.9:21002

Then stop the node, and start it with its data folder at the new address. The old address
counts until the node answers at the new one. Moving it to the old one calls the move off."
);
const REMOVE_HELP: &str = help!("  kvorum member remove 4\n  kvorum member remove 4 --force");
pub(crate) const LEADER_HELP: &str = help!(
    "  kvorum leader transfer      to the member that has caught up best
  kvorum leader transfer 2"
);
const TRANSFER_HELP: &str = help!("  kvorum leader transfer\n  kvorum leader transfer 2");
pub(crate) const SNAPSHOT_HELP: &str = help!(
    "  kvorum snapshot
  kvorum snapshot --endpoints 10.0.0.1:21001,10.0.0.2:21001

A snapshot is built on every node named by --endpoints, one after the other. Nodes
do this by themselves; the command is for doing it now."
);
pub(crate) const INIT_HELP: &str = help!(
    "  kvorum init                                     at the node 127.0.0.1:21001
  kvorum init --endpoints 10.0.0.1:21001,10.0.0.2:21001,10.0.0.3:21001
  kvorum init 1=10.0.0.1:21001 2=10.0.0.2:21001 3=10.0.0.3:21001 --endpoints 10.0.0.1:21001

Nodes that are all started with the same --join list form a cluster by themselves. This
command is for nodes without a list, and for saying that a cluster is new although some of
the list are missing. Most of the list must be up; the others join when they start."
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
        /// The new node's id, which no member has
        id: u64,
        /// Its peer address: port 21002 for a node from `kvorum setup`
        #[arg(value_name = "HOST:PORT")]
        addr: String,
        /// Make it a voter as soon as it has caught up
        #[arg(long)]
        promote: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Let a new node take the place of a dead one
    #[command(after_help = replace::HELP)]
    Replace(ReplaceArgs),
    /// Make a learner a voter
    #[command(after_help = PROMOTE_HELP)]
    Promote {
        /// The learner's id
        id: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Give a member another address
    #[command(after_help = MOVE_HELP)]
    Update {
        /// The member's id
        id: u64,
        /// Its new peer address: port 21002 for a node from `kvorum setup`
        #[arg(value_name = "HOST:PORT")]
        addr: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Take a member out
    #[command(after_help = REMOVE_HELP)]
    Remove {
        /// The member's id
        id: u64,
        /// Even if the cluster would then be at risk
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
            | Self::Update { client, .. }
            | Self::Remove { client, .. } => client,
            Self::Replace(args) => &args.client,
        }
    }
}

/// The subcommands of `leader`.
#[derive(Debug, Subcommand)]
pub enum LeaderAction {
    /// Hand leadership to another voter
    #[command(after_help = TRANSFER_HELP)]
    Transfer {
        /// The new leader's id; the voter that has caught up best unless given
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

/// Arguments of `snapshot`.
#[derive(Debug, Args)]
pub struct SnapshotArgs {
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Arguments of `init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// The first voters; unless given, the nodes of --endpoints, or of the --join list of that one
    #[arg(value_name = "ID=HOST:PORT", value_parser = parse_voter)]
    voters: Vec<(u64, String)>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

fn parse_voter(text: &str) -> Result<(u64, String), String> {
    text.split_once('=')
        .filter(|(_, addr)| addr.contains(':'))
        .and_then(|(id, addr)| Some((id.parse().ok()?, addr.to_owned())))
        .ok_or_else(|| "write ID=HOST:PORT, such as 1=10.0.0.1:21001".to_owned())
}

/// Catching up takes as long as copying the data does.
const ADD_TIMEOUT: Duration = Duration::from_secs(300);
/// Pause between two looks at a node that catches up, and before a call is repeated.
const LAG_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) async fn member(action: MemberAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        MemberAction::List { client } => list(&client, io).await,
        MemberAction::Add { id, addr, promote, client } => {
            let nodes = client.client_within(ADD_TIMEOUT)?;
            let deadline = Instant::now() + client.timeout_or(ADD_TIMEOUT);
            io.stage_on_terminal(&format!("adding node {id} at {addr}"));
            let newcomer = Newcomer { id: Some(id), addr: &addr, votes: promote };
            let added = add(&nodes, &newcomer, deadline, io).await;
            io.clear_progress();
            added?;
            if promote {
                let text = format!("node {id} has caught up and is a voter");
                return io.done(&text, &json!({ "id": id, "role": "voter" }));
            }
            // It may have had a vote before, which it keeps.
            let members = nodes.with_timeout(kvorum_client::DEFAULT_TIMEOUT).members().await;
            let has_vote = |member: &Member| member.id == id && member.role == MemberRole::Voter;
            if members.is_ok_and(|members| members.members.iter().any(has_vote)) {
                let text = format!("node {id} is a voter already");
                return io.done(&text, &json!({ "id": id, "role": "voter" }));
            }
            let next =
                format!("learner {id} has caught up; make it a voter with `kvorum member promote {id}`");
            io.done(&next, &json!({ "id": id, "role": "learner" }))
        }
        MemberAction::Replace(args) => replace::replace(&args, io).await,
        MemberAction::Promote { id, client } => {
            client.client()?.promote(id).await?;
            io.done(&format!("node {id} is a voter"), &json!({ "id": id, "role": "voter" }))
        }
        MemberAction::Update { id, addr, client } => {
            let pending = client.client_within(ADD_TIMEOUT)?.update_member(id, &addr).await?;
            let said = pending.as_ref().map_or_else(
                || format!("node {id} is at {addr}"),
                |why| {
                    format!("node {id} moves to {addr} once it runs there with its data folder; so far {why}")
                },
            );
            io.done(&said, &json!({ "id": id, "pending": pending }))
        }
        MemberAction::Remove { id, force, client } => {
            client.client()?.remove(id, force).await?;
            io.done(&format!("node {id} is no member any more"), &json!({ "removed": id }))
        }
    }
}

async fn list(args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let members = args.client()?.members().await?;
    if io.is_json() {
        return io.json(&members);
    }
    let rows = members.members.into_iter().map(|member| {
        let yes = |on: bool| if on { "yes" } else { "no" }.to_owned();
        vec![
            member.id.to_string(),
            member
                .pending_addr
                .map_or_else(|| member.addr.clone(), |new| format!("{} -> {new}", member.addr)),
            member.role.name().to_owned(),
            yes(member.leader),
            yes(member.reachable),
            or_dash(member.lag),
        ]
    });
    io.rows(&["ID", "ADDRESS", "ROLE", "LEADER", "REACHABLE", "LAG"], rows)
}

/// A node that is to be a member.
struct Newcomer<'a> {
    /// The id that it must have, if that was said.
    id: Option<u64>,
    addr: &'a str,
    /// Whether it is to be a voter as soon as it has caught up.
    votes: bool,
}

/// Adds a node and waits for it, showing how far behind it is; answers its id.
async fn add(
    client: &Client,
    newcomer: &Newcomer<'_>,
    deadline: Instant,
    io: &mut Io<'_>,
) -> Result<u64, Error> {
    let Newcomer { id, addr, votes } = *newcomer;
    loop {
        let attempt = client.with_timeout(deadline.saturating_duration_since(Instant::now()));
        let outcome = watched(attempt.add_node(id, addr, votes), client, addr, io).await;
        // Asking again for the same node is how one waits on.
        let goes_on = outcome.as_ref().is_err_and(is_under_way);
        if !goes_on || deadline.saturating_duration_since(Instant::now()) < LAG_INTERVAL {
            return outcome;
        }
        tokio::time::sleep(LAG_INTERVAL).await;
    }
}

/// True if the cluster goes on with a change of its members: with this one, or with one that was
/// left alone and keeps others waiting.
fn is_under_way(error: &Error) -> bool {
    matches!(error, Error::Timeout { .. } | Error::OutcomeUnknown { .. })
        || error.code() == "membership_change_in_progress"
}

/// Awaits `adding` while showing on a terminal how far behind the learner at `addr` is.
async fn watched<T>(
    adding: impl Future<Output = Result<T, Error>>,
    client: &Client,
    addr: &str,
    io: &mut Io<'_>,
) -> Result<T, Error> {
    let mut adding = std::pin::pin!(adding);
    if !io.err_is_terminal {
        return adding.await;
    }
    let watching = client.with_timeout(Duration::from_secs(2));
    loop {
        let lag = async {
            tokio::time::sleep(LAG_INTERVAL).await;
            let members = watching.members().await.ok()?;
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
    io.done(&format!("node {leader} leads"), &json!({ "leader_id": leader }))
}

pub(crate) async fn snapshot(args: SnapshotArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client_within(ADD_TIMEOUT)?;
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
            vec![endpoint.to_owned(), or_dash(built.log_id.map(|log_id| log_id.index)), built.snapshot_id]
        });
        io.rows(&["ENDPOINT", "LOG INDEX", "SNAPSHOT"], rows)?;
    }
    // The output so far belongs before the error.
    io.out.flush()?;
    let mut exit = None;
    for (endpoint, error) in failures {
        let failure = args.client.connection.explain(error.into()).at(endpoint);
        io.report(&failure);
        exit = exit.or(Some(failure.exit()));
    }
    exit.map_or(Ok(()), |exit| Err(Failure::Quiet(exit)))
}

/// The endpoint that is told to form a cluster, and its voters: those that were `given`, or else all of
/// several endpoints.
async fn first_voters(
    client: &Client,
    given: Vec<(u64, String)>,
) -> Result<(String, Vec<(u64, String)>), Failure> {
    let endpoints: Vec<_> = client.endpoints().map(str::to_owned).collect();
    if let [only] = &endpoints[..] {
        return Ok((only.clone(), given));
    }
    let asked = endpoints.iter().map(|endpoint| async move { client.only(endpoint)?.status().await });
    let (mut nodes, mut silent) = (BTreeMap::new(), None);
    for (endpoint, answer) in endpoints.iter().zip(join_all(asked).await) {
        match answer {
            Ok(status) => drop(nodes.insert(status.node_id, (endpoint, status.addr))),
            Err(error) => silent = silent.or(Some(Failure::from(error))),
        }
    }
    let is_wanted = |id: &u64| given.is_empty() || given.iter().any(|(voter, _)| voter == id);
    let first = nodes.iter().find(|(id, _)| is_wanted(id)).map(|(_, (endpoint, _))| (*endpoint).clone());
    match (first, silent) {
        (None, silent) => {
            Err(silent.unwrap_or_else(|| Failure::usage("none of --endpoints is among the voters")))
        }
        (Some(first), _) if !given.is_empty() => Ok((first, given)),
        (Some(first), None) => Ok((first, nodes.into_iter().map(|(id, (_, addr))| (id, addr)).collect())),
        (Some(first), Some(silent)) => {
            Err(silent.hint(format!("start it; or begin without it, by `kvorum init --endpoints {first}`")))
        }
    }
}

pub(crate) async fn init(args: InitArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let (endpoint, voters) = first_voters(&client, args.voters).await?;
    let client = client.only(&endpoint)?;
    client.init(&voters).await?;
    // The cluster is there, whether or not it tells more.
    let members = client.members().await.map(|told| told.members).unwrap_or_default();
    let voters =
        members.iter().filter(|member| member.role == MemberRole::Voter).count().max(voters.len()).max(1);
    let text = format!("a cluster of {voters} {} is formed", if voters == 1 { "voter" } else { "voters" });
    let statuses: Vec<_> = members.into_iter().filter_map(|member| member.status).collect();
    io.done(&text, &json!({ "endpoint": endpoint, "voters": voters }))?;
    io.out.flush()?;
    for warning in warnings(statuses.iter().map(|status| (status.node_id, &status.security_warnings[..]))) {
        io.note(&warning);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
