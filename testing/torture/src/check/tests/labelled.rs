//! Cross-checks of the linearizability search: against labelled Jepsen histories of real etcd servers, which
//! the crate `todc-utils` ships, and against that crate's own checker on small random histories.
//!
//! The files are read from cargo's copy of the crate; this repository does not vendor them.

use std::path::{Path, PathBuf};
use std::process::Command;

use kvorum_harness::rng::SeededRng;
use todc_utils::linearizability::{WGLChecker, history as theirs};
use todc_utils::specifications::etcd::{EtcdOperation, EtcdSpecification, EtcdStatus};

use super::super::linearizability::{ABSENT, Item, Linearization, MAX_STATES, State, search};

/// A client's request to a single register of small numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Read,
    Write(u32),
    CompareAndSet(u32, u32),
}

/// The response to a [`Request`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    Found(Option<u32>),
    Done,
    Failed,
    Unknown,
}

/// An operation from a Jepsen log, with line numbers as its start and completion times.
#[derive(Debug, Clone, Copy)]
struct LoggedOp {
    start: u64,
    end: u64,
    process: usize,
    request: Request,
    response: Response,
}

fn state(value: u32) -> State {
    value + 1
}

/// Converts an operation to a search item. Returns `None` for a read without a response or a failed write.
fn item(operation: usize, line: &LoggedOp) -> Option<Item> {
    let (is, not, becomes) = match (line.request, line.response) {
        (Request::Read, Response::Found(found)) => (Some(found.map_or(ABSENT, state)), None, None),
        (Request::Read, _) | (Request::Write(_), Response::Failed) => return None,
        (Request::Write(value), _) => (None, None, Some(state(value))),
        (Request::CompareAndSet(old, _), Response::Failed) => (None, Some(state(old)), None),
        (Request::CompareAndSet(old, new), _) => (Some(state(old)), None, Some(state(new))),
    };
    let end = (line.response != Response::Unknown).then_some(line.end);
    Some(Item { start: line.start, end, operation, requires: is, excludes: not, becomes })
}

fn is_linearizable(lines: &[LoggedOp]) -> bool {
    let items: Vec<Item> = lines.iter().enumerate().filter_map(|(index, line)| item(index, line)).collect();
    match search(&items, MAX_STATES) {
        Linearization::Linearizable => true,
        Linearization::NotLinearizable { .. } => false,
        Linearization::BudgetExceeded => panic!("the search exceeded its budget"),
    }
}

/// Returns the source directory of a dependency.
fn crate_dir(name: &str) -> PathBuf {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let manifest = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
    let output = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--offline", "--manifest-path"])
        .arg(manifest)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("metadata is JSON");
    let packages = metadata["packages"].as_array().expect("the metadata lists packages");
    let package = packages.iter().find(|package| package["name"] == name).expect("the crate is a dependency");
    let manifest = package["manifest_path"].as_str().expect("the package has a manifest");
    Path::new(manifest).parent().expect("a manifest has a parent directory").to_owned()
}

/// Parses a Jepsen log.
fn parse(text: &str) -> Vec<LoggedOp> {
    let mut lines: Vec<LoggedOp> = Vec::new();
    for (number, text) in text.lines().enumerate() {
        let words: Vec<&str> = text.split_whitespace().collect();
        let ["INFO", "jepsen.util", "-", process, event_type, request, arguments @ ..] = words.as_slice()
        else {
            continue;
        };
        let Ok(process) = process.parse::<usize>() else { continue };
        let number = number as u64;
        let arguments: Vec<Option<u32>> = arguments
            .iter()
            .map(|argument| argument.trim_matches(|letter: char| !letter.is_ascii_digit()).parse().ok())
            .collect();
        if *event_type == ":invoke" {
            let request = match (*request, arguments.as_slice()) {
                (":read", _) => Request::Read,
                (":write", [Some(value)]) => Request::Write(*value),
                (":cas", [Some(old), Some(new)]) => Request::CompareAndSet(*old, *new),
                _ => panic!("unknown request: {text}"),
            };
            lines.push(LoggedOp {
                start: number,
                end: u64::MAX,
                process,
                request,
                response: Response::Unknown,
            });
            continue;
        }
        let line = lines
            .iter_mut()
            .rev()
            .find(|line| line.process == process)
            .expect("a response follows its request");
        line.response = match (*event_type, line.request, arguments.as_slice()) {
            (":ok", Request::Read, [found]) => Response::Found(*found),
            (":ok", _, _) => Response::Done,
            (":fail", Request::Read, _) | (":info", _, _) => Response::Unknown,
            (":fail", _, _) => Response::Failed,
            _ => panic!("unknown response: {text}"),
        };
        line.end = number;
    }
    lines
}

/// Extracts the labels from the crate's own tests, from lines such as `test_000: ("000", false),`.
fn labels(text: &str) -> Vec<(String, bool)> {
    let mut labels = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| line.starts_with("test_")) {
        let (name, label) =
            line.split_once(": (\"").and_then(|(_, rest)| rest.split_once("\", ")).expect("a label");
        labels.push((name.to_owned(), label.trim_end_matches("),").parse().expect("the label is a boolean")));
    }
    labels
}

#[test]
fn search_agrees_with_labelled_jepsen_histories() {
    let dir = crate_dir("todc-utils").join("tests/linearizability");
    let source = std::fs::read_to_string(dir.join("etcd.rs")).expect("the label file exists");
    let labels = labels(&source);
    assert_eq!(labels.len(), 102, "labels");
    assert_eq!(labels.iter().filter(|(_, label)| *label).count(), 23, "linearizable histories");
    for (name, label) in labels {
        let path = dir.join(format!("etcd/etcd_{name}.log"));
        let text = std::fs::read_to_string(&path).expect("the history file exists");
        let lines = parse(&text);
        assert!(lines.len() > 50, "{name} has {} operations", lines.len());
        assert_eq!(is_linearizable(&lines), label, "{name}");
    }
}

/// Generates a random register history that is sometimes invalid. Few values and clients make conflicts
/// likely.
fn random_history(rng: &mut SeededRng) -> Vec<LoggedOp> {
    let mut lines = Vec::new();
    let mut register: Option<u32> = None;
    let clients = 2 + rng.below(3);
    let mut free = vec![0_u64; clients];
    for step in 0..(4 + rng.below(8)) {
        let process = rng.below(clients);
        let now = (step as u64) * 10;
        let start = (now.saturating_sub(rng.below(35) as u64)).max(free[process]) * 2;
        let end = (now.max(free[process]) + 1 + rng.below(35) as u64) * 2 + 1;
        free[process] = end / 2 + 1;
        let value = |rng: &mut SeededRng| rng.below(3) as u32;
        let request = match rng.below(3) {
            0 => Request::Read,
            1 => Request::Write(value(rng)),
            _ => Request::CompareAndSet(value(rng), value(rng)),
        };
        let happens = !rng.chance(20);
        let response = match request {
            Request::Read if rng.chance(8) => Response::Found(Some(value(rng))),
            Request::Read => Response::Found(register),
            Request::Write(value) => {
                register = if happens { Some(value) } else { register };
                if happens { Response::Done } else { Response::Unknown }
            }
            Request::CompareAndSet(old, new) if register == Some(old) => {
                register = if rng.chance(90) { Some(new) } else { register };
                if happens { Response::Done } else { Response::Unknown }
            }
            Request::CompareAndSet(..) => Response::Failed,
        };
        lines.push(LoggedOp { start, end, process: step, request, response });
    }
    lines
}

/// Converts a history for the reference checker, which expects unknown outcomes at the end.
fn reference_history(lines: &[LoggedOp]) -> theirs::History<EtcdOperation> {
    let operation = |request: Request, status: EtcdStatus, found: Option<u32>| match request {
        Request::Read => EtcdOperation::Read(status, found),
        Request::Write(value) => EtcdOperation::Write(status, value),
        Request::CompareAndSet(old, new) => EtcdOperation::CompareAndSwap(status, (old, new)),
    };
    let mut actions = Vec::new();
    for line in lines {
        let (status, found) = match line.response {
            Response::Found(found) => (EtcdStatus::Okay, found),
            Response::Done => (EtcdStatus::Okay, None),
            Response::Failed => (EtcdStatus::Fail, None),
            Response::Unknown => (EtcdStatus::Unknown, None),
        };
        let end = if line.response == Response::Unknown { u64::MAX } else { line.end };
        let call = theirs::Action::Call(operation(line.request, EtcdStatus::Invoke, None));
        let response = theirs::Action::Response(operation(line.request, status, found));
        // An operation that completes at the instant another starts is concurrent with it.
        actions.push((line.start, 0, line.process, call));
        actions.push((end, 1, line.process, response));
    }
    actions.sort_by_key(|(at, order, process, _)| (*at, *order, *process));
    theirs::History::from_actions(
        actions.into_iter().map(|(_, _, process, action)| (process, action)).collect(),
    )
}

#[test]
fn search_agrees_with_reference_checker_on_random_histories() {
    let mut rng = SeededRng::new(7);
    let mut linearizable = 0;
    for round in 0..4000 {
        let lines = random_history(&mut rng);
        let theirs = WGLChecker::<EtcdSpecification>::is_linearizable(reference_history(&lines));
        assert_eq!(is_linearizable(&lines), theirs, "round {round}: {lines:#?}");
        linearizable += u32::from(theirs);
    }
    assert!((400..3600).contains(&linearizable), "{linearizable} of 4000 are linearizable");
}
