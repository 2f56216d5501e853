//! Tokens of every algorithm, with keys in every form in which operators have them.

use std::fs;
use std::path::{Path, PathBuf};

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, SignatureAlgorithm};

use super::*;

/// Made for these tests, by OpenSSL.
const RSA: &str = include_str!("../tests/rsa.pem");
/// A token that OpenSSL signed with it: for `bob` at revision 7, until the year 3000.
const TOKEN: &str = include_str!("../tests/token.txt");
/// Keys of the two curves as `openssl ecparam -genkey` writes them, each with its public half behind it.
const CURVES: [(&str, &str); 2] =
    [("ES256", include_str!("../tests/p256.pem")), ("ES384", include_str!("../tests/p384.pem"))];

struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        fs::write(&path, text).unwrap();
        path
    }

    /// The options for a private key, which is in a file of its own.
    fn options(&self, method: &str, key: &str) -> String {
        let name = format!("key-{}", fs::read_dir(self.0.path()).unwrap().count());
        format!("jwt,priv-key={},sign-method={method}", self.file(&name, key).display())
    }
}

fn jwt(options: &str) -> Jwt {
    Jwt::of_options(options).unwrap().unwrap()
}

fn refusal(options: &str) -> String {
    Jwt::of_options(options).unwrap_err().to_string()
}

fn pair(algorithm: &'static SignatureAlgorithm) -> KeyPair {
    KeyPair::generate_for(algorithm).unwrap()
}

#[test]
fn a_token_of_every_algorithm_says_whose_it_is_and_suits_no_other_key() {
    let folder = Folder::new();
    let rsa = || RSA.to_owned();
    let mut tokens: Vec<(&str, String)> = Vec::new();
    for (method, key) in [
        ("RS256", rsa()),
        ("RS384", rsa()),
        ("RS512", rsa()),
        ("PS256", rsa()),
        ("PS384", rsa()),
        ("PS512", rsa()),
        ("ES256", pair(&PKCS_ECDSA_P256_SHA256).serialize_pem()),
        ("ES384", pair(&PKCS_ECDSA_P384_SHA384).serialize_pem()),
        ("EdDSA", pair(&PKCS_ED25519).serialize_pem()),
        ("HS256", "a secret".to_owned()),
        ("HS384", "a secret".to_owned()),
        ("HS512", "a secret".to_owned()),
    ] {
        let jwt = jwt(&folder.options(method, &key));
        let token = jwt.sign("bob", 7).unwrap();
        let claims = jwt.verify(&token).unwrap();
        assert_eq!(
            (claims.username.as_str(), claims.revision, claims.has_ended()),
            ("bob", 7, false),
            "{method}"
        );
        assert!(has_form(&token));
        for (other, its) in &tokens {
            assert_eq!(jwt.verify(its), None, "{method} takes the token of {other}");
        }
        let (signed, signature) = token.rsplit_once('.').unwrap();
        let other = if signature.starts_with('A') { "B" } else { "A" };
        assert_eq!(jwt.verify(&format!("{signed}.{other}{}", &signature[1..])), None, "{method}");
        tokens.push((method, token));
    }
}

#[test]
fn tokens_that_others_signed_with_the_key_are_known() {
    let folder = Folder::new();
    let claims = jwt(&folder.options("RS256", RSA)).verify(TOKEN.trim()).unwrap();
    assert_eq!((claims.username.as_str(), claims.revision), ("bob", 7));
    for other in ["", "..", "a.b.c", "abc.18", TOKEN.trim().trim_end_matches(char::is_alphanumeric)] {
        assert_eq!(jwt(&folder.options("RS256", RSA)).verify(other), None, "{other:?}");
    }
}

#[test]
fn a_node_with_the_public_key_alone_knows_tokens_and_signs_none() {
    let folder = Folder::new();
    let pair = pair(&PKCS_ECDSA_P256_SHA256);
    let private = folder.options("ES256", &pair.serialize_pem());
    let public = folder.file("public", &pair.public_key_pem());
    let token = jwt(&format!("{private},pub-key={}", public.display())).sign("bob", 1).unwrap();
    let verifier = jwt(&format!("jwt,pub-key={},sign-method=ES256", public.display()));
    assert_eq!(verifier.verify(&token).unwrap().username, "bob");
    let refusal = verifier.sign("bob", 1).unwrap_err().to_string();
    assert!(refusal.starts_with("auth: token signing attempted with verify-only key"), "{refusal}");
}

#[test]
fn a_key_that_names_its_curve_inside_signs_for_that_curve_alone() {
    let folder = Folder::new();
    for (method, key) in CURVES {
        let token = jwt(&folder.options(method, key)).sign("bob", 1).unwrap();
        let public = format!("jwt,pub-key={},sign-method={method}", folder.file(method, key).display());
        assert_eq!(jwt(&public).verify(&token).unwrap().username, "bob");
    }
    let [(_, short), (long, _)] = CURVES;
    assert!(refusal(&folder.options(long, short)).contains("it is none for ES384"));
}

#[test]
fn a_public_key_that_is_cut_off_is_refused_at_the_start() {
    let folder = Folder::new();
    let cut = folder.file("cut", &pem::encode(&pem::Pem::new("RSA PUBLIC KEY", [0x30, 0x82, 0x01])));
    let refusal = refusal(&format!("jwt,pub-key={},sign-method=RS256", cut.display()));
    assert!(refusal.contains("it is none for RS256"), "{refusal}");
}

#[test]
fn a_token_ends_with_its_time() {
    let folder = Folder::new();
    let jwt = jwt(&format!("{},ttl=1s", folder.options("HS256", "a secret")));
    let token = jwt.sign("bob", 1).unwrap();
    let claims = jwt.verify(&token).unwrap();
    while !claims.has_ended() {
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(jwt.verify(&token), None);
}

#[test]
fn mistakes_in_the_options_are_told_in_etcds_words() {
    assert!(Jwt::of_options("simple").unwrap().is_none());
    let folder = Folder::new();
    let key = folder.options("RS256", RSA);
    let absent = Path::new("/nowhere/key.pem");
    for options in [
        "",
        "sample",
        "jwt",
        "jwt,priv-key",
        "jwt,sign-method=ES512",
        "jwt,sign-method=none",
        "jwt,sign-method=RS256,sign-method=RS256",
        &format!("{key},ttl=5"),
        &format!("{key},ttl=0s"),
        &format!("{key},life=5m"),
        &format!("jwt,sign-method=RS256,priv-key={}", absent.display()),
        &folder.options("RS256", "no key"),
        &folder.options("ES256", RSA),
        &folder.options("ES384", &pair(&PKCS_ECDSA_P256_SHA256).serialize_pem()),
    ] {
        let refusal = refusal(options);
        assert!(refusal.starts_with("auth: invalid auth options: "), "{options}: {refusal}");
    }
    for options in ["jwt,sign-method=RS256", "jwt,sign-method=HS256", "jwt,sign-method=EdDSA,pub-key="] {
        let refusal = refusal(options);
        assert!(refusal.starts_with("auth: missing key data: "), "{options}: {refusal}");
    }
    let public = folder.file("other-kind", &pair(&PKCS_ECDSA_P256_SHA256).public_key_pem());
    for method in ["RS256", "ES384", "EdDSA"] {
        let refusal = refusal(&format!("jwt,pub-key={},sign-method={method}", public.display()));
        assert!(refusal.contains("the key in pub-key can't be used"), "{method}: {refusal}");
    }
    let another = folder.file("public", &pair(&PKCS_ECDSA_P256_SHA256).public_key_pem());
    let key = folder.options("ES256", &pair(&PKCS_ECDSA_P256_SHA256).serialize_pem());
    assert_eq!(
        refusal(&format!("{key},pub-key={}", another.display())),
        "auth: public and private keys don't match"
    );
}
