//! The per-request context of HTTP handlers: credentials, admission, body and query.
//!
//! Handlers take an [`HttpRequestContext`] instead of Actix's extractors. Every limit is then enforced in one
//! place and in the right order (route, credentials, admission, body), and every rejection has the documented
//! format.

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
use kvorum_api::ErrorCode;
use kvorum_config::{ConsoleMode, KEY_BYTES_CEILING};
use kvorum_core::auth::Request;
use kvorum_core::command::Idempotency;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{JSON_PERCENT, Reservation};
use kvorum_json::Outline;
use serde::de::DeserializeOwned;

use super::connection::Connection;
use super::json_path;
use super::offload::offload;
use super::query::{self, Query};
use crate::admission::connections::AuthState;
use crate::admission::controller::Api;
use crate::admission::request_tracker::TrackedRequest;
use crate::network::error::HttpError;
use crate::service::stamps::{KEY_HEADER, STAMP_HEADER};
use crate::service::{Caller, Connectivity, Credentials, MetricsVisibility, Service};

/// The body timeout restarts after every this many bytes.
const BODY_PROGRESS_BYTES: usize = 64 << 10;

/// Maximum size of a body that holds only numbers and the addresses of members.
const MAX_SMALL_BODY_BYTES: usize = 64 << 10;

/// Maximum size of a body that holds one key, or credentials. It fits the longest key with every byte escaped to six.
pub(in crate::network) const MAX_NAME_BODY_BYTES: usize = 8 * KEY_BYTES_CEILING;

/// The header in which a client sends its timeout, in milliseconds.
const TIMEOUT_HEADER: &str = "x-kvorum-timeout-ms";

/// The header in which a client names the cluster that it expects.
const CLUSTER_HEADER: &str = "x-kvorum-cluster";

/// The service and options shared by all requests of a worker.
pub(in crate::network) struct Shared {
    /// The service layer. Handlers use their [`Caller`] instead.
    pub(in crate::network) service: Arc<Service>,
    /// Timeout for receiving each [`BODY_PROGRESS_BYTES`] of a body.
    pub(in crate::network) body_timeout: Duration,
    /// Timeout for the client to read one chunk of a large response.
    pub(in crate::network) stall_timeout: Duration,
    /// What the web console is allowed to do.
    pub(in crate::network) console: ConsoleMode,
}

/// A request's in-flight slot and memory reservation, released on drop.
#[derive(Debug)]
pub(in crate::network) struct RequestPermit {
    _slot: Reservation,
    pub(in crate::network) reservation: Reservation,
}

impl RequestPermit {
    /// Rejects a request for which not even an idle node has `bytes` more.
    fn check_fits(&self, bytes: usize) -> Result<(), Error> {
        let Some(limit) = self.reservation.exceeded_limit(bytes) else { return Ok(()) };
        Err(Error::never_fits(self.reservation.bytes().saturating_add(bytes), limit, "max_inflight_bytes"))
    }
}

/// The size limit of a request body, with the names for its error message.
#[derive(Debug, Clone, Copy)]
pub(in crate::network) struct BodyLimit {
    /// What the error calls the body.
    pub(in crate::network) what: &'static str,
    /// The maximum size.
    pub(in crate::network) bytes: usize,
    /// The option that sets the limit.
    pub(in crate::network) option: &'static str,
}

impl BodyLimit {
    /// Rejects a body of `size` bytes if that exceeds the limit.
    fn check(self, size: usize) -> Result<(), HttpError> {
        if size > self.bytes {
            return Err(
                Error::TooLarge { what: self.what, size, limit: self.bytes, option: self.option }.into()
            );
        }
        Ok(())
    }
}

/// The context that a handler receives.
pub(in crate::network) struct HttpRequestContext {
    /// The request line and headers.
    pub(in crate::network) request: HttpRequest,
    /// Shared by all requests of the worker.
    pub(in crate::network) shared: Rc<Shared>,
    /// The client's identity, through which every service call goes.
    caller: Caller,
    /// Tracks the request, if tracking is enabled.
    tracked: Option<Arc<TrackedRequest>>,
    payload: Payload,
}

/// The context of a request that needs no credentials. Only public routes, which report on the node itself,
/// take it.
pub(in crate::network) struct PublicRequest(HttpRequestContext);

impl From<HttpRequestContext> for PublicRequest {
    fn from(ctx: HttpRequestContext) -> Self {
        Self(ctx)
    }
}

impl PublicRequest {
    /// Returns the request line and headers.
    pub(in crate::network) fn request(&self) -> &HttpRequest {
        &self.0.request
    }

    /// Returns the service, for calls that need no authorization.
    pub(in crate::network) fn service(&self) -> &Arc<Service> {
        &self.0.shared.service
    }

    /// Returns what the web console is allowed to do.
    pub(in crate::network) fn console(&self) -> ConsoleMode {
        self.0.shared.console
    }

    /// Returns how much of the cluster's state the caller may see. It waits for a password check, but only
    /// briefly for other nodes.
    pub(in crate::network) async fn metrics_visibility(&self) -> MetricsVisibility {
        self.0.caller.metrics_visibility().await
    }

    /// See [`Caller::stamp`].
    pub(in crate::network) async fn stamp(&self) -> Result<String, Error> {
        self.0.caller.stamp().await
    }

    /// See [`HttpRequestContext::query`].
    pub(in crate::network) fn query(&self, allowed: &[&'static str]) -> Result<Query, HttpError> {
        self.0.query(allowed)
    }
}

impl HttpRequestContext {
    /// Builds the context from the request's credentials and timeout header.
    ///
    /// # Errors
    /// `wrong_cluster` if the request names another cluster, or an invalid-request error if its timeout
    /// header is malformed.
    pub(in crate::network) fn new(
        request: HttpRequest,
        payload: Payload,
        tracked: Option<Arc<TrackedRequest>>,
    ) -> Result<Self, HttpError> {
        let shared: &Rc<Shared> =
            request.app_data().expect("the server registers the worker's state with every app");
        let shared = Rc::clone(shared);
        let headers = request.headers();
        let caller = identify_caller(&shared.service, &request, tracked.clone());

        if let Some(cluster) = headers.get(CLUSTER_HEADER) {
            check_cluster(&shared.service, cluster)?;
        }

        let timeout = headers.get(TIMEOUT_HEADER).map(parse_timeout).transpose()?;
        let caller = caller.with_timeout(timeout.unwrap_or(Duration::MAX)).with_client_deadline(timeout);
        Ok(Self { request, shared, caller, tracked, payload })
    }

    /// Marks the tracked request as streaming and returns it. The stream holds it until it closes.
    pub(in crate::network) fn track_stream(&self) -> Option<Arc<TrackedRequest>> {
        self.charge_connection();
        self.tracked.clone().inspect(|tracked| tracked.mark_streaming())
    }

    fn charge_connection(&self) {
        Connection::from_request(&self.request).state.charge_to(self.caller.flow_key(), true);
    }

    /// Returns the caller.
    pub(in crate::network) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Waits until this node's connectivity to its cluster has been as bad as `limit` for some time.
    pub(in crate::network) fn connectivity_lost(
        &self,
        limit: Connectivity,
    ) -> impl Future<Output = ()> + Send + use<> {
        self.shared.service.wait_disconnected(limit)
    }

    /// Admits the request and returns its permit. Unauthenticated clients are rejected first, so their bodies
    /// are never read.
    pub(in crate::network) async fn admit(&self) -> Result<RequestPermit, HttpError> {
        self.caller.ensure_authenticated().await?;
        self.charge_connection();

        let admission = &self.shared.service.admission;
        let caller = self.caller.flow_key();
        let slot = admission.admit_headers(
            Api::Http,
            caller,
            self.request.method().as_str(),
            self.request.path(),
        )?;
        Ok(RequestPermit { _slot: slot, reservation: admission.memory_of(caller).reserve() })
    }

    /// Adds `bytes` to the memory reservation of `permit`.
    pub(in crate::network) fn reserve(
        &self,
        permit: &mut RequestPermit,
        bytes: usize,
    ) -> Result<(), HttpError> {
        if permit.reservation.grow(bytes) {
            return Ok(());
        }
        permit.check_fits(bytes)?;
        Err(self.caller.memory_error().into())
    }

    /// Admits a read without a body like [`Self::admit`], and waits for the memory of a page of up to `bytes` and of
    /// its JSON.
    pub(in crate::network) async fn reserve_page(
        &self,
        request: Request<'_>,
        bytes: usize,
    ) -> Result<RequestPermit, HttpError> {
        let mut permit = self.admit().await?;
        permit.reservation =
            self.caller.reserve_for_read(request, bytes + bytes * JSON_PERCENT / 100).await?;
        Ok(permit)
    }

    /// Parses the query string, accepting only the parameters in `allowed`.
    pub(in crate::network) fn query(&self, allowed: &[&'static str]) -> Result<Query, HttpError> {
        match self.request.uri().query() {
            None => Ok(Query::default()),
            Some(raw) => Query::parse(raw, allowed),
        }
    }

    /// Returns the key in the path after `prefix`, as raw bytes with slashes and dots preserved.
    pub(in crate::network) fn path_key(&self, prefix: &str) -> Result<Bytes, HttpError> {
        let key = self.unchecked_path_key(prefix)?;
        self.check_key("key", &key)?;
        Ok(key)
    }

    /// Like [`Self::path_key`], for a key of any length.
    pub(in crate::network) fn unchecked_path_key(&self, prefix: &str) -> Result<Bytes, HttpError> {
        // The router matched the decoded path. Read the key from the raw one, where an encoded slash is not a
        // separator and nothing is normalised.
        let raw = self.request.uri().path().strip_prefix(prefix).ok_or(HttpError::UnknownPath)?;
        Ok(query::decode_path_key(raw)?)
    }

    /// Parses the path segment `name` as a number.
    pub(in crate::network) fn path_number<T: FromStr>(&self, name: &str) -> Result<T, HttpError> {
        self.request
            .match_info()
            .get(name)
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| HttpError::invalid(format!("the path's {name} must be a whole number")))
    }

    /// Checks a key's length.
    pub(in crate::network) fn check_key(&self, what: &'static str, key: &[u8]) -> Result<(), HttpError> {
        let limit = self.caller.limits().max_key_bytes;
        if key.is_empty() {
            Err(HttpError::invalid(format!("the {what} is empty; keys have 1 to {limit} bytes")))
        } else if key.len() > limit {
            Err(Error::TooLarge { what, size: key.len(), limit, option: "max_key_bytes" }.into())
        } else {
            Ok(())
        }
    }

    /// Checks the lengths of the key and prefix parameters in `names`. Empty values pass, because their
    /// meaning depends on the route.
    pub(in crate::network) fn check_query_keys(
        &self,
        query: &Query,
        names: &[&'static str],
    ) -> Result<(), HttpError> {
        for &name in names {
            if let Some(key) = query.bytes(name)
                && !key.is_empty()
            {
                self.check_key(name, key)?;
            }
        }
        Ok(())
    }

    /// Returns the idempotency key and stamp that make the write apply at most once.
    pub(in crate::network) fn idempotency(&self) -> Result<Option<Idempotency>, HttpError> {
        let key = self.single_header(KEY_HEADER, "Idempotency-Key")?;
        let stamp = self.single_header(STAMP_HEADER, "X-Kvorum-Stamp")?;
        Ok(self.caller.stamped_idempotency(key, stamp)?)
    }

    /// Returns the value of the header `name`, which must not be repeated.
    fn single_header(&self, name: &'static str, display_name: &str) -> Result<Option<&[u8]>, HttpError> {
        let mut values = self.request.headers().get_all(name);
        let first = values.next();
        if values.next().is_some() {
            return Err(HttpError::invalid(format!("there is more than one {display_name}")));
        }
        Ok(first.map(header::HeaderValue::as_bytes))
    }

    /// Returns the caller, whose write carries [`Self::idempotency`].
    pub(in crate::network) fn idempotent_caller(&self) -> Result<Caller, HttpError> {
        Ok(self.caller.with_idempotency(self.idempotency()?))
    }

    /// Reads a body without keys, values or names of users, and parses it as JSON.
    ///
    /// The content type is ignored, so that a bare `curl -d` works.
    pub(in crate::network) async fn json<T: DeserializeOwned + Send + 'static>(
        &mut self,
        permit: &mut RequestPermit,
        expected: &'static str,
    ) -> Result<T, HttpError> {
        self.json_within(permit, expected, MAX_SMALL_BODY_BYTES).await
    }

    /// Like [`Self::json`], for a body of up to `max_bytes`. `max_request_bytes` applies too.
    pub(in crate::network) async fn json_within<T: DeserializeOwned + Send + 'static>(
        &mut self,
        permit: &mut RequestPermit,
        expected: &'static str,
        max_bytes: usize,
    ) -> Result<T, HttpError> {
        let body = self.json_body(permit, max_bytes).await?;
        offload(body.len(), move || read_json(&body, &Outline::of(&body), expected)).await
    }

    /// Like [`Self::json`], for a body of values in many small objects. Unless `check` rejects its outline, reserves
    /// `object_bytes` for each, because a parsed object is many times larger than its two braces.
    pub(in crate::network) async fn json_of_objects<T: DeserializeOwned + Send + 'static>(
        &mut self,
        permit: &mut RequestPermit,
        expected: &'static str,
        object_bytes: usize,
        check: fn(&Caller, &Outline) -> Result<(), Error>,
    ) -> Result<T, HttpError> {
        let body = self.json_body(permit, usize::MAX).await?;
        let outline = Outline::of(&body);
        check(&self.caller, &outline)?;
        self.reserve(permit, outline.containers.saturating_mul(object_bytes))?;
        offload(body.len(), move || read_json(&body, &outline, expected)).await
    }

    async fn json_body(&mut self, permit: &mut RequestPermit, max_bytes: usize) -> Result<Bytes, HttpError> {
        let configured = self.caller.limits().max_request_bytes;
        let option = if configured <= max_bytes { "max_request_bytes" } else { "not configurable" };
        self.body(permit, BodyLimit { what: "request body", bytes: configured.min(max_bytes), option }).await
    }

    /// Reads the body, and adds its size to the reservation of `permit`.
    ///
    /// # Errors
    /// [`Error::TooLarge`] as soon as the body is known to exceed the limit, without buffering more than
    /// that, or the whole memory budget. [`Error::Overloaded`] if that budget is exhausted; with a
    /// `Content-Length`, before anything is read, and after waiting.
    pub(in crate::network) async fn body(
        &mut self,
        permit: &mut RequestPermit,
        limit: BodyLimit,
    ) -> Result<Bytes, HttpError> {
        // An announced length is checked and reserved before anything is read.
        let content_length = self.content_length();
        limit.check(content_length.unwrap_or(0))?;
        self.reserve_announced(permit, content_length).await?;

        self.read_chunks(permit, limit, content_length).await
    }

    /// Returns the announced length of the body. Actix has already rejected a malformed one.
    fn content_length(&self) -> Option<usize> {
        let value = self.request.headers().get(header::CONTENT_LENGTH)?;
        value.to_str().ok()?.trim().parse().ok()
    }

    /// Charges the announced length of the body to the user's limits and to `permit`.
    async fn reserve_announced(
        &self,
        permit: &mut RequestPermit,
        content_length: Option<usize>,
    ) -> Result<(), HttpError> {
        let size = content_length.unwrap_or(0);
        permit.check_fits(size)?;
        self.caller.record_upload(size)?;

        // Only a request that holds no memory may wait for it, or waiting requests could block each other.
        if content_length.is_some() && permit.reservation.bytes() == 0 {
            let admission = &self.shared.service.admission;
            let timeout = self.caller.client_timeout();
            permit.reservation = admission.reserve_body(self.caller.flow_key(), size, timeout).await?;
            return Ok(());
        }
        self.reserve(permit, size)
    }

    /// Reads the body to its end. Without a `content_length`, each chunk is charged as it arrives.
    async fn read_chunks(
        &mut self,
        permit: &mut RequestPermit,
        limit: BodyLimit,
        content_length: Option<usize>,
    ) -> Result<Bytes, HttpError> {
        let timeout = self.shared.body_timeout;
        let mut deadline = pin!(tokio::time::sleep(timeout));
        let Some(first) = next_chunk(&mut self.payload, deadline.as_mut(), timeout).await? else {
            return Ok(Bytes::new());
        };

        // If the first chunk is the whole announced body, it is not copied.
        if content_length == Some(first.len()) {
            return Ok(first);
        }

        // Allocate as data arrives, not by the announced length.
        let mut body =
            BytesMut::with_capacity(first.len().max(BODY_PROGRESS_BYTES.min(content_length.unwrap_or(0))));
        let mut progress = 0;
        let mut chunk = first;
        loop {
            limit.check(body.len() + chunk.len())?;
            if permit.reservation.budget().must_give_way() {
                return Err(self.caller.memory_error().into());
            }
            if content_length.is_none() {
                self.reserve(permit, chunk.len())?;
                self.caller.record_upload(chunk.len())?;
            }
            body.extend_from_slice(&chunk);

            // The timeout restarts only after enough progress, so that a client cannot trickle its body.
            progress += chunk.len();
            if progress >= BODY_PROGRESS_BYTES {
                progress = 0;
                deadline.as_mut().reset(tokio::time::Instant::now() + timeout);
            }

            match next_chunk(&mut self.payload, deadline.as_mut(), timeout).await? {
                Some(next) => chunk = next,
                None => return Ok(body.freeze()),
            }
        }
    }
}

/// Returns the caller that presents the credentials of `request` and of its connection.
fn identify_caller(
    service: &Arc<Service>,
    request: &HttpRequest,
    tracked: Option<Arc<TrackedRequest>>,
) -> Caller {
    let presented = match request.headers().get(header::AUTHORIZATION) {
        Some(value) => Credentials::from_authorization(value.to_str().unwrap_or_default()),
        None => Credentials::default(),
    };
    let connection = Connection::from_request(request);
    let credentials = Credentials { client: connection.client(), ..presented };

    let preauth_permit = connection.auth_state.borrow().as_ref().and_then(AuthState::permit).cloned();
    service.caller(credentials).with_tracker(tracked).with_preauth(preauth_permit)
}

/// Rejects a request intended for another cluster, which happens when a client's endpoints span two clusters.
fn check_cluster(service: &Service, expected: &header::HeaderValue) -> Result<(), HttpError> {
    let expected = expected.to_str().unwrap_or_default();
    match service.cluster_id() {
        Some(cluster) if cluster != expected => {
            let node = service.node_id();
            let message =
                format!("node {node} belongs to cluster {cluster}, but the request is for {expected}");
            Err(Error::Conflict { code: ErrorCode::WrongCluster, message }.into())
        }
        Some(_) | None => Ok(()),
    }
}

/// Parses the client's timeout header.
fn parse_timeout(given: &header::HeaderValue) -> Result<Duration, HttpError> {
    let millis = given.to_str().ok().and_then(|text| text.parse().ok()).filter(|millis| *millis > 0);
    let invalid =
        || HttpError::invalid(format!("{TIMEOUT_HEADER} must be a whole number of milliseconds, at least 1"));
    millis.map(Duration::from_millis).ok_or_else(invalid)
}

fn read_json<T: DeserializeOwned>(body: &[u8], outline: &Outline, expected: &str) -> Result<T, HttpError> {
    // `curl -d @FILE` sends the file's byte order mark, which RFC 8259 lets a parser ignore.
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    kvorum_json::from_outlined(body, outline).map_err(|error| {
        let path = json_path::locate::<T>(body, &error).map_or_default(|path| format!("{path}: "));
        let error: String = error.to_string().chars().take(256).collect();
        HttpError::invalid(format!("the body must be JSON such as {expected}: {path}{error}"))
    })
}

/// Returns the body's next chunk, or `None` at its end.
async fn next_chunk(
    payload: &mut Payload,
    mut deadline: Pin<&mut tokio::time::Sleep>,
    timeout: Duration,
) -> Result<Option<Bytes>, HttpError> {
    poll_fn(|cx| match Pin::new(&mut *payload).poll_next(cx) {
        Poll::Ready(Some(Ok(chunk))) => Poll::Ready(Ok(Some(chunk))),
        Poll::Ready(Some(Err(error))) => Poll::Ready(Err(HttpError::BodyUnreadable(error.to_string()))),
        Poll::Ready(None) => Poll::Ready(Ok(None)),
        Poll::Pending => deadline.as_mut().poll(cx).map(|()| Err(HttpError::BodyStalled(timeout))),
    })
    .await
}
