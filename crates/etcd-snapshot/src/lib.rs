//! Reader and writer for etcd's snapshot file, as written by `etcdctl snapshot save` and read by
//! `etcdutl snapshot restore`.
//!
//! The file is a bbolt database (etcd's backend) followed by its SHA-256. [`Writer`] builds one from events in
//! revision order, and [`Reader`] walks one page by page. Whatever the file size, each
//! keeps only one page per tree level and the current record in memory. This crate is independent of Kvorum's
//! storage and of etcd's network API.
//!
//! - etcd 3.4 and later can restore and run from the writer's files: the writer rejects orderings and field
//!   values that would crash etcd.
//! - The reader treats the file as untrusted: lengths and page ids are validated before they are followed or
//!   used to allocate, and every traversal terminates.
//! - [`EtcdDir`] reads a whole data directory: such a database, the [`Wal`] and the membership.

mod chunks;
mod compression;
mod cursor;
mod etcd_dir;
mod membership;
mod page;
mod reader;
mod record;
#[cfg(test)]
mod tests;
mod tree;
mod wal;
mod wal_entry;
mod writer;

pub use chunks::{Chunk, Chunker};
pub use compression::CompressionFormat;
pub use etcd_dir::{DirError, EtcdDir};
pub use reader::{Info, ReadError, Reader};
pub use record::{
    Alarm, Auth, Event, KeyValue, Lease, Member, Permission, Revision, Role, User, UserOptions,
};
pub use wal::{Wal, WalError};
pub use writer::{FinishedSnapshot, Layout, SnapshotInfo, WriteError, Writer};
