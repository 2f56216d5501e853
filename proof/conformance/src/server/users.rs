//! Users and roles of a server that is compared, and the tokens that it gave.

use std::collections::HashMap;

use kvorum_etcd_proto::authpb::{Permission, UserAddOptions};
use kvorum_etcd_proto::etcdserverpb as pb;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status};

use super::{Server, refused, wrap};
use crate::generate::{ROOT, ROOT_PASSWORDS};
use crate::response::Reply;
use crate::users::{Name, Roles, Users, Who};

type Token = MetadataValue<Ascii>;

/// The tokens that each name was given in a sequence, the last one last.
#[derive(Default)]
pub(super) struct Logins(HashMap<Name, Vec<Token>>);

impl Logins {
    /// The request as this caller sends it.
    pub(super) fn sent<T>(&self, by: Who, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = self.token(by) {
            request.metadata_mut().insert("token", token);
        }
        request
    }

    fn token(&self, by: Who) -> Option<Token> {
        let (name, later) = match by {
            Who::Nobody => return None,
            Who::Stranger => return Some(MetadataValue::from_static("neverGivenToAny.1")),
            Who::User(name) => (name, 0),
            Who::Formerly(name) => (name, 1),
        };
        self.0.get(name)?.iter().nth_back(later).cloned()
    }
}

impl Server {
    /// Switches authentication off, removes all users and roles, and tells the revision of these.
    pub(super) async fn sweep_users(&mut self) -> Result<u64, Status> {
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
            Ok(answer) => Ok(answer.into_inner().auth_revision),
            // etcd 3.4 never tells it.
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(0),
            Err(status) => Err(status),
        }
    }

    /// A token of the user who is always there while authentication is on.
    async fn root_token(&mut self) -> Result<Token, Status> {
        let mut refusal = Status::unauthenticated("there is no password to try");
        for password in ROOT_PASSWORDS {
            let request = pb::AuthenticateRequest { name: ROOT.into(), password: password.into() };
            match self.auth.authenticate(request).await {
                Ok(answer) => return token(&answer.get_ref().token),
                Err(status) => refusal = status,
            }
        }
        Err(refusal)
    }

    pub(super) async fn answer_users(&mut self, by: Who, users: Users) -> Reply {
        self.has_users |= !users.only_reads();
        let (auth, logins) = (&mut self.auth, &self.logins);
        match users {
            Users::Enable => wrap(auth.auth_enable(logins.sent(by, pb::AuthEnableRequest {})).await, |a| {
                Reply::Done(a.header)
            }),
            Users::Disable => {
                wrap(auth.auth_disable(logins.sent(by, pb::AuthDisableRequest {})).await, |a| {
                    Reply::Done(a.header)
                })
            }
            Users::Status => {
                let answer = auth.auth_status(logins.sent(by, pb::AuthStatusRequest {})).await;
                let since = self.users_since;
                wrap(answer, |answer| {
                    Reply::AuthStatus(pb::AuthStatusResponse {
                        auth_revision: answer.auth_revision.wrapping_sub(since),
                        ..answer
                    })
                })
            }
            Users::LogIn { user, password } => self.log_in(by, user, password).await,
            Users::Add { user, password } => {
                let request = pb::AuthUserAddRequest {
                    name: user.into(),
                    password: password.unwrap_or_default().into(),
                    options: Some(UserAddOptions { no_password: password.is_none() }),
                    ..Default::default()
                };
                wrap(auth.user_add(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Users::Delete { user } => {
                let request = pb::AuthUserDeleteRequest { name: user.into() };
                wrap(auth.user_delete(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Users::SetPassword { user, password } => {
                let request = pb::AuthUserChangePasswordRequest {
                    name: user.into(),
                    password: password.into(),
                    ..Default::default()
                };
                wrap(auth.user_change_password(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Users::Get { user } => {
                let request = pb::AuthUserGetRequest { name: user.into() };
                wrap(auth.user_get(logins.sent(by, request)).await, |a| Reply::Names(a.header, a.roles))
            }
            Users::List => {
                let answer = auth.user_list(logins.sent(by, pb::AuthUserListRequest {})).await;
                wrap(answer, |a| Reply::Names(a.header, a.users))
            }
            Users::GrantRole { user, role } => {
                let request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
                wrap(auth.user_grant_role(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Users::RevokeRole { user, role } => {
                let request = pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() };
                wrap(auth.user_revoke_role(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
        }
    }

    /// Keeps the token, which is no part of the answer: it is another on each server.
    async fn log_in(&mut self, by: Who, user: Name, password: &str) -> Reply {
        let request = pb::AuthenticateRequest { name: user.into(), password: password.into() };
        let answer = self.auth.authenticate(self.logins.sent(by, request)).await;
        let given = answer.and_then(|answer| Ok((token(&answer.get_ref().token)?, answer)));
        match given {
            Ok((token, answer)) => {
                self.logins.0.entry(user).or_default().push(token);
                Reply::Done(answer.into_inner().header)
            }
            Err(status) => refused(&status),
        }
    }

    pub(super) async fn answer_roles(&mut self, by: Who, roles: &Roles) -> Reply {
        self.has_users |= !roles.only_reads();
        let (auth, logins) = (&mut self.auth, &self.logins);
        match roles {
            Roles::Add { role } => {
                let request = pb::AuthRoleAddRequest { name: (*role).into() };
                wrap(auth.role_add(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Roles::Delete { role } => {
                let request = pb::AuthRoleDeleteRequest { role: (*role).into() };
                wrap(auth.role_delete(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Roles::Get { role } => {
                let request = pb::AuthRoleGetRequest { role: (*role).into() };
                wrap(auth.role_get(logins.sent(by, request)).await, Reply::Rights)
            }
            Roles::List => {
                let answer = auth.role_list(logins.sent(by, pb::AuthRoleListRequest {})).await;
                wrap(answer, |a| Reply::Names(a.header, a.roles))
            }
            Roles::Grant { role, right, keys } => {
                let perm = Permission {
                    perm_type: *right as i32,
                    key: keys.key.clone(),
                    range_end: keys.end.clone(),
                };
                let request = pb::AuthRoleGrantPermissionRequest { name: (*role).into(), perm: Some(perm) };
                wrap(auth.role_grant_permission(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
            Roles::Revoke { role, keys } => {
                let request = pb::AuthRoleRevokePermissionRequest {
                    role: (*role).into(),
                    key: keys.key.clone(),
                    range_end: keys.end.clone(),
                };
                wrap(auth.role_revoke_permission(logins.sent(by, request)).await, |a| Reply::Done(a.header))
            }
        }
    }
}

/// The token in the form in which it is sent.
fn token(text: &str) -> Result<Token, Status> {
    text.parse().map_err(|_| Status::unknown(format!("{text:?} is a token that can't be sent")))
}
