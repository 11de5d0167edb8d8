//! Client for Kubernetes KMS v2 plugins (`k8s.io/kms/apis/v2/api.proto`).
//!
//! Each process generates one data key and asks the plugin to encrypt it. The data key is reused
//! until the plugin rotates its master key. Encryption therefore continues if the plugin becomes
//! unavailable later, and a restore needs only a few calls to the plugin.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use aws_lc_rs::rand;
use http::uri::PathAndQuery;
use mainstay_client::{Client, ClientOptions};
use mainstay_env_os::contain_panic;
use parking_lot::Mutex;
use prost::Message;
use tonic_prost::ProstCodec;

use crate::key_file::EncryptionKeyError;
use crate::stanzas::WrappingKey;

/// Timeout for connecting to the plugin and completing one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the plugin is polled for a key rotation, as in kube-apiserver.
const STATUS_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of decrypted data keys in the cache.
const CACHED_KEYS_MAX: usize = 64;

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
struct DataKey {
    /// The request that makes the plugin decrypt `key`. It is stored in each file's header.
    request: DecryptRequest,
    key: WrappingKey,
    /// When the plugin was last polled for a key rotation.
    checked_at: Instant,
}

pub(crate) struct KmsPlugin {
    pub(crate) name: String,
    endpoint: String,
    active_key: Mutex<Option<DataKey>>,
    /// Decrypted data keys, indexed by their encoded `DecryptRequest`.
    key_cache: Mutex<BTreeMap<Vec<u8>, WrappingKey>>,
}

impl KmsPlugin {
    pub(crate) fn new(name: String, endpoint: String) -> KmsPlugin {
        KmsPlugin { name, endpoint, active_key: Mutex::default(), key_cache: Mutex::default() }
    }

    /// Returns the data key for a new file, with the encoded request that decrypts it.
    pub(crate) fn data_key(&self) -> Result<(Vec<u8>, WrappingKey), EncryptionKeyError> {
        let mut active_key_guard = self.active_key.lock();
        let active_key = match &mut *active_key_guard {
            Some(active_key) => active_key,
            None => active_key_guard.insert(self.generate_data_key()?),
        };

        if active_key.checked_at.elapsed() >= STATUS_INTERVAL {
            active_key.checked_at = Instant::now();
            match self.renew_data_key_if_rotated(&active_key.request.key_id) {
                Ok(Some(new_key)) => *active_key = new_key,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "the previous data key stays in use"),
            }
        }
        Ok((active_key.request.encode_to_vec(), active_key.key.clone()))
    }

    /// Generates a new data key if the plugin no longer uses the key `key_id`.
    fn renew_data_key_if_rotated(
        &self,
        key_id: &str,
    ) -> Result<Option<DataKey>, EncryptionKeyError> {
        let status: StatusResponse = self.call_plugin("Status", ())?;
        if status.key_id == key_id {
            return Ok(None);
        }
        self.generate_data_key().map(Some)
    }

    fn generate_data_key(&self) -> Result<DataKey, EncryptionKeyError> {
        let plaintext = random_bytes::<32>().to_vec();
        let uid = hex::encode(random_bytes::<16>());
        let encrypt_request = EncryptRequest { plaintext: plaintext.clone(), uid: uid.clone() };
        let EncryptResponse { ciphertext, key_id, annotations } =
            self.call_plugin("Encrypt", encrypt_request)?;

        // Test decryption now, or an encrypt-only KMS key would go unnoticed until a restore.
        let request = DecryptRequest { ciphertext, uid, key_id, annotations };
        let response: DecryptResponse = self.call_plugin("Decrypt", request.clone())?;
        let key =
            WrappingKey::new(&plaintext).filter(|_| response.plaintext == plaintext).ok_or_else(
                || self.plugin_error("it returned different bytes when decrypting a key".into()),
            )?;
        Ok(DataKey { request, key, checked_at: Instant::now() })
    }

    /// Returns the data key of a file, or `None` if the request in its header is damaged.
    pub(crate) fn decrypt(
        &self,
        encoded_request: &[u8],
    ) -> Result<Option<WrappingKey>, EncryptionKeyError> {
        if let Some(key) = self.key_cache.lock().get(encoded_request) {
            return Ok(Some(key.clone()));
        }

        let Ok(request) = DecryptRequest::decode(encoded_request) else { return Ok(None) };
        let response: DecryptResponse = self.call_plugin("Decrypt", request)?;
        let Some(key) = WrappingKey::new(&response.plaintext) else { return Ok(None) };

        let mut key_cache = self.key_cache.lock();
        if key_cache.len() >= CACHED_KEYS_MAX {
            key_cache.clear();
        }
        key_cache.insert(encoded_request.to_vec(), key.clone());
        Ok(Some(key))
    }

    fn call_plugin<Request: Message + 'static, Response: Message + Default + 'static>(
        &self,
        method: &str,
        request: Request,
    ) -> Result<Response, EncryptionKeyError> {
        let rpc_future = async {
            // Kubernetes writes an abstract socket with `@`, and the kernel with a zero byte.
            let endpoint = self.endpoint.replacen("unix:///@", "unix:\0", 1);
            let client = Client::connect(&endpoint, &ClientOptions::default()).await?;
            let mut grpc = tonic::client::Grpc::new(client.transport());
            grpc.ready().await?;
            let path = PathAndQuery::try_from(format!("/v2.KeyManagementService/{method}"))?;
            let response =
                grpc.unary(tonic::Request::new(request), path, ProstCodec::default()).await;
            Ok(response.map_err(|status| status.message().to_owned())?.into_inner())
        };
        let block_on_rpc = || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { tokio::time::timeout(CALL_TIMEOUT, rpc_future).await })?
        };

        // Use a separate thread, because `block_on` panics if the caller is inside another runtime.
        let result = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new()
                .spawn_scoped(scope, || contain_panic("kms", block_on_rpc))?;
            thread.join().expect("the panic is contained")?
        });
        result.map_err(|cause| self.plugin_error(cause))
    }

    fn plugin_error(&self, cause: Box<dyn std::error::Error + Send + Sync>) -> EncryptionKeyError {
        EncryptionKeyError::Plugin {
            name: self.name.clone(),
            endpoint: self.endpoint.clone(),
            cause,
        }
    }
}

fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("the system RNG is available");
    bytes
}
