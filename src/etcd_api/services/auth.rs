//! The service of users and roles: logins, and the rules that all other calls are judged by.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_etcd_proto::authpb::permission::Type;
use kvorum_etcd_proto::authpb::{Permission, UserAddOptions};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::auth_server::Auth;
use tonic::{Request, Response, Status};

use super::Context;
use super::status::allowed;
use crate::access::{AccessChange, Grant, ROOT, Right};
use crate::error::Error;
use crate::etcd_api::envelope::Envelope;
use crate::keyspace::KeyRange;

pub(super) struct AuthService {
    context: Arc<Context>,
}

impl AuthService {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self { context }
    }

    /// The header of all answers, which speak of no revision of keys in particular.
    fn header(&self) -> pb::ResponseHeader {
        self.context.header_now()
    }

    async fn change<T>(&self, request: &Request<T>, change: AccessChange) -> Result<(), Status> {
        allowed(self.context.caller(request).change_access(change).await)
    }
}

fn permission(grant: &Grant) -> Permission {
    let range_end = match &grant.keys {
        KeyRange::One(_) => Bytes::new(),
        KeyRange::From(_) => Bytes::from_static(b"\0"),
        KeyRange::Between { end, .. } => end.clone(),
    };
    let kind = match grant.right {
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
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        self.change(&request, AccessChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header: Some(self.header()) }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        self.change(&request, AccessChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header: Some(self.header()) }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let (enabled, auth_revision) = allowed(self.context.caller(&request).access_status().await)?;
        Ok(Response::new(pb::AuthStatusResponse { header: Some(self.header()), enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        if let Some(visit) = &Envelope::of(request.extensions()).visit {
            visit.note_login(&request.get_ref().name);
        }
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let token = allowed(self.context.service().log_in(&name, &password).await)?;
        Ok(Response::new(pb::AuthenticateResponse { header: Some(self.header()), token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let caller = self.context.caller(&request);
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        let no_password = options.is_some_and(|UserAddOptions { no_password }| no_password);
        let added = if !no_password && !hashed_password.is_empty() && password.is_empty() {
            caller.add_user_with_hash(name, hash(&hashed_password)?).await
        } else {
            caller.add_user(name, (!no_password).then_some(password)).await
        };
        allowed(added)?;
        Ok(Response::new(pb::AuthUserAddResponse { header: Some(self.header()) }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let caller = self.context.caller(&request);
        let name = request.into_inner().name;
        let known = allowed(caller.rules_of_user(&name).await)?;
        let user = allowed(known.user(&name).map_err(Error::from))?;
        let roles = user.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: Some(self.header()), roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let rules = allowed(self.context.caller(&request).rules().await)?;
        let users = rules.users().map(|(name, _)| name.clone()).collect();
        Ok(Response::new(pb::AuthUserListResponse { header: Some(self.header()), users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let name = request.get_ref().name.clone();
        self.change(&request, AccessChange::DeleteUser { name }).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header: Some(self.header()) }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let caller = self.context.caller(&request);
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        let changed = if !hashed_password.is_empty() && password.is_empty() {
            let hash = hash(&hashed_password)?;
            caller.change_access(AccessChange::SetPassword { name, hash }).await
        } else {
            caller.set_password(name, password).await
        };
        allowed(changed)?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: Some(self.header()) }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        self.change(&request, AccessChange::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header: Some(self.header()) }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        self.change(&request, AccessChange::RevokeRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header: Some(self.header()) }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let name = request.get_ref().name.clone();
        self.change(&request, AccessChange::AddRole { name }).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header: Some(self.header()) }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let caller = self.context.caller(&request);
        let name = request.into_inner().role;
        let rules = allowed(caller.rules_of_role(&name).await)?;
        let role = allowed(rules.role(&name).map_err(Error::from))?;
        let perm =
            if name == ROOT { vec![root_permission()] } else { role.grants.iter().map(permission).collect() };
        Ok(Response::new(pb::AuthRoleGetResponse { header: Some(self.header()), perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let known = allowed(self.context.caller(&request).rules().await)?;
        let roles = known.roles().map(|(name, _)| name.clone()).collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: Some(self.header()), roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let name = request.get_ref().role.clone();
        self.change(&request, AccessChange::DeleteRole { name }).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header: Some(self.header()) }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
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
        let grant = Grant { keys: KeyRange::named(key, range_end), right };
        self.change(&request, AccessChange::GrantKeys { role, grant }).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: Some(self.header()) }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let change = AccessChange::RevokeKeys { role, keys: KeyRange::named(key, range_end) };
        self.change(&request, change).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header: Some(self.header()) }))
    }
}
