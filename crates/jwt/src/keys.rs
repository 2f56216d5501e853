//! Key loading, for every file format that etcd accepts.
//!
//! Keys are converted to the format that `ring` reads: EC private keys to PKCS #8, and public keys to the
//! `subjectPublicKey` bits of a certificate.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey};
use pkcs8::der::Encode as _;
use pkcs8::der::asn1::OctetStringRef;
use pkcs8::{AlgorithmIdentifierRef, PrivateKeyInfoRef};
use sec1::EcPrivateKey;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::RSAPublicKey;

use crate::options::OptionsError;
use crate::provider;

/// A key pair, or a shared secret that serves as both keys.
pub(crate) struct Keys {
    pub(crate) signer: Option<EncodingKey>,
    pub(crate) verifier: DecodingKey,
}

fn invalid_key(name: &str, reason: &str) -> OptionsError {
    OptionsError::Invalid(format!("the key in {name} cannot be used: {reason}"))
}

impl Keys {
    /// Parses the contents of the key files and checks that they suit `algorithm`.
    pub(crate) fn parse(
        algorithm: Algorithm,
        private: Option<Vec<u8>>,
        public: Option<Vec<u8>>,
    ) -> Result<Self, OptionsError> {
        // HMAC signs and verifies with the same secret.
        let family = algorithm.family();
        if family == AlgorithmFamily::Hmac {
            let secret = private.filter(|secret| !secret.is_empty());
            let secret = secret
                .ok_or(OptionsError::MissingKey("priv-key must name the file that contains the secret"))?;
            let failed = |error: jsonwebtoken::errors::Error| invalid_key("priv-key", &error.to_string());
            let signer = EncodingKey::from_secret(&secret).map_err(failed)?;
            return Ok(Self {
                signer: Some(signer),
                verifier: DecodingKey::from_secret(&secret).map_err(failed)?,
            });
        }

        // With only a public key, tokens can be verified but not issued.
        let public = public.map(|file| public_bits(&file)).transpose()?;
        let Some(private) = private else {
            let missing = OptionsError::MissingKey("priv-key or pub-key must name a file");
            let public = public.ok_or(missing)?;
            if !is_valid_public_key(algorithm, &public) {
                return Err(invalid_key("pub-key", &format!("not a valid key for {algorithm:?}")));
            }
            return Ok(Self { signer: None, verifier: decoding_key(family, &public) });
        };

        // The private key determines the public key. One that was given as well must match it.
        let private = private_der(family, &private)?;
        let derived_public = provider::derive_public_key(algorithm, &private)
            .ok_or_else(|| invalid_key("priv-key", &format!("not a valid key for {algorithm:?}")))?;
        if public.is_some_and(|public| public != derived_public) {
            return Err(OptionsError::Mismatch);
        }

        let signer = match family {
            AlgorithmFamily::Rsa => EncodingKey::from_rsa_der(&private),
            AlgorithmFamily::Ec => EncodingKey::from_ec_der(&private),
            AlgorithmFamily::Ed | AlgorithmFamily::Hmac => EncodingKey::from_ed_der(&private),
        };
        Ok(Self { signer: Some(signer), verifier: decoding_key(family, &derived_public) })
    }
}

/// Returns whether `bits` has the shape of a public key for `algorithm`.
fn is_valid_public_key(algorithm: Algorithm, bits: &[u8]) -> bool {
    match algorithm.family() {
        AlgorithmFamily::Rsa => RSAPublicKey::from_der(bits).is_ok(),
        // An uncompressed point with two coordinates.
        AlgorithmFamily::Ec => {
            let coordinate = if algorithm == Algorithm::ES384 { 48 } else { 32 };
            bits.first() == Some(&0x04) && bits.len() == 1 + 2 * coordinate
        }
        AlgorithmFamily::Ed => bits.len() == 32,
        AlgorithmFamily::Hmac => true,
    }
}

fn decoding_key(family: AlgorithmFamily, public: &[u8]) -> DecodingKey {
    match family {
        AlgorithmFamily::Rsa => DecodingKey::from_rsa_der(public),
        AlgorithmFamily::Ec => DecodingKey::from_ec_der(public),
        AlgorithmFamily::Ed | AlgorithmFamily::Hmac => DecodingKey::from_ed_der(public),
    }
}

/// Extracts the public key bits from a PEM public key or certificate.
fn public_bits(file: &[u8]) -> Result<Vec<u8>, OptionsError> {
    let parts = pem::parse_many(file).map_err(|error| invalid_key("pub-key", &error.to_string()))?;
    let bits = parts.iter().find_map(|part| match part.tag() {
        "PUBLIC KEY" => {
            let (_, info) = SubjectPublicKeyInfo::from_der(part.contents()).ok()?;
            Some(info.subject_public_key.data.to_vec())
        }
        "CERTIFICATE" => {
            let (_, certificate) = X509Certificate::from_der(part.contents()).ok()?;
            Some(certificate.public_key().subject_public_key.data.to_vec())
        }
        // For PKCS #1, the whole content is the key bits.
        "RSA PUBLIC KEY" => Some(part.contents().to_vec()),
        _ => None,
    });
    bits.ok_or_else(|| invalid_key("pub-key", "no PUBLIC KEY block found"))
}

/// Converts a PEM private key to the DER that the crypto provider reads.
fn private_der(family: AlgorithmFamily, file: &[u8]) -> Result<Vec<u8>, OptionsError> {
    let parts = pem::parse_many(file).map_err(|error| invalid_key("priv-key", &error.to_string()))?;
    let der = parts.iter().find_map(|part| match (part.tag(), family) {
        ("PRIVATE KEY", _) | ("RSA PRIVATE KEY", AlgorithmFamily::Rsa) => Some(part.contents().to_vec()),
        ("EC PRIVATE KEY", AlgorithmFamily::Ec) => sec1_to_pkcs8(part.contents()),
        _ => None,
    });
    der.ok_or_else(|| {
        invalid_key("priv-key", "no PRIVATE KEY block of this type found; the key must not be encrypted")
    })
}

/// Wraps a SEC1 key, as written by `openssl ecparam`, in PKCS #8. SEC1 names the curve inside the key, and
/// PKCS #8 outside it.
fn sec1_to_pkcs8(key: &[u8]) -> Option<Vec<u8>> {
    let curve = EcPrivateKey::try_from(key).ok()?.parameters?.named_curve()?;
    let algorithm = AlgorithmIdentifierRef { oid: sec1::ALGORITHM_OID, parameters: Some((&curve).into()) };
    PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(key).ok()?).to_der().ok()
}
