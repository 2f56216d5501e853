//! A directory with a CA and the certificates that it has issued.
//!
//! The CA is `ca.crt` and `ca.key`, its CRL is `ca.crl`, and every other name has its certificate and key
//! next to them. Files are written atomically, and keys are readable only by their owner.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kvorum_certs::{CertAndKey, CertInfo, CertificateAuthority, Error, Role, Subject};

use super::CERT_ERROR;
use crate::atomic_file::{Mode, PUBLIC, SECRET, replace};
use crate::failure::Failure;

/// Base name of the CA's files.
pub(super) const CA_NAME: &str = "ca";

/// Validity of the CA and its CRLs. It is long because renewal is manual.
const CA_DAYS: u32 = 3_650;

/// The node or client that a certificate is issued to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) name: String,
    /// Host names and IP addresses; empty for clients.
    pub(crate) hosts: Vec<String>,
    pub(crate) role: Role,
}

/// The files of an issued certificate and its key.
#[derive(Debug)]
pub(crate) struct Issued {
    pub(crate) owner: Owner,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    /// Validity in whole days.
    pub(crate) days: i64,
}

/// The certificate directory.
pub(crate) struct CertDir {
    dir: PathBuf,
    ca: CertificateAuthority,
    /// Whether the CA has not been written to disk yet.
    pub(crate) is_new: bool,
    /// Remaining validity of the CA, in whole days.
    pub(super) days: i64,
}

impl CertDir {
    /// Loads the directory's CA, or generates one that is written with the first certificate.
    pub(crate) fn open(dir: &Path) -> Result<Self, Failure> {
        let (certificate, key) = files(dir, CA_NAME);
        let (ca, is_new) = match (read(&certificate)?, read(&key)?) {
            (None, None) => (new_ca()?, true),
            (Some(certificate), Some(key)) => {
                let ca = CertificateAuthority::load(&CertAndKey { certificate, key }).map_err(|error| {
                    let message = format!("the CA in {} is unusable: {error}", dir.display());
                    failure(message)
                })?;
                (ca, false)
            }
            (found, _) => {
                let missing = if found.is_some() { &key } else { &certificate };
                let message = format!("{} is missing, so no certificate can be signed", missing.display());
                return Err(failure(message).hint("restore it, or specify an empty directory with --out"));
            }
        };

        let info = CertInfo::read(&ca.cert_and_key().certificate).map_err(|error| unusable(&error))?;
        let days = info.first().and_then(CertInfo::days_remaining).unwrap_or_default();
        if days <= 0 {
            let message = format!("the CA in {} has expired", dir.display());
            return Err(failure(message)
                .hint("create a new one in another directory, and distribute it to all nodes and clients"));
        }
        Ok(Self { dir: dir.to_owned(), ca, is_new, days })
    }

    /// Returns the path of the CA certificate.
    pub(crate) fn ca_file(&self) -> PathBuf {
        files(&self.dir, CA_NAME).0
    }

    pub(crate) fn key_file(&self) -> PathBuf {
        files(&self.dir, CA_NAME).1
    }

    /// Returns the path of the CRL. Nodes are given it from the start, so that they can reload it without a
    /// restart.
    pub(crate) fn crl_file(&self) -> PathBuf {
        self.dir.join(CA_NAME).with_extension("crl")
    }

    /// Generates keys and certificates valid for `days` days, but no longer than the CA. Writes nothing
    /// unless all can be issued.
    pub(crate) fn sign(
        &mut self,
        owners: Vec<Owner>,
        days: u32,
        overwrite: bool,
    ) -> Result<Vec<Issued>, Failure> {
        let existing = owners.iter().flat_map(|owner| <[PathBuf; 2]>::from(files(&self.dir, &owner.name)));
        if let Some(existing) = existing.into_iter().find(|path| !overwrite && path.exists()) {
            let message = format!("{} already exists; nothing was written", existing.display());
            return Err(failure(message).hint("replace it with --overwrite, or choose another name"));
        }
        let issued = owners.into_iter().map(|owner| Ok((self.issue(&owner, days)?, owner)));
        let issued = issued.collect::<Result<Vec<_>, Failure>>()?;
        self.save()?;
        let signed = issued.into_iter().map(|((pair, days), owner)| {
            let (certificate, key) = self.write_pair(&owner.name, &pair)?;
            Ok(Issued { owner, certificate, key, days })
        });
        signed.collect()
    }

    /// Generates a key and certificate without writing them. Also returns the validity in days.
    pub(crate) fn issue(&self, owner: &Owner, days: u32) -> Result<(CertAndKey, i64), Failure> {
        let days = i64::from(days).min(self.days);
        let subject = Subject {
            name: &owner.name,
            hosts: &owner.hosts,
            days: u32::try_from(days).unwrap_or(CA_DAYS),
            ..Subject::default()
        };
        Ok((self.ca.issue(&subject, owner.role).map_err(|error| unusable(&error))?, days))
    }

    /// Writes the CA and its CRL, unless they exist.
    pub(crate) fn save(&mut self) -> Result<(), Failure> {
        fs::create_dir_all(&self.dir).map_err(|error| io_failure("create", &self.dir, &error))?;
        if self.is_new {
            self.write_pair(CA_NAME, &self.ca.cert_and_key())?;
            self.is_new = false;
        }
        if !self.crl_file().exists() {
            self.revoke(&[])?;
        }
        Ok(())
    }

    /// Adds `certificates` to the CRL and rewrites it.
    pub(crate) fn revoke(&self, certificates: &[String]) -> Result<PathBuf, Failure> {
        let path = self.crl_file();
        let certificates = certificates.iter().map(String::as_str);
        let crl = match read(&path)? {
            Some(earlier) => self.ca.extend_crl(&earlier, certificates, CA_DAYS),
            None => self.ca.revoke(certificates, CA_DAYS),
        };
        let crl = crl.map_err(|error| failure(error.to_string()))?;
        write(&path, &crl, PUBLIC)?;
        Ok(path)
    }

    fn write_pair(&self, name: &str, pair: &CertAndKey) -> Result<(PathBuf, PathBuf), Failure> {
        let (certificate, key) = files(&self.dir, name);
        write(&key, &pair.key, SECRET)?;
        write(&certificate, &pair.certificate, PUBLIC)?;
        Ok((certificate, key))
    }
}

/// Generates a CA with a unique name, so that certificates identify their issuer.
fn new_ca() -> Result<CertificateAuthority, Failure> {
    let mut random = [0; 4];
    getrandom::fill(&mut random).map_err(|error| failure(format!("cannot generate a CA name: {error}")))?;
    let name = format!("Kvorum CA {:08x}", u32::from_be_bytes(random));
    CertificateAuthority::new(&name, CA_DAYS).map_err(|error| unusable(&error))
}

/// Returns the paths of a certificate and its key.
fn files(dir: &Path, name: &str) -> (PathBuf, PathBuf) {
    // Not `with_extension`: names may contain dots.
    (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")))
}

/// Reads a file, or returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, Failure> {
    match kvorum_text_file::read_pem(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_failure("read", path, &error)),
    }
}

fn write(path: &Path, text: &str, mode: Mode) -> Result<(), Failure> {
    replace(path, text.as_bytes(), mode).map_err(|error| io_failure("write", path, &error))
}

pub(super) fn failure(message: impl Into<String>) -> Failure {
    Failure::failed(CERT_ERROR, message)
}

pub(crate) fn io_failure(what: &str, path: &Path, error: &io::Error) -> Failure {
    failure(format!("cannot {what} {}: {error}", path.display()))
}

fn unusable(error: &Error) -> Failure {
    failure(error.to_string())
}
