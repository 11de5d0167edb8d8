//! Signed tokens: Mainstay and etcd 3.5.16 accept each other's tokens with equal keys, and refuse
//! the same options. Also tests changes of passwords and keys.

use std::path::Path;
use std::time::Instant;

use mainstay_client::{Client, Login, Options};
use mainstay_interop::{Directory, Kind, Member, Start};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, http};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::disk_slow::event_loop;
use crate::patient;

/// Sends a POST, with a token unless it is empty. Returns status and body.
fn post(member: &Member, token: &str, path: &str, body: &Value) -> (u16, Value) {
    let headers = if token.is_empty() { vec![] } else { vec![("Authorization", token)] };
    let path = format!("/v3/{path}");
    let body = body.to_string();
    let response = http::request(&member.endpoint(), "POST", &path, &headers, body.as_bytes());
    let response = response.expect("an answer");
    let mut answer = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
    // Debian's build of 3.5 has the text of an error once, Mainstay and the etcd project's build
    // twice.
    if let Some(fields) = answer.as_object_mut()
        && fields.get("error") == fields.get("message")
    {
        fields.remove("error");
    }
    (response.status, answer)
}

fn post_ok(member: &Member, token: &str, path: &str, body: &Value) -> Value {
    let (status, answer) = post(member, token, path, body);
    assert_eq!(status, 200, "{path} {body}: {answer}");
    answer
}

fn put(member: &Member, token: &str) -> (u16, Value) {
    let (status, mut answer) =
        post(member, token, "kv/put", &json!({"key": "YQ==", "value": "MQ=="}));
    if let Some(answer) = answer.as_object_mut() {
        answer.remove("header");
    }
    (status, answer)
}

fn log_in(member: &Member, name: &str, password: &str) -> (u16, Value) {
    post(member, "", "auth/authenticate", &json!({"name": name, "password": password}))
}

fn token_of(member: &Member, name: &str, password: &str) -> String {
    let (status, answer) = log_in(member, name, password);
    assert_eq!(status, 200, "{answer}");
    answer["token"].as_str().expect("a token").to_owned()
}

/// Creates equal users in equal order, so that the auth revisions are equal, too.
fn set_up(member: &Member) {
    for name in ["root", "alice"] {
        post_ok(
            member,
            "",
            "auth/user/add",
            &json!({"name": name, "password": format!("canary-of-{name}")}),
        );
    }
    post_ok(member, "", "auth/user/grant", &json!({"user": "root", "role": "root"}));
    post_ok(member, "", "auth/enable", &json!({}));
}

/// Makes a private key that both support, and its public key.
fn key_pair(directory: &Path, method: &str) -> [String; 2] {
    let [private, public] =
        ["private", "public"].map(|half| directory.join(format!("{method}.{half}")));
    let algorithm = match method {
        "ES256" => &rcgen::PKCS_ECDSA_P256_SHA256,
        "ES384" => &rcgen::PKCS_ECDSA_P384_SHA384,
        "EdDSA" => &rcgen::PKCS_ED25519,
        _ => &rcgen::PKCS_RSA_SHA256,
    };
    if method.starts_with("HS") {
        std::fs::write(&private, "a secret of forty bytes or so, no newline").expect("written");
    } else {
        let pair = rcgen::KeyPair::generate_for(algorithm).expect("a key");
        std::fs::write(&private, pair.serialize_pem()).expect("written");
        std::fs::write(&public, pair.public_key_pem()).expect("written");
    }
    [private, public].map(|path| path.display().to_string())
}

fn flag(method: &str, keys: &str) -> String {
    format!("--auth-token=jwt,sign-method={method},{keys},ttl=10m")
}

#[test]
fn tokens_are_good_on_both_sides() {
    let directory = Directory::new("jwt-both");
    let base = |kind| {
        Start::new(kind, &directory.path().join(format!("{kind:?}.etcd"))).flag("--bcrypt-cost=4")
    };
    let ours = base(Kind::Ours);
    let theirs = base(Kind::Real);
    let mut fresh = true;
    for method in ["HS256", "HS512", "RS256", "RS512", "PS256", "PS384", "ES256", "ES384"] {
        let [private, _] = key_pair(directory.path(), method);
        let flag = flag(method, &format!("priv-key={private}"));
        let Some(real) = theirs.clone().flag(&flag).run() else { return };
        let own = ours.clone().flag(&flag).run().expect("ours is never missing");
        if fresh {
            [&own, &real].iter().for_each(|member| set_up(member));
            fresh = false;
        }
        let tokens = [&own, &real].map(|member| token_of(member, "root", "canary-of-root"));
        for (maker, token) in ["ours", "theirs"].into_iter().zip(&tokens) {
            for (reader, member) in [("ours", &own), ("theirs", &real)] {
                assert_eq!(put(member, token).0, 200, "{method}: of {maker} at {reader}");
            }
            // 3.5.16 does not accept the prefix `Bearer` yet.
            assert_eq!(put(&own, &format!("Bearer {token}")).0, 200, "{method}: of {maker}");
            let broken = format!("{}{}", &token[..token.len() - 4], "AAAA");
            let refusals = [&own, &real].map(|member| put(member, &broken));
            assert_eq!(refusals[0], refusals[1], "{method}: of {maker}, broken");
            assert_eq!(refusals[0].0, 401);
        }
        [own, real].into_iter().for_each(Member::stop);
    }
}

#[test]
fn a_change_makes_tokens_old_on_both_sides() {
    let directory = Directory::new("jwt-old");
    let [private, public] = key_pair(directory.path(), "ES256");
    let start = |kind: Kind, keys: &str| {
        let data = directory.path().join(format!("{kind:?}.etcd"));
        Start::new(kind, &data).flag("--bcrypt-cost=4").flag(&flag("ES256", keys))
    };
    let keys = format!("priv-key={private},pub-key={public}");
    let Some(real) = start(Kind::Real, &keys).run() else { return };
    let own = start(Kind::Ours, &keys).run().expect("ours is never missing");
    let both = [&own, &real];
    both.iter().for_each(|member| set_up(member));
    let old = both.map(|member| token_of(member, "root", "canary-of-root"));
    for member in both {
        post_ok(member, &old[0], "auth/role/add", &json!({"name": "r"}));
    }
    let refused = both.map(|member| put(member, &old[1]));
    assert_eq!(refused[0], refused[1]);
    assert_eq!(refused[0].0, 400, "{:?}", refused[0]);
    assert!(refused[0].1.to_string().contains("revision of auth store is old"), "{:?}", refused[0]);
    // On both sides, a token of root stays valid after root has changed users.
    for member in both {
        post_ok(member, &old[0], "auth/role/list", &json!({}));
    }
    // After a change of root's own password, etcd still accepts the old token.
    let change = json!({"name": "root", "password": "another"});
    for member in both {
        post_ok(member, &old[0], "auth/user/changepw", &change);
    }
    let list = both.map(|member| post(member, &old[0], "auth/role/list", &json!({})).0);
    assert_eq!(list, [401, 200], "a token of ours goes with the password that it was given for");
    let theirs = post(&own, &old[1], "auth/role/list", &json!({})).0;
    assert_eq!(theirs, 200, "of etcd's tokens nobody knows");
    assert_eq!(log_in(&own, "root", "canary-of-root").0, 400);
    let new = token_of(&own, "root", "another");
    assert_eq!(put(&own, &new).0, 200);
    // A member without the private key accepts tokens but issues none.
    own.stop();
    let readers = start(Kind::Ours, &format!("pub-key={public}"));
    let own = readers.run().expect("ours is never missing");
    assert_eq!(put(&own, &new).0, 200);
    let (status, answer) = log_in(&own, "root", "another");
    assert_eq!(answer["message"], "auth: token signing attempted with verify-only key");
    assert_eq!(status, 500);
    [own, real].into_iter().for_each(Member::stop);
}

#[test]
fn options_that_are_wrong_stop_both() {
    let directory = Directory::new("jwt-options");
    let [private, _] = key_pair(directory.path(), "ES256");
    let [other, public] = key_pair(directory.path(), "RS256");
    for (n, (options, words)) in [
        ("jwt", "auth: invalid auth options"),
        ("jwt,sign-method=RS257", "auth: invalid auth options"),
        ("jwt,sign-method=ES256", "auth: missing key data"),
        ("jwt,sign-method=HS256", "auth: missing key data"),
        ("jwt,sign-method=none", "unsupported signing method: *jwt.signingMethodNone"),
        ("jwt,sign-method=ES256,priv-key=/does/not/exist", "auth: invalid auth options"),
        ("jwt,sign-method=ES256,priv-key", "auth: invalid auth options"),
        ("jwt,sign-method=ES256,ttl=x", "auth: invalid auth options"),
        (&format!("jwt,sign-method=RS256,priv-key={private}"), ""),
        (&format!("jwt,sign-method=ES256,priv-key={other}"), ""),
        (&format!("jwt,sign-method=ES256,pub-key={public}"), ""),
        ("basic", "auth: invalid auth options"),
        ("simple,a", "auth: invalid auth options"),
    ]
    .into_iter()
    .enumerate()
    {
        for kind in [Kind::Ours, Kind::Real] {
            let data = directory.path().join(format!("{n}-{kind:?}"));
            let start = Start::new(kind, &data).flag(&format!("--auth-token={options}"));
            let Some(mut command) = start.command() else { return };
            let output = command.output().expect("it starts");
            let told = String::from_utf8_lossy(&output.stderr);
            assert!(!output.status.success(), "{kind:?} {options}");
            assert!(told.contains(words), "{kind:?} {options}: {told}");
            let secret = std::fs::read_to_string(&private).expect("a key");
            let line = secret.lines().nth(1).expect("a line of the key");
            assert!(!told.contains(line), "{kind:?} {options}: {told}");
            assert!(kind == Kind::Real || !data.join("member").exists(), "{options}: founded");
        }
    }
}

#[test]
fn a_key_file_that_hangs_stops_no_request() {
    let directory = Directory::new("jwt-hangs");
    let [private, _] = key_pair(directory.path(), "HS256");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4");
    let member = start.flag(&flag("HS256", &format!("priv-key={private}"))).run().expect("ours");
    set_up(&member);
    std::fs::remove_file(&private).expect("removed");
    assert!(std::process::Command::new("mkfifo").arg(&private).status().expect("runs").success());
    // The pipe opens once the member reads it, and that read then hangs.
    let writer = std::thread::spawn(|| std::fs::File::create(private).expect("opens"));
    let is_served = || put(&member, &token_of(&member, "root", "canary-of-root")).0 == 200;
    mainstay_testing::until("the member reads the pipe", || is_served() && writer.is_finished());
    assert!(is_served());
    member.stop();
}

#[test]
fn keys_change_while_it_runs() {
    let directory = Directory::new("jwt-keys");
    let [private, public] = key_pair(directory.path(), "ES256");
    let keys = format!("priv-key={private},pub-key={public}");
    let member = Start::new(Kind::Ours, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4")
        .flag(&flag("ES256", &keys))
        .run()
        .expect("ours is never missing");
    set_up(&member);
    let old = token_of(&member, "root", "canary-of-root");
    key_pair(directory.path(), "ES256");
    let patience = Instant::now() + TIMEOUT;
    while !member.log().contains("the token keys") {
        assert!(Instant::now() < patience, "not read again:\n{}", member.log());
        token_of(&member, "root", "canary-of-root");
    }
    let new = token_of(&member, "root", "canary-of-root");
    for token in [&old, &new] {
        assert_eq!(put(&member, token).0, 200, "tokens that were given stay good");
    }
    let start = member.start().clone();
    member.stop();
    let member = start.run().expect("it ran before");
    assert_eq!(put(&member, &old).0, 401, "a restart forgets the key that is gone");
    assert_eq!(put(&member, &new).0, 200);
    member.stop();
}

#[test]
fn logins_fail_without_a_token_provider() {
    let directory = Directory::new("jwt-none");
    for kind in [Kind::Ours, Kind::Real] {
        let start = Start::new(kind, &directory.path().join(format!("{kind:?}.etcd")));
        let start = start.flag("--auth-token=").flag("--bcrypt-cost=4");
        let Some(member) = start.run() else { return };
        set_up(&member);
        let (status, answer) = log_in(&member, "root", "canary-of-root");
        let said = answer["message"].as_str().unwrap_or_default();
        assert_eq!(
            (status, said),
            (400, "etcdserver: authentication failed, invalid user ID or password"),
            "{kind:?}"
        );
        assert_eq!(put(&member, "abcdefghijklmnop.1").0, 401, "{kind:?}");
        member.stop();
    }
}

/// Simple tokens: guessing passwords locks no user out. Guessed tokens are
/// refused. A change of the password invalidates the user's tokens.
#[test]
fn guessing_gets_nobody_in_and_locks_nobody_out() {
    let directory = Directory::new("guessing");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4");
    let member = start.run().expect("ours is never missing");
    set_up(&member);
    let token = token_of(&member, "root", "canary-of-root");
    let alice = token_of(&member, "alice", "canary-of-alice");
    for guess in 0..100 {
        assert_eq!(log_in(&member, "alice", &format!("guess {guess}")).0, 400);
    }
    assert_eq!(log_in(&member, "alice", "canary-of-alice").0, 200, "its owner gets in");
    assert_eq!(put(&member, &token).0, 200);
    let (letters, index) = token.split_once('.').expect("letters and an index");
    for guess in [
        format!("{}a.{index}", &letters[..15]),
        format!("{}.{index}", letters.to_uppercase()),
        format!("{letters}.{}", index.parse::<u64>().expect("a number") - 1),
        format!(".{index}"),
        format!("{letters}."),
        format!("{letters}.{index}.{index}"),
    ] {
        // A guess may equal the token by chance.
        if guess != token {
            assert_eq!(put(&member, &guess).0, 401, "{guess}");
        }
    }
    let change = json!({"name": "alice", "password": "canary-of-alice"});
    assert_eq!(post(&member, &alice, "auth/user/get", &json!({"name": "alice"})).0, 200);
    post_ok(&member, &token, "auth/user/changepw", &change);
    let reused = post(&member, &alice, "auth/user/get", &json!({"name": "alice"})).0;
    assert_eq!(reused, 401, "even if the password is the same again");
    member.stop();
}

/// Opens a keepalive stream for lease 7. Each call of the result renews the lease once, and returns
/// the error of the stream, or an empty text.
fn renewals(member: &Member, token: &str) -> impl FnMut() -> String + use<> {
    let options = Options { login: Some(Login::Token(token.to_owned())), ..patient::options() };
    let runtime = event_loop();
    let client =
        runtime.block_on(Client::connect(&member.endpoint(), &options)).expect("it serves");
    let (requests, receiver) = mpsc::unbounded_channel();
    let mut receiver = Some(UnboundedReceiverStream::new(receiver));
    let mut responses = None;
    move || {
        // A stream that has ended takes no request, and still has its error.
        let _ = requests.send(pb::LeaseKeepAliveRequest { id: 7 });
        let renewed = runtime.block_on(async {
            if let Some(receiver) = receiver.take() {
                responses = Some(client.lease().lease_keep_alive(receiver).await?.into_inner());
            }
            responses.as_mut().expect("the stream was opened").message().await
        });
        let ttl = renewed.map(|response| assert_eq!(response.expect("a response").ttl, 600));
        ttl.err().map(|status| status.message().to_owned()).unwrap_or_default()
    }
}

/// Returns a token as etcd signs it, which says nothing about the password.
fn without_mark(token: &str, key: &str) -> String {
    use mainstay_types::base64::{decode_url, encode_url};
    let parts: Vec<&str> = token.split('.').collect();
    let claims = decode_url(parts[1]).expect("base64");
    let mut claims: serde_json::Map<String, Value> = serde_json::from_slice(&claims).expect("JSON");
    claims.retain(|name, _| ["username", "revision", "exp"].contains(&name.as_str()));
    let text = format!("{}.{}", parts[0], encode_url(json!(claims).to_string().as_bytes()));
    let key = std::fs::read(key).expect("the key");
    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &key);
    format!("{text}.{}", encode_url(aws_lc_rs::hmac::sign(&key, text.as_bytes()).as_ref()))
}

#[test]
fn a_lease_outlives_changes_of_users_but_not_the_rights_of_its_own() {
    const DENIED: &str = "etcdserver: permission denied";
    const INVALID: &str = "etcdserver: invalid auth token";
    const OLD: &str = "etcdserver: revision of auth store is old";
    let directory = Directory::new("jwt-lease");
    let [key, _] = key_pair(directory.path(), "HS256");
    let start = Start::new(Kind::Ours, &directory.path().join("m.etcd")).flag("--bcrypt-cost=4");
    let member = start.flag(&flag("HS256", &format!("priv-key={key}"))).run().expect("ours");
    set_up(&member);
    let as_root = |path: &str, body: Value| {
        post_ok(&member, &token_of(&member, "root", "canary-of-root"), path, &body);
    };
    let role = || json!({"user": "alice", "name": "alice", "role": "a"});
    let account = || json!({"name": "alice", "password": "canary-of-alice"});
    as_root("auth/role/add", json!({"name": "a"}));
    as_root("auth/role/grant", json!({"name": "a", "perm": {"permType": "WRITE", "key": "YQ=="}}));
    as_root("lease/grant", json!({"ID": 7, "TTL": 600}));
    as_root("kv/put", json!({"key": "YQ==", "lease": 7}));
    // Each row has changes, and the errors of new streams with our token and with etcd's.
    for (round, (changes, of_stream, of_new_streams)) in [
        (vec![("auth/user/revoke", role())], DENIED, [DENIED, OLD]),
        (vec![("auth/user/changepw", account())], INVALID, [INVALID, OLD]),
        (
            vec![
                ("auth/user/delete", account()),
                ("auth/user/add", account()),
                ("auth/user/grant", role()),
            ],
            INVALID,
            [INVALID, OLD],
        ),
    ]
    .into_iter()
    .enumerate()
    {
        as_root("auth/user/grant", role());
        let token = token_of(&member, "alice", "canary-of-alice");
        let tokens = [token.clone(), without_mark(&token, &key)];
        let mut streams = tokens.each_ref().map(|token| renewals(&member, token));
        let mut renew = || streams.each_mut().map(|renew| renew());
        let renew_anew = || tokens.each_ref().map(|token| renewals(&member, token)());
        assert_eq!(renew(), ["", ""]);
        as_root("auth/user/add", json!({"name": format!("other{round}"), "password": "p"}));
        assert_eq!(renew(), ["", ""]);
        assert_eq!(renew_anew(), ["", OLD], "etcd's token may be of another password by now");
        changes.into_iter().for_each(|(path, body)| as_root(path, body));
        assert_eq!(renew(), [of_stream; 2], "round {round}");
        assert_eq!(renew_anew(), of_new_streams, "round {round}");
    }
}
