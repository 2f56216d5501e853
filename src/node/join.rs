//! Has a node without a cluster ask for a place in one until it has it, as `--join` says.
//!
//! A node that belongs to a cluster never asks, so that the option can stay where the node is started
//! from. One that was removed would come back by itself otherwise.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::config::{Config, JoinAs};
use crate::members::Members;
use crate::service::NotTakenIn;

/// Pause between two rounds over the addresses.
const PAUSE: Duration = Duration::from_secs(1);

/// How often the log tells of an obstacle that stays.
const REMINDER: Duration = Duration::from_secs(60);

/// Asks on `runtime`, which ends it with the node.
pub(super) fn start(config: &Config, members: &Arc<Members>, runtime: &Handle) {
    if config.network.join.is_empty() {
        return;
    }
    let (members, addrs) = (members.clone(), config.network.join.clone());
    let votes = config.network.join_as == JoinAs::Voter;
    runtime.spawn(async move { run(&members, &addrs, votes).await });
}

async fn run(members: &Arc<Members>, addrs: &[String], votes: bool) {
    match members.node.is_initialized().await {
        Ok(false) => tracing::info!(?addrs, "this node belongs to no cluster yet and asks to be taken in"),
        Ok(true) => {
            tracing::info!(
                cluster = members.node.cluster_id(),
                "this node belongs to a cluster already, so that --join is ignored; to join another one it needs an empty data folder"
            );
            return;
        }
        // The node is stopping.
        Err(_) => return,
    }
    let mut told: Option<(String, Instant)> = None;
    while !members.node.is_member() {
        // Once it was taken in it asks no more, also before it has heard of that: whoever removes it
        // meanwhile wants it gone.
        let Err(obstacles) = ask(members, addrs, votes).await else { break };
        let is_old = |(last, at): &(String, Instant)| *last == obstacles && at.elapsed() < REMINDER;
        if !told.as_ref().is_some_and(is_old) {
            tracing::warn!("this node is not taken into a cluster yet and goes on asking: {obstacles}");
            told = Some((obstacles, Instant::now()));
        }
        tokio::time::sleep(PAUSE).await;
    }
    tracing::info!(cluster = members.node.cluster_id(), "this node is a member now");
}

/// Asks at one address after the other until one takes the node in.
///
/// # Errors
/// All obstacles, in the words of their addresses.
async fn ask(members: &Arc<Members>, addrs: &[String], votes: bool) -> Result<(), String> {
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for addr in addrs {
        match members.apply_at(addr, votes).await {
            Ok(()) => return Ok(()),
            // All nodes may be started with the same list.
            Err(obstacle @ NotTakenIn::OwnAddress(_)) => own.push(obstacle.to_string()),
            Err(obstacle) => others.push(obstacle.to_string()),
        }
    }
    Err(if others.is_empty() { own } else { others }.join("; "))
}
