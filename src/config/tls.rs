//! The certificates of a node as they are configured: which options belong together, and whom each
//! file is for. No file is read here.

use std::path::PathBuf;

use super::{ConfigError, Named, Options, TlsVersion, named};

/// The TLS of a node's links.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tls {
    /// How clients are met.
    pub clients: TlsSide,
    /// How the other nodes are met.
    pub peers: TlsSide,
    /// The lowest version that is spoken.
    pub min_version: TlsVersion,
    /// The years for which certificates are valid that the node makes.
    pub self_signed_years: u32,
}

/// The TLS with clients, or with the other nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsSide {
    /// The certificate that is shown, and its key.
    pub identity: TlsIdentity,
    /// The authorities whose certificates the others must show; they need none without it.
    pub trusted_ca_file: Option<PathBuf>,
    /// The certificates that were revoked.
    pub crl_file: Option<PathBuf>,
    /// Whether a certificate says which user its owner is.
    pub names_users: bool,
    /// Common names of which a certificate must bear one, if there are any.
    pub allowed_cns: Vec<String>,
    /// Host names of which a certificate must bear one, if there are any.
    pub allowed_hostnames: Vec<String>,
    /// Whether plain text is spoken too.
    pub allows_plaintext: bool,
}

/// The certificate that a node shows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TlsIdentity {
    /// None: plain text is spoken.
    #[default]
    None,
    /// An operator's.
    Files {
        /// The certificate, followed by those of its authorities.
        cert_file: PathBuf,
        /// Its key.
        key_file: PathBuf,
    },
    /// One that the node makes itself.
    Own,
}

impl TlsSide {
    /// Whether TLS is spoken.
    pub fn is_on(&self) -> bool {
        self.identity != TlsIdentity::None
    }
}

impl TlsIdentity {
    /// The identity that the options of one side give it.
    fn of(cert: Named<PathBuf>, key: Named<PathBuf>, auto: Option<bool>) -> Result<Self, ConfigError> {
        let (given, path, missing) = match (cert.value, key.value) {
            (Some(cert_file), Some(key_file)) => return Ok(Self::Files { cert_file, key_file }),
            (None, None) => return Ok(if auto == Some(true) { Self::Own } else { Self::None }),
            (Some(path), None) => (cert.option, path, key.option),
            (None, Some(path)) => (key.option, path, cert.option),
        };
        let bound = format!("{missing} is not set; set both, as a certificate and its key belong together");
        Err(ConfigError::value(given, path.display(), bound))
    }
}

impl Tls {
    /// `shares_a_port` says that clients and peers come to the same one.
    pub(super) fn from_options(options: &Options, shares_a_port: bool) -> Result<Self, ConfigError> {
        let years = named!(options.self_signed_cert_validity).within(1..=100)?;
        let clients = clients(options)?;
        let peers = peers(options, shares_a_port.then_some(&clients))?;
        Ok(Self {
            clients,
            peers,
            min_version: named!(options.tls_min_version).required()?,
            self_signed_years: years as u32,
        })
    }
}

fn clients(options: &Options) -> Result<TlsSide, ConfigError> {
    let side = TlsSide {
        identity: TlsIdentity::of(named!(options.cert_file), named!(options.key_file), options.auto_tls)?,
        trusted_ca_file: options.trusted_ca_file.clone(),
        crl_file: options.client_crl_file.clone(),
        names_users: options.client_cert_auth == Some(true),
        allowed_cns: Vec::new(),
        allowed_hostnames: options.client_cert_allowed_hostname.clone().unwrap_or_default(),
        allows_plaintext: options.allow_plaintext == Some(true),
    };
    let asks = [
        ("client_cert_auth", side.names_users),
        ("client_crl_file", side.crl_file.is_some()),
        ("client_cert_allowed_hostname", !side.allowed_hostnames.is_empty()),
    ];
    if !side.is_on() {
        let all = asks.into_iter().chain([("trusted_ca_file", side.trusted_ca_file.is_some())]);
        refuse_first(all, "it needs TLS; set cert_file and key_file, or auto_tls")?;
    }
    if side.trusted_ca_file.is_none() {
        let bound =
            "it is about clients' certificates; set trusted_ca_file to the authorities that sign them";
        refuse_first(asks, bound)?;
    }
    Ok(side)
}

/// `clients` are met on the same port, if they are given. Their files then serve for whatever has no
/// file of its own, so that one set covers everything.
fn peers(options: &Options, clients: Option<&TlsSide>) -> Result<TlsSide, ConfigError> {
    let (cert, key) = (named!(options.peer_cert_file), named!(options.peer_key_file));
    let (crl_option, crl_file) = match (&options.peer_client_crl_file, &options.peer_crl_file) {
        (Some(_), Some(path)) => {
            let bound = "peer_client_crl_file is set too, which is the same; set one of the two";
            return Err(ConfigError::value("peer_crl_file", path.display(), bound));
        }
        (None, Some(path)) => ("peer_crl_file", Some(path)),
        (path, None) => ("peer_client_crl_file", path.as_ref()),
    };
    let mut side = TlsSide {
        identity: TlsIdentity::of(cert, key, options.peer_auto_tls)?,
        trusted_ca_file: options.peer_trusted_ca_file.clone(),
        crl_file: crl_file.cloned(),
        names_users: false,
        allowed_cns: options.peer_cert_allowed_cn.clone().unwrap_or_default(),
        allowed_hostnames: options.peer_cert_allowed_hostname.clone().unwrap_or_default(),
        allows_plaintext: options.peer_allow_plaintext == Some(true),
    };
    if let Some(clients) = clients.filter(|_| !side.is_on()) {
        side.identity = clients.identity.clone();
        // Nobody has signed what nodes make themselves.
        if side.identity != TlsIdentity::Own {
            side.trusted_ca_file = side.trusted_ca_file.or_else(|| clients.trusted_ca_file.clone());
            side.crl_file = side.crl_file.or_else(|| clients.crl_file.clone());
        }
    }
    if side.identity == TlsIdentity::Own && side.trusted_ca_file.is_some() {
        let bound = "no authority signs the certificates that nodes make themselves; set peer_cert_file and \
                     peer_key_file";
        return Err(ConfigError::value("peer_trusted_ca_file", "set", bound));
    }
    let asks = [
        ("peer_client_cert_auth", options.peer_client_cert_auth == Some(true)),
        ("peer_cert_allowed_cn", !side.allowed_cns.is_empty()),
        ("peer_cert_allowed_hostname", !side.allowed_hostnames.is_empty()),
        (crl_option, side.crl_file.is_some()),
    ];
    if !side.is_on() {
        let all = asks.into_iter().chain([("peer_trusted_ca_file", side.trusted_ca_file.is_some())]);
        let bound = "it needs TLS between nodes; set peer_cert_file and peer_key_file, or peer_auto_tls";
        refuse_first(all, bound)?;
    }
    if side.trusted_ca_file.is_none() {
        let bound =
            "it is about certificates of nodes; set peer_trusted_ca_file to the authorities that sign them";
        refuse_first(asks, bound)?;
    }
    if !side.allowed_cns.is_empty() && !side.allowed_hostnames.is_empty() {
        let bound = "peer_cert_allowed_hostname is set too; set one of the two";
        return Err(ConfigError::value("peer_cert_allowed_cn", side.allowed_cns.join(","), bound));
    }
    Ok(side)
}

/// Refuses the first of these options that is set.
fn refuse_first(
    options: impl IntoIterator<Item = (&'static str, bool)>,
    bound: &str,
) -> Result<(), ConfigError> {
    match options.into_iter().find(|(_, is_set)| *is_set) {
        Some((option, _)) => Err(ConfigError::value(option, "set", bound)),
        None => Ok(()),
    }
}
