//! The record of a cluster that `setup` keeps, and the configuration of each node that follows from it.

use std::net::IpAddr;

use clap::{Args, value_parser};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::config_text::Settings;
use crate::cert::{is_host, parse_owner};
use crate::failure::Failure;

/// The folder that stays with the operator.
pub(super) const ADMIN: &str = "admin";

/// A node, and the machine that it runs on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// The name of its folder and in its certificate.
    pub(super) name: String,
    /// A host name or an IP address, without brackets.
    pub(super) host: String,
}

impl Machine {
    /// The host as it stands before a port.
    pub(super) fn url_host(&self) -> String {
        if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() }
    }

    /// The host at which it listens. An address of loopback stays as it is, so one machine can run several.
    fn listening_host(&self) -> String {
        match self.host.parse() {
            Ok(ip) if IpAddr::is_loopback(&ip) => self.url_host(),
            Ok(IpAddr::V6(_)) => "[::]".to_owned(),
            Ok(IpAddr::V4(_)) | Err(_) => "0.0.0.0".to_owned(),
        }
    }
}

/// The ports, which are the same on all machines.
#[derive(Debug, Clone, Copy, Args, Serialize, Deserialize)]
pub(super) struct Ports {
    /// The port of the HTTP API and the console
    #[arg(long = "http-port", value_name = "PORT", default_value_t = 21001, value_parser = value_parser!(u16).range(1..))]
    http: u16,
    /// The port at which the nodes call each other
    #[arg(long = "peer-port", value_name = "PORT", default_value_t = 21002, value_parser = value_parser!(u16).range(1..))]
    peer: u16,
    /// The port of etcd's API
    #[arg(long = "grpc-port", value_name = "PORT", default_value_t = 2379, value_parser = value_parser!(u16).range(1..))]
    grpc: u16,
}

/// A cluster, as far as `setup` has made it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) name: String,
    ports: Ports,
    /// The hash of root's first password.
    root_hash: String,
    /// The names that all certificates have besides their node's.
    pub(super) sans: Vec<String>,
    /// All nodes that there ever were, in the order of their ids, which count from 1.
    pub(super) nodes: Vec<Machine>,
    /// The backup options of the last call that had any, for when no node's `kvorum.toml` is left.
    #[serde(default)]
    pub(super) backup: Settings,
}

impl Plan {
    pub(super) fn new(name: String, ports: Ports, root_hash: String) -> Self {
        Self { name, ports, root_hash, sans: Vec::new(), nodes: Vec::new(), backup: Settings::new() }
    }

    /// Adds the nodes and names that it does not have yet, and says whether there was such a name.
    pub(super) fn add(&mut self, nodes: Vec<Machine>, also: Vec<String>) -> Result<bool, Failure> {
        let Ports { http, peer, grpc } = self.ports;
        if http == peer || http == grpc || peer == grpc {
            return Err(Failure::usage("--http-port, --peer-port and --grpc-port must all be different"));
        }
        for node in nodes {
            match self.nodes.iter().find(|known| known.name == node.name || known.host == node.host) {
                None => self.nodes.push(node),
                Some(known) if *known == node => {}
                Some(Machine { name, host }) if *name == node.name => {
                    let message = format!("the node {name} is at {host}, and a node keeps its address");
                    return Err(
                        Failure::usage(message).hint(format!("give the node at {} a new name", node.host))
                    );
                }
                Some(Machine { name, host }) => {
                    let hint = format!(
                        "a machine that has lost its disk takes the folder {name} again; to try a cluster on one machine, name 127.0.0.1, 127.0.0.2 and 127.0.0.3"
                    );
                    return Err(
                        Failure::usage(format!("{name} and {} are both at {host}", node.name)).hint(hint)
                    );
                }
            }
        }
        let known = self.sans.len();
        for host in also {
            if !self.sans.contains(&host) {
                self.sans.push(host);
            }
        }
        Ok(self.sans.len() > known)
    }

    /// The address at which clients call `node` over HTTP.
    pub(super) fn endpoint(&self, node: &Machine) -> String {
        format!("{}:{}", node.url_host(), self.ports.http)
    }

    /// The text of `kvorum.toml` for `node`, which is at `index` among all.
    pub(super) fn config(&self, index: usize, node: &Machine) -> String {
        let Ports { http, peer, grpc } = self.ports;
        let (listening, host) = (node.listening_host(), node.url_host());
        let [join, allowed_hosts] = self.shared_lines();
        format!(
            r#"# The node {name} of the cluster {cluster}, written by `kvorum setup`. The files that it names lie beside it.
# `kvorum serve --help` lists all options.

id = {id}
data_dir = "/var/lib/kvorum"

# Clients call the first two. Only the other nodes need to reach the third.
http_addr = "{listening}:{http}"
grpc_addr = "{listening}:{grpc}"
peer_addr = "{listening}:{peer}"
advertise_addr = "{host}:{peer}"
{allowed_hosts}

# New nodes with this list form the cluster by themselves, or join it if it is there.
{join}

# The secret makes a node a member, and encrypts the links between nodes.
cluster_secret_file = "secret"

# Clients speak TLS and log in. A login ends after 12 hours without use.
cert_file = "node.crt"
key_file = "node.key"
initial_root_password_hash = "{hash}"
auth_token_ttl = 43200

# The console may change what its user may change.
console = "full"
"#,
            name = node.name,
            cluster = self.name,
            id = index + 1,
            hash = self.root_hash,
        )
    }

    /// A node's `config` with the lists of now. Whatever else an operator has changed there stays.
    pub(super) fn brought_up_to_date(&self, config: &str) -> String {
        let shared = self.shared_lines();
        let key = |line: &str| line.split('=').next().map(|key| key.trim().to_owned());
        // A list that goes on over several lines is the operator's own.
        let newer = |line: &str| shared.iter().find(|new| key(new) == key(line) && line.ends_with(']'));
        config.lines().flat_map(|line| [newer(line).map_or(line, String::as_str), "\n"]).collect()
    }

    /// The lines that change as nodes and names are added. JSON's lists of strings are TOML's too.
    fn shared_lines(&self) -> [String; 2] {
        let peers = self.nodes.iter().map(|node| format!("{}:{}", node.url_host(), self.ports.peer));
        // Nodes know their IP addresses, and no patterns.
        let names = self.sans.iter().filter(|host| !host.contains(['*', ':']));
        [
            format!("join = {}", json!(peers.collect::<Vec<_>>())),
            format!("allowed_hosts = {}", json!(names.collect::<Vec<_>>())),
        ]
        .map(|line| line.replace("\",\"", "\", \""))
    }
}

/// Reads `kv1=10.0.0.1`, or a host that is its own name.
pub(super) fn parse_machine(text: &str) -> Result<Machine, String> {
    let (name, host) = text.split_once('=').unwrap_or((text, text));
    let host = parse_host(host)?;
    if host.starts_with('*') || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!("nobody can call {host}; name the host at which the node is reached"));
    }
    let name = parse_name(name)?;
    if name == ADMIN {
        return Err(format!("{ADMIN} is the name of your own folder; choose another one, such as kv1"));
    }
    parse_owner(&name)?;
    Ok(Machine { name, host })
}

pub(super) fn parse_host(text: &str) -> Result<String, String> {
    let host = text.trim_matches(['[', ']']).to_ascii_lowercase();
    if is_host(&host) {
        return Ok(host);
    }
    Err(format!("{text:?} is no host name or IP address; ports are set by --http-port and its like"))
}

/// A name stands in the commands that are printed, so it has nothing that a shell would take up.
pub(super) fn parse_name(name: &str) -> Result<String, String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        return Ok(name.to_owned());
    }
    Err(format!("{name:?} is no name; write letters, digits, dots and dashes, as in kv1=HOST"))
}
