//! The KV service. It does without tonic's generated server, which needs each response as a whole.

use std::sync::Arc;

use futures_util::StreamExt as _;
use kvorum_core::command::{Command, DeleteOp, Op, OpOutcome, OutcomeResult, PutOp, Txn, Write};
use kvorum_core::error::Error;
use kvorum_core::grpc_status;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::memory_budget::ResponseReservation;
use kvorum_etcd_proto::range_encoding::{Streamed, Tail};
use kvorum_etcd_proto::unary::{Messages, serve};
use kvorum_etcd_proto::{etcdserverpb as pb, offload};
use tonic::body::Body;
use tonic::{Request, Response, Status};

use super::context::Reply;
use super::range_stream;
use super::{Context, convert, with_reservation};
use crate::etcd_api::ResponseFuture;
use crate::service::{Caller, Consistency, TailPages};

/// Routes `call` to its method.
pub(super) fn route(context: Arc<Context>, call: hyper::Request<Body>) -> ResponseFuture {
    match call.uri().path() {
        "/etcdserverpb.KV/Range" => Box::pin(async move { Ok(serve(call, |it| range(&context, it)).await) }),
        "/etcdserverpb.KV/Put" => Box::pin(async move { Ok(serve(call, |it| put(&context, it)).await) }),
        "/etcdserverpb.KV/Txn" => Box::pin(async move { Ok(serve(call, |it| txn(&context, it)).await) }),
        "/etcdserverpb.KV/DeleteRange" => {
            Box::pin(async move { Ok(serve(call, |it| delete_range(&context, it)).await) })
        }
        "/etcdserverpb.KV/RangeStream" => {
            Box::pin(async move { Ok(serve(call, |it| range_stream(&context, it)).await) })
        }
        "/etcdserverpb.KV/Compact" => {
            Box::pin(async move { Ok(serve(call, |it| compact(&context, it)).await) })
        }
        _ => Box::pin(async { Ok(Status::unimplemented("").into_http()) }),
    }
}

/// Returns the status for a failed put. If neither its lease nor its key exists, a standalone put reports the
/// missing lease, unlike a put in a transaction.
async fn put_status(caller: &Caller, error: Error, lease: i64) -> Status {
    if matches!(error, Error::KeyNotFound) && lease != 0 {
        let lease_info = caller.lease_time_to_live(lease, false, Consistency::Linearizable).await;
        if lease_info.is_ok_and(|lease| lease.ttl < 0) {
            return grpc_status::from_error(&Error::LeaseNotFound { id: lease });
        }
    }
    grpc_status::from_error(&error)
}

/// Executes `op` as a transaction of its own. Returns the revision, the outcome and its memory reservation.
async fn execute_op(caller: &Caller, op: Op) -> Result<(i64, Option<OpOutcome>, ResponseReservation), Error> {
    let (revision, outcome) = caller.txn(Txn::from_op(op), None, Consistency::Linearizable).await?;
    Ok((revision, outcome.responses.into_iter().next(), outcome.counted))
}

/// Maps a read's `serializable` flag to a consistency level.
pub(super) fn consistency(serializable: bool) -> Consistency {
    if serializable { Consistency::Local } else { Consistency::Linearizable }
}

fn outcome_mismatch() -> Status {
    Status::internal("etcdserver: the outcome does not match the request type")
}

fn into_tail(TailPages { bytes, pages }: TailPages) -> Tail {
    let pages = pages.map(|page| Ok(page?.into_iter().map(convert::key_value).collect()));
    Tail { bytes, pages: pages.boxed() }
}

async fn range(context: &Context, request: Request<pb::RangeRequest>) -> Reply<Streamed<pb::RangeResponse>> {
    let caller = context.caller(&request);
    let request = request.into_inner();
    let consistency = consistency(request.serializable);
    let (revision, mut found, tail) =
        caller.stream_range(convert::range(request)?, convert::item_len, consistency).await?;
    let bytes = std::mem::take(&mut found.counted);
    let message = convert::range_response(context.header(revision), found);
    let tails = tail.into_iter().map(|tail| Some(into_tail(tail))).collect();
    Ok(with_reservation(Streamed { message, tails }, bytes))
}

async fn txn(context: &Context, request: Request<pb::TxnRequest>) -> Reply<Streamed<pb::TxnResponse>> {
    let caller = context.idempotent_caller(&request)?;
    let request = request.into_inner();
    let consistency = consistency(convert::is_serializable(&request));
    let txn = convert::txn(request, caller.limits().max_txn_ops)?;
    let (revision, mut outcome, tails) = caller.stream_txn(txn, convert::item_len, consistency).await?;
    let bytes = std::mem::take(&mut outcome.counted);
    let header = context.header(revision);
    let message = offload(bytes.count(), move || convert::txn_response(header, outcome)).await?;
    let tails = tails.into_iter().map(|tail| tail.map(into_tail)).collect();
    Ok(with_reservation(Streamed { message, tails }, bytes))
}

async fn range_stream(
    context: &Context,
    request: Request<pb::RangeRequest>,
) -> Reply<Messages<pb::RangeStreamResponse>> {
    let caller = context.caller(&request);
    let request = request.into_inner();
    let consistency = consistency(request.serializable);
    let request = convert::range(request)?;
    range_stream::start(context, &caller, request, consistency).await
}

async fn put(context: &Context, request: Request<pb::PutRequest>) -> Reply<pb::PutResponse> {
    let caller = context.caller(&request);
    let put = convert::put(request.into_inner())?;
    let (revision, prev_kv, bytes) = match (put.value, put.lease) {
        (Some(value), Some(lease)) if !put.want_previous => {
            // Fast path: the equivalent plain put has a smaller command and a smaller outcome.
            let command = Command::new(Write::Put { key: put.key, value, lease });
            let written = caller.write(command).await;
            (written?.revision, None, ResponseReservation::default())
        }
        (value, lease) => match execute_op(&caller, Op::Put(PutOp { value, lease, ..put })).await {
            Ok((revision, Some(OpOutcome::Put { revision: _, previous }), bytes)) => {
                (revision, previous, bytes)
            }
            Ok(_) => return Err(outcome_mismatch()),
            Err(error) => return Err(put_status(&caller, error, lease.unwrap_or_default()).await),
        },
    };
    let header = Some(context.header(revision));
    Ok(with_reservation(pb::PutResponse { header, prev_kv: prev_kv.map(convert::key_value) }, bytes))
}

async fn delete_range(
    context: &Context,
    request: Request<pb::DeleteRangeRequest>,
) -> Reply<pb::DeleteRangeResponse> {
    let caller = context.caller(&request);
    let delete = convert::delete(request.into_inner())?;
    let (revision, count, previous, bytes) = match delete.keys {
        KeyRange::One(key) if !delete.want_previous => {
            let outcome = caller.write(Command::new(Write::Delete { key })).await?;
            let OutcomeResult::Deleted { count } = outcome.result else { return Err(outcome_mismatch()) };
            (outcome.revision, count, Vec::new(), ResponseReservation::default())
        }
        keys @ (KeyRange::One(_) | KeyRange::From(_) | KeyRange::Between { .. }) => {
            let delete = DeleteOp { keys, want_previous: delete.want_previous };
            match execute_op(&caller, Op::Delete(delete)).await? {
                (revision, Some(OpOutcome::Deleted { revision: _, count, previous }), bytes) => {
                    (revision, count, previous, bytes)
                }
                _ => return Err(outcome_mismatch()),
            }
        }
    };
    let header = context.header(revision);
    let response = offload(bytes.count(), move || convert::delete_response(header, count, previous));
    Ok(with_reservation(response.await?, bytes))
}

async fn compact(
    context: &Context,
    request: Request<pb::CompactionRequest>,
) -> Reply<pb::CompactionResponse> {
    let caller = context.caller(&request);
    let pb::CompactionRequest { revision, physical } = request.into_inner();
    let revision = caller.compact(revision, physical).await?;
    Ok(Response::new(pb::CompactionResponse { header: Some(context.header(revision)) }))
}
