//! Hashes of passwords: slow on purpose, and so made by few threads, for which callers stand in line.
//!
//! There is one thread for every four cores, so that however many log in, Raft and requests go on. The
//! threads are not made nicer than others, because a busy machine would then let nobody in.
//!
//! Addresses take turns in the line, and within an address both connections and names do. So a flood of
//! guesses by one connection or for one name delays others by one check for each turn. Callers who wait with
//! the same name and password get the answer of one check.
//!
//! A name and a password that belonged together are remembered for a while, by a keyed hash in memory alone:
//! a client that shows them with each request pays once. That holds for its address alone, or anybody could
//! try guesses against this memory, which takes no time.

use std::any::Any;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use hmac::{Hmac, KeyInit as _, Mac as _};
use parking_lot::Mutex;
use sha2::Sha256;
use tokio::sync::oneshot;

use crate::memory_budget::Holder;
use crate::tasks::Handle;

/// How long a name and a password that belonged together are remembered after they were shown.
const REMEMBERED: Duration = Duration::from_secs(60);
/// Most that are.
const MAX_REMEMBERED: usize = 10_000;
/// Most callers that wait. At the usual cost, one thread is through with them in about a minute.
const MAX_WAITING: usize = 1_024;

/// The keyed hash of a name, a password and the stored hash that it is compared with.
pub(in crate::service) type Tag = [u8; 32];

/// The result of some work, of the type that its caller knows.
type Found = Arc<dyn Any + Send + Sync>;

/// The line, and what was found out lately.
pub(in crate::service) struct Passwords {
    /// bcrypt's: each step doubles the time.
    pub(in crate::service) cost: u32,
    /// Lends the threads.
    runtime: Handle,
    max_threads: usize,
    line: Arc<Mutex<Line>>,
    /// By address and tag: the revision of the rules, and when.
    known: Mutex<HashMap<(Holder, Tag), (u64, Instant)>>,
    key: OnceLock<[u8; 32]>,
}

/// The facts by which a caller gets its turn.
#[derive(Clone, Copy)]
pub(in crate::service) struct Ticket {
    /// Its address.
    pub(in crate::service) from: Holder,
    /// Its connection, among those of the address.
    pub(in crate::service) port: u16,
    /// The name that it gives, whether a user has it or not.
    pub(in crate::service) name: Holder,
    /// Work with the same tag has the same result; `None` is like no other.
    pub(in crate::service) tag: Option<Tag>,
}

impl Ticket {
    /// That of a caller who gives `name`; `from` is `None` for a socket of this machine.
    pub(in crate::service) fn of(from: Option<SocketAddr>, name: &str, tag: Option<Tag>) -> Self {
        let (from, port) = from.map(|from| (Holder::at(from.ip()), from.port())).unwrap_or_default();
        Self { from, port, name: Holder::user(name), tag }
    }
}

impl Passwords {
    /// `cost` is bcrypt's: each step doubles the time.
    pub(in crate::service) fn new(cost: u32, runtime: Handle) -> Self {
        let max_threads = (thread::available_parallelism().map_or(1, usize::from) / 4).max(1);
        let (line, known, key) = Default::default();
        Self { cost, runtime, max_threads, line, known, key }
    }

    /// Does `work` in its turn, unless equal work is done before; `None` if the line has no room for it.
    ///
    /// # Cancel safety
    /// When dropped, work that has not begun is never done.
    pub(in crate::service) async fn run<T: Send + Sync + 'static>(
        &self,
        ticket: Ticket,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<Arc<T>> {
        let (answer, done) = oneshot::channel();
        let is_short_of_threads = {
            let mut line = self.line.lock();
            line.add(Waiter { ticket, work: Box::new(move || Arc::new(work())), answer });
            let is_short = line.threads < self.max_threads;
            line.threads += usize::from(is_short);
            is_short
        };
        if is_short_of_threads {
            let line = Arc::clone(&self.line);
            self.runtime.spawn_blocking(move || serve(&line));
        }
        done.await.ok()?.downcast().ok()
    }

    fn key(&self) -> Option<&[u8; 32]> {
        if self.key.get().is_none() {
            let mut key = [0; 32];
            getrandom::fill(&mut key).ok()?;
            self.key.get_or_init(|| key);
        }
        self.key.get()
    }

    /// The tag of a name, a password and a stored hash; `None` without random numbers.
    pub(in crate::service) fn tag(&self, name: &str, password: &str, hash: &str) -> Option<Tag> {
        let key = self.key()?;
        let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("a key of any length suits");
        for part in [name, password, hash] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part.as_bytes());
        }
        Some(mac.finalize().into_bytes().into())
    }

    /// Remembers that the password of this ticket is right by the rules of the revision `at`.
    pub(in crate::service) fn remember(&self, ticket: Ticket, at: u64) {
        let Some(tag) = ticket.tag else { return };
        let now = Instant::now();
        let mut known = self.known.lock();
        if known.len() >= MAX_REMEMBERED {
            known.retain(|_, (_, since)| now.duration_since(*since) < REMEMBERED);
        }
        if known.len() < MAX_REMEMBERED {
            known.insert((ticket.from, tag), (at, now));
        }
    }

    /// The revision at which it was; it is then remembered for longer.
    pub(in crate::service) fn recall(&self, ticket: Ticket) -> Option<u64> {
        let mut known = self.known.lock();
        let found = known.get_mut(&(ticket.from, ticket.tag?));
        let (at, since) = found.filter(|(_, since)| since.elapsed() < REMEMBERED)?;
        *since = Instant::now();
        Some(*at)
    }
}

struct Waiter {
    ticket: Ticket,
    work: Box<dyn FnOnce() -> Found + Send>,
    answer: oneshot::Sender<Found>,
}

#[derive(Default)]
struct Line {
    /// The next one first.
    waiters: Vec<Waiter>,
    /// The tags of the work that is being done.
    begun: Vec<Tag>,
    threads: usize,
}

impl Line {
    /// Puts a caller at the end. Where there is no room, the newest one goes of the address that has most,
    /// and within it of the connection or the name that has most.
    fn add(&mut self, waiter: Waiter) {
        self.waiters.push(waiter);
        if self.waiters.len() > MAX_WAITING {
            self.forget_the_gone();
        }
        if self.waiters.len() <= MAX_WAITING {
            return;
        }
        let groups = |Ticket { from, port, name, .. }| {
            [(from, None, None), (from, Some(port), None), (from, None, Some(name))]
        };
        let mut sizes = HashMap::<_, usize>::new();
        for group in self.waiters.iter().flat_map(|waiter| groups(waiter.ticket)) {
            *sizes.entry(group).or_default() += 1;
        }
        let crowds = self.waiters.iter().map(|waiter| groups(waiter.ticket).map(|group| sizes.get(&group)));
        let crowds = crowds.map(|[address, connection, name]| (address, connection.max(name)));
        if let Some((newest, _)) = crowds.enumerate().max_by_key(|(_, crowd)| *crowd) {
            self.waiters.remove(newest);
        }
    }

    fn forget_the_gone(&mut self) {
        self.waiters.retain(|waiter| !waiter.answer.is_closed());
    }

    /// Takes the caller whose turn it is. The others of its address go to the end, and those of its
    /// connection or its name last.
    fn begin(&mut self) -> Option<Waiter> {
        self.forget_the_gone();
        let is_new = |waiter: &Waiter| waiter.ticket.tag.is_none_or(|tag| !self.begun.contains(&tag));
        let next = self.waiters.remove(self.waiters.iter().position(is_new)?);
        let Ticket { from, port, name, tag } = next.ticket;
        self.begun.extend(tag);
        let likeness = |other: Ticket| u8::from(other.port == port) + u8::from(other.name == name);
        self.waiters.sort_by_key(|other| (other.ticket.from == from).then(|| likeness(other.ticket)));
        Some(next)
    }

    /// Answers all who wait for the work of this tag.
    fn end(&mut self, tag: Tag, found: &Found) {
        self.begun.retain(|begun| *begun != tag);
        for equal in self.waiters.extract_if(.., |waiter| waiter.ticket.tag == Some(tag)) {
            drop(equal.answer.send(Arc::clone(found)));
        }
    }
}

/// Works until nothing is left for this thread.
fn serve(line: &Mutex<Line>) {
    let mut held = line.lock();
    while let Some(Waiter { ticket, work, answer }) = held.begin() {
        drop(held);
        let found = work();
        held = line.lock();
        if let Some(tag) = ticket.tag {
            held.end(tag, &found);
        }
        drop(answer.send(found));
    }
    held.threads -= 1;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A line whose work is to write down whose it is.
    #[derive(Default)]
    struct Fixture {
        line: Mutex<Line>,
        done: Arc<Mutex<Vec<String>>>,
    }

    impl Fixture {
        /// `login` is an address, with a port or without, a name and a password.
        fn add(&self, login: &str) -> oneshot::Receiver<Found> {
            let (from, rest) = login.split_once(' ').unwrap();
            let (from, port) =
                from.split_once(':').map_or((from, 0), |(from, port)| (from, port.parse().unwrap()));
            let (name, _) = rest.split_once(' ').unwrap();
            let tag = Some(<Sha256 as sha2::Digest>::digest(rest).into());
            let ticket = Ticket { from: Holder::user(from), port, name: Holder::user(name), tag };
            let (done, login) = (Arc::clone(&self.done), login.to_owned());
            let work = Box::new(move || {
                done.lock().push(login);
                Arc::new(()) as Found
            });
            let (answer, found) = oneshot::channel();
            self.line.lock().add(Waiter { ticket, work, answer });
            found
        }

        fn serve(&self) -> Vec<String> {
            self.line.lock().threads += 1;
            serve(&self.line);
            std::mem::take(&mut self.done.lock())
        }
    }

    #[test]
    fn addresses_take_turns_and_names_within_them() {
        let line = Fixture::default();
        let _waiting =
            ["a x 1", "a x 2", "a x 3", "a y 1", "a y 2", "b x 4", "b x 5"].map(|login| line.add(login));
        assert_eq!(line.serve(), ["a x 1", "b x 4", "a y 1", "b x 5", "a x 2", "a y 2", "a x 3"]);
    }

    #[test]
    fn equal_logins_are_computed_once_and_those_of_callers_who_have_gone_never() {
        let line = Fixture::default();
        drop(["a x 1", "a z 1"].map(|login| line.add(login)));
        let waiting = ["b x 1", "b x 2", "c x 1"].map(|login| line.add(login));
        assert_eq!(line.serve(), ["b x 1", "b x 2"]);
        let [first, other, equal] = waiting.map(|mut found| found.try_recv().unwrap());
        assert!(Arc::ptr_eq(&first, &equal) && !Arc::ptr_eq(&first, &other));

        let _waiting = ["a x 1", "b x 1"].map(|login| line.add(login));
        let _begun = line.line.lock().begin().unwrap();
        assert!(line.serve().is_empty(), "another thread is at it");
    }

    #[test]
    fn a_full_line_turns_away_the_newest_of_those_who_have_most() {
        let line = Fixture::default();
        let is_refused = |found: &mut oneshot::Receiver<Found>| {
            matches!(found.try_recv(), Err(oneshot::error::TryRecvError::Closed))
        };
        let mut flood: Vec<_> =
            (0..MAX_WAITING).map(|guess| line.add(&format!("a:{guess} x {guess}"))).collect();
        assert!(is_refused(&mut line.add("a x more")));
        let mut others = ["b x right", "a y right"].map(|login| line.add(login));
        assert!(!others.iter_mut().any(is_refused));
        assert_eq!(flood.iter_mut().position(is_refused), Some(MAX_WAITING - 2));
        drop(flood.remove(0));
        assert!(!is_refused(&mut line.add("a x more")), "a caller who has gone leaves its place");
    }

    #[test]
    fn behind_one_address_neither_new_names_nor_new_connections_keep_another_login_waiting() {
        let floods: [fn(usize) -> String; 2] =
            [|nth| format!("a:1 n{nth} 1"), |nth| format!("a:{nth} x {nth}")];
        for flood in floods {
            let line = Fixture::default();
            let _flood: Vec<_> = (0..MAX_WAITING).map(|nth| line.add(&flood(nth))).collect();
            let _others = [line.add("a:9999 bob right"), line.add(&flood(MAX_WAITING))];
            assert_eq!(line.serve()[1], "a:9999 bob right");
        }
    }

    #[tokio::test]
    async fn a_right_password_is_remembered_for_its_address_alone() {
        let passwords = Passwords::new(4, Handle::current());
        let ticket = |from, password| Ticket {
            from: Holder::user(from),
            port: 0,
            name: Holder::user("bob"),
            tag: passwords.tag("bob", password, "hash"),
        };
        passwords.remember(ticket("a", "right"), 7);
        let tried = [ticket("a", "right"), ticket("a", "wrong"), ticket("b", "right")];
        assert_eq!(tried.map(|ticket| passwords.recall(ticket)), [Some(7), None, None]);
    }
}
