//! Handshakes of peers and clients over real connections, with certificates generated for each test.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvorum_certs::{CertAndKey, CertificateAuthority, Role, Subject};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;

mod peer_names;
mod pinned_certs;
mod revocation;
mod secret;

/// Far longer than any handshake, so that a hang fails the test.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A CA and a temporary directory for certificate files.
struct TestPki {
    dir: TempDir,
    ca: CertificateAuthority,
}

impl TestPki {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::new(&dir.path().display().to_string(), 30).unwrap();
        Self { dir, ca }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn issue(&self, name: &str, role: Role, uris: &[&str]) -> CertAndKey {
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let uris: Vec<_> = uris.iter().map(|uri| (*uri).to_owned()).collect();
        let hosts = if role == Role::Member { &hosts[..] } else { &[] };
        self.ca.issue(&Subject { name, hosts, uris: &uris, days: 30 }, role).unwrap()
    }

    /// Writes a peer certificate, and returns settings that use it and require client certificates from the
    /// CA.
    fn member(&self, name: &str) -> Settings {
        let own = self.issue(name, Role::Member, &[]);
        let file = |kind: &str| format!("{name}-{kind}.pem");
        self.write(&file("certificate"), &own.certificate);
        self.write(&file("key"), &own.key);
        self.write(&file("authorities"), &self.ca.cert_and_key().certificate);
        self.write(&file("revoked"), &self.ca.revoke([], 30).unwrap());
        let files = Files {
            certificate: self.path(&file("certificate")),
            key: self.path(&file("key")),
            trusted_ca: Some(self.path(&file("authorities"))),
            crl: Some(self.path(&file("revoked"))),
        };
        Settings {
            label: "clients",
            files,
            requires_client_cert: true,
            identifies_users: true,
            ..Settings::default()
        }
    }
}

/// Builds a client that trusts `ca` and presents `own`, if given.
fn client(ca: &CertificateAuthority, own: Option<&CertAndKey>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.cert_and_key().certificate.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    match own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let chain =
                CertificateDer::pem_slice_iter(own.certificate.as_bytes()).map(Result::unwrap).collect();
            let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    }
}

/// A TCP listener with its acceptor.
struct TestServer {
    acceptor: Arc<Acceptor>,
    failures: Arc<HandshakeFailures>,
    listener: TcpListener,
}

impl TestServer {
    async fn new(clients: Option<Policy>, peers: Option<Policy>) -> Self {
        let failures = Arc::<HandshakeFailures>::default();
        let acceptor = Acceptor::new("test", &[HTTP_2, HTTP_1], clients, peers, Arc::clone(&failures));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { acceptor: Arc::new(acceptor), failures, listener }
    }

    /// Creates a server for clients only.
    async fn for_clients(tls: &Arc<Tls>) -> Self {
        Self::new(Some(Policy { tls: Some(Arc::clone(tls)), allows_plain_text: false }), None).await
    }

    async fn dial(&self) -> TcpStream {
        TcpStream::connect(self.listener.local_addr().unwrap()).await.unwrap()
    }

    /// Runs `client` while accepting one connection, and returns both results.
    async fn accept_one<T>(&self, client: impl Future<Output = T>) -> (Option<Accepted>, T) {
        let accept = async {
            let (stream, _) = self.listener.accept().await.unwrap();
            let mut accepted = self.acceptor.accept(stream).await;
            if let Some(accepted) = &mut accepted {
                accepted.stream.write_all(b"welcome").await.unwrap();
                accepted.stream.shutdown().await.unwrap();
            }
            accepted
        };
        tokio::time::timeout(TEST_TIMEOUT, async { tokio::join!(accept, client) })
            .await
            .expect("the connection timed out")
    }

    /// Connects with `config`, and returns the accepted connection and what the client read.
    async fn handshake(&self, config: ClientConfig) -> (Option<Accepted>, io::Result<String>) {
        self.accept_one(async {
            let name = ServerName::try_from("localhost").unwrap();
            let connector = TlsConnector::from(Arc::new(config));
            let mut stream = connector.connect(name, self.dial().await).await?;
            let mut received = String::new();
            stream.read_to_string(&mut received).await.map(|_| received)
        })
        .await
    }

    /// Asserts that a client is rejected, and returns the cause.
    async fn rejects(&self, config: ClientConfig) -> HandshakeError {
        let before = self.failures.counts();
        let (accepted, received) = self.handshake(config).await;
        assert!(accepted.is_none() && received.is_err(), "{accepted:?}: {received:?}");
        let counts = self.failures.counts();
        counts.into_iter().find(|count| !before.contains(count)).expect("the failure was not counted").0
    }

    /// Returns the certificate that the server presents.
    async fn presented_certificate(&self, config: ClientConfig) -> CertificateDer<'static> {
        let client = async {
            let name = ServerName::try_from("localhost").unwrap();
            let connector = TlsConnector::from(Arc::new(config));
            let mut stream = connector.connect(name, self.dial().await).await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
            stream.get_ref().1.peer_certificates().unwrap()[0].clone()
        };
        self.accept_one(client).await.1
    }

    async fn accepts(&self, config: ClientConfig) -> Accepted {
        let (accepted, received) = self.handshake(config).await;
        assert_eq!(received.unwrap(), "welcome");
        accepted.unwrap()
    }
}

/// Reloads, polling a second time if the files have just changed.
fn reload(tls: &Tls) -> ReloadOutcome {
    let reload = tls.reload();
    if matches!(reload, ReloadOutcome::Changing) { tls.reload() } else { reload }
}

#[tokio::test]
async fn client_certificate_identifies_user() {
    let pki = TestPki::new();
    let tls = Tls::load(pki.member("kv1")).unwrap();
    let server = TestServer::for_clients(&tls).await;
    let own = pki.issue("billing", Role::Client, &["spiffe://example.org/billing"]);
    let accepted = server.accepts(client(&pki.ca, Some(&own))).await;
    assert_eq!(*accepted.names, ["billing", "spiffe://example.org/billing"]);
    assert!(accepted.is_for_clients && !accepted.is_for_peers && accepted.is_authenticated);
    assert_eq!(server.rejects(client(&pki.ca, None)).await, HandshakeError::NoCertificate);
    let outsider = TestPki::new().issue("billing", Role::Client, &[]);
    assert_eq!(server.rejects(client(&pki.ca, Some(&outsider))).await, HandshakeError::UnknownCa);
    let old = Subject { name: "billing", days: 0, ..Subject::default() };
    let old = pki.ca.issue(&old, Role::Client).unwrap();
    assert_eq!(server.rejects(client(&pki.ca, Some(&old))).await, HandshakeError::Expired);
}

#[tokio::test]
async fn certificate_names_are_ignored_unless_enabled() {
    let pki = TestPki::new();
    let tls = Tls::load(Settings { identifies_users: false, ..pki.member("kv1") }).unwrap();
    let own = pki.issue("billing", Role::Client, &[]);
    assert!(TestServer::for_clients(&tls).await.accepts(client(&pki.ca, Some(&own))).await.names.is_empty());
}

#[tokio::test]
async fn reload_applies_each_changed_file() {
    let pki = TestPki::new();
    let tls = Tls::load(pki.member("kv1")).unwrap();
    let server = TestServer::for_clients(&tls).await;
    let own = pki.issue("billing", Role::Client, &[]);
    let config = || client(&pki.ca, Some(&own));
    assert!(matches!(reload(&tls), ReloadOutcome::Unchanged));

    let first = server.presented_certificate(config()).await;

    // Replace the certificate, then the key.
    let next = pki.issue("kv1", Role::Member, &[]);
    pki.write("kv1-certificate.pem", &next.certificate);
    assert!(matches!(tls.reload(), ReloadOutcome::Changing), "certificate and key briefly mismatch");
    pki.write("kv1-key.pem", &next.key);
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    assert_eq!(tls.reload_failures(), 0);
    let second = server.presented_certificate(config()).await;
    let next = CertificateDer::from_pem_slice(next.certificate.as_bytes()).unwrap();
    assert!(second != first && second == next);

    // The revocation list.
    let revoked = pki.ca.revoke([own.certificate.as_str()], 30).unwrap();
    pki.write("kv1-revoked.pem", &revoked);
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    assert_eq!(server.rejects(config()).await, HandshakeError::Revoked);
    pki.write("kv1-revoked.pem", &pki.ca.revoke([], 30).unwrap());
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    server.accepts(config()).await;

    // A CRL appended after an older one.
    let none = pki.ca.revoke([], 30).unwrap();
    let revoked = pki.ca.revoke([own.certificate.as_str()], 30).unwrap();
    pki.write("kv1-revoked.pem", &format!("{none}{revoked}"));
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    assert_eq!(server.rejects(config()).await, HandshakeError::Revoked);

    // A CRL from a different CA with the same name.
    let twin = CertificateAuthority::new(&pki.dir.path().display().to_string(), 30).unwrap();
    pki.write("kv1-revoked.pem", &twin.revoke([], 30).unwrap());
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    assert_eq!(server.rejects(config()).await, HandshakeError::RevocationList);

    // The trusted CAs.
    pki.write("kv1-revoked.pem", &none);
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    let other = TestPki::new();
    pki.write("kv1-authorities.pem", &other.ca.cert_and_key().certificate);
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    assert_eq!(server.rejects(config()).await, HandshakeError::UnknownCa);
    let theirs = other.issue("billing", Role::Client, &[]);
    server.accepts(client(&pki.ca, Some(&theirs))).await;

    // A half-written file is not applied, even though it is valid.
    let own = pki.ca.cert_and_key().certificate;
    pki.write("kv1-authorities.pem", &own);
    assert!(matches!(tls.reload(), ReloadOutcome::Changing));
    server.accepts(client(&pki.ca, Some(&theirs))).await;
    pki.write("kv1-authorities.pem", &format!("{own}{}", other.ca.cert_and_key().certificate));
    assert!(matches!(tls.reload(), ReloadOutcome::Changing));
    assert!(matches!(tls.reload(), ReloadOutcome::Reloaded));
    server.accepts(client(&pki.ca, Some(&theirs))).await;
    server.accepts(config()).await;
}

#[tokio::test]
async fn reload_keeps_previous_files_on_error() {
    let pki = TestPki::new();
    let tls = Tls::load(pki.member("kv1")).unwrap();
    let server = TestServer::for_clients(&tls).await;
    let own = pki.issue("billing", Role::Client, &[]);
    for (nth, name) in (1..).zip(["certificate", "key", "authorities", "revoked"]) {
        let path = pki.path(&format!("kv1-{name}.pem"));
        let before = fs::read(&path).unwrap();
        for broken in [None, Some(""), Some("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")]
        {
            match broken {
                None => fs::remove_file(&path).unwrap(),
                Some(text) => fs::write(&path, text).unwrap(),
            }
            let ReloadOutcome::Failed(error) = reload(&tls) else {
                panic!("{name} with {broken:?} was accepted")
            };
            assert!(error.to_string().contains(&format!("kv1-{name}.pem")), "{error}");
            server.accepts(client(&pki.ca, Some(&own))).await;
        }
        assert!(tls.reload_failures() >= nth, "{name}");
        fs::write(&path, before).unwrap();
        assert!(matches!(reload(&tls), ReloadOutcome::Unchanged));
    }
}

#[tokio::test]
async fn reload_keeps_good_certificate_over_unacceptable_one() {
    let pki = TestPki::new();
    let tls = Tls::load(pki.member("kv1")).unwrap();
    let server = TestServer::for_clients(&tls).await;
    let own = pki.issue("billing", Role::Client, &[]);
    let first = server.presented_certificate(client(&pki.ca, Some(&own))).await;
    let expired = Subject { name: "kv1", hosts: &["localhost".to_owned()], days: 0, ..Subject::default() };
    let expired = pki.ca.issue(&expired, Role::Member).unwrap();
    for (pair, expected) in [(expired, "expired"), (pki.issue("kv1", Role::Client, &[]), "serverAuth")] {
        pki.write("kv1-certificate.pem", &pair.certificate);
        pki.write("kv1-key.pem", &pair.key);
        let ReloadOutcome::Failed(error) = reload(&tls) else { panic!("the certificate was accepted") };
        assert!(error.to_string().contains(expected), "{error}");
        assert!(server.presented_certificate(client(&pki.ca, Some(&own))).await == first);
    }
}

/// Returns whether `tls` presents a certificate from the CA of `pki`, and accepts one.
async fn uses_ca_of(tls: &Arc<Tls>, pki: &TestPki) -> bool {
    let own = pki.issue("kv2", Role::Member, &[]);
    TestServer::for_clients(tls).await.accepts(client(&pki.ca, Some(&own))).await.is_authenticated
}

#[tokio::test]
async fn peer_changes_its_ca_only_once_all_files_fit_together() {
    let orders = (0..256).map(|number| [0, 2, 4, 6].map(|shift| (number >> shift) & 3));
    for order in orders.filter(|order| (0..4).all(|step| order.contains(&step))) {
        let (old, new) = (TestPki::new(), TestPki::new());
        let settings = peer_settings(old.member("kv1"));
        let other_files = Files { trusted_ca: None, crl: None, ..old.member("dialer").files };
        let tls = Tls::load(Settings { other_files: Some(other_files), ..settings }).unwrap();
        let (member, dialer) = (new.issue("kv1", Role::Member, &[]), new.issue("kv1", Role::Client, &[]));
        let steps = [
            vec![("kv1-authorities.pem", new.ca.cert_and_key().certificate)],
            vec![("kv1-certificate.pem", member.certificate), ("kv1-key.pem", member.key)],
            vec![("dialer-certificate.pem", dialer.certificate)],
            vec![("dialer-key.pem", dialer.key)],
        ];

        for step in order {
            assert!(uses_ca_of(&tls, &old).await, "{order:?}, before {step}");
            for (name, text) in &steps[step] {
                old.write(name, text);
            }
            if let ReloadOutcome::Failed(error) = reload(&tls) {
                assert!(error.to_string().contains("matching"), "{error}");
            }
        }
        assert!(uses_ca_of(&tls, &new).await && tls.reload_failures() > 0, "{order:?}");
    }
}

#[tokio::test]
async fn peer_keeps_the_revocations_of_a_ca_that_it_still_trusts() {
    let (old, new) = (TestPki::new(), TestPki::new());
    let tls = Tls::load(peer_settings(old.member("kv1"))).unwrap();
    let server = TestServer::for_clients(&tls).await;
    let revoked = old.issue("kv2", Role::Member, &[]);
    old.write("kv1-authorities.pem", &new.ca.cert_and_key().certificate);

    // The old CA's list applies, and then stays.
    for list in [old.ca.revoke([revoked.certificate.as_str()], 30), new.ca.revoke([], 30)] {
        old.write("kv1-revoked.pem", &list.unwrap());
        assert!(matches!(reload(&tls), ReloadOutcome::Failed(Error::Untrusted { .. })));
        assert_eq!(server.rejects(client(&old.ca, Some(&revoked))).await, HandshakeError::Revoked);
    }

    let member = new.issue("kv1", Role::Member, &[]);
    old.write("kv1-certificate.pem", &member.certificate);
    old.write("kv1-key.pem", &member.key);
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
    assert!(matches!(reload(&tls), ReloadOutcome::Unchanged));
}

#[test]
fn peer_keeps_its_certificate_over_one_with_a_name_that_is_not_allowed() {
    let pki = TestPki::new();
    let names = AllowedNames::Common(vec!["kv1".to_owned()]);
    let tls = Tls::load(Settings { names, ..peer_settings(pki.member("kv1")) }).unwrap();
    let renamed = pki.issue("kv2", Role::Member, &[]);
    pki.write("kv1-certificate.pem", &renamed.certificate);
    pki.write("kv1-key.pem", &renamed.key);
    assert!(matches!(reload(&tls), ReloadOutcome::Failed(Error::Untrusted { .. })));
}

#[test]
fn peer_reloads_the_documented_rotation_its_own_revocation_and_files_that_never_fitted() {
    let (old, new) = (TestPki::new(), TestPki::new());
    let [old_ca, new_ca] = [&old, &new].map(|pki| pki.ca.cert_and_key().certificate);
    let tls = Tls::load(peer_settings(old.member("kv1"))).unwrap();
    let install = |tls: &Tls, files: &[(&str, &str)]| {
        for (kind, text) in files {
            old.write(&format!("kv1-{kind}.pem"), text);
        }
        assert!(matches!(reload(tls), ReloadOutcome::Reloaded), "{:?}", files[0].0);
    };

    let member = new.issue("kv1", Role::Member, &[]);
    install(&tls, &[("authorities", &format!("{old_ca}{new_ca}"))]);
    install(&tls, &[("certificate", &member.certificate), ("key", &member.key)]);
    install(&tls, &[("authorities", &new_ca)]);
    install(&tls, &[("revoked", &new.ca.revoke([member.certificate.as_str()], 30).unwrap())]);

    // Its CA file need only have the CAs of the other members.
    old.write("kv1-authorities.pem", &old_ca);
    let tls = Tls::load(tls.settings().clone()).unwrap();
    install(&tls, &[("authorities", &TestPki::new().ca.cert_and_key().certificate)]);
}

#[tokio::test]
async fn invalid_crl_does_not_block_certificate_reload() {
    let pki = TestPki::new();
    let tls = Tls::load(pki.member("kv1")).unwrap();
    pki.write("kv1-revoked.pem", "x");
    assert!(matches!(reload(&tls), ReloadOutcome::Failed(_)));
    assert!(matches!(reload(&tls), ReloadOutcome::Failed(_)));
    assert_eq!(tls.reload_failures(), 1, "the failure is reported once");
    let next = pki.issue("kv1", Role::Member, &[]);
    pki.write("kv1-certificate.pem", &next.certificate);
    pki.write("kv1-key.pem", &next.key);
    assert!(matches!(reload(&tls), ReloadOutcome::Failed(_)));
    assert_eq!(tls.reload_failures(), 2, "and again with the next change");
    let own = pki.issue("billing", Role::Client, &[]);
    let presented =
        TestServer::for_clients(&tls).await.presented_certificate(client(&pki.ca, Some(&own))).await;
    assert!(presented == CertificateDer::from_pem_slice(next.certificate.as_bytes()).unwrap());
}

#[tokio::test]
async fn reload_detects_symlink_swap() {
    let pki = TestPki::new();
    let settings = pki.member("kv1");
    let next = pki.issue("kv1", Role::Member, &[]);
    for (version, pair) in [("a", None), ("b", Some(&next))] {
        fs::create_dir(pki.path(version)).unwrap();
        for (name, text) in [("certificate", pair.map(|it| &it.certificate)), ("key", pair.map(|it| &it.key))]
        {
            let from = pki.path(&format!("kv1-{name}.pem"));
            let text = text.map_or_else(|| fs::read_to_string(from).unwrap(), Clone::clone);
            pki.write(&format!("{version}/{name}.pem"), &text);
        }
    }
    std::os::unix::fs::symlink("a", pki.path("data")).unwrap();
    let (certificate, key) = (pki.path("data/certificate.pem"), pki.path("data/key.pem"));
    let files = Files { certificate, key, ..settings.files.clone() };
    let tls = Tls::load(Settings { files, ..settings }).unwrap();
    std::os::unix::fs::symlink("b", pki.path("next")).unwrap();
    fs::rename(pki.path("next"), pki.path("data")).unwrap();
    assert!(matches!(reload(&tls), ReloadOutcome::Reloaded));
}

#[tokio::test]
async fn name_allowlist_rejects_other_certificates() {
    let pki = TestPki::new();
    let names = |names| Settings { names, ..pki.member("kv1") };
    let text = |text: &str| vec!["other".to_owned(), text.to_owned()];
    let config = |own: &CertAndKey| client(&pki.ca, Some(own));
    let (member, app) = (pki.issue("kv2", Role::Member, &[]), pki.issue("app", Role::Client, &[]));

    let server = TestServer::for_clients(&Tls::load(names(AllowedNames::Common(text("kv2")))).unwrap()).await;
    server.accepts(config(&member)).await;
    assert_eq!(server.rejects(config(&app)).await, HandshakeError::NameNotAllowed);

    let server =
        TestServer::for_clients(&Tls::load(names(AllowedNames::Hosts(text("localhost")))).unwrap()).await;
    server.accepts(config(&member)).await;
    assert_eq!(server.rejects(config(&app)).await, HandshakeError::NameNotAllowed);
}

#[tokio::test]
async fn tls_version_below_minimum_is_rejected() {
    let pki = TestPki::new();
    let settings = Settings { requires_client_cert: false, ..pki.member("kv1") };
    let old = || {
        let builder = ClientConfig::builder_with_provider(provider());
        let mut roots = RootCertStore::empty();
        let ca = pki.ca.cert_and_key().certificate;
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS12]).unwrap();
        builder.with_root_certificates(roots).with_no_client_auth()
    };
    TestServer::for_clients(&Tls::load(settings.clone()).unwrap()).await.accepts(old()).await;
    let server =
        TestServer::for_clients(&Tls::load(Settings { min_version: Version::Tls13, ..settings }).unwrap())
            .await;
    assert_eq!(server.rejects(old()).await, HandshakeError::Version);
    server.accepts(client(&pki.ca, None)).await;
}

#[tokio::test]
async fn only_allowed_cipher_suites_and_versions_are_negotiated() {
    const ALLOWED: &str = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256";
    let pki = TestPki::new();
    let peer = |max_version, suite: Option<&str>| {
        let cipher_suites = suite.map(|suite| vec![suite.to_owned()]);
        Tls::load(Settings { max_version, cipher_suites, ..peer_settings(pki.member("kv1")) }).unwrap()
    };
    let (any, old) = (|| peer(None, None), Some(Version::Tls12));
    for (acceptor, dialer, expected) in [
        (peer(old, Some(ALLOWED)), any(), Some(ALLOWED)),
        (any(), peer(old, Some(ALLOWED)), Some(ALLOWED)),
        (peer(None, Some(ALLOWED)), any(), Some("TLS13_AES_256_GCM_SHA384")),
        (peer(None, Some(ALLOWED)), peer(old, Some("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256")), None),
    ] {
        let server =
            TestServer::new(None, Some(Policy { tls: Some(acceptor), allows_plain_text: false })).await;
        let negotiated = connect_as_peer(&dialer, &server, "localhost").await.0.and_then(|accepted| {
            let Stream::Tls(stream) = accepted.stream else { return None };
            stream.get_ref().1.negotiated_cipher_suite()?.suite().as_str()
        });
        assert_eq!(negotiated, expected);
    }
}

#[test]
fn unsupported_curve_is_named() {
    const P521: &str = include_str!("../tests/p521.pem");
    let pki = TestPki::new();
    for files in [&["kv1-certificate.pem", "kv1-key.pem"][..], &["kv1-authorities.pem"]] {
        let settings = pki.member("kv1");
        for file in files {
            pki.write(file, P521);
        }
        let error = Tls::load(settings).unwrap_err().to_string();
        assert!(error.contains("the curve P-521 are not supported; use ECDSA"), "{error}");
    }
    for usable in [&pki.ca.cert_and_key().certificate, include_str!("../tests/rsa-ca.pem")] {
        let settings = pki.member("kv1");
        pki.write("kv1-authorities.pem", &format!("{P521}{usable}"));
        Tls::load(settings).expect("one usable CA is enough");
    }
}

#[tokio::test]
async fn plaintext_http1_client_gets_readable_error() {
    let pki = TestPki::new();
    let server = TestServer::for_clients(&Tls::load(pki.member("kv1")).unwrap()).await;
    let send = async |bytes: &[u8]| {
        let mut stream = server.dial().await;
        stream.write_all(bytes).await.unwrap();
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response).await;
        response
    };
    let request =
        [b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\nContent-Length: 9000\r\n\r\n", &[b'v'; 9_000][..]].concat();
    let (accepted, response) = server.accept_one(send(&request)).await;
    assert!(
        accepted.is_none() && response.starts_with("HTTP/1.1 400 ") && response.contains("https://"),
        "{response}"
    );
    assert!(response.contains("\r\nContent-Length: "), "{response}");
    let (accepted, response) = server.accept_one(send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")).await;
    assert!(accepted.is_none() && response.is_empty(), "{response}");
    assert_eq!(server.failures.counts(), [(HandshakeError::PlainText, 2)]);
}

#[tokio::test]
async fn tcp_health_check_is_not_counted_as_failure() {
    let pki = TestPki::new();
    let server = TestServer::for_clients(&Tls::load(pki.member("kv1")).unwrap()).await;
    let (accepted, ()) = server.accept_one(async { drop(server.dial().await) }).await;
    assert!(accepted.is_none() && server.failures.counts().is_empty());
}

#[tokio::test]
async fn stalled_handshake_times_out() {
    let pki = TestPki::new();
    let tls = Some(Tls::load(pki.member("kv1")).unwrap());
    let failures = Arc::<HandshakeFailures>::default();
    let clients = Some(Policy { tls, allows_plain_text: false });
    let acceptor = Acceptor::new("test", &[HTTP_1], clients, None, Arc::clone(&failures));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = TestServer {
        acceptor: Arc::new(acceptor.with_handshake_timeout(Duration::from_millis(50))),
        failures,
        listener,
    };
    for first in [&[][..], &[0x16], &[0x16, 3, 1, 2, 0, 1]] {
        let silent = async {
            let mut stream = server.dial().await;
            stream.write_all(first).await.unwrap();
            let _ = stream.read(&mut [0]).await;
        };
        assert!(server.accept_one(silent).await.0.is_none());
    }
    assert_eq!(server.failures.counts(), [(HandshakeError::Timeout, 3)]);
}

/// Connects to `server` as a peer, and returns the accepted connection and what the peer read.
async fn connect_as_peer(
    caller: &Arc<Tls>,
    server: &TestServer,
    host: &str,
) -> (Option<Accepted>, Result<String, String>) {
    let connector = Connector::new(Policy { tls: Some(Arc::clone(caller)), allows_plain_text: false }, None);
    server
        .accept_one(async {
            let dial = || TcpStream::connect(server.listener.local_addr().unwrap());
            let mut stream = connector.connect(dial, host).await.map_err(|error| error.to_string())?;
            let mut received = String::new();
            match stream.read_to_string(&mut received).await {
                Ok(_) => Ok(received),
                Err(error) => Err(certificate_rejection(&error)
                    .map_or_else(|| error.to_string(), |rejection| rejection.reason.to_owned())),
            }
        })
        .await
}

fn peer_settings(settings: Settings) -> Settings {
    Settings { label: "peers", for_peers: true, identifies_users: false, ..settings }
}

#[tokio::test]
async fn shared_port_distinguishes_peers_from_clients() {
    let pki = TestPki::new();
    let policy =
        |settings| Some(Policy { tls: Some(Tls::load(settings).unwrap()), allows_plain_text: false });
    let server = TestServer::new(policy(pki.member("kv1")), policy(peer_settings(pki.member("kv1")))).await;
    let app = pki.issue("app", Role::Client, &[]);
    let accepted = server.accepts(client(&pki.ca, Some(&app))).await;
    assert!(accepted.is_for_clients && !accepted.is_for_peers);
    let member = Tls::load(peer_settings(pki.member("kv2"))).unwrap();
    let (accepted, received) = connect_as_peer(&member, &server, "localhost").await;
    assert_eq!(received.as_deref(), Ok("welcome"));
    let accepted = accepted.unwrap();
    assert!(accepted.is_for_peers && !accepted.is_for_clients);

    // A client certificate is not valid for a peer, even though the same CA signed it.
    let mut impostor = client(&pki.ca, Some(&app));
    impostor.alpn_protocols = vec![PEER_PROTOCOL.to_vec()];
    assert_eq!(server.rejects(impostor).await, HandshakeError::KeyUsage);
}

#[tokio::test]
async fn peer_handshake_errors_name_the_cause() {
    let pki = TestPki::new();
    let member = |name: &str| peer_settings(pki.member(name));
    let load = |settings| Tls::load(settings).unwrap();
    let server_with =
        async |tls| TestServer::new(None, Some(Policy { tls: Some(tls), allows_plain_text: false })).await;
    let (first, second) = (load(member("kv1")), load(member("kv2")));
    let server = server_with(Arc::clone(&first)).await;

    let (_, received) = connect_as_peer(&second, &server, "kv1.example.org").await;
    let error = received.unwrap_err();
    assert!(error.contains("is for localhost, 127.0.0.1 and not for kv1.example.org"), "{error}");

    let outsider = TestPki::new();
    let theirs = load(peer_settings(outsider.member("kv3")));
    let (_, received) = connect_as_peer(&theirs, &server, "localhost").await;
    assert!(received.as_ref().is_err_and(|error| error.contains("kv3-authorities.pem")), "{received:?}");
    // The outsider now trusts the cluster's CA, but not the other way round.
    outsider.write("kv3-authorities.pem", &pki.ca.cert_and_key().certificate);
    let theirs = load(theirs.settings().clone());
    let (_, received) = connect_as_peer(&theirs, &server, "localhost").await;
    assert!(received.as_ref().is_err_and(|error| error.contains("does not trust the CA")), "{received:?}");

    // The CRL also applies to dialed peers.
    let own = fs::read_to_string(pki.path("kv1-certificate.pem")).unwrap();
    pki.write("kv2-revoked.pem", &pki.ca.revoke([own.as_str()], 30).unwrap());
    assert!(matches!(reload(&second), ReloadOutcome::Reloaded));
    let (_, received) = connect_as_peer(&second, &server, "localhost").await;
    assert!(received.as_ref().is_err_and(|error| error.contains("revoked")), "{received:?}");

    let strict = load(Settings { names: AllowedNames::Common(vec!["kv9".to_owned()]), ..member("kv4") });
    let (_, received) = connect_as_peer(&strict, &server, "localhost").await;
    assert!(received.as_ref().is_err_and(|error| error.contains("allowed names")), "{received:?}");
}

#[tokio::test]
async fn plaintext_peer_and_tls_client_share_a_port() {
    let pki = TestPki::new();
    let tls = |settings| Some(Tls::load(settings).unwrap());
    let clients = Policy { tls: tls(pki.member("kv1")), allows_plain_text: false };
    let peers = Policy { tls: tls(peer_settings(pki.member("kv1"))), allows_plain_text: true };
    let server = TestServer::new(Some(clients), Some(peers)).await;
    let (accepted, ()) = server
        .accept_one(async {
            let mut stream = server.dial().await;
            stream.write_all(b"POST /vote HTTP/1.1\r\n\r\n").await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        })
        .await;
    let accepted = accepted.unwrap();
    assert!(accepted.is_for_peers && !accepted.is_for_clients && matches!(accepted.stream, Stream::Plain(_)));
    let own = pki.issue("app", Role::Client, &[]);
    server.accepts(client(&pki.ca, Some(&own))).await;
}

#[tokio::test]
async fn self_signed_certificate_is_reused_until_stale() {
    use std::os::unix::fs::PermissionsExt as _;

    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = (dir.path().join("tls/peer.pem"), dir.path().join("tls/peer-key.pem"));
    let files = Files { certificate: certificate.clone(), key: key.clone(), trusted_ca: None, crl: None };
    let own = |days, hosts: &[&str]| {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let self_signed = Some(SelfSigned { hosts, days });
        peer_settings(Settings { files: files.clone(), self_signed, ..Settings::default() })
    };
    let tls = Tls::load(own(365, &["127.0.0.1", "no host"])).unwrap();
    assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    assert!((364..=365).contains(&tls.days_left()));
    let first = fs::read(&certificate).unwrap();
    Tls::load(own(365, &["127.0.0.1"])).unwrap();
    assert_eq!(fs::read(&certificate).unwrap(), first);
    // Regenerated for a new host name, and when less than a tenth of the lifetime remains.
    for settings in [own(365, &["127.0.0.1", "kv1"]), own(3_651, &["kv1"])] {
        let before = fs::read(&certificate).unwrap();
        Tls::load(settings).unwrap();
        assert_ne!(fs::read(&certificate).unwrap(), before);
    }

    // Connections to peers are encrypted but not verified.
    let server = TestServer::new(None, Some(Policy { tls: Some(tls), allows_plain_text: false })).await;
    let outsider = TestPki::new();
    let settings =
        Settings { self_signed: Some(SelfSigned::default()), ..peer_settings(outsider.member("kv2")) };
    let files = Files { trusted_ca: None, crl: None, ..settings.files.clone() };
    let other = Tls::load(Settings { files, requires_client_cert: false, ..settings }).unwrap();
    assert_eq!(connect_as_peer(&other, &server, "elsewhere").await.1.as_deref(), Ok("welcome"));
}

#[test]
fn load_error_names_invalid_file() {
    let pki = TestPki::new();
    let settings = pki.member("kv1");
    let load_error = |change: &dyn Fn(&mut Files)| {
        let mut settings = settings.clone();
        change(&mut settings.files);
        Tls::load(settings).unwrap_err().to_string()
    };
    let missing = load_error(&|files| files.certificate = pki.path("none.pem"));
    assert!(missing.contains("none.pem cannot be read: No such file"), "{missing}");
    let own = pki.issue("kv2", Role::Member, &[]);
    pki.write("other-key.pem", &own.key);
    let other = load_error(&|files| files.key = pki.path("other-key.pem"));
    assert!(other.contains("does not match the certificate"), "{other}");
    let swapped = load_error(&|files| files.key = files.certificate.clone());
    assert!(swapped.contains("contains no unencrypted private key"), "{swapped}");
}
