//! Health endpoints: gRPC health checks, HTTP probes, metrics scraping, and the version that clients request
//! first.
//!
//! Supervisors kill a node whose `/livez` fails, so that check never contacts other nodes: a leaderless
//! cluster must not lose its nodes to liveness probes.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _, stream};
use http_body_util::Full;
use hyper::{Method, Request as HttpRequest, Response, StatusCode, Uri, header};
use kvorum_core::command::{Alarm, AlarmKind};
use kvorum_core::metrics::{ExpositionFormat, MetricSet};
use kvorum_etcd_proto::METHODS;
use serde::Serialize;
use tokio::time::MissedTickBehavior;
use tonic::body::Body;
use tonic::codegen::BoxStream;
use tonic::{Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::ETCD_VERSION;
use super::grpc::metrics::GrpcMetrics;
use super::grpc::request_context::RequestContext;
use crate::admission::connections::PreAuthPermit;
use crate::service::Credentials;

/// The node state that probes report.
#[tonic::async_trait]
pub trait HealthSource: Send + Sync + 'static {
    /// Checks that a linearizable read can be served now, or returns why not. Contacts other nodes, with a
    /// short timeout.
    async fn check_linearizable(&self) -> Result<(), String>;

    /// Checks that the local data is readable, or returns why not. Contacts no other node.
    async fn check_serializable(&self) -> Result<(), String>;

    /// Returns whether this node knows a confirmed leader. Contacts no other node, because it is on the
    /// request path.
    fn has_leader(&self) -> bool;

    /// Returns whether this node serves nothing yet, because it is taking over etcd's data.
    fn is_taking_over(&self) -> bool;

    /// Returns whether this node is a learner.
    fn is_learner(&self) -> bool;

    /// Returns the active alarms known to this node.
    fn alarms(&self) -> Vec<Alarm>;

    /// Adds the node's metrics under etcd's names, limited to those that a scraper with these `credentials`
    /// may see. `preauth_permit` is set if the request is not yet authenticated.
    async fn scrape(
        self: Arc<Self>,
        credentials: Credentials,
        preauth_permit: Option<Arc<PreAuthPermit>>,
        out: &mut MetricSet,
    );
}

/// Polling interval for health watches.
const WATCH_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The gRPC health service. The unnamed service reports liveness, because a kubelet restarts a node that
/// fails it. Every named one reports readiness.
pub(super) struct Health {
    source: Arc<dyn HealthSource>,
}

impl Health {
    pub(super) fn server(source: Arc<dyn HealthSource>) -> HealthServer<Self> {
        HealthServer::new(Self { source })
    }
}

async fn status(source: &dyn HealthSource, service: &str) -> ServingStatus {
    let check = if service.is_empty() { Check::SerializableRead } else { Check::LinearizableRead };
    if check.run(source).await.is_ok() { ServingStatus::Serving } else { ServingStatus::NotServing }
}

/// Returns whether `service` is served here. The empty name stands for the whole node.
fn is_known(service: &str) -> bool {
    let split = |path: &'static str| path.strip_prefix('/').and_then(|path| path.split_once('/'));
    service.is_empty()
        || METHODS.iter().any(|method| split(method.path).is_some_and(|(name, _)| name == service))
}

#[tonic::async_trait]
impl health_server::Health for Health {
    type WatchStream = BoxStream<HealthCheckResponse>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<HealthCheckResponse>, Status> {
        if !is_known(&request.get_ref().service) {
            return Err(Status::not_found("unknown service"));
        }
        Ok(tonic::Response::new(response(status(&*self.source, &request.get_ref().service).await)))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        let changes = if is_known(&request.get_ref().service) {
            changes(Arc::clone(&self.source), request.into_inner().service).boxed()
        } else {
            // The protocol requires keeping the stream open, since the service might appear later.
            stream::iter([ServingStatus::ServiceUnknown]).chain(stream::pending()).boxed()
        };
        Ok(tonic::Response::new(changes.map(|status| Ok(response(status))).boxed()))
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// Streams the current health status and every change to it.
fn changes(source: Arc<dyn HealthSource>, service: String) -> impl Stream<Item = ServingStatus> {
    let mut ticks = tokio::time::interval(WATCH_POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    stream::unfold((ticks, None, source, service), |(mut ticks, before, source, service)| async move {
        loop {
            ticks.tick().await;
            let now = status(&*source, &service).await;
            if before != Some(now) {
                return Some((now, (ticks, Some(now), source, service)));
            }
        }
    })
}

#[derive(Serialize)]
struct Version {
    etcdserver: &'static str,
    etcdcluster: &'static str,
    storage: &'static str,
}

#[derive(Serialize)]
struct HealthBody<'a> {
    health: &'static str,
    reason: &'a str,
}

/// The available checks, in reporting order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    /// The checks of `/livez`.
    const LIVE: &[Self] = &[Self::SerializableRead];
    /// The checks of `/readyz`.
    const READY: &[Self] =
        &[Self::DataCorruption, Self::SerializableRead, Self::LinearizableRead, Self::NonLearner];

    /// Returns the name by which the check is selected or excluded.
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, source: &dyn HealthSource) -> Result<(), String> {
        match self {
            Self::DataCorruption => {
                let is_raised = source.alarms().iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
                if is_raised { Err("alarm activated: CORRUPT".to_owned()) } else { Ok(()) }
            }
            Self::SerializableRead => source.check_serializable().await,
            Self::LinearizableRead => source.check_linearizable().await,
            Self::NonLearner if source.is_learner() => Err("not supported for learner".to_owned()),
            Self::NonLearner => Ok(()),
        }
    }
}

/// Runs all `checks`. The response lists their results if one has failed, or if it `is_verbose`.
async fn run_checks(source: &dyn HealthSource, checks: Vec<Check>, is_verbose: bool) -> Response<Body> {
    let mut report = String::new();
    let mut failed = false;
    for check in checks {
        let name = check.name();
        let line = match check.run(source).await {
            Ok(()) => writeln!(report, "[+]{name} ok"),
            Err(reason) => {
                failed = true;
                writeln!(report, "[-]{name} failed: {reason}")
            }
        };
        line.expect("writing to a String cannot fail");
    }

    if failed {
        return text(StatusCode::SERVICE_UNAVAILABLE, report);
    }
    text(StatusCode::OK, if is_verbose { report + "ok\n" } else { "ok\n".to_owned() })
}

/// Returns the decoded query parameters of `uri`.
fn query(uri: &Uri) -> form_urlencoded::Parse<'_> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
}

/// Returns the names that the query of `uri` excludes from a probe.
fn excluded_checks(uri: &Uri) -> BTreeSet<String> {
    query(uri).filter(|(name, _)| name == "exclude").map(|(_, value)| value.into_owned()).collect()
}

/// An HTTP request for health, version or metrics, rather than an RPC.
pub(super) enum Probe {
    Version,
    Health {
        excluded: BTreeSet<String>,
        is_serializable: bool,
    },
    Checks {
        checks: Vec<Check>,
        is_verbose: bool,
    },
    Metrics(Credentials, Option<Arc<PreAuthPermit>>),
    /// A probe path requested with a method other than `GET` or `HEAD`.
    MethodNotAllowed,
}

impl Probe {
    /// Parses `request` as a probe, if it is one.
    pub(super) fn from_request<B>(request: &HttpRequest<B>) -> Option<Self> {
        let uri = request.uri();
        let probe = match uri.path() {
            "/version" => Self::Version,
            "/metrics" => {
                let request_context = RequestContext::from_extensions(request.extensions());
                let presented = match request.headers().get(header::AUTHORIZATION) {
                    Some(value) => Credentials::from_authorization(value.to_str().unwrap_or_default()),
                    None => Credentials::default(),
                };
                let credentials = Credentials { client: request_context.client.clone(), ..presented };
                Self::Metrics(credentials, request_context.preauth_permit().cloned())
            }
            "/health" => {
                let is_serializable =
                    query(uri).any(|(name, value)| name == "serializable" && value == "true");
                Self::Health { excluded: excluded_checks(uri), is_serializable }
            }
            path => match (path.strip_prefix("/livez"), path.strip_prefix("/readyz")) {
                (Some(rest), _) => Self::checks(Check::LIVE, rest, uri)?,
                (None, Some(rest)) => Self::checks(Check::READY, rest, uri)?,
                (None, None) => return None,
            },
        };

        let is_allowed = [Method::GET, Method::HEAD].contains(request.method());
        Some(if is_allowed { probe } else { Self::MethodNotAllowed })
    }

    /// Selects among `all` checks by the `rest` of the path after `/livez` or `/readyz`, and by the query of `uri`.
    fn checks(all: &[Check], rest: &str, uri: &Uri) -> Option<Self> {
        let checks: Vec<_> = match rest.strip_prefix('/') {
            Some(one) => vec![*all.iter().find(|check| check.name() == one)?],
            None if rest.is_empty() => {
                // As in etcd, unknown names, which other versions may have, are ignored.
                let excluded = excluded_checks(uri);
                all.iter().copied().filter(|check| !excluded.contains(check.name())).collect()
            }
            None => return None,
        };
        let is_verbose = query(uri).any(|(name, _)| name == "verbose");
        Some(Self::Checks { checks, is_verbose })
    }

    /// Strips the password or token. A probe port is often reachable from networks that the client port is
    /// not, and must not allow password guessing.
    pub(super) fn without_secrets(self) -> Self {
        let Self::Metrics(credentials, preauth_permit) = self else { return self };
        Self::Metrics(Credentials { client: credentials.client, ..Credentials::default() }, preauth_permit)
    }

    pub(super) async fn respond(self, node: Arc<dyn HealthSource>, traffic: &GrpcMetrics) -> Response<Body> {
        let source = &*node;
        match self {
            Self::Metrics(credentials, preauth_permit) => {
                let mut metrics = MetricSet::unprefixed();
                node.scrape(credentials, preauth_permit, &mut metrics).await;
                // etcd serves only this format, and some of its metric names are not valid OpenMetrics.
                with_body(
                    StatusCode::OK,
                    ExpositionFormat::Classic.content_type(),
                    traffic.etcd_text(metrics),
                )
            }
            Self::Version => {
                let version =
                    Version { etcdserver: ETCD_VERSION, etcdcluster: ETCD_VERSION, storage: ETCD_VERSION };
                json(StatusCode::OK, &version)
            }
            Self::Health { excluded, is_serializable } => {
                match check_health(source, &excluded, is_serializable).await {
                    Ok(()) => {
                        traffic.healthy.increment();
                        json(StatusCode::OK, &HealthBody { health: "true", reason: "" })
                    }
                    Err(reason) => {
                        traffic.unhealthy.increment();
                        let body = HealthBody { health: "false", reason: &reason };
                        json(StatusCode::SERVICE_UNAVAILABLE, &body)
                    }
                }
            }
            Self::Checks { checks, is_verbose } => run_checks(source, checks, is_verbose).await,
            Self::MethodNotAllowed => {
                let mut response = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed".to_owned());
                response.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static("GET, HEAD"));
                response
            }
        }
    }
}

/// Implements etcd's `/health`: no active alarm except those `excluded`, and a read succeeds. The reasons
/// match etcd's, because scripts compare them. `/readyz` gives more detail.
async fn check_health(
    source: &dyn HealthSource,
    excluded: &BTreeSet<String>,
    is_serializable: bool,
) -> Result<(), String> {
    let mut raised = source.alarms().into_iter().map(|alarm| alarm.kind.to_string());
    if let Some(kind) = raised.find(|kind| !excluded.contains(kind)) {
        return Err(format!("ALARM {kind}"));
    }
    if !is_serializable && !source.has_leader() {
        return Err("RAFT NO LEADER".to_owned());
    }
    let read =
        if is_serializable { source.check_serializable().await } else { source.check_linearizable().await };
    read.map_err(|reason| format!("RANGE ERROR:{reason}"))
}

fn json(status: StatusCode, body: &impl Serialize) -> Response<Body> {
    let body = serde_json::to_string(body).expect("serializing strings cannot fail");
    with_body(status, "application/json", body)
}

fn text(status: StatusCode, body: String) -> Response<Body> {
    with_body(status, "text/plain; charset=utf-8", body)
}

fn with_body(status: StatusCode, kind: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}
