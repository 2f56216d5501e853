//! Advice for operators: what is wrong with a cluster, and the commands that fix it.
//!
//! A node returns it from `/v1/members`, and the CLI and the console display it. `docs/how-to/disaster-recovery.md`
//! explains the commands.

use kvorum_units::human_size;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{MemberRole, MemberStatus, Mismatch, RaisedAlarm, SecurityWarning};

/// Lag in log entries above which a node is reported.
const LAG_WARNING_ENTRIES: u64 = 5_000;
/// A certificate that expires in fewer days is reported.
const CERT_WARNING_DAYS: i64 = 14;

const FREE_SPACE: &str = "\
kvorum du {cluster}                    # what takes the space
kvorum del --prefix PREFIX {cluster}   # keys that you no longer need
kvorum compact REVISION {cluster}      # the revision printed by the delete
# compaction discards the history before that revision, so this deletion cannot be undone";
const REMOVE_FILES: &str =
    "df -h   # on its machine; remove the files of other programs, or enlarge the disk";
const RECOVER: &str = "\
# only if they are permanently lost, save the remaining data:
kvorum backup create before.backup --consistency local {node}
# then, on that node's machine (this is a dry run):
sudo systemctl stop kvorum
sudo -u kvorum kvorum recover --data-dir /var/lib/kvorum   # or wherever its data is";
const RECOVER_LOCAL: &str = "\
# only if they are permanently lost, save the remaining data:
kvorum backup create before.backup --consistency local {node}
# then stop that node, or `kvorum local` (this is a dry run):
kvorum recover --data-dir DIR   # that node's data directory";
const RENEW_LOCAL: &str = "# restart `kvorum local`, which issues new certificates at each start";

/// How urgent a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// Some requests fail, or data is at risk.
    Error,
    /// The cluster is unavailable.
    Critical,
    /// The cluster serves all requests.
    #[serde(other)]
    Warning,
}

/// A problem of the cluster, and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Advice {
    /// The kind of problem, such as `unreachable`. Later releases may add kinds.
    pub code: String,
    /// How urgent it is.
    pub severity: Severity,
    /// The member that it is about, if any.
    pub node_id: Option<u64>,
    /// A description in English.
    pub message: String,
    /// Shell commands in blocks of lines, of which the first usually suffices. `{cluster}` stands for the options
    /// that connect to the cluster, `{target}` for those that only select it, and `{node}` for those that connect to one
    /// running node.
    pub steps: Vec<String>,
}

impl Advice {
    /// Returns the advice on member `id` at the peer address `addr`, which was added as a voter and is not one yet.
    pub fn awaiting_promotion(id: u64, addr: &str) -> Self {
        let message =
            format!("node {id} at {addr} was added as a voter, but does not vote yet; stop no other member");
        let steps = "\
# it is promoted once it is running and has caught up; if a voter is down, start or remove that one
kvorum member list {cluster}";
        advice("awaiting_promotion", Severity::Warning, Some(id), message, &[steps])
    }

    /// Returns the advice on a setting that differs between members.
    pub fn mismatch(mismatch: &Mismatch) -> Self {
        let severity = if mismatch.affects_backup() { Severity::Error } else { Severity::Warning };
        let steps = format!("# {}", mismatch.advice.replace("; ", "\n# "));
        advice("config_mismatch", severity, None, mismatch.message.clone(), &[&steps])
    }

    /// Returns what a client shows in place of the advice of a node whose verdict is [unknown](crate::BackupHealth).
    pub fn unknown_verdict() -> Self {
        let message =
            "the state of backups, settings and security is unknown: the node gives no verdict".to_owned();
        let upgrade = "# it runs another release; finish the upgrade, or use the `kvorum` of its release";
        advice("backup_unknown", Severity::Warning, None, message, &[upgrade])
    }
}

pub(crate) fn advice(
    code: &str,
    severity: Severity,
    node_id: Option<u64>,
    message: String,
    steps: &[&str],
) -> Advice {
    let steps = steps.iter().map(|&step| step.to_owned()).collect();
    Advice { code: code.to_owned(), severity, node_id, message, steps }
}

/// Returns the advice for a cluster of `members` with the confirmed `leader`; none if it is healthy.
pub fn advise(members: &[MemberStatus], leader: Option<u64>) -> Vec<Advice> {
    let alarms = members.iter().flat_map(|member| &member.status).flat_map(|status| &status.alarms).collect();
    let cluster = Cluster { members, leader, alarms };
    let nodes = members.iter().flat_map(|member| cluster.for_node(member));
    nodes
        .chain(cluster.for_priorities())
        .chain(cluster.for_alarms())
        .chain(cluster.for_upgrade())
        .chain(cluster.for_quorum())
        .chain(advise_on_security(members))
        .collect()
}

/// Returns each distinct security warning of `members` once, with the nodes that have it.
pub fn advise_on_security(members: &[MemberStatus]) -> Vec<Advice> {
    let mut found: Vec<(&SecurityWarning, Vec<String>)> = Vec::new();
    for member in members {
        for warning in member.status.iter().flat_map(|status| &status.security_warnings) {
            match found.iter_mut().find(|(known, _)| *known == warning) {
                Some((_, ids)) => ids.push(member.id.to_string()),
                None => found.push((warning, vec![member.id.to_string()])),
            }
        }
    }

    let to_advice = |(SecurityWarning { code, message, command }, ids): (&SecurityWarning, Vec<String>)| {
        let (nodes, are) = if ids.len() == 1 { ("node", "is") } else { ("nodes", "are") };
        let message = format!("{nodes} {} {are} unsecured: {message}", ids.join(", "));
        // The node has named the credentials that this command needs.
        let command = command.replace("kvorum auth enable", "kvorum auth enable {target}");
        advice(code, Severity::Warning, None, message, &[&command])
    };
    found.into_iter().map(to_advice).collect()
}

struct Cluster<'a> {
    members: &'a [MemberStatus],
    leader: Option<u64>,
    alarms: BTreeSet<&'a RaisedAlarm>,
}

impl Cluster<'_> {
    fn for_alarms(&self) -> impl Iterator<Item = Advice> {
        self.alarms.iter().map(|RaisedAlarm { member_id, alarm }| {
            let id = Some(*member_id);
            let message = format!("alarm {alarm} is active on member {member_id}");
            if alarm == "NOSPACE" {
                let status =
                    self.members.iter().find(|it| it.id == *member_id).and_then(|it| it.status.as_ref());
                let is_shared =
                    status.is_some_and(|it| it.low_disks.iter().any(|disk| !disk.is_mostly_own()));
                let steps: &[_] = if is_shared { &[REMOVE_FILES, FREE_SPACE] } else { &[FREE_SPACE] };
                return advice("alarm_nospace", Severity::Error, id, message, steps);
            }
            let disarm =
                "kvorum alarm disarm corrupt {cluster}   # once the data is repaired; not after a migration";
            advice("alarm_corrupt", Severity::Critical, id, message, &["kvorum status {cluster}", disarm])
        })
    }

    /// Returns advice if a voter has a higher priority than the leader.
    fn for_priorities(&self) -> Option<Advice> {
        let leader = self.members.iter().find(|member| Some(member.id) == self.leader)?.status.as_ref()?;
        Some(advice("preferred_leader", Severity::Warning, None, leader.priority_blocker.clone()?, &[]))
    }

    /// Returns advice if all members run a release with a higher feature level, but one of them holds the cluster's.
    fn for_upgrade(&self) -> Option<Advice> {
        let all: Vec<_> = self.members.iter().map(|member| member.status.as_ref()).collect::<Option<_>>()?;
        // A follower may not have applied the latest level yet.
        let level = all.iter().map(|status| status.feature_level).max()?;
        let supported = all.iter().map(|status| status.max_feature_level).min()?;
        if supported <= level || all.iter().all(|status| status.auto_finalize) {
            return None;
        }

        let message = format!(
            "the upgrade from feature level {level} to {supported} is not finalized: nodes can still be rolled back"
        );
        let finalize = "kvorum upgrade finalize {cluster}   # cannot be undone";
        Some(advice("upgrade_not_finalized", Severity::Warning, None, message, &[finalize]))
    }

    /// Returns advice if the voters have no leader.
    fn for_quorum(&self) -> Option<Advice> {
        let voters = || self.members.iter().filter(|member| member.role == MemberRole::Voter);
        let all = voters().count();
        if all == 0 || self.leader.is_some() {
            return None;
        }

        let statuses = || voters().flat_map(|member| &member.status);
        let needed = all / 2 + 1;
        let running = statuses().count();
        let voting = statuses().filter(|status| status.cannot_vote.is_none()).count();
        let report = |code, rest: &str, steps: &[&str]| {
            let message =
                format!("{running} of {all} voter{} running, {rest}", if all == 1 { "" } else { "s" });
            Some(advice(code, Severity::Critical, None, message, steps))
        };

        if running < needed {
            let recover = if self.is_on_loopback() { RECOVER_LOCAL } else { RECOVER };
            let rest = format!("{needed} needed for quorum: start the others to recover without data loss");
            let has_standby = self.members.iter().any(|it| it.role == MemberRole::Learner && it.reachable);
            let recover = if running == 0 && has_standby {
                "# only if they are permanently lost, see \"Loss of the primary region\" in docs/how-to/zones-and-regions.md"
            } else {
                recover
            };
            return report("no_quorum", &rest, &[&self.start("on their machines"), recover]);
        }

        if voting >= needed {
            let again = "kvorum status {cluster}   # again in a few seconds; if this persists, check the nodes' network";
            return report("no_leader", "but they have no leader", &[again]);
        }

        // Enough voters are running, but too few of them may vote.
        let rest = format!("but only {voting} can vote and quorum requires {needed}");
        let recover =
            "kvorum recover --data-dir DIR --data-dir DIR …   # stop all nodes first; this is a dry run";
        if running == all {
            return report("too_few_can_vote", &rest, &[recover]);
        }
        let recover = format!("# only if they are permanently lost:\n{recover}");
        report("too_few_can_vote", &rest, &[&self.start("on the other machines"), &recover])
    }

    fn is_on_loopback(&self) -> bool {
        self.members.iter().all(|member| member.addr.starts_with("127.0.0.1:"))
    }

    /// Returns whether the cluster looks like one of `kvorum local`, for which `kvorum setup` would generate another
    /// cluster. Unlike `kvorum setup`, that command does not name its nodes.
    fn is_local(&self) -> bool {
        self.is_on_loopback() && self.members.iter().all(|member| member.name.is_none())
    }

    fn start(&self, location: &str) -> String {
        if self.is_on_loopback() {
            return "# to start a node again, run the command that `kvorum local` printed".to_owned();
        }
        format!("sudo systemctl start kvorum   # {location}, or however you start it")
    }

    /// Returns the one reason, if any, for which `member` does not take its full part in the cluster.
    fn for_availability(&self, member: &MemberStatus) -> Option<Advice> {
        let report =
            |code, severity, text: &str, steps: &[&str]| Some(about(member, code, severity, text, steps));
        let (host, port) = host_and_port(member);
        let status = member.status.as_ref();

        // Report a specific cause, a stalled disk or a blocked port, in preference to its symptoms.
        if let Some(seconds) = status.and_then(|status| status.stalled_fsync_seconds) {
            let text = format!("has a stalled disk: an fsync has been running for {seconds} s");
            let check =
                "dmesg; iostat -x 1   # on its machine; if the disk does not recover, replace the node";
            return report("disk_stalled", Severity::Error, &text, &[check]);
        }

        let others = self.members.iter().flat_map(|other| &other.status);
        let blocked = others.filter(|other| other.blocked_peers.contains(&member.id));
        let blocked: Vec<_> = blocked.map(|other| other.node_id.to_string()).collect();
        if !blocked.is_empty() {
            let nodes = if blocked.len() == 1 { "node" } else { "nodes" };
            let cause = member.error.as_ref().map_or_default(|error| format!(": {error}"));
            let text = format!(
                "is running, but its peer port is unreachable from {nodes} {}{cause}",
                blocked.join(", ")
            );
            let check = format!(
                "nc -vz {host} {port}   # from there; check firewalls, and that this address is the node's"
            );
            return report("peer_port_blocked", Severity::Error, &text, &[&check]);
        }

        let Some(status) = status else {
            let text = format!("is unreachable: {}", member.error.as_deref().unwrap_or("no response"));
            // Without a leader no member can be replaced, and the quorum advice covers the rest.
            if self.leader.is_none() {
                return report("unreachable", Severity::Warning, &text, &[]);
            }
            let start = self.start("on its machine");
            if self.is_local() {
                return report("unreachable", Severity::Warning, &text, &[&start]);
            }

            // Suggest a different unused ID for each unreachable member.
            let lost = self.members.iter().filter(|it| it.status.is_none() && it.id <= member.id).count();
            let next = self.members.iter().map(|other| other.id).max()?.saturating_add(lost as u64);
            let remove = member.name.as_deref().map(|name| format!(" --remove {}", word(name, "OLD-NAME")));
            let replace = format!(
                "# if it is permanently lost, start a new node (without `kvorum setup`: empty, with --id {next}):
kvorum setup --nodes NAME=NEW-HOST{}   # then copy its directory and start it, as setup prints
kvorum member replace {} NEW-HOST:{port} {{cluster}}",
                remove.unwrap_or_default(),
                member.id
            );
            return report("unreachable", Severity::Warning, &text, &[&start, &replace]);
        };

        // The member responds, so its own status says what it lacks.
        if let (Some(reason), MemberRole::Voter) = (&status.cannot_vote, member.role) {
            return report("cannot_vote", Severity::Warning, &format!("cannot vote yet: {reason}"), &[]);
        }
        match &status.not_ready_reason {
            // The advice on its corruption says the same.
            reason @ Some(_) if *reason == status.corruption => None,
            Some(reason)
                if self.leader.is_some_and(|id| status.leader_id != Some(id))
                    && status.corruption.is_none() =>
            {
                let text =
                    format!("is not ready: it has lost contact with the leader, and reports: {reason}");
                let again = "kvorum status {cluster}   # again shortly; if this persists, check its network and its log";
                report("not_ready", Severity::Warning, &text, &[again])
            }
            Some(reason) => report("not_ready", Severity::Warning, &format!("is not ready: {reason}"), &[]),
            None => {
                let lag = member.lag.filter(|lag| *lag > LAG_WARNING_ENTRIES && !member.leader)?;
                let list = "kvorum member list {cluster}   # if its lag does not shrink, check its disk and its network";
                report("lagging", Severity::Warning, &format!("is {lag} log entries behind"), &[list])
            }
        }
    }

    /// Returns whether the running voters other than `id` that have room are a quorum.
    fn has_quorum_with_room_besides(&self, id: u64) -> bool {
        let voters = || self.members.iter().filter(|member| member.role == MemberRole::Voter);
        let others = voters().filter(|member| member.id != id).flat_map(|member| &member.status);
        let with_room =
            others.filter(|it| it.low_disks.iter().all(|disk| disk.free_bytes >= disk.reserve_bytes));
        with_room.count() > voters().count() / 2
    }

    fn for_node(&self, member: &MemberStatus) -> Vec<Advice> {
        let mut found = Vec::from_iter(self.for_availability(member));
        let Some(status) = &member.status else { return found };
        let mut report = |code, severity, text: &str, steps: &[&str]| {
            found.push(about(member, code, severity, text, steps));
        };

        if let Some(corruption) = &status.corruption {
            report("corruption", Severity::Error, &format!("reports data corruption: {corruption}"), &[]);
        }

        if let Some(days) = status.cert_expires_in_days.filter(|days| *days < CERT_WARNING_DAYS) {
            let renew = format!(
                "kvorum setup --renew   # or `kvorum cert --node NAME={} --overwrite`, or your own CA
sudo install -m 600 -o kvorum node.crt node.key /etc/kvorum/   # on its machine; no restart is needed",
                host_and_port(member).0
            );
            let renew = if self.is_local() { RENEW_LOCAL } else { &renew };
            let (severity, text) = match days {
                ..=-1 => (Severity::Error, "has an expired certificate".to_owned()),
                1 => (Severity::Warning, "has a certificate that expires in 1 day".to_owned()),
                _ => (Severity::Warning, format!("has a certificate that expires in {days} days")),
            };
            report("certificate_expiry", severity, &text, &[renew]);
        }

        for disk in &status.low_disks {
            let [free, reserve, used, own] =
                [disk.free_bytes, disk.reserve_bytes, disk.used_bytes, disk.own_bytes].map(human_size);
            let effect = if member.role == MemberRole::Learner {
                "a learner exits when its disk is full".to_owned()
            } else if disk.is_mostly_own() || !self.has_quorum_with_room_besides(member.id) {
                format!("below {reserve}, writes that add data are rejected")
            } else if disk.free_bytes < disk.reserve_bytes {
                "the cluster has lost a spare voter, which exits when its disk is full".to_owned()
            } else {
                format!("below {reserve}, the cluster will lose a spare voter")
            };
            let name = if disk.is_log_disk { "log disk" } else { "disk" };
            let text = format!(
                "has {free} of {name} space left, and Kvorum holds {own} of the {used} in use; {effect}"
            );
            report(
                "low_disk",
                Severity::Warning,
                &text,
                &[if disk.is_mostly_own() { FREE_SPACE } else { REMOVE_FILES }],
            );
        }
        found
    }
}

/// Returns advice whose message is `text` with `member` as its subject.
fn about(member: &MemberStatus, code: &str, severity: Severity, text: &str, steps: &[&str]) -> Advice {
    let MemberStatus { id, name, client_addr, .. } = member;
    let name = name.as_ref().map_or_default(|name| format!(" ({})", name.escape_debug()));
    advice(code, severity, Some(*id), format!("node {id}{name} at {client_addr} {text}"), steps)
}

fn host_and_port(member: &MemberStatus) -> (&str, &str) {
    let (host, port) = member.addr.rsplit_once(':').unwrap_or((&member.addr, ""));
    (word(host.trim_matches(['[', ']']), "HOST"), word(port, "PORT"))
}

/// Returns `text` if a shell takes it literally, and else `placeholder`. Operators paste these commands.
fn word<'a>(text: &'a str, placeholder: &'a str) -> &'a str {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "_-.:".contains(c));
    if is_plain { text } else { placeholder }
}

/// Returns a warning if `revision` is too long for some clients: APISIX's JSON encoder, lua-cjson, rounds numbers to
/// 14 digits, and a node rejects a rounded revision.
pub fn long_revision_warning(revision: i64) -> Option<String> {
    (revision >= 10_i64.pow(14)).then(|| {
        format!(
            "revision {revision} has more than 14 digits, so watches and conditional writes fail for clients that \
             round such numbers, as APISIX does; for them, copy the keys to a new cluster with `kvorum export` and \
             `kvorum import`"
        )
    })
}
