//! The peers' end of messages: carries them to the service, as the HTTP front does on a node.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use hyper::http::request::Parts;
use kvorum::error::Error;
use kvorum::openraft_network::Inbound;
use kvorum::openraft_network::metrics::Exchange;
use kvorum::service::Service;
use kvorum::service::peers::{PeerAnswer, PeerCall};
use kvorum::simulation::Handle;
use tokio::sync::mpsc;

use crate::net::Arriving;

/// Pieces of a stream that may wait between the network and Raft.
const PIECES_AHEAD: usize = 16;

/// The parts of a node that peers can reach.
#[derive(Clone)]
pub(crate) struct Doors {
    pub(crate) inbound: Inbound,
    pub(crate) service: Arc<Service>,
}

/// Carries a request out.
pub(crate) async fn serve(doors: &Doors, head: &Parts, body: Arriving) -> (StatusCode, PeerAnswer) {
    let error = match doors.service.serve_peer(&doors.inbound, head.uri.path(), Call { head, body }).await {
        Ok((_, answer)) => return (StatusCode::OK, answer),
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
    (status, PeerAnswer::Whole(body.to_string().into()))
}

/// A call that came over the simulated network, where only members speak.
struct Call<'a> {
    head: &'a Parts,
    body: Arriving,
}

impl PeerCall for Call<'_> {
    fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name).and_then(|value| value.to_str().ok())
    }

    fn is_for_peers(&self) -> bool {
        true
    }

    fn knows_secret(&self) -> bool {
        false
    }

    fn note_peer(&self) {}

    async fn body(&mut self, _most: usize) -> Result<Bytes, Error> {
        let mut all = BytesMut::new();
        while let Some(piece) = self.body.next().await.map_err(|error| Error::Invalid(error.to_string()))? {
            all.extend_from_slice(&piece);
        }
        Ok(all.freeze())
    }

    fn pieces(self, _patience: Duration, _exchange: Arc<Exchange>) -> mpsc::Receiver<Bytes> {
        let (mut body, (sender, receiver)) = (self.body, mpsc::channel(PIECES_AHEAD));
        Handle::current().spawn(async move {
            while let Ok(Some(piece)) = body.next().await {
                if sender.send(piece).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }
}
