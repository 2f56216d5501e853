//! Parsing and formatting of times and revisions on the command line.
//!
//! Times are Unix milliseconds internally, and UTC for users unless they give an offset. Revisions and times
//! are distinguished by syntax, never by magnitude: after a restore, a revision can exceed the current Unix
//! time in seconds.

use std::time::UNIX_EPOCH;

use jiff::Timestamp;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{Disambiguation, Offset, TimeZone};
pub(crate) use kvorum_units::{format_elapsed, format_time};

/// Smaller numbers are assumed to be revisions. As Unix seconds, this is a date in 2001.
const MIN_UNIX_SECONDS: u64 = 1_000_000_000;
/// Numbers from this value on are Unix milliseconds. As seconds, it would be the year 5138.
const MIN_UNIX_MILLIS: u64 = 100_000_000_000;
/// Numbers from this value on are revisions bumped by a restore. Even as milliseconds, it would be the
/// year 5138.
const MIN_BUMPED_REVISION: u64 = 1_000 * MIN_UNIX_MILLIS;

const FORMATS_HINT: &str = "write a time as '2026-12-12 14:03' (UTC unless followed by an offset such as \
                     +01:00), as 10m or '10m ago', or in Unix seconds";

/// A point in a store's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PointInTime {
    /// The state at this revision.
    Revision(i64),
    /// The latest state at or before this time, in Unix milliseconds.
    Time(u64),
}

/// Parses a command-line time into Unix milliseconds. Accepts `2026-12-12 14:03` (optionally with seconds,
/// `T`, `Z` or an offset), `10m` or `10m ago`, `now`, and Unix seconds.
///
/// # Errors
/// A message that lists the accepted formats.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let text = text.trim();

    // A plain number is Unix seconds or milliseconds, unless its size suggests that a revision was meant.
    let (has_at_prefix, number) = text.strip_prefix('@').map_or((false, text), |number| (true, number));
    if !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()) {
        return match number.parse::<u64>() {
            Ok(number) if (number < MIN_UNIX_SECONDS && !has_at_prefix) || number >= MIN_BUMPED_REVISION => {
                Err(format!("{number} is a revision, not a time; {FORMATS_HINT}"))
            }
            Ok(number) if number >= MIN_UNIX_MILLIS => Ok(number),
            Ok(number) => Ok(number * 1_000),
            Err(_) => Err(FORMATS_HINT.to_owned()),
        };
    }

    let relative = text.strip_suffix("ago").unwrap_or(text).trim();
    kvorum_units::reject_ambiguous_unit(relative)?;

    let time = if text == "now" {
        Some(now_ms())
    } else if let Some(span) = kvorum_units::duration_with_unit(relative) {
        span.as_millis().try_into().ok().and_then(|ms| now_ms().checked_sub(ms))
    } else {
        parse_date_ms(text)
    };
    time.ok_or_else(|| match unknown_zone(text) {
        Some(zone) => format!("the time zone {zone} is unknown; check its name, install the tzdata package, or write an offset such as +01:00"),
        None => FORMATS_HINT.to_owned(),
    })
}

/// Returns the time zone that `text` names, if the system's database does not have it.
fn unknown_zone(text: &str) -> Option<&str> {
    let (_, zone) = text.strip_suffix(']')?.rsplit_once('[')?;
    (zone.starts_with(char::is_alphabetic) && TimeZone::get(zone).is_err()).then_some(zone)
}

/// Parses a command-line revision or time. A plain number is a revision, and Unix seconds need an `@` prefix.
/// Other formats are those of [`parse_time`].
///
/// # Errors
/// A message that lists the accepted formats.
pub fn parse_point_in_time(text: &str) -> Result<PointInTime, String> {
    let text = text.trim();
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        let to_error = |error: String| {
            if error.ends_with(FORMATS_HINT) {
                format!("write a revision as a plain number, or {error} prefixed with @")
            } else {
                error
            }
        };
        return parse_time(text).map(PointInTime::Time).map_err(to_error);
    }
    let revision = text.parse::<i64>().ok().filter(|revision| *revision > 0).map(PointInTime::Revision);
    revision.ok_or_else(|| format!("a revision must be between 1 and {}", i64::MAX))
}

/// Returns the current time in Unix milliseconds.
pub(crate) fn now_ms() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Formats `ms`, in milliseconds of Unix time, by a `strftime` pattern in UTC. Times after the year 9999, which
/// only a forged backup header contains, are clamped.
pub(crate) fn format_utc(ms: u64, pattern: &str) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.unwrap_or(Timestamp::MAX).strftime(pattern).to_string()
}

/// Parses an ISO 8601 date or timestamp into milliseconds of Unix time. It is in UTC unless it has an offset
/// or a time zone such as `[Europe/Berlin]`.
fn parse_date_ms(text: &str) -> Option<u64> {
    // A local time that occurs twice, or never, must not silently select a state one hour off.
    static PARSER: DateTimeParser = DateTimeParser::new().disambiguation(Disambiguation::Reject);
    // ISO 8601 has no `UTC` suffix and no space before the offset, but logs and our own output do.
    let text = text.strip_suffix("UTC").unwrap_or(text).trim_end();
    let text = text.replace(" +", "+").replace(" -", "-").replace(" Z", "Z");
    let time = if text.ends_with(']') {
        PARSER.parse_zoned_datetime(&text).map(|time| time.timestamp())
    } else {
        PARSER.parse_timestamp(&text).or_else(|_| Offset::UTC.to_timestamp(PARSER.parse_datetime(&text)?))
    };
    time.ok()?.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-12-12 14:03:07 UTC.
    const THEN: u64 = 1_797_084_187_000;

    #[test]
    fn dates_default_to_utc() {
        for (text, ms) in [
            ("2026-12-12 14:03:07", THEN),
            ("2026-12-12T14:03:07Z", THEN),
            ("2026-12-12 14:03:07 UTC", THEN),
            ("2026-12-12T15:03:07+01:00", THEN),
            ("2026-12-12 08:33:07 -0530", THEN),
            ("2026-12-13T00:03:07.25+10", THEN + 250),
            ("20261212T140307Z", THEN),
            ("2026-12-12T15:03:07,250999999+01:00", THEN + 250),
            ("2026-12-12 14:03", THEN - 7_000),
            ("2026-12-12", THEN - THEN % 86_400_000),
            ("2000-02-29", 951_782_400_000),
            ("1797084187", THEN),
            ("1797084187000", THEN),
            ("@7", 7_000),
        ] {
            assert_eq!(parse_time(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn named_time_zones_apply_unless_the_local_time_is_ambiguous() {
        assert_eq!(parse_time("2026-12-12 15:03:07[+01:00]"), Ok(THEN));
        let unknown = parse_point_in_time("2026-12-12 15:03[Europe/Atlantis]").unwrap_err();
        assert!(unknown.starts_with("the time zone Europe/Atlantis is unknown"), "{unknown}");
        // Named zones come from the system's database, which minimal containers lack.
        if TimeZone::get("Europe/Berlin").is_err() {
            return kvorum_test_support::skip("it needs the time zone database (package tzdata)");
        }
        assert_eq!(parse_time("2026-12-12 15:03[Europe/Berlin]"), Ok(THEN - 7_000));
        assert!(parse_time("2026-10-25 02:30[Europe/Berlin]").is_err());
    }

    #[test]
    fn relative_times_count_back_from_now() {
        for (text, seconds) in [
            ("10m ago", 600),
            ("10m", 600),
            ("1h 30m ago", 5_400),
            ("2 days ago", 172_800),
            ("90s ago", 90),
            ("5 mins ago", 300),
            ("1.5h ago", 5_400),
            ("1m30s ago", 90),
            ("now", 0),
        ] {
            let before = now_ms();
            let ago = parse_time(text).unwrap() + seconds * 1_000;
            assert!((before..=now_ms()).contains(&ago), "{text}");
        }
    }

    #[test]
    fn relative_time_with_capital_m_is_rejected_with_both_meanings() {
        let error = r#""10M" is ambiguous; write 10m for minutes, or 300d for months"#;
        for text in ["10M", "10M ago", "10Mago"] {
            assert_eq!(parse_time(text).unwrap_err(), error);
            assert_eq!(parse_point_in_time(text).unwrap_err(), error);
        }
    }

    #[test]
    fn invalid_time_error_lists_formats() {
        for text in [
            "",
            "@",
            "ago",
            "m ago",
            "10 ago",
            "soon",
            "14:03",
            "1969-12-31",
            "2026-13-01",
            "2026-02-29",
            "2026-12-00",
            "2026-12-12 24:00",
            "2026-12-12 14:60",
            "2026-12-12 14:03 CET",
            "2026-12-12 14:03 +1",
            "2026-12-12 14:03 +é",
            "2026-12-12x14:03",
            "999999999999999999999",
            "99999999999999999w ago",
        ] {
            assert!(parse_time(text).unwrap_err().contains("'10m ago'"), "{text}");
        }
        for revision in ["1204", "1798368904567008"] {
            assert!(parse_time(revision).unwrap_err().starts_with(&format!("{revision} is a revision")));
        }
    }

    #[test]
    fn plain_number_parses_as_revision() {
        assert_eq!(parse_point_in_time("1204"), Ok(PointInTime::Revision(1_204)));
        assert_eq!(parse_point_in_time("1797084187000000"), Ok(PointInTime::Revision(1_797_084_187_000_000)));
        assert_eq!(parse_point_in_time("@1797084187"), Ok(PointInTime::Time(THEN)));
        assert_eq!(parse_point_in_time("2026-12-12 14:03:07"), Ok(PointInTime::Time(THEN)));
        for text in ["", "0", "-1", "99999999999999999999", "soon"] {
            assert!(parse_point_in_time(text).unwrap_err().contains("revision"), "{text}");
        }
    }

    #[test]
    fn formatted_time_round_trips() {
        assert_eq!(format_time(THEN + 999), "2026-12-12 14:03:07 UTC");
        // Samples dates across 800 years, at varying times of day.
        for ms in (0..25_246_080_000_000).step_by(7_000_003_000) {
            assert_eq!(parse_time(&format_time(ms)), Ok(ms), "{}", format_time(ms));
        }
        // A forged header can hold any value.
        assert!(format_time(u64::MAX).ends_with("UTC"));
    }
}
