//! The cluster's CA, and the certificates that it issues.
//!
//! `ca.crt` may contain several certificates. All of them are trusted, and the one that matches the
//! key signs. This allows changing the CA without an outage (`docs/guides/tls.md`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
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
    PublicKeyData as _,
};
use rustls_pki_types::CertificateDer;

use super::inventory::{HostAddress, INVENTORY_FILE, MEMBER_COMMON_NAME};
use super::output::OutputDir;

const CERT_FILE: &str = "ca.crt";
const CHAIN_FILE: &str = "ca-chain.crt";
const KEY_FILE: &str = "ca.key";
const DAY: Duration = Duration::from_secs(24 * 3600);
const CA_LIFETIME_DAYS: u16 = 3650;

/// The flags that select an existing CA.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct AuthorityArgs {
    /// Certificate of an existing CA to use for a new cluster (default: create a CA).
    #[arg(long, value_name = "FILE", requires = "ca_key")]
    ca_cert: Option<PathBuf>,
    /// Private key of the CA. It is not copied, so pass it on every run (default: DIR/ca.key).
    #[arg(long, value_name = "FILE")]
    ca_key: Option<PathBuf>,
}

/// A CA that is ready to sign.
pub(super) struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    trusted_certs: Vec<CertificateDer<'static>>,
    pool: CaPool,
    /// The issuers of an intermediate CA. OpenSSL clients need them, but members do not get them.
    pub(super) chain_pem: String,
    /// When the issued certificates expire.
    pub(super) leaf_expiry: Timestamp,
    /// When the CA itself expires.
    pub(super) expiry: Timestamp,
}

/// A certificate and its private key.
pub(super) struct IssuedCertificate {
    cert: rcgen::Certificate,
    key: KeyPair,
}

impl IssuedCertificate {
    pub(super) fn add_to(&self, output: &mut OutputDir, dir: &str, name: &str) {
        output.add(format!("{dir}/{name}.key"), self.key.serialize_pem());
        output.add(format!("{dir}/{name}.crt"), self.cert.pem());
    }
}

impl CertificateAuthority {
    /// Loads the cluster's CA. For a new cluster, adds the supplied or a new CA to `output`.
    pub(super) fn open(
        args: &AuthorityArgs,
        leaf_days: u16,
        output: &mut OutputDir,
    ) -> Result<Self> {
        let cert_path = output.root().join(CERT_FILE);
        let key_path = args.ca_key.clone().unwrap_or_else(|| output.root().join(KEY_FILE));

        if output.read(CERT_FILE)?.is_some() {
            let mut ca = Self::load(&cert_path, &key_path, leaf_days)?;
            if output.read(CHAIN_FILE)?.is_some() {
                ca.chain_pem = encode_certs(&read_ca_certs(&output.root().join(CHAIN_FILE))?);
            }
            if let Some(supplied_path) = &args.ca_cert {
                ensure!(
                    read_ca_certs(supplied_path)?
                        .iter()
                        .any(|cert| ca.trusted_certs.contains(cert)),
                    "--ca-cert differs from {}. To change the CA, see docs/guides/tls.md",
                    cert_path.display()
                );
            }
            return Ok(ca);
        }

        ensure!(
            [KEY_FILE, INVENTORY_FILE].iter().all(|name| !output.root().join(name).exists()),
            "{} is missing. Copy it from one of the hosts, or use another --dir for a new cluster",
            cert_path.display()
        );
        let ca = if let Some(supplied_path) = &args.ca_cert {
            let mut ca = Self::load(supplied_path, &key_path, leaf_days)?;
            ca.separate_chain();
            if !ca.chain_pem.is_empty() {
                output.add(CHAIN_FILE, ca.chain_pem.clone());
            }
            ca
        } else {
            ensure!(args.ca_key.is_none(), "--ca-key needs --ca-cert for a new cluster");
            let IssuedCertificate { cert, key } = generate_ca(CA_LIFETIME_DAYS.max(leaf_days))?;
            output.add(KEY_FILE, key.serialize_pem());
            Self::new(&cert_path, vec![cert.into()], key, leaf_days)?
        };
        output.add(CERT_FILE, ca.trusted_pem());
        Ok(ca)
    }

    fn load(cert_path: &Path, key_path: &Path, leaf_days: u16) -> Result<Self> {
        let certs = read_ca_certs(cert_path)?;
        let describe_key =
            || format!("cannot use {} as the CA's key (--ca-key)", key_path.display());
        let key_der = read_private_key(key_path).with_context(describe_key)?;
        let key = KeyPair::try_from(&key_der).with_context(describe_key)?;

        Self::new(cert_path, certs, key, leaf_days).with_context(|| {
            format!("cannot sign with {} and {}", cert_path.display(), key_path.display())
        })
    }

    fn new(
        cert_path: &Path,
        trusted_certs: Vec<CertificateDer<'static>>,
        key: KeyPair,
        leaf_days: u16,
    ) -> Result<Self> {
        let pool = CaPool::new(cert_path, &trusted_certs)?;
        let signer = pool
            .certificates()
            .iter()
            .filter(|cert| cert.key_info() == key.subject_public_key_info())
            .max_by_key(|cert| cert.validity().not_after)
            .context("the key belongs to another CA. To change the CA, see docs/guides/tls.md")?;

        let now = Timestamp::now();
        // A CA that never expires has a date just beyond the range of `Timestamp`.
        let expiry = Timestamp::from_second(signer.validity().not_after).unwrap_or(Timestamp::MAX);
        ensure!(expiry > now, "the CA expired at {expiry}. To change it, see docs/guides/tls.md");

        let issuer = Issuer::new(issuer_params(signer)?, key);
        let leaf_expiry = expiry.min(now + DAY * u32::from(leaf_days));
        Ok(Self { issuer, trusted_certs, pool, chain_pem: String::new(), leaf_expiry, expiry })
    }

    /// Trusts only the signing CA. Otherwise everything under a company's root would have access.
    fn separate_chain(&mut self) {
        let key_info = self.issuer.key().subject_public_key_info();
        let (signers, chain): (Vec<_>, Vec<_>) = self.trusted_certs.drain(..).partition(|der| {
            Certificate::from_der(der).is_ok_and(|cert| cert.key_info() == key_info)
        });
        self.trusted_certs = signers;
        self.chain_pem = encode_certs(&chain);
    }

    /// Encodes the trusted certificates. Their file is not copied, because it may contain a key.
    pub(super) fn trusted_pem(&self) -> String {
        encode_certs(&self.trusted_certs)
    }

    /// Issues the certificate that a member presents to clients and peers.
    pub(super) fn issue_member(
        &self,
        host: &HostAddress,
        alt_names: &BTreeSet<HostAddress>,
    ) -> Result<IssuedCertificate> {
        let mut names = vec![host.to_string()];
        names.extend(alt_names.iter().map(HostAddress::to_string));
        names.extend(["localhost", "127.0.0.1", "::1"].map(String::from));

        let params = certificate_params(Some(MEMBER_COMMON_NAME), names, self.leaf_expiry)?;
        self.issue(params, &[CertificatePurpose::Server, CertificatePurpose::Client])
    }

    /// Issues a client certificate, which identifies `user` if there is one.
    pub(super) fn issue_client(&self, user: Option<&str>) -> Result<IssuedCertificate> {
        let params = certificate_params(user, Vec::new(), self.leaf_expiry)?;
        self.issue(params, &[CertificatePurpose::Client])
    }

    fn issue(
        &self,
        mut params: CertificateParams,
        purposes: &[CertificatePurpose],
    ) -> Result<IssuedCertificate> {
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

        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.issuer)?;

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

fn read_ca_certs(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    read_certificates(path).with_context(|| format!("cannot read the CA {}", path.display()))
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

    let key = KeyPair::generate()?;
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
