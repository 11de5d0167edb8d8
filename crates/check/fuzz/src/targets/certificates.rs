//! Target for certificates, which are parsed before any authentication, and for revocation lists.
//!
//! The first byte selects the parser. A certificate is also verified as a leaf, and trusted as a
//! CA.

use std::path::Path;

use mainstay_certificates::{CaPool, Certificate, Purpose, RevokedSerials, first_key_block};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CidrSubnet,
    CrlDistributionPoint, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints, RevokedCertParams, SanType,
    date_time_ymd,
};

use crate::Target;
use crate::pieces::Kind;

pub(crate) const TARGET: Target = Target { name: "certificates", seeds, run };

/// A time in 2026, in seconds since 1970.
const NOW: i64 = 1_798_000_000;

fn params() -> CertificateParams {
    let text = |text: &str| text.try_into().expect("ASCII");
    let mut params = CertificateParams::new(["*.a.example".into(), "::1".into()]).expect("names");
    params.subject_alt_names.push(SanType::URI(text("spiffe://u@a.example:1/x")));
    params.subject_alt_names.push(SanType::Rfc822Name(text("u@a.example")));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.use_authority_key_identifier_extension = true;
    params.crl_distribution_points = vec![CrlDistributionPoint { uris: vec!["http://a".into()] }];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![
            GeneralSubtree::DnsName(".example".into()),
            GeneralSubtree::Rfc822Name("u@a.example".into()),
        ],
        excluded_subtrees: vec![GeneralSubtree::IpAddress(CidrSubnet::from_v4_prefix([9; 4], 8))],
    });
    // Policies, their mappings, and their constraints.
    let policies: [(u64, &[u8]); 3] = [
        (32, &[0x30, 6, 0x30, 4, 6, 2, 42, 3]),
        (33, &[0x30, 10, 0x30, 8, 6, 2, 42, 3, 6, 2, 42, 4]),
        (36, &[0x30, 6, 0x80, 1, 0, 0x81, 1, 1]),
    ];
    let extension =
        |(id, der): (u64, &[u8])| CustomExtension::from_oid_content(&[2, 5, 29, id], der.into());
    params.custom_extensions = policies.map(extension).into();
    params
}

fn seeds() -> Vec<Vec<u8>> {
    let seed = |how: u8, bytes: &[u8]| [&[how], bytes].concat();
    let algorithms =
        [&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_RSA_SHA256];
    let keys = algorithms.map(|algorithm| KeyPair::generate_for(algorithm).expect("a key"));
    let certificate = |key| params().self_signed(key).expect("valid parameters");
    let revoked = RevokedCertParams {
        serial_number: 7.into(),
        revocation_time: date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2026, 1, 1),
        next_update: date_time_ymd(2056, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&Issuer::new(params(), &keys[0])).expect("valid parameters");
    let others = [seed(1, list.der()), seed(2, certificate(&keys[0]).pem().as_bytes())];
    keys.iter().map(|key| seed(0, certificate(key).der())).chain(others).collect()
}

fn run(input: &[u8]) -> u64 {
    let mut kind = Kind::default();
    let Some((how, bytes)) = input.split_first() else { return 0 };
    match how % 3 {
        0 => certificate(bytes, &mut kind),
        1 => kind.add(RevokedSerials::read(bytes).map_or(0, |list| 1 + list.serials.len() as u64)),
        _ => kind.add(u64::from(first_key_block(bytes).is_some())),
    }
    kind.end()
}

fn certificate(der: &[u8], kind: &mut Kind) {
    let chain = [der.into()];
    let certificate = match Certificate::read(&chain[0]) {
        Ok(certificate) => certificate,
        Err(why) => return kind.add_text(&why.to_string()),
    };
    assert!(!certificate.to_string().contains(char::is_control), "a name reaches the log");
    let trusted = CaPool::new(Path::new("ca.crt"), &chain).expect("it was parsed");
    for (purpose, host) in [(Purpose::Client, None), (Purpose::Server, Some("b.a.example"))] {
        kind.add(u64::from(trusted.verify(&chain, purpose, host, NOW).is_ok()));
        assert!(CaPool::default().verify(&chain, purpose, host, NOW).is_err(), "no CA");
    }
    // Another last byte makes a leaf of this CA, whose signature is verified with the CA's key.
    let mut leaf = der.to_vec();
    *leaf.last_mut().expect("it was parsed") ^= 1;
    kind.add(u64::from(trusted.verify(&[leaf.into()], Purpose::Client, None, NOW).is_ok()));
}
