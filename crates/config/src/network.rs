//! A node's addresses and client-facing server settings.

use std::net::IpAddr;
use std::time::Duration;

use super::named_value::{DAY, HOUR, MILLISECOND};
use super::{ConfigError, ConsoleMode, Host, JoinAs, Options, named};

/// The wildcard that matches every host or origin.
pub const ANY: &str = "*";

/// A node's listen, advertise and join addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConfig {
    /// Listen address for clients.
    pub http_addr: String,
    /// Listen address for peers, if different from `http_addr`.
    pub peer_addr: Option<String>,
    /// Address advertised to peers; never a wildcard.
    pub advertise_addr: String,
    /// Listen address for etcd's gRPC API, if enabled.
    pub grpc_addr: Option<String>,
    /// Nodes whose cluster this node joins if it has none. If it is on the list itself, it bootstraps a
    /// cluster with them.
    pub join: Vec<String>,
    /// The role in which it joins.
    pub join_as: JoinAs,
    /// Whether a restored node stays ready while a listed peer serves the cluster that it replaces.
    pub allow_split_brain: bool,
}

impl NetworkConfig {
    pub(super) fn from_options(options: &Options) -> Result<Self, ConfigError> {
        let http_addr = named!(options.http_addr).required()?;
        let peer_addr = options.peer_addr.clone().filter(|addr| *addr != http_addr);
        let network = Self {
            advertise_addr: options
                .advertise_addr
                .as_ref()
                .or(peer_addr.as_ref())
                .unwrap_or(&http_addr)
                .clone(),
            http_addr,
            peer_addr,
            grpc_addr: options.grpc_addr.clone(),
            join: options.join.clone().unwrap_or_default(),
            join_as: named!(options.join_as).required()?,
            allow_split_brain: options.allow_split_brain == Some(true),
        };
        network.validate().map(|()| network)
    }

    fn validate(&self) -> Result<(), ConfigError> {
        split_addr("http_addr", &self.http_addr)?;
        if let Some(addr) = &self.peer_addr {
            split_addr("peer_addr", addr)?;
        }
        if let Some(addr) = &self.grpc_addr {
            split_addr("grpc_addr", addr)?;
        }

        for addr in &self.join {
            if split_addr("join", addr)?.1 == 0 {
                return Err(ConfigError::value(
                    "join",
                    format!("{addr:?}"),
                    "port 0 is not a valid peer port",
                ));
            }
        }

        let (host, port) = split_addr("advertise_addr", &self.advertise_addr)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        if port == 0 || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
            let requirement = "other nodes cannot connect to this address; set advertise_addr to the host and \
                         port at which they reach this node";
            return Err(ConfigError::value("advertise_addr", &self.advertise_addr, requirement));
        }
        Ok(())
    }
}

/// Splits `HOST:PORT`; an IPv6 host keeps its brackets.
fn split_addr<'a>(option: &'static str, addr: &'a str) -> Result<(&'a str, u16), ConfigError> {
    let parts = addr.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let bracketed = |host: &str| host.starts_with('[') && host.ends_with(']');
    match parts {
        Some((host, port))
            if !host.is_empty()
                && (bracketed(host) || !host.contains(':'))
                && !host.contains(|c: char| c.is_whitespace() || c == '/') =>
        {
            Ok((host, port))
        }
        _ => {
            Err(ConfigError::value(option, format!("{addr:?}"), "must be HOST:PORT, such as 127.0.0.1:21001"))
        }
    }
}

/// Client-facing server settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServingConfig {
    /// Host names that clients may use besides the node's own; `*` allows any.
    pub allowed_hosts: Vec<String>,
    /// Origins allowed to make cross-origin requests (CORS); `*` allows any.
    pub allowed_origins: Vec<String>,
    /// What the node's own web pages may do.
    pub console: ConsoleMode,
    /// Time allowed at shutdown for draining requests and transferring leadership.
    pub shutdown_timeout: Duration,
    /// How long the outcome of a write with an idempotency key is remembered.
    pub idempotency_ttl: Duration,
    /// Number of HTTP worker threads; at least one.
    pub http_workers: usize,
    /// Whether the metrics on etcd's port include request latencies.
    pub extensive_metrics: bool,
}

impl ServingConfig {
    pub(super) fn from_options(options: &Options, host: &Host) -> Result<Self, ConfigError> {
        let serving = Self {
            allowed_hosts: options.allowed_hosts.clone().unwrap_or_default(),
            allowed_origins: options.allowed_origins.clone().unwrap_or_default(),
            console: named!(options.console).required()?,
            shutdown_timeout: named!(options.shutdown_timeout).duration(MILLISECOND..=HOUR)?,
            idempotency_ttl: named!(options.idempotency_ttl).duration(MILLISECOND..=30 * DAY)?,
            http_workers: named!(options.http_workers).zero_is(host.http_workers()).count(1..=1_024)?,
            extensive_metrics: named!(options.extensive_metrics).required()?,
        };
        serving.validate_origins().map(|()| serving)
    }

    fn validate_origins(&self) -> Result<(), ConfigError> {
        let is_name =
            |name: &str| !name.is_empty() && !name.contains(|c: char| c.is_whitespace() || c == '/');
        for host in &self.allowed_hosts {
            if !is_name(host) || host.contains(':') {
                let requirement = "must be a name without port, such as kv.example.com, or *";
                return Err(ConfigError::value("allowed_hosts", format!("{host:?}"), requirement));
            }
        }
        for origin in self.allowed_origins.iter().filter(|origin| *origin != ANY) {
            let authority = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            if !authority.is_some_and(is_name) {
                let requirement =
                    "must be scheme and host as browsers send them, such as https://app.example.com, or *";
                return Err(ConfigError::value("allowed_origins", format!("{origin:?}"), requirement));
            }
        }
        Ok(())
    }
}
