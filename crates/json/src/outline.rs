//! Measures the structure of JSON text without parsing it, and without allocating.

/// The number of bytes that are skipped at once in a string with escaped quotes.
const BLOCK_BYTES: usize = 32;

/// The structure of JSON text, which may be malformed, and may arrive in pieces.
#[derive(Debug, Default)]
pub struct Outline {
    /// The number of objects and arrays. Arrays count because serde also accepts them for structs.
    pub containers: usize,
    /// The number of those that are elements of an array. It is exact up to a `depth` of 128.
    pub items: usize,
    /// The number of commas between fields and elements.
    pub commas: usize,
    /// The greatest number of containers that were open at once.
    pub depth: usize,
    /// The length of the longest string that is, or stands in the place of, a field's name.
    pub(crate) longest_name: usize,
    /// The number of open containers.
    open: usize,
    /// One bit for each open container, the innermost lowest. It is set for an array.
    arrays: u128,
    /// The length so far of the string that has begun and not ended.
    string: Option<usize>,
    after_backslash: bool,
    /// Whether the next string is the value of a field.
    after_colon: bool,
}

impl Outline {
    /// Measures the whole text.
    pub fn of(json: &[u8]) -> Self {
        let mut outline = Self::default();
        outline.feed(json);
        outline
    }

    /// Measures the next piece of the text.
    pub fn feed(&mut self, mut piece: &[u8]) {
        while let Some((&byte, rest)) = piece.split_first() {
            if let Some(length) = self.string {
                piece = self.skip_string(piece, length);
                continue;
            }

            piece = rest;
            match byte {
                b'"' => self.string = Some(0),
                b':' => self.after_colon = true,
                b',' => {
                    self.commas += 1;
                    self.after_colon = false;
                }
                b'{' | b'[' => {
                    self.containers += 1;
                    self.items += usize::from(self.is_in_array());
                    self.arrays = (self.arrays << 1) | u128::from(byte == b'[');
                    self.open += 1;
                    self.depth = self.depth.max(self.open);
                    self.after_colon = false;
                }
                b'}' | b']' => {
                    self.arrays >>= 1;
                    self.open = self.open.saturating_sub(1);
                }
                _ => {}
            }
        }
    }

    fn is_in_array(&self) -> bool {
        self.arrays & 1 == 1
    }

    /// Continues a string that has `length` bytes so far. Returns what follows it in `piece`, which is not empty.
    fn skip_string<'a>(&mut self, piece: &'a [u8], length: usize) -> &'a [u8] {
        // The first byte may complete an escape of the previous piece.
        let (escaped, text) = piece.split_at(usize::from(self.after_backslash));
        let (content, rest) = text.split_at(closing_quote(text).unwrap_or(text.len()));

        let length = length + escaped.len() + content.len();
        if self.open > 0 && !self.is_in_array() && !self.after_colon {
            self.longest_name = self.longest_name.max(length);
        }

        self.after_backslash = ends_in_escape(content);
        self.string = rest.is_empty().then_some(length);
        rest.get(1..).unwrap_or_default()
    }
}

/// Finds the first quote that is not escaped. `text` must not begin inside an escape.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut from = 0;
    loop {
        let quote = from + memchr::memchr(b'"', text.get(from..)?)?;
        if !ends_in_escape(text.get(..quote)?) {
            return Some(quote);
        }

        // A value that is itself JSON has a quote every few bytes, and a search for each would cost more than parsing.
        from = quote + 1;
        while let Some(block) = text.get(from - 2..)?.first_chunk()
            && !may_close_string(block)
        {
            from += BLOCK_BYTES;
        }
    }
}

/// Returns whether the last byte of `text` escapes the next one.
fn ends_in_escape(text: &[u8]) -> bool {
    text.iter().rev().take_while(|byte| **byte == b'\\').count() % 2 == 1
}

/// Returns whether a quote after the first two bytes follows anything but a single backslash.
fn may_close_string(block: &[u8; 2 + BLOCK_BYTES]) -> bool {
    let [_, from_second @ ..] = block;
    let [_, from_third @ ..] = from_second;

    // Without branches, the compiler tests many bytes with each instruction.
    let mut found = 0;
    for ((&first, &second), &third) in block.iter().zip(from_second).zip(from_third) {
        found |= u8::from(third == b'"') & (u8::from(second != b'\\') | u8::from(first == b'\\'));
    }
    found != 0
}
