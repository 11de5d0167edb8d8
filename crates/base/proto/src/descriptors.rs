//! Protobuf descriptors of all messages and RPCs, for code that converts them by reflection.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

include!("generated/descriptor_set.rs");

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTOR_SET).expect("the generated descriptor set is valid")
});

/// Returns the descriptors of everything in this crate's `.proto` files.
pub fn descriptor_pool() -> &'static DescriptorPool {
    &POOL
}

/// Returns the descriptor of a message type.
///
/// # Panics
/// Panics if `M` is not defined in this crate's `.proto` files.
pub fn message_descriptor<M: prost::Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name()).expect("types and descriptors have the same source")
}

/// Returns the descriptor of the RPC with the path `/<package>.<Service>/<Method>`.
pub fn method_descriptor(path: &str) -> Option<MethodDescriptor> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|candidate| candidate.name() == method)
}
