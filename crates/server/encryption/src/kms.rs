//! A client of a KMS v2 plugin of Kubernetes (`k8s.io/kms/apis/v2/api.proto`).
//!
//! The plugin encrypts one data key for each process and each of its own keys. So a plugin that
//! goes away later stops nothing, and a restore makes few calls.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use http::uri::PathAndQuery;
use mainstay_client::{Client, Options};
use mainstay_env_os::contain;
use parking_lot::Mutex;
use prost::Message;
use tonic_prost::ProstCodec;

use crate::key_file::KeyError;
use crate::stanzas::Key;

/// Time for a connection and a call.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two questions whether the plugin has a new key, as in kube-apiserver.
const STATUS_INTERVAL: Duration = Duration::from_secs(60);
/// Decrypted data keys that are kept.
const KEYS_KEPT_MAX: usize = 64;

#[derive(Clone, Message)]
pub(crate) struct StatusResponse {
    #[prost(string, tag = "3")]
    pub(crate) key_id: String,
}

#[derive(Clone, Message)]
pub(crate) struct EncryptRequest {
    #[prost(bytes, tag = "1")]
    pub(crate) plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
}

#[derive(Clone, Message)]
pub(crate) struct EncryptResponse {
    #[prost(bytes, tag = "1")]
    pub(crate) ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(crate) key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    pub(crate) annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, Message)]
pub(crate) struct DecryptRequest {
    #[prost(bytes, tag = "1")]
    pub(crate) ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    pub(crate) key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, Message)]
pub(crate) struct DecryptResponse {
    #[prost(bytes, tag = "1")]
    pub(crate) plaintext: Vec<u8>,
}

/// The data key for new files.
struct Current {
    request: DecryptRequest,
    key: Key,
    checked: Instant,
}

pub(crate) struct Plugin {
    pub(crate) name: String,
    endpoint: String,
    current: Mutex<Option<Current>>,
    /// Data keys by the encoded request that has decrypted them.
    decrypted: Mutex<BTreeMap<Vec<u8>, Key>>,
}

impl Plugin {
    pub(crate) fn new(name: String, endpoint: String) -> Plugin {
        Plugin { name, endpoint, current: Mutex::default(), decrypted: Mutex::default() }
    }

    /// Returns the data key for a new file, with the encoded request that decrypts it.
    pub(crate) fn data_key(&self) -> Result<(Vec<u8>, Key), KeyError> {
        let mut slot = self.current.lock();
        let current = match &mut *slot {
            Some(current) => current,
            None => slot.insert(self.new_data_key()?),
        };
        if current.checked.elapsed() >= STATUS_INTERVAL {
            current.checked = Instant::now();
            let renewed = self.call("Status", ()).and_then(|status: StatusResponse| {
                (status.key_id != current.request.key_id).then(|| self.new_data_key()).transpose()
            });
            match renewed {
                Ok(new) => new.into_iter().for_each(|new| *current = new),
                Err(error) => tracing::warn!(%error, "the previous data key stays in use"),
            }
        }
        Ok((current.request.encode_to_vec(), current.key.clone()))
    }

    fn new_data_key(&self) -> Result<Current, KeyError> {
        let plaintext = random::<32>().to_vec();
        let request =
            EncryptRequest { plaintext: plaintext.clone(), uid: hex::encode(random::<16>()) };
        let uid = request.uid.clone();
        let EncryptResponse { ciphertext, key_id, annotations } = self.call("Encrypt", request)?;
        let request = DecryptRequest { ciphertext, uid, key_id, annotations };
        // A key that may only encrypt would be noticed at the restore.
        let again: DecryptResponse = self.call("Decrypt", request.clone())?;
        let key = Key::new(&plaintext).filter(|_| again.plaintext == plaintext);
        let key = key.ok_or_else(|| {
            self.error("it returned different bytes when decrypting a key".into())
        })?;
        Ok(Current { request, key, checked: Instant::now() })
    }

    /// Returns the data key of a file, or `None` if the request in its header is damaged.
    pub(crate) fn decrypt(&self, encoded: &[u8]) -> Result<Option<Key>, KeyError> {
        if let Some(key) = self.decrypted.lock().get(encoded) {
            return Ok(Some(key.clone()));
        }
        let Ok(request) = DecryptRequest::decode(encoded) else { return Ok(None) };
        let response: DecryptResponse = self.call("Decrypt", request)?;
        let Some(key) = Key::new(&response.plaintext) else { return Ok(None) };
        let mut decrypted = self.decrypted.lock();
        if decrypted.len() >= KEYS_KEPT_MAX {
            decrypted.clear();
        }
        decrypted.insert(encoded.to_vec(), key.clone());
        Ok(Some(key))
    }

    fn call<Q: Message + 'static, A: Message + Default + 'static>(
        &self,
        method: &str,
        request: Q,
    ) -> Result<A, KeyError> {
        let call = async {
            let client = Client::connect(&self.endpoint, &Options::default()).await?;
            let mut grpc = tonic::client::Grpc::new(client.transport());
            grpc.ready().await?;
            let path = PathAndQuery::try_from(format!("/v2.KeyManagementService/{method}"))?;
            let response =
                grpc.unary(tonic::Request::new(request), path, ProstCodec::default()).await;
            Ok(response.map_err(|status| status.message().to_owned())?.into_inner())
        };
        let run = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { tokio::time::timeout(TIMEOUT, call).await })?
        };
        // The caller may be within another runtime.
        let result = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || contain("kms", run))?;
            thread.join().expect("the panic is contained")?
        });
        result.map_err(|why| self.error(why))
    }

    fn error(&self, why: Box<dyn std::error::Error + Send + Sync>) -> KeyError {
        KeyError::Plugin { name: self.name.clone(), endpoint: self.endpoint.clone(), why }
    }
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("the system has random numbers");
    bytes
}
