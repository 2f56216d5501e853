//! `/v1/lease-details`: the leases with their remaining TTL and their first key.

use actix_web::HttpResponse;
use bytes::Bytes;
use serde::Serialize;
use utoipa::ToSchema;

use super::leases::KeyItem;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::{Consistency, LeasePage};

/// One page of leases.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LeaseDetailsResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// The leases, ordered by ID. There may be none although another page follows.
    leases: Vec<LeaseDetailItem<'a>>,
    /// The value of `after` for the next page; absent on the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<i64>,
    /// True if the page omits a lease because the caller may not read one of its keys.
    incomplete: bool,
}

/// A lease in a listing.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LeaseDetailItem<'a> {
    /// Lease ID.
    id: i64,
    /// Remaining TTL, in seconds.
    ttl: i64,
    /// The TTL that the lease was granted with, in seconds.
    granted_ttl: i64,
    /// The first attached key in key order; absent if the lease has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    first_key: Option<KeyItem<'a>>,
}

/// List leases with their TTL and first key.
#[utoipa::path(
    get,
    path = "/v1/lease-details",
    operation_id = "list_lease_details",
    tag = "leases",
    params(
        ("after" = Option<i64>, Query, description = "`next` of the previous page"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "one page of the leases", body = LeaseDetailsResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn list(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(&["after", CONSISTENCY])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let after = match query.bytes("after") {
        Some(text) => parse_id(text)?,
        None => i64::MIN,
    };

    let permit = ctx.admit().await?;
    let LeasePage { revision, leases, next, is_incomplete, reservation } =
        ctx.caller().lease_details(after, consistency).await?;

    let key_bytes: usize = leases.iter().filter_map(|lease| lease.first_key.as_ref()).map(Bytes::len).sum();
    let source = streaming_body::SourceSize::of_read(size_of_val(leases.as_slice()) + key_bytes, reservation);
    let write = move |json: &mut MeteredJson| {
        let items = leases.iter().map(|lease| LeaseDetailItem {
            id: lease.id,
            ttl: lease.ttl,
            granted_ttl: lease.granted_ttl,
            first_key: lease.first_key.as_deref().map(KeyItem::new),
        });
        json.serialize(&LeaseDetailsResponse {
            revision,
            leases: items.collect(),
            next,
            incomplete: is_incomplete,
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Parses a lease ID, which unlike other numbers in a query may be negative.
fn parse_id(text: &[u8]) -> Result<i64, HttpError> {
    let id = String::from_utf8_lossy(text).parse::<i64>();
    id.map_err(|_| HttpError::invalid("after must be a lease ID, such as `next` of the previous page"))
}
