//! Answers liveness probes during the steps of a startup whose duration grows with the data: an import or a repair.
//!
//! Those steps start over after a kill, so a supervisor that gave up on the node would do so at every start. An ordinary
//! start is short, and lets connections wait instead.

use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fs, io};

use kvorum_config::Config;
use kvorum_core::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::StartError;
use super::listeners::Listeners;
use super::sd_notify;
use super::tls::NodeTls;
use crate::etcd_api::Listener;
use crate::network::{Unavailable, serve_unavailable};

/// Limits on the interval between log messages, which grows as a step goes on.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(5);
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(300);

/// Runs `work` while the node's client ports report it as live and not ready. `activity` is shown to clients and in the log,
/// such as "repairing its data". Dedicated peer ports stay closed.
///
/// If the ports or the certificates are unusable, `work` still runs. The start of the node reports them.
pub fn with_liveness<T>(config: &Config, activity: &'static str, work: impl FnOnce() -> T) -> T {
    let start = || -> Result<_, StartError> {
        let listeners = Listeners::bind(config)?;
        Ok(StartupProbes::start(config.id, activity, &listeners, &NodeTls::load(config, &config.data_dir)?)?)
    };
    let _probes =
        start().inspect_err(|error| tracing::info!(%error, activity, "cannot serve probes during startup"));
    work()
}

/// A thread that serves probes and logs progress. Its sockets are closed by the time it has been dropped.
pub(super) struct StartupProbes {
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl StartupProbes {
    /// Serves duplicates of the TCP `listeners` for clients.
    pub(super) fn start(
        node: NodeId,
        activity: &'static str,
        listeners: &Listeners,
        tls: &NodeTls,
    ) -> io::Result<Self> {
        let reason = |is_etcd_port| {
            let message = format!("node {node} is starting, and is {activity}; use another node, or wait");
            Arc::new(Unavailable::Starting { message, is_etcd_port })
        };
        let mut servers = Vec::new();
        if let Some(port) = &listeners.http {
            servers.push(serve_unavailable(
                port.try_clone()?,
                tls.http(listeners.peers.is_empty()),
                reason(false),
            ));
        }
        for listener in &listeners.grpc {
            if let Listener::Tcp(port) = &listener.listener {
                servers.push(serve_unavailable(port.try_clone()?, tls.etcd_probes(listener), reason(true)));
            }
        }

        // With a thread and a runtime of their own, the probes respond even while the caller blocks.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for server in servers {
            runtime.spawn(server);
        }
        runtime.spawn(sd_notify::with_timeout_extension(log_progress(activity)));
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name("kvorum-probes".to_owned()).spawn(move || {
            let _ = runtime.block_on(stopped);
        })?;
        Ok(Self { running: Some((stop, thread)) })
    }
}

impl Drop for StartupProbes {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A panic has been logged.
            let _ = thread.join();
        }
    }
}

async fn log_progress(activity: &'static str) {
    let started = Instant::now();
    let read_before = bytes_read().unwrap_or(0);
    loop {
        tokio::time::sleep((started.elapsed() / 10).clamp(MIN_LOG_INTERVAL, MAX_LOG_INTERVAL)).await;
        let read_bytes = bytes_read().map(|read| read.saturating_sub(read_before));
        tracing::info!(
            activity,
            elapsed_seconds = started.elapsed().as_secs(),
            read_bytes,
            "startup is in progress"
        );
    }
}

/// Returns the bytes that this process has read; see `proc_pid_io(5)`.
fn bytes_read() -> Option<u64> {
    let counters = fs::read_to_string("/proc/self/io").ok()?;
    counters.lines().find_map(|line| line.strip_prefix("rchar: "))?.parse().ok()
}
