//! Tests of the flags and TLS support of `etcd grpc-proxy`. `crates/check/end-to-end` compares its
//! responses with the upstream proxy's.

use mainstay_testing::until;
use rcgen::DistinguishedName;

use super::http::{TestPki, get, request};
use super::process::{Process, ProcessOutput, TestDir, etcd_command, member_flags, run_to_exit};

const HEALTHY_BODY: &str = r#"{"health":"true","reason":""}"#;

/// The proxy also refuses to start if its client certificate has a common name.
#[test]
fn grpc_proxy_uses_mutual_tls_with_clients_and_members() {
    let directory = TestDir::new();
    let pki = TestPki::new(&directory);
    pki.issue("nobody", |params| params.distinguished_name = DistinguishedName::new());
    let tls_flags = |cert_flag: &str, key_flag: &str, ca_flag: &str, name: &str| {
        let cert_path = pki.file_path(&format!("{name}.crt"));
        let key_path = pki.file_path(&format!("{name}.key"));
        vec![
            format!("--{cert_flag}={cert_path}"),
            format!("--{key_flag}={key_path}"),
            format!("--{ca_flag}={}", pki.file_path("ca.crt")),
        ]
    };
    let listener_flags = tls_flags("cert-file", "key-file", "trusted-ca-file", "server");

    let mut command = etcd_command();
    let flags =
        member_flags(&directory).into_iter().map(|flag| match flag.split_once("=http://") {
            Some((name, address)) if name.contains("client") => format!("{name}=https://{address}"),
            _ => flag,
        });
    command.args(flags).args(&listener_flags).arg("--client-cert-auth");
    let member = Process::start(command);
    let endpoint = member.wait_for_client_url();

    let port = mainstay_testing::free_ports().client;
    let proxy_command = |cert_name: &str| {
        let mut command = etcd_command();
        command
            .args(["grpc-proxy", "start", "--metrics-addr=http://127.0.0.1:0"])
            .arg(format!("--listen-addr=127.0.0.1:{port}"))
            .arg(format!("--advertise-client-url=https://127.0.0.1:{port}"))
            .arg(format!("--endpoints={endpoint}"))
            .arg("--listen-cipher-suites=TLS_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA")
            .args(tls_flags("cert", "key", "cacert", cert_name))
            .args(&listener_flags);
        command
    };
    let ProcessOutput { code, stderr, .. } = run_to_exit(proxy_command("client"));
    assert!(code == 1 && stderr.contains("every client would act as that user"), "{stderr}");

    let proxy = Process::start(proxy_command("nobody"));
    proxy.wait_for_log("started gRPC proxy");
    let url = format!("https://127.0.0.1:{port}");
    let authenticated_client = pki.tls_client(Some("client"));
    let anonymous_client = pki.tls_client(None);
    for path in ["/health", "/proxy/health"] {
        // Retry, because the proxy's health check can time out on a busy machine.
        let get_health = || {
            request(&url, "GET", path, Some(&authenticated_client)).expect("the request succeeds")
        };
        until(path, || get_health() == (200, HEALTHY_BODY.to_owned()));
    }
    assert!(
        request(&url, "GET", "/health", Some(&anonymous_client)).is_err(),
        "a client certificate is required"
    );

    let line = proxy.wait_for_log("gRPC proxy listening for metrics");
    let metrics_url =
        format!("http://{}", line["address"].as_str().expect("the log line has an address"));
    let (status, body) = get(&metrics_url, "/proxy/metrics");
    assert!(status == 200 && body.contains("etcd_grpc_proxy_cache_keys_total 1\n"), "{body}");
    let (status, body) = get(&metrics_url, "/metrics");
    assert!(status == 200 && body.contains("etcd_server_has_leader 1\n"), "{body}");

    member.stop();
    let (status, body) = get(&metrics_url, "/health");
    assert!(
        status == 503 && body.contains("\"health\":\"false\",\"reason\":\"GET ERROR:"),
        "{body}"
    );
    proxy.stop();
}

#[test]
fn grpc_proxy_rejects_invalid_flags() {
    let assert_rejected = |args: &[&str], expected_error: &str| {
        let mut command = etcd_command();
        command.args(["grpc-proxy", "start"]).args(args);
        let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
        assert!(
            code == 1 && stdout.is_empty() && stderr.contains(expected_error),
            "{code} {stderr}"
        );
    };

    assert_rejected(&["--resolver-prefix=p"], "invalid resolver-ttl 0");
    assert_rejected(&["--resolver-ttl=5"], "invalid resolver-prefix \"\"");
    let empty_url_flags = ["--resolver-prefix=p", "--resolver-ttl=5", "--advertise-client-url="];
    assert_rejected(&empty_url_flags, "invalid advertise-client-url \"\"");
    assert_rejected(&["--tls-min-version=TLS1.1"], "tls-min-version is invalid");
    let inverted_versions = ["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"];
    assert_rejected(
        &inverted_versions,
        "min version (TLS1.3) is greater than max version (TLS1.2)",
    );
    assert_rejected(
        &["--auto-tls", "--self-signed-cert-validity=0"],
        "selfSignedCertValidity is invalid",
    );
    assert_rejected(&["--experimental-leasing-prefix=l"], "is not supported in this release");
    assert_rejected(&["--cert-file=a"], "--cert-file and --key-file must be set together");
    assert_rejected(&["--endpoint=a:1"], "unknown flag: --endpoint");
    assert_rejected(&["--listen-addr=127.0.0.1:0", "--endpoints=nowhere"], "\"nowhere\"");
}

#[test]
fn grpc_proxy_help_lists_subcommand_and_flags() {
    for args in [&["grpc-proxy", "start", "--help"][..], &["grpc-proxy"]] {
        let mut command = etcd_command();
        command.args(args);
        let ProcessOutput { code, stdout, stderr } = run_to_exit(command);
        assert_eq!((code, stderr.as_str()), (0, ""));
        assert!(stdout.contains("etcd grpc-proxy") && stdout.contains("start"), "{stdout}");
        assert_eq!(stdout.contains("--resolver-prefix"), args.len() == 3, "{stdout}");
    }
}
