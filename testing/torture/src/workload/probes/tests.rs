//! Tests of how probes evaluate responses.

use std::collections::BTreeMap;

use kvorum_mock_server::{MockServer, Step};
use tonic::Status;

use super::burst::{check_renewals, is_server_response};
use super::disk_full::{is_no_space, retry_until};
use super::isolated_node::{ReadinessSample, find_false_readiness, find_stale_watch};
use super::*;
use crate::history::{ClientApi, ClientRequest, Event, Nanos, Operation, Outcome, WatchLogEntry};
use crate::record::Clock;
use crate::workload::session::Phase;

const SECOND: Nanos = 1_000_000_000;

fn context(addr: &str) -> (ProbeContext, tokio::sync::watch::Sender<Phase>) {
    let endpoint = Endpoint { node: 5, http: addr.to_owned(), grpc: "127.0.0.1:1".to_owned() };
    let (_, endpoints) = tokio::sync::watch::channel(Arc::from([endpoint.clone()]));
    let (phase, phase_rx) = tokio::sync::watch::channel(Phase::Work);
    let shared = Arc::new(Shared::new(Clock::new(), Duration::from_secs(1), endpoints, phase_rx));
    (ProbeContext { nodes: vec![endpoint], shared, safe_revision: Some(7), rng: SeededRng::new(1) }, phase)
}

/// Starts a mock node that rejects the first `times` puts, and all transactions, with `code`. Other requests
/// succeed.
async fn rejecting_node(times: usize, code: &'static str) -> MockServer {
    let mut remaining = times;
    MockServer::start(move |request| {
        if request.target.starts_with("/v1/kv/") && request.method == "PUT" && remaining > 0 {
            remaining -= 1;
            return Step::error(507, code);
        }
        match request.method.as_str() {
            "GET" => Step::error(404, "not_found").with_header("x-kvorum-revision", "9"),
            "DELETE" => Step::reply(200, r#"{"revision":9,"deleted":1}"#),
            _ if request.target == "/v1/compact" => Step::reply(200, "{}"),
            _ if request.target.starts_with("/v1/txn") => Step::error(507, code),
            _ => Step::reply(200, r#"{"revision":9}"#),
        }
    })
    .await
}

#[tokio::test]
async fn no_space_probe_requires_explicit_error() {
    let server = rejecting_node(usize::MAX, "no_space").await;
    let (context, _phase) = context(server.addr());
    let ProbeResult { recorded, .. } = Probe::NoSpace.run(context).await;
    assert_eq!(recorded.violations, Vec::<String>::new());
    let last = recorded.operations.last().unwrap();
    assert_eq!(last.outcome, Outcome::Failed { reason: "507 no_space".to_owned() });
    assert!(matches!(last.request, ClientRequest::Txn { .. }));
}

#[tokio::test]
async fn probes_retry_until_requests_succeed() {
    let server = rejecting_node(3, "no_space").await;
    let written = [Probe::Writes { keys: 1 }, Probe::PromptWrites { keys: 1 }];
    for probe in written.into_iter().chain([Probe::Removal { keys: 1 }, Probe::Reads]) {
        let (context, _phase) = context(server.addr());
        let ProbeResult { recorded, .. } = probe.clone().run(context).await;
        assert_eq!(recorded.violations, Vec::<String>::new(), "{probe:?}");
        assert!(matches!(recorded.operations.last().unwrap().outcome, Outcome::Done { .. }), "{probe:?}");
    }
    let compactions = server.requests().into_iter().filter(|request| request.target == "/v1/compact");
    let bodies: Vec<_> = compactions.map(|request| String::from_utf8(request.body).unwrap()).collect();
    assert_eq!(bodies, [r#"{"revision":7}"#]);
}

#[tokio::test]
async fn probe_timeout_reports_last_response() {
    let server = rejecting_node(usize::MAX, "unavailable").await;
    let (mut context, _phase) = context(server.addr());
    let mut session = context.session();
    let timeout = Duration::from_millis(20);
    let request = |_: &Shared| ClientRequest::BaseWrite { key: "base/a".to_owned(), value: None };
    let error = retry_until(&mut session, None, timeout, request, is_no_space).await.unwrap_err();
    assert!(
        error.starts_with("within 20ms; the last response was ") && error.contains("malformed"),
        "{error}"
    );
}

fn opened(at: Nanos, from_revision: i64) -> WatchLogEntry {
    WatchLogEntry::Opened { at: at * SECOND, node: 1, from_revision }
}

fn events(at: Nanos, mod_revision: i64) -> WatchLogEntry {
    let event = Event { key: "reg/a".to_owned(), mod_revision, record: None, previous: None };
    WatchLogEntry::Events { at: at * SECOND, revision: event.mod_revision, events: vec![event] }
}

fn lost(at: Nanos) -> WatchLogEntry {
    WatchLogEntry::Lost { at: at * SECOND, reason: "503 unavailable".to_owned() }
}

#[test]
fn watcher_must_receive_change_or_be_closed() {
    let check = |entries: &[WatchLogEntry], now: Nanos| {
        let written = [(5, SECOND), (6, 2 * SECOND)];
        find_stale_watch(entries, &written, now * SECOND, 10 * SECOND)
    };
    let delivered = [opened(0, 5), events(1, 5), events(3, 6)];
    assert_eq!(check(&delivered, 60), None);
    let bookmarked = [opened(0, 5), WatchLogEntry::Progress { at: 4 * SECOND, revision: 6 }];
    assert_eq!(check(&bookmarked, 60), None);
    let end = [opened(0, 5), events(1, 5), lost(11)];
    assert_eq!(check(&end, 60), None);

    let silent = [opened(0, 5), events(1, 5)];
    assert_eq!(check(&silent, 12), None, "the deadline has not passed yet");
    assert!(check(&silent, 13).unwrap().contains("revision 6"));
    let late = [opened(0, 5), events(1, 5), events(13, 6)];
    assert!(check(&late, 60).unwrap().contains("revision 6"));
    let ended_late = [opened(0, 5), lost(12)];
    assert!(check(&ended_late, 60).unwrap().contains("revision 5"));
    let old = [opened(0, 5), events(1, 5), WatchLogEntry::Progress { at: 4 * SECOND, revision: 5 }];
    assert!(check(&old, 60).unwrap().contains("revision 6"), "progress must advance too");
}

#[test]
fn watcher_deadline_restarts_on_reconnect() {
    let written = [(5, SECOND), (6, 2 * SECOND)];
    let check = |entries: &[WatchLogEntry]| find_stale_watch(entries, &written, 60 * SECOND, 10 * SECOND);
    assert_eq!(check(&[opened(0, 5), lost(3), opened(20, 5), events(29, 6)]), None);
    assert!(check(&[opened(0, 5), lost(3), opened(20, 5), events(31, 6)]).is_some());
    assert_eq!(check(&[opened(0, 5), events(2, 6), lost(3), opened(4, 7)]), None, "nothing else happened");
}

fn read(start: Nanos, end: Nanos, succeeded: bool) -> Operation {
    let outcome = if succeeded {
        Outcome::Done { revision: 5, succeeded: true, results: Vec::new() }
    } else {
        Outcome::Unknown { reason: "504 timeout".to_owned() }
    };
    let request = ClientRequest::BaseRead { key: "base/a".to_owned() };
    let (start, end) = (start * SECOND, end * SECOND);
    Operation { client: 1, node: 1, api: ClientApi::Http, start, end, request, outcome }
}

#[test]
fn ready_node_must_serve_reads() {
    let sample = |at: Nanos, is_ready| ReadinessSample { at: at * SECOND, is_ready };
    let check =
        |samples: &[ReadinessSample], reads: &[Operation]| find_false_readiness(samples, reads, 10 * SECOND);
    let reads = [read(1, 2, true), read(3, 5, false), read(6, 8, false), read(9, 11, false)];
    assert_eq!(check(&[sample(12, true), sample(13, false), sample(40, false)], &reads), None);
    assert!(check(&[sample(13, true)], &reads).is_some());
    assert_eq!(
        check(&[sample(13, true)], &reads[2..]),
        None,
        "reads have not been attempted for long enough"
    );
    assert_eq!(check(&[sample(13, true)], &[]), None);
}

#[test]
fn renewals_need_responses_and_leases_must_survive() {
    let check = |responses: &[(i64, i64)], is_safe| {
        check_renewals(&[1, 2, 3], &responses.iter().copied().collect::<BTreeMap<_, _>>(), is_safe)
    };
    assert_eq!(check(&[(1, 30), (2, 30), (3, 30)], true), None);
    assert!(check(&[(1, 30), (3, 30)], false).unwrap().starts_with("1 of 3 renewals"));
    assert!(check(&[(1, 30), (2, 0), (3, 30)], true).unwrap().starts_with("1 of 3 leases were lost"));
    assert_eq!(check(&[(1, 30), (2, 0), (3, 30)], false), None, "the lease may have expired legitimately");
}

#[test]
fn transport_errors_are_not_server_responses() {
    assert!(is_server_response(Some(&Ok(()))));
    assert!(is_server_response::<()>(Some(&Err(Status::resource_exhausted(
        "etcdserver: too many requests"
    )))));
    let transport_error = Status::from_error(Box::new(std::io::Error::other("connection reset")));
    assert!(!is_server_response::<()>(Some(&Err(transport_error))));
    assert!(!is_server_response::<()>(None));
}
