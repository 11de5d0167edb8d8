//! Tests with key files, and with a fake KMS plugin.

use bytes::{BufMut as _, Bytes};
use prost::Message as _;

use super::*;
use crate::kms::{DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse};

const A: &str =
    "- aesgcm: {keys: [{name: a, secret: AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=}]}\n";
const B: &str =
    "- aesgcm: {keys: [{name: b, secret: BBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBA=}]}\n";
const IDENTITY: &str = "- identity: {}\n";

fn keys(providers: &[&str]) -> (Keys, tempfile::TempPath) {
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&path, format!("providers:\n{}", providers.concat())).unwrap();
    (Keys::new(Some(&path)), path)
}

fn encrypt(keys: &Keys, plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut stored = Vec::new();
    keys.encrypt(&mut stored, &mut |to| to.write_all(plain)).map(|()| stored)
}

fn decrypt(keys: &Keys, stored: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    keys.decrypt(Box::new(stored))?.read_to_end(&mut plain).map(|_| plain)
}

#[test]
fn any_listed_key_opens_a_file_and_no_other() {
    let stored = encrypt(&keys(&[A, B]).0, b"opensesame").unwrap();
    assert!(!stored.windows(10).any(|bytes| bytes == b"opensesame"));
    for one in [A, B] {
        assert_eq!(decrypt(&keys(&[one]).0, &stored).unwrap(), b"opensesame");
    }
    let refused = decrypt(&keys(&[B]).0, &encrypt(&keys(&[A]).0, b"x").unwrap()).unwrap_err();
    assert_eq!(
        refused.to_string(),
        r#"no key in the key file can decrypt it; it needs aesgcm "a""#
    );
    assert!(decrypt(&Keys::new(None), &stored).is_err());
}

#[test]
fn plain_data_needs_identity() {
    assert!(decrypt(&keys(&[A]).0, b"plain").is_err());
    assert_eq!(decrypt(&keys(&[A, IDENTITY]).0, b"plain").unwrap(), b"plain");
    assert_ne!(encrypt(&keys(&[A, IDENTITY]).0, b"plain").unwrap(), b"plain");
    assert_eq!(encrypt(&keys(&[IDENTITY, A]).0, b"plain").unwrap(), b"plain");
    assert!(encrypt(&Keys::new(Some(Path::new("/missing"))), b"plain").is_err());
}

#[test]
fn every_change_and_every_cut_is_noticed() {
    let (keys, _file) = keys(&[A]);
    let stored = encrypt(&keys, b"some bytes").unwrap();
    for at in 0..stored.len() {
        let mut flipped = stored.clone();
        flipped[at] ^= 4;
        assert!(
            decrypt(&keys, &flipped).is_err() && decrypt(&keys, &stored[..at]).is_err(),
            "{at}"
        );
    }
}

#[test]
fn a_changed_file_is_read_and_a_broken_one_is_not() {
    let (rotated, path) = keys(&[A]);
    rotated.check().unwrap();
    std::fs::write(&path, format!("providers:\n{B}{IDENTITY}")).unwrap();
    rotated.check().unwrap();
    std::fs::write(&path, "providers: [{aesgcm: {keys: [{name: c, secret: hunter2}]}}]").unwrap();
    assert_eq!(decrypt(&keys(&[B]).0, &encrypt(&rotated, b"x").unwrap()).unwrap(), b"x");
    let error = Keys::new(Some(&path)).check().unwrap_err().to_string();
    assert!(error.contains("32 bytes") && !error.contains("hunter2"), "{error}");
}

/// Answers the calls of one connection. The cipher reverses the bytes.
async fn serve_plugin(socket: tokio::net::UnixStream) -> Option<()> {
    let mut connection = h2::server::handshake(socket).await.ok()?;
    loop {
        let (request, mut respond) = connection.accept().await?.ok()?;
        tokio::spawn(async move {
            let (head, mut body) = request.into_parts();
            let message = body.data().await?.ok()?.split_off(5);
            let reversed = |bytes: Vec<u8>| bytes.into_iter().rev().collect();
            let response = if head.uri.path() == "/v2.KeyManagementService/Encrypt" {
                let ciphertext = reversed(EncryptRequest::decode(message).ok()?.plaintext);
                EncryptResponse { ciphertext, key_id: "1".into(), ..Default::default() }
                    .encode_to_vec()
            } else {
                let plaintext = reversed(DecryptRequest::decode(message).ok()?.ciphertext);
                DecryptResponse { plaintext }.encode_to_vec()
            };
            let mut framed = vec![0];
            framed.put_u32(response.len() as u32);
            let mut stream = respond.send_response(http::Response::new(()), false).ok()?;
            stream.send_data(Bytes::from([framed, response].concat()), false).ok()?;
            let status = (http::HeaderName::from_static("grpc-status"), 0.into());
            stream.send_trailers([status].into_iter().collect()).ok()
        });
    }
}

#[test]
fn a_plugin_is_needed_once_and_its_absence_is_no_damage() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("kms.sock");
    let kms = format!(
        "- kms: {{apiVersion: v2, name: vault, endpoint: 'unix://{}'}}\n",
        socket.display()
    );
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let listener = runtime.block_on(async { tokio::net::UnixListener::bind(&socket) }).unwrap();
    runtime.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve_plugin(socket));
        }
    });
    let (writer, _file) = keys(&[&kms]);
    assert_eq!(decrypt(&keys(&[&kms]).0, &encrypt(&writer, b"x").unwrap()).unwrap(), b"x");
    // Every release must read this file (docs/stability.md).
    let released = include_bytes!("../testdata/kms-0.1.0.age");
    assert_eq!(decrypt(&keys(&[&kms]).0, released).unwrap(), b"kept");
    drop(runtime);
    let error = decrypt(&keys(&[&kms]).0, &encrypt(&writer, b"y").unwrap()).unwrap_err();
    assert!(
        error.kind() != ErrorKind::InvalidData && error.to_string().contains("vault"),
        "{error}"
    );
}
