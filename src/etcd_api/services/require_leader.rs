//! Ends event streams when the node can no longer deliver events.
//!
//! A partitioned node would otherwise keep them open and silent. As in etcd, a client that requires a leader
//! (`hasleader` in the metadata) gets an error after some time without one, or without its entries. Other clients get
//! an error only when the cluster is making progress without this node, because they can then be served elsewhere. If there
//! is no leader at all, they may as well wait here.

use futures_util::{Stream, StreamExt as _, stream};
use kvorum_core::grpc_status;
use tonic::Status;
use tonic::codegen::BoxStream;

use super::Context;
use crate::service::Connectivity;

/// Forwards `responses` until this node loses connectivity, then ends with etcd's error.
pub(super) fn while_connected<T: Send + 'static>(
    context: &Context,
    needs_leader: bool,
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> BoxStream<T> {
    let limit = if needs_leader { Connectivity::Leaderless } else { Connectivity::Isolated };
    let error = if needs_leader { grpc_status::no_leader() } else { grpc_status::stopped() };
    let state = Some((Box::pin(responses), Box::pin(context.service().wait_disconnected(limit)), error));
    Box::pin(stream::unfold(state, async |state| {
        let (mut responses, mut lost, error) = state?;
        tokio::select! {
            biased;
            response = responses.next() => Some((response?, Some((responses, lost, error)))),
            () = &mut lost => Some((Err(error), None)),
        }
    }))
}
