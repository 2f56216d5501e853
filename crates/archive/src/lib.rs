//! Backup archives for point-in-time recovery: the history of a cluster, stored in a directory or an S3
//! bucket.
//!
//! A [`Target`] is such a storage location. Each cluster has an [`Archive`] in it, which holds:
//!
//! - **bases**, base backups of the whole state ([`BaseWriter`], [`BaseReader`]),
//! - **segments** of the log applied after them ([`Segment`]), and
//! - **test restore records**, which show that it can be restored ([`TestRestoreRecord`]).
//!
//! It also records which clusters this one has succeeded ([`Archive::predecessors`]), and which objects are unusable
//! ([`Finding`]).
//!
//! A [`Position`] lies between two log entries. Objects are named by their start position, so a listing alone
//! shows which are needed, and in which order. This crate knows nothing of the server or of the contents of
//! log entries and backups. `docs/design/storage-format.md` specifies the format.
//!
//! - **One history.** Each segment records the SHA-256 of its predecessor, and its name contains both that
//!   and its own. So no segment is ever overwritten, and two leaders that continue from the same end create
//!   separate chains. Readers follow the chain that reaches furthest.
//! - **Atomic writes.** An object becomes visible only when it is complete, and fsynced if it is a file.
//! - **A base has its log.** Pruning deletes in an order that never leaves a base without its segments, even
//!   if it is interrupted.
//! - **Input is untrusted.** Lengths are checked before allocating, and checksums before use. With a [`Key`],
//!   each object is encrypted and bound to its name and cluster, and unencrypted objects are rejected.
//! - **Every operation times out.** A request to a bucket is retried for over a minute while the server is
//!   overloaded or the connection breaks. A wrong endpoint or credential fails at once, and a directory that
//!   hangs within tens of seconds.

mod archive;
mod base;
mod catalog;
mod chain;
mod diagnosis;
mod directory;
mod encryption;
mod error;
mod finding;
mod inspection;
mod key;
mod lineage;
mod location;
mod object_io;
mod position;
mod s3;
mod segment;
mod target;
mod test_restore;
#[cfg(test)]
mod tests;
mod timeouts;

pub use archive::{Archive, ChainEnd, RawSegment};
pub use base::{BaseReader, BaseWriter};
pub use catalog::{Catalog, Pruned, Window};
pub use error::ArchiveError;
pub use finding::Finding;
pub use inspection::Inspection;
pub use key::{Key, KeyError};
pub use position::{Mark, Position, Sample, StoredObject};
pub use segment::{MAX_ENTRY_BYTES, Segment, SegmentHeader};
pub use target::Target;
pub use test_restore::{TestRestoreId, TestRestoreRecord};
