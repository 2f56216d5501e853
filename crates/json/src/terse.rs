//! A deserializer whose errors are cut short as they are formatted.
//!
//! Asked for a type other than the next value's, `serde_json` itself formats the error. [`Terse`] therefore asks for
//! any value, and lets the visitor reject it with an error type of ours.

use std::fmt::{self, Write as _};

use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{DeserializeSeed, Deserializer, Error, Expected, MapAccess, SeqAccess, Unexpected, Visitor};

/// Maximum length of an error's message, in bytes.
const MAX_MESSAGE_BYTES: usize = 512;
/// Maximum length of a string of the wrong type in an error, in bytes. It leaves room for what was expected.
const MAX_QUOTED_BYTES: usize = 32;

/// Wraps a deserializer of JSON, and in turn its visitors and its errors. It accepts the same input.
///
/// The names of fields pass unchanged, so call [`check_names`](crate::check_names) first.
#[derive(Debug)]
pub struct Terse<T>(pub T);

impl<E: fmt::Display> fmt::Display for Terse<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl<E: Error> std::error::Error for Terse<E> {}

impl<E: Error> Error for Terse<E> {
    fn custom<T: fmt::Display>(message: T) -> Self {
        let mut start = MessageStart(String::new());
        if write!(start, "{message}").is_err() {
            start.0.push('…');
        }
        Self(E::custom(start.0))
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        if let Unexpected::Str(text) = found
            && text.len() > MAX_QUOTED_BYTES
        {
            let (start, _) = text.split_at(text.floor_char_boundary(MAX_QUOTED_BYTES));
            return Self(E::invalid_type(Unexpected::Str(&format!("{start}…")), expected));
        }
        Self(E::invalid_type(found, expected))
    }
}

/// Keeps the first [`MAX_MESSAGE_BYTES`] of a message, and then fails, which ends the formatting.
struct MessageStart(String);

impl fmt::Write for MessageStart {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let (kept, rest) = text.split_at(text.floor_char_boundary(MAX_MESSAGE_BYTES - self.0.len()));
        self.0.push_str(kept);
        if rest.is_empty() { Ok(()) } else { Err(fmt::Error) }
    }
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Terse<D> {
    type Error = Terse<D::Error>;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.0.deserialize_any(Terse(visitor)).map_err(Terse)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.0.deserialize_option(Terse(visitor)).map_err(Terse)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        self.0.deserialize_ignored_any(visitor).map_err(Terse)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.deserialize_any(EnumVisitor(visitor))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map struct identifier
    }
}

/// Passes values without children to the wrapped visitor.
macro_rules! forward_visits {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self $(, $value: $type)?) -> Result<Self::Value, E> {
            self.0.$method::<Terse<E>>($($value)?).map_err(|error| error.0)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Terse<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Visitor::expecting(&self.0, formatter)
    }

    forward_visits! {
        visit_unit() visit_none() visit_bool(value: bool)
        visit_i64(value: i64) visit_u64(value: u64) visit_f64(value: f64)
        visit_str(value: &str) visit_borrowed_str(value: &'de str)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0.visit_some(Terse(deserializer)).map_err(|error| error.0)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Self::Value, A::Error> {
        self.0.visit_seq(Terse(seq)).map_err(|error| error.0)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        self.0.visit_map(Terse(map)).map_err(|error| error.0)
    }
}

/// Reads an enum in either of its forms: the name of a variant, or an object with that name as its only field.
struct EnumVisitor<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for EnumVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Visitor::expecting(&self.0, formatter)
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        self.0.visit_enum(StrDeserializer::<E>::new(name))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        self.0.visit_enum(MapAccessDeserializer::new(map))
    }
}

/// Wraps the deserializer that a seed is given.
struct Seed<S>(S);

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Seed<S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        self.0.deserialize(Terse(deserializer)).map_err(|error| error.0)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Terse<A> {
    type Error = Terse<A::Error>;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Self::Error> {
        self.0.next_element_seed(Seed(seed)).map_err(Terse)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Terse<A> {
    type Error = Terse<A::Error>;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Self::Error> {
        // Not wrapped, because `serde_json` reads a name as a number only if it is asked for one.
        self.0.next_key_seed(seed).map_err(Terse)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Self::Error> {
        self.0.next_value_seed(Seed(seed)).map_err(Terse)
    }
}
