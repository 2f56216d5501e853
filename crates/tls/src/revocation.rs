//! Decides whether the certificate of an open connection is revoked.
//!
//! It is if a CRL lists a certificate of its chain, and a new handshake would fail. Neither condition suffices alone:
//!
//! - A listed certificate may be valid, if the list is superseded or the chain has another path to a trusted CA.
//! - A handshake also fails for mere expiry, and its error does not tell: it reports an expired certificate or an unknown
//!   CA in preference to a revocation.

use std::sync::Arc;

use kvorum_client_tls::TrustStore;
use rustls::Error;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;

use crate::open_connections::RemoteCert;

/// The CRLs and the handshake verifiers from one version of the files.
#[derive(Debug)]
pub(crate) struct RevocationCheck {
    pub(crate) trusted: Arc<TrustStore>,
    pub(crate) accepted: Arc<dyn ClientCertVerifier>,
    pub(crate) dialed: Arc<dyn ServerCertVerifier>,
}

impl RevocationCheck {
    /// Returns whether `remote` is revoked. Verifies no signature unless it is listed.
    pub(crate) fn is_revoked(&self, remote: &RemoteCert) -> bool {
        let Some((certificate, intermediates)) = remote.chain.split_first() else { return false };
        if !self.trusted.is_listed_in_crl(certificate, intermediates) {
            return false;
        }

        let now = UnixTime::now();
        let error = match &remote.dialed {
            Some(name) => self.dialed.verify_server_cert(certificate, intermediates, name, &[], now).err(),
            None => self.accepted.verify_client_cert(certificate, intermediates, now).err(),
        };
        // A list that its CA has not signed revokes nothing.
        !matches!(error, None | Some(Error::InvalidCertRevocationList(_)))
    }
}
