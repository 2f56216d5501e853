//! The certificates of a cluster: an authority, and what it signs for members and clients.
//!
//! Everything is text in PEM. Keys are of the curve P-256, which every TLS library knows. Nothing
//! here touches a file.

mod cert_info;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData as _, RevokedCertParams, SanType,
    SerialNumber,
};
use time::{Duration, OffsetDateTime};
use x509_parser::pem::{Pem, parse_x509_pem};
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;

pub use cert_info::{Facts, Purpose};

/// How far a certificate reaches back, for machines whose clocks are behind, by their time zone too.
const LEEWAY: Duration = Duration::days(1);

/// Why a certificate could not be made.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A name, an address or a URI that can't stand in a certificate, or a key of an unknown kind.
    #[error("a certificate can't be made: {0}")]
    Unusable(#[from] rcgen::Error),
    /// The text holds no certificate.
    #[error("this is no certificate in PEM")]
    NoCertificate,
    /// The certificate is not that of an authority.
    #[error("this certificate is not that of an authority, and can't sign others")]
    NoAuthority,
    /// Certificate and key are not a pair.
    #[error("the key is not that of the certificate")]
    OtherKey,
    /// Another authority has signed a certificate.
    #[error("the certificate of {0} is signed by another authority, which alone can revoke it")]
    OtherAuthority(String),
    /// An authority can't take itself back.
    #[error("this is the certificate of the authority itself; make another authority to replace it")]
    Itself,
}

/// A certificate and its private key, both in PEM.
#[derive(Clone)]
pub struct Certified {
    /// The certificate; that of the authority is not part of it.
    pub certificate: String,
    /// The private key, in PKCS #8.
    pub key: String,
}

/// Who a certificate is for.
#[derive(Debug, Clone, Default)]
pub struct Subject<'a> {
    /// Its common name: for a client, that of its user.
    pub name: &'a str,
    /// The host names and IP addresses under which it is reached.
    pub hosts: &'a [String],
    /// Its names as URIs, such as `spiffe://example.org/billing`.
    pub uris: &'a [String],
    /// How long it is valid; with 0 it has ended already.
    pub days: u32,
}

/// The part that the owner of a certificate plays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Members are servers to everybody, and clients of each other.
    Member,
    /// Clients serve nobody.
    Client,
}

/// An authority, which signs certificates and takes them back.
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes an authority of this name, which is valid for so many days.
    ///
    /// # Errors
    /// [`Error::Unusable`] for a name that can't stand in a certificate.
    pub fn new(name: &str, days: u32) -> Result<Self, Error> {
        let key = KeyPair::generate()?;
        let mut params = params(&Subject { name, days, ..Subject::default() })?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { certificate, issuer: Issuer::new(params, key) })
    }

    /// The authority that has this certificate and this key.
    ///
    /// # Errors
    /// [`Error::Unusable`] when either is not readable, [`Error::OtherKey`] when they are not a pair, and
    /// [`Error::NoAuthority`] when the certificate is not meant for signing others.
    pub fn load(certified: &Certified) -> Result<Self, Error> {
        let key = KeyPair::from_pem(&certified.key)?;
        let pem = certificate(&certified.certificate)?;
        let own = pem.parse_x509().map_err(|_| Error::NoCertificate)?;
        if !own.is_ca() {
            return Err(Error::NoAuthority);
        }
        if own.public_key().raw != key.subject_public_key_info() {
            return Err(Error::OtherKey);
        }
        let issuer = Issuer::from_ca_cert_pem(&certified.certificate, key)?;
        Ok(Self { certificate: certified.certificate.clone(), issuer })
    }

    /// Its certificate, by which others know what it has signed, and its key.
    pub fn certified(&self) -> Certified {
        Certified { certificate: self.certificate.clone(), key: self.issuer.key().serialize_pem() }
    }

    /// Makes a key, and signs a certificate for it.
    ///
    /// # Errors
    /// [`Error::Unusable`] for names that can't stand in a certificate.
    pub fn issue(&self, subject: &Subject<'_>, role: Role) -> Result<Certified, Error> {
        let key = KeyPair::generate()?;
        let mut params = params(subject)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match role {
            Role::Member => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Role::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(Certified { certificate, key: key.serialize_pem() })
    }

    /// A list that takes these certificates back, in PEM; it is valid for so many days.
    ///
    /// # Errors
    /// [`Error::NoCertificate`] when one of them is none, and [`Error::OtherAuthority`] when this one has
    /// not signed it.
    pub fn revoke<'a>(
        &self,
        certificates: impl IntoIterator<Item = &'a str>,
        days: u32,
    ) -> Result<String, Error> {
        self.list(Vec::new(), certificates, days)
    }

    /// The same, for a list that also takes back what `earlier` does, another list in PEM.
    ///
    /// # Errors
    /// Those of [`Authority::revoke`], and [`Error::NoCertificate`] when `earlier` is no list.
    pub fn revoke_more<'a>(
        &self,
        earlier: &str,
        certificates: impl IntoIterator<Item = &'a str>,
        days: u32,
    ) -> Result<String, Error> {
        let pem = certificate(earlier)?;
        let (_, list) =
            CertificateRevocationList::from_der(&pem.contents).map_err(|_| Error::NoCertificate)?;
        let revoked = list.iter_revoked_certificates().map(|revoked| RevokedCertParams {
            serial_number: SerialNumber::from_slice(revoked.raw_serial()),
            revocation_time: revoked.revocation_date.to_datetime(),
            reason_code: None,
            invalidity_date: None,
        });
        self.list(revoked.collect(), certificates, days)
    }

    fn list<'a>(
        &self,
        mut revoked: Vec<RevokedCertParams>,
        certificates: impl IntoIterator<Item = &'a str>,
        days: u32,
    ) -> Result<String, Error> {
        let now = OffsetDateTime::now_utc();
        for text in certificates {
            let serial_number = self.serial(text)?;
            if revoked.iter().all(|known| known.serial_number != serial_number) {
                revoked.push(RevokedCertParams {
                    serial_number,
                    revocation_time: now,
                    reason_code: None,
                    invalidity_date: None,
                });
            }
        }
        let list = CertificateRevocationListParams {
            this_update: now - LEEWAY,
            next_update: now + Duration::days(days.into()),
            // It grows with each list.
            crl_number: SerialNumber::from(now.unix_timestamp().unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }

    /// The number of a certificate that this authority has signed.
    fn serial(&self, text: &str) -> Result<SerialNumber, Error> {
        let (own, other) = (certificate(&self.certificate)?, certificate(text)?);
        let own = own.parse_x509().map_err(|_| Error::NoCertificate)?;
        let other = other.parse_x509().map_err(|_| Error::NoCertificate)?;
        if other.verify_signature(Some(own.public_key())).is_err() {
            return Err(Error::OtherAuthority(other.subject().to_string()));
        }
        if other.raw_serial() == own.raw_serial() {
            return Err(Error::Itself);
        }
        Ok(SerialNumber::from_slice(other.raw_serial()))
    }
}

/// A certificate that vouches for itself: it encrypts, and proves nothing to those who don't know it.
///
/// # Errors
/// [`Error::Unusable`] for names that can't stand in a certificate.
pub fn self_signed(subject: &Subject<'_>) -> Result<Certified, Error> {
    let key = KeyPair::generate()?;
    let mut params = params(subject)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(Certified { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

fn params(subject: &Subject<'_>) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(subject.hosts)?;
    for uri in subject.uris {
        params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
    }
    let now = OffsetDateTime::now_utc();
    // The last second is a part of its time.
    let end = now + Duration::days(subject.days.into()) - Duration::seconds(1);
    (params.not_before, params.not_after) = (now - LEEWAY, end);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject.name);
    Ok(params)
}

/// The first part of a text in PEM.
fn certificate(text: &str) -> Result<Pem, Error> {
    parse_x509_pem(text.as_bytes()).map(|(_, pem)| pem).map_err(|_| Error::NoCertificate)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> Subject<'static> {
        Subject { name: "billing", days: 30, ..Subject::default() }
    }

    #[test]
    fn a_certificate_names_its_owner_and_ends_when_it_should() {
        let authority = Authority::new("a cluster", 365).unwrap();
        let hosts = ["kv1.example.org".to_owned(), "10.0.0.1".to_owned()];
        let uris = ["spiffe://example.org/kv1".to_owned()];
        let subject = Subject { name: "kv1", hosts: &hosts, uris: &uris, days: 30 };
        let member = authority.issue(&subject, Role::Member).unwrap();
        let (_, pem) = parse_x509_pem(member.certificate.as_bytes()).unwrap();
        let certificate = pem.parse_x509().unwrap();
        assert_eq!(certificate.subject().to_string(), "CN=kv1");
        assert_eq!(certificate.issuer().to_string(), "CN=a cluster");
        let names = certificate.subject_alternative_name().unwrap().unwrap();
        assert_eq!(names.value.general_names.len(), 3);
        let lasts = certificate.validity().time_to_expiration().unwrap();
        assert!(lasts > Duration::days(29) && lasts <= Duration::days(30), "{lasts}");
        assert!(certificate.validity().is_valid());
        certificate.extended_key_usage().unwrap().map(|usage| assert!(usage.value.server_auth)).unwrap();
    }

    #[test]
    fn an_authority_that_was_read_back_signs_and_revokes_as_before() {
        let first = Authority::new("a cluster", 365).unwrap();
        let again = Authority::load(&first.certified()).unwrap();
        let (kept, taken) = (first.issue(&client(), Role::Client), again.issue(&client(), Role::Client));
        let (kept, taken) = (kept.unwrap().certificate, taken.unwrap().certificate);
        let list = again.revoke([taken.as_str()], 7).unwrap();
        let (_, pem) = parse_x509_pem(list.as_bytes()).unwrap();
        let (_, list) = CertificateRevocationList::from_der(&pem.contents).unwrap();
        let revoked: Vec<_> = list.iter_revoked_certificates().map(|one| one.raw_serial().to_vec()).collect();
        assert_eq!(revoked, [first.serial(&taken).unwrap().to_bytes()]);
        assert_ne!(first.serial(&kept).unwrap(), first.serial(&taken).unwrap());
    }

    #[test]
    fn a_list_grows_and_names_nobody_twice() {
        let authority = Authority::new("a cluster", 365).unwrap();
        let issue = || authority.issue(&client(), Role::Client).unwrap().certificate;
        let (first, second) = (issue(), issue());
        let list = authority.revoke([first.as_str()], 7).unwrap();
        let list = authority.revoke_more(&list, [second.as_str(), first.as_str()], 7).unwrap();
        let facts = Facts::read(&list).unwrap();
        assert_eq!((facts[0].purpose, facts[0].issuer.as_str()), (Purpose::Revocations(2), "a cluster"));
        assert!(facts[0].days().is_some_and(|days| [6, 7].contains(&days)));
        let other = Authority::new("a cluster", 365).unwrap();
        assert!(matches!(other.revoke([first.as_str()], 7), Err(Error::OtherAuthority(_))));
        assert!(matches!(authority.revoke_more(&first, [], 7), Err(Error::NoCertificate)));
    }

    #[test]
    fn what_signs_must_be_an_authority_with_its_own_key() {
        let (one, other) = (Authority::new("a", 9).unwrap().certified(), Authority::new("a", 9).unwrap());
        let mixed = Certified { certificate: one.certificate, key: other.certified().key };
        assert!(matches!(Authority::load(&mixed), Err(Error::OtherKey)));
        let client = other.issue(&client(), Role::Client).unwrap();
        assert!(matches!(Authority::load(&client), Err(Error::NoAuthority)));
    }

    #[test]
    fn facts_tell_who_a_certificate_is_for() {
        let authority = Authority::new("a cluster", 365).unwrap();
        let hosts = ["kv1.example.org".to_owned(), "10.0.0.1".to_owned(), "::1".to_owned()];
        let uris = ["spiffe://example.org/kv1".to_owned()];
        let subject = Subject { name: "kv1", hosts: &hosts, uris: &uris, days: 30 };
        let member = authority.issue(&subject, Role::Member).unwrap();
        let client = authority.issue(&client(), Role::Client).unwrap();
        let text = format!("{}{}{}", member.key, member.certificate, authority.certified().certificate);
        let facts = Facts::read(&text).unwrap();
        let names = hosts.iter().chain(&uris).cloned().collect::<Vec<_>>();
        assert_eq!((facts[0].name.as_str(), &facts[0].names), ("kv1", &names));
        assert_eq!(facts[0].purpose, Purpose::Server);
        assert!(facts[0].days().is_some_and(|days| [29, 30].contains(&days)));
        assert_eq!((facts[1].purpose, facts[1].issuer.as_str()), (Purpose::Authority, "a cluster"));
        assert_eq!(Facts::read(&client.certificate).unwrap()[0].purpose, Purpose::Client);
        assert!(matches!(Facts::read(&member.key), Err(Error::NoCertificate)));
    }

    #[test]
    fn names_that_no_certificate_can_hold_are_refused() {
        let authority = Authority::new("a cluster", 365).unwrap();
        let hosts = ["zürich.example.org".to_owned()];
        let subject = Subject { hosts: &hosts, ..client() };
        assert!(matches!(authority.issue(&subject, Role::Member), Err(Error::Unusable(_))));
        assert!(matches!(authority.revoke(["no certificate"], 7), Err(Error::NoCertificate)));
    }
}
