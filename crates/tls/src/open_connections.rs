//! The open connections by remote certificate, so that a reload can close those that it revokes.
//!
//! Connections with the same certificate share one entry, so its chain is stored and checked only once.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atomic_waker::AtomicWaker;
use rustls::pki_types::{CertificateDer, ServerName};

/// What the remote end presented in its handshake.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct RemoteCert {
    /// Its certificate, followed by any intermediates.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// The name that this node dialed, or `None` if it accepted the connection.
    pub(crate) dialed: Option<ServerName<'static>>,
}

/// Tells one connection to close.
#[derive(Debug, Default)]
pub(crate) struct CloseSignal {
    is_set: AtomicBool,
    /// The task that waits to read, which need not be the one that waits to write.
    pub(crate) reader: AtomicWaker,
    pub(crate) writer: AtomicWaker,
}

impl CloseSignal {
    pub(crate) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Sets the signal, and returns whether it was unset.
    fn set(&self) -> bool {
        let was_set = self.is_set.swap(true, Ordering::AcqRel);
        self.reader.wake();
        self.writer.wake();
        !was_set
    }
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    signals: HashMap<Arc<RemoteCert>, HashMap<u64, Arc<CloseSignal>>>,
}

/// The open connections of one TLS configuration, on all ports.
#[derive(Debug, Default)]
pub(crate) struct OpenConnections(Mutex<Table>);

impl OpenConnections {
    /// Adds a connection, until the result is dropped.
    pub(crate) fn register(self: &Arc<Self>, remote: RemoteCert) -> Registration {
        let signal = Arc::<CloseSignal>::default();
        let mut table = self.table();
        let id = table.next_id;
        table.next_id += 1;

        let entry = table.signals.entry(Arc::new(remote));
        let remote = Arc::clone(entry.key());
        entry.or_default().insert(id, Arc::clone(&signal));
        Registration { connections: Arc::clone(self), id, remote, signal }
    }

    /// Returns the certificates in use. They are copied out, so that checking them delays no handshake.
    pub(crate) fn remotes(&self) -> Vec<Arc<RemoteCert>> {
        self.table().signals.keys().cloned().collect()
    }

    /// Closes the connections with `remote`, and returns how many were still open.
    pub(crate) fn close(&self, remote: &RemoteCert) -> usize {
        // Wake the tasks without the lock, which they need to drop their connections.
        let signals = self.table().signals.get(remote).cloned().unwrap_or_default();
        signals.values().map(|signal| usize::from(signal.set())).sum()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // The table is never left half updated, so poisoning is harmless.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection's entry in [`OpenConnections`].
pub(crate) struct Registration {
    connections: Arc<OpenConnections>,
    id: u64,
    pub(crate) remote: Arc<RemoteCert>,
    pub(crate) signal: Arc<CloseSignal>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = self.connections.table();
        let Some(signals) = table.signals.get_mut(&self.remote) else { return };
        signals.remove(&self.id);
        if signals.is_empty() {
            table.signals.remove(&self.remote);
        }
    }
}

impl std::fmt::Debug for Registration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registration").field("id", &self.id).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_stored_once_and_only_while_it_has_connections() {
        let connections = Arc::<OpenConnections>::default();
        let remote = || RemoteCert { chain: vec![CertificateDer::from(vec![1_u8])], dialed: None };
        let first = connections.register(remote());
        let second = connections.register(remote());
        assert!(Arc::ptr_eq(&first.remote, &second.remote));

        drop(first);
        assert_eq!(connections.close(&remote()), 1);
        assert_eq!(connections.close(&remote()), 0);
        assert!(second.signal.is_set());

        drop(second);
        assert!(connections.remotes().is_empty());
    }
}
