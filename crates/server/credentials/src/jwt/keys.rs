//! Signature methods and their keys.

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

/// `sign-method`: a signature method of RFC 7518 or RFC 8037.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "names of the two RFCs")]
pub enum Method {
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

/// Algorithms of a method.
enum Algorithm {
    Hmac(hmac::Algorithm),
    Rsa(&'static RsaSignatureEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl Method {
    /// All methods.
    pub const ALL: [Method; 13] = [
        Method::Hs256,
        Method::Hs384,
        Method::Hs512,
        Method::Rs256,
        Method::Rs384,
        Method::Rs512,
        Method::Ps256,
        Method::Ps384,
        Method::Ps512,
        Method::Es256,
        Method::Es384,
        Method::Es512,
        Method::EdDsa,
    ];

    /// Returns the method with this name. The case of letters matters.
    pub fn of(name: &str) -> Option<Method> {
        Method::ALL.into_iter().find(|method| method.name() == name)
    }

    /// Returns the name, as in the flag and in the header of a token.
    pub fn name(self) -> &'static str {
        match self {
            Method::Hs256 => "HS256",
            Method::Hs384 => "HS384",
            Method::Hs512 => "HS512",
            Method::Rs256 => "RS256",
            Method::Rs384 => "RS384",
            Method::Rs512 => "RS512",
            Method::Ps256 => "PS256",
            Method::Ps384 => "PS384",
            Method::Ps512 => "PS512",
            Method::Es256 => "ES256",
            Method::Es384 => "ES384",
            Method::Es512 => "ES512",
            Method::EdDsa => "EdDSA",
        }
    }

    fn algorithm(self) -> Algorithm {
        use signature as s;
        match self {
            Method::Hs256 => Algorithm::Hmac(hmac::HMAC_SHA256),
            Method::Hs384 => Algorithm::Hmac(hmac::HMAC_SHA384),
            Method::Hs512 => Algorithm::Hmac(hmac::HMAC_SHA512),
            Method::Rs256 => Algorithm::Rsa(&s::RSA_PKCS1_SHA256, &s::RSA_PKCS1_2048_8192_SHA256),
            Method::Rs384 => Algorithm::Rsa(&s::RSA_PKCS1_SHA384, &s::RSA_PKCS1_2048_8192_SHA384),
            Method::Rs512 => Algorithm::Rsa(&s::RSA_PKCS1_SHA512, &s::RSA_PKCS1_2048_8192_SHA512),
            Method::Ps256 => Algorithm::Rsa(&s::RSA_PSS_SHA256, &s::RSA_PSS_2048_8192_SHA256),
            Method::Ps384 => Algorithm::Rsa(&s::RSA_PSS_SHA384, &s::RSA_PSS_2048_8192_SHA384),
            Method::Ps512 => Algorithm::Rsa(&s::RSA_PSS_SHA512, &s::RSA_PSS_2048_8192_SHA512),
            Method::Es256 => {
                Algorithm::Ecdsa(&s::ECDSA_P256_SHA256_FIXED_SIGNING, &s::ECDSA_P256_SHA256_FIXED)
            }
            Method::Es384 => {
                Algorithm::Ecdsa(&s::ECDSA_P384_SHA384_FIXED_SIGNING, &s::ECDSA_P384_SHA384_FIXED)
            }
            Method::Es512 => {
                Algorithm::Ecdsa(&s::ECDSA_P521_SHA512_FIXED_SIGNING, &s::ECDSA_P521_SHA512_FIXED)
            }
            Method::EdDsa => Algorithm::Ed25519,
        }
    }
}

/// Keys for signing and for verifying.
pub(super) struct Key {
    signer: Option<Signer>,
    verifier: Verifier,
    /// Identifies the key: the public key, or a hash of the secret.
    identity: Vec<u8>,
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

impl Key {
    /// Loads the key files.
    pub(super) fn load(options: &JwtOptions) -> Result<Key, TokenOptionError> {
        let read = |path: &Option<std::path::PathBuf>| match path {
            None => Ok(Vec::new()),
            Some(path) => mainstay_env_os::read_file(path).map_err(|error| {
                TokenOptionError::Options(format!("open {}: {error}", path.display()))
            }),
        };
        let public = read(&options.public)?;
        let private = read(&options.private)?;
        let public = (&public[..], options.public.as_deref().unwrap_or(Path::new("")));
        let private = (&private[..], options.private.as_deref().unwrap_or(Path::new("")));
        match options.method.algorithm() {
            Algorithm::Hmac(algorithm) => Key::secret(algorithm, private.0),
            Algorithm::Rsa(signs, verifies) => {
                let signer = |der: &[u8]| {
                    let pair = rsa::KeyPair::from_der(der);
                    let pair = pair.or_else(|_| rsa::KeyPair::from_pkcs8(der)).ok()?;
                    let public = pair.public_key().as_der().ok()?;
                    Some((Signer::Rsa(pair, signs), public))
                };
                Key::pair(verifies, KeyFormat::RSA, (private, &signer), public)
            }
            Algorithm::Ecdsa(signs, verifies) => {
                let signer = |der: &[u8]| {
                    let pair = EcdsaKeyPair::from_private_key_der(signs, der).ok()?;
                    let public = pair.public_key().as_der().ok()?;
                    Some((Signer::Ecdsa(pair), public))
                };
                Key::pair(verifies, KeyFormat::ECDSA, (private, &signer), public)
            }
            Algorithm::Ed25519 => {
                let signer = |der: &[u8]| {
                    let pair = Ed25519KeyPair::from_pkcs8(der).ok()?;
                    let public = pair.public_key().as_der().ok()?;
                    Some((Signer::Ed25519(pair), public))
                };
                Key::pair(&signature::ED25519, KeyFormat::ED25519, (private, &signer), public)
            }
        }
    }

    fn secret(algorithm: hmac::Algorithm, secret: &[u8]) -> Result<Key, TokenOptionError> {
        if secret.is_empty() {
            return Err(TokenOptionError::MissingKey);
        }
        let key = Box::new(hmac::Key::new(algorithm, secret));
        let identity = digest::digest(&digest::SHA256, secret).as_ref().to_vec();
        Ok(Key { signer: Some(Signer::Hmac(key.clone())), verifier: Verifier::Hmac(key), identity })
    }

    /// Makes a key from a private key, a public key or both, each with the path of its file.
    fn pair(
        verifies: &'static dyn VerificationAlgorithm,
        words: KeyFormat,
        ((private, private_path), signer): ((&[u8], &Path), &SignerOf<'_>),
        (public, public_path): (&[u8], &Path),
    ) -> Result<Key, TokenOptionError> {
        let key = |what, path: &Path| TokenOptionError::Key { what, path: path.to_owned() };
        let mut own = None;
        if !private.is_empty() {
            let der = first_key_block(private).ok_or_else(|| key(NO_PEM, private_path))?;
            own = Some(signer(&der).ok_or_else(|| key(words.private, private_path))?);
        }
        let mut shown = None;
        if !public.is_empty() {
            let der = first_key_block(public).ok_or_else(|| key(NO_PEM, public_path))?;
            let parsed = public_key(&der, verifies, words);
            shown = Some(parsed.ok_or_else(|| key(words.public, public_path))?);
        }
        let of_own = |der: &PublicKeyX509Der<'_>| {
            let parsed = ParsedPublicKey::new(verifies, der.as_ref());
            parsed.map_err(|_| key(words.private, private_path))
        };
        let canonical = |parsed: &ParsedPublicKey, path| match parsed.as_der() {
            Ok(der) => Ok(der.as_ref().to_vec()),
            Err(_) => Err(key(words.public, path)),
        };
        let (signer, verifier, identity) = match (own, shown) {
            (None, None) => return Err(TokenOptionError::MissingKey),
            (None, Some(shown)) => {
                let identity = canonical(&shown, public_path)?;
                (None, shown, identity)
            }
            (Some((signer, der)), shown) => {
                let verifier = of_own(&der)?;
                let identity = canonical(&verifier, private_path)?;
                if let Some(shown) = shown
                    && canonical(&shown, public_path)? != identity
                {
                    return Err(TokenOptionError::KeyMismatch);
                }
                (Some(signer), verifier, identity)
            }
        };
        Ok(Key { signer, verifier: Verifier::Public(verifier), identity })
    }

    /// Signs a text. Returns `None` without a private key, or if the system reports an error.
    pub(super) fn sign(&self, text: &[u8]) -> Option<Vec<u8>> {
        match self.signer.as_ref()? {
            Signer::Hmac(key) => Some(hmac::sign(key, text).as_ref().to_vec()),
            Signer::Rsa(pair, encoding) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(*encoding, &SystemRandom::new(), text, &mut signature).ok()?;
                Some(signature)
            }
            Signer::Ecdsa(pair) => {
                let signature = pair.sign(&SystemRandom::new(), text).ok()?;
                Some(signature.as_ref().to_vec())
            }
            Signer::Ed25519(pair) => Some(pair.try_sign(text).ok()?.as_ref().to_vec()),
        }
    }

    /// Returns whether the signature matches the text and this key.
    pub(super) fn verifies(&self, text: &[u8], signature: &[u8]) -> bool {
        match &self.verifier {
            Verifier::Hmac(key) => hmac::verify(key, text, signature).is_ok(),
            Verifier::Public(key) => key.verify_sig(text, signature).is_ok(),
        }
    }

    /// Returns whether the key can sign.
    pub(super) fn signs(&self) -> bool {
        self.signer.is_some()
    }

    /// Returns whether signing is too slow for a shard's thread.
    pub(super) fn is_slow(&self) -> bool {
        !matches!(self.signer, None | Some(Signer::Hmac(_) | Signer::Ed25519(_)))
    }

    /// Returns whether both are the same key.
    pub(super) fn is_same(&self, other: &Key) -> bool {
        self.identity == other.identity && self.signs() == other.signs()
    }
}

/// Converts the DER of a private key to a signer and its public key.
type SignerOf<'a> = dyn Fn(&[u8]) -> Option<(Signer, PublicKeyX509Der<'static>)> + 'a;

/// Error texts for unsuitable key files (from golang-jwt), and the accepted formats of public keys.
#[derive(Clone, Copy)]
struct KeyFormat {
    private: &'static str,
    public: &'static str,
    /// Whether a certificate may contain the public key.
    certificate: bool,
    rsa: bool,
}

impl KeyFormat {
    const RSA: KeyFormat = KeyFormat {
        private: "key is not a valid RSA private key of 2048 to 8192 bits",
        public: "key is not a valid RSA public key of 2048 to 8192 bits",
        certificate: true,
        rsa: true,
    };
    const ECDSA: KeyFormat = KeyFormat {
        private: "key is not a valid ECDSA private key of the method's curve",
        public: "key is not a valid ECDSA public key of the method's curve",
        certificate: true,
        rsa: false,
    };
    const ED25519: KeyFormat = KeyFormat {
        private: "key is not a valid Ed25519 private key",
        public: "key is not a valid Ed25519 public key",
        certificate: false,
        rsa: false,
    };
}

const NO_PEM: &str = "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key";

/// Parses a public key in SPKI format, in a certificate, or (for RSA) in PKCS #1 format.
fn public_key(
    der: &[u8],
    verifies: &'static dyn VerificationAlgorithm,
    words: KeyFormat,
) -> Option<ParsedPublicKey> {
    let certificate = Certificate::read(&der.into()).ok().filter(|_| words.certificate);
    let der = certificate.as_ref().map_or(der, Certificate::key_info);
    // Raw points and raw Ed25519 keys do not occur in PEM files, so they are refused.
    let is_sequence = der.first() == Some(&0x30);
    let parsed = ParsedPublicKey::new(verifies, der).ok().filter(|_| is_sequence)?;
    if words.rsa {
        // A shorter key would fail later, when the first token is verified.
        let spki = parsed.as_der().ok()?;
        rsa::PublicEncryptingKey::from_der(spki.as_ref()).ok()?;
    }
    Some(parsed)
}
