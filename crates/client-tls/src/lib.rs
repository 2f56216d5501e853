//! TLS of a client: which servers it trusts, which certificate it shows, and why a connection
//! could not be made.
//!
//! The client library, the commands and the load generator connect by the same [`Tls`] and find
//! the same [`Fault`]s. Cryptography is ring's, whatever else a program has installed, and the
//! system's authorities are looked for only if a client needs them.
//!
//! Nodes, which are clients of each other, share the [`provider`], [`Trusted`], [`AnyServer`], [`Flaw`] and
//! [`plain_names`].

mod cert_lint;
mod client_cert;
mod handshake_error;
mod insecure_verifier;
#[cfg(feature = "options")]
mod options;
mod trust_store;
mod wrong_port;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

pub use cert_lint::Flaw;
pub use handshake_error::{Fault, plain_names, speaks_tls};
pub use insecure_verifier::AnyServer;
#[cfg(feature = "options")]
pub use options::Options;
pub use trust_store::{Trusted, Usage};
pub use wrong_port::{PortInfo, PortKind, WrongPort};

use crate::client_cert::Shown;

/// The way in which a client speaks TLS. All files are in PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    ca: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    skip_verify: bool,
}

/// Why a client can't speak TLS as it was told to.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file can't be read.
    #[error("cannot read {what} {}: {error}", .path.display())]
    Unreadable {
        /// The part that the file plays.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's words.
        error: io::Error,
    },
    /// A file does not hold what it should, or not in a form that is understood.
    #[error("{} holds no {what} in PEM", .path.display())]
    Missing {
        /// The thing that is looked for.
        what: &'static str,
        /// The file.
        path: PathBuf,
    },
    /// Certificate and key are not a pair, or of a kind that is not supported.
    #[error("{} and {} can't be used together: {error}", .certificate.display(), .key.display())]
    NoPair {
        /// The file with the certificate.
        certificate: PathBuf,
        /// The file with the key.
        key: PathBuf,
        /// Why not.
        error: rustls::Error,
    },
    /// No authority was named, and the system has none either.
    #[error("no authority is named whose certificates are trusted, and this system knows none")]
    NoAuthority,
}

impl Tls {
    /// Trusts the system's authorities and shows no certificate.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts the certificates in this file and those that its authorities have signed, and no others.
    #[must_use]
    pub fn ca(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca = Some(file.into());
        self
    }

    /// Shows this certificate to servers that ask for one. Both files are read again for each
    /// connection, so that a renewed certificate is used without a restart.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Trusts every server, whatever its certificate says: what is sent can then be read and
    /// changed by anybody who is on the way. For tests.
    #[must_use]
    pub fn danger_trust_anybody(mut self) -> Self {
        self.skip_verify = true;
        self
    }

    /// The configuration of connections, on which one of the protocols of `alpn` is spoken.
    ///
    /// # Errors
    /// When a file can't be read or does not hold what it should, and when there is nobody to trust.
    pub fn config(&self, alpn: &[&str]) -> Result<ClientConfig, Error> {
        let provider = provider();
        let config = builder(&provider);
        let config = if self.skip_verify {
            config.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer::new(&provider)))
        } else {
            config.dangerous().with_custom_certificate_verifier(Arc::new(self.trusted()?))
        };
        let mut config = match &self.certificate {
            Some((certificate, key)) => {
                config.with_client_cert_resolver(Arc::new(Shown::read(certificate, key, provider)?))
            }
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(config)
    }

    fn trusted(&self) -> Result<Trusted, Error> {
        let Some(path) = &self.ca else {
            let mut found = rustls_native_certs::load_native_certs().certs;
            // Those that can't be read are as good as none.
            found.retain(|certificate| Trusted::new(vec![certificate.clone()]).is_ok());
            let trusted = Trusted::new(found).ok().filter(|trusted| !trusted.subjects().is_empty());
            return trusted.ok_or(Error::NoAuthority);
        };
        Trusted::new(certificates("the authorities' certificates", path)?)
            .map_err(|_| Error::Missing { what: "certificate of an authority", path: path.clone() })
    }
}

/// The configuration of a client that speaks no TLS, for libraries that want one all the same. It
/// reads no file and trusts nobody.
pub fn no_tls() -> ClientConfig {
    builder(&provider()).with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

#[expect(deprecated, reason = "the other provider takes a C compiler and minutes, and browsers know both")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring::default_provider()));

/// The cryptography of all connections, for others who are to have the same.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

fn builder(provider: &Arc<CryptoProvider>) -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .expect("ring has ciphers for TLS 1.2 and 1.3")
}

fn read(what: &'static str, path: &Path) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|error| Error::Unreadable { what, path: path.to_owned(), error })
}

/// All certificates in a file, which are at least one.
fn certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = read(what, path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
    certificates.ok_or_else(|| Error::Missing { what: "certificate", path: path.to_owned() })
}

#[cfg(test)]
mod tests;
