//! Stops a node that would turn its own peers or clients away because it is closed by default (I19).
//!
//! The check runs before the databases are opened for writing, so the previous release can still start on them. In a
//! rolling upgrade, the first node stops with the remedy, and the others keep the quorum.

use kvorum_config::Config;

use super::StartError;
use crate::context::is_loopback;
use crate::store::data_dir::membership_cache::CachedMembership;
use crate::store::data_dir::{DataDir, Marker};
use crate::store::repair::inspect::{stored_auth_store, stored_membership};

/// Marks a data directory whose node has no clients that rely on being served without credentials by default.
const MARKER: &str = "closed-by-default";

/// Checks that the node may start on `data`.
///
/// # Errors
/// [`StartError::ClosedToPeers`] or [`StartError::ClosedToClients`] if it may not.
pub(super) async fn check(config: &Config, data: &DataDir) -> Result<(), StartError> {
    let marker = Marker::load(data, MARKER);
    // A recovery resets the cluster, but keeps its clients.
    let has_cluster = data.cluster_state().is_some() || CachedMembership::load(data).is_some();
    let may_have_open_clients = has_cluster && !marker.is_set();

    if config.is_closed_by_default() && !data.was_auth_enabled() {
        let mut objection = remote_peer(config, data).await.map(StartError::ClosedToPeers);
        if objection.is_none() && may_have_open_clients && config.security.insecure.is_none() {
            objection = exposed_client_addr(config).await.map(StartError::ClosedToClients);
        }

        if let Some(objection) = objection {
            match stored_auth_store(data) {
                Ok(auth_store) if !auth_store.was_never_enabled() => {}
                // A corrupt state must not keep the node from repairing it. The next start decides.
                Err(error) if error.is_corruption() => return Ok(()),
                Ok(_) | Err(_) => return Err(objection),
            }
        }
    }

    // An upgraded node that is still open stays unmarked, so that it is not closed by accident later. If the marker
    // cannot be written, as on a full disk, the next start only repeats the check.
    if !marker.is_set() && (config.is_closed_by_default() || !has_cluster) {
        let _ = marker.set(true);
    }
    Ok(())
}

/// Returns the address of a peer on another host, unless peers authenticate.
async fn remote_peer(config: &Config, data: &DataDir) -> Option<String> {
    if config.security.authenticates_peers() {
        return None;
    }

    // A member ignores `--join`.
    let peers: Vec<_> = if data.cluster_state().is_some() {
        // Without `auto_repair`, nothing caches the membership.
        let mut members = CachedMembership::load(data).or_else(|| stored_membership(data).ok())?.addrs;
        members.remove(&config.id);
        members.into_values().collect()
    } else {
        config.network.join.iter().filter(|addr| **addr != config.network.advertise_addr).cloned().collect()
    };
    first_beyond_loopback(&peers).await
}

/// Returns an address on which clients on other hosts can connect, unless they all have credentials.
async fn exposed_client_addr(config: &Config) -> Option<String> {
    let clients = &config.security.tls.clients;
    let requires_certificate = clients.trusted_ca_file.is_some() && !clients.allows_plaintext;
    if requires_certificate || config.security.initial_root_password_hash.is_some() {
        return None;
    }
    first_beyond_loopback([&config.network.http_addr].into_iter().chain(&config.network.grpc_addr)).await
}

async fn first_beyond_loopback(addrs: impl IntoIterator<Item = &String>) -> Option<String> {
    for addr in addrs {
        if !is_loopback(addr).await {
            return Some(addr.clone());
        }
    }
    None
}
