//! The routes that withdraw a credential: `/v1/auth/logout`.

use actix_web::HttpResponse;
use kvorum_api::LogoutResponse;

use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::request::HttpRequestContext;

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
