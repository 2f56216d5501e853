//! Thread pool and fair queue for bcrypt, which is deliberately slow.
//!
//! The pool has one thread per four cores, so Raft and other requests keep running under any login load. The
//! threads have normal priority, because with a lower one no login would succeed on a busy machine.
//!
//! Source addresses are served round-robin, as are the connections and user names within an address. A flood
//! of guesses on one connection or for one user therefore delays other clients by one check per round.
//! Waiters with the same user name and password share the result of one check.
//!
//! Successful checks are cached for a while under a keyed hash, in memory only, so a client that sends its
//! password with every request pays once. A cache entry is valid only for its source address; otherwise an
//! attacker could test guesses against the cache at no cost.

use std::any::Any;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use hmac::{Hmac, KeyInit as _, Mac as _};
use kvorum_core::memory_budget::FlowKey;
use parking_lot::Mutex;
use sha2::Sha256;
use tokio::sync::oneshot;

use crate::tasks::Handle;

/// How long a successful check stays cached after its last use.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of cache entries.
const MAX_CACHE_ENTRIES: usize = 10_000;
/// Maximum queue length. At the default cost, one thread drains it in about a minute.
const MAX_WAITING: usize = 1_024;

/// Keyed hash of a user name, a password and the stored hashes that it is checked against.
pub(in crate::service) type Tag = [u8; 32];

/// Type-erased result of a job.
type JobResult = Arc<dyn Any + Send + Sync>;

/// The job queue and the cache of successful checks.
pub(in crate::service) struct BcryptPool {
    /// The bcrypt cost; each increment doubles the time.
    pub(in crate::service) cost: u32,
    /// Provides the blocking threads.
    runtime: Handle,
    max_threads: usize,
    queue: Arc<Mutex<JobQueue>>,
    /// Auth revision and time of last use, by source address and tag.
    cache: Mutex<HashMap<(FlowKey, Tag), (u64, Instant)>>,
    key: OnceLock<[u8; 32]>,
}

/// Identifies a job for fair queuing and deduplication.
#[derive(Clone, Copy)]
pub(in crate::service) struct JobKey {
    /// The source address.
    pub(in crate::service) from: FlowKey,
    /// The source port, which identifies the connection.
    pub(in crate::service) port: u16,
    /// The user name presented, whether or not that user exists.
    pub(in crate::service) name: FlowKey,
    /// Jobs with equal tags have equal results. A job without a tag is never deduplicated.
    pub(in crate::service) tag: Option<Tag>,
}

impl JobKey {
    /// Creates the key for a client that presents `name`. `from` is `None` for a local socket.
    pub(in crate::service) fn new(from: Option<SocketAddr>, name: &str, tag: Option<Tag>) -> Self {
        let (from, port) = from.map_or_default(|from| (FlowKey::from_addr(from.ip()), from.port()));
        Self { from, port, name: FlowKey::user(name), tag }
    }
}

impl BcryptPool {
    /// Creates a pool. `cost` is the bcrypt cost; each increment doubles the time.
    pub(in crate::service) fn new(cost: u32, runtime: Handle) -> Self {
        let max_threads = (thread::available_parallelism().map_or(1, usize::from) / 4).max(1);
        let (queue, cache, key) = Default::default();
        Self { cost, runtime, max_threads, queue, cache, key }
    }

    /// Queues `work` and returns its result, or that of an earlier job with the same tag. Returns `None` if
    /// the queue is full.
    ///
    /// # Cancel safety
    /// If the future is dropped, a job that has not started never runs.
    pub(in crate::service) async fn run<T: Send + Sync + 'static>(
        &self,
        job_key: JobKey,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<Arc<T>> {
        let (reply, done) = oneshot::channel();
        let needs_thread = {
            let mut queue = self.queue.lock();
            queue.add(Waiter { job_key, work: Box::new(move || Arc::new(work())), reply });
            let below_max = queue.threads < self.max_threads;
            queue.threads += usize::from(below_max);
            below_max
        };
        if needs_thread {
            let queue = Arc::clone(&self.queue);
            self.runtime.spawn_blocking(move || serve(&queue));
        }
        done.await.ok()?.downcast().ok()
    }

    /// Starts no job until the returned function is called, as if all threads were busy.
    #[cfg(test)]
    pub(super) fn occupy(&self) -> impl FnOnce() {
        self.queue.lock().threads += self.max_threads;
        || (0..self.max_threads).for_each(|_| serve(&self.queue))
    }

    fn key(&self) -> Option<&[u8; 32]> {
        if self.key.get().is_none() {
            let mut key = [0; 32];
            getrandom::fill(&mut key).ok()?;
            self.key.get_or_init(|| key);
        }
        self.key.get()
    }

    /// Returns the tag of a user name, password and stored hashes, or `None` if the OS random number generator
    /// fails.
    pub(in crate::service) fn tag(&self, parts: &[&str]) -> Option<Tag> {
        let key = self.key()?;
        let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC accepts keys of any length");
        for part in parts {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part.as_bytes());
        }
        Some(mac.finalize().into_bytes().into())
    }

    /// Caches that the job's password was verified at auth revision `at`.
    pub(in crate::service) fn cache_success(&self, job_key: JobKey, at: u64) {
        let Some(tag) = job_key.tag else { return };
        let now = Instant::now();
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHE_ENTRIES {
            cache.retain(|_, (_, since)| now.duration_since(*since) < CACHE_TTL);
        }
        if cache.len() < MAX_CACHE_ENTRIES {
            cache.insert((job_key.from, tag), (at, now));
        }
    }

    /// Returns the auth revision of a cached check, and extends its lifetime.
    pub(in crate::service) fn cached_revision(&self, job_key: JobKey) -> Option<u64> {
        let mut cache = self.cache.lock();
        let result = cache.get_mut(&(job_key.from, job_key.tag?));
        let (at, since) = result.filter(|(_, since)| since.elapsed() < CACHE_TTL)?;
        *since = Instant::now();
        Some(*at)
    }
}

struct Waiter {
    job_key: JobKey,
    work: Box<dyn FnOnce() -> JobResult + Send>,
    reply: oneshot::Sender<JobResult>,
}

#[derive(Default)]
struct JobQueue {
    /// In service order.
    waiters: Vec<Waiter>,
    /// Tags of the running jobs.
    running: Vec<Tag>,
    threads: usize,
}

impl JobQueue {
    /// Appends a waiter. If the queue is full, evicts the newest waiter of the busiest address, and within
    /// that of the busiest connection or user name.
    fn add(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
        if self.waiters.len() > MAX_WAITING {
            self.remove_canceled();
        }
        if self.waiters.len() <= MAX_WAITING {
            return;
        }

        // Count the waiters per address, and within an address per connection and per user name.
        let groups = |JobKey { from, port, name, .. }| {
            [(from, None, None), (from, Some(port), None), (from, None, Some(name))]
        };
        let mut sizes = HashMap::<_, usize>::new();
        for group in self.waiters.iter().flat_map(|waiter| groups(waiter.job_key)) {
            *sizes.entry(group).or_default() += 1;
        }

        // Of equal loads, `max_by_key` returns the last, which is the newest waiter.
        let loads = self.waiters.iter().map(|waiter| groups(waiter.job_key).map(|group| sizes.get(&group)));
        let loads = loads.map(|[address, connection, name]| (address, connection.max(name)));
        if let Some((newest, _)) = loads.enumerate().max_by_key(|(_, load)| *load) {
            self.waiters.remove(newest);
        }
    }

    fn remove_canceled(&mut self) {
        self.waiters.retain(|waiter| !waiter.reply.is_closed());
    }

    /// Dequeues the next waiter. The other waiters from its address move to the back, and those that share
    /// its connection or user name go last.
    fn start_next(&mut self) -> Option<Waiter> {
        self.remove_canceled();
        let is_new = |waiter: &Waiter| waiter.job_key.tag.is_none_or(|tag| !self.running.contains(&tag));
        let next = self.waiters.remove(self.waiters.iter().position(is_new)?);
        let JobKey { from, port, name, tag } = next.job_key;
        self.running.extend(tag);
        let similarity = |other: JobKey| u8::from(other.port == port) + u8::from(other.name == name);
        self.waiters.sort_by_key(|other| (other.job_key.from == from).then(|| similarity(other.job_key)));
        Some(next)
    }

    /// Sends the result to all waiters with this tag.
    fn complete(&mut self, tag: Tag, result: &JobResult) {
        self.running.retain(|running| *running != tag);
        for equal in self.waiters.extract_if(.., |waiter| waiter.job_key.tag == Some(tag)) {
            drop(equal.reply.send(Arc::clone(result)));
        }
    }
}

/// Runs jobs until none is left for this thread.
fn serve(queue: &Mutex<JobQueue>) {
    let mut guard = queue.lock();
    while let Some(Waiter { job_key, work, reply }) = guard.start_next() {
        drop(guard);
        let result = work();
        guard = queue.lock();
        if let Some(tag) = job_key.tag {
            guard.complete(tag, &result);
        }
        drop(reply.send(result));
    }
    guard.threads -= 1;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue whose jobs record their login.
    #[derive(Default)]
    struct Fixture {
        queue: Mutex<JobQueue>,
        done: Arc<Mutex<Vec<String>>>,
    }

    impl Fixture {
        /// Queues `login`, which has the format `ADDRESS[:PORT] NAME PASSWORD`.
        fn add(&self, login: &str) -> oneshot::Receiver<JobResult> {
            let (from, rest) = login.split_once(' ').unwrap();
            let (from, port) =
                from.split_once(':').map_or((from, 0), |(from, port)| (from, port.parse().unwrap()));
            let (name, _) = rest.split_once(' ').unwrap();
            let tag = Some(<Sha256 as sha2::Digest>::digest(rest).into());
            let job_key = JobKey { from: FlowKey::user(from), port, name: FlowKey::user(name), tag };
            let (done, login) = (Arc::clone(&self.done), login.to_owned());
            let work = Box::new(move || {
                done.lock().push(login);
                Arc::new(()) as JobResult
            });
            let (reply, result) = oneshot::channel();
            self.queue.lock().add(Waiter { job_key, work, reply });
            result
        }

        fn serve(&self) -> Vec<String> {
            self.queue.lock().threads += 1;
            serve(&self.queue);
            std::mem::take(&mut self.done.lock())
        }
    }

    #[test]
    fn queue_is_round_robin_by_address_then_name() {
        let queue = Fixture::default();
        let _waiting =
            ["a x 1", "a x 2", "a x 3", "a y 1", "a y 2", "b x 4", "b x 5"].map(|login| queue.add(login));
        assert_eq!(queue.serve(), ["a x 1", "b x 4", "a y 1", "b x 5", "a x 2", "a y 2", "a x 3"]);
    }

    #[test]
    fn identical_logins_run_once_and_canceled_ones_never() {
        let queue = Fixture::default();
        drop(["a x 1", "a z 1"].map(|login| queue.add(login)));
        let waiting = ["b x 1", "b x 2", "c x 1"].map(|login| queue.add(login));
        assert_eq!(queue.serve(), ["b x 1", "b x 2"]);
        let [first, other, equal] = waiting.map(|mut result| result.try_recv().unwrap());
        assert!(Arc::ptr_eq(&first, &equal) && !Arc::ptr_eq(&first, &other));

        let _waiting = ["a x 1", "b x 1"].map(|login| queue.add(login));
        let _running = queue.queue.lock().start_next().unwrap();
        assert!(queue.serve().is_empty(), "another thread is running the same job");
    }

    #[test]
    fn full_queue_evicts_newest_of_busiest_flow() {
        let queue = Fixture::default();
        let is_rejected = |result: &mut oneshot::Receiver<JobResult>| {
            matches!(result.try_recv(), Err(oneshot::error::TryRecvError::Closed))
        };
        let mut flood: Vec<_> =
            (0..MAX_WAITING).map(|guess| queue.add(&format!("a:{guess} x {guess}"))).collect();
        assert!(is_rejected(&mut queue.add("a x more")));
        let mut others = ["b x right", "a y right"].map(|login| queue.add(login));
        assert!(!others.iter_mut().any(is_rejected));
        assert_eq!(flood.iter_mut().position(is_rejected), Some(MAX_WAITING - 2));
        drop(flood.remove(0));
        assert!(!is_rejected(&mut queue.add("a x more")), "a canceled waiter frees its slot");
    }

    #[test]
    fn flood_from_same_address_does_not_starve_login() {
        let floods: [fn(usize) -> String; 2] =
            [|nth| format!("a:1 n{nth} 1"), |nth| format!("a:{nth} x {nth}")];
        for flood in floods {
            let queue = Fixture::default();
            let _flood: Vec<_> = (0..MAX_WAITING).map(|nth| queue.add(&flood(nth))).collect();
            let _others = [queue.add("a:9999 bob right"), queue.add(&flood(MAX_WAITING))];
            assert_eq!(queue.serve()[1], "a:9999 bob right");
        }
    }

    #[tokio::test]
    async fn password_cache_is_per_address() {
        let pool = BcryptPool::new(4, Handle::current());
        let job_key = |from, password| JobKey {
            from: FlowKey::user(from),
            port: 0,
            name: FlowKey::user("bob"),
            tag: pool.tag(&["bob", password, "hash"]),
        };
        pool.cache_success(job_key("a", "right"), 7);
        let tried = [job_key("a", "right"), job_key("a", "wrong"), job_key("b", "right")];
        assert_eq!(tried.map(|job_key| pool.cached_revision(job_key)), [Some(7), None, None]);
    }
}
