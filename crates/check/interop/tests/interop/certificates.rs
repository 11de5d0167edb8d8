//! Random certificate chains and all kinds of keys, verified by Go's `crypto/tls` and by Mainstay.

use std::error::Error;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use mainstay_certificates::{
    CaPool, ClientVerifier, Purpose, ServerVerifier, certified_key, with_reason,
};
use mainstay_interop::tool;
use mainstay_testing::TIMEOUT;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

/// Go program that generates the chains and verifies them.
const GO_VERIFIER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go-certificates");

/// Part of each refusal of an old key.
const NEW_KEY: &str = "generate a new key with `openssl genrsa";

fn certificates(case: &Value, which: &str) -> Vec<CertificateDer<'static>> {
    let all = case[which].as_array().expect("a list");
    all.iter().map(|text| der(text).into()).collect()
}

fn der(text: &Value) -> Vec<u8> {
    hex::decode(text.as_str().expect("a text")).expect("hexadecimal")
}

/// Returns whether Go accepts this kind of key and aws-lc does not (docs/design/certificates.md).
/// The number of primes matters only to the side that `has_key`.
fn is_old_key(kind: &Value, has_key: bool) -> bool {
    ["P-224", "RSA-1024", "RSA-1025", "three primes"].iter().any(|old| kind == old)
        || (has_key && kind == "three primes in PKCS #8")
}

/// Verifies the chain of one case.
fn check_case(case: &Value) -> anyhow::Result<()> {
    let trusted = CaPool::new(Path::new("ca.crt"), &certificates(case, "trusted"))?;
    let (purpose, host) = match case["purpose"].as_str() {
        Some("client") => (Purpose::Client, None),
        _ => (Purpose::Server, case["host"].as_str()),
    };
    let now = case["now"].as_i64().expect("a time");
    trusted.verify(&certificates(case, "shown"), purpose, host, now)?;
    Ok(())
}

/// `MAINSTAY_CERTIFICATE_CASES` and `MAINSTAY_CERTIFICATE_SEED` select the number of chains and the
/// seed.
#[test]
fn go_and_ours_accept_the_same_chains() {
    let Some(go) = tool("go") else { return };
    let asked = |name: &str, usual: u64| match std::env::var(name) {
        Ok(text) => text.parse().expect("a number"),
        Err(_) => usual,
    };
    let count = asked("MAINSTAY_CERTIFICATE_CASES", 300);
    let seed = asked("MAINSTAY_CERTIFICATE_SEED", 1);
    let made = Command::new(go)
        .args(["run", ".", &seed.to_string(), &count.to_string()])
        .current_dir(GO_VERIFIER)
        .output()
        .expect("go starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let mut accepted = 0;
    let mut judged = 0;
    let mut faults = Vec::new();
    for line in String::from_utf8_lossy(&made.stdout).lines() {
        let case: Value = serde_json::from_str(line).expect("a case");
        let go_accepts = case["accepted"] == true;
        let ours = check_case(&case).map_err(|why| why.to_string());
        judged += 1;
        accepted += u64::from(go_accepts);
        let has_old_key =
            case["story"].as_array().into_iter().flatten().any(|k| is_old_key(k, false));
        let is_known = has_old_key && ours.as_ref().is_err_and(|why| why.contains(NEW_KEY));
        if go_accepts != ours.is_ok() && !is_known {
            faults.push(format!(
                "seed {seed}, case {}: Go {}, ours {ours:?}; {}",
                case["number"], case["why"], case["story"]
            ));
        }
    }
    assert_eq!(judged, count);
    assert!(accepted > count / 4 && accepted < count * 3 / 4, "{accepted} of {count} accepted");
    assert!(faults.is_empty(), "{} of {count} differ:\n{}", faults.len(), faults.join("\n"));
    eprintln!("{count} chains of seed {seed}: Go and ours accept the same {accepted}");
}

/// Does our side of a handshake with the Go program, and exchanges a byte.
fn greet(case: &Value) -> Result<(), Box<dyn Error>> {
    fn exchange(mut stream: impl Read + Write) -> io::Result<()> {
        stream.write_all(&[1])?;
        stream.read_exact(&mut [0])
    }
    let socket = TcpStream::connect(case["address"].as_str().expect("a text")).expect("Go listens");
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_nodelay(true)?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = PrivateKeyDer::try_from(der(&case["key"]))?;
    let own = certified_key(&provider, Path::new("own.crt"), certificates(case, "shown"), key)?;
    let trusted = CaPool::new(Path::new("ca.crt"), &certificates(case, "trusted"))?;
    if case["serves"] == true {
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(ClientVerifier::new(trusted)))
            .with_cert_resolver(own);
        let connection = ServerConnection::new(Arc::new(config))?;
        return Ok(exchange(StreamOwned::new(connection, socket)).map_err(with_reason)?);
    }
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(ServerVerifier::new(trusted))
        .with_client_cert_resolver(own);
    let connection = ClientConnection::new(Arc::new(config), "a.example".try_into()?)?;
    Ok(exchange(StreamOwned::new(connection, socket)).map_err(with_reason)?)
}

/// Tries each kind of key on our side and on Go's, as client and as server, with TLS 1.2 and 1.3.
#[test]
fn go_and_ours_shake_hands_with_the_same_keys() {
    let Some(go) = tool("go") else { return };
    let mut go = Command::new(go)
        .args(["run", ".", "handshakes"])
        .current_dir(GO_VERIFIER)
        .stdout(Stdio::piped())
        .spawn()
        .expect("go starts");
    let mut count = 0;
    let mut accepted = 0;
    let mut faults = Vec::new();
    for line in BufReader::new(go.stdout.take().expect("a pipe")).lines() {
        let case: Value = serde_json::from_str(&line.expect("a line")).expect("a case");
        let ours = greet(&case).map_err(|error| error.to_string());
        count += 1;
        accepted += usize::from(ours.is_ok());
        let is_right = if is_old_key(&case["kind"], case["has_key"] == true) {
            ours.as_ref().is_err_and(|why| why.contains(NEW_KEY))
        } else {
            case["accepted"] == ours.is_ok()
        };
        if !is_right {
            let facts = ["kind", "tls13", "serves", "has_key", "accepted"];
            let facts = facts.map(|name| format!("{name} {}", case[name])).join(", ");
            faults.push(format!("{facts}: ours {ours:?}"));
        }
    }
    assert!(go.wait().expect("go ends").success());
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(accepted > count / 3 && accepted < count, "{accepted} of {count} succeed");
    eprintln!("{accepted} of {count} handshakes succeed");
}
