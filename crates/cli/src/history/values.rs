//! Fetches the values of keys that were listed without them.
//!
//! The keys are announced ahead, with their positions among all keys of the state. A dense run of them is listed,
//! one page at a time, which costs a third of reading each key. Scattered keys are read one by one, in a transaction.

use std::collections::VecDeque;

use bytes::Bytes;
use kvorum_client::{Client, ErrorCode, Item, ListOptions, Range};

use super::state::{SIZE_LIMIT_CODES, read_failure, read_items};
use crate::failure::Failure;

/// The shortest run that is worth a request of its own.
const MIN_RUN_KEYS: usize = 32;
/// Maximum number of listed keys for each wanted one.
const MAX_SPREAD: usize = 2;
/// Number of bytes whose listing costs as much as reading one key by itself.
const POINT_READ_BYTES: usize = 2 << 10;
/// Maximum length of the keys that bound a listing, which are part of its URL.
const MAX_BOUND_BYTES: usize = 1 << 10;

/// Reads values from the live cluster at one revision, in key order.
#[derive(Debug)]
pub(super) struct ValueReader {
    client: Client,
    revision: i64,
    /// The announced keys whose values have not been fetched, with their positions.
    wanted: VecDeque<(Bytes, usize)>,
    /// The items that were fetched, but not yet asked for.
    fetched: VecDeque<Item>,
    /// Starts at [`MAX_SPREAD`]. At 1 only runs without gaps are listed, and at 0 none.
    max_spread: usize,
}

impl ValueReader {
    pub(super) fn new(client: Client, revision: i64) -> Self {
        Self { client, revision, wanted: VecDeque::new(), fetched: VecDeque::new(), max_spread: MAX_SPREAD }
    }

    /// Announces that the value of `key` will be read.
    pub(super) fn announce(&mut self, key: Bytes, position: usize) {
        self.wanted.push_back((key, position));
    }

    /// Sets the values of `items`, which must be the next few dozen announced keys.
    pub(super) async fn read(&mut self, items: Vec<&mut Item>) -> Result<(), Failure> {
        let count = items.len();
        for (index, item) in items.into_iter().enumerate() {
            if self.fetched.is_empty() {
                self.list_run().await?;
            }
            if self.fetched.is_empty() {
                self.read_keys(count - index).await?;
            }

            // A missing value must never be mistaken for an empty one.
            item.value =
                self.fetched.pop_front_if(|found| found.key == item.key).and_then(|found| found.value);
            if item.value.is_none() {
                let message = format!("the cluster did not return the values at revision {}", self.revision);
                return Err(Failure::failed(ErrorCode::Protocol, message));
            }
        }
        Ok(())
    }

    /// Fetches the next `count` wanted keys.
    async fn read_keys(&mut self, count: usize) -> Result<(), Failure> {
        // Fewer are left if an earlier response has omitted a key.
        let count = count.min(self.wanted.len());
        let keys: Vec<_> = self.wanted.drain(..count).map(|(key, _)| key).collect();
        self.fetched.extend(read_items(&self.client, self.revision, &keys).await?.into_iter().flatten());
        Ok(())
    }

    /// Fetches one page, if the wanted keys start with a dense run.
    async fn list_run(&mut self) -> Result<(), Failure> {
        let Some(range) = self.dense_run() else { return Ok(()) };
        let options = ListOptions { range, revision: Some(self.revision), ..ListOptions::default() };
        let page = match self.client.list(&options, None).await {
            Ok(page) => page,
            // The cause may be a key that is not wanted.
            Err(error)
                if error.code() == ErrorCode::StorageCorrupt || SIZE_LIMIT_CODES.contains(&error.code()) =>
            {
                self.max_spread = 0;
                return Ok(());
            }
            Err(error) => return Err(read_failure(error)),
        };

        let mut unwanted_bytes = 0;
        for item in page.items {
            if self.wanted.pop_front_if(|(key, _)| *key == item.key).is_some() {
                self.fetched.push_back(item);
            } else {
                unwanted_bytes += item.key.len() + item.value().len();
            }
        }

        // Only a page shows how large the values in the gaps are.
        if unwanted_bytes > self.fetched.len() * POINT_READ_BYTES {
            self.max_spread = 1;
        }
        Ok(())
    }

    /// Returns the range of the longest dense run that starts at the next wanted key, if it is worth listing.
    fn dense_run(&self) -> Option<Range> {
        let (first, start) = self.wanted.front()?;
        let mut ends = self.wanted.iter().enumerate().skip(MIN_RUN_KEYS - 1);
        let (_, (last, _)) = ends.rfind(|(index, (_, end))| end - start < (index + 1) * self.max_spread)?;
        if first.len().max(last.len()) > MAX_BOUND_BYTES {
            return None;
        }
        let after_last = [&last[..], b"\0"].concat();
        Some(Range::Between { start: Some(first.clone()), end: Some(after_last.into()) })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kvorum_mock_server::{MockServer, Request, Step};
    use serde_json::{Value, json};

    use crate::failure::Exit;
    use crate::testing::Captured;

    const KEYS: usize = 2_000;
    /// The mock's limit for the values of a page.
    const PAGE_BYTES: usize = 100_000;

    /// Returns the value of key `n` at revision 5 or 9, if it exists. A new value must have a new length.
    type Store = fn(n: usize, is_later: bool) -> Option<String>;

    /// Responds like a cluster, and adds the number of values in the response to `sent`.
    fn respond(request: &Request, store: Store, is_corrupt: bool, sent: &AtomicUsize) -> Step {
        let item = |n: usize, revision: i64, keys_only: bool| {
            let value = store(n, revision == 9)?;
            sent.fetch_add((!keys_only).into(), Ordering::Relaxed);
            Some(json!({
                "key": format!("{n:04}"), "create_revision": 1, "mod_revision": value.len(), "version": 1,
                "value": (!keys_only).then_some(value),
            }))
        };

        if request.target == "/v1/txn" {
            let body: Value = serde_json::from_slice(&request.body).unwrap();
            let results = body["then"].as_array().unwrap().iter().map(|operation| {
                let n = operation["get"]["key"].as_str().unwrap().parse().unwrap();
                let found = item(n, operation["get"]["revision"].as_i64().unwrap(), false);
                json!({ "get": { "revision": 9, "count": 1, "items": [found] } })
            });
            let results: Vec<_> = results.collect();
            return Step::reply(
                200,
                json!({ "revision": 9, "succeeded": true, "results": results }).to_string(),
            );
        }

        let Some(query) = request.target.strip_prefix("/v1/kv?") else {
            return Step::error(404, "not_found");
        };
        let query: BTreeMap<_, _> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        let keys_only = query.contains_key("keys_only");
        if is_corrupt && !keys_only {
            return Step::error(500, "storage_corrupt");
        }
        let revision = query.get("revision").map_or(9, |text| text.parse().unwrap());
        let bound = |name: &str| query.get(name).map(|key| key[..4].parse::<usize>().unwrap());
        let (mut items, mut bytes) = (Vec::new(), 0);
        for n in bound("start").unwrap_or(0)..=bound("end").unwrap_or(KEYS - 1) {
            if bytes < PAGE_BYTES
                && let Some(found) = item(n, revision, keys_only)
            {
                bytes += found["value"].as_str().map_or(0, str::len);
                items.push(found);
            }
        }
        Step::reply(200, json!({ "revision": revision, "items": items }).to_string())
    }

    /// Checks the output of `diff`, and returns its numbers of listings with values, transactions and values.
    async fn diff(store: Store, is_corrupt: bool) -> (usize, usize, usize) {
        let sent = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&sent);
        let node = MockServer::start(move |request| respond(request, store, is_corrupt, &counter)).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["diff", "--since", "5"]).await, Exit::Done, "{}", captured.err());

        let lines = |n: usize| {
            let line = |sign: char, is_later| Some(format!("{sign} {n:04}\t{}", store(n, is_later)?));
            [line('-', false), line('+', true)]
        };
        let changed = (0..KEYS).filter(|&n| store(n, false) != store(n, true));
        let expected: Vec<_> = changed.flat_map(lines).flatten().collect();
        assert_eq!(captured.out().lines().skip(2).collect::<Vec<_>>(), expected);

        let requests = node.requests();
        let count = |part: &str| requests.iter().filter(|request| request.target.contains(part)).count();
        (count("start="), count("/v1/txn"), sent.load(Ordering::Relaxed))
    }

    fn value(n: usize, is_changed: bool) -> String {
        format!("{}{n}", if is_changed { "changed" } else { "v" })
    }

    #[tokio::test]
    async fn dense_changes_are_listed() {
        assert_eq!(diff(|n, is_later| Some(value(n, is_later)), false).await, (6, 0, 2 * KEYS));
        assert_eq!(diff(|n, is_later| is_later.then(|| value(n, true)), false).await, (3, 0, KEYS));
        assert_eq!(diff(|n, is_later| (!is_later).then(|| value(n, true)), false).await, (3, 0, KEYS));
        let (listings, txns, _) = diff(|n, is_later| Some(value(n, is_later && n % 10 > 0)), false).await;
        assert_eq!((listings, txns), (4, 0));
    }

    #[tokio::test]
    async fn scattered_changes_are_read_by_key() {
        let work = diff(|n, is_later| Some(value(n, is_later && n % 20 == 7)), false).await;
        assert_eq!(work, (0, 4, 200));
    }

    #[tokio::test]
    async fn large_unchanged_values_end_the_listing_of_gaps() {
        let store: Store =
            |n, is_later| Some(if n % 2 == 1 { "x".repeat(10_000) } else { value(n, is_later) });
        let (listings, _, values) = diff(store, false).await;
        assert_eq!((listings, values), (2, KEYS + 20));
    }

    #[tokio::test]
    async fn corrupt_listing_falls_back_to_reads_by_key() {
        let (_, _, values) = diff(|n, is_later| Some(value(n, is_later)), true).await;
        assert_eq!(values, 2 * KEYS);
    }

    #[tokio::test]
    async fn mixed_runs_and_gaps_yield_every_value() {
        let store: Store = |n, is_later| {
            let exists = (n / 150 + usize::from(is_later)) % 4 > 0;
            exists.then(|| value(n, is_later && n * n % 7 < n / 200))
        };
        diff(store, false).await;
    }
}
