//! Key ranges, as specified by the `key` and `range_end` fields of etcd requests.

use bytes::Bytes;

/// End of a [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeEnd {
    /// The range consists of one key (`range_end` is empty on the wire).
    Single,
    /// The range ends before this key.
    Before(Bytes),
    /// The range has no end (`range_end` is a single zero byte on the wire).
    Unbounded,
}

/// A set of consecutive keys, in byte order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound, if any.
    pub end: RangeEnd,
}

impl KeyRange {
    /// Returns the combined length of the start and end keys, in bytes.
    pub fn key_bytes(&self) -> usize {
        match &self.end {
            RangeEnd::Before(end) => self.start.len() + end.len(),
            RangeEnd::Single | RangeEnd::Unbounded => self.start.len(),
        }
    }

    /// Returns the range that contains only `key`.
    pub fn single(key: Bytes) -> KeyRange {
        KeyRange { start: key, end: RangeEnd::Single }
    }

    /// Returns the range for the `key` and `range_end` of a request (`rpc.proto`, RangeRequest).
    pub fn from_wire(key: Bytes, range_end: Bytes) -> KeyRange {
        let end = if range_end.is_empty() {
            RangeEnd::Single
        } else if range_end.as_ref() == [0] {
            RangeEnd::Unbounded
        } else {
            RangeEnd::Before(range_end)
        };
        KeyRange { start: key, end }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => key == self.start,
            RangeEnd::Before(end) => key >= self.start.as_ref() && key < end.as_ref(),
            RangeEnd::Unbounded => key >= self.start.as_ref(),
        }
    }

    /// Returns whether the range cannot contain any key, because its end is not after its start.
    pub fn is_empty(&self) -> bool {
        match &self.end {
            RangeEnd::Before(end) => end.as_ref() <= self.start.as_ref(),
            RangeEnd::Single | RangeEnd::Unbounded => false,
        }
    }
}

/// Returns the `range_end` that selects all keys with this prefix. This is a single zero byte
/// (unbounded) if the prefix is empty or consists only of `0xff` bytes.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last_byte) = end.pop() {
        if last_byte < 0xff {
            end.push(last_byte + 1);
            return Bytes::from(end);
        }
    }
    Bytes::from_static(&[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_range_from_wire_follows_etcd_range_end_rules() {
        let key = Bytes::from_static;
        assert!(KeyRange::from_wire(key(b"a"), key(b"")).contains(b"a"));
        assert!(!KeyRange::from_wire(key(b"a"), key(b"")).contains(b"aa"));
        assert!(KeyRange::from_wire(key(b"a"), key(b"\0")).contains(b"zz"));
        assert!(KeyRange::from_wire(key(b"\0"), key(b"\0")).contains(b"\0"));
        assert!(!KeyRange::from_wire(key(b"a"), key(b"c")).contains(b"c"));
        assert!(KeyRange::from_wire(key(b"c"), key(b"a")).is_empty());
    }
}
