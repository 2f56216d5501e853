//! The script of a run: which bits flip when, and what an operator or a power cut does next.
//!
//! All of it follows from the seed alone. Nodes stand in it by rank: the leader of the moment at which the
//! first bit flips has rank 0 or 1, as drawn.

use std::fmt;

use kvorum_rig::rng::Dice;

use crate::bit_flip::FileKind;
use crate::timeline::Kind;

/// Ranks of the nodes. One bit flips on the first, in runs of the other kind another one on the second.
const NODES: usize = 3;

/// All that is drawn for a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Script {
    /// True if the leader has rank 0.
    pub(super) strikes_leader: bool,
    /// True if the node of the last rank is down from before the bits flip, for longer than the others' logs
    /// reach back.
    pub(super) is_one_away: bool,
    /// The bits that flip.
    pub(super) hits: Vec<Hit>,
    /// The events afterwards, one after the other.
    pub(super) events: Vec<Event>,
}

/// A bit that flips.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hit {
    /// In which kind of file.
    pub(super) place: FileKind,
    /// The seed of the choice of a file and a bit.
    pub(super) seed: u64,
    /// The state of the node at that moment.
    pub(super) during: During,
}

/// The state of a node whose bit flips.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum During {
    /// It runs.
    Run,
    /// It was stopped in order, and starts afterwards.
    Stop,
    /// It was killed, and starts afterwards.
    Crash,
}

/// Something that happens to a cluster now and then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The node that was away comes back.
    Return,
    /// The same, but the one sound node that has everything is down for a while. What the others had
    /// acknowledged must not go with it.
    Relief,
    /// A node is started again.
    Restart(usize),
    /// All nodes crash at once, and start.
    PowerCut,
    /// A new node takes the place of one, whose folder is deleted.
    Replace(usize),
    /// All nodes make a snapshot.
    Snapshots,
    /// Somebody makes a backup through a node.
    Backup(usize),
}

impl Event {
    /// Returns the event's name and category in the report, and the rank of its node (`None` for all).
    pub(super) fn fault(self) -> (&'static str, Kind, Option<usize>) {
        match self {
            Self::Return => ("restart", Kind::Restart, Some(2)),
            Self::Relief => ("kill-one", Kind::Kill, Some(1)),
            Self::Restart(rank) => ("restart", Kind::Restart, Some(rank)),
            Self::PowerCut => ("kill-all", Kind::Kill, None),
            Self::Replace(rank) => ("membership", Kind::Membership, Some(rank)),
            Self::Snapshots => ("snapshot", Kind::Maintenance, None),
            Self::Backup(rank) => ("backup", Kind::Maintenance, Some(rank)),
        }
    }
}

impl Script {
    /// Draws a run in which bits flip on so many nodes.
    pub(super) fn draw(dice: &mut Dice, damaged: usize) -> Self {
        let is_one_away = dice.chance(40);
        let is_relieved = is_one_away && damaged == 1 && dice.chance(40);
        let hits = (0..damaged.clamp(1, NODES - 1)).map(|_| Hit {
            place: draw_place(dice),
            seed: dice.next(),
            during: *dice.pick(&[During::Run, During::Run, During::Stop, During::Crash]),
        });
        let mut hits: Vec<_> = hits.collect();
        if is_relieved && dice.chance(50) {
            // The others can only miss what came last.
            for hit in &mut hits {
                (hit.place, hit.during) = (FileKind::LogEnd, During::Crash);
            }
        }
        let strikes_leader = dice.chance(60);
        let mut events = match (is_one_away, is_relieved) {
            (false, _) => Vec::new(),
            (true, false) => vec![Event::Return],
            (true, true) => vec![Event::Relief],
        };
        for _ in 0..=dice.below(3) {
            events.push(match dice.below(10) {
                0 | 1 => Event::Restart(dice.below(NODES)),
                2 | 3 => Event::PowerCut,
                // Never one that is damaged: that is the way out, and not what spreads the damage.
                4..=6 => Event::Replace(damaged + dice.below(NODES - damaged)),
                7 => Event::Snapshots,
                _ => Event::Backup(dice.below(NODES)),
            });
        }
        Self { strikes_leader, is_one_away, hits, events }
    }

    /// True if it can show the planted bug of that name.
    pub(super) fn can_show(&self, mutant: &str) -> bool {
        let (hit, event) = (self.hits.first().map(|hit| (hit.place, hit.during)), self.events.first());
        match mutant {
            "vote-after-loss" => {
                hit == Some((FileKind::LogEnd, During::Crash)) && event == Some(&Event::Relief)
            }
            // The leader sends its state before it has read it.
            "take-over-unread" => {
                matches!(hit, Some((FileKind::StateTable | FileKind::StateBlob, During::Run)))
                    && matches!(event, Some(Event::Return | Event::Replace(_)))
                    && self.strikes_leader
            }
            _ => true,
        }
    }
}

/// Half of all bits are those of data, as on disks.
fn draw_place(dice: &mut Dice) -> FileKind {
    let data = [FileKind::StateTable, FileKind::StateTable, FileKind::StateBlob];
    if dice.chance(50) { *dice.pick(&data) } else { *dice.pick(&FileKind::ALL) }
}

impl fmt::Display for During {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Run => "while it ran",
            Self::Stop => "while it was stopped",
            Self::Crash => "after a crash",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_repeats_its_script_and_all_that_can_happen_comes_up() {
        let draw = |seed, damaged| Script::draw(&mut Dice::new(seed), damaged);
        let scripts: Vec<_> = (0..300).map(|seed| draw(seed, 1 + seed as usize % 2)).collect();
        for (seed, script) in scripts.iter().enumerate() {
            assert_eq!(draw(seed as u64, 1 + seed % 2), *script);
            assert_eq!(script.hits.len(), 1 + seed % 2);
        }
        let places = scripts.iter().flat_map(|script| &script.hits).map(|hit| hit.place);
        let mut places: Vec<_> = places.collect();
        places.sort_unstable();
        places.dedup();
        assert_eq!(places, FileKind::ALL);
        let came_up = |event| scripts.iter().any(|script| script.events.contains(&event));
        for event in [
            Event::Return,
            Event::Relief,
            Event::Restart(0),
            Event::PowerCut,
            Event::Snapshots,
            Event::Backup(2),
        ] {
            assert!(came_up(event), "{event:?}");
        }
        for (damaged, script) in scripts.iter().map(|script| (script.hits.len(), script)) {
            let spared = (0..damaged).all(|rank| !script.events.contains(&Event::Replace(rank)));
            assert!(spared, "{script:?}");
        }
    }
}
