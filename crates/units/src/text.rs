//! Names and paths as text that is safe to print and to paste.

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
