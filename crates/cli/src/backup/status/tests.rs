//! The archive as a scripted node tells of it, and as one is read by itself.

use bytes::Bytes;
use kvorum_archive::{Segment, SegmentHeader};
use kvorum_mock_server::{Scripted, Step};
use serde_json::{Value, json};

use super::*;
use crate::testing::{Captured, parse};

/// 2023-11-14 22:13:20.
const BEGIN: u64 = 1_700_000_000_000;
const HOUR: u64 = 3_600_000;

fn stretch(from: u64, to: u64) -> Value {
    json!({ "from": { "revision": 5, "time_ms": from }, "to": { "revision": 90, "time_ms": to } })
}

/// An archive that is four seconds behind, and was proven an hour ago.
fn healthy() -> Value {
    json!({
        "cluster_id": "00000000000000ab", "target": "s3://b/kvorum", "latest_restorable_ms": BEGIN + 3 * HOUR,
        "lag_ms": 4_200, "windows": [stretch(BEGIN, BEGIN + 2 * HOUR)], "bases": 2, "segments": 70,
        "bytes": 1_572_864, "last_error": null,
        "last_test_restore": {
            "node_id": 2, "finished_ms": now_ms() - HOUR, "restored": { "revision": 80, "time_ms": BEGIN },
            "keys": 12, "bytes": 2_048, "error": null
        }
    })
}

async fn run(status: &Value, line: &[&str]) -> (Exit, Captured) {
    let node = Scripted::steps([Step::reply(200, status.to_string())]).await;
    let mut captured = Captured::default();
    let exit = captured.run(&node, line).await;
    assert_eq!(node.requests()[0].target, "/v1/backup/status");
    (exit, captured)
}

#[tokio::test]
async fn a_healthy_archive_is_told_in_a_few_lines_up_to_the_last_moment() {
    let (exit, captured) = run(&healthy(), &["backup", "status"]).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    let lines: Vec<_> = captured.out().lines().collect();
    assert_eq!(lines[0], "cluster 00000000000000ab: archived in s3://b/kvorum");
    assert_eq!(
        lines[1], "restorable from 2023-11-14 22:13:20 UTC to 2023-11-15 01:13:20 UTC (4 s ago)",
        "nothing has changed in the last hour"
    );
    assert_eq!(lines[2], "size: 1.5 MiB (copies of the state: 2, segments of the log: 70)");
    assert!(lines[3].ends_with("on node 2, good: revision 80, 12 keys, from 2.0 KiB"), "{}", lines[3]);
    assert_eq!(lines.len(), 4);

    let (_, captured) = run(&healthy(), &["backup", "status", "-o", "json"]).await;
    let told: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((&told["lag_ms"], &told["windows"]), (&json!(4_200), &healthy()["windows"]));
}

#[tokio::test]
async fn gaps_lie_between_the_times_that_can_be_restored() {
    let mut status = healthy();
    status["windows"] = json!([stretch(BEGIN, BEGIN + HOUR), stretch(BEGIN + 2 * HOUR, BEGIN + 3 * HOUR)]);
    let (_, captured) = run(&status, &["backup", "status"]).await;
    let lines: Vec<_> = captured.out().lines().skip(1).take(3).collect();
    let [first, gap, second] = lines[..] else { panic!("{lines:?}") };
    assert_eq!(first, "restorable from 2023-11-14 22:13:20 UTC to 2023-11-14 23:13:20 UTC");
    assert!(gap.starts_with("gap: ") && gap.contains("2023-11-14 23:13:20 UTC and 2023-11-15 00:13:20 UTC"));
    assert!(second.ends_with("to 2023-11-15 01:13:20 UTC (4 s ago)"), "{second}");
}

#[tokio::test]
async fn a_late_or_unproven_archive_fails_with_its_trouble_and_what_to_do() {
    type Change = (fn(&mut Value), &'static str, &'static str);
    let changes: [Change; 5] = [
        (
            |status| {
                (status["last_error"], status["blocking_error"]) =
                    (json!("x is a copy"), json!("x is a copy"))
            },
            "error: x is a copy",
            "",
        ),
        (
            |status| {
                status["lag_ms"] = json!(6 * 60_000);
                status["last_error"] = json!("the bucket refuses; mend its policy");
            },
            "the archive is late: it ends 6 min ago",
            "hint: the bucket refuses; mend its policy",
        ),
        (
            |status| {
                (status["lag_ms"], status["latest_restorable_ms"]) = (json!(HOUR), Value::Null);
                status["windows"] = json!([]);
            },
            "nothing has been archived for 60 min",
            "log of the leader",
        ),
        (
            |status| status["last_test_restore"]["error"] = json!("log/7 is damaged"),
            "failed: log/7 is damaged",
            "kvorum backup create",
        ),
        (
            |status| status["last_test_restore"]["finished_ms"] = json!(now_ms() - 72 * HOUR),
            "the last test restore was 3 days ago",
            "look at their logs",
        ),
    ];
    for (change, message, hint) in changes {
        let mut status = healthy();
        change(&mut status);
        let (exit, captured) = run(&status, &["backup", "status"]).await;
        assert_eq!(exit, Exit::Failed, "{message}");
        assert!(captured.err().contains(message) && captured.err().contains(hint), "{}", captured.err());
        assert!(captured.out().starts_with("cluster "), "all is told first");
    }
}

#[tokio::test]
async fn a_cluster_without_an_archive_says_how_to_get_one() {
    let none = json!({
        "cluster_id": "00000000000000ab", "target": null, "latest_restorable_ms": null, "lag_ms": null,
        "windows": [], "bases": 0, "segments": 0, "bytes": 0, "last_test_restore": null, "last_error": null
    });
    let (exit, captured) = run(&none, &["backup", "status"]).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    assert!(captured.out().contains("--archive-url"), "{}", captured.out());
}

#[tokio::test]
async fn mismatch_fails_only_if_it_affects_backups() {
    for (setting, expected) in [("archive_retention_days", Exit::Failed), ("quota_bytes", Exit::Done)] {
        let mut status = healthy();
        let message = format!("{setting} differs");
        status["mismatches"] =
            json!([{ "setting": setting, "values": [], "message": message, "advice": "" }]);
        let (exit, captured) = run(&status, &["backup", "status"]).await;
        assert_eq!(exit, expected);
        assert!([captured.out(), captured.err()].concat().contains(&message), "{setting}");
    }
}

/// Runs `backup status --from` with a folder.
async fn read_folder(folder: &Path) -> (Exit, Captured) {
    let mut captured = Captured::default();
    let command = parse(&["backup", "status", "--from", folder.to_str().unwrap()]).unwrap();
    let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn an_archive_is_read_without_a_node_and_all_its_clusters_are_told() {
    let folder = tempfile::tempdir().unwrap();
    for none in [folder.path(), &folder.path().join("none")] {
        let (exit, captured) = read_folder(none).await;
        assert_eq!(exit, Exit::NotFound, "{}", captured.err());
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0, "a look makes nothing");

    let target = Target::open(folder.path().to_str().unwrap(), None).unwrap();
    for (cluster, begun) in [("00000000000000ab", BEGIN + 24 * HOUR), ("00000000000000cd", BEGIN)] {
        let archive = target.archive(cluster);
        let begin = Position { index: 7, revision: 5, time_ms: begun };
        let mut base = archive.write_base(&begin).await.unwrap();
        base.write(Bytes::from_static(b"state")).await.unwrap();
        base.finish().await.unwrap();
        let header = SegmentHeader {
            node_id: 1,
            release: "0.1.0".to_owned(),
            begin,
            end: Position { index: 9, revision: 7, time_ms: begun + HOUR },
            state_hash: 0,
            marks: Vec::new(),
            previous: String::new(),
        };
        archive.append(&Segment { header, entries: Bytes::from_static(b"entries") }).await.unwrap();
    }
    let (exit, captured) = read_folder(folder.path()).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""), "that nothing comes any more is no news");
    let told = captured.out().lines().filter_map(|line| line.strip_prefix("cluster 00000000000000"));
    let told: Vec<_> = told.map(|rest| &rest[..2]).collect();
    assert_eq!(told, ["cd", "ab"], "the one that was alive last is at the end");
    assert!(captured.out().contains("last test restore: none yet"), "{}", captured.out());
}

#[tokio::test]
async fn of_two_clusters_with_one_id_the_one_that_is_confirmed_is_right() {
    let folder = tempfile::tempdir().unwrap();
    let from = folder.path().to_str().unwrap();
    let main = Target::open(from, None).unwrap().archive("00000000000000ab");
    let line = main.beside();
    for archive in [&main, &line] {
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
    assert!(captured.err().contains(line.cluster_id()), "{}", captured.err());
    let (exit, captured) = confirm(line.cluster_id()).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    assert_eq!(line.formers().await.unwrap(), [main.cluster_id()]);
}
