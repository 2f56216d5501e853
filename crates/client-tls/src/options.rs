//! The options by which a command speaks TLS.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{FalseyValueParser, OsStringValueParser};

use crate::{Fault, Tls};

/// The authorities to trust and the certificate to show. Any of them asks for TLS.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// Certificates of the authorities by which nodes are known; any of these options asks for TLS
    #[arg(
        id = "tls_ca",
        long = "cacert",
        value_name = "FILE",
        env = "KVORUM_CACERT",
        value_parser = OsStringValueParser::new()
    )]
    pub ca: Option<OsString>,
    /// The certificate to show to nodes that want one
    #[arg(
        id = "tls_certificate",
        long = "cert",
        value_name = "FILE",
        env = "KVORUM_CERT",
        value_parser = OsStringValueParser::new()
    )]
    pub certificate: Option<OsString>,
    /// The key of that certificate
    #[arg(
        id = "tls_key",
        long = "key",
        value_name = "FILE",
        env = "KVORUM_KEY",
        value_parser = OsStringValueParser::new()
    )]
    pub key: Option<OsString>,
    /// Trust any node, whatever its certificate says; for tests only
    #[arg(
        id = "tls_skip_verify",
        long = "insecure-skip-tls-verify",
        env = "KVORUM_INSECURE_SKIP_TLS_VERIFY",
        value_parser = FalseyValueParser::new()
    )]
    pub skip_verify: bool,
}

impl Options {
    /// The way in which the options ask for TLS; `None` if they don't.
    ///
    /// # Errors
    /// A word on the option to add, if a certificate or a key is given without the other.
    pub fn tls(&self) -> Result<Option<Tls>, &'static str> {
        // An empty variable is how one unsets it for a single command.
        let given = |file: &Option<OsString>| file.clone().filter(|file| !file.is_empty()).map(PathBuf::from);
        let mut tls = Tls::new();
        if let Some(ca) = given(&self.ca) {
            tls = tls.ca(ca);
        }
        match (given(&self.certificate), given(&self.key)) {
            (Some(certificate), Some(key)) => tls = tls.certificate(certificate, key),
            (Some(_), None) => return Err("--cert needs --key, the file with the certificate's key"),
            (None, Some(_)) => return Err("--key needs --cert, the file with the key's certificate"),
            (None, None) => {}
        }
        if self.skip_verify {
            tls = tls.danger_trust_anybody();
        }
        Ok(Some(tls).filter(|tls| *tls != Tls::new()))
    }
}

impl Fault {
    /// The options that mend it, or what else does.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::TlsExpected => {
                "name the certificate of the cluster's authority with --cacert or KVORUM_CACERT, or write https:// before the address"
            }
            Self::NoTls => {
                "leave out --cacert, --cert and --key and unset their variables, or write http:// before the address"
            }
            Self::Closed => {
                "try again later; if the node speaks no TLS, leave out --cacert, --cert and --key, or write http:// before the address"
            }
            Self::UnknownAuthority => {
                "name the certificate of the authority that signed it with --cacert or KVORUM_CACERT"
            }
            Self::OtherName { .. } => {
                "name the node with --endpoints as its certificate does, or give it a certificate for this name"
            }
            Self::Expired(_) => "give the node a new certificate, which it takes up without a restart",
            Self::NotValidYet => {
                "compare the clocks of this machine and of the one that made the certificate"
            }
            Self::CertificateWanted => "show one with --cert and --key, or KVORUM_CERT and KVORUM_KEY",
            Self::CertificateRefused(_) => "show another one with --cert and --key",
            Self::WrongPort(_) => {
                "name the nodes' client ports (--http-addr) in --endpoints; `kvorum status` and `kvorum member list` show peer addresses"
            }
            Self::Other(_) => "check --cacert, --cert and --key",
        }
    }
}
