//! The routes that withdraw a credential: `/v1/auth/logout` and `/v1/auth/rotation`.

use actix_web::HttpResponse;
use kvorum_api::LogoutResponse;
use kvorum_core::auth::AuthChange;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::auth::user_name;
use super::stamps::RetryHeaders;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::request::{HttpRequestContext, MAX_NAME_BODY_BYTES};

/// Log out.
///
/// Ends the token in the `Authorization` header on all nodes, and the watches that were opened with it. A JWT cannot be
/// ended, so the response says when it expires.
#[utoipa::path(
    post,
    path = "/v1/auth/logout",
    tag = "auth",
    responses(
        (status = 200, description = "whether the token has ended", body = LogoutResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn log_out(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    Ok(HttpResponse::Ok().json(ctx.caller().log_out().await?))
}

/// A user's new password.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct RotationBody {
    /// The user's name.
    #[schema(min_length = 1)]
    user: String,
    /// The new password, of at most 72 bytes.
    #[schema(min_length = 1, format = Password)]
    password: String,
}

/// The state of a user's password rotation.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct RotationResponse {
    /// Whether the previous password is valid too.
    has_old_password: bool,
}

/// Start a password rotation.
///
/// Sets a user's password, and keeps the current one and its logins valid until it is dropped. Repeating the request
/// changes nothing. Needs the `root` role.
#[utoipa::path(
    post,
    path = "/v1/auth/rotation",
    tag = "auth",
    request_body(content = RotationBody, example = json!({"user": "billing", "password": "the new password"})),
    responses(
        (status = 200, description = "both passwords are valid", body = RotationResponse),
        (status = 404, description = "the user does not exist", body = ErrorResponse),
        (status = 409, description = "the user still has an old password", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn rotate_password(
    mut ctx: HttpRequestContext,
) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let RotationBody { user, password } =
        ctx.json_within(&mut permit, r#"{"user":"NAME","password":"NEW"}"#, MAX_NAME_BODY_BYTES).await?;
    ctx.caller().rotate_password(user, password).await?;
    Ok(HttpResponse::Ok().json(RotationResponse { has_old_password: true }))
}

/// Finish a password rotation.
///
/// Drops the user's old password, and ends the tokens and watches of the logins that were made with it. Without an old
/// password, nothing changes. Needs the `root` role.
#[utoipa::path(
    delete,
    path = "/v1/auth/rotation",
    tag = "auth",
    params(("user" = String, Query, description = "the user's name"), RetryHeaders),
    responses(
        (status = 200, description = "only the current password is valid", body = RotationResponse),
        (status = 404, description = "the user does not exist", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn drop_old_password(
    ctx: HttpRequestContext,
) -> Result<HttpResponse, HttpError> {
    let name = user_name(&ctx.query(&["user"])?)?.to_owned();
    let _permit = ctx.admit().await?;
    ctx.idempotent_caller()?.change_auth(AuthChange::DropOldPassword { name }).await?;
    Ok(HttpResponse::Ok().json(RotationResponse { has_old_password: false }))
}
