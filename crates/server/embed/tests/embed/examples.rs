//! The programs in `examples/`, which form a Cargo project outside the workspace.

use std::path::Path;
use std::process::Command;

use mainstay_testing::{TestDirectory, require_tool};

#[test]
fn embedding_guide_shows_single_member_example() {
    let example = include_str!("../../../../../examples/single_member.rs");
    let (_module_comment, code) = example.split_once("\n\n").unwrap();
    assert!(include_str!("../../../../../docs/embedding.md").contains(code));
}

#[test]
#[ignore = "soak: builds Mainstay and etcd-client as dependencies of another project"]
fn soak_examples_print_value_through_published_client() {
    require_tool("protoc");

    // Outside the repository, its Cargo configuration does not apply.
    let dir = TestDirectory::new("embed-examples");
    for example in ["single_member", "three_members"] {
        let output = Command::new(env!("CARGO"))
            .args(["run", "--quiet", "--example", example, "--manifest-path"])
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../examples/Cargo.toml"))
            .current_dir(dir.path())
            .env("CARGO_TARGET_DIR", Path::new(env!("CARGO_TARGET_TMPDIR")).join("examples"))
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .output()
            .unwrap();

        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert_eq!(String::from_utf8_lossy(&output.stdout), "hello\n");
    }
}
