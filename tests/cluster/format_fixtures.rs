//! Tests that the data directories, backups and archives of all releases open whole, by comparing this build's responses
//! with those of the build that wrote them. See `tests/format_fixtures/make.sh`.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use kvorum::store::data_dir::DataDir;
use kvorum::store::health::repair_marker::{RepairMarker, Stage};
use kvorum_config::TimeSpan;
use serde_json::{Value, json};

use crate::cli::{Cli, first_column};
use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

/// Gives the tests access to the fixtures that have authentication enabled.
const SECRET: &str = "the-cluster-secret-of-the-fixtures";

/// Returns the `NAME.txt` of each fixture.
fn transcripts() -> Vec<PathBuf> {
    let fixtures = crate::support::repository().join("tests/format_fixtures");
    let files = fs::read_dir(fixtures).unwrap().map(|entry| entry.unwrap().path());
    let transcripts: Vec<_> = files.filter(|path| path.extension() == Some(OsStr::new("txt"))).collect();
    assert!(!transcripts.is_empty());
    transcripts
}

/// An unpacked fixture, and a node that has not started yet.
struct Fixture {
    transcript: PathBuf,
    dir: PathBuf,
    cluster: TestCluster,
    cli: Cli,
}

impl Fixture {
    async fn unpack(transcript: PathBuf) -> Self {
        println!("fixture {}", transcript.display());
        let mut cluster = Builder::new().secret(SECRET).start(0).await;
        cluster.prepare_node(1);

        let dir = cluster.nodes[&1].data_dir().with_file_name("fixture");
        fs::create_dir_all(&dir).unwrap();
        let mut extract = Command::new("tar");
        extract.arg("-xzf").arg(transcript.with_extension("tar.gz")).arg("-C").arg(&dir);
        assert!(extract.status().unwrap().success());
        fs::write(dir.join("secret"), SECRET).unwrap();

        Self { transcript, dir, cli: Cli::new(&cluster), cluster }
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).to_str().unwrap().to_owned()
    }

    /// Runs a command on the node with all permissions, and returns its output.
    async fn run(&self, command: &[&str]) -> String {
        let secret = self.path("secret");
        self.cli.ok(&[command, &["--token-file", &secret]].concat()).await
    }

    /// Runs a command whose last argument is an option that takes `source`, and returns its JSON.
    async fn run_on(&self, source: &str, command: &[&str]) -> Value {
        let (path, key) = (self.path(source), self.path("archive.key"));
        let key: &[_] = if source == "encrypted" { &["--key-file", &key] } else { &[] };
        serde_json::from_str(&self.cli.ok(&[command, &[&path, "-o", "json"], key].concat()).await).unwrap()
    }

    /// Starts the node on `source` if that is a data directory, or else on one that is restored from it.
    async fn start_from(&mut self, source: &str) {
        let data = self.cluster.nodes[&1].data_dir();
        if matches!(source, "data" | "restored" | "recovered") {
            fs::rename(self.path(source), data).unwrap();
        } else {
            self.run_on(source, &["restore", "--data-dir", data.to_str().unwrap(), "--from"]).await;
        }
        self.cluster.node(1).start().await;
        self.cluster.leader().await;
    }

    /// Compares the node's responses with `NAME.txt`.
    async fn assert_responses(&self, source: &str) {
        let transcript = fs::read_to_string(&self.transcript).unwrap();
        for exchange in transcript.strip_prefix("$ ").unwrap().split("\n$ ") {
            let (command, expected) = exchange.split_once('\n').unwrap();
            // A restore bumps the revision, which compacts the history.
            if !matches!(source, "data" | "recovered") && command.contains("--revision") {
                continue;
            }
            let args: Vec<_> = command.split(' ').collect();
            let mut printed = self.run(&args).await;
            // Remaining TTLs vary, so the transcripts have only the IDs.
            if command == "lease list" {
                printed = first_column(&printed);
            }
            assert_eq!(printed.trim_end(), expected.trim_end(), "{command}");
        }
    }

    /// Checks that the commands in `NAME.outcomes` succeed or fail as recorded. Some of them write.
    async fn assert_outcomes(&self, source: &str) {
        let path = self.transcript.with_extension("outcomes");
        if !path.exists() {
            return;
        }

        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let lines: Vec<_> = lines.filter(|line| line["source"] == source).collect();
        assert!(!lines.is_empty(), "no outcome is recorded for {source}");
        for line in lines {
            let command = line["command"].as_str().unwrap();
            assert_eq!(self.outcome_of(command).await, line["result"], "{command}, from {source}");
        }
    }

    /// Runs `command`, in which `./NAME` is a file of the fixture, and returns `ok` or its error code.
    async fn outcome_of(&self, command: &str) -> Value {
        let resolve =
            |arg: &str| arg.strip_prefix("./").map_or_else(|| arg.to_owned(), |name| self.path(name));
        let resolved: Vec<_> = command.split(' ').map(resolve).collect();
        let args: Vec<_> = resolved.iter().map(String::as_str).chain(["-o", "json"]).collect();
        let output = self.cli.output(&args, b"").await;
        if output.status.success() {
            return json!("ok");
        }

        let stderr = String::from_utf8(output.stderr).unwrap();
        let failure: Value =
            serde_json::from_str(stderr.lines().last().expect("it says why")).expect(&stderr);
        failure["error"]["code"].clone()
    }

    /// Returns the lines of `NAME.times` about `source` that have `field`.
    fn recorded(&self, source: &str, field: &str) -> Vec<Value> {
        let text = fs::read_to_string(self.transcript.with_extension("times")).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        let lines: Vec<_> =
            lines.filter(|line| line["source"] == source && line.get(field).is_some()).collect();
        assert!(!lines.is_empty(), "no {field} is recorded for {source}");
        lines
    }

    async fn assert_times_and_authors(&self, source: &str) {
        for line in self.recorded(source, "key") {
            let key = line["key"].as_str().unwrap();
            assert_eq!(self.versions(source, key).await, line["versions"], "{key} in {source}");
        }
    }

    async fn assert_restores_at_times(&self, source: &str) {
        for line in self.recorded(source, "at") {
            let at = line["at"].as_str().unwrap();
            let restored = self.run_on(source, &["restore", "--dry-run", "--at", at, "--from"]).await;
            assert_eq!(json!([restored["revision"], restored["keys"]]), line["restored"], "{source} at {at}");
        }
    }

    /// Returns the revision, time and author of each version of `key`.
    async fn versions(&self, source: &str, key: &str) -> Value {
        let history = if source == "data" {
            serde_json::from_str(&self.run(&["history", key, "--limit", "100", "-o", "json"]).await).unwrap()
        } else {
            self.run_on(source, &["history", key, "--limit", "100", "--archive"]).await
        };
        let versions = history["versions"].as_array().unwrap().iter();
        versions.map(|it| json!([it["revision"], it["time_ms"], it["author"]])).collect()
    }

    /// Writes a key that the fixture lacks.
    async fn assert_writable(&self) {
        self.cluster.put(1, "next", "value").await.ok();
        assert_eq!(self.cluster.get(1, "next", "linearizable").await.as_deref(), Some("value"));
    }
}

async fn assert_fixtures_are_restored(source: &str) {
    for transcript in transcripts() {
        let mut fixture = Fixture::unpack(transcript).await;
        fixture.assert_times_and_authors(source).await;
        if source != "backup" {
            fixture.assert_restores_at_times(source).await;
        }

        fixture.start_from(source).await;
        fixture.assert_responses(source).await;
        fixture.assert_outcomes(source).await;
        fixture.assert_writable().await;
    }
}

/// Starts the new cluster in the data directory `source`, which the fixtures have from 0.2.0 on.
async fn assert_new_clusters_start(source: &str) {
    let mut started = 0;
    for transcript in transcripts() {
        let mut fixture = Fixture::unpack(transcript).await;
        if !fixture.dir.join(source).exists() {
            continue;
        }

        fixture.start_from(source).await;
        fixture.assert_responses(source).await;
        fixture.assert_outcomes(source).await;
        fixture.assert_writable().await;
        started += 1;
    }
    assert!(started > 0, "no fixture has {source}");
}

/// Continues the archive `source` from the data directory that wrote it.
async fn assert_archives_are_extended(source: &str) {
    for transcript in transcripts() {
        let mut fixture = Fixture::unpack(transcript).await;
        let (url, key) = (fixture.path(source), fixture.path("archive.key"));
        let options = fixture.cluster.node(1).options_mut();
        options.archive_url = Some(url);
        options.archive_key_file = (source == "encrypted").then(|| key.into());
        options.archive_interval = Some(TimeSpan::from_secs(1));
        // The fixtures grow older than any usual retention.
        options.archive_retention = Some(TimeSpan::from_secs(36_500 * 24 * 3_600));

        let before = fixture.run_on(source, &["restore", "--dry-run", "--from"]).await;
        fixture.start_from("data").await;
        fixture.assert_writable().await;
        let after = eventually("the archive has the new key", async || {
            let after = fixture.run_on(source, &["restore", "--dry-run", "--from"]).await;
            if after["revision"] == before["revision"] { Err(after.to_string()) } else { Ok(after) }
        })
        .await;
        fixture.cluster.node(1).terminate().await;

        assert_eq!(after["keys"], before["keys"].as_u64().unwrap() + 1);
        assert_eq!(json!([after["cluster_id"], after["warnings"]]), json!([before["cluster_id"], []]));
        let status = fixture.run_on(source, &["backup", "status", "--from"]).await;
        assert_eq!(status["clusters"][0]["windows"].as_array().unwrap().len(), 1, "no gap: {status}");
        fixture.assert_restores_at_times(source).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dirs_of_all_releases_are_readable_and_writable() {
    for transcript in transcripts() {
        let mut fixture = Fixture::unpack(transcript).await;
        fixture.start_from("data").await;
        fixture.assert_responses("data").await;
        fixture.assert_times_and_authors("data").await;
        fixture.assert_writable().await;

        // Saving the time of that write converts the file of an earlier layout.
        eventually("the write has a time", async || {
            let versions = fixture.versions("data", "next").await;
            if versions[0][1].is_null() { Err(versions.to_string()) } else { Ok(()) }
        })
        .await;
        fixture.cluster.node(1).terminate().await;
        fixture.cluster.node(1).start().await;
        fixture.cluster.leader().await;
        fixture.assert_times_and_authors("data").await;
        fixture.assert_outcomes("data").await;
    }
}

/// A node that was stopped gracefully reads neither its snapshot nor its log, until it needs a repair.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dirs_of_all_releases_are_rebuilt_from_snapshot_and_log() {
    for transcript in transcripts() {
        let mut fixture = Fixture::unpack(transcript).await;
        let data = DataDir::open(&fixture.dir.join("data"), 1).unwrap();
        RepairMarker::new(&data, Stage::Confirmed, "a bad block", 0).save(&data).unwrap();
        fs::remove_dir_all(data.state()).unwrap();
        drop(data);

        fixture.start_from("data").await;
        fixture.assert_responses("data").await;
        fixture.assert_outcomes("data").await;
        fixture.assert_writable().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_data_dirs_of_all_releases_start() {
    assert_new_clusters_start("restored").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovered_data_dirs_of_all_releases_start() {
    assert_new_clusters_start("recovered").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_all_releases_can_be_restored() {
    assert_fixtures_are_restored("backup").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archives_of_all_releases_can_be_restored() {
    assert_fixtures_are_restored("archive").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_archives_of_all_releases_can_be_restored() {
    assert_fixtures_are_restored("encrypted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archives_of_all_releases_can_be_extended() {
    assert_archives_are_extended("archive").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_archives_of_all_releases_can_be_extended() {
    assert_archives_are_extended("encrypted").await;
}
