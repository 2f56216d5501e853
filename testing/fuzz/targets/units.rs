//! Fuzzes the parsers of durations and sizes, and the escaping and quoting of keys and names.
//!
//! The duration parsers must agree with each other. Escaped and quoted text must be printable, and must map back to its
//! input.

#![no_main]

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::time::Duration;

use kvorum_units::{
    as_text, days, duration, duration_with_unit, escape, escape_controls, explicit_duration, first_chars,
    format_duration, go_duration_nanos, reveal, seconds, shell_quote_path, size,
};
use libfuzzer_sys::fuzz_target;

const DAY: Duration = Duration::from_secs(86_400);

fuzz_target!(|bytes: &[u8]| {
    let escaped = escape(bytes);
    assert_printable(&escaped);
    assert_eq!(unescape(&escaped).as_deref(), Some(bytes));

    let quoted = shell_quote_path(Path::new(OsStr::from_bytes(bytes)));
    assert_printable(&quoted);
    assert_eq!(unquote(&quoted).as_deref(), Some(bytes), "{quoted}");

    let Ok(text) = str::from_utf8(bytes) else { return };
    check_text(text);
    check_duration(text);
    check_size(text);
});

fn assert_printable(text: &str) {
    let acts = |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    assert!(!text.contains(acts), "{text:?}");
    assert_eq!(escape_controls(text), text);
}

fn check_text(text: &str) {
    assert_printable(&escape_controls(text));

    let revealed = reveal(text);
    assert_printable(&revealed);
    assert_eq!(revealed.trim_end(), revealed);
    assert_eq!(unescape(&revealed).as_deref(), Some(text.as_bytes()));

    let is_binary = text.contains(|c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r'));
    assert_eq!(as_text(text.as_bytes()).is_none(), is_binary);
    assert!(first_chars(text, 17).chars().eq(text.chars().take(17)));
}

fn check_duration(text: &str) {
    let with_unit = duration_with_unit(text);
    let in_any_form = duration(text, DAY).ok();
    assert!(in_any_form.is_none() || !text.contains('M'), "M may mean minutes or months");

    // A stated unit overrides that of the option.
    if let Some(parsed) = with_unit {
        assert_eq!(in_any_form, Some(parsed));
        assert_eq!(seconds::<u64>(text).ok(), (parsed.subsec_nanos() == 0).then_some(parsed.as_secs()));
        if let Ok(count) = days::<u64>(text) {
            assert_eq!(count, parsed.as_secs() / DAY.as_secs());
        }
    }

    // Whatever etcd accepts works too. Go's syntax is read with floating-point numbers, so each term may be rounded.
    if let Some(Ok(nanos)) = go_duration_nanos(text).map(u64::try_from) {
        let parsed = with_unit.expect("it is a duration in Go's syntax");
        let tolerance = Duration::from_nanos(nanos / 1_000_000_000 + text.len() as u64);
        assert!(parsed.abs_diff(Duration::from_nanos(nanos)) <= tolerance, "{parsed:?}, {nanos} ns");
    }

    if let Ok(parsed) = explicit_duration(text) {
        assert!(parsed.is_zero() || with_unit == Some(parsed), "only zero needs no unit");
        // A number of milliseconds overflows at 584 years.
        if parsed <= DAY * 200_000 {
            assert_eq!(explicit_duration(&format_duration(parsed)), Ok(parsed));
        }
    }
}

fn check_size(text: &str) {
    let Ok(bytes) = size::<u64>(text) else { return };
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = text.strip_prefix(number).filter(|unit| !unit.is_empty()).unwrap_or("B");
    let power = ["B", "KiB", "MiB", "GiB", "TiB"].iter().position(|known| *known == unit);

    let factor = 1_u64 << (10 * power.expect("only binary units are accepted"));
    let count: u64 = number.trim().parse().expect("only whole numbers are accepted");
    assert_eq!(count.checked_mul(factor), Some(bytes));
}

/// Reverses [`escape`] and [`reveal`].
fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        out.push(match rest.next()? {
            b't' => b'\t',
            b'n' => b'\n',
            b'r' => b'\r',
            b'\\' => b'\\',
            b'x' => read_number(&[rest.next()?, rest.next()?], 16)?,
            _ => return None,
        });
    }
    Some(out)
}

/// Returns the argument that a shell makes of `word`, or `None` if it might split or expand it.
fn unquote(word: &str) -> Option<Vec<u8>> {
    if let Some(inner) = word.strip_prefix("$'") {
        return unquote_octal(inner.strip_suffix('\'')?);
    }

    let mut out = Vec::new();
    let mut is_quoted = false;
    let mut rest = word.bytes();
    while let Some(byte) = rest.next() {
        match byte {
            b'\'' => is_quoted = !is_quoted,
            // Shells disagree about a backslash within quotes.
            b'\\' if is_quoted => return None,
            b'\\' => out.push(rest.next()?),
            _ if is_quoted || !b" \"#$&()*;<>?[]`{|}~!%^".contains(&byte) => out.push(byte),
            _ => return None,
        }
    }
    (!is_quoted && !word.is_empty()).then_some(out)
}

/// Reads the inside of `$'…'`.
fn unquote_octal(inner: &str) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut rest = inner.bytes();
    while let Some(byte) = rest.next() {
        out.push(match byte {
            b'\'' => return None,
            b'\\' => read_number(&[rest.next()?, rest.next()?, rest.next()?], 8)?,
            _ => byte,
        });
    }
    Some(out)
}

fn read_number(digits: &[u8], radix: u32) -> Option<u8> {
    u8::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}
