//! A node's TLS setup, built from its configuration.
//!
//! Clients and peers are configured separately. Each listener gets an `Acceptor` and the transport gets a
//! `Connector` (`crates/tls`), so the rest of the server sees only a byte stream, the names in the client
//! certificate, and whether TLS was used.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kvorum_config::{Config, TlsIdentity, TlsSide, TlsVersion, etcd_data_dir};
use kvorum_core::command::url_addr;
use kvorum_core::metrics::{Labels, MetricSet};
pub use kvorum_tls::tls12_cipher_suites;
use kvorum_tls::{
    Acceptor, AllowedNames, CertificateKind, ClusterSecret, Connector, Expiry, Files, HTTP_1, HTTP_2,
    HandshakeFailures, PeerNameRules, Policy, PortInfo, PortKind, SelfSigned, Settings, Tls, Version,
    reload_periodically,
};

use super::StartError;
use super::listeners::GrpcListener;
use crate::context::Addrs;
use crate::openraft_network::{DialOptions, PeerHttpClient};
use crate::store::data_dir::DataDir;

/// How often the certificate files are checked for changes. Certificates are rotated days before they expire,
/// but a revocation should take effect quickly.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// TLS configuration for either clients or peers.
#[derive(Clone)]
struct ListenerTls {
    tls: Option<Arc<Tls>>,
    allows_plaintext: bool,
}

impl ListenerTls {
    fn policy(&self) -> Policy {
        Policy { tls: self.tls.clone(), allows_plain_text: self.allows_plaintext }
    }
}

/// TLS configuration of all client and peer connections.
#[derive(Clone)]
pub(super) struct NodeTls {
    clients: ListenerTls,
    peers: ListenerTls,
    /// The configuration for dialing peers, if that has a certificate of its own.
    peer_dialer: Option<Arc<Tls>>,
    secret: Option<Arc<ClusterSecret>>,
    handshake_failures: Arc<HandshakeFailures>,
    /// The ports suggested to a client that connects to the wrong one.
    client_port: Option<u16>,
    peer_port: Option<u16>,
}

impl NodeTls {
    /// Loads the certificate files named in `config`, or generates self-signed ones in the data directory.
    pub(super) fn load(config: &Config, data_dir: &Path) -> Result<Self, StartError> {
        let side = |role: &'static str, side: &TlsSide| {
            let tls = settings(config, data_dir, role, side).map(Tls::load).transpose();
            let tls = tls.map_err(|error| StartError::Config(error.to_string()))?;
            Ok::<_, StartError>(ListenerTls { tls, allows_plaintext: side.allows_plaintext })
        };

        let security = &config.security;
        let mut secrets = security.secrets();
        let secret = secrets.next();
        let secret =
            secret.map(|it| ClusterSecret::new(config.id, it, secrets.next(), security.requires_secret()));

        let dialer = dialer_settings(config, data_dir).map(Tls::load);
        Ok(Self {
            peer_dialer: dialer.transpose().map_err(|error| StartError::Config(error.to_string()))?,
            secret: secret.transpose().map_err(|error| StartError::Config(error.to_string()))?,
            clients: side("clients", &config.security.tls.clients)?,
            peers: side("peers", &config.security.tls.peers)?,
            handshake_failures: Arc::default(),
            client_port: None,
            peer_port: None,
        })
    }

    /// Warns about connections that are less protected than the rest.
    pub(super) fn warn_if_unprotected(&self, has_secret: bool) {
        let is_on = self.all().next().is_some();
        for (role, side) in [("clients", &self.clients), ("peers", &self.peers)] {
            match &side.tls {
                None if role == "peers" && has_secret => {}
                None if is_on => {
                    tracing::warn!(
                        code = "plaintext_allowed",
                        listener = role,
                        "TLS is disabled on this listener, although it is enabled on the other"
                    );
                }
                Some(_) if side.allows_plaintext => {
                    tracing::warn!(
                        code = "plaintext_allowed",
                        listener = role,
                        "this listener accepts plaintext as well as TLS"
                    );
                }
                Some(_) | None => {}
            }
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Tls>> {
        [&self.clients, &self.peers].into_iter().filter_map(|side| side.tls.as_ref()).chain(&self.peer_dialer)
    }

    /// Sets the ports that listeners suggest to a client on the wrong port. If `serves_http` is false, the
    /// node has no port for the HTTP API.
    pub(super) fn with_ports(self, addrs: &Addrs, serves_http: bool) -> Self {
        let peer_port = addrs.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        Self { client_port: serves_http.then(|| addrs.http.port()), peer_port, ..self }
    }

    /// Returns the acceptor for HTTP clients, and for peers if they share the listener.
    pub(super) fn http(&self, with_peers: bool) -> Arc<Acceptor> {
        let peers = with_peers.then(|| self.peers.policy());
        let kind = (!with_peers).then_some(PortKind::Client);
        self.acceptor("http", kind, &[HTTP_1], Some(self.clients.policy()), peers)
    }

    /// Returns the acceptor for a peer-only listener. If `uses_tls` is false, it accepts plaintext even if
    /// certificates are configured.
    pub(super) fn peer(&self, uses_tls: bool) -> Arc<Acceptor> {
        let peers = if uses_tls { self.peers.policy() } else { Policy::default() };
        self.acceptor("peer", Some(PortKind::Peer), &[HTTP_1], None, Some(peers))
    }

    /// Returns the acceptor for a `listener` for etcd clients, or for health probes only.
    pub(super) fn grpc(&self, listener: &GrpcListener) -> Arc<Acceptor> {
        self.etcd_acceptor(listener, &[HTTP_2, HTTP_1])
    }

    /// Like [`Self::grpc`], for a server without HTTP/2.
    pub(super) fn etcd_probes(&self, listener: &GrpcListener) -> Arc<Acceptor> {
        self.etcd_acceptor(listener, &[HTTP_1])
    }

    fn etcd_acceptor(&self, listener: &GrpcListener, protocols: &'static [&'static [u8]]) -> Arc<Acceptor> {
        let mut clients = if listener.uses_tls { self.clients.policy() } else { Policy::default() };
        clients.allows_plain_text |= listener.also_plaintext;
        let kind = if listener.only_probes { PortKind::Metrics } else { PortKind::Etcd };
        self.acceptor("grpc", Some(kind), protocols, Some(clients), None)
    }

    fn acceptor(
        &self,
        listener: &'static str,
        kind: Option<PortKind>,
        protocols: &'static [&'static [u8]],
        clients: Option<Policy>,
        peers: Option<Policy>,
    ) -> Arc<Acceptor> {
        let acceptor =
            Acceptor::new(listener, protocols, clients, peers, Arc::clone(&self.handshake_failures));
        let info =
            kind.map(|kind| PortInfo { kind, client_port: self.client_port, peer_port: self.peer_port });
        Arc::new(acceptor.with_secret(self.secret.clone()).with_port_info(info))
    }

    /// Returns the HTTP client for connecting to peers.
    pub(super) fn peer_client(&self, config: &Config) -> PeerHttpClient {
        let tls = self.peer_dialer.clone().or_else(|| self.peers.tls.clone());
        let has_tls = tls.is_some();
        let configured = Connector::new(Policy { tls, ..self.peers.policy() }, self.secret.clone());
        // Only with etcd's flags does the scheme matter.
        let (http, https) = match &config.etcd {
            Some(_) => {
                (Connector::new(Policy::default(), self.secret.clone()), has_tls.then_some(configured))
            }
            None => (configured.clone(), Some(configured)),
        };
        let local_addr = config.etcd.as_ref().and_then(|etcd| etcd.peer.local_addr);
        PeerHttpClient::new(&DialOptions { http, https, local_addr })
    }

    /// Returns a function that gives the days until the node's first certificate expires, or `None` without
    /// certificates.
    pub(super) fn cert_days_remaining(&self) -> Option<impl Fn() -> i64 + Send + Sync + use<>> {
        let all: Vec<_> = self.all().cloned().collect();
        (!all.is_empty()).then_some(move || all.iter().map(|tls| tls.days_left()).min().unwrap_or_default())
    }

    /// Returns a function that gives the seconds until the peer certificate expires, or `None` without a
    /// certificate file.
    pub(super) fn peer_cert_seconds_remaining(&self) -> Option<impl Fn() -> i64 + Send + Sync + use<>> {
        let both = [Some(self.peers.tls.clone()?), self.peer_dialer.clone()];
        // The node's own certificate is listed first.
        let seconds = |tls: &Arc<Tls>| tls.expiries().first().map_or(i64::MAX, |own| own.seconds_left());
        Some(move || both.iter().flatten().map(seconds).fold(i64::MAX, i64::min))
    }

    /// Returns a future that reloads the certificate files whenever they change.
    pub(super) fn reload_periodically(&self) -> impl Future<Output = ()> + Send + use<> {
        reload_periodically(self.all().cloned().collect(), RELOAD_INTERVAL)
    }

    /// Adds the TLS metrics to `out`.
    pub(super) fn collect_metrics(&self, out: &mut MetricSet) {
        if self.all().next().is_none() && self.secret.is_none() {
            return;
        }

        let role = |tls: &Tls| ("listener", tls.settings().label.to_owned());
        let expiries = self.all().flat_map(|tls| {
            tls.expiries().into_iter().map(move |expiry: Expiry| {
                let owner = match expiry.kind {
                    CertificateKind::Node => "node",
                    CertificateKind::Ca => "ca",
                };
                (vec![role(tls), ("kind", owner.to_owned())], expiry.seconds_left())
            })
        });
        let help = "Seconds until the first certificate of this kind expires; negative once it has expired";
        out.gauges("tls_certificate_expiry_seconds", help, expiries);

        let reload_failures: Vec<(Labels, u64)> =
            self.all().map(|tls| (vec![role(tls)], tls.reload_failures())).collect();
        let help = "Failed reloads of changed certificate files";
        out.counters("tls_reload_failures", help, reload_failures);

        let reasons = self.handshake_failures.counts_by_name();
        let reasons = reasons.into_iter().map(|(reason, count)| (vec![("reason", reason.to_owned())], count));
        out.counters("tls_handshake_failures", "Connections that failed the TLS handshake", reasons);
    }
}

/// Returns why certificate files in `config` cannot be used, or would be rejected by the other members. Writes nothing.
pub(super) fn check_certificates(config: &Config) -> Vec<String> {
    let tls = &config.security.tls;
    let has_peers = config.takeover().is_some_and(|(cluster, _)| cluster.members.len() > 1);
    let check = |settings: Settings| {
        let is_verified = settings.for_peers && has_peers;
        let path = settings.files.certificate.clone();
        match Tls::load(settings) {
            Ok(_) if !is_verified => None,
            Ok(tls) => {
                let reason = tls.peer_rejection()?;
                Some(format!("the other members would reject {}: {reason}", path.display()))
            }
            Err(error) => Some(error.to_string()),
        }
    };

    let dir = &config.data_dir;
    let all = [
        settings(config, dir, "clients", &tls.clients),
        settings(config, dir, "peers", &tls.peers),
        dialer_settings(config, dir),
    ];
    all.into_iter().flatten().filter(|settings| settings.self_signed.is_none()).filter_map(check).collect()
}

/// Returns a client for the peer URLs of a running etcd, with the peer certificate in `config`. Writes nothing.
///
/// # Errors
/// Why the certificate cannot be used.
pub(super) fn etcd_peer_client(config: &Config) -> Result<PeerHttpClient, String> {
    let dir = &config.data_dir;
    let dialer =
        dialer_settings(config, dir).or_else(|| settings(config, dir, "peers", &config.security.tls.peers));
    let https = match dialer {
        None => None,
        Some(Settings { self_signed: Some(_), .. }) => {
            return Err(
                "the certificates from etcd's --peer-auto-tls use P-521, which Kvorum does not support"
                    .to_owned(),
            );
        }
        Some(settings) => {
            let tls = Tls::load(settings).map_err(|error| error.to_string())?;
            Some(Connector::new(Policy { tls: Some(tls), allows_plain_text: false }, None))
        }
    };

    let local_addr = config.etcd.as_ref().and_then(|etcd| etcd.peer.local_addr);
    Ok(PeerHttpClient::new(&DialOptions { http: Connector::default(), https, local_addr }))
}

/// Returns the TLS settings for dialing peers, if that has a certificate of its own.
fn dialer_settings(config: &Config, data_dir: &Path) -> Option<Settings> {
    let identity = config.etcd.as_ref()?.peer.client_identity.clone();
    let side = TlsSide { identity, ..config.security.tls.peers.clone() };
    settings(config, data_dir, "peers", &side).map(|it| Settings {
        label: "peer_client",
        only_dials: true,
        other_files: identity_files(&config.security.tls.peers.identity),
        ..it
    })
}

/// Returns the certificate and key files of `identity`, if the operator provides them.
fn identity_files(identity: &TlsIdentity) -> Option<Files> {
    let TlsIdentity::Files { cert_file, key_file } = identity else { return None };
    Some(Files { certificate: cert_file.clone(), key: key_file.clone(), ..Files::default() })
}

/// Returns the TLS settings for clients or peers, or `None` if they use plaintext.
fn settings(config: &Config, data_dir: &Path, role: &'static str, side: &TlsSide) -> Option<Settings> {
    let (certificate, key, self_signed) = match &side.identity {
        TlsIdentity::None => return None,
        TlsIdentity::Files { cert_file, key_file } => (cert_file.clone(), key_file.clone(), None),
        TlsIdentity::SelfSigned => {
            let own = SelfSigned { hosts: hosts(config), days: 365 * config.security.tls.self_signed_years };
            if config.etcd.is_some() {
                // Scripts pass these files to `etcdctl`.
                let kind = if role == "peers" { "peer" } else { "client" };
                // Until a takeover is complete, etcd's own must stay unchanged.
                let parent = if config.takeover().is_some() { data_dir } else { etcd_data_dir(data_dir) };
                let dir = parent.join("fixtures").join(kind);
                (dir.join("cert.pem"), dir.join("key.pem"), Some(own))
            } else {
                let dir = DataDir::certificates(data_dir);
                (dir.join(format!("{role}.pem")), dir.join(format!("{role}-key.pem")), Some(own))
            }
        }
    };

    let names = match (&side.allowed_cns[..], &side.allowed_hostnames[..]) {
        ([], []) => AllowedNames::Any,
        ([], hosts) => AllowedNames::Hosts(hosts.to_vec()),
        (names, _) => AllowedNames::Common(names.to_vec()),
    };
    let version = |version| match version {
        TlsVersion::Tls12 => Version::Tls12,
        TlsVersion::Tls13 => Version::Tls13,
    };
    let for_peers = role == "peers";
    let etcd = if for_peers { config.etcd.as_ref() } else { None };

    Some(Settings {
        label: role,
        requires_client_cert: side.trusted_ca_file.is_some(),
        files: Files {
            certificate,
            key,
            trusted_ca: side.trusted_ca_file.clone(),
            crl: side.crl_file.clone(),
        },
        self_signed,
        names,
        identifies_users: side.cert_auth,
        for_peers,
        peer_rules: etcd.map(|etcd| PeerNameRules {
            has_client_certs: etcd.peer.client_identity != TlsIdentity::None,
            skips_address_check: etcd.peer.skips_san_check,
        }),
        only_dials: false,
        other_files: etcd.and_then(|etcd| identity_files(&etcd.peer.client_identity)),
        system_cas: etcd.and_then(|etcd| etcd.peer.system_cas.clone()),
        uses_cluster_secret: for_peers && config.security.requires_secret(),
        min_version: version(config.security.tls.min_version),
        max_version: config.security.tls.max_version.map(version),
        cipher_suites: config.security.tls.cipher_suites.clone(),
    })
}

/// Returns the host names and addresses at which this node can be reached.
fn hosts(config: &Config) -> Vec<String> {
    let addrs = [
        Some(&config.network.advertise_addr),
        Some(&config.network.http_addr),
        config.network.peer_addr.as_ref(),
        config.network.grpc_addr.as_ref(),
    ];
    let urls = config.etcd.iter().flat_map(|etcd| &etcd.attributes.client_urls).map(|url| url_addr(url));
    let addrs = addrs.into_iter().flatten().map(String::as_str).chain(urls);
    let hosts = addrs.filter_map(|addr| Some(addr.rsplit_once(':')?.0));
    let mut all: Vec<String> = Vec::new();
    let local = ["localhost", "127.0.0.1", "::1"];
    for host in hosts.map(|host| host.trim_matches(['[', ']'])).chain(local) {
        // Clients never connect to a wildcard address.
        if !matches!(host, "0.0.0.0" | "::") && !all.iter().any(|known| known == host) {
            all.push(host.to_owned());
        }
    }
    all
}
