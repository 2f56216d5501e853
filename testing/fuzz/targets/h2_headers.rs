//! Fuzzes the `:authority` rewriter, which preprocesses connections to the etcd port for the HTTP/2 library.
//!
//! Only an invalid `:authority` may be rewritten.

#![no_main]

use kvorum_fuzz::etcd_api::read_connection;
use libfuzzer_sys::fuzz_target;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

fuzz_target!(|input: (bool, u8, u8, &[u8])| {
    let (is_http_2, size, buffer_size, frames) = input;
    let sent = [if is_http_2 { PREFACE } else { b"" }, frames].concat();
    let whole = read_connection(&sent, sent.len() + 1, sent.len() + 1);
    assert_eq!(whole.len(), sent.len());
    for pair in sent.iter().zip(&whole) {
        assert!(
            pair.0 == pair.1 || matches!(pair, (0x41, 0x77) | (0x81, 0xb7)),
            "only a header name changes"
        );
    }
    assert_eq!(read_connection(&sent, usize::from(size) + 1, usize::from(buffer_size) + 1), whole);
});
