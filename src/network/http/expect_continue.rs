//! `Expect: 100-continue` handling: requests the body only once the handler needs it.
//!
//! By default Actix sends `100 Continue` before routing, which invites bodies that are then rejected. Here
//! the handler starts immediately, and `100 Continue` is sent when it first reads the body. If the handler
//! responds before that, its response is sent instead.

use std::pin::Pin;
use std::task::{Context, Poll};

use actix_http::body::BoxBody;
use actix_http::error::PayloadError;
use actix_http::{BoxedPayloadStream, HttpMessage as _, Payload, Request, Response};
use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::LocalBoxFuture;
use tokio::sync::oneshot;

use super::connection::ResponseBody;

type ResponseFuture = LocalBoxFuture<'static, Result<Response<ResponseBody>, actix_web::Error>>;

/// Request extension that holds a handler that has started and is waiting for the body.
struct StartedHandler(ResponseFuture);

/// Runs `handler` on a request that expects `100 Continue`, until it first reads the body. Returns a
/// placeholder request without a connection, to be passed to [`resume`].
///
/// # Errors
/// The final response, if the handler finishes without reading the body.
pub(in crate::network) async fn expect<F>(
    mut request: Request,
    handler: impl FnOnce(Request) -> F,
) -> Result<Request, Response<BoxBody>>
where
    F: Future<Output = Result<Response<ResponseBody>, actix_web::Error>> + 'static,
{
    let (first_read, body_requested) = oneshot::channel();
    let body = NotifyOnRead { body: request.take_payload(), first_read: Some(first_read) };
    let body: BoxedPayloadStream = Box::pin(body);
    let (request, _) = request.replace_payload(Payload::Stream { payload: body });
    let mut response: ResponseFuture = Box::pin(handler(request));
    tokio::select! {
        biased;
        response = &mut response => Err(match response {
            Ok(response) => response.map_into_boxed_body(),
            Err(error) => error.into(),
        }),
        Ok(()) = body_requested => {
            let placeholder = Request::new();
            placeholder.extensions_mut().insert(StartedHandler(response));
            Ok(placeholder)
        }
    }
}

/// Returns the handler that [`expect`] started and stored in `placeholder`.
pub(in crate::network) fn resume(placeholder: &Request) -> ResponseFuture {
    let StartedHandler(response) =
        placeholder.extensions_mut().remove().expect("only placeholder requests lack a connection");
    response
}

/// A request body that signals when it is first polled.
struct NotifyOnRead {
    body: Payload,
    first_read: Option<oneshot::Sender<()>>,
}

impl Stream for NotifyOnRead {
    type Item = Result<Bytes, PayloadError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(first_read) = self.first_read.take() {
            // The receiver is gone if the client has disconnected.
            let _ = first_read.send(());
        }
        Pin::new(&mut self.body).poll_next(context)
    }
}
