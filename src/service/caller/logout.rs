//! Logout: ends the caller's token on all nodes.

use bytes::Bytes;
use kvorum_api::{ErrorCode, LogoutResponse};
use kvorum_core::auth::{Principal, Request};
use kvorum_core::command::{Command, STORED_LOGINS_LEVEL, Write};
use kvorum_core::error::Error;

use super::Caller;
use super::authentication::Token;
use crate::consensus::consistency::Consistency;

const ENDED: LogoutResponse = LogoutResponse { is_ended: true, expires_at: None };

impl Caller {
    /// Ends the token that the caller presented, and the watches that were opened with it. For a JWT, which cannot be
    /// ended, it returns the time of expiry.
    ///
    /// # Errors
    /// [`Error::Auth`] if the token is already invalid, [`Error::Invalid`] for other credentials than a token,
    /// [`Error::Conflict`] until an upgrade from 0.1.0 is finalized, or any error of a write.
    pub async fn log_out(&self) -> Result<LogoutResponse, Error> {
        // A page that may only read may still log out.
        self.authorize(Request::ClusterInfo).await?;
        match self.token() {
            None => Err(Error::Invalid(
                "send the token to end as `Authorization: Bearer TOKEN`; other credentials have no login"
                    .to_owned(),
            )),
            Some(Token::Simple { fingerprint, .. }) => self.end_token(fingerprint.clone()).await,
            Some(Token::Jwt { text, verifier, .. }) => Ok(verifier.verify(text).map_or(ENDED, |claims| {
                LogoutResponse { is_ended: false, expires_at: Some(claims.expires_at()) }
            })),
        }
    }

    async fn end_token(&self, token: Bytes) -> Result<LogoutResponse, Error> {
        // A node that is behind may not know that authentication is enabled, or that the upgrade is finalized.
        let deadline = self.deadline();
        self.wait_for_read_index(Consistency::Linearizable, deadline, None).await?;
        let Principal::User { name, .. } = self.authorize_until(deadline, Request::ClusterInfo).await? else {
            // Disabling authentication has ended all tokens.
            return Ok(ENDED);
        };

        if self.service.node.feature_level() < STORED_LOGINS_LEVEL {
            let message =
                "a token cannot be ended until all members are upgraded and the upgrade is finalized";
            return Err(Error::Conflict { code: ErrorCode::UpgradeIncomplete, message: message.to_owned() });
        }
        self.service.write(&Command::new(Write::Logout { name, token }), deadline).await?;
        Ok(ENDED)
    }
}
