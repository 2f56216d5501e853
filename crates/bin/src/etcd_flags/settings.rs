//! Validates etcd's flags as a whole and converts them to a [`Config`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf, absolute};
use std::time::Duration;

use kvorum_config::{
    ClientListener, Config, ConfigError, EtcdClientSettings, EtcdNode, EtcdPeerSettings, EtcdPosition,
    InitialCluster, InitialMember, ListenAddr, LogFormat, Options, PeerListener, ServeArgs, etcd_data_dir,
};
use kvorum_core::NodeId;
use kvorum_core::command::{MemberAttributes, member_id};
use kvorum_etcd_snapshot::{EtcdDir, Member};
use sha2::{Digest as _, Sha256};

use super::bitnami::Bitnami;
use super::data_dir::Inspection;
use super::flags::{FLAGS, Flag, FlagSupport};
use super::limits::{self, add_limits, add_retention, add_timing};
use super::srv::{Discovered, discover};
use super::tls::{
    add_client_tls, add_peer_tls, add_plaintext_peers, add_tls_versions, peer_client_identity, system_cas,
};
use super::urls::{Url, parse_urls};
use super::values::Values;
use super::{FlagError, FlagValues, data_dir};
use crate::logging::{Output, Rotation};

/// Placeholder advertise address for a member that has no dialable peer URL.
const PLACEHOLDER_PEER_ADDR: &str = "127.0.0.1:2380";
/// Minimum interval between progress notifications to idle watchers.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// etcd's default for `--warning-unary-request-duration`.
const SLOW_REQUEST_THRESHOLD: Duration = Duration::from_millis(300);
/// Flags with a fixed set of values, each with etcd's error message for any other value.
const CHOICES: [(&str, [&str; 2], &str); 3] = [
    ("auto-compaction-mode", ["periodic", "revision"], "unknown auto-compaction-mode"),
    ("logger", ["zap", "capnslog"], "unknown logger option"),
    ("log-format", ["json", "console"], "unknown log format"),
];

/// Everything needed to start a node.
#[derive(Debug)]
pub(crate) struct Launch {
    /// The node's configuration.
    pub config: Config,
    /// Log destinations.
    pub outputs: Vec<Output>,
    /// Warnings to log at startup, such as flags that have no effect.
    pub notes: Vec<String>,
    /// Whether the node leaves its cluster and forms a new single-member cluster from its data.
    pub forces_new_cluster: bool,
    /// The data of etcd that it takes over.
    pub etcd_dir: Option<EtcdDir>,
}

/// A node's listen and advertise URLs.
pub(super) struct Urls {
    pub(super) clients: Vec<Url>,
    pub(super) probes: Vec<Url>,
    pub(super) peers: Vec<Url>,
    advertise_clients: Vec<Url>,
    advertise_peers: Vec<Url>,
}

impl Urls {
    fn from_values(values: &Values<'_>) -> Result<Self, FlagError> {
        let mut clients = values.urls("listen-client-urls", "http://localhost:2379")?;
        let advertise_clients =
            advertised(values, "advertise-client-urls", "http://localhost:2379", &clients)?;
        let peers = values.urls("listen-peer-urls", "http://localhost:2380")?;
        if values.text("listen-client-urls").is_some() && values.text("advertise-client-urls").is_none() {
            let missing = "--advertise-client-urls is required when --listen-client-urls is set explicitly";
            return Err(FlagError::failure(missing));
        }

        // Both kinds of listener serve the full API, so a client can use either.
        clients.extend(values.urls("listen-client-http-urls", "")?);
        Ok(Self {
            clients,
            probes: values.urls("listen-metrics-urls", "")?,
            advertise_clients,
            advertise_peers: advertised(
                values,
                "initial-advertise-peer-urls",
                "http://localhost:2380",
                &peers,
            )?,
            peers,
        })
    }
}

/// Returns the URLs of the flag `name`. As in etcd, a node that listens on `0.0.0.0` advertises the machine's
/// default address instead of the `default` URL, unless `--initial-cluster` may name the latter.
fn advertised(
    values: &Values<'_>,
    name: &str,
    default: &str,
    listening: &[Url],
) -> Result<Vec<Url>, FlagError> {
    let is_listed = name.contains("peer") && initial_cluster(values).is_some();
    let is_default = values.text(name).is_none_or(|given| given == default) && !is_listed;
    if is_default && let Some(detected) = listening.first().and_then(Url::at_default_host) {
        return Ok(vec![detected]);
    }
    values.urls(name, default)
}

/// Returns `--initial-cluster`. For a member with another name, etcd takes its default value as unset.
fn initial_cluster<'a>(values: &'a Values<'_>) -> Option<&'a str> {
    let is_renamed = values.text("name").is_some_and(|name| name != "default");
    values.text("initial-cluster").filter(|list| !is_renamed || *list != "default=http://localhost:2380")
}

/// Builds a [`Launch`] from the etcd flags in `given` and Kvorum's options in `own`. `notes` holds the
/// startup warnings collected so far.
///
/// # Errors
/// The first invalid setting, with exit code 1.
pub(super) fn launch(
    given: &FlagValues,
    own: &ServeArgs,
    bitnami: &Bitnami,
    mut notes: Vec<String>,
) -> Result<Launch, FlagError> {
    let values = Values(given);
    validate_choices(&values)?;
    let name = values.text("name").unwrap_or("default");
    let dir = values.path("data-dir").unwrap_or_else(|| PathBuf::from(format!("{name}.etcd")));
    let urls = Urls::from_values(&values)?;
    let clients = client_listeners(&urls.clients)?;
    let probes = client_listeners(&urls.probes)?;
    let peers = peer_listeners(&urls.peers)?;

    let forces_new_cluster = values.boolean("force-new-cluster") == Some(true);
    // etcd's default is no separate directory, and files there are taken for etcd's.
    let default_wal_dir = absolute(dir.join("member/wal")).ok();
    let wal_dir = values.path("wal-dir").filter(|path| absolute(path).ok() != default_wal_dir);
    let dir = data_dir::inspect(&dir, wal_dir.as_deref(), &mut notes)?;
    let root_password = bitnami.root_password(&values, &dir, &mut notes)?;

    // Determine the members: from etcd's data if there is any, and otherwise from the flags or DNS.
    check_discovery(&values, &dir, &mut notes)?;
    let discovered = discover_if_needed(&values, &dir, &urls.advertise_peers)?;
    let (own_urls, initial_cluster) = match &dir.etcd_dir {
        Some(etcd_dir) => cluster_from_etcd_dir(&values, etcd_dir, &urls.advertise_peers, &mut notes)?,
        None => cluster_from_flags(&values, &dir, name, &urls.advertise_peers, discovered.as_ref())?,
    };
    let mut listed_peer_urls = listed_peer_urls(&values, discovered);
    let etcd_members = dir.etcd_dir.iter().flat_map(|etcd_dir| &etcd_dir.members);
    listed_peer_urls.extend(etcd_members.map(|it| (member_id(&it.peer_urls), it.peer_urls.clone())));
    let derived = member_id(&url_strings(&own_urls));

    // Convert the flags that have an equivalent among Kvorum's options.
    let mut options = Options {
        // Peers know this member by the derived id, not by the id that the restore chose.
        id: (dir.is_from_backup || dir.etcd_dir.is_some()).then_some(derived),
        data_dir: Some(dir.root),
        peer_addr: peers.first().map(|listener| listener.addr.clone()),
        advertise_addr: Some(advertise_addr(&own_urls)),
        grpc_addr: clients.iter().find_map(|client| match &client.addr {
            ListenAddr::Port(addr) => Some(addr.clone()),
            ListenAddr::Socket(_) => None,
        }),
        ..Options::default()
    };
    add_timing(&values, &mut options, &mut notes)?;
    add_retention(&values, &mut options, &mut notes)?;
    add_limits(&values, &mut options, &mut notes);
    add_client_tls(&values, &urls, &mut options, &mut notes)?;
    add_peer_tls(&values, &urls, &mut options, &mut notes)?;
    add_logging(&values, own, &mut options)?;

    // Load those like any other configuration, and then apply the remaining flags to the result.
    let mut config =
        load(options, &ServeArgs { defaults: limits::defaults(&values), ..own.clone() }, derived)?;
    add_tls_versions(&values, &mut config.security, &mut notes)?;
    add_plaintext_peers(&urls, &mut config.security)?;
    let logging = &mut config.logging;
    logging.slow_request = values.duration("warning-apply-duration").unwrap_or(logging.slow_request);
    logging.slow_unary_request =
        values.duration("warning-unary-request-duration").or(Some(SLOW_REQUEST_THRESHOLD));

    // The HTTP API is served only if its address was set explicitly.
    let is_default = Options::defaults().http_addr.as_ref() == Some(&config.network.http_addr);
    config.etcd = Some(EtcdNode {
        attributes: MemberAttributes {
            name: name.to_owned(),
            peer_urls: url_strings(&own_urls),
            client_urls: url_strings(&urls.advertise_clients),
            ..MemberAttributes::default()
        },
        initial_cluster,
        wal_dir,
        clients,
        probes,
        peers,
        serves_http: own.options.http_addr.is_some() || !is_default,
        progress_interval: values
            .duration("watch-progress-notify-interval")
            .map(|time| time.max(MIN_PROGRESS_INTERVAL)),
        reuses_ports: values.boolean("socket-reuse-port") == Some(true),
        has_bitnami_script: bitnami.has_script(),
        root_password,
        client: client_settings(&values),
        peer: EtcdPeerSettings {
            listed_urls: listed_peer_urls,
            local_addr: peer_local_addr(&values, &urls.advertise_peers),
            client_identity: peer_client_identity(&values, &config.security.tls.peers)?,
            system_cas: system_cas(),
            skips_san_check: values.boolean("peer-skip-client-san-verification") == Some(true),
        },
    });
    Ok(Launch { config, outputs: outputs(&values)?, notes, forces_new_cluster, etcd_dir: dir.etcd_dir })
}

fn client_settings(values: &Values<'_>) -> EtcdClientSettings {
    EtcdClientSettings {
        host_whitelist: values.list("host-whitelist").unwrap_or_default(),
        disables_gateway: values.boolean("enable-grpc-gateway") == Some(false),
        keep_alive: limits::keep_alive(values),
        max_concurrent_streams: values.number("max-concurrent-streams").and_then(|max| max.try_into().ok()),
    }
}

fn validate_choices(values: &Values<'_>) -> Result<(), FlagError> {
    for (name, choices, message) in CHOICES {
        if let Some(value) = values.text(name).filter(|value| !choices.contains(value)) {
            return Err(FlagError::failure(format!(
                "{message} {value:?}: it must be {}",
                choices.join(" or ")
            )));
        }
    }
    Ok(())
}

/// Rejects the flags of discovery services, unless the data directory already determines the cluster.
fn check_discovery(values: &Values<'_>, dir: &Inspection, notes: &mut Vec<String>) -> Result<(), FlagError> {
    for Flag { name, support, .. } in FLAGS {
        if let (FlagSupport::Rejected(why), Some(value)) = (support, values.text(name)) {
            if dir.etcd_dir.is_none() && (!dir.has_identity || dir.is_from_backup) {
                return Err(FlagError::failure(format!("--{name}={value} is not supported: {why}")));
            }
            notes.push(format!("--{name} has no effect: the data directory defines the members"));
        }
    }
    Ok(())
}

/// Looks up `--discovery-srv`, unless the cluster is already determined: a member must restart without the records.
fn discover_if_needed(
    values: &Values<'_>,
    dir: &Inspection,
    advertised: &[Url],
) -> Result<Option<Discovered>, FlagError> {
    // A cluster id is recorded before bootstrap has finished, so only the cached membership proves that it has.
    let is_member = dir.has_cluster && dir.root.join("membership.json").exists();
    if is_member || dir.etcd_dir.is_some() {
        return Ok(None);
    }
    let Some(domain) = values.text("discovery-srv") else { return Ok(None) };

    if dir.has_cluster {
        return Ok(discover(values, domain, advertised).ok());
    }
    if initial_cluster(values).is_some() {
        return Err(FlagError::failure(
            "multiple discovery or bootstrap flags are set; choose --initial-cluster or --discovery-srv",
        ));
    }
    discover(values, domain, advertised).map(Some)
}

/// Builds the configuration from `options`, falling back to Kvorum's `own` options. A node without a data
/// directory gets the id `derived`.
fn load(options: Options, own: &ServeArgs, derived: NodeId) -> Result<Config, FlagError> {
    // These are determined by etcd's flags.
    let rest = Options { id: None, data_dir: None, join: None, ..own.options.clone() };
    let mut args = ServeArgs { options: options.or(rest), ..own.clone() };
    let loaded = match Config::load(args.clone()) {
        Err(ConfigError::Missing { option: "id" }) => {
            args.options.id = Some(derived);
            Config::load(args)
        }
        loaded => loaded,
    };
    loaded.map_err(|error| FlagError::failure(error.to_string()))
}

/// Returns this member's peer URLs and the initial cluster, as given by the flags.
fn cluster_from_flags(
    values: &Values<'_>,
    dir: &Inspection,
    name: &str,
    advertised: &[Url],
    discovered: Option<&Discovered>,
) -> Result<(Vec<Url>, Option<InitialCluster>), FlagError> {
    let name = discovered.map_or(name, |it| &it.own_name);
    let members = discovered.map_or_else(|| members(values, name, advertised), |it| Ok(it.members.clone()));
    let own_urls = match &members {
        Ok(members) => members.get(name).cloned().unwrap_or_default(),
        // Only the first start bootstraps or joins a cluster. Later starts use the data directory.
        Err(_) if dir.has_identity => advertised.to_vec(),
        Err(error) => return Err(error.clone()),
    };

    let is_new = values.text("initial-cluster-state") != Some("existing");
    // With discovery, the default of `--initial-cluster` is not the cluster that the operator means.
    let uses_discovery = values.text("discovery-srv").is_some()
        || FLAGS
            .iter()
            .any(|it| matches!(it.support, FlagSupport::Rejected(_)) && values.text(it.name).is_some());
    let initial_cluster = if is_new
        && (discovered.is_some() || !uses_discovery)
        && let Ok(members) = members
    {
        Some(build_initial_cluster(&Vec::from_iter(members), values.text("initial-cluster-token"))?)
    } else {
        None
    };

    // Every directory created by `kvorum restore` bootstraps its own cluster, so only one member may start
    // from one. Pick the first by name, as an operator would.
    let first = initial_cluster
        .as_ref()
        .and_then(|initial_cluster| initial_cluster.members.values().map(|it| it.name.as_str()).min());
    if dir.is_from_backup && values.boolean("force-new-cluster") != Some(true) && first != Some(name) {
        return Err(duplicate_restore_error(etcd_data_dir(&dir.root), first));
    }
    Ok((own_urls, initial_cluster))
}

/// Returns this member's peer URLs and the initial cluster, as recorded in a data directory of etcd. As in etcd,
/// `--initial-cluster` and its state and token are then ignored.
fn cluster_from_etcd_dir(
    values: &Values<'_>,
    dir: &EtcdDir,
    advertised: &[Url],
    notes: &mut Vec<String>,
) -> Result<(Vec<Url>, Option<InitialCluster>), FlagError> {
    let Some(own) = dir.members.iter().find(|member| member.id == dir.member_id) else {
        return Err(FlagError::failure(format!(
            "cannot take over etcd's data: member {:x} has been removed from its cluster, or has not caught up yet; check `etcdctl member list`, and run etcd here if it is listed. etcd's files are unchanged",
            dir.member_id
        )));
    };

    // Keep etcd's members, unless --force-new-cluster makes this one the only member.
    let name = |member: &Member| {
        if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
    };
    let mut own_urls = parse_urls(&own.peer_urls.join(","))?;
    let mut members = Vec::new();
    if dir.members.len() > 1 && values.boolean("force-new-cluster") != Some(true) {
        for member in &dir.members {
            members.push((name(member), parse_urls(&member.peer_urls.join(","))?));
        }
    } else {
        // Default flags record localhost, which members added later could not reach.
        if values.text("initial-advertise-peer-urls").is_some() {
            own_urls = advertised.to_vec();
        }
        members.push((name(own), own_urls.clone()));
    }

    let list = members.iter().map(|(name, urls)| format!("{name}={}", url_strings(urls).join(",")));
    let list: BTreeSet<_> = list.collect();
    if values.list("initial-cluster").is_some_and(|given| BTreeSet::from_iter(given) != list) {
        notes.push(format!(
            "ignoring --initial-cluster: etcd's data directory defines the members as {}",
            Vec::from_iter(list).join(",")
        ));
    }

    // A member that was replaced at the same URL differs only in etcd's ID.
    let etcd_ids = dir.members.iter().map(|member| member.id).chain([dir.cluster_id]);
    let token = etcd_ids.map(|id| format!("{id:x}")).collect::<Vec<_>>().join(" ");
    let cluster = build_initial_cluster(&members, Some(&token))?;
    if cluster.members.len() != members.len() {
        return Err(FlagError::failure(
            "cannot take over etcd's data: two members have the same peer address; remove one in etcd. etcd's files are unchanged",
        ));
    }

    let EtcdDir { applied_index, last_change, revision, .. } = *dir;
    let position = EtcdPosition { applied_index, last_change, revision, restored_digest: None };
    Ok((own_urls, Some(InitialCluster { etcd_data: Some(position), ..cluster })))
}

/// Returns the error for a restored data directory on any member other than `first`. Each such member would
/// otherwise bootstrap a separate cluster.
fn duplicate_restore_error(dir: &Path, first: Option<&str>) -> FlagError {
    let first =
        first.map_or_else(String::new, |first| format!(" and {first} is running with the restored data"));
    FlagError::failure(format!(
        "{} was restored from a backup, and a restored node bootstraps a new single-member cluster. To bootstrap from this member, start it once with --force-new-cluster, or list only it in --initial-cluster. Otherwise move the directory away and start this member without one: it receives all data once `etcdctl member add` has added it{first}",
        dir.display()
    ))
}

fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.text().to_owned()).collect()
}

/// Returns one listener for each address in `urls`.
fn client_listeners(urls: &[Url]) -> Result<Vec<ClientListener>, FlagError> {
    let mut listeners: Vec<ClientListener> = Vec::new();
    for url in urls {
        let listener = url.client_listener()?;
        match listeners.iter_mut().find(|known| known.addr == listener.addr) {
            Some(known) if known.uses_tls != listener.uses_tls => {
                (known.uses_tls, known.also_plaintext) = (true, true);
            }
            Some(_) => {}
            None => listeners.push(listener),
        }
    }
    Ok(listeners)
}

/// Returns the listeners for peer traffic.
fn peer_listeners(urls: &[Url]) -> Result<Vec<PeerListener>, FlagError> {
    let ports = urls.iter().filter(|url| !url.is_socket());
    let listener = |url: &Url| url.listen_addr().map(|addr| PeerListener { addr, uses_tls: url.uses_tls() });
    let mut listeners = ports.map(listener).collect::<Result<Vec<_>, _>>()?;
    if listeners.is_empty() {
        // Peers communicate only over TCP, so every member needs a TCP listener.
        listeners.push(PeerListener { addr: "127.0.0.1:0".to_owned(), uses_tls: false });
    }
    Ok(listeners)
}

/// Returns the address by which peers know a member with these URLs. A member without a dialable URL can only
/// run alone.
fn advertise_addr(urls: &[Url]) -> String {
    urls.iter().find_map(Url::dial_addr).unwrap_or_else(|| PLACEHOLDER_PEER_ADDR.to_owned())
}

/// Returns the source address for connections to peers, if etcd's feature gate fixes it: the first IP address
/// in the `advertised` URLs that other machines can reach.
fn peer_local_addr(values: &Values<'_>, advertised: &[Url]) -> Option<IpAddr> {
    let is_set = values.gate("SetMemberLocalAddr").or(values.boolean("experimental-set-member-localaddr"));
    if is_set != Some(true) {
        return None;
    }
    let mut addrs = advertised.iter().filter_map(|url| url.host().parse::<IpAddr>().ok());
    addrs.find(|ip| !ip.is_loopback() && !ip.is_unspecified())
}

/// Returns the peer URLs in DNS or `--initial-cluster` by member, or none if that is malformed. It is an error only at
/// the first start.
fn listed_peer_urls(values: &Values<'_>, discovered: Option<Discovered>) -> BTreeMap<NodeId, Vec<String>> {
    let members = discovered
        .map(|it| it.members)
        .or_else(|| parse_members(initial_cluster(values)?).ok())
        .unwrap_or_default();
    members.values().map(|urls| url_strings(urls)).map(|urls| (member_id(&urls), urls)).collect()
}

/// Returns the members of the initial cluster by name, including this one.
fn members(
    values: &Values<'_>,
    name: &str,
    advertised: &[Url],
) -> Result<BTreeMap<String, Vec<Url>>, FlagError> {
    let Some(list) = initial_cluster(values) else {
        return Ok(BTreeMap::from([(name.to_owned(), advertised.to_vec())]));
    };
    let members = parse_members(list)?;
    let Some(own) = members.get(name) else {
        let missing = format!("couldn't find local name {name:?} in the initial cluster configuration");
        return Err(FlagError::failure(missing));
    };
    // A host name and an IP address may refer to the same endpoint.
    if url_strings(own) != url_strings(advertised) && !resolve_to_same_addrs(own, advertised) {
        let own = url_strings(own).join(",");
        let advertised = url_strings(advertised).join(",");
        return Err(FlagError::failure(format!(
            "--initial-cluster has {name}={own} but missing from --initial-advertise-peer-urls={advertised} (resolved urls: {advertised:?} != {own:?})"
        )));
    }
    Ok(members)
}

/// Parses `--initial-cluster`.
fn parse_members(list: &str) -> Result<BTreeMap<String, Vec<Url>>, FlagError> {
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    let mut known = BTreeSet::new();
    for member in list.split(',').map(str::trim).filter(|member| !member.is_empty()) {
        let (member, url) = member.split_once('=').unwrap_or((member, ""));
        if url.is_empty() {
            return Err(FlagError::failure(format!("empty URL given for {member:?}")));
        }
        let url = Url::parse(url).map_err(|error| FlagError::failure(error.message))?;
        if !known.insert(url.addr.clone()) {
            let mut all: Vec<_> = list.split(',').collect();
            all.sort_unstable();
            let all = all.join(",");
            return Err(FlagError::failure(format!("initial cluster {all} has duplicate url")));
        }
        members.entry(member.to_owned()).or_default().push(url);
    }
    for urls in members.values_mut() {
        urls.sort_by(|one, other| one.text().cmp(other.text()));
    }
    Ok(members)
}

fn resolve_to_same_addrs(one: &[Url], other: &[Url]) -> bool {
    let resolved = |urls: &[Url]| -> BTreeSet<SocketAddr> {
        urls.iter().filter_map(|url| url.addr.to_socket_addrs().ok()).flatten().collect()
    };
    let first = resolved(one);
    !first.is_empty() && first == resolved(other)
}

/// Builds the initial cluster that `members` bootstrap together.
fn build_initial_cluster(
    members: &[(String, Vec<Url>)],
    token: Option<&str>,
) -> Result<InitialCluster, FlagError> {
    let undialable =
        members.iter().map(|(_, urls)| urls).find(|urls| urls.iter().all(|url| url.dial_addr().is_none()));
    if members.len() > 1
        && let Some(urls) = undialable
    {
        let url = url_strings(urls).join(",");
        let reason = "unix://, unixs:// and port 0 are not supported in peer URLs";
        return Err(FlagError::failure(format!("peers cannot connect to the member at {url}: {reason}")));
    }

    let initial_member = |(name, urls): &(String, Vec<Url>)| {
        (member_id(&url_strings(urls)), InitialMember { name: name.clone(), addr: advertise_addr(urls) })
    };
    let members: BTreeMap<_, _> = members.iter().map(initial_member).collect();
    let key = cluster_key(&members, token.unwrap_or("etcd-cluster"));
    Ok(InitialCluster { members, key, etcd_data: None })
}

/// Returns the [key](InitialCluster::key) of a cluster.
fn cluster_key(members: &BTreeMap<NodeId, InitialMember>, token: &str) -> String {
    let mut digest = Sha256::new();
    digest.update(token.as_bytes());
    for id in members.keys() {
        digest.update(id.to_be_bytes());
    }
    let digest: [u8; 32] = digest.finalize().into();
    let key = digest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    format!("{key:016x}")
}

fn add_logging(values: &Values<'_>, own: &ServeArgs, options: &mut Options) -> Result<(), FlagError> {
    let is_text = values.text("log-format") == Some("console") || values.text("logger") == Some("capnslog");
    let is_chosen = values.text("log-format").is_some() || own.options.log_format.is_none();
    options.log_format = is_chosen.then_some(if is_text { LogFormat::Text } else { LogFormat::Etcd });
    options.extensive_metrics = values.text("metrics").map(|detail| detail == "extensive");
    let Some(level) = values.text("log-level") else { return Ok(()) };
    let min = match level.to_ascii_lowercase().as_str() {
        // Debug level for Kvorum only: its dependencies would log every frame on every connection.
        "debug" => "info,kvorum=debug",
        "info" => "info",
        "warn" | "warning" => "warn",
        "error" | "dpanic" | "panic" | "fatal" => "error",
        _ => return Err(FlagError::failure(format!("unrecognized level: {level:?}"))),
    };
    // Keep the per-target directives: the operator's, or the defaults that silence dependencies.
    let base_filter = own.options.log_filter.clone().or(Options::defaults().log_filter).unwrap_or_default();
    let parts = base_filter.split(',').filter(|part| part.contains('='));
    options.log_filter = Some([min].into_iter().chain(parts).collect::<Vec<_>>().join(","));
    Ok(())
}

fn outputs(values: &Values<'_>) -> Result<Vec<Output>, FlagError> {
    let rotation = rotation(values)?;
    let named = values.list("log-outputs").unwrap_or_else(|| vec!["default".to_owned()]);
    let output = |name: &String| match name.as_str() {
        "default" | "stderr" | "systemd/journal" => Output::Stderr,
        "stdout" => Output::Stdout,
        "/dev/stderr" | "/dev/stdout" => Output::File(name.into()),
        path => rotation.map_or_else(|| Output::File(path.into()), |it| Output::Rotated(path.into(), it)),
    };
    let mut outputs: Vec<Output> = named.iter().map(output).collect();
    outputs.dedup();
    Ok(outputs)
}

/// Returns how log files are rotated, if they are.
fn rotation(values: &Values<'_>) -> Result<Option<Rotation>, FlagError> {
    if values.boolean("enable-log-rotation") != Some(true) {
        return Ok(None);
    }
    // Go matches JSON keys regardless of case.
    let text = values.text("log-rotation-config-json").unwrap_or("{}").to_ascii_lowercase();
    let options: serde_json::Map<_, _> = serde_json::from_str(&text)
        .map_err(|error| FlagError::failure(format!("improperly formatted log rotation config: {error}")))?;
    let number = |name: &str| options.get(name)?.as_u64().filter(|number| *number > 0);
    Ok(Some(Rotation {
        max_bytes: number("maxsize").unwrap_or(100).saturating_mul(1 << 20),
        max_backups: number("maxbackups").and_then(|count| count.try_into().ok()),
        max_age: number("maxage").map(|days| Duration::from_secs(days.saturating_mul(24 * 3_600))),
        compress: options.get("compress") == Some(&true.into()),
    }))
}
