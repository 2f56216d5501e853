//! `/v1/alarms`: lists and disarms the alarms that block writes or reads.

use actix_web::HttpResponse;
use kvorum_api::{AlarmsResponse, DisarmResponse};
use kvorum_core::command::{Alarm, AlarmKind};

use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::Query;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body;

/// List the active alarms.
#[utoipa::path(
    get,
    path = "/v1/alarms",
    operation_id = "list_alarms",
    tag = "management",
    responses(
        (status = 200, description = "the alarms", body = AlarmsResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn list(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let read = async || {
        let (revision, alarms) = ctx.caller().alarms().await?;
        let alarms = alarms.into_iter().map(crate::service::status::raised_alarm).collect();
        Ok(streaming_body::to_json(&AlarmsResponse { revision, alarms }))
    };
    streaming_body::respond_listing(&ctx, read).await
}

/// Disarm alarms.
///
/// Disarms all alarms, or only those of one kind or member. An alarm whose cause persists may be raised
/// again.
#[utoipa::path(
    delete,
    path = "/v1/alarms",
    operation_id = "disarm_alarms",
    tag = "management",
    params(
        ("alarm" = Option<String>, Query, description = "only alarms of this kind: NOSPACE or CORRUPT"),
        ("member_id" = Option<u64>, Query, description = "only alarms of this member"),
    ),
    responses(
        (status = 200, description = "the disarmed alarms", body = DisarmResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(in crate::network) async fn disarm(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    let query = ctx.query(&["alarm", "member_id"])?;
    let kind = kind(&query)?;
    let member = member(&query)?;

    let _permit = ctx.admit().await?;
    let (mut revision, raised) = ctx.caller().alarms().await?;
    let is_selected = |alarm: &Alarm| {
        kind.is_none_or(|kind| kind == alarm.kind) && member.is_none_or(|member| member == alarm.member)
    };
    let mut disarmed = Vec::new();
    for alarm in raised.into_iter().filter(is_selected) {
        revision = ctx.caller().set_alarm(alarm, false).await?.0;
        disarmed.push(crate::service::status::raised_alarm(alarm));
    }
    Ok(HttpResponse::Ok().json(DisarmResponse { revision, disarmed }))
}

fn kind(query: &Query) -> Result<Option<AlarmKind>, HttpError> {
    match query.bytes("alarm").map(AsRef::as_ref) {
        None => Ok(None),
        Some(b"NOSPACE") => Ok(Some(AlarmKind::NoSpace)),
        Some(b"CORRUPT") => Ok(Some(AlarmKind::Corrupt)),
        Some(_) => Err(HttpError::invalid("alarm must be NOSPACE or CORRUPT")),
    }
}

/// Parses `member_id`. Any number is accepted, because etcd clients may raise an alarm for any id.
fn member(query: &Query) -> Result<Option<u64>, HttpError> {
    let Some(given) = query.bytes("member_id") else { return Ok(None) };
    let id = std::str::from_utf8(given).ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| HttpError::invalid("member_id must be a whole number"))
}
