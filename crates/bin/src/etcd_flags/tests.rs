//! Checks that flags are parsed, rejected and prioritized as in etcd, with its exit codes, and that they
//! produce the right configuration.

use std::fs;
use std::time::Duration;

use kvorum_config::{Config, HistoryRetention, JoinAs, ListenAddr, LogFormat, Options, TlsIdentity};

use super::*;
use crate::logging::{Output, Rotation};

/// The environment: etcd's variables and Kvorum's own options.
#[derive(Default)]
struct Env {
    variables: Vec<(&'static str, String)>,
    own: ServeArgs,
}

impl Env {
    fn with(variables: &[(&'static str, &str)]) -> Self {
        let variables = variables.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Self { variables, ..Self::default() }
    }

    fn read(&self, flags: &[&str]) -> Result<Action, FlagError> {
        let variables = self.variables.iter().map(|(name, value)| (OsString::from(name), value.into()));
        super::read(flags.iter().map(OsString::from), variables, &self.own)
    }

    fn launch(&self, flags: &[&str]) -> Launch {
        match self.read(flags) {
            Ok(Action::Run(launch)) => *launch,
            other => panic!("{other:?}"),
        }
    }
}

fn launch(flags: &[&str]) -> Launch {
    Env::default().launch(flags)
}

/// Returns the exit code and message with which `flags` are rejected.
fn rejection(env: &Env, flags: &[&str]) -> (u8, String) {
    let rejection = env.read(flags).expect_err("the flags must be rejected");
    (rejection.code, rejection.message)
}

fn file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

fn etcd(config: &Config) -> &kvorum_config::EtcdNode {
    config.etcd.as_ref().unwrap()
}

#[test]
fn slow_request_thresholds_accept_either_flag_name_but_not_both() {
    let thresholds = |flags: &[&str]| {
        let logging = launch(flags).config.logging;
        (logging.slow_request.as_micros(), logging.slow_unary_request.unwrap().as_micros())
    };
    assert_eq!(thresholds(&["--warning-apply-duration=0"]), (100_000, 300_000));
    let (deprecated, current) =
        ("--experimental-warning-unary-request-duration=1s", "--warning-unary-request-duration=1us");
    assert_eq!(thresholds(&["--experimental-warning-apply-duration=2ms", current]), (2_000, 1));
    assert_eq!(thresholds(&["--warning-apply-duration=5us", deprecated]), (5, 1_000_000));
    let (code, message) = rejection(&Env::default(), &[deprecated, current]);
    assert!(code == 1 && message.ends_with("Use only --warning-unary-request-duration"), "{message}");
}

/// The flags of the temporary member through which kOps restores a backup.
#[test]
fn unix_sockets_may_use_tls() {
    let launched = launch(&[
        "--listen-client-urls=unixs://127.0.0.1:8002",
        "--advertise-client-urls=unixs://127.0.0.1:8002",
        "--listen-peer-urls=unixs://127.0.0.1:8003",
        "--initial-advertise-peer-urls=unixs://127.0.0.1:8003",
        "--cert-file=c",
        "--key-file=k",
        "--peer-cert-file=c",
        "--peer-key-file=k",
    ]);
    let client = &etcd(&launched.config).clients[0];
    assert_eq!((&client.addr, client.uses_tls), (&ListenAddr::Socket("127.0.0.1:8002".into()), true));
    assert!(launched.config.security.tls.clients.is_enabled());
}

#[test]
fn defaults_start_single_member_on_etcd_ports() {
    let Launch { config, outputs, notes, forces_new_cluster, .. } = launch(&[]);
    assert_eq!(config.data_dir.to_str(), Some("default.etcd/member/kvorum"));
    assert_eq!(config.network.peer_addr.as_deref(), Some("127.0.0.1:2380"));
    assert_eq!(config.network.advertise_addr, "localhost:2380");
    assert_eq!(config.logging.log_format, LogFormat::Etcd);
    assert_eq!((outputs, notes.len(), forces_new_cluster), (vec![Output::Stderr], 0, false));
    let node = etcd(&config);
    let clients: Vec<_> = node.clients.iter().map(|client| (&client.addr, client.uses_tls)).collect();
    assert_eq!(clients, [(&ListenAddr::Port("127.0.0.1:2379".to_owned()), false)]);
    assert_eq!((node.attributes.name.as_str(), node.serves_http), ("default", false));
    let plan = node.initial_cluster.as_ref().unwrap();
    assert_eq!(plan.members.keys().collect::<Vec<_>>(), [&config.id]);
}

/// The flags that kubeadm passes to etcd on a second control plane node.
#[test]
fn kubeadm_flags_work_unchanged() {
    let launched = launch(&[
        "--advertise-client-urls=https://10.0.0.2:2379",
        "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
        "--client-cert-auth=true",
        "--data-dir=/var/lib/etcd",
        "--feature-gates=InitialCorruptCheck=true",
        "--initial-advertise-peer-urls=https://10.0.0.2:2380",
        "--initial-cluster=cp1=https://10.0.0.1:2380,cp2=https://10.0.0.2:2380",
        "--initial-cluster-state=existing",
        "--key-file=/etc/kubernetes/pki/etcd/server.key",
        "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.2:2379",
        "--listen-metrics-urls=http://127.0.0.1:2381",
        "--listen-peer-urls=https://10.0.0.2:2380",
        "--name=cp2",
        "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
        "--peer-client-cert-auth=true",
        "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
        "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        "--snapshot-count=10000",
        "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        "--watch-progress-notify-interval=5s",
    ]);
    assert_eq!(launched.notes, Vec::<String>::new(), "none of these flags causes a warning");
    let config = launched.config;
    let node = etcd(&config);
    assert_eq!(config.network.advertise_addr, "10.0.0.2:2380");
    assert_eq!(config.id, kvorum_core::command::member_id(&["https://10.0.0.2:2380".to_owned()]));
    assert_eq!(config.raft.snapshot_log_entries, 10_000);
    let addrs = |listeners: &[kvorum_config::ClientListener]| -> Vec<_> {
        listeners.iter().map(|it| (it.addr.clone(), it.uses_tls)).collect()
    };
    let port = |addr: &str| ListenAddr::Port(addr.to_owned());
    assert_eq!(addrs(&node.clients), [(port("10.0.0.2:2379"), true), (port("127.0.0.1:2379"), true)]);
    assert_eq!(addrs(&node.probes), [(port("127.0.0.1:2381"), false)]);
    assert_eq!(node.progress_interval, Some(Duration::from_secs(5)));
    assert_eq!(
        (node.attributes.name.as_str(), &node.initial_cluster),
        ("cp2", &None),
        "the member joins instead of bootstrapping"
    );
    assert_eq!(node.attributes.peer_urls, ["https://10.0.0.2:2380"]);
    for (side, names_users) in [(&config.security.tls.clients, true), (&config.security.tls.peers, false)] {
        assert!(matches!(side.identity, TlsIdentity::Files { .. }));
        assert!(side.trusted_ca_file.is_some() && side.cert_auth == names_users);
    }
}

#[test]
fn initial_cluster_is_independent_of_list_order() {
    let started = |name: &str, url: &str, list: &str, token: &str| {
        let flags = ["--name", name, "--initial-advertise-peer-urls", url, "--initial-cluster", list];
        launch(&[&flags[..], &["--initial-cluster-token", token]].concat()).config
    };
    let (a, b, c) = ("a=http://10.0.0.1:2380", "b=http://10.0.0.2:2380", "c=http://node-c:2380");
    let first = started("a", "http://10.0.0.1:2380", &[a, b, c].join(","), "t");
    let second = started("b", "http://10.0.0.2:2380", &[c, b, a].join(","), "t");
    let plan = |config: &Config| etcd(config).initial_cluster.clone().unwrap();
    assert_eq!(plan(&first), plan(&second));
    assert_ne!(first.id, second.id);
    let addrs: BTreeMap<_, _> = plan(&first).members.into_values().map(|it| (it.name, it.addr)).collect();
    assert_eq!(addrs["c"], "node-c:2380");
    let other = started("a", "http://10.0.0.1:2380", &[a, b, c].join(","), "u");
    assert_eq!(other.id, first.id);
    assert_ne!(plan(&other).key, plan(&first).key, "a different token identifies a different cluster");
}

#[test]
fn flags_are_parsed_like_go_flags() {
    for flags in [&["-name", "a"][..], &["--name=a"], &["-name=b", "--name", "a"], &["--name", "a", "--"]] {
        assert_eq!(etcd(&launch(flags).config).attributes.name, "a", "{flags:?}");
    }
    let empty_env = Env::default();
    for (flags, code, text) in [
        (&["--foo"][..], 2, "flag provided but not defined: -foo\nUsage:"),
        (&["--max-wals=abc"], 2, "invalid value \"abc\" for flag -max-wals: parse error\n"),
        (&["--pre-vote=maybe"], 2, "invalid boolean value \"maybe\" for -pre-vote: parse error\n"),
        (&["--name"], 2, "flag needs an argument: -name\n"),
        (&["---name"], 2, "bad flag syntax: ---name\n"),
        (&["--feature-gates=X=true"], 2, "invalid value \"X=true\" for flag -feature-gates: unrecognized"),
        (&["--proxy=on"], 2, "flag provided but not supported: -proxy: proxy mode is not supported"),
        (&["--listen-peer-urls=http://a"], 2, "invalid value \"http://a\" for flag -listen-peer-urls: URL"),
        (&["grpc-proxy", "start"], 1, "\"grpc-proxy\" is not a valid flag; Kvorum has no gRPC proxy. Run"),
        (&["foo"], 1, "\"foo\" is not a valid flag"),
        (&["--client-cert-auth", "true"], 1, "\"true\" is not a valid flag"),
    ] {
        let rejected = rejection(&empty_env, flags);
        assert!(rejected.0 == code && rejected.1.starts_with(text), "{flags:?}: {rejected:?}");
    }
    for (flag, text) in [("--version", "etcd Version: 3.7.0\n"), ("-h", "Usage:\n")] {
        assert!(matches!(empty_env.read(&[flag]), Ok(Action::Print(printed)) if printed.starts_with(text)));
    }
}

#[test]
fn env_var_replaces_flag_but_conflicts_with_it() {
    let name = |env: &Env| etcd(&env.launch(&[]).config).attributes.name.clone();
    assert_eq!(name(&Env::with(&[("ETCD_NAME", "v")])), "v");
    let others = [("ETCD_NAME", ""), ("ETCD_X", "secret"), ("ETCD_VERSION", "v3.5"), ("X", "")];
    let unknown = Env::with(&others);
    assert_eq!(name(&unknown), "default");
    let notes = unknown.launch(&[]).notes;
    let expected = ["ETCD_NAME", "ETCD_X"].map(|name| format!("unrecognized environment variable: {name}"));
    assert_eq!(notes, expected);
    for value in ["v", "f", ""] {
        let (code, text) = rejection(&Env::with(&[("ETCD_NAME", value)]), &["--name=f"]);
        assert!(code == 1 && text.starts_with("conflicting environment variable is shadowed"), "{text}");
    }
    let wrong = rejection(&Env::with(&[("ETCD_HEARTBEAT_INTERVAL", "abc")]), &[]);
    assert_eq!(wrong, (1, "invalid value \"abc\" for ETCD_HEARTBEAT_INTERVAL: parse error".to_owned()));
}

#[test]
fn v2_options_behave_the_same_as_flags_and_in_config_file() {
    let (_dir, path) = file("enable-v2: true\nproxy: 'off'\ndiscovery-proxy: http://a:1\n");
    for flags in
        [&["--enable-v2", "--proxy=off", "--discovery-proxy=http://a:1"][..], &["--config-file", &path]]
    {
        let notes = launch(flags).notes;
        let expected = "--enable-v2=true has no effect: the v2 API is not supported";
        assert!(notes.iter().any(|note| note.starts_with(expected)), "{notes:?}");
    }
    // Ignoring the option would start a member where the operator wanted a proxy.
    let (_dir, path) = file("proxy: 'on'\n");
    assert!(rejection(&Env::default(), &["--config-file", &path]).1.contains("proxy mode is not supported"));
}

#[test]
fn config_file_overrides_flags_and_env_vars() {
    let (_dir, path) = file(
        "# a comment\nname: 'from file'\nelection-timeout: 2000\nlog-outputs: [stderr, stdout]\nunknown: 1\n\
         discovery:\nenable-v2: true\nwatch-progress-notify-interval: 5000000000\n\
         listen-client-urls: https://127.0.0.1:1 # and no other\ncipher-suites: [\n  TLS_AES_128_GCM_SHA256,\n  TLS_RSA_WITH_AES_128_CBC_SHA\n]\n\
         client-transport-security:\n  cert-file: c\n  key-file: \"k\"\n  client-cert-auth: false\n\
         peer-transport-security:\n  cert-file:\n",
    );
    let by_flag = Env::with(&[("ETCD_NAME", "variable")]).launch(&["--name=flag", "--config-file", &path]);
    let by_variable = Env { variables: vec![("ETCD_CONFIG_FILE", path.clone())], ..Env::default() };
    for launched in [by_flag, by_variable.launch(&[])] {
        let config = launched.config;
        assert_eq!(etcd(&config).attributes.name, "from file");
        let election = (config.raft.election_timeout_min, config.raft.election_timeout_max);
        assert_eq!(election, (Duration::from_millis(800), Duration::from_millis(1_200)));
        assert_eq!(launched.outputs, [Output::Stderr, Output::Stdout]);
        assert_eq!(etcd(&config).progress_interval, Some(Duration::from_secs(5)));
        let files = TlsIdentity::Files { cert_file: "c".into(), key_file: "k".into() };
        assert_eq!(config.security.tls.clients.identity, files);
    }
    let empty_env = Env::default();
    assert_eq!(rejection(&empty_env, &["--config-file=/no/such/file"]).0, 1);
}

#[test]
fn invalid_settings_are_rejected_with_etcd_messages() {
    let empty_env = Env::default();
    for (flags, text) in [
        (&["--listen-client-urls=http://127.0.0.1:1"][..], "--advertise-client-urls is required when"),
        (
            &["--listen-client-urls=http://example.org:1", "--advertise-client-urls=http://example.org:1"],
            "expected IP in URL for binding (http://example.org:1)",
        ),
        (
            &["--election-timeout=400"],
            "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (&["--election-timeout=50001"], "--election-timeout[50001ms] is too long, and should be set less"),
        (&["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
        (
            &["--name=x", "--initial-cluster=a=http://a:1"],
            "couldn't find local name \"x\" in the initial cluster configuration",
        ),
        (
            &["--initial-cluster=default=http://127.0.0.1:1", "--initial-advertise-peer-urls=http://[::1]:1"],
            "--initial-cluster has default=http://127.0.0.1:1 but missing from \
             --initial-advertise-peer-urls=http://[::1]:1 (resolved urls: ",
        ),
        (
            &["--initial-cluster=default=http://a:1,b=http://a:1"],
            "initial cluster b=http://a:1,default=http://a:1 has duplicate url",
        ),
        (
            &["--listen-client-urls=https://127.0.0.1:1", "--advertise-client-urls=https://127.0.0.1:1"],
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with",
        ),
        (
            &["--listen-peer-urls=https://127.0.0.1:1", "--peer-cert-file=c"],
            "KeyFile and CertFile must both be present[key: , cert: c]",
        ),
        (&["--auto-compaction-mode=daily"], "unknown auto-compaction-mode \"daily\""),
        (&["--logger=syslog"], "unknown logger option \"syslog\""),
        (&["restore"], "\"restore\" is not a valid flag; this command is available when"),
        (&["--tls-min-version=TLS1.1"], "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)"),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--listen-peer-urls=https://127.0.0.1:1", "--peer-auto-tls", "--peer-client-cert-auth"],
            "--peer-client-cert-auth cannot be honoured without a CA",
        ),
        (&["--cipher-suites=BOGUS"], "unexpected TLS cipher suite \"BOGUS\""),
        (&["--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"], "--cipher-suites cannot be honoured: none of"),
        (&["--discovery=http://example.org"], "--discovery=http://example.org is not supported: "),
        (
            &["--discovery-srv=example.org", "--initial-cluster=a=http://a:1"],
            "multiple discovery or bootstrap flags",
        ),
        (&["--auth-token=jwt"], "auth_token is "),
    ] {
        let (code, message) = rejection(&empty_env, flags);
        assert!(code == 1 && message.starts_with(text), "{flags:?}: {message}");
    }
}

#[test]
fn etcd_data_is_rejected_if_unreadable_or_beside_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--data-dir", dir.path().to_str().unwrap()];
    fs::create_dir_all(dir.path().join("member/snap")).unwrap();
    launch(&flags);
    fs::write(dir.path().join("member/snap/db"), "").unwrap();
    let (code, message) = rejection(&Env::default(), &flags);
    assert!(code == 1 && message.contains("member/snap/db") && message.contains("restore a snapshot"));
    for root in [dir.path().join("member/kvorum"), dir.path().to_owned()] {
        fs::create_dir_all(&root).unwrap();
        fs::write(root.join("IDENTITY"), r#"{"format":1,"node_id":7}"#).unwrap();
        let (_, message) = rejection(&Env::default(), &flags);
        assert!(message.contains("both etcd's data"), "{message}");
        fs::remove_file(root.join("IDENTITY")).unwrap();
    }
}

#[test]
fn data_is_found_in_either_layout_beside_other_files() {
    let dir = tempfile::tempdir().unwrap();
    let (flags, nested) = (["--data-dir", dir.path().to_str().unwrap()], dir.path().join("member/kvorum"));
    for name in [".bashrc", "config", "log"] {
        fs::write(dir.path().join(name), "").unwrap();
    }
    fs::write(dir.path().join("secret"), "0123456789abcdef0123456789abcdef").unwrap();
    let Launch { config, notes, .. } = launch(&flags);
    assert!(config.data_dir == nested && config.security.requires_secret());
    assert!(notes[0].ends_with(": .bashrc, config, log"), "{notes:?}");
    fs::create_dir_all(&nested).unwrap();
    for root in [dir.path(), &nested] {
        fs::write(root.join("IDENTITY"), r#"{"format":1,"node_id":7}"#).unwrap();
        // The data directory determines the node's identity, so `--initial-cluster` is ignored.
        let config = launch(&[&flags[..], &["--initial-cluster=x=http://x:1"]].concat()).config;
        assert_eq!((config.id, &*config.data_dir, &etcd(&config).initial_cluster), (7, root, &None));
        let options = Options { data_dir: Some(dir.path().to_owned()), ..Options::default() };
        assert_eq!(Config::load(ServeArgs { options, ..ServeArgs::default() }).unwrap().data_dir, root);
        fs::rename(root.join("IDENTITY"), root.join("aside")).unwrap();
    }
    for root in [dir.path(), &nested] {
        fs::rename(root.join("aside"), root.join("IDENTITY")).unwrap();
    }
    assert!(rejection(&Env::default(), &flags).1.contains("the data of two nodes"));
}

#[test]
fn only_one_initial_member_starts_from_restored_data() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().to_str().unwrap();
    let identity = dir.path().join("IDENTITY");
    fs::write(&identity, r#"{"format":1,"node_id":1,"force_new_cluster":true}"#).unwrap();
    let list = "--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
    let start = |more: &[&str]| {
        let members = [("a", "http://10.0.0.1:2380"), ("b", "http://10.0.0.2:2380")];
        members.map(|(name, url)| {
            let flags = ["--data-dir", data_dir, "--name", name, "--initial-advertise-peer-urls", url];
            Env::default().read(&[&flags[..], more].concat()).map(drop).map_err(|rejection| rejection.message)
        })
    };
    let [Ok(()), Err(rejected)] = start(&[list]) else { panic!("only the first member by name may start") };
    let hint = "`etcdctl member add` has added it and a is running with the restored data";
    assert!(rejected.contains(" was restored") && rejected.contains(hint), "{rejected}");
    assert!(start(&[list, "--initial-cluster-state=existing"]).iter().all(Result::is_err));
    // Any member may start if it is listed alone, or if the operator forces it.
    assert_eq!(start(&[]), [Ok(()), Ok(())]);
    assert_eq!(start(&[list, "--force-new-cluster"]), [Ok(()), Ok(())]);
    // A restored node takes the id that its peers know it by. A recovered node keeps its own.
    let id =
        || launch(&["--data-dir", data_dir, "--initial-advertise-peer-urls=http://10.0.0.1:2380"]).config.id;
    assert_eq!(id(), kvorum_core::command::member_id(&["http://10.0.0.1:2380".to_owned()]));
    fs::copy(&identity, dir.path().join("IDENTITY.old")).unwrap();
    assert_eq!((start(&[list]), id()), ([Ok(()), Ok(())], 1));
}

#[test]
fn retention_follows_go_duration_syntax_and_is_off_by_default() {
    assert_eq!(launch(&["--auto-compaction-mode=periodic"]).config.storage.history_retention, None);
    let kept = launch(&["--auto-compaction-retention=1h30m"]).config.storage.history_retention;
    assert_eq!(kept.map(|kept| kept.time.as_secs()), Some(5_400));
    let (code, message) = rejection(&Env::default(), &["--auto-compaction-retention=7d"]);
    assert!(code == 1 && message.contains("=7d"), "{code}: {message}");
}

#[test]
fn no_number_or_duration_that_etcd_accepts_prevents_the_start() {
    let is_checked_by_etcd = |flag: &&Flag| matches!(flag.name, "heartbeat-interval" | "election-timeout");
    for flag in FLAGS.iter().filter(|flag| !is_checked_by_etcd(flag)) {
        let extremes: &[_] = match flag.kind {
            Kind::Number => &["0", "1", "18446744073709551615", "0x10", "1_000"],
            Kind::Signed => &["-9223372036854775808", "0", "1", "9223372036854775807"],
            Kind::Duration => &["-1h", "0", "1ns", "2562047h"],
            Kind::Text | Kind::Bool | Kind::Obsolete | Kind::Urls | Kind::Choice(_) | Kind::FeatureGates => {
                &[]
            }
        };
        for value in extremes {
            launch(&[&format!("--{}={value}", flag.name)]);
        }
    }
    for (heartbeat, election) in [("1", "5"), ("1", "50000"), ("10000", "50000")] {
        launch(&["--heartbeat-interval", heartbeat, "--election-timeout", election]);
    }
    for mode in ["periodic", "revision"] {
        for retention in ["", "0", "1", "1ns", "-1h", "1.5h", "2562047h", "9223372036854775807"] {
            launch(&["--auto-compaction-mode", mode, "--auto-compaction-retention", retention]);
        }
    }
    let (_dir, key) = file("a secret");
    for options in ["ttl=0s", "ttl=1ms", "ttl=87600h", "unknown=1"] {
        launch(&[&format!("--auth-token=jwt,sign-method=HS256,priv-key={key},{options}")]);
    }
}

#[test]
fn oversized_limits_are_clamped_with_a_warning() {
    let Launch { config, notes, .. } = launch(&["--max-txn-ops=100000", "--max-request-bytes=104857600"]);
    let limits = config.limits;
    assert_eq!((limits.max_txn_ops, limits.max_request_bytes), (65_536, 62 << 20));
    assert_eq!((limits.max_key_bytes, limits.max_value_bytes), (64 << 10, 32 << 20));
    assert_eq!(notes[0], "--max-txn-ops=100000 is outside the supported range; using 65536");
    assert!(notes[1].starts_with("--max-request-bytes=104857600 is outside"), "{notes:?}");
    assert_eq!(launch(&["--max-txn-ops=0x100"]).config.limits.max_txn_ops, 256);
}

#[test]
fn request_timeout_follows_election_timeout_unless_set() {
    let seconds = |env: &Env, flags: &[&str]| env.launch(flags).config.limits.request_timeout.as_secs();
    assert_eq!(seconds(&Env::default(), &[]), 7);
    assert_eq!(seconds(&Env::default(), &["--election-timeout=5000"]), 15);
    let (_dir, path) = file("request_timeout = '2s'");
    let env = Env { own: ServeArgs { config: Some(path.into()), ..ServeArgs::default() }, ..Env::default() };
    assert_eq!(seconds(&env, &["--election-timeout=5000"]), 2);
}

#[test]
fn keep_alive_has_etcd_defaults_and_can_be_disabled() {
    let seconds = |flags: &[&str]| {
        etcd(&launch(flags).config).client.keep_alive.map(|it| (it.interval.as_secs(), it.timeout.as_secs()))
    };
    assert_eq!(seconds(&[]), Some((7_200, 20)));
    assert_eq!(seconds(&["--grpc-keepalive-interval=1m", "--grpc-keepalive-timeout=5s"]), Some((60, 5)));
    assert_eq!(seconds(&["--grpc-keepalive-interval=0"]), None);
}

#[test]
fn discovery_is_ignored_once_the_node_has_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("IDENTITY"), r#"{"format":1,"node_id":7,"cluster_id":"1"}"#).unwrap();
    fs::write(dir.path().join("membership.json"), "").unwrap();
    for (flag, warns) in [("--discovery=http://example.org", true), ("--discovery-srv=example.org", false)] {
        let launched = launch(&["--data-dir", dir.path().to_str().unwrap(), flag, "-v"]);
        assert_eq!(launched.notes.iter().any(|note| note.starts_with("--discovery")), warns);
        assert_eq!(etcd(&launched.config).initial_cluster, None, "it must not bootstrap alone");
    }
}

#[test]
fn cipher_suites_and_maximum_version_are_applied() {
    let suites = "--cipher-suites=TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_CBC_SHA";
    let Launch { config, notes, .. } = launch(&[suites, "--tls-max-version=TLS1.2"]);
    let tls = config.security.tls;
    assert_eq!(tls.cipher_suites.unwrap(), ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
    assert_eq!(tls.max_version, Some(kvorum_config::TlsVersion::Tls12));
    assert!(notes[0].ends_with("never offered: TLS_RSA_WITH_AES_128_CBC_SHA"), "{notes:?}");
    let mut env = Env::default();
    env.own.options.cluster_secret = Some("0123456789abcdef0123456789abcdef".to_owned().into());
    assert!(
        rejection(&env, &["--tls-max-version=TLS1.2"]).1.starts_with("--tls-max-version=TLS1.2 cannot be")
    );
}

#[test]
fn client_cert_auth_without_ca_file_uses_system_cas() {
    let url = "https://127.0.0.1:1";
    let urls = ["--listen-client-urls", url, "--advertise-client-urls", url];
    let flags = [&urls[..], &["--cert-file=c", "--key-file=k", "--client-cert-auth"]].concat();
    let Some(bundle) = tls::system_cas() else {
        return assert!(rejection(&Env::default(), &flags).1.contains("without a CA"));
    };
    let Launch { config, notes, .. } = launch(&flags);
    assert_eq!(config.security.tls.clients.trusted_ca_file, Some(bundle));
    assert!(notes[0].ends_with("set --trusted-ca-file"), "{notes:?}");
}

#[test]
fn peer_urls_keep_their_schemes_and_may_take_any_form() {
    let urls = "http://127.0.0.1:1,HTTPS://10.0.0.1:2";
    let flags = ["--listen-peer-urls", urls, "--initial-advertise-peer-urls", urls, "--peer-cert-file=c"];
    let more = ["--peer-key-file=k", "--peer-trusted-ca-file=a", "--feature-gates=SetMemberLocalAddr=true"];
    let config = launch(&[&flags[..], &more].concat()).config;
    let node = etcd(&config);
    assert_eq!(node.attributes.peer_urls, ["http://127.0.0.1:1", "https://10.0.0.1:2"]);
    assert_eq!(node.peers.iter().map(|it| it.uses_tls).collect::<Vec<_>>(), [false, true]);
    assert_eq!(node.peer.local_addr, "10.0.0.1".parse().ok());
    assert!(!config.security.authenticates_peers(), "one listener needs no certificate");
    for (url, addr) in [("http://0.0.0.0:7", "127.0.0.1:7"), ("http://localhost:0", "127.0.0.1:2380")] {
        assert_eq!(launch(&["--initial-advertise-peer-urls", url]).config.network.advertise_addr, addr);
    }
}

#[test]
fn log_rotation_applies_to_files() {
    let config = r#"--log-rotation-config-json={"MaxSize":2,"maxage":1,"maxbackups":0,"compress":true}"#;
    let outputs = launch(&["--enable-log-rotation", config, "--log-outputs=stderr,/log"]).outputs;
    let max_age = Some(Duration::from_secs(86_400));
    let rotation = Rotation { max_bytes: 2 << 20, max_backups: None, max_age, compress: true };
    assert_eq!(outputs, [Output::Stderr, Output::Rotated("/log".into(), rotation)]);
}

#[test]
fn default_peer_url_and_initial_cluster_follow_the_other_flags() {
    let config = launch(&["--name=a", "--initial-cluster=default=http://localhost:2380"]).config;
    assert_eq!(etcd(&config).attributes.peer_urls, ["http://localhost:2380"]);
    let wildcard = "--listen-peer-urls=http://0.0.0.0:7";
    let listed = launch(&[wildcard, "--initial-cluster=default=http://localhost:2380"]);
    assert_eq!(listed.config.network.advertise_addr, "localhost:2380");

    let addr = launch(&[wildcard]).config.network.advertise_addr;
    // The kernel lists a default route with the destination 0.
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    if !routes.lines().any(|route| route.split_whitespace().nth(1) == Some("00000000")) {
        return kvorum_test_support::skip("it needs a default route");
    }
    let addr: std::net::SocketAddr = addr.parse().unwrap();
    assert!(addr.port() == 7 && !addr.ip().is_unspecified(), "{addr}");
    std::net::UdpSocket::bind((addr.ip(), 0)).expect("it is an address of this machine");
}

#[test]
fn limits_sockets_and_kvorum_options_are_applied() {
    let own = Options {
        id: Some(9),
        http_addr: Some("127.0.0.1:1234".to_owned()),
        join: Some(vec!["kv1:21001".to_owned()]),
        max_page_keys: Some(77),
        ..Options::default()
    };
    let env = Env { own: ServeArgs { options: own, ..ServeArgs::default() }, ..Env::default() };
    let Launch { config, notes, outputs, .. } = env.launch(&[
        "--quota-backend-bytes=8589934592",
        "--max-request-bytes=10485760",
        "--auto-compaction-mode=revision",
        "--auto-compaction-retention=1000",
        "--bcrypt-cost=99",
        "--unsafe-no-fsync",
        "--experimental-watch-progress-notify-interval=1m30s",
        "--debug",
        "--cert-file=unused",
        "--log-level=debug",
        "--log-format=console",
        "--log-outputs=stdout,/log",
        "--listen-client-urls=unix:///run/etcd.sock",
        "--advertise-client-urls=unix:///run/etcd.sock",
        "--listen-peer-urls=unix://localhost:1",
        "--initial-advertise-peer-urls=unix://localhost:1",
    ]);
    assert_eq!((config.storage.quota_bytes, config.limits.max_value_bytes), (8 << 30, 10 << 20));
    assert!(config.limits.max_request_bytes > 10 << 20);
    assert_eq!(
        config.storage.history_retention.map(|HistoryRetention { revisions, .. }| revisions),
        Some(1_000)
    );
    assert_eq!((config.security.bcrypt_cost, config.logging.log_format), (10, LogFormat::Text));
    assert!(
        config.logging.log_filter.starts_with("info,kvorum=debug,openraft=error"),
        "{}",
        config.logging.log_filter
    );
    assert_eq!(outputs, [Output::Stdout, Output::File("/log".into())]);
    assert_ne!(config.id, 9, "the id is derived from the peer URLs");
    assert_eq!(
        (config.network.join.len(), config.network.join_as, config.limits.max_page_keys),
        (0, JoinAs::Voter, 77)
    );
    let node = etcd(&config);
    assert_eq!(node.clients[0].addr, ListenAddr::Socket("/run/etcd.sock".into()));
    assert_eq!((config.network.grpc_addr.as_ref(), node.peers[0].addr.as_str()), (None, "127.0.0.1:0"));
    assert!(node.serves_http && node.progress_interval == Some(Duration::from_secs(90)));
    let count = |name: &str| notes.iter().filter(|note| note.contains(name)).count();
    let expected = [
        "--bcrypt-cost=99",
        "--unsafe-no-fsync=true",
        "--experimental-watch-progress",
        "--debug=true",
        "in plain text",
    ];
    assert_eq!((notes.len(), expected.map(count)), (5, [1; 5]), "{notes:?}");
}
