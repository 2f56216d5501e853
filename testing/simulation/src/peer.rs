//! Server side of peer RPCs: dispatches them to the service, as the HTTP frontend does on a real node.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use hyper::http::request::Parts;
use kvorum::openraft_network::Inbound;
use kvorum::openraft_network::metrics::PeerCounters;
use kvorum::service::Service;
use kvorum::service::peers::{PeerRequest, PeerResponse};
use kvorum::simulation::Handle;
use kvorum_core::error::Error;
use tokio::sync::mpsc;

use crate::net::IncomingBody;

/// Maximum chunks of a stream buffered between the network and Raft.
const MAX_BUFFERED_CHUNKS: usize = 16;

/// The parts of a node that peers can reach.
#[derive(Clone)]
pub(crate) struct PeerServices {
    pub(crate) inbound: Inbound,
    pub(crate) service: Arc<Service>,
    /// Whether all nodes have the cluster secret. Its proof belongs to the connection, which is not simulated.
    pub(crate) has_secret: bool,
}

/// Handles a peer request.
pub(crate) async fn serve(
    services: &PeerServices,
    head: &Parts,
    body: IncomingBody,
) -> (StatusCode, PeerResponse) {
    let error = match services
        .service
        .serve_peer(
            &services.inbound,
            head.uri.path(),
            SimulatedRequest { head, body, has_secret: services.has_secret },
        )
        .await
    {
        Ok((_, response)) => return (StatusCode::OK, response),
        Err(error) => error,
    };
    let status = match error {
        Error::Conflict { .. } => StatusCode::CONFLICT,
        Error::Unauthorized(_) => StatusCode::UNAUTHORIZED,
        Error::Invalid(_) => StatusCode::BAD_REQUEST,
        Error::NotFound(_) => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let body = serde_json::json!({ "error": { "code": error.code(), "message": error.to_string() } });
    (status, PeerResponse::Full(body.to_string().into()))
}

/// A request received over the simulated network, on which every sender is a trusted peer.
struct SimulatedRequest<'a> {
    head: &'a Parts,
    body: IncomingBody,
    has_secret: bool,
}

impl PeerRequest for SimulatedRequest<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).and_then(|value| value.to_str().ok())
    }

    fn is_for_peers(&self) -> bool {
        true
    }

    fn is_stranger(&self) -> bool {
        false
    }

    fn knows_secret(&self) -> bool {
        self.has_secret
    }

    fn mark_peer(&self) {}

    async fn body(&mut self, _max_bytes: usize) -> Result<Bytes, Error> {
        let mut all = BytesMut::new();
        while let Some(chunk) = self.body.next().await.map_err(|error| Error::Invalid(error.to_string()))? {
            all.extend_from_slice(&chunk);
        }
        Ok(all.freeze())
    }

    fn chunks(self, _timeout: Duration, _exchange: Arc<PeerCounters>) -> mpsc::Receiver<Bytes> {
        let (mut body, (sender, receiver)) = (self.body, mpsc::channel(MAX_BUFFERED_CHUNKS));
        Handle::current().spawn(async move {
            while let Ok(chunk) = body.next().await {
                let is_end = chunk.is_none();
                if sender.send(chunk.unwrap_or_default()).await.is_err() || is_end {
                    return;
                }
            }
        });
        receiver
    }
}
