//! The value of an option together with its name, so that it is read and checked in one step, and a refusal
//! names it.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::{ByteSize, ConfigError};

/// An hour in milliseconds, in which bounds of times are written.
pub(super) const HOUR_MS: u64 = 3_600_000;

/// An option, which may be set.
pub(super) struct Named<T> {
    pub(super) option: &'static str,
    pub(super) value: Option<T>,
}

/// The option in a field of [`Options`](super::Options), which is called as the field is.
macro_rules! named {
    ($options:ident.$name:ident) => {
        $crate::config::Named { option: stringify!($name), value: $options.$name.clone() }
    };
}
pub(super) use named;

impl<T> Named<T> {
    pub(super) fn required(self) -> Result<T, ConfigError> {
        self.value.ok_or(ConfigError::Missing { option: self.option })
    }
}

impl Named<String> {
    /// The text, if `parse` takes it.
    pub(super) fn parsing<T, E: Display>(
        self,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<String, ConfigError> {
        let (option, text) = (self.option, self.required()?);
        parse(&text).map_err(|error| ConfigError::value(option, format!("{text:?}"), error.to_string()))?;
        Ok(text)
    }
}

impl<T: Into<u64>> Named<T> {
    pub(super) fn within(self, bounds: RangeInclusive<u64>) -> Result<u64, ConfigError> {
        self.between(bounds, |bound| bound)
    }

    /// The same for a number of things in memory.
    pub(super) fn count(self, bounds: RangeInclusive<u64>) -> Result<usize, ConfigError> {
        self.within(bounds).map(saturated)
    }

    /// The same for milliseconds.
    pub(super) fn millis(self, bounds: RangeInclusive<u64>) -> Result<Duration, ConfigError> {
        self.within(bounds).map(Duration::from_millis)
    }

    /// The same for bytes, whose bounds are told with their units.
    pub(super) fn bytes(self, bounds: RangeInclusive<u64>) -> Result<u64, ConfigError> {
        self.between(bounds, ByteSize)
    }

    /// The same for bytes in memory.
    pub(super) fn size(self, bounds: RangeInclusive<u64>) -> Result<usize, ConfigError> {
        self.bytes(bounds).map(saturated)
    }

    fn between<S: Display>(
        self,
        bounds: RangeInclusive<u64>,
        shown: fn(u64) -> S,
    ) -> Result<u64, ConfigError> {
        let (option, value) = (self.option, self.required()?.into());
        let bound = || format!("must be from {} to {}", shown(*bounds.start()), shown(*bounds.end()));
        if bounds.contains(&value) { Ok(value) } else { Err(ConfigError::value(option, value, bound())) }
    }
}

impl Named<u64> {
    /// Lets zero stand for the number `chosen`.
    pub(super) fn zero_is(self, chosen: usize) -> Self {
        Self { value: self.value.map(|value| if value == 0 { chosen as u64 } else { value }), ..self }
    }
}

fn saturated(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
