//! Tests of the whole command line: parsing, usage errors and help.

use clap::{CommandFactory as _, error::ErrorKind};

use super::*;
use crate::testing::{Captured, ClosedPipe, Root, parse};

#[test]
fn clap_definition_is_valid() {
    Root::command().debug_assert();
}

/// Command lines that appear, or could appear, in the documentation.
const DOCUMENTED: &[&str] = &[
    "put k v",
    "put k -",
    "put k -5",
    "put k --file f --if-absent",
    "put k v --if-revision 4 --idempotency-key t -o json --timeout 500ms",
    "get k --revision 3 --consistency local --write-to f",
    "del k --if-revision 4",
    "del k --prefix",
    "del --prefix k",
    "scan",
    "scan p --limit 3 --keys-only",
    "scan --start a --end b --count",
    "put k v --lease 7",
    "scan --json",
    "ls p --separator : --revision 3",
    "txn f",
    "txn - --idempotency-key t",
    "txn --if a absent --if b version eq 3 --then put a 1 --then del b --else get a --json",
    "watch",
    "watch k --from-revision 41 --previous --only put",
    "watch --prefix p --json",
    "watch --start a --end b",
    "watch --prefix p -- sh -c true --json",
    "history k",
    "history k --limit 5 --json",
    "history k --archive f --key-file k --cluster c --until 1204",
    "diff --since 1204",
    "diff --since @1797084180 --until 2026-12-12T14:03Z --prefix p --keys-only -o json",
    "diff --since 1204 --archive s3://b/p",
    "undo p --since 1204 --until 1205 --delete-created --yes",
    "undo p --archive f --dry-run --json",
    "lease grant 30s --id 7",
    "lease revoke 7",
    "lease keep-alive 7 --once",
    "lease list",
    "lease show 7 --keys",
    "lock n",
    "lock n --wait 0s --ttl 30s -- sh -c true --json",
    "lock n --grace 3s -- true",
    "lock n --wait 0s --hold 10m -- true",
    "lock n --limit 3 -- true",
    "elect n",
    "elect n me --ttl 5",
    "elect n --observe",
    "elect n -- true",
    "elect n me --grace 3s -- sh -c true",
    "compact 41 --physical",
    "bump-revision 1000000300",
    "export",
    "export --prefix p/ --out f --revision 5",
    "import",
    "import -",
    "import f --from-line 301",
    "import --etcd-snapshot f",
    "import --etcd-snapshot f --keys-only",
    "import --etcd-snapshot f --bump-revision 0",
    "migrate --from a:1,b:2 --save f",
    "migrate --from https://a:1 --to b:1 --save f --from-cacert c --from-cert d --from-key e --cacert g",
    "migrate --from a:1 --to b:1 --cutover --no-alarms --user root:p --json",
    "backup create",
    "backup create f --overwrite --consistency local --timeout 5m --json",
    "backup verify a b -o table",
    "backup list",
    "backup list d --json",
    "backup prune d --keep 7 --dry-run",
    "backup prune d --keep-days 30",
    "backup status",
    "backup status --from s3://b/p --key-file f --json",
    "status --endpoints a:1,b:2 -o table",
    "member list",
    "member add 4 h:1 --timeout 10m",
    "member add 4 h:1 --promote",
    "member replace 3 h:1",
    "member replace 3 h:1 --id 4 --force",
    "member promote 4",
    "member update 4 h:1",
    "member remove 4 --force --cluster-secret s",
    "alarm list",
    "alarm disarm",
    "alarm disarm nospace --member 2",
    "quota set a/ 1GiB",
    "quota list -o table",
    "quota delete a/",
    "auth enable",
    "auth enable --new-password-file f --json",
    "auth disable --token-file f",
    "auth status",
    "auth can u read k",
    "auth can u write k --prefix",
    "user add u",
    "user add u --no-password",
    "user add u --new-password p --user root:q",
    "user list -o table",
    "user get u --detail",
    "user delete u --user root --password q",
    "user passwd u --new-password-file -",
    "user grant u r",
    "user revoke u r",
    "role add r",
    "role list",
    "role get r",
    "role delete r",
    "role grant r read k",
    "role grant r readwrite k --prefix",
    "role grant r write k --range-end l",
    "role grant r write k --from-key",
    "role grant r read --all",
    "role revoke r k",
    "role revoke r --all",
    "get k --cacert c --cert d --key e --endpoints https://a:1",
    "get k --insecure-skip-tls-verify",
    "cert --node kv1=10.0.0.1,kv1.example.org --node kv2 --client billing --out d --days 30 --overwrite",
    "cert show a b --expires-within 30 --json",
    "cert revoke a --out d",
    "leader transfer",
    "leader transfer 2",
    "raft-snapshot",
    "init",
    "init 1=a:1 2=b:1",
    "local --tls",
    "local --nodes 5 --data-dir d --base-port 31001 --grpc-base-port 2379 --serve-arg --log-level",
    "completions zsh",
    "man d",
];

#[test]
fn documented_command_lines_parse() {
    for line in DOCUMENTED {
        let words: Vec<_> = line.split(' ').collect();
        assert!(parse(&words).is_ok(), "{line}");
    }
}

#[test]
fn invalid_arguments_exit_with_usage_code() {
    for line in [
        "put k v --file f",
        "put k v --if-absent --if-exists",
        "put k v --if-revision 0",
        "del k --prefix --if-exists",
        "alarm disarm fire",
        "quota set a/",
        "quota set a/ 1GB",
        "get",
        "get k --consistency eventual",
        "get k --timeout soon",
        "get k --wait 1s --revision 4",
        "get k --wait 1s --prefix",
        "scan p --start a",
        "scan --count --limit 3",
        "scan --limit 0",
        "scan -o text --json",
        "txn",
        "txn f --then get k",
        "watch k --prefix p",
        "watch --prefix=p --start a",
        "export p",
        "watch --prefix p --start a",
        "watch --from-revision 0",
        "watch k --from-revision 4 -- true",
        "watch k --previous -- true",
        "watch k --only put -- true",
        "history",
        "history k --limit 0",
        "history k --cluster c",
        "diff",
        "diff --since soon",
        "diff --since 5 --key-file f",
        "undo p --until 5",
        "undo --since 5",
        "undo p --revision 1",
        "undo p --revision 7 --since 5",
        "undo p --revision 7 --archive kv.backup",
        "undo p --until 5 --archive f",
        "lease grant",
        "lease grant 500ms",
        "lease show",
        "lock",
        "lock n true",
        "lock n --limit 0",
        "lock n --grace 3s",
        "lock n --grace 0s -- true",
        "elect n me --observe",
        "elect n --observe -- true",
        "elect n --grace 3s",
        "compact 0",
        "bump-revision 0",
        "import f --bump-revision 5",
        "import f --etcd-snapshot g",
        "import f --keys-only",
        "import --etcd-snapshot g --from-line 2",
        "migrate --from a:1",
        "migrate --to a:1",
        "migrate --from a:1 --save f --cutover",
        "migrate --from a:1 --to b:1 --no-alarms",
        "migrate --from a:1 --to b:1 --from-cert c",
        "backup create f --consistency eventual",
        "backup verify",
        "backup prune --keep 7",
        "backup prune d",
        "backup prune d --keep 0",
        "backup prune d --keep 7 --keep-days 30",
        "backup status --key-file f",
        "auth can u readwrite k",
        "user add",
        "user add u --no-password --new-password p",
        "user passwd u --new-password p --new-password-file f",
        "user passwd u --keep-old --drop-old",
        "user passwd u --drop-old --new-password p",
        "user passwd u --drop-old --new-password-file f",
        "role grant r read",
        "role grant r all k",
        "role grant r read k --all",
        "role grant r read k --prefix --from-key",
        "cert --node kv1=10.0.0.1:21001",
        "cert --node root",
        "cert --node ca",
        "cert --client a/b",
        "cert --days 0 --node kv1",
        "cert --node kv1 show f",
        "cert show",
        "member add 4",
        "member replace 3",
        "init 1",
        "local --nodes 0",
        "completions cmd",
    ] {
        let words: Vec<_> = line.split(' ').collect();
        let error = parse(&words).expect_err(line);
        assert_eq!(error.exit_code(), i32::from(Exit::Usage.code()), "{line}");
    }
}

#[test]
fn every_help_has_examples_and_exit_codes() {
    fn check(command: &clap::Command) {
        let leaf = !command.has_subcommands();
        let help = command.clone().render_long_help().to_string();
        assert!(command.get_about().is_some() || command.get_name() == "kvorum", "{}", command.get_name());
        if leaf {
            assert!(help.contains("Examples:") && help.contains("Exit codes:"), "{}", command.get_name());
        }
        command.get_subcommands().filter(|sub| sub.get_name() != "help").for_each(check);
    }
    check(&Root::command());
}

#[test]
fn local_help_mentions_grpc_port() {
    let Err(help) = parse(&["local", "--help"]) else { panic!("expected help") };
    assert_eq!(help.kind(), ErrorKind::DisplayHelp);
    assert!(help.to_string().contains("--grpc-base-port"));
}

#[tokio::test]
async fn completions_cover_all_commands() {
    let mut captured = Captured::default();
    let command = parse(&["completions", "bash"]).unwrap();
    let exit = run_with(command, Root::command, &mut captured.io()).await;
    assert_eq!(exit, Exit::Done);
    assert!(captured.out().contains("_kvorum") && captured.out().contains("raft-snapshot"));
}

#[tokio::test]
async fn completions_omit_hidden_items_and_offer_files_only_for_paths() {
    let mut captured = Captured::default();
    run_with(parse(&["completions", "bash"]).unwrap(), Root::command, &mut captured.io()).await;
    let script = captured.out();
    let branch_of = |label: &str, end: &str| script.split_once(label).unwrap().1.split_once(end).unwrap().0;

    assert!(!script.contains("kvorum,man)"), "`man` is hidden");
    assert!(!branch_of("scan)\n            opts=", "\n").contains("--prefix"), "`scan --prefix` is hidden");
    assert!(!branch_of(" --context)", ";;").contains("compgen -f"));
    assert!(branch_of(" --cacert)", ";;").contains("compgen -f"));
}

#[tokio::test]
async fn broken_pipe_exits_silently() {
    let mut captured = Captured::default();
    let mut io = captured.io();
    let mut closed = ClosedPipe;
    io.out = &mut closed;
    let command = parse(&["completions", "bash"]).unwrap();
    assert_eq!(run_with(command, Root::command, &mut io).await, Exit::BrokenPipe);
    assert_eq!(captured.err(), "");
}

#[tokio::test]
async fn usage_error_after_parsing_exits_with_usage_code() {
    let mut captured = Captured::default();
    let command = parse(&["get", "k", "--endpoints", "a:0"]).unwrap();
    assert_eq!(run_with(command, Root::command, &mut captured.io()).await, Exit::Usage);
    assert!(captured.err().starts_with("error: endpoint \"a:0\""), "{}", captured.err());
}

#[tokio::test]
async fn unreachable_endpoint_exits_unavailable_with_hint() {
    let addr = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap().to_string()
    };
    let mut captured = Captured::default();
    let command = parse(&["get", "k", "--endpoints", &addr, "--timeout", "200ms", "-o", "json"]).unwrap();
    assert_eq!(run_with(command, Root::command, &mut captured.io()).await, Exit::Unavailable);
    let error: serde_json::Value = serde_json::from_str(captured.err()).unwrap();
    assert_eq!(error["error"]["code"], "unreachable");
    assert!(error["error"]["hint"].as_str().unwrap().contains("kvorum local"));
}
