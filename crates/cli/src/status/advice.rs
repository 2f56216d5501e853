//! The lines below the table of `status`: how many more nodes can fail, and each problem with its way out.
//!
//! The console gives the same advice, and docs/how-to/disaster-recovery.md explains it.

use clap::builder::styling::Style;
use kvorum_client::{Alarm, MemberRole};

use super::{Node, Overview};
use crate::output::{BAD, GOOD, WARNING, counted, human_size};

/// Log entries by which a node may be behind without a word: some seconds of a busy cluster.
const FAR_BEHIND: u64 = 100_000;
/// A certificate with fewer days left is named.
const FEW_DAYS: i64 = 14;

fn make_room(cluster: &str) -> String {
    format!(
        "kvorum del --prefix PREFIX {cluster}   # keys that you can do without
kvorum compact REVISION {cluster}      # the revision that this has printed
# after that, nothing before that revision can be undone, not even this deletion"
    )
}

/// A finding, and the commands that help, one a line.
pub(super) struct Advice {
    pub(super) style: Style,
    pub(super) words: String,
    pub(super) steps: String,
}

impl Advice {
    fn new(style: Style, words: String, steps: impl Into<String>) -> Self {
        Self { style, words, steps: steps.into() }
    }
}

/// All that there is to say of a cluster to which the options `cluster` lead. The options `answering` lead
/// to one node of it that answers.
pub(super) fn of(overview: &Overview, cluster: &str, answering: &str) -> Vec<Advice> {
    let mut all: Vec<_> = overview.nodes.iter().flat_map(|node| of_node(overview, node, cluster)).collect();
    all.extend(overview.alarms.iter().map(|Alarm { member_id, alarm }| {
        let steps = match alarm.as_str() {
            "NOSPACE" => make_room(cluster),
            _ => format!(
                "kvorum alarm disarm corrupt {cluster}   # once the data is sound; not after a migration"
            ),
        };
        Advice::new(BAD, format!("the alarm {alarm} of member {member_id} is raised"), steps)
    }));
    all.extend(of_majority(overview, cluster, answering));
    all
}

/// Counts the voters; `None` if no node has told who they are.
fn of_majority(overview: &Overview, cluster: &str, answering: &str) -> Option<Advice> {
    let voters = || overview.nodes.iter().filter(|node| node.membership == Some(MemberRole::Voter));
    let all = voters().count();
    let (needed, of_all) = (all / 2 + 1, format!("of {}", counted(all as u64, "voter")));
    if all == 0 {
        return None;
    }
    if overview.leader_id.is_some() {
        let ready = voters().filter(|node| node.ready).count();
        let (style, outlook) = match ready.saturating_sub(needed) {
            0 => (
                if ready < all { BAD.bold() } else { WARNING },
                "the next failure stops the cluster".to_owned(),
            ),
            spare => {
                (if ready < all { WARNING } else { GOOD }, format!("{spare} can fail without an outage"))
            }
        };
        return Some(Advice::new(style, format!("{ready} {of_all} ready: {outlook}"), ""));
    }
    let running = voters().filter(|node| node.reachable).count();
    let voting = voters().filter(|node| node.reachable && node.cannot_vote.is_none()).count();
    if running >= needed && voting < needed {
        let recover = "kvorum recover --data-dir DIR --data-dir DIR …   # stop all nodes first; this changes nothing yet";
        let steps = if running < all {
            format!(
                "{}\n# only if they are gone for good:\n{recover}",
                start(overview, "on the other machines")
            )
        } else {
            recover.to_owned()
        };
        let words = format!("{running} {of_all} running, but only {voting} may vote and {needed} are needed");
        return Some(Advice::new(BAD.bold(), words, steps));
    }
    if running >= needed {
        let steps = format!(
            "kvorum status {cluster}   # again in a few seconds; if it stays so, check the nodes' network"
        );
        return Some(Advice::new(BAD, format!("{running} {of_all} running, but they have no leader"), steps));
    }
    let steps = format!(
        "{}
# only if they are gone for good, save what is left:
kvorum backup create before.backup --consistency local {answering}
# then, on the machine of that node (this changes nothing yet):
systemctl stop kvorum
kvorum recover --data-dir /var/lib/kvorum   # or wherever its data is",
        start(overview, "on their machines")
    );
    let words = format!("{running} {of_all} running, {needed} needed: start the others, and nothing is lost");
    Some(Advice::new(BAD.bold(), words, steps))
}

fn start(overview: &Overview, place: &str) -> String {
    let is_local = overview.nodes.iter().all(|node| node.addr.starts_with("127.0.0.1:"));
    let or = if is_local { "the line that `kvorum local` has printed" } else { "however you start it" };
    format!("systemctl start kvorum   # {place}, or {or}")
}

fn of_node(overview: &Overview, node: &Node, cluster: &str) -> Vec<Advice> {
    let who = node.id.map_or_else(|| node.addr.clone(), |id| format!("node {id} at {}", node.addr));
    let (host, port) = node.addr.rsplit_once(':').unwrap_or((&node.addr, "PORT"));
    let mut found = Vec::new();
    let mut say =
        |style, words: String, steps: &str| found.push(Advice::new(style, format!("{who} {words}"), steps));
    if let Some(error) = &node.error {
        // Without a leader no member can be replaced, and the advice for the majority says the rest.
        let steps = node.id.filter(|_| overview.leader_id.is_some()).map(|id| {
            let next = overview.nodes.iter().filter_map(|node| node.id).max().unwrap_or(id).saturating_add(1);
            format!(
                "{}
# if it is gone for good, start a new one (by `kvorum setup --nodes NAME=HOST`, or empty with --id {next}), then:
kvorum member replace {id} NEW-HOST:{port} {cluster}",
                start(overview, "on its machine")
            )
        });
        say(BAD, format!("is unreachable: {error}"), &steps.unwrap_or_default());
    } else if let (Some(reason), Some(MemberRole::Voter)) = (&node.cannot_vote, node.membership) {
        say(WARNING, format!("may not vote yet: {reason}"), "");
    } else if let Some(reason) = &node.not_ready_reason {
        if overview.is_behind(node) {
            let steps = format!(
                "kvorum status {cluster}   # again shortly; if it stays so, check its network and its log"
            );
            say(
                WARNING,
                format!("is not ready: it is out of touch with the leader, and believes: {reason}"),
                &steps,
            );
        } else {
            say(WARNING, format!("is not ready: {reason}"), "");
        }
    } else if let Some(lag) = node.lag.filter(|lag| *lag > FAR_BEHIND) {
        let steps = format!(
            "kvorum member list {cluster}   # if its lag does not shrink, check its disk and its network"
        );
        say(WARNING, format!("is {lag} log entries behind"), &steps);
    }
    // A node that serves nobody for it has said so above.
    if let Some(damage) = node.corruption.as_ref().filter(|_| node.not_ready_reason != node.corruption) {
        say(BAD, format!("has compared its data: {damage}"), "");
    }
    if let Some(days) = node.cert_expires_in_days.filter(|days| *days < FEW_DAYS) {
        let steps = format!(
            "kvorum cert --node NAME={host} --overwrite   # where the authority is; or `kvorum setup --renew`
scp certs/NAME.crt certs/NAME.key {host}:/etc/kvorum/   # over the old ones; no restart is needed"
        );
        match u64::try_from(days) {
            Ok(days) => {
                say(WARNING, format!("has a certificate that expires in {}", counted(days, "day")), &steps);
            }
            Err(_) => say(BAD, "has a certificate that has expired".to_owned(), &steps),
        }
    }
    if let Some((free, reserve)) =
        node.disk.filter(|(free, reserve)| free / 2 < *reserve && overview.alarms.is_empty())
    {
        let (free, reserve) = (human_size(free), human_size(reserve));
        say(
            WARNING,
            format!("has {free} of disk space left; below {reserve} no data can be added"),
            &make_room(cluster),
        );
    }
    found
}
