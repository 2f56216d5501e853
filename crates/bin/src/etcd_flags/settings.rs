//! The values of etcd's options together: what is refused, and the configuration that they make.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum::NodeId;
use kvorum::command::{MemberCard, member_id};
use kvorum::config::{
    ByteSize, CompactionMode, Config, ConfigError, EtcdNode, Founder, LEAST_QUOTA_BYTES, ListenAddr,
    LogFormat, MOST_VALUE_BYTES, Millis, Options, Plan, Seconds, ServeArgs, TlsVersion, Years,
};
use kvorum_etcd_snapshot::Restored;
use kvorum_units::go_duration_nanos;
use sha2::{Digest as _, Sha256};

use super::urls::{Scheme, Url, parse_urls};
use super::{Given, Refusal, restored_dir};
use crate::logging::Output;

/// The longest time without a leader that etcd allows, in milliseconds.
const MOST_ELECTION_MS: u64 = 50_000;
/// The address that is told of a member which nobody can call.
const NOBODY_CALLS: &str = "127.0.0.1:2380";
/// The shortest time between two messages to idle watchers.
const LEAST_PROGRESS: Duration = Duration::from_millis(100);
/// etcd's default for `--warning-unary-request-duration`.
const SLOW_CALL: Duration = Duration::from_millis(300);
/// Options that have a few values, and what etcd says of any other.
const CHOICES: [(&str, [&str; 2], &str); 3] = [
    ("auto-compaction-mode", ["periodic", "revision"], "unknown auto-compaction-mode"),
    ("logger", ["zap", "capnslog"], "unknown logger option"),
    ("log-format", ["json", "console"], "unknown log format"),
];

/// A node that is to run.
#[derive(Debug)]
pub(crate) struct Launch {
    /// Its configuration.
    pub config: Config,
    /// The places for its log lines.
    pub outputs: Vec<Output>,
    /// The first lines of its log: options without an effect, and the like.
    pub notes: Vec<String>,
    /// Whether it goes on alone with its data, and leaves its cluster.
    pub forces_new_cluster: bool,
}

/// The options that were given, with their types.
struct Values<'a>(&'a Given);

impl Values<'_> {
    /// A value that is not empty.
    fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        self.text(name).map(PathBuf::from)
    }

    fn list(&self, name: &str) -> Option<Vec<String>> {
        self.text(name).map(|list| list.split(',').map(|item| item.trim().to_owned()).collect())
    }

    fn switch(&self, name: &str) -> Option<bool> {
        self.text(name).map(|value| value == "true")
    }

    /// A number above zero, which stands for etcd's default.
    fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse::<u64>().ok().filter(|number| *number > 0)
    }

    /// A time above zero, which stands for etcd's default.
    fn time(&self, name: &str) -> Option<Duration> {
        let nanos = u64::try_from(go_duration_nanos(self.text(name)?)?).ok()?;
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    fn urls(&self, name: &str, default: &str) -> Result<Vec<Url>, Refusal> {
        parse_urls(self.text(name).unwrap_or(default))
    }
}

/// The URLs of a node.
struct Urls {
    clients: Vec<Url>,
    probes: Vec<Url>,
    peers: Vec<Url>,
    told_to_clients: Vec<Url>,
    told_to_peers: Vec<Url>,
}

impl Urls {
    fn of(values: &Values<'_>) -> Result<Self, Refusal> {
        let mut clients = values.urls("listen-client-urls", "http://localhost:2379")?;
        let told_to_clients = values.urls("advertise-client-urls", "http://localhost:2379")?;
        if values.text("listen-client-urls").is_some() && values.text("advertise-client-urls").is_none() {
            let missing = "--advertise-client-urls is required when --listen-client-urls is set explicitly";
            return Err(Refusal::failure(missing));
        }
        // They serve everything too, so that nothing is missed at either.
        for url in values.urls("listen-client-http-urls", "")? {
            if !clients.contains(&url) {
                clients.push(url);
            }
        }
        Ok(Self {
            clients,
            probes: values.urls("listen-metrics-urls", "")?,
            peers: values.urls("listen-peer-urls", "http://localhost:2380")?,
            told_to_clients,
            told_to_peers: values.urls("initial-advertise-peer-urls", "http://localhost:2380")?,
        })
    }
}

/// Makes a node of the options that were `given`. `own` are those that Kvorum has besides, and `notes` what
/// is to be said already.
///
/// # Errors
/// The first thing that can't be, with 1 as the exit code.
pub(super) fn launch(given: &Given, own: &ServeArgs, mut notes: Vec<String>) -> Result<Launch, Refusal> {
    let values = Values(given);
    refuse_unknown_choices(&values)?;
    let name = values.text("name").unwrap_or("default");
    let folder = values.path("data-dir").unwrap_or_else(|| PathBuf::from(format!("{name}.etcd")));
    let urls = Urls::of(&values)?;
    let entrances = |urls: &[Url]| urls.iter().map(Url::entrance).collect::<Result<Vec<_>, _>>();
    let (clients, probes) = (entrances(&urls.clients)?, entrances(&urls.probes)?);
    let peers = peer_addrs(&urls.peers)?;

    let forces_new_cluster = values.switch("force-new-cluster") == Some(true);
    let (own_urls, plan) = match restored_dir::look(&folder, values.path("wal-dir").as_deref())? {
        Some(restored) => cluster_of_folder(&values, &restored, &urls.told_to_peers, &mut notes)?,
        None => cluster_of_options(&values, &folder, name, &urls.told_to_peers)?,
    };
    let derived = member_id(&texts(&own_urls));

    let mut options = Options {
        // The other members know this one by it, and not by the id that a restore has chosen.
        id: is_restored(&folder).then_some(derived),
        data_dir: Some(folder),
        peer_addr: peers.first().cloned(),
        advertise_addr: Some(addr_of(&own_urls)),
        grpc_addr: clients.iter().find_map(|client| match &client.place {
            ListenAddr::Port(addr) => Some(addr.clone()),
            ListenAddr::Socket(_) => None,
        }),
        ..Options::default()
    };
    add_timing(&values, &mut options)?;
    check_retention(&values)?;
    add_limits(&values, &mut options, &mut notes);
    add_client_tls(&values, &urls, &mut options, &mut notes)?;
    add_peer_tls(&values, &urls, &mut options, &mut notes)?;
    add_tls_versions(&values, &mut options, &mut notes)?;
    add_logging(&values, own, &mut options)?;

    let mut config = load(options, own, derived)?;
    let logging = &mut config.logging;
    logging.slow_request = values.time("warning-apply-duration").unwrap_or(logging.slow_request);
    logging.slow_call = values.time("warning-unary-request-duration").or(Some(SLOW_CALL));
    // Its address is set, or it is no more than a default.
    let is_default = Options::defaults().http_addr.as_ref() == Some(&config.network.http_addr);
    config.etcd = Some(EtcdNode {
        card: MemberCard {
            name: name.to_owned(),
            peer_urls: texts(&own_urls),
            client_urls: texts(&urls.told_to_clients),
            will_vote: None,
        },
        plan,
        clients,
        probes,
        peers,
        serves_http: own.options.http_addr.is_some() || !is_default,
        progress_interval: values.time("watch-progress-notify-interval").map(|time| time.max(LEAST_PROGRESS)),
    });
    Ok(Launch { config, outputs: outputs(&values), notes, forces_new_cluster })
}

fn refuse_unknown_choices(values: &Values<'_>) -> Result<(), Refusal> {
    for (name, choices, fault) in CHOICES {
        if let Some(value) = values.text(name).filter(|value| !choices.contains(value)) {
            return Err(Refusal::failure(format!("{fault} {value:?}: it must be {}", choices.join(" or "))));
        }
    }
    Ok(())
}

/// Makes a configuration of `options`, and of Kvorum's `own` where they are silent. A node that has no folder
/// yet gets the id `derived`.
fn load(options: Options, own: &ServeArgs, derived: NodeId) -> Result<Config, Refusal> {
    // Those have their place in etcd's options.
    let rest = Options { id: None, data_dir: None, join: None, ..own.options.clone() };
    let mut args = ServeArgs { options: options.or(rest), ..own.clone() };
    let loaded = match Config::load(args.clone()) {
        Err(ConfigError::Missing { option: "id" }) => {
            args.options.id = Some(derived);
            Config::load(args)
        }
        loaded => loaded,
    };
    loaded.map_err(|error| Refusal::failure(error.to_string()))
}

/// The peer URLs of this member and the cluster that it is to form, as the options tell them.
fn cluster_of_options(
    values: &Values<'_>,
    folder: &Path,
    name: &str,
    told: &[Url],
) -> Result<(Vec<Url>, Option<Plan>), Refusal> {
    let members = members(values, name, told);
    let own_urls = match &members {
        Ok(members) => members.get(name).cloned().unwrap_or_default(),
        // Only the first start forms or joins a cluster. Later ones go by what the folder says.
        Err(_) if folder.join("IDENTITY").exists() => told.to_vec(),
        Err(refusal) => return Err(refusal.clone()),
    };
    let is_new = values.text("initial-cluster-state") != Some("existing");
    let plan = members.ok().filter(|_| is_new);
    let plan = plan.map(|members| plan_of(&members, values.text("initial-cluster-token"))).transpose()?;
    // Each folder of `kvorum restore` makes a cluster of its own, and only one member may: the first by name,
    // which an operator would choose too.
    let first = plan.as_ref().and_then(|plan| plan.members.values().map(|it| it.name.as_str()).min());
    if is_restored(folder) && values.switch("force-new-cluster") != Some(true) && first != Some(name) {
        return Err(second_copy(folder, first));
    }
    Ok((own_urls, plan))
}

/// The same as a folder tells them that etcd's tools have restored. As in etcd, `--initial-cluster` and its
/// state and token do not count then.
fn cluster_of_folder(
    values: &Values<'_>,
    restored: &Restored,
    told: &[Url],
    notes: &mut Vec<String>,
) -> Result<(Vec<Url>, Option<Plan>), Refusal> {
    let Restored { own, members: listed, cluster_id, revision, digest } = restored;
    let mut own_urls = parse_urls(&own.peer_urls.join(","))?;
    let mut members = BTreeMap::new();
    if listed.len() > 1 && values.switch("force-new-cluster") != Some(true) {
        for member in listed {
            members.insert(member.name.clone(), parse_urls(&member.peer_urls.join(","))?);
        }
    } else {
        // A restore without options names localhost, where no member that is added later would find it.
        if values.text("initial-advertise-peer-urls").is_some() {
            own_urls = told.to_vec();
        }
        members.insert(own.name.clone(), own_urls.clone());
    }
    let list = members.iter().map(|(name, urls)| format!("{name}={}", texts(urls).join(",")));
    let list: BTreeSet<_> = list.collect();
    if values.list("initial-cluster").is_some_and(|given| BTreeSet::from_iter(given) != list) {
        notes.push(format!(
            "the data folder was restored, so the cluster's members are {}, whatever --initial-cluster says",
            Vec::from_iter(list).join(",")
        ));
    }
    let data = format!("revision {revision} with digest {digest:016x}");
    let plan = plan_of(&members, Some(&format!("{cluster_id:x} {data}")))?;
    Ok((own_urls, Some(Plan { restored: Some(data), ..plan })))
}

/// Whether a folder was restored, and has not been started since. One that `kvorum recover` made is none: it
/// was chosen among all that were left.
fn is_restored(folder: &Path) -> bool {
    #[derive(serde::Deserialize)]
    struct Identity {
        #[serde(default)]
        force_new_cluster: bool,
    }
    // One that can't be read is told of by the next step.
    let identity = fs::read(folder.join("IDENTITY")).ok();
    let identity = identity.and_then(|text| serde_json::from_slice::<Identity>(&text).ok());
    identity.is_some_and(|it| it.force_new_cluster) && !folder.join("IDENTITY.old").exists()
}

/// Refuses a folder that was restored to any member but `first`: with such folders each of them would make a
/// cluster of its own.
fn second_copy(folder: &Path, first: Option<&str>) -> Refusal {
    let first = first.map_or_else(String::new, |first| format!(" and {first} runs with what was restored"));
    Refusal::failure(format!(
        "{} was restored, and a restored node makes a new cluster of itself alone. Move it away, and start this member without any: it is sent everything once `etcdctl member add` has named it{first}. If this member is the one to begin with, name it alone in --initial-cluster",
        folder.display()
    ))
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.text().to_owned()).collect()
}

/// The addresses at which other members are served.
fn peer_addrs(urls: &[Url]) -> Result<Vec<String>, Refusal> {
    let ports = urls.iter().filter(|url| !url.is_socket());
    let mut addrs = ports.map(Url::listen_addr).collect::<Result<Vec<_>, _>>()?;
    if addrs.is_empty() {
        // Members call each other over ports alone, and a node needs one to be a member.
        addrs.push("127.0.0.1:0".to_owned());
    }
    Ok(addrs)
}

/// The address at which the member with these URLs is called. One that can't be called is alone.
fn addr_of(urls: &[Url]) -> String {
    let port = urls.iter().find(|url| url.is_callable());
    port.map_or_else(|| NOBODY_CALLS.to_owned(), |url| url.place.clone())
}

/// The members of the initial cluster by their names, this one among them.
fn members(values: &Values<'_>, name: &str, told: &[Url]) -> Result<BTreeMap<String, Vec<Url>>, Refusal> {
    let Some(list) = values.text("initial-cluster") else {
        return Ok(BTreeMap::from([(name.to_owned(), told.to_vec())]));
    };
    let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    let mut known = BTreeSet::new();
    for member in list.split(',').map(str::trim).filter(|member| !member.is_empty()) {
        let (member, url) = member.split_once('=').unwrap_or((member, ""));
        if url.is_empty() {
            return Err(Refusal::failure(format!("empty URL given for {member:?}")));
        }
        let url = Url::parse(url).map_err(|refusal| Refusal::failure(refusal.message))?;
        if !known.insert(url.place.clone()) {
            let mut all: Vec<_> = list.split(',').collect();
            all.sort_unstable();
            let all = all.join(",");
            return Err(Refusal::failure(format!("initial cluster {all} has duplicate url")));
        }
        members.entry(member.to_owned()).or_default().push(url);
    }
    for urls in members.values_mut() {
        urls.sort_by(|one, other| one.text().cmp(other.text()));
    }
    let Some(own) = members.get(name) else {
        let missing = format!("couldn't find local name {name:?} in the initial cluster configuration");
        return Err(Refusal::failure(missing));
    };
    // Names and addresses may stand for the same.
    if texts(own) != texts(told) && !lead_to_the_same(own, told) {
        let (own, told) = (texts(own).join(","), texts(told).join(","));
        return Err(Refusal::failure(format!(
            "--initial-cluster has {name}={own} but missing from --initial-advertise-peer-urls={told} (resolved urls: {told:?} != {own:?})"
        )));
    }
    Ok(members)
}

fn lead_to_the_same(one: &[Url], other: &[Url]) -> bool {
    let resolved = |urls: &[Url]| -> BTreeSet<SocketAddr> {
        urls.iter().filter_map(|url| url.place.to_socket_addrs().ok()).flatten().collect()
    };
    let first = resolved(one);
    !first.is_empty() && first == resolved(other)
}

/// The cluster that `members` form together.
fn plan_of(members: &BTreeMap<String, Vec<Url>>, token: Option<&str>) -> Result<Plan, Refusal> {
    let silent = members.values().find(|urls| !urls.iter().any(Url::is_callable));
    if let Some(urls) = silent.filter(|_| members.len() > 1) {
        let url = texts(urls).join(",");
        let why = "members reach each other by http:// or https:// URLs, at names or single addresses";
        return Err(Refusal::failure(format!("nobody can call the member at {url}: {why}")));
    }
    let founder = |(name, urls): (&String, &Vec<Url>)| {
        (member_id(&texts(urls)), Founder { name: name.clone(), addr: addr_of(urls) })
    };
    let members: BTreeMap<_, _> = members.iter().map(founder).collect();
    let mut digest = Sha256::new();
    digest.update(token.unwrap_or("etcd-cluster").as_bytes());
    for id in members.keys() {
        digest.update(id.to_be_bytes());
    }
    let digest: [u8; 32] = digest.finalize().into();
    let key = digest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    Ok(Plan { members, key: format!("{key:016x}"), restored: None })
}

fn add_timing(values: &Values<'_>, options: &mut Options) -> Result<(), Refusal> {
    let given = |name| values.text(name).and_then(|value| value.parse::<u64>().ok());
    let (heartbeat, election) = (given("heartbeat-interval"), given("election-timeout"));
    if heartbeat.is_none() && election.is_none() {
        return Ok(());
    }
    let (heartbeat, election) = (heartbeat.unwrap_or(100), election.unwrap_or(1_000));
    for (name, value) in [("heartbeat-interval", heartbeat), ("election-timeout", election)] {
        if value == 0 {
            return Err(Refusal::failure(format!("--{name} must be >0 (set to {value}ms)")));
        }
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(Refusal::failure(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        )));
    }
    if election > MOST_ELECTION_MS {
        return Err(Refusal::failure(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {MOST_ELECTION_MS}ms"
        )));
    }
    options.heartbeat_interval_ms = Some(Millis(heartbeat));
    // As etcd does it, each election picks a time between these.
    (options.election_timeout_min_ms, options.election_timeout_max_ms) =
        (Some(Millis(election)), Some(Millis(2 * election)));
    Ok(())
}

/// Rejects a retention that only Kvorum's duration syntax allows, such as `7d`, as etcd does.
fn check_retention(values: &Values<'_>) -> Result<(), Refusal> {
    match values.text("auto-compaction-retention") {
        Some(text) if text.parse::<i64>().is_err() && go_duration_nanos(text).is_none() => {
            Err(Refusal::failure(format!(
                "--auto-compaction-retention={text} is neither a whole number nor a duration such as 1h30m"
            )))
        }
        _ => Ok(()),
    }
}

fn add_limits(values: &Values<'_>, options: &mut Options, notes: &mut Vec<String>) {
    options.snapshot_log_entries = values.number("snapshot-count");
    options.raft_log_entries_to_keep = values.number("snapshot-catchup-entries");
    options.max_txn_ops = values.number("max-txn-ops");
    if let Some(bytes) = values.number("max-request-bytes") {
        let value = bytes.min(MOST_VALUE_BYTES as u64);
        if value < bytes {
            notes.push(format!("--max-request-bytes={bytes} is more than a value may have here: {value}"));
        }
        options.max_value_bytes = Some(ByteSize(value));
        // A request holds keys besides, and may hold several values.
        options.max_request_bytes = Some(ByteSize((value + (1 << 20)).max(8 << 20)));
    }
    // Zero and less are no bound but the disk.
    if let Some(bytes) = values.number("quota-backend-bytes") {
        if bytes < LEAST_QUOTA_BYTES {
            let least = ByteSize(LEAST_QUOTA_BYTES);
            notes.push(format!("--quota-backend-bytes={bytes} is less than a quota can be: {least}"));
        }
        options.quota_bytes = Some(ByteSize(bytes.max(LEAST_QUOTA_BYTES)));
    }
    if let Some(retention) = values.text("auto-compaction-retention") {
        let is_number = values.text("auto-compaction-mode") == Some("revision");
        let mode = if is_number { CompactionMode::Revision } else { CompactionMode::Periodic };
        options.auto_compaction_mode = Some(mode);
        options.auto_compaction_retention = Some(retention.to_owned().into());
    }
    options.auth_token = values.text("auth-token").map(str::to_owned);
    options.auth_token_ttl = values.number("auth-token-ttl").map(Seconds);
    if let Some(cost) = values.number("bcrypt-cost") {
        options.bcrypt_cost = u32::try_from(cost).ok().filter(|cost| (4..=31).contains(cost));
        if options.bcrypt_cost.is_none() {
            notes.push(format!("--bcrypt-cost={cost} is outside of 4 to 31, and the default counts"));
        }
    }
    options.allowed_hosts = values.list("host-whitelist").map(|hosts| {
        let without_port = |host: String| host.split(':').next().unwrap_or_default().to_owned();
        hosts.into_iter().map(without_port).collect()
    });
    options.allowed_origins = values.list("cors");
}

/// A certificate and its key, if both were given.
fn certificate(values: &Values<'_>, cert: &str, key: &str) -> Result<Option<(PathBuf, PathBuf)>, Refusal> {
    match (values.path(cert), values.path(key)) {
        (Some(cert), Some(key)) => Ok(Some((cert, key))),
        (None, None) => Ok(None),
        (cert, key) => {
            let shown = |path: Option<PathBuf>| path.unwrap_or_default().display().to_string();
            let (cert, key) = (shown(cert), shown(key));
            let missing = format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
            Err(Refusal::failure(missing))
        }
    }
}

fn add_client_tls(
    values: &Values<'_>,
    urls: &Urls,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), Refusal> {
    let makes_one = values.switch("auto-tls") == Some(true);
    let Some(secure) = urls.clients.iter().chain(&urls.probes).find(|url| url.speaks_tls()) else {
        if makes_one || values.text("cert-file").is_some() {
            notes
                .push("clients are served in plain text, as no URL for them begins with https://".to_owned());
        }
        return Ok(());
    };
    let certificate = certificate(values, "cert-file", "key-file")?;
    if certificate.is_none() && !makes_one {
        return Err(Refusal::failure(format!(
            "TLS key/cert (--cert-file, --key-file) must be provided for client url {} with HTTPS scheme",
            secure.text()
        )));
    }
    (options.cert_file, options.key_file) = certificate.unzip();
    options.auto_tls = Some(makes_one);
    options.trusted_ca_file = values.path("trusted-ca-file");
    options.client_cert_auth = values.switch("client-cert-auth");
    options.client_crl_file = values.path("client-crl-file");
    options.client_cert_allowed_hostname = values.list("client-cert-allowed-hostname");
    Ok(())
}

fn add_peer_tls(
    values: &Values<'_>,
    urls: &Urls,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), Refusal> {
    let makes_one = values.switch("peer-auto-tls") == Some(true);
    let Some(secure) = urls.peers.iter().find(|url| url.scheme == Scheme::Https) else {
        if makes_one || values.text("peer-cert-file").is_some() {
            notes.push("members speak plain text, as no --listen-peer-urls begins with https://".to_owned());
        }
        return Ok(());
    };
    let certificate = certificate(values, "peer-cert-file", "peer-key-file")?;
    if certificate.is_none() && !makes_one {
        return Err(Refusal::failure(format!(
            "cannot listen on TLS for {}: KeyFile and CertFile are not presented (--peer-cert-file, --peer-key-file)",
            secure.text()
        )));
    }
    if urls.peers.iter().any(|url| url.scheme == Scheme::Http) {
        let mixed =
            "--listen-peer-urls has http:// and https:// URLs; members speak TLS everywhere or nowhere";
        return Err(Refusal::failure(mixed));
    }
    let (names, hosts) = (values.list("peer-cert-allowed-cn"), values.list("peer-cert-allowed-hostname"));
    if let (Some(names), Some(hosts)) = (&names, &hosts) {
        return Err(Refusal::failure(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={names:?}, hostnames={hosts:?})"
        )));
    }
    (options.peer_cert_file, options.peer_key_file) = certificate.unzip();
    options.peer_auto_tls = Some(makes_one);
    options.peer_trusted_ca_file = values.path("peer-trusted-ca-file");
    options.peer_client_cert_auth = values.switch("peer-client-cert-auth");
    options.peer_crl_file = values.path("peer-crl-file");
    (options.peer_cert_allowed_cn, options.peer_cert_allowed_hostname) = (names, hosts);
    Ok(())
}

fn add_tls_versions(
    values: &Values<'_>,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), Refusal> {
    let version = |name| match values.text(name) {
        None => Ok(None),
        Some("TLS1.2") => Ok(Some(TlsVersion::Tls12)),
        Some("TLS1.3") => Ok(Some(TlsVersion::Tls13)),
        Some(other) => {
            let refusal = format!("unexpected TLS version {other:?} (must be one of: TLS1.2, TLS1.3)");
            Err(Refusal::failure(refusal))
        }
    };
    let (least, most) = (version("tls-min-version")?, version("tls-max-version")?);
    if (least, most) == (Some(TlsVersion::Tls13), Some(TlsVersion::Tls12)) {
        return Err(Refusal::failure("min version (TLS1.3) is greater than max version (TLS1.2)"));
    }
    if most == Some(TlsVersion::Tls12) {
        let why = "TLS 1.3 is spoken with those who know it";
        notes.push(format!("--tls-max-version=TLS1.2 has no effect: {why}"));
    }
    if let Some(suites) = values.list("cipher-suites") {
        if let Some(unknown) = suites.iter().find(|suite| !suite.starts_with("TLS_")) {
            return Err(Refusal::failure(format!("unexpected TLS cipher suite {unknown:?}")));
        }
        if least == Some(TlsVersion::Tls13) {
            return Err(Refusal::failure("cipher suites cannot be configured when only TLS1.3 is enabled"));
        }
        notes.push("--cipher-suites has no effect: only suites that are safe are spoken at all".to_owned());
    }
    options.tls_min_version = least;
    options.self_signed_cert_validity = values.number("self-signed-cert-validity").map(Years);
    Ok(())
}

fn add_logging(values: &Values<'_>, own: &ServeArgs, options: &mut Options) -> Result<(), Refusal> {
    let is_text = values.text("log-format") == Some("console") || values.text("logger") == Some("capnslog");
    let is_chosen = values.text("log-format").is_some() || own.options.log_format.is_none();
    options.log_format = is_chosen.then_some(if is_text { LogFormat::Text } else { LogFormat::Etcd });
    options.extensive_metrics = values.text("metrics").map(|detail| detail == "extensive");
    let Some(level) = values.text("log-level") else { return Ok(()) };
    let least = match level {
        // Of the node itself: the libraries below it would tell of each frame on each connection.
        "debug" => "info,kvorum=debug",
        "info" | "warn" | "error" => level,
        "dpanic" | "panic" | "fatal" => "error",
        _ => return Err(Refusal::failure(format!("unrecognized level: {level:?}"))),
    };
    // The filter's parts for single targets stay: the operator's, or those that keep libraries quiet.
    let usual = own.options.log_filter.clone().or(Options::defaults().log_filter).unwrap_or_default();
    let parts = usual.split(',').filter(|part| part.contains('='));
    options.log_filter = Some([least].into_iter().chain(parts).collect::<Vec<_>>().join(","));
    Ok(())
}

fn outputs(values: &Values<'_>) -> Vec<Output> {
    let named = values.list("log-outputs").unwrap_or_else(|| vec!["default".to_owned()]);
    let output = |name: &String| match name.as_str() {
        "default" | "stderr" | "systemd/journal" => Output::Errors,
        "stdout" => Output::Standard,
        path => Output::File(PathBuf::from(path)),
    };
    let mut outputs: Vec<Output> = named.iter().map(output).collect();
    outputs.dedup();
    outputs
}
