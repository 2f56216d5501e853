//! Common mistakes in generating a certificate, each with the command that generates a valid one.

use rustls::CertificateError;

use crate::{Usage, host_names};

/// A mistake that minimal `openssl` commands produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum CertLint {
    /// The certificate is a CA certificate, and is not itself trusted.
    CaUsedAsLeaf,
    /// It is signed by a certificate that is not a CA.
    IssuerNotCa,
    /// It is X.509 version 1, which rustls does not support.
    Version1,
    /// It is a server certificate without a host name.
    NoHost,
}

impl CertLint {
    /// Returns the mistake that caused a certificate error, if any.
    pub fn from_error(error: &CertificateError) -> Option<Self> {
        if let CertificateError::NotValidForNameContext { presented, .. } = error {
            return host_names(presented).is_empty().then_some(Self::NoHost);
        }
        let CertificateError::Other(other) = error else { return None };
        match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => Some(Self::CaUsedAsLeaf),
            Some(webpki::Error::EndEntityUsedAsCa) => Some(Self::IssuerNotCa),
            Some(webpki::Error::UnsupportedCertVersion) => Some(Self::Version1),
            _ => None,
        }
    }

    /// Describes the mistake, and how to generate a valid certificate for `usage`.
    pub fn explain(self, usage: Usage) -> String {
        let reason = match self {
            Self::CaUsedAsLeaf => "is a CA certificate (CA:TRUE), and is not itself in the trusted file",
            Self::IssuerNotCa => "is signed by a certificate that is not a CA (CA:FALSE)",
            Self::Version1 => "is X.509 version 1, which is not supported",
            Self::NoHost => "names no host in a subjectAltName, and the common name does not count",
        };
        // A client must not get `serverAuth`, which would make it a member.
        let extensions = match usage {
            Usage::Server => "serverAuth,clientAuth -addext subjectAltName=DNS:HOST,IP:ADDRESS",
            Usage::Client => "clientAuth",
        };
        format!(
            "its certificate {reason}; make a new one with `kvorum cert`, or with `openssl req -x509 \
             -CA ca.crt -CAkey ca.key -newkey rsa:2048 -nodes -keyout new.key -out new.crt -days 365 \
             -subj /CN=NAME -addext basicConstraints=CA:FALSE -addext extendedKeyUsage={extensions}`"
        )
    }
}
