//! Suggestions for mistyped names.

/// Maximum number of changes between a typing mistake and the intended name, as in cobra.
const CHANGES_MAX: usize = 2;

/// Returns the most similar of the `known` names: one that begins with the typed text, or differs
/// from it in a few letters.
pub(crate) fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let typed = typed.to_lowercase();
    let near = known.filter_map(|name| {
        let changes = changes(&typed, name);
        // A short word is similar to nearly every name.
        let is_near = changes <= CHANGES_MAX && changes < name.len().min(typed.len());
        let begins = !typed.is_empty() && name.starts_with(&typed);
        (is_near || begins).then_some((!begins, changes, name))
    });
    near.min().map(|(_, _, name)| name)
}

/// Counts the letters to insert, delete, replace or swap with their neighbour (the optimal string
/// alignment distance).
fn changes(one: &str, other: &str) -> usize {
    let (one, other): (Vec<char>, Vec<char>) = (one.chars().collect(), other.chars().collect());
    // Only three rows of the table are needed at a time.
    let mut before = vec![0; other.len() + 1];
    let mut last: Vec<usize> = (0..=other.len()).collect();
    for i in 1..=one.len() {
        let mut row = vec![i];
        for j in 1..=other.len() {
            let replaced = last[j - 1] + usize::from(one[i - 1] != other[j - 1]);
            let mut least = replaced.min(last[j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && one[i - 1] == other[j - 2] && one[i - 2] == other[j - 1] {
                least = least.min(before[j - 2] + 1);
            }
            row.push(least);
        }
        before = std::mem::replace(&mut last, row);
    }
    last[other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_counted() {
        for (one, other, count) in [
            ("", "", 0),
            ("get", "get", 0),
            ("gte", "get", 1),
            ("", "abc", 3),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!((changes(one, other), changes(other, one)), (count, count), "{one} {other}");
        }
    }

    #[test]
    fn mistakes_find_their_name() {
        let known = ["endpoints", "cacert", "cert", "key", "put"];
        let find = |typed| nearest(typed, known.into_iter());
        assert_eq!(find("endpoint"), Some("endpoints"));
        assert_eq!(find("endpiont"), Some("endpoints"));
        assert_eq!(find("ca-cert"), Some("cacert"));
        assert_eq!(find("CERT"), Some("cert"));
        assert_eq!(find("x"), None);
        assert_eq!(find("nonsense"), None);
        assert_eq!(find(""), None);
    }
}
