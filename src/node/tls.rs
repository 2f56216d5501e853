//! The certificates of a node's links, as its configuration names them.
//!
//! One configuration is for clients and one for peers. Each listener gets an `Acceptor` and the transport a
//! `Connector` (`crates/tls`), so the rest of the server sees only a stream of bytes, the names in its
//! client's certificate, and whether it came by TLS.

use std::sync::Arc;
use std::time::Duration;

use kvorum_tls::{
    Acceptor, ClusterSecret, Connector, Expiry, Files, HTTP_1, HTTP_2, Names, Owner, Policy, PortInfo,
    PortKind, Refusals, SelfSigned, Settings, Tls, Version, keep_up_to_date,
};

use super::StartError;
use crate::command::place_of;
use crate::config::{Config, TlsIdentity, TlsSide, TlsVersion};
use crate::context::Addrs;
use crate::metrics::{Figures, Labels};
use crate::openraft_network::Carrier;
use crate::store::data_dir::DataDir;

/// The time between two looks at the files. Certificates are replaced days before their end, and a
/// revoked one should not be good for much longer.
const PAUSE: Duration = Duration::from_secs(2);

/// TLS of one side, and what is allowed besides.
#[derive(Clone)]
struct Side {
    tls: Option<Arc<Tls>>,
    allows_plain_text: bool,
}

impl Side {
    fn policy(&self) -> Policy {
        Policy { tls: self.tls.clone(), allows_plain_text: self.allows_plain_text }
    }
}

/// The TLS of all links.
#[derive(Clone)]
pub(super) struct Links {
    clients: Side,
    peers: Side,
    secret: Option<Arc<ClusterSecret>>,
    refusals: Arc<Refusals>,
    /// The ports that callers of a wrong one are sent to.
    client_port: Option<u16>,
    peer_port: Option<u16>,
}

impl Links {
    /// Reads the files that `config` names, or makes those that it wants made, in the data folder.
    pub(super) fn load(config: &Config, data: &DataDir) -> Result<Self, StartError> {
        let side = |party: &'static str, side: &TlsSide| {
            let tls = settings(config, data, party, side).map(Tls::load).transpose();
            let tls = tls.map_err(|error| StartError::Config(error.to_string()))?;
            Ok::<_, StartError>(Side { tls, allows_plain_text: side.allows_plaintext })
        };
        let (security, mut secrets) = (&config.security, config.security.secrets());
        let secret = secrets.next();
        let secret =
            secret.map(|it| ClusterSecret::new(config.id, it, secrets.next(), security.demands_secret()));
        let links = Self {
            secret: secret.transpose().map_err(|error| StartError::Config(error.to_string()))?,
            clients: side("clients", &config.security.tls.clients)?,
            peers: side("peers", &config.security.tls.peers)?,
            refusals: Arc::default(),
            client_port: None,
            peer_port: None,
        };
        links.warn(security.demands_secret());
        Ok(links)
    }

    /// Says which of the links are less safe than the others.
    fn warn(&self, has_secret: bool) {
        let is_on = self.all().next().is_some();
        for (party, side) in [("clients", &self.clients), ("peers", &self.peers)] {
            match &side.tls {
                None if party == "peers" && has_secret => {}
                None if is_on => {
                    tracing::warn!(listener = party, "the other links are encrypted, and these are not")
                }
                Some(_) if side.allows_plain_text => {
                    tracing::warn!(
                        listener = party,
                        "plain text is spoken as well as TLS, until that is switched off"
                    );
                }
                Some(_) | None => {}
            }
        }
    }

    fn all(&self) -> impl Iterator<Item = &Arc<Tls>> {
        [&self.clients, &self.peers].into_iter().filter_map(|side| side.tls.as_ref())
    }

    /// Has listeners name the node's ports to callers of a wrong one. Without `serves_http` the node has
    /// no port for clients of its own API.
    pub(super) fn with_ports(self, addrs: &Addrs, serves_http: bool) -> Self {
        let peer_port = addrs.advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        Self { client_port: serves_http.then(|| addrs.http.port()), peer_port, ..self }
    }

    /// The acceptor for clients over HTTP, and for peers if they share the listener.
    pub(super) fn http(&self, with_peers: bool) -> Arc<Acceptor> {
        let peers = with_peers.then(|| self.peers.policy());
        let kind = (!with_peers).then_some(PortKind::Client);
        self.acceptor("http", kind, &[HTTP_1], Some(self.clients.policy()), peers)
    }

    /// The acceptor for peers that have a listener of their own.
    pub(super) fn peer(&self) -> Arc<Acceptor> {
        self.acceptor("peer", Some(PortKind::Peer), &[HTTP_1], None, Some(self.peers.policy()))
    }

    /// The acceptor for clients of etcd, or for their probes alone. Unless it `speaks_tls`, it speaks plain
    /// text whatever certificates there are.
    pub(super) fn grpc(&self, speaks_tls: bool, only_probes: bool) -> Arc<Acceptor> {
        let clients = if speaks_tls { self.clients.policy() } else { Policy::default() };
        let kind = if only_probes { PortKind::Metrics } else { PortKind::Etcd };
        self.acceptor("grpc", Some(kind), &[HTTP_2, HTTP_1], Some(clients), None)
    }

    fn acceptor(
        &self,
        listener: &'static str,
        kind: Option<PortKind>,
        protocols: &'static [&'static [u8]],
        clients: Option<Policy>,
        peers: Option<Policy>,
    ) -> Arc<Acceptor> {
        let acceptor = Acceptor::new(listener, protocols, clients, peers, Arc::clone(&self.refusals));
        let info =
            kind.map(|kind| PortInfo { kind, client_port: self.client_port, peer_port: self.peer_port });
        Arc::new(acceptor.with_secret(self.secret.clone()).with_port_info(info))
    }

    /// The way to the peers.
    pub(super) fn carrier(&self) -> Carrier {
        Carrier::new(&Connector::new(self.peers.policy(), self.secret.clone()))
    }

    /// Tells the days until the first certificate of the node ends, if it has any.
    pub(super) fn days_left(&self) -> Option<impl Fn() -> i64 + Send + Sync + use<>> {
        let all: Vec<_> = self.all().cloned().collect();
        (!all.is_empty()).then_some(move || all.iter().map(|tls| tls.days_left()).min().unwrap_or_default())
    }

    /// Tells the seconds until the certificate ends that peers are shown, if that is in a file.
    pub(super) fn peer_seconds_left(&self) -> Option<impl Fn() -> i64 + Send + Sync + use<>> {
        let tls = self.peers.tls.clone()?;
        // The node's own comes first.
        Some(move || tls.expiries().first().map_or(i64::MAX, |own| own.seconds_left()))
    }

    /// Takes files up again when they have changed, for as long as it is polled.
    pub(super) fn keep_up_to_date(&self) -> impl Future<Output = ()> + Send + use<> {
        keep_up_to_date(self.all().cloned().collect(), PAUSE)
    }

    /// Adds what is known here to the node's figures.
    pub(super) fn figures(&self, out: &mut Figures) {
        if self.all().next().is_none() && self.secret.is_none() {
            return;
        }
        let party = |tls: &Tls| ("listener", tls.settings().party.to_owned());
        let ends = self.all().flat_map(|tls| {
            tls.expiries().into_iter().map(move |expiry: Expiry| {
                let owner = match expiry.owner {
                    Owner::Node => "node",
                    Owner::Authority => "ca",
                };
                (vec![party(tls), ("kind", owner.to_owned())], expiry.seconds_left())
            })
        });
        let help = "Seconds until the first certificate of its kind expires, negative once it has";
        out.gauges("tls_certificate_expiry_seconds", help, ends);
        let refused: Vec<(Labels, u64)> =
            self.all().map(|tls| (vec![party(tls)], tls.refused_files())).collect();
        let help = "Times that certificate files had changed and could not be used";
        out.counters("tls_reload_failures", help, refused);
        let causes = self.refusals.counts_by_name();
        let causes = causes.into_iter().map(|(cause, count)| (vec![("reason", cause.to_owned())], count));
        out.counters("tls_handshake_failures", "Connections that failed in their handshake", causes);
    }
}

/// The terms for one side; `None` if it speaks plain text.
fn settings(config: &Config, data: &DataDir, party: &'static str, side: &TlsSide) -> Option<Settings> {
    let (certificate, key, self_signed) = match &side.identity {
        TlsIdentity::None => return None,
        TlsIdentity::Files { cert_file, key_file } => (cert_file.clone(), key_file.clone(), None),
        TlsIdentity::Own => {
            let folder = data.certificates();
            let own = SelfSigned { hosts: hosts(config), days: 365 * config.security.tls.self_signed_years };
            (folder.join(format!("{party}.pem")), folder.join(format!("{party}-key.pem")), Some(own))
        }
    };
    let names = match (&side.allowed_cns[..], &side.allowed_hostnames[..]) {
        ([], []) => Names::Any,
        ([], hosts) => Names::Hosts(hosts.to_vec()),
        (names, _) => Names::Common(names.to_vec()),
    };
    let (authorities, revoked) = (side.trusted_ca_file.clone(), side.crl_file.clone());
    Some(Settings {
        party,
        requires_client_cert: authorities.is_some(),
        files: Files { certificate, key, authorities, revoked },
        self_signed,
        names,
        names_users: side.names_users,
        are_members: party == "peers",
        proves_secret: party == "peers" && config.security.demands_secret(),
        least: match config.security.tls.min_version {
            TlsVersion::Tls12 => Version::Tls12,
            TlsVersion::Tls13 => Version::Tls13,
        },
    })
}

/// The names and addresses by which others may call this node.
fn hosts(config: &Config) -> Vec<String> {
    let addrs = [
        Some(&config.network.advertise_addr),
        Some(&config.network.http_addr),
        config.network.peer_addr.as_ref(),
        config.network.grpc_addr.as_ref(),
    ];
    let urls = config.etcd.iter().flat_map(|etcd| &etcd.card.client_urls).map(|url| place_of(url));
    let addrs = addrs.into_iter().flatten().map(String::as_str).chain(urls);
    let hosts = addrs.filter_map(|addr| Some(addr.rsplit_once(':')?.0));
    let mut all: Vec<String> = Vec::new();
    let local = ["localhost", "127.0.0.1", "::1"];
    for host in hosts.map(|host| host.trim_matches(['[', ']'])).chain(local) {
        // Nobody calls a wildcard.
        if !matches!(host, "0.0.0.0" | "::") && !all.iter().any(|known| known == host) {
            all.push(host.to_owned());
        }
    }
    all
}
