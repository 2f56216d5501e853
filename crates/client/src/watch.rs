//! Watches: what happens to keys, in order, without gap or repetition.
//!
//! A [`Watch`] outlives its connection. When one breaks, or its node stops, it goes
//! on at another endpoint after the last revision it has passed on. Invariant: of
//! the changes that it passes on, each has a later revision than the one before,
//! and none that its keys had in between is left out; where that cannot be kept,
//! the watch ends with an error that says why.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use reqwest::header::{ACCEPT, HeaderName, HeaderValue};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{ErrorBody, strange};
use crate::item::KeyBody;
use crate::request::{Call, FIRST_PAUSE, LONGEST_PAUSE, Stream};
use crate::sse::{Message, Parser};
use crate::{Client, Error, Item, Range};

/// Nodes send something every 15 seconds: after three times that, nobody is there.
const LONGEST_SILENCE: Duration = Duration::from_secs(45);
/// A change is sent whole, and one revision can delete very many keys.
const LARGEST_MESSAGE: usize = 256 << 20;

/// The keys to watch, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Which keys.
    pub range: Range,
    /// The first revision to tell about, at most the next one; what follows the current
    /// one if `None`.
    pub from_revision: Option<i64>,
    /// Asks for each item as it was before.
    pub previous: bool,
    /// Leaves out all but these events.
    pub only: Option<EventKind>,
}

/// The kinds of change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// It is set.
    Put,
    /// It is removed.
    Delete,
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Event {
    /// It was set.
    Put {
        /// The item as it is since.
        #[serde(flatten)]
        item: Item,
        /// The item as it was before, if asked for, and if it existed and is still known.
        previous: Option<Item>,
    },
    /// It was removed.
    Delete {
        /// The key.
        #[serde(flatten, deserialize_with = "KeyBody::read")]
        key: Bytes,
        /// The item as it was before, if asked for and still known.
        previous: Option<Item>,
    },
}

impl Event {
    /// The key to which it happened.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { item, .. } => &item.key,
            Self::Delete { key, .. } => key,
        }
    }

    /// The item as it was before.
    pub fn previous(&self) -> Option<&Item> {
        match self {
            Self::Put { previous, .. } | Self::Delete { previous, .. } => previous.as_ref(),
        }
    }
}

/// A message of a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchMessage {
    /// The watch is set up; told once, before anything else.
    Created {
        /// Everything that happens after this revision will be told.
        revision: i64,
    },
    /// All that one revision did to the keys.
    Change {
        /// The revision.
        revision: i64,
        /// The changes, in their order.
        events: Vec<Event>,
    },
    /// Everything up to a revision has been told.
    Progress {
        /// The revision.
        revision: i64,
    },
}

impl Client {
    /// Watches keys. Nothing is sent before the first message is asked for.
    ///
    /// The client's time limit is how long the watch tries to be served, at the
    /// start and whenever its connection has broken.
    pub fn watch(&self, options: WatchOptions) -> Watch {
        self.watch_up_to(options, LARGEST_MESSAGE)
    }

    /// The same, for messages of at most so many bytes.
    fn watch_up_to(&self, options: WatchOptions, largest_message: usize) -> Watch {
        // A copy with a preference of its own: that a stream breaks says nothing
        // about where other calls are served.
        let preferred = AtomicUsize::new(self.preferred.load(Ordering::Relaxed));
        let client = Self { preferred: Arc::new(preferred), ..self.clone() };
        let follower = Follower {
            client,
            options,
            passed: None,
            connection: None,
            broken: None,
            pause: Duration::ZERO,
            largest_message,
        };
        let messages = stream::unfold(follower, |mut follower| async move {
            loop {
                if let Some(told) = follower.step().await.transpose() {
                    return Some((told, follower));
                }
            }
        });
        Watch { messages: messages.boxed(), revision: None, ended: None }
    }
}

/// A running watch: a [`Stream`](futures_util::Stream) of messages that goes on until it is dropped, or ends
/// after its first error. [`Watch::message`] lists the errors.
pub struct Watch {
    messages: BoxStream<'static, Result<WatchMessage, Error>>,
    /// That of the last message.
    revision: Option<i64>,
    ended: Option<Error>,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl futures_util::Stream for Watch {
    type Item = Result<WatchMessage, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.ended.is_some() {
            return Poll::Ready(None);
        }
        let told = ready!(self.messages.poll_next_unpin(context));
        match &told {
            Some(Ok(
                WatchMessage::Created { revision }
                | WatchMessage::Change { revision, .. }
                | WatchMessage::Progress { revision },
            )) => self.revision = Some(*revision),
            Some(Err(error)) => self.ended = Some(error.clone()),
            None => {}
        }
        Poll::Ready(told)
    }
}

/// Follows the keys from one connection to the next.
struct Follower {
    client: Client,
    options: WatchOptions,
    /// Everything up to this revision has been passed on.
    passed: Option<i64>,
    connection: Option<Connection>,
    broken: Option<Broken>,
    /// How long to wait after the next connection that breaks.
    pause: Duration,
    /// The most bytes that a message may have.
    largest_message: usize,
}

/// The state of a watch that no connection serves.
#[derive(Debug)]
struct Broken {
    since: Instant,
    /// When to try again.
    again: Instant,
    why: Error,
}

#[derive(Debug)]
struct Connection {
    stream: Stream,
    /// Since when the node serves the watch.
    created: Option<Instant>,
    parser: Parser,
    /// Bytes that were received and not yet parsed.
    piece: Bytes,
}

impl Watch {
    /// The next message. It waits for as long as nothing happens.
    ///
    /// # Errors
    /// `Api` with code `compacted` if a revision that was to be told has been
    /// compacted, or `future_revision` if the store was restored to one before it: read
    /// the keys again, and watch from there. `Unauthenticated` or `PermissionDenied` if the
    /// caller may not watch them, or not any more. `Unavailable`,
    /// `Transport` or `Timeout` if no node serves the watch within the client's time
    /// limit. `Protocol` if what a node sends makes no sense, or one revision is larger
    /// than a quarter of a gibibyte. The watch has then ended, and the error is told
    /// again.
    ///
    /// # Cancel safety
    /// Nothing is lost if the future is dropped.
    pub async fn message(&mut self) -> Result<WatchMessage, Error> {
        let told = self.next().await;
        told.unwrap_or_else(|| Err(self.ended.clone().expect("only an error ends a watch")))
    }

    /// The revision up to which everything has been told; `None` before the first message.
    pub fn revision(&self) -> Option<i64> {
        self.revision
    }
}

impl Follower {
    /// Receives a message, or takes a step that leads to one.
    async fn step(&mut self) -> Result<Option<WatchMessage>, Error> {
        if self.connection.is_none() {
            self.connect().await?;
        }
        let Some(connection) = &mut self.connection else { return Ok(None) };
        let message = match connection.receive().await {
            Ok(message) => message,
            // Any node would send it again.
            Err(error @ Error::Protocol { .. }) => return Err(error),
            Err(error) => {
                self.break_off(error);
                return Ok(None);
            }
        };
        let endpoint = connection.stream.endpoint.clone();
        match message.event.as_str() {
            "created" => self.created(&message, &endpoint),
            "change" => self.change(&message, &endpoint),
            "progress" => {
                let RevisionBody { revision } = decode(&message, &endpoint)?;
                self.served();
                let known = self.passed.is_some_and(|passed| revision <= passed);
                self.passed = self.passed.max(Some(revision));
                Ok((!known).then_some(WatchMessage::Progress { revision }))
            }
            "error" => {
                self.break_off(last_words(&message, &endpoint)?);
                Ok(None)
            }
            // Kinds that a later release may add.
            _ => Ok(None),
        }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        if let Some(broken) = &self.broken {
            if broken.again.saturating_duration_since(broken.since) > self.client.timeout {
                return Err(broken.why.clone());
            }
            tokio::time::sleep_until(broken.again.into()).await;
        }
        let stream = self.client.execute_as(&self.call()).await?;
        let parser = Parser::new(self.largest_message);
        self.connection = Some(Connection { stream, created: None, parser, piece: Bytes::new() });
        Ok(())
    }

    fn call(&self) -> Call {
        let only = self.options.only.map(|kind| match kind {
            EventKind::Put => "put",
            EventKind::Delete => "delete",
        });
        let call = self
            .options
            .range
            .add_to_query(Call::read("/v1/watch"))
            .parameter("from_revision", self.options.from_revision)
            .flag("previous", self.options.previous)
            .parameter("only", only)
            .header(ACCEPT, HeaderValue::from_static("text/event-stream, application/json"));
        match self.passed {
            None => call,
            Some(revision) => call.header(HeaderName::from_static("last-event-id"), revision.into()),
        }
    }

    /// Gives a connection up, to go on with the next endpoint.
    fn break_off(&mut self, why: Error) {
        let created = self.connection.take().and_then(|connection| connection.created);
        if created.is_some_and(|created| created.elapsed() >= LONGEST_PAUSE) {
            self.served();
        }
        let next = self.client.preferred.load(Ordering::Relaxed) + 1;
        self.client.preferred.store(next % self.client.endpoints.len().max(1), Ordering::Relaxed);
        let now = Instant::now();
        let since = self.broken.as_ref().map_or(now, |broken| broken.since);
        self.broken = Some(Broken { since, again: now + self.pause, why });
        self.pause = (self.pause * 2).clamp(FIRST_PAUSE, LONGEST_PAUSE);
    }

    /// A connection serves the watch: what was broken is mended.
    fn served(&mut self) {
        self.broken = None;
        self.pause = Duration::ZERO;
    }

    fn created(&mut self, message: &Message, endpoint: &str) -> Result<Option<WatchMessage>, Error> {
        let RevisionBody { revision } = decode(message, endpoint)?;
        if let Some(connection) = &mut self.connection {
            connection.created = Some(Instant::now());
        }
        match self.passed {
            None => {
                self.passed = Some(revision);
                // From now on it is known that there are nodes at the endpoints.
                self.client.patience = Duration::MAX;
                Ok(Some(WatchMessage::Created { revision }))
            }
            Some(passed) if revision > passed => {
                let text = format!("the watch was to go on after revision {passed}, not after {revision}");
                Err(strange(endpoint, text))
            }
            Some(_) => Ok(None),
        }
    }

    fn change(&mut self, message: &Message, endpoint: &str) -> Result<Option<WatchMessage>, Error> {
        let ChangeBody { revision, events } = decode(message, endpoint)?;
        let Some(passed) = self.passed else {
            return Err(strange(endpoint, "a watch tells a change before it is created"));
        };
        self.served();
        if revision <= passed {
            return Ok(None);
        }
        self.passed = Some(revision);
        Ok(Some(WatchMessage::Change { revision, events }))
    }
}

impl Connection {
    /// The next message; `Protocol` if what arrives is none, any other error if the
    /// connection is of no more use.
    async fn receive(&mut self) -> Result<Message, Error> {
        loop {
            let mut rest = self.piece.as_ref();
            let parsed = self.parser.next(&mut rest);
            let left = rest.len();
            self.piece = self.piece.split_off(self.piece.len() - left);
            match parsed {
                Ok(Some(message)) => return Ok(message),
                Ok(None) => {}
                Err(error) => return Err(strange(&self.stream.endpoint, error.to_string())),
            }
            let endpoint = &self.stream.endpoint;
            let unavailable = Error::unavailable;
            self.piece = match tokio::time::timeout(LONGEST_SILENCE, self.stream.response.chunk()).await {
                Ok(Ok(Some(piece))) => piece,
                Ok(Ok(None)) => return Err(unavailable(format!("{endpoint} has ended the watch"))),
                Ok(Err(error)) => {
                    let cause = crate::error::root_cause(&error);
                    return Err(unavailable(format!("the connection to {endpoint} broke: {cause}")));
                }
                Err(_) => {
                    return Err(unavailable(format!("{endpoint} was silent for {LONGEST_SILENCE:.0?}")));
                }
            };
        }
    }
}

/// The error that ends a stream: `Ok` if another node may go on with the watch.
fn last_words(message: &Message, endpoint: &str) -> Result<Error, Error> {
    let ErrorBody { error: parts } = decode(message, endpoint)?;
    match parts.code.as_str() {
        "unavailable" | "not_leader" | "overloaded" | "timeout" | "internal" => Ok(parts.unavailable()),
        code => {
            let status = if code == "compacted" { 410 } else { 400 };
            Err(parts.refusal(status))
        }
    }
}

fn decode<T: DeserializeOwned>(message: &Message, endpoint: &str) -> Result<T, Error> {
    serde_json::from_str(&message.data).map_err(|error| {
        strange(endpoint, format!("a message `{}` of the watch is undecodable: {error}", message.event))
    })
}

#[derive(Debug, Deserialize)]
struct RevisionBody {
    revision: i64,
}

#[derive(Debug, Deserialize)]
struct ChangeBody {
    revision: i64,
    events: Vec<Event>,
}

#[cfg(test)]
mod tests;
