//! Clients' requests on their way, where users have limits, an access log is kept or the log is at `debug`.
//!
//! A front begins a [`Visit`] with each request and ends it with the outcome. Between the two the
//! service tells who asks and for which keys. So one place knows all of a request, also of one that
//! was refused before anybody looked at it. Without any of the three there are no
//! visits, and requests cost what they did. Peers' messages are none. `slow.rs` needs no visits.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;

use super::access_log::{AccessLog, Line, cut};
use super::overload::Refusals;
pub(crate) use super::slow_log::{SlowRequests, Timed};
use super::user_limits::{Shares, UserPermit};
use crate::auth::{Author, Request};
use crate::error::{Error, StorageError};
use crate::memory_budget::InflightBytes;
use crate::metrics::Figures;

/// The outcome of a request whose client went away before there was one.
const CANCELED: &str = "canceled";

/// Users' limits and the access log.
#[derive(Debug, Clone, Default)]
pub struct VisitOptions<'a> {
    /// The requests that a user may have in flight; zero is no bound.
    pub max_user_requests: usize,
    /// The bytes that they may hold; zero is no bound.
    pub max_user_bytes: usize,
    /// The file of the access log, if one is kept; `-` is standard error.
    pub log: Option<&'a Path>,
}

/// Begins visits; clones share limits and log.
#[derive(Debug, Clone)]
pub struct Visits(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    shares: Option<Shares>,
    log: Option<AccessLog>,
    /// Whether the node's own log tells of each request.
    is_debugged: bool,
}

impl Inner {
    /// Whether requests get a line anywhere.
    fn has_lines(&self) -> bool {
        self.log.is_some() || self.is_debugged
    }

    fn write(&self, line: &Line, outcome: &str, took: Duration) {
        if let Some(log) = &self.log {
            log.write(line, outcome, took);
        }
        tracing::debug!(
            method = &*line.call,
            keys = line.keys(),
            outcome,
            ?took,
            user = line.user.as_deref(),
            remote = line.from.map(tracing::field::display),
            is_open = line.is_open.then_some(true),
            "request stats"
        );
    }
}

impl Visits {
    /// `None` if nothing is to be kept of requests. `inflight` counts the bytes of all users together.
    ///
    /// # Errors
    /// When the log can't be opened.
    pub fn open(
        options: &VisitOptions<'_>,
        inflight: &Arc<InflightBytes>,
        refusals: &Refusals,
    ) -> Result<Option<Self>, StorageError> {
        let shares =
            Shares::new(options.max_user_requests, options.max_user_bytes, inflight, refusals.clone());
        let log = options.log.map(AccessLog::open).transpose()?;
        let inner = Inner { shares, log, is_debugged: tracing::enabled!(tracing::Level::DEBUG) };
        Ok((inner.shares.is_some() || inner.has_lines()).then(|| Self(Arc::new(inner))))
    }

    /// A request begins; `call` is its name, which is a method and a path over HTTP.
    pub fn begin(
        &self,
        front: Front,
        call: impl FnOnce() -> Cow<'static, str>,
        from: Option<SocketAddr>,
    ) -> Arc<Visit> {
        let of = Arc::clone(&self.0);
        // No clock but the wall's tells others when something happened; nothing is decided by it.
        #[expect(clippy::disallowed_methods, reason = "the line of a log tells when something happened")]
        let time = of.log.as_ref().map(|_| SystemTime::now());
        let call = if of.has_lines() { call() } else { Cow::default() };
        let call = if cut(&call).len() < call.len() { Cow::Owned(cut(&call).to_owned()) } else { call };
        let line = Line { time, from, front: front.name, call, ..Line::default() };
        let state = State {
            line,
            place: None,
            uploaded: 0,
            takes_place: !front.streams,
            goes_on: false,
            is_over: false,
        };
        let state = Mutex::new(state);
        Arc::new(Visit { of, begun: Instant::now(), streams: front.streams, state })
    }

    /// Waits until all lines so far are written, but not for long.
    pub fn flush(&self) {
        if let Some(log) = &self.0.log {
            log.flush();
        }
    }

    /// Adds the lines that were lost.
    pub fn figures(&self, out: &mut Figures) {
        if let Some(log) = &self.0.log {
            out.counter("access_log_lost_lines", "Lines of the access log that found no room", log.lost());
        }
    }
}

/// The way by which a request came.
#[derive(Debug, Clone, Copy)]
pub struct Front {
    /// The name in the log.
    pub name: &'static str,
    /// Whether it asks for things until it ends, and is not in flight meanwhile.
    pub streams: bool,
}

/// One request on its way.
#[derive(Debug)]
pub struct Visit {
    of: Arc<Inner>,
    begun: Instant,
    streams: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    line: Line,
    /// The user's place, until the answer is made.
    place: Option<UserPermit>,
    /// The bytes that the place holds for a body on its way.
    uploaded: usize,
    /// Whether it takes a place: neither a stream does nor what waits for others.
    takes_place: bool,
    /// Whether its answer is a stream that has yet to begin.
    goes_on: bool,
    is_over: bool,
}

impl Visit {
    /// Takes note of somebody who was found to be allowed to ask for this, or not.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when the user has too much in flight.
    pub fn note(&self, author: Option<&Author>, request: Request<'_>) -> Result<(), Error> {
        let mut state = self.state.lock();
        if self.of.has_lines() {
            state.line.touch(author, request);
        }
        if self.of.shares.is_none() {
            return Ok(());
        }
        // The request itself counts now, instead of the form in which it came.
        if std::mem::take(&mut state.uploaded) > 0
            && let Some(place) = &mut state.place
        {
            place.release();
        }
        self.hold(&mut state, author, request.bytes())
    }

    /// Takes note of `bytes` more of a body that `author` sends, so that an upload counts while it stalls.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when the user has too much in flight.
    pub fn note_upload(&self, author: &Author, bytes: usize) -> Result<(), Error> {
        let mut state = self.state.lock();
        if self.of.has_lines() {
            state.line.name(Some(author));
        }
        let Some(shares) = &self.of.shares else { return Ok(()) };
        // In JSON, a request that fits may take more on its way.
        state.uploaded = state.uploaded.saturating_add(bytes).min(shares.max_bytes);
        let uploaded = state.uploaded;
        self.hold(&mut state, Some(author), uploaded)
    }

    /// Has the request hold a place of its user, and `bytes` at least.
    fn hold(&self, state: &mut State, author: Option<&Author>, bytes: usize) -> Result<(), Error> {
        if let (Some(shares), Some(Author::User { name, at: _ })) = (&self.of.shares, author)
            && state.takes_place
            && !state.is_over
        {
            match &mut state.place {
                Some(place) => {
                    if !place.holds(bytes) {
                        return Err(shares.refuse(name));
                    }
                }
                place @ None => *place = Some(shares.enter(name, bytes)?),
            }
        }
        Ok(())
    }

    /// The request waits for what others do, perhaps its own user: it gives its place to them.
    pub fn wait(&self) {
        let mut state = self.state.lock();
        state.takes_place = false;
        state.place = None;
    }

    /// Its answer is a stream, which may go on for days. So it has a line when the stream begins, and
    /// another one at its end.
    pub fn go_on(&self) {
        self.wait();
        self.state.lock().goes_on = true;
    }

    /// Takes note of a name that somebody wants to log in by.
    pub fn note_login(&self, name: &str) {
        if self.of.has_lines() {
            self.state.lock().line.login = Some(cut(name).to_owned());
        }
    }

    /// Writes a line at once for what a stream has asked for, which may go on for days. Other requests
    /// have one when they end.
    pub fn note_opened(&self, author: Option<&Author>, request: Request<'_>, outcome: &'static str) {
        if self.streams && self.of.has_lines() {
            let mut line = self.state.lock().line.clone();
            line.touched.clear();
            line.touch(author, request);
            line.is_open = true;
            self.of.write(&line, outcome, self.begun.elapsed());
        }
    }

    /// The bytes that answers to it count among: those of its user, if these have a bound.
    pub fn inflight(&self) -> Option<Arc<InflightBytes>> {
        self.state.lock().place.as_ref().and_then(UserPermit::inflight)
    }

    /// Why there is no room for an answer of at least `bytes`, if that is because of its user's bound.
    pub fn no_room(&self, bytes: usize) -> Option<Error> {
        let state = self.state.lock();
        let place = state.place.as_ref()?;
        let own = place.inflight()?;
        if bytes > own.max() {
            return Some(Error::AnswerTooLarge { limit: own.max() });
        }
        let shares = self.of.shares.as_ref().filter(|_| own.is_fuller_than_whole())?;
        Some(shares.refuse(place.user()))
    }

    /// The request has ended, or the stream has begun with which it [goes on](Self::go_on). The first
    /// outcome counts.
    pub fn end(&self, outcome: &str) {
        let (line, place) = {
            let mut state = self.state.lock();
            if std::mem::take(&mut state.goes_on) {
                (Line { is_open: true, ..state.line.clone() }, None)
            } else if std::mem::replace(&mut state.is_over, true) {
                return;
            } else {
                (std::mem::take(&mut state.line), state.place.take())
            }
        };
        drop(place);
        self.of.write(&line, outcome, self.begun.elapsed());
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.end(CANCELED);
    }
}

#[cfg(test)]
mod tests;
