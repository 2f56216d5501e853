//! Interval tree over key ranges.
//!
//! A treap ordered by range start, in which each node stores the maximum range end of its subtree. Insertion,
//! removal and lookup take logarithmic time in the number of distinct ranges, plus the size of the result.

use std::cmp::Ordering;
use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;

/// A half-open range. An end of `None` means the end of the keyspace.
pub(super) type Bounds = (Bytes, Option<Bytes>);

/// A map from key ranges to values.
#[derive(Debug)]
pub(super) struct Intervals<T> {
    root: Link<T>,
    /// Random priorities keep clients from unbalancing the tree by their choice of ranges.
    random: RandomState,
    added: u64,
}

type Link<T> = Option<Box<Node<T>>>;

#[derive(Debug)]
struct Node<T> {
    bounds: Bounds,
    /// The maximum range end in this subtree.
    max_end: Option<Bytes>,
    priority: u64,
    value: T,
    left: Link<T>,
    right: Link<T>,
}

impl<T> Default for Intervals<T> {
    fn default() -> Self {
        Self { root: None, random: RandomState::new(), added: 0 }
    }
}

/// Compares range ends, with `None` as the greatest.
fn cmp_ends(one: Option<&Bytes>, other: Option<&Bytes>) -> Ordering {
    match (one, other) {
        (Some(one), Some(other)) => one.cmp(other),
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
    }
}

fn cmp(one: &Bounds, other: &Bounds) -> Ordering {
    one.0.cmp(&other.0).then_with(|| cmp_ends(one.1.as_ref(), other.1.as_ref()))
}

impl<T> Node<T> {
    fn update_max_end(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten().map(|node| node.max_end.as_ref());
        let last = below.fold(
            self.bounds.1.as_ref(),
            |last, end| {
                if cmp_ends(last, end).is_lt() { end } else { last }
            },
        );
        self.max_end = last.cloned();
    }
}

fn insert<T>(link: &mut Link<T>, mut new: Box<Node<T>>) {
    match link {
        Some(node) if node.priority >= new.priority => {
            let side = if cmp(&new.bounds, &node.bounds).is_lt() { &mut node.left } else { &mut node.right };
            insert(side, new);
            node.update_max_end();
        }
        Some(_) | None => {
            (new.left, new.right) = split(link.take(), &new.bounds);
            new.update_max_end();
            *link = Some(new);
        }
    }
}

/// Splits a tree into the nodes before `bounds` and the rest.
fn split<T>(link: Link<T>, bounds: &Bounds) -> (Link<T>, Link<T>) {
    let Some(mut node) = link else { return (None, None) };
    if cmp(&node.bounds, bounds).is_lt() {
        let (before, after) = split(node.right.take(), bounds);
        node.right = before;
        node.update_max_end();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), bounds);
        node.left = after;
        node.update_max_end();
        (before, Some(node))
    }
}

fn merge<T>(left: Link<T>, right: Link<T>) -> Link<T> {
    match (left, right) {
        (None, only) | (only, None) => only,
        (Some(mut left), Some(mut right)) => {
            if left.priority > right.priority {
                left.right = merge(left.right.take(), Some(right));
                left.update_max_end();
                Some(left)
            } else {
                right.left = merge(Some(left), right.left.take());
                right.update_max_end();
                Some(right)
            }
        }
    }
}

fn remove<T>(link: Link<T>, bounds: &Bounds) -> Link<T> {
    let mut node = link?;
    match cmp(bounds, &node.bounds) {
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
        Ordering::Less => node.left = remove(node.left.take(), bounds),
        Ordering::Greater => node.right = remove(node.right.take(), bounds),
    }
    node.update_max_end();
    Some(node)
}

fn visit<'a, T>(node: Option<&'a Node<T>>, keys: &[&Bytes], found: &mut impl FnMut(&'a T)) {
    let (Some(node), Some(first)) = (node, keys.first()) else { return };
    let is_before = |key: &Bytes, end: Option<&Bytes>| end.is_none_or(|end| key < end);
    if !is_before(first, node.max_end.as_ref()) {
        return;
    }
    visit(node.left.as_deref(), keys, found);
    let (_, keys) = keys.split_at(keys.partition_point(|key| **key < node.bounds.0));
    if keys.first().is_some_and(|first| is_before(first, node.bounds.1.as_ref())) {
        found(&node.value);
    }
    visit(node.right.as_deref(), keys, found);
}

fn visit_all<'a, T>(node: Option<&'a Node<T>>, found: &mut impl FnMut(&'a T)) {
    let Some(node) = node else { return };
    visit_all(node.left.as_deref(), found);
    found(&node.value);
    visit_all(node.right.as_deref(), found);
}

impl<T> Intervals<T> {
    /// Returns the value for exactly this range.
    pub(super) fn get_mut(&mut self, bounds: &Bounds) -> Option<&mut T> {
        let mut link = &mut self.root;
        while let Some(node) = link {
            match cmp(bounds, &node.bounds) {
                Ordering::Equal => return Some(&mut node.value),
                Ordering::Less => link = &mut node.left,
                Ordering::Greater => link = &mut node.right,
            }
        }
        None
    }

    /// Inserts a range that is not present yet.
    pub(super) fn insert(&mut self, bounds: Bounds, value: T) {
        self.added += 1;
        let priority = self.random.hash_one(self.added);
        let max_end = bounds.1.clone();
        let node = Node { bounds, max_end, priority, value, left: None, right: None };
        insert(&mut self.root, Box::new(node));
    }

    /// Removes exactly this range.
    pub(super) fn remove(&mut self, bounds: &Bounds) {
        self.root = remove(self.root.take(), bounds);
    }

    /// Calls `found` once with the value of each range that contains any of the sorted `keys`.
    pub(super) fn containing<'a>(&'a self, keys: &[&Bytes], mut found: impl FnMut(&'a T)) {
        visit(self.root.as_deref(), keys, &mut found);
    }

    /// Calls `found` with every value.
    pub(super) fn all<'a>(&'a self, mut found: impl FnMut(&'a T)) {
        visit_all(self.root.as_deref(), &mut found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(0_u8..4, 0..3).prop_map(Bytes::from)
    }

    fn bounds() -> impl Strategy<Value = Bounds> {
        (key(), proptest::option::of(key()))
    }

    fn depth<T>(node: Option<&Node<T>>) -> usize {
        node.map_or(0, |node| 1 + depth(node.left.as_deref()).max(depth(node.right.as_deref())))
    }

    proptest! {
        #[test]
        fn lookup_finds_each_range_containing_a_key_once(
            steps in proptest::collection::vec((any::<bool>(), bounds()), 0..60),
            wanted in proptest::collection::vec(key(), 8),
        ) {
            let mut intervals = Intervals::default();
            let mut kept = BTreeSet::new();
            for (add, range) in steps {
                if !add {
                    intervals.remove(&range);
                    kept.remove(&range);
                } else if kept.insert(range.clone()) {
                    intervals.insert(range.clone(), range);
                }
            }
            for range in &kept {
                prop_assert!(intervals.get_mut(range).is_some());
            }
            for count in 0..wanted.len() {
                let (mut keys, mut found): (Vec<_>, _) = (wanted.iter().take(count).collect(), Vec::new());
                keys.sort();
                intervals.containing(&keys, |range| found.push(range));
                found.sort();
                let contains = |(start, end): &&Bounds| {
                    keys.iter().any(|key| start <= *key && end.as_ref().is_none_or(|end| *key < end))
                };
                prop_assert_eq!(found, kept.iter().filter(contains).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn sorted_inserts_keep_tree_shallow() {
        let mut intervals = Intervals::default();
        for number in 0..10_000_u32 {
            let start = Bytes::copy_from_slice(&number.to_be_bytes());
            let end = Bytes::copy_from_slice(&(number + 1).to_be_bytes());
            intervals.insert((start, Some(end)), number);
        }
        let depth = depth(intervals.root.as_deref());
        assert!(depth < 80, "{depth}");
        let mut found = Vec::new();
        intervals
            .containing(&[&Bytes::copy_from_slice(&7_777_u32.to_be_bytes())], |number| found.push(*number));
        assert_eq!(found, [7_777]);
    }
}
