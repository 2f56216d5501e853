//! Tests that each file is interpreted as etcd 3.5.30 interprets it.

use std::fs;

use super::*;

/// Parses `content` as a file, and returns the flags that it sets and the warnings.
fn parse(content: impl AsRef<[u8]>) -> Result<(FlagValues, Vec<String>), FlagError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    fs::write(&path, content).unwrap();
    let mut warnings = Vec::new();
    let mut values = read(&path, &mut warnings)?;
    values.remove("advertise-client-urls");
    Ok((values, warnings))
}

#[track_caller]
fn assert_sets(content: &str, expected: &[(&'static str, &str)]) {
    let (values, _) = parse(content).unwrap_or_else(|error| panic!("{content:?}: {error}"));
    let expected: FlagValues = expected.iter().map(|&(name, value)| (name, value.to_owned())).collect();
    assert_eq!(values, expected, "{content:?}");
}

#[test]
fn data_directory_is_the_same_in_every_yaml_spelling() {
    for content in [
        "data-dir: data\r\n",
        "\u{feff}data-dir: data\n",
        "data-dir: data\t# on the fast disk\n",
        "data-dir:\tdata\n",
        "Data-Dir: data\n",
        "data-dir: >-\n  data\n",
        "data-dir: |-\n  data\n",
        "data-dir:\n  data\n",
        "data-dir: \"da\\\n  ta\"\n",
        "data-dir: !!str data\n",
        "%YAML 1.1\n---\ndata-dir: data\n",
        "# comment\n---\ndata-dir: data\n---\n",
        "{data-dir: 'data'}\n",
        "{\n\t\"data-dir\": \"data\"\n}\n",
        "x: &directory data\ndata-dir: *directory\n",
        "1: 2\ndata-dir: data\n",
    ] {
        assert_sets(content, &[("data-dir", "data")]);
    }
    let utf16: Vec<u8> = "\u{feff}data-dir: data\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(parse(utf16).unwrap().0["data-dir"], "data");
}

#[test]
fn repeated_key_has_the_precedence_that_etcd_gives_it() {
    for content in [
        "data-dir: other\ndata-dir: data\n",
        "data-dir: data\nDATA-DIR: other\n",
        "Data-Dir: other\ndata-dir: data\n",
        "Data-Dir: data\ndata-dir:\n",
        "data-dir: data\n---\ndata-dir: other\n",
        "data-dir: data\n---\n[unclosed\n",
        "x: &x {data-dir: other}\n<<: *x\ndata-dir: data\n",
        "x: &x {data-dir: data}\ndata-dir: other\n<<: *x\n",
        "x: &x {data-dir: data}\nz: &z {data-dir: other}\n<<: [*x, *z]\n",
    ] {
        assert_sets(content, &[("data-dir", "data")]);
    }
    assert_sets("Data-Dir: other\ndata-dir: ''\n", &[]);
}

#[test]
fn scalars_follow_yaml_1_1() {
    for number in ["4294967296", "4_294_967_296", "4.294967296e+09", "0x100000000", "040000000000"] {
        assert_sets(&format!("quota-backend-bytes: {number}\n"), &[("quota-backend-bytes", "4294967296")]);
    }
    assert_sets("warning-apply-duration: 5e+09\n", &[("warning-apply-duration", "5000000000ns")]);
    assert_sets("pre-vote: yes\nauto-tls: off\n", &[("pre-vote", "true"), ("auto-tls", "false")]);
    assert_sets("auto-compaction-retention: !!str 1\n", &[("auto-compaction-retention", "1")]);
    assert_sets("name: 2026-12-27\ndata-dir: 12:30\n", &[("name", "2026-12-27"), ("data-dir", "12:30")]);
    assert_sets("name: 'no'\ndata-dir: \"010\"\n", &[("name", "no"), ("data-dir", "010")]);
}

#[test]
fn tls_mapping_may_be_empty_inline_or_merged() {
    for content in ["", "client-transport-security:\n  # cert-file: c\n", "peer-transport-security: {}\n"] {
        assert_sets(content, &[]);
    }
    assert_sets("Client-Transport-Security: {Cert-File: c}\n", &[("cert-file", "c")]);
    assert_sets(
        "client-transport-security: &tls\n  cert-file: c\n  key-file: k\n\
         peer-transport-security:\n  <<: *tls\n  cert-file: p\n",
        &[("cert-file", "c"), ("key-file", "k"), ("peer-cert-file", "p"), ("peer-key-file", "k")],
    );
}

#[test]
fn ignored_keys_and_documents_are_logged() {
    let (_, warnings) = parse("data_dir: d\npeer-transport-security: {cert: c}\n---\nname: a\n").unwrap();
    assert!(warnings[0].starts_with("ignored all YAML documents after the first"), "{warnings:?}");
    assert!(warnings[1].ends_with(": data_dir") && warnings[2].ends_with(": peer-transport-security.cert"));
    assert!(parse("---\nname: a\n---\n").unwrap().1.is_empty());
}

#[test]
fn invalid_file_is_rejected_with_the_line_or_the_option() {
    for (content, expected) in [
        ("discovery-password: secret\nname: a\n b: c\n", "line 3"),
        ("- name: a\n", "line 1"),
        ("<<: 7\n", "the merge key << needs a mapping"),
        ("snapshot-count: many\n", "invalid value \"many\" for snapshot-count: parse error"),
        ("snapshot-count: 1.5\n", "invalid value \"1.5\" for snapshot-count"),
        ("pre-vote: 7\n", "pre-vote must be true or false"),
        ("data-dir: 1.10\n", "data-dir must be a string; put the value in quotes"),
        ("name: no\n", "name must be a string; put the value in quotes"),
        ("client-transport-security: 7\n", "client-transport-security must be a mapping"),
    ] {
        let FlagError { code, message } = parse(content).unwrap_err();
        assert!(code == 1 && message.contains(expected) && !message.contains("secret"), "{message}");
    }
}
