//! The connections of all ports, and the share of strangers: callers who have proven nothing.
//!
//! A connection begins as a stranger's. It is proven by its first valid login, token or certificate, and
//! where everybody may call from the start. A call without valid credentials is a stranger's on
//! any connection, for a proxy carries those of all its clients. Strangers' connections and calls come out of
//! one pool, in which each kind makes room for its own (`crowd`), so that a flood of streams ends no
//! handshake, and a flood at clients' ports none at the members' own.
//!
//! The libraries that speak HTTP hold bytes that no call has seen yet. So a stranger's connection is also
//! charged at its socket, with the most that it has sent between two moments without an unread request.
//!
//! Proven clients have a bounded number of places, where the one that has been idle longest makes room. The
//! other descriptors are for members, who never make room, and for newcomers, so that a member always finds a
//! way in.

use std::collections::HashMap;
use std::ops::Deref;
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;

use super::client_info::Client;
use super::overload::Refusals;
use super::preauth_pool::{Crowd, Ticket};
use super::request_tracker::Visit;
use crate::auth::Author;
use crate::error::Error;
use crate::fd_limit::{self, Shares};
use crate::limit::Bound;
use crate::memory_budget::Holder;
use crate::metrics::Figures;

/// The most connections of strangers. Three quarters of them are more than the logins that may wait.
const STRANGERS_CONNECTIONS: usize = 1_500;
/// The most at a port that is for members alone, besides.
const MEMBERS_HANDSHAKES: usize = 256;
/// The bytes of all calls of strangers, with their heads and bodies.
const STRANGERS_BYTES: usize = 16 << 20;
/// The bytes that libraries may hold for all connections of strangers, and those of each that are free.
const UNREAD_BYTES: usize = 32 << 20;
const UNCOUNTED_BYTES: usize = 16 << 10;
/// The most that they hold of a connection over HTTP/1.1, which they read no further then.
const READ_AHEAD_BYTES: usize = 192 << 10;
/// The memory that a call takes besides, and each field of its head.
const CALL_BYTES: usize = 10 << 10;
const FIELD_BYTES: usize = 128;

/// How long a connection must have been idle to make room. A client at work sends its next request sooner.
const REST: Duration = Duration::from_millis(100);
/// How long newcomers wait for others to be proven, once descriptors have become short.
const PATIENCE: Duration = Duration::from_secs(2);
/// The time without a shortage after which they do so again.
const CALM: Duration = Duration::from_secs(10);
/// The time between two warnings of refused connections.
const WARNING_PAUSE: Duration = Duration::from_secs(10);

/// The headers that may hold credentials, in the order in which they count.
const CREDENTIALS: [&str; 4] =
    ["authorization", "token", "grpc-metadata-authorization", "grpc-metadata-token"];

/// The credentials in a head whose fields `header` finds. Those that can't be read are wrong ones.
fn shown<'a>(header: impl Fn(&'static str) -> Option<&'a [u8]>) -> Option<&'a str> {
    CREDENTIALS.into_iter().find_map(header).map(|value| str::from_utf8(value).unwrap_or_default())
}

/// The check of a stranger's credentials, which begins when it is awaited and fails with their refusal.
pub type Examination = BoxFuture<'static, Result<(), Error>>;

/// Tells strangers from known callers.
pub trait Doorkeeper: Send + Sync {
    /// Whether authentication is enabled.
    fn asks(&self) -> bool;

    /// The caller who shows `authorization` or its certificate; `None` unless that is known at once.
    fn knows(self: Arc<Self>, authorization: Option<&str>, client: &Client) -> Option<Author>;

    /// Finds out whether `authorization` is valid, which may take a password's check or a word from the
    /// leader. The call of `pass` is proven if it is, and `visit` takes note of a login that fails.
    fn examine(
        self: Arc<Self>,
        authorization: &str,
        client: Client,
        pass: Arc<Pass>,
        visit: Option<Arc<Visit>>,
    ) -> Examination;
}

/// The listener at which a connection comes.
#[derive(Debug, Clone, Copy)]
pub struct Port {
    /// Whether it is for clients, and not for members alone.
    pub serves_clients: bool,
    /// Whether those need no certificate.
    pub serves_anybody: bool,
    /// Whether it accepts nobody else while a newcomer waits, and no member can be behind that one.
    pub may_wait: bool,
}

/// The places for connections, of all listeners together.
#[derive(Debug)]
pub struct Connections {
    shares: Shares,
    descriptors: Arc<Semaphore>,
    clients: Mutex<Clients>,
    strangers: Strangers,
    /// When descriptors became short, and when they last were.
    shortage: Mutex<Option<(Instant, Instant)>>,
    /// Everybody may call until there is one.
    keeper: OnceLock<(Weak<dyn Doorkeeper>, Refusals)>,
    begun: Instant,
    next: AtomicU64,
    refused: AtomicU64,
    warned: Mutex<Option<Instant>>,
}

/// The pool, by its kinds.
#[derive(Debug)]
struct Strangers {
    newcomers: Arc<Crowd>,
    /// The newcomers at a port that is for members alone.
    at_members_port: Arc<Crowd>,
    calls: Arc<Crowd>,
    unread: Arc<Crowd>,
}

/// The connections of proven clients.
#[derive(Debug, Default)]
struct Clients {
    by_number: HashMap<u64, Arc<Link>>,
    /// Those that were idle at the last look, as the time of their last use and their number; the longest
    /// idle is last. One look at all of them so serves many newcomers.
    idle: Vec<(u64, u64)>,
}

impl Connections {
    /// As many places as `shares` has.
    pub fn new(shares: Shares) -> Arc<Self> {
        Arc::new(Self {
            shares,
            descriptors: Arc::new(Semaphore::new(shares.clients + shares.spare)),
            clients: Mutex::default(),
            strangers: Strangers {
                newcomers: Crowd::new(STRANGERS_CONNECTIONS),
                at_members_port: Crowd::new(MEMBERS_HANDSHAKES),
                calls: Crowd::new(STRANGERS_BYTES),
                unread: Crowd::new(UNREAD_BYTES),
            },
            shortage: Mutex::new(None),
            keeper: OnceLock::new(),
            begun: Instant::now(),
            next: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            warned: Mutex::new(None),
        })
    }

    /// Has `keeper` tell who is a stranger from now on. Strangers who make room count among `refusals`.
    pub fn keep_by(&self, keeper: &Arc<impl Doorkeeper + 'static>, refusals: Refusals) {
        let keeper = Arc::downgrade(keeper);
        self.keeper.get_or_init(|| (keeper, refusals));
    }

    /// A place for a connection that has just come from `address` to `port`; `None`, and
    /// counted, if nobody makes room.
    pub async fn admit(self: &Arc<Self>, address: Holder, port: Port) -> Option<ConnectionPermit> {
        let is_open = port.serves_anybody && self.asking().is_none();
        let Some(descriptor) = self.descriptor(is_open, port.may_wait).await else {
            self.refuse();
            return None;
        };
        let cut = CancellationToken::new();
        let Strangers { newcomers, at_members_port, .. } = &self.strangers;
        let crowd = if port.serves_clients { newcomers } else { at_members_port };
        let link = Arc::new(Link {
            of: Arc::clone(self),
            number: self.next.fetch_add(1, Relaxed),
            address,
            ticket: crowd.enter((address, 0), 1, self.ending(&cut)),
            unread: Mutex::default(),
            cut,
            is_proven: AtomicBool::new(false),
            is_member: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
            is_blocked: AtomicBool::new(false),
            used: AtomicU64::new(0),
        });
        // It may be silent for long before its first byte tells what it speaks. No client makes room for it
        // until then, for it may be a member's.
        if is_open && self.clients.lock().by_number.len() < self.shares.clients {
            link.prove();
        }
        Some(ConnectionPermit { link, _descriptor: descriptor })
    }

    /// A free descriptor, or that of a connection that is closed for it.
    ///
    /// Where the port `is_open`, newcomers are clients too, and an idle one goes first. A newcomer that has
    /// only just come or whose login is being checked will soon be proven, and is waited for if this one
    /// `may_wait`.
    async fn descriptor(&self, is_open: bool, may_wait: bool) -> Option<OwnedSemaphorePermit> {
        loop {
            {
                // In line before anybody is closed, or another listener could take what that frees.
                let mut freed = pin!(unconstrained(Arc::clone(&self.descriptors).acquire_owned()));
                if let Some(free) = freed.as_mut().now_or_never() {
                    return free.ok();
                }
                let is_patient = may_wait && self.is_shortage_new();
                let (crowd, an_idle_one) =
                    (self.fuller_crowd(), || self.close_an_idle_one(&mut self.clients.lock()));
                if ((is_open || crowd.weight() == 0) && an_idle_one())
                    || if is_patient { crowd.make_room_of_older(REST) } else { crowd.make_room() }
                {
                    // Until the other one is closed, or a flood could take the descriptors of the files.
                    return freed.await.ok();
                }
                if !is_patient {
                    return None;
                }
            }
            tokio::time::sleep(REST / 10).await;
        }
    }

    /// Notes that descriptors are short; true during the first [`PATIENCE`] of that. A flood so delays those
    /// behind it once, however long it lasts.
    fn is_shortage_new(&self) -> bool {
        let (now, mut shortage) = (Instant::now(), self.shortage.lock());
        let began = shortage.filter(|(_, last)| now - *last < CALM).map_or(now, |(began, _)| began);
        *shortage = Some((began, now));
        now - began < PATIENCE
    }

    /// The newcomers of whom one gives its descriptor. Those at the members' port may keep half the spare.
    fn fuller_crowd(&self) -> &Crowd {
        let Strangers { newcomers, at_members_port, .. } = &self.strangers;
        let is_over = at_members_port.weight() > self.shares.spare / 2 || newcomers.weight() == 0;
        if is_over { at_members_port } else { newcomers }
    }

    /// Counts a connection that was refused, and warns of it now and then.
    pub fn refuse(&self) {
        let refused = self.refused.fetch_add(1, Relaxed) + 1;
        let mut warned = self.warned.lock();
        if warned.is_none_or(|at| at.elapsed() >= WARNING_PAUSE) {
            *warned = Some(Instant::now());
            tracing::warn!(
                limit = self.shares.clients,
                rejected = refused,
                "connections are refused, as clients have used up the limit on open files; raise `ulimit -n`"
            );
        }
    }

    /// The most connections that may be open.
    pub fn most(&self) -> usize {
        self.shares.clients + self.shares.spare
    }

    /// Adds what is counted here to the node's figures.
    pub fn figures(&self, out: &mut Figures) {
        let open = self.most() - self.descriptors.available_permits();
        out.gauge("connections", "Connections that clients and peers have made", open);
        out.gauge("connections_max", "The most connections before further ones are refused", self.most());
        let refused = "Connections that were refused because there were too many";
        out.counter("connections_rejected", refused, self.refused.load(Relaxed));
        out.process_gauge("open_fds", "Files that the process has open", fd_limit::open_files());
        out.process_gauge("max_fds", "Files that the process may have open", fd_limit::limit());
    }

    /// The doorkeeper, while authentication is enabled.
    fn asking(&self) -> Option<Arc<dyn Doorkeeper>> {
        self.keeper.get()?.0.upgrade().filter(|keeper| keeper.asks())
    }

    /// The way in which a stranger makes room, whose connection or call ends with `end`.
    fn ending(&self, end: &CancellationToken) -> impl FnOnce() + Send + use<> {
        let (end, refusals) = (end.clone(), self.keeper.get().map(|(_, refusals)| refusals.clone()));
        move || {
            end.cancel();
            if let Some(refusals) = refusals {
                refusals.count(Bound::Strangers, None);
            }
        }
    }

    /// Closes the one of `clients` that has been idle longest; false if none is.
    fn close_an_idle_one(&self, Clients { by_number, idle }: &mut Clients) -> bool {
        let now = self.now();
        let idle_since = |link: &Arc<Link>| {
            let used = link.used.load(Relaxed);
            let is_at_work = link.requests.load(Relaxed) > 0 || link.is_blocked();
            (!is_at_work && used + REST.as_micros() as u64 <= now).then_some((used, link.number))
        };
        while idle.pop_if(|seen| by_number.get(&seen.1).and_then(idle_since) != Some(*seen)).is_some() {}
        if idle.is_empty() {
            idle.extend(by_number.values().filter_map(idle_since));
            idle.sort_unstable_by(|one, other| other.cmp(one));
        }
        idle.pop().and_then(|(_, number)| by_number.remove(&number)).inspect(|link| link.cut()).is_some()
    }

    /// Microseconds since the start.
    fn now(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }
}

/// A connection's descriptor, to be dropped when it is closed.
#[derive(Debug)]
pub struct ConnectionPermit {
    link: Arc<Link>,
    _descriptor: OwnedSemaphorePermit,
}

impl Deref for ConnectionPermit {
    type Target = Arc<Link>;

    fn deref(&self) -> &Arc<Link> {
        &self.link
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.cut();
        self.leave_strangers();
        self.of.clients.lock().by_number.remove(&self.number);
    }
}

/// A connection, as the edge knows it.
pub struct Link {
    of: Arc<Connections>,
    number: u64,
    address: Holder,
    /// Its place among strangers.
    ticket: Ticket,
    unread: Mutex<Unread>,
    cut: CancellationToken,
    is_proven: AtomicBool,
    is_member: AtomicBool,
    /// Its requests that are [`Busy`].
    requests: AtomicUsize,
    is_blocked: AtomicBool,
    /// When it was proven, or its last request ended.
    used: AtomicU64,
}

/// The bytes that a library may hold for a stranger's connection.
#[derive(Default)]
struct Unread {
    /// Those that have come since no request was open.
    bytes: usize,
    /// The most that they have been, for buffers do not shrink.
    counted: usize,
    ticket: Option<Ticket>,
    /// The requests that are [`Open`].
    open: usize,
}

/// A request on a stranger's connection, of which a library may hold bytes until this is dropped.
#[derive(Debug)]
pub struct Open(Arc<Link>);

impl Drop for Open {
    fn drop(&mut self) {
        let mut unread = self.0.unread.lock();
        unread.open -= 1;
        if unread.open == 0 {
            unread.bytes = 0;
        }
    }
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Link").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Link {
    /// Has its front close it, whatever it is doing.
    pub fn cut(&self) {
        self.cut.cancel();
    }

    /// Does `work` until the connection is cut; `None` then. Its front serves it within this.
    pub async fn until_cut<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.cut.cancelled() => None,
            done = work => Some(done),
        }
    }

    /// Notes that its handshake is over, in which it `is_certified` or not. False if it needs a client's
    /// place at once and there is none.
    pub async fn settle(self: &Arc<Self>, is_certified: bool, is_for_clients: bool) -> bool {
        if is_certified && !is_for_clients {
            self.prove_member();
        }
        let is_client = is_for_clients && (is_certified || self.of.asking().is_none());
        if !is_client || self.prove() {
            return true;
        }
        // Those that have only just become idle can make room then.
        tokio::time::sleep(REST).await;
        self.prove()
    }

    /// Whether it has left the strangers.
    pub fn is_proven(&self) -> bool {
        self.is_proven.load(Relaxed)
    }

    /// Notes that a member speaks on it.
    pub fn prove_member(&self) {
        if !self.is_member.load(Relaxed) {
            self.is_member.store(true, Relaxed);
            self.is_proven.store(true, Relaxed);
            self.leave_strangers();
            self.of.clients.lock().by_number.remove(&self.number);
        }
    }

    /// Gives it a place among clients, unless it has one; false if there is none.
    fn prove(self: &Arc<Self>) -> bool {
        if self.is_proven() {
            return true;
        }
        let mut clients = self.of.clients.lock();
        if self.is_proven() {
            return true;
        }
        if self.cut.is_cancelled()
            || (clients.by_number.len() >= self.of.shares.clients && !self.of.close_an_idle_one(&mut clients))
        {
            return false;
        }
        self.used.store(self.of.now(), Relaxed);
        self.is_proven.store(true, Relaxed);
        self.leave_strangers();
        clients.by_number.insert(self.number, Arc::clone(self));
        true
    }

    fn leave_strangers(&self) {
        self.ticket.leave();
        self.unread.lock().ticket = None;
    }

    /// Counts `bytes` of memory for what its socket has read, while it is a stranger's. It is cut when it has
    /// to make room for such bytes. Requests that come `one_by_one`, as over HTTP/1.1, are read only so far
    /// ahead.
    pub fn note_read(&self, bytes: usize, one_by_one: bool) {
        if bytes == 0 || self.is_proven() {
            return;
        }
        let mut unread = self.unread.lock();
        let most = if one_by_one { READ_AHEAD_BYTES } else { usize::MAX };
        unread.bytes = unread.bytes.saturating_add(bytes).min(most);
        // Another thread may have proven it meanwhile.
        if unread.bytes > unread.counted.max(UNCOUNTED_BYTES) && !self.is_proven() {
            let more = unread.bytes - unread.counted;
            unread.counted = unread.bytes;
            let enter = || self.of.strangers.unread.enter((self.address, 0), 0, self.of.ending(&self.cut));
            unread.ticket.get_or_insert_with(enter).grow(more, usize::MAX);
        }
    }

    /// Notes a request whose head has come, if it is a stranger's connection.
    pub fn open(self: &Arc<Self>) -> Option<Open> {
        (!self.is_proven()).then(|| {
            self.unread.lock().open += 1;
            Open(Arc::clone(self))
        })
    }

    /// Whether bytes wait for the other side to take them.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Relaxed)
    }

    /// Notes whether they do.
    pub fn set_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Relaxed);
    }

    /// Notes a request, during which the connection is not idle.
    pub fn busy(self: &Arc<Self>) -> Busy {
        self.requests.fetch_add(1, Relaxed);
        Busy(Arc::clone(self))
    }

    /// Looks at the head of a call of `client`; `None` if its connection needs a place and finds none.
    ///
    /// `header` finds a field of the head, and `sizes` are the bytes of each. A call that `is_alone` on its
    /// connection, as over HTTP/1.1, makes room together with it.
    pub fn receive<'a>(
        self: &Arc<Self>,
        client: &Client,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
        sizes: impl Iterator<Item = usize>,
        is_alone: bool,
    ) -> Option<Standing> {
        let author =
            self.of.asking().map_or(Some(Author::Anonymous), |keeper| keeper.knows(shown(header), client));
        if let Some(author) = author {
            return self.prove().then(|| Standing::Known { author, _busy: self.busy() });
        }
        let end = if is_alone { self.cut.clone() } else { CancellationToken::new() };
        let weight = CALL_BYTES + sizes.map(|bytes| bytes + FIELD_BYTES).sum::<usize>();
        let ticket = self.of.strangers.calls.enter((self.address, self.number), weight, self.of.ending(&end));
        Some(Standing::Stranger(Arc::new(Pass {
            link: Arc::clone(self),
            ticket,
            end,
            busy: OnceLock::new(),
        })))
    }

    /// Counts it as refused.
    pub fn refuse(&self) {
        self.of.refuse();
    }
}

/// A request that keeps its connection from making room, until the last clone is dropped.
#[derive(Debug)]
pub struct Busy(Arc<Link>);

impl Clone for Busy {
    fn clone(&self) -> Self {
        self.0.busy()
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.used.store(self.0.of.now(), Relaxed);
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

/// The caller of a call, as far as its head tells. Its front keeps this until the answer has left.
#[derive(Debug, Clone)]
pub enum Standing {
    /// Somebody who may call.
    Known {
        /// Who it is.
        author: Author,
        /// Keeps its connection open.
        _busy: Busy,
    },
    /// Somebody who has proven nothing so far.
    Stranger(Arc<Pass>),
}

impl Standing {
    /// The place of the call among those of strangers, if it has one.
    pub fn pass(&self) -> Option<&Arc<Pass>> {
        match self {
            Self::Known { .. } => None,
            Self::Stranger(pass) => Some(pass),
        }
    }
}

/// The place of a stranger's call, until it is dropped or its caller is proven.
#[derive(Debug)]
pub struct Pass {
    link: Arc<Link>,
    ticket: Ticket,
    end: CancellationToken,
    busy: OnceLock<Busy>,
}

impl Pass {
    /// Waits until the call has to make room.
    pub async fn displaced(&self) {
        self.end.cancelled().await;
    }

    /// Counts `bytes` more, of its request or its answer, up to a quarter of the pool: one large call is no
    /// flood.
    pub fn grow(&self, bytes: usize) {
        if self.busy.get().is_none() {
            self.ticket.grow(bytes, STRANGERS_BYTES / 4);
        }
    }

    /// The check of the credentials in the head of the call, whose fields `header` finds; `None` without any.
    pub fn examination<'a>(
        self: &Arc<Self>,
        client: &Client,
        header: impl Fn(&'static str) -> Option<&'a [u8]>,
        visit: Option<Arc<Visit>>,
    ) -> Option<Examination> {
        Some(self.link.of.asking()?.examine(shown(header)?, client.clone(), Arc::clone(self), visit))
    }

    /// Keeps the call and its connection from making room while `check` looks at a login. Both are proven if
    /// that ends well.
    ///
    /// # Errors
    /// Those of `check`.
    pub async fn log_in<T, E>(
        pass: Option<&Self>,
        check: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let checking = pass.map(Checking::begin);
        let found = check.await?;
        if let Some(Checking { pass, .. }) = &checking {
            pass.prove();
        }
        Ok(found)
    }

    /// Notes that the caller has turned out to be known. A connection that finds no place stays a stranger's,
    /// and its next call is refused.
    pub fn prove(&self) {
        self.busy.get_or_init(|| {
            self.ticket.leave();
            let busy = self.link.busy();
            self.link.prove();
            busy
        });
    }
}

/// The time during which a login is checked.
struct Checking<'a> {
    pass: &'a Pass,
    _busy: Busy,
}

impl<'a> Checking<'a> {
    fn begin(pass: &'a Pass) -> Self {
        pass.ticket.check(true);
        pass.link.ticket.check(true);
        Self { pass, _busy: pass.link.busy() }
    }
}

impl Drop for Checking<'_> {
    fn drop(&mut self) {
        self.pass.ticket.check(false);
        self.pass.link.ticket.check(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENTS: Port = Port { serves_clients: true, serves_anybody: true, may_wait: true };

    /// Knows those who show the word "right".
    struct Keeper;

    impl Doorkeeper for Keeper {
        fn asks(&self) -> bool {
            true
        }

        fn knows(self: Arc<Self>, authorization: Option<&str>, _: &Client) -> Option<Author> {
            (authorization == Some("right")).then_some(Author::Operator)
        }

        fn examine(self: Arc<Self>, _: &str, _: Client, _: Arc<Pass>, _: Option<Arc<Visit>>) -> Examination {
            Box::pin(std::future::pending())
        }
    }

    fn places(clients: usize, spare: usize) -> Arc<Connections> {
        Connections::new(Shares { state: 0, log: 0, clients, spare })
    }

    fn admit(connections: &Arc<Connections>) -> ConnectionPermit {
        connections.admit(Holder::default(), CLIENTS).now_or_never().unwrap().unwrap()
    }

    /// Places at which callers are asked who they are, for as long as the keeper lives.
    fn kept(clients: usize, spare: usize) -> (Arc<Connections>, Arc<Keeper>) {
        let (connections, keeper) = (places(clients, spare), Arc::new(Keeper));
        connections.keep_by(&keeper, Refusals::new(1));
        (connections, keeper)
    }

    fn call(link: &Arc<Link>, shown: &str, is_alone: bool) -> Option<Standing> {
        link.receive(&Client::default(), |_| Some(shown.as_bytes()), [].into_iter(), is_alone)
    }

    fn is_cut(link: &Link) -> bool {
        link.until_cut(async {}).now_or_never().unwrap().is_none()
    }

    #[tokio::test]
    async fn only_strangers_make_room_and_their_descriptors_count_until_they_are_closed() {
        let (connections, _keeper) = kept(2, 4);
        let all @ [member, certified, user, logging_in, ..] = &[(); 4].map(|()| admit(&connections));
        let [oldest, other] = [(); 2].map(|()| admit(&connections));
        assert!(member.settle(true, false).await && certified.settle(true, true).await);
        assert!(oldest.settle(false, true).await);
        let _at_work = [certified, user].map(|link| call(link, "right", true).unwrap());
        assert!(call(&other, "right", true).is_none(), "clients have no more places");
        let login = call(logging_in, "", true).unwrap();
        let check = std::future::pending::<Result<(), ()>>();
        let mut check = Box::pin(Pass::log_in(login.pass().map(Arc::as_ref), check));
        assert!((&mut check).now_or_never().is_none());

        tokio::time::sleep(REST).await;
        let mut next = Box::pin(connections.admit(Holder::default(), CLIENTS));
        assert!((&mut next).now_or_never().is_none() && is_cut(&oldest));
        drop(oldest);
        assert!(next.await.is_some() && !is_cut(&other) && !all.iter().any(|link| is_cut(link)));
    }

    #[tokio::test]
    async fn where_everybody_may_call_the_connection_that_is_idle_longest_makes_room() {
        let connections = places(3, 1);
        let [at_work, idle, later, new] = [(); 4].map(|()| admit(&connections));
        let _request = call(&at_work, "", true).unwrap();
        for link in [&idle, &later, &new] {
            assert!(link.settle(false, true).await);
        }
        assert_eq!([&at_work, &idle, &later].map(|link| is_cut(link)), [false, true, false]);
    }

    #[test]
    fn strangers_connections_are_bounded_however_many_descriptors_there_are() {
        let (connections, _keeper) = kept(2 * STRANGERS_CONNECTIONS, 0);
        let all: Vec<_> = (0..STRANGERS_CONNECTIONS + 2).map(|_| admit(&connections)).collect();
        assert_eq!(all.iter().position(|link| !is_cut(link)), Some(2));
    }

    #[test]
    fn strangers_calls_are_bounded_on_proven_connections_too() {
        let (connections, _keeper) = kept(2, 0);
        let [single, shared] = [(); 2].map(|()| admit(&connections));
        let _known = [&single, &shared].map(|link| call(link, "right", false));
        let _alone = call(&single, "wrong", true);
        let calls: Vec<_> =
            (0..STRANGERS_BYTES / CALL_BYTES).map(|_| call(&shared, "wrong", false)).collect();
        let passes: Vec<_> = calls.iter().flatten().filter_map(Standing::pass).collect();
        passes[1].prove();
        passes[9].grow(2 * CALL_BYTES);
        let ended = passes[..4].iter().map(|pass| pass.displaced().now_or_never().is_some());
        assert_eq!(ended.collect::<Vec<_>>(), [true, false, true, false]);
        assert!(!is_cut(&single) && !is_cut(&shared));
    }

    #[tokio::test]
    async fn a_connection_that_was_idle_and_is_used_again_stays() {
        let connections = places(3, 2);
        let [first, used, third, new, newer] = [(); 5].map(|()| admit(&connections));
        for link in [&first, &used, &third] {
            drop(call(link, "", true));
        }
        tokio::time::sleep(REST).await;
        assert!(new.settle(false, true).await);
        drop(call(&used, "", true));
        assert!(newer.settle(false, true).await);
        assert_eq!([&first, &used, &third].map(|link| is_cut(link)), [true, false, true]);
    }

    #[tokio::test]
    async fn a_flood_at_clients_ports_ends_no_handshake_at_the_members_own() {
        let for_members = Port { serves_clients: false, serves_anybody: false, may_wait: false };
        // Short of places in the pool, and short of descriptors.
        for (clients, flood) in [(2 * STRANGERS_CONNECTIONS, STRANGERS_CONNECTIONS), (0, 3)] {
            let (connections, _keeper) = kept(clients, 4);
            let member = connections.admit(Holder::default(), for_members).await.unwrap();
            let flood: Vec<_> = (0..flood).map(|_| admit(&connections)).collect();
            tokio::time::sleep(REST).await;
            drop(connections.admit(Holder::default(), CLIENTS).now_or_never());
            assert!(is_cut(&flood[0]) && !is_cut(&member));
        }
    }

    #[test]
    fn where_everybody_may_call_silent_connections_are_no_strangers() {
        let connections = places(2 * STRANGERS_CONNECTIONS, 0);
        let all: Vec<_> = (0..STRANGERS_CONNECTIONS + 2).map(|_| admit(&connections)).collect();
        assert!(!all.iter().any(|link| is_cut(link)));
    }

    #[tokio::test]
    async fn where_everybody_may_call_an_idle_client_gives_its_descriptor_before_a_newcomer() {
        let connections = places(1, 1);
        let [idle, newcomer] = [(); 2].map(|()| admit(&connections));
        tokio::time::sleep(REST).await;
        assert!(connections.admit(Holder::default(), CLIENTS).now_or_never().is_none());
        assert!(is_cut(&idle) && !is_cut(&newcomer));
    }

    #[tokio::test]
    async fn a_login_that_is_being_checked_is_waited_for_while_the_shortage_is_new() {
        let (connections, _keeper) = kept(0, 1);
        let logging_in = admit(&connections);
        let login = call(&logging_in, "", true).unwrap();
        let _checking = Checking::begin(login.pass().unwrap());
        let mut next = pin!(connections.admit(Holder::default(), CLIENTS));
        assert!(next.as_mut().now_or_never().is_none() && !is_cut(&logging_in));
        connections.shortage.lock().as_mut().unwrap().0 -= PATIENCE;
        tokio::select! {
            _ = next => panic!("the login has its descriptor still"),
            () = logging_in.cut.cancelled() => {}
        }
    }

    #[test]
    fn unread_bytes_of_strangers_are_bounded_and_those_of_ended_requests_do_not_add_up() {
        let (connections, _keeper) = kept(5, 0);
        let all @ [probe, user, upload, older, newer] = &[(); 5].map(|()| admit(&connections));
        for _ in 0..=UNREAD_BYTES / UNCOUNTED_BYTES {
            probe.note_read(UNCOUNTED_BYTES, false);
            drop(probe.open());
        }
        user.note_read(UNREAD_BYTES, false);
        drop(call(user, "right", false));
        older.note_read(UNREAD_BYTES / 2, false);
        upload.note_read(UNREAD_BYTES, true);
        assert!(!all.iter().any(|link| is_cut(link)));
        let _open = newer.open();
        for _ in 0..2 {
            newer.note_read(UNREAD_BYTES / 4, false);
            drop(newer.open());
        }
        assert_eq!(all.each_ref().map(|link| is_cut(link)), [false, false, false, true, false]);
        newer.note_read(UNREAD_BYTES, false);
        assert!(is_cut(newer) && !is_cut(probe));
    }
}
