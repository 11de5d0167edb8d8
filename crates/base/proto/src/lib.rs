//! etcd's protobuf messages. This crate must not depend on gRPC or any other transport.
//!
//! The `.proto` files are Mainstay's own description of etcd's wire format, and the place to start
//! reading. `cargo xtask codegen` generates the code in `generated/`, which is checked in. `bytes`
//! fields have the type [`bytes::Bytes`], so decoding from a `Bytes` does not copy them.
//!
//! In proto2 messages (`raftpb`, `walpb`, `snappb`, `Metadata`, `Request`), a field can be absent.
//! Upstream members before 3.7 always write all scalar fields of these messages, so every scalar
//! field must be set explicitly in messages that are written to disk or sent to other members.

pub mod descriptors;
pub mod lenient;
pub mod name;
pub mod versions;

pub use prost::{self, Message};
pub use prost_reflect as reflect;

/// The v3 client API, and the content of Raft entries.
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}
/// Key-value pairs and events.
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}
/// Users, roles and permissions.
pub mod authpb {
    include!("generated/authpb.rs");
}
/// Membership requests in the log.
pub mod membershippb {
    include!("generated/membershippb.rs");
}
/// Content of the lease bucket.
pub mod leasepb {
    include!("generated/leasepb.rs");
}
/// Raft messages and entries (proto2).
pub mod raftpb {
    include!("generated/raftpb.rs");
}
/// Records of the write-ahead log (proto2).
pub mod walpb {
    include!("generated/walpb.rs");
}
/// Content of a `.snap` file (proto2).
pub mod snappb {
    include!("generated/snappb.rs");
}
/// The lock service.
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}
/// The election service.
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}
/// Mainstay's extensions to the etcd API.
pub mod mainstaypb {
    include!("generated/mainstaypb.rs");
}
/// The standard gRPC health service, `grpc.health.v1`.
pub mod health {
    include!("generated/grpc.health.v1.rs");
}

mod rpcs {
    include!("generated/rpcs.rs");
}

/// The paths of all RPCs in the `.proto` files.
pub use rpcs::RPCS;
