//! Names and paths as text that is safe to paste.

use std::fmt::Write as _;
use std::path::Path;

use crate::escape::is_control;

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
    use crate::escape_controls;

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
}
