//! Keys from the files that operators have, in each of the forms that etcd takes.
//!
//! Everything is brought into the one form that `ring` reads: private keys of elliptic curves into
//! PKCS #8, and public keys into the bits that a certificate has of them.

use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, EncodingKey};
use pkcs8::der::Encode as _;
use pkcs8::der::asn1::OctetStringRef;
use pkcs8::{AlgorithmIdentifierRef, PrivateKeyInfoRef};
use sec1::EcPrivateKey;
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::RSAPublicKey;

use crate::options::OptionsError;
use crate::provider;

/// The two halves of a key, or one secret for both.
pub(crate) struct Keys {
    pub(crate) signer: Option<EncodingKey>,
    pub(crate) verifier: DecodingKey,
}

fn unreadable(name: &str, why: &str) -> OptionsError {
    OptionsError::Invalid(format!("the key in {name} can't be used: {why}"))
}

impl Keys {
    /// The keys in these files, which suit `algorithm`.
    pub(crate) fn of(
        algorithm: Algorithm,
        private: Option<Vec<u8>>,
        public: Option<Vec<u8>>,
    ) -> Result<Self, OptionsError> {
        let family = algorithm.family();
        if family == AlgorithmFamily::Hmac {
            let secret = private.filter(|secret| !secret.is_empty());
            let secret =
                secret.ok_or(OptionsError::MissingKey("priv-key must name the file of the secret"))?;
            let failed = |error: jsonwebtoken::errors::Error| unreadable("priv-key", &error.to_string());
            let signer = EncodingKey::from_secret(&secret).map_err(failed)?;
            return Ok(Self {
                signer: Some(signer),
                verifier: DecodingKey::from_secret(&secret).map_err(failed)?,
            });
        }
        let public = public.map(|file| public_bits(&file)).transpose()?;
        let Some(private) = private else {
            let missing = OptionsError::MissingKey("priv-key or pub-key must name a file");
            let public = public.ok_or(missing)?;
            if !is_public(algorithm, &public) {
                return Err(unreadable("pub-key", &format!("it is none for {algorithm:?}")));
            }
            return Ok(Self { signer: None, verifier: decoding(family, &public) });
        };
        let private = private_der(family, &private)?;
        let own = provider::public_of(algorithm, &private)
            .ok_or_else(|| unreadable("priv-key", &format!("it is none for {algorithm:?}")))?;
        if public.is_some_and(|public| public != own) {
            return Err(OptionsError::Mismatch);
        }
        let signer = match family {
            AlgorithmFamily::Rsa => EncodingKey::from_rsa_der(&private),
            AlgorithmFamily::Ec => EncodingKey::from_ec_der(&private),
            AlgorithmFamily::Ed | AlgorithmFamily::Hmac => EncodingKey::from_ed_der(&private),
        };
        Ok(Self { signer: Some(signer), verifier: decoding(family, &own) })
    }
}

/// Whether these can be the bits of a public key for `algorithm`.
fn is_public(algorithm: Algorithm, bits: &[u8]) -> bool {
    match algorithm.family() {
        AlgorithmFamily::Rsa => RSAPublicKey::from_der(bits).is_ok(),
        // A point that is not compressed, with two coordinates.
        AlgorithmFamily::Ec => {
            let coordinate = if algorithm == Algorithm::ES384 { 48 } else { 32 };
            bits.first() == Some(&0x04) && bits.len() == 1 + 2 * coordinate
        }
        AlgorithmFamily::Ed => bits.len() == 32,
        AlgorithmFamily::Hmac => true,
    }
}

fn decoding(family: AlgorithmFamily, public: &[u8]) -> DecodingKey {
    match family {
        AlgorithmFamily::Rsa => DecodingKey::from_rsa_der(public),
        AlgorithmFamily::Ec => DecodingKey::from_ec_der(public),
        AlgorithmFamily::Ed | AlgorithmFamily::Hmac => DecodingKey::from_ed_der(public),
    }
}

/// The public key's bits, from a file that holds it alone or in a certificate.
fn public_bits(file: &[u8]) -> Result<Vec<u8>, OptionsError> {
    let parts = pem::parse_many(file).map_err(|error| unreadable("pub-key", &error.to_string()))?;
    let bits = parts.iter().find_map(|part| match part.tag() {
        "PUBLIC KEY" => {
            let (_, info) = SubjectPublicKeyInfo::from_der(part.contents()).ok()?;
            Some(info.subject_public_key.data.to_vec())
        }
        "CERTIFICATE" => {
            let (_, certificate) = X509Certificate::from_der(part.contents()).ok()?;
            Some(certificate.public_key().subject_public_key.data.to_vec())
        }
        // For this kind of key, the bits are all of it.
        "RSA PUBLIC KEY" => Some(part.contents().to_vec()),
        _ => None,
    });
    bits.ok_or_else(|| unreadable("pub-key", "there is no PUBLIC KEY in it"))
}

/// The private key in the form that the provider reads.
fn private_der(family: AlgorithmFamily, file: &[u8]) -> Result<Vec<u8>, OptionsError> {
    let parts = pem::parse_many(file).map_err(|error| unreadable("priv-key", &error.to_string()))?;
    let der = parts.iter().find_map(|part| match (part.tag(), family) {
        ("PRIVATE KEY", _) | ("RSA PRIVATE KEY", AlgorithmFamily::Rsa) => Some(part.contents().to_vec()),
        ("EC PRIVATE KEY", AlgorithmFamily::Ec) => in_pkcs8(part.contents()),
        _ => None,
    });
    der.ok_or_else(|| {
        unreadable("priv-key", "there is no PRIVATE KEY of this kind in it; it must not be encrypted")
    })
}

/// Wraps a key as `openssl ecparam` writes it, which names its curve inside, into PKCS #8, which
/// names it outside.
fn in_pkcs8(key: &[u8]) -> Option<Vec<u8>> {
    let curve = EcPrivateKey::try_from(key).ok()?.parameters?.named_curve()?;
    let algorithm = AlgorithmIdentifierRef { oid: sec1::ALGORITHM_OID, parameters: Some((&curve).into()) };
    PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(key).ok()?).to_der().ok()
}
