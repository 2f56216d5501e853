//! Batches of lease lookups and renewals.
//!
//! Unlike the other requests of a migration, each gets one short attempt: a node that hangs must be left before a
//! lease of two seconds expires.

use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::lease_client::LeaseClient;
use tokio::time::sleep;
use tonic::Status;

use crate::migrate::endpoint::{AuthChannel, Side, is_login_rejected, is_token_rejected};

/// Maximum number of lookups in a batch.
pub(super) const MAX_LOOKUPS: usize = 256;
/// Maximum number of renewals in a batch.
pub(super) const MAX_RENEWALS: usize = 1_024;
const MAX_CONCURRENT_LOOKUPS: usize = 32;
/// A batch starts no lookup after this time. Otherwise that of a slow cluster would time out, which counts as silence.
const LOOKUP_WINDOW: Duration = Duration::from_millis(100);
/// A batch is spread over several streams, because etcd serves each one sequentially.
const RENEWALS_PER_STREAM: usize = 64;
/// The timeout of a batch is a second, and grows by another after this many consecutive failures.
const FAILURES_PER_TIMEOUT_STEP: u64 = 3;
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff after a rejected password, whose check is expensive for the cluster.
const LOGIN_BACKOFF: Duration = Duration::from_secs(2);
/// An ID that no lease has. Looking it up shows whether a cluster has a leader, and accepts the credentials.
const NO_LEASE: i64 = 0;

/// The ID of each lease in a batch, with a TTL in seconds.
pub(super) type Ttls = Vec<(i64, i64)>;

/// A client for the leases of one cluster.
pub(super) struct LeaseRequests {
    side: Side,
    /// The same cluster with the credentials that work after the cutover, if that may end the current login.
    later_side: Option<Side>,
    /// The number of consecutive failures.
    failures: u64,
    /// Whether the last attempt failed because of the credentials.
    is_rejected: bool,
    /// The ID of the cluster that responded first.
    cluster_id: Option<u64>,
}

impl LeaseRequests {
    pub(super) fn new(side: Side, later_side: Option<Side>) -> Self {
        Self { side, later_side, failures: 0, is_rejected: false, cluster_id: None }
    }

    pub(super) fn is_rejected(&self) -> bool {
        self.is_rejected
    }

    /// Returns the remaining TTL of as many of the leases as there is time for. Contacts the cluster even if there is none.
    ///
    /// # Errors
    /// A message that names the node and the cause. The next call goes to another node.
    pub(super) async fn look_up(&mut self, ids: &[i64]) -> Result<Ttls, String> {
        let ids = if ids.is_empty() { vec![NO_LEASE] } else { ids.to_vec() };
        let responses = self.side.attempt(self.timeout(), |channel| time_to_live(channel, ids)).await;
        let ttls = responses.and_then(|responses| self.of_same_cluster(&responses));
        self.conclude(ttls).await
    }

    /// Renews each lease, and returns its TTL, which is zero if it does not exist.
    ///
    /// # Errors
    /// Same as [`Self::look_up`].
    pub(super) async fn renew(&mut self, ids: &[i64]) -> Result<Ttls, String> {
        let send = |channel: AuthChannel| {
            let chunks = ids.chunks(RENEWALS_PER_STREAM);
            try_join_all(chunks.map(|chunk| keep_alive(channel.clone(), chunk.to_vec())))
        };
        let renewed = self.side.attempt(self.timeout(), send).await;
        self.conclude(renewed.map(|chunks| chunks.concat())).await
    }

    /// Returns the timeout of a batch. It grows, so that a cluster that is merely slow gets through.
    fn timeout(&self) -> Duration {
        Duration::from_secs(1 + self.failures / FAILURES_PER_TIMEOUT_STEP).min(MAX_TIMEOUT)
    }

    /// Returns the TTLs in `responses`, unless the address now leads to another cluster. If a load balancer passed the
    /// old cluster's lookups to the new one, each renewal would justify the next.
    fn of_same_cluster(&mut self, responses: &[pb::LeaseTimeToLiveResponse]) -> Result<Ttls, Status> {
        for header in responses.iter().filter_map(|response| response.header) {
            if *self.cluster_id.get_or_insert(header.cluster_id) != header.cluster_id {
                return Err(Status::failed_precondition("another cluster responds at this address"));
            }
        }
        Ok(responses.iter().map(|response| (response.id, response.ttl)).collect())
    }

    /// Prepares the next attempt, given the result of this one.
    async fn conclude(&mut self, result: Result<Ttls, Status>) -> Result<Ttls, String> {
        let status = match result {
            Ok(ttls) => {
                (self.failures, self.is_rejected) = (0, false);
                return Ok(ttls);
            }
            Err(status) => status,
        };

        self.failures += 1;
        let message = self.side.describe(&status);
        let can_log_in_again = self.side.discard_expired_token(&status);
        self.is_rejected = is_login_rejected(&status) || (is_token_rejected(&status) && !can_log_in_again);
        if self.is_rejected
            && let Some(later_side) = self.later_side.take()
        {
            self.side = later_side;
            return Err(message);
        }

        if is_login_rejected(&status) {
            sleep(LOGIN_BACKOFF).await;
        }
        self.side.fail_over(self.side.failovers()).await;
        Err(message)
    }
}

async fn time_to_live(
    channel: AuthChannel,
    ids: Vec<i64>,
) -> Result<Vec<pb::LeaseTimeToLiveResponse>, Status> {
    let lookups = stream::iter(ids).take_until(sleep(LOOKUP_WINDOW)).map(|id| {
        let mut client = LeaseClient::new(channel.clone());
        async move {
            let response = client.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: false }).await?;
            Ok::<_, Status>(response.into_inner())
        }
    });
    lookups.buffer_unordered(MAX_CONCURRENT_LOOKUPS).try_collect().await
}

async fn keep_alive(channel: AuthChannel, ids: Vec<i64>) -> Result<Ttls, Status> {
    let requests: Vec<_> = ids.iter().map(|&id| pb::LeaseKeepAliveRequest { id }).collect();
    let mut client = LeaseClient::new(channel);
    let mut responses = client.lease_keep_alive(stream::iter(requests)).await?.into_inner();

    let mut ttls = Ttls::new();
    while let Some(response) = responses.message().await? {
        ttls.push((response.id, response.ttl));
    }
    if ttls.len() < ids.len() {
        return Err(Status::unavailable("the stream ended before all leases were renewed"));
    }
    Ok(ttls)
}
