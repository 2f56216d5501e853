//! Requests over HTTP/2 whose `:authority` names no host.
//!
//! etcd's own client 3.5.0, which is part of many programs, sends `#initially=[http://…]`, and
//! others send nothing or the path of a socket. etcd does not look at it, but the library that
//! reads HTTP/2 here refuses such requests before anybody sees them. So they are changed on their
//! way in: the field gets the name of another one that requests do not have. Both names are
//! equally long, so that the tables of fields that client and server keep stay alike.
//!
//! Nothing else is changed. Strangers' bytes come here before anything else looks at them, so all is bounded:
//! no more is held back than one frame and one read, few fields of a head are looked at, and no long name is
//! decoded. The reader also says how many heads may pass before other tasks have their turn, and learns
//! how much memory the frames may take in the library.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, ReadBuf};
use tonic::codegen::http::uri::Authority;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The head of a frame: length, type, flags, stream.
const HEAD_BYTES: usize = 9;
/// The longest frame that the server takes, besides its head.
const MAX_FRAME_BYTES: usize = 16 << 10;
/// The most that is read at a time behind a frame that has not arrived whole.
const READ_BYTES: usize = 4 << 10;
/// The fields of a head that are looked at. Those with a colon come first, and are five at most.
const MAX_FIELDS: usize = 8;
/// The longest `:authority` that is looked at. A client may name all its endpoints there.
const MAX_AUTHORITY_BYTES: usize = 4 << 10;
/// The type of the frames that begin a request.
const HEADERS: u8 = 1;
/// The types of those that carry the rest of its head, and its body.
const CONTINUATION: u8 = 9;
const DATA: u8 = 0;
/// The memory that the library takes for a frame that waits, besides its bytes.
const WAITING_BYTES: usize = 256;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The places of `:authority`, and of the first field whose name does not begin with a colon, in the
/// table of fields that everybody knows.
const AUTHORITY: usize = 1;
const FIRST_PLAIN: usize = 15;
/// `:authority` and `set-cookie` by their places in that table: with a value that follows, and
/// with none.
const RENAMED: [(u8, u8); 2] = [(0x40 | 0x01, 0x40 | 0x37), (0x80 | 0x01, 0x80 | 0x37)];

/// The bytes that a connection reads, on their way to the library.
#[derive(Debug, Default)]
pub(in crate::etcd_api) struct Lenient {
    frames: Frames,
    /// The bytes that wait for their frame's end or their turn, after `ready` bytes that may go on.
    held: BytesMut,
    ready: usize,
    weight: Weight,
}

/// The memory that the frames of requests may take until they are read.
#[derive(Debug, Default)]
struct Weight {
    bytes: usize,
    /// The bytes of other frames since the last part of a body. They count only with the next part, which
    /// may share a buffer with them: signs of life weigh nothing by themselves.
    between: usize,
}

impl Weight {
    fn add(&mut self, kind: u8, length: usize) {
        let more = match kind {
            DATA => length + std::mem::take(&mut self.between),
            HEADERS | CONTINUATION => length,
            _ => {
                self.between = (self.between + HEAD_BYTES + length).min(MAX_FRAME_BYTES);
                return;
            }
        };
        self.bytes = self.bytes.saturating_add(WAITING_BYTES + more);
    }
}

impl Lenient {
    /// The memory that the frames since the last call may take; `None` if this is no HTTP/2.
    pub(in crate::etcd_api) fn take_weight(&mut self) -> Option<usize> {
        (!matches!(self.frames, Frames::None)).then(|| std::mem::take(&mut self.weight.bytes))
    }

    /// Reads from `stream` as that would by itself, but no more than `heads` of requests, which are counted
    /// down. At zero the task is woken to try again.
    pub(in crate::etcd_api) fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
        heads: &mut usize,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.ready == 0 {
                self.ready = self.frames.pass(&mut self.held, heads, &mut self.weight);
            }
            if self.ready > 0 {
                let now = self.held.split_to(self.ready.min(buffer.remaining()));
                buffer.put_slice(&now);
                self.ready -= now.len();
                if self.held.is_empty() {
                    // An idle connection keeps no memory here.
                    self.held = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }
            if *heads == 0 {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if self.held.is_empty() {
                let before = buffer.filled().len();
                ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
                let Some(new) = buffer.filled_mut().get_mut(before..).filter(|new| !new.is_empty()) else {
                    return Poll::Ready(Ok(()));
                };
                let passed = self.frames.pass(new, heads, &mut self.weight);
                self.held.extend_from_slice(new.get(passed..).unwrap_or_default());
                buffer.set_filled(before + passed);
                if passed > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                let mut more = [0; READ_BYTES];
                let mut more = ReadBuf::new(&mut more);
                ready!(Pin::new(&mut *stream).poll_read(context, &mut more))?;
                self.held.extend_from_slice(more.filled());
                // A frame that breaks off is for others to judge.
                if more.filled().is_empty() {
                    self.frames = Frames::None;
                }
            }
        }
    }
}

/// How far the frames of a connection have been followed.
#[derive(Debug, Clone, Copy)]
enum Frames {
    /// So much of the preface is still to come.
    Preface(usize),
    /// So much of a frame that is of no interest is still to come, and then the next one.
    Frame(usize),
    /// It is another protocol, or broken.
    None,
}

impl Default for Frames {
    fn default() -> Self {
        Self::Preface(PREFACE.len())
    }
}

impl Frames {
    /// Looks at what has arrived, and says how much of it may go on; the rest is to be shown again
    /// when there is more of it, or `heads` is above zero.
    fn pass(&mut self, arrived: &mut [u8], heads: &mut usize, weight: &mut Weight) -> usize {
        let all = arrived.len();
        let mut rest = arrived;
        while !rest.is_empty() {
            match self {
                Self::None => return all,
                Self::Preface(left) => {
                    let now = rest.len().min(*left);
                    let (part, behind) = rest.split_at_mut(now);
                    let expected = PREFACE.get(PREFACE.len() - *left..).unwrap_or_default();
                    if !expected.starts_with(part) {
                        *self = Self::None;
                        return all;
                    }
                    *self = if now == *left { Self::Frame(0) } else { Self::Preface(*left - now) };
                    rest = behind;
                }
                Self::Frame(0) => {
                    let Some(&[a, b, c, kind, flags, ..]) = rest.first_chunk::<HEAD_BYTES>() else { break };
                    let length = u32::from_be_bytes([0, a, b, c]) as usize;
                    if length > MAX_FRAME_BYTES {
                        *self = Self::None;
                        return all;
                    }
                    if kind == HEADERS {
                        let Some(payload) = rest.get_mut(HEAD_BYTES..HEAD_BYTES + length) else { break };
                        let Some(left) = heads.checked_sub(1) else { break };
                        *heads = left;
                        mend(flags, payload);
                    }
                    weight.add(kind, length);
                    *self = Self::Frame(HEAD_BYTES + length);
                }
                Self::Frame(left) => {
                    let now = rest.len().min(*left);
                    *left -= now;
                    rest = rest.split_at_mut(now).1;
                }
            }
        }
        all - rest.len()
    }
}

/// Renames the `:authority` of the request that `payload` begins, if it names no host.
///
/// Fields that begin with a colon must come before all others, so nothing is done if another one
/// follows. Etcd's client sends it last.
fn mend(flags: u8, payload: &mut [u8]) {
    let padding = usize::from(flags & PADDED != 0);
    let priority = if flags & PRIORITY != 0 { 5 } else { 0 };
    let Some(fields) = payload.get_mut(padding + priority..) else { return };
    let mut strange = None;
    let mut rest = &*fields;
    for _ in 0..MAX_FIELDS {
        let at = fields.len() - rest.len();
        let Some(field) = Field::read(&mut rest) else { break };
        if field.name == AUTHORITY && field.value.is_none_or(|value| !value.names_host()) {
            strange = Some(at);
        } else if (1..FIRST_PLAIN).contains(&field.name) {
            strange = None;
        }
    }
    if let Some(first) = strange.and_then(|at| fields.get_mut(at))
        && let Some((_, other)) = RENAMED.iter().find(|(authority, _)| authority == first)
    {
        *first = *other;
    }
}

/// A field of a head, as HPACK writes it (RFC 7541, section 6).
struct Field<'a> {
    /// The place of its name in the table; zero if it is written out, or this is no field.
    name: usize,
    /// `None` if it is in the table too, which has none for `:authority`.
    value: Option<Text<'a>>,
}

impl<'a> Field<'a> {
    fn read(from: &mut &'a [u8]) -> Option<Self> {
        let first = *from.first()?;
        let prefix = match first {
            0x80.. => return Some(Self { name: number(from, 7)?, value: None }),
            0x40.. => 6,
            // The size of the table.
            0x20.. => return number(from, 5).map(|_| Self { name: 0, value: None }),
            _ => 4,
        };
        let name = number(from, prefix)?;
        if name == 0 {
            Text::read(from)?;
        }
        Some(Self { name, value: Some(Text::read(from)?) })
    }
}

/// A number whose first bits are the last `prefix` of a byte.
fn number(from: &mut &[u8], prefix: u32) -> Option<usize> {
    let most = (1 << prefix) - 1;
    let mut number = usize::from(from.try_get_u8().ok()? & most);
    if number < usize::from(most) {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = from.try_get_u8().ok()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    // Nothing in a frame is so long.
    None
}

struct Text<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
}

impl<'a> Text<'a> {
    fn read(from: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = from.first()? & 0x80 != 0;
        let length = number(from, 7)?;
        let (bytes, rest) = from.split_at_checked(length)?;
        *from = rest;
        Some(Self { is_huffman, bytes })
    }

    /// Tells whether the library takes it, or is left to judge it.
    fn names_host(&self) -> bool {
        if self.bytes.len() > MAX_AUTHORITY_BYTES {
            true
        } else if self.is_huffman {
            Authority::try_from(&*plain(self.bytes)).is_ok()
        } else {
            Authority::try_from(self.bytes).is_ok()
        }
    }
}

/// How many characters have a code of 1, 2, 3… bits (RFC 7541, appendix B).
const CODES: [u32; 30] =
    [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The first of them, in the order of their codes; names of hosts have no others.
const CHARACTERS: &[u8] =
    b"012aceiost %-./3456789=A_bdfghlmnpru:BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz&*,;XZ!\"()?'+|#>\0$@[]";

/// Text as it was before it was written in Huffman's code, with spaces for rare characters.
fn plain(code: &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(code.len() * 8 / 5);
    let mut bits = code.iter().flat_map(|byte| (0..8).rev().map(move |bit| u32::from(byte >> bit & 1)));
    // Codes of one length follow one another, and the shorter ones come first.
    'text: loop {
        let (mut code, mut first, mut before) = (0, 0, 0);
        for count in CODES {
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
        // There is no such code.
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

    /// The sent bytes, in parts of a size.
    struct Parts<'a>(&'a [u8], usize);

    impl AsyncRead for Parts<'_> {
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

    struct Connection<'a>(Lenient, Parts<'a>);

    impl AsyncRead for Connection<'_> {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let Self(incoming, stream) = &mut *self;
            let read = incoming.poll_read(stream, context, buffer, &mut 1);
            assert!(incoming.held.len() <= HEAD_BYTES + MAX_FRAME_BYTES + READ_BYTES);
            read
        }
    }

    /// The bytes that the library gets from a connection that brings `sent` in parts of `size`.
    async fn read(sent: &[u8], size: usize, room: usize) -> Vec<u8> {
        let mut connection = Connection(Lenient::default(), Parts(sent, size));
        let (mut read, mut buffer) = (Vec::new(), vec![0; room]);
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

    /// `:authority` as a new field with this value.
    fn authority(value: &str) -> Vec<u8> {
        [&[0x41, value.len() as u8], value.as_bytes()].concat()
    }

    /// A request whose `:authority` is `field`, and `te: trailers` behind it.
    fn request(field: &[u8]) -> Vec<u8> {
        let method_scheme_path = bytes("83864485606bdd62f7");
        [&method_scheme_path, field, &bytes("4082497f864d833505b11f")].concat()
    }

    #[tokio::test]
    async fn only_what_names_no_host_gets_another_name() {
        // `#initially=[http://127.0.0.1:2379]`, as etcd's client writes it.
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
            // Not the last with a colon.
            ([authority("#"), vec![0x83]].concat(), None),
            // Behind more fields than are looked at.
            ([vec![0x83; MAX_FIELDS], authority("#")].concat(), None),
            // Longer than is looked at.
            ([bytes("417f8220"), vec![b'#'; 4_225]].concat(), None),
            // The field that was sent before.
            (vec![0xbe], None),
        ] {
            let mut expected = field.clone();
            if let Some(first) = renamed {
                expected[0] = first;
            }
            let head = |field: &[u8]| frame(HEADERS, 4, &request(field));
            let padded =
                |field: &[u8]| frame(HEADERS, 0x2c, &[&[0, 0, 0, 0, 0, 9], &*request(field)].concat());
            let data = frame(0, 1, &vec![HEADERS; 9_999]);
            let all =
                |field: &[u8]| [PREFACE, &frame(4, 0, b""), &head(field), &data, &padded(field)].concat();
            let sent = all(&field);
            for (size, room) in [(sent.len(), 20_000), (1, 9), (40, 24), (sent.len(), 24), (99, 20_000)] {
                assert_eq!(read(&sent, size, room).await, all(&expected), "{field:x?} in parts of {size}");
            }
        }
    }

    #[tokio::test]
    async fn what_is_broken_or_no_http_2_passes_as_it_is() {
        let strange = frame(HEADERS, 4, &request(&authority("#")));
        let too_long = [&[0xff, 0xff, 0xff, HEADERS][..], &strange].concat();
        for sent in [
            [b"POST /v3/kv/put HTTP/1.1\r\n", &*strange].concat(),
            [PREFACE, &too_long].concat(),
            [PREFACE, &strange[..20]].concat(),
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
    fn no_more_heads_pass_than_the_reader_allows() {
        let head = frame(HEADERS, 4, &request(&authority("node")));
        let sent = [PREFACE, &head.repeat(5)].concat();
        let (mut lenient, mut stream, mut room) = (Lenient::default(), Parts(&sent, sent.len()), [0; 999]);
        let (mut buffer, context) =
            (ReadBuf::new(&mut room), &mut Context::from_waker(std::task::Waker::noop()));
        for passed in [2, 4] {
            let mut heads = 2;
            while lenient.poll_read(&mut stream, context, &mut buffer, &mut heads).is_ready() {}
            assert_eq!(buffer.filled().len(), PREFACE.len() + passed * head.len());
        }
    }

    #[tokio::test]
    async fn requests_weigh_by_their_frames_and_other_frames_only_before_a_body() {
        let (head, ping, data) = (frame(HEADERS, 0, &[0x82]), frame(6, 0, &[0; 8]), frame(DATA, 0, b"ab"));
        let mut lenient = Lenient::default();
        for (sent, weight) in [
            (PREFACE, 0),
            (&head, WAITING_BYTES + 1),
            (&data, WAITING_BYTES + 2),
            (&ping, 0),
            (&data, WAITING_BYTES + 2 + ping.len()),
        ] {
            let (mut sent, mut room): (&[u8], _) = (sent, [0; 64]);
            let mut room = ReadBuf::new(&mut room);
            std::future::poll_fn(|context| lenient.poll_read(&mut sent, context, &mut room, &mut 1))
                .await
                .unwrap();
            assert_eq!(lenient.take_weight(), Some(weight));
        }
    }

    /// A frame of any kind, whose payload is made of fields and of anything.
    fn any_frame() -> impl Strategy<Value = Vec<u8>> {
        let piece = prop_oneof![
            vec(any::<u8>(), 0..9),
            "[#a-c:]{0,9}".prop_map(|value| authority(&value)),
            vec(any::<u8>(), 0..9).prop_map(|code| [&[0x41, 0x80 | code.len() as u8], &*code].concat()),
            Just(vec![0x81]),
        ];
        (0..3_u8, any::<u8>(), vec(piece, 0..5))
            .prop_map(|(kind, flags, all)| frame(kind, flags, &all.concat()))
    }

    proptest! {
        #[test]
        fn any_bytes_pass_whole_however_they_are_cut_and_only_names_change(
            frames in vec(any_frame(), 0..6),
            rest in vec(any::<u8>(), 0..30),
            (size, room) in (1..80_usize, 1..80_usize),
        ) {
            let sent = [PREFACE, &frames.concat(), &rest].concat();
            let whole = read(&sent, sent.len(), sent.len()).now_or_never().unwrap();
            prop_assert_eq!(whole.len(), sent.len());
            for pair in sent.iter().copied().zip(whole.iter().copied()) {
                prop_assert!(pair.0 == pair.1 || RENAMED.contains(&pair));
            }
            prop_assert_eq!(read(&sent, size, room).now_or_never().unwrap(), whole);
        }
    }
}
