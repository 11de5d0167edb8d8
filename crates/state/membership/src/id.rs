//! Derives member and cluster IDs, like etcd's `computeMemberID` and `genID`.

use mainstay_types::{ClusterId, MemberId};
use sha1::{Digest, Sha1};

/// Returns a member's ID: the first 8 bytes of a SHA-1 hash, big-endian. The hash covers the sorted
/// peer URLs and the cluster token. For a member added at run time the hash also covers the Unix
/// time in seconds, and etcd passes an empty token.
pub fn member_id(peer_urls: &[String], token: &str, added_at_secs: Option<i64>) -> MemberId {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();

    let mut hasher = Sha1::new();
    for url in urls {
        hasher.update(url.as_bytes());
    }
    hasher.update(token.as_bytes());
    if let Some(seconds) = added_at_secs {
        hasher.update(seconds.to_string().as_bytes());
    }
    MemberId(truncate_to_u64(&hasher.finalize()))
}

/// Returns a cluster's ID: the first 8 bytes of a SHA-1 hash over the sorted IDs of its initial
/// members, each encoded as a big-endian `u64`.
pub fn cluster_id(members: impl IntoIterator<Item = MemberId>) -> ClusterId {
    let mut ids: Vec<u64> = members.into_iter().map(|id| id.0).collect();
    ids.sort_unstable();

    let mut hasher = Sha1::new();
    for id in ids {
        hasher.update(id.to_be_bytes());
    }
    ClusterId(truncate_to_u64(&hasher.finalize()))
}

/// Parses a member ID from hexadecimal text, as in row keys and paths.
pub fn parse_member_id(text: &str) -> Option<MemberId> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u64::from_str_radix(text, 16).ok().map(MemberId)
}

fn truncate_to_u64(digest: &[u8]) -> u64 {
    let prefix = digest.first_chunk::<8>().expect("a SHA-1 digest has 20 bytes");
    u64::from_be_bytes(*prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_and_cluster_ids_match_upstream() {
        // The expected IDs are from `member list` of etcd 3.5.16, started with --name n1
        // --initial-cluster n1=http://127.0.0.1:23800 and the token "etcd-cluster".
        let id = member_id(&["http://127.0.0.1:23800".to_owned()], "etcd-cluster", None);
        assert_eq!(id, MemberId(3_319_814_642_761_637_952));
        assert_eq!(id.to_string(), "2e1259d415f2a040");
        assert_eq!(cluster_id([id]), ClusterId(324_952_591_200_643_719));
    }

    #[test]
    fn member_and_cluster_ids_ignore_input_order() {
        let url_a = "http://a:2380".to_owned();
        let url_b = "http://b:2380".to_owned();
        let id = member_id(&[url_a.clone(), url_b.clone()], "", Some(1_700_000_000));
        let id_from_reversed_urls = member_id(&[url_b, url_a], "", Some(1_700_000_000));
        assert_eq!(id, id_from_reversed_urls);
        assert_eq!(cluster_id([MemberId(2), MemberId(1)]), cluster_id([MemberId(1), MemberId(2)]));
    }

    #[test]
    fn parse_member_id_accepts_only_hex_u64() {
        assert_eq!(parse_member_id("2e1259d415f2a040"), Some(MemberId(0x2e12_59d4_15f2_a040)));
        assert_eq!(parse_member_id("a"), Some(MemberId(10)));
        for invalid_id in ["", "+a", "xyz", "10000000000000000"] {
            assert_eq!(parse_member_id(invalid_id), None, "{invalid_id}");
        }
    }
}
