//! Tests of directly trusted certificates: those that appear in the CA file themselves, such as the output of
//! a plain `openssl req -x509`.

use kvorum_client_tls::TlsFault;
use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CustomExtension, DnType, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, date_time_ymd,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;

const SERIAL: u64 = 0xff07;

/// Returns parameters for a CA certificate with a user name and a host, but no key usage.
fn params() -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "root");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.serial_number = Some(SERIAL.into());
    params
}

fn self_signed_cert(change: impl FnOnce(&mut CertificateParams)) -> CertAndKey {
    let (mut params, key) = (params(), KeyPair::generate().unwrap());
    change(&mut params);
    CertAndKey { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
}

fn issuer(own: &CertAndKey) -> Issuer<'static, KeyPair> {
    Issuer::from_ca_cert_pem(&own.certificate, KeyPair::from_pem(&own.key).unwrap()).unwrap()
}

/// Returns a certificate for a different user, signed with the key of `by`.
fn signed(by: &CertAndKey, is_ca: IsCa) -> CertAndKey {
    let (mut params, key) = (params(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, "other");
    params.is_ca = is_ca;
    CertAndKey { certificate: params.signed_by(&key, &issuer(by)).unwrap().pem(), key: key.serialize_pem() }
}

/// Returns the settings of a peer that presents `own` and trusts `trusted`.
fn settings_with(pki: &TestPki, name: &str, own: &CertAndKey, trusted: &CertAndKey) -> Settings {
    let settings = peer_settings(pki.member(name));
    fs::write(&settings.files.certificate, &own.certificate).unwrap();
    fs::write(&settings.files.key, &own.key).unwrap();
    fs::write(settings.files.trusted_ca.as_ref().unwrap(), &trusted.certificate).unwrap();
    settings
}

/// Starts a server for clients that trusts only `trusted`.
async fn server_trusting(pki: &TestPki, trusted: &CertAndKey) -> TestServer {
    let settings = pki.member("kv1");
    pki.write("kv1-authorities.pem", &trusted.certificate);
    TestServer::for_clients(&Tls::load(settings).unwrap()).await
}

async fn peer_server(settings: Settings) -> TestServer {
    TestServer::new(None, Some(Policy { tls: Some(Tls::load(settings).unwrap()), allows_plain_text: false }))
        .await
}

/// Connects two peers that both use `own` as their certificate and as their CA file.
async fn connect_with_shared_cert(
    own: &CertAndKey,
    host: &str,
    client_names: AllowedNames,
    server_names: AllowedNames,
) -> Result<String, String> {
    let pki = TestPki::new();
    let settings = settings_with(&pki, "kv1", own, own);
    let server = peer_server(Settings { names: server_names, ..settings.clone() }).await;
    connect_as_peer(&Tls::load(Settings { names: client_names, ..settings }).unwrap(), &server, host).await.1
}

/// Returns the error that Kvorum's client reports for a server that presents `own`.
async fn client_error(own: &CertAndKey, trusted: &CertAndKey) -> Option<TlsFault> {
    let pki = TestPki::new();
    let settings = Settings { requires_client_cert: false, ..settings_with(&pki, "kv1", own, trusted) };
    let config = kvorum_client_tls::Tls::new().ca(pki.path("kv1-authorities.pem")).config(&[]).unwrap();
    let (_, result) = TestServer::for_clients(&Tls::load(settings).unwrap()).await.handshake(config).await;
    result.err().map(|error| TlsFault::from_error(&error).unwrap())
}

#[track_caller]
fn assert_rejected(result: &Result<String, String>, expected: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "{expected}: {result:?}");
}

#[tokio::test]
async fn pinned_certificate_works_for_clients_peers_and_servers() {
    let pki = TestPki::new();
    for own in [self_signed_cert(|_| ()), self_signed_cert(|it| it.extended_key_usages = vec![Any])] {
        let accepted = server_trusting(&pki, &own).await.accepts(client(&pki.ca, Some(&own))).await;
        assert_eq!(*accepted.names, ["root"]);
        assert_eq!(
            connect_with_shared_cert(&own, "localhost", AllowedNames::Any, AllowedNames::Any)
                .await
                .as_deref(),
            Ok("welcome")
        );
        assert_eq!(client_error(&own, &own).await, None);
    }
}

#[tokio::test]
async fn pinned_certificate_validity_and_usage_are_checked() {
    let pki = TestPki::new();
    let mut unknown = CustomExtension::from_oid_content(&[1, 3, 9999], vec![5, 0]);
    unknown.set_criticality(true);
    let expired = self_signed_cert(|it| it.not_after = date_time_ymd(2001, 1, 1));
    let early = self_signed_cert(|it| it.not_before = date_time_ymd(4000, 1, 1));
    let for_servers = self_signed_cert(|it| it.extended_key_usages = vec![ServerAuth]);
    for (own, cause) in [
        (&expired, HandshakeError::Expired),
        (&early, HandshakeError::Expired),
        (&for_servers, HandshakeError::KeyUsage),
    ] {
        assert_eq!(server_trusting(&pki, own).await.rejects(client(&pki.ca, Some(own))).await, cause);
    }
    assert_eq!(client_error(&expired, &expired).await, Some(TlsFault::Expired(String::new())));
    assert_eq!(client_error(&early, &early).await, Some(TlsFault::NotValidYet));
    let for_clients = self_signed_cert(|it| it.extended_key_usages = vec![ClientAuth]);
    assert!(client_error(&for_clients, &for_clients).await.is_some());
    let strange = self_signed_cert(|it| it.custom_extensions.push(unknown));
    let config = client_presenting(&pki, &strange, &strange, &rustls::version::TLS13);
    assert_eq!(server_trusting(&pki, &strange).await.rejects(config).await, HandshakeError::Unreadable);
}

#[tokio::test]
async fn pinned_certificate_names_are_checked() {
    let own = self_signed_cert(|_| ());
    assert_rejected(
        &connect_with_shared_cert(&own, "kv2", AllowedNames::Any, AllowedNames::Any).await,
        "is for localhost and not for kv2",
    );
    let (common, host) =
        (|it: &str| AllowedNames::Common(vec![it.into()]), |it: &str| AllowedNames::Hosts(vec![it.into()]));
    assert_eq!(
        connect_with_shared_cert(&own, "localhost", common("root"), host("localhost")).await.as_deref(),
        Ok("welcome")
    );
    for other in [common("kv2"), host("kv2")] {
        assert_rejected(
            &connect_with_shared_cert(&own, "localhost", other.clone(), AllowedNames::Any).await,
            "allowed names",
        );
        assert_rejected(
            &connect_with_shared_cert(&own, "localhost", AllowedNames::Any, other).await,
            "names that it allows",
        );
    }
    let nameless = self_signed_cert(|it| it.subject_alt_names.clear());
    assert_rejected(
        &connect_with_shared_cert(&nameless, "localhost", AllowedNames::Any, AllowedNames::Any).await,
        "names no host",
    );
    let result = client_error(&nameless, &nameless).await.unwrap().to_string();
    assert!(result.contains("names no host") && result.contains("-addext subjectAltName="), "{result}");
}

#[tokio::test]
async fn pinned_certificate_can_be_revoked() {
    let (pki, own, then) = (TestPki::new(), self_signed_cert(|_| ()), date_time_ymd(2020, 1, 1));
    let list = CertificateRevocationListParams {
        this_update: then,
        next_update: date_time_ymd(4000, 1, 1),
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
    let (with_crl, without_crl) =
        (settings_with(&pki, "kv1", &own, &own), settings_with(&pki, "kv2", &own, &own));
    pki.write("kv1-revoked.pem", &list.signed_by(&issuer(&own)).unwrap().pem().unwrap());
    for (caller, callee, expected) in
        [(&with_crl, &without_crl, "its"), (&without_crl, &with_crl, "this node's")]
    {
        let server = peer_server(callee.clone()).await;
        let (_, result) = connect_as_peer(&Tls::load(caller.clone()).unwrap(), &server, "localhost").await;
        assert_rejected(&result, &format!("{expected} certificate was revoked"));
    }
}

/// Pairs the certificate of `presented` with the key of `signer`.
fn pair(presented: &CertAndKey, signer: &CertAndKey) -> Arc<SingleCertAndKey> {
    let chain = vec![CertificateDer::from_pem_slice(presented.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(signer.key.as_bytes()).unwrap();
    Arc::new(CertifiedKey::new(chain, provider().key_provider.load_private_key(key).unwrap()).into())
}

/// Builds a client that presents the certificate of `presented` and signs with the key of `signer`.
fn client_presenting(
    pki: &TestPki,
    presented: &CertAndKey,
    signer: &CertAndKey,
    version: &'static rustls::SupportedProtocolVersion,
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    let ca = pki.ca.cert_and_key().certificate;
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]).unwrap();
    builder.with_root_certificates(roots).with_client_cert_resolver(pair(presented, signer))
}

#[tokio::test]
async fn pinned_certificate_requires_its_private_key() {
    let (pki, own, thief) = (TestPki::new(), self_signed_cert(|_| ()), self_signed_cert(|_| ()));
    let server = server_trusting(&pki, &own).await;
    let ours = kvorum_client_tls::Tls::new().ca(pki.path("kv1-authorities.pem")).config(&[]).unwrap();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        server.accepts(client_presenting(&pki, &own, &own, version)).await;
        assert_eq!(
            server.rejects(client_presenting(&pki, &own, &thief, version)).await,
            HandshakeError::UnknownCa
        );
        for (signer, is_trusted) in [(&own, true), (&thief, false)] {
            let server = rustls::ServerConfig::builder_with_provider(provider());
            let server = server.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
            let server = Arc::new(server.with_cert_resolver(pair(&own, signer)));
            let (near, far) = tokio::io::duplex(1 << 16);
            let name = ServerName::try_from("localhost").unwrap();
            let calling = TlsConnector::from(Arc::new(ours.clone())).connect(name, near);
            let (callee, _) = tokio::join!(calling, tokio_rustls::TlsAcceptor::from(server).accept(far));
            assert_eq!(callee.is_ok(), is_trusted);
        }
    }
}

#[tokio::test]
async fn unpinned_ca_certificate_is_rejected_with_advice() {
    let (pki, own) = (TestPki::new(), self_signed_cert(|_| ()));
    let server = server_trusting(&pki, &own).await;
    let mut renewed = params();
    renewed.not_after = date_time_ymd(4000, 1, 1);
    let certificate = renewed.self_signed(&KeyPair::from_pem(&own.key).unwrap()).unwrap().pem();
    let same_key = CertAndKey { certificate, ..own.clone() };
    for other in [self_signed_cert(|_| ()), same_key, signed(&own, params().is_ca)] {
        let cause = server.rejects(client(&pki.ca, Some(&other))).await;
        assert_eq!(cause, HandshakeError::BadCertificate(CertLint::CaUsedAsLeaf));
        let advice = cause.explain(None);
        assert!(advice.contains("CA:TRUE") && advice.ends_with("extendedKeyUsage=clientAuth`"), "{advice}");
        let result = client_error(&other, &own).await.unwrap().to_string();
        assert!(result.contains("CA:TRUE") && result.contains("serverAuth"), "{result}");
    }
}

#[tokio::test]
async fn pinned_leaf_cannot_sign_or_act_as_peer() {
    let (pki, ca) = (TestPki::new(), self_signed_cert(|_| ()));
    let config = |own: &CertAndKey| client(&pki.ca, Some(own));
    server_trusting(&pki, &ca).await.accepts(config(&signed(&ca, IsCa::NoCa))).await;
    let plain = self_signed_cert(|it| it.is_ca = IsCa::ExplicitNoCa);
    let mut chain = signed(&plain, IsCa::NoCa);
    chain.certificate += &plain.certificate;
    let result = client_error(&chain, &pki.ca.cert_and_key()).await.unwrap().to_string();
    assert!(result.contains("signed by a certificate that is not a CA"), "{result}");
    for own in [
        plain,
        self_signed_cert(|it| it.is_ca = IsCa::NoCa),
        self_signed_cert(|it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
        signed(&ca, IsCa::NoCa),
    ] {
        let (server, forged) = (server_trusting(&pki, &own).await, signed(&own, IsCa::NoCa));
        server.accepts(config(&own)).await;
        assert_eq!(server.rejects(config(&forged)).await, HandshakeError::UnknownCa);
        assert_eq!(client_error(&forged, &own).await, Some(TlsFault::UnknownCa));
        let server = peer_server(peer_settings(settings_with(
            &pki,
            "kv2",
            &pki.issue("kv2", Role::Member, &[]),
            &own,
        )));
        let mut impostor = config(&own);
        impostor.alpn_protocols = vec![PEER_PROTOCOL.to_vec()];
        assert_eq!(server.await.rejects(impostor).await, HandshakeError::KeyUsage);
    }
}
