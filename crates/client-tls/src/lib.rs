//! Client-side TLS: server verification, client certificates, and diagnosis of failed handshakes.
//!
//! ```
//! use kvorum_client_tls::Tls;
//!
//! let tls = Tls::new().ca("ca.crt").certificate("billing.crt", "billing.key");
//! match tls.config(&["http/1.1"]) {
//!     Ok(config) => println!("offering {} protocol", config.alpn_protocols.len()),
//!     // Names the file that is missing or invalid.
//!     Err(error) => eprintln!("{error}"),
//! }
//! ```
//!
//! The client library, the CLI and the load generator share one [`Tls`] configuration and report the same
//! [`TlsFault`]s. Cryptography always comes from ring, whichever provider the program has installed, and the
//! system's CAs are loaded only if needed.
//!
//! Nodes, which are clients of each other, share the [`provider`], [`TrustStore`], [`AnyServer`],
//! [`CertLint`], [`host_names`] and [`describe_network_error`].

mod cert_lint;
mod client_cert;
mod handshake_error;
mod insecure_verifier;
mod network_error;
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

pub use cert_lint::CertLint;
pub use handshake_error::{TlsFault, host_names, probe_tls};
pub use insecure_verifier::AnyServer;
pub use network_error::describe_network_error;
#[cfg(feature = "options")]
pub use options::Options;
pub use trust_store::{TrustStore, Usage};
pub use wrong_port::{PortInfo, PortKind, WrongPort};

use crate::client_cert::ReloadingCert;

/// A client's TLS settings. All files are PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    ca: Option<PathBuf>,
    certificate: Option<(PathBuf, PathBuf)>,
    skip_verify: bool,
}

/// An invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A file cannot be read.
    #[error("cannot read {what} {}: {error}", .path.display())]
    Unreadable {
        /// The purpose of the file.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// A file lacks the expected content, or has it in an unsupported format.
    #[error("{} holds no {what} in PEM", .path.display())]
    Missing {
        /// The expected content.
        what: &'static str,
        /// The file.
        path: PathBuf,
    },
    /// The certificate and the key do not match, or are of an unsupported type.
    #[error("{} and {} cannot be used together: {error}", .certificate.display(), .key.display())]
    KeyMismatch {
        /// The certificate file.
        certificate: PathBuf,
        /// The key file.
        key: PathBuf,
        /// The reason.
        error: rustls::Error,
    },
    /// No CA file was given, and the system has no CA certificates.
    #[error("no CA certificate was given, and the system has none")]
    NoCa,
}

impl Tls {
    /// Creates settings that trust the system's CAs and present no client certificate.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the certificates in this file and those signed by its CAs.
    #[must_use]
    pub fn ca(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca = Some(file.into());
        self
    }

    /// Presents this client certificate to servers that request one (mTLS). Both files are reread for each
    /// connection, so a renewed certificate is used without a restart.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.certificate = Some((certificate.into(), key.into()));
        self
    }

    /// Disables server certificate verification, which lets anyone on the network path read and modify the
    /// traffic. For tests only.
    #[must_use]
    pub fn danger_skip_verify(mut self) -> Self {
        self.skip_verify = true;
        self
    }

    /// Builds the rustls configuration, offering the `alpn` protocols.
    ///
    /// # Errors
    /// [`Error::Unreadable`] or [`Error::Missing`] for an invalid file, [`Error::KeyMismatch`] if the
    /// certificate and key do not match, and [`Error::NoCa`] if there is no CA to trust.
    pub fn config(&self, alpn: &[&str]) -> Result<ClientConfig, Error> {
        let provider = provider();
        let config = builder(&provider);
        let config = if self.skip_verify {
            config.dangerous().with_custom_certificate_verifier(Arc::new(AnyServer::new(&provider)))
        } else {
            config.dangerous().with_custom_certificate_verifier(Arc::new(self.trust_store()?))
        };
        let mut config = match &self.certificate {
            Some((certificate, key)) => {
                config.with_client_cert_resolver(Arc::new(ReloadingCert::read(certificate, key, provider)?))
            }
            None => config.with_no_client_auth(),
        };
        config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(config)
    }

    fn trust_store(&self) -> Result<TrustStore, Error> {
        let Some(path) = &self.ca else {
            let mut found = rustls_native_certs::load_native_certs().certs;
            // Ignore certificates that cannot be parsed.
            found.retain(|certificate| TrustStore::new(vec![certificate.clone()]).is_ok());
            let store = TrustStore::new(found).ok().filter(|store| !store.subjects().is_empty());
            return store.ok_or(Error::NoCa);
        };
        TrustStore::new(certificates("the CA certificates", path)?)
            .map_err(|_| Error::Missing { what: "CA certificate", path: path.clone() })
    }
}

/// Returns a placeholder configuration for libraries that require one even without TLS. It reads no files and
/// trusts no server.
pub fn no_tls() -> ClientConfig {
    builder(&provider()).with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

#[expect(
    deprecated,
    reason = "the other provider needs a C compiler and minutes to build, and browsers support both"
)]
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(ring::default_provider()));

/// Returns the crypto provider of all connections, so that other crates can use the same one.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

fn builder(provider: &Arc<CryptoProvider>) -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .expect("ring has ciphers for TLS 1.2 and 1.3")
}

fn read(what: &'static str, path: &Path) -> Result<Vec<u8>, Error> {
    let pem = kvorum_text_file::read_pem(path).map(String::into_bytes);
    pem.map_err(|error| Error::Unreadable { what, path: path.to_owned(), error })
}

/// Reads all certificates in a file, which must contain at least one.
fn certificates(what: &'static str, path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = read(what, path)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let certificates = certificates.ok().filter(|certificates| !certificates.is_empty());
    certificates.ok_or_else(|| Error::Missing { what: "certificate", path: path.to_owned() })
}

#[cfg(test)]
mod tests;
