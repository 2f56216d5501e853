//! Finds the heaviest of any number of names in fixed memory, by the Space-Saving algorithm.
//!
//! A name's hash selects a small set of entries. In a full set, a new name evicts the entry with the lowest rank and
//! inherits that rank, so a name with more than `1 / WAYS` of its set's weight always has an entry: about a
//! thousandth of the total. An entry counts only what it has seen itself, and evicted counts move to `other`. The
//! sum is therefore exact, and so is each entry while `other` is zero.

use kvorum_api::LoadCounts;
use twox_hash::XxHash3_64;

const SETS: usize = 128;
/// Entries per set.
const WAYS: usize = 8;

/// The load of the heaviest names, and that of all others together.
#[derive(Default)]
pub(super) struct HeavyHitters {
    /// Empty until the first name is added.
    sets: Vec<Vec<Entry>>,
    other: LoadCounts,
}

struct Entry {
    hash: u64,
    name: Vec<u8>,
    /// The weight of `counts`, plus that of the entries that it has replaced.
    rank: u64,
    counts: LoadCounts,
}

impl HeavyHitters {
    /// Adds `counts` to those of `name`. Allocates only to fill a set, or for a longer name.
    pub(super) fn add(&mut self, name: &[u8], counts: LoadCounts) {
        if self.sets.is_empty() {
            self.sets.resize_with(SETS, Vec::new);
        }
        let hash = XxHash3_64::oneshot(name);
        let set = self.sets.get_mut(hash as usize % SETS).expect("all sets exist");

        if let Some(entry) = set.iter_mut().find(|entry| entry.hash == hash && entry.name == name) {
            entry.rank += counts.weight();
            entry.counts += counts;
        } else if set.len() < WAYS {
            set.push(Entry { hash, name: name.to_vec(), rank: counts.weight(), counts });
        } else if let Some(lightest) = set.iter_mut().min_by_key(|entry| entry.rank) {
            self.other += lightest.counts;
            lightest.hash = hash;
            name.clone_into(&mut lightest.name);
            lightest.rank += counts.weight();
            lightest.counts = counts;
        }
    }

    /// Adds everything that `more` has counted.
    pub(super) fn merge(&mut self, more: &Self) {
        self.other += more.other;
        for (name, counts) in more.entries() {
            self.add(name, counts);
        }
    }

    /// Returns the names that have an entry, in no particular order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], LoadCounts)> {
        self.sets.iter().flatten().map(|entry| (entry.name.as_slice(), entry.counts))
    }

    /// Returns the load that is in no entry.
    pub(super) fn other(&self) -> LoadCounts {
        self.other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READ: LoadCounts = LoadCounts { reads: 1, writes: 0, bytes: 0, watches: 0 };

    #[test]
    fn heavy_hitters_count_few_names_exactly() {
        let mut summary = HeavyHitters::default();
        for number in 0..10_000_u32 {
            summary.add(&(number % 100).to_be_bytes(), READ);
        }
        let reads: Vec<_> = summary.entries().map(|(_, counts)| counts.reads).collect();
        assert_eq!(reads, [100; 100]);
        assert!(summary.other().is_zero());
    }

    #[test]
    fn heavy_hitters_stay_visible_among_many_light_names() {
        let mut summary = HeavyHitters::default();
        summary.add(b"one scan", LoadCounts { bytes: 48 << 20, ..READ });
        for number in 0..100_000_u32 {
            summary.add(&number.to_be_bytes(), READ);
            if number >= 50_000 && number.is_multiple_of(50) {
                summary.add(b"late", READ);
            }
        }
        let mut merged = HeavyHitters::default();
        merged.merge(&summary);

        let of = |wanted: &[u8]| merged.entries().find(|(name, _)| *name == wanted).unwrap().1;
        assert_eq!(of(b"one scan").bytes, 48 << 20);
        assert!((900..=1_000).contains(&of(b"late").reads));
        assert!(merged.entries().count() <= SETS * WAYS);
        let listed: u64 = merged.entries().map(|(_, counts)| counts.reads).sum();
        assert_eq!(listed + merged.other().reads, 101_001);
    }
}
