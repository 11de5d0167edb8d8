//! Fuzzes the parsers for certificates, which run before any authentication, and for CRLs.
//!
//! The first byte selects the parser. A certificate is also verified as a leaf and used as a
//! trusted CA.

use std::path::Path;

use mainstay_certificates::{
    CaPool, Certificate, CertificatePurpose, RevokedSerials, first_key_block,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CidrSubnet,
    CrlDistributionPoint, CustomExtension, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints, RevokedCertParams, SanType,
    date_time_ymd,
};

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "certificates", seed_inputs, run_input };

/// A fixed verification time in 2026.
const NOW_UNIX_SECS: i64 = 1_798_000_000;

fn certificate_params() -> CertificateParams {
    let to_ia5_string = |text: &str| text.try_into().expect("the text is ASCII");
    let mut params =
        CertificateParams::new(["*.a.example".into(), "::1".into()]).expect("the names are valid");
    params.subject_alt_names.push(SanType::URI(to_ia5_string("spiffe://u@a.example:1/x")));
    params.subject_alt_names.push(SanType::Rfc822Name(to_ia5_string("u@a.example")));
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

    // The certificatePolicies, policyMappings and policyConstraints extensions.
    let policies: [(u64, &[u8]); 3] = [
        (32, &[0x30, 6, 0x30, 4, 6, 2, 42, 3]),
        (33, &[0x30, 10, 0x30, 8, 6, 2, 42, 3, 6, 2, 42, 4]),
        (36, &[0x30, 6, 0x80, 1, 0, 0x81, 1, 1]),
    ];
    let make_extension =
        |(id, der): (u64, &[u8])| CustomExtension::from_oid_content(&[2, 5, 29, id], der.into());
    params.custom_extensions = policies.map(make_extension).into();
    params
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let make_seed = |mode: u8, bytes: &[u8]| [&[mode], bytes].concat();
    let algorithms =
        [&rcgen::PKCS_ED25519, &rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_RSA_SHA256];
    let keys = algorithms
        .map(|algorithm| KeyPair::generate_for(algorithm).expect("the key type is supported"));
    let self_sign = |key| certificate_params().self_signed(key).expect("valid parameters");

    let revoked_cert = RevokedCertParams {
        serial_number: 7.into(),
        revocation_time: date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let crl_params = CertificateRevocationListParams {
        this_update: date_time_ymd(2026, 1, 1),
        next_update: date_time_ymd(2056, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked_cert],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let crl = crl_params
        .signed_by(&Issuer::new(certificate_params(), &keys[0]))
        .expect("valid parameters");

    let other_seeds = [make_seed(1, crl.der()), make_seed(2, self_sign(&keys[0]).pem().as_bytes())];
    keys.iter().map(|key| make_seed(0, self_sign(key).der())).chain(other_seeds).collect()
}

fn run_input(input: &[u8]) -> u64 {
    let mut outcome = OutcomeHasher::default();
    let Some((mode, bytes)) = input.split_first() else { return 0 };
    match mode % 3 {
        0 => check_certificate(bytes, &mut outcome),
        1 => outcome
            .add(RevokedSerials::from_der(bytes).map_or(0, |crl| 1 + crl.serials.len() as u64)),
        _ => outcome.add(u64::from(first_key_block(bytes).is_some())),
    }
    outcome.finish()
}

fn check_certificate(der: &[u8], outcome: &mut OutcomeHasher) {
    let chain = [der.into()];
    let certificate = match Certificate::from_der(&chain[0]) {
        Ok(certificate) => certificate,
        Err(error) => return outcome.add_text(&error.to_string()),
    };
    assert!(
        !certificate.to_string().contains(char::is_control),
        "control characters could reach the log"
    );

    let ca_pool =
        CaPool::new(Path::new("ca.crt"), &chain).expect("the certificate was already parsed");
    for (purpose, host) in
        [(CertificatePurpose::Client, None), (CertificatePurpose::Server, Some("b.a.example"))]
    {
        outcome.add(u64::from(ca_pool.verify(&chain, purpose, host, NOW_UNIX_SECS).is_ok()));
        assert!(
            CaPool::default().verify(&chain, purpose, host, NOW_UNIX_SECS).is_err(),
            "an empty CA pool accepted the certificate"
        );
    }

    // Changing the last byte makes the certificate differ from the trusted CA, so it is treated as
    // a leaf and its signature is verified with the CA's key.
    let mut leaf = der.to_vec();
    *leaf.last_mut().expect("the certificate was already parsed") ^= 1;
    outcome.add(u64::from(
        ca_pool.verify(&[leaf.into()], CertificatePurpose::Client, None, NOW_UNIX_SECS).is_ok(),
    ));
}
