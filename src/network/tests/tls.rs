//! The front over TLS: what changes with it, and what must not.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use kvorum_certs::{Authority, Certified, Role, Subject};
use kvorum_tls::{Acceptor, Files, HTTP_1, PEER_PROTOCOL, Policy, Settings, Tls};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::*;
use crate::config::Limits;
use crate::network::http::server::Patience;

/// An authority, and a server that has a certificate of it for clients and for members, who must both
/// show one.
struct Secure {
    t: Fixture,
    authority: Authority,
    _dir: tempfile::TempDir,
}

fn settings(dir: &Path, authority: &Authority) -> Settings {
    let hosts = ["127.0.0.1".to_owned()];
    let subject = Subject { name: "kv1", hosts: &hosts, days: 30, ..Subject::default() };
    let own = authority.issue(&subject, Role::Member).unwrap();
    let write = |name: &str, text: &str| {
        std::fs::write(dir.join(name), text).unwrap();
        dir.join(name)
    };
    let files = Files {
        certificate: write("certificate.pem", &own.certificate),
        key: write("key.pem", &own.key),
        authorities: Some(write("authorities.pem", &authority.certified().certificate)),
        revoked: None,
    };
    Settings { party: "clients", files, requires_client_cert: true, names_users: true, ..Settings::default() }
}

impl Secure {
    fn start(setup: Setup) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new("a cluster", 30).unwrap();
        let clients = settings(dir.path(), &authority);
        let peers = Settings { party: "peers", are_members: true, ..clients.clone() };
        let policy = |settings| Some(Policy { tls: Some(Tls::load(settings).unwrap()), ..Policy::default() });
        let acceptor = Acceptor::new("http", &[HTTP_1], policy(clients), policy(peers), Arc::default());
        Self { t: Setup { acceptor: Arc::new(acceptor), ..setup }.start(), authority, _dir: dir }
    }

    fn issue(&self, role: Role) -> Certified {
        self.authority.issue(&Subject { name: "app", days: 30, ..Subject::default() }, role).unwrap()
    }

    /// A connection of somebody who shows `own` and names `protocol`.
    fn connect(&self, own: &Certified, protocol: &[u8]) -> StreamOwned<ClientConnection, TcpStream> {
        let certificate = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&self.authority.certified().certificate)).unwrap();
        let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
        let mut config = ClientConfig::builder_with_provider(kvorum_tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate(&own.certificate)], key)
            .unwrap();
        config.alpn_protocols = vec![protocol.to_vec()];
        let host = ServerName::try_from("127.0.0.1").unwrap();
        let stream = TcpStream::connect(self.t.addr()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        StreamOwned::new(ClientConnection::new(Arc::new(config), host).unwrap(), stream)
    }

    /// The answer to one request on a connection of its own.
    fn call(&self, own: &Certified, protocol: &[u8], method: &str, path: &str) -> String {
        let mut stream = self.connect(own, protocol);
        let head =
            format!("{method} {path} HTTP/1.1\r\nHost: h\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(head.as_bytes()).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("the connection is closed in order");
        answer
    }
}

#[test]
fn clients_and_members_are_answered_after_handshakes_of_their_own() {
    let secure = Secure::start(Setup::default());
    let (client, member) = (secure.issue(Role::Client), secure.issue(Role::Member));
    let answer = secure.call(&client, HTTP_1, "GET", "/v1/status");
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.contains("node_id"), "{answer}");
    let answer = secure.call(&member, PEER_PROTOCOL, "POST", "/vote");
    assert!(answer.starts_with("HTTP/1.1 4") && !answer.starts_with("HTTP/1.1 401 "), "{answer}");
    // A member's certificate alone does not make a member, nor does another way to write a path.
    for own in [&client, &member] {
        for path in ["/vote", "/%76ote", "/f%6Frward", "/%69ntroduce"] {
            let answer = secure.call(own, HTTP_1, "POST", path);
            assert!(answer.starts_with("HTTP/1.1 401 ") && answer.contains("only members"), "{answer}");
        }
    }
    let answer = secure.call(&member, PEER_PROTOCOL, "GET", "/v1/status");
    assert!(answer.starts_with("HTTP/1.1 400 ") && answer.contains("kvorum-peer"), "{answer}");
}

#[test]
fn a_client_in_plain_text_is_told_to_use_tls() {
    let secure = Secure::start(Setup::default());
    let answer = secure.t.call("GET", "/health", "");
    assert_eq!(answer.status, 400);
    assert!(answer.text().contains("https://"), "{}", answer.text());
}

#[test]
fn a_head_that_stalls_after_the_handshake_is_given_up() {
    // Actix looks at the clock twice a second, and counts from its last look.
    let patience = Patience { head: Duration::from_secs(1), ..Patience::default() };
    let secure = Secure::start(Setup { patience, ..Setup::default() });
    let own = secure.issue(Role::Client);
    for sent in [&b""[..], b"GET / HT"] {
        let mut stream = secure.connect(&own, HTTP_1);
        stream.write_all(sent).unwrap();
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock).unwrap();
        }
        // It may be told that it took too long.
        let _ = stream.read_to_end(&mut Vec::new());
    }
    // A busy machine may take longer than that for an honest one.
    eventually(|| secure.call(&own, HTTP_1, "GET", "/health").starts_with("HTTP/1.1 200 "));
}

#[test]
fn a_reader_that_takes_nothing_is_cut_off_with_tls_too() {
    let patience = Patience { stall: Duration::from_millis(100), ..Patience::default() };
    let limits = Limits { max_inflight_requests: 1, ..limits() };
    let secure = Secure::start(Setup { limits, patience, ..Setup::default() });
    secure.t.fill((0..400).map(|n| format!("{n:04}")), &vec![b'v'; 100_000]);
    let own = secure.issue(Role::Client);
    let mut stuck = secure.connect(&own, HTTP_1);
    stuck.write_all(b"GET /read-all HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    stuck.read_exact(&mut [0; 1]).unwrap();
    eventually(|| secure.call(&own, HTTP_1, "GET", "/v1/kv/0000").starts_with("HTTP/1.1 200 "));
}
