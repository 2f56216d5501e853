//! Classification of handshake failures, with messages that say how to fix them.

use std::io;
use std::path::Path;

use kvorum_client_tls::{CertLint, Usage};
use rustls::{AlertDescription, CertificateError, Error};

use crate::files::KEY_TYPES;
use crate::tls::Settings;

/// Message that both nodes use when their cluster secrets differ.
pub(crate) const SECRET_MISMATCH: &str =
    "it has a different cluster secret; start all nodes with the same --cluster-secret-file";

/// Why a handshake failed. "The remote" is the other end of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HandshakeError {
    /// The remote used plaintext on a TLS port.
    PlainText,
    /// The remote presented no certificate.
    NoCertificate,
    /// The remote's certificate is not signed by a trusted CA.
    UnknownCa,
    /// The remote's certificate has expired or is not valid yet.
    Expired,
    /// The remote's certificate is revoked.
    Revoked,
    /// The remote's certificate has none of the allowed names.
    NameNotAllowed,
    /// The remote's certificate lacks the required extended key usage.
    KeyUsage,
    /// The remote's certificate does not explicitly allow `serverAuth`, and does not name its address.
    Address,
    /// The remote's certificate was issued incorrectly.
    BadCertificate(CertLint),
    /// The remote's certificate is signed with an unsupported algorithm.
    Signature,
    /// The remote could not sign with any supported algorithm, or gave up for a reason that it did not name.
    KeyType,
    /// The remote's certificate cannot be parsed or is unsupported.
    Unreadable,
    /// The certificate revocation list (CRL) is not signed by its CA.
    RevocationList,
    /// The remote rejected this node's certificate as expired.
    OwnExpired,
    /// The remote does not trust the CA of this node's certificate.
    OwnCaUnknown,
    /// The remote rejected this node's certificate.
    RejectedByPeer,
    /// The remote supports no allowed TLS version or cipher suite.
    Version,
    /// The remote requested an ALPN protocol that this port does not support.
    Protocol,
    /// A client connected to the peer port, or a peer to a client port.
    WrongPort,
    /// The remote failed to authenticate with the cluster secret.
    Secret,
    /// The handshake timed out.
    Timeout,
    /// The remote closed the connection during the handshake, as happens when it shuts down or cancels.
    PeerClosed,
    /// The remote sent malformed TLS messages.
    Malformed,
}

impl HandshakeError {
    /// Returns the value of the `reason` label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::PlainText => "plain_text",
            Self::NoCertificate => "no_certificate",
            Self::UnknownCa => "unknown_ca",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::NameNotAllowed => "name",
            Self::KeyUsage => "key_usage",
            Self::Address => "address",
            Self::BadCertificate(_) => "bad_certificate",
            Self::Signature => "signature_algorithm",
            Self::KeyType => "key_type",
            Self::Unreadable => "unreadable",
            Self::RevocationList => "revocation_list",
            Self::OwnExpired => "own_expired",
            Self::OwnCaUnknown => "own_ca_unknown",
            Self::RejectedByPeer => "rejected_by_peer",
            Self::Version => "version",
            Self::Protocol => "protocol",
            Self::WrongPort => "wrong_port",
            Self::Secret => "secret",
            Self::Timeout => "timeout",
            Self::PeerClosed => "peer_closed",
            Self::Malformed => "malformed",
        }
    }

    /// Classifies the error of a failed handshake.
    pub(crate) fn from_io_error(error: &io::Error) -> Self {
        match tls_error(error) {
            Some(Error::NoCertificatesPresented) => Self::NoCertificate,
            Some(Error::InvalidCertificate(error)) => Self::from_certificate_error(error),
            Some(Error::InvalidCertRevocationList(_)) => Self::RevocationList,
            Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => Self::OwnExpired,
            Some(Error::AlertReceived(AlertDescription::UnknownCA)) => Self::OwnCaUnknown,
            Some(Error::AlertReceived(AlertDescription::HandshakeFailure)) => Self::KeyType,
            Some(Error::AlertReceived(_)) => Self::RejectedByPeer,
            Some(Error::PeerIncompatible(_)) => Self::Version,
            Some(Error::NoApplicationProtocol) => Self::Protocol,
            Some(_) => Self::Malformed,
            None => Self::PeerClosed,
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "rustls may add variants, which are all reported the same way"
    )]
    fn from_certificate_error(error: &CertificateError) -> Self {
        if let Some(flaw) = CertLint::from_error(error) {
            return Self::BadCertificate(flaw);
        }
        match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownCa,
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => Self::Expired,
            CertificateError::Revoked => Self::Revoked,
            CertificateError::ApplicationVerificationFailure
            | CertificateError::NotValidForName
            | CertificateError::NotValidForNameContext { .. } => Self::NameNotAllowed,
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                Self::KeyUsage
            }
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => Self::Signature,
            _ => Self::Unreadable,
        }
    }

    /// Describes what is wrong with the remote end, and how to fix it.
    pub(crate) fn explain(self, settings: Option<&Settings>) -> String {
        let trusted_cas = settings.map_or_else(String::new, describe_trusted_cas);
        let text = match self {
            Self::PlainText => "it uses plaintext, but this port requires TLS; configure it to use https",
            Self::NoCertificate => {
                return format!("it presented no certificate; give it one signed by {trusted_cas}");
            }
            Self::UnknownCa => {
                return format!("its certificate is not signed by {trusted_cas}");
            }
            Self::Expired => {
                "its certificate has expired, or is not valid yet; renew it, and check the clocks"
            }
            Self::Revoked => "its certificate was revoked; issue a new one if it should have access",
            Self::NameNotAllowed => "its certificate has none of the allowed names",
            Self::KeyUsage if settings.is_some_and(|settings| settings.for_peers) => {
                "its certificate is not valid for peers, which need the extended key usages serverAuth and clientAuth"
            }
            Self::KeyUsage => {
                "its certificate is not valid for clients, which need the extended key usage clientAuth"
            }
            Self::Address => {
                "its certificate names neither its address nor the extended key usage serverAuth; issue one with \
                 either, or set --peer-skip-client-san-verification"
            }
            Self::BadCertificate(flaw) => {
                let is_peer = settings.is_some_and(|settings| settings.for_peers);
                return flaw.explain(if is_peer { Usage::Server } else { Usage::Client });
            }
            Self::Signature => {
                return format!(
                    "its certificate is signed with an unsupported algorithm, such as ECDSA on P-521, ECDSA with SHA-512, or SHA-1; for the CA, {KEY_TYPES}"
                );
            }
            Self::KeyType => {
                return format!(
                    "it aborted the handshake, as a client does whose key is of an unsupported type such as ECDSA on P-521; if so, {KEY_TYPES}"
                );
            }
            Self::Unreadable => "its certificate could not be verified",
            Self::RevocationList => {
                "the certificate revocation list names its CA as issuer but is not signed by it; have the CA issue a \
                 new one"
            }
            Self::OwnExpired => "it rejected this node's certificate, which has expired; renew it",
            Self::OwnCaUnknown => {
                "it does not trust the CA that signed this node's certificate; give it the CA certificate, which \
                 Kvorum and etcd clients take as --cacert"
            }
            Self::RejectedByPeer => {
                "it rejected this node's certificate; make sure that it trusts the issuing CA, and connects to a \
                 name in the certificate"
            }
            Self::Version => "it supports no TLS version or cipher suite that is allowed here",
            Self::Protocol => {
                "it requested a protocol that this port does not support; if it is a node, configure a cluster \
                 secret on all nodes or none, and peer certificates on all nodes or none"
            }
            Self::WrongPort => {
                "it connected to the wrong port; give clients the client port (--http-addr or \
                 --listen-client-urls), and nodes the peer port (--peer-addr or --listen-peer-urls)"
            }
            Self::Secret => SECRET_MISMATCH,
            Self::Timeout => "its handshake timed out",
            Self::PeerClosed => "it closed the connection during the handshake; its own log may say why",
            Self::Malformed => "its handshake is malformed",
        };
        text.to_owned()
    }
}

/// Describes the trusted CAs, for error messages.
pub(crate) fn describe_trusted_cas(settings: &Settings) -> String {
    let path = |path: &Path| path.display().to_string();
    match &settings.files.trusted_ca {
        Some(file) => format!("a CA in {}", path(file)),
        None => {
            format!("a CA in {} (--trusted-ca-file is not set)", path(&settings.files.certificate))
        }
    }
}

/// Returns the TLS error wrapped in an I/O error, if any.
pub(crate) fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Explains an alert with which a peer aborted a handshake.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "rustls may add variants, which are all reported the same way"
)]
pub(crate) fn explain_alert(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateRequired => "it requires a certificate, and this node has none",
        AlertDescription::UnknownCA => {
            "it does not trust the CA that signed this node's certificate; add that CA to its trusted \
             CA file"
        }
        AlertDescription::CertificateExpired => "this node's certificate has expired; renew it",
        AlertDescription::CertificateRevoked => {
            "this node's certificate was revoked; give this node a new one"
        }
        AlertDescription::AccessDenied => "this node's certificate has none of the names that it allows",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown => {
            "it rejected this node's certificate; see its log for the reason"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            "it allows none of this node's TLS versions and cipher suites; compare the settings of both"
        }
        _ => return None,
    })
}
