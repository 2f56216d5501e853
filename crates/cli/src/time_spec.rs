//! Moments as people write them, and times as they read them.
//!
//! A time is milliseconds of Unix time inside, and UTC for people unless they say otherwise. Revisions
//! and times are told apart by their form alone, whatever their size: after a restore, revisions may be
//! larger than the seconds that have passed since 1970.

use std::time::UNIX_EPOCH;

use jiff::Timestamp;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{Disambiguation, Offset};

/// Numbers below this are no times: in seconds, it is a day in 2001. Somebody means a revision.
const LEAST_SECONDS: u64 = 1_000_000_000;
/// Numbers from here on are milliseconds, as programs write them: in seconds, it is the year 5138.
const LEAST_MILLISECONDS: u64 = 100_000_000_000;
/// Numbers from here on are the year 5138 even in milliseconds. They are revisions from after a restore.
const MIN_BUMPED_REVISION: u64 = 1_000 * LEAST_MILLISECONDS;

const FORMS: &str = "write a time as '2026-12-12 14:03', which is UTC unless an offset such as +01:00 stands \
                     behind it, as '10m ago', or in seconds of Unix time";

/// A moment in the history of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// The state at this revision.
    Revision(i64),
    /// The last state by this time, in milliseconds of Unix time.
    Time(u64),
}

/// Reads a time as milliseconds of Unix time, for a command line: `2026-12-12 14:03`, also with seconds,
/// `T`, `Z` or an offset; `10m ago`; `now`; seconds of Unix time.
///
/// # Errors
/// A word on the forms that there are.
pub fn parse_moment(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let (is_marked, number) = text.strip_prefix('@').map_or((false, text), |number| (true, number));
    if !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit()) {
        return match number.parse::<u64>() {
            Ok(number) if (number < LEAST_SECONDS && !is_marked) || number >= MIN_BUMPED_REVISION => {
                Err(format!("{number} is a revision rather than a time; {FORMS}"))
            }
            Ok(number) if number >= LEAST_MILLISECONDS => Ok(number),
            Ok(number) => Ok(number * 1_000),
            Err(_) => Err(FORMS.to_owned()),
        };
    }
    let time = if text == "now" {
        Some(now_ms())
    } else if let Some(span) = text.strip_suffix("ago") {
        kvorum_units::duration_with_unit(span.trim())
            .and_then(|span| now_ms().checked_sub(span.as_millis().try_into().ok()?))
    } else {
        date_ms(text)
    };
    time.ok_or_else(|| FORMS.to_owned())
}

/// Reads a revision or a time, for a command line. A plain number is a revision; seconds of Unix time
/// have `@` before them, and all else is as for [`parse_moment`].
///
/// # Errors
/// A word on the forms that there are.
pub fn parse_point(text: &str) -> Result<Moment, String> {
    let text = text.trim();
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        let refused =
            |forms: String| format!("write a revision as a plain number, or {forms}, with @ before them");
        return parse_moment(text).map(Moment::Time).map_err(refused);
    }
    let revision = text.parse::<i64>().ok().filter(|revision| *revision > 0).map(Moment::Revision);
    revision.ok_or_else(|| format!("revisions go from 1 to {}", i64::MAX))
}

/// A time for people, to the second: `2026-12-12 14:03:07 UTC`. It can be read by [`parse_moment`].
pub fn written_time(ms: u64) -> String {
    format_utc(ms, "%F %T UTC")
}

/// A time that has passed, for people, in whole units: `6 min`.
pub fn passed(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0..=119 => format!("{seconds} s"),
        120..=7_199 => format!("{} min", seconds / 60),
        7_200..=172_799 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Now, in milliseconds of Unix time.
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
fn date_ms(text: &str) -> Option<u64> {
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
    fn dates_are_utc_unless_they_say_otherwise() {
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
            assert_eq!(parse_moment(text), Ok(ms), "{text}");
        }
    }

    #[test]
    fn named_time_zones_apply_unless_the_local_time_is_ambiguous() {
        assert_eq!(parse_moment("2026-12-12 15:03:07[+01:00]"), Ok(THEN));
        // Named zones come from the system's database, which minimal containers lack.
        if jiff::tz::TimeZone::get("Europe/Berlin").is_ok() {
            assert_eq!(parse_moment("2026-12-12 15:03[Europe/Berlin]"), Ok(THEN - 7_000));
            assert!(parse_moment("2026-10-25 02:30[Europe/Berlin]").is_err());
        }
    }

    #[test]
    fn times_ago_are_counted_from_now() {
        for (text, seconds) in [
            ("10m ago", 600),
            ("1h 30m ago", 5_400),
            ("2 days ago", 172_800),
            ("90s ago", 90),
            ("5 mins ago", 300),
            ("1.5h ago", 5_400),
            ("1m30s ago", 90),
            ("now", 0),
        ] {
            let before = now_ms();
            let ago = parse_moment(text).unwrap() + seconds * 1_000;
            assert!((before..=now_ms()).contains(&ago), "{text}");
        }
    }

    #[test]
    fn anything_else_is_refused_with_the_forms_that_there_are() {
        for text in [
            "",
            "@",
            "ago",
            "m ago",
            "10 ago",
            "10m",
            "soon",
            "14:03",
            "1969-12-31",
            "2026-13-01",
            "2026-02-29",
            "2026-12-00",
            "2026-12-12 24:00",
            "2026-12-12 14:60",
            "2026-12-12 14:03[Nowhere/Land]",
            "2026-12-12 14:03 CET",
            "2026-12-12 14:03 +1",
            "2026-12-12 14:03 +é",
            "2026-12-12x14:03",
            "999999999999999999999",
            "99999999999999999w ago",
        ] {
            assert!(parse_moment(text).unwrap_err().contains("'10m ago'"), "{text}");
        }
        for revision in ["1204", "1798368904567008"] {
            assert!(parse_moment(revision).unwrap_err().starts_with(&format!("{revision} is a revision")));
        }
    }

    #[test]
    fn a_plain_number_is_a_revision_where_both_may_stand() {
        assert_eq!(parse_point("1204"), Ok(Moment::Revision(1_204)));
        assert_eq!(parse_point("1797084187000000"), Ok(Moment::Revision(1_797_084_187_000_000)));
        assert_eq!(parse_point("@1797084187"), Ok(Moment::Time(THEN)));
        assert_eq!(parse_point("2026-12-12 14:03:07"), Ok(Moment::Time(THEN)));
        for text in ["", "0", "-1", "99999999999999999999", "soon"] {
            assert!(parse_point(text).unwrap_err().contains("revision"), "{text}");
        }
    }

    #[test]
    fn a_written_time_is_read_as_itself() {
        assert_eq!(written_time(THEN + 999), "2026-12-12 14:03:07 UTC");
        // Some days over eight hundred years, at all hours.
        for ms in (0..25_246_080_000_000).step_by(7_000_003_000) {
            assert_eq!(parse_moment(&written_time(ms)), Ok(ms), "{}", written_time(ms));
        }
        // A forged header may say anything.
        assert!(written_time(u64::MAX).ends_with("UTC"));
    }
}
