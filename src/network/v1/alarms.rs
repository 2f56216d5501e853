//! `/v1/alarms`: what keeps the cluster from being written to or read.

use actix_web::HttpResponse;
use serde::Serialize;
use utoipa::ToSchema;

use crate::command::{Alarm, AlarmKind};
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::query::Query;
use crate::network::http::request::Call;
use crate::service::RaisedAlarm;

/// The alarms that are raised.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct AlarmsAnswer {
    /// The store's revision.
    revision: i64,
    /// The alarms.
    alarms: Vec<RaisedAlarm>,
}

/// The alarms that were raised until now.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct DisarmedAnswer {
    /// The store's revision after it.
    revision: i64,
    /// The alarms.
    disarmed: Vec<RaisedAlarm>,
}

/// List the raised alarms.
#[utoipa::path(
    get,
    path = "/v1/alarms",
    tag = "management",
    responses(
        (status = 200, description = "the alarms", body = AlarmsAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn list(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let _permit = call.admit().await?;
    let (revision, alarms) = call.caller().alarms().await?;
    let alarms = alarms.into_iter().map(RaisedAlarm::of).collect();
    Ok(HttpResponse::Ok().json(AlarmsAnswer { revision, alarms }))
}

/// Disarm alarms.
///
/// All of them, or those of a kind or member. An alarm whose cause is still there may come back.
#[utoipa::path(
    delete,
    path = "/v1/alarms",
    tag = "management",
    params(
        ("alarm" = Option<String>, Query, description = "only alarms of this kind: NOSPACE or CORRUPT"),
        ("member_id" = Option<u64>, Query, description = "only alarms of this member"),
    ),
    responses(
        (status = 200, description = "what was disarmed", body = DisarmedAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    ),
    security(("cluster_secret" = []))
)]
pub(in crate::network) async fn disarm(call: Call) -> Result<HttpResponse, Failure> {
    call.caller().may_manage().await?;
    let query = call.query(&["alarm", "member_id"])?;
    let (kind, member) = (kind(&query)?, member(&query)?);
    let _permit = call.admit().await?;
    let (mut revision, raised) = call.caller().alarms().await?;
    let meant = |alarm: &Alarm| {
        kind.is_none_or(|kind| kind == alarm.kind) && member.is_none_or(|member| member == alarm.member)
    };
    let mut disarmed = Vec::new();
    for alarm in raised.into_iter().filter(meant) {
        revision = call.caller().set_alarm(alarm, false).await?.0;
        disarmed.push(RaisedAlarm::of(alarm));
    }
    Ok(HttpResponse::Ok().json(DisarmedAnswer { revision, disarmed }))
}

fn kind(query: &Query) -> Result<Option<AlarmKind>, Failure> {
    match query.bytes("alarm").map(AsRef::as_ref) {
        None => Ok(None),
        Some(b"NOSPACE") => Ok(Some(AlarmKind::NoSpace)),
        Some(b"CORRUPT") => Ok(Some(AlarmKind::Corrupt)),
        Some(_) => Err(Failure::invalid("alarm must be NOSPACE or CORRUPT")),
    }
}

/// Any number is a member here, for clients of etcd choose it freely.
fn member(query: &Query) -> Result<Option<u64>, Failure> {
    let Some(given) = query.bytes("member_id") else { return Ok(None) };
    let id = std::str::from_utf8(given).ok().and_then(|text| text.parse().ok());
    id.map(Some).ok_or_else(|| Failure::invalid("member_id must be a whole number"))
}
