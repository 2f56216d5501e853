//! The gate that every call passes, over gRPC and in JSON alike.
//!
//! It knows the table of methods and hardly anything of what they do: it counts calls by method
//! and outcome, refuses simple calls above a number in flight and those that demand a leader while
//! there is none, keeps deadlines, and ends streams when the node stops. Who asks is the services'
//! business: etcd tells of some mistakes in a request first.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use hyper::header::HeaderName;
use hyper::http::Extensions;
use hyper::{HeaderMap, Request, Response};
use kvorum_etcd_proto::gateway::{PromptBody, Refusal};
use kvorum_etcd_proto::{Method, inflated, method, take_gzip};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Code, Status};

use super::MAX_STREAMED_BYTES;
use super::arriving::{Arriving, CallBytes, Streamed, Weighed};
use super::connection::{Answering, Connection};
use super::leaving::{Leaving, Remade, trailers};
use super::refusals::{no_leader, stopped, too_many};
use super::traffic::{Calls, OTHER, Traffic, name_of};
use super::waiting::{Places, RequestPermit, Waiting};
use crate::edge::inflight::{AnswerBytes, Holder, InflightBytes, SharedBytes, UNCOUNTED_ANSWER_BYTES};
use crate::edge::pool::Permit;
use crate::edge::visits::{Front, Visit, Visits};

/// The simple calls that others live by: they end leases and turns, give room back, or mend the cluster. A
/// few of them find a place when all are taken.
const LIVED_BY: [&str; 12] = [
    "/etcdserverpb.Cluster/MemberAdd",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Cluster/MemberPromote",
    "/etcdserverpb.Cluster/MemberRemove",
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.Lease/LeaseRevoke",
    "/etcdserverpb.Maintenance/Alarm",
    "/etcdserverpb.Maintenance/MoveLeader",
    "/etcdserverpb.Maintenance/Status",
    "/v3electionpb.Election/Resign",
    "/v3lockpb.Lock/Unlock",
];

/// The simple calls that may wait for what others do.
const MAY_WAIT: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// The call whose request may become much larger than it is.
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The part of the bytes in flight that requests of streams may hold besides.
const STREAMED_SHARE: usize = 4;
/// Room for one at least, and its compressed form.
const LEAST_STREAMED: usize = 2 * MAX_STREAMED_BYTES;

/// The header by which a call demands a leader.
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// A call on its way: counted once, when it has ended, and in flight until then.
#[derive(Debug)]
struct Passage {
    calls: Arc<Calls>,
    name: &'static str,
    begun: Instant,
    /// How long it took until its answer was made; only a simple call has one answer.
    took: Option<Duration>,
    place: Option<Arc<RequestPermit>>,
    /// The place of a stream among those of its connection.
    _lasting: Option<Permit>,
    code: Option<Code>,
    visit: Option<Arc<Visit>>,
}

impl Passage {
    /// Notes the outcome that headers or trailers tell, if they do.
    fn note(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(Status::GRPC_STATUS) {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }
}

impl Drop for Passage {
    fn drop(&mut self) {
        // Without an outcome, the caller has gone before there was one.
        let code = self.code.unwrap_or(Code::Cancelled);
        self.calls.end(code, self.took.unwrap_or_else(|| self.begun.elapsed()));
        if let Some(place) = &self.place {
            place.leave();
        }
        if let Some(visit) = &self.visit {
            visit.end(name_of(code));
        }
    }
}

/// Tells whether a leader is confirmed, without asking anybody.
pub(super) type HasLeader = Arc<dyn Fn() -> bool + Send + Sync>;

/// Lets calls through to `S`. Clones share what they count.
#[derive(Clone)]
pub(super) struct Gate<S> {
    calls: S,
    traffic: Arc<Traffic>,
    bounds: Bounds,
    /// The bytes of simple calls, of which a caller takes no more than leaves some to others.
    inflight: SharedBytes,
    /// Those of streams' requests, which may wait for their ends for as long as they like, and must
    /// keep nobody else out.
    streamed: Arc<InflightBytes>,
    has_leader: HasLeader,
    /// Takes note of each call, if anybody does.
    visits: Option<Visits>,
    closed: watch::Sender<bool>,
    /// True if its answers are made into others, and do not leave as they are.
    is_inner: bool,
}

/// Counts the head of a request; an extension of it.
#[derive(Debug, Clone)]
struct HeadBytes {
    _held: AnswerBytes,
}

/// The costs that calls may cause.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// Simple calls that are carried out at a time, and as many besides that wait.
    pub(super) max_inflight: usize,
    /// The largest message of a call.
    pub(super) max_message_bytes: usize,
    /// The time that each 64 KiB of a simple call's body may take.
    pub(super) body_patience: Duration,
}

impl<S> Gate<S> {
    /// A gate before `calls`, whose simple ones hold bytes of `inflight`.
    pub(super) fn new(calls: S, bounds: Bounds, inflight: SharedBytes, has_leader: HasLeader) -> Self {
        let traffic = Arc::new(Traffic::new(Places::new(bounds.max_inflight)));
        let closed = watch::Sender::new(false);
        let streamed = InflightBytes::new((inflight.whole().max() / STREAMED_SHARE).max(LEAST_STREAMED));
        Self { calls, traffic, bounds, inflight, streamed, has_leader, visits: None, closed, is_inner: false }
    }

    /// The same gate, which lets `visits` take note of each call.
    #[must_use]
    pub(super) fn told_to(self, visits: Option<Visits>) -> Self {
        Self { visits, ..self }
    }

    /// A call begins.
    fn visit(&self, name: &'static str, streams: bool, extensions: &Extensions) -> Option<Arc<Visit>> {
        let visits = self.visits.as_ref()?;
        let from = extensions.get().and_then(|info: &TcpConnectInfo| info.remote_addr);
        let front = Front { name: if self.is_inner { "json" } else { "grpc" }, streams };
        Some(visits.begin(front, || name.into(), from))
    }

    /// The same gate for a caller that makes other answers of those that it gives.
    #[must_use]
    pub(super) fn inner(&self) -> Self
    where
        S: Clone,
    {
        Self { is_inner: true, ..self.clone() }
    }

    /// The bytes of a new stream's requests.
    pub(super) fn stream_bytes(&self) -> CallBytes {
        CallBytes::of(&self.streamed)
    }

    /// Counts all that comes through.
    pub(super) fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }

    /// Ends all streams and refuses new ones; simple calls go on.
    pub(super) fn close(&self) {
        self.closed.send_replace(true);
    }

    /// The body of a call's only request, counted.
    fn arriving(&self, name: &str, body: Body, is_gzip: bool, bytes: &CallBytes) -> Body {
        let body = self.prompt(body, bytes);
        if !is_gzip {
            return self.weighed(name, body, bytes);
        }
        // The message counts besides as it was before it was compressed. A refusal stays what it is.
        let body = inflated(body, self.bounds.max_message_bytes).map_err(Refusal);
        self.weighed(name, self.prompt(body, bytes), bytes)
    }

    /// The requests of a stream, counted.
    fn streamed(&self, body: Body) -> Body {
        Body::new(Streamed::new(body, self.stream_bytes()))
    }

    /// Counts `body` as it arrives, and gives it up if it stalls: a call that never ends to arrive
    /// would hold its place for good.
    fn prompt<B>(&self, body: B, bytes: &CallBytes) -> PromptBody<Arriving<B>> {
        PromptBody::new(Arriving::protobuf(body, bytes.clone()), self.bounds.body_patience)
    }

    /// Counts the operations too, if the call may have many.
    fn weighed<B>(&self, name: &str, body: B, bytes: &CallBytes) -> Body
    where
        B: HttpBody<Data = Bytes, Error = Status> + Send + Unpin + 'static,
    {
        if name == TXN {
            Body::new(Weighed::new(body, bytes.clone(), self.bounds.max_message_bytes))
        } else {
            Body::new(body)
        }
    }

    /// Counts the head of a call for as long as it exists, if it is long.
    fn count_head<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        let bytes = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        if bytes > UNCOUNTED_ANSWER_BYTES {
            let inflight = self.inflight.of(caller_at(request.extensions()));
            let bytes = inflight.hold_answer(bytes).ok_or_else(too_many)?;
            request.extensions_mut().insert(HeadBytes { _held: bytes });
        }
        Ok(())
    }

    /// Refuses a simple call that demands a leader while there is none. Streams outlast an
    /// election, and their services end them.
    fn check_leader(&self, streams: bool, headers: &HeaderMap) -> Result<(), Status> {
        if !streams && demands_leader(headers) && !(self.has_leader)() { Err(no_leader()) } else { Ok(()) }
    }

    /// Lets a call in that came by `connection`, if that has bounds of its own.
    fn admit(
        &self,
        method: Option<&Method>,
        streams: bool,
        connection: Option<&Connection>,
    ) -> Result<Passage, Status> {
        let name = method.map_or(OTHER, |method| method.path);
        let calls = self.traffic.calls(name);
        calls.begin();
        let (mut place, mut lasting) = (None, None);
        let refusal = if !streams {
            place = RequestPermit::take(self.traffic.places());
            if place.is_none() && LIVED_BY.contains(&name) {
                place = RequestPermit::take_spare(self.traffic.places());
            }
            place.is_none().then(too_many)
        } else if *self.closed.borrow() {
            Some(stopped())
        } else {
            let taken = connection.map(Connection::last).transpose();
            taken.map(|taken| lasting = taken).err()
        };
        let begun = Instant::now();
        let mut passage =
            Passage { calls, name, begun, took: None, place, _lasting: lasting, code: None, visit: None };
        match refusal {
            None => Ok(passage),
            Some(status) => {
                passage.code = Some(status.code());
                Err(status)
            }
        }
    }
}

impl<S> Service<Request<Body>> for Gate<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.calls.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = method(request.uri().path());
        // Methods that are not etcd's may stream (reflection does), and are cheap.
        let streams = method.is_none_or(|method| method.client_streaming || method.server_streaming);
        let connection = request.extensions().get::<Connection>().cloned();
        let visit = self.visit(method.map_or(OTHER, |method| method.path), streams, request.extensions());
        let mut passage = match self.admit(method, streams, connection.as_ref()) {
            Ok(passage) => passage,
            Err(status) => {
                if let Some(visit) = visit {
                    visit.end(name_of(status.code()));
                }
                return Box::pin(async move { Ok(status.into_http()) });
            }
        };
        if let Some(visit) = visit {
            request.extensions_mut().insert(Arc::clone(&visit));
            passage.visit = Some(visit);
        }
        let fits = self.check_leader(streams, request.headers()).and_then(|()| self.count_head(&mut request));
        if let Err(status) = fits {
            passage.code = Some(status.code());
            return Box::pin(async move { Ok(status.into_http()) });
        }
        if let Some(place) = &passage.place
            && MAY_WAIT.contains(&passage.name)
        {
            let (place, closed) = (Arc::clone(place), self.closed.subscribe());
            let (connection, visit) = (connection.clone(), passage.visit.clone());
            request.extensions_mut().insert(Waiting { place, connection, closed, visit });
        }
        let deadline = deadline(request.headers());
        let ending = streams.then(|| ending(self.closed.subscribe(), deadline));
        let has_one_request = method.is_some_and(|method| !method.client_streaming);
        let inflight = self.inflight.of(caller_at(request.extensions()));
        let bytes = has_one_request.then(|| CallBytes::of(inflight));
        let remade = (self.is_inner && streams).then(|| inflight.hold());
        let (name, is_inner) = (passage.name, self.is_inner);
        let is_gzip = take_gzip(request.headers_mut());
        let answer = self.calls.call(request.map(|body| match &bytes {
            Some(bytes) => self.arriving(name, body, is_gzip, bytes),
            None if is_gzip => self.streamed(inflated(self.streamed(body), MAX_STREAMED_BYTES)),
            None => self.streamed(body),
        }));
        Box::pin(async move {
            let response = match deadline {
                None => answer.await,
                Some(deadline) => tokio::time::timeout(deadline, answer)
                    .await
                    .unwrap_or_else(|_| Ok(time_is_up().into_http())),
            };
            let Ok(mut response) = response;
            passage.took = (!streams).then(|| passage.begun.elapsed());
            let counted = response.extensions_mut().remove::<AnswerBytes>().unwrap_or_default();
            passage.note(response.headers());
            Ok(response.map(|body| {
                if passage.code.is_some() {
                    return body;
                }
                let body = match remade {
                    Some(held) => Body::new(Remade::new(body, held)),
                    None => body,
                };
                let answering = connection.as_ref().filter(|_| !streams).map(Connection::answer);
                let body = Leaving::new(body, name, bytes.filter(|_| !streams), counted, connection);
                let body = if is_inner { body.in_one_piece() } else { body };
                Body::new(Passing { body, passage, ending, answering })
            }))
        })
    }
}

/// Ends a stream before its time, with the reason, as soon as it has to.
type Ending = Pin<Box<dyn Future<Output = Status> + Send>>;

/// When the node stops, or after the time that the caller allows.
fn ending(mut closed: watch::Receiver<bool>, deadline: Option<Duration>) -> Ending {
    let deadline = deadline.map(tokio::time::sleep);
    Box::pin(async move {
        let expired = async {
            match deadline {
                Some(deadline) => deadline.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            // The sender lives as long as the gate; a gate that is gone has closed too.
            _ = closed.wait_for(|closed| *closed) => stopped(),
            () = expired => time_is_up(),
        }
    })
}

fn time_is_up() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The body of an answer, watched for its outcome.
struct Passing {
    body: Leaving<Body>,
    passage: Passage,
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
        if self.passage.code.is_some() {
            return Poll::Ready(None);
        }
        if let Some(answering) = &mut self.answering {
            answering.progress();
        }
        if let Some(ending) = &mut self.ending
            && let Poll::Ready(status) = ending.as_mut().poll(context)
        {
            self.passage.code = Some(status.code());
            // Cannot fail: the message is plain text, and there is no metadata.
            return Poll::Ready(Some(trailers(&status)));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    self.passage.note(trailers);
                }
            }
            Some(Err(status)) => self.passage.code = Some(status.code()),
            None => self.passage.code = Some(Code::Ok),
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        // Only having read to the end tells the outcome.
        self.passage.code.is_some()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The caller, as far as its connection tells. Its user is known later.
pub(super) fn caller_at(extensions: &Extensions) -> Holder {
    let info: Option<&TcpConnectInfo> = extensions.get();
    info.and_then(|info| info.remote_addr).map(|addr| Holder::at(addr.ip())).unwrap_or_default()
}

/// Tells whether the call with these `headers` demands that there is a leader.
pub(super) fn demands_leader(headers: &HeaderMap) -> bool {
    headers.get(HAS_LEADER).is_some_and(|value| value == "true")
}

/// The time that the caller allows, as the protocol writes it: up to eight digits and a unit.
///
/// Any other text is no deadline here; the caller keeps its own in any case.
pub(super) fn deadline(headers: &HeaderMap) -> Option<Duration> {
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

    use super::super::traffic::CallCount;
    use super::*;

    fn gate(has_leader: bool) -> Gate<()> {
        let body_patience = Duration::from_secs(1);
        let bounds = Bounds { max_inflight: 2, max_message_bytes: 1 << 10, body_patience };
        let inflight = SharedBytes::new(&InflightBytes::new(1 << 20));
        Gate::new((), bounds, inflight, Arc::new(move || has_leader))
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
        let refusal = gate(false).check_leader(false, &demanding).unwrap_err();
        assert_eq!((refusal.code(), refusal.message()), (Code::Unavailable, "etcdserver: no leader"));
        gate(true).check_leader(false, &demanding).unwrap();
        gate(false).check_leader(true, &demanding).unwrap();
        gate(false).check_leader(false, &headers("hasleader", "false")).unwrap();
        gate(false).check_leader(false, &HeaderMap::new()).unwrap();
    }

    #[test]
    fn calls_that_are_told_apart_by_name_exist() {
        assert!(LIVED_BY.iter().chain(&MAY_WAIT).chain([&TXN]).all(|path| method(path).is_some()));
    }

    #[test]
    fn places_are_given_back_and_outcomes_counted_once() {
        let gate = gate(true);
        let path = "/etcdserverpb.KV/Put";
        let put = method(path);
        let one = gate.admit(put, false, None).unwrap();
        let mut two = gate.admit(put, false, None).unwrap();
        let refusal = gate.admit(put, false, None).unwrap_err();
        assert_eq!(
            (refusal.code(), refusal.message()),
            (Code::ResourceExhausted, "etcdserver: too many requests")
        );
        let revoke = "/etcdserverpb.Lease/LeaseRevoke";
        drop(gate.admit(method(revoke), false, None).expect("others live by it"));
        gate.admit(None, true, None).unwrap().code = Some(Code::Ok);
        assert_eq!(gate.traffic().inflight(), 2);
        two.code = Some(Code::Ok);
        drop((one, two));
        assert_eq!(gate.traffic().inflight(), 0);
        let count = |method, code| CallCount { method, code, count: 1 };
        assert_eq!(
            gate.traffic().counts(),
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
        let gate = gate(true);
        // Longer than it may be, and no gzip.
        for (sent, code, message) in [
            (&b"\x01\0\0\x04\x01"[..], Code::ResourceExhausted, "received message larger than max"),
            (b"\x01\0\0\0\x04\0\0\0\0", Code::Internal, "failed to decompress"),
        ] {
            for name in ["/etcdserverpb.KV/Put", TXN] {
                let bytes = CallBytes::of(gate.inflight.whole());
                let arriving = gate.arriving(name, Body::new(Full::from(sent)), true, &bytes);
                let refusal = arriving.collect().await.unwrap_err();
                assert!(refusal.code() == code && refusal.message().contains(message), "{refusal:?}");
            }
        }
    }
}
