//! `etcd grpc-proxy`: its flags, and encryption on both sides. `crates/check/interop` compares its
//! calls with those of the real proxy.

use mainstay_testing::until;
use rcgen::DistinguishedName;

use super::http::{Pki, get, request};
use super::program::{Directory, Program, member_flags, ours, outcome};

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;

#[test]
fn the_proxy_encrypts_on_both_sides_and_acts_as_no_user() {
    let directory = Directory::new();
    let pki = Pki::new(&directory);
    pki.issue("nobody", |params| params.distinguished_name = DistinguishedName::new());
    let files = |cert: &str, key: &str, ca: &str, name: &str| {
        let crt = pki.at(&format!("{name}.crt"));
        let secret = pki.at(&format!("{name}.key"));
        vec![
            format!("--{cert}={crt}"),
            format!("--{key}={secret}"),
            format!("--{ca}={}", pki.at("ca.crt")),
        ]
    };
    let listens = files("cert-file", "key-file", "trusted-ca-file", "server");
    let mut command = ours();
    let flags =
        member_flags(&directory).into_iter().map(|flag| match flag.split_once("=http://") {
            Some((name, rest)) if name.contains("client") => format!("{name}=https://{rest}"),
            _ => flag,
        });
    command.args(flags).args(&listens).arg("--client-cert-auth");
    let member = Program::start(command);
    let endpoint = member.client_url();

    let port = mainstay_testing::free_ports().0;
    let proxy = |name: &str| {
        let mut command = ours();
        command
            .args(["grpc-proxy", "start", "--metrics-addr=http://127.0.0.1:0"])
            .arg(format!("--listen-addr=127.0.0.1:{port}"))
            .arg(format!("--advertise-client-url=https://127.0.0.1:{port}"))
            .arg(format!("--endpoints={endpoint}"))
            .arg("--listen-cipher-suites=TLS_AES_128_GCM_SHA256,TLS_RSA_WITH_AES_128_CBC_SHA")
            .args(files("cert", "key", "cacert", name))
            .args(&listens);
        command
    };
    let (code, _, stderr) = outcome(proxy("client"));
    assert!(code == 1 && stderr.contains("every client would act as that user"), "{stderr}");

    let proxy = Program::start(proxy("nobody"));
    proxy.wait_line("started gRPC proxy");
    let url = format!("https://127.0.0.1:{port}");
    let known = pki.trust(Some("client"));
    let unknown = pki.trust(None);
    for path in ["/health", "/proxy/health"] {
        // The proxy's own deadline for the check can pass on a busy machine.
        let answer = || request(&url, "GET", path, Some(&known)).expect("an answer");
        until(path, || answer() == (200, HEALTHY.to_owned()));
    }
    assert!(request(&url, "GET", "/health", Some(&unknown)).is_err(), "it shows no certificate");
    let line = proxy.wait_line("gRPC proxy listening for metrics");
    let plain = format!("http://{}", line["address"].as_str().expect("an address"));
    let (status, text) = get(&plain, "/proxy/metrics");
    assert!(status == 200 && text.contains("etcd_grpc_proxy_cache_keys_total 1\n"), "{text}");
    let (status, text) = get(&plain, "/metrics");
    assert!(status == 200 && text.contains("etcd_server_has_leader 1\n"), "{text}");
    member.stop();
    let (status, text) = get(&plain, "/health");
    assert!(
        status == 503 && text.contains("\"health\":\"false\",\"reason\":\"GET ERROR:"),
        "{text}"
    );
    proxy.stop();
}

#[test]
fn unusable_flags_are_refused_and_help_names_every_flag() {
    let refused = |args: &[&str], part: &str| {
        let mut command = ours();
        command.args(["grpc-proxy", "start"]).args(args);
        let (code, stdout, stderr) = outcome(command);
        assert!(code == 1 && stdout.is_empty() && stderr.contains(part), "{code} {stderr}");
    };
    refused(&["--resolver-prefix=p"], "invalid resolver-ttl 0");
    refused(&["--resolver-ttl=5"], "invalid resolver-prefix \"\"");
    let nowhere = ["--resolver-prefix=p", "--resolver-ttl=5", "--advertise-client-url="];
    refused(&nowhere, "invalid advertise-client-url \"\"");
    refused(&["--tls-min-version=TLS1.1"], "tls-min-version is invalid");
    let upside_down = ["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"];
    refused(&upside_down, "min version (TLS1.3) is greater than max version (TLS1.2)");
    refused(&["--auto-tls", "--self-signed-cert-validity=0"], "selfSignedCertValidity is invalid");
    refused(&["--experimental-leasing-prefix=l"], "is not supported in this release");
    refused(&["--cert-file=a"], "--cert-file and --key-file must be set together");
    refused(&["--endpoint=a:1"], "unknown flag: --endpoint");
    refused(&["--listen-addr=127.0.0.1:0", "--endpoints=nowhere"], "\"nowhere\"");
    for args in [&["grpc-proxy", "start", "--help"][..], &["grpc-proxy"]] {
        let mut command = ours();
        command.args(args);
        let (code, stdout, stderr) = outcome(command);
        assert_eq!((code, stderr.as_str()), (0, ""));
        assert!(stdout.contains("etcd grpc-proxy") && stdout.contains("start"), "{stdout}");
        assert_eq!(stdout.contains("--resolver-prefix"), args.len() == 3, "{stdout}");
    }
}
