//! Counts the load of this node's clients: the last minute by user, address and prefix, and the last hour by prefix.
//!
//! A request counts on the node that received it, and not again on the leader. Counting must be nearly free, so each
//! thread has a tally of its own. The first request of each time slot moves all tallies into the history, as does
//! a reader. Memory is bounded, because a tally keeps only the [heavy hitters](super::heavy_hitters).
//!
//! Each operation of a transaction's `then` counts, even if a comparison fails. Lease renewals and rejected requests do
//! not count.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use kvorum_api::{LoadCounts, TopBy};
use kvorum_core::auth::{Principal, Request};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::heavy_hitters::HeavyHitters;
use super::hot_prefixes::{LoadByPrefix, PrefixHistory, for_each_key, prefix_of};

/// The length of a time slot, which divides a minute. The last minute includes up to one slot more.
const SLOT_SECONDS: u64 = 2;
const SLOTS_PER_MINUTE: u64 = 60 / SLOT_SECONDS;
/// Number of tallies. Any further threads share them.
const SHARDS: usize = 64;
/// Maximum length of a user name. Longer names are truncated.
const MAX_USER_BYTES: usize = 256;
/// Stands for the operator among user names, which are UTF-8.
const OPERATOR: &[u8] = b"\xff";

static NEXT_SHARD: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = NEXT_SHARD.fetch_add(1, Ordering::Relaxed) % SHARDS;
}

/// Whose load a row has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoadName {
    /// Clients without a user, or without an IP address.
    Unknown,
    /// Holders of the cluster secret.
    Operator,
    /// A user.
    User(String),
    /// A client's IP address.
    Address(IpAddr),
    /// A prefix; empty for keys without a slash.
    Prefix(Bytes),
}

impl LoadName {
    fn decode(by: TopBy, name: &[u8]) -> Self {
        match by {
            TopBy::User if name.is_empty() => Self::Unknown,
            TopBy::User => str::from_utf8(name).map_or(Self::Operator, |user| Self::User(user.to_owned())),
            TopBy::Address => <[u8; 16]>::try_from(name)
                .map_or(Self::Unknown, |octets| Self::Address(Ipv6Addr::from(octets).to_canonical())),
            TopBy::Prefix => Self::Prefix(Bytes::copy_from_slice(name)),
        }
    }
}

/// A node's load in the last minute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopLoad {
    /// Heaviest first. Their counts are exact if `other` is zero, and otherwise lower bounds.
    pub rows: Vec<(LoadName, LoadCounts)>,
    /// The load that is in no row.
    pub other: LoadCounts,
}

/// The client that a request counts for.
#[derive(Clone, Copy)]
pub(super) struct LoadSource<'a> {
    /// Empty if it is anonymous.
    user: &'a [u8],
    /// As an IPv6 address.
    address: Option<[u8; 16]>,
}

impl<'a> LoadSource<'a> {
    pub(super) fn new(principal: &'a Principal, addr: Option<SocketAddr>) -> Self {
        let user: &[u8] = match principal {
            Principal::Anonymous => &[],
            Principal::Operator => OPERATOR,
            Principal::User { name, .. } => {
                name.split_at(name.floor_char_boundary(MAX_USER_BYTES)).0.as_bytes()
            }
        };
        let address = addr.map(|addr| match addr.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        });
        Self { user, address }
    }

    /// Returns what a stream counts for, which this client has opened with `request`.
    pub(super) fn stream(self, request: Request<'_>) -> StreamSource {
        let mut prefix: Option<Box<[u8]>> = None;
        for_each_key(request, &mut |key: &[u8], _: LoadCounts| {
            prefix.get_or_insert_with(|| prefix_of(key).into());
        });
        StreamSource { user: self.user.into(), address: self.address, prefix: prefix.unwrap_or_default() }
    }
}

/// The client and the prefix that a watch or a streamed range counts for.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamSource {
    user: Box<[u8]>,
    address: Option<[u8; 16]>,
    prefix: Box<[u8]>,
}

/// Load in all three groupings.
#[derive(Default)]
struct LoadTally {
    users: HeavyHitters,
    addresses: HeavyHitters,
    prefixes: HeavyHitters,
}

impl LoadTally {
    fn add_client(&mut self, source: LoadSource<'_>, counts: LoadCounts) {
        self.users.add(source.user, counts);
        self.addresses.add(source.address.as_slice().as_flattened(), counts);
    }

    fn add_stream(&mut self, stream: &StreamSource, counts: LoadCounts) {
        self.add_client(LoadSource { user: &stream.user, address: stream.address }, counts);
        self.prefixes.add(&stream.prefix, counts);
    }

    fn add_request(&mut self, source: LoadSource<'_>, request: Request<'_>, response_bytes: u64) {
        // The whole response counts for the first key.
        let mut remaining_bytes = response_bytes;
        let mut total = LoadCounts::default();
        for_each_key(request, &mut |key: &[u8], mut counts: LoadCounts| {
            counts.bytes += mem::take(&mut remaining_bytes);
            self.prefixes.add(prefix_of(key), counts);
            total += counts;
        });

        // A request without a key, such as a lease grant, has no prefix.
        if total.is_zero() {
            total.writes = u64::from(request.is_mutating());
            total.reads = 1 - total.writes;
            total.bytes = remaining_bytes;
        }
        self.add_client(source, total);
    }

    fn merge(&mut self, more: &Self) {
        self.users.merge(&more.users);
        self.addresses.merge(&more.addresses);
        self.prefixes.merge(&more.prefixes);
    }

    fn grouped(&self, by: TopBy) -> &HeavyHitters {
        match by {
            TopBy::User => &self.users,
            TopBy::Address => &self.addresses,
            TopBy::Prefix => &self.prefixes,
        }
    }
}

/// A thread's tally, which shares no cache line with another.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<LoadTally>);

#[derive(Default)]
struct LoadHistory {
    /// By slot.
    minute: BTreeMap<u64, LoadTally>,
    hour: PrefixHistory,
}

/// The number of open watches of each source. The hub's limit on watchers bounds it.
type WatchCounts = Arc<Mutex<BTreeMap<Arc<StreamSource>, u64>>>;

/// Counts a node's load.
pub(super) struct LoadTracker {
    since: Instant,
    /// The slot whose load the shards have. It changes only while `history` is locked.
    slot: AtomicU64,
    shards: Vec<Shard>,
    history: Mutex<LoadHistory>,
    watches: WatchCounts,
}

impl LoadTracker {
    /// Creates a tracker that counts slots and minutes from `since`.
    pub(super) fn new(since: Instant) -> Self {
        Self {
            since,
            slot: AtomicU64::new(0),
            shards: std::iter::repeat_with(Shard::default).take(SHARDS).collect(),
            history: Mutex::default(),
            watches: Arc::default(),
        }
    }

    /// Begins to count an admitted request.
    pub(super) fn begin<'a>(&'a self, source: LoadSource<'a>, request: Request<'a>) -> CountedRequest<'a> {
        CountedRequest { tracker: self, source, request, response_bytes: 0 }
    }

    /// Counts `bytes` that a stream sends.
    pub(super) fn count_streamed(&self, stream: &StreamSource, bytes: usize) {
        self.own_tally().add_stream(stream, LoadCounts { bytes: bytes as u64, ..LoadCounts::default() });
    }

    /// Counts a watch until the result is dropped.
    pub(super) fn count_watch(&self, source: StreamSource) -> CountedWatch {
        let mut watches = self.watches.lock();
        let entry = watches.entry(Arc::new(source));
        let source = Arc::clone(entry.key());
        *entry.or_default() += 1;
        CountedWatch { source, watches: Arc::clone(&self.watches) }
    }

    /// Returns the load of the last minute, and the watches that are open now.
    pub(super) fn last_minute(&self, by: TopBy) -> TopLoad {
        let mut open = LoadTally::default();
        let watches = self.watches.lock();
        for (stream, count) in &*watches {
            open.add_stream(stream, LoadCounts { watches: *count, ..LoadCounts::default() });
        }
        drop(watches);

        let mut sum = HeavyHitters::default();
        let history = self.collect_tallies(self.second());
        for tally in history.minute.values().chain([&open]) {
            sum.merge(tally.grouped(by));
        }
        drop(history);

        let mut rows: Vec<_> =
            sum.entries().map(|(name, counts)| (LoadName::decode(by, name), counts)).collect();
        rows.sort_by_key(|(_, counts)| Reverse(counts.weight()));
        TopLoad { rows, other: sum.other() }
    }

    /// Returns the reads and writes of the last hour.
    pub(super) fn last_hour(&self) -> LoadByPrefix {
        let second = self.second();
        let prefixes = self.collect_tallies(second).hour.read();
        LoadByPrefix { seconds: second % 60, prefixes }
    }

    /// Returns this thread's tally for the current slot.
    fn own_tally(&self) -> MutexGuard<'_, LoadTally> {
        let second = self.second();
        let has_slot_ended = || second / SLOT_SECONDS > self.slot.load(Ordering::Acquire);
        if has_slot_ended() {
            // All threads notice this at once, but only the first has anything to collect.
            let mut history = self.history.lock();
            if has_slot_ended() {
                self.collect_into(&mut history, second);
            }
        }
        self.shards.get(SHARD.with(|shard| *shard)).expect("all shards exist").0.lock()
    }

    /// Returns the history as of `second`.
    fn collect_tallies(&self, second: u64) -> MutexGuard<'_, LoadHistory> {
        let mut history = self.history.lock();
        self.collect_into(&mut history, second);
        history
    }

    /// Moves the threads' tallies into the history, and advances that to `second`.
    fn collect_into(&self, history: &mut LoadHistory, second: u64) {
        let mut collected = LoadTally::default();
        for shard in &self.shards {
            let tally = mem::take(&mut *shard.0.lock());
            collected.merge(&tally);
        }

        // Only now may threads count for the new slot, or their load would expire with the old one.
        let ended = self.slot.fetch_max(second / SLOT_SECONDS, Ordering::AcqRel);
        history.minute.entry(ended).or_default().merge(&collected);
        history.hour.add_all(collected.prefixes.entries());

        history.minute.retain(|slot, _| slot + SLOTS_PER_MINUTE >= second / SLOT_SECONDS);
        history.hour.advance_to(second / 60);
    }

    fn second(&self) -> u64 {
        self.since.elapsed().as_secs()
    }
}

/// Counts a request when dropped, so that it also counts if its client gives up.
pub(super) struct CountedRequest<'a> {
    tracker: &'a LoadTracker,
    source: LoadSource<'a>,
    request: Request<'a>,
    response_bytes: usize,
}

impl CountedRequest<'_> {
    /// Counts the request, with the bytes of keys and values in its response.
    pub(super) fn finish(mut self, response_bytes: usize) {
        self.response_bytes = response_bytes;
        drop(self);
    }
}

impl Drop for CountedRequest<'_> {
    fn drop(&mut self) {
        self.tracker.own_tally().add_request(self.source, self.request, self.response_bytes as u64);
    }
}

/// Counts a watch as open until it is dropped.
#[derive(Debug)]
pub(super) struct CountedWatch {
    pub(super) source: Arc<StreamSource>,
    watches: WatchCounts,
}

impl Drop for CountedWatch {
    fn drop(&mut self) {
        let mut watches = self.watches.lock();
        let Some(count) = watches.get_mut(&self.source) else { return };
        *count -= 1;
        if *count == 0 {
            watches.remove(&self.source);
        }
    }
}

#[cfg(test)]
mod tests;
