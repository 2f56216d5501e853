//! `status --wait`: polls the cluster until every voter is ready and has caught up.
//!
//! Under load, the nodes' indexes are never equal. A voter has therefore caught up once it has applied a fixed target:
//! the end of the leader's log when all voters were first seen ready. The target covers whatever was committed before,
//! also while a voter was down.

use std::time::Duration;

use kvorum_client::{Client, Error, ErrorCode, MemberRole, Members, TlsFault};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{Node, Overview, check_health, from_members, members, no_leader_failure};
use crate::failure::{Exit, Failure, exit_code_for};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the first poll may take, however short the wait is. A node needs two seconds to report a hung member.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// A voter that is not ready or has not caught up. The field names are those of the JSON error.
#[derive(Debug, Serialize)]
pub(super) struct PendingVoter {
    id: u64,
    reason: String,
}

/// The log entry that every voter must apply.
#[derive(Debug, Clone, Copy)]
struct Target {
    term: u64,
    index: u64,
}

/// Polls until [`verdict`] would succeed, or for `limit`. Returns the last overview and its pending voters.
///
/// # Errors
/// At once if waiting cannot help, as with a wrong password. At the deadline if the last poll has failed.
pub(super) async fn poll(client: &Client, limit: Duration) -> Result<(Overview, Vec<PendingVoter>), Failure> {
    let started = Instant::now();
    let deadline = started + limit;
    let mut poll_deadline = started + limit.max(FIRST_POLL_TIMEOUT);
    let mut target = None;
    let mut last =
        Err(Failure::new(Exit::Unavailable, ErrorCode::Timeout, "no endpoint has responded in time")
            .hint("check --endpoints, and whether the nodes are running"));

    while let Ok(response) = timeout_at(poll_deadline, members(client)).await {
        last = match response {
            Ok((members, endpoint)) => Ok(assess(members, endpoint, &mut target)),
            Err(error) if is_transient(&error) => {
                target = None;
                Err(error.into())
            }
            Err(error) => return Err(error.into()),
        };
        if last.as_ref().is_ok_and(|(overview, pending)| verdict(overview, pending, "").is_ok()) {
            break;
        }

        sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        poll_deadline = deadline;
        if Instant::now() >= deadline {
            break;
        }
    }
    last
}

/// Fails unless the next voter may be restarted. `cluster` has the options that select the cluster in a hint.
///
/// Settings that differ and a failing backup are no obstacle, because a rolling restart is what fixes them.
pub(super) fn verdict(overview: &Overview, pending: &[PendingVoter], cluster: &str) -> Result<(), Failure> {
    let failure = if overview.leader_id.is_none() {
        no_leader_failure(overview)
    } else if !pending.is_empty() {
        Failure::new(Exit::Unavailable, ErrorCode::Timeout, "not every voter is ready and has caught up")
            .hint("stop no other voter; see the logs of these nodes, or increase --wait")
    } else if overview.alarms.is_empty() {
        return Ok(());
    } else {
        return check_health(overview, cluster);
    };

    let failure = failure.with_details(json!({ "pending_voters": pending }));
    Err(pending
        .iter()
        .fold(failure, |failure, voter| failure.with_context(&format!("node {} {}", voter.id, voter.reason))))
}

/// Returns whether `error` may end once the nodes are running.
fn is_transient(error: &Error) -> bool {
    if let Error::Transport { tls, .. } = error {
        return !tls.as_ref().is_some_and(TlsFault::is_permanent);
    }

    // A proxy responds in its own way while they are down.
    matches!(error, Error::Protocol { .. }) || exit_code_for(error) == Exit::Unavailable
}

/// Returns the overview of one poll and its pending voters, and updates the `target`.
fn assess(members: Members, endpoint: &str, target: &mut Option<Target>) -> (Overview, Vec<PendingVoter>) {
    let leader = members.members.iter().find(|member| Some(member.id) == members.leader_id);
    let log_end = leader
        .and_then(|leader| leader.status.as_ref())
        .map(|status| Target { term: status.term, index: status.last_log_index.unwrap_or(0) });
    let overview = from_members(members, endpoint);

    let unready = pending_voters(&overview, |voter| why_unready(&overview, voter, log_end));
    let (Some(log_end), true) = (log_end, unready.is_empty()) else {
        *target = None;
        return (overview, unready);
    };

    // A new leader may have dropped the earlier target from its log.
    target.take_if(|target| target.term != log_end.term);
    let Target { index, .. } = *target.get_or_insert(log_end);
    let lagging = pending_voters(&overview, |voter| {
        let applied = voter.applied_index.unwrap_or(0);
        (applied < index).then(|| format!("has applied the log up to index {applied} of {index}"))
    });
    (overview, lagging)
}

/// Returns the voters. In joint consensus, nodes report those of both configurations.
fn voters(overview: &Overview) -> impl Iterator<Item = &Node> {
    overview.nodes.iter().filter(|node| node.membership != Some(MemberRole::Learner))
}

/// Returns the voters for which there is a `reason`.
fn pending_voters(overview: &Overview, reason: impl Fn(&Node) -> Option<String>) -> Vec<PendingVoter> {
    voters(overview)
        .filter_map(|voter| Some(PendingVoter { id: voter.id?, reason: reason(voter)? }))
        .collect()
}

/// Returns why a quorum cannot rely on `voter`, if it cannot. `log_end` is that of the leader.
fn why_unready(overview: &Overview, voter: &Node, log_end: Option<Target>) -> Option<String> {
    if let Some(error) = &voter.error {
        return Some(format!("is unreachable: {error}"));
    }
    if !voter.ready {
        return Some(format!(
            "is not ready: {}",
            voter.not_ready_reason.as_deref().unwrap_or("it gives no reason")
        ));
    }

    // Readiness is the result of the node's latest probe, which may precede a failover, and which does not write.
    let follows_leader = voter.follows == overview.leader_id && voter.term == log_end.map(|it| it.term);
    let is_blocked =
        voters(overview).any(|other| voter.id.is_some_and(|id| other.blocked_peers.contains(&id)));
    if let Some(reason) = &voter.cannot_vote {
        Some(format!("cannot vote: {reason}"))
    } else if let Some(corruption) = &voter.corruption {
        Some(format!("has corrupt data: {corruption}"))
    } else if voter.stalled_fsync_seconds.is_some() {
        Some("has a stalled disk".to_owned())
    } else if is_blocked {
        Some("has a peer port that another voter cannot reach".to_owned())
    } else if follows_leader {
        None
    } else {
        Some("follows no confirmed leader".to_owned())
    }
}

#[cfg(test)]
mod tests;
