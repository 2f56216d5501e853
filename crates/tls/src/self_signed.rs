//! Self-signed certificates that a node generates for itself. They provide encryption but no authentication.

use std::fs;
use std::path::Path;

use kvorum_atomic_file::{SECRET, parent_dir, replace};
use kvorum_certs::{CertAndKey, Subject, self_signed};
use kvorum_client_tls::{Usage, provider};
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;

use crate::files::{CertificateKind, Error, Expiry, Files, ParsedFiles};

/// A certificate is regenerated when less than `1 / RENEWAL_DIVISOR` of its lifetime remains.
const RENEWAL_DIVISOR: i64 = 10;

/// Parameters of a self-signed certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SelfSigned {
    /// The host names and addresses at which the node is reached.
    pub hosts: Vec<String>,
    /// Validity period in days.
    pub days: u32,
}

impl SelfSigned {
    /// Generates the certificate and key, unless the existing ones cover all hosts and are not close to
    /// expiry.
    ///
    /// # Errors
    /// [`Error::SelfSigned`] if generating them fails; [`Error::File`] if they cannot be written.
    pub(crate) fn ensure(&self, files: &Files) -> Result<(), Error> {
        if self.is_reusable(files) {
            return Ok(());
        }
        let hosts: Vec<_> = self.hosts().cloned().collect();
        let name = hosts.first().map_or("kvorum", String::as_str);
        let CertAndKey { certificate, key } =
            self_signed(&Subject { name, hosts: &hosts, days: self.days, ..Subject::default() })?;
        // After a crash between these writes the two do not match, so the next start regenerates them.
        write(&files.key, &key)?;
        write(&files.certificate, &certificate)
    }

    /// Returns the hosts that are valid as names in a certificate.
    fn hosts(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().filter(|host| ServerName::try_from(host.as_str()).is_ok())
    }

    fn is_reusable(&self, files: &Files) -> bool {
        // The other files belong to the operator, and their errors are reported elsewhere.
        let own = Files { trusted_ca: None, crl: None, ..files.clone() };
        let Ok(contents) = own.read() else { return false };
        let Ok(ParsedFiles { own, expiries, .. }) =
            ParsedFiles::parse(&own, &contents, Usage::Server, &provider())
        else {
            return false;
        };
        let Some(certificate) = own.cert.first() else { return false };
        let Ok(certificate) = ParsedCertificate::try_from(certificate) else { return false };
        let covers = |host: &String| {
            ServerName::try_from(host.as_str())
                .is_ok_and(|host| verify_server_name(&certificate, &host).is_ok())
        };
        let min_seconds_left = i64::from(self.days) * 86_400 / RENEWAL_DIVISOR;
        let is_fresh = |expiry: &Expiry| {
            expiry.kind != CertificateKind::Node || expiry.seconds_left() > min_seconds_left
        };
        self.hosts().all(covers) && expiries.iter().all(is_fresh)
    }
}

/// Atomically replaces a file. Only the node's user can read a new one.
fn write(path: &Path, text: &str) -> Result<(), Error> {
    let failed = |error| Error::File { path: path.to_owned(), action: "written", error };
    fs::create_dir_all(parent_dir(path)).and_then(|()| replace(path, text.as_bytes(), SECRET)).map_err(failed)
}
