//! Measures the structure of JSON text without parsing it, and without allocating.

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

    /// Continues a string that has `length` bytes so far, up to its end or its next escape. Returns the rest of `piece`.
    fn skip_string<'a>(&mut self, piece: &'a [u8], length: usize) -> &'a [u8] {
        let plain = if std::mem::take(&mut self.after_backslash) {
            1
        } else {
            memchr::memchr2(b'"', b'\\', piece).unwrap_or(piece.len())
        };
        let (_, rest) = piece.split_at(plain);
        let length = length + plain;
        if self.open > 0 && !self.is_in_array() && !self.after_colon {
            self.longest_name = self.longest_name.max(length);
        }

        match rest {
            [b'"', rest @ ..] => {
                self.string = None;
                rest
            }
            [b'\\', rest @ ..] => {
                self.string = Some(length + 1);
                self.after_backslash = true;
                rest
            }
            _ => {
                self.string = Some(length);
                rest
            }
        }
    }
}
