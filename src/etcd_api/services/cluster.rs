//! The Cluster service: lists and changes members in etcd's terms.
//!
//! A member is described by its attributes, or otherwise by one peer URL and one client URL. An unstarted
//! member has neither a name nor client URLs, as in etcd.
//! As everywhere else, changes require the cluster secret if there is one.

use std::time::Duration;

use hyper::http::uri::Authority;
use kvorum_api::ErrorCode;
use kvorum_core::command::{MemberAttributes, dial_addr};
use kvorum_core::error::Error;
use kvorum_core::{NodeId, grpc_status};
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::cluster_server::Cluster;
use tonic::{Request, Response, Status};

use super::Context;
use super::context::{Reply, Services};
use crate::service::{Caller, ClusterMember, Consistency};

/// How long the member listing after a change waits for the leader.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the response header for this service. As in etcd, it has no revision.
fn header(context: &Context) -> pb::ResponseHeader {
    context.header(0)
}

/// Registers a member, which the leader admits once it responds.
async fn add_unstarted_member(
    context: &Context,
    caller: &Caller,
    PeerUrls { urls, addr }: PeerUrls,
    is_learner: bool,
) -> Reply<pb::MemberAddResponse> {
    let (id, attributes) = caller.add_unstarted_member(urls, !is_learner).await.map_err(|error| {
        // The reason is passed on, because etcd has no equivalent message.
        if let Error::Unavailable { reason, .. } = error {
            return Status::unavailable(format!("etcdserver: {reason}"));
        }
        membership_status(&error, || grpc_status::from_error(&error))
    })?;
    let added = ClusterMember {
        id,
        addr,
        client_addr: None,
        is_learner,
        is_started: false,
        attributes: Some(attributes),
    };
    Ok(Response::new(pb::MemberAddResponse {
        header: Some(header(context)),
        member: Some(member(caller, added.clone())),
        members: members_after(caller, Change::Added(added)).await,
    }))
}

/// Returns the members after `change`. Never fails, because the change is already committed.
async fn members_after(caller: &Caller, change: Change) -> Vec<pb::Member> {
    // A node that has removed itself may receive no further updates.
    let listed = if change.removes(caller.node_id()) {
        None
    } else {
        let listing = caller.member_list(Consistency::Linearizable);
        tokio::time::timeout(LIST_TIMEOUT, listing).await.ok().and_then(Result::ok)
    };
    let members = if let Some(members) = listed {
        members
    } else {
        let mut known = caller.member_list(Consistency::Local).await.unwrap_or_default();
        change.apply_to(&mut known);
        known
    };
    members.into_iter().map(|it| member(caller, it)).collect()
}

/// A committed membership change.
enum Change {
    Added(ClusterMember),
    Promoted(NodeId),
    Removed(NodeId),
}

impl Change {
    fn removes(&self, node: NodeId) -> bool {
        matches!(self, Self::Removed(id) if *id == node)
    }

    /// Applies the change to a member list that may not reflect it yet.
    fn apply_to(self, members: &mut Vec<ClusterMember>) {
        match self {
            Self::Added(added) => {
                if let Some(known) = members.iter_mut().find(|member| member.id == added.id) {
                    known.is_learner = added.is_learner;
                } else {
                    members.push(added);
                    members.sort_by_key(|member| member.id);
                }
            }
            Self::Promoted(id) => {
                for member in members.iter_mut().filter(|member| member.id == id) {
                    member.is_learner = false;
                }
            }
            Self::Removed(id) => members.retain(|member| member.id != id),
        }
    }
}

fn member(caller: &Caller, member: ClusterMember) -> pb::Member {
    let ClusterMember { id, addr, client_addr, is_learner, is_started, attributes } = member;
    let MemberAttributes { name, peer_urls, client_urls, .. } =
        attributes.unwrap_or_else(|| MemberAttributes {
            name: format!("node-{id}"),
            peer_urls: vec![caller.peer_url(&addr)],
            client_urls: client_addr.iter().map(|addr| caller.client_url(addr)).collect(),
            ..MemberAttributes::default()
        });
    let (name, client_urls) = if is_started { (name, client_urls) } else { Default::default() };
    pb::Member { id, name, peer_ur_ls: peer_urls, client_ur_ls: client_urls, is_learner }
}

fn bad_urls() -> Status {
    Status::invalid_argument("etcdserver: given member URLs are invalid")
}

fn member_not_found() -> Status {
    Status::not_found("etcdserver: member not found")
}

fn peer_url_exists() -> Status {
    Status::failed_precondition("etcdserver: Peer URLs already exists")
}

fn not_enough_started() -> Status {
    Status::failed_precondition("etcdserver: re-configuration failed due to not enough started members")
}

/// The peer URLs of a request.
struct PeerUrls {
    /// Sorted, as etcd stores them.
    urls: Vec<String>,
    /// The address of the first that can be dialed.
    addr: String,
}

impl PeerUrls {
    /// # Errors
    /// `InvalidArgument` if a URL is malformed, or none can be dialed.
    fn parse(given: &[String]) -> Result<Self, Status> {
        let mut urls: Vec<_> = given.iter().map(|url| url.trim().to_owned()).collect();
        urls.sort();
        urls.dedup();
        if urls.is_empty() || !urls.iter().all(|url| is_valid_url(url)) {
            return Err(bad_urls());
        }
        let addr = urls.iter().find_map(|url| dial_addr(url)).ok_or_else(|| {
            Status::invalid_argument(
                "etcdserver: peers cannot use unix:// or unixs://; give an http:// or https:// URL",
            )
        })?;
        Ok(Self { urls, addr })
    }

    fn overlaps(&self, member: &ClusterMember) -> bool {
        self.urls.iter().filter_map(|url| dial_addr(url)).any(|addr| member.is_at(&addr))
    }
}

/// Returns whether `url` names a Unix socket, or a host and a port and nothing else.
fn is_valid_url(url: &str) -> bool {
    match url.split_once("://") {
        Some(("unix" | "unixs", path)) => !path.is_empty(),
        Some(("http" | "https", rest)) => rest.parse::<Authority>().is_ok_and(|authority| {
            !rest.contains('@')
                && !authority.host().is_empty()
                && authority.port_u16().is_some_and(|port| port > 0)
        }),
        Some(_) | None => false,
    }
}

/// Converts a failed membership change to etcd's status. `invalid` provides the status for
/// [`Error::Invalid`].
fn membership_status(error: &Error, invalid: impl FnOnce() -> Status) -> Status {
    if let Error::NotFound(_) = error {
        member_not_found()
    } else if let Error::Invalid(_) = error {
        invalid()
    } else if let Error::Conflict { code: ErrorCode::NoQuorum, .. } = error {
        not_enough_started()
    } else {
        grpc_status::from_error(error)
    }
}

/// Returns the length of a member's name and URLs. The rest of it is small.
fn text_bytes(member: &pb::Member) -> usize {
    member.peer_ur_ls.iter().chain(&member.client_ur_ls).chain([&member.name]).map(String::len).sum()
}

#[tonic::async_trait]
impl Cluster for Services {
    async fn member_list(&self, request: Request<pb::MemberListRequest>) -> Reply<pb::MemberListResponse> {
        let caller = self.context.caller(&request);
        let consistency =
            if request.into_inner().linearizable { Consistency::Linearizable } else { Consistency::Local };
        let read = || async {
            let listed = caller.member_list(consistency).await?;
            let members: Vec<_> = listed.into_iter().map(|it| member(&caller, it)).collect();
            let bytes = members.iter().map(text_bytes).sum();
            Ok::<_, Status>((members, bytes))
        };
        let (members, reservation) =
            caller.build_response(kvorum_core::auth::Request::ClusterInfo, read).await?;
        let response = pb::MemberListResponse { header: Some(header(&self.context)), members };
        Ok(super::with_reservation(response, reservation))
    }

    async fn member_add(&self, request: Request<pb::MemberAddRequest>) -> Reply<pb::MemberAddResponse> {
        let caller = self.context.caller(&request);
        caller.may_manage().await?;

        let request = request.into_inner();
        let given = PeerUrls::parse(&request.peer_ur_ls)?;
        let members = caller.member_list(Consistency::Linearizable).await?;
        if members.iter().any(|member| given.overlaps(member)) {
            return Err(peer_url_exists());
        }

        let addr = given.addr.clone();
        // The leader must know the URLs before it can dial, unless the address says it all.
        if given.urls.len() > 1
            || (self.context.etcd_flags().is_some() && given.urls != [caller.peer_url(&addr)])
        {
            return add_unstarted_member(&self.context, &caller, given, request.is_learner).await;
        }

        // Ask the node at that address for its ID. If there is none yet, register the member for it to start later.
        let to_status = |error: Error| membership_status(&error, || grpc_status::from_error(&error));
        let id = match caller.identify(&addr).await {
            Ok(peer) if !peer.has_served || members.iter().any(|it| it.id == peer.node_id) => peer.node_id,
            // No node is running at that address, except perhaps a removed one that is about to exit.
            Ok(_) | Err(Error::Unavailable { .. }) => {
                return add_unstarted_member(&self.context, &caller, given, request.is_learner).await;
            }
            Err(error) => return Err(to_status(error)),
        };
        if members.iter().any(|member| member.id == id) {
            return Err(Status::failed_precondition("etcdserver: member ID already exist"));
        }

        let is_learner = request.is_learner;
        let result = caller.add_member(Some(id), addr.clone(), !is_learner).await;
        let is_started = result.is_ok();
        if let Err(error) = result {
            // The addition has succeeded even if the member has not caught up, or its promotion has to wait.
            let members = caller.member_list(Consistency::Linearizable).await.unwrap_or_default();
            if !members.iter().any(|it| it.id == id && it.is_at(&addr) && it.is_learner == is_learner) {
                return Err(to_status(error));
            }
        }

        let added = ClusterMember { id, addr, client_addr: None, is_learner, is_started, attributes: None };
        Ok(Response::new(pb::MemberAddResponse {
            header: Some(header(&self.context)),
            member: Some(member(&caller, added.clone())),
            members: members_after(&caller, Change::Added(added)).await,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Reply<pb::MemberRemoveResponse> {
        let caller = self.context.caller(&request);
        caller.may_manage().await?;
        let id = request.into_inner().id;
        let removed = caller.remove_member(id, false).await;
        // The only invalid removal is that of the last voter.
        removed.map_err(|error| membership_status(&error, not_enough_started))?;
        let members = members_after(&caller, Change::Removed(id)).await;
        Ok(Response::new(pb::MemberRemoveResponse { header: Some(header(&self.context)), members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Reply<pb::MemberUpdateResponse> {
        let caller = self.context.caller(&request);
        caller.may_manage().await?;
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let members = caller.member_list(Consistency::Linearizable).await?;
        let known = members.iter().find(|member| member.id == id).ok_or_else(member_not_found)?;
        let given = PeerUrls::parse(&peer_ur_ls)?;
        if members.iter().any(|member| member.id != id && given.overlaps(member)) {
            return Err(peer_url_exists());
        }
        let updated = if known.attributes.is_some() {
            caller.update_peer_urls(id, given.urls).await
        } else if given.urls.len() == 1 {
            caller.update_member(id, given.addr).await.map(drop)
        } else {
            let message = "etcdserver: a member started with `kvorum serve` can have only one peer URL";
            return Err(Status::invalid_argument(message));
        };
        updated.map_err(|error| membership_status(&error, bad_urls))?;
        let members = caller.member_list(Consistency::Linearizable).await?;
        let members = members.into_iter().map(|it| member(&caller, it)).collect();
        Ok(Response::new(pb::MemberUpdateResponse { header: Some(header(&self.context)), members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Reply<pb::MemberPromoteResponse> {
        let caller = self.context.caller(&request);
        caller.may_manage().await?;
        let id = request.into_inner().id;
        let known = caller.member_list(Consistency::Local).await?;
        if let Some(unstarted) = known.iter().find(|member| member.id == id && member.is_pending()) {
            return Err(if unstarted.is_learner { not_in_sync() } else { not_a_learner() });
        }
        match caller.promote(id).await {
            Err(Error::CatchUp { .. }) => return Err(not_in_sync()),
            promoted => promoted.map_err(|error| membership_status(&error, not_a_learner))?,
        }
        let members = members_after(&caller, Change::Promoted(id)).await;
        Ok(Response::new(pb::MemberPromoteResponse { header: Some(header(&self.context)), members }))
    }
}

fn not_in_sync() -> Status {
    Status::failed_precondition("etcdserver: can only promote a learner member which is in sync with leader")
}

fn not_a_learner() -> Status {
    Status::failed_precondition("etcdserver: can only promote a learner member")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_must_be_plain_and_include_one_for_tcp() {
        let addr = |urls: &[&str]| {
            PeerUrls::parse(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>())
                .map(|given| given.addr)
                .map_err(|status| status.message().to_owned())
        };
        assert_eq!(addr(&["http://10.0.0.4:2380"]).as_deref(), Ok("10.0.0.4:2380"));
        assert_eq!(addr(&[" http://node-4:2380 "]).as_deref(), Ok("node-4:2380"));
        assert_eq!(addr(&["http://[::1]:2380"]).as_deref(), Ok("[::1]:2380"));
        assert_eq!(addr(&["https://node-4:2380"]).as_deref(), Ok("node-4:2380"));
        let bad = Err("etcdserver: given member URLs are invalid");
        for url in [
            "",
            "node-4:2380",
            "http://node-4",
            "http://node-4:0",
            "http://:2380",
            "http://node-4:2380/",
            "http://node-4:2380/path",
            "http://node-4:2380?a=b",
            "http://me@node-4:2380",
            "http://node-4:99999",
            "nonsense",
            "http://a b:1",
        ] {
            assert_eq!(addr(&[url]).as_deref().map_err(String::as_str), bad, "{url:?}");
        }
        assert_eq!(addr(&[]).as_deref().map_err(String::as_str), bad);
        assert_eq!(addr(&["unix://a:1", "http://c:1", "http://b:1"]).as_deref(), Ok("b:1"));
        assert!(addr(&["unix://a:1"]).unwrap_err().contains("cannot use unix://"));
    }

    #[test]
    fn change_is_applied_to_stale_member_list() {
        let member = |id, is_learner| {
            let addr = format!("10.0.0.{id}:2380");
            ClusterMember { id, addr, client_addr: None, is_learner, is_started: true, attributes: None }
        };
        let after = |change: Change| {
            let mut members = vec![member(1, false), member(3, true)];
            change.apply_to(&mut members);
            members.iter().map(|member| (member.id, member.is_learner)).collect::<Vec<_>>()
        };
        assert_eq!(after(Change::Added(member(2, true))), [(1, false), (2, true), (3, true)]);
        assert_eq!(after(Change::Added(member(3, false))), [(1, false), (3, false)]);
        assert_eq!(after(Change::Promoted(3)), [(1, false), (3, false)]);
        assert_eq!(after(Change::Removed(1)), [(3, true)]);
        assert_eq!(after(Change::Removed(2)), [(1, false), (3, true)]);
    }

    #[test]
    fn membership_errors_map_to_etcd_statuses() {
        let convert = |error: Error| {
            let status = membership_status(&error, not_a_learner);
            (status.code(), status.message().to_owned())
        };
        assert_eq!(
            convert(Error::NotFound("node 7 is not a member".to_owned())),
            (tonic::Code::NotFound, "etcdserver: member not found".to_owned())
        );
        assert_eq!(
            convert(Error::Invalid("node 7 is already a voter".to_owned())),
            (tonic::Code::FailedPrecondition, "etcdserver: can only promote a learner member".to_owned())
        );
        let no_quorum = Error::Conflict { code: ErrorCode::NoQuorum, message: "start them".to_owned() };
        assert_eq!(
            convert(no_quorum),
            (
                tonic::Code::FailedPrecondition,
                "etcdserver: re-configuration failed due to not enough started members".to_owned()
            )
        );
        let other = Error::Conflict { code: ErrorCode::WrongNode, message: "it is another".to_owned() };
        assert_eq!(convert(other).0, tonic::Code::FailedPrecondition);
    }
}
