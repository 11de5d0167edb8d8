//! Attacks on passwords and tokens.

use std::fs;
use std::time::{Duration, Instant};

use mainstay_end_to_end::EtcdKind;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::grpc::{GrpcClient, block_on_with_timeout};
use mainstay_testing::{TIMEOUT, http, is_soak};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};

use super::report_if;
use crate::attacks::Vulnerabilities;
use crate::attacks::client::CommonCalls as _;
use crate::attacks::target::{AttackTarget, SECRET_KEY, add_user, log_in, password_for};

const AUTHENTICATE_PATH: &str = "/etcdserverpb.Auth/Authenticate";

/// Encodes bytes in URL-safe base64 without padding.
fn encode_base64url(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let mut padded_chunk = [0; 3];
        padded_chunk[..chunk.len()].copy_from_slice(chunk);
        let bits = u32::from_be_bytes([0, padded_chunk[0], padded_chunk[1], padded_chunk[2]]);
        for n in 0..=chunk.len() {
            text.push(char::from(ALPHABET[(bits >> (18 - 6 * n)) as usize & 63]));
        }
    }
    text
}

fn encode_jwt(header: &str, claims: &str, sign: impl FnOnce(&str) -> Vec<u8>) -> String {
    let signing_input =
        format!("{}.{}", encode_base64url(header.as_bytes()), encode_base64url(claims.as_bytes()));
    let signature = encode_base64url(&sign(&signing_input));
    format!("{signing_input}.{signature}")
}

fn sign_hs256(secret: &str, text: &str) -> Vec<u8> {
    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, secret.as_bytes());
    aws_lc_rs::hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

/// Returns JWTs for root that can be built without the private key, each with a description.
fn forge_jwts(public_pem: &str) -> Vec<(&'static str, String)> {
    // The tokens expire on 2100-01-01.
    let expiry_secs: u64 = 4_102_444_800;
    let claims = format!(r#"{{"username":"root","revision":{AUTH_REVISION},"exp":{expiry_secs}}}"#);
    let header_for = |algorithm: &str| format!(r#"{{"alg":"{algorithm}","typ":"JWT"}}"#);
    let forge_hs256 =
        |secret: &str| encode_jwt(&header_for("HS256"), &claims, |text| sign_hs256(secret, text));

    vec![
        ("alg none", encode_jwt(&header_for("none"), &claims, |_| Vec::new())),
        ("alg None", encode_jwt(&header_for("None"), &claims, |_| Vec::new())),
        ("no signature", encode_jwt(&header_for("ES256"), &claims, |_| Vec::new())),
        ("a signature of zeros", encode_jwt(&header_for("ES256"), &claims, |_| vec![0; 64])),
        ("HS256 with the public key", forge_hs256(public_pem)),
        ("HS256 with the trimmed key", forge_hs256(public_pem.trim())),
        ("HS256 without a key", forge_hs256("")),
        ("a malformed header", encode_jwt("[]", &claims, |_| vec![0; 64])),
        ("malformed claims", encode_jwt(&header_for("ES256"), "7", |_| vec![0; 64])),
        ("an oversized token", "a".repeat(60_000)),
        ("dots", "..".to_owned()),
    ]
}

/// Sends forged and expired JWTs to a member that signs its tokens with ES256.
pub(crate) fn use_invalid_jwts(kind: EtcdKind) -> Vulnerabilities {
    let directory = mainstay_end_to_end::TestDirectory::new("holes-keys");
    let key_pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    let public_key_path = directory.path().join("pub.pem");
    let private_key_path = directory.path().join("priv.pem");
    fs::write(&public_key_path, key_pair.public_key_pem()).expect("the file is accessible");
    fs::write(&private_key_path, key_pair.serialize_pem()).expect("the file is accessible");

    let flag = format!(
        "--auth-token=jwt,sign-method=ES256,pub-key={},priv-key={},ttl=2s",
        public_key_path.display(),
        private_key_path.display()
    );
    let target = AttackTarget::with_auth(kind, "jwt", &[&flag]);

    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let client = target.connect().await;
        for (description, token) in &forge_jwts(&key_pair.public_key_pem()) {
            for token in [token.clone(), format!("Bearer {token}")] {
                let response = client.with_token(&token).get(SECRET_KEY).await;
                report_if(&mut findings, response.is_ok(), || {
                    format!("{description} is accepted as root")
                });
            }
        }

        // Retry, because on a busy machine the two-second token may expire before its first use.
        let deadline = Instant::now() + TIMEOUT;
        let mut root = target.connect_as("root").await;
        while !root.get(SECRET_KEY).await.is_ok() {
            assert!(Instant::now() < deadline, "a valid token must be accepted");
            root = target.connect_as("root").await;
        }

        let mut has_expired = false;
        while Instant::now() < deadline && !has_expired {
            has_expired = !root.get(SECRET_KEY).await.is_ok();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        report_if(&mut findings, !has_expired, || "an expired token is accepted".to_owned());
        findings
    })
}

/// The auth revision in forged tokens. It is close to the revision after
/// [`AttackTarget::with_auth`], so that the tokens are not rejected merely for being outdated.
const AUTH_REVISION: u64 = 12;

/// Timeout of a request with an invalid token.
const INVALID_TOKEN_TIMEOUT: Duration = Duration::from_secs(20);

/// Tries guessed, truncated and invalidated simple tokens, and checks that tokens are unique.
pub(crate) fn guess_simple_tokens(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "simple", &[]);
    block_on_with_timeout(async {
        let mut findings = Vec::new();
        let root = target.connect_as("root").await;
        let client = target.connect().await;

        let valid_token = root.token().to_owned();
        let (random_part, index) = valid_token.split_once('.').expect("a token and an index");
        let mut guesses: Vec<String> = vec![
            random_part.to_owned(),
            format!(".{index}"),
            format!("{random_part}."),
            format!("{random_part}.0"),
            format!("{random_part}.{}", u64::MAX),
            format!("{}.{index}", random_part.to_ascii_uppercase()),
            format!("{valid_token} "),
            format!("{valid_token}.1"),
        ];
        for n in 0..26 {
            let last_letter = char::from(b'a' + n);
            guesses.push(format!("{}{last_letter}.{index}", &random_part[..random_part.len() - 1]));
        }
        guesses.retain(|guess| *guess != valid_token);

        for guess in guesses {
            let attacker = client.with_token(&guess);
            let Ok(response) =
                tokio::time::timeout(INVALID_TOKEN_TIMEOUT, attacker.get(SECRET_KEY)).await
            else {
                findings
                    .push(format!("{guess:?} gets no response within {INVALID_TOKEN_TIMEOUT:?}"));
                continue;
            };
            report_if(&mut findings, response.is_ok(), || {
                format!("{guess:?} is accepted in place of {valid_token:?}")
            });
        }

        // Compare only the random parts, because the index alone makes every token unique.
        let mut random_parts = vec![random_part.to_owned()];
        for _ in 0..20 {
            let alice = log_in(&client, "alice").await;
            let (random_part, _) = alice.token().split_once('.').expect("a token and an index");
            random_parts.push(random_part.to_owned());
        }
        random_parts.sort_unstable();
        random_parts.dedup();
        report_if(&mut findings, random_parts.len() != 21, || {
            "two tokens have the same random part".to_owned()
        });

        findings.extend(use_invalidated_tokens(&root, &client).await);
        findings
    })
}

async fn add_user_with_root_role(root: &GrpcClient, name: &str) {
    add_user(root, name).await;
    let grant_request = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
    let path = "/etcdserverpb.Auth/UserGrantRole";
    let _: pb::AuthUserGrantRoleResponse = root.call(path, &grant_request).await.ok();
}

/// Uses old tokens after a password change, and after a user was deleted and recreated.
async fn use_invalidated_tokens(root: &GrpcClient, client: &GrpcClient) -> Vulnerabilities {
    let mut findings = Vec::new();
    for name in ["dave", "erin"] {
        add_user_with_root_role(root, name).await;
    }

    let dave = log_in(client, "dave").await;
    let erin = log_in(client, "erin").await;
    assert!(dave.get(SECRET_KEY).await.is_ok());
    assert!(erin.get(SECRET_KEY).await.is_ok());

    let change_request = pb::AuthUserChangePasswordRequest {
        name: "dave".into(),
        password: "another".into(),
        ..Default::default()
    };
    let path = "/etcdserverpb.Auth/UserChangePassword";
    let _: pb::AuthUserChangePasswordResponse = root.call(path, &change_request).await.ok();

    let delete_request = pb::AuthUserDeleteRequest { name: "erin".into() };
    let _: pb::AuthUserDeleteResponse =
        root.call("/etcdserverpb.Auth/UserDelete", &delete_request).await.ok();

    // The recreated user may read the key, so only an invalid token can make the read fail.
    add_user_with_root_role(root, "erin").await;
    assert!(log_in(client, "erin").await.get("k1").await.is_ok());

    for (client, event) in [(dave, "the password changed"), (erin, "the user was recreated")] {
        let response = client.get("k1").await;
        report_if(&mut findings, response.is_ok(), || format!("a token is accepted after {event}"));
    }
    findings
}

/// Number of failed logins that are measured for each user name.
const LOGINS_PER_USER: usize = 15;

/// The CPU time and latency of the failed logins for one user name.
#[derive(Clone, Copy, Debug)]
struct LoginTiming {
    /// CPU time that the member spent on all logins, in clock ticks.
    cpu_ticks: u64,
    /// Duration of the quickest login.
    min_duration: Duration,
}

/// The duration of a login must not reveal whether the user exists. A low bcrypt cost would
/// hide the difference, so the member runs with etcd's default cost.
pub(crate) fn measure_login_timing(kind: EtcdKind) -> Vulnerabilities {
    let target = AttackTarget::with_auth(kind, "time", &["--bcrypt-cost=10"]);
    let mut findings = Vec::new();
    let mut login_timings = [LoginTiming { cpu_ticks: 0, min_duration: Duration::MAX }; 3];

    // Interleave the user names, so that a load spike on the machine slows all of them.
    for attempt in 0..LOGINS_PER_USER {
        // Each attempt has its own timeout, because together they may take minutes under load.
        block_on_with_timeout(async {
            let client = target.connect().await;
            for (name, timing) in
                ["alice", "nobody-of-this-name", ""].into_iter().zip(&mut login_timings)
            {
                let password = format!("wrong {attempt}");
                let request = pb::AuthenticateRequest { name: name.into(), password };
                let start_time = Instant::now();
                let ticks_before = target.member.cpu_ticks();
                let response = client.call(AUTHENTICATE_PATH, &request).await;
                timing.min_duration = start_time.elapsed().min(timing.min_duration);
                timing.cpu_ticks += target.member.cpu_ticks() - ticks_before;
                report_if(&mut findings, response.is_ok(), || {
                    format!("{name:?} logs in with a wrong password")
                });
            }
        });
    }

    // Skipping bcrypt for unknown users would change the time by far more than a factor of three.
    // A busy machine can distort wall-clock time that much too, so only soak runs compare it.
    let [known_user_timing, unknown_user_timing, _] = login_timings;
    assert!(known_user_timing.cpu_ticks > 0, "the kernel counts no processor time");
    let cpu_time_differs = known_user_timing.cpu_ticks > unknown_user_timing.cpu_ticks * 3
        || unknown_user_timing.cpu_ticks > known_user_timing.cpu_ticks * 3;
    let duration_differs = known_user_timing.min_duration > unknown_user_timing.min_duration * 3
        || unknown_user_timing.min_duration > known_user_timing.min_duration * 3;
    report_if(&mut findings, cpu_time_differs || (is_soak() && duration_differs), || {
        format!(
            "a failed login costs {known_user_timing:?} if the user exists, \
                     else {unknown_user_timing:?}"
        )
    });
    findings
}

/// Sends passwords, tokens and values, and searches the log and debug endpoints for them.
pub(crate) fn search_outputs_for_secrets(kind: EtcdKind) -> Vulnerabilities {
    const PASSWORD: &str = "canary-password-41";
    const TOKEN: &str = "canarytokencanar.4";
    const VALUE: &str = "canary-value-41";

    let target = AttackTarget::with_auth(kind, "outputs", &["--log-level=debug"]);
    let root_token = block_on_with_timeout(async {
        let root = target.connect_as("root").await;
        let client = target.connect().await;
        let add_request = pb::AuthUserAddRequest {
            name: "dave".into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse =
            root.call("/etcdserverpb.Auth/UserAdd", &add_request).await.ok();

        let change_request = pb::AuthUserChangePasswordRequest {
            name: "dave".into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        let path = "/etcdserverpb.Auth/UserChangePassword";
        let _: pb::AuthUserChangePasswordResponse = root.call(path, &change_request).await.ok();

        for name in ["dave", "root", "nobody"] {
            let request = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
            client.call(AUTHENTICATE_PATH, &request).await;
        }
        for token in [TOKEN, "Bearer canary"] {
            client.with_token(token).get(SECRET_KEY).await;
        }

        assert!(root.put("canary", VALUE).await.is_ok());
        // The value is too large, so that the member replies with an error.
        root.put("canary", &VALUE.repeat(150_000)).await;
        root.token().to_owned()
    });

    let endpoint = target.member.endpoint();
    let body = format!(r#"{{"name":"dave","password":"{PASSWORD}"}}"#);
    // The response is irrelevant. Only what the member logs about the request matters.
    let _ = http::request(&endpoint, "POST", "/v3/auth/authenticate", &[], body.as_bytes());

    let mut outputs = vec![("the log".to_owned(), target.member.log())];
    for path in ["/metrics", "/debug/vars", "/debug/requests", "/debug/pprof/cmdline", "/health"] {
        outputs.push((path.to_owned(), target.member.http_get(path).unwrap_or_default()));
    }

    let mut findings = Vec::new();
    let root_password = password_for("root");
    let secrets = [PASSWORD, TOKEN, VALUE, &root_password, &root_token];
    for (source, text) in outputs {
        for secret in secrets {
            report_if(&mut findings, text.contains(secret), || {
                format!("{secret:?} appears in {source}")
            });
        }
    }
    findings
}
