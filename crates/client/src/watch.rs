//! Watches: ordered change events, without gaps or duplicates.
//!
//! A [`Watch`] outlives its connection. If the connection breaks or its node stops, the watch resumes on
//! another endpoint after the last delivered revision. Invariant: delivered changes have strictly increasing
//! revisions, and no change to the watched keys is skipped. If that cannot be guaranteed, the watch ends with
//! an error that says why.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use kvorum_api::ErrorCode;
use reqwest::header::{ACCEPT, HeaderName, HeaderValue};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::error::{ErrorBody, protocol_error};
use crate::item::KeyBody;
use crate::password_file::is_password_rejected;
use crate::request::{ApiRequest, INITIAL_BACKOFF, MAX_BACKOFF, StreamingReply, jittered};
use crate::sse::{Message, Parser};
use crate::{Client, Error, Item, Range};

/// Nodes send something every 15 seconds, so a connection that is idle for three times as long is dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// A revision is sent as one message, and can delete 2 GiB of values, which it may hold in Base64.
const MAX_MESSAGE_BYTES: usize = u32::MAX as usize;

/// Options of a watch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// The keys to watch.
    pub range: Range,
    /// The revision to start from, at most the current revision plus one. If `None`, the watch starts after
    /// the current revision.
    pub from_revision: Option<i64>,
    /// Includes the previous item in each event.
    pub previous: bool,
    /// Reports only events of this type.
    pub only: Option<EventKind>,
}

/// The type of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventKind {
    /// A key was written.
    Put,
    /// A key was deleted.
    Delete,
}

/// A change to a key.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
#[non_exhaustive]
pub enum Event {
    /// The key was written.
    Put {
        /// The new item.
        #[serde(flatten)]
        item: Item,
        /// The previous item, if it was requested, existed and has not been compacted.
        previous: Option<Item>,
    },
    /// The key was deleted.
    Delete {
        /// The key.
        #[serde(flatten, deserialize_with = "KeyBody::read")]
        key: Bytes,
        /// The previous item, if it was requested and has not been compacted.
        previous: Option<Item>,
    },
}

impl Event {
    /// Returns the affected key.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { item, .. } => &item.key,
            Self::Delete { key, .. } => key,
        }
    }

    /// Returns the previous item.
    pub fn previous(&self) -> Option<&Item> {
        match self {
            Self::Put { previous, .. } | Self::Delete { previous, .. } => previous.as_ref(),
        }
    }
}

/// A message from a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchMessage {
    /// The watch is established. Sent once, before any other message.
    Created {
        /// Every change after this revision will be reported.
        revision: i64,
    },
    /// All changes that one revision made to the watched keys.
    Change {
        /// The revision.
        revision: i64,
        /// The events, in order.
        events: Vec<Event>,
    },
    /// All changes up to a revision have been delivered.
    Progress {
        /// The revision.
        revision: i64,
    },
}

impl Client {
    /// Watches keys. Nothing is sent until the first message is requested.
    ///
    /// The client's timeout limits how long the watch tries to connect, both initially and after each broken
    /// connection. [`Watch::resume`] goes on after that.
    pub fn watch(&self, options: WatchOptions) -> Watch {
        self.watch_with_limit(options, MAX_MESSAGE_BYTES)
    }

    /// Watches keys with a custom limit on the message size.
    fn watch_with_limit(&self, options: WatchOptions, max_message_bytes: usize) -> Watch {
        // Give the watch its own preferred endpoint: a broken stream should not redirect the client's other
        // requests.
        let preferred = AtomicUsize::new(self.preferred.load(Ordering::Relaxed));
        let client = Self { preferred: Arc::new(preferred), ..self.clone() };
        let state = WatchState {
            client,
            options,
            delivered: None,
            connection: None,
            outage: None,
            backoff: Duration::ZERO,
            max_message_bytes,
        };
        let messages = stream::unfold(state, |mut state| async move {
            loop {
                if let Some(message) = state.step().await.transpose() {
                    if message.is_err() {
                        // If the caller resumes, the watch starts afresh after the last delivered revision.
                        state.connection = None;
                        state.outage = None;
                    }
                    return Some((message, state));
                }
            }
        });
        Watch { messages: messages.boxed(), revision: None, error: None }
    }
}

/// A running watch: a [`Stream`](futures_util::Stream) of messages that continues until it is dropped or
/// yields an error. [`Watch::message`] lists the errors.
pub struct Watch {
    messages: BoxStream<'static, Result<WatchMessage, Error>>,
    /// The revision of the last message.
    revision: Option<i64>,
    error: Option<Error>,
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl futures_util::Stream for Watch {
    type Item = Result<WatchMessage, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.error.is_some() {
            return Poll::Ready(None);
        }
        let message = ready!(self.messages.poll_next_unpin(context));
        match &message {
            Some(Ok(
                WatchMessage::Created { revision }
                | WatchMessage::Change { revision, .. }
                | WatchMessage::Progress { revision },
            )) => self.revision = Some(*revision),
            Some(Err(error)) => self.error = Some(error.clone()),
            None => {}
        }
        Poll::Ready(message)
    }
}

/// The state of a watch across reconnects.
struct WatchState {
    client: Client,
    options: WatchOptions,
    /// All changes up to this revision have been delivered.
    delivered: Option<i64>,
    connection: Option<Connection>,
    outage: Option<Outage>,
    /// Backoff after the next broken connection.
    backoff: Duration,
    /// Maximum size of a message, in bytes.
    max_message_bytes: usize,
}

/// The state of a disconnected watch.
#[derive(Debug)]
struct Outage {
    since: Instant,
    /// When to reconnect.
    retry_at: Instant,
    cause: Error,
}

#[derive(Debug)]
struct Connection {
    stream: StreamingReply,
    /// When the node established the watch.
    created: Option<Instant>,
    parser: Parser,
    /// Bytes received but not yet parsed.
    chunk: Bytes,
}

impl Watch {
    /// Waits for the next message, without a timeout.
    ///
    /// # Errors
    /// The watch ends with one of these errors, which later calls return again:
    ///
    /// - `Api` with code `compacted` if an undelivered revision was compacted, or `future_revision` if the
    ///   store was restored to an earlier one. Read the keys again and watch from there.
    /// - `Unauthenticated` or `PermissionDenied` if the caller is not, or is no longer, allowed to watch the
    ///   keys.
    /// - `Unavailable`, `Transport` or `Timeout` if no node serves the watch within the client's timeout.
    /// - `Protocol` if a node sends an invalid message, or one revision is larger than 256 MiB.
    ///
    /// # Cancel safety
    /// This method is cancel safe: dropping the future loses no event.
    pub async fn message(&mut self) -> Result<WatchMessage, Error> {
        let message = self.next().await;
        message.unwrap_or_else(|| Err(self.error.clone().expect("only an error ends a watch")))
    }

    /// Continues a watch that an error has ended, without gaps or duplicates. The client's timeout starts again, so
    /// a caller can outlast an outage of any length. An error whose cause remains is returned again.
    pub fn resume(&mut self) {
        self.error = None;
    }

    /// Returns the revision up to which all changes have been delivered; `None` before the first message.
    pub fn revision(&self) -> Option<i64> {
        self.revision
    }
}

impl WatchState {
    /// Connects if necessary and processes one event. Returns `None` if there is no message for the caller
    /// yet.
    async fn step(&mut self) -> Result<Option<WatchMessage>, Error> {
        if self.connection.is_none() {
            self.connect().await?;
        }
        let Some(connection) = &mut self.connection else { return Ok(None) };

        let message = match connection.receive().await {
            Ok(message) => message,
            // Reconnecting would not help: any node would send the same message.
            Err(error @ Error::Protocol { .. }) => return Err(error),
            Err(error) => {
                self.disconnect(error);
                return Ok(None);
            }
        };

        let endpoint = connection.stream.endpoint.clone();
        match message.event.as_str() {
            "created" => self.on_created(&message, &endpoint),
            "change" => self.on_change(&message, &endpoint),
            "progress" | "heartbeat" => {
                let RevisionBody { revision } = decode(&message, &endpoint)?;
                self.reset_backoff();
                let is_duplicate = self.delivered.is_some_and(|delivered| revision <= delivered);
                self.delivered = self.delivered.max(Some(revision));
                Ok((!is_duplicate).then_some(WatchMessage::Progress { revision }))
            }
            "error" => {
                let cause = match parse_stream_error(&message, &endpoint) {
                    // The password may have been rotated. Reconnecting reads the file again.
                    Err(error) if self.client.file_login.is_some() && is_password_rejected(&error) => error,
                    cause => cause?,
                };
                self.disconnect(cause);
                Ok(None)
            }
            // Ignore event types that a later release may add.
            _ => Ok(None),
        }
    }

    async fn connect(&mut self) -> Result<(), Error> {
        if let Some(outage) = &self.outage {
            if outage.retry_at.saturating_duration_since(outage.since) > self.client.timeout {
                return Err(outage.cause.clone());
            }
            tokio::time::sleep_until(outage.retry_at.into()).await;
        }
        let stream = self.client.execute_as(&self.request()).await?;
        let parser = Parser::new(self.max_message_bytes);
        self.connection = Some(Connection { stream, created: None, parser, chunk: Bytes::new() });
        Ok(())
    }

    fn request(&self) -> ApiRequest {
        let only = self.options.only.map(|kind| match kind {
            EventKind::Put => "put",
            EventKind::Delete => "delete",
        });
        let request = self
            .options
            .range
            .add_to_query(ApiRequest::read("/v1/watch"))
            .parameter("from_revision", self.options.from_revision)
            .flag("previous", self.options.previous)
            .parameter("only", only)
            .header(ACCEPT, HeaderValue::from_static("text/event-stream, application/json"));
        match self.delivered {
            None => request,
            Some(revision) => request.header(HeaderName::from_static("last-event-id"), revision.into()),
        }
    }

    /// Drops the connection and schedules a reconnect to the next endpoint.
    fn disconnect(&mut self, cause: Error) {
        let created = self.connection.take().and_then(|connection| connection.created);
        if created.is_some_and(|created| created.elapsed() >= MAX_BACKOFF) {
            self.reset_backoff();
        }
        let next = self.client.preferred.load(Ordering::Relaxed) + 1;
        self.client.preferred.store(next % self.client.endpoints.len().max(1), Ordering::Relaxed);
        let now = Instant::now();
        let since = self.outage.as_ref().map_or(now, |outage| outage.since);
        self.outage = Some(Outage { since, retry_at: now + jittered(self.backoff), cause });
        self.backoff = (self.backoff * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF);
    }

    /// Resets the outage and backoff once a connection works.
    fn reset_backoff(&mut self) {
        self.outage = None;
        self.backoff = Duration::ZERO;
    }

    fn on_created(&mut self, message: &Message, endpoint: &str) -> Result<Option<WatchMessage>, Error> {
        let RevisionBody { revision } = decode(message, endpoint)?;
        if let Some(connection) = &mut self.connection {
            connection.created = Some(Instant::now());
        }
        match self.delivered {
            None => {
                self.delivered = Some(revision);
                // The endpoints are now known to be valid, so keep retrying if they become unreachable.
                self.client.unreachable_timeout = Duration::MAX;
                Ok(Some(WatchMessage::Created { revision }))
            }
            Some(delivered) if revision > delivered => {
                let text = format!(
                    "the watch should resume after revision {delivered}, but resumed after {revision}"
                );
                Err(protocol_error(endpoint, text))
            }
            Some(_) => Ok(None),
        }
    }

    fn on_change(&mut self, message: &Message, endpoint: &str) -> Result<Option<WatchMessage>, Error> {
        let ChangeBody { revision, events } = decode(message, endpoint)?;
        let Some(delivered) = self.delivered else {
            return Err(protocol_error(endpoint, "received a change before the watch was created"));
        };
        self.reset_backoff();
        if revision <= delivered {
            return Ok(None);
        }
        self.delivered = Some(revision);
        Ok(Some(WatchMessage::Change { revision, events }))
    }
}

impl Connection {
    /// Receives the next message. Returns `Protocol` if the stream is invalid, and any other error if the
    /// connection is no longer usable.
    async fn receive(&mut self) -> Result<Message, Error> {
        loop {
            let mut rest = self.chunk.as_ref();
            let parsed = self.parser.next(&mut rest);
            let remaining = rest.len();
            self.chunk = self.chunk.split_off(self.chunk.len() - remaining);
            match parsed {
                Ok(Some(message)) => return Ok(message),
                Ok(None) => {}
                Err(error) => return Err(protocol_error(&self.stream.endpoint, error.to_string())),
            }

            // The chunk is used up without completing a message, so wait for the next one.
            let endpoint = &self.stream.endpoint;
            let unavailable = Error::unavailable;
            self.chunk = match tokio::time::timeout(IDLE_TIMEOUT, self.stream.response.chunk()).await {
                Ok(Ok(Some(chunk))) => chunk,
                Ok(Ok(None)) => return Err(unavailable(format!("{endpoint} closed the watch stream"))),
                Ok(Err(error)) => {
                    let cause = kvorum_client_tls::describe_network_error(&error);
                    return Err(unavailable(format!("the watch on {endpoint} was interrupted: {cause}")));
                }
                Err(_) => {
                    return Err(unavailable(format!("{endpoint} sent nothing for {IDLE_TIMEOUT:.0?}")));
                }
            };
        }
    }
}

/// Parses the error that ends a stream. Returns it as `Ok` if the watch can resume on another node.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other codes end the watch")]
fn parse_stream_error(message: &Message, endpoint: &str) -> Result<Error, Error> {
    let ErrorBody { error: parts } = decode(message, endpoint)?;
    match parts.code {
        ErrorCode::Unavailable
        | ErrorCode::NotLeader
        | ErrorCode::Overloaded
        | ErrorCode::Timeout
        | ErrorCode::Internal => Ok(parts.unavailable()),
        ErrorCode::Compacted => Err(parts.into_error(410)),
        _ => Err(parts.into_error(400)),
    }
}

fn decode<T: DeserializeOwned>(message: &Message, endpoint: &str) -> Result<T, Error> {
    serde_json::from_str(&message.data).map_err(|error| {
        protocol_error(endpoint, format!("cannot decode the watch message `{}`: {error}", message.event))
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
