//! `member replace`: replaces a dead member with a new node.
//!
//! It inspects the membership and performs only the remaining steps, so it can be interrupted anywhere and
//! run again. First the new node joins as a learner, which does not count towards the quorum. Once it has
//! caught up, a single membership change removes the dead member and promotes the new one, during which the
//! same live nodes form a quorum as before. Promoting first or removing first would change the number of
//! voters in between, permanently if the command stopped there.

use std::time::{Duration, Instant};

use clap::Args;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_client::{Client, ErrorCode, MemberRole, Members};
use serde_json::json;

use super::{ADD_TIMEOUT, LAG_INTERVAL, NewMember, add, is_in_progress};
use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::Io;

pub(super) const HELP: &str = help!(
    "  kvorum setup --nodes kv4=10.0.0.4 --remove kv3      then start kv4, as it prints
  kvorum member replace 3 10.0.0.4:21002

The new node needs an ID and an address that no member has. It catches up as a learner, and
then takes over the failed member's vote in a single membership change, so that the quorum
never depends on either of them. If the command is interrupted, run it again to resume."
);

/// How long to wait for a leader, since the dead member may have been the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `member replace`.
#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// The ID of the dead member
    dead: u64,
    /// The peer address of the new node, which must be running: port 21002 for one from `kvorum setup`
    #[arg(value_name = "HOST:PORT")]
    addr: String,
    /// The ID that the new node must have [default: the ID that it reports]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// Replace the member even if it is still running
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

/// The progress of a replacement, derived from the membership.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// The new node is not a member yet, or is still a learner.
    Joining,
    /// The new node is a voter, and the dead one is still a member.
    Promoted(u64),
    /// The dead node has been removed, and the new one is a member.
    Done { id: u64, role: MemberRole },
}

pub(super) async fn replace(args: &ReplaceArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let outcome = execute(args, io).await;
    io.clear_progress();
    let (id, role) = outcome?;
    let role = if role == MemberRole::Voter { "voter" } else { "learner" };
    let text = format!("node {} was removed, and node {id} at {} is a {role}", args.dead, args.addr);
    io.done(&text, &json!({ "removed": args.dead, "id": id, "role": role }))?;
    if io.err_is_terminal && !io.is_json() {
        io.out.flush()?;
        io.notice("hint: update the endpoints of your clients, and save them here with `kvorum login`");
    }
    Ok(())
}

/// Performs the remaining steps, and returns the new node's ID and role.
async fn execute(args: &ReplaceArgs, io: &mut Io<'_>) -> Result<(u64, MemberRole), Failure> {
    let ReplaceArgs { dead, addr, .. } = args;
    let client = args.client.client_with_timeout(ADD_TIMEOUT)?;
    let deadline = Instant::now() + args.client.timeout_or(ADD_TIMEOUT);
    // In JSON mode, stderr is reserved for errors.
    let shows_progress = io.err_is_terminal || !io.is_json();

    let mut has_joined = false;
    loop {
        // The membership shows which steps remain, so a retry or a rerun resumes where the last attempt stopped.
        let members = members_with_leader(&client).await?;
        let id = match current_stage(args, &members)? {
            Stage::Done { id, role } => return Ok((id, role)),
            Stage::Promoted(id) => id,
            Stage::Joining => {
                if shows_progress {
                    io.stage(&format!("adding the node at {addr} and waiting for it to catch up"));
                }
                let new_member = NewMember { id: args.id, addr, promote: false };
                let id = add(&client, &new_member, deadline, io).await?;
                if !has_joined && !io.is_json() {
                    io.clear_progress();
                    io.line(&format!("node {id} at {addr} is a learner and has caught up"))?;
                    io.out.flush()?;
                }
                has_joined = true;
                id
            }
        };

        // The new node has caught up, and can take the place of the dead one.
        if shows_progress {
            io.stage(&format!("replacing node {dead} with node {id}"));
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        match client.with_timeout(remaining).replace(*dead, id).await {
            Ok(()) => {
                let mut voters = members.members.iter().filter(|member| member.role == MemberRole::Voter);
                let is_voter = voters.any(|member| member.id == *dead || member.id == id);
                return Ok((id, if is_voter { MemberRole::Voter } else { MemberRole::Learner }));
            }
            // An earlier attempt may have succeeded. The membership will show that once the queried node has
            // applied it.
            Err(error)
                if remaining > LAG_INTERVAL
                    && (is_in_progress(&error) || error.code() == ErrorCode::NotFound) =>
            {
                tokio::time::sleep(LAG_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the membership from the first node that has a leader. The endpoints may include the dead and the
/// new node, and neither has an authoritative view.
async fn members_with_leader(client: &Client) -> Result<Members, Failure> {
    let deadline = Instant::now() + LEADER_TIMEOUT;
    loop {
        let requests = client.endpoints().map(|endpoint| async move {
            client.only(endpoint)?.with_timeout(LEADER_TIMEOUT).members().await
        });
        let mut responses: FuturesUnordered<_> = requests.collect();
        let mut any_responded = false;
        let mut failure = None;
        while let Some(response) = responses.next().await {
            match response {
                Ok(members) if members.leader_id.is_some() => return Ok(members),
                Ok(_) => any_responded = true,
                Err(error) => failure = Some(error),
            }
        }

        // Waiting for an election makes sense only if some node responds.
        if !any_responded && let Some(error) = failure {
            return Err(error.into());
        }
        if Instant::now() >= deadline {
            let message = "the cluster has no leader, so no member can be replaced";
            let hint = "a quorum of voters must be running: start more of them; if they are permanently \
                        lost, `kvorum recover` builds a cluster from the surviving nodes";
            return Err(Failure::new(Exit::Unavailable, ErrorCode::Unavailable, message).hint(hint));
        }
        tokio::time::sleep(LAG_INTERVAL).await;
    }
}

/// Determines how far the replacement has progressed.
///
/// # Errors
/// A [`Failure`] if the arguments do not fit the membership. Nothing has been changed then.
fn current_stage(args: &ReplaceArgs, members: &Members) -> Result<Stage, Failure> {
    let ReplaceArgs { dead, addr, id, force, .. } = args;
    let old_member = members.members.iter().find(|member| member.id == *dead);
    let at_addr = members.members.iter().find(|member| member.addr == *addr);

    // If both the ID and the address of the new node are given, they must not name different nodes.
    if let (Some(id), Some(at_addr)) = (id, at_addr)
        && at_addr.id != *id
    {
        let message = format!("the address {addr} belongs to member {}, not to node {id}", at_addr.id);
        return Err(Failure::failed(ErrorCode::NodeIdInUse, message));
    }

    match (old_member, at_addr) {
        (None, None) => {
            let message = format!("node {dead} is not a member");
            let hint = "`kvorum member list` shows the members; `kvorum member add` adds one";
            Err(Failure::new(Exit::NotFound, ErrorCode::NotFound, message).hint(hint))
        }
        // The old member is gone and the new one is there, so nothing remains to be done.
        (None, Some(at_addr)) => Ok(Stage::Done { id: at_addr.id, role: at_addr.role }),
        (Some(_), Some(at_addr)) if at_addr.id == *dead => {
            let message = format!("{addr} is the address of node {dead} itself");
            let hint = format!(
                "a new machine at the old address needs no replacement: start it with --id {dead} and an empty data directory, and it receives a full copy"
            );
            Err(Failure::failed(ErrorCode::NodeIdInUse, message).hint(hint))
        }
        (Some(old_member), _) if old_member.reachable && !force => {
            let message = format!("node {dead} at {} is still reachable", old_member.addr);
            let hint = format!(
                "stop it first (SIGTERM, or `systemctl stop`), or replace it while it runs with --force; `kvorum member remove {dead}` removes it without a replacement"
            );
            Err(Failure::failed("member_alive", message).hint(hint))
        }
        // An interrupted change leaves both nodes as voters, one more than before. Without that extra voter,
        // the address must be that of another member.
        (Some(_), Some(at_addr))
            if at_addr.role == MemberRole::Voter && !force && !has_extra_voter(members) =>
        {
            let message =
                format!("node {} at {addr} is already a voter, and cannot replace another", at_addr.id);
            let hint = format!(
                "specify the address of the new node; `kvorum member remove {dead}` removes the failed member without a replacement"
            );
            Err(Failure::failed(ErrorCode::NodeIdInUse, message).hint(hint))
        }
        (Some(_), Some(at_addr)) if at_addr.role == MemberRole::Voter => Ok(Stage::Promoted(at_addr.id)),
        (Some(_), Some(_) | None) => Ok(Stage::Joining),
    }
}

/// Returns whether the number of voters is even, one more than in a usual cluster.
fn has_extra_voter(members: &Members) -> bool {
    members.members.iter().filter(|member| member.role == MemberRole::Voter).count().is_multiple_of(2)
}

#[cfg(test)]
mod tests;
