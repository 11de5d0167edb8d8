//! Authorization tests, and the helpers that they share for creating users and making calls
//! with a token.

mod audit_log;
mod lagging;
mod leaks;
mod matrix;
mod model;
mod revoked;

use bytes::{Bytes, BytesMut};
use mainstay_proto::authpb::permission::Type;
use mainstay_proto::authpb::{Permission, UserAddOptions};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::prost::Message;

use super::client::{GrpcClient, GrpcResponse, grpc_frame, next_message};

const AUTH_SERVICE: &str = "/etcdserverpb.Auth";

/// The auth tokens of root and of an ordinary user.
struct AuthTokens {
    root_token: String,
    user_token: String,
}

/// Makes a unary call with `token`. An empty token is omitted from the request.
async fn call_with_token(
    client: &GrpcClient,
    token: &str,
    path: &str,
    message: &impl Message,
) -> GrpcResponse {
    send_with_token(client, token, path, message.encode_to_vec()).await
}

/// Like [`call_with_token`], but accepts an encoded message.
async fn send_with_token(
    client: &GrpcClient,
    token: &str,
    path: &str,
    message: Vec<u8>,
) -> GrpcResponse {
    let mut request = client.request(path);
    if !token.is_empty() {
        request.headers_mut().insert("token", token.parse().expect("a header"));
    }
    client.send(request, grpc_frame(&message)).await
}

/// The client side of a streaming gRPC call.
struct StreamingCall {
    request_stream: h2::SendStream<Bytes>,
    response: ResponseState,
    /// Received bytes that have not been returned as a message yet.
    buffer: BytesMut,
}

impl StreamingCall {
    async fn open(client: &GrpcClient, token: &str, path: &str) -> StreamingCall {
        let mut request = client.request(path);
        if !token.is_empty() {
            request.headers_mut().insert("token", token.parse().expect("a header"));
        }
        let (response, request_stream) = client.open(request).await;

        // Do not wait for the headers here: the server sends them with its first message.
        StreamingCall {
            request_stream,
            response: ResponseState::Pending(response),
            buffer: BytesMut::new(),
        }
    }

    fn send(&mut self, message: &[u8]) {
        self.request_stream.send_data(grpc_frame(message), false).expect("sent");
    }

    /// Returns the next message, or `None` at the end of the call.
    async fn next(&mut self) -> Option<Bytes> {
        next_message(self.response.body().await, &mut self.buffer).await
    }

    /// Discards the remaining messages and returns the call's status message.
    async fn wait_for_status(&mut self) -> String {
        while self.next().await.is_some() {}
        self.response.status_message().await
    }
}

/// A response whose headers may not have arrived yet.
enum ResponseState {
    Pending(h2::client::ResponseFuture),
    Started {
        body: h2::RecvStream,
        /// The `grpc-message` header, which only a trailers-only response has.
        status_message: Option<String>,
    },
}

impl ResponseState {
    /// Waits for the response headers if necessary, and returns the body.
    async fn body(&mut self) -> &mut h2::RecvStream {
        if let ResponseState::Pending(response) = self {
            let response = response.await.expect("a response");
            let status_message = response.headers().get("grpc-message").map(header_to_string);
            *self = ResponseState::Started { body: response.into_body(), status_message };
        }

        match self {
            ResponseState::Started { body, .. } => body,
            ResponseState::Pending(_) => unreachable!("the headers were awaited above"),
        }
    }

    /// Returns `grpc-message` from the headers, or else from the trailers.
    async fn status_message(&mut self) -> String {
        self.body().await;
        let ResponseState::Started { body, status_message } = self else {
            unreachable!("the headers were awaited above")
        };
        if let Some(message) = status_message {
            return message.clone();
        }

        let trailers = body.trailers().await.expect("readable").expect("trailers");
        trailers.get("grpc-message").map(header_to_string).unwrap_or_default()
    }
}

fn header_to_string(value: &http::HeaderValue) -> String {
    value.to_str().expect("ASCII").to_owned()
}

/// Calls a method of the Auth service and asserts that it succeeds.
pub(super) async fn call_auth(
    client: &GrpcClient,
    token: &str,
    method: &str,
    message: &impl Message,
) {
    let response =
        call_with_token(client, token, &format!("{AUTH_SERVICE}/{method}"), message).await;
    assert_eq!((response.code, response.text.as_str()), (0, ""), "{method}");
}

/// Adds a user with the password that [`log_in`] sends.
pub(super) async fn add_user(client: &GrpcClient, token: &str, name: &str) {
    let request = pb::AuthUserAddRequest {
        name: name.into(),
        password: format!("{name}'s"),
        options: Some(UserAddOptions::default()),
        ..Default::default()
    };
    call_auth(client, token, "UserAdd", &request).await;
}

async fn grant_permission(client: &GrpcClient, token: &str, role: &str, perm: Permission) {
    let grant_request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
    call_auth(client, token, "RoleGrantPermission", &grant_request).await;
}

fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    let to_bytes = |text: &str| Bytes::from(text.to_owned());
    Permission { perm_type: kind.into(), key: to_bytes(key), range_end: to_bytes(range_end) }
}

pub(super) async fn grant_role(client: &GrpcClient, token: &str, user: &str, role: &str) {
    let grant_request = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    call_auth(client, token, "UserGrantRole", &grant_request).await;
}

/// Authenticates as a user created by [`add_user`], and returns the token.
pub(super) async fn log_in(client: &GrpcClient, name: &str) -> String {
    let request = pb::AuthenticateRequest { name: name.into(), password: format!("{name}'s") };
    let response =
        call_with_token(client, "", &format!("{AUTH_SERVICE}/Authenticate"), &request).await;
    response.ok::<pb::AuthenticateResponse>().token
}

/// Creates the root user and enables authentication. Returns root's token.
pub(super) async fn enable_auth(client: &GrpcClient) -> String {
    add_user(client, "", "root").await;
    grant_role(client, "", "root", "root").await;
    call_auth(client, "", "AuthEnable", &pb::AuthEnableRequest {}).await;
    log_in(client, "root").await
}
