//! Member replacement: a node with a fresh id and an empty disk takes over from an old one.
//!
//! A replacement runs in the background, concurrently with other faults. Each attempt reads the current
//! membership and performs the remaining steps.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;
use kvorum_harness::http::Pool;
use serde_json::json;
use tokio::task::JoinHandle;

use super::Cluster;
use super::status::Members;
use crate::history::NodeId;

/// Timeout of a membership request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// How one member replaces another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplaceMode {
    /// In a single membership change, so that the two are never voters together.
    SingleStep,
    /// Promote the new node first, then remove the old one.
    PromoteThenRemove,
    /// Switch over to the new node alone, then continue with [`Self::SwitchBack`].
    Switchover,
    /// Switch over to all other nodes, then continue with [`Self::SingleStep`].
    SwitchBack,
}

/// A replacement in progress.
#[derive(Debug)]
pub(super) struct Replacement {
    old: NodeId,
    new: NodeId,
    mode: ReplaceMode,
    /// How long the old node keeps running after its removal, of which it may never learn.
    linger: Duration,
    attempts: usize,
    running: Option<JoinHandle<Result<(), String>>>,
    next: Instant,
    retire_at: Option<Instant>,
    last_error: String,
}

impl Replacement {
    /// Returns whether `id` is the new node and has not finished joining.
    pub(super) fn is_joining(&self, id: NodeId) -> bool {
        self.new == id && self.retire_at.is_none()
    }

    /// Records the result of an attempt.
    fn record_attempt(&mut self, attempt: Result<(), String>) {
        match attempt {
            Ok(()) if self.mode == ReplaceMode::Switchover => self.mode = ReplaceMode::SwitchBack,
            Ok(()) if self.mode == ReplaceMode::SwitchBack => self.mode = ReplaceMode::SingleStep,
            Ok(()) => self.retire_at = Some(Instant::now() + self.linger),
            Err(_) => self.next = Instant::now() + RETRY_INTERVAL,
        }
        self.last_error = attempt.err().unwrap_or_else(|| "done".to_owned());
    }
}

impl fmt::Display for Replacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "node {} is replacing node {}, {} attempts: {}",
            self.new, self.old, self.attempts, self.last_error
        )
    }
}

impl Cluster {
    /// Starts replacing a member with a new node. Returns the new node's id.
    pub(crate) fn replace(&mut self, old: NodeId, mode: ReplaceMode, linger: Duration) -> Result<NodeId> {
        let new = self.add_node()?;
        self.replacements.push(Replacement {
            old,
            new,
            mode,
            linger,
            attempts: 0,
            running: None,
            next: Instant::now(),
            retire_at: None,
            last_error: "not tried yet".to_owned(),
        });
        Ok(new)
    }

    /// Returns whether the replacement by node `new` is still in progress.
    pub(crate) fn is_replacing(&self, new: NodeId) -> bool {
        self.replacements.iter().any(|change| change.new == new)
    }

    pub(super) async fn advance_replacements(&mut self) -> Result<()> {
        let now = Instant::now();
        let mut changes = std::mem::take(&mut self.replacements);
        for change in &mut changes {
            if let Some(running) = change.running.take_if(|running| running.is_finished()) {
                change.record_attempt(running.await.unwrap_or_else(|error| Err(error.to_string())));
            }
            let is_due = change.retire_at.is_none() && change.running.is_none() && change.next <= now;
            if is_due {
                change.running = self.attempt(change);
            }
        }
        let finished: Vec<_> =
            changes.extract_if(.., |change| change.retire_at.is_some_and(|at| at <= now)).collect();
        self.replacements = changes;
        for change in &finished {
            if let Some(mut node) = self.nodes.remove(&change.old) {
                self.retired.push((change.old, node.log_path()));
                node.log_line("removed from the cluster; killing it and wiping its disk")?;
                node.wipe()?;
                // An unexpected exit just before the kill is still a problem.
                if let Some(super::Exit::Problem(message)) = node.reap()? {
                    self.add_problem(change.old, &message);
                }
            }
        }
        if !finished.is_empty() {
            self.publish();
        }
        Ok(())
    }

    /// Starts another attempt, rotating through the other nodes.
    fn attempt(&self, change: &mut Replacement) -> Option<JoinHandle<Result<(), String>>> {
        change.attempts += 1;
        let stays = |id: NodeId| id != change.old && id != change.new;
        let nodes: Vec<_> =
            self.nodes.values().filter(|node| node.is_responsive() && stays(node.id)).collect();
        let via = nodes.get(change.attempts % nodes.len().max(1))?.direct().to_owned();
        let new_address = self.nodes.get(&change.new)?.advertised().to_owned();
        let (http, old, new, mode) = (self.http.clone(), change.old, change.new, change.mode);
        Some(tokio::spawn(async move { swap_member(&http, &via, old, (new, &new_address), mode).await }))
    }
}

async fn swap_member(
    http: &Pool,
    via: &str,
    old: NodeId,
    (new, new_address): (NodeId, &str),
    mode: ReplaceMode,
) -> Result<(), String> {
    let members = http.get(via, "/v1/members", REQUEST_TIMEOUT).await?;
    let members = members.parse::<Members>()?.members;
    if members.iter().all(|member| member.role != "voter") {
        // Continuing would make the new node the only voter.
        return Err(format!("{via} has just rejoined and does not know the membership yet"));
    }
    let is_voter = |id: NodeId| members.iter().any(|member| member.id == id && member.role == "voter");
    if !is_voter(new) {
        let body = json!([new, new_address]).to_string();
        http.post(via, "/add-learner", body, REQUEST_TIMEOUT).await?.ok()?;
    }
    match mode {
        ReplaceMode::Switchover | ReplaceMode::SwitchBack => {
            let ids = members.iter().map(|member| member.id).filter(|id| *id != new);
            let voters = if mode == ReplaceMode::Switchover { vec![new] } else { ids.collect() };
            http.post(via, "/v1/members/switchover", json!({ "voters": voters }).to_string(), REQUEST_TIMEOUT)
                .await?
                .ok()
        }
        ReplaceMode::SingleStep if members.iter().all(|member| is_voter(member.id) == (member.id == new)) => {
            Err(format!("{via} has not learned of the switch back yet"))
        }
        ReplaceMode::SingleStep => {
            let remaining = members.iter().filter(|member| member.role == "voter" && member.id != old);
            let mut voters: Vec<_> = remaining.map(|member| member.id).collect();
            if !voters.contains(&new) {
                voters.push(new);
            }
            http.post(via, "/change-membership", json!(voters).to_string(), REQUEST_TIMEOUT).await?.ok()
        }
        ReplaceMode::PromoteThenRemove => {
            if !is_voter(new) {
                let path = format!("/v1/members/{new}/promote");
                http.post(via, &path, String::new(), REQUEST_TIMEOUT).await?.ok()?;
            }
            let path = format!("/v1/members/{old}");
            let response = http.send_json("DELETE", via, &path, String::new(), REQUEST_TIMEOUT).await?;
            // An earlier attempt may have removed it without our seeing the response.
            if response.status == 404 { Ok(()) } else { response.ok() }
        }
    }
}
