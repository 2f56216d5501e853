//! Certificates for runs with TLS, and their rotation.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use kvorum_certs::{CertAndKey, CertificateAuthority, Role, Subject};
use kvorum_client_tls::Tls;
use kvorum_harness::dial::Dialer;
use kvorum_harness::links::CLIENTS;

use crate::history::NodeId;

/// Certificate validity: longer than any run, even with clock jumps.
const VALIDITY_DAYS: u32 = 30;
/// Host names under which nodes are reached, with or without proxies.
const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// Name of the CA and of its files.
const CA_NAME: &str = "authority";
/// Name of the clients' previous certificate.
const OLD_CLIENT_NAME: &str = "clients-before";
/// The CA's certificate revocation list (CRL).
const CRL_FILE: &str = "revoked.pem";
/// Context for errors from the CA.
const ERROR_CONTEXT: &str = "issuing certificates";

/// A directory with a CA, the certificates it issued, and its CRL.
#[derive(Debug)]
pub(super) struct Certificates {
    dir: PathBuf,
    /// Certificates that were replaced but not yet revoked.
    replaced: Vec<String>,
}

impl Certificates {
    /// Creates a CA with an empty CRL, and a client certificate.
    pub(super) fn create(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
        let certificates = Self { dir, replaced: Vec::new() };
        let ca = CertificateAuthority::new(CA_NAME, VALIDITY_DAYS).context(ERROR_CONTEXT)?;
        certificates.save(CA_NAME, &ca.cert_and_key())?;
        certificates.write(CRL_FILE, &ca.revoke([], VALIDITY_DAYS).context(ERROR_CONTEXT)?)?;
        certificates.issue(CLIENTS)?;
        Ok(certificates)
    }

    /// Returns a dialer that trusts this CA and presents the client certificate.
    pub(super) fn dialer(&self) -> Dialer {
        let [ca, _] = file_names(CA_NAME).map(|file| self.dir.join(file));
        let presenting = |name: &str| {
            let [certificate, key] = file_names(name).map(|file| self.dir.join(file));
            Tls::new().ca(&ca).certificate(certificate, key)
        };
        Dialer::secured(presenting(&cert_name(CLIENTS))).with_previous(presenting(OLD_CLIENT_NAME))
    }

    /// Issues a node's first certificate. Returns the flags that enable it for client and peer connections.
    pub(super) fn issue_for_node(&self, node: NodeId) -> Result<Vec<(String, String)>> {
        self.issue(node)?;
        let [certificate, key] = file_names(&cert_name(node));
        let [ca, _] = file_names(CA_NAME);
        let files: [(&str, &str); 8] = [
            ("cert-file", &certificate),
            ("key-file", &key),
            ("trusted-ca-file", &ca),
            ("client-crl-file", CRL_FILE),
            ("peer-cert-file", &certificate),
            ("peer-key-file", &key),
            ("peer-trusted-ca-file", &ca),
            ("peer-client-crl-file", CRL_FILE),
        ];
        let path = |file: &str| self.dir.join(file).to_string_lossy().into_owned();
        Ok(files.map(|(flag, file)| (flag.to_owned(), path(file))).into())
    }

    /// Replaces the certificate of a node or of the clients. The old one remains valid.
    pub(super) fn replace(&mut self, owner: NodeId) -> Result<()> {
        let replaced = self.load(&cert_name(owner))?;
        if owner == CLIENTS {
            self.save(OLD_CLIENT_NAME, &replaced)?;
        }
        self.issue(owner)?;
        self.replaced.push(replaced.certificate);
        Ok(())
    }

    /// Revokes all certificates that were replaced.
    pub(super) fn revoke_replaced(&mut self) -> Result<()> {
        let earlier = self.read(CRL_FILE)?;
        let replaced = std::mem::take(&mut self.replaced);
        let list = self.ca()?.extend_crl(&earlier, replaced.iter().map(String::as_str), VALIDITY_DAYS);
        self.write(CRL_FILE, &list.context(ERROR_CONTEXT)?)
    }

    fn issue(&self, owner: NodeId) -> Result<()> {
        let (name, hosts) = (cert_name(owner), HOSTS.map(str::to_owned));
        let role = if owner == CLIENTS { Role::Client } else { Role::Member };
        let subject = Subject { name: &name, hosts: &hosts, days: VALIDITY_DAYS, ..Subject::default() };
        self.save(&name, &self.ca()?.issue(&subject, role).context(ERROR_CONTEXT)?)
    }

    fn ca(&self) -> Result<CertificateAuthority> {
        CertificateAuthority::load(&self.load(CA_NAME)?).context(ERROR_CONTEXT)
    }

    fn load(&self, name: &str) -> Result<CertAndKey> {
        let [certificate, key] = file_names(name);
        Ok(CertAndKey { certificate: self.read(&certificate)?, key: self.read(&key)? })
    }

    /// Writes the two files one after the other, as an operator would, so they briefly do not match.
    fn save(&self, name: &str, certified: &CertAndKey) -> Result<()> {
        let [certificate, key] = file_names(name);
        self.write(&certificate, &certified.certificate)?;
        self.write(&key, &certified.key)
    }

    fn read(&self, file: &str) -> Result<String> {
        let path = self.dir.join(file);
        fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))
    }

    /// Writes a file atomically.
    fn write(&self, file: &str, text: &str) -> Result<()> {
        let (path, temp_path) = (self.dir.join(file), self.dir.join(format!("{file}.new")));
        let written = fs::write(&temp_path, text).and_then(|()| fs::rename(&temp_path, &path));
        written.with_context(|| format!("writing {}", path.display()))
    }
}

fn cert_name(owner: NodeId) -> String {
    if owner == CLIENTS { "clients".to_owned() } else { format!("node-{owner}") }
}

/// Returns the file names of a certificate and its key.
fn file_names(name: &str) -> [String; 2] {
    [format!("{name}.pem"), format!("{name}-key.pem")]
}
