//! In-memory, crashable stand-in for the parts of the `rocksdb` crate that Kvorum uses.
//!
//! It provides the guarantees that Kvorum relies on and no more. A batch is atomic. With the WAL, synced
//! writes survive a crash, along with some prefix of the unsynced ones. Without the WAL, all column families
//! recover to the same batch, which is no older than the last flush. Beyond that, [`disk::crash`] decides at
//! random what survives. It must never preserve more than RocksDB guarantees.

pub mod checkpoint;
pub mod disk;
pub mod properties;
pub mod statistics;

mod content;
mod db;
mod options;

pub use db::{
    AsColumnFamilyRef, ColumnFamily, DB, DBPinnableSlice, DBRawIterator, Error, ErrorKind, Snapshot,
    WriteBatch,
};
pub use options::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, ColumnFamilyDescriptor,
    CompactionPri, DBCompressionType, DBRecoveryMode, DataBlockIndexType, FlushOptions, InfoLogger, LogLevel,
    LruCacheOptions, Options, ReadOptions, ReadTier, WriteBufferManager, WriteOptions,
};
