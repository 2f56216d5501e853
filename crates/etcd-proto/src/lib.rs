//! etcd's v3 API as Rust types.
//!
//! Contains the messages, clients and servers of etcd 3.7's services, generated from the definitions in
//! `proto/`; their JSON encoding, as used by etcd's gateway; the method table; and a gateway that turns JSON
//! requests into gRPC requests to any service. This crate knows nothing of what a request means or how it is
//! served.

pub mod framing;
pub mod gateway;
mod inflate;
mod json;
mod methods;
mod offload;
pub mod range_encoding;
#[cfg(test)]
mod tests;
mod transcoder;
mod txn_size;
pub mod unary;
pub mod watch_encoding;

/// The compiled definitions, for reflection: an encoded `google.protobuf.FileDescriptorSet`.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

pub use generated::{authpb, etcdserverpb, mvccpb, v3electionpb, v3lockpb};
pub use inflate::{inflated, take_gzip};
pub use methods::{METHODS, MalformedRequest, Method, method, method_at};
pub use offload::{LARGE_BYTES, Large, offload};
pub use transcoder::JsonEncodeError;
pub use txn_size::TxnSize;

#[expect(missing_docs, clippy::all, clippy::pedantic, clippy::allow_attributes, reason = "generated")]
mod generated {
    macro_rules! package {
        ($package:ident, $doc:literal) => {
            #[doc = $doc]
            pub mod $package {
                include!(concat!(env!("OUT_DIR"), "/", stringify!($package), ".rs"));
                include!(concat!(env!("OUT_DIR"), "/", stringify!($package), ".serde.rs"));
            }
        };
    }

    package!(etcdserverpb, "Keys, watches, leases, membership, maintenance, and users.");
    package!(mvccpb, "Key-value pairs and events.");
    package!(authpb, "Users, roles and permissions.");
    package!(v3lockpb, "Lease-based locks.");
    package!(v3electionpb, "Lease-based elections.");
}
