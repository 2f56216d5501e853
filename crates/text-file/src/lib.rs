//! Reads the text files that people save: passwords, secrets, keys, certificates, configurations and imports.
//!
//! Text is UTF-8, unless a byte order mark says that it is UTF-16. The mark is not part of the text. Malformed text
//! is an error and is never replaced. Every read of a whole file has a size limit, so the wrong file cannot fill the
//! memory. Errors give only the reason, and the caller names the file.
//!
//! In a PEM bundle made with `cat`, the files may have marks and may lack their last newline.

use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read};
use std::path::Path;

use encoding_rs_rw::{DecodingReader, MalformedError};

/// The size limit of a file that has none of its own, in bytes. It leaves room for a large revocation list.
pub const MAX_BYTES: u64 = 64 << 20;

/// The start of a PEM block.
const BEGIN: &str = "-----BEGIN ";

/// Decodes a stream of text to UTF-8. All other functions that read text call this one.
///
/// A read fails with [`ErrorKind::InvalidData`] once it has returned all text before a malformed sequence.
pub fn decode(source: impl BufRead) -> impl Read {
    Decoded(DecodingReader::new(source, encoding_rs::UTF_8.new_decoder()))
}

/// Tells the user what to do about malformed text.
struct Decoded<R>(DecodingReader<R>);

impl<R: BufRead> Read for Decoded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match MalformedError::wrapped_in(&error) {
            Some(_) => malformed(),
            None => error,
        })
    }
}

fn malformed() -> io::Error {
    let reason = "the text is neither valid UTF-8 nor valid UTF-16 with a byte order mark; save it as UTF-8";
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Reads the text file at `path`, of at most [`MAX_BYTES`].
///
/// # Errors
/// Same as [`read_from`].
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(File::open(path)?, MAX_BYTES)
}

/// Reads all text from `source`.
///
/// # Errors
/// Those of [`read_bytes`], and [`ErrorKind::InvalidData`] if the text is malformed or contains NUL.
pub fn read_from(source: impl Read, max_bytes: u64) -> io::Result<String> {
    let bytes = read_bytes(source, max_bytes)?;
    let mut text = String::with_capacity(bytes.len());
    decode(bytes.as_slice()).read_to_string(&mut text)?;

    // No text file contains NUL, and nobody could type a password that does.
    if text.contains('\0') { Err(malformed()) } else { Ok(text) }
}

/// Reads all of `source` unchanged, for content that is not text.
///
/// # Errors
/// An I/O error, or [`ErrorKind::FileTooLarge`] as soon as `source` has yielded more than `max_bytes`.
pub fn read_bytes(source: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        let reason = format!("it is too large; the limit is {max_bytes} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Reads the PEM file at `path`, of at most [`MAX_BYTES`].
///
/// # Errors
/// Same as [`read_pem_from`].
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    read_pem_from(File::open(path)?)
}

/// Reads PEM text, in which every block then starts a line. PEM parsers silently skip a block that does not.
///
/// # Errors
/// Those of [`read_from`], and [`ErrorKind::InvalidData`] if other text precedes a block on its line. A block
/// that is commented out with `#` is no error.
pub fn read_pem_from(source: impl Read) -> io::Result<String> {
    let hides_block = |line: &str| {
        let Some((before, _)) = line.split_once(BEGIN) else { return false };
        let is_commented_out = before.contains('#') && before.trim_matches(['#', ' ', '\t']).is_empty();
        !before.is_empty() && !is_commented_out
    };

    let text = read_from(source, MAX_BYTES).map_err(|error| {
        let reason = "it is not PEM text; convert DER or PKCS #12 with openssl, or save the text as UTF-8";
        if error.kind() == ErrorKind::InvalidData { io::Error::new(error.kind(), reason) } else { error }
    })?;

    let mut pem = String::new();
    for (index, line) in text.split_inclusive('\n').enumerate() {
        // `cat` keeps the mark of each file in a bundle, and adds no newline where a file lacks its last one.
        let line = line.replace('\u{feff}', "").replace("----------BEGIN ", "-----\n-----BEGIN ");
        if line.split(['\n', '\r']).any(hides_block) {
            let reason = format!("line {} has text before -----BEGIN, which must start a line", index + 1);
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        pem.push_str(&line);
    }
    Ok(pem)
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    /// Returns `text` in UTF-8, UTF-16LE and UTF-16BE, each with its byte order mark.
    fn marked(text: &str) -> [Vec<u8>; 3] {
        let text = format!("\u{feff}{text}");
        let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        [text.into_bytes(), little, big]
    }

    #[test]
    fn mark_selects_encoding_and_is_removed() {
        for text in ["", "p", "pässword \u{1f511} \u{fffd}\r\n"] {
            for bytes in marked(text).into_iter().chain([text.as_bytes().to_vec()]) {
                assert_eq!(read_from(bytes.as_slice(), 100).unwrap(), text);
                // A pipe can split the text anywhere.
                for size in 1..12 {
                    let pieces = BufReader::with_capacity(size, bytes.as_slice());
                    assert_eq!(io::read_to_string(decode(pieces)).unwrap(), text);
                }
            }
        }
    }

    #[test]
    fn malformed_text_is_an_error() {
        let cases: [&[u8]; 7] = [
            b"p\xe4ssword",
            b"p\xc3",
            b"\xef\xbb\xbfp\xff",
            // An unpaired surrogate, and an odd length.
            b"\xff\xfe\x00\xd8p\x00",
            b"\xfe\xff\x00p\x00",
            // UTF-16 without a mark, and UTF-32.
            b"p\x00w\x00",
            b"\xff\xfe\x00\x00p\x00\x00\x00",
        ];
        for bytes in cases {
            let error = read_from(bytes, 100).unwrap_err();
            assert!(error.to_string().contains("save it as UTF-8"), "{bytes:?}: {error}");
        }
    }

    #[test]
    fn limit_ends_endless_input() {
        assert_eq!(read_bytes(&b"\xff\xfe\x00"[..], 3).unwrap(), b"\xff\xfe\x00");
        assert_eq!(read_bytes(&b"four"[..], 3).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read_from(io::repeat(b'y'), 100).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn pem_bundle_keeps_every_block() {
        let block = "-----BEGIN A-----\nAA==\n-----END A-----";
        for joint in ["\n", ""] {
            let files = marked(&format!("{block}{joint}")).into_iter().zip(marked(block));
            let bundles = files.map(|(first, second)| [first, second].concat());
            for bundle in bundles.chain([format!("{block}{joint}{block}").into_bytes()]) {
                assert_eq!(read_pem_from(bundle.as_slice()).unwrap(), format!("{block}\n{block}"));
            }
        }
    }

    #[test]
    fn der_is_not_mistaken_for_text_in_another_encoding() {
        assert!(read_pem_from(&b"\x30\x82\x01\x00"[..]).unwrap_err().to_string().contains("convert DER"));
    }

    #[test]
    fn pem_block_after_other_text_is_an_error_unless_commented_out() {
        let commented = "# -----BEGIN A-----\n# AA==\n# -----END A-----\n";
        assert_eq!(read_pem_from(commented.as_bytes()).unwrap(), commented);
        for before in ["  ", "# a comment", "-----END A----- "] {
            let error = read_pem_from(format!("\n{before}-----BEGIN A-----\n").as_bytes()).unwrap_err();
            assert!(error.to_string().starts_with("line 2 has text before"), "{before}: {error}");
        }
    }
}
