//! Tests of `cert`, and of commands that use the certificates.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kvorum_mock_server::{MockServer, Step, TlsProxy, TlsSettings};
use serde_json::Value;
use tempfile::TempDir;

use crate::failure::Exit;
use crate::testing::{Captured, parse};

/// Runs `cert`, replacing `OUT` with the directory.
async fn run(dir: &TempDir, line: &str) -> (Exit, Captured) {
    let dir = dir.path().to_str().unwrap();
    let words: Vec<_> = line.split(' ').map(|word| word.replace("OUT", dir)).collect();
    let words: Vec<_> = ["cert"].into_iter().chain(words.iter().map(String::as_str)).collect();
    let mut captured = Captured::default();
    let exit = crate::run_with(parse(&words).unwrap(), clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn first_run_creates_ca_node_and_client_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let (exit, captured) = run(&dir, "--node kv1=10.0.0.1,kv1.example.org --node kv2 --out OUT/new").await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    let new = dir.path().join("new");
    for name in ["ca", "kv1", "kv2", "client"] {
        let mode = |end| {
            let path = new.join(format!("{name}.{end}"));
            fs::metadata(path).unwrap().permissions().mode() & 0o777
        };
        assert_eq!((mode("key"), mode("crt") & 0o400), (0o600, 0o400), "{name}");
    }
    let out = captured.out();
    assert!(out.contains("--cert-file") && out.contains("export KVORUM_CACERT="), "{out}");
    // Nodes that start with a CRL can reload it without a restart.
    assert!(out.contains("--client-crl-file") && out.contains("--peer-client-crl-file"), "{out}");
    let (_, captured) = run(&dir, "show OUT/new/ca.crl").await;
    assert!(captured.out().contains("0 revoked"), "{}", captured.out());
    let (exit, captured) = run(&dir, "show OUT/new/kv1.crt OUT/new/client.crt OUT/new/ca.crt --json").await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    let [node, client, ca] = [0, 1, 2].map(|at| &shown["certificates"][at]);
    assert_eq!((exit, &node["purpose"], &client["purpose"]), (Exit::Done, &"node".into(), &"client".into()));
    let names = ["kv1", "10.0.0.1", "kv1.example.org", "localhost", "127.0.0.1", "::1"];
    assert_eq!(node["names"], Value::from(names.to_vec()));
    assert_eq!(node["issuer"], ca["name"]);
    assert!([364, 365].map(Value::from).contains(&node["days"]), "{node}");
}

#[tokio::test]
async fn later_run_reuses_ca_and_overwrites_only_with_flag() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    run(&dir, "--node kv1 --client billing --out OUT").await;
    let (ca, node) = (file("ca.crt"), file("kv1.crt"));
    assert!(!dir.path().join("client.crt").exists(), "a client was specified");
    let (exit, captured) = run(&dir, "--node kv2 --node kv1 --out OUT").await;
    assert_eq!((exit, dir.path().join("kv2.crt").exists()), (Exit::Failed, false));
    assert!(captured.err().contains("kv1.crt already exists") && captured.err().contains("--overwrite"));
    let (exit, captured) = run(&dir, "--node kv1 --days 9 --overwrite --out OUT --json").await;
    let issued: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((exit, &issued["certificates"][0]["days"]), (Exit::Done, &9.into()));
    assert!(file("ca.crt") == ca && file("kv1.crt") != node);
    let near = run(&dir, "show OUT/kv1.crt --expires-within 30").await.0;
    let far = run(&dir, "show OUT/billing.crt --expires-within 30").await.0;
    assert_eq!((near, far), (Exit::ConditionFailed, Exit::Done));
}

#[tokio::test]
async fn failed_run_explains_why_and_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    for line in ["--out OUT", "--node a --client a --out OUT"] {
        assert_eq!(run(&dir, line).await.0, Exit::Usage, "{line}");
    }
    let (exit, captured) = run(&dir, "revoke OUT/a.crt --out OUT").await;
    assert_eq!(exit, Exit::Failed, "{}", captured.err());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    run(&dir, "--node a --out OUT").await;
    fs::remove_file(dir.path().join("ca.key")).unwrap();
    let (exit, captured) = run(&dir, "--node b --out OUT").await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().contains("ca.key is missing"), "{}", captured.err());
}

#[tokio::test]
async fn revoke_extends_crl() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, "--node a --client b --out OUT").await;
    for (name, count) in [("a", "1 revoked"), ("b", "2 revoked"), ("b", "2 revoked")] {
        let (exit, captured) = run(&dir, &format!("revoke OUT/{name}.crt --out OUT")).await;
        assert_eq!(exit, Exit::Done, "{}", captured.err());
        assert!(captured.out().contains("--client-crl-file"));
        let (_, captured) = run(&dir, "show OUT/ca.crl").await;
        assert!(captured.out().contains(count), "{}", captured.out());
    }
}

#[tokio::test]
async fn tls_errors_name_the_missing_option() {
    let node = MockServer::steps([Step::reply(200, r#"{"revision":5,"leases":[]}"#)]).await;
    let server =
        TlsProxy::start(node.addr(), TlsSettings { require_client_cert: true, ..TlsSettings::default() })
            .await;
    let ca = server.ca();
    let [certificate, key] = server.client("billing");
    let [ca, certificate, key] = [&ca, &certificate, &key].map(|path| path.to_str().unwrap().to_owned());
    let secure = format!("https://{}", server.addr());
    for (options, hint) in [
        (vec!["--endpoints", server.addr()], Some("--cacert")),
        (vec!["--endpoints", server.addr(), "--cacert", &ca], Some("--cert and --key")),
        (vec!["--endpoints", node.addr(), "--cacert", &ca], Some("http://")),
        (vec!["--endpoints", &secure, "--cacert", &ca, "--cert", &certificate], Some("--key")),
        (vec!["--endpoints", &secure, "--cacert", &ca, "--cert", &certificate, "--key", &key], None),
    ] {
        let command = parse(&[&["lease", "list"], options.as_slice()].concat()).unwrap();
        let mut captured = Captured::default();
        let exit = crate::run_with(command, clap::Command::default, &mut captured.io()).await;
        match hint {
            None => assert_eq!((exit, captured.err()), (Exit::Done, "")),
            Some(hint) => assert!(exit != Exit::Done && captured.err().contains(hint), "{}", captured.err()),
        }
    }
}

#[tokio::test]
async fn suggested_commands_quote_their_paths() {
    let dir = tempfile::Builder::new().prefix("My Files").tempdir().unwrap();
    let (_, captured) = run(&dir, "--node kv1 --out OUT").await;
    let out = captured.out();
    let files = [
        ("--cert-file ", "kv1.crt"),
        ("--client-crl-file ", "ca.crl"),
        ("export KVORUM_CACERT=", "ca.crt"),
        ("-inkey ", "client.key"),
        ("-out ", "client.p12"),
    ];
    for (option, file) in files {
        assert!(out.contains(&format!("{option}'{}'", dir.path().join(file).display())), "{option}: {out}");
    }
}
