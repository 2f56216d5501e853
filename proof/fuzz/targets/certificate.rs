//! The names in a certificate, by which its owner becomes a user.

#![no_main]

use kvorum_fuzz::tls::owner;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|certificate: &[u8]| {
    let names = owner(certificate);
    for name in names.iter().filter(|name| !name.is_empty()) {
        // An authority has signed no name that is made out of parts.
        let is_there = certificate.windows(name.len()).any(|part| part == name.as_bytes());
        assert!(is_there, "{name:?} does not stand in the certificate");
    }
    if !names.is_empty() {
        assert_eq!(owner(&[certificate, b"more"].concat()), names, "it has an end of its own");
    }
});
