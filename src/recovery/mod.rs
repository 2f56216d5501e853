//! Starts a new cluster from stored data: a restore, a recovery from quorum loss, or etcd's `--force-new-cluster`.
//!
//! All end in `seal.rs`, with a directory that has a state and no usable log. At its next start, the node bootstraps a
//! single-member cluster from it (`new_cluster.rs`), and other members are then added as usual. So nothing here needs to
//! know addresses, and members are never created by copying a directory.
//!
//! - [`restore()`] builds the state from a backup, an etcd snapshot or an archive.
//! - [`plan()`] chooses the most up-to-date surviving node, and [`execute()`] applies the rest of its log.
//!   `data_loss.rs` decides whether acknowledged writes may be missing, `archive_check.rs` whether the archive has them,
//!   and `running_quorum.rs` whether the quorum is lost at all.
//! - Until the new cluster has served, each start looks for the old one (`old_cluster.rs`).
//!
//! A new cluster's revision is bumped far above any that clients can have seen, and everything before it is
//! compacted. Otherwise revisions would be reused, and a watcher resuming from a remembered revision would
//! silently miss changes. The same would happen if a backup were restored a second time after the first
//! restored cluster had served clients, so the new revision is derived from the clock.
//!
//! A directory switches atomically from one complete state to another. A node refuses to start on an
//! unfinished one, and says which command to rerun. Meanwhile the directory lock keeps out nodes and other
//! commands.

pub mod archive_check;
pub mod leases;
pub mod new_cluster;
#[cfg(not(feature = "simulation"))]
pub mod quorum_wait;
pub mod restore;
#[cfg(not(feature = "simulation"))]
pub mod running_quorum;
pub mod salvage;

mod data_loss;
mod error;
mod execute;
mod force;
mod merge_logs;
mod old_cluster;
mod plan;
mod revision_bump;
pub(crate) mod seal;
mod survivor;

pub use self::data_loss::Risk;
pub use self::error::RecoveryError;
pub use self::execute::{Options, Recovered, execute};
pub use self::force::{Forcing, rearm_force};
pub use self::old_cluster::OldCluster;
pub use self::plan::{Inspection, Plan, Sealed, plan};
pub use self::restore::restore;
pub use self::survivor::Survivor;
