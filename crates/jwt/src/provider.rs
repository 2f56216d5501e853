//! A `jsonwebtoken` crypto provider backed by `ring`.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use ring::rand::SystemRandom;
use ring::signature::{
    self as ring_signature, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, RsaEncoding,
    RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm,
};
use ring::{hmac, rand};
use signature::{Signer, Verifier};

static PROVIDER: CryptoProvider =
    CryptoProvider { signer_factory, verifier_factory, key_utils: KeyUtils::new_unimplemented() };

/// Installs this provider as the process-wide default.
pub(crate) fn install() {
    // Fails harmlessly if it is already installed.
    let _ = PROVIDER.install_default();
}

/// A private key, ready to sign.
enum PrivateKey {
    Hmac(hmac::Key),
    Rsa(&'static dyn RsaEncoding, Box<RsaKeyPair>),
    Ec(EcdsaKeyPair),
    Ed(Ed25519KeyPair),
}

impl PrivateKey {
    fn parse(algorithm: Algorithm, key: &[u8]) -> Option<Self> {
        if let Some(algorithm) = entry(&HMACS, algorithm) {
            return Some(Self::Hmac(hmac::Key::new(algorithm, key)));
        }
        if let Some(padding) = entry(&PADDINGS, algorithm) {
            let pair = RsaKeyPair::from_pkcs8(key).or_else(|_| RsaKeyPair::from_der(key)).ok()?;
            return Some(Self::Rsa(padding, Box::new(pair)));
        }
        if let Some(curve) = entry(&CURVES, algorithm) {
            return EcdsaKeyPair::from_pkcs8(curve, key, &SystemRandom::new()).ok().map(Self::Ec);
        }
        // OpenSSL omits the public key.
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(key).ok().map(Self::Ed)
    }

    fn sign(
        &self,
        message: &[u8],
        random: &dyn rand::SecureRandom,
    ) -> Result<Vec<u8>, ring::error::Unspecified> {
        Ok(match self {
            Self::Hmac(key) => hmac::sign(key, message).as_ref().to_vec(),
            Self::Rsa(padding, pair) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*padding, random, message, &mut signature)?;
                signature
            }
            Self::Ec(pair) => pair.sign(random, message)?.as_ref().to_vec(),
            Self::Ed(pair) => pair.sign(message).as_ref().to_vec(),
        })
    }
}

/// Derives the public key from a private key, in the format that [`UnparsedPublicKey`] expects.
pub(crate) fn derive_public_key(algorithm: Algorithm, private: &[u8]) -> Option<Vec<u8>> {
    Some(match PrivateKey::parse(algorithm, private)? {
        PrivateKey::Hmac(_) => return None,
        PrivateKey::Rsa(_, pair) => pair.public().as_ref().to_vec(),
        PrivateKey::Ec(pair) => pair.public_key().as_ref().to_vec(),
        PrivateKey::Ed(pair) => pair.public_key().as_ref().to_vec(),
    })
}

const HMACS: [(Algorithm, hmac::Algorithm); 3] = [
    (Algorithm::HS256, hmac::HMAC_SHA256),
    (Algorithm::HS384, hmac::HMAC_SHA384),
    (Algorithm::HS512, hmac::HMAC_SHA512),
];

const PADDINGS: [(Algorithm, &dyn RsaEncoding); 6] = [
    (Algorithm::RS256, &ring_signature::RSA_PKCS1_SHA256),
    (Algorithm::RS384, &ring_signature::RSA_PKCS1_SHA384),
    (Algorithm::RS512, &ring_signature::RSA_PKCS1_SHA512),
    (Algorithm::PS256, &ring_signature::RSA_PSS_SHA256),
    (Algorithm::PS384, &ring_signature::RSA_PSS_SHA384),
    (Algorithm::PS512, &ring_signature::RSA_PSS_SHA512),
];

const CURVES: [(Algorithm, &EcdsaSigningAlgorithm); 2] = [
    (Algorithm::ES256, &ring_signature::ECDSA_P256_SHA256_FIXED_SIGNING),
    (Algorithm::ES384, &ring_signature::ECDSA_P384_SHA384_FIXED_SIGNING),
];

const VERIFICATIONS: [(Algorithm, &dyn VerificationAlgorithm); 9] = [
    (Algorithm::RS256, &ring_signature::RSA_PKCS1_2048_8192_SHA256),
    (Algorithm::RS384, &ring_signature::RSA_PKCS1_2048_8192_SHA384),
    (Algorithm::RS512, &ring_signature::RSA_PKCS1_2048_8192_SHA512),
    (Algorithm::PS256, &ring_signature::RSA_PSS_2048_8192_SHA256),
    (Algorithm::PS384, &ring_signature::RSA_PSS_2048_8192_SHA384),
    (Algorithm::PS512, &ring_signature::RSA_PSS_2048_8192_SHA512),
    (Algorithm::ES256, &ring_signature::ECDSA_P256_SHA256_FIXED),
    (Algorithm::ES384, &ring_signature::ECDSA_P384_SHA384_FIXED),
    (Algorithm::EdDSA, &ring_signature::ED25519),
];

/// Looks up `algorithm` in `table`. Returns `None` if the table is for another family.
fn entry<T: Copy>(table: &[(Algorithm, T)], algorithm: Algorithm) -> Option<T> {
    table.iter().find(|(known, _)| *known == algorithm).map(|(_, found)| *found)
}

fn invalid_key_format() -> Error {
    ErrorKind::InvalidKeyFormat.into()
}

struct RingSigner {
    algorithm: Algorithm,
    key: PrivateKey,
}

impl Signer<Vec<u8>> for RingSigner {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, signature::Error> {
        self.key.sign(message, &SystemRandom::new()).map_err(|_| signature::Error::new())
    }
}

impl JwtSigner for RingSigner {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature is dictated by jsonwebtoken")]
fn signer_factory(algorithm: &Algorithm, key: &EncodingKey) -> Result<Box<dyn JwtSigner>, Error> {
    if key.family() != algorithm.family() {
        return Err(invalid_key_format());
    }
    let key = PrivateKey::parse(*algorithm, key.as_bytes()).ok_or_else(invalid_key_format)?;
    Ok(Box::new(RingSigner { algorithm: *algorithm, key }))
}

/// A public key, or an HMAC secret.
enum VerifyingKey {
    Hmac(hmac::Key),
    Key(UnparsedPublicKey<Vec<u8>>),
}

struct RingVerifier {
    algorithm: Algorithm,
    key: VerifyingKey,
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let verified = match &self.key {
            VerifyingKey::Hmac(key) => hmac::verify(key, message, signature),
            VerifyingKey::Key(key) => key.verify(message, signature),
        };
        verified.map_err(|_| signature::Error::new())
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature is dictated by jsonwebtoken")]
fn verifier_factory(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    if key.family() != algorithm.family() {
        return Err(invalid_key_format());
    }
    let bytes = key.try_get_as_bytes()?;
    let key = match (entry(&HMACS, *algorithm), entry(&VERIFICATIONS, *algorithm)) {
        (Some(hmac), _) => VerifyingKey::Hmac(hmac::Key::new(hmac, bytes)),
        (None, Some(verification)) => VerifyingKey::Key(UnparsedPublicKey::new(verification, bytes.to_vec())),
        (None, None) => return Err(invalid_key_format()),
    };
    Ok(Box::new(RingVerifier { algorithm: *algorithm, key }))
}
