//! Fuzzes client credentials: headers, simple tokens, JWTs and `Authenticate` requests.
//!
//! The first byte selects which of these the input is. Only tokens that were issued may be
//! accepted, and a verified JWT must yield exactly the claims that were signed.

use std::sync::OnceLock;
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use bytes::Bytes;
use mainstay_client_api::fuzz_targets;
use mainstay_credentials::{
    JwtProvider, SimpleTokens, TokenKind, parse_token_log_index, token_fingerprint,
};
use mainstay_limits::ClientLimits;
use mainstay_proto::{Message as _, descriptors, etcdserverpb as pb};
use mainstay_types::base64;
use serde_json::Value;

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "tokens", seed_inputs, run_input };

const HMAC_SECRET: &[u8] = b"a secret of thirty-two bytes, hm";
const SIMPLE_TOKEN: &str = "abcdefghijklmnop.17";
/// The fixed wall-clock time at which tokens are issued and verified.
const NOW: Duration = Duration::from_secs(1_700_000_000);
const AUTHENTICATE_RPC: &str = "/etcdserverpb.Auth/Authenticate";

/// Token providers, and the tokens that they have issued.
struct TokenIssuers {
    simple_tokens: SimpleTokens,
    signers: [JwtProvider; 2],
    signed_tokens: [String; 2],
}

fn token_issuers() -> &'static TokenIssuers {
    static ISSUERS: OnceLock<TokenIssuers> = OnceLock::new();
    ISSUERS.get_or_init(|| {
        let simple_tokens = SimpleTokens::new(Duration::from_secs(60), ClientLimits::for_tests());
        simple_tokens.issue("alice", SIMPLE_TOKEN, NOW);

        let key_pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING)
            .expect("the key type is supported");
        let der = key_pair.to_pkcs8v1().expect("the key can be serialized");
        let mut base64_key = Vec::new();
        base64::encode_into(der.as_ref(), &mut base64_key);
        let lines = base64_key.chunks(64).collect::<Vec<_>>().join(&b'\n');
        let pem_boundary =
            |keyword: &str| format!("-----{keyword} PRIVATE KEY-----\n").into_bytes();
        let pem = [pem_boundary("BEGIN"), lines, b"\n".to_vec(), pem_boundary("END")].concat();

        let signers = [load_jwt_signer("HS256", HMAC_SECRET), load_jwt_signer("ES256", &pem)];
        let signed_tokens = [&signers[0], &signers[1]]
            .map(|jwt| jwt.sign("alice", 7, b"hash", NOW).expect("the signer has a private key"));
        TokenIssuers { simple_tokens, signers, signed_tokens }
    })
}

fn load_jwt_signer(method: &str, key: &[u8]) -> JwtProvider {
    let path =
        tempfile::NamedTempFile::new().expect("a temporary file can be created").into_temp_path();
    std::fs::write(&path, key).expect("the temporary file is writable");

    let auth_token_flag = format!("jwt,sign-method={method},priv-key={}", path.display());
    let Ok((TokenKind::Jwt(options), _)) = TokenKind::parse(&auth_token_flag, |_| None) else {
        panic!("cannot parse {auth_token_flag}")
    };
    JwtProvider::load(options).expect("the key type is supported")
}

fn seed_inputs() -> Vec<Vec<u8>> {
    let headers = "authorization: Bearer a.1\ntoken: b.2\ngrpc-metadata-token: c.3\n\
                   cookie: x=y; token=d.4\nsec-websocket-protocol: Bearer, e.5\n\
                   grpcgateway-accept: no\ngrpc-metadata-authorization: f.6";
    let claims = r#"{"alg":"HS256","typ":"JWT"}{"username":"alice","revision":7,
        "exp":1700000300,"nbf":1.6e9,"mainstay_password":"x"}"#;
    let extreme_claims = r#"{"alg":"HS256"}{"username":"a\u0000","revision":-1e300,"exp":0}"#;
    let login = pb::AuthenticateRequest { name: "alice".into(), password: "p:\u{e9}".into() };

    let make_seed = |mode: u8, text: &[u8]| [&[mode], text].concat();
    let jwt_seeds =
        token_issuers().signed_tokens.iter().map(|token| make_seed(1, token.as_bytes()));
    let other_seeds = [
        make_seed(0, headers.as_bytes()),
        make_seed(1, SIMPLE_TOKEN.as_bytes()),
        make_seed(2, claims.as_bytes()),
        make_seed(2, extreme_claims.as_bytes()),
        make_seed(3, &login.encode_to_vec()),
        make_seed(4, br#"{"name":"alice","password":"p:\u00e9"}"#),
    ];
    jwt_seeds.chain(other_seeds).collect()
}

fn run_input(input: &[u8]) -> u64 {
    let Some((mode, rest)) = input.split_first() else { return 0 };
    let mut outcome = OutcomeHasher::default();
    outcome.add(u64::from(mode % 5));

    match mode % 5 {
        0 => check_headers(rest, &mut outcome),
        1 => check_token(&String::from_utf8_lossy(rest), &mut outcome),
        2 => check_jwt_claims(rest, &mut outcome),
        3 => check_authenticate_request(rest, &mut outcome),
        _ => {
            let descriptor =
                descriptors::method_descriptor(AUTHENTICATE_RPC).expect("the RPC exists").input();
            match mainstay_proto_json::json_to_proto(&descriptor, rest, 4_096) {
                Ok(message) => check_authenticate_request(&message, &mut outcome),
                Err(error) => outcome.add_text(&error.to_string()),
            }
        }
    }
    outcome.finish()
}

/// Extracts credentials from headers. Any token must come from one of the headers, and a client
/// certificate must not authenticate requests made through the gateway.
fn check_headers(text: &[u8], outcome: &mut OutcomeHasher) {
    let headers: Vec<(&[u8], &[u8])> = text
        .split(|byte| *byte == b'\n')
        .filter_map(|line| {
            let colon_offset = line.iter().position(|byte| *byte == b':')?;
            Some((&line[..colon_offset], line[colon_offset + 1..].trim_ascii()))
        })
        .collect();

    for protocol in fuzz_targets::ClientProtocol::ALL {
        let (token, accepts_certificate) = fuzz_targets::extract_credentials(protocol, &headers);
        outcome.add(u64::from(token.is_some()) << 1 | u64::from(accepts_certificate));
        assert!(!accepts_certificate || protocol == fuzz_targets::ClientProtocol::Grpc);

        let Some(token) = token.filter(|token| !token.is_empty()) else { continue };
        let contains_token =
            |value: &[u8]| value.windows(token.len()).any(|window| window == token.as_bytes());
        assert!(
            headers.iter().any(|(_, value)| contains_token(value)),
            "{token:?} is not in any header"
        );
        check_token(&token, outcome);
    }
}

fn check_token(token: &str, outcome: &mut OutcomeHasher) {
    let issuers = token_issuers();
    let user = issuers.simple_tokens.authenticate(token, NOW);
    assert_eq!(user.is_some(), token == SIMPLE_TOKEN, "{token:?}");
    outcome.add(parse_token_log_index(token).map_or(0, |index| 1 + u64::from(index > 17)));
    assert!(
        !token_fingerprint(token).contains(token) || token.len() < 6,
        "the fingerprint reveals {token:?}"
    );

    for (signer, signed_token) in issuers.signers.iter().zip(&issuers.signed_tokens) {
        match signer.verify(token, NOW) {
            Ok(_) => assert_eq!(token, signed_token, "a forged token was accepted"),
            Err(error) => outcome.add_text(&error.to_string()),
        }
    }
}

/// Treats `text` as a JWT header followed by claims, signs them correctly, and verifies the token.
fn check_jwt_claims(text: &[u8], outcome: &mut OutcomeHasher) {
    let header_len = text.iter().position(|byte| *byte == b'}').map_or(0, |offset| offset + 1);
    let (header, claims) = text.split_at(header_len);
    let encode_base64url = |bytes: &[u8]| {
        let mut text = Vec::new();
        base64::encode_into(bytes, &mut text);
        let text = String::from_utf8(text).expect("base64 is ASCII");
        text.trim_end_matches('=').replace('+', "-").replace('/', "_")
    };

    let signing_input = format!("{}.{}", encode_base64url(header), encode_base64url(claims));
    let key = hmac::Key::new(hmac::HMAC_SHA256, HMAC_SECRET);
    let signed_token = format!(
        "{signing_input}.{}",
        encode_base64url(hmac::sign(&key, signing_input.as_bytes()).as_ref())
    );

    match token_issuers().signers[0].verify(&signed_token, NOW) {
        Err(error) => outcome.add_text(&error.to_string()),
        Ok(verified_claims) => {
            let json_claims: Value =
                serde_json::from_slice(claims).expect("verified claims are valid JSON");
            assert_eq!(json_claims["username"].as_str(), Some(&*verified_claims.user));
            let expiry = json_claims["exp"].as_f64().filter(|expiry| *expiry != 0.0);
            assert!(
                expiry.is_none_or(|expiry| expiry > NOW.as_secs_f64()),
                "accepted a token that expired at {expiry:?}"
            );
            outcome.add(
                u64::from(verified_claims.revision > 7) << 1
                    | u64::from(verified_claims.password_fingerprint.is_some()),
            );
        }
    }
}

/// Decodes an `AuthenticateRequest` and asserts that it round-trips.
fn check_authenticate_request(message: &[u8], outcome: &mut OutcomeHasher) {
    match pb::AuthenticateRequest::decode(Bytes::copy_from_slice(message)) {
        Err(error) => outcome.add_text(&error.to_string()),
        Ok(request) => {
            let decoded_request =
                pb::AuthenticateRequest::decode(Bytes::from(request.encode_to_vec()));
            assert_eq!(decoded_request.as_ref(), Ok(&request));
            outcome.add(
                u64::from(request.name.is_empty()) << 1 | u64::from(request.password.is_empty()),
            );
        }
    }
}
