//! The credentials in a header: read in each form, and never shown.

#![no_main]

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_fuzz::service::{Credentials, read_token};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|value: &str| {
    let credentials = Credentials::of_authorization(value);
    let shown = format!("{credentials:?}");
    let Credentials { token, login, client } = credentials;
    let has = (token.is_some(), login.is_some());
    assert_eq!(shown, format!("Credentials {{ token: {}, login: {}, names: [] }}", has.0, has.1));
    assert!(
        client.names.is_empty() && !client.reads_only && has.0 != has.1,
        "one of the two, and nothing else, comes in a header"
    );

    if let Some(token) = token {
        let bearer = Credentials::of_authorization(&format!("Bearer {token}"));
        assert_eq!((bearer.token.as_ref(), bearer.login), (Some(&token), None));
        let (known_as, index) = read_token(&token);
        // Who reads the index of a token knows no other token by it.
        let letters = token.rsplit_once('.').filter(|_| index > 0).map_or(&*token, |(letters, _)| letters);
        assert!(index == 0 || read_token(&format!("{letters}.{index}")) == (known_as, index));
    }
    if let Some((name, password)) = login {
        assert!(!name.contains(':'), "a name ends with the first colon");
        let pair = STANDARD.encode(format!("{name}:{password}"));
        let again = Credentials::of_authorization(&format!("basic {pair}"));
        assert_eq!((again.token, again.login), (None, Some((name, password))));
    }
});
