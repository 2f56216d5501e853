//! One request on its way to a handler: credentials, admission, body, query.
//!
//! Handlers take a [`Call`] instead of Actix's extractors, so that every limit
//! is enforced in one place, in the right order (route, credentials, admission,
//! body), and every refusal has the documented form.

use std::future::{Future as _, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use actix_web::HttpRequest;
use actix_web::dev::Payload;
use actix_web::http::header;
use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use serde::de::DeserializeOwned;

use super::connection::Connection;
use super::json_path;
use super::offload::offload;
use super::query::{self, Query};
use crate::admission::connections::Standing;
use crate::admission::controller::Api;
use crate::admission::request_tracker::Visit;
use crate::admission::semaphore::Permit;
use crate::command::Idempotency;
use crate::config::ConsoleMode;
use crate::error::Error;
use crate::memory_budget::Held;
use crate::network::error::Failure;
use crate::service::stamps::{KEY_HEADER, STAMP_HEADER};
use crate::service::{Caller, Contact, Credentials, Service, Sight};

/// A body is given its time again for each further piece of this size.
const BODY_PROGRESS_BYTES: usize = 64 << 10;

/// The header by which a client says how many milliseconds it waits.
const TIMEOUT: &str = "x-kvorum-timeout-ms";

/// The header by which a client says which cluster it means.
const CLUSTER: &str = "x-kvorum-cluster";

/// The service and the options of a worker, which all its calls share.
pub(in crate::network) struct Shared {
    /// The layer below. Handlers leave it alone: they have their caller to ask.
    pub(in crate::network) service: Arc<Service>,
    /// How long a body may take for each [`BODY_PROGRESS_BYTES`].
    pub(in crate::network) body_patience: Duration,
    /// How long a client may take for one slice of a large answer.
    pub(in crate::network) stall: Duration,
    /// The rights of pages that nodes serve.
    pub(in crate::network) console: ConsoleMode,
}

/// A request's place and the bytes that it holds, given back when dropped.
#[derive(Debug)]
pub(in crate::network) struct RequestPermit {
    _place: Permit,
    pub(in crate::network) held: Held,
}

/// The largest body that a call takes, with the names for its error.
#[derive(Debug, Clone, Copy)]
pub(in crate::network) struct BodyLimit {
    /// A name for the body.
    pub(in crate::network) what: &'static str,
    /// Its largest size.
    pub(in crate::network) bytes: usize,
    /// The option that sets it.
    pub(in crate::network) option: &'static str,
}

/// A request that reached its handler.
pub(in crate::network) struct Call {
    /// The request's head.
    pub(in crate::network) request: HttpRequest,
    /// Shared with all calls of the worker.
    pub(in crate::network) shared: Rc<Shared>,
    /// Who asks, and through whom all goes that is asked for.
    caller: Caller,
    /// Takes note of the request, if anybody does.
    visit: Option<Arc<Visit>>,
    payload: Payload,
}

/// A request that anybody may make, for what the node tells of itself. Only the routes that need no
/// right take it.
pub(in crate::network) struct OpenCall(Call);

impl From<Call> for OpenCall {
    fn from(call: Call) -> Self {
        Self(call)
    }
}

impl OpenCall {
    /// The request's head.
    pub(in crate::network) fn request(&self) -> &HttpRequest {
        &self.0.request
    }

    /// The node, which is asked for nobody in particular.
    pub(in crate::network) fn node(&self) -> &Arc<Service> {
        &self.0.shared.service
    }

    /// The rights of pages that nodes serve.
    pub(in crate::network) fn console(&self) -> ConsoleMode {
        self.0.shared.console
    }

    /// The part of the cluster's state that the caller may look at. It is found out soon or not at all, as
    /// the answer must not wait for other nodes.
    pub(in crate::network) async fn sight(&self) -> Sight {
        self.0.caller.sight().await
    }

    /// As [`Caller::stamp`].
    pub(in crate::network) async fn stamp(&self) -> Result<String, Error> {
        self.0.caller.stamp().await
    }

    /// As [`Call::query`].
    pub(in crate::network) fn query(&self, allowed: &[&'static str]) -> Result<Query, Failure> {
        self.0.query(allowed)
    }
}

impl Call {
    /// Finds out who asks, and for how long.
    ///
    /// # Errors
    /// When the call is meant for another cluster, or its time can't be read.
    pub(in crate::network) fn open(
        request: HttpRequest,
        payload: Payload,
        visit: Option<Arc<Visit>>,
    ) -> Result<Self, Failure> {
        let shared: &Rc<Shared> =
            request.app_data().expect("the server gives every app the state of its worker");
        let (shared, headers) = (Rc::clone(shared), request.headers());
        let is_meant = headers.get(CLUSTER).map_or(Ok(()), |cluster| check_cluster(&shared.service, cluster));
        let patience =
            is_meant.and(headers.get(TIMEOUT).map(patience).transpose()).inspect_err(|failure| {
                if let Some(visit) = &visit {
                    visit.end(failure.code());
                }
            })?;
        let shown = headers.get(header::AUTHORIZATION).map(|value| value.to_str().unwrap_or_default());
        let shown = shown.map(Credentials::of_authorization).unwrap_or_default();
        let connection = Connection::of(&request);
        let credentials = Credentials { client: connection.client(), ..shown };
        let pass = connection.standing.borrow().as_ref().and_then(Standing::pass).cloned();
        let caller = shared
            .service
            .caller(credentials)
            .during(visit.clone())
            .with_pass(pass)
            .within(patience.unwrap_or(Duration::MAX))
            .staying(patience);
        Ok(Self { request, shared, caller, visit, payload })
    }

    /// The note that is taken of a request whose answer is a stream. The stream keeps it until it ends.
    pub(in crate::network) fn lasting_visit(&self) -> Option<Arc<Visit>> {
        self.visit.clone().inspect(|visit| visit.go_on())
    }

    /// Who asks.
    pub(in crate::network) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Waits until this node's contact to its cluster has been as bad as `limit` for some time.
    pub(in crate::network) fn lost(&self, limit: Contact) -> impl Future<Output = ()> + Send + use<> {
        self.shared.service.lost(limit)
    }

    /// Takes a place among the requests in flight, for somebody who may have one: a stranger's body
    /// is not even read.
    pub(in crate::network) async fn admit(&self) -> Result<RequestPermit, Failure> {
        self.caller.refuse_strangers().await?;
        let gate = &self.shared.service.gate;
        let place = gate.admit(Api::Http, self.request.method().as_str(), self.request.path())?;
        Ok(RequestPermit { _place: place, held: gate.memory_of(self.caller.holder()).hold() })
    }

    /// Counts `bytes` as held by the request of `permit`.
    pub(in crate::network) fn hold(&self, permit: &mut RequestPermit, bytes: usize) -> Result<(), Failure> {
        if permit.held.grow(bytes) { Ok(()) } else { Err(self.caller.no_memory().into()) }
    }

    /// The query's parameters, of which the route takes `allowed`.
    pub(in crate::network) fn query(&self, allowed: &[&'static str]) -> Result<Query, Failure> {
        match self.request.uri().query() {
            None => Ok(Query::default()),
            Some(raw) => Query::parse(raw, allowed),
        }
    }

    /// The key that the path names after `prefix`: raw bytes, slashes and dots as they are.
    pub(in crate::network) fn path_key(&self, prefix: &str) -> Result<Bytes, Failure> {
        // The router has matched a decoded path; a key is read from the raw one,
        // where an encoded slash is no separator and nothing was normalised.
        let raw = self.request.uri().path().strip_prefix(prefix).ok_or(Failure::UnknownPath)?;
        let key = query::decode_path_key(raw)?;
        self.check_key("key", &key)?;
        Ok(key)
    }

    /// A segment of the path that the router has named.
    pub(in crate::network) fn path_number<T: FromStr>(&self, name: &str) -> Result<T, Failure> {
        self.request
            .match_info()
            .get(name)
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| Failure::invalid(format!("the path's {name} must be a whole number")))
    }

    /// Checks a key's length.
    pub(in crate::network) fn check_key(&self, what: &'static str, key: &[u8]) -> Result<(), Failure> {
        let limit = self.caller.limits().max_key_bytes;
        if key.is_empty() {
            Err(Failure::invalid(format!("the {what} is empty; keys have 1 to {limit} bytes")))
        } else if key.len() > limit {
            Err(Error::TooLarge { what, size: key.len(), limit, option: "max_key_bytes" }.into())
        } else {
            Ok(())
        }
    }

    /// Checks the lengths of the parameters that name keys or begins of keys. Empty ones pass:
    /// what they stand for is the route's to say.
    pub(in crate::network) fn check_query_keys(
        &self,
        query: &Query,
        names: &[&'static str],
    ) -> Result<(), Failure> {
        let given = names.iter().filter_map(|name| Some((*name, query.bytes(name)?)));
        let mut keys = given.filter(|(_, key)| !key.is_empty());
        keys.try_for_each(|(name, key)| self.check_key(name, key))
    }

    /// Returns the idempotency key and stamp that make the write apply at most once.
    pub(in crate::network) fn idempotency(&self) -> Result<Option<Idempotency>, Failure> {
        let only = |name: &'static str, shown: &str| {
            let mut values = self.request.headers().get_all(name);
            match (values.next(), values.next()) {
                (value, None) => Ok(value.map(header::HeaderValue::as_bytes)),
                (_, Some(_)) => Err(Failure::invalid(format!("there is more than one {shown}"))),
            }
        };
        let (key, stamp) = (only(KEY_HEADER, "Idempotency-Key")?, only(STAMP_HEADER, "X-Kvorum-Stamp")?);
        Ok(self.caller.stamped_idempotency(key, stamp)?)
    }

    /// Returns the caller, whose write carries [`Self::idempotency`].
    pub(in crate::network) fn caller_once(&self) -> Result<Caller, Failure> {
        Ok(self.caller.once(self.idempotency()?))
    }

    /// The body of a call that carries JSON, read as `T`.
    ///
    /// The content type is not looked at: the calls are to work with a bare `curl -d`.
    pub(in crate::network) async fn json<T: DeserializeOwned + Send + 'static>(
        &mut self,
        permit: &mut RequestPermit,
        expected: &'static str,
    ) -> Result<T, Failure> {
        let body = self.json_body(permit).await?;
        offload(body.len(), move || read_json(&body, expected)).await
    }

    /// [`Self::json`] for a body of many small objects, each of which takes up to
    /// `object_bytes` once it is read: many times the two bytes of its braces.
    pub(in crate::network) async fn json_of_objects<T: DeserializeOwned + Send + 'static>(
        &mut self,
        permit: &mut RequestPermit,
        expected: &'static str,
        object_bytes: usize,
    ) -> Result<T, Failure> {
        let body = self.json_body(permit).await?;
        self.hold(permit, json_path::count_objects(&body).saturating_mul(object_bytes))?;
        offload(body.len(), move || read_json(&body, expected)).await
    }

    async fn json_body(&mut self, permit: &mut RequestPermit) -> Result<Bytes, Failure> {
        let limit = BodyLimit {
            what: "request body",
            bytes: self.caller.limits().max_request_bytes,
            option: "max_request_bytes",
        };
        self.body(permit, limit).await
    }

    /// The body's bytes, counted as held by `permit`.
    ///
    /// # Errors
    /// `TooLarge` as soon as it is known, without keeping more than the limit;
    /// `Overloaded` before anything is read, if the length was announced.
    pub(in crate::network) async fn body(
        &mut self,
        permit: &mut RequestPermit,
        limit: BodyLimit,
    ) -> Result<Bytes, Failure> {
        let too_large = |size| {
            Failure::from(Error::TooLarge {
                what: limit.what,
                size,
                limit: limit.bytes,
                option: limit.option,
            })
        };
        // Actix has refused a malformed Content-Length already.
        let announced: Option<usize> = self
            .request
            .headers()
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.trim().parse().ok());
        if let Some(size) = announced.filter(|size| *size > limit.bytes) {
            return Err(too_large(size));
        }
        self.hold(permit, announced.unwrap_or(0))?;
        self.caller.note_upload(announced.unwrap_or(0))?;

        let patience = self.shared.body_patience;
        let mut deadline = pin!(tokio::time::sleep(patience));
        let Some(first) = next_chunk(&mut self.payload, deadline.as_mut(), patience).await? else {
            return Ok(Bytes::new());
        };
        if announced == Some(first.len()) {
            return Ok(first);
        }
        // Memory follows what arrived, not what was announced.
        let mut body =
            BytesMut::with_capacity(first.len().max(BODY_PROGRESS_BYTES.min(announced.unwrap_or(0))));
        let mut progress = 0;
        let mut chunk = first;
        loop {
            let size = body.len() + chunk.len();
            if size > limit.bytes {
                return Err(too_large(size));
            }
            if announced.is_none() {
                self.hold(permit, chunk.len())?;
                self.caller.note_upload(chunk.len())?;
            }
            body.extend_from_slice(&chunk);
            progress += chunk.len();
            if progress >= BODY_PROGRESS_BYTES {
                progress = 0;
                deadline.as_mut().reset(tokio::time::Instant::now() + patience);
            }
            match next_chunk(&mut self.payload, deadline.as_mut(), patience).await? {
                Some(next) => chunk = next,
                None => return Ok(body.freeze()),
            }
        }
    }
}

/// Refuses a call that is meant for another cluster: the client knows addresses of both.
fn check_cluster(service: &Service, meant: &header::HeaderValue) -> Result<(), Failure> {
    let meant = meant.to_str().unwrap_or_default();
    match service.cluster_id() {
        Some(cluster) if cluster != meant => {
            let node = service.node_id();
            let message = format!("node {node} belongs to cluster {cluster}, and the call is for {meant}");
            Err(Error::Conflict { code: "wrong_cluster", message }.into())
        }
        Some(_) | None => Ok(()),
    }
}

/// How long a client waits for its answer.
fn patience(given: &header::HeaderValue) -> Result<Duration, Failure> {
    let millis = given.to_str().ok().and_then(|text| text.parse().ok()).filter(|millis| *millis > 0);
    let refusal =
        || Failure::invalid(format!("{TIMEOUT} must be a whole number of milliseconds, at least 1"));
    millis.map(Duration::from_millis).ok_or_else(refusal)
}

fn read_json<T: DeserializeOwned>(body: &[u8], expected: &str) -> Result<T, Failure> {
    serde_json::from_slice(body).map_err(|error| {
        let place =
            json_path::locate::<T>(body, &error).map(|place| format!("{place}: ")).unwrap_or_default();
        let error: String = error.to_string().chars().take(256).collect();
        Failure::invalid(format!("the body must be JSON such as {expected}: {place}{error}"))
    })
}

/// The body's next bytes; `None` at its end.
async fn next_chunk(
    payload: &mut Payload,
    mut deadline: Pin<&mut tokio::time::Sleep>,
    patience: Duration,
) -> Result<Option<Bytes>, Failure> {
    poll_fn(|cx| match Pin::new(&mut *payload).poll_next(cx) {
        Poll::Ready(Some(Ok(chunk))) => Poll::Ready(Ok(Some(chunk))),
        Poll::Ready(Some(Err(error))) => Poll::Ready(Err(Failure::BodyBroken(error.to_string()))),
        Poll::Ready(None) => Poll::Ready(Ok(None)),
        Poll::Pending => deadline.as_mut().poll(cx).map(|()| Err(Failure::BodyStalled(patience))),
    })
    .await
}
