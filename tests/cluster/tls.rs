//! Clusters whose links are encrypted: how they begin, change their certificates, come from plain
//! text, and keep out whoever has no certificate of theirs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use kvorum::config::{Millis, Options};
use kvorum_certs::{Authority, Certified, Role, Subject};
use kvorum_tls::{AnyServer, HTTP_1, PEER_PROTOCOL};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{CertificateParams, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::support::cluster::{Builder, TestCluster};
use super::support::http::Http;
use super::support::load::Load;
use super::support::node::free_addr;
use super::support::{PATIENCE, eventually};

/// An authority, and a folder with what it has signed.
pub(crate) struct Certificates {
    dir: TempDir,
    authority: Authority,
}

impl Certificates {
    pub(crate) fn new(name: &str) -> Self {
        let certificates =
            Self { dir: tempfile::tempdir().unwrap(), authority: Authority::new(name, 30).unwrap() };
        fs::write(certificates.path("ca.pem"), certificates.authority.certified().certificate).unwrap();
        certificates.renew();
        certificates
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces the certificate that all members share, and its key.
    fn renew(&self) {
        let hosts = ["127.0.0.1".to_owned()];
        let subject = Subject { name: "member", hosts: &hosts, days: 30, ..Subject::default() };
        let member = self.authority.issue(&subject, Role::Member).unwrap();
        fs::write(self.path("member.pem"), member.certificate).unwrap();
        fs::write(self.path("member-key.pem"), member.key).unwrap();
    }

    /// Has a node use them for everything.
    pub(crate) fn configure(&self, options: &mut Options) {
        options.cert_file = Some(self.path("member.pem"));
        options.key_file = Some(self.path("member-key.pem"));
        options.trusted_ca_file = Some(self.path("ca.pem"));
    }

    /// A certificate for a client of this name, and its key.
    pub(crate) fn issue(&self, name: &str) -> Certified {
        let subject = Subject { name, days: 30, ..Subject::default() };
        self.authority.issue(&subject, Role::Client).unwrap()
    }

    /// A certificate for a member that has ended, and its key.
    pub(crate) fn ended(&self) -> Certified {
        let hosts = ["127.0.0.1".to_owned()];
        let subject = Subject { name: "member", hosts: &hosts, days: 0, ..Subject::default() };
        self.authority.issue(&subject, Role::Member).unwrap()
    }

    /// Writes `peer-ID.pem` with a key and a certificate for a member, which lasts so many seconds.
    fn issue_to_peer(&self, id: u64, seconds: i64) -> PathBuf {
        let Certified { certificate, key } = self.authority.certified();
        let issuer = Issuer::from_ca_cert_pem(&certificate, KeyPair::from_pem(&key).unwrap()).unwrap();
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.not_after = time::OffsetDateTime::now_utc() + time::Duration::seconds(seconds);
        let (key, path) = (KeyPair::generate().unwrap(), self.path(&format!("peer-{id}.pem")));
        fs::write(&path, params.signed_by(&key, &issuer).unwrap().pem() + &key.serialize_pem()).unwrap();
        path
    }

    /// Writes the authority and a certificate for a client into a folder, by the names that `kvorum cert`
    /// gives them.
    pub(crate) fn hand_over(&self, folder: &Path, client: &str) {
        fs::create_dir(folder).unwrap();
        for (name, pair) in [("ca", self.authority.certified()), (client, self.issue(client))] {
            fs::write(folder.join(format!("{name}.crt")), pair.certificate).unwrap();
            fs::write(folder.join(format!("{name}.key")), pair.key).unwrap();
        }
    }

    /// Writes the list of those that were taken back, `revoked.pem`, with these.
    pub(crate) fn revoke(&self, certificates: &[&str]) {
        let list = self.authority.revoke(certificates.iter().copied(), 30).unwrap();
        fs::write(self.path("revoked.pem"), list).unwrap();
    }

    /// A client that shows a certificate of the authority.
    fn client(&self) -> ClientConfig {
        self.client_with(&self.issue("client"))
    }

    /// A client that shows this certificate.
    pub(crate) fn client_with(&self, own: &Certified) -> ClientConfig {
        let certificate = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.authority.certified().certificate)).unwrap();
        ClientConfig::builder_with_provider(kvorum_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![certificate(&own.certificate)],
                PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap(),
            )
            .unwrap()
    }

    pub(crate) fn http(&self) -> Http {
        Http::with_tls(self.client())
    }

    fn cluster(&self) -> Builder {
        Builder::new().http(self.http()).options(|options| self.configure(options))
    }

    /// Whether a request is answered at `addr` if it shows `own` and names `protocol` first.
    async fn let_in(&self, own: &Certified, protocol: &[u8], addr: &str) -> bool {
        let mut config = self.client_with(own);
        config.alpn_protocols = vec![protocol.to_vec()];
        let (host, stream) = (ServerName::try_from("127.0.0.1").unwrap(), TcpStream::connect(addr).await);
        let mut answer = Vec::new();
        let exchange = async {
            let mut stream = TlsConnector::from(Arc::new(config)).connect(host, stream.unwrap()).await?;
            stream.write_all(b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await?;
            stream.read_to_end(&mut answer).await
        };
        // A client that is refused learns it at any of these steps.
        let _ = timeout(PATIENCE, exchange).await.expect("it is answered or hung up on");
        answer.starts_with(b"HTTP/1.1 ")
    }
}

/// One connection, and the certificate that its server has shown.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    shown: Vec<u8>,
}

impl Connection {
    async fn open(certificates: &Certificates, addr: &str) -> Self {
        let connector = TlsConnector::from(Arc::new(certificates.client()));
        let stream = TcpStream::connect(addr).await.unwrap();
        let stream = connector.connect(ServerName::try_from("127.0.0.1").unwrap(), stream).await.unwrap();
        let shown = stream.get_ref().1.peer_certificates().unwrap()[0].to_vec();
        let (sender, connection) = handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self { sender, shown }
    }

    async fn is_answered(&mut self) -> bool {
        let request = Request::get("/v1/status").header("host", "127.0.0.1").body(Full::default()).unwrap();
        let Ok(answer) = self.sender.send_request(request).await else { return false };
        let is_ok = answer.status() == 200;
        answer.into_body().collect().await.is_ok() && is_ok
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_replicate_with_tls_everywhere_and_survive_restarts() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = certificates.cluster().form(3).await;
    cluster.put(1, "a", "1").await.ok();
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "a", "linearizable").await.as_deref(), Some("1"));
        assert_eq!(cluster.status(id).await.cert_expires_in_days, Some(29));
        // Neither clients nor strangers get through without it.
        let plain = Http::new().get(cluster.addr(id), "/health").await;
        assert!(plain.status == 400 && plain.text().contains("https://"), "{}", plain.text());
    }
    let leader = cluster.leader().await;
    cluster.node(leader).kill();
    let next = cluster.leader().await;
    cluster.put(next, "b", "2").await.ok();
    cluster.node(leader).start().await;
    cluster.settle().await;
    assert_eq!(cluster.get(leader, "b", "local").await.as_deref(), Some("2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_are_replaced_under_load_and_no_connection_is_dropped() {
    let certificates = Certificates::new("a cluster");
    let cluster = certificates.cluster().form(3).await;
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..4);
    load.progress(50).await;
    let mut open = Vec::new();
    for addr in cluster.addrs() {
        open.push(Connection::open(&certificates, &addr).await);
    }
    certificates.renew();
    for (old, addr) in open.iter_mut().zip(cluster.addrs()) {
        eventually("new connections are shown the new certificate", async || {
            let new = Connection::open(&certificates, &addr).await;
            if new.shown == old.shown { Err("it is the old one".to_owned()) } else { Ok(()) }
        })
        .await;
        assert!(old.is_answered().await, "its certificate was good when it was shown");
    }
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

/// Checks that the node at `addr` tells who calls by `http` to reach all three members by `scheme`.
async fn lists_members_by(scheme: &str, http: &Http, addr: &str) {
    eventually("the node has heard of all members", async || {
        let listed = http.post(addr, "/v3/cluster/member/list", &json!({})).await.json();
        let members = listed["members"].as_array().ok_or_else(|| listed.to_string())?;
        let urls: Vec<_> = members.iter().filter_map(|member| member["clientURLs"][0].as_str()).collect();
        assert!(urls.iter().all(|url| url.starts_with(scheme)), "{urls:?}");
        if urls.len() == 3 { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
}

/// Waits until each node has caught up, while writes go on.
pub(crate) async fn all_are_ready(cluster: &TestCluster) {
    for addr in cluster.addrs() {
        eventually("a node is ready", async || {
            let answer = cluster.http.get(&addr, "/ready").await;
            if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_goes_from_plain_text_to_tls_node_by_node() {
    Box::pin(goes_over_to_tls(Builder::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_a_secret_gets_certificates_node_by_node() {
    Box::pin(goes_over_to_tls(Builder::new().secret("correct-horse-battery-staple"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_prove_a_secret_need_no_authority_for_the_certificates_of_their_common_port() {
    let certificates = Certificates::new("a cluster");
    let builder = certificates.cluster().secret("correct-horse-battery-staple");
    let cluster = builder.options(|options| options.trusted_ca_file = None).form(2).await;
    cluster.put(2, "k", "v").await.ok();
}

async fn goes_over_to_tls(builder: Builder) {
    let certificates = Certificates::new("a cluster");
    let mut cluster = builder.form(3).await;
    let load = Load::start(&cluster.addrs(), 3);
    // First each node gets certificates, and speaks both.
    for id in cluster.ids() {
        load.progress(30).await;
        cluster.node(id).terminate().await;
        let options = cluster.node(id).options_mut();
        certificates.configure(options);
        options.allow_plaintext = Some(true);
        options.peer_allow_plaintext = Some(true);
        cluster.node(id).start().await;
        all_are_ready(&cluster).await;
        // Some members don't speak TLS yet.
        for addr in cluster.addrs() {
            lists_members_by("http://", &cluster.http, &addr).await;
        }
        lists_members_by("https://", &certificates.http(), cluster.addr(id)).await;
    }
    load.progress(30).await;
    let mut acknowledged = load.stop().await;

    // Then the clients change over, and then each node speaks TLS alone.
    cluster.http = certificates.http();
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 3..6);
    for id in cluster.ids() {
        load.progress(30).await;
        cluster.node(id).terminate().await;
        let options = cluster.node(id).options_mut();
        (options.allow_plaintext, options.peer_allow_plaintext) = (None, None);
        cluster.node(id).http = certificates.http();
        cluster.node(id).start().await;
        all_are_ready(&cluster).await;
        for addr in cluster.addrs() {
            lists_members_by("https://", &cluster.http, &addr).await;
        }
    }
    load.progress(30).await;
    acknowledged.append(&mut load.stop().await);
    cluster.assert_has_all(&acknowledged).await;
    for addr in cluster.addrs() {
        assert_eq!(Http::new().get(&addr, "/health").await.status, 400);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_port_refuses_a_revoked_certificate_and_a_broken_list_is_told_and_changes_nothing() {
    let certificates = Certificates::new("a cluster");
    certificates.revoke(&[]);
    let (grpc, peer) = (free_addr(), free_addr());
    let builder = certificates.cluster().options(|options| {
        options.client_crl_file = Some(certificates.path("revoked.pem"));
        options.grpc_addr = Some(grpc.clone());
        options.peer_addr = Some(peer.clone());
        options.peer_cert_file = Some(certificates.path("member.pem"));
        options.peer_key_file = Some(certificates.path("member-key.pem"));
        options.peer_trusted_ca_file = Some(certificates.path("ca.pem"));
        options.peer_client_crl_file = Some(certificates.path("revoked.pem"));
    });
    let cluster = builder.start(1).await;
    let issue = |name| {
        let subject = Subject { name, days: 30, ..Subject::default() };
        certificates.authority.issue(&subject, Role::Member).unwrap()
    };
    let (good, stolen) = (issue("good"), issue("stolen"));
    let ports = [(cluster.addr(1), HTTP_1), (grpc.as_str(), HTTP_1), (peer.as_str(), PEER_PROTOCOL)];
    for (addr, protocol) in ports {
        assert!(certificates.let_in(&stolen, protocol, addr).await, "{addr}");
    }
    certificates.revoke(&[&stolen.certificate]);
    for (addr, protocol) in ports {
        eventually("a revoked certificate is refused", async || {
            let is_let_in = certificates.let_in(&stolen, protocol, addr).await;
            if is_let_in { Err(format!("{addr} lets it in")) } else { Ok(()) }
        })
        .await;
        assert!(certificates.let_in(&good, protocol, addr).await, "{addr}");
    }

    fs::write(certificates.path("revoked.pem"), "no list").unwrap();
    let refused = ["clients", "peers"];
    let refused = refused.map(|party| format!("kvorum_tls_reload_failures_total{{listener=\"{party}\"}} 1"));
    let figures = eventually("the broken list is noticed", async || {
        let headers = [("accept", "text/plain")];
        let figures = cluster.http.call("GET", cluster.addr(1), "/metrics", &headers, "").await.ok().text();
        let is_told = refused.iter().all(|line| figures.lines().any(|told| told == line));
        if is_told { Ok(figures) } else { Err(figures) }
    })
    .await;
    for name in
        ["certificate_expiry_seconds{listener=\"peers\"", "handshake_failures_total{reason=\"revoked\""]
    {
        assert!(figures.contains(&format!("\nkvorum_tls_{name}")), "{name}: {figures}");
    }
    let log = cluster.nodes[&1].log();
    for line in [
        "the former one still does",
        "revoked.pem holds no certificate revocation list",
        "refused a connection",
        "rejected connection on ",
    ] {
        assert!(log.contains(line), "{line}");
    }
    for (addr, protocol) in ports {
        assert!(!certificates.let_in(&stolen, protocol, addr).await, "{addr}: the former list counts");
        assert!(certificates.let_in(&good, protocol, addr).await, "{addr}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_make_their_own_certificates_serve_https_and_form_a_cluster() {
    let provider = kvorum_tls::provider();
    let anybody = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer::new(&provider)))
        .with_no_client_auth();
    let builder = Builder::new().http(Http::with_tls(anybody)).options(|options| {
        options.auto_tls = Some(true);
        options.peer_auto_tls = Some(true);
    });
    let cluster = builder.form(2).await;
    cluster.put(1, "a", "1").await.ok();
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "a", "linearizable").await.as_deref(), Some("1"));
        assert_eq!(cluster.status(id).await.cert_expires_in_days, Some(364));
        assert_eq!(Http::new().get(cluster.addr(id), "/health").await.status, 400, "plain text is refused");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_certificate_of_strangers_is_kept_out() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = certificates.cluster().form(3).await;
    let strangers = Certificates::new("strangers");
    cluster.node(3).kill();
    strangers.configure(cluster.node(3).options_mut());
    cluster.node(3).http = strangers.http();
    cluster.node(3).start().await;

    cluster.leader_among(&[1, 2]).await;
    cluster.put(1, "a", "1").await.ok();
    eventually("the others say what is wrong with it", async || {
        let members = cluster.members(1).await.members;
        let error = members.iter().find(|member| member.id == 3).and_then(|member| member.error.clone());
        let error = error.ok_or("it is reached")?;
        if error.contains("is not signed by an authority in") { Ok(()) } else { Err(error) }
    })
    .await;
    let local = strangers.http().get(cluster.addr(3), "/v1/kv/a?consistency=local").await;
    assert_eq!(local.status, 404, "it was told nothing");

    cluster.node(3).kill();
    certificates.configure(cluster.node(3).options_mut());
    cluster.node(3).http = certificates.http();
    cluster.node(3).start().await;
    cluster.settle().await;
    assert_eq!(cluster.get(3, "a", "local").await.as_deref(), Some("1"));
}

/// Three nodes, each with a certificate for peers of its own, which lasts for days.
async fn with_own_certificates(certificates: &Certificates) -> TestCluster {
    let mut cluster = certificates.cluster().start(0).await;
    for id in 1..=3 {
        let (file, options) = (certificates.issue_to_peer(id, 300_000), cluster.options_mut());
        (options.peer_cert_file, options.peer_key_file) = (Some(file.clone()), Some(file));
        options.peer_trusted_ca_file = Some(certificates.path("ca.pem"));
        // An election that comes by chance would cost the connections that these tests are about.
        (options.election_timeout_min_ms, options.election_timeout_max_ms) =
            (Some(Millis(2_000)), Some(Millis(3_000)));
        cluster.add_node(id).await;
    }
    let voters: Vec<_> = cluster.ids().into_iter().map(|id| (id, cluster.addr(id))).collect();
    cluster.http.post(cluster.addr(1), "/init", &json!(voters)).await.ok();
    cluster.settle().await;
    cluster
}

/// Gives these nodes certificates that end soon, and waits until they have.
async fn end_certificates(certificates: &Certificates, cluster: &TestCluster, ids: &[u64]) {
    let mut written: Option<Instant> = None;
    eventually("the certificates have ended", async || {
        let mut days = Vec::new();
        for id in ids {
            days.push(cluster.status(*id).await.cert_expires_in_days);
        }
        // A node takes none that has ended before it looks.
        if written.is_none_or(|then| then.elapsed().as_secs() > 7) {
            for (id, _) in ids.iter().zip(&days).filter(|(_, days)| **days > Some(0)) {
                certificates.issue_to_peer(*id, 6);
            }
            written = Some(Instant::now());
        }
        if days.iter().all(|days| *days < Some(0)) { Ok(()) } else { Err(format!("{days:?}")) }
    })
    .await;
}

/// Waits until the leader says that its certificate has ended and it goes on.
async fn goes_on(cluster: &TestCluster, leader: u64) {
    eventually("the leader says that it goes on", async || {
        let log = cluster.nodes[&leader].log();
        if log.contains("certificate has expired, and it goes on") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_certificate_has_ended_hands_over_once_a_majority_has_valid_ones() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = with_own_certificates(&certificates).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.node(others[0]).kill();
    end_certificates(&certificates, &cluster, &[leader]).await;
    goes_on(&cluster, leader).await;

    // It takes no connection of the old leader's.
    cluster.node(others[0]).start().await;
    let next = cluster.leader_among(&others).await;
    assert_ne!(next, leader);
    cluster.put(others[0], "a", "1").await.ok();

    certificates.issue_to_peer(leader, 300_000);
    cluster.settle().await;
    assert_eq!(cluster.get(leader, "a", "local").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_certificate_has_ended_goes_on_where_no_other_could_reach_a_majority() {
    let certificates = Certificates::new("a cluster");
    let cluster = with_own_certificates(&certificates).await;
    let leader = cluster.leader().await;
    let ended = cluster.other_than(leader);
    end_certificates(&certificates, &cluster, &[ended]).await;
    let to_ended = json!({ "to": ended });
    let refused = cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &to_ended).await;
    refused.error(409, "unreachable_successor");

    end_certificates(&certificates, &cluster, &[leader]).await;
    goes_on(&cluster, leader).await;
    cluster.put(leader, "a", "1").await.ok();
    assert_eq!(cluster.status(leader).await.role, "leader");
}
