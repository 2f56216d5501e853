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
mod config_check;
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
mod ping;
mod query;
mod quota;
mod range;
mod request;
mod session;
mod slow_requests;
mod sse;
mod stamp;
mod txn;
mod usage;
mod watch;

pub use alarm::{Alarm, Alarms, Disarmed};
pub use auth::{AuthStatus, Permission, PermissionCheck, PermissionType};
pub use backup::{ArchivePoint, ArchiveStatus, ArchiveWindow, Backup, TestRestore};
pub use batch::BatchResponse;
pub use builder::{Builder, Client, DEFAULT_TIMEOUT};
pub use changes::{ChangedKeys, Changes, ChangesOptions};
pub use cluster::{
    LogId, Member, MemberRole, Members, NodeRole, NodeStatus, SecurityWarning, Snapshot, VersionInfo,
};
pub use compact::Compacted;
pub use config_check::{BackupError, ConfigCheck, Mismatch, SettingValue};
pub use error::{Error, UnavailableCause};
pub use history::{Author, History, HistoryOptions, KeyVersion, RevisionLookup};
pub use item::{Item, insert_bytes};
pub use keep_alive::KeepAlive;
pub use kv::{
    Condition, Consistency, DeleteOptions, Deleted, Found, GetOptions, PutOptions, Written,
    new_idempotency_key,
};
pub use kvorum_client_tls::{Tls, TlsFault};
pub use lease::{Lease, LeaseStatus, Leases, Revoked};
pub use list::{Count, ListOptions, Page, Scan};
pub use lock::{Candidate, Leader, Observer, Ownership};
pub use quota::Quota;
pub use range::Range;
pub use session::Session;
pub use slow_requests::{SlowRequest, SlowRequests};
pub use txn::{
    Compare, Get, Operation, OperationResult, Put, Relation, SortBy, Target, Txn, TxnOptions, TxnResponse,
};
pub use usage::{DiskUsage, Usage, UsageEntry, UsageOptions, UsagePage};
pub use watch::{Event, EventKind, Watch, WatchMessage, WatchOptions};
