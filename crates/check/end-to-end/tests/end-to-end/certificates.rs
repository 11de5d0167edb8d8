//! Compares Mainstay with Go's `crypto/tls` on random certificate chains and on all key types.

use std::error::Error;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use mainstay_certificates::{
    CaPool, CertificatePurpose, ClientVerifier, ServerVerifier, certified_key,
    with_handshake_reason,
};
use mainstay_end_to_end::require_tool;
use mainstay_testing::TIMEOUT;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

/// Go program that generates the chains and verifies them.
const GO_VERIFIER_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go-certificates");
/// The Go with which etcd 3.7.5 is released. Go 1.27 accepts other certificates.
const UPSTREAM_GO_TOOLCHAIN: &str = "go1.26.12";

/// Advice that appears in every error about an unsupported legacy key.
const LEGACY_KEY_HINT: &str = "generate a new key with `openssl genrsa";

fn decode_certificates(case: &Value, field: &str) -> Vec<CertificateDer<'static>> {
    let hex_certificates = case[field].as_array().expect("a JSON array");
    hex_certificates.iter().map(|text| decode_hex(text).into()).collect()
}

fn decode_hex(text: &Value) -> Vec<u8> {
    hex::decode(text.as_str().expect("a JSON string")).expect("hexadecimal")
}

/// Returns whether Go accepts this kind of key and aws-lc does not (docs/design/security.md).
/// The number of RSA primes only matters to the side that holds the private key.
fn is_legacy_key(kind: &Value, has_private_key: bool) -> bool {
    ["P-224", "RSA-1024", "RSA-1025", "three primes"].iter().any(|legacy_kind| kind == legacy_kind)
        || (has_private_key && kind == "three primes in PKCS #8")
}

/// Verifies the certificate chain of a test case with Mainstay's verifier.
fn verify_chain(case: &Value) -> anyhow::Result<()> {
    let ca_pool = CaPool::new(Path::new("ca.crt"), &decode_certificates(case, "trusted"))?;
    let (purpose, host) = match case["purpose"].as_str() {
        Some("client") => (CertificatePurpose::Client, None),
        _ => (CertificatePurpose::Server, case["host"].as_str()),
    };
    let now_secs = case["now"].as_i64().expect("a valid timestamp");
    ca_pool.verify(&decode_certificates(case, "shown"), purpose, host, now_secs)?;
    Ok(())
}

/// `MAINSTAY_CERTIFICATE_CASES` and `MAINSTAY_CERTIFICATE_SEED` select the number of chains and the
/// seed.
#[test]
#[ignore = "needs Go"]
fn certificate_chain_verification_matches_go() {
    let go_binary = require_tool("go");
    let read_env_or = |name: &str, default: u64| match std::env::var(name) {
        Ok(text) => text.parse().expect("a number"),
        Err(_) => default,
    };
    let case_count = read_env_or("MAINSTAY_CERTIFICATE_CASES", 300);
    let seed = read_env_or("MAINSTAY_CERTIFICATE_SEED", 1);

    let output = Command::new(go_binary)
        .args(["run", ".", &seed.to_string(), &case_count.to_string()])
        .current_dir(GO_VERIFIER_DIR)
        .env("GOTOOLCHAIN", UPSTREAM_GO_TOOLCHAIN)
        .output()
        .expect("go starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut accepted_count = 0;
    let mut checked_count = 0;
    let mut mismatches = Vec::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let case: Value = serde_json::from_str(line).expect("a test case in JSON");
        let go_accepts = case["accepted"] == true;
        let mainstay_result = verify_chain(&case).map_err(|error| error.to_string());
        checked_count += 1;
        accepted_count += u64::from(go_accepts);

        let has_legacy_key =
            case["story"].as_array().into_iter().flatten().any(|kind| is_legacy_key(kind, false));
        let is_known_difference = has_legacy_key
            && mainstay_result.as_ref().is_err_and(|error| error.contains(LEGACY_KEY_HINT));
        if go_accepts != mainstay_result.is_ok() && !is_known_difference {
            mismatches.push(format!(
                "seed {seed}, case {}: Go {}, Mainstay {mainstay_result:?}; {}",
                case["number"], case["why"], case["story"]
            ));
        }
    }

    assert_eq!(checked_count, case_count);
    assert!(
        accepted_count > case_count / 4 && accepted_count < case_count * 3 / 4,
        "{accepted_count} of {case_count} accepted"
    );
    assert!(
        mismatches.is_empty(),
        "{} of {case_count} differ:\n{}",
        mismatches.len(),
        mismatches.join("\n")
    );
    eprintln!("{case_count} chains of seed {seed}: both accept the same {accepted_count}");
}

/// Performs Mainstay's side of a TLS handshake with the Go program, and exchanges a byte.
fn perform_handshake(case: &Value) -> Result<(), Box<dyn Error>> {
    fn exchange_byte(mut stream: impl Read + Write) -> io::Result<()> {
        stream.write_all(&[1])?;
        stream.read_exact(&mut [0])
    }

    let socket =
        TcpStream::connect(case["address"].as_str().expect("a JSON string")).expect("Go listens");
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_nodelay(true)?;

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivateKeyDer::try_from(decode_hex(&case["key"]))?;
    let cert_resolver =
        certified_key(&provider, Path::new("own.crt"), decode_certificates(case, "shown"), key)?;
    let ca_pool = CaPool::new(Path::new("ca.crt"), &decode_certificates(case, "trusted"))?;

    if case["serves"] == true {
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(ClientVerifier::new(ca_pool)))
            .with_cert_resolver(cert_resolver);
        let connection = ServerConnection::new(Arc::new(config))?;
        return Ok(
            exchange_byte(StreamOwned::new(connection, socket)).map_err(with_handshake_reason)?
        );
    }

    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(ServerVerifier::new(ca_pool))
        .with_client_cert_resolver(cert_resolver);
    let connection = ClientConnection::new(Arc::new(config), "a.example".try_into()?)?;
    Ok(exchange_byte(StreamOwned::new(connection, socket)).map_err(with_handshake_reason)?)
}

/// Tries each key type on both sides, as client and as server, with TLS 1.2 and 1.3.
#[test]
#[ignore = "needs Go"]
fn tls_handshake_accepts_same_key_types_as_go() {
    let go_binary = require_tool("go");
    let mut go_process = Command::new(go_binary)
        .args(["run", ".", "handshakes"])
        .current_dir(GO_VERIFIER_DIR)
        .env("GOTOOLCHAIN", UPSTREAM_GO_TOOLCHAIN)
        .stdout(Stdio::piped())
        .spawn()
        .expect("go starts");

    let mut case_count = 0;
    let mut accepted_count = 0;
    let mut mismatches = Vec::new();
    for line in BufReader::new(go_process.stdout.take().expect("a pipe")).lines() {
        let case: Value =
            serde_json::from_str(&line.expect("a line")).expect("a test case in JSON");
        let mainstay_result = perform_handshake(&case).map_err(|error| error.to_string());
        case_count += 1;
        accepted_count += usize::from(mainstay_result.is_ok());

        let is_expected = if is_legacy_key(&case["kind"], case["has_key"] == true) {
            mainstay_result.as_ref().is_err_and(|error| error.contains(LEGACY_KEY_HINT))
        } else {
            case["accepted"] == mainstay_result.is_ok()
        };
        if !is_expected {
            let fields = ["kind", "tls13", "serves", "has_key", "accepted"];
            let description = fields.map(|name| format!("{name} {}", case[name])).join(", ");
            mismatches.push(format!("{description}: Mainstay {mainstay_result:?}"));
        }
    }

    assert!(go_process.wait().expect("go exits").success());
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    assert!(
        accepted_count > case_count / 3 && accepted_count < case_count,
        "{accepted_count} of {case_count} succeed"
    );
    eprintln!("{accepted_count} of {case_count} handshakes succeed");
}
