//! Summaries of certificates and CRLs.

use std::net::IpAddr;

use time::OffsetDateTime;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::X509Name;

use crate::Error;

const DAY: i64 = 24 * 60 * 60;

/// What a certificate or CRL is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A CA certificate.
    Ca,
    /// A server certificate, which may also be valid for client authentication.
    Server,
    /// A client certificate.
    Client,
    /// A CRL that revokes this many certificates.
    Revocations(usize),
}

/// A summary of a certificate or CRL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertInfo {
    /// What it is for.
    pub purpose: Purpose,
    /// The subject's common name; for a CRL, the issuer's.
    pub name: String,
    /// The subject alternative names: host names, IP addresses and URIs.
    pub names: Vec<String>,
    /// The issuer's common name.
    pub issuer: String,
    /// When it expires; `None` for a CRL without a next update.
    pub expires: Option<OffsetDateTime>,
}

impl CertInfo {
    /// Parses all certificates and CRLs in PEM text, skipping keys.
    ///
    /// # Errors
    /// [`Error::NoCertificate`] if there are none, or one is malformed.
    pub fn read(pem: &str) -> Result<Vec<Self>, Error> {
        let mut found = Vec::new();
        for part in Pem::iter_from_buffer(pem.as_bytes()) {
            let part = part.map_err(|_| Error::NoCertificate)?;
            found.extend(match part.label.as_str() {
                "CERTIFICATE" => {
                    Some(Self::from_certificate(&part.parse_x509().map_err(|_| Error::NoCertificate)?))
                }
                "X509 CRL" => {
                    let (_, crl) = CertificateRevocationList::from_der(&part.contents)
                        .map_err(|_| Error::NoCertificate)?;
                    Some(Self::from_crl(&crl))
                }
                _ => None,
            });
        }
        if found.is_empty() { Err(Error::NoCertificate) } else { Ok(found) }
    }

    fn from_certificate(certificate: &X509Certificate<'_>) -> Self {
        let usage = certificate.extended_key_usage().ok().flatten();
        let purpose = if certificate.is_ca() {
            Purpose::Ca
        } else if usage.is_some_and(|usage| usage.value.client_auth && !usage.value.server_auth) {
            Purpose::Client
        } else {
            Purpose::Server
        };
        let sans = certificate.subject_alternative_name().ok().flatten();
        let sans = sans.iter().flat_map(|names| &names.value.general_names);
        Self {
            purpose,
            name: common_name(certificate.subject()),
            names: sans.filter_map(format_san).collect(),
            issuer: common_name(certificate.issuer()),
            expires: Some(certificate.validity().not_after.to_datetime()),
        }
    }

    fn from_crl(crl: &CertificateRevocationList<'_>) -> Self {
        let issuer = common_name(crl.issuer());
        Self {
            purpose: Purpose::Revocations(crl.iter_revoked_certificates().count()),
            name: issuer.clone(),
            names: Vec::new(),
            issuer,
            expires: crl.next_update().map(|end| end.to_datetime()),
        }
    }

    /// Returns the number of whole days until expiry, which is negative once it has expired.
    pub fn days_remaining(&self) -> Option<i64> {
        let remaining =
            self.expires?.unix_timestamp().saturating_sub(OffsetDateTime::now_utc().unix_timestamp());
        Some(remaining.div_euclid(DAY))
    }
}

fn common_name(name: &X509Name<'_>) -> String {
    let found = name.iter_common_name().next().and_then(|name| name.as_str().ok());
    found.map_or_else(|| name.to_string(), str::to_owned)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "no other SAN type identifies a host")]
fn format_san(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let short = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = short.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            address.ok().map(|address| address.to_string())
        }
        _ => None,
    }
}
