//! Fuzzes JWT verification: a token cannot be forged without the key.
//!
//! Claims must round-trip.

#![no_main]

use std::sync::LazyLock;

use kvorum_jwt::{Jwt, looks_like_jwt};
use libfuzzer_sys::fuzz_target;

/// The key, and the only token known to be signed with it.
const KEY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/jwt/tests/rsa.pem");
const SIGNED: &str = include_str!("../../../crates/jwt/tests/token.txt");

static PAIR: LazyLock<Jwt> = LazyLock::new(|| signer("RS256"));
/// The same file used as an HMAC secret, which can be any text.
static SECRET: LazyLock<Jwt> = LazyLock::new(|| signer("HS256"));

fn signer(method: &str) -> Jwt {
    let read = Jwt::from_options(&format!("jwt,priv-key={KEY},sign-method={method}"));
    read.expect("the key can be read").expect("tokens are signed")
}

fuzz_target!(|text: &str| {
    assert!(PAIR.verify(text).is_none() || text == SIGNED.trim(), "a forged token was accepted");
    assert!(SECRET.verify(text).is_none(), "a forged token was accepted");

    let token = SECRET.sign(text, 7, 7).expect("a secret signs");
    assert!(looks_like_jwt(&token));
    let claims = SECRET.verify(&token).expect("it is signed with this secret");
    assert_eq!((claims.username.as_str(), claims.revision), (text, 7));
    assert!(PAIR.verify(&token).is_none(), "it is signed with another key");
});
