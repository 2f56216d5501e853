//! Client for a server under comparison, which is reset before each sequence and then driven step by step.

mod users;

use std::time::Duration;

use bytes::Bytes;
use kvorum_etcd_proto::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

use self::users::Logins;
use crate::response::Reply;
use crate::step::{Keys, Step};
use crate::users::{Call, Caller};
use crate::versions::{KVORUM, Version};

/// Timeout for one call. A timeout counts as that call's response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a server cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The connection failed, or the address is invalid.
    #[error("cannot connect to {endpoint}")]
    Connect {
        /// The endpoint.
        endpoint: String,
        /// The underlying error.
        #[source]
        source: tonic::transport::Error,
    },
    /// The server rejected a request that prepares a sequence.
    #[error("failed to prepare {endpoint}: {status}")]
    Prepare {
        /// The endpoint.
        endpoint: String,
        /// The error status.
        status: Status,
    },
}

impl ServerError {
    fn connect(endpoint: &str, source: tonic::transport::Error) -> Self {
        Self::Connect { endpoint: endpoint.to_owned(), source }
    }
}

/// Builds the gRPC endpoint for `HOST:PORT`.
fn address(endpoint: &str) -> Result<Endpoint, ServerError> {
    Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|source| ServerError::connect(endpoint, source))
}

async fn connect(endpoint: &str) -> Result<Channel, ServerError> {
    let address = address(endpoint)?.connect_timeout(Duration::from_secs(5)).timeout(REQUEST_TIMEOUT);
    address.connect().await.map_err(|source| ServerError::connect(endpoint, source))
}

/// Returns the major and minor version of an etcd, or [`KVORUM`].
async fn read_version(channel: Channel) -> Result<Version, tonic::Status> {
    let mut maintenance = MaintenanceClient::new(channel);
    if maintenance.alarm(pb::AlarmRequest::default()).await?.metadata().contains_key("x-kvorum-stamp") {
        return Ok(KVORUM);
    }

    let status = maintenance.status(pb::StatusRequest::default()).await?;
    let mut numbers = status.get_ref().version.split('.').map(|part| part.parse().unwrap_or(0));
    Ok((numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)))
}

/// One of the two servers that are compared.
pub struct Server {
    endpoint: String,
    version: (u32, u32),
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    auth: AuthClient<Channel>,
    /// The tokens issued during the current sequence.
    logins: Logins,
    /// The auth revision at the start of the sequence.
    base_auth_revision: u64,
    /// Whether users or roles may exist.
    has_users: bool,
}

impl Server {
    /// Connects, and reads the etcd version that the server reports.
    ///
    /// # Errors
    /// [`ServerError::Connect`] if the connection fails; [`ServerError::Prepare`] if the status request
    /// fails.
    pub async fn connect(endpoint: &str) -> Result<Self, ServerError> {
        let channel = connect(endpoint).await?;
        let version = read_version(channel.clone())
            .await
            .map_err(|status| ServerError::Prepare { endpoint: endpoint.to_owned(), status })?;
        Ok(Self {
            endpoint: endpoint.to_owned(),
            version,
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()),
            auth: AuthClient::new(channel),
            logins: Logins::default(),
            base_auth_revision: 0,
            has_users: true,
        })
    }

    /// Returns the major and minor etcd version that the server reports, or [`KVORUM`].
    pub fn version(&self) -> (u32, u32) {
        self.version
    }

    /// Removes every user, role, key and lease, compacts the history, and returns the resulting revision.
    ///
    /// On every server, that revision is then the oldest readable one.
    async fn reset(&mut self) -> Result<i64, Status> {
        self.logins = Logins::default();
        if self.has_users {
            self.base_auth_revision = self.reset_auth().await?;
            self.has_users = false;
        }
        let leases = self.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
        for lease in leases.leases {
            self.lease.lease_revoke(pb::LeaseRevokeRequest { id: lease.id }).await?;
        }
        let everything = Bytes::from_static(b"\0");
        let request =
            pb::DeleteRangeRequest { key: everything.clone(), range_end: everything, prev_kv: false };
        let deleted = self.kv.delete_range(request).await?.into_inner();
        let mut base = deleted.header.map_or(0, |header| header.revision);
        // Revisions slightly below the base must be real revisions, not zero or negative, which have special
        // meanings.
        while base < 8 {
            let key = Bytes::from_static(b"past");
            self.kv.put(pb::PutRequest { key: key.clone(), ..Default::default() }).await?;
            let gone = self.kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
            base = gone.into_inner().header.map_or(i64::MAX, |header| header.revision);
        }
        match self.kv.compact(pb::CompactionRequest { revision: base, physical: false }).await {
            Ok(_) => Ok(base),
            // Already compacted: nothing was written since the last reset.
            Err(status) if status.code() == Code::OutOfRange => Ok(base),
            Err(status) => Err(status),
        }
    }

    /// Resets the server, sends each call, and returns the normalized responses.
    ///
    /// # Errors
    /// [`ServerError::Prepare`] if the server cannot be reset.
    pub async fn run_calls(&mut self, calls: &[Call]) -> Result<Vec<Reply>, ServerError> {
        let base = self
            .reset()
            .await
            .map_err(|status| ServerError::Prepare { endpoint: self.endpoint.clone(), status })?;
        let mut responses = Vec::with_capacity(calls.len());
        for call in calls {
            responses.push(self.execute(call, base).await.normalised(base));
        }
        Ok(responses)
    }

    async fn execute(&mut self, Call { caller: by, step }: &Call, base: i64) -> Reply {
        let by = *by;
        match step {
            Step::Range(range) => {
                wrap(self.kv.range(self.logins.request_as(by, range.request(base))).await, Reply::Range)
            }
            Step::Put(put) => wrap(self.kv.put(self.logins.request_as(by, put.request())).await, Reply::Put),
            Step::Delete(delete) => {
                wrap(self.kv.delete_range(self.logins.request_as(by, delete.request())).await, Reply::Delete)
            }
            Step::Txn(txn) => {
                wrap(self.kv.txn(self.logins.request_as(by, txn.request(base))).await, Reply::Txn)
            }
            Step::Compact { revision, physical } => {
                let request = pb::CompactionRequest { revision: revision.resolve(base), physical: *physical };
                wrap(self.kv.compact(self.logins.request_as(by, request)).await, Reply::Compact)
            }
            Step::Grant { id, ttl } => {
                let request = pb::LeaseGrantRequest { id: *id, ttl: *ttl };
                wrap(self.lease.lease_grant(self.logins.request_as(by, request)).await, Reply::Grant)
            }
            Step::Revoke { id } => {
                let request = self.logins.request_as(by, pb::LeaseRevokeRequest { id: *id });
                wrap(self.lease.lease_revoke(request).await, Reply::Revoke)
            }
            Step::KeepAlive { id } => {
                self.keep_alive(by, *id).await.unwrap_or_else(|status| rejected(&status))
            }
            Step::TimeToLive { id, keys } => {
                let request = self.logins.request_as(by, pb::LeaseTimeToLiveRequest { id: *id, keys: *keys });
                wrap(self.lease.lease_time_to_live(request).await, Reply::TimeToLive)
            }
            Step::Leases => {
                let request = self.logins.request_as(by, pb::LeaseLeasesRequest {});
                wrap(self.lease.lease_leases(request).await, Reply::Leases)
            }
            Step::Watch(keys) => self.watch(by, keys).await.unwrap_or_else(|status| rejected(&status)),
            Step::Users(users) => self.execute_user_call(by, *users).await,
            Step::Roles(roles) => self.execute_role_call(by, roles).await,
        }
    }

    async fn keep_alive(&mut self, by: Caller, id: i64) -> Result<Reply, Status> {
        let requests = self.logins.request_as(by, tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
        let mut responses = self.lease.lease_keep_alive(requests).await?.into_inner();
        let response = responses.message().await?;
        drain(responses).await;
        Ok(Reply::KeepAlive(response.ok_or_else(stream_ended)?))
    }

    async fn watch(&mut self, by: Caller, keys: &Keys) -> Result<Reply, Status> {
        let create = pb::WatchCreateRequest {
            key: keys.key.clone(),
            range_end: keys.end.clone(),
            ..Default::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create);
        // A watch stream never ends by itself, so give it its own connection, which closes with it; see
        // `drain`.
        let channel =
            connect(&self.endpoint).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut watch = WatchClient::new(channel);
        let mut responses = watch.watch(self.logins.request_as(by, requests)).await?.into_inner();
        let response = responses.message().await?.ok_or_else(stream_ended)?;
        Ok(Reply::Watch {
            id: response.watch_id,
            cancelled: response.canceled.then_some(response.cancel_reason),
        })
    }
}

/// Reads a stream to its end. Dropping a stream early can kill the connection: the HTTP/2 client counts
/// frames for streams it has forgotten as server errors, and closes the connection after too many.
async fn drain<T>(mut responses: Streaming<T>) {
    let end = async { while let Ok(Some(_)) = responses.message().await {} };
    // If the server never ends the stream, other calls will expose that.
    let _ = tokio::time::timeout(REQUEST_TIMEOUT, end).await;
}

fn stream_ended() -> Status {
    Status::unknown("the stream ended without a response")
}

fn wrap<T>(result: Result<Response<T>, Status>, to_reply: impl FnOnce(T) -> Reply) -> Reply {
    match result {
        Ok(response) => to_reply(response.into_inner()),
        Err(status) => rejected(&status),
    }
}

fn rejected(status: &Status) -> Reply {
    Reply::Rejected { code: status.code(), message: status.message().to_owned() }
}
