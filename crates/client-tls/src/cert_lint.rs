//! Mistakes in how a certificate was made, each with the command that makes a good one.

use rustls::CertificateError;

use crate::{Usage, plain_names};

/// A mistake that short calls of `openssl` make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    /// The certificate is an authority's, and is not itself trusted.
    Authority,
    /// It is signed by a certificate that is no authority's.
    Signer,
    /// It is of version 1, which the library does not read.
    Version1,
    /// It is a server's, and names no host.
    NoHost,
}

impl Flaw {
    /// The flaw for which a certificate was refused, if that was the reason.
    pub fn of(error: &CertificateError) -> Option<Self> {
        if let CertificateError::NotValidForNameContext { presented, .. } = error {
            return plain_names(presented).is_empty().then_some(Self::NoHost);
        }
        let CertificateError::Other(other) = error else { return None };
        match other.0.downcast_ref() {
            Some(webpki::Error::CaUsedAsEndEntity) => Some(Self::Authority),
            Some(webpki::Error::EndEntityUsedAsCa) => Some(Self::Signer),
            Some(webpki::Error::UnsupportedCertVersion) => Some(Self::Version1),
            _ => None,
        }
    }

    /// Says what is wrong with "its certificate", and how to make one for `usage`.
    pub fn explain(self, usage: Usage) -> String {
        let reason = match self {
            Self::Authority => {
                "is an authority's (CA:TRUE), and that very certificate is not in the trusted file"
            }
            Self::Signer => "is signed by a certificate that is no authority's (CA:FALSE)",
            Self::Version1 => "is of X.509 version 1, which is not supported",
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
