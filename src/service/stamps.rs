//! Issues and parses stamps. A *stamp* is a token that a client obtains before a write's first attempt and
//! sends with every attempt. It lets the cluster reject a retry that arrives after the write's idempotency
//! key was evicted, and would otherwise execute a second time (I8).
//!
//! It consists of the cluster id and a log index that a node has applied, as `ID-INDEX`; clients treat it as
//! opaque. Any node issues one from its local state, because an older index is only rejected sooner. The node
//! that receives the write checks the cluster id, and `store/apply/idempotency.rs` checks the index.

use std::sync::atomic::Ordering;

use kvorum_core::error::Error;

use super::Service;
use super::probes::no_leader;
use crate::store::data_dir::ClusterId;

/// The header, and the gRPC metadata key, that carries an idempotency key.
pub const KEY_HEADER: &str = "idempotency-key";
/// Name of the HTTP header and gRPC metadata key for stamps. A request carries the stamp that its idempotency
/// key was first sent with, and the response carries a fresh one for the next write.
pub const STAMP_HEADER: &str = "x-kvorum-stamp";

impl Service {
    /// Returns a stamp, unless this node has no cluster or has not applied any of its log yet.
    pub fn stamp(&self) -> Option<String> {
        let cluster = self.node.data.cluster_state()?.cluster_id;
        let index = self.stamp_index();
        (index > 0).then(|| format!("{cluster}-{index}"))
    }

    /// Returns the log index of a stamp issued now.
    pub fn stamp_index(&self) -> u64 {
        self.node.state_machine.applied_index().load(Ordering::Acquire)
    }

    /// Returns the log index in a client's stamp.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it is malformed, [`Error::StaleStamp`] if another cluster issued it, and
    /// [`Error::Unavailable`] if this node has no cluster to compare it with.
    pub(super) fn parse_stamp(&self, stamp: &[u8]) -> Result<u64, Error> {
        let parse = || {
            let (cluster, index) = std::str::from_utf8(stamp).ok()?.split_once('-')?;
            Some((cluster.parse::<ClusterId>().ok()?, index.parse().ok()?))
        };
        let (cluster, index) = parse().ok_or_else(|| {
            Error::Invalid(
                "X-Kvorum-Stamp is malformed; send a value from GET /v1/stamp unchanged".to_owned(),
            )
        })?;

        match self.node.data.cluster_state() {
            Some(own) if own.cluster_id == cluster => Ok(index),
            Some(_) => Err(Error::StaleStamp),
            // The write must not wait for a cluster, which could turn out to differ from the stamp's.
            // The client is not authenticated yet, and the reason names peers.
            None => Err(match self.consensus.bootstrap_blocker() {
                Some(_) if self.auth_enabled() => self.cannot_authenticate(true),
                Some(reason) => Error::unavailable(reason).without_cluster(true),
                None => no_leader(),
            }),
        }
    }
}
