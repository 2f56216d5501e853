//! `member replace`: a new node takes the place of a dead one.
//!
//! It looks at the members and does what is still missing, so that it can be broken off anywhere and
//! run again. First the new node becomes a learner, which counts for no majority. Once that has
//! everything, the cluster takes the dead member out and gives its vote to the new one in a single
//! change, during which the same nodes can decide as before. To promote the new one first, or to
//! remove the dead one first, would leave the cluster with another number of voters in between, for
//! good if the command ended there.

use std::time::{Duration, Instant};

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_client::{Client, MemberRole, Members};
use serde_json::json;

use super::{ADD_TIMEOUT, LAG_INTERVAL, Newcomer, add, is_under_way};
use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::Io;

pub(super) const HELP: &str = help!(
    "  kvorum serve --id 4 --http-addr 10.0.0.4:21001 --data-dir /var/lib/kvorum   (on the new machine)
  kvorum member replace 3 10.0.0.4:21001

The new node needs an id and an address that no member has. It receives everything
while it has no vote, and then gets that of the dead one in a single change, so that no
majority waits for either of them meanwhile. If the command is interrupted, run it again:
it goes on from there."
);

/// How long the cluster may be without a leader, which the dead member may have been.
const ELECTION: Duration = Duration::from_secs(10);

/// Arguments of `member replace`.
#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// The id of the dead member
    dead: u64,
    /// The peer address of the new node, which runs already: port 21002 for one from `kvorum setup`
    #[arg(value_name = "HOST:PORT")]
    addr: String,
    /// The id that the new node must have; it is asked for its id unless given
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// Even if the member that goes is still running
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

/// How far the replacement has come, by the members.
#[derive(Debug, PartialEq, Eq)]
enum Standing {
    /// The new node has not everything yet, or is no member at all.
    Joining,
    /// The new node votes, and the dead one is still a member.
    Votes(u64),
    /// The dead one is no member, and the new one is.
    Over { id: u64, role: MemberRole },
}

pub(super) async fn replace(args: &ReplaceArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let outcome = carry_out(args, io).await;
    io.clear_progress();
    let (id, role) = outcome?;
    let role = if role == MemberRole::Voter { "voter" } else { "learner" };
    let text = format!("node {} is no member now, and node {id} at {} is a {role}", args.dead, args.addr);
    io.done(&text, &json!({ "removed": args.dead, "id": id, "role": role }))
}

/// Does what is missing; answers the new node's id and role.
async fn carry_out(args: &ReplaceArgs, io: &mut Io<'_>) -> Result<(u64, MemberRole), Failure> {
    let ReplaceArgs { dead, addr, .. } = args;
    let client = args.client.client_within(ADD_TIMEOUT)?;
    let deadline = Instant::now() + args.client.timeout_or(ADD_TIMEOUT);
    // JSON on standard error is an error's alone.
    let is_shown = io.err_is_terminal || !io.is_json();
    let mut has_joined = false;
    loop {
        let members = led_members(&client).await?;
        let id = match standing(args, &members)? {
            Standing::Over { id, role } => return Ok((id, role)),
            Standing::Votes(id) => id,
            Standing::Joining => {
                if is_shown {
                    io.stage(&format!("adding the node at {addr}, which has to catch up"));
                }
                let newcomer = Newcomer { id: args.id, addr, votes: false };
                let id = add(&client, &newcomer, deadline, io).await?;
                if !std::mem::replace(&mut has_joined, true) && !io.is_json() {
                    io.clear_progress();
                    io.line(&format!("node {id} at {addr} is a learner and has caught up"))?;
                    io.out.flush()?;
                }
                id
            }
        };
        if is_shown {
            io.stage(&format!("removing node {dead}, and giving its place to node {id}"));
        }
        let left = deadline.saturating_duration_since(Instant::now());
        match client.with_timeout(left).replace(*dead, id).await {
            Ok(()) => {
                let mut voters = members.members.iter().filter(|member| member.role == MemberRole::Voter);
                let is_voter = voters.any(|member| member.id == *dead || member.id == id);
                return Ok((id, if is_voter { MemberRole::Voter } else { MemberRole::Learner }));
            }
            // An attempt before this one may have done it; the members tell, as soon as the node
            // that is asked has heard of it.
            Err(error) if left > LAG_INTERVAL && (is_under_way(&error) || error.code() == "not_found") => {
                tokio::time::sleep(LAG_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// The members as the first node tells them that has a leader. The endpoints may include the dead
/// one and the new one, neither of which speaks for the cluster.
async fn led_members(client: &Client) -> Result<Members, Failure> {
    let until = Instant::now() + ELECTION;
    loop {
        let asked = client
            .endpoints()
            .map(|endpoint| async move { client.only(endpoint)?.with_timeout(ELECTION).members().await });
        let mut answers: FuturesUnordered<_> = asked.collect();
        let (mut is_answered, mut failure) = (false, None);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(members) if members.leader_id.is_some() => return Ok(members),
                Ok(_) => is_answered = true,
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure.filter(|_| !is_answered) {
            return Err(error.into());
        }
        if Instant::now() >= until {
            let message = "the cluster has no leader, and without one no member can be replaced";
            let hint = "a majority of the voters must be running: start more of them; if they are gone for \
                        good, `kvorum recover` makes a cluster of what is left";
            return Err(Failure::new(Exit::Unavailable, "unavailable", message).hint(hint));
        }
        tokio::time::sleep(LAG_INTERVAL).await;
    }
}

/// How far the replacement has come.
///
/// # Errors
/// When it makes no sense: nothing was done for it yet.
fn standing(args: &ReplaceArgs, members: &Members) -> Result<Standing, Failure> {
    let ReplaceArgs { dead, addr, id, force, .. } = args;
    let leaving = members.members.iter().find(|member| member.id == *dead);
    let there = members.members.iter().find(|member| member.addr == *addr);
    if let (Some(id), Some(there)) = (id, there)
        && there.id != *id
    {
        let message = format!("the address {addr} belongs to member {}, and not to node {id}", there.id);
        return Err(Failure::failed("node_id_in_use", message));
    }
    match (leaving, there) {
        (None, None) => {
            let message = format!("node {dead} is not a member");
            let hint = "`kvorum member list` shows the members; `kvorum member add` adds one to them";
            Err(Failure::new(Exit::NotFound, "not_found", message).hint(hint))
        }
        (None, Some(there)) => Ok(Standing::Over { id: there.id, role: there.role }),
        (Some(_), Some(there)) if there.id == *dead => {
            let message = format!("{addr} is the address of node {dead} itself");
            let hint = format!(
                "a new machine at the old address needs no replacement: start it with --id {dead} and an empty data folder, and it is sent everything"
            );
            Err(Failure::failed("node_id_in_use", message).hint(hint))
        }
        (Some(leaving), _) if leaving.reachable && !force => {
            let message = format!("node {dead} at {} is not dead: it answers", leaving.addr);
            let hint = format!(
                "stop it first (SIGTERM, or `systemctl stop`), or replace it while it runs with --force; `kvorum member remove {dead}` takes it out without a successor"
            );
            Err(Failure::failed("member_alive", message).hint(hint))
        }
        // A change that was broken off has the dead one and the new one among the voters: one more than
        // before. If there is none more, somebody has named the address of another member.
        (Some(_), Some(there)) if there.role == MemberRole::Voter && !force && !has_one_more(members) => {
            let message = format!("node {} at {addr} votes already, and can take nobody's place", there.id);
            let hint = format!(
                "name the address of the new node; `kvorum member remove {dead}` takes the dead one out without a successor"
            );
            Err(Failure::failed("node_id_in_use", message).hint(hint))
        }
        (Some(_), Some(there)) if there.role == MemberRole::Voter => Ok(Standing::Votes(there.id)),
        (Some(_), Some(_) | None) => Ok(Standing::Joining),
    }
}

/// Whether there is a voter more than a cluster usually has, whose voters are an odd number.
fn has_one_more(members: &Members) -> bool {
    members.members.iter().filter(|member| member.role == MemberRole::Voter).count().is_multiple_of(2)
}

#[cfg(test)]
mod tests;
