//! The conclusions that demands draw from what they are told.

use std::collections::BTreeMap;

use kvorum_mock_server::{Scripted, Step};
use tonic::Status;

use super::burst::{is_answer, unrenewed};
use super::disk_full::{is_no_space, until};
use super::isolated_node::{Look, pretends, silent};
use super::*;
use crate::history::{Call, Event, Nanos, Operation, Outcome, WatchNote, Way};
use crate::record::Clock;
use crate::workload::session::Phase;

const SECOND: Nanos = 1_000_000_000;

fn scene(addr: &str) -> (Scene, tokio::sync::watch::Sender<Phase>) {
    let endpoint = Endpoint { node: 5, http: addr.to_owned(), grpc: "127.0.0.1:1".to_owned() };
    let (_, endpoints) = tokio::sync::watch::channel(Arc::from([endpoint.clone()]));
    let (phase, told) = tokio::sync::watch::channel(Phase::Work);
    let shared = Arc::new(Shared::new(Clock::new(), Duration::from_secs(1), endpoints, told));
    (Scene { nodes: vec![endpoint], shared, safe_revision: Some(7), dice: Dice::new(1) }, phase)
}

/// A node that answers every write with a refusal, and then carries everything out.
async fn refusing(times: usize, code: &'static str) -> Scripted {
    let mut left = times;
    Scripted::start(move |request| {
        if request.target.starts_with("/v1/kv/") && request.method == "PUT" && left > 0 {
            left -= 1;
            return Step::error(507, code);
        }
        match request.method.as_str() {
            "GET" => Step::error(404, "not_found").with("x-kvorum-revision", "9"),
            "DELETE" => Step::reply(200, r#"{"revision":9,"deleted":1}"#),
            _ if request.target == "/v1/compact" => Step::reply(200, "{}"),
            _ if request.target.starts_with("/v1/txn") => Step::error(507, code),
            _ => Step::reply(200, r#"{"revision":9}"#),
        }
    })
    .await
}

#[tokio::test]
async fn a_refusal_for_want_of_room_must_name_it() {
    let server = refusing(usize::MAX, "no_space").await;
    let (scene, _phase) = scene(server.addr());
    let Findings { recorded, .. } = Demand::NoSpace.look(scene).await;
    assert_eq!(recorded.broken, Vec::<String>::new());
    let last = recorded.operations.last().unwrap();
    assert_eq!(last.outcome, Outcome::Failed { reason: "507 no_space".to_owned() });
    assert!(matches!(last.call, Call::Txn { .. }));
}

#[tokio::test]
async fn writes_removal_and_reads_are_asked_for_until_they_are_carried_out() {
    let server = refusing(3, "no_space").await;
    let written = [Demand::Writes { keys: 1 }, Demand::PromptWrites { keys: 1 }];
    for demand in written.into_iter().chain([Demand::Removal { keys: 1 }, Demand::Reads]) {
        let (scene, _phase) = scene(server.addr());
        let Findings { recorded, .. } = demand.clone().look(scene).await;
        assert_eq!(recorded.broken, Vec::<String>::new(), "{demand:?}");
        assert!(matches!(recorded.operations.last().unwrap().outcome, Outcome::Done { .. }), "{demand:?}");
    }
    let compactions = server.requests().into_iter().filter(|request| request.target == "/v1/compact");
    let bodies: Vec<_> = compactions.map(|request| String::from_utf8(request.body).unwrap()).collect();
    assert_eq!(bodies, [r#"{"revision":7}"#]);
}

#[tokio::test]
async fn what_is_never_carried_out_is_told_with_the_last_answer() {
    let server = refusing(usize::MAX, "unavailable").await;
    let (mut scene, _phase) = scene(server.addr());
    let mut session = scene.session();
    let limit = Duration::from_millis(20);
    let call = |_: &Shared| Call::SeedWrite { key: "seed/a".to_owned(), value: None };
    let seen = until(&mut session, None, limit, call, is_no_space).await.unwrap_err();
    assert!(seen.starts_with("within 20ms; the last answer was ") && seen.contains("malformed"), "{seen}");
}

fn opened(at: Nanos, from_revision: i64) -> WatchNote {
    WatchNote::Opened { at: at * SECOND, node: 1, from_revision }
}

fn events(at: Nanos, mod_revision: i64) -> WatchNote {
    let event = Event { key: "reg/a".to_owned(), mod_revision, record: None, previous: None };
    WatchNote::Events { at: at * SECOND, revision: event.mod_revision, events: vec![event] }
}

fn lost(at: Nanos) -> WatchNote {
    WatchNote::Lost { at: at * SECOND, reason: "503 unavailable".to_owned() }
}

#[test]
fn a_watcher_must_be_told_of_a_change_or_that_it_is_over() {
    let judged = |notes: &[WatchNote], now: Nanos| {
        let written = [(5, SECOND), (6, 2 * SECOND)];
        silent(notes, &written, now * SECOND, 10 * SECOND)
    };
    let told = [opened(0, 5), events(1, 5), events(3, 6)];
    assert_eq!(judged(&told, 60), None);
    let bookmarked = [opened(0, 5), WatchNote::Progress { at: 4 * SECOND, revision: 6 }];
    assert_eq!(judged(&bookmarked, 60), None);
    let ended = [opened(0, 5), events(1, 5), lost(11)];
    assert_eq!(judged(&ended, 60), None);

    let silent = [opened(0, 5), events(1, 5)];
    assert_eq!(judged(&silent, 12), None, "its time is not over");
    assert!(judged(&silent, 13).unwrap().contains("revision 6"));
    let late = [opened(0, 5), events(1, 5), events(13, 6)];
    assert!(judged(&late, 60).unwrap().contains("revision 6"));
    let ended_late = [opened(0, 5), lost(12)];
    assert!(judged(&ended_late, 60).unwrap().contains("revision 5"));
    let old = [opened(0, 5), events(1, 5), WatchNote::Progress { at: 4 * SECOND, revision: 5 }];
    assert!(judged(&old, 60).unwrap().contains("revision 6"), "progress must go on too");
}

#[test]
fn a_watcher_that_comes_back_is_judged_anew() {
    let written = [(5, SECOND), (6, 2 * SECOND)];
    let judged = |notes: &[WatchNote]| silent(notes, &written, 60 * SECOND, 10 * SECOND);
    assert_eq!(judged(&[opened(0, 5), lost(3), opened(20, 5), events(29, 6)]), None);
    assert!(judged(&[opened(0, 5), lost(3), opened(20, 5), events(31, 6)]).is_some());
    assert_eq!(judged(&[opened(0, 5), events(2, 6), lost(3), opened(4, 7)]), None, "nothing else happened");
}

fn read(begun: Nanos, ended: Nanos, is_answered: bool) -> Operation {
    let outcome = if is_answered {
        Outcome::Done { revision: 5, succeeded: true, results: Vec::new() }
    } else {
        Outcome::Unknown { reason: "504 timeout".to_owned() }
    };
    let call = Call::SeedRead { key: "seed/a".to_owned() };
    let (begun, ended) = (begun * SECOND, ended * SECOND);
    Operation { client: 1, node: 1, way: Way::Http, begun, ended, call, outcome }
}

#[test]
fn who_is_ready_answers_reads() {
    let look = |at: Nanos, is_ready| Look { at: at * SECOND, is_ready };
    let judged = |looks: &[Look], reads: &[Operation]| pretends(looks, reads, 10 * SECOND);
    let reads = [read(1, 2, true), read(3, 5, false), read(6, 8, false), read(9, 11, false)];
    assert_eq!(judged(&[look(12, true), look(13, false), look(40, false)], &reads), None);
    assert!(judged(&[look(13, true)], &reads).is_some());
    assert_eq!(judged(&[look(13, true)], &reads[2..]), None, "it was not asked for so long");
    assert_eq!(judged(&[look(13, true)], &[]), None);
}

#[test]
fn each_renewal_is_answered_and_no_lease_is_lost() {
    let judged = |answers: &[(i64, i64)], is_safe| {
        unrenewed(&[1, 2, 3], &answers.iter().copied().collect::<BTreeMap<_, _>>(), is_safe)
    };
    assert_eq!(judged(&[(1, 30), (2, 30), (3, 30)], true), None);
    assert!(judged(&[(1, 30), (3, 30)], false).unwrap().starts_with("1 of 3 renewals"));
    assert!(judged(&[(1, 30), (2, 0), (3, 30)], true).unwrap().starts_with("1 of 3 leases were lost"));
    assert_eq!(judged(&[(1, 30), (2, 0), (3, 30)], false), None, "it may have ended by itself");
}

#[test]
fn only_the_node_itself_answers() {
    assert!(is_answer(Some(&Ok(()))));
    assert!(is_answer::<()>(Some(&Err(Status::resource_exhausted("etcdserver: too many requests")))));
    let broken = Status::from_error(Box::new(std::io::Error::other("connection reset")));
    assert!(!is_answer::<()>(Some(&Err(broken))));
    assert!(!is_answer::<()>(None));
}
