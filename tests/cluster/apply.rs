//! Tests that `kvorum apply` writes a source at one revision or not at all, and leaves leased keys alone.

use std::fs;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};

struct Team {
    operator: Operator,
    cluster: TestCluster,
}

impl Team {
    async fn new() -> Self {
        Self { operator: Operator::new(), cluster: Builder::new().bootstrap(1).await }
    }

    async fn ok(&self, script: &str) -> String {
        self.operator.ok(&format!("set -e\n{script}"), &self.cluster).await
    }

    async fn revision(&self) -> i64 {
        self.ok("kvorum scan --limit 1 --keys-only -o json | jq .revision").await.trim().parse().unwrap()
    }

    /// Asserts that `command` exits with `code`, prints `expected`, and takes no revision.
    async fn changes_nothing(&self, command: &str, code: u8, expected: &str) {
        let before = self.revision().await;
        let (_, printed) = self.operator.run(&format!("{command}\necho \"exit $?\""), &self.cluster).await;
        let is_expected = printed.contains(expected) && printed.ends_with(&format!("exit {code}\n"));
        assert!(is_expected, "$ {command}\n{printed}");
        assert_eq!(self.revision().await, before, "{command}");
    }

    /// Writes `count` files of `bytes` each into the directory `name`.
    fn files(&self, name: &str, count: usize, bytes: usize, fill: char) {
        fs::create_dir_all(self.operator.path(name)).unwrap();
        for index in 0..count {
            fs::write(self.operator.path(&format!("{name}/{index:05}")), fill.to_string().repeat(bytes))
                .unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_keeps_bytes_writes_only_differences_and_can_be_undone() {
    let team = Team::new().await;
    team.ok(r"mkdir -p d/sub d/.git; printf '\357\273\277a\r\n\377\000' > d/sub/raw; : > d/empty
              echo same > d/same; echo secret > d/.git/config; echo hidden > d/.env
              kvorum put p/same --file d/same; kvorum put p/empty old; kvorum put p/extra x; kvorum put p2 x
              kvorum scan > before")
        .await;

    team.changes_nothing(
        "kvorum apply d p/ --prune --dry-run",
        4,
        "4 keys differ: 2 added, 1 changed, 1 removed",
    )
    .await;
    let printed = team.ok("kvorum apply d p/ --prune --yes").await;
    assert!(printed.contains("applied at revision 6") && !printed.contains("hidden"), "{printed}");
    let revisions = team.ok(r#"kvorum scan -o json | jq -r '.items[] | "\(.key) \(.mod_revision)"'"#).await;
    assert_eq!(revisions, "p/.env 6\np/empty 6\np/same 2\np/sub/raw 6\np2 5\n");
    team.ok("kvorum get p/sub/raw --write-to got; diff got d/sub/raw").await;

    team.changes_nothing("kvorum apply d p/ --prune --yes", 0, "no keys differ").await;
    team.changes_nothing("kvorum apply d p/ --prune --dry-run", 0, "no keys differ").await;
    team.changes_nothing("kvorum export --prefix p/ | kvorum apply - p/ --prune --yes", 0, "no keys differ")
        .await;

    team.ok("kvorum export --prefix p/ --dir back; diff -r -x .git d back").await;

    let undo = printed.split_once("to undo: ").unwrap().1.trim();
    team.ok(&format!("{undo} --yes; kvorum scan | diff before -")).await;

    // Without --prune, nothing is deleted.
    assert!(team.ok("kvorum apply d p/; kvorum get p/extra").await.contains("0 removed"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_of_ten_thousand_keys_takes_one_revision_or_none() {
    let team = Team::new().await;
    team.files("d", 10_000, 512, 'a');
    assert!(team.ok("kvorum apply d p/").await.contains("applied at revision 2\n"));

    // The preview fills the pipe, so `apply` waits between its read and its write.
    let meanwhile = |command: &str| {
        format!(
            "{{ kvorum apply d p/ --prune --yes -o json 2> err || echo $? > code; }} |
             {{ read -r first; {command} > /dev/null; echo \"$first\"; cat; }} > report
             cat err; cat code 2> /dev/null || :"
        )
    };
    team.files("d", 10_000, 512, 'b');
    for (conflict, key) in
        [("put p/09999 mine", "p/09999"), ("del p/00000", "p/00000"), ("put p/00000 x", "p/00000")]
    {
        let before = team.revision().await;
        let printed = team.ok(&meanwhile(&format!("kvorum {conflict}"))).await;
        assert!(printed.contains(&format!("{key} changed since")) && printed.ends_with("4\n"), "{printed}");
        assert_eq!(team.revision().await, before + 1);
    }

    team.ok("rm code").await;
    team.ok(&meanwhile("kvorum lock p/lock -- true; kvorum put p/held x --ttl 1h")).await;
    let revision = team.revision().await;
    let count =
        format!("kvorum scan -o json | jq '[.items[] | select(.mod_revision == {revision})] | length'");
    assert_eq!(team.ok(&format!("{count}; jq .revision report")).await, format!("10000\n{revision}\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_past_a_limit_writes_nothing_and_names_the_remedy() {
    let team = Team::new().await;
    team.files("bytes", 10, 1 << 20, 'a');
    team.changes_nothing("kvorum apply bytes p/", 1, "apply smaller prefixes").await;
    team.ok(r#"seq 17000 | jq -c '{key: "p/\(.)", value: ""}' > many"#).await;
    team.changes_nothing("kvorum apply many", 1, "apply smaller prefixes").await;
    team.files("value", 1, 2 << 20, 'a');
    team.changes_nothing("echo a > value/a; kvorum apply value p/", 1, "p/00000: ").await;
    team.changes_nothing(
        "dd of=value/huge bs=1 seek=10G count=0; kvorum apply value p/",
        1,
        "value/huge: it has 10",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_never_copies_overwrites_or_deletes_a_leased_key() {
    let team = Team::new().await;
    team.ok("kvorum put s/a new; kvorum put s/held new; kvorum put s/session new --ttl 1h
             kvorum put p/held old --ttl 1h; kvorum put p/lock old --ttl 1h; kvorum put p/session old")
        .await;
    let printed = team.ok("kvorum apply --from-prefix s/ p/ --prune --yes").await;
    for key in ["s/session", "p/held", "p/lock"] {
        assert!(printed.contains(&format!("! {key}\t")), "{printed}");
    }
    assert_eq!(team.ok("kvorum scan p/").await, "p/a\tnew\np/held\told\np/lock\told\np/session\told\n");
    team.changes_nothing("kvorum apply --from-prefix s/ p/ --prune --dry-run", 0, "no keys differ").await;

    team.changes_nothing(r#"echo '{"key":"q","value":"v","ttl":9}' | kvorum apply -"#, 0, "! q\t").await;
    let consul_lock = r#"echo '[{"key":"q","flags":3304740253564472344,"value":""}]' | kvorum apply -"#;
    team.changes_nothing(consul_lock, 0, "! q\t").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_rejects_a_doubtful_command_or_source_before_any_write() {
    let team = Team::new().await;
    team.ok(
        "kvorum put p/k v; mkdir -p d empty/.git; echo a > d/a; echo x > empty/.git/config; echo x > outside",
    )
    .await;
    let line = r#"{"key":"p/a","value":"1"}"#;
    let entry = r#"{"key":"p/a","flags":0,"value":"MQ=="}"#;
    let piped = |text: &str| format!("printf '{text}' | kvorum apply - p/");
    let with_entry = |make: &str| format!("rm -rf e; cp -r d e; {make}; kvorum apply e p/");

    for (command, code, expected) in [
        ("kvorum apply d p- --prune --yes".to_owned(), 2, "ends in /"),
        ("kvorum apply d '' --prune --yes".to_owned(), 2, "ends in /"),
        ("kvorum apply d p".to_owned(), 2, "did you mean \"p/\""),
        ("kvorum apply d".to_owned(), 2, "needs a PREFIX"),
        ("kvorum apply --from-prefix p/sub/ p/ --prune --yes".to_owned(), 2, "overlap"),
        ("kvorum apply d /registry/pods/".to_owned(), 2, "--one-per-revision"),
        ("kvorum apply empty p/ --prune --yes".to_owned(), 1, "has no keys"),
        ("kvorum apply - p/ --prune --yes".to_owned(), 1, "has no keys"),
        ("kvorum apply --from-prefix typo/ p/ --prune --yes".to_owned(), 1, "has no keys"),
        ("kvorum apply missing p/".to_owned(), 1, "cannot read missing"),
        ("kvorum apply d/a p/".to_owned(), 1, "d/a is not a valid export"),
        (piped(&format!("{line}\\n{{\"key\":")), 1, "line 2"),
        (piped(&format!("{line}\\n{line}")), 1, "\"p/a\" twice"),
        (piped(&line.replace("p/", "q/")), 1, "not under \"p/\""),
        (piped(&format!("[{entry},")), 1, "consul kv export"),
        (piped(&format!("[{entry}][{entry}]")), 1, "consul kv export"),
        (piped(&format!("[{}]", entry.replace("MQ==", "1"))), 1, "invalid Base64"),
        (with_entry("ln -s ../outside e/b"), 1, "e/b: it is a symbolic link out of"),
        (with_entry("cp -r empty/.git e; ln -s .git/config e/b"), 1, "into .git"),
        (with_entry("ln -s nothing e/b"), 1, "cannot read e/b"),
        (with_entry("ln -s . e/b"), 1, "cannot read e/b"),
        ("ln -s empty/.git git; kvorum apply git/ p/".to_owned(), 1, "git: it is a symbolic link into .git"),
        ("kvorum export --prefix p/ --dir git --prune".to_owned(), 1, "into .git"),
        ("kvorum apply d /registry/pods/ --dry-run".to_owned(), 2, "--one-per-revision"),
        (with_entry("mkfifo e/b"), 1, "e/b: it is neither"),
    ] {
        team.changes_nothing(&command, code, expected).await;
    }

    let printed = team.ok("echo b > d/b; kvorum apply d /registry/pods/ --one-per-revision").await;
    assert!(printed.contains("applied at revisions 3 to 4"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_reads_a_config_map_and_saved_exports_for_a_confined_user() {
    let team = Team::new().await;
    team.ok("mkdir -p m/..2027_01_08.1/sub; echo 1 > m/..2027_01_08.1/a; echo 2 > m/..2027_01_08.1/sub/b
             ln -s ..2027_01_08.1 m/..data; ln -s ..data/a ..data/sub m/
             kvorum put team/old x; kvorum role add r; kvorum role grant r readwrite team/ --prefix
             kvorum user add ci --new-password of-ci; kvorum user grant ci r; kvorum auth enable \
                 --new-password of-root --allow-unauthenticated-peers")
        .await;
    let export = "\u{feff}[\r\n{\"key\":\"team/c\",\"flags\":7,\"value\":\"Mw==\"}\r\n]\r\n";
    let utf16: Vec<u8> = export.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(team.operator.path("saved.json"), utf16).unwrap();

    let printed = team
        .ok("export KVORUM_USER=ci KVORUM_PASSWORD=of-ci
             kvorum apply m team/ --prune --yes; kvorum apply saved.json; kvorum scan team/")
        .await;
    assert!(printed.ends_with("\nteam/a\t1\\n\nteam/c\t3\nteam/sub/b\t2\\n\n"), "{printed}");
    assert!(printed.contains("flags of 1 key are not kept"), "{printed}");
}
