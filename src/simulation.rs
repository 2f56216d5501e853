//! Runtime hooks for deterministic simulation: per-node tasks that die with their node, a simulated network,
//! and random delays.
//!
//! Compiled only for the crate in `testing/simulation/`. Contains no policy: the installed [`World`] decides
//! what happens when. Everything runs on one thread.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::{Request, Response};
use kvorum_core::NodeId;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};

use crate::openraft_network::http_client::SendError;
use crate::openraft_network::transport::{PeerBody, PeerResponseBody, Purpose};

/// The source of all nondeterministic decisions.
pub trait World {
    /// Called before a task is polled. Returns whether it must yield to other tasks first.
    fn step(&self, node: NodeId, task: u64) -> bool;

    /// Returns the latency of a Raft log fsync on `node`.
    fn sync_time(&self, node: NodeId) -> Duration;

    /// Returns how long `node` takes to apply its next log entry.
    fn apply_time(&self, node: NodeId) -> Duration;

    /// Returns whether apply hangs on `node`, as in a read from a hung disk.
    fn is_apply_hung(&self, node: NodeId) -> bool;

    /// Returns how long a blocking job waits for a thread.
    fn job_time(&self, node: NodeId) -> Duration;

    /// Returns the free and the total bytes of the current node's disk that holds `path`.
    fn disk_usage(&self, path: &std::path::Path) -> (u64, u64);

    /// Called before a directory is synced, which ends each durable change of a file.
    ///
    /// # Errors
    /// If the machine has crashed by then.
    fn sync_dir(&self) -> std::io::Result<()>;

    /// Delivers a request from the current node to a peer.
    fn carry(
        &self,
        purpose: Purpose,
        request: Request<PeerBody>,
    ) -> BoxFuture<'static, Result<Response<PeerResponseBody>, SendError>>;

    /// Returns whether to plant the bug that a restarted leader resumes its term.
    fn restores_leaders(&self) -> bool;
}

thread_local! {
    static WORLD: RefCell<Option<Rc<dyn World>>> = const { RefCell::new(None) };
    static CURRENT: RefCell<Option<Scope>> = const { RefCell::new(None) };
    static TASKS: Cell<u64> = const { Cell::new(0) };
}

/// Installs `world` for this thread.
pub fn install(world: Rc<dyn World>) {
    kvorum_mvcc::SPAWN.get_or_init(|| |task| drop(spawn(task)));
    WORLD.set(Some(world));
}

pub(crate) fn world() -> Rc<dyn World> {
    WORLD.with_borrow(|world| world.clone()).expect("a simulation installs a world before it starts nodes")
}

/// Returns the node of the running task, or 0 outside any node.
pub fn current_node() -> NodeId {
    CURRENT.with_borrow(|scope| scope.as_ref().map_or(0, |scope| scope.inner.node))
}

/// One incarnation of a node: all of its tasks, which are aborted together.
#[derive(Debug, Clone)]
pub struct Scope {
    inner: Arc<Inner>,
    /// Whether its tasks stand for those of the API threads, and not for those of Raft's runtime.
    is_api: bool,
}

#[derive(Debug)]
struct Inner {
    node: NodeId,
    is_over: AtomicBool,
    is_paused: AtomicBool,
    is_raft_paused: AtomicBool,
    /// Tasks that were polled while the node was paused.
    waiting: Mutex<Vec<Waker>>,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Scope {
    /// Creates a new incarnation of `node`.
    pub fn new(node: NodeId) -> Self {
        let inner = Inner {
            node,
            is_over: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            is_raft_paused: AtomicBool::new(false),
            waiting: Mutex::default(),
            tasks: Mutex::default(),
        };
        Self { inner: Arc::new(inner), is_api: false }
    }

    /// Returns the scope of the same incarnation's API threads.
    #[must_use]
    pub fn api(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), is_api: true }
    }

    /// Returns a handle that spawns tasks in this scope.
    pub fn handle(&self) -> Handle {
        Handle { scope: self.clone() }
    }

    /// Kills the node: no task is polled again, and all are dropped.
    pub fn end(&self) {
        self.inner.is_over.store(true, Ordering::Relaxed);
        for task in std::mem::take(&mut *self.inner.tasks.lock()) {
            task.abort();
        }
        self.resume();
    }

    /// Returns whether the node has been killed.
    pub fn is_over(&self) -> bool {
        self.inner.is_over.load(Ordering::Relaxed)
    }

    /// Suspends all tasks until [`Self::resume`].
    pub fn pause(&self) {
        self.inner.is_paused.store(true, Ordering::Relaxed);
    }

    /// Suspends the tasks of Raft's runtime until [`Self::resume`].
    pub fn pause_raft(&self) {
        self.inner.is_raft_paused.store(true, Ordering::Relaxed);
    }

    /// Resumes the suspended tasks.
    pub fn resume(&self) {
        self.inner.is_raft_paused.store(false, Ordering::Relaxed);
        self.inner.is_paused.store(false, Ordering::Relaxed);
        for waker in std::mem::take(&mut *self.inner.waiting.lock()) {
            waker.wake();
        }
    }

    fn start<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let number = TASKS.get() + 1;
        TASKS.set(number);
        let task = Task { scope: self.clone(), number, future: Some(Box::pin(future)) };
        let handle = tokio::spawn(task);
        if self.is_over() {
            // Spawned by a destructor during teardown.
            handle.abort();
            return handle;
        }
        let mut tasks = self.inner.tasks.lock();
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| !task.is_finished());
        }
        tasks.push(handle.abort_handle());
        handle
    }

    /// Runs `work` with this node as the current one.
    fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = CURRENT.replace(Some(self.clone()));
        let result = work();
        CURRENT.set(before);
        result
    }
}

/// A task of a node.
struct Task<F> {
    scope: Scope,
    number: u64,
    future: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for Task<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        let inner = &this.scope.inner;
        if inner.is_over.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        let is_runtime_paused = !this.scope.is_api && inner.is_raft_paused.load(Ordering::Relaxed);
        if is_runtime_paused || inner.is_paused.load(Ordering::Relaxed) {
            inner.waiting.lock().push(context.waker().clone());
            return Poll::Pending;
        }
        if world().step(inner.node, this.number) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let future = this.future.as_mut().expect("a task is polled until it is ready");
        let polled = this.scope.enter(|| future.as_mut().poll(context));
        if polled.is_ready() {
            this.scope.enter(|| this.future = None);
        }
        polled
    }
}

impl<F> Drop for Task<F> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            self.scope.enter(|| drop(future));
        }
    }
}

/// Returns the running task's runtime if it belongs to the same node as `home`, and otherwise `home`.
pub(crate) fn nearest(home: &Handle) -> Handle {
    let current =
        CURRENT.with_borrow(Clone::clone).filter(|scope| Arc::ptr_eq(&scope.inner, &home.scope.inner));
    current.map_or_else(|| home.clone(), |scope| scope.handle())
}

/// Spawns tasks on a node.
#[derive(Debug, Clone)]
pub struct Handle {
    scope: Scope,
}

impl Handle {
    /// Returns the handle of the running task's node.
    ///
    /// # Panics
    /// Panics outside a node's task.
    pub fn current() -> Self {
        let scope = CURRENT.with_borrow(Clone::clone);
        Self { scope: scope.expect("must be called from a node's task") }
    }

    /// Spawns a task.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.scope.start(future)
    }

    /// Simulates blocking work: waits for a delay, then runs `work` inline.
    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let pause = world().job_time(self.scope.inner.node);
        self.spawn(async move {
            tokio::time::sleep(pause).await;
            work()
        })
    }
}

/// See [`Handle::spawn`].
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    Handle::current().spawn(future)
}

/// See [`Handle::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    Handle::current().spawn_blocking(work)
}

/// Spawns work that both blocks and awaits. In the simulation it is an ordinary task.
pub fn spawn_waiting<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    runtime.spawn(work)
}

/// Simulates a thread that calls `check` after each `interval` until it breaks, and goes on while `runtime` hangs.
pub fn repeat_apart(
    _name: &str,
    runtime: &Handle,
    interval: Duration,
    mut check: impl FnMut() -> ControlFlow<()> + Send + 'static,
) -> std::io::Result<()> {
    runtime.scope.api().start(async move {
        tokio::time::sleep(interval).await;
        while check().is_continue() {
            tokio::time::sleep(interval).await;
        }
    });
    Ok(())
}

/// Simulates a blocking sleep.
pub async fn rest(pause: Duration) {
    tokio::time::sleep(pause).await;
}
