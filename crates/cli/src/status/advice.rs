//! The lines below the `status` table: each problem with its remedy, and how many more nodes can fail.

use clap::builder::styling::Style;
use kvorum_client::{MemberRole, Severity};

use super::Overview;
use crate::output::{BAD, GOOD, WARNING, pluralize};

/// A finding and the commands that fix it, one per line.
pub(super) struct Advice {
    pub(super) style: Style,
    pub(super) message: String,
    pub(super) steps: String,
}

/// The options that take the place of `{cluster}`, `{target}` and `{node}` in the steps of a node's advice.
#[derive(Default)]
pub(crate) struct Placeholders<'a> {
    pub(crate) cluster: &'a str,
    pub(crate) target: &'a str,
    pub(crate) node: &'a str,
}

impl Placeholders<'_> {
    /// Returns the steps of `advice`, one per line.
    pub(crate) fn steps(&self, advice: &kvorum_client::Advice) -> String {
        let steps = advice.steps.join("\n");
        steps.replace("{node}", self.node).replace("{target}", self.target).replace("{cluster}", self.cluster)
    }
}

/// Returns all advice for a cluster.
pub(super) fn for_cluster(overview: &Overview, placeholders: &Placeholders<'_>) -> Vec<Advice> {
    let unknown = overview.nodes.iter().filter(|node| node.id.is_none()).filter_map(|node| {
        let message = format!("{} is unreachable: {}", node.client_addr, node.error.as_ref()?);
        Some(Advice { style: BAD, message, steps: String::new() })
    });
    let problems = overview.advice.iter().map(|advice| Advice {
        style: match advice.severity {
            Severity::Warning if advice.code == "unreachable" => BAD,
            Severity::Error => BAD,
            Severity::Critical => BAD.bold(),
            Severity::Warning => WARNING,
            _ => Style::new(),
        },
        message: match (advice.severity, advice.node_id) {
            (Severity::Warning, None) => format!("warning: {}", advice.message),
            _ => advice.message.clone(),
        },
        steps: placeholders.steps(advice),
    });
    unknown.chain(problems).chain(fault_tolerance(overview)).collect()
}

/// Says how many more voters can fail, if there is a leader and a node has reported the voters.
fn fault_tolerance(overview: &Overview) -> Option<Advice> {
    let voters = || overview.nodes.iter().filter(|node| node.membership == Some(MemberRole::Voter));
    let all = Some(voters().count()).filter(|all| *all > 0 && overview.leader_id.is_some())?;
    let ready = voters().filter(|node| node.ready).count();
    let (style, tolerance) = match ready.saturating_sub(all / 2 + 1) {
        0 => (if ready < all { BAD.bold() } else { WARNING }, "one more failure loses quorum".to_owned()),
        spare => (if ready < all { WARNING } else { GOOD }, format!("{spare} can fail without an outage")),
    };
    let message = format!("{ready} of {} ready: {tolerance}", pluralize(all as u64, "voter"));
    Some(Advice { style, message, steps: String::new() })
}
