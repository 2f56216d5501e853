//! UTC timestamp formatting, for display and for file names.

use crate::time_spec::format_utc;
pub(super) use crate::time_spec::now_ms;

/// Formats Unix milliseconds as `2026-01-31T23:59:58Z`.
pub(super) fn text(ms: u64) -> String {
    format_utc(ms, "%FT%TZ")
}

/// Formats Unix milliseconds as `20260131T235958Z`.
pub(super) fn name(ms: u64) -> String {
    text(ms).replace(['-', ':'], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_follow_gregorian_calendar() {
        for (seconds, shown) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_700_000_000, "2023-11-14T22:13:20Z"),
            (4_107_542_399, "2100-02-28T23:59:59Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
        ] {
            assert_eq!(text(seconds * 1_000 + 999), shown);
        }
        assert_eq!(name(1_700_000_000_000), "20231114T221320Z");
        // A forged header may contain any value.
        assert!(text(u64::MAX).ends_with('Z'));
        assert!(now_ms() > 1_700_000_000_000);
    }
}
