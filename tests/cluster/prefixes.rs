//! Tests that all commands accept `KEY --prefix`, and say when a key that ends in a slash is one key.

use crate::cli::Cli;
use crate::docs::Operator;
use crate::support::cluster::Builder;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_option_follows_the_key_in_every_command() {
    let cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    for key in ["beside", "config/mode"] {
        cli.ok(&["put", key, "v"]).await;
    }

    for command in ["get", "scan", "ls", "du", "export", "history"] {
        let printed = cli.ok(&[command, "config/", "--prefix"]).await;
        assert!(printed.contains("config/mode") && !printed.contains("beside"), "{command}: {printed}");
    }
    let mut watch = cli.start(&["watch", "config/", "--prefix", "--from-revision", "1"]);
    assert!(watch.next_line().await.unwrap().contains("config/mode"));
    cli.ok(&["quota", "set", "config/", "--prefix", "1MiB"]).await;
    cli.ok(&["quota", "delete", "config/", "--prefix"]).await;

    // A file name must not pass for a prefix.
    assert_eq!(cli.code(&["export", "backup.jsonl"]).await, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_hint_names_a_key_that_ends_in_a_slash() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let setup = "kvorum put config/ v && kvorum put config/mode v && kvorum role add team \
                 && kvorum user add team --no-password && kvorum user grant team team";
    operator.ok(setup, &cluster).await;

    for command in ["get", "role grant team read", "auth can team read", "role revoke team", "del"] {
        let stderr = operator.ok(&format!("kvorum {command} config/ 2>&1 >/dev/null"), &cluster).await;
        assert!(stderr.contains("one key; add --prefix"), "{command}: {stderr}");
    }
    assert_eq!(operator.ok("kvorum get config/mode", &cluster).await, "v");
}
