//! Clusters of real nodes: what they promise while nodes stop, die, freeze, are
//! cut off, join and leave.
//!
//! Most tests run the server's binary, one process for each node; the basics run
//! in this process too. See `support` for how nodes are started and watched.

// The attribute tells Clippy that helpers are test code as well.
#[cfg(test)]
mod access;
#[cfg(test)]
mod backup;
#[cfg(test)]
mod bursts;
#[cfg(test)]
mod catch_up;
#[cfg(test)]
mod cli;
#[cfg(test)]
mod config_mismatch;
#[cfg(test)]
mod damage;
#[cfg(test)]
mod descriptors;
#[cfg(test)]
mod disasters;
#[cfg(test)]
mod etcd_flags;
#[cfg(test)]
mod etcd_services;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod folder;
#[cfg(test)]
mod forming;
#[cfg(test)]
mod full_disk;
#[cfg(test)]
mod hazards;
#[cfg(test)]
mod http_api;
#[cfg(test)]
mod idempotency;
#[cfg(test)]
mod identity;
#[cfg(test)]
mod late_duplicates;
#[cfg(test)]
mod leases;
#[cfg(test)]
mod manual;
#[cfg(test)]
mod membership;
#[cfg(test)]
mod migrate;
#[cfg(test)]
mod moves;
mod partition;
#[cfg(test)]
mod peers;
#[cfg(test)]
mod ports;
#[cfg(test)]
mod readiness;
#[cfg(test)]
mod readme;
#[cfg(test)]
mod reads;
#[cfg(test)]
mod recover;
#[cfg(test)]
mod refill;
#[cfg(test)]
mod replace;
#[cfg(test)]
mod restore;
#[cfg(test)]
mod rollback;
#[cfg(test)]
mod secret;
#[cfg(test)]
mod setup;
#[cfg(test)]
mod single;
#[cfg(test)]
mod supervised;
#[cfg(test)]
#[path = "../support/mod.rs"]
mod support;
#[cfg(test)]
mod thefts;
#[cfg(test)]
mod tls;
#[cfg(test)]
mod turns;
#[cfg(test)]
mod undo;
