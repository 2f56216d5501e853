//! Runs the configuration check after each poll of the peers, for the log and the metrics.
//!
//! Every node runs its own check, because the misconfigured node may be the leader. The status APIs do not
//! use the stored result: they query the members on each request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use kvorum_config::UNSET;
use kvorum_core::NodeId;
use kvorum_core::metrics::MetricSet;
use tokio::sync::watch;

use super::Service;
use super::status::Round;
use crate::members::config_check::{ARCHIVE_URL, describe};
use crate::members::peers::status::Statuses;
use kvorum_api::SettingValue;

impl Service {
    /// Starts comparing the members' settings in the background, until the node is dropped.
    pub fn monitor_config(self: &Arc<Self>) {
        self.node.runtime.spawn(run(Arc::downgrade(self), self.members.peers.statuses.subscribe()));
    }

    /// Adds the result of the last check to the metrics. Unless `shows_target`, labels omit the archive's
    /// location and the fingerprint of its key.
    pub(super) fn collect_config_metrics(&self, out: &mut MetricSet, shows_target: bool) {
        let Round { check, archive, .. } = self.last_round.lock().clone();

        // Every shared setting has a series, so that it reads 0 while the members agree.
        let mut series: BTreeMap<_, _> =
            self.node.config.shared_settings().into_keys().map(|setting| (setting, String::new())).collect();
        for mut mismatch in check.mismatches {
            if !shows_target && [ARCHIVE_URL, "archive_key_file"].contains(&mismatch.setting.as_str()) {
                for SettingValue { value, .. } in mismatch.values.iter_mut().filter(|it| it.value != UNSET) {
                    "(hidden)".clone_into(value);
                }
            }
            series.insert(mismatch.setting, describe(&mismatch.values));
        }
        let series = series.into_iter().map(|(setting, values)| {
            let differs = u64::from(!values.is_empty());
            (vec![("setting", setting), ("values", values)], differs)
        });
        out.gauges(
            "config_mismatch",
            "Whether a cluster-wide setting differs between members (0 or 1)",
            series,
        );

        let is_stopped = u64::from(check.backup_stopped.is_some());
        out.gauge("backup_stopped", "Whether the leader should be archiving and is not (0 or 1)", is_stopped);
        self.backups.collect_metrics(out, &archive);
    }
}

async fn run(service: Weak<Service>, mut polls: watch::Receiver<Statuses>) {
    let mut logged = Logged::default();
    while polls.changed().await.is_ok() {
        let Some(service) = service.upgrade() else { return };
        let round = service.compare(&mut polls.borrow().clone());
        for event in logged.update(&round) {
            event.log();
        }
        *service.last_round.lock() = round;
    }
}

/// A finding that has appeared or is resolved.
#[derive(Debug, PartialEq, Eq)]
enum Event<'a> {
    Mismatch { setting: &'a str, values: String, advice: &'a str },
    MismatchResolved { setting: String },
    Stopped { reason: &'a str },
    Resumed,
    Fault { node: NodeId, reason: &'a str },
    FaultResolved { node: NodeId },
}

impl Event<'_> {
    fn log(&self) {
        match self {
            Self::Mismatch { setting, values, advice } => {
                tracing::warn!(
                    code = "config_mismatch",
                    setting,
                    values,
                    advice,
                    "configuration mismatch between nodes"
                );
            }
            Self::MismatchResolved { setting } => tracing::info!(setting, "configuration mismatch resolved"),
            Self::Stopped { reason } => {
                tracing::warn!(code = "backup_stopped", reason, "continuous backup has stopped");
            }
            Self::Resumed => tracing::info!("continuous backup has resumed"),
            Self::Fault { node, reason } => {
                tracing::warn!(
                    code = "backup_needs_attention",
                    node,
                    reason,
                    "backup needs attention on a member"
                );
            }
            Self::FaultResolved { node } => tracing::info!(node, "backup no longer needs attention"),
        }
    }
}

/// Findings that have been logged and are not yet resolved.
///
/// A finding is not resolved while a member that it involves is unreachable, so a flapping member causes no
/// further log lines.
#[derive(Default)]
struct Logged {
    /// For each setting, the last logged value of each member.
    mismatches: BTreeMap<String, BTreeMap<NodeId, String>>,
    /// The leader that is not archiving.
    stopped: Option<NodeId>,
    faults: BTreeSet<NodeId>,
}

impl Logged {
    /// Records a round, and returns what has changed.
    fn update<'a>(&mut self, Round { check, leader, unreachable, .. }: &'a Round) -> Vec<Event<'a>> {
        let mut events = Vec::new();

        // A mismatch is reported again only if a node has a value that was not reported yet.
        for mismatch in &check.mismatches {
            let known = self.mismatches.entry(mismatch.setting.clone()).or_default();
            let mut is_new = false;
            for SettingValue { value, nodes } in &mismatch.values {
                for node in nodes {
                    is_new |= known.insert(*node, value.clone()).as_ref() != Some(value);
                }
            }
            if is_new {
                let setting = mismatch.setting.as_str();
                let advice = mismatch.advice.as_str();
                events.push(Event::Mismatch { setting, values: describe(&mismatch.values), advice });
            }
        }

        // It is not resolved while one of its nodes is unreachable, since that node's value is unknown.
        self.mismatches.retain(|setting, known| {
            let remains = check.mismatches.iter().any(|mismatch| mismatch.setting == *setting)
                || known.keys().any(|node| unreachable.contains(node));
            if !remains {
                events.push(Event::MismatchResolved { setting: setting.clone() });
            }
            remains
        });

        // A stopped backup is reported once per leader.
        if let Some(reason) = &check.backup_stopped {
            if self.stopped != *leader {
                events.push(Event::Stopped { reason });
            }
            self.stopped = *leader;
        } else if self.stopped.is_some()
            && leader.is_some()
            && (self.stopped != *leader || unreachable.is_empty())
        {
            self.stopped = None;
            events.push(Event::Resumed);
        }

        // A fault is reported once per node, and is resolved only if both that node and a leader are reachable.
        for fault in check.backup_errors.iter().filter(|fault| self.faults.insert(fault.node_id)) {
            events.push(Event::Fault { node: fault.node_id, reason: &fault.message });
        }
        self.faults.retain(|node| {
            let remains = check.backup_errors.iter().any(|fault| fault.node_id == *node)
                || unreachable.contains(node)
                || leader.is_none();
            if !remains {
                events.push(Event::FaultResolved { node: *node });
            }
            remains
        });
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_api::{ConfigCheck, Mismatch};

    /// Builds a round in which nodes 1, 2, … have these quotas; `-` is a node that does not respond.
    fn round(quotas: &str) -> Round {
        let (mut values, mut unreachable) = (BTreeMap::<char, Vec<u64>>::new(), BTreeSet::new());
        for (node, quota) in (1..).zip(quotas.chars()) {
            if quota == '-' {
                unreachable.insert(node);
            } else {
                values.entry(quota).or_default().push(node);
            }
        }
        let values = values.into_iter().map(|(value, nodes)| SettingValue { value: value.into(), nodes });
        let mismatch = Mismatch {
            setting: "quota_bytes".to_owned(),
            values: values.collect(),
            message: String::new(),
            advice: String::new(),
        };
        let mismatches = Vec::from_iter(Some(mismatch).filter(|mismatch| mismatch.values.len() > 1));
        Round {
            check: ConfigCheck { mismatches, ..ConfigCheck::default() },
            leader: Some(1),
            unreachable,
            ..Round::default()
        }
    }

    #[test]
    fn mismatch_is_logged_once_across_member_restarts() {
        let mut logged = Logged::default();
        assert_eq!(logged.update(&round("00-")), []);
        assert!(matches!(logged.update(&round("005"))[..], [Event::Mismatch { .. }]));
        for quotas in ["005", "00-", "005", "0-5", "005"] {
            assert_eq!(logged.update(&round(quotas)), [], "{quotas}");
        }
        assert!(matches!(logged.update(&round("055"))[..], [Event::Mismatch { .. }]));
        assert!(matches!(logged.update(&round("555"))[..], [Event::MismatchResolved { .. }]));
        assert_eq!(logged.update(&round("555")), []);
    }

    #[test]
    fn mismatch_is_resolved_when_member_is_removed() {
        let mut logged = Logged::default();
        logged.update(&round("005"));
        assert!(matches!(logged.update(&round("00"))[..], [Event::MismatchResolved { .. }]));
    }

    #[test]
    fn stopped_backup_is_logged_once_across_elections() {
        let (mut logged, mut stopped) = (Logged::default(), round("000"));
        stopped.check.backup_stopped = Some("why".to_owned());
        assert_eq!(logged.update(&stopped), [Event::Stopped { reason: "why" }]);
        assert_eq!(logged.update(&Round { leader: None, ..round("000") }), []);
        assert_eq!(logged.update(&stopped), []);
        assert_eq!(logged.update(&Round { leader: Some(2), ..round("-00") }), [Event::Resumed]);
    }
}
