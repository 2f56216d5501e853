//! The ways in which a node is open to strangers, each with the command that closes it.
//!
//! These are the only words for them: the log, `kvorum init`, `kvorum status` and the console show them as
//! they are. They name no file and no port, and tell nothing that a caller could not find out by trying.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use tokio::sync::watch;

use super::Service;
use crate::NodeId;
use crate::config::Config;
use crate::members::status::Opening;

/// The places at which a node listens.
#[derive(Debug, Clone, Default)]
pub struct Reach {
    /// Those for clients, at which TLS is spoken if the node has a certificate.
    pub clients: Vec<SocketAddr>,
    /// Those for clients at which it never is.
    pub plain_clients: Vec<SocketAddr>,
    /// Those for members.
    pub peers: Vec<SocketAddr>,
}

/// Whether other machines can call one of these.
fn is_beyond_loopback(addrs: &[SocketAddr]) -> bool {
    addrs.iter().any(|addr| !addr.ip().to_canonical().is_loopback())
}

impl Reach {
    /// The ways in which a node is open that listens here, in the order in which they are best closed.
    /// `nodes` are the members and their addresses.
    fn openings(&self, config: &Config, has_users: bool, nodes: &[(NodeId, &str)]) -> Vec<Opening> {
        let security = &config.security;
        let (clients, peers) = (&security.tls.clients, &security.tls.peers);
        let (has_clients, has_plain) =
            (is_beyond_loopback(&self.clients), is_beyond_loopback(&self.plain_clients));
        let has_secret = security.secret().is_some();
        let mut found = Vec::new();
        let mut tell = |code: &str, message: &str, command: &str| {
            found.push(Opening {
                code: code.to_owned(),
                message: message.to_owned(),
                command: command.to_owned(),
            });
        };
        if is_beyond_loopback(&self.peers) && !security.proves_members() {
            let message = "strangers can still pass for nodes; once all nodes have changed over, end that";
            if has_secret {
                tell("peer_auth_disabled", message, "kvorum serve … --cluster-secret-optional=false");
            } else if peers.trusted_ca_file.is_some() {
                tell("peer_auth_disabled", message, "kvorum serve … --peer-allow-plaintext=false");
            } else {
                let message = "nodes prove nothing to each other, so a stranger on the network can pass for \
                               one; make a secret, put it into the data folder of each node, and restart \
                               them together";
                tell("peer_auth_disabled", message, "(umask 077; openssl rand -hex 32 >secret)");
            }
        }
        let plain = "data and passwords of clients cross the network in the clear";
        let is_plain = has_plain || (has_clients && (!clients.is_on() || clients.allows_plaintext));
        if is_plain && !clients.is_on() {
            let message = format!(
                "{plain}; make certificates, and restart the nodes together, each with its --cert-file and \
                 --key-file"
            );
            tell("tls_disabled", &message, &certificates_for(nodes));
        } else if has_plain {
            tell(
                "tls_disabled",
                &format!("{plain} at an http:// URL"),
                "etcd … --listen-client-urls https://HOST:PORT",
            );
        } else if is_plain {
            let message =
                format!("{plain} unless they speak TLS; once all do, start each node without that choice");
            tell("tls_disabled", &message, "kvorum serve … --allow-plaintext=false");
        }
        if !has_users && (is_plain || (has_clients && clients.trusted_ca_file.is_none())) {
            let message = "authentication is off, so everybody who reaches a node reads and writes all keys";
            let command = if config.etcd.as_ref().is_some_and(|etcd| !etcd.serves_http) {
                // It has no port for Kvorum's own commands.
                "etcdctl user add root && etcdctl auth enable"
            } else if has_secret && clients.is_on() {
                "kvorum auth enable --cacert FILE --cluster-secret-file FILE"
            } else if has_secret {
                "kvorum auth enable --cluster-secret-file FILE"
            } else {
                "kvorum auth enable"
            };
            tell("auth_disabled", message, command);
        }
        found
    }
}

/// The command that makes certificates for these nodes.
fn certificates_for(nodes: &[(NodeId, &str)]) -> String {
    let options = nodes.iter().map(|(id, addr)| {
        let host = addr.rsplit_once(':').map_or(*addr, |(host, _)| host).trim_matches(['[', ']']);
        // People paste this into a shell, and where nodes are open a stranger may have named a member.
        let is_host = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte));
        format!("--node kv{id}={}", if is_host { host } else { "HOST" })
    });
    format!("kvorum cert {}", options.collect::<Vec<_>>().join(" "))
}

impl Service {
    /// Tells from now on in the log and in the status how a node is open that listens at `reach`; the first
    /// call counts.
    pub fn show_openings(self: &Arc<Self>, reach: Reach) {
        if self.stats.reach.set(reach).is_ok() {
            self.node.runtime.spawn(log_changes(Arc::downgrade(self), self.node.store.watch_rules()));
        }
    }

    /// The ways in which this node is open now.
    pub(super) fn openings(&self) -> Vec<Opening> {
        let Some(reach) = self.stats.reach.get() else { return Vec::new() };
        let membership = self.consensus.view().membership;
        let mut nodes: Vec<_> = membership.nodes().map(|(id, member)| (*id, member.addr.as_str())).collect();
        if nodes.is_empty() {
            nodes.push((self.node.id(), &self.node.addrs.advertise));
        }
        reach.openings(&self.node.config, self.asks_callers(), &nodes)
    }
}

/// Logs the openings that there are, and those that come and go with the `rules`, until the node has gone.
async fn log_changes(service: Weak<Service>, mut rules: watch::Receiver<u64>) {
    let mut told: Vec<Opening> = Vec::new();
    while let Some(open) = service.upgrade().map(|service| service.openings()) {
        let lacks = |all: &[Opening], one: &Opening| all.iter().all(|other| other.code != one.code);
        for Opening { code, message, command } in open.iter().filter(|one| lacks(&told, one)) {
            tracing::warn!(code, "this node is open: {message}: `{command}`");
        }
        for Opening { code, .. } in told.iter().filter(|one| lacks(&open, one)) {
            tracing::info!(code, "this node is no longer open in this way");
        }
        told = open;
        if rules.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Secret, SecurityConfig, TlsIdentity, TlsSide};
    use crate::node::replica::testing::{NOWHERE, Node};

    fn at(addr: &str) -> Reach {
        let addrs = vec![addr.parse().unwrap()];
        Reach { clients: addrs.clone(), plain_clients: Vec::new(), peers: addrs }
    }

    fn commands(reach: &Reach, has_users: bool, change: impl FnOnce(&mut SecurityConfig)) -> Vec<String> {
        let mut config = Config::with_defaults(1, "data");
        change(&mut config.security);
        let nodes = [(1, "kv1.example.net:21001"), (2, "[fd00::2]:21001"), (3, "$(reboot):1")];
        reach.openings(&config, has_users, &nodes).into_iter().map(|opening| opening.command).collect()
    }

    fn verified(security: &mut SecurityConfig) {
        let identity = TlsIdentity::Files { cert_file: "c".into(), key_file: "k".into() };
        let side = TlsSide { identity, trusted_ca_file: Some("ca".into()), ..TlsSide::default() };
        (security.tls.clients, security.tls.peers) = (side.clone(), side);
    }

    #[test]
    fn a_node_is_open_in_each_way_that_nothing_closes_beyond_loopback() {
        let secret = "(umask 077; openssl rand -hex 32 >secret)";
        let cert = "kvorum cert --node kv1=kv1.example.net --node kv2=fd00::2 --node kv3=HOST";
        let (users, wide) = ("kvorum auth enable", at("0.0.0.0:1"));
        for addr in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(commands(&at(addr), false, |_| {}).is_empty(), "{addr}");
        }
        for addr in ["0.0.0.0:1", "[::]:1", "10.0.0.1:1"] {
            assert_eq!(commands(&at(addr), false, |_| {}), [secret, cert, users], "{addr}");
        }
        assert_eq!(commands(&wide, true, |_| {}), [secret, cert]);
        assert_eq!(commands(&Reach { clients: Vec::new(), ..wide.clone() }, false, |_| {}), [secret]);
        let with_secret = |is_optional| {
            commands(&wide, false, |it| {
                (it.cluster_secret, it.cluster_secret_optional) =
                    (Some(Secret::from("s".to_owned())), is_optional);
            })
        };
        let enable = "kvorum auth enable --cluster-secret-file FILE";
        assert_eq!(with_secret(false), [cert, enable]);
        assert_eq!(with_secret(true), ["kvorum serve … --cluster-secret-optional=false", cert, enable]);

        assert!(commands(&wide, false, verified).is_empty(), "certificates tell who calls");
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
        let beside = Reach { plain_clients: wide.clients.clone(), ..wide };
        assert_eq!(
            commands(&beside, false, verified),
            ["etcd … --listen-client-urls https://HOST:PORT", users]
        );
    }

    #[test]
    fn the_status_tells_the_openings_that_there_are_now() {
        let node = Node::start_alone(NOWHERE, |_| {});
        node.replica.service.show_openings(at("10.0.0.1:1"));
        let open = node.replica.service.status().security_warnings;
        let ways: Vec<_> = open.iter().map(|opening| opening.code.as_str()).collect();
        assert_eq!(ways, ["peer_auth_disabled", "tls_disabled", "auth_disabled"]);
        assert_eq!(open[1].command, "kvorum cert --node kv1=127.0.0.1");
    }
}
