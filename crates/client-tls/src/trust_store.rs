//! The file of trusted certificates, and the one rule by which clients and nodes read it.
//!
//! The rule is Go's, so that etcd's files mean the same here. A certificate that is in the file, byte for
//! byte, needs nobody's signature. Any other needs a chain to an authority in the file, which the library
//! checks. Dates, usage, revocation and names count for both, and the handshake proves the key. Unlike Go, the
//! library does not look at the dates of the authority itself.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertRevocationListError, CertificateError, DigitallySignedStruct, DistinguishedName, Error,
    RootCertStore, SignatureScheme,
};
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate, X509Version};

use crate::{AnyServer, provider};

/// The side of a connection on which a certificate is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// The side that is called.
    Server,
    /// The side that calls.
    Client,
}

/// The certificates that are trusted, and those that were revoked. It verifies servers by them.
#[derive(Debug)]
pub struct Trusted {
    /// Each certificate of the file, and whether it may sign others.
    certificates: Vec<(CertificateDer<'static>, bool)>,
    subjects: Vec<DistinguishedName>,
    authorities: RootCertStore,
    /// `None` without authorities.
    chains: Option<Arc<WebPkiServerVerifier>>,
    /// The serial numbers on all lists of revoked certificates.
    revoked: Vec<Vec<u8>>,
    keys: AnyServer,
}

impl Trusted {
    /// Trusts these certificates, and all that the authorities among them have signed.
    ///
    /// # Errors
    /// When one of them can't be read.
    pub fn new(found: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let (mut certificates, mut subjects) = (Vec::new(), Vec::new());
        let mut authorities = RootCertStore::empty();
        for certificate in found {
            let parsed = parse(&certificate)?;
            subjects.push(parsed.subject().as_raw().to_vec().into());
            // The library would take any certificate for an authority.
            let signs = may_sign(&parsed);
            if signs {
                authorities.add(certificate.clone())?;
            }
            certificates.push((certificate, signs));
        }
        let keys = AnyServer::new(&provider());
        Self { certificates, subjects, authorities, chains: None, revoked: Vec::new(), keys }.revoking(&[])
    }

    /// The same without the certificates on `lists`. An authority without a list has revoked nothing.
    ///
    /// # Errors
    /// When a list can't be read.
    pub fn revoking(mut self, lists: &[CertificateRevocationListDer<'static>]) -> Result<Self, Error> {
        for list in lists {
            let list = CertificateRevocationList::from_der(list);
            let (_, list) = list.map_err(|_| CertRevocationListError::ParseError)?;
            self.revoked.extend(list.iter_revoked_certificates().map(|it| it.raw_serial().to_vec()));
        }
        if let Some(authorities) = self.authorities() {
            let chains = WebPkiServerVerifier::builder_with_provider(authorities, provider());
            let chains = chains.with_crls(lists.to_vec()).allow_unknown_revocation_status().build();
            self.chains = Some(chains.map_err(|error| Error::General(error.to_string()))?);
        }
        Ok(self)
    }

    /// The certificates that may sign others, if there are any.
    pub fn authorities(&self) -> Option<Arc<RootCertStore>> {
        (!self.authorities.is_empty()).then(|| Arc::new(self.authorities.clone()))
    }

    /// Whether `certificate` is one of the [`authorities`](Self::authorities).
    pub fn is_authority(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|(known, signs)| *signs && known == certificate)
    }

    /// The owners of all certificates, by which a client chooses the one to show.
    pub fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Whether `certificate` is itself in the file, and so needs no chain. Its names are not looked at.
    ///
    /// # Errors
    /// When it is in the file, but not valid `now`, revoked, or made for another usage.
    pub fn holds(
        &self,
        certificate: &CertificateDer<'_>,
        usage: Usage,
        now: UnixTime,
    ) -> Result<bool, Error> {
        if !self.certificates.iter().any(|(known, _)| known == certificate) {
            return Ok(false);
        }
        // This refuses critical extensions that nobody here understands.
        ParsedCertificate::try_from(certificate)?;
        let parsed = parse(certificate)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let usages = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let fits = usages.is_none_or(|usages| match usage {
            Usage::Server => usages.value.any || usages.value.server_auth,
            Usage::Client => usages.value.any || usages.value.client_auth,
        });
        if now < parsed.validity().not_before.timestamp() {
            Err(CertificateError::NotValidYet.into())
        } else if now > parsed.validity().not_after.timestamp() {
            Err(CertificateError::Expired.into())
        } else if self.revoked.iter().any(|serial| serial == parsed.raw_serial()) {
            // Any authority's list counts, as in etcd: this certificate may have no authority but itself.
            Err(CertificateError::Revoked.into())
        } else if fits {
            Ok(true)
        } else {
            Err(CertificateError::InvalidPurpose.into())
        }
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?.1)
}

/// Certificates of version 1 have no way to say that they are an authority's, but to sign themselves.
fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    let is_old_root =
        certificate.version() == X509Version::V1 && certificate.subject() == certificate.issuer();
    (certificate.is_ca() || is_old_root)
        && certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

impl ServerCertVerifier for Trusted {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.holds(certificate, Usage::Server, now)? {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        let chains = self.chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        chains.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.keys.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.keys.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.keys.supported_verify_schemes()
    }
}
