//! `Expect: 100-continue`: a body is asked for when it is wanted, and not before.
//!
//! Actix asks for it before it routes the request, and so invites bodies that are then refused.
//! Here the request goes to its handler at once. The client is told to go on when the handler first
//! reads the body; an answer that comes before that is sent instead.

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

type Answering = LocalBoxFuture<'static, Result<Response<ResponseBody>, actix_web::Error>>;

/// Stands in for a request whose handler is at work already and waits for the body.
struct Begun(Answering);

/// Hands a request that waits for a sign to `answer`. Gives what stands for it once the client is to be told
/// to go on: a request without a connection, for [`resume`].
///
/// # Errors
/// The answer, if it comes without the body.
pub(in crate::network) async fn expect<F>(
    mut request: Request,
    answer: impl FnOnce(Request) -> F,
) -> Result<Request, Response<BoxBody>>
where
    F: Future<Output = Result<Response<ResponseBody>, actix_web::Error>> + 'static,
{
    let (wanted, asked) = oneshot::channel();
    let body = Awaited { body: request.take_payload(), wanted: Some(wanted) };
    let body: BoxedPayloadStream = Box::pin(body);
    let (request, _) = request.replace_payload(Payload::Stream { payload: body });
    let mut answer: Answering = Box::pin(answer(request));
    tokio::select! {
        biased;
        answer = &mut answer => Err(match answer {
            Ok(answer) => answer.map_into_boxed_body(),
            Err(error) => error.into(),
        }),
        Ok(()) = asked => {
            let begun = Request::new();
            begun.extensions_mut().insert(Begun(answer));
            Ok(begun)
        }
    }
}

/// Goes on with the request that [`expect`] has begun, and for which `begun` stands.
pub(in crate::network) fn resume(begun: &Request) -> Answering {
    let Begun(answer) = begun.extensions_mut().remove().expect("all other requests have a connection");
    answer
}

/// A body that says when it is first read.
struct Awaited {
    body: Payload,
    wanted: Option<oneshot::Sender<()>>,
}

impl Stream for Awaited {
    type Item = Result<Bytes, PayloadError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(wanted) = self.wanted.take() {
            // Nobody asks any more if the client is gone.
            let _ = wanted.send(());
        }
        Pin::new(&mut self.body).poll_next(context)
    }
}
