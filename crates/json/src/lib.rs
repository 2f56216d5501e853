//! Measures and parses untrusted JSON in bounded memory.
//!
//! Two things make a parser take many times the size of its input (I10). Small objects are much larger once parsed,
//! so an [`Outline`] counts them first. And serde's errors quote the offending string in full, at up to six bytes for
//! each character, which [`Terse`] and [`check_names`] prevent.
//!
//! [`Fields`] writes the objects of a listing.

mod fields;
mod outline;
mod terse;
#[cfg(test)]
mod tests;

use serde::de::{DeserializeOwned, Error as _};

pub use fields::{Field, Fields};
pub use outline::Outline;
pub use terse::Terse;

/// Maximum length of a field's name, in bytes of JSON.
const MAX_NAME_BYTES: usize = 4 << 10;

/// Like [`serde_json::from_slice`], but an error quotes only a bounded part of the input.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    check_names(json)?;
    parse(json)
}

/// Like [`from_slice`], for a caller that has the `outline` of `json`, which is then not scanned again.
pub fn from_outlined<T: DeserializeOwned>(json: &[u8], outline: &Outline) -> serde_json::Result<T> {
    check_longest_name(outline)?;
    parse(json)
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let value = T::deserialize(Terse(&mut reader)).map_err(|error| error.0)?;
    reader.end()?;
    Ok(value)
}

/// Rejects a field name that is too long to copy into an error and its path.
pub fn check_names(json: &[u8]) -> serde_json::Result<()> {
    if json.len() > MAX_NAME_BYTES { check_longest_name(&Outline::of(json)) } else { Ok(()) }
}

fn check_longest_name(outline: &Outline) -> serde_json::Result<()> {
    if outline.longest_name > MAX_NAME_BYTES {
        return Err(serde_json::Error::custom(format_args!(
            "a field's name has over {MAX_NAME_BYTES} bytes"
        )));
    }
    Ok(())
}
