//! Fuzzes the `Authorization` header parser: every scheme round-trips, and debug output never reveals
//! credentials.

#![no_main]

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_fuzz::service::{Credentials, read_token};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|value: &str| {
    let credentials = Credentials::from_authorization(value);
    let debug_output = format!("{credentials:?}");
    let Credentials { token, login, client } = credentials;
    let has = (token.is_some(), login.is_some());
    assert_eq!(debug_output, format!("Credentials {{ token: {}, login: {}, names: [] }}", has.0, has.1));
    assert!(
        client.names.is_empty() && !client.is_read_only && has.0 != has.1,
        "a header yields either a token or a login, and nothing else"
    );

    if let Some(token) = token {
        let bearer = Credentials::from_authorization(&format!("Bearer {token}"));
        assert_eq!((bearer.token.as_ref(), bearer.login), (Some(&token), None));
        let (fingerprint, index) = read_token(&token);
        // Parsing the index does not change which token it is.
        let letters = token.rsplit_once('.').filter(|_| index > 0).map_or(&*token, |(letters, _)| letters);
        assert!(index == 0 || read_token(&format!("{letters}.{index}")) == (fingerprint, index));
    }
    if let Some((name, password)) = login {
        assert!(!name.contains(':'), "a user name ends at the first colon");
        let pair = STANDARD.encode(format!("{name}:{password}"));
        let again = Credentials::from_authorization(&format!("basic {pair}"));
        assert_eq!((again.token, again.login), (None, Some((name, password))));
    }
});
