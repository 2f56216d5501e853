//! Converts etcd's TLS flags.

use std::env;
use std::path::PathBuf;

use kvorum::node::tls12_cipher_suites;
use kvorum_config::{Options, SecurityConfig, TlsIdentity, TlsSide, TlsVersion};

use super::FlagError;
use super::settings::Urls;
use super::urls::{Scheme, Url};
use super::values::Values;

/// Where Debian, Red Hat, SUSE and Alpine keep their CA bundles.
const CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Go's names of the TLS 1.3 cipher suites, which etcd accepts but does not restrict.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];
/// The cipher suites that Go implements and rustls does not, because they lack forward secrecy or AEAD.
const LEGACY_SUITES: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// Returns the certificate and key paths, if both were given.
fn certificate(values: &Values<'_>, cert: &str, key: &str) -> Result<Option<(PathBuf, PathBuf)>, FlagError> {
    match (values.path(cert), values.path(key)) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, None) => Ok(None),
        (cert, key) => {
            let display = |path: Option<PathBuf>| path.unwrap_or_default().display().to_string();
            let cert = display(cert);
            let key = display(key);
            let missing = format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
            Err(FlagError::failure(missing))
        }
    }
}

/// Returns the operating system's CA bundle, which Go's programs trust unless they are given a CA file.
pub(super) fn system_cas() -> Option<PathBuf> {
    let named = env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let mut bundles = named.into_iter().chain(CA_BUNDLES.map(PathBuf::from));
    bundles.find(|path| path.metadata().is_ok_and(|file| file.len() > 0))
}

/// Returns the CA file for the certificates of incoming connections. `prefix` is that of the flags.
fn trusted_ca_file(
    values: &Values<'_>,
    prefix: &str,
    notes: &mut Vec<String>,
) -> Result<Option<PathBuf>, FlagError> {
    let given = values.path(&format!("{prefix}trusted-ca-file"));
    if given.is_some() || values.boolean(&format!("{prefix}client-cert-auth")) != Some(true) {
        return Ok(given);
    }

    // With a self-signed certificate, etcd silently drops the requirement.
    let has_cert_file = values.text(&format!("{prefix}cert-file")).is_some();
    let bundle = if has_cert_file { system_cas() } else { None };
    let bundle = bundle.ok_or_else(|| {
        FlagError::failure(format!(
            "--{prefix}client-cert-auth cannot be honoured without a CA; set --{prefix}trusted-ca-file, or remove the flag"
        ))
    })?;
    notes.push(format!(
        "--{prefix}client-cert-auth accepts certificates from every CA in {}; set --{prefix}trusted-ca-file",
        bundle.display()
    ));
    Ok(Some(bundle))
}

pub(super) fn add_client_tls(
    values: &Values<'_>,
    urls: &Urls,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), FlagError> {
    let auto_tls = values.boolean("auto-tls") == Some(true);
    let Some(secure) = urls.clients.iter().chain(&urls.probes).find(|url| url.uses_tls()) else {
        if auto_tls || values.text("cert-file").is_some() {
            notes.push("serving clients in plain text: no client URL starts with https://".to_owned());
        }
        return Ok(());
    };
    let certificate = certificate(values, "cert-file", "key-file")?;
    if certificate.is_none() && !auto_tls {
        return Err(FlagError::failure(format!(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url {} with HTTPS scheme",
            secure.text()
        )));
    }
    (options.cert_file, options.key_file) = certificate.unzip();
    options.auto_tls = Some(auto_tls);
    options.trusted_ca_file = trusted_ca_file(values, "", notes)?;
    options.client_cert_auth = values.boolean("client-cert-auth");
    options.client_crl_file = values.path("client-crl-file");
    options.client_cert_allowed_hostname = values.list("client-cert-allowed-hostname");
    Ok(())
}

pub(super) fn add_peer_tls(
    values: &Values<'_>,
    urls: &Urls,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), FlagError> {
    let auto_tls = values.boolean("peer-auto-tls") == Some(true);
    let certificate = certificate(values, "peer-cert-file", "peer-key-file")?;
    let has_certificate = certificate.is_some() || auto_tls;
    match urls.peers.iter().find(|url| url.scheme == Scheme::Https) {
        Some(secure) if !has_certificate => {
            return Err(FlagError::failure(format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented (--peer-cert-file, --peer-key-file)",
                secure.text()
            )));
        }
        Some(_) => {}
        // The certificate is still needed to dial members that already use TLS.
        None if has_certificate => {
            notes.push(
                "serving peers in plain text: no URL in --listen-peer-urls starts with https://".to_owned(),
            );
        }
        None => return Ok(()),
    }

    let names = values.list("peer-cert-allowed-cn");
    let hosts = values.list("peer-cert-allowed-hostname");
    if let (Some(names), Some(hosts)) = (&names, &hosts) {
        return Err(FlagError::failure(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={names:?}, hostnames={hosts:?})"
        )));
    }

    (options.peer_cert_file, options.peer_key_file) = certificate.unzip();
    options.peer_auto_tls = Some(auto_tls);
    options.peer_trusted_ca_file = trusted_ca_file(values, "peer-", notes)?;
    options.peer_client_cert_auth = values.boolean("peer-client-cert-auth");
    options.peer_client_crl_file = values.path("peer-crl-file");
    options.peer_cert_allowed_cn = names;
    options.peer_cert_allowed_hostname = hosts;
    Ok(())
}

/// Records whether peers can connect without TLS.
pub(super) fn add_plaintext_peers(urls: &Urls, security: &mut SecurityConfig) -> Result<(), FlagError> {
    let is_plaintext =
        urls.peers.iter().any(|url| url.scheme == Scheme::Http) || urls.peers.iter().all(Url::is_socket);
    security.tls.has_plaintext_peer_listener = is_plaintext && security.tls.peers.is_enabled();
    if security.initial_root_password_hash.is_some() && !security.authenticates_peers() {
        return Err(FlagError::failure(
            "initial_root_password_hash needs authenticated peers; use only https:// in --listen-peer-urls, or set a cluster secret",
        ));
    }
    Ok(())
}

/// Returns the separate certificate for dialing peers, if `peers` use TLS and there is one.
pub(super) fn peer_client_identity(values: &Values<'_>, peers: &TlsSide) -> Result<TlsIdentity, FlagError> {
    match (values.path("peer-client-cert-file"), values.path("peer-client-key-file")) {
        (Some(cert_file), Some(key_file)) if peers.is_enabled() => {
            Ok(TlsIdentity::Files { cert_file, key_file })
        }
        (Some(_), Some(_)) | (None, None) => Ok(TlsIdentity::None),
        (Some(_), None) | (None, Some(_)) => Err(FlagError::failure(
            "ClientKeyFile and ClientCertFile must both be present or both absent (--peer-client-cert-file, --peer-client-key-file)",
        )),
    }
}

/// Applies the TLS versions and cipher suites, to clients and peers alike.
pub(super) fn add_tls_versions(
    values: &Values<'_>,
    security: &mut SecurityConfig,
    notes: &mut Vec<String>,
) -> Result<(), FlagError> {
    let version = |name| match values.text(name) {
        None => Ok(None),
        Some("TLS1.2") => Ok(Some(TlsVersion::Tls12)),
        Some("TLS1.3") => Ok(Some(TlsVersion::Tls13)),
        Some(other) => {
            let error = format!("unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)");
            Err(FlagError::failure(error))
        }
    };
    let min = version("tls-min-version")?.unwrap_or(security.tls.min_version);
    let max = version("tls-max-version")?;

    let allows_tls13 = max != Some(TlsVersion::Tls12);
    if min == TlsVersion::Tls13 && !allows_tls13 {
        return Err(FlagError::failure("min version (TLS1.3) is greater than max version (TLS1.2)"));
    }
    if security.secret().is_some() && !allows_tls13 {
        return Err(FlagError::failure(
            "--tls-max-version=TLS1.2 cannot be honoured: peers prove the cluster secret over TLS 1.3; remove the flag, or authenticate peers with certificates instead",
        ));
    }
    security.tls.min_version = min;
    security.tls.max_version = max;

    if let Some(listed) = values.list("cipher-suites") {
        if min == TlsVersion::Tls13 {
            return Err(FlagError::failure("cipher suites cannot be configured when only TLS1.3 is enabled"));
        }
        security.tls.cipher_suites = Some(cipher_suites(&listed, allows_tls13, notes)?);
    }
    Ok(())
}

/// Returns the supported TLS 1.2 cipher suites among those `listed`.
fn cipher_suites(
    listed: &[String],
    allows_tls13: bool,
    notes: &mut Vec<String>,
) -> Result<Vec<String>, FlagError> {
    let supported = tls12_cipher_suites();
    let mut allowed = Vec::new();
    let mut insecure = Vec::new();
    let mut has_tls13 = false;
    for name in listed {
        // Go also knows the ChaCha20 suites without their hash.
        let full = if name.ends_with("_POLY1305") { format!("{name}_SHA256") } else { name.clone() };
        if supported.contains(&full.as_str()) {
            allowed.push(full);
        } else if TLS13_SUITES.contains(&name.as_str()) {
            has_tls13 = allows_tls13;
        } else if LEGACY_SUITES.contains(&name.as_str()) {
            insecure.push(name.as_str());
        } else {
            return Err(FlagError::failure(format!("unexpected TLS cipher suite {name:?}")));
        }
    }

    if allowed.is_empty() && !has_tls13 {
        return Err(FlagError::failure(format!(
            "--cipher-suites cannot be honoured: none of {} is supported; add one of {}",
            listed.join(","),
            supported.join(",")
        )));
    }
    if !insecure.is_empty() {
        notes.push(format!("--cipher-suites lists suites that are never offered: {}", insecure.join(",")));
    }
    Ok(allowed)
}
