//! Certificate and key of this program.

use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificate::Certificate;
use crate::errors::FileError;
use crate::signature::PublicKey;
use crate::weakness;

/// Combines a certificate chain, with the leaf first, and its key for rustls. Accepts every
/// certificate that Go can parse, because only the other side decides whether it is valid. `file`
/// is the path of the chain.
///
/// # Errors
/// The leaf cannot be parsed, the key does not belong to it, or keys of this kind cannot sign.
pub fn certified_key(
    provider: &CryptoProvider,
    file: &Path,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, FileError> {
    let leaf = chain.first().ok_or(FileError::NoCertificate)?;
    let leaf = Certificate::read(leaf)?;
    let key = provider.key_provider.load_private_key(key).map_err(|error| match leaf.key {
        PublicKey::Rsa { bits, .. } if leaf.key.short_bits().is_some() => {
            FileError::ShortRsaKey(bits)
        }
        PublicKey::Rsa { .. } => FileError::RefusedRsaKey,
        _ => FileError::RefusedKey(error),
    })?;
    if key.public_key().is_some_and(|public| public.as_ref() != leaf.key_info) {
        return Err(FileError::OtherKey);
    }
    weakness::warn_if_file_weak(&leaf, file);
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))))
}
