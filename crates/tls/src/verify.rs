//! Certificate verifiers for clients and peers.
//!
//! [`TrustStore`] and webpki check signatures, validity periods, key usage and revocation. This module adds the
//! operator's allowlist of names.

use std::sync::Arc;

use kvorum_client_tls::{TrustStore, Usage};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::PeerNameRules;

/// Allowlist of names, of which a certificate must have at least one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum AllowedNames {
    /// Any name is allowed.
    #[default]
    Any,
    /// One of these common names.
    Common(Vec<String>),
    /// The certificate must be valid for one of these hosts.
    Hosts(Vec<String>),
}

impl AllowedNames {
    pub(crate) fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let is_allowed = match self {
            Self::Any => true,
            Self::Common(allowed) => common_name(certificate).is_some_and(|name| allowed.contains(&name)),
            Self::Hosts(allowed) => {
                let certificate = ParsedCertificate::try_from(certificate)?;
                allowed.iter().any(|host| {
                    let host = ServerName::try_from(host.as_str());
                    host.is_ok_and(|host| verify_server_name(&certificate, &host).is_ok())
                })
            }
        };
        if is_allowed { Ok(()) } else { Err(CertificateError::ApplicationVerificationFailure.into()) }
    }
}

pub(crate) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().last()?.as_str().ok()?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// Returns the identities in a certificate: its common name, if any, followed by its URI SANs.
pub(crate) fn subject_names(certificate: &CertificateDer<'_>) -> Arc<[String]> {
    let mut names: Vec<_> = common_name(certificate).into_iter().collect();
    if let Ok((_, certificate)) = X509Certificate::from_der(certificate)
        && let Ok(Some(sans)) = certificate.subject_alternative_name()
    {
        for name in &sans.value.general_names {
            if let GeneralName::URI(uri) = name {
                names.push((*uri).to_owned());
            }
        }
    }
    names.into()
}

/// Returns whether a certificate allows `serverAuth`, or `None` if it has no extended key usage. A trusted CA's
/// own certificate needs none, since its key could sign a conforming one.
pub(crate) fn allows_server_usage(certificate: &CertificateDer<'_>, trusted: &TrustStore) -> Option<bool> {
    let parsed = X509Certificate::from_der(certificate).ok();
    match parsed.as_ref().map(|(_, parsed)| parsed.extended_key_usage()) {
        Some(Ok(Some(usage))) => Some(usage.value.server_auth || usage.value.any),
        Some(Ok(None)) => trusted.is_ca(certificate).then_some(true),
        Some(Err(_)) | None => Some(false),
    }
}

/// Checks that a certificate allows `serverAuth`, as a peer's must: peers present the same certificate as
/// client and as server. This rejects a client-only certificate from the same CA, and also one without
/// extended key usage, which many CAs issue to clients. With `rules`, the caller checks the names instead.
fn check_server_usage(
    certificate: &CertificateDer<'_>,
    trusted: &TrustStore,
    rules: Option<PeerNameRules>,
) -> Result<(), Error> {
    let is_allowed = match allows_server_usage(certificate, trusted) {
        Some(is_allowed) => is_allowed || rules.is_some_and(|rules| rules.has_client_certs),
        None => rules.is_some(),
    };
    if is_allowed { Ok(()) } else { Err(CertificateError::InvalidPurpose.into()) }
}

/// Verifies the certificates of incoming connections.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) trusted: Arc<TrustStore>,
    /// Verifies chains to the CAs among the trusted certificates, if there are any.
    pub(crate) chains: Option<Arc<dyn ClientCertVerifier>>,
    pub(crate) names: AllowedNames,
    /// Whether the certificate must also allow `serverAuth`, as a peer's does.
    pub(crate) requires_server_usage: bool,
    /// The exceptions to that, whose names the acceptor checks after the handshake.
    pub(crate) peer_rules: Option<PeerNameRules>,
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.trusted.is_pinned(end_entity, Usage::Client, now)? {
            let chains = self.chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            chains.verify_client_cert(end_entity, intermediates, now)?;
        }
        if self.requires_server_usage {
            check_server_usage(end_entity, &self.trusted, self.peer_rules)?;
        }
        self.names.check(end_entity)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trusted.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trusted.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trusted.supported_verify_schemes()
    }
}

/// Verifies the certificates of dialed peers.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) trusted: Arc<TrustStore>,
    pub(crate) names: AllowedNames,
    pub(crate) peer_rules: Option<PeerNameRules>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified =
            self.trusted.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)?;
        // That has checked the name, and rejected a client-only certificate.
        check_server_usage(end_entity, &self.trusted, self.peer_rules)?;
        self.names.check(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trusted.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trusted.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trusted.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_certs::{CertificateAuthority, Role, Subject};
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn server_usage_must_be_explicit() {
        let ca = CertificateAuthority::new("a cluster", 30).unwrap();
        let subject = Subject { name: "kv1", days: 30, ..Subject::default() };
        let issue = |role| ca.issue(&subject, role).unwrap();
        let check = |text: &str| {
            let certificate = CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
            check_server_usage(&certificate, &TrustStore::new(Vec::new()).unwrap(), None)
        };
        assert_eq!(check(&issue(Role::Member).certificate), Ok(()));
        let rejection: Result<(), Error> = Err(CertificateError::InvalidPurpose.into());
        assert_eq!(check(&issue(Role::Client).certificate), rejection);
        // An untrusted CA's certificate has no extended key usage, and is not exempt.
        assert_eq!(check(&ca.cert_and_key().certificate), rejection);
    }
}
