//! Tests nodes started with etcd's flags: each with the same `--initial-cluster`, in any order.

mod bitnami_volume;
mod connection_limit;
mod etcd_data;
mod force;
mod header_case;
mod incomplete_restore;
mod lease_metrics;
mod minority_copy;
mod relative_dir;
mod root_password;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use futures_util::{SinkExt as _, StreamExt as _};
use kvorum_certs::{CertAndKey, CertificateAuthority};
use kvorum_core::command::member_id;
use kvorum_etcd_proto::etcdserverpb::PutRequest;
use kvorum_etcd_proto::etcdserverpb::kv_client::KvClient;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tonic::Code;
use tonic::transport::Endpoint;

use super::support::http::Http;
use super::support::node::{binary, free_addr};
use super::support::{WAIT_TIMEOUT, eventually, node_environment};

/// A member's name, peer URLs and client URLs.
type MemberInfo = [String; 3];

/// A member and its process.
struct Member {
    name: &'static str,
    dir: PathBuf,
    /// The advertised peer URLs, sorted and separated by commas.
    peer_url: String,
    /// The peer URLs to listen on, if they differ.
    listen_url: Option<String>,
    /// The client address.
    client_addr: String,
    /// Additional environment variables.
    variables: Vec<(&'static str, String)>,
    /// The file descriptor limit. `None` inherits the test process's.
    open_files: Option<usize>,
    http: Http,
    process: Option<Child>,
}

impl Member {
    fn new(dir: &Path, name: &'static str) -> Self {
        let dir = dir.join(name);
        fs::create_dir(&dir).unwrap();
        let peer_url = format!("http://{}", free_addr());
        Self {
            name,
            dir,
            peer_url,
            listen_url: None,
            client_addr: free_addr(),
            variables: Vec::new(),
            open_files: None,
            http: Http::new(),
            process: None,
        }
    }

    fn info(&self) -> MemberInfo {
        [self.name.to_owned(), self.peer_url.clone(), format!("http://{}", self.client_addr)]
    }

    /// Starts the member with the given `--initial-cluster` and `--initial-cluster-state`.
    fn start(&mut self, members: &str, state: &str) {
        self.start_with(members, state, &[]);
    }

    fn start_with(&mut self, members: &str, state: &str, flags: &[&str]) {
        let mut command = Command::new(binary());
        if let Some(limit) = self.open_files {
            command = Command::new("sh");
            command.args(["-c", "ulimit -n \"$0\" && exec \"$@\"", &limit.to_string(), &binary()]);
        }
        // Cover both ways to select etcd mode: the binary name and the subcommand.
        if self.name == "b" {
            command.arg0("/usr/bin/etcd");
        } else {
            command.arg("etcd");
        }
        let [_, peer_url, client_url] = self.info();
        let listen_url = self.listen_url.as_ref().unwrap_or(&peer_url);
        for (flag, value) in [
            ("name", self.name),
            ("initial-cluster", members),
            ("initial-cluster-state", state),
            ("initial-advertise-peer-urls", peer_url.as_str()),
            ("listen-peer-urls", listen_url.as_str()),
            ("advertise-client-urls", client_url.as_str()),
            ("listen-client-urls", client_url.as_str()),
        ] {
            command.arg(format!("--{flag}={value}"));
        }
        command.arg("--data-dir").arg(self.data()).args(flags);
        let log = File::options().create(true).append(true).open(self.log()).unwrap();
        command.env_clear().envs(node_environment()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        command.envs(self.variables.clone());
        self.process = Some(command.kill_on_drop(true).spawn().unwrap());
    }

    /// Writes a certificate from `ca` for 127.0.0.1 with these `usages`. Returns the flags that start with
    /// `prefix` and name it and its key, and the one that names the CA.
    fn certificate(&self, ca: &CertAndKey, prefix: &str, usages: &[ExtendedKeyUsagePurpose]) -> [String; 3] {
        let issuer = Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&ca.key).unwrap()).unwrap();
        let (mut params, key) =
            (CertificateParams::new(["127.0.0.1".to_owned()]).unwrap(), KeyPair::generate().unwrap());
        params.extended_key_usages = usages.to_vec();
        let files = [
            (format!("{prefix}-cert-file"), params.signed_by(&key, &issuer).unwrap().pem()),
            (format!("{prefix}-key-file"), key.serialize_pem()),
            ("peer-trusted-ca-file".to_owned(), ca.certificate.clone()),
        ];
        files.map(|(flag, text)| {
            fs::write(self.dir.join(&flag), text).unwrap();
            format!("--{flag}={}", self.dir.join(&flag).display())
        })
    }

    fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    fn log(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// Kills the member once its data directory exists, and deletes `member` in it, as scripts do.
    async fn wipe(&mut self) {
        let identity = self.data().join("member/kvorum/IDENTITY");
        let has_started =
            async || if identity.exists() { Ok(()) } else { Err("no data directory yet".to_owned()) };
        eventually("the member has started", has_started).await;
        self.kill().await;
        fs::remove_dir_all(self.data().join("member")).unwrap();
    }

    async fn kill(&mut self) {
        self.process.take().expect("the member is running").kill().await.unwrap();
    }

    fn signal(&self, signal: Signal) {
        let pid = self.process.as_ref().and_then(Child::id).expect("the member is running");
        kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
    }

    /// Waits for the process to exit.
    async fn wait_for_exit(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("the member is running");
        tokio::time::timeout(WAIT_TIMEOUT, process.wait()).await.expect("the process exits").unwrap()
    }

    async fn post(&self, path: &str, body: &Value) -> Result<Value, String> {
        let response = self.http.send("POST", &self.client_addr, path, &[], body.to_string()).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    }

    /// Returns this member's entries of `--initial-cluster`.
    fn entries(&self) -> String {
        self.peer_url.split(',').map(|url| format!("{}={url}", self.name)).collect::<Vec<_>>().join(",")
    }

    /// Updates this member's peer URLs in the cluster and in its flags.
    async fn update_peer_urls(&mut self, mut urls: Vec<String>) {
        urls.sort();
        self.peer_url = urls.join(",");
        let id =
            self.post("/v3/maintenance/status", &json!({})).await.unwrap()["header"]["member_id"].clone();
        let update = json!({ "ID": id, "peerURLs": urls });
        eventually("the update succeeds", async || self.post("/v3/cluster/member/update", &update).await)
            .await;
    }

    /// Returns the cluster ID and the member list, as reported by this member.
    async fn list(&self) -> Result<(String, BTreeSet<MemberInfo>), String> {
        let listed = self.post("/v3/cluster/member/list", &json!({})).await?;
        let members = listed["members"].as_array().into_iter().flatten();
        let join =
            |urls: &Value| urls.as_array().into_iter().flatten().map(text).collect::<Vec<_>>().join(",");
        let infos = members.map(|it| [text(&it["name"]), join(&it["peerURLs"]), join(&it["clientURLs"])]);
        Ok((text(&listed["header"]["cluster_id"]), infos.collect()))
    }
}

impl Member {
    /// Adds or removes `member`, through this one.
    async fn change_members(&self, verb: &str, member: &Self) {
        let urls = std::slice::from_ref(&member.peer_url);
        let body = if verb == "add" { json!({ "peerURLs": urls }) } else { json!({ "ID": member_id(urls) }) };
        self.post(&format!("/v3/cluster/member/{verb}"), &body).await.unwrap();
    }

    /// Waits until the health check at `path` passes.
    async fn wait_until_passes(&self, path: &str) {
        eventually(path, async || {
            let response = self.http.send("GET", &self.client_addr, path, &[], String::new()).await;
            let response = response.map_err(|error| error.to_string())?;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }

    /// Enables authentication, with the password `pw` for `root`.
    async fn enable_auth(&self) {
        self.wait_for_log("ready to serve client requests").await;
        for (endpoint, body) in [
            ("user/add", json!({ "name": "root", "password": "pw" })),
            ("user/grant", json!({ "user": "root", "role": "root" })),
            ("enable", json!({})),
        ] {
            self.post(&format!("/v3/auth/{endpoint}"), &body).await.unwrap();
        }
    }

    /// Waits until the log contains `message`, and returns all lines.
    async fn wait_for_log(&self, message: &str) -> Vec<Value> {
        eventually(message, async || {
            let log = fs::read_to_string(self.log()).unwrap();
            let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let lines: Vec<Value> = complete.map(|line| serde_json::from_str(line).expect(line)).collect();
            if lines.iter().any(|line| line["msg"] == message) { Ok(lines) } else { Err(log) }
        })
        .await
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = fs::read_to_string(self.log()).unwrap_or_default();
            eprintln!("log of {}:\n{log}", self.name);
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Waits until each of `members` lists exactly these members, and returns their common cluster ID.
async fn wait_for_agreement(members: &[Member]) -> String {
    let expected: BTreeSet<_> = members.iter().map(Member::info).collect();
    let clusters = eventually("all members list each other", async || {
        let mut clusters = BTreeSet::new();
        for member in members {
            let (cluster, listed) = member.list().await?;
            if listed != expected {
                return Err(format!("{} lists {listed:?}", member.name));
            }
            clusters.insert(cluster);
        }
        Ok(clusters)
    })
    .await;
    assert_eq!(clusters.len(), 1, "{clusters:?}");
    clusters.into_iter().collect()
}

/// Waits until a write succeeds through each of `members`.
async fn assert_all_serve(members: &[Member]) {
    for member in members {
        eventually(member.name, async || member.post("/v3/kv/put", &json!({ "key": "YQ==" })).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_cluster_bootstraps_once_despite_late_or_wiped_members() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(dir.path(), name)));
    let list: Vec<_> = members.iter().map(|it| format!("{}={}", it.name, it.peer_url)).collect();
    let list = list.join(",");
    members[2].start(&list, "new");
    members[0].start(&list, "new");
    members[0].wipe().await;
    members[1].start(&list, "new");
    members[0].start(&list, "new");
    let cluster = wait_for_agreement(&members).await;
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("the write succeeds", async || members[0].post("/v3/kv/put", &pair).await).await;
    members[2].wait_for_log("ready to serve client requests").await;
    let lines = members[2].wait_for_log("published local member to cluster through raft").await;
    for message in ["enabled capabilities for version", "published", r#""status":"SERVING""#] {
        assert_eq!(lines.iter().filter(|line| line.to_string().contains(message)).count(), 1, "{message}");
    }

    // With the same flags it rejoins, rather than bootstrapping a new cluster.
    members[1].wipe().await;
    members[1].start(&list, "new");
    eventually("the wiped member has the data again", async || {
        let read = members[1].post("/v3/kv/range", &json!({ "key": "YQ==" })).await?;
        if read["kvs"][0]["value"] == pair["value"] { Ok(()) } else { Err(read.to_string()) }
    })
    .await;
    assert_eq!(wait_for_agreement(&members).await, cluster);

    // As in etcd: add the member first, then start it.
    let mut late = Member::new(dir.path(), "d");
    let urls = json!({ "peerURLs": [late.peer_url] });
    let added = members[0].post("/v3/cluster/member/add", &urls).await.unwrap();
    assert_eq!(added["member"]["peerURLs"], urls["peerURLs"]);
    assert_eq!(text(&added["member"]["name"]), "", "an unstarted member has no name");
    late.start(&format!("{list},d={}", late.peer_url), "existing");
    members.push(late);
    assert_eq!(wait_for_agreement(&members).await, cluster);

    let id = json!({ "ID": added["member"]["ID"] });
    members[0].post("/v3/cluster/member/remove", &id).await.unwrap();
    let mut removed = members.pop().unwrap();
    assert_eq!(removed.wait_for_exit().await.code(), Some(0));
    // Bitnami's image restarts a member on trial, and reads its log.
    let (connected, was_removed) = (
        "established TCP streaming connection with remote peer",
        "the member has been permanently removed from the cluster",
    );
    fs::remove_file(removed.log()).unwrap();
    removed.start(&format!("{list},d={}", removed.peer_url), "existing");
    assert!(removed.wait_for_log(was_removed).await.iter().all(|line| line["msg"] != connected));
    assert!(members[2].wait_for_log(connected).await.iter().all(|line| line["msg"] != was_removed));
    members[2].signal(Signal::TERM);
    assert_eq!(members[2].wait_for_exit().await.signal(), Some(Signal::TERM.as_raw()));
}

#[tokio::test(flavor = "multi_thread")]
async fn added_member_votes_once_it_is_healthy() {
    let dir = tempfile::tempdir().unwrap();
    let mut first = Member::new(dir.path(), "a");
    first.start(&first.entries(), "new");
    first.wait_for_log("ready to serve client requests").await;
    let add = async |name| {
        let mut member = Member::new(dir.path(), name);
        first.post("/v3/cluster/member/add", &json!({ "peerURLs": [member.peer_url] })).await.unwrap();
        member.start(&format!("{},{}", first.entries(), member.entries()), "existing");
        member
    };
    let read = async |member: &Member| member.post("/v3/kv/range", &json!({ "key": "YQ==" })).await;
    let is_learner = async |member: &Member| {
        member.post("/v3/maintenance/status", &json!({})).await.unwrap()["isLearner"] == true
    };

    let mut second = add("b").await;
    second.wait_until_passes("/health").await;
    assert!(!is_learner(&second).await);

    let mut third = add("c").await;
    eventually("the member serves reads", async || read(&third).await).await;
    second.kill().await;
    assert_all_serve(std::slice::from_ref(&first)).await;

    // A member that cannot be promoted, because a voter is down, serves all the same.
    let fourth = add("d").await;
    eventually("the learner serves reads", async || read(&fourth).await).await;
    assert!(is_learner(&fourth).await);
    fourth.wait_until_passes("/readyz").await;
    let unstarted = [String::new(), fourth.peer_url.clone(), String::new()];
    for member in [&first, &fourth] {
        assert!(member.list().await.unwrap().1.contains(&unstarted), "{}", member.name);
    }

    // It takes over the vote of the dead member, so the next one can stop at once.
    first.change_members("remove", &second).await;
    third.kill().await;
    assert_all_serve(&[first, fourth]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_replacement_can_rely_on_the_member_list() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    for member in &mut members {
        member.start(&list, "new");
    }
    wait_for_agreement(&members).await;
    for _ in 0..members.len() {
        let [replaced, other, _] = &mut members;
        replaced.wipe().await;
        assert_all_serve(std::slice::from_ref(other)).await;
        other.change_members("remove", replaced).await;
        other.change_members("add", replaced).await;
        replaced.start(&list, "existing");
        eventually("the member is listed as started", async || {
            let (_, listed) = other.list().await?;
            if listed.contains(&replaced.info()) { Ok(()) } else { Err(format!("{listed:?}")) }
        })
        .await;
        members.rotate_left(1);
    }
    assert_all_serve(&members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_member_is_promoted_although_its_old_log_lists_it_as_a_voter() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b", "c"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    for member in &mut members {
        member.start(&list, "new");
    }
    wait_for_agreement(&members).await;
    let status = members[2].post("/v3/maintenance/status", &json!({})).await.unwrap();
    members[2].kill().await;
    assert_all_serve(&members[..2]).await;

    let id = json!({ "ID": status["header"]["member_id"] });
    members[0].post("/v3/cluster/member/remove", &id).await.unwrap();
    members[0].post("/v3/cluster/member/add", &json!({ "peerURLs": [members[2].peer_url] })).await.unwrap();
    members[2].start(&list, "existing");
    wait_for_agreement(&members).await;
    members[1].kill().await;
    assert_all_serve(&members[..1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_process_is_not_taken_for_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    for member in &mut members {
        member.start(&list, "new");
    }
    let [other, replaced] = &mut members;
    replaced.wait_for_log("ready to serve client requests").await;
    other.change_members("remove", replaced).await;
    other.change_members("add", replaced).await;
    assert_eq!(replaced.wait_for_exit().await.code(), Some(0));
    fs::remove_dir_all(replaced.data()).unwrap();
    replaced.start(&list, "existing");
    wait_for_agreement(&members).await;
    assert_all_serve(&members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sole_member_accepts_new_members_after_peer_url_update() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b"].map(|name| Member::new(dir.path(), name)));
    let first_url = members[0].peer_url.clone();
    members[0].start(&format!("a={first_url}"), "new");
    wait_for_agreement(&members[..1]).await;
    members[0].kill().await;
    members[0].peer_url = format!("http://{}", free_addr());
    let list = format!("a={},b={}", members[0].peer_url, members[1].peer_url);
    members[0].start(&list, "new");

    let list_request = json!({ "linearizable": true });
    let listed = eventually("the member serves requests", async || {
        members[0].post("/v3/cluster/member/list", &list_request).await
    })
    .await;
    let urls = json!({ "peerURLs": [members[1].peer_url] });
    let error = members[0].post("/v3/cluster/member/add", &urls).await.unwrap_err();
    assert!(error.contains("etcdctl member update"), "{error}");
    let update = json!({ "ID": listed["members"][0]["ID"], "peerURLs": [members[0].peer_url] });
    let updated = members[0].post("/v3/cluster/member/update", &update).await.unwrap();
    assert_eq!(updated["members"][0]["peerURLs"], update["peerURLs"]);

    let error = members[0].post("/v3/cluster/member/add", &json!({ "peerURLs": [first_url] })).await;
    assert!(error.unwrap_err().contains("another port"), "the new member would get the same ID");
    members[0].post("/v3/cluster/member/add", &urls).await.unwrap();
    members[1].start(&list, "existing");
    wait_for_agreement(&members).await;
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("the new member reaches the first one", async || members[1].post("/v3/kv/put", &pair).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_lives_in_member_beside_other_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let (list, key) = (format!("a={}", member.peer_url), json!({ "key": "YQ==" }));
    fs::create_dir(member.data()).unwrap();
    fs::write(member.data().join("config"), "").unwrap();
    let probes = format!("--listen-metrics-urls=https://{}", free_addr());
    member.start_with(&list, "new", &["--auto-tls", &probes]);
    eventually("the write succeeds", async || member.post("/v3/kv/put", &key).await).await;
    assert!(
        ["cert.pem", "key.pem"].iter().all(|name| member.data().join("fixtures/client").join(name).exists())
    );
    member.kill().await;
    kvorum(&["recover", "--data-dir", member.data().to_str().unwrap()]).await;

    fs::remove_dir_all(member.data().join("member")).unwrap();
    member.start(&list, "new");
    let read = eventually("the read succeeds", async || member.post("/v3/kv/range", &key).await).await;
    assert!(read["kvs"].is_null() && member.data().join("config").exists(), "{read}");
}

#[tokio::test(flavor = "multi_thread")]
async fn json_gateway_serves_any_host_except_to_browsers() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    member.start(&format!("a={}", member.peer_url), "new");
    member.wait_for_log("ready to serve client requests").await;
    let headers = [("host", "etcd.example.com"), ("origin", "http://etcd.example.com")];
    for (headers, status) in [(&headers[..1], 200), (&headers[..], 403)] {
        let response = member.http.call("POST", &member.client_addr, "/v3/maintenance/status", headers, "{}");
        assert_eq!(response.await.status, status);
    }
    member.wait_for_log("rejected HTTP request").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_takes_token_from_subprotocol_or_cookie() {
    for (cors, from_elsewhere) in [
        ("--cors=http://other.example", None),
        ("--cors=*", Some(false)),
        ("--cors=*,http://elsewhere.example", Some(true)),
    ] {
        check_websocket_tokens(cors, from_elsewhere).await;
    }
}

/// `from_elsewhere` is whether another origin can watch with the cookie, or `None` if it cannot connect.
async fn check_websocket_tokens(cors: &str, from_elsewhere: Option<bool>) {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    member.start_with(&format!("a={}", member.peer_url), "new", &[cors]);
    member.enable_auth().await;
    let login = member.post("/v3/auth/authenticate", &json!({ "name": "root", "password": "pw" })).await;
    let token = text(&login.unwrap()["token"]);
    let watch = async |headers: &[(&'static str, &str)]| {
        let mut request = format!("ws://{}/v3/watch", member.client_addr).into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        let stream = TcpStream::connect(&member.client_addr).await.unwrap();
        // The client fails unless one of its subprotocols is selected.
        let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await.ok()?;
        socket.send(json!({ "create_request": { "key": "YQ==" } }).to_string().into()).await.unwrap();
        let response = socket.next().await.unwrap().unwrap().into_data();
        Some(serde_json::from_slice::<Value>(&response).unwrap()["result"]["canceled"].is_null())
    };
    let cookie = format!("theme=dark; token={token}");
    assert_eq!(watch(&[]).await, Some(false));
    assert_eq!(watch(&[("sec-websocket-protocol", &format!("Bearer, {token}"))]).await, Some(true));
    assert_eq!(watch(&[("cookie", &cookie)]).await, Some(true));
    assert_eq!(watch(&[("cookie", &cookie), ("origin", "http://elsewhere.example")]).await, from_elsewhere);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_flags_reach_the_server() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let flags = [
        "--enable-grpc-gateway=false",
        "--max-concurrent-streams=77",
        "--grpc-keepalive-interval=1s",
        "--grpc-keepalive-timeout=1ms",
    ];
    member.start_with(&format!("a={}", member.peer_url), "new", &flags);
    member.wait_for_log("ready to serve client requests").await;
    assert_eq!(
        member.post("/v3/maintenance/status", &json!({})).await,
        Err("404 page not found\n".to_owned())
    );
    // An HTTP/2 client that never acknowledges a ping, with an empty `SETTINGS` frame.
    let mut stream = TcpStream::connect(&member.client_addr).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    let mut received = Vec::new();
    let _ =
        tokio::time::timeout(WAIT_TIMEOUT, stream.read_to_end(&mut received)).await.expect("it is closed");
    let contains = |part: &[u8]| received.windows(part.len()).any(|window| window == part);
    assert!(contains(&[0, 3, 0, 0, 0, 77]), "SETTINGS_MAX_CONCURRENT_STREAMS");
    assert!(contains(&[0, 0, 8, 6, 0]), "PING");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_flag_concerns_only_the_etcd_port() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let http_addr = free_addr();
    member.variables.push(("KVORUM_HTTP_ADDR", http_addr.clone()));
    member.start_with(&member.entries(), "new", &["--enable-grpc-gateway=false"]);
    member.wait_until_passes("/readyz").await;

    // The console sends such requests too.
    for (endpoint, body) in [
        ("user/add", json!({ "name": "root", "password": "pw" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("enable", json!({})),
        ("authenticate", json!({ "name": "root", "password": "pw" })),
    ] {
        for prefix in ["v3", "v3beta"] {
            let response = member.post(&format!("/{prefix}/auth/{endpoint}"), &body).await;
            assert_eq!(response, Err("404 page not found\n".to_owned()));
        }
        member.http.post(&http_addr, &format!("/v3/auth/{endpoint}"), &body).await.ok();
    }

    let login = ["login", "test", "--user", "root:pw", "--endpoints", &http_addr];
    for args in [&login[..], &["user", "list"], &["alarm", "list"]] {
        let mut command = Command::new(binary());
        command.args(args).env_clear().env("XDG_CONFIG_HOME", dir.path()).stdin(Stdio::null());
        let output = command.output().await.unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_use_certificates_without_key_usage_or_separate_client_certificates() {
    let (dir, ca) =
        (tempfile::tempdir().unwrap(), CertificateAuthority::new("ca", 30).unwrap().cert_and_key());
    let mut members = Vec::from(["a", "b"].map(|name| Member::new(dir.path(), name)));
    for member in &mut members {
        member.peer_url = member.peer_url.replace("http:", "https:");
    }
    let list = format!("a={},b={}", members[0].peer_url, members[1].peer_url);
    for is_separate in [false, true] {
        for member in &mut members {
            let flags = if is_separate {
                let server = member.certificate(&ca, "peer", &[ExtendedKeyUsagePurpose::ServerAuth]);
                [server, member.certificate(&ca, "peer-client", &[ExtendedKeyUsagePurpose::ClientAuth])]
                    .concat()
            } else {
                member.certificate(&ca, "peer", &[]).to_vec()
            };
            member.start_with(&list, "new", &flags.iter().map(String::as_str).collect::<Vec<_>>());
        }
        assert_all_serve(&members).await;
        for member in &mut members {
            member.kill().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_use_whichever_url_responds() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(dir.path(), name)));
    // The first URL refuses connections, and the second accepts them and never responds.
    let mut black_holes = Vec::new();
    for member in &mut members {
        let mut addrs = [free_addr(), free_addr(), free_addr()];
        addrs.sort();
        black_holes.push(std::net::TcpListener::bind(&addrs[1]).unwrap());
        member.listen_url = Some(format!("http://{}", addrs[2]));
        member.peer_url = addrs.map(|addr| format!("http://{addr}")).join(",");
    }
    let list = format!("{},{}", members[0].entries(), members[1].entries());
    members[0].start(&list, "new");
    members[1].start(&list, "new");
    wait_for_agreement(&members[..2]).await;

    let urls = json!({ "peerURLs": members[2].peer_url.split(',').collect::<Vec<_>>() });
    let added = members[0].post("/v3/cluster/member/add", &urls).await.unwrap();
    assert_eq!(added["member"]["peerURLs"], urls["peerURLs"]);
    let list = format!("{list},{}", members[2].entries());
    members[2].start(&list, "existing");
    wait_for_agreement(&members).await;
    assert_all_serve(&members).await;

    let cache = members[0].data().join("member/kvorum/peer-urls.json");
    let url = members[2].listen_url.clone().unwrap();
    let is_cached =
        async || fs::read_to_string(&cache).ok().filter(|it| it.contains(&url)).ok_or_else(String::new);
    eventually("the URLs are cached for a repair", is_cached).await;

    // Now only the first URL works. The flags list no members, so the URLs come from the data directory.
    for index in 0..members.len() {
        let member = &mut members[index];
        member.kill().await;
        member.listen_url = member.peer_url.split(',').next().map(str::to_owned);
        member.start(&member.entries(), "existing");
        assert_all_serve(&members).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_serves_while_peer_urls_change_to_tls() {
    let (dir, ca) =
        (tempfile::tempdir().unwrap(), CertificateAuthority::new("ca", 30).unwrap().cert_and_key());
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(dir.path(), name)));
    let list = members.iter().map(Member::entries).collect::<Vec<_>>().join(",");
    let start = |member: &mut Member| {
        let flags = member.certificate(&ca, "peer", &[]);
        member.start_with(&list, "new", &flags.each_ref().map(String::as_str));
    };
    members.iter_mut().for_each(start);
    wait_for_agreement(&members).await;
    // All are updated before any restarts. One keeps its port, and two move.
    for (index, member) in members.iter_mut().enumerate() {
        let moved = || format!("https://{}", free_addr());
        let url = if index == 0 { member.peer_url.replace("http:", "https:") } else { moved() };
        member.update_peer_urls(vec![url]).await;
    }
    wait_for_agreement(&members).await;
    assert_all_serve(&members).await;
    for index in 0..members.len() {
        members[index].kill().await;
        start(&mut members[index]);
        assert_all_serve(&members).await;
    }
    wait_for_agreement(&members).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn https_peer_url_is_never_dialed_in_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    let [mut one, other] = ["a", "b"].map(|name| Member::new(dir.path(), name));
    one.start(&format!("{},{}", one.entries(), other.entries().replace("http:", "https:")), "new");
    let lines = one.wait_for_log("this node is not a cluster member yet; retrying").await;
    assert!(lines.iter().any(|line| text(&line["reason"]).contains("this node has no peer certificate")));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_client_port_serves_both_schemes() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let both = format!("--listen-client-urls=http://{0},https://{0}", member.client_addr);
    member.start_with(&member.entries(), "new", &["--auto-tls", &both]);
    member.wait_for_log("serving client traffic securely").await;
    assert_all_serve(&[member]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_applies_again_only_after_a_start_without_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b"].map(|name| Member::new(dir.path(), name)));
    let (alone, both) = (members[0].entries(), format!("{},{}", members[0].entries(), members[1].entries()));
    let force = ["--force-new-cluster"];
    members[0].start_with(&alone, "new", &force);
    assert_all_serve(&members[..1]).await;
    members[0].post("/v3/cluster/member/add", &json!({ "peerURLs": [members[1].peer_url] })).await.unwrap();
    members[1].start(&both, "existing");
    // The flag may stay in a unit file.
    for flags in [&force[..], &[]] {
        wait_for_agreement(&members).await;
        assert_all_serve(&members).await;
        members[0].kill().await;
        members[0].start_with(&alone, "new", flags);
    }
    assert_all_serve(&members).await;
    for member in &mut members {
        member.kill().await;
    }
    members[0].start_with(&alone, "new", &force);
    wait_for_agreement(&members[..1]).await;
    assert_all_serve(&members[..1]).await;

    // The abandoned member is fenced. Bitnami's image would delete its data if it logged etcd's line.
    for _ in 0..2 {
        members[1].start(&both, "existing");
        assert_eq!(members[1].wait_for_exit().await.code(), Some(1));
    }
    let log = fs::read_to_string(members[1].log()).unwrap();
    assert!(log.matches("this node is fenced").count() == 2 && !log.contains("permanently removed"), "{log}");
    kvorum(&["unfence", "--data-dir", members[1].data().to_str().unwrap()]).await;
    members[1].start(&both, "existing");
    members[1].wait_for_log("a peer serves another cluster").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_proxies_to_running_member() {
    let dir = tempfile::tempdir().unwrap();
    let [mut member, mut gateway] = ["a", "gateway"].map(|name| Member::new(dir.path(), name));
    member.start(&format!("a={}", member.peer_url), "new");
    let command = |endpoints: &str| {
        let mut command = Command::new(binary());
        command.args(["gateway", "--endpoints", endpoints, "start", "--listen-addr", &gateway.client_addr]);
        command.arg0("etcd").env_clear().kill_on_drop(true);
        command
    };
    let startup_error = async |endpoints: &str| {
        let output = tokio::time::timeout(WAIT_TIMEOUT, command(endpoints).output()).await.unwrap().unwrap();
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(startup_error(&gateway.client_addr).await.contains("the gateway's own address"));
    let mut running = command(&format!("{},http://{}", free_addr(), member.client_addr));
    let running = running.stderr(File::create(gateway.log()).unwrap()).spawn().unwrap();
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("the write succeeds", async || gateway.post("/v3/kv/put", &pair).await).await;
    assert!(fs::read_to_string(gateway.log()).unwrap().contains("ready to proxy client requests"));
    assert!(startup_error(&member.client_addr).await.contains("choose another --listen-addr"));
    gateway.process = Some(running);
    gateway.signal(Signal::TERM);
    assert_eq!(gateway.wait_for_exit().await.signal(), Some(Signal::TERM.as_raw()));
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_and_debug_request_logs_contain_keys_but_no_values() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    let flags = ["--warning-apply-duration=1ns", "--warning-unary-request-duration=1ns", "--log-level=debug"];
    member.start_with(&format!("a={}", member.peer_url), "new", &flags);
    member.wait_for_log("ready to serve client requests").await;
    // The key `a` with the value `secret`, and the range from `a` to `b`.
    member.post("/v3/kv/put", &json!({ "key": "YQ==", "value": "c2VjcmV0" })).await.unwrap();
    member.post("/v3/kv/range", &json!({ "key": "YQ==", "range_end": "Yg==" })).await.unwrap();
    member.signal(Signal::TERM);
    let lines = member.wait_for_log("stopped").await;
    let (put, range) =
        (r#"[{"permission":"write","key":"a"}]"#, r#"[{"permission":"read","key":"a","range_end":"b"}]"#);
    let logged = |level: &str, message: &str, name: &str| -> Vec<_> {
        let lines = lines.iter().filter(|line| line["level"] == level && line["msg"] == message);
        lines.filter(|line| line["took"].is_string()).map(|line| json!([line[name], line["keys"]])).collect()
    };
    for message in ["apply request took too long", "request stats"] {
        assert_eq!(
            logged("warn", message, "request"),
            [json!(["put", put]), json!(["read-only range", range])]
        );
    }
    let calls = [json!(["/etcdserverpb.KV/Put", put]), json!(["/etcdserverpb.KV/Range", range])];
    assert_eq!(logged("debug", "request stats", "method"), calls);
    assert!(lines.iter().any(|line| line["msg"] == "start: opened the state machine"));
    let log = fs::read_to_string(member.log()).unwrap();
    assert!(!log.contains("c2VjcmV0") && !log.contains("\"secret"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_match_etcd_after_same_workload() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new(dir.path(), "a");
    member.start_with(&format!("a={}", member.peer_url), "new", &["--metrics=extensive"]);
    member.wait_for_log("ready to serve client requests").await;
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
        member.post(&format!("/v3/{path}"), &body).await.unwrap();
    }
    let text = member.http.get(&member.client_addr, "/metrics").await.ok().text();
    let renewals =
        r#"{grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}"#;
    for line in [
        "etcd_mvcc_put_total 4",
        "etcd_mvcc_delete_total 2",
        // etcd counts one more, from its compaction.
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
    // Every metric in the manual is served, except peer metrics: a single node has no peers.
    let (_, documented) =
        include_str!("../../docs/reference/metrics.md").split_once("## etcd-compatible metrics").unwrap();
    let is_name =
        |word: &&str| ["etcd_", "grpc_", "os_", "process_"].iter().any(|prefix| word.starts_with(prefix));
    for name in documented.split('`').filter(is_name).filter(|name| !name.contains("_peer_")) {
        assert!(text.contains(&format!("# TYPE {name} ")), "{name}");
    }
    assert!(!text.contains("\netcd_network_client_grpc_sent_bytes_total 0\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn data_metrics_need_no_credentials_on_either_listener() {
    let dir = tempfile::tempdir().unwrap();
    let (mut member, probes) = (Member::new(dir.path(), "a"), free_addr());
    let flag = format!("--listen-metrics-urls=http://{probes}");
    member.start_with(&format!("a={}", member.peer_url), "new", &[&flag]);
    member.enable_auth().await;
    for addr in [&member.client_addr, &probes] {
        for headers in [&[][..], &[("authorization", "Basic cm9vdDpwdw==")]] {
            let metrics = member.http.call("GET", addr, "/metrics", headers, "").await.ok().text();
            for name in ["etcd_debugging_mvcc_current_revision", "etcd_debugging_mvcc_keys_total"] {
                assert!(metrics.contains(&format!("\n{name} ")), "{name} at {addr} with {headers:?}");
            }
        }
    }
}

/// Runs a `kvorum` command and asserts that it succeeds.
async fn kvorum(args: &[&str]) {
    let output = Command::new(binary()).args(args).output().await.unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn first_member_bootstraps_from_restore_and_rejoins_after_wipe() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Vec::from(["a", "b", "c"].map(|name| Member::new(dir.path(), name)));
    let list: Vec<_> = members.iter().map(|it| format!("{}={}", it.name, it.peer_url)).collect();
    let (first_only, list) = (list[0].clone(), list.join(","));
    members[0].start(&first_only, "new");
    let pair = json!({ "key": "YQ==", "value": "Yg==" });
    eventually("the write succeeds", async || members[0].post("/v3/kv/put", &pair).await).await;
    let copy = dir.path().join("etcd.db");
    let (copy, data) = (copy.to_str().unwrap(), members[0].data());
    kvorum(&["migrate", "--from", &members[0].client_addr, "--save", copy]).await;
    members[0].wipe().await;
    kvorum(&["restore", "--from", copy, "--data-dir", data.to_str().unwrap()]).await;

    for member in &mut members {
        member.start(&list, "new");
    }
    eventually("the restored member serves requests", async || members[0].list().await).await;
    for late in &members[1..] {
        let urls = json!({ "peerURLs": [late.peer_url] });
        members[0].post("/v3/cluster/member/add", &urls).await.unwrap();
    }
    let cluster = wait_for_agreement(&members).await;
    members[0].wipe().await;
    members[0].start(&list, "new");
    eventually("the member has the restored data again", async || {
        let read = members[0].post("/v3/kv/range", &json!({ "key": "YQ==" })).await?;
        if read["kvs"][0]["value"] == pair["value"] { Ok(()) } else { Err(read.to_string()) }
    })
    .await;
    assert_eq!(wait_for_agreement(&members).await, cluster);
}

#[tokio::test(flavor = "multi_thread")]
async fn log_in_wal_dir_is_required_to_start_and_found_by_a_recovery() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    let start =
        |it: &mut Member| it.start_with(&list, "new", &["--wal-dir", it.dir.join("wal").to_str().unwrap()]);
    members.iter_mut().for_each(start);
    assert_all_serve(&members).await;
    let [survivor, other] = &mut members;
    survivor.kill().await;
    other.kill().await;

    fs::remove_dir_all(other.dir.join("wal")).unwrap();
    start(other);
    assert_eq!(other.wait_for_exit().await.code(), Some(1));
    assert!(fs::read_to_string(other.log()).unwrap().contains("the Raft log is missing"));

    let mut recover = Command::new(binary());
    let output =
        recover.args(["recover", "--yes", "--data-dir"]).arg(survivor.data()).output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    start(survivor);
    let read = async || survivor.post("/v3/kv/range", &json!({ "key": "YQ==" })).await;
    assert_eq!(eventually("the survivor serves", read).await["count"], "1");
}

/// Returns a sole member whose data directory is the fixture `name` that this `release` of etcd has written.
fn member_of_etcd(dir: &Path, release: &str, name: &str) -> Member {
    let member = Member::new(dir, "a");
    let archive = format!("{}/../etcd-snapshot/fixtures/etcd-{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    let mut extract = std::process::Command::new("tar");
    assert!(extract.args(["-xzf", &archive, "-C"]).arg(&member.dir).status().unwrap().success());
    fs::rename(member.dir.join(name), member.data()).unwrap();
    member
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_keeps_history_leases_and_users_and_resumes_moving_the_files() {
    for release in ["3.4.23", "3.5.30", "3.7.1"] {
        let dir = tempfile::tempdir().unwrap();
        let mut member = member_of_etcd(dir.path(), release, "stopped");
        member.start(&member.entries(), "existing");
        member.wait_for_log("ready to serve client requests").await;
        let old = member.post("/v3/kv/range", &json!({ "key": "a2V5", "revision": 3 })).await.unwrap();
        assert_eq!([&old["header"]["revision"], &old["kvs"][0]["value"]], ["5", "Mw=="], "{release}");
        let leases = member.post("/v3/lease/leases", &json!({})).await.unwrap();
        let lease = json!({ "ID": leases["leases"][0]["ID"], "keys": true });
        assert_eq!(member.post("/v3/lease/timetolive", &lease).await.unwrap()["keys"], json!(["bGVhc2Vk"]));
        assert_eq!(member.post("/v3/auth/user/list", &json!({})).await.unwrap()["users"], json!(["root"]));
        member.post("/v3/kv/put", &json!({ "key": "YQ==" })).await.unwrap();
        member.kill().await;

        // As if only the WAL had been moved aside.
        let (snap, lock_out) = (member.data().join("member/snap"), member.data().join("proxy"));
        fs::rename(&snap, &lock_out).unwrap();
        fs::rename(member.data().join("member/kvorum/member.imported/snap"), &snap).unwrap();
        member.start(&member.entries(), "existing");
        let read =
            eventually("a read", async || member.post("/v3/kv/range", &json!({ "key": "YQ==" })).await).await;
        assert_eq!(read["kvs"][0]["mod_revision"], "6", "{release}");
        let is_moved = async || (snap.is_file() && !lock_out.exists()).then_some(()).ok_or_else(String::new);
        eventually("etcd's files are moved aside", is_moved).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_waits_if_a_write_is_only_in_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = member_of_etcd(dir.path(), "3.5.30", "killed");
    member.start(&member.entries(), "new");
    member.wait_for_log("the takeover of etcd's data is waiting").await;
    member.wait_until_passes("/livez").await;
    for path in ["/v3/kv/range", "/v3/auth/authenticate"] {
        let rejection = member.post(path, &json!({})).await.unwrap_err();
        assert!(rejection.contains("is taking over"), "{rejection}");
    }
    // On any other message, etcd's Go client would fail a write instead of trying the next member.
    let channel = Endpoint::from_shared(format!("http://{}", member.client_addr)).unwrap().connect_lazy();
    let mut kv = KvClient::new(channel);
    let rejection = kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.unwrap_err();
    assert_eq!(
        (rejection.code(), rejection.message()),
        (Code::Unavailable, "there is no connection available")
    );
    assert!(fs::read_to_string(member.log()).unwrap().contains("only in the WAL"));
    assert!(!member.data().join("proxy").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_is_refused_before_anything_changes() {
    for (fixture, reason) in
        [("learner", "is a learner"), ("v2", "has v2 keys"), ("stopped", "the WAL is corrupt")]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut member = member_of_etcd(dir.path(), "3.5.30", fixture);
        if fixture == "stopped" {
            let path = member.data().join("member/wal/0000000000000000-0000000000000000.wal");
            let mut wal = fs::read(&path).unwrap();
            let key = wal.windows(6).position(|bytes| bytes == b"leased").unwrap();
            wal[key] ^= 1;
            fs::write(&path, wal).unwrap();
        }
        member.start(&member.entries(), "new");
        assert_eq!(member.wait_for_exit().await.code(), Some(1));
        assert!(fs::read_to_string(member.log()).unwrap().contains(reason), "{reason}");
        assert!(!member.data().join("member/kvorum").exists());
    }
}
