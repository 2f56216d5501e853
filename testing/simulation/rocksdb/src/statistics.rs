//! The names of statistics. The simulation collects none.

/// Which statistics are collected.
#[derive(Debug, Clone, Copy)]
pub enum StatsLevel {
    /// Only counters.
    ExceptHistogramOrTimers,
}

/// A counter.
#[derive(Debug, Clone, Copy)]
pub enum Ticker {
    /// Cache hits for blocks.
    BlockCacheHit,
    /// Cache misses for blocks.
    BlockCacheMiss,
    /// Cache hits for blobs.
    BlobDbCacheHit,
    /// Cache misses for blobs.
    BlobDbCacheMiss,
    /// Bytes read from files of the last level.
    LastLevelReadBytes,
    /// Bytes read from other files.
    NonLastLevelReadBytes,
}
