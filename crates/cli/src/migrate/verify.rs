//! The proof that both clusters hold the same: all keys, page by page.
//!
//! The old cluster tells each page as it is, for it may have compacted any former revision. The new one is
//! asked for the same once it has reached that revision. So each page is of another one: what changes in
//! between is repeated key by key, and can't make two equal ranges differ. Keys, values, versions and
//! revisions are compared, and how many keys follow. Leases are not, since they come at the end.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::KeyValue;
use tonic::{Code, Status};

use super::endpoint::{BEGIN_ANEW, MIGRATION, Side, first_key, no_end, revision_of};
use crate::failure::{Exit, Failure};
use crate::output::escape;

/// Keys of the first page with values, which may be large.
const FIRST_PAGE: i64 = 32;
/// Keys of a page, at most.
const LARGEST_PAGE: i64 = 20_000;
/// Bytes of a page that are aimed at.
const PAGE_BYTES: usize = 4 << 20;

/// A key that has a lease in the old cluster.
pub(super) struct Leased {
    pub(super) key: Bytes,
    pub(super) mod_revision: i64,
}

/// A page of the old cluster, which the new one has yet to equal.
pub(super) struct Page {
    range: pb::RangeResponse,
    pub(super) revision: i64,
}

/// A comparison that goes on from page to page.
pub(super) struct Comparison {
    /// The first key that was not compared yet; `None` at the end.
    next: Option<Bytes>,
    with_values: bool,
    /// Keys of the next page.
    limit: i64,
    /// How many keys were compared.
    pub(super) keys: u64,
    /// The keys that have each lease.
    pub(super) leased: BTreeMap<i64, Vec<Leased>>,
}

impl Comparison {
    /// One of everything.
    pub(super) fn of_values() -> Self {
        Self::new(true, FIRST_PAGE)
    }

    /// One that leaves values out: quick, and as good where they were compared before, for whatever sets
    /// a value sets the key's revision.
    pub(super) fn of_revisions() -> Self {
        Self::new(false, LARGEST_PAGE)
    }

    fn new(with_values: bool, limit: i64) -> Self {
        Self { next: Some(first_key()), with_values, limit, keys: 0, leased: BTreeMap::new() }
    }

    /// The next page of the old cluster, as it was at a revision or as it is; `None` at the end.
    ///
    /// # Errors
    /// When it can't be read.
    pub(super) async fn ask(&mut self, old: &Side, revision: Option<i64>) -> Result<Option<Page>, Failure> {
        loop {
            let Some(request) = self.request(revision) else { return Ok(None) };
            let range = match old.range(request).await {
                Ok(range) => range,
                Err(status) if self.is_too_large(&status) => continue,
                Err(status) => return Err(old.failure(&status)),
            };
            let told = revision_of(range.header).map_err(|status| old.failure(&status))?;
            return Ok(Some(Page { range, revision: revision.unwrap_or(told) }));
        }
    }

    /// Compares a page with that of the new cluster, which has reached its revision. If that does not tell
    /// as much at once, the old cluster is to be asked for a smaller one.
    ///
    /// # Errors
    /// When they differ, or the new cluster can't be read.
    pub(super) async fn check(&mut self, page: Page, new: &Side) -> Result<(), Failure> {
        let Some(request) = self.request(Some(page.revision)) else { return Ok(()) };
        let in_new = match new.range(request).await {
            Ok(range) => range,
            Err(status) if self.is_too_large(&status) => return Ok(()),
            Err(status) => return Err(new.failure(&status)),
        };
        if let Some(difference) = difference(&page.range, &in_new) {
            let message = format!("the clusters differ at revision {}: {difference}", page.revision);
            return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(BEGIN_ANEW));
        }
        self.note(page.range);
        Ok(())
    }

    /// The question for the next page; `None` at the end.
    fn request(&self, revision: Option<i64>) -> Option<pb::RangeRequest> {
        Some(pb::RangeRequest {
            key: self.next.clone()?,
            range_end: no_end(),
            limit: self.limit,
            // None is asked for as the latest one.
            revision: revision.unwrap_or_default(),
            keys_only: !self.with_values,
            ..Default::default()
        })
    }

    /// Whether a server gives no answer of that size. The next question is then for half as many keys.
    fn is_too_large(&mut self, status: &Status) -> bool {
        let is_too_large = status.code() == Code::ResourceExhausted && self.limit > 1;
        if is_too_large {
            self.limit /= 2;
        }
        is_too_large
    }

    /// Goes on behind a page that is equal.
    fn note(&mut self, page: pb::RangeResponse) {
        // The least key after the last one.
        let last = page.kvs.last().filter(|_| page.more);
        self.next = last.map(|last| [&last.key[..], b"\0"].concat().into());
        self.keys += page.kvs.len() as u64;
        if self.with_values {
            let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            let each = (bytes / page.kvs.len().max(1)).max(1);
            self.limit = i64::try_from(PAGE_BYTES / each).unwrap_or(LARGEST_PAGE).clamp(1, LARGEST_PAGE);
        }
        for KeyValue { key, mod_revision, lease, .. } in page.kvs {
            if lease != 0 {
                self.leased.entry(lease).or_default().push(Leased { key, mod_revision });
            }
        }
    }
}

/// The number of keys that a cluster has at `revision`. Those that were compared may be more or fewer, as keys came
/// and went meanwhile.
///
/// # Errors
/// When it can't be read.
pub(super) async fn count_keys(side: &Side, revision: i64) -> Result<u64, Failure> {
    let all = pb::RangeRequest {
        key: first_key(),
        range_end: no_end(),
        revision,
        count_only: true,
        ..Default::default()
    };
    Ok(side.range(all).await.map_err(|status| side.failure(&status))?.count as u64)
}

/// The first thing in which two pages differ.
fn difference(old: &pb::RangeResponse, new: &pb::RangeResponse) -> Option<String> {
    let is_other = |(old, new): &(&KeyValue, &KeyValue)| {
        let numbers = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version);
        old.key != new.key || old.value != new.value || numbers(old) != numbers(new)
    };
    let other = old.kvs.iter().zip(&new.kvs).find(is_other);
    let only_one_has = || old.kvs.get(new.kvs.len()).or_else(|| new.kvs.get(old.kvs.len()));
    let key = other.map(|(old, new)| (&old.key).min(&new.key)).or_else(|| only_one_has().map(|kv| &kv.key));
    if let Some(key) = key {
        return Some(format!("first in the key {}", escape(key)));
    }
    let is_even = (old.count, old.more) == (new.count, new.more);
    (!is_even).then(|| {
        format!("from some key on there are {} in the old one and {} in the new one", old.count, new.count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(key: &str, mod_revision: i64) -> KeyValue {
        let key = key.to_owned().into();
        KeyValue { key, create_revision: 2, mod_revision, version: 1, value: "v".into(), lease: 0 }
    }

    fn page(kvs: &[KeyValue], count: i64) -> pb::RangeResponse {
        pb::RangeResponse { header: None, kvs: kvs.to_vec(), more: count > kvs.len() as i64, count }
    }

    #[test]
    fn every_difference_but_that_of_leases_is_found() {
        let [a, b, c] = [item("a", 3), item("b", 4), item("c", 5)];
        let all = page(&[a.clone(), b.clone(), c.clone()], 3);
        let leased = KeyValue { lease: 7, ..b.clone() };
        assert_eq!(difference(&all, &page(&[a.clone(), leased, c.clone()], 3)), None);
        for (kvs, key) in [
            (vec![a.clone(), KeyValue { value: "w".into(), ..b.clone() }, c.clone()], "key b"),
            (vec![a.clone(), item("b", 5), c.clone()], "key b"),
            (vec![a.clone(), KeyValue { version: 2, ..b.clone() }, c.clone()], "key b"),
            (vec![a.clone(), KeyValue { create_revision: 3, ..b.clone() }, c.clone()], "key b"),
            (vec![a.clone(), c.clone()], "key b"),
            (vec![a.clone(), b.clone()], "key c"),
            (vec![item("0", 3), a.clone(), b.clone(), c.clone()], "key 0"),
        ] {
            let other = page(&kvs, kvs.len() as i64);
            for found in [difference(&all, &other), difference(&other, &all)] {
                assert!(found.as_ref().is_some_and(|found| found.ends_with(key)), "{key}: {found:?}");
            }
        }
        let more = page(&all.kvs, 4);
        assert!(difference(&all, &more).unwrap().contains("3 in the old one and 4 in the new one"));
    }

    #[test]
    fn the_next_page_begins_behind_the_last_and_is_as_large_as_its_values_let_it_be() {
        let mut comparison = Comparison::of_values();
        let large = KeyValue { value: vec![0; 1 << 20].into(), lease: 7, ..item("b", 4) };
        comparison.note(page(&[item("a", 3), large], 9));
        assert_eq!((comparison.next.as_deref(), comparison.keys), (Some(&b"b\0"[..]), 2));
        assert!((4..=8).contains(&comparison.limit), "{}", comparison.limit);
        let leased: Vec<_> = comparison.leased[&7].iter().map(|leased| &leased.key[..]).collect();
        assert_eq!(leased, [b"b"]);
        comparison.note(page(&[item("c", 5)], 1));
        assert!(comparison.request(None).is_none() && comparison.limit == LARGEST_PAGE);
    }
}
