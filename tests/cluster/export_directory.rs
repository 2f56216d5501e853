//! Tests of `export --dir`: what it writes, what it rejects, and what `--prune` removes.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};

const EXPORT: &str = "kvorum export --prefix p/ --dir out";

async fn import(cluster: &TestCluster, lines: impl IntoIterator<Item = Value>) {
    let lines: Vec<_> = lines.into_iter().map(|line| line.to_string()).collect();
    let output = Cli::new(cluster).output(&["import", "-"], lines.join("\n").as_bytes()).await;
    assert!(output.status.success(), "{output:?}");
}

/// Starts a node on which each of `keys` has the value `v`.
async fn cluster_with(keys: &[&str]) -> TestCluster {
    let cluster = Builder::new().bootstrap(1).await;
    import(&cluster, keys.iter().map(|key| json!({ "key": key, "value": "v" }))).await;
    cluster
}

/// Lists everything under `dir` on one line, each entry with a letter for its type.
async fn tree(operator: &Operator, dir: &str, cluster: &TestCluster) -> String {
    let script = format!(r"find {dir} -mindepth 1 -printf '%P:%y\n' | LC_ALL=C sort");
    operator.ok(&script, cluster).await.lines().collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_dir_writes_exact_bytes_and_only_what_differs() {
    let cluster = cluster_with(&["p/a/b", "p/same", "q"]).await;
    let binary = json!({ "key_base64": "cC//", "value_base64": "AP8NCg==" });
    let leased = json!({ "key": "p/lock", "value": "v", "ttl": 3_600 });
    import(&cluster, [binary, leased, json!({ "key": "p/empty", "value": "" })]).await;
    let operator = Operator::new();

    let printed = operator.ok(EXPORT, &cluster).await;
    assert!(printed.contains("skipped p/lock: it has a lease\n"), "{printed}");
    assert!(printed.contains(": 4 files written, 0 removed\n"), "{printed}");
    let out = operator.path("out");
    assert_eq!(fs::read(Path::new(&out).join(OsStr::from_bytes(b"\xff"))).unwrap(), b"\0\xff\r\n");
    assert_eq!(fs::read_dir(&out).unwrap().count(), 4);
    assert_eq!(operator.ok("stat -c %a out out/a out/a/b", &cluster).await, "700\n700\n600\n");

    // The hard link shows that the old file is replaced, and not overwritten.
    operator.ok("chmod 754 out/a/b && ln out/a/b old && touch -d @1000 out/same", &cluster).await;
    let revision = Cli::new(&cluster).ok(&["put", "p/a/b", "w", "--json"]).await;
    let revision = serde_json::from_str::<Value>(&revision).unwrap()["revision"].as_i64().unwrap();
    let done: Value =
        serde_json::from_str(&operator.ok(&format!("{EXPORT} --json"), &cluster).await).unwrap();
    let expected = json!({ "exported": 4, "revision": revision, "written": 1, "removed": 0, "leased_skipped": [{ "key": "p/lock" }] });
    assert_eq!(done, expected);
    let script = "cat out/a/b old out/empty && stat -c %a out/a/b && stat -c %Y out/same";
    assert_eq!(operator.ok(script, &cluster).await, "wv754\n1000\n");

    operator.ok(&format!("{EXPORT} --revision {}", revision - 1), &cluster).await;
    assert_eq!(fs::read(operator.path("out/a/b")).unwrap(), b"v");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_dir_names_every_key_that_cannot_be_a_file_and_writes_nothing() {
    let long_name = format!("p/{}", "x".repeat(256));
    let long_path = format!("p/{}xx", "x/".repeat(2_045));
    let bad = [
        "p/",
        "p//x",
        "p/../x",
        "p/.git/hooks/x",
        "p/folder/",
        "p/a",
        long_name.as_str(),
        long_path.as_str(),
    ];
    let cluster = cluster_with(&[bad.as_slice(), ["p/a-b", "p/a/b"].as_slice()].concat()).await;
    let operator = Operator::new();

    let printed = operator.ok(&format!("! {EXPORT} && test ! -e out && test ! -e x"), &cluster).await;
    assert!(printed.contains("cannot write a file for 8 keys"), "{printed}");
    for key in bad {
        assert!(printed.contains(&format!("\n  {key}: ")), "{key}: {printed}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_dir_replaces_what_is_in_the_way_only_with_prune_and_follows_no_link() {
    let names = ["dir", "file/x", "link", "linked/x", "pipe"];
    let cluster = cluster_with(&["p/dir", "p/file/x", "p/link", "p/linked/x", "p/new", "p/pipe"]).await;
    let operator = Operator::new();
    let script = "mkdir -p other out/dir/sub && printf old > other/x && cd out && touch dir/sub/x file && mkfifo pipe \
                  && ln -s ../other/x link && ln -s ../other linked && ln -s ../other stale";
    operator.ok(script, &cluster).await;

    let before = tree(&operator, "out", &cluster).await;
    let printed = operator.ok(&format!("! {EXPORT}"), &cluster).await;
    assert!(names.iter().all(|name| printed.contains(&format!("\n  p/{name}: the "))), "{printed}");
    assert_eq!(tree(&operator, "out", &cluster).await, before);

    operator.ok(&format!("{EXPORT} --prune"), &cluster).await;
    let expected = "dir:f file/x:f file:d link:f linked/x:f linked:d new:f pipe:f";
    assert_eq!(tree(&operator, "out", &cluster).await, expected);
    assert_eq!(operator.ok("cat other/*", &cluster).await, "old");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_dir_prunes_only_on_request_and_never_git_or_everything() {
    let cluster = cluster_with(&["p/a/new"]).await;
    import(&cluster, [json!({ "key": "p/lock", "value": "v", "ttl": 3_600 })]).await;
    let operator = Operator::new();
    let script = "mkdir out && cd out && mkdir -p .git ..data ..kvorum-export-killed a gone/sub module \
                  && touch .git/HEAD ..kvorum-export-killed/0 a/old gone/sub/x lock module/.git module/x";
    operator.ok(script, &cluster).await;

    operator.ok(EXPORT, &cluster).await;
    for wrong in ["--prefix typo/ --dir out", "--prefix p/a/n --dir out", "--out file"] {
        operator.ok(&format!("! kvorum export {wrong} --prune"), &cluster).await;
    }
    assert!(operator.ok(&format!("! flock out {EXPORT} --prune"), &cluster).await.contains("has locked it"));

    let printed = operator.ok(&format!("{EXPORT} --prune"), &cluster).await;
    assert!(printed.contains(": 0 files written, 3 removed\n"), "{printed}");
    let expected = "..data:d .git/HEAD:f .git:d a/new:f a:d lock:f module/.git:f module:d";
    assert_eq!(tree(&operator, "out", &cluster).await, expected);

    let script = format!("kvorum put p/module v && ! {EXPORT} --prune && test -f out/module/.git");
    assert!(operator.ok(&script, &cluster).await.contains("the directory out/module is in the way"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_dir_changes_no_file_if_one_cannot_be_written() {
    let cluster = cluster_with(&["p/a"]).await;
    import(&cluster, [json!({ "key": "p/large", "value": "x".repeat(10_000) })]).await;
    let operator = Operator::new();
    operator.ok("mkdir out && printf old > out/a && touch out/stale", &cluster).await;

    // A limit on the size of files fails the write midway, as a full disk does.
    operator.ok(&format!("! (trap '' XFSZ; ulimit -f 1; {EXPORT} --prune)"), &cluster).await;
    assert_eq!(tree(&operator, "out", &cluster).await, "a:f stale:f");
    assert_eq!(fs::read(operator.path("out/a")).unwrap(), b"old");
}
