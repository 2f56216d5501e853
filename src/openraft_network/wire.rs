//! The messages between peers, in bytes.
//!
//! Every Raft message has two encodings, told apart by `Content-Type`: Openraft's own JSON, which
//! anyone can read and write, and a binary form of ours with a version byte, which nodes speak
//! among themselves. Sender and receiver stand in HTTP headers, which are the same for both and for
//! streams.

use bytes::{Buf, Bytes, BytesMut};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{DecodeError, Encode, Reader, Writer as _, read_versioned};
use crate::config::MOST_REQUEST_BYTES;
use crate::store::log::codec::{entry_size, read_entry, read_log_id, read_stored_membership, read_vote};
use crate::{LogId, SnapshotMeta, TypeConfig, Vote};

/// Version of every binary peer message.
pub const WIRE_VERSION: u8 = 1;
/// `Content-Type` of Openraft's JSON.
pub const JSON: &str = "application/json";
/// `Content-Type` of one binary message.
pub const BINARY: &str = "application/vnd.kvorum.raft";
/// `Content-Type` of a stream of length-prefixed binary messages.
pub const BINARY_STREAM: &str = "application/vnd.kvorum.raft-stream";
/// `Content-Type` of a stream of JSON messages, one a line.
pub const JSON_STREAM: &str = "application/vnd.kvorum.raft-stream+json";
/// The largest frame that is accepted, in bytes. An append holds at most a few
/// MiB of entries unless a single one is larger, and the configuration allows no
/// value of more than half of this.
pub const MAX_FRAME_BYTES: usize = 64 << 20;
// Beside the largest request, a message that forwards writes has up to 1 MiB of smaller ones.
const _: () = assert!(MOST_REQUEST_BYTES + (2 << 20) <= MAX_FRAME_BYTES);

/// Room that is made for the rest of a frame before it has arrived, in bytes.
const MAX_RESERVED_BYTES: usize = 1 << 20;

/// Header: the sender's cluster, 16 hexadecimal digits.
pub const HEADER_CLUSTER: &str = "x-kvorum-cluster";
/// Header: the sender's node id.
pub const HEADER_FROM: &str = "x-kvorum-from";
/// Header: the node id that the message is meant for.
pub const HEADER_TO: &str = "x-kvorum-to";
/// Header of appends: the address at which peers reach the sender.
pub const HEADER_ADDR: &str = "x-kvorum-addr";
/// Header of an append that only asks whether the receiver still follows the sender.
pub const HEADER_CONFIRM: &str = "x-kvorum-confirm";
/// Header of appends to a follower that has lost acknowledged entries: `TERM/INDEX` of the position that its log
/// must reach before it votes again.
pub const HEADER_REFILL: &str = "x-kvorum-refill";

/// How messages to peers are encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Ours, compact.
    Binary,
    /// Openraft's JSON, readable.
    Json,
}

impl Encoding {
    /// The `Content-Type` of one message.
    pub fn content_type(self) -> &'static str {
        if self == Self::Binary { BINARY } else { JSON }
    }

    /// The `Content-Type` of a stream of them.
    pub fn stream_type(self) -> &'static str {
        if self == Self::Binary { BINARY_STREAM } else { JSON_STREAM }
    }
}

/// Bytes that a message without entries fits in.
const SMALL_BYTES: usize = 96;

/// A message that could not be understood.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The binary form is damaged or of another version.
    #[error("the binary message cannot be decoded: {0}")]
    Binary(#[from] DecodeError),
    /// The JSON form is malformed.
    #[error("the JSON message cannot be decoded: {0}")]
    Json(#[from] serde_json::Error),
    /// A stream announces a frame beyond the limit.
    #[error("a frame of {0} bytes is beyond the limit of {MAX_FRAME_BYTES}")]
    FrameTooLarge(usize),
}

/// A message with a binary and a JSON form.
pub trait Message: Sized + Serialize + DeserializeOwned {
    /// Appends the binary form without the version byte.
    fn put(&self, out: &mut Vec<u8>);
    /// Reads what [`Self::put`] wrote.
    fn read(r: &mut Reader) -> Result<Self, DecodeError>;

    /// About the bytes of the binary form: a buffer that has to grow copies all that it holds.
    fn size_hint(&self) -> usize {
        SMALL_BYTES
    }

    /// The whole message in `encoding`.
    fn encode(&self, encoding: Encoding) -> Bytes {
        match encoding {
            Encoding::Binary => {
                let mut out = Vec::with_capacity(self.size_hint());
                out.push(WIRE_VERSION);
                self.put(&mut out);
                out.into()
            }
            Encoding::Json => serde_json::to_vec(self).expect("peer messages have a JSON form").into(),
        }
    }

    /// Reads a whole message; bytes are shared with `input`.
    fn decode(encoding: Encoding, input: Bytes) -> Result<Self, WireError> {
        match encoding {
            Encoding::Binary => Ok(read_versioned(input, "peer message", WIRE_VERSION, Self::read)?),
            Encoding::Json => Ok(serde_json::from_slice(&input)?),
        }
    }
}

fn read_log_id_option(r: &mut Reader) -> Result<Option<LogId>, DecodeError> {
    r.option("log id", read_log_id)
}

impl Message for VoteRequest<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        out.field(&self.vote).field(&self.last_log_id).field(&self.leadership_transfer);
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        let vote = read_vote(r)?;
        let last_log_id = read_log_id_option(r)?;
        let leadership_transfer = r.bool("leadership transfer")?;
        Ok(Self { vote, last_log_id, leadership_transfer })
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

impl Message for AppendEntriesResponse<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Success => out.tag(0),
            Self::PartialSuccess(matching) => out.tag(1).field(matching),
            Self::Conflict => out.tag(2),
            Self::HigherVote(vote) => out.tag(3).field(vote),
        };
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("append answer")? {
            0 => Ok(Self::Success),
            1 => Ok(Self::PartialSuccess(read_log_id_option(r)?)),
            2 => Ok(Self::Conflict),
            3 => Ok(Self::HigherVote(read_vote(r)?)),
            tag => Err(DecodeError::UnknownTag { field: "append answer", tag }),
        }
    }
}

impl Message for StreamAppendResult<TypeConfig> {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Ok(matching) => out.tag(0).field(matching),
            Err(StreamAppendError::Conflict(log_id)) => out.tag(1).field(log_id),
            Err(StreamAppendError::HigherVote(vote)) => out.tag(2).field(vote),
        };
    }

    fn read(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("stream answer")? {
            0 => Ok(Ok(read_log_id_option(r)?)),
            1 => Ok(Err(StreamAppendError::Conflict(read_log_id(r)?))),
            2 => Ok(Err(StreamAppendError::HigherVote(read_vote(r)?))),
            tag => Err(DecodeError::UnknownTag { field: "stream answer", tag }),
        }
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
        match r.u8("transfer answer")? {
            0 => Ok(Ok(())),
            1 => Ok(Err(TransferLeaderError::VoteChanged { expected: read_vote(r)?, actual: read_vote(r)? })),
            2 => Ok(Err(TransferLeaderError::LogNotFlushed {
                expected: read_log_id_option(r)?,
                actual: read_log_id_option(r)?,
            })),
            tag => Err(DecodeError::UnknownTag { field: "transfer answer", tag }),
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

/// One file of a snapshot as announced at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct SnapshotFile {
    /// The file's name, without any folder.
    pub name: String,
    /// Its size in bytes.
    pub size: u64,
}

impl Encode for SnapshotFile {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.name).field(&self.size);
    }
}

/// One step of a snapshot's transfer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotFrame {
    /// Comes first: what the snapshot covers and which files will follow.
    Begin {
        /// The sender's vote, as with every Raft message of a leader.
        vote: Vote,
        /// Log id and membership that the snapshot covers.
        meta: SnapshotMeta,
        /// The files, in the order in which they come.
        files: Vec<SnapshotFile>,
    },
    /// The next piece of the current file.
    Chunk {
        /// xxh3-64 of `data`.
        checksum: u64,
        /// The bytes.
        #[serde(with = "base64_bytes")]
        data: Bytes,
    },
    /// Comes last.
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
            tag => Err(DecodeError::UnknownTag { field: "snapshot frame", tag }),
        }
    }
}

/// The first byte of a binary frame between lines of JSON, none of which begins so.
const AMONG_LINES: u8 = 0;
/// From this many bytes on, a message is binary also between nodes that speak JSON: there
/// a byte takes up to six, and what any node accepts must fit into a frame.
const LARGE_BYTES: usize = 10 << 20;

/// Encodes a message as one frame of a stream: a length and the message, or one
/// line of JSON.
pub fn encode_frame<M: Message>(message: &M, encoding: Encoding) -> Bytes {
    let mut frame = Vec::with_capacity(message.size_hint());
    frame.extend([AMONG_LINES, 0, 0, 0, 0, WIRE_VERSION]);
    message.put(&mut frame);
    if encoding == Encoding::Json && frame.len() < LARGE_BYTES {
        let mut line = serde_json::to_vec(message).expect("peer messages have a JSON form");
        line.push(b'\n');
        return line.into();
    }
    let length = u32::try_from(frame.len() - 5).expect("a frame is far below 4 GiB");
    if let Some(place) = frame.get_mut(1..5) {
        place.copy_from_slice(&length.to_le_bytes());
    }
    let frame = Bytes::from(frame);
    if encoding == Encoding::Json { frame } else { frame.slice(1..) }
}

/// Cuts frames out of a stream's pieces, however they arrive.
#[derive(Debug)]
pub struct FrameDecoder {
    encoding: Encoding,
    buffer: BytesMut,
    /// How much of the buffer is known to hold no line's end.
    searched: usize,
}

impl FrameDecoder {
    /// A decoder at the start of a stream.
    pub fn new(encoding: Encoding) -> Self {
        Self { encoding, buffer: BytesMut::new(), searched: 0 }
    }

    /// Adds what has arrived.
    pub fn push(&mut self, piece: &[u8]) {
        self.buffer.extend_from_slice(piece);
    }

    /// True if no part of a frame is waiting for its rest.
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// The next whole message, if it has arrived.
    ///
    /// # Errors
    /// When the frame is too large or doesn't decode; the stream is then of no
    /// more use.
    pub fn next_frame<M: Message>(&mut self) -> Result<Option<M>, WireError> {
        match self.encoding {
            Encoding::Binary => self.next_binary(0),
            Encoding::Json if self.buffer.first() == Some(&AMONG_LINES) => self.next_binary(1),
            Encoding::Json => self.next_line(),
        }
    }

    /// A binary frame that `before` bytes stand before.
    fn next_binary<M: Message>(&mut self, before: usize) -> Result<Option<M>, WireError> {
        let prefix = self.buffer.get(before..).and_then(|frame| frame.first_chunk::<4>());
        let Some(prefix) = prefix else { return Ok(None) };
        let length = u32::from_le_bytes(*prefix) as usize;
        if length > MAX_FRAME_BYTES {
            return Err(WireError::FrameTooLarge(length));
        }
        let whole = before + 4 + length;
        if self.buffer.len() < whole {
            // The length is the sender's word; what arrives makes its own room.
            self.buffer.reserve((whole - self.buffer.len()).min(MAX_RESERVED_BYTES));
            return Ok(None);
        }
        self.buffer.advance(before + 4);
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

/// JSON form of file contents.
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
