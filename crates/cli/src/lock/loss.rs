//! The error for a lost lock or leadership: its cause, and a hint that fits the cause.

use std::time::Duration;

use kvorum_client::{Error, ErrorCode, Loss, LossCause, Session};

use crate::failure::Failure;

/// Timeout for asking whether a deleted key's lease still exists.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the error for `loss`. It may send a request, so stop the command first.
pub(super) async fn failure(loss: Loss, session: &Session) -> Failure {
    let cause = loss.cause;
    let failure = Failure::from(Error::from(loss));
    if cause == LossCause::KeyDeleted && has_ended(session).await {
        return failure.with_message(format!("lease {} has expired or was revoked", session.lease()));
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other causes have no remedy")]
    let advice = match cause {
        LossCause::KeyDeleted => "`kvorum history KEY` shows the deletion",
        LossCause::Denied => "check the user's login, password and permissions",
        LossCause::NotRenewed => "see `kvorum status`, and increase --ttl",
        _ => return failure,
    };
    failure.hint(format!("another client may hold it by now; {advice}"))
}

/// Returns the error for a command that was stopped because its lease was about to expire.
pub(super) fn late_renewal(session: &Session) -> Failure {
    let lease = session.lease();
    let message =
        format!("the command got SIGTERM, because lease {lease} was not renewed in time for --grace");
    Failure::from(Error::LeaseLost { message })
        .hint("check the user's login and `kvorum status`; a longer --ttl or a shorter --grace tolerates longer outages")
}

/// Returns whether the cluster reports that the session's lease has ended.
async fn has_ended(session: &Session) -> bool {
    let client = session.client().with_timeout(LEASE_TIMEOUT);
    let status = client.lease_time_to_live(session.lease(), false).await;
    status.is_err_and(|error| error.code() == ErrorCode::LeaseNotFound)
}
