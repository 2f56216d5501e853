//! The service of users and roles: logins, and the rules that all other calls are judged by.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_etcd_proto::authpb::permission::Type;
use kvorum_etcd_proto::authpb::{Permission, UserAddOptions};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::auth_server::Auth;
use tonic::{Request, Response, Status};

use super::Context;
use super::context::{Reply, Services};
use crate::admission::connections::Pass;
use crate::auth::{AccessChange, Grant, ROOT, Right};
use crate::error::Error;
use crate::etcd_api::grpc::request_context::Envelope;
use crate::keyspace::KeyRange;

async fn change_access<T>(
    context: &Context,
    request: &Request<T>,
    change: AccessChange,
) -> Result<(), Status> {
    Ok(context.caller_once(request)?.change_access(change).await?)
}

fn permission(grant: &Grant) -> Permission {
    let range_end = match &grant.keys {
        KeyRange::One(_) => Bytes::new(),
        KeyRange::From(_) => Bytes::from_static(b"\0"),
        KeyRange::Between { end, .. } => end.clone(),
    };
    let kind = match grant.permission {
        Right::Read => Type::Read,
        Right::Write => Type::Write,
        Right::ReadWrite => Type::Readwrite,
    };
    Permission { perm_type: kind.into(), key: grant.keys.start().clone(), range_end }
}

/// The right of the role that may do everything, as etcd shows it.
fn root_permission() -> Permission {
    Permission { perm_type: Type::Readwrite.into(), key: Bytes::new(), range_end: Bytes::from_static(b"\0") }
}

/// The hash that a client sends in place of a password, as etcd's own servers do among themselves.
fn hash(given: &str) -> Result<String, Status> {
    let decoded = STANDARD.decode(given).ok().and_then(|hash| String::from_utf8(hash).ok());
    decoded.ok_or_else(|| Status::invalid_argument("etcdserver: the hashed password is none"))
}

#[tonic::async_trait]
impl Auth for Services {
    async fn auth_enable(&self, request: Request<pb::AuthEnableRequest>) -> Reply<pb::AuthEnableResponse> {
        change_access(&self.context, &request, AccessChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header: Some(self.context.header_now()) }))
    }

    async fn auth_disable(&self, request: Request<pb::AuthDisableRequest>) -> Reply<pb::AuthDisableResponse> {
        change_access(&self.context, &request, AccessChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header: Some(self.context.header_now()) }))
    }

    async fn auth_status(&self, request: Request<pb::AuthStatusRequest>) -> Reply<pb::AuthStatusResponse> {
        let (enabled, auth_revision) = self.context.caller(&request).access_status().await?;
        Ok(Response::new(pb::AuthStatusResponse {
            header: Some(self.context.header_now()),
            enabled,
            auth_revision,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Reply<pb::AuthenticateResponse> {
        if let Some(visit) = &Envelope::of(request.extensions()).visit {
            visit.note_login(&request.get_ref().name);
        }
        let from = Envelope::of(request.extensions()).client.addr;
        let pass = Envelope::of(request.extensions()).pass().cloned();
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let token =
            Pass::log_in(pass.as_deref(), self.context.service().log_in(&name, &password, from)).await?;
        Ok(Response::new(pb::AuthenticateResponse { header: Some(self.context.header_now()), token }))
    }

    async fn user_add(&self, request: Request<pb::AuthUserAddRequest>) -> Reply<pb::AuthUserAddResponse> {
        let caller = self.context.caller_once(&request)?;
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        let no_password = options.is_some_and(|UserAddOptions { no_password }| no_password);
        let added = if !no_password && !hashed_password.is_empty() && password.is_empty() {
            caller.add_user_with_hash(name, hash(&hashed_password)?).await
        } else {
            caller.add_user(name, (!no_password).then_some(password)).await
        };
        added?;
        Ok(Response::new(pb::AuthUserAddResponse { header: Some(self.context.header_now()) }))
    }

    async fn user_get(&self, request: Request<pb::AuthUserGetRequest>) -> Reply<pb::AuthUserGetResponse> {
        let caller = self.context.caller(&request);
        let name = request.into_inner().name;
        let known = caller.rules_of_user(&name).await?;
        let user = known.user(&name).map_err(Error::from)?;
        let roles = user.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: Some(self.context.header_now()), roles }))
    }

    async fn user_list(&self, request: Request<pb::AuthUserListRequest>) -> Reply<pb::AuthUserListResponse> {
        let rules = self.context.caller(&request).rules().await?;
        let users = rules.users().map(|(name, _)| name.clone()).collect();
        Ok(Response::new(pb::AuthUserListResponse { header: Some(self.context.header_now()), users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Reply<pb::AuthUserDeleteResponse> {
        let name = request.get_ref().name.clone();
        change_access(&self.context, &request, AccessChange::DeleteUser { name }).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header: Some(self.context.header_now()) }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Reply<pb::AuthUserChangePasswordResponse> {
        let caller = self.context.caller_once(&request)?;
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        let changed = if !hashed_password.is_empty() && password.is_empty() {
            let hash = hash(&hashed_password)?;
            caller.change_access(AccessChange::SetPassword { name, hash }).await
        } else {
            caller.set_password(name, password).await
        };
        changed?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: Some(self.context.header_now()) }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Reply<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        change_access(&self.context, &request, AccessChange::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header: Some(self.context.header_now()) }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Reply<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        change_access(&self.context, &request, AccessChange::RevokeRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header: Some(self.context.header_now()) }))
    }

    async fn role_add(&self, request: Request<pb::AuthRoleAddRequest>) -> Reply<pb::AuthRoleAddResponse> {
        let name = request.get_ref().name.clone();
        change_access(&self.context, &request, AccessChange::AddRole { name }).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header: Some(self.context.header_now()) }))
    }

    async fn role_get(&self, request: Request<pb::AuthRoleGetRequest>) -> Reply<pb::AuthRoleGetResponse> {
        let caller = self.context.caller(&request);
        let name = request.into_inner().role;
        let rules = caller.rules_of_role(&name).await?;
        let role = rules.role(&name).map_err(Error::from)?;
        let perm =
            if name == ROOT { vec![root_permission()] } else { role.grants.iter().map(permission).collect() };
        Ok(Response::new(pb::AuthRoleGetResponse { header: Some(self.context.header_now()), perm }))
    }

    async fn role_list(&self, request: Request<pb::AuthRoleListRequest>) -> Reply<pb::AuthRoleListResponse> {
        let known = self.context.caller(&request).rules().await?;
        let roles = known.roles().map(|(name, _)| name.clone()).collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: Some(self.context.header_now()), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Reply<pb::AuthRoleDeleteResponse> {
        let name = request.get_ref().role.clone();
        change_access(&self.context, &request, AccessChange::DeleteRole { name }).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header: Some(self.context.header_now()) }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Reply<pb::AuthRoleGrantPermissionResponse> {
        let pb::AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        let Some(Permission { perm_type, key, range_end }) = perm else {
            return Err(Status::invalid_argument("etcdserver: permission not given"));
        };
        let right = match Type::try_from(perm_type) {
            Ok(Type::Read) => Right::Read,
            Ok(Type::Write) => Right::Write,
            Ok(Type::Readwrite) => Right::ReadWrite,
            Err(_) => {
                return Err(Status::invalid_argument("etcdserver: the type of the permission is not known"));
            }
        };
        let grant = Grant { keys: KeyRange::named(key, range_end), permission: right };
        change_access(&self.context, &request, AccessChange::GrantKeys { role, grant }).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: Some(self.context.header_now()) }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Reply<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let change = AccessChange::RevokeKeys { role, keys: KeyRange::named(key, range_end) };
        change_access(&self.context, &request, change).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header: Some(self.context.header_now()) }))
    }
}
