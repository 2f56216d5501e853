//! The key by which members know each other where there is no cluster secret, once authentication is
//! enabled.
//!
//! Such links may be plain text, and a stranger may listen at the address of a member that is away. So a call
//! shows a pass in place of the key: a MAC of its sender, its receiver and the receiver's run. It is good at no
//! other node, and not at that one when it is back. That is less than a secret gives: somebody on the wire can
//! show a pass again, and a node that has no key yet believes everybody.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt as _;
use hmac::{Hmac, KeyInit as _, Mac as _};
use openraft::storage::RaftLogStorage as _;
use openraft::{EntryPayload, RaftLogReader as _};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;

use crate::NodeId;
use crate::auth::AccessChange;
use crate::command::Write;
use crate::error::StorageError;
use crate::store::RocksLogStore;
use crate::store::data_dir::{DataDir, write_atomically};

/// The file in which the key is noted.
const NOTE: &str = "peer-key";

/// The text that node `from` shows to node `to` during that one's `run`.
pub(super) fn pass(key: &str, from: NodeId, (to, run): (NodeId, &str)) -> String {
    let mac = Hmac::<Sha256>::new_from_slice(key.as_bytes()).expect("a key may have any length");
    let mac = mac.chain_update(from.to_le_bytes()).chain_update(to.to_le_bytes()).chain_update(run);
    STANDARD.encode(mac.finalize().into_bytes())
}

/// Whether `given` makes node `from` a member at this node and its run.
pub(super) fn admits(key: &str, given: &str, from: NodeId, here: (NodeId, &str)) -> bool {
    pass(key, from, here).as_bytes().ct_eq(given.as_bytes()).into()
}

/// Notes `key` in the data folder, for a start at which damage keeps the state from saying it.
///
/// # Errors
/// When the file system refuses.
pub fn note(data: &DataDir, key: &str) -> Result<(), StorageError> {
    if noted(data).as_deref() == Some(key) {
        Ok(())
    } else {
        write_atomically(data.root(), NOTE, key.as_bytes())
    }
}

/// The key that was noted there, if one was.
pub fn noted(data: &DataDir) -> Option<String> {
    std::fs::read_to_string(data.root().join(NOTE)).ok()
}

/// The key in the entries of `log` from index `from` on, if they have one and can be read.
///
/// A node that starts has applied only what it knew to be committed. Others may demand the key already, and
/// need this node as their leader, if its log is the longest.
pub async fn logged(mut log: RocksLogStore, from: u64) -> Option<String> {
    let end = log.end()?.index + 1;
    let mut reader = log.get_log_reader().await;
    let mut entries = std::pin::pin!(reader.entries_stream(from.min(end)..end).await);
    while let Some(Ok(entry)) = entries.next().await {
        // Changes of users never share an entry.
        if let EntryPayload::Normal(proposal) = entry.payload
            && let Ok(command) = proposal.decode()
            && let Write::Access(AccessChange::SetPeerKey { key }) = command.write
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
    fn a_pass_is_good_from_one_node_to_one_run_of_one_other() {
        let pass = pass("key", 1, (2, "a"));
        assert!(admits("key", &pass, 1, (2, "a")) && !admits("key", "key", 1, (2, "a")));
        for (key, from, here) in
            [("key", 1, (3, "a")), ("key", 3, (2, "a")), ("key", 1, (2, "b")), ("another", 1, (2, "a"))]
        {
            assert!(!admits(key, &pass, from, here), "{key}, from {from} to {here:?}");
        }
    }

    #[test]
    fn the_key_is_found_in_the_log() {
        let node = Node::start_alone(NOWHERE, |config| config.security.bcrypt_cost = 4);
        let logged = |from| node.run(logged(node.replica.log.clone(), from));
        assert_eq!(logged(1), None);
        node.run(node.anyone().add_user("bob".to_owned(), None)).unwrap();
        let key = node.replica.store.rules().members_key().unwrap().to_owned();
        assert_eq!((logged(1), logged(u64::MAX)), (Some(key), None));
    }
}
