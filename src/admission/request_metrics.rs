//! The count of calls by their outcome, and of the time that they took.
//!
//! A front has a [`Tally`] for each of its routes or methods. A call then costs a few atomic additions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::metrics::{Buckets, Counter, Figures, Histogram, Labels};

/// The calls of one route or method.
#[derive(Debug)]
pub struct Tally {
    /// The calls that have begun.
    pub begun: Counter,
    /// Those that have ended, by the name of their outcome.
    ended: Box<[(&'static str, Counter)]>,
    times: Histogram,
}

/// A call on its way, which is counted when this is dropped: once, also if its client has gone.
#[derive(Debug)]
pub struct Passage {
    tally: Arc<Tally>,
    begun: Instant,
    took: Option<Duration>,
    /// The outcome so far.
    pub outcome: &'static str,
}

/// The name and the help of a figure.
pub type Named = (&'static str, &'static str);

impl Tally {
    /// No calls yet, which will end with one of `outcomes`, the most frequent one first.
    pub fn new(outcomes: &[&'static str]) -> Arc<Self> {
        let ended = outcomes.iter().map(|outcome| (*outcome, Counter::default())).collect();
        Arc::new(Self { begun: Counter::default(), ended, times: Histogram::default() })
    }

    /// A call begins. `gone` is its outcome if its client goes away before there is another one.
    pub fn begin(self: &Arc<Self>, gone: &'static str) -> Passage {
        self.begun.increment();
        Passage { tally: Arc::clone(self), begun: Instant::now(), took: None, outcome: gone }
    }

    /// How long the calls took that have ended.
    pub fn times(&self) -> Buckets {
        self.times.read()
    }

    /// Each outcome, and how often calls have had it.
    pub fn ended(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.ended.iter().map(|(outcome, count)| (*outcome, count.get()))
    }
}

impl Passage {
    /// Stops the clock: the answer is made, and leaves at its client's pace.
    pub fn answered(&mut self) {
        self.took = Some(self.begun.elapsed());
    }

    /// Ends the call with `outcome`.
    pub fn end(mut self, outcome: &'static str) {
        self.outcome = outcome;
    }
}

impl Drop for Passage {
    fn drop(&mut self) {
        if let Some((_, count)) = self.tally.ended.iter().find(|(outcome, _)| *outcome == self.outcome) {
            count.increment();
        }
        self.tally.times.observe(self.took.unwrap_or_else(|| self.begun.elapsed()));
    }
}

/// The names under which tallies are shown.
#[derive(Debug)]
pub struct TallyNames {
    /// The figure of the calls that have ended.
    pub counts: Named,
    /// Its label for the outcome.
    pub outcome: &'static str,
    /// The figure of their times.
    pub times: Named,
}

impl TallyNames {
    /// Adds `tallies`, each with the labels that tell it from the others.
    pub fn figures(&self, tallies: &[(Labels, &Tally)], out: &mut Figures) {
        let counts = tallies.iter().flat_map(|(labels, tally)| {
            let shown = tally.ended().filter(|(_, count)| *count > 0);
            shown.map(|(outcome, count)| {
                ([&labels[..], &[(self.outcome, outcome.to_owned())]].concat(), count)
            })
        });
        out.counters(self.counts.0, self.counts.1, counts);
        let times = tallies.iter().map(|(labels, tally)| (labels.clone(), tally.times.read()));
        out.times_by(self.times.0, self.times.1, times.filter(|(_, times)| times.count() > 0));
    }
}
