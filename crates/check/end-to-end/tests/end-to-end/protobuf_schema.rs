//! Compares Mainstay's `.proto` files and their version table with upstream etcd's descriptors.

use std::collections::BTreeSet;
use std::process::Command;

use mainstay_end_to_end::{TestDirectory, require_tool};
use mainstay_proto::descriptors::descriptor_pool;
use mainstay_proto::reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MethodDescriptor,
};
use mainstay_proto::versions::{ADDITIONS, FIRST_VERSION};
use mainstay_types::Version;

/// The Go package that exports the descriptors of the pinned etcd release.
const EXPORTER_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/go-member/v37/schema");

/// Upstream's definitions that Mainstay deliberately lacks.
const EXPECTED_DIFFERENCES: &[&str] = &[
    // Declared as bytes, because etcd 3.5 and 3.6 can store invalid UTF-8.
    "authpb.User.roles: Repeated string = 3",
];

/// A message, field, enum, enum value or RPC.
struct Definition {
    full_name: String,
    /// What determines its encoding, such as the type and number of a field.
    signature: String,
    options: DynamicMessage,
}

impl Definition {
    /// Returns the value of the `etcd_version_*` option, if there is one.
    fn annotated_version(&self) -> Option<Version> {
        let mut extensions = self.options.extensions();
        let (_, value) =
            extensions.find(|(option, _)| option.name().starts_with("etcd_version_"))?;
        let text = value.as_str().expect("the option is a string");
        Some(text.parse().expect("the option is a version"))
    }
}

fn export_upstream_descriptors() -> DescriptorPool {
    let directory = TestDirectory::new("protobuf-schema");
    let path = directory.path().join("descriptors");
    let output = Command::new(require_tool("go"))
        .args(["test", "-vet=off", "-count=1", ".", "-args", "-output"])
        .arg(&path)
        .current_dir(EXPORTER_DIR)
        .output()
        .expect("go starts");
    assert!(output.status.success(), "{output:?}");

    let bytes = std::fs::read(path).expect("the exporter wrote its file");
    DescriptorPool::decode(bytes.as_slice()).expect("the descriptors are valid")
}

fn list_definitions(pool: &DescriptorPool) -> Vec<Definition> {
    let mut definitions = Vec::new();
    let mut add = |full_name: &str, signature: String, options: DynamicMessage| {
        if !full_name.starts_with("google.protobuf.") {
            definitions.push(Definition { full_name: full_name.to_owned(), signature, options });
        }
    };

    for message in pool.all_messages() {
        add(message.full_name(), "message".to_owned(), message.options());
        for field in message.fields() {
            add(field.full_name(), format_field(&field), field.options());
        }
    }
    for enum_type in pool.all_enums() {
        add(enum_type.full_name(), "enum".to_owned(), enum_type.options());
        for value in enum_type.values() {
            let signature = format!("{} = {}", enum_type.name(), value.number());
            add(value.full_name(), signature, value.options());
        }
    }
    for service in pool.services() {
        for method in service.methods() {
            add(method.full_name(), format_method(&method), method.options());
        }
    }
    definitions
}

fn format_field(field: &FieldDescriptor) -> String {
    let label = match field.containing_oneof() {
        Some(oneof) => format!("oneof {}", oneof.name()),
        None => format!("{:?}", field.cardinality()),
    };
    let type_name = match field.kind() {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(enum_type) => enum_type.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    format!("{label} {type_name} = {}", field.number())
}

fn format_method(method: &MethodDescriptor) -> String {
    let stream_prefix = |is_stream: bool| if is_stream { "stream " } else { "" };
    format!(
        "rpc ({}{}) returns ({}{})",
        stream_prefix(method.is_client_streaming()),
        method.input().full_name(),
        stream_prefix(method.is_server_streaming()),
        method.output().full_name()
    )
}

fn assert_no_definition_is_missing(upstream_definitions: &[Definition]) {
    let describe =
        |definition: &Definition| format!("{}: {}", definition.full_name, definition.signature);
    let upstream: BTreeSet<String> = upstream_definitions.iter().map(describe).collect();
    let mainstay: BTreeSet<String> =
        list_definitions(descriptor_pool()).iter().map(describe).collect();

    let missing: Vec<&str> = upstream.difference(&mainstay).map(String::as_str).collect();
    assert_eq!(missing, EXPECTED_DIFFERENCES, "missing from crates/base/proto/proto");
}

fn assert_versions_match(upstream_definitions: &[Definition]) {
    let mut upstream = BTreeSet::new();
    for definition in upstream_definitions {
        if let Some(version) = definition.annotated_version()
            && version != FIRST_VERSION
        {
            upstream.insert(format!("{version} {}", definition.full_name));
        }
    }

    let mut mainstay = BTreeSet::new();
    for (version, names) in ADDITIONS {
        mainstay.extend(names.iter().map(|name| format!("{version} {name}")));
    }

    let missing = &upstream - &mainstay;
    let unexpected = &mainstay - &upstream;
    assert!(
        missing.is_empty() && unexpected.is_empty(),
        "in crates/base/proto/src/versions.rs, add {missing:#?} and remove {unexpected:#?}"
    );
}

#[test]
#[ignore = "needs Go"]
fn proto_files_and_version_table_match_upstream_descriptors() {
    let upstream_definitions = list_definitions(&export_upstream_descriptors());
    assert_no_definition_is_missing(&upstream_definitions);
    assert_versions_match(&upstream_definitions);
}
