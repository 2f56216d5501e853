//! The files that TLS is made of, and the things that they hold.

use std::cmp::Reverse;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_client_tls::{Flaw, Trusted, Usage};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};
use x509_parser::revocation_list::CertificateRevocationList;

/// Why files can't be used. Each message names the file and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The system does not let the node read or write a file.
    #[error("{} can't be {action}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// `read` or `written`.
        action: &'static str,
        /// The system's reason.
        error: io::Error,
    },
    /// A file holds nothing of the kind that is wanted.
    #[error("{} holds no {expected} in PEM", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// The kind.
        expected: &'static str,
    },
    /// A file holds a thing that can't be used.
    #[error("{} can't be used: {reason}", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// Certificate and key don't belong together.
    #[error(
        "the private key in {} does not belong to the certificate in {}; name the two that were made together",
        key.display(), certificate.display()
    )]
    OtherKey {
        /// The file of the key.
        key: PathBuf,
        /// The file of the certificate.
        certificate: PathBuf,
    },
    /// A certificate of the node's own could not be made.
    #[error("a certificate of its own can't be made for the node: {0}")]
    SelfSigned(#[from] kvorum_certs::Error),
}

impl Error {
    pub(crate) fn unusable(path: &Path, reason: &impl ToString) -> Self {
        Self::Unusable { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// The files of one party; all are text in PEM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificate, and behind it those of the authorities up to one that others know.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The authorities whose certificates are accepted.
    pub authorities: Option<PathBuf>,
    /// The certificates that authorities have taken back.
    pub revoked: Option<PathBuf>,
}

/// The bytes of the files, by which a change is noticed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    authorities: Option<Vec<u8>>,
    revoked: Option<Vec<u8>>,
}

/// Files that count together.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Part {
    /// The certificate and its key.
    Own,
    /// The authorities.
    Authorities,
    /// The lists of revoked certificates.
    Revoked,
}

impl Part {
    pub(crate) const ALL: [Self; 3] = [Self::Own, Self::Authorities, Self::Revoked];
}

impl Contents {
    /// These, with one part of `others`.
    pub(crate) fn with(&self, part: Part, others: &Self) -> Self {
        let (own, others) = (self.clone(), others.clone());
        match part {
            Part::Own => Self { certificate: others.certificate, key: others.key, ..own },
            Part::Authorities => Self { authorities: others.authorities, ..own },
            Part::Revoked => Self { revoked: others.revoked, ..own },
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    fs::read(path).map_err(|error| Error::File { path: path.to_owned(), action: "read", error })
}

impl Files {
    pub(crate) fn read(&self) -> Result<Contents, Error> {
        Ok(Contents {
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
            authorities: self.authorities.as_deref().map(read).transpose()?,
            revoked: self.revoked.as_deref().map(read).transpose()?,
        })
    }

    /// The same, with the `former` contents of files that can't be read, and the first reason for that.
    pub(crate) fn read_anew(&self, former: &Contents) -> (Contents, Option<Error>) {
        let mut reason = None;
        let mut note = |error| {
            reason.get_or_insert(error);
        };
        let mut found = former.clone();
        match read(&self.certificate).and_then(|certificate| Ok((certificate, read(&self.key)?))) {
            Ok((certificate, key)) => (found.certificate, found.key) = (certificate, key),
            Err(error) => note(error),
        }
        for (path, content) in
            [(&self.authorities, &mut found.authorities), (&self.revoked, &mut found.revoked)]
        {
            match path.as_deref().map(read).transpose() {
                Ok(read) => *content = read,
                Err(error) => note(error),
            }
        }
        (found, reason)
    }
}

/// The owner of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The node's.
    Node,
    /// An authority's.
    Authority,
}

/// The end of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    /// The owner of the certificate that ends.
    pub owner: Owner,
    /// When, in seconds since 1970.
    pub at: i64,
}

impl Expiry {
    /// The seconds until then; negative once it is over.
    pub fn seconds_left(self) -> i64 {
        self.at.saturating_sub(i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX))
    }
}

/// The things that files hold, checked.
#[derive(Debug)]
pub(crate) struct Material {
    /// The certificate with its chain, and the key.
    pub(crate) own: Arc<CertifiedKey>,
    /// The certificates that are believed.
    pub(crate) trusted: Arc<Trusted>,
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
    /// The first end of each owner's certificates.
    pub(crate) expiries: Vec<Expiry>,
    /// Why others will not accept the node's own certificate, if they won't.
    pub(crate) doubt: Option<String>,
}

impl Material {
    pub(crate) fn of(files: &Files, contents: &Contents, provider: &CryptoProvider) -> Result<Self, Error> {
        let chain = certificates(&files.certificate, &contents.certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&contents.key).map_err(|_| Error::Missing {
            path: files.key.clone(),
            expected: "private key (without a password)",
        })?;
        let key = provider.key_provider.load_private_key(key);
        let own = CertifiedKey::new(chain, key.map_err(|error| Error::unusable(&files.key, &error))?);
        let own_end = end_of(&files.certificate, &own.cert)?;
        let doubt = doubt(&files.certificate, &own.cert, own_end)?;
        if own.keys_match().is_err() {
            return Err(Error::OtherKey { key: files.key.clone(), certificate: files.certificate.clone() });
        }
        let mut expiries = vec![Expiry { owner: Owner::Node, at: own_end }];
        let (path, found) = match files.authorities.as_deref().zip(contents.authorities.as_deref()) {
            Some((path, text)) => {
                let found = certificates(path, text)?;
                expiries.push(Expiry { owner: Owner::Authority, at: end_of(path, &found)? });
                (path, found)
            }
            // Members have certificates of the same issuers.
            None => (files.certificate.as_path(), own.cert.clone()),
        };
        let mut trusted = Trusted::new(found).map_err(|error| Error::unusable(path, &error))?;
        let mut revoked = Vec::new();
        if let Some((path, text)) = files.revoked.as_deref().zip(contents.revoked.as_deref()) {
            revoked = revocations(path, text)?;
            trusted = trusted.revoking(&revoked).map_err(|error| {
                let advice = "a list must be of version 2, which `openssl ca -gencrl` makes only if its \
                              configuration has `crlnumber`";
                Error::unusable(path, &format!("{error}; {advice}"))
            })?;
        }
        Ok(Self { own: Arc::new(own), trusted: Arc::new(trusted), revoked, expiries, doubt })
    }
}

fn certificates(path: &Path, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text).collect();
    let found = found.map_err(|error| Error::unusable(path, &error))?;
    if found.is_empty() {
        return Err(Error::Missing { path: path.to_owned(), expected: "certificate" });
    }
    Ok(found)
}

/// Lists in PEM, or one as it is, for which etcd takes both. The newest comes first: of each authority
/// that one alone counts, and others may have been left before or behind it.
fn revocations(path: &Path, text: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let found: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(text).collect();
    let found = found.map_err(|error| Error::unusable(path, &error))?;
    if !found.is_empty() {
        // Of those of one second, the last was added last.
        let dated = found.into_iter().rev().map(|list| Ok((made_at(path, &list)?, list)));
        let mut dated = dated.collect::<Result<Vec<_>, Error>>()?;
        dated.sort_by_key(|(made_at, _)| Reverse(*made_at));
        return Ok(dated.into_iter().map(|(_, list)| list).collect());
    }
    // The byte that begins a sequence in DER.
    if text.first() == Some(&0x30) {
        return Ok(vec![text.to_vec().into()]);
    }
    Err(Error::Missing { path: path.to_owned(), expected: "certificate revocation list" })
}

/// When a list of revoked certificates was made.
fn made_at(path: &Path, list: &[u8]) -> Result<i64, Error> {
    let list = CertificateRevocationList::from_der(list);
    let (_, list) = list.map_err(|error| Error::unusable(path, &error))?;
    Ok(list.last_update().timestamp())
}

/// Why others will not accept a server with this chain of certificates, of which the first ends at `end`.
fn doubt(path: &Path, chain: &[CertificateDer<'_>], end: i64) -> Result<Option<String>, Error> {
    let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
    if end <= now {
        return Ok(Some("it has expired".to_owned()));
    }
    let Some(own) = chain.first() else { return Ok(None) };
    let unusable = |error: &dyn ToString| Error::unusable(path, &error.to_string());
    let (_, own) = X509Certificate::from_der(own).map_err(|error| unusable(&error))?;
    if own.version() == X509Version::V1 {
        return Err(unusable(&Flaw::Version1.explain(Usage::Server)));
    }
    if own.validity().not_before.timestamp() > now {
        return Ok(Some("it is not valid yet; compare the clocks".to_owned()));
    }
    let usage = own.extended_key_usage().map_err(|error| unusable(&error))?;
    let serves = usage.is_none_or(|usage| usage.value.server_auth || usage.value.any);
    if !serves {
        return Ok(Some("it is not made for servers, which need the usage serverAuth".to_owned()));
    }
    let hosts = own.subject_alternative_name().map_err(|error| unusable(&error))?;
    Ok(hosts.is_none().then(|| Flaw::NoHost.explain(Usage::Server)))
}

/// When the first of the certificates ends.
fn end_of(path: &Path, certificates: &[CertificateDer<'_>]) -> Result<i64, Error> {
    let mut first = i64::MAX;
    for certificate in certificates {
        let (_, certificate) =
            X509Certificate::from_der(certificate).map_err(|error| Error::unusable(path, &error))?;
        first = first.min(certificate.validity().not_after.timestamp());
    }
    Ok(first)
}
