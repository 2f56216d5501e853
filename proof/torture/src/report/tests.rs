//! Whole pages: that nothing hostile gets out of its place, and that all parts are there.
//!
//! The tests that draw a page need Node.js, which the short suite does without; `./test.sh torture` runs them.

use std::io::{Seek as _, Write as _};
use std::process::Command;

use serde_json::Value;

use super::*;
use crate::history::{
    Call, Event, Holding, Operation, Outcome, Record, Step, StepResult, WatchLog, WatchNote, Way,
};
use crate::timeline::Kind;

const SECOND: Nanos = 1_000_000_000;

/// Text that breaks out of whatever does not hold it.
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
        let begun = number * SECOND / 20;
        Operation {
            client: (number % 5) as u32,
            node: 1 + number % 3,
            way: [Way::Http, Way::Grpc][(number % 2) as usize],
            begun,
            ended: begun + 3_000_000,
            call: Call::Txn { compares: Vec::new(), then, otherwise: Vec::new(), local: false },
            outcome,
        }
    };
    (0..count).map(operation).collect()
}

fn whole(text: &str) -> String {
    let notes = vec![
        WatchNote::Opened { at: 0, node: 1, from_revision: 2 },
        WatchNote::Events {
            at: 1,
            revision: 3,
            events: vec![Event { key: text.to_owned(), mod_revision: 3, record: None, previous: None }],
        },
        WatchNote::Lost { at: 2, reason: text.to_owned() },
    ];
    let holding = Holding { client: 1, lock: text.to_owned(), lease: 1, fencing: 2, from: 3, until: 4 };
    let history = History {
        operations: operations(text, 400),
        watches: vec![WatchLog::new(1, Way::Grpc, String::new(), notes)],
        holdings: vec![holding],
        ..History::default()
    };
    let mishap = |kind, nodes, begun| Mishap {
        fault: format!("fault {text}"),
        kind,
        detail: text.to_owned(),
        nodes,
        count: 1,
        begun: begun * SECOND,
        ended: (begun + 2) * SECOND,
    };
    let mishaps =
        [mishap(Kind::Kill, vec![2], 3), mishap(Kind::Clock, vec![], 8), mishap(Kind::Kill, vec![9], 12)];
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
    let run = Run {
        commit: text.to_owned(),
        date: text.to_owned(),
        nodes: 3,
        seed: u64::MAX,
        duration: 20 * SECOND,
        command: text.to_owned(),
        mutant: Some(text.to_owned()),
    };
    page(&run, &history, &mishaps, &Verdict { problems, checks })
}

/// The JSON in a page.
fn data_of(page: &str) -> &str {
    let (_, rest) = page.split_once("id=\"run\">").unwrap();
    rest.split_once("</script>").unwrap().0
}

/// The value of an expression after the page's script.
fn evaluated(expression: &str) -> Value {
    let mut program = tempfile::tempfile().unwrap();
    write!(program, "{}console.log(JSON.stringify({expression}));", include_str!("page.js")).unwrap();
    program.rewind().unwrap();
    let output = Command::new("node").stdin(program).output().expect("Node.js is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The markup that the script of a page makes.
fn drawn(page: &str) -> String {
    evaluated(&format!("page({})", data_of(page))).as_str().unwrap().to_owned()
}

#[test]
fn nothing_hostile_gets_out_of_the_json() {
    let page = whole(HOSTILE);
    assert_eq!(page.matches('<').count(), whole("x").matches('<').count());
    assert_eq!((page.matches("<script").count(), page.matches("</script>").count()), (2, 2));
    let data: Value = serde_json::from_str(data_of(&page)).unwrap();
    assert_eq!(data["run"]["command"], HOSTILE);
}

#[test]
fn the_page_needs_nothing_else() {
    let page = whole("x");
    for outside in ["http://", "https://", "src=", "@import", "url(", "<link"] {
        assert!(!page.contains(outside), "{outside}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn nothing_hostile_gets_out_of_its_place() {
    let page = drawn(&whole(HOSTILE));
    for forbidden in ["<img", "<script", "</script>", "onerror=\"", "\0", "\u{202e}"] {
        assert!(!page.contains(forbidden), "{forbidden}");
    }
    // The same marks, whatever the texts are.
    let marks = |page: &str| page.matches(['<', '>', '"', '\'']).count();
    assert_eq!(marks(&page), marks(&drawn(&whole("x"))));
    let escaped = evaluated(r#"written(`<a b='c("d")'>&\0\u202e\ngrüße → 1`)"#);
    assert_eq!(escaped, "&lt;a b=&#39;c(&quot;d&quot;)&#39;&gt;&amp;\u{fffd}\u{fffd}\ngrüße → 1");
}

#[test]
#[ignore = "needs Node.js"]
fn the_page_is_whole() {
    let page = drawn(&whole("x"));
    for part in [
        "43 promises were broken",
        "id=\"problems\"",
        "Timeline of faults",
        "Calls per second by outcome",
        "Latency of writes",
        "id=\"recovery\"",
        "Calls by workload and way",
        "Why calls did not succeed",
        "Watchers",
        "What was checked",
        "Drawing of problem 3",
        "60 later calls are not drawn",
        "18 more",
        "<dd>18446744073709551615</dd>",
    ] {
        assert!(page.contains(part), "{part}");
    }
    for tag in ["section", "svg", "table", "details", "article", "div", "g", "ul", "tr", "td", "text"] {
        let opened = page.matches(&format!("<{tag}>")).count() + page.matches(&format!("<{tag} ")).count();
        assert_eq!(opened, page.matches(&format!("</{tag}>")).count(), "{tag}");
    }
    for mistake in ["NaN", "Infinity", "undefined", "[object"] {
        assert!(!page.contains(mistake), "{mistake}");
    }
}

#[test]
#[ignore = "needs Node.js"]
fn a_run_in_which_nothing_happened_has_a_page() {
    let page = drawn(&page(&Run::default(), &History::default(), &[], &Verdict::default()));
    assert!(page.contains("No promise was broken") && page.contains("class=\"held\""));
    assert!(!page.contains("id=\"problems\"") && !page.contains("NaN"));
}

#[test]
#[ignore = "needs Node.js"]
fn numbers_and_times_are_easy_to_read() {
    let numbers = evaluated("[0, 123456, 1234567].map(grouped)");
    assert_eq!(numbers, json!(["0", "123\u{2009}456", "1\u{2009}234\u{2009}567"]));
    let times = evaluated("[0, 1.5e6, 45e6, 2.346e9, 61e9, 125e9, 7300e9].map(duration)");
    assert_eq!(times, json!(["0.0 ms", "1.5 ms", "45 ms", "2.35 s", "61.0 s", "2 min 5 s", "2 h 1 min"]));
}

#[test]
#[ignore = "needs Node.js"]
fn axes_end_at_round_numbers_and_moments_stay_within_them() {
    assert_eq!(evaluated("[1, 4, 9, 101, 950, 1300].map(ceiling)"), json!([4, 4, 12, 120, 1_000, 2_000]));
    assert_eq!(
        evaluated("[0, 2000].map((moment) => xOf({ span: 1000 }, moment))"),
        evaluated("[LEFT, RIGHT]")
    );
    let axis = evaluated("written(timeAxis({ span: 600e9 }, 10))").to_string();
    assert!(axis.contains(">10:00</text>") && axis.contains(">1:00</text>"), "{axis}");
}

#[test]
#[ignore = "needs Node.js"]
fn moments_keep_their_order_and_texts_have_room() {
    let calls = [(10, 40, "ok", 2), (20, 30, "ok", 2), (25, 90, "unknown", 9), (50, 51, "ok", 64)];
    let data = calls.map(|(begun, ended, outcome, length)| {
        let labels = ["read".to_owned(), "v".repeat(length)];
        json!({ "client": 1, "node": 1, "begun": begun, "ended": ended, "outcome": outcome, "labels": labels })
    });
    let found = evaluated(&format!("[[...placesOf({0})], {0}.map(widthOf), STEP]", json!(data)));
    let (places, widths, step): (Vec<(u64, f64)>, Vec<f64>, f64) = serde_json::from_value(found).unwrap();
    assert_eq!(places.len(), 7, "when an unknown call was given up is no moment");
    assert!(places.is_sorted_by(|one, next| one.0 < next.0 && one.1 + step <= next.1 + 1e-9), "{places:?}");
    let place = |moment| places.iter().find(|(known, _)| *known == moment).map(|(_, place)| *place);
    for ((begun, ended, ..), width) in calls.into_iter().zip(widths) {
        assert!(place(ended).is_none_or(|end| end - place(begun).unwrap() >= width - 1e-9));
    }
}
