//! The structure of all messages and calls, for code that converts any of them.

use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, MessageDescriptor, MethodDescriptor};

include!("generated/descriptor_set.rs");

static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTOR_SET).expect("the generator has compiled these files")
});

/// Returns the descriptor of a message type.
pub fn of<M: prost::Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name()).expect("types and descriptors have the same source")
}

/// Returns the call with the path `/<package>.<Service>/<Method>`.
pub fn call(path: &str) -> Option<MethodDescriptor> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    POOL.get_service_by_name(service)?.methods().find(|known| known.name() == method)
}
