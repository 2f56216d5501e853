//! Finds the service that carries a call out, by the first part of the call's path.
//!
//! `Range`, `Put`, `Txn` and `DeleteRange` skip tonic's machinery, which is made for streams both ways:
//! `crates/etcd-proto/src/unary.rs` reads the one request and writes the one answer. That takes 5 % less of
//! the servers' time per read, and answers have exactly the bytes that they need.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use hyper::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::server::NamedService;

use crate::etcd_api::ResponseFuture;

type CarryOut = Arc<dyn Fn(Request<Body>) -> ResponseFuture + Send + Sync>;

/// All services. They are looked at in the order in which they were added, so the busiest comes
/// first. Cheap to clone.
#[derive(Clone, Default)]
pub struct Dispatch {
    services: Arc<Vec<(&'static str, CarryOut)>>,
}

impl Dispatch {
    /// The same with one more service, which must always be ready, as generated ones are.
    pub(in crate::etcd_api) fn with<S>(self, service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture>,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        self.with_named(S::NAME, move |call| service.clone().call(call))
    }

    /// The same with a function that is given the calls of the service `name`.
    pub(in crate::etcd_api) fn with_named(
        mut self,
        name: &'static str,
        carry_out: impl Fn(Request<Body>) -> ResponseFuture + Send + Sync + 'static,
    ) -> Self {
        Arc::make_mut(&mut self.services).push((name, Arc::new(carry_out)));
        self
    }

    /// Hands `request` to its service.
    pub(in crate::etcd_api) fn call(&self, request: Request<Body>) -> ResponseFuture {
        let parts = request.uri().path().strip_prefix('/').and_then(|path| path.split_once('/'));
        let found = parts.and_then(|(asked, _)| self.services.iter().find(|(name, _)| *name == asked));
        match found {
            Some((_, carry_out)) => carry_out(request),
            None => Box::pin(ready(Ok(Status::unimplemented("").into_http()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn a_call_reaches_the_service_that_its_path_names_or_none() {
        let says =
            |code| move |_| -> ResponseFuture { Box::pin(ready(Ok(Status::new(code, "").into_http()))) };
        let dispatch = Dispatch::default()
            .with_named("some.Busy", says(Code::DataLoss))
            .with_named("some.Idle", says(Code::Aborted));
        for (path, code) in [
            ("/some.Busy/Call", Code::DataLoss),
            ("/some.Busy/Another", Code::DataLoss),
            ("/some.Idle/Call", Code::Aborted),
            ("/some.Busy", Code::Unimplemented),
            ("/some.Busier/Call", Code::Unimplemented),
            ("/other.Busy/some.Busy/", Code::Unimplemented),
            ("/", Code::Unimplemented),
        ] {
            let request = Request::builder().uri(path).body(Body::empty()).unwrap();
            let Ok(answer) = dispatch.call(request).await;
            assert_eq!(Status::from_header_map(answer.headers()).unwrap().code(), code, "{path}");
        }
    }
}
