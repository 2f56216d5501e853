//! Authentication settings: peers use the cluster secret or certificates, and users log in.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use kvorum_jwt::Jwt;

use super::{ConfigError, Options, Secret, Tls, etcd_data_dir, named};

/// Authentication and TLS settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityConfig {
    /// The secret that authenticates peers and management requests, or two separated by whitespace; `None`
    /// disables that check.
    pub cluster_secret: Option<Secret>,
    /// Whether peers without a secret are accepted too.
    pub cluster_secret_optional: bool,
    /// Whether other hosts are served without credentials; `None` if the operator has not said. See
    /// [`Config::is_closed_by_default`](crate::Config::is_closed_by_default).
    pub insecure: Option<bool>,
    /// The bcrypt hash of the initial `root` password, if the cluster is to start with authentication
    /// enabled.
    pub initial_root_password_hash: Option<Secret>,
    /// TLS settings.
    pub tls: Tls,
    /// Auth token type and its options; already validated.
    pub auth_token: String,
    /// Idle timeout of an auth token.
    pub auth_token_ttl: Duration,
    /// Bcrypt cost of password hashes; each step doubles the time of a login.
    pub bcrypt_cost: u32,
}

impl SecurityConfig {
    /// `shared_port` is true if clients and peers use the same port.
    pub(super) fn from_options(options: &Options, shared_port: bool) -> Result<Self, ConfigError> {
        let tls = Tls::from_options(options, shared_port)?;
        let cluster_secret = cluster_secret(options)?;
        let cluster_secret_optional = options.cluster_secret_optional == Some(true);
        if let Some(secret) = &cluster_secret {
            validate_secret(secret)?;
        }
        if shared_port && (cluster_secret.is_none() || cluster_secret_optional) {
            validate_shared_port(&tls)?;
        }

        let security = Self {
            cluster_secret,
            cluster_secret_optional,
            insecure: options.insecure,
            initial_root_password_hash: options
                .initial_root_password_hash
                .clone()
                .map(password_hash)
                .transpose()?,
            tls,
            auth_token: named!(options.auth_token).validated_by(Jwt::from_options)?,
            auth_token_ttl: Duration::from_secs(named!(options.auth_token_ttl).within(1..=30 * 24 * 3_600)?),
            bcrypt_cost: named!(options.bcrypt_cost).within(4..=31)? as u32,
        };

        if security.initial_root_password_hash.is_some() && !security.authenticates_peers() {
            let requirement = "an unauthenticated client could impersonate a node until root is created; set \
                         cluster_secret_file too, or peer_trusted_ca_file";
            return Err(ConfigError::value("initial_root_password_hash", "set", requirement));
        }
        Ok(security)
    }

    /// Returns whether peers must authenticate, with the secret or a certificate.
    #[inline]
    pub fn authenticates_peers(&self) -> bool {
        let peers = &self.tls.peers;
        let allows_plaintext = peers.allows_plaintext || self.tls.has_plaintext_peer_listener;
        self.requires_secret() || (peers.trusted_ca_file.is_some() && !allows_plaintext)
    }

    /// Returns the cluster secret, or the first of two. The caller must keep it out of any output.
    #[inline]
    pub fn secret(&self) -> Option<&str> {
        self.secrets().next()
    }

    /// Returns the accepted secrets: none, one, or two during rotation.
    #[inline]
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.cluster_secret.iter().flat_map(|text| text.expose().split_ascii_whitespace())
    }

    /// Returns whether peers must authenticate with the secret.
    #[inline]
    pub fn requires_secret(&self) -> bool {
        self.cluster_secret.is_some() && !self.cluster_secret_optional
    }
}

fn cluster_secret(options: &Options) -> Result<Option<Secret>, ConfigError> {
    match (&options.cluster_secret, &options.cluster_secret_file) {
        (None, None) => {
            let dirs = options.data_dir.iter().flat_map(|dir| [dir, etcd_data_dir(dir)]);
            dirs.map(|dir| dir.join("secret")).find(|path| path.exists()).map(read_secret).transpose()
        }
        (Some(secret), None) => Ok(Some(secret.clone())),
        (None, Some(path)) => read_secret(path.clone()).map(Some),
        (Some(_), Some(path)) => Err(ConfigError::value(
            "cluster_secret_file",
            path.display(),
            "cluster_secret is set too; set one of the two",
        )),
    }
}

/// Rejects a malformed hash, with which root could never log in.
fn password_hash(hash: Secret) -> Result<Secret, ConfigError> {
    if hash.expose().parse::<bcrypt::HashParts>().is_ok() {
        return Ok(hash);
    }
    let requirement = "must be a bcrypt password hash, such as $2b$10$…; `kvorum setup` generates one";
    Err(ConfigError::value(
        "initial_root_password_hash",
        format!("{} bytes long", hash.expose().len()),
        requirement,
    ))
}

fn read_secret(path: PathBuf) -> Result<Secret, ConfigError> {
    match kvorum_text_file::read(&path) {
        Ok(text) => Ok(Secret::from(text.trim_end().to_owned())),
        Err(source) => Err(ConfigError::Unreadable { option: "cluster_secret_file", path, source }),
    }
}

/// Rejects secrets that are guessable or cannot be sent in an HTTP header.
fn validate_secret(secret: &Secret) -> Result<(), ConfigError> {
    if secret.expose() == Secret::REDACTED {
        let requirement = "that is the placeholder from a printed configuration; set the actual secret";
        return Err(ConfigError::value("cluster_secret", Secret::REDACTED, requirement));
    }
    let secrets: Vec<_> = secret.expose().split_ascii_whitespace().collect();
    if !(1..=2).contains(&secrets.len()) {
        let requirement = "must be one secret, or two on separate lines during rotation";
        return Err(ConfigError::value("cluster_secret", format!("{} words", secrets.len()), requirement));
    }
    for text in secrets {
        let requirement = if text.len() > 512 || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            "must be at most 512 visible ASCII characters"
        } else if is_guessable(text) {
            "must have 128 random bits, because an attacker at a member's address can test guesses; \
             generate one with `openssl rand -hex 32`"
        } else {
            continue;
        };
        return Err(ConfigError::value("cluster_secret", format!("{} bytes long", text.len()), requirement));
    }
    Ok(())
}

/// Returns whether `text` obviously lacks 128 random bits, which take 32 hexadecimal digits or 22 Base64
/// characters. Passing this check does not prove randomness.
fn is_guessable(text: &str) -> bool {
    let min_len = if text.bytes().all(|byte| byte.is_ascii_hexdigit()) { 32 } else { 22 };
    text.len() < min_len || text.bytes().collect::<BTreeSet<_>>().len() < 8
}

/// Rejects a shared port that requires certificates from clients but not from peers, which have more
/// privileges than any client.
fn validate_shared_port(Tls { clients, peers, .. }: &Tls) -> Result<(), ConfigError> {
    if clients.trusted_ca_file.is_none() || clients.allows_plaintext {
        return Ok(());
    }
    if peers.trusted_ca_file.is_none() {
        let requirement = "clients must present certificates, but anyone can connect to the same port as a \
                     peer; set peer_trusted_ca_file or a cluster secret";
        return Err(ConfigError::value("trusted_ca_file", "set", requirement));
    }
    if peers.allows_plaintext {
        let requirement = "clients must present certificates, but anyone can connect to the same port as a \
                     plaintext peer; set a cluster secret, or allow_plaintext too until all nodes use TLS";
        return Err(ConfigError::value("peer_allow_plaintext", "set", requirement));
    }
    Ok(())
}
