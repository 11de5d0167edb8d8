//! Tests for valid and invalid JWTs with every signing method.

use aws_lc_rs::encoding::{AsDer as _, EcPrivateKeyRfc5915Der, Pkcs8V1Der, PublicKeyX509Der};
use aws_lc_rs::signature::{EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
use aws_lc_rs::{hmac, rsa, signature};

use super::*;
use crate::options::TokenKind;

/// An arbitrary time in 2026, as a duration since the Unix epoch.
const NOW: Duration = Duration::from_secs(1_795_000_000);

/// A temporary directory for key files.
struct KeyDirectory(mainstay_testing::TestDirectory);

impl KeyDirectory {
    fn new() -> KeyDirectory {
        KeyDirectory(mainstay_testing::TestDirectory::new("jwt"))
    }

    /// Writes a file and returns its path.
    fn write_file(&self, name: &str, contents: impl AsRef<[u8]>) -> String {
        let path = self.0.path().join(name);
        // Create a new file each time, as key rotation tools do.
        let _ = std::fs::remove_file(&path);
        std::fs::write(&path, contents).expect("key file is writable");
        path.display().to_string()
    }
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    let mut body = base64::encode_url(der).replace('-', "+").replace('_', "/");
    while !body.len().is_multiple_of(4) {
        body.push('=');
    }

    let lines: Vec<&str> = body
        .as_bytes()
        .chunks(64)
        .map(|line| std::str::from_utf8(line).expect("base64 is ASCII"))
        .collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// A PEM-encoded key pair. For HMAC methods, only the secret in `private_pem` is set.
#[derive(Clone)]
struct PemKeyPair {
    private_pem: String,
    public_pem: String,
}

fn encode_public_key(key: &impl aws_lc_rs::encoding::AsDer<PublicKeyX509Der<'static>>) -> String {
    encode_pem("PUBLIC KEY", key.as_der().expect("key encodes as DER").as_ref())
}

fn generate_rsa_pair() -> PemKeyPair {
    let key_pair = rsa::KeyPair::generate(rsa::KeySize::Rsa2048).expect("key generation succeeds");
    let der: Pkcs8V1Der<'_> = key_pair.as_der().expect("key encodes as DER");
    PemKeyPair {
        private_pem: encode_pem("PRIVATE KEY", der.as_ref()),
        public_pem: encode_public_key(key_pair.public_key()),
    }
}

fn generate_ecdsa_pair(method: JwtSigningMethod) -> PemKeyPair {
    let curve = match method {
        JwtSigningMethod::Es256 => &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
        JwtSigningMethod::Es384 => &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
        _ => &signature::ECDSA_P521_SHA512_FIXED_SIGNING,
    };

    let key_pair = EcdsaKeyPair::generate(curve).expect("key generation succeeds");
    let der: EcPrivateKeyRfc5915Der<'_> =
        key_pair.private_key().as_der().expect("key encodes as DER");
    let private_pem = encode_pem("EC PRIVATE KEY", der.as_ref());
    PemKeyPair { private_pem, public_pem: encode_public_key(key_pair.public_key()) }
}

fn generate_ed25519_pair() -> PemKeyPair {
    let key_pair = Ed25519KeyPair::generate().expect("key generation succeeds");
    let der: Pkcs8V1Der<'_> = key_pair.as_der().expect("key encodes as DER");
    PemKeyPair {
        private_pem: encode_pem("PRIVATE KEY", der.as_ref()),
        public_pem: encode_public_key(key_pair.public_key()),
    }
}

fn key_pair_for_method(method: JwtSigningMethod, rsa_pair: &PemKeyPair) -> PemKeyPair {
    match method {
        JwtSigningMethod::Hs256 | JwtSigningMethod::Hs384 | JwtSigningMethod::Hs512 => {
            PemKeyPair { private_pem: "a secret".into(), public_pem: String::new() }
        }
        JwtSigningMethod::Es256 | JwtSigningMethod::Es384 | JwtSigningMethod::Es512 => {
            generate_ecdsa_pair(method)
        }
        JwtSigningMethod::EdDsa => generate_ed25519_pair(),
        _ => rsa_pair.clone(),
    }
}

fn parse_jwt_options(flag_value: &str) -> JwtOptions {
    match TokenKind::parse(flag_value, |_| Some(60_000_000_000)).expect(flag_value) {
        (TokenKind::Jwt(options), _) => options,
        other => panic!("{other:?}"),
    }
}

fn load_jwt_provider(flag_value: &str) -> Result<JwtProvider, TokenOptionError> {
    JwtProvider::load(parse_jwt_options(flag_value))
}

fn testdata_path(name: &str) -> String {
    format!("{}/testdata/{name}", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn jwt_provider_accepts_golang_jwt_tokens_and_rejects_tampered_copies() {
    let directory = KeyDirectory::new();
    let secret_path = directory.write_file("secret", "a secret of the tests of mainstay\n");
    let fixture =
        std::fs::read_to_string(testdata_path("golang-jwt.txt")).expect("fixture is readable");
    let tokens: Vec<_> = fixture
        .lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(method, _)| *method != "#")
        .collect();
    assert_eq!(tokens.len(), JwtSigningMethod::ALL.len());

    for (method, token) in &tokens {
        let key_option = match &method[..2] {
            "HS" => format!("priv-key={secret_path}"),
            "RS" => format!("pub-key={}", testdata_path("rsa.pub")),
            "PS" => format!("pub-key={}", testdata_path("rsa-pkcs1.pub")),
            _ => format!("pub-key={}", testdata_path(&format!("{method}.pub"))),
        };
        let provider = load_jwt_provider(&format!("jwt,sign-method={method},{key_option},ttl=1m"))
            .expect(method);

        let claims = provider.verify(token, NOW);
        let expected_claims =
            JwtClaims { user: "alice".into(), revision: 7, password_fingerprint: None };
        assert_eq!(claims, Ok(expected_claims), "{method}");

        for (_, other_token) in tokens.iter().filter(|(other_method, _)| other_method != method) {
            assert_eq!(
                provider.verify(other_token, NOW),
                Err(JwtError::WrongSigningMethod),
                "{method}"
            );
        }
        assert_tampering_is_rejected(&provider, token);

        let expiry = Duration::from_secs(4_102_444_800);
        assert_eq!(provider.verify(token, expiry), Err(JwtError::Expired), "{method}");

        let sign_result = provider.sign("alice", 7, b"", NOW);
        assert_eq!(provider.can_sign(), method.starts_with("HS"));
        assert_eq!(sign_result.is_err(), !provider.can_sign(), "{method}");
    }
}

/// Asserts that the token is rejected after being modified, truncated or extended.
fn assert_tampering_is_rejected(provider: &JwtProvider, token: &str) {
    for offset in (0..token.len()).step_by(7) {
        let mut bytes = token.to_owned().into_bytes();
        bytes[offset] = if bytes[offset] == b'A' { b'B' } else { b'A' };
        let tampered_token = String::from_utf8(bytes).expect("base64 is ASCII");
        assert!(provider.verify(&tampered_token, NOW).is_err(), "{offset}: {tampered_token}");
    }

    for truncated_len in [0, 1, token.len() / 2, token.len() - 1] {
        assert!(provider.verify(&token[..truncated_len], NOW).is_err());
    }
    assert!(provider.verify(&format!("{token}.e30"), NOW).is_err());
    assert_eq!(provider.verify(&format!("Bearer {token}"), NOW), Err(JwtError::Malformed));
}

#[test]
fn jwt_sign_and_verify_round_trip_with_every_method() {
    // RSA keys are slow to generate, so all six RSA methods share the same two key pairs.
    let rsa_pairs = [generate_rsa_pair(), generate_rsa_pair()];
    for method in JwtSigningMethod::ALL {
        let directory = KeyDirectory::new();
        let name = method.name();
        let [key_pair, unrelated_pair] =
            rsa_pairs.each_ref().map(|rsa_pair| key_pair_for_method(method, rsa_pair));
        let private_path = directory.write_file("private", &key_pair.private_pem);
        let provider =
            load_jwt_provider(&format!("jwt,sign-method={name},priv-key={private_path},ttl=1m"))
                .expect(name);

        let token = provider.sign("älice \"&\"", 1 << 40, b"$2a$hash", NOW).expect(name);
        let claims = provider.verify(&token, NOW).expect(name);
        assert_eq!((&*claims.user, claims.revision), ("älice \"&\"", 1 << 40));
        assert_eq!(claims.password_fingerprint, Some(password_fingerprint(b"$2a$hash")));

        // The token expires after `ttl`, whether or not it is cached.
        let ttl = Duration::from_secs(60);
        assert!(provider.verify(&token, NOW + ttl - Duration::from_secs(1)).is_ok());
        assert_eq!(
            provider.verify(&token, NOW + ttl),
            Err(JwtError::Expired),
            "cached token expires"
        );
        provider.verified_tokens.write().clear();
        assert_eq!(provider.verify(&token, NOW + ttl), Err(JwtError::Expired));

        // The public key alone can verify but not sign. HMAC methods have no public key.
        if key_pair.public_pem.is_empty() {
            continue;
        }
        let public_path = directory.write_file("public", &key_pair.public_pem);
        let verifier = load_jwt_provider(&format!("jwt,sign-method={name},pub-key={public_path}"))
            .expect(name);
        assert_eq!(verifier.verify(&token, NOW), Ok(claims), "{name}: public key only");
        assert_eq!(verifier.sign("a", 1, b"", NOW), Err(JwtSignError::VerifyOnly));

        // If both keys are configured, they must match.
        let flag_with_both_keys =
            format!("jwt,sign-method={name},pub-key={public_path},priv-key={private_path}");
        assert!(load_jwt_provider(&flag_with_both_keys).expect(name).can_sign());
        directory.write_file("public", &unrelated_pair.public_pem);
        let error =
            load_jwt_provider(&flag_with_both_keys).expect_err("keys are from different pairs");
        assert_eq!(error.to_string(), "auth: public and private keys don't match", "{name}");
    }
}

#[test]
fn jwt_load_rejects_missing_or_unsuitable_keys() {
    let directory = KeyDirectory::new();
    let write_key = |name: &str, contents: &str| directory.write_file(name, contents);
    let rsa_pair = generate_rsa_pair();
    let ecdsa_pair = generate_ecdsa_pair(JwtSigningMethod::Es256);
    let ed25519_pair = generate_ed25519_pair();
    let load_error =
        |flag_value: String| load_jwt_provider(&flag_value).expect_err(&flag_value).to_string();

    for method in JwtSigningMethod::ALL.map(JwtSigningMethod::name) {
        assert_eq!(load_error(format!("jwt,sign-method={method}")), "auth: missing key data");
        let missing_file_error =
            load_error(format!("jwt,sign-method={method},priv-key=/does/not/exist"));
        assert_eq!(missing_file_error, "auth: invalid auth options");
    }

    let secret_path = write_key("secret", "x");
    let public_only_error = load_error(format!("jwt,sign-method=HS256,pub-key={secret_path}"));
    assert_eq!(public_only_error, "auth: missing key data");

    let ecdsa_path = write_key("ec", &ecdsa_pair.private_pem);
    for (method, file, expected_error) in [
        ("RS256", &secret_path, NOT_PEM_ERROR),
        ("RS256", &ecdsa_path, "key is not a valid RSA private key"),
        ("ES384", &ecdsa_path, "key is not a valid ECDSA private key"),
        ("EdDSA", &ecdsa_path, "key is not a valid Ed25519 private key"),
        ("ES256", &write_key("rsa", &rsa_pair.private_pem), "key is not a valid ECDSA private key"),
        (
            "RS256",
            &write_key("ed", &ed25519_pair.private_pem),
            "key is not a valid RSA private key",
        ),
    ] {
        let error = load_error(format!("jwt,sign-method={method},priv-key={file}"));
        assert!(error.starts_with(expected_error), "{method} {file}: {error}");
        let public_key_error = load_error(format!("jwt,sign-method={method},pub-key={file}"));
        assert!(public_key_error.contains("key"), "{public_key_error}");
    }
}

#[test]
fn jwt_load_skips_ec_parameters_block() {
    let directory = KeyDirectory::new();
    let key_pair = generate_ecdsa_pair(JwtSigningMethod::Es256);
    let pem = format!("{}{}", encode_pem("EC PARAMETERS", &[6, 1, 1]), key_pair.private_pem);
    let key_path = directory.write_file("parameters", pem);

    assert!(load_jwt_provider(&format!("jwt,sign-method=ES256,priv-key={key_path}")).is_ok());
}

const NOT_PEM_ERROR: &str = "invalid key: Key must be a PEM encoded PKCS1 or PKCS8 key";

/// Builds a token with an arbitrary header and claims, signed with HMAC-SHA256.
fn sign_hs256(secret: &[u8], header: &str, claims: &str) -> String {
    let signing_input = format!(
        "{}.{}",
        base64::encode_url(header.as_bytes()),
        base64::encode_url(claims.as_bytes())
    );
    let signature =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signing_input.as_bytes());
    format!("{signing_input}.{}", base64::encode_url(signature.as_ref()))
}

const HS256_HEADER: &str = r#"{"alg":"HS256","typ":"JWT"}"#;
const ALICE_CLAIMS: &str = r#"{"username":"alice","revision":7,"exp":4102444800}"#;

#[test]
fn jwt_verify_rejects_algorithm_confusion_and_unsigned_tokens() {
    let directory = KeyDirectory::new();
    let key_pair = generate_rsa_pair();
    let public_path = directory.write_file("public", &key_pair.public_pem);
    let rsa_provider = load_jwt_provider(&format!("jwt,sign-method=RS256,pub-key={public_path}"))
        .expect("key is valid");

    // Algorithm confusion: sign with the RSA public key as the HMAC secret. Many libraries once
    // accepted such tokens.
    for secret in [key_pair.public_pem.as_bytes(), key_pair.public_pem.trim_end().as_bytes()] {
        assert_eq!(
            rsa_provider.verify(&sign_hs256(secret, HS256_HEADER, ALICE_CLAIMS), NOW),
            Err(JwtError::WrongSigningMethod)
        );
        let mislabeled_token = sign_hs256(secret, r#"{"alg":"RS256"}"#, ALICE_CLAIMS);
        assert_eq!(rsa_provider.verify(&mislabeled_token, NOW), Err(JwtError::InvalidSignature));
    }

    let hmac_provider = load_hs256_provider(&directory);
    for alg in ["none", "None", "NONE", "nOnE", "hs256", "HS384", "", "HS256 "] {
        let header = format!(r#"{{"alg":"{alg}"}}"#);
        for provider in [&rsa_provider, &hmac_provider] {
            assert_eq!(
                provider.verify(&sign_hs256(b"s", &header, ALICE_CLAIMS), NOW),
                Err(JwtError::WrongSigningMethod)
            );
            let token = sign_hs256(b"s", &header, ALICE_CLAIMS);
            let (signing_input, _) = token.rsplit_once('.').expect("token has three segments");
            assert_eq!(
                provider.verify(&format!("{signing_input}."), NOW),
                Err(JwtError::WrongSigningMethod),
                "{alg}"
            );
            assert!(provider.verify(signing_input, NOW).is_err());
        }
    }

    for header in ["{}", r#"{"alg":1}"#, r#"{"alg":null}"#, r#"{"alg":["HS256"]}"#] {
        assert_eq!(
            hmac_provider.verify(&sign_hs256(b"s", header, ALICE_CLAIMS), NOW),
            Err(JwtError::WrongSigningMethod)
        );
    }

    let token = hs256_token(ALICE_CLAIMS);
    let (signing_input, _) = token.rsplit_once('.').expect("token has three segments");
    for signature in ["", "AA", &base64::encode_url(&[0; 32])] {
        let unsigned_token = format!("{signing_input}.{signature}");
        assert_eq!(
            hmac_provider.verify(&unsigned_token, NOW),
            Err(JwtError::InvalidSignature),
            "{signature:?}"
        );
    }
}

fn hs256_token(claims: &str) -> String {
    sign_hs256(b"s", HS256_HEADER, claims)
}

/// Loads an HS256 provider with the secret that `hs256_token` signs with.
fn load_hs256_provider(directory: &KeyDirectory) -> JwtProvider {
    let secret_path = directory.write_file("secret", "s");
    load_jwt_provider(&format!("jwt,sign-method=HS256,priv-key={secret_path}"))
        .expect("key is valid")
}

/// If `alg` is repeated, the last value counts.
#[test]
fn jwt_verification_ignores_header_fields_other_than_alg() {
    let directory = KeyDirectory::new();
    let provider = load_hs256_provider(&directory);

    for header in [
        r#"{"alg":"HS256"}"#,
        r#"{"alg":"HS256","typ":"at+jwt"}"#,
        r#"{"alg":"HS256","typ":7,"kid":"../../etc/passwd","jku":"http://evil.example"}"#,
        r#"{"alg":"none","alg":"HS256"}"#,
    ] {
        assert!(provider.verify(&sign_hs256(b"s", header, ALICE_CLAIMS), NOW).is_ok(), "{header}");
    }
}

#[test]
fn jwt_verify_checks_exp_and_nbf_like_etcd() {
    let directory = KeyDirectory::new();
    let provider = load_hs256_provider(&directory);
    let now_secs = NOW.as_secs();
    let verify_with_claims = |extra_claims: String| {
        let base_claims = r#""username":"alice","revision":7"#;
        let token = hs256_token(&format!("{{{base_claims}{extra_claims}}}"));
        provider.verify(&token, NOW).map(|claims| claims.revision)
    };

    assert_eq!(verify_with_claims(String::new()), Ok(7), "etcd does not require exp");
    assert_eq!(verify_with_claims(r#","exp":0"#.into()), Ok(7), "golang-jwt ignores a zero exp");

    for (name, seconds, expected) in [
        ("exp", now_secs, Err(JwtError::Expired)),
        ("exp", now_secs - 1, Err(JwtError::Expired)),
        ("exp", now_secs + 1, Ok(7)),
        ("nbf", now_secs, Ok(7)),
        ("nbf", now_secs + 1, Err(JwtError::NotYetValid)),
        ("iat", now_secs + 1000, Ok(7)),
    ] {
        assert_eq!(
            verify_with_claims(format!(r#","{name}":{seconds}"#)),
            expected,
            "{name} {seconds}"
        );
        assert_eq!(
            verify_with_claims(format!(r#","{name}":{seconds}.4"#)),
            expected,
            "{name} {seconds}.4"
        );
    }

    assert_eq!(
        verify_with_claims(r#","exp":"4102444800""#.into()),
        Err(JwtError::InvalidClaimType)
    );
    assert_eq!(verify_with_claims(r#","nbf":null"#.into()), Err(JwtError::InvalidClaimType));
    assert_eq!(verify_with_claims(r#","exp":-5"#.into()), Err(JwtError::Expired));
}

#[test]
fn jwt_verify_parses_username_and_revision_like_etcd() {
    let directory = KeyDirectory::new();
    let provider = load_hs256_provider(&directory);

    for (claims, expected) in [
        (r#"{"revision":7}"#, Err(JwtError::NoUser)),
        (r#"{"username":7,"revision":7}"#, Err(JwtError::NoUser)),
        (r#"{"username":"a"}"#, Err(JwtError::NoRevision)),
        (r#"{"username":"a","revision":"7"}"#, Err(JwtError::NoRevision)),
        (r#"{"username":"a","revision":-1}"#, Ok(0)),
        (r#"{"username":"a","revision":1e300}"#, Ok(u64::MAX)),
        (r#"{"username":"a","revision":7.9}"#, Ok(7)),
        ("[]", Err(JwtError::Malformed)),
        ("", Err(JwtError::Malformed)),
        ("null", Err(JwtError::Malformed)),
    ] {
        let result = provider.verify(&hs256_token(claims), NOW).map(|claims| claims.revision);
        assert_eq!(result, expected, "{claims}");
    }
}

#[test]
fn jwt_verify_accepts_long_tokens_and_rejects_malformed_tokens() {
    let directory = KeyDirectory::new();
    let provider = load_hs256_provider(&directory);

    let groups = "a".repeat(30_000);
    let long_token =
        hs256_token(&format!(r#"{{"username":"a","revision":1,"groups":"{groups}"}}"#));
    assert_eq!(provider.verify(&long_token, NOW).expect("token is valid").user, "a");

    let nested_claims = format!(r#"{{"username":"a","revision":1,"x":{}}}"#, "[".repeat(2000));
    assert_eq!(provider.verify(&hs256_token(&nested_claims), NOW), Err(JwtError::Malformed));

    for token in ["", ".", "..", "...", "a.b.c", "e30.e30.", "\u{0}.\u{0}.\u{0}"] {
        assert!(provider.verify(token, NOW).is_err(), "{token:?}");
    }
}

#[test]
fn verified_token_cache_is_bounded() {
    let directory = KeyDirectory::new();
    let provider = load_hs256_provider(&directory);

    for revision in 0..2 * JWTS_CACHED_MAX {
        let token = hs256_token(&format!(r#"{{"username":"a","revision":{revision}}}"#));
        assert_eq!(provider.verify(&token, NOW).map(|claims| claims.revision), Ok(revision as u64));
    }

    assert!(provider.verified_tokens.read().len() <= JWTS_CACHED_MAX);
}

#[test]
fn jwt_key_reload_keeps_old_tokens_valid_until_expiry() {
    let directory = KeyDirectory::new();
    let old_pair = generate_ecdsa_pair(JwtSigningMethod::Es256);
    let new_pair = generate_ecdsa_pair(JwtSigningMethod::Es256);
    let private_path = directory.write_file("private", &old_pair.private_pem);
    let public_path = directory.write_file("public", &old_pair.public_pem);
    let flag_value =
        format!("jwt,sign-method=ES256,pub-key={public_path},priv-key={private_path},ttl=1m");
    let provider = load_jwt_provider(&flag_value).expect("keys are valid");
    let time_after_secs = |secs| NOW + Duration::from_secs(secs);
    let old_token = provider.sign("alice", 7, b"", NOW).expect("signing succeeds");

    // With only one of the two files replaced, the old keys stay in use.
    directory.write_file("private", &new_pair.private_pem);
    provider.reload_changed_keys(|| time_after_secs(1));
    assert!(provider.verify(&old_token, time_after_secs(1)).is_ok());

    // Once both files are replaced, new tokens are signed with the new key.
    directory.write_file("public", &new_pair.public_pem);
    provider.reload_changed_keys(|| time_after_secs(2));
    let new_token = provider.sign("alice", 8, b"", time_after_secs(2)).expect("signing succeeds");
    assert!(provider.verify(&old_token, time_after_secs(3)).is_ok(), "existing tokens stay valid");
    assert_eq!(
        load_jwt_provider(&flag_value)
            .expect("keys are valid")
            .verify(&old_token, time_after_secs(3)),
        Err(JwtError::InvalidSignature)
    );
    assert!(
        load_jwt_provider(&flag_value)
            .expect("keys are valid")
            .verify(&new_token, time_after_secs(3))
            .is_ok()
    );
    assert!(provider.verify(&new_token, time_after_secs(3)).is_ok());
    assert_eq!(provider.verify(&old_token, time_after_secs(60)), Err(JwtError::Expired));

    // A token forged with the previous key must not outlive the tokens issued before the reload.
    let stolen_key_path = directory.write_file("thief", &old_pair.private_pem);
    let attacker =
        load_jwt_provider(&format!("jwt,sign-method=ES256,priv-key={stolen_key_path},ttl=1m"))
            .expect("key is valid");
    let forged_token =
        attacker.sign("root", 9, b"", time_after_secs(30)).expect("signing succeeds");
    assert_eq!(
        provider.verify(&forged_token, time_after_secs(30)),
        Err(JwtError::InvalidSignature)
    );
    let short_lived_token =
        attacker.sign("root", 9, b"", time_after_secs(2)).expect("signing succeeds");
    assert!(provider.verify(&short_lived_token, time_after_secs(4)).is_ok());
    assert!(provider.verify(&short_lived_token, time_after_secs(63)).is_err());

    // Rewriting a file with the same content has no effect.
    directory.write_file("public", &new_pair.public_pem);
    provider.reload_changed_keys(|| time_after_secs(5));
    assert!(provider.verify(&new_token, time_after_secs(5)).is_ok());
    let previous_key_expiry = provider.keys.load().previous.as_ref().map(|key| key.expires_at_secs);
    assert_eq!(previous_key_expiry, Some(time_after_secs(63).as_secs()));
}
