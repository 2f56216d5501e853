//! Workaround for HTTP/2 requests whose `:authority` is not a valid host.
//!
//! etcd's own client 3.5.0, which is embedded in many programs, sends `#initially=[http://…]`, and other
//! clients send an empty value or a socket path. etcd ignores the field, but our HTTP/2 library rejects such
//! requests before any handler sees them. They are therefore rewritten on the wire: the field is renamed to a
//! header that requests never use. Both names have the same length, so the client's and the server's HPACK
//! tables stay in sync.
//!
//! Nothing else is changed. This is the first code to see unauthenticated input, so everything is bounded: at
//! most one frame plus one read is buffered, only the first few header fields are inspected, and long values
//! are not decoded. The reader also limits how many `HEADERS` frames pass before the task yields, and reports
//! how much memory the frames may occupy in the library.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};
use tonic::codegen::http::uri::Authority;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size of a frame header: length, type, flags and stream id.
const FRAME_HEADER_BYTES: usize = 9;
/// Largest frame payload that the server accepts.
const MAX_FRAME_BYTES: usize = 16 << 10;
/// Maximum size of a read while a frame is incomplete.
const READ_BYTES: usize = 4 << 10;
/// Number of header fields inspected. Pseudo-headers come first, and there are at most five.
const MAX_FIELDS: usize = 8;
/// Longest `:authority` that is inspected. A client may list all its endpoints there.
const MAX_AUTHORITY_BYTES: usize = 4 << 10;
/// Type of the frame that starts a request.
const HEADERS: u8 = 1;
/// Types of the frames that carry the remaining headers and the body.
const CONTINUATION: u8 = 9;
const DATA: u8 = 0;
/// The library's memory overhead per queued frame.
const FRAME_OVERHEAD_BYTES: usize = 256;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// HPACK static table indexes of `:authority` and of the first regular header.
const AUTHORITY_INDEX: usize = 1;
const FIRST_REGULAR_INDEX: usize = 15;
/// Pairs of HPACK bytes that encode `:authority` and `set-cookie` by static table index: with a literal
/// value, and fully indexed.
const RENAMED: [(u8, u8); 2] = [(0x40 | 0x01, 0x40 | 0x37), (0x80 | 0x01, 0x80 | 0x37)];

/// Filters the bytes read from a connection before the HTTP/2 library sees them.
#[derive(Debug, Default)]
pub(in crate::etcd_api) struct AuthorityRewriter {
    parser: FrameParser,
    /// Buffered input. The first `ready` bytes may be passed on; the rest waits for the end of its frame or
    /// for the next poll.
    buffered: BytesMut,
    ready: usize,
    memory: MemoryEstimate,
}

/// Estimates the memory that request frames occupy until they are consumed.
#[derive(Debug, Default)]
struct MemoryEstimate {
    bytes: usize,
    /// Bytes of other frames since the last `DATA` frame. They are charged only with the next one, which may
    /// share a buffer with them, so pings alone cost nothing.
    control_bytes: usize,
}

impl MemoryEstimate {
    fn add(&mut self, kind: u8, length: usize) {
        let more = match kind {
            DATA => length + std::mem::take(&mut self.control_bytes),
            HEADERS | CONTINUATION => length,
            _ => {
                self.control_bytes = (self.control_bytes + FRAME_HEADER_BYTES + length).min(MAX_FRAME_BYTES);
                return;
            }
        };
        self.bytes = self.bytes.saturating_add(FRAME_OVERHEAD_BYTES + more);
    }
}

impl AuthorityRewriter {
    /// Returns whether the client has sent the whole preface of HTTP/2.
    pub(in crate::etcd_api) fn is_http2(&self) -> bool {
        matches!(self.parser, FrameParser::Preface(0) | FrameParser::Frame(_))
    }

    /// Returns the estimated memory of the frames read since the last call, or `None` if the protocol is not
    /// HTTP/2.
    pub(in crate::etcd_api) fn take_memory_estimate(&mut self) -> Option<usize> {
        if matches!(self.parser, FrameParser::None) {
            return None;
        }
        Some(std::mem::take(&mut self.memory.bytes))
    }

    /// Reads from `stream`, passing at most `headers_budget` `HEADERS` frames and decrementing it for each.
    /// At zero, the task is woken so that it can yield and retry.
    pub(in crate::etcd_api) fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        headers_budget: &mut usize,
    ) -> Poll<io::Result<()>> {
        loop {
            // Pass on the bytes that were held back, as far as the parser now allows.
            if self.ready == 0 {
                self.ready = self.parser.scan(&mut self.buffered, headers_budget, &mut self.memory);
            }
            if self.ready > 0 {
                let now = self.buffered.split_to(self.ready.min(buffer.remaining()));
                buffer.put_slice(&now);
                self.ready -= now.len();
                if self.buffered.is_empty() {
                    // Release the buffer, so that an idle connection holds no memory here.
                    self.buffered = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }

            if *headers_budget == 0 {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            if self.buffered.is_empty() {
                // Read straight into the caller's buffer, and hold back only what may not pass yet.
                let before = buffer.filled().len();
                ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
                let Some(new) = buffer.filled_mut().get_mut(before..).filter(|new| !new.is_empty()) else {
                    return Poll::Ready(Ok(()));
                };

                let passed = self.parser.scan(new, headers_budget, &mut self.memory);
                debug_assert!(passed <= new.len());
                self.buffered.extend_from_slice(new.get(passed..).unwrap_or_default());
                buffer.set_filled(before + passed);
                if passed > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                // The held bytes start with an incomplete frame, so read more of it.
                let mut more = [0; READ_BYTES];
                let mut more = ReadBuf::new(&mut more);
                ready!(Pin::new(&mut *stream).poll_read(context, &mut more))?;
                self.buffered.extend_from_slice(more.filled());
                // Leave a truncated frame for the library to handle.
                if more.filled().is_empty() {
                    self.parser = FrameParser::None;
                }
            }
        }
    }
}

/// State of the frame parser.
#[derive(Debug, Clone, Copy)]
enum FrameParser {
    /// This many bytes of the preface remain.
    Preface(usize),
    /// This many bytes of the current frame remain before the next one starts.
    Frame(usize),
    /// The input is another protocol or is malformed, and is passed through.
    None,
}

impl Default for FrameParser {
    fn default() -> Self {
        Self::Preface(PREFACE.len())
    }
}

impl FrameParser {
    /// Scans `input` and returns how many bytes may be passed on. Present the rest again when more has
    /// arrived or `headers_budget` is above zero.
    fn scan(&mut self, input: &mut [u8], headers_budget: &mut usize, memory: &mut MemoryEstimate) -> usize {
        let all = input.len();
        let mut rest = input;
        while !rest.is_empty() {
            match self {
                Self::None => return all,
                Self::Preface(remaining) => {
                    // Anything but the HTTP/2 preface ends the parsing.
                    let now = rest.len().min(*remaining);
                    let (part, tail) = rest.split_at_mut(now);
                    debug_assert!(*remaining <= PREFACE.len());
                    let expected = PREFACE.get(PREFACE.len() - *remaining..).unwrap_or_default();
                    if !expected.starts_with(part) {
                        *self = Self::None;
                        return all;
                    }
                    *self = if now == *remaining { Self::Frame(0) } else { Self::Preface(*remaining - now) };
                    rest = tail;
                }
                Self::Frame(0) => {
                    let Some(&[a, b, c, kind, flags, ..]) = rest.first_chunk::<FRAME_HEADER_BYTES>() else {
                        break;
                    };
                    let length = u32::from_be_bytes([0, a, b, c]) as usize;
                    if length > MAX_FRAME_BYTES {
                        *self = Self::None;
                        return all;
                    }

                    // A `HEADERS` frame is held back until it is complete and within the budget, and then rewritten.
                    if kind == HEADERS {
                        let Some(payload) = rest.get_mut(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length)
                        else {
                            break;
                        };
                        let Some(remaining) = headers_budget.checked_sub(1) else { break };
                        *headers_budget = remaining;
                        rewrite_authority(flags, payload);
                    }

                    memory.add(kind, length);
                    *self = Self::Frame(FRAME_HEADER_BYTES + length);
                }
                Self::Frame(remaining) => {
                    let now = rest.len().min(*remaining);
                    *remaining -= now;
                    rest = rest.split_at_mut(now).1;
                }
            }
        }
        all - rest.len()
    }
}

/// Renames the `:authority` field in a `HEADERS` `payload` if it is not a valid host.
///
/// Pseudo-headers must precede regular headers, so nothing is done if another pseudo-header follows. etcd's
/// client sends `:authority` last.
fn rewrite_authority(flags: u8, payload: &mut [u8]) {
    let padding = usize::from(flags & PADDED != 0);
    let priority = if flags & PRIORITY != 0 { 5 } else { 0 };
    let Some(fields) = payload.get_mut(padding + priority..) else { return };
    let mut invalid = None;
    let mut rest = &*fields;
    for _ in 0..MAX_FIELDS {
        let at = fields.len() - rest.len();
        let Some(field) = Field::read(&mut rest) else { break };
        if field.name == AUTHORITY_INDEX && field.value.is_none_or(|value| !value.is_valid_host()) {
            invalid = Some(at);
        } else if (1..FIRST_REGULAR_INDEX).contains(&field.name) {
            invalid = None;
        }
    }
    if let Some(first) = invalid.and_then(|at| fields.get_mut(at))
        && let Some((_, other)) = RENAMED.iter().find(|(authority, _)| authority == first)
    {
        *first = *other;
    }
}

/// An HPACK header field (RFC 7541, section 6).
struct Field<'a> {
    /// Table index of the name. Zero for a literal name or a table size update.
    name: usize,
    /// `None` if the value is indexed too. The static table's value for `:authority` is empty.
    value: Option<HpackString<'a>>,
}

impl<'a> Field<'a> {
    fn read(from: &mut &'a [u8]) -> Option<Self> {
        let first = *from.first()?;
        let prefix = match first {
            0x80.. => return Some(Self { name: value(from, 7)?, value: None }),
            0x40.. => 6,
            // Dynamic table size update.
            0x20.. => return value(from, 5).map(|_| Self { name: 0, value: None }),
            _ => 4,
        };
        let name = value(from, prefix)?;
        if name == 0 {
            HpackString::read(from)?;
        }
        Some(Self { name, value: Some(HpackString::read(from)?) })
    }
}

/// Reads an HPACK integer with a prefix of `prefix` bits.
fn value(from: &mut &[u8], prefix: u32) -> Option<usize> {
    let mask = (1 << prefix) - 1;
    let mut value = usize::from(from.try_get_u8().ok()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = from.try_get_u8().ok()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    // No length or index in a frame is this large.
    None
}

struct HpackString<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
}

impl<'a> HpackString<'a> {
    fn read(from: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = from.first()? & 0x80 != 0;
        let length = value(from, 7)?;
        let (bytes, rest) = from.split_at_checked(length)?;
        *from = rest;
        Some(Self { is_huffman, bytes })
    }

    /// Returns whether the library accepts the value. Overlong values are left for the library to check.
    fn is_valid_host(&self) -> bool {
        if self.bytes.len() > MAX_AUTHORITY_BYTES {
            true
        } else if self.is_huffman {
            Authority::try_from(&*decode_huffman(self.bytes)).is_ok()
        } else {
            Authority::try_from(self.bytes).is_ok()
        }
    }
}

/// Number of symbols whose Huffman code has 1, 2, 3, … bits (RFC 7541, appendix B).
const CODE_LENGTH_COUNTS: [u32; 30] =
    [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The first symbols in code order. Host names contain no others.
const CHARACTERS: &[u8] =
    b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ!\"()?'+|#>\0$@[]";

/// Decodes a Huffman-coded string, replacing rare characters with spaces.
fn decode_huffman(code: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(code.len() * 8 / 5);
    let mut bits = code.iter().flat_map(|byte| (0..8).rev().map(move |bit| u32::from(byte >> bit & 1)));
    // The code is canonical: codes of equal length are consecutive, and shorter codes come first.
    'text: loop {
        let mut code = 0;
        let mut first = 0;
        let mut before = 0;
        for count in CODE_LENGTH_COUNTS {
            let Some(bit) = bits.next() else { break 'text };
            code = code << 1 | bit;
            first <<= 1;
            if code < first + count {
                let nth = before + (code - first);
                text.push(CHARACTERS.get(nth as usize).copied().unwrap_or(b' '));
                continue 'text;
            }
            first += count;
            before += count;
        }
        // Invalid code.
        text.push(b' ');
    }
    text
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// A reader that yields the given bytes in chunks of a fixed size.
    struct Chunks<'a>(&'a [u8], usize);

    impl AsyncRead for Chunks<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let (part, rest) = self.0.split_at(self.1.min(self.0.len()).min(buffer.remaining()));
            buffer.put_slice(part);
            self.0 = rest;
            Poll::Ready(Ok(()))
        }
    }

    struct Connection<'a>(AuthorityRewriter, Chunks<'a>);

    impl AsyncRead for Connection<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let Self(incoming, stream) = &mut *self;
            let read = incoming.poll_read(stream, context, buffer, &mut 1);
            assert!(incoming.buffered.len() <= FRAME_HEADER_BYTES + MAX_FRAME_BYTES + READ_BYTES);
            read
        }
    }

    /// Returns what the library reads from a connection that delivers `sent` in chunks of `size`.
    async fn read(sent: &[u8], size: usize, buffer_size: usize) -> Vec<u8> {
        let mut connection = Connection(AuthorityRewriter::default(), Chunks(sent, size));
        let (mut read, mut buffer) = (Vec::new(), vec![0; buffer_size]);
        loop {
            match connection.read(&mut buffer).await.unwrap() {
                0 => return read,
                length => read.extend_from_slice(&buffer[..length]),
            }
        }
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn bytes(hexadecimal: &str) -> Vec<u8> {
        let digits: Vec<_> = hexadecimal.chars().map(|digit| digit.to_digit(16).unwrap() as u8).collect();
        digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect()
    }

    /// Encodes `:authority` as a literal field with this value.
    fn authority(value: &str) -> Vec<u8> {
        [&[0x41, value.len() as u8], value.as_bytes()].concat()
    }

    /// Returns a header block with `field` as its `:authority`, followed by `te: trailers`.
    fn request(field: &[u8]) -> Vec<u8> {
        let method_scheme_path = bytes("83864485606bdd62f7");
        [&method_scheme_path, field, &bytes("4082497f864d833505b11f")].concat()
    }

    #[tokio::test]
    async fn only_invalid_authority_is_renamed() {
        // `#initially=[http://127.0.0.1:2379]`, as encoded by etcd's client.
        let etcds = bytes("419bffa35464987451ea0ffdce94d7718602275702e05c3704cbaffff3");
        for (field, renamed) in [
            (etcds, Some(0x77)),
            (authority("/tmp/etcd.sock"), Some(0x77)),
            (authority(""), Some(0x77)),
            (vec![0x81], Some(0xb7)),
            (bytes("418a089d5c0b8170dc132ebf"), None),
            (bytes("418affddcb81ffe5c132ebff"), None),
            (bytes("4192d2790ab0572f91d35d055c87a6e084cbafff"), None),
            (authority("node-1.example.com:2379"), None),
            // Not the last pseudo-header.
            ([authority("#"), vec![0x83]].concat(), None),
            // Beyond the fields that are inspected.
            ([vec![0x83; MAX_FIELDS], authority("#")].concat(), None),
            // Too long to be inspected.
            ([bytes("417f8220"), vec![b'#'; 4_225]].concat(), None),
            // A reference to a previously sent field.
            (vec![0xbe], None),
        ] {
            let mut expected = field.clone();
            if let Some(first) = renamed {
                expected[0] = first;
            }
            let headers = |field: &[u8]| frame(HEADERS, 4, &request(field));
            let padded =
                |field: &[u8]| frame(HEADERS, 0x2c, &[&[0, 0, 0, 0, 0, 9], &*request(field)].concat());
            let data = frame(0, 1, &vec![HEADERS; 9_999]);
            let all =
                |field: &[u8]| [PREFACE, &frame(4, 0, b""), &headers(field), &data, &padded(field)].concat();
            let sent = all(&field);
            for (size, buffer_size) in
                [(sent.len(), 20_000), (1, 9), (40, 24), (sent.len(), 24), (99, 20_000)]
            {
                assert_eq!(
                    read(&sent, size, buffer_size).await,
                    all(&expected),
                    "{field:x?} in chunks of {size}"
                );
            }
        }
    }

    #[tokio::test]
    async fn malformed_or_non_http2_input_passes_unchanged() {
        let invalid = frame(HEADERS, 4, &request(&authority("#")));
        let too_long = [&[0xff, 0xff, 0xff, HEADERS][..], &invalid].concat();
        for sent in [
            [b"POST /v3/kv/put HTTP/1.1\r\n", &*invalid].concat(),
            [PREFACE, &too_long].concat(),
            [PREFACE, &invalid[..20]].concat(),
            [PREFACE, &[0, 0]].concat(),
            [PREFACE, &frame(HEADERS, 0x2c, b""), &frame(HEADERS, 4, &[0x41, 0xff, 0xff, 0xff, 0xff])]
                .concat(),
            PREFACE[..10].to_vec(),
        ] {
            for size in [1, 11, sent.len()] {
                assert_eq!(read(&sent, size, 99).await, sent);
            }
        }
    }

    #[test]
    fn headers_frames_are_limited_by_budget() {
        let headers = frame(HEADERS, 4, &request(&authority("node")));
        let sent = [PREFACE, &headers.repeat(5)].concat();
        let (mut rewriter, mut stream, mut storage) =
            (AuthorityRewriter::default(), Chunks(&sent, sent.len()), [0; 999]);
        let (mut buffer, context) =
            (ReadBuf::new(&mut storage), &mut Context::from_waker(std::task::Waker::noop()));
        for passed in [2, 4] {
            let mut headers_budget = 2;
            while rewriter.poll_read(&mut stream, context, &mut buffer, &mut headers_budget).is_ready() {}
            assert_eq!(buffer.filled().len(), PREFACE.len() + passed * headers.len());
        }
    }

    #[tokio::test]
    async fn control_frames_are_charged_only_before_data() {
        let (headers, ping, data) = (frame(HEADERS, 0, &[0x82]), frame(6, 0, &[0; 8]), frame(DATA, 0, b"ab"));
        let mut rewriter = AuthorityRewriter::default();
        for (sent, memory) in [
            (PREFACE, 0),
            (&headers, FRAME_OVERHEAD_BYTES + 1),
            (&data, FRAME_OVERHEAD_BYTES + 2),
            (&ping, 0),
            (&data, FRAME_OVERHEAD_BYTES + 2 + ping.len()),
        ] {
            let (mut sent, mut storage): (&[u8], _) = (sent, [0; 64]);
            let mut storage = ReadBuf::new(&mut storage);
            std::future::poll_fn(|context| rewriter.poll_read(&mut sent, context, &mut storage, &mut 1))
                .await
                .unwrap();
            assert_eq!(rewriter.take_memory_estimate(), Some(memory));
        }
    }

    /// Generates a frame of any type, whose payload mixes header fields and random bytes.
    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let fragment = prop_oneof![
            vec(any::<u8>(), 0..9),
            "[#a-c:]{0,9}".prop_map(|value| authority(&value)),
            vec(any::<u8>(), 0..9).prop_map(|code| [&[0x41, 0x80 | code.len() as u8], &*code].concat()),
            Just(vec![0x81]),
        ];
        (0..3_u8, any::<u8>(), vec(fragment, 0..5))
            .prop_map(|(kind, flags, all)| frame(kind, flags, &all.concat()))
    }

    proptest! {
        #[test]
        fn rewriting_changes_only_names_for_any_chunking(
            parser in vec(any_frame(), 0..6),
            rest in vec(any::<u8>(), 0..30),
            (size, storage) in (1..80_usize, 1..80_usize),
        ) {
            let sent = [PREFACE, &parser.concat(), &rest].concat();
            let whole = read(&sent, sent.len(), sent.len()).now_or_never().unwrap();
            prop_assert_eq!(whole.len(), sent.len());
            for pair in sent.iter().copied().zip(whole.iter().copied()) {
                prop_assert!(pair.0 == pair.1 || RENAMED.contains(&pair));
            }
            prop_assert_eq!(read(&sent, size, storage).now_or_never().unwrap(), whole);
        }
    }
}
