//! Auth requests to a server under comparison, and the tokens that it has issued.

use std::collections::HashMap;

use kvorum_etcd_proto::authpb::{Permission, UserAddOptions};
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status};

use super::{Server, rejected, wrap};
use crate::generate::{ROOT, ROOT_PASSWORDS};
use crate::response::Reply;
use crate::users::{Caller, Name, RoleOp, UserOp};

type Token = MetadataValue<Ascii>;

/// The tokens issued to each user during a sequence, oldest first.
#[derive(Default)]
pub(super) struct Logins(HashMap<Name, Vec<Token>>);

impl Logins {
    /// Builds a request that carries the caller's token.
    pub(super) fn request_as<T>(&self, by: Caller, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token(by) {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    fn token(&self, by: Caller) -> Option<Token> {
        let (name, age) = match by {
            Caller::Anonymous => return None,
            Caller::UnknownToken => return Some(MetadataValue::from_static("neverGivenToAny.1")),
            Caller::User(name) => (name, 0),
            Caller::PreviousLogin(name) => (name, 1),
        };
        self.0.get(name)?.iter().nth_back(age).cloned()
    }
}

impl Server {
    /// Disables authentication, removes all users and roles, and returns the auth revision.
    pub(super) async fn reset_auth(&mut self) -> Result<u64, Status> {
        if self.auth.auth_disable(pb::AuthDisableRequest {}).await.is_err() {
            let token = self.root_token().await?;
            let mut request = Request::new(pb::AuthDisableRequest {});
            request.metadata_mut().insert("token", token);
            self.auth.auth_disable(request).await?;
        }
        for name in self.auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users {
            self.auth.user_delete(pb::AuthUserDeleteRequest { name }).await?;
        }
        for role in self.auth.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles {
            self.auth.role_delete(pb::AuthRoleDeleteRequest { role }).await?;
        }
        match self.auth.auth_status(pb::AuthStatusRequest {}).await {
            Ok(response) => Ok(response.into_inner().auth_revision),
            // etcd 3.4 does not implement `AuthStatus`.
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(0),
            Err(status) => Err(status),
        }
    }

    /// Logs in as root, which always exists while authentication is enabled.
    async fn root_token(&mut self) -> Result<Token, Status> {
        let mut last_error = Status::unauthenticated("no root password to try");
        for password in ROOT_PASSWORDS {
            let request = pb::AuthenticateRequest { name: ROOT.into(), password: password.into() };
            match self.auth.authenticate(request).await {
                Ok(response) => return token(&response.get_ref().token),
                Err(status) => last_error = status,
            }
        }
        Err(last_error)
    }

    pub(super) async fn execute_user_call(&mut self, by: Caller, users: UserOp) -> Reply {
        self.has_users |= !users.is_read_only();
        let (auth, logins) = (&mut self.auth, &self.logins);
        match users {
            UserOp::Enable => {
                wrap(auth.auth_enable(logins.request_as(by, pb::AuthEnableRequest {})).await, |a| {
                    Reply::Done(a.header)
                })
            }
            UserOp::Disable => {
                wrap(auth.auth_disable(logins.request_as(by, pb::AuthDisableRequest {})).await, |a| {
                    Reply::Done(a.header)
                })
            }
            UserOp::Status => {
                let response = auth.auth_status(logins.request_as(by, pb::AuthStatusRequest {})).await;
                let since = self.base_auth_revision;
                wrap(response, |response| {
                    Reply::AuthStatus(pb::AuthStatusResponse {
                        auth_revision: response.auth_revision.wrapping_sub(since),
                        ..response
                    })
                })
            }
            UserOp::LogIn { user, password } => self.log_in(by, user, password).await,
            UserOp::Add { user, password } => {
                let request = pb::AuthUserAddRequest {
                    name: user.into(),
                    password: password.unwrap_or_default().into(),
                    options: Some(UserAddOptions { no_password: password.is_none() }),
                    ..Default::default()
                };
                wrap(auth.user_add(logins.request_as(by, request)).await, |a| Reply::Done(a.header))
            }
            UserOp::Delete { user } => {
                let request = pb::AuthUserDeleteRequest { name: user.into() };
                wrap(auth.user_delete(logins.request_as(by, request)).await, |a| Reply::Done(a.header))
            }
            UserOp::SetPassword { user, password } => {
                let request = pb::AuthUserChangePasswordRequest {
                    name: user.into(),
                    password: password.into(),
                    ..Default::default()
                };
                wrap(auth.user_change_password(logins.request_as(by, request)).await, |a| {
                    Reply::Done(a.header)
                })
            }
            UserOp::Get { user } => {
                let request = pb::AuthUserGetRequest { name: user.into() };
                wrap(auth.user_get(logins.request_as(by, request)).await, |a| Reply::Names(a.header, a.roles))
            }
            UserOp::List => {
                let response = auth.user_list(logins.request_as(by, pb::AuthUserListRequest {})).await;
                wrap(response, |a| Reply::Names(a.header, a.users))
            }
            UserOp::GrantRole { user, role } => {
                let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
                wrap(auth.user_grant_role(logins.request_as(by, request)).await, |a| Reply::Done(a.header))
            }
            UserOp::RevokeRole { user, role } => {
                let request = pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
                wrap(auth.user_revoke_role(logins.request_as(by, request)).await, |a| Reply::Done(a.header))
            }
        }
    }

    /// Logs in and stores the token. The token is left out of the reply, because it differs on each server.
    async fn log_in(&mut self, by: Caller, user: Name, password: &str) -> Reply {
        let request = pb::AuthenticateRequest { name: user.into(), password: password.into() };
        let response = self.auth.authenticate(self.logins.request_as(by, request)).await;
        let issued = response.and_then(|response| Ok((token(&response.get_ref().token)?, response)));
        match issued {
            Ok((token, response)) => {
                self.logins.0.entry(user).or_default().push(token);
                Reply::Done(response.into_inner().header)
            }
            Err(status) => rejected(&status),
        }
    }

    pub(super) async fn execute_role_call(&mut self, by: Caller, roles: &RoleOp) -> Reply {
        self.has_users |= !roles.is_read_only();
        let (auth, logins) = (&mut self.auth, &self.logins);
        match roles {
            RoleOp::Add { role } => {
                let request = pb::AuthRoleAddRequest { name: (*role).into() };
                wrap(auth.role_add(logins.request_as(by, request)).await, |a| Reply::Done(a.header))
            }
            RoleOp::Delete { role } => {
                let request = pb::AuthRoleDeleteRequest { role: (*role).into() };
                wrap(auth.role_delete(logins.request_as(by, request)).await, |a| Reply::Done(a.header))
            }
            RoleOp::Get { role } => {
                let request = pb::AuthRoleGetRequest { role: (*role).into() };
                wrap(auth.role_get(logins.request_as(by, request)).await, Reply::Permissions)
            }
            RoleOp::List => {
                let response = auth.role_list(logins.request_as(by, pb::AuthRoleListRequest {})).await;
                wrap(response, |a| Reply::Names(a.header, a.roles))
            }
            RoleOp::Grant { role, permission, keys } => {
                let perm = Permission {
                    perm_type: *permission as i32,
                    key: keys.key.clone(),
                    range_end: keys.end.clone(),
                };
                let request = pb::AuthRoleGrantPermissionRequest { name: (*role).into(), perm: Some(perm) };
                wrap(auth.role_grant_permission(logins.request_as(by, request)).await, |a| {
                    Reply::Done(a.header)
                })
            }
            RoleOp::Revoke { role, keys } => {
                let request = pb::AuthRoleRevokePermissionRequest {
                    role: (*role).into(),
                    key: keys.key.clone(),
                    range_end: keys.end.clone(),
                };
                wrap(auth.role_revoke_permission(logins.request_as(by, request)).await, |a| {
                    Reply::Done(a.header)
                })
            }
        }
    }
}

/// Converts a token to a gRPC metadata value.
fn token(text: &str) -> Result<Token, Status> {
    text.parse().map_err(|_| Status::unknown(format!("token {text:?} is not valid gRPC metadata")))
}
