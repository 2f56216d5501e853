//! The handle of a column family, by which reads and batches name it.

use rocksdb::ColumnFamily;

/// A column family of an open [`Db`](super::Db).
#[derive(Clone, Copy)]
pub struct Family<'a>(pub(super) &'a ColumnFamily);
