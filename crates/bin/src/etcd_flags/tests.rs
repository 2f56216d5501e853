//! Options are read, refused and ordered as etcd does it, with its exit codes, and end in what a node needs.

use std::fs;
use std::time::Duration;

use kvorum::config::{Config, JoinAs, KeptHistory, ListenAddr, LogFormat, Options, TlsIdentity};

use super::*;
use crate::logging::Output;

const MANUAL: &str = include_str!("../../../../docs/reference/etcd-compatibility.md");

/// Variables, and those of Kvorum.
#[derive(Default)]
struct Around {
    variables: Vec<(&'static str, String)>,
    own: ServeArgs,
}

impl Around {
    fn with(variables: &[(&'static str, &str)]) -> Self {
        let variables = variables.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        Self { variables, ..Self::default() }
    }

    fn read(&self, flags: &[&str]) -> Result<Told, Refusal> {
        let variables = self.variables.iter().map(|(name, value)| (OsString::from(name), value.into()));
        super::read(flags.iter().map(OsString::from), variables, &self.own)
    }

    fn launch(&self, flags: &[&str]) -> Launch {
        match self.read(flags) {
            Ok(Told::Run(launch)) => *launch,
            other => panic!("{other:?}"),
        }
    }
}

fn launch(flags: &[&str]) -> Launch {
    Around::default().launch(flags)
}

/// Exit code and text of a refusal.
fn refusal(around: &Around, flags: &[&str]) -> (u8, String) {
    let refusal = around.read(flags).expect_err("it must be refused");
    (refusal.code, refusal.message)
}

fn file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.yml");
    fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

fn etcd(config: &Config) -> &kvorum::config::EtcdNode {
    config.etcd.as_ref().unwrap()
}

#[test]
fn slow_requests_have_etcds_bounds_under_either_name_but_not_both() {
    let bounds = |flags: &[&str]| {
        let logging = launch(flags).config.logging;
        (logging.slow_request.as_micros(), logging.slow_call.unwrap().as_micros())
    };
    assert_eq!(bounds(&["--warning-apply-duration=0"]), (100_000, 300_000));
    let (former, present) =
        ("--experimental-warning-unary-request-duration=1s", "--warning-unary-request-duration=1us");
    assert_eq!(bounds(&["--experimental-warning-apply-duration=2ms", present]), (2_000, 1));
    assert_eq!(bounds(&["--warning-apply-duration=5us", former]), (5, 1_000_000));
    let (code, message) = refusal(&Around::default(), &[former, present]);
    assert!(code == 1 && message.ends_with("Use only --warning-unary-request-duration"), "{message}");
}

#[test]
fn without_options_it_is_a_member_alone_on_the_ports_of_etcd() {
    let Launch { config, outputs, notes, forces_new_cluster } = launch(&[]);
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(config.network.peer_addr.as_deref(), Some("127.0.0.1:2380"));
    assert_eq!(config.network.advertise_addr, "localhost:2380");
    assert_eq!(config.logging.log_format, LogFormat::Etcd);
    assert_eq!((outputs, notes.len(), forces_new_cluster), (vec![Output::Errors], 0, false));
    let node = etcd(&config);
    let clients: Vec<_> = node.clients.iter().map(|client| (&client.place, client.speaks_tls)).collect();
    assert_eq!(clients, [(&ListenAddr::Port("127.0.0.1:2379".to_owned()), false)]);
    assert_eq!((node.card.name.as_str(), node.serves_http), ("default", false));
    let plan = node.plan.as_ref().unwrap();
    assert_eq!(plan.members.keys().collect::<Vec<_>>(), [&config.id]);
}

/// The flags that kubeadm gives to the etcd of a second control plane.
#[test]
fn the_flags_of_kubeadm_start_a_node_unchanged() {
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
    assert_eq!(launched.notes, Vec::<String>::new(), "nothing is to be said of any of them");
    let config = launched.config;
    let node = etcd(&config);
    assert_eq!(config.network.advertise_addr, "10.0.0.2:2380");
    assert_eq!(config.id, kvorum::command::member_id(&["https://10.0.0.2:2380".to_owned()]));
    assert_eq!(config.raft.snapshot_log_entries, 10_000);
    let places = |entrances: &[kvorum::config::Entrance]| -> Vec<_> {
        entrances.iter().map(|it| (it.place.clone(), it.speaks_tls)).collect()
    };
    let port = |addr: &str| ListenAddr::Port(addr.to_owned());
    assert_eq!(places(&node.clients), [(port("10.0.0.2:2379"), true), (port("127.0.0.1:2379"), true)]);
    assert_eq!(places(&node.probes), [(port("127.0.0.1:2381"), false)]);
    assert_eq!(node.progress_interval, Some(Duration::from_secs(5)));
    assert_eq!((node.card.name.as_str(), &node.plan), ("cp2", &None), "it waits to be taken in");
    assert_eq!(node.card.peer_urls, ["https://10.0.0.2:2380"]);
    for (side, names_users) in [(&config.security.tls.clients, true), (&config.security.tls.peers, false)] {
        assert!(matches!(side.identity, TlsIdentity::Files { .. }));
        assert!(side.trusted_ca_file.is_some() && side.names_users == names_users);
    }
}

#[test]
fn members_of_one_list_plan_the_same_cluster_in_whatever_order_it_stands() {
    let started = |name: &str, url: &str, list: &str, token: &str| {
        let flags = ["--name", name, "--initial-advertise-peer-urls", url, "--initial-cluster", list];
        launch(&[&flags[..], &["--initial-cluster-token", token]].concat()).config
    };
    let (a, b, c) = ("a=http://10.0.0.1:2380", "b=http://10.0.0.2:2380", "c=http://node-c:2380");
    let first = started("a", "http://10.0.0.1:2380", &[a, b, c].join(","), "t");
    let second = started("b", "http://10.0.0.2:2380", &[c, b, a].join(","), "t");
    let plan = |config: &Config| etcd(config).plan.clone().unwrap();
    assert_eq!(plan(&first), plan(&second));
    assert_ne!(first.id, second.id);
    let addrs: BTreeMap<_, _> = plan(&first).members.into_values().map(|it| (it.name, it.addr)).collect();
    assert_eq!(addrs["c"], "node-c:2380");
    let other = started("a", "http://10.0.0.1:2380", &[a, b, c].join(","), "u");
    assert_eq!(other.id, first.id);
    assert_ne!(plan(&other).key, plan(&first).key, "another token is another cluster");
}

#[test]
fn flags_are_read_as_gos_programs_read_them() {
    for flags in [&["-name", "a"][..], &["--name=a"], &["-name=b", "--name", "a"], &["--name", "a", "--"]] {
        assert_eq!(etcd(&launch(flags).config).card.name, "a", "{flags:?}");
    }
    let nothing = Around::default();
    for (flags, code, text) in [
        (&["--foo"][..], 2, "flag provided but not defined: -foo\nUsage:"),
        (&["--max-wals=abc"], 2, "invalid value \"abc\" for flag -max-wals: parse error\n"),
        (&["--pre-vote=maybe"], 2, "invalid boolean value \"maybe\" for -pre-vote: parse error\n"),
        (&["--name"], 2, "flag needs an argument: -name\n"),
        (&["---name"], 2, "bad flag syntax: ---name\n"),
        (&["--feature-gates=X=true"], 2, "invalid value \"X=true\" for flag -feature-gates: unrecognized"),
        (&["--proxy=on"], 2, "flag provided but not supported: -proxy: a node is no proxy"),
        (&["--listen-peer-urls=http://a"], 2, "invalid value \"http://a\" for flag -listen-peer-urls: URL"),
        (&["grpc-proxy", "start"], 1, "\"grpc-proxy\" is not a valid flag; Kvorum has no gRPC proxy. Run"),
        (&["foo"], 1, "\"foo\" is not a valid flag"),
        (&["--client-cert-auth", "true"], 1, "\"true\" is not a valid flag"),
    ] {
        let refused = refusal(&nothing, flags);
        assert!(refused.0 == code && refused.1.starts_with(text), "{flags:?}: {refused:?}");
    }
    for (flag, text) in [("--version", "etcd Version: 3.7.0\n"), ("-h", "Usage:\n")] {
        assert!(matches!(nothing.read(&[flag]), Ok(Told::Print(printed)) if printed.starts_with(text)));
    }
}

#[test]
fn a_variable_stands_for_a_flag_and_never_beside_it() {
    let name = |around: &Around| etcd(&around.launch(&[]).config).card.name.clone();
    assert_eq!(name(&Around::with(&[("ETCD_NAME", "v")])), "v");
    let others = [("ETCD_NAME", ""), ("ETCD_X", "secret"), ("ETCD_VERSION", "v3.5"), ("X", "")];
    let unknown = Around::with(&others);
    assert_eq!(name(&unknown), "default");
    let notes = unknown.launch(&[]).notes;
    let expected = ["ETCD_NAME", "ETCD_X"].map(|name| format!("unrecognized environment variable: {name}"));
    assert_eq!(notes, expected);
    for value in ["v", "f", ""] {
        let (code, text) = refusal(&Around::with(&[("ETCD_NAME", value)]), &["--name=f"]);
        assert!(code == 1 && text.starts_with("conflicting environment variable is shadowed"), "{text}");
    }
    let wrong = refusal(&Around::with(&[("ETCD_HEARTBEAT_INTERVAL", "abc")]), &[]);
    assert_eq!(wrong, (1, "invalid value \"abc\" for ETCD_HEARTBEAT_INTERVAL: parse error".to_owned()));
}

#[test]
fn options_of_version_2_mean_the_same_as_flags_and_in_a_file() {
    let (_dir, path) = file("enable-v2: true\nproxy: 'off'\ndiscovery-proxy: http://a:1\n");
    for flags in
        [&["--enable-v2", "--proxy=off", "--discovery-proxy=http://a:1"][..], &["--config-file", &path]]
    {
        let notes = launch(flags).notes;
        let told = "--enable-v2=true has no effect: there is no API of version 2";
        assert!(notes.iter().any(|note| note.starts_with(told)), "{notes:?}");
    }
    // It would become a member, where a proxy was meant.
    let (_dir, path) = file("proxy: 'on'\n");
    assert!(refusal(&Around::default(), &["--config-file", &path]).1.contains("a node is no proxy"));
}

#[test]
fn a_file_takes_the_place_of_flags_and_variables() {
    let (_dir, path) = file(
        "# a comment\nname: 'from file'\nelection-timeout: 2000\nlog-outputs: [stderr, stdout]\nunknown: 1\n\
         discovery:\nenable-v2: true\nwatch-progress-notify-interval: 5000000000\n\
         listen-client-urls: https://127.0.0.1:1 # and no other\ncipher-suites: [\n  TLS_A,\n  TLS_B\n]\n\
         client-transport-security:\n  cert-file: c\n  key-file: \"k\"\n  client-cert-auth: false\n\
         peer-transport-security:\n  cert-file:\n",
    );
    let by_flag = Around::with(&[("ETCD_NAME", "variable")]).launch(&["--name=flag", "--config-file", &path]);
    let by_variable = Around { variables: vec![("ETCD_CONFIG_FILE", path.clone())], ..Around::default() };
    for launched in [by_flag, by_variable.launch(&[])] {
        let config = launched.config;
        assert_eq!(etcd(&config).card.name, "from file");
        let election = (config.raft.election_timeout_min, config.raft.election_timeout_max);
        assert_eq!(election, (Duration::from_secs(2), Duration::from_secs(4)));
        assert_eq!(launched.outputs, [Output::Errors, Output::Standard]);
        assert_eq!(etcd(&config).progress_interval, Some(Duration::from_secs(5)));
        let files = TlsIdentity::Files { cert_file: "c".into(), key_file: "k".into() };
        assert_eq!(config.security.tls.clients.identity, files);
    }
    let nothing = Around::default();
    assert_eq!(refusal(&nothing, &["--config-file=/no/such/file"]).0, 1);
}

#[test]
fn what_can_not_be_is_refused_in_the_words_of_etcd() {
    let nothing = Around::default();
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
        (&["restore"], "\"restore\" is not a valid flag; the program has this command where it is called"),
        (&["--tls-min-version=TLS1.1"], "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)"),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (&["--cipher-suites=BOGUS"], "unexpected TLS cipher suite \"BOGUS\""),
        (&["--discovery-srv=example.org"], "--discovery-srv=example.org can't be followed: "),
        (&["--auth-token=jwt"], "auth_token is "),
    ] {
        let (code, message) = refusal(&nothing, flags);
        assert!(code == 1 && message.starts_with(text), "{flags:?}: {message}");
    }
}

#[test]
fn the_folder_of_an_etcd_is_refused_with_the_way_to_read_it() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().to_str().unwrap();
    fs::create_dir_all(dir.path().join("member/snap")).unwrap();
    let (code, message) = refusal(&Around::default(), &["--data-dir", folder]);
    assert!(code == 1 && message.contains("etcdctl snapshot save") && message.contains("kvorum migrate"));
    // A folder of this node says who it is, and the list of the first start counts no more.
    fs::write(dir.path().join("IDENTITY"), r#"{"format":1,"node_id":7}"#).unwrap();
    let config = launch(&["--data-dir", folder, "--initial-cluster=x=http://x:1"]).config;
    assert_eq!((config.id, &etcd(&config).plan), (7, &None));
    fs::write(dir.path().join("member/snap/db"), "").unwrap();
    let (_, message) = refusal(&Around::default(), &["--data-dir", folder]);
    assert!(message.contains("both etcd's `member` and a node's own `IDENTITY`"), "{message}");
}

#[test]
fn of_all_members_of_a_list_one_begins_with_restored_data() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().to_str().unwrap();
    let identity = dir.path().join("IDENTITY");
    fs::write(&identity, r#"{"format":1,"node_id":1,"force_new_cluster":true}"#).unwrap();
    let list = "--initial-cluster=a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
    let start = |more: &[&str]| {
        let members = [("a", "http://10.0.0.1:2380"), ("b", "http://10.0.0.2:2380")];
        members.map(|(name, url)| {
            let flags = ["--data-dir", folder, "--name", name, "--initial-advertise-peer-urls", url];
            Around::default().read(&[&flags[..], more].concat()).map(drop).map_err(|refusal| refusal.message)
        })
    };
    let [Ok(()), Err(refused)] = start(&[list]) else { panic!("the first by name begins, and no other") };
    let way = "`etcdctl member add` has named it and a runs with what was restored";
    assert!(refused.contains(" was restored") && refused.contains(way), "{refused}");
    assert!(start(&[list, "--initial-cluster-state=existing"]).iter().all(Result::is_err));
    // Whoever is named alone, or was chosen by an operator.
    assert_eq!(start(&[]), [Ok(()), Ok(())]);
    assert_eq!(start(&[list, "--force-new-cluster"]), [Ok(()), Ok(())]);
    // It gets the id by which the others know it, and only then: a survivor keeps its own.
    let id =
        || launch(&["--data-dir", folder, "--initial-advertise-peer-urls=http://10.0.0.1:2380"]).config.id;
    assert_eq!(id(), kvorum::command::member_id(&["http://10.0.0.1:2380".to_owned()]));
    fs::copy(&identity, dir.path().join("IDENTITY.old")).unwrap();
    assert_eq!((start(&[list]), id()), ([Ok(()), Ok(())], 1));
}

#[test]
fn retention_follows_go_duration_syntax() {
    let kept = launch(&["--auto-compaction-retention=1h30m"]).config.storage.kept_history;
    assert_eq!(kept.map(|kept| kept.time.as_secs()), Some(5_400));
    let (code, message) = refusal(&Around::default(), &["--auto-compaction-retention=7d"]);
    assert!(code == 1 && message.contains("=7d"), "{code}: {message}");
}

#[test]
fn limits_sockets_and_options_of_our_own_reach_the_node() {
    let own = Options {
        id: Some(9),
        http_addr: Some("127.0.0.1:1234".to_owned()),
        join: Some(vec!["kv1:21001".to_owned()]),
        max_page_keys: Some(77),
        ..Options::default()
    };
    let around = Around { own: ServeArgs { options: own, ..ServeArgs::default() }, ..Around::default() };
    let Launch { config, notes, outputs, .. } = around.launch(&[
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
    assert_eq!(config.storage.kept_history.map(|KeptHistory { revisions, .. }| revisions), Some(1_000));
    assert_eq!((config.security.bcrypt_cost, config.logging.log_format), (10, LogFormat::Text));
    assert!(
        config.logging.log_filter.starts_with("info,kvorum=debug,openraft=error"),
        "{}",
        config.logging.log_filter
    );
    assert_eq!(outputs, [Output::Standard, Output::File("/log".into())]);
    assert_ne!(config.id, 9, "it comes of the URLs");
    assert_eq!(
        (config.network.join.len(), config.network.join_as, config.limits.max_page_keys),
        (0, JoinAs::Voter, 77)
    );
    let node = etcd(&config);
    assert_eq!(node.clients[0].place, ListenAddr::Socket("/run/etcd.sock".into()));
    assert_eq!(
        (config.network.grpc_addr.as_ref(), node.peers.as_slice()),
        (None, &["127.0.0.1:0".to_owned()][..])
    );
    assert!(node.serves_http && node.progress_interval == Some(Duration::from_secs(90)));
    let of = |name: &str| notes.iter().filter(|note| note.contains(name)).count();
    let told = [
        "--bcrypt-cost=99",
        "--unsafe-no-fsync=true",
        "--experimental-watch-progress",
        "--debug=true",
        "in plain text",
    ];
    assert_eq!((notes.len(), told.map(of)), (5, [1; 5]), "{notes:?}");
}

#[test]
fn the_manual_tells_of_every_flag() {
    let missing: Vec<_> = FLAGS
        .iter()
        .filter(|flag| !flag.name.starts_with("experimental-"))
        .filter(|flag| !MANUAL.contains(&format!("`--{}`", flag.name)))
        .map(|flag| flag.name)
        .collect();
    assert_eq!(missing, Vec::<&str>::new());
}
