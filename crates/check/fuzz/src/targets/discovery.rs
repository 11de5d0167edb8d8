//! Fuzzes the inputs to cluster bootstrap: DNS responses and `--initial-cluster` lists.

use mainstay_bootstrap::InitialCluster;
use mainstay_dial::dns::parse_reply;

use crate::FuzzTarget;
use crate::outcome::OutcomeHasher;

pub(crate) const TARGET: FuzzTarget = FuzzTarget { name: "discovery", seed_inputs, run_input };

/// A DNS response with two SRV records. The second target is compressed, with a pointer into the
/// question.
const SRV_RESPONSE: &[u8] = b"\x00\x07\x81\x80\x00\x01\x00\x02\x00\x00\x00\x00\
    \x0c_etcd-server\x04_tcp\x01a\x00\x00\x21\x00\x01\
    \xc0\x0c\x00\x21\x00\x01\x00\x00\x00\x05\x00\x0c\x00\x00\x00\x00\x09\x4c\x02m1\x01a\x00\
    \xc0\x0c\x00\x21\x00\x01\x00\x00\x00\x05\x00\x0b\x00\x01\x00\x00\x09\x4c\x02m2\xc0\x1e";

fn seed_inputs() -> Vec<Vec<u8>> {
    let make_seed = |mode: u8, bytes: &[u8]| [&[mode], bytes].concat();
    vec![
        make_seed(0, SRV_RESPONSE),
        make_seed(1, b"m1=http://127.0.0.1:2380,m1=https://[::1]:2380,m2=unix://a:1"),
    ]
}

fn run_input(input: &[u8]) -> u64 {
    let mut outcome = OutcomeHasher::default();
    let Some((mode, bytes)) = input.split_first() else { return 0 };
    outcome.add(u64::from(mode % 2));

    if mode.is_multiple_of(2) {
        outcome.add(parse_reply(bytes).map_or(0, |record_count| 1 + record_count as u64));
        return outcome.finish();
    }

    let text = String::from_utf8_lossy(bytes);
    if let Ok(member_list) = InitialCluster::parse(&text) {
        outcome.add_magnitude(member_list.len());
        outcome.add(u64::from(member_list.has_duplicate_url()));
        // Formatting and parsing must round-trip.
        assert_eq!(InitialCluster::parse(&member_list.to_string()).as_ref(), Ok(&member_list));
        let initial_members = member_list.initial_members("token");
        outcome.add(u64::from(initial_members.is_ok()));
    }
    outcome.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_seed_parses_as_two_srv_records() {
        assert_eq!(parse_reply(SRV_RESPONSE), Some(2));
    }
}
