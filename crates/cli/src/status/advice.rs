//! Advice printed below the `status` table: how many more nodes can fail, and how to fix each problem.
//!
//! The console gives the same advice, and docs/how-to/disaster-recovery.md explains it.

use clap::builder::styling::Style;
use kvorum_client::{Alarm, MemberRole};

use super::{Node, Overview};
use crate::output::{BAD, GOOD, WARNING, escape, human_size, pluralize, shell_quote};

/// Lag in log entries above which a node is reported: a few seconds of writes on a busy cluster.
const LAG_WARNING_ENTRIES: u64 = 100_000;
/// A certificate that expires in fewer days is reported.
const CERT_WARNING_DAYS: i64 = 14;

fn free_space_steps(cluster: &str) -> String {
    format!(
        "kvorum du {cluster}                    # what takes the space
kvorum del --prefix PREFIX {cluster}   # keys that you no longer need
kvorum compact REVISION {cluster}      # the revision printed by the delete
# compaction discards the history before that revision, so this deletion cannot be undone"
    )
}

/// A finding and the commands that fix it, one per line.
pub(super) struct Advice {
    pub(super) style: Style,
    pub(super) message: String,
    pub(super) steps: String,
}

impl Advice {
    fn new(style: Style, message: String, steps: impl Into<String>) -> Self {
        Self { style, message, steps: steps.into() }
    }
}

/// Returns all advice for a cluster. `cluster` holds the connection options for the cluster, and `reachable_node`
/// those for one reachable node.
pub(super) fn for_cluster(overview: &Overview, cluster: &str, reachable_node: &str) -> Vec<Advice> {
    let mut all: Vec<_> = overview.nodes.iter().flat_map(|node| for_node(overview, node, cluster)).collect();
    all.extend(overview.alarms.iter().map(|Alarm { member_id, alarm }| {
        let steps = match alarm.as_str() {
            "NOSPACE" => free_space_steps(cluster),
            _ => format!(
                "kvorum alarm disarm corrupt {cluster}   # once the data is repaired; not after a migration"
            ),
        };
        Advice::new(BAD, format!("alarm {alarm} is active on member {member_id}"), steps)
    }));
    all.extend(for_upgrade(overview, cluster));
    all.extend(for_quorum(overview, cluster, reachable_node));
    all
}

/// Returns advice if all members run a release with a higher feature level, but one of them holds the cluster's.
fn for_upgrade(overview: &Overview, cluster: &str) -> Option<Advice> {
    let level = overview.nodes.iter().map(|node| node.feature_level).max()??;
    let supported = overview.nodes.iter().map(|node| node.max_feature_level).min()??;
    let is_held = overview.nodes.iter().any(|node| node.auto_finalize == Some(false));
    (is_held && supported > level).then(|| {
        let message = format!("the upgrade from feature level {level} to {supported} is not finalized: nodes can still be rolled back");
        Advice::new(WARNING, message, format!("kvorum upgrade finalize {cluster}   # cannot be undone"))
    })
}

/// Returns advice on the quorum, or `None` if no node reported the voters.
fn for_quorum(overview: &Overview, cluster: &str, reachable_node: &str) -> Option<Advice> {
    let voters = || overview.nodes.iter().filter(|node| node.membership == Some(MemberRole::Voter));
    let all = voters().count();
    let (needed, of_all) = (all / 2 + 1, format!("of {}", pluralize(all as u64, "voter")));
    if all == 0 {
        return None;
    }
    if overview.leader_id.is_some() {
        let ready = voters().filter(|node| node.ready).count();
        let (style, tolerance) = match ready.saturating_sub(needed) {
            0 => (if ready < all { BAD.bold() } else { WARNING }, "one more failure loses quorum".to_owned()),
            spare => {
                (if ready < all { WARNING } else { GOOD }, format!("{spare} can fail without an outage"))
            }
        };
        return Some(Advice::new(style, format!("{ready} {of_all} ready: {tolerance}"), ""));
    }
    let running = voters().filter(|node| node.reachable).count();
    let voting = voters().filter(|node| node.reachable && node.cannot_vote.is_none()).count();
    if running >= needed && voting < needed {
        let recover =
            "kvorum recover --data-dir DIR --data-dir DIR …   # stop all nodes first; this is a dry run";
        let steps = if running < all {
            format!(
                "{}\n# only if they are permanently lost:\n{recover}",
                start_command(overview, "on the other machines")
            )
        } else {
            recover.to_owned()
        };
        let message =
            format!("{running} {of_all} running, but only {voting} can vote and quorum requires {needed}");
        return Some(Advice::new(BAD.bold(), message, steps));
    }
    if running >= needed {
        let steps = format!(
            "kvorum status {cluster}   # again in a few seconds; if this persists, check the nodes' network"
        );
        return Some(Advice::new(BAD, format!("{running} {of_all} running, but they have no leader"), steps));
    }
    let steps = format!(
        "{}
# only if they are permanently lost, save the remaining data:
kvorum backup create before.backup --consistency local {reachable_node}
# then, on that node's machine (this is a dry run):
sudo systemctl stop kvorum
sudo -u kvorum kvorum recover --data-dir /var/lib/kvorum   # or wherever its data is",
        start_command(overview, "on their machines")
    );
    let message = format!(
        "{running} {of_all} running, {needed} needed for quorum: start the others to recover without data loss"
    );
    Some(Advice::new(BAD.bold(), message, steps))
}

fn start_command(overview: &Overview, location: &str) -> String {
    let is_local = overview.nodes.iter().all(|node| node.addr.starts_with("127.0.0.1:"));
    if is_local {
        return "# to start a node again, run the command that `kvorum local` printed".to_owned();
    }
    format!("sudo systemctl start kvorum   # {location}, or however you start it")
}

fn for_node(overview: &Overview, node: &Node, cluster: &str) -> Vec<Advice> {
    let name = node.name.as_ref().map(|name| format!(" ({})", escape(name.as_bytes()))).unwrap_or_default();
    let subject = node
        .id
        .map_or_else(|| node.client_addr.clone(), |id| format!("node {id}{name} at {}", node.client_addr));
    let (host, port) = node.addr.rsplit_once(':').unwrap_or((&node.addr, "PORT"));
    let mut found = Vec::new();
    let mut report = |style, message: String, steps: &str| {
        found.push(Advice::new(style, format!("{subject} {message}"), steps));
    };
    let blocked: Vec<_> = overview.blocked_callers(node).iter().map(u64::to_string).collect();
    if let Some(seconds) = node.stalled_fsync_seconds {
        let message = format!("has a stalled disk: an fsync has been running for {seconds} s");
        report(
            BAD,
            message,
            "dmesg; iostat -x 1   # on its machine; if the disk does not recover, replace the node",
        );
    } else if !blocked.is_empty() {
        let nodes = if blocked.len() == 1 { "node" } else { "nodes" };
        let cause = node.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        let message = format!(
            "is running, but its peer port is unreachable from {nodes} {}{cause}",
            blocked.join(", ")
        );
        let steps = format!(
            "nc -vz {host} {port}   # from there; check firewalls, and that this address is the node's"
        );
        report(BAD, message, &steps);
    } else if let Some(error) = &node.error {
        // Without a leader no member can be replaced, and the quorum advice covers the rest.
        let steps = node.id.filter(|_| overview.leader_id.is_some()).map(|id| {
            let next = overview.nodes.iter().filter_map(|node| node.id).max().unwrap_or(id).saturating_add(1);
            let remove =
                node.name.as_ref().map(|name| format!(" --remove {}", shell_quote(&escape(name.as_bytes()))));
            let remove = remove.unwrap_or_default();
            format!(
                "{}
# if it is permanently lost, start a new node (without `kvorum setup`: empty, with --id {next}):
kvorum setup --nodes NAME=NEW-HOST{remove}   # then copy its directory and start it, as setup prints
kvorum member replace {id} NEW-HOST:{port} {cluster}",
                start_command(overview, "on its machine")
            )
        });
        report(BAD, format!("is unreachable: {error}"), &steps.unwrap_or_default());
    } else if let (Some(reason), Some(MemberRole::Voter)) = (&node.cannot_vote, node.membership) {
        report(WARNING, format!("cannot vote yet: {reason}"), "");
    } else if let Some(reason) = &node.not_ready_reason {
        if overview.has_stale_leader(node) {
            let steps = format!(
                "kvorum status {cluster}   # again shortly; if this persists, check its network and its log"
            );
            report(
                WARNING,
                format!("is not ready: it has lost contact with the leader, and reports: {reason}"),
                &steps,
            );
        } else {
            report(WARNING, format!("is not ready: {reason}"), "");
        }
    } else if let Some(lag) = node.lag.filter(|lag| *lag > LAG_WARNING_ENTRIES) {
        let steps = format!(
            "kvorum member list {cluster}   # if its lag does not shrink, check its disk and its network"
        );
        report(WARNING, format!("is {lag} log entries behind"), &steps);
    }
    // If the corruption makes the node not ready, it was already reported above.
    if let Some(corruption) = node.corruption.as_ref().filter(|_| node.not_ready_reason != node.corruption) {
        report(BAD, format!("reports data corruption: {corruption}"), "");
    }
    if let Some(days) = node.cert_expires_in_days.filter(|days| *days < CERT_WARNING_DAYS) {
        let steps = format!(
            "kvorum setup --renew   # or `kvorum cert --node NAME={host} --overwrite`, or your own CA
sudo install -m 600 -o kvorum node.crt node.key /etc/kvorum/   # on its machine; no restart is needed"
        );
        match u64::try_from(days) {
            Ok(days) => {
                report(
                    WARNING,
                    format!("has a certificate that expires in {}", pluralize(days, "day")),
                    &steps,
                );
            }
            Err(_) => report(BAD, "has an expired certificate".to_owned(), &steps),
        }
    }
    if let Some((free, reserve)) =
        node.disk.filter(|(free, reserve)| free / 2 < *reserve && overview.alarms.is_empty())
    {
        let (free, reserve) = (human_size(free), human_size(reserve));
        report(
            WARNING,
            format!("has {free} of disk space left; below {reserve}, writes that add data are rejected"),
            &free_space_steps(cluster),
        );
    }
    found
}
