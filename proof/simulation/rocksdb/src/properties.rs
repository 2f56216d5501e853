//! Names of figures.

use std::ffi::CStr;

/// The name of a figure.
#[derive(Debug, PartialEq, Eq)]
pub struct PropName(&'static str);

/// Something that names a figure.
pub trait Named {
    /// Whether it names this one.
    fn is(&self, name: &PropName) -> bool;
}

impl Named for &PropName {
    fn is(&self, name: &PropName) -> bool {
        *self == name
    }
}

impl Named for &CStr {
    /// Figures that the library has no names for are not kept here.
    fn is(&self, _: &PropName) -> bool {
        false
    }
}

/// Bytes in memory.
pub const CUR_SIZE_ALL_MEM_TABLES: &PropName = &PropName("memtables");
/// Bytes of files without what waits to be merged.
pub const ESTIMATE_LIVE_DATA_SIZE: &PropName = &PropName("live data");
/// Keys of a family.
pub const ESTIMATE_NUM_KEYS: &PropName = &PropName("keys");
/// Bytes of open files' descriptions.
pub const ESTIMATE_TABLE_READERS_MEM: &PropName = &PropName("readers");
/// Bytes of files in use.
pub const LIVE_SST_FILES_SIZE: &PropName = &PropName("live files");
/// Bytes of files.
pub const TOTAL_SST_FILES_SIZE: &PropName = &PropName("files");
