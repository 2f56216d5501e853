//! Verifies that both clusters hold the same keys, page by page.
//!
//! Each page is read from the old cluster at its current revision, because any earlier one may be compacted,
//! and from the new cluster once it has reached that revision. So pages are at different revisions; changes
//! in between are replayed key by key, and cannot make two equal ranges differ. Keys, values, versions,
//! revisions and the count of remaining keys are compared. Leases are not, since they are migrated last.
//!
//! For each page, etcd counts all keys up to the end of the range, so the range ends at a key of the new cluster
//! that is one page ahead. Any key is a correct end, because the next range starts there and the last has no end.

use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::mvccpb::KeyValue;
use tonic::{Code, Status};

use super::endpoint::{MIGRATION, RESTART_HINT, Side, first_key, revision_of, unbounded_end};
use crate::failure::{Exit, Failure};
use crate::output::escape;

/// Number of keys in the first page, whose values may be large.
const FIRST_PAGE_KEYS: i64 = 32;
/// Maximum number of keys per page.
const MAX_PAGE_KEYS: i64 = 20_000;
/// Target size of a page.
const PAGE_BYTES: usize = 4 << 20;

/// A page from the old cluster, to be compared with the new one.
pub(super) struct Page {
    range: pb::RangeResponse,
    pub(super) revision: i64,
}

impl Page {
    pub(super) fn kvs(&self) -> &[KeyValue] {
        &self.range.kvs
    }
}

/// The state of a paginated comparison.
pub(super) struct Comparison {
    /// The first key that has not been compared yet; `None` at the end.
    next: Option<Bytes>,
    /// The end of the next page's range; `None` if it has no end.
    end: Option<Bytes>,
    /// Number of keys in the next page.
    limit: i64,
    /// Number of keys compared so far.
    pub(super) keys: u64,
}

impl Comparison {
    pub(super) fn new() -> Self {
        Self { next: Some(first_key()), end: None, limit: FIRST_PAGE_KEYS, keys: 0 }
    }

    /// Ends the next page's range where that page ends in the new cluster, which caches its counts.
    ///
    /// # Errors
    /// A [`Failure`] if the new cluster cannot be read.
    pub(super) async fn bound_page(&mut self, new: &Side) -> Result<(), Failure> {
        while let Some(request) = self.end_request() {
            match new.range(request).await {
                Ok(keys) => {
                    self.set_end(&keys);
                    break;
                }
                Err(status) if self.is_too_large(&status) => {}
                Err(status) => return Err(new.failure(&status)),
            }
        }
        Ok(())
    }

    /// Returns the request for the keys of the next page and one more, or `None` at the end.
    fn end_request(&self) -> Option<pb::RangeRequest> {
        let page = self.request(None)?;
        Some(pb::RangeRequest { range_end: unbounded_end(), limit: self.limit + 1, keys_only: true, ..page })
    }

    fn set_end(&mut self, keys: &pb::RangeResponse) {
        // The copy frees the response.
        self.end = keys.kvs.get(self.limit as usize).map(|kv| Bytes::copy_from_slice(&kv.key));
    }

    /// Reads the next page from the old cluster, at `revision` or the latest. Returns `None` at the end.
    ///
    /// # Errors
    /// A [`Failure`] if the old cluster cannot be read.
    pub(super) async fn fetch_page(
        &mut self,
        old: &Side,
        revision: Option<i64>,
    ) -> Result<Option<Page>, Failure> {
        loop {
            let Some(request) = self.request(revision) else { return Ok(None) };
            let range = match old.range(request).await {
                Ok(range) => range,
                Err(status) if self.is_too_large(&status) => continue,
                Err(status) => return Err(old.failure(&status)),
            };
            let current = revision_of(range.header).map_err(|status| old.failure(&status))?;
            return Ok(Some(Page { range, revision: revision.unwrap_or(current) }));
        }
    }

    /// Compares a page with the new cluster, which must have reached its revision. If the response would be
    /// too large, halves the page size without advancing, so that the page is fetched again.
    ///
    /// # Errors
    /// A [`Failure`] if they differ, or the new cluster cannot be read.
    pub(super) async fn check(&mut self, page: Page, new: &Side) -> Result<(), Failure> {
        let Some(request) = self.request(Some(page.revision)) else { return Ok(()) };
        let in_new = match new.range(request).await {
            Ok(range) => range,
            Err(status) if self.is_too_large(&status) => return Ok(()),
            Err(status) => return Err(new.failure(&status)),
        };
        if let Some(difference) = difference(&page.range, &in_new, self.end.as_deref()) {
            return Err(clusters_differ(page.revision, &difference));
        }
        self.advance(&page.range);
        Ok(())
    }

    /// Returns the request for the next page, or `None` at the end.
    fn request(&self, revision: Option<i64>) -> Option<pb::RangeRequest> {
        Some(pb::RangeRequest {
            key: self.next.clone()?,
            range_end: self.end.clone().unwrap_or_else(unbounded_end),
            limit: self.limit,
            // Revision 0 means the latest.
            revision: revision.unwrap_or_default(),
            ..Default::default()
        })
    }

    /// Returns whether the response was too large for the server, and if so halves the page size.
    fn is_too_large(&mut self, status: &Status) -> bool {
        let is_too_large = status.code() == Code::ResourceExhausted && self.limit > 1;
        if is_too_large {
            self.limit /= 2;
        }
        is_too_large
    }

    /// Advances past a page that matched.
    fn advance(&mut self, page: &pb::RangeResponse) {
        // Continue at the smallest key after the last one, or after the range if it is complete.
        let last = if page.more { page.kvs.last() } else { None };
        self.next = last.map(|last| [&last.key[..], b"\0"].concat().into()).or(self.end.take());
        self.keys += page.kvs.len() as u64;

        // An empty page says nothing about the size of values.
        if page.kvs.is_empty() {
            return;
        }
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let each = (bytes / page.kvs.len()).max(1);
        self.limit = i64::try_from(PAGE_BYTES / each).unwrap_or(MAX_PAGE_KEYS).clamp(1, MAX_PAGE_KEYS);
    }
}

/// The number of keys in a cluster.
pub(super) struct KeyCount {
    pub(super) keys: u64,
    pub(super) revision: i64,
}

/// Counts the keys at `revision` or the latest, without reading their values.
///
/// # Errors
/// A [`Failure`] if the cluster cannot be read.
pub(super) async fn count_keys(side: &Side, revision: Option<i64>) -> Result<KeyCount, Failure> {
    let all = pb::RangeRequest {
        key: first_key(),
        range_end: unbounded_end(),
        revision: revision.unwrap_or_default(),
        count_only: true,
        ..Default::default()
    };
    let response = side.range(all).await.map_err(|status| side.failure(&status))?;
    let current = revision_of(response.header).map_err(|status| side.failure(&status))?;
    Ok(KeyCount { keys: response.count as u64, revision: revision.unwrap_or(current) })
}

/// Compares the old cluster's number of keys with that of the new one, which must have reached its revision.
///
/// # Errors
/// A [`Failure`] if they differ, or the new cluster cannot be read.
pub(super) async fn check_count(in_old: &KeyCount, new: &Side) -> Result<(), Failure> {
    let in_new = count_keys(new, Some(in_old.revision)).await?;
    if in_new.keys == in_old.keys {
        return Ok(());
    }
    let difference =
        format!("the number of keys is {} in the old one and {} in the new one", in_old.keys, in_new.keys);
    Err(clusters_differ(in_old.revision, &difference))
}

fn clusters_differ(revision: i64, difference: &str) -> Failure {
    let message = format!("the clusters differ at revision {revision}: {difference}");
    Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(RESTART_HINT)
}

/// Describes the first difference between two pages of a range that stops at `end`.
fn difference(old: &pb::RangeResponse, new: &pb::RangeResponse, end: Option<&[u8]>) -> Option<String> {
    let differs = |(old, new): &(&KeyValue, &KeyValue)| {
        let numbers = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version);
        old.key != new.key || old.value != new.value || numbers(old) != numbers(new)
    };
    let other = old.kvs.iter().zip(&new.kvs).find(differs);
    let only_one_has = || old.kvs.get(new.kvs.len()).or_else(|| new.kvs.get(old.kvs.len()));
    let key = other.map(|(old, new)| (&old.key).min(&new.key)).or_else(|| only_one_has().map(|kv| &kv.key));
    if let Some(key) = key {
        return Some(format!("first at key {}", escape(key)));
    }
    let counts_match = (old.count, old.more) == (new.count, new.more);
    (!counts_match).then(|| {
        let before = end.map_or_default(|end| format!(" before {}", escape(end)));
        format!(
            "the number of remaining keys{before} is {} in the old one and {} in the new one",
            old.count, new.count
        )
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
    fn all_differences_except_leases_are_detected() {
        let [a, b, c] = [item("a", 3), item("b", 4), item("c", 5)];
        let all = page(&[a.clone(), b.clone(), c.clone()], 3);
        let leased = KeyValue { lease: 7, ..b.clone() };
        assert_eq!(difference(&all, &page(&[a.clone(), leased, c.clone()], 3), None), None);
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
            for found in [difference(&all, &other, None), difference(&other, &all, None)] {
                assert!(found.as_ref().is_some_and(|found| found.ends_with(key)), "{key}: {found:?}");
            }
        }
        let more = page(&all.kvs, 4);
        assert!(difference(&all, &more, None).unwrap().contains("3 in the old one and 4 in the new one"));
    }

    #[test]
    fn next_page_follows_last_key_and_adapts_to_value_size() {
        let mut comparison = Comparison::new();
        let large = KeyValue { value: vec![0; 1 << 20].into(), ..item("b", 4) };
        comparison.advance(&page(&[item("a", 3), large], 9));
        assert_eq!((comparison.next.as_deref(), comparison.keys), (Some(&b"b\0"[..]), 2));
        assert!((4..=8).contains(&comparison.limit), "{}", comparison.limit);
        comparison.advance(&page(&[item("c", 5)], 1));
        assert!(comparison.request(None).is_none() && comparison.limit == MAX_PAGE_KEYS);
    }

    /// Returns 10,000 keys, whose values make pages of about 100.
    fn store() -> Vec<KeyValue> {
        let value = Bytes::from(vec![0; PAGE_BYTES / 100]);
        (0..10_000).map(|n| KeyValue { value: value.clone(), ..item(&format!("k{n:05}"), 3) }).collect()
    }

    fn read(store: &[KeyValue], request: &pb::RangeRequest) -> pb::RangeResponse {
        let start = store.partition_point(|kv| kv.key < request.key);
        let has_end = request.range_end != unbounded_end();
        let range = &store[start..store.partition_point(|kv| !has_end || kv.key < request.range_end)];
        page(&range[..range.len().min(request.limit as usize)], range.len() as i64)
    }

    /// Compares two stores, of which `new` holds the keys `stale` until the first page is replayed. Returns the
    /// number of keys that `old` has counted, or the difference.
    fn compare(old: &[KeyValue], new: &[KeyValue], stale: &[KeyValue]) -> Result<i64, String> {
        let (mut comparison, mut counted, mut ahead) = (Comparison::new(), 0, stale);
        while let Some(request) = comparison.end_request() {
            comparison.set_end(&read(ahead, &request));
            ahead = new;
            let request = comparison.request(None).unwrap();
            let in_old = read(old, &request);
            counted += in_old.count;
            if let Some(found) = difference(&in_old, &read(new, &request), comparison.end.as_deref()) {
                return Err(found);
            }
            comparison.advance(&in_old);
        }
        assert_eq!(comparison.keys, old.len() as u64);
        Ok(counted)
    }

    #[test]
    fn old_cluster_counts_each_key_at_most_twice() {
        let all = store();
        assert_eq!(compare(&all, &all, &all), Ok(10_000));
        for (keys, stale) in [(&all[..], &all[..0]), (&all[..], &all[9_000..]), (&all[5_000..], &all[..])] {
            assert!(compare(keys, keys, stale).unwrap() <= 2 * keys.len() as i64);
        }
    }

    #[test]
    fn key_of_only_one_cluster_is_found_anywhere() {
        let all = store();
        for at in (0..250).chain([5_000, 9_998, 9_999]) {
            let fewer = [&all[..at], &all[at + 1..]].concat();
            assert!(compare(&all, &fewer, &fewer).is_err(), "{at}");
            assert!(compare(&fewer, &all, &all).is_err(), "{at}");
        }
        assert!(compare(&all, &[], &[]).is_err() && compare(&[], &all, &all).is_err());
    }
}
