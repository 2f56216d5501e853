//! The envelope of a call: all that travels with it from its connection to its service.
//!
//! tonic carries nothing to a service but headers and a bag of extensions. The envelope is the only one that
//! Kvorum puts in, so that the compiler sees to it that no part is forgotten.

use std::sync::Arc;

use hyper::Request;
use hyper::header::HeaderValue;
use hyper::http::Extensions;

use super::connection::Connection;
use super::long_running::Waiting;
use crate::admission::client_info::Client;
use crate::admission::connections::{Examination, Pass, Standing};
use crate::admission::request_tracker::Visit;
use crate::memory_budget::AnswerBytes;

/// The server fills in the first three fields, the interceptor the others.
#[derive(Clone)]
pub(in crate::etcd_api) struct Envelope {
    pub(in crate::etcd_api) client: Client,
    /// `None` if the HTTP front carries the call, which bounds its connections itself.
    pub(in crate::etcd_api) connection: Option<Connection>,
    /// The caller, as far as the head tells; `None` if nobody has looked.
    pub(in crate::etcd_api) standing: Option<Standing>,
    /// Takes note of the call, where users have limits or an access log is kept.
    pub(in crate::etcd_api) visit: Option<Arc<Visit>>,
    /// `None` unless the call may wait for others.
    pub(in crate::etcd_api) waiting: Option<Waiting>,
    /// Counts the head for as long as it exists, if it is long.
    pub(in crate::etcd_api) head: AnswerBytes,
}

impl Envelope {
    /// The envelope of a call that has just come.
    pub(in crate::etcd_api) fn new(
        client: Client,
        connection: Option<Connection>,
        standing: Option<Standing>,
    ) -> Self {
        Self { client, connection, standing, visit: None, waiting: None, head: AnswerBytes::default() }
    }

    /// The place of the call among those of strangers, if it is one.
    pub(in crate::etcd_api) fn pass(&self) -> Option<&Arc<Pass>> {
        self.standing.as_ref()?.pass()
    }

    /// The check of the credentials of `request`, if it is a stranger's so far and shows some.
    pub(in crate::etcd_api) fn examination<B>(request: &Request<B>) -> Option<Examination> {
        let envelope = Self::of(request.extensions());
        let header = |name| request.headers().get(name).map(HeaderValue::as_bytes);
        envelope.pass()?.examination(&envelope.client, header, envelope.visit.clone())
    }

    /// The envelope among the `extensions` of a call.
    pub(in crate::etcd_api) fn of(extensions: &Extensions) -> &Self {
        extensions.get().expect("each way into the API gives a call its envelope")
    }
}
