//! The Auth service: logins, and the RBAC policy that authorizes all other requests.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_core::auth::{AuthChange, Permission, PermissionType, ROOT};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_etcd_proto::authpb::permission::Type;
use kvorum_etcd_proto::authpb::{self, UserAddOptions};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::auth_server::Auth;
use tonic::{Request, Response, Status};

use super::Context;
use super::context::{Reply, Services, with_reservation};
use crate::admission::connections::PreAuthPermit;
use crate::etcd_api::grpc::request_context::RequestContext;
use crate::service::{TokenSharing, listed_name_bytes, listed_permission_bytes};

async fn change_access<T>(context: &Context, request: &Request<T>, change: AuthChange) -> Result<(), Status> {
    Ok(context.idempotent_caller(request)?.change_auth(change).await?)
}

fn to_proto_permission(grant: &Permission) -> authpb::Permission {
    let range_end = match &grant.keys {
        KeyRange::One(_) => Bytes::new(),
        KeyRange::From(_) => Bytes::from_static(b"\0"),
        KeyRange::Between { end, .. } => end.clone(),
    };
    let kind = match grant.permission {
        PermissionType::Read => Type::Read,
        PermissionType::Write => Type::Write,
        PermissionType::ReadWrite => Type::Readwrite,
    };
    authpb::Permission { perm_type: kind.into(), key: grant.keys.start().clone(), range_end }
}

/// Returns the root role's permission, as etcd reports it.
fn root_permission() -> authpb::Permission {
    authpb::Permission {
        perm_type: Type::Readwrite.into(),
        key: Bytes::new(),
        range_end: Bytes::from_static(b"\0"),
    }
}

/// Decodes a password hash sent in place of a password, as etcd's servers do among themselves.
fn hash(encoded: &str) -> Result<String, Status> {
    let decoded = STANDARD.decode(encoded).ok().and_then(|hash| String::from_utf8(hash).ok());
    decoded.ok_or_else(|| Status::invalid_argument("etcdserver: invalid hashed password"))
}

#[tonic::async_trait]
impl Auth for Services {
    async fn auth_enable(&self, request: Request<pb::AuthEnableRequest>) -> Reply<pb::AuthEnableResponse> {
        change_access(&self.context, &request, AuthChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header: Some(self.context.current_header()) }))
    }

    async fn auth_disable(&self, request: Request<pb::AuthDisableRequest>) -> Reply<pb::AuthDisableResponse> {
        change_access(&self.context, &request, AuthChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header: Some(self.context.current_header()) }))
    }

    async fn auth_status(&self, request: Request<pb::AuthStatusRequest>) -> Reply<pb::AuthStatusResponse> {
        let (enabled, auth_revision) = self.context.caller(&request).auth_status().await?;
        Ok(Response::new(pb::AuthStatusResponse {
            header: Some(self.context.current_header()),
            enabled,
            auth_revision,
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Reply<pb::AuthenticateResponse> {
        let context = RequestContext::from_extensions(request.extensions());
        if let Some(tracked) = &context.tracked {
            tracked.record_login(&request.get_ref().name);
        }
        let from = context.client.addr;
        let preauth_permit = context.preauth_permit().cloned();
        // Only the HTTP server, which has no such connection, serves logouts.
        let sharing = if context.connection.is_some() { TokenSharing::Shared } else { TokenSharing::Own };

        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let token = PreAuthPermit::log_in(
            preauth_permit.as_deref(),
            self.context.service().log_in(&name, &password, from, sharing),
        )
        .await?;
        Ok(Response::new(pb::AuthenticateResponse { header: Some(self.context.current_header()), token }))
    }

    async fn user_add(&self, request: Request<pb::AuthUserAddRequest>) -> Reply<pb::AuthUserAddResponse> {
        let caller = self.context.idempotent_caller(&request)?;
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        let no_password = options.is_some_and(|UserAddOptions { no_password }| no_password);
        let added = if !no_password && !hashed_password.is_empty() && password.is_empty() {
            caller.add_user_with_hash(name, hash(&hashed_password)?).await
        } else {
            caller.add_user(name, (!no_password).then_some(password)).await
        };
        added?;
        Ok(Response::new(pb::AuthUserAddResponse { header: Some(self.context.current_header()) }))
    }

    async fn user_get(&self, request: Request<pb::AuthUserGetRequest>) -> Reply<pb::AuthUserGetResponse> {
        let caller = self.context.caller(&request);
        let name = request.into_inner().name;
        let auth_store = caller.auth_store_for_user(&name).await?;
        let user = auth_store.user(&name).map_err(Error::from)?;
        let bytes = listed_name_bytes(&user.roles);
        let reservation = caller.reserve_listing(bytes).await?;
        let roles = user.roles.iter().cloned().collect();
        let response = pb::AuthUserGetResponse { header: Some(self.context.current_header()), roles };
        Ok(with_reservation(response, reservation))
    }

    async fn user_list(&self, request: Request<pb::AuthUserListRequest>) -> Reply<pb::AuthUserListResponse> {
        let caller = self.context.caller(&request);
        let auth_store = caller.auth_store().await?;
        let bytes = listed_name_bytes(auth_store.users().map(|(name, _)| name));
        let reservation = caller.reserve_listing(bytes).await?;
        let users = auth_store.users().map(|(name, _)| name.clone()).collect();
        let response = pb::AuthUserListResponse { header: Some(self.context.current_header()), users };
        Ok(with_reservation(response, reservation))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Reply<pb::AuthUserDeleteResponse> {
        let name = request.get_ref().name.clone();
        change_access(&self.context, &request, AuthChange::DeleteUser { name }).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header: Some(self.context.current_header()) }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Reply<pb::AuthUserChangePasswordResponse> {
        let caller = self.context.idempotent_caller(&request)?;
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        let changed = if !hashed_password.is_empty() && password.is_empty() {
            let hash = hash(&hashed_password)?;
            caller.change_auth(AuthChange::SetPassword { name, hash }).await
        } else {
            caller.set_password(name, password).await
        };
        changed?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: Some(self.context.current_header()) }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Reply<pb::AuthUserGrantRoleResponse> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        change_access(&self.context, &request, AuthChange::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header: Some(self.context.current_header()) }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Reply<pb::AuthUserRevokeRoleResponse> {
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        change_access(&self.context, &request, AuthChange::RevokeRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header: Some(self.context.current_header()) }))
    }

    async fn role_add(&self, request: Request<pb::AuthRoleAddRequest>) -> Reply<pb::AuthRoleAddResponse> {
        let name = request.get_ref().name.clone();
        change_access(&self.context, &request, AuthChange::AddRole { name }).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header: Some(self.context.current_header()) }))
    }

    async fn role_get(&self, request: Request<pb::AuthRoleGetRequest>) -> Reply<pb::AuthRoleGetResponse> {
        let caller = self.context.caller(&request);
        let name = request.into_inner().role;
        let auth_store = caller.auth_store_for_role(&name).await?;
        let role = auth_store.role(&name).map_err(Error::from)?;
        let bytes = listed_permission_bytes(&role.permissions);
        let reservation = caller.reserve_listing(bytes).await?;
        let perm = if name == ROOT {
            vec![root_permission()]
        } else {
            role.permissions.iter().map(to_proto_permission).collect()
        };
        let response = pb::AuthRoleGetResponse { header: Some(self.context.current_header()), perm };
        Ok(with_reservation(response, reservation))
    }

    async fn role_list(&self, request: Request<pb::AuthRoleListRequest>) -> Reply<pb::AuthRoleListResponse> {
        let caller = self.context.caller(&request);
        let auth_store = caller.auth_store().await?;
        let bytes = listed_name_bytes(auth_store.roles().map(|(name, _)| name));
        let reservation = caller.reserve_listing(bytes).await?;
        let roles = auth_store.roles().map(|(name, _)| name.clone()).collect();
        let response = pb::AuthRoleListResponse { header: Some(self.context.current_header()), roles };
        Ok(with_reservation(response, reservation))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Reply<pb::AuthRoleDeleteResponse> {
        let name = request.get_ref().role.clone();
        change_access(&self.context, &request, AuthChange::DeleteRole { name }).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header: Some(self.context.current_header()) }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Reply<pb::AuthRoleGrantPermissionResponse> {
        let pb::AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        let Some(authpb::Permission { perm_type, key, range_end }) = perm else {
            return Err(Status::invalid_argument("etcdserver: permission not given"));
        };
        let permission_type = match Type::try_from(perm_type) {
            Ok(Type::Read) => PermissionType::Read,
            Ok(Type::Write) => PermissionType::Write,
            Ok(Type::Readwrite) => PermissionType::ReadWrite,
            Err(_) => {
                return Err(Status::invalid_argument("etcdserver: unknown permission type"));
            }
        };
        let grant = Permission { keys: KeyRange::from_etcd(key, range_end), permission: permission_type };
        change_access(&self.context, &request, AuthChange::GrantKeys { role, grant }).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: Some(self.context.current_header()) }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Reply<pb::AuthRoleRevokePermissionResponse> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let change = AuthChange::RevokeKeys { role, keys: KeyRange::from_etcd(key, range_end) };
        change_access(&self.context, &request, change).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse {
            header: Some(self.context.current_header()),
        }))
    }
}
