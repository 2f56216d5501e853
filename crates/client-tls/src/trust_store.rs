//! The trust store, and the verification rule that clients and nodes share.
//!
//! The rule is Go's, so that etcd's files mean the same here. A certificate that is in the file, byte for
//! byte, needs no signature. Any other needs a chain to a CA in the file, which rustls verifies. Validity
//! dates, key usage, revocation and names apply in both cases, and the handshake proves possession of the
//! key. Unlike Go, rustls does not check the validity dates of the CA itself.

use std::collections::HashSet;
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

/// The side of a connection that presents a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// The side that accepts the connection.
    Server,
    /// The side that opens the connection.
    Client,
}

/// Trusted and revoked certificates. Also acts as a server certificate verifier.
#[derive(Debug)]
pub struct TrustStore {
    /// Each certificate in the file, and whether it is a CA.
    certificates: Vec<(CertificateDer<'static>, bool)>,
    subjects: Vec<DistinguishedName>,
    roots: RootCertStore,
    /// `None` if there are no CAs.
    chain_verifier: Option<Arc<WebPkiServerVerifier>>,
    /// The encoded issuer name and the serial numbers of each certificate revocation list (CRL).
    revoked: Vec<(Vec<u8>, HashSet<Vec<u8>>)>,
    signature_verifier: AnyServer,
}

impl TrustStore {
    /// Trusts these certificates, and any signed by the CAs among them.
    ///
    /// # Errors
    /// A rustls error if a certificate cannot be parsed.
    pub fn new(found: Vec<CertificateDer<'static>>) -> Result<Self, Error> {
        let mut certificates = Vec::new();
        let mut subjects = Vec::new();
        let mut roots = RootCertStore::empty();
        for certificate in found {
            let parsed = parse(&certificate)?;
            subjects.push(parsed.subject().as_raw().to_vec().into());
            // rustls would accept any certificate as a CA.
            let is_ca = may_sign(&parsed);
            if is_ca {
                roots.add(certificate.clone())?;
            }
            certificates.push((certificate, is_ca));
        }

        let signature_verifier = AnyServer::new(&provider());
        Self { certificates, subjects, roots, chain_verifier: None, revoked: Vec::new(), signature_verifier }
            .with_crls(&[])
    }

    /// Revokes the certificates in `crls`. A CA without a CRL is assumed to have revoked nothing.
    ///
    /// # Errors
    /// A rustls error if a CRL cannot be parsed.
    pub fn with_crls(mut self, crls: &[CertificateRevocationListDer<'static>]) -> Result<Self, Error> {
        for crl in crls {
            let crl = CertificateRevocationList::from_der(crl);
            let (_, crl) = crl.map_err(|_| CertRevocationListError::ParseError)?;
            let serials = crl.iter_revoked_certificates().map(|it| it.raw_serial().to_vec()).collect();
            self.revoked.push((crl.issuer().as_raw().to_vec(), serials));
        }
        if let Some(roots) = self.roots() {
            let chain_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider());
            let chain_verifier =
                chain_verifier.with_crls(crls.to_vec()).allow_unknown_revocation_status().build();
            self.chain_verifier = Some(chain_verifier.map_err(|error| Error::General(error.to_string()))?);
        }
        Ok(self)
    }

    /// Returns the CA certificates, if there are any.
    pub fn roots(&self) -> Option<Arc<RootCertStore>> {
        (!self.roots.is_empty()).then(|| Arc::new(self.roots.clone()))
    }

    /// Returns whether `certificate` is one of the [`roots`](Self::roots).
    pub fn is_ca(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|(known, is_ca)| *is_ca && known == certificate)
    }

    /// Returns the subjects of all certificates, by which a client chooses the certificate to present.
    pub fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Returns whether `chain`, which starts with the certificate of an end entity, is in the file or currently leads to one
    /// of its CAs. Does not check names or revocation.
    pub fn vouches_for(&self, chain: &[CertificateDer<'_>], usage: Usage) -> bool {
        let Some((certificate, intermediates)) = chain.split_first() else { return false };
        if self.certificates.iter().any(|(known, _)| known == certificate) {
            return true;
        }

        let usage = match usage {
            Usage::Server => webpki::KeyUsage::server_auth(),
            Usage::Client => webpki::KeyUsage::client_auth(),
        };
        let algorithms = provider().signature_verification_algorithms.all;
        webpki::EndEntityCert::try_from(certificate).is_ok_and(|certificate| {
            let anchors = &self.roots.roots;
            certificate
                .verify_for_usage(algorithms, anchors, intermediates, UnixTime::now(), usage, None, None)
                .is_ok()
        })
    }

    /// Returns whether `certificate` or one of its `intermediates` is in a CRL with its issuer's name, or in any CRL if
    /// `certificate` is [pinned](Self::is_pinned). Verifies no signature.
    pub fn is_listed_in_crl(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> bool {
        let is_listed = |certificate: &CertificateDer<'_>, by_any_issuer: bool| {
            let Ok(parsed) = parse(certificate) else { return false };
            self.revoked.iter().any(|(issuer, serials)| {
                (by_any_issuer || issuer.as_slice() == parsed.issuer().as_raw())
                    && serials.contains(parsed.raw_serial())
            })
        };
        let is_pinned = self.certificates.iter().any(|(known, _)| known == certificate);
        is_listed(certificate, is_pinned) || intermediates.iter().any(|it| is_listed(it, false))
    }

    /// Returns whether `certificate` is itself in the file, and so needs no chain. Does not check its names.
    ///
    /// # Errors
    /// A [`CertificateError`] if it is in the file, but is not valid at `now`, is revoked, or has the wrong
    /// key usage.
    pub fn is_pinned(
        &self,
        certificate: &CertificateDer<'_>,
        usage: Usage,
        now: UnixTime,
    ) -> Result<bool, Error> {
        if !self.certificates.iter().any(|(known, _)| known == certificate) {
            return Ok(false);
        }

        // Rejects unknown critical extensions.
        ParsedCertificate::try_from(certificate)?;
        let parsed = parse(certificate)?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let usages = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
        let usage_matches = usages.is_none_or(|usages| match usage {
            Usage::Server => usages.value.any || usages.value.server_auth,
            Usage::Client => usages.value.any || usages.value.client_auth,
        });

        if now < parsed.validity().not_before.timestamp() {
            Err(CertificateError::NotValidYet.into())
        } else if now > parsed.validity().not_after.timestamp() {
            Err(CertificateError::Expired.into())
        } else if self.revoked.iter().any(|(_, serials)| serials.contains(parsed.raw_serial())) {
            // Any CA's CRL applies, as in etcd, because this certificate may be self-signed.
            Err(CertificateError::Revoked.into())
        } else if usage_matches {
            Ok(true)
        } else {
            Err(CertificateError::InvalidPurpose.into())
        }
    }
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    Ok(X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?.1)
}

/// Returns whether a certificate is a CA. A version 1 certificate has no extensions, so it counts as one if
/// it is self-issued.
fn may_sign(certificate: &X509Certificate<'_>) -> bool {
    let is_v1_root =
        certificate.version() == X509Version::V1 && certificate.subject() == certificate.issuer();
    (certificate.is_ca() || is_v1_root)
        && certificate.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
}

impl ServerCertVerifier for TrustStore {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.is_pinned(certificate, Usage::Server, now)? {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        let chain_verifier = self.chain_verifier.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        chain_verifier.verify_server_cert(certificate, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signature_verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signature_verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signature_verifier.supported_verify_schemes()
    }
}
