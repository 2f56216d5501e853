//! Certificate generation: a CA, and the member and client certificates that it issues.
//!
//! All input and output is PEM text. Keys use the P-256 curve, which every TLS library supports. This crate
//! does no file I/O.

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

pub use cert_info::{CertInfo, Purpose};

/// How far certificates are backdated, for machines whose clock is behind or in the wrong time zone.
const BACKDATE: Duration = Duration::days(1);

/// An error creating or parsing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A name, address or URI is invalid in a certificate, or a key has an unsupported type.
    #[error("failed to create certificate: {0}")]
    Unusable(#[from] rcgen::Error),
    /// The text contains no certificate.
    #[error("not a PEM certificate")]
    NoCertificate,
    /// The certificate is not a CA certificate.
    #[error("not a CA certificate, so it cannot sign other certificates")]
    NotCa,
    /// The key does not match the certificate.
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    /// The certificate was issued by a different CA.
    #[error("the certificate of {0} was issued by another CA, and only that CA can revoke it")]
    WrongIssuer(String),
    /// A CA cannot revoke its own certificate.
    #[error("cannot revoke the CA's own certificate; create a new CA to replace it")]
    SelfRevocation,
}

/// A certificate and its private key, both in PEM.
#[derive(Clone)]
pub struct CertAndKey {
    /// The certificate, without the CA's.
    pub certificate: String,
    /// The private key, in PKCS #8.
    pub key: String,
}

/// The subject and validity of a certificate.
#[derive(Debug, Clone, Default)]
pub struct Subject<'a> {
    /// The common name; for a client, its user name.
    pub name: &'a str,
    /// The host names and IP addresses to include as SANs.
    pub hosts: &'a [String],
    /// The URIs to include as SANs, such as `spiffe://example.org/billing`.
    pub uris: &'a [String],
    /// Validity in days. With 0, the certificate is already expired.
    pub days: u32,
}

/// What a certificate is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Server and client authentication, since members are also clients of each other.
    Member,
    /// Client authentication only.
    Client,
}

/// A certificate authority (CA), which issues and revokes certificates.
pub struct CertificateAuthority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Creates a CA with this common name, valid for `days` days.
    ///
    /// # Errors
    /// [`Error::Unusable`] if the name is invalid in a certificate.
    pub fn new(name: &str, days: u32) -> Result<Self, Error> {
        let key = KeyPair::generate()?;
        let mut params = params(&Subject { name, days, ..Subject::default() })?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { certificate, issuer: Issuer::new(params, key) })
    }

    /// Loads a CA from its certificate and key.
    ///
    /// # Errors
    /// [`Error::Unusable`] or [`Error::NoCertificate`] if either cannot be parsed, [`Error::KeyMismatch`] if
    /// they do not match, and [`Error::NotCa`] if it is not a CA certificate.
    pub fn load(pair: &CertAndKey) -> Result<Self, Error> {
        let key = KeyPair::from_pem(&pair.key)?;
        let pem = certificate(&pair.certificate)?;
        let own = pem.parse_x509().map_err(|_| Error::NoCertificate)?;
        if !own.is_ca() {
            return Err(Error::NotCa);
        }
        if own.public_key().raw != key.subject_public_key_info() {
            return Err(Error::KeyMismatch);
        }
        let issuer = Issuer::from_ca_cert_pem(&pair.certificate, key)?;
        Ok(Self { certificate: pair.certificate.clone(), issuer })
    }

    /// Returns the CA's certificate and private key.
    pub fn cert_and_key(&self) -> CertAndKey {
        CertAndKey { certificate: self.certificate.clone(), key: self.issuer.key().serialize_pem() }
    }

    /// Generates a key and issues a certificate for it.
    ///
    /// # Errors
    /// [`Error::Unusable`] if a name is invalid in a certificate.
    pub fn issue(&self, subject: &Subject<'_>, role: Role) -> Result<CertAndKey, Error> {
        let key = KeyPair::generate()?;
        let mut params = params(subject)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match role {
            Role::Member => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Role::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(CertAndKey { certificate, key: key.serialize_pem() })
    }

    /// Returns a certificate revocation list (CRL) in PEM that revokes `certificates`, valid for `days` days.
    ///
    /// # Errors
    /// [`Error::NoCertificate`] if one cannot be parsed, [`Error::WrongIssuer`] if this CA did not issue it,
    /// and [`Error::SelfRevocation`] if it is the CA's own.
    pub fn revoke<'a>(
        &self,
        certificates: impl IntoIterator<Item = &'a str>,
        days: u32,
    ) -> Result<String, Error> {
        self.sign_crl(Vec::new(), certificates, days)
    }

    /// Returns a CRL that revokes `certificates` in addition to those in the PEM CRL `earlier`.
    ///
    /// # Errors
    /// Those of [`CertificateAuthority::revoke`], and [`Error::NoCertificate`] if `earlier` is not a CRL.
    pub fn extend_crl<'a>(
        &self,
        earlier: &str,
        certificates: impl IntoIterator<Item = &'a str>,
        days: u32,
    ) -> Result<String, Error> {
        let pem = certificate(earlier)?;
        let (_, crl) =
            CertificateRevocationList::from_der(&pem.contents).map_err(|_| Error::NoCertificate)?;
        let revoked = crl.iter_revoked_certificates().map(|revoked| RevokedCertParams {
            serial_number: SerialNumber::from_slice(revoked.raw_serial()),
            revocation_time: revoked.revocation_date.to_datetime(),
            reason_code: None,
            invalidity_date: None,
        });
        self.sign_crl(revoked.collect(), certificates, days)
    }

    fn sign_crl<'a>(
        &self,
        mut revoked: Vec<RevokedCertParams>,
        certificates: impl IntoIterator<Item = &'a str>,
        days: u32,
    ) -> Result<String, Error> {
        let now = OffsetDateTime::now_utc();

        // A certificate that is already revoked keeps its original revocation time.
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

        let crl = CertificateRevocationListParams {
            this_update: now - BACKDATE,
            next_update: now + Duration::days(days.into()),
            // The CRL number must increase with each CRL.
            crl_number: SerialNumber::from(now.unix_timestamp().unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(crl.signed_by(&self.issuer)?.pem()?)
    }

    /// Returns the serial number of a certificate, after checking that this CA issued it.
    fn serial(&self, text: &str) -> Result<SerialNumber, Error> {
        let own = certificate(&self.certificate)?;
        let other = certificate(text)?;
        let own = own.parse_x509().map_err(|_| Error::NoCertificate)?;
        let other = other.parse_x509().map_err(|_| Error::NoCertificate)?;
        if other.verify_signature(Some(own.public_key())).is_err() {
            return Err(Error::WrongIssuer(other.subject().to_string()));
        }
        if other.raw_serial() == own.raw_serial() {
            return Err(Error::SelfRevocation);
        }
        Ok(SerialNumber::from_slice(other.raw_serial()))
    }
}

/// Creates a self-signed certificate, which encrypts connections but authenticates only to peers that already
/// trust it.
///
/// # Errors
/// [`Error::Unusable`] if a name is invalid in a certificate.
pub fn self_signed(subject: &Subject<'_>) -> Result<CertAndKey, Error> {
    let key = KeyPair::generate()?;
    let mut params = params(subject)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    Ok(CertAndKey { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

fn params(subject: &Subject<'_>) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(subject.hosts)?;
    for uri in subject.uris {
        params.subject_alt_names.push(SanType::URI(uri.as_str().try_into()?));
    }
    let now = OffsetDateTime::now_utc();
    // `not_after` is inclusive.
    let end = now + Duration::days(subject.days.into()) - Duration::seconds(1);
    (params.not_before, params.not_after) = (now - BACKDATE, end);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject.name);
    Ok(params)
}

/// Parses the first PEM block of `text`.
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
    fn certificate_has_subject_sans_and_expiry() {
        let ca = CertificateAuthority::new("a cluster", 365).unwrap();
        let hosts = ["kv1.example.org".to_owned(), "10.0.0.1".to_owned()];
        let uris = ["spiffe://example.org/kv1".to_owned()];
        let subject = Subject { name: "kv1", hosts: &hosts, uris: &uris, days: 30 };
        let member = ca.issue(&subject, Role::Member).unwrap();
        let (_, pem) = parse_x509_pem(member.certificate.as_bytes()).unwrap();
        let certificate = pem.parse_x509().unwrap();
        assert_eq!(certificate.subject().to_string(), "CN=kv1");
        assert_eq!(certificate.issuer().to_string(), "CN=a cluster");
        let names = certificate.subject_alternative_name().unwrap().unwrap();
        assert_eq!(names.value.general_names.len(), 3);
        let remaining = certificate.validity().time_to_expiration().unwrap();
        assert!(remaining > Duration::days(29) && remaining <= Duration::days(30), "{remaining}");
        assert!(certificate.validity().is_valid());
        certificate.extended_key_usage().unwrap().map(|usage| assert!(usage.value.server_auth)).unwrap();
    }

    #[test]
    fn reloaded_ca_issues_and_revokes() {
        let first = CertificateAuthority::new("a cluster", 365).unwrap();
        let again = CertificateAuthority::load(&first.cert_and_key()).unwrap();
        let (kept, to_revoke) = (first.issue(&client(), Role::Client), again.issue(&client(), Role::Client));
        let (kept, to_revoke) = (kept.unwrap().certificate, to_revoke.unwrap().certificate);
        let crl = again.revoke([to_revoke.as_str()], 7).unwrap();
        let (_, pem) = parse_x509_pem(crl.as_bytes()).unwrap();
        let (_, crl) = CertificateRevocationList::from_der(&pem.contents).unwrap();
        let revoked: Vec<_> = crl.iter_revoked_certificates().map(|one| one.raw_serial().to_vec()).collect();
        assert_eq!(revoked, [first.serial(&to_revoke).unwrap().to_bytes()]);
        assert_ne!(first.serial(&kept).unwrap(), first.serial(&to_revoke).unwrap());
    }

    #[test]
    fn crl_is_extended_without_duplicates() {
        let ca = CertificateAuthority::new("a cluster", 365).unwrap();
        let issue = || ca.issue(&client(), Role::Client).unwrap().certificate;
        let (first, second) = (issue(), issue());
        let crl = ca.revoke([first.as_str()], 7).unwrap();
        let crl = ca.extend_crl(&crl, [second.as_str(), first.as_str()], 7).unwrap();
        let infos = CertInfo::read(&crl).unwrap();
        assert_eq!((infos[0].purpose, infos[0].issuer.as_str()), (Purpose::Revocations(2), "a cluster"));
        assert!(infos[0].days_remaining().is_some_and(|days| [6, 7].contains(&days)));
        let other = CertificateAuthority::new("a cluster", 365).unwrap();
        assert!(matches!(other.revoke([first.as_str()], 7), Err(Error::WrongIssuer(_))));
        assert!(matches!(ca.extend_crl(&first, [], 7), Err(Error::NoCertificate)));
    }

    #[test]
    fn load_requires_ca_certificate_and_matching_key() {
        let (one, other) = (
            CertificateAuthority::new("a", 9).unwrap().cert_and_key(),
            CertificateAuthority::new("a", 9).unwrap(),
        );
        let mixed = CertAndKey { certificate: one.certificate, key: other.cert_and_key().key };
        assert!(matches!(CertificateAuthority::load(&mixed), Err(Error::KeyMismatch)));
        let client = other.issue(&client(), Role::Client).unwrap();
        assert!(matches!(CertificateAuthority::load(&client), Err(Error::NotCa)));
    }

    #[test]
    fn cert_info_reports_subject_and_purpose() {
        let ca = CertificateAuthority::new("a cluster", 365).unwrap();
        let hosts = ["kv1.example.org".to_owned(), "10.0.0.1".to_owned(), "::1".to_owned()];
        let uris = ["spiffe://example.org/kv1".to_owned()];
        let subject = Subject { name: "kv1", hosts: &hosts, uris: &uris, days: 30 };
        let member = ca.issue(&subject, Role::Member).unwrap();
        let client = ca.issue(&client(), Role::Client).unwrap();
        let text = format!("{}{}{}", member.key, member.certificate, ca.cert_and_key().certificate);
        let infos = CertInfo::read(&text).unwrap();
        let names = hosts.iter().chain(&uris).cloned().collect::<Vec<_>>();
        assert_eq!((infos[0].name.as_str(), &infos[0].names), ("kv1", &names));
        assert_eq!(infos[0].purpose, Purpose::Server);
        assert!(infos[0].days_remaining().is_some_and(|days| [29, 30].contains(&days)));
        assert_eq!((infos[1].purpose, infos[1].issuer.as_str()), (Purpose::Ca, "a cluster"));
        assert_eq!(CertInfo::read(&client.certificate).unwrap()[0].purpose, Purpose::Client);
        assert!(matches!(CertInfo::read(&member.key), Err(Error::NoCertificate)));
    }

    #[test]
    fn invalid_names_are_rejected() {
        let ca = CertificateAuthority::new("a cluster", 365).unwrap();
        let hosts = ["zürich.example.org".to_owned()];
        let subject = Subject { hosts: &hosts, ..client() };
        assert!(matches!(ca.issue(&subject, Role::Member), Err(Error::Unusable(_))));
        assert!(matches!(ca.revoke(["no certificate"], 7), Err(Error::NoCertificate)));
    }
}
