//! TLS configuration for either clients or peers, reloaded when its files change.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use kvorum_client_tls::{AnyServer, CertLint, TrustStore, Usage, provider};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, ServerConfig, SupportedCipherSuite};

use crate::files::{Contents, Error, Expiry, FileGroup, Files, ParsedFiles, trust_with_bundle};
use crate::open_connections::{OpenConnections, Registration, RemoteCert};
use crate::peer_names::PeerNameRules;
use crate::revocation::RevocationCheck;
use crate::self_signed::SelfSigned;
use crate::verify::{AllowedNames, ClientVerifier, ServerVerifier, allows_server_usage, common_name};

/// A TLS version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// TLS 1.2.
    #[default]
    Tls12,
    /// TLS 1.3.
    Tls13,
}

/// Returns the IANA names of the supported TLS 1.2 cipher suites.
pub fn tls12_cipher_suites() -> Vec<&'static str> {
    let provider = provider();
    let suites = provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none());
    suites.filter_map(|suite| suite.suite().as_str()).collect()
}

/// TLS settings for either clients or peers.
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// Label for logs and metrics: `clients` or `peers`.
    pub label: &'static str,
    /// The certificate, key, CA and CRL files.
    pub files: Files,
    /// If set, the node generates a self-signed certificate and key at the paths in `files`.
    pub self_signed: Option<SelfSigned>,
    /// Whether to require a client certificate signed by a trusted CA (mTLS).
    pub requires_client_cert: bool,
    /// The names allowed in the remote end's certificate.
    pub names: AllowedNames,
    /// Whether a client certificate identifies a user.
    pub identifies_users: bool,
    /// Whether these settings are for peers, which act as both client and server.
    pub for_peers: bool,
    /// The operating system's CA bundle, if dialed peers may be verified against it when `files` has no CA
    /// file. It is not polled for changes.
    pub system_cas: Option<PathBuf>,
    /// For peers, which certificates are accepted by their names; `None` if all must allow `serverAuth`.
    pub peer_rules: Option<PeerNameRules>,
    /// Whether the certificate is presented only when dialing, and so need not suit a server.
    pub only_dials: bool,
    /// For a peer that accepts connections and dials with different certificates, the other one and its key.
    pub other_files: Option<Files>,
    /// Whether dialed peers authenticate with the cluster secret. If so, their certificates are verified only
    /// if a CA file is configured.
    pub uses_cluster_secret: bool,
    /// The minimum TLS version.
    pub min_version: Version,
    /// The maximum TLS version, if there is one.
    pub max_version: Option<Version>,
    /// The allowed [`tls12_cipher_suites`], or `None` for all. Those of TLS 1.3 are always allowed, as in Go.
    pub cipher_suites: Option<Vec<String>>,
}

impl Settings {
    /// Returns what the certificate is for, and what the other one is for.
    fn usages(&self) -> (Usage, Usage) {
        if self.only_dials { (Usage::Client, Usage::Server) } else { (Usage::Server, Usage::Client) }
    }

    /// Returns a crypto provider with only the allowed cipher suites, which determine the TLS versions too.
    fn provider(&self) -> Arc<CryptoProvider> {
        let allowed = self.min_version..=self.max_version.unwrap_or(Version::Tls13);
        let mut provider = CryptoProvider::clone(&provider());
        provider.cipher_suites.retain(|suite| {
            let is_listed =
                |names: &Vec<String>| names.iter().any(|it| Some(&**it) == suite.suite().as_str());
            match suite.tls13() {
                Some(_) => allowed.contains(&Version::Tls13),
                None => {
                    allowed.contains(&Version::Tls12) && self.cipher_suites.as_ref().is_none_or(is_listed)
                }
            }
        });
        Arc::new(provider)
    }
}

/// The rustls configurations built from one version of the files.
#[derive(Debug)]
struct Configs {
    server: ServerConfig,
    client: ClientConfig,
    trusted: Arc<TrustStore>,
    revocation: RevocationCheck,
    own: Arc<CertifiedKey>,
    expiries: Vec<Expiry>,
    /// Why remote ends will reject this node's certificate, if they will.
    problem: Option<String>,
}

impl Configs {
    fn build(settings: &Settings, contents: &Contents) -> Result<Self, Error> {
        let provider = settings.provider();
        let (usage, _) = settings.usages();
        let ParsedFiles { own, trusted, revoked, expiries, problem } =
            ParsedFiles::parse(&settings.files, contents, usage, &provider)?;
        let files = &settings.files;
        // Only the CRL or the CA file can still be at fault; the other files were already validated.
        let blamed = files.crl.as_ref().or(files.trusted_ca.as_ref()).unwrap_or(&files.certificate);
        let versions: Vec<_> = provider.cipher_suites.iter().map(SupportedCipherSuite::version).collect();

        // Configure the side that accepts connections.
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_protocol_versions(&versions).map_err(|_| Error::NoCipherSuite)?;
        let client_verifier: Arc<dyn ClientCertVerifier> = if settings.requires_client_cert {
            let chains = trusted.roots().map(|authorities| {
                WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(&provider))
                    .with_crls(revoked)
                    // A CA without a CRL has revoked nothing.
                    .allow_unknown_revocation_status()
                    .build()
            });
            Arc::new(ClientVerifier {
                trusted: Arc::clone(&trusted),
                chains: chains.transpose().map_err(|error| Error::unusable(blamed, &error))?,
                names: settings.names.clone(),
                requires_server_usage: settings.for_peers,
                peer_rules: settings.peer_rules,
            })
        } else {
            WebPkiClientVerifier::no_client_auth()
        };
        let builder = builder.with_client_cert_verifier(Arc::clone(&client_verifier));
        let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&own))));
        if settings.requires_client_cert {
            // A resumed session would skip verification of the client certificate.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
        }

        // Configure the side that dials.
        let skip_verification =
            (settings.self_signed.is_some() || settings.uses_cluster_secret) && files.trusted_ca.is_none();
        let verifier: Arc<dyn ServerCertVerifier> = if skip_verification {
            Arc::new(AnyServer::new(&provider))
        } else {
            let trusted = match settings.system_cas.as_deref() {
                Some(bundle) if files.trusted_ca.is_none() => trust_with_bundle(&own.cert, bundle)?,
                _ => Arc::clone(&trusted),
            };
            Arc::new(ServerVerifier {
                trusted,
                names: settings.names.clone(),
                peer_rules: settings.peer_rules,
            })
        };
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .map_err(|_| Error::NoCipherSuite)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier))
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&own))));
        // Likewise, verify a dialed peer's certificate on every connection.
        client.resumption = Resumption::disabled();

        let revocation =
            RevocationCheck { trusted: Arc::clone(&trusted), accepted: client_verifier, dialed: verifier };
        Ok(Self { server, client, trusted, revocation, own, expiries, problem })
    }
}

/// The result of [`Tls::reload`].
#[derive(Debug)]
pub enum ReloadOutcome {
    /// The files are unchanged.
    Unchanged,
    /// All changed files are now in effect.
    Reloaded,
    /// The files changed since the last poll. They may be half written, or being replaced one at a time.
    Changing,
    /// Some files are invalid, and their previous versions stay in effect.
    Failed(Error),
}

/// State kept between polls of the files.
struct ReloadState {
    /// The contents in effect.
    contents: Contents,
    /// Different contents seen at the last poll, and the read error, if any.
    pending: Option<(Contents, Option<String>)>,
    /// Whether the failure to load `pending` has been logged.
    is_reported: bool,
}

/// Reloadable TLS configuration for either clients or peers.
pub struct Tls {
    settings: Settings,
    configs: ArcSwap<Configs>,
    reload_state: Mutex<ReloadState>,
    failed_reloads: AtomicU64,
    connections: Arc<OpenConnections>,
}

impl Tls {
    /// Loads the files, first generating a self-signed certificate if one is configured.
    ///
    /// # Errors
    /// An [`Error`] for the first file that is missing or invalid.
    pub fn load(settings: Settings) -> Result<Arc<Self>, Error> {
        if let Some(own) = &settings.self_signed {
            own.ensure(&settings.files)?;
        }
        let contents = settings.files.read()?;
        let configs = Configs::build(&settings, &contents)?;
        if let Some(problem) = &configs.problem {
            let certificate = settings.files.certificate.display();
            tracing::warn!(
                code = "certificate_invalid",
                listener = settings.label,
                %certificate, reason = %problem, "clients and peers will reject this node's certificate"
            );
        }
        let configs = ArcSwap::from_pointee(configs);
        let looked = Mutex::new(ReloadState { contents, pending: None, is_reported: false });
        Ok(Arc::new(Self {
            settings,
            configs,
            reload_state: looked,
            failed_reloads: AtomicU64::new(0),
            connections: Arc::default(),
        }))
    }

    /// Polls the files, and applies changes once two consecutive polls see the same content. Each group of
    /// files can be applied on its own, so that an invalid CRL does not block a new certificate. Closes the
    /// connections whose remote certificate is now revoked, and no others.
    pub fn reload(&self) -> ReloadOutcome {
        let mut state = self.reload_state();
        let (found, mut first_error) = self.read(&state.contents);
        if first_error.is_none() && found == state.contents {
            state.pending = None;
            state.is_reported = false;
            return ReloadOutcome::Unchanged;
        }

        // A half-written CA bundle can also be a valid bundle, so wait until the content is stable.
        let pending = Some((found.clone(), first_error.as_ref().map(ToString::to_string)));
        if state.pending != pending {
            state.pending = pending;
            state.is_reported = false;
            return ReloadOutcome::Changing;
        }

        // Adopt each changed group that is valid together with the files adopted so far.
        let label = self.settings.label;
        let mut rebuilt = None;
        for groups in FileGroup::ATTEMPTS {
            let next = groups.iter().fold(state.contents.clone(), |next, group| next.with(*group, &found));
            if next == state.contents {
                continue;
            }
            // The error of the CA file is reported for both.
            if groups == [FileGroup::Crl] && state.contents.would_lose_crls(&found) {
                continue;
            }
            match self.rebuild(&next, groups.contains(&FileGroup::TrustedCa)) {
                Ok(configs) => {
                    state.contents = next;
                    rebuilt = Some(configs);
                }
                // The attempts with single groups follow, and say which one is at fault.
                Err(_) if groups.len() > 1 => {}
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }
        if let Some(configs) = rebuilt {
            self.configs.store(Arc::new(configs));
            tracing::info!(listener = label, days = self.days_left(), "loaded new certificate files");
            for remote in self.connections.remotes() {
                self.close_if_revoked(&remote);
            }
        }

        let Some(first_error) = first_error else {
            state.pending = None;
            state.is_reported = false;
            return ReloadOutcome::Reloaded;
        };

        // Every poll finds the same error until the files change, so report it only once.
        if !std::mem::replace(&mut state.is_reported, true) {
            self.failed_reloads.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                code = "certificate_reload_failed",
                listener = label,
                error = %first_error,
                "failed to reload a certificate file; keeping the previous one"
            );
        }
        ReloadOutcome::Failed(first_error)
    }

    /// Registers a connection whose remote end has presented `chain`, so that a revocation closes it. `dialed` is the
    /// name that this node dialed, if it did. Returns `None` if there is no CRL file.
    pub(crate) fn register(
        &self,
        chain: &[CertificateDer<'static>],
        dialed: Option<ServerName<'static>>,
    ) -> Option<Registration> {
        self.settings.files.crl.as_ref()?;
        let registration = self.connections.register(RemoteCert { chain: chain.to_vec(), dialed });

        // The handshake used the CRLs from when it began, and a reload since then has not seen this connection.
        self.close_if_revoked(&registration.remote);
        Some(registration)
    }

    fn close_if_revoked(&self, remote: &RemoteCert) {
        if !self.configs.load().revocation.is_revoked(remote) {
            return;
        }
        let connections = self.connections.close(remote);
        if connections > 0 {
            let subject = remote.chain.first().and_then(common_name).unwrap_or_default();
            tracing::warn!(
                code = "certificate_revoked",
                listener = self.settings.label,
                subject,
                connections,
                "closed the connections of a revoked certificate"
            );
        }
    }

    /// Builds new configurations. Fails if that would replace an acceptable certificate with one that remote
    /// ends reject, or cut this node off from its peers.
    fn rebuild(&self, contents: &Contents, changes_ca: bool) -> Result<Configs, Error> {
        let next = Configs::build(&self.settings, contents)?;
        let current = self.configs.load();
        if let Some(problem) = &next.problem
            && current.problem.is_none()
        {
            return Err(Error::unusable(&self.settings.files.certificate, problem));
        }
        if self.settings.for_peers {
            self.check_still_accepted(&current, &next, changes_ca)?;
        }
        Ok(next)
    }

    /// Checks that peers with the `next` CA file accept this node, as far as those with the `current` one do. Open
    /// connections would hide the damage until the next leader change. A revocation is intended, and does not count.
    fn check_still_accepted(&self, current: &Configs, next: &Configs, changes_ca: bool) -> Result<(), Error> {
        let Settings { files, names, other_files, only_dials, .. } = &self.settings;
        let Some(trusted_ca) = &files.trusted_ca else { return Ok(()) };
        let untrusted = |files: &Files| Error::Untrusted {
            certificate: files.certificate.clone(),
            trusted_ca: trusted_ca.clone(),
        };
        let (usage, other_usage) = self.settings.usages();

        let loses = |is_accepted: &dyn Fn(&Configs) -> bool| is_accepted(current) && !is_accepted(next);
        let loses_usage = |usage| loses(&|configs| configs.trusted.vouches_for(&configs.own.cert, usage));
        let has_both_usages = other_files.is_none() && !only_dials;
        let loses_name =
            loses(&|configs| configs.own.cert.first().is_some_and(|own| names.check(own).is_ok()));
        if loses_usage(usage) || (has_both_usages && loses_usage(other_usage)) || loses_name {
            return Err(untrusted(files));
        }

        // The other certificate is reloaded separately, and must be ready to change to a new CA at the same time.
        if let Some(other_files) = other_files
            && changes_ca
        {
            let other = ParsedFiles::parse(other_files, &other_files.read()?, other_usage, &provider())?.own;
            if loses(&|configs| configs.trusted.vouches_for(&other.cert, other_usage)) {
                return Err(untrusted(other_files));
            }
        }
        Ok(())
    }

    /// Reads the files, after renewing a self-signed certificate if needed. Unreadable files keep their
    /// `previous` contents.
    fn read(&self, previous: &Contents) -> (Contents, Option<Error>) {
        let generate_error =
            self.settings.self_signed.as_ref().and_then(|own| own.ensure(&self.settings.files).err());
        let (found, read_error) = self.settings.files.reread(previous);
        (found, generate_error.or(read_error))
    }

    fn reload_state(&self) -> MutexGuard<'_, ReloadState> {
        // The state is never left half updated, so poisoning is harmless.
        self.reload_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns why a peer would reject this node's certificate although it trusts the same CAs, if the cause is in the
    /// certificate's form. Names and dates are not checked.
    pub fn peer_rejection(&self) -> Option<String> {
        let configs = self.configs.load();
        let (own, intermediates) = configs.own.cert.split_first()?;
        let any_name = IpAddr::from([0; 4]).into();
        let verified =
            configs.trusted.verify_server_cert(own, intermediates, &any_name, &[], UnixTime::now());
        let Err(rustls::Error::InvalidCertificate(error)) = verified else { return None };
        if matches!(
            error,
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
                | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
        ) {
            return Some("its signature algorithm is not supported; sign it again with SHA-256".to_owned());
        }
        CertLint::from_error(&error)
            .filter(|lint| !matches!(lint, CertLint::NoHost))
            .map(|lint| lint.explain(Usage::Server))
    }

    /// Returns the number of failed reloads.
    pub fn reload_failures(&self) -> u64 {
        self.failed_reloads.load(Ordering::Relaxed)
    }

    /// Returns the earliest expiry for each kind of certificate.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.configs.load().expiries.clone()
    }

    /// Returns the whole days until this node's certificate expires; negative once it has.
    pub fn days_left(&self) -> i64 {
        let own = self.configs.load().expiries.first().copied();
        own.map_or(0, |own| own.seconds_left().div_euclid(86_400))
    }

    /// Returns whether a `certificate` that passed the handshake may be used from `addr`.
    pub(crate) async fn accepts_from(&self, certificate: &CertificateDer<'_>, addr: Option<IpAddr>) -> bool {
        let Some(rules) = self.settings.peer_rules else { return true };
        let is_member = allows_server_usage(certificate, &self.configs.load().trusted) == Some(true);
        match addr {
            Some(addr) if !is_member => rules.accepts(certificate, addr).await,
            Some(_) | None => is_member,
        }
    }

    /// Returns the current server configuration, accepting the ALPN `protocols`.
    pub(crate) fn server(&self, protocols: &[&[u8]]) -> Arc<ServerConfig> {
        let mut server = self.configs.load().server.clone();
        server.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(server)
    }

    /// Returns the current client configuration, offering the ALPN `protocols`.
    pub(crate) fn client(&self, protocols: &[&[u8]]) -> Arc<ClientConfig> {
        let mut client = self.configs.load().client.clone();
        client.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(client)
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// Reloads all `configs` every `interval`, until the future is dropped. Compares content rather than
/// modification times, so that swapped symlinks are detected too.
pub async fn reload_periodically(configs: Vec<Arc<Tls>>, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        for tls in &configs {
            let tls = Arc::clone(tls);
            // File reads can block.
            let result = tokio::task::spawn_blocking(move || tls.reload()).await;
            if let Err(error) = result {
                tracing::error!(code = "task_panicked", %error, "certificate reload task failed");
            }
        }
    }
}
