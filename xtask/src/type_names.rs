//! Checks that no two shipping crates define a public type with the same name, so that a name
//! identifies one concept throughout the workspace.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use syn::{Attribute, Ident, Item, ItemEnum, ItemStruct, ItemTrait, ItemType, Visibility};

/// Names that any crate may define, by Rust convention.
const EXEMPT_NAMES: [&str; 2] = ["Error", "Result"];

/// Records which shipping crates define each public type name.
#[derive(Default)]
pub(crate) struct PublicTypeIndex {
    crates_by_type_name: BTreeMap<String, BTreeSet<String>>,
}

impl PublicTypeIndex {
    /// Records the public types at the top level of `file`, if it is shipping code.
    pub(crate) fn add_file(&mut self, path: &Path, file: &syn::File) {
        let Some(crate_dir) = shipping_crate_dir(path) else { return };
        for name in file.items.iter().filter_map(public_type_name) {
            self.crates_by_type_name.entry(name).or_default().insert(crate_dir.to_owned());
        }
    }

    /// Reports each name that more than one crate defines.
    pub(crate) fn report_duplicates(self, violations: &mut Vec<String>) {
        for (name, crate_dirs) in self.crates_by_type_name {
            if crate_dirs.len() > 1 && !EXEMPT_NAMES.contains(&name.as_str()) {
                let crate_list = Vec::from_iter(crate_dirs).join(", ");
                violations.push(format!(
                    "{crate_list}: each defines a public type `{name}`; use more specific names"
                ));
            }
        }
    }
}

/// Returns `crates/LAYER/CRATE` for a shipping source file, or `None` for tests, test tools and
/// generated code.
fn shipping_crate_dir(path: &Path) -> Option<&str> {
    let (crate_dir, module_path) = path.to_str()?.split_once("/src/")?;
    let (layer, crate_name) = crate_dir.strip_prefix("crates/")?.split_once('/')?;

    // A crate nested inside another, such as `raft/oracle`, exists only to test its parent.
    let is_test_crate = layer == "check" || crate_name.contains('/');
    let is_exempt_module =
        module_path.split('/').any(|name| matches!(name, "tests" | "tests.rs" | "generated"));
    if is_test_crate || is_exempt_module { None } else { Some(crate_dir) }
}

/// Returns the name of a `pub` struct, enum, trait or type alias, unless it is test-only.
fn public_type_name(item: &Item) -> Option<String> {
    match item {
        Item::Struct(ItemStruct { attrs, vis, ident, .. })
        | Item::Enum(ItemEnum { attrs, vis, ident, .. })
        | Item::Trait(ItemTrait { attrs, vis, ident, .. })
        | Item::Type(ItemType { attrs, vis, ident, .. })
            if matches!(vis, Visibility::Public(_)) && !attrs.iter().any(is_cfg_test) =>
        {
            Some(ident.to_string())
        }
        _ => None,
    }
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    attribute.path().is_ident("cfg")
        && attribute.parse_args::<Ident>().is_ok_and(|condition| condition == "test")
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAL_PATH: &str = "crates/storage/wal/src/lib.rs";
    const WAL_SOURCE: &str = "pub struct Step; pub enum Error {} pub type Result = ();";
    const MVCC_PATH: &str = "crates/state/mvcc/src/index/tree.rs";

    /// Checks a workspace that consists of `WAL_SOURCE` and one other file.
    fn find_duplicates(path: &str, source: &str) -> Vec<String> {
        let mut index = PublicTypeIndex::default();
        index.add_file(Path::new(WAL_PATH), &syn::parse_file(WAL_SOURCE).unwrap());
        index.add_file(Path::new(path), &syn::parse_file(source).unwrap());

        let mut violations = Vec::new();
        index.report_duplicates(&mut violations);
        violations
    }

    #[test]
    fn public_type_name_in_two_crates_is_rejected() {
        let expected = "crates/state/mvcc, crates/storage/wal: \
                        each defines a public type `Step`; use more specific names";
        for source in [
            "pub struct Step<T>(T);",
            "pub enum Step {}",
            "pub trait Step {}",
            "pub type Step = u8;",
        ] {
            assert_eq!(find_duplicates(MVCC_PATH, source), [expected], "{source}");
        }
    }

    #[test]
    fn error_and_result_may_be_defined_by_several_crates() {
        assert!(find_duplicates(MVCC_PATH, "pub struct Error; pub type Result = ();").is_empty());
    }

    #[test]
    fn type_name_may_repeat_within_one_crate() {
        assert!(find_duplicates("crates/storage/wal/src/snap.rs", "pub struct Step;").is_empty());
    }

    #[test]
    fn duplicate_type_rule_counts_only_top_level_public_definitions() {
        for source in [
            "struct Step;",
            "pub(crate) struct Step;",
            "pub use mainstay_wal::Step;",
            "pub mod inner { pub struct Step; }",
            "#[cfg(test)] pub struct Step;",
        ] {
            assert!(find_duplicates(MVCC_PATH, source).is_empty(), "{source}");
        }
    }

    #[test]
    fn duplicate_type_rule_ignores_tests_and_generated_code() {
        for path in [
            "crates/check/sim/src/lib.rs",
            "crates/state/mvcc/tests/model.rs",
            "crates/state/mvcc/src/tests.rs",
            "crates/state/mvcc/src/index/tests/model.rs",
            "crates/base/proto/src/generated/raftpb.rs",
            "crates/consensus/raft/oracle/src/lib.rs",
            "xtask/src/main.rs",
        ] {
            assert!(find_duplicates(path, "pub struct Step;").is_empty(), "{path}");
        }
    }
}
