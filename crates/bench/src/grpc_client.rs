//! Requester for etcd's gRPC API. Clients that share a connection send requests concurrently.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http::Uri;
use kvorum_etcd_proto::etcdserverpb as pb;
use rand::rngs::StdRng;
use tokio::sync::Mutex;
use tokio::time::{Instant, Sleep, sleep};

use crate::client::{OpOutcome, Requester};
use crate::exchange::{Failure, with_deadline};
use crate::grpc::{Connection, RpcError};
use crate::run::Shared;
use crate::workload::{Operation, Verdict, write_key};

/// A connection that several clients share. It is replaced when it fails.
#[derive(Debug)]
pub(crate) struct SharedConnection(Mutex<Current>);

#[derive(Debug)]
struct Current {
    endpoint: usize,
    /// Incremented on every replacement, so that a failed connection is replaced once, however many clients
    /// notice.
    generation: u64,
    connection: Option<Connection>,
}

impl SharedConnection {
    /// Creates connection `number` of a run, without connecting yet.
    pub(crate) fn new(number: usize) -> Self {
        Self(Mutex::new(Current { endpoint: number, generation: 0, connection: None }))
    }
}

/// One client on a shared connection.
pub(crate) struct GrpcRequester {
    shared: Arc<Shared>,
    shared_connection: Arc<SharedConnection>,
    generation: u64,
    endpoint: usize,
    /// The connection, with the URIs of `Put` and `Range`.
    connection: Option<(Connection, Uri, Uri)>,
    timer: Pin<Box<Sleep>>,
}

impl GrpcRequester {
    pub(crate) fn new(shared: Arc<Shared>, shared_connection: Arc<SharedConnection>) -> Self {
        let timer = Box::pin(sleep(shared.plan.args.timeout));
        Self { shared, shared_connection, generation: 0, endpoint: 0, connection: None, timer }
    }

    async fn connect(&mut self) -> Result<(), Failure> {
        let mut current = self.shared_connection.0.lock().await;
        self.generation = current.generation;
        self.endpoint = current.endpoint;
        let connection = if let Some(connection) = &current.connection {
            connection.clone()
        } else {
            let shared = &self.shared;
            let endpoint = shared.route.endpoint(current.endpoint);
            let opened = Connection::open(&shared.plan.connector, endpoint, shared.token.as_ref()).await?;
            current.connection.insert(opened).clone()
        };

        let put = connection.target::<pb::PutRequest>();
        let range = connection.target::<pb::RangeRequest>();
        self.connection = Some((connection, put, range));
        Ok(())
    }
}

impl Requester for GrpcRequester {
    async fn prepare(&mut self) {
        let _ = self.connect().await;
    }

    async fn execute(&mut self, operation: Operation, number: u64, rng: &mut StdRng) -> OpOutcome {
        if self.connection.is_none()
            && let Err(failure) = self.connect().await
        {
            return failure.into();
        }

        let Self { shared, connection, timer, .. } = self;
        let (connection, put, range) = connection.as_mut().expect("connected above");
        let values = &shared.values;
        let mut key = vec![0; shared.plan.args.key_size];
        write_key(&mut key, number);
        let key = Bytes::from(key);

        let deadline = Instant::now() + shared.plan.args.timeout;
        let response = if operation.is_write() {
            let request = pb::PutRequest { key, value: values.pick_shared(rng), ..Default::default() };
            let response = with_deadline(timer, deadline, connection.call_at(put.clone(), &request)).await;
            response.map(|response| response.map(|response| check_put(&response)))
        } else {
            let serializable = operation == Operation::GetLocal;
            let request = pb::RangeRequest { key, serializable, ..Default::default() };
            let response = with_deadline(timer, deadline, connection.call_at(range.clone(), &request)).await;
            response
                .map(|response| response.map(|response| check_range(&response, &request.key, values.size())))
        };

        match response.unwrap_or(Err(Failure::Timeout.into())) {
            Ok(Verdict::Done) => OpOutcome::Succeeded { absent: false },
            Ok(Verdict::Absent) => OpOutcome::Succeeded { absent: true },
            Ok(Verdict::Wrong | Verdict::Rejected) => {
                OpOutcome::Wrong { detail: "the response does not match the request".to_owned() }
            }
            Err(RpcError::Rejected { code, message }) => OpOutcome::Rejected {
                kind: format!("gRPC {code:?}"),
                detail: format!("{code:?}: {message}"),
                retry_after: None,
            },
            Err(RpcError::Failed(failure)) => failure.into(),
        }
    }

    fn on_idle(&mut self) {}

    async fn on_rejection(&mut self) {}

    async fn on_failure(&mut self) {
        self.connection = None;
        let mut current = self.shared_connection.0.lock().await;
        if current.generation == self.generation {
            current.endpoint = self.shared.route.after_failure(current.endpoint).await;
            current.generation = current.generation.wrapping_add(1);
            current.connection = None;
        }
    }

    fn server(&self) -> &str {
        self.shared.route.endpoint(self.endpoint)
    }
}

fn check_put(response: &pb::PutResponse) -> Verdict {
    match &response.header {
        Some(header) if header.revision > 0 => Verdict::Done,
        _ => Verdict::Wrong,
    }
}

fn check_range(response: &pb::RangeResponse, key: &[u8], value_size: usize) -> Verdict {
    match response.kvs.as_slice() {
        [] if response.count == 0 && response.header.is_some() => Verdict::Absent,
        [found] if found.key == key && found.value.len() == value_size => Verdict::Done,
        _ => Verdict::Wrong,
    }
}
