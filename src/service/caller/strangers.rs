//! Keeps clients on other hosts out of a cluster that has never had authentication enabled (I19).
//!
//! Such a client needs a verified certificate, the cluster secret or the operator token. Once authentication has been
//! enabled, RBAC decides instead, and disabling it again is the operator's explicit choice. A cluster never returns to
//! the closed state, so a request that has passed here needs no second check.

use kvorum_core::error::Error;

use super::Caller;
use crate::deadline::Deadline;

impl Caller {
    /// Returns whether this node's state gives the caller no access.
    pub(super) fn is_shut_out(&self) -> bool {
        self.is_stranger && self.service.node.is_closed()
    }

    /// Rejects the caller if it is [shut out](Self::is_shut_out).
    ///
    /// # Errors
    /// [`Error::RemoteAccessDenied`], or [`Error::Unavailable`] if this node cannot confirm that.
    pub(super) async fn reject_stranger(&self, deadline: Deadline) -> Result<(), Error> {
        if self.is_shut_out() { Box::pin(self.confirm_shut_out(deadline)).await } else { Ok(()) }
    }

    async fn confirm_shut_out(&self, deadline: Deadline) -> Result<(), Error> {
        let node = &self.service.node;
        let refusal = format!(
            "node {} serves no client on another host without a valid credential, and authentication has never been \
             enabled: create a secure cluster with `kvorum setup`, give all nodes a cluster secret and run \
             `kvorum auth enable` with it, or start them with --insecure to let anyone in",
            node.id()
        );

        // A node that is new or behind may not know yet that authentication was enabled. Its clients must then try
        // another node, and not give up.
        let may_be_behind = node.data.cluster_state().is_some() || !node.config.network.join.is_empty();
        if may_be_behind && self.service.await_latest_logins(deadline).await.is_err() {
            return Err(Error::unavailable(format!("no leader; as far as it knows, {refusal}")));
        }
        if self.is_shut_out() { Err(Error::RemoteAccessDenied(refusal)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_api::ErrorCode;
    use kvorum_core::auth::{AuthChange, ROOT};

    use crate::admission::client_info::Client;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::{Consistency, Credentials};

    fn read_from(node: &Node, addr: &str, has_certificate: bool) -> Result<(), ErrorCode> {
        let client = Client { addr: addr.parse().ok(), has_certificate, ..Client::default() };
        let caller = node.replica.service.caller(Credentials { client, ..Credentials::default() });
        node.run(caller.get(b"k", None, Consistency::Local)).map(drop).map_err(|error| error.code())
    }

    #[test]
    fn stranger_is_shut_out_until_auth_has_been_disabled() {
        let node = Node::start_single_voter(NOWHERE, |_| {});
        for addr in ["127.0.0.1:1", "127.9.9.9:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert_eq!(read_from(&node, addr, false), Ok(()), "{addr}");
        }
        for addr in ["192.0.2.2:1", "[2001:db8::2]:1", "[::ffff:192.0.2.2]:1"] {
            assert_eq!(read_from(&node, addr, false), Err(ErrorCode::RemoteAccessDenied), "{addr}");
            assert_eq!(read_from(&node, addr, true), Ok(()), "{addr}");
        }

        node.run(node.anonymous().add_user(ROOT.to_owned(), None)).unwrap();
        let grant = AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
        node.run(node.anonymous().change_auth(grant)).unwrap();
        // It changes nothing while authentication is off.
        node.run(node.anonymous().change_auth(AuthChange::Disable)).unwrap();
        assert_eq!(read_from(&node, "192.0.2.2:1", false), Err(ErrorCode::RemoteAccessDenied));

        node.run(node.anonymous().change_auth(AuthChange::Enable)).unwrap();
        assert_eq!(read_from(&node, "192.0.2.2:1", false), Err(ErrorCode::Unauthenticated));
        node.replica.service.set_operator_token("operator".to_owned());
        let operator = node.replica.service.caller(Credentials::from_authorization("operator"));
        node.run(operator.change_auth(AuthChange::Disable)).unwrap();
        assert_eq!(read_from(&node, "192.0.2.2:1", false), Ok(()));
    }
}
