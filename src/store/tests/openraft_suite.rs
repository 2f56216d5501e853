//! Runs Openraft's storage test suite on the log store and the state machine.
//!
//! Half of its cases apply entries that they never appended, as if the state came from a snapshot. In
//! production the state machine waits until an entry is durable, so those cases would hang. Here the same
//! constructor is given an always-durable log instead; `replicas` tests the wait.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::TypeConfig;
use crate::store::{LogOptions, RocksLogStore};

struct Builder;

/// Resources that must outlive a test case.
struct CaseGuard {
    _durable: watch::Sender<Option<LogId>>,
    _data: DataDir,
    _dir: TempDir,
}

impl StoreBuilder<TypeConfig, RocksLogStore, StateMachineStore, CaseGuard> for Builder {
    async fn build(&self) -> Result<(CaseGuard, RocksLogStore, StateMachineStore), StorageError<TypeConfig>> {
        let Node { store, durable, data, dir } = Node::new();
        let log =
            RocksLogStore::open(&data.log(), LogOptions::default(), std::sync::Arc::new(|_| {})).unwrap();
        Ok((CaseGuard { _durable: durable, _data: data, _dir: dir }, log, store))
    }
}

#[tokio::test]
async fn openraft_storage_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}
