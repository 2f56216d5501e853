//! Fuzzes the extraction of names from a certificate, which identify its user.
//!
//! Every extracted name must occur in the certificate.

#![no_main]

use kvorum_fuzz::tls::subject_names;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|certificate: &[u8]| {
    let names = subject_names(certificate);
    for name in names.iter().filter(|name| !name.is_empty()) {
        // A name assembled from fragments would not be one that the CA signed.
        let is_there = certificate.windows(name.len()).any(|part| part == name.as_bytes());
        assert!(is_there, "{name:?} does not appear in the certificate");
    }
    if !names.is_empty() {
        assert_eq!(subject_names(&[certificate, b"more"].concat()), names, "trailing bytes are ignored");
    }
});
