//! Kvorum's parsers, built without storage, sockets or a running Raft.
//!
//! The modules below are the server's own source files, compiled again under the paths by which they refer to
//! each other. Building the whole server with fuzzer instrumentation would also compile RocksDB with it,
//! which takes far longer and finds nothing here. Minimal stubs for the rest of the server follow them.

#![expect(dead_code, reason = "the server uses more of these files than the targets do")]

// The server's files find the stub of their configuration under the name of the real crate.
extern crate self as kvorum_config;

/// The server's type configuration for Openraft.
#[path = "../../../src"]
mod server {
    pub mod raft_types;
}

/// The client that presents credentials, and the times in a forwarded response.
#[path = "../../../src/admission"]
pub mod admission {
    pub mod client_info;

    /// A stand-in, because the real module's timer needs a runtime.
    pub mod stages {
        use std::time::Duration;

        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct CommitTimes {
            pub fsync: Duration,
            pub replication: Duration,
            pub flow_control: Duration,
            pub apply: Duration,
        }
    }
}

/// The encoding of log ids, votes, memberships and entries.
#[path = "../../../src/store"]
pub mod store {
    pub mod log {
        pub mod codec;
    }

    /// A stand-in, because the real module manages the files of snapshots.
    pub mod partial_snapshot {
        use serde::{Deserialize, Serialize};

        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub struct ReusableFile {
            pub name: String,
            pub size: u64,
            pub checksum: u32,
        }

        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        pub struct ReusableFiles {
            pub origin: String,
            pub files: Vec<ReusableFile>,
        }
    }

    /// A stand-in, because the real module measures a disk.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct SpaceReport {
        pub applied: u64,
        pub limit: u64,
        pub background_limit: u64,
        pub free: u64,
        pub reserve: u64,
    }
}

/// The messages between peers.
#[path = "../../../src/openraft_network"]
pub mod openraft_network {
    use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};

    pub mod forward;
    mod validate;
    pub mod wire;

    use crate::{LogId, SnapshotMeta, TypeConfig, Vote};

    /// Validates an append request as a node does before passing it to Raft.
    pub fn check_append(request: &AppendEntriesRequest<TypeConfig>) -> bool {
        validate::check_append(request).is_ok()
    }

    /// Limits an append's commit index as a node does before validating it.
    pub fn limit_commit(request: AppendEntriesRequest<TypeConfig>) -> AppendEntriesRequest<TypeConfig> {
        validate::limit_commit(request)
    }

    /// Validates the response to an append with these previous and last log ids.
    pub fn check_append_response(
        response: &wire::StreamResponse,
        sent: (Option<LogId>, Option<LogId>),
    ) -> bool {
        validate::check_append_response(response, sent).is_ok()
    }

    /// Validates a voter's response.
    pub fn check_vote_response(response: &VoteResponse<TypeConfig>) -> bool {
        validate::check_vote_response(response).is_ok()
    }

    /// Validates the vote in the response to a snapshot.
    pub fn check_term(vote: &Vote) -> bool {
        validate::check_term(vote).is_ok()
    }

    /// Validates a vote request as a node does before passing it to Raft.
    pub fn check_vote(request: &VoteRequest<TypeConfig>) -> bool {
        validate::check_vote(request).is_ok()
    }

    /// Validates a leadership transfer request as a node does before passing it to Raft.
    pub fn check_transfer(request: &TransferLeaderRequest<TypeConfig>) -> bool {
        validate::check_transfer(request).is_ok()
    }

    /// Validates a snapshot's metadata as a node does before accepting the snapshot.
    pub fn check_snapshot(vote: &Vote, meta: &SnapshotMeta, committed: Option<LogId>) -> bool {
        validate::check_snapshot(vote, meta, committed).is_ok()
    }
}

/// Request validation and credentials.
#[path = "../../../src/service"]
pub mod service {
    mod validate;
    mod auth {
        pub(super) mod credentials;
    }

    use auth::credentials;
    pub use credentials::Credentials;

    use bytes::Bytes;

    use crate::config::Limits;
    use kvorum_core::command::Txn;
    use kvorum_core::error::Error;

    /// Validates a transaction as every API frontend does.
    ///
    /// # Errors
    /// The [`Error`] for the first rule that is violated.
    pub fn check_txn(txn: &Txn, limits: &Limits) -> Result<(), Error> {
        validate::check_txn(txn, limits)
    }

    /// Returns the fingerprint under which nodes store a token, and the log index from which it is valid.
    pub fn read_token(token: &str) -> (Bytes, u64) {
        let (letters, index) = credentials::split_token(token);
        (credentials::fingerprint(letters), index)
    }
}

/// Preprocessing of bytes from etcd clients, and conversion between etcd's messages and Kvorum's.
#[path = "../../../src/etcd_api"]
pub mod etcd_api {
    mod grpc {
        pub(super) mod h2_authority_fix;
    }

    use std::task::{Context, Waker};

    use tokio::io::ReadBuf;

    /// Returns the bytes that the HTTP/2 library reads, `buffer_size` at a time, from a connection that
    /// delivers `sent` in chunks of `size`.
    pub fn read_connection(sent: &[u8], size: usize, buffer_size: usize) -> Vec<u8> {
        let (mut rewriter, mut read, mut scratch) =
            (grpc::h2_authority_fix::AuthorityRewriter::default(), Vec::new(), vec![0; buffer_size]);
        let (mut stream, context) = (ChunkedReader(sent, size), &mut Context::from_waker(Waker::noop()));
        loop {
            let mut buffer = ReadBuf::new(&mut scratch);
            assert!(
                rewriter.poll_read(&mut stream, context, &mut buffer, &mut 1).is_ready(),
                "the read never stalls"
            );
            if buffer.filled().is_empty() {
                return read;
            }
            read.extend_from_slice(buffer.filled());
        }
    }

    /// A reader that delivers bytes in chunks of a fixed size.
    struct ChunkedReader<'a>(&'a [u8], usize);

    impl tokio::io::AsyncRead for ChunkedReader<'_> {
        fn poll_read(
            mut self: std::pin::Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> std::task::Poll<std::io::Result<()>> {
            let (part, rest) = self.0.split_at(self.1.min(self.0.len()).min(buffer.remaining()));
            buffer.put_slice(part);
            self.0 = rest;
            Ok(()).into()
        }
    }

    pub mod services {
        mod convert;

        use kvorum_etcd_proto::etcdserverpb as pb;
        use tonic::Status;

        use kvorum_core::command::{Txn, TxnOutcome};

        /// Converts a transaction of at most `max_operations` operations.
        ///
        /// # Errors
        /// The `Status` with which etcd's validation rejects the request.
        pub fn txn(request: pb::TxnRequest, max_operations: usize) -> Result<Txn, Status> {
            convert::txn(request, max_operations)
        }

        /// Returns whether a transaction may be served from the node's local state.
        pub fn is_serializable(request: &pb::TxnRequest) -> bool {
            convert::is_serializable(request)
        }

        /// Converts a transaction's outcome to etcd's response.
        pub fn txn_response(done: TxnOutcome) -> pb::TxnResponse {
            convert::txn_response(pb::ResponseHeader::default(), done)
        }
    }
}

/// Extraction of names from certificates.
#[path = "../../../crates/tls/src"]
pub mod tls {
    mod verify;

    use std::sync::Arc;

    use rustls::pki_types::CertificateDer;

    /// Returns the identities in a certificate.
    pub fn subject_names(certificate: &[u8]) -> Arc<[String]> {
        verify::subject_names(&CertificateDer::from(certificate))
    }
}

/// Stub of the configuration that request validation uses.
pub mod config {
    /// Upper bound on the configurable request size.
    pub const REQUEST_BYTES_CEILING: usize = 62 << 20;
    /// Upper bound on the configurable key size.
    pub const KEY_BYTES_CEILING: usize = 64 << 10;

    /// Size limits for one request.
    pub struct Limits {
        /// Maximum key size in bytes.
        pub max_key_bytes: usize,
        /// Maximum value size in bytes.
        pub max_value_bytes: usize,
        /// Maximum number of operations in one transaction.
        pub max_txn_ops: usize,
    }
}

/// Stub of the rules for peer certificates, which name extraction does not use.
#[derive(Debug, Clone, Copy)]
pub struct PeerNameRules {
    has_client_certs: bool,
    skips_address_check: bool,
}

/// Stub of task spawning: the runtime that Openraft uses.
pub(crate) mod tasks {
    pub(crate) use openraft::TokioRuntime as Runtime;
}

pub use config::{KEY_BYTES_CEILING, Limits, REQUEST_BYTES_CEILING};
pub use server::raft_types::{
    self, Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
