//! How a node knows its callers: members by the cluster's secret or by certificates, users by their logins.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use kvorum_jwt::Jwt;

use super::{ConfigError, Options, Secret, Tls, named};

/// The means by which callers are known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityConfig {
    /// The secret that members prove to each other and management calls show, or two of them with white space
    /// between; `None` lets all of them in.
    pub cluster_secret: Option<Secret>,
    /// Whether nodes that have no secret yet are members too.
    pub cluster_secret_optional: bool,
    /// The bcrypt hash of the password with which `root` is made, if the cluster is to begin with users.
    pub initial_root_password_hash: Option<Secret>,
    /// The certificates of its links.
    pub tls: Tls,
    /// The kind of tokens, with its options; known to be valid.
    pub auth_token: String,
    /// How long the token of a login is valid that nobody uses.
    pub auth_token_ttl: Duration,
    /// The cost of a password's hash: each step doubles the time that a login takes.
    pub bcrypt_cost: u32,
}

impl SecurityConfig {
    /// `shares_a_port` says that clients and peers come to the same one.
    pub(super) fn from_options(options: &Options, shares_a_port: bool) -> Result<Self, ConfigError> {
        let (tls, cluster_secret) = (Tls::from_options(options, shares_a_port)?, cluster_secret(options)?);
        let cluster_secret_optional = options.cluster_secret_optional == Some(true);
        cluster_secret.iter().try_for_each(validate_secret)?;
        if shares_a_port && (cluster_secret.is_none() || cluster_secret_optional) {
            validate_common_port(&tls)?;
        }
        let security = Self {
            cluster_secret,
            cluster_secret_optional,
            initial_root_password_hash: options
                .initial_root_password_hash
                .clone()
                .map(password_hash)
                .transpose()?,
            tls,
            auth_token: named!(options.auth_token).parsing(Jwt::of_options)?,
            auth_token_ttl: Duration::from_secs(named!(options.auth_token_ttl).within(1..=30 * 24 * 3_600)?),
            bcrypt_cost: named!(options.bcrypt_cost).within(4..=31)? as u32,
        };
        if security.initial_root_password_hash.is_some() && !security.proves_members() {
            let bound = "a stranger could pass for a node until root is made; set cluster_secret_file too, or \
                         peer_trusted_ca_file";
            return Err(ConfigError::value("initial_root_password_hash", "set", bound));
        }
        Ok(security)
    }

    /// Whether other nodes must prove that they are members, by the secret or by certificates.
    pub fn proves_members(&self) -> bool {
        let peers = &self.tls.peers;
        self.demands_secret() || (peers.trusted_ca_file.is_some() && !peers.allows_plaintext)
    }

    /// The cluster's secret itself, or the first of two; the caller keeps it out of whatever is shown.
    pub fn secret(&self) -> Option<&str> {
        self.secrets().next()
    }

    /// The secrets that count: none, one, or two while one replaces the other.
    pub fn secrets(&self) -> impl Iterator<Item = &str> {
        self.cluster_secret.iter().flat_map(|text| text.expose().split_ascii_whitespace())
    }

    /// Whether a node has to prove the secret to be a member.
    pub fn demands_secret(&self) -> bool {
        self.cluster_secret.is_some() && !self.cluster_secret_optional
    }
}

fn cluster_secret(options: &Options) -> Result<Option<Secret>, ConfigError> {
    match (&options.cluster_secret, &options.cluster_secret_file) {
        (None, None) => {
            let usual = options.data_dir.as_ref().map(|folder| folder.join("secret"));
            usual.filter(|path| path.exists()).map(read_secret).transpose()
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

/// Refuses what no password would fit, for nobody could ever log in then.
fn password_hash(hash: Secret) -> Result<Secret, ConfigError> {
    if hash.expose().parse::<bcrypt::HashParts>().is_ok() {
        return Ok(hash);
    }
    let bound = "must be a password's hash as bcrypt writes it, such as $2b$10$…; `kvorum setup` makes one";
    Err(ConfigError::value(
        "initial_root_password_hash",
        format!("{} bytes long", hash.expose().len()),
        bound,
    ))
}

fn read_secret(path: PathBuf) -> Result<Secret, ConfigError> {
    match fs::read_to_string(&path) {
        Ok(text) => Ok(Secret::from(text.trim_end().to_owned())),
        Err(source) => Err(ConfigError::Unreadable { option: "cluster_secret_file", path, source }),
    }
}

/// Refuses secrets that can't stand in the header of a management call, and those that can be guessed.
fn validate_secret(secret: &Secret) -> Result<(), ConfigError> {
    if secret.expose() == Secret::REDACTED {
        let bound =
            "that is what a printed configuration shows in place of the secret; set the secret itself";
        return Err(ConfigError::value("cluster_secret", Secret::REDACTED, bound));
    }
    let secrets: Vec<_> = secret.expose().split_ascii_whitespace().collect();
    if !(1..=2).contains(&secrets.len()) {
        let bound = "must be one secret, or two on a line each while one replaces the other";
        return Err(ConfigError::value("cluster_secret", format!("{} words", secrets.len()), bound));
    }
    for text in secrets {
        let bound = if text.len() > 512 || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            "must be at most 512 visible ASCII characters"
        } else if is_guessable(text) {
            "must have 128 random bits, as a stranger at a member's address can test guesses; make one with \
             `openssl rand -hex 32`"
        } else {
            continue;
        };
        return Err(ConfigError::value("cluster_secret", format!("{} bytes long", text.len()), bound));
    }
    Ok(())
}

/// Whether `text` plainly lacks 128 random bits: that takes 32 hexadecimal digits, or 22 letters of Base64.
/// Nothing can tell that a longer one is random.
fn is_guessable(text: &str) -> bool {
    let least = if text.bytes().all(|byte| byte.is_ascii_hexdigit()) { 32 } else { 22 };
    text.len() < least || text.bytes().collect::<BTreeSet<_>>().len() < 8
}

/// Refuses a port that is closed to clients without a certificate, and open to whoever says that it
/// is a node: those may do more than any client.
fn validate_common_port(Tls { clients, peers, .. }: &Tls) -> Result<(), ConfigError> {
    if clients.trusted_ca_file.is_none() || clients.allows_plaintext {
        return Ok(());
    }
    if peers.trusted_ca_file.is_none() {
        let bound = "clients must show certificates, but on the same port anybody may speak as a node; \
                     set peer_trusted_ca_file or a cluster secret";
        return Err(ConfigError::value("trusted_ca_file", "set", bound));
    }
    if peers.allows_plaintext {
        let bound = "clients must show certificates, but on the same port anybody may speak as a node in \
                     plain text; set a cluster secret, or allow_plaintext too until all nodes speak TLS";
        return Err(ConfigError::value("peer_allow_plaintext", "set", bound));
    }
    Ok(())
}
