//! The client certificate, reloaded from its files for each handshake.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::CertifiedKey;

use crate::{Error, certificates, read};

/// A certificate and its key, which may be replaced while the program runs.
#[derive(Debug)]
pub(crate) struct ReloadingCert {
    certificate: PathBuf,
    key: PathBuf,
    provider: Arc<CryptoProvider>,
    /// The last valid pair.
    last: Mutex<Arc<CertifiedKey>>,
}

impl ReloadingCert {
    pub(crate) fn read(certificate: &Path, key: &Path, provider: Arc<CryptoProvider>) -> Result<Self, Error> {
        let last = Mutex::new(Arc::new(load_pair(certificate, key, &provider)?));
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), provider, last })
    }
}

impl ResolvesClientCert for ReloadingCert {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        // Nothing panics while holding the lock.
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        // Keep the last pair if only one of the two files has been replaced so far.
        if let Ok(current) = load_pair(&self.certificate, &self.key, &self.provider) {
            *last = Arc::new(current);
        }
        Some(Arc::clone(&last))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn load_pair(certificate: &Path, key: &Path, provider: &CryptoProvider) -> Result<CertifiedKey, Error> {
    let chain = certificates("the certificate", certificate)?;
    let private = PrivateKeyDer::from_pem_slice(&read("the key", key)?)
        .map_err(|_| Error::Missing { what: "private key", path: key.to_owned() })?;
    CertifiedKey::from_der(chain, private, provider).map_err(|error| Error::KeyMismatch {
        certificate: certificate.to_owned(),
        key: key.to_owned(),
        error,
    })
}
