//! Names of database properties.

use std::ffi::CStr;

/// The name of a property.
#[derive(Debug, PartialEq, Eq)]
pub struct PropName(&'static str);

/// A value that names a property.
pub trait Named {
    /// Returns whether this is the property `name`.
    fn is(&self, name: &PropName) -> bool;
}

impl Named for &PropName {
    fn is(&self, name: &PropName) -> bool {
        *self == name
    }
}

impl Named for &CStr {
    /// Properties that the `rocksdb` crate has no constant for are not simulated.
    fn is(&self, _: &PropName) -> bool {
        false
    }
}

/// Bytes in memtables.
pub const CUR_SIZE_ALL_MEM_TABLES: &PropName = &PropName("memtables");
/// Bytes of live data, excluding what compaction will reclaim.
pub const ESTIMATE_LIVE_DATA_SIZE: &PropName = &PropName("live data");
/// Number of keys in a column family.
pub const ESTIMATE_NUM_KEYS: &PropName = &PropName("keys");
/// Bytes of memory used by table readers.
pub const ESTIMATE_TABLE_READERS_MEM: &PropName = &PropName("readers");
/// Bytes of live SST files.
pub const LIVE_SST_FILES_SIZE: &PropName = &PropName("live files");
/// Bytes of all SST files.
pub const TOTAL_SST_FILES_SIZE: &PropName = &PropName("files");
