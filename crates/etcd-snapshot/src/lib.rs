//! etcd's snapshot file: what `etcdctl snapshot save` writes and
//! `etcdutl snapshot restore` reads.
//!
//! The file is a bbolt database, etcd's backend, followed by its SHA-256. The
//! [`Writer`] lays one out in a single pass over events in revision order, and the
//! [`Reader`] walks one page by page. Neither holds more than a page for each level
//! of a tree and the one record in hand, however large the file is. Nothing here
//! knows how Kvorum stores keys, what becomes of them, or etcd's network interface.
//!
//! - The files of the writer are restored by etcd 3.4 and later, which starts from them
//!   and goes on: order and fields that would make etcd stop are refused here.
//! - The reader takes no byte of the file on trust: lengths and page ids are checked
//!   before they are followed or allocated by, and every walk ends.
//! - [`Restored`] reads the folder that a restore makes of such a file.

mod compression;
mod cursor;
mod page;
mod reader;
mod record;
mod restored_dir;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

pub use compression::Packing;
pub use reader::{Info, ReadError, Reader};
pub use record::{
    Alarm, Auth, Event, KeyValue, Lease, Member, Permission, Revision, Role, User, UserOptions,
};
pub use restored_dir::{NotRestored, Restored};
pub use writer::{Sealed, SnapshotInfo, WriteError, Writer};
