//! Deterministic simulation: runs a whole Kvorum cluster on one thread, from one seed.
//!
//! A run starts three or five nodes and drives client workloads while machines lose power, links fail and
//! operators intervene. Time is simulated: when all tasks are idle, the clock jumps to the next timer, so a
//! minute takes milliseconds. All randomness derives from the seed, so a failing run can be replayed step by
//! step.
//!
//! **Real:** the node. That is Openraft, the log store with its group commit, the state machine, snapshots
//! and generations, the MVCC engine, inbound message validation, peer messages and their encoding, the
//! service (proposer, forwarder, read index, leases and their clock, membership) and watches.
//!
//! **Simulated:** everything below and around it.
//! - RocksDB, by a crate with the same interface (`rocksdb/`) that keeps data in memory and, on a crash,
//!   loses what RocksDB may lose. Kvorum's own files (identity, `CURRENT`, snapshots) are real files on a
//!   tmpfs; they are written atomically and lose nothing.
//! - The network. `net.rs` replaces Kvorum's HTTP client with connections that suffer delays, partitions and
//!   resets, and `peer.rs` replaces its server with an equivalent dispatcher.
//! - Threads. The log writer, space reclamation and blocking work run as tasks. All tasks of a node belong to
//!   its current incarnation (`kvorum::simulation::Scope`) and die with it.
//! - Clocks and random numbers (`system.rs`).
//!
//! Random runs check safety, and end with a liveness phase (`liveness/`). Scenarios (`scenario.rs`) inject one
//! fault each, and measure availability. Disasters (`disaster.rs`) interrupt a recovery or a restore at each of its steps.
//!
//! Tasks run in Tokio's order, perturbed by random yields derived from the seed.
//!
//! The simulation **cannot find** data races or deadlocks between threads (there are none), bugs in the HTTP
//! and gRPC frontends or in RocksDB, problems with torn or corrupt files, or bugs that need much data or many
//! nodes.
//!
//! Each run has its own process (`batch.rs`), because leftover process state would affect the next run.
//!
//! The simulated database has no immutable files, so an interrupted snapshot transfer starts over here.

mod batch;
mod clients;
mod cluster;
mod disaster;
mod lapsing_clients;
mod liveness;
mod nemesis;
mod net;
mod operator;
mod peer;
mod plan;
mod run;
mod scenario;
mod steady_writer;
mod system;
mod trace;
mod users;
mod watcher;
mod world;

use std::process::ExitCode;

fn main() -> ExitCode {
    batch::main()
}
