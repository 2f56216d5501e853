//! Streams that tell of changes must not outlive what they tell of.
//!
//! A node that is cut off would keep them open and silent. A client that demands a leader, by
//! `hasleader` in the call's metadata, is told after some time without one, as by etcd. Any
//! other one is told only when the cluster goes on without this node: then it is served
//! elsewhere, and if there is no leader anywhere it may as well wait here.

use futures_util::{Stream, StreamExt as _, stream};
use tonic::Status;
use tonic::codegen::BoxStream;

use super::Context;
use crate::grpc_status;
use crate::service::Contact;

/// `responses` for as long as this node has news to tell, and then etcd's error.
pub(super) fn while_served<T: Send + 'static>(
    context: &Context,
    needs_leader: bool,
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> BoxStream<T> {
    let limit = if needs_leader { Contact::Leaderless } else { Contact::LeftOut };
    let error = if needs_leader { grpc_status::no_leader() } else { grpc_status::stopped() };
    let served = Some((Box::pin(responses), Box::pin(context.service().lost(limit)), error));
    Box::pin(stream::unfold(served, async |served| {
        let (mut responses, mut lost, error) = served?;
        tokio::select! {
            biased;
            response = responses.next() => Some((response?, Some((responses, lost, error)))),
            () = &mut lost => Some((Err(error), None)),
        }
    }))
}
