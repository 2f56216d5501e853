//! Tests of what a reloaded CRL does to open connections.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::pki_types::UnixTime;
use rustls::sign::CertifiedKey;

use super::*;

const SERIAL: u64 = 0x1234;

/// A server for clients, with its files.
struct Fixture {
    pki: TestPki,
    tls: Arc<Tls>,
    server: TestServer,
}

/// Both ends of a connection.
struct Connection {
    accepted: Stream<TcpStream>,
    _client: tokio_rustls::client::TlsStream<TcpStream>,
}

impl Fixture {
    async fn new() -> Self {
        let pki = TestPki::new();
        let tls = Tls::load(pki.member("kv1")).unwrap();
        let server = TestServer::for_clients(&tls).await;
        Self { pki, tls, server }
    }

    async fn open(&self, own: &CertAndKey) -> Connection {
        self.open_with(client(&self.pki.ca, Some(own))).await
    }

    async fn open_with(&self, config: ClientConfig) -> Connection {
        let name = ServerName::try_from("localhost").unwrap();
        let connecting = TlsConnector::from(Arc::new(config)).connect(name, self.server.dial().await);
        let (accepted, dialed) = tokio::join!(accept(&self.server), Box::pin(connecting));
        Connection { accepted, _client: dialed.unwrap() }
    }

    fn install(&self, kind: &str, text: &str) {
        self.pki.write(&format!("kv1-{kind}.pem"), text);
        assert!(matches!(reload(&self.tls), ReloadOutcome::Reloaded));
    }

    fn revoke(&self, own: &CertAndKey) {
        self.install("revoked", &self.pki.ca.revoke([own.certificate.as_str()], 30).unwrap());
    }
}

async fn accept(server: &TestServer) -> Stream<TcpStream> {
    let (stream, _) = server.listener.accept().await.unwrap();
    server.acceptor.accept(stream).await.unwrap().stream
}

async fn is_open(stream: &mut Stream<TcpStream>) -> bool {
    stream.write_all(b"x").await.is_ok()
}

fn issuer(ca: &CertificateAuthority) -> Issuer<'static, KeyPair> {
    let own = ca.cert_and_key();
    Issuer::from_ca_cert_pem(&own.certificate, KeyPair::from_pem(&own.key).unwrap()).unwrap()
}

/// Issues a certificate with the serial number [`SERIAL`], unless `change` sets another.
fn issue(ca: &CertificateAuthority, change: impl FnOnce(&mut CertificateParams)) -> CertAndKey {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.serial_number = Some(SERIAL.into());
    change(&mut params);
    CertAndKey { certificate: params.signed_by(&key, &issuer(ca)).unwrap().pem(), key: key.serialize_pem() }
}

/// Returns a CRL of `ca` that lists [`SERIAL`], and expired long ago.
fn outdated_crl(ca: &CertificateAuthority) -> String {
    let then = date_time_ymd(2020, 1, 1);
    let list = CertificateRevocationListParams {
        this_update: then,
        next_update: date_time_ymd(2020, 2, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: SERIAL.into(),
            revocation_time: then,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(&issuer(ca)).unwrap().pem().unwrap()
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Asserts that `operation` waits, and that `revoke` wakes it and makes it fail.
fn assert_interrupted<T>(operation: impl Future<Output = io::Result<T>>, revoke: impl FnOnce()) {
    let flag = Arc::<WakeFlag>::default();
    let waker = Waker::from(Arc::clone(&flag));
    let mut context = Context::from_waker(&waker);
    let mut operation = pin!(tokio::task::coop::unconstrained(operation));
    assert!(operation.as_mut().poll(&mut context).is_pending());

    revoke();
    assert!(flag.0.load(Ordering::SeqCst), "the task was not woken");
    assert!(matches!(operation.poll(&mut context), Poll::Ready(Err(_))));
}

#[tokio::test]
async fn revocation_closes_all_connections_of_that_certificate_and_no_others() {
    let t = Fixture::new().await;
    let [stolen, renewed] = [(); 2].map(|()| t.pki.issue("billing", Role::Client, &[]));
    let mut idle = t.open(&stolen).await;
    let mut busy = t.open(&stolen).await;
    let mut innocent = t.open(&renewed).await;

    assert_interrupted(idle.accepted.read_u8(), || t.revoke(&stolen));
    assert!(!is_open(&mut busy.accepted).await);
    assert!(is_open(&mut innocent.accepted).await);
}

#[tokio::test]
async fn revocation_interrupts_write_to_client_that_does_not_read() {
    let t = Fixture::new().await;
    let own = t.pki.issue("billing", Role::Client, &[]);
    let mut connection = t.open(&own).await;
    let mut endless = tokio::io::repeat(0);
    assert_interrupted(tokio::io::copy(&mut endless, &mut connection.accepted), || t.revoke(&own));
}

#[tokio::test]
async fn revocation_of_intermediate_closes_connections_below_it() {
    let t = Fixture::new().await;
    let intermediate = issue(&t.pki.ca, |params| {
        params.distinguished_name.push(DnType::CommonName, "intermediate");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    });
    let subject = Subject { name: "billing", days: 30, ..Subject::default() };
    let mut own = CertificateAuthority::load(&intermediate).unwrap().issue(&subject, Role::Client).unwrap();
    own.certificate += &intermediate.certificate;
    let mut connection = t.open(&own).await;

    t.revoke(&intermediate);
    assert!(!is_open(&mut connection.accepted).await);
}

#[tokio::test]
async fn revocation_of_pinned_certificate_by_any_ca_closes_its_connection() {
    let t = Fixture::new().await;
    let own = issue(&TestPki::new().ca, |_| ());
    t.install("authorities", &own.certificate);
    let mut connection = t.open(&own).await;

    t.install("revoked", &outdated_crl(&t.pki.ca));
    assert!(!is_open(&mut connection.accepted).await);
}

#[tokio::test]
async fn revocation_closes_connection_after_its_ca_was_removed() {
    let t = Fixture::new().await;
    let own = t.pki.issue("billing", Role::Client, &[]);
    let mut connection = t.open(&own).await;
    t.install("authorities", &TestPki::new().ca.cert_and_key().certificate);

    t.revoke(&own);
    assert!(!is_open(&mut connection.accepted).await);
}

#[tokio::test]
async fn revocation_closes_connection_that_expiry_left_open() {
    let t = Fixture::new().await;
    let expires_at = UnixTime::now().as_secs() + 5;
    let own = issue(&t.pki.ca, |params| {
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(expires_at);
    });
    let mut connection = t.open(&own).await;
    while UnixTime::now().as_secs() <= expires_at {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(t.server.rejects(client(&t.pki.ca, Some(&own))).await, HandshakeError::Expired);

    t.revoke(&t.pki.issue("other", Role::Client, &[]));
    t.install("revoked", &outdated_crl(&TestPki::new().ca));
    assert!(is_open(&mut connection.accepted).await);

    t.revoke(&own);
    assert!(!is_open(&mut connection.accepted).await);
}

#[tokio::test]
async fn revocation_needs_the_newest_list_of_the_real_ca() {
    let t = Fixture::new().await;
    let mut listed = t.open(&issue(&t.pki.ca, |_| ())).await;
    let mut innocent = t.open(&t.pki.issue("billing", Role::Client, &[])).await;

    t.pki.write("kv1-revoked.pem", "no list");
    assert!(matches!(reload(&t.tls), ReloadOutcome::Failed(_)));
    assert!(is_open(&mut listed.accepted).await);

    let twin = CertificateAuthority::new(&t.pki.dir.path().display().to_string(), 30).unwrap();
    let superseded = format!("{}{}", outdated_crl(&t.pki.ca), t.pki.ca.revoke([], 30).unwrap());
    for (what, list) in [
        ("another CA's", outdated_crl(&TestPki::new().ca)),
        ("wrongly signed", outdated_crl(&twin)),
        ("superseded", superseded),
    ] {
        t.install("revoked", &list);
        assert!(is_open(&mut listed.accepted).await, "{what}");
    }

    // As in a handshake, a list applies even after its next update was due.
    t.install("revoked", &outdated_crl(&t.pki.ca));
    assert!(!is_open(&mut listed.accepted).await);
    assert!(is_open(&mut innocent.accepted).await);
}

/// Reloads the server's files when it asks for the client's certificate, and so has already selected its configuration.
#[derive(Debug)]
struct ReloadingResolver {
    tls: Arc<Tls>,
    inner: Arc<dyn ResolvesClientCert>,
}

impl ResolvesClientCert for ReloadingResolver {
    fn resolve(&self, subjects: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        assert!(matches!(reload(&self.tls), ReloadOutcome::Reloaded));
        self.inner.resolve(subjects, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn revocation_during_handshake_closes_that_connection() {
    let t = Fixture::new().await;
    let own = t.pki.issue("billing", Role::Client, &[]);
    t.pki.write("kv1-revoked.pem", &t.pki.ca.revoke([own.certificate.as_str()], 30).unwrap());
    let mut config = client(&t.pki.ca, Some(&own));
    let inner = Arc::clone(&config.client_auth_cert_resolver);
    config.client_auth_cert_resolver = Arc::new(ReloadingResolver { tls: Arc::clone(&t.tls), inner });

    let mut connection = t.open_with(config).await;
    assert!(!is_open(&mut connection.accepted).await);
}

#[tokio::test]
async fn revocation_closes_peer_connections_in_both_directions() {
    let pki = TestPki::new();
    let [own, other] = ["kv1", "kv2"].map(|name| Tls::load(peer_settings(pki.member(name))).unwrap());
    let policy = |tls: &Arc<Tls>| Policy { tls: Some(Arc::clone(tls)), allows_plain_text: false };
    let mut connections = Vec::new();
    for (caller, callee) in [(&own, &other), (&other, &own)] {
        let server = TestServer::new(None, Some(policy(callee))).await;
        let connector = Connector::new(policy(caller), None);
        let dial = || TcpStream::connect(server.listener.local_addr().unwrap());
        let (accepted, dialed) = tokio::join!(accept(&server), connector.connect(dial, "localhost"));
        connections.push((accepted, dialed.unwrap()));
    }

    let stolen = fs::read_to_string(pki.path("kv2-certificate.pem")).unwrap();
    pki.write("kv1-revoked.pem", &pki.ca.revoke([stolen.as_str()], 30).unwrap());
    assert!(matches!(reload(&own), ReloadOutcome::Reloaded));
    assert!(!is_open(&mut connections[0].1).await, "the dialed connection");
    assert!(!is_open(&mut connections[1].0).await, "the accepted connection");
}
