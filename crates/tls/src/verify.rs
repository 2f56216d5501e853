//! Whether the other side is one that may be talked to, by its certificate.
//!
//! [`Trusted`] and a library check signatures, times, purposes and revocation; the names that an operator
//! allows are checked here.

use std::sync::Arc;

use kvorum_client_tls::{Trusted, Usage};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The names of which a certificate must bear one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Names {
    /// Any name will do.
    #[default]
    Any,
    /// One of these common names.
    Common(Vec<String>),
    /// One for which a server of one of these hosts could show the certificate.
    Hosts(Vec<String>),
}

impl Names {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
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

fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().last()?.as_str().ok()?;
    (!name.is_empty()).then(|| name.to_owned())
}

/// The names of a certificate's owner: its common name if it has one, then its URIs.
pub(crate) fn owner(certificate: &CertificateDer<'_>) -> Arc<[String]> {
    let mut names: Vec<_> = common_name(certificate).into_iter().collect();
    if let Ok((_, certificate)) = X509Certificate::from_der(certificate)
        && let Ok(Some(others)) = certificate.subject_alternative_name()
    {
        for name in &others.value.general_names {
            if let GeneralName::URI(uri) = name {
                names.push((*uri).to_owned());
            }
        }
    }
    names.into()
}

/// Members show the same certificate when they call and when they are called. One that is made for
/// clients alone is no member's, even if the same authority has signed it, and neither is one that does
/// not say what it is for, as many authorities make them for clients. A trusted authority's own
/// certificate need not say it, since its key could sign one that does.
fn check_that_it_serves(certificate: &CertificateDer<'_>, trusted: &Trusted) -> Result<(), Error> {
    let is_authority = trusted.is_authority(certificate);
    let (_, certificate) =
        X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let usage = certificate.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if usage.map_or(is_authority, |usage| usage.value.server_auth || usage.value.any) {
        Ok(())
    } else {
        Err(CertificateError::InvalidPurpose.into())
    }
}

/// Verifies those who connect.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    pub(crate) trusted: Arc<Trusted>,
    /// Checks chains to the authorities among them, if there are any.
    pub(crate) chains: Option<Arc<dyn ClientCertVerifier>>,
    pub(crate) names: Names,
    /// Whether they must be members, who serve as well.
    pub(crate) serve: bool,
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
        if !self.trusted.holds(end_entity, Usage::Client, now)? {
            let chains = self.chains.as_ref().ok_or(CertificateError::UnknownIssuer)?;
            chains.verify_client_cert(end_entity, intermediates, now)?;
        }
        if self.serve {
            check_that_it_serves(end_entity, &self.trusted)?;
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

/// Verifies members that are called.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    pub(crate) trusted: Arc<Trusted>,
    pub(crate) names: Names,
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
        check_that_it_serves(end_entity, &self.trusted)?;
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
    use kvorum_certs::{Authority, Role, Subject};
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    #[test]
    fn a_certificate_serves_only_if_it_says_so() {
        let authority = Authority::new("a cluster", 30).unwrap();
        let subject = Subject { name: "kv1", days: 30, ..Subject::default() };
        let of = |role| authority.issue(&subject, role).unwrap();
        let check = |text: &str| {
            let certificate = CertificateDer::from_pem_slice(text.as_bytes()).unwrap();
            check_that_it_serves(&certificate, &Trusted::new(Vec::new()).unwrap())
        };
        assert_eq!(check(&of(Role::Member).certificate), Ok(()));
        let refusal: Result<(), Error> = Err(CertificateError::InvalidPurpose.into());
        assert_eq!(check(&of(Role::Client).certificate), refusal);
        // That of an authority that is not trusted says nothing of its use.
        assert_eq!(check(&authority.certified().certificate), refusal);
    }
}
