//! The interceptor that every call of etcd's API passes, over gRPC and in JSON alike.
//!
//! It knows the table of methods and hardly anything of what they do: it counts calls by method and outcome,
//! asks the node's [`Gate`] for their places, refuses those that demand a leader while there is none, keeps
//! deadlines, and ends streams when the node stops. Who asks is the services' business: etcd tells of some
//! mistakes in a request first.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::header::HeaderName;
use hyper::{HeaderMap, Request, Response};
use kvorum_etcd_proto::gateway::{PromptBody, Refusal};
use kvorum_etcd_proto::{Method, inflated, method, take_gzip};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::{Service, StdError};
use tonic::{Code, Status};

use super::connection::{Answering, Connection};
use super::long_running::{Standing, Waiting};
use super::metered_body::Metered;
use super::metrics::{MAY_WAIT, OTHER, Traffic, name_of};
use super::request_body::{Arriving, CallBytes, Streamed, Upload, Weighed, examined};
use super::request_context::Envelope;
use super::response_body::{Leaving, Remade, trailers};
use crate::admission::connections::Pass;
use crate::admission::controller::{Api, Gate};
use crate::admission::request_metrics::Passage;
use crate::admission::request_tracker::{Front, Visit};
use crate::admission::semaphore::Permit;
use crate::etcd_api::{Dispatch, MAX_STREAMED_BYTES, ResponseFuture};
use crate::grpc_status::{no_leader, stopped, too_many};
use crate::limit::Bound;
use crate::memory_budget::AnswerBytes;

/// The call whose request may become much larger than it is.
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The header by which a call demands a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// A call that has come in: counted when this is dropped, and in flight until then.
#[derive(Debug)]
struct Ongoing {
    passage: Passage,
    name: &'static str,
    /// The place of a simple call among those in flight, or of a stream among those of its connection.
    place: Option<Permit>,
    /// The place of a call that may wait, instead.
    standing: Option<Arc<Mutex<Standing>>>,
    code: Option<Code>,
    visit: Option<Arc<Visit>>,
}

impl Ongoing {
    /// Notes the outcome that headers or trailers tell, if they do.
    fn note(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS) {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }
}

impl Drop for Ongoing {
    fn drop(&mut self) {
        // Without an outcome, the caller has gone before there was one.
        if let Some(code) = self.code {
            self.passage.outcome = name_of(code);
        }
        if let Some(visit) = &self.visit {
            visit.end(self.passage.outcome);
        }
    }
}

/// Lets calls through to the services. Clones share what they count.
#[derive(Clone)]
pub(in crate::etcd_api) struct Interceptor {
    shared: Arc<Shared>,
    /// True if its answers are made into others, and do not leave as they are.
    is_inner: bool,
}

struct Shared {
    services: Dispatch,
    gate: Arc<Gate>,
    traffic: Arc<Traffic>,
    /// The largest message of a call.
    max_message_bytes: usize,
    /// The time that each 64 KiB of a simple call's body may take.
    body_patience: Duration,
    /// Tells whether a leader is confirmed, without asking anybody.
    has_leader: Box<dyn Fn() -> bool + Send + Sync>,
    closed: watch::Sender<bool>,
}

impl Interceptor {
    /// An interceptor before `services`.
    pub(in crate::etcd_api) fn new(
        services: Dispatch,
        gate: Arc<Gate>,
        traffic: Traffic,
        max_message_bytes: usize,
        body_patience: Duration,
        has_leader: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let (traffic, has_leader) = (Arc::new(traffic), Box::new(has_leader));
        let closed = watch::Sender::new(false);
        let shared = Shared { services, gate, traffic, max_message_bytes, body_patience, has_leader, closed };
        Self { shared: Arc::new(shared), is_inner: false }
    }

    /// The same for a caller that makes other answers of those that it gives.
    #[must_use]
    pub(in crate::etcd_api) fn inner(&self) -> Self {
        Self { is_inner: true, ..self.clone() }
    }

    /// The bounds of the node.
    pub(in crate::etcd_api) fn gate(&self) -> &Arc<Gate> {
        &self.shared.gate
    }

    /// Counts all that comes through.
    pub(in crate::etcd_api) fn traffic(&self) -> &Arc<Traffic> {
        &self.shared.traffic
    }

    /// Ends all streams and refuses new ones; simple calls go on.
    pub(in crate::etcd_api) fn close(&self) {
        self.shared.closed.send_replace(true);
    }

    /// The body of a call's only request, counted.
    fn arriving<B>(&self, name: &str, body: Metered<B, Upload>, is_gzip: bool, bytes: &CallBytes) -> Body
    where
        B: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + Unpin + 'static,
    {
        let pass = body.meter.pass().filter(|_| is_gzip).cloned();
        let body = self.prompt(body, bytes);
        if !is_gzip {
            return self.weighed(name, body, bytes);
        }
        // The message counts besides as it was before it was compressed. A refusal stays what it is.
        let body = among_strangers(inflated(body, self.shared.max_message_bytes), pass).map_err(Refusal);
        self.weighed(name, self.prompt(body, bytes), bytes)
    }

    /// The requests of a stream, counted.
    fn streamed(&self, body: Body) -> Body {
        Body::new(Streamed::new(body, CallBytes::of(&self.gate().streamed, &self.gate().refusals)))
    }

    /// Counts `body` as it arrives, and gives it up if it stalls: a call that never ends to arrive
    /// would hold its place for good.
    fn prompt<B>(&self, body: B, bytes: &CallBytes) -> PromptBody<Metered<B, Arriving>> {
        PromptBody::new(Arriving::protobuf(body, bytes.clone()), self.shared.body_patience)
    }

    /// Counts the operations too, if the call may have many.
    fn weighed<B>(&self, name: &str, body: B, bytes: &CallBytes) -> Body
    where
        B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static,
    {
        if name == TXN {
            Body::new(Weighed::new(body, bytes.clone(), self.shared.max_message_bytes))
        } else {
            Body::new(body)
        }
    }

    /// Refuses a simple call that demands a leader while there is none. Streams outlast an
    /// election, and their services end them.
    fn check_leader(&self, streams: bool, headers: &HeaderMap) -> Result<(), Status> {
        if !streams && demands_leader(headers) && !(self.shared.has_leader)() {
            Err(no_leader())
        } else {
            Ok(())
        }
    }

    /// Counts a call that begins, and takes note of it where that is done.
    fn begin(&self, name: &'static str, streams: bool, envelope: &mut Envelope) -> Ongoing {
        self.visit(name, streams, envelope);
        let visit = envelope.visit.clone();
        Ongoing { passage: self.traffic().begin(name), name, place: None, standing: None, code: None, visit }
    }

    /// Begins the visit of a call, unless it has one.
    fn visit(&self, name: &'static str, streams: bool, envelope: &mut Envelope) {
        if let (Some(visits), None) = (&self.gate().visits, &envelope.visit) {
            let front = Front { name: if self.is_inner { "json" } else { "grpc" }, streams };
            envelope.visit = Some(visits.begin(front, || name.into(), envelope.client.addr));
        }
    }

    /// The place of a simple call among those in flight. Strangers have their own, and leave these to others.
    fn place(&self, name: &str, envelope: &Envelope) -> Result<Option<Permit>, Status> {
        let place = envelope.pass().is_none().then(|| self.gate().admit(Api::Etcd, "POST", name));
        place.transpose().map_err(|_| too_many(Bound::Requests))
    }

    /// Lets a call in JSON send its body, which is read before the call comes here.
    ///
    /// # Errors
    /// When there is no place for it, or its user has too much in flight; the call is counted then.
    pub(in crate::etcd_api) fn expect(
        &self,
        method: &Method,
        envelope: &mut Envelope,
    ) -> Result<Upload, Status> {
        let (json, streams) = (self.inner(), method.client_streaming || method.server_streaming);
        if !streams {
            json.visit(method.path, streams, envelope);
        }
        let expected = Upload::of(envelope).and_then(|upload| {
            let mut upload = upload.unwrap_or_default();
            upload.place = if method.client_streaming { None } else { self.place(method.path, envelope)? };
            Ok(upload)
        });
        expected.inspect_err(|status| json.begin(method.path, streams, envelope).code = Some(status.code()))
    }

    /// Gives the call its place: a simple one at the gate, a stream in its connection if that has a bound.
    fn admit(&self, call: &mut Ongoing, streams: bool, envelope: &mut Envelope) -> Result<(), Status> {
        let (gate, closed) = (self.gate(), &self.shared.closed);
        if streams {
            if *closed.borrow() {
                return Err(stopped());
            }
            call.place =
                envelope.connection.as_ref().map(|connection| connection.last(&gate.refusals)).transpose()?;
            return Ok(());
        }
        let place = self.place(call.name, envelope)?;
        if !MAY_WAIT.contains(&call.name) {
            call.place = place;
            return Ok(());
        }
        let standing = call.standing.insert(Arc::new(Mutex::new(Standing::InFlight { _place: place })));
        envelope.waiting = Some(Waiting {
            standing: Arc::downgrade(standing),
            gate: Arc::clone(gate),
            connection: envelope.connection.clone(),
            closed: closed.subscribe(),
            visit: call.visit.clone(),
        });
        Ok(())
    }
}

impl Service<Request<Body>> for Interceptor {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = method(request.uri().path());
        // Methods that are not etcd's may stream (reflection does), and are cheap.
        let streams = method.is_none_or(|method| method.client_streaming || method.server_streaming);
        let head_bytes =
            request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        self.traffic().note_client(streams, request.headers());
        let leader = self.check_leader(streams, request.headers());
        let envelope: &mut Envelope = request.extensions_mut().get_mut().expect("each call has an envelope");
        let connection = envelope.connection.clone();
        let (inflight, refusals) = (self.gate().memory_of(envelope.client.holder()), &self.gate().refusals);
        let mut call = self.begin(method.map_or(OTHER, |method| method.path), streams, envelope);
        let admitted = self.admit(&mut call, streams, envelope).and(leader);
        let no_room = || CallBytes::of(inflight, refusals).refuse(0);
        let admitted = admitted.and_then(|()| {
            envelope.head = inflight.hold_answer(head_bytes).ok_or_else(no_room)?;
            // A body in JSON is counted as it was sent.
            if self.is_inner { Ok(None) } else { Upload::of(envelope) }
        });
        let upload = match admitted {
            Ok(upload) => upload,
            Err(status) => {
                call.code = Some(status.code());
                return Box::pin(async move { Ok(status.into_http()) });
            }
        };
        let pass = envelope.pass().cloned();
        let deadline = deadline(request.headers());
        let ending = streams.then(|| ending(self.shared.closed.subscribe(), deadline, pass.clone()));
        let has_one_request = method.is_some_and(|method| !method.client_streaming);
        let bytes = has_one_request.then(|| CallBytes::of(inflight, refusals));
        let remade = (self.is_inner && streams).then(|| (inflight.hold(), refusals.clone()));
        let (name, is_inner) = (call.name, self.is_inner);
        let traffic = streams.then(|| Arc::clone(self.traffic()));
        let is_gzip = take_gzip(request.headers_mut());
        let is_examined = pass.is_some() && has_one_request && !is_inner;
        let examination = is_examined.then(|| Envelope::examination(&request)).flatten();
        let mut answer = self.shared.services.call(request.map(|body| {
            let Some(bytes) = &bytes else {
                let body = if let Some(meter) = upload { Body::new(Metered { body, meter }) } else { body };
                let body = self.streamed(self.traffic().receiving(name, body));
                if !is_gzip {
                    return body;
                }
                return self.streamed(among_strangers(inflated(body, MAX_STREAMED_BYTES), pass.clone()));
            };
            let body = examined(body, examination);
            self.arriving(name, Metered { body, meter: upload.unwrap_or_default() }, is_gzip, bytes)
        }));
        if pass.is_some() {
            answer = Box::pin(async move {
                tokio::select! {
                    biased;
                    status = displaced(pass) => Ok(status.into_http()),
                    response = answer => response,
                }
            });
        }
        Box::pin(async move {
            let response = match deadline {
                None => answer.await,
                Some(deadline) => tokio::time::timeout(deadline, answer)
                    .await
                    .unwrap_or_else(|_| Ok(time_is_up().into_http())),
            };
            let Ok(mut response) = response;
            if !streams {
                call.passage.answered();
            }
            let counted = response.extensions_mut().remove::<AnswerBytes>().unwrap_or_default();
            call.note(response.headers());
            Ok(response.map(|body| {
                if call.code.is_some() {
                    return body;
                }
                let body = if let Some(traffic) = traffic { traffic.sending(name, body) } else { body };
                let body = match remade {
                    Some((held, refusals)) => Body::new(Remade::new(body, held, refusals)),
                    None => body,
                };
                let answering = connection.as_ref().filter(|_| !streams).map(Connection::answer);
                let body = Leaving::new(body, name, bytes.filter(|_| !streams), counted, connection);
                let body = if is_inner { body.in_one_piece() } else { body };
                Body::new(Passing { body, call, ending, answering })
            }))
        })
    }
}

/// Counts `body` with the call of `pass`, if that is a stranger's.
fn among_strangers(body: Body, pass: Option<Arc<Pass>>) -> Body {
    let Some(pass) = pass else { return body };
    Body::new(body.map_frame(move |frame| {
        pass.grow(frame.data_ref().map_or(0, Bytes::len));
        frame
    }))
}

/// Ends a stream before its time, with the reason, as soon as it has to.
type Ending = Pin<Box<dyn Future<Output = Status> + Send>>;

/// When the node stops, after the time that the caller allows, or when a stranger has to make room.
fn ending(mut closed: watch::Receiver<bool>, deadline: Option<Duration>, pass: Option<Arc<Pass>>) -> Ending {
    let deadline = deadline.map(tokio::time::sleep);
    Box::pin(async move {
        let expired = async {
            match deadline {
                Some(deadline) => deadline.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            // The sender lives as long as the interceptor; one that is gone has closed too.
            _ = closed.wait_for(|closed| *closed) => stopped(),
            () = expired => time_is_up(),
            status = displaced(pass) => status,
        }
    })
}

/// Waits until the call of `pass` has to make room; for ever if it is no stranger's.
async fn displaced(pass: Option<Arc<Pass>>) -> Status {
    match pass {
        Some(pass) => pass.displaced().await,
        None => std::future::pending().await,
    }
    too_many(Bound::Strangers)
}

fn time_is_up() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The body of an answer, watched for its outcome.
struct Passing {
    body: Leaving<Body>,
    call: Ongoing,
    /// Only streams end before their time.
    ending: Option<Ending>,
    /// Only simple calls are to leave at once.
    answering: Option<Answering>,
}

impl HttpBody for Passing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.call.code.is_some() {
            return Poll::Ready(None);
        }
        if let Some(answering) = &mut self.answering {
            answering.progress();
        }
        if let Some(ending) = &mut self.ending
            && let Poll::Ready(status) = ending.as_mut().poll(context)
        {
            self.call.code = Some(status.code());
            // Cannot fail: the message is plain text, and there is no metadata.
            return Poll::Ready(Some(trailers(&status)));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.call.note(trailers);
                }
            }
            Some(Err(status)) => self.call.code = Some(status.code()),
            None => self.call.code = Some(Code::Ok),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        // Only having read to the end tells the outcome.
        self.call.code.is_some()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Tells whether the call with these `headers` demands that there is a leader.
pub(in crate::etcd_api) fn demands_leader(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// The time that the caller allows, as the protocol writes it: up to eight digits and a unit.
///
/// Any other text is no deadline here; the caller keeps its own in any case.
pub(in crate::etcd_api) fn deadline(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let amount: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(amount * 3_600),
        "M" => Duration::from_secs(amount * 60),
        "S" => Duration::from_secs(amount),
        "m" => Duration::from_millis(amount),
        "u" => Duration::from_micros(amount),
        "n" => Duration::from_nanos(amount),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;

    use super::super::metrics::tests::CallCount;
    use super::*;
    use crate::admission::controller::LIVED_BY;
    use crate::memory_budget::InflightBytes;

    fn interceptor(has_leader: bool) -> Interceptor {
        let gate = crate::etcd_api::tests::gate(2, &InflightBytes::new(1 << 20));
        let traffic = Traffic::new(&gate, false);
        Interceptor::new(Dispatch::default(), gate, traffic, 1 << 10, Duration::from_secs(1), move || {
            has_leader
        })
    }

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(HeaderName::from_static(name), value.parse().unwrap())])
    }

    #[test]
    fn deadlines_are_read_in_all_units_and_nothing_else_is() {
        let written = |text| deadline(&headers("grpc-timeout", text));
        assert_eq!(written("2H"), Some(Duration::from_secs(7_200)));
        assert_eq!(written("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(written("3M"), Some(Duration::from_secs(180)));
        assert_eq!(written("4S"), Some(Duration::from_secs(4)));
        assert_eq!(written("5m"), Some(Duration::from_millis(5)));
        assert_eq!(written("6u"), Some(Duration::from_micros(6)));
        assert_eq!(written("7n"), Some(Duration::from_nanos(7)));
        for text in ["", "S", "5", "5s", "-5S", "+5S", "123456789S", "5 S", "ü"] {
            assert_eq!(written(text), None, "{text:?}");
        }
        assert_eq!(deadline(&HeaderMap::new()), None);
    }

    #[test]
    fn simple_calls_that_demand_a_leader_are_refused_without_one() {
        let demanding = headers("hasleader", "true");
        let refusal = interceptor(false).check_leader(false, &demanding).unwrap_err();
        assert_eq!((refusal.code(), refusal.message()), (Code::Unavailable, "etcdserver: no leader"));
        interceptor(true).check_leader(false, &demanding).unwrap();
        interceptor(false).check_leader(true, &demanding).unwrap();
        interceptor(false).check_leader(false, &headers("hasleader", "false")).unwrap();
        interceptor(false).check_leader(false, &HeaderMap::new()).unwrap();
    }

    #[test]
    fn calls_that_are_told_apart_by_name_exist() {
        assert!(MAY_WAIT.iter().chain([&TXN]).all(|path| method(path).is_some()));
        for (begin, end) in LIVED_BY.iter().filter(|(begin, _)| begin.contains('.')) {
            let meant = kvorum_etcd_proto::METHODS
                .iter()
                .filter(|it| it.path.starts_with(begin) && it.path.ends_with(end));
            assert_eq!(meant.count(), 1, "{begin}{end}");
        }
    }

    #[test]
    fn places_are_given_back_and_outcomes_counted_once() {
        let interceptor = interceptor(true);
        let path = "/etcdserverpb.KV/Put";
        let admit = |name, streams| {
            let envelope = &mut Envelope::new(crate::admission::client_info::Client::default(), None, None);
            let mut call = interceptor.begin(name, streams, envelope);
            interceptor
                .admit(&mut call, streams, envelope)
                .inspect_err(|status| call.code = Some(status.code()))?;
            Ok::<_, Status>(call)
        };
        let one = admit(path, false).unwrap();
        let mut two = admit(path, false).unwrap();
        let refusal = admit(path, false).unwrap_err();
        assert_eq!(
            (refusal.code(), refusal.message()),
            (Code::ResourceExhausted, "etcdserver: too many requests")
        );
        assert_eq!(refusal.metadata().get("kvorum-limit").unwrap(), "inflight_requests");
        let revoke = "/etcdserverpb.Lease/LeaseRevoke";
        drop(admit(revoke, false).expect("others live by it"));
        admit(OTHER, true).unwrap().code = Some(Code::Ok);
        assert_eq!(interceptor.traffic().inflight(), 2);
        two.code = Some(Code::Ok);
        drop((one, two));
        assert_eq!(interceptor.traffic().inflight(), 0);
        let count = |method, code| CallCount { method, code, count: 1 };
        assert_eq!(
            interceptor.traffic().counts(),
            [
                count(path, Code::Ok),
                count(path, Code::Cancelled),
                count(path, Code::ResourceExhausted),
                count(revoke, Code::Cancelled),
                count(OTHER, Code::Ok)
            ]
        );
    }

    #[tokio::test]
    async fn the_refusal_of_a_compressed_request_says_what_is_wrong() {
        let interceptor = interceptor(true);
        // Longer than it may be, and no gzip.
        for (sent, code, message) in [
            (&b"\x01\0\0\x04\x01"[..], Code::ResourceExhausted, "received message larger than max"),
            (b"\x01\0\0\0\x04\0\0\0\0", Code::Internal, "failed to decompress"),
        ] {
            for name in ["/etcdserverpb.KV/Put", TXN] {
                let bytes = CallBytes::of(interceptor.gate().memory(), &interceptor.gate().refusals);
                let body = Metered { body: Body::new(Full::from(sent)), meter: Upload::default() };
                let arriving = interceptor.arriving(name, body, true, &bytes);
                let refusal = arriving.collect().await.unwrap_err();
                assert!(refusal.code() == code && refusal.message().contains(message), "{refusal:?}");
            }
        }
    }
}
