//! The HTTP API over TLS: what TLS changes, and what it must not.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use kvorum_certs::{CertAndKey, CertificateAuthority, Role, Subject};
use kvorum_config::Limits;
use kvorum_tls::{Acceptor, Files, HTTP_1, PEER_PROTOCOL, Policy, Settings, Tls};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::*;
use crate::network::http::server::Timeouts;

/// A CA, and a server that uses a certificate from it and requires mTLS of both clients and peers.
struct TlsFixture {
    t: Fixture,
    ca: CertificateAuthority,
    _dir: tempfile::TempDir,
}

fn settings(dir: &Path, ca: &CertificateAuthority) -> Settings {
    let hosts = ["127.0.0.1".to_owned()];
    let subject = Subject { name: "kv1", hosts: &hosts, days: 30, ..Subject::default() };
    let identity = ca.issue(&subject, Role::Member).unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(dir.join(name), text).unwrap();
        dir.join(name)
    };
    let files = Files {
        certificate: write("certificate.pem", &identity.certificate),
        key: write("key.pem", &identity.key),
        trusted_ca: Some(write("authorities.pem", &ca.cert_and_key().certificate)),
        crl: None,
    };
    Settings {
        label: "clients",
        files,
        requires_client_cert: true,
        identifies_users: true,
        ..Settings::default()
    }
}

impl TlsFixture {
    fn start(setup: Setup) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::new("a cluster", 30).unwrap();
        let clients = settings(dir.path(), &ca);
        let peers = Settings { label: "peers", for_peers: true, ..clients.clone() };
        let policy = |settings| Some(Policy { tls: Some(Tls::load(settings).unwrap()), ..Policy::default() });
        let acceptor = Acceptor::new("http", &[HTTP_1], policy(clients), policy(peers), Arc::default());
        Self { t: Setup { acceptor: Arc::new(acceptor), ..setup }.start(), ca, _dir: dir }
    }

    fn issue(&self, role: Role) -> CertAndKey {
        self.ca.issue(&Subject { name: "app", days: 30, ..Subject::default() }, role).unwrap()
    }

    /// Connects with the client certificate `identity`, offering `protocol` through ALPN.
    fn connect(&self, identity: &CertAndKey, protocol: &[u8]) -> StreamOwned<ClientConnection, TcpStream> {
        let certificate = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.ca.cert_and_key().certificate)).unwrap();
        let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
        let mut config = ClientConfig::builder_with_provider(kvorum_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate(&identity.certificate)], key)
            .unwrap();
        config.alpn_protocols = vec![protocol.to_vec()];
        let host = ServerName::try_from("127.0.0.1").unwrap();
        let stream = TcpStream::connect(self.t.addr()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        StreamOwned::new(ClientConnection::new(Arc::new(config), host).unwrap(), stream)
    }

    /// Sends one request on a new connection and returns the raw response.
    fn request(&self, identity: &CertAndKey, protocol: &[u8], method: &str, path: &str) -> String {
        let mut stream = self.connect(identity, protocol);
        let head =
            format!("{method} {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("the connection closes cleanly");
        response
    }
}

#[test]
fn client_and_peer_routes_require_matching_handshake() {
    let tls = TlsFixture::start(Setup::default());
    let (client, member) = (tls.issue(Role::Client), tls.issue(Role::Member));
    let response = tls.request(&client, HTTP_1, "GET", "/v1/status");
    assert!(response.starts_with("HTTP/1.1 200 ") && response.contains("node_id"), "{response}");
    let response = tls.request(&member, PEER_PROTOCOL, "POST", "/vote");
    assert!(response.starts_with("HTTP/1.1 4") && !response.starts_with("HTTP/1.1 401 "), "{response}");
    // Neither a member certificate alone nor a percent-encoded path gives access to peer routes.
    for identity in [&client, &member] {
        for path in ["/vote", "/%76ote", "/f%6Frward", "/%68andshake"] {
            let response = tls.request(identity, HTTP_1, "POST", path);
            assert!(response.starts_with("HTTP/1.1 401 ") && response.contains("only members"), "{response}");
        }
    }
    let response = tls.request(&member, PEER_PROTOCOL, "GET", "/v1/status");
    assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("kvorum-peer"), "{response}");
}

#[test]
fn plaintext_client_gets_https_hint() {
    let tls = TlsFixture::start(Setup::default());
    let response = tls.t.request("GET", "/health", "");
    assert_eq!(response.status, 400);
    assert!(response.text().contains("https://"), "{}", response.text());
}

#[test]
fn header_timeout_applies_after_tls_handshake() {
    // Actix updates its clock twice a second and measures timeouts from the last update.
    let timeouts = Timeouts { headers: Duration::from_secs(1), ..Timeouts::default() };
    let tls = TlsFixture::start(Setup { timeouts, ..Setup::default() });
    let identity = tls.issue(Role::Client);
    for sent in [&b""[..], b"GET / HT"] {
        let mut stream = tls.connect(&identity, HTTP_1);
        stream.write_all(sent).unwrap();
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock).unwrap();
        }
        // The server may send a timeout response first.
        let _ = stream.read_to_end(&mut Vec::new());
    }
    // On a busy machine, even a well-behaved request may hit the timeout.
    eventually(|| tls.request(&identity, HTTP_1, "GET", "/health").starts_with("HTTP/1.1 200 "));
}

#[test]
fn stalled_tls_reader_is_disconnected() {
    let timeouts = Timeouts { stall: Duration::from_millis(100), ..Timeouts::default() };
    let limits = Limits { max_inflight_requests: 1, ..limits() };
    let tls = TlsFixture::start(Setup { limits, timeouts, ..Setup::default() });
    tls.t.fill((0..400).map(|n| format!("{n:04}")), &vec![b'v'; 100_000]);
    let identity = tls.issue(Role::Client);
    let mut stuck = tls.connect(&identity, HTTP_1);
    stuck.write_all(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    stuck.read_exact(&mut [0; 1]).unwrap();
    eventually(|| tls.request(&identity, HTTP_1, "GET", "/v1/kv/0000").starts_with("HTTP/1.1 200 "));
}
