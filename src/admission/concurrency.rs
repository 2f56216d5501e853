//! The places of calls that are carried out, or wait for that, by kind and by caller.
//!
//! Each kind has some places of its own, which no other can take, and all share the rest. Within a kind, a
//! caller who holds many gets no more while few are left (`edge/inflight/callers.rs`). So neither a kind nor
//! a caller takes all. Counting takes no lock and no memory for each caller: two callers in some thousand
//! have the same counter, and count as one.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use crate::config::CallKind;
use crate::memory_budget::{Holder, may_hold_more};

/// The fewest places. Shares of less would refuse what the fronts let in.
const LEAST: usize = 256;
/// One place in so many is a kind's own.
const OWN_PART: usize = 32;
/// Counters of callers for each kind.
const COUNTERS: usize = 4_096;

/// Why a call has no place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoPlace {
    /// All are taken.
    Taken,
    /// The caller has too many of them already.
    Held(usize),
}

/// The places, and who has taken them.
pub(crate) struct Places {
    reads: Kind,
    ranges: Kind,
    writes: Kind,
    watches: Kind,
    administration: Kind,
    /// How many places are each kind's own.
    own: usize,
    /// How many are for whichever kind needs them, and how many of those are taken.
    common: usize,
    common_taken: AtomicUsize,
}

struct Kind {
    taken: AtomicUsize,
    callers: Box<[AtomicU32]>,
}

impl Kind {
    fn new() -> Self {
        let callers = (0..COUNTERS).map(|_| AtomicU32::new(0)).collect();
        Self { taken: AtomicUsize::new(0), callers }
    }
}

/// The place of a call, given back when dropped.
pub(crate) struct CallPermit<'a> {
    of: &'a Places,
    kind: &'a Kind,
    caller: Option<&'a AtomicU32>,
}

impl Drop for CallPermit<'_> {
    fn drop(&mut self) {
        if let Some(caller) = self.caller {
            caller.fetch_sub(1, Ordering::Relaxed);
        }
        // Each step above what is the kind's own goes with one among the common places, up and down.
        if self.kind.taken.fetch_sub(1, Ordering::Relaxed) > self.of.own {
            self.of.common_taken.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Places {
    /// As many places as `max`, for all kinds together.
    pub(crate) fn new(max: usize) -> Self {
        let all = max.max(LEAST);
        let own = all / OWN_PART;
        Self {
            reads: Kind::new(),
            ranges: Kind::new(),
            writes: Kind::new(),
            watches: Kind::new(),
            administration: Kind::new(),
            own,
            common: all - own * CallKind::ALL.len(),
            common_taken: AtomicUsize::new(0),
        }
    }

    fn kind(&self, calls: CallKind) -> &Kind {
        match calls {
            CallKind::Reads => &self.reads,
            CallKind::Ranges => &self.ranges,
            CallKind::Writes => &self.writes,
            CallKind::Watches => &self.watches,
            CallKind::Administration => &self.administration,
        }
    }

    /// The calls of a kind that have places.
    pub(crate) fn taken(&self, calls: CallKind) -> usize {
        self.kind(calls).taken.load(Ordering::Relaxed)
    }

    /// Takes a place whether one is free or not; tells how many were free before.
    pub(crate) fn take_anyhow(&self, calls: CallKind) -> (CallPermit<'_>, usize) {
        let kind = self.kind(calls);
        let taken = kind.taken.fetch_add(1, Ordering::Relaxed);
        let common_taken = if taken < self.own {
            self.common_taken.load(Ordering::Relaxed)
        } else {
            self.common_taken.fetch_add(1, Ordering::Relaxed)
        };
        // A call that ends may be counted before one that begins: less than none are taken then, for a
        // moment.
        let common_taken = usize::try_from(common_taken.cast_signed()).unwrap_or(0);
        let free = self.own.saturating_sub(taken) + self.common.saturating_sub(common_taken);
        (CallPermit { of: self, kind, caller: None }, free)
    }

    /// Takes a place for a call of `caller`.
    ///
    /// # Errors
    /// When none is free, or the caller has to leave those that are to others.
    pub(crate) fn take(&self, calls: CallKind, caller: Holder) -> Result<CallPermit<'_>, NoPlace> {
        // A refusal drops it, and so gives back what was counted.
        let (mut place, free) = self.take_anyhow(calls);
        if free == 0 {
            return Err(NoPlace::Taken);
        }
        place.caller = caller.cell(&place.kind.callers);
        if let Some(caller) = place.caller {
            let held = caller.fetch_add(1, Ordering::Relaxed) as usize;
            if !may_hold_more(held, free) {
                return Err(NoPlace::Held(held));
            }
        }
        Ok(place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: [u8; 4] = [10, 0, 0, 1];

    fn caller(addr: impl Into<std::net::IpAddr>) -> Holder {
        Holder::at(addr.into())
    }

    /// Takes places until one is refused.
    fn take_all(
        places: &Places,
        calls: CallKind,
        who: impl Fn(u8) -> Holder,
    ) -> (Vec<CallPermit<'_>>, NoPlace) {
        let mut taken = Vec::new();
        loop {
            match places.take(calls, who((taken.len() % 256) as u8)) {
                Ok(place) => taken.push(place),
                Err(refusal) => return (taken, refusal),
            }
        }
    }

    #[test]
    fn a_greedy_caller_leaves_places_to_whoever_comes_next() {
        let places = Places::new(1_000);
        let (held, refusal) = take_all(&places, CallKind::Reads, |_| caller(GREEDY));
        assert_eq!((held.len(), refusal), (701, NoPlace::Held(701)));
        let others: Vec<_> = (2..=100_u8)
            .map(|last| places.take(CallKind::Reads, caller([10, 0, 0, last])).unwrap())
            .collect();
        assert!(places.take(CallKind::Reads, caller(GREEDY)).is_err());
        // Too many calls of one kind keep the same caller from no other.
        let writing = places.take(CallKind::Writes, caller(GREEDY));
        assert!(writing.is_ok());
        drop((held, others, writing));
        let (held, _) = take_all(&places, CallKind::Reads, |_| caller(GREEDY));
        assert_eq!(held.len(), 701, "all places were given back");
    }

    #[test]
    fn a_kind_of_calls_leaves_the_others_their_own_places() {
        let places = Places::new(1_000);
        let (reads, refusal) = take_all(&places, CallKind::Reads, |last| caller([10, 0, 0, last]));
        assert_eq!((reads.len(), refusal), (1_000 - 4 * 31, NoPlace::Taken));
        for calls in CallKind::ALL.into_iter().filter(|calls| *calls != CallKind::Reads) {
            let (own, refusal) = take_all(&places, calls, |last| caller([10, 0, 0, last]));
            assert_eq!((own.len(), refusal), (31, NoPlace::Taken));
        }
        drop(reads);
        assert!(CallKind::ALL.into_iter().all(|calls| places.taken(calls) == 0));
        assert_eq!(places.common_taken.load(Ordering::Relaxed), 0);
    }
}
