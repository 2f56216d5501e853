//! Tests that the files that people save are read correctly, or rejected by name before anything is written.

use std::fs;

use crate::docs::Operator;
use crate::support::cluster::{Builder, TestCluster};

const SECRET: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// Returns `text` in UTF-8, UTF-16LE and UTF-16BE, each with its byte order mark.
fn marked(text: &str) -> [Vec<u8>; 3] {
    let text = format!("\u{feff}{text}");
    let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
    [text.into_bytes(), little, big]
}

fn save(operator: &Operator, name: &str, content: impl AsRef<[u8]>) {
    fs::write(operator.path(name), content).unwrap();
}

/// Asserts that `command` fails, and that its output contains all of `expected`. Returns the output.
async fn rejected(operator: &Operator, command: &str, expected: &[&str], cluster: &TestCluster) -> String {
    let (succeeded, output) = operator.run(command, cluster).await;
    assert!(!succeeded && expected.iter().all(|part| output.contains(part)), "{command}: {output}");
    output
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn byte_order_mark_is_honored_in_text_and_kept_in_values() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let serve = "kvorum serve --id 1 --data-dir unused --print-config";
    let secrets =
        format!("{serve} --cluster-secret-file file --archive-url \"$PWD/archive\" --archive-key-file file");
    for (text, command) in [
        (r#"{"key":"a","value":"é"}"#, "kvorum import file && cat file file | kvorum import"),
        (r#"{"then":[{"put":{"key":"b","value":"é"}}]}"#, "kvorum txn file && kvorum txn - < file"),
        (SECRET, secrets.as_str()),
        ("max_txn_ops = 200", format!("{serve} --config file").as_str()),
    ] {
        for bytes in marked(&format!("{text}\r\n")) {
            save(&operator, "file", bytes);
            operator.ok(command, &cluster).await;
        }
    }
    assert_eq!(operator.ok("kvorum scan", &cluster).await, "a\té\nb\té\n");

    for bytes in marked("s3cret\r\n") {
        save(&operator, "file", &bytes);
        operator.ok("kvorum put value --file file && kvorum get value --write-to copy", &cluster).await;
        assert_eq!(fs::read(operator.path("copy")).unwrap(), bytes);
    }

    operator.ok("kvorum auth enable --new-password-file file --allow-unauthenticated-peers", &cluster).await;
    operator.ok("kvorum user list --user root:s3cret", &cluster).await;
    for bytes in marked("s3cret\r\n") {
        save(&operator, "file", bytes);
        operator.ok("kvorum user list --user root --password-file file", &cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_text_is_rejected_by_name() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    for bytes in [&b"p\xe4ss"[..], b"\xef\xbb\xbfp\xe4ss", b"\xff\xfep\x00\x00\xd8s\x00"] {
        save(&operator, "saved.txt", bytes);
        for command in
            ["import", "txn", "user add bob --new-password-file", "get k --token-file", "cert show"]
        {
            let remedy = if command == "cert show" { "save the text as UTF-8" } else { "save it as UTF-8" };
            let command = format!("kvorum {command} saved.txt");
            rejected(&operator, &command, &["saved.txt", remedy], &cluster).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_input_is_rejected_before_it_is_read_whole() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    // Finite, so that a command without a limit fails the test instead of exhausting the memory.
    fs::File::create(operator.path("large")).unwrap().set_len(100 << 20).unwrap();
    for command in [
        "kvorum put k --file large",
        "kvorum put k - < large",
        "kvorum txn large",
        "cat large | kvorum txn -",
        "kvorum user add bob --new-password-file large",
        "kvorum get k --token-file large",
        "kvorum status --cluster-secret-file large",
        "kvorum cert show large",
    ] {
        rejected(&operator, command, &["it is too large; the limit is"], &cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_rejects_foreign_fields_and_prints_a_conversion_that_works() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let consul = r#"[{"key":"a","flags":0,"value":"MQ=="}]"#;
    let etcd = r#"{"header":{},"kvs":[{"key":"Yg==","version":1,"value":"Mg=="},{"key":"Yw=="},{"key":"bA==","lease":7}]}"#;
    let plain = r#"[{"key":"l","value":"","lease":7},{"key":"d","value":"4","version":1}]"#;
    for (document, to_lines, field, label, converted) in [
        (consul, ".[]", "\"flags\"", "from Consul:", "document"),
        (etcd, ".kvs[]", "\"version\"", "from etcd:", "document"),
        (plain, ".[]", "\"lease\"", "without Base64:", "lines"),
    ] {
        save(&operator, "document", document);
        rejected(&operator, "kvorum import document", &[label], &cluster).await;
        let import = format!("jq -c '{to_lines}' document > lines && cat lines | kvorum import");
        let output = rejected(&operator, &import, &[field], &cluster).await;

        let conversion = output.lines().find(|line| line.contains(label)).unwrap();
        let program = conversion.split_once("jq -c ").unwrap().1.trim_end_matches(" FILE");
        operator.ok(&format!("jq -c {program} {converted} | kvorum import"), &cluster).await;
    }
    assert_eq!(operator.ok("kvorum scan", &cluster).await, "a\t1\nb\t2\nc\t\nd\t4\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_checks_a_file_before_its_first_write() {
    let cluster = Builder::new().bootstrap(1).await;
    let operator = Operator::new();
    let line = |key: &str, value: &str| serde_json::json!({ "key": key, "value": value }).to_string() + "\n";
    let good: String = (0..1_500).map(|number| line(&format!("k{number}"), "v")).collect();
    for bad in [
        r#"{"key":"cut"#.to_owned(),
        r#"{"key":"k","value_base64":"?"}"#.to_owned(),
        r#"{"key":"k","value":"v","ttl":9000000001}"#.to_owned(),
        line("", "v"),
        line(&"k".repeat(5_000), "v"),
        line("k", &"v".repeat(2 << 20)),
    ] {
        save(&operator, "keys", format!("{good}{bad}"));
        for command in ["kvorum import keys", "kvorum import < keys"] {
            rejected(&operator, command, &["line 1501", "nothing was imported"], &cluster).await;
        }
    }
    assert_eq!(cluster.converge().await.revision, 1);

    // The shell has consumed the first line.
    save(&operator, "keys", format!("a heading\n{good}"));
    let output = operator.ok("{ read -r heading; kvorum import; } < keys", &cluster).await;
    assert!(output.contains("imported 1500 keys"), "{output}");
}
