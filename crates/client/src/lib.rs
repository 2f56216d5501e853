//! A typed client for Kvorum's HTTP API. It is independent of Raft and of the storage format.
#![doc = include_str!("../README.md")]

mod alarm;
mod auth;
mod backup;
mod batch;
mod builder;
mod changes;
mod cluster;
mod cluster_id_check;
mod compact;
mod credentials;
mod endpoint;
mod error;
mod etcd_error;
mod history;
mod item;
mod keep_alive;
mod kv;
mod lease;
mod list;
mod lock;
mod loss;
mod password_file;
mod ping;
mod query;
mod quota;
mod range;
mod request;
mod session;
mod slow_requests;
mod sse;
mod stamp;
mod top;
mod txn;
mod usage;
mod watch;

pub use auth::{AuthStatus, Permission, PermissionType};
pub use backup::Backup;
pub use builder::{Builder, Client, DEFAULT_TIMEOUT};
pub use changes::{ChangedKeys, Changes, ChangesOptions};
pub use error::{Error, UnavailableCause};
pub use history::{Author, History, HistoryOptions, KeyVersion, RevisionLookup};
#[doc(inline)]
pub use item::{Item, insert_bytes};
pub use keep_alive::KeepAlive;
pub use kv::{Condition, Consistency, DeleteOptions, Found, GetOptions, PutOptions, new_idempotency_key};
#[doc(inline)]
pub use kvorum_api::{
    Advice, AlarmsResponse as Alarms, ArchiveInspection, ArchivePoint, ArchiveWindow, ArchiverStatus,
    BackupHealth, BackupStatus as ArchiveStatus, BatchResponse, CanResponse as PermissionCheck,
    ClusterStatus as Members, CompactResponse as Compacted, CompareOperator as Relation, ConfigCheck,
    CountResponse as Count, DeleteResponse as Deleted, DisarmResponse as Disarmed, DiskUsage, ErrorCode,
    LeaseTtlResponse as Lease, LeasesResponse as Leases, LogPosition as LogId, LogoutResponse as Logout,
    MemberBackupError as BackupError, MemberRole, MemberStatus as Member, Mismatch, NodeRole,
    PutResponse as Written, RaisedAlarm as Alarm, RevokeResponse as Revoked, SecurityWarning, SettingValue,
    Severity, SnapshotInfo as Snapshot, SortTarget as SortBy, Status as NodeStatus, TestRestore,
    VersionResponse as VersionInfo,
};
#[doc(inline)]
pub use kvorum_api::{LoadCounts, TopBy, TopMember};
pub use kvorum_client_tls::{Tls, TlsFault};
pub use lease::{LeaseDetail, LeaseDetails, LeaseStatus};
pub use list::{ListOptions, Page, Scan};
pub use lock::{Candidate, HOLD_SUFFIX, Leader, LockOptions, Observer, Ownership};
pub use loss::{Loss, LossCause};
pub use password_file::PasswordFile;
pub use quota::Quota;
pub use range::Range;
pub use session::Session;
pub use slow_requests::{SlowRequest, SlowRequests};
pub use top::{Top, TopName, TopRow};
pub use txn::{Compare, Get, Operation, OperationResult, Put, Target, Txn, TxnOptions, TxnResponse};
pub use usage::{Usage, UsageEntry, UsageOptions, UsagePage};
pub use watch::{Event, EventKind, Watch, WatchMessage, WatchOptions};
