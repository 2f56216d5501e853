//! Linearizability search that needs no revisions: is there an order, consistent with real time, in which a
//! single register would have given all these responses?
//!
//! This is the algorithm of Wing and Gong (JPDC 1993) with Lowe's cache of visited states (CCPE 2017). Two
//! optimizations prune it. An operation that fits and cannot change the state is linearized immediately,
//! since no later position is better. An operation with an unknown outcome is linearized only right before
//! one that would not fit without it, since anywhere else it could just as well take effect later or never.
//! The cache identifies a set of operations by the XOR of a random 128-bit number per operation (Zobrist
//! hashing), so that long histories fit in memory.

#![expect(clippy::indexing_slicing, reason = "all indexes come from the vectors that they index")]

use std::collections::{BTreeMap, HashSet};

use kvorum_harness::rng::SeededRng;

use crate::history::Nanos;

/// A register state: one number per distinct value.
pub(super) type State = u32;

/// The state of an absent key.
pub(super) const ABSENT: State = 0;

/// An unreachable state: an item that requires it can never fit.
pub(super) const NEVER: State = State::MAX;

/// Maximum states visited per key before the search is abandoned.
pub(super) const MAX_STATES: usize = 1_000_000;

/// The constraints of one operation on one register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Item {
    /// Start time.
    pub(super) start: Nanos,
    /// Completion time; `None` if it may take effect at any later time, or never.
    pub(super) end: Option<Nanos>,
    /// Index of the operation in the history.
    pub(super) operation: usize,
    /// The state that the register must be in beforehand.
    pub(super) requires: Option<State>,
    /// A state that the register must not be in beforehand.
    pub(super) excludes: Option<State>,
    /// The resulting state, if the operation writes.
    pub(super) becomes: Option<State>,
}

impl Item {
    fn fits(&self, state: State) -> bool {
        self.requires.is_none_or(|required| required == state) && self.excludes != Some(state)
    }
}

/// The result of the search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Linearization {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists.
    NotLinearizable {
        /// The item whose completion the deepest attempt could not get past.
        stuck: usize,
        /// The items that were pending at that point.
        pending: Vec<usize>,
    },
    /// The search exceeded its budget.
    BudgetExceeded,
}

/// Searches for a linearization of `items`, visiting at most `states` states.
pub(super) fn search(items: &[Item], states: usize) -> Linearization {
    Search::new(items).run(states)
}

/// One level of the backtracking search: the items linearized and the remaining choices.
#[derive(Debug, Default)]
struct Frame {
    /// The register state before this frame.
    state: State,
    /// The value of `Search::state_before_unknown` before this frame.
    state_before_unknown: Option<State>,
    /// The items linearized in this frame.
    taken: Vec<usize>,
    /// Untried candidates for the next item, best last.
    choices: Vec<usize>,
    /// Whether items with an unknown outcome have been added to the choices.
    includes_unknown: bool,
}

struct Search<'a> {
    items: &'a [Item],
    item_hashes: Vec<u128>,
    /// Remaining items with a known outcome, by start time: a doubly linked list in `next` and `previous`,
    /// indexed by item + 1, with 0 as the sentinel.
    next: Vec<usize>,
    previous: Vec<usize>,
    taken: Vec<bool>,
    /// Items with an unknown outcome, grouped by resulting state and sorted by start time.
    unknown: BTreeMap<State, Vec<usize>>,
    /// The states that some item requires.
    required_states: HashSet<State>,
    state: State,
    /// If the last linearized item has an unknown outcome, the state before it.
    state_before_unknown: Option<State>,
    set_hash: u128,
    remaining: usize,
    cache: HashSet<(u128, State, Option<State>)>,
    deepest: (usize, usize, Vec<usize>),
}

impl<'a> Search<'a> {
    fn new(items: &'a [Item]) -> Self {
        let mut rng = SeededRng::new(items.len() as u64);
        let mut by_start: Vec<usize> = (0..items.len()).filter(|item| items[*item].end.is_some()).collect();
        by_start.sort_by_key(|item| (items[*item].start, items[*item].end));
        let remaining = by_start.len();
        let mut optional: Vec<usize> = (0..items.len())
            .filter(|item| items[*item].end.is_none() && items[*item].becomes.is_some())
            .collect();
        optional.sort_by_key(|item| items[*item].start);
        let mut unknown: BTreeMap<State, Vec<usize>> = BTreeMap::new();
        for item in optional {
            unknown.entry(items[item].becomes.unwrap_or(ABSENT)).or_default().push(item);
        }
        let mut search = Self {
            items,
            item_hashes: items
                .iter()
                .map(|_| (u128::from(rng.next()) << 64) | u128::from(rng.next()))
                .collect(),
            next: vec![0; items.len() + 1],
            previous: vec![0; items.len() + 1],
            taken: vec![false; items.len()],
            unknown,
            required_states: items.iter().filter_map(|item| item.requires).collect(),
            state: ABSENT,
            state_before_unknown: None,
            set_hash: 0,
            remaining,
            cache: HashSet::new(),
            deepest: (usize::MAX, 0, Vec::new()),
        };
        let mut last = 0;
        for item in by_start {
            search.next[last] = item + 1;
            search.previous[item + 1] = last;
            last = item + 1;
        }
        search.next[last] = 0;
        search.previous[0] = last;
        search
    }

    fn run(mut self, states: usize) -> Linearization {
        let mut frames = vec![Frame { state: self.state, ..Frame::default() }];
        if !self.enter(&mut frames[0]) {
            return self.into_violation();
        }
        loop {
            if self.remaining == 0 {
                return Linearization::Linearizable;
            }
            if self.cache.len() > states {
                return Linearization::BudgetExceeded;
            }
            let Some(frame) = frames.last_mut() else { return self.into_violation() };
            let Some(choice) = frame.choices.pop() else {
                if frame.includes_unknown {
                    let frame = frames.pop().expect("the stack is not empty");
                    self.backtrack(&frame);
                } else {
                    frame.includes_unknown = true;
                    frame.choices = self.unknown_choices();
                }
                continue;
            };
            let mut frame = Frame {
                state: self.state,
                state_before_unknown: self.state_before_unknown,
                taken: vec![choice],
                ..Frame::default()
            };
            self.state_before_unknown = self.items[choice].end.is_none().then_some(self.state);
            self.take(choice);
            if self.enter(&mut frame) {
                frames.push(frame);
            } else {
                self.backtrack(&frame);
            }
        }
    }

    /// Linearizes all items that fit and cannot change the state, then computes the next choices. Returns
    /// whether this search state is new.
    fn enter(&mut self, frame: &mut Frame) -> bool {
        loop {
            let pending = self.pending();
            let read_only = pending.iter().copied().find(|item| {
                let item = &self.items[*item];
                item.fits(self.state) && item.becomes.is_none_or(|becomes| item.requires == Some(becomes))
            });
            if let Some(item) = read_only {
                self.take(item);
                self.state_before_unknown = None;
                frame.taken.push(item);
                continue;
            }
            if self.remaining < self.deepest.0 {
                let stuck =
                    pending.iter().copied().min_by_key(|item| self.items[*item].end).unwrap_or_default();
                self.deepest = (self.remaining, stuck, pending.clone());
            }
            frame.choices = pending;
            frame.choices.retain(|item| self.may_follow(*item));
            // Try the item that completes first.
            frame.choices.sort_by_key(|item| std::cmp::Reverse(self.items[*item].end));
            return self.cache.insert((self.set_hash, self.state, self.state_before_unknown));
        }
    }

    /// Returns whether an item fits the current state and, if it follows an item with an unknown outcome,
    /// fits only because of that item.
    fn may_follow(&self, item: usize) -> bool {
        let item = &self.items[item];
        item.fits(self.state)
            && self.state_before_unknown.is_none_or(|state_before_unknown| !item.fits(state_before_unknown))
    }

    fn take(&mut self, item: usize) {
        self.taken[item] = true;
        self.set_hash ^= self.item_hashes[item];
        if let Some(becomes) = self.items[item].becomes {
            self.state = becomes;
        }
        if self.items[item].end.is_some() {
            let (next, previous) = (self.next[item + 1], self.previous[item + 1]);
            self.next[previous] = next;
            self.previous[next] = previous;
            self.remaining -= 1;
        }
    }

    fn backtrack(&mut self, frame: &Frame) {
        for item in frame.taken.iter().rev().copied() {
            self.taken[item] = false;
            self.set_hash ^= self.item_hashes[item];
            if self.items[item].end.is_some() {
                let (next, previous) = (self.next[item + 1], self.previous[item + 1]);
                self.next[previous] = item + 1;
                self.previous[next] = item + 1;
                self.remaining += 1;
            }
        }
        self.state = frame.state;
        self.state_before_unknown = frame.state_before_unknown;
    }

    /// Returns the items with a known outcome that may come next: no remaining item completed before they
    /// started.
    fn pending(&self) -> Vec<usize> {
        let mut pending = Vec::new();
        let mut first_end = Nanos::MAX;
        let mut cursor = self.next[0];
        while cursor != 0 {
            let item = &self.items[cursor - 1];
            if item.start > first_end {
                break;
            }
            first_end = first_end.min(item.end.unwrap_or(Nanos::MAX));
            pending.push(cursor - 1);
            cursor = self.next[cursor];
        }
        pending
    }

    /// Returns the items with an unknown outcome that may come next and lead to a state in which a pending
    /// item fits.
    fn unknown_choices(&self) -> Vec<usize> {
        if self.unknown.is_empty() {
            return Vec::new();
        }
        let pending = self.pending();
        let first_end = pending.iter().filter_map(|item| self.items[*item].end).min().unwrap_or(Nanos::MAX);
        let mut choices = Vec::new();
        let mut goals: Vec<State> = pending.iter().filter_map(|item| self.items[*item].requires).collect();
        let mut seen: HashSet<State> = HashSet::new();
        while let Some(goal) = goals.pop() {
            if goal == self.state || !seen.insert(goal) {
                continue;
            }
            let mut guards = HashSet::new();
            for item in self.unknown.get(&goal).into_iter().flatten().copied() {
                if self.items[item].start > first_end {
                    break;
                }
                // Among equivalent items, trying the first is enough.
                if self.taken[item] || !guards.insert(self.items[item].requires) {
                    continue;
                }
                if self.may_follow(item) {
                    choices.push(item);
                }
                goals.extend(self.items[item].requires);
            }
        }
        let needs_other_state = |item: &usize| self.items[*item].excludes == Some(self.state);
        if pending.iter().any(needs_other_state) {
            self.add_choices_for_other_states(first_end, &seen, &mut choices);
        }
        choices
    }

    /// Adds the items with an unknown outcome that lead to any other state, one per equivalence class.
    fn add_choices_for_other_states(
        &self,
        first_end: Nanos,
        tried: &HashSet<State>,
        choices: &mut Vec<usize>,
    ) {
        let mut classes = HashSet::new();
        for (state, items) in &self.unknown {
            if *state == self.state || tried.contains(state) {
                continue;
            }
            let mut guards = HashSet::new();
            for item in items.iter().copied().take_while(|item| self.items[*item].start <= first_end) {
                let guard = self.items[item].requires;
                if self.taken[item] || !self.may_follow(item) || !guards.insert(guard) {
                    continue;
                }
                // States that no item requires are interchangeable, except in how long they remain usable.
                let class = (guard, self.required_states.contains(state).then_some(*state), *state == ABSENT);
                if classes.insert(class) {
                    choices.push(item);
                }
            }
        }
    }

    fn into_violation(self) -> Linearization {
        Linearization::NotLinearizable { stuck: self.deepest.1, pending: self.deepest.2 }
    }
}
