//! The key-value service.

use std::sync::Arc;

use kvorum_etcd_proto::etcdserverpb::kv_server::Kv;
use kvorum_etcd_proto::{aside, etcdserverpb as pb};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::context::{Reply, Services};
use super::range_stream;
use super::{convert, counted};
use crate::command::{Command, DeleteOp, Op, OpOutcome, OutcomeResult, PutOp, Txn, Write};
use crate::error::Error;
use crate::grpc_status;
use crate::keyspace::KeyRange;
use crate::memory_budget::AnswerBytes;
use crate::service::{Caller, Consistency};

/// The status of a put that failed. A put alone that names a lease and a key that both do
/// not exist is told of the lease, unlike one in a transaction.
async fn put_status(caller: &Caller, error: Error, lease: i64) -> Status {
    if matches!(error, Error::KeyNotFound) && lease != 0 {
        let known = caller.lease_time_to_live(lease, false, Consistency::Linearizable).await;
        if known.is_ok_and(|lease| lease.ttl < 0) {
            return grpc_status::of(&Error::LeaseNotFound { id: lease });
        }
    }
    grpc_status::of(&error)
}

/// Carries `op` out alone; answers the revision and what happened, with what that counts.
async fn alone(caller: &Caller, op: Op) -> Result<(i64, Option<OpOutcome>, AnswerBytes), Error> {
    let (revision, done) = caller.txn(Txn::of(op), None, Consistency::Linearizable).await?;
    Ok((revision, done.responses.into_iter().next(), done.counted))
}

/// The consistency that a read asks for by its `serializable`.
pub(super) fn consistency(may_be_behind: bool) -> Consistency {
    if may_be_behind { Consistency::Local } else { Consistency::Linearizable }
}

fn mismatch() -> Status {
    Status::internal("etcdserver: the outcome is of another kind than the request")
}

#[tonic::async_trait]
impl Kv for Services {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Reply<pb::RangeResponse> {
        let caller = self.context.caller(&request);
        let request = request.into_inner();
        let consistency = consistency(request.serializable);
        let request = convert::range(request)?;
        let (revision, mut found) = caller.read(request, consistency).await?;
        let bytes = std::mem::take(&mut found.counted);
        let header = self.context.header(revision);
        let response = aside(bytes.count(), move || convert::range_response(header, found)).await?;
        Ok(counted(response, bytes))
    }

    type RangeStreamStream = BoxStream<pb::RangeStreamResponse>;

    async fn range_stream(&self, request: Request<pb::RangeRequest>) -> Reply<Self::RangeStreamStream> {
        let caller = self.context.caller(&request);
        let request = request.into_inner();
        let consistency = consistency(request.serializable);
        let request = convert::range(request)?;
        range_stream::start(Arc::clone(&self.context), caller, request, consistency).await
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Reply<pb::PutResponse> {
        let caller = self.context.caller(&request);
        let put = convert::put(request.into_inner())?;
        let (revision, prev_kv, bytes) = match (put.value, put.lease) {
            (Some(value), Some(lease)) if !put.want_previous => {
                // The shorter form of the same, which also carries the shorter answer.
                let command = Command::of(Write::Put { key: put.key, value, lease });
                let written = caller.write(command).await;
                (written?.revision, None, AnswerBytes::default())
            }
            (value, lease) => match alone(&caller, Op::Put(PutOp { value, lease, ..put })).await {
                Ok((revision, Some(OpOutcome::Put { revision: _, previous }), bytes)) => {
                    (revision, previous, bytes)
                }
                Ok(_) => return Err(mismatch()),
                Err(error) => return Err(put_status(&caller, error, lease.unwrap_or_default()).await),
            },
        };
        let header = Some(self.context.header(revision));
        Ok(counted(pb::PutResponse { header, prev_kv: prev_kv.map(convert::key_value) }, bytes))
    }

    async fn delete_range(&self, request: Request<pb::DeleteRangeRequest>) -> Reply<pb::DeleteRangeResponse> {
        let caller = self.context.caller(&request);
        let delete = convert::delete(request.into_inner())?;
        let (revision, count, previous, bytes) = match delete.keys {
            KeyRange::One(key) if !delete.want_previous => {
                let outcome = caller.write(Command::of(Write::Delete { key })).await?;
                let OutcomeResult::Deleted { count } = outcome.result else { return Err(mismatch()) };
                (outcome.revision, count, Vec::new(), AnswerBytes::default())
            }
            keys @ (KeyRange::One(_) | KeyRange::From(_) | KeyRange::Between { .. }) => {
                let delete = DeleteOp { keys, want_previous: delete.want_previous };
                match alone(&caller, Op::Delete(delete)).await? {
                    (revision, Some(OpOutcome::Deleted { revision: _, count, previous }), bytes) => {
                        (revision, count, previous, bytes)
                    }
                    _ => return Err(mismatch()),
                }
            }
        };
        let header = self.context.header(revision);
        let response = aside(bytes.count(), move || convert::delete_response(header, count, previous));
        Ok(counted(response.await?, bytes))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Reply<pb::TxnResponse> {
        let caller = self.context.caller_once(&request)?;
        let request = request.into_inner();
        let consistency = consistency(convert::may_be_behind(&request));
        let txn = convert::txn(request, caller.limits().max_txn_ops)?;
        let (revision, mut done) = caller.txn(txn, None, consistency).await?;
        let bytes = std::mem::take(&mut done.counted);
        let header = self.context.header(revision);
        let response = aside(bytes.count(), move || convert::txn_response(header, done)).await?;
        Ok(counted(response, bytes))
    }

    async fn compact(&self, request: Request<pb::CompactionRequest>) -> Reply<pb::CompactionResponse> {
        let caller = self.context.caller(&request);
        let pb::CompactionRequest { revision, physical } = request.into_inner();
        let revision = caller.compact(revision, physical).await?;
        Ok(Response::new(pb::CompactionResponse { header: Some(self.context.header(revision)) }))
    }
}
