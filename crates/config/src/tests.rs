//! Tests that all sources accept the same options, take precedence in the right order, and reject invalid
//! values with a message that names them.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use clap::builder::Resettable;
use clap::{Args, Command, FromArgMatches};

use super::raft::default_raft_workers;
use super::*;

const SAMPLE: &str = include_str!("../../../config/kvorum.toml");
const MANUAL: &str = include_str!("../../../docs/reference/configuration.md");

fn command() -> Command {
    ServeArgs::augment_args(Command::new("serve"))
}

/// Parses flags as the binary does, ignoring the test process's environment.
fn args(flags: &[&str]) -> ServeArgs {
    let command = command().mut_args(|argument| argument.env(Resettable::Reset));
    let matches = command.get_matches_from([&["serve"], flags].concat());
    ServeArgs::from_arg_matches(&matches).expect("the flags are valid")
}

/// Parses `flags` plus the required ones.
fn node(flags: &[&str]) -> ServeArgs {
    args(&[&["--id", "1", "--data-dir", "/data"], flags].concat())
}

fn load(flags: &[&str]) -> Result<Config, ConfigError> {
    Config::from_given(given(node(flags), None)?)
}

fn load_error(flags: &[&str]) -> String {
    load(flags).expect_err("the configuration must be rejected").to_string()
}

fn file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("kvorum.toml");
    fs::write(&path, text).expect("a file is written");
    let path = path.to_str().expect("the path is UTF-8").to_owned();
    (dir, path)
}

#[test]
fn relative_paths_resolve_against_config_file() {
    let (dir, path) =
        file("cluster_secret_file = 'secret'\ncert_file = 'node.crt'\nkey_file = '/keys/node.key'");
    fs::write(dir.path().join("secret"), "correct-horse-battery-staple").expect("a file is written");
    let security = load(&["--config", &path]).expect("valid").security;
    assert_eq!(security.secret(), Some("correct-horse-battery-staple"));
    let files =
        TlsIdentity::Files { cert_file: dir.path().join("node.crt"), key_file: "/keys/node.key".into() };
    assert_eq!(security.tls.clients.identity, files);
}

#[test]
fn initial_root_password_requires_hash_and_peer_auth() {
    let hash = bcrypt::hash("first", 4).expect("a hash");
    assert!(load_error(&["--initial-root-password-hash", &hash]).contains("set cluster_secret_file too"));
    load(&["--initial-root-password-hash", &hash, "--cluster-secret", "correct-horse-battery-staple"])
        .expect("valid");
    let message = load_error(&["--initial-root-password-hash", "hunter2"]);
    assert!(message.contains("bcrypt password hash") && !message.contains("hunter2"), "{message}");
}

/// Returns the valid file keys, taken from the parser's error for an unknown one.
fn file_keys() -> BTreeSet<String> {
    let error = toml::from_str::<Options>("no_such_option = 1").expect_err("the key is unknown");
    let (_, keys) = error.message().split_once("expected one of ").expect("the known keys are listed");
    keys.split(", ").map(|key| key.trim_matches('`').to_owned()).collect()
}

/// Returns the file keys of the options that the help hides.
fn unstable_keys() -> BTreeSet<String> {
    let command = command();
    let hidden = command.get_arguments().filter(|argument| argument.is_hide_set());
    hidden.map(|argument| argument.get_id().to_string()).collect()
}

/// Returns the sample with its commented-out options (`#` without a space) enabled.
fn uncommented_sample() -> String {
    let lines = SAMPLE.lines().filter(|line| !line.starts_with("# "));
    lines.map(|line| line.trim_start_matches('#')).collect::<Vec<_>>().join("\n")
}

#[test]
fn every_option_is_a_flag_an_environment_variable_and_a_file_key() {
    let command = command();
    let mut flags = BTreeSet::new();
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        assert_eq!(argument.get_long(), Some(id.replace('_', "-").as_str()), "the flag of {id}");
        if id == "print_config" {
            continue;
        }
        let variable = argument.get_env().and_then(|name| name.to_str());
        assert_eq!(variable, Some(format!("KVORUM_{}", id.to_uppercase()).as_str()), "the variable of {id}");
        if id != "config" {
            flags.insert(id.to_owned());
        }
    }
    assert_eq!(flags, file_keys());
}

#[test]
fn sample_file_holds_every_stable_option_at_its_default() {
    let sample: Options = toml::from_str(SAMPLE).expect("the sample parses");
    // Setting an option whose default follows the host would pin it.
    let for_host = Host::UNLIMITED.defaults(&Options::default());
    let stable = |options: Options| {
        let mut table = toml::Table::try_from(options).expect("options are TOML");
        table.retain(|key, _| !unstable_keys().contains(key));
        table
    };
    assert_eq!(stable(for_host.or(sample.clone())), stable(Options::defaults()));
    let small = Host { memory: 0, ..Host::UNLIMITED }.defaults(&Options::default());
    assert_eq!(sample.clone().or(small.clone()), small.or(sample));

    let all: toml::Table = toml::from_str(&uncommented_sample()).expect("the sample parses without comments");
    assert_eq!(all.keys().cloned().collect::<BTreeSet<_>>(), &file_keys() - &unstable_keys());
    toml::from_str::<Options>(&uncommented_sample()).expect("the commented-out options are valid");
}

#[test]
fn help_and_manual_name_every_default() {
    let defaults = toml::Table::try_from(Options::defaults()).expect("the defaults are TOML");
    let command = command();
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let flag = format!("| `--{}` |", id.replace('_', "-"));
        let row =
            MANUAL.lines().find(|line| line.starts_with(&flag)).unwrap_or_else(|| panic!("no row {flag}"));
        let Some(default) = defaults.get(id) else { continue };
        let default = default.as_str().map_or_else(|| default.to_string(), str::to_owned);
        // Clippy requires backticks around a default that contains underscores.
        let help = argument.get_help().map_or_default(|help| help.to_string().replace('`', ""));
        assert!(help.ends_with(&format!("(default {default})")), "{id}: {help}");
        assert!(row.contains(&format!("| `{default}` |")), "{row}");
    }
}

#[test]
fn durations_need_a_unit_in_flags_and_in_the_file() {
    let expected = load(&["--request-timeout", "90000ms"]).expect("valid");
    assert_eq!(expected.limits.request_timeout, Duration::from_secs(90));
    let (_dir, path) = file("request_timeout = '1m30s'\n");
    assert_eq!(load(&["--config", &path]).expect("valid"), expected);

    let error = command().try_get_matches_from(["serve", "--request-timeout", "90"]).expect_err("no unit");
    assert!(error.to_string().contains("\"90\" has no unit; write 90ms, 90s"), "{error}");
    for bare in ["request_timeout = 90", "request_timeout = '90'"] {
        let (_dir, path) = file(bare);
        let message = load_error(&["--config", &path]);
        assert!(message.contains("line 1: request_timeout: \"90\" has no unit"), "{message}");
    }
}

#[test]
fn zero_interval_needs_no_unit_and_disables_the_task() {
    let (_dir, path) = file("scrub_interval = 0\n");
    let storage = load(&["--config", &path, "--corrupt-check-interval", "0"]).expect("valid").storage;
    assert_eq!((storage.scrub_interval, storage.corrupt_check_interval), (None, None));
}

#[test]
fn auth_token_ttl_takes_bare_seconds_as_in_etcd() {
    let expected = load(&["--auth-token-ttl", "1.5h"]).expect("valid");
    assert_eq!(load(&["--auth-token-ttl", "5400"]).expect("valid"), expected);
    let (_dir, path) = file("auth_token_ttl = 5400\n");
    assert_eq!(load(&["--config", &path]).expect("valid"), expected);

    let (_dir, path) = file("auth_token_ttl = \"1.5s\"\n");
    assert!(load_error(&["--config", &path]).contains("not a whole number of seconds"));
}

#[test]
fn unstable_options_are_hidden_from_the_help_and_listed_apart_in_the_manual() {
    let help = command().render_long_help().to_string();
    let (_, section) = MANUAL.split_once("## Unstable options").expect("the manual has the section");
    assert_eq!(unstable_keys().len(), 9);
    for key in unstable_keys() {
        let flag = format!("--{}", key.replace('_', "-"));
        assert!(!help.contains(&flag), "{flag}");
        assert!(section.contains(&format!("| `{flag}` |")), "{flag}");
    }
}

#[test]
fn defaults_form_a_valid_configuration() {
    let config = load(&[]).expect("the defaults are valid");
    assert_eq!(config, Config::with_defaults(1, "/data"));
    assert_eq!(config.network.advertise_addr, "127.0.0.1:21001");
    assert_eq!(config.limits, Limits { max_streams: config.storage.host.max_streams(), ..Limits::default() });
    assert!(config.serving.http_workers >= 1 && config.raft.raft_workers >= 1);
}

#[test]
fn default_raft_threads_follow_core_count() {
    assert_eq!([1, 2, 3, 8].map(default_raft_workers), [1, 1, 2, 2]);
}

#[test]
fn flag_wins_over_file_and_file_over_default() {
    let (_dir, path) = file("id = 9\nmax_key_bytes = \"2KiB\"\nmax_page_keys = 77\nraft_workers = 3\n");
    let config = load(&["--config", &path, "--max-key-bytes", "1KiB"]).expect("valid");
    assert_eq!(config.id, 1);
    assert_eq!(config.limits.max_key_bytes, 1024);
    assert_eq!(config.limits.max_page_keys, 77);
    assert_eq!(config.raft.raft_workers, 3);
    assert_eq!(config.limits.max_page_bytes, 4 << 20);
}

#[test]
fn environment_wins_over_file_and_loses_to_flag() {
    // Use a child process, because the environment is shared by all tests in this one.
    let (_dir, path) = file("id = 9\ndata_dir = \"/file\"\nmax_page_keys = 9\n");
    let child = std::process::Command::new(std::env::current_exe().expect("the test binary has a path"))
        .args(["--exact", "--ignored", "tests::environment_in_child"])
        .env_clear()
        .envs([("KVORUM_CONFIG", path.as_str()), ("KVORUM_ID", "5"), ("KVORUM_DATA_DIR", "/environment")])
        .output()
        .expect("the test binary starts");
    assert!(child.status.success(), "{}", String::from_utf8_lossy(&child.stdout));
}

#[test]
#[ignore = "runs as a child process of the previous test"]
fn environment_in_child() {
    let matches = command().get_matches_from(["serve", "--data-dir", "/flag"]);
    let config = Config::load(ServeArgs::from_arg_matches(&matches).expect("valid"));
    let config = config.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((config.id, config.data_dir.to_str()), (5, Some("/flag")));
    assert_eq!(config.limits.max_page_keys, 9);
}

#[test]
fn rust_log_wins_over_file_and_loses_to_flag() {
    let (_dir, path) = file("log_filter = \"warn\"\n");
    let rust_log = Some("debug".to_owned());
    let with = |flags: &[&str]| effective(given(node(flags), rust_log.clone()).expect("valid")).log_filter;
    assert_eq!(with(&["--config", &path]).as_deref(), Some("debug"));
    assert_eq!(with(&["--config", &path, "--log-filter", "error"]).as_deref(), Some("error"));
}

#[test]
fn unknown_key_error_names_file_line_and_key() {
    let (_dir, path) = file("# comment\nid = 1\n\nblok_cache_bytes = 1\n");
    let message = load_error(&["--config", &path]);
    assert!(message.contains(&format!("{path}, line 4: unknown field `blok_cache_bytes`")), "{message}");
}

#[test]
fn wrong_type_error_names_line_and_key() {
    let (_dir, path) = file("id = 1\nmax_key_bytes = \"4 kilobytes\"\n");
    let message = load_error(&["--config", &path]);
    assert!(message.contains("line 2: max_key_bytes: \"4 kilobytes\" is not a number of bytes"), "{message}");
}

#[test]
fn syntax_error_does_not_leak_secret() {
    let (_dir, path) = file("cluster_secret = \"hunter2\n");
    let message = load_error(&["--config", &path]);
    assert!(message.contains("line 1: cluster_secret") && !message.contains("hunter2"), "{message}");
}

#[test]
fn unreadable_file_error_names_path() {
    let message = load_error(&["--config", "/no/such/kvorum.toml"]);
    assert!(message.starts_with("config: failed to read /no/such/kvorum.toml"), "{message}");
}

#[test]
fn missing_id_names_flag_variable_and_key() {
    let message = Config::load(args(&["--data-dir", "/data"])).expect_err("no id").to_string();
    assert_eq!(message, "id is not set: use --id, KVORUM_ID, or id in the configuration file");
    let message = Config::load(args(&["--id", "1"])).expect_err("no data directory").to_string();
    assert!(message.contains("--data-dir, KVORUM_DATA_DIR, or data_dir"), "{message}");
    let message = Config::load(args(&[])).expect_err("neither").to_string();
    assert!(message.contains("--id and --data-dir"), "{message}");
}

#[test]
fn node_id_is_read_from_data_dir() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let identity = dir.path().join("IDENTITY");
    let data_dir = dir.path().to_str().expect("the path is UTF-8");
    let id = |flags: &[&str]| {
        Config::load(args(&[&["--data-dir", data_dir], flags].concat())).map(|config| config.id)
    };
    assert!(matches!(id(&[]), Err(ConfigError::Missing { option: "id" })));
    fs::write(&identity, r#"{"format":1,"node_id":7,"force_new_cluster":true}"#).expect("a file is written");
    assert_eq!(id(&[]).expect("the data directory has an id"), 7);
    assert_eq!(id(&["--id", "8"]).expect("valid"), 8);
    let printed = Config::print(args(&["--data-dir", data_dir])).expect("valid");
    assert!(printed.starts_with("id = 7\n"), "{printed}");
    fs::write(&identity, "{").expect("a file is written");
    let load_error = id(&[]).expect_err("the file is unreadable").to_string();
    assert!(load_error.contains("failed to read") && load_error.contains("IDENTITY"), "{load_error}");
}

#[test]
fn joining_node_without_id_gets_hint() {
    let join = ["--data-dir", "/data", "--join", "kv1:21001,kv2:21001"];
    let message = Config::load(args(&join)).expect_err("no id").to_string();
    assert!(message.starts_with("id is not set: ") && message.contains("kvorum member list"), "{message}");
    let config = load(&["--join", "kv1:21001,kv2:21001", "--join-as", "learner"]).expect("valid");
    assert_eq!(config.network.join, ["kv1:21001", "kv2:21001"]);
    assert_eq!(config.network.join_as, JoinAs::Learner);
}

#[test]
fn value_out_of_bounds_names_option_value_and_bound() {
    for (flag, value, expected) in [
        ("--id", "0", "id is 0: must be from 1 to 9223372036854775807"),
        ("--max-key-bytes", "0", "max_key_bytes is 0: must be from 1 to 64KiB"),
        (
            "--max-page-keys",
            "18446744073709551615",
            "max_page_keys is 18446744073709551615: must be from 1 to 1000000",
        ),
        ("--request-timeout", "0", "request_timeout is 0: must be from 1ms to 1h"),
        ("--raft-workers", "257", "raft_workers is 257: must be from 1 to 256"),
        ("--raft-log-cache-bytes", "1KiB", "raft_log_cache_bytes is 1024: must be from 1MiB to 1024GiB"),
        ("--snapshot-rate-bytes-per-second", "1", "must be 0 (unlimited) or from 64KiB to 1024GiB"),
        ("--http-addr", "21001", "http_addr is \"21001\": must be HOST:PORT"),
        ("--http-addr", "::1:21001", "must be HOST:PORT"),
        ("--peer-addr", "host:70000", "peer_addr is \"host:70000\": must be HOST:PORT"),
        ("--log-filter", "kvorum=loud", "log_filter is \"kvorum=loud\""),
        ("--grpc-addr", "2379", "grpc_addr is \"2379\": must be HOST:PORT"),
        ("--join", "kv1:21001,kv2", "join is \"kv2\": must be HOST:PORT"),
    ] {
        let id = if flag == "--id" { value } else { "1" };
        let others = if flag == "--id" { vec![] } else { vec![flag, value] };
        let flags = [vec!["--id", id, "--data-dir", "/data"], others].concat();
        let message = Config::load(args(&flags)).expect_err("out of bounds").to_string();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn related_options_are_checked_together() {
    for (flags, expected) in [
        (
            ["--election-timeout-min", "150ms"].as_slice(),
            "election_timeout_min is 150ms: must be at least twice heartbeat_interval (100ms)",
        ),
        (
            &["--election-timeout-max", "400ms"],
            "election_timeout_max is 400ms: must be more than election_timeout_min (400ms)",
        ),
        (
            &["--max-request-bytes", "1MiB"],
            "max_request_bytes is 1048576: must be at least max_key_bytes and max_value_bytes together (1576960)",
        ),
        (
            &["--max-request-bytes", "63MiB", "--max-inflight-bytes", "1GiB"],
            "max_request_bytes is 66060288: must be from 1 to 62MiB",
        ),
        (
            &["--max-inflight-bytes", "4MiB"],
            "max_inflight_bytes is 4194304: must be at least max_request_bytes (8388608)",
        ),
    ] {
        assert_eq!(load_error(flags), expected);
    }
}

#[test]
fn wildcard_address_needs_an_address_to_advertise() {
    for wildcard in ["0.0.0.0:21001", "[::]:21001", "127.0.0.1:0"] {
        let message = load_error(&["--http-addr", wildcard]);
        assert!(message.contains(wildcard) && message.contains("set advertise_addr"), "{message}");
        let config = load(&["--http-addr", wildcard, "--advertise-addr", "node1:21001"]).expect("valid");
        assert_eq!(
            (config.network.http_addr.as_str(), config.network.advertise_addr.as_str()),
            (wildcard, "node1:21001")
        );
    }
    let config = load(&["--http-addr", "0.0.0.0:21001", "--peer-addr", "10.0.0.1:21002"]).expect("valid");
    assert_eq!(config.network.advertise_addr, "10.0.0.1:21002");
}

#[test]
fn client_tls_files_apply_to_peers_on_shared_port() {
    let files = ["--cert-file", "/c", "--key-file", "/k", "--trusted-ca-file", "/ca", "--client-cert-auth"];
    let identity = TlsIdentity::Files { cert_file: "/c".into(), key_file: "/k".into() };
    let tls = load(&files).expect("valid").security.tls;
    assert!(tls.clients.cert_auth && !tls.peers.cert_auth);
    for side in [&tls.clients, &tls.peers] {
        assert_eq!((&side.identity, side.trusted_ca_file.as_deref()), (&identity, Some(Path::new("/ca"))));
    }
    let separate_ports = [&files[..], &["--peer-addr", "10.0.0.1:21002"]].concat();
    assert!(!load(&separate_ports).expect("valid").security.tls.peers.is_enabled());
    let secret = ["--cluster-secret", "hush-hush-of-the-cluster"];
    let own = [&files[..], &secret, &["--peer-cert-file", "/pc", "--peer-key-file", "/pk"]].concat();
    let peers = load(&own).expect("valid").security.tls.peers;
    assert_eq!(peers.identity, TlsIdentity::Files { cert_file: "/pc".into(), key_file: "/pk".into() });
    assert_eq!(peers.trusted_ca_file, None, "the client CA does not apply to peers");
    let self_signed = [&["--auto-tls", "--trusted-ca-file", "/ca"][..], &secret].concat();
    let self_signed = load(&self_signed).expect("valid").security.tls;
    assert_eq!(
        (self_signed.peers.identity, self_signed.peers.trusted_ca_file),
        (TlsIdentity::SelfSigned, None)
    );
}

#[test]
fn client_mtls_on_shared_port_requires_peer_auth() {
    let files = ["--cert-file", "/c", "--key-file", "/k", "--trusted-ca-file", "/ca"];
    let own = ["--peer-cert-file", "/pc", "--peer-key-file", "/pk"];
    let open_port =
        "anyone can connect to the same port as a peer; set peer_trusted_ca_file or a cluster secret";
    for (flags, expected) in [
        ([&files[..], &own].concat(), open_port),
        (vec!["--auto-tls", "--trusted-ca-file", "/ca"], open_port),
        ([&files[..], &["--peer-allow-plaintext"]].concat(), "peer_allow_plaintext is set"),
    ] {
        let message = load_error(&flags);
        assert!(message.contains(expected), "{message}");
        for remedy in [
            &["--cluster-secret", "hush-hush-of-the-cluster"][..],
            &["--peer-addr", "10.0.0.1:21002"],
            &["--allow-plaintext"],
        ] {
            load(&[&flags[..], remedy].concat()).expect("the remedy closes the gap");
        }
    }
    load(&[&files[..], &own, &["--peer-trusted-ca-file", "/pca"]].concat()).expect("both need certificates");
}

#[test]
fn boolean_flags_take_an_optional_value() {
    for (flag, is_on) in [("--auto-tls", true), ("--auto-tls=true", true), ("--auto-tls=false", false)] {
        assert_eq!(load(&[flag]).expect("valid").security.tls.clients.is_enabled(), is_on, "{flag}");
    }
    let given = load(&["--auto-tls", "--cert-file", "/c", "--key-file", "/k"]).expect("valid").security.tls;
    assert_ne!(given.clients.identity, TlsIdentity::SelfSigned, "an explicit certificate takes precedence");
    assert_eq!(
        load(&["--tls-min-version", "TLS1.3"]).expect("valid").security.tls.min_version,
        TlsVersion::Tls13
    );
}

#[test]
fn tls_option_errors_name_missing_prerequisite() {
    let tls = ["--cert-file", "/c", "--key-file", "/k"];
    for (flags, expected) in [
        (&["--cert-file", "/c"][..], "cert_file is /c: key_file is not set"),
        (&["--key-file", "/k"], "key_file is /k: cert_file is not set"),
        (&["--peer-key-file", "/k"], "peer_key_file is /k: peer_cert_file is not set"),
        (&["--client-cert-auth"], "client_cert_auth is set: it needs TLS; set cert_file"),
        (&["--trusted-ca-file", "/ca"], "trusted_ca_file is set: it needs TLS"),
        (&["--peer-trusted-ca-file", "/ca"], "peer_trusted_ca_file is set: it needs TLS between nodes"),
        (&["--peer-auto-tls", "--peer-trusted-ca-file", "/ca"], "no CA signs"),
        (
            &["--peer-auto-tls", "--peer-client-crl-file", "/r"],
            "peer_client_crl_file is set: it applies to peer certificates",
        ),
        (&["--peer-client-crl-file", "/r"], "peer_client_crl_file is set: it needs TLS between nodes"),
        (&["--self-signed-cert-validity", "0"], "self_signed_cert_validity is 0: must be from 1 to 100"),
    ] {
        let message = load_error(flags);
        assert!(message.contains(expected), "{message}");
    }
    for (flags, expected) in [
        (&["--client-cert-auth"][..], "set trusted_ca_file"),
        (&["--client-crl-file", "/r"], "set trusted_ca_file"),
        (&["--peer-client-cert-auth"], "set peer_trusted_ca_file"),
        (&["--peer-client-crl-file", "/r"], "set peer_trusted_ca_file"),
        (&["--peer-cert-allowed-cn", "kv"], "set peer_trusted_ca_file"),
        (
            &[
                "--peer-trusted-ca-file",
                "/ca",
                "--peer-cert-allowed-cn",
                "kv",
                "--peer-cert-allowed-hostname",
                "kv.example",
            ],
            "peer_cert_allowed_cn is kv: peer_cert_allowed_hostname is set too; set one of the two",
        ),
    ] {
        let message = load_error(&[&tls[..], flags].concat());
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn peer_address_equal_to_http_address_is_the_same_as_none() {
    let config = load(&["--peer-addr", "127.0.0.1:21001"]).expect("valid");
    assert_eq!(config.network.peer_addr, None);
}

#[test]
fn snapshot_rate_of_zero_is_unlimited() {
    let config = load(&["--snapshot-rate-bytes-per-second", "0"]).expect("valid");
    assert_eq!(config.raft.snapshot_rate_bytes_per_second, None);
}

#[test]
fn auto_compaction_follows_etcd_options_or_default() {
    let kept = |flags: &[&str]| load(flags).expect("valid").storage.history_retention;
    assert_eq!(kept(&[]), Some(HistoryRetention::DEFAULT));
    let time = |seconds| Some(HistoryRetention { time: Duration::from_secs(seconds), revisions: 0 });
    for (retention, expected) in [
        ("8", time(28_800)),
        ("8h", time(28_800)),
        ("30m", time(1_800)),
        ("1h30m", time(5_400)),
        ("1.5h", time(5_400)),
        ("2000ms", time(2)),
        ("2d", time(172_800)),
        ("0", None),
        ("0s", None),
    ] {
        let given = ["--auto-compaction-retention", retention];
        assert_eq!(kept(&given), expected, "{retention}");
        let with_mode = [&given[..], &["--auto-compaction-mode", "periodic"]].concat();
        assert_eq!(kept(&with_mode), expected, "{retention}");
    }
    let revisions = |number| ["--auto-compaction-mode", "revision", "--auto-compaction-retention", number];
    assert_eq!(kept(&revisions("1000")), Some(HistoryRetention { time: Duration::ZERO, revisions: 1_000 }));
    assert_eq!(kept(&revisions("0")), None);

    let (_dir, path) = file("auto_compaction_mode = \"revision\"\nauto_compaction_retention = 1000\n");
    assert_eq!(kept(&["--config", &path]), kept(&revisions("1000")));
    assert_eq!(kept(&["--config", &path, "--auto-compaction-retention", "0"]), None);
}

#[test]
fn retention_invalid_for_its_mode_is_rejected() {
    for retention in ["", "h", "-8", "-8h", "8h5", "1.2.3h", "99999999999999999999h"] {
        let message = load_error(&[&format!("--auto-compaction-retention={retention}")]);
        let expected = format!("auto_compaction_retention is {retention:?}: must be a time such as 8h");
        assert!(message.starts_with(&expected), "{message}");
    }
    let mode = ["--auto-compaction-mode", "revision"];
    for (flags, expected) in [
        (&["--auto-compaction-retention", "8h"][..], "must be a number of revisions"),
        (&[], "auto_compaction_mode is set: auto_compaction_retention is not set"),
    ] {
        let message = load_error(&[&mode[..], flags].concat());
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn archive_options_work_flat_and_in_a_table() {
    let archive = |flags: &[&str]| load(flags).expect("valid").archive;
    assert_eq!(archive(&[]), None);
    let found = archive(&["--archive-url", "s3://backups/kv"]).expect("there is one");
    assert_eq!(found.target, "s3://backups/kv");
    assert_eq!((found.interval, found.retention), (Duration::from_secs(5), Duration::from_secs(14 * 86_400)));
    assert!(found.key.is_none());
    for text in [
        "archive_url = \"/mnt/backups\"\narchive_retention = \"30d\"\n",
        "archive.url = \"/mnt/backups\"\narchive.retention = \"30d\"\n",
        "[archive]\nurl = \"/mnt/backups\"\nretention = \"30d\"\n",
    ] {
        let (_dir, path) = file(text);
        let found = archive(&["--config", &path]).expect("there is one");
        assert_eq!(
            (found.target.as_str(), found.retention.as_secs()),
            ("/mnt/backups", 30 * 86_400),
            "{text}"
        );
        let other = archive(&["--config", &path, "--archive-url", "s3://b"]).expect("there is one");
        assert_eq!((other.target.as_str(), other.retention), ("s3://b", found.retention), "{text}");
    }
    for (text, expected) in [
        ("id = 1\n[archive]\ntoo = 1\n", ", line 3: unknown field `archive_too`"),
        ("[archive]\nretention = \"ten\"\n", ", line 2: retention: "),
        ("archive_url = \"/a\"\n[archive]\nurl = \"/b\"\n", ", line 3: url: archive_url is set twice"),
        ("archive = 1\n", ", line 1: unknown field `archive`"),
    ] {
        let (_dir, path) = file(text);
        let message = load_error(&["--config", &path]);
        assert!(message.contains(&format!("{path}{expected}")), "{message}");
    }
}

#[test]
fn invalid_archive_options_are_rejected() {
    for target in
        ["", "s3://", "s3:///kv", "gs://backups", "file://mnt/backups", "s3:/b", "nas:/export", "~/b"]
    {
        let message = load_error(&[&format!("--archive-url={target}")]);
        assert!(message.starts_with(&format!("archive_url is {target:?}: must be a bucket")), "{message}");
    }
    let message = load_error(&["--archive-key-file", "/k"]);
    assert!(message.contains("archive_key_file is /k: archive_url is not set"), "{message}");
    let message = load_error(&["--archive-url", "/b", "--archive-key-file", "/no/such/file"]);
    assert!(message.starts_with("archive_key_file is /no/such/file: "), "{message}");

    let (_dir, path) = file(&format!("{}\n", "0af1".repeat(16)));
    let encrypted = load(&["--archive-url", "/b", "--archive-key-file", &path]).expect("valid").archive;
    assert!(encrypted.as_ref().is_some_and(|archive| archive.key.is_some()));
    assert!(!format!("{encrypted:?}").contains("0af1"));
}

#[test]
fn rate_limits_parse_from_toml_tables_and_flags() {
    let writes = RateLimit {
        user: "ci".to_owned(),
        class: Some(RequestClass::Writes),
        per_second: Some(100),
        bytes_per_second: None,
    };
    let expected = [
        writes,
        RateLimit { user: EACH_USER.to_owned(), class: None, per_second: Some(5), bytes_per_second: None },
    ];
    let given = ["--rate-limit", "user=ci,class=writes,per_second=100;user=*,per_second=5"];
    assert_eq!(load(&given).expect("valid").limits.rates, expected);
    let (_dir, path) = file(
        "id = 1\n[[rate_limit]]\nuser = \"ci\"\nclass = \"writes\"\nper_second = 100\n[[rate_limit]]\nuser = \"*\"\nper_second = 5\n",
    );
    assert_eq!(load(&["--config", &path]).expect("valid").limits.rates, expected);
    let (_dir, printed) = file(&Config::print(node(&given)).expect("valid"));
    let read = Config::load(args(&["--config", &printed])).expect("the printed file is valid");
    assert_eq!(read.limits.rates, expected);
    let message = load_error(&["--rate-limit", "user=ci,per_second=0"]);
    assert_eq!(message, "rate_limit is user=ci,per_second=0: per_second must be from 1 to 1000000");
}

#[test]
fn secret_is_read_from_its_file_without_the_newline() {
    let (_dir, path) = file("s3cret-of-the-whole-cluster\n");
    let config = load(&["--cluster-secret-file", &path]).expect("valid");
    assert_eq!(config.security.secret(), Some("s3cret-of-the-whole-cluster"));
    assert!(!format!("{config:?}").contains("s3cret"));
}

#[test]
fn secret_in_data_dir_is_the_fallback() {
    let (dir, _) = file("");
    fs::write(dir.path().join("secret"), "a-secret-of-the-data-dir\n").expect("a file is written");
    let data_dir = dir.path().to_str().expect("the path is UTF-8");
    let secret = |flags: &[&str]| {
        let flags = [&["--id", "1", "--data-dir", data_dir], flags].concat();
        let secret = Config::load(args(&flags)).expect("valid").security.cluster_secret;
        secret.map(|secret| secret.expose().to_owned())
    };
    assert_eq!(secret(&[]).as_deref(), Some("a-secret-of-the-data-dir"));
    assert_eq!(
        secret(&["--cluster-secret", "a-secret-that-is-given"]).as_deref(),
        Some("a-secret-that-is-given")
    );
}

#[test]
fn hosts_and_origins_are_lists_and_checked() {
    let flags = ["--allowed-hosts", "kv.example.com,kv", "--allowed-origins", "https://a.example,*"];
    let config = load(&flags).expect("valid");
    assert_eq!(config.serving.allowed_hosts, ["kv.example.com", "kv"]);
    assert_eq!(config.serving.allowed_origins, ["https://a.example", "*"]);
    let (_dir, path) = file("allowed_hosts = [\"of-the-file\"]\n");
    assert_eq!(load(&["--config", &path]).expect("valid").serving.allowed_hosts, ["of-the-file"]);
    for (option, value) in [
        ("--allowed-hosts", "kv.example.com:21001"),
        ("--allowed-hosts", "https://kv.example.com"),
        ("--allowed-origins", "app.example.com"),
        ("--allowed-origins", "https://app.example.com/"),
    ] {
        assert!(load_error(&[option, value]).contains("such as"), "{value}");
    }
}

#[test]
fn secret_conflicts_with_secret_file_but_flag_overrides_config_file() {
    let message = load_error(&["--cluster-secret", "a", "--cluster-secret-file", "/b"]);
    assert!(message.contains("set one of the two"), "{message}");

    let (_dir, path) = file("cluster_secret_file = \"/no/such/file\"\n");
    let config = load(&["--config", &path, "--cluster-secret", "a-secret-from-the-flag"]).expect("valid");
    assert_eq!(config.security.secret(), Some("a-secret-from-the-flag"));
}

#[test]
fn two_secrets_are_accepted_and_first_is_sent() {
    let (old, new) = ("0123456789abcdef0123456789abcdef", "Zm9yIGEgdGVzdCBhbG9uZQ");
    let (_dir, path) = file(&format!("{old}\r\n{new}\n"));
    let security = load(&["--cluster-secret-file", &path]).expect("valid").security;
    assert_eq!((security.secret(), security.secrets().collect()), (Some(old), vec![old, new]));
}

#[test]
fn weak_or_malformed_secret_is_rejected_without_leaking_it() {
    let good = "Zm9yIGEgdGVzdCBhbG9uZQ";
    let (second, three, repetitive) = (format!("{good} hunter2"), [good; 3].join(" "), "xyz".repeat(20));
    let short = ["0123456789abcdef0123456789abcde", "Zm9yIGEgdGVzdCBhbG9uZ"];
    let others = ["", "schlüssel-des-ganzen-verbunds", &second, &three, &repetitive, Secret::REDACTED];
    for secret in short.into_iter().chain(others) {
        let message = load_error(&["--cluster-secret", secret]);
        assert!(message.starts_with("cluster_secret is "), "{message}");
        assert!(secret.is_empty() || secret == Secret::REDACTED || !message.contains(secret), "{message}");
    }
}

#[test]
fn printed_configuration_round_trips() {
    let flags = ["--max-value-bytes", "1MiB", "--http-addr", "0.0.0.0:1", "--advertise-addr", "n:1"];
    let printed = Config::print(node(&flags)).expect("valid");
    let (_dir, path) = file(&printed);
    let read = Config::load(args(&["--config", &path])).expect("the printed file is valid");
    assert_eq!(read, Config::load(node(&flags)).expect("valid"));
}

#[test]
fn printed_configuration_pins_no_default_that_follows_the_host() {
    let printed = Config::print(node(&["--write-buffer-bytes", "9MiB"])).expect("valid");
    let line = |key: &str| printed.lines().find(|line| line.contains(&format!("{key} = "))).unwrap();
    for key in ["block_cache_bytes", "raft_log_cache_bytes", "max_inflight_bytes", "max_inflight_requests"] {
        assert!(line(key).starts_with("# "), "{printed}");
    }
    assert_eq!(line("write_buffer_bytes"), "write_buffer_bytes = \"9MiB\"");
}

#[test]
fn only_chosen_sizes_exceed_half_of_the_memory() {
    let storage = |mebibytes: u64, given: Options| {
        let host = Host { memory: mebibytes << 20, ..Host::UNLIMITED };
        let options = given.clone().or(host.defaults(&given)).or(Options::defaults());
        StorageConfig::from_options(&options, host).expect("valid")
    };
    for mebibytes in (64..=40_000).step_by(32) {
        assert!(!storage(mebibytes, Options::default()).exceeds_half_of_memory(), "{mebibytes} MiB");
    }

    // The default write buffer of such a host has 16 MiB.
    for (cache, exceeds) in [(464, false), (465, true)] {
        let given = Options { block_cache_bytes: Some(ByteSize(cache << 20)), ..Options::default() };
        assert_eq!(storage(1_024, given).exceeds_half_of_memory(), exceeds);
    }
}

#[test]
fn printed_configuration_hides_the_secret() {
    let printed = Config::print(node(&["--cluster-secret", "hunter2-and-many-more-letters"])).expect("valid");
    assert!(printed.contains("cluster_secret = \"<redacted>\"") && !printed.contains("hunter2"), "{printed}");
}

#[test]
fn either_retention_option_keeps_the_log_from_growing_with_the_state() {
    let retention = |flags: &[&str]| {
        let raft = load(flags).expect("valid").raft;
        (raft.raft_log_entries_to_keep, raft.raft_log_bytes_to_keep, raft.log_grows_with_state)
    };
    assert_eq!(retention(&[]), (20_000, 64 << 20, true));
    assert_eq!(retention(&["--raft-log-entries-to-keep", "20000"]), (20_000, 64 << 20, false));
    assert_eq!(retention(&["--raft-log-bytes-to-keep", "1MiB"]), (20_000, 1 << 20, false));
}
