//! The `OpenAPI` document, generated from the handlers, and Swagger UI.
//!
//! All URLs in them are relative, because a proxy may serve the node under a path.

mod complete;
mod licenses;

use std::sync::{Arc, LazyLock};

use actix_web::HttpResponse;
use actix_web::http::header::{self, ContentType};
use bytes::Bytes;
use utoipa::OpenApi;

use super::error::HttpError;
use super::http::request::HttpRequestContext;
use super::v1::{
    alarms, auth, backup, batch, changes, compaction, credentials, history, kv, lease_details, leases,
    quotas, stamps, stats, txn, undo_plan, usage, watch,
};
use super::{api, console, management, status};

/// URL path of Swagger UI.
const SWAGGER_UI_PATH: &str = "/docs/";

#[derive(OpenApi)]
#[openapi(
    info(title = "Kvorum", description = "A strongly consistent, replicated key-value store."),
    servers((url = ".")),
    paths(
        api::write, api::read, api::read_all,
        kv::put, kv::get, kv::delete, kv::list, history::history, history::revision_time, changes::changes,
        undo_plan::plan, usage::usage, compaction::compact, compaction::bump_revision,
        txn::txn, batch::batch, watch::watch, stamps::issue,
        leases::grant, leases::list, lease_details::list, leases::get, leases::keep_alive, leases::revoke,
        management::init, management::add_learner, management::change_membership,
        management::members, management::add_member, management::promote, management::update_member,
        management::remove_member, management::switchover, management::finalize_upgrade,
        management::transfer_leader, management::build_snapshot, backup::backup,
        backup::archive_status,
        auth::can, auth::rules, credentials::log_out, credentials::rotate_password,
        credentials::drop_old_password, alarms::list, alarms::disarm,
        quotas::list, quotas::get, quotas::set, quotas::remove, quotas::set_lease_limit,
        status::health, status::ready, status::version, status::status, status::metrics, stats::load,
        status::metrics_text,
        stats::metrics_history, stats::slow_requests, stats::top,
        document, redirect_to_swagger_ui, swagger_ui, console::redirect_root, console::redirect_to_index, console::file,
    ),
    components(schemas(kvorum_api::CountResponse, watch::ChangeMessage, watch::ProgressMessage)),
    // Swagger UI shows the tags in this order, and generated clients name their classes after them.
    tags(
        (name = "kv", description = "keys and values: raw bytes, conditional requests and pagination; linearizable by default"),
        (name = "txn", description = "multiple operations in one request: atomic transactions and bulk batches"),
        (name = "leases", description = "keys that expire unless they are kept alive"),
        (name = "history", description = "earlier versions of keys, and the times of revisions"),
        (name = "base", description = "the base API: UTF-8 keys and values in JSON; reads are local by default"),
        (name = "auth", description = "the permissions and credentials of users"),
        (name = "management", description = "membership, compaction, backups, alarms and quotas; changes need the cluster secret or the root role"),
        (name = "status", description = "node health, status and metrics"),
        (name = "docs", description = "API documentation"),
        (name = "console", description = "the web console"),
    ),
)]
pub(super) struct Document;

static DOCUMENT: LazyLock<Bytes> = LazyLock::new(|| {
    let mut document =
        serde_json::to_value(Document::openapi()).expect("the OpenAPI document serializes to JSON");
    complete::complete(&mut document);
    document.to_string().into()
});

/// Swagger UI's configuration is in `swagger-initializer.js`, because it includes functions.
static SWAGGER_UI_CONFIG: LazyLock<Arc<utoipa_swagger_ui::Config<'static>>> = LazyLock::new(Arc::default);

/// Get the `OpenAPI` document.
#[utoipa::path(get, path = "/openapi.json", tag = "docs",
    responses((status = 200, description = "OpenAPI 3.1", body = Object, content_type = "application/json")))]
pub(super) async fn document(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_view_status().await?;
    Ok(HttpResponse::Ok().content_type(ContentType::json()).body(DOCUMENT.clone()))
}

/// Redirect to Swagger UI.
#[utoipa::path(get, path = "/docs", tag = "docs",
    responses((status = 308, description = "redirect that adds the trailing slash needed by the page's relative links")))]
pub(super) async fn redirect_to_swagger_ui(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_view_status().await?;
    Ok(HttpResponse::PermanentRedirect().insert_header((header::LOCATION, "docs/")).finish())
}

/// Get a Swagger UI file.
///
/// If the browser prompts for a name and password, it also sends them with the requests made from the page.
#[utoipa::path(get, path = "/docs/{file}", tag = "docs",
    params(("file" = String, Path, description = "file name; empty for the index page")),
    responses((status = 200, description = "the file", body = String, content_type = "text/html")))]
pub(super) async fn swagger_ui(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_view_status().await?;
    let file = ctx.request.uri().path().strip_prefix(SWAGGER_UI_PATH).ok_or(HttpError::UnknownPath)?;
    if let Some(notices) = licenses::find(file) {
        return Ok(HttpResponse::Ok().content_type(ContentType::plaintext()).body(notices));
    }
    if file == "swagger-initializer.js" {
        let script = include_str!("openapi/swagger-initializer.js");
        return Ok(HttpResponse::Ok().content_type("text/javascript; charset=utf-8").body(script));
    }

    let found = utoipa_swagger_ui::serve(file, Arc::clone(&SWAGGER_UI_CONFIG))
        .ok()
        .flatten()
        .ok_or(HttpError::UnknownPath)?;
    let mut response = HttpResponse::Ok();
    // Prevents clickjacking of a user whose browser has cached the password.
    response.insert_header((header::X_FRAME_OPTIONS, "DENY"));
    if found.gzpipped {
        response.insert_header(header::ContentEncoding::Gzip);
    }
    Ok(response.content_type(found.content_type).body(found.bytes.into_owned()))
}
