//! Names and paths as text that is safe to print and to paste.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::path::Path;

/// Returns whether a terminal would act on `c` instead of showing it: a control character, a line or paragraph
/// separator, or a character that changes the direction of text.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Makes `text` one line on which a terminal acts in no way. Control characters, including those for the direction
/// of text, become `\t`, `\n`, `\r` or `\xHH`. Backslashes stay, so escaping twice changes nothing.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            c if is_control(c) => {
                for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                    let _ = write!(out, "\\x{byte:02x}");
                }
            }
            c => out.push(c),
        }
    }
    Cow::Owned(out)
}

/// Quotes `word` as one argument for a POSIX shell or fish. Backslashes go outside the quotes, because fish
/// treats them as escapes inside.
///
/// A word with control characters becomes `$'…'`, so that it can be printed. Not fish, but bash, zsh and the shells
/// of POSIX.1-2024 understand that.
pub fn shell_quote(word: &str) -> String {
    if word.contains(is_control) {
        return dollar_quote(word.as_bytes());
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,@+=".contains(c);
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.to_owned();
    }
    let inner = word.chars().map(|c| if matches!(c, '\'' | '\\') { format!(r"'\{c}'") } else { c.into() });
    format!("'{}'", inner.collect::<String>())
}

/// Quotes `path` like [`shell_quote`], even if it is not UTF-8.
pub fn shell_quote_path(path: &Path) -> String {
    path.to_str().map_or_else(|| dollar_quote(path.as_os_str().as_encoded_bytes()), shell_quote)
}

/// Quotes `word` as `$'…'`. Quotes in it are written in octal too, so that an older shell executes no part of it.
fn dollar_quote(word: &[u8]) -> String {
    let mut inner = String::new();
    for &byte in word {
        if matches!(byte, b' '..=b'~') && !matches!(byte, b'\'' | b'\\') {
            inner.push(char::from(byte));
        } else {
            let _ = write!(inner, "\\{byte:03o}");
        }
    }
    format!("$'{inner}'")
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_path_is_printable_and_reaches_a_command_unchanged() {
        let words: [&[u8]; 6] =
            [b"/plain", b"My Files", b"~/$(x) 'a\\b\"*", b"a\x1b1'\\\n", "ä\u{202e}".as_bytes(), b"\xff"];
        for word in words {
            let quoted = shell_quote_path(Path::new(OsStr::from_bytes(word)));
            assert_eq!(escape_controls(&quoted), quoted);
            let output = Command::new("bash").args(["-c", &format!("printf %s {quoted}")]).output().unwrap();
            assert_eq!(output.stdout, word, "{quoted}");
        }
    }

    #[test]
    fn escape_controls_leaves_nothing_for_a_terminal_to_act_on() {
        let escaped = escape_controls("a\x1b[2J\n\r\t\u{9b}\u{202e}\u{2066}\u{2028}");
        assert_eq!(escaped, r"a\x1b[2J\n\r\t\xc2\x9b\xe2\x80\xae\xe2\x81\xa6\xe2\x80\xa8");
        assert_eq!(escape_controls(&escaped), escaped);
        assert_eq!(escape_controls(r"käse\שלום"), r"käse\שלום");
    }
}
