//! The cluster's CA, and the certificates that it issues.
//!
//! `ca.crt` may contain several certificates. All of them are trusted, and the one that matches the
//! key signs. This allows changing the CA without an outage (`docs/guides/tls.md`).

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use der::asn1::{AnyRef, ObjectIdentifier};
use der::{Decode as _, Tag, Tagged as _};
use jiff::Timestamp;
use mainstay_certificates::{
    CaPool, Certificate, CertificatePurpose, read_certificates, read_private_key,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData as _,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::output::OutputDir;

pub(super) const CERT_FILE: &str = "ca.crt";
const CHAIN_FILE: &str = "ca-chain.crt";
const KEY_FILE: &str = "ca.key";
const DAY: Duration = Duration::from_hours(24);
const CA_LIFETIME_DAYS: u16 = 3650;

/// The cluster's trusted CAs, and the key of one of them if it is available.
pub(super) struct CertificateAuthority {
    issuer: Option<Issuer<'static, KeyPair>>,
    trusted_certs: Vec<CertificateDer<'static>>,
    /// The CA that has the key, or all trusted CAs if there is no key.
    pool: CaPool,
    /// The issuers of an intermediate CA. OpenSSL clients need them, but members do not get them.
    pub(super) chain_pem: String,
    /// When the issued certificates expire.
    pub(super) leaf_expiry: Timestamp,
}

/// A certificate and its private key.
struct IssuedCertificate {
    cert: rcgen::Certificate,
    key: KeyPair,
}

/// Adds a new CA to `output`.
pub(super) fn create(output: &mut OutputDir) -> Result<()> {
    let IssuedCertificate { cert, key } = generate_ca(CA_LIFETIME_DAYS)?;
    output.add(KEY_FILE, key.serialize_pem());
    output.add(CERT_FILE, cert.pem());
    Ok(())
}

/// Adds an existing CA to `output`, without its key. Only the signing CA is trusted, because
/// everything under a company's root would otherwise have access.
pub(super) fn adopt(cert_path: &Path, key_path: &Path, output: &mut OutputDir) -> Result<()> {
    let certs = read_certificates(cert_path)
        .with_context(|| format!("cannot read the CA {}", cert_path.display()))?;
    let key = read_key(key_path)?;
    let (signers, chain): (Vec<_>, Vec<_>) = certs.into_iter().partition(|der| has_key(der, &key));
    ensure!(!signers.is_empty(), "--ca-key is not the key of --ca-cert");

    output.add(CERT_FILE, encode_certs(&signers));
    if !chain.is_empty() {
        output.add(CHAIN_FILE, encode_certs(&chain));
    }
    Ok(())
}

/// Returns whether a member that trusts `ca_pem` accepts `cert_pem` now.
pub(super) fn is_trusted(cert_pem: &str, ca_pem: &str) -> bool {
    let pool = CaPool::new(Path::new(CERT_FILE), &decode_certs(ca_pem));
    pool.is_ok_and(|pool| verify(&pool, cert_pem).is_some())
}

impl CertificateAuthority {
    /// Loads the cluster's CA. Its key is in `key_path`, or else in the directory, or missing.
    pub(super) fn open(
        output: &OutputDir,
        key_path: Option<&Path>,
        expiry: Timestamp,
    ) -> Result<Self> {
        let cert_path = output.root().join(CERT_FILE);
        let trusted_certs = decode_certs(&output.read(CERT_FILE)?.unwrap_or_default());
        ensure!(
            !trusted_certs.is_empty(),
            "{} is missing or invalid. Copy it from /etc/etcd-supervised on one of the hosts",
            cert_path.display()
        );
        let key = match (key_path, output.read(KEY_FILE)?) {
            (Some(path), _) => Some(read_key(path)?),
            (None, Some(pem)) => Some(KeyPair::from_pem(&pem).context("ca.key is invalid")?),
            (None, None) => None,
        };

        let mut signers = trusted_certs.clone();
        signers.retain(|der| key.as_ref().is_none_or(|key| has_key(der, key)));
        ensure!(
            !signers.is_empty(),
            "the CA's key does not belong to {}. To change the CA, see docs/guides/tls.md",
            cert_path.display()
        );
        let pool = CaPool::new(&cert_path, &signers)?;
        let signer = pool.certificates().iter().max_by_key(|cert| cert.validity().not_after);
        let signer = signer.context("ca.crt has no usable certificate")?;

        // A CA that never expires has a date just beyond the range of `Timestamp`.
        let ca_expiry =
            Timestamp::from_second(signer.validity().not_after).unwrap_or(Timestamp::MAX);
        let now = Timestamp::now();
        ensure!(
            ca_expiry > now,
            "the CA expired at {ca_expiry}. To change it, see docs/guides/tls.md"
        );
        ensure!(expiry > now, "the certificates have expired. Enter a later date after `expire`");

        let params = issuer_params(signer)?;
        Ok(Self {
            issuer: key.map(|key| Issuer::new(params, key)),
            trusted_certs,
            pool,
            chain_pem: output.read(CHAIN_FILE)?.unwrap_or_default(),
            leaf_expiry: expiry.min(ca_expiry),
        })
    }

    /// Encodes the trusted certificates. Their file is not copied, because it may contain a key.
    pub(super) fn trusted_pem(&self) -> String {
        encode_certs(&self.trusted_certs)
    }

    pub(super) fn can_sign(&self) -> bool {
        self.issuer.is_some()
    }

    /// Issues `STEM.crt` and `STEM.key` unless they are current. Only a certificate with
    /// `server_names` can serve.
    pub(super) fn ensure_issued(
        &self,
        output: &mut OutputDir,
        stem: &str,
        common_name: Option<&str>,
        server_names: &BTreeSet<String>,
    ) -> Result<()> {
        let cert_file = format!("{stem}.crt");
        let key_file = format!("{stem}.key");
        let old_cert = output.read(&cert_file)?.and_then(|pem| verify(&self.pool, &pem));
        let old_key = output.read(&key_file)?.and_then(|pem| KeyPair::from_pem(&pem).ok());
        if let Some((cert, key)) = old_cert.zip(old_key) {
            let mut names = BTreeSet::from_iter(cert.dns_names().iter().cloned());
            names.extend(cert.addresses().iter().map(ToString::to_string));
            if names == *server_names
                && cert.key_info() == key.subject_public_key_info()
                && cert.validity().not_after == self.leaf_expiry.as_second()
            {
                return Ok(());
            }
        }

        let mut purposes = vec![CertificatePurpose::Client];
        purposes.extend((!server_names.is_empty()).then_some(CertificatePurpose::Server));
        let names = server_names.iter().cloned().collect();
        let params = certificate_params(common_name, names, self.leaf_expiry)?;
        let IssuedCertificate { cert, key } =
            self.issue(params, &purposes).with_context(|| format!("cannot issue {cert_file}"))?;
        output.add(&key_file, key.serialize_pem());
        output.add(&cert_file, cert.pem());
        Ok(())
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        purposes: &[CertificatePurpose],
    ) -> Result<IssuedCertificate> {
        let issuer = self.issuer.as_ref().context(
            "the CA's key is missing. Pass it as --ca-key. If it is lost, follow \"Change the CA\" \
             in docs/guides/tls.md",
        )?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // Python 3.13 and later reject a certificate without this extension.
        params.use_authority_key_identifier_extension = true;
        for purpose in purposes {
            params.extended_key_usages.push(match purpose {
                CertificatePurpose::Server => ExtendedKeyUsagePurpose::ServerAuth,
                CertificatePurpose::Client => ExtendedKeyUsagePurpose::ClientAuth,
            });
        }

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let cert = params.signed_by(&key, issuer)?;

        // A supplied CA may be restricted to other names or purposes, or not be a CA at all.
        for purpose in purposes {
            self.pool
                .verify(
                    std::slice::from_ref(cert.der()),
                    *purpose,
                    None,
                    Timestamp::now().as_second(),
                )
                .context("members would reject the certificates of this CA, so use another one")?;
        }
        Ok(IssuedCertificate { cert, key })
    }
}

fn encode_certs(certs: &[CertificateDer<'_>]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let blocks = certs.iter().map(|der| pem::Pem::new("CERTIFICATE", der.to_vec()));
    blocks.map(|block| pem::encode_config(&block, config)).collect()
}

fn decode_certs(pem: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok).collect()
}

fn verify(pool: &CaPool, cert_pem: &str) -> Option<Certificate> {
    let now = Timestamp::now().as_second();
    pool.verify(&decode_certs(cert_pem), CertificatePurpose::Client, None, now).ok()
}

fn has_key(der: &CertificateDer<'_>, key: &KeyPair) -> bool {
    Certificate::from_der(der).is_ok_and(|cert| cert.key_info() == key.subject_public_key_info())
}

fn read_key(path: &Path) -> Result<KeyPair> {
    let describe_key = || format!("cannot use {} as the CA's key (--ca-key)", path.display());
    let key_der = read_private_key(path).with_context(describe_key)?;
    KeyPair::try_from(&key_der).with_context(describe_key)
}

/// Returns the name and key ID by which issued certificates refer to `ca`. rcgen can extract them
/// too, but only with a second X.509 parser and its dependencies.
fn issuer_params(ca: &Certificate) -> Result<CertificateParams> {
    #[derive(der::Sequence)]
    struct NameAttribute<'a> {
        id: ObjectIdentifier,
        value: AnyRef<'a>,
    }
    const UNSUPPORTED_NAME: &str = "the CA's subject repeats or combines attributes, which is not \
        supported. Use an intermediate CA with a simple name";

    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    for attribute_set in Vec::<AnyRef<'_>>::from_der(ca.subject())? {
        let attribute = NameAttribute::from_der(attribute_set.value()).context(UNSUPPORTED_NAME)?;
        let oid: Vec<u64> = attribute.id.arcs().map(u64::from).collect();
        let name_type = DnType::from_oid(&oid);
        ensure!(params.distinguished_name.get(&name_type).is_none(), UNSUPPORTED_NAME);

        // Names are compared byte by byte, so the type of each string must be preserved.
        let text = str::from_utf8(attribute.value.value()).context("the CA's subject")?;
        let value = match attribute.value.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
            Tag::TeletexString => DnValue::TeletexString(text.try_into()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        params.distinguished_name.push(name_type, value);
    }

    if !ca.subject_key_id().is_empty() {
        params.key_identifier_method = KeyIdMethod::PreSpecified(ca.subject_key_id().to_vec());
    }
    Ok(params)
}

fn generate_ca(days: u16) -> Result<IssuedCertificate> {
    let now = Timestamp::now();
    // The time distinguishes the old CA from the new one while both are trusted.
    let name = format!("etcd CA {now:.0}");
    let mut params = certificate_params(Some(&name), Vec::new(), now + DAY * u32::from(days))?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok(IssuedCertificate { cert: params.self_signed(&key)?, key })
}

fn certificate_params(
    common_name: Option<&str>,
    alt_names: Vec<String>,
    expiry: Timestamp,
) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(alt_names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    if let Some(common_name) = common_name {
        params.distinguished_name.push(DnType::CommonName, common_name);
    }

    // The hosts' clocks may lag behind this machine's.
    params.not_before = (SystemTime::now() - DAY).into();
    params.not_after = (UNIX_EPOCH + Duration::from_secs(expiry.as_second().try_into()?)).into();
    Ok(params)
}
