//! Fuzzes the reader of the text files that people save, including passwords and PEM bundles.
//!
//! Decoding must agree with the standard library, however the input is split. A PEM bundle must keep all its text, and
//! must not depend on its line ends.

#![no_main]

use std::io::{self, BufReader, ErrorKind};

use kvorum_text_file::{decode, read_from, read_pem_from};
use libfuzzer_sys::fuzz_target;

const BLOCK: &str = "-----BEGIN A-----\nAA==\n-----END A-----";

fuzz_target!(|data: &[u8]| {
    let Some((piece_size, bytes)) = data.split_first() else { return };
    let expected = decode_plainly(bytes);
    let pieces = BufReader::with_capacity(usize::from(*piece_size) + 1, bytes);
    assert_eq!(io::read_to_string(decode(pieces)).ok(), expected);

    let size = bytes.len() as u64;
    if let Some(limit) = size.checked_sub(1) {
        assert!(read_from(bytes, limit).is_err_and(|error| error.kind() == ErrorKind::FileTooLarge));
    }

    let text = read_from(bytes, size).ok();
    assert_eq!(text, expected.filter(|text| !text.contains('\0')));
    if let Some(text) = text {
        check_pem(&text);
    }
});

fn decode_plainly(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    }
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return None };
    char::decode_utf16(pairs.iter().copied().map(to_unit)).map(Result::ok).collect()
}

fn check_pem(text: &str) {
    let pem = read_pem(text);
    let with_crlf = read_pem(&text.replace('\n', "\r\n"));
    assert_eq!(pem.is_some(), with_crlf.is_some(), "line ends make no difference");
    let Some(pem) = pem else { return };

    // It only removes byte order marks and adds newlines.
    assert_eq!(pem.replace('\n', ""), text.replace(['\n', '\u{feff}'], ""));
    assert_eq!(read_pem(&pem).as_ref(), Some(&pem));
    for line in pem.split(['\n', '\r']).filter(|line| line.contains("-----BEGIN ")) {
        let is_commented_out = line.trim_start().starts_with('#');
        assert!(line.starts_with("-----BEGIN ") || is_commented_out, "a parser would skip {line:?}");
    }

    // `cat` appends a file without its last newline, and one with a mark.
    let bundle = read_pem(&format!("{text}\n{BLOCK}\u{feff}{BLOCK}"));
    assert_eq!(bundle, Some(format!("{pem}\n{BLOCK}\n{BLOCK}")));
}

fn read_pem(text: &str) -> Option<String> {
    read_pem_from(text.as_bytes()).ok()
}
