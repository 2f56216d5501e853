//! The Maintenance service: status, hashes, leadership transfer and snapshots of the receiving node.
//!
//! Alarms are cluster-wide: any node can raise, disarm and list them. Hashes cover the history of changes and are
//! comparable only between Kvorum nodes.

use kvorum_api::ErrorCode;
use kvorum_core::command::{Alarm, AlarmKind};
use kvorum_core::error::Error;
use kvorum_core::grpc_status;
use kvorum_etcd_proto::etcdserverpb as pb;
use kvorum_etcd_proto::etcdserverpb::alarm_request::AlarmAction;
use kvorum_etcd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use kvorum_etcd_proto::etcdserverpb::maintenance_server::Maintenance;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::context::{Reply, Services};
use super::snapshot;
use crate::etcd_api::ETCD_VERSION;
use crate::service::Caller;

/// The compact revision reported if the store has never been compacted.
const NEVER_COMPACTED: i64 = -1;

/// Returns the revision and the active alarms, filtered by `kind` if given.
async fn alarms(caller: &Caller, kind: Option<AlarmKind>) -> Result<(i64, Vec<Alarm>), Status> {
    let (revision, mut alarms) = caller.alarms().await?;
    alarms.retain(|alarm| kind.is_none_or(|kind| alarm.kind == kind));
    Ok((revision, alarms))
}

/// Raises or disarms `alarm`. Returns the revision, and the alarm if it is or was active.
async fn set_alarm(caller: &Caller, alarm: Alarm, action: AlarmAction) -> Result<(i64, Vec<Alarm>), Status> {
    let raised = action == AlarmAction::Activate;
    let (revision, was_raised) = caller.set_alarm(alarm, raised).await?;
    Ok((revision, if raised || was_raised { vec![alarm] } else { Vec::new() }))
}

/// Validates a downgrade to `version`, and returns the current cluster version.
fn validate_downgrade(version: &str) -> Result<String, Status> {
    let target = minor_version(version)
        .ok_or_else(|| Status::invalid_argument("etcdserver: wrong downgrade target version format"))?;
    let (major, minor) = minor_version(ETCD_VERSION).expect("the served etcd version is valid");
    if minor.checked_sub(1).map(|below| (major, below)) != Some(target) {
        return Err(Status::invalid_argument("etcdserver: invalid downgrade target version"));
    }
    Ok(cluster_version())
}

/// Returns the served etcd version without its patch number.
fn cluster_version() -> String {
    let (major, minor) = minor_version(ETCD_VERSION).expect("the served etcd version is valid");
    format!("{major}.{minor}")
}

/// Parses the alarm type of a request. `None` means any alarm or no alarm, depending on the action.
fn alarm_kind(alarm: i32) -> Result<Option<AlarmKind>, Status> {
    match pb::AlarmType::try_from(alarm) {
        Ok(pb::AlarmType::None) => Ok(None),
        Ok(pb::AlarmType::Nospace) => Ok(Some(AlarmKind::NoSpace)),
        Ok(pb::AlarmType::Corrupt) => Ok(Some(AlarmKind::Corrupt)),
        Err(_) => Err(Status::invalid_argument("etcdserver: unknown alarm")),
    }
}

fn alarm_member(Alarm { kind, member }: Alarm) -> pb::AlarmMember {
    let alarm = match kind {
        AlarmKind::NoSpace | AlarmKind::LowDisk | AlarmKind::QuorumLowDisk => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember { member_id: member, alarm: alarm.into() }
}

/// Formats an alarm for a status's `errors`, in protobuf text format, which omits zero values.
fn alarm_text(Alarm { kind, member }: Alarm) -> String {
    if member == 0 { format!("alarm:{kind}") } else { format!("memberID:{member} alarm:{kind}") }
}

/// Parses the major and minor of a version with two or three components. A third may have a suffix.
fn minor_version(version: &str) -> Option<(u64, u64)> {
    let number = |text: &str| -> Option<u64> {
        if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
    };

    let plain = version.split(['-', '+']).next()?;
    let mut parts = plain.split('.');
    let major = parts.next()?;
    let minor = parts.next()?;
    let patch = parts.next();
    if parts.next().is_some() || (patch.is_none() && plain.len() < version.len()) {
        return None;
    }

    number(patch.unwrap_or("0"))?;
    Some((number(major)?, number(minor)?))
}

/// Converts a byte count to etcd's signed type, saturating.
fn size(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Folds a hash into the 32 bits that etcd's responses hold. Never returns zero, as an empty store otherwise
/// would, because JSON omits zero values.
fn fold_hash(hash: u64) -> u32 {
    ((hash ^ (hash >> 32)) as u32).max(1)
}

#[tonic::async_trait]
impl Maintenance for Services {
    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> Reply<pb::AlarmResponse> {
        let caller = self.context.idempotent_caller(&request)?;
        let pb::AlarmRequest { action, member_id: member, alarm } = *request.get_ref();
        let action =
            AlarmAction::try_from(action).map_err(|_| Status::unknown("etcdserver: unknown method"))?;
        let kind = alarm_kind(alarm)?;
        let (revision, alarms) = match (action, kind) {
            (AlarmAction::Get, kind) => alarms(&caller, kind).await?,
            (AlarmAction::Activate | AlarmAction::Deactivate, kind) => {
                caller.may_manage().await?;
                match kind {
                    Some(kind) => set_alarm(&caller, Alarm { kind, member }, action).await?,
                    // The alarm type `NONE` has nothing to raise or disarm.
                    None => (self.context.service().revision(), Vec::new()),
                }
            }
        };
        let header = Some(self.context.header(revision));
        let alarms = alarms.into_iter().map(alarm_member).collect();
        // `kvorum migrate` uses only this API, and gets its stamps here.
        Ok(self.context.stamped(Response::new(pb::AlarmResponse { header, alarms })))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> Reply<pb::StatusResponse> {
        let node_status = self.context.caller(&request).status().await?;
        let no_leader = node_status.leader_id.is_none().then(|| "etcdserver: no leader".to_owned());
        let alarms = self.context.service().known_alarms();
        let etcd_metrics = self.context.service().etcd_metrics();
        let db_size = size(etcd_metrics.total_bytes);
        let db_size_quota = size(etcd_metrics.max_bytes);

        Ok(Response::new(pb::StatusResponse {
            header: Some(self.context.current_header()),
            version: ETCD_VERSION.to_owned(),
            db_size,
            leader: node_status.leader_id.unwrap_or(0),
            raft_index: node_status.committed_index.unwrap_or(0),
            raft_term: node_status.term,
            raft_applied_index: node_status.applied_index.unwrap_or(0),
            errors: no_leader.into_iter().chain(alarms.into_iter().map(alarm_text)).collect(),
            db_size_in_use: size(etcd_metrics.used_bytes),
            is_learner: node_status.role == kvorum_api::NodeRole::Learner,
            storage_version: ETCD_VERSION.to_owned(),
            db_size_quota,
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    async fn defragment(&self, request: Request<pb::DefragmentRequest>) -> Reply<pb::DefragmentResponse> {
        self.context.caller(&request).defragment().await.map_err(|error| {
            // etcd's text for a timeout would hide what the node lacks.
            if let Error::StillRunning(reason) = &error {
                return Status::aborted(format!("etcdserver: {reason}"));
            }
            error.into()
        })?;
        // etcd's response has no header either.
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<pb::HashRequest>) -> Reply<pb::HashResponse> {
        let hashed = self.context.caller(&request).hash_at(0).await?;
        let header = Some(self.context.header(hashed.revision));
        Ok(Response::new(pb::HashResponse { header, hash: fold_hash(hashed.hash) }))
    }

    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> Reply<pb::HashKvResponse> {
        let caller = self.context.caller(&request);
        let requested = request.into_inner().revision;
        let hashed = caller.hash_at(requested).await?;
        let header = match requested {
            // The header must have the revision that was hashed.
            0 => self.context.header(hashed.revision),
            _ => self.context.current_header(),
        };
        Ok(Response::new(pb::HashKvResponse {
            header: Some(header),
            hash: fold_hash(hashed.hash),
            compact_revision: if hashed.compacted > 0 { hashed.compacted } else { NEVER_COMPACTED },
            hash_revision: hashed.revision,
        }))
    }

    type SnapshotStream = BoxStream<pb::SnapshotResponse>;

    async fn snapshot(&self, request: Request<pb::SnapshotRequest>) -> Reply<Self::SnapshotStream> {
        let caller = self.context.caller(&request);
        let export = caller.etcd_export().await?;
        Ok(Response::new(snapshot::stream(export, caller.for_stream())))
    }

    async fn move_leader(&self, request: Request<pb::MoveLeaderRequest>) -> Reply<pb::MoveLeaderResponse> {
        let caller = self.context.caller(&request);
        caller.may_manage().await?;
        if !self.context.service().is_leader() {
            return Err(Status::failed_precondition("etcdserver: not leader"));
        }
        match caller.transfer_leader(Some(request.into_inner().target_id)).await {
            // etcd's response has no header either.
            Ok(_) => Ok(Response::new(pb::MoveLeaderResponse { header: None })),
            Err(Error::Conflict { code: ErrorCode::NotAVoter, .. }) => {
                Err(Status::failed_precondition("etcdserver: bad leader transferee"))
            }
            Err(
                Error::StillRunning(_)
                | Error::CatchUp { .. }
                | Error::Conflict { code: ErrorCode::UnreachableSuccessor, .. },
            ) => Err(Status::unknown("etcdserver: request timed out, leader transfer took too long")),
            Err(error) => Err(grpc_status::from_error(&error)),
        }
    }

    async fn downgrade(&self, request: Request<pb::DowngradeRequest>) -> Reply<pb::DowngradeResponse> {
        self.context.caller(&request).may_manage().await?;
        let request = request.into_inner();
        let version = match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate) => validate_downgrade(&request.version)?,
            Ok(DowngradeAction::Enable) => {
                validate_downgrade(&request.version)?;
                return Err(Status::unimplemented(
                    "etcdserver: etcd cannot read Kvorum's storage format; migrate the data with a snapshot",
                ));
            }
            // Since 3.6, etcd succeeds even if no downgrade is in progress.
            Ok(DowngradeAction::Cancel) => cluster_version(),
            Err(_) => return Err(Status::unknown("etcdserver: unknown method")),
        };
        let header = Some(self.context.current_header());
        Ok(Response::new(pb::DowngradeResponse { header, version }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downgrade_accepts_only_previous_minor_version() {
        let error = |version: &str| validate_downgrade(version).unwrap_err();
        for version in ["3.6", "3.6.0", "3.6.12", "3.6.0-rc.1", "3.6.1+meta"] {
            assert_eq!(validate_downgrade(version).unwrap(), "3.7", "{version:?}");
        }
        for version in ["3.7", "3.7.0", "3.5.0", "3.8.0", "2.6.0", "4.6"] {
            let error = error(version);
            assert_eq!(error.message(), "etcdserver: invalid downgrade target version", "{version:?}");
        }
        for version in ["", "3", "3.", "x.y.z", "3.6.0.0", "v3.6.0", "3.-6", "3.6-rc", "3..6"] {
            let error = error(version);
            assert_eq!(error.message(), "etcdserver: wrong downgrade target version format", "{version:?}");
            assert_eq!(error.code(), tonic::Code::InvalidArgument);
        }
    }

    #[test]
    fn alarms_are_formatted_as_protobuf_text() {
        let text = |kind, member| alarm_text(Alarm { kind, member });
        assert_eq!(text(AlarmKind::NoSpace, 7), "memberID:7 alarm:NOSPACE");
        assert_eq!(text(AlarmKind::Corrupt, 0), "alarm:CORRUPT");
        assert_eq!(alarm_kind(3).unwrap_err().code(), tonic::Code::InvalidArgument);
    }

    #[test]
    fn folded_hash_uses_both_halves_and_is_nonzero() {
        assert_eq!(fold_hash(0x0000_0002_0000_0000), 2);
        assert_eq!(fold_hash(0x0000_0000_0000_0002), 2);
        assert_eq!(fold_hash(0), 1);
        assert_eq!(fold_hash(0xffff_ffff_0000_0000), u32::MAX);
    }
}
