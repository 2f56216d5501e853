//! Why a handshake failed, in words that say what to do.

use std::io;
use std::path::Path;

use kvorum_client_tls::{Flaw, Usage};
use rustls::{AlertDescription, CertificateError, Error};

use crate::tls::Settings;

/// The words of both nodes, when their secrets differ.
pub(crate) const OTHER_SECRET: &str =
    "it has another cluster secret than this node; start all nodes with the same --cluster-secret-file";

/// Why somebody who connected was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// It speaks plain text where TLS is spoken.
    PlainText,
    /// It shows no certificate.
    NoCertificate,
    /// No known authority has signed its certificate.
    UnknownAuthority,
    /// Its certificate has ended, or has not begun.
    Expired,
    /// Its certificate was taken back.
    Revoked,
    /// Its certificate bears none of the allowed names.
    Name,
    /// Its certificate is made for something else.
    Purpose,
    /// Its certificate was made wrongly.
    Flawed(Flaw),
    /// Its certificate can't be read.
    Unreadable,
    /// The list of revoked certificates does not come from its authority.
    List,
    /// It does not accept this node's certificate, which has expired.
    OwnExpired,
    /// It does not know the authority of this node's certificate.
    OwnAuthority,
    /// It does not accept this node's certificate.
    Distrust,
    /// It speaks no version of TLS that is allowed here, or none of the ciphers.
    Version,
    /// It wants a protocol that is not spoken here.
    Protocol,
    /// It is a client at the peer port, or a node at a port for clients.
    WrongPort,
    /// It does not prove the cluster's secret.
    Secret,
    /// It took too long.
    Silence,
    /// It went away before the handshake was over, as those do that stop or give up.
    Left,
    /// It said what makes no sense.
    Broken,
}

impl Cause {
    /// Its name in figures.
    pub fn name(self) -> &'static str {
        match self {
            Self::PlainText => "plain_text",
            Self::NoCertificate => "no_certificate",
            Self::UnknownAuthority => "unknown_ca",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::Name => "name",
            Self::Purpose => "key_usage",
            Self::Flawed(_) => "bad_certificate",
            Self::Unreadable => "unreadable",
            Self::List => "revocation_list",
            Self::OwnExpired => "own_expired",
            Self::OwnAuthority => "own_ca_unknown",
            Self::Distrust => "rejected_by_peer",
            Self::Version => "version",
            Self::Protocol => "protocol",
            Self::WrongPort => "wrong_port",
            Self::Secret => "secret",
            Self::Silence => "timeout",
            Self::Left => "peer_closed",
            Self::Broken => "malformed",
        }
    }

    /// The cause of a failed handshake with somebody who connected.
    pub(crate) fn of(error: &io::Error) -> Self {
        match tls_error(error) {
            Some(Error::NoCertificatesPresented) => Self::NoCertificate,
            Some(Error::InvalidCertificate(error)) => Self::of_certificate(error),
            Some(Error::InvalidCertRevocationList(_)) => Self::List,
            Some(Error::AlertReceived(AlertDescription::CertificateExpired)) => Self::OwnExpired,
            Some(Error::AlertReceived(AlertDescription::UnknownCA)) => Self::OwnAuthority,
            Some(Error::AlertReceived(_)) => Self::Distrust,
            Some(Error::PeerIncompatible(_)) => Self::Version,
            Some(Error::NoApplicationProtocol) => Self::Protocol,
            Some(_) => Self::Broken,
            None => Self::Left,
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the library may add others, which are told alike")]
    fn of_certificate(error: &CertificateError) -> Self {
        if let Some(flaw) = Flaw::of(error) {
            return Self::Flawed(flaw);
        }
        match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownAuthority,
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => Self::Expired,
            CertificateError::Revoked => Self::Revoked,
            CertificateError::ApplicationVerificationFailure
            | CertificateError::NotValidForName
            | CertificateError::NotValidForNameContext { .. } => Self::Name,
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                Self::Purpose
            }
            _ => Self::Unreadable,
        }
    }

    /// The mistake of somebody who connected, and a way to mend it.
    pub(crate) fn explain(self, settings: Option<&Settings>) -> String {
        let authorities = settings.map_or_else(String::new, authorities);
        let text = match self {
            Self::PlainText => "it speaks plain text, and this port speaks TLS; have it use https",
            Self::NoCertificate => {
                return format!("it shows no certificate; give it one that is signed by {authorities}");
            }
            Self::UnknownAuthority => {
                return format!("its certificate is not signed by {authorities}");
            }
            Self::Expired => {
                "its certificate has expired, or is not valid yet; renew it, and compare the clocks"
            }
            Self::Revoked => "its certificate was revoked; give it a new one if it may connect",
            Self::Name => "its certificate bears none of the allowed names",
            Self::Purpose if settings.is_some_and(|settings| settings.are_members) => {
                "its certificate is not made for members, who need the usages serverAuth and clientAuth"
            }
            Self::Purpose => "its certificate is not made for clients, who need the usage clientAuth",
            Self::Flawed(flaw) => {
                let is_member = settings.is_some_and(|settings| settings.are_members);
                return flaw.explain(if is_member { Usage::Server } else { Usage::Client });
            }
            Self::Unreadable => "its certificate can't be read",
            Self::List => {
                "the list of revoked certificates bears the name of its authority and another signature; have the \
                 authority make a new one"
            }
            Self::OwnExpired => "it does not accept this node's certificate, which has expired; renew it",
            Self::OwnAuthority => {
                "it does not know the authority that signed this node's certificate; name that to it, which clients \
                 of Kvorum and etcd take as --cacert"
            }
            Self::Distrust => {
                "it does not accept this node's certificate; have it know the authority that signed it, and call a \
                 name that it bears"
            }
            Self::Version => "it speaks no version of TLS or no cipher that is allowed here",
            Self::Protocol => {
                "it wants a protocol that is not spoken on this port; if it is a node, give all nodes a cluster \
                 secret or none, and certificates for each other or none"
            }
            Self::WrongPort => {
                "it has connected to the wrong port; give clients the client port (--http-addr), and nodes the \
                 peer port (--peer-addr)"
            }
            Self::Secret => OTHER_SECRET,
            Self::Silence => "its handshake took too long",
            Self::Left => "it went away during the handshake; its own log may say why",
            Self::Broken => "its handshake makes no sense",
        };
        text.to_owned()
    }
}

/// A name for the authorities that are believed.
pub(crate) fn authorities(settings: &Settings) -> String {
    let path = |path: &Path| path.display().to_string();
    match &settings.files.authorities {
        Some(file) => format!("an authority in {}", path(file)),
        None => {
            format!("an authority in {} (there is no --trusted-ca-file)", path(&settings.files.certificate))
        }
    }
}

/// The failure of TLS behind one of a connection.
pub(crate) fn tls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// The reason that [`refused_certificate`](crate::refused_certificate) gives when this node's has ended.
pub const OWN_EXPIRED: &str = "this node's certificate has expired; renew it";

/// The meaning of an alert with which a member has ended a handshake.
#[expect(clippy::wildcard_enum_match_arm, reason = "the library may add others, which are told alike")]
pub(crate) fn explain_alert(alert: AlertDescription) -> Option<&'static str> {
    Some(match alert {
        AlertDescription::CertificateRequired => "it wants a certificate, and this node has none to show",
        AlertDescription::UnknownCA => {
            "it does not know the authority that signed this node's certificate; add that to its file of \
             authorities"
        }
        AlertDescription::CertificateExpired => OWN_EXPIRED,
        AlertDescription::CertificateRevoked => {
            "this node's certificate was revoked; give this node a new one"
        }
        AlertDescription::AccessDenied => "this node's certificate bears none of the names that it allows",
        AlertDescription::BadCertificate
        | AlertDescription::UnsupportedCertificate
        | AlertDescription::CertificateUnknown => {
            "it does not accept this node's certificate; its log says why"
        }
        AlertDescription::ProtocolVersion | AlertDescription::HandshakeFailure => {
            "it allows no version of TLS that this node speaks; compare tls_min_version"
        }
        _ => return None,
    })
}
