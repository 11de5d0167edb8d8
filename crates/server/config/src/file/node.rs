//! The tree of a configuration file, in which every key and value knows its place in the text.

use std::collections::BTreeMap;
use std::fmt;

use mainstay_user_files::yaml::Spanned;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};

const MERGE_KEY: &str = "<<";

/// A value of the file.
pub(super) enum Node {
    Null,
    Bool(bool),
    /// A number, whose digits are taken from the text, because `1.10` may be a name.
    Number,
    Text(String),
    List(Vec<Spanned<Node>>),
    Map(Entries),
}

/// The entries of a map, by key.
pub(super) type Entries = BTreeMap<String, Entry>;

pub(super) struct Entry {
    pub(super) key: Spanned<String>,
    pub(super) value: Spanned<Node>,
}

impl Node {
    /// Returns whether the value is false or empty.
    pub(super) fn is_off(&self) -> bool {
        match self {
            Node::Null | Node::Bool(false) => true,
            Node::Text(text) => matches!(text.as_str(), "" | "false" | "off"),
            Node::List(items) => items.is_empty(),
            Node::Bool(true) | Node::Number | Node::Map(_) => false,
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Bool(value))
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_i128<E: Error>(self, _: i128) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_u128<E: Error>(self, _: u128) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Node, E> {
        Ok(Node::Number)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries = Entries::new();
        while let Some((key, value)) = map.next_entry::<Spanned<String>, Spanned<Node>>()? {
            if key.value == MERGE_KEY {
                merge(&mut entries, value.value)?;
            } else {
                entries.insert(key.value.clone(), Entry { key, value });
            }
        }
        Ok(Node::Map(entries))
    }
}

/// Applies a merge key as etcd does: against the YAML standard, it replaces the keys before it. Of
/// a list of maps, the first has precedence.
fn merge<E: Error>(entries: &mut Entries, source: Node) -> Result<(), E> {
    match source {
        Node::Map(merged_entries) => entries.extend(merged_entries),
        Node::List(sources) => {
            for source in sources.into_iter().rev() {
                merge(entries, source.value)?;
            }
        }
        _ => return Err(E::custom("the merge key << needs a map, or a list of maps")),
    }
    Ok(())
}
