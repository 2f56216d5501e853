//! The block cache, which is two caches: one for blocks, and one for large values.
//!
//! RocksDB evicts the blocks of deleted files, but not the large values that were replaced or deleted. Those would in time
//! fill any cache, however small the database. So their cache follows the live values, and blocks have the rest.

use parking_lot::Mutex;
use rocksdb::{Cache, LruCacheOptions};

const MIB: usize = 1 << 20;

/// Minimum size of a shard of the blocks. A block that exceeds its shard is read again for every use, however empty the
/// cache is.
const MIN_SHARD_BYTES: usize = 6 * MIB;
/// Maximum number of shards.
const MAX_SHARDS: usize = 16;
/// Capacity for values beyond what the live ones need, for reads of the history.
const SPARE_VALUE_BYTES: usize = 8 * MIB;
/// That is at most the total divided by this, because blocks cannot use it. The smallest node still fits the largest value.
const SPARE_DIVISOR: usize = 6;
/// Each kind may take at least the total divided by this.
const MIN_SHARE_DIVISOR: usize = 4;

/// The two caches, whose capacities add up to one total.
pub(super) struct BlockCache {
    pub(super) blocks: Cache,
    pub(super) values: Cache,
    /// Locked while the caches are resized.
    capacity: Mutex<Capacity>,
}

#[derive(Clone, Copy)]
struct Capacity {
    total: usize,
    /// What the values would take if there were no limit.
    wanted_for_values: usize,
}

impl BlockCache {
    /// Creates a cache of `total` bytes, divided as for a database without large values.
    pub(super) fn new(total: usize) -> Self {
        let with_shards = |shards: usize| {
            let mut options = LruCacheOptions::default();
            options.set_num_shard_bits(shards.ilog2().cast_signed());
            Cache::new_lru_cache_opts(&options)
        };
        let cache = Self {
            blocks: with_shards((total / MIN_SHARE_DIVISOR / MIN_SHARD_BYTES).clamp(1, MAX_SHARDS)),
            // One value may be as large as all live ones, and must fit in a shard.
            values: with_shards(1),
            capacity: Mutex::new(Capacity { total, wanted_for_values: 0 }),
        };
        cache.divide(0);
        cache
    }

    /// Divides the total for a database whose live large values have `live_bytes`.
    pub(super) fn divide(&self, live_bytes: u64) {
        // Half as much again covers the allocator's rounding, and dead values that were read later than live ones.
        let live_bytes = usize::try_from(live_bytes).unwrap_or(usize::MAX);
        let mut capacity = self.capacity.lock();
        let spare = SPARE_VALUE_BYTES.min(capacity.total / SPARE_DIVISOR);
        capacity.wanted_for_values = live_bytes.saturating_add(live_bytes / 2 + spare);
        self.resize(*capacity);
    }

    /// Lowers the total to at most `max_bytes`, for good.
    pub(super) fn limit(&self, max_bytes: usize) {
        let mut capacity = self.capacity.lock();
        capacity.total = capacity.total.min(max_bytes);
        self.resize(*capacity);
    }

    fn resize(&self, Capacity { total, wanted_for_values }: Capacity) {
        // A block serves more reads than a value does. So if both are short, the blocks grow by a quarter with each call.
        let min_share = total / MIN_SHARE_DIVISOR;
        let used_by_blocks = self.blocks.get_usage();
        let kept_for_blocks = (used_by_blocks + used_by_blocks / 4).clamp(min_share, total - min_share);

        let for_values = wanted_for_values.min(total - kept_for_blocks);
        self.values.clone().set_capacity(for_values);
        self.blocks.clone().set_capacity(total - for_values);
    }

    /// Returns the bytes in both caches.
    pub(super) fn used_bytes(&self) -> u64 {
        (self.blocks.get_usage() + self.values.get_usage()) as u64
    }
}
