//! `/v1/backup`: all of the node's state as one file, as fast as the client takes it. And the state of the
//! archive.

use std::rc::Rc;
use std::time::Duration;

use actix_server::GracefulShutdownSignal;
use actix_web::http::Method;
use actix_web::http::header::{self, ContentType, HeaderValue};
use actix_web::rt::{spawn, task::JoinHandle};
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use futures_util::stream;

use crate::network::error::{ErrorAnswer, Failure, REVISION};
use crate::network::http::connection::Connection;
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::{Call, RequestPermit};
use crate::network::http::streaming_body;
use crate::service::{BACKUP_HELD_BYTES, Backup, BackupStatus, Consistency};

/// How long a backup may still take when the node stops.
const LAST_MOMENT: Duration = Duration::from_secs(1);

/// Back everything up.
///
/// The answer is a file of one revision, which `kvorum restore` makes a new cluster of: keys with their
/// history, leases, users and roles. It holds all that was acknowledged before the call, or with
/// `consistency=local` what the node has, also without a majority. If it breaks off, the connection is
/// aborted; `kvorum backup verify` tells whether a file is whole.
#[utoipa::path(
    get,
    path = "/v1/backup",
    tag = "management",
    params(("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local")),
    responses(
        (status = 200, description = "the backup file", body = Vec<u8>, content_type = "application/octet-stream", headers(
            ("X-Kvorum-Revision" = i64, description = "the revision that it holds"),
        )),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn backup(call: Call) -> Result<HttpResponse, Failure> {
    let consistency = call.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let mut permit = call.admit().await?;
    let place = call.caller().backup(consistency).await?;
    let mut response = HttpResponse::Ok();
    response
        .content_type(ContentType::octet_stream())
        .insert_header((header::CACHE_CONTROL, HeaderValue::from_static("no-store")));
    // Its length is not known before there is one.
    if call.request.method() == Method::HEAD {
        return Ok(response.finish());
    }
    call.hold(&mut permit, BACKUP_HELD_BYTES)?;
    let mut backup = place.make().await?;
    response.insert_header((REVISION, HeaderValue::from(backup.revision())));
    // Before the answer begins, so that what goes wrong at once has a status of its own.
    let first = backup.piece().await?.unwrap_or_default();
    let rest = Rest { backup, _permit: permit, _end: EndWithNode::of(&call.request) };
    Ok(streaming_body::stream(&call, &mut response, first, stream::try_unfold(rest, Rest::piece)))
}

/// Which moments can the archive give back?
///
/// It tells the last one, what lies in the archive, and what came of the last test restore. A target that
/// can't be reached is told too, with what was known of it before.
#[utoipa::path(
    get,
    path = "/v1/backup/status",
    tag = "management",
    responses(
        (status = 200, description = "the archive as this node knows it", body = BackupStatus),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn archive_status(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let _permit = call.admit().await?;
    Ok(HttpResponse::Ok().json(call.caller().backup_status().await?))
}

/// The rest of a backup.
struct Rest {
    backup: Backup,
    /// Counts it until it has been sent.
    _permit: RequestPermit,
    _end: EndWithNode,
}

impl Rest {
    async fn piece(mut self) -> Result<Option<(Bytes, Self)>, Failure> {
        let piece = self.backup.piece().await?;
        Ok(piece.map(|piece| (piece, self)))
    }
}

/// Cuts a backup off when the node stops, unless this is dropped before: one may take hours, and the node
/// would wait for it as long as it may.
struct EndWithNode(Option<JoinHandle<()>>);

impl EndWithNode {
    fn of(request: &HttpRequest) -> Self {
        let connection = Rc::clone(Connection::of(request));
        let stopping = request.app_data::<GracefulShutdownSignal>().cloned();
        Self(stopping.map(|stopping| {
            spawn(async move {
                stopping.notified().await;
                tokio::time::sleep(LAST_MOMENT).await;
                tracing::info!("a backup is cut off, as the node stops");
                connection.link.cut();
            })
        }))
    }
}

impl Drop for EndWithNode {
    fn drop(&mut self) {
        if let Some(watch) = &self.0 {
            watch.abort();
        }
    }
}
