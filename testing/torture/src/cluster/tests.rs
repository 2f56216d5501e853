//! Unit tests of the cluster harness, which need no server binary.

mod certificates;
mod control;
mod disk;
mod node;
mod status;
