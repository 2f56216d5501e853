//! An option's value paired with its name, so that it is read and validated in one step and errors can name
//! it.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::{ByteSize, ConfigError, TimeSpan};

// Units for writing the ranges of duration options.
pub(super) const MILLISECOND: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const HOUR: Duration = Duration::from_secs(3_600);
pub(super) const DAY: Duration = Duration::from_secs(86_400);

/// A named option that may be unset.
pub(super) struct Named<T> {
    pub(super) option: &'static str,
    pub(super) value: Option<T>,
}

/// Wraps a field of [`Options`](super::Options), using the field's name as the option name.
macro_rules! named {
    ($options:ident.$name:ident) => {
        $crate::Named { option: stringify!($name), value: $options.$name.clone() }
    };
}
pub(super) use named;

impl<T> Named<T> {
    /// Supplies the value of an option that is unset.
    pub(super) fn unset_is(self, default: T) -> Self {
        Self { value: self.value.or(Some(default)), ..self }
    }

    pub(super) fn required(self) -> Result<T, ConfigError> {
        self.value.ok_or(ConfigError::Missing { option: self.option })
    }
}

impl Named<String> {
    /// Returns the text if `parse` accepts it.
    pub(super) fn validated_by<T, E: Display>(
        self,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<String, ConfigError> {
        let option = self.option;
        let text = self.required()?;
        parse(&text).map_err(|error| ConfigError::value(option, format!("{text:?}"), error.to_string()))?;
        Ok(text)
    }
}

impl Named<TimeSpan> {
    /// Returns a duration within `bounds`.
    pub(super) fn duration(self, bounds: RangeInclusive<Duration>) -> Result<Duration, ConfigError> {
        let option = self.option;
        let value = self.required()?;
        if bounds.contains(&value.0) {
            return Ok(value.0);
        }
        let requirement =
            format!("must be from {} to {}", TimeSpan(*bounds.start()), TimeSpan(*bounds.end()));
        Err(ConfigError::value(option, value, requirement))
    }
}

impl<T: Into<u64>> Named<T> {
    pub(super) fn within(self, bounds: RangeInclusive<u64>) -> Result<u64, ConfigError> {
        self.between(bounds, |requirement| requirement)
    }

    /// Returns a count within `bounds`, as a `usize`.
    pub(super) fn count(self, bounds: RangeInclusive<u64>) -> Result<usize, ConfigError> {
        self.within(bounds).map(saturated)
    }

    /// Returns a byte size within `bounds`. Errors show the bounds with units.
    pub(super) fn bytes(self, bounds: RangeInclusive<u64>) -> Result<u64, ConfigError> {
        self.between(bounds, ByteSize)
    }

    /// Returns a byte size within `bounds`, as a `usize`.
    pub(super) fn size(self, bounds: RangeInclusive<u64>) -> Result<usize, ConfigError> {
        self.bytes(bounds).map(saturated)
    }

    fn between<S: Display>(
        self,
        bounds: RangeInclusive<u64>,
        display: fn(u64) -> S,
    ) -> Result<u64, ConfigError> {
        let option = self.option;
        let value = self.required()?.into();
        let requirement =
            || format!("must be from {} to {}", display(*bounds.start()), display(*bounds.end()));
        if bounds.contains(&value) {
            Ok(value)
        } else {
            Err(ConfigError::value(option, value, requirement()))
        }
    }
}

impl Named<u64> {
    /// Replaces a value of zero with `default`.
    pub(super) fn zero_is(self, default: usize) -> Self {
        Self { value: self.value.map(|value| if value == 0 { default as u64 } else { value }), ..self }
    }
}

fn saturated(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
