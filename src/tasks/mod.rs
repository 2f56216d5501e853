//! Task spawning, which maps directly to Tokio.
//!
//! This is the one module that the simulation replaces, because it must kill all of a node's tasks at once,
//! as a crash does, and run without threads. All code below the API servers must spawn its tasks here.

pub(crate) mod housekeeping;

#[cfg(feature = "simulation")]
mod runtime;

#[cfg(feature = "simulation")]
pub(crate) use self::runtime::Runtime;
#[cfg(feature = "simulation")]
pub(crate) use crate::simulation::{
    Handle, nearest, repeat_apart, rest, spawn, spawn_blocking, spawn_waiting,
};
#[cfg(not(feature = "simulation"))]
pub(crate) use real::{Handle, Runtime, nearest, repeat_apart, rest, spawn, spawn_blocking, spawn_waiting};

/// Runs blocking work. If it is large and the runtime is multi-threaded, moves the thread's other tasks away
/// first.
pub(crate) fn run_blocking<T>(is_large: bool, work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    let can_move = is_large
        && Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread);
    if can_move { tokio::task::block_in_place(work) } else { work() }
}

#[cfg(not(feature = "simulation"))]
mod real {
    use std::future::Future;
    use std::io;
    use std::ops::ControlFlow;
    use std::time::Duration;

    pub(crate) use openraft::TokioRuntime as Runtime;
    pub(crate) use tokio::runtime::Handle;
    pub(crate) use tokio::task::{spawn, spawn_blocking};

    use tokio::task::JoinHandle;

    /// Returns the calling thread's runtime, where a task starts without waking another thread, or `home` if
    /// there is none.
    pub(crate) fn nearest(home: &Handle) -> Handle {
        Handle::try_current().unwrap_or_else(|_| home.clone())
    }

    /// Runs a future that both blocks and awaits on a blocking thread.
    pub(crate) fn spawn_waiting<T: Send + 'static>(
        runtime: &Handle,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let inside = runtime.clone();
        runtime.spawn_blocking(move || inside.block_on(work))
    }

    /// Calls `check` after each `interval` until it breaks, on a thread called `name` that goes on while the runtime hangs.
    pub(crate) fn repeat_apart(
        name: &str,
        _runtime: &Handle,
        interval: Duration,
        mut check: impl FnMut() -> ControlFlow<()> + Send + 'static,
    ) -> io::Result<()> {
        let repeat = move || {
            std::thread::sleep(interval);
            while check().is_continue() {
                std::thread::sleep(interval);
            }
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(repeat).map(drop)
    }

    /// Sleeps in work that already blocks its thread. It needs no timer, which may shut down before that work
    /// ends. The simulation, which has no threads, awaits instead.
    pub(crate) async fn rest(pause: Duration) {
        std::thread::sleep(pause);
    }
}
