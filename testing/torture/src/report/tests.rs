//! Tests of complete report pages: escaping of hostile text, and presence of all sections.
//!
//! Tests that render a page need Node.js, so the short suite skips them; `./test.sh torture` runs them.

use std::io::{Seek as _, Write as _};
use std::process::Command;

use serde_json::Value;

use super::*;
use crate::history::{
    ClientApi, ClientRequest, Event, LockHold, Operation, Outcome, Record, Step, StepResult, WatchLog,
    WatchLogEntry,
};
use crate::timeline::FaultKind;

const SECOND: Nanos = 1_000_000_000;

/// Text that breaks out of any context that fails to escape it.
const HOSTILE: &str =
    "</svg></script><script>alert(1)</script><img src=http://x/ onerror=\"a\">'\"&\0\u{202e}";

fn operations(text: &str, count: u64) -> Vec<Operation> {
    let operation = |number: u64| {
        let key = format!("reg/{text}");
        let value = format!("v{number}{text}");
        let then = if number.is_multiple_of(2) {
            vec![Step::Put { key: key.clone(), value: value.clone(), lease: None }]
        } else {
            vec![Step::Get { key: key.clone() }]
        };
        let record = Record { value, create_revision: 2, mod_revision: 3, version: 1, lease: 0 };
        let result = if number.is_multiple_of(2) { StepResult::Put } else { StepResult::Got(Some(record)) };
        let outcome = match number % 9 {
            7 => Outcome::Failed { reason: text.to_owned() },
            8 => Outcome::Unknown { reason: text.to_owned() },
            _ => Outcome::Done { revision: number as i64, succeeded: true, results: vec![result] },
        };
        let start = number * SECOND / 20;
        Operation {
            client: (number % 5) as u32,
            node: 1 + number % 3,
            api: [ClientApi::Http, ClientApi::Grpc][(number % 2) as usize],
            start,
            end: start + 3_000_000,
            request: ClientRequest::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: false },
            outcome,
        }
    };
    (0..count).map(operation).collect()
}

fn full_page(text: &str) -> String {
    let entries = vec![
        WatchLogEntry::Opened { at: 0, node: 1, from_revision: 2 },
        WatchLogEntry::Events {
            at: 1,
            revision: 3,
            events: vec![Event { key: text.to_owned(), mod_revision: 3, record: None, previous: None }],
        },
        WatchLogEntry::Lost { at: 2, reason: text.to_owned() },
    ];
    let hold = LockHold { client: 1, lock: text.to_owned(), lease: 1, fencing: 2, from: 3, until: 4 };
    let history = History {
        operations: operations(text, 400),
        watches: vec![WatchLog::new(1, ClientApi::Grpc, String::new(), entries)],
        lock_holds: vec![hold],
        ..History::default()
    };
    let fault_record = |kind, nodes, start| FaultRecord {
        fault: format!("fault {text}"),
        kind,
        detail: text.to_owned(),
        nodes,
        count: 1,
        start: start * SECOND,
        end: (start + 2) * SECOND,
    };
    let fault_records = [
        fault_record(FaultKind::Kill, vec![2], 3),
        fault_record(FaultKind::Clock, vec![], 8),
        fault_record(FaultKind::Kill, vec![9], 12),
    ];
    let problem = |key: Option<String>, operations| Problem {
        check: format!("linearizable {text}"),
        text: text.to_owned(),
        key,
        operations,
    };
    let mut problems = vec![
        problem(Some(format!("reg/{text}")), vec![0, 1, 2, 7, 8, 100_000]),
        problem(Some("another key".to_owned()), vec![3]),
        problem(None, (0..100).collect()),
    ];
    problems.extend((0..40).map(|_| problem(None, Vec::new())));
    let checks = vec![Check { name: text.to_owned(), checked: 9, unit: text.to_owned(), problems: 1 }];
    let run = RunMetadata {
        commit: text.to_owned(),
        date: text.to_owned(),
        nodes: 3,
        seed: u64::MAX,
        duration: 20 * SECOND,
        command: text.to_owned(),
        mutant: Some(text.to_owned()),
    };
    page(&run, &history, &fault_records, &Verdict { problems, checks })
}

/// Returns the JSON embedded in a page.
fn embedded_json(page: &str) -> &str {
    let (_, rest) = page.split_once("id=\"run\">").unwrap();
    rest.split_once("</script>").unwrap().0
}

/// Evaluates a JavaScript expression after the page's script.
fn evaluate(expression: &str) -> Value {
    let mut program = tempfile::tempfile().unwrap();
    write!(program, "{}console.log(JSON.stringify({expression}));", include_str!("page.js")).unwrap();
    program.rewind().unwrap();
    let output = Command::new("node").stdin(program).output().expect("Node.js is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the markup that a page's script renders.
fn render(page: &str) -> String {
    evaluate(&format!("page({})", embedded_json(page))).as_str().unwrap().to_owned()
}

#[test]
fn hostile_text_cannot_escape_embedded_json() {
    let page = full_page(HOSTILE);
    assert_eq!(page.matches('<').count(), full_page("x").matches('<').count());
    assert_eq!((page.matches("<script").count(), page.matches("</script>").count()), (2, 2));
    let data: Value = serde_json::from_str(embedded_json(&page)).unwrap();
    assert_eq!(data["run"]["command"], HOSTILE);
}

#[test]
fn page_is_self_contained() {
    let page = full_page("x");
    for outside in ["http://", "https://", "src=", "@import", "url(", "<link"] {
        assert!(!page.contains(outside), "{outside}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn hostile_text_is_escaped_in_markup() {
    let page = render(&full_page(HOSTILE));
    for forbidden in ["<img", "<script", "</script>", "onerror=\"", "\0", "\u{202e}"] {
        assert!(!page.contains(forbidden), "{forbidden}");
    }
    // The number of markup characters must not depend on the texts.
    let markup_chars = |page: &str| page.matches(['<', '>', '"', '\'']).count();
    assert_eq!(markup_chars(&page), markup_chars(&render(&full_page("x"))));
    let escaped = evaluate(r#"toMarkup(`<a b='c("d")'>&\0\u202e\ngrüße → 1`)"#);
    assert_eq!(escaped, "&lt;a b=&#39;c(&quot;d&quot;)&#39;&gt;&amp;\u{fffd}\u{fffd}\ngrüße → 1");
}

#[test]
#[ignore = "needs Node.js"]
fn page_has_all_sections() {
    let page = render(&full_page("x"));
    for part in [
        "43 violations found",
        "id=\"problems\"",
        "Timeline of faults",
        "Requests per second by outcome",
        "Latency of writes",
        "id=\"recovery\"",
        "Requests by workload and API",
        ">Errors<",
        "Watchers",
        ">Checks<",
        "Diagram of violation 3",
        "60 later operations are omitted",
        "18 more",
        "<dd>18446744073709551615</dd>",
    ] {
        assert!(page.contains(part), "{part}");
    }
    for tag in ["section", "svg", "table", "details", "article", "div", "g", "ul", "tr", "td", "text"] {
        let opened = page.matches(&format!("<{tag}>")).count() + page.matches(&format!("<{tag} ")).count();
        assert_eq!(opened, page.matches(&format!("</{tag}>")).count(), "{tag}");
    }
    for artifact in ["NaN", "Infinity", "undefined", "[object"] {
        assert!(!page.contains(artifact), "{artifact}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn empty_run_renders() {
    let page = render(&page(&RunMetadata::default(), &History::default(), &[], &Verdict::default()));
    assert!(page.contains("No violations found") && page.contains("class=\"held\""));
    assert!(!page.contains("id=\"problems\"") && !page.contains("NaN"));
}

#[test]
#[ignore = "needs Node.js"]
fn numbers_and_durations_are_formatted() {
    let numbers = evaluate("[0, 123456, 1234567].map(formatCount)");
    assert_eq!(numbers, json!(["0", "123\u{2009}456", "1\u{2009}234\u{2009}567"]));
    let times = evaluate("[0, 1.5e6, 45e6, 2.346e9, 61e9, 125e9, 7300e9].map(duration)");
    assert_eq!(times, json!(["0.0 ms", "1.5 ms", "45 ms", "2.35 s", "61.0 s", "2 min 5 s", "2 h 1 min"]));
}

#[test]
#[ignore = "needs Node.js"]
fn axes_end_at_round_numbers_and_clamp_times() {
    assert_eq!(evaluate("[1, 4, 9, 101, 950, 1300].map(ceiling)"), json!([4, 4, 12, 120, 1_000, 2_000]));
    assert_eq!(evaluate("[0, 2000].map((moment) => xOf({ span: 1000 }, moment))"), evaluate("[LEFT, RIGHT]"));
    let axis = evaluate("toMarkup(timeAxis({ span: 600e9 }, 10))").to_string();
    assert!(axis.contains(">10:00</text>") && axis.contains(">1:00</text>"), "{axis}");
}

#[test]
#[ignore = "needs Node.js"]
fn problem_diagram_keeps_time_order_and_fits_labels() {
    let operations = [(10, 40, "ok", 2), (20, 30, "ok", 2), (25, 90, "unknown", 9), (50, 51, "ok", 64)];
    let data = operations.map(|(start, end, outcome, length)| {
        let labels = ["read".to_owned(), "v".repeat(length)];
        json!({ "client": 1, "node": 1, "start": start, "end": end, "outcome": outcome, "labels": labels })
    });
    let found = evaluate(&format!("[[...positionsOf({0})], {0}.map(widthOf), STEP]", json!(data)));
    let (positions, widths, step): (Vec<(u64, f64)>, Vec<f64>, f64) = serde_json::from_value(found).unwrap();
    assert_eq!(positions.len(), 7, "the timeout of an unknown operation gets no position");
    assert!(
        positions.is_sorted_by(|one, next| one.0 < next.0 && one.1 + step <= next.1 + 1e-9),
        "{positions:?}"
    );
    let position = |time| positions.iter().find(|(known, _)| *known == time).map(|(_, position)| *position);
    for ((start, end, ..), width) in operations.into_iter().zip(widths) {
        assert!(position(end).is_none_or(|right| right - position(start).unwrap() >= width - 1e-9));
    }
}
