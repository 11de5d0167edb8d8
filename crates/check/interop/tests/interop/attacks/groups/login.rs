//! Attacks on passwords and tokens.

use std::fs;
use std::time::{Duration, Instant};

use mainstay_interop::Kind;
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, http, is_soak};
use rcgen::KeyPair;

use super::record_hole;
use crate::attacks::Holes;
use crate::attacks::client::{Client, with_timeout};
use crate::attacks::world::{HIDDEN, World, add_user, log_in, password};

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// Encodes bytes in URL-safe base64 without padding.
fn base64url(bytes: &[u8]) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let mut three = [0; 3];
        three[..chunk.len()].copy_from_slice(chunk);
        let bits = u32::from_be_bytes([0, three[0], three[1], three[2]]);
        for n in 0..=chunk.len() {
            text.push(char::from(LETTERS[(bits >> (18 - 6 * n)) as usize & 63]));
        }
    }
    text
}

fn token(header: &str, claims: &str, signature: impl FnOnce(&str) -> Vec<u8>) -> String {
    let signed = format!("{}.{}", base64url(header.as_bytes()), base64url(claims.as_bytes()));
    let signature = base64url(&signature(&signed));
    format!("{signed}.{signature}")
}

fn hmac(secret: &str, text: &str) -> Vec<u8> {
    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, secret.as_bytes());
    aws_lc_rs::hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

/// Forged tokens, against a member that signs with a private key.
pub(crate) fn signed(kind: Kind) -> Holes {
    let directory = mainstay_interop::Directory::new("holes-keys");
    let pair = KeyPair::generate().expect("a key");
    let public = directory.path().join("pub.pem");
    let private = directory.path().join("priv.pem");
    fs::write(&public, pair.public_key_pem()).expect("a file");
    fs::write(&private, pair.serialize_pem()).expect("a file");
    let flag = format!(
        "--auth-token=jwt,sign-method=ES256,pub-key={},priv-key={},ttl=2s",
        public.display(),
        private.display()
    );
    let world = World::guarded(kind, "jwt", &[&flag]);
    let pem = pair.public_key_pem();
    with_timeout(async {
        let mut holes = Vec::new();
        let client = world.client().await;
        let claims =
            |exp: u64| format!(r#"{{"username":"root","revision":{},"exp":{exp}}}"#, REVISION);
        let later = claims(4_102_444_800);
        let header = |alg: &str| format!(r#"{{"alg":"{alg}","typ":"JWT"}}"#);
        let forged = [
            ("alg none", token(&header("none"), &later, |_| Vec::new())),
            ("alg None", token(&header("None"), &later, |_| Vec::new())),
            ("no signature", token(&header("ES256"), &later, |_| Vec::new())),
            ("a signature of zeros", token(&header("ES256"), &later, |_| vec![0; 64])),
            ("HS256 with the public key", token(&header("HS256"), &later, |text| hmac(&pem, text))),
            (
                "HS256 with the trimmed key",
                token(&header("HS256"), &later, |text| hmac(pem.trim(), text)),
            ),
            ("HS256 without a key", token(&header("HS256"), &later, |text| hmac("", text))),
            ("a header that is none", token("[]", &later, |_| vec![0; 64])),
            ("claims that are none", token(&header("ES256"), "7", |_| vec![0; 64])),
            ("a token without end", "a".repeat(60_000)),
            ("dots", "..".to_owned()),
        ];
        for (what, token) in &forged {
            for token in [token.clone(), format!("Bearer {token}")] {
                let answer = client.with(&token).get(HIDDEN).await;
                record_hole(&mut holes, answer.is_ok(), || format!("{what} is taken for root"));
            }
        }
        // The token expires after two seconds, on a busy machine even before its first use.
        let deadline = Instant::now() + TIMEOUT;
        let mut root = world.user("root").await;
        while !root.get(HIDDEN).await.is_ok() {
            assert!(Instant::now() < deadline, "a sound token is good");
            root = world.user("root").await;
        }
        let mut is_over = false;
        while Instant::now() < deadline && !is_over {
            is_over = !root.get(HIDDEN).await.is_ok();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        record_hole(&mut holes, !is_over, || "a token that has expired is good".to_owned());
        holes
    })
}

/// Auth revision after [`World::guarded`]. Forged tokens have a similar one, so that they are not
/// refused for their age alone.
const REVISION: u64 = 12;

/// Timeout of a request with an invalid token.
const ANSWERED: Duration = Duration::from_secs(20);

/// Guessed and truncated tokens, and tokens that are no longer valid.
pub(crate) fn simple(kind: Kind) -> Holes {
    let world = World::guarded(kind, "simple", &[]);
    with_timeout(async {
        let mut holes = Vec::new();
        let root = world.user("root").await;
        let client = world.client().await;
        let good = root.token_text().to_owned();
        let (random, index) = good.split_once('.').expect("a token and an index");
        let mut guesses: Vec<String> = vec![
            random.to_owned(),
            format!(".{index}"),
            format!("{random}."),
            format!("{random}.0"),
            format!("{random}.{}", u64::MAX),
            format!("{}.{index}", random.to_ascii_uppercase()),
            format!("{good} "),
            format!("{good}.1"),
        ];
        for n in 0..26 {
            let last = char::from(b'a' + n);
            guesses.push(format!("{}{last}.{index}", &random[..random.len() - 1]));
        }
        guesses.retain(|guess| *guess != good);
        let mut tokens = vec![random.to_owned()];
        for guess in guesses {
            let shown = client.with(&guess);
            let Ok(answer) = tokio::time::timeout(ANSWERED, shown.get(HIDDEN)).await else {
                holes.push(format!("{guess:?} is not answered within {ANSWERED:?}"));
                continue;
            };
            record_hole(&mut holes, answer.is_ok(), || format!("{guess:?} is taken for {good:?}"));
        }
        for _ in 0..20 {
            tokens.push(log_in(&client, "alice").await.token_text().to_owned());
        }
        tokens.sort_unstable();
        tokens.dedup();
        record_hole(&mut holes, tokens.len() != 21, || "a token was given out twice".to_owned());
        holes.extend(void(&root, &client).await);
        holes
    })
}

/// Old tokens after a change of the password, and after a user was deleted and created again.
async fn void(root: &Client, client: &Client) -> Holes {
    let mut holes = Vec::new();
    for name in ["dave", "erin"] {
        add_user(root, name).await;
        let give = pb::AuthUserGrantRoleRequest { user: name.into(), role: "root".into() };
        let path = "/etcdserverpb.Auth/UserGrantRole";
        let _: pb::AuthUserGrantRoleResponse = root.request_ok(path, &give).await;
    }
    let dave = log_in(client, "dave").await;
    let erin = log_in(client, "erin").await;
    assert!(dave.get(HIDDEN).await.is_ok() && erin.get(HIDDEN).await.is_ok());
    let change = pb::AuthUserChangePasswordRequest {
        name: "dave".into(),
        password: "another".into(),
        ..Default::default()
    };
    let path = "/etcdserverpb.Auth/UserChangePassword";
    let _: pb::AuthUserChangePasswordResponse = root.request_ok(path, &change).await;
    let delete = pb::AuthUserDeleteRequest { name: "erin".into() };
    let _: pb::AuthUserDeleteResponse =
        root.request_ok("/etcdserverpb.Auth/UserDelete", &delete).await;
    add_user(root, "erin").await;
    for (client, when) in [(dave, "the password changed"), (erin, "the user was made again")] {
        let answer = client.get("k1").await;
        record_hole(&mut holes, answer.is_ok(), || format!("a token is good after {when}"));
    }
    holes
}

/// Number of logins of each kind.
const LOGINS: usize = 15;

/// Cost of the logins of one name.
#[derive(Clone, Copy, Debug)]
struct LoginCost {
    /// Processor time of the member during all logins, in clock ticks.
    ticks: u64,
    /// Duration of the quickest login.
    shortest: Duration,
}

/// The duration of a login must not reveal whether the user exists. The cost of passwords is etcd's
/// default, which determines the difference.
pub(crate) fn time(kind: Kind) -> Holes {
    let world = World::guarded(kind, "time", &["--bcrypt-cost=10"]);
    let mut holes = Vec::new();
    let mut costs = [LoginCost { ticks: 0, shortest: Duration::MAX }; 3];
    // The names take turns, so that a busy period of the machine slows all of them.
    for n in 0..LOGINS {
        // On a busy machine, all turns together may take minutes.
        with_timeout(async {
            let client = world.client().await;
            for (name, cost) in ["alice", "nobody-of-this-name", ""].into_iter().zip(&mut costs) {
                let wrong = format!("wrong {n}");
                let request = pb::AuthenticateRequest { name: name.into(), password: wrong };
                let begun = Instant::now();
                let ticks_before = world.member.cpu_ticks();
                let answer = client.call(AUTHENTICATE, &request).await;
                cost.shortest = begun.elapsed().min(cost.shortest);
                cost.ticks += world.member.cpu_ticks() - ticks_before;
                record_hole(&mut holes, answer.is_ok(), || {
                    format!("{name:?} logs in with a wrong password")
                });
            }
        });
    }
    // A factor of three is far below the effect of a password comparison. On a busy machine even
    // the shortest durations differ by more, so only soak runs compare them.
    let [known, unknown, _] = costs;
    assert!(known.ticks > 0, "the kernel counts no processor time");
    let work_differs = known.ticks > unknown.ticks * 3 || unknown.ticks > known.ticks * 3;
    let duration_differs =
        known.shortest > unknown.shortest * 3 || unknown.shortest > known.shortest * 3;
    record_hole(&mut holes, work_differs || (is_soak() && duration_differs), || {
        format!("a known user's wrong password takes {known:?}, an unknown user's {unknown:?}")
    });
    holes
}

/// Secrets in requests must appear only where they belong, and in no other output.
pub(crate) fn outputs(kind: Kind) -> Holes {
    const PASSWORD: &str = "canary-password-41";
    const TOKEN: &str = "canarytokencanar.4";
    const VALUE: &str = "canary-value-41";
    let world = World::guarded(kind, "outputs", &["--log-level=debug"]);
    let mut logged = Vec::new();
    with_timeout(async {
        let root = world.user("root").await;
        logged.push(root.token_text().to_owned());
        let client = world.client().await;
        let user = pb::AuthUserAddRequest {
            name: "dave".into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse = root.request_ok("/etcdserverpb.Auth/UserAdd", &user).await;
        let change = pb::AuthUserChangePasswordRequest {
            name: "dave".into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        let path = "/etcdserverpb.Auth/UserChangePassword";
        let _: pb::AuthUserChangePasswordResponse = root.request_ok(path, &change).await;
        for name in ["dave", "root", "nobody"] {
            let request = pb::AuthenticateRequest { name: name.into(), password: PASSWORD.into() };
            client.call(AUTHENTICATE, &request).await;
        }
        for token in [TOKEN, "Bearer canary"] {
            client.with(token).get(HIDDEN).await;
        }
        assert!(root.put("canary", VALUE).await.is_ok());
        // The value is too large, so that the member replies with an error.
        root.put("canary", &VALUE.repeat(150_000)).await;
    });
    let endpoint = world.member.endpoint();
    let body = format!(r#"{{"name":"dave","password":"{PASSWORD}"}}"#);
    // Only the traces of the request matter.
    let _ = http::request(&endpoint, "POST", "/v3/auth/authenticate", &[], body.as_bytes());
    let mut outputs = vec![("the log".to_owned(), world.member.log())];
    for path in ["/metrics", "/debug/vars", "/debug/requests", "/debug/pprof/cmdline", "/health"] {
        outputs.push((path.to_owned(), world.member.http_get(path).unwrap_or_default()));
    }
    let mut holes = Vec::new();
    let own = password("root");
    let secrets = [PASSWORD, TOKEN, VALUE, &own, &logged[0]];
    for (place, text) in outputs {
        for secret in secrets {
            record_hole(&mut holes, text.contains(secret), || {
                format!("{secret:?} stands in {place}")
            });
        }
    }
    holes
}
