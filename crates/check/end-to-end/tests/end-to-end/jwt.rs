//! Tests JWT authentication. Given the same keys, Mainstay and upstream must accept each other's
//! tokens and reject the same options. Password changes and key rotation are covered as well.

use std::path::Path;
use std::time::Instant;

use mainstay_client::{Client, ClientCredentials, ClientOptions};
use mainstay_end_to_end::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory};
use mainstay_proto::etcdserverpb as pb;
use mainstay_testing::{TIMEOUT, http};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::disk_slow::current_thread_runtime;
use crate::long_timeouts;

/// Sends a POST to the JSON gateway, with `token` unless it is empty. Returns the status and body.
fn post(member: &StandaloneMember, token: &str, path: &str, body: &Value) -> (u16, Value) {
    let headers = if token.is_empty() { vec![] } else { vec![("Authorization", token)] };
    let path = format!("/v3/{path}");
    let body = body.to_string();
    let response = http::request(&member.endpoint(), "POST", &path, &headers, body.as_bytes())
        .expect("the request succeeds");

    let mut response_body = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
    // Mainstay and the official 3.5 builds repeat `message` as `error`. etcd 3.7 does not.
    if let Some(fields) = response_body.as_object_mut()
        && fields.get("error") == fields.get("message")
    {
        fields.remove("error");
    }
    (response.status, response_body)
}

fn post_ok(member: &StandaloneMember, token: &str, path: &str, body: &Value) -> Value {
    let (status, response) = post(member, token, path, body);
    assert_eq!(status, 200, "{path} {body}: {response}");
    response
}

/// Puts a key, and returns the status and the body without its member-specific header.
fn put(member: &StandaloneMember, token: &str) -> (u16, Value) {
    let (status, mut response) =
        post(member, token, "kv/put", &json!({"key": "YQ==", "value": "MQ=="}));
    if let Some(fields) = response.as_object_mut() {
        fields.remove("header");
    }
    (status, response)
}

fn log_in(member: &StandaloneMember, name: &str, password: &str) -> (u16, Value) {
    post(member, "", "auth/authenticate", &json!({"name": name, "password": password}))
}

fn fetch_token(member: &StandaloneMember, name: &str, password: &str) -> String {
    let (status, response) = log_in(member, name, password);
    assert_eq!(status, 200, "{response}");
    response["token"].as_str().expect("a token").to_owned()
}

/// Creates `root` and `alice`, and enables authentication. The fixed order gives every member the
/// same auth revision.
fn enable_auth(member: &StandaloneMember) {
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

/// Writes new keys for the signing `method`, and returns the paths of the private and the public
/// key. HMAC methods have only a private key.
fn write_key_pair(directory: &Path, method: &str) -> [String; 2] {
    let [private_key_path, public_key_path] =
        ["private", "public"].map(|extension| directory.join(format!("{method}.{extension}")));
    let algorithm = match method {
        "ES256" => &rcgen::PKCS_ECDSA_P256_SHA256,
        "ES384" => &rcgen::PKCS_ECDSA_P384_SHA384,
        "EdDSA" => &rcgen::PKCS_ED25519,
        _ => &rcgen::PKCS_RSA_SHA256,
    };

    if method.starts_with("HS") {
        std::fs::write(&private_key_path, "a secret of forty bytes or so, no newline")
            .expect("write the file");
    } else {
        let key_pair = rcgen::KeyPair::generate_for(algorithm).expect("generate a key");
        std::fs::write(&private_key_path, key_pair.serialize_pem()).expect("write the file");
        std::fs::write(&public_key_path, key_pair.public_key_pem()).expect("write the file");
    }
    [private_key_path, public_key_path].map(|path| path.display().to_string())
}

fn jwt_flag(method: &str, key_options: &str) -> String {
    format!("--auth-token=jwt,sign-method={method},{key_options},ttl=10m")
}

#[test]
#[ignore = "needs upstream etcd"]
fn jwt_tokens_are_interchangeable_with_upstream() {
    let directory = TestDirectory::new("jwt-both");
    let build_spec = |kind| {
        LaunchSpec::new(kind, &directory.path().join(format!("{kind:?}.etcd")))
            .flag("--bcrypt-cost=4")
    };
    let mainstay_spec = build_spec(EtcdKind::Mainstay);
    let upstream_spec = build_spec(EtcdKind::Upstream);

    let mut needs_setup = true;
    for method in ["HS256", "HS512", "RS256", "RS512", "PS256", "PS384", "ES256", "ES384"] {
        let [private_key_path, _] = write_key_pair(directory.path(), method);
        let token_flag = jwt_flag(method, &format!("priv-key={private_key_path}"));
        let upstream = upstream_spec.clone().flag(&token_flag).run();
        let mainstay = mainstay_spec.clone().flag(&token_flag).run();
        if needs_setup {
            enable_auth(&mainstay);
            enable_auth(&upstream);
            needs_setup = false;
        }

        let tokens =
            [&mainstay, &upstream].map(|member| fetch_token(member, "root", "canary-of-root"));
        for (issuer, token) in ["Mainstay", "upstream"].into_iter().zip(&tokens) {
            for (verifier, member) in [("Mainstay", &mainstay), ("upstream", &upstream)] {
                assert_eq!(put(member, token).0, 200, "{method}: from {issuer} to {verifier}");
                let (bearer_status, _) = put(member, &format!("Bearer {token}"));
                assert_eq!(bearer_status, 200, "{method}: from {issuer} to {verifier}");
            }

            let forged_token = format!("{}{}", &token[..token.len() - 4], "AAAA");
            let (status, response) = put(&mainstay, &forged_token);
            assert_eq!(
                (status, response),
                put(&upstream, &forged_token),
                "{method}: forged from {issuer}"
            );
            assert_eq!(status, 401);
        }

        mainstay.stop();
        upstream.stop();
    }
}

#[test]
#[ignore = "needs upstream etcd"]
fn jwt_becomes_stale_after_auth_change() {
    let directory = TestDirectory::new("jwt-old");
    let [private_key_path, public_key_path] = write_key_pair(directory.path(), "ES256");
    let build_spec = |kind: EtcdKind, key_options: &str| {
        let data_dir = directory.path().join(format!("{kind:?}.etcd"));
        LaunchSpec::new(kind, &data_dir)
            .flag("--bcrypt-cost=4")
            .flag(&jwt_flag("ES256", key_options))
    };

    let key_options = format!("priv-key={private_key_path},pub-key={public_key_path}");
    let upstream = build_spec(EtcdKind::Upstream, &key_options).run();
    let mainstay = build_spec(EtcdKind::Mainstay, &key_options).run();
    let members = [&mainstay, &upstream];
    enable_auth(&mainstay);
    enable_auth(&upstream);
    let [mainstay_token, upstream_token] =
        members.map(|member| fetch_token(member, "root", "canary-of-root"));

    // Adding a role raises the auth revision, so both servers reject a put with an older token.
    for member in members {
        post_ok(member, &mainstay_token, "auth/role/add", &json!({"name": "r"}));
    }
    let [mainstay_result, upstream_result] = members.map(|member| put(member, &upstream_token));
    assert_eq!(mainstay_result, upstream_result);
    let (status, response) = mainstay_result;
    assert_eq!(status, 400, "{response}");
    assert!(response.to_string().contains("revision of auth store is old"), "{response}");

    // Both servers still accept root's older token for administrative requests.
    for member in members {
        post_ok(member, &mainstay_token, "auth/role/list", &json!({}));
    }

    // After root's password changes, only upstream still accepts that token.
    let password_change = json!({"name": "root", "password": "another"});
    for member in members {
        post_ok(member, &mainstay_token, "auth/user/changepw", &password_change);
    }
    let statuses =
        members.map(|member| post(member, &mainstay_token, "auth/role/list", &json!({})).0);
    assert_eq!(statuses, [401, 200], "Mainstay binds its tokens to the password");
    let (status, _) = post(&mainstay, &upstream_token, "auth/role/list", &json!({}));
    assert_eq!(status, 200, "upstream tokens are not bound to a password");

    assert_eq!(log_in(&mainstay, "root", "canary-of-root").0, 400);
    let new_token = fetch_token(&mainstay, "root", "another");
    assert_eq!(put(&mainstay, &new_token).0, 200);

    // A member without the private key accepts tokens but issues none.
    mainstay.stop();
    let verify_only_spec = build_spec(EtcdKind::Mainstay, &format!("pub-key={public_key_path}"));
    let mainstay = verify_only_spec.run();
    assert_eq!(put(&mainstay, &new_token).0, 200);
    let (status, response) = log_in(&mainstay, "root", "another");
    assert_eq!(response["message"], "auth: token signing attempted with verify-only key");
    assert_eq!(status, 500);

    mainstay.stop();
    upstream.stop();
}

fn check_invalid_auth_token_options(kind: EtcdKind) {
    let directory = TestDirectory::new("jwt-options");
    let [ecdsa_private_key, _] = write_key_pair(directory.path(), "ES256");
    let [rsa_private_key, rsa_public_key] = write_key_pair(directory.path(), "RS256");
    let cases = [
        ("jwt", "auth: invalid auth options"),
        ("jwt,sign-method=RS257", "auth: invalid auth options"),
        ("jwt,sign-method=ES256", "auth: missing key data"),
        ("jwt,sign-method=HS256", "auth: missing key data"),
        ("jwt,sign-method=none", "unsupported signing method: *jwt.signingMethodNone"),
        ("jwt,sign-method=ES256,priv-key=/does/not/exist", "auth: invalid auth options"),
        ("jwt,sign-method=ES256,priv-key", "auth: invalid auth options"),
        ("jwt,sign-method=ES256,ttl=x", "auth: invalid auth options"),
        (&format!("jwt,sign-method=RS256,priv-key={ecdsa_private_key}"), ""),
        (&format!("jwt,sign-method=ES256,priv-key={rsa_private_key}"), ""),
        (&format!("jwt,sign-method=ES256,pub-key={rsa_public_key}"), ""),
        ("basic", "auth: invalid auth options"),
        ("simple,a", "auth: invalid auth options"),
    ];

    for (index, (options, expected_error)) in cases.into_iter().enumerate() {
        let data_dir = directory.path().join(format!("{index}-{kind:?}"));
        let spec = LaunchSpec::new(kind, &data_dir).flag(&format!("--auth-token={options}"));
        let process = spec.spawn();
        let status = process.wait_for_exit();
        let stderr = process.log();
        assert!(!status.success(), "{kind:?} {options}");
        assert!(stderr.contains(expected_error), "{kind:?} {options}: {stderr}");

        // The error must not leak the key, and Mainstay must fail before it writes any data.
        let key_pem = std::fs::read_to_string(&ecdsa_private_key).expect("read the key");
        let key_line = key_pem.lines().nth(1).expect("a line of the key");
        assert!(!stderr.contains(key_line), "{kind:?} {options}: {stderr}");
        assert!(
            kind == EtcdKind::Upstream || !data_dir.join("member").exists(),
            "{options}: the data directory was initialized"
        );
    }
}

#[test]
fn invalid_auth_token_options_fail_startup() {
    check_invalid_auth_token_options(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn invalid_auth_token_options_fail_startup_on_upstream() {
    check_invalid_auth_token_options(EtcdKind::Upstream);
}

#[test]
fn blocked_jwt_key_reload_does_not_block_requests() {
    let directory = TestDirectory::new("jwt-hangs");
    let [private_key_path, _] = write_key_pair(directory.path(), "HS256");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4");
    let member = spec.flag(&jwt_flag("HS256", &format!("priv-key={private_key_path}"))).run();
    enable_auth(&member);

    std::fs::remove_file(&private_key_path).expect("remove the file");
    assert!(
        std::process::Command::new("mkfifo")
            .arg(&private_key_path)
            .status()
            .expect("mkfifo runs")
            .success()
    );
    // Opening the FIFO for writing returns once the member has opened it. The member's read then
    // blocks, because nothing is written.
    let writer =
        std::thread::spawn(|| std::fs::File::create(private_key_path).expect("open the FIFO"));

    let can_log_in_and_put =
        || put(&member, &fetch_token(&member, "root", "canary-of-root")).0 == 200;
    mainstay_testing::until("the member reads the pipe", || {
        can_log_in_and_put() && writer.is_finished()
    });
    assert!(can_log_in_and_put());
    member.stop();
}

#[test]
fn jwt_keys_rotate_without_restart() {
    let directory = TestDirectory::new("jwt-keys");
    let [private_key_path, public_key_path] = write_key_pair(directory.path(), "ES256");
    let key_options = format!("priv-key={private_key_path},pub-key={public_key_path}");
    let member = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4")
        .flag(&jwt_flag("ES256", &key_options))
        .run();
    enable_auth(&member);
    let old_token = fetch_token(&member, "root", "canary-of-root");

    write_key_pair(directory.path(), "ES256");
    let deadline = Instant::now() + TIMEOUT;
    while !member.log().contains("the token keys") {
        assert!(Instant::now() < deadline, "the keys were not reloaded:\n{}", member.log());
        fetch_token(&member, "root", "canary-of-root");
    }

    let new_token = fetch_token(&member, "root", "canary-of-root");
    for token in [&old_token, &new_token] {
        assert_eq!(put(&member, token).0, 200, "issued tokens stay valid");
    }

    let spec = member.spec().clone();
    member.stop();
    let member = spec.run();
    assert_eq!(put(&member, &old_token).0, 401, "the old key is dropped on restart");
    assert_eq!(put(&member, &new_token).0, 200);
    member.stop();
}

fn check_login_without_token_provider(kind: EtcdKind) {
    let directory = TestDirectory::new("jwt-none");
    let spec = LaunchSpec::new(kind, &directory.path().join(format!("{kind:?}.etcd")))
        .flag("--auth-token=")
        .flag("--bcrypt-cost=4");
    let member = spec.run();
    enable_auth(&member);

    let (status, response) = log_in(&member, "root", "canary-of-root");
    let message = response["message"].as_str().unwrap_or_default();
    assert_eq!(
        (status, message),
        (400, "etcdserver: authentication failed, invalid user ID or password"),
        "{kind:?}"
    );
    assert_eq!(put(&member, "abcdefghijklmnop.1").0, 401, "{kind:?}");
    member.stop();
}

#[test]
fn login_fails_without_token_provider() {
    check_login_without_token_provider(EtcdKind::Mainstay);
}

#[test]
#[ignore = "needs upstream etcd"]
fn login_fails_without_token_provider_on_upstream() {
    check_login_without_token_provider(EtcdKind::Upstream);
}

#[test]
fn simple_token_auth_rejects_guesses_without_locking_user_out() {
    let directory = TestDirectory::new("guessing");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4");
    let member = spec.run();
    enable_auth(&member);
    let root_token = fetch_token(&member, "root", "canary-of-root");
    let alice_token = fetch_token(&member, "alice", "canary-of-alice");

    for guess in 0..100 {
        assert_eq!(log_in(&member, "alice", &format!("guess {guess}")).0, 400);
    }
    assert_eq!(log_in(&member, "alice", "canary-of-alice").0, 200, "alice is not locked out");
    assert_eq!(put(&member, &root_token).0, 200);

    let (prefix, index) = root_token.split_once('.').expect("the token is PREFIX.INDEX");
    for guess in [
        format!("{}a.{index}", &prefix[..15]),
        format!("{}.{index}", prefix.to_uppercase()),
        format!("{prefix}.{}", index.parse::<u64>().expect("a number") - 1),
        format!(".{index}"),
        format!("{prefix}."),
        format!("{prefix}.{index}.{index}"),
    ] {
        // A guess may equal the token by chance.
        if guess != root_token {
            assert_eq!(put(&member, &guess).0, 401, "{guess}");
        }
    }

    // Changing the password invalidates the user's tokens.
    let password_change = json!({"name": "alice", "password": "canary-of-alice"});
    assert_eq!(post(&member, &alice_token, "auth/user/get", &json!({"name": "alice"})).0, 200);
    post_ok(&member, &root_token, "auth/user/changepw", &password_change);
    let (status, _) = post(&member, &alice_token, "auth/user/get", &json!({"name": "alice"}));
    assert_eq!(status, 401, "the token is invalid even if the new password equals the old one");
    member.stop();
}

/// Returns a closure that renews lease 7, always over the same keep-alive stream. The closure
/// returns the stream's error message, or an empty string on success.
fn keep_alive_stream(member: &StandaloneMember, token: &str) -> impl FnMut() -> String + use<> {
    let options = ClientOptions {
        credentials: Some(ClientCredentials::Token(token.to_owned())),
        ..long_timeouts::options()
    };
    let runtime = current_thread_runtime();
    let client = runtime
        .block_on(Client::connect(&member.endpoint(), &options))
        .expect("the client connects");
    let (requests, receiver) = mpsc::unbounded_channel();
    let mut receiver = Some(UnboundedReceiverStream::new(receiver));
    let mut responses = None;

    move || {
        // Sending fails if the stream has closed. Its error is then read below.
        let _ = requests.send(pb::LeaseKeepAliveRequest { id: 7 });
        let result = runtime.block_on(async {
            if let Some(receiver) = receiver.take() {
                responses = Some(client.lease().lease_keep_alive(receiver).await?.into_inner());
            }
            responses.as_mut().expect("the stream was opened").message().await
        });
        match result {
            Ok(response) => {
                assert_eq!(response.expect("a response").ttl, 600);
                String::new()
            }
            Err(status) => status.message().to_owned(),
        }
    }
}

/// Signs `token` again with only upstream's claims, so that it is not bound to the password.
fn sign_like_upstream(token: &str, key_path: &str) -> String {
    use mainstay_types::base64::{decode_url, encode_url};

    let parts: Vec<&str> = token.split('.').collect();
    let claims_json = decode_url(parts[1]).expect("valid base64");
    let mut claims: serde_json::Map<String, Value> =
        serde_json::from_slice(&claims_json).expect("valid JSON");
    claims.retain(|name, _| ["username", "revision", "exp"].contains(&name.as_str()));

    let signing_input =
        format!("{}.{}", parts[0], encode_url(json!(claims).to_string().as_bytes()));
    let secret = std::fs::read(key_path).expect("read the file");
    let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &secret);
    format!(
        "{signing_input}.{}",
        encode_url(aws_lc_rs::hmac::sign(&key, signing_input.as_bytes()).as_ref())
    )
}

#[test]
fn lease_keep_alive_is_only_interrupted_by_auth_changes_to_its_user() {
    const PERMISSION_DENIED: &str = "etcdserver: permission denied";
    const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
    const OLD_AUTH_REVISION: &str = "etcdserver: revision of auth store is old";

    let directory = TestDirectory::new("jwt-lease");
    let [key_path, _] = write_key_pair(directory.path(), "HS256");
    let spec = LaunchSpec::new(EtcdKind::Mainstay, &directory.path().join("m.etcd"))
        .flag("--bcrypt-cost=4");
    let member = spec.flag(&jwt_flag("HS256", &format!("priv-key={key_path}"))).run();
    enable_auth(&member);

    let post_as_root = |path: &str, body: Value| {
        post_ok(&member, &fetch_token(&member, "root", "canary-of-root"), path, &body);
    };
    let role_request = || json!({"user": "alice", "name": "alice", "role": "a"});
    let user_request = || json!({"name": "alice", "password": "canary-of-alice"});
    post_as_root("auth/role/add", json!({"name": "a"}));
    post_as_root(
        "auth/role/grant",
        json!({"name": "a", "perm": {"permType": "WRITE", "key": "YQ=="}}),
    );
    post_as_root("lease/grant", json!({"ID": 7, "TTL": 600}));
    post_as_root("kv/put", json!({"key": "YQ==", "lease": 7}));

    // Each case lists changes to alice, the error on streams that are already open, and the errors
    // on new streams with a Mainstay token and with an upstream token.
    let cases = [
        (
            vec![("auth/user/revoke", role_request())],
            PERMISSION_DENIED,
            [PERMISSION_DENIED, OLD_AUTH_REVISION],
        ),
        (
            vec![("auth/user/changepw", user_request())],
            INVALID_TOKEN,
            [INVALID_TOKEN, OLD_AUTH_REVISION],
        ),
        (
            vec![
                ("auth/user/delete", user_request()),
                ("auth/user/add", user_request()),
                ("auth/user/grant", role_request()),
            ],
            INVALID_TOKEN,
            [INVALID_TOKEN, OLD_AUTH_REVISION],
        ),
    ];

    for (case_index, (changes, open_stream_error, new_stream_errors)) in
        cases.into_iter().enumerate()
    {
        post_as_root("auth/user/grant", role_request());
        let token = fetch_token(&member, "alice", "canary-of-alice");
        let tokens = [token.clone(), sign_like_upstream(&token, &key_path)];
        let mut streams = tokens.each_ref().map(|token| keep_alive_stream(&member, token));
        let mut renew_on_open_streams = || streams.each_mut().map(|renew| renew());
        let renew_on_new_streams =
            || tokens.each_ref().map(|token| keep_alive_stream(&member, token)());
        assert_eq!(renew_on_open_streams(), ["", ""]);

        post_as_root(
            "auth/user/add",
            json!({"name": format!("other{case_index}"), "password": "p"}),
        );
        assert_eq!(renew_on_open_streams(), ["", ""]);
        assert_eq!(
            renew_on_new_streams(),
            ["", OLD_AUTH_REVISION],
            "an upstream token cannot prove that the password is unchanged"
        );

        for (path, body) in changes {
            post_as_root(path, body);
        }
        assert_eq!(renew_on_open_streams(), [open_stream_error; 2], "round {case_index}");
        assert_eq!(renew_on_new_streams(), new_stream_errors, "round {case_index}");
    }
}
