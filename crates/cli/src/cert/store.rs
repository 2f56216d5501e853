//! A folder with an authority and the certificates that it has signed.
//!
//! The authority is `ca.crt` and `ca.key`, its list of revoked certificates `ca.crl`, and every other
//! name has a certificate and a key beside them. Files appear whole, keys for their owner alone.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kvorum_certs::{Authority, Certified, Error, Facts, Role, Subject};

use super::FAILED;
use crate::atomic_file::{PRIVATE, replace};
use crate::failure::Failure;

/// The name of the authority's files.
pub(super) const AUTHORITY: &str = "ca";

/// How long an authority is valid, and its lists: whoever renews them does so by hand.
const AUTHORITY_DAYS: u32 = 3_650;

/// Somebody who gets a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) name: String,
    /// Other names and addresses; clients have none.
    pub(crate) hosts: Vec<String>,
    pub(crate) role: Role,
}

/// A certificate and its key in their files.
#[derive(Debug)]
pub(crate) struct Signed {
    pub(crate) owner: Owner,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    /// Whole days for which it is valid.
    pub(crate) days: i64,
}

/// The folder.
pub(crate) struct Store {
    folder: PathBuf,
    authority: Authority,
    /// True until it is written.
    pub(crate) is_new: bool,
    /// The whole days for which the authority is valid.
    pub(super) days: i64,
}

impl Store {
    /// The folder's authority, or a new one that is written with the first certificate.
    pub(crate) fn open(folder: &Path) -> Result<Self, Failure> {
        let (certificate, key) = files(folder, AUTHORITY);
        let (authority, is_new) = match (read(&certificate)?, read(&key)?) {
            (None, None) => (new_authority()?, true),
            (Some(certificate), Some(key)) => {
                let authority = Authority::load(&Certified { certificate, key }).map_err(|error| {
                    let message = format!("the authority in {} can't be used: {error}", folder.display());
                    failure(message)
                })?;
                (authority, false)
            }
            (found, _) => {
                let missing = if found.is_some() { &key } else { &certificate };
                let message =
                    format!("{} is missing, without which nothing can be signed", missing.display());
                return Err(failure(message).hint("put it back, or name an empty folder with --out"));
            }
        };
        let facts = Facts::read(&authority.certified().certificate).map_err(|error| unusable(&error))?;
        let days = facts.first().and_then(Facts::days).unwrap_or_default();
        if days <= 0 {
            let message = format!("the authority in {} has expired", folder.display());
            return Err(failure(message).hint("make a new one in another folder, and give it to everybody"));
        }
        Ok(Self { folder: folder.to_owned(), authority, is_new, days })
    }

    /// The certificate by which everybody knows what the authority has signed.
    pub(crate) fn authority_file(&self) -> PathBuf {
        files(&self.folder, AUTHORITY).0
    }

    pub(crate) fn key_file(&self) -> PathBuf {
        files(&self.folder, AUTHORITY).1
    }

    /// The list of revoked certificates, which nodes are given from the start: they take up a longer
    /// one without a restart.
    pub(crate) fn list_file(&self) -> PathBuf {
        self.folder.join(AUTHORITY).with_extension("crl")
    }

    /// Makes keys, and certificates for them that are valid for so many days, but no longer than the
    /// authority. Nothing is written unless everything can be.
    pub(crate) fn sign(
        &mut self,
        owners: Vec<Owner>,
        days: u32,
        overwrites: bool,
    ) -> Result<Vec<Signed>, Failure> {
        let there = owners.iter().flat_map(|owner| <[PathBuf; 2]>::from(files(&self.folder, &owner.name)));
        if let Some(there) = there.into_iter().find(|path| !overwrites && path.exists()) {
            let message = format!("{} is there already; nothing was written", there.display());
            return Err(failure(message).hint("replace it with --overwrite, or choose another name"));
        }
        let made = owners.into_iter().map(|owner| Ok((self.issue(&owner, days)?, owner)));
        let made = made.collect::<Result<Vec<_>, Failure>>()?;
        self.save()?;
        let signed = made.into_iter().map(|((certified, days), owner)| {
            let (certificate, key) = self.keep(&owner.name, &certified)?;
            Ok(Signed { owner, certificate, key, days })
        });
        signed.collect()
    }

    /// Makes a key and its certificate, and writes nothing. Also gives the days for which that is valid.
    pub(crate) fn issue(&self, owner: &Owner, days: u32) -> Result<(Certified, i64), Failure> {
        let days = i64::from(days).min(self.days);
        let subject = Subject {
            name: &owner.name,
            hosts: &owner.hosts,
            days: u32::try_from(days).unwrap_or(AUTHORITY_DAYS),
            ..Subject::default()
        };
        Ok((self.authority.issue(&subject, owner.role).map_err(|error| unusable(&error))?, days))
    }

    /// Writes the authority and its list of revoked certificates, unless they are there.
    pub(crate) fn save(&mut self) -> Result<(), Failure> {
        fs::create_dir_all(&self.folder).map_err(|error| cannot("create", &self.folder, &error))?;
        if self.is_new {
            self.keep(AUTHORITY, &self.authority.certified())?;
            self.is_new = false;
        }
        if !self.list_file().exists() {
            self.revoke(&[])?;
        }
        Ok(())
    }

    /// Adds these certificates to the list of revoked ones, which is written anew.
    pub(crate) fn revoke(&self, certificates: &[String]) -> Result<PathBuf, Failure> {
        let path = self.list_file();
        let certificates = certificates.iter().map(String::as_str);
        let list = match read(&path)? {
            Some(earlier) => self.authority.revoke_more(&earlier, certificates, AUTHORITY_DAYS),
            None => self.authority.revoke(certificates, AUTHORITY_DAYS),
        };
        let list = list.map_err(|error| failure(error.to_string()))?;
        write(&path, &list, 0o644)?;
        Ok(path)
    }

    fn keep(&self, name: &str, certified: &Certified) -> Result<(PathBuf, PathBuf), Failure> {
        let (certificate, key) = files(&self.folder, name);
        write(&key, &certified.key, PRIVATE)?;
        write(&certificate, &certified.certificate, 0o644)?;
        Ok((certificate, key))
    }
}

/// Its name is its own, so that certificates tell which authority has signed them.
fn new_authority() -> Result<Authority, Failure> {
    let mut random = [0; 4];
    getrandom::fill(&mut random).map_err(|error| failure(format!("cannot make a name: {error}")))?;
    let name = format!("Kvorum authority {:08x}", u32::from_be_bytes(random));
    Authority::new(&name, AUTHORITY_DAYS).map_err(|error| unusable(&error))
}

/// The files of a certificate and of its key.
fn files(folder: &Path, name: &str) -> (PathBuf, PathBuf) {
    // Names may have dots of their own.
    (folder.join(format!("{name}.crt")), folder.join(format!("{name}.key")))
}

/// A file's text; `None` if there is no such file.
fn read(path: &Path) -> Result<Option<String>, Failure> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(cannot("read", path, &error)),
    }
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), Failure> {
    replace(path, text, mode).map_err(|error| cannot("write", path, &error))
}

pub(super) fn failure(message: impl Into<String>) -> Failure {
    Failure::failed(FAILED, message)
}

pub(crate) fn cannot(what: &str, path: &Path, error: &io::Error) -> Failure {
    failure(format!("cannot {what} {}: {error}", path.display()))
}

fn unusable(error: &Error) -> Failure {
    failure(error.to_string())
}
