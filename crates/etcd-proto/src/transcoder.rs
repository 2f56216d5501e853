//! Incremental conversion of protobuf responses to JSON.
//!
//! A response may have gigabytes, and a thousand slow clients may be sent the same large value. The generated
//! serializers need the whole message and the whole document in memory, so the gateway converts the wire format
//! directly, as it arrives. The output is that of the serializers: field names as defined, 64-bit integers as
//! strings, bytes as Base64, and enums by name. Default values are absent from the input, and so from the output.
//!
//! See <https://protobuf.dev/programming-guides/encoding/> and <https://protobuf.dev/programming-guides/json/>.

use std::io::Write as _;

use base64::Engine as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use thiserror::Error;

use crate::json::STANDARD;

/// Maximum bytes of a field's tag and of the varint that follows it.
const MAX_FIELD_HEADER_BYTES: usize = 20;

/// A field of a response message.
#[derive(Debug)]
struct Field {
    number: u32,
    name: &'static str,
    kind: Kind,
    is_repeated: bool,
}

/// The protobuf types that responses use.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Bool,
    Uint32,
    Int64,
    Uint64,
    /// The names of the values, by number.
    Enum(&'static [(u64, &'static str)]),
    String,
    Bytes,
    Message(Schema),
}

/// A message type, as an index into the generated table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schema(pub(crate) usize);

include!(concat!(env!("OUT_DIR"), "/schemas.rs"));

/// A response that cannot be converted to JSON.
#[derive(Debug, Error)]
#[error("the response cannot be converted to JSON: {0}")]
pub struct JsonEncodeError(&'static str);

/// The key of a field and the varint that follows it.
struct FieldHeader {
    field: &'static Field,
    /// The value of a number. For the other types, the bytes of their payload.
    varint: u64,
    /// Encoded size of this header.
    bytes: usize,
    /// Size of the string, bytes or message that follows this header; zero for a number.
    payload_bytes: usize,
}

impl FieldHeader {
    /// Reads the header at the start of `input`, in a message of type `schema` that has `unread` bytes left. Returns
    /// `None` if that needs more input.
    fn read(input: &[u8], schema: Schema, unread: usize) -> Result<Option<Self>, JsonEncodeError> {
        // The input may go on beyond this message.
        let available = input.get(..unread).unwrap_or(input);
        let mut rest = available;
        let decoded = decode_key(&mut rest).and_then(|key| Ok((key, decode_varint(&mut rest)?)));
        let Ok(((number, wire_type), varint)) = decoded else {
            let is_incomplete = available.len() < unread.min(MAX_FIELD_HEADER_BYTES);
            return if is_incomplete { Ok(None) } else { Err(JsonEncodeError("a field is malformed")) };
        };
        let bytes = available.len() - rest.len();

        let mut fields = SCHEMAS.get(schema.0).copied().unwrap_or_default().iter();
        let field =
            fields.find(|field| field.number == number).ok_or(JsonEncodeError("a field is unknown"))?;

        // The wire type must match the schema, and the payload must fit into the message.
        let (expected_type, payload_bytes) = match field.kind {
            Kind::String | Kind::Bytes | Kind::Message(_) => {
                (WireType::LengthDelimited, usize::try_from(varint).unwrap_or(usize::MAX))
            }
            Kind::Bool | Kind::Uint32 | Kind::Int64 | Kind::Uint64 | Kind::Enum(_) => (WireType::Varint, 0),
        };
        if wire_type != expected_type || payload_bytes > unread - bytes {
            return Err(JsonEncodeError("a field has the wrong type or length"));
        }
        Ok(Some(Self { field, varint, bytes, payload_bytes }))
    }
}

/// Converts one message, which may arrive in pieces of any size.
#[derive(Debug)]
pub(crate) struct Transcoder {
    /// The messages that have begun and not ended, outermost first.
    open: Vec<OpenMessage>,
    /// Unread bytes of the outermost message.
    remaining: usize,
    /// Unread bytes of the `bytes` field that is being converted.
    value: Option<usize>,
}

#[derive(Debug)]
struct OpenMessage {
    schema: Schema,
    /// The value of [`Transcoder::remaining`] at which it ends.
    end: usize,
    last_field: Option<&'static Field>,
}

impl OpenMessage {
    /// Writes what precedes a value of `field`. Fields come in the order of their definition, and the elements of
    /// a repeated one are adjacent, as prost writes them.
    fn begin_value(&mut self, field: &'static Field, out: &mut Vec<u8>) {
        match self.last_field.replace(field) {
            Some(last) if last.is_repeated && last.number == field.number => return out.push(b','),
            Some(last) if last.is_repeated => out.extend_from_slice(b"],"),
            Some(_) => out.push(b','),
            None => {}
        }
        out.push(b'"');
        out.extend_from_slice(field.name.as_bytes());
        out.extend_from_slice(if field.is_repeated { b"\":[" } else { b"\":" });
    }
}

impl Transcoder {
    /// Begins a message of `length` bytes.
    pub(crate) fn begin(schema: Schema, length: usize, out: &mut Vec<u8>) -> Self {
        out.push(b'{');
        Self { open: vec![OpenMessage { schema, end: 0, last_field: None }], remaining: length, value: None }
    }

    /// Converts as much of `input` as possible, and advances it. What is left must be passed again, followed by
    /// more. Returns whether the message is complete.
    ///
    /// # Errors
    /// [`JsonEncodeError`] if the bytes are not a message of this type, or contain an unknown enum value.
    pub(crate) fn convert(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<bool, JsonEncodeError> {
        loop {
            if let Some(length) = self.value.take() {
                // Only multiples of three bytes encode without padding.
                let now = if input.len() >= length { length } else { input.len() / 3 * 3 };
                write_base64(self.consume(input, now), out);
                if now < length {
                    self.value = Some(length - now);
                    return Ok(false);
                }
                out.push(b'"');
            }
            while let Some(ended) = self.open.pop_if(|message| message.end == self.remaining) {
                let is_in_list = ended.last_field.is_some_and(|field| field.is_repeated);
                out.extend_from_slice(if is_in_list { b"]}" } else { b"}" });
            }
            if self.open.is_empty() || !self.convert_field(input, out)? {
                return Ok(self.open.is_empty());
            }
        }
    }

    /// Converts the next field, or only begins it if it is a message or bytes. Returns `false` if that needs more
    /// input.
    fn convert_field(&mut self, input: &mut &[u8], out: &mut Vec<u8>) -> Result<bool, JsonEncodeError> {
        let Some(message) = self.open.last_mut() else { return Ok(false) };
        let Some(header) = FieldHeader::read(input, message.schema, self.remaining - message.end)? else {
            return Ok(false);
        };
        let FieldHeader { field, varint, payload_bytes, .. } = header;

        // A string is converted only once it is complete.
        if matches!(field.kind, Kind::String) && input.len() < header.bytes + payload_bytes {
            return Ok(false);
        }
        message.begin_value(field, out);
        self.consume(input, header.bytes);

        // Writing to a vector cannot fail.
        match field.kind {
            Kind::Bool => drop(write!(out, "{}", varint != 0)),
            Kind::Uint32 => drop(write!(out, "{varint}")),
            Kind::Int64 => write_quoted(varint.cast_signed(), out),
            Kind::Uint64 => write_quoted(varint, out),
            Kind::Enum(names) => {
                let name = names.iter().find(|(number, _)| *number == varint);
                drop(write!(out, "\"{}\"", name.ok_or(JsonEncodeError("an enum value is unknown"))?.1));
            }
            Kind::String => {
                let text = std::str::from_utf8(self.consume(input, payload_bytes));
                drop(serde_json::to_writer(out, text.map_err(|_| JsonEncodeError("a string is not UTF-8"))?));
            }
            Kind::Bytes => {
                out.push(b'"');
                self.value = Some(payload_bytes);
            }
            Kind::Message(schema) => {
                out.push(b'{');
                self.open.push(OpenMessage { schema, end: self.remaining - payload_bytes, last_field: None });
            }
        }
        Ok(true)
    }

    fn consume<'a>(&mut self, input: &mut &'a [u8], bytes: usize) -> &'a [u8] {
        self.remaining -= bytes;
        input.split_off(..bytes).unwrap_or_default()
    }
}

/// Converts a whole message.
pub(crate) fn to_json(schema: Schema, mut message: &[u8]) -> Result<Vec<u8>, JsonEncodeError> {
    let mut json = Vec::new();
    Transcoder::begin(schema, message.len(), &mut json).convert(&mut message, &mut json)?;
    Ok(json)
}

fn write_quoted(number: impl serde::Serialize, out: &mut Vec<u8>) {
    out.push(b'"');
    // Several times as fast as `write!`, and a list has four numbers for each key.
    drop(serde_json::to_writer(&mut *out, &number));
    out.push(b'"');
}

fn write_base64(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let (_, encoded) = out.split_at_mut(start);
    STANDARD.encode_slice(bytes, encoded).expect("four characters encode every three bytes");
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;
    use crate::etcdserverpb::*;

    /// Checks the conversion against the generated serializer, with the input in pieces of several sizes.
    fn check<M: Message + Serialize + DeserializeOwned>(path: &str, message: &serde_json::Value) {
        let message: M = serde_json::from_str(&message.to_string()).unwrap();
        let (encoded, expected) = (message.encode_to_vec(), serde_json::to_string(&message).unwrap());
        for size in [1, 2, 3, 7, 100, usize::MAX] {
            let (mut json, mut buffer) = (Vec::new(), Vec::new());
            let schema = crate::method_at(path).unwrap().response;
            let mut transcoder = Transcoder::begin(schema, encoded.len(), &mut json);
            let mut is_complete = false;
            for piece in encoded.chunks(size) {
                assert!(!is_complete);
                buffer.extend_from_slice(piece);
                let mut input = buffer.as_slice();
                is_complete = transcoder.convert(&mut input, &mut json).unwrap();
                buffer = input.to_vec();
            }
            assert!(is_complete && buffer.is_empty());
            assert_eq!(String::from_utf8(json).unwrap(), expected, "pieces of {size}");
        }
    }

    #[test]
    fn output_equals_that_of_generated_serializers_for_any_pieces() {
        let header = json!({"cluster_id": u64::MAX.to_string(), "revision": "5"});
        let item = |length: usize| json!({"key": "aw==", "version": "300", "value": STANDARD.encode(vec![0xfb; length]), "lease": "-1"});
        let items = json!([0, 1, 2, 3, 4, 200].map(item));
        let range = json!({"header": header, "kvs": items, "more": true, "count": "9"});
        check::<RangeResponse>("/v3/kv/range", &range);
        let responses = json!([
            {"response_range": range},
            {"response_range": {"kvs": [{}]}},
            {"response_txn": {"responses": [{"response_put": {}}, {"response_put": {"prev_kv": item(5)}}]}},
            {"response_delete_range": {"deleted": "6", "prev_kvs": items}},
        ]);
        check::<TxnResponse>("/v3/kv/txn", &json!({"header": {}, "succeeded": true, "responses": responses}));
        let events = json!([{"kv": item(9)}, {"type": "DELETE", "kv": item(0), "prev_kv": item(50)}]);
        let watch = json!({"watch_id": "-1", "cancel_reason": "\"é\"\n", "fragment": true, "events": events});
        check::<WatchResponse>("/v3/watch", &watch);
        check::<LeaseTimeToLiveResponse>("/v3/lease/timetolive", &json!({"TTL": "-1", "keys": ["YQ==", ""]}));
        let members = json!([{"ID": "1", "peerURLs": ["a", ""], "clientURLs": ["b"], "isLearner": true}]);
        check::<MemberListResponse>("/v3/cluster/member/list", &json!({"members": members}));
        check::<HashKvResponse>("/v3/maintenance/hashkv", &json!({"hash": u32::MAX}));
        check::<AuthRoleGetResponse>("/v3/auth/role/get", &json!({"perm": [{"permType": "READWRITE"}, {}]}));
    }

    #[test]
    fn malformed_message_is_an_error() {
        let range = crate::method_at("/v3/kv/range").unwrap();
        // An unknown field, a wrong wire type, a truncated varint, and an item longer than its message.
        for message in [&[0x78, 1][..], &[0x08, 1], &[0x20, 0x80], &[0x12, 2, 0x0a, 1, 0x20, 1]] {
            range.to_json(message).unwrap_err();
        }
    }
}
