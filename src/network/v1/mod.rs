//! The handlers of the `/v1` HTTP API, one file for each resource.

pub(super) mod alarms;
pub(super) mod auth;
pub(super) mod backup;
pub(super) mod batch;
pub(super) mod changes;
pub(super) mod compaction;
pub(super) mod credentials;
pub(super) mod cursor;
pub(super) mod history;
pub(super) mod kv;
pub(super) mod lease_details;
pub(super) mod leases;
mod op_json;
pub(super) mod quotas;
pub(super) mod stamps;
pub(super) mod stats;
pub(super) mod txn;
pub(super) mod undo_plan;
pub(super) mod usage;
pub(super) mod watch;
