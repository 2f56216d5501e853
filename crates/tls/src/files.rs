//! Loading and validation of certificate, key, CA and revocation list (CRL) files.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_client_tls::{CertLint, TrustStore, Usage};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use x509_parser::oid_registry::OID_KEY_TYPE_EC_PUBLIC_KEY;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};
use x509_parser::public_key::PublicKey;
use x509_parser::revocation_list::CertificateRevocationList;

/// The tag of a sequence, with which a CRL in DER starts.
const DER_SEQUENCE: u8 = 0x30;
/// The remedy for an unsupported key.
pub(crate) const KEY_TYPES: &str = "use ECDSA on P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// Error loading TLS files. Each message names the file and the problem.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error("{} cannot be {action}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operation that failed, as it appears in the message: `"read"` or `"written"`.
        action: &'static str,
        /// The OS error.
        error: io::Error,
    },
    /// A file contains no PEM block of the expected type.
    #[error("{} contains no {expected} in PEM format", path.display())]
    Missing {
        /// The file.
        path: PathBuf,
        /// The expected type.
        expected: &'static str,
    },
    /// A file's content is invalid.
    #[error("{} cannot be used: {reason}", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The private key does not match the certificate.
    #[error(
        "the private key in {} does not match the certificate in {}; use a matching pair",
        key.display(), certificate.display()
    )]
    KeyMismatch {
        /// The key file.
        key: PathBuf,
        /// The certificate file.
        certificate: PathBuf,
    },
    /// Peers with this node's CA file and allowed names would reject its certificate.
    #[error(
        "peers with the CAs in {} would reject the certificate in {}; install the matching certificate or CA file too, \
         or keep both CAs in that file until all certificates are replaced; if they match, check the certificate's name, \
         and that it allows serverAuth and clientAuth",
        trusted_ca.display(), certificate.display()
    )]
    Untrusted {
        /// The certificate file.
        certificate: PathBuf,
        /// The CA file.
        trusted_ca: PathBuf,
    },
    /// The settings leave no cipher suite.
    #[error("no supported cipher suite is allowed for these TLS versions")]
    NoCipherSuite,
    /// Generating a self-signed certificate failed.
    #[error("failed to generate a self-signed certificate: {0}")]
    SelfSigned(#[from] kvorum_certs::Error),
}

impl Error {
    pub(crate) fn unusable(path: &Path, reason: &impl ToString) -> Self {
        Self::Unusable { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// The PEM files for either clients or peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    /// The certificate, followed by its chain up to a CA that the remote end trusts.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The trusted CA certificates.
    pub trusted_ca: Option<PathBuf>,
    /// The certificate revocation lists.
    pub crl: Option<PathBuf>,
}

/// The contents of the files, which are compared to detect changes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    trusted_ca: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

/// A group of files that are reloaded together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileGroup {
    /// The certificate and its key.
    CertAndKey,
    /// The trusted CAs.
    TrustedCa,
    /// The revocation lists.
    Crl,
}

impl FileGroup {
    /// The sets of groups that a reload tries in turn. A new CA and the certificate from it may be usable only together.
    pub(crate) const ATTEMPTS: [&[Self]; 4] =
        [&[Self::CertAndKey, Self::TrustedCa], &[Self::CertAndKey], &[Self::TrustedCa], &[Self::Crl]];
}

impl Contents {
    /// Returns whether taking only the CRLs of `found` would drop those of a CA that then stays trusted, although `found`
    /// has another CA file. Its revoked certificates would be accepted again.
    pub(crate) fn would_lose_crls(&self, found: &Self) -> bool {
        self.trusted_ca != found.trusted_ca && !self.crl_issuers().is_subset(&found.crl_issuers())
    }

    /// Returns the encoded names of the issuers of the CRLs that can be parsed.
    fn crl_issuers(&self) -> BTreeSet<Vec<u8>> {
        let lists =
            self.crl.as_deref().and_then(|text| parse_crls(Path::new(""), text).ok()).unwrap_or_default();
        let issuer =
            |list: &[u8]| Some(CertificateRevocationList::from_der(list).ok()?.1.issuer().as_raw().to_vec());
        lists.iter().filter_map(|list| issuer(list)).collect()
    }

    /// Returns a copy in which `part` is taken from `others`.
    pub(crate) fn with(&self, part: FileGroup, others: &Self) -> Self {
        let own = self.clone();
        let others = others.clone();
        match part {
            FileGroup::CertAndKey => Self { certificate: others.certificate, key: others.key, ..own },
            FileGroup::TrustedCa => Self { trusted_ca: others.trusted_ca, ..own },
            FileGroup::Crl => Self { crl: others.crl, ..own },
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    kvorum_text_file::read_pem(path).map(String::into_bytes).map_err(|error| unreadable(path, error))
}

/// Reads a CRL file, which is either PEM text or binary DER.
fn read_crl(path: &Path) -> Result<Vec<u8>, Error> {
    let bytes =
        File::open(path).and_then(|file| kvorum_text_file::read_bytes(file, kvorum_text_file::MAX_BYTES));
    let bytes = bytes.map_err(|error| unreadable(path, error))?;
    if bytes.first() == Some(&DER_SEQUENCE) {
        return Ok(bytes);
    }
    kvorum_text_file::read_pem_from(bytes.as_slice())
        .map(String::into_bytes)
        .map_err(|error| unreadable(path, error))
}

fn unreadable(path: &Path, error: io::Error) -> Error {
    Error::File { path: path.to_owned(), action: "read", error }
}

impl Files {
    pub(crate) fn read(&self) -> Result<Contents, Error> {
        Ok(Contents {
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
            trusted_ca: self.trusted_ca.as_deref().map(read).transpose()?,
            crl: self.crl.as_deref().map(read_crl).transpose()?,
        })
    }

    /// Reads the files again. Unreadable files keep their `previous` contents, and the first error is
    /// returned too.
    pub(crate) fn reread(&self, previous: &Contents) -> (Contents, Option<Error>) {
        let mut first_error = None;
        let mut record_error = |error| {
            first_error.get_or_insert(error);
        };
        let mut found = previous.clone();
        match read(&self.certificate).and_then(|certificate| Ok((certificate, read(&self.key)?))) {
            Ok((certificate, key)) => (found.certificate, found.key) = (certificate, key),
            Err(error) => record_error(error),
        }
        let trusted_ca = self.trusted_ca.as_deref().map(read);
        let crl = self.crl.as_deref().map(read_crl);
        for (outcome, content) in [(trusted_ca, &mut found.trusted_ca), (crl, &mut found.crl)] {
            match outcome.transpose() {
                Ok(read) => *content = read,
                Err(error) => record_error(error),
            }
        }
        (found, first_error)
    }
}

/// Whom a certificate belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateKind {
    /// This node.
    Node,
    /// A trusted CA.
    Ca,
}

/// The expiry time of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    /// Whom the certificate belongs to.
    pub kind: CertificateKind,
    /// Expiry time, in seconds since the Unix epoch.
    pub at: i64,
}

impl Expiry {
    /// Returns the seconds until expiry; negative once expired.
    pub fn seconds_left(self) -> i64 {
        self.at.saturating_sub(i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX))
    }
}

/// The parsed and validated contents of the files.
#[derive(Debug)]
pub(crate) struct ParsedFiles {
    /// This node's certificate chain and key.
    pub(crate) own: Arc<CertifiedKey>,
    /// The trusted certificates.
    pub(crate) trusted: Arc<TrustStore>,
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
    /// The earliest expiry for each kind of certificate.
    pub(crate) expiries: Vec<Expiry>,
    /// Why remote ends will reject this node's certificate, if they will.
    pub(crate) problem: Option<String>,
}

impl ParsedFiles {
    pub(crate) fn parse(
        files: &Files,
        contents: &Contents,
        usage: Usage,
        provider: &CryptoProvider,
    ) -> Result<Self, Error> {
        // Load this node's certificate and key, and check that they belong together.
        let chain = certificates(&files.certificate, &contents.certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&contents.key)
            .map_err(|_| Error::Missing { path: files.key.clone(), expected: "unencrypted private key" })?;
        let key = provider.key_provider.load_private_key(key);
        let key = key.map_err(|error| {
            let reason = chain.first().and_then(unsupported_key).unwrap_or_else(|| error.to_string());
            Error::unusable(&files.key, &reason)
        })?;
        let own = CertifiedKey::new(chain, key);
        let own_expiry = earliest_expiry(&files.certificate, &own.cert)?;
        let problem = problem(&files.certificate, &own.cert, usage, own_expiry)?;
        if own.keys_match().is_err() {
            return Err(Error::KeyMismatch {
                key: files.key.clone(),
                certificate: files.certificate.clone(),
            });
        }

        // Load the certificates to trust.
        let mut expiries = vec![Expiry { kind: CertificateKind::Node, at: own_expiry }];
        let (path, found) = match files.trusted_ca.as_deref().zip(contents.trusted_ca.as_deref()) {
            Some((path, text)) => {
                let found = certificates(path, text)?;
                // A bundle may well hold some CAs that nobody here uses.
                let reasons: Option<Vec<_>> = found.iter().map(unsupported_curve).collect();
                if let Some(reason) = reasons.iter().flatten().next() {
                    return Err(Error::unusable(path, reason));
                }
                expiries.push(Expiry { kind: CertificateKind::Ca, at: earliest_expiry(path, &found)? });
                (path, found)
            }
            // Without a CA file, trust this node's own chain: peers have certificates from the same issuers.
            None => (files.certificate.as_path(), own.cert.clone()),
        };
        let mut trusted = TrustStore::new(found).map_err(|error| Error::unusable(path, &error))?;

        let mut revoked = Vec::new();
        if let Some((path, text)) = files.crl.as_deref().zip(contents.crl.as_deref()) {
            revoked = parse_crls(path, text)?;
            trusted = trusted.with_crls(&revoked).map_err(|error| {
                let advice = "the CRL must be version 2, which `openssl ca -gencrl` produces only if its \
                              configuration sets `crlnumber`";
                Error::unusable(path, &format!("{error}; {advice}"))
            })?;
        }
        Ok(Self { own: Arc::new(own), trusted: Arc::new(trusted), revoked, expiries, problem })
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

/// Returns a trust store with the node's `own` chain and the CAs in the file `bundle`.
pub(crate) fn trust_with_bundle(
    own: &[CertificateDer<'static>],
    bundle: &Path,
) -> Result<Arc<TrustStore>, Error> {
    let all = [own, &certificates(bundle, &read(bundle)?)?].concat();
    TrustStore::new(all).map(Arc::new).map_err(|error| Error::unusable(bundle, &error))
}

/// Returns why no signature can be made with the key of `certificate`, if its type is the reason.
fn unsupported_key(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let Ok(PublicKey::RSA(key)) = parsed.public_key().parsed() else { return unsupported_curve(certificate) };
    let bits = 8 * key.modulus.iter().skip_while(|byte| **byte == 0).count();
    if (2_048..=4_096).contains(&bits) {
        return None;
    }
    Some(format!("RSA keys of {bits} bits are not supported; {KEY_TYPES}"))
}

/// Returns why no signature by the key of `certificate` can be verified, if its curve is the reason.
fn unsupported_curve(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let algorithm =
        Some(&parsed.public_key().algorithm).filter(|it| it.algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY)?;
    let oid = algorithm.parameters.as_ref()?.as_oid().ok()?.to_id_string();
    // The object identifiers are those of RFC 5480, section 2.1.1.1.
    let curve = match oid.as_str() {
        "1.2.840.10045.3.1.7" | "1.3.132.0.34" => return None,
        "1.3.132.0.33" => "P-224",
        "1.3.132.0.35" => "P-521",
        other => other,
    };
    Some(format!("ECDSA keys on the curve {curve} are not supported; {KEY_TYPES}"))
}

/// Parses CRLs in PEM, or a single one in DER; etcd accepts both. Sorts the newest first, because only the
/// first list of each CA is used, and stale lists may remain anywhere in the file.
fn parse_crls(path: &Path, text: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let found: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(text).collect();
    let found = found.map_err(|error| Error::unusable(path, &error))?;
    if !found.is_empty() {
        // Among lists issued in the same second, the last in the file is the newest.
        let dated = found.into_iter().rev().map(|list| Ok((issued_at(path, &list)?, list)));
        let mut dated = dated.collect::<Result<Vec<_>, Error>>()?;
        dated.sort_by_key(|(issued_at, _)| Reverse(*issued_at));
        return Ok(dated.into_iter().map(|(_, list)| list).collect());
    }
    if text.first() == Some(&DER_SEQUENCE) {
        return Ok(vec![text.to_vec().into()]);
    }
    Err(Error::Missing { path: path.to_owned(), expected: "certificate revocation list" })
}

/// Returns when a CRL was issued, in seconds since the Unix epoch.
fn issued_at(path: &Path, list: &[u8]) -> Result<i64, Error> {
    let list = CertificateRevocationList::from_der(list);
    let (_, list) = list.map_err(|error| Error::unusable(path, &error))?;
    Ok(list.last_update().timestamp())
}

/// Returns why remote ends will reject this certificate chain for `purpose`, if they will. `expires_at` is the
/// chain's earliest expiry.
fn problem(
    path: &Path,
    chain: &[CertificateDer<'_>],
    purpose: Usage,
    expires_at: i64,
) -> Result<Option<String>, Error> {
    let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
    if expires_at <= now {
        return Ok(Some("it has expired".to_owned()));
    }

    let Some(own) = chain.first() else { return Ok(None) };
    let unusable = |error: &dyn ToString| Error::unusable(path, &error.to_string());
    let (_, own) = X509Certificate::from_der(own).map_err(|error| unusable(&error))?;
    if own.version() == X509Version::V1 {
        return Err(unusable(&CertLint::Version1.explain(purpose)));
    }
    if own.validity().not_before.timestamp() > now {
        return Ok(Some("it is not valid yet; check the clocks".to_owned()));
    }

    // The remaining requirements apply only to servers.
    if purpose == Usage::Client {
        return Ok(None);
    }
    let usage = own.extended_key_usage().map_err(|error| unusable(&error))?;
    let allows_server_auth = usage.is_none_or(|usage| usage.value.server_auth || usage.value.any);
    if !allows_server_auth {
        return Ok(Some(
            "it is not valid for servers, which need the extended key usage serverAuth".to_owned(),
        ));
    }
    let hosts = own.subject_alternative_name().map_err(|error| unusable(&error))?;
    Ok(hosts.is_none().then(|| CertLint::NoHost.explain(Usage::Server)))
}

/// Returns the earliest expiry time among `certificates`.
fn earliest_expiry(path: &Path, certificates: &[CertificateDer<'_>]) -> Result<i64, Error> {
    let mut earliest = i64::MAX;
    for certificate in certificates {
        let (_, certificate) =
            X509Certificate::from_der(certificate).map_err(|error| Error::unusable(path, &error))?;
        earliest = earliest.min(certificate.validity().not_after.timestamp());
    }
    Ok(earliest)
}
