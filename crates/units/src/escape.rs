//! Keys, values and names as text that is safe to print.
//!
//! Every byte of a listing passes through here. The CLI is optimized for size, which makes a loop over characters
//! several times slower, so such loops belong in this crate.

use std::borrow::Cow;

/// Number of bytes that are checked at once.
const BLOCK_BYTES: usize = 16;

/// Returns whether a terminal would act on `c` instead of showing it: a control character, a line or paragraph
/// separator, or a character that changes the direction of text.
pub(crate) fn is_control(c: char) -> bool {
    matches!(c, '\0'..='\x1f' | '\x7f'..='\u{9f}')
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns whether `c` looks like a space but is none, or has no width, like a byte order mark.
fn is_invisible(c: char) -> bool {
    (c.is_whitespace() && c != ' ')
        || matches!(c, '\u{ad}' | '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}')
}

/// Makes `text` one line on which a terminal acts in no way. Control characters, including those for the direction
/// of text, become `\t`, `\n`, `\r` or `\xHH`. Backslashes stay, so escaping twice changes nothing.
pub fn escape_controls(text: &str) -> Cow<'_, str> {
    if split_at_first(text, is_control).is_none() {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    push_escaped(&mut out, text, is_control);
    Cow::Owned(out)
}

/// Escapes bytes for single-line output. Control characters, backslashes and invalid UTF-8 become `\t`, `\n`,
/// `\r`, `\\` or `\xHH`; other text is unchanged.
pub fn escape(bytes: &[u8]) -> String {
    let needs_escape = |c: char| c == '\\' || is_control(c);
    let mut out = String::with_capacity(bytes.len());
    // Validating is much faster than splitting into chunks.
    if let Ok(text) = str::from_utf8(bytes) {
        push_escaped(&mut out, text, needs_escape);
    } else {
        for chunk in bytes.utf8_chunks() {
            push_escaped(&mut out, chunk.valid(), needs_escape);
            push_hex(&mut out, chunk.invalid());
        }
    }
    out
}

/// Escapes `text` as [`escape`] does, and also trailing spaces and invisible characters.
pub fn reveal(text: &str) -> String {
    let trimmed = text.trim_end_matches(' ');
    let mut out = String::with_capacity(text.len());
    push_escaped(&mut out, trimmed, |c| c == '\\' || is_control(c) || is_invisible(c));
    out.extend(std::iter::repeat_n(r"\x20", text.len() - trimmed.len()));
    out
}

/// Returns `value` as text if it is UTF-8 without control characters other than white space.
pub fn as_text(value: &[u8]) -> Option<&str> {
    let text = str::from_utf8(value).ok()?;
    let is_binary =
        |c: char| matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\x7f'..='\u{9f}');
    split_at_first(text, is_binary).is_none().then_some(text)
}

/// Returns the first `count` characters of `text`, or all if it has fewer.
pub fn first_chars(text: &str, count: usize) -> &str {
    let mut rest = text.chars();
    if let Some(last) = count.checked_sub(1) {
        rest.nth(last);
    }
    text.split_at(text.len() - rest.as_str().len()).0
}

/// Returns the number of bytes that both slices start with.
pub fn common_prefix_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Splits `text` around the first character that `matches`, which must be false for printable ASCII other than a
/// backslash.
fn split_at_first(text: &str, matches: impl Fn(char) -> bool) -> Option<(&str, char, &str)> {
    // Without branches, the compiler checks a whole block with a few instructions.
    let unusual = |byte: u8| u8::from(!(b' '..=b'~').contains(&byte)) | u8::from(byte == b'\\');
    let is_plain = |block: &[u8; BLOCK_BYTES]| block.iter().fold(0, |any, &byte| any | unusual(byte)) == 0;
    let (blocks, _) = text.as_bytes().as_chunks::<BLOCK_BYTES>();
    let plain = blocks.iter().take_while(|block| is_plain(block)).count() * BLOCK_BYTES;

    let mut rest = text.split_at(plain).1.chars();
    let found = rest.find(|&c| matches(c))?;
    let after = rest.as_str();
    Some((text.split_at(text.len() - after.len() - found.len_utf8()).0, found, after))
}

fn push_escaped(out: &mut String, mut text: &str, needs_escape: impl Fn(char) -> bool + Copy) {
    while let Some((before, found, after)) = split_at_first(text, needs_escape) {
        out.push_str(before);
        match found {
            '\t' => out.push_str(r"\t"),
            '\n' => out.push_str(r"\n"),
            '\r' => out.push_str(r"\r"),
            '\\' => out.push_str(r"\\"),
            _ => push_hex(out, found.encode_utf8(&mut [0; 4]).as_bytes()),
        }
        text = after;
    }
    out.push_str(text);
}

fn push_hex(out: &mut String, bytes: &[u8]) {
    let digit = |value: u8| char::from_digit(value.into(), 16).expect("four bits are one digit");
    for &byte in bytes {
        out.push_str(r"\x");
        out.push(digit(byte >> 4));
        out.push(digit(byte & 0xf));
    }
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

    /// Escapes one character at a time.
    fn plainly(bytes: &[u8], needs_escape: fn(char) -> bool) -> String {
        let mut out = Vec::new();
        for chunk in bytes.utf8_chunks() {
            for c in chunk.valid().chars() {
                let text = c.to_string();
                let is_escaped = c.is_control() || is_control(c) || needs_escape(c);
                out.push(if is_escaped { text.as_bytes().escape_ascii().to_string() } else { text });
            }
            out.push(chunk.invalid().escape_ascii().to_string());
        }
        out.concat()
    }

    fn assert_matches_plain_path(bytes: &[u8]) {
        assert_eq!(escape(bytes), plainly(bytes, |c| c == '\\'));
        let Ok(text) = str::from_utf8(bytes) else { return assert_eq!(as_text(bytes), None) };
        assert_eq!(escape_controls(text), plainly(bytes, |_| false));

        let trimmed = text.trim_end_matches(' ');
        let revealed = plainly(trimmed.as_bytes(), |c| c == '\\' || is_invisible(c));
        assert_eq!(reveal(text), revealed + &r"\x20".repeat(text.len() - trimmed.len()));
        let is_binary = text.chars().any(|c| c.is_control() && !matches!(c, '\t' | '\n' | '\r'));
        assert_eq!(as_text(bytes).is_none(), is_binary, "{text:?}");
        for count in [0, 1, 17, 80] {
            assert_eq!(first_chars(text, count), text.chars().take(count).collect::<String>());
        }
    }

    #[test]
    fn escaping_finds_each_byte_and_character_anywhere_in_a_block() {
        let characters =
            ('\u{80}'..='\u{ff}').chain('\u{2000}'..='\u{206f}').chain(['\u{61c}', '\u{feff}', '😀']);
        let bytes = (0..=u8::MAX).map(|byte| vec![byte]);
        for odd in bytes.chain(characters.map(|c| c.to_string().into_bytes())) {
            for before in 0..=2 * BLOCK_BYTES {
                let once = [b"a".repeat(before), odd.clone()].concat();
                assert_matches_plain_path(&once);
                assert_matches_plain_path(&[once.repeat(2), b"z".repeat(BLOCK_BYTES)].concat());
            }
        }
    }

    #[test]
    fn escaping_matches_plain_path_on_mixed_text() {
        let parts: [&[u8]; 8] = [
            b"a run of \"plain\" text",
            b" ",
            b"\\",
            b"\n",
            b"\x1b",
            b"\xe2\x80",
            b"\xae",
            "\u{a0}日本".as_bytes(),
        ];
        for mix in 0..8_usize.pow(4) {
            assert_matches_plain_path(&[0, 3, 6, 9].map(|shift| parts[(mix >> shift) % 8]).concat());
        }
    }
}
