//! Memory budget for requests and responses in flight, shared by all APIs.
//!
//! A reservation that cannot grow fails immediately, because requests that wait while they hold memory could
//! deadlock. A request can wait before its body is read ([`MemoryBudget::acquire_for_body`]), and before its response
//! is built ([`MemoryBudget::acquire`]). Bytes are released when their [`Reservation`] is dropped, however the request
//! ends. A response counts from the time its items are collected until it has been sent, and carries its
//! [`ResponseReservation`] along.
//!
//! A read accounts for its response through its `ResponseBudget`. An applied command cannot be rejected, so
//! its response is counted afterwards (`Outcome::reserve_in`), including on the node that receives a
//! forwarded outcome.

mod fair_share;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Notify};

use fair_share::FAIR_SHARE_FACTOR;
pub use fair_share::{AtomicFlowKey, FairShareBudget, FlowKey, PerFlow, may_hold_more};

/// Responses up to this size are not counted, since the overhead would outweigh the benefit. With the maximum
/// number of requests in flight, they add up to about as much as the budget itself.
pub const UNCOUNTED_RESPONSE_BYTES: usize = 16 << 10;

/// The size of keys and values as JSON, as a percentage of their size in memory. It allows for Base64 and field
/// names, but not for text that consists of escape sequences.
pub const JSON_PERCENT: usize = 150;

/// See [`MemoryBudget::must_give_way`].
const MAX_STARVATION: Duration = Duration::from_secs(3);

/// Tracks the bytes in flight against a limit.
#[derive(Debug)]
pub struct MemoryBudget {
    reserved: AtomicUsize,
    /// The part of `reserved` that reads hold directly in this budget, for their responses.
    reserved_by_reads: AtomicUsize,
    max: usize,
    /// The budget that this one is a part of.
    parent: Option<Arc<Self>>,
    /// Whether this is one caller's fair share, which must leave some of the parent to other callers.
    is_fair_share: bool,
    /// Number of requests that wait for this budget or for a part of it.
    waiters: AtomicUsize,
    /// Held by the first of the reads that wait for this budget itself. The lock is granted in FIFO order.
    read_queue: Mutex<()>,
    /// The same for request bodies, which may use the memory that reads leave free.
    body_queue: Mutex<()>,
    /// Notified when bytes are released while requests wait. Only the root's is used.
    released: Notify,
    /// When each [`Starved`] waiter became so, oldest first. Only the root's is used.
    starved_since: parking_lot::Mutex<Vec<Instant>>,
}

/// What memory is wanted for.
#[derive(Clone, Copy)]
enum Demand {
    /// The response to a read, which can wait.
    Read,
    /// A request body, which can wait.
    Body,
    /// A request that is rejected without it.
    Immediate,
}

/// Records, until dropped, that a caller waits for at most a third of the node's budget because that is used up.
struct Starved<'a> {
    root: &'a MemoryBudget,
    since: Instant,
}

impl<'a> Starved<'a> {
    fn new(root: &'a MemoryBudget) -> Self {
        let since = Instant::now();
        root.starved_since.lock().push(since);
        Self { root, since }
    }
}

impl Drop for Starved<'_> {
    fn drop(&mut self) {
        self.root.starved_since.lock().extract_if(.., |since| *since == self.since).next();
        self.root.wake_waiters();
    }
}

/// Counts a request as waiting for a budget and its ancestors, until dropped.
struct Waiter<'a>(&'a MemoryBudget);

impl<'a> Waiter<'a> {
    fn new(budget: &'a MemoryBudget) -> Self {
        for budget in budget.ancestors() {
            budget.waiters.fetch_add(1, Ordering::SeqCst);
        }
        Self(budget)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        for budget in self.0.ancestors() {
            budget.waiters.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl MemoryBudget {
    /// Creates an empty budget of `max` bytes.
    pub fn new(max: usize) -> Arc<Self> {
        Self::with_parent(None, max, false)
    }

    /// Creates a child budget of `max` bytes, whose usage also counts against this one.
    pub fn child(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Self::with_parent(Some(Arc::clone(self)), max, false)
    }

    /// Creates the child budget for one caller, limited to `max` and to its fair share.
    fn fair_share(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Self::with_parent(Some(Arc::clone(self)), max, true)
    }

    fn with_parent(parent: Option<Arc<Self>>, max: usize, is_fair_share: bool) -> Arc<Self> {
        let (reserved, reserved_by_reads, waiters, read_queue, body_queue, released) = Default::default();
        Arc::new(Self {
            reserved,
            reserved_by_reads,
            max,
            parent,
            is_fair_share,
            waiters,
            read_queue,
            body_queue,
            released,
            starved_since: parking_lot::Mutex::default(),
        })
    }

    /// Returns this budget and those that it is a part of.
    fn ancestors(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |budget| budget.parent.as_deref())
    }

    fn root(&self) -> &Self {
        self.ancestors().last().unwrap_or(self)
    }

    /// Returns the caller's fair share: this budget, or one that it is a part of.
    fn share(&self) -> Option<&Self> {
        self.ancestors().find(|budget| budget.is_fair_share)
    }

    /// Returns whether this fair share may grow for a request that already holds `own`.
    fn is_within_share(&self, own: usize, demand: Demand) -> bool {
        let root = self.root();
        let held = self.reserved();

        // Exclude the request's own bytes: a caller's only request may use the whole budget, and often grows
        // chunk by chunk. Exclude reads, which leave headroom by a rule of their own.
        let others = held.saturating_sub(own);
        let free = root.available();
        let is_fair =
            may_hold_more(others.saturating_sub(self.reserved_by_reads.load(Ordering::SeqCst)), free);

        let is_allowed = match demand {
            Demand::Read => true,
            Demand::Body => is_fair,
            // Rather than be rejected, a caller that is nearly alone may take sixteen seventeenths.
            Demand::Immediate => {
                let is_alone = root.reserved().saturating_sub(held) <= root.max / 16;
                is_fair || (is_alone && may_hold_more(others, free.saturating_mul(FAIR_SHARE_FACTOR)))
            }
        };
        is_allowed && (own > 0 || self.starves_others_since().is_none())
    }

    /// If the caller holds more than half of the node's budget, returns since when another has starved.
    fn starves_others_since(&self) -> Option<Instant> {
        let root = self.root();
        self.share().filter(|share| share.reserved() > root.max / 2)?;
        root.starved_since.lock().first().copied()
    }

    /// Returns whether the caller's slow requests must end, because it holds more than half of the node's budget and
    /// another caller has waited for three seconds to get at most a third.
    pub fn must_give_way(&self) -> bool {
        self.starves_others_since().is_some_and(|since| since.elapsed() >= MAX_STARVATION)
    }

    /// Reserves `bytes` more for a request that already holds `own`. Returns `false`, changing nothing, if
    /// they do not fit.
    fn grow(&self, bytes: usize, own: usize, demand: Demand) -> bool {
        if self.is_fair_share && bytes > 0 && !self.is_within_share(own, demand) {
            return false;
        }
        // A user's only request may outgrow the user's limit, or a value that JSON expands could never be listed.
        let is_only_request =
            !self.is_fair_share && self.parent.is_some() && own > 0 && own == self.reserved();
        if !try_add(&self.reserved, bytes, if is_only_request { usize::MAX } else { self.max }) {
            return false;
        }
        let fits = self.parent.as_ref().is_none_or(|parent| parent.grow(bytes, own, demand));
        if !fits {
            self.reserved.fetch_sub(bytes, Ordering::Relaxed);
        }
        fits
    }

    fn shrink(&self, bytes: usize) {
        if bytes > 0 {
            for budget in self.ancestors() {
                budget.reserved.fetch_sub(bytes, Ordering::SeqCst);
            }
            self.wake_waiters();
        }
    }

    /// Call it after releasing bytes. A waiter is counted before it tries to reserve, and both sides are sequentially
    /// consistent, so either it sees the bytes or this sees the waiter.
    fn wake_waiters(&self) {
        if self.is_contended() {
            self.root().released.notify_waiters();
        }
    }

    /// Reserves `bytes` for a read, waiting until they fit. Never completes if they exceed the
    /// [capacity](Self::capacity).
    ///
    /// The waiters of one budget are served in FIFO order. Each caller has its own part of the node's budget, so
    /// it does not queue behind others.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future leaves the queue.
    pub async fn acquire(self: &Arc<Self>, bytes: usize) -> Reservation {
        let mut reservation = self.reserve();
        if reservation.grow_in_order(bytes) {
            return reservation;
        }
        // A read that needs an almost idle node would hold up all that come after it.
        let queue = if bytes <= self.capacity() / 4 * 3 { Some(&self.read_queue) } else { None };
        self.wait_until(queue, bytes, || reservation.grow_with_headroom(bytes)).await;
        reservation
    }

    /// Like [`Self::acquire`], for a request body. It does not queue behind reads.
    ///
    /// # Cancel safety
    /// Cancel safe: dropping the future leaves the queue.
    pub async fn acquire_for_body(self: &Arc<Self>, bytes: usize) -> Reservation {
        let mut reservation = self.reserve();
        self.wait_until(Some(&self.body_queue), bytes, || reservation.grow_as(bytes, Demand::Body)).await;
        reservation
    }

    /// Returns what [`Self::acquire_for_body`] would, or `None` if the bytes do not fit now.
    pub fn try_acquire_for_body(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.reserve();
        reservation.grow_as(bytes, Demand::Body).then_some(reservation)
    }

    /// Waits to be first in `queue`, and then calls `grow` after each release until it has reserved `bytes`.
    async fn wait_until(&self, queue: Option<&Mutex<()>>, bytes: usize, mut grow: impl FnMut() -> bool) {
        let _waiter = Waiter::new(self);
        let _first = match queue {
            Some(queue) => Some(queue.lock().await),
            None => None,
        };

        let root = self.root();
        let mut starved = None;
        loop {
            // Subscribe before trying, so that no release is missed.
            let released = root.released.notified();
            if grow() {
                return;
            }

            let is_modest = self.share().is_some_and(|share| share.reserved() + bytes <= root.max / 3);
            let is_starved =
                is_modest && root.available() < bytes + self.reserved_by_reads.load(Ordering::SeqCst);
            starved = if is_starved { starved.or_else(|| Some(Starved::new(root))) } else { None };
            released.await;
        }
    }

    /// Returns whether requests wait for this budget or for a part of it.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::SeqCst) > 0
    }

    /// Returns whether requests wait for any part of the node's budget.
    #[inline]
    fn is_contended(&self) -> bool {
        self.root().has_waiters()
    }

    /// Returns whether requests wait for memory that is reserved here: for this budget itself, or for another part of
    /// a node's budget that is mostly used.
    pub fn is_scarce(&self) -> bool {
        let root = self.root();
        self.has_waiters() || (root.has_waiters() && root.available() < root.max / 4)
    }

    /// Returns the most that one request can reserve, in bytes.
    pub fn capacity(&self) -> usize {
        self.ancestors().map(Self::max).min().unwrap_or(self.max)
    }

    /// Reserves `bytes` in this budget only, because the parent already counts them. Returns `false`,
    /// changing nothing, if they do not fit.
    #[inline]
    pub fn reserve_local(&self, bytes: usize) -> bool {
        try_add(&self.reserved, bytes, self.max)
    }

    /// Releases bytes reserved with [`Self::reserve_local`].
    #[inline]
    pub fn release_local(&self, bytes: usize) {
        self.reserved.fetch_sub(bytes, Ordering::SeqCst);
        self.wake_waiters();
    }

    /// Returns whether this budget has fewer bytes available than the node's.
    #[inline]
    pub fn is_tighter_than_root(&self) -> bool {
        self.available() < self.root().available()
    }

    /// Returns the number of bytes still available.
    fn available(&self) -> usize {
        self.max.saturating_sub(self.reserved())
    }

    /// Returns the limit in bytes.
    #[inline]
    pub fn max(&self) -> usize {
        self.max
    }

    /// Returns an empty reservation for a request.
    pub fn reserve(self: &Arc<Self>) -> Reservation {
        Reservation { bytes: 0, read_bytes: 0, budget: Arc::clone(self) }
    }

    /// Reserves memory for a response of `bytes`. Returns `None` if it does not fit.
    pub fn reserve_response(self: &Arc<Self>, bytes: usize) -> Option<ResponseReservation> {
        if bytes <= UNCOUNTED_RESPONSE_BYTES {
            return Some(ResponseReservation::default());
        }
        let mut reservation = self.reserve();
        reservation.grow(bytes).then(|| reservation.into())
    }

    /// Returns the number of bytes currently reserved.
    #[inline]
    pub fn reserved(&self) -> usize {
        self.reserved.load(Ordering::SeqCst)
    }
}

/// The bytes reserved by one request, released on drop.
#[derive(Debug)]
pub struct Reservation {
    bytes: usize,
    /// The part of `bytes` that counts as a read's.
    read_bytes: usize,
    budget: Arc<MemoryBudget>,
}

impl Reservation {
    /// Reserves `bytes` more. Returns `false`, changing nothing, if they do not fit.
    #[inline]
    pub fn grow(&mut self, bytes: usize) -> bool {
        self.grow_as(bytes, Demand::Immediate)
    }

    fn grow_as(&mut self, bytes: usize, demand: Demand) -> bool {
        let fits = self.budget.grow(bytes, self.bytes, demand);
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    /// Like [`Self::grow`], for a request that can wait. It leaves memory for those that cannot, and an empty
    /// reservation does not overtake the waiters.
    #[inline]
    pub fn grow_in_order(&mut self, bytes: usize) -> bool {
        (self.bytes > 0 || !self.budget.has_waiters()) && self.grow_with_headroom(bytes)
    }

    /// Grows only if as much stays free as the caller's other reads hold. Waiting reads take whatever they may for
    /// as long as they queue, and would otherwise have all the caller's writes rejected.
    fn grow_with_headroom(&mut self, bytes: usize) -> bool {
        let budget = &self.budget;
        let others = budget.reserved_by_reads.load(Ordering::SeqCst).saturating_sub(self.read_bytes);
        let free = budget.ancestors().map(MemoryBudget::available).min().unwrap_or_default();
        let fits = bytes == 0
            || (others.saturating_add(bytes) <= free && budget.grow(bytes, self.bytes, Demand::Read));
        if fits {
            budget.reserved_by_reads.fetch_add(bytes, Ordering::SeqCst);
            self.bytes += bytes;
            self.read_bytes += bytes;
        }
        fits
    }

    /// Returns the size of the node's budget if not even an idle node has room for `bytes` more, so that a retry
    /// cannot help.
    pub fn exceeded_limit(&self, bytes: usize) -> Option<usize> {
        let limit = self.budget.root().max;
        (self.bytes.saturating_add(bytes) > limit).then_some(limit)
    }

    /// Returns the budget that it reserves from.
    #[inline]
    pub fn budget(&self) -> &Arc<MemoryBudget> {
        &self.budget
    }

    /// Returns the number of bytes reserved.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Releases everything above `bytes`.
    #[inline]
    pub fn shrink_to(&mut self, bytes: usize) {
        self.shrink(self.bytes.saturating_sub(bytes));
    }

    /// Releases `bytes` previously reserved with [`Self::grow`].
    #[inline]
    pub fn shrink(&mut self, bytes: usize) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        if self.read_bytes > self.bytes {
            self.budget.reserved_by_reads.fetch_sub(self.read_bytes - self.bytes, Ordering::SeqCst);
            self.read_bytes = self.bytes;
        }
        self.budget.shrink(bytes);
    }
}

/// The memory reserved for a response, released when the last clone is dropped. It is not part of the
/// response's content, so all values compare equal.
#[derive(Debug, Clone, Default)]
pub struct ResponseReservation(Option<Arc<Reservation>>);

impl ResponseReservation {
    /// Returns the bytes reserved, or zero if the response is too small to count.
    #[inline]
    pub fn count(&self) -> usize {
        self.0.as_ref().map_or(0, |reservation| reservation.bytes)
    }

    /// Moves bytes that are reserved in the node's budget to a caller's `share` of it. Returns `false` if the caller
    /// already holds too much.
    pub(crate) fn move_to(&mut self, share: Arc<MemoryBudget>) -> bool {
        let Some(reservation) = self.0.as_mut().and_then(Arc::get_mut) else { return true };
        if !share.parent.as_ref().is_some_and(|parent| Arc::ptr_eq(parent, &reservation.budget)) {
            return true;
        }
        // The write has been executed, so its response is dropped only to keep the last sixteenth for other callers.
        let before = share.reserved.fetch_add(reservation.bytes, Ordering::SeqCst);
        let max = share.root().max;
        reservation.budget = share;
        before == 0 || before + reservation.bytes <= max - max / 16
    }

    /// Returns the budget that the bytes are reserved in, unless there are none.
    pub fn budget(&self) -> Option<Arc<MemoryBudget>> {
        self.0.as_ref().map(|reservation| Arc::clone(&reservation.budget))
    }
}

impl From<Reservation> for ResponseReservation {
    fn from(reservation: Reservation) -> Self {
        Self((reservation.bytes > 0).then(|| Arc::new(reservation)))
    }
}

impl PartialEq for ResponseReservation {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ResponseReservation {}

impl Drop for Reservation {
    #[inline]
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}

/// Adds `amount` if the sum stays within `limit`.
#[inline]
fn try_add(counter: &AtomicUsize, amount: usize, limit: usize) -> bool {
    let add = |before: usize| before.checked_add(amount).filter(|sum| *sum <= limit);
    counter.try_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok()
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll(waiter: Pin<&mut impl Future<Output = Reservation>>) -> Option<Reservation> {
        match waiter.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reservation) => Some(reservation),
            Poll::Pending => None,
        }
    }

    #[test]
    fn waiters_of_one_caller_are_served_in_order_and_do_not_block_others() {
        let total = MemoryBudget::new(100);
        let (greedy, modest) = (total.fair_share(usize::MAX), total.fair_share(usize::MAX));
        let held = poll(pin!(greedy.acquire(90))).unwrap();
        let (mut large, mut small) = (pin!(greedy.acquire(40)), pin!(greedy.acquire(1)));
        assert!(poll(large.as_mut()).is_none() && poll(small.as_mut()).is_none());
        assert!(modest.is_scarce() && !modest.has_waiters());
        drop(poll(pin!(modest.acquire(10))).unwrap());

        drop(held);
        assert!(!greedy.reserve().grow_in_order(1) && poll(small.as_mut()).is_none());
        let served = [poll(large).unwrap(), poll(small).unwrap()];
        assert_eq!((total.reserved(), total.is_contended()), (41, false));
        drop(served);
    }

    #[test]
    fn reads_leave_memory_for_writes_of_the_same_caller() {
        let caller = MemoryBudget::new(100).fair_share(usize::MAX);
        let reads: Vec<_> = std::iter::from_fn(|| poll(pin!(caller.acquire(10)))).collect();
        let write = || caller.try_acquire_for_body(10);
        let writes: Vec<_> = std::iter::from_fn(write).collect();
        assert_eq!((reads.len(), writes.len()), (5, 4));
    }

    #[test]
    fn writes_do_not_wait_for_a_large_read_of_the_same_caller() {
        let caller = MemoryBudget::new(100).fair_share(usize::MAX);
        let _read = poll(pin!(caller.acquire(90))).unwrap();
        assert!(caller.try_acquire_for_body(5).is_some());
    }

    #[test]
    fn caller_with_most_of_the_memory_gives_way_only_to_a_starved_one() {
        let total = MemoryBudget::new(100);
        let [greedy, modest] = [usize::MAX; 2].map(|max| total.fair_share(max));
        let age = || total.starved_since.lock().iter_mut().for_each(|since| *since -= MAX_STARVATION);
        let _held = poll(pin!(greedy.acquire(70))).unwrap();
        let (mut own, mut immodest) = (pin!(greedy.acquire(40)), pin!(modest.acquire(80)));
        assert!(poll(own.as_mut()).is_none() && poll(immodest.as_mut()).is_none());
        age();
        assert!(!greedy.must_give_way());

        let mut starved = Box::pin(modest.acquire(33));
        assert!(poll(starved.as_mut()).is_none() && !greedy.reserve().grow(1));
        age();
        assert!(greedy.must_give_way() && !modest.must_give_way());
        total.starved_since.lock()[0] += MAX_STARVATION;
        drop(starved);
        assert!(!greedy.must_give_way() && greedy.reserve().grow(1));
    }

    #[test]
    fn responses_to_writes_move_to_the_share_of_their_caller() {
        let total = MemoryBudget::new(32 << 20);
        let caller = total.fair_share(usize::MAX);
        let respond = || {
            let mut response = total.reserve_response(1 << 20)?;
            response.move_to(Arc::clone(&caller)).then_some(response)
        };
        let unread: Vec<_> = std::iter::from_fn(respond).collect();
        assert_eq!((unread.len(), caller.reserved(), total.reserved()), (30, 30 << 20, 30 << 20));
    }

    #[test]
    fn cancelled_waiter_leaves_the_queue() {
        let budget = MemoryBudget::new(10).child(50);
        let _held = poll(pin!(budget.acquire(3))).unwrap();
        let mut first = Box::pin(budget.acquire(6));
        let mut next = pin!(budget.acquire(1));
        assert!(poll(first.as_mut()).is_none() && poll(next.as_mut()).is_none());
        drop(first);
        assert!(poll(next).is_some() && !budget.is_contended());
    }

    #[test]
    fn read_of_almost_whole_budget_does_not_block_smaller_ones() {
        let caller = MemoryBudget::new(100).fair_share(usize::MAX);
        let held = poll(pin!(caller.acquire(10))).unwrap();
        let mut huge = pin!(caller.acquire(95));
        assert!(poll(huge.as_mut()).is_none() && poll(pin!(caller.acquire(10))).is_some());
        drop(held);
        assert!(poll(huge).is_some());
    }

    #[test]
    fn bodies_and_reads_do_not_wait_for_each_other() {
        let caller = MemoryBudget::new(100).fair_share(usize::MAX);
        let _read = poll(pin!(caller.acquire(40))).unwrap();
        let mut waiting = pin!(caller.acquire(40));
        assert!(poll(waiting.as_mut()).is_none() && poll(pin!(caller.acquire_for_body(10))).is_some());

        // Each of these bodies is released only after its request has read.
        let caller = MemoryBudget::new(100).fair_share(usize::MAX);
        let bodies: Vec<_> = std::iter::from_fn(|| poll(pin!(caller.acquire_for_body(10)))).collect();
        assert_eq!(bodies.len(), 8);
        for _ in 0..2 {
            let _read = poll(pin!(caller.acquire(10))).unwrap();
            assert!(poll(pin!(caller.acquire(1))).is_none());
        }
    }

    #[test]
    fn reservation_above_limit_fails_and_drop_releases() {
        let budget = MemoryBudget::new(10);
        let (mut first, mut second) = (budget.reserve(), budget.reserve());
        assert!(first.grow(6));
        assert!(!second.grow(5));
        assert!(!second.grow(usize::MAX));
        assert!(second.grow(4));
        assert_eq!(budget.reserved(), 10);
        first.shrink(1);
        assert!(second.grow(1));
        first.shrink(100);
        assert_eq!(budget.reserved(), 5);
        drop((first, second));
        assert_eq!(budget.reserved(), 0);
    }

    #[test]
    fn child_budget_has_own_limit_and_counts_against_parent() {
        let parent = MemoryBudget::new(10);
        let (one, other) = (parent.child(6), parent.child(8));
        let (mut first, mut second) = (one.reserve(), other.reserve());
        assert!(!first.grow(7) && first.grow(6));
        assert!(!second.grow(5), "the parent budget is full");
        assert_eq!((one.reserved(), other.reserved(), parent.reserved()), (6, 0, 6));
        assert!(second.grow(4));
        first.shrink(1);
        assert_eq!((one.reserved(), parent.reserved()), (5, 9));
        drop((first, second));
        assert_eq!((one.reserved(), other.reserved(), parent.reserved()), (0, 0, 0));
    }

    #[test]
    fn response_counts_once_until_last_clone_is_dropped() {
        let budget = MemoryBudget::new(3 * UNCOUNTED_RESPONSE_BYTES);
        let small = budget.reserve_response(UNCOUNTED_RESPONSE_BYTES).unwrap();
        assert_eq!((small.count(), budget.reserved()), (0, 0));
        let large = budget.reserve_response(2 * UNCOUNTED_RESPONSE_BYTES).unwrap();
        let copy = large.clone();
        drop(large);
        assert_eq!(
            (copy.count(), budget.reserved()),
            (2 * UNCOUNTED_RESPONSE_BYTES, 2 * UNCOUNTED_RESPONSE_BYTES)
        );
        assert!(budget.reserve_response(UNCOUNTED_RESPONSE_BYTES + 1).is_none());
        drop(copy);
        assert_eq!(budget.reserved(), 0);
    }
}
