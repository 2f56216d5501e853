//! Encodes workload requests for etcd's gRPC API and decodes the responses, over one channel per node.
//!
//! A channel reconnects automatically but never retries a request. An operation with a dedicated RPC is sent
//! either as that RPC or as a transaction, so both paths are tested.

use std::time::Duration;

use bytes::Bytes;
use kvorum_etcd_proto::{etcdserverpb as pb, mvccpb};
use kvorum_harness::dial::{CONNECT_TIMEOUT, Dialer, Protocol};
use kvorum_harness::rng::SeededRng;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::range_request::SortOrder;
use pb::request_op::Request;
use pb::response_op::Response;
use tokio::time::timeout;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};

use super::outcome;
use super::users::AuthInterceptor;
use crate::history::{ClientRequest, Compare, Outcome, Page, Range, Record, Reply, Rpc, Step, StepResult};

/// Idle time before an HTTP/2 keep-alive ping is sent.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a keep-alive ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A channel that attaches credentials to every request.
pub(super) type AuthChannel = InterceptedService<Channel, AuthInterceptor>;

/// Creates a lazily connected channel to `HOST:PORT`.
///
/// # Errors
/// [`tonic::transport::Error`] if `addr` is not a valid address.
pub(super) fn channel(addr: &str, dialer: &Dialer) -> Result<Channel, tonic::transport::Error> {
    Ok(Endpoint::from_shared(format!("http://{addr}"))?
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .connect_with_connector_lazy(dialer.connector(Protocol::Http2, CONNECT_TIMEOUT)))
}

/// Returns the key range that covers `prefix`.
pub(crate) fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    if prefix.is_empty() {
        return (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    }
    let mut end = prefix.as_bytes().to_vec();
    // Prefixes are ASCII.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (Bytes::copy_from_slice(prefix.as_bytes()), end.into())
}

/// Equivalent ways to encode a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    /// The dedicated RPC, if there is one.
    Plain,
    /// A transaction.
    Txn,
    /// A nested transaction.
    Nested,
}

impl Encoding {
    /// Picks an encoding at random.
    pub(super) fn random(rng: &mut SeededRng) -> Self {
        match rng.below(100) {
            0..65 => Self::Plain,
            65..85 => Self::Txn,
            _ => Self::Nested,
        }
    }
}

/// Sends a request once, without retries.
pub(super) async fn call(
    channel: AuthChannel,
    request: &ClientRequest,
    encoding: Encoding,
    time_limit: Duration,
) -> Outcome {
    let response = async {
        let (compares, then, otherwise, local) = match request {
            ClientRequest::Txn { compares, then, otherwise, local } => (compares, then, otherwise, local),
            ClientRequest::Rpc(rpc) => {
                return Ok(Box::pin(call_rpc(channel, rpc))
                    .await
                    .or_else(error_reply)?
                    .map(Outcome::Replied));
            }
            ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } => {
                let reason = "not sent: the base API has no gRPC equivalent".to_owned();
                return Ok(Some(Outcome::Failed { reason }));
            }
        };
        let mut kv = KvClient::new(channel);
        if encoding == Encoding::Plain
            && compares.is_empty()
            && otherwise.is_empty()
            && let [step] = then.as_slice()
        {
            return call_dedicated_rpc(kv, step, *local).await;
        }
        let mut txn = pb::TxnRequest {
            compare: compares.iter().map(condition).collect(),
            success: then.iter().map(|step| operation(step, *local)).collect(),
            failure: otherwise.iter().map(|step| operation(step, *local)).collect(),
        };
        if encoding == Encoding::Nested {
            let nested = pb::RequestOp { request: Some(Request::RequestTxn(txn)) };
            txn = pb::TxnRequest { success: vec![nested], ..Default::default() };
        }
        let response = kv.txn(txn).await?.into_inner();
        let response = if encoding == Encoding::Nested { inner(response) } else { Some(response) };
        Ok(response.and_then(|response| txn_outcome(then, otherwise, &response)))
    };
    match timeout(time_limit, response).await {
        Ok(Ok(Some(outcome))) => outcome,
        Ok(Ok(None)) => outcome::unknown(format!("{}response over gRPC", outcome::MALFORMED)),
        Ok(Err(status)) => outcome::status(request, &status),
        Err(_) => outcome::unknown(format!("no response within {time_limit:?}")),
    }
}

/// Returns `None` for a malformed response.
async fn call_rpc(channel: AuthChannel, rpc: &Rpc) -> Result<Option<Reply>, Status> {
    let applied = |header: Option<pb::ResponseHeader>| Some(Reply::Applied(header?.revision));
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    Ok(match *rpc {
        Rpc::Range(ref range) => read_range(kv, range).await?.map(Reply::Page),
        Rpc::Compact(revision) => applied(
            kv.compact(pb::CompactionRequest { revision, physical: false }).await?.into_inner().header,
        ),
        Rpc::Grant(ttl) => {
            let granted = leases.lease_grant(pb::LeaseGrantRequest { id: 0, ttl }).await?.into_inner();
            Some(Reply::from_lease(granted.id, granted.ttl))
        }
        Rpc::Renew(id) => {
            let requests = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
            let renewed = leases.lease_keep_alive(requests).await?.into_inner().message().await?;
            let renewed = renewed.ok_or_else(|| Status::unknown("the stream ended without a response"))?;
            (renewed.id == id).then(|| Reply::from_lease(id, renewed.ttl))
        }
        Rpc::Revoke(id) => {
            applied(leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?.into_inner().header)
        }
    })
}

fn error_reply(status: Status) -> Result<Option<Reply>, Status> {
    Ok(Some(match status.message() {
        "etcdserver: mvcc: required revision has been compacted" => Reply::Compacted,
        "etcdserver: mvcc: required revision is a future revision" => Reply::FutureRevision,
        "etcdserver: requested lease not found" => Reply::LeaseNotFound,
        _ => return Err(status),
    }))
}

async fn read_range(mut kv: KvClient<AuthChannel>, read: &Range) -> Result<Option<Page>, Status> {
    let request = pb::RangeRequest {
        range_end: bytes(read.end.as_deref().unwrap_or_default()),
        revision: read.revision.unwrap_or(0),
        limit: read.limit.unwrap_or(0) as i64,
        sort_order: (if read.descending { SortOrder::Descend } else { SortOrder::None }).into(),
        keys_only: read.keys_only,
        count_only: read.count_only,
        ..range(&read.start, read.local)
    };
    let mut response = pb::RangeResponse::default();
    if read.streamed {
        let mut messages = kv.range_stream(request).await?.into_inner();
        while let Some(message) = messages.message().await? {
            let next = message.range_response.unwrap_or_default();
            response = pb::RangeResponse { kvs: [response.kvs, next.kvs].concat(), ..next };
        }
    } else {
        response = kv.range(request).await?.into_inner();
    }
    let pb::RangeResponse { header, kvs, more, count } = response;
    let items: Option<_> =
        kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).ok().zip(record(kv))).collect();
    Ok(header.zip(items).map(|(header, items)| Page {
        revision: header.revision,
        items,
        count: count as usize,
        more,
    }))
}

/// Unwraps the response of a nested transaction, keeping the outer header.
fn inner(outer: pb::TxnResponse) -> Option<pb::TxnResponse> {
    let Response::ResponseTxn(inner) = outer.responses.into_iter().next()?.response? else { return None };
    Some(pb::TxnResponse { header: outer.header, ..inner })
}

async fn call_dedicated_rpc(
    mut kv: KvClient<AuthChannel>,
    step: &Step,
    local: bool,
) -> Result<Option<Outcome>, Status> {
    let (header, result) = match step {
        Step::Get { key } => {
            let response = kv.range(range(key, local)).await?.into_inner();
            let result = get_result(key, &response);
            (response.header, result)
        }
        Step::Put { key, value, lease } => {
            (kv.put(put(key, value, *lease)).await?.into_inner().header, Some(StepResult::Put))
        }
        Step::Delete { key } => {
            let response = kv.delete_range(delete(key)).await?.into_inner();
            (response.header, Some(StepResult::Deleted(response.deleted)))
        }
    };
    Ok(header.zip(result).map(|(header, result)| Outcome::from_step(header.revision, result)))
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn range(key: &str, local: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), serializable: local, ..Default::default() }
}

pub(super) fn put(key: &str, value: &str, lease: Option<i64>) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), lease: lease.unwrap_or(0), ..Default::default() }
}

fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), ..Default::default() }
}

fn condition(compare: &Compare) -> pb::Compare {
    let (key, target, union) = match compare {
        Compare::ModRevision { key, revision } => {
            (key, CompareTarget::Mod, TargetUnion::ModRevision(*revision))
        }
        Compare::CreateRevision { key, revision } => {
            (key, CompareTarget::Create, TargetUnion::CreateRevision(*revision))
        }
        Compare::Version { key, version } => (key, CompareTarget::Version, TargetUnion::Version(*version)),
        Compare::Value { key, value } => (key, CompareTarget::Value, TargetUnion::Value(bytes(value))),
    };
    pb::Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: bytes(key),
        target_union: Some(union),
        ..Default::default()
    }
}

fn operation(step: &Step, local: bool) -> pb::RequestOp {
    let request = match step {
        Step::Get { key } => Request::RequestRange(range(key, local)),
        Step::Put { key, value, lease } => Request::RequestPut(put(key, value, *lease)),
        Step::Delete { key } => Request::RequestDeleteRange(delete(key)),
    };
    pb::RequestOp { request: Some(request) }
}

/// Decodes a transaction response. Returns `None` if it does not match the request.
fn txn_outcome(then: &[Step], otherwise: &[Step], response: &pb::TxnResponse) -> Option<Outcome> {
    let steps = if response.succeeded { then } else { otherwise };
    if steps.len() != response.responses.len() {
        return None;
    }
    let results = steps.iter().zip(&response.responses).map(|(step, op_response)| {
        Some(match (step, op_response.response.as_ref()?) {
            (Step::Get { key }, Response::ResponseRange(op_response)) => get_result(key, op_response)?,
            (Step::Put { .. }, Response::ResponsePut(_)) => StepResult::Put,
            (Step::Delete { .. }, Response::ResponseDeleteRange(op_response)) => {
                StepResult::Deleted(op_response.deleted)
            }
            _ => return None,
        })
    });
    let results = results.collect::<Option<_>>()?;
    let revision = response.header.as_ref()?.revision;
    Some(Outcome::Done { revision, succeeded: response.succeeded, results })
}

fn get_result(key: &str, response: &pb::RangeResponse) -> Option<StepResult> {
    match response.kvs.as_slice() {
        [] => Some(StepResult::Got(None)),
        [found] if found.key == key.as_bytes() => Some(StepResult::Got(Some(record(found)?))),
        _ => None,
    }
}

/// Converts a key-value pair to a record. Returns `None` for a non-UTF-8 value, which no client writes.
pub(super) fn record(found: &mvccpb::KeyValue) -> Option<Record> {
    Some(Record {
        value: String::from_utf8(found.value.to_vec()).ok()?,
        create_revision: found.create_revision,
        mod_revision: found.mod_revision,
        version: found.version,
        lease: found.lease,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(response: Response) -> pb::ResponseOp {
        pb::ResponseOp { response: Some(response) }
    }

    fn found(key: &str) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            key: bytes(key),
            value: bytes("v"),
            create_revision: 5,
            mod_revision: 7,
            version: 2,
            lease: 9,
        }
    }

    #[test]
    fn txn_responses_are_decoded() {
        let get = Step::Get { key: "a".to_owned() };
        let set = Step::Put { key: "b".to_owned(), value: "w".to_owned(), lease: None };
        let remove = Step::Delete { key: "c".to_owned() };
        let then = [get.clone(), set, remove];
        let read = |kvs| Response::ResponseRange(pb::RangeResponse { kvs, ..Default::default() });
        let deleted = pb::DeleteRangeResponse { deleted: 1, ..Default::default() };
        let valid = pb::TxnResponse {
            header: Some(pb::ResponseHeader { revision: 8, ..Default::default() }),
            succeeded: true,
            responses: vec![
                response(read(vec![found("a")])),
                response(Response::ResponsePut(pb::PutResponse::default())),
                response(Response::ResponseDeleteRange(deleted)),
            ],
        };
        let record =
            Record { value: "v".to_owned(), create_revision: 5, mod_revision: 7, version: 2, lease: 9 };
        let results = vec![StepResult::Got(Some(record)), StepResult::Put, StepResult::Deleted(1)];
        let expected = Outcome::Done { revision: 8, succeeded: true, results };
        assert_eq!(txn_outcome(&then, &[], &valid), Some(expected));

        let compare_failed = pb::TxnResponse {
            succeeded: false,
            responses: vec![response(read(Vec::new()))],
            ..valid.clone()
        };
        let expected = Outcome::Done { revision: 8, succeeded: false, results: vec![StepResult::Got(None)] };
        assert_eq!(txn_outcome(&then, std::slice::from_ref(&get), &compare_failed), Some(expected));

        let malformed = [
            pb::TxnResponse { header: None, ..valid.clone() },
            pb::TxnResponse { responses: valid.responses[..2].to_vec(), ..valid.clone() },
            pb::TxnResponse { succeeded: false, ..valid.clone() },
        ];
        for response in malformed {
            assert_eq!(txn_outcome(&then, &[], &response), None, "{response:?}");
        }
        let another = pb::RangeResponse { kvs: vec![found("z")], ..Default::default() };
        assert_eq!(get_result("a", &another), None);
    }

    #[tokio::test]
    async fn base_api_requests_are_not_sent() {
        let request = ClientRequest::BaseRead { key: "a".to_owned() };
        let channel = channel("127.0.0.1:1", &Dialer::default()).unwrap();
        let channel = InterceptedService::new(channel, AuthInterceptor::default());
        let outcome = super::call(channel, &request, Encoding::Plain, Duration::from_secs(1)).await;
        assert!(matches!(outcome, Outcome::Failed { .. }));
    }
}
