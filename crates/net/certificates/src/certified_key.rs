//! The certificate and private key that this process presents in handshakes.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificate::Certificate;
use crate::errors::FileError;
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
) -> Result<Arc<SingleCertAndKey>, FileError> {
    let leaf_der = chain.first().ok_or(FileError::NoCertificate)?;
    let leaf = Certificate::read(leaf_der)?;

    let key = provider.key_provider.load_private_key(key).map_err(|error| match leaf.key {
        PublicKey::Rsa { bits, .. } if leaf.key.weak_rsa_bits().is_some() => {
            FileError::ShortRsaKey(bits)
        }
        PublicKey::Rsa { .. } => FileError::RefusedRsaKey,
        _ => FileError::RefusedKey(error),
    })?;
    if key.public_key().is_some_and(|public_key| public_key.as_ref() != leaf.key_info) {
        return Err(FileError::OtherKey);
    }

    weakness::warn_if_file_weak(&leaf, file);
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
}
