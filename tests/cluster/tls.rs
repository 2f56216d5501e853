//! Tests TLS and mTLS: bootstrap, certificate rotation, migration from plaintext, and rejection of untrusted
//! certificates.

mod revocation;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use kvorum_certs::{CertAndKey, CertificateAuthority, Role, Subject};
use kvorum_client::NodeRole;
use kvorum_config::Options;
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
use super::support::{WAIT_TIMEOUT, eventually};

/// A CA and a directory of the certificates that it has issued.
pub(crate) struct Certificates {
    dir: TempDir,
    ca: CertificateAuthority,
}

impl Certificates {
    pub(crate) fn new(name: &str) -> Self {
        let certificates =
            Self { dir: tempfile::tempdir().unwrap(), ca: CertificateAuthority::new(name, 30).unwrap() };
        fs::write(certificates.path("ca.pem"), certificates.ca.cert_and_key().certificate).unwrap();
        certificates.renew();
        certificates
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces the certificate and key that all members share.
    fn renew(&self) {
        let hosts = ["127.0.0.1".to_owned()];
        let subject = Subject { name: "member", hosts: &hosts, days: 30, ..Subject::default() };
        let member = self.ca.issue(&subject, Role::Member).unwrap();
        fs::write(self.path("member.pem"), member.certificate).unwrap();
        fs::write(self.path("member-key.pem"), member.key).unwrap();
    }

    /// Configures a node to use these certificates on all listeners.
    pub(crate) fn configure(&self, options: &mut Options) {
        options.cert_file = Some(self.path("member.pem"));
        options.key_file = Some(self.path("member-key.pem"));
        options.trusted_ca_file = Some(self.path("ca.pem"));
    }

    /// Issues a client certificate and key for `name`.
    pub(crate) fn issue(&self, name: &str) -> CertAndKey {
        let subject = Subject { name, days: 30, ..Subject::default() };
        self.ca.issue(&subject, Role::Client).unwrap()
    }

    /// Issues an expired member certificate and its key.
    pub(crate) fn issue_expired(&self) -> CertAndKey {
        let hosts = ["127.0.0.1".to_owned()];
        let subject = Subject { name: "member", hosts: &hosts, days: 0, ..Subject::default() };
        self.ca.issue(&subject, Role::Member).unwrap()
    }

    /// Writes `peer-ID.pem` with a member key and a certificate valid for `seconds`.
    fn issue_to_peer(&self, id: u64, seconds: i64) -> PathBuf {
        let CertAndKey { certificate, key } = self.ca.cert_and_key();
        let issuer = Issuer::from_ca_cert_pem(&certificate, KeyPair::from_pem(&key).unwrap()).unwrap();
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        params.not_after = time::OffsetDateTime::now_utc() + time::Duration::seconds(seconds);
        let (key, path) = (KeyPair::generate().unwrap(), self.path(&format!("peer-{id}.pem")));
        fs::write(&path, params.signed_by(&key, &issuer).unwrap().pem() + &key.serialize_pem()).unwrap();
        path
    }

    /// Writes the CA and a client certificate to `dir`, with the file names that `kvorum cert` uses.
    pub(crate) fn export_for_cli(&self, dir: &Path, client: &str) {
        fs::create_dir(dir).unwrap();
        for (name, pair) in [("ca", self.ca.cert_and_key()), (client, self.issue(client))] {
            fs::write(dir.join(format!("{name}.crt")), pair.certificate).unwrap();
            fs::write(dir.join(format!("{name}.key")), pair.key).unwrap();
        }
    }

    /// Writes the CRL `revoked.pem`, listing `certificates`.
    pub(crate) fn revoke(&self, certificates: &[&str]) {
        let list = self.ca.revoke(certificates.iter().copied(), 30).unwrap();
        fs::write(self.path("revoked.pem"), list).unwrap();
    }

    /// Returns a client config with a certificate from this CA.
    fn client(&self) -> ClientConfig {
        self.client_with(&self.issue("client"))
    }

    /// Returns a client config that presents the given certificate.
    pub(crate) fn client_with(&self, cert: &CertAndKey) -> ClientConfig {
        let certificate = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.ca.cert_and_key().certificate)).unwrap();
        ClientConfig::builder_with_provider(kvorum_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![certificate(&cert.certificate)],
                PrivateKeyDer::from_pem_slice(cert.key.as_bytes()).unwrap(),
            )
            .unwrap()
    }

    pub(crate) fn http(&self) -> Http {
        Http::with_tls(self.client())
    }

    fn cluster(&self) -> Builder {
        Builder::new().http(self.http()).options(|options| self.configure(options))
    }

    /// Returns whether `addr` responds to a client that presents `cert` and offers the ALPN `protocol`.
    async fn is_accepted(&self, cert: &CertAndKey, protocol: &[u8], addr: &str) -> bool {
        let mut config = self.client_with(cert);
        config.alpn_protocols = vec![protocol.to_vec()];
        let (host, stream) = (ServerName::try_from("127.0.0.1").unwrap(), TcpStream::connect(addr).await);
        let mut response = Vec::new();
        let exchange = async {
            let mut stream = TlsConnector::from(Arc::new(config)).connect(host, stream.unwrap()).await?;
            stream.write_all(b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await?;
            stream.read_to_end(&mut response).await
        };
        // A rejection can surface at any of these steps.
        let _ = timeout(WAIT_TIMEOUT, exchange).await.expect("the server responds or closes the connection");
        response.starts_with(b"HTTP/1.1 ")
    }
}

/// A connection and the certificate that its server presented.
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    server_cert: Vec<u8>,
}

impl Connection {
    async fn open(certificates: &Certificates, addr: &str) -> Self {
        let connector = TlsConnector::from(Arc::new(certificates.client()));
        let stream = TcpStream::connect(addr).await.unwrap();
        let stream = connector.connect(ServerName::try_from("127.0.0.1").unwrap(), stream).await.unwrap();
        let server_cert = stream.get_ref().1.peer_certificates().unwrap()[0].to_vec();
        let (sender, connection) = handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        Self { sender, server_cert }
    }

    async fn responds(&mut self) -> bool {
        let request = Request::get("/v1/status").header("host", "127.0.0.1").body(Full::default()).unwrap();
        let Ok(response) = self.sender.send_request(request).await else { return false };
        let is_ok = response.status() == 200;
        response.into_body().collect().await.is_ok() && is_ok
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mtls_cluster_replicates_and_survives_restarts() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = certificates.cluster().bootstrap(3).await;
    cluster.put(1, "a", "1").await.ok();
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "a", "linearizable").await.as_deref(), Some("1"));
        assert_eq!(cluster.status(id).await.cert_expires_in_days, Some(29));
        // Plaintext requests are rejected.
        let plain = Http::new().get(cluster.addr(id), "/health").await;
        assert!(plain.status == 400 && plain.text().contains("https://"), "{}", plain.text());
    }
    let leader = cluster.leader().await;
    cluster.node(leader).kill();
    let next = cluster.leader().await;
    cluster.put(next, "b", "2").await.ok();
    cluster.node(leader).start().await;
    cluster.converge().await;
    assert_eq!(cluster.get(leader, "b", "local").await.as_deref(), Some("2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_rotation_under_load_drops_no_connection() {
    let certificates = Certificates::new("a cluster");
    let cluster = certificates.cluster().bootstrap(3).await;
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 0..4);
    load.progress(50).await;
    let mut open = Vec::new();
    for addr in cluster.addrs() {
        open.push(Connection::open(&certificates, &addr).await);
    }
    certificates.renew();
    for (old, addr) in open.iter_mut().zip(cluster.addrs()) {
        eventually("new connections get the new certificate", async || {
            let new = Connection::open(&certificates, &addr).await;
            if new.server_cert == old.server_cert {
                Err("still the old certificate".to_owned())
            } else {
                Ok(())
            }
        })
        .await;
        assert!(old.responds().await, "existing connections survive the rotation");
    }
    load.progress(50).await;
    let acknowledged = load.stop().await;
    cluster.assert_has_all(&acknowledged).await;
}

/// Checks that the node at `addr`, queried through `http`, lists all three members with `scheme` URLs.
async fn assert_member_url_scheme(scheme: &str, http: &Http, addr: &str) {
    eventually("the node lists all members", async || {
        let listed = http.post(addr, "/v3/cluster/member/list", &json!({})).await.json();
        let members = listed["members"].as_array().ok_or_else(|| listed.to_string())?;
        let urls: Vec<_> = members.iter().filter_map(|member| member["clientURLs"][0].as_str()).collect();
        assert!(urls.iter().all(|url| url.starts_with(scheme)), "{urls:?}");
        if urls.len() == 3 { Ok(()) } else { Err(listed.to_string()) }
    })
    .await;
}

/// Waits until every node is ready, which works even under write load.
pub(crate) async fn wait_until_all_ready(cluster: &TestCluster) {
    for addr in cluster.addrs() {
        eventually("a node is ready", async || {
            let response = cluster.http.get(&addr, "/ready").await;
            if response.status == 200 { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_migration_from_plaintext_to_tls() {
    Box::pin(check_migration_to_tls(Builder::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_migration_to_tls_with_cluster_secret() {
    Box::pin(check_migration_to_tls(Builder::new().secret("correct-horse-battery-staple"))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_with_cluster_secret_need_no_ca_on_shared_port() {
    let certificates = Certificates::new("a cluster");
    let builder = certificates.cluster().secret("correct-horse-battery-staple");
    let cluster = builder.options(|options| options.trusted_ca_file = None).bootstrap(2).await;
    cluster.put(2, "k", "v").await.ok();
}

async fn check_migration_to_tls(builder: Builder) {
    let certificates = Certificates::new("a cluster");
    let mut cluster = builder.bootstrap(3).await;
    let load = Load::start(&cluster.addrs(), 3);
    // First, each node gets certificates and accepts both plaintext and TLS.
    for id in cluster.ids() {
        load.progress(30).await;
        cluster.node(id).terminate().await;
        let options = cluster.node(id).options_mut();
        certificates.configure(options);
        options.allow_plaintext = Some(true);
        options.peer_allow_plaintext = Some(true);
        cluster.node(id).start().await;
        wait_until_all_ready(&cluster).await;
        // Some members do not serve TLS yet.
        for addr in cluster.addrs() {
            assert_member_url_scheme("http://", &cluster.http, &addr).await;
        }
        assert_member_url_scheme("https://", &certificates.http(), cluster.addr(id)).await;
    }
    load.progress(30).await;
    let mut acknowledged = load.stop().await;

    // Then the clients switch, and finally each node disables plaintext.
    cluster.http = certificates.http();
    let load = Load::start_with(&cluster.http, &cluster.addrs(), 3..6);
    for id in cluster.ids() {
        load.progress(30).await;
        cluster.node(id).terminate().await;
        let options = cluster.node(id).options_mut();
        (options.allow_plaintext, options.peer_allow_plaintext) = (None, None);
        cluster.node(id).http = certificates.http();
        cluster.node(id).start().await;
        wait_until_all_ready(&cluster).await;
        for addr in cluster.addrs() {
            assert_member_url_scheme("https://", &cluster.http, &addr).await;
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
async fn crl_applies_to_every_port_and_malformed_crl_is_reported_and_ignored() {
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
        certificates.ca.issue(&subject, Role::Member).unwrap()
    };
    let (good, stolen) = (issue("good"), issue("stolen"));
    let ports = [(cluster.addr(1), HTTP_1), (grpc.as_str(), HTTP_1), (peer.as_str(), PEER_PROTOCOL)];
    for (addr, protocol) in ports {
        assert!(certificates.is_accepted(&stolen, protocol, addr).await, "{addr}");
    }
    certificates.revoke(&[&stolen.certificate]);
    for (addr, protocol) in ports {
        eventually("the revoked certificate is rejected", async || {
            let accepted = certificates.is_accepted(&stolen, protocol, addr).await;
            if accepted { Err(format!("{addr} still accepts it")) } else { Ok(()) }
        })
        .await;
        assert!(certificates.is_accepted(&good, protocol, addr).await, "{addr}");
    }

    fs::write(certificates.path("revoked.pem"), "no list").unwrap();
    let reload_failures = ["clients", "peers"];
    let reload_failures = reload_failures
        .map(|listener| format!("kvorum_tls_reload_failures_total{{listener=\"{listener}\"}} 1"));
    let metrics = eventually("the malformed CRL is reported", async || {
        let headers = [("accept", "text/plain")];
        let metrics = cluster.http.call("GET", cluster.addr(1), "/metrics", &headers, "").await.ok().text();
        let is_reported = reload_failures.iter().all(|line| metrics.lines().any(|actual| actual == line));
        if is_reported { Ok(metrics) } else { Err(metrics) }
    })
    .await;
    for name in
        ["certificate_expiry_seconds{listener=\"peers\"", "handshake_failures_total{reason=\"revoked\""]
    {
        assert!(metrics.contains(&format!("\nkvorum_tls_{name}")), "{name}: {metrics}");
    }
    let log = cluster.nodes[&1].log();
    for line in [
        "keeping the previous one",
        "revoked.pem contains no certificate revocation list",
        "rejected connection",
        "rejected connection on ",
    ] {
        assert!(log.contains(line), "{line}");
    }
    for (addr, protocol) in ports {
        assert!(
            !certificates.is_accepted(&stolen, protocol, addr).await,
            "{addr}: the previous CRL still applies"
        );
        assert!(certificates.is_accepted(&good, protocol, addr).await, "{addr}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_tls_nodes_serve_https_and_form_cluster() {
    let provider = kvorum_tls::provider();
    let insecure_config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer::new(&provider)))
        .with_no_client_auth();
    let builder = Builder::new().http(Http::with_tls(insecure_config)).options(|options| {
        options.auto_tls = Some(true);
        options.peer_auto_tls = Some(true);
    });
    let cluster = builder.bootstrap(2).await;
    cluster.put(1, "a", "1").await.ok();
    for id in cluster.ids() {
        assert_eq!(cluster.get(id, "a", "linearizable").await.as_deref(), Some("1"));
        assert_eq!(cluster.status(id).await.cert_expires_in_days, Some(364));
        assert_eq!(Http::new().get(cluster.addr(id), "/health").await.status, 400, "plaintext is rejected");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_certificate_from_other_ca_is_rejected() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = certificates.cluster().bootstrap(3).await;
    let other_ca = Certificates::new("untrusted");
    cluster.node(3).kill();
    other_ca.configure(cluster.node(3).options_mut());
    cluster.node(3).http = other_ca.http();
    cluster.node(3).start().await;

    cluster.leader_among(&[1, 2]).await;
    cluster.put(1, "a", "1").await.ok();
    eventually("the other nodes report the certificate error", async || {
        let members = cluster.members(1).await.members;
        let error = members.iter().find(|member| member.id == 3).and_then(|member| member.error.clone());
        let error = error.ok_or("the node is reachable")?;
        if error.contains("is not signed by a CA in") { Ok(()) } else { Err(error) }
    })
    .await;
    let local = other_ca.http().get(cluster.addr(3), "/v1/kv/a?consistency=local").await;
    assert_eq!(local.status, 404, "nothing was replicated to the node");

    cluster.node(3).kill();
    certificates.configure(cluster.node(3).options_mut());
    cluster.node(3).http = certificates.http();
    cluster.node(3).start().await;
    cluster.converge().await;
    assert_eq!(cluster.get(3, "a", "local").await.as_deref(), Some("1"));
}

/// Starts three nodes, each with its own peer certificate valid for several days.
async fn cluster_with_peer_certificates(certificates: &Certificates) -> TestCluster {
    cluster_with_peer_certificates_from(certificates.cluster(), certificates).await
}

/// Like [`cluster_with_peer_certificates`], with the options of `builder`.
async fn cluster_with_peer_certificates_from(builder: Builder, certificates: &Certificates) -> TestCluster {
    let mut cluster = builder.start(0).await;
    for id in 1..=3 {
        let (file, options) = (certificates.issue_to_peer(id, 300_000), cluster.options_mut());
        (options.peer_cert_file, options.peer_key_file) = (Some(file.clone()), Some(file));
        options.peer_trusted_ca_file = Some(certificates.path("ca.pem"));
        cluster.add_node(id).await;
    }
    let voters: Vec<_> = cluster.ids().into_iter().map(|id| (id, cluster.addr(id))).collect();
    cluster.http.post(cluster.addr(1), "/init", &json!(voters)).await.ok();
    cluster.converge().await;
    cluster
}

/// Gives these nodes short-lived certificates and waits until they expire.
async fn expire_certificates(certificates: &Certificates, cluster: &TestCluster, ids: &[u64]) {
    let mut written: Option<Instant> = None;
    eventually("the certificates have expired", async || {
        let mut days = Vec::new();
        for id in ids {
            days.push(cluster.status(*id).await.cert_expires_in_days);
        }
        // A node does not load a certificate that expired before its reload check, so reissue it if needed.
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

/// Waits until the leader logs that it stays leader despite its expired certificate.
async fn wait_for_expiry_warning(cluster: &TestCluster, leader: u64) {
    eventually("the leader logs that it stays leader", async || {
        let log = cluster.nodes[&leader].log();
        if log.contains("not yielding leadership") { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_expired_certificate_transfers_once_quorum_has_valid_ones() {
    let certificates = Certificates::new("a cluster");
    let mut cluster = cluster_with_peer_certificates(&certificates).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
    cluster.node(others[0]).kill();
    expire_certificates(&certificates, &cluster, &[leader]).await;
    wait_for_expiry_warning(&cluster, leader).await;

    // The restarted node rejects the old leader's connections.
    cluster.node(others[0]).start().await;
    let next = cluster.leader_among(&others).await;
    assert_ne!(next, leader);
    cluster.put(others[0], "a", "1").await.ok();

    certificates.issue_to_peer(leader, 300_000);
    cluster.converge().await;
    assert_eq!(cluster.get(leader, "a", "local").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_expired_certificate_stays_if_no_other_can_reach_quorum() {
    let certificates = Certificates::new("a cluster");
    let cluster = cluster_with_peer_certificates(&certificates).await;
    let leader = cluster.leader().await;
    let expired = cluster.other_than(leader);
    expire_certificates(&certificates, &cluster, &[expired]).await;
    let to_expired = json!({ "to": expired });
    let rejected = cluster.http.post(cluster.addr(leader), "/v1/leader/transfer", &to_expired).await;
    rejected.error(409, "unreachable_successor");

    expire_certificates(&certificates, &cluster, &[leader]).await;
    wait_for_expiry_warning(&cluster, leader).await;
    cluster.put(leader, "a", "1").await.ok();
    assert_eq!(cluster.status(leader).await.role, NodeRole::Leader);
}
