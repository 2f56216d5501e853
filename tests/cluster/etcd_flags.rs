//! Nodes that are started as etcds are: by flags, each with the same list of members and in any order.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::support::http::Http;
use super::support::node::{binary, free_addr};
use super::support::{PATIENCE, eventually};

/// The name of a member, and its first URLs for members and for clients.
type Card = [String; 3];

/// A member, and the process that runs it.
struct Member {
    name: &'static str,
    folder: PathBuf,
    peer_url: String,
    /// The address at which clients call it.
    client: String,
    http: Http,
    process: Option<Child>,
}

impl Member {
    fn new(folder: &Path, name: &'static str) -> Self {
        let folder = folder.join(name);
        fs::create_dir(&folder).unwrap();
        let peer_url = format!("http://{}", free_addr());
        Self { name, folder, peer_url, client: free_addr(), http: Http::new(), process: None }
    }

    fn card(&self) -> Card {
        [self.name.to_owned(), self.peer_url.clone(), format!("http://{}", self.client)]
    }

    /// Starts it for the cluster of `members`, which is to be in this state.
    fn start(&mut self, members: &str, state: &str) {
        self.start_with(members, state, &[]);
    }

    fn start_with(&mut self, members: &str, state: &str, flags: &[&str]) {
        let mut command = Command::new(binary());
        // Both ways to say that it stands for one.
        if self.name == "b" {
            command.arg0("/usr/bin/etcd");
        } else {
            command.arg("etcd");
        }
        let [_, peer_url, client_url] = self.card();
        for (flag, value) in [
            ("name", self.name),
            ("initial-cluster", members),
            ("initial-cluster-state", state),
            ("initial-advertise-peer-urls", peer_url.as_str()),
            ("listen-peer-urls", peer_url.as_str()),
            ("advertise-client-urls", client_url.as_str()),
            ("listen-client-urls", client_url.as_str()),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        command.arg("--data-dir").arg(self.data()).args(flags);
        let log = File::options().create(true).append(true).open(self.log()).unwrap();
        command.env_clear().stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.process = Some(command.kill_on_drop(true).spawn().unwrap());
    }

    fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    fn log(&self) -> PathBuf {
        self.folder.join("log.txt")
    }

    /// Kills it once it has a data folder, and removes that.
    async fn lose_all(&mut self) {
        let identity = self.data().join("IDENTITY");
        let begun = async || if identity.exists() { Ok(()) } else { Err("it has no folder".to_owned()) };
        eventually("it has begun", begun).await;
        self.process.take().expect("it runs").kill().await.unwrap();
        fs::remove_dir_all(self.data()).unwrap();
    }

    fn signal(&self, signal: Signal) {
        let pid = self.process.as_ref().and_then(Child::id).expect("it runs");
        kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
    }

    /// Waits until it has ended by itself.
    async fn ended(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("it runs");
        tokio::time::timeout(PATIENCE, process.wait()).await.expect("it ends").unwrap()
    }

    async fn ask(&self, path: &str, body: &Value) -> Result<Value, String> {
        let answer = self.http.send("POST", &self.client, path, &[], body.to_string()).await;
        let answer = answer.map_err(|trouble| trouble.to_string())?;
        if answer.status == 200 { Ok(answer.json()) } else { Err(answer.text()) }
    }

    /// The cluster and all its members, as this one tells them.
    async fn list(&self) -> Result<(String, BTreeSet<Card>), String> {
        let listed = self.ask("/v3/cluster/member/list", &json!({})).await?;
        let members = listed["members"].as_array().into_iter().flatten();
        let cards = members.map(|it| [&it["name"], &it["peerURLs"][0], &it["clientURLs"][0]].map(text));
        Ok((text(&listed["header"]["cluster_id"]), cards.collect()))
    }
}

impl Member {
    /// Waits until the log has a line with this message, and gives all lines.
    async fn lines_up_to(&self, message: &str) -> Vec<Value> {
        eventually(message, async || {
            let log = fs::read_to_string(self.log()).unwrap();
            let whole = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let lines: Vec<Value> = whole.map(|line| serde_json::from_str(line).expect(line)).collect();
            if lines.iter().any(|line| line["msg"] == message) { Ok(lines) } else { Err(log) }
        })
        .await
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.log()).unwrap_or_default();
            eprintln!("the log of {}:\n{log}", self.name);
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Waits until each of `members` tells all of them and no other, and gives the id of their one cluster.
async fn agreed(members: &[Member]) -> String {
    let expected: BTreeSet<_> = members.iter().map(Member::card).collect();
    let clusters = eventually("all members tell of each other", async || {
        let mut clusters = BTreeSet::new();
        for member in members {
            let (cluster, told) = member.list().await?;
            if told != expected {
                return Err(format!("{} tells of {told:?}", member.name));
            }
            clusters.insert(cluster);
        }
        Ok(clusters)
    })
    .await;
    assert_eq!(clusters.len(), 1, "{clusters:?}");
    clusters.into_iter().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_one_list_form_one_cluster_whoever_comes_late_or_forgets_all() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(folder.path(), name)));
    let list: Vec<_> = members.iter().map(|it| format!("{}={}", it.name, it.peer_url)).collect();
    let list = list.join(",");
    members[2].start(&list, "new");
    members[0].start(&list, "new");
    members[0].lose_all().await;
    members[1].start(&list, "new");
    members[0].start(&list, "new");
    let cluster = agreed(&members).await;
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("it is written", async || members[0].ask("/v3/kv/put", &pair).await).await;
    members[2].lines_up_to("ready to serve client requests").await;
    let lines = members[2].lines_up_to("published local member to cluster through raft").await;
    for awaited in ["enabled capabilities for version", "published"] {
        assert_eq!(lines.iter().filter(|line| line.to_string().contains(awaited)).count(), 1, "{awaited}");
    }

    // The same flags bring it back, and not into a cluster of its own.
    members[1].lose_all().await;
    members[1].start(&list, "new");
    eventually("the member that had lost its folder has the data again", async || {
        let read = members[1].ask("/v3/kv/range", &json!({ "key": "YQ==" })).await?;
        if read["kvs"][0]["value"] == pair["value"] { Ok(()) } else { Err(read.to_string()) }
    })
    .await;
    assert_eq!(agreed(&members).await, cluster);

    // As one adds a member to an etcd: first there, and then it is started.
    let mut late = Member::new(folder.path(), "d");
    let urls = json!({ "peerURLs": [late.peer_url] });
    let added = members[0].ask("/v3/cluster/member/add", &urls).await.unwrap();
    assert_eq!(added["member"]["peerURLs"], urls["peerURLs"]);
    assert_eq!(text(&added["member"]["name"]), "", "it has not started");
    late.start(&format!("{list},d={}", late.peer_url), "existing");
    members.push(late);
    assert_eq!(agreed(&members).await, cluster);

    let id = json!({ "ID": added["member"]["ID"] });
    members[0].ask("/v3/cluster/member/remove", &id).await.unwrap();
    let mut removed = members.pop().unwrap();
    assert_eq!(removed.ended().await.code(), Some(0));
    members[2].signal(Signal::TERM);
    assert_eq!(members[2].ended().await.signal(), Some(Signal::TERM.as_raw()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_member_takes_others_in_once_its_new_url_is_known() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b"].map(|name| Member::new(folder.path(), name)));
    let first_url = members[0].peer_url.clone();
    members[0].start(&format!("a={first_url}"), "new");
    agreed(&members[..1]).await;
    members[0].process.take().unwrap().kill().await.unwrap();
    members[0].peer_url = format!("http://{}", free_addr());
    let list = format!("a={},b={}", members[0].peer_url, members[1].peer_url);
    members[0].start(&list, "new");

    let list_call = json!({ "linearizable": true });
    let listed =
        eventually("it serves", async || members[0].ask("/v3/cluster/member/list", &list_call).await).await;
    let urls = json!({ "peerURLs": [members[1].peer_url] });
    let refusal = members[0].ask("/v3/cluster/member/add", &urls).await.unwrap_err();
    assert!(refusal.contains("etcdctl member update"), "{refusal}");
    let update = json!({ "ID": listed["members"][0]["ID"], "peerURLs": [members[0].peer_url] });
    let updated = members[0].ask("/v3/cluster/member/update", &update).await.unwrap();
    assert_eq!(updated["members"][0]["peerURLs"], update["peerURLs"]);

    let refusal = members[0].ask("/v3/cluster/member/add", &json!({ "peerURLs": [first_url] })).await;
    assert!(refusal.unwrap_err().contains("another port"), "it would have the same id");
    members[0].ask("/v3/cluster/member/add", &urls).await.unwrap();
    members[1].start(&list, "existing");
    agreed(&members).await;
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("the new member reaches it", async || members[1].ask("/v3/kv/put", &pair).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_passes_clients_on_to_the_member_that_runs() {
    let folder = tempfile::tempdir().unwrap();
    let [mut member, mut gateway] = ["a", "gateway"].map(|name| Member::new(folder.path(), name));
    member.start(&format!("a={}", member.peer_url), "new");
    let command = |endpoints: &str| {
        let mut command = Command::new(binary());
        command.args(["gateway", "--endpoints", endpoints, "start", "--listen-addr", &gateway.client]);
        command.arg0("etcd").env_clear().kill_on_drop(true);
        command
    };
    let refusal = async |endpoints: &str| {
        let ended = tokio::time::timeout(PATIENCE, command(endpoints).output()).await.unwrap().unwrap();
        assert_eq!(ended.status.code(), Some(1));
        String::from_utf8(ended.stderr).unwrap()
    };
    assert!(refusal(&gateway.client).await.contains("the gateway's own address"));
    let mut running = command(&format!("{},http://{}", free_addr(), member.client));
    let running = running.stderr(File::create(gateway.log()).unwrap()).spawn().unwrap();
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("it is written", async || gateway.ask("/v3/kv/put", &pair).await).await;
    assert!(fs::read_to_string(gateway.log()).unwrap().contains("ready to proxy client requests"));
    assert!(refusal(&member.client).await.contains("choose another --listen-addr"));
    gateway.process = Some(running);
    gateway.signal(Signal::TERM);
    assert_eq!(gateway.ended().await.signal(), Some(Signal::TERM.as_raw()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_tells_of_slow_requests_and_at_debug_of_all_with_keys_and_without_values() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new(folder.path(), "a");
    let flags = ["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns", "--log-level=debug"];
    member.start_with(&format!("a={}", member.peer_url), "new", &flags);
    member.lines_up_to("ready to serve client requests").await;
    // The key `a` with the value `secret`, and the range from `a` to `b`.
    member.ask("/v3/kv/put", &json!({ "key": "YQ==", "value": "c2VjcmV0" })).await.unwrap();
    member.ask("/v3/kv/range", &json!({ "key": "YQ==", "range_end": "Yg==" })).await.unwrap();
    member.signal(Signal::TERM);
    let lines = member.lines_up_to("stopped").await;
    let (put, range) =
        (r#"[{"permission":"write","key":"a"}]"#, r#"[{"permission":"read","key":"a","range_end":"b"}]"#);
    let told = |level: &str, message: &str, name: &str| -> Vec<_> {
        let lines = lines.iter().filter(|line| line["level"] == level && line["msg"] == message);
        lines.filter(|line| line["took"].is_string()).map(|line| json!([line[name], line["keys"]])).collect()
    };
    for message in ["apply request took too long", "request stats"] {
        assert_eq!(
            told("warn", message, "request"),
            [json!(["put", put]), json!(["read-only range", range])]
        );
    }
    let calls = [json!(["/etcdserverpb.KV/Put", put]), json!(["/etcdserverpb.KV/Range", range])];
    assert_eq!(told("debug", "request stats", "method"), calls);
    assert!(lines.iter().any(|line| line["msg"] == "start: the state is open"));
    let log = fs::read_to_string(member.log()).unwrap();
    assert!(!log.contains("c2VjcmV0") && !log.contains("\"secret"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_figures_are_those_that_etcd_tells_after_the_same_work() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new(folder.path(), "a");
    member.start_with(&format!("a={}", member.peer_url), "new", &["--metrics=extensive"]);
    member.lines_up_to("ready to serve client requests").await;
    let [a, b, c, z] = ["YQ==", "Yg==", "Yw==", "eg=="];
    let put = |key| json!({ "request_put": { "key": key } });
    let exists = json!([{ "key": a, "target": "VERSION", "result": "GREATER", "version": 0 }]);
    for (path, body) in [
        ("kv/put", json!({ "key": a })),
        ("kv/put", json!({ "key": a })),
        ("kv/txn", json!({ "compare": exists, "success": [put(b), put(c)] })),
        ("kv/txn", json!({ "compare": exists, "success": [{ "request_range": { "key": a } }] })),
        ("kv/range", json!({ "key": a, "range_end": z })),
        ("kv/deleterange", json!({ "key": b, "range_end": z })),
        ("kv/deleterange", json!({ "key": z })),
        ("kv/compaction", json!({ "revision": 5, "physical": true })),
        ("lease/grant", json!({ "ID": 7, "TTL": 600 })),
        ("lease/keepalive", json!({ "ID": 7 })),
    ] {
        member.ask(&format!("/v3/{path}"), &body).await.unwrap();
    }
    let text = member.http.get(&member.client, "/metrics").await.ok().text();
    let renewals =
        r#"{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}"#;
    for line in [
        "etcd_mvcc_put_total 4",
        "etcd_mvcc_delete_total 2",
        // etcd counts one more, which its compaction makes.
        "etcd_mvcc_range_total 4",
        "etcd_mvcc_txn_total 2",
        "etcd_debugging_mvcc_keys_total 1",
        "etcd_debugging_mvcc_db_compaction_keys_total 5",
        "etcd_debugging_lease_granted_total 1",
        "etcd_cluster_version{cluster_version=\"3.7\"} 1",
        "# TYPE etcd_server_proposals_applied_total gauge",
        "# TYPE etcd_disk_wal_write_bytes_total gauge",
        "# TYPE grpc_server_handling_seconds histogram",
        &format!("grpc_server_msg_received_total{renewals} 1"),
        &format!("grpc_server_msg_sent_total{renewals} 1"),
    ] {
        assert!(text.lines().any(|written| written == line), "{line}\n{text}");
    }
    // Every name that the manual promises is served. A node alone has no peers.
    let (_, promised) =
        include_str!("../../docs/reference/metrics.md").split_once("## etcd-compatible metrics").unwrap();
    let is_name =
        |word: &&str| ["etcd_", "grpc_", "os_", "process_"].iter().any(|begin| word.starts_with(begin));
    for name in promised.split('`').filter(is_name).filter(|name| !name.contains("_peer_")) {
        assert!(text.contains(&format!("# TYPE {name} ")), "{name}");
    }
    assert!(!text.contains("\netcd_network_client_grpc_sent_bytes_total 0\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_password_is_checked_at_the_port_for_metrics() {
    let folder = tempfile::tempdir().unwrap();
    let (mut member, probes) = (Member::new(folder.path(), "a"), free_addr());
    let flag = format!("--listen-metrics-urls=http://{probes}");
    member.start_with(&format!("a={}", member.peer_url), "new", &[&flag]);
    member.lines_up_to("ready to serve client requests").await;
    for (call, body) in [
        ("user/add", json!({ "name": "root", "password": "pw" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
    ] {
        member.ask(&format!("/v3/auth/{call}"), &body).await.unwrap();
    }
    for (addr, is_known) in [(&member.client, true), (&probes, false)] {
        let headers = [("authorization", "Basic cm9vdDpwdw==")];
        let figures = member.http.call("GET", addr, "/metrics", &headers, "").await.ok().text();
        assert_eq!(figures.contains("\netcd_debugging_mvcc_keys_total "), is_known, "{addr}");
    }
}

/// Runs a command of `kvorum`, which has to succeed.
async fn kvorum(words: &[&str]) {
    let done = Command::new(binary()).args(words).output().await.unwrap();
    assert!(done.status.success(), "{words:?}: {}", String::from_utf8_lossy(&done.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_member_begins_with_restored_data_and_is_known_when_it_loses_all() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(folder.path(), name)));
    let list: Vec<_> = members.iter().map(|it| format!("{}={}", it.name, it.peer_url)).collect();
    let (alone, list) = (list[0].clone(), list.join(","));
    members[0].start(&alone, "new");
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("it is written", async || members[0].ask("/v3/kv/put", &pair).await).await;
    let copy = folder.path().join("etcd.db");
    let (copy, data) = (copy.to_str().unwrap(), members[0].data());
    kvorum(&["migrate", "--from", &members[0].client, "--save", copy]).await;
    members[0].lose_all().await;
    kvorum(&["restore", "--from", copy, "--data-dir", data.to_str().unwrap()]).await;

    for member in &mut members {
        member.start(&list, "new");
    }
    eventually("the restored one serves", async || members[0].list().await).await;
    for late in &members[1..] {
        let urls = json!({ "peerURLs": [late.peer_url] });
        members[0].ask("/v3/cluster/member/add", &urls).await.unwrap();
    }
    let cluster = agreed(&members).await;
    members[0].lose_all().await;
    members[0].start(&list, "new");
    eventually("it has the restored data again", async || {
        let read = members[0].ask("/v3/kv/range", &json!({ "key": "YQ==" })).await?;
        if read["kvs"][0]["value"] == pair["value"] { Ok(()) } else { Err(read.to_string()) }
    })
    .await;
    assert_eq!(agreed(&members).await, cluster);
}
