//! Patterns for test names, in which `*` matches any text.

/// Returns whether `pattern` matches the whole of `name`.
pub(crate) fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, remaining_pattern)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let Some(remaining_name) = name.strip_prefix(prefix) else {
        return false;
    };

    (0..=remaining_name.len())
        .filter_map(|offset| remaining_name.get(offset..))
        .any(|suffix| matches(remaining_pattern, suffix))
}

pub(crate) fn matches_any(patterns: &[&str], name: &str) -> bool {
    patterns.iter().any(|pattern| matches(pattern, name))
}

/// Returns whether `name` is a direct or indirect subtest of `parent`.
pub(crate) fn is_subtest(name: &str, parent: &str) -> bool {
    name.strip_prefix(parent).is_some_and(|suffix| suffix.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_must_match_whole_name() {
        assert!(matches("TestA*", "TestA"));
        assert!(matches("Test*/c", "TestA/c/c"));
        assert!(!matches("TestA", "TestAB"));
        assert!(!matches("*/c", "TestA/c/d"));
    }
}
