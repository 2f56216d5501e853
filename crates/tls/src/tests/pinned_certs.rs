//! Certificates that stand in the trusted file themselves, as those of a plain `openssl req -x509` do.

use kvorum_client_tls::Fault;
use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CustomExtension, DnType, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, date_time_ymd,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::*;

const SERIAL: u64 = 0xff07;

/// An authority's certificate that names a user and a host, and no usage.
fn params() -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "root");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.serial_number = Some(SERIAL.into());
    params
}

fn made(change: impl FnOnce(&mut CertificateParams)) -> Certified {
    let (mut params, key) = (params(), KeyPair::generate().unwrap());
    change(&mut params);
    Certified { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
}

fn issuer(own: &Certified) -> Issuer<'static, KeyPair> {
    Issuer::from_ca_cert_pem(&own.certificate, KeyPair::from_pem(&own.key).unwrap()).unwrap()
}

/// A certificate for another user, signed with the key of `by`.
fn signed(by: &Certified, is_ca: IsCa) -> Certified {
    let (mut params, key) = (params(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, "other");
    params.is_ca = is_ca;
    Certified { certificate: params.signed_by(&key, &issuer(by)).unwrap().pem(), key: key.serialize_pem() }
}

/// The settings of a member that shows `own` and trusts `trusted`.
fn showing(folder: &Folder, name: &str, own: &Certified, trusted: &Certified) -> Settings {
    let settings = members(folder.member(name));
    fs::write(&settings.files.certificate, &own.certificate).unwrap();
    fs::write(&settings.files.key, &own.key).unwrap();
    fs::write(settings.files.authorities.as_ref().unwrap(), &trusted.certificate).unwrap();
    settings
}

/// A listener for clients that trusts `trusted` alone.
async fn door_for(folder: &Folder, trusted: &Certified) -> Door {
    let settings = folder.member("kv1");
    folder.write("kv1-authorities.pem", &trusted.certificate);
    Door::of(&Tls::load(settings).unwrap()).await
}

async fn members_door(settings: Settings) -> Door {
    Door::new(None, Some(Policy { tls: Some(Tls::load(settings).unwrap()), allows_plain_text: false })).await
}

/// The outcome of a call between two members that share `own`, which is their trusted file too.
async fn shared(own: &Certified, host: &str, caller: Names, answering: Names) -> Result<String, String> {
    let folder = Folder::new();
    let settings = showing(&folder, "kv1", own, own);
    let door = members_door(Settings { names: answering, ..settings.clone() }).await;
    call(&Tls::load(Settings { names: caller, ..settings }).unwrap(), &door, host).await.1
}

/// The fault that a client of ours finds with a server that shows `own`.
async fn fault(own: &Certified, trusted: &Certified) -> Option<Fault> {
    let folder = Folder::new();
    let settings = Settings { requires_client_cert: false, ..showing(&folder, "kv1", own, trusted) };
    let config = kvorum_client_tls::Tls::new().ca(folder.path("kv1-authorities.pem")).config(&[]).unwrap();
    let (_, told) = Door::of(&Tls::load(settings).unwrap()).await.greet(config).await;
    told.err().map(|error| Fault::of(&error).unwrap())
}

#[track_caller]
fn assert_refused(told: &Result<String, String>, why: &str) {
    assert!(told.as_ref().is_err_and(|error| error.contains(why)), "{why}: {told:?}");
}

#[tokio::test]
async fn a_certificate_in_the_trusted_file_serves_clients_members_and_servers() {
    let folder = Folder::new();
    for own in [made(|_| ()), made(|it| it.extended_key_usages = vec![Any])] {
        let accepted = door_for(&folder, &own).await.accepts(client(&folder.authority, Some(&own))).await;
        assert_eq!(*accepted.names, ["root"]);
        assert_eq!(shared(&own, "localhost", Names::Any, Names::Any).await.as_deref(), Ok("welcome"));
        assert_eq!(fault(&own, &own).await, None);
    }
}

#[tokio::test]
async fn dates_and_usage_count_for_a_certificate_in_the_trusted_file() {
    let folder = Folder::new();
    let mut unknown = CustomExtension::from_oid_content(&[1, 3, 9999], vec![5, 0]);
    unknown.set_criticality(true);
    let ended = made(|it| it.not_after = date_time_ymd(2001, 1, 1));
    let early = made(|it| it.not_before = date_time_ymd(4000, 1, 1));
    let for_servers = made(|it| it.extended_key_usages = vec![ServerAuth]);
    for (own, cause) in [(&ended, Cause::Expired), (&early, Cause::Expired), (&for_servers, Cause::Purpose)] {
        assert_eq!(door_for(&folder, own).await.refuses(client(&folder.authority, Some(own))).await, cause);
    }
    assert_eq!(fault(&ended, &ended).await, Some(Fault::Expired(String::new())));
    assert_eq!(fault(&early, &early).await, Some(Fault::NotValidYet));
    let for_clients = made(|it| it.extended_key_usages = vec![ClientAuth]);
    assert!(fault(&for_clients, &for_clients).await.is_some());
    let strange = made(|it| it.custom_extensions.push(unknown));
    let config = posing(&folder, &strange, &strange, &rustls::version::TLS13);
    assert_eq!(door_for(&folder, &strange).await.refuses(config).await, Cause::Unreadable);
}

#[tokio::test]
async fn names_count_for_a_certificate_in_the_trusted_file() {
    let own = made(|_| ());
    assert_refused(&shared(&own, "kv2", Names::Any, Names::Any).await, "is for localhost and not for kv2");
    let (common, host) =
        (|it: &str| Names::Common(vec![it.into()]), |it: &str| Names::Hosts(vec![it.into()]));
    assert_eq!(shared(&own, "localhost", common("root"), host("localhost")).await.as_deref(), Ok("welcome"));
    for other in [common("kv2"), host("kv2")] {
        assert_refused(&shared(&own, "localhost", other.clone(), Names::Any).await, "allowed names");
        assert_refused(&shared(&own, "localhost", Names::Any, other).await, "names that it allows");
    }
    let nameless = made(|it| it.subject_alt_names.clear());
    assert_refused(&shared(&nameless, "localhost", Names::Any, Names::Any).await, "names no host");
    let told = fault(&nameless, &nameless).await.unwrap().to_string();
    assert!(told.contains("names no host") && told.contains("-addext subjectAltName="), "{told}");
}

#[tokio::test]
async fn a_certificate_in_the_trusted_file_can_be_revoked() {
    let (folder, own, then) = (Folder::new(), made(|_| ()), date_time_ymd(2020, 1, 1));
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
    let (knowing, unaware) = (showing(&folder, "kv1", &own, &own), showing(&folder, "kv2", &own, &own));
    folder.write("kv1-revoked.pem", &list.signed_by(&issuer(&own)).unwrap().pem().unwrap());
    for (caller, answering, why) in [(&knowing, &unaware, "its"), (&unaware, &knowing, "this node's")] {
        let door = members_door(answering.clone()).await;
        let (_, told) = call(&Tls::load(caller.clone()).unwrap(), &door, "localhost").await;
        assert_refused(&told, &format!("{why} certificate was revoked"));
    }
}

/// The certificate of `shown` with the key of `signer`.
fn pair(shown: &Certified, signer: &Certified) -> Arc<SingleCertAndKey> {
    let chain = vec![CertificateDer::from_pem_slice(shown.certificate.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(signer.key.as_bytes()).unwrap();
    Arc::new(CertifiedKey::new(chain, provider().key_provider.load_private_key(key).unwrap()).into())
}

/// A client that shows such a pair.
fn posing(
    folder: &Folder,
    shown: &Certified,
    signer: &Certified,
    version: &'static rustls::SupportedProtocolVersion,
) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    let authority = folder.authority.certified().certificate;
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]).unwrap();
    builder.with_root_certificates(roots).with_client_cert_resolver(pair(shown, signer))
}

#[tokio::test]
async fn a_certificate_in_the_trusted_file_is_worth_nothing_without_its_key() {
    let (folder, own, thief) = (Folder::new(), made(|_| ()), made(|_| ()));
    let door = door_for(&folder, &own).await;
    let ours = kvorum_client_tls::Tls::new().ca(folder.path("kv1-authorities.pem")).config(&[]).unwrap();
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        door.accepts(posing(&folder, &own, &own, version)).await;
        assert_eq!(door.refuses(posing(&folder, &own, &thief, version)).await, Cause::UnknownAuthority);
        for (signer, is_believed) in [(&own, true), (&thief, false)] {
            let server = rustls::ServerConfig::builder_with_provider(provider());
            let server = server.with_protocol_versions(&[version]).unwrap().with_no_client_auth();
            let server = Arc::new(server.with_cert_resolver(pair(&own, signer)));
            let (near, far) = tokio::io::duplex(1 << 16);
            let name = ServerName::try_from("localhost").unwrap();
            let calling = TlsConnector::from(Arc::new(ours.clone())).connect(name, near);
            let (answering, _) = tokio::join!(calling, tokio_rustls::TlsAcceptor::from(server).accept(far));
            assert_eq!(answering.is_ok(), is_believed);
        }
    }
}

#[tokio::test]
async fn any_other_certificate_of_an_authority_is_refused_with_the_command_for_a_good_one() {
    let (folder, own) = (Folder::new(), made(|_| ()));
    let door = door_for(&folder, &own).await;
    let mut renewed = params();
    renewed.not_after = date_time_ymd(4000, 1, 1);
    let certificate = renewed.self_signed(&KeyPair::from_pem(&own.key).unwrap()).unwrap().pem();
    let same_key = Certified { certificate, ..own.clone() };
    for other in [made(|_| ()), same_key, signed(&own, params().is_ca)] {
        let cause = door.refuses(client(&folder.authority, Some(&other))).await;
        assert_eq!(cause, Cause::Flawed(Flaw::Authority));
        let advice = cause.explain(None);
        assert!(advice.contains("CA:TRUE") && advice.ends_with("extendedKeyUsage=clientAuth`"), "{advice}");
        let told = fault(&other, &own).await.unwrap().to_string();
        assert!(told.contains("CA:TRUE") && told.contains("serverAuth"), "{told}");
    }
}

#[tokio::test]
async fn a_trusted_certificate_that_is_no_authority_signs_nothing_and_makes_no_member() {
    let (folder, authority) = (Folder::new(), made(|_| ()));
    let config = |own: &Certified| client(&folder.authority, Some(own));
    door_for(&folder, &authority).await.accepts(config(&signed(&authority, IsCa::NoCa))).await;
    let plain = made(|it| it.is_ca = IsCa::ExplicitNoCa);
    let mut chain = signed(&plain, IsCa::NoCa);
    chain.certificate += &plain.certificate;
    let told = fault(&chain, &folder.authority.certified()).await.unwrap().to_string();
    assert!(told.contains("signed by a certificate that is no authority's"), "{told}");
    for own in [
        plain,
        made(|it| it.is_ca = IsCa::NoCa),
        made(|it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
        signed(&authority, IsCa::NoCa),
    ] {
        let (door, forged) = (door_for(&folder, &own).await, signed(&own, IsCa::NoCa));
        door.accepts(config(&own)).await;
        assert_eq!(door.refuses(config(&forged)).await, Cause::UnknownAuthority);
        assert_eq!(fault(&forged, &own).await, Some(Fault::UnknownAuthority));
        let door =
            members_door(members(showing(&folder, "kv2", &folder.issue("kv2", Role::Member, &[]), &own)));
        let mut posing = config(&own);
        posing.alpn_protocols = vec![PEER_PROTOCOL.to_vec()];
        assert_eq!(door.await.refuses(posing).await, Cause::Purpose);
    }
}
