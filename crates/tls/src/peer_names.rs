//! Identifies a peer by the names in its certificate, as etcd does.
//!
//! A certificate that explicitly allows `serverAuth` is a member's. One without extended key usage may as well
//! belong to a client of the same CA, so it must name the address that its connection comes from.

use std::net::IpAddr;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::task::JoinSet;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Which peer certificates are accepted besides those that explicitly allow `serverAuth`. Those without
/// extended key usage always are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerNameRules {
    /// Whether peers connect with separate certificates, which may allow only `clientAuth` and name no host.
    pub has_client_certs: bool,
    /// Whether any host name or address will do, for peers behind a proxy or NAT.
    pub skips_address_check: bool,
}

impl PeerNameRules {
    /// Returns whether a verified `certificate` names the peer that connects from `addr`. May query DNS.
    pub(crate) async fn accepts(self, certificate: &CertificateDer<'_>, addr: IpAddr) -> bool {
        let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
        let sans = parsed.subject_alternative_name().ok().flatten();
        let names = || sans.iter().flat_map(|sans| &sans.value.general_names);
        if !names().any(|name| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_))) {
            return self.has_client_certs;
        }
        if self.skips_address_check || is_valid_for(certificate, &addr.to_string()) {
            return true;
        }

        // The certificate does not list the address, so look up its DNS names concurrently. One match suffices.
        let mut lookups = JoinSet::new();
        for name in names() {
            let GeneralName::DNSName(name) = name else { continue };
            let name = (*name).to_owned();
            let certificate = certificate.clone().into_owned();
            lookups.spawn_blocking(move || {
                if name.starts_with("*.") {
                    let host = dns_lookup::lookup_addr(&addr);
                    // The owner of an address chooses its reverse name, so confirm it.
                    host.is_ok_and(|host| is_valid_for(&certificate, &host) && resolves_to(&host, addr))
                } else {
                    resolves_to(&name, addr)
                }
            });
        }

        while let Some(matches) = lookups.join_next().await {
            if matches.unwrap_or(false) {
                return true;
            }
        }
        false
    }
}

fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let (Ok(certificate), Ok(host)) = (ParsedCertificate::try_from(certificate), ServerName::try_from(host))
    else {
        return false;
    };
    verify_server_name(&certificate, &host).is_ok()
}

fn resolves_to(host: &str, addr: IpAddr) -> bool {
    dns_lookup::lookup_host(host).is_ok_and(|mut found| found.any(|found| found.to_canonical() == addr))
}
