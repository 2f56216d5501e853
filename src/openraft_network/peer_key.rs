//! The peer key, with which members authenticate each other when authentication is enabled but no cluster
//! secret is configured.
//!
//! Such connections may be plaintext, and an attacker may listen on the address of a member that is down. A
//! request therefore carries a token instead of the key: a MAC of the sender, the receiver and the receiver's
//! incarnation. It is invalid on any other node, and on the receiver after a restart. This is weaker than a
//! cluster secret: an eavesdropper can replay a token, and a node that has no key yet trusts every sender.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt as _;
use hmac::{Hmac, KeyInit as _, Mac as _};
use kvorum_core::NodeId;
use kvorum_core::auth::AuthChange;
use kvorum_core::command::Write;
use kvorum_core::error::StorageError;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage as _;
use sha2::Sha256;
use subtle::ConstantTimeEq as _;

use crate::store::RocksLogStore;
use crate::store::data_dir::{DataDir, write_atomically};

/// The file in which the key is cached.
const KEY_FILE: &str = "peer-key";

/// Returns the token that node `from` presents to the given incarnation of node `to`.
pub(super) fn token(key: &str, from: NodeId, (to, incarnation): (NodeId, &str)) -> String {
    let mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("HMAC accepts keys of any length");
    let mac = mac.chain_update(from.to_le_bytes()).chain_update(to.to_le_bytes()).chain_update(incarnation);
    STANDARD.encode(mac.finalize().into_bytes())
}

/// Returns a MAC of `statement`. It has a key of its own, because a peer can obtain a token for any incarnation.
pub(crate) fn proof(key: &str, statement: &str) -> String {
    token(&format!("proof {key}"), 0, (0, statement))
}

/// Whether `presented` makes node `from` a member at this node and its run.
pub(super) fn verify(key: &str, presented: &str, from: NodeId, receiver: (NodeId, &str)) -> bool {
    token(key, from, receiver).as_bytes().ct_eq(presented.as_bytes()).into()
}

/// Caches `key` in the data directory, for a start at which the state is too corrupt to provide it.
///
/// # Errors
/// A [`StorageError`] if the file cannot be written.
pub fn save(data: &DataDir, key: &str) -> Result<(), StorageError> {
    if load(data).as_deref() == Some(key) {
        Ok(())
    } else {
        write_atomically(data.root(), KEY_FILE, key.as_bytes())
    }
}

/// Returns the cached key, if any.
pub fn load(data: &DataDir) -> Option<String> {
    std::fs::read_to_string(data.root().join(KEY_FILE)).ok()
}

/// Searches the entries of `log` from index `from` for the key. Returns `None` if it is absent or the log is
/// unreadable.
///
/// A starting node has applied only what it knew to be committed. The other members may already require the
/// key, and may need this node as their leader if its log is the longest.
pub async fn find_in_log(mut log: RocksLogStore, from: u64) -> Option<String> {
    let end = log.end()?.index + 1;
    let mut entries = log.get_log_reader().await.stream(from.min(end)..end);
    while let Some(Ok(entry)) = entries.next().await {
        // Auth changes are never batched with other commands.
        if let EntryPayload::Normal(proposal) = entry.payload
            && let Ok(command) = proposal.decode()
            && let Write::Auth(AuthChange::SetPeerKey { key }) = command.write
        {
            return Some(key);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn token_is_bound_to_sender_receiver_and_incarnation() {
        let token = token("key", 1, (2, "a"));
        assert!(verify("key", &token, 1, (2, "a")) && !verify("key", "key", 1, (2, "a")));
        for (key, from, receiver) in
            [("key", 1, (3, "a")), ("key", 3, (2, "a")), ("key", 1, (2, "b")), ("another", 1, (2, "a"))]
        {
            assert!(!verify(key, &token, from, receiver), "{key}, from {from} to {receiver:?}");
        }
    }

    #[test]
    fn peer_key_is_found_in_log() {
        let node = Node::start_single_voter(NOWHERE, |config| config.security.bcrypt_cost = 4);
        let find_in_log = |from| node.run(find_in_log(node.replica.log.clone(), from));
        assert_eq!(find_in_log(1), None);
        node.run(node.anonymous().add_user("bob".to_owned(), None)).unwrap();
        let key = node.replica.state_machine.auth_store().peer_key().unwrap().to_owned();
        assert_eq!((find_in_log(1), find_in_log(u64::MAX)), (Some(key), None));
    }
}
