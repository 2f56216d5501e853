//! Signed tokens: whoever has not the key signs none.

#![no_main]

use std::sync::LazyLock;

use kvorum_jwt::{Jwt, has_form};
use libfuzzer_sys::fuzz_target;

/// The key, and the one token that is known to be signed with it.
const KEY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../crates/jwt/tests/rsa.pem");
const SIGNED: &str = include_str!("../../../crates/jwt/tests/token.txt");

static PAIR: LazyLock<Jwt> = LazyLock::new(|| signer("RS256"));
/// The same file as a secret, which any text may be.
static SECRET: LazyLock<Jwt> = LazyLock::new(|| signer("HS256"));

fn signer(method: &str) -> Jwt {
    let read = Jwt::of_options(&format!("jwt,priv-key={KEY},sign-method={method}"));
    read.expect("the key can be read").expect("tokens are signed")
}

fuzz_target!(|text: &str| {
    assert!(PAIR.verify(text).is_none() || text == SIGNED.trim(), "nobody has signed it");
    assert!(SECRET.verify(text).is_none(), "nobody has signed it");

    let token = SECRET.sign(text, 7).expect("a secret signs");
    assert!(has_form(&token));
    let claims = SECRET.verify(&token).expect("it is signed with this secret");
    assert_eq!((claims.username.as_str(), claims.revision), (text, 7));
    assert!(PAIR.verify(&token).is_none(), "it is signed with another key");
});
