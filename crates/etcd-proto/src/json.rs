//! Field deserializers for the generated JSON code.
//!
//! `pbjson` rejects some inputs that etcd's gateway accepts and real programs send: line-wrapped Base64,
//! integers written as floats, and `null` in a oneof. `build.rs` makes the generated code call these
//! deserializers instead of the library's.

use std::fmt;
use std::marker::PhantomData;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurposeConfig, Simd};
use serde::de::{Deserialize, Deserializer, Error, Visitor};

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
/// Also encodes the responses, with padding.
pub(crate) static STANDARD: LazyLock<Simd> = LazyLock::new(|| Simd::standard(LENIENT));
static URL_SAFE: LazyLock<Simd> = LazyLock::new(|| Simd::url_safe(LENIENT));

/// Limit on integers written as floats. Parsing a larger one could round it to a neighbouring integer, such
/// as another lease's ID.
const MAX_FLOAT: f64 = 1e14;

const NOT_AN_INTEGER: &str = "not a number that fits the field";

/// Stores the value of a field. `None` is JSON's `null`, which leaves the field as it is: all
/// members of a oneof share one `slot`.
///
/// # Errors
/// A `duplicate_field` error if the field, or another member of its oneof, already has a value.
pub(crate) fn set_once<T, E: Error>(
    slot: &mut Option<T>,
    name: &'static str,
    value: Option<T>,
) -> Result<(), E> {
    match value {
        Some(_) if slot.is_some() => return Err(E::duplicate_field(name)),
        Some(value) => *slot = Some(value),
        None => {}
    }
    Ok(())
}

/// A bytes field: standard or URL-safe Base64, with optional padding and line breaks.
pub(crate) struct Base64<T>(pub(crate) T);

impl<'de, T: From<Vec<u8>>> Deserialize<'de> for Base64<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Base64Visitor).map(|bytes| Self(bytes.into()))
    }
}

struct Base64Visitor;

impl Visitor<'_> for Base64Visitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a base64 string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Vec<u8>, E> {
        // The common encoding is decoded in one pass, without a copy.
        let decoded = STANDARD.decode(text).or_else(|_| {
            let engine = if text.contains(['-', '_']) { &URL_SAFE } else { &STANDARD };
            engine.decode(text.replace(['\r', '\n'], ""))
        });
        decoded.map_err(E::custom)
    }
}

/// An integer field: a number or a string, also in the forms `30.0` and `1e2`.
pub(crate) struct Integer<T>(pub(crate) T);

impl<'de, T: TryFrom<i128>> Deserialize<'de> for Integer<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(IntegerVisitor(PhantomData)).map(Self)
    }
}

struct IntegerVisitor<T>(PhantomData<T>);

impl<T: TryFrom<i128>> Visitor<'_> for IntegerVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an integer")
    }

    fn visit_i128<E: Error>(self, number: i128) -> Result<T, E> {
        T::try_from(number).map_err(|_| E::custom(NOT_AN_INTEGER))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<T, E> {
        self.visit_i128(number.into())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        self.visit_i128(number.into())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<T, E> {
        if number.fract() == 0.0 && number.abs() < MAX_FLOAT {
            self.visit_i128(number as i128)
        } else {
            Err(E::custom(NOT_AN_INTEGER))
        }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        match (text.parse(), text.parse()) {
            (Ok(integer), _) => self.visit_i128(integer),
            (Err(_), Ok(float)) => self.visit_f64(float),
            (Err(_), Err(_)) => Err(E::custom(NOT_AN_INTEGER)),
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::alphabet;
    use base64::engine::GeneralPurpose;

    use super::*;

    #[test]
    fn base64_equals_scalar_engine_for_any_length_and_invalid_byte() {
        let bytes: Vec<u8> = (0..=u8::MAX).map(|byte| byte.wrapping_mul(167)).collect();
        for (engine, symbols) in [(&*STANDARD, alphabet::STANDARD), (&*URL_SAFE, alphabet::URL_SAFE)] {
            let scalar = GeneralPurpose::new(&symbols, LENIENT);
            for length in 0..=bytes.len() {
                let (part, _) = bytes.split_at(length);
                assert_eq!(engine.encode(part), scalar.encode(part));
                assert_eq!(engine.decode(scalar.encode(part)).unwrap(), part);
            }

            let valid = scalar.encode(bytes.split_at(70).0).into_bytes();
            for position in 0..valid.len() {
                for byte in 0..=u8::MAX {
                    let mut text = valid.clone();
                    *text.get_mut(position).unwrap() = byte;
                    assert_eq!(engine.decode(&text), scalar.decode(&text), "{byte} at {position}");
                }
            }
        }
    }
}
