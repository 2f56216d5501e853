//! Kvorum's parsers without what they need not: storage, sockets and Raft itself.
//!
//! The modules below are the server's own files, compiled once more under the paths by
//! which they name each other. A build of the server with the fuzzer's instrumentation
//! would compile RocksDB with it, which takes far longer and finds nothing here. The
//! stand-ins for the rest of the server are below them, and as small as they can be.

#![expect(dead_code, reason = "the server uses more of these files than the targets do")]

/// The server's type configuration for Openraft.
#[path = "../../../src"]
mod server {
    pub mod raft_types;
}

/// The client that presents credentials.
#[path = "../../../src/admission"]
pub mod admission {
    pub mod client_info;
}

/// How log ids, votes, memberships and entries are written.
#[path = "../../../src/store"]
pub mod store {
    pub mod log {
        pub mod codec;
    }
}

/// The messages between peers.
#[path = "../../../src/openraft_network"]
pub mod openraft_network {
    use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};

    pub mod forward;
    mod validate;
    pub mod wire;

    use crate::{LogId, SnapshotMeta, TypeConfig, Vote};

    /// Looks at an append as a node does before Raft sees it.
    pub fn check_append(request: &AppendEntriesRequest<TypeConfig>) -> bool {
        validate::check_append(request).is_ok()
    }

    /// Looks at a vote request as a node does before Raft sees it.
    pub fn check_vote(request: &VoteRequest<TypeConfig>) -> bool {
        validate::check_vote(request).is_ok()
    }

    /// Looks at a request to take over as a node does before Raft sees it.
    pub fn check_transfer(request: &TransferLeaderRequest<TypeConfig>) -> bool {
        validate::check_transfer(request).is_ok()
    }

    /// Looks at a snapshot's announcement as a node does before it takes it.
    pub fn check_snapshot(vote: &Vote, meta: &SnapshotMeta, committed: Option<LogId>) -> bool {
        validate::check_snapshot(vote, meta, committed).is_ok()
    }
}

/// The rules for requests.
#[path = "../../../src/service"]
pub mod service {
    mod validate;
    mod auth {
        pub(super) mod credentials;
    }

    use auth::credentials;
    pub use credentials::Credentials;

    use bytes::Bytes;

    use crate::command::Txn;
    use crate::config::Limits;
    use crate::error::Error;

    /// Checks a transaction as every front's are.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn check_txn(txn: &Txn, limits: &Limits) -> Result<(), Error> {
        validate::check_txn(txn, limits)
    }

    /// The form in which nodes know a token, and the log index from which on it is known.
    pub fn read_token(token: &str) -> (Bytes, u64) {
        let (letters, index) = credentials::parted(token);
        (credentials::fingerprint(letters), index)
    }
}

/// The first look at the bytes of etcd's clients; their messages to requests of ours, and outcomes back.
#[path = "../../../src/etcd_api"]
pub mod etcd_api {
    mod grpc {
        pub(super) mod h2_authority_fix;
    }

    use std::task::{Context, Waker};

    use tokio::io::ReadBuf;

    /// The bytes that the library gets, `room` at a time, from a connection that brings `sent` in parts of
    /// `size`.
    pub fn read_connection(sent: &[u8], size: usize, room: usize) -> Vec<u8> {
        let (mut lenient, mut read, mut room) =
            (grpc::h2_authority_fix::Lenient::default(), Vec::new(), vec![0; room]);
        let (mut stream, context) = (Parts(sent, size), &mut Context::from_waker(Waker::noop()));
        loop {
            let mut buffer = ReadBuf::new(&mut room);
            assert!(
                lenient.poll_read(&mut stream, context, &mut buffer, &mut 1).is_ready(),
                "it never stalls"
            );
            if buffer.filled().is_empty() {
                return read;
            }
            read.extend_from_slice(buffer.filled());
        }
    }

    /// Bytes that arrive in parts of a size.
    struct Parts<'a>(&'a [u8], usize);

    impl tokio::io::AsyncRead for Parts<'_> {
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

        use crate::command::{Txn, TxnOutcome};

        /// Reads a transaction of at most `max_operations`.
        ///
        /// # Errors
        /// The answer of etcd's checks to such a request.
        pub fn txn(request: pb::TxnRequest, max_operations: usize) -> Result<Txn, Status> {
            convert::txn(request, max_operations)
        }

        /// True if a transaction may be answered from the state of the node that is
        /// asked.
        pub fn may_be_behind(request: &pb::TxnRequest) -> bool {
            convert::may_be_behind(request)
        }

        /// Writes the answer to a transaction.
        pub fn txn_response(done: TxnOutcome) -> pb::TxnResponse {
            convert::txn_response(pb::ResponseHeader::default(), done)
        }
    }
}

/// The names in certificates.
#[path = "../../../crates/tls/src"]
pub mod tls {
    mod verify;

    use std::sync::Arc;

    use rustls::pki_types::CertificateDer;

    /// The names by which the owner of a certificate is known.
    pub fn owner(certificate: &[u8]) -> Arc<[String]> {
        verify::owner(&CertificateDer::from(certificate))
    }
}

/// Stands in for the configuration: what the rules for requests look at.
pub mod config {
    /// The largest request that may be allowed.
    pub const MOST_REQUEST_BYTES: usize = 62 << 20;

    /// Bounds on what one request may take.
    pub struct Limits {
        /// Longest key, in bytes.
        pub max_key_bytes: usize,
        /// Longest value, in bytes.
        pub max_value_bytes: usize,
        /// Most operations in one transaction.
        pub max_txn_ops: usize,
    }
}

/// Stands in for how tasks are started: what Openraft is told to run on.
pub(crate) mod tasks {
    pub(crate) use openraft::TokioRuntime as Runtime;
}

pub use kvorum_core::{NodeId, auth, codec, command, error, grpc_status, keyspace, limit, memory_budget};
pub use server::raft_types::{
    Entry, LogId, Member, Membership, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
