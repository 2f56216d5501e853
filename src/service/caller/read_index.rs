//! The wait that makes a read linearizable, on behalf of a caller.

use kvorum_core::auth::Principal;
use kvorum_core::error::Error;

use super::Caller;
use crate::admission::stages::StageTimer;
use crate::consensus::consistency::Consistency;
use crate::consensus::rounds::Reader;
use crate::deadline::Deadline;
use crate::service::probes::no_leader;

impl Caller {
    /// Waits until this node's state is as recent as `consistency` requires. Unauthenticated clients get a
    /// generic error instead of the cause.
    pub(super) async fn wait_for_read_index(
        &self,
        consistency: Consistency,
        deadline: Deadline,
        timer: Option<&StageTimer>,
    ) -> Result<(), Error> {
        let waited = self.service.consensus.wait_on(Reader::ApiWorker, consistency, deadline, timer).await;
        if let Err(error) = waited {
            let shows_cause = self.may_see_cause() || matches!(error, Error::ReadTimeout(_));
            return Err(if shows_cause { error } else { no_leader() });
        }

        match consistency {
            // `etcdctl endpoint health` is such a read.
            Consistency::Linearizable => self.service.members.changes.wait_for_promotion(deadline).await,
            Consistency::Local => Ok(()),
        }
    }

    /// Returns whether the caller is authenticated as far as this node knows, or need not be.
    fn may_see_cause(&self) -> bool {
        let auth_store = self.service.node.state_machine.auth_store();
        match self.principal(&auth_store) {
            Ok(Principal::User { name, at, proof }) => auth_store.accepts(&name, at, proof),
            Ok(Principal::Operator) => true,
            Ok(Principal::Anonymous) | Err(_) => !auth_store.is_enabled() && !self.is_shut_out(),
        }
    }
}
