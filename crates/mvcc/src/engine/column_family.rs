//! Column family handles, used by reads and batches.

/// A column family of an open [`Db`](super::Db).
#[derive(Clone, Copy)]
pub struct ColumnFamily<'a>(pub(super) &'a rocksdb::ColumnFamily);
