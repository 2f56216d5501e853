//! Tests of the directories that `setup` writes. `tests/cluster/setup.rs` starts nodes from them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kvorum_certs::CertInfo;
use serde_json::Value;

use super::probe::Verdict;
use crate::Command;
use crate::failure::Exit;
use crate::testing::{Captured, parse};

const THREE: &str = "--nodes a=10.0.0.1,b=fd00::2,kv3.example.net";

/// Runs `setup` while no node responds.
async fn run(out: &Path, line: &str) -> (Exit, Captured) {
    run_against(out, line, None).await
}

/// Runs `setup` with simulated nodes that have the secret file `on_machines`, so that no host is contacted.
async fn run_against(out: &Path, line: &str, on_machines: Option<&str>) -> (Exit, Captured) {
    let ask = async |endpoints: &[String], _: &Path, secret: &str| {
        let verdict = match on_machines {
            None => Verdict::Unknown,
            Some(file) if file.lines().any(|known| known == secret) => Verdict::Accepted,
            Some(_) => Verdict::Rejected,
        };
        vec![verdict; endpoints.len()]
    };
    let args: Vec<_> = ["setup", "--out", out.to_str().unwrap()].into_iter().chain(line.split(' ')).collect();
    let Command::Setup(args) = parse(&args).unwrap() else { panic!("{line}") };

    let mut captured = Captured::default();
    let exit = {
        let mut io = captured.io();
        io.format = args.output.format;
        match super::generate(*args, ask, &mut io).await {
            Ok(()) => Exit::Done,
            Err(failure) => {
                io.report(&failure);
                failure.exit()
            }
        }
    };
    (exit, captured)
}

/// Returns the content of every file, by relative path.
fn files(out: &Path) -> BTreeMap<String, String> {
    let entries = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = entries(out).flat_map(|dir| entries(&dir).collect::<Vec<_>>());
    let name = |path: &Path| path.strip_prefix(out).unwrap().to_str().unwrap().to_owned();
    paths.map(|path| (name(&path), fs::read_to_string(&path).unwrap())).collect()
}

fn changed(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> String {
    let names = after.iter().filter(|(name, text)| before.get(*name) != Some(text));
    names.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn node_dir_is_private_and_omits_ca_key_and_password() {
    let out = tempfile::tempdir().unwrap();
    let (exit, captured) = run(out.path(), &format!("{THREE} --san kv.example.net --json")).await;
    assert_eq!(exit, Exit::Done, "{}", captured.err());
    let output: Value = serde_json::from_str(captured.out()).unwrap();
    let (password, files) = (output["root_password"].as_str().unwrap(), files(out.path()));
    assert_eq!(output["nodes"][1]["endpoint"], "[fd00::2]:21001");

    let mode = |name: &str| fs::metadata(out.path().join(name)).unwrap().permissions().mode() & 0o777;
    for (name, text) in &files {
        assert!(!text.contains(password), "{name}");
        if !name.starts_with("admin/") {
            assert_eq!(mode(name), 0o600, "{name}");
            assert!(!text.contains(files["admin/ca.key"].trim()), "{name}");
        }
    }
    assert_eq!(["a", "admin", "admin/ca.key", "admin/secret"].map(mode), [0o700, 0o700, 0o600, 0o600]);
    assert_eq!(files["a/secret"], files["kv3.example.net/secret"]);
    let names = &CertInfo::read(&files["a/node.crt"]).unwrap()[0].names;
    assert_eq!(names[..3], ["10.0.0.1", "kv.example.net", "localhost"]);

    let config = &files["b/kvorum.toml"];
    for line in [
        "id = 2",
        r#"peer_addr = "[::]:21002""#,
        r#"allowed_hosts = ["kv.example.net"]"#,
        r#"join = ["10.0.0.1:21002", "[fd00::2]:21002", "kv3.example.net:21002"]"#,
    ] {
        assert!(config.lines().any(|found| found == line), "{line} in {config}");
    }
    let hash = config.split("initial_root_password_hash = \"").nth(1).unwrap().split('"').next().unwrap();
    assert!(bcrypt::verify(password, hash).unwrap());
}

#[tokio::test]
async fn rerun_only_adds_nodes_or_renews_certificates() {
    let out = tempfile::tempdir().unwrap();
    let (_, first) = run(out.path(), "--nodes a=10.0.0.1").await;
    assert!(
        first.out().contains("kvorum login kvorum --endpoints 10.0.0.1:21001 --cacert "),
        "{}",
        first.out()
    );
    let own = out.path().join("a/kvorum.toml");
    fs::write(&own, fs::read_to_string(&own).unwrap() + "log_format = \"json\"\n").unwrap();

    let before = files(out.path());
    let (exit, again) = run(out.path(), "--nodes a=10.0.0.1").await;
    assert!(exit == Exit::Done && again.out().starts_with("Nothing has changed"), "{}", again.out());
    assert_eq!(files(out.path()), before);

    let (_, more) = run(out.path(), "--nodes b=10.0.0.2").await;
    assert!(!more.out().contains("password"), "{}", more.out());
    let grown = files(out.path());
    let new = "b/ca.crt b/kvorum.toml b/node.crt b/node.key b/secret";
    assert_eq!(changed(&before, &grown), format!("a/kvorum.toml admin/cluster.json {new}"));
    assert_eq!(grown["a/kvorum.toml"].replace(", \"10.0.0.2:21002\"", ""), before["a/kvorum.toml"]);
    assert_eq!([&grown["b/secret"], &grown["b/ca.crt"]], [&before["a/secret"], &before["a/ca.crt"]]);

    run(out.path(), "--renew").await;
    assert_eq!(changed(&grown, &files(out.path())), "a/node.crt a/node.key b/node.crt b/node.key");

    // The operator has moved the directory to a safe place, as advised.
    fs::remove_dir_all(out.path().join("admin")).unwrap();
    let (before, (exit, rejected)) = (files(out.path()), run(out.path(), "--nodes c=10.0.0.3").await);
    assert!(
        exit == Exit::Failed && rejected.err().contains("restore the admin directory"),
        "{}",
        rejected.err()
    );
    assert_eq!(files(out.path()), before);
}

#[tokio::test]
async fn invalid_cluster_is_rejected_before_any_write() {
    let out = tempfile::tempdir().unwrap();
    for (line, expected) in [
        ("--nodes a=10.0.0.1,b=10.0.0.1", "a and b are both at 10.0.0.1"),
        ("--nodes a=10.0.0.1,a=10.0.0.2", "its address cannot be changed"),
        ("--nodes a=10.0.0.1 --peer-port 2379", "must all be different"),
        ("--nodes a=10.0.0.1 --archive-retention 3d", "need a target"),
        ("--nodes a=10.0.0.1 --archive-url gs://b", "s3://BUCKET/PREFIX"),
        ("--nodes a=10.0.0.1 --archive-url s3://", "names no bucket"),
        ("--nodes a=10.0.0.1 --archive-url s3:/b", "s3://BUCKET/PREFIX"),
        ("--nodes a=10.0.0.1 --archive-url nas:/export", "mount the share"),
        ("--nodes a=10.0.0.1 --archive-url ~/b", "not expanded"),
        ("--nodes a=10.0.0.1 --archive-url s3://id:secret@b", "is s3://***@b,"),
        ("--nodes a=10.0.0.1 --archive-url /b --archive-key-file /dev/null", "does not contain a key"),
        ("--archive-url /b", "there is no cluster in"),
        ("--renew", "there is no cluster in"),
    ] {
        let (exit, captured) = run(out.path(), line).await;
        assert!(exit != Exit::Done && captured.err().contains(expected), "{line}: {}", captured.err());
        assert!(files(out.path()).is_empty(), "{line}");
    }
    for nodes in
        ["a=10.0.0.1:21001", "a=0.0.0.0", "admin=kv1", "root=kv1", "../a=kv1", "a=*.example.net", "a="]
    {
        assert!(parse(&["setup", "--nodes", nodes]).is_err(), "{nodes}");
    }
}

fn append(out: &Path, node: &str, text: &str) {
    let path = out.join(node).join("kvorum.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap() + text).unwrap();
}

fn settings(out: &Path, node: &str) -> super::Settings {
    let path = out.join(node).join("kvorum.toml");
    super::ConfigText::parse(&fs::read_to_string(&path).unwrap(), &path).unwrap().settings()
}

#[tokio::test]
async fn each_way_to_start_a_node_has_its_own_block() {
    let dir = tempfile::tempdir().unwrap();
    let (_, captured) = run(dir.path(), "--nodes a=10.0.0.1").await;
    let block = captured.out().split("\n\n").find(|block| block.contains("kvorum serve")).unwrap();
    assert_eq!(block, "  kvorum serve --config a/kvorum.toml --data-dir a/data");
}

#[tokio::test]
async fn backup_options_reach_every_node_and_survive_reruns() {
    let (dir, keys) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (out, key) = (dir.path(), keys.path().join("key"));
    fs::write(&key, "7".repeat(64)).unwrap();
    let options =
        format!("--archive-url s3://b/kv/ --archive-retention 30d --archive-key-file {}", key.display());
    let (exit, captured) = run(out, &format!("--nodes a=10.0.0.1,b=10.0.0.2 {options}")).await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    let has_backup = |node: &str, retention: &str| {
        let found = settings(out, node);
        let found = ["archive_url", "archive_key_file", "archive_retention"].map(|name| found[name].clone());
        assert_eq!(found, ["\"s3://b/kv\"", "\"backup.key\"", &format!("{retention:?}")], "{node}");
        assert_eq!(fs::read_to_string(out.join(node).join("backup.key")).unwrap(), "7".repeat(64));
    };
    run(out, "--renew").await;
    run(out, "--nodes c=10.0.0.3").await;
    for node in ["a", "b", "c"] {
        has_backup(node, "30d");
    }

    let before = files(out);
    let (_, captured) = run(out, "--archive-retention 7d").await;
    assert!(captured.out().contains("restart the nodes one at a time"), "{}", captured.out());
    assert_eq!(changed(&before, &files(out)), "a/kvorum.toml admin/cluster.json b/kvorum.toml c/kvorum.toml");
    has_backup("a", "7d");

    // The directories were moved to their machines.
    for node in ["a", "b", "c"] {
        fs::remove_dir_all(out.join(node)).unwrap();
    }
    run(out, "--nodes d=10.0.0.4").await;
    has_backup("d", "7d");

    fs::write(&key, "8".repeat(64)).unwrap();
    let (before, (exit, rejected)) = (files(out), run(out, &options).await);
    assert!(exit == Exit::Usage && rejected.err().contains("holds a different key"), "{}", rejected.err());
    assert_eq!(files(out), before);
}

#[tokio::test]
async fn added_node_inherits_manual_settings() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path();
    run(out, "--nodes a=10.0.0.1,b=10.0.0.2,c=10.0.0.3").await;
    append(out, "a", "log_filter = 'debug'\nquota_bytes = '8GiB'\n");
    for node in ["a", "b", "c"] {
        append(
            out,
            node,
            "access_log = '/var/log/kvorum/access'\n[archive]\nurl = '/mnt/b'\nkey_file = 'k'\n",
        );
        fs::write(out.join(node).join("k"), "7".repeat(64)).unwrap();
        let path = out.join(node).join("kvorum.toml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("\"full\"", "\"off\"")).unwrap();
    }
    let (exit, captured) = run(out, "--nodes d=10.0.0.4").await;
    assert_eq!(exit, Exit::Done, "{}", captured.err());
    let names = "access_log, archive_key_file, archive_url, console, quota_bytes.";
    assert!(captured.out().contains(names), "{}", captured.out());
    let found = settings(out, "d");
    let values = ["id", "archive_url", "quota_bytes", "console"].map(|name| found[name].as_str());
    assert_eq!(values, ["4", "\"/mnt/b\"", "\"8GiB\"", "\"off\""]);
    assert!(!found.contains_key("log_filter") && out.join("d/k").exists());
    assert_eq!(files(out)["d/kvorum.toml"].matches("\nconsole =").count(), 1);
    for warning in ["log_filter of a is specific to that node", "differ in quota_bytes; using those of a"] {
        assert!(captured.err().contains(warning), "{}", captured.err());
    }
}

#[tokio::test]
async fn removal_keeps_ids_and_an_existing_node_to_join() {
    let out = tempfile::tempdir().unwrap();
    assert_eq!(run(out.path(), "--nodes a=10.0.0.1,b=10.0.0.2").await.0, Exit::Done);
    let before = files(out.path());
    for line in ["--nodes c=10.0.0.3 --remove a,b", "--remove a,b", "--remove c"] {
        assert_eq!(run(out.path(), line).await.0, Exit::Usage, "{line}");
    }
    assert_eq!(files(out.path()), before);
    let (_, captured) = run(out.path(), "--nodes c=10.0.0.3 --remove a").await;
    assert!(captured.out().contains("kvorum member replace 1 10.0.0.3:21002"), "{}", captured.out());
    let config = &files(out.path())["c/kvorum.toml"];
    assert!(config.contains("id = 3") && !config.contains("10.0.0.1"), "{config}");
    assert_eq!(run(out.path(), "--nodes a=10.0.0.1").await.0, Exit::Usage);
}

#[tokio::test]
async fn standby_joins_as_learners_until_another_one_is_named() {
    let out = tempfile::tempdir().unwrap();
    for (line, exit, expected) in [
        ("--nodes a=10.0.0.1,b=10.0.0.2 --standby b", Exit::Done, "b"),
        ("--nodes c=10.0.0.3", Exit::Done, "b"),
        ("--standby a,c", Exit::Done, "ac"),
        ("--standby a,b,c", Exit::Usage, "ac"),
        ("--standby d", Exit::Usage, "ac"),
        // The directory of a removed node is left as it is.
        ("--nodes d=10.0.0.4 --remove c", Exit::Done, "acd"),
        ("--standby", Exit::Done, "c"),
    ] {
        assert_eq!(run(out.path(), line).await.0, exit, "{line}");
        let learners =
            files(out.path()).into_iter().filter(|(_, text)| text.contains(r#"join_as = "learner""#));
        assert_eq!(
            learners.map(|(name, _)| name.replace("/kvorum.toml", "")).collect::<String>(),
            expected,
            "{line}"
        );
    }
}

#[tokio::test]
async fn secret_that_may_be_retired_is_not_handed_out() {
    let (old, both, new) = ("old\n", "old\nnew\n", "new\n");
    // The file in admin, in the nodes' directories and on the running machines, and whether a node is added.
    for (admin, dirs, machines, is_added) in [
        (old, old, Some(new), false),
        (old, new, Some(new), false),
        (old, new, None, false),
        (new, old, Some(new), true),
        (new, old, None, false),
        (old, both, Some(both), false),
        (both, old, Some(both), true),
        (both, both, Some(old), true),
        (both, both, Some(new), false),
        (new, new, Some(old), false),
        (new, new, Some(new), true),
        (new, new, None, true),
        ("", "", None, false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path();
        run(out, "--nodes a=10.0.0.1,b=10.0.0.2,c=10.0.0.3").await;
        for (name, text) in [("admin", admin), ("a", dirs), ("b", dirs)] {
            fs::write(out.join(name).join("secret"), text).unwrap();
        }
        let before = files(out);

        let (exit, captured) = run_against(out, "--nodes d=10.0.0.4 --remove c", machines).await;
        let case = format!("{admin:?} {dirs:?} {machines:?}: {}", captured.err());
        assert_eq!(exit == Exit::Done, is_added, "{case}");
        let is_certain = is_added && admin == dirs && machines.is_some();
        assert_eq!(captured.err().contains("copy the current secret"), !is_certain, "{case}");
        let after = files(out);
        if is_added {
            assert_eq!([&after["d/secret"], &after["a/secret"]], [admin, dirs], "{case}");
        } else {
            assert_eq!(after, before, "{case}");
        }
    }
}

#[tokio::test]
async fn renewal_neither_needs_nor_overwrites_the_secret() {
    let dir = tempfile::tempdir().unwrap();
    let out = dir.path();
    run(out, "--nodes a=10.0.0.1").await;
    fs::write(out.join("a/secret"), "new\n").unwrap();
    let (exit, captured) = run_against(out, "--renew", Some("new")).await;
    assert!(exit == Exit::Done && captured.err().contains("secret of a differs"), "{}", captured.err());

    // Without its configuration, the directory would be written anew.
    fs::remove_file(out.join("a/kvorum.toml")).unwrap();
    assert_eq!(run(out, "--renew").await.0, Exit::Failed);
    assert_eq!(files(out)["a/secret"], "new\n");
}
