//! Security warnings: the ways in which a node is exposed to unauthenticated clients, each with the command
//! that fixes it.
//!
//! The log, `kvorum init`, `kvorum status` and the console all show these texts verbatim. They name no file
//! or port, and reveal nothing that a client could not discover by probing.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use kvorum_config::Config;
use kvorum_core::NodeId;
use tokio::sync::watch;

use super::Service;
use kvorum_api::SecurityWarning;

/// The addresses on which a node listens.
#[derive(Debug, Clone, Default)]
pub struct ListenAddrs {
    /// Client addresses that use TLS if the node has a certificate.
    pub clients: Vec<SocketAddr>,
    /// Client addresses that never use TLS.
    pub plaintext_clients: Vec<SocketAddr>,
    /// Peer addresses.
    pub peers: Vec<SocketAddr>,
}

/// Returns whether any of `addrs` is reachable from other machines.
fn is_beyond_loopback(addrs: &[SocketAddr]) -> bool {
    addrs.iter().any(|addr| !addr.ip().to_canonical().is_loopback())
}

impl ListenAddrs {
    /// Returns the warnings for a node with these listen addresses, in the recommended order of fixing.
    /// `nodes` lists the members and their addresses.
    fn security_warnings(
        &self,
        config: &Config,
        has_users: bool,
        nodes: &[(NodeId, &str)],
    ) -> Vec<SecurityWarning> {
        let security = &config.security;
        let clients = &security.tls.clients;
        let peers = &security.tls.peers;
        let has_clients = is_beyond_loopback(&self.clients);
        let has_plain = is_beyond_loopback(&self.plaintext_clients);
        let has_secret = security.secret().is_some();

        // With etcd's flags, Kvorum's own options are given as variables.
        let disable = |option: &str| {
            if config.etcd.is_some() {
                format!("KVORUM_{}=false etcd …", option.replace('-', "_").to_uppercase())
            } else {
                format!("kvorum serve … --{option}=false")
            }
        };
        let mut warnings = Vec::new();
        let mut warn = |code: &str, message: &str, command: &str| {
            warnings.push(SecurityWarning {
                code: code.to_owned(),
                message: message.to_owned(),
                command: command.to_owned(),
            });
        };

        // Peer authentication. If it is configured but still optional, name the option that makes it mandatory.
        if is_beyond_loopback(&self.peers) && !security.authenticates_peers() {
            let message = "unauthenticated peers are still accepted; disable this once the rollout has reached all nodes";
            if has_secret {
                warn("peer_auth_disabled", message, &disable("cluster-secret-optional"));
            } else if peers.trusted_ca_file.is_some() && security.tls.has_plaintext_peer_listener {
                warn("peer_auth_disabled", message, "etcd … --listen-peer-urls https://HOST:PORT");
            } else if peers.trusted_ca_file.is_some() {
                warn("peer_auth_disabled", message, &disable("peer-allow-plaintext"));
            } else {
                let message = "peers are not authenticated, so anyone on the network can pose as a \
                               member; generate a secret, put it in each node's data directory, and \
                               restart all nodes together";
                warn("peer_auth_disabled", message, "(umask 077; openssl rand -hex 32 >secret)");
            }
        }

        // Encryption of client connections.
        let plain = "client data and passwords cross the network unencrypted";
        let is_plain = has_plain || (has_clients && (!clients.is_enabled() || clients.allows_plaintext));
        if is_plain && !clients.is_enabled() {
            let message = format!(
                "{plain}; generate certificates and restart all nodes together, each with its --cert-file \
                 and --key-file"
            );
            warn("tls_disabled", &message, &cert_command(nodes));
        } else if has_plain {
            warn(
                "tls_disabled",
                &format!("{plain} on an http:// URL"),
                "etcd … --listen-client-urls https://HOST:PORT",
            );
        } else if is_plain {
            let message =
                format!("{plain} unless clients use TLS; once all do, disable plaintext on each node");
            warn("tls_disabled", &message, &disable("allow-plaintext"));
        }

        // Client authentication, which mandatory client certificates can provide as well as users.
        if !has_users && (is_plain || (has_clients && clients.trusted_ca_file.is_none())) {
            let message =
                "authentication is disabled, so anyone who can reach a node can read and write all keys";
            let command = if config.etcd.as_ref().is_some_and(|etcd| !etcd.serves_http) {
                // This node does not serve the HTTP API that `kvorum` commands use.
                "etcdctl user add root && etcdctl auth enable"
            } else if has_secret && clients.is_enabled() {
                "kvorum auth enable --cacert FILE --cluster-secret-file FILE"
            } else if has_secret {
                "kvorum auth enable --cluster-secret-file FILE"
            } else {
                "kvorum auth enable"
            };
            warn("auth_disabled", message, command);
        }
        warnings
    }
}

/// Returns the command that generates certificates for `nodes`.
fn cert_command(nodes: &[(NodeId, &str)]) -> String {
    let options = nodes.iter().map(|(id, addr)| {
        let host = addr.rsplit_once(':').map_or(*addr, |(host, _)| host).trim_matches(['[', ']']);
        // Prevent shell injection: users paste this command, and on an unsecured cluster an attacker may have
        // set a member's address.
        let is_host = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte));
        format!("--node kv{id}={}", if is_host { host } else { "HOST" })
    });
    format!("kvorum cert {}", options.collect::<Vec<_>>().join(" "))
}

impl Service {
    /// Starts reporting security warnings for the listen addresses `addrs` in the log and the status. Only
    /// the first call has an effect.
    pub fn report_security_warnings(self: &Arc<Self>, addrs: ListenAddrs) {
        if self.stats.listen_addrs.set(addrs).is_ok() {
            self.node
                .runtime
                .spawn(log_changes(Arc::downgrade(self), self.node.state_machine.watch_auth_store()));
        }
    }

    /// Returns this node's current security warnings.
    pub(super) fn security_warnings(&self) -> Vec<SecurityWarning> {
        let Some(addrs) = self.stats.listen_addrs.get() else { return Vec::new() };
        let membership = self.consensus.raft_status().membership;
        let mut nodes: Vec<_> = membership.nodes().map(|(id, member)| (*id, member.addr.as_str())).collect();
        if nodes.is_empty() {
            nodes.push((self.node.id(), &self.node.addrs.advertise));
        }
        let mut warnings = addrs.security_warnings(&self.node.config, self.auth_enabled(), &nodes);

        // A closed node lets no unauthenticated client or peer in.
        if self.node.is_closed() {
            warnings.retain(|warning| warning.code == "tls_disabled");
        }
        warnings
    }
}

/// Logs the current warnings, and those that appear or clear as the auth store changes, until the node shuts
/// down.
async fn log_changes(service: Weak<Service>, mut auth_changes: watch::Receiver<u64>) {
    let mut logged: Vec<SecurityWarning> = Vec::new();
    while let Some(current) = service.upgrade().map(|service| service.security_warnings()) {
        let lacks =
            |all: &[SecurityWarning], one: &SecurityWarning| all.iter().all(|other| other.code != one.code);
        for SecurityWarning { code, message, command } in current.iter().filter(|one| lacks(&logged, one)) {
            tracing::warn!(code, reason = message, fix = command, "security warning");
        }
        for SecurityWarning { code, .. } in logged.iter().filter(|one| lacks(&current, one)) {
            tracing::info!(code, "security warning resolved");
        }
        logged = current;
        if auth_changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_config::{Secret, SecurityConfig, TlsIdentity, TlsSide};

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};

    fn listening_on(addr: &str) -> ListenAddrs {
        let addrs = vec![addr.parse().unwrap()];
        ListenAddrs { clients: addrs.clone(), plaintext_clients: Vec::new(), peers: addrs }
    }

    fn commands(
        addrs: &ListenAddrs,
        has_users: bool,
        change: impl FnOnce(&mut SecurityConfig),
    ) -> Vec<String> {
        let mut config = Config::with_defaults(1, "data");
        change(&mut config.security);
        let nodes = [(1, "kv1.example.net:21001"), (2, "[fd00::2]:21001"), (3, "$(reboot):1")];
        addrs
            .security_warnings(&config, has_users, &nodes)
            .into_iter()
            .map(|warning| warning.command)
            .collect()
    }

    fn verified(security: &mut SecurityConfig) {
        let identity = TlsIdentity::Files { cert_file: "c".into(), key_file: "k".into() };
        let side = TlsSide { identity, trusted_ca_file: Some("ca".into()), ..TlsSide::default() };
        (security.tls.clients, security.tls.peers) = (side.clone(), side);
    }

    #[test]
    fn commands_for_etcd_flags_need_neither_kvorum_serve_nor_the_http_api() {
        let mut config = Config::with_defaults(1, "data");
        config.etcd = Some(kvorum_config::EtcdNode::default());
        verified(&mut config.security);
        config.security.tls.clients.allows_plaintext = true;
        let warnings = listening_on("0.0.0.0:1").security_warnings(&config, false, &[]);
        let commands: Vec<_> = warnings.into_iter().map(|warning| warning.command).collect();
        assert_eq!(
            commands,
            ["KVORUM_ALLOW_PLAINTEXT=false etcd …", "etcdctl user add root && etcdctl auth enable"]
        );
    }

    #[test]
    fn warnings_cover_each_exposure_beyond_loopback() {
        let secret = "(umask 077; openssl rand -hex 32 >secret)";
        let cert = "kvorum cert --node kv1=kv1.example.net --node kv2=fd00::2 --node kv3=HOST";
        let (users, wide) = ("kvorum auth enable", listening_on("0.0.0.0:1"));
        for addr in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(commands(&listening_on(addr), false, |_| {}).is_empty(), "{addr}");
        }
        for addr in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1"] {
            assert_eq!(commands(&listening_on(addr), false, |_| {}), [secret, cert, users], "{addr}");
        }
        assert_eq!(commands(&wide, true, |_| {}), [secret, cert]);
        assert_eq!(commands(&ListenAddrs { clients: Vec::new(), ..wide.clone() }, false, |_| {}), [secret]);
        let with_secret = |is_optional| {
            commands(&wide, false, |it| {
                (it.cluster_secret, it.cluster_secret_optional) =
                    (Some(Secret::from("s".to_owned())), is_optional);
            })
        };
        let enable = "kvorum auth enable --cluster-secret-file FILE";
        assert_eq!(with_secret(false), [cert, enable]);
        assert_eq!(with_secret(true), ["kvorum serve … --cluster-secret-optional=false", cert, enable]);

        assert!(commands(&wide, false, verified).is_empty(), "client certificates authenticate callers");
        let unverified = commands(&wide, false, |it| {
            verified(it);
            (it.tls.clients.trusted_ca_file, it.tls.peers.trusted_ca_file) = (None, None);
        });
        assert_eq!(unverified, [secret, users]);
        let both = commands(&wide, false, |it| {
            verified(it);
            (it.tls.clients.allows_plaintext, it.tls.peers.allows_plaintext) = (true, true);
        });
        let switches =
            ["kvorum serve … --peer-allow-plaintext=false", "kvorum serve … --allow-plaintext=false"];
        assert_eq!(both, [switches[0], switches[1], users]);
        let with_plaintext = ListenAddrs { plaintext_clients: wide.clients.clone(), ..wide };
        assert_eq!(
            commands(&with_plaintext, false, verified),
            ["etcd … --listen-client-urls https://HOST:PORT", users]
        );
    }

    #[test]
    fn status_lists_current_security_warnings() {
        let closed = Node::start_single_voter(NOWHERE, |_| {});
        closed.replica.service.report_security_warnings(listening_on("10.0.0.1:1"));
        let codes = closed.replica.service.status().security_warnings.into_iter().map(|warning| warning.code);
        assert_eq!(codes.collect::<Vec<_>>(), ["tls_disabled"]);

        let node = Node::start_single_voter(NOWHERE, |config| config.security.insecure = Some(true));
        node.replica.service.report_security_warnings(listening_on("10.0.0.1:1"));
        let current = node.replica.service.status().security_warnings;
        let codes: Vec<_> = current.iter().map(|warning| warning.code.as_str()).collect();
        assert_eq!(codes, ["peer_auth_disabled", "tls_disabled", "auth_disabled"]);
        assert_eq!(current[1].command, "kvorum cert --node kv1=127.0.0.1");
    }
}
