//! Takeover: the members of a stopped or freshly restored etcd cluster bootstrap a cluster from its data.
//!
//! - `admission.rs` checks the options, the membership and the WAL, and runs all checks for `etcd check-takeover`, which
//!   also compares the running members (`etcd_hashes.rs`). It checks a restored database too (`restored.rs`).
//! - `prepare.rs` precedes each start of the node. It checks the database, and on one member imports it (`import.rs`).
//! - `rounds.rs` repeats the proof of `proof.rs` on the running node, until the new cluster has committed an entry. The
//!   source must pass the comparison (`comparison.rs`) of the members' hashes (`key_hashes.rs`).
//!
//! The files on disk are described in `store/data_dir/etcd_files.rs`.

mod admission;
mod comparison;
mod etcd_hashes;
pub(crate) mod import;
mod key_hashes;
mod prepare;
mod proof;
mod restored;
pub(crate) mod rounds;

use kvorum_config::Config;
use kvorum_core::error::StorageError;

pub use self::admission::{Findings, admit, check};
pub use self::prepare::{database_path, prepare};
use crate::openraft_network::PeerHttpClient;
use crate::store::data_dir::DataDirError;

/// What a takeover needs of the node that is starting, which owns the ports and the certificates.
pub trait Host {
    /// Runs `work` while the node's ports report it as live, and busy with `activity`.
    fn with_liveness<T>(&self, config: &Config, activity: &'static str, work: impl FnOnce() -> T) -> T;

    /// Returns what is wrong with the certificates in `config`.
    fn certificate_refusals(&self, config: &Config) -> Vec<String>;

    /// Returns a client for the peer URLs of a running etcd.
    ///
    /// # Errors
    /// Why the peer certificate cannot be used.
    fn etcd_peer_client(&self, config: &Config) -> Result<PeerHttpClient, String>;
}

/// Why a takeover cannot begin or continue.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The data of etcd cannot be taken over, for these reasons.
    #[error("cannot take over etcd's data: {}. etcd's files are unchanged", .0.join(". Also, "))]
    Refused(Vec<String>),
    /// The node's data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

impl From<StorageError> for TakeoverError {
    fn from(error: StorageError) -> Self {
        Self::DataDir(error.into())
    }
}
