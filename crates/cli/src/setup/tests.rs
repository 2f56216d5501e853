//! The folders that `setup` writes. `tests/cluster/setup.rs` starts nodes from them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kvorum_certs::Facts;
use serde_json::Value;

use crate::failure::Exit;
use crate::testing::{Captured, parse};

const THREE: &str = "--nodes a=10.0.0.1,b=fd00::2,kv3.example.net";

async fn run(out: &Path, line: &str) -> (Exit, Captured) {
    let words: Vec<_> =
        ["setup", "--out", out.to_str().unwrap()].into_iter().chain(line.split(' ')).collect();
    let mut captured = Captured::default();
    let exit = crate::run_with(parse(&words).unwrap(), clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

/// The texts of all files, by folder and name.
fn files(out: &Path) -> BTreeMap<String, String> {
    let within = |folder: &Path| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let paths = within(out).flat_map(|folder| within(&folder).collect::<Vec<_>>());
    let name = |path: &Path| path.strip_prefix(out).unwrap().to_str().unwrap().to_owned();
    paths.map(|path| (name(&path), fs::read_to_string(&path).unwrap())).collect()
}

fn changed(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> String {
    let names = after.iter().filter(|(name, text)| before.get(*name) != Some(text));
    names.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn a_nodes_folder_is_private_and_has_neither_the_authoritys_key_nor_the_password() {
    let out = tempfile::tempdir().unwrap();
    let (exit, captured) = run(out.path(), &format!("{THREE} --also kv.example.net --json")).await;
    assert_eq!(exit, Exit::Done, "{}", captured.err());
    let told: Value = serde_json::from_str(captured.out()).unwrap();
    let (password, files) = (told["root_password"].as_str().unwrap(), files(out.path()));
    assert_eq!(told["nodes"][1]["endpoint"], "[fd00::2]:21001");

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
    let names = &Facts::read(&files["a/node.crt"]).unwrap()[0].names;
    assert_eq!(names[..3], ["10.0.0.1", "kv.example.net", "localhost"]);

    let config = &files["b/kvorum.toml"];
    for line in [
        "id = 2",
        r#"peer_addr = "[::]:21002""#,
        r#"allowed_hosts = ["kv.example.net"]"#,
        r#"join = ["10.0.0.1:21002", "[fd00::2]:21002", "kv3.example.net:21002"]"#,
    ] {
        assert!(config.lines().any(|there| there == line), "{line} in {config}");
    }
    let hash = config.split("initial_root_password_hash = \"").nth(1).unwrap().split('"').next().unwrap();
    assert!(bcrypt::verify(password, hash).unwrap());
}

#[tokio::test]
async fn later_calls_add_nodes_or_renew_certificates_and_change_nothing_else() {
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

    // The operator has put that folder away, as advised.
    fs::remove_dir_all(out.path().join("admin")).unwrap();
    let (before, (exit, refused)) = (files(out.path()), run(out.path(), "--nodes c=10.0.0.3").await);
    assert!(exit == Exit::Failed && refused.err().contains("put the folder admin back"), "{}", refused.err());
    assert_eq!(files(out.path()), before);
}

#[tokio::test]
async fn a_cluster_that_could_not_run_is_refused_before_anything_is_written() {
    let out = tempfile::tempdir().unwrap();
    for (line, words) in [
        ("--nodes a=10.0.0.1,b=10.0.0.1", "a and b are both at 10.0.0.1"),
        ("--nodes a=10.0.0.1,a=10.0.0.2", "a node keeps its address"),
        ("--nodes a=10.0.0.1 --peer-port 2379", "must all be different"),
        ("--renew", "there is no cluster in"),
    ] {
        let (exit, captured) = run(out.path(), line).await;
        assert!(exit != Exit::Done && captured.err().contains(words), "{line}: {}", captured.err());
        assert!(files(out.path()).is_empty(), "{line}");
    }
    for nodes in
        ["a=10.0.0.1:21001", "a=0.0.0.0", "admin=kv1", "root=kv1", "../a=kv1", "a=*.example.net", "a="]
    {
        assert!(parse(&["setup", "--nodes", nodes]).is_err(), "{nodes}");
    }
}
