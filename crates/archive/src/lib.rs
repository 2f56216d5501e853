//! Archives of clusters: everything that happened in one, in a folder or a bucket of S3, so that each
//! moment can be restored.
//!
//! A [`Target`] is such a place. Each cluster has an [`Archive`] in it, which holds
//!
//! - **bases**, backups of the whole state ([`BaseWriter`], [`BaseReader`]),
//! - **segments** of the log that was applied behind them ([`Segment`]), and
//! - **checks**, the test restores that prove it ([`Check`]).
//!
//! It also tells whose place its cluster has taken ([`Archive::formers`]).
//!
//! A [`Position`] lies between two entries of the log. Objects are named by the one at which they begin, so
//! that a listing alone tells which are needed, and in which order. Nothing here knows what is in a log entry
//! or in a backup, nor the server. `docs/design/storage-format.md` describes every byte.
//!
//! - **One history.** Each segment names the SHA-256 of the one before it, and is named by that and its own.
//!   So nothing is ever written over, and of two leaders that go on from the same end each has a chain of its
//!   own. Who reads follows the one that leads furthest.
//! - **All or nothing.** An object is there once all of it is, synced where that is up to us.
//! - **A base has its log.** What is pruned goes in an order that leaves no base without the segments behind
//!   it, whenever that ends.
//! - **Nothing is taken on trust.** Lengths are checked before memory is taken by them, and sums before
//!   anything is used. With a [`Key`], objects are sealed, each for its own name and cluster, and no
//!   others are read.
//! - **Every call ends.** A target that is away is told as an error after some ten seconds, and the caller
//!   tries again when it suits.

mod archive;
mod base;
mod catalog;
mod chain;
mod directory;
mod encryption;
mod error;
mod key;
mod lineage;
mod object_io;
mod position;
mod s3;
mod segment;
mod target;
mod test_restore;
#[cfg(test)]
mod tests;

pub use archive::{Archive, End, PackedSegment};
pub use base::{BaseReader, BaseWriter};
pub use catalog::{Pruned, Survey, Window};
pub use error::ArchiveError;
pub use key::{Key, KeyError};
pub use position::{Mark, Position, Stored};
pub use segment::{MOST_ENTRY_BYTES, Segment, SegmentHeader};
pub use target::Target;
pub use test_restore::{Check, CheckId};
