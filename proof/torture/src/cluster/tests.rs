//! Tests of the parts of a cluster, without a server.

mod certificates;
mod control;
mod disk;
mod node;
mod status;
