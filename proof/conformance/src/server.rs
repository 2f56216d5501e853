//! A server at an endpoint: it is swept before a sequence and then asked step by step.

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
use crate::users::{Call, Who};

/// How long a single call may take before it counts as an answer of its own.
const PATIENCE: Duration = Duration::from_secs(20);

/// Why a server cannot be asked.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Nothing listens, or the address is none.
    #[error("cannot connect to {endpoint}")]
    Connect {
        /// The endpoint.
        endpoint: String,
        /// Why not.
        #[source]
        source: tonic::transport::Error,
    },
    /// The server refused a call that prepares a sequence.
    #[error("{endpoint} refuses to be prepared: {status}")]
    Prepare {
        /// The endpoint.
        endpoint: String,
        /// Its answer.
        status: Status,
    },
}

impl ServerError {
    fn connect(endpoint: &str, source: tonic::transport::Error) -> Self {
        Self::Connect { endpoint: endpoint.to_owned(), source }
    }
}

/// The address `HOST:PORT`, to be connected to.
fn address(endpoint: &str) -> Result<Endpoint, ServerError> {
    Endpoint::from_shared(format!("http://{endpoint}"))
        .map_err(|source| ServerError::connect(endpoint, source))
}

async fn connect(endpoint: &str) -> Result<Channel, ServerError> {
    let address = address(endpoint)?.connect_timeout(Duration::from_secs(5)).timeout(PATIENCE);
    address.connect().await.map_err(|source| ServerError::connect(endpoint, source))
}

/// One of the two servers that are compared.
pub struct Server {
    endpoint: String,
    version: (u32, u32),
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    auth: AuthClient<Channel>,
    /// The tokens that the sequence was given.
    logins: Logins,
    /// The revision of users and roles at which the sequence began.
    users_since: u64,
    /// True if there may be users and roles.
    has_users: bool,
}

impl Server {
    /// Connects and learns the version of etcd that the server claims to be.
    ///
    /// # Errors
    /// When nothing listens, or the version is not told.
    pub async fn connect(endpoint: &str) -> Result<Self, ServerError> {
        let channel = connect(endpoint).await?;
        let status = MaintenanceClient::new(channel.clone())
            .status(pb::StatusRequest::default())
            .await
            .map_err(|status| ServerError::Prepare { endpoint: endpoint.to_owned(), status })?;
        let mut numbers = status.get_ref().version.split('.').map(|part| part.parse().unwrap_or(0));
        let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
        Ok(Self {
            endpoint: endpoint.to_owned(),
            version,
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            auth: AuthClient::new(channel),
            logins: Logins::default(),
            users_since: 0,
            has_users: true,
        })
    }

    /// The version of etcd that the server claims to be: major and minor.
    pub fn version(&self) -> (u32, u32) {
        self.version
    }

    /// Removes every user, role, key and lease, forgets the past, and tells the revision then.
    ///
    /// Afterwards that revision is the oldest that can be read, on every server.
    async fn sweep(&mut self) -> Result<i64, Status> {
        self.logins = Logins::default();
        if self.has_users {
            self.users_since = self.sweep_users().await?;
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
        // Revisions a little before it must be revisions, and none that mean something else.
        while base < 8 {
            let key = Bytes::from_static(b"past");
            self.kv.put(pb::PutRequest { key: key.clone(), ..Default::default() }).await?;
            let gone = self.kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
            base = gone.into_inner().header.map_or(i64::MAX, |header| header.revision);
        }
        match self.kv.compact(pb::CompactionRequest { revision: base, physical: false }).await {
            Ok(_) => Ok(base),
            // Nothing has happened since the last time.
            Err(status) if status.code() == Code::OutOfRange => Ok(base),
            Err(status) => Err(status),
        }
    }

    /// Sweeps the server, and answers each call.
    ///
    /// # Errors
    /// When the server cannot be swept.
    pub async fn answers(&mut self, calls: &[Call]) -> Result<Vec<Reply>, ServerError> {
        let base = self
            .sweep()
            .await
            .map_err(|status| ServerError::Prepare { endpoint: self.endpoint.clone(), status })?;
        let mut answers = Vec::with_capacity(calls.len());
        for call in calls {
            answers.push(self.answer(call, base).await.normalised(base));
        }
        Ok(answers)
    }

    async fn answer(&mut self, Call { by, step }: &Call, base: i64) -> Reply {
        let by = *by;
        match step {
            Step::Range(range) => {
                wrap(self.kv.range(self.logins.sent(by, range.request(base))).await, Reply::Range)
            }
            Step::Put(put) => wrap(self.kv.put(self.logins.sent(by, put.request())).await, Reply::Put),
            Step::Delete(delete) => {
                wrap(self.kv.delete_range(self.logins.sent(by, delete.request())).await, Reply::Delete)
            }
            Step::Txn(txn) => wrap(self.kv.txn(self.logins.sent(by, txn.request(base))).await, Reply::Txn),
            Step::Compact { revision, physical } => {
                let request = pb::CompactionRequest { revision: revision.on(base), physical: *physical };
                wrap(self.kv.compact(self.logins.sent(by, request)).await, Reply::Compact)
            }
            Step::Grant { id, ttl } => {
                let request = pb::LeaseGrantRequest { id: *id, ttl: *ttl };
                wrap(self.lease.lease_grant(self.logins.sent(by, request)).await, Reply::Grant)
            }
            Step::Revoke { id } => {
                let request = self.logins.sent(by, pb::LeaseRevokeRequest { id: *id });
                wrap(self.lease.lease_revoke(request).await, Reply::Revoke)
            }
            Step::KeepAlive { id } => {
                self.keep_alive(by, *id).await.unwrap_or_else(|status| refused(&status))
            }
            Step::TimeToLive { id, keys } => {
                let request = self.logins.sent(by, pb::LeaseTimeToLiveRequest { id: *id, keys: *keys });
                wrap(self.lease.lease_time_to_live(request).await, Reply::TimeToLive)
            }
            Step::Leases => {
                let request = self.logins.sent(by, pb::LeaseLeasesRequest {});
                wrap(self.lease.lease_leases(request).await, Reply::Leases)
            }
            Step::Watch(keys) => self.watch(by, keys).await.unwrap_or_else(|status| refused(&status)),
            Step::Users(users) => self.answer_users(by, *users).await,
            Step::Roles(roles) => self.answer_roles(by, roles).await,
        }
    }

    async fn keep_alive(&mut self, by: Who, id: i64) -> Result<Reply, Status> {
        let requests = self.logins.sent(by, tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
        let mut answers = self.lease.lease_keep_alive(requests).await?.into_inner();
        let answer = answers.message().await?;
        finish(answers).await;
        Ok(Reply::KeepAlive(answer.ok_or_else(ended)?))
    }

    async fn watch(&mut self, by: Who, keys: &Keys) -> Result<Reply, Status> {
        let create = pb::WatchCreateRequest {
            key: keys.key.clone(),
            range_end: keys.end.clone(),
            ..Default::default()
        };
        let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(create);
        // The answers have no end of their own, and a connection of theirs ends with them: see `finish`.
        let channel =
            connect(&self.endpoint).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut watch = WatchClient::new(channel);
        let mut answers = watch.watch(self.logins.sent(by, requests)).await?.into_inner();
        let answer = answers.message().await?.ok_or_else(ended)?;
        Ok(Reply::Watch { id: answer.watch_id, cancelled: answer.canceled.then_some(answer.cancel_reason) })
    }
}

/// Reads a stream to its end. Streams that are let go before can cost the connection: answers that come
/// when HTTP/2's client has forgotten them count as faults of the server, which end it when there are
/// many.
async fn finish<T>(mut answers: Streaming<T>) {
    let end = async { while let Ok(Some(_)) = answers.message().await {} };
    // A server that doesn't end it is found out by other calls.
    let _ = tokio::time::timeout(PATIENCE, end).await;
}

fn ended() -> Status {
    Status::unknown("the stream ended without an answer")
}

fn wrap<T>(result: Result<Response<T>, Status>, answer: impl FnOnce(T) -> Reply) -> Reply {
    match result {
        Ok(response) => answer(response.into_inner()),
        Err(status) => refused(&status),
    }
}

fn refused(status: &Status) -> Reply {
    Reply::Refused { code: status.code(), message: status.message().to_owned() }
}
