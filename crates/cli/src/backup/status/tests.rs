//! Tests of `backup status`, against a mock node and reading an archive directly.

use bytes::Bytes;
use kvorum_archive::{Segment, SegmentHeader};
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

#[tokio::test]
async fn lagging_or_unverified_archive_fails_with_hint() {
    type Change = (fn(&mut Value), &'static str, &'static str);
    let changes: [Change; 6] = [
        (|status| status["windows"] = json!([]), "nothing can be restored", "first base backup"),
        (
            |status| {
                (status["last_error"], status["blocking_error"]) =
                    (json!("x is a copy"), json!("x is a copy"));
            },
            "error: x is a copy",
            "",
        ),
        (
            |status| {
                status["lag_ms"] = json!(6 * 60_000);
                status["last_error"] = json!("access denied; fix the bucket policy");
            },
            "the archive is lagging: it ends 6 min ago",
            "hint: access denied; fix the bucket policy",
        ),
        (
            |status| {
                (status["lag_ms"], status["latest_restorable_ms"]) = (json!(HOUR), Value::Null);
                status["windows"] = json!([]);
            },
            "nothing has been archived for 60 min",
            "the leader's log",
        ),
        (
            |status| status["last_test_restore"]["error"] = json!("log/7 is corrupt"),
            "failed: log/7 is corrupt",
            "kvorum backup create",
        ),
        (
            |status| status["last_test_restore"]["finished_ms"] = json!(now_ms() - 72 * HOUR),
            "the last test restore was 3 days ago",
            "check the followers' logs",
        ),
    ];
    for (change, message, hint) in changes {
        let mut status = healthy();
        change(&mut status);
        let (exit, captured) = run(&status, &["backup", "status"]).await;
        assert_eq!(exit, Exit::Failed, "{message}");
        assert!(captured.err().contains(message) && captured.err().contains(hint), "{}", captured.err());
        assert!(captured.out().starts_with("cluster "), "the status is printed first");
    }
}

#[tokio::test]
async fn missing_archive_explains_how_to_enable_one() {
    let none = json!({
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
async fn mismatch_fails_only_if_it_affects_backups() {
    for (setting, expected) in [("archive_retention", Exit::Failed), ("quota_bytes", Exit::Done)] {
        let mut status = healthy();
        let message = format!("{setting} differs");
        status["mismatches"] =
            json!([{ "setting": setting, "values": [], "message": message, "advice": "" }]);
        let (exit, captured) = run(&status, &["backup", "status"]).await;
        assert_eq!(exit, expected);
        assert!([captured.out(), captured.err()].concat().contains(&message), "{setting}");
    }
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
