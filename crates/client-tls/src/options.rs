//! Command-line TLS options.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{FalseyValueParser, OsStringValueParser};

use crate::{Tls, TlsFault};

/// The CAs to trust and the client certificate to present. Any of these options enables TLS.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// CA certificates for verifying the nodes; any of these options enables TLS
    #[arg(
        id = "tls_ca",
        long = "cacert",
        value_name = "FILE",
        env = "KVORUM_CACERT",
        value_parser = OsStringValueParser::new()
    )]
    pub ca: Option<OsString>,
    /// Client certificate for nodes that require one
    #[arg(
        id = "tls_certificate",
        long = "cert",
        value_name = "FILE",
        env = "KVORUM_CERT",
        value_parser = OsStringValueParser::new()
    )]
    pub certificate: Option<OsString>,
    /// Private key of the client certificate
    #[arg(
        id = "tls_key",
        long = "key",
        value_name = "FILE",
        env = "KVORUM_KEY",
        value_parser = OsStringValueParser::new()
    )]
    pub key: Option<OsString>,
    /// Skip verification of the nodes' certificates; for tests only
    #[arg(
        id = "tls_skip_verify",
        long = "insecure-skip-tls-verify",
        env = "KVORUM_INSECURE_SKIP_TLS_VERIFY",
        value_parser = FalseyValueParser::new()
    )]
    pub skip_verify: bool,
}

impl Options {
    /// Returns the TLS settings, or `None` if no option enables TLS.
    ///
    /// # Errors
    /// A message naming the missing option, if a certificate or a key is given without the other.
    pub fn tls(&self) -> Result<Option<Tls>, &'static str> {
        // Treat an empty variable as unset, which is how users override it for one command.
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
            tls = tls.danger_skip_verify();
        }
        Ok(Some(tls).filter(|tls| *tls != Tls::new()))
    }
}

impl TlsFault {
    /// Returns a hint on which options or actions fix the fault.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::TlsExpected => {
                "pass the cluster's CA certificate with --cacert or KVORUM_CACERT, or prefix the address with https://"
            }
            Self::NoTls => {
                "omit --cacert, --cert and --key and unset their variables, or prefix the address with http://"
            }
            Self::Closed => {
                "try again later; if the node does not use TLS, omit --cacert, --cert and --key, or prefix the address with http://"
            }
            Self::UnknownCa => "pass the certificate of the CA that signed it with --cacert or KVORUM_CACERT",
            Self::NameMismatch { .. } => {
                "use a name from the node's certificate in --endpoints, or issue it a certificate for this name"
            }
            Self::Expired(_) => "give the node a new certificate, which it loads without a restart",
            Self::NotValidYet => {
                "compare the clocks of this machine and of the one that issued the certificate"
            }
            Self::CertificateRequired => "pass one with --cert and --key, or KVORUM_CERT and KVORUM_KEY",
            Self::CertificateRejected(_) => "pass a different one with --cert and --key",
            Self::WrongPort(_) => {
                "use the nodes' client ports (--http-addr) in --endpoints; `kvorum member list` shows them as ADDRESS"
            }
            Self::Other(_) => "check --cacert, --cert and --key",
        }
    }
}
