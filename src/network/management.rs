//! Cluster management routes of the base API, and their v1 counterparts.
//!
//! They require the cluster secret, if one is configured, or a user with the `root` role once authentication
//! is enabled.

use std::collections::BTreeSet;

use actix_web::HttpResponse;
use kvorum_api::{FinalizeResponse, LeaderResponse, UpdateMemberResponse};
use kvorum_core::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::api::done;
use super::error::{ErrorResponse, HttpError};
use super::http::request::HttpRequestContext;
use crate::service::ClusterStatus;
use crate::service::SnapshotInfo;

/// Validates the syntax of a node address. Reachability is checked later.
fn check_addr(addr: &str) -> Result<(), HttpError> {
    let well_formed = addr.rsplit_once(':').is_some_and(|(host, port)| {
        let digits = port.bytes().all(|byte| byte.is_ascii_digit());
        let printable = host.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'/' && byte != b'@');
        !host.is_empty()
            && host.len() <= 255
            && printable
            && digits
            && port.parse::<u16>().is_ok_and(|port| port > 0)
    });
    if well_formed {
        Ok(())
    } else {
        let excerpt: String = addr.chars().take(64).collect();
        Err(HttpError::invalid(format!(
            "{excerpt:?} is not an address; use host:port, such as 10.0.0.1:21001"
        )))
    }
}

/// Bootstrap a cluster.
///
/// An empty list creates a single-node cluster.
#[utoipa::path(
    post,
    path = "/init",
    tag = "management",
    request_body(content = Vec<(u64, String)>, example = json!([[1, "10.0.0.1:21001"], [2, "10.0.0.2:21001"]])),
    responses(
        (status = 200, description = "the cluster was bootstrapped", body = String, content_type = "application/json", example = json!("Ok")),
        (status = 409, description = "the node already belongs to a cluster", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn init(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let members: Vec<(NodeId, String)> = ctx.json(&mut permit, r#"[] or [[1,"host:port"]]"#).await?;
    members.iter().try_for_each(|(_, addr)| check_addr(addr))?;
    if members.iter().map(|(id, _)| id).collect::<BTreeSet<_>>().len() < members.len() {
        return Err(HttpError::invalid("two members have the same id"));
    }
    ctx.caller().init(members).await?;
    Ok(done())
}

/// Add a learner.
///
/// Responds once the learner has caught up.
#[utoipa::path(
    post,
    path = "/add-learner",
    tag = "management",
    request_body(content = (u64, String), example = json!([2, "10.0.0.2:21001"])),
    responses(
        (status = 200, description = "added and caught up", body = String, content_type = "application/json", example = json!("Ok")),
        (status = 504, description = "added, but still catching up when the request timed out; replication continues", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn add_learner(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let (id, addr): (NodeId, String) = ctx.json(&mut permit, r#"[2,"host:port"]"#).await?;
    check_addr(&addr)?;
    ctx.caller().add_learner(id, addr).await?;
    Ok(done())
}

/// Set the voters.
///
/// Responds once the new membership is committed and joint consensus has ended.
#[utoipa::path(
    post,
    path = "/change-membership",
    tag = "management",
    request_body(content = Vec<u64>, example = json!([1, 2, 3])),
    params(("force" = Option<bool>, Query, description = "proceed even if voters are unreachable")),
    responses(
        (status = 200, description = "the new membership is committed", body = String, content_type = "application/json", example = json!("Ok")),
        (status = 409, description = "another membership change is in progress", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn change_membership(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    let force = ctx.query(&["force"])?.flag("force")?;
    let mut permit = ctx.admit().await?;
    let voters: BTreeSet<NodeId> = ctx.json(&mut permit, "[1,2,3]").await?;
    if voters.is_empty() {
        return Err(HttpError::invalid("a cluster needs voters; specify at least one"));
    }
    ctx.caller().change_membership(voters, force).await?;
    Ok(done())
}

/// A request to add a member.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewMember {
    /// Node ID, which must not be in use; fetched from the node if absent.
    #[serde(default)]
    id: Option<NodeId>,
    /// The address at which peers reach the node.
    #[schema(example = "10.0.0.4:21001")]
    addr: String,
    /// Promote the node to voter once it has caught up.
    #[serde(default)]
    promote: bool,
}

/// A member and its role.
#[derive(Serialize, ToSchema)]
pub(super) struct MemberResponse {
    /// Member ID.
    id: NodeId,
    /// `voter` or `learner`.
    role: &'static str,
}

/// The new address of a member.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewAddr {
    /// The new peer address, as `host:port`.
    addr: String,
}

/// Result of removing a member.
#[derive(Serialize, ToSchema)]
pub(super) struct RemoveMemberResponse {
    /// ID of the removed member.
    removed: NodeId,
}

/// A leadership transfer request.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Transfer {
    /// The voter to transfer leadership to; defaults to the healthy one of the highest priority.
    #[serde(default)]
    to: Option<NodeId>,
}

/// List members.
#[utoipa::path(
    get,
    path = "/v1/members",
    tag = "management",
    responses(
        (status = 200, description = "the members as the leader sees them", body = ClusterStatus),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(super) async fn members(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    let members = ctx.caller().members().await?;
    Ok(HttpResponse::Ok().json(members))
}

/// Add a learner or a voter.
///
/// Responds once the node has caught up and, if requested, has been promoted.
#[utoipa::path(
    post,
    path = "/v1/members",
    tag = "management",
    request_body = NewMember,
    responses(
        (status = 200, description = "added and caught up", body = MemberResponse),
        (status = 504, description = "added, but still catching up when the request timed out; replication continues", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn add_member(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let NewMember { id, addr, promote } = ctx.json(&mut permit, r#"{"id":4,"addr":"host:port"}"#).await?;
    check_addr(&addr)?;
    let (id, is_voter) = ctx.caller().add_member(id, addr, promote).await?;
    let role = if is_voter { "voter" } else { "learner" };
    Ok(HttpResponse::Ok().json(MemberResponse { id, role }))
}

/// Promote a learner to voter.
#[utoipa::path(
    post,
    path = "/v1/members/{id}/promote",
    tag = "management",
    params(("id" = u64, Path, description = "ID of the learner")),
    responses(
        (status = 200, description = "the member is now a voter", body = MemberResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn promote(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let id = ctx.path_number("id")?;
    let _permit = ctx.admit().await?;
    ctx.caller().promote(id).await?;
    Ok(HttpResponse::Ok().json(MemberResponse { id, role: "voter" }))
}

/// Update a member's address.
///
/// The new address takes effect once the member responds there. Passing the current address cancels a pending
/// update.
#[utoipa::path(
    patch,
    path = "/v1/members/{id}",
    tag = "management",
    params(("id" = u64, Path, description = "member ID")),
    request_body = NewAddr,
    responses(
        (status = 200, description = "the address was updated, or will be once the member responds there", body = UpdateMemberResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn update_member(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let id = ctx.path_number("id")?;
    let mut permit = ctx.admit().await?;
    let NewAddr { addr } = ctx.json(&mut permit, r#"{"addr":"host:port"}"#).await?;
    check_addr(&addr)?;
    let pending = ctx.caller().update_member(id, addr).await?;
    Ok(HttpResponse::Ok().json(UpdateMemberResponse { id, pending }))
}

/// Remove a member.
///
/// If a successor is given, it is promoted in the same membership change.
#[utoipa::path(
    delete,
    path = "/v1/members/{id}",
    tag = "management",
    params(
        ("id" = u64, Path, description = "member ID"),
        ("successor" = Option<u64>, Query, description = "ID of the learner to promote as its replacement"),
        ("force" = Option<bool>, Query, description = "proceed even if voters are unreachable"),
    ),
    responses(
        (status = 200, description = "the member was removed", body = RemoveMemberResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn remove_member(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    let query = ctx.query(&["successor", "force"])?;
    let successor = query.number("successor", 1)?.map(i64::unsigned_abs);
    let force = query.flag("force")?;
    let id = ctx.path_number("id")?;

    let _permit = ctx.admit().await?;
    match successor {
        Some(successor) => ctx.caller().replace_member(id, successor, force).await?,
        None => ctx.caller().remove_member(id, force).await?,
    }
    Ok(HttpResponse::Ok().json(RemoveMemberResponse { removed: id }))
}

/// Transfer leadership.
#[utoipa::path(
    post,
    path = "/v1/leader/transfer",
    tag = "management",
    request_body = Transfer,
    responses(
        (status = 200, description = "the new leader", body = LeaderResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn transfer_leader(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let Transfer { to } = ctx.json(&mut permit, r#"{} or {"to":2}"#).await?;
    let leader_id = ctx.caller().transfer_leader(to).await?;
    Ok(HttpResponse::Ok().json(LeaderResponse { leader_id }))
}

/// A switchover request.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Switchover {
    /// IDs of the learners that become the voters.
    #[schema(example = json!([4, 5, 6]))]
    voters: Vec<u64>,
}

/// Switch over to a standby.
///
/// The given learners become the voters, and the voters become learners. The request can be repeated safely.
#[utoipa::path(
    post,
    path = "/v1/members/switchover",
    tag = "management",
    request_body = Switchover,
    responses(
        (status = 200, description = "the new voter that leads", body = LeaderResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn switchover(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let Switchover { voters } = ctx.json(&mut permit, r#"{"voters":[4,5,6]}"#).await?;
    let leader_id = ctx.caller().switchover(voters.into_iter().collect()).await?;
    Ok(HttpResponse::Ok().json(LeaderResponse { leader_id }))
}

/// Finalize an upgrade.
///
/// Raises the feature level to the highest that all members support. Nodes can then no longer be rolled back.
#[utoipa::path(
    post,
    path = "/v1/upgrade/finalize",
    tag = "management",
    responses(
        (status = 200, description = "the feature level, which may be unchanged", body = FinalizeResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn finalize_upgrade(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    Ok(HttpResponse::Ok().json(FinalizeResponse { feature_level: ctx.caller().finalize_upgrade().await? }))
}

/// Build a snapshot on this node.
///
/// The Raft log entries covered by the snapshot are purged.
#[utoipa::path(
    post,
    path = "/v1/snapshot",
    tag = "management",
    responses(
        (status = 200, description = "the snapshot", body = SnapshotInfo,
            example = json!({"snapshot_id": "1-1-42", "log_id": {"term": 1, "node_id": 1, "index": 42}})),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(super) async fn build_snapshot(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    let snapshot = ctx.caller().build_snapshot().await?;
    Ok(HttpResponse::Ok().json(snapshot))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_must_be_host_and_port() {
        for good in ["127.0.0.1:1", "[::1]:21001", "node-1.example:65535"] {
            assert!(check_addr(good).is_ok(), "{good}");
        }
        for bad in
            ["", ":1", "host", "host:", "host:0", "host:65536", "host:+1", "a b:1", "http://a:1", "u@h:1"]
        {
            assert!(check_addr(bad).is_err(), "{bad}");
        }
    }
}
