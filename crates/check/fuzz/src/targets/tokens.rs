//! Target for credentials of clients: headers, simple tokens, signed tokens, logins.
//!
//! The first byte selects the kind. Only issued tokens may be accepted, and of signed claims only
//! the signed content.

use std::sync::OnceLock;
use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use bytes::Bytes;
use mainstay_client_api::fuzz_targets;
use mainstay_credentials::{Jwt, SimpleTokens, TokenKind, fingerprint, token_index};
use mainstay_proto::{Message as _, descriptors, etcdserverpb as pb};
use mainstay_types::base64;
use serde_json::Value;

use crate::Target;
use crate::pieces::Kind;

pub(crate) const TARGET: Target = Target { name: "tokens", seeds, run };

const SECRET: &[u8] = b"a secret of thirty-two bytes, hm";
const SIMPLE: &str = "abcdefghijklmnop.17";
/// Time of day in all tests.
const NOW: Duration = Duration::from_secs(1_700_000_000);
const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";

/// Token providers, and the tokens that they have issued.
struct Issuers {
    simple: SimpleTokens,
    signers: [Jwt; 2],
    signed: [String; 2],
}

fn issuers() -> &'static Issuers {
    static ISSUERS: OnceLock<Issuers> = OnceLock::new();
    ISSUERS.get_or_init(|| {
        let simple = SimpleTokens::new(Duration::from_secs(60));
        simple.issue("alice", SIMPLE, NOW);
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key");
        let der = pair.to_pkcs8v1().expect("a document");
        let mut text = Vec::new();
        base64::encode_into(der.as_ref(), &mut text);
        let lines = text.chunks(64).collect::<Vec<_>>().join(&b'\n');
        let ends = |word: &str| format!("-----{word} PRIVATE KEY-----\n").into_bytes();
        let pem = [ends("BEGIN"), lines, b"\n".to_vec(), ends("END")].concat();
        let signers = [signer("HS256", SECRET), signer("ES256", &pem)];
        let signed = [&signers[0], &signers[1]]
            .map(|jwt| jwt.sign("alice", 7, b"hash", NOW).expect("a private key"));
        Issuers { simple, signers, signed }
    })
}

fn signer(method: &str, key: &[u8]) -> Jwt {
    let path = tempfile::NamedTempFile::new().expect("a temporary file").into_temp_path();
    std::fs::write(&path, key).expect("the temporary directory takes a file");
    let text = format!("jwt,sign-method={method},priv-key={}", path.display());
    let Ok((TokenKind::Jwt(options), _)) = TokenKind::parse(&text, |_| None) else {
        panic!("{text} is understood")
    };
    Jwt::load(options).expect("a key")
}

fn seeds() -> Vec<Vec<u8>> {
    let headers = "authorization: Bearer a.1\ntoken: b.2\ngrpc-metadata-token: c.3\n\
                   cookie: x=y; token=d.4\nsec-websocket-protocol: Bearer, e.5\n\
                   grpcgateway-accept: no\ngrpc-metadata-authorization: f.6";
    let claims = r#"{"alg":"HS256","typ":"JWT"}{"username":"alice","revision":7,
        "exp":1700000300,"nbf":1.6e9,"mainstay_password":"x"}"#;
    let other = r#"{"alg":"HS256"}{"username":"a\u0000","revision":-1e300,"exp":0}"#;
    let login = pb::AuthenticateRequest { name: "alice".into(), password: "p:\u{e9}".into() };
    let seed = |kind: u8, text: &[u8]| [&[kind], text].concat();
    let signed = issuers().signed.iter().map(|token| seed(1, token.as_bytes()));
    let others = [
        seed(0, headers.as_bytes()),
        seed(1, SIMPLE.as_bytes()),
        seed(2, claims.as_bytes()),
        seed(2, other.as_bytes()),
        seed(3, &login.encode_to_vec()),
        seed(4, br#"{"name":"alice","password":"p:\u00e9"}"#),
    ];
    signed.chain(others).collect()
}

fn run(input: &[u8]) -> u64 {
    let Some((which, rest)) = input.split_first() else { return 0 };
    let mut kind = Kind::default();
    kind.add(u64::from(which % 5));
    match which % 5 {
        0 => headers(rest, &mut kind),
        1 => token(&String::from_utf8_lossy(rest), &mut kind),
        2 => claims(rest, &mut kind),
        3 => login(rest, &mut kind),
        _ => {
            let request = descriptors::call(LOGIN).expect("a call").input();
            match mainstay_proto_json::read(&request, rest, 4_096) {
                Ok(message) => login(&message, &mut kind),
                Err(error) => kind.add_text(&error.to_string()),
            }
        }
    }
    kind.end()
}

/// Checks the credentials from headers. The token must be in one of the headers, and certificates
/// do not count behind the gateway.
fn headers(text: &[u8], kind: &mut Kind) {
    let lines = text.split(|byte| *byte == b'\n');
    let pairs = lines.filter_map(|line| {
        let colon = line.iter().position(|byte| *byte == b':')?;
        Some((&line[..colon], line[colon + 1..].trim_ascii()))
    });
    let pairs: Vec<(&[u8], &[u8])> = pairs.collect();
    for api in fuzz_targets::Api::ALL {
        let (token, certificate) = fuzz_targets::credentials(api, &pairs);
        kind.add(u64::from(token.is_some()) << 1 | u64::from(certificate));
        assert!(!certificate || api == fuzz_targets::Api::Grpc);
        let Some(token) = token.filter(|token| !token.is_empty()) else { continue };
        let contains_token =
            |value: &[u8]| value.windows(token.len()).any(|at| at == token.as_bytes());
        assert!(pairs.iter().any(|(_, value)| contains_token(value)), "{token:?} is in none");
        self::token(&token, kind);
    }
}

fn token(token: &str, kind: &mut Kind) {
    let known = issuers();
    let simple = known.simple.user_of(token, NOW);
    assert_eq!(simple.is_some(), token == SIMPLE, "{token:?}");
    kind.add(token_index(token).map_or(0, |index| 1 + u64::from(index > 17)));
    assert!(!fingerprint(token).contains(token) || token.len() < 6, "{token:?} can be read");
    for (jwt, signed) in known.signers.iter().zip(&known.signed) {
        match jwt.verify(token, NOW) {
            Ok(_) => assert_eq!(token, signed, "nobody has signed it"),
            Err(refusal) => kind.add_text(&refusal.to_string()),
        }
    }
}

/// Checks a signed token. The input is its header and its claims, and the signature is valid.
fn claims(text: &[u8], kind: &mut Kind) {
    let end = text.iter().position(|byte| *byte == b'}').map_or(0, |at| at + 1);
    let (header, claims) = text.split_at(end);
    let part = |bytes: &[u8]| {
        let mut text = Vec::new();
        base64::encode_into(bytes, &mut text);
        let text = String::from_utf8(text).expect("letters");
        text.trim_end_matches('=').replace('+', "-").replace('/', "_")
    };
    let text = format!("{}.{}", part(header), part(claims));
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET);
    let signed = format!("{text}.{}", part(hmac::sign(&key, text.as_bytes()).as_ref()));
    match issuers().signers[0].verify(&signed, NOW) {
        Err(refusal) => kind.add_text(&refusal.to_string()),
        Ok(verified) => {
            let parsed: Value = serde_json::from_slice(claims).expect("it was read");
            assert_eq!(parsed["username"].as_str(), Some(&*verified.user));
            let exp = parsed["exp"].as_f64().filter(|exp| *exp != 0.0);
            assert!(exp.is_none_or(|exp| exp > NOW.as_secs_f64()), "{exp:?} is over");
            kind.add(
                u64::from(verified.revision > 7) << 1 | u64::from(verified.password.is_some()),
            );
        }
    }
}

/// Checks a login, as a protobuf message and as JSON.
fn login(message: &[u8], kind: &mut Kind) {
    match pb::AuthenticateRequest::decode(Bytes::copy_from_slice(message)) {
        Err(error) => kind.add_text(&error.to_string()),
        Ok(request) => {
            let again = pb::AuthenticateRequest::decode(Bytes::from(request.encode_to_vec()));
            assert_eq!(again.as_ref(), Ok(&request));
            kind.add(
                u64::from(request.name.is_empty()) << 1 | u64::from(request.password.is_empty()),
            );
        }
    }
}
