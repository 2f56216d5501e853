//! Wire format of peer messages.
//!
//! Every Raft message has two encodings, selected by `Content-Type`: JSON, mostly Openraft's, which is easy to read
//! and write by hand, and a versioned binary format, which nodes use with each other. Sender and recipient
//! are in HTTP headers, which are the same for both encodings and for streams.

use bytes::{Buf, Bytes, BytesMut};
use kvorum_config::REQUEST_BYTES_CEILING;
use kvorum_core::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned};
use openraft::raft::{
    AppendEntriesRequest, AppendError, ConflictHint, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::store::log::codec::{entry_size, read_entry, read_log_id, read_stored_membership, read_vote};
use crate::store::partial_snapshot::{ReusableFile, ReusableFiles};
use crate::{LogId, SnapshotMeta, TypeConfig, Vote};

/// Version of every binary peer message.
pub const WIRE_VERSION: u8 = 1;
/// `Content-Type` of one JSON message.
pub const JSON: &str = "application/json";
/// `Content-Type` of one binary message.
pub const BINARY: &str = "application/vnd.kvorum.raft";
/// `Content-Type` of a stream of length-prefixed binary messages.
pub const BINARY_STREAM: &str = "application/vnd.kvorum.raft-stream";
/// `Content-Type` of a stream of newline-delimited JSON messages.
pub const JSON_STREAM: &str = "application/vnd.kvorum.raft-stream+json";
/// Maximum frame size in bytes. An append holds at most a few MiB of entries unless a single entry is larger,
/// and the configuration limits values to half of this.
pub const MAX_FRAME_BYTES: usize = 64 << 20;
// A message of forwarded writes holds up to 1 MiB of smaller requests besides the largest one.
const _: () = assert!(REQUEST_BYTES_CEILING + (2 << 20) <= MAX_FRAME_BYTES);

/// Maximum buffer space reserved for the part of a frame that has not arrived yet, in bytes.
const MAX_RESERVED_BYTES: usize = 1 << 20;

/// Header: the sender's cluster, 16 hexadecimal digits.
pub const HEADER_CLUSTER: &str = "x-kvorum-cluster";
/// Header: the sender's node id.
pub const HEADER_FROM: &str = "x-kvorum-from";
/// Header: the recipient's node id.
pub const HEADER_TO: &str = "x-kvorum-to";
/// Header of appends: the sender's advertised peer address.
pub const HEADER_ADDR: &str = "x-kvorum-addr";
/// Header of an append that only confirms that the sender is still the receiver's leader.
pub const HEADER_CONFIRM: &str = "x-kvorum-confirm";
/// Header of appends to a follower that has lost acknowledged entries: `TERM/INDEX` of the position that its log
/// must reach before it votes again.
pub const HEADER_REFILL: &str = "x-kvorum-refill";

/// How messages to peers are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Kvorum's compact binary format.
    Binary,
    /// Human-readable JSON.
    Json,
}

impl Encoding {
    /// Returns the `Content-Type` of one message.
    pub fn content_type(self) -> &'static str {
        if self == Self::Binary { BINARY } else { JSON }
    }

    /// Returns the `Content-Type` of a stream of messages.
    pub fn stream_type(self) -> &'static str {
        if self == Self::Binary { BINARY_STREAM } else { JSON_STREAM }
    }
}

/// Enough bytes for any message without entries.
const SMALL_BYTES: usize = 96;

/// A message that could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The binary message is corrupt or has an unknown version.
    #[error("failed to decode the binary message: {0}")]
    Binary(#[from] DecodeError),
    /// The JSON message is malformed.
    #[error("failed to decode the JSON message: {0}")]
    Json(#[from] serde_json::Error),
    /// A frame exceeds the size limit.
    #[error("a frame of {0} bytes exceeds the limit of {MAX_FRAME_BYTES}")]
    FrameTooLarge(usize),
}

/// A message with a binary and a JSON encoding.
pub trait Message: Sized + Serialize + DeserializeOwned {
    /// Appends the binary encoding, without the version byte.
    fn put(&self, out: &mut Vec<u8>);
    /// Decodes the output of [`Self::put`].
    fn read(r: &mut Reader) -> Result<Self, DecodeError>;

    /// Estimates the size of the binary encoding, to avoid reallocating the buffer.
    fn size_hint(&self) -> usize {
        SMALL_BYTES
    }

    /// Encodes the whole message.
    fn encode(&self, encoding: Encoding) -> Bytes {
        match encoding {
            Encoding::Binary => {
                let mut out = Vec::with_capacity(self.size_hint());
                out.push(WIRE_VERSION);
                self.put(&mut out);
                out.into()
            }
            Encoding::Json => serde_json::to_vec(self).expect("peer messages serialize to JSON").into(),
        }
    }

    /// Decodes a whole message. Byte fields share the buffer of `input`.
    fn decode(encoding: Encoding, input: Bytes) -> Result<Self, WireError> {
        match encoding {
            Encoding::Binary => Ok(read_versioned(input, "peer message", WIRE_VERSION, Self::read)?),
            Encoding::Json => Ok(kvorum_json::from_slice(&input)?),
        }
    }
}

fn read_log_id_option(r: &mut Reader) -> Result<Option<LogId>, DecodeError> {
    r.option("log id", read_log_id)
}

impl Message for VoteRequest<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        out.field(&self.vote).field(&self.last_log_id).field(&self.leadership_transfer_from);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let vote = read_vote(r)?;
        let last_log_id = read_log_id_option(r)?;
        let leadership_transfer_from = r.option("leadership transfer", read_vote)?;
        Ok(Self { vote, last_log_id, leadership_transfer_from })
    }
}

impl Message for VoteResponse<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        out.field(&self.vote).field(&self.vote_granted).field(&self.last_log_id);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let vote = read_vote(r)?;
        let vote_granted = r.bool("vote granted")?;
        let last_log_id = read_log_id_option(r)?;
        Ok(Self { vote, vote_granted, last_log_id })
    }
}

impl Message for AppendEntriesRequest<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        out.field(&self.vote).field(&self.prev_log_id).field(&self.leader_commit).list(&self.entries);
    }

    fn size_hint(&self) -> usize {
        SMALL_BYTES + self.entries.iter().map(entry_size).sum::<usize>()
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let vote = read_vote(r)?;
        let prev_log_id = read_log_id_option(r)?;
        let leader_commit = read_log_id_option(r)?;
        Ok(Self { vote, prev_log_id, leader_commit, entries: r.list("entry count", read_entry)? })
    }
}

/// Maximum length of a conflict hint that is passed to Raft. Openraft sends far fewer log ids.
const MAX_HINT_LOG_IDS: usize = 256;

/// Why a follower has rejected an append. It mirrors Openraft's [`AppendError`], which has no serialized form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum AppendRejection {
    /// The follower lacks the entry that precedes the append.
    Conflict {
        /// The append's previous log id.
        log_id: LogId,
        /// Samples of the follower's log in index order, up to its last entry. They spare the leader a bisection.
        hint: Option<Vec<LogId>>,
    },
    /// The follower has this vote, which is higher than the sender's.
    HigherVote(Vote),
}

impl AppendRejection {
    fn read(tag: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        match tag {
            1 => Ok(Self::Conflict {
                log_id: read_log_id(r)?,
                hint: r.option("conflict hint", |r| r.list("log id count", read_log_id))?,
            }),
            2 => Ok(Self::HigherVote(read_vote(r)?)),
            tag => Err(DecodeError::UnknownTag { field: "append response", tag }),
        }
    }
}

impl Encode for AppendRejection {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Conflict { log_id, hint: None } => out.tag(1).field(log_id).tag(0),
            Self::Conflict { log_id, hint: Some(hint) } => out.tag(1).field(log_id).tag(1).list(hint),
            Self::HigherVote(vote) => out.tag(2).field(vote),
        };
    }
}

impl From<AppendError<TypeConfig>> for AppendRejection {
    fn from(error: AppendError<TypeConfig>) -> Self {
        match error {
            AppendError::Conflict { log_id, hint } => {
                Self::Conflict { log_id, hint: hint.map(|it| it.log_ids) }
            }
            AppendError::HigherVote(vote) => Self::HigherVote(vote),
        }
    }
}

impl From<AppendRejection> for AppendError<TypeConfig> {
    /// Drops a hint that no correct follower sends, because Raft trusts it (I10).
    fn from(rejection: AppendRejection) -> Self {
        match rejection {
            AppendRejection::Conflict { log_id, hint } => {
                let is_valid = |hint: &Vec<LogId>| {
                    hint.len() <= MAX_HINT_LOG_IDS && hint.iter().all(|sample| sample.index < log_id.index)
                };
                Self::Conflict { log_id, hint: hint.filter(is_valid).map(ConflictHint::new) }
            }
            AppendRejection::HigherVote(vote) => Self::HigherVote(vote),
        }
    }
}

/// The response to an append that was sent as a single request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum AppendResponse {
    /// The follower has the sender's vote and its log up to the end of the append on disk.
    Success,
    /// The follower has appended nothing.
    #[serde(untagged)]
    Rejected(AppendRejection),
}

impl Message for AppendResponse {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Success => out.tag(0),
            Self::Rejected(rejection) => out.field(rejection),
        };
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("append response")? {
            0 => Ok(Self::Success),
            tag => AppendRejection::read(tag, r).map(Self::Rejected),
        }
    }
}

/// The response to an append in a stream: the last entry that the follower has on disk, or its rejection.
pub type StreamResponse = Result<Option<LogId>, AppendRejection>;

/// A frame that a follower sends on an append stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub enum FollowerFrame {
    /// Whether the follower has watchers. The leader assumes so until it is told otherwise.
    Watched(bool),
    /// The microseconds for which flow control has held the next response.
    Held(u64),
    /// The response to the oldest unanswered append.
    #[serde(untagged)]
    Response(StreamResponse),
}

impl Message for FollowerFrame {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Response(Ok(matching)) => out.tag(0).field(matching),
            Self::Response(Err(rejection)) => out.field(rejection),
            Self::Watched(is_watched) => out.tag(3).field(is_watched),
            Self::Held(micros) => out.tag(4).field(micros),
        };
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("stream response")? {
            0 => Self::Response(Ok(read_log_id_option(r)?)),
            3 => Self::Watched(r.bool("has watchers")?),
            4 => Self::Held(r.u64("hold time")?),
            tag => Self::Response(Err(AppendRejection::read(tag, r)?)),
        })
    }
}

impl Message for TransferLeaderRequest<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        out.field(self.from_leader()).field(self.to_node_id()).field(&self.last_log_id().copied());
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let from = read_vote(r)?;
        let to = r.u64("node id")?;
        Ok(Self::new(from, to, read_log_id_option(r)?))
    }
}

impl Message for TransferLeaderResponse<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Ok(()) => out.tag(0),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                out.tag(1).field(expected).field(actual)
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                out.tag(2).field(expected).field(actual)
            }
        };
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("transfer response")? {
            0 => Ok(Ok(())),
            1 => Ok(Err(TransferLeaderError::VoteChanged { expected: read_vote(r)?, actual: read_vote(r)? })),
            2 => Ok(Err(TransferLeaderError::LogNotFlushed {
                expected: read_log_id_option(r)?,
                actual: read_log_id_option(r)?,
            })),
            tag => Err(DecodeError::UnknownTag { field: "transfer response", tag }),
        }
    }
}

impl Message for SnapshotResponse<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        out.field(&self.vote);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self::new(read_vote(r)?))
    }
}

/// A snapshot file, as listed in the begin frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct SnapshotFile {
    /// The file name, without a directory.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
}

impl Encode for SnapshotFile {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.name).field(&self.size);
    }
}

impl Encode for ReusableFile {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.name).field(&self.size).field(&self.checksum);
    }
}

/// The path at which the sender of a snapshot offers [`ReusableFiles`], in JSON.
pub const OFFER_PATH: &str = "/snapshot-offer";

/// The receiver's response to an offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct OfferResponse {
    /// The names of the offered files of which it has an intact copy.
    pub verified: std::collections::BTreeSet<String>,
    /// Whether it has kept any file at all. Otherwise further offers are pointless.
    pub has_files: bool,
}

/// One frame of a snapshot transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotFrame {
    /// Precedes the begin frame of a resumable transfer: the files that the receiver has verified, and which are
    /// therefore not sent.
    Resume(ReusableFiles),
    /// The snapshot's metadata and the files that follow.
    Begin {
        /// The sender's vote, as in every Raft message from a leader.
        vote: Vote,
        /// Log id and membership that the snapshot covers.
        meta: SnapshotMeta,
        /// The files, in transfer order.
        files: Vec<SnapshotFile>,
    },
    /// The next chunk of the current file.
    Chunk {
        /// xxh3-64 of `data`.
        checksum: u64,
        /// The bytes.
        #[serde(with = "base64_bytes")]
        data: Bytes,
    },
    /// The last frame.
    End {
        /// xxh3-64 over the begin frame and the chunks' checksums in order.
        checksum: u64,
    },
}

impl Message for SnapshotFrame {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Begin { vote, meta, files } => {
                out.tag(1).field(vote).field(&meta.last_log_id).field(&meta.last_membership).list(files)
            }
            Self::Chunk { checksum, data } => out.tag(2).field(checksum).field(data),
            Self::End { checksum } => out.tag(3).field(checksum),
            Self::Resume(ReusableFiles { origin, files }) => out.tag(4).field(origin).list(files),
        };
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("snapshot frame")? {
            1 => {
                let vote = read_vote(r)?;
                let last_log_id = read_log_id_option(r)?;
                let last_membership = read_stored_membership(r)?;
                let files = r.list("file count", |r| {
                    Ok(SnapshotFile { name: r.string("file name")?, size: r.u64("file size")? })
                })?;
                Ok(Self::Begin { vote, meta: SnapshotMeta { last_log_id, last_membership }, files })
            }
            2 => Ok(Self::Chunk { checksum: r.u64("checksum")?, data: r.bytes("chunk")? }),
            3 => Ok(Self::End { checksum: r.u64("checksum")? }),
            4 => {
                let origin = r.string("origin")?;
                let files = r.list("file count", |r| {
                    Ok(ReusableFile {
                        name: r.string("file name")?,
                        size: r.u64("file size")?,
                        checksum: r.u32("file checksum")?,
                    })
                })?;
                Ok(Self::Resume(ReusableFiles { origin, files }))
            }
            tag => Err(DecodeError::UnknownTag { field: "snapshot frame", tag }),
        }
    }
}

/// Marks a binary frame within a JSON stream. No line of JSON starts with this byte.
const BINARY_FRAME_MARKER: u8 = 0;
/// Size from which a message is sent as binary even in a JSON stream. JSON expands a byte to as many as six,
/// and every request that a node accepts must fit in a frame.
const FORCE_BINARY_BYTES: usize = 10 << 20;

/// Encodes a message as one frame of a stream: length-prefixed binary, or one line of JSON.
pub fn encode_frame<M: Message>(message: &M, encoding: Encoding) -> Bytes {
    let mut frame = Vec::with_capacity(message.size_hint());
    frame.extend([BINARY_FRAME_MARKER, 0, 0, 0, 0, WIRE_VERSION]);
    message.put(&mut frame);
    if encoding == Encoding::Json && frame.len() < FORCE_BINARY_BYTES {
        let mut line = serde_json::to_vec(message).expect("peer messages serialize to JSON");
        line.push(b'\n');
        return line.into();
    }
    let length = u32::try_from(frame.len() - 5).expect("a frame is far below 4 GiB");
    if let Some(prefix) = frame.get_mut(1..5) {
        prefix.copy_from_slice(&length.to_le_bytes());
    }
    let frame = Bytes::from(frame);
    if encoding == Encoding::Json { frame } else { frame.slice(1..) }
}

/// Returns an empty frame, which shows that its sender is making progress.
pub fn keep_alive_frame(encoding: Encoding) -> &'static [u8] {
    match encoding {
        Encoding::Binary => &[0; 4],
        Encoding::Json => b"\n",
    }
}

/// Reassembles frames from a stream's chunks, wherever they are split.
#[derive(Debug)]
pub struct FrameDecoder {
    encoding: Encoding,
    buffer: BytesMut,
    /// Number of buffered bytes known to contain no newline.
    searched: usize,
}

impl FrameDecoder {
    /// Creates a decoder for a new stream.
    pub fn new(encoding: Encoding) -> Self {
        Self { encoding, buffer: BytesMut::new(), searched: 0 }
    }

    /// Appends received bytes.
    pub fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// Returns whether no partial frame is buffered.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Discards the [keep-alive frames](keep_alive_frame) before the next message.
    pub fn skip_keep_alives(&mut self) {
        let frame = keep_alive_frame(self.encoding);
        while self.buffer.starts_with(frame) {
            self.buffer.advance(frame.len());
        }
    }

    /// Returns the next message, if it has fully arrived.
    ///
    /// # Errors
    /// A [`WireError`] if the frame is too large or malformed. The stream is unusable afterwards.
    pub fn next_frame<M: Message>(&mut self) -> Result<Option<M>, WireError> {
        match self.encoding {
            Encoding::Binary => self.next_binary(0),
            Encoding::Json if self.buffer.first() == Some(&BINARY_FRAME_MARKER) => self.next_binary(1),
            Encoding::Json => self.next_line(),
        }
    }

    /// Decodes a binary frame that starts at `offset` in the buffer.
    fn next_binary<M: Message>(&mut self, offset: usize) -> Result<Option<M>, WireError> {
        let prefix = self.buffer.get(offset..).and_then(|frame| frame.first_chunk::<4>());
        let Some(prefix) = prefix else { return Ok(None) };
        let length = u32::from_le_bytes(*prefix) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(WireError::FrameTooLarge(length));
        }
        let frame_end = offset + 4 + length;
        if self.buffer.len() < frame_end {
            // The length is untrusted, so reserve little and let the buffer grow as data arrives.
            self.buffer.reserve((frame_end - self.buffer.len()).min(MAX_RESERVED_BYTES));
            return Ok(None);
        }
        self.buffer.advance(offset + 4);
        M::decode(Encoding::Binary, self.buffer.split_to(length).freeze()).map(Some)
    }

    fn next_line<M: Message>(&mut self) -> Result<Option<M>, WireError> {
        let unsearched = self.buffer.iter().skip(self.searched);
        let Some(end) = unsearched.copied().position(|byte| byte == b'\n') else {
            self.searched = self.buffer.len();
            return if self.buffer.len() > MAX_FRAME_BYTES {
                Err(WireError::FrameTooLarge(self.buffer.len()))
            } else {
                Ok(None)
            };
        };
        let line = self.buffer.split_to(self.searched + end).freeze();
        self.searched = 0;
        self.buffer.advance(1);
        M::decode(Encoding::Json, line).map(Some)
    }
}

/// Serializes file contents as base64 in JSON.
mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let text = String::deserialize(deserializer)?;
        STANDARD.decode(text).map(Bytes::from).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests;
