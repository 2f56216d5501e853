//! The script of a run: which bits flip when, and which routine events follow.
//!
//! The script depends only on the seed. It refers to nodes by rank; the leader at the time of the first flip
//! has rank 0 or 1.

use std::fmt;

use kvorum_harness::rng::SeededRng;

use crate::bit_flip::FileKind;
use crate::timeline::FaultKind;

/// Number of nodes. A bit flips on rank 0 and, in two-node runs, another on rank 1.
const NODES: usize = 3;

/// All random choices of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Script {
    /// Whether the leader has rank 0.
    pub(super) targets_leader: bool,
    /// Whether the last node is down from before the flips, for longer than the others retain their logs.
    pub(super) is_one_down: bool,
    /// The bit flips.
    pub(super) flips: Vec<BitFlip>,
    /// The subsequent events, in order.
    pub(super) events: Vec<Event>,
}

/// One bit flip.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BitFlip {
    /// The kind of file.
    pub(super) file_kind: FileKind,
    /// Seed that selects the file and the bit.
    pub(super) seed: u64,
    /// The node's state when the bit flips.
    pub(super) condition: NodeCondition,
}

/// The state of a node when its bit flips.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeCondition {
    /// It is running.
    Running,
    /// It was shut down gracefully, and restarts afterwards.
    Stopped,
    /// It was killed, and restarts afterwards.
    Crashed,
}

/// A routine event in a cluster's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The node that was down rejoins.
    Rejoin,
    /// The node that was down rejoins while the only healthy, up-to-date node is down for a while.
    /// Acknowledged writes must survive this.
    RejoinWhileHealthyNodeDown,
    /// A node is restarted.
    Restart(usize),
    /// All nodes crash at once and restart.
    PowerCut,
    /// A node is replaced by a new one, and its data directory is deleted.
    Replace(usize),
    /// All nodes build a snapshot.
    Snapshots,
    /// A backup is taken through a node.
    Backup(usize),
}

impl Event {
    /// Returns the event's name and category in the report, and the rank of its node (`None` for all).
    pub(super) fn fault(self) -> (&'static str, FaultKind, Option<usize>) {
        match self {
            Self::Rejoin => ("restart", FaultKind::Restart, Some(2)),
            Self::RejoinWhileHealthyNodeDown => ("kill-one", FaultKind::Kill, Some(1)),
            Self::Restart(rank) => ("restart", FaultKind::Restart, Some(rank)),
            Self::PowerCut => ("kill-all", FaultKind::Kill, None),
            Self::Replace(rank) => ("membership", FaultKind::Membership, Some(rank)),
            Self::Snapshots => ("snapshot", FaultKind::Maintenance, None),
            Self::Backup(rank) => ("backup", FaultKind::Maintenance, Some(rank)),
        }
    }
}

impl Script {
    /// Generates a script in which bits flip on `corrupt_nodes` nodes.
    pub(super) fn generate(rng: &mut SeededRng, corrupt_nodes: usize) -> Self {
        let is_one_down = rng.chance(40);
        let is_healthy_node_down = is_one_down && corrupt_nodes == 1 && rng.chance(40);
        let flips = (0..corrupt_nodes.clamp(1, NODES - 1)).map(|_| BitFlip {
            file_kind: random_file_kind(rng),
            seed: rng.next(),
            condition: *rng.pick(&[
                NodeCondition::Running,
                NodeCondition::Running,
                NodeCondition::Stopped,
                NodeCondition::Crashed,
            ]),
        });
        let mut flips: Vec<_> = flips.collect();
        if is_healthy_node_down && rng.chance(50) {
            // Corrupt the log's tail: only the most recent entries can be missing from the other nodes.
            for flip in &mut flips {
                (flip.file_kind, flip.condition) = (FileKind::LogWalTail, NodeCondition::Crashed);
            }
        }
        let targets_leader = rng.chance(60);
        let mut events = match (is_one_down, is_healthy_node_down) {
            (false, _) => Vec::new(),
            (true, false) => vec![Event::Rejoin],
            (true, true) => vec![Event::RejoinWhileHealthyNodeDown],
        };
        for _ in 0..=rng.below(3) {
            events.push(match rng.below(10) {
                0 | 1 => Event::Restart(rng.below(NODES)),
                2 | 3 => Event::PowerCut,
                // Never replace a corrupt node: that would cure the corruption rather than risk spreading it.
                4..=6 => Event::Replace(corrupt_nodes + rng.below(NODES - corrupt_nodes)),
                7 => Event::Snapshots,
                _ => Event::Backup(rng.below(NODES)),
            });
        }
        Self { targets_leader, is_one_down, flips, events }
    }

    /// Returns whether this script can expose the named mutant.
    pub(super) fn can_expose(&self, mutant: &str) -> bool {
        let (flip, event) =
            (self.flips.first().map(|flip| (flip.file_kind, flip.condition)), self.events.first());
        match mutant {
            "vote-after-loss" => {
                flip == Some((FileKind::LogWalTail, NodeCondition::Crashed))
                    && event == Some(&Event::RejoinWhileHealthyNodeDown)
            }
            // The leader must send its state before it has read the corrupt part.
            "unverified-transfer" => {
                matches!(flip, Some((FileKind::StateTable | FileKind::StateBlob, NodeCondition::Running)))
                    && matches!(event, Some(Event::Rejoin | Event::Replace(_)))
                    && self.targets_leader
            }
            _ => true,
        }
    }
}

/// Picks a file kind. Half of the picks are data files, which take up most of a real disk.
fn random_file_kind(rng: &mut SeededRng) -> FileKind {
    let data = [FileKind::StateTable, FileKind::StateTable, FileKind::StateBlob];
    if rng.chance(50) { *rng.pick(&data) } else { *rng.pick(&FileKind::ALL) }
}

impl fmt::Display for NodeCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running => "while running",
            Self::Stopped => "while stopped",
            Self::Crashed => "after a crash",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_deterministic_and_cover_all_cases() {
        let generate = |seed, corrupt_nodes| Script::generate(&mut SeededRng::new(seed), corrupt_nodes);
        let scripts: Vec<_> = (0..300).map(|seed| generate(seed, 1 + seed as usize % 2)).collect();
        for (seed, script) in scripts.iter().enumerate() {
            assert_eq!(generate(seed as u64, 1 + seed % 2), *script);
            assert_eq!(script.flips.len(), 1 + seed % 2);
        }
        let file_kinds = scripts.iter().flat_map(|script| &script.flips).map(|flip| flip.file_kind);
        let mut file_kinds: Vec<_> = file_kinds.collect();
        file_kinds.sort_unstable();
        file_kinds.dedup();
        assert_eq!(file_kinds, FileKind::ALL);
        let occurs = |event| scripts.iter().any(|script| script.events.contains(&event));
        for event in [
            Event::Rejoin,
            Event::RejoinWhileHealthyNodeDown,
            Event::Restart(0),
            Event::PowerCut,
            Event::Snapshots,
            Event::Backup(2),
        ] {
            assert!(occurs(event), "{event:?}");
        }
        for (corrupt_nodes, script) in scripts.iter().map(|script| (script.flips.len(), script)) {
            let spared = (0..corrupt_nodes).all(|rank| !script.events.contains(&Event::Replace(rank)));
            assert!(spared, "{script:?}");
        }
    }
}
