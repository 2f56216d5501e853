//! Names and paths as text that is safe to print and to paste.

use std::borrow::Cow;
use std::fmt::Write as _;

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
pub fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,@+=".contains(c);
    if !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        return word.to_owned();
    }
    let inner = word.chars().map(|c| if matches!(c, '\'' | '\\') { format!(r"'\{c}'") } else { c.into() });
    format!("'{}'", inner.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_controls_leaves_nothing_for_a_terminal_to_act_on() {
        let escaped = escape_controls("a\x1b[2J\n\r\t\u{9b}\u{202e}\u{2066}\u{2028}");
        assert_eq!(escaped, r"a\x1b[2J\n\r\t\xc2\x9b\xe2\x80\xae\xe2\x81\xa6\xe2\x80\xa8");
        assert_eq!(escape_controls(&escaped), escaped);
        assert_eq!(escape_controls(r"käse\שלום"), r"käse\שלום");
    }
}
