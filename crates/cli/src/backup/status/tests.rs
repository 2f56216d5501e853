//! Tests of `backup status`, against a mock node and reading an archive directly.

use bytes::Bytes;
use kvorum_archive::{Finding, Position, Segment, SegmentHeader};
use kvorum_mock_server::{MockServer, Step};
use serde_json::{Value, json};

use super::*;
use crate::testing::{Captured, parse};

/// 2023-11-14 22:13:20.
const BEGIN: u64 = 1_700_000_000_000;
const HOUR: u64 = 3_600_000;

fn window(from: u64, to: u64) -> Value {
    json!({ "from": { "revision": 5, "time_ms": from }, "to": { "revision": 90, "time_ms": to } })
}

/// Returns an archive status with four seconds of lag, and a test restore an hour ago.
fn healthy() -> Value {
    json!({
        "health": "healthy", "advice": [],
        "cluster_id": "00000000000000ab", "target": "s3://b/kvorum", "latest_restorable_ms": BEGIN + 3 * HOUR,
        "lag_ms": 4_200, "windows": [window(BEGIN, BEGIN + 2 * HOUR)], "bases": 2, "segments": 70,
        "bytes": 1_572_864, "last_error": null, "mismatches": [],
        "last_test_restore": {
            "node_id": 2, "finished_ms": now_ms() - HOUR, "restored": { "revision": 80, "time_ms": BEGIN },
            "keys": 12, "bytes": 2_048, "error": null
        }
    })
}

async fn run(status: &Value, line: &[&str]) -> (Exit, Captured) {
    let node = MockServer::steps([Step::reply(200, status.to_string())]).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    assert_eq!(node.requests()[0].target, "/v1/backup/status");
    (exit, captured)
}

#[tokio::test]
async fn healthy_archive_prints_summary() {
    let (exit, captured) = run(&healthy(), &["backup", "status"]).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    let lines: Vec<_> = captured.out().lines().collect();
    assert_eq!(lines[0], "cluster 00000000000000ab: archived in s3://b/kvorum");
    assert_eq!(
        lines[1], "restorable from 2023-11-14 22:13:20 UTC to 2023-11-15 01:13:20 UTC (4 s ago)",
        "the window includes the idle last hour"
    );
    assert_eq!(lines[2], "size: 1.5 MiB (base backups: 2, log segments: 70)");
    assert!(lines[3].ends_with("on node 2, succeeded: revision 80, 12 keys, from 2.0 KiB"), "{}", lines[3]);
    assert_eq!(lines.len(), 4);

    let (_, captured) = run(&healthy(), &["backup", "status", "-o", "json"]).await;
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&output["lag_ms"], &output["windows"]), (&json!(4_200), &healthy()["windows"]));
}

#[tokio::test]
async fn gaps_are_shown_between_windows() {
    let mut status = healthy();
    status["windows"] = json!([window(BEGIN, BEGIN + HOUR), window(BEGIN + 2 * HOUR, BEGIN + 3 * HOUR)]);
    let (_, captured) = run(&status, &["backup", "status"]).await;
    let lines: Vec<_> = captured.out().lines().skip(1).take(3).collect();
    let [first, gap, second] = lines[..] else { panic!("{lines:?}") };
    assert_eq!(first, "restorable from 2023-11-14 22:13:20 UTC to 2023-11-14 23:13:20 UTC");
    assert!(gap.starts_with("gap: ") && gap.contains("2023-11-14 23:13:20 UTC and 2023-11-15 00:13:20 UTC"));
    assert!(second.ends_with("to 2023-11-15 01:13:20 UTC (4 s ago)"), "{second}");
}

fn advice(code: &str, severity: &str) -> Value {
    let steps = ["# wait\nkvorum save {cluster}"];
    json!({ "code": code, "severity": severity, "node_id": null, "message": format!("it is {code}"), "steps": steps })
}

#[tokio::test]
async fn verdict_of_the_node_decides_the_exit_code() {
    for (health, severity) in [("failing", "error"), ("pending", "warning"), ("added_later", "error")] {
        let mut status = healthy();
        (status["health"], status["advice"]) = (json!(health), json!([advice("odd", severity)]));
        let (exit, captured) = run(&status, &["backup", "status"]).await;
        assert_eq!(exit, Exit::Failed, "{health}");
        assert!(captured.err().contains("error: it is odd\n"), "{}", captured.err());
        assert!(captured.err().contains("hint: wait\n  kvorum save --endpoints"), "{}", captured.err());
        assert!(captured.out().starts_with("cluster "), "the status is printed first");
    }

    let mut status = healthy();
    status["lag_ms"] = json!(72 * HOUR);
    assert_eq!(run(&status, &["backup", "status"]).await.0, Exit::Done, "the CLI has no rule of its own");
}

#[tokio::test]
async fn node_without_a_verdict_is_shown_as_unknown() {
    let mut status = healthy();
    status.as_object_mut().unwrap().retain(|name, _| name != "health" && name != "advice");
    let (exit, captured) = run(&status, &["backup", "status"]).await;
    assert_eq!(exit, Exit::Failed);
    assert!(
        captured.err().contains("is unknown") && captured.err().contains("backup_unknown"),
        "{}",
        captured.err()
    );

    let (_, captured) = run(&status, &["backup", "status", "-o", "json"]).await;
    assert_eq!(serde_json::from_str::<Value>(captured.out()).unwrap()["health"], "unknown");
}

#[tokio::test]
async fn missing_archive_explains_how_to_enable_one() {
    let none = json!({
        "health": "disabled", "advice": [],
        "cluster_id": "00000000000000ab", "target": null, "latest_restorable_ms": null, "lag_ms": null,
        "windows": [], "bases": 0, "segments": 0, "bytes": 0, "last_test_restore": null, "last_error": null, "mismatches": []
    });
    let (exit, captured) = run(&none, &["backup", "status"]).await;
    assert_eq!(
        (exit, captured.err()),
        (Exit::NotFound, "error: nothing can be restored without an archive\ncode: no_archive\n")
    );
    assert!(captured.out().contains("--archive-url"), "{}", captured.out());
}

#[tokio::test]
async fn warning_is_printed_and_does_not_fail() {
    let mut status = healthy();
    status["advice"] = json!([advice("config_mismatch", "warning")]);
    let (exit, captured) = run(&status, &["backup", "status"]).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    assert!(captured.out().ends_with("warning: it is config_mismatch\n"), "{}", captured.out());
}

/// Runs `backup status --from` on a directory.
async fn read_dir_status(dir: &Path) -> (Exit, Captured) {
    let mut captured = Captured::default();
    let command = parse(&["backup", "status", "--from", dir.to_str().unwrap()]).unwrap();
    let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn from_reads_all_clusters_without_a_node() {
    let dir = tempfile::tempdir().unwrap();
    for none in [dir.path(), &dir.path().join("none")] {
        let (exit, captured) = read_dir_status(none).await;
        assert_eq!(exit, Exit::NotFound, "{}", captured.err());
    }
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "reading creates nothing");

    let target = Target::open(dir.path().to_str().unwrap(), None).unwrap();
    for (cluster, start_ms) in [("00000000000000ab", BEGIN + 24 * HOUR), ("00000000000000cd", BEGIN)] {
        let archive = target.archive(cluster);
        let begin = Position { index: 7, revision: 5, time_ms: start_ms };
        let mut base = archive.write_base(&begin).await.unwrap();
        base.write(Bytes::from_static(b"state")).await.unwrap();
        base.finish().await.unwrap();
        let header = SegmentHeader {
            node_id: 1,
            release: "0.1.0".to_owned(),
            begin,
            end: Position { index: 9, revision: 7, time_ms: start_ms + HOUR },
            state_hash: 0,
            samples: Vec::new(),
            previous: String::new(),
        };
        archive.append(&Segment { header, entries: Bytes::from_static(b"entries") }).await.unwrap();
    }
    let (exit, captured) = read_dir_status(dir.path()).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""), "lag is not an error here");
    let output = captured.out().lines().filter_map(|line| line.strip_prefix("cluster 00000000000000"));
    let output: Vec<_> = output.map(|rest| &rest[..2]).collect();
    assert_eq!(output, ["cd", "ab"], "the most recently active cluster is last");
    assert!(captured.out().contains("last test restore: none yet"), "{}", captured.out());

    let begin = Position { index: 7, revision: 5, time_ms: BEGIN };
    target.archive("00000000000000cd").record_finding(Finding::BadBase(begin)).await.unwrap();
    let (exit, captured) = read_dir_status(dir.path()).await;
    assert_eq!(exit, Exit::Failed);
    assert!(
        captured.err().contains("cluster 00000000000000cd: the archive is damaged"),
        "{}",
        captured.err()
    );
    assert!(captured.out().contains("restorable: nothing"), "{}", captured.out());
}

#[tokio::test]
async fn confirm_selects_timeline() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().to_str().unwrap();
    let main = Target::open(from, None).unwrap().archive("00000000000000ab");
    let timeline = main.new_timeline();
    for archive in [&main, &timeline] {
        let begin = Position { index: 7, revision: 5, time_ms: BEGIN };
        let mut base = archive.write_base(&begin).await.unwrap();
        base.write(Bytes::from_static(b"state")).await.unwrap();
        base.finish().await.unwrap();
    }
    let confirm = async |cluster: &str| {
        let mut captured = Captured::default();
        let command = parse(&["backup", "confirm", cluster, "--from", from]).unwrap();
        let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
        (exit, captured)
    };
    let (exit, captured) = confirm("00000000000000cd").await;
    assert_eq!(exit, Exit::NotFound);
    assert!(captured.err().contains(timeline.cluster_id()), "{}", captured.err());
    let (exit, captured) = confirm(timeline.cluster_id()).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    assert_eq!(timeline.predecessors().await.unwrap(), [main.cluster_id()]);
}

#[tokio::test]
async fn confirm_permits_one_new_archive_in_a_directory_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().to_str().unwrap();
    let confirm = async |args: &[&str]| {
        let command = parse(&[&["backup", "confirm", "--from", from], args].concat()).unwrap();
        crate::run_with(command, clap::Command::default, &mut Captured::default().io()).await
    };
    let archive = Target::open(from, None).unwrap().archive("00000000000000ab");
    assert_eq!(confirm(&["ab"]).await, Exit::NotFound);
    assert_eq!(confirm(&["00000000000000ab"]).await, Exit::Done);
    assert!(archive.take_permit().await.unwrap());

    std::fs::create_dir(dir.path().join("00000000000000cd")).unwrap();
    assert_eq!(confirm(&["00000000000000ab"]).await, Exit::NotFound);
    assert!(!archive.take_permit().await.unwrap());
    assert_eq!(confirm(&["00000000000000ab", "--new"]).await, Exit::Done);
    assert!(archive.take_permit().await.unwrap());
}
