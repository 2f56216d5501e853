//! Tests of workload clients against mock servers: what they record, and how they continue after errors.

use std::sync::atomic::Ordering;

use kvorum_mock_server::{MockServer, Step};

use super::session::Session;
use super::*;
use crate::history::{ClientRequest, Outcome};

fn shared_state(addr: &str) -> (Arc<Shared>, tokio::sync::watch::Sender<Phase>) {
    let endpoint = Endpoint { node: 5, http: addr.to_owned(), grpc: addr.to_owned() };
    let (_, endpoints) = tokio::sync::watch::channel(Arc::from([endpoint]));
    let (phase, phase_rx) = tokio::sync::watch::channel(Phase::Work);
    (Arc::new(Shared::new(Clock::new(), Duration::from_millis(200), endpoints, phase_rx)), phase)
}

fn write(value: &str) -> ClientRequest {
    ClientRequest::BaseWrite { key: "base/1".to_owned(), value: Some(value.to_owned()) }
}

#[tokio::test]
async fn client_id_changes_only_after_unknown_outcome() {
    let server = MockServer::steps([
        Step::reply(200, "\"Ok\""),
        Step::error(503, "unavailable"),
        Step::error(504, "outcome_unknown"),
        Step::reply(200, "\"Ok\""),
        Step::Hang,
    ])
    .await;
    let (shared, _phase) = shared_state(server.addr());
    // No idempotency keys, so nothing is retried.
    let network = Network::new(Arc::clone(&shared)).with_retry_percent(0);
    let mut session = Session::new(shared, SeededRng::new(3), network);
    for value in ["a", "b", "c", "d", "e"] {
        session.call(write(value)).await;
    }
    assert_eq!(server.requests().len(), 5, "each request is sent once");
    let operations = session.into_operations();
    let clients: Vec<_> = operations.iter().map(|operation| operation.client).collect();
    assert_eq!(clients, [0, 0, 0, 1, 1]);
    assert_eq!(operations[0].outcome, Outcome::BaseWritten);
    assert_eq!(operations[1].outcome, Outcome::Failed { reason: "503 unavailable".to_owned() });
    assert_eq!(operations[2].outcome, Outcome::Unknown { reason: "504 outcome_unknown".to_owned() });
    assert_eq!(operations[4].outcome, Outcome::Unknown { reason: "no response within 200ms".to_owned() });
    assert!(operations.iter().all(|operation| operation.node == 5 && operation.api == ClientApi::Base));
    assert!(operations.windows(2).all(|pair| pair[0].end <= pair[1].start));
    assert!(operations[4].end - operations[4].start >= 200_000_000);
}

#[tokio::test]
async fn retries_with_one_idempotency_key_are_one_operation() {
    let script =
        [Step::error(504, "outcome_unknown"), Step::error(503, "unavailable"), Step::reply(200, "\"Ok\"")];
    let server = MockServer::steps(script).await;
    let (shared, _phase) = shared_state(server.addr());
    let network = Network::new(Arc::clone(&shared)).with_retry_percent(100);
    let mut session = Session::new(shared, SeededRng::new(3), network);
    assert_eq!(session.call(write("a")).await, Outcome::BaseWritten);
    let requests = server.requests();
    assert_eq!(requests.len(), 3);
    let key = requests[0].header("idempotency-key").unwrap().to_owned();
    assert!(requests.iter().all(|request| request.header("idempotency-key") == Some(&key)));
    assert_eq!(session.into_operations().len(), 1);

    // A rejection does not undo what an earlier attempt may have done.
    let server = MockServer::steps([Step::Close, Step::error(503, "unavailable")]).await;
    let (shared, _phase) = shared_state(server.addr());
    let network = Network::new(Arc::clone(&shared)).with_retry_percent(100);
    let mut session = Session::new(shared, SeededRng::new(3), network);
    assert!(matches!(session.call(write("a")).await, Outcome::Unknown { .. }));
    assert_eq!(server.requests().len(), 3);
}

#[tokio::test]
async fn clients_start_and_stop_without_any_node() {
    let options = Options { clients: 3, watcher_timeout: Duration::from_millis(50), ..Options::default() };
    let clients = Clients::start(Vec::new(), &options, Clock::new(), SeededRng::new(1));
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(clients.shared.max_revision.load(Ordering::Relaxed), 0);
    let recorded = tokio::time::timeout(Duration::from_secs(5), clients.stop(10)).await.unwrap();
    assert!(recorded.operations.is_empty(), "a request that was never sent is not recorded");
    assert_eq!(recorded.bank_total, Some(600));
}

#[test]
fn unexpected_responses_are_reported() {
    let operation = |reason: &str| Operation {
        client: 1,
        node: 1,
        api: ClientApi::Base,
        start: 1,
        end: 2,
        request: write("a"),
        outcome: Outcome::Unknown { reason: reason.to_owned() },
    };
    let reasons =
        ["504 outcome_unknown", "malformed response 200 {}", "400 invalid_request", "400 invalid_request"];
    let lost = WatchLogEntry::Lost { at: 1, reason: "malformed event over gRPC".to_owned() };
    let watch = WatchLog::new(1, ClientApi::Grpc, String::new(), vec![lost]);
    let recorded = Recorded {
        operations: reasons.into_iter().map(operation).collect(),
        watches: vec![watch],
        ..Recorded::default()
    };
    let unexpected = unexpected_responses(&recorded);
    assert_eq!(unexpected.len(), 3, "{unexpected:?}");
    assert_eq!(unexpected[0], "received an invalid response 2 times: 400 invalid_request");
}
