//! The certificate and private key that this process presents in handshakes.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificate::Certificate;
use crate::errors::PemFileError;
use crate::signature::PublicKey;
use crate::weakness;

/// Pairs a certificate chain (leaf first) with its private key for rustls. Accepts every
/// certificate that Go can parse, because it is up to the peer to decide whether it is valid.
/// `file` is the path from which the chain was read.
///
/// # Errors
/// Fails if the leaf cannot be parsed, or if the key is unsupported or does not match the leaf.
pub fn certified_key(
    provider: &CryptoProvider,
    file: &Path,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, PemFileError> {
    let leaf_der = chain.first().ok_or(PemFileError::NoCertificate)?;
    let leaf = Certificate::from_der(leaf_der)?;

    let key = provider.key_provider.load_private_key(key).map_err(|error| match leaf.key {
        PublicKey::Rsa { bits, .. } if leaf.key.weak_rsa_bits().is_some() => {
            PemFileError::ShortRsaKey(bits)
        }
        PublicKey::Rsa { .. } => PemFileError::UnsupportedRsaKey,
        _ => PemFileError::UnsupportedKey(error),
    })?;
    if key.public_key().is_some_and(|public_key| public_key.as_ref() != leaf.key_info) {
        return Err(PemFileError::KeyMismatch);
    }

    weakness::warn_if_loaded_cert_is_weak(&leaf, file);
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
}
