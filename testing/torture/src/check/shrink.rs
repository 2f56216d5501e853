//! Shrinks a linearizability violation to a minimal set of operations.
//!
//! Uses delta debugging (Zeller & Hildebrandt, TSE 2002), but removes nothing from the history, since
//! removing a write would invalidate every read of it. Instead, operations are *relaxed*: a relaxed read
//! imposes no constraint, and a relaxed write may take effect late or never. That only admits more orders, so
//! the operations that remain unrelaxed are a real violation.

use std::collections::BTreeSet;

use super::linearizability::{Item, Linearization, search};

/// Maximum states visited by one search.
const MAX_STATES: usize = 20_000;

/// Shrinking is skipped if more items than this precede the point where the search got stuck.
const MAX_ITEMS: usize = 20_000;

/// Returns the operations of the smallest violation among `items` that `searches` searches can find. `stuck`
/// is the item at which the original search failed, and `pending` holds the items it could not linearize
/// there.
pub(super) fn shrink(items: &[Item], stuck: usize, pending: &[usize], searches: usize) -> Vec<usize> {
    let fallback = || operations(items, pending);
    let Some(end) = items.get(stuck).and_then(|item| item.end) else { return fallback() };
    // Items that started later are irrelevant, and those that completed later can be treated as unknown.
    let early: Vec<Item> = items.iter().filter(|item| item.start <= end).cloned().collect();
    if early.len() > MAX_ITEMS || searches == 0 {
        return fallback();
    }
    let mut shrinker = Shrinker { items: &early, searches_left: searches };
    let has_ended = |item: &Item| item.end.is_some_and(|time| time <= end);
    let certain: Vec<usize> =
        (0..early.len()).filter(|item| early.get(*item).is_some_and(has_ended)).collect();
    if !shrinker.contradicts(&certain) {
        return fallback();
    }
    operations(&early, &shrinker.minimize(certain))
}

/// Returns the operation indexes of the selected items, sorted and deduplicated.
fn operations(items: &[Item], selected: &[usize]) -> Vec<usize> {
    let indexes: BTreeSet<_> =
        selected.iter().filter_map(|item| items.get(*item)).map(|item| item.operation).collect();
    indexes.into_iter().collect()
}

struct Shrinker<'a> {
    items: &'a [Item],
    /// Remaining search budget.
    searches_left: usize,
}

impl Shrinker<'_> {
    /// Returns whether the `certain` items conflict when all others are relaxed.
    fn contradicts(&mut self, certain: &[usize]) -> bool {
        self.searches_left = self.searches_left.saturating_sub(1);
        let mut is_certain = vec![false; self.items.len()];
        for item in certain {
            if let Some(slot) = is_certain.get_mut(*item) {
                *slot = true;
            }
        }
        let relaxed = self.items.iter().zip(is_certain).filter_map(|(item, is_certain)| {
            if is_certain {
                Some(item.clone())
            } else {
                item.becomes.is_some().then(|| Item { end: None, excludes: None, ..item.clone() })
            }
        });
        let relaxed: Vec<Item> = relaxed.collect();
        matches!(search(&relaxed, MAX_STATES), Linearization::NotLinearizable { .. })
    }

    /// Relaxes halves, then quarters and so on, for as long as a violation remains.
    fn minimize(&mut self, mut certain: Vec<usize>) -> Vec<usize> {
        let mut parts = 2;
        while certain.len() > 1 && self.searches_left > 0 {
            let size = certain.len().div_ceil(parts);
            let mut shrunk = false;
            let mut from = 0;
            while from < certain.len() && self.searches_left > 0 {
                let rest: Vec<usize> =
                    certain.iter().take(from).chain(certain.iter().skip(from + size)).copied().collect();
                if self.contradicts(&rest) {
                    certain = rest;
                    shrunk = true;
                } else {
                    from += size;
                }
            }
            if size == 1 && !shrunk {
                break;
            }
            parts = if shrunk { parts } else { (parts * 2).min(certain.len()) };
        }
        certain
    }
}
