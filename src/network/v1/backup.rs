//! `/v1/backup` streams the node's whole state as one file, with backpressure. `/v1/backup/status` reports on
//! the archive.

use std::rc::Rc;
use std::time::Duration;

use actix_server::GracefulShutdownSignal;
use actix_web::http::Method;
use actix_web::http::header::{self, ContentType, HeaderValue};
use actix_web::rt::{spawn, task::JoinHandle};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::stream;
use kvorum_core::auth::Request;

use crate::network::error::{ErrorResponse, HttpError, REVISION};
use crate::network::http::connection::Connection;
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::{HttpRequestContext, RequestPermit};
use crate::network::http::streaming_body;
use crate::service::{BACKUP_BUFFER_BYTES, Backup, BackupStatus, Consistency};

/// How long a backup may continue once the node starts shutting down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// Download a backup.
///
/// The response is a backup file at one revision, from which `kvorum restore` creates a new cluster. It
/// contains keys with their history, leases, users and roles. It includes every write acknowledged before the
/// request; with `consistency=local` it includes what this node has, and needs no quorum. If the backup fails
/// midway, the connection is aborted. `kvorum backup verify` checks that a file is complete.
#[utoipa::path(
    get,
    path = "/v1/backup",
    tag = "management",
    params(("consistency" = Option<String>, Query, description = "linearizable (the default) or local")),
    responses(
        (status = 200, description = "the backup file", body = Vec<u8>, content_type = "application/octet-stream", headers(
            ("X-Kvorum-Revision" = i64, description = "the backup's revision"),
        )),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn backup(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let consistency = ctx.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let mut permit = ctx.admit().await?;

    let mut caller = ctx.caller().clone();
    if ctx.request.method() == Method::HEAD {
        // It asks whether a backup could start now.
        caller = caller.with_client_deadline(Some(std::time::Duration::ZERO));
    }
    let slot = caller.backup(consistency).await?;

    let mut response = HttpResponse::Ok();
    response
        .content_type(ContentType::octet_stream())
        .insert_header((header::CACHE_CONTROL, HeaderValue::from_static("no-store")));
    // The content length is unknown until the backup is made.
    if ctx.request.method() == Method::HEAD {
        return Ok(response.finish());
    }

    permit.reservation = ctx.caller().reserve_for_read(Request::Backup, BACKUP_BUFFER_BYTES).await?;
    let mut backup = slot.make().await?;
    response.insert_header((REVISION, HeaderValue::from(backup.revision())));

    // Read the first chunk before sending headers, so that an early failure gets its own status code.
    let first = backup.next_chunk().await?.unwrap_or_default();
    let rest = BackupStream { backup, _permit: permit, _abort: AbortOnShutdown::new(&ctx.request) };
    Ok(streaming_body::stream(
        &ctx,
        streaming_body::Stall::of_stream(&ctx),
        &mut response,
        first,
        stream::try_unfold(rest, BackupStream::next_chunk),
    ))
}

/// Get the status of point-in-time recovery.
///
/// Returns the latest restorable time, the archive's contents and the result of the last test restore. If the
/// target is unreachable, the response says so and includes its last known state.
#[utoipa::path(
    get,
    path = "/v1/backup/status",
    tag = "management",
    responses(
        (status = 200, description = "the archive's status, as seen by this node", body = BackupStatus),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn archive_status(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let read = async || Ok(streaming_body::to_json(&ctx.caller().backup_status().await?));
    streaming_body::respond_listing(&ctx, read).await
}

/// The state of a streaming backup response.
struct BackupStream {
    backup: Backup,
    /// Keeps the request counted as in flight until the response is sent.
    _permit: RequestPermit,
    _abort: AbortOnShutdown,
}

impl BackupStream {
    async fn next_chunk(mut self) -> Result<Option<(Bytes, Self)>, HttpError> {
        let chunk = self.backup.next_chunk().await?;
        Ok(chunk.map(|chunk| (chunk, self)))
    }
}

/// Aborts a backup when the node shuts down, unless this is dropped first. A backup can take hours, and would
/// otherwise use up the whole shutdown timeout.
struct AbortOnShutdown(Option<JoinHandle<()>>);

impl AbortOnShutdown {
    fn new(request: &HttpRequest) -> Self {
        let connection = Rc::clone(Connection::from_request(request));
        let stopping = request.app_data::<GracefulShutdownSignal>().cloned();
        Self(stopping.map(|stopping| {
            spawn(async move {
                stopping.notified().await;
                tokio::time::sleep(SHUTDOWN_GRACE).await;
                tracing::info!("aborting a backup because the node is shutting down");
                connection.state.close();
            })
        }))
    }
}

impl Drop for AbortOnShutdown {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}
