//! This node's findings about its own data: whether it is damaged, and whether it differs from the others'.
//!
//! They are made in `upkeep/integrity.rs`. Everything that answers for the data looks here first.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::NodeId;
use crate::store::data_dir::DataDir;
use crate::store::recovery::marker::{Rebuilding, Stage};

/// The worth of the data, as far as it is known.
#[derive(Debug)]
pub(crate) struct Soundness {
    node: NodeId,
    /// The same as whether there is damage in `found`, for a look with each request.
    is_damaged: AtomicBool,
    /// True while no other voter has sound data either, so that nobody could serve in the node's place.
    is_last: AtomicBool,
    found: Mutex<Found>,
    /// True while copies differ and no majority says which is right.
    is_undecided: AtomicBool,
    /// When the others were asked last whether they suffice without the node.
    asked: Mutex<Option<Instant>>,
    /// When the data folder was rebuilt last, in milliseconds of Unix time.
    pub(crate) last_repair_ms: Option<u64>,
    /// True once the next start is to rebuild it.
    pub(crate) rebuilds: watch::Sender<bool>,
    /// Comparisons with other members.
    pub(crate) comparisons: AtomicU64,
    /// Bytes that were read for their checksums alone.
    pub(crate) scrubbed_bytes: AtomicU64,
}

#[derive(Debug, Default)]
struct Found {
    /// How the damage of this node's data shows.
    damage: Option<String>,
    /// The obstacle to rebuilding it.
    obstacle: Option<String>,
    /// How the data of members differs, if it does.
    difference: Option<String>,
}

impl Soundness {
    /// The worth of `data` as it was noted there. If the node never `rebuilds` it, damage counts only once it
    /// is met again.
    pub(crate) fn of(data: &DataDir, rebuilds: bool) -> Self {
        let last = Rebuilding::last(data);
        // The others did not suffice when the node started.
        let due = last.as_ref().filter(|last| rebuilds && last.is_due(data));
        let damage = due.map(|last| last.corruption.clone());
        let asked = damage.is_some().then(Instant::now);
        Self {
            node: data.node_id(),
            is_damaged: AtomicBool::new(damage.is_some()),
            is_last: AtomicBool::new(false),
            found: Mutex::new(Found { damage, ..Found::default() }),
            is_undecided: AtomicBool::new(false),
            asked: Mutex::new(asked),
            last_repair_ms: last.filter(|last| last.stage == Stage::Repaired).map(|last| last.time_ms),
            rebuilds: watch::Sender::new(false),
            comparisons: AtomicU64::new(0),
            scrubbed_bytes: AtomicU64::new(0),
        }
    }

    /// True if the data is damaged, so that nobody may count on it.
    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Acquire)
    }

    /// True if the node answers for none of its data, as others serve in its place.
    pub(crate) fn has_withdrawn(&self) -> bool {
        self.is_damaged() && !self.is_last.load(Ordering::Acquire)
    }

    /// Takes note of whether the data of all other voters is damaged too. Answers whether it was before.
    pub(crate) fn note_last(&self, is_last: bool) -> bool {
        self.is_last.swap(is_last, Ordering::AcqRel)
    }

    /// How the damage shows, if there is any.
    pub(crate) fn damage(&self) -> Option<String> {
        self.found.lock().damage.clone()
    }

    /// Takes note that the data is damaged, for as long as the node runs. Answers whether that is news.
    pub(crate) fn note_damage(&self, damage: &str) -> bool {
        let mut found = self.found.lock();
        let is_news = found.damage.is_none();
        found.damage.get_or_insert_with(|| damage.to_owned());
        self.is_damaged.store(true, Ordering::Release);
        is_news
    }

    /// True if it is a `pause` since the others were asked whether they suffice; they are asked now then.
    pub(crate) fn asks_again(&self, pause: Duration) -> bool {
        let mut asked = self.asked.lock();
        if asked.is_some_and(|asked| asked.elapsed() < pause) {
            return false;
        }
        *asked = Some(Instant::now());
        true
    }

    /// Takes note of why the data can't be rebuilt. Answers whether that is news.
    pub(crate) fn note_obstacle(&self, obstacle: &str) -> bool {
        let mut found = self.found.lock();
        let is_news = found.obstacle.as_deref() != Some(obstacle);
        found.obstacle = Some(obstacle.to_owned());
        is_news
    }

    /// Takes note of how the data of members differs, or that it does not; `is_undecided` if no majority says
    /// which is right. Answers whether that is news.
    pub(crate) fn note_difference(&self, difference: Option<String>, is_undecided: bool) -> bool {
        self.is_undecided.store(is_undecided, Ordering::Release);
        let mut found = self.found.lock();
        let is_news = found.difference != difference;
        found.difference = difference;
        is_news
    }

    /// True while copies differ and no majority says which is right, so that none may go.
    pub(crate) fn is_undecided(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire)
    }

    /// How the data of members differs, as far as this node knows.
    pub(crate) fn difference(&self) -> Option<String> {
        self.found.lock().difference.clone()
    }

    /// Why the node serves nobody, if that is so, and what comes next.
    pub(crate) fn trouble(&self) -> Option<String> {
        if !self.has_withdrawn() {
            return None;
        }
        let (node, found) = (self.node, self.found.lock());
        let damage = found.damage.as_deref().unwrap_or_default();
        Some(match &found.obstacle {
            None => format!(
                "node {node} serves no clients because its data is damaged: {damage}; it is fetching a new copy from the others, so ask another node"
            ),
            Some(obstacle) => {
                format!("node {node} serves no clients because its data is damaged: {damage}; {obstacle}")
            }
        })
    }
}
