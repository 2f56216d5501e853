//! Watchers: some that see everything, and some that come and go.
//!
//! A watcher writes down what it is told and goes on at any node, after its last resume point,
//! whenever its stream breaks. Like etcd's clients, it believes a resume point that goes back.
//! One that is told nothing for a while leaves as well, because a node that stands still does not say so.

mod sse;
mod stream;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kvorum_rig::rng::Dice;
use tokio::time::{Instant, sleep_until, timeout_at};

pub(super) use self::stream::Wish;
use self::stream::{Stream, Told};
use super::Endpoint;
use super::session::{Phase, Shared};
use super::users::User;
use crate::history::{NodeId, WatchLog, WatchNote, WatchOptions, Way, keys};

/// How often a stream is asked how far it is.
const ASKS: Duration = Duration::from_secs(1);
/// How long a stream may say nothing.
const SILENCE: Duration = Duration::from_secs(5);
/// Longer than any run.
const FOR_GOOD: Duration = Duration::from_secs(1 << 20);
/// How long a canceled stream may go on.
const FAREWELL: Duration = Duration::from_secs(1);
/// Before another try at opening.
const PAUSE: Duration = Duration::from_millis(100);

/// A watcher on its way.
struct Watcher {
    shared: Arc<Shared>,
    dice: Dice,
    log: WatchLog,
    /// The first revision that it has not been told; `None` before the first that it knows.
    next: Option<i64>,
    /// True if `next` is behind something that it was told.
    told_something: bool,
    /// The number in which its place is shown, if it watches everything.
    seen: Option<Arc<AtomicI64>>,
    /// When it ends at the latest.
    end: Option<Instant>,
    /// The one node that it watches at, whatever that does not tell it.
    only: Option<Endpoint>,
    /// How long it stays on one node; `None` for a random time.
    stay: Option<Duration>,
}

/// Why a stream was left.
enum Left {
    /// The watcher is done.
    Done,
    /// Another node may do.
    Lost,
}

/// Watches all keys from revision 2 until the last revision of the run.
pub(super) async fn complete(
    shared: Arc<Shared>,
    dice: Dice,
    way: Way,
    first: NodeId,
    seen: Arc<AtomicI64>,
) -> WatchLog {
    let watcher = Watcher::new(shared, dice, way, String::new(), Some(2));
    Watcher { seen: Some(seen), ..watcher }.work(Some(first)).await
}

/// The nodes that a watcher uses.
pub(super) enum Placement {
    /// Always this one.
    Pinned(Endpoint),
    /// A random one, and another after this time or when the stream fails.
    Moving(Duration),
}

/// Watches keys over gRPC from revision `next` (`None` for now) until the last revision of the run.
pub(super) async fn until_end(
    shared: Arc<Shared>,
    dice: Dice,
    (key, options): (String, WatchOptions),
    next: Option<i64>,
    placement: Placement,
) -> WatchLog {
    let mut watcher =
        Watcher { seen: Some(Arc::default()), ..Watcher::new(shared, dice, Way::Grpc, key, next) };
    watcher.log.options = options;
    match placement {
        Placement::Pinned(endpoint) => watcher.only = Some(endpoint),
        Placement::Moving(stay) => watcher.stay = Some(stay),
    }
    watcher.work(None).await
}

/// Watches this and that for a while, for as long as the clients work.
pub(super) async fn casual(shared: Arc<Shared>, mut dice: Dice) -> Vec<WatchLog> {
    let mut logs = Vec::new();
    while shared.goes_on() {
        let prefix = choose_prefix(&mut dice);
        let newest = shared.newest.load(Ordering::Relaxed);
        let next = choose_start(&mut dice, newest);
        // Over HTTP, nobody may ask for more than the next revision.
        let (way, next) = if dice.chance(50) {
            (Way::Http, next.map(|next| next.min(newest.max(1) + 1)))
        } else {
            (Way::Grpc, next)
        };
        let end = Instant::now() + dice.millis(300, 9_000);
        let watcher = Watcher::new(Arc::clone(&shared), dice.fork(), way, prefix, next);
        logs.push(Watcher { end: Some(end), ..watcher }.work(None).await);
        shared.pause(dice.millis(50, 1_000)).await;
    }
    logs
}

/// Watches keys at one node until `end`, also if nothing is told there.
pub(super) async fn loyal(
    shared: Arc<Shared>,
    dice: Dice,
    (way, prefix): (Way, String),
    from_revision: i64,
    endpoint: Endpoint,
    end: Instant,
) -> WatchLog {
    let watcher = Watcher::new(shared, dice, way, prefix, Some(from_revision));
    Watcher { end: Some(end), only: Some(endpoint), ..watcher }.work(None).await
}

/// Watches keys at one node from now on, until it is over or for so long, and hands on each value.
pub(super) async fn glance(
    way: Way,
    endpoint: &Endpoint,
    wish: &Wish,
    (time, limit): (Duration, Duration),
    tell: &mut (dyn FnMut(String) + Send),
) {
    let end = Instant::now() + time;
    let Ok(mut stream) = stream::open(way, endpoint, wish, limit).await else { return };
    while let Ok(told) = timeout_at(end, stream.next()).await {
        match told {
            Told::Events(_, events) => {
                events.into_iter().filter_map(|event| event.record).for_each(|record| tell(record.value));
            }
            Told::Created(_) | Told::Progress(_) => {}
            Told::Compacted(_) | Told::Ended(_) => return,
        }
    }
}

fn choose_prefix(dice: &mut Dice) -> String {
    let kinds = [keys::REGISTER, keys::SEED, keys::LIST, keys::COUNTER, keys::BANK, keys::LOCK];
    let kind = *dice.pick(&kinds);
    match dice.below(4) {
        0 => String::new(),
        1 => format!("{kind}{}", dice.below(4)),
        _ => kind.to_owned(),
    }
}

/// From now on, from the near past, or from so far back that it may be compacted.
fn choose_start(dice: &mut Dice, newest: i64) -> Option<i64> {
    let back = |dice: &mut Dice, most: i64| (newest - dice.below(most.max(1) as usize) as i64).max(2);
    match dice.below(10) {
        0..4 => None,
        4..7 => Some(back(dice, 500)),
        7 => Some(back(dice, newest)),
        8 => Some(2 + dice.below(50) as i64),
        // A little into the future, too.
        _ => Some(newest + 1 + dice.below(200) as i64),
    }
}

impl Watcher {
    fn new(shared: Arc<Shared>, dice: Dice, way: Way, prefix: String, next: Option<i64>) -> Self {
        let log = WatchLog::new(shared.new_number(), way, prefix, Vec::new());
        Self { shared, dice, log, next, told_something: false, seen: None, end: None, only: None, stay: None }
    }

    /// True if it lasts until the last revision of the run.
    fn is_complete(&self) -> bool {
        self.seen.is_some()
    }

    /// Watches until it is done. `first` is the node that is asked first.
    async fn work(mut self, mut first: Option<NodeId>) -> WatchLog {
        while !self.is_done() {
            let Some(endpoint) = self.choose_node(first.take()) else {
                tokio::time::sleep(PAUSE).await;
                continue;
            };
            let from_revision = self.next.unwrap_or(0);
            let at = self.shared.clock.now();
            self.log.notes.push(WatchNote::Opened { at, node: endpoint.node, from_revision });
            let (prefix, resumes) = (self.log.prefix.clone(), self.told_something);
            // Nobody else may see all keys.
            let (user, dialer) = (self.shared.user(User::Root), self.shared.dialer.clone());
            let (options, exemptions) = (self.log.options.clone(), self.shared.external.unwrap_or_default());
            let wish = Wish { prefix, from_revision, resumes, user, dialer, options, exemptions };
            match stream::open(self.log.way, &endpoint, &wish, self.shared.limit).await {
                Ok(stream) => match self.follow(stream).await {
                    Left::Done => break,
                    Left::Lost => {}
                },
                Err(told) => {
                    self.note(told);
                }
            }
            // A watcher that was told nothing does not know where to go on.
            if !self.is_complete() && self.next.is_none() {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        self.log
    }

    /// Writes down that the watcher has left a stream.
    fn leave(&mut self, reason: &str) {
        self.log.notes.push(WatchNote::Lost { at: self.shared.clock.now(), reason: reason.to_owned() });
    }

    fn choose_node(&mut self, first: Option<NodeId>) -> Option<Endpoint> {
        if self.only.is_some() {
            return self.only.clone();
        }
        let wanted = first.and_then(|node| {
            self.shared.endpoints.borrow().iter().find(|endpoint| endpoint.node == node).cloned()
        });
        wanted.or_else(|| self.shared.any_endpoint(&mut self.dice))
    }

    fn is_done(&self) -> bool {
        let phase = *self.shared.phase.borrow();
        match phase {
            Phase::Work => self.end.is_some_and(|end| Instant::now() >= end),
            Phase::Halt => !self.is_complete(),
            Phase::Finish { revision, deadline } => {
                !self.is_complete()
                    || Instant::now() >= deadline
                    || self.next.is_some_and(|next| next > revision)
            }
        }
    }

    /// Writes down what a stream tells, until it is lost or the watcher is done.
    async fn follow(&mut self, mut stream: Stream) -> Left {
        let mut heard = Instant::now();
        let mut asks = heard + ASKS;
        let mut phase = self.shared.phase.clone();
        // Nobody else stays at one node for good, so that going on elsewhere is proved without faults.
        let (silence, stay) = match (&self.only, self.is_complete()) {
            (Some(_), _) => (FOR_GOOD, FOR_GOOD),
            (None, true) => (SILENCE, self.dice.millis(8_000, 60_000)),
            (None, false) => (SILENCE, self.dice.millis(100, 9_000)),
        };
        let moves = heard + self.stay.unwrap_or(stay);
        // At once, while a node that lags has not yet reached the watcher's start.
        stream.ask_progress();
        loop {
            if self.is_done() {
                self.say_goodbye(stream).await;
                return Left::Done;
            }
            let end = self.end.map_or(heard + silence, |end| end.min(heard + silence));
            tokio::select! {
                // The messages go before anything else, so that nothing is left unread.
                biased;
                told = timeout_at(end, stream.next()) => match told {
                    Ok(told) => {
                        heard = Instant::now();
                        if !self.note(told) {
                            return Left::Lost;
                        }
                    }
                    Err(_) if heard + silence <= Instant::now() => {
                        self.leave(&format!("left after {silence:?} of silence"));
                        return Left::Lost;
                    }
                    // Its own time is over.
                    Err(_) => {}
                },
                _ = phase.changed() => {}
                () = sleep_until(moves) => {
                    self.leave("moved on by the watcher");
                    return Left::Lost;
                }
                () = sleep_until(asks) => {
                    stream.ask_progress();
                    asks = Instant::now() + ASKS;
                }
            }
        }
    }

    /// Leaves a stream: by asking for its end, where that can be asked, or by hanging up.
    async fn say_goodbye(&mut self, mut stream: Stream) {
        if !self.is_complete() && self.dice.chance(50) && stream.cancel() {
            let end = Instant::now() + FAREWELL;
            while let Ok(told) = timeout_at(end, stream.next()).await {
                if !self.note(told) {
                    return;
                }
            }
        }
        self.leave("left by the watcher");
    }

    /// Writes down what was told; false if nothing more can come.
    fn note(&mut self, told: Told) -> bool {
        let at = self.shared.clock.now();
        let goes_on = matches!(told, Told::Created(_) | Told::Events(..) | Told::Progress(_));
        match told {
            Told::Created(revision) => {
                // Says where the stream begins, if that was not asked for.
                self.next.get_or_insert(revision + 1);
                self.log.notes.push(WatchNote::Created { at, revision });
                return true;
            }
            Told::Events(revision, events) => {
                self.told_something = true;
                self.next = Some(revision + 1);
                self.log.notes.push(WatchNote::Events { at, revision, events });
            }
            Told::Progress(revision) => {
                self.told_something = true;
                self.next = Some(revision + 1);
                self.log.notes.push(WatchNote::Progress { at, revision });
            }
            Told::Compacted(compact_revision) => {
                self.next = self.next.max(Some(compact_revision));
                self.log.notes.push(WatchNote::Compacted { at, compact_revision });
            }
            Told::Ended(reason) => self.log.notes.push(WatchNote::Lost { at, reason }),
        }
        if let (Some(seen), Some(next)) = (&self.seen, self.next) {
            seen.fetch_max(next - 1, Ordering::Relaxed);
            self.shared.newest.fetch_max(next - 1, Ordering::Relaxed);
        }
        goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn casual_watchers_begin_in_the_past_now_and_later() {
        let mut dice = Dice::new(1);
        let starts: Vec<_> = (0..400).map(|_| choose_start(&mut dice, 10_000)).collect();
        assert!(starts.contains(&None));
        assert!(starts.iter().flatten().all(|start| (2..10_202).contains(start)));
        for range in [2..9_000, 9_500..10_001, 10_001..10_202] {
            assert!(starts.iter().flatten().any(|start| range.contains(start)), "{range:?}");
        }
        assert!((0..50).all(|_| choose_start(&mut dice, 0).is_none_or(|start| start >= 1)));
        let prefixes: Vec<_> = (0..200).map(|_| choose_prefix(&mut dice)).collect();
        for prefix in ["", "reg/", "list/2", "lock/"] {
            assert!(prefixes.iter().any(|chosen| chosen == prefix), "{prefix}");
        }
    }
}
