//! The calls that many attacks make.

use mainstay_proto::{Message, etcdserverpb as pb};
use mainstay_testing::grpc::{GrpcClient, GrpcResponse, StreamingCall};

/// Connects to `host:port`. A member may defend itself by resetting a stream or the connection.
pub(crate) async fn connect_attacker(endpoint: &str) -> GrpcClient {
    GrpcClient::connect(endpoint).await.tolerating_resets()
}

/// Extends [`GrpcClient`], which does not know etcd's messages.
pub(crate) trait CommonCalls {
    async fn put(&self, key: &str, value: &str) -> GrpcResponse;

    async fn get(&self, key: &str) -> GrpcResponse;

    /// Opens a streaming call, sends `message`, and waits until the member begins to respond.
    async fn start_stream(&self, path: &str, message: &impl Message) -> StreamingCall;
}

impl CommonCalls for GrpcClient {
    async fn put(&self, key: &str, value: &str) -> GrpcResponse {
        self.call("/etcdserverpb.KV/Put", &put_request(key, value)).await
    }

    async fn get(&self, key: &str) -> GrpcResponse {
        let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        self.call("/etcdserverpb.KV/Range", &range).await
    }

    async fn start_stream(&self, path: &str, message: &impl Message) -> StreamingCall {
        let mut stream = self.open_stream(self.request(path)).await;
        stream.send(&message.encode_to_vec());
        stream.wait_for_headers().await;
        stream
    }
}

pub(crate) fn put_request(key: &str, value: &str) -> pb::PutRequest {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    pb::PutRequest { key, value, ..Default::default() }
}
