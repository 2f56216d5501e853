//! Facts that certificates and lists of revoked ones tell.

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

/// The use that something is made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It signs others.
    Authority,
    /// A server shows it, and may show it as a client too.
    Server,
    /// A client shows it.
    Client,
    /// It is no certificate, but takes so many back.
    Revocations(usize),
}

/// The facts of a certificate, or of a list of revoked ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// The use that it is made for.
    pub purpose: Purpose,
    /// The common name of its owner; that of the authority for a list.
    pub name: String,
    /// The host names, IP addresses and URIs of its owner.
    pub names: Vec<String>,
    /// The common name of who signed it.
    pub issuer: String,
    /// When it ends; `None` for a list that does not.
    pub end: Option<OffsetDateTime>,
}

impl Facts {
    /// All that is said in a text in PEM; keys are passed over.
    ///
    /// # Errors
    /// [`Error::NoCertificate`] if there is nothing of the kind, or something damaged.
    pub fn read(pem: &str) -> Result<Vec<Self>, Error> {
        let mut found = Vec::new();
        for part in Pem::iter_from_buffer(pem.as_bytes()) {
            let part = part.map_err(|_| Error::NoCertificate)?;
            found.extend(match part.label.as_str() {
                "CERTIFICATE" => {
                    Some(Self::of_certificate(&part.parse_x509().map_err(|_| Error::NoCertificate)?))
                }
                "X509 CRL" => {
                    let (_, list) = CertificateRevocationList::from_der(&part.contents)
                        .map_err(|_| Error::NoCertificate)?;
                    Some(Self::of_list(&list))
                }
                _ => None,
            });
        }
        if found.is_empty() { Err(Error::NoCertificate) } else { Ok(found) }
    }

    fn of_certificate(certificate: &X509Certificate<'_>) -> Self {
        let usage = certificate.extended_key_usage().ok().flatten();
        let purpose = if certificate.is_ca() {
            Purpose::Authority
        } else if usage.is_some_and(|usage| usage.value.client_auth && !usage.value.server_auth) {
            Purpose::Client
        } else {
            Purpose::Server
        };
        let others = certificate.subject_alternative_name().ok().flatten();
        let others = others.iter().flat_map(|names| &names.value.general_names);
        Self {
            purpose,
            name: common_name(certificate.subject()),
            names: others.filter_map(shown).collect(),
            issuer: common_name(certificate.issuer()),
            end: Some(certificate.validity().not_after.to_datetime()),
        }
    }

    fn of_list(list: &CertificateRevocationList<'_>) -> Self {
        let issuer = common_name(list.issuer());
        Self {
            purpose: Purpose::Revocations(list.iter_revoked_certificates().count()),
            name: issuer.clone(),
            names: Vec::new(),
            issuer,
            end: list.next_update().map(|end| end.to_datetime()),
        }
    }

    /// The whole days until it ends, less than zero once it has.
    pub fn days(&self) -> Option<i64> {
        let left = self.end?.unix_timestamp().saturating_sub(OffsetDateTime::now_utc().unix_timestamp());
        Some(left.div_euclid(DAY))
    }
}

fn common_name(name: &X509Name<'_>) -> String {
    let found = name.iter_common_name().next().and_then(|name| name.as_str().ok());
    found.map_or_else(|| name.to_string(), str::to_owned)
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "none of the others is a name by which a machine is reached"
)]
fn shown(name: &GeneralName<'_>) -> Option<String> {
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
