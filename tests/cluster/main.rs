//! Integration tests of clusters of real nodes: their guarantees while nodes stop, crash, pause, are
//! partitioned, join and leave.
//!
//! Most tests run the server binary, one process per node. The basic ones also run in-process. See `support`
//! for how nodes are started and monitored.

// The attribute tells Clippy that the helpers are test code too.
#[cfg(test)]
mod apply;
#[cfg(test)]
mod archive_target;
#[cfg(test)]
mod auth;
#[cfg(test)]
mod backup;
#[cfg(test)]
mod backup_verdict;
#[cfg(test)]
mod bootstrap;
#[cfg(test)]
mod bursts;
#[cfg(test)]
mod catch_up;
#[cfg(test)]
mod cli;
#[cfg(test)]
mod cluster_secret;
#[cfg(test)]
mod config_mismatch;
#[cfg(test)]
mod configuration_guide;
#[cfg(test)]
mod corruption;
#[cfg(test)]
mod credential_leaks;
#[cfg(test)]
mod data_dir;
#[cfg(test)]
mod disaster_recovery;
#[cfg(test)]
mod docs;
#[cfg(test)]
mod empty_node;
#[cfg(test)]
mod etcd_flags;
#[cfg(test)]
mod etcd_services;
#[cfg(test)]
mod export_directory;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod fd_limit;
#[cfg(test)]
mod fencing;
#[cfg(test)]
mod format_fixtures;
#[cfg(test)]
mod full_disk;
#[cfg(test)]
mod get_wait;
#[cfg(test)]
mod http_api;
#[cfg(test)]
mod idempotency;
#[cfg(test)]
mod import;
#[cfg(test)]
mod isolation;
#[cfg(test)]
mod large_data;
#[cfg(test)]
mod late_duplicates;
#[cfg(test)]
mod lease_list;
#[cfg(test)]
mod leases;
#[cfg(test)]
mod line_diffs;
#[cfg(test)]
mod locks;
#[cfg(test)]
mod membership;
#[cfg(test)]
mod migrate;
#[cfg(test)]
mod old_cluster;
#[cfg(test)]
mod ordinary_loads;
#[cfg(test)]
mod output_files;
#[cfg(test)]
mod partition;
#[cfg(test)]
mod peers;
#[cfg(test)]
mod prefixes;
#[cfg(test)]
mod printed_text;
#[cfg(test)]
mod raft_safety;
#[cfg(test)]
mod readiness;
#[cfg(test)]
mod readme;
#[cfg(test)]
mod reads;
#[cfg(test)]
mod recover;
#[cfg(test)]
mod replace;
#[cfg(test)]
mod request_limits;
#[cfg(test)]
mod restore;
#[cfg(test)]
mod retired_leases;
#[cfg(test)]
mod rollback;
#[cfg(test)]
mod runbooks;
#[cfg(test)]
mod saved_files;
#[cfg(test)]
mod sd_notify;
#[cfg(test)]
mod setup;
#[cfg(test)]
mod single_node;
#[cfg(test)]
mod slow_requests;
#[cfg(test)]
mod split_brain;
mod standby;
#[cfg(test)]
mod status_wait;
#[cfg(test)]
#[path = "../support/mod.rs"]
mod support;
#[cfg(test)]
mod tls;
#[cfg(test)]
mod tokens_and_limits;
#[cfg(test)]
mod top;
#[cfg(test)]
mod ttl_put;
#[cfg(test)]
mod typos;
#[cfg(test)]
mod undo;
#[cfg(test)]
mod undo_plan;
#[cfg(test)]
mod update_address;
#[cfg(test)]
mod upgrade;
#[cfg(test)]
mod watch_command;
#[cfg(test)]
mod wrong_port;
