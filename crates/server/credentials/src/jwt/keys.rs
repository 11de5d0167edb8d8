//! JWT signing methods and their keys.

use std::path::Path;

use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, ParsedPublicKey,
    RsaSignatureEncoding, VerificationAlgorithm,
};
use aws_lc_rs::{digest, hmac, rsa};
use mainstay_certificates::{Certificate, first_key_block};

use crate::options::{JwtOptions, TokenOptionError};

/// The value of `sign-method`: a signature algorithm from RFC 7518 or RFC 8037.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are the algorithm names from the RFCs")]
pub enum JwtSigningMethod {
    Hs256,
    Hs384,
    Hs512,
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Es512,
    EdDsa,
}

/// The signing and verification algorithms that implement a method.
enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaSignatureEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl JwtSigningMethod {
    /// All supported signing methods.
    pub const ALL: [JwtSigningMethod; 13] = [
        JwtSigningMethod::Hs256,
        JwtSigningMethod::Hs384,
        JwtSigningMethod::Hs512,
        JwtSigningMethod::Rs256,
        JwtSigningMethod::Rs384,
        JwtSigningMethod::Rs512,
        JwtSigningMethod::Ps256,
        JwtSigningMethod::Ps384,
        JwtSigningMethod::Ps512,
        JwtSigningMethod::Es256,
        JwtSigningMethod::Es384,
        JwtSigningMethod::Es512,
        JwtSigningMethod::EdDsa,
    ];

    /// Looks up a method by its case-sensitive name.
    pub fn from_name(name: &str) -> Option<JwtSigningMethod> {
        JwtSigningMethod::ALL.into_iter().find(|method| method.name() == name)
    }

    /// Returns the name used in `--auth-token` and in a token's `alg` header.
    pub fn name(self) -> &'static str {
        match self {
            JwtSigningMethod::Hs256 => "HS256",
            JwtSigningMethod::Hs384 => "HS384",
            JwtSigningMethod::Hs512 => "HS512",
            JwtSigningMethod::Rs256 => "RS256",
            JwtSigningMethod::Rs384 => "RS384",
            JwtSigningMethod::Rs512 => "RS512",
            JwtSigningMethod::Ps256 => "PS256",
            JwtSigningMethod::Ps384 => "PS384",
            JwtSigningMethod::Ps512 => "PS512",
            JwtSigningMethod::Es256 => "ES256",
            JwtSigningMethod::Es384 => "ES384",
            JwtSigningMethod::Es512 => "ES512",
            JwtSigningMethod::EdDsa => "EdDSA",
        }
    }

    fn algorithm(self) -> Algorithm {
        use signature as s;
        match self {
            JwtSigningMethod::Hs256 => Algorithm::Hmac(hmac::HMAC_SHA256),
            JwtSigningMethod::Hs384 => Algorithm::Hmac(hmac::HMAC_SHA384),
            JwtSigningMethod::Hs512 => Algorithm::Hmac(hmac::HMAC_SHA512),
            JwtSigningMethod::Rs256 => {
                Algorithm::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256)
            }
            JwtSigningMethod::Rs384 => {
                Algorithm::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384)
            }
            JwtSigningMethod::Rs512 => {
                Algorithm::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512)
            }
            JwtSigningMethod::Ps256 => {
                Algorithm::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256)
            }
            JwtSigningMethod::Ps384 => {
                Algorithm::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384)
            }
            JwtSigningMethod::Ps512 => {
                Algorithm::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512)
            }
            JwtSigningMethod::Es256 => {
                Algorithm::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED)
            }
            JwtSigningMethod::Es384 => {
                Algorithm::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED)
            }
            JwtSigningMethod::Es512 => {
                Algorithm::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING, &s::ECDSA_P521_SHA512_FIXED)
            }
            JwtSigningMethod::EdDsa => Algorithm::Ed25519,
        }
    }
}

/// A key that verifies tokens and, if its private part is available, signs them.
pub(super) struct JwtKey {
    signer: Option<Signer>,
    verifier: Verifier,
    /// Identifies the key: the public key, or a hash of the secret.
    key_id: Vec<u8>,
}

enum Signer {
    Hmac(Box<hmac::Key>),
    Rsa(rsa::KeyPair, &'static RsaSignatureEncoding),
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

enum Verifier {
    Hmac(Box<hmac::Key>),
    Public(ParsedPublicKey),
}

/// The contents of a key file, and its path for error messages.
struct KeyFile<'a> {
    path: &'a Path,
    contents: Vec<u8>,
}

impl<'a> KeyFile<'a> {
    /// Reads the file. An unconfigured path is treated like an empty file.
    fn read(path: Option<&'a Path>) -> Result<KeyFile<'a>, TokenOptionError> {
        let Some(path) = path else {
            return Ok(KeyFile { path: Path::new(""), contents: Vec::new() });
        };

        let contents = mainstay_env_os::read_file(path).map_err(|error| {
            TokenOptionError::InvalidOptions(format!("open {}: {error}", path.display()))
        })?;
        Ok(KeyFile { path, contents })
    }

    /// Passes the DER of the file's first PEM key block to `parse_der`, and fails with
    /// `error_message` if that returns `None`. Returns `Ok(None)` if the file is empty.
    fn parse<T>(
        &self,
        parse_der: impl Fn(&[u8]) -> Option<T>,
        error_message: &'static str,
    ) -> Result<Option<T>, TokenOptionError> {
        if self.contents.is_empty() {
            return Ok(None);
        }

        let der = first_key_block(&self.contents).ok_or_else(|| self.key_error(NOT_PEM_ERROR))?;
        let key = parse_der(&der).ok_or_else(|| self.key_error(error_message))?;
        Ok(Some(key))
    }

    fn key_error(&self, reason: &'static str) -> TokenOptionError {
        TokenOptionError::InvalidKey { reason, path: self.path.to_owned() }
    }
}

impl JwtKey {
    /// Reads and parses the key files named in `options`.
    pub(super) fn load(options: &JwtOptions) -> Result<JwtKey, TokenOptionError> {
        let public_file = KeyFile::read(options.public_key_path.as_deref())?;
        let private_file = KeyFile::read(options.private_key_path.as_deref())?;

        match options.method.algorithm() {
            Algorithm::Hmac(algorithm) => JwtKey::from_secret(algorithm, &private_file.contents),
            Algorithm::Rsa(signing_algorithm, verify_algorithm) => {
                let parse_private_key = |der: &[u8]| {
                    let key_pair = rsa::KeyPair::from_der(der)
                        .or_else(|_| rsa::KeyPair::from_pkcs8(der))
                        .ok()?;
                    let public_der = key_pair.public_key().as_der().ok()?;
                    Some((Signer::Rsa(key_pair, signing_algorithm), public_der))
                };
                JwtKey::from_pem_files(
                    verify_algorithm,
                    KeyFormat::RSA,
                    &parse_private_key,
                    &private_file,
                    &public_file,
                )
            }
            Algorithm::Ecdsa(signing_algorithm, verify_algorithm) => {
                let parse_private_key = |der: &[u8]| {
                    let key_pair =
                        EcdsaKeyPair::from_private_key_der(signing_algorithm, der).ok()?;
                    let public_der = key_pair.public_key().as_der().ok()?;
                    Some((Signer::Ecdsa(key_pair), public_der))
                };
                JwtKey::from_pem_files(
                    verify_algorithm,
                    KeyFormat::ECDSA,
                    &parse_private_key,
                    &private_file,
                    &public_file,
                )
            }
            Algorithm::Ed25519 => {
                let parse_private_key = |der: &[u8]| {
                    let key_pair = Ed25519KeyPair::from_pkcs8(der).ok()?;
                    let public_der = key_pair.public_key().as_der().ok()?;
                    Some((Signer::Ed25519(key_pair), public_der))
                };
                JwtKey::from_pem_files(
                    &signature::ED25519,
                    KeyFormat::ED25519,
                    &parse_private_key,
                    &private_file,
                    &public_file,
                )
            }
        }
    }

    fn from_secret(algorithm: hmac::Algorithm, secret: &[u8]) -> Result<JwtKey, TokenOptionError> {
        if secret.is_empty() {
            return Err(TokenOptionError::MissingKey);
        }

        let key = Box::new(hmac::Key::new(algorithm, secret));
        let key_id = digest::digest(&digest::SHA256, secret).as_ref().to_vec();
        Ok(JwtKey {
            signer: Some(Signer::Hmac(key.clone())),
            verifier: Verifier::Hmac(key),
            key_id,
        })
    }

    /// Builds an asymmetric key from a private key, a public key, or a matching pair of both.
    fn from_pem_files(
        verify_algorithm: &'static dyn VerificationAlgorithm,
        format: KeyFormat,
        parse_private_key: &PrivateKeyParser<'_>,
        private_file: &KeyFile<'_>,
        public_file: &KeyFile<'_>,
    ) -> Result<JwtKey, TokenOptionError> {
        let private_key = private_file.parse(parse_private_key, format.private_key_error)?;
        let public_key = public_file.parse(
            |der| parse_public_key(der, verify_algorithm, format),
            format.public_key_error,
        )?;
        let to_canonical_der = |key: &ParsedPublicKey, file: &KeyFile<'_>| match key.as_der() {
            Ok(der) => Ok(der.as_ref().to_vec()),
            Err(_) => Err(file.key_error(format.public_key_error)),
        };

        let Some((signer, derived_public_der)) = private_key else {
            let public_key = public_key.ok_or(TokenOptionError::MissingKey)?;
            let key_id = to_canonical_der(&public_key, public_file)?;
            return Ok(JwtKey { signer: None, verifier: Verifier::Public(public_key), key_id });
        };

        let derived_public_key =
            ParsedPublicKey::new(verify_algorithm, derived_public_der.as_ref())
                .map_err(|_| private_file.key_error(format.private_key_error))?;
        let key_id = to_canonical_der(&derived_public_key, private_file)?;
        if let Some(public_key) = public_key
            && to_canonical_der(&public_key, public_file)? != key_id
        {
            return Err(TokenOptionError::KeyMismatch);
        }

        Ok(JwtKey { signer: Some(signer), verifier: Verifier::Public(derived_public_key), key_id })
    }

    /// Signs `message`. Returns `None` if there is no private key or if signing fails.
    pub(super) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        match self.signer.as_ref()? {
            Signer::Hmac(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Signer::Rsa(key_pair, encoding) => {
                let mut signature = vec![0; key_pair.public_modulus_len()];
                key_pair.sign(*encoding, &SystemRandom::new(), message, &mut signature).ok()?;
                Some(signature)
            }
            Signer::Ecdsa(key_pair) => {
                let signature = key_pair.sign(&SystemRandom::new(), message).ok()?;
                Some(signature.as_ref().to_vec())
            }
            Signer::Ed25519(key_pair) => Some(key_pair.try_sign(message).ok()?.as_ref().to_vec()),
        }
    }

    /// Returns whether `signature` is this key's signature of `message`.
    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, message, signature).is_ok(),
            Verifier::Public(key) => key.verify_sig(message, signature).is_ok(),
        }
    }

    pub(super) fn can_sign(&self) -> bool {
        self.signer.is_some()
    }

    /// Returns whether signing is too slow to run on a request thread.
    pub(super) fn is_signing_slow(&self) -> bool {
        !matches!(self.signer, None | Some(Signer::Hmac(_) | Signer::Ed25519(_)))
    }

    /// Returns whether `other` has the same key material, including any private part.
    pub(super) fn is_same_key(&self, other: &JwtKey) -> bool {
        self.key_id == other.key_id && self.can_sign() == other.can_sign()
    }
}

/// Parses a DER-encoded private key into a signer and the matching public key.
type PrivateKeyParser<'a> = dyn Fn(&[u8]) -> Option<(Signer, PublicKeyX509Der<'static>)> + 'a;

/// The public key formats accepted for a key type, and its error messages (from golang-jwt).
#[derive(Clone, Copy)]
struct KeyFormat {
    private_key_error: &'static str,
    public_key_error: &'static str,
    /// Whether the public key may be supplied as a certificate.
    accepts_certificate: bool,
    is_rsa: bool,
}

impl KeyFormat {
    const RSA: KeyFormat = KeyFormat {
        private_key_error: "key is not a valid RSA private key of 2048 to 8192 bits",
        public_key_error: "key is not a valid RSA public key of 2048 to 8192 bits",
        accepts_certificate: true,
        is_rsa: true,
    };
    const ECDSA: KeyFormat = KeyFormat {
        private_key_error: "key is not a valid ECDSA private key of the method's curve",
        public_key_error: "key is not a valid ECDSA public key of the method's curve",
        accepts_certificate: true,
        is_rsa: false,
    };
    const ED25519: KeyFormat = KeyFormat {
        private_key_error: "key is not a valid Ed25519 private key",
        public_key_error: "key is not a valid Ed25519 public key",
        accepts_certificate: false,
        is_rsa: false,
    };
}

const NOT_PEM_ERROR: &str = "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key";

/// Parses a public key in SPKI format, in a certificate, or (for RSA) in PKCS #1 format.
fn parse_public_key(
    der: &[u8],
    verify_algorithm: &'static dyn VerificationAlgorithm,
    format: KeyFormat,
) -> Option<ParsedPublicKey> {
    let certificate =
        Certificate::from_der(&der.into()).ok().filter(|_| format.accepts_certificate);
    let der = certificate.as_ref().map_or(der, Certificate::key_info);

    // Require a DER SEQUENCE: raw curve points and raw Ed25519 keys do not occur in PEM files.
    let is_sequence = der.first() == Some(&0x30);
    let public_key = ParsedPublicKey::new(verify_algorithm, der).ok().filter(|_| is_sequence)?;

    if format.is_rsa {
        // Check the key size now. A key that is too short would otherwise fail only when the first
        // token is verified.
        let spki = public_key.as_der().ok()?;
        rsa::PublicEncryptingKey::from_der(spki.as_ref()).ok()?;
    }
    Some(public_key)
}
