//! Certificates as an operator makes them, and what clients then do with them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use kvorum_mock_server::{Scripted, Secured, Step, Terms};
use serde_json::Value;
use tempfile::TempDir;

use crate::failure::Exit;
use crate::testing::{Captured, parse};

/// Runs `cert` with a folder in place of `OUT`.
async fn run(folder: &TempDir, line: &str) -> (Exit, Captured) {
    let folder = folder.path().to_str().unwrap();
    let words: Vec<_> = line.split(' ').map(|word| word.replace("OUT", folder)).collect();
    let words: Vec<_> = ["cert"].into_iter().chain(words.iter().map(String::as_str)).collect();
    let mut captured = Captured::default();
    let exit = crate::run_with(parse(&words).unwrap(), clap::Command::default, &mut captured.io()).await;
    (exit, captured)
}

#[tokio::test]
async fn one_call_makes_all_that_a_first_cluster_needs() {
    let folder = tempfile::tempdir().unwrap();
    let (exit, captured) = run(&folder, "--node kv1=10.0.0.1,kv1.example.org --node kv2 --out OUT/new").await;
    assert_eq!((exit, captured.err()), (Exit::Done, ""));
    let new = folder.path().join("new");
    for name in ["ca", "kv1", "kv2", "client"] {
        let mode = |end| {
            let path = new.join(format!("{name}.{end}"));
            fs::metadata(path).unwrap().permissions().mode() & 0o777
        };
        assert_eq!((mode("key"), mode("crt") & 0o400), (0o600, 0o400), "{name}");
    }
    let out = captured.out();
    assert!(out.contains("--cert-file") && out.contains("export KVORUM_CACERT="), "{out}");
    // Nodes that begin with a list take up the next one without a restart.
    assert!(out.contains("--client-crl-file") && out.contains("--peer-client-crl-file"), "{out}");
    let (_, captured) = run(&folder, "show OUT/new/ca.crl").await;
    assert!(captured.out().contains("0 revoked"), "{}", captured.out());
    let (exit, captured) =
        run(&folder, "show OUT/new/kv1.crt OUT/new/client.crt OUT/new/ca.crt --json").await;
    let shown: Value = serde_json::from_str(captured.out()).unwrap();
    let [node, client, authority] = [0, 1, 2].map(|at| &shown["certificates"][at]);
    assert_eq!((exit, &node["purpose"], &client["purpose"]), (Exit::Done, &"node".into(), &"client".into()));
    let names = ["kv1", "10.0.0.1", "kv1.example.org", "localhost", "127.0.0.1", "::1"];
    assert_eq!(node["names"], Value::from(names.to_vec()));
    assert_eq!(node["issuer"], authority["name"]);
    assert!([364, 365].map(Value::from).contains(&node["days"]), "{node}");
}

#[tokio::test]
async fn a_second_call_signs_more_and_replaces_only_what_it_is_told_to() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
    run(&folder, "--node kv1 --client billing --out OUT").await;
    let (authority, node) = (file("ca.crt"), file("kv1.crt"));
    assert!(!folder.path().join("client.crt").exists(), "one was named");
    let (exit, captured) = run(&folder, "--node kv2 --node kv1 --out OUT").await;
    assert_eq!((exit, folder.path().join("kv2.crt").exists()), (Exit::Failed, false));
    assert!(captured.err().contains("kv1.crt is there already") && captured.err().contains("--overwrite"));
    let (exit, captured) = run(&folder, "--node kv1 --days 9 --overwrite --out OUT --json").await;
    let made: Value = serde_json::from_str(captured.out()).unwrap();
    assert_eq!((exit, &made["certificates"][0]["days"]), (Exit::Done, &9.into()));
    assert!(file("ca.crt") == authority && file("kv1.crt") != node);
    let near = run(&folder, "show OUT/kv1.crt --expires-within 30").await.0;
    let far = run(&folder, "show OUT/billing.crt --expires-within 30").await.0;
    assert_eq!((near, far), (Exit::ConditionFailed, Exit::Done));
}

#[tokio::test]
async fn what_can_not_be_signed_says_why_and_writes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    for line in ["--out OUT", "--node a --client a --out OUT"] {
        assert_eq!(run(&folder, line).await.0, Exit::Usage, "{line}");
    }
    let (exit, captured) = run(&folder, "revoke OUT/a.crt --out OUT").await;
    assert_eq!(exit, Exit::Failed, "{}", captured.err());
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    run(&folder, "--node a --out OUT").await;
    fs::remove_file(folder.path().join("ca.key")).unwrap();
    let (exit, captured) = run(&folder, "--node b --out OUT").await;
    assert_eq!(exit, Exit::Failed);
    assert!(captured.err().contains("ca.key is missing"), "{}", captured.err());
}

#[tokio::test]
async fn the_list_of_revoked_certificates_grows() {
    let folder = tempfile::tempdir().unwrap();
    run(&folder, "--node a --client b --out OUT").await;
    for (name, count) in [("a", "1 revoked"), ("b", "2 revoked"), ("b", "2 revoked")] {
        let (exit, captured) = run(&folder, &format!("revoke OUT/{name}.crt --out OUT")).await;
        assert_eq!(exit, Exit::Done, "{}", captured.err());
        assert!(captured.out().contains("--client-crl-file"));
        let (_, captured) = run(&folder, "show OUT/ca.crl").await;
        assert!(captured.out().contains(count), "{}", captured.out());
    }
}

#[tokio::test]
async fn commands_speak_tls_and_name_the_option_that_is_missing() {
    let node = Scripted::steps([Step::reply(200, r#"{"revision":5,"leases":[]}"#)]).await;
    let server = Secured::start(node.addr(), Terms { wants_certificates: true, ..Terms::default() }).await;
    let authority = server.authority();
    let [certificate, key] = server.client("billing");
    let [authority, certificate, key] =
        [&authority, &certificate, &key].map(|path| path.to_str().unwrap().to_owned());
    let secure = format!("https://{}", server.addr());
    for (options, hint) in [
        (vec!["--endpoints", server.addr()], Some("--cacert")),
        (vec!["--endpoints", server.addr(), "--cacert", &authority], Some("--cert and --key")),
        (vec!["--endpoints", node.addr(), "--cacert", &authority], Some("http://")),
        (vec!["--endpoints", &secure, "--cacert", &authority, "--cert", &certificate], Some("--key")),
        (vec!["--endpoints", &secure, "--cacert", &authority, "--cert", &certificate, "--key", &key], None),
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
